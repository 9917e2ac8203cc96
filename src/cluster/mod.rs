//! Several processes as one broker: the same topics on each, for as long as most of them are there.
//!
//! - What is said: `settings`, how a node takes part; `visit`, what a program asks that is no member; `shipment`, `request` and
//!   `link`, how the nodes talk; `routes`, whom to ask for a shard that is not here.
//! - What a node has: `proposals`, what it wants decided; `identity`, who it is; `producers`, their names; `seats`, the members of
//!   groups that it coordinates; `recovery`, how it goes on alone; `rules`, who may do what and how much; each
//!   `shard`; `node`, all of it; `outline`, what it knows of a shard.
//! - What it does: `decision`, how it gets one; `handover`, how another comes to lead; `balance`, how leaders move shards, and `custody`, how their
//!   records come and go; `census`, who is in sync; `status`; `reception`, for programs that are no members; `answers`;
//!   `founding`, how it comes to its place; `compliance` with the rules; `transactions`, which somebody has to end; `rounds`;
//!   `repair` of damaged segments; `carrier`, for members of groups; `crew`, the threads;
//!   `clients`, what Kafka's clients are told of it; `resumption`, the end of a recovery.
//! - Who is no member: `guide`, whom it asks; `visitor`, its broker. `simulation`: how tests run nodes on simulated machines.

pub(crate) mod rpc;
pub(crate) mod raft;
pub(crate) mod config;
pub(crate) mod protocol;
pub(crate) mod router;
pub(crate) mod proposals;
pub(crate) mod node;
pub(crate) mod status;
pub(crate) mod handlers;
pub(crate) mod tasks;
pub(crate) mod group_forwarder;
pub(crate) mod task_set;
pub(crate) mod kafka_view;
pub(crate) mod finish_recovery;
pub(crate) mod client;
pub mod simulation;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::time::timeout;

pub use client::VisitorBuilder;
pub use config::Cluster;
pub use status::{ClusterStatus, MemberStatus, ShardStatus};

use crate::broker::extensions::Attached;
use crate::broker::group::remote::admin_messages::{Findings, Inquiry};
use crate::broker::group::remote::client::{Carrier, Post};
use crate::broker::{Broker, BrokerBuilder};
use crate::cluster::client::Visitor;
use crate::cluster::client::connection::Guide;
use crate::cluster::node::Node;
use crate::cluster::node::producer_ids::Producers;
use crate::cluster::raft::NodeId;
use crate::cluster::raft::command::Item;
use crate::cluster::rpc::transport::{BoxFuture, Net, Sockets};
use crate::cluster::rpc::{Caller, Hello, Limits, Peers, Refusal, Service, serve};
use crate::cluster::task_set::Crew;
use crate::cluster::tasks::reassignment;
use crate::cluster::tasks::repair;
use crate::common::error::{Error, Result};
use crate::kafka::cluster_view::Membership;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// How long a closing broker waits for the threads of its node.
const END_WAIT: Duration = Duration::from_secs(1);

impl BrokerBuilder {
    /// Has the broker be one of several, which share all topics. It is the last thing to say before
    /// [`open`](NodeBuilder::open).
    pub fn cluster(self, cluster: Cluster) -> NodeBuilder {
        NodeBuilder { broker: self, cluster }
    }
}

/// Sets up a broker that is one of several: see [`BrokerBuilder::cluster`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `open`"]
pub struct NodeBuilder {
    broker: BrokerBuilder,
    cluster: Cluster,
}

impl NodeBuilder {
    /// Opens the broker. It does not wait for the others: what needs them waits, each for itself. It does wait for
    /// the end of a [recovery](Cluster::recover_alone), also of one that was interrupted.
    ///
    /// # Errors
    /// As [`BrokerBuilder::open`]; [`Error::InvalidConfig`], [`Error::Listen`]; [`Error::Timeout`] in a recovery.
    pub fn open(self) -> Result<Broker> {
        self.cluster.check()?;
        let broker = self.broker.for_node().open()?;
        let (running, runtime) =
            task_set::start(&self.cluster.address, Running::start(&broker, &self.cluster, Arc::new(Sockets)))?;
        running.crew.own(runtime);
        broker.attached(|| Membership(Arc::clone(&running.node) as _));
        let node = Arc::clone(&running.node);
        running.attach(&broker);
        if node.is_recovering() {
            finish_recovery::resume(&broker, &node)?;
        }
        Ok(broker)
    }
}

impl Broker {
    /// The cluster that this broker is part of, or [uses](Self::connect).
    ///
    /// # Errors
    /// [`Error::Unsupported`] if there is none.
    pub fn cluster(&self) -> Result<ClusterHandle> {
        if let Some(running) = self.if_attached::<Running>() {
            return Ok(ClusterHandle(Place::Member(Arc::clone(&running.node))));
        }
        let visitor = self.if_attached::<Visitor>().ok_or_else(|| Error::Unsupported {
            what: "this broker is not part of a cluster; `Broker::builder().cluster(..)` makes one that is".into(),
        })?;
        Ok(ClusterHandle(Place::Visitor(Arc::clone(&visitor.guide))))
    }
}

/// A cluster, as one of its brokers sees it, or a program that [uses](Broker::connect) it.
#[derive(Clone)]
pub struct ClusterHandle(Place);

#[derive(Clone)]
enum Place {
    Member(Arc<Node>),
    Visitor(Arc<Guide>),
}

impl ClusterHandle {
    /// This node, for whoever looks at it now and then and keeps nothing of the broker meanwhile; `None` where the program
    /// is no member.
    #[cfg(feature = "dashboard")]
    pub(crate) fn downgrade(&self) -> Option<Weak<Node>> {
        match &self.0 {
            Place::Member(node) => Some(Arc::downgrade(node)),
            Place::Visitor(_) => None,
        }
    }

    /// Who belongs to it, and how far each part of it is. A program that is no member asks one for that, which takes some
    /// seconds where none answers; then it says whom it knew last, and why there is no more as `failure`.
    pub fn status(&self) -> ClusterStatus {
        match &self.0 {
            Place::Member(node) => ClusterStatus::of(node),
            Place::Visitor(guide) => guide.status(),
        }
    }

    fn node(&self) -> Result<&Arc<Node>> {
        match &self.0 {
            Place::Member(node) => Ok(node),
            Place::Visitor(_) => {
                let what = "who belongs to a cluster is for its members to say, and this program is none";
                Err(Error::Unsupported { what: what.into() })
            }
        }
    }

    /// Has this node leave: its shards go to others, and then it is no member any more. Waits for that at most `timeout`;
    /// behind that it goes on. What the node has stays in its directory, which is of no more use: it can join again with
    /// an empty one.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for the last member; [`Error::Timeout`], also without a majority; [`Error::Unsupported`]
    /// for a program that is no member.
    pub fn leave(&self, timeout: Duration) -> Result<()> {
        let node = self.node()?;
        self.dismiss(self.status().node.unwrap_or(0), &node.config().name)?;
        match node.wait_failed(Deadline::after(timeout)) {
            Some(Error::NotAMember) => Ok(()),
            Some(error) => Err(error),
            None => {
                let way_out = "it goes on behind, once most members are there; `status` says how far it is";
                Err(Error::Timeout { what: "leaving the cluster", after: timeout, way_out })
            }
        }
    }

    /// Has a member leave: its shards go to others, and then it is one no more. It may be gone already.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a name that no member has, and for the last member; [`Error::Timeout`] without a
    /// majority; [`Error::Unsupported`] for a program that is no member.
    pub fn remove(&self, name: &str) -> Result<()> {
        self.node()?;
        self.dismiss(self.member(name)?, name)
    }

    fn member(&self, name: &str) -> Result<NodeId> {
        let members = self.status().members;
        let member = members.iter().rfind(|member| member.name == name).ok_or_else(|| Error::InvalidConfig {
            setting: "node",
            value: name.into(),
            limit: "that is no member; `status` says who is".into(),
        })?;
        Ok(member.id)
    }

    fn dismiss(&self, node: NodeId, name: &str) -> Result<()> {
        match self.node()?.proposals().ask(0, Item::Dismiss { node }).wait_here()? {
            0 => Err(Error::InvalidConfig {
                setting: "node",
                value: name.into(),
                limit: "it is the last member that stays: to end the cluster, close it and remove its directory".into(),
            }),
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::Member(node) => node.fmt(f),
            Place::Visitor(guide) => guide.fmt(f),
        }
    }
}

/// A node and what runs it.
#[derive(Debug)]
pub(crate) struct Running {
    node: Arc<Node>,
    /// Answering others, and the rest. Nothing runs without it.
    crew: Crew,
    /// Kept for those who name producers.
    _producers: Arc<Producers>,
}

impl Running {
    /// Starts a node on the current runtime.
    ///
    /// # Errors
    /// As [`NodeBuilder::open`].
    pub(crate) async fn start(broker: &Broker, cluster: &Cluster, net: Arc<dyn Net>) -> Result<Self> {
        let security = cluster.security()?;
        let peers = Peers::new(Arc::clone(&net), Hello { cluster: 0, node: 0 }, security.clone());
        let listened = net.listen(cluster.listens.as_ref().unwrap_or(&cluster.address)).await;
        let failed = |source| Error::Listen { address: cluster.address.clone(), source: Arc::new(source) };
        let acceptor = listened.map_err(failed)?;
        let cluster = cluster.clone().listening_on(acceptor.address().port());
        let node = Node::open(broker, cluster, peers)?;
        let producers = Arc::new(Producers::new(broker.registry()));
        let keeper: Weak<Producers> = Arc::downgrade(&producers);
        broker.cluster_hooks().set_producer_ids(keeper);
        let crew = Crew::new();
        let service = Arc::new(Answering(Arc::clone(&node)));
        crew.spawn(serve(acceptor, service, security, Limits::default()));
        // Apart from the rounds: consumers wait for it also where the node takes part no more.
        crew.spawn(repair::look_after(Arc::clone(&node)));
        crew.spawn(repair::scrub(Arc::clone(&node)));
        let running = Arc::clone(&node);
        crew.spawn(async move {
            let Err(error) = tasks::run(&running).await;
            running.fail(error).await;
        });
        Ok(Self { node, crew, _producers: producers })
    }

    /// Has it run as long as the broker does, and speak for its consumers.
    pub(crate) fn attach(self, broker: &Broker) {
        let carrier: Weak<Self> = Arc::downgrade(&broker.attached(|| self));
        broker.cluster_hooks().set_group_transport(carrier);
    }
}

impl Carrier for Running {
    fn carry(&self, post: Arc<Post>) {
        self.crew.carry(&self.node, post);
    }

    fn ask(&self, inquiry: Inquiry) -> Result<Findings> {
        self.crew.ask(&self.node, inquiry)
    }
}

impl Attached for Running {
    fn end(&self) {
        self.crew.leave_groups();
    }

    fn settle(&self) {
        self.stop(self.node.config().patience);
    }

    fn wait_ended(&self) {
        self.stop(END_WAIT);
    }
}

impl Running {
    /// Waits for answers that are still to come, and then ends everything that writes here.
    fn stop(&self, patience: Duration) {
        let has_ended = self.crew.end(self.node.routes(), END_WAIT, |runtime| {
            // On somebody else's runtime this may be the thread that has to answer.
            if let Some(runtime) = runtime {
                self.node.proposals().wait_answered(Deadline::after(patience));
                self.retire(runtime);
            }
            self.node.proposals().end(&Error::Closed { what: "the broker" });
        });
        if has_ended {
            self.node.close();
        }
    }
}

impl Running {
    /// Has others lead what this node leads, so that nobody has to find out that it is gone.
    fn retire(&self, runtime: &Runtime) {
        let done = Arc::new((OnceLock::new(), Notify::new()));
        let (node, theirs) = (Arc::clone(&self.node), Arc::clone(&done));
        runtime.spawn(async move {
            let in_time = timeout(END_WAIT, reassignment::retire(&node)).await.is_ok();
            node.end_replicas().await;
            let _ = theirs.0.set(in_time);
            theirs.1.notify_all();
        });
        done.1.wait(Deadline::after(2 * END_WAIT), || done.0.get().copied());
    }
}

/// Answers the other nodes.
struct Answering(Arc<Node>);

impl Service for Answering {
    fn call(self: Arc<Self>, from: Caller, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        Box::pin(Arc::clone(&self.0).answer(from.hello.node == Hello::VISITOR, request))
    }

    fn admits(&self, hello: &Hello) -> Result<(), Refusal> {
        let Some(identity) = self.0.accepted() else { return Ok(()) };
        if hello.cluster != 0 && hello.cluster != identity.cluster {
            return Err(Refusal::OtherCluster { cluster: identity.cluster });
        }
        let was_removed = |node| self.0.ledger().is_some_and(|ledger| ledger.members().has_forgotten(node));
        if was_removed(hello.node) { Err(Refusal::Removed) } else { Ok(()) }
    }
}
