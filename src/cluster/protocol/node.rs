//! What nodes ask each other, in postcard: as in [`command`](crate::cluster::raft::command), variants and fields are
//! only ever added at the end.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::broker::group::member::JoinSpec;
use crate::broker::group::remote::admin_messages::Inquiry;
use crate::broker::group::remote::member_messages::{Arrival, Call};
use crate::cluster::protocol::client::Visit;
use crate::cluster::protocol::snapshot_chunk::Piece;
use crate::cluster::raft::command::{Command, Decided, Item, RawPlace};
use crate::cluster::raft::{LogId, NodeId, ShardId, Types, Vote};
use crate::common::types::Offset;

/// How long one try of having something decided may take, before the leader is looked for anew.
pub(crate) const TRY: Duration = Duration::from_secs(2);

/// How long one try may take that carries so many bytes. A node that is gone is noticed sooner, by its silence.
pub(crate) const fn try_with(bytes: usize) -> Duration {
    /// 2 Mbit/s.
    const BYTES_A_MILLISECOND: u64 = 256;
    TRY.saturating_add(Duration::from_millis(bytes as u64 / BYTES_A_MILLISECOND))
}

/// The same where it may be a frame full of batches.
pub(crate) const HAUL: Duration = try_with(8 << 20);

/// One node's question to another. What it answers stands beside it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// openraft's own, which answers itself.
    Append {
        replica: Replica,
        request: AppendEntriesRequest<Types>,
        /// Most voters answer the leader.
        has_majority: bool,
    },
    Vote(Replica, VoteRequest<NodeId>),
    /// How far a shard was, for a replica that is further behind than the log goes back. `Installed`.
    Install {
        replica: Replica,
        vote: Vote,
        piece: Piece,
        from: String,
    },
    /// Has the leader of a shard decide. [`Proposed`].
    Propose(ShardId, Command),
    /// Batches of a partition, from an offset on, up to another. `Result<Vec<Batch>, Fault>`.
    Fetch {
        place: RawPlace,
        from: Offset,
        until: Offset,
        /// The topic was made by this entry of the first shard.
        after: u64,
    },
    /// Who are you? `Greeting`.
    Hail(Greeting),
    /// A cluster is founded, by these, with their names and addresses, and this is your place in it. `Result<(), Fault>`.
    Found {
        charter: Charter,
        founders: Vec<(String, String)>,
    },
    /// Let me in. `Result<Charter, Fault>`.
    Join {
        name: String,
        address: String,
        /// Drawn once: who asks again is the same node, and not the next under its name.
        attempt: u64,
    },
    /// Has the cluster's first shard decide something on its members, by way of any member. `Result<u64, Fault>`.
    Decide(Item),
    /// Makes a consumer a member of a group, under a number that it has drawn. `Result<u64, Refused>`.
    Sit {
        seat: u64,
        group: String,
        spec: JoinSpec,
        arrival: Arrival,
    },
    /// What that has to say. Where there is nothing to tell, the answer may take so many milliseconds.
    /// `Result<Answer, Refused>`.
    Call {
        seat: u64,
        call: Call,
        hold_ms: u32,
    },
    /// It leaves. `()`.
    Rise(u64),
    /// Lead a shard, whose log goes up to `last`: its leader hands over. `Result<(), Fault>`.
    Lead {
        shard: ShardId,
        last: Option<u64>,
    },
    /// Heed no leader before this one, which is about to be elected. `()`.
    LetGo(Replica, Vote),
    /// Was this node a member, and is it none any more? `bool`.
    HasLeft(NodeId),
    /// From a program that is no member.
    Visit(Visit),
    /// Look into something, as the one who coordinates the groups. `Result<Findings, Refused>`.
    Inquire(Inquiry),
    /// What was the last that a shard has decided by now? Most nodes are asked. `Result<u64, Fault>`.
    Last(ShardId),
    /// How is this replica? `Option<Outline>`, with offsets.
    Outline(Replica),
    /// How does a named producer stand in a partition? Its leader says. `Result<Result<Standing, i16>, Fault>`.
    Standing {
        place: RawPlace,
        ids: Vec<i64>,
        epoch: i16,
    },
    /// As `Fetch`, for a repair: refused where the log begins behind `from`, which would look like a gap of compaction's.
    Refetch {
        place: RawPlace,
        from: Offset,
        until: Offset,
    },
    /// How far is the member with this id and name? Who asks is at `from`. [`Applied`], followed by
    /// [`FEATURE_LEVEL`]. The first release does not send the level, and ignores it.
    Applied {
        node: NodeId,
        name: String,
        from: String,
    },
}

impl Request {
    /// Whether a program may ask that which is no member (V-1).
    pub(crate) fn is_for_visitors(&self) -> bool {
        matches!(self, Self::Visit(_) | Self::Sit { .. } | Self::Call { .. } | Self::Rise(_))
    }
}

/// A shard's replica on a node. Another node may have come to an address since, with an empty log: it must not answer for
/// the one that was there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) shard: ShardId,
    pub(crate) node: NodeId,
}

/// A shard as one node's replica knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Outline {
    /// Who says so.
    pub(crate) node: NodeId,
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: u64,
    pub(crate) voters: Vec<NodeId>,
    pub(crate) learners: Vec<NodeId>,
    /// No change of those is under way.
    pub(crate) is_settled: bool,
    pub(crate) applied: Option<LogId>,
    /// The node serves the shard's records, and lacks none up to there.
    pub(crate) is_complete: bool,
    /// From where to where its partitions go, if that was asked for.
    pub(crate) offsets: Vec<(RawPlace, Range<Offset>)>,
}

impl Outline {
    /// Whether a node has a replica.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    /// Whether it is decided that a node has none.
    pub(crate) fn has_let_go(&self, node: NodeId) -> bool {
        self.is_settled && !self.has(node)
    }

    /// Whether it is the leader who says so.
    pub(crate) fn is_leaders(&self) -> bool {
        self.leader == Some(self.node)
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }
}

/// What a node says of itself before it belongs to anything.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) name: String,
    pub(crate) address: String,
    /// With how many others it waits to found a cluster.
    pub(crate) expect: u32,
    /// The cluster that it belongs to.
    pub(crate) cluster: Option<u128>,
    pub(crate) node: NodeId,
    /// It can lead: it is there to stay, and its disk has room.
    pub(crate) is_fit: bool,
    /// It has given a vote, or has heard of somebody who was elected.
    pub(crate) has_voted: bool,
}

/// A cluster's first facts, and the place in it of whoever gets this.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Charter {
    pub(crate) cluster: u128,
    pub(crate) shards: u32,
    pub(crate) node: NodeId,
}

/// A batch as it lies in a partition's log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) base: Offset,
    pub(crate) end: Offset,
    pub(crate) max_timestamp: i64,
    pub(crate) bytes: Bytes,
}

impl Batch {
    /// Says that nothing is left before an offset.
    pub(crate) fn none_before(offset: Offset) -> Self {
        Self { base: offset, end: offset, max_timestamp: 0, bytes: Bytes::new() }
    }
}

/// Why a node does not do what it was asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Fault {
    #[error("it does not lead the shard")]
    NotLeader(Option<NodeId>),
    #[error("it is not ready")]
    NotReady,
    #[error("{0}")]
    Refused(String),
}

/// What comes of a piece of a checkpoint: nothing before the last.
pub(crate) type Installed = Result<Option<SnapshotResponse<NodeId>>, String>;

/// The last entry that a node has done, in each shard that it serves.
pub(crate) type Applied = BTreeMap<ShardId, u64>;

/// What this release can apply beyond the first one, which has level 0. Level 1: `max.compaction.lag.ms` and the
/// timestamp limits.
pub(crate) const FEATURE_LEVEL: u32 = 1;

/// What a proposal comes to, and in which entry.
pub(crate) type Proposed = Result<(LogId, Decided), Fault>;

pub(crate) fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(message).expect("memory takes whatever there is to say")
}

/// Reads a message; `None` if it is none of this release.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
