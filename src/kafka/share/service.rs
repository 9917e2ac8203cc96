//! The share sessions and hosted queues of a node, their timer, and the route to the node that has a queue open.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::admin::queues::local::{AuthorizedCommand, may_be_open};
use crate::admin::queues::messages::QueueReply;
use crate::broker::Broker;
use crate::broker::state_store::changelog::Changelog;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ConnectionState;
use crate::kafka::context::settings::ListenerSettings;
use crate::kafka::share::host::QueueHost;
use crate::kafka::share::messages::{QueueOperation, QueueRequest, QueueResponse};
use crate::kafka::share::sessions::Sessions;
use crate::kafka::share::worker_session::Ending;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::{Timed, Timer};
use crate::wire::native::queue::{SESSION_TIMEOUT, SessionId, WorkerOperation, WorkerReply, WorkerRequest};

/// The interval at which the timer looks for closed connections.
const TICK: Duration = Duration::from_millis(100);
/// The number of ticks between two sweeps of the hosted queues.
const TICKS_PER_SWEEP: u64 = 10;

/// Sends requests to the other nodes of a cluster.
pub(crate) trait QueueTransport: Send + Sync {
    /// Sends `request` to the node that has its queue open, even if the result is dropped. The response is
    /// [`QueueResponse::NotOpen`] if no such node responds.
    fn send(&self, request: QueueRequest) -> Pin<Box<dyn Future<Output = QueueResponse> + Send>>;

    /// Sends `request` to the leader of the shard that stores the state of its queue, if this node has no replica of that.
    /// Otherwise, or if the leader does not respond, the response is [`QueueResponse::NotOpen`].
    fn send_to_state(&self, request: QueueRequest) -> Pin<Box<dyn Future<Output = QueueResponse> + Send>>;

    /// Runs an operator's command on the node that has `queue` open, and blocks for its reply. Returns `None` if
    /// no such node responds, unless a change may have reached it. `principal` is empty for the application.
    fn administer(&self, queue: &str, command: &AuthorizedCommand, principal: String) -> Option<Result<QueueReply>>;
}

pub(crate) struct ShareService {
    pub(crate) host: QueueHost,
    /// No other lock is taken while this one is held.
    pub(crate) sessions: Mutex<Sessions>,
    /// The worker sessions whose heartbeats arrive at this node. No other lock is taken while this one is held.
    workers: Mutex<SortedMap<SessionId, WorkerConnection>>,
    /// Set only on a cluster node.
    pub(crate) transport: OnceLock<Weak<dyn QueueTransport>>,
    /// Runs in real time while there are sessions or hosted queues.
    timer: Timer,
    ticks: AtomicU64,
    /// Held during a tick, which keeps queues open.
    ticking: Mutex<()>,
}

/// The connection with which a worker session ends.
struct WorkerConnection {
    connection: Weak<ConnectionState>,
    listener: Arc<ListenerSettings>,
    /// The generation of the connection's heartbeats, and the request that reports its end.
    generation: u64,
    end: QueueRequest,
    /// The time after which the session has timed out, or has moved to another node's connection.
    expires: Deadline,
}

/// The broker's reference to its service. The timer may outlive the broker, but must not keep its directory locked.
struct Owner(Arc<ShareService>);

impl Drop for Owner {
    fn drop(&mut self) {
        let _no_tick = self.0.ticking.lock();
        self.0.host.close_all();
    }
}

impl ShareService {
    pub(crate) fn of(broker: &Broker) -> Arc<Self> {
        let new = || Self {
            host: QueueHost::default(),
            sessions: Mutex::default(),
            workers: Mutex::default(),
            transport: OnceLock::new(),
            timer: broker.registry().context().timers.create("headwater-share", &Clock::system()),
            ticks: AtomicU64::new(0),
            ticking: Mutex::new(()),
        };
        Arc::clone(&broker.extension(|| Owner(Arc::new(new()))).0)
    }

    /// Runs an operation on the node that has its queue open. If there is none, an `Acquire` opens the queue here.
    ///
    /// # Errors
    /// As [`QueueHost::open`].
    pub(crate) async fn call(&self, session: &RequestContext, request: &QueueRequest) -> Result<QueueResponse> {
        let broker = session.broker();
        let mut response = self.host.serve(broker, session, request).await;
        if matches!(response, QueueResponse::NotOpen)
            && let Some(sending) = self.send(request)
        {
            response = sending.await;
        }
        if let (QueueResponse::NotOpen, QueueOperation::Acquire { member, .. }) = (&response, &request.operation) {
            session.blocking(|| self.host.open(broker, &request.group, member)).await?;
            return Ok(self.host.serve(broker, session, request).await);
        }
        Ok(response)
    }

    /// Runs an authorized request of a worker session on the node that has its queue open. If there is none, an `Open`
    /// opens the queue on a node that stores its state, or else here.
    pub(crate) async fn call_worker(self: &Arc<Self>, session: &RequestContext, request: WorkerRequest) -> WorkerReply {
        let (broker, group) = (session.broker(), request.queue.clone());
        let principal = session.caller().principal().map(ToString::to_string).unwrap_or_default();
        let wrap = |request| {
            let operation = QueueOperation::Worker { principal: principal.clone(), request: Box::new(request) };
            QueueRequest { group: group.clone(), operation }
        };
        let settings = request.settings.clone();
        let opening = matches!(request.operation, WorkerOperation::Open { .. }).then(|| request.operation.clone());
        let with = |operation| WorkerRequest { queue: group.clone(), settings: settings.clone(), operation };
        let (beating, generation) = match request.operation {
            WorkerOperation::Heartbeat { session, generation, .. } => (Some(session), generation),
            _ => (None, 0),
        };
        if broker.role().is_stalled() {
            beating.inspect(|id| drop(self.workers.lock().remove(id)));
            return WorkerReply::Unavailable("the node's tasks are not running".into());
        }
        if let Some(WorkerOperation::Open { is_channel: true, .. }) = opening {
            // A receiver that is started again must not overtake the values of its dead predecessor.
            session.blocking(|| self.end_disconnected_workers()).await;
        }
        let request = wrap(request);
        let (mut response, mut is_forwarded) = (self.host.serve(broker, session, &request).await, false);
        if matches!(response, QueueResponse::NotOpen)
            && let Some(sending) = self.send(&request)
        {
            (response, is_forwarded) = (sending.await, true);
        }
        // Opening a queue creates its state, which a request with a mistyped topic should not do.
        let exists = |topic: &String| Changelog::exists(broker.registry(), topic);
        if matches!(response, QueueResponse::NotOpen)
            && let Some(open) = opening.clone().filter(|_| settings.topics.iter().all(exists))
            && let Some(transport) = self.transport.get().and_then(Weak::upgrade)
        {
            let operation = QueueOperation::OpenWorker { principal: principal.clone(), request: Box::new(with(open)) };
            let sending = transport.send_to_state(QueueRequest { group: group.clone(), operation });
            drop(transport);
            response = sending.await;
        }
        let reply = match response {
            // A forwarded request is sent again if its response is lost.
            QueueResponse::Worker(WorkerReply::Lost { .. }) if is_forwarded => WorkerReply::Lost { is_certain: false },
            QueueResponse::Worker(reply) => reply,
            _ if opening.is_some() && self.host.is_paused(&group) => {
                WorkerReply::Unavailable("the queue is moving".into())
            }
            _ if let Some(open) = opening.clone() => {
                self.host.workers.serve(broker, session, &principal, &with(open)).await
            }
            _ if is_forwarded && session.blocking(|| may_be_open(broker, &group)).await => {
                WorkerReply::Unavailable("the node that has the queue open does not respond".into())
            }
            _ => WorkerReply::Lost { is_certain: !is_forwarded },
        };
        let alive = match reply {
            WorkerReply::Opened(id) => Some(id),
            WorkerReply::Alive { .. } | WorkerReply::Cancelled { .. } => beating,
            _ => None,
        };
        if let Some(id) = alive {
            let end = wrap(with(WorkerOperation::Disconnected { session: id, generation }));
            let (connection, expires) = (session.connection(), Deadline::after(SESSION_TIMEOUT));
            self.workers.lock().insert(
                id,
                WorkerConnection { connection, listener: session.listener_settings(), generation, end, expires },
            );
            self.start_timer();
        } else if let Some(id) = beating {
            // The client now closes this connection, and may keep its session through another node.
            self.workers.lock().remove(&id);
        }
        reply
    }

    /// Ends the worker sessions whose connection has closed.
    fn end_disconnected_workers(&self) {
        let is_closed = |it: &WorkerConnection| it.connection.strong_count() == 0;
        let gone =
            Vec::from_iter(self.workers.lock().extract_if(.., |_, it| is_closed(it) || it.expires.left().is_none()));
        for (id, worker) in gone {
            // If this node has closed the connection, the jobs are not at fault, and the client can go on through another.
            let is_shut = worker.listener.is_shut.get().is_some();
            let ending = if is_shut { Ending::ByBroker } else { Ending::Interrupted };
            if is_closed(&worker) && !self.host.workers.disconnect(id, worker.generation, ending) && !is_shut {
                // If the request is lost, the session times out.
                drop(self.send(&worker.end));
            }
        }
    }

    fn send(&self, request: &QueueRequest) -> Option<Pin<Box<dyn Future<Output = QueueResponse> + Send>>> {
        Some(self.transport.get()?.upgrade()?.send(request.clone()))
    }

    /// Starts the timer unless it is running. Call this after opening a session or serving another node.
    pub(crate) fn start_timer(self: &Arc<Self>) {
        self.timer.after(TICK, self);
    }

    /// Releases the jobs of members whose connection has closed, and optionally [sweeps](QueueHost::sweep) the queues.
    pub(crate) fn tick(&self, sweeps: bool) {
        let _ticking = self.ticking.lock();
        let releases = self.sessions.lock().close_disconnected();
        for release in releases.iter().filter(|release| !self.host.release(release)) {
            // If the request is lost, the locks time out.
            drop(self.send(release));
        }
        self.end_disconnected_workers();
        if sweeps {
            self.host.sweep();
        }
    }
}

impl Timed for ShareService {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        // Relaxed: only the timer's thread counts.
        let number = self.ticks.fetch_add(1, Ordering::Relaxed) + 1;
        self.tick(number.is_multiple_of(TICKS_PER_SWEEP));
        let has_workers = !self.workers.lock().is_empty();
        let has_sessions = has_workers || !self.sessions.lock().is_empty();
        (has_sessions || !self.host.is_empty()).then(|| self.timer.due_in(TICK))
    }
}
