//! What a program asks of a cluster that uses it and is no member: a **visitor**. In postcard, as in
//! [`request`](crate::cluster::protocol::node).
//!
//! - V-1: a visitor says so when it connects, and is answered nothing but this and what members of groups say. So it has no
//!   vote, no place and no replica, nobody waits for it, and it changes nothing about the members.
//! - V-2: what it has decided are appends and changes of topics, none of them the cluster's own. The time of a decision is
//!   that of the node that passes it on.
//! - V-3: what it asks for again, since an answer was lost, is done once.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::raft::command::{Item, RawPlace, place};
use crate::cluster::raft::placement::shard_of;
use crate::cluster::raft::snapshot::Listed;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::config::Start;
use crate::common::types::{Offset, TopicId, is_internal};

/// The most items of one command: what came of them is remembered.
pub(crate) const ITEMS_MAX: usize = 1000;

/// A question. What it is answered stands beside it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Visit {
    /// What is there, once the node has done everything in the first shard up to `after`? Where that is what was seen
    /// before, the answer may take so many milliseconds. `Option<View>`: none from a node that has no cluster yet, or is
    /// behind.
    Look { seen: Option<Seen>, after: u64, hold_ms: u32 },
    /// Has a shard decide something that counts on the topics as they were at `after`.
    /// [`Proposed`](crate::cluster::protocol::node::Proposed).
    Propose { shard: ShardId, visitor: NodeId, number: u64, after: u64, items: Vec<Item> },
    /// Batches from an offset on, of so many bytes, or one that is larger. Where there are none yet, the answer may take
    /// so many milliseconds. `Portion`.
    Read { place: RawPlace, from: Offset, bytes: u32, hold_ms: u32 },
    /// Which offset is that now? `Result<Told<Offset>, Fault>`.
    Find(RawPlace, Start),
    /// When was the first record from there on created? `Result<Told<Option<Timestamp>>, Fault>`.
    TimeOfNext(RawPlace, Offset),
    /// How is the cluster? `ClusterStatus`.
    Status,
}

/// Topics as a node had them at some time since its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) version: u64,
}

/// A cluster, as one node knows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) cluster: u128,
    pub(crate) seen: Seen,
    /// How far the node was in the first shard.
    pub(crate) applied: u64,
    /// Where the members are reached.
    pub(crate) members: Vec<(NodeId, String)>,
    /// By shard.
    pub(crate) leaders: Vec<Option<NodeId>>,
    /// Unless they are those that were seen.
    pub(crate) topics: Option<Vec<Listed>>,
}

/// What is next in a partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Portion {
    /// Batches as they lie there, up to `next`.
    Some { log: Range<Offset>, next: Offset, batches: Vec<Bytes> },
    /// The log does not have the offset, and nobody else has it.
    OutOfRange(Range<Offset>),
    /// This node does not have it yet, or not whole: others may.
    Elsewhere,
}

impl Item {
    /// Whether a visitor may have it decided (V-2), and by which of so many shards. `is_own` says which topics are the
    /// cluster's.
    pub(crate) fn shard_for_visitors(&self, shards: usize, is_own: impl Fn(TopicId) -> bool) -> Option<ShardId> {
        match self {
            Self::Append { place: at, .. } | Self::Trim { place: at, .. } => {
                let at = place(*at);
                // Those with other names are the cluster's own.
                (!is_own(at.0)).then(|| shard_of("", at, shards))
            }
            Self::Alter { id, .. } | Self::Delete { id, .. } => (!is_own(TopicId(*id))).then_some(0),
            Self::Create { name, .. } => (!is_internal(name)).then_some(0),
            // Its parcels are looked at with all other batches.
            Self::Atomic { expected: None, .. } => Some(0),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_visitor_has_nothing_decided_about_members_nor_in_another_shard_than_the_partitions() {
        let append =
            |topic| Item::Append { place: (topic, 1), expected: None, count: 1, max_timestamp: 0, batch: Bytes::new() };
        let shard = |item: &Item| item.shard_for_visitors(4, |topic| topic == TopicId(9));
        assert_eq!((shard(&append(5)), shard(&append(9))), (Some(2), None));
        assert_eq!(shard(&Item::Delete { name: "orders".into(), id: 5 }), Some(0));
        assert_eq!(shard(&Item::Create { name: "__groups".into(), id: 5, config: Vec::new() }), None);
        let (name, address) = ("a".to_owned(), "127.0.0.1:1".to_owned());
        for item in [
            Item::RaiseEpoch { place: (5, 1), producer_id: 7, epoch: 1 },
            Item::Found { members: vec![(name.clone(), address.clone())] },
            Item::Enrol { name: name.clone(), address: address.clone(), attempt: 1 },
            Item::Come { node: 1 },
            Item::Dismiss { node: 1 },
            Item::Forget { node: 1 },
            Item::Announce { node: 1, address: address.clone(), clients: None },
            Item::Remain { node: 1, name, address },
        ] {
            assert_eq!(shard(&item), None, "{item:?}");
        }
    }
}
