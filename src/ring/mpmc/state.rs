//! The part of a queue that does not depend on the type of its values: its two ends, its waiters and its permits.

use std::mem::MaybeUninit;

use crate::common::config::OnFull;
use crate::platform::sync::plain::AtomicU32;
use crate::platform::sync::{
    AtomicBool, AtomicU64, AtomicUsize, IS_MODEL, Mutex, Ordering, seq_cst_for_models, spin, yield_now,
};
use crate::ring::backoff::SharedBackoff;
use crate::ring::mpmc::Closed;
use crate::ring::mpmc::position::{CLOSED, FLAGS, HAS_PERMITS, Laps};
use crate::ring::mpmc::waiters::Waiters;
use crate::ring::mpmc::yields::Yields;
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// Bytes that keep two fields out of one cache line. An aligned allocation would do that too, but is slower and larger.
pub(super) type Gap = MaybeUninit<[u8; 56]>;
pub(super) const GAP: Gap = MaybeUninit::uninit();

/// The waits after which a caller tries again whether [`End::linger`] pays.
const LINGER_INTERVAL: u32 = 512;
/// The times in a row that a caller lingers in vain before it gives that up.
const LINGER_TRIES: u32 = 4;
/// The least capacity at which one end can get far enough ahead of the other.
pub(super) const LINGER_CAPACITY: u64 = 64;
const LINGER_SPINS: u64 = 256;
const STEP_ASIDE_SPINS: u32 = 128;

/// The order of the fields puts each end beside what its callers load, and a line of waiters between the two ends.
#[repr(C)]
pub(super) struct State {
    pub(super) writer_handles: AtomicUsize,
    pub(super) reader_handles: AtomicUsize,
    _gap: Gap,
    pub(super) head: End,
    pub(super) writers: Waiters,
    pub(super) tail: End,
    pub(super) readers: Waiters,
    /// The number of slots that are reserved (MPMC-4).
    permits: Mutex<u32>,
    /// A late copy of the tail's flag, for readers that keep away from the tail.
    has_closed: AtomicBool,
    pub(super) capacity: Option<u64>,
    laps: Laps,
    pub(super) on_full: OnFull,
    /// The number of values that writers have dropped to make room.
    pub(super) dropped: AtomicU64,
}

/// The end at which values enter a queue, or the one at which they leave it.
#[derive(Default)]
pub(super) struct End {
    position: AtomicU64,
    /// The waits since callers last gave up lingering. From `LINGER_INTERVAL` on, it counts the tries that are left instead.
    waits: AtomicU32,
    pub(super) backoff: SharedBackoff,
    pub(super) yields: Yields,
}

impl End {
    /// Returns the position as a guess for [`advance`](Self::advance).
    #[inline(always)]
    pub(super) fn peek(&self) -> u64 {
        self.position.load(Ordering::Relaxed) // Relaxed: the compare-exchange checks it.
    }

    #[inline]
    fn load(&self) -> u64 {
        seq_cst_for_models();
        self.position.load(Ordering::SeqCst) // SeqCst: pairs with `advance` (MPMC-2).
    }

    /// Moves this end, unless another caller has moved it or has changed its flags.
    #[inline(always)]
    pub(super) fn advance(&self, from: u64, to: u64) -> bool {
        // SeqCst: pairs with `load` (MPMC-2).
        self.position.compare_exchange(from, to, Ordering::SeqCst, Ordering::Relaxed).is_ok()
    }

    /// Sets a flag, and returns the position before that.
    #[inline]
    pub(super) fn flag(&self, flag: u64) -> u64 {
        self.position.fetch_or(flag, Ordering::SeqCst) // SeqCst: pairs with `load` and `advance` (MPMC-2).
    }

    #[inline]
    pub(super) fn unflag(&self, flag: u64) {
        self.position.fetch_and(!flag, Ordering::SeqCst); // SeqCst: pairs with `load` and `advance` (MPMC-2).
    }

    /// Pauses a caller that has found no slot, so that the other end gets ahead by many and the two stop sharing cache lines.
    /// `has_two` says whether that has happened. Where it does not, as with requests and replies, most calls return at once.
    #[inline]
    pub(super) fn linger(&self, capacity: u64, has_two: impl FnOnce() -> bool) {
        if capacity < LINGER_CAPACITY || IS_MODEL {
            return;
        }
        // Relaxed (both): the count only affects speed.
        let waits = self.waits.load(Ordering::Relaxed);
        if waits < LINGER_INTERVAL {
            return self.waits.store(waits + 1, Ordering::Relaxed);
        }
        spin(capacity.min(LINGER_SPINS) as u32);
        let next = match has_two() {
            true => LINGER_INTERVAL + LINGER_TRIES - 1,
            false if waits > LINGER_INTERVAL => waits - 1,
            false => 0,
        };
        self.waits.store(next, Ordering::Relaxed); // Relaxed: as above.
    }
}

/// Leaves a cache line to the winner of a race for a few microseconds. A yield would cost a time slice beside a busy thread.
#[cold]
pub(super) fn step_aside() {
    if IS_MODEL { yield_now() } else { spin(STEP_ASIDE_SPINS) }
}

impl State {
    #[inline]
    pub(super) fn new(capacity: Option<u64>, on_full: OnFull) -> Self {
        Self {
            writer_handles: AtomicUsize::new(1),
            reader_handles: AtomicUsize::new(1),
            _gap: GAP,
            head: End::default(),
            writers: Waiters::new(false),
            tail: End::default(),
            readers: Waiters::new(true),
            permits: Mutex::default(),
            has_closed: AtomicBool::new(false),
            capacity,
            laps: Laps::new(capacity.unwrap_or(1)),
            on_full,
            dropped: AtomicU64::new(0),
        }
    }

    /// Returns the number of values, including those that are being written. It can be too high, but 0 was true at some time.
    #[inline]
    pub(super) fn len(&self) -> u64 {
        let head = self.laps.count(self.head.load());
        let tail = self.laps.count(self.tail.load());
        tail.saturating_sub(head).min(self.capacity.unwrap_or(u64::MAX))
    }

    /// Returns the number of values that have passed `end`. It can be out of date.
    pub(super) fn moved(&self, end: &End) -> u64 {
        self.laps.count(end.peek())
    }

    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed) // Relaxed: a statistic.
    }

    /// Returns the number of slots that are neither full nor reserved. It can be too high, but 0 was true at some time.
    pub(super) fn room(&self) -> u64 {
        let tail = self.tail.load();
        if tail & HAS_PERMITS == 0 {
            return self.room_at(tail, 0);
        }
        let permits = self.permits.lock();
        self.room_at(self.tail.load(), *permits)
    }

    fn room_at(&self, tail: u64, permits: u32) -> u64 {
        let Some(capacity) = self.capacity else { return u64::MAX };
        let len = self.laps.count(tail).saturating_sub(self.laps.count(self.head.load()));
        capacity.saturating_sub(len + u64::from(permits))
    }

    #[inline]
    pub(super) fn is_closed(&self) -> bool {
        self.tail.load() & CLOSED != 0
    }

    /// Returns `true` soon after a close.
    #[inline]
    pub(super) fn seems_closed(&self) -> bool {
        self.has_closed.load(Ordering::Relaxed) // Relaxed: the caller then asks `is_closed`.
    }

    /// Makes every later send fail, and wakes all waiters.
    #[inline]
    pub(super) fn close(&self) {
        if !self.is_closed() && self.tail.flag(CLOSED) & CLOSED == 0 {
            self.has_closed.store(true, Ordering::Relaxed); // Relaxed: see `seems_closed`.
            self.writers.notify_closed();
            if !is_seeded(Bug::ChannelClosesSilently) {
                self.readers.notify_closed();
            }
        }
    }

    /// Reserves a slot if more than `leave` are free.
    pub(super) fn reserve(&self, leave: u64) -> Option<Result<(), Closed>> {
        let mut permits = self.permits.lock();
        // `End::advance` fails from now on for every caller without the lock (MPMC-4).
        let tail = self.tail.flag(HAS_PERMITS);
        let reserved = match tail & CLOSED {
            0 => (self.room_at(tail, *permits) > leave).then_some(Ok(())),
            _ => Some(Err(Closed)),
        };
        *permits += u32::from(reserved == Some(Ok(())));
        self.unflag_unless(*permits > 0);
        reserved
    }

    /// Turns a reservation into a position. Its slot can still belong to the reader of the previous lap.
    pub(super) fn redeem(&self) -> Result<u64, Closed> {
        let mut permits = self.permits.lock();
        *permits -= 1;
        let flag = if *permits > 0 { HAS_PERMITS } else { 0 };
        loop {
            let tail = self.tail.load();
            if tail & CLOSED != 0 {
                return Err(Closed);
            }
            if self.tail.advance(tail, self.laps.next(tail & !FLAGS) | flag) {
                return Ok(tail & !FLAGS);
            }
        }
    }

    /// Gives up a reservation.
    pub(super) fn release(&self) {
        let mut permits = self.permits.lock();
        *permits -= 1;
        self.unflag_unless(*permits > 0);
        drop(permits);
        self.writers.notify(1);
    }

    fn unflag_unless(&self, has_permits: bool) {
        if !has_permits {
            self.tail.unflag(HAS_PERMITS);
        }
    }
}
