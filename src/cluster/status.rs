//! The status of a cluster, as plain serializable values.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::broker::topic::handle::Topic;
use crate::cluster::node::Node;
use crate::cluster::protocol::node::ShardInfo;
use crate::cluster::raft::snapshot::Member;
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::CompactSort;
use crate::common::types::PartitionId;

/// The members of a cluster and the progress of its shards, as seen by one node.
///
/// # Failures
///
/// [The guide](crate::docs::cluster#handling-failures) has the common failures. These are the details and the rarer
/// ones:
///
/// - **A node has no quorum.** In-process reads continue. After 1.5 s its queues deliver no jobs, and its listeners
///   refuse what needs a quorum. The node starts no election, because it first asks the others
///   whether it can win (a pre-vote). Its return therefore does not depose a leader.
/// - **A node lags.** A consumer never moves backwards. If its group's offset is ahead of this node, it waits until the
///   node has caught up.
/// - **A node is slow.** Only sends to the shards that it leads are delayed. Shut it down if it stays slow.
/// - **Two nodes cannot reach each other.** They send their requests through a third node, and raise an alert.
/// - **A node reaches the others, but they cannot reach it.** After about 8 s, other nodes take over its partitions,
///   queues and pipelines. Its group consumers get [`Error::Timeout`](crate::Error::Timeout). Check the firewall and the advertised address.
/// - **A node runs out of file descriptors or address space.** It waits and retries as with a full disk, and reports
///   `is_short_of_space`. Close other files or raise the limit. No restart is needed.
/// - **A write or fsync fails.** The node stops participating, and others take over, including its consumers'
///   partitions, queues and pipelines. `status().failure` gives the cause. Check the disk and restart the node.
/// - **A clock is wrong by more than 30 s.** The node raises an alert, and the cluster is `degraded`. Records, tombstones and
///   offsets expire only by the clocks of a majority. The node's producers and queues use that time too. Records from
///   another process carry their sender's time.
/// - **The directory `cluster/` is missing.** Opening fails with [`Error::NotADataDirectory`](crate::Error::NotADataDirectory). Start the node with an
///   empty directory and the same name.
///
/// # Full disks
///
/// A full node reports [`is_short_of_space`](Self::is_short_of_space), and can still start and vote. Other nodes take
/// over its leadership, its Kafka clients and, after 5 s, its queues and pipelines. It takes back those that no other
/// node has taken 5 s later, and offers them again each minute; a worker reopens its queue by itself. Its group
/// consumers keep their partitions, and get no new records. Sends through it succeed, except that idempotent producers
/// get [`Error::Timeout`](crate::Error::Timeout) and can safely resend.
///
/// Deleting a topic, deleting records, retention and a change to a shorter retention all free a full node, even if
/// every node is full. The cluster then resumes by itself.
///
/// - **The reserve.** A leader accepts records only while
///   [`BrokerBuilder::min_free_bytes`](crate::BrokerBuilder::min_free_bytes) stay free. The Raft log and the internal
///   topics may use half of that reserve, and elections and deletions all of it. With a reserve of 0, or if another
///   program takes it, offset commits stop too, and Kafka clients may find no leader.
/// - **Bursts.** Batches below 64 KiB are also in the Raft log until it is purged, and so are larger ones on a node
///   with less than 512 MiB to spare. Sends wait up to 10 s for that before they are rejected.
/// - **Early deletion.** A full node cannot apply the appends in front of a deletion. It therefore removes the records
///   as soon as their deletion is committed, or if full disks prevent the commit, as soon as it is proposed. **If such
///   a call times out, the records may be gone from the full nodes although the topic still exists.** Repeat the call.
/// - **Enough space.** A node resumes once it can store the records that it lacks. Internal topics are not freed early.
/// - **Kafka clients.** While another node is healthy, Metadata responses omit a node that is full, has failed or has
///   left, unless it is still a leader. That node closes a connection on which it cannot give a producer ID or a
///   leader, so the client asks another.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The unique ID of the cluster. `None` until the node has bootstrapped or joined a cluster.
    pub cluster: Option<String>,
    /// The ID of the reporting node. `None` until the node has bootstrapped or joined a cluster.
    pub node: Option<u64>,
    /// The members of the cluster, ordered by node ID.
    pub members: Vec<MemberStatus>,
    /// The status of each shard, indexed by shard number.
    pub shards: Vec<ShardStatus>,
    /// True if the node's disk is full, or if the node has run out of file descriptors or address space. The node lags
    /// until the shortage ends, and then resumes by itself. The other nodes do not wait for it.
    pub is_short_of_space: bool,
    /// The reason why the node has stopped participating in the cluster, or why it cannot join (for example, a
    /// duplicate name). A node that cannot join keeps retrying.
    pub failure: Option<String>,
    /// The number of buckets in the layout.
    #[serde(default)]
    buckets: u32,
}

/// A node of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The node ID, which is never reused within the cluster. An interrupted join can leave a gap in the IDs.
    pub id: u64,
    /// The configured name of the node, unique among the members.
    pub name: String,
    /// The address at which other nodes reach this node.
    pub address: String,
    /// True while the node is being removed and its shards are moving to other nodes.
    pub is_leaving: bool,
}

/// The status of a shard: a Raft group that replicates a subset of the partitions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardStatus {
    /// The node ID of the shard's leader, or `None` if the reporting node has failed or is not in contact with a
    /// leader that has a quorum.
    pub leader: Option<u64>,
    /// The current Raft term, which increases with each election.
    pub term: u64,
    /// The IDs of the voting replicas. A majority of them must be available to commit.
    pub voters: Vec<u64>,
    /// The IDs of the replicas that receive the log but do not vote.
    pub learners: Vec<u64>,
    /// The IDs of the nodes assigned as voters, preferred leader first. Differs from `voters` during a reassignment.
    pub preferred: Vec<u64>,
    /// True if the reporting node stores all of the shard's records. If false, the node is still fetching them or is
    /// not a replica of the shard, and `last` and `applied` may not advance.
    pub is_local: bool,
    /// The index of the last entry in the reporting node's Raft log.
    pub last: u64,
    /// The index of the last Raft entry that the reporting node has applied.
    pub applied: u64,
    /// The last log index replicated to each replica, by node ID. Empty unless the reporting node is the leader.
    pub reached: BTreeMap<u64, u64>,
    /// The IDs of the in-sync replicas (ISR): those that respond to the reporting node, store the records, and have
    /// applied everything that was committed a second before the check. The check runs once per second.
    ///
    /// A voter that is missing here is down, unreachable or catching up, has a full disk, or has a corrupt segment that
    /// it could not repair. The list is empty without a `leader`.
    pub in_sync: Vec<u64>,
}

impl ClusterStatus {
    /// Returns whether the reporting node has failed or cannot reach a quorum of the metadata shard. The members and
    /// replicas are then the last ones that it knew, and may have changed.
    pub fn is_stale(&self) -> bool {
        self.failure.is_some() || self.shards.first().is_none_or(|metadata| metadata.leader.is_none())
    }

    /// Returns the node ID of a partition's leader, or `None` if the reporting node knows of no leader.
    pub fn leader_of(&self, topic: &Topic, partition: PartitionId) -> Option<u64> {
        let plain = Layout::plain(self.shards.len() as u32);
        let layout = if self.buckets == 0 { plain } else { Layout { buckets: self.buckets, ..plain } };
        let shard = layout.shard_of(ShardKey::of(topic.name().as_str(), (topic.id(), partition)));
        self.shards.get(shard as usize)?.leader
    }

    pub(crate) fn of(node: &Node) -> Self {
        // `has_quorum` reads the current runtime's clock, and in a simulation the caller has another than the node.
        let _clock = node.runtime.enter();
        let members = node.members();
        let failure = node.failure().or_else(|| node.replica_failure()).map(|error| error.to_string());
        let member = |(id, Member { name, address, is_leaving, .. })| MemberStatus { id, name, address, is_leaving };
        let shards = (0..).zip(node.rafts().iter()).map(|(shard, raft)| {
            let metrics = raft.metrics().borrow().clone();
            let ShardInfo { node: reporter, leader, term, mut voters, mut learners, .. } = node.shard_info(shard);
            // During a joint configuration the shard still needs a majority of the old voters, so the move is not complete.
            if let [old, _] = &metrics.membership_config.membership().get_joint_config()[..]
                && reporter == metrics.id
            {
                learners.extend(voters.extract_if(.., |id| !old.contains(id)));
                learners.compact_sort();
            }
            // Another node reports a leader only if it has a quorum. The local replica remembers its last leader forever.
            let leader = leader.filter(|_| failure.is_none() && (reporter != metrics.id || node.has_quorum(shard)));
            let reached = leader.and_then(|_| metrics.replication.clone()).unwrap_or_default().into_iter();
            ShardStatus {
                leader,
                term,
                voters,
                learners,
                preferred: node.shard(0).state.voters_for(shard),
                in_sync: leader.map(|_| node.in_sync(shard)).unwrap_or_default(),
                is_local: node.is_complete(shard),
                last: metrics.last_log_index.unwrap_or(0),
                applied: metrics.last_applied.map_or(0, |applied| applied.index),
                reached: reached.map(|(node, last)| (node, last.map_or(0, |last| last.index))).collect(),
            }
        });
        // STAGED-4
        let is_stuck = |shard: &u32| node.open_shards().wal.has_lost_records(*shard) && !node.has_quorum(*shard);
        let lost_records = (0..node.rafts().len() as u32).find(is_stuck).map(|shard| {
    format!(
        "shard {shard} has no leader, and this node cannot lead it because records of its last Raft entries are missing \
         or corrupt in `topics/`; start the other replicas, or recover the cluster with `--recover-alone`"
    )
});
        let identity = node.identity();
        Self {
            cluster: identity
                .as_ref()
                .map(|identity| format!("{:032x}", identity.public_cluster_id(node.registry().context()))),
            node: identity.map(|identity| identity.node),
            members: members.into_iter().map(member).collect(),
            shards: shards.collect(),
            is_short_of_space: node.is_short_of_space(),
            failure: failure.or(node.refusal()).or(lost_records),
            buckets: node.proposals().layout().buckets,
        }
    }
}
