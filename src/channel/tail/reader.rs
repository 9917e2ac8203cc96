//! Hands the values of a tail to a receiver and its clones, once they have caught up with the log.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::channel::backlog::InMemory;
use crate::channel::buffer::Buffer;
use crate::channel::tail::outbox::Written;
use crate::channel::tail::store::{Half, Holder, State, Tail};
use crate::channel::tail::values::Values;
use crate::channel::transport::{BoxFuture, Claim, DecodeFailed, Decoder, HeldValues, ReceiverId, Request, SmallValue};
use crate::common::codec::CodecError;
use crate::common::error::{Error, Result};
use crate::common::types::TopicPartition;
use crate::platform::sync::plain::Mutex;
use crate::platform::timer::Timed;
use crate::queue::builder::IN_FLIGHT_MAX;
use crate::queue::shared::{Shared, TAKE_BYTES_MAX};
use crate::ring::stop::StopHandle;

/// The interval at which a waiting receiver looks whether the log still keeps it from the values in memory. Nothing wakes it if
/// another takes the last written value.
const RECHECK: Duration = Duration::from_millis(10);
/// The highest index with which a claim starts, so that its end fits into a `u32`.
const INDEX_MAX: u64 = (1 << 31) - 1;

pub(in crate::channel) struct TailReader {
    tail: Arc<Tail>,
    buffer: Arc<Buffer>,
    queue: Arc<Shared>,
    recheck: Arc<Recheck>,
    has_left: OnceLock<()>,
}

/// The timer target that wakes the waiting receivers.
#[derive(Default)]
struct Recheck(Mutex<Option<StopHandle>>);

impl Timed for Recheck {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let signal = self.0.lock().take();
        signal.inspect(|signal| signal.stop());
        None
    }
}

/// Values that the receivers of `buffer` have taken from `tail`. The index 0 stands for the number `base`.
struct Held {
    tail: Arc<Tail>,
    buffer: Arc<Buffer>,
    base: u64,
}

impl TailReader {
    pub(in crate::channel) fn new(tail: Arc<Tail>, buffer: &Arc<Buffer>) -> Self {
        tail.join(Half::Receiver);
        let mut state = tail.state.lock();
        state.buffers.retain(|buffer| buffer.strong_count() > 0);
        state.buffers.push(Arc::downgrade(buffer));
        drop(state);
        let queue = buffer.queue.local().expect("only a standalone broker has tails");
        Self { tail, buffer: Arc::clone(buffer), queue, recheck: Arc::default(), has_left: OnceLock::new() }
    }

    /// Notes that the receivers have ended. That can write the values, and so block.
    pub(in crate::channel) fn leave(&self) {
        self.has_left.get_or_init(|| self.tail.leave(Half::Receiver));
    }

    pub(in crate::channel) fn in_memory(&self) -> InMemory {
        self.tail.in_memory()
    }

    /// Returns the number of values that receivers have taken from memory and still hold.
    pub(in crate::channel) fn held(&self) -> usize {
        self.tail.state.lock().outbox.held_len()
    }

    fn is_caught_up(&self) -> bool {
        self.tail.topic.check_open().is_ok() && self.queue.is_drained()
    }

    #[inline]
    fn key(&self) -> usize {
        Arc::as_ptr(&self.buffer).addr()
    }

    /// Returns what holds the values from `number` on, and the index of that one in it.
    #[inline]
    fn holder(&self, state: &mut State, number: u64) -> (Arc<dyn HeldValues>, u32) {
        let is_fit = |holder: &Holder| holder.buffer == self.key() && number.wrapping_sub(holder.base) <= INDEX_MAX;
        let holder = match &mut state.holder {
            Some(holder) if is_fit(holder) => holder,
            // The reader that has made the former one still has its tail and its buffer, so this drops neither.
            other => {
                let held = Held { tail: Arc::clone(&self.tail), buffer: Arc::clone(&self.buffer), base: number };
                other.insert(Holder { buffer: self.key(), base: number, held: Arc::new(held) })
            }
        };
        (Arc::clone(&holder.held), (number - holder.base) as u32)
    }

    /// Does [`ValueSource::take_small`](crate::channel::transport::ValueSource::take_small) for a receiver that
    /// [is caught up](Buffer::is_caught_up).
    #[inline]
    pub(in crate::channel) fn take_small(&self, copy: &mut SmallValue) -> Option<Arc<dyn HeldValues>> {
        let mut state = self.tail.state.lock();
        if state.has_written || state.outbox.held_len() >= IN_FLIGHT_MAX || self.queue.queue.may_be_paused() {
            return None;
        }
        self.tail.topic.check_open().ok()?;
        let (number, value) = state.outbox.take(copy.bytes.len())?;
        copy.bytes[..value.len()].copy_from_slice(value);
        copy.len = value.len();
        let held;
        (held, copy.index) = self.holder(&mut state, number);
        Some(held)
    }

    /// Does [`ValueSource::take`](crate::channel::transport::ValueSource::take), unless an older value is on disk.
    pub(in crate::channel) fn take(&self, request: Request, decoder: &mut dyn Decoder) -> Option<Claim> {
        if !self.buffer.has_nothing_for(request.receiver) {
            return None;
        }
        let may_hold = IN_FLIGHT_MAX.saturating_sub(self.buffer.held());
        let mut copies = Values::default();
        let mut state = self.tail.state.lock();
        let log_end = self.tail.log().ok()?.end();
        let is_caught_up = self.is_caught_up() || seeded_bug!("tail_overtakes_the_log");
        state.has_written &= !is_caught_up;
        // The queue could not lease more.
        let max = request.max.min(may_hold.saturating_sub(state.outbox.held_len()));
        let first = (is_caught_up && max > 0).then(|| self.copy_next(&mut state, max, log_end, &mut copies)).flatten();
        let holder = first.map(|first| self.holder(&mut state, first));
        drop(state);
        self.buffer.set_caught_up(is_caught_up);
        let ((held, start), first) = holder.zip(first)?;

        // If the codec panics, the values count as dropped.
        let mut claim = Claim { held, values: start..start + copies.len() as u32, receiver: request.receiver };
        decoder.reserve(copies.len());
        let failure = copies.iter_from(0).enumerate().find_map(|(at, value)| Some((at, decoder.decode(value).err()?)));
        let Some((at, cause)) = failure else { return Some(claim) };
        // A later value gets its error from the next call.
        let kept = at.max(1);
        claim.values.end = start + kept as u32;
        put_back(&self.tail, &self.buffer, first + kept as u64..first + copies.len() as u64);
        if at > 0 {
            return Some(claim);
        }
        claim.note_undecodable(decoder.error(), &cause);
        None
    }

    /// Takes up to `max` consecutive values, and returns the number of the first. The log had none to deliver when it ended at `log_end`.
    fn copy_next(&self, state: &mut State, max: usize, log_end: u64, copies: &mut Values) -> Option<u64> {
        if state.outbox.has_returned() {
            return state.outbox.take_returned(max, copies);
        }
        let mut first = None;
        let mut may_rotate = true;
        while copies.len() < max && copies.size() < TAKE_BYTES_MAX {
            if let Some((number, value)) = state.outbox.take(usize::MAX) {
                first.get_or_insert(number);
                copies.push(value, usize::MAX);
                continue;
            }
            let mut inbox = self.tail.inbox.lock();
            // A sender that has stored a large value on disk may have sent the next one since (TAIL-2).
            let is_in_order = self.tail.log().is_ok_and(|log| log.end() == log_end);
            if !std::mem::take(&mut may_rotate) || inbox.values.len() == 0 || !is_in_order {
                break;
            }
            state.outbox.rotate(&mut inbox.values);
            self.tail.update_room(state, &mut inbox);
        }
        first
    }

    /// Returns whether a [`take`](Self::take) may find values. Otherwise it makes sure that `signal` is used when one may.
    pub(in crate::channel) fn has_values_or_watch(&self, signal: &StopHandle) -> bool {
        let is_caught_up = self.is_caught_up();
        let state = self.tail.state.lock();
        let mut inbox = self.tail.inbox.lock();
        let has_values = state.outbox.has_deliverable() || inbox.values.len() > 0;
        if signal.is_stopped() {
            // A clone may be waiting for its successor.
        } else if !has_values {
            inbox.waiting.insert(self.key(), signal.clone());
        } else if !is_caught_up {
            *self.recheck.0.lock() = Some(signal.clone());
            self.tail.context().wake_timer.after(RECHECK, &self.recheck);
        }
        has_values && is_caught_up
    }
}

impl Drop for TailReader {
    fn drop(&mut self) {
        self.leave();
        let holder = self.tail.state.lock().holder.take_if(|holder| holder.buffer == self.key());
        drop(holder);
        self.tail.inbox.lock().waiting.remove(&self.key());
    }
}

/// Makes the held values with these `numbers` ready again, without counting their deliveries.
fn put_back(tail: &Tail, buffer: &Buffer, numbers: Range<u64>) {
    for Written { offsets, lease } in release(tail, numbers).0 {
        lease.inspect(|lease| lease.part(offsets).give_back());
        buffer.set_caught_up(false);
    }
}

/// Puts back the held values with these `numbers` that are in memory. Returns the others, and whether there were any in memory.
fn release(tail: &Tail, numbers: Range<u64>) -> (Vec<Written>, bool) {
    let mut state = tail.state.lock();
    let written = state.outbox.remove_written(numbers.clone());
    let were_in_memory = state.outbox.put_back(numbers);
    let waiting = were_in_memory.then(|| std::mem::take(&mut tail.inbox.lock().waiting));
    drop(state);
    waiting.iter().flat_map(|waiting| waiting.values()).for_each(StopHandle::stop);
    (written, were_in_memory)
}

impl Held {
    #[inline]
    fn numbers(&self, values: Range<u32>) -> Range<u64> {
        self.base + u64::from(values.start)..self.base + u64::from(values.end)
    }

    /// Acks those of `values` that are in memory, and returns the claims of the others.
    fn start_ack(&self, values: Range<u32>, receiver: ReceiverId) -> Vec<Result<Claim>> {
        let numbers = self.numbers(values);
        let mut state = self.tail.state.lock();
        let written = state.outbox.remove_written(numbers.clone());
        state.outbox.ack(numbers);
        drop(state);
        written.into_iter().map(|written| self.claim(written, receiver)).collect()
    }

    /// Writes `values`, on which `receiver` has failed, and returns their claims (TAIL-4). If that fails, they stay in memory.
    fn hand_over(&self, values: Range<u32>, receiver: ReceiverId) -> Vec<Claim> {
        let numbers = self.numbers(values);
        let mut state = self.tail.state.lock();
        if !state.outbox.has_written(numbers.end - 1..numbers.end) {
            // A failure has raised an alert.
            let _ = self.tail.write(&mut state, &mut self.tail.inbox.lock());
        }
        drop(state);
        let (written, were_in_memory) = release(&self.tail, numbers);
        if were_in_memory || written.iter().any(|written| written.lease.is_none()) {
            self.buffer.back_off_without_lease(receiver);
        }
        written.into_iter().filter_map(|written| self.claim(written, receiver).ok()).collect()
    }

    fn claim(&self, Written { offsets, lease }: Written, receiver: ReceiverId) -> Result<Claim> {
        let partition = || TopicPartition { topic: self.tail.topic.name().clone(), partition: 0 };
        let expired = || Error::DeliveryExpired {
            queue: self.buffer.queue.name().into(),
            partition: partition(),
            offset: offsets.start,
        };
        Ok(self.buffer.adopt(lease.ok_or_else(expired)?, offsets, receiver))
    }
}

impl HeldValues for Held {
    fn try_ack(&self, values: Range<u32>) -> bool {
        let numbers = self.numbers(values);
        let mut state = self.tail.state.lock();
        let are_in_memory = !state.outbox.has_written(numbers.clone());
        if are_in_memory {
            state.outbox.ack(numbers);
        }
        are_in_memory
    }

    fn ack(&self, values: Range<u32>, receiver: ReceiverId) -> Result<()> {
        self.start_ack(values, receiver).into_iter().try_for_each(|claim| claim?.ack())
    }

    // This is `inline`, so that only a program with a durable channel compiles its future.
    #[inline]
    fn ack_async(self: Arc<Self>, values: Range<u32>, receiver: ReceiverId) -> BoxFuture<'static, Result<()>> {
        let claims = self.start_ack(values, receiver);
        Box::pin(async move {
            for claim in claims {
                claim?.ack_async().await?;
            }
            Ok(())
        })
    }

    fn fail(&self, values: Range<u32>, receiver: ReceiverId) {
        drop(self.hand_over(values, receiver));
    }

    fn note_undecodable(&self, index: u32, receiver: ReceiverId, error: DecodeFailed, cause: &CodecError) {
        self.hand_over(index..index + 1, receiver).into_iter().for_each(|claim| claim.note_undecodable(error, cause));
    }
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemory").field("topic", self.tail.topic.name()).field("base", &self.base).finish()
    }
}
