//! The state that a node keeps for each shard, in addition to the openraft replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::cluster::protocol::node::Outline;
use crate::cluster::protocol::snapshot_chunk::Shipment;
use crate::cluster::raft::NodeId;
use crate::cluster::raft::state_machine::Ledger;
use crate::platform::sync::plain::Mutex;

/// One shard on one node. Each lock guards only its own field.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) ledger: Arc<Ledger>,
    /// Read-locked by each proposal, and write-locked to block proposals during a leadership transfer.
    pub(crate) gate: RwLock<()>,
    /// The shard info last reported by another node. Set while the local replica may receive no updates from the
    /// leader.
    pub(crate) heard: Mutex<Option<Outline>>,
    /// The time of the last message from a leader that had a quorum.
    pub(crate) led_at: Mutex<Option<Instant>>,
    /// The time at which each follower last acknowledged this node as its leader.
    pub(crate) answered_at: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// The in-sync replicas at the last [ISR check](crate::cluster::tasks::isr_monitor).
    pub(crate) in_sync: Mutex<Vec<NodeId>>,
    /// The chunks received so far of a snapshot from the leader.
    pub(crate) shipment: Mutex<Shipment>,
}

impl Shard {
    pub(crate) fn new(ledger: Arc<Ledger>) -> Self {
        let (gate, heard, led_at, answered_at, in_sync, shipment) = Default::default();
        Self { ledger, gate, heard, led_at, answered_at, in_sync, shipment }
    }
}
