//! A ledger: a small table, such as that of a broker's ACLs, kept in a [journal](crate::broker::state_store::changelog) of its own.
//!
//! What is changed is on the disk before anybody is told that it is done. There is no journal before there is something
//! to be noted, and it is written anew as a whole.
//!
//! Where several hosts have the table any of them changes it, as what most have decided, and all hear of it
//! from their own log.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::broker::state_store::changelog::{CaughtUp, Change, Journal, Strange};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;

/// What a ledger keeps. It is looked at without the ledger.
pub(crate) trait Table {
    /// One thing that holds from here on, or does no more.
    type Entry;
    /// The internal topic.
    const TOPIC: &str;

    /// The entry as it is noted.
    fn encode(entry: &Self::Entry) -> Change;

    /// Reads what was noted.
    ///
    /// # Errors
    /// [`Strange`] for what [`encode`](Self::encode) has never made.
    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, Strange>;

    /// Has entries hold, the later ones last.
    fn apply(&self, entries: Vec<Self::Entry>);

    /// Everything that holds.
    fn entries(&self) -> Vec<Self::Entry>;

    /// How much that is.
    fn len(&self) -> usize;
}

/// A ledger that other hosts have too, whatever it keeps.
pub(crate) trait Shared: Send + Sync {
    /// Has hold what was noted since, by whichever host.
    ///
    /// # Errors
    /// Why it cannot be read: what held goes on to.
    fn catch_up(&self) -> Result<()>;

    /// Whether anything was ever noted.
    fn is_begun(&self) -> bool;
}

/// A table and its journal.
#[derive(Debug)]
pub(crate) struct Ledger<T> {
    registry: Arc<Registry>,
    table: T,
    /// `None` until there is something to be noted. Guards the order of log and table (J-1).
    journal: Mutex<Option<Arc<Journal>>>,
}

impl<T: Table> Ledger<T> {
    /// Reads the journal into the table, if there is one. That of a cluster's node is read when it is one.
    ///
    /// # Errors
    /// As [`Journal::open`].
    pub(crate) fn open(registry: Arc<Registry>, table: T) -> Result<Self> {
        let journal = match Journal::exists(&registry, T::TOPIC) && !registry.home().is_node()? {
            true => Some(read(&registry, &table)?),
            false => None,
        };
        Ok(Self { registry, table, journal: Mutex::new(journal) })
    }

    /// The table.
    pub(crate) fn table(&self) -> &T {
        &self.table
    }

    /// Has what `decide` says hold, at once, and waits until it is on the disk. Nobody else changes anything meanwhile, or
    /// it is asked again.
    ///
    /// # Errors
    /// Of `decide`, or as an append: nothing has changed then, unless it was more than one batch, of which a part may hold
    /// after the next open. If only the sync failed, it holds, and may not after a power cut. In a cluster
    /// [`Error::Timeout`] without a majority: it may hold yet.
    pub(crate) fn change(&self, mut decide: impl FnMut(&T) -> Result<Vec<T::Entry>>) -> Result<()> {
        self.registry.home().check_keeps()?;
        if self.registry.home().replication.get().is_some() {
            return self.change_for_all(decide);
        }
        let (journal, end) = {
            let mut journal = self.journal.lock();
            let entries = decide(&self.table)?;
            if entries.is_empty() {
                return Ok(());
            }
            let journal = match &mut *journal {
                Some(journal) => journal,
                none => none.insert(read(&self.registry, &self.table)?),
            };
            let end = journal.append(entries.iter().map(T::encode))?;
            self.table.apply(entries);
            (Arc::clone(journal), end)
        };
        if journal.is_mostly_old(self.table.len()) {
            // A failure is met again later, and harms nothing until then.
            let _ = self.rewrite(&journal);
        }
        journal.sync_to(end)
    }

    /// The same where other hosts have the table too.
    fn change_for_all(&self, mut decide: impl FnMut(&T) -> Result<Vec<T::Entry>>) -> Result<()> {
        loop {
            let (known, entries) = {
                let mut journal = self.journal.lock();
                self.read_on(&mut journal)?;
                let entries = decide(&self.table)?;
                (journal.as_ref().map(|journal| (Arc::clone(journal), journal.read_to())), entries)
            };
            if entries.is_empty() {
                return Ok(());
            }
            let Some((journal, read_to)) = known else {
                Journal::make(&self.registry, T::TOPIC)?;
                continue;
            };
            match journal.append_at(read_to, entries.iter().map(T::encode)) {
                // Another was faster, and what it has noted counts here.
                Err(Error::UnexpectedOffset { end, .. }) => journal.wait_here(end)?,
                appended => {
                    appended?;
                    self.read_on(&mut self.journal.lock())?;
                    if journal.is_mostly_old(self.table.len()) {
                        // A failure is met again later, and harms nothing until then.
                        let _ = self.rewrite_for_all(&journal);
                    }
                    return Ok(());
                }
            }
        }
    }

    fn rewrite_for_all(&self, journal: &Journal) -> Result<()> {
        journal.rewrite(|| {
            let (read_to, entries) = {
                let mut order = self.journal.lock();
                self.read_on(&mut order)?;
                (journal.read_to(), self.table.entries())
            };
            journal.append_at(read_to, entries.iter().map(T::encode))?;
            Ok(ControlFlow::Break(()))
        })
    }

    /// Reads what other hosts have noted since, and this one. Under the lock.
    fn read_on(&self, journal: &mut Option<Arc<Journal>>) -> Result<()> {
        let (mut keys, mut entries) = (BTreeSet::new(), Vec::new());
        let each = |key: &[u8], value: Option<&[u8]>| {
            entries.push(T::decode(key, value)?);
            keys.insert(key.to_vec());
            Ok(())
        };
        let mut caught_up = CaughtUp::Gapless;
        let journal = match journal {
            Some(journal) if !journal.is_behind() => return Ok(()),
            Some(journal) => {
                caught_up = journal.catch_up(each)?;
                journal
            }
            None if !Journal::exists(&self.registry, T::TOPIC) => return Ok(()),
            none => none.insert(Arc::new(Journal::follow(&self.registry, T::TOPIC, each)?)),
        };
        if caught_up == CaughtUp::Anew {
            let held = self.table.entries();
            let gone = held.iter().map(|entry| T::encode(entry).key).filter(|key| !keys.contains(key));
            entries.splice(..0, gone.filter_map(|key| T::decode(&key, None).ok()).collect::<Vec<_>>());
        }
        // A log that was only made says nothing yet.
        if journal.read_to() > 0 {
            self.table.apply(entries);
        }
        Ok(())
    }

    /// Writes the journal anew, which else waits until most of it is old, and tells where it begins then.
    #[cfg(test)]
    pub(crate) fn rewrite_now(&self) -> Result<crate::common::types::Offset> {
        let journal = self.journal.lock().clone().expect("something was noted");
        self.rewrite(&journal)?;
        Ok(journal.log().start())
    }

    fn rewrite(&self, journal: &Journal) -> Result<()> {
        journal.rewrite(|| {
            let _order = self.journal.lock();
            journal.append(self.table.entries().iter().map(T::encode))?;
            Ok(ControlFlow::Break(()))
        })
    }
}

impl<T: Table + Send + Sync> Shared for Ledger<T> {
    fn catch_up(&self) -> Result<()> {
        self.read_on(&mut self.journal.lock())
    }

    fn is_begun(&self) -> bool {
        Journal::exists(&self.registry, T::TOPIC)
    }
}

fn read<T: Table>(registry: &Registry, table: &T) -> Result<Arc<Journal>> {
    let mut entries = Vec::new();
    let journal = Journal::open(registry, T::TOPIC, |key, value| {
        entries.push(T::decode(key, value)?);
        Ok(())
    })?;
    // A log that was only made says nothing yet: to a table, no entry ever is not the same as none left.
    if journal.end() > 0 {
        table.apply(entries);
    }
    Ok(Arc::new(journal))
}
