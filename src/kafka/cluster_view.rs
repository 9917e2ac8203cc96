//! Cluster metadata as request handlers see it: the nodes, and the leader and replicas of each partition.
//!
//! The metadata is one node's view and may be stale. A client that is sent to a former leader gets an error from that
//! node and refreshes its metadata.

use std::fmt;
use std::sync::Arc;

use crate::broker::extensions::BrokerService;
use crate::common::error::Result;
use crate::common::types::{Timestamp, TopicId, TopicIdPartition};

/// Default node ID of a standalone broker.
pub(crate) const NODE_ID: i32 = 0;
/// ID of the metadata shard, the Raft group that stores cluster-wide state. Its leader coordinates groups and
/// transactions, and is reported to clients as the controller.
pub(crate) const FIRST_SHARD: u32 = 0;

/// The separator in the name of a listener. Its security protocol comes first, and then its number among the node's open
/// listeners with that protocol. Listeners with the same name on different nodes serve the same clients.
pub(crate) const LISTENER_NUMBER: char = '#';

/// The cluster metadata and operations that Kafka request handlers need.
pub(crate) trait ClusterView: Send + Sync + fmt::Debug {
    /// Returns this node's cluster ID and node ID, or `None` if it has not joined a cluster yet.
    fn identity(&self) -> Option<NodeIdentity>;
    /// Returns the nodes that have a Kafka listener, including those that are down, ordered by node ID. Each has the
    /// address of its listener with the name `listener`, or of its nearest equivalent.
    fn all(&self, listener: &str) -> Vec<Node>;
    /// Returns the IDs of all members, with or without a listener.
    fn member_ids(&self) -> Vec<i32>;
    /// Returns the nodes to which a shard is assigned, preferred leader first. They differ from its replicas while
    /// those are moving. The list is empty until the cluster has committed its first assignment.
    fn target_replicas(&self, shard: u32) -> Vec<i32>;
    /// Returns the progress of every member in the metadata shard, as of this node's last check.
    fn quorum(&self) -> Vec<QuorumMember>;
    /// Returns the configured number of replicas per partition. A cluster with fewer nodes has fewer replicas.
    fn replication_factor(&self) -> u32;
    /// Returns the shard (Raft group) that replicates a partition of a non-internal topic.
    fn shard_of(&self, place: TopicIdPartition) -> u32;
    /// Returns the leader and the replicas of a shard (Raft group).
    fn leadership(&self, shard: u32) -> Leadership;
    /// Returns the leader epoch if this node leads the Raft group `shard` and is ready to serve it, and otherwise
    /// `None`.
    ///
    /// A leader is ready once it has applied every entry that earlier leaders committed. A client that comes from the
    /// previous leader therefore never sees an older state.
    fn leads(&self, shard: u32) -> Option<i32>;
    /// Returns the nodes that are up but cannot store data, such as those with a full disk. Clients should not choose
    /// them for a request. The list is empty unless there is a healthy node to go to.
    fn avoided(&self) -> Vec<i32>;
    /// Returns whether this node has lost contact with the quorum of the metadata shard. It can then change nothing, and
    /// its topic list may be outdated.
    fn is_cut_off(&self) -> bool;

    /// Returns whether this node has received the cluster's metadata up to its own admission. Until then it lacks topics.
    fn has_joined(&self) -> bool;

    /// Returns whether this node has started so recently that it may be about to join.
    fn is_starting(&self) -> bool;

    /// Returns whether this node leads the Raft group `shard` and has a full disk. It may then be unable to become
    /// [ready](Self::leads) until records are deleted.
    fn leads_on_full_disk(&self, shard: u32) -> bool;
    /// Publishes the advertised address of this node's Kafka listener `name` to the cluster. If `host` is `None`, the host of the node's peer
    /// address is used.
    fn announce(&self, name: &str, host: Option<String>, port: u16);
    /// Permanently removes a node, which may already be down. Returns false if `node` is not a member, or is the last
    /// remaining one.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::common::error::Error::Timeout) if there is no quorum, or
    /// [`Error::InvalidConfig`](crate::common::error::Error::InvalidConfig) if a topic would have too few replicas.
    fn dismiss(&self, node: i32) -> Result<bool>;
    /// Sets the number of replicas that `topic` requires, or without a topic, the replication factor of the cluster.
    ///
    /// # Errors
    /// As [`dismiss`](Self::dismiss).
    fn set_replicas(&self, topic: Option<TopicId>, replicas: u32) -> Result<()>;
}

/// A node's cluster ID and node ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NodeIdentity {
    pub(crate) cluster: u128,
    pub(crate) node: i32,
}

/// A node with a Kafka listener.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Node {
    pub(crate) id: i32,
    /// The node's configured name, if it has published one.
    pub(crate) name: Option<String>,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Whether the node is down, so that clients must not be sent to it.
    pub(crate) is_fenced: bool,
}

/// A replica of the metadata shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct QuorumMember {
    pub(crate) id: i32,
    pub(crate) is_voter: bool,
    /// The host at which the other nodes reach the member.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The index after the last Raft entry that the member has applied.
    pub(crate) log_end: Option<u64>,
    pub(crate) responded_at: Option<Timestamp>,
    pub(crate) in_sync_at: Option<Timestamp>,
}

/// The leader and the replicas of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Leadership {
    /// The leader's node ID, or `None` during an election.
    pub(crate) leader: Option<i32>,
    /// The leader epoch.
    pub(crate) epoch: i32,
    /// The voters, preferred leader first.
    pub(crate) replicas: Vec<i32>,
    /// The in-sync replicas (ISR): those that are up and not lagging.
    pub(crate) in_sync: Vec<i32>,
}

impl Leadership {
    /// Returns the leadership of a standalone broker's partition.
    pub(crate) fn standalone(node: i32, epoch: i32) -> Self {
        Self { leader: Some(node), epoch, replicas: vec![node], in_sync: vec![node] }
    }
}

/// Wrapper that registers the [`ClusterView`] with the broker, so that the node's listeners can look it up.
pub(crate) struct Membership(pub(crate) Arc<dyn ClusterView>);

impl BrokerService for Membership {
    /// Does nothing when the broker shuts down, because `Membership` has no background work to stop.
    fn end(&self) {}

    fn wait_ended(&self) {}
}
