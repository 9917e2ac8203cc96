//! The committed offsets of all groups: an in-memory table backed by a
//! [changelog](crate::broker::state_store::changelog).
//!
//! Kafka clients add two cases (F-43):
//!
//! - A client can commit a negative offset, and reads it back. All other readers find no commit in that partition, and
//!   `until_consumed` retention counts nothing there as consumed.
//! - A transaction's offsets are *pending* until it commits. Of two offsets for one partition, the one that was sent
//!   later wins. The transaction coordinator stores a pending offset, and this table stores its rank. A plain commit
//!   can therefore supersede it in the same write, even if the coordinator has not loaded its state.
//!
//! Offsets expire only if the user has chosen a retention for them. Even an offset whose records are all deleted still has a use:
//! without it, a Kafka client that resets to `latest` would skip the records that arrive before it returns.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::alert::{Alert, Alerts};
use crate::broker::atomic::write::Outputs;
use crate::broker::group::end_check::EndCheck;
use crate::broker::group::group_map::GroupMap;
use crate::broker::group::offset_record::{Entry, Key, Resume, TransactionKey, WHOLE_TOPIC, is_reserved_name};
use crate::broker::group::resume::{RESUME_POINTS_MAX, ResumePoints, START_METADATA};
use crate::broker::partition::Partition;
use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError};
use crate::broker::state_store::owned::{Access, OwnedStore, OwnedTable};
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::maintenance::Maintenance;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{LeaderEpoch, OFFSETS_TOPIC, Offset, PartitionId, Timestamp, TopicId, TopicIdPartition};

use crate::platform::sync::yield_now;
use crate::platform::time::Clock;

pub(crate) use crate::broker::group::offset_record::Committed;

/// Kafka's `offset.metadata.max.bytes`. Despite its name, it limits a commit's metadata in UTF-16 code units.
pub(crate) const METADATA_BYTES_MAX: usize = 4096;
/// The rank of a pending offset that a later commit or a deletion has superseded.
const SUPERSEDED: u64 = 0;
/// The age of a transaction at which its ranks are deleted, in case a crash has kept its coordinator from doing so.
const PENDING_AGE_MAX_MS: i64 = 7 * 86_400_000;
/// The number of entries copied per lock acquisition when the offsets changelog is compacted by rewriting it. This
/// bounds how long an offset commit can be blocked.
const ENTRIES_PER_CHUNK: usize = 256;

/// The committed offsets of all groups.
#[derive(Debug)]
pub(crate) struct Offsets {
    store: OwnedStore<Table>,
    clock: Clock,
    maintenance: Arc<Maintenance>,
    alerts: Arc<Alerts>,
    end_check: Arc<EndCheck>,
    context: Weak<BrokerContext>,
}

#[derive(Debug, Default)]
struct Table {
    commits: GroupMap<Committed>,
    /// The groups with a client record (F-67), until [`Offsets::expire`] deletes those records.
    client_records: SortedSet<Arc<str>>,
    /// The offsets that a standalone broker has loaded, until they are compared with their logs.
    unchecked: SortedMap<Key, Offset>,
    /// For each group that was seen with members, the time until which it counts as active for offset expiry. Until a
    /// group commits, that is the time of its first start.
    alive_until: BTreeMap<Arc<str>, Timestamp>,
    resumes: GroupMap<Resume>,
    /// The rank of each pending offset among those of the same key, or [`SUPERSEDED`].
    pending: BTreeMap<(Key, TransactionKey), u64>,
    /// The latest commit timestamp so far, which is the lower bound for the timestamps of new commits. Without this
    /// bound, a commit made while the clock is set back would expire early once the clock is corrected.
    latest: Timestamp,
    /// Whether a negative commit has been stored or replayed. Until then, a commit need not look for one to replace.
    has_had_negative: bool,
    /// The time given to version 1 commits, which have no timestamp, so that they never expire early.
    loaded_at: Timestamp,
}

/// The last key that a rewrite has copied from each map of the [`Table`].
#[derive(Default)]
struct Copied {
    commit: Option<Key>,
    group: Option<Arc<str>>,
    resume: Option<Key>,
    rank: Option<(Key, TransactionKey)>,
}

/// An offset to commit for one partition: the next offset that the group will process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Commit {
    pub(crate) topic: TopicId,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// An offset to commit, with its leader epoch and metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OffsetAndMetadata<'a> {
    pub(crate) commit: Commit,
    /// The negative offset that a Kafka client commits. The offset in `commit` is then 0.
    pub(crate) negative: Option<i64>,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// Free-form text from the committer. The offsets table does not interpret it.
    pub(crate) metadata: &'a str,
}

impl From<Commit> for OffsetAndMetadata<'_> {
    fn from(commit: Commit) -> Self {
        Self { commit, negative: None, leader_epoch: None, metadata: "" }
    }
}

/// Returns whether a commit's metadata exceeds [`METADATA_BYTES_MAX`].
pub(crate) fn is_metadata_too_long(metadata: &str) -> bool {
    metadata.len() > METADATA_BYTES_MAX && metadata.encode_utf16().nth(METADATA_BYTES_MAX).is_some()
}

/// The result of deleting committed offsets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Removed {
    /// Number of committed offsets that were deleted.
    pub(crate) offsets: usize,
    /// The offset up to which the offsets topic must be durable for the deletion to survive a crash.
    pub(crate) end: Offset,
}

impl Offsets {
    /// Opens the `__consumer_offsets` changelog for writing and replays it to load all committed offsets into memory.
    ///
    /// # Errors
    /// The errors of [`Changelog::open`].
    pub(crate) fn open(registry: &Registry) -> Result<Self> {
        let offsets = Self::read(registry, Access::Write)?;
        if registry.context().role().is_standalone() {
            let mut table = offsets.store.table.lock();
            table.unchecked = table.commits.iter().map(|(key, committed)| (key.clone(), committed.offset)).collect();
        }
        Ok(offsets)
    }

    /// Loads a read-only copy of the offsets on a node that is not the coordinator.
    ///
    /// # Errors
    /// The errors of [`Changelog::follow`].
    pub(crate) fn follow(registry: &Registry, repair_timeout: Duration) -> Result<Self> {
        Self::read(registry, Access::Follow { repair_timeout })
    }

    fn read(registry: &Registry, access: Access) -> Result<Self> {
        let clock = registry.context().clock.clone();
        let store =
            OwnedStore::open(registry, OFFSETS_TOPIC, access, Table { loaded_at: clock.now(), ..Table::default() })?;
        let maintenance = Arc::clone(&registry.context().maintenance);
        let alerts = Arc::clone(&registry.context().alerts);
        let end_check = Arc::new(EndCheck::new(registry.context()));
        let context = Arc::downgrade(registry.context());
        Ok(Self { store, clock, maintenance, alerts, end_check, context })
    }

    /// Returns the check for committed offsets beyond the log end.
    pub(crate) fn end_check(&self) -> &Arc<EndCheck> {
        &self.end_check
    }

    /// Compares the committed offsets in the open partitions with their log ends, and raises an alert for each that is
    /// beyond. An offset that was loaded from the disk is also compared with the end that its log had when it was
    /// opened, because new records may have passed it since.
    pub(crate) fn check_ends(&self) {
        let open: SortedMap<_, _> =
            self.maintenance.open_partitions().into_iter().map(|it| (it.log().partition_key(), it)).collect();
        let partition_of = |key: &Key| open.get(&(key.topic, key.partition));
        let mut suspects = Vec::new();
        {
            let mut table = self.store.table.lock();
            let Table { commits, unchecked, .. } = &mut *table;
            unchecked.retain(|key, loaded| {
                let Some(now) = commits.get(key) else { return false };
                let Some(partition) = partition_of(key) else { return true };
                let end = partition.end_when_opened();
                // A group that has been moved back since skips nothing.
                suspects.extend((now.offset.min(*loaded) > end).then(|| (key.clone(), *loaded, partition, end)));
                false
            });
            for (key, committed) in commits.iter() {
                let Some(partition) = partition_of(key) else { continue };
                let end = partition.log().end();
                suspects.extend((committed.offset > end).then(|| (key.clone(), committed.offset, partition, end)));
            }
            self.end_check.retain(|key, reported| commits.get(key).is_some_and(|it| it.offset == reported));
        }
        for (key, offset, partition, end) in suspects {
            self.end_check.check(key, offset, partition, end);
        }
    }

    /// Returns a group's committed offset in a partition.
    pub(crate) fn committed(&self, group: &str, topic: TopicId, partition: PartitionId) -> Option<Offset> {
        self.store.table.lock().commit(&Key::new(topic, partition, group)).map(|committed| committed.offset)
    }

    /// Returns a group's committed offset in a partition, with its epoch, metadata and timestamp.
    pub(crate) fn committed_with_metadata(
        &self,
        group: &str,
        (topic, partition): TopicIdPartition,
    ) -> Option<Committed> {
        self.store.table.lock().commit(&Key::new(topic, partition, group)).cloned()
    }

    /// Returns a group's commit in a partition, even if it is negative.
    #[cfg(feature = "listener")]
    pub(crate) fn committed_or_negative(&self, group: &str, (topic, partition): TopicIdPartition) -> Option<Committed> {
        self.store.table.lock().commits.get(&Key::new(topic, partition, group)).cloned()
    }

    /// Returns whether a group has a commit, even a negative or pending one.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn has_group(&self, group: &str) -> bool {
        let table = self.store.table.lock();
        let mut pending = table.pending.iter().filter(|(_, rank)| **rank != SUPERSEDED).map(|((key, _), _)| key);
        table.commits.has_group(group) || pending.any(|key| &*key.group == group)
    }

    /// Returns the positions at which a group continues in partitions where it has no committed offset.
    pub(crate) fn resume_points(&self, group: &str) -> ResumePoints {
        let table = self.store.table.lock();
        match table.first_start(group) {
            Some(since) => ResumePoints::of_starts(group, &table.resumes, since),
            None => ResumePoints::new(group, &table.commits, &table.resumes),
        }
    }

    /// Returns the offsets at which a group first started consuming partitions where it has no commit. Offsets that
    /// were kept from expired commits are not included.
    pub(crate) fn starts_of(&self, group: &str) -> Vec<(TopicIdPartition, Offset)> {
        let table = self.store.table.lock();
        let starts =
            table.resumes.of_group(group).filter(|(key, resume)| !resume.is_expired && key.partition != WHOLE_TOPIC);
        starts.map(|(key, resume)| ((key.topic, key.partition), resume.offset)).collect()
    }

    /// Records the offset at which a group starts consuming a partition. Does nothing if the group has a current or
    /// expired commit there.
    ///
    /// The start offset becomes durable with the group's next fsynced commit. A write failure is ignored, because a
    /// full disk must not stop a consumer. Only a start that `is_latest` makes a group without commits return to its starts.
    pub(crate) fn record_start(
        &self,
        group: &str,
        (topic, partition): TopicIdPartition,
        offset: Offset,
        is_latest: bool,
    ) {
        let (key, resume) = (Key::new(topic, partition, group), Resume { offset, is_expired: false });
        let count = is_latest.then(|| self.partition_count_to_record(topic)).flatten();
        let mut table = self.store.table.lock();
        let mut entries = Vec::new();
        let whole = Key { partition: WHOLE_TOPIC, ..key.clone() };
        if let Some(count) = count.filter(|_| !table.resumes.contains_key(&whole)) {
            entries
                .push(Entry::Resume { key: whole, resume: Some(Resume { offset: count.into(), is_expired: false }) });
        }
        if is_latest && table.lacks_first_start(group) {
            entries.push(Entry::Alive { group: group.into(), until: Some(self.clock.now()) });
        }
        let is_known = table.resumes.get(&key).is_some_and(|known| known.is_expired || *known == resume);
        if !is_known && table.commit(&key).is_none() {
            entries.push(Entry::Resume { key, resume: Some(resume) });
        }
        let _ = self.apply(&mut table, entries);
    }

    /// Returns the partition count of `topic`, if it exists.
    fn partition_count_to_record(&self, topic: TopicId) -> Option<PartitionId> {
        let context = self.context.upgrade()?;
        Some(context.meta.find(&context.meta.name_of(topic)?)?.config.partitions)
    }

    /// Records that `group` is in use. No [pass](Self::expire) may see that if the process is short-lived.
    pub(crate) fn keep_alive(&self, group: &str, retention: Duration) {
        let mut table = self.store.table.lock();
        let now = self.clock.now();
        let committed = table.commits.of_group(group).map(|(_, commit)| commit.committed_at).max();
        if committed.is_some()
            && committed.max(table.alive_until.get(group).copied()) < Some(now)
            && !is_reserved_name(group)
        {
            let until = Timestamp(now.0.saturating_add(i64::try_from(retention.as_millis() / 16).unwrap_or(i64::MAX)));
            // A full disk must not stop a consumer.
            let _ = self.apply(&mut table, vec![Entry::Alive { group: group.into(), until: Some(until) }]);
        }
    }

    /// Returns the groups that have a committed offset in at least one of `topics`.
    pub(crate) fn groups(&self, topics: &SortedSet<TopicId>) -> SortedSet<Arc<str>> {
        let table = self.store.table.lock();
        let there = table.commits.keys().filter(|key| topics.contains(&key.topic));
        there.map(|key| Arc::clone(&key.group)).collect()
    }

    /// Returns every committed offset, with its group and partition.
    pub(crate) fn all(&self) -> Vec<(Arc<str>, TopicIdPartition, Offset)> {
        let table = self.store.table.lock();
        let all = table.commits.iter().filter(|(_, committed)| committed.negative.is_none());
        all.map(|(key, committed)| (Arc::clone(&key.group), (key.topic, key.partition), committed.offset)).collect()
    }

    /// Returns the partitions in which a group has no commit although it has one elsewhere in the topic, such as
    /// partitions that were added since. Each comes with the group and the first offset that the group has not read
    /// there: its resume point, or else 0.
    ///
    /// Covers the topics in `partition_counts` and the groups that `is_chosen` selects. Scans the entries of all groups.
    pub(crate) fn uncommitted(
        &self,
        partition_counts: &SortedMap<TopicId, PartitionId>,
        is_chosen: impl Fn(&str) -> bool,
    ) -> Vec<(Arc<str>, TopicIdPartition, Offset)> {
        let table = self.store.table.lock();
        let mut commit_counts = SortedMap::<_, PartitionId>::new();
        for (key, _) in table.commits.iter().filter(|(key, it)| it.negative.is_none() && is_chosen(&key.group)) {
            *commit_counts.entry((key.topic, &key.group)).or_default() += 1;
        }
        let mut found = Vec::new();
        for ((topic, group), commits) in commit_counts {
            let Some(partitions) = partition_counts.get(&topic).filter(|count| commits < **count) else { continue };
            let keys = (0..*partitions).map(|partition| Key { topic, partition, group: Arc::clone(group) });
            for key in keys.filter(|key| table.commit(key).is_none()) {
                let offset = table.resumes.get(&key).map_or(0, |resume| resume.offset);
                found.push((key.group, (topic, key.partition), offset));
            }
        }
        found
    }

    /// Returns the topics in which any group has a committed offset or a resume point (a saved position without a
    /// commit). Some of the topics may have been deleted.
    pub(crate) fn topics(&self) -> SortedSet<TopicId> {
        let table = self.store.table.lock();
        table.commits.keys().chain(table.resumes.keys()).map(|key| key.topic).collect()
    }

    /// Returns all committed offsets of `group`.
    pub(crate) fn of_group(&self, group: &str) -> Vec<(TopicId, PartitionId, Committed)> {
        let mut theirs = self.of_group_with_negative(group);
        theirs.retain(|(_, _, committed)| committed.negative.is_none());
        theirs
    }

    /// Returns all commits of `group`, including the negative ones.
    pub(crate) fn of_group_with_negative(&self, group: &str) -> Vec<(TopicId, PartitionId, Committed)> {
        let table = self.store.table.lock();
        let theirs = table.commits.of_group(group);
        theirs.map(|(key, committed)| (key.topic, key.partition, committed.clone())).collect()
    }

    /// Returns the group other than `own` that [holds back](Self::min_committed) retention in `partition` the most, and its offset.
    #[cfg(feature = "queues")]
    pub(crate) fn slowest_other(&self, partition: &Partition, own: &str) -> Option<(Arc<str>, Offset)> {
        let commits = {
            let table = self.store.table.lock();
            let others =
                table.commits.of_partition(partition.log().partition_key()).filter(|(key, _)| *key.group != *own);
            Vec::from_iter(others.map(|(key, it)| (key.clone(), it.offset)))
        };
        let consumed =
            |(key, offset): (Key, _)| (Arc::clone(&key.group), self.end_check.consumed(&key, partition, offset));
        commits.into_iter().map(consumed).min_by_key(|(_, offset)| *offset)
    }

    /// Returns the lowest committed offset of any group, for each partition with commits.
    ///
    /// In partitions with `until_consumed` retention, this first advances committed offsets past transaction markers
    /// and aborted records. Consumers never receive those records, so they would otherwise delay deletion. A commit
    /// beyond the end of such a partition counts as 0, because it does not show what the group has read.
    pub(crate) fn min_committed(&self) -> SortedMap<TopicIdPartition, Offset> {
        let is_waiting = |it: &Arc<Partition>| it.log().settings().config().retention.until_consumed;
        let waiting = self.maintenance.open_partitions().into_iter().filter(is_waiting);
        let waiting: SortedMap<_, _> = waiting.map(|it| (it.log().partition_key(), it)).collect();
        for partition in waiting.values() {
            if self.skip_unreadable(partition).is_err()
                && self.store.changelog.sync_to(self.store.changelog.end()).is_err()
            {
                // The table may be ahead of the disk.
                return SortedMap::new();
            }
        }
        // Retention runs before the pass's own check, which would then come too late for a loaded offset.
        if !waiting.is_empty() {
            self.check_ends();
        }
        let commits: Vec<_> =
            self.store.table.lock().commits.iter().map(|(key, it)| (key.clone(), it.offset)).collect();
        let mut passed = SortedMap::new();
        for (key, offset) in commits {
            let place = (key.topic, key.partition);
            let consumed = waiting.get(&place).map_or(offset, |it| self.end_check.consumed(&key, it, offset));
            let least = passed.entry(place).or_insert(consumed);
            *least = consumed.min(*least);
        }
        passed
    }

    /// Advances committed offsets past the transaction markers and aborted records that directly follow them, if
    /// retention can then delete a segment.
    ///
    /// A consumer does not commit past such records until it receives a later record. If retention deleted them first,
    /// the committed offset would be out of range, and a Kafka client would reset to the end of the log.
    fn skip_unreadable(&self, partition: &Partition) -> Result<()> {
        let (log, index) = (partition.log(), partition.transactions());
        let (topic, number) = log.partition_key();
        let commits: Vec<_> = {
            let table = self.store.table.lock();
            let from = table.commits.range(Key::new(topic, number, "")..);
            let here = from.take_while(|(key, _)| (key.topic, key.partition) == (topic, number));
            let here = here.filter(|(_, committed)| committed.negative.is_none());
            here.map(|(key, committed)| (key.clone(), committed.clone())).collect()
        };
        for (key, committed) in commits {
            let (from, offset) = (committed.offset, index.next_readable(log, committed.offset, usize::MAX));
            // When space is short, housekeeping also deletes an active segment that every group has passed.
            let frees_segment =
                || log.has_segment_between(from, offset) || offset == log.end() && log.is_short_of_space();
            if offset == from || from >= log.start() && !frees_segment() {
                continue;
            }
            log.sync_to(offset)?;
            index.release(log, from..offset);
            let mut table = self.store.table.lock();
            if table.commits.get(&key) == Some(&committed) {
                let moved = Entry::Commit { key, committed: Some(Committed { offset, ..committed }) };
                let end = self.apply(&mut table, vec![moved])?;
                drop(table);
                self.store.changelog.sync_to(end)?;
            }
        }
        Ok(())
    }

    /// Appends a group's offset commits to the offsets topic. Returns the offset in that topic that must be durable
    /// before the commits are acknowledged. The caller should call [`rewrite_if_due`](Self::rewrite_if_due) after
    /// releasing its own locks.
    ///
    /// # Errors
    /// An append error. The committed offsets are unchanged in that case.
    pub(crate) fn commit(&self, group: &str, commits: &[Commit]) -> Result<Offset> {
        let notes: Vec<OffsetAndMetadata<'_>> = commits.iter().copied().map(OffsetAndMetadata::from).collect();
        self.commit_with_metadata(group, &notes)
    }

    /// Commits offsets like [`commit`](Self::commit), and also stores each offset's leader epoch and metadata.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the metadata is too long, or an append error.
    pub(crate) fn commit_with_metadata(&self, group: &str, notes: &[OffsetAndMetadata<'_>]) -> Result<Offset> {
        if let Some(note) = notes.iter().find(|note| is_metadata_too_long(note.metadata)) {
            return Err(Error::InvalidConfig {
                setting: "offset.metadata.max.bytes",
                value: note.metadata.encode_utf16().count().to_string(),
                limit: format!("commit metadata must be at most {METADATA_BYTES_MAX} characters"),
            });
        }
        let group: Arc<str> = group.into();
        let mut table = self.store.table.lock();
        let committed_at = self.clock.now().max(table.latest);
        let mut entries: Vec<_> = notes.iter().map(|note| note.entry(&group, committed_at)).collect();
        table.supersede_pending(&mut entries);
        self.apply(&mut table, entries)
    }

    /// Ranks the offsets that a transaction sends above all earlier offsets for the same partitions.
    ///
    /// Returns the offset in the offsets topic that must be durable before they are acknowledged, if any. The first rank
    /// of a key needs no fsync: it is lost only with all later commits, and [`restore_pending`](Self::restore_pending)
    /// adds it again. A replica always waits, because consumers can commit at a new coordinator before that call.
    ///
    /// # Errors
    /// An append error.
    #[cfg(feature = "listener")]
    pub(crate) fn add_pending(&self, transaction: TransactionKey, keys: Vec<Key>) -> Result<Option<Offset>> {
        let mut table = self.store.table.lock();
        let needs_sync =
            self.store.changelog.log().is_replica() || keys.iter().any(|key| table.ranks(key).next().is_some());
        let entries = keys.into_iter().map(|key| table.rank_last(key, transaction)).collect();
        self.apply(&mut table, entries).map(|end| needs_sync.then_some(end))
    }

    /// Ranks the pending offsets of a transaction that have no rank, after a power failure or an upgrade.
    ///
    /// # Errors
    /// An append error.
    #[cfg(feature = "listener")]
    pub(crate) fn restore_pending(&self, transaction: TransactionKey, keys: Vec<Key>) -> Result<()> {
        let mut table = self.store.table.lock();
        let missing = keys.into_iter().filter(|key| !table.pending.contains_key(&(key.clone(), transaction)));
        let entries = missing.map(|key| table.rank_last(key, transaction)).collect();
        self.apply(&mut table, entries).map(drop)
    }

    /// Commits the pending offsets of a transaction, each given with its group, except those that have been superseded.
    /// Repeating the call changes nothing. Returns the offset in the offsets topic that must be durable.
    ///
    /// # Errors
    /// An append error.
    #[cfg(feature = "listener")]
    pub(crate) fn commit_pending<'a>(
        &self,
        transaction: TransactionKey,
        notes: impl IntoIterator<Item = (&'a str, OffsetAndMetadata<'a>)>,
    ) -> Result<Offset> {
        let mut table = self.store.table.lock();
        let (committed_at, mut entries) = (self.clock.now().max(table.latest), Vec::new());
        for (group, note) in notes {
            let key = Key::new(note.commit.topic, note.commit.partition, group);
            let rank = table.pending.get(&(key.clone(), transaction)).copied();
            if rank != Some(SUPERSEDED) {
                entries.push(note.entry(&key.group, committed_at));
                entries.extend(table.superseded(&key, rank.unwrap_or(SUPERSEDED)));
            }
        }
        self.apply(&mut table, entries)
    }

    /// Deletes the ranks of the transactions that `has_ended` selects. A failure leaves them for [`expire`](Self::expire).
    pub(crate) fn forget_pending(&self, has_ended: impl Fn(TransactionKey) -> bool) {
        let mut table = self.store.table.lock();
        let ended = table.pending.keys().filter(|(_, transaction)| has_ended(*transaction)).cloned();
        let entries = ended.map(|(key, transaction)| Entry::Pending { key, transaction, rank: None }).collect();
        let _ = self.apply(&mut table, entries);
    }

    /// Commits offsets and appends the given record batches atomically. Returns the offset in the
    /// offsets topic that must be durable before the commit is acknowledged.
    ///
    /// # Errors
    /// The errors of [`Changelog::append_with`].
    pub(crate) fn commit_with(
        &self,
        group: &str,
        commits: &[Commit],
        batches: &(impl Outputs + ?Sized),
    ) -> Result<Offset> {
        let group: Arc<str> = group.into();
        let mut table = self.store.table.lock();
        let committed_at = self.clock.now().max(table.latest);
        let mut entries: Vec<_> =
            commits.iter().map(|commit| OffsetAndMetadata::from(*commit).entry(&group, committed_at)).collect();
        table.supersede_pending(&mut entries);
        table.separate_negative(&mut entries);
        let end = self.store.changelog.append_with(entries.iter().map(Entry::encode), batches)?;
        entries.into_iter().for_each(|entry| table.read(entry));
        Ok(end)
    }

    /// Deletes all committed offsets of a group, and its resume points (saved positions in partitions without a
    /// commit). The start offsets of a group that has never committed count as deleted offsets.
    ///
    /// # Errors
    /// An append error. The committed offsets are unchanged in that case.
    pub(crate) fn remove_group(&self, group: &str) -> Result<Removed> {
        let mut table = self.store.table.lock();
        let starts = table.first_start(group).map_or(0, |_| table.resumed_partitions(group));
        self.remove_resumes(&mut table, |key| &*key.group == group)?;
        self.cancel_pending(&mut table, |key| &*key.group == group)?;
        let all = table.commits.keys_of(group);
        self.remove_keys(&mut table, all).map(|removed| Removed { offsets: removed.offsets + starts, ..removed })
    }

    /// Deletes a group's committed offsets in `partitions`, ignoring partitions without a commit. Also deletes the
    /// group's resume points (saved positions in partitions without a commit) in the same topics.
    ///
    /// # Errors
    /// An append error. The committed offsets are unchanged in that case.
    pub(crate) fn remove(&self, group: &str, partitions: &[(TopicId, PartitionId)]) -> Result<Removed> {
        let mut table = self.store.table.lock();
        let topics: SortedSet<TopicId> = partitions.iter().map(|(topic, _)| *topic).collect();
        self.remove_resumes(&mut table, |key| &*key.group == group && topics.contains(&key.topic))?;
        let keys: SortedSet<Key> =
            partitions.iter().map(|(topic, partition)| Key::new(*topic, *partition, group)).collect();
        self.cancel_pending(&mut table, |key| keys.contains(key))?;
        let there = keys.into_iter().filter(|key| table.commits.contains_key(key)).collect();
        self.remove_keys(&mut table, there)
    }

    /// Deletes every group's committed offsets and resume points (saved positions without a commit) for a deleted
    /// topic.
    ///
    /// # Errors
    /// An append error. The committed offsets are unchanged in that case.
    pub(crate) fn remove_topic(&self, topic: TopicId) -> Result<Removed> {
        let mut table = self.store.table.lock();
        self.remove_resumes(&mut table, |key| key.topic == topic)?;
        let from = table.commits.range(Key::new(topic, 0, "")..);
        let all = Vec::from_iter(
            from.take_while(|(key, _)| key.topic == topic).map(|(key, it)| (key.clone(), it.committed_at)),
        );
        let removed = self.remove_keys(&mut table, all.iter().map(|(key, _)| key.clone()).collect())?;
        // A group that has lost its last commit still returns to its starts in other topics.
        for (Key { group, .. }, time) in all {
            if table.resumes.has_group(&group) && table.lacks_first_start(&group) {
                self.apply(&mut table, vec![Entry::Alive { group, until: Some(time) }])?;
            }
        }
        Ok(removed)
    }

    /// Deletes the offsets of groups that have had no member and no commit for `retention`, and returns how many it
    /// deleted. Each offset is kept as a resume point, a hidden position at which the group continues if it returns.
    /// Each expired group raises an alert. Nothing is fsynced: offsets that reappear after a power failure expire
    /// again.
    ///
    /// If this is called at least sixteen times per `retention`, no offset expires early, even if the clock is set back
    /// or the broker was closed in between. Setting the clock forward makes offsets expire sooner.
    ///
    /// The caller must block joins during the call, or a new member could read an offset that is being deleted.
    /// `is_live` reports whether a group is in use or must be kept, and is called without the offsets lock. Such a group
    /// is recorded as active, so that a coordinator with another retention does not expire it at once.
    ///
    /// # Errors
    /// An append error. Some groups may have expired by then, each of them completely.
    pub(crate) fn expire(&self, now: Timestamp, retention: Duration, is_live: impl Fn(&str) -> bool) -> Result<usize> {
        let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
        self.forget_pending(|transaction| now.0.saturating_sub(transaction.began.0) > PENDING_AGE_MAX_MS);
        let seen = self.store.table.lock().last_activity();
        let (live, silent): (Vec<_>, Vec<_>) = seen.into_iter().partition(|(group, _)| is_live(group));
        let mut unused: SortedSet<_> =
            self.store.table.lock().resumes.keys().map(|key| Arc::clone(&key.group)).collect();
        unused.retain(|group| !is_live(group));
        let is_over = |sign: Timestamp| now.0.saturating_sub(sign.0) > retention_ms;

        let mut table = self.store.table.lock();
        let ahead = |sixteenths: i64| Timestamp(now.0.saturating_add(retention_ms / 16 * sixteenths));
        let due = live.into_iter().filter(|(group, sign)| *sign < ahead(1) && !is_reserved_name(group));
        let renewed = due.map(|(group, _)| Entry::Alive { group, until: Some(ahead(2)) }).collect();
        // The next pass tries again. A full disk must not fail every pass of a broker whose groups are only kept.
        let _ = self.apply(&mut table, renewed);

        // Read the activity times again, because a group may have committed while the lock was released.
        let current = table.last_activity();
        table.resumes.iter().filter(|(_, resume)| resume.is_expired).for_each(|(key, _)| _ = unused.remove(&key.group));
        let expiring = || silent.iter().filter(|(group, _)| current.get(group).is_some_and(|sign| is_over(*sign)));
        let room = expiring().map(|(group, _)| table.commits.of_group(group).count()).sum();
        let mut expired = self.evict_starts(&mut table, &unused, room)?;
        for (group, _) in expiring() {
            let theirs: Vec<Key> = table.commits.keys_of(group);
            let excess = (table.resumes.len() + theirs.len()).saturating_sub(RESUME_POINTS_MAX);
            if excess > 0 {
                // The start offsets of groups that still have commits must stay.
                let expired = table.resumes.iter().filter(|(_, resume)| resume.is_expired).take(excess);
                let evicted = expired.map(|(key, _)| Entry::Resume { key: key.clone(), resume: None }).collect();
                self.apply(&mut table, evicted)?;
            }
            let resumes = theirs.iter().filter_map(|key| {
                let resume = Resume { offset: table.commit(key)?.offset, is_expired: true };
                Some(Entry::Resume { key: key.clone(), resume: Some(resume) })
            });
            let resumes = resumes.collect();
            self.apply(&mut table, resumes)?;
            expired.push((group.to_string(), self.remove_keys(&mut table, theirs)?.offsets));
        }
        let obsolete =
            table.client_records.iter().map(|group| Entry::KafkaGroup { group: Arc::clone(group), is_set: false });
        let obsolete = obsolete.collect();
        // The alerts must follow even if this fails. The next pass tries again.
        let _ = self.apply(&mut table, obsolete);
        drop(table);
        let offsets = expired.iter().map(|(_, partitions)| partitions).sum();
        expired
            .into_iter()
            .for_each(|(group, partitions)| self.alerts.raise_for_group(Alert::OffsetsExpired { group, partitions }));
        Ok(offsets)
    }

    /// Drops start offsets of the `unused` groups that have never committed, the oldest first, until there is `room` for
    /// more resume points. Returns those groups, each with its number of partitions.
    fn evict_starts(
        &self,
        table: &mut Table,
        unused: &SortedSet<Arc<str>>,
        room: usize,
    ) -> Result<Vec<(String, usize)>> {
        let uncommitted = unused.iter().filter(|group| !table.commits.has_group(group));
        let by_age = SortedSet::from_iter(uncommitted.map(|group| (table.first_start(group), group)));
        let mut evicted = Vec::new();
        for (since, group) in by_age {
            // Start offsets without a time are from another `Start`, and are never used.
            if since.is_some() && table.resumes.len() + room <= RESUME_POINTS_MAX {
                break;
            }
            let keys = table.resumes.keys_of(group);
            evicted.extend(since.map(|_| (group.to_string(), table.resumed_partitions(group))));
            self.apply(table, keys.into_iter().map(|key| Entry::Resume { key, resume: None }).collect())?;
        }
        let is_empty = |group: &&Arc<str>| !table.commits.has_group(group) && !table.resumes.has_group(group);
        let empty = table.alive_until.keys().filter(is_empty).cloned();
        let entries = empty.map(|group| Entry::Alive { group, until: None }).collect();
        self.apply(table, entries).map(|_| evicted)
    }

    /// Returns the changelog that stores the commits, so that callers can wait for durability.
    pub(crate) fn changelog(&self) -> &Changelog {
        &self.store.changelog
    }

    /// Compacts the offsets changelog by rewriting it, if most of its records are obsolete. Blocks on the disk. A
    /// failure is harmless, and a later call retries.
    pub(crate) fn rewrite_if_due(&self) {
        if self.is_mostly_old() {
            let _ = self.rewrite(yield_now);
        }
    }

    /// Asks the maintenance thread to compact the offsets changelog if most of its records are obsolete. Does not
    /// block.
    pub(crate) fn schedule_rewrite_if_due(&self) {
        if self.is_mostly_old() {
            self.maintenance.request_pass();
        }
    }

    fn is_mostly_old(&self) -> bool {
        let live = {
            let table = self.store.table.lock();
            table.commits.len() + table.alive_until.len() + table.resumes.len() + table.pending.len()
        };
        self.store.changelog.needs_rewrite(live)
    }

    /// Compacts the offsets changelog by appending a copy of the in-memory offsets, in chunks, and deleting the older
    /// records. Calls `let_others_go` before each chunk, so that commits can run in between.
    pub(crate) fn rewrite(&self, let_others_go: impl FnMut()) -> Result<()> {
        self.store.rewrite(let_others_go).map(drop)
    }

    /// Appends `entries` to the offsets changelog and applies them to the in-memory `table`. Returns the changelog's
    /// end offset.
    fn apply(&self, table: &mut Table, mut entries: Vec<Entry>) -> Result<Offset> {
        table.separate_negative(&mut entries);
        let end = self.store.changelog.append(entries.iter().map(Entry::encode))?;
        entries.into_iter().for_each(|entry| table.read(entry));
        Ok(end)
    }

    /// Supersedes the pending offsets whose keys `is_chosen` selects, so that their transactions do not commit them.
    fn cancel_pending(&self, table: &mut Table, is_chosen: impl Fn(&Key) -> bool) -> Result<()> {
        let chosen = table.pending.keys().filter(|(key, _)| is_chosen(key)).cloned();
        let entries = chosen.map(|(key, transaction)| Entry::Pending { key, transaction, rank: Some(SUPERSEDED) });
        let entries = entries.collect();
        self.apply(table, entries).map(drop)
    }

    /// Removes the resume points (saved positions in partitions without a commit) that `is_chosen` selects.
    fn remove_resumes(&self, table: &mut Table, is_chosen: impl Fn(&Key) -> bool) -> Result<()> {
        let chosen = table.resumes.iter().filter(|(key, _)| is_chosen(key));
        let entries = chosen.map(|(key, _)| Entry::Resume { key: key.clone(), resume: None }).collect();
        self.apply(table, entries).map(drop)
    }

    /// Deletes the committed offsets with the given keys. For a group that has no commit left, also deletes the record
    /// of when it was last active.
    fn remove_keys(&self, table: &mut Table, keys: Vec<Key>) -> Result<Removed> {
        let offsets = keys.len();
        let mut removed = SortedMap::<Arc<str>, usize>::new();
        keys.iter().for_each(|key| *removed.entry(Arc::clone(&key.group)).or_default() += 1);
        let mut entries: Vec<_> = keys.into_iter().map(|key| Entry::Commit { key, committed: None }).collect();
        for (group, _) in removed.into_iter().filter(|(group, count)| table.commits.of_group(group).count() == *count) {
            if table.alive_until.contains_key(&group) {
                entries.push(Entry::Alive { group, until: None });
            }
        }
        let end = self.apply(table, entries)?;
        Ok(Removed { offsets, end })
    }
}

impl<'a> OffsetAndMetadata<'a> {
    /// Returns the commit of a Kafka client, whose offset may be negative.
    #[cfg(feature = "listener")]
    pub(crate) fn signed(
        (topic, partition): TopicIdPartition,
        offset: i64,
        leader_epoch: Option<LeaderEpoch>,
        metadata: &'a str,
    ) -> Self {
        let commit = Commit { topic, partition, offset: offset.max(0).cast_unsigned() };
        Self { commit, negative: (offset < 0).then_some(offset), leader_epoch, metadata }
    }

    fn entry(&self, group: &Arc<str>, committed_at: Timestamp) -> Entry {
        let Commit { topic, partition, offset } = self.commit;
        let key = Key { topic, partition, group: Arc::clone(group) };
        let (negative, leader_epoch, metadata) = (self.negative, self.leader_epoch, self.metadata.to_owned());
        Entry::Commit { key, committed: Some(Committed { offset, negative, leader_epoch, metadata, committed_at }) }
    }
}

impl Table {
    fn read(&mut self, entry: Entry) {
        match entry {
            Entry::Commit { key, committed: Some(committed) } => {
                self.latest = self.latest.max(committed.committed_at);
                self.has_had_negative |= committed.negative.is_some();
                self.commits.insert(key, committed);
            }
            Entry::Commit { key, committed: None } => self.commits.remove(key),
            Entry::KafkaGroup { group, is_set: true } => _ = self.client_records.insert(group),
            Entry::KafkaGroup { group, is_set: false } => _ = self.client_records.remove(&group),
            Entry::Alive { group, until: Some(until) } => _ = self.alive_until.insert(group, until),
            Entry::Alive { group, until: None } => _ = self.alive_until.remove(&group),
            Entry::Resume { key, resume: Some(resume) } => self.resumes.insert(key, resume),
            Entry::Resume { key, resume: None } => self.resumes.remove(key),
            // A stored negative commit can be followed by a commit without its deletion.
            Entry::Negative { key, .. } if self.commit(&key).is_some() => {}
            Entry::Negative { key, committed } => self.read(Entry::Commit { key, committed }),
            Entry::Pending { key, transaction, rank: Some(rank) } => _ = self.pending.insert((key, transaction), rank),
            Entry::Pending { key, transaction, rank: None } => _ = self.pending.remove(&(key, transaction)),
        }
    }

    /// Returns whether `group` has neither commits, current or expired, nor the time of a first start.
    fn lacks_first_start(&self, group: &str) -> bool {
        !(self.alive_until.contains_key(group)
            || self.commits.has_group(group)
            || self.has_expired(group)
            || is_reserved_name(group))
    }

    fn resumed_partitions(&self, group: &str) -> usize {
        self.resumes.of_group(group).filter(|(key, _)| key.partition != WHOLE_TOPIC).count()
    }

    fn has_expired(&self, group: &str) -> bool {
        self.resumes.of_group(group).any(|(_, resume)| resume.is_expired)
    }

    /// Returns the time at which `group` first started, if it has committed nothing but start offsets.
    fn first_start(&self, group: &str) -> Option<Timestamp> {
        if !self.commits.has_group(group) {
            return self.alive_until.get(group).copied();
        }
        let commits = || self.commits.of_group(group).map(|(_, commit)| commit);
        let has_progress = commits().any(|commit| commit.metadata != START_METADATA) || self.has_expired(group);
        commits().map(|commit| commit.committed_at).min().filter(|_| !has_progress)
    }

    /// Returns the commit of `key`, unless it is negative.
    fn commit(&self, key: &Key) -> Option<&Committed> {
        self.commits.get(key).filter(|committed| committed.negative.is_none())
    }

    /// Converts the negative commits in `entries` to their stored form, and deletes those that `entries` replace.
    fn separate_negative(&self, entries: &mut Vec<Entry>) {
        let mut more = Vec::new();
        for entry in &mut *entries {
            let Entry::Commit { key, committed } = entry else { continue };
            let negative = committed.take_if(|committed| committed.negative.is_some());
            if negative.is_some() && self.resumes.contains_key(key) {
                more.push(Entry::Resume { key: key.clone(), resume: None });
            }
            let was_negative = self.has_had_negative && self.commits.get(key).is_some_and(|old| old.negative.is_some());
            if negative.is_some() || was_negative {
                more.push(Entry::Negative { key: key.clone(), committed: negative });
            }
        }
        entries.append(&mut more);
    }

    /// Returns the transactions that have a pending offset for `key`, with its rank.
    fn ranks<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = (TransactionKey, u64)> + 'a {
        let first = TransactionKey { producer_id: i64::MIN, began: Timestamp(i64::MIN) };
        let theirs = self.pending.range((key.clone(), first)..).take_while(move |((other, _), _)| other == key);
        theirs.map(|((_, transaction), rank)| (*transaction, *rank))
    }

    /// Returns the entry that ranks a transaction's offset above the other pending offsets for `key`.
    #[cfg(feature = "listener")]
    fn rank_last(&self, key: Key, transaction: TransactionKey) -> Entry {
        let highest = self.ranks(&key).map(|(_, rank)| rank).max().unwrap_or(SUPERSEDED);
        Entry::Pending { key, transaction, rank: Some(highest.saturating_add(1)) }
    }

    /// Returns the entries that supersede the pending offsets for `key` with a rank of at most `highest`.
    fn superseded<'a>(&'a self, key: &'a Key, highest: u64) -> impl Iterator<Item = Entry> + 'a {
        let earlier = self.ranks(key).filter(move |(_, rank)| *rank != SUPERSEDED && *rank <= highest);
        earlier.map(|(transaction, _)| Entry::Pending { key: key.clone(), transaction, rank: Some(SUPERSEDED) })
    }

    /// Adds the entries that supersede all pending offsets for the keys that `entries` commit.
    fn supersede_pending(&self, entries: &mut Vec<Entry>) {
        if self.pending.is_empty() {
            return;
        }
        let mut more = Vec::new();
        for entry in &*entries {
            if let Entry::Commit { key, .. } = entry {
                more.extend(self.superseded(key, u64::MAX));
            }
        }
        entries.append(&mut more);
    }

    /// Returns the last known activity time of each group that has committed offsets.
    fn last_activity(&self) -> SortedMap<Arc<str>, Timestamp> {
        let mut signs = SortedMap::new();
        for (key, committed) in self.commits.iter() {
            let sign = signs.entry(Arc::clone(&key.group)).or_insert(committed.committed_at);
            *sign = committed.committed_at.max(*sign);
        }
        for (group, until) in &self.alive_until {
            if let Some(sign) = signs.get_mut(group) {
                *sign = (*until).max(*sign);
            }
        }
        signs
    }
}

impl OwnedTable for Table {
    type Cursor = Copied;

    fn apply_record(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordDecodeError> {
        Entry::decode(key, value, self.loaded_at).map(|entry| self.read(entry))
    }

    fn next_chunk(&mut self, Copied { commit, group, resume, rank }: &mut Copied) -> (Vec<Change>, ControlFlow<()>) {
        let commits = next_chunk(&self.commits, commit, ENTRIES_PER_CHUNK);
        let groups = next_chunk(&self.alive_until, group, ENTRIES_PER_CHUNK - commits.len());
        let room = ENTRIES_PER_CHUNK - commits.len() - groups.len();
        let resumes = next_chunk(&self.resumes, resume, room);
        let ranks = next_chunk(&self.pending, rank, room - resumes.len());
        let is_last = resumes.len() + ranks.len() < room;
        let ranks = ranks.into_iter().map(|((key, transaction), rank)| Entry::Pending {
            key: key.clone(),
            transaction: *transaction,
            rank: Some(*rank),
        });
        let resumes = resumes.into_iter().map(|(key, it)| Entry::Resume { key: key.clone(), resume: Some(*it) });
        let commits = commits.into_iter().map(|(key, committed)| match committed.negative {
            None => Entry::Commit { key: key.clone(), committed: Some(committed.clone()) },
            Some(_) => Entry::Negative { key: key.clone(), committed: Some(committed.clone()) },
        });
        let groups =
            groups.into_iter().map(|(group, until)| Entry::Alive { group: Arc::clone(group), until: Some(*until) });
        let entries = commits.chain(groups).chain(resumes).chain(ranks);
        (
            entries.map(|entry| entry.encode()).collect(),
            if is_last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) },
        )
    }
}

/// Returns up to `limit` entries of `table` with keys after `last`, and sets `last` to the final key returned.
fn next_chunk<'a, K: Ord + Clone, V>(
    table: &'a BTreeMap<K, V>,
    last: &mut Option<K>,
    limit: usize,
) -> Vec<(&'a K, &'a V)> {
    let from = last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    let portion: Vec<_> = table.range((from, Bound::Unbounded)).take(limit).collect();
    if let Some((key, _)) = portion.last() {
        *last = Some((*key).clone());
    }
    portion
}
