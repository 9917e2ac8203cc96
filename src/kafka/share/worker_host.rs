//! The [worker sessions](crate::wire::native::queue) on this node. They keep their queues open.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use crate::admin::queues::local::may_be_open;
use crate::broker::Broker;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::kafka::share::task::TaskContext;
use crate::kafka::share::worker_session::{Client, Ending, WorkerSession};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::pause_between_polls;
use crate::wire::native::previous;
use crate::wire::native::queue::{CallError, SessionId, WorkerOperation, WorkerReply, WorkerRequest};

/// The most sessions on a node.
const SESSIONS_MAX: usize = 10_000;
/// How long the reply to `End` waits for the session's other requests, and how often it checks for them.
const END_WAIT: Duration = Duration::from_secs(2);
const END_POLL: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(crate) struct WorkerHost {
    /// No session is dropped while this lock is held.
    sessions: Mutex<SortedMap<SessionId, Arc<WorkerSession>>>,
}

impl WorkerHost {
    pub(super) fn is_empty(&self) -> bool {
        self.sessions.lock().is_empty()
    }

    /// Returns whether `queue` has a session here.
    pub(super) fn serves(&self, queue: &str) -> bool {
        self.sessions.lock().values().any(|session| session.shared.name() == queue)
    }

    /// Returns whether `queue` has a session of the application on another node.
    pub(super) fn serves_node(&self, queue: &str) -> bool {
        self.sessions.lock().values().any(|session| session.client.is_node && session.shared.name() == queue)
    }

    /// Runs a request that `principal` may make. An `Open` opens the queue on this node.
    pub(super) async fn serve(
        &self,
        broker: &Broker,
        task: &impl TaskContext,
        principal: &str,
        request: &WorkerRequest,
    ) -> WorkerReply {
        let id = match &request.operation {
            WorkerOperation::PreviousOpen { .. } | WorkerOperation::PreviousHeartbeat { .. } => {
                return WorkerReply::Failed(previous::too_old("the client").into());
            }
            WorkerOperation::Open { client, is_node, is_channel, handle } => {
                let client = &Client { number: *client, is_node: *is_node, is_channel: *is_channel, handle: *handle };
                let broker = broker.for_caller(task.identity(broker, principal));
                return task.block_on_work(|| self.open(&broker, principal, *client, request)).await;
            }
            WorkerOperation::Heartbeat { session, .. }
            | WorkerOperation::Calls { session, .. }
            | WorkerOperation::Disconnected { session, .. }
            | WorkerOperation::End { session, .. } => *session,
        };
        // The request was authorized for its own queue and topics, so it must not reach a session with others.
        let is_own = |session: &Arc<WorkerSession>| {
            session.principal == principal
                && session.shared.name() == request.queue
                && session.settings == request.settings
        };
        let found = self.sessions.lock().get(&id).cloned();
        let Some(session) = found.filter(|session| is_own(session) && !session.shared.queue.is_lost()) else {
            return WorkerReply::Lost { is_certain: true };
        };
        let reply = match &request.operation {
            WorkerOperation::Heartbeat { generation, beat, .. } => session.heartbeat(task, *generation, beat).await,
            WorkerOperation::Disconnected { generation, .. } => {
                self.disconnect(id, *generation, Ending::Interrupted);
                task.block_on_work(|| drop(session)).await;
                return WorkerReply::Ended;
            }
            WorkerOperation::Calls { lane, sequence, calls, .. } => {
                session.run(task, id, usize::from(*lane), *sequence, calls).await
            }
            WorkerOperation::End { is_orderly, .. } => {
                let ending = match session.client.handle {
                    _ if *is_orderly => Ending::ByClient,
                    Some(_) => Ending::GivenUp,
                    // In version 0, a node also reports a closed connection so.
                    None => Ending::Interrupted,
                };
                self.end(id, ending);
                // The client may open the queue with other settings next, so it has to be closed before the reply.
                let deadline = Deadline::after(END_WAIT);
                while Arc::strong_count(&session) > 1 && deadline.left().is_some() {
                    task.completes(END_POLL, pending()).await;
                }
                task.block_on_work(|| {
                    drop(session);
                    broker.all_groups().wait_for_leaving(&request.queue);
                })
                .await;
                return WorkerReply::Ended;
            }
            WorkerOperation::Open { .. }
            | WorkerOperation::PreviousOpen { .. }
            | WorkerOperation::PreviousHeartbeat { .. } => unreachable!("handled above"),
        };
        // The errors of a broker that is closing would tell the client that its own broker is closed.
        if broker.registry().context().check_open().is_ok() { reply } else { WorkerReply::Lost { is_certain: false } }
    }

    /// Opens the queue and starts a session. Blocks.
    fn open(&self, broker: &Broker, principal: &str, client: Client, request: &WorkerRequest) -> WorkerReply {
        if broker.role().is_cut_off() {
            return WorkerReply::Unavailable("the node reaches no quorum".into());
        }
        let is_clustered = !broker.registry().context().role().is_standalone();
        match self.try_open(broker, principal, client, request) {
            Ok(id) => WorkerReply::Opened(id),
            Err(Error::GroupInUse { .. }) if is_clustered && may_be_open(&broker.detached(), &request.queue) => {
                WorkerReply::Unavailable("the queue is open on a node that does not respond, or is moving".into())
            }
            Err(error @ Error::GroupInUse { .. }) => WorkerReply::Failed(CallError::from(error)),
            Err(error)
                if error.is_closed()
                    || matches!(error, Error::NotAMember | Error::Evicted { .. })
                    || (error.is_retriable() && !error.is_full()) =>
            {
                WorkerReply::Unavailable(error.to_string())
            }
            Err(error) => WorkerReply::Failed(CallError::from(error)),
        }
    }

    fn try_open(&self, broker: &Broker, principal: &str, client: Client, request: &WorkerRequest) -> Result<SessionId> {
        // A queue that has lost its state store still reserves the group.
        self.sweep();
        let count = self.sessions.lock().len();
        if count >= SESSIONS_MAX {
            let limit = format!("a node serves at most {SESSIONS_MAX}; clone handles instead of building new ones");
            return Err(Error::InvalidConfig { setting: "remote queue handles", value: count.to_string(), limit });
        }
        // This makes the queue reserve the jobs that were running when the broker stopped (RESUME-1).
        let context = broker.registry().context();
        context.first_remote_worker.get_or_init(|| context.clock.uptime());
        let mut builder = request.settings.builder(broker, &request.queue);
        builder.is_channel = client.is_channel;
        let shared = builder.find_or_open()?;
        self.end_predecessors(principal, client);
        let session =
            Arc::new(WorkerSession::new(shared, principal, broker.caller().clone(), client, request.settings.clone()));
        let fs = &broker.registry().context().fs;
        let id = previous::session_id(SessionId::from(fs.random()) << 64 | SessionId::from(fs.random()));
        let replaced = self.sessions.lock().insert(id, session);
        drop(replaced);
        Ok(id)
    }

    /// Ends the sessions that the handle of `client` has given up, and blocks until their jobs can be resumed.
    fn end_predecessors(&self, principal: &str, client: Client) {
        let is_earlier = |session: &WorkerSession| {
            client.handle.is_some() && session.client == client && session.principal == principal
        };
        let earlier = Vec::from_iter(self.sessions.lock().extract_if(.., |_, session| is_earlier(session)));
        let deadline = Deadline::after(END_WAIT);
        for (_, session) in earlier {
            session.end(if client.is_channel { Ending::ByClient } else { Ending::GivenUp });
            while Arc::strong_count(&session) > 1 && deadline.left().is_some() {
                pause_between_polls(END_POLL);
            }
        }
    }

    /// Ends a session whose heartbeats of `generation` have lost their connection, unless later ones have arrived. Returns whether
    /// the session was on this node.
    pub(super) fn disconnect(&self, id: SessionId, generation: u64, ending: Ending) -> bool {
        let Some(session) = self.sessions.lock().get(&id).cloned() else { return false };
        if session.generation() <= generation {
            self.end(id, ending);
        }
        true
    }

    fn end(&self, id: SessionId, ending: Ending) {
        let session = self.sessions.lock().remove(&id);
        session.inspect(|session| session.end(ending));
    }

    /// Ends the sessions of `queue`, or of all queues, and releases their jobs.
    pub(super) fn close(&self, queue: Option<&str>) {
        let is_meant = |session: &WorkerSession| queue.is_none_or(|queue| session.shared.name() == queue);
        let closed = Vec::from_iter(self.sessions.lock().extract_if(.., |_, session| is_meant(session)));
        closed.into_iter().for_each(|(_, session)| session.end(Ending::ByBroker));
    }

    /// Ends the sessions that have timed out, or whose queue this node can no longer serve. Blocks.
    pub(super) fn sweep(&self) {
        let sessions = self.sessions.lock().clone();
        for (id, session) in sessions {
            let queue = &session.shared.queue;
            if queue.is_lost() {
                // The application's handles would keep the queue's name reserved.
                queue.give_up();
            }
            let is_evicted = || !session.shared.has_handles() && queue.membership.check().is_err();
            if queue.is_lost() || queue.context.check_open().is_err() || is_evicted() {
                self.end(id, Ending::ByBroker);
            } else if session.has_expired() {
                self.end(id, Ending::Interrupted);
            }
        }
    }
}
