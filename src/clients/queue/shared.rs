//! The state behind all in-process handles of one queue. Its work runs on the threads of the workers that call it.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::partition::Partition;
use crate::broker::partition::linger::PendingBatch;
use crate::clients::queue::backoff::Backoff;
use crate::clients::queue::dead_letter::DeadLetters;
use crate::clients::queue::open_queue::OpenQueue;
use crate::clients::queue::partition::{Acked, Blocking, CommitPolicy, DeliveryId, QueuePartition, Taken};
use crate::clients::queue::state_machine::{Reason, RetryOutcome};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicName};
use crate::log::Log;
use crate::log::sync_many::sync_all;
use crate::log::until_durable::until_marked_open;
use crate::platform::blocking::unblock;
use crate::platform::cooperative::{cooperate_if, has_waker};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicUsize, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::platform::worker::Worker;
use crate::ring::Notify;

/// Extra time that the queue's background timer waits before it moves a failed job to the dead-letter topic. It gives a
/// worker that calls `take` the chance to move the job first.
const TIMER_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of dead letters that one call of `write_due_dead_letters` writes per partition.
const DEAD_LETTERS_PER_PASS: usize = 16;

/// The settings of a queue. All handles of one queue must use equal settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Settings {
    pub(crate) topics: Vec<TopicName>,
    pub(crate) dead_letter: Option<TopicName>,
    /// The delivery limit, or `None` for unlimited deliveries.
    pub(crate) max_deliveries: Option<u32>,
    pub(crate) visibility_timeout: Duration,
    pub(crate) backoff: Backoff,
    pub(crate) ack_acks: Acks,
    pub(crate) max_in_flight: usize,
}

/// The state of one open queue, shared by all its handles and deliveries.
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) queue: Arc<OpenQueue>,
    /// The partitions that the workers read. Share consumers may have opened more.
    pub(crate) partitions: Vec<Arc<QueuePartition>>,
    dead: Option<Arc<DeadLetters>>,
    /// Round-robin counter that selects the partition to read first.
    next_partition: AtomicUsize,
    /// The earliest time at which a timer is scheduled to wake tasks waiting in `take_async`. No other lock is taken
    /// while this one is held.
    wake_at: Mutex<Option<Duration>>,
    /// The background timer that writes dead letters while no worker calls `take`. Its thread is started only once a
    /// job has reached its last allowed delivery or is waiting to be dead-lettered.
    timer: Worker<Weak<Shared>>,
    /// The time at which `timer` fires next, as broker uptime. No other lock is taken while this one is held.
    timer_at: Mutex<Option<Duration>>,
    /// Set once a take has prepared the queue's state topic for appends.
    is_prepared: Arc<OnceLock<()>>,
}

/// A delivered job, with the index of its queue partition.
pub(crate) struct Job {
    pub(crate) partition_index: usize,
    pub(crate) taken: Taken,
}

/// Identifies one delivery within a queue: the partition's index and the delivery ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DeliveryRef {
    pub(crate) partition_index: usize,
    pub(crate) delivery_id: DeliveryId,
}

impl Shared {
    pub(crate) fn new(
        settings: Settings,
        queue: Arc<OpenQueue>,
        partitions: Vec<Arc<QueuePartition>>,
        dead: Option<Arc<DeadLetters>>,
    ) -> Self {
        Self {
            settings,
            queue,
            partitions,
            dead,
            next_partition: AtomicUsize::new(0),
            wake_at: Mutex::new(None),
            timer: Worker::new("headwater-queue", |this: Weak<Self>| this.upgrade().iter().for_each(Self::on_timer)),
            timer_at: Mutex::new(None),
            is_prepared: Arc::default(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.queue.membership.group()
    }

    fn clock(&self) -> &Clock {
        &self.queue.context.clock
    }

    /// Delivers up to `max` jobs that are ready now, after writing any failed jobs to the dead-letter topic. An error
    /// from reading one partition, or from that write, is returned only if no job can be delivered.
    pub(crate) fn take_now(self: &Arc<Self>, max: usize) -> Result<Vec<Job>> {
        self.queue.context.check_open()?;
        let jobs = self.deliver(max, self.write_due_dead_letters().err(), Blocking::Allowed);
        if jobs.as_ref().is_ok_and(|jobs| !jobs.is_empty()) {
            self.is_prepared.get_or_init(|| ());
        }
        // Compacting here also covers acks and retries, because each one follows a take.
        self.queue.table.compact_if_needed();
        jobs
    }

    /// Delivers jobs like [`take_now`](Self::take_now), but leaves the steps that wait for an fsync to the blocking pool.
    /// It takes the jobs after its last await, so it is cancel-safe.
    pub(crate) async fn take_now_async(self: &Arc<Self>, max: usize) -> Result<Vec<Job>> {
        self.queue.context.check_open()?;
        until_marked_open(self.queue.table.changelog().log(), &self.is_prepared).await;
        let now = self.clock().uptime();
        let has_dead_letters = self.partitions.iter().any(|line| line.next_dead_letter().is_some_and(|at| at <= now));
        let mut problem = None;
        if has_dead_letters || self.queue.table.needs_compaction() {
            let this = Arc::clone(self);
            let maintain = move || {
                this.queue.table.compact_if_needed();
                this.write_due_dead_letters().err()
            };
            problem = unblock(self.allows_threads() && has_waker().await, maintain).await;
        }
        self.deliver(max, problem, Blocking::Forbidden)
    }

    pub(crate) fn allows_threads(&self) -> bool {
        self.queue.context.fs.allows_threads()
    }

    /// Delivers up to `max` ready jobs. If there are none, returns `problem` or else the first error.
    fn deliver(self: &Arc<Self>, max: usize, mut problem: Option<Error>, blocking: Blocking) -> Result<Vec<Job>> {
        let mut jobs = Vec::new();
        // Relaxed: the counter only affects fairness.
        let turn = self.next_partition.fetch_add(1, Ordering::Relaxed);
        let mut may_share_sync = self.partitions.len() > 1 && blocking == Blocking::Allowed;
        for at in 0..self.partitions.len() {
            let line = (turn.wrapping_add(at)) % self.partitions.len();
            if may_share_sync && self.partitions[line].to_be_synced().is_some() {
                // This call has to wait for an fsync, so it makes that one serve all partitions. `take` reports a
                // partition that has failed.
                may_share_sync = false;
                sync_all(&self.to_be_synced());
            }
            match self.partitions[line].take(max - jobs.len(), self.settings.visibility_timeout, blocking) {
                Ok(taken) => jobs.extend(taken.into_iter().map(|taken| Job { partition_index: line, taken })),
                Err(error) => problem = problem.or(Some(error)),
            }
            if jobs.len() >= max {
                break;
            }
        }
        if jobs.is_empty() && blocking == Blocking::Allowed {
            // Also write the dead letters that became due during this call.
            problem = problem.or(self.write_due_dead_letters().err());
        }
        if problem.is_some() || jobs.iter().any(|job| self.is_last(job.taken.delivery)) {
            self.set_timer();
        }
        self.queue.counters.delivered.add(jobs.len() as u64);
        match problem {
            Some(error) if jobs.is_empty() => Err(error),
            _ => Ok(jobs),
        }
    }

    /// Returns the logs that must be fsynced before their next jobs can be delivered, each with its end offset.
    pub(crate) fn to_be_synced(&self) -> Vec<(&Arc<Log>, Offset)> {
        self.partitions.iter().filter_map(|line| line.to_be_synced()).collect()
    }

    /// Returns whether a job is dead-lettered if its delivery with this number fails.
    pub(crate) fn is_last(&self, delivery: u32) -> bool {
        self.settings.max_deliveries.is_some_and(|max| delivery >= max)
    }

    /// Sets the background timer for the earliest time at which a job may have to be dead-lettered, for example because
    /// its last allowed delivery times out. The dead letter is then written even if no worker calls `take`.
    fn set_timer(self: &Arc<Self>) {
        if self.dead.is_none() || !self.queue.context.fs.allows_threads() || self.clock().is_manual() {
            return;
        }
        let Some(next) = self.partitions.iter().filter_map(|line| line.next_dead_letter()).min() else { return };
        let now = self.clock().uptime();
        let next = next.max(now).saturating_add(TIMER_DELAY);
        let (mut timer_at, due) = (self.timer_at.lock(), Deadline::after(next - now));
        // If no thread can be started, the next `take` writes the dead letter.
        if timer_at.is_none_or(|at| next < at) && self.timer.submit_at(due, Arc::downgrade(self)).is_ok() {
            *timer_at = Some(next);
        }
    }

    fn on_timer(self: &Arc<Self>) {
        // Otherwise an earlier deadline has replaced this one.
        let is_due = self.timer_at.lock().take_if(|at| *at <= self.clock().uptime()).is_some();
        if is_due && self.queue.context.check_open().is_ok() {
            // A failure is counted, and retried later.
            let _ = self.write_due_dead_letters();
            self.set_timer();
        }
    }

    /// Returns whether [`take_now`](Self::take_now) has work to do, or would fail because the broker is closed.
    pub(crate) fn has_work(&self) -> bool {
        self.queue.context.check_open().is_err() || self.partitions.iter().any(|line| line.has_work())
    }

    /// Returns the broker uptime at which the next visibility timeout or retry delay ends in any partition of the
    /// queue.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        self.partitions.iter().filter_map(|line| line.next_tick()).min()
    }

    /// Returns the time until the next visibility timeout or retry delay of any job in the queue ends.
    pub(crate) fn until_next_tick(&self) -> Option<Duration> {
        Some(self.next_tick()?.saturating_sub(self.clock().uptime()))
    }

    /// Returns the notifiers on which a worker waits for a job: one per partition for new records, and one for retried
    /// jobs and freed `max_in_flight` capacity.
    pub(crate) fn notifications(&self) -> Vec<&Notify> {
        let appended = self.partitions.iter().map(|line| line.partition().visibility_notify(Default::default()));
        appended.chain([&self.queue.changed]).collect()
    }

    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.partitions.iter().map(|line| Arc::clone(line.partition())).collect()
    }

    /// Returns the notifier that is signalled when a job is put back for redelivery, or a partition drops below
    /// `max_in_flight`.
    pub(crate) fn changed(&self) -> &Notify {
        &self.queue.changed
    }

    /// Schedules a timer that wakes the tasks waiting in `take_async` when the next visibility timeout or retry delay
    /// ends. Those tasks have no timer of their own.
    pub(crate) fn wake_at_next_tick(self: &Arc<Self>) {
        let Some(next) = self.next_tick() else { return };
        if !self.queue.context.fs.allows_threads() {
            return;
        }
        let mut wake_at = self.wake_at.lock();
        if wake_at.is_some_and(|at| at <= next) {
            return;
        }
        let due = Deadline::after(next.saturating_sub(self.clock().uptime()));
        let holder: Weak<dyn PendingBatch> = Arc::downgrade(&(Arc::clone(self) as Arc<dyn PendingBatch>));
        // If no thread can be started, the next notification wakes the task.
        if self.queue.context.linger_timer.submit_at(due, holder).is_ok() {
            *wake_at = Some(next);
        }
    }

    /// Writes one job's ack to the queue's changelog (its internal state topic) without an fsync. Returns the offset up
    /// to which the changelog must be fsynced to make the ack durable.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`], or any error from the changelog append.
    pub(crate) fn ack(
        &self,
        DeliveryRef { partition_index: line, delivery_id: answered }: DeliveryRef,
    ) -> Result<Offset> {
        let (end, expired) = self.ack_partition(line, &[answered])?;
        if !expired.is_empty() {
            return Err(self.partitions[line].expired(self.name(), answered.offset));
        }
        Ok(end)
    }

    /// Acks the deliveries in `answers`, which belong to the queue partition at index `line`, without an fsync. Returns
    /// the offset up to which the queue's state topic must be fsynced, and the deliveries that had timed out.
    pub(crate) fn ack_partition(&self, line: usize, answers: &[DeliveryId]) -> Result<(Offset, Vec<DeliveryId>)> {
        let line = &self.partitions[line];
        let Acked { end, expired, has_made_room, wants_commit } = line.ack(answers)?;
        self.queue.counters.acked.add((answers.len() - expired.len()) as u64);
        if wants_commit {
            line.commit(&self.queue.membership, CommitPolicy::AfterEnoughProgress);
        }
        if has_made_room {
            self.queue.changed.notify_all();
        }
        Ok((end, expired))
    }

    /// Blocks until the acks written to the queue's internal state topic before offset `end` are as durable as
    /// `ack_durability` requires.
    pub(crate) fn wait_for(&self, end: Offset) -> Result<()> {
        self.required_sync_offset(end).map_or(Ok(()), |end| self.queue.table.changelog().sync_to(end))
    }

    /// Waits asynchronously until the acks before offset `end` of the queue's state topic are as durable as
    /// `ack_durability` requires. This is the async form of [`wait_for`](Self::wait_for).
    pub(crate) async fn wait_for_async(&self, end: Offset) -> Result<()> {
        cooperate_if(self.allows_threads(), async {
            let Some(end) = self.required_sync_offset(end) else { return Ok(()) };
            self.queue.table.changelog().until_synced(end).await
        })
        .await
    }

    /// Returns the offset up to which the queue's internal state topic must be fsynced before an ack call may return,
    /// or `None` if the call need not wait. `end` is the offset just after the ack in that topic.
    fn required_sync_offset(&self, end: Offset) -> Option<Offset> {
        match self.settings.ack_acks {
            Acks::Synced | Acks::Replicated if !seeded_bug!("queue_acks_before_sync") => Some(end),
            _ => self.queue.table.changelog().backlog_before(end),
        }
    }

    /// Returns a job to the queue, for redelivery after `delay` or the queue's backoff. A job that has reached
    /// `max_deliveries` is dead-lettered immediately.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`], or any error from appending to the changelog or the dead-letter topic.
    pub(crate) fn retry(
        &self,
        DeliveryRef { partition_index: line, delivery_id: answered }: DeliveryRef,
        delay: Option<Duration>,
    ) -> Result<()> {
        let delay = delay.unwrap_or_else(|| self.backoff(answered.delivery));
        let fate = self.partitions[line].schedule_retry(answered, delay, Reason::Retried)?;
        self.queue.changed.notify_all();
        match fate {
            None => Err(self.partitions[line].expired(self.name(), answered.offset)),
            Some(RetryOutcome::Again) => Ok(()),
            Some(RetryOutcome::Exhausted) => {
                self.queue.write_dead_letter(&self.partitions[line], Some(answered.offset)).map(drop)
            }
        }
    }

    /// Schedules the retry of a job whose `Delivery` was dropped without an ack, retry or reject. Writes nothing to
    /// disk, because the delivery count was stored when the job was taken.
    pub(crate) fn drop_job(
        self: &Arc<Self>,
        DeliveryRef { partition_index: line, delivery_id: answered }: DeliveryRef,
    ) {
        // Apply the backoff, so that a job that makes workers panic does not keep them busy.
        let rested = self.partitions[line].schedule_retry(answered, self.backoff(answered.delivery), Reason::Dropped);
        debug_assert!(rested.is_ok(), "nothing is written when a job is dropped: {rested:?}");
        if self.is_last(answered.delivery) {
            self.set_timer();
        }
        self.queue.changed.notify_all();
    }

    fn backoff(&self, delivery: u32) -> Duration {
        self.settings.backoff.delay(delivery, self.queue.context.fs.random())
    }

    /// Moves a job to the dead-letter topic, and waits until the job's removal from the queue is as durable as
    /// `ack_durability` requires.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] without a dead-letter topic, [`Error::DeliveryExpired`], or any error from appending to
    /// the changelog or the dead-letter topic.
    pub(crate) fn reject(
        &self,
        DeliveryRef { partition_index: line, delivery_id: answered }: DeliveryRef,
    ) -> Result<()> {
        if self.dead.is_none() {
            let limit =
                "`reject` needs a dead-letter topic, so the job will be redelivered; set one on the queue".into();
            return Err(Error::InvalidConfig { setting: "dead_letter", value: "nothing".into(), limit });
        }
        let line = &self.partitions[line];
        if !line.reject(answered) {
            return Err(line.expired(self.name(), answered.offset));
        }
        // `None` means that another worker is already writing this dead letter.
        self.queue.write_dead_letter(line, Some(answered.offset))?.map_or(Ok(()), |end| self.wait_for(end))
    }

    pub(crate) fn extend(
        self: &Arc<Self>,
        DeliveryRef { partition_index: line, delivery_id: answered }: DeliveryRef,
        by: Duration,
    ) -> Result<()> {
        let line = &self.partitions[line];
        if !line.extend(answered, by) {
            return Err(line.expired(self.name(), answered.offset));
        }
        if self.is_last(answered.delivery) {
            self.set_timer();
        }
        // Waiters may be sleeping until a later deadline.
        self.queue.changed.notify_all();
        Ok(())
    }

    /// Writes failed jobs to the dead-letter topic, at most `DEAD_LETTERS_PER_PASS` per partition. Continues after a
    /// failed write, and returns the first error.
    fn write_due_dead_letters(&self) -> Result<()> {
        let mut problem = None;
        for line in &self.partitions {
            for _ in 0..DEAD_LETTERS_PER_PASS {
                match self.queue.write_dead_letter(line, None) {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(error) => problem = problem.or(Some(error)),
                }
            }
        }
        problem.map_or(Ok(()), Err)
    }

    /// Sends up to `max` dead letters back to their source topics.
    pub(crate) fn redrive(&self, max: u64) -> Result<u64> {
        self.queue.context.check_open()?;
        let Some(dead) = &self.dead else {
            let limit = "`redrive` needs a dead-letter topic; set one on the queue".into();
            return Err(Error::InvalidConfig { setting: "dead_letter", value: "nothing".into(), limit });
        };
        let sent = dead.redrive(max);
        self.queue.table.compact_if_needed();
        sent
    }
}

/// Lets the queue wake tasks waiting in `take_async` with the timer that producers use for `linger.ms`. That timer
/// calls back only through `PendingBatch`, so the queue implements the trait although it has no batch to send.
impl PendingBatch for Shared {
    fn submit_now(&self) {}

    fn submit_due(self: Arc<Self>) {
        *self.wake_at.lock() = None;
        self.queue.changed.notify_all();
    }
}
