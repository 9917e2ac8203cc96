//! The runtime and background tasks of a node, and their shutdown.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::client::Mailbox;
use crate::broker::group::remote::mailboxes::Mailboxes;
use crate::broker::group::remote::member_messages::JoinKind;
use crate::cluster::group_forwarder::{ForwardedMailbox, forward_mailbox, send_admin_request};
use crate::cluster::node::Node;
use crate::cluster::router::Router;
use crate::common::error::{Error, Result};
use crate::net::runtime::{OwnedRuntime, thread_limit};
use crate::net::task::Tasks;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The background tasks of a node. Dropping the set aborts them.
#[derive(Debug)]
pub(crate) struct TaskSet {
    tasks: Tasks,
    /// The runtime, if this set owns it. `None` if the tasks run on the caller's runtime.
    runtime: Mutex<Option<OwnedRuntime>>,
    /// The mailboxes through which this broker's consumers exchange messages with the group coordinator.
    mailboxes: Mailboxes,
}

/// A write-once cell for the response to a consumer group admin request, and the notification that wakes the waiting
/// caller.
struct AdminResultSlot {
    result: OnceLock<Result<GroupAdminResponse>>,
    completed: Notify,
}

/// The handle through which a task delivers the response to a consumer group admin request. If dropped without a
/// response, it reports [`Error::Closed`] to the waiting caller.
struct AdminResponder(Arc<AdminResultSlot>);

impl AdminResponder {
    fn complete(&self, found: Result<GroupAdminResponse>) {
        // The first result wins.
        let _ = self.0.result.set(found);
        self.0.completed.notify_all();
    }
}

impl Drop for AdminResponder {
    fn drop(&mut self) {
        self.complete(Err(Error::Closed { what: "the broker" }));
    }
}

/// Creates a runtime, blocks until `starting` has completed on it, and returns the result with the runtime.
///
/// # Errors
/// The error of `starting`, or [`Error::Listen`] if the runtime's threads cannot be created.
pub(crate) fn start<T: Send>(
    address: &str,
    starting: impl Future<Output = Result<T>> + Send,
) -> Result<(T, OwnedRuntime)> {
    outside_of_tasks(|| {
        let runtime = runtime(address)?;
        Ok((runtime.block_on(starting)?, runtime))
    })
    .map_err(|source| Error::Listen { address: address.into(), source: Arc::new(source) })?
}

/// Runs `work` outside any tokio context, on a temporary thread if needed. The application may call from its own
/// runtime, where tokio panics on `block_on` and on runtime shutdown. Fails if that thread cannot start.
fn outside_of_tasks<R: Send>(work: impl FnOnce() -> R + Send) -> std::io::Result<R> {
    if Handle::try_current().is_err() {
        return Ok(work());
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, work).map_err(|error| thread_limit(1, &error))?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Shuts down a runtime after waiting for its aborted tasks to exit. A task that is blocked on disk I/O still runs to
/// its next `await`, and would panic there if the timer driver were already gone.
fn shut_down_runtime(runtime: OwnedRuntime, routes: &Router, timeout: Duration) {
    let late = Deadline::after(timeout);
    while runtime.metrics().num_alive_tasks() > 0 && late.left().is_some() {
        routes.disconnect();
        // tokio has no notification for the exit of the last task, so poll.
        std::thread::park_timeout(Duration::from_millis(1));
    }
    let mut runtime = Some(runtime);
    let mut shut_down = |timeout| runtime.take().into_iter().for_each(|runtime| runtime.shut_down(timeout));
    if outside_of_tasks(|| shut_down(timeout)).is_err() {
        // Tokio allows a shutdown that does not wait inside another runtime.
        shut_down(Duration::ZERO);
    }
}

fn runtime(address: &str) -> Result<OwnedRuntime> {
    /// Tokio's default.
    const BLOCKING_THREADS_MAX: usize = 512;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    // Use half of the cores: a commit is many short steps, and waking another thread costs more than such a step.
    let built = OwnedRuntime::start("headwater-cluster", (cores / 2).clamp(1, 4), BLOCKING_THREADS_MAX);
    built.map_err(|source| Error::Listen { address: address.into(), source: Arc::new(source) })
}

impl TaskSet {
    /// Creates an empty task set on the current runtime.
    pub(crate) fn new() -> Self {
        Self { tasks: Tasks::new(), runtime: Mutex::default(), mailboxes: Mailboxes::default() }
    }

    /// Takes ownership of the runtime, so that it is shut down together with the tasks.
    pub(crate) fn own(&self, runtime: OwnedRuntime) {
        self.runtime.lock().replace(runtime);
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Spawns a task that relays messages between a local consumer, which queues them in `mailbox`, and the group
    /// coordinator.
    pub(crate) fn spawn_forwarder(&self, coordinator: &Arc<Node>, mailbox: Arc<Mailbox>) {
        self.mailboxes.add(&mailbox);
        if self.runtime.lock().is_none() {
            // The caller's runtime may need this thread for the join.
            mailbox.set_join_deadline(Deadline::after(Duration::ZERO));
        } else if mailbox.join_kind == JoinKind::Exclusive {
            // A queue that was just dropped holds its group until the coordinator has heard of that.
            self.mailboxes.wait_for_leaving_of(&mailbox.group);
        }
        self.spawn(forward_mailbox(Arc::clone(coordinator), ForwardedMailbox(mailbox)));
    }

    /// Sends an admin request to the group coordinator and blocks until the response arrives.
    ///
    /// # Errors
    /// As [`send_admin_request`], or [`Error::Closed`].
    pub(crate) fn ask(&self, coordinator: &Arc<Node>, request: GroupAdminRequest) -> Result<GroupAdminResponse> {
        let found = Arc::new(AdminResultSlot { result: OnceLock::new(), completed: Notify::new() });
        let (coordinator, theirs) = (Arc::clone(coordinator), AdminResponder(Arc::clone(&found)));
        self.spawn(async move { theirs.complete(send_admin_request(&coordinator, request).await) });
        found.completed.wait(Deadline::never(), || found.result.get().cloned()).expect("there is no deadline")
    }

    /// Makes all local consumers leave their groups, so that the groups rebalance without waiting for a session
    /// timeout.
    pub(crate) fn leave_groups(&self) {
        self.mailboxes.leave_all();
    }

    /// Blocks like [`Mailboxes::wait_for_leaving`]. Does nothing on the caller's runtime, which may need this thread.
    pub(crate) fn wait_for_leaving(&self) {
        if self.runtime.lock().is_some() {
            self.mailboxes.wait_for_leaving();
        }
    }

    /// Blocks like [`wait_for_leaving`](Self::wait_for_leaving), but only for the members of `group`.
    pub(crate) fn wait_for_leaving_of(&self, group: &str) {
        if self.runtime.lock().is_some() {
            self.mailboxes.wait_for_leaving_of(group);
        }
    }

    /// Lets the consumers leave their groups, calls `before`, and then stops all tasks. `before` receives the runtime if
    /// this set owns one. Returns `false` without doing anything if the tasks were already stopped.
    pub(crate) fn end(&self, routes: &Router, timeout: Duration, before: impl FnOnce(Option<&OwnedRuntime>)) -> bool {
        if self.tasks.is_empty() {
            return false;
        }
        self.wait_for_leaving();
        let runtime = self.runtime.lock().take();
        before(runtime.as_ref());
        self.tasks.abort();
        if let Some(runtime) = runtime {
            shut_down_runtime(runtime, routes, timeout);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::cluster::raft::runtime::blocking;

    /// A guard that reports whether it was dropped during a panic.
    struct Witness(std::sync::mpsc::Sender<bool>);

    impl Drop for Witness {
        fn drop(&mut self) {
            self.0.send(std::thread::panicking()).expect("the test waits");
        }
    }

    #[test]
    fn task_blocked_on_disk_at_shutdown_does_not_panic() {
        let ((tasks, runtime), (tell, receiver)) =
            (start("", async { Ok(TaskSet::new()) }).expect("started"), channel());
        tasks.own(runtime);
        tasks.spawn(async move {
            let witness = Witness(tell);
            witness.0.send(false).expect("the test waits");
            blocking(|| std::thread::sleep(Duration::from_millis(200)));
            tokio::time::sleep(Duration::from_secs(600)).await;
        });
        receiver.recv().expect("it has begun");
        tasks.end(&Router::nowhere(), Duration::from_secs(60), |_| ());
        assert_eq!(receiver.recv(), Ok(false));
    }
}
