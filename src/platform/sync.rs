//! The one door to atomics, cells, locks and spinning: std and parking_lot, or their twins of loom under `cfg(loom)`,
//! of shuttle under `cfg(shuttle)`.
//!
//! Everything that another thread may see between two of our instructions comes through here, so that the models
//! in `ring` run the very code that ships.

#[cfg(loom)]
use loom as checker;
#[cfg(shuttle)]
use shuttle as checker;

/// Whether a checker of models runs this. What only passes time or tunes is left out there: it makes models larger,
/// not better.
pub(crate) const IS_MODEL: bool = cfg!(any(loom, shuttle));

#[cfg(not(any(loom, shuttle)))]
mod imp {
    pub(crate) use std::hint::spin_loop;
    pub(crate) use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering, fence};
    pub(crate) use std::thread::yield_now;

    /// A mutex without poisoning: a panic under it leaves it unlocked.
    pub(crate) use parking_lot::{Mutex, MutexGuard};

    /// Threads that sleep and are woken.
    pub(crate) mod thread {
        pub(crate) use std::thread::{Thread, current, park, park_timeout};
    }
}

#[cfg(any(loom, shuttle))]
mod imp {
    use super::checker;
    pub(crate) use checker::hint::spin_loop;
    pub(crate) use checker::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering, fence};
    pub(crate) use checker::thread::yield_now;

    pub(crate) use checker::sync::MutexGuard;

    /// The checker's threads. It has no time: a sleep with a timeout is one without, so a lost wake-up is a deadlock.
    pub(crate) mod thread {
        pub(crate) use super::checker::thread::{Thread, current, park};

        pub(crate) fn park_timeout(_: std::time::Duration) {
            park();
        }
    }

    /// The checker's mutex with parking_lot's face.
    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(checker::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(checker::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> checker::sync::MutexGuard<'_, T> {
            self.0.lock().expect("no model panics under a lock")
        }

        pub(crate) fn try_lock(&self) -> Option<checker::sync::MutexGuard<'_, T>> {
            self.0.try_lock().ok()
        }
    }
}

#[cfg(loom)]
pub(crate) use loom::cell::UnsafeCell;

/// `std::cell::UnsafeCell` with loom's way of asking for the pointer.
#[cfg(not(loom))]
#[derive(Debug)]
pub(crate) struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

#[cfg(not(loom))]
impl<T> UnsafeCell<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(std::cell::UnsafeCell::new(value))
    }

    /// Lends the pointer for reading.
    pub(crate) fn with<R>(&self, f: impl FnOnce(*const T) -> R) -> R {
        f(self.0.get())
    }

    /// Lends the pointer for writing.
    pub(crate) fn with_mut<R>(&self, f: impl FnOnce(*mut T) -> R) -> R {
        f(self.0.get())
    }
}

pub(crate) use imp::*;

/// A SeqCst fence in two halves: [`light`](Self::light) for the side that runs all the time, [`heavy`](Self::heavy)
/// for the side that is about to sleep anyway.
///
/// Between a light and a heavy half there is the same order as between two SeqCst fences; between two light halves
/// there is none. On Linux the light half is an order to the compiler alone, and the heavy one has the kernel run a
/// fence on every core that runs a thread of this process (`membarrier`, expedited: 0.1 to 0.3 µs). Elsewhere, in the
/// models, and where the kernel refuses, both are SeqCst fences (6.7 ns).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Barrier {
    is_asymmetric: bool,
}

impl Barrier {
    /// Both halves are SeqCst fences.
    pub(crate) const SYMMETRIC: Self = Self { is_asymmetric: false };

    /// With a half that is as light as the process can have it.
    pub(crate) fn new() -> Self {
        Self { is_asymmetric: asymmetric::is_ready() }
    }

    #[inline]
    pub(crate) fn light(self) {
        if self.is_asymmetric {
            // SeqCst, for the compiler only: `heavy` makes the core keep the order when it matters.
            std::sync::atomic::compiler_fence(Ordering::SeqCst);
        } else {
            // SeqCst: pairs with the fence in `heavy`.
            fence(Ordering::SeqCst);
        }
    }

    pub(crate) fn heavy(self) {
        if self.is_asymmetric {
            asymmetric::fence_all_cores();
        }
        // SeqCst: pairs with the fence in `light`; after the kernel's own, for two heavy halves.
        fence(Ordering::SeqCst);
    }
}

#[cfg(all(target_os = "linux", not(any(loom, shuttle, miri))))]
mod asymmetric {
    use std::sync::OnceLock;

    use rustix::thread::{MembarrierCommand, membarrier};

    /// Whether the kernel does it for this process, which is asked once.
    pub(crate) fn is_ready() -> bool {
        static IS_READY: OnceLock<bool> = OnceLock::new();
        *IS_READY.get_or_init(|| {
            membarrier(MembarrierCommand::RegisterPrivateExpedited).is_ok()
                && membarrier(MembarrierCommand::PrivateExpedited).is_ok()
        })
    }

    pub(crate) fn fence_all_cores() {
        membarrier(MembarrierCommand::PrivateExpedited).expect(
            "the kernel fenced for this process before; a filter of system calls must let `membarrier` through",
        );
    }
}

#[cfg(not(all(target_os = "linux", not(any(loom, shuttle, miri)))))]
mod asymmetric {
    pub(crate) fn is_ready() -> bool {
        false
    }

    pub(crate) fn fence_all_cores() {}
}

/// Has the calling thread leave the cores to others that want them, for good. Where the system cannot be told, nothing
/// changes.
pub(crate) fn step_back() {
    #[cfg(all(target_os = "linux", not(miri)))]
    {
        // On Linux each thread has a nice value of its own, and anybody may raise it.
        let thread = Some(rustix::thread::gettid());
        if rustix::process::getpriority_process(thread).is_ok_and(|nice| nice < NICE) {
            let _ = rustix::process::setpriority_process(thread, NICE);
        }
    }
}

/// A tenth of what others get. Not the least there is: on a machine that is never idle nothing would come of the work.
#[cfg(all(target_os = "linux", not(miri)))]
const NICE: i32 = 10;

/// Locks that no model runs through: parking_lot's, there too.
pub(crate) mod plain {
    pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
}

#[cfg(all(test, target_os = "linux", not(any(loom, shuttle, miri))))]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_steps_back_leaves_all_others_where_they_are() {
        let nice = || rustix::process::getpriority_process(Some(rustix::thread::gettid())).expect("the system says");
        let before = nice();
        let stepped_back = std::thread::spawn(move || {
            step_back();
            nice()
        });
        assert_eq!((stepped_back.join().expect("it ends"), nice()), (NICE.max(before), before));
    }
}
