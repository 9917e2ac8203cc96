//! One partition of a queue: its log reader, its jobs and its row in the state store.
//!
//! Lock order, outermost first: `reader`, `scanner`, `loader` or `committing`, then `jobs`, then `pending_acks`, then
//! the state store. State changes go to the page cache, and callers that need durability sync afterwards without a lock. The
//! only fsync under the `jobs` lock is the rare one of [`sync_records`](QueuePartition::sync_records).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicPartition};
use crate::log::Log;
use crate::platform::counter::Counter;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Clock;
use crate::queue::death_alerts::DeathAlerts;
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::dead_letter::DeadLetters;
use crate::queue::partition::loader::Loader;
use crate::queue::partition::overruled::Overruled;
use crate::queue::partition::parking::{Parking, TAKEOVER_GRACE};
use crate::queue::partition::pending_acks::PendingAcks;
use crate::queue::partition::progress::Progress;
use crate::queue::partition::reader::{DELETED, Reader};
use crate::queue::partition::records::Records;
use crate::queue::partition::state_machine::State;
use crate::queue::partition::watched::{Guard, Idle, IdlePosition, Watched};
use crate::queue::store::endings::{Ending, JobOutcome};
use crate::queue::store::job_ids::Claim;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::state_record::StateUpdate;
use crate::queue::store::state_store::{Pin, Table};
use crate::queue::store::stored_state::{Row, RowId};
use crate::ring::Notify;
use crate::ring::stop::StopHandle;

pub(crate) const IN_FLIGHT_DEFAULT: usize = 10_000;
/// A running job is parked once it has run for this long, and this many bytes of later jobs have finished.
pub(super) const LONG_RUN: Duration = Duration::from_secs(1);
pub(super) const LONG_RUN_BYTES: u64 = 64 << 10;

/// The jobs of one partition of a queue.
pub(crate) struct QueuePartition {
    pub(in crate::queue) queue: String,
    topic: Topic,
    partition: Arc<Partition>,
    pub(in crate::queue) table: Arc<Table>,
    pub(in crate::queue) row: RowId,
    /// A reader of the metrics can keep the partition after its queue has closed.
    _rows: Pin,
    pub(in crate::queue) clock: Clock,
    /// The queue's notifier for consumers that wait for a job.
    pub(in crate::queue) changed: Arc<Notify>,
    pub(super) death_alerts: Arc<DeathAlerts>,
    /// Serializes offset commits, so that an older offset cannot overwrite a newer one. Lock order: take this lock
    /// before the lock of the committed-offsets table.
    pub(super) committing: Mutex<()>,
    /// The reader that fills the window.
    pub(in crate::queue) reader: Mutex<Reader>,
    /// The reader that runs ahead of the window to find job options, and the uptime until which it pauses after an error.
    pub(in crate::queue) scanner: Mutex<(Reader, Duration)>,
    /// The reader for the records of parked jobs.
    pub(in crate::queue) loader: Mutex<Loader>,
    pub(in crate::queue) jobs: Watched<Jobs>,
    pub(super) pending_acks: PendingAcks,
    /// The number of jobs that pending acks have finished.
    pub(in crate::queue) acked_in_place: Counter,
    skipped: Counter,
    pub(in crate::queue) duplicates: Counter,
}

/// The settings that apply to the jobs of a partition.
#[derive(Clone)]
pub(crate) enum Rules {
    /// The settings of in-process workers. They apply to share consumers too, and are stored, so that a job that
    /// fails while no worker has the queue open still reaches the dead-letter topic.
    Workers {
        max_in_flight: usize,
        /// The delivery limit, and the topic for the jobs that reach it.
        dead_letters: Option<(u32, Arc<DeadLetters>)>,
        /// Whether the jobs are the values of a channel, which are delivered by offset, whatever their options.
        is_channel: bool,
    },
    /// The settings of a share group whose topic no in-process worker has opened.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    Share { max_in_flight: usize, delivery_limit: u32, is_read_committed: bool },
}

impl Rules {
    pub(super) fn is_read_committed(&self) -> bool {
        !matches!(self, Self::Share { is_read_committed: false, .. })
    }

    pub(in crate::queue) fn is_channel(&self) -> bool {
        matches!(self, Self::Workers { is_channel: true, .. })
    }

    fn max_in_flight(&self) -> usize {
        let (Self::Workers { max_in_flight, .. } | Self::Share { max_in_flight, .. }) = self;
        *max_in_flight
    }

    pub(in crate::queue) fn dead_letters(&self) -> Option<&Arc<DeadLetters>> {
        if let Self::Workers { dead_letters: Some((_, topic)), .. } = self { Some(topic) } else { None }
    }
}

pub(in crate::queue) struct Jobs {
    pub(in crate::queue) state: State,
    pub(in crate::queue) rules: Rules,
    pub(in crate::queue) progress: Progress,
    pub(in crate::queue) parking: Parking,
    pub(super) overruled: Overruled,
    /// The total size of the jobs that were ready when they were read into the window.
    pub(super) read_bytes: u64,
    /// The offset before which the job options of all records have been applied.
    pub(in crate::queue) scanned: Offset,
    /// The last time at which `scanned` was at the end of the log.
    pub(in crate::queue) scanned_at: Timestamp,
    /// Whether the queue has closed. A reader of its metrics may still have this partition, and must change nothing.
    pub(in crate::queue) is_closed: bool,
    pub(in crate::queue) is_paused: bool,
    /// Whether alerts have said that takes wait at `max_in_flight`, and at the state limit.
    pub(super) has_reported_full: bool,
    pub(super) has_reported_state_limit: bool,
    /// Whether the workers were told that their deliveries have ended.
    pub(super) is_abandoned: bool,
    /// Whether a channel keeps takes away, because it is appending values that its receivers hold.
    pub(in crate::queue) is_withheld: bool,
    /// Whether a handle or a share consumer has opened the partition, and not only a command.
    pub(in crate::queue) has_had_consumer: bool,
    /// The most parked jobs and job IDs that the queue keeps for the topic.
    pub(super) state_limit: usize,
}

/// Returns [`TAKEOVER_GRACE`] if workers can outlive this broker: on a node, and once a remote worker has connected. Returns `None`
/// if the clock is manual, so that the time might never pass.
pub(crate) fn takeover_grace(context: &BrokerContext) -> Option<Duration> {
    let has_outside_workers = context.knowledge.is_of_node() || context.first_remote_worker.get().is_some();
    (has_outside_workers && !context.clock.is_manual()).then_some(TAKEOVER_GRACE)
}

/// Parameters for opening one partition of a queue.
pub(crate) struct QueuePartitionSpec {
    pub(crate) queue: String,
    pub(crate) topic: Topic,
    pub(crate) partition: PartitionId,
    pub(crate) table: Arc<Table>,
    pub(crate) row: RowId,
    /// The committed offset in this partition of the consumer group that has the queue's name, if there is one.
    pub(crate) committed: Option<Offset>,
    /// The last known position of the queue's consumer group in this partition, if its committed offset has expired.
    pub(crate) expired: Option<Offset>,
    pub(crate) rules: Rules,
    pub(crate) changed: Arc<Notify>,
    pub(in crate::queue) death_alerts: Arc<DeathAlerts>,
}

/// A job that was delivered to a worker, or a run of jobs that a channel has [leased](super::lease).
pub(crate) struct Taken {
    /// The job's record. A lease has only its first offset here.
    pub(crate) record: JobRecord,
    /// The number of jobs.
    pub(crate) count: usize,
    /// The records of a lease, until its receiver has read them.
    pub(crate) run: Option<Records>,
    /// The job's delivery count, including this delivery. The count also distinguishes this delivery from other
    /// deliveries of the same job.
    pub(crate) delivery: u32,
    /// The broker's uptime at the delivery.
    pub(crate) since: Duration,
    /// Whether the job becomes a dead letter if this delivery fails, by the limit at the time of the delivery.
    pub(crate) is_last: bool,
    pub(crate) is_lease: bool,
    /// Used when the job is cancelled, or anything else happens to a job of a lease. Share consumers have none.
    pub(crate) cancellation: Option<StopHandle>,
}

impl Taken {
    pub(crate) fn id(&self) -> DeliveryId {
        let Self { count, delivery, since, is_last, is_lease, .. } = *self;
        DeliveryId { offset: self.record.offset(), count, delivery, since, is_last, is_lease }
    }

    /// Returns the size of the records.
    pub(crate) fn size(&self) -> usize {
        self.record.size() + self.run.as_ref().map_or(0, Records::size)
    }
}

/// Identifies one delivery of a job, or of a run of jobs, within a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DeliveryId {
    pub(crate) offset: Offset,
    /// The number of jobs. Only a lease has more than one.
    pub(crate) count: usize,
    pub(crate) delivery: u32,
    /// The broker's uptime at the delivery.
    pub(crate) since: Duration,
    pub(crate) is_last: bool,
    pub(crate) is_lease: bool,
}

impl DeliveryId {
    pub(crate) fn offsets(self) -> Range<Offset> {
        self.offset..self.offset + self.count as u64
    }

    /// Returns the delivery of each job.
    pub(crate) fn jobs(self) -> impl Iterator<Item = Self> {
        self.offsets().map(move |offset| Self { offset, count: 1, ..self })
    }

    /// Returns whether the delivery of `job` is a part of this one.
    pub(crate) fn includes(self, job: Self) -> bool {
        self.offsets().contains(&job.offset) && (self.delivery, self.since) == (job.delivery, job.since)
    }
}

/// Returns whether the job of `record` has an ID that an ack frees. Death frees every ID.
pub(crate) fn frees_id(record: &JobRecord) -> bool {
    record.may_have_headers() && JobHeaders::parse(&record.view()).is_ok_and(|options| options.until_finished)
}

impl QueuePartition {
    /// Opens one partition of a queue, resuming from its stored acks and delivery counts and from the committed offset
    /// of the queue's consumer group.
    pub(crate) fn open(spec: QueuePartitionSpec) -> Result<Self> {
        let QueuePartitionSpec {
            queue,
            topic,
            partition,
            table,
            row,
            committed,
            expired,
            rules,
            changed,
            death_alerts,
        } = spec;
        let partition = Arc::clone(topic.partition(partition)?);
        // These jobs must not run again, because retention no longer keeps their records. If the append fails, they are
        // given up later, without an alert.
        let finished = table.read(|state| {
            let passed = state.at(row).parked.iter().take_while(|job| job.offset < committed.unwrap_or(0));
            Vec::from_iter(
                passed.filter(|job| job.has_lost_its_ack(committed)).map(|job| StateUpdate::Unparked(job.offset)),
            )
        });
        if !finished.is_empty() {
            let _ = table.append(row, &finished);
        }
        let start = partition.log().start();
        let mut saved = table.saved(row);
        // A new queue has missed nothing.
        let was = committed.or(expired).or((saved.base() > 0).then_some(0)).map_or(start, |was| was.max(saved.base()));
        let deleted = partition.transactions().skip_released(was)..start;
        let (mut missed, gone) = table.read(|state| {
            let parked = state.at(row).parked.iter_from(deleted.start).take_while(|job| job.offset < deleted.end);
            let gone = parked.filter(|job| job.copy().is_none()).map(|job| StateUpdate::Unparked(job.offset));
            (state.at(row).unparked_in(&deleted), Vec::from_iter(gone))
        });
        // If the append fails, these jobs are reported when they are due.
        if !gone.is_empty() && table.append(row, &gone).is_ok() {
            missed += gone.len() as u64;
        }
        // A backup trusts only this state, not the commit. If the append fails, more jobs run again after a restore.
        if let Some(committed) = committed.filter(|at| *at > saved.base() && table.changelog().is_spread()) {
            let _ = table.append(row, &[StateUpdate::Base(committed)]);
        }
        saved.add(&StateUpdate::Base(committed.unwrap_or(0).max(start)));
        // A power failure may have lost acks that the commit has passed.
        table.advance_to(row, committed.unwrap_or(0));
        let mut state = State::new(saved, u32::MAX);
        if let Some(grace) = takeover_grace(topic.context()) {
            // A standalone broker has seen the end of every worker, except for those of its last run.
            let restart = topic.context().first_remote_worker.get().filter(|_| !topic.context().knowledge.is_of_node());
            let now = topic.context().clock.uptime();
            let until = restart.unwrap_or(&now).saturating_add(grace);
            if until > now {
                state.reserve_interrupted(until);
            }
        }
        // After a crash of the process, IDs may be only in the page cache.
        let has_ids = table.read(|state| state.ids(row).len() > 0);
        let unsynced_ids = has_ids.then(|| (state.first_unfinished(), table.changelog().end()));
        let mut reader = Reader::new(topic.context(), Arc::clone(&partition), state.next());
        reader.set_read_committed(topic.context(), rules.is_read_committed());
        let clock = topic.context().clock.clone();
        let (parking, scanned, is_paused) = table.read(|stored| {
            let parking = Parking::restore(stored.at(row), &clock, rules.max_in_flight() == 1, rules.is_channel());
            (parking, stored.at(row).scanned.max(state.next()), stored.is_paused(&queue))
        });
        let opened = Self {
            reader: Mutex::new(reader),
            scanner: Mutex::new((
                Reader::new(topic.context(), Arc::clone(&partition), scanned).uncounted(),
                Duration::ZERO,
            )),
            loader: Mutex::new(Loader::new(topic.context(), &partition)),
            jobs: Watched::new(Jobs {
                state,
                rules,
                progress: Progress::new(committed, unsynced_ids),
                read_bytes: 0,
                parking,
                scanned,
                scanned_at: Timestamp(i64::MIN),
                is_closed: false,
                has_reported_full: false,
                has_reported_state_limit: false,
                is_abandoned: false,
                is_withheld: false,
                overruled: Overruled::default(),
                has_had_consumer: false,
                is_paused,
                state_limit: topic.context().queue_state_limit,
            }),
            committing: Mutex::new(()),
            pending_acks: PendingAcks::default(),
            acked_in_place: Counter::new(),
            skipped: Counter::new(),
            duplicates: Counter::new(),
            _rows: table.pin(&queue),
            queue,
            topic,
            partition,
            table,
            row,
            clock,
            changed,
            death_alerts,
        };
        opened.apply_rules(&mut opened.jobs.lock());
        opened.report_skip(deleted, missed, DELETED);
        Ok(opened)
    }

    pub(crate) fn rules(&self) -> Rules {
        self.jobs.lock().rules.clone()
    }

    /// Replaces the partition's settings, unless that would replace those of workers with those of a share group.
    ///
    /// A change to `read_committed` forgets the loaded jobs if any of them belongs to a transaction, because that may
    /// be open or aborted. They are read again with their delivery counts, and share consumers lose their locks.
    pub(crate) fn set_rules(&self, rules: &Rules) {
        let is_kept = |jobs: &Jobs| match (&jobs.rules, rules) {
            (_, Rules::Workers { .. }) => false,
            (Rules::Workers { .. }, Rules::Share { .. }) => true,
            (
                Rules::Share { max_in_flight, delivery_limit, is_read_committed },
                Rules::Share { max_in_flight: locks, delivery_limit: limit, is_read_committed: isolation },
            ) => (max_in_flight, delivery_limit, is_read_committed) == (locks, limit, isolation),
        };
        if is_kept(&self.jobs.lock()) {
            return;
        }
        let mut reader = self.reader.lock();
        let mut jobs = self.jobs.lock();
        // Check again, because workers may have opened the queue while no lock was held.
        if is_kept(&jobs) {
            return;
        }
        if rules.is_read_committed()
            && !jobs.rules.is_read_committed()
            && (reader.is_inside_transactional_batch() || jobs.state.has_transactional())
        {
            self.forget_jobs(&mut reader, &mut jobs);
        }
        reader.set_read_committed(self.topic.context(), rules.is_read_committed());
        if jobs.rules.is_channel() && !rules.is_channel() {
            // The window and the scanner have passed records without applying their options.
            self.apply_pending_acks(&mut jobs);
            if jobs.state.ready_len() == jobs.state.len() {
                self.forget_jobs(&mut reader, &mut jobs);
                reader.set_read_committed(self.topic.context(), rules.is_read_committed());
            }
            jobs.scanned = self.read_row(|row| row.scanned).max(jobs.state.next());
        }
        jobs.rules = rules.clone();
        self.apply_rules(&mut jobs);
    }

    /// Applies the partition's settings to the jobs that are in memory.
    fn apply_rules(&self, jobs: &mut Jobs) {
        let is_channel = jobs.rules.is_channel();
        jobs.parking.schedule.is_by_offset = is_channel;
        jobs.state.set_channel(is_channel);
        jobs.parking.lacks_letter_topic = jobs.rules.dead_letters().is_none();
        if jobs.parking.lacks_letter_topic {
            self.set_dead_aside(jobs);
        }
        match &jobs.rules {
            Rules::Workers { dead_letters, .. } => {
                let limit = dead_letters.as_ref().map(|(max, _)| *max);
                jobs.state.set_worker_limit(limit);
                let (now, wall) = (self.clock.uptime(), self.clock.now());
                self.table
                    .note_limit(self.row, limit, |offset, parked| jobs.state.reserved_until(offset, parked, now, wall));
            }
            Rules::Share { delivery_limit, .. } => {
                jobs.state.set_share_limit(*delivery_limit);
                self.table.note_limit(self.row, None, |_, _| None);
            }
        }
        jobs.parking.keeps_order = jobs.max_in_flight() == 1;
    }

    /// Drops the jobs that are in memory. They would be read again from the log and the stored state.
    fn forget_jobs(&self, reader: &mut Reader, jobs: &mut Jobs) {
        let mut saved = self.table.saved(self.row);
        saved.add(&StateUpdate::Base(jobs.state.first_unfinished()));
        let Jobs { state, parking, .. } = jobs;
        let loaded = |row: &Row| Vec::from_iter(state.loaded_in(0..Offset::MAX).filter_map(|at| row.parked.get(at)));
        self.read_row(loaded).iter().for_each(|job| parking.unload(job));
        jobs.state = State::new(saved, u32::MAX);
        *reader = Reader::new(self.topic.context(), Arc::clone(&self.partition), jobs.state.next());
    }

    /// Drops every record of a topic that is deleted or closed, because each keeps its segment mapped.
    pub(in crate::queue) fn release_records(&self) {
        self.loader.lock().clear();
        self.scanner.lock().0 = Reader::new(self.topic.context(), Arc::clone(&self.partition), 0).uncounted();
        let mut reader = self.reader.lock();
        let mut jobs = self.jobs.lock();
        self.forget_jobs(&mut reader, &mut jobs);
    }

    /// Adds `count` to the metric of jobs that will never be delivered, and raises an alert for them. `offsets` is the
    /// deleted or corrupt range that held those jobs.
    pub(in crate::queue) fn report_skip(&self, offsets: Range<Offset>, count: u64, reason: &'static str) {
        if count > 0 {
            self.skipped.add(count);
            let group = self.queue.clone();
            let partition = self.partition.name().clone();
            self.topic.context().alerts.raise(Alert::RecordsSkipped { group, partition, offsets, count, reason });
        }
    }

    /// Adds `count` to that metric without an alert, because the user has asked for dropping them.
    pub(crate) fn count_skipped(&self, count: u64) {
        self.skipped.add(count);
    }

    /// Calls `read` with the partition's stored state.
    pub(in crate::queue) fn read_row<R>(&self, read: impl FnOnce(&Row) -> R) -> R {
        self.table.read(|state| read(state.at(self.row)))
    }

    /// Returns how many jobs were never delivered because retention deleted them or they were corrupt.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.value()
    }

    pub(crate) fn topic(&self) -> &Topic {
        &self.topic
    }

    /// Returns the topic's partition, which has the records.
    pub(crate) fn source(&self) -> &Arc<Partition> {
        &self.partition
    }

    pub(crate) fn name(&self) -> &TopicPartition {
        self.partition.name()
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        self.partition.log()
    }

    /// Returns whether the partition's number of unfinished jobs has reached `max_in_flight`.
    pub(crate) fn is_full(&self) -> bool {
        self.jobs.lock().room() == 0
    }

    /// Locks `jobs`, and applies the pending acks and the visibility timeouts and retry delays that have ended. Returns the lock
    /// guard and the broker's current uptime.
    pub(in crate::queue) fn lock_and_tick(&self) -> (Guard<'_, Jobs>, Duration) {
        let mut jobs = self.jobs.lock();
        self.apply_pending_acks(&mut jobs);
        let now = jobs.tick(&self.clock);
        (jobs, now)
    }

    /// Blocks until the records before `end` are durable. Call this before anything about their jobs is stored, because a power
    /// cut gives the offsets of lost records to new ones. Only a channel with [`Acks::Appended`](crate::Acks::Appended) reads such records.
    ///
    /// # Errors
    /// Any error from the fsync.
    pub(super) fn sync_records(&self, end: Offset) -> Result<()> {
        if end <= self.log().durable_end() || seeded_bug!("queue_stores_before_its_records") {
            return Ok(());
        }
        self.log().sync_to(end.min(self.log().end()))
    }

    /// Removes the jobs at `offsets`, which are in the window or parked, after storing that they are finished. A job
    /// that was lost has no `outcome`. Returns the offset up to which the queue's state topic must be fsynced, which is 0 if there are none.
    ///
    /// # Errors
    /// Any error from the append. No job is removed then.
    pub(in crate::queue) fn finish(
        &self,
        jobs: &mut Jobs,
        offsets: &[Offset],
        outcome: Option<JobOutcome>,
    ) -> Result<Offset> {
        self.finish_with(jobs, offsets, outcome, &[])
    }

    /// Finishes jobs like [`finish`](Self::finish), and stores `others` with them.
    pub(in crate::queue) fn finish_with(
        &self,
        jobs: &mut Jobs,
        offsets: &[Offset],
        outcome: Option<JobOutcome>,
        others: &[(RowId, StateUpdate)],
    ) -> Result<Offset> {
        self.sync_records(offsets.iter().max().map_or(0, |last| last + 1))?;
        let scheduled = self.scheduled(jobs, offsets);
        let updates = jobs.finishing(offsets, outcome.map(|outcome| self.ending(outcome)));
        let end = match (offsets, others) {
            ([], _) => 0,
            (_, []) => self.table.append(self.row, &updates)?,
            _ => self
                .table
                .update_rows(|_| updates.into_iter().map(|it| (self.row, it)).chain(others.to_vec()).collect())?,
        };
        // Jobs before the commit count as finished. A power cut must not keep that commit and lose the reason.
        if let (Some(JobOutcome::Cancelled), Some(first)) = (outcome, offsets.iter().min())
            && !seeded_bug!("queue_commits_before_cancel")
        {
            jobs.progress.hold_for_end(*first, end);
        }
        jobs.remove_finished(offsets, &scheduled);
        Ok(end)
    }

    /// Returns `outcome` with the current time.
    pub(in crate::queue) fn ending(&self, outcome: JobOutcome) -> Ending {
        Ending::new(outcome, self.clock.now())
    }

    /// Returns the entries of the parked jobs among `offsets` that are not in the window.
    pub(in crate::queue) fn scheduled(&self, jobs: &Jobs, offsets: &[Offset]) -> Vec<ParkedJob> {
        let outside = jobs.state.runs(offsets).map(|run| run.start).filter(|offset| !jobs.state.contains(*offset));
        outside.filter_map(|offset| self.read_row(|row| row.parked.get(offset))).collect()
    }

    /// Returns the ID of the job of `record`, if it has one.
    pub(in crate::queue) fn claim_of(&self, record: &JobRecord) -> Option<Claim> {
        JobHeaders::parse(&record.view()).ok()?.claim(self.topic.id(), &record.view())
    }

    pub(crate) fn expired(&self, offset: Offset) -> Error {
        Error::DeliveryExpired { queue: self.queue.clone(), partition: self.partition.name().clone(), offset }
    }
}

impl Jobs {
    /// Applies the visibility timeouts and retry delays that have ended, and returns the broker's uptime.
    pub(super) fn tick(&mut self, clock: &Clock) -> Duration {
        let now = clock.uptime();
        self.state.tick(now);
        self.parking.tick(now, clock);
        now
    }

    /// Returns the uptime of the next round of copying, if there is anything to copy.
    pub(super) fn next_copy(&self) -> Option<Duration> {
        self.parking.next_copy().into_iter().chain(self.next_long_run()).min()
    }

    pub(in crate::queue) fn max_in_flight(&self) -> usize {
        self.rules.max_in_flight()
    }

    /// Returns the offsets of the dead jobs that have no letter yet.
    pub(in crate::queue) fn dead(&self) -> Vec<Offset> {
        self.state.dead().chain(self.parking.failed().iter().flatten()).collect()
    }

    /// Returns whether the ready jobs that were read in the order of the log exceed `bytes`. The calls of one take share `enough_at`,
    /// so that only the first has to add up those jobs.
    pub(super) fn has_read(&self, bytes: usize, enough_at: &mut Option<u64>) -> bool {
        let is_counted = |offset| self.state.is_in_order(offset) && !self.state.suspects().contains(&offset);
        let ready = self.state.ready_runs().filter(|run| is_counted(run.last()));
        let missing =
            || (bytes as u64).saturating_add(1).saturating_sub(ready.map(|run| run.records.size() as u64).sum());
        self.read_bytes >= *enough_at.get_or_insert_with(|| self.read_bytes.saturating_add(missing()))
            && self.state.has_ready(1)
    }

    /// Returns how many more jobs may be read from the log before `max_in_flight` is reached.
    pub(in crate::queue) fn room(&self) -> usize {
        if self.is_at_state_limit() {
            return 0;
        }
        self.max_in_flight().saturating_sub(self.state.len() + self.blocking_retries())
    }

    /// Returns whether no more jobs may be read. During an outage, every job that is read fails and is parked.
    pub(super) fn is_at_state_limit(&self) -> bool {
        self.parking.schedule.retry_len() + self.parking.failed().len() as usize >= self.state_limit
    }

    /// Returns how many more jobs may be delivered. Ready jobs do not count, so a parked job can overtake a full window.
    pub(in crate::queue) fn deliverable(&self) -> usize {
        self.max_in_flight().saturating_sub(self.state.len() - self.state.ready_len() + self.blocking_retries())
    }

    /// Returns 1 if a parked retry takes up a window of one job, which keeps the partition's order.
    fn blocking_retries(&self) -> usize {
        usize::from(self.max_in_flight() == 1 && self.parking.schedule.first_retry().is_some())
    }

    pub(super) fn next_tick(&self, now: Duration, clock: &Clock) -> Option<Duration> {
        [self.state.next_tick(), self.parking.next_tick(now, clock), self.next_long_run()].into_iter().flatten().min()
    }

    /// Returns the uptime at which the oldest job has to be parked, if it keeps running and others have overtaken it.
    pub(super) fn next_long_run(&self) -> Option<Duration> {
        let (_, since) = self.state.overtaken(LONG_RUN_BYTES).next()?;
        Some(since.saturating_add(LONG_RUN).max(self.parking.copy_at()))
    }

    /// Returns whether the delivery `id` still holds its job at the uptime `now`.
    pub(in crate::queue) fn holds(&self, id: DeliveryId, now: Duration) -> bool {
        self.state.is_held(id.offset, id.delivery, id.since, now)
    }
}

impl Idle for Jobs {
    fn idle_position(&self) -> Option<IdlePosition> {
        let next = self.state.next();
        if !self.parking.is_empty() || self.progress.first_held().is_some() || self.scanned < next {
            return None;
        }
        if self.state.len() == 0 && self.scanned == next {
            return (self.progress.committed() >= Some(next)).then_some(IdlePosition { end: next, has_backlog: false });
        }
        let are_ready = self.state.ready_len() == self.state.len() && self.state.suspects().is_empty();
        let are_plain = self.state.next_tick().is_none() && self.state.loaded_in(0..Offset::MAX).next().is_none();
        let only_wait = are_ready && are_plain && !self.is_abandoned && !self.rules.is_channel();
        only_wait.then_some(IdlePosition { end: self.scanned, has_backlog: true })
    }
}

/// Whether a take may wait for an fsync. An async take must not, and sees only the records that are already durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Blocking {
    Allowed,
    Forbidden,
}
