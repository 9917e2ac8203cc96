//! Flat combining: one thread writes at a time, and the lock holder also writes the items of the other threads.
//!
//! Under contention this is several times faster than a mutex that each thread takes in turn. The writer's state stays
//! in one core's cache, and a run of consecutive items becomes one batch.

use std::sync::Arc;

use crossbeam::utils::CachePadded;

use crate::platform::sync::{AtomicBool, AtomicUsize, IS_MODEL, Mutex, MutexGuard, Ordering, fence};
use crate::ring::first_panic::FirstPanic;
use crate::ring::mpsc::{Drain, Queue};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// The destination of a [`Combiner`]'s items. Only one thread calls it at a time.
///
/// If either method panics, the item being written is lost. The panic is resumed on the thread that holds the combiner
/// lock, after that thread has written the remaining items and unlocked. The writer is used again afterwards, so it
/// must stay consistent across a panic.
pub(crate) trait Writer {
    /// The type of the items that threads submit to the combiner and that this writer processes.
    type Item;

    /// Writes the next item that a thread submitted to the combiner. Must not submit to the combiner that owns this
    /// writer.
    fn write(&mut self, item: Self::Item);

    /// Finishes a series of `write` calls. The combiner calls this before it unlocks, and also after at most as many
    /// items as its queue can hold.
    fn end_run(&mut self);
}

/// A [`Writer`] behind a lock, with a queue for the items of threads that do not get the lock.
///
/// Every item is written exactly once, and each thread's items are written in submission order. No item is stranded:
/// once all calls have returned, all items have been written. An item may still be queued when its own `submit`
/// returns, but then another thread is inside a call and will write the item before that call returns.
///
/// No item is stranded for these reasons:
/// - A submitter publishes its item, fences, and tries to lock. The holder unlocks, fences, and rechecks the queue.
///   Whichever fence comes first, either the submitter sees the unlock or the holder sees the item.
/// - The holder skips the recheck only if another thread has announced that it is waiting for the lock. That thread
///   acquires the lock later and takes over the duty to recheck.
/// - An item can be queued after a position that is claimed but not yet published. The thread that claimed that
///   position tries to lock after publishing, so it is responsible for both items.
pub(crate) struct Combiner<W: Writer> {
    queue: Arc<Queue<W::Item>>,
    /// The combiner lock, which guards the `Writer` and the consuming end of `queue`. Lock order: any locks inside the
    /// `Writer` are taken while this one is held, never the reverse.
    state: CachePadded<Mutex<CombinerState<W>>>,
    /// Number of threads that are blocked on the combiner lock, or about to block. A thread increments this before it
    /// waits, and decrements it once it holds the lock.
    announced: CachePadded<AtomicUsize>,
    /// Whether the lock holder wants the next submitting thread to take over the writing. The holder sets this after
    /// writing other threads' items for a long time. A stale `true` is harmless: one submitter waits for the lock
    /// unnecessarily.
    wants_handoff: AtomicBool,
}

/// The state that a combiner's lock guards: the writer, and the consuming end of the queue of submitted items.
struct CombinerState<W: Writer> {
    writer: W,
    drain: Drain<W::Item>,
}

/// Number of full queues of items that the lock holder writes before it asks another thread to take over. The loom and
/// shuttle tests use 1, so that they exercise the handoff.
const RUNS_MAX: usize = if IS_MODEL { 1 } else { 4 };

impl<W: Writer> Combiner<W> {
    /// Creates a combiner whose queue holds `capacity` items.
    ///
    /// # Panics
    /// If `capacity` is not a power of two of at least 2.
    pub(crate) fn new(capacity: usize, writer: W) -> Self {
        let (queue, drain) = Queue::new(capacity);
        Self {
            queue,
            state: CachePadded::new(Mutex::new(CombinerState { writer, drain })),
            announced: CachePadded::new(AtomicUsize::new(0)),
            wants_handoff: AtomicBool::new(false),
        }
    }

    /// Submits an item, which either this thread or the current lock holder will write.
    ///
    /// This waits for the lock only if the queue is full or the holder has requested a handoff. A thread that gets the
    /// lock also writes the items that other threads submit meanwhile, up to about [`RUNS_MAX`] queue capacities.
    pub(crate) fn submit(&self, item: W::Item) {
        match self.queue.push(item) {
            Ok(()) => {
                if let Some(state) = self.try_lock_after_push() {
                    let mut panics = FirstPanic::default();
                    self.combine(state, &mut panics);
                    panics.resume();
                }
            }
            Err(item) => self.with(|writer| writer.write(item)),
        }
    }

    /// Takes the lock, writes all earlier submissions, and calls `f` with the writer.
    ///
    /// Earlier submissions are this thread's own, and those of every call that returned before this one began. `f` must
    /// not call this combiner, because the lock is not reentrant.
    #[inline(always)]
    pub(crate) fn with<R>(&self, f: impl FnOnce(&mut W) -> R) -> R {
        let mut panics = FirstPanic::default();
        let mut state = self.lock_announced();
        state.catch_up(&mut panics);
        let result = panics.run(
            #[inline(always)]
            || f(&mut state.writer),
        );
        panics.run(|| state.writer.end_run());
        let is_relieved = self.has_announced_waiter(&state);
        drop(state);
        if !is_relieved && let Some(state) = self.recheck_queue() {
            self.combine(state, &mut panics);
        }
        panics.resume();
        result.expect("`f` has a result, because a panic in `f` was resumed above")
    }

    /// Tries to take the combiner lock after this thread has queued an item. Returns `None` if another thread holds the
    /// lock and is sure to write the item. If that thread has asked to be relieved (`wants_handoff`), waits for the
    /// lock instead.
    fn try_lock_after_push(&self) -> Option<MutexGuard<'_, CombinerState<W>>> {
        if is_seeded(Bug::CombinerNeverOffers) {
            return None;
        }
        if let Some(state) = self.state.try_lock() {
            return Some(state);
        }
        if is_seeded(Bug::CombinerOffersUnfenced) {
            return None;
        }
        // This thread stores the item's stamp, fences, and tries to lock. The holder unlocks, fences, and loads the
        // stamp. So at least one of the two sees the other's store. The first attempt above needs no fence: if it
        // succeeds, this thread writes the item itself.
        // SeqCst: pairs with the fence in `recheck_queue`.
        fence(Ordering::SeqCst);
        if let Some(state) = self.state.try_lock() {
            return Some(state);
        }
        // Relaxed (both): a later submitter sees a request that this one misses. The swap lets only one thread accept
        // it.
        if self.wants_handoff.load(Ordering::Relaxed) && self.wants_handoff.swap(false, Ordering::Relaxed) {
            return Some(self.lock_announced());
        }
        None
    }

    /// Takes the combiner lock, blocking if necessary, and counts this thread in `announced` while it waits. After
    /// unlocking, the caller must check the queue for newly submitted items, unless another thread is waiting for the
    /// lock.
    #[inline]
    fn lock_announced(&self) -> MutexGuard<'_, CombinerState<W>> {
        self.state.try_lock().unwrap_or_else(|| self.wait_for_lock())
    }

    #[cold]
    fn wait_for_lock(&self) -> MutexGuard<'_, CombinerState<W>> {
        // The counter is only read while the lock is held. The lock orders every earlier decrement before that read, so
        // a counted thread has yet to acquire the lock and will check the queue.
        // Relaxed is therefore enough, here and below: read-modify-write operations keep the count exact.
        self.announced.fetch_add(1, Ordering::Relaxed);
        let state = self.state.lock();
        if !is_seeded(Bug::CombinerStaysAnnounced) {
            self.announced.fetch_sub(1, Ordering::Relaxed); // Relaxed: ordered by the lock.
        }
        state
    }

    /// Returns whether another thread is waiting for the lock. The guard argument proves that the caller holds the
    /// lock.
    fn has_announced_waiter(&self, _holding: &MutexGuard<'_, CombinerState<W>>) -> bool {
        // Relaxed: ordered by the lock, as explained in `wait_for_lock`.
        self.announced.load(Ordering::Relaxed) > 0
    }

    /// Writes the items that threads have submitted, until the queue is empty or another thread is waiting for the
    /// combiner lock and can take over. `panics` stores the writer's first panic.
    fn combine<'a>(&'a self, mut state: MutexGuard<'a, CombinerState<W>>, panics: &mut FirstPanic) {
        let run_max = self.queue.capacity();
        let mut served = 0;
        loop {
            let taken = state.run(run_max, panics);
            served += taken;
            if served >= RUNS_MAX * run_max {
                // Relaxed: this is only a request. The holder still may not leave until another thread announces
                // itself.
                self.wants_handoff.store(true, Ordering::Relaxed);
            }
            let is_relieved = self.has_announced_waiter(&state);
            if taken == run_max && !is_relieved {
                continue;
            }
            drop(state);
            if is_relieved {
                return;
            }
            match self.recheck_queue() {
                Some(again) => state = again,
                None => return,
            }
        }
    }

    /// Checks for items that were submitted while this thread was releasing the combiner lock. Takes the lock again and
    /// returns its guard if there is such an item and no other thread has the lock.
    #[inline(always)]
    fn recheck_queue(&self) -> Option<MutexGuard<'_, CombinerState<W>>> {
        if is_seeded(Bug::CombinerLeavesUnseen) {
            return None;
        }
        if !is_seeded(Bug::CombinerLooksUnfenced) {
            // SeqCst: pairs with the fence in `try_lock_after_push`.
            fence(Ordering::SeqCst);
        }
        if self.queue.is_empty() { None } else { self.state.try_lock() }
    }
}

impl<W: Writer> CombinerState<W> {
    /// Pops up to `run_max` submitted items from the queue, writes them, and then calls [`Writer::end_run`]. Stops
    /// early if a write panics, and stores the panic in `panics`. Returns the number of items that were popped.
    fn run(&mut self, run_max: usize, panics: &mut FirstPanic) -> usize {
        let mut taken = 0;
        panics.run(|| {
            while taken < run_max
                && let Some(item) = self.drain.pop()
            {
                taken += 1;
                self.writer.write(item);
            }
        });
        if taken > 0 {
            panics.run(|| self.writer.end_run());
        }
        taken
    }

    /// Writes every item that another thread has pushed or begun to push before this call, so that the caller's next
    /// write cannot overtake them.
    #[inline]
    fn catch_up(&mut self, panics: &mut FirstPanic) {
        if self.drain.has_claims() {
            self.write_claimed(panics);
        }
    }

    #[inline(never)]
    fn write_claimed(&mut self, panics: &mut FirstPanic) {
        let end = self.drain.claimed_end();
        // Continue after a panic. That item is lost, but the remaining items must still precede the next write.
        while panics
            .run(|| {
                while let Some(item) = self.drain.pop_below(end) {
                    self.writer.write(item);
                }
            })
            .is_none()
        {}
    }
}

#[cfg(all(test, not(loom), not(shuttle)))]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::sync::{OnceLock, Weak, mpsc};
    use std::thread;

    use super::*;

    /// A writer that records its calls: `Some` for an item and `None` for the end of a run.
    #[derive(Default)]
    struct RecordingWriter(Vec<Option<u32>>);

    /// An item that makes `RecordingWriter::write` panic.
    const BAD: u32 = u32::MAX;

    impl Writer for RecordingWriter {
        type Item = u32;

        fn write(&mut self, item: u32) {
            assert_ne!(item, BAD, "deliberate panic on the bad item");
            self.0.push(Some(item));
        }

        fn end_run(&mut self) {
            self.0.push(None);
        }
    }

    impl RecordingWriter {
        fn items(&self) -> Vec<u32> {
            self.0.iter().copied().flatten().collect()
        }
    }

    /// Runs `meanwhile` while another thread holds the lock inside `with`. That thread then runs `ending`. Returns
    /// whether its `with` call panicked.
    fn while_held(
        combiner: &Combiner<RecordingWriter>,
        ending: fn(&mut RecordingWriter),
        meanwhile: impl FnOnce(),
    ) -> bool {
        let (held, is_held) = mpsc::channel();
        let (release, released) = mpsc::channel();
        thread::scope(|scope| {
            let holder = scope.spawn(move || {
                combiner.with(|writer| {
                    held.send(()).expect("the test should be waiting");
                    released.recv().expect("the test should release the holder");
                    ending(writer);
                });
            });
            is_held.recv().expect("the holder should take the lock");
            meanwhile();
            release.send(()).expect("the holder should be waiting");
            holder.join().is_err()
        })
    }

    #[test]
    fn uncontended_submit_writes_item_and_ends_run() {
        let combiner = Combiner::new(4, RecordingWriter::default());
        combiner.submit(1);
        combiner.submit(2);
        assert_eq!(combiner.with(|writer| writer.0.clone()), [Some(1), None, Some(2), None]);
        assert_eq!(combiner.with(|writer| writer.0.len()), 5, "the previous `with` should end a run too");
    }

    #[test]
    fn holder_writes_items_of_nonblocking_submitters_in_one_run() {
        let combiner = Combiner::new(4, RecordingWriter::default());
        assert!(!while_held(&combiner, |writer| writer.write(0), || (1..=3).for_each(|n| combiner.submit(n))));
        assert_eq!(combiner.with(|writer| writer.0.clone()), [Some(0), None, Some(1), Some(2), Some(3), None]);
    }

    #[test]
    fn submit_to_full_queue_blocks_and_keeps_order() {
        let combiner = Arc::new(Combiner::new(2, RecordingWriter::default()));
        let mut submitter = None;
        while_held(
            &combiner,
            |_| {},
            || {
                let other = Arc::clone(&combiner);
                submitter = Some(thread::spawn(move || (0..5).for_each(|n| other.submit(n))));
                // Wait until the submitter has filled the queue and is blocked on the lock.
                while combiner.announced.load(Ordering::Relaxed) == 0 {
                    thread::yield_now();
                }
            },
        );
        submitter.expect("the submitter was spawned").join().expect("the submitter should not panic");
        assert_eq!(combiner.with(|writer| writer.items()), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn write_panic_loses_one_item_and_propagates_to_holder() {
        let combiner = Combiner::new(4, RecordingWriter::default());
        let has_panicked =
            while_held(&combiner, |_| {}, || [1, BAD, 2, BAD].into_iter().for_each(|n| combiner.submit(n)));
        assert!(has_panicked, "the panic should propagate on the lock holder's thread");
        combiner.submit(3);
        assert_eq!(combiner.with(|writer| writer.items()), [1, 2, 3]);
    }

    #[test]
    fn with_writes_earlier_items_first_despite_panic() {
        let combiner = Arc::new(Combiner::new(4, RecordingWriter::default()));
        let (found, finds) = mpsc::channel();
        let mut taker = None;
        while_held(
            &combiner,
            |_| {},
            || {
                [1, BAD, 2].into_iter().for_each(|n| combiner.submit(n));
                let other = Arc::clone(&combiner);
                taker = Some(thread::spawn(move || other.with(|writer| found.send(writer.items()))));
                while combiner.announced.load(Ordering::Relaxed) == 0 {
                    thread::yield_now();
                }
            },
        );
        let outcome = taker.expect("the thread was spawned").join();
        assert!(outcome.is_err(), "the panic should propagate on the lock holder's thread");
        assert_eq!(finds.recv().expect("the closure should still run"), [1, 2]);
    }

    #[test]
    fn panic_in_with_strands_no_items() {
        let combiner = Combiner::new(4, RecordingWriter::default());
        assert!(while_held(&combiner, |_| panic!("deliberate panic in the holder"), || combiner.submit(1)));
        combiner
            .state
            .try_lock()
            .map(|desk| assert_eq!(desk.writer.0, [None, Some(1), None]))
            .expect("the lock should be free");
        catch_unwind(AssertUnwindSafe(|| combiner.submit(BAD))).expect_err("the panic should propagate");
        combiner.state.try_lock().map(|desk| assert_eq!(desk.writer.items(), [1])).expect("the lock should be free");
    }

    /// A test writer that prevents the first lock holder from finishing. Each write on that thread blocks until another
    /// item is queued or another thread is waiting for the lock.
    #[derive(Default)]
    struct BusyWriter {
        combiner: OnceLock<Weak<Combiner<BusyWriter>>>,
        is_busy: Arc<AtomicBool>,
        first: Option<thread::ThreadId>,
        written_by_first: usize,
    }

    impl Writer for BusyWriter {
        type Item = bool;

        fn write(&mut self, is_last: bool) {
            let this = thread::current().id();
            if *self.first.get_or_insert(this) != this {
                return;
            }
            self.written_by_first += 1;
            self.is_busy.store(true, Ordering::Relaxed);
            let combiner =
                self.combiner.get().and_then(Weak::upgrade).expect("the combiner is set before the first item");
            while !is_last && combiner.queue.is_empty() && combiner.announced.load(Ordering::Relaxed) == 0 {
                thread::yield_now();
            }
        }

        fn end_run(&mut self) {}
    }

    #[test]
    fn busy_holder_hands_lock_to_a_submitter() {
        const CAPACITY: usize = 4;
        const FED: usize = 10_000;
        let is_busy = Arc::new(AtomicBool::new(false));
        let writer = BusyWriter { is_busy: Arc::clone(&is_busy), ..BusyWriter::default() };
        let combiner = Arc::new(Combiner::new(CAPACITY, writer));
        combiner.with(|writer| writer.combiner.set(Arc::downgrade(&combiner))).expect("the combiner is set only once");
        thread::scope(|scope| {
            let holder = scope.spawn(|| combiner.submit(false));
            while !is_busy.load(Ordering::Relaxed) {
                thread::yield_now();
            }
            for n in 1..=FED {
                // Submit one item at a time. A full queue would make this thread wait for the lock, which would also
                // relieve the holder.
                while !combiner.queue.is_empty() {
                    thread::yield_now();
                }
                combiner.submit(n == FED);
            }
            holder.join().expect("the holder should not panic");
        });
        let written = combiner.with(|writer| writer.written_by_first);
        // A run may start just before the handoff request, and one more item may arrive just before the announcement.
        let bound = CAPACITY * (RUNS_MAX + 2);
        assert!(written <= bound, "the holder wrote {written} items before the handoff; expected at most {bound}");
    }

    #[test]
    fn contended_combiner_writes_each_item_once_in_thread_order() {
        const THREADS: u32 = 8;
        const EACH: u32 = 20_000;
        let combiner = Combiner::new(64, RecordingWriter::default());
        thread::scope(|scope| {
            for thread in 0..THREADS {
                let combiner = &combiner;
                scope.spawn(move || {
                    for n in 0..EACH {
                        let item = thread * EACH * 2 + n;
                        // Each thread mixes `with` and `submit`. Its order must hold across both.
                        if n % 97 == thread {
                            combiner.with(|writer| writer.write(item))
                        } else {
                            combiner.submit(item)
                        }
                    }
                });
            }
        });
        // Avoid `with`, which would write stranded items and hide the bug.
        let state = combiner.state.try_lock().expect("the lock should be free");
        let items = state.writer.items();
        assert_eq!(items.len(), (THREADS * EACH) as usize, "no item should be stranded");
        for thread in 0..THREADS {
            let own: Vec<u32> =
                items.iter().filter(|item| *item / (EACH * 2) == thread).map(|n| n % (EACH * 2)).collect();
            assert!(
                own.iter().copied().eq(0..EACH),
                "items of thread {thread} are missing, duplicated or out of order"
            );
        }
    }
}
