//! Client calls that describe a cluster and remove its nodes.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::Client;
use super::error::ClientError;
use super::topics::format_address;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::metadata::{
    DescribeClusterRequest, DescribeClusterResponse, UnregisterBrokerRequest, UnregisterBrokerResponse,
};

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

impl Client {
    /// Returns the nodes of the broker's cluster. A standalone broker lists only itself.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn cluster(&mut self) -> Result<ClusterListing, ClientError> {
        self.topics.clear();
        self.refresh_metadata(None)?;
        let leaders: Vec<i32> = self.topics.values().flat_map(|topic| &topic.leaders).copied().collect();
        let answer = self.request(None, &all_nodes(), 2)?;
        let told: DescribeClusterResponse<'_> = answer.read()?;
        ClientError::check(told.error_code, told.error_message.as_deref(), || "describing the cluster".into())?;
        let mut nodes = Vec::new();
        for broker in &told.brokers {
            let id = broker.broker_id;
            let replicas = || self.topics.values().flat_map(|topic| &topic.replicas).filter(|(node, _)| *node == id);
            let address = format_address(&broker.host, broker.port);
            // A standalone broker's advertised address may be unreachable from here.
            let is_up = self.probe(if told.brokers.len() > 1 { &address } else { &self.seed }).is_ok();
            nodes.push(ClusterNode {
                id,
                name: broker.rack.as_deref().map(str::to_owned),
                address,
                is_up,
                leads: leaders.iter().filter(|leader| **leader == id).count(),
                replicas: replicas().count(),
                in_sync: replicas().filter(|(_, is_in_sync)| *is_in_sync).count(),
                is_coordinator: told.controller_id == id,
            });
        }
        nodes.sort_by_key(|node| node.id);
        Ok(ClusterListing { id: in_hex(&told.cluster_id), nodes })
    }

    /// Checks that the broker is a cluster node, before a send that requires replication. A standalone broker would
    /// acknowledge `acks=all` with only one copy on disk.
    ///
    /// A cluster node is recognized by its `rack` field, in which it reports its node name.
    pub(super) fn check_cluster(&mut self) -> Result<(), ClientError> {
        if !self.is_cluster {
            let answer = self.request(None, &DescribeClusterRequest::default(), 0)?;
            let told: DescribeClusterResponse<'_> = answer.read()?;
            ClientError::check(told.error_code, told.error_message.as_deref(), || "describing the cluster".into())?;
            self.is_cluster = told.brokers.iter().any(|broker| broker.rack.is_some());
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
        let others: BTreeMap<i32, String> =
            self.nodes.iter().filter(|(id, _)| **id != node).map(|(id, at)| (*id, at.clone())).collect();
        if let Some((_, address)) = others.into_iter().find(|(id, _)| self.is_reachable(*id)) {
            self.seed = address;
        }
        let answer = self.request(None, &UnregisterBrokerRequest { broker_id: node, ..Default::default() }, 0)?;
        let told: UnregisterBrokerResponse<'_> = answer.read()?;
        ClientError::check(told.error_code, told.error_message.as_deref(), || format!("cannot remove node {node}"))
    }

    /// Returns whether the cluster's metadata still lists `node`, even if that node is down.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn has_node(&mut self, node: i32) -> Result<bool, ClientError> {
        self.refresh_metadata(Some(&[]))?;
        let answer = self.request(None, &all_nodes(), 2)?;
        let told: DescribeClusterResponse<'_> = answer.read()?;
        ClientError::check(told.error_code, told.error_message.as_deref(), || "describing the cluster".into())?;
        Ok(told.brokers.iter().any(|broker| broker.broker_id == node))
    }

    /// Returns whether the broker with ID `node` responds to a test connection.
    pub(super) fn is_reachable(&self, node: i32) -> bool {
        // A standalone broker's advertised address may be unreachable from here, so use the bootstrap address.
        let address = self.nodes.get(&node).filter(|_| self.nodes.len() > 1);
        self.probe(address.unwrap_or(&self.seed)).is_ok()
    }
}

/// Returns a request for all nodes, including those that are down.
fn all_nodes() -> DescribeClusterRequest<'static> {
    DescribeClusterRequest { include_fenced_brokers: true, ..Default::default() }
}

/// Converts a cluster ID from Kafka's base64 to this crate's hex format. An ID that is not 128 bits of base64 is
/// returned unchanged.
fn in_hex(id: &str) -> String {
    let bits = URL_SAFE_NO_PAD.decode(id).ok().and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
    bits.map_or_else(|| id.into(), |bits| format!("{:032x}", u128::from_be_bytes(bits)))
}
