//! The state behind the handles of one queue that have the same settings and identity. Its work runs on the threads of the workers that call it.

use std::future::poll_fn;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::TopicObserver;
use crate::common::config::{Acks, OpenMode, Start, TopicConfig, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::TopicId;
use crate::common::types::{Offset, TopicName};
use crate::log::Log;
use crate::log::sync_many::sync_all;
use crate::log::until_durable::until_marked_open;
use crate::platform::blocking::Threads;
use crate::platform::runtime_thread;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Clock;
use crate::platform::timer::{Timed, Timer};
use crate::platform::watchdog::Watchdog;
use crate::queue::active::{Lines, WorkerPartitions};
use crate::queue::backoff::Backoff;
use crate::queue::catch_up::Control;
use crate::queue::control::Redrive;
use crate::queue::open_queue::{Counters, OpenQueue};
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::dead_letter::DeadLetters;
use crate::queue::partition::intake::READ_WITHOUT_BLOCKING;
use crate::queue::partition::lease::{Return, Returned};
use crate::queue::partition::settle::Acked;
use crate::queue::partition::state::{Blocking, DeliveryId, QueuePartition, Rules, Taken};
use crate::queue::partition::state_machine::RetryOutcome;
use crate::queue::partition::take::{Budget, Recipient, by_priority};
use crate::queue::store::failure::Reason;
use crate::queue::store::offers::TakeId;
use crate::queue::suspects::{Isolation, Turn};
use crate::queue::unsynced_acks::UnsyncedAcks;
#[cfg(feature = "client")]
use crate::queue::wishes::DELIVERIES_DEFAULT;
use crate::queue::wishes::Wish;
use crate::ring::{Notify, SharedBackoff, Waiting};

/// Extra time that the queue's background timer waits before it moves a failed job to the dead-letter topic. It gives a
/// worker that calls `take` the chance to move the job first.
const TIMER_DELAY: Duration = Duration::from_millis(250);
/// The interval at which a node checks that it still has a queue whose jobs are running. Its workers may all be busy.
const LOSS_CHECK: Duration = Duration::from_secs(1);
/// The size of the jobs that one take returns at most, unless its first job is larger.
pub(crate) const TAKE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of dead letters that one call of `write_due_dead_letters` writes per partition.
const DEAD_LETTERS_PER_PASS: usize = 16;

/// The settings of a queue's handle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Settings {
    pub(crate) topics: Vec<TopicName>,
    pub(crate) dead_letter: Option<TopicName>,
    /// This and `max_in_flight` are `None` unless the handle has set them.
    pub(crate) max_deliveries: Option<u32>,
    pub(crate) visibility_timeout: Duration,
    pub(crate) backoff: Backoff,
    pub(crate) ack_acks: Acks,
    pub(crate) max_in_flight: Option<usize>,
    /// Whether the handle is a channel's.
    pub(crate) is_channel: bool,
    /// The number of jobs whose acks may still have to become durable when their calls have returned.
    pub(crate) unsynced_acks_max: Option<usize>,
}

impl Settings {
    /// Returns the delivery limit of a handle that takes jobs, or `None` for unlimited deliveries.
    #[cfg(feature = "client")]
    pub(crate) fn delivery_limit(&self) -> Option<u32> {
        self.dead_letter.as_ref().map(|_| self.max_deliveries.unwrap_or(DELIVERIES_DEFAULT))
    }
}

/// What one take asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Want {
    pub(crate) max: usize,
    /// The time for which the jobs are held.
    pub(crate) lock: Duration,
    /// Set by a channel, which gets [leases](crate::queue::partition::lease) where the broker has them: the number of further jobs
    /// that those may have.
    pub(crate) ahead: Option<usize>,
    /// Set by the session of another process.
    pub(crate) take: Option<TakeId>,
}

impl Want {
    pub(crate) fn jobs(max: usize, lock: Duration) -> Self {
        Self { max, lock, ahead: None, take: None }
    }

    /// Returns the budget for these jobs, if they may have `bytes`.
    pub(crate) fn budget(&self, bytes: usize) -> Budget {
        Budget::of_worker(self.max.saturating_add(self.ahead.unwrap_or(0)), bytes)
    }
}

/// The state that the equal handles of an open queue share with their deliveries.
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) queue: Arc<OpenQueue>,
    /// The identity that has opened the first of the handles.
    pub(crate) caller: Caller,
    wish: Arc<Wish>,
    /// The rules with which the handles open partitions.
    rules: Rules,
    /// The version of the queue's wishes for which a take has last checked the rules.
    checked_wishes: AtomicU64,
    /// The partitions that the workers read. Share consumers may have opened more.
    pub(super) partitions: WorkerPartitions,
    /// The turn of suspects in this process.
    pub(crate) isolation: Arc<Isolation>,
    /// The background timer that writes dead letters and moves waiting jobs while no worker calls `take`. Its thread is
    /// started only once there is such work.
    timer: Arc<Timer>,
    background: Arc<Background>,
    cleanup: Arc<Cleanup>,
    waker: Arc<WakeTasks>,
    /// Decides how long an idle taker spins before it parks.
    pub(super) idle_backoff: SharedBackoff,
    pub(super) watchdog: Arc<Watchdog>,
    /// Each handle in this process has a clone. The sessions of remote handles have none.
    pub(super) handles: Arc<()>,
    /// Set once a take has prepared the queue's state topic for appends.
    is_prepared: Arc<OnceLock<()>>,
    pub(super) unsynced_acks: Option<UnsyncedAcks>,
}

/// Gives the defaults of one handle or session a say in the queue's rules, from its first take until it is dropped.
#[derive(Default)]
pub(crate) struct Taker(OnceLock<Arc<Shared>>);

impl Taker {
    pub(crate) fn note_take(&self, shared: &Arc<Shared>) {
        self.0.get_or_init(|| {
            shared.wish.takers.fetch_add(1, Ordering::Relaxed); // Relaxed: see `Wish::takes`.
            shared.queue.wishes.note_change();
            Arc::clone(shared)
        });
    }
}

impl Drop for Taker {
    fn drop(&mut self) {
        // Relaxed: see `Wish::takes`.
        if let Some(shared) = self.0.get().filter(|shared| shared.wish.takers.fetch_sub(1, Ordering::Relaxed) == 1) {
            shared.queue.wishes.note_change();
            shared.queue.changed.notify_all();
        }
    }
}

/// A delivered job, with its partition.
pub(crate) struct Job {
    pub(crate) partition: Arc<QueuePartition>,
    pub(crate) taken: Taken,
}

/// The timer target that wakes the tasks in `take_async`, which have no timers of their own.
struct WakeTasks(Arc<Notify>);

impl Timed for WakeTasks {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.0.notify_all();
        None
    }
}

/// The timer target that writes dead letters and moves waiting jobs. It holds its lock while it works, and loses the
/// queue when the last handle is dropped. So it cannot keep a queue, or the broker's directory, open behind the user's back.
struct Background(Mutex<Option<Arc<OpenQueue>>>);

impl Timed for Background {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let queue = self.0.lock();
        let queue = queue.as_ref().filter(|queue| queue.context.check_open().is_ok())?;
        if queue.is_lost() {
            queue.give_up();
            return None;
        }
        let partitions = queue.partitions();
        // A failure is counted, and retried later.
        let _ = write_due_dead_letters(queue, &partitions);
        queue.maintain(&partitions, true);
        next_timer(queue, &partitions)
    }
}

/// The timer target that releases the records of deleted topics and of a closed broker while no worker calls `take`. Like
/// [`Background`], it holds its lock while it works, and loses the partitions when the last handle is dropped.
struct Cleanup {
    this: Weak<Self>,
    /// No other lock is taken while this one is held.
    topics: Mutex<Vec<TopicId>>,
    timer: Arc<Timer>,
    partitions: Mutex<Lines>,
    counters: Arc<Counters>,
}

impl TopicObserver for Cleanup {
    fn on_topic_ended(&self, id: TopicId) {
        if let Some(this) = self.this.upgrade().filter(|_| self.topics.lock().contains(&id)) {
            self.timer.at(Duration::ZERO, &this);
        }
    }
}

impl Timed for Cleanup {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let partitions = self.partitions.lock();
        partitions
            .iter()
            .filter(|partition| partition.topic().check_open().is_err())
            .for_each(|partition| self.release(partition));
        None
    }
}

impl Cleanup {
    fn release(&self, partition: &QueuePartition) {
        let signals = partition.jobs.lock().abandon();
        partition.close_pending_acks();
        partition.release_records();
        signals.iter().for_each(|signal| signal.stop());
        self.counters.revocations.add(1);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        runtime_thread::blocking(|| {
            // The timer ends here, and the queue may stay open for other handles.
            if self.settings.is_channel {
                self.partitions().iter().for_each(|partition| partition.flush_pending_acks());
            }
            *self.cleanup.partitions.lock() = Lines::default();
            self.timer.stop();
            self.background.0.lock().take();
            self.queue.wishes.remove(&self.wish);
            self.queue.changed.notify_all();
        });
    }
}

impl Shared {
    /// Opens the partitions of `topics` for workers with these `rules`.
    ///
    /// # Errors
    /// As [`OpenQueue::open_topics`].
    pub(crate) fn open(
        settings: Settings,
        queue: Arc<OpenQueue>,
        topics: &[Topic],
        wish: Wish,
        rules: Rules,
        isolation: Arc<Isolation>,
        caller: Caller,
    ) -> Result<Self> {
        let wish = Arc::new(wish);
        queue.wishes.add(&wish);
        let queue_partitions =
            queue.open_topics(topics, &rules, Start::Earliest).inspect_err(|_| queue.wishes.remove(&wish))?;
        let timer = Arc::new(queue.context.timers.create("headwater-queue", &queue.context.clock));
        let queue_partitions = Lines::from(queue_partitions);
        let cleanup = Arc::new_cyclic(|this| Cleanup {
            this: Weak::clone(this),
            topics: Mutex::new(topics.iter().map(Topic::id).collect()),
            timer: Arc::clone(&timer),
            partitions: Mutex::new(Arc::clone(&queue_partitions)),
            counters: Arc::clone(&queue.counters),
        });
        queue.registry.observe(Arc::<Cleanup>::downgrade(&cleanup));
        let changed = Arc::clone(&queue.changed);
        Ok(Self {
            partitions: WorkerPartitions::new(queue_partitions),
            isolation,
            timer,
            cleanup,
            background: Arc::new(Background(Mutex::new(Some(Arc::clone(&queue))))),
            waker: Arc::new(WakeTasks(Arc::clone(&queue.changed))),
            idle_backoff: SharedBackoff::default(),
            watchdog: Watchdog::new(&queue.context.wake_timer, move || changed.notify_all()),
            handles: Arc::default(),
            is_prepared: Arc::default(),
            // In this process, an ack with `Appended` waits for nothing anyway.
            unsynced_acks: settings
                .unsynced_acks_max
                .filter(|_| settings.ack_acks != Acks::Appended)
                .map(UnsyncedAcks::new),
            settings,
            queue,
            caller,
            wish,
            rules,
            checked_wishes: AtomicU64::new(u64::MAX),
        })
    }

    pub(crate) fn name(&self) -> &str {
        self.queue.membership.group()
    }

    /// Returns whether the application in this process has a handle to the queue.
    #[cfg(feature = "listener")]
    pub(crate) fn has_handles(&self) -> bool {
        Arc::strong_count(&self.handles) > 1
    }

    fn clock(&self) -> &Clock {
        &self.queue.context.clock
    }

    pub(crate) fn threads(&self) -> Threads {
        self.queue.context.threads()
    }

    pub(crate) fn partitions(&self) -> Lines {
        self.partitions.all()
    }

    /// Returns whether a topic has partitions that are not open, or has been deleted and created again.
    fn has_changed_topics(&self) -> bool {
        self.changed_topics(&self.partitions()).next().is_some()
    }

    fn changed_topics<'a>(&'a self, mut partitions: &'a [Arc<QueuePartition>]) -> impl Iterator<Item = &'a Topic> {
        let by_topic = std::iter::from_fn(move || {
            let topic = partitions.first()?.topic();
            let open = partitions.partition_point(|partition| partition.topic().id() == topic.id());
            partitions = &partitions[open..];
            Some((topic, open))
        });
        by_topic.filter_map(|(topic, open)| match topic.check_open() {
            Ok(()) => (topic.partition_count() as usize > open).then_some(topic),
            Err(Error::TopicDeleted { .. }) => {
                self.queue.context.meta.find(topic.name()).filter(|entry| entry.id != topic.id()).map(|_| topic)
            }
            Err(_) => None,
        })
    }

    /// Opens the partitions that were added to the queue's topics, and the successors of deleted topics. Blocks.
    ///
    /// # Errors
    /// As [`OpenQueue::open_topics`].
    pub(crate) fn follow_topics(&self) -> Result<()> {
        for old in self.changed_topics(&self.partitions()) {
            let topic = self.queue.registry.topic(old.name(), OpenMode::Open, &TopicConfig::default())?;
            let opened = self.queue.open_topics(std::slice::from_ref(&topic), &self.rules, Start::Earliest)?;
            let mut partitions = self.cleanup.partitions.lock();
            let is_old = |partition: &Arc<QueuePartition>| partition.topic().id() == old.id();
            let at = partitions.iter().position(is_old);
            let count = partitions.iter().filter(|partition| is_old(partition)).count();
            // Another thread may have been quicker.
            let Some(at) = at.filter(|_| topic.id() != old.id() || count < opened.len()) else { continue };
            let mut all = partitions.to_vec();
            let replaced = Vec::from_iter(all.splice(at..at + count, opened));
            *partitions = all.into();
            self.partitions.replace(Arc::clone(&partitions));
            drop(partitions);
            if topic.id() != old.id() {
                self.queue.wishes.note_change();
                self.cleanup.topics.lock().iter_mut().filter(|id| **id == old.id()).for_each(|id| *id = topic.id());
                let lost: u64 = replaced.iter().map(|partition| partition.stored_unfinished()).sum();
                replaced.iter().for_each(|partition| self.cleanup.release(partition));
                let name = topic.name();
                self.queue.report_problem(format!(
                    "{name} was deleted with {lost} unfinished jobs; reading the new topic of that name"
                ));
            }
            self.queue.changed.notify_all();
        }
        Ok(())
    }

    /// Returns the topics whose rules have to change before a take.
    fn outdated_rules(&self) -> Vec<Topic> {
        let version = self.queue.wishes.version();
        // Relaxed: the check takes the locks of the rules, and repeating it is harmless.
        if self.checked_wishes.load(Ordering::Relaxed) == version {
            return Vec::new();
        }
        let partitions = self.partitions.active();
        let topics =
            partitions.iter().filter(|partition| partition.name().partition == 0).map(|partition| partition.topic());
        let outdated =
            Vec::from_iter(topics.filter(|it| it.check_open().is_ok() && self.queue.has_outdated_rules(it)).cloned());
        if outdated.is_empty() {
            self.checked_wishes.store(version, Ordering::Relaxed); // Relaxed: as above.
        }
        outdated
    }

    /// Does the steps before a take that may wait for the disk. Returns the first error, which the take reports if it
    /// finds no job.
    fn prepare(&self) -> Option<Error> {
        let opened = self.follow_topics();
        let opened = opened.and(self.outdated_rules().iter().try_for_each(|topic| self.queue.update_rules(topic)));
        let partitions = self.partitions.active();
        partitions.iter().for_each(|partition| partition.scan(Blocking::Allowed));
        let written = write_due_dead_letters(&self.queue, &partitions);
        // Maintaining here also covers acks and retries, because a take follows them.
        self.queue.maintain(&partitions, self.lacks_timer());
        opened.and(written).err()
    }

    /// Returns whether the background timer never fires, so that takes have to do all its work.
    fn lacks_timer(&self) -> bool {
        self.clock().is_manual() || !self.threads().are_allowed()
    }

    /// Delivers the jobs for `want` that are ready now. An error from reading one partition, or
    /// from writing a dead letter, is returned only if no job can be delivered.
    pub(crate) fn take_now(&self, want: Want) -> Result<Vec<Job>> {
        self.take_in_turn(&self.isolation, want, TAKE_BYTES_MAX)
    }

    /// Delivers jobs like [`take_now`](Self::take_now), of up to `bytes`, to the remote client that has the turn `client`.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn take_for(&self, client: &Isolation, want: Want, bytes: usize) -> Result<Vec<Job>> {
        let jobs = self.take_in_turn(client, want, bytes)?;
        if !jobs.is_empty() {
            jobs.iter().for_each(|job| client.adopt(&job.partition, &job.taken));
            // A suspect in this process may have begun to wait for these jobs.
            self.isolation.note_delivery_end();
        }
        Ok(jobs)
    }

    fn take_in_turn(&self, isolation: &Isolation, want: Want, bytes: usize) -> Result<Vec<Job>> {
        self.queue.context.check_open()?;
        let jobs = self.deliver(isolation, want, bytes, self.prepare(), Blocking::Allowed);
        if jobs.as_ref().is_ok_and(|jobs| !jobs.is_empty()) {
            self.is_prepared.get_or_init(|| ());
        }
        jobs
    }

    /// Delivers jobs like [`take_now`](Self::take_now), but leaves the steps that wait for an fsync to the blocking pool.
    /// It takes the jobs after its last await, so it is cancel-safe.
    pub(crate) async fn take_now_async(self: &Arc<Self>, want: Want) -> Result<Vec<Job>> {
        self.queue.context.check_open()?;
        until_marked_open(self.queue.table.changelog().log(), &self.is_prepared).await;
        let mut partitions = self.partitions.active();
        let has_dead_letter = |partition: &QueuePartition| {
            let (jobs, now) = partition.lock_and_tick();
            jobs.state.failed().next().is_some() || jobs.parking.due_failed(now).is_some()
        };
        let may_block = self.has_changed_topics()
            || !self.outdated_rules().is_empty()
            || partitions
                .iter()
                .any(|partition| has_dead_letter(partition) || partition.unscanned() > READ_WITHOUT_BLOCKING)
            || self.queue.needs_maintenance(&partitions, self.lacks_timer());
        let mut problem = None;
        if may_block {
            let this = Arc::clone(self);
            problem = self.threads().if_task_has_waker().await.unblock(move || this.prepare()).await;
            partitions = self.partitions.active();
        }
        partitions.iter().for_each(|partition| partition.scan(Blocking::Forbidden));
        if let Some(end) = partitions.iter().filter_map(|partition| partition.unsynced_ids_end()).max() {
            self.queue.table.changelog().until_synced(end).await?;
            partitions.iter().for_each(|partition| partition.note_synced(end));
        }
        self.deliver(&self.isolation, want, TAKE_BYTES_MAX, problem, Blocking::Forbidden)
    }

    /// Returns the records that the handles may get. A channel whose acks need no fsync does not wait for that of a value either.
    pub(super) fn visibility(&self) -> Visibility {
        let Settings { is_channel, ack_acks, .. } = self.settings;
        let needs_no_fsync = is_channel && ack_acks == Acks::Appended && self.queue.context.role().is_standalone();
        if needs_no_fsync { Visibility::Committed } else { Visibility::Durable }
    }

    /// Delivers the ready jobs for `want` that fit into `bytes`. If there are none, returns `problem` or else the first error.
    fn deliver(
        &self,
        isolation: &Isolation,
        want: Want,
        bytes: usize,
        mut problem: Option<Error>,
        blocking: Blocking,
    ) -> Result<Vec<Job>> {
        let partitions = self.partitions.active();
        let (budget, lock) = (want.budget(bytes), want.lock);
        let for_channel = |ahead| Recipient::Channel { ahead, visibility: self.visibility(), take: want.take };
        let recipient = want.ahead.map_or(want.take.map_or(Recipient::Worker, Recipient::RemoteWorker), for_channel);
        let mut jobs = Vec::new();
        // Reading can turn up suspects, so they get a second look if there is no other job.
        for is_first in [true, false].into_iter().filter(|_| budget.records > 0) {
            match isolation.take(&partitions, self.clock(), self.settings.visibility_timeout, lock, recipient)? {
                Turn::Others if is_first => {
                    jobs = self.take_in_order(&partitions, budget, lock, &mut problem, blocking, recipient)
                }
                Turn::Others | Turn::Wait => break,
                Turn::Suspect((partition, taken)) => {
                    jobs.push(Job { partition, taken });
                    // Other processes may be holding back their jobs for this suspect.
                    isolation.changed().notify_all();
                }
            }
            if !jobs.is_empty() {
                break;
            }
        }
        if jobs.is_empty() && blocking == Blocking::Allowed {
            // Also write the dead letters that became due during this call.
            problem = problem.or(write_due_dead_letters(&self.queue, &partitions).err());
        }
        if jobs.is_empty() || want.ahead.is_some() {
            // The window may have passed records without delivering any, or have applied pending acks.
            partitions
                .iter()
                .for_each(|partition| partition.commit(&self.queue.membership, CommitPolicy::AfterEnoughProgress));
        }
        if problem.is_some() || jobs.iter().any(|job| job.taken.is_last) {
            self.set_timer();
        }
        if !jobs.is_empty() && !self.queue.context.role().is_standalone() {
            self.set_timer_at(self.clock().uptime().saturating_add(LOSS_CHECK));
        }
        let compaction = (self.queue.table.needs_compaction() && self.queue.table.is_large()).then_some(Duration::ZERO);
        if let Some(at) = compaction.or_else(|| self.queue.next_maintenance(&partitions)) {
            self.set_timer_at(at);
        }
        if partitions.len() > 1 {
            self.partitions.rest_idle(!jobs.is_empty());
        }
        self.queue.counters.delivered.add(jobs.iter().map(|job| job.taken.count as u64).sum());
        match problem {
            Some(error) if jobs.is_empty() => Err(error),
            _ => Ok(jobs),
        }
    }

    /// Takes jobs by priority, and round-robin among partitions. Puts the first error into `problem`.
    fn take_in_order(
        &self,
        partitions: &Lines,
        mut budget: Budget,
        lock: Duration,
        problem: &mut Option<Error>,
        blocking: Blocking,
        recipient: Recipient,
    ) -> Vec<Job> {
        let mut jobs = Vec::with_capacity(1);
        let mut may_share_sync = partitions.len() > 1 && blocking == Blocking::Allowed;
        let mut visit = |partition: &Arc<QueuePartition>, floor: i8| {
            if may_share_sync && floor <= 0 && partition.to_be_synced(recipient.visibility()).is_some() {
                // This call has to wait for an fsync, so it makes that one serve all partitions. `take` reports a
                // partition that has failed.
                may_share_sync = false;
                sync_all(&to_be_synced(partitions, recipient.visibility()));
            }
            match partition.take(&mut budget, floor, lock, blocking, recipient) {
                Ok(taken) => {
                    jobs.extend(taken.into_iter().map(|taken| Job { partition: Arc::clone(partition), taken }))
                }
                Err(error) => drop(problem.get_or_insert(error)),
            }
            !budget.is_spent()
        };
        let (turn, mut count) = (self.partitions.next_turn(), 1);
        loop {
            let (rotated, has_backlog) = self.partitions.wake_from(turn, count);
            // The jobs of quiet partitions have the priority 0.
            let least = if has_backlog { 0 } else { i8::MIN };
            let mut wants_more = true;
            by_priority(&rotated, |at, floor| {
                wants_more = visit(&rotated[at], floor.max(least));
                wants_more
            });
            if !wants_more || !has_backlog {
                return jobs;
            }
            count *= 4;
        }
    }

    /// Schedules a copy of the waiting jobs that keep finished ones in the backlog, because a sender needs that room.
    pub(crate) fn hurry_copies(&self) {
        for partition in self.partitions().iter().filter(|partition| partition.hurry_copies()) {
            self.announce_return(partition);
        }
    }

    /// Commits the queue's progress, and has the finished segments deleted before the next pass of housekeeping.
    pub(crate) fn hurry_retention(&self) {
        for partition in self.partitions().iter() {
            partition.commit(&self.queue.membership, CommitPolicy::Now);
            // The commit does not pass records that are not durable.
            if partition.log().durable_end() < partition.log().end() {
                partition.log().request_flush();
            }
            self.queue.context.maintenance.budget().note_rolled(partition.log().partition_key());
        }
    }

    /// Sets the background timer for a commit that a partition has postponed.
    pub(super) fn schedule_commit(&self, partition: &QueuePartition) {
        partition.next_idle_commit().into_iter().for_each(|at| self.set_timer_at(at));
    }

    /// Sets the background timer, so that its work is done even if no worker calls `take`.
    pub(super) fn set_timer(&self) {
        next_timer(&self.queue, &self.partitions.active()).into_iter().for_each(|at| self.set_timer_at(at));
    }

    pub(super) fn set_timer_at(&self, at: Duration) {
        // With a manual clock, or if no thread can be started, the next `take` does the work.
        if !self.clock().is_manual() {
            self.timer.at(at, &self.background);
        }
    }

    /// Returns whether [`take_now`](Self::take_now) has work to do, or would fail because the broker is closed.
    pub(crate) fn has_work(&self) -> bool {
        self.has_work_for(&self.isolation)
    }

    /// Returns [`has_work`](Self::has_work) for the process that has the turn `isolation`.
    pub(crate) fn has_work_for(&self, isolation: &Isolation) -> bool {
        let (partitions, has_backlog) = self.partitions.active_and_backlog();
        if self.queue.context.check_open().is_err() || self.has_changed_topics() || !self.outdated_rules().is_empty() {
            return true;
        }
        match isolation.turn(&partitions, self.clock(), self.settings.visibility_timeout) {
            Turn::Others => has_backlog || partitions.iter().any(|partition| partition.has_work()),
            Turn::Wait => false,
            Turn::Suspect(_) => true,
        }
    }

    /// Returns the broker uptime at which the next visibility timeout or wait ends in any partition of the queue.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        self.next_tick_for(&self.isolation)
    }

    /// Returns [`next_tick`](Self::next_tick) for the process that has the turn `isolation`.
    pub(crate) fn next_tick_for(&self, isolation: &Isolation) -> Option<Duration> {
        let isolated = isolation.next_change(self.clock().uptime());
        self.partitions
            .active()
            .iter()
            .filter_map(|partition| partition.next_tick())
            .chain(isolated)
            .min()
            .filter(|at| *at < Duration::MAX)
    }

    /// Returns the time from now until the uptime `tick`.
    pub(crate) fn time_until(&self, tick: Duration) -> Duration {
        tick.saturating_sub(self.clock().uptime())
    }

    /// Returns the notifiers on which a worker waits for a job: one for new records, one for retried jobs and freed
    /// `max_in_flight` capacity, one for added partitions, and one for the turn of suspects.
    pub(crate) fn notifications(&self) -> impl Iterator<Item = &Notify> {
        std::iter::once(self.partitions.appended()).chain(self.changes())
    }

    /// Returns the [`notifications`](Self::notifications) other than those for new records.
    pub(super) fn changes(&self) -> [&Notify; 3] {
        [&*self.queue.changed, self.queue.context.meta.changed(), self.isolation.changed()]
    }

    /// Schedules a timer that wakes the tasks waiting in `take_async` when the next visibility timeout or wait ends.
    pub(crate) fn wake_at_next_tick(&self) {
        // If no thread can be started, the next notification wakes the task.
        self.next_tick().into_iter().for_each(|next| _ = self.queue.context.wake_timer.at(next, &self.waker));
    }

    /// Waits asynchronously until the queue changes, or for `time`.
    pub(crate) async fn pause(&self, time: Duration) {
        let mut changed = Waiting::new(&*self.queue.changed);
        let mut is_first = true;
        poll_fn(|cx| {
            if !std::mem::take(&mut is_first) {
                return Poll::Ready(());
            }
            changed.arm(cx.waker());
            self.queue.context.wake_timer.after(time, &self.waker);
            Poll::Pending
        })
        .await;
    }

    /// Writes one job's ack to the queue's changelog (its internal state topic) without an fsync. Returns the offset up
    /// to which the changelog must be fsynced to make the ack durable.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`], or any error from the changelog append.
    pub(crate) fn ack(&self, partition: &QueuePartition, answered: DeliveryId) -> Result<Offset> {
        let (end, expired) = self.ack_partition(partition, &[answered])?;
        expired.first().map_or(Ok(end), |job| Err(partition.expired(job.offset)))
    }

    /// Acks the deliveries in `answers`, which belong to the partition `partition`, without an fsync. Returns the offset up
    /// to which the queue's state topic must be fsynced, and the deliveries that had timed out.
    pub(crate) fn ack_partition(
        &self,
        partition: &QueuePartition,
        answers: &[DeliveryId],
    ) -> Result<(Offset, Vec<DeliveryId>)> {
        let Acked { end, finished, expired, has_made_room, wants_commit } =
            partition.ack(answers, self.settings.ack_acks)?;
        self.queue.counters.acked.add(finished as u64);
        if wants_commit {
            partition.commit(&self.queue.membership, CommitPolicy::AfterEnoughProgress);
        }
        self.schedule_commit(partition);
        if self.settings.is_channel {
            self.schedule_pending_acks(partition);
        }
        if has_made_room {
            self.queue.changed.notify_all();
        }
        let count = answers.iter().map(|answer| answer.count).sum();
        self.queue.backlog.note_acks(count as u64);
        let Some(unsynced) = &self.unsynced_acks else { return Ok((end, expired)) };
        let store_pending = || {
            let partitions = self.partitions();
            partitions.iter().try_for_each(|partition| partition.store_pending_acks())?;
            Ok(self.queue.table.changelog().end())
        };
        Ok((unsynced.add(self.queue.table.changelog(), end, count, store_pending)?, expired))
    }

    /// Takes back the jobs of a lease in their places.
    pub(super) fn take_back_lease(&self, partition: &QueuePartition, lease: DeliveryId, reason: Return) {
        let Returned { failed, dead, signal } = partition.take_back_lease(lease, reason);
        self.queue.counters.failed.add(failed as u64);
        dead.iter().for_each(|offset| self.queue.store_death(partition, *offset));
        if let Some(signal) = signal {
            signal.stop();
            self.queue.counters.revocations.add(1);
        }
        if lease.is_last || !dead.is_empty() {
            self.set_timer();
        }
        self.announce_return(partition);
    }

    /// Blocks until the acks written to the queue's internal state topic before offset `end` are as durable as
    /// `ack_durability` requires.
    pub(crate) fn wait_for(&self, end: Offset) -> Result<()> {
        self.required_sync_offset(end).map_or(Ok(()), |end| self.queue.table.changelog().sync_to(end))
    }

    /// Waits asynchronously until the acks before offset `end` of the queue's state topic are as durable as
    /// `ack_durability` requires. This is the async form of [`wait_for`](Self::wait_for).
    pub(crate) async fn wait_for_async(&self, end: Offset) -> Result<()> {
        self.threads()
            .cooperate(async {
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
        partition: &QueuePartition,
        answered: DeliveryId,
        delay: Option<Duration>,
        reason: Reason,
        error: Option<&str>,
    ) -> Result<()> {
        let delay = delay.unwrap_or_else(|| self.backoff(answered.delivery));
        let fate = partition.schedule_retry(answered, delay, reason, error)?;
        self.queue.counters.failed.add(u64::from(fate.is_some()));
        self.announce_return(partition);
        match fate {
            None => Err(partition.expired(answered.offset)),
            Some(RetryOutcome::Again) => Ok(()),
            Some(RetryOutcome::Exhausted) => self.write_dead_letter(partition, answered),
        }
    }

    /// Writes the dead letter of a job that has just failed. If that fails, the background timer tries again.
    fn write_dead_letter(&self, partition: &QueuePartition, answered: DeliveryId) -> Result<()> {
        if !self.queue.write_dead_letters(partition, Some(answered.offset), 1).inspect_err(|_| self.set_timer())? {
            partition.store_claimed_death(answered.offset)?;
        }
        if let Some(at) = self.queue.death_alerts.next_due() {
            self.set_timer_at(at);
        }
        Ok(())
    }

    /// Returns a job to the queue without counting its delivery. Without a `delay`, it keeps its place.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`], or any error from appending to the changelog.
    pub(crate) fn release(
        &self,
        partition: &QueuePartition,
        answered: DeliveryId,
        delay: Option<Duration>,
    ) -> Result<()> {
        if answered.is_lease {
            self.take_back_lease(partition, answered, Return::Unused);
            return Ok(());
        }
        let is_held = partition.release(answered, delay)?;
        self.announce_return(partition);
        if is_held { Ok(()) } else { Err(partition.expired(answered.offset)) }
    }

    /// Tells the waiting workers and the timer that a job has been given back to `partition`.
    pub(super) fn announce_return(&self, partition: &QueuePartition) {
        partition.next_copy().into_iter().for_each(|at| self.set_timer_at(at));
        self.queue.changed.notify_all();
    }

    /// Schedules the retry of a job whose `Delivery` was dropped without an ack, retry or reject. The delivery count was
    /// stored when the job was taken.
    pub(crate) fn drop_job(&self, partition: &QueuePartition, answered: DeliveryId, error: Option<&str>) {
        if answered.is_lease {
            return self.take_back_lease(partition, answered, Return::Failed(Duration::ZERO));
        }
        // Apply the backoff, so that a job that makes workers panic does not keep them busy.
        let retried = partition.schedule_retry(answered, self.backoff(answered.delivery), Reason::Dropped, error);
        if matches!(retried, Ok(Some(RetryOutcome::Exhausted))) {
            self.queue.store_death(partition, answered.offset);
        }
        debug_assert!(retried.is_ok(), "a dropped job stays in memory if it cannot be parked: {retried:?}");
        self.queue.counters.failed.add(u64::from(matches!(retried, Ok(Some(_)))));
        if answered.is_last {
            self.set_timer();
        }
        self.announce_return(partition);
    }

    /// Ends a delivery whose worker, in another process, has lost its session. See [`QueuePartition::interrupt_held`].
    #[cfg(feature = "listener")]
    pub(crate) fn interrupt(&self, partition: &QueuePartition, answered: DeliveryId, will_resume: bool) {
        if answered.is_lease {
            // Later values would overtake reserved ones.
            return self.take_back_lease(partition, answered, Return::Interrupted);
        }
        partition.interrupt(answered, will_resume);
        if answered.is_last {
            self.set_timer();
        }
        self.announce_return(partition);
    }

    fn backoff(&self, delivery: u32) -> Duration {
        self.settings.backoff.delay(delivery, self.queue.context.fs.random())
    }

    /// Moves a job to the dead-letter topic, and waits until that is durable.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] without a dead-letter topic, [`Error::DeliveryExpired`], or any error from appending to
    /// the changelog or the dead-letter topic.
    pub(crate) fn reject(
        &self,
        partition: &QueuePartition,
        answered: DeliveryId,
        reason: Reason,
        error: Option<&str>,
    ) -> Result<()> {
        // A channel without a dead-letter topic keeps the value as a dead job.
        if self.wish.dead_letters.is_none() && !answered.is_lease {
            let limit =
                "`reject` needs a dead-letter topic, so the job will be redelivered; set one on the queue".into();
            return Err(Error::InvalidConfig { setting: "dead_letter", value: "nothing".into(), limit });
        }
        if !partition.reject(answered, reason, error) {
            return Err(partition.expired(answered.offset));
        }
        self.queue.counters.failed.add(1);
        self.write_dead_letter(partition, answered)
    }

    pub(crate) fn extend(&self, partition: &QueuePartition, answered: DeliveryId, by: Duration) -> Result<()> {
        if !partition.extend(answered, by) {
            return Err(partition.expired(answered.offset));
        }
        if answered.is_last {
            self.set_timer();
        }
        // Waiters may be sleeping until a later deadline.
        self.queue.changed.notify_all();
        Ok(())
    }

    /// Brings back up to `max` dead jobs.
    pub(crate) fn redrive(&self, max: u64, how: Redrive, caller: &Caller) -> Result<u64> {
        // The caller has been authorized for the handle's own dead-letter topic only.
        let may_read = |topic: &Arc<DeadLetters>| {
            self.settings.dead_letter.as_ref() == Some(topic.name())
                || caller.may(Operation::Read, &Resource::topic(topic.name().as_str()))
        };
        let sent = self.control(caller, |mut control| {
            // The dead jobs of a queue without a dead-letter topic can only return in place.
            let needs_letters = how == Redrive::AsNew || !control.dead_letters.is_empty();
            control.dead_letters.retain(may_read);
            if needs_letters && control.dead_letters.is_empty() {
                let limit = "`redrive` needs a dead-letter topic; set one on the queue".into();
                return Err(Error::InvalidConfig { setting: "dead_letter", value: "nothing".into(), limit });
            }
            control.redrive(max, how)
        });
        self.queue.table.compact_if_needed();
        sent
    }

    /// Calls `steer` with the handle's partitions, and with the dead-letter topics that they or the handle use. A former
    /// one counts while it has dead jobs, if `caller` may read it.
    pub(crate) fn control<R>(&self, caller: &Caller, steer: impl FnOnce(Control<'_>) -> Result<R>) -> Result<R> {
        self.queue.context.check_open()?;
        self.follow_topics()?;
        let partitions = self.partitions();
        let mut dead_letters = Vec::from_iter(self.wish.dead_letters.clone());
        for partition in partitions.iter().filter(|partition| partition.name().partition == 0) {
            let used = partition.rules().dead_letters().cloned();
            dead_letters.extend(used.filter(|used| dead_letters.iter().all(|known| known.name() != used.name())));
        }
        for id in self.queue.table.read(|state| state.topics_with_letters(self.name())) {
            let former = self.queue.context.meta.name_of(id).filter(|name| {
                dead_letters.iter().all(|known| known.name() != name)
                    && caller.may(Operation::Read, &Resource::topic(name.as_str()))
            });
            dead_letters.extend(former.map(|name| {
                self.queue.dead_letters(name, std::slice::from_ref(partitions[0].topic()), caller.clone())
            }));
        }
        let open =
            Vec::from_iter(partitions.iter().filter(|partition| partition.topic().check_open().is_ok()).cloned());
        if open.is_empty() {
            partitions[0].topic().check_open()?;
        }
        steer(Control { queue: &self.queue, partitions: &open, dead_letters, caller })
    }
}

/// Returns the logs that must be fsynced before their next jobs can be delivered, each with its end offset.
pub(crate) fn to_be_synced(partitions: &Lines, visibility: Visibility) -> Vec<(&Arc<Log>, Offset)> {
    partitions.iter().filter_map(|partition| partition.to_be_synced(visibility)).collect()
}

/// Writes failed jobs to the dead-letter topic, at most `DEAD_LETTERS_PER_PASS` per partition. Continues after a
/// failed write, and returns the first error.
fn write_due_dead_letters(queue: &OpenQueue, partitions: &[Arc<QueuePartition>]) -> Result<()> {
    let written =
        partitions.iter().map(|partition| queue.write_dead_letters(partition, None, DEAD_LETTERS_PER_PASS).map(drop));
    written.reduce(Result::and).unwrap_or(Ok(()))
}

/// Returns the uptime at which the background timer has work: a job may have to be dead-lettered, for example because
/// its last allowed delivery times out, or waiting jobs have to be moved.
fn next_timer(queue: &OpenQueue, partitions: &[Arc<QueuePartition>]) -> Option<Duration> {
    let failure = partitions.iter().filter_map(|partition| partition.next_dead_letter()).min();
    let dead_letter = failure.and_then(|at| at.max(queue.context.clock.uptime()).checked_add(TIMER_DELAY));
    let may_lose_jobs = !queue.context.role().is_standalone()
        && partitions.iter().any(|partition| partition.jobs.lock().state.timer_count() > 0);
    let loss_check = may_lose_jobs.then(|| queue.context.clock.uptime().saturating_add(LOSS_CHECK));
    dead_letter.into_iter().chain(loss_check).chain(queue.next_maintenance(partitions)).min()
}
