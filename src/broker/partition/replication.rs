//! The interface between the broker and the cluster. A standalone broker applies a write directly; a cluster node
//! commits it through Raft first.
//!
//! Every replica receives the committed entries in the same order. After a restart, it also receives some that it has
//! already applied. [`Partition::apply`](crate::broker::partition::Partition::apply) and
//! [`Registry::apply`](crate::broker::topic::registry::Registry::apply) apply them and must be deterministic: they may
//! depend on the entry and on the state built from earlier entries, but never on a clock, a file size or a node's own
//! settings.
#![cfg_attr(not(feature = "network"), allow(dead_code, reason = "only a client or a node implements these hooks"))]

use std::fmt;
use std::sync::Arc;

use crate::broker::extensions::Extensions;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::offset_lookups::{Lookup, OffsetLookups};
use crate::broker::partition::producer_state::ids::ProducerIdAndEpoch;
use crate::broker::partition::producer_state::state::ProducerEntry;
use crate::common::config::{Acks, TopicConfig};
use crate::common::error::Result;
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::log::Log;
use crate::log::proxy::RemoteFetcher;
use crate::platform::time::Clock;

/// The destination of the writes and topic changes of a broker that is not standalone.
pub(crate) trait Replication: Send + Sync + fmt::Debug {
    /// Proposes a batch for the partition `place` to the Raft group of `shard`. If `expected` is given, the batch is
    /// appended only at that offset. Does not block: the result is delivered through `submission.completion`.
    fn submit(&self, shard: ShardKey, place: TopicIdPartition, expected: Option<Offset>, submission: AppendRequest);

    /// Proposes `parcels`, record batches for several partitions, as one entry to the metadata shard (Raft group 0).
    /// Does not block.
    ///
    /// Either all of the batches are appended or none is. If `expected` is given, the first batch must start at that
    /// offset. `completion` receives the result of the first batch.
    fn submit_atomic(&self, expected: Option<Offset>, parcels: Vec<PartitionBatch>, completion: Arc<Completion>);

    /// Proposes a command other than an append, such as a topic creation, to the Raft group of `shard`, and blocks until
    /// this node has applied it. Returns `false` if the command had no effect because a conflicting one was committed
    /// first.
    ///
    /// # Errors
    /// The errors of [`Registry::apply`](crate::broker::topic::registry::Registry::apply), or a timeout if a quorum
    /// does not commit the command.
    fn change(&self, shard: ShardKey, change: ControlCommand) -> Result<bool>;

    /// Returns what this broker needs to open `partition`, such as its state in the last Raft snapshot. `place`
    /// identifies the same partition by topic ID.
    fn replica(&self, partition: &TopicPartition, place: TopicIdPartition) -> Replica;
}

/// What a node knows about the releases that the members of its cluster run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) enum Releases {
    /// A member runs the previous release, or none has been asked yet.
    Mixed,
    /// Those that have responded run this release, but a member has been down since this node started.
    PartlyKnown,
    /// All run this release or a later one, so stored data may have its newest form.
    Current,
}

/// What a member of a cluster knows about it.
pub(crate) trait NodeHooks: Replication {
    /// Returns the Raft term in which this node became the coordinator of groups, committed offsets and producer names.
    /// Returns `None` if this node is not the coordinator.
    fn term(&self) -> Option<u64>;

    /// Returns whether this node believes that it leads the Raft group of `shard`.
    fn leads(&self, shard: ShardKey) -> bool;

    /// Returns whether every replica in the Raft group of `shard` was in sync with the leader when the node last checked.
    fn are_all_in_sync(&self, shard: ShardKey) -> bool;

    /// Returns the replica counts of the Raft group of `shard` as of the node's last check, or zeros if they are unknown.
    fn replica_counts(&self, shard: ShardKey) -> ReplicaCounts;

    /// Returns whether this node's disk was full at the last check. Its replicas then fall behind until space is freed.
    fn is_disk_full(&self) -> bool;

    /// Returns what this node knows about the releases of the members.
    fn releases(&self) -> Releases;

    /// Returns whether this node can reach a quorum. Without one, its proposals cannot be committed.
    fn has_majority(&self) -> bool;

    /// Returns whether this node has heard of no quorum of the metadata shard for longer than an election takes. Other
    /// nodes may then have taken over its queues.
    fn is_cut_off(&self) -> bool;

    /// Returns whether this node's tasks have not run for some seconds, as in a deadlock or just after a pause.
    fn is_stalled(&self) -> bool;

    /// Returns whether this node is a replica of `shard` that has lately been in contact with its quorum.
    fn reaches_quorum(&self, shard: ShardKey) -> bool;

    /// Returns whether this node knows a leader of the Raft group of `shard`. Blocks during an election and just after a start.
    fn finds_leader(&self, shard: ShardKey) -> bool;

    /// Returns the time that the clocks of a majority of the members have reached, which is `own` if this node's clock
    /// agrees. Returns `None` until they have reported. Blocks for a moment after this node's clock has jumped.
    fn deletion_time(&self, own: Timestamp) -> Option<Timestamp>;

    /// Returns an ID that places a new queue's state in a lightly loaded shard, given the IDs of the topics that exist.
    /// Returns `None` if the node has stopped. May block for a moment in a new cluster.
    fn spread_id(&self, topics: &SortedSet<TopicId>, random: u64) -> Option<TopicId>;

    /// Blocks until this node has applied all that the metadata shard had committed before the call.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::Error::Timeout) without a quorum.
    fn sync_metadata(&self) -> Result<()>;

    /// Asks a partition's leader for the offset after all committed records, which needs a quorum but no fsync. Blocks,
    /// and returns `None` if that leader does not confirm it.
    fn committed_end(&self, shard: ShardKey, place: TopicIdPartition) -> Option<Offset>;

    /// Queues the admission of a producer, given by its ID and epoch, whose transaction was open at the offset `since`. It is
    /// proposed with the next batch. Never blocks.
    fn admit_since(&self, shard: ShardKey, place: TopicIdPartition, producer: (i64, i16), since: Offset);
}

/// The connection of a broker without data of its own to the broker or cluster that has it.
pub(crate) trait RemoteHooks: Replication {
    fn properties(&self) -> RoleProperties;

    /// Blocks until the topic `only`, or the whole topic list, shows every change that preceded the call.
    ///
    /// # Errors
    /// [`Error::Denied`](crate::Error::Denied), or a timeout if the broker does not respond.
    fn refresh_topics(&self, only: Option<&TopicName>) -> Result<()>;

    /// Keeps the whole topic list up to date from now on, and not only the open topics.
    ///
    /// # Errors
    /// The errors of [`refresh_topics`](Self::refresh_topics).
    fn follow_all_topics(&self) -> Result<()>;

    /// Checks that the other broker tells this client the settings of `topic`. They are assumed otherwise.
    ///
    /// # Errors
    /// The errors of [`refresh_topics`](Self::refresh_topics).
    fn check_settings_known(&self, topic: &TopicName) -> Result<()>;

    /// Starts the lookups `wanted`, which have [begun](OffsetLookups::begin). Each ends within the request timeout.
    fn look_up_offsets(&self, lookups: &Arc<OffsetLookups>, wanted: Vec<Lookup>);

    /// Returns the reason why no node could be reached at the last attempt. Does not block.
    fn outage(&self) -> Option<String>;

    /// Notes that a producer of `topic` waits for `acks`.
    fn expect_acks(&self, topic: TopicId, acks: Acks);

    /// Returns whether an atomic batch may have records for `topic`.
    ///
    /// # Errors
    /// [`Error::Unsupported`](crate::Error::Unsupported) if the broker has no atomic batches.
    fn accepts_atomic_batches(&self, topic: TopicId) -> Result<bool>;

    /// Returns the ID of the producer `name` with a new epoch, from the other broker's table.
    ///
    /// # Errors
    /// That broker's error, a timeout, or [`Error::Unsupported`](crate::Error::Unsupported) if it has no named producers.
    fn open_producer_name(&self, topic: TopicId, name: &str) -> Result<ProducerIdAndEpoch>;

    /// Checks that `identity` is still the current ID and epoch of the producer `name`.
    ///
    /// # Errors
    /// The errors of [`open_producer_name`](Self::open_producer_name).
    fn check_producer_name(&self, topic: TopicId, name: &str, identity: &ProducerIdAndEpoch) -> Result<()>;

    /// Returns the producer names of a topic.
    ///
    /// # Errors
    /// The errors of [`open_producer_name`](Self::open_producer_name).
    fn producer_names(&self, topic: TopicId) -> Result<Vec<String>>;

    /// Deletes a producer name, and returns whether it existed.
    ///
    /// # Errors
    /// The errors of [`open_producer_name`](Self::open_producer_name).
    fn delete_producer_name(&self, topic: TopicId, name: &str) -> Result<bool>;

    /// Returns the implementations of the groups, queues, ACLs, quotas and users. The layers above this one define their
    /// traits, and get them through [`Role::service`].
    ///
    /// # Errors
    /// [`Error::Unsupported`](crate::Error::Unsupported) if the connection offers none of them.
    fn services(&self) -> Result<&Extensions>;
}

/// The ways in which a broker differs from a standalone one, which has the defaults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoleProperties {
    /// Whether the default settings of topics may differ from Headwater's.
    pub(crate) has_own_defaults: bool,
    /// Whether [`RemoteHooks::look_up_offsets`] returns without waiting. A consumer then looks up all its partitions when it starts.
    pub(crate) looks_up_in_background: bool,
    /// Whether records are replicated.
    pub(crate) has_replicas: bool,
    /// Whether another broker checks permissions, by the login of the connection.
    pub(crate) has_login: bool,
    /// The default size of a producer's batches, if it differs.
    pub(crate) batch_bytes: Option<u32>,
}

/// A remote broker's implementation of the trait `T`, or `None` if this broker has the data. The error is that of
/// [`RemoteHooks::services`], which a handle reports when it is used.
pub(crate) type Service<T> = Result<Option<Arc<T>>>;

/// Where a broker's data is, with the interface through which the broker reaches it.
#[derive(Clone, Debug)]
pub(crate) enum Role {
    /// The broker owns its partitions, and writes to them directly.
    Standalone,
    /// The broker is a member of a cluster.
    #[cfg(feature = "listener")]
    Node(Arc<dyn NodeHooks>),
    /// The broker stores no data, and uses another broker or a cluster.
    #[cfg(feature = "client")]
    Remote(Arc<dyn RemoteHooks>),
}

impl Role {
    pub(crate) fn is_standalone(&self) -> bool {
        matches!(self, Self::Standalone)
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.remote().is_some()
    }

    pub(crate) fn node(&self) -> Option<&dyn NodeHooks> {
        match self {
            #[cfg(feature = "listener")]
            Self::Node(node) => Some(&**node),
            _ => None,
        }
    }

    pub(crate) fn remote(&self) -> Option<&dyn RemoteHooks> {
        match self {
            #[cfg(feature = "client")]
            Self::Remote(remote) => Some(&**remote),
            _ => None,
        }
    }

    pub(crate) fn properties(&self) -> RoleProperties {
        let local = RoleProperties { has_replicas: !self.is_standalone(), ..RoleProperties::default() };
        self.remote().map_or(local, RemoteHooks::properties)
    }

    /// Returns whether this is a node that can reach a quorum.
    pub(crate) fn has_majority(&self) -> bool {
        self.node().is_some_and(NodeHooks::has_majority)
    }

    /// Returns whether this is a node that cannot reach a quorum.
    pub(crate) fn lacks_majority(&self) -> bool {
        self.node().is_some_and(|node| !node.has_majority())
    }

    /// Returns whether this is a node that [is cut off](NodeHooks::is_cut_off).
    pub(crate) fn is_cut_off(&self) -> bool {
        self.node().is_some_and(NodeHooks::is_cut_off)
    }

    /// Returns whether this is a node with a [full disk](NodeHooks::is_disk_full).
    pub(crate) fn is_full_node(&self) -> bool {
        self.node().is_some_and(NodeHooks::is_disk_full)
    }

    /// Returns the [releases](NodeHooks::releases) of the brokers that may read what this one stores.
    #[cfg(feature = "queues")]
    pub(crate) fn releases(&self) -> Releases {
        self.node().map_or(Releases::Current, NodeHooks::releases)
    }

    /// Returns whether this is a node that [is stalled](NodeHooks::is_stalled).
    #[cfg(feature = "listener")]
    pub(crate) fn is_stalled(&self) -> bool {
        self.node().is_some_and(NodeHooks::is_stalled)
    }

    /// Returns [`RemoteHooks::outage`] on a remote broker.
    pub(crate) fn outage(&self) -> Option<String> {
        self.remote()?.outage()
    }

    /// Calls [`RemoteHooks::refresh_topics`] on a remote broker, and returns its errors.
    pub(crate) fn refresh_topics(&self, only: Option<&TopicName>) -> Result<()> {
        self.remote().map_or(Ok(()), |remote| remote.refresh_topics(only))
    }

    /// Returns the interface for writes, unless the broker applies them itself.
    pub(crate) fn replication(&self) -> Option<&dyn Replication> {
        self.node().map(|node| node as _).or_else(|| self.remote().map(|remote| remote as _))
    }

    /// Returns the term in which this broker became the coordinator, which is 0 on a standalone broker. Returns `None` if
    /// it is not the coordinator.
    pub(crate) fn term(&self) -> Option<u64> {
        if self.is_standalone() { Some(0) } else { self.node()?.term() }
    }

    /// Returns the time against which to measure the age of data, or `None` if nothing may be deleted for its age yet. See
    /// [`NodeHooks::deletion_time`].
    pub(crate) fn deletion_time(&self, own: Timestamp) -> Option<Timestamp> {
        self.node().map_or(Some(own), |node| node.deletion_time(own))
    }

    /// Starts to look up those of `logs` that have no lookup yet. Does nothing unless the broker is remote.
    pub(crate) fn look_up<'a>(&self, lookups: &Arc<OffsetLookups>, logs: impl IntoIterator<Item = &'a Arc<Log>>) {
        let Some(remote) = self.remote() else { return };
        let lookup = |log: &Arc<Log>| Some(Lookup { place: log.partition_key(), proxy: Arc::clone(log.remote()?) });
        let wanted = Vec::from_iter(logs.into_iter().filter_map(lookup).filter(|it| lookups.begin(it.place)));
        if !wanted.is_empty() {
            remote.look_up_offsets(lookups, wanted);
        }
    }

    pub(crate) fn service<T: ?Sized + Send + Sync + 'static>(&self) -> Service<T> {
        let Some(remote) = self.remote() else { return Ok(None) };
        let service = remote.services()?.get::<Arc<T>>().expect("a connection has all services or none");
        Ok(Some(Arc::clone(&service)))
    }
}

/// The number of voters of a Raft group, and how many of them are in sync.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaCounts {
    pub(crate) in_sync: usize,
    pub(crate) voters: usize,
}

/// A replicated partition's handle for proposing writes to the Raft group that replicates it.
#[derive(Clone, Debug)]
pub(crate) struct Replicated {
    /// The broker's role, which is not `Standalone`.
    pub(crate) role: Role,
    /// The key of the shard (Raft group) that replicates the partition.
    pub(crate) shard: ShardKey,
    pub(crate) place: TopicIdPartition,
    pub(crate) others: Arc<dyn ReplicaFetcher>,
}

impl Replicated {
    pub(crate) fn by(&self) -> &dyn Replication {
        self.role.replication().expect("a standalone broker has no replicated partition")
    }

    /// Returns the replica counts of the partition's Raft group, or zeros if this broker does not know them.
    pub(crate) fn replica_counts(&self) -> ReplicaCounts {
        self.role.node().map(|node| node.replica_counts(self.shard)).unwrap_or_default()
    }

    /// Returns whether this is a node that believes that it leads the partition.
    pub(crate) fn is_leader(&self) -> bool {
        self.role.node().is_some_and(|node| node.leads(self.shard))
    }

    /// Returns whether this is a node that has found all replicas [in sync](NodeHooks::are_all_in_sync).
    pub(crate) fn are_all_in_sync(&self) -> bool {
        self.role.node().is_some_and(|node| node.are_all_in_sync(self.shard))
    }

    /// Returns whether this is a node that [finds no leader](NodeHooks::finds_leader) of the partition. This may block.
    pub(crate) fn lacks_leader(&self) -> bool {
        self.role.node().is_some_and(|node| !node.finds_leader(self.shard))
    }

    /// Returns whether this is a node that has lost [contact with the quorum](NodeHooks::reaches_quorum) of the partition.
    #[cfg(feature = "listener")]
    pub(crate) fn lacks_quorum(&self) -> bool {
        self.role.node().is_some_and(|node| !node.reaches_quorum(self.shard))
    }

    /// Returns [`NodeHooks::committed_end`] on a node.
    #[cfg(feature = "queues")]
    pub(crate) fn committed_end(&self) -> Option<Offset> {
        self.role.node()?.committed_end(self.shard, self.place)
    }

    /// Proposes a batch for this partition without blocking; see [`Replication::submit`].
    pub(crate) fn submit(&self, expected: Option<Offset>, submission: AppendRequest) {
        self.by().submit(self.shard, self.place, expected, submission);
    }

    /// Deletes the records before offset `before` on all replicas.
    ///
    /// # Errors
    /// The errors of [`Replication::change`].
    pub(crate) fn trim(&self, before: Offset) -> Result<()> {
        self.by().change(self.shard, ControlCommand::Trim { place: self.place, before }).map(drop)
    }

    /// Fences all epochs of a producer before `epoch` on all replicas.
    ///
    /// # Errors
    /// The errors of [`Replication::change`].
    pub(crate) fn raise_epoch(&self, producer_id: i64, epoch: i16) -> Result<()> {
        self.by().change(self.shard, ControlCommand::RaiseEpoch { place: self.place, producer_id, epoch }).map(drop)
    }
}

/// A replicated command other than an append.
#[derive(Clone, Debug)]
pub(crate) enum ControlCommand {
    Create {
        name: TopicName,
        id: TopicId,
        config: Arc<TopicConfig>,
    },
    Alter {
        name: TopicName,
        id: TopicId,
        before: Arc<TopicConfig>,
        after: Arc<TopicConfig>,
    },
    Delete {
        name: TopicName,
        id: TopicId,
    },
    /// Deletes a partition's records before an offset.
    Trim {
        place: TopicIdPartition,
        before: Offset,
    },
    /// Fences all epochs of a producer before `epoch` in a partition.
    RaiseEpoch {
        place: TopicIdPartition,
        producer_id: i64,
        epoch: i16,
    },
    /// Allows a producer to write transactional batches to a partition until the transaction ends.
    Admit {
        place: TopicIdPartition,
        producer_id: i64,
        epoch: i16,
        /// The epoch of the transaction coordinator that sent the command.
        coordinator: i32,
    },
}

/// The replication state with which a node opens a replicated partition.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    /// A clock that returns the timestamp of the Raft entry being applied, so that all replicas see the same time.
    pub(crate) clock: Clock,
    /// The replica's state in the last Raft snapshot. The entries committed after it are replayed.
    pub(crate) point: ReplicaPoint,
    pub(crate) others: Arc<dyn ReplicaFetcher>,
    /// Whether this node reads the partition from other nodes instead of from a local replica.
    pub(crate) is_remote: bool,
}

/// The interface for reading a partition and its producer state from the nodes that store it.
pub(crate) trait ReplicaFetcher: RemoteFetcher {
    /// Fetches from another node the sequence state of a named idempotent producer. `ids` lists all producer IDs that
    /// the name has had. If a newer epoch than `epoch` has fenced the producer, the inner error is that epoch.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::common::error::Error::Timeout) if no replica responds.
    fn producer_entry(&self, ids: &[i64], epoch: i16) -> Result<Result<ProducerEntry, i16>>;

    /// Blocks while too many batches wait to be sent to the partition's broker. The caller must hold no lock.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::common::error::Error::Timeout).
    fn wait_for_room(&self) -> Result<()>;

    /// Returns whether the connection bounds the batches that wait to be sent, and has room for more.
    fn has_room(&self) -> bool;

    /// Returns `false` if the partition had no leader when the broker last told.
    fn has_leader(&self) -> bool;

    /// Returns whether batches are compressed on their way, before the broker checks their size.
    fn compresses(&self) -> bool;
}

/// A partition's offsets and producer state as of one applied Raft entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ReplicaPoint {
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    /// The producer state as encoded by [`Snapshots`](crate::broker::partition::producer_state::snapshot::Snapshots),
    /// or empty if there were no producers.
    pub(crate) producers: Vec<u8>,
}
