//! The state that a ring's writers and readers share, and the logic for granting credit and closing.

use std::fmt;
use std::time::Duration;

use crossbeam::utils::CachePadded;

use crate::common::config::OnFull;
use crate::platform::counter::Counter;
use crate::platform::sync::{AtomicBool, AtomicU64, Barrier, Mutex, MutexGuard, Ordering};
use crate::ring::first_panic::{FirstPanic, drop_all};
use crate::ring::multicast::cache_hint::Access;
use crate::ring::multicast::config::{DropPolicy, RingConfig};
use crate::ring::multicast::groups::{GroupState, Groups};
use crate::ring::multicast::slots::Slots;
use crate::ring::notify::Notify;
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// A bounded ring buffer in which every group of readers sees every value. It stores the values of a memory topic.
/// The parent module describes the algorithm and its invariants, RING-1 to RING-6.
pub(crate) struct Ring<T> {
    pub(super) slots: Slots<T>,
    pub(super) config: RingConfig,
    pub(super) barrier: Barrier,
    /// The position after the last value of a closed ring, or the sentinel `OPEN`. It is the sentinel `CLOSING` while a
    /// thread that holds the `groups` mutex determines that position.
    pub(super) closed_at: AtomicU64,
    /// Wakes readers when a value is published and when the ring is closed.
    pub(super) readers: Notify,
    /// Wakes blocked writers when a reader advances, when another writer gives up reserved slots, and when the ring is
    /// closed. If `may_drop` is set, publishing a value also wakes them.
    pub(super) writers: Notify,
    /// Wakes those that only wait for the ring to close.
    closed: Notify,
    /// Whether a writer can make room in a full ring by discarding unread values, because there is no reader group or
    /// some group may miss values. Stored under the `groups` mutex.
    may_drop: AtomicBool,
    /// Total time that writers have waited for a free slot, in nanoseconds.
    pub(super) blocked_ns: Counter,
    pub(super) tail: CachePadded<AtomicU64>,
    credit: CachePadded<CreditState>,
    /// The ring's reader groups. This mutex is "the groups lock". It is taken to join or leave a group, to compute
    /// which slots can be reused, and to close the ring. No user code runs while the mutex is locked.
    groups: Mutex<Groups>,
}

/// The counters that a writer reads to reserve more free slots. A writer's reserved slots are called its credit.
struct CreditState {
    granted: AtomicU64,
    /// A lower bound on the positions that readers may still read. Writers may overwrite the values below it. Only
    /// stored under the `Ring::groups` mutex.
    gate: AtomicU64,
}

/// The free slots that a writer asks for.
#[derive(Clone, Copy)]
pub(super) struct CreditRequest {
    /// The request fails unless this many slots are free.
    pub(super) need: u64,
    /// The most slots to reserve.
    pub(super) ask: u64,
    /// Number of slots that do not count as free, because they are left to another writer.
    pub(super) leave: u64,
}

pub(super) const OPEN: u64 = u64::MAX;
const CLOSING: u64 = u64::MAX - 1;

// SAFETY: values move from the writers' threads to other threads, which requires `T: Send`. Several threads can borrow
// a value at once only through `Reader::read` and `Reader::visit`, which require `T: Sync`. Only one thread writes a
// slot at a time (RING-2), and never while a reader holds it (RING-1).
unsafe impl<T: Send> Sync for Ring<T> {}
// SAFETY: the ring owns its values, and the thread that drops the ring drops the remaining ones. `T: Send` allows that.
unsafe impl<T: Send> Send for Ring<T> {}

impl<T> Ring<T> {
    /// Creates an empty ring. Returns `None` if the slots cannot be allocated.
    ///
    /// # Panics
    /// If the capacity is not a power of two of at least 2.
    pub(crate) fn new(policy: RingConfig) -> Option<Self> {
        let slots = Slots::new(policy.capacity, policy.layout)?;
        let groups = Groups::default();
        Some(Self {
            slots,
            config: policy,
            barrier: Barrier::new(),
            closed_at: AtomicU64::new(OPEN),
            readers: Notify::asymmetric(),
            writers: Notify::asymmetric(),
            closed: Notify::new(),
            may_drop: AtomicBool::new(groups.may_drop()),
            blocked_ns: Counter::new(),
            tail: CachePadded::new(AtomicU64::new(0)),
            credit: CachePadded::new(CreditState { granted: AtomicU64::new(0), gate: AtomicU64::new(0) }),
            groups: Mutex::new(groups),
        })
    }

    /// Recomputes `may_drop`, which says whether writers may discard unread values, after a reader group was added or
    /// removed. Call this while holding the `groups` mutex, and notify the writers afterwards.
    pub(super) fn update_may_drop(&self, groups: &Groups) {
        // Relaxed: a writer that misses this store has published before the notification that follows the store, so the
        // woken writers see its value.
        self.may_drop.store(groups.may_drop(), Ordering::Relaxed);
    }

    /// Wakes the threads that are waiting for a new value, after a writer has published `count`. Runs `Barrier::light`
    /// first, to order the publication before the check for waiters.
    #[inline]
    pub(super) fn notify_published(&self, count: u64) {
        self.readers.notify(count);
        // Relaxed: ordered by the light barrier in `notify_all`. A single writer cannot be waiting while it publishes.
        if !self.slots.is_cursor() && self.may_drop.load(Ordering::Relaxed) && !is_seeded(Bug::RingPublishesSilently) {
            self.writers.notify(count);
        }
    }

    /// Wakes all writers unless the ring is full, and all readers unless every group has read everything.
    pub(crate) fn wake_all_that_can_proceed(&self) {
        if self.may_have_room() {
            self.writers.notify_all();
        }
        if self.depth() > 0 {
            self.readers.notify_all();
        }
    }

    /// Returns `true` if a writer that has just published a value has nothing left to do: the ring is open, and no thread
    /// needs a wake-up. Otherwise the writer must call `notify_published` and check `end`.
    #[inline(always)]
    pub(super) fn is_undisturbed(&self) -> bool {
        // Relaxed (both): ordered by the light barrier in `is_idle`.
        self.readers.is_idle()
            && self.closed_at.load(Ordering::Relaxed) == OPEN
            && (!self.may_drop.load(Ordering::Relaxed) || self.writers.is_idle())
    }

    #[inline]
    pub(crate) fn capacity(&self) -> u64 {
        self.config.capacity as u64
    }

    pub(crate) fn on_full(&self) -> OnFull {
        self.config.on_full
    }

    pub(super) fn groups(&self) -> MutexGuard<'_, Groups> {
        self.groups.lock()
    }

    /// Returns a lower bound on the positions that readers may still read. Writers may overwrite the values below it.
    /// The result can be stale unless the caller holds the `groups` mutex.
    pub(super) fn gate(&self) -> u64 {
        // Acquire: pairs with the Release in `refresh_gate`, so all reads below the gate have finished.
        self.credit.gate.load(Ordering::Acquire)
    }

    // ── Credit ──

    /// Reserves free slots for a writer, and returns their number. Returns `None` if too few slots are free.
    #[inline]
    pub(super) fn grant(&self, request: CreditRequest) -> Option<u64> {
        self.grant_within_gate(request).or_else(|| self.grant_after_refresh(request))
    }

    /// Returns `false` if a writer would certainly get no credit now. Unlike a grant, this drops no value.
    pub(super) fn may_have_room(&self) -> bool {
        let groups = self.groups();
        // Relaxed: the caller has run a fence, and a writer that returns credit later notifies the others.
        self.credit.granted.load(Ordering::Relaxed) < groups.lowest_held().saturating_add(self.capacity())
    }

    #[inline]
    fn grant_within_gate(&self, CreditRequest { need, ask, leave }: CreditRequest) -> Option<u64> {
        // Acquire: orders the load of the gate after this load, so the gate is at least as high as the one that the
        // last grant saw.
        let mut granted = self.credit.granted.load(Ordering::Acquire);
        loop {
            let room = (self.gate() + self.capacity()).saturating_sub(granted + leave);
            if room < need && !is_seeded(Bug::RingGrantsWithoutRoom) {
                return None;
            }
            let credit = room.min(ask).max(1);
            // AcqRel: pairs with the same operation in the next grant, which thereby sees the gate that this grant saw.
            // Acquire on failure: orders the next load of the gate, like the load above.
            let outcome = self.credit.granted.compare_exchange_weak(
                granted,
                granted + credit,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            match outcome {
                Ok(_) => {
                    // Credit is not tied to positions, but some writer is about to fill these.
                    if credit > 1 {
                        self.slots.warm(granted..granted + credit, Access::Write);
                    } else if granted.is_multiple_of(WARM_AHEAD) && room >= 2 * WARM_AHEAD {
                        self.slots.warm(granted + WARM_AHEAD..granted + 2 * WARM_AHEAD, Access::Write);
                    }
                    return Some(credit);
                }
                Err(moved_to) => granted = moved_to,
            }
        }
    }

    #[cold]
    #[inline(never)]
    fn grant_after_refresh(&self, request: CreditRequest) -> Option<u64> {
        let need = request.need + request.leave;
        let mut removed = Vec::new();
        let credit = {
            let mut groups = self.groups();
            loop {
                if self.is_closed() {
                    break None;
                }
                // Relaxed: this only estimates how far the gate must move. The grant itself checks the exact value.
                let want = (self.credit.granted.load(Ordering::Relaxed) + need).saturating_sub(self.capacity());
                self.refresh_gate(&mut groups, want, &mut removed);
                let credit = self.grant_within_gate(request);
                if credit.is_some() || self.gate() < want {
                    break credit;
                }
                // Other writers took the freed slots first. Try to free more.
            }
        };
        let mut panics = FirstPanic::default();
        let is_dropped = panics.run(|| drop_all(removed)).is_some();
        if !is_dropped {
            // The caller gets the panic instead of the credit, so the credit must be returned here.
            self.return_credit(credit.unwrap_or(0));
        }
        panics.resume();
        credit.filter(|_| is_dropped)
    }

    /// Releases `credit` slots that a writer reserved but did not use, and wakes waiting writers.
    pub(super) fn return_credit(&self, credit: u64) {
        if credit > 0 {
            // AcqRel: pairs with the compare-exchange in `grant_within_gate`, so the chain of grants stays ordered.
            self.credit.granted.fetch_sub(credit, Ordering::AcqRel);
            self.writers.notify(credit);
        }
    }

    /// Tries to free the slots of all positions below `want`, by advancing the gate (the lowest position that readers
    /// may still need). Lossy groups skip values if necessary. Values that must be dropped are pushed to `removed`, so
    /// that the caller can drop them after unlocking.
    fn refresh_gate(&self, groups: &mut Groups, want: u64, removed: &mut Vec<T>) {
        // Relaxed: the gate is only stored under the groups lock, which the caller holds.
        let gate = self.credit.gate.load(Ordering::Relaxed);
        if gate >= want && self.config.drop_policy != DropPolicy::UntilConsumed {
            return;
        }
        let mut lowest = groups.lowest();
        if gate < want && lowest.is_none_or(|lowest| lowest < want) && !self.is_closed() {
            // Skip more values than needed, so that this slow path does not run for every send.
            let end = want + self.capacity() / DROP_DIVISOR;
            let visible_end = |from| self.slots.visible_end(&self.tail, from, end);
            match lowest {
                None => lowest = Some(visible_end(gate)),
                // Dropping would not help: a lossless group or a member's mark holds the gate below `want`.
                Some(_) if groups.lowest_held() < want => {}
                Some(_) => {
                    groups.drop_oldest(want, visible_end);
                    lowest = groups.lowest();
                }
            }
        }
        if self.config.closes_after_readers && self.is_closed() {
            // No group is expected any more, so unread values need not wait for one.
            lowest = lowest.or_else(|| Some(self.slots.visible_end(&self.tail, gate, self.sent())));
        }
        // Do not move the gate further than is useful: a group that joins later can still read values above it.
        let enough = match self.config.drop_policy {
            DropPolicy::UntilOverwritten => want.max(gate + (self.capacity() / GATE_DIVISOR).max(1)),
            DropPolicy::UntilConsumed => u64::MAX,
        };
        let moved_to = lowest.unwrap_or(gate).min(enough);
        if moved_to <= gate {
            return;
        }
        if self.config.drop_policy == DropPolicy::UntilConsumed {
            // SAFETY: every group has read these values (RING-5), and no writer can claim their slots until the new
            // gate is stored (RING-1).
            removed.extend((gate..moved_to).map(|position| unsafe { self.slots.take(position) }));
        }
        // Release: pairs with the Acquire in `gate`, so all reads and takes below the gate precede the slots' reuse.
        self.credit.gate.store(moved_to, Ordering::Release);
    }

    /// Drops the values that every group has read. Used with `DropPolicy::UntilConsumed`.
    #[inline(never)]
    pub(super) fn reclaim(&self) {
        let mut removed = Vec::new();
        self.refresh_gate(&mut self.groups(), 0, &mut removed);
        drop_all(removed);
    }

    // ── Slots ──

    /// Returns whether writing `position` overwrites an older value in the same slot, which the writer must then drop.
    #[inline]
    pub(super) fn overwrites(&self, position: u64) -> bool {
        std::mem::needs_drop::<T>()
            && position >= self.capacity()
            && self.config.drop_policy == DropPolicy::UntilOverwritten
    }

    /// Writes `value` into the slot for `position`. Returns the older value that it overwrites, if that needs to be
    /// dropped.
    ///
    /// # Safety
    /// The caller must have claimed `position`, or be the single writer with `position` as its next position, and must
    /// not have published it.
    #[inline(always)]
    pub(super) unsafe fn replace(&self, position: u64, value: T) -> Option<T> {
        let old = if self.overwrites(position) {
            // SAFETY: the slot was filled one lap ago and has not been emptied since. The caller now has exclusive
            // access to it (RING-1, RING-2).
            Some(unsafe { self.slots.take(position) })
        } else {
            None
        };
        // SAFETY: the caller has exclusive access (RING-2), and the slot holds nothing that needs dropping.
        unsafe { self.slots.write(position, value) };
        old
    }

    // ── Closing ──

    /// Closes the ring. Readers can still read the values in it, but writers cannot add any.
    pub(crate) fn close(&self) {
        let is_first = self.close_locked(&self.groups());
        if is_first {
            self.notify_closed();
        }
    }

    /// Closes the ring and records the position after its last value. `_locked` proves that the caller holds the
    /// `groups` mutex. Returns whether the ring was open. If it was, the caller must call
    /// [`notify_closed`](Self::notify_closed) after releasing the mutex.
    pub(super) fn close_locked(&self, _locked: &Groups) -> bool {
        if self.is_closed() {
            return false;
        }
        // A value that was published before the heavy barrier is below the tail that is loaded next, and so is every
        // value that a reader saw before the barrier. A thread that publishes or reads later sees that the ring is
        // closing, and waits for the groups lock to learn the end.
        // Relaxed: ordered by the heavy barrier below, which pairs with the light barriers in `Writer` and `Run`.
        self.closed_at.store(CLOSING, Ordering::Relaxed);
        if !is_seeded(Bug::RingClosesUnfenced) {
            self.barrier.heavy();
        }
        let tail = self.tail.load(Ordering::Acquire); // Acquire: pairs with the Release of claims and publications.
        self.closed_at.store(tail, Ordering::Release); // Release: pairs with the Acquire in `is_closed`.
        true
    }

    pub(super) fn notify_closed(&self) {
        self.readers.notify_all();
        self.writers.notify_all();
        self.closed.notify_all();
    }

    /// Waits asynchronously until the ring is closed.
    pub(crate) async fn until_closed(&self) {
        self.closed.until(|| self.is_closed().then_some(())).await;
    }

    /// Returns whether the ring is closed or is being closed.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        // Acquire: pairs with the Release in `close_locked`.
        self.closed_at.load(Ordering::Acquire) != OPEN
    }

    /// Returns the position after the last value of a closed ring, or `None` if the ring is open. A caller that has
    /// just written or seen a value must run `Barrier::light` first, so that it cannot miss a concurrent close.
    #[inline]
    pub(super) fn end(&self) -> Option<u64> {
        // Relaxed: ordered by the caller's light barrier. The slow path takes the groups lock if it needs to.
        if self.closed_at.load(Ordering::Relaxed) == OPEN { None } else { Some(self.settled_end()) }
    }

    #[cold]
    fn settled_end(&self) -> u64 {
        // Relaxed (both): the closing thread stores the final position before it releases the groups lock, so the lock
        // orders the second load.
        match self.closed_at.load(Ordering::Relaxed) {
            CLOSING => {
                let _settled = self.groups();
                self.closed_at.load(Ordering::Relaxed) // Relaxed: ordered by the lock.
            }
            end => end,
        }
    }

    // ── Metrics ──

    /// Returns the number of values sent so far.
    pub(crate) fn sent(&self) -> u64 {
        // Relaxed (both): no slot is accessed based on this. Claims past the end of a closed ring are not counted.
        self.tail.load(Ordering::Relaxed).min(self.closed_at.load(Ordering::Relaxed))
    }

    /// Returns the number of values that the slowest group has not read. Without a group, returns the number of
    /// retained values.
    pub(crate) fn depth(&self) -> u64 {
        let lowest = self.groups().lowest();
        self.sent().saturating_sub(lowest.unwrap_or_else(|| self.gate()))
    }

    /// Returns the total time that writers have waited for a free slot.
    pub(crate) fn blocked(&self) -> Duration {
        Duration::from_nanos(self.blocked_ns.value())
    }

    /// Returns the metrics of each group.
    pub(crate) fn group_states(&self) -> Vec<GroupState> {
        self.groups().states(self.sent())
    }

    /// Returns the number of writers that currently exist.
    pub(crate) fn writer_count(&self) -> usize {
        self.groups().writers
    }
}

/// When a full ring makes a lossy group skip values, the group skips `capacity / DROP_DIVISOR` more than necessary, so
/// that the slow path does not run for every send.
const DROP_DIVISOR: u64 = 16;
/// Slots are freed for reuse in steps of `capacity / GATE_DIVISOR`, and not all at once, so that a group that joins
/// later can still read the remaining values.
const GATE_DIVISOR: u64 = 4;
/// A writer that reserves single slots prefetches this many, this far ahead. For its own slot, a prefetch would be too late.
const WARM_AHEAD: u64 = 16;

impl<T> Drop for Ring<T> {
    fn drop(&mut self) {
        if !std::mem::needs_drop::<T>() {
            return;
        }
        // Relaxed (all three loads): `&mut self` guarantees exclusive access.
        let load = |position: &AtomicU64| position.load(Ordering::Relaxed);
        let (tail, gate) = (load(&self.tail), load(&self.credit.gate));
        let end = tail.min(load(&self.closed_at));
        // Claims past the end of a closed ring have already emptied the slots of the values one lap before them.
        let start = match self.config.drop_policy {
            DropPolicy::UntilOverwritten => tail.saturating_sub(self.capacity()),
            DropPolicy::UntilConsumed => gate,
        };
        let mut panics = FirstPanic::default();
        for position in start..end {
            // SAFETY: `&mut self` gives exclusive access. No writer is left, so every claimed position was published.
            // The range excludes values that were overwritten, or dropped when the gate moved.
            let value = unsafe { self.slots.take(position) };
            panics.run(|| drop(value));
        }
        panics.resume();
    }
}

impl<T> fmt::Debug for Ring<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring").field("policy", &self.config).field("sent", &self.sent()).finish_non_exhaustive()
    }
}
