//! Node-to-node messages. They are encoded with postcard, so variants and fields may only be added at the end, as in
//! [`command`](crate::cluster::raft::command).

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::admin::queues::local::AuthorizedCommand;
use crate::broker::group::member::JoinSpec;
use crate::broker::group::remote::admin_messages::GroupAdminRequest;
use crate::broker::group::remote::member_messages::{HeartbeatRequest, JoinKind};
use crate::cluster::protocol::client::ClientRequest;
use crate::cluster::protocol::recovery::RecoveryRequest;
use crate::cluster::protocol::snapshot_chunk::SnapshotChunk;
use crate::cluster::raft::command::{ApplyResult, Command, Item, RawPartitionKey};
use crate::cluster::raft::placement::Profile;
use crate::cluster::raft::shared_bytes::encode_into;
use crate::cluster::raft::{LogId, NodeId, ShardId, Types, Vote};
use crate::common::shard_layout::Layout;
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::kafka::share::messages::QueueRequest;

/// The timeout of one RPC attempt, after which the caller looks up the leader again.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the timeout of one RPC attempt that transfers `bytes` bytes. It can be generous, because the connection's
/// keepalive frames detect a dead node sooner.
pub(crate) const fn attempt_timeout(bytes: usize) -> Duration {
    /// The slowest supported transfer rate, 2 Mbit/s.
    const BYTES_A_MILLISECOND: u64 = 256;
    ATTEMPT_TIMEOUT.saturating_add(Duration::from_millis(bytes as u64 / BYTES_A_MILLISECOND))
}

/// The timeout of one RPC attempt that may transfer a full 8 MiB frame.
pub(crate) const BULK_TIMEOUT: Duration = attempt_timeout(8 << 20);

/// The refusal of a request that a node does not know.
pub(crate) const UNKNOWN_REQUEST: &str = "cannot decode the request; the sender may run an incompatible release";

/// An RPC request to a node. Each variant's comment names its response type.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Raft's AppendEntries. The response is openraft's result type, as it is for `Vote`.
    Append {
        replica: Replica,
        request: AppendEntriesRequest<Types>,
        /// True if the leader is in contact with a quorum.
        has_majority: bool,
    },
    Vote(Replica, VoteRequest<NodeId>),
    /// One chunk of a Raft snapshot, for a replica that needs entries the leader has purged. Response: `Installed`.
    Install {
        replica: Replica,
        vote: Vote,
        piece: SnapshotChunk,
        from: String,
    },
    /// Asks a shard's leader to commit a command. Response: [`Proposed`].
    Propose(ShardId, Command),
    /// Fetches a partition's batches in the offset range `from..until`. Response: `Result<Vec<Batch>, Fault>`.
    Fetch {
        place: RawPartitionKey,
        from: Offset,
        until: Offset,
        /// An index in the metadata Raft log by which the topic had been created. If the responder has applied that
        /// index and does not know the topic, the topic has been deleted.
        after: u64,
    },
    /// Asks a node for its name, cluster ID and state, and carries the same information about the sender. Response:
    /// `NodeInfo`, followed by a [`PeerReport`].
    Probe(NodeInfo),
    /// The form of `BootstrapWithLayout` that the previous release sends for a single shard.
    Bootstrap {
        charter: PlainBootstrapConfig,
        initial_members: Vec<(String, String)>,
    },
    /// Sent by a node below feature level 3 that wants to join. It is refused.
    Join,
    /// Asks any member to commit a change to the cluster's member list through the metadata shard (shard 0). Response:
    /// `Result<u64, Fault>`.
    CommitMetadata(Item),
    /// Joins a consumer to a group, under a session ID that the consumer generated. Response:
    /// `Result<u64, CoordinatorError>`, with the member ID.
    OpenSession {
        session_id: u64,
        group: String,
        spec: JoinSpec,
        arrival: JoinKind,
    },
    /// A consumer group member's heartbeat. If there is nothing new, the coordinator may wait `hold_ms` before it
    /// responds. Response: `Result<HeartbeatResponse, CoordinatorError>`.
    Heartbeat {
        session_id: u64,
        call: HeartbeatRequest,
        hold_ms: u32,
    },
    /// Closes a member session, so that the member leaves its group. Response: `()`.
    CloseSession(u64),
    /// Asks the target of a leadership transfer to campaign once its log reaches `last`. Response: `Result<(), Fault>`.
    TransferLeadership {
        shard: ShardId,
        last: Option<u64>,
    },
    /// Asks a voter to release its current leader's lease, so that it can vote at once for the target of a leadership
    /// transfer. The `Vote` identifies that target and its term. Response: `()`.
    ReleaseLeader(Replica, Vote),
    /// Asks whether a node has been removed from the cluster. Response: `bool`.
    HasLeft(NodeId),
    /// A request from a backup, or from a member that has no replica of a partition.
    Client(ClientRequest),
    /// An admin request for the group coordinator. Response: `Result<GroupAdminResponse, CoordinatorError>`.
    GroupAdmin(GroupAdminRequest),
    /// Asks a shard's leader for its read index, confirmed by a quorum. Response: `Result<u64, Fault>`.
    ReadIndex(ShardId),
    /// Asks for a replica's view of its shard, including partition offsets. Response: `Option<ShardInfo>`.
    DescribeShard(Replica),
    /// Asks a partition's leader for a named producer's state. Response: `Result<Result<ProducerEntry, i16>, Fault>`.
    ProducerState {
        place: RawPartitionKey,
        ids: Vec<i64>,
        epoch: i16,
    },
    /// Fetches batches to repair a corrupt segment. Unlike `Fetch`, this request fails if the responder's log starts
    /// after `from`, because the caller would mistake the missing records for a gap left by compaction.
    Refetch {
        place: RawPartitionKey,
        from: Offset,
        until: Offset,
    },
    /// Asks the member with this ID and name for its applied index in each shard, to determine the in-sync replicas.
    /// `from` is the sender's address. Response: [`Applied`], followed by the feature level, a [`StorageReport`] and a
    /// [`NodeReport`].
    Applied {
        node: NodeId,
        name: String,
        from: String,
    },
    /// Asks whether a replica would vote for a candidate whose log ends at this entry. Response:
    /// `Result<PreVoteResponse, Fault>`.
    PreVote(Replica, Option<LogId>),
    /// Asks a node to create the partitions for an `Item::Create` that is about to be proposed. Response: `()`, which
    /// the caller only waits for.
    PrepareTopic(Item),
    /// Runs an operation of a share consumer on the node that has its queue open. Response:
    /// `Result<QueueResponse, Fault>`.
    Queue(QueueRequest),
    /// It is refused. The previous release sends it only to describe a queue, just after its start.
    QueueAdmin,
    /// Asks for the deletions that a node with a full disk can carry out early. `after` is an index in the metadata Raft
    /// log by which the sender's topics had been created. Response: `Result<Deletions, Fault>`.
    Deletions {
        after: u64,
    },
    /// A request of a node that recovers from a lost quorum.
    Recovery(RecoveryRequest),
    /// Assigns a cluster ID and node ID to one of a new cluster's initial members, and lists the names and addresses of
    /// all of them. Response: `Result<(), Fault>`.
    BootstrapWithLayout {
        config: BootstrapConfig,
        initial_members: Vec<(String, String)>,
    },
    /// Sent by a node of feature level 3 that wants to join. It is refused.
    JoinWithLayout,
    /// Asks for changes in the shards that a node leads, and waits up to a second for one. Response:
    /// `Result<ShardChanges, Fault>`.
    WatchShards(Watch),
    /// Runs an operator's command on the node that has the queue open, and charges the quota of `principal`, which is empty for
    /// the application. Response: `Result<Result<QueueReply, CallError>, Fault>`.
    QueueAdminFor {
        queue: String,
        command: AuthorizedCommand,
        principal: String,
    },
    /// Asks to join the cluster, for a node with this feature level. Response: `Result<BootstrapConfig, Fault>`.
    JoinWithLevel {
        name: String,
        address: String,
        /// A random ID that stays the same across retries. It distinguishes a retry from a new node with the same name.
        attempt: u64,
        level: u32,
    },
    /// Waits until the node has applied this index of the metadata shard. Response: `()`.
    AwaitApplied(u64),
    /// Asks a partition's leader for its log end offset, confirmed by a quorum. Response: `Result<Offset, Fault>`.
    LogEnd(RawPartitionKey),
}

/// A long poll for changes in the shards that a node leads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Watch {
    pub(crate) node: NodeId,
    /// The `version` of the last response, or `None` to get everything at once.
    pub(crate) seen: Option<(u64, u64)>,
    /// The shards in which the caller has no interest, because it has replicas of them.
    pub(crate) except: Vec<ShardId>,
}

/// The response to a [`Watch`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ShardChanges {
    /// The responder's incarnation, and a counter of its changes.
    pub(crate) version: (u64, u64),
    /// The shards that have changed, with the offsets that have. One without a leader is no longer led there.
    pub(crate) shards: Vec<(ShardId, ShardInfo)>,
}

/// What a node adds to its response to `Request::Applied`, mostly for placement.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StorageReport {
    pub(crate) profile: Profile,
    /// The shards other than the metadata shard whose records the node has not discarded.
    pub(crate) held: Vec<ShardId>,
    /// The node's release.
    pub(crate) version: String,
}

/// What a node adds to its response to `Request::Applied`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    pub(crate) node: NodeId,
    /// The number of the node's starts.
    pub(crate) incarnation: u64,
    /// The time by the node's clock, in milliseconds since the Unix epoch.
    pub(crate) now: i64,
    /// The bytes that the node may still store, if it knows.
    pub(crate) free_bytes: Option<u64>,
    /// The size of each shard's files on the node.
    pub(crate) shard_bytes: SortedMap<ShardId, u64>,
    /// The problems that only this node can see, as sentences.
    pub(crate) warnings: Vec<String>,
}

impl Request {
    /// Returns the replica whose Raft state the request would change.
    pub(crate) fn replica(&self) -> Option<Replica> {
        match self {
            Self::Append { replica, .. } | Self::Vote(replica, _) | Self::Install { replica, .. } => Some(*replica),
            _ => None,
        }
    }
}

/// The replica that a request is addressed to. It includes the node ID because a new node with an empty log may have
/// taken over the address, and must not respond in place of the old one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Replica {
    pub(crate) shard: ShardId,
    pub(crate) node: NodeId,
}

/// A voter's response to `Request::PreVote`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PreVoteResponse {
    pub(crate) is_granted: bool,
    /// The voter's current vote, which the request does not change.
    pub(crate) vote: Vote,
}

/// The leader, members and progress of a shard, as seen by one replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ShardInfo {
    /// The ID of the node whose view of the shard this is.
    pub(crate) node: NodeId,
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: u64,
    pub(crate) voters: Vec<NodeId>,
    pub(crate) learners: Vec<NodeId>,
    /// True if no membership change is in progress.
    pub(crate) is_settled: bool,
    pub(crate) applied: Option<LogId>,
    /// True if the reporting node serves the shard's records and has all of them up to `applied`.
    pub(crate) is_complete: bool,
    /// The offset range of each partition. Filled only in responses.
    pub(crate) offsets: Vec<(RawPartitionKey, Range<Offset>)>,
}

impl ShardInfo {
    /// Returns whether `node` is a voter or learner of the shard.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    /// Returns whether the shard's committed membership excludes `node`, with no change in progress.
    pub(crate) fn has_removed(&self, node: NodeId) -> bool {
        self.is_settled && !self.has(node)
    }

    /// Returns whether the reporting node is the shard's leader.
    pub(crate) fn is_from_leader(&self) -> bool {
        self.leader == Some(self.node)
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }
}

/// A node's description of itself, exchanged during bootstrap and before a leadership transfer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct NodeInfo {
    pub(crate) name: String,
    pub(crate) address: String,
    /// The node's `bootstrap_expect` setting: the number of initial members.
    pub(crate) expect: u32,
    /// The ID of the node's cluster. `None` until the node belongs to a cluster that has completed bootstrap.
    pub(crate) cluster: Option<u128>,
    pub(crate) node: NodeId,
    /// True if the node can be a leader: it has not failed, is not leaving, and has free disk space.
    pub(crate) can_lead: bool,
    /// True if the node has cast a vote or learned of an elected leader.
    pub(crate) has_voted: bool,
}

/// What a node adds to its response to `Request::Probe`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PeerReport {
    pub(crate) condition: Condition,
    /// The other nodes that it reaches, with their addresses.
    pub(crate) addresses: Vec<(NodeId, String)>,
}

/// Whether a running node can store what the cluster commits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Condition {
    Healthy,
    /// The node's disk is full.
    Full,
    /// The node has failed or left, or lacks file descriptors or address space.
    Stalled,
}

/// A node's response to `Request::Deletions`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Deletions {
    /// The items that may free space, and for whose result the node is waiting.
    pub(crate) pending: Vec<Item>,
    /// The IDs of all topics, or `None` if the node has not applied the requested index.
    pub(crate) topics: Option<Vec<u128>>,
}

/// The cluster ID, shards and node ID that a node receives when it bootstraps or joins.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct BootstrapConfig {
    pub(crate) cluster: u128,
    pub(crate) layout: Layout,
    pub(crate) node: NodeId,
}

/// A [`BootstrapConfig`] with a [plain](Layout::plain) layout.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PlainBootstrapConfig {
    pub(crate) cluster: u128,
    pub(crate) shards: u32,
    pub(crate) node: NodeId,
}

/// A record batch in its stored format, with its offset range.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) base: Offset,
    pub(crate) end: Offset,
    pub(crate) max_timestamp: i64,
    pub(crate) bytes: Bytes,
}

impl Batch {
    /// Returns an empty batch at `offset`. In a fetch response it tells the requester that the requested range has no
    /// more records before `offset`.
    pub(crate) fn none_before(offset: Offset) -> Self {
        Self { base: offset, end: offset, max_timestamp: 0, bytes: Bytes::new() }
    }
}

/// The reason why a node did not carry out a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Fault {
    #[error("the node is not the leader of the shard")]
    NotLeader(Option<NodeId>),
    #[error("the node is not ready")]
    NotReady,
    #[error("{0}")]
    Refused(String),
}

/// A follower's response to one chunk of a Raft snapshot. It is `Ok(None)` for every chunk but the last, whose response
/// is the result of installing the snapshot.
pub(crate) type Installed = Result<Option<SnapshotResponse<NodeId>>, String>;

/// The applied index of each shard that a node serves.
pub(crate) type Applied = SortedMap<ShardId, u64>;

/// A Raft leader's response to a proposed command: the log ID of the committed entry, and the result of each operation
/// in the command.
pub(crate) type Proposed = Result<(LogId, ApplyResult), Fault>;

pub(crate) fn encode(message: &impl Serialize) -> Vec<u8> {
    encode_into(message, Vec::new()).expect("encoding a message into a Vec cannot fail")
}

/// Decodes a message. Returns `None` if the bytes are not a valid `T` .
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
