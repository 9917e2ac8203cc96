//! The unfinished jobs of a queue, worked out from its committed offsets and its stored state.

use std::ops::Range;
use std::sync::Arc;

use crate::admin::job_log::{JobLog, ranges_from};
use crate::admin::queues::duplicates::Duplicates;
use crate::admin::queues::state::StateHandle;
use crate::broker::Broker;
use crate::broker::group::offsets::{Committed, Offsets};
#[cfg(feature = "listener")]
use crate::common::error::Error;
use crate::common::error::Result;
use crate::common::record::RecordView;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition, TopicName};
use crate::platform::sync::plain::Mutex;
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::commit::BY_QUEUE;
use crate::queue::store::failure::Failure;
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::ranges::Ranges;
use crate::queue::store::state_record::{Attempts, Key, PersistedState, StateUpdate};
use crate::queue::store::worker_settings::worker_settings;

/// The number of parked jobs that are visited under one hold of the lock of the state.
const PARKED_AT_ONCE: usize = 16 << 10;

/// The committed offsets of one group.
pub(crate) type Commits = SortedMap<TopicIdPartition, Committed>;

fn commits_of(offsets: Option<Arc<Offsets>>, group: &str) -> Commits {
    let commits = offsets.into_iter().flat_map(|offsets| offsets.of_group(group));
    commits.map(|(topic, at, committed)| ((topic, at), committed)).collect()
}

/// What is stored about one queue.
pub(crate) struct StoredQueue {
    pub(crate) name: String,
    pub(crate) commits: Commits,
    pub(crate) state: StateHandle,
    /// The topics that workers have opened, each with its dead-letter topic.
    pub(crate) worker_topics: SortedMap<TopicId, Option<TopicName>>,
    /// Those of them whose records are the values of a channel, and so have no options.
    channel_topics: SortedSet<TopicId>,
    /// Whether the share group of this name reads with `read_committed`, as workers always do.
    is_share_read_committed: bool,
    duplicates: Mutex<Duplicates>,
}

impl StoredQueue {
    /// `commits` must have been read before `state`, because a commit passes a job once the state has parked it.
    pub(crate) fn new(name: &str, commits: Commits, state: StateHandle, is_share_read_committed: bool) -> Self {
        let settings = state.read(|state| Vec::from_iter(worker_settings(state, name)));
        let channel_topics =
            settings.iter().filter(|(_, settings)| settings.is_channel).map(|(topic, _)| *topic).collect();
        let worker_topics =
            settings.into_iter().map(|(topic, settings)| (topic, settings.dead_letter.map(|(_, name)| name))).collect();
        let duplicates = Mutex::new(Duplicates::new());
        Self { name: name.into(), commits, state, worker_topics, channel_topics, is_share_read_committed, duplicates }
    }

    /// Finds the state that belongs to the group `name`, whose committed offsets are `commits`.
    ///
    /// # Errors
    /// As [`StateHandle::of`].
    pub(crate) fn with_commits(broker: &Broker, name: &str, commits: Commits) -> Result<Self> {
        Ok(Self::with_state(broker, name, commits, StateHandle::of(broker, name)?))
    }

    /// Reads what a broker or any node has stored about `name`, which need not be a queue.
    ///
    /// # Errors
    /// Any error from reading the committed offsets or the state.
    pub(crate) fn read(broker: &Broker, name: &str) -> Result<Self> {
        Self::with_commits(broker, name, commits_of(broker.all_groups().read_only_offsets()?, name))
    }

    /// Reads the queue like [`read`](Self::read), but does not wait for a state that is out of reach. The queue then has only its
    /// committed offsets, and comes with the reason.
    ///
    /// # Errors
    /// Any other error of [`read`](Self::read).
    #[cfg(feature = "listener")]
    pub(crate) fn read_available(broker: &Broker, name: &str) -> Result<(Self, Option<Error>)> {
        let commits = commits_of(broker.all_groups().offsets_for_view()?, name);
        let (state, cause) = match StateHandle::if_reachable(broker, name) {
            Err(error @ Error::Timeout { .. }) => (StateHandle::Copy(Arc::default()), Some(error)),
            state => (state?, None),
        };
        Ok((Self::with_state(broker, name, commits, state), cause))
    }

    pub(crate) fn with_state(broker: &Broker, name: &str, commits: Commits, state: StateHandle) -> Self {
        Self::new(name, commits, state, broker.group_config(name).share_read_committed)
    }

    /// Returns whether workers or share consumers have read a topic under this name.
    #[cfg(feature = "listener")]
    pub(crate) fn is_queue(&self) -> bool {
        !self.worker_topics.is_empty() || self.commits.values().any(is_by_queue)
    }

    /// Returns whether the queue reads a topic. It reads all its partitions then, also those that are new to it.
    pub(crate) fn reads(&self, topic: TopicId) -> bool {
        let first = self.commits.range((topic, 0)..).next();
        self.worker_topics.contains_key(&topic) || first.is_some_and(|((found, _), _)| *found == topic)
    }

    /// Returns whether a topic has the settings of workers or a commit of the queue, and not only those of a consumer.
    #[cfg(feature = "listener")]
    pub(crate) fn has_jobs_in(&self, topic: TopicId) -> bool {
        let mut commits = self.commits.range((topic, 0)..).take_while(|((found, _), _)| *found == topic);
        self.worker_topics.contains_key(&topic) || commits.any(|(_, committed)| is_by_queue(committed))
    }

    /// Returns whether the lag in a partition is that of the queue, and not that of a consumer that has its name now.
    pub(crate) fn owns(&self, place: TopicIdPartition) -> bool {
        let first = || self.commits.range((place.0, 0)..).next().filter(|((topic, _), _)| *topic == place.0);
        match self.commits.get(&place).or_else(|| first().map(|(_, committed)| committed)) {
            Some(committed) => is_by_queue(committed),
            None => self.worker_topics.contains_key(&place.0),
        }
    }

    pub(crate) fn is_read_committed(&self, topic: TopicId) -> bool {
        self.is_share_read_committed || self.worker_topics.contains_key(&topic)
    }

    pub(crate) fn key(&self, (topic, partition): TopicIdPartition) -> Key {
        Key { queue: self.name.clone(), topic, partition }
    }

    /// Returns the unfinished jobs of a partition. Reads a bounded part of `log`, to leave out the unread duplicates.
    pub(crate) fn backlog(&self, place: TopicIdPartition, log: &dyn JobLog) -> Backlog {
        let mut backlog = self.stored_backlog(place, log.offsets());
        if self.owns(place) {
            let (unread, mut duplicates) = (backlog.unparked(backlog.scanned), self.duplicates.lock());
            backlog.remove(duplicates.find(&backlog.key, &self.state, log, &unread));
        }
        backlog
    }

    /// Returns the unfinished jobs of a partition whose log has the offsets `log`, including the unread duplicates.
    pub(crate) fn stored_backlog(&self, place: TopicIdPartition, log: Range<Offset>) -> Backlog {
        let (committed, key) = (self.commits.get(&place), self.key(place));
        // Any other commit is a reset, which discards the state when the queue is next opened.
        let reset = committed.filter(|committed| !is_by_queue(committed));
        let reset = reset.map(|committed| if committed.offset <= log.start { log.start } else { 0 });
        let base = committed.map_or(0, |committed| committed.offset);
        let gets_letters = self.worker_topics.get(&place.0).is_some_and(Option::is_some);
        let stored = self.state.read(|state| {
            let row = state.row(&key).filter(|_| reset.is_none())?;
            let in_log = row.parked.count_in(&(row.saved.base().max(base).max(log.start)..log.end));
            let ended = if gets_letters { 0 } else { row.failures.verdicts() };
            Some((row.saved.clone(), row.scanned, row.parked.len() as u64 - ended, in_log))
        });
        let (mut saved, scanned, parked, parked_in_ranges) = stored.unwrap_or_default();
        let scanned = if self.channel_topics.contains(&place.0) { Offset::MAX } else { scanned };
        saved.add(&StateUpdate::Base(base));
        let (mut ranges, mut tried, mut from) = (Vec::new(), Vec::new(), saved.base().max(log.start));
        for update in saved.to_updates() {
            match update {
                StateUpdate::Done(done) => {
                    ranges.push(from..done.start.min(log.end));
                    from = from.max(done.end);
                }
                StateUpdate::Tried(offset, attempts) if log.contains(&offset) => tried.push((offset, attempts.into())),
                _ => {}
            }
        }
        ranges.push(from..log.end);
        ranges.retain(|range| !range.is_empty());
        let state = self.state.clone();
        Backlog { key, state, reset, saved, ranges, tried, scanned, gets_letters, parked, parked_in_ranges }
    }
}

pub(crate) fn is_by_queue(committed: &Committed) -> bool {
    committed.metadata == BY_QUEUE
}

/// Returns the groups for which a queue has committed, each with all its committed offsets.
pub(crate) fn commits_of_queues(offsets: &Offsets) -> SortedMap<Arc<str>, Commits> {
    let (all, mut queues) = (offsets.all(), SortedMap::<_, Commits>::new());
    let commit = |(group, place, _): &(Arc<str>, _, _)| offsets.committed_with_metadata(group, *place);
    let names: SortedSet<_> =
        all.iter().filter(|it| commit(it).as_ref().is_some_and(is_by_queue)).map(|it| &it.0).collect();
    for it in all.iter().filter(|it| names.contains(&it.0)) {
        queues.entry(Arc::clone(&it.0)).or_default().extend(commit(it).map(|committed| (it.1, committed)));
    }
    queues
}

/// The unfinished jobs of one partition: the parked ones, and those that are only records in the log.
///
/// The [`lag`](Self::lag) is that of one moment. The parked jobs are too many to copy, so they are read when needed.
pub(crate) struct Backlog {
    pub(crate) key: Key,
    state: StateHandle,
    /// Set if the group has been reset since the queue was last open: the offset before which copied jobs remain.
    reset: Option<Offset>,
    saved: PersistedState,
    /// The offsets in the log that are not finished, whether or not they are parked.
    ranges: Vec<Range<Offset>>,
    /// The jobs that have been delivered and are not parked, by offset.
    pub(crate) tried: Vec<(Offset, JobFacts)>,
    /// The offset before which every job with a due time or a priority has been parked. A channel has the maximum.
    pub(crate) scanned: Offset,
    /// Whether the queue has a dead-letter topic. A dead job is then unfinished until its letter is written.
    gets_letters: bool,
    /// The number of parked jobs that are unfinished.
    parked: u64,
    parked_in_ranges: u64,
}

/// What is stored about an unfinished job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct JobFacts {
    pub(crate) deliveries: u32,
    pub(crate) priority: i8,
    /// The time from which the job may be delivered, if it has one.
    pub(crate) due: Option<Timestamp>,
    /// Whether the job was delivered, and nothing says that the delivery has ended.
    pub(crate) may_be_running: bool,
    /// Whether the job has failed for good, and has no dead letter.
    pub(crate) is_dead: bool,
}

impl From<Attempts> for JobFacts {
    fn from(Attempts { deliveries, retry_delay }: Attempts) -> Self {
        let due = retry_delay.map(|delay| delay.not_before);
        Self { deliveries, priority: 0, due, may_be_running: due.is_none(), is_dead: false }
    }
}

impl JobFacts {
    pub(crate) fn of_parked(job: &ParkedJob, failure: Option<&Failure>) -> Self {
        let (deliveries, priority, is_dead) =
            (job.deliveries, job.priority, failure.is_some_and(|it| it.verdict.is_some()));
        Self { deliveries, priority, due: Some(job.wait.not_before), may_be_running: job.is_delivered, is_dead }
    }
}

impl Backlog {
    /// Returns the offset before which every job is finished or parked.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn start(&self) -> Offset {
        self.saved.base()
    }

    /// Removes `offsets`, which are sorted and not parked.
    fn remove(&mut self, offsets: &[Offset]) {
        let mut offsets = offsets.iter().copied().peekable();
        for mut range in std::mem::take(&mut self.ranges) {
            while let Some(offset) = offsets.next_if(|offset| *offset < range.end) {
                self.ranges.extend((range.start < offset).then_some(range.start..offset));
                range.start = range.start.max(offset + 1);
            }
            self.ranges.extend((!range.is_empty()).then_some(range));
        }
    }

    /// Returns the lag: the number of unfinished jobs. It does not visit the parked jobs, except after a reset.
    ///
    /// # Errors
    /// As [`JobLog::count`].
    pub(crate) fn lag(&self, log: &dyn JobLog) -> Result<u64> {
        let mut parked = self.parked;
        if self.reset.is_some() {
            self.for_each_parked(0, |_, failure| parked += u64::from(self.is_unfinished(failure)));
        }
        Ok(log.count(&self.ranges)?.saturating_sub(self.parked_in_ranges) + parked)
    }

    /// Returns whether a parked job with this `failure` counts towards the lag.
    pub(crate) fn is_unfinished(&self, failure: Option<&Failure>) -> bool {
        self.gets_letters || failure.is_none_or(|it| it.verdict.is_none())
    }

    /// Visits the parked jobs from the offset `from` on, in order, each with its failure. `visit` runs under the lock of the state.
    pub(crate) fn for_each_parked(&self, from: Offset, mut visit: impl FnMut(&ParkedJob, Option<&Failure>)) {
        let is_kept = |job: &ParkedJob| self.reset.is_none_or(|reset| job.offset < reset && job.copy().is_some());
        let mut next = Some(from);
        while let Some(from) = next {
            next = self.state.read(|state| {
                let row = state.row(&self.key)?;
                let mut jobs = row.parked.iter_from(from);
                jobs.by_ref()
                    .take(PARKED_AT_ONCE)
                    .filter(is_kept)
                    .for_each(|job| visit(&job, row.failures.get(job.offset)));
                jobs.next().map(|job| job.offset)
            });
        }
    }

    /// Returns the parked job at `offset`, with its failure.
    pub(crate) fn parked(&self, offset: Offset) -> Option<(ParkedJob, Failure)> {
        self.state.read(|state| {
            let row = state.row(&self.key)?;
            Some((row.parked.get(offset)?, row.failures.get(offset).cloned().unwrap_or_default()))
        })
    }

    /// Returns the offsets from `from` on that are neither finished nor parked.
    pub(crate) fn unparked(&self, from: Offset) -> Vec<Range<Offset>> {
        let (mut ranges, mut unparked) = (ranges_from(&self.ranges, from).into_iter().peekable(), Vec::new());
        if let Some(first) = ranges.peek().filter(|_| self.parked_in_ranges > 0) {
            self.for_each_parked(first.start, |job, _| {
                while let Some(before) = ranges.next_if(|range| range.end <= job.offset) {
                    unparked.push(before);
                }
                if let Some(range) = ranges.peek_mut().filter(|range| range.start <= job.offset) {
                    unparked.extend((range.start < job.offset).then_some(range.start..job.offset));
                    range.start = job.offset + 1;
                }
            });
        }
        unparked.extend(ranges);
        unparked.retain(|range| !range.is_empty());
        unparked
    }

    /// Returns those of `jobs` that are neither finished nor parked.
    pub(crate) fn unparked_among(&self, jobs: &Ranges) -> Vec<Range<Offset>> {
        let mut others = Ranges::from_iter(std::iter::once(0..Offset::MAX));
        jobs.iter().for_each(|jobs| others.remove_all(jobs));
        let mut unparked = Ranges::from_iter(self.unparked(jobs.first().unwrap_or(Offset::MAX)));
        others.iter().for_each(|others| unparked.remove_all(others));
        unparked.iter().collect()
    }

    /// Describes the job of a record that is not parked.
    pub(crate) fn facts(&self, record: &RecordView<'_>) -> JobFacts {
        self.saved.attempts(record.offset()).map(JobFacts::from).unwrap_or_else(|| {
            let options = (self.scanned < Offset::MAX).then(|| JobHeaders::parse(record).ok());
            let JobHeaders { due, priority, .. } = options.flatten().unwrap_or_default();
            JobFacts { priority, due, ..JobFacts::default() }
        })
    }
}
