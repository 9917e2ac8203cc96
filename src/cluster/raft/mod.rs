//! The engine under the cluster: openraft, with our log under it and our partitions on top.
//!
//! A **shard** is one group of replicas that decide together. Each decision is an [entry](command::Command) in the
//! shard's log, which lies in the node's [`Wal`](wal::Wal) with those of the other shards; once most have it on the disk
//! it is [done](state_machine::Machine) by each. No type of openraft is known outside of `network`.

pub(crate) mod runtime;
pub(crate) mod disk_full;
pub(crate) mod applied_index;
pub(crate) mod placement;
pub(crate) mod command;
pub(crate) mod wal;
pub(crate) mod log_store;
pub(crate) mod snapshot;
pub(crate) mod catalog;
pub(crate) mod state_machine;
#[cfg(test)]
mod tests;

use openraft::BasicNode;

use crate::cluster::raft::command::{Command, Decided};
use crate::cluster::raft::runtime::Runtime;
use crate::cluster::raft::snapshot::Checkpoint;

/// One of the groups that decide, counted from 0. The first also keeps the lists of topics and members.
pub(crate) type ShardId = u32;

/// A node of the cluster. No other node ever has the same.
pub(crate) type NodeId = u64;

openraft::declare_raft_types!(
    /// What openraft is to work with.
    pub(crate) Types:
        D = Command,
        R = Decided,
        NodeId = NodeId,
        Node = BasicNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = Checkpoint,
        AsyncRuntime = Runtime,
);

pub(crate) type Raft = openraft::Raft<Types>;
pub(crate) type Entry = openraft::Entry<Types>;
pub(crate) type LogId = openraft::LogId<NodeId>;
pub(crate) type Vote = openraft::Vote<NodeId>;
pub(crate) type Membership = openraft::StoredMembership<NodeId, BasicNode>;
pub(crate) type StorageError = openraft::StorageError<NodeId>;
