//! The tokio runtimes of the listeners and the cluster, in a process that may reach its limit of threads.
//!
//! Tokio panics if it cannot start a worker, or the first thread of its blocking pool. If that pool has a thread, work waits
//! instead. So a runtime starts only if there is room for its threads. One thread of the pool, the reserve, never ends, and keeps
//! another one alive for the work that waits.

use std::ops::Deref;
use std::time::Duration;
use std::{io, thread};

use crossbeam::channel::{self, RecvTimeoutError, Sender};
use tokio::runtime::{Builder, Runtime};

use crate::platform::runtime_thread;

/// The time after which an idle thread of the blocking pool exits.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// A multi-threaded runtime that does not panic for lack of threads.
#[derive(Debug)]
pub(crate) struct OwnedRuntime {
    /// Keeps the reserve. It is dropped before the runtime, which waits for that thread.
    reserve: Sender<()>,
    runtime: Runtime,
}

impl OwnedRuntime {
    /// Starts a runtime with `workers` workers and a blocking pool of at most `blocking_max` threads.
    ///
    /// # Errors
    /// The operating system's error if it has no room for the threads, or for the runtime's descriptors.
    pub(crate) fn start(name: &str, workers: usize, blocking_max: usize) -> io::Result<Self> {
        // The reserve, and one thread for real work.
        check_room_for_threads(workers + 2)?;
        let mut builder = Builder::new_multi_thread();
        builder.thread_keep_alive(KEEP_ALIVE);
        let runtime = builder
            .worker_threads(workers)
            .max_blocking_threads(blocking_max)
            .thread_name(name)
            .on_thread_start(runtime_thread::mark)
            .enable_all()
            .build()?;
        let (reserve, released) = channel::bounded(0);
        runtime.spawn_blocking(move || {
            loop {
                tokio::task::spawn_blocking(|| ());
                if released.recv_timeout(KEEP_ALIVE / 2) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
        });
        Ok(Self { reserve, runtime })
    }

    /// Cancels each task at its next await point, and waits at most `timeout` for the threads.
    pub(crate) fn shut_down(self, timeout: Duration) {
        drop(self.reserve);
        self.runtime.shutdown_timeout(timeout);
    }
}

impl Deref for OwnedRuntime {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        &self.runtime
    }
}

/// Checks that `count` more threads can run at once.
fn check_room_for_threads(count: usize) -> io::Result<()> {
    let (running, stopped) = channel::bounded::<()>(0);
    let (mut threads, mut outcome) = (Vec::new(), Ok(()));
    while threads.len() < count && outcome.is_ok() {
        let stopped = stopped.clone();
        outcome = thread::Builder::new().spawn(move || _ = stopped.recv()).map(|thread| threads.push(thread));
    }
    drop(running);
    threads.into_iter().for_each(|thread| _ = thread.join());
    outcome.map_err(|error| thread_limit(count, &error))
}

/// Adds the remedy to the error of starting `count` threads.
pub(crate) fn thread_limit(count: usize, error: &io::Error) -> io::Error {
    let remedy = "raise `ulimit -u`, or the container's limit of processes";
    io::Error::new(error.kind(), format!("cannot start {count} thread(s): {error}; {remedy}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::platform::sync::plain::{Mutex, RwLock};

    /// Checks that the only worker runs a second task while the first one calls `lock`, which waits for `held`.
    fn assert_runs_on<G>(held: G, lock: impl FnOnce() + Send + 'static) {
        let runtime = OwnedRuntime::start("test", 1, 8).expect("a runtime");
        let (done, seen) = channel::bounded(1);
        runtime.spawn(async move {
            tokio::spawn(async move { done.send(()) });
            lock();
        });
        let outcome = seen.recv_timeout(Duration::from_secs(30));
        drop(held);
        assert_eq!(outcome, Ok(()));
    }

    #[test]
    fn task_that_waits_for_a_lock_stops_no_other_task() {
        let locks = Arc::new((Mutex::new(()), RwLock::new(())));
        let [first, second, third] = [(); 3].map(|()| Arc::clone(&locks));
        assert_runs_on(locks.0.lock(), move || drop(first.0.lock()));
        assert_runs_on(locks.1.write(), move || drop(second.1.read()));
        assert_runs_on(locks.1.read(), move || drop(third.1.write()));
    }

    #[test]
    #[cfg(all(debug_assertions, unix))]
    fn task_that_waits_aborts_a_debug_build() {
        use std::os::unix::process::ExitStatusExt;
        const IS_CHILD: &str = "HEADWATER_TEST_BLOCKED";
        const SIGABRT: i32 = 6;
        if std::env::var_os(IS_CHILD).is_some() {
            let runtime = OwnedRuntime::start("test", 1, 8).expect("a runtime");
            return runtime.block_on(runtime.spawn(async { runtime_thread::assert_may_block() })).expect("no panic");
        }
        let dir = tempfile::tempdir().expect("a directory for a core file");
        let mut child = std::process::Command::new(std::env::current_exe().expect("this program"));
        let output =
            child.arg("task_that_waits_aborts").env(IS_CHILD, "1").current_dir(&dir).output().expect("it starts");
        assert!(String::from_utf8_lossy(&output.stderr).contains("RUNTIME-1"), "{output:?}");
        let aborts = option_env!("HEADWATER_ABORT_ON_BLOCKED_RUNTIME").is_some();
        assert_eq!(output.status.signal(), aborts.then_some(SIGABRT));
    }

    #[test]
    fn only_own_tasks_must_not_block() {
        use runtime_thread::{blocking, is_marked};
        let marks = |runtime: &Runtime| {
            runtime
                .block_on(runtime.spawn(async { [is_marked(), blocking(is_marked), is_marked()] }))
                .expect("no panic")
        };
        assert_eq!(marks(&OwnedRuntime::start("test", 1, 8).expect("a runtime")), [true, false, true]);
        assert_eq!(marks(&Runtime::new().expect("a runtime")), [false; 3]);
    }
}
