//! A stop signal for workers, channels and `for_each_key` runs.

use std::sync::{Arc, LazyLock};

use crate::platform::cooperative::join_pause;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::ring::notify::Notify;

/// A handle that stops a [`ForEachKey::run`](crate::ForEachKey::run) or a [`Worker`](crate::Worker) from any thread.
/// Clones share the same signal.
#[derive(Clone, Debug)]
pub struct StopHandle(Arc<Stopping>);

#[derive(Debug)]
struct Stopping {
    is_stopped: AtomicBool,
    /// Each job of a queue has a handle, and hardly any is used or awaited.
    notify: LazyLock<Box<Notify>>,
}

impl StopHandle {
    /// Creates a handle that has not been stopped.
    pub fn new() -> Self {
        Self(Arc::new(Stopping {
            is_stopped: AtomicBool::new(false),
            notify: LazyLock::new(|| Box::new(Notify::new())),
        }))
    }

    /// Stops every run that uses this handle, including runs that start later. Does not wait for them to end.
    pub fn stop(&self) {
        // Release: pairs with the Acquire in `is_stopped`.
        self.0.is_stopped.store(true, Ordering::Release);
        self.0.notify.notify_all();
    }

    /// Waits until [`stop`](Self::stop) has been called on this handle or a clone. It works with any runtime, and is
    /// cancel-safe.
    ///
    /// In a biased `select!`, a new call stays pending while an earlier branch only [yields](crate::docs::services#fairness-and-blocking) to the executor. So a
    /// loop that has it as its last branch drains a memory channel first. It does not wait for a disk or another host.
    pub async fn stopped(&self) {
        join_pause().await;
        self.0.notify.until(|| self.is_stopped().then_some(())).await;
    }

    /// Returns the notifier that `stop` signals to wake a waiting `ForEachKey::run`.
    #[cfg(feature = "broker")]
    pub(crate) fn notifier(&self) -> &Notify {
        &self.0.notify
    }

    /// Returns whether there is a clone of this handle.
    #[cfg(feature = "client")]
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns `true` if [`stop`](Self::stop) has been called on this handle or a clone.
    #[inline]
    pub fn is_stopped(&self) -> bool {
        // Acquire: pairs with the Release in `stop`.
        self.0.is_stopped.load(Ordering::Acquire)
    }
}

impl Default for StopHandle {
    fn default() -> Self {
        Self::new()
    }
}
