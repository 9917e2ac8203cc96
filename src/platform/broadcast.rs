//! A counter on which threads sleep until it changes, and which wakes all of them at once.
//!
//! A condition variable of `parking_lot` hands its waiters to their mutex, so that each one wakes the next. Here, on Linux,
//! one system call wakes them all.

use std::time::Duration;

#[cfg(target_os = "linux")]
use rustix::thread::futex;

use crate::platform::sync::Ordering;
use crate::platform::sync::plain::AtomicU32;

/// A counter of events that threads wait for.
#[derive(Debug, Default)]
pub(crate) struct Broadcast {
    count: AtomicU32,
    #[cfg(not(target_os = "linux"))]
    sleepers: (crate::platform::sync::plain::Mutex<()>, crate::platform::sync::plain::Condvar),
}

impl Broadcast {
    /// Returns the number of events so far, which wraps around.
    pub(crate) fn count(&self) -> u32 {
        // Acquire: pairs with the Release in `advance`.
        self.count.load(Ordering::Acquire)
    }

    /// Blocks until the count differs from `seen` or `timeout` has passed. It may also return earlier.
    pub(crate) fn wait(&self, seen: u32, timeout: Option<Duration>) {
        #[cfg(target_os = "linux")]
        {
            let timeout = timeout.and_then(|timeout| timeout.try_into().ok());
            // The call fails if the count has changed, the time has passed or a signal has arrived.
            let _ = futex::wait(&self.count, futex::Flags::PRIVATE, seen, timeout.as_ref());
        }
        #[cfg(not(target_os = "linux"))]
        {
            let mut lock = self.sleepers.0.lock();
            if self.count() == seen {
                self.sleepers.1.wait_for(&mut lock, timeout.unwrap_or(Duration::MAX));
            }
        }
    }

    /// Counts an event. The caller must then call [`wake_all`](Self::wake_all).
    pub(crate) fn advance(&self) {
        // Release: pairs with the Acquire in `count`.
        self.count.fetch_add(1, Ordering::Release);
    }

    /// Wakes all waiting threads.
    pub(crate) fn wake_all(&self) {
        // The call cannot fail for a valid address.
        #[cfg(target_os = "linux")]
        let _ = futex::wake(&self.count, futex::Flags::PRIVATE, i32::MAX as u32);
        #[cfg(not(target_os = "linux"))]
        {
            drop(self.sleepers.0.lock());
            self.sleepers.1.notify_all();
        }
    }
}
