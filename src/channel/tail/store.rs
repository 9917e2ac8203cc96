//! The two locks of a tail, its limits, and the write that empties it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam::utils::CachePadded;

use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::channel::backlog::{Amount, InMemory};
use crate::channel::buffer::Buffer;
use crate::channel::tail::outbox::Outbox;
use crate::channel::tail::values::{Values, size_of};
use crate::channel::transport::HeldValues;
use crate::clients::producer::{Producer, SendBatchError};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::log::Log;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::timer::{Timed, Timer};
use crate::queue::in_memory::Withheld;
use crate::ring::Notify;
use crate::ring::stop::StopHandle;

/// The time after which a write that has failed is tried again.
pub(super) const RETRY: Duration = Duration::from_millis(100);
/// The most values and bytes in one batch of a write.
const BATCH_LEN: usize = 1024;
const BATCH_BYTES: usize = 128 << 10;

/// The arguments of [`memory_first`](crate::channel::ChannelBuilder::memory_first).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::channel) struct Limits {
    pub(in crate::channel) bytes: usize,
    pub(in crate::channel) age: Duration,
}

pub(in crate::channel) struct Tail {
    pub(super) limits: Limits,
    pub(super) topic: Topic,
    /// Lock order: after `alarm`, and before `inbox` and every lock of the queue. It is never held with the lock of a [`Buffer`].
    pub(super) state: CachePadded<Mutex<State>>,
    pub(super) inbox: CachePadded<Mutex<Inbox>>,
    alarm: Arc<Alarm>,
    timer: Timer,
    /// The number of times that the timer has fired. Tasks that wait for a failing disk try again at each.
    ticks: AtomicU64,
    pub(super) ticked: Notify,
    broker: Broker,
}

pub(super) struct State {
    pub(super) outbox: Outbox,
    /// What the next values are handed out with.
    pub(super) holder: Option<Holder>,
    /// The buffers of the receivers, including those that have ended but still hold values.
    pub(super) buffers: Vec<Weak<Buffer>>,
    /// Whether values have been written since a receiver has found that the log has none to deliver (TAIL-2).
    pub(super) has_written: bool,
    producer: Producer,
    /// Whether any half has asked for an fsync of each write.
    needs_fsync: bool,
    senders: usize,
    receivers: usize,
    is_closed: bool,
    /// Whether a send has passed the size limit of the disk since the last write.
    is_admitted: bool,
    /// The error of the last write, and its uptime.
    failure: Option<(Error, Duration)>,
}

/// The [`HeldValues`] of one receiver's buffer, whose indexes count from the value with the number `base`.
pub(super) struct Holder {
    pub(super) buffer: usize,
    pub(super) base: u64,
    pub(super) held: Arc<dyn HeldValues>,
}

#[derive(Default)]
pub(super) struct Inbox {
    pub(super) values: Values,
    /// The size up to which a send may add to the values without asking. It is too low once others have been acked.
    room: usize,
    /// The signals of the waiting receivers, by the address of their buffer.
    pub(super) waiting: SortedMap<usize, StopHandle>,
    is_timed: bool,
}

/// The timer target, with the number of halves. It holds its lock while it works, and loses the tail with the last half, so it cannot
/// keep the broker's directory locked.
#[derive(Default)]
struct Alarm(Mutex<(Weak<Tail>, usize)>);

impl Timed for Alarm {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let halves = self.0.lock();
        halves.0.upgrade()?.tick()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Half {
    Sender,
    Receiver,
}

/// Where a value has to go.
pub(super) enum Place {
    Memory,
    /// The tail is empty, and does not take the value.
    Disk,
}

impl State {
    fn count(&mut self, half: Half) -> &mut usize {
        if half == Half::Sender { &mut self.senders } else { &mut self.receivers }
    }

    fn keeps_values(&self) -> bool {
        self.receivers > 0 && !self.is_closed // TAIL-5
    }
}

impl Tail {
    pub(super) fn new(broker: &Broker, topic: &Topic, limits: Limits) -> Result<Self> {
        let context = broker.registry().context();
        let state = State {
            outbox: Outbox::default(),
            holder: None,
            buffers: Vec::new(),
            producer: topic.producer_builder().acks(Acks::Appended).build()?,
            has_written: false,
            needs_fsync: false,
            senders: 0,
            receivers: 0,
            is_closed: false,
            is_admitted: false,
            failure: None,
        };
        Ok(Self {
            limits,
            topic: topic.clone(),
            state: CachePadded::new(Mutex::new(state)),
            inbox: CachePadded::default(),
            alarm: Arc::default(),
            timer: context.timers.create("headwater-tail", &context.clock),
            ticks: AtomicU64::new(0),
            ticked: Notify::new(),
            broker: broker.clone(),
        })
    }

    pub(super) fn context(&self) -> &BrokerContext {
        self.broker.registry().context()
    }

    pub(super) fn log(&self) -> Result<&Arc<Log>> {
        Ok(self.topic.partition(0)?.log())
    }

    /// Makes all later writes at least as durable as `acks`.
    pub(super) fn require(&self, acks: Acks) {
        self.state.lock().needs_fsync |= acks != Acks::Appended;
    }

    pub(super) fn join(self: &Arc<Self>, half: Half) {
        let mut halves = self.alarm.0.lock();
        *halves = (Arc::downgrade(self), halves.1 + 1);
        *self.state.lock().count(half) += 1;
        if halves.1 == 1 {
            // The timer may have fired while it had no tail.
            self.inbox.lock().is_timed = false;
        }
    }

    /// Removes a half. The last of its kind writes the values, because the program may be about to exit.
    pub(super) fn leave(&self, half: Half) {
        let mut state = self.state.lock();
        *state.count(half) -= 1;
        if *state.count(half) == 0 {
            // A failure has raised an alert, and the tail's drop tries again.
            let _ = self.write(&mut state, &mut self.inbox.lock());
        }
        drop(state);
        let mut halves = self.alarm.0.lock();
        halves.1 -= 1;
        if halves.1 == 0 {
            halves.0 = Weak::new();
        }
    }

    /// Adds the leading `values` for which the inbox is known to have room, and returns their number.
    #[inline]
    pub(super) fn try_push(&self, values: &[&[u8]]) -> usize {
        let mut inbox = self.inbox.lock();
        let was_empty = inbox.values.len() == 0;
        let mut count = 0;
        while let Some(value) = values.get(count).filter(|value| inbox.values.size() + size_of(value) <= inbox.room) {
            inbox.values.push(value, self.limits.bytes);
            count += 1;
        }
        if was_empty && count > 0 {
            let waiting = self.note_first_value(&mut inbox);
            drop(inbox);
            waiting.values().for_each(StopHandle::stop);
        }
        count
    }

    pub(super) fn has_room_for(&self, size: usize) -> bool {
        let inbox = self.inbox.lock();
        inbox.values.size() + size <= inbox.room
    }

    /// Starts the age of the inbox, and returns the signals of the receivers to wake.
    #[inline(never)]
    fn note_first_value(&self, inbox: &mut Inbox) -> SortedMap<usize, StopHandle> {
        inbox.values.since = self.timer.now();
        if !inbox.is_timed {
            inbox.is_timed = self.timer.at(inbox.values.since.saturating_add(self.limits.age), &self.alarm);
        }
        std::mem::take(&mut inbox.waiting)
    }

    /// Tells the senders how much room the outbox leaves them.
    pub(super) fn update_room(&self, state: &State, inbox: &mut Inbox) {
        let is_open = state.is_admitted && state.keeps_values();
        inbox.room = if is_open { self.limits.bytes.saturating_sub(state.outbox.size()) } else { 0 };
    }

    /// Writes the values unless they leave room for `size`. The senders may use the room if this one `is_admitted` by the size limit of
    /// the disk. Blocks.
    ///
    /// # Errors
    /// The error of that write, or of one just before.
    pub(super) fn make_room(&self, size: usize, is_admitted: bool) -> Result<Place> {
        let mut state = self.state.lock();
        let mut inbox = self.inbox.lock();
        let is_kept = state.keeps_values() && size <= self.limits.bytes;
        if !is_kept || state.outbox.size() + inbox.values.size() + size > self.limits.bytes {
            match &state.failure {
                Some((error, at)) if self.timer.now() < at.saturating_add(RETRY) => return Err(error.clone()),
                _ => self.write(&mut state, &mut inbox)?,
            }
        }
        state.is_admitted |= is_admitted;
        self.update_room(&state, &mut inbox);
        Ok(if is_kept { Place::Memory } else { Place::Disk })
    }

    /// Drops the oldest values that no receiver holds, to leave room for `size` and a sixteenth of the limit. Returns their number,
    /// and whether `size` fits now. It drops none if that cannot help.
    pub(super) fn drop_oldest(&self, size: usize) -> (usize, bool) {
        let mut state = self.state.lock();
        let mut inbox = self.inbox.lock();
        let Some(kept) = self
            .limits
            .bytes
            .checked_sub(size)
            .filter(|kept| state.keeps_values() && state.outbox.held_size() <= *kept)
        else {
            return (0, false);
        };
        let target = kept.min(self.limits.bytes - self.limits.bytes / 16);
        let mut of_outbox = 0;
        while state.outbox.size() + inbox.values.size() > target && state.outbox.drop_oldest() {
            of_outbox += 1;
        }
        let is_too_large = |index: &usize| state.outbox.size() + inbox.values.size_from(*index) > target;
        let of_inbox = (0..inbox.values.len()).take_while(is_too_large).count();
        inbox.values.remove_front(of_inbox);
        (of_outbox + of_inbox, state.outbox.size() + inbox.values.size() <= kept)
    }

    /// Writes all values. Blocks.
    ///
    /// # Errors
    /// Any error from the append or the fsync. The values that were not appended stay in memory.
    pub(super) fn flush(&self) -> Result<()> {
        self.write(&mut self.state.lock(), &mut self.inbox.lock())
    }

    /// Writes all values, and keeps none from now on. The broker's close reports those that cannot be written. Blocks.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        let mut inbox = self.inbox.lock();
        if std::mem::replace(&mut state.is_closed, true) {
            return;
        }
        match self.write(&mut state, &mut inbox) {
            // The values have been deleted with their topic.
            Ok(()) | Err(Error::TopicDeleted { .. }) => {}
            Err(cause) => {
                let values = (state.outbox.len() + inbox.values.len()) as u64;
                let error = Error::NotStored { channel: self.topic.name().to_string(), values, cause: Box::new(cause) };
                self.report(error.to_string());
                self.context().unseen_errors.add(error);
            }
        }
    }

    pub(in crate::channel) fn in_memory(&self) -> InMemory {
        let state = self.state.lock();
        let inbox = self.inbox.lock();
        let values = (state.outbox.len() + inbox.values.len()) as u64;
        let amount = Amount { values, bytes: (state.outbox.size() + inbox.values.size()) as u64 };
        InMemory { amount, oldest_age: since(&state, &inbox).map(|since| self.timer.now().saturating_sub(since)) }
    }

    pub(super) fn ticks(&self) -> u64 {
        self.ticks.load(Ordering::Relaxed) // Relaxed: `ticked` orders it.
    }

    /// Writes the values if the oldest has reached its age, or the last write has failed. Returns when to look again.
    fn tick(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let mut inbox = self.inbox.lock();
        let due = |state: &State, inbox: &Inbox| match &state.failure {
            _ if state.is_closed || self.topic.check_open().is_err() => None,
            Some((_, at)) => Some(at.saturating_add(RETRY)),
            None => since(state, inbox).map(|since| since.saturating_add(self.limits.age)),
        };
        if due(&state, &inbox).is_some_and(|due| due <= self.timer.now()) {
            // A failure has raised an alert, and is due again.
            let _ = self.write(&mut state, &mut inbox);
        }
        let next = due(&state, &inbox);
        inbox.is_timed = next.is_some();
        drop((inbox, state));
        self.ticks.fetch_add(1, Ordering::Relaxed); // Relaxed: `ticked` orders it.
        self.ticked.notify_all();
        next
    }

    /// Appends all values to the log (TAIL-1), and waits until they are as durable as the channel requires.
    pub(super) fn write(&self, state: &mut State, inbox: &mut Inbox) -> Result<()> {
        let has_values = since(state, inbox).is_some();
        let written = if has_values { self.append_all(state, inbox) } else { Ok(()) };
        state.is_admitted &= !has_values;
        state.has_written |= has_values;
        self.update_room(state, inbox);
        let failure = written.as_ref().err().map(|error| (error.clone(), self.timer.now()));
        let had_failed = std::mem::replace(&mut state.failure, failure).is_some();
        if let Err(error) = &written {
            self.timer.after(RETRY, &self.alarm);
            if !had_failed && self.topic.check_open().is_ok() {
                self.report(format!("it cannot write the values that it has in memory, and keeps trying: {error}"));
            }
        }
        written
    }

    fn append_all(&self, state: &mut State, inbox: &mut Inbox) -> Result<()> {
        self.append_older(state)?;
        let State { outbox, producer, .. } = state;
        let mut count = 0;
        let appended = append(producer, outbox.unread(), |_| count += 1);
        outbox.skip(count);
        appended?;
        outbox.rotate(&mut Values::default());

        let mut count = 0;
        let appended = append(producer, inbox.values.iter_from(0), |_| count += 1);
        inbox.values.remove_front(count);
        appended?;
        let log = self.log()?;
        if state.needs_fsync { log.sync_to(log.end()) } else { Ok(()) }
    }

    /// Appends the values that receivers have taken, and leases those that they still hold (TAIL-3).
    fn append_older(&self, state: &mut State) -> Result<()> {
        let State { outbox, producer, buffers, .. } = state;
        let older = outbox.retire_held();
        if older.is_empty() {
            return Ok(());
        }
        let queue = buffers.iter().filter_map(Weak::upgrade).find_map(|buffer| buffer.queue.local());
        let withheld = queue.filter(|_| !seeded_bug!("tail_does_not_lease_held_values")).and_then(Withheld::new);
        let mut offsets = Vec::new();
        let appended = append(producer, older.values().map(|value| &*value.bytes), |offset| offsets.push(offset));
        let written = older.iter().zip(offsets).map(|((number, value), offset)| (*number, offset, value.is_held));
        let written = Vec::from_iter(written);
        for run in written.chunk_by(|(_, offset, is_held), next| (offset + 1, *is_held) == (next.1, next.2)) {
            let (_, first, is_held) = run[0];
            let lease = withheld.as_ref().filter(|_| is_held).and_then(|it| it.lease(first..first + run.len() as u64));
            let lease = lease.map(Arc::new);
            for &(number, offset, _) in run {
                outbox.remove_older(number);
                if is_held {
                    outbox.note_written(number, offset, lease.clone());
                }
            }
        }
        appended
    }

    fn report(&self, problem: String) {
        self.context().alerts.raise(Alert::QueueProblem { queue: self.topic.name().to_string(), problem });
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns the uptime since which a tail has its oldest value.
fn since(state: &State, inbox: &Inbox) -> Option<Duration> {
    state.outbox.since().or((inbox.values.len() > 0).then_some(inbox.values.since))
}

/// Appends `values` in batches, and passes the offset of each to `note`.
fn append<'v>(
    producer: &mut Producer,
    mut values: impl Iterator<Item = &'v [u8]>,
    mut note: impl FnMut(Offset),
) -> Result<()> {
    let mut records = Vec::new();
    loop {
        let mut bytes = 0;
        while records.len() < BATCH_LEN
            && bytes < BATCH_BYTES
            && let Some(value) = values.next()
        {
            bytes += value.len();
            records.push(Record::new(value).partition(0));
        }
        if records.is_empty() {
            return Ok(());
        }
        match producer.send_batch(&records) {
            Ok(sent) => sent.iter().for_each(|record| note(record.offset)),
            Err(SendBatchError { sent, error }) => {
                sent.iter().map_while(Option::as_ref).for_each(|record| note(record.offset));
                return Err(*error);
            }
        }
        records.clear();
    }
}
