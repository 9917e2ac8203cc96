//! Connects this node's handles to the queues that are open on other nodes, through [worker sessions](crate::worker_session)
//! on the cluster port.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::timeout;

use crate::admin::queues::local::AuthorizedCommand;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::topic::context::BrokerContext;
use crate::cluster::group_forwarder::send_admin_request;
use crate::cluster::node::{Node, STATUS_TIMEOUT};
use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::node::ATTEMPT_TIMEOUT;
use crate::cluster::queue_forwarder::{QueueHosts, locate};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::kafka::share::messages::{QueueOperation, QueueRequest, QueueResponse};
use crate::queue::builder::{QueueBuilder, QueueRegistry};
use crate::queue::elsewhere::{QueueConnector, QueueElsewhere};
use crate::queue::shared::Settings;
use crate::queue::store::state_store::Table;
use crate::wire::native::queue::{WorkerReply, WorkerRequest};
use crate::worker_session::call::QueueLink;
use crate::worker_session::direct::Direct;
use crate::worker_session::follower::{Miss, OwnerSearch};
use crate::worker_session::handle::RemoteQueue;
use crate::worker_session::link::SessionLink;
use crate::worker_session::route::Route;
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
            client: node.registry().context().fs.random(),
            links: Links::default(),
        }
    }
}

impl QueueConnector for QueueLinks {
    fn open(self: Arc<Self>, builder: QueueBuilder, settings: Settings) -> Result<Arc<dyn QueueElsewhere>> {
        let name = builder.name.clone();
        let handle = builder.broker.registry().context().fs.random();
        Route::open(&name, settings.clone(), Arc::new(NodeSearch { links: self, builder, settings, handle }))
    }
}

/// A node's search for the *owner* of a queue, which is the one node that has it open. The first node to reserve the queue's group
/// is the next owner.
struct NodeSearch {
    links: Arc<QueueLinks>,
    /// Its broker is detached, because a queue does not keep its node running.
    builder: QueueBuilder,
    settings: Settings,
    /// A random number that the handle's sessions share.
    handle: u64,
}

impl OwnerSearch for NodeSearch {
    /// Opens the queue here, or else a session with its owner.
    fn attempt(&self) -> Result<Direct, Miss> {
        let QueueBuilder { broker, name, .. } = &self.builder;
        let registry = broker.extension(QueueRegistry::default);
        registry.check_open(self.context())?;
        // The group is free for a moment after each change of coordinator, which must not cost the owner its queue.
        let has_owner =
            registry.open_table(name).is_none() && Table::exists(broker.registry(), name) && self.is_open_elsewhere();
        if !has_owner {
            match self.builder.build_local() {
                Err(Error::GroupInUse { .. }) => {}
                built => return Ok(Direct::local(built?)),
            }
        }
        if !broker.role().is_full_node() && broker.all_groups().request_handover(name) {
            return Err(Miss::Moving);
        }
        let in_use = Miss::Refused(Error::GroupInUse { group: name.clone() });
        match self.open_session() {
            Ok(link) => {
                let remote = RemoteQueue::new(&self.builder, &self.settings, link);
                // Steering is authorized on this node, which has to know the queue's topics. A node with a full disk
                // cannot catch up, but it can work on the owner's jobs.
                self.context().knowledge.catch_up_where_possible([ShardKey::METADATA])?;
                Ok(Direct::Remote(remote))
            }
            Err(Failure::Passing { .. }) => match broker.all_groups().ask(GroupAdminRequest::Describe(name.clone()))? {
                GroupAdminResponse::Described { live: Some(_), .. } => Err(in_use),
                _ => Err(Miss::Moving),
            },
            Err(Failure::Final(error)) => Err(error.into()),
        }
    }

    fn context(&self) -> &Arc<BrokerContext> {
        self.builder.broker.registry().context()
    }

    fn request_timeout(&self) -> Duration {
        self.links.node.proposals.request_timeout()
    }

    fn write_mark(&self) -> u64 {
        self.links.node.proposals.write_mark() + self.context().knowledge.forwarded_writes()
    }
}

impl NodeSearch {
    /// Returns whether another node promptly says that it has the queue open. Blocks.
    fn is_open_elsewhere(&self) -> bool {
        let name = self.builder.name.clone();
        matches!(self.links.node.run(STATUS_TIMEOUT, async move |node| locate(&node, &name).await), Ok(Some(Some(_))))
    }

    /// Makes one attempt to open a session with the owner. Blocks.
    fn open_session(&self) -> Result<Arc<dyn QueueLink>, Failure> {
        let QueueBuilder { broker, name, .. } = &self.builder;
        let (node, hosts) = (self.links.node.clone(), Arc::clone(&self.links.hosts));
        let principal = broker.principal().map(ToString::to_string).unwrap_or_default();
        let transport = Transport {
            channel: Box::new(move |limit| channel(node.clone(), Arc::clone(&hosts), principal.clone(), limit)),
            client: self.links.client,
            handle: self.handle,
            request_timeout: self.request_timeout(),
            attempt_timeout: self.request_timeout(),
        };
        let (own, queue, topics) = (broker.clone(), name.clone(), self.settings.topics.clone());
        let steer = Box::new(move |steering| {
            let reply = AuthorizedCommand::of_handle(&own, &queue, steering, &topics)?.route_once(&own, &queue)?;
            let knowledge = &own.registry().context().knowledge;
            if reply.has_no_job() && knowledge.freshness([]).is_cut_off() {
                // The job may be in a topic that this node has missed.
                return Err(knowledge.timeout_error());
            }
            Ok(reply)
        });
        let link: Arc<dyn QueueLink> =
            Arc::new(SessionLink::open(transport, steer, self.context(), name, &self.settings)?);
        self.links.links.add(&link);
        Ok(link)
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
