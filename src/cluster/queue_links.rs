//! Connects this node's handles to the queues that are open on other nodes, through [worker sessions](crate::worker_session)
//! on the cluster port.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::timeout;

use crate::admin::queues::local::AuthorizedCommand;
use crate::broker::Broker;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::cluster::compat::SPLIT_LEVEL;
use crate::cluster::group_forwarder::send_admin_request;
use crate::cluster::node::{Node, STATUS_TIMEOUT};
use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::node::ATTEMPT_TIMEOUT;
use crate::cluster::queue_forwarder::{QueueHosts, locate};
use crate::common::error::Result;
use crate::kafka::share::messages::{QueueOperation, QueueRequest, QueueResponse};
use crate::queue::builder::QueueRegistry;
use crate::queue::remote::call::{QueueForwarder, QueueLink};
use crate::queue::shared::Settings;
use crate::wire::native::queue::{WorkerReply, WorkerRequest, node_number};
use crate::worker_session::link::SessionLink;
use crate::worker_session::transport::{CLOSED, Channel, Failure, Links, Transport};

/// The sessions of a node's handles.
pub(crate) struct QueueLinks {
    node: NodeAccess,
    hosts: Arc<QueueHosts>,
    client: u64,
    pub(crate) links: Links,
}

/// Runs requests on a node's runtime. A thread that holds this does not keep the node's directory locked.
#[derive(Clone)]
struct NodeAccess {
    node: Weak<Node>,
    proposals: Arc<Proposals>,
}

impl NodeAccess {
    /// Blocks for the result of `work`, and returns `None` after `limit`.
    fn run<F>(&self, limit: Duration, work: impl FnOnce(Arc<Node>) -> F + Send + 'static) -> Result<Option<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send,
    {
        self.proposals.check_running()?;
        let node = self.node.clone();
        self.proposals
            .router()
            .wait_blocking(async move { Ok(timeout(limit, work(node.upgrade().ok_or(CLOSED)?)).await.ok()) })
    }
}

impl QueueLinks {
    pub(crate) fn new(node: &Arc<Node>, hosts: &Arc<QueueHosts>) -> Self {
        Self {
            node: NodeAccess { node: Arc::downgrade(node), proposals: Arc::clone(node.proposals()) },
            hosts: Arc::clone(hosts),
            client: node_number(node.registry().context().fs.random()),
            links: Links::default(),
        }
    }
}

impl QueueForwarder for QueueLinks {
    fn is_supported(&self) -> bool {
        // Worker sessions came with that level too.
        self.node.proposals.levels.feature_level().is_none_or(|level| level >= SPLIT_LEVEL)
    }

    fn is_open_elsewhere(&self, name: &str) -> bool {
        let name = name.to_owned();
        matches!(self.node.run(STATUS_TIMEOUT, async move |node| locate(&node, &name).await), Ok(Some(Some(_))))
    }

    fn open(&self, broker: &Broker, name: &str, settings: &Settings) -> Result<Arc<dyn QueueLink>> {
        let (node, hosts) = (self.node.clone(), Arc::clone(&self.hosts));
        let principal = broker.principal().map(ToString::to_string).unwrap_or_default();
        let request_timeout = node.proposals.request_timeout();
        let transport = Transport {
            channel: Box::new(move |limit| channel(node.clone(), Arc::clone(&hosts), principal.clone(), limit)),
            client: self.client,
            request_timeout,
            attempt_timeout: request_timeout,
            // After a loss, this node may have to open the queue itself.
            reconnects: false,
        };
        let (own, queue) = (broker.clone(), name.to_owned());
        let topics = settings.topics.clone();
        let steer = Box::new(move |steering| {
            AuthorizedCommand::of_handle(&own, &queue, steering, &topics)?.route(&own, &queue)
        });
        let link = SessionLink::open(transport, steer, broker.registry().context(), name, settings, |_| false)?;
        let link: Arc<dyn QueueLink> = Arc::new(link);
        self.links.add(&link);
        Ok(link)
    }

    fn write_mark(&self) -> u64 {
        self.node.proposals.write_mark()
    }
}

fn channel(node: NodeAccess, hosts: Arc<QueueHosts>, principal: String, limit: Duration) -> Channel {
    Box::new(move |request: &WorkerRequest| {
        let operation = QueueOperation::Worker { principal: principal.clone(), request: Box::new(request.clone()) };
        let (request, hosts) = (QueueRequest { group: request.queue.clone(), operation }, Arc::clone(&hosts));
        let reply = node.run(limit, async move |node| forward(&node, &hosts, request).await).map_err(Failure::Final)?;
        let cause = match reply.flatten() {
            None => "the node that has the queue open does not respond".into(),
            Some(WorkerReply::Unavailable(cause)) => cause,
            Some(WorkerReply::Failed(error)) => return Err(Failure::Final(error.into_error())),
            Some(reply) => return Ok(reply),
        };
        Err(Failure::Passing { cause, may_have_arrived: true })
    })
}

/// Sends a request of a session to its node. Returns `None` if that does not respond, but may still have the queue.
async fn forward(node: &Arc<Node>, hosts: &QueueHosts, request: QueueRequest) -> Option<WorkerReply> {
    let queue = request.group.clone();
    match hosts.forward(node, request).await {
        // The request is sent again if its response is lost.
        QueueResponse::Worker(WorkerReply::Lost { .. }) => {}
        QueueResponse::Worker(reply) => return Some(reply),
        _ if node.broker().extension(QueueRegistry::default).open_table(&queue).is_some() => {}
        _ => {
            let described =
                timeout(ATTEMPT_TIMEOUT, send_admin_request(node, GroupAdminRequest::Describe(queue))).await;
            matches!(described, Ok(Ok(GroupAdminResponse::Described { is_reserved: false, .. }))).then_some(())?;
        }
    }
    Some(WorkerReply::Lost { is_certain: false })
}

impl fmt::Debug for QueueLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueLinks").finish_non_exhaustive()
    }
}
