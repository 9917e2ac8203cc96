//! The values that a receiver and its clones have leased, from their arrival until they are acked or return to the queue.
//!
//! - ORDER-1: the queue leases its lowest offsets first, and a receive takes the lowest unread one.
//! - ORDER-2: whenever a value returns to the queue, all unread ones return too, under the lock that a receive needs.
//! - ORDER-3: a receiver that has dropped a value gets none during its backoff. The value is ready before the receiver goes on.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::topic::context::BrokerContext;
use crate::channel::read_ahead::{ReadAhead, Totals, UNREAD_TIME_MAX};
use crate::channel::transport::{BoxFuture, Claim, DecodeFailed, Decoder, HeldValues, ReceiverId, Request, SmallValue};
use crate::common::codec::CodecError;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicUsize, Ordering};
use crate::queue::lease::Lease;
use crate::queue::partition::records::Records;
use crate::queue::{Delivery, Queue};
use crate::ring::stop::StopHandle;

/// The first failed delivery of a value that raises an alert. Each doubling raises another.
const ALERT_FROM: u32 = 4;
/// The interval at which a receiver that is [held up](Buffer::hold_up) looks whether it still is.
const HOLD_UP_CHECK: Duration = Duration::from_secs(1);

pub(super) struct Buffer {
    pub(super) queue: Queue,
    /// Lock order: before every lock of the queue. No codec runs under it.
    state: Mutex<State>,
    /// The number of values that receivers have acked, or tried to.
    acked: AtomicUsize,
}

struct State {
    /// In the order of their offsets, as far as they are from one partition.
    unread: VecDeque<Unread>,
    unread_len: usize,
    /// The numbers of values that receivers have got, and that they have dropped.
    handed_out: usize,
    dropped: usize,
    read_ahead: ReadAhead,
    receivers: SortedSet<ReceiverId>,
    next_receiver: ReceiverId,
    backoffs: SortedMap<ReceiverId, Backoff>,
    /// The receivers whose dropped values another thread has yet to pass to the queue, each with the number of those drops and the signal
    /// for their end.
    held_up: SortedMap<ReceiverId, (usize, StopHandle)>,
    /// The values that cannot be decoded, each with the error that a receiver has yet to get.
    undecodable: VecDeque<(Delivery, Error)>,
    /// Used when values arrive, for the receivers that wait for the queue meanwhile.
    refilled: Option<StopHandle>,
    /// Whether the queue was found to have nothing to deliver, and these receivers have neither leased nor returned a value since.
    is_caught_up: bool,
}

/// The values of one lease that no receiver has got.
struct Unread {
    /// The whole lease.
    held: Arc<Held>,
    records: Records,
}

/// The wait of a receiver that has dropped values.
struct Backoff {
    /// The uptime at which it ends.
    due: Duration,
    /// Ends it early, for example because the first of the values was cancelled.
    signal: StopHandle,
    /// Dropping these makes their values ready.
    dropped: Vec<Delivery>,
}

/// What a receiver has to do before it can take values.
pub(super) enum Step {
    Nothing,
    /// Make this value a dead one, and return the error.
    Bury(Box<(Delivery, Error)>),
    /// Wait until this uptime, or until `signal` is used.
    BackOff {
        due: Duration,
        signal: StopHandle,
    },
    /// Lease values, and `ahead` more than it needs, unless `refilled` is used first.
    Lease {
        ahead: usize,
        refilled: StopHandle,
    },
}

/// The values of a lease, or of a batch from several leases.
struct Held {
    buffer: Arc<Buffer>,
    /// The first lease and the offsets of the values in it, and then those of the others.
    first: Span,
    others: Vec<Span>,
}

#[derive(Clone, Debug)]
struct Span {
    lease: Arc<Lease>,
    offsets: Range<Offset>,
}

impl Unread {
    fn lease(&self) -> &Lease {
        &self.held.first.lease
    }

    #[inline]
    fn offsets(&self) -> Range<Offset> {
        let first = self.records.offset(0);
        first..first + self.records.len() as u64
    }

    /// Returns whether the queue wants the values back (LEASE-3).
    #[inline]
    fn is_recalled(&self) -> bool {
        self.lease().signal().is_stopped() && self.lease().keeps_order()
    }
}

impl State {
    fn insert(&mut self, unread: Unread) {
        let is_later = |other: &Unread| {
            other.lease().partition() == unread.lease().partition() && other.offsets().start > unread.offsets().start
        };
        let at = self.unread.len() - self.unread.iter().rev().take_while(|other| is_later(other)).count();
        self.unread_len += unread.records.len();
        self.is_caught_up = false;
        self.unread.insert(at, unread);
    }

    /// Removes up to `max` values.
    fn pop_all(&mut self, max: usize) -> Vec<Unread> {
        let (mut parts, mut left) = (Vec::new(), max);
        while let Some(front) = self.unread.front_mut().filter(|front| left > 0 && !front.is_recalled()) {
            let records = front.records.split_front(left.min(front.records.len()));
            left -= records.len();
            parts.push(Unread { held: Arc::clone(&front.held), records });
            self.unread.pop_front_if(|front| front.records.len() == 0);
        }
        self.count_handed_out(max - left);
        parts
    }

    /// Removes the first value if it fits into `copy`, and returns its lease.
    #[inline]
    fn pop_into(&mut self, copy: &mut SmallValue) -> Option<Arc<Held>> {
        let front = self.unread.front_mut().filter(|front| !front.is_recalled())?;
        let (buffer, [location, rest @ ..]) = front.records.located() else { return None };
        let value = location.value(buffer);
        copy.bytes.get_mut(..value.len())?.copy_from_slice(value);
        copy.len = value.len();
        copy.index = (location.offset - front.held.first.offsets.start) as u32;
        let held = if rest.is_empty() {
            self.unread.pop_front()?.held
        } else {
            front.records.skip(1);
            Arc::clone(&front.held)
        };
        self.count_handed_out(1);
        Some(held)
    }

    #[inline]
    fn count_handed_out(&mut self, count: usize) {
        self.unread_len -= count;
        self.handed_out = self.handed_out.wrapping_add(count);
    }

    /// Returns whether `receiver` has to take a [step](Buffer::next_step) before it gets values.
    #[inline]
    fn holds_up(&self, receiver: ReceiverId) -> bool {
        let must_wait = !self.backoffs.is_empty() && self.backoffs.contains_key(&receiver); // ORDER-3
        must_wait || !self.undecodable.is_empty() || !self.held_up.is_empty() && self.held_up.contains_key(&receiver)
    }

    /// Returns whether the unread values are what the queue would give a call for `max`.
    #[inline]
    fn has_enough(&self, max: usize) -> bool {
        self.unread_len >= max || self.unread.front().is_some_and(|front| !front.lease().keeps_order())
    }

    /// Returns the unread values that can keep their places to the queue (ORDER-2).
    fn return_unread(&mut self) {
        self.is_caught_up = false;
        self.unread.retain(|unread| {
            let may_return = unread.lease().keeps_order() && !seeded_bug!("channel_keeps_unread_values");
            if may_return {
                unread.lease().part(unread.offsets()).give_back();
                self.unread_len -= unread.records.len();
            }
            !may_return
        });
    }

    fn end_backoff(&mut self, receiver: ReceiverId) {
        if let Some(backoff) = self.backoffs.remove(&receiver) {
            self.return_unread();
            drop(backoff);
        }
    }
}

impl Buffer {
    pub(super) fn new(queue: Queue, read_ahead: ReadAhead) -> Arc<Self> {
        let state = State {
            unread: VecDeque::new(),
            unread_len: 0,
            handed_out: 0,
            dropped: 0,
            read_ahead,
            receivers: SortedSet::new(),
            next_receiver: 0,
            backoffs: SortedMap::new(),
            held_up: SortedMap::new(),
            undecodable: VecDeque::new(),
            refilled: None,
            is_caught_up: false,
        };
        Arc::new(Self { queue, state: Mutex::new(state), acked: AtomicUsize::new(0) })
    }

    pub(super) fn context(&self) -> &BrokerContext {
        self.queue.broker.registry().context()
    }

    pub(super) fn join(&self) -> ReceiverId {
        let mut state = self.state.lock();
        loop {
            let receiver = state.next_receiver;
            state.next_receiver = receiver.wrapping_add(1);
            if state.receivers.insert(receiver) {
                return receiver;
            }
        }
    }

    pub(super) fn leave(&self, receiver: ReceiverId) {
        let mut state = self.state.lock();
        state.receivers.remove(&receiver);
        state.end_backoff(receiver);
    }

    /// Returns the number of values that the receivers have yet to ack or drop.
    pub(super) fn held(&self) -> usize {
        self.held_in(&self.state.lock())
    }

    fn held_in(&self, state: &State) -> usize {
        // Relaxed: the count orders no other memory. Each of its values was handed out under the lock.
        state.handed_out.wrapping_sub(state.dropped).wrapping_sub(self.acked.load(Ordering::Relaxed))
    }

    /// Returns whether `receiver` has no reason to wait, and no unread value.
    pub(super) fn has_nothing_for(&self, receiver: ReceiverId) -> bool {
        let state = self.state.lock();
        state.unread.is_empty() && !state.holds_up(receiver)
    }

    /// Returns whether `receiver` may take the values that the channel has in memory without asking the queue.
    #[inline]
    pub(super) fn is_caught_up(&self, receiver: ReceiverId) -> bool {
        let state = self.state.lock();
        state.is_caught_up && !state.holds_up(receiver)
    }

    pub(super) fn set_caught_up(&self, is_caught_up: bool) {
        let mut state = self.state.lock();
        state.is_caught_up = is_caught_up && state.unread.is_empty();
    }

    /// Returns the claim for the values at `offsets` of `lease`, which `receiver` has got from memory.
    pub(super) fn adopt(self: &Arc<Self>, lease: Arc<Lease>, offsets: Range<Offset>, receiver: ReceiverId) -> Claim {
        let count = (offsets.end - offsets.start) as u32;
        let mut state = self.state.lock();
        state.handed_out = state.handed_out.wrapping_add(count as usize);
        let held = Held { buffer: Arc::clone(self), first: Span { lease, offsets }, others: Vec::new() };
        Claim { held: Arc::new(held), values: 0..count, receiver }
    }

    /// Starts the backoff of `receiver`, which has failed on a value that the queue does not know.
    pub(super) fn back_off_without_lease(&self, receiver: ReceiverId) {
        self.back_off_with(&mut self.state.lock(), receiver, &StopHandle::new(), 1);
    }

    /// Keeps all values from `receiver` until a matching [`end_hold_up`](Self::end_hold_up) (ORDER-3).
    pub(super) fn hold_up(&self, receiver: ReceiverId) {
        self.state.lock().held_up.entry(receiver).or_default().0 += 1;
    }

    pub(super) fn end_hold_up(&self, receiver: ReceiverId) {
        let mut state = self.state.lock();
        let (count, signal) = state.held_up.remove(&receiver).expect("the receiver is held up");
        if count > 1 {
            state.held_up.insert(receiver, (count - 1, signal));
            return;
        }
        drop(state);
        signal.stop();
    }

    /// Does [`ValueSource::take_small`](crate::channel::transport::ValueSource::take_small).
    #[inline]
    pub(super) fn take_small(&self, receiver: ReceiverId, copy: &mut SmallValue) -> Option<Arc<dyn HeldValues>> {
        let mut state = self.state.lock();
        if state.holds_up(receiver) { None } else { Some(state.pop_into(copy)?) }
    }

    /// Does [`ValueSource::take`](crate::channel::transport::ValueSource::take). Calls `on_put_back` if values have become
    /// unread again.
    pub(super) fn take(&self, request: Request, decoder: &mut dyn Decoder, on_put_back: &dyn Fn()) -> Option<Claim> {
        let Request { receiver, max, is_filled } = request;
        let mut state = self.state.lock();
        if state.holds_up(receiver) || !is_filled && !state.has_enough(max) {
            return None;
        }
        let mut parts = state.pop_all(max);
        drop(state);
        let count: usize = parts.iter().map(|part| part.records.len()).sum();
        let (held, start) = Held::of(&parts)?;
        // If the codec panics, the values count as dropped.
        let mut claim = Claim { held, values: start..start + count as u32, receiver };
        decoder.reserve(count);
        let failure = parts.iter().enumerate().find_map(|(index, part)| Some((index, decode(&part.records, decoder)?)));
        if let Some((index, (at, cause))) = failure {
            let mut rest = parts.split_off(index);
            rest[0].records.skip(at);
            claim.values.end -= rest.iter().map(|part| part.records.len() as u32).sum::<u32>();
            // A later value gets its error from the next call.
            if claim.values.is_empty() {
                let offset = rest[0].records.split_front(1).offset(0);
                self.note_undecodable(rest[0].lease(), offset, decoder.error(), &cause);
            }
            self.put_back(rest);
            on_put_back();
        }
        (!claim.values.is_empty()).then_some(claim)
    }

    /// Keeps the error for the value at `offset` of `lease`, which has been handed to a codec.
    #[cold]
    fn note_undecodable(&self, lease: &Lease, offset: Offset, error: DecodeFailed, cause: &CodecError) {
        let error = error(&lease.partition().topic, lease.partition().partition, offset, cause);
        let delivery = lease.part(offset..offset + 1).with_error(&error);
        let mut state = self.state.lock();
        state.handed_out = state.handed_out.wrapping_sub(1);
        state.undecodable.push_back((delivery, error));
    }

    /// Makes `parts` unread again.
    #[cold]
    fn put_back(&self, parts: Vec<Unread>) {
        let mut state = self.state.lock();
        for part in parts.into_iter().filter(|part| part.records.len() > 0) {
            state.handed_out = state.handed_out.wrapping_sub(part.records.len());
            state.insert(part);
        }
    }

    /// Returns what a receiver has to do for `request`.
    pub(super) fn next_step(&self, request: Request) -> Step {
        let mut state = self.state.lock();
        if let Some(undecodable) = state.undecodable.pop_front() {
            return Step::Bury(Box::new(undecodable));
        }
        let now = self.context().clock.uptime();
        if let Some((_, signal)) = state.held_up.get(&request.receiver) {
            return Step::BackOff { due: now.saturating_add(HOLD_UP_CHECK), signal: signal.clone() };
        }
        if let Some(Backoff { due, signal, .. }) = state.backoffs.get(&request.receiver)
            && *due > now
            && !signal.is_stopped()
        {
            return Step::BackOff { due: *due, signal: signal.clone() };
        }
        state.end_backoff(request.receiver);
        if state.has_enough(request.max) && !state.unread.iter().any(Unread::is_recalled) {
            return Step::Nothing;
        }
        state.return_unread();
        // Relaxed: see `held_in`.
        let totals = Totals { handed_out: state.handed_out, acked: self.acked.load(Ordering::Relaxed) };
        let held = self.held_in(&state);
        let ahead = state.read_ahead.next(request.max, totals, held, now);
        state.refilled.take_if(|refilled| refilled.is_stopped());
        Step::Lease { ahead, refilled: state.refilled.get_or_insert_default().clone() }
    }

    /// Adds the values of a take for `request`. Returns whether some may stay unread.
    pub(super) fn add(self: &Arc<Self>, deliveries: Vec<Delivery>, request: Request) -> bool {
        let unread = |delivery: Delivery| {
            delivery.report_if_at_risk();
            let (lease, records) = delivery.into_lease();
            let first = Span { offsets: lease.offsets(), lease: Arc::new(lease) };
            let held = Arc::new(Held { buffer: Arc::clone(self), first, others: Vec::new() });
            Unread { held, records: records.expect("a take returns the records") }
        };
        let unread = Vec::from_iter(deliveries.into_iter().map(unread));
        let mut state = self.state.lock();
        unread.into_iter().for_each(|unread| state.insert(unread));
        state.read_ahead.note_lease(self.context().clock.uptime());
        let has_surplus = state.unread_len > request.max || !state.backoffs.is_empty();
        let refilled = state.refilled.take_if(|_| has_surplus);
        drop(state);
        refilled.inspect(|refilled| refilled.stop());
        has_surplus
    }

    /// Returns the values that have been unread for too long. Returns the uptime at which to check again, if some are left.
    pub(super) fn return_stale(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let due = state.read_ahead.leased_at().saturating_add(UNREAD_TIME_MAX);
        if due <= self.context().clock.uptime() {
            state.return_unread();
            return None;
        }
        Some(due)
    }

    fn return_unread(&self) {
        self.state.lock().return_unread();
    }

    /// Makes the unread and the dropped values ready for other receivers, because these have ended.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.return_unread();
        state.receivers.clear();
        state.backoffs.clear();
    }

    /// Returns all values that no receiver holds, because the last receiver is gone.
    pub(super) fn clear(&self) {
        let mut state = self.state.lock();
        state.unread.drain(..).for_each(|unread| unread.lease().part(unread.offsets()).give_back());
        state.unread_len = 0;
        state.undecodable.drain(..).for_each(|(delivery, _)| delivery.give_back());
    }

    /// Starts or joins the backoff of `receiver`, which has failed on a value of `lease`. Returns `None` if the receiver is gone.
    fn back_off<'s>(&self, state: &'s mut State, receiver: ReceiverId, lease: &Lease) -> Option<&'s mut Backoff> {
        self.back_off_with(state, receiver, lease.signal(), lease.delivery_count())
    }

    /// Does [`back_off`](Self::back_off) for the delivery with the number `delivery`. `signal` ends the backoff early.
    fn back_off_with<'s>(
        &self,
        state: &'s mut State,
        receiver: ReceiverId,
        signal: &StopHandle,
        delivery: u32,
    ) -> Option<&'s mut Backoff> {
        state.return_unread();
        if !state.receivers.contains(&receiver) || seeded_bug!("channel_overtakes_dropped_value") {
            return None;
        }
        let now = self.context().clock.uptime();
        let backoff = state.backoffs.entry(receiver).or_insert_with(|| Backoff {
            due: now,
            signal: signal.clone(),
            dropped: Vec::new(),
        });
        if backoff.due <= now {
            let delay = self.queue.settings().backoff.delay(delivery, self.context().fs.random());
            backoff.due = now.saturating_add(delay);
        }
        Some(backoff)
    }

    /// Raises an alert if the value at `offset` of `lease` keeps failing.
    fn report_if_stuck(&self, lease: &Lease, offset: Offset) {
        let failures = lease.delivery_count();
        if failures >= ALERT_FROM && failures.is_power_of_two() {
            let problem = format!(
                "the value at offset {offset} of {} has been dropped {failures} times, and its receiver gets no later one before it; \
                 ack or cancel it, or give the channel a dead-letter topic",
                lease.partition()
            );
            self.context().alerts.raise(Alert::QueueProblem { queue: self.queue.name().into(), problem });
        }
    }
}

/// Passes `records` to `decoder`, up to the first that fails. Returns its index and its error.
#[inline]
fn decode(records: &Records, decoder: &mut dyn Decoder) -> Option<(usize, CodecError)> {
    let (buffer, locations) = records.located();
    locations.iter().enumerate().find_map(|(at, location)| Some((at, decoder.decode(location.value(buffer)).err()?)))
}

impl Held {
    /// Returns what holds the values of `parts`, and the index of the first of them in it.
    fn of(parts: &[Unread]) -> Option<(Arc<Self>, u32)> {
        let (first, others) = parts.split_first()?;
        if others.is_empty() {
            return Some((Arc::clone(&first.held), (first.offsets().start - first.held.first.offsets.start) as u32));
        }
        let span = |part: &Unread| Span { lease: Arc::clone(&part.held.first.lease), offsets: part.offsets() };
        let buffer = Arc::clone(&first.held.buffer);
        Some((Arc::new(Self { buffer, first: span(first), others: others.iter().map(span).collect() }), 0))
    }

    /// Returns the leases of `values`, each with their offsets in it.
    fn spans(&self, values: Range<u32>) -> impl Iterator<Item = (&Lease, Range<Offset>)> {
        let (start, end) = (u64::from(values.start), u64::from(values.end));
        let mut next = 0;
        std::iter::once(&self.first).chain(&self.others).filter_map(move |Span { lease, offsets }| {
            let first = next;
            next += offsets.end - offsets.start;
            let offset = |index: u64| offsets.start + index.clamp(first, next) - first;
            Some((&**lease, offset(start)..offset(end))).filter(|(_, offsets)| !offsets.is_empty())
        })
    }

    /// Starts to ack `values`, and returns the deliveries of those that need an ordinary ack.
    fn start_ack(&self, values: Range<u32>) -> Vec<Delivery> {
        self.buffer.acked.fetch_add(values.len(), Ordering::Relaxed); // Relaxed: see `held_in`.
        let is_batch = !self.others.is_empty();
        let unacked = self.spans(values).filter(|(lease, offsets)| !is_batch || !lease.try_ack(offsets.clone()));
        unacked.map(|(lease, offsets)| lease.part(offsets)).collect()
    }

    /// Keeps `receiver` from overtaking the values of an ack that has failed, which come again.
    fn end_ack(&self, acked: Result<()>, receiver: ReceiverId) -> Result<()> {
        let is_final = |error: &Error| matches!(error, Error::DeliveryExpired { .. }) || error.is_closed();
        match &acked {
            Err(error) if is_final(error) => self.buffer.return_unread(),
            Err(_) if self.first.lease.keeps_order() => {
                self.buffer.back_off(&mut self.buffer.state.lock(), receiver, &self.first.lease);
            }
            _ => {}
        }
        acked
    }
}

/// An async ack that may be cancelled before the queue has it. Its values then come again.
struct Acking(Option<Arc<Held>>);

impl Drop for Acking {
    fn drop(&mut self) {
        self.0.iter().for_each(|held| held.buffer.return_unread());
    }
}

impl HeldValues for Held {
    fn try_ack(&self, values: Range<u32>) -> bool {
        let Span { lease, offsets } = &self.first;
        let acked = offsets.start + u64::from(values.start)..offsets.start + u64::from(values.end);
        let is_acked = self.others.is_empty() && lease.try_ack(acked);
        if is_acked {
            self.buffer.acked.fetch_add(values.len(), Ordering::Relaxed); // Relaxed: see `held_in`.
        }
        is_acked
    }

    fn ack(&self, values: Range<u32>, receiver: ReceiverId) -> Result<()> {
        self.end_ack(self.buffer.queue.ack_all(self.start_ack(values)), receiver)
    }

    // This is `inline`, so that only a program with a durable channel compiles its future.
    #[inline]
    fn ack_async(self: Arc<Self>, values: Range<u32>, receiver: ReceiverId) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let mut acking = Acking(Some(Arc::clone(&self)));
            let acked = self.buffer.queue.ack_all_async(self.start_ack(values)).await;
            acking.0 = None;
            self.end_ack(acked, receiver)
        })
    }

    fn fail(&self, values: Range<u32>, receiver: ReceiverId) {
        let buffer = &self.buffer;
        let mut state = buffer.state.lock();
        state.dropped = state.dropped.wrapping_add(values.len());
        let is_first = !state.backoffs.contains_key(&receiver);
        for (lease, offsets) in self.spans(values.clone()) {
            let dropped = lease.part(offsets);
            if lease.keeps_order()
                && let Some(backoff) = buffer.back_off(&mut state, receiver, lease)
            {
                dropped.back_off(backoff.due.saturating_sub(buffer.context().clock.uptime()));
                backoff.dropped.push(dropped);
            }
        }
        drop(state);
        if let Some((lease, offsets)) = self.spans(values).next().filter(|(lease, _)| is_first && lease.keeps_order()) {
            buffer.report_if_stuck(lease, offsets.start);
        }
    }

    fn note_undecodable(&self, index: u32, _: ReceiverId, error: DecodeFailed, cause: &CodecError) {
        let Span { lease, offsets } = &self.first;
        self.buffer.note_undecodable(lease, offsets.start + u64::from(index), error, cause);
    }
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entry(&self.first).entries(&self.others).finish()
    }
}
