//! The tasks of a broker's listeners, which keep their runtime running until the last of them has ended.
//!
//! A task that has blocked (RUNTIME-1) runs on to its next `await` on a thread for which tokio's shutdown does not wait.
//! A timer would panic there if the runtime were gone.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};

use crate::net::runtime::OwnedRuntime;
use crate::platform::sync::plain::Mutex;

#[derive(Debug)]
pub(super) struct ListenerTasks {
    pub(super) handle: Handle,
    /// `None` once the tasks have been aborted. No task is dropped while this lock is held.
    running: Mutex<Option<JoinSet<()>>>,
    /// Taken by the destructor.
    runtime: Option<OwnedRuntime>,
}

impl ListenerTasks {
    pub(super) fn new(runtime: OwnedRuntime) -> Arc<Self> {
        let running = Mutex::new(Some(JoinSet::new()));
        Arc::new(Self { handle: runtime.handle().clone(), running, runtime: Some(runtime) })
    }

    /// Starts `task`, or drops it after [`abort`](Self::abort).
    pub(super) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) -> Option<AbortHandle> {
        // A finished task stays in the set until the next call, but its box is freed at once.
        let task = Box::pin(task);
        let this = Arc::clone(self);
        let task = async move {
            let _keeps_runtime = this;
            task.await;
        };
        let mut running = self.running.lock();
        let running = running.as_mut()?;
        while running.try_join_next().is_some() {}
        Some(running.spawn_on(task, &self.handle))
    }

    /// Cancels each task at its next await point, without waiting for that.
    pub(super) fn abort(&self) {
        let running = self.running.lock().take();
        drop(running);
    }
}

impl Drop for ListenerTasks {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shut_down(Duration::ZERO);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::platform::runtime_thread::blocking;

    #[test]
    fn runtime_outlives_a_task_that_is_blocked_when_it_is_aborted() {
        let patience = Duration::from_secs(60);
        let tasks = ListenerTasks::new(OwnedRuntime::start("test", 1, 8).expect("a runtime"));
        let (events, seen) = channel();
        let (resume, resumed) = channel();
        tasks.spawn(async move {
            events.send("started").expect("the test waits");
            blocking(|| resumed.recv_timeout(patience)).expect("resumed");
            let timer = tokio::spawn(async { tokio::time::sleep(Duration::from_millis(1)).await });
            blocking(|| Handle::current().block_on(timer)).expect("the timer fires");
            events.send("finished").expect("the test waits");
        });
        assert_eq!(seen.recv_timeout(patience), Ok("started"));
        tasks.abort();
        assert!(tasks.spawn(async {}).is_none());
        drop(tasks);
        resume.send(()).expect("the task waits");
        assert_eq!(seen.recv_timeout(patience), Ok("finished"));
    }
}
