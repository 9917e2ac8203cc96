//! Abstraction layer for atomics, cells, locks and spinning. It uses std and parking_lot, or their equivalents from
//! loom under `cfg(loom)` and from shuttle under `cfg(shuttle)`.
//!
//! All state that threads share goes through these types, so the models in `ring` run the production code.

#[cfg(loom)]
use loom as checker;
#[cfg(shuttle)]
use shuttle as checker;

/// Whether the crate is built for a model checker (loom or shuttle). Spinning and other tuning are skipped there,
/// because they only enlarge the state space.
pub(crate) const IS_MODEL: bool = cfg!(any(loom, shuttle));

/// A counter for a `static`, which loom's atomics cannot be. Models do not see it, so it must not order other accesses.
pub(crate) type StaticCounter = std::sync::atomic::AtomicUsize;
/// A flag for a `static`, with the same restriction.
#[cfg(all(target_arch = "x86_64", not(miri)))]
#[cfg(feature = "broker")]
pub(crate) type StaticFlag = std::sync::atomic::AtomicBool;

#[cfg(not(any(loom, shuttle)))]
mod imp {
    pub(crate) use std::hint::spin_loop;
    pub(crate) use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering, fence};
    pub(crate) use std::thread::yield_now;

    pub(crate) use super::plain::Mutex;
    /// A mutex without poisoning: a panic simply unlocks it.
    #[cfg(feature = "broker")]
    pub(crate) use super::plain::MutexGuard;

    /// Parking and unparking of threads.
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

    /// The model checker's threads. Models have no clock, so timeouts never expire and a lost wake-up shows as a
    /// deadlock.
    pub(crate) mod thread {
        #[cfg(shuttle)]
        pub(crate) use super::checker::thread::{Thread, current, park};
        #[cfg(loom)]
        pub(crate) use super::parking::{Thread, current, park};

        pub(crate) fn park_timeout(_: std::time::Duration) {
            park();
        }
    }

    /// Loom's `unpark` also resumes a thread that waits for a mutex, which then panics. So only a parked thread gets that call.
    #[cfg(loom)]
    mod parking {
        use std::sync::Arc;

        use crossbeam::atomic::AtomicCell;

        #[derive(Clone, Copy, PartialEq, Eq)]
        enum State {
            Running,
            Parked,
            Notified,
        }

        loom::thread_local! {
            static STATE: Arc<AtomicCell<State>> = Arc::new(AtomicCell::new(State::Running));
        }

        pub(crate) struct Thread(loom::thread::Thread, Arc<AtomicCell<State>>);

        impl Thread {
            pub(crate) fn unpark(&self) {
                if self.1.swap(State::Notified) == State::Parked {
                    self.0.unpark();
                }
            }
        }

        pub(crate) fn current() -> Thread {
            Thread(loom::thread::current(), STATE.with(Arc::clone))
        }

        pub(crate) fn park() {
            let state = STATE.with(Arc::clone);
            if state.swap(State::Parked) != State::Notified {
                loom::thread::park();
            }
            state.store(State::Running);
        }
    }

    /// The model checker's mutex, with the API of parking_lot's.
    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(checker::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(checker::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> checker::sync::MutexGuard<'_, T> {
            self.0.lock().expect("a model should not panic while holding a lock")
        }

        pub(crate) fn is_locked(&self) -> bool {
            self.try_lock().is_none()
        }

        pub(crate) fn try_lock(&self) -> Option<checker::sync::MutexGuard<'_, T>> {
            self.0.try_lock().ok()
        }
    }
}

#[cfg(loom)]
pub(crate) use loom::cell::UnsafeCell;

/// A `std::cell::UnsafeCell` with loom's closure-based API.
#[cfg(not(loom))]
#[derive(Debug)]
pub(crate) struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

#[cfg(not(loom))]
impl<T> UnsafeCell<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(std::cell::UnsafeCell::new(value))
    }

    /// Calls `f` with a pointer for reading the value.
    pub(crate) fn with<R>(&self, f: impl FnOnce(*const T) -> R) -> R {
        f(self.0.get())
    }

    /// Calls `f` with a pointer for writing the value.
    pub(crate) fn with_mut<R>(&self, f: impl FnOnce(*mut T) -> R) -> R {
        f(self.0.get())
    }
}

pub(crate) use std::sync::atomic::compiler_fence;

pub(crate) use imp::*;

/// Runs `count` spin-loop hints, each of which takes 10 to 40 ns. Does nothing in the models.
#[inline]
pub(crate) fn spin(count: u32) {
    if !IS_MODEL {
        (0..count).for_each(|_| spin_loop());
    }
}

/// Makes Loom finish this execution without looking for others. It would otherwise let two threads that spin take turns for ever.
#[inline(always)]
pub(crate) fn stop_branching_in_models() {
    #[cfg(loom)]
    loom::skip_branch();
}

/// Runs a SeqCst fence in the models, and nothing otherwise. Loom treats SeqCst loads and stores as Acquire and Release, so code
/// that relies on their total order calls this between its store and its load.
#[inline(always)]
pub(crate) fn seq_cst_for_models() {
    if IS_MODEL {
        fence(Ordering::SeqCst); // SeqCst: pairs with itself.
    }
}

/// An asymmetric SeqCst fence. Hot paths call [`light`](Self::light), and slow paths, such as a thread that is about to
/// sleep, call [`heavy`](Self::heavy).
///
/// A light and a heavy barrier are ordered like two SeqCst fences. Two light barriers are not ordered with each other.
///
/// On Linux, the light barrier is only a compiler fence. The heavy barrier makes the kernel run a fence on every core
/// that is running a thread of this process (expedited `membarrier`, 0.1 to 0.3 µs). On other platforms, in the models,
/// and if the kernel rejects `membarrier`, both are SeqCst fences (6.7 ns).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Barrier {
    is_asymmetric: bool,
}

impl Barrier {
    /// A memory barrier that does not use `membarrier`: its `light` and `heavy` methods are both SeqCst fences.
    pub(crate) const SYMMETRIC: Self = Self { is_asymmetric: false };

    /// Creates a memory barrier. If this process can use Linux's `membarrier`, the barrier is asymmetric: `light` is
    /// nearly free and `heavy` makes a system call. Otherwise both are SeqCst fences.
    pub(crate) fn new() -> Self {
        Self { is_asymmetric: asymmetric::is_ready() }
    }

    /// Returns whether `light` is only a compiler fence.
    pub(crate) fn is_asymmetric(self) -> bool {
        self.is_asymmetric
    }

    #[inline]
    #[cfg(feature = "broker")]
    pub(crate) fn light(self) {
        if self.is_asymmetric {
            // SeqCst, for the compiler only: the `membarrier` in `heavy` provides the hardware fence when it is needed.
            compiler_fence(Ordering::SeqCst);
        } else {
            std::hint::cold_path();
            // SeqCst: pairs with the fence in `heavy`.
            fence(Ordering::SeqCst);
        }
    }

    pub(crate) fn heavy(self) {
        if self.is_asymmetric {
            asymmetric::fence_all_cores();
        }
        // SeqCst: pairs with the fence in `light`. After `membarrier`, it orders two heavy barriers with each other.
        fence(Ordering::SeqCst);
    }
}

#[cfg(all(target_os = "linux", feature = "broker", not(any(loom, shuttle, miri))))]
mod asymmetric {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, Ordering, fence};
    use std::time::Duration;

    use rustix::thread::{MembarrierCommand, membarrier};

    /// Whether a call has failed after the first had worked, for example because the process has entered a seccomp sandbox.
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);

    /// A time within which every core makes its buffered stores visible. Processors need microseconds at most.
    const STORE_DELAY_MAX: Duration = Duration::from_millis(2);

    /// Returns whether this process can use expedited `membarrier`. The first call registers the process and caches the
    /// result.
    pub(crate) fn is_ready() -> bool {
        static IS_READY: OnceLock<bool> = OnceLock::new();
        // Relaxed: a barrier that misses the failure is only slower.
        !HAS_FAILED.load(Ordering::Relaxed)
            && *IS_READY.get_or_init(|| {
                membarrier(MembarrierCommand::RegisterPrivateExpedited).is_ok()
                    && membarrier(MembarrierCommand::PrivateExpedited).is_ok()
            })
    }

    /// Orders this thread with the compiler fences of all others.
    ///
    /// If the kernel refuses, time takes its place. A thread that has missed this thread's stores made its own stores before
    /// the wait began, so they are visible when it ends. Only the barriers that already exist pay for that.
    #[allow(clippy::disallowed_methods, reason = "no event shows that other cores have drained their store buffers")]
    pub(crate) fn fence_all_cores() {
        if membarrier(MembarrierCommand::PrivateExpedited).is_ok() {
            return;
        }
        // Relaxed: the flag only affects speed.
        if !HAS_FAILED.swap(true, Ordering::Relaxed) {
            #[cfg(feature = "tracing")]
            tracing::warn!(target: "headwater::broker", "`membarrier` has stopped working; using slower fences");
        }
        fence(Ordering::SeqCst); // SeqCst: makes this thread's stores visible before the wait.
        std::thread::sleep(STORE_DELAY_MAX);
    }
}

#[cfg(not(all(target_os = "linux", feature = "broker", not(any(loom, shuttle, miri)))))]
mod asymmetric {
    pub(crate) fn is_ready() -> bool {
        false
    }

    pub(crate) fn fence_all_cores() {}
}

/// Permanently lowers the scheduling priority of the calling thread. Does nothing on platforms other than Linux, or if
/// the system call fails.
#[cfg(feature = "broker")]
pub(crate) fn lower_thread_priority() {
    #[cfg(all(target_os = "linux", not(miri)))]
    {
        // On Linux each thread has its own nice value, and raising it needs no privileges.
        let thread = Some(rustix::thread::gettid());
        if rustix::process::getpriority_process(thread).is_ok_and(|nice| nice < NICE) {
            let _ = rustix::process::setpriority_process(thread, NICE);
        }
    }
}

/// The nice value of background threads, which gives them about a tenth of a normal thread's CPU time. The lowest
/// priority could starve them on a machine that is never idle.
#[cfg(all(target_os = "linux", feature = "broker", not(miri)))]
const NICE: i32 = 10;

/// Locks and atomics that always come from parking_lot and std, even in loom and shuttle builds. They are for code that is not
/// model-checked.
pub(crate) mod plain {
    use std::ops::{Deref, DerefMut};
    pub(crate) use std::sync::atomic::AtomicU32;
    use std::time::Duration;

    pub(crate) use parking_lot::MutexGuard;
    #[cfg(feature = "compression")]
    pub(crate) use parking_lot::ReentrantMutex;
    #[cfg(feature = "broker")]
    pub(crate) use parking_lot::{Condvar, RwLockReadGuard, RwLockWriteGuard};

    use crate::platform::runtime_thread::{self, MAY_BE_MARKED};

    /// How long a task waits for a lock before its runtime continues on another thread.
    const STALL_MAX: Duration = Duration::from_millis(10);

    macro_rules! lock {
        ($name:ident) => {
            /// The lock of parking_lot, except that waiting for it stops none of Headwater's runtimes (RUNTIME-1).
            #[derive(Debug, Default)]
            pub(crate) struct $name<T>(parking_lot::$name<T>);

            impl<T> $name<T> {
                pub(crate) const fn new(value: T) -> Self {
                    Self(parking_lot::$name::new(value))
                }
            }

            impl<T> From<T> for $name<T> {
                fn from(value: T) -> Self {
                    Self::new(value)
                }
            }

            impl<T> Deref for $name<T> {
                type Target = parking_lot::$name<T>;

                fn deref(&self) -> &Self::Target {
                    &self.0
                }
            }

            impl<T> DerefMut for $name<T> {
                fn deref_mut(&mut self) -> &mut Self::Target {
                    &mut self.0
                }
            }
        };
    }
    lock!(Mutex);
    #[cfg(feature = "broker")]
    lock!(RwLock);

    impl<T> Mutex<T> {
        #[inline]
        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            if MAY_BE_MARKED && runtime_thread::is_marked() {
                lock_in_task(|time| self.0.try_lock_for(time))
            } else {
                self.0.lock()
            }
        }

        #[cfg(feature = "broker")]
        pub(crate) fn into_inner(self) -> T {
            self.0.into_inner()
        }
    }

    #[cfg(feature = "broker")]
    impl<T> RwLock<T> {
        #[inline]
        #[cfg_attr(not(feature = "broker"), allow(dead_code))]
        pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
            if MAY_BE_MARKED && runtime_thread::is_marked() {
                lock_in_task(|time| self.0.try_read_for(time))
            } else {
                self.0.read()
            }
        }

        #[inline]
        #[cfg_attr(not(feature = "broker"), allow(dead_code))]
        pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
            if MAY_BE_MARKED && runtime_thread::is_marked() {
                lock_in_task(|time| self.0.try_write_for(time))
            } else {
                self.0.write()
            }
        }
    }

    /// Takes a lock whose holder may be waiting for another task of this thread.
    #[inline(never)]
    fn lock_in_task<G>(try_for: impl Fn(Duration) -> Option<G>) -> G {
        let mut guard = try_for(STALL_MAX);
        loop {
            match guard {
                Some(guard) => return guard,
                // With `dyn`, all locks share one copy of tokio's code.
                None => runtime_thread::blocking(&mut (|| guard = try_for(Duration::MAX)) as &mut dyn FnMut()),
            }
        }
    }
}

#[cfg(all(test, target_os = "linux", not(any(loom, shuttle, miri))))]
mod tests {
    use super::*;

    #[test]
    fn lowering_priority_affects_only_the_calling_thread() {
        let nice = || {
            rustix::process::getpriority_process(Some(rustix::thread::gettid())).expect("getpriority should succeed")
        };
        let before = nice();
        let stepped_back = std::thread::spawn(move || {
            lower_thread_priority();
            nice()
        });
        assert_eq!((stepped_back.join().expect("the thread should not panic"), nice()), (NICE.max(before), before));
    }
}
