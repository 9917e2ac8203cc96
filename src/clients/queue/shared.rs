//! What the handles of one queue share, and everything that is done by whoever comes by.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::group::exclusive::Sole;
use crate::broker::partition::Partition;
use crate::broker::partition::linger::Holder;
use crate::broker::topic::context::Home;
use crate::clients::queue::backoff::Backoff;
use crate::clients::queue::dead_letter::{DeadLetters, Letter};
use crate::clients::queue::metrics::QueueMetrics;
use crate::clients::queue::partition::{Acked, Answered, Burial, Eagerness, Line, Taken};
use crate::clients::queue::state_machine::{Fate, Reason};
use crate::clients::queue::state_store::Table;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicName};
use crate::platform::counter::Counter;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicUsize, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::platform::worker::Worker;
use crate::ring::Notify;

/// After which a dead letter that was refused is tried again.
const BURIAL_RETRY: Duration = Duration::from_secs(1);
/// How long the timer leaves a dead letter to the next `take`.
const TIMER_DELAY: Duration = Duration::from_millis(250);
/// Dead letters that are written on the way to a job.
const BURIALS_MAX: usize = 16;

/// How a queue is run. Handles on one queue agree on it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Settings {
    pub(crate) topics: Vec<TopicName>,
    pub(crate) dead_letter: Option<TopicName>,
    /// `None`: as many as it takes.
    pub(crate) max_deliveries: Option<u32>,
    pub(crate) visibility_timeout: Duration,
    pub(crate) backoff: Backoff,
    pub(crate) ack_acks: Acks,
    pub(crate) max_in_flight: usize,
}

/// One open queue.
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) membership: Sole,
    pub(crate) home: Arc<Home>,
    pub(crate) lines: Arc<[Line]>,
    pub(crate) table: Arc<Table>,
    pub(crate) dead: Option<DeadLetters>,
    /// The line to begin with next time.
    turn: AtomicUsize,
    /// A job came back, or there is room for another.
    changed: Notify,
    /// The earliest moment at which waiting tasks will be woken. Guards only itself.
    wake_at: Mutex<Option<Duration>>,
    /// Writes the dead letters that become due while no worker calls `take`. It has a thread only after a last delivery.
    timer: Worker<Weak<Shared>>,
    /// When the timer fires next, in the clock's uptime. Guards only itself.
    timer_at: Mutex<Option<Duration>>,
    counters: Arc<Counters>,
}

struct Counters {
    delivered: Counter,
    acked: Counter,
    dead_lettered: Counter,
    dead_letters_refused: Counter,
}

/// What a queue is made of.
pub(crate) struct Parts {
    pub(crate) settings: Settings,
    pub(crate) membership: Sole,
    pub(crate) home: Arc<Home>,
    pub(crate) lines: Vec<Line>,
    pub(crate) table: Arc<Table>,
    pub(crate) dead: Option<DeadLetters>,
}

/// A job and the line it came from.
pub(crate) struct Job {
    pub(crate) line: usize,
    pub(crate) taken: Taken,
}

/// A delivery of a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Place {
    pub(crate) line: usize,
    pub(crate) answered: Answered,
}

impl Shared {
    pub(crate) fn new(parts: Parts) -> Self {
        let Parts { settings, membership, home, lines, table, dead } = parts;
        Self {
            settings,
            membership,
            home,
            lines: lines.into(),
            table,
            dead,
            turn: AtomicUsize::new(0),
            changed: Notify::new(),
            wake_at: Mutex::new(None),
            timer: Worker::new("headwater-queue", |this: Weak<Self>| this.upgrade().iter().for_each(Self::on_timer)),
            timer_at: Mutex::new(None),
            counters: Arc::new(Counters {
                delivered: Counter::new(),
                acked: Counter::new(),
                dead_lettered: Counter::new(),
                dead_letters_refused: Counter::new(),
            }),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.membership.group()
    }

    fn clock(&self) -> &Clock {
        &self.home.clock
    }

    /// Hands out what is ready now. What is wrong with one partition, or with the dead letters, is told when the others
    /// have nothing to give.
    pub(crate) fn take_now(self: &Arc<Self>, max: usize) -> Result<Vec<Job>> {
        self.home.check_open()?;
        let mut problem = self.bury_doomed().err();
        let mut jobs = Vec::new();
        // Relaxed: only fairness hangs on it.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        for at in 0..self.lines.len() {
            let line = (turn.wrapping_add(at)) % self.lines.len();
            match self.lines[line].take(max - jobs.len(), self.settings.visibility_timeout) {
                Ok(taken) => jobs.extend(taken.into_iter().map(|taken| Job { line, taken })),
                Err(error) => problem = problem.or(Some(error)),
            }
            if jobs.len() >= max {
                break;
            }
        }
        if jobs.is_empty() {
            // Those too that were found to be doomed just now.
            problem = problem.or(self.bury_doomed().err());
        }
        if problem.is_some() || jobs.iter().any(|job| self.is_last(job.taken.delivery)) {
            self.set_timer();
        }
        self.counters.delivered.add(jobs.len() as u64);
        // For those who answer, too: each job was taken before.
        self.table.tidy();
        match problem {
            Some(error) if jobs.is_empty() => Err(error),
            _ => Ok(jobs),
        }
    }

    fn is_last(&self, delivery: u32) -> bool {
        self.settings.max_deliveries.is_some_and(|max| delivery >= max)
    }

    /// Arms the timer for the next job that may become a dead letter without a worker's call.
    fn set_timer(self: &Arc<Self>) {
        if self.dead.is_none() || !self.home.fs.allows_threads() || self.clock().is_manual() {
            return;
        }
        let Some(next) = self.lines.iter().filter_map(Line::next_dead_letter).min() else { return };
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
        if is_due && self.home.check_open().is_ok() {
            // A failure is counted, and tried again after `BURIAL_RETRY`.
            let _ = self.bury_doomed();
            self.set_timer();
        }
    }

    /// Whether [`take_now`](Self::take_now) would find something, or say that there never will be.
    pub(crate) fn has_work(&self) -> bool {
        self.home.check_open().is_err() || self.lines.iter().any(Line::has_work)
    }

    /// When there will be something to do without anybody's doing.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        self.lines.iter().filter_map(Line::next_tick).min()
    }

    /// How long until the next tick, by the clock.
    pub(crate) fn until_next_tick(&self) -> Option<Duration> {
        Some(self.next_tick()?.saturating_sub(self.clock().uptime()))
    }

    /// All that a waiter has to listen to.
    pub(crate) fn news(&self) -> Vec<&Notify> {
        let appended = self.lines.iter().map(|line| line.partition().news(Default::default()));
        appended.chain([&self.changed]).collect()
    }

    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.lines.iter().map(|line| Arc::clone(line.partition())).collect()
    }

    /// News of jobs that came back.
    pub(crate) fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Has waiting tasks woken at the next tick, which no waker would tell them of.
    pub(crate) fn wake_at_next_tick(self: &Arc<Self>) {
        let Some(next) = self.next_tick() else { return };
        if !self.home.fs.allows_threads() {
            return;
        }
        let mut wake_at = self.wake_at.lock();
        if wake_at.is_some_and(|at| at <= next) {
            return;
        }
        let due = Deadline::after(next.saturating_sub(self.clock().uptime()));
        let holder: Weak<dyn Holder> = Arc::downgrade(&(Arc::clone(self) as Arc<dyn Holder>));
        // Without a thread a task is woken by the next news.
        if self.home.lingerer.submit_at(due, holder).is_ok() {
            *wake_at = Some(next);
        }
    }

    /// Notes in the page cache that a job is done; returns the end of the journal that says so.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`]; as an append to the journal.
    pub(crate) fn ack(&self, Place { line, answered }: Place) -> Result<Offset> {
        let (end, expired) = self.ack_line(line, &[answered])?;
        if !expired.is_empty() {
            return Err(self.lines[line].expired(self.name(), answered.offset));
        }
        Ok(end)
    }

    /// The same for several jobs of one line; those whose time was up come back.
    pub(crate) fn ack_line(&self, line: usize, answers: &[Answered]) -> Result<(Offset, Vec<Answered>)> {
        let line = &self.lines[line];
        let Acked { end, expired, has_made_room, wants_commit } = line.ack(answers)?;
        self.counters.acked.add((answers.len() - expired.len()) as u64);
        if wants_commit {
            line.commit(&self.membership, Eagerness::WhenWorthIt);
        }
        if has_made_room {
            self.changed.notify_all();
        }
        Ok((end, expired))
    }

    /// Waits until what the journal says is as safe as the settings ask for.
    pub(crate) fn wait_for(&self, end: Offset) -> Result<()> {
        self.awaited(end).map_or(Ok(()), |end| self.table.journal().sync_to(end))
    }

    /// As [`wait_for`](Self::wait_for), for tasks.
    pub(crate) async fn until_safe(&self, end: Offset) -> Result<()> {
        let Some(end) = self.awaited(end) else { return Ok(()) };
        self.table.journal().until_synced(end).await
    }

    /// How far the journal has to be safe for that.
    fn awaited(&self, end: Offset) -> Option<Offset> {
        match self.settings.ack_acks {
            Acks::Synced | Acks::Replicated if !seeded_bug!("queue_acks_before_sync") => Some(end),
            _ => self.table.journal().backlog_before(end),
        }
    }

    /// Gives a job back, to come again after `delay`, or by backoff. One that has used up its deliveries becomes a dead
    /// letter now.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`]; as an append to the journal or to the dead letters.
    pub(crate) fn retry(&self, Place { line, answered }: Place, delay: Option<Duration>) -> Result<()> {
        let delay = delay.unwrap_or_else(|| self.backoff(answered.delivery));
        let fate = self.lines[line].rest(answered, delay, Reason::Retried)?;
        self.changed.notify_all();
        match fate {
            None => Err(self.lines[line].expired(self.name(), answered.offset)),
            Some(Fate::Again) => Ok(()),
            Some(Fate::Doomed) => self.bury(&self.lines[line], Some(answered.offset)).map(drop),
        }
    }

    /// A worker has let go of a job without a word. Nothing is written: what has to be known was when it was taken.
    pub(crate) fn drop_job(self: &Arc<Self>, Place { line, answered }: Place) {
        // A job that is dropped rests, so that one at which workers panic does not keep them busy.
        let rested = self.lines[line].rest(answered, self.backoff(answered.delivery), Reason::Dropped);
        debug_assert!(rested.is_ok(), "nothing is written when a job is dropped: {rested:?}");
        if self.is_last(answered.delivery) {
            self.set_timer();
        }
        self.changed.notify_all();
    }

    fn backoff(&self, delivery: u32) -> Duration {
        self.settings.backoff.delay(delivery, self.home.fs.random())
    }

    /// Gives a job up: it is a dead letter when this returns, as safe as acks are.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] without a dead-letter topic, [`Error::DeliveryExpired`]; as an append to either.
    pub(crate) fn reject(&self, Place { line, answered }: Place) -> Result<()> {
        if self.dead.is_none() {
            let limit = "a queue whose jobs are rejected needs a dead-letter topic; the job comes back".into();
            return Err(Error::InvalidConfig { setting: "dead_letter", value: "nothing".into(), limit });
        }
        let line = &self.lines[line];
        if !line.doom(answered) {
            return Err(line.expired(self.name(), answered.offset));
        }
        // Nothing to bury: another worker came by, and is at it.
        self.bury(line, Some(answered.offset))?.map_or(Ok(()), |end| self.wait_for(end))
    }

    pub(crate) fn extend(self: &Arc<Self>, Place { line, answered }: Place, by: Duration) -> Result<()> {
        let line = &self.lines[line];
        if !line.extend(answered, by) {
            return Err(line.expired(self.name(), answered.offset));
        }
        if self.is_last(answered.delivery) {
            self.set_timer();
        }
        // Who waits may wait for a later moment.
        self.changed.notify_all();
        Ok(())
    }

    /// Copies what was given up, some of it. All that can be copied is, whatever happens to others.
    fn bury_doomed(&self) -> Result<()> {
        let mut problem = None;
        for line in self.lines.iter() {
            for _ in 0..BURIALS_MAX {
                match self.bury(line, None) {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(error) => problem = problem.or(Some(error)),
                }
            }
        }
        problem.map_or(Ok(()), Err)
    }

    /// Copies one job to the dead letters, and notes that it is done when the copy is on the disk.
    fn bury(&self, line: &Line, wanted: Option<Offset>) -> Result<Option<Offset>> {
        let Some(burial) = line.begin_burial(wanted) else { return Ok(None) };
        let Burial { record, deliveries, reason } = burial;
        let copied = match &self.dead {
            Some(dead) => {
                let from = line.partition().name();
                dead.send(&Letter { from, record: &record, deliveries, reason })
            }
            // Only what uses up its deliveries comes here, and without dead letters nothing does.
            None => Ok(()),
        };
        let ended = line.end_burial(record.offset(), copied, BURIAL_RETRY);
        match &ended {
            Ok(_) => self.counters.dead_lettered.add(1),
            Err(_) => self.counters.dead_letters_refused.add(1),
        }
        line.commit(&self.membership, Eagerness::WhenWorthIt);
        self.changed.notify_all();
        ended.map(Some)
    }

    /// Sends dead letters back.
    pub(crate) fn redrive(&self, max: u64) -> Result<u64> {
        self.home.check_open()?;
        let Some(dead) = &self.dead else {
            let limit = "a queue has dead letters to send back if it has a topic for them".into();
            return Err(Error::InvalidConfig { setting: "dead_letter", value: "nothing".into(), limit });
        };
        let sent = dead.redrive(max);
        self.table.tidy();
        sent
    }

    /// How it stands, for those who do not keep it open.
    pub(crate) fn gauge(&self) -> Gauge {
        Gauge { lines: Arc::downgrade(&self.lines), counters: Arc::clone(&self.counters), clock: self.clock().clone() }
    }
}

/// What can be told of a queue without having it open: its name is free as soon as its last handle is gone.
#[derive(Clone)]
pub(crate) struct Gauge {
    lines: Weak<[Line]>,
    counters: Arc<Counters>,
    clock: Clock,
}

impl Gauge {
    /// `None` once the queue is gone. Reads a record where none is known.
    pub(crate) fn read(&self) -> Option<QueueMetrics> {
        let mut metrics = QueueMetrics {
            delivered: self.counters.delivered.value(),
            acked: self.counters.acked.value(),
            dead_lettered: self.counters.dead_lettered.value(),
            dead_letters_refused: self.counters.dead_letters_refused.value(),
            ..QueueMetrics::default()
        };
        let mut oldest = None;
        for line in &*self.lines.upgrade()? {
            let (count, unread) = line.count();
            metrics.ready += count.ready + unread;
            metrics.in_flight += count.taken;
            metrics.delayed += count.delayed;
            metrics.dead_waiting += count.doomed;
            metrics.done_beyond_prefix += count.done_beyond;
            metrics.expired += count.expired;
            metrics.skipped += line.skipped();
            metrics.partitions_full += usize::from(line.is_full());
            // What cannot be read is told to those who take.
            oldest = oldest.into_iter().chain(line.oldest().ok().flatten()).min();
        }
        metrics.oldest_age = oldest.map(|at| self.clock.since(at));
        Some(metrics)
    }
}

/// Waiting tasks are woken by the thread that calls producers when their linger is over.
impl Holder for Shared {
    fn submit_held(&self) {}

    fn submit_due(self: Arc<Self>) {
        *self.wake_at.lock() = None;
        self.changed.notify_all();
    }
}

impl Drop for Shared {
    /// For those who look at lag; the journal knows without.
    fn drop(&mut self) {
        for line in self.lines.iter() {
            line.commit(&self.membership, Eagerness::Now);
        }
    }
}
