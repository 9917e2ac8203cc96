//! The membership store: the members of all groups, kept in a [changelog](crate::broker::state_store::changelog) so
//! that they survive a restart and a change of coordinator (format rule F-35).
//!
//! A caller passes in the current state of a group, and the store appends only the difference. An update may need
//! several records. A reader ignores an update whose last record is missing, so each update is atomic.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::broker::group::membership_record::{Ownership, StoredGroup};
use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError, after_version};
use crate::broker::state_store::owned::{Access, OwnedStore, OwnedTable};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{MEMBERS_TOPIC, Offset};
use crate::platform::sync::plain::MutexGuard;
use crate::platform::sync::{AtomicBool, Ordering};

const VERSION: u16 = 1; // F-35
/// The maximum number of bytes of a group's membership update in one record. Larger updates are split across records.
const PART_BYTES: usize = 32 << 10;
/// Approximate number of bytes that one record adds to the log besides its key and value, including the batch and frame
/// headers.
const RECORD_OVERHEAD: u64 = 100;
/// The extra bytes that the membership changelog may hold before it is compacted. A rewrite is due when the log exceeds
/// four times the size of the stored groups plus this many bytes.
const REWRITE_SLACK_BYTES: u64 = 1 << 20;

/// The persisted members of all groups. In a cluster, the coordinator opens a new store in each Raft term.
#[derive(Debug)]
pub(crate) struct MembershipStore {
    registry: Arc<Registry>,
    /// The stored groups, unset until their topic exists. A standalone broker without Kafka clients never creates the topic.
    /// Lock order: a group's locks, then the table's.
    store: OnceLock<OwnedStore<Table>>,
    is_closed: AtomicBool,
}

#[derive(Debug, Default)]
struct Table {
    groups: BTreeMap<String, Entry>,
    /// Approximate size of the changelog, in bytes.
    log_bytes: u64,
    /// The size in bytes above which the membership changelog is compacted by rewriting it.
    rewrite_at: u64,
    /// During the replay, the bytes read so far of an update that spans several records.
    update: Vec<u8>,
    /// The group name and part index that the next record must have to continue that update.
    expected: Option<(String, u32)>,
}

#[derive(Debug, Default)]
struct Entry {
    group: StoredGroup,
    /// The offset in the membership changelog that follows the group's latest update.
    end: Offset,
    /// The broker uptime at which the group was last updated or loaded.
    updated_at: Duration,
}

impl MembershipStore {
    /// Loads the persisted members of all groups. In a cluster this always opens the membership topic, because becoming
    /// its writer stops the previous coordinator from writing (invariant CHANGELOG-4).
    ///
    /// # Errors
    /// The errors of [`Changelog::open`].
    pub(crate) fn open(registry: &Arc<Registry>) -> Result<Self> {
        let (store, is_closed) = Default::default();
        let store = Self { registry: Arc::clone(registry), store, is_closed };
        if !registry.context().role().is_standalone() || Changelog::exists(registry, MEMBERS_TOPIC) {
            store.open_topic()?;
        }
        Ok(store)
    }

    /// Opens or creates the internal topic that stores group members. This must precede the first update. Blocks on the
    /// disk the first time.
    ///
    /// # Errors
    /// The errors of [`Changelog::open`].
    pub(crate) fn open_topic(&self) -> Result<()> {
        if self.store.get().is_some() {
            return Ok(());
        }
        let mut store = OwnedStore::<Table>::open(&self.registry, MEMBERS_TOPIC, Access::Write, Table::default())?;
        let table = store.table.get_mut();
        let state_bytes = table.groups.iter().map(|(name, entry)| size(&records(name, &entry.group.full_update())));
        table.rewrite_at = rewrite_threshold(state_bytes.sum());
        table.groups.values_mut().for_each(|entry| entry.updated_at = self.now());
        // Two first joins can race to create the topic. Both have read an empty log.
        let _ = self.store.set(store);
        Ok(())
    }

    fn changelog(&self) -> Option<&Changelog> {
        self.store.get().map(|store| &store.changelog)
    }

    fn table(&self) -> Option<MutexGuard<'_, Table>> {
        self.store.get().map(|store| store.table.lock())
    }

    /// Makes the membership store reject all further updates, because this node is no longer the group coordinator.
    pub(crate) fn close(&self) {
        // Release: pairs with the Acquire in `check_open`.
        self.is_closed.store(true, Ordering::Release);
    }

    /// Checks that the membership store still accepts updates. It is closed when this node stops being the group
    /// coordinator.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`].
    pub(crate) fn check_open(&self) -> Result<()> {
        // Acquire: pairs with the Release in `close`.
        if self.is_closed.load(Ordering::Acquire) { Err(not_coordinator()) } else { Ok(()) }
    }

    /// Returns whether this store can no longer write, because another node has become the changelog's writer or an
    /// update failed to replicate.
    pub(crate) fn is_lost(&self) -> bool {
        self.changelog().is_some_and(Changelog::is_lost)
    }

    /// Returns a copy of every group that has members.
    pub(crate) fn groups_with_members(&self) -> Vec<(String, StoredGroup)> {
        let Some(table) = self.table() else { return Vec::new() };
        let groups = table.groups.iter().filter(|(_, entry)| entry.group.has_members());
        groups.map(|(name, entry)| (name.clone(), entry.group.clone())).collect()
    }

    /// Returns the names of the stored groups.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn names(&self) -> Vec<String> {
        self.table().map(|table| table.groups.keys().cloned().collect()).unwrap_or_default()
    }

    /// Calls `read` with the stored state of the named group. Returns `None` if the group is not stored.
    pub(crate) fn read<R>(&self, name: &str, read: impl FnOnce(&StoredGroup) -> R) -> Option<R> {
        self.table()?.groups.get(name).map(|entry| read(&entry.group))
    }

    /// Returns the changelog offset that must be [durable](Self::until_durable) before the group's state is sent to a
    /// member.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn end_of(&self, name: &str) -> Offset {
        self.table().and_then(|table| Some(table.groups.get(name)?.end)).unwrap_or(0)
    }

    /// Persists a group's partition ownership. Writes nothing if `new` has no members and the group is not stored yet,
    /// as for a group that has only Headwater consumers on a standalone broker.
    ///
    /// # Errors
    /// The errors of [`update`](Self::update).
    pub(crate) fn put_ownership(&self, name: &str, new: Ownership) -> Result<()> {
        if new.members.is_empty() && self.read(name, |_| ()).is_none() {
            return self.check_open();
        }
        self.update(name, |old| old.ownership.update_to(&new))
    }

    /// Persists a change to the group `name`. `diff` gets the group's stored state and returns the encoded update; an
    /// empty update is skipped. Does not wait for the disk.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`], or an error of [`Changelog::append`]. The stored state is unchanged in that case.
    pub(crate) fn update(&self, name: &str, diff: impl FnOnce(&StoredGroup) -> Vec<u8>) -> Result<()> {
        self.check_open()?;
        let table = self.table();
        let entry = table.as_ref().and_then(|table| table.groups.get(name));
        let update = diff(entry.map_or(&StoredGroup::default(), |entry| &entry.group));
        if update.is_empty() {
            return Ok(());
        }
        let mut table = table.ok_or_else(not_coordinator)?;
        let end = self.append(&mut table, records(name, &update))?;
        let entry = table.groups.entry(name.into()).or_default();
        entry.group.apply(&update).expect("an update that was just encoded can be decoded");
        (entry.end, entry.updated_at) = (end, self.now());
        Ok(())
    }

    /// Deletes the persisted membership of the group `name`, if there is any. Does not wait for the disk.
    ///
    /// # Errors
    /// The errors of [`update`](Self::update).
    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        self.check_open()?;
        self.table().map_or(Ok(()), |mut table| self.delete_locked(&mut table, name))
    }

    /// Deletes the groups that have had no members for `idle`, except for those in `keep`.
    ///
    /// # Errors
    /// The errors of [`update`](Self::update).
    pub(crate) fn expire(&self, idle: Duration, keep: &SortedSet<Arc<str>>) -> Result<()> {
        self.check_open()?;
        let (Some(mut table), now) = (self.table(), self.now()) else { return Ok(()) };
        let is_idle = |entry: &Entry| !entry.group.has_members() && now.saturating_sub(entry.updated_at) >= idle;
        let expired = table.groups.iter().filter(|(name, entry)| is_idle(entry) && !keep.contains(name.as_str()));
        let expired: Vec<String> = expired.map(|(name, _)| name.clone()).collect();
        expired.iter().try_for_each(|name| self.delete_locked(&mut table, name))
    }

    /// Waits until the membership changelog is fsynced, or committed by a quorum, up to the offset `end`.
    ///
    /// # Errors
    /// The errors of [`Changelog::until_synced`].
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) async fn until_durable(&self, end: Offset) -> Result<()> {
        match self.changelog() {
            Some(changelog) => changelog.until_synced(end).await,
            None => Ok(()),
        }
    }

    /// Blocks until every membership update so far is durable.
    ///
    /// # Errors
    /// The errors of [`Changelog::sync_to`].
    pub(crate) fn sync(&self) -> Result<()> {
        self.changelog().map_or(Ok(()), |changelog| changelog.sync_to(changelog.end()))
    }

    /// Compacts the membership changelog by rewriting it, if most of its records are obsolete. Blocks on the disk.
    ///
    /// # Errors
    /// The errors of [`Changelog::rewrite`].
    pub(crate) fn rewrite_if_due(&self) -> Result<()> {
        let obsolete = self.table().filter(|table| table.is_rewrite_due()).map(|table| table.log_bytes);
        let (Some(store), Some(obsolete)) = (self.store.get(), obsolete) else { return Ok(()) };
        let (_, state_bytes) = store.rewrite(|| ())?;
        let mut table = store.table.lock();
        table.log_bytes = table.log_bytes.saturating_sub(obsolete);
        table.rewrite_at = rewrite_threshold(state_bytes);
        Ok(())
    }

    fn delete_locked(&self, table: &mut Table, name: &str) -> Result<()> {
        if table.groups.contains_key(name) {
            self.append(table, vec![Change { key: key(name), value: None }])?;
            table.groups.remove(name);
        }
        Ok(())
    }

    fn append(&self, table: &mut Table, records: Vec<Change>) -> Result<Offset> {
        let (bytes, was_due) = (size(&records), table.is_rewrite_due());
        let end = self.changelog().ok_or_else(not_coordinator)?.append(records)?;
        table.log_bytes += bytes;
        if table.is_rewrite_due() && !was_due {
            self.registry.context().maintenance.request_pass();
        }
        Ok(end)
    }

    fn now(&self) -> Duration {
        self.registry.context().clock.uptime()
    }
}

impl Table {
    fn is_rewrite_due(&self) -> bool {
        self.log_bytes > self.rewrite_at
    }
}

fn rewrite_threshold(state_bytes: u64) -> u64 {
    4 * state_bytes + REWRITE_SLACK_BYTES
}

/// Returns the `NotCoordinator` error, for a node that is not the group coordinator.
pub(crate) fn not_coordinator() -> Error {
    Error::NotCoordinator { what: "the groups".into() }
}

fn key(name: &str) -> Vec<u8> {
    [&VERSION.to_le_bytes(), name.as_bytes()].concat()
}

/// Splits an encoded membership update of the group `name` into changelog records (format rule F-35).
fn records(name: &str, update: &[u8]) -> Vec<Change> {
    let parts = u32::try_from(update.len().div_ceil(PART_BYTES)).expect("an update fits into memory");
    let record = |(index, part): (u32, &[u8])| {
        let value = [&VERSION.to_le_bytes()[..], &index.to_le_bytes(), &parts.to_le_bytes(), part].concat();
        Change { key: key(name), value: Some(value) }
    };
    (0..).zip(update.chunks(PART_BYTES)).map(record).collect()
}

fn size(records: &[Change]) -> u64 {
    records.iter().map(|record| record_size(&record.key, record.value.as_deref())).sum()
}

fn record_size(key: &[u8], value: Option<&[u8]>) -> u64 {
    RECORD_OVERHEAD + (key.len() + value.map_or(0, <[u8]>::len)) as u64
}

impl OwnedTable for Table {
    /// The last group that was copied, and the size of all copies.
    type Cursor = (Option<String>, u64);

    fn next_chunk(&mut self, (last, state_bytes): &mut Self::Cursor) -> (Vec<Change>, ControlFlow<()>) {
        let after = last.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let Some((name, entry)) = self.groups.range((after, Bound::Unbounded)).next() else {
            return (Vec::new(), ControlFlow::Break(()));
        };
        let copy = records(name, &entry.group.full_update());
        *last = Some(name.clone());
        *state_bytes += size(&copy);
        self.log_bytes += size(&copy);
        (copy, ControlFlow::Continue(()))
    }

    fn apply_record(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordDecodeError> {
        let malformed = RecordDecodeError::Malformed("the record is not a group membership update");
        self.log_bytes += record_size(key, value);
        let name = after_version(key, VERSION, malformed)?.rest_text().ok_or(malformed)?;
        let expected = self.expected.take();
        let Some(value) = value else {
            self.groups.remove(name);
            return Ok(());
        };
        let mut reader = after_version(value, VERSION, malformed)?;
        let (index, parts) = reader.u32().zip(reader.u32()).ok_or(malformed)?;
        let part = reader.rest();
        if index >= parts {
            return Err(malformed);
        }
        if index == 0 {
            self.update.clear();
        } else if expected.is_none_or(|(group, next)| group != name || next != index) {
            // A rewrite has trimmed the log in the middle of this update. A full copy of the group follows.
            return Ok(());
        }
        self.update.extend_from_slice(part);
        if index + 1 < parts {
            self.expected = Some((name.into(), index + 1));
            return Ok(());
        }
        self.groups.entry(name.into()).or_default().group.apply(&self.update).ok_or(malformed)
    }
}

#[cfg(test)]
mod tests;
