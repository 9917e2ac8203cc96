//! A bounded, lock-free, multi-producer single-consumer queue.
//!
//! This is Dmitry Vyukov's bounded queue, restricted to one consumer. A stamp in each slot identifies the slot's owner.
//! A producer that finds the queue full has modified nothing, so it can simply return the value.

use std::fmt;
use std::sync::Arc;

use crossbeam::utils::CachePadded;

use crate::platform::sync::{AtomicU64, Ordering};
use crate::ring::backoff::SlotWait;
use crate::ring::first_panic::FirstPanic;
use crate::ring::seeded_bugs::{Bug, is_seeded};
use crate::ring::slot::Slot;

/// The storage and the producer side of a bounded MPSC queue.
///
/// Positions count up from 0 and are never reused. Position `p` is stored in slot `p % capacity`.
///
/// Invariants:
/// - MPSC-1: exactly one producer claims each position. `tail` only moves by a compare-exchange from `p` to `p + 1`,
///   and only after the producer has seen that the stamp of `p`'s slot is `p`.
/// - MPSC-2: from claiming `p` until storing the stamp `p + 1`, that producer has exclusive access to the slot.
/// - MPSC-3: while the stamp is `p + 1`, the slot holds the value of `p` and the consumer has exclusive access to it.
/// - MPSC-4: there is only one consumer. Each queue is created with one [`Drain`], which is not `Clone` and needs
///   `&mut self` to pop.
/// - MPSC-5: nothing that can panic runs between a claim and the store of its stamp. So once all producers are gone,
///   every position below `tail` has been published, and the live values are exactly those in `head..tail`.
pub(crate) struct Queue<T> {
    /// The position at which the next producer will push. Positions count all pushes from 0, and a producer claims one
    /// by incrementing this field.
    tail: CachePadded<AtomicU64>,
    /// The position of the next value to pop, which equals the number of pops so far. Only the consumer stores it.
    head: CachePadded<AtomicU64>,
    slots: Box<[Slot<T>]>,
}

// SAFETY: values move between threads, which requires `T: Send`. Only one thread accesses a slot at a time (MPSC-2,
// MPSC-3, MPSC-4), so no `&T` is ever shared and `T: Sync` is not needed.
unsafe impl<T: Send> Sync for Queue<T> {}

impl<T> Queue<T> {
    /// Creates a queue with `capacity` slots, and its only consumer.
    ///
    /// # Panics
    /// If `capacity` is not a power of two of at least 2.
    pub(crate) fn new(capacity: usize) -> (Arc<Self>, Drain<T>) {
        // With a single slot, "holds `p`" and "empty for `p + capacity`" would have the same stamp.
        assert!(capacity >= 2 && capacity.is_power_of_two(), "capacity {capacity} is not a power of two of at least 2");
        let queue = Arc::new(Self {
            tail: CachePadded::new(AtomicU64::new(0)),
            head: CachePadded::new(AtomicU64::new(0)),
            slots: (0..capacity as u64).map(Slot::new).collect(),
        });
        let drain = Drain { queue: Arc::clone(&queue), head: 0 };
        (queue, drain)
    }

    /// Returns the maximum number of values in the queue.
    pub(crate) fn capacity(&self) -> usize {
        self.slots.len()
    }

    /// Pushes a value. This is lock-free: it never waits for the consumer or for a preempted producer.
    ///
    /// # Errors
    /// Returns the value if the queue is full.
    pub(crate) fn push(&self, value: T) -> Result<(), T> {
        // Relaxed: this is only a starting guess. The stamp and the compare-exchange validate it.
        let mut position = self.tail.load(Ordering::Relaxed);
        loop {
            let slot = self.slot(position);
            let stamp = slot.stamp();
            if stamp == position || is_seeded(Bug::QueueClaimsWithoutRoom) {
                // Relaxed (both): the claim only arbitrates between producers (MPSC-1). The stamp synchronizes the
                // value.
                match self.tail.compare_exchange_weak(position, position + 1, Ordering::Relaxed, Ordering::Relaxed) {
                    Ok(_) => {
                        // SAFETY: the stamp was `position`, and the compare-exchange has just claimed that position
                        // (MPSC-1).
                        unsafe { slot.fill(position, value) };
                        return Ok(());
                    }
                    Err(moved_to) => position = moved_to,
                }
            } else if stamp < position {
                // The slot is still in use for the previous lap, so the queue was full when the stamp was loaded.
                return Err(value);
            } else {
                // Another producer has claimed this position. Retry at the current tail.
                position = self.tail.load(Ordering::Relaxed); // Relaxed: again only a guess.
            }
        }
    }

    /// Returns `true` if there is nothing to pop, that is, if no producer has finished writing (published) the value at
    /// the head of the queue.
    ///
    /// The head position may already be claimed, and later positions may be published. Those values only become
    /// reachable when the head is published, so every producer must make sure that the queue is drained after its push.
    /// Across threads, the result is only as current as the caller's fences make it.
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        // Relaxed: a stale head points to a slot whose stamp belongs to a later lap, so the queue looks empty. That
        // only happens if another thread is draining the queue or has drained it.
        let head = self.head.load(Ordering::Relaxed);
        self.slot(head).peek_stamp() != head + 1
    }

    fn slot(&self, position: u64) -> &Slot<T> {
        // The cast cannot truncate: the remainder is less than the slice's length.
        &self.slots[(position & (self.slots.len() as u64 - 1)) as usize]
    }
}

impl<T> Drop for Queue<T> {
    fn drop(&mut self) {
        // Relaxed (both): `&mut self` guarantees exclusive access.
        let (head, tail) = (self.head.load(Ordering::Relaxed), self.tail.load(Ordering::Relaxed));
        let mut panics = FirstPanic::default();
        for position in head..tail {
            let slot = self.slot(position);
            debug_assert_eq!(slot.stamp(), position + 1, "claimed position {position} was never published");
            // SAFETY: `&mut self` gives exclusive access, and every position in `head..tail` holds a value (MPSC-5).
            let value = unsafe { slot.take(position + self.slots.len() as u64) };
            panics.run(|| drop(value));
        }
        panics.resume();
    }
}

impl<T> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("capacity", &self.capacity()).finish_non_exhaustive()
    }
}

/// The consumer side of a [`Queue`].
#[derive(Debug)]
pub(crate) struct Drain<T> {
    queue: Arc<Queue<T>>,
    /// The next position to be popped. A local copy of the queue's `head`, which saves an atomic load.
    head: u64,
}

impl<T> Drain<T> {
    /// Pops the next value. Returns `None` if the queue is empty, or if the producer of that value has not finished
    /// writing it.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let slot = self.queue.slot(self.head);
        if slot.stamp() != self.head + 1 {
            return None;
        }
        // SAFETY: the stamp shows that the value is published (MPSC-3), and this is the only consumer (MPSC-4).
        let value = unsafe { slot.take(self.head + self.queue.slots.len() as u64) };
        self.head += 1;
        // Relaxed: this is only a hint for `is_empty`. The stamp has already released the slot.
        self.queue.head.store(self.head, Ordering::Relaxed);
        Some(value)
    }

    /// Returns the queue's tail: an exclusive upper bound on the positions of all pushes that began before this call,
    /// including unfinished ones.
    pub(crate) fn claimed_end(&self) -> u64 {
        // Relaxed: by coherence, the load sees this thread's own claims and all claims that happen before it.
        self.queue.tail.load(Ordering::Relaxed)
    }

    /// Returns whether a value before the [`claimed_end`](Self::claimed_end) has not been popped.
    #[inline]
    pub(crate) fn has_claims(&self) -> bool {
        self.head < self.claimed_end()
    }

    /// Pops the next value, or returns `None` if all values before the queue position `end` have been popped. `end`
    /// must come from `claimed_end`.
    ///
    /// If a producer has begun to push the next value, this spins and then yields until the push finishes. The wait is
    /// normally short, because the producer is only a few instructions from the end of `push`.
    pub(crate) fn pop_below(&mut self, end: u64) -> Option<T> {
        if self.head >= end {
            return None;
        }
        let mut wait = SlotWait::default();
        loop {
            if let Some(value) = self.pop() {
                return Some(value);
            }
            if is_seeded(Bug::CombinerOvertakes) {
                return None;
            }
            wait.pause();
        }
    }
}

#[cfg(all(test, not(loom), not(shuttle)))]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::thread;

    use super::*;
    use crate::platform::sync::{AtomicUsize, yield_now};

    #[test]
    fn full_queue_returns_value_until_a_slot_is_free() {
        let (queue, mut drain) = Queue::new(4);
        for lap in 0..5 {
            assert!(queue.is_empty(), "lap {lap}");
            for n in 0..4 {
                assert_eq!(queue.push(lap * 10 + n), Ok(()));
            }
            assert_eq!(queue.push(99), Err(99));
            assert_eq!(drain.pop(), Some(lap * 10));
            assert_eq!(queue.push(lap * 10 + 4), Ok(()));
            let rest: Vec<_> = std::iter::from_fn(|| drain.pop()).collect();
            assert_eq!(rest, [1, 2, 3, 4].map(|n| lap * 10 + n));
        }
    }

    #[test]
    fn pop_below_stops_at_claimed_end() {
        let (queue, mut drain) = Queue::new(4);
        assert_eq!((queue.push('a'), queue.push('b')), (Ok(()), Ok(())));
        let end = drain.claimed_end();
        assert_eq!(queue.push('c'), Ok(()));
        let below: String = std::iter::from_fn(|| drain.pop_below(end)).collect();
        assert_eq!((below.as_str(), drain.pop()), ("ab", Some('c')));
    }

    #[test]
    fn capacity_below_two_or_not_power_of_two_panics() {
        for capacity in [0, 1, 3, 12] {
            let refusal = catch_unwind(|| drop(Queue::<u8>::new(capacity))).expect_err("invalid capacity should panic");
            let words = refusal.downcast_ref::<String>().expect("panic payload should be a string");
            assert!(words.contains(&format!("capacity {capacity} is not")), "{words}");
        }
    }

    /// A value that counts drops. Dropping the value numbered 2 panics.
    struct PanicsOnDrop<'a>(usize, &'a AtomicUsize);

    impl Drop for PanicsOnDrop<'_> {
        fn drop(&mut self) {
            self.1.fetch_add(1, Ordering::Relaxed);
            assert_ne!(self.0, 2, "deliberate panic when dropping value 2");
        }
    }

    #[test]
    fn dropped_queue_drops_each_value_once_despite_panic() {
        let dropped = AtomicUsize::new(0);
        let (queue, mut drain) = Queue::<PanicsOnDrop>::new(4);
        for n in 0..6 {
            if n >= 4 {
                assert_eq!(drain.pop().map(|value| value.0), Some(n - 4));
            }
            assert!(queue.push(PanicsOnDrop(n, &dropped)).is_ok());
        }
        assert_eq!(dropped.load(Ordering::Relaxed), 2, "only the two popped values should be dropped");
        drop(queue);
        let outcome = catch_unwind(AssertUnwindSafe(|| drop(drain)));
        assert!(outcome.is_err(), "the panic should propagate");
        assert_eq!(dropped.load(Ordering::Relaxed), 6, "the four queued values should be dropped once each");
    }

    #[test]
    fn contended_queue_delivers_each_value_once_in_producer_order() {
        const PRODUCERS: usize = 7;
        const EACH: usize = 20_000;
        let alive = Arc::new(());
        let (queue, mut drain) = Queue::new(64);
        let mut next = [0; PRODUCERS];
        thread::scope(|scope| {
            for producer in 0..PRODUCERS {
                let (queue, alive) = (&queue, &alive);
                scope.spawn(move || {
                    for n in 0..EACH {
                        let mut value = (producer, n, Arc::clone(alive));
                        while let Err(back) = queue.push(value) {
                            value = back;
                            yield_now();
                        }
                    }
                });
            }
            for _ in 0..PRODUCERS * EACH {
                let (producer, n, _alive) = loop {
                    match drain.pop() {
                        Some(value) => break value,
                        None => yield_now(),
                    }
                };
                assert_eq!(n, next[producer], "producer {producer}");
                next[producer] += 1;
            }
        });
        assert_eq!((next, drain.pop().is_none()), ([EACH; PRODUCERS], true));
        assert_eq!(Arc::strong_count(&alive), 1, "every value should be dropped");
    }
}
