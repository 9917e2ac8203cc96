//! The nodes that clients know of: this one alone, or all of a cluster.
//!
//! What they are told of a cluster is as one node knows it, and may be old. Whoever is sent to a node that leads no more
//! hears so from that one, and asks again.

use std::fmt;
use std::sync::Arc;

use crate::broker::extensions::Attached;
use crate::broker::partition::replication::Place;
use crate::common::error::Result;

/// The id of a node that is alone.
pub(crate) const NODE_ID: i32 = 0;
/// The shard whose leader coordinates groups and transactions; for clients it is the controller, too.
pub(crate) const FIRST_SHARD: u32 = 0;

/// The cluster that a broker is part of, as far as its clients are to know of it.
pub(crate) trait Nodes: Send + Sync + fmt::Debug {
    /// This node's place; `None` while it has none.
    fn seat(&self) -> Option<Seat>;
    /// The members that clients can reach, by their ids.
    fn all(&self) -> Vec<Node>;
    /// How many nodes have a partition, where there are as many.
    fn replication_factor(&self) -> u32;
    /// Which shard decides on a partition of a topic that is not the broker's own.
    fn shard_of(&self, place: Place) -> u32;
    /// Who leads a shard, and who has it.
    fn leadership(&self, shard: u32) -> Leadership;
    /// The epoch in which this node leads a shard, if it does, and has done everything that was decided before: so
    /// nobody who comes from the last leader finds less than there.
    fn leads(&self, shard: u32) -> Option<i32>;
    /// Has clients be told everywhere that they reach this node there; without a host, where its peers reach it.
    fn announce(&self, host: Option<String>, port: u16);
    /// Has a member leave for good, which may be gone already; false if it is none, or the last that stays.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::common::error::Error::Timeout) without a majority.
    fn dismiss(&self, node: i32) -> Result<bool>;
}

/// A node's place in a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Seat {
    pub(crate) cluster: u128,
    pub(crate) node: i32,
}

/// A node that clients can reach.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Node {
    pub(crate) id: i32,
    /// What it calls itself in the cluster, if it has said so.
    pub(crate) name: Option<String>,
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// Who leads a partition, and who has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Leadership {
    /// `None` while one is being elected.
    pub(crate) leader: Option<i32>,
    /// Of that leader.
    pub(crate) epoch: i32,
    pub(crate) replicas: Vec<i32>,
    /// Those of them that are up and not behind.
    pub(crate) in_sync: Vec<i32>,
}

/// What is attached to a broker that is a node of a cluster, for its ports to find.
pub(crate) struct Membership(pub(crate) Arc<dyn Nodes>);

impl Attached for Membership {
    /// Nothing runs for it.
    fn end(&self) {}

    fn wait_ended(&self) {}
}
