//! Committed offsets: a table of how far each group has come in each partition, kept as a [journal](crate::broker::state_store::changelog).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::offset_record::{Entry, Key, Resume};
use crate::broker::group::resume::{RESUME_POINTS_MAX, ResumePoints};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::Parcel;
use crate::broker::state_store::changelog::{Journal, Strange};
use crate::broker::topic::maintenance::Housekeeper;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::types::{LeaderEpoch, Offset, PartitionId, Timestamp, TopicId};
use crate::log::alert::{Alert, Alerts};
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::sync::yield_now;
use crate::platform::time::Clock;

pub(crate) use crate::broker::group::offset_record::Committed;

/// The internal topic. Names that begin with two underscores are the broker's own.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The longest metadata of a commit, in bytes.
pub(crate) const METADATA_BYTES_MAX: usize = 4096;
/// Entries that are copied at a time when the log is written anew: commits wait for no more.
const ENTRIES_PER_PORTION: usize = 256;

/// The committed offsets of all groups.
#[derive(Debug)]
pub(crate) struct Offsets {
    journal: Journal,
    clock: Clock,
    /// Guards the table, and the order of table and log (J-1). The pen is taken under it.
    table: Mutex<Table>,
    housekeeper: Arc<Housekeeper>,
    alerts: Arc<Alerts>,
}

#[derive(Debug, Default)]
struct Table {
    commits: BTreeMap<Key, Committed>,
    /// Groups that had a live member when somebody last looked; each counts as alive until then.
    alive_until: BTreeMap<Arc<str>, Timestamp>,
    resumes: BTreeMap<Key, Resume>,
    /// The latest time of a commit. No later commit is given an earlier one: a clock that was set back would have it
    /// look old as soon as the clock is right again.
    latest: Timestamp,
}

/// How far a group has come in one partition: the next offset it has not done with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Commit {
    pub(crate) topic: TopicId,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// A commit and what is noted with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Note<'a> {
    pub(crate) commit: Commit,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// For people, or for the program itself: nothing here reads it.
    pub(crate) metadata: &'a str,
}

impl From<Commit> for Note<'_> {
    fn from(commit: Commit) -> Self {
        Self { commit, leader_epoch: None, metadata: "" }
    }
}

/// What was taken out of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Removed {
    /// How many committed offsets.
    pub(crate) offsets: usize,
    /// To be [waited for](Offsets::journal), if it is to stay so after a power cut.
    pub(crate) end: Offset,
}

impl Offsets {
    /// Reads the log into the table.
    ///
    /// # Errors
    /// As [`Journal::open`].
    pub(crate) fn open(registry: &Registry) -> Result<Self> {
        Self::read(registry, |each| Journal::open(registry, OFFSETS_TOPIC, each))
    }

    /// As they are known to a host that does not coordinate: to be looked at, and no more.
    ///
    /// # Errors
    /// As [`Journal::follow`].
    pub(crate) fn follow(registry: &Registry) -> Result<Self> {
        Self::read(registry, |each| Journal::follow(registry, OFFSETS_TOPIC, each))
    }

    fn read(
        registry: &Registry,
        journal: impl FnOnce(&mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<(), Strange>) -> Result<Journal>,
    ) -> Result<Self> {
        let clock = registry.home().clock.clone();
        let mut table = Table::default();
        // Version 1 did not say when: never too long ago.
        let now = clock.now();
        let journal = journal(&mut |key, value| {
            table.read(Entry::decode(key, value, now)?);
            Ok(())
        })?;
        let housekeeper = Arc::clone(&registry.home().housekeeper);
        let alerts = Arc::clone(&registry.home().alerts);
        Ok(Self { journal, clock, table: Mutex::new(table), housekeeper, alerts })
    }

    /// Where a group goes on.
    pub(crate) fn committed(&self, group: &str, topic: TopicId, partition: PartitionId) -> Option<Offset> {
        self.table.lock().commits.get(&Key::new(topic, partition, group)).map(|committed| committed.offset)
    }

    /// The same, with what was noted beside.
    pub(crate) fn note_of(&self, group: &str, (topic, partition): TopicIdPartition) -> Option<Committed> {
        self.table.lock().commits.get(&Key::new(topic, partition, group)).cloned()
    }

    /// Returns where a group was in the partitions for which it has no commit. Looks at every group's.
    pub(crate) fn resume_points(&self, group: &str) -> ResumePoints {
        let table = self.table.lock();
        ResumePoints::new(group, &table.commits, &table.resumes)
    }

    /// Returns where a group last began in the partitions in which it has not committed since.
    pub(crate) fn starts_of(&self, group: &str) -> Vec<(TopicIdPartition, Offset)> {
        let table = self.table.lock();
        let starts = table.resumes.iter().filter(|(key, resume)| &*key.group == group && !resume.is_expired);
        starts.map(|(key, resume)| ((key.topic, key.partition), resume.offset)).collect()
    }

    /// Records where a group began in a partition, unless it has an expired commit there. The group's next synced commit
    /// makes this durable. A failure is ignored: a full disk must not keep a consumer from reading.
    pub(crate) fn note_start(&self, group: &str, (topic, partition): TopicIdPartition, offset: Offset) {
        let (key, resume) = (Key::new(topic, partition, group), Resume { offset, is_expired: false });
        let mut table = self.table.lock();
        let is_known = table.resumes.get(&key).is_some_and(|known| known.is_expired || *known == resume);
        if !is_known && !table.commits.contains_key(&key) {
            let _ = self.apply(&mut table, vec![Entry::Resume { key, resume: Some(resume) }]);
        }
    }

    /// All groups that have committed anything for one of these topics.
    pub(crate) fn groups(&self, topics: &BTreeSet<TopicId>) -> BTreeSet<Arc<str>> {
        let table = self.table.lock();
        let there = table.commits.keys().filter(|key| topics.contains(&key.topic));
        there.map(|key| Arc::clone(&key.group)).collect()
    }

    /// How far every group has come in each partition.
    pub(crate) fn all(&self) -> Vec<(Arc<str>, TopicIdPartition, Offset)> {
        let table = self.table.lock();
        let all = table.commits.iter();
        all.map(|(key, committed)| (Arc::clone(&key.group), (key.topic, key.partition), committed.offset)).collect()
    }

    /// All topics that anything is committed for. They may have been deleted since.
    pub(crate) fn topics(&self) -> BTreeSet<TopicId> {
        let table = self.table.lock();
        table.commits.keys().chain(table.resumes.keys()).map(|key| key.topic).collect()
    }

    /// Everything a group has committed. Looks at every group's.
    pub(crate) fn of_group(&self, group: &str) -> Vec<(TopicId, PartitionId, Committed)> {
        let table = self.table.lock();
        let theirs = table.commits.iter().filter(|(key, _)| &*key.group == group);
        theirs.map(|(key, committed)| (key.topic, key.partition, committed.clone())).collect()
    }

    /// For each partition that any group has committed in, the least offset that one has. Commits that hold back
    /// `until_consumed` retention for nothing but transaction markers and aborted records are moved on first.
    pub(crate) fn passed(&self) -> BTreeMap<TopicIdPartition, Offset> {
        let is_waiting = |it: &Arc<Partition>| it.log().settings().config().retention.until_consumed;
        for partition in self.housekeeper.open().into_iter().filter(is_waiting) {
            if self.pass_unreadable(&partition).is_err() && self.journal.sync_to(self.journal.end()).is_err() {
                // The table may be ahead of the disk.
                return BTreeMap::new();
            }
        }
        let mut passed = BTreeMap::new();
        for (key, committed) in &self.table.lock().commits {
            let least = passed.entry((key.topic, key.partition)).or_insert(committed.offset);
            *least = (*least).min(committed.offset);
        }
        passed
    }

    /// Moves commits over the markers and aborted records right behind them, where that frees a segment.
    ///
    /// No consumer commits these offsets before it gets another record. Deleting them without moving the commit would leave
    /// it out of range, and a Kafka client would then reset to the end of the log.
    fn pass_unreadable(&self, partition: &Partition) -> Result<()> {
        let (log, index) = (partition.log(), partition.transactions());
        let (topic, number) = log.place();
        let commits: Vec<_> = {
            let table = self.table.lock();
            let from = table.commits.range(Key::new(topic, number, "")..);
            let here = from.take_while(|(key, _)| (key.topic, key.partition) == (topic, number));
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
            let mut table = self.table.lock();
            if table.commits.get(&key) == Some(&committed) {
                let moved = Entry::Commit { key, committed: Some(Committed { offset, ..committed }) };
                let end = self.apply(&mut table, vec![moved])?;
                drop(table);
                self.journal.sync_to(end)?;
            }
        }
        Ok(())
    }

    /// Appends commits and returns their end, to be [waited for](Self::journal). [`keep_short`](Self::keep_short) is to be
    /// called afterwards, when the caller's own locks are released.
    ///
    /// # Errors
    /// As an append: nothing has changed then for whoever asks.
    pub(crate) fn commit(&self, group: &str, commits: &[Commit]) -> Result<Offset> {
        let notes: Vec<Note<'_>> = commits.iter().copied().map(Note::from).collect();
        self.note(group, &notes)
    }

    /// The same with epochs and metadata.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for metadata that is too long, and as [`commit`](Self::commit).
    pub(crate) fn note(&self, group: &str, notes: &[Note<'_>]) -> Result<Offset> {
        if let Some(note) = notes.iter().find(|note| note.metadata.len() > METADATA_BYTES_MAX) {
            return Err(Error::InvalidConfig {
                setting: "offset.metadata.max.bytes",
                value: note.metadata.len().to_string(),
                limit: format!("the metadata of a commit has at most {METADATA_BYTES_MAX}"),
            });
        }
        let group: Arc<str> = group.into();
        let mut table = self.table.lock();
        let committed_at = self.clock.now().max(table.latest);
        let entries: Vec<_> = notes.iter().map(|note| note.entry(&group, committed_at)).collect();
        self.apply(&mut table, entries)
    }

    /// As [`commit`](Self::commit), in one decision with parcels.
    ///
    /// # Errors
    /// As [`Journal::append_with`].
    pub(crate) fn commit_with(&self, group: &str, commits: &[Commit], parcels: &[Parcel]) -> Result<Offset> {
        let group: Arc<str> = group.into();
        let mut table = self.table.lock();
        let committed_at = self.clock.now().max(table.latest);
        let entries: Vec<_> = commits.iter().map(|commit| Note::from(*commit).entry(&group, committed_at)).collect();
        let end = self.journal.append_with(entries.iter().map(Entry::encode), parcels)?;
        entries.into_iter().for_each(|entry| table.read(entry));
        Ok(end)
    }

    /// Takes out everything a group has committed.
    ///
    /// # Errors
    /// As an append: it is all there then.
    pub(crate) fn remove_group(&self, group: &str) -> Result<Removed> {
        let mut table = self.table.lock();
        self.remove_resumes(&mut table, |key, _| &*key.group == group)?;
        let all = table.commits.keys().filter(|key| &*key.group == group).cloned().collect();
        self.remove_keys(&mut table, all)
    }

    /// Takes out what a group has committed for some partitions. Where it has not, nothing is done.
    ///
    /// # Errors
    /// As [`remove_group`](Self::remove_group).
    pub(crate) fn remove(&self, group: &str, partitions: &[(TopicId, PartitionId)]) -> Result<Removed> {
        let mut table = self.table.lock();
        let topics: BTreeSet<TopicId> = partitions.iter().map(|(topic, _)| *topic).collect();
        self.remove_resumes(&mut table, |key, _| &*key.group == group && topics.contains(&key.topic))?;
        let keys = partitions.iter().map(|(topic, partition)| Key::new(*topic, *partition, group));
        let there: BTreeSet<Key> = keys.filter(|key| table.commits.contains_key(key)).collect();
        self.remove_keys(&mut table, there.into_iter().collect())
    }

    /// Takes out what all groups have committed for a topic that was deleted.
    ///
    /// # Errors
    /// As [`remove_group`](Self::remove_group).
    pub(crate) fn remove_topic(&self, topic: TopicId) -> Result<Removed> {
        let mut table = self.table.lock();
        self.remove_resumes(&mut table, |key, _| key.topic == topic)?;
        let from = table.commits.range(Key::new(topic, 0, "")..);
        let all = from.map(|(key, _)| key).take_while(|key| key.topic == topic).cloned().collect();
        self.remove_keys(&mut table, all)
    }

    /// Takes out all offsets of groups that have had no live member, and have committed nothing, for `retention`. How
    /// many offsets that were. Nothing is synced: what a power cut brings back expires again. Each offset stays behind as a
    /// resume point, and each group is reported with an alert.
    ///
    /// Whoever calls this at least sixteen times within `retention` loses no offset of a group early, also if the clock
    /// is set back or the broker was closed meanwhile. A clock that is set forward makes everything older.
    ///
    /// Members that join while this runs may find what was just taken out; so nobody should be able to. `is_live` is
    /// called without a lock.
    ///
    /// # Errors
    /// As an append. Some groups may have expired then, each as a whole.
    pub(crate) fn expire(&self, now: Timestamp, retention: Duration, is_live: impl Fn(&str) -> bool) -> Result<usize> {
        let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
        let seen = self.table.lock().last_signs();
        let (live, silent): (Vec<_>, Vec<_>) = seen.into_iter().partition(|(group, _)| is_live(group));
        let mut unused: BTreeSet<_> = self.table.lock().resumes.keys().map(|key| Arc::clone(&key.group)).collect();
        unused.retain(|group| !is_live(group));
        let is_over = |sign: Timestamp| now.0.saturating_sub(sign.0) > retention_ms;

        let mut table = self.table.lock();
        let ahead = |sixteenths: i64| Timestamp(now.0.saturating_add(retention_ms / 16 * sixteenths));
        let due = live.into_iter().filter(|(_, sign)| *sign < ahead(1));
        let renewed = due.map(|(group, _)| Entry::Alive { group, until: Some(ahead(2)) }).collect();
        self.apply(&mut table, renewed)?;

        // As they are now: one may have committed since.
        let current = table.last_signs();
        // A group that has never committed is new when it returns.
        table.resumes.iter().filter(|(_, resume)| resume.is_expired).for_each(|(key, _)| _ = unused.remove(&key.group));
        self.remove_resumes(&mut table, |key, _| unused.contains(&key.group) && !current.contains_key(&key.group))?;
        let mut expired = Vec::new();
        for (group, _) in silent.iter().filter(|(group, _)| current.get(group).is_some_and(|sign| is_over(*sign))) {
            let theirs: Vec<Key> = table.commits.keys().filter(|key| key.group == *group).cloned().collect();
            let excess = (table.resumes.len() + theirs.len()).saturating_sub(RESUME_POINTS_MAX);
            if excess > 0 {
                self.remove_resumes(&mut table, |_, rank| rank < excess)?;
            }
            let resumes = theirs.iter().map(|key| {
                let resume = Resume { offset: table.commits[key].offset, is_expired: true };
                Entry::Resume { key: key.clone(), resume: Some(resume) }
            });
            let resumes = resumes.collect();
            self.apply(&mut table, resumes)?;
            expired.push((group.to_string(), self.remove_keys(&mut table, theirs)?.offsets));
        }
        drop(table);
        let offsets = expired.iter().map(|(_, partitions)| partitions).sum();
        expired
            .into_iter()
            .for_each(|(group, partitions)| self.alerts.tell(Alert::OffsetsExpired { group, partitions }));
        Ok(offsets)
    }

    /// The journal that commits go to, to be waited for.
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Writes the log anew once most of it is old, which waits for the disk. A failure is met again later, and harms
    /// nothing until then.
    pub(crate) fn keep_short(&self) {
        if self.is_mostly_old() {
            let _ = self.rewrite(yield_now);
        }
    }

    /// Has the housekeeper do so, for those that do not wait for the disk.
    pub(crate) fn keep_short_soon(&self) {
        if self.is_mostly_old() {
            self.housekeeper.hurry();
        }
    }

    fn is_mostly_old(&self) -> bool {
        let live = {
            let table = self.table.lock();
            table.commits.len() + table.alive_until.len() + table.resumes.len()
        };
        self.journal.is_mostly_old(live)
    }

    /// Writes the table anew, in the order of its keys. Lets others go first before each portion.
    pub(crate) fn rewrite(&self, mut let_others_go: impl FnMut()) -> Result<()> {
        let (mut commit, mut group): (Option<Key>, Option<Arc<str>>) = (None, None);
        let mut resume: Option<Key> = None;
        self.journal.rewrite(|| {
            let_others_go();
            let table = self.table.lock();
            let commits = portion(&table.commits, &mut commit, ENTRIES_PER_PORTION);
            let groups = portion(&table.alive_until, &mut group, ENTRIES_PER_PORTION - commits.len());
            let room = ENTRIES_PER_PORTION - commits.len() - groups.len();
            let resumes = portion(&table.resumes, &mut resume, room);
            let is_last = resumes.len() < room;
            let resumes = resumes.into_iter().map(|(key, it)| Entry::Resume { key: key.clone(), resume: Some(*it) });
            let commits = commits
                .into_iter()
                .map(|(key, committed)| Entry::Commit { key: key.clone(), committed: Some(committed.clone()) });
            let groups =
                groups.into_iter().map(|(group, until)| Entry::Alive { group: Arc::clone(group), until: Some(*until) });
            self.journal.append(commits.chain(groups).chain(resumes).map(|entry| entry.encode()))?;
            // Else this thread has it again before one that waits has woken.
            MutexGuard::unlock_fair(table);
            Ok(if is_last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })
    }

    /// Notes entries in log and table.
    fn apply(&self, table: &mut Table, entries: Vec<Entry>) -> Result<Offset> {
        let end = self.journal.append(entries.iter().map(Entry::encode))?;
        entries.into_iter().for_each(|entry| table.read(entry));
        Ok(end)
    }

    /// Removes the resume points that are chosen by their key or their rank in the table.
    fn remove_resumes(&self, table: &mut Table, is_chosen: impl Fn(&Key, usize) -> bool) -> Result<()> {
        let chosen = table.resumes.keys().zip(0..).filter(|(key, rank)| is_chosen(key, *rank));
        let entries = chosen.map(|(key, _)| Entry::Resume { key: key.clone(), resume: None }).collect();
        self.apply(table, entries).map(drop)
    }

    /// Takes commits out, and what is noted of groups that have no other.
    fn remove_keys(&self, table: &mut Table, keys: Vec<Key>) -> Result<Removed> {
        let offsets = keys.len();
        let removed: BTreeSet<&Key> = keys.iter().collect();
        let mut idle: BTreeSet<Arc<str>> = keys.iter().map(|key| Arc::clone(&key.group)).collect();
        idle.retain(|group| table.alive_until.contains_key(group));
        if !idle.is_empty() {
            let others = table.commits.keys().filter(|key| !removed.contains(key));
            others.for_each(|key| _ = idle.remove(&key.group));
        }
        let commits = keys.iter().map(|key| Entry::Commit { key: key.clone(), committed: None });
        let groups = idle.into_iter().map(|group| Entry::Alive { group, until: None });
        let end = self.apply(table, commits.chain(groups).collect())?;
        Ok(Removed { offsets, end })
    }
}

impl Note<'_> {
    fn entry(&self, group: &Arc<str>, committed_at: Timestamp) -> Entry {
        let Commit { topic, partition, offset } = self.commit;
        let key = Key { topic, partition, group: Arc::clone(group) };
        let (leader_epoch, metadata) = (self.leader_epoch, self.metadata.to_owned());
        Entry::Commit { key, committed: Some(Committed { offset, leader_epoch, metadata, committed_at }) }
    }
}

impl Table {
    fn read(&mut self, entry: Entry) {
        match entry {
            Entry::Commit { key, committed: Some(committed) } => {
                self.latest = self.latest.max(committed.committed_at);
                self.commits.insert(key, committed);
            }
            Entry::Commit { key, committed: None } => _ = self.commits.remove(&key),
            Entry::Alive { group, until: Some(until) } => _ = self.alive_until.insert(group, until),
            Entry::Alive { group, until: None } => _ = self.alive_until.remove(&group),
            Entry::Resume { key, resume: Some(resume) } => _ = self.resumes.insert(key, resume),
            Entry::Resume { key, resume: None } => _ = self.resumes.remove(&key),
        }
    }

    /// When each group that has committed something was last known to be of use.
    fn last_signs(&self) -> BTreeMap<Arc<str>, Timestamp> {
        let mut signs = BTreeMap::new();
        for (key, committed) in &self.commits {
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

/// The next entries behind `last`, which moves on; at most `limit`.
fn portion<'a, K: Ord + Clone, V>(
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
