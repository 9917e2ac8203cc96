//! Lets an operator's lists and descriptions answer during an outage.
//!
//! The calls of an application wait for an election or a coordinator, for up to the request timeout. A *view*, such as
//! `queues describe` or a web page, is needed most while that wait is in vain. It therefore waits for other nodes only while
//! this node has its [lease](crate::broker::topic::knowledge::Knowledge::lease), and otherwise shows what this node has, with
//! a warning. A broker that is not a node has everything, so nothing here affects it.

use std::sync::{Arc, OnceLock, Weak};
#[cfg(feature = "queues")]
use std::time::Duration;

#[cfg(feature = "queues")]
use crate::broker::Broker;
#[cfg(feature = "listener")]
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
#[cfg(feature = "queues")]
use crate::common::error::Error;
#[cfg(feature = "listener")]
use crate::common::error::Result;
use crate::common::shard_layout::ShardKey;
#[cfg(feature = "queues")]
use crate::platform::runtime_thread;

/// The questions that a view asks other nodes. Each call blocks, for a few seconds at most.
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
pub(crate) trait PeerQueries: Send + Sync {
    /// Returns those of `shards` that only other nodes store, and whose leader does not respond or has no quorum.
    fn unreachable_shards(self: Arc<Self>, shards: Vec<ShardKey>) -> Vec<ShardKey>;

    /// Sends a request that changes nothing to the group coordinator. Gives up when this node loses its lease.
    #[cfg(feature = "listener")]
    fn ask_coordinator(self: Arc<Self>, request: GroupAdminRequest) -> Option<GroupAdminResponse>;

    /// Returns the name of the other node that says that it has `queue` open.
    #[cfg(feature = "listener")]
    fn locate_queue(self: Arc<Self>, queue: &str) -> Option<String>;

    /// Returns the name of this node.
    #[cfg(feature = "listener")]
    fn node_name(&self) -> String;
}

/// The broker's reference to its node. It is weak, because the node holds the broker.
#[derive(Default)]
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
struct Peers(OnceLock<Weak<dyn PeerQueries>>);

#[cfg(feature = "network")]
pub(crate) fn set_peers(broker: &Broker, peers: Weak<dyn PeerQueries>) {
    assert!(broker.extension(Peers::default).0.set(peers).is_ok(), "the peers were set twice");
}

/// Returns the access to the other nodes, unless `broker` is not a node, or this thread runs the tasks that would ask them.
#[cfg(feature = "queues")]
pub(crate) fn peers(broker: &Broker) -> Option<Arc<dyn PeerQueries>> {
    broker.extension(Peers::default).0.get().filter(|_| !runtime_thread::is_marked())?.upgrade()
}

/// Returns the [`unreachable_shards`](PeerQueries::unreachable_shards), in which a read would wait in vain.
#[cfg(feature = "queues")]
pub(crate) fn unreachable_shards(broker: &Broker, shards: impl IntoIterator<Item = ShardKey>) -> Vec<ShardKey> {
    peers(broker).map(|peers| peers.unreachable_shards(shards.into_iter().collect())).unwrap_or_default()
}

/// Returns the error of a read in one of the [`unreachable_shards`].
#[cfg(feature = "queues")]
pub(crate) fn no_leader(what: &'static str) -> Error {
    let way_out = "only other nodes store it, and its shard has no leader; see `headwater cluster health`";
    Error::Timeout { what, after: Duration::ZERO, way_out }
}

/// Returns whether `broker` is not a node, or has heard from a quorum of its cluster within the last second or so.
#[cfg(feature = "listener")]
pub(crate) fn has_quorum(broker: &Broker) -> bool {
    broker.registry().context().knowledge.lease().is_some()
}

/// Catches up with `shards`, so that a view may say that something does not exist.
///
/// # Errors
/// [`Error::Timeout`], at once if this node has no quorum.
#[cfg(feature = "listener")]
pub(crate) fn confirm_absence(broker: &Broker, shards: impl IntoIterator<Item = ShardKey>) -> Result<()> {
    if !has_quorum(broker) {
        let way_out = "this node reaches no quorum, so it cannot tell what it has missed; ask another node";
        return Err(Error::Timeout {
            what: "confirming that there is nothing to show",
            after: Duration::ZERO,
            way_out,
        });
    }
    broker.registry().context().knowledge.catch_up_if_connected(shards)
}

/// Sends a request that changes nothing to the group coordinator. Returns `None` if that does not answer in time for a view.
#[cfg(feature = "listener")]
pub(crate) fn ask_coordinator(broker: &Broker, request: GroupAdminRequest) -> Option<GroupAdminResponse> {
    match peers(broker) {
        Some(peers) => peers.ask_coordinator(request),
        None => broker.detached().send_group_admin(request).ok(),
    }
}
