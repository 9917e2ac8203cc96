//! Decides when a tail is written: at its limits, when its halves leave, and when the broker closes.

use std::cell::Cell;
use std::io::Write;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::channel::buffer::Buffer;
use crate::channel::disk_space::DiskSpace;
use crate::channel::error::SendError;
use crate::channel::sink::RETRY;
use crate::channel::tail::appender::{Appender, HeldLease};
use crate::channel::tail::outbox::Written;
use crate::channel::tail::sequence::Sequence;
use crate::channel::transport::{HeldValues, Sent};
use crate::common::backlog::InMemory;
use crate::common::config::{Acks, OnFull};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::platform::blocking::AtExit;
use crate::platform::fs::fork::Process;
use crate::platform::sync::plain::Mutex;
use crate::platform::timer::{Timed, Timer};
use crate::queue::backlog::MemoryPart;
use crate::queue::shared::Shared;
use crate::ring::stop::StopHandle;

/// The longest time for which a receive without a timeout waits for a write, in order not to find the channel empty.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The arguments of [`memory_first`](crate::channel::ChannelBuilder::memory_first).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::channel) struct Limits {
    pub(in crate::channel) bytes: usize,
    pub(in crate::channel) age: Duration,
}

pub(in crate::channel) struct Tail {
    pub(super) limits: Limits,
    pub(super) topic: Topic,
    pub(super) sequence: Arc<TailSequence>,
    /// Held during a write. Lock order: after the alarm's `halves`, and before the locks of the sequence and of the queue. It is never
    /// held with the lock of a [`Buffer`].
    writer: Mutex<Writer>,
    alarm: Arc<Alarm>,
    /// Work for the timer's thread. It is `None` while there is no half, without which the timer does not find the tail.
    deferred: Mutex<Option<Vec<Deferred>>>,
    /// A forked child must neither add nor take values, because it has only a copy of them.
    process: Process,
    broker: Broker,
}

type TailSequence = Sequence<HeldLease, Option<Holder>>;
pub(super) type Deferred = Box<dyn FnOnce() + Send>;

struct Writer {
    appender: Appender,
    /// Whether any half has asked for an fsync of each write.
    needs_fsync: bool,
    senders: usize,
    /// The senders agree on whether it drops values.
    space: Option<DiskSpace>,
    /// The stop handles of the receivers that have not left, by the address of their buffer.
    receivers: SortedMap<usize, StopHandle>,
    is_closed: bool,
    /// The error of the last write and its uptime, if that has left values in memory.
    failure: Option<(Error, Duration)>,
}

/// The [`HeldValues`] of one receiver's buffer, whose indexes count from the value with the number `base`.
pub(super) struct Holder {
    pub(super) buffer: usize,
    pub(super) base: u64,
    pub(super) held: Arc<dyn HeldValues>,
}

/// What the timer and the queue know of a tail. It holds its lock while it works, and loses the tail with the last half, so it cannot keep
/// the broker's directory locked.
struct Alarm {
    timer: Timer,
    sequence: Arc<TailSequence>,
    halves: Mutex<(Weak<Tail>, usize)>,
}

impl Timed for Alarm {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let halves = self.halves.lock();
        halves.0.upgrade()?.tick()
    }
}

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.timer.after(Duration::ZERO, &self);
    }
}

/// A sender with its clones, or the receivers of the buffer at this address.
#[derive(Clone, Copy)]
pub(super) enum Half {
    Sender,
    Receiver(usize),
}

/// Where a value has to go.
#[derive(PartialEq, Eq)]
pub(super) enum Place {
    Memory,
    /// The tail has been written, and this value is too large for it.
    DiskForOne,
    /// The tail has been written, and takes no values.
    DiskForAll,
}

impl Writer {
    fn keeps_values(&self) -> bool {
        !self.is_closed && self.receivers.values().any(|stop| !stop.is_stopped()) // TAIL-5
    }
}

impl MemoryPart for Alarm {
    fn in_memory(&self) -> InMemory {
        self.sequence.in_memory()
    }

    fn flush(&self) -> Result<()> {
        let halves = self.halves.lock();
        halves.0.upgrade().map_or(Ok(()), |tail| tail.flush())
    }

    fn wake_receivers(&self) {
        self.sequence.wake_receivers();
    }
}

thread_local! {
    /// The address of the tail that this thread is writing, or 0.
    static WRITING: Cell<usize> = const { Cell::new(0) };
}

/// Marks this thread as the writer of a tail until it is dropped. A write raises alerts, and the program's logger may send those to the
/// same channel.
struct WritingHere(usize);

impl WritingHere {
    fn new(tail: &Tail) -> Self {
        Self(WRITING.replace(std::ptr::from_ref(tail).addr()))
    }
}

impl Drop for WritingHere {
    fn drop(&mut self) {
        WRITING.set(self.0);
    }
}

impl AtExit for Tail {
    fn run(&self) {
        self.close_unobserved();
    }
}

impl Tail {
    pub(super) fn new(broker: &Broker, topic: &Topic, limits: Limits) -> Result<Self> {
        let context = broker.registry().context();
        let writer = Writer {
            appender: Appender::new(topic, context.clock.clone())?,
            needs_fsync: false,
            senders: 0,
            space: None,
            receivers: SortedMap::new(),
            is_closed: false,
            failure: None,
        };
        let timer = context.timers.create("headwater-tail", &context.clock);
        let sequence = Arc::new(Sequence::new(limits.bytes));
        Ok(Self {
            limits,
            topic: topic.clone(),
            sequence: Arc::clone(&sequence),
            writer: Mutex::new(writer),
            alarm: Arc::new(Alarm { timer, sequence, halves: Mutex::default() }),
            deferred: Mutex::default(),
            process: Process::current(),
            broker: broker.clone(),
        })
    }

    pub(super) fn context(&self) -> &BrokerContext {
        self.broker.registry().context()
    }

    /// Makes all later writes at least as durable as `acks`, and shows the values in the metrics of `queue`.
    pub(super) fn configure(&self, acks: Acks, queue: &Shared) {
        self.writer.lock().needs_fsync |= acks != Acks::Appended;
        *queue.queue.backlog.memory_part.lock() = Some(Arc::downgrade(&self.alarm) as _);
    }

    #[inline]
    pub(super) fn check_process(&self) -> Result<()> {
        self.process.check_current().map_err(|error| Error::Unsupported { what: error.to_string() })
    }

    /// Fails a send that would wait for the write that has caused it.
    pub(super) fn check_not_writing_here(&self) -> Sent {
        if WRITING.get() == std::ptr::from_ref(self).addr() { Err(SendError::Full(())) } else { Ok(()) }
    }

    /// # Errors
    /// [`Error::InvalidConfig`] if only one of this sender and the others drops the oldest values.
    pub(super) fn add_sender(self: &Arc<Self>, space: DiskSpace) -> Result<()> {
        let drops = |space: &DiskSpace| space.on_full == OnFull::DropOldest;
        let mut halves = self.alarm.halves.lock();
        let mut writer = self.writer.lock();
        if let Some(other) = writer.space.as_ref().filter(|other| writer.senders > 0 && drops(other) != drops(&space)) {
            let limit = format!("the channel {} has a sender with {:?}", self.topic.name(), other.on_full);
            return Err(Error::InvalidConfig { setting: "on_full", value: format!("{:?}", space.on_full), limit });
        }
        writer.senders += 1;
        writer.space = Some(space);
        self.join(&mut halves);
        Ok(())
    }

    /// Adds the receivers of `buffer`, which end when `stop` is used. Returns the waker to call then.
    pub(super) fn add_receiver(self: &Arc<Self>, buffer: &Arc<Buffer>, stop: &StopHandle) -> Waker {
        let mut halves = self.alarm.halves.lock();
        let mut writer = self.writer.lock();
        writer.appender.add_buffer(buffer);
        writer.receivers.insert(Arc::as_ptr(buffer).addr(), stop.clone());
        self.join(&mut halves);
        Waker::from(Arc::clone(&self.alarm))
    }

    fn join(self: &Arc<Self>, halves: &mut (Weak<Self>, usize)) {
        *halves = (Arc::downgrade(self), halves.1 + 1);
        self.deferred.lock().get_or_insert_default();
        if halves.1 == 1 {
            // The timer may have fired while it had no tail.
            self.sequence.note_timer_fired();
            if self.sequence.in_memory().since.is_some() {
                Arc::clone(&self.alarm).wake();
            }
        }
    }

    /// Removes a half. The last of its kind writes the values, because the program may be about to exit. Blocks.
    pub(super) fn leave(&self, half: Half) {
        if !self.process.is_current() {
            return;
        }
        let mut halves = self.alarm.halves.lock();
        halves.1 -= 1;
        if halves.1 == 0 {
            halves.0 = Weak::new();
        }
        // The next receiver must find the values that these have dropped.
        self.run_deferred(halves.1 > 0);
        let mut writer = self.writer.lock();
        let was_last = match half {
            Half::Sender => {
                writer.senders -= 1;
                writer.senders == 0
            }
            Half::Receiver(buffer) => {
                writer.receivers.remove(&buffer);
                // The values that it has dropped or read ahead are ready again.
                self.sequence.wake_receivers();
                !writer.keeps_values()
            }
        };
        if was_last {
            // A failure has raised an alert, and the tail's drop tries again.
            let _ = self.write(&mut writer);
        }
    }

    /// Leaves `work` to the timer's thread, or runs it here if there is none.
    pub(super) fn defer(&self, work: Deferred) {
        let mut deferred = self.deferred.lock();
        if let Some(deferred) = deferred.as_mut().filter(|_| self.alarm.timer.after(Duration::ZERO, &self.alarm)) {
            return deferred.push(work);
        }
        drop(deferred);
        work();
    }

    fn run_deferred(&self, accepts_more: bool) {
        let deferred = std::mem::replace(&mut *self.deferred.lock(), accepts_more.then(Vec::new));
        deferred.into_iter().flatten().for_each(|work| work());
    }

    /// Adds the leading `values` for which there is known to be room, and returns their number.
    #[inline]
    pub(super) fn try_push(&self, values: &[&[u8]]) -> usize {
        let timer = &self.alarm.timer;
        self.sequence.push(values, || timer.now(), |since| timer.at(since.saturating_add(self.limits.age), &self.alarm))
    }

    /// Writes the values unless they leave room for `size`. The senders may use the room if this one `is_admitted` by the size limit of
    /// the disk. Blocks.
    ///
    /// # Errors
    /// The error of that write, or of one just before.
    pub(super) fn make_room(&self, size: usize, is_admitted: bool) -> Result<Place> {
        let mut writer = self.writer.lock();
        let place = match writer.keeps_values() {
            false => Place::DiskForAll,
            true if size > self.limits.bytes => Place::DiskForOne,
            true => Place::Memory,
        };
        let used = || self.sequence.in_memory().amount.bytes as usize;
        if place != Place::Memory || used() + size > self.limits.bytes {
            match &writer.failure {
                Some((error, at)) if self.alarm.timer.now() < at.saturating_add(RETRY) => return Err(error.clone()),
                // A failed fsync has stopped the topic, which the next append reports.
                _ => self
                    .write(&mut writer)
                    .or_else(|error| if writer.failure.is_some() { Err(error) } else { Ok(()) })?,
            }
        }
        if place == Place::Memory && is_admitted {
            self.sequence.admit();
        }
        Ok(place)
    }

    /// Does [`Sequence::drop_oldest`], unless the tail takes no values. Blocks.
    pub(super) fn drop_oldest(&self, size: usize) -> (usize, bool) {
        let writer = self.writer.lock();
        if writer.keeps_values() { self.sequence.drop_oldest(size) } else { (0, false) }
    }

    /// Does [`Sequence::ack`], and blocks while the values are being written.
    pub(super) fn ack(&self, numbers: Range<u64>) -> Vec<Written<HeldLease>> {
        self.sequence.ack(numbers.clone()).unwrap_or_else(|| {
            let _writer = self.writer.lock();
            self.sequence.ack(numbers).expect("no write is running")
        })
    }

    /// Does [`Sequence::put_back`], after a write if the values `have_failed` (TAIL-4). Blocks.
    pub(super) fn put_back(&self, numbers: Range<u64>, have_failed: bool) -> (Vec<Written<HeldLease>>, bool) {
        let mut writer = self.writer.lock();
        if let Some(written) = self.sequence.remove_if_written(numbers.clone()) {
            return (written, false);
        }
        if have_failed && writer.failure.is_none() {
            // A failure has raised an alert.
            let _ = self.write(&mut writer);
        }
        self.sequence.put_back(numbers)
    }

    /// Waits briefly for a running write, and returns the number of writes that have ended.
    pub(super) fn wait_for_write(&self) -> u64 {
        if self.sequence.writes().1 {
            drop(self.writer.try_lock_for(WRITE_WAIT_MAX));
        }
        self.sequence.writes().0
    }

    /// Writes all values. Blocks.
    ///
    /// # Errors
    /// Any error from the append or the fsync. The values that were not appended stay in memory.
    pub(super) fn flush(&self) -> Result<()> {
        self.write(&mut self.writer.lock())
    }

    /// Writes all values, and keeps none from now on. Returns the error for those that cannot be written, which the broker's close returns
    /// too. Blocks.
    pub(super) fn close(&self) -> Option<Error> {
        self.check_process().ok()?;
        let mut writer = self.writer.lock();
        let _here = WritingHere::new(self);
        if std::mem::replace(&mut writer.is_closed, true) {
            return None;
        }
        // The values of a deleted topic go with it.
        let cause = self.write(&mut writer).err().filter(|error| !matches!(error, Error::TopicDeleted { .. }))?;
        let values = Some(self.sequence.in_memory().amount.values).filter(|values| *values > 0)?;
        let error = Error::NotStored { channel: self.topic.name().to_string(), values, cause: Box::new(cause) };
        self.report(error.to_string());
        self.context().unseen_errors.add_loss(error.clone());
        Some(error)
    }

    /// Does [`close`](Self::close) where no call is left that could return its error. Without a logger, that goes to stderr.
    fn close_unobserved(&self) {
        if let Some(error) = self.close().filter(|_| ::log::max_level() == ::log::LevelFilter::Off) {
            let _ = writeln!(std::io::stderr(), "headwater: {error}");
        }
    }

    /// Writes the values if the oldest has reached its age, the receivers have stopped, or the last write has failed. Returns when to
    /// look again.
    fn tick(&self) -> Option<Duration> {
        self.run_deferred(true);
        let mut writer = self.writer.lock();
        self.sequence.note_timer_fired();
        if writer.is_closed || self.topic.check_open().is_err() {
            return None;
        }
        let due = |writer: &Writer| match &writer.failure {
            Some((_, at)) => Some(at.saturating_add(RETRY)),
            None => self.sequence.in_memory().since.map(|since| since.saturating_add(self.limits.age)),
        };
        if !writer.keeps_values() || due(&writer).is_some_and(|due| due <= self.alarm.timer.now()) {
            // A failure has raised an alert, and is due again.
            let _ = self.write(&mut writer);
        }
        due(&writer)
    }

    /// Appends all values to the log, and waits until that is as durable as the channel requires.
    fn write(&self, writer: &mut Writer) -> Result<()> {
        let _here = WritingHere::new(self);
        let mut is_first = true;
        let appended = loop {
            match self.sequence.write(writer.keeps_values(), |run| writer.appender.append(run)) {
                Err(error) if writer.space.as_ref().is_some_and(|space| space.free(&error, is_first)) => {
                    is_first = false
                }
                appended => break appended,
            }
        };
        let failure = appended.as_ref().err().map(|error| (error.clone(), self.alarm.timer.now()));
        let had_failed = std::mem::replace(&mut writer.failure, failure).is_some();
        if let Err(error) = &appended {
            self.alarm.timer.after(RETRY, &self.alarm);
            if !had_failed && self.topic.check_open().is_ok() {
                self.report(format!("it cannot write the values that it has in memory, and keeps trying: {error}"));
            }
        }
        appended?;
        // This also reports that the fsync of an earlier write has failed.
        let log = self.topic.partition(0)?.log();
        if writer.needs_fsync { log.sync_to(log.end()) } else { Ok(()) }
    }

    fn report(&self, problem: String) {
        self.context().alerts.raise(Alert::QueueProblem { queue: self.topic.name().to_string(), problem });
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.close_unobserved();
    }
}
