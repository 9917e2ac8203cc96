//! Replication: several processes act as one broker, which stays available while a majority of the replicas is up.
//!
//! Partitions are divided among *shards*, each of which is a Raft group. Shards split as nodes join. Shard 0, the *metadata
//! shard*, holds the topic list, the member list and the internal topics, and its leader is the group coordinator.
//!
//! - `config` and `status`: the public configuration and status types.
//! - `rpc` is the transport, `protocol` defines the messages, and `handlers` serves them.
//! - `raft`: the Raft log, state machine and snapshots, built on openraft.
//! - `majority_clock` compares the members' clocks, and `extra_checks` asks for fresh reports of the members.
//! - `confirmation` tracks how old a node's knowledge of each shard is.
//! - `balance` places the replicas, and `room` keeps them within the disks.
//!   `queue_placement` chooses the shard of a new queue. `compat` has the feature levels.
//! - `node` holds the state of a running node, `tasks` its background tasks, and `task_set` their runtime.
//! - `proposals` queues writes for the shard leaders. `router` caches the leaders and routes reads to other nodes.
//! - `group_forwarder` forwards consumer group RPCs to the coordinator, and `queue_forwarder` the operations of share
//!   consumers to the node that has their queue open. `queue_links` does that for this node's own handles.
//! - `health`: the metrics and alerts about the cluster. `peer_queries` asks other nodes for an operator's views.
//! - `kafka_view`: the cluster metadata reported to Kafka clients.
//! - `conversion`: turns the directory of a standalone broker into the first node of a cluster.
//! - `recovery` takes each shard from its best survivor after a lost quorum, and `finish_recovery` is the last step of
//!   that. `planned_recovery` has the public calls.
//! - `backup`: copies a running cluster into the directory of a standalone broker.
//! - `simulation`: entry points for tests that run nodes on a simulated network.

mod append_only;
pub(crate) mod compat;
pub(crate) mod rpc;
pub(crate) mod raft;
mod balance;
mod room;
mod queue_placement;
mod majority_clock;
mod extra_checks;
mod confirmation;
pub(crate) mod config;
pub(crate) mod protocol;

pub(crate) mod router;
pub(crate) mod proposals;
pub(crate) mod node;
pub(crate) mod conversion;
pub(crate) mod status;
pub(crate) mod health;
pub(crate) mod recovery;
pub(crate) mod queue_forwarder;
pub(crate) mod handlers;
pub(crate) mod tasks;
pub(crate) mod group_forwarder;
mod queue_links;
mod peer_queries;
pub(crate) mod task_set;
pub(crate) mod kafka_view;
pub(crate) mod finish_recovery;
pub(crate) mod backup;
mod open_async;
mod planned_recovery;
pub mod simulation;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crossbeam::channel;
use tokio::sync::oneshot;
use tokio::time::timeout;

pub use backup::ClusterBackup;
pub use config::ClusterConfig;
pub use recovery::plan::{RecoveryPlan, ShardRecovery};
pub use status::{ClusterStatus, MemberStatus, ShardStatus};

use crate::admin::outage::set_peers;
use crate::admin::queues::local::AuthorizedCommand;
use crate::admin::queues::messages::QueueReply;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::extensions::BrokerService;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::client::{GroupTransport, Mailbox};
use crate::broker::topic::handle::Topic;
use crate::broker::{Broker, BrokerBuilder};
use crate::cluster::handlers::backup::alert_rarely;
use crate::cluster::health::HealthMonitor;
use crate::cluster::node::Node;
use crate::cluster::node::producer_ids::ClusterProducerIds;
use crate::cluster::node::replica_admin::ReplicaAdmin;
use crate::cluster::queue_forwarder::{QueueHosts, administer, request_handover};
use crate::cluster::queue_links::QueueLinks;
use crate::cluster::raft::NodeId;
use crate::cluster::recovery::Recovery;
use crate::cluster::rpc::transport::{BoxFuture, Net, Sockets};
use crate::cluster::rpc::{Caller, HandshakeError, Hello, Limits, RpcClient, Service, serve};
use crate::cluster::task_set::TaskSet;
use crate::cluster::tasks::confirm::NodeKnowledge;
use crate::cluster::tasks::reassignment;
use crate::cluster::tasks::repair;
use crate::common::error::{Error, Result};
use crate::kafka::cluster_view::Membership;
use crate::kafka::share::messages::{QueueRequest, QueueResponse};
use crate::kafka::share::service::{QueueTransport, ShareService};
use crate::net::runtime::OwnedRuntime;
use crate::platform::runtime_thread::assert_may_block;
use crate::platform::time::Deadline;
use crate::queue::builder::QueueRegistry;
use crate::queue::elsewhere::NodeConnector;
use crate::ring::Notify;

/// How long a closing broker waits for the threads of its node.
const END_WAIT: Duration = Duration::from_secs(1);

impl BrokerBuilder {
    /// Makes the broker a node of a cluster, whose nodes share all topics. Call this last, just before
    /// [`open`](NodeBuilder::open).
    ///
    /// [The guide](crate::docs::cluster) shows how to run a cluster, and has its main limits.
    ///
    /// # Differences from a standalone broker
    ///
    /// - A node reads from other nodes if it does not store a shard, or has only just joined. If they are unreachable,
    ///   the read fails with [`Error::Timeout`]. On such a shard, finding a consumer's start offset and each send of a
    ///   named producer need one more RPC to the leader, and the node's metrics omit the age of the oldest record.
    /// - A node never votes or acknowledges from its page cache. In return, it can rejoin as the same member after a
    ///   power loss.
    /// - A node that is neither the leader nor the sender sees a record up to 2 ms after the other nodes.
    /// - A consumer that cannot reach the coordinator stops reading after 6 s, when it may have been evicted. It cannot
    ///   commit during that time, and reports its partitions as lost after its session timeout.
    /// - Each replica compacts independently. Replicas agree on the latest value of each key, but not on how many older
    ///   values remain.
    /// - Creating a topic with many partitions does not delay sends, because the nodes create its files before it is
    ///   committed. Adding many partitions to a topic, or deleting a wide one, delays all sends until the nodes have
    ///   changed its files.
    /// - Links between nodes can be as slow as 2 Mbit/s. Idle traffic grows with the number of nodes, and not with the
    ///   number of partitions.
    /// - Batches below 64 KiB are written twice, to the Raft log and to their partition.
    /// - Opening a member's directory without this call fails with [`Error::MemberDirectory`], because local writes
    ///   would not be replicated. `headwater dump`, `headwater verify` and [`inspect`](crate::inspect) can still read
    ///   the files.
    ///
    /// # Atomic batches
    ///
    /// An [`AtomicBatch`](crate::AtomicBatch) is a single Raft log entry. Unlike a transaction it is never open or
    /// aborted, and no consumer waits for it. Its topics need
    /// [`TopicBuilder::atomic_batches`](crate::TopicBuilder::atomic_batches), and accept ordinary sends too. The sender
    /// does not get the records' offsets, and may see the records only shortly after the ack.
    ///
    /// - **Fencing.** If the member was evicted or has lost one of the partitions, the whole batch is rejected. After
    ///   any error, keep polling: the group resumes from its committed offsets. Input may then be processed twice, but
    ///   the output is stored once. Before its first commit in a partition, a group may restart from its `Start`
    ///   position, and with `Latest` skip the records that arrived in between.
    /// - **Deleted topics.** If a topic was deleted and the sender does not know yet, the records for that topic are
    ///   dropped and the rest is stored.
    pub fn cluster(self, cluster: ClusterConfig) -> NodeBuilder {
        NodeBuilder { broker: self, cluster }
    }
}

/// A builder for a broker that is a cluster node. Created by [`BrokerBuilder::cluster`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `open`"]
pub struct NodeBuilder {
    broker: BrokerBuilder,
    cluster: ClusterConfig,
}

impl NodeBuilder {
    /// Opens the broker and starts the node, without waiting for the other nodes. Later operations that need a quorum
    /// wait for it themselves. This call does wait for an [unsafe recovery](ClusterConfig::force_new_cluster) to
    /// finish, including one that was interrupted earlier.
    ///
    /// The directory of a standalone broker [becomes the first node](crate::docs::cluster#converting-a-standalone-broker) of
    /// a new cluster and keeps its data. That cannot be undone, and is refused if the seeds name another node.
    ///
    /// Keep the `Broker`: the node stops when its last clone is dropped, and its topics then fail with
    /// [`Error::Closed`].
    ///
    /// # Errors
    /// The errors of [`BrokerBuilder::open`], [`Error::InvalidConfig`] and [`Error::Listen`]. [`Error::Timeout`] if a
    /// recovery does not finish in time.
    ///
    /// # Converting a standalone broker
    ///
    /// - **What is kept.** Records, committed offsets, queues, share groups, producers, open transactions, pipelines,
    ///   users, ACLs, quotas, settings, and the cluster ID that clients see. Interrupted atomic batches are finished
    ///   first.
    /// - **Cost.** The records stay in their files. Every partition is opened once, and the state of queues is copied,
    ///   with their waiting jobs.
    /// - **A crash.** The directory is either still standalone or already a node. The next start as a node finishes the
    ///   conversion.
    /// - **Other nodes with data.** A directory with topics never joins a cluster. If its seeds name another node,
    ///   opening fails with [`Error::InvalidConfig`], and it stays standalone.
    /// - **Limits.** The conversion is rejected if a topic has more than 10,000 partitions, or allows and holds a batch
    ///   of more than 6 MiB. It is also rejected if a partition still has a range that was skipped as corrupt; delete
    ///   the records before the end of that range first.
    pub fn open(self) -> Result<Broker> {
        self.cluster.check()?;
        let broker = conversion::open(self.broker, &self.cluster)?;
        let (running, runtime) =
            task_set::start(&self.cluster.address, RunningNode::start(&broker, &self.cluster, Arc::new(Sockets)))?;
        running.tasks.own(runtime);
        broker.service(|| Membership(Arc::clone(&running.node) as _));
        let node = Arc::clone(&running.node);
        running.attach(&broker);
        if node.is_recovering() {
            finish_recovery::resume(&broker, &node)?;
        }
        NodeKnowledge::install(&node);
        Ok(broker)
    }
}

impl Broker {
    /// Returns a handle to the cluster that this broker is a node of.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the broker is standalone or [remote](Self::connect).
    pub fn cluster(&self) -> Result<ClusterHandle> {
        let running = self.service_if_started::<RunningNode>().ok_or_else(|| Error::Unsupported {
            what: "this broker is not part of a cluster; open it with `Broker::builder().cluster(..)`".into(),
        })?;
        Ok(ClusterHandle(Arc::clone(&running.node)))
    }
}

/// A handle for inspecting a cluster and removing nodes. Created by [`Broker::cluster`].
///
/// A node also reports changes as an [`Alert`](crate::Alert). A change of the shards must last three seconds, one alert
/// covers all shards, and alerts on one subject are at least ten seconds apart. A starting node first gets 15 seconds
/// to find its cluster.
#[derive(Clone)]
pub struct ClusterHandle(Arc<Node>);

impl ClusterHandle {
    /// Returns a weak reference to the node, which does not keep the broker alive.
    #[cfg(feature = "dashboard")]
    pub(crate) fn downgrade(&self) -> Weak<Node> {
        Arc::downgrade(&self.0)
    }

    /// Returns the cluster's members and the progress of each shard.
    pub fn status(&self) -> ClusterStatus {
        ClusterStatus::of(&self.0)
    }

    fn node(&self) -> &Arc<Node> {
        &self.0
    }

    /// Removes this node from the cluster after moving its shards to other nodes.
    ///
    /// Blocks for at most `timeout`; after that the removal continues in the background. The node's data directory is
    /// left in place but cannot be used again. The node can rejoin with an empty directory.
    ///
    /// Other nodes take over this node's pipelines, queues and group partitions. Its own consumers get
    /// [`Error::NotAMember`], and its pipelines end with that error, also those on standby. It receives no more
    /// updates, so stop its process.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if this is the last member, or if a topic [requires](Self::require_replicas) more replicas
    /// than the others can keep. [`Error::Timeout`] if the removal takes too long or there
    /// is no quorum.
    pub fn leave(&self, timeout: Duration) -> Result<()> {
        let node = self.node();
        self.dismiss(self.status().node.unwrap_or(0), &node.config().name)?;
        match node.wait_failed(Deadline::after(timeout)) {
            Some(Error::NotAMember) => Ok(()),
            Some(error) => Err(error),
            None => {
                let way_out =
                    "the removal continues in the background while a quorum is available; check `status` for progress";
                Err(Error::Timeout { what: "leaving the cluster", after: timeout, way_out })
            }
        }
    }

    /// Starts removing the member called `name`: its shards move to other nodes, and then its membership ends. The
    /// member does not have to be running.
    ///
    /// `headwater cluster remove NAME` and Kafka's `kafka-cluster unregister --id ID` do the same through any node's
    /// listener. They need `Alter` on the cluster.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if no member has that name, or as for [`leave`](Self::leave). [`Error::Timeout`] without a
    /// quorum.
    pub fn remove(&self, name: &str) -> Result<()> {
        self.dismiss(self.member(name)?, name)
    }

    fn member(&self, name: &str) -> Result<NodeId> {
        let members = self.status().members;
        let member = members.iter().rfind(|member| member.name == name).ok_or_else(|| Error::InvalidConfig {
            setting: "node",
            value: name.into(),
            limit: "no member has this name; `status` lists the members".into(),
        })?;
        Ok(member.id)
    }

    fn dismiss(&self, node: NodeId, name: &str) -> Result<()> {
        match ReplicaAdmin(self.node()).remove(node)? {
            true => Ok(()),
            false => Err(Error::InvalidConfig {
                setting: "node",
                value: name.into(),
                limit: "cannot remove the last member; to delete the cluster, close the node and remove its directory"
                    .into(),
            }),
        }
    }

    /// Changes the [replication factor](ClusterConfig::replication_factor) of the cluster to 3 or 5. Returns once the
    /// change is committed. The replicas are then added or removed in the background, as [`status`](Self::status) shows.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for another number, or if a topic [requires](Self::require_replicas) more replicas.
    /// [`Error::Timeout`] without a quorum.
    pub fn set_replication_factor(&self, replicas: u32) -> Result<()> {
        ReplicaAdmin(self.node()).set_factor(replicas)
    }

    /// Records that `topic` needs at least `replicas` replicas, as a Kafka client does when it creates a topic with a
    /// replication factor. Removing a member or lowering the replication factor then fails if the topic would have fewer.
    /// The number 1 ends the requirement.
    ///
    /// ```
    /// use headwater::{Broker, ClusterConfig};
    /// let node = Broker::builder().in_memory().cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open()?;
    /// let orders = node.topic("orders").create()?;
    /// assert_eq!(node.cluster()?.require_replicas(&orders, 3).unwrap_err().kind(), "invalid_config"); // one node
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the cluster keeps fewer replicas. Otherwise as
    /// [`set_replication_factor`](Self::set_replication_factor).
    pub fn require_replicas(&self, topic: &Topic, replicas: u32) -> Result<()> {
        ReplicaAdmin(self.node()).require(topic.id(), replicas)
    }
}

impl fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A node together with the tasks that run it.
#[derive(Debug)]
pub(crate) struct RunningNode {
    node: Arc<Node>,
    /// The RPC server and all background tasks of the node.
    tasks: TaskSet,
    queue_hosts: Arc<QueueHosts>,
    queue_links: OnceLock<Arc<QueueLinks>>,
    /// A strong reference that keeps alive the cluster-wide table of named producers' IDs. The broker holds only a weak
    /// reference.
    _producers: Arc<ClusterProducerIds>,
}

impl RunningNode {
    /// Starts a node on the current runtime.
    ///
    /// # Errors
    /// As [`NodeBuilder::open`].
    pub(crate) async fn start(broker: &Broker, cluster: &ClusterConfig, net: Arc<dyn Net>) -> Result<Self> {
        let security = cluster.security()?;
        let peers = RpcClient::new(Arc::clone(&net), Hello { cluster: 0, node: 0 }, security.clone());
        let address = cluster.listens.as_ref().unwrap_or(&cluster.address);
        let listened = net.listen(address).await;
        let failed = |source| Error::Listen { address: address.clone(), source: Arc::new(source) };
        let acceptor = listened.map_err(failed)?;
        let cluster = cluster.clone().listening_on(acceptor.address().port());
        conversion::finish(broker.registry(), &cluster)?;
        let context = broker.registry().context();
        let explain = |error| recovery::explain_full_disk(context, error);
        let node = match Recovery::begin(context, &cluster, net).await.map_err(explain)? {
            None => Node::open(broker, cluster, peers)?,
            Some(recovery) => {
                let node = Node::open(broker, cluster, peers).map_err(explain)?;
                recovery.complete(&node).await.map_err(explain)?;
                node
            }
        };
        let is_retired = node.identity().is_some_and(|identity| identity.is_retired);
        if is_retired {
            node.fail(recovery::survey::retired_error()).await; // GATHER-1
        }
        let producers = Arc::new(ClusterProducerIds::new(broker.registry()));
        let store: Weak<ClusterProducerIds> = Arc::downgrade(&producers);
        broker.cluster_hooks().set_producer_ids(store);
        let crew = TaskSet::new();
        let service = Arc::new(NodeService(Arc::clone(&node)));
        crew.spawn(serve(acceptor, service, security, Limits::default()));
        // Repair is independent of the main loop, because consumers wait for it even after the node has failed.
        crew.spawn(repair::run(Arc::clone(&node)));
        crew.spawn(repair::scrub(Arc::clone(&node)));
        set_peers(node.broker(), Arc::<Node>::downgrade(&node));
        crew.spawn(HealthMonitor::new(&node).run());
        let running = Arc::clone(&node);
        if !is_retired {
            crew.spawn(async move {
                let Err(error) = tasks::run(&running).await;
                running.fail(error).await;
            });
        }
        Ok(Self { node, tasks: crew, queue_hosts: Arc::default(), queue_links: OnceLock::new(), _producers: producers })
    }

    /// Attaches the node to the broker: the node stops when the broker closes, and the broker sends its consumer group
    /// and share group RPCs through the node.
    pub(crate) fn attach(self, broker: &Broker) {
        backup::install(broker, &self.node);
        let links = self.queue_links.get_or_init(|| Arc::new(QueueLinks::new(&self.node, &self.queue_hosts)));
        broker.extension(NodeConnector::default).0.get_or_init(|| Arc::clone(links) as _);
        let transport: Weak<Self> = Arc::downgrade(&broker.service(|| self));
        ShareService::of(broker).transport.get_or_init(|| transport.clone() as _);
        broker.cluster_hooks().set_group_transport(transport);
    }
}

impl GroupTransport for RunningNode {
    fn start_session(&self, mailbox: Arc<Mailbox>) {
        self.tasks.spawn_forwarder(&self.node, mailbox);
    }

    fn ask(&self, request: GroupAdminRequest) -> Result<GroupAdminResponse> {
        self.tasks.ask(&self.node, request)
    }

    fn wait_for_leaving(&self, group: &str) {
        self.tasks.wait_for_leaving_of(group);
    }

    fn request_handover(&self, group: &str) -> bool {
        let (node, group) = (Arc::clone(&self.node), group.to_owned());
        let (sender, receiver) = channel::bounded(1);
        // The send cannot fail, because this thread is blocked on the receiver.
        self.tasks.spawn(async move { _ = sender.send(request_handover(&node, &group).await) });
        assert_may_block();
        receiver.recv().unwrap_or(false)
    }
}

impl RunningNode {
    /// Runs `forwarding` as a task, so that the caller need not wait for the response.
    fn forward(
        &self,
        forwarding: impl Future<Output = QueueResponse> + Send + 'static,
    ) -> BoxFuture<'static, QueueResponse> {
        let (sender, receiver) = oneshot::channel();
        self.tasks.spawn(async move { _ = sender.send(forwarding.await) });
        Box::pin(async { receiver.await.unwrap_or(QueueResponse::NotOpen) })
    }
}

impl QueueTransport for RunningNode {
    fn send(&self, request: QueueRequest) -> BoxFuture<'static, QueueResponse> {
        let (node, hosts) = (Arc::clone(&self.node), Arc::clone(&self.queue_hosts));
        self.forward(async move { hosts.forward(&node, request).await })
    }

    fn send_to_state(&self, request: QueueRequest) -> BoxFuture<'static, QueueResponse> {
        let (node, hosts) = (Arc::clone(&self.node), Arc::clone(&self.queue_hosts));
        self.forward(async move { hosts.forward_to_state(&node, request).await })
    }

    fn administer(&self, queue: &str, command: &AuthorizedCommand, principal: String) -> Option<Result<QueueReply>> {
        let (node, queue, command) = (Arc::clone(&self.node), queue.to_owned(), command.clone());
        let (sender, receiver) = channel::bounded(1);
        // The send cannot fail, because this thread is blocked on the receiver.
        self.tasks.spawn(async move { _ = sender.send(administer(&node, queue, command, principal).await) });
        assert_may_block();
        receiver.recv().unwrap_or(Some(Err(Error::Closed { what: "the node" })))
    }
}

impl Broker {
    /// Does the first step of closing a broker: other processes get no more jobs from its queues, and up to `timeout` to finish
    /// those that they have. `headwater serve` calls it before it closes its listeners.
    #[doc(hidden)]
    pub fn drain_queues(&self, timeout: Duration) {
        if self.caller().may(Operation::Alter, &Resource::CLUSTER) {
            self.extension(QueueRegistry::default).drain(Deadline::after(timeout));
        }
    }
}

impl BrokerService for RunningNode {
    fn drain(&self, deadline: Deadline) {
        if self.always_drains() {
            self.node.broker().extension(QueueRegistry::default).drain(deadline);
        }
    }

    fn always_drains(&self) -> bool {
        self.queue_links.get().is_some()
    }

    fn before_drop(&self) {
        crate::platform::runtime_thread::blocking(|| self.drain(Deadline::never()));
    }

    fn end(&self) {}

    fn settle(&self) {
        self.stop(self.node.config().request_timeout);
    }

    fn wait_ended(&self) {
        self.stop(END_WAIT);
    }
}

impl RunningNode {
    /// Waits up to `timeout` for this node's pending writes to be committed, then stops the node's background tasks and
    /// closes its Raft log.
    fn stop(&self, timeout: Duration) {
        if let Some(queues) = self.queue_links.get() {
            self.node.broker().extension(QueueRegistry::default).retire();
            queues.links.close();
        }
        // This lets other nodes open the queues, so it comes after their running jobs are released.
        self.tasks.leave_groups();
        let has_ended = self.tasks.end(self.node.router(), END_WAIT, |runtime| {
            // Block only if the node owns its runtime. Otherwise this thread may be needed to complete the proposals.
            if let Some(runtime) = runtime {
                self.node.proposals().wait_answered(Deadline::after(timeout));
                self.retire(runtime);
            }
            self.node.proposals().end(&Error::Closed { what: "the broker" });
        });
        if has_ended {
            self.node.close();
        }
    }
}

impl RunningNode {
    /// Transfers this node's leaderships before shutdown, so that the other nodes need not wait for an election
    /// timeout.
    fn retire(&self, runtime: &OwnedRuntime) {
        let done = Arc::new((OnceLock::new(), Notify::new()));
        let (node, theirs) = (Arc::clone(&self.node), Arc::clone(&done));
        runtime.spawn(async move {
            let in_time = timeout(END_WAIT, reassignment::retire(&node)).await.is_ok();
            node.stop_replicas().await;
            let _ = theirs.0.set(in_time);
            theirs.1.notify_all();
        });
        done.1.wait(Deadline::after(2 * END_WAIT), || done.0.get().copied());
    }
}

/// The RPC service that handles requests from other nodes and from backups.
struct NodeService(Arc<Node>);

impl Service for NodeService {
    fn call(self: Arc<Self>, from: Caller, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        Box::pin(Arc::clone(&self.0).handle_request(from.hello.node, request))
    }

    fn address(&self) -> &str {
        &self.0.config().address
    }

    fn tls_has_failed(&self, cause: String) {
        self.0.peer_table.record_tls_failure(cause);
    }

    fn claimed_by(&self, hello: &Hello) {
        self.0.peer_table.record_claim(hello.cluster);
    }

    fn admits(&self, hello: &Hello) -> Result<(), HandshakeError> {
        if hello.node == Hello::APPLICATION {
            let problem =
                "an application has connected to a cluster port, and was refused; give it the address of a listener";
            alert_rarely(&self.0, problem.into());
            return Err(HandshakeError::Application);
        }
        let Some(identity) = self.0.identity() else { return Ok(()) };
        if hello.cluster != 0 && hello.cluster != identity.cluster {
            return Err(HandshakeError::OtherCluster { cluster: identity.cluster });
        }
        let was_removed = |node| self.0.metadata_state().is_some_and(|state| state.members().was_removed(node));
        if was_removed(hello.node) { Err(HandshakeError::Removed) } else { Ok(()) }
    }
}
