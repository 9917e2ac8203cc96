//! Future combinators (race, cancel, catch a panic) and a set of tasks that are aborted together.
//!
//! The combinators always poll in a fixed order, so that a simulation with the same seed is reproducible.

use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::platform::sync::plain::Mutex;

/// Error for a future that panicked. The panic hook has already reported the panic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Panicked;

/// Returns the output of the future that completes first. Polls `one` first.
pub(crate) async fn first<T>(one: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    let (mut one, mut other) = (pin!(one), pin!(other));
    poll_fn(|cx| match one.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(output),
        Poll::Pending => other.as_mut().poll(cx),
    })
    .await
}

/// Returns the output of `future`, or `None` if `end` completes first. Polls `future` first.
pub(crate) async fn unless<F: Future>(end: impl Future<Output = ()>, future: F) -> Option<F::Output> {
    // Each async layer below would otherwise hold and move its own copy of both futures.
    let (end, future) = (pin!(end), pin!(future));
    first(async { Some(future.await) }, async {
        end.await;
        None
    })
    .await
}

/// Returns the output of `future`, and turns a panic in it into an error.
pub(crate) async fn caught<F: Future>(future: F) -> Result<F::Output, Panicked> {
    let mut future = pin!(future);
    poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => {
            // Leak the payload, because its destructor could panic too.
            std::mem::forget(panic);
            Poll::Ready(Err(Panicked))
        }
    })
    .await
}

/// A set of tasks that any thread can spawn into. Dropping the set aborts them.
#[derive(Debug)]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) struct Tasks {
    handle: Handle,
    /// The spawned tasks. No other lock is taken while this lock is held.
    running: Mutex<JoinSet<()>>,
}

impl Tasks {
    /// Creates an empty set that spawns on the current runtime.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn new() -> Self {
        Self { handle: Handle::current(), running: Mutex::default() }
    }

    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut running = self.running.lock();
        while running.try_join_next().is_some() {}
        running.spawn_on(task, &self.handle);
    }

    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn is_empty(&self) -> bool {
        self.running.lock().is_empty()
    }

    /// Aborts every task spawned so far. Each stops at its next `await`.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn abort(&self) {
        *self.running.lock() = JoinSet::new();
    }
}
