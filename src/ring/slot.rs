//! One slot of the MPSC queue: storage for a value, and a stamp that identifies the slot's current owner.

use std::mem::MaybeUninit;

use crate::platform::sync::{AtomicU64, Ordering, UnsafeCell};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// Storage for one value of the MPSC queue. It is reused for the queue positions `p`, `p + capacity`,
/// `p + 2 * capacity` and so on. Its `stamp` says whether it is empty or full, and for which position:
///
/// | Stamp | State | Owner |
/// |---|---|---|
/// | `p` | empty | the producer that claims position `p` |
/// | `p + 1` | holds the value of `p` | the consumer |
/// | `p + capacity` | empty again, one lap later | the producer that claims `p + capacity` |
pub(crate) struct Slot<T> {
    stamp: AtomicU64,
    value: UnsafeCell<MaybeUninit<T>>,
}

impl<T> Slot<T> {
    /// Creates an empty slot that will first hold the value at queue position `position`.
    pub(crate) fn new(position: u64) -> Self {
        Self { stamp: AtomicU64::new(position), value: UnsafeCell::new(MaybeUninit::uninit()) }
    }

    /// Loads the stamp, the counter that says whether the slot is empty or full and for which position. The load is
    /// Acquire, so the caller sees all accesses to the slot that were made before the stamp was stored.
    pub(crate) fn stamp(&self) -> u64 {
        // Acquire: pairs with the Release in `fill` (the value was written) and in `take` (the value was moved out).
        self.stamp.load(Ordering::Acquire)
    }

    /// Loads the stamp, the counter that says whether the slot is empty or full, without synchronizing. The result is
    /// only a hint and does not permit access to the value.
    pub(crate) fn peek_stamp(&self) -> u64 {
        // Relaxed: the value is not accessed. A caller that must not miss a stamp fences first, as
        // `Combiner::recheck_queue` does.
        self.stamp.load(Ordering::Relaxed)
    }

    /// Writes the value of `position` and publishes it to the consumer.
    ///
    /// # Safety
    /// The caller must have claimed `position`, must have seen this slot's stamp equal to `position`, and must call
    /// this only once for that position.
    pub(crate) unsafe fn fill(&self, position: u64, value: T) {
        self.value.with_mut(|place| {
            // SAFETY: the claim gives this thread exclusive access until the stamp is stored below (MPSC-2). The slot
            // is empty, so no value is overwritten without being dropped.
            unsafe { place.cast::<T>().write(value) };
        });
        // Release: pairs with the Acquire in `stamp`, so the consumer sees the value. Relaxed is a seeded bug.
        let ordering = if is_seeded(Bug::QueuePublishesRelaxed) { Ordering::Relaxed } else { Ordering::Release };
        self.stamp.store(position + 1, ordering);
    }

    /// Moves the value out and passes the slot to the producer that will claim position `free_for`.
    ///
    /// # Safety
    /// The caller must be the only consumer, must have seen this slot's stamp equal to the value's position plus one,
    /// and must call this only once for that position.
    pub(crate) unsafe fn take(&self, free_for: u64) -> T {
        let value = self.value.with(|place| {
            // SAFETY: the stamp shows that the value is initialized, and the consumer has exclusive access until the
            // stamp is stored below (MPSC-3). The value is read only once, because the consumer then advances.
            unsafe { place.cast::<T>().read() }
        });
        // Release: pairs with the Acquire in `stamp`, so the read above happens before the next producer's write.
        self.stamp.store(free_for, Ordering::Release);
        value
    }
}
