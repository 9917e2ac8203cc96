//! The two locks of a tail, and the switch between memory and the log.

use std::ops::Range;
use std::time::Duration;

use crossbeam::utils::CachePadded;

use crate::channel::tail::inbox::Inbox;
use crate::channel::tail::outbox::{Outbox, Written};
use crate::channel::tail::run::Run;
use crate::channel::tail::values::{Values, size_of};
use crate::common::backlog::{Amount, InMemory};
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::platform::sync::Mutex;
use crate::ring::stop::StopHandle;

/// The values of a tail. `L` is a lease, and `H` is something that the receivers keep under their lock.
///
/// The caller runs only one of [`write`](Self::write), [`drop_oldest`](Self::drop_oldest), [`put_back`](Self::put_back) and
/// [`admit`](Self::admit) at a time.
pub(super) struct Sequence<L, H> {
    limit: usize,
    /// Lock order: before `sending` and the locks of the queue.
    receiving: CachePadded<Mutex<Receiving<L, H>>>,
    sending: CachePadded<Mutex<Sending>>,
}

struct Receiving<L, H> {
    outbox: Outbox<L>,
    holder: H,
    /// Whether the log is known to have nothing to deliver that is older than the values in the outbox (TAIL-2).
    is_caught_up: bool,
    is_writing: bool,
    /// The number of writes that have ended.
    writes: u64,
    /// Whether senders may use the free memory. Each write ends that, so that they check the size limit of the disk again.
    is_admitted: bool,
}

struct Sending {
    inbox: Inbox,
    /// The size that sends may add without asking. It is too low once values have been acked.
    room: usize,
    /// The signals of the waiting receivers, by a key of their choice.
    waiting: SortedMap<usize, StopHandle>,
    /// Whether a timer watches the age of the values.
    is_timed: bool,
}

/// The outcome of appending the values of a run.
pub(super) struct Appended<L> {
    /// The number of leading values that are in the log, and the places of the held ones among them (TAIL-3).
    pub(super) count: usize,
    pub(super) held: Vec<Written<L>>,
    pub(super) result: Result<()>,
}

/// What a receive needs to know about the log.
pub(super) trait LogView {
    fn end(&self) -> u64;
    /// Returns whether it has nothing to deliver.
    fn is_drained(&self) -> bool;
}

/// The bounds on the values that one receive takes.
#[derive(Clone, Copy)]
pub(super) struct TakeLimits {
    pub(super) len: usize,
    pub(super) size: usize,
    /// The most values that may be held afterwards.
    pub(super) held: usize,
}

impl Sending {
    fn watch(&mut self, key: usize, signal: &StopHandle) {
        // A clone of the receiver may be waiting for the successor of a used signal.
        if !signal.is_stopped() {
            self.waiting.insert(key, signal.clone());
        }
    }
}

fn wake(waiting: SortedMap<usize, StopHandle>) {
    waiting.values().for_each(StopHandle::stop);
}

impl<L: Clone, H: Default> Sequence<L, H> {
    pub(super) fn new(limit: usize) -> Self {
        let receiving = Receiving {
            outbox: Outbox::new(),
            holder: H::default(),
            is_caught_up: false,
            is_writing: false,
            writes: 0,
            is_admitted: false,
        };
        let sending = Sending { inbox: Inbox::new(limit), room: 0, waiting: SortedMap::new(), is_timed: false };
        Self { limit, receiving: Mutex::new(receiving).into(), sending: Mutex::new(sending).into() }
    }

    // ── Sending ──

    /// Adds the leading `values` for which there is known to be room, and returns their number. `now` gives the uptime. Unless a timer
    /// watches the values, calls `set_timer` with the time of the oldest, which returns whether one does now.
    #[inline]
    pub(super) fn push(
        &self,
        values: &[&[u8]],
        now: impl Fn() -> Duration,
        set_timer: impl FnOnce(Duration) -> bool,
    ) -> usize {
        let mut sending = self.sending.lock();
        let mut count = 0;
        while let Some(value) = values.get(count).filter(|value| size_of(value) <= sending.room) {
            sending.room -= size_of(value);
            sending.inbox.push(value, &now);
            count += 1;
        }
        if !sending.is_timed {
            sending.is_timed = sending.inbox.since().is_some_and(set_timer);
        }
        if count > 0 && !sending.waiting.is_empty() {
            let waiting = std::mem::take(&mut sending.waiting);
            drop(sending);
            wake(waiting);
        }
        count
    }

    pub(super) fn has_room_for(&self, size: usize) -> bool {
        size <= self.sending.lock().room
    }

    /// Lets the senders use the free memory until the next write.
    pub(super) fn admit(&self) {
        let mut receiving = self.receiving.lock();
        receiving.is_admitted = true;
        self.update_room(&receiving, &mut self.sending.lock());
    }

    fn update_room(&self, receiving: &Receiving<L, H>, sending: &mut Sending) {
        let used = receiving.outbox.size() + sending.inbox.size;
        sending.room = if receiving.is_admitted { self.limit.saturating_sub(used) } else { 0 };
    }

    /// Drops the oldest values that no receiver holds, to leave room for `size` and a sixteenth of the limit. Returns their number,
    /// and whether `size` fits now. It drops none if that cannot help.
    pub(super) fn drop_oldest(&self, size: usize) -> (usize, bool) {
        let Receiving { outbox, is_caught_up, .. } = &mut *self.receiving.lock();
        let inbox = &mut self.sending.lock().inbox;
        let Some(kept) = self.limit.checked_sub(size).filter(|kept| outbox.held_size() <= *kept) else {
            return (0, false);
        };
        let mut count = 0;
        while outbox.size() + inbox.size > kept.min(self.limit - self.limit / 16) {
            if outbox.drop_oldest() {
                count += 1;
            } else if inbox.len > 0 {
                *is_caught_up = false;
                outbox.refill(inbox);
            } else {
                break;
            }
        }
        (count, outbox.size() + inbox.size <= kept)
    }

    // ── Writing ──

    /// Passes all values to `append`, one run at a time and without a lock (TAIL-1, TAIL-6). Senders can add others meanwhile if it
    /// `keeps_values`.
    ///
    /// # Errors
    /// The first of `append`. The values that were not appended stay in memory.
    pub(super) fn write(&self, keeps_values: bool, mut append: impl FnMut(&Run) -> Appended<L>) -> Result<()> {
        let mut receiving = self.receiving.lock();
        let mut sending = self.sending.lock();
        receiving.is_admitted &= keeps_values;
        self.update_room(&receiving, &mut sending);
        if receiving.outbox.len() + sending.inbox.len == 0 {
            return Ok(());
        }
        let mut runs_left = sending.inbox.seal();
        drop(sending);
        receiving.is_writing = true;
        receiving.is_caught_up = false;
        let mut written = Ok(());
        while written.is_ok() {
            if receiving.outbox.len() == 0 && runs_left > 0 {
                receiving.outbox.refill(&mut self.sending.lock().inbox);
                runs_left -= 1;
            }
            let Some(run) = receiving.outbox.begin_write() else { break };
            drop(receiving);
            let Appended { count, held, result } = append(&run);
            receiving = self.receiving.lock();
            receiving.outbox.end_write(run, count, held);
            written = result;
        }
        receiving.is_writing = false;
        receiving.writes += 1;
        receiving.is_admitted = false;
        let mut sending = self.sending.lock();
        self.update_room(&receiving, &mut sending);
        let waiting = std::mem::take(&mut sending.waiting);
        drop((sending, receiving));
        wake(waiting);
        written
    }

    /// Returns the number of writes that have ended, and whether one is running.
    pub(super) fn writes(&self) -> (u64, bool) {
        let receiving = self.receiving.lock();
        (receiving.writes, receiving.is_writing)
    }

    pub(super) fn in_memory(&self) -> InMemory {
        let outbox = &self.receiving.lock().outbox;
        let inbox = &self.sending.lock().inbox;
        let amount = Amount { values: (outbox.len() + inbox.len) as u64, bytes: (outbox.size() + inbox.size) as u64 };
        InMemory { amount, since: outbox.since().or(inbox.since()) }
    }

    /// Makes the next send set the timer. Call this before looking at the age of the values.
    pub(super) fn note_timer_fired(&self) {
        self.sending.lock().is_timed = false;
    }

    // ── Receiving ──

    /// Takes the next value if it has at most `bytes_max`, fewer than `held_max` are held, and the log need not be asked. Passes it to
    /// `copy` with its number.
    #[inline]
    pub(super) fn take_small<R>(
        &self,
        bytes_max: usize,
        held_max: usize,
        copy: impl FnOnce(&mut H, u64, &[u8]) -> R,
    ) -> Option<R> {
        let Receiving { outbox, holder, is_caught_up, .. } = &mut *self.receiving.lock();
        if !*is_caught_up || outbox.held() >= held_max {
            return None;
        }
        let (number, value) = outbox.take(bytes_max)?;
        Some(copy(holder, number, value))
    }

    /// Takes consecutive values unless an older one is in the `log`, copies them to `copies`, and passes the number of the first to
    /// `hold`.
    pub(super) fn take<R>(
        &self,
        log: &impl LogView,
        limits: TakeLimits,
        copies: &mut Values,
        hold: impl FnOnce(&mut H, u64) -> R,
    ) -> Option<R> {
        let receiving = &mut *self.receiving.lock();
        let log_end = log.end();
        receiving.is_caught_up = !receiving.is_writing && log.is_drained();
        let max = limits.len.min(limits.held.saturating_sub(receiving.outbox.held()));
        if !receiving.is_caught_up || max == 0 {
            return None;
        }
        if receiving.outbox.has_returned() {
            let first = receiving.outbox.take_returned(max, copies)?;
            return Some(hold(&mut receiving.holder, first));
        }
        let mut first = None;
        let mut may_refill = true;
        while copies.len() < max && copies.size() < limits.size {
            if let Some((number, value)) = receiving.outbox.take(usize::MAX) {
                first.get_or_insert(number);
                copies.push(value, self.limit);
                continue;
            }
            let mut sending = self.sending.lock();
            // A sender that has stored a large value on disk may have sent the next one since (TAIL-2).
            if !may_refill || sending.inbox.len == 0 || log.end() != log_end {
                break;
            }
            receiving.outbox.refill(&mut sending.inbox);
            // A batch does not chase the senders.
            may_refill = sending.inbox.len > 0;
            self.update_room(receiving, &mut sending);
        }
        Some(hold(&mut receiving.holder, first?))
    }

    /// Returns whether memory has values that can be taken. Otherwise it makes sure that `signal` is used when that may have changed.
    pub(super) fn has_values_or_watch(&self, key: usize, signal: &StopHandle) -> bool {
        let receiving = self.receiving.lock();
        let mut sending = self.sending.lock();
        let has_values = !receiving.is_writing && (receiving.outbox.has_deliverable() || sending.inbox.len > 0);
        if !has_values {
            sending.watch(key, signal);
        }
        has_values
    }

    /// Makes sure that `signal` is used at the next send, write or [`wake_receivers`](Self::wake_receivers).
    pub(super) fn watch(&self, key: usize, signal: &StopHandle) {
        self.sending.lock().watch(key, signal);
    }

    /// Makes the receivers look at the log again, because it may have values to deliver, or may no longer be paused.
    pub(super) fn wake_receivers(&self) {
        self.receiving.lock().is_caught_up = false;
        let waiting = std::mem::take(&mut self.sending.lock().waiting);
        wake(waiting);
    }

    /// Forgets the signal of the receivers with this `key`, and lets `release` remove what they have kept.
    pub(super) fn leave<R>(&self, key: usize, release: impl FnOnce(&mut H) -> R) -> R {
        self.sending.lock().waiting.remove(&key);
        release(&mut self.receiving.lock().holder)
    }

    /// Returns the number of values that receivers have taken from memory and still hold.
    pub(super) fn held(&self) -> usize {
        self.receiving.lock().outbox.held()
    }

    /// Acks the held values with these `numbers` if they are all in memory, and returns whether they were.
    #[inline]
    pub(super) fn try_ack(&self, numbers: Range<u64>) -> bool {
        let outbox = &mut self.receiving.lock().outbox;
        let are_in_memory = !outbox.is_writing(&numbers) && !outbox.has_written(&numbers);
        if are_in_memory {
            outbox.ack(numbers);
        }
        are_in_memory
    }

    /// Acks the held values with these `numbers` that are in memory, and returns the places of the others. Returns `None`, and acks
    /// nothing, if some are being written.
    pub(super) fn ack(&self, numbers: Range<u64>) -> Option<Vec<Written<L>>> {
        let outbox = &mut self.receiving.lock().outbox;
        if outbox.is_writing(&numbers) {
            return None;
        }
        outbox.ack(numbers.clone());
        Some(outbox.remove_written(numbers))
    }

    /// Returns the places of the held values with these `numbers`, and forgets them, if all have been written.
    pub(super) fn remove_if_written(&self, numbers: Range<u64>) -> Option<Vec<Written<L>>> {
        let outbox = &mut self.receiving.lock().outbox;
        outbox.has_written(&(numbers.end - 1..numbers.end)).then(|| outbox.remove_written(numbers))
    }

    /// Puts back the held values with these `numbers` that are in memory. Returns the others, and whether there were any in memory.
    pub(super) fn put_back(&self, numbers: Range<u64>) -> (Vec<Written<L>>, bool) {
        let mut receiving = self.receiving.lock();
        let written = receiving.outbox.remove_written(numbers.clone());
        let were_in_memory = receiving.outbox.put_back(numbers);
        drop(receiving);
        if were_in_memory {
            self.wake_receivers();
        }
        (written, were_in_memory)
    }
}
