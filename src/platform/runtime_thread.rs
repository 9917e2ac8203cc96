//! Keeps the threads of Headwater's own tokio runtimes from blocking.
//!
//! RUNTIME-1: a thread of the cluster's or the listeners' runtime waits for other tasks or nodes only within [`blocking`].
//! The runtime may have a single worker, which has to drive the commit that the thread waits for, and every timeout.
//!
//! - A task knows which of its calls wait, and wraps them. The waits check that with [`assert_may_block`].
//! - A task cannot know whether it drops the last reference to a value, or where it is cancelled. So a destructor that
//!   waits calls [`blocking`] itself.
//! - So do the rare slow paths of calls that usually return at once, such as opening a partition or awaiting a repair.
//! - A task cannot know what the holder of a lock waits for. So the locks of `platform::sync` call [`blocking`] themselves.
//!
//! The threads of an application's runtime and of a simulation are not marked, and nothing here affects them.

use std::backtrace::Backtrace;
use std::cell::Cell;
use std::io::Write;
use std::sync::Once;

thread_local! {
    static IS_MARKED: Cell<bool> = const { Cell::new(false) };
}

/// Marks this thread as one of a multi-threaded runtime that Headwater owns.
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) fn mark() {
    IS_MARKED.set(true);
}

/// Whether this build has a runtime. Behind a check of this constant, even a debug build generates no code without one.
pub(crate) const MAY_BE_MARKED: bool = cfg!(feature = "listener");

/// Returns whether this thread is marked, and is not within [`blocking`].
#[inline]
pub(crate) fn is_marked() -> bool {
    MAY_BE_MARKED && IS_MARKED.get()
}

/// Runs `work`, which may block. A marked thread first hands its other tasks to another thread.
pub(crate) fn blocking<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(feature = "listener")]
    if IS_MARKED.replace(false) {
        struct MarkAgain;
        impl Drop for MarkAgain {
            fn drop(&mut self) {
                mark();
            }
        }
        let _mark_again = MarkAgain;
        return tokio::task::block_in_place(work);
    }
    work()
}

/// Checks in a debug build that this thread may block, and prints the first violation.
///
/// A build in this repository then aborts, because a panic would end only the task, and no test would notice it. An
/// application's build goes on, because the call may come from one of its own callbacks.
#[inline]
pub(crate) fn assert_may_block() {
    static REPORTED: Once = Once::new();
    if cfg!(debug_assertions) && is_marked() {
        // The test harness captures `eprintln!`, and would lose the text.
        REPORTED.call_once(|| {
            let backtrace = Backtrace::force_capture();
            let _ = writeln!(std::io::stderr(), "a task blocks one of Headwater's runtimes (RUNTIME-1)\n{backtrace}");
        });
        if option_env!("HEADWATER_ABORT_ON_BLOCKED_RUNTIME").is_some() {
            std::process::abort();
        }
    }
}
