//! Cooperative scheduling: makes a task yield to its executor even if its async calls are always ready.
//!
//! Each thread counts the time that passes between async calls that did not have to wait, which includes the caller's
//! own work. Once that reaches [`TIME_SLICE`], the calls on the thread return `Pending` and wake their task, until they
//! have been polled [`PAUSE_POLLS`] times. The state belongs to the thread, not to a handle or a future, so that a task
//! also yields if it selects over several consumers or keeps cancelling its calls.
//!
//! A paused call looks like an empty channel to a biased `select!`, which then goes on to its next branch. If that is a stop
//! signal, the loop ends although values are left. So a signal waits for the calls that its task had paused before the signal
//! was first polled. It does not wait for later ones: a branch that is a busy loop of its own would never let it complete.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use crate::platform::sync::{Ordering, StaticCounter};
use crate::platform::time::Stopwatch;

/// The nanoseconds for which the calls on a thread may stay ready.
const TIME_SLICE: u64 = 1_000_000;
/// The minimum length of a pause. A single yield is not enough: tokio polls ready tasks 61 times before it checks its
/// timers and sockets, so they would wait for 61 time slices.
const PAUSE_POLLS: u32 = 64;
/// The most calls between two readings of the clock, which costs more than receiving from a memory topic.
const STRIDE_MAX: u32 = 64;
/// The nanoseconds between two readings of the clock below which the next reading is put off for more calls.
const SHORT_INTERVAL: u64 = TIME_SLICE / 16;

#[derive(Clone, Copy)]
struct Budget {
    /// The time since the clock was last read, or `None` if the thread has waited or paused since.
    since_reading: Option<Stopwatch>,
    /// The nanoseconds of the time slice that are used up.
    used: u64,
    /// The number of calls between the last reading of the clock and the next.
    stride: u32,
    /// The polls that are left of the current pause.
    pause: u32,
    /// The state of the generator that varies the length of the pauses.
    random: u32,
}

/// A poll in which a call has had to yield.
#[derive(Clone)]
struct PausedPoll {
    /// The address of its waker's data.
    task: usize,
    number: usize,
    /// The number of the call's first such poll. It is gone once the call has proceeded or was cancelled, on any thread.
    first: Weak<usize>,
}

/// The number of polls in the process that have had to yield. It numbers them, because a task can move to another thread.
static PAUSED_POLLS: StaticCounter = StaticCounter::new(0);

thread_local! {
    /// The last poll that has yielded, unless a `select!` with a signal has ended since.
    static LAST_PAUSED: RefCell<Option<PausedPoll>> = const { RefCell::new(None) };
    /// The calls that may proceed before `BUDGET` is checked again.
    static UNCHECKED_CALLS: Cell<u32> = const { Cell::new(0) };
    /// Whether the thread polls calls for a blocking wait, and so has no executor to yield to.
    static IS_BLOCKING: Cell<bool> = const { Cell::new(false) };
    static HAS_POLLED: Cell<bool> = const { Cell::new(false) };
    static BUDGET: Cell<Budget> =
        const { Cell::new(Budget { since_reading: None, used: 0, stride: 0, pause: 0, random: 0 }) };
}

impl Budget {
    /// Adds the time since the last reading of the clock, and starts a pause if the time slice is used up.
    fn charge(&mut self) {
        let elapsed = self.since_reading.replace(Stopwatch::start()).map(Stopwatch::elapsed_ns);
        let is_short = elapsed.is_some_and(|elapsed| elapsed < SHORT_INTERVAL);
        self.stride = if is_short { (2 * self.stride + 1).min(STRIDE_MAX) } else { 0 };
        self.used = self.used.saturating_add(elapsed.unwrap_or(0));
        if self.used >= TIME_SLICE {
            // Tasks take turns during a pause. With a fixed length, the same task could get every time slice.
            self.random = self.random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            *self = Self { since_reading: None, used: 0, stride: 0, pause: PAUSE_POLLS + (self.random >> 28), ..*self };
        }
    }
}

/// The progress of one async call. A stream keeps one for its next item.
#[derive(Debug)]
pub(crate) enum Pacer {
    New,
    /// The call has yielded, first in the poll with this number.
    Paused(Arc<usize>),
    Proceeded,
}

impl Pacer {
    /// Returns `Pending` and wakes the task if it has to yield, and otherwise runs `poll`. A call yields only before its first
    /// attempt. Once `poll` is ready, the next call begins.
    #[inline]
    pub(crate) fn poll<T>(&mut self, cx: &mut Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        if !matches!(self, Self::Proceeded) {
            ready!(self.poll_proceed(cx));
        }
        let polled = track(poll(cx));
        *self = if polled.is_ready() { Self::New } else { Self::Proceeded };
        polled
    }

    /// Returns `Pending` and wakes the task if it has to yield. Call this before taking or sending anything.
    #[inline]
    pub(crate) fn poll_proceed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let polled = poll_thread(cx);
        if polled.is_pending() || matches!(self, Self::Paused(_)) {
            self.note_pause(cx, polled);
        }
        polled
    }

    #[cold]
    fn note_pause(&mut self, cx: &Context<'_>, polled: Poll<()>) {
        let previous = std::mem::replace(self, Self::New);
        if polled.is_pending() {
            // Relaxed: numbers are only compared within one task.
            let number = PAUSED_POLLS.fetch_add(1, Ordering::Relaxed);
            let first = if let Self::Paused(first) = previous { first } else { Arc::new(number) };
            let poll = PausedPoll { task: cx.waker().data().addr(), number, first: Arc::downgrade(&first) };
            let _ = LAST_PAUSED.try_with(|last| last.replace(Some(poll)));
            *self = Self::Paused(first);
        }
    }
}

/// Awaits a stop signal, but stays pending while an earlier branch of its `select!` is only paused.
pub(crate) async fn after_paused_calls(signal: impl Future<Output = ()>) {
    let mut signal = pin!(signal);
    // Relaxed: numbers are only compared within one task.
    let mut state = SignalState { first_later: PAUSED_POLLS.load(Ordering::Relaxed), last_seen: None };
    poll_fn(|cx| {
        if state.must_wait(cx.waker()) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        signal.as_mut().poll(cx)
    })
    .await;
}

/// What a stop signal knows of the paused polls.
struct SignalState {
    /// The first number after the signal's own first poll.
    first_later: usize,
    /// The signal waits once for each poll, because a paused stream may never be polled again.
    last_seen: Option<usize>,
}

impl SignalState {
    fn must_wait(&mut self, task: &Waker) -> bool {
        let Ok(Some(poll)) = LAST_PAUSED.try_with(|last| last.borrow().clone()) else { return false };
        let is_earlier = poll.first.upgrade().is_some_and(|first| *first < self.first_later);
        is_earlier && poll.task == task.data().addr() && self.last_seen.replace(poll.number) != Some(poll.number)
    }
}

/// A stream stays paused after its `select!` has ended. The next round must not take it for an earlier branch.
impl Drop for SignalState {
    fn drop(&mut self) {
        let _ = LAST_PAUSED.try_with(RefCell::take);
    }
}

/// Returns `Pending` and wakes the task if it has to yield. No stop signal waits for that.
#[inline]
pub(crate) fn poll_thread(cx: &mut Context<'_>) -> Poll<()> {
    match UNCHECKED_CALLS.get().checked_sub(1) {
        Some(left) => {
            UNCHECKED_CALLS.set(left);
            Poll::Ready(())
        }
        None => poll_budget(cx),
    }
}

#[cold]
fn poll_budget(cx: &mut Context<'_>) -> Poll<()> {
    if is_noop(cx.waker()) || IS_BLOCKING.get() {
        return Poll::Ready(());
    }
    HAS_POLLED.set(true);
    let mut budget = BUDGET.get();
    if budget.pause == 0 {
        budget.charge();
    }
    let must_yield = budget.pause > 0;
    budget.pause = budget.pause.saturating_sub(1);
    BUDGET.set(budget);
    UNCHECKED_CALLS.set(budget.stride);
    if must_yield {
        cx.waker().wake_by_ref();
        return Poll::Pending;
    }
    Poll::Ready(())
}

/// Runs `wait`, which polls async calls on a thread of its own. They do not yield.
pub(crate) fn without_pauses<R>(wait: impl FnOnce() -> R) -> R {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_BLOCKING.set(self.0);
        }
    }
    let _restore = Restore(IS_BLOCKING.replace(true));
    wait()
}

/// Returns whether this thread is known to run async tasks. Without tokio, only an earlier async call on it shows that.
pub(crate) fn runs_tasks() -> bool {
    #[cfg(feature = "network")]
    if tokio::runtime::Handle::try_current().is_ok() {
        return true;
    }
    HAS_POLLED.get()
}

/// Returns whether `waker` is a no-op waker, which has no data. Its user, such as `now_or_never`, takes `Pending` to mean
/// that nothing is ready.
fn is_noop(waker: &Waker) -> bool {
    waker.data().is_null()
}

/// Returns whether the caller can be woken. If not, a step that is only incidental to its call must not make it wait for
/// another thread.
pub(crate) async fn has_waker() -> bool {
    poll_fn(|cx| Poll::Ready(!is_noop(cx.waker()))).await
}

/// Returns `poll` unchanged. If it is pending, the time until the thread's next call does not count as used.
#[inline]
pub(crate) fn track<T>(poll: Poll<T>) -> Poll<T> {
    if poll.is_pending() {
        stop_clock();
    }
    poll
}

#[cold]
fn stop_clock() {
    BUDGET.set(Budget { since_reading: None, stride: 0, ..BUDGET.get() });
    UNCHECKED_CALLS.set(0);
}

/// Yields if the thread's time slice is used up, and then runs `future`. The caller pins it, because moving it into
/// another async function would cost more than receiving from a memory topic.
#[inline]
pub(crate) fn cooperate<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let mut pacer = Pacer::New;
    poll_fn(move |cx| pacer.poll(cx, |cx| Pin::new(&mut future).poll(cx)))
}
