//! A cluster as its clients see it.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::Client;
use super::connection::ClientError;
use super::topics::at;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::metadata::{
    DescribeClusterRequest, DescribeClusterResponse, UnregisterBrokerRequest, UnregisterBrokerResponse,
};

/// A broker that is alone, or a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterListing {
    /// What no other cluster is called, as [`ClusterStatus`](crate::ClusterStatus) has it.
    pub id: String,
    /// The nodes that clients are told of, by their numbers.
    pub nodes: Vec<ClusterNode>,
}

/// A node that clients are told of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterNode {
    /// Its number, which no other node ever has.
    pub id: i32,
    /// What it calls itself, if it has said so.
    pub name: Option<String>,
    /// Where clients reach it.
    pub address: String,
    /// Whether it answers.
    pub is_up: bool,
    /// How many partitions it leads.
    pub leads: usize,
    /// Of how many it has a replica that votes.
    pub replicas: usize,
    /// How many of those are in sync.
    pub in_sync: usize,
    /// Whether it coordinates groups and transactions.
    pub is_coordinator: bool,
}

impl Client {
    /// The nodes that the broker tells of: itself alone, or those of its cluster.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn cluster(&mut self) -> Result<ClusterListing, ClientError> {
        self.topics.clear();
        self.look_up(None)?;
        let leaders: Vec<i32> = self.topics.values().flat_map(|topic| &topic.leaders).copied().collect();
        let answer = self.ask(None, &DescribeClusterRequest::default(), 0)?;
        let told: DescribeClusterResponse<'_> = answer.read()?;
        ClientError::check(told.error_code, told.error_message.as_deref(), || "asking for the cluster".into())?;
        let mut nodes = Vec::new();
        for broker in &told.brokers {
            let id = broker.broker_id;
            let replicas = || self.topics.values().flat_map(|topic| &topic.replicas).filter(|(node, _)| *node == id);
            nodes.push(ClusterNode {
                id,
                name: broker.rack.as_deref().map(str::to_owned),
                address: at(&broker.host, broker.port),
                is_up: self.answers(id),
                leads: leaders.iter().filter(|leader| **leader == id).count(),
                replicas: replicas().count(),
                in_sync: replicas().filter(|(_, is_in_sync)| *is_in_sync).count(),
                is_coordinator: told.controller_id == id,
            });
        }
        nodes.sort_by_key(|node| node.id);
        Ok(ClusterListing { id: in_hex(&told.cluster_id), nodes })
    }

    /// Refuses a broker that is alone, which would answer `acks=all` when its one disk has the records. Only the nodes of
    /// a cluster have names.
    pub(super) fn check_cluster(&mut self) -> Result<(), ClientError> {
        if !self.is_cluster {
            let answer = self.ask(None, &DescribeClusterRequest::default(), 0)?;
            let told: DescribeClusterResponse<'_> = answer.read()?;
            ClientError::check(told.error_code, told.error_message.as_deref(), || "asking for the cluster".into())?;
            self.is_cluster = told.brokers.iter().any(|broker| broker.rack.is_some());
        }
        if self.is_cluster {
            return Ok(());
        }
        let reason = "the broker is in no cluster; `--acks synced` is the most that one disk gives";
        ClientError::check(error_code::INVALID_REQUIRED_ACKS, Some(reason), || {
            "sending with `--acks replicated`".into()
        })
    }

    /// Has a node leave its cluster for good: first others take over what it has. It may be gone already. From here on
    /// another node is asked, which knows when it is done.
    ///
    /// # Errors
    /// [`ClientError`], also for the last node that stays.
    pub fn dismiss(&mut self, node: i32) -> Result<(), ClientError> {
        let others: BTreeMap<i32, String> =
            self.nodes.iter().filter(|(id, _)| **id != node).map(|(id, at)| (*id, at.clone())).collect();
        if let Some((_, address)) = others.into_iter().find(|(id, _)| self.answers(*id)) {
            self.seed = address;
        }
        let answer = self.ask(None, &UnregisterBrokerRequest { broker_id: node, ..Default::default() }, 0)?;
        let told: UnregisterBrokerResponse<'_> = answer.read()?;
        ClientError::check(told.error_code, told.error_message.as_deref(), || format!("node {node} stays"))
    }

    /// Whether clients are told of a node.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn has_node(&mut self, node: i32) -> Result<bool, ClientError> {
        self.look_up(Some(&[]))?;
        Ok(self.nodes.contains_key(&node))
    }

    /// Whether a node is there.
    pub(super) fn answers(&self, node: i32) -> bool {
        // A lone broker may call itself by a name that leads to it only from elsewhere.
        let address = self.nodes.get(&node).filter(|_| self.nodes.len() > 1);
        self.check_there(address.unwrap_or(&self.seed)).is_ok()
    }
}

/// 128 bits as this crate writes them, where Kafka has them in base64. What is none of that stays as it is.
fn in_hex(id: &str) -> String {
    let bits = URL_SAFE_NO_PAD.decode(id).ok().and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
    bits.map_or_else(|| id.into(), |bits| format!("{:032x}", u128::from_be_bytes(bits)))
}
