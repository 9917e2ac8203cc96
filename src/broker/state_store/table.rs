//! State stores: small tables, such as a broker's ACLs, each persisted in its own
//! [changelog](crate::broker::state_store::changelog).
//!
//! A change is durable before it is acknowledged. The changelog is created at the first change, and a rewrite copies
//! the whole table at once.
//!
//! In a cluster, any node can change the table by committing to the changelog. Every node applies the changes from its
//! own replica.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError, Replay};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::Mutex;

/// The in-memory table of a state store. Readers access it directly, without the store's lock.
pub(crate) trait Table {
    /// An insertion, update or deletion of one row.
    type Entry;
    /// The name of the changelog topic.
    const TOPIC: &str;

    /// Encodes an entry as a changelog record.
    fn encode(entry: &Self::Entry) -> Change;

    /// Decodes a changelog record.
    ///
    /// # Errors
    /// [`RecordDecodeError`] if the record was not produced by [`encode`](Self::encode).
    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, RecordDecodeError>;

    /// Applies the entries to the table in order.
    fn apply(&self, entries: Vec<Self::Entry>);

    /// Returns an entry for every row in the table.
    fn entries(&self) -> Vec<Self::Entry>;

    /// Returns the number of rows.
    fn len(&self) -> usize;
}

/// Type-erased interface to a replicated state store.
pub(crate) trait ReplicatedStore: Send + Sync {
    /// Applies the changes that any node has committed since the last call.
    ///
    /// # Errors
    /// Any error from reading the changelog. The table is then unchanged.
    fn catch_up(&self) -> Result<()>;

    /// Returns whether the store's changelog topic exists.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    fn has_changelog(&self) -> bool;
}

/// An in-memory table and the changelog that persists it.
#[derive(Debug)]
pub(crate) struct StateStore<T> {
    registry: Arc<Registry>,
    table: T,
    /// The changelog, or `None` until its topic exists. Changes are appended and applied under this lock, so the log
    /// and the table see them in the same order.
    changelog: Mutex<Option<Arc<Changelog>>>,
}

impl<T: Table> StateStore<T> {
    pub(crate) fn admin_threads(&self) -> Threads {
        self.registry.context().admin_threads()
    }

    /// Replays the changelog into `table`, if the changelog exists. On a cluster node, replay is deferred until the
    /// node has started.
    ///
    /// # Errors
    /// See [`Changelog::open`].
    pub(crate) fn open(registry: Arc<Registry>, table: T) -> Result<Self> {
        let journal = match Changelog::exists(&registry, T::TOPIC) && !registry.context().is_node()? {
            true => Some(read(&registry, &table)?),
            false => None,
        };
        Ok(Self { registry, table, changelog: Mutex::new(journal) })
    }

    /// Returns the in-memory table.
    pub(crate) fn table(&self) -> &T {
        &self.table
    }

    /// Returns the table for a listing.
    ///
    /// # Errors
    /// [`Error::Unsupported`] on a remote broker, whose own table is always empty.
    pub(crate) fn table_to_list(&self) -> Result<&T> {
        self.registry.context().check_has_data().map(|()| &self.table)
    }

    /// Changes the table: calls `decide` with its current content, applies the returned entries, and blocks until they
    /// are durable. In a cluster, `decide` is called again if another change is committed first.
    ///
    /// # Errors
    /// - An error from `decide` or from the append leaves the table unchanged. If the entries spanned several batches,
    ///   some may take effect at the next open.
    /// - If only the fsync fails, the change is in effect but may be lost in a power failure.
    /// - [`Error::Timeout`] if the cluster has no quorum. The change may still be committed.
    pub(crate) fn change(&self, mut decide: impl FnMut(&T) -> Result<Vec<T::Entry>>) -> Result<()> {
        self.registry.context().check_has_data()?;
        if !self.registry.context().role().is_standalone() {
            return self.change_replicated(decide);
        }
        let (changelog, end) = {
            let mut changelog = self.changelog.lock();
            let entries = decide(&self.table)?;
            if entries.is_empty() {
                return Ok(());
            }
            let changelog = match &mut *changelog {
                Some(changelog) => changelog,
                none => none.insert(read(&self.registry, &self.table)?),
            };
            let end = changelog.append(entries.iter().map(T::encode))?;
            self.table.apply(entries);
            (Arc::clone(changelog), end)
        };
        if changelog.needs_rewrite(self.table.len()) {
            // A failed rewrite is harmless and is retried later.
            let _ = self.rewrite(&changelog);
        }
        changelog.sync_to(end)
    }

    /// Implements [`change`](Self::change) for a cluster, using a conditional append that is retried on conflict.
    fn change_replicated(&self, mut decide: impl FnMut(&T) -> Result<Vec<T::Entry>>) -> Result<()> {
        loop {
            let (known, entries) = {
                let mut changelog = self.changelog.lock();
                self.apply_new_records(&mut changelog)?;
                let entries = decide(&self.table)?;
                (changelog.as_ref().map(|changelog| (Arc::clone(changelog), changelog.read_to())), entries)
            };
            if entries.is_empty() {
                return Ok(());
            }
            let Some((changelog, read_to)) = known else {
                Changelog::ensure_topic(&self.registry, T::TOPIC)?;
                continue;
            };
            match changelog.append_at(read_to, entries.iter().map(T::encode)) {
                // Another writer appended first. Wait for its records, then decide again.
                Err(Error::UnexpectedOffset { end, .. }) => changelog.wait_until_local(end)?,
                appended => {
                    appended?;
                    self.apply_new_records(&mut self.changelog.lock())?;
                    if changelog.needs_rewrite(self.table.len()) {
                        // A failed rewrite is harmless and is retried later.
                        let _ = self.rewrite_replicated(&changelog);
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Compacts the changelog now. A table with large rows calls this, because the usual trigger counts only records.
    ///
    /// # Errors
    /// See [`Changelog::rewrite`].
    #[cfg_attr(not(feature = "pipelines"), allow(dead_code))]
    pub(crate) fn compact(&self) -> Result<()> {
        let Some(changelog) = self.changelog.lock().clone() else { return Ok(()) };
        if changelog.follows() { self.rewrite_replicated(&changelog) } else { self.rewrite(&changelog) }
    }

    fn rewrite_replicated(&self, changelog: &Changelog) -> Result<()> {
        changelog.rewrite(|| {
            let (read_to, entries) = {
                let mut order = self.changelog.lock();
                self.apply_new_records(&mut order)?;
                (changelog.read_to(), self.table.entries())
            };
            changelog.append_at(read_to, entries.iter().map(T::encode))?;
            Ok(ControlFlow::Break(()))
        })
    }

    /// Applies the changelog records that this node has not read yet to the in-memory table. The caller holds the
    /// changelog lock.
    fn apply_new_records(&self, changelog: &mut Option<Arc<Changelog>>) -> Result<()> {
        let (mut keys, mut entries) = (SortedSet::new(), Vec::new());
        let each = |key: &[u8], value: Option<&[u8]>| {
            entries.push(T::decode(key, value)?);
            keys.insert(key.to_vec());
            Ok(())
        };
        let mut caught_up = Replay::Incremental;
        let changelog = match changelog {
            Some(changelog) if !changelog.is_behind() => return Ok(()),
            Some(changelog) => {
                caught_up = changelog.catch_up(each)?;
                changelog
            }
            None if !Changelog::exists(&self.registry, T::TOPIC) => return Ok(()),
            none => none.insert(Arc::new(Changelog::follow(&self.registry, T::TOPIC, Duration::ZERO, each)?)),
        };
        if caught_up == Replay::Full {
            let held = self.table.entries();
            let gone = held.iter().map(|entry| T::encode(entry).key).filter(|key| !keys.contains(key));
            entries.splice(..0, gone.filter_map(|key| T::decode(&key, None).ok()).collect::<Vec<_>>());
        }
        // Do not call `apply` for an empty changelog: a table that never had entries differs from an emptied one.
        if changelog.read_to() > 0 {
            self.table.apply(entries);
        }
        Ok(())
    }

    /// Forces a compaction of the changelog and returns the new log start offset.
    #[cfg(test)]
    pub(crate) fn rewrite_now(&self) -> Result<crate::common::types::Offset> {
        let changelog = self.changelog.lock().clone().expect("the changelog exists");
        self.rewrite(&changelog)?;
        Ok(changelog.log().start())
    }

    fn rewrite(&self, changelog: &Changelog) -> Result<()> {
        changelog.rewrite(|| {
            let _order = self.changelog.lock();
            changelog.append(self.table.entries().iter().map(T::encode))?;
            Ok(ControlFlow::Break(()))
        })
    }
}

impl<T: Table + Send + Sync> ReplicatedStore for StateStore<T> {
    fn catch_up(&self) -> Result<()> {
        self.apply_new_records(&mut self.changelog.lock())
    }

    fn has_changelog(&self) -> bool {
        Changelog::exists(&self.registry, T::TOPIC)
    }
}

fn read<T: Table>(registry: &Registry, table: &T) -> Result<Arc<Changelog>> {
    let mut entries = Vec::new();
    let changelog = Changelog::open(registry, T::TOPIC, |key, value| {
        entries.push(T::decode(key, value)?);
        Ok(())
    })?;
    // Do not call `apply` for an empty changelog: a table that never had entries differs from an emptied one.
    if changelog.end() > 0 {
        table.apply(entries);
    }
    Ok(Arc::new(changelog))
}
