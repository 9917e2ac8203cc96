//! Blocking a thread until the first of several async calls completes.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::platform::cooperative::without_pauses;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;
use crate::ring::{park, thread_waker};

/// A blocking wait for the first of several calls. It needs no async runtime.
///
/// Each branch is the async form of a call: a receive from a channel, a memory or durable consumer or a queue, or
/// [`StopHandle::stopped`](crate::StopHandle::stopped). Those are cancel-safe, so the branches that lose take nothing. Any other
/// future works too if it needs no runtime, and is dropped if it loses.
///
/// ```
/// use headwater::StopHandle;
/// use headwater::channel::{self, Select};
/// use std::time::Duration;
///
/// let (sender, orders) = channel::bounded(16);
/// let stop = StopHandle::new();
/// sender.send("paid 19.90")?;
/// stop.stop();
///
/// let next = || Select::biased().on(orders.recv_async(), Some).on(stop.stopped(), |()| None);
/// assert_eq!(next().wait().expect("the value comes first")?.ack()?, "paid 19.90");
/// assert!(next().wait().is_none());
/// assert!(Select::new().on(orders.recv_async(), drop).wait_timeout(Duration::from_millis(1)).is_none());
/// # anyhow::Ok(())
/// ```
#[must_use = "a select does nothing until `wait`"]
pub struct Select<'a, R> {
    branches: Vec<Pin<Box<dyn Future<Output = Handler<'a, R>> + 'a>>>,
    is_biased: bool,
}

/// A branch's handler, together with the result of its call.
type Handler<'a, R> = Box<dyn FnOnce() -> R + 'a>;

impl<'a, R> Select<'a, R> {
    /// Creates a select that chooses at random among the branches that are ready.
    pub fn new() -> Self {
        Self { branches: Vec::new(), is_biased: false }
    }

    /// Creates a select that chooses the first branch that is ready. A call that has to ask another host or wait for an fsync
    /// is not ready until that has happened.
    pub fn biased() -> Self {
        Self { is_biased: true, ..Self::new() }
    }

    /// Adds a branch. If `call` completes first, the others are cancelled, and `handle` then gets its result.
    pub fn on<F: Future + 'a>(mut self, call: F, handle: impl FnOnce(F::Output) -> R + 'a) -> Self {
        self.branches.push(Box::pin(async move {
            let output = call.await;
            Box::new(move || handle(output)) as Handler<'a, R>
        }));
        self
    }

    /// Blocks until a call completes, and returns the result of its handler.
    ///
    /// # Panics
    /// If there is no branch.
    #[track_caller]
    pub fn wait(self) -> R {
        assert!(!self.branches.is_empty(), "a select without a branch would block for ever");
        self.wait_timeout(Duration::MAX).expect("a wait without a deadline cannot time out")
    }

    /// Blocks like [`wait`](Self::wait), but returns `None` if no call completes within `timeout`.
    pub fn wait_timeout(mut self, timeout: Duration) -> Option<R> {
        let deadline = Deadline::after(timeout);
        if !self.is_biased {
            self.shuffle();
        }
        // With a no-op waker, a call runs its short blocking steps on this thread, so it is ready if it has a value.
        let handler = self.poll(Waker::noop()).or_else(|| without_pauses(|| self.sleep(deadline)))?;
        // A call that lost must leave its line before the handler keeps this thread busy.
        drop(self);
        Some(handler())
    }

    fn shuffle(&mut self) {
        let random = RandomState::new();
        for last in 1..self.branches.len() {
            self.branches.swap(last, random.hash_one(last) as usize % (last + 1));
        }
    }

    fn sleep(&mut self, deadline: Deadline) -> Option<Handler<'a, R>> {
        let signal = Arc::new(Signal { is_woken: AtomicBool::new(true), thread: thread_waker() });
        let waker = Waker::from(Arc::clone(&signal));
        loop {
            // Acquire: pairs with the Release in `Signal::wake`.
            if !signal.is_woken.swap(false, Ordering::Acquire) {
                park(deadline.left()?);
            } else if let Some(handler) = self.poll(&waker) {
                return Some(handler);
            } else {
                deadline.left()?;
            }
        }
    }

    fn poll(&mut self, waker: &Waker) -> Option<Handler<'a, R>> {
        self.branches.iter_mut().find_map(|branch| match branch.as_mut().poll(&mut Context::from_waker(waker)) {
            Poll::Ready(handler) => Some(handler),
            Poll::Pending => None,
        })
    }
}

/// The waker of a select. Unparking alone is not enough, because a call that blocks during its poll would use up the token.
struct Signal {
    is_woken: AtomicBool,
    thread: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.swap(true, Ordering::Release); // Release: pairs with the Acquire in `Select::sleep`.
        self.thread.wake_by_ref();
    }
}

impl<R> Default for Select<'_, R> {
    fn default() -> Self {
        Self::new()
    }
}

impl<R> fmt::Debug for Select<'_, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Select").field("branches", &self.branches.len()).field("is_biased", &self.is_biased).finish()
    }
}
