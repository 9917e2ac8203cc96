//! Cooperative scheduling: makes a task yield to its executor even if its async calls are always ready.
//!
//! Only an executor knows which calls belong to one task. Equal wakers do, but merged streams give each member a waker of its own.
//! So each thread counts the calls that complete on it. After [`BUDGET`] of them, the next call starts a pause, and is its leader.
//!
//! During a pause, every new receive on the thread returns `Pending` and wakes its task. The leader ends the pause. It comes first
//! in its `select!`, so a later branch cannot overtake an earlier one that has a value. A count in each handle could not ensure
//! that. A receive that has sat through a pause proceeds at its next poll, so a timeout around it does not fire.
//!
//! Any other call, such as a send, can lose its value if it is cancelled, so it goes on during a pause. It yields if its task has
//! just yielded, or has made [`TASK_BUDGET`] calls since the thread's budget ran out, or if all tasks have made [`OVERDRAFT_MAX`].
//! It proceeds after [`DELAY_MAX_NS`], unless other branches of its `select!` yield too.
//!
//! Two more rules keep every call from starving. A task that has already sat through a pause leads the next one, so busy tasks
//! take turns. And a pause also ends if one of its calls is cancelled. If its leader is no longer polled on this thread, the oldest
//! of the other calls leads it, because that too comes first in its `select!`.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use crate::platform::sync::{Ordering, StaticCounter};
use crate::platform::time::Stopwatch;

/// The calls that complete between two pauses, as in tokio.
const BUDGET: u32 = 128;
/// The further calls that a task gets, other than receives. They show that the task itself is busy.
const TASK_BUDGET: u32 = 32;
/// The most such calls of all tasks. Each member of merged futures looks like a new task, and so would never yield.
const OVERDRAFT_MAX: u32 = 1024;
/// The calls for which a poll of a log or of a job queue counts, because far more work follows it than a value in memory.
#[cfg(feature = "broker")]
const FETCH_COST: u32 = 32;
/// The polls of a pause. A single yield is not enough: tokio polls ready tasks 61 times before it checks its timers and sockets.
const PAUSE_POLLS: u32 = 64;
/// The least time between two pauses, which limits their cost. A pause that has lasted this long needs no further polls.
const INTERVAL_NS: u64 = 1_000_000;
/// The time after which a call other than a receive stops yielding. It is less than the shortest timeout of a runtime's timer.
const DELAY_MAX_NS: u64 = 500_000;
/// The polls of one call, while the leader's turn comes no closer, after which the leader counts as gone. One is not enough,
/// because merged streams can poll a member twice in a row.
const LEADER_PATIENCE: u32 = 8;

/// The source of the numbers of pauses. They are unique in the process, because a task can move to another thread.
static PAUSES: StaticCounter = StaticCounter::new(0);

#[derive(Clone, Copy)]
struct Pause {
    number: usize,
    polls: u32,
    /// The [`Seat::first_poll`] of the leader.
    leader: u32,
    /// The value of `polls` at the leader's last poll, or when it became the leader.
    leader_poll: u32,
    /// The least [`Seat::first_poll`] of the calls that have been polled twice since then.
    heir: u32,
    /// The value of `polls` when a call last had its first poll since the leader's. Merged streams poll only two members each
    /// time, so the leader's turn can be far off.
    advance_poll: u32,
    /// The task that has sat through an earlier pause, and leads this one from its next call on.
    successor: Successor,
    /// The task that has yielded last.
    last_task: Task,
}

/// The data of a waker.
type Task = *const ();

#[derive(Clone, Copy, PartialEq, Eq)]
enum Successor {
    Vacant,
    Chosen(Task),
    Leading,
}

thread_local! {
    static CALLS_LEFT: Cell<u32> = const { Cell::new(0) };
    /// The task that has sent last since `CALLS_LEFT` reached 0, and the calls that it has left.
    static OWN_BUDGET: Cell<(Task, u32)> = const { Cell::new((std::ptr::null(), 0)) };
    /// The calls that all tasks together have made since then.
    static OVERDRAFT: Cell<u32> = const { Cell::new(0) };
    static PAUSE: Cell<Option<Pause>> = const { Cell::new(None) };
    /// The time since the last pause began or ended, or since the thread's first call.
    static SINCE: Cell<Option<Stopwatch>> = const { Cell::new(None) };
    /// Whether the thread polls calls for a blocking wait, and so has no executor to yield to.
    static IS_BLOCKING: Cell<bool> = const { Cell::new(false) };
}

/// The progress of one async call. A stream keeps one for its next item.
#[derive(Debug)]
pub(crate) struct Pacer {
    progress: Progress,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Receive,
    Stream,
    Other,
}

#[derive(Clone, Copy, Debug)]
enum Progress {
    New,
    Paused(Seat),
    Proceeded,
}

/// The state of a call that has yielded.
#[derive(Clone, Copy, Debug)]
struct Seat {
    /// The [`Pause::number`].
    pause: usize,
    /// The values of [`Pause::polls`] at the call's first and last poll in that pause.
    first_poll: u32,
    last_poll: u32,
    /// The polls since the pause has advanced.
    repeats: u32,
    /// Whether the call has led the pause at its last poll.
    has_led: bool,
    /// The time since the call first yielded.
    start: Stopwatch,
}

impl Pacer {
    /// Creates the pacer of a call that receives nothing.
    #[inline(always)]
    pub(crate) const fn for_call() -> Self {
        Self { progress: Progress::New, kind: Kind::Other }
    }

    #[inline(always)]
    pub(crate) const fn for_receive() -> Self {
        Self { progress: Progress::New, kind: Kind::Receive }
    }

    #[cfg_attr(not(feature = "broker"), allow(dead_code))]
    pub(crate) const fn for_stream() -> Self {
        Self { progress: Progress::New, kind: Kind::Stream }
    }

    /// Yields if the call has to, and then runs `future`. The caller pins it, because moving it into another async function would
    /// cost more than receiving from a memory topic.
    #[inline]
    pub(crate) fn run<F: Future + Unpin>(mut self, mut future: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| self.poll(cx, |cx| Pin::new(&mut future).poll(cx)))
    }

    /// Returns `Pending` and wakes the task if it has to yield, and otherwise runs `poll`. A call yields only before its first
    /// attempt. Once `poll` is ready, the next call begins.
    #[inline(always)]
    pub(crate) fn poll<T>(&mut self, cx: &mut Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        if CALLS_LEFT.get() == 0 {
            ready!(self.poll_pause(cx.waker()));
        }
        self.progress = Progress::Proceeded;
        let output = ready!(poll(cx));
        self.progress = Progress::New;
        charge(1);
        Poll::Ready(output)
    }

    /// Yields like [`poll`](Self::poll). Call this before a step that does not wait.
    #[inline]
    pub(crate) fn poll_proceed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll(cx, |_| Poll::Ready(()))
    }

    #[cold]
    fn poll_pause(&mut self, waker: &Waker) -> Poll<()> {
        if matches!(self.progress, Progress::Proceeded) || is_noop(waker) || IS_BLOCKING.get() {
            return Poll::Ready(());
        }
        if PAUSE.get().is_none() && !is_interval_over() {
            SINCE.set(SINCE.get().or_else(|| Some(Stopwatch::start())));
            renew_budget();
            return Poll::Ready(());
        }
        let task = waker.data();
        let has_yielded = PAUSE.get().is_some_and(|pause| pause.last_task == task);
        if self.kind == Kind::Other && matches!(self.progress, Progress::New) && !has_yielded && charge_task(task) {
            return Poll::Ready(());
        }
        let mut pause = PAUSE.get().unwrap_or_else(start_pause);
        let seat = match self.progress {
            Progress::Paused(seat) if seat.pause == pause.number => {
                let has_other_branches = has_yielded && seat.last_poll != pause.polls;
                pause.poll_again(seat, task, self.kind == Kind::Other && !has_other_branches)
            }
            // A stream stays paused when its `select!` ends, so it has not starved if it is a later branch of the same task.
            Progress::Paused(_) if self.kind == Kind::Stream && has_yielded => Some(pause.join(task)),
            Progress::Paused(seat) => {
                pause.let_pass(seat, task);
                None
            }
            _ => Some(pause.join(task)),
        };
        let Some(seat) = seat else { return Poll::Ready(()) };
        self.progress = Progress::Paused(seat);
        waker.wake_by_ref();
        Poll::Pending
    }
}

/// Each of these methods stores the pause, or ends it.
impl Pause {
    /// Adds a call of `task`.
    fn join(&mut self, task: Task) -> Seat {
        let first_poll = self.polls.wrapping_add(1);
        if self.successor == Successor::Chosen(task) {
            self.successor = Successor::Leading;
            self.leader = first_poll;
        }
        let start = Stopwatch::start();
        self.count(Seat { pause: self.number, first_poll, last_poll: 0, repeats: 0, has_led: false, start }, task)
    }

    /// Handles a further poll of a call. Returns `None` if it proceeds, as one that `is_urgent` does after [`DELAY_MAX_NS`].
    fn poll_again(&mut self, mut seat: Seat, task: Task, is_urgent: bool) -> Option<Seat> {
        let is_repeated = seat.last_poll > self.leader_poll;
        seat.repeats = if is_repeated && seat.last_poll > self.advance_poll { seat.repeats + 1 } else { 0 };
        if is_repeated {
            self.heir = self.heir.min(seat.first_poll);
        }
        if seat.repeats >= LEADER_PATIENCE {
            self.leader = std::mem::replace(&mut self.heir, u32::MAX);
            self.leader_poll = self.polls;
        }
        let leads = seat.first_poll == self.leader;
        if leads && (self.polls >= PAUSE_POLLS || is_interval_over()) {
            end_pause();
            return None;
        }
        if is_urgent && seat.start.elapsed_ns() >= DELAY_MAX_NS {
            // The task's next call takes the place of this one, or of a leader that has not been polled since.
            OWN_BUDGET.set((task, 0));
            if leads || is_repeated {
                self.successor = Successor::Chosen(task);
            }
            PAUSE.set(Some(*self));
            return None;
        }
        Some(self.count(seat, task))
    }

    /// Lets a call proceed that has sat through an earlier pause.
    fn let_pass(&mut self, seat: Seat, task: Task) {
        // Others have taken it for gone. Tokio polls the future of `block_on` only once in 61 polls.
        if seat.has_led {
            return end_pause();
        }
        if self.successor != Successor::Leading {
            self.successor = Successor::Chosen(task);
        }
        PAUSE.set(Some(*self));
    }

    /// Counts a poll at which a call yields.
    fn count(&mut self, seat: Seat, task: Task) -> Seat {
        self.polls = self.polls.wrapping_add(1);
        self.last_task = task;
        if seat.last_poll <= self.leader_poll {
            self.advance_poll = self.polls;
        }
        let leads = seat.first_poll == self.leader;
        if leads {
            self.leader_poll = self.polls;
            self.heir = u32::MAX;
        }
        PAUSE.set(Some(*self));
        Seat { last_poll: self.polls, has_led: leads, ..seat }
    }
}

/// Calls that are all cancelled after one poll would otherwise never get past a pause.
impl Drop for Pacer {
    #[inline(always)]
    fn drop(&mut self) {
        if let Progress::Paused(seat) = self.progress
            && PAUSE.get().is_some_and(|pause| pause.number == seat.pause)
        {
            end_pause();
        }
    }
}

fn start_pause() -> Pause {
    SINCE.set(Some(Stopwatch::start()));
    let number = PAUSES.fetch_add(1, Ordering::Relaxed); // Relaxed: the number only has to be unique.
    Pause {
        number,
        polls: 0,
        leader: 1,
        leader_poll: 0,
        heir: u32::MAX,
        advance_poll: 0,
        successor: Successor::Vacant,
        last_task: std::ptr::null(),
    }
}

fn end_pause() {
    PAUSE.set(None);
    SINCE.set(Some(Stopwatch::start()));
    renew_budget();
}

fn renew_budget() {
    CALLS_LEFT.set(BUDGET);
    OVERDRAFT.set(0);
    OWN_BUDGET.set((std::ptr::null(), 0));
}

/// Counts a call against the budget of `task`. Returns `false` if that is used up.
fn charge_task(task: Task) -> bool {
    if OVERDRAFT.get() == OVERDRAFT_MAX {
        return false;
    }
    OVERDRAFT.set(OVERDRAFT.get() + 1);
    let (owner, left) = OWN_BUDGET.get();
    let Some(left) = (if owner == task { left } else { TASK_BUDGET }).checked_sub(1) else {
        // The executor has had none of the time that those calls have taken.
        SINCE.set(Some(Stopwatch::start()));
        return false;
    };
    OWN_BUDGET.set((task, left));
    true
}

fn is_interval_over() -> bool {
    SINCE.get().is_some_and(|since| since.elapsed_ns() >= INTERVAL_NS)
}

#[inline(always)]
fn charge(calls: u32) {
    CALLS_LEFT.set(CALLS_LEFT.get().saturating_sub(calls));
}

/// Runs the first attempt of a call unless the thread's budget is used up. If this returns `None`, the call needs a [`Pacer`].
#[inline(always)]
pub(crate) fn within_budget<T>(attempt: impl FnOnce() -> Option<T>) -> Option<T> {
    let left = CALLS_LEFT.get().checked_sub(1)?;
    let output = attempt()?;
    CALLS_LEFT.set(left);
    Some(output)
}

/// Counts a poll of a log or of a job queue that has found something.
#[cfg(feature = "broker")]
pub(crate) fn charge_fetch() {
    charge(FETCH_COST);
}

/// Runs a call that receives nothing, and yields first if its task has been busy.
#[inline]
pub(crate) fn cooperate<F: Future + Unpin>(future: F) -> impl Future<Output = F::Output> {
    Pacer::for_call().run(future)
}

/// Yields only if other calls on this thread do. A wait for a stop or a close awaits this first, so that it overtakes none of them.
pub(crate) async fn join_pause() {
    if PAUSE.get().is_some() {
        Pacer::for_receive().run(std::future::ready(())).await;
    }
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
#[cfg(feature = "broker")]
pub(crate) fn runs_tasks() -> bool {
    #[cfg(feature = "listener")]
    if tokio::runtime::Handle::try_current().is_ok() {
        return true;
    }
    SINCE.get().is_some()
}

/// Returns whether `waker` is a no-op waker, which has no data. Its user, such as `now_or_never`, takes `Pending` to mean
/// that nothing is ready.
fn is_noop(waker: &Waker) -> bool {
    waker.data().is_null()
}

/// Returns whether the caller can be woken. If not, a step that is only incidental to its call must not make it wait for
/// another thread.
#[cfg(feature = "broker")]
pub(crate) async fn has_waker() -> bool {
    poll_fn(|cx| Poll::Ready(!is_noop(cx.waker()))).await
}
