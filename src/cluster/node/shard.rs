//! What a node keeps for each shard, beside the engine's replica.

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
    /// What is proposed here goes through, but while the leader hands over.
    pub(crate) gate: RwLock<()>,
    /// What others last said of it, while the replica here may not be told.
    pub(crate) heard: Mutex<Option<Outline>>,
    /// When a leader with a majority last spoke to the replica here.
    pub(crate) led_at: Mutex<Option<Instant>>,
    /// When each of the others last answered it as their leader.
    pub(crate) answered_at: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// As of the last [census](crate::cluster::tasks::isr_monitor).
    pub(crate) in_sync: Mutex<Vec<NodeId>>,
    /// Of a leader's checkpoint.
    pub(crate) shipment: Mutex<Shipment>,
}

impl Shard {
    pub(crate) fn new(ledger: Arc<Ledger>) -> Self {
        let (gate, heard, led_at, answered_at, in_sync, shipment) = Default::default();
        Self { ledger, gate, heard, led_at, answered_at, in_sync, shipment }
    }
}
