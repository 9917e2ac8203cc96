//! Describes a queue and lists its jobs, in the same way for a broker and for the files of a data directory.

use std::collections::BinaryHeap;
use std::ops::{ControlFlow, Range};

use crate::admin::job_log::{JobLog, ScanBudget, single_ranges};
use crate::admin::queues::backlog::{Backlog, JobFacts, StoredQueue, is_by_queue};
use crate::admin::queues::messages::{JobCounts, JobStatus, PAUSED, QueueDescription, QueueReply, WorkerDescription};
use crate::admin::queues::sample::{PEEK_BYTES_MAX, Sample};
use crate::broker::auth::caller::Caller;
use crate::broker::topic::metadata::Entry;
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{JOB_STORE_TOPIC, Offset, Timestamp, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::queue::access::Access;
use crate::queue::job_info::JobFilter;
use crate::queue::job_options::PRIORITY;
use crate::queue::partition::dead_letter::{DELIVERIES, ERROR, REASON, header, is_from, origin};
use crate::queue::store::dead_jobs::{DeadJob, topic_tag};
use crate::queue::store::failure::{Failure, Reason};
use crate::queue::store::job_store::{assemble, is_whole};
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::ranges::Ranges;
use crate::queue::store::state_record::Key;

/// How much of a queue's topics, and how much of its dead-letter topics, one command reads.
const SCAN_BYTES_MAX: usize = 128 << 20;
/// The number of parked jobs whose records a filtered peek reads at once.
const FILTERED_AT_ONCE: usize = 1024;
/// The maximum number of warnings in a reply.
const WARNINGS_MAX: usize = 10;

/// A broker, or the files of a data directory.
pub(super) trait JobSource {
    fn now(&self) -> Timestamp;

    /// Returns the name of the internal topic `base` for `queue`.
    fn internal_topic(&self, base: &str, queue: &str) -> String;

    /// Opens a partition, which may belong to an internal topic.
    fn log(&self, partition: &TopicPartition, is_read_committed: bool) -> Result<Box<dyn JobLog + '_>>;
}

/// The topics of a queue that exist, sorted by name.
pub(super) struct QueueTopics {
    pub(super) sources: Vec<(TopicName, Entry)>,
    pub(super) dead_letters: Vec<(TopicName, Entry)>,
    /// The names of the current dead-letter topics, including those that were deleted.
    pub(super) dead_letter_names: SortedSet<TopicName>,
}

impl QueueTopics {
    /// Selects the topics of `queue` from `all`.
    pub(super) fn new(queue: &StoredQueue, all: &[(TopicName, Entry)]) -> Self {
        let sources: Vec<_> = all.iter().filter(|(_, entry)| queue.reads(entry.id)).cloned().collect();
        let names = sources.iter().filter_map(|(_, entry)| queue.worker_topics.get(&entry.id)?.clone());
        let dead_letter_names: SortedSet<_> = names.collect();
        let used = queue.state.read(|state| state.topics_with_letters(&queue.name));
        let dead_letters = all
            .iter()
            .filter(|(name, entry)| dead_letter_names.contains(name) || used.contains(&entry.id))
            .cloned()
            .collect();
        Self { sources, dead_letters, dead_letter_names }
    }

    /// Checks that `caller` may do `access` with the queue `name`, which has these topics. Leaves out the former dead-letter
    /// topics for which it may not.
    ///
    /// # Errors
    /// As [`Access::check`].
    pub(super) fn authorize(&mut self, caller: &Caller, name: &str, access: Access) -> Result<()> {
        self.dead_letters.retain(|(topic, _)| {
            self.dead_letter_names.contains(topic) || access.check(caller, name, &[], &[topic.as_str()]).is_ok()
        });
        let sources = Vec::from_iter(self.sources.iter().map(|(topic, _)| topic.as_str()));
        access.check(caller, name, &sources, &Vec::from_iter(self.dead_letter_names.iter().map(TopicName::as_str)))
    }

    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(super) fn retain(&mut self, ids: &[TopicId]) {
        self.sources.retain(|(_, entry)| ids.contains(&entry.id));
        self.dead_letters.retain(|(_, entry)| ids.contains(&entry.id));
    }
}

/// Returns each partition of `topics`, by name and by ID.
pub(super) fn partitions_of(topics: &[(TopicName, Entry)]) -> impl Iterator<Item = (TopicPartition, TopicIdPartition)> {
    topics.iter().flat_map(|(topic, entry)| {
        let named = |partition| (TopicPartition { topic: topic.clone(), partition }, (entry.id, partition));
        (0..entry.config.partitions).map(named)
    })
}

/// Describes a queue whose state cannot be read because of `cause`, so that all its figures are unknown.
#[cfg(feature = "listener")]
pub(super) fn describe_without_state(name: &str, topics: &QueueTopics, cause: &Error) -> QueueDescription {
    let unknown = |(name, _): (TopicPartition, _)| (name.topic.to_string(), name.partition, JobCounts::default());
    QueueDescription {
        queue: name.into(),
        topics: topics.sources.iter().map(|(name, _)| name.to_string()).collect(),
        dead_letter_topics: Vec::new(),
        jobs: JobCounts::default(),
        dead: None,
        partitions: partitions_of(&topics.sources).map(unknown).collect(),
        workers: None,
        oldest_age: None,
        warnings: vec![cause.to_string()],
    }
}

/// What only an open queue knows. A closed queue has the default.
#[derive(Default)]
pub(super) struct Activity {
    pub(super) jobs: SortedMap<TopicIdPartition, LiveJobs>,
    pub(super) workers: Vec<WorkerDescription>,
}

/// The jobs of one partition that are running, and those that are waiting for a reason that is not stored.
#[derive(Clone, Default)]
pub(super) struct LiveJobs {
    pub(super) running: Ranges,
    pub(super) waiting: Ranges,
    /// The numbers of deliveries of a channel's values.
    pub(super) deliveries: Vec<(Range<Offset>, u32)>,
}

impl LiveJobs {
    /// Returns the `stored` facts of the job at `offset`, with its latest delivery.
    fn facts(&self, offset: Offset, stored: JobFacts) -> JobFacts {
        let live = self.deliveries.iter().find(|(offsets, _)| offsets.contains(&offset));
        JobFacts { deliveries: live.map_or(stored.deliveries, |(_, deliveries)| *deliveries), ..stored }
    }

    fn status(&self, offset: Offset) -> Option<JobStatus> {
        let waiting = || self.waiting.contains(offset).then_some(JobStatus::Waiting);
        self.running.contains(offset).then_some(JobStatus::Running).or_else(waiting)
    }
}

/// One queue, as an operator sees it.
pub(super) struct QueueView<'a> {
    source: &'a dyn JobSource,
    queue: &'a StoredQueue,
    topics: &'a QueueTopics,
    /// `None` if the queue may be open where it cannot be asked.
    activity: Option<Activity>,
    now: Timestamp,
    budget: ScanBudget,
    /// Whether a scan has ended because the budget was spent.
    is_cut_short: bool,
    warnings: Vec<String>,
}

/// The jobs of a partition from an offset on.
struct Reread {
    name: TopicPartition,
    topic: TopicId,
    from: Offset,
}

impl Reread {
    /// Returns whether the dead `job` with this `letter` is among them.
    fn includes(&self, letter: &RecordView<'_>, job: DeadJob) -> bool {
        let is_here = |(topic, partition, offset)| {
            (topic, partition) == (self.name.topic.as_str(), self.name.partition) && offset >= self.from
        };
        origin(letter).is_some_and(is_here) && [0, topic_tag(self.topic)].contains(&job.topic)
    }
}

/// The callback for a job's record, with its state unless that is unknown.
type VisitJob<'a> = dyn FnMut(&RecordView<'_>, JobFacts, Option<JobStatus>) -> ControlFlow<()> + 'a;

impl<'a> QueueView<'a> {
    pub(super) fn new(
        source: &'a dyn JobSource,
        queue: &'a StoredQueue,
        topics: &'a QueueTopics,
        activity: Option<Activity>,
    ) -> Self {
        let (now, budget) = (source.now(), ScanBudget(SCAN_BYTES_MAX));
        Self { source, queue, topics, activity, now, budget, is_cut_short: false, warnings: Vec::new() }
    }

    /// Counts the unfinished jobs in each partition in which the group's position is that of the queue.
    ///
    /// # Errors
    /// Any error from reading a partition.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(super) fn lag(&self) -> Result<QueueReply> {
        let mut lags = Vec::new();
        for (name, place) in partitions_of(&self.topics.sources).filter(|(_, place)| self.queue.owns(*place)) {
            let log = self.source.log(&name, self.queue.is_read_committed(place.0))?;
            lags.push((name.topic.to_string(), name.partition, self.queue.backlog(place, &*log).lag(&*log)?));
        }
        Ok(QueueReply::Lag(lags))
    }

    /// Counts the jobs in each state. The figures of a partition that cannot be read are unknown, with a warning.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(super) fn describe(mut self) -> QueueDescription {
        if self.queue.state.read(|state| state.is_paused(&self.queue.name)) {
            self.warnings.push(PAUSED.into());
        }
        let (mut partitions, mut dead) = (Vec::new(), Some(0));
        for (name, place) in partitions_of(&self.topics.sources) {
            let counts = self.count(&name, place).map(|(counts, unwritten)| {
                dead = dead.map(|dead| dead + unwritten);
                counts
            });
            partitions.push((name.topic.to_string(), name.partition, self.or_warn(&name, counts).unwrap_or_default()));
        }
        // A dead job whose letter has yet to be written may be in a partition that could not be read.
        dead = dead.filter(|_| partitions.iter().all(|(.., counts)| counts.lag.is_some()));
        self.end_scans("the topics", "the later jobs count as ready, even if they are scheduled");
        for (name, place) in partitions_of(&self.topics.dead_letters) {
            let letters = self.count_dead(&name, place);
            dead = dead.zip(self.or_warn(&name, letters).flatten()).map(|(sum, letters)| sum + letters);
        }
        self.end_scans("the dead letters", "the number of dead jobs is known once the queue has been open for a while");
        let sum = |count: fn(&JobCounts) -> Option<u64>| partitions.iter().map(|(.., counts)| count(counts)).sum();
        let jobs = JobCounts {
            lag: sum(|counts| counts.lag),
            ready: sum(|counts| counts.ready),
            running: self.activity.as_ref().and(sum(|counts| counts.running)),
            waiting: sum(|counts| counts.waiting),
        };
        QueueDescription {
            queue: self.queue.name.clone(),
            topics: self.topics.sources.iter().map(|(name, _)| name.to_string()).collect(),
            dead_letter_topics: self.topics.dead_letter_names.iter().map(ToString::to_string).collect(),
            jobs,
            dead,
            partitions,
            workers: self.activity.map(|activity| activity.workers),
            oldest_age: None,
            warnings: self.warnings,
        }
    }

    /// Counts the unfinished jobs of a partition, and its dead jobs that have no letters.
    fn count(&mut self, name: &TopicPartition, place: TopicIdPartition) -> Result<(JobCounts, u64)> {
        let log = self.source.log(name, self.queue.is_read_committed(place.0))?;
        let backlog = self.queue.backlog(place, &*log);
        let lag = backlog.lag(&*log)?;
        let live = self.live_jobs(place);
        let (mut running, mut waiting, mut dead) = (live.running.len(), live.waiting.len(), 0);
        let mut add = |offset: Offset, status: Option<JobStatus>| {
            if live.status(offset).is_some() {
                return;
            }
            running += u64::from(matches!(status, None | Some(JobStatus::Running)));
            waiting += u64::from(status == Some(JobStatus::Waiting));
            dead += u64::from(status == Some(JobStatus::Dead));
        };
        let mut ended = 0;
        backlog.for_each_parked(0, |job, failure| match backlog.is_unfinished(failure) {
            true => add(job.offset, self.status(place, job.offset, JobFacts::of_parked(job, failure))),
            false => ended += 1,
        });
        backlog.tried.iter().for_each(|(offset, facts)| add(*offset, self.status(place, *offset, *facts)));
        // Only the headers of the records that the queue has not looked at can make further jobs wait.
        self.scan(&*log, &backlog, &backlog.unparked(backlog.scanned), &mut |record, facts, status| {
            if facts.deliveries == 0 {
                add(record.offset(), status);
            }
            ControlFlow::Continue(())
        })?;
        // The queue keeps working meanwhile, so a job may have been seen twice, or be newer than the lag.
        let running = running.min(lag);
        let waiting = waiting.min(lag - running);
        let ready = (lag - running - waiting).saturating_sub(dead);
        let running = self.activity.as_ref().map(|_| running);
        Ok((JobCounts { lag: Some(lag), ready: Some(ready), running, waiting: Some(waiting) }, dead + ended))
    }

    fn live_jobs(&self, place: TopicIdPartition) -> LiveJobs {
        self.activity.as_ref().and_then(|activity| activity.jobs.get(&place).cloned()).unwrap_or_default()
    }

    /// Returns a job's state, or `None` if it is unknown whether a worker holds it.
    fn status(&self, place: TopicIdPartition, offset: Offset, facts: JobFacts) -> Option<JobStatus> {
        let live = self.activity.as_ref().and_then(|activity| activity.jobs.get(&place)?.status(offset));
        match live {
            Some(status) => Some(status),
            None if facts.is_dead => Some(JobStatus::Dead),
            None if facts.due.is_some_and(|due| due > self.now) => Some(JobStatus::Waiting),
            None => (self.activity.is_some() || !facts.may_be_running).then_some(JobStatus::Ready),
        }
    }

    /// Visits the jobs in `ranges` while the budget lasts.
    fn scan(
        &mut self,
        log: &dyn JobLog,
        backlog: &Backlog,
        ranges: &[Range<Offset>],
        visit: &mut VisitJob<'_>,
    ) -> Result<()> {
        let place = (backlog.key.topic, backlog.key.partition);
        log.scan(ranges, &mut |record| {
            self.spend(record)?;
            let facts = backlog.facts(record);
            visit(record, facts, self.status(place, record.offset(), facts))
        })
    }

    fn spend(&mut self, record: &RecordView<'_>) -> ControlFlow<()> {
        let spent = self.budget.spend(record);
        self.is_cut_short |= spent.is_break();
        spent
    }

    /// Warns if the scans of `what` have spent the budget, and renews the budget.
    fn end_scans(&mut self, what: &str, consequence: &str) {
        if std::mem::take(&mut self.is_cut_short) {
            self.warnings.push(format!("only {} MiB of {what} were read; {consequence}", SCAN_BYTES_MAX >> 20));
        }
        self.budget = ScanBudget(SCAN_BYTES_MAX);
    }

    fn or_warn<T>(&mut self, partition: &TopicPartition, read: Result<T>) -> Option<T> {
        let error = match read {
            Ok(found) => return Some(found),
            Err(error) => error,
        };
        if self.warnings.len() < WARNINGS_MAX {
            self.warnings.push(format!("cannot read {partition}: {error}"));
        }
        None
    }

    /// Visits the letters of the queue's dead jobs at `offsets` of a dead-letter topic, which other queues may use too, while
    /// the budget lasts. Returns whether it has come to the end.
    fn scan_dead(
        &mut self,
        log: &dyn JobLog,
        key: &Key,
        mut offsets: Range<Offset>,
        visit: &mut dyn FnMut(&RecordView<'_>) -> ControlFlow<()>,
    ) -> Result<bool> {
        let queue = self.queue;
        let rereads = self.rereads()?;
        let is_dead = |letter: &RecordView<'_>| {
            is_from(letter, &queue.name)
                && queue.state.read(|state| {
                    let Some(row) = state.row(key) else { return true };
                    let is_read_again = |job| rereads.iter().any(|reread| reread.includes(letter, job));
                    row.is_dead(letter.offset()) && !row.dead.get(letter.offset()).is_some_and(is_read_again)
                })
        };
        let mut flow = ControlFlow::Continue(());
        while flow.is_continue() && !offsets.is_empty() {
            let stored = queue.state.read(|state| Some(state.row(key)?.letters_in(&offsets, FILTERED_AT_ONCE)));
            let ranges = stored.unwrap_or_else(|| vec![offsets.clone()]);
            offsets.start = ranges.last().map_or(offsets.end, |last| last.end);
            log.scan(&ranges, &mut |letter| {
                flow = self.spend(letter);
                if flow.is_continue() && is_dead(letter) {
                    flow = visit(letter);
                }
                flow
            })?;
        }
        Ok(flow.is_continue())
    }

    /// Returns the jobs that run again because of a reset since the queue was last open. Opening it ends their deaths.
    fn rereads(&self) -> Result<Vec<Reread>> {
        let mut rereads = Vec::new();
        for (name, place) in partitions_of(&self.topics.sources) {
            if let Some(reset) = self.queue.commits.get(&place).filter(|committed| !is_by_queue(committed)) {
                let from = reset.offset.max(self.source.log(&name, true)?.offsets().start);
                rereads.push(Reread { name, topic: place.0, from });
            }
        }
        Ok(rereads)
    }

    /// Counts the dead jobs whose letters are in a partition. Returns `None` if that takes reading more than the budget allows.
    fn count_dead(&mut self, name: &TopicPartition, place: TopicIdPartition) -> Result<Option<u64>> {
        let (log, key) = (self.source.log(name, true)?, self.queue.key(place));
        let Range { start, end } = log.offsets();
        // Compaction deletes letters without a trace in the rows.
        let is_compacted = |(_, entry): &(_, Entry)| entry.id == place.0 && entry.config.cleanup_policy.compacts();
        let must_read_all = self.topics.dead_letters.iter().any(is_compacted) || !self.rereads()?.is_empty();
        let stored = self.queue.state.read(|state| {
            let row = state.row(&key).filter(|_| !must_read_all)?;
            let untracked = row.untracked().start.max(start)..row.untracked().end.min(end);
            Some((row.dead.count_in(&(start..end)) - row.dead.count_in(&untracked), untracked))
        });
        let (mut count, unread) = stored.unwrap_or((0, start..end));
        let is_complete = self.scan_dead(&*log, &key, unread, &mut |_| {
            count += 1;
            ControlFlow::Continue(())
        })?;
        Ok(is_complete.then_some(count))
    }

    /// Copies the first jobs that pass `filter`. Jobs that may be running count as running.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a state whose jobs are not stored. Any error from reading a partition.
    pub(super) fn peek(mut self, filter: &JobFilter) -> Result<QueueReply> {
        let Some(wanted) = JobStatus::ALL.into_iter().find(|status| status.state() == filter.state) else {
            let limit = "only ready, running, waiting and dead jobs can be listed".into();
            return Err(Error::InvalidConfig { setting: "state", value: filter.state.as_str().into(), limit });
        };
        let (mut sample, QueueTopics { sources, dead_letters, .. }) = (Sample::new(wanted, filter), self.topics);
        let letters = partitions_of(dead_letters).filter(|_| wanted == JobStatus::Dead).map(|it| (it, true));
        for ((name, place), is_letter) in letters.chain(partitions_of(sources).map(|it| (it, false))) {
            let peeked = match is_letter {
                true => self.peek_dead(&name, place, &mut sample),
                false => self.peek_unfinished(&name, place, &mut sample),
            };
            match peeked {
                Err(error @ Error::NotOnThisNode { .. }) => _ = self.or_warn::<()>(&name, Err(error)),
                peeked => peeked?,
            }
        }
        self.end_scans("the topics", &format!("there may be more {} jobs", wanted.as_str()));
        if sample.is_full_by_size {
            self.warnings.push(format!("the list of {} jobs ends at {} MiB", wanted.as_str(), PEEK_BYTES_MAX >> 20));
        }
        Ok(QueueReply::Jobs(sample.into_jobs(), self.warnings))
    }

    fn peek_unfinished(
        &mut self,
        name: &TopicPartition,
        place: TopicIdPartition,
        sample: &mut Sample<'_>,
    ) -> Result<()> {
        let log = self.source.log(name, self.queue.is_read_committed(place.0))?;
        let backlog = self.queue.backlog(place, &*log);
        self.peek_parked(name, &*log, &backlog, sample)?;
        let wanted = sample.status;
        // Only parked jobs have errors.
        if wanted == JobStatus::Dead || !sample.filter.accepts_error(None) {
            return Ok(());
        }
        let is_wanted = |status: Option<JobStatus>| status.unwrap_or(JobStatus::Running) == wanted;
        // A job that the queue has looked at and never delivered is ready.
        let from = match wanted {
            JobStatus::Ready => 0,
            JobStatus::Waiting => backlog.scanned,
            JobStatus::Running | JobStatus::Dead => Offset::MAX,
        };
        let tried = backlog.tried.iter().filter(|(at, facts)| *at < from && is_wanted(self.status(place, *at, *facts)));
        let mut offsets = Ranges::from_iter(single_ranges(tried.map(|(offset, _)| *offset), &*log));
        offsets.extend(backlog.unparked(from));
        let live = self.live_jobs(place);
        for (status, jobs) in [(JobStatus::Running, &live.running), (JobStatus::Waiting, &live.waiting)] {
            match status == wanted {
                true => offsets.extend(backlog.unparked_among(jobs)),
                false => jobs.iter().for_each(|jobs| offsets.remove_all(jobs)),
            }
        }
        let ranges = Vec::from_iter(offsets.iter());
        // The waiting job that is due first may be anywhere.
        let mut left = if wanted == JobStatus::Waiting { usize::MAX } else { sample.max };
        self.scan(&*log, &backlog, &ranges, &mut |record, facts, status| {
            if is_wanted(status) && sample.offer(name, record, live.facts(record.offset(), facts), status, (None, None))
            {
                left = left.saturating_sub(1);
            }
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    }

    /// Offers the first parked jobs of a partition. Leaves out those that are finished or moved while they are read.
    fn peek_parked(
        &mut self,
        name: &TopicPartition,
        log: &dyn JobLog,
        backlog: &Backlog,
        sample: &mut Sample<'_>,
    ) -> Result<()> {
        let most = if sample.filter.reads_records() { usize::MAX } else { sample.max };
        let (place, mut first, mut left) = ((backlog.key.topic, name.partition), BinaryHeap::new(), sample.max);
        backlog.for_each_parked(0, |job, failure| {
            let rank = (sample.urgency(job.priority), job.wait.not_before, job.offset);
            let is_early = first.len() < most || first.peek().is_some_and(|last| rank < *last);
            let status =
                || self.status(place, job.offset, JobFacts::of_parked(job, failure)).unwrap_or(JobStatus::Running);
            if is_early && sample.filter.accepts_error(failure.and_then(Failure::error)) && status() == sample.status {
                first.push(rank);
                if first.len() > most {
                    first.pop();
                }
            }
        });
        let mut ranks = first.into_vec();
        ranks.sort_unstable();
        let mut read = 0;
        let budget = self.budget.0;
        while read < ranks.len() && left > 0 && !self.is_cut_short {
            // Jobs that are due together can be stored anywhere, so each round may read the whole log. The rounds therefore grow,
            // as far as the budget is likely to last.
            let affordable = self.budget.0 / ((budget - self.budget.0) / read.max(1) + 1);
            let round = &ranks[read..ranks.len().min(read + (8 * read).min(affordable).max(FILTERED_AT_ONCE))];
            read += round.len();
            let mut offsets = Vec::from_iter(round.iter().map(|(.., offset)| *offset));
            offsets.sort_unstable();
            let jobs = offsets.into_iter().filter_map(|offset| backlog.parked(offset));
            self.read_parked(log, jobs.map(|(job, _)| job), &mut |this, job, record| {
                if sample.filter.accepts_record(record) {
                    let failure = backlog.parked(job.offset).map(|(_, failure)| failure).unwrap_or_default();
                    let facts = JobFacts::of_parked(job, Some(&failure));
                    let cause = (failure.verdict.map(Reason::as_str), failure.error());
                    let status = this.status(place, job.offset, facts);
                    left = left.saturating_sub(sample.offer(name, record, facts, status, cause).into());
                }
                let spent = this.spend(record);
                if round.len() > FILTERED_AT_ONCE { spent } else { ControlFlow::Continue(()) }
            })?;
        }
        Ok(())
    }

    /// Visits the records of parked `jobs`, which are sorted by offset, from the topic's `log` or from the job store.
    fn read_parked(
        &mut self,
        log: &dyn JobLog,
        jobs: impl Iterator<Item = ParkedJob>,
        visit: &mut impl FnMut(&mut Self, &ParkedJob, &RecordView<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        let (mut copied, in_log): (Vec<_>, Vec<_>) = jobs.partition(|job| job.copy().is_some());
        let mut jobs = in_log.iter();
        log.scan(&single_ranges(in_log.iter().map(|job| job.offset), log), &mut |record| {
            jobs.find(|job| job.offset == record.offset())
                .map_or(ControlFlow::Break(()), |job| visit(self, job, record))
        })?;
        if copied.is_empty() {
            return Ok(());
        }
        let topic = TopicName::new(&self.source.internal_topic(JOB_STORE_TOPIC, &self.queue.name))?;
        let store = self.source.log(&TopicPartition { topic, partition: 0 }, true)?;
        let position = |job: &ParkedJob| job.copy().map_or(0, |copy| copy.position);
        copied.retain(|job| store.offsets().contains(&position(job)));
        copied.sort_unstable_by_key(position);
        let nexts = copied.iter().skip(1).map(position).chain([store.offsets().end]);
        let ranges =
            copied.iter().zip(nexts).filter_map(|(job, next)| Some(position(job)..next.min(job.copy()?.end())));
        let mut jobs = copied.iter().peekable();
        let mut current = None;
        store.scan(&Vec::from_iter(ranges), &mut |chunk| {
            while let Some(job) = jobs.next_if(|job| position(job) <= chunk.offset()) {
                current = Some((job, Vec::new()));
            }
            let whole = current.take_if(|(_, bytes)| {
                bytes.extend_from_slice(chunk.value());
                is_whole(bytes)
            });
            match whole.and_then(|(job, bytes)| Some((job, assemble(bytes, job.offset)?))) {
                Some((job, record)) => visit(self, job, &record.view()),
                None => ControlFlow::Continue(()),
            }
        })
    }

    fn peek_dead(&mut self, name: &TopicPartition, place: TopicIdPartition, sample: &mut Sample<'_>) -> Result<()> {
        let mut left = sample.max;
        let log = self.source.log(name, true)?;
        let scanned = self.scan_dead(&*log, &self.queue.key(place), log.offsets(), &mut |letter| {
            let deliveries = header(letter, DELIVERIES).and_then(|text| text.parse().ok()).unwrap_or(0);
            let priority = header(letter, PRIORITY).and_then(|text| text.trim().parse().ok()).unwrap_or(0);
            let facts = JobFacts { deliveries, priority, ..JobFacts::default() };
            let cause = (header(letter, REASON), header(letter, ERROR));
            left = left.saturating_sub(sample.offer(name, letter, facts, Some(JobStatus::Dead), cause).into());
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        scanned.map(drop)
    }
}
