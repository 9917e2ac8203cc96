//! The Raft layer: openraft, with Headwater's log as its storage and the partitions as its state machine.
//!
//! A **shard** is one Raft group. Its [commands](command::Command) are stored in the node's [`Wal`](wal::Wal), which
//! all shards share. Once a quorum has fsynced a command, each replica's [state machine](state_machine::StateMachine)
//! applies it. No openraft type is used outside `cluster`.
//!
//! - `wal` and `log_store`: the shared log, and openraft's per-shard view of it.
//! - `stager`: writes large batches to their partitions instead of that log.
//! - `command`, `state_machine` and `snapshot`: the entries, how they are applied, and the resulting state.
//! - `catalog` and `placement`: the topic list and replica assignment, which the metadata shard holds.
//! - `runtime`, `applied_index` and `shared_bytes`: a seedable runtime, an awaitable index, and encoding without copies.
//! - `shortage`: retries while there is no disk space, file descriptor or address space.

pub(crate) mod runtime;
pub(crate) mod shortage;
pub(crate) mod applied_index;
pub(crate) mod shared_bytes;
pub(crate) mod placement;
pub(crate) mod command;
mod record_ages;
pub(crate) mod wal;
pub(crate) mod snapshot;
mod alteration;
pub(crate) mod catalog;
pub(crate) mod state_machine;
pub(crate) mod stager;
pub(crate) mod log_store;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use openraft::BasicNode;

use crate::cluster::raft::command::{ApplyResult, Command};
use crate::cluster::raft::runtime::Runtime;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::common::sorted::SortedSet;

/// The number of a shard (Raft group), from 0. Shard 0, the metadata shard, also holds the topic and member lists.
pub(crate) type ShardId = u32;

/// The ID of a cluster node. IDs are never reused.
pub(crate) type NodeId = u64;

/// An ID that no node has. It stands for the author of entries and votes that no node has to answer for.
pub(crate) const NO_NODE: NodeId = 0;

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub(crate) Types:
        D = Command,
        R = ApplyResult,
        NodeId = NodeId,
        Node = BasicNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = ShardSnapshot,
        AsyncRuntime = Runtime,
);

pub(crate) type Raft = openraft::Raft<Types>;
pub(crate) type Entry = openraft::Entry<Types>;
pub(crate) type LogId = openraft::LogId<NodeId>;
pub(crate) type Vote = openraft::Vote<NodeId>;
pub(crate) type Membership = openraft::StoredMembership<NodeId, BasicNode>;
pub(crate) type StorageError = openraft::StorageError<NodeId>;

/// Returns a membership in which each of these nodes, given by ID and address, is a voter.
pub(crate) fn with_voters<'a>(
    nodes: impl IntoIterator<Item = (NodeId, &'a String)>,
) -> openraft::Membership<NodeId, BasicNode> {
    let nodes = BTreeMap::from_iter(nodes.into_iter().map(|(id, address)| (id, BasicNode::new(address))));
    openraft::Membership::new(vec![nodes.keys().copied().collect()], nodes)
}

/// Returns the sets of voters in each of which a quorum needs a majority. There are two during a membership change.
pub(crate) fn quorums_of(membership: &openraft::Membership<NodeId, BasicNode>) -> Vec<SortedSet<NodeId>> {
    membership.get_joint_config().iter().map(|voters| voters.iter().copied().collect()).collect()
}
