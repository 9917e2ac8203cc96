//! A bound on how long a task can keep the only wake-up for a value, a slot or a job.
//!
//! A task can keep a pending future without polling it, for example inside `stream::unfold`. If that future is first in line,
//! its item would wait although others are idle.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::time::Duration;

use crate::platform::sync::{AtomicBool, AtomicUsize, Ordering};
use crate::platform::timer::{Timed, Timer};

const CHECK_DELAY: Duration = Duration::from_millis(500);

/// A timer target that wakes all waiters of a line if it finds a task that was woken and has not been polled.
pub(crate) struct Watchdog {
    timer: Arc<Timer>,
    wake_all: Box<dyn Fn() + Send + Sync>,
    unpolled: AtomicUsize,
    /// Whether a check is scheduled. It keeps all other wake-ups away from the timer's lock.
    is_set: AtomicBool,
}

impl Watchdog {
    pub(crate) fn new(timer: &Arc<Timer>, wake_all: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            timer: Arc::clone(timer),
            wake_all: Box::new(wake_all),
            unpolled: AtomicUsize::new(0),
            is_set: AtomicBool::new(false),
        })
    }

    /// Returns the waker with which `task` waits in line. Its future must keep that until it is polled again.
    pub(crate) fn watch(self: &Arc<Self>, task: &Waker) -> Waker {
        Waker::from(Arc::new(Watched { task: task.clone(), watchdog: Arc::clone(self), woken: OnceLock::new() }))
    }
}

impl Timed for Watchdog {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.is_set.swap(false, Ordering::Acquire); // Acquire: pairs with the Release in `Watched::wake`.
        // Relaxed: ordered by `is_set`.
        if self.unpolled.load(Ordering::Relaxed) > 0 {
            (self.wake_all)();
        }
        None
    }
}

impl fmt::Debug for Watchdog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watchdog").field("unpolled", &self.unpolled).finish_non_exhaustive()
    }
}

struct Watched {
    task: Waker,
    watchdog: Arc<Watchdog>,
    woken: OnceLock<()>,
}

impl Wake for Watched {
    fn wake(self: Arc<Self>) {
        let Watchdog { timer, unpolled, is_set, .. } = &*self.watchdog;
        if self.woken.set(()).is_ok() {
            unpolled.fetch_add(1, Ordering::Relaxed); // Relaxed: ordered by `is_set`.
            // Release: pairs with the Acquire in `Watchdog::fire`.
            if !is_set.swap(true, Ordering::Release) && !timer.after(CHECK_DELAY, &self.watchdog) {
                is_set.store(false, Ordering::Relaxed); // Relaxed: the next wake-up tries again to start the thread.
            }
        }
        self.task.wake_by_ref();
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if self.woken.get().is_some() {
            // Relaxed: a check that misses this only wakes the others in vain.
            self.watchdog.unpolled.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
