//! Hands the values of a tail to a receiver and its clones, once they have caught up with the log.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::channel::buffer::Buffer;
use crate::channel::signal::{DelayedSignal, StopNotifier};
use crate::channel::tail::appender::HeldLease;
use crate::channel::tail::outbox::Written;
use crate::channel::tail::sequence::{LogView, TakeLimits};
use crate::channel::tail::store::{Half, Holder, Tail};
use crate::channel::tail::values::Values;
use crate::channel::transport::{BoxFuture, Claim, DecodeFailed, Decoder, HeldValues, ReceiverId, Request, SmallValue};
use crate::common::codec::CodecError;
use crate::common::error::{Error, Result};
use crate::common::types::TopicPartition;
use crate::platform::cooperative::runs_tasks;
use crate::queue::builder::IN_FLIGHT_MAX;
use crate::queue::shared::{Shared, TAKE_BYTES_MAX};
use crate::ring::Waiting;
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
    recheck: Arc<DelayedSignal>,
    /// Makes a stop write the values, even if no receiver is waiting (TAIL-5).
    _stop: Waiting<StopNotifier>,
    has_left: OnceLock<()>,
}

/// Values that the receivers of `buffer` have taken from `tail`. The index 0 stands for the number `base`.
#[derive(Clone)]
struct Held {
    tail: Arc<Tail>,
    buffer: Arc<Buffer>,
    base: u64,
}

impl LogView for TailReader {
    fn end(&self) -> u64 {
        self.tail.topic.partition(0).map_or(0, |partition| partition.log().end())
    }

    fn is_drained(&self) -> bool {
        self.is_usable() && (self.queue.is_drained() || seeded_bug!("tail_overtakes_the_log"))
    }
}

impl TailReader {
    pub(in crate::channel) fn new(tail: Arc<Tail>, buffer: &Arc<Buffer>, stop: &StopHandle) -> Self {
        let mut waiting = Waiting::new(StopNotifier(stop.clone()));
        let waker = tail.add_receiver(buffer, stop);
        waiting.arm(&waker);
        if stop.is_stopped() {
            waker.wake();
        }
        Self {
            tail,
            buffer: Arc::clone(buffer),
            queue: buffer.queue.local().expect("only a standalone broker has tails"),
            recheck: Arc::default(),
            _stop: waiting,
            has_left: OnceLock::new(),
        }
    }

    /// Notes that the receivers have ended. That can write the values, and so block.
    pub(in crate::channel) fn leave(&self) {
        self.has_left.get_or_init(|| self.tail.leave(Half::Receiver(self.key())));
    }

    /// Returns the number of unacked values that are only in memory.
    pub(in crate::channel) fn len(&self) -> u64 {
        self.tail.sequence.in_memory().amount.values
    }

    /// Returns the number of values that receivers have taken from memory and still hold.
    pub(in crate::channel) fn held(&self) -> usize {
        self.tail.sequence.held()
    }

    /// Returns the number of writes that have ended.
    pub(in crate::channel) fn writes(&self) -> u64 {
        self.tail.sequence.writes().0
    }

    /// Returns whether more than `writes` have ended, so that the log may have new values. Blocks briefly for a running one.
    pub(in crate::channel) fn has_written_since(&self, writes: u64) -> bool {
        self.tail.wait_for_write() != writes
    }

    /// Returns whether values may be taken from memory at all. Otherwise the queue reports the reason.
    #[inline]
    fn is_usable(&self) -> bool {
        self.tail.topic.check_open().is_ok() && self.tail.check_process().is_ok()
    }

    #[inline]
    fn key(&self) -> usize {
        Arc::as_ptr(&self.buffer).addr()
    }

    /// Returns what holds the values from `number` on, and the index of that one in it.
    #[inline]
    fn holder(&self, last: &mut Option<Holder>, number: u64) -> (Arc<dyn HeldValues>, u32) {
        let is_fit = |holder: &Holder| holder.buffer == self.key() && number.wrapping_sub(holder.base) <= INDEX_MAX;
        let holder = match last {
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
        if self.queue.queue.may_be_paused() || !self.is_usable() {
            return None;
        }
        self.tail.sequence.take_small(copy.bytes.len(), IN_FLIGHT_MAX, |last, number, value| {
            copy.bytes[..value.len()].copy_from_slice(value);
            copy.len = value.len();
            let (held, index) = self.holder(last, number);
            copy.index = index;
            held
        })
    }

    /// Does [`ValueSource::take`](crate::channel::transport::ValueSource::take), unless an older value is on disk.
    pub(in crate::channel) fn take(&self, request: Request, decoder: &mut dyn Decoder) -> Option<Claim> {
        if !self.buffer.has_nothing_for(request.receiver) {
            return None;
        }
        // The queue could not lease more.
        let held = IN_FLIGHT_MAX.saturating_sub(self.buffer.held());
        let limits = TakeLimits { len: request.max, size: TAKE_BYTES_MAX, held };
        let mut copies = Values::default();
        let taken = self.tail.sequence.take(self, limits, &mut copies, |last, first| (self.holder(last, first), first));
        self.buffer.set_caught_up(taken.is_some());
        let ((held, start), first) = taken?;

        // If the codec panics, the values count as dropped.
        let mut claim = Claim { held, values: start..start + copies.len() as u32, receiver: request.receiver };
        decoder.reserve(copies.len());
        let failure = copies.iter().enumerate().find_map(|(at, value)| Some((at, decoder.decode(value).err()?)));
        let Some((at, cause)) = failure else { return Some(claim) };
        // A later value gets its error from the next call.
        let kept = at.max(1);
        claim.values.end = start + kept as u32;
        self.put_back(first + kept as u64..first + copies.len() as u64);
        if at > 0 {
            return Some(claim);
        }
        claim.note_undecodable(decoder.error(), &cause);
        None
    }

    /// Makes the held values with these `numbers` ready again, without counting their deliveries.
    fn put_back(&self, numbers: Range<u64>) {
        if numbers.is_empty() {
            return;
        }
        for Written { offsets, lease, .. } in self.tail.put_back(numbers, false).0 {
            lease.inspect(|lease| lease.part(offsets).give_back());
            self.buffer.set_caught_up(false);
        }
    }

    /// Returns whether a [`take`](Self::take) may find values. Otherwise it makes sure that `signal` is used when one may.
    pub(in crate::channel) fn has_values_or_watch(&self, signal: &StopHandle) -> bool {
        if !self.tail.sequence.has_values_or_watch(self.key(), signal) {
            return false;
        }
        if self.is_drained() {
            return true;
        }
        // This comes before the next check, because a resume uses the signal.
        self.tail.sequence.watch(self.key(), signal);
        if !self.queue.is_paused() && !signal.is_stopped() {
            self.recheck.set(&self.tail.context().wake_timer, RECHECK, signal);
        }
        self.is_drained()
    }
}

impl Drop for TailReader {
    fn drop(&mut self) {
        self.leave();
        drop(self.tail.sequence.leave(self.key(), |last| last.take_if(|holder| holder.buffer == self.key())));
    }
}

impl Held {
    #[inline]
    fn numbers(&self, values: Range<u32>) -> Range<u64> {
        self.base + u64::from(values.start)..self.base + u64::from(values.end)
    }

    /// Writes the values with these `numbers`, on which `receiver` has failed, and returns their claims (TAIL-4). If that fails, they
    /// stay in memory. Blocks.
    fn hand_over(&self, numbers: Range<u64>, receiver: ReceiverId) -> Vec<Claim> {
        let (written, were_in_memory) = self.tail.put_back(numbers, true);
        if were_in_memory {
            self.buffer.back_off_without_lease(receiver);
        }
        self.claims_to_fail(written, receiver)
    }

    /// Makes the values of `claims` come again. They are ready at once if their receiver has left, so the others have to look.
    fn fail_all(&self, claims: Vec<Claim>) {
        drop(claims);
        self.tail.sequence.wake_receivers();
    }

    fn claims_to_fail(&self, written: Vec<Written<HeldLease>>, receiver: ReceiverId) -> Vec<Claim> {
        if written.iter().any(|written| written.lease.is_none()) {
            self.buffer.back_off_without_lease(receiver);
        }
        self.claims(written, receiver).into_iter().flatten().collect()
    }

    fn claims(&self, written: Vec<Written<HeldLease>>, receiver: ReceiverId) -> Vec<Result<Claim>> {
        let claim = |Written { offsets, lease, .. }: Written<HeldLease>| {
            let expired = || Error::DeliveryExpired {
                queue: self.buffer.queue.name().into(),
                partition: TopicPartition { topic: self.tail.topic.name().clone(), partition: 0 },
                offset: offsets.start,
            };
            Ok(self.buffer.adopt(lease.ok_or_else(expired)?, offsets, receiver))
        };
        written.into_iter().map(claim).collect()
    }

    /// Acks those of `values` that are in memory, and returns the claims of the others. Blocks while they are being written.
    fn start_ack(&self, values: Range<u32>, receiver: ReceiverId) -> Vec<Result<Claim>> {
        self.claims(self.tail.ack(self.numbers(values)), receiver)
    }
}

impl HeldValues for Held {
    fn try_ack(&self, values: Range<u32>) -> bool {
        self.tail.sequence.try_ack(self.numbers(values))
    }

    fn ack(&self, values: Range<u32>, receiver: ReceiverId) -> Result<()> {
        self.start_ack(values, receiver).into_iter().try_for_each(|claim| claim?.ack())
    }

    // This is `inline`, so that only a program with a durable channel compiles its future.
    #[inline]
    fn ack_async(self: Arc<Self>, values: Range<u32>, receiver: ReceiverId) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let claims = match self.tail.sequence.ack(self.numbers(values.clone())) {
                Some(written) => self.claims(written, receiver),
                None => {
                    self.tail.context().threads().unblock_with(&self, move |it| it.start_ack(values, receiver)).await
                }
            };
            for claim in claims {
                if let Some(acking) = claim?.start_ack() {
                    acking.await?;
                }
            }
            Ok(())
        })
    }

    fn fail(&self, values: Range<u32>, receiver: ReceiverId) {
        let numbers = self.numbers(values);
        if let Some(written) = self.tail.sequence.remove_if_written(numbers.clone()) {
            return self.fail_all(self.claims_to_fail(written, receiver));
        }
        let context = self.tail.context();
        if !runs_tasks() || !context.threads().uses_pool() || context.clock.is_manual() {
            return self.fail_all(self.hand_over(numbers, receiver));
        }
        // The write would block an executor.
        self.buffer.hold_up(receiver);
        let held = self.clone();
        self.tail.defer(Box::new(move || {
            held.fail_all(held.hand_over(numbers, receiver));
            held.buffer.end_hold_up(receiver);
        }));
    }

    fn note_undecodable(&self, index: u32, receiver: ReceiverId, error: DecodeFailed, cause: &CodecError) {
        let claims = self.hand_over(self.numbers(index..index + 1), receiver);
        claims.into_iter().for_each(|claim| claim.note_undecodable(error, cause));
    }
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InMemory").field("topic", self.tail.topic.name()).field("base", &self.base).finish()
    }
}
