//! The state of a cluster as one node sees it, and the verdict on its health.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use crate::alert::Numbers;
use crate::broker::Broker;

/// The members and shards of a cluster as one node sees them; see [`MetricsSnapshot::cluster`](crate::MetricsSnapshot::cluster).
///
/// ```
/// # #[cfg(feature = "listener")] {
/// use headwater::{Broker, ClusterConfig, ClusterHealth};
/// let node = Broker::builder().in_memory().cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open()?;
/// let cluster = node.snapshot()?.cluster.expect("the broker is a node");
/// if cluster.health() != ClusterHealth::Healthy {
///     println!("{}", cluster.problems().join("; ")); // such as "node c is down"
/// }
/// # }
/// # Ok::<(), headwater::Error>(())
/// ```
// `cluster health` receives this type and its parts as postcard. A new field would break that between releases, so it
// has to travel after the snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(any(feature = "json", feature = "client"), derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct ClusterSnapshot {
    /// The cluster's ID. `None` until the node has joined a cluster.
    pub cluster: Option<String>,
    /// The ID of the reporting node. `None` until the node has joined a cluster.
    pub node: Option<u64>,
    /// The reason why the other fields may be outdated: the node has no quorum, has failed, or is not a member.
    pub stale: Option<String>,
    /// The number of replicas that each shard has if there are enough members. 0 until the replicas are first placed.
    pub replication_factor: u32,
    /// The members, ordered by node ID.
    pub members: Vec<MemberSnapshot>,
    /// The shards, indexed by shard number.
    pub shards: Vec<ShardSnapshot>,
    /// How often a replica has dropped out of the in-sync replicas of a partition that this node led.
    pub isr_shrinks: u64,
    /// How often a replica has returned to the in-sync replicas of a partition that this node led.
    pub isr_expands: u64,
    /// How often this node has seen a shard get a new leader since the node started.
    pub leader_elections: u64,
    /// The problems that the members and shards do not show, as sentences: a clock that differs from the others by more
    /// than 30 s, a broken link that a third node bridges, replicas that fit on no disk, or a second cluster. They make the
    /// cluster degraded.
    #[cfg_attr(any(feature = "json", feature = "client"), serde(skip))]
    pub warnings: Vec<String>,
}

/// A member of a cluster in a metrics snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(any(feature = "json", feature = "client"), derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct MemberSnapshot {
    /// The node ID.
    pub id: u64,
    /// The node's name.
    pub name: String,
    /// The zone for which the node's replicas are placed, if it has one.
    pub zone: Option<String>,
    /// False if the node has missed three checks in a row, which takes three to six seconds. The checks of the metadata shard's
    /// leader count, or without a quorum those of the reporting node.
    pub is_up: bool,
    /// True while the node is being removed.
    pub is_leaving: bool,
    /// True if the node responds but cannot store records: it has failed, or lacks disk space or file descriptors.
    pub is_stalled: bool,
    /// The release that the node ran when it last responded, such as `0.2.0`. `None` if it has not responded yet.
    pub version: Option<String>,
}

/// A shard of a cluster in a metrics snapshot. All its partitions have the same leader and replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(any(feature = "json", feature = "client"), derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct ShardSnapshot {
    /// The leader's node ID, or `None` if the reporting node is not in contact with a leader that has a quorum.
    pub leader: Option<u64>,
    /// The Raft term, which increases with each election.
    pub term: u64,
    /// The IDs of the voting replicas.
    pub voters: Vec<u64>,
    /// The voters that are in sync. Empty without a leader.
    pub in_sync: Vec<u64>,
    /// The nodes to which the shard is assigned, preferred leader first. Empty until the first assignment.
    pub preferred: Vec<u64>,
    /// The number of partitions in the shard, including those of internal topics.
    pub partitions: u64,
    /// The number of partitions with fewer in-sync replicas than `min.insync.replicas`. 0 without a leader.
    pub under_min_isr: u64,
    /// The number of partitions with exactly `min.insync.replicas` in-sync replicas. 0 without a leader.
    pub at_min_isr: u64,
}

/// The verdict on a cluster; see [`ClusterSnapshot::health`]. A worse state compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize), serde(rename_all = "lowercase"))]
pub enum ClusterHealth {
    /// Every member is up and can store records, and every shard has a leader and all its voters in sync. A replica may be
    /// moving to another node.
    Healthy,
    /// Every shard has a leader, but a member is down or stalled, a voter is out of sync, or a shard is still getting its
    /// replicas.
    Degraded,
    /// A shard has no leader, or the reporting node cannot tell.
    Unavailable,
}

impl fmt::Display for ClusterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        })
    }
}

impl ShardSnapshot {
    /// Returns whether the shard has a leader, and a voter that is out of sync.
    pub fn is_under_replicated(&self) -> bool {
        self.leader.is_some() && self.in_sync.len() < self.voters.len()
    }

    /// Returns the nodes that are to become voters.
    pub fn adding(&self) -> Vec<u64> {
        self.preferred.iter().copied().filter(|id| !self.voters.contains(id)).collect()
    }

    /// Returns the voters that are to be replaced.
    pub fn removing(&self) -> Vec<u64> {
        self.voters.iter().copied().filter(|id| !self.preferred.is_empty() && !self.preferred.contains(id)).collect()
    }

    /// Returns whether replicas of the shard are moving.
    pub fn is_moving(&self) -> bool {
        !self.adding().is_empty() || !self.removing().is_empty()
    }
}

impl ClusterSnapshot {
    /// Returns the verdict on the cluster.
    pub fn health(&self) -> ClusterHealth {
        if self.stale.is_some() || self.shards.iter().any(|shard| shard.leader.is_none()) {
            ClusterHealth::Unavailable
        } else if self.problems().is_empty() {
            ClusterHealth::Healthy
        } else {
            ClusterHealth::Degraded
        }
    }

    /// Returns one sentence for each reason why the cluster is not healthy, the worst first.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.stale.clone());
        let mut add = |problem: &str, is_affected: &dyn Fn(&ShardSnapshot) -> bool| {
            let shards = self.shards_where(is_affected);
            if !shards.is_empty() {
                problems.push(format!("{problem} in {}", Numbers("shard", &shards)));
            }
        };
        add("there is no leader", &|shard| shard.leader.is_none());
        add("fewer replicas than min.insync.replicas are in sync", &|shard| shard.under_min_isr > 0);
        add("the records are still being copied to new replicas", &|shard| shard.voters.len() < shard.preferred.len());
        for MemberSnapshot { id, name, .. } in self.members.iter().filter(|member| member.is_up) {
            let is_behind =
                |it: &ShardSnapshot| it.leader.is_some() && it.voters.contains(id) && !it.in_sync.contains(id);
            add(&format!("node {name} is out of sync"), &is_behind);
        }
        problems.extend(self.members.iter().filter(|member| member.is_stalled).map(
            |MemberSnapshot { name, .. }| {
                format!("node {name} cannot store records: it has failed, or lacks disk space or file descriptors")
            },
        ));
        let down = self.members.iter().filter(|member| !member.is_up);
        problems.extend(down.map(|member| format!("node {} is down", member.name)));
        problems.extend(self.warnings.iter().cloned());
        problems
    }

    /// Returns the name of the member `id`, or the ID as text if there is no such member.
    pub fn name_of(&self, id: u64) -> String {
        self.members.iter().find(|member| member.id == id).map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Returns the numbers of the shards that match `is_selected`.
    pub(crate) fn shards_where(&self, is_selected: impl Fn(&ShardSnapshot) -> bool) -> Vec<u32> {
        (0..).zip(&self.shards).filter(|(_, shard)| is_selected(shard)).map(|(number, _)| number).collect()
    }

    /// Returns the number of partitions in the shards that match `is_selected`.
    pub(crate) fn partitions_where(&self, is_selected: impl Fn(&ShardSnapshot) -> bool) -> u64 {
        self.shards.iter().filter(|shard| is_selected(shard)).map(|shard| shard.partitions).sum()
    }

    /// Returns the sum of `count` over the shards that the reporting node leads.
    pub(crate) fn sum_led(&self, count: impl Fn(&ShardSnapshot) -> u64) -> u64 {
        self.shards.iter().filter(|shard| self.leads(shard)).map(count).sum()
    }

    /// Returns whether the reporting node leads `shard`.
    pub(crate) fn leads(&self, shard: &ShardSnapshot) -> bool {
        shard.leader.is_some() && shard.leader == self.node
    }
}

/// The part of a cluster node that describes the cluster for the metrics.
pub(crate) trait ClusterObserver: Send + Sync {
    fn snapshot(&self) -> ClusterSnapshot;

    /// Checks the members now, and returns the names of those that do not respond. Blocks, and returns `None` if the node
    /// makes no checks.
    #[cfg(feature = "listener")]
    fn confirm(&self) -> Option<Vec<String>>;

    /// Returns why the node's replicas do not count yet, if they do not.
    fn unreadiness(&self) -> Option<String>;

    /// Returns why the node cannot form, join or rejoin its cluster, if it knows that.
    fn refusal(&self) -> Option<String>;

    /// Returns whether the node has been waiting for some seconds for nodes that seem not to be running.
    #[cfg(feature = "listener")]
    fn lacks_peers(&self) -> bool;

    /// Returns the failure after which the node needs a restart, if there was one.
    #[cfg(feature = "listener")]
    fn restart_reason(&self) -> Option<String>;
}

/// The broker's reference to its node. It is weak, because the node holds the broker.
#[derive(Default)]
struct Observer(OnceLock<Weak<dyn ClusterObserver>>);

impl Broker {
    #[cfg(feature = "network")]
    pub(crate) fn set_cluster_observer(&self, observer: Weak<dyn ClusterObserver>) {
        assert!(self.extension(Observer::default).0.set(observer).is_ok(), "the cluster observer was set twice");
    }

    /// Describes the cluster without checking permissions. Returns `None` unless the broker is a running node.
    pub(crate) fn cluster_snapshot(&self) -> Option<ClusterSnapshot> {
        Some(self.cluster_observer()?.snapshot())
    }

    pub(crate) fn cluster_observer(&self) -> Option<Arc<dyn ClusterObserver>> {
        self.extension(Observer::default).0.get()?.upgrade()
    }
}
