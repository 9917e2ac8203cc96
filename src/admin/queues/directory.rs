//! Reads the queues and groups of a data directory from its files, while a broker may be writing them.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use crate::admin::job_log::{JobLog, Visit, ranges_from};
use crate::admin::position::Position;
use crate::admin::queues::backlog::{Commits, StoredQueue, is_by_queue};
use crate::admin::queues::lag::WaitingRuns;
use crate::admin::queues::local::Command;
use crate::admin::queues::messages::{QueueOwner, QueueReply, QueueRequest};
use crate::admin::queues::state::StateHandle;
use crate::admin::queues::view::{JobSource, QueueTopics, QueueView, describe_without_state, partitions_of};
use crate::broker::group::offset_record::{Entry as OffsetEntry, Key as OffsetKey};
use crate::broker::state_store::changelog::RecordDecodeError;
use crate::broker::state_store::share_groups::Names;
use crate::broker::state_store::table::Table as _;
use crate::broker::topic::metadata::Entry;
use crate::clients::follower::handle::Follower;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{OFFSETS_TOPIC, Offset, QUEUE_TOPIC, Timestamp, TopicName, TopicPartition, next_in};
use crate::log::isolation::IsolationLevel;
use crate::log::isolation::index::LAG_SCAN_BYTES;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Clock;
use crate::queue::job_info::{JobFilter, Steering};
use crate::queue::store::state_store::replicated_topic_of;
use crate::queue::store::stored_state::StoredState;
use crate::queue::store::worker_settings::queues_with_settings;

/// How often a changelog is read again because the broker has compacted it meanwhile.
const REPLAY_ATTEMPTS: usize = 16;

/// The groups and queues in the files of a data directory. It takes no lock and writes nothing.
pub struct StoredGroups {
    follower: Follower,
    /// All topics, including the internal ones.
    topics: Vec<(TopicName, Entry)>,
    commits: SortedMap<String, Commits>,
    /// The offsets at which groups continue in partitions without a commit.
    resume_points: SortedMap<OffsetKey, Offset>,
    share_groups: SortedSet<String>,
    /// The changelog of queue state that was replayed last, with its name.
    state: Option<(String, StateHandle)>,
}

/// The position of a group in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredPosition {
    /// The partition.
    pub partition: TopicPartition,
    /// The committed offset, if there is one.
    pub committed: Option<Offset>,
    /// The log end offset and the lag. `None` if the directory is that of a cluster node whose replica is missing or does
    /// not reach the committed offset.
    pub end_and_lag: Option<(Offset, u64)>,
    /// As [`GroupPartition::oldest_unread_age`](crate::GroupPartition::oldest_unread_age), by the system clock.
    pub oldest_unread_age: Option<Duration>,
}

impl StoredGroups {
    /// Reads the topics and the committed offsets of the directory that `follower` has open.
    ///
    /// # Errors
    /// Any error from reading the files.
    pub fn read(follower: Follower) -> Result<Self> {
        let topics = follower.all_topics()?;
        let (commits, resume_points) = Default::default();
        let mut groups = Self { follower, topics, commits, resume_points, share_groups: SortedSet::new(), state: None };
        let now = groups.now();
        type Tables = (SortedMap<String, Commits>, SortedMap<OffsetKey, Offset>);
        (groups.commits, groups.resume_points) =
            groups.replay(OFFSETS_TOPIC, |(all, points): &mut Tables, key, value| {
                match OffsetEntry::decode(key, value, now)? {
                    OffsetEntry::Commit { key, committed } => {
                        let (commits, place) =
                            (all.entry(key.group.to_string()).or_default(), (key.topic, key.partition));
                        _ = match committed {
                            Some(committed) => commits.insert(place, committed),
                            None => commits.remove(&place),
                        };
                    }
                    OffsetEntry::Resume { key, resume: Some(resume) } => _ = points.insert(key, resume.offset),
                    OffsetEntry::Resume { key, resume: None } => _ = points.remove(&key),
                    _ => {}
                }
                Ok(())
            })?;
        let ids: SortedSet<_> = groups.topics.iter().map(|(_, entry)| entry.id).collect();
        groups.commits.retain(|_, commits| commits.keys().any(|(topic, _)| ids.contains(topic)));
        let names = groups.replay(Names::TOPIC, |names: &mut Names, key, value| {
            Names::decode(key, value).map(|entry| names.apply(vec![entry]))
        })?;
        groups.share_groups = names.entries().into_iter().map(|(name, _)| name).collect();
        Ok(groups)
    }

    /// Returns the names of the share groups and of the groups that have a committed offset, sorted.
    pub fn names(&self) -> Vec<String> {
        self.commits.keys().chain(&self.share_groups).cloned().collect::<SortedSet<_>>().into_iter().collect()
    }

    /// Returns the positions of a group or queue in the partitions of its topics that have a commit or records.
    ///
    /// # Errors
    /// Any error from reading the files.
    pub fn positions(&mut self, group: &str) -> Result<Vec<StoredPosition>> {
        let has_queue_commit = self.commits.get(group).is_some_and(|commits| commits.values().any(is_by_queue));
        let state = if has_queue_commit { self.state_if_here(group)? } else { None };
        let is_lag_unknown = has_queue_commit && state.is_none();
        let queue = self.queue(group, state.unwrap_or_else(|| StateHandle::Copy(Arc::default())));
        let mut positions = Vec::new();
        for (partition, place) in partitions_of(&QueueTopics::new(&queue, &self.topics).sources) {
            let (mut committed, mut end_and_lag) = (queue.commits.get(&place).map(|it| it.offset), None);
            let mut unread_since = None;
            match FileLog::new(&self.follower, &partition, queue.owns(place) && queue.is_read_committed(place.0)) {
                Err(Error::NotOnThisNode { .. }) => {}
                Err(error) => return Err(error),
                Ok(log) if committed.is_none() && log.offsets().is_empty() => continue,
                Ok(_) if is_lag_unknown => {}
                // The node may only be behind the leader.
                Ok(log) if committed > Some(log.offsets().end) && self.follower.is_cluster_node() => {}
                Ok(log) => {
                    let resume_point = self.resume_points.get(&OffsetKey::new(place.0, place.1, group));
                    let position = committed
                        .map_or(Position::Uncommitted(resume_point.copied().unwrap_or(0)), Position::Committed)
                        .checked(|offset| offset > log.offsets().end);
                    let jobs = queue.owns(place).then(|| queue.backlog(place, &log));
                    let lag = jobs.as_ref().map_or_else(|| position.lag(&log), |jobs| jobs.lag_at(position, &log))?;
                    end_and_lag = Some((log.offsets().end, lag));
                    unread_since = match &jobs {
                        Some(jobs) => jobs.due_since(Some(&log), &WaitingRuns::default(), self.now()),
                        // As on a broker, a record that cannot be read has no age.
                        None => log.time_of_next(position.first_unread(log.offsets.start)).ok().flatten(),
                    };
                    if let Some(jobs) = jobs.filter(|_| self.share_groups.contains(group)) {
                        committed = committed.map(|_| jobs.start());
                    }
                }
            }
            let oldest_unread_age = unread_since.map(|time| Clock::system().since(time));
            positions.push(StoredPosition { partition, committed, end_and_lag, oldest_unread_age });
        }
        Ok(positions)
    }

    /// Runs a request that changes nothing. Running jobs and workers are unknown.
    ///
    /// # Errors
    /// [`Error::UnknownGroup`] if there is no such queue, [`Error::Unsupported`] for a change or a group's lag, and any error from reading
    /// the files.
    pub fn run(&mut self, request: &QueueRequest) -> Result<QueueReply> {
        let (name, command) = match request {
            QueueRequest::List => return self.queues().map(QueueReply::Names),
            QueueRequest::Owner(_) => return Ok(QueueReply::Owner(QueueOwner::Unknown)),
            QueueRequest::GroupLag(_) => {
                return Err(Error::Unsupported {
                    what: "this request needs a broker; call `positions` instead".into(),
                });
            }
            QueueRequest::Queue(name, command) => (name, Command::from(*command)),
            QueueRequest::Steer(name, steering) => (name, Command::Steer(steering.clone())),
        };
        let state = match self.state(name) {
            Err(error @ Error::NotOnThisNode { .. }) if command == Command::Describe => {
                let queue = self.queue(name, StateHandle::Copy(Arc::default()));
                let topics = QueueTopics::new(&queue, &self.topics);
                return Ok(QueueReply::Description(describe_without_state(name, &topics, &error)));
            }
            state => state?,
        };
        let queue = self.queue(name, state);
        if !queue.is_queue() && !self.share_groups.contains(name) {
            return Err(Error::UnknownGroup { group: name.clone() });
        }
        let topics = QueueTopics::new(&queue, &self.topics);
        let view = QueueView::new(self, &queue, &topics, None);
        match command {
            Command::Lag => view.lag(),
            Command::Describe => Ok(QueueReply::Description(view.describe())),
            Command::Workers => Ok(QueueReply::Workers(None)),
            Command::Backlog => Ok(QueueReply::Backlog(None)),
            Command::Peek(status, max) => view.peek(&JobFilter::new(status.state()).limit(max)),
            Command::Steer(Steering::Peek(filter)) => view.peek(&filter),
            Command::Redrive(_) | Command::Purge(_) | Command::Steer(_) => {
                Err(Error::Unsupported { what: "changing a queue needs a broker; send the request to one".into() })
            }
        }
    }

    fn queues(&mut self) -> Result<Vec<String>> {
        let committed = self.commits.iter().filter(|(_, commits)| commits.values().any(is_by_queue));
        let mut names: SortedSet<String> = committed.map(|(name, _)| name).chain(&self.share_groups).cloned().collect();
        // A queue whose offsets were reset or have expired still has the settings of its workers.
        for (topic, _) in self.topics.clone() {
            let Some(suffix) = topic.as_str().strip_prefix(QUEUE_TOPIC) else { continue };
            let queue = suffix.strip_prefix('.').unwrap_or(suffix);
            if !names.contains(queue) {
                match self.state_if_here(queue)? {
                    Some(state) => state.read(|it| names.extend(queues_with_settings(it))),
                    None => _ = names.insert(queue.into()),
                }
            }
        }
        Ok(names.into_iter().collect())
    }

    fn queue(&self, name: &str, state: StateHandle) -> StoredQueue {
        StoredQueue::new(name, self.commits.get(name).cloned().unwrap_or_default(), state, false)
    }

    /// Returns the state of `queue`, unless only other nodes of the cluster store it.
    fn state_if_here(&mut self, queue: &str) -> Result<Option<StateHandle>> {
        match self.state(queue) {
            Err(Error::NotOnThisNode { .. }) => Ok(None),
            state => state.map(Some),
        }
    }

    fn state(&mut self, queue: &str) -> Result<StateHandle> {
        let topic = self.internal_topic(QUEUE_TOPIC, queue);
        if let Some((_, state)) = self.state.take_if(|(replayed, _)| *replayed == topic) {
            return Ok(self.state.insert((topic, state)).1.clone());
        }
        let apply = |state: &mut StoredState, key: &[u8], value: Option<&[u8]>| state.apply(key, value).map(drop);
        self.state = None;
        let state = StateHandle::Copy(Arc::new(Mutex::new(self.replay(&topic, apply)?)));
        Ok(self.state.insert((topic, state)).1.clone())
    }

    /// Replays a changelog into a new table, which stays empty if there is no such topic.
    fn replay<T: Default>(
        &self,
        topic: &str,
        mut apply: impl FnMut(&mut T, &[u8], Option<&[u8]>) -> Result<(), RecordDecodeError>,
    ) -> Result<T> {
        let Some((topic, _)) = self.topics.iter().find(|(name, _)| name.as_str() == topic) else {
            return Ok(T::default());
        };
        let (partition, mut attempts) = (TopicPartition { topic: topic.clone(), partition: 0 }, 1..REPLAY_ATTEMPTS);
        loop {
            let (mut table, mut applied) = (T::default(), Ok(()));
            let log = FileLog::new(&self.follower, &partition, false)?;
            let read = log.read(&[log.offsets()], IsolationLevel::ReadUncommitted, &mut |record| {
                applied = apply(&mut table, record.key().unwrap_or_default(), record.value);
                if applied.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if matches!(read, Err(Error::OffsetOutOfRange { .. })) && attempts.next().is_some() {
                continue;
            }
            read?;
            let reason = match applied {
                Ok(()) => return Ok(table),
                Err(RecordDecodeError::Malformed(reason)) => format!("{reason}; run `headwater verify`"),
                Err(RecordDecodeError::Version { found, .. }) => format!("it has version {found}; use a later release"),
            };
            return Err(Error::Unsupported { what: format!("cannot decode a record of {topic}: {reason}") });
        }
    }
}

impl JobSource for StoredGroups {
    fn now(&self) -> Timestamp {
        Clock::system().now()
    }

    fn internal_topic(&self, base: &str, queue: &str) -> String {
        if self.follower.is_cluster_node() { replicated_topic_of(base, queue) } else { base.into() }
    }

    fn log(&self, partition: &TopicPartition, is_read_committed: bool) -> Result<Box<dyn JobLog + '_>> {
        Ok(Box::new(FileLog::new(&self.follower, partition, is_read_committed)?))
    }
}

/// A partition in the files of a data directory.
struct FileLog<'a> {
    follower: &'a Follower,
    partition: TopicPartition,
    offsets: Range<Offset>,
    /// Whether the records from the first open transaction on are left out.
    is_read_committed: bool,
}

impl<'a> FileLog<'a> {
    fn new(follower: &'a Follower, partition: &TopicPartition, is_read_committed: bool) -> Result<Self> {
        Ok(Self { follower, partition: partition.clone(), offsets: follower.offsets_of(partition)?, is_read_committed })
    }

    /// Visits the records in `ranges`. Returns the offset at which reading has stopped.
    fn read(&self, mut ranges: &[Range<Offset>], isolation: IsolationLevel, visit: &mut Visit<'_>) -> Result<Offset> {
        let Some(start) = next_in(&mut ranges, 0) else { return Ok(self.offsets.end) };
        let builder = self.follower.consumer(Start::Offset(start)).isolation_level(isolation);
        let mut consumer = builder.assign_any(&self.partition).build()?;
        loop {
            let position = consumer.position(&self.partition).unwrap_or(start);
            let Some(next) = next_in(&mut ranges, position) else { return Ok(position) };
            // A seek costs more than reading a few records.
            if next - position > 1024 {
                consumer.seek(&self.partition, next)?;
            }
            let Some(batch) = consumer.poll(Duration::ZERO)? else {
                return Ok(consumer.position(&self.partition).unwrap_or(position));
            };
            for record in &batch {
                if next_in(&mut ranges, record.offset()) == Some(record.offset()) && visit(&record).is_break() {
                    return Ok(record.offset());
                }
            }
        }
    }

    /// Returns the timestamp of the first record from `offset` on that is not aborted.
    fn time_of_next(&self, offset: Offset) -> Result<Option<Timestamp>> {
        let (end, mut time) = (self.offsets.end, None);
        if offset < end {
            let next = self.follower.outcomes(&self.partition, offset..end, LAG_SCAN_BYTES)?.skip_hidden(offset);
            self.read(&ranges_from(&[self.offsets()], next), IsolationLevel::ReadUncommitted, &mut |record| {
                time = Some(record.timestamp());
                ControlFlow::Break(())
            })?;
        }
        Ok(time)
    }

    /// Visits the committed records in `ranges` that retention has left, and returns the offset at which that has stopped.
    fn read_retained(&self, ranges: &[Range<Offset>], visit: &mut Visit<'_>) -> Result<Offset> {
        let mut ranges = ranges.to_vec();
        loop {
            match self.read(&ranges, IsolationLevel::ReadCommitted, visit) {
                Err(Error::OffsetOutOfRange { offset, first, .. }) if offset < first => {
                    ranges = ranges_from(&ranges, first)
                }
                read => return read,
            }
        }
    }
}

impl JobLog for FileLog<'_> {
    fn offsets(&self) -> Range<Offset> {
        self.offsets.clone()
    }

    fn count(&self, ranges: &[Range<Offset>]) -> Result<u64> {
        let Some(from) = ranges.iter().find(|range| !range.is_empty()).map(|range| range.start) else { return Ok(0) };
        let from = from.clamp(self.offsets.start, self.offsets.end);
        let outcomes = self.follower.outcomes(&self.partition, from..self.offsets.end, LAG_SCAN_BYTES)?;
        let first_open = outcomes.first_open().filter(|_| self.is_read_committed && outcomes.next >= self.offsets.end);
        let readable_end = first_open.or(Some(outcomes.next).filter(|next| *next >= self.offsets.end));
        let readable = |range: &Range<Offset>| range.start..range.end.min(first_open.unwrap_or(Offset::MAX));
        Ok(ranges.iter().map(|range| outcomes.count_records(&readable(range), false, readable_end)).sum())
    }

    fn scan(&self, ranges: &[Range<Offset>], visit: &mut Visit<'_>) -> Result<()> {
        self.read_retained(ranges, visit).map(drop)
    }
}
