//! Client calls that describe a cluster and remove its nodes.

use std::io::ErrorKind;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::Client;
use super::error::ClientError;
use super::topics::format_address;
use crate::common::error::Error;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::monitoring::cluster::{ClusterHealth, ClusterSnapshot};
use crate::outbound::tcp::{LOOKUP_TIMEOUT, Lookup};
use crate::platform::time::Deadline;
use crate::wire::native::NativeRequest;
use crate::wire::native::topics::TopicRequest;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::metadata::{
    DescribeClusterRequest, DescribeClusterResponse, UnregisterBrokerRequest, UnregisterBrokerResponse,
};
use crate::wire::protocol::messages::quorum::{DescribeQuorumRequest, DescribeQuorumResponse};

/// The ID, address and rack of a node.
type Node = (i32, String, Option<String>);

/// The ID and nodes of a cluster, or of a standalone broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterListing {
    /// The cluster's unique ID, in the same format as in [`ClusterStatus`](crate::ClusterStatus).
    pub id: String,
    /// The nodes in the cluster's metadata, sorted by ID.
    pub nodes: Vec<ClusterNode>,
}

/// One node in a cluster's metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterNode {
    /// The node's ID. IDs are never reused.
    pub id: i32,
    /// The node's name, if it has one.
    pub name: Option<String>,
    /// The address at which clients reach the node.
    pub address: String,
    /// Whether the node responded when this client tried to connect to it.
    pub is_up: bool,
    /// Number of partitions that the node leads.
    pub leads: usize,
    /// Number of partitions for which the node has a replica that votes in the partition's Raft group.
    pub replicas: usize,
    /// Number of the node's replicas that are in sync.
    pub in_sync: usize,
    /// Whether the node is the group and transaction coordinator.
    pub is_coordinator: bool,
}

/// A cluster as one broker sees it, and that broker's own problems.
type Health = (Option<ClusterSnapshot>, Vec<String>);

impl Client {
    /// Returns the nodes of the broker's cluster. A standalone broker lists only itself.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn cluster(&mut self) -> Result<ClusterListing, ClientError> {
        self.topics.clear();
        match self.refresh_metadata(None) {
            // The node has not joined its cluster, which its health explains.
            Err(error) if error.code() == Some(error_code::LEADER_NOT_AVAILABLE) => {}
            refreshed => refreshed?,
        }
        let (cluster_id, controller, brokers) = self.describe_cluster()?;
        let mut nodes = Vec::new();
        let has_several = brokers.len() > 1;
        let unresolved = unresolved(brokers.iter().filter(|_| has_several).map(|(id, address, _)| (id, address)));
        for (id, address, name) in brokers {
            // A standalone broker's advertised address may be unreachable from here.
            let is_up =
                !unresolved.contains(&id) && self.probe(if has_several { &address } else { &self.seed }).is_ok();
            nodes.push(ClusterNode { is_coordinator: controller == Some(id), ..self.node(id, name, address, is_up) });
        }
        nodes.compact_sort_by_key(|node| node.id);
        Ok(ClusterListing { id: in_hex(&cluster_id), nodes })
    }

    /// Adds the members in `view` to the `nodes` from [`cluster`](Self::cluster). Kafka's metadata lacks a member that has no
    /// listener, or has stopped before it could announce one. Its address is empty.
    pub fn add_unlisted(&self, nodes: &mut Vec<ClusterNode>, view: &ClusterSnapshot) {
        for member in &view.members {
            let Ok(id) = i32::try_from(member.id) else { continue };
            if nodes.iter().all(|node| node.id != id) {
                let led = view.shards.iter().filter(|shard| shard.leader == Some(member.id));
                nodes.push(ClusterNode {
                    leads: led.map(|shard| shard.partitions as usize).sum(),
                    is_coordinator: view.shards.first().is_some_and(|metadata| metadata.leader == Some(member.id)),
                    ..self.node(id, Some(member.name.clone()), String::new(), member.is_up)
                });
            }
        }
        nodes.compact_sort_by_key(|node| node.id);
    }

    /// Describes a node that is not the coordinator, with its partitions in the cached topics.
    fn node(&self, id: i32, name: Option<String>, address: String, is_up: bool) -> ClusterNode {
        let replicas = || self.topics.values().flat_map(|topic| &topic.replicas).filter(|it| it.nodes.contains(&id));
        ClusterNode {
            id,
            name,
            address,
            is_up,
            leads: self.topics.values().flat_map(|topic| &topic.leaders).filter(|leader| **leader == id).count(),
            replicas: replicas().count(),
            in_sync: replicas().filter(|it| it.in_sync.contains(&id)).count(),
            is_coordinator: false,
        }
    }

    /// Returns the cluster as `node` or the bootstrap node sees it, or `None` for a standalone broker. Also returns that
    /// broker's own problems, such as a full disk.
    ///
    /// # Errors
    /// [`ClientError`], with the code `UNSUPPORTED_VERSION` if the broker is Apache Kafka or an earlier Headwater.
    pub fn health(&mut self, node: Option<i32>) -> Result<(Option<ClusterSnapshot>, Vec<String>), ClientError> {
        self.describe_health(node, false).map(|(health, _)| health)
    }

    /// Returns the [`health`](Self::health) from the bootstrap node, which checks the members again before it reports a
    /// healthy cluster. Also returns whether it has done so.
    ///
    /// # Errors
    /// As [`health`](Self::health).
    #[doc(hidden)]
    pub fn checked_health(&mut self) -> Result<(Health, bool), ClientError> {
        self.describe_health(None, true)
    }

    fn describe_health(&mut self, node: Option<i32>, wants_check: bool) -> Result<(Health, bool), ClientError> {
        let request = DescribeQuorumRequest { wants_health: true, wants_check, ..Default::default() };
        match self.request(node, &request, 0) {
            Ok(answer) => {
                let response: DescribeQuorumResponse<'_> = answer.read()?;
                if response.error_code == error_code::CLUSTER_AUTHORIZATION_FAILED {
                    ClientError::check(response.error_code, None, || "describing the shards".into())?;
                }
                if !response.health.is_empty() {
                    let health = postcard::from_bytes(&response.health).map(|health| (health, response.is_checked));
                    return health.map_err(|error| answer.unexpected(format!("{error} in the state of the cluster")));
                }
            }
            Err(error) if error.is_unsupported() => {}
            Err(error) => return Err(error),
        }
        let reason = "the broker is not Headwater, or is an earlier release, and reports neither shards nor health; \
                      `headwater cluster status` shows its nodes";
        Err(ClientError::refused(error_code::UNSUPPORTED_VERSION, Some(reason), self.address_of(node).into()))
    }

    /// Returns the [`health`](Self::health) from a node of the cluster `id` whose view is not stale, if one can be reached.
    /// Prefers a node that knows a leader of every shard.
    pub fn current_health(&mut self, id: &str) -> Option<(Option<ClusterSnapshot>, Vec<String>)> {
        let (unresolved, mut first) = (unresolved(self.nodes.iter().filter(|_| self.nodes.len() > 1)), None);
        for node in self.nodes.clone().into_keys().filter(|node| !unresolved.contains(node)) {
            let health = self.is_reachable(node).then(|| self.describe_health(Some(node), true));
            let Some(Ok(((Some(view), problems), _))) = health else { continue };
            if view.stale.is_none() && view.cluster.as_deref() == Some(id) {
                if view.health() != ClusterHealth::Unavailable {
                    return Some((Some(view), problems));
                }
                first.get_or_insert((Some(view), problems));
            }
        }
        first
    }

    /// Returns the IDs of the nodes, for a request that each must answer.
    ///
    /// # Errors
    /// `LEADER_NOT_AVAILABLE` if the broker lists none, because it has not joined its cluster.
    pub(super) fn all_nodes(&mut self) -> Result<Vec<i32>, ClientError> {
        if self.nodes.is_empty() {
            self.refresh_metadata(None)?;
        }
        Ok(self.nodes.keys().copied().collect())
    }

    /// Returns the cluster's ID, its controller, and all its nodes, including those that are down. Before Kafka 2.8,
    /// these come from the last Metadata response, which has only the running nodes.
    fn describe_cluster(&mut self) -> Result<(String, Option<i32>, Vec<Node>), ClientError> {
        let request = DescribeClusterRequest { include_fenced_brokers: true, ..Default::default() };
        let answer = match self.request(None, &request, 2) {
            Err(error) if error.is_unsupported() => {
                let nodes = self.nodes.iter().map(|(id, address)| (*id, address.clone(), None)).collect();
                return Ok((self.cluster_id.clone(), self.controller, nodes));
            }
            answer => answer?,
        };
        let reply: DescribeClusterResponse<'_> = answer.read()?;
        ClientError::check(reply.error_code, reply.error_message.as_deref(), || "describing the cluster".into())?;
        let nodes = reply.brokers.iter();
        let nodes =
            nodes.map(|it| (it.broker_id, format_address(&it.host, it.port), it.rack.as_deref().map(Into::into)));
        Ok((reply.cluster_id.to_string(), Some(reply.controller_id), nodes.collect()))
    }

    /// Checks that the broker is a cluster node, before a send that requires replication. A standalone broker would
    /// acknowledge `acks=all` with only one copy on disk.
    ///
    /// A cluster of one node is recognized by the `rack` field, in which a Headwater node reports its name.
    pub(super) fn check_cluster(&mut self) -> Result<(), ClientError> {
        if !self.is_cluster {
            let (.., nodes) = self.describe_cluster()?;
            self.is_cluster = nodes.len() > 1 || nodes.iter().any(|(.., rack)| rack.is_some());
        }
        if self.is_cluster {
            return Ok(());
        }
        let reason = "the broker is not in a cluster; use `--acks synced`, the strongest level for one broker";
        ClientError::check(error_code::INVALID_REQUIRED_ACKS, Some(reason), || {
            "sending with `--acks replicated`".into()
        })
    }

    /// Starts removing a node from its cluster permanently. Other nodes take over its replicas first. The node may
    /// already be down. The client switches to another node, which can report when the removal is complete.
    ///
    /// # Errors
    /// [`ClientError`], including for the last remaining node.
    pub fn dismiss(&mut self, node: i32) -> Result<(), ClientError> {
        self.bootstrap_elsewhere(node);
        let answer = self.request(None, &UnregisterBrokerRequest { broker_id: node, ..Default::default() }, 0)?;
        let reply: UnregisterBrokerResponse<'_> = answer.read()?;
        ClientError::check(reply.error_code, reply.error_message.as_deref(), || format!("cannot remove node {node}"))
    }

    /// Makes another node than `node` the bootstrap node, if one is known and can be reached.
    fn bootstrap_elsewhere(&mut self, node: i32) {
        let others: SortedMap<i32, String> =
            self.nodes.iter().filter(|(id, _)| **id != node).map(|(id, at)| (*id, at.clone())).collect();
        if others.values().all(|address| *address != self.seed)
            && let Some((_, address)) = others.into_iter().find(|(id, _)| self.is_reachable(*id))
        {
            self.seed = address;
        }
    }

    /// Sets the number of replicas that `topic` requires, or without a topic, the replication factor of a Headwater cluster.
    /// The inner result is the cluster's.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn set_replicas(&mut self, topic: Option<&str>, replicas: u32) -> Result<Result<(), Error>, ClientError> {
        self.native(None, &NativeRequest::Topic(TopicRequest::SetReplicas { topic: topic.map(Into::into), replicas }))
    }

    /// Returns whether the cluster's metadata still lists `node`, even if that node is down.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn has_node(&mut self, node: i32) -> Result<bool, ClientError> {
        self.refresh_metadata(Some(&[]))?;
        // A removed node may never see its own removal. If it has just joined, it learns of the others only now.
        self.bootstrap_elsewhere(node);
        let is_listed = self.describe_cluster()?.2.iter().any(|(id, ..)| *id == node);
        let is_member = |view: ClusterSnapshot| view.members.iter().any(|member| i32::try_from(member.id) == Ok(node));
        Ok(is_listed || self.health(None).is_ok_and(|(view, _)| view.is_some_and(is_member)))
    }

    /// Returns whether the broker with ID `node` responds to a test connection.
    pub(super) fn is_reachable(&self, node: i32) -> bool {
        // A standalone broker's advertised address may be unreachable from here, so use the bootstrap address.
        let address = self.nodes.get(&node).filter(|_| self.nodes.len() > 1);
        self.probe(address.unwrap_or(&self.seed)).is_ok()
    }
}

/// Looks up the addresses of `nodes` at the same time, and returns the nodes for which DNS gives no answer.
fn unresolved<'a>(nodes: impl Iterator<Item = (&'a i32, &'a String)>) -> Vec<i32> {
    let (lookups, deadline) =
        (Vec::from_iter(nodes.map(|(id, address)| (*id, Lookup::start(address)))), Deadline::after(LOOKUP_TIMEOUT));
    let is_late = |lookup: Lookup| {
        lookup.wait(deadline.left().unwrap_or_default()).is_err_and(|it| it.kind() == ErrorKind::TimedOut)
    };
    lookups.into_iter().filter_map(|(id, lookup)| is_late(lookup).then_some(id)).collect()
}

/// Converts a cluster ID from Kafka's base64 to this crate's hex format. An ID that is not 128 bits of base64 is
/// returned unchanged.
fn in_hex(id: &str) -> String {
    let bits = URL_SAFE_NO_PAD.decode(id).ok().and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
    bits.map_or_else(|| id.into(), |bits| format!("{:032x}", u128::from_be_bytes(bits)))
}
