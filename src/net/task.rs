//! Futures put together: the first of two, one whose panic is its own, and many that end together.
//!
//! Always asked in the same order, so that a simulated run with the same seed is the same run.

use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::platform::sync::plain::Mutex;

/// Somebody's code panicked; the panic hook has said so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Panicked;

/// The output of whichever ends first. `one` is asked first.
pub(crate) async fn first<T>(one: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    let (mut one, mut other) = (pin!(one), pin!(other));
    poll_fn(|cx| match one.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(output),
        Poll::Pending => other.as_mut().poll(cx),
    })
    .await
}

/// The output of `future`, unless `end` comes first. `future` is asked first.
pub(crate) async fn unless<F: Future>(end: impl Future<Output = ()>, future: F) -> Option<F::Output> {
    first(async { Some(future.await) }, async {
        end.await;
        None
    })
    .await
}

/// The output of `future`, unless it panics: the others have no part in it.
pub(crate) async fn caught<F: Future>(future: F) -> Result<F::Output, Panicked> {
    let mut future = pin!(future);
    poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => {
            // Its destructor might panic in turn.
            std::mem::forget(panic);
            Poll::Ready(Err(Panicked))
        }
    })
    .await
}

/// Tasks that any thread may start, and that end with this.
#[derive(Debug)]
pub(crate) struct Tasks {
    handle: Handle,
    /// Guards only itself.
    running: Mutex<JoinSet<()>>,
}

impl Tasks {
    /// None yet, on the current runtime.
    pub(crate) fn new() -> Self {
        Self { handle: Handle::current(), running: Mutex::default() }
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut running = self.running.lock();
        while running.try_join_next().is_some() {}
        running.spawn_on(task, &self.handle);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.running.lock().is_empty()
    }

    /// Has each end at its next `await`.
    pub(crate) fn abort(&self) {
        *self.running.lock() = JoinSet::new();
    }
}
