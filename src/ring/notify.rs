//! Wake-up notifications for both threads and async tasks. Notifying takes no lock when there are no waiters.
//!
//! This is an eventcount built on `std::task::Waker`. The caller owns the condition. A notifier changes the condition
//! and then calls [`Notify::notify_all`]. A waiter registers its waker and then checks the condition once more before
//! it sleeps.
//!
//! Every notification wakes a [`Waiting`]. Waiters that compete with each other use a `Turn` instead.
//!
//! # Fences
//!
//! Each side runs a fence between its store and its load, so at least one of them sees the other's store. An
//! [asymmetric](Notify::asymmetric) `Notify` lets notifiers skip that fence once [`IDLE_STREAK`] notifications in a row have
//! found no waiter. The next waiter turns the fences back on, and runs one heavy barrier for the notifiers that have just
//! skipped theirs. So rare waits cost the notifiers almost nothing, and frequent waits need no heavy barrier.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crossbeam::utils::CachePadded;

use crate::common::config::WaitStrategy;
use crate::platform::runtime_thread::{assert_may_block, blocking};
use crate::platform::sync::{
    AtomicU64, AtomicUsize, Barrier, IS_MODEL, Mutex, Ordering, compiler_fence, fence, thread,
};
use crate::platform::time::Deadline;
use crate::ring::backoff::SpinBackoff;
use crate::ring::seeded_bugs::{Bug, is_light_barrier_skipped, is_seeded};
use crate::ring::wakers::{Lines, WakerKey, WakerSlab};

/// An eventcount that wakes the threads and tasks that wait for a condition to change.
pub(crate) struct Notify {
    state: CachePadded<State>,
    /// A copy of `WakerSlab::epoch`, from which a woken waiter learns that it has nothing to remove.
    epoch: AtomicU64,
    barrier: Barrier,
    /// Number of notifications that have found no waiter since the last registration. Concurrent notifiers can lose counts.
    idle_streak: AtomicUsize,
}

#[derive(Default)]
pub(super) struct Waiters {
    slab: WakerSlab,
    pub(super) lines: Lines,
    /// Whether notifiers skip their fence. This is only true while no waker is registered.
    skips_fences: bool,
}

/// The waiters, and the facts about them that are loaded without the lock. Those are only stored with it, so they
/// share its cache lines.
struct State {
    /// Number of registered wakers, plus `NEEDS_FENCE` unless notifiers skip their fence.
    waiting: AtomicUsize,
    /// A copy of `Lines::woken`.
    woken: AtomicUsize,
    /// A copy of `Lines::woken_end`.
    woken_end: AtomicU64,
    /// The waiters' wakers. No waker code runs and no other lock is taken while this lock is held.
    registered: Mutex<Waiters>,
}

/// The bit of `State::waiting` that sends every notifier to the slow path, which runs the fence.
const NEEDS_FENCE: usize = 1 << (usize::BITS - 1);
/// Number of fences that cost about as much as one heavy barrier, if that has to interrupt another core.
const IDLE_STREAK: usize = 128;

impl Notify {
    /// Creates a `Notify` whose notifiers and waiters each run an ordinary fence.
    pub(crate) fn new() -> Self {
        Self::with_barrier(Barrier::SYMMETRIC)
    }

    /// Creates a `Notify` for an event that can happen millions of times a second. While waits are rare, the notifier runs
    /// no fence, and a wait calls `membarrier`, which interrupts all cores that run the process.
    #[cfg(feature = "broker")]
    pub(crate) fn asymmetric() -> Self {
        Self::with_barrier(Barrier::new())
    }

    fn with_barrier(barrier: Barrier) -> Self {
        let state = State {
            waiting: AtomicUsize::new(NEEDS_FENCE),
            woken: AtomicUsize::new(0),
            woken_end: AtomicU64::new(0),
            registered: Mutex::default(),
        };
        Self { state: CachePadded::new(state), barrier, idle_streak: AtomicUsize::new(0), epoch: AtomicU64::new(0) }
    }

    /// Wakes all waiting threads and tasks. Call this after changing the condition that they wait for. Without waiters,
    /// it costs one load, and at most a fence. It is always at least as strong as `Barrier::light`.
    ///
    /// If a waker panics, the other waiters are still woken. The panic is not propagated, because the notifying thread
    /// did not cause it and the panic hook has already reported it.
    #[inline]
    pub(crate) fn notify_all(&self) {
        self.notify(u64::MAX);
    }

    /// Notifies like [`notify_all`](Self::notify_all), but wakes only the first `count` waiters of each line.
    #[inline]
    pub(crate) fn notify(&self, count: u64) {
        if !self.is_idle() {
            self.notify_slow(count);
        }
    }

    /// Returns `true` if `notify_all` would do nothing, in which case this call has replaced it, including its light
    /// barrier. Otherwise the caller must call `notify_all`. A hot path uses this to share one branch among several
    /// rare events.
    #[inline(always)]
    pub(crate) fn is_idle(&self) -> bool {
        // SeqCst, for the compiler only: this is `Barrier::light` of an asymmetric barrier. With a symmetric one, the
        // word is never 0.
        compiler_fence(Ordering::SeqCst);
        // Relaxed: ordered by the barrier above. The models have symmetric barriers, so they can skip the load.
        !IS_MODEL && self.state.waiting.load(Ordering::Relaxed) == 0
    }

    #[cold]
    #[inline(never)]
    fn notify_slow(&self, count: u64) {
        if !is_light_barrier_skipped() {
            fence(Ordering::SeqCst); // SeqCst: pairs with `fence_registrations`.
        }
        if self.count() > 0 {
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            let (first, others) = self.update(|waiters| {
                let others = waiters.slab.take_all();
                self.epoch.store(waiters.slab.epoch, Ordering::Relaxed); // Relaxed: see `Waiting::disarm`.
                (waiters.lines.take_first_of_each(count), others)
            });
            wake_each(first.into_iter().chain(others.into_iter().flatten()));
        } else if self.barrier.is_asymmetric() {
            self.count_idle_notification();
        }
    }

    /// Turns the notifiers' fences off if waits have become rare.
    fn count_idle_notification(&self) {
        // Relaxed (both): the streak only affects speed.
        let streak = (self.idle_streak.load(Ordering::Relaxed) + 1) % IDLE_STREAK;
        self.idle_streak.store(streak, Ordering::Relaxed);
        // A new barrier is symmetric once `membarrier` has failed.
        if streak == 0 && Barrier::new().is_asymmetric() {
            self.update(|waiters| waiters.skips_fences = self.count() == 0);
        }
    }

    /// Returns the number of registered wakers.
    pub(super) fn count(&self) -> usize {
        // Relaxed: the caller runs a fence first, or holds the lock.
        self.state.waiting.load(Ordering::Relaxed) & !NEEDS_FENCE
    }

    /// Returns whether a waiter in a line was woken and has yet to run.
    #[inline]
    #[cfg(feature = "broker")]
    pub(super) fn has_woken_waiters(&self) -> bool {
        // Relaxed: a waiter loads this again after `fence_registrations`, before it sleeps.
        self.state.woken.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the waiter with this ticket, or a later one, has ever been woken.
    #[cfg(feature = "broker")]
    pub(super) fn has_reached(&self, ticket: u64) -> bool {
        // Relaxed: a waiter takes the lock and loads this again before it sleeps or leaves.
        ticket < self.state.woken_end.load(Ordering::Relaxed)
    }

    /// Changes the waiters without adding a waker. `change` must return the wakers that it removes.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut Waiters) -> R) -> R {
        let mut waiters = self.state.registered.lock();
        let result = change(&mut waiters);
        let fence_bit = if waiters.skips_fences { 0 } else { NEEDS_FENCE };
        // Relaxed (all three): ordered by the lock, and by `fence_registrations`.
        self.state.waiting.store((waiters.slab.count() + waiters.lines.sleeping()) | fence_bit, Ordering::Relaxed);
        self.state.woken.store(waiters.lines.woken(), Ordering::Relaxed);
        self.state.woken_end.store(waiters.lines.woken_end(), Ordering::Relaxed);
        result
    }

    /// Lets `add` store a waker. The caller must then call [`fence_registrations`].
    pub(super) fn register<R>(&self, add: impl FnOnce(&mut Waiters) -> R) -> R {
        self.update(|waiters| {
            // Relaxed (both): the streak only affects speed.
            if self.barrier.is_asymmetric() && self.idle_streak.load(Ordering::Relaxed) > 0 {
                self.idle_streak.store(0, Ordering::Relaxed);
            }
            if std::mem::take(&mut waiters.skips_fences) {
                // Relaxed: ordered by the heavy barrier, which pairs with the compiler fence in `is_idle`. It runs under
                // the lock, because the next waiter relies on it too.
                self.state.waiting.store(NEEDS_FENCE, Ordering::Relaxed);
                self.barrier.heavy();
            }
            add(waiters)
        })
    }

    /// Blocks until `ready` returns `Some`, and returns that value. Returns `None` if the deadline passes first.
    ///
    /// `ready` is called before waiting, while spinning briefly, and after every wake-up. If the deadline has already
    /// passed, it is called exactly once.
    #[cfg_attr(not(feature = "broker"), allow(dead_code))]
    pub(crate) fn wait<R>(&self, deadline: Deadline, ready: impl FnMut() -> Option<R>) -> Option<R> {
        wait_any(&[self], deadline, ready)
    }

    /// Blocks like [`wait`](Self::wait), but parks without spinning first. Use this for events that arrive over the
    /// network, because the thread that delivers them may need this core.
    #[cfg(feature = "broker")]
    pub(crate) fn wait_without_spinning<R>(
        &self,
        deadline: Deadline,
        mut ready: impl FnMut() -> Option<R>,
    ) -> Option<R> {
        ready().or_else(|| sleep(&[self], deadline, ready))
    }

    /// Waits asynchronously, with no deadline, until `ready` returns `Some`, and returns that value.
    pub(crate) async fn until<R>(&self, mut ready: impl FnMut() -> Option<R>) -> R {
        let mut waiting = Waiting::new(self);
        poll_fn(|cx| waiting.poll_ready(cx, &mut ready)).await
    }

    /// Blocks like [`wait`](Self::wait), but uses the caller's `backoff` to decide how long to spin before parking.
    /// `backoff` adapts to whether the spinning succeeded.
    #[cfg(feature = "broker")]
    pub(crate) fn wait_with<R>(
        &self,
        backoff: &mut SpinBackoff,
        deadline: Deadline,
        ready: impl FnMut() -> Option<R>,
    ) -> Option<R> {
        wait_any_with(backoff, &[self], deadline, ready)
    }
}

/// Orders a waiter's changes to a `Notify` before its next check of the condition.
pub(super) fn fence_registrations() {
    fence(Ordering::SeqCst); // SeqCst: pairs with the fence in `Notify::notify_slow`.
}

impl fmt::Debug for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notify").field("waiting", &self.count()).finish_non_exhaustive()
    }
}

/// One waiter's registration with a [`Notify`]. Dropping it deregisters the waker.
///
/// A future stores this next to the state of its condition and calls [`poll_ready`](Self::poll_ready). `N` is any
/// pointer to the `Notify`, such as `Arc<Notify>`.
pub(crate) struct Waiting<N: Deref<Target = Notify>> {
    notify: N,
    key: Option<WakerKey>,
}

impl<N: Deref<Target = Notify>> Waiting<N> {
    /// Creates a waiter for `notify`. It registers no waker until it is polled or `arm` is called.
    pub(crate) fn new(notify: N) -> Self {
        Self { notify, key: None }
    }

    /// Returns `Poll::Ready` if `ready` returns `Some`. Otherwise registers the task's waker and returns
    /// `Poll::Pending`. A `notify_all` that follows a change of the condition then wakes the task.
    pub(crate) fn poll_ready<R>(&mut self, cx: &mut Context<'_>, mut ready: impl FnMut() -> Option<R>) -> Poll<R> {
        let answer = ready().or_else(|| {
            self.arm(cx.waker());
            if is_seeded(Bug::NotifySleepsUnasked) { None } else { ready() }
        });
        match answer {
            Some(answer) => {
                self.disarm();
                Poll::Ready(answer)
            }
            None => Poll::Pending,
        }
    }

    /// Registers `waker` to be woken by the next notification. Before sleeping, the caller must check again the
    /// condition that it waits for, or it may miss a notification.
    pub(crate) fn arm(&mut self, waker: &Waker) {
        self.register(waker);
        fence_registrations();
    }

    fn register(&mut self, waker: &Waker) {
        // Cloning and dropping a waker run user code, so both happen outside the lock.
        let mut spare = Some(waker.clone());
        self.key = Some(self.notify.register(|waiters| waiters.slab.insert(self.key, &mut spare)));
    }

    /// Deregisters the waker, if one is registered.
    pub(crate) fn disarm(&mut self) {
        // Relaxed: a stale epoch only leads to the lock, under which it is checked again.
        if let Some(place) = self.key.take().filter(|key| key.epoch >= self.notify.epoch.load(Ordering::Relaxed)) {
            let _waker = self.notify.update(|waiters| waiters.slab.remove(place));
        }
    }
}

impl<N: Deref<Target = Notify>> Drop for Waiting<N> {
    fn drop(&mut self) {
        self.disarm();
    }
}

impl<N: Deref<Target = Notify>> fmt::Debug for Waiting<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waiting").field("is_registered", &self.key.is_some()).finish_non_exhaustive()
    }
}

/// Wakes all `wakers`, even if one of them panics. The panic hook has then reported it.
pub(crate) fn wake_each(wakers: impl IntoIterator<Item = Waker>) {
    for waker in wakers {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| waker.wake())) {
            // Leak the payload: its destructor is user code and could panic too.
            std::mem::forget(panic);
        }
    }
}

/// Registers `waker` with every entry of `waiting`, like [`Waiting::arm`], but runs the fence only once.
#[cfg_attr(not(feature = "broker"), allow(dead_code))]
pub(crate) fn arm_all<N: Deref<Target = Notify>>(waiting: &mut [Waiting<N>], waker: &Waker) {
    for one in &mut *waiting {
        one.register(waker);
    }
    fence_registrations();
}

/// Blocks like [`Notify::wait`], but wakes up when any of `notifies` is notified.
#[cfg_attr(not(feature = "broker"), allow(dead_code))]
pub(crate) fn wait_any<R>(notifies: &[&Notify], deadline: Deadline, ready: impl FnMut() -> Option<R>) -> Option<R> {
    wait_any_with(&mut SpinBackoff::new(WaitStrategy::Park), notifies, deadline, ready)
}

/// Blocks like [`wait_any`], with a `backoff` that has learnt from the caller's earlier waits.
#[cfg_attr(not(feature = "broker"), allow(dead_code))]
pub(crate) fn wait_any_with<R>(
    backoff: &mut SpinBackoff,
    notifies: &[&Notify],
    deadline: Deadline,
    mut ready: impl FnMut() -> Option<R>,
) -> Option<R> {
    let mut answer = ready();
    if answer.is_none() {
        block(backoff, notifies, deadline, &mut || {
            answer = ready();
            answer.is_some()
        });
    }
    answer
}

/// Waits until `is_ready` or the deadline. With `dyn`, all callers share one copy of the spinning and parking.
#[cfg_attr(not(feature = "broker"), allow(dead_code))]
fn block(backoff: &mut SpinBackoff, notifies: &[&Notify], deadline: Deadline, is_ready: &mut dyn FnMut() -> bool) {
    backoff.wait(deadline, || is_ready().then_some(()), |ready| sleep(notifies, deadline, ready));
}

#[cfg_attr(not(feature = "broker"), allow(dead_code))]
fn sleep<R>(notifies: &[&Notify], deadline: Deadline, mut ready: impl FnMut() -> Option<R>) -> Option<R> {
    let waker = thread_waker();
    let mut waiting: Vec<_> = notifies.iter().map(|notify| Waiting::new(*notify)).collect();
    loop {
        arm_all(&mut waiting, &waker);
        if !is_seeded(Bug::NotifySleepsUnasked)
            && let Some(answer) = ready()
        {
            return Some(answer);
        }
        park(deadline.left()?);
    }
}

/// Blocks for `interval`, between two looks at a state whose changes nobody announces, such as that of another process.
///
/// If the state belongs to this process, wait on a [`Notify`] instead.
#[cfg(any(feature = "queues", feature = "pipelines"))]
pub(crate) fn pause_between_polls(interval: Duration) {
    let deadline = Deadline::after(interval);
    while let Some(left) = deadline.left() {
        park(left);
    }
}

/// Returns a waker that ends this thread's [`park`].
pub(crate) fn thread_waker() -> Waker {
    Waker::from(Arc::new(Unpark(thread::current())))
}

/// Blocks until this thread is woken, or for `timeout`. It can also return for no reason.
pub(crate) fn park(timeout: Duration) {
    assert_may_block();
    // A release build survives a task that should not have waited.
    blocking(|| match timeout {
        Duration::MAX => thread::park(),
        timeout => thread::park_timeout(timeout),
    });
}

/// A waker that unparks a thread.
struct Unpark(thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(all(test, not(loom), not(shuttle)))]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::platform::sync::{AtomicBool, yield_now};

    /// A waker that counts its wake-ups and can be configured to panic.
    #[derive(Default)]
    struct CountingWaker {
        times: AtomicUsize,
        panics: bool,
    }

    impl Wake for CountingWaker {
        fn wake(self: Arc<Self>) {
            self.times.fetch_add(1, Ordering::Relaxed);
            assert!(!self.panics, "deliberate panic in a waker");
        }
    }

    impl CountingWaker {
        fn times(&self) -> usize {
            self.times.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn pending_future_is_woken_once_per_registration() {
        let notify = Arc::new(Notify::asymmetric());
        let woken = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut cx = Context::from_waker(&waker);
        let mut waiting = Waiting::new(Arc::clone(&notify));
        for round in 1..=3 {
            assert!(waiting.poll_ready(&mut cx, || None::<()>).is_pending());
            assert!(waiting.poll_ready(&mut cx, || None::<()>).is_pending(), "the second poll should be pending too");
            assert_eq!(notify.count(), 1);
            notify.notify_all();
            notify.notify_all();
            assert_eq!((woken.times(), notify.count()), (round, 0));
        }
        assert_eq!(waiting.poll_ready(&mut cx, || Some(7)), Poll::Ready(7));
    }

    #[test]
    fn symmetric_notify_never_skips_its_fence() {
        let notify = Notify::new();
        let woken = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut waiting = Waiting::new(&notify);
        assert!(!notify.is_idle());
        waiting.arm(&waker);
        waiting.disarm();
        assert_eq!((notify.is_idle(), notify.count()), (false, 0));
        waiting.arm(&waker);
        notify.notify_all();
        assert_eq!((notify.is_idle(), notify.count(), woken.times()), (false, 0, 1));
    }

    #[test]
    fn notifiers_skip_their_fence_only_while_waits_are_rare() {
        let notify = Notify::asymmetric();
        for _ in 0..3 {
            (1..IDLE_STREAK).for_each(|_| notify.notify_all());
            assert!(!notify.is_idle(), "a wait now needs no heavy barrier");
            Waiting::new(&notify).arm(Waker::noop());
        }
        (0..IDLE_STREAK).for_each(|_| notify.notify_all());
        assert_eq!(notify.is_idle(), Barrier::new().is_asymmetric());
        Waiting::new(&notify).arm(Waker::noop());
        assert!(!notify.is_idle());
    }

    #[test]
    fn future_wakes_the_task_that_polled_last() {
        let notify = Notify::asymmetric();
        let tasks = [Arc::new(CountingWaker::default()), Arc::new(CountingWaker::default())];
        let mut waiting = Waiting::new(&notify);
        for task in &tasks {
            let waker = Waker::from(Arc::clone(task));
            assert!(waiting.poll_ready(&mut Context::from_waker(&waker), || None::<()>).is_pending());
        }
        notify.notify_all();
        assert_eq!(tasks.map(|task| task.times()), [0, 1]);
    }

    #[test]
    fn dropped_or_finished_future_frees_its_registration() {
        let notify = Notify::asymmetric();
        let woken = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut many: Vec<_> = (0..5).map(|_| Waiting::new(&notify)).collect();
        many.iter_mut().for_each(|waiting| waiting.arm(&waker));
        drop(many.drain(1..4));
        assert_eq!(
            (notify.count(), Arc::strong_count(&woken)),
            (2, 4),
            "two registrations, `waker` and `woken` should remain"
        );
        let mut answers = [None, Some(1)].into_iter();
        let mut done = Waiting::new(&notify);
        let polled = done.poll_ready(&mut Context::from_waker(&waker), || answers.next().flatten());
        assert_eq!((polled, notify.count()), (Poll::Ready(1), 2), "the recheck should succeed and deregister");
        assert_eq!(notify.state.registered.lock().slab.wakers.len(), 5, "freed slots should be reused");
        notify.notify_all();
        assert_eq!((woken.times(), Arc::strong_count(&woken)), (2, 2));
    }

    #[test]
    fn stale_registration_does_not_remove_newer_waker() {
        let notify = Notify::asymmetric();
        let woken = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut early = Waiting::new(&notify);
        early.arm(Waker::noop());
        notify.notify_all();
        let mut late = Waiting::new(&notify);
        late.arm(&waker);
        drop(early);
        notify.notify_all();
        assert_eq!(woken.times(), 1);
    }

    #[test]
    fn panicking_waker_does_not_prevent_other_wakeups() {
        let notify = Notify::asymmetric();
        let tasks =
            [true, false].map(|is_fragile| Arc::new(CountingWaker { panics: is_fragile, ..CountingWaker::default() }));
        let mut many: Vec<_> = tasks.iter().map(|_| Waiting::new(&notify)).collect();
        for (waiting, task) in many.iter_mut().zip(&tasks) {
            waiting.arm(&Waker::from(Arc::clone(task)));
        }
        notify.notify_all(); // The panic must not propagate.
        assert_eq!(tasks.map(|task| task.times()), [1, 1]);
    }

    #[test]
    fn wait_times_out_and_checks_once_if_already_expired() {
        let notify = Notify::asymmetric();
        let start = Instant::now();
        assert_eq!(notify.wait(Deadline::after(Duration::from_millis(20)), || None::<()>), None);
        assert!(start.elapsed() >= Duration::from_millis(20));
        assert_eq!(notify.count(), 0, "the waiter should deregister");
        let mut asked = 0;
        let never = || {
            asked += 1;
            None::<()>
        };
        assert_eq!(notify.wait(Deadline::after(Duration::ZERO), never), None);
        assert_eq!(asked, 1);
    }

    #[test]
    fn wait_any_is_woken_by_each_notify() {
        for notified in 0..2 {
            let notifies = [Notify::asymmetric(), Notify::asymmetric()];
            let is_set = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let waiter = scope.spawn(|| {
                    let both = [&notifies[0], &notifies[1]];
                    wait_any(&both, Deadline::never(), || is_set.load(Ordering::Relaxed).then_some(()))
                });
                // Once registered, the waiter has stopped spinning and is parked or about to park.
                while notifies.iter().any(|notify| notify.count() == 0) {
                    yield_now();
                }
                is_set.store(true, Ordering::Relaxed);
                notifies[notified].notify_all();
                assert_eq!(waiter.join().expect("the waiter should not panic"), Some(()));
            });
            assert!(notifies.iter().all(|notify| notify.count() == 0));
        }
    }

    #[test]
    fn contended_round_robin_loses_no_wakeup() {
        const THREADS: usize = 6;
        const TURNS: usize = 3_000;
        let notify = Notify::asymmetric();
        let turn = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let (notify, turn) = (&notify, &turn);
                scope.spawn(move || {
                    for mine in (thread..TURNS).step_by(THREADS) {
                        let come = || (turn.load(Ordering::Relaxed) == mine).then_some(());
                        notify.wait(Deadline::never(), come).expect("a wait without a deadline cannot time out");
                        turn.store(mine + 1, Ordering::Relaxed);
                        notify.notify_all();
                    }
                });
            }
        });
        assert_eq!((turn.load(Ordering::Relaxed), notify.count()), (TURNS, 0));
    }
}
