//! A flag that ends a run, and wakes it.

use std::sync::Arc;

use crate::platform::sync::{AtomicBool, Ordering};
use crate::ring::Notify;

/// Ends a [`ForEachKey::run`](crate::ForEachKey::run), from any thread. Clones are the same.
#[derive(Clone, Debug)]
pub struct Stop(Arc<Stopping>);

#[derive(Debug)]
struct Stopping {
    is_stopped: AtomicBool,
    news: Notify,
}

impl Stop {
    /// One that was not used yet.
    pub fn new() -> Self {
        Self(Arc::new(Stopping { is_stopped: AtomicBool::new(false), news: Notify::new() }))
    }

    /// Has all runs end that were given this one, and those that will be.
    pub fn stop(&self) {
        // Release: pairs with the Acquire in `is_stopped`.
        self.0.is_stopped.store(true, Ordering::Release);
        self.0.news.notify_all();
    }

    /// News when it is used.
    pub(crate) fn news(&self) -> &Notify {
        &self.0.news
    }

    /// Whether it was used.
    pub fn is_stopped(&self) -> bool {
        // Acquire: pairs with the Release in `stop`.
        self.0.is_stopped.load(Ordering::Acquire)
    }
}

impl Default for Stop {
    fn default() -> Self {
        Self::new()
    }
}
