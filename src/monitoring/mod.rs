//! Metrics, readiness and alerts of a broker.
//!
//! - `cluster`: the state and health of a cluster.
//! - `metric_families`: the exported metric names. `prometheus` and `recorder` export them.
//! - `alerting`: the lag and disk budget checks that run in each housekeeping pass.
//! - `visibility`: the part of the metrics that a principal may see.

pub(crate) mod cluster;
mod metric_families;
mod prometheus;
#[cfg(feature = "metrics")]
mod recorder;
mod alerting;
pub(crate) mod visibility;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::admin::group_lag::OpenPosition;
use crate::admin::group_members::{GroupMember, GroupMembers};
use crate::admin::position::{self, Position, Reading};
use crate::admin::queue_groups::{QueueCommits, count_workers, open_queues};
use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::active::GroupView;
use crate::broker::group::offsets::Offsets;
use crate::broker::group::state_machine::GroupState;
use crate::broker::listener_stats::{ClientSnapshot, ListenerStats};
use crate::broker::partition::Partition;
use crate::broker::pipeline_status::{PipelineKind, PipelineStatus};
use crate::broker::topic::data_dir::LOCK;
use crate::broker::topic::metadata::Entry;
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::metrics::{ListenerMetrics, PartitionMetrics};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{
    Offset, PIPELINE_GROUP_PREFIX, PartitionId, Timestamp, TopicId, TopicIdPartition, TopicName, TopicPartition,
};
use crate::log::failure::LogFailure;
use crate::memory;
use crate::monitoring::cluster::ClusterSnapshot;
use crate::platform::fs::has_lost_name;
use crate::platform::fs::lease::{Permit, TAKEN_OVER};

/// The metrics of a broker at one moment: see [`Broker::snapshot`]. With the feature `json` it implements `Serialize`,
/// with durations in seconds.
///
#[doc = include_str!("metrics.md")]
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct MetricsSnapshot {
    /// Time of the snapshot, by the broker's clock.
    pub at: Timestamp,
    /// Reasons why the broker is not ready. Empty if the broker is ready.
    pub unready: Vec<NotReadyReason>,
    /// Free disk space and disk budget usage.
    pub disk: DiskSnapshot,
    /// All topics, sorted by name. Includes the [internal](crate::TopicName::is_internal) topics.
    pub topics: Vec<TopicSnapshot>,
    /// All consumer groups that have members, or committed offsets for an existing topic, sorted by name. Each work
    /// queue also appears as a group, and so does each sink, as `__pipeline.NAME`.
    pub groups: Vec<GroupSnapshot>,
    /// The open work queues, sorted by name.
    pub queues: Vec<QueueSnapshot>,
    /// The open memory topics, which pass values between threads without a log on disk. Sorted by
    /// name.
    pub memory_topics: Vec<MemoryTopicSnapshot>,
    /// The [pipelines](crate::connect) that were started since the broker was opened, sorted by name.
    pub pipelines: Vec<PipelineStatus>,
    /// The open Kafka listeners.
    pub ports: Vec<ListenerSnapshot>,
    /// Number of consumer group members that were removed after a timeout since the broker was opened.
    pub members_evicted: u64,
    /// Number of records that consumer groups and work queues have [skipped](crate::Alert::RecordsSkipped) without
    /// reading them since the broker was opened.
    pub records_skipped: u64,
    /// The members and shards of the cluster. `None` unless the broker is a cluster node.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "Option::is_none"))]
    pub cluster: Option<ClusterSnapshot>,
}

/// A reason why a broker cannot serve all requests. `Display` describes the reason in one sentence.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub enum NotReadyReason {
    /// A topic is being opened, which can include crash recovery. Calls that use this topic wait until it finishes.
    Opening(TopicName),
    /// The partition has failed: it rejects writes because a write or fsync returned an error.
    #[doc(alias = "PartitionFailed")]
    Fenced(TopicPartition),
    /// A write needed more disk space than was available, and there is still not enough free space or disk budget for
    /// it.
    DiskFull {
        /// The disk space that the rejected write needed, in bytes.
        wanted_bytes: u64,
    },
    /// The broker is a cluster node that cannot reach a quorum, or the cluster has not formed yet. Writes to this node
    /// wait.
    NoMajority,
    /// The broker has refused to open the partition, because its files are corrupt, missing, inaccessible or too new. The
    /// reason stays until the partition opens or its topic is deleted. Housekeeping and each use of the
    /// partition try again.
    Refused {
        /// The partition that cannot be read or written.
        partition: TopicPartition,
        /// The message of the error, which names the file and the remedy.
        error: String,
    },
    /// The broker uses the listeners of another one, and none of them accepts a connection. It can take the request timeout
    /// to notice that.
    Unreachable {
        /// The message of the last attempt's error.
        error: String,
    },
    /// The broker is a cluster node that the cluster cannot count on, so no other node should be stopped. After its start, a
    /// node must vote and be in sync in all its shards, and the member that it replaces must be gone. Later it is reported
    /// only if a replica that votes has been out of sync for 10 s, or if the node has stopped replicating.
    OutOfSync {
        /// What the node is waiting for.
        reason: String,
    },
    /// Another program has deleted, moved or replaced the data directory or its lock file. A second broker could open that path.
    DirectoryLost,
    /// Another broker has opened the data directory, on a volume whose file locks do not reach every process. This broker
    /// changes no file any more, and should be closed.
    TakenOver,
}

impl fmt::Display for NotReadyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Opening(topic) => write!(f, "{topic} is being opened"),
            Self::Fenced(partition) => write!(f, "{partition} rejects writes because a write or fsync failed"),
            Self::Refused { partition, error } => write!(f, "{partition} cannot be opened: {error}"),
            Self::Unreachable { error } => write!(f, "the remote broker cannot be reached: {error}"),
            Self::OutOfSync { reason } => f.write_str(reason),
            Self::DirectoryLost => f.write_str(
                "another program has deleted, moved or replaced the data directory or its file LOCK; put it back, or stop the \
                 broker and run `headwater verify`",
            ),
            Self::TakenOver => f.write_str(TAKEN_OVER),
            Self::DiskFull { wanted_bytes } => {
                write!(f, "not enough disk space for the last request of {wanted_bytes} bytes")
            }
            Self::NoMajority => f.write_str(
                "this node cannot reach a quorum of its cluster, so writes wait; start the missing nodes or check the network and the disks, and see `headwater cluster health` for other causes",
            ),
        }
    }
}

/// Free disk space and disk budget usage of a broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct DiskSnapshot {
    /// Free space on the file system of the data directory. `None` if the file system does not report it.
    pub free_bytes: Option<u64>,
    /// Space that the broker is configured to [leave free](crate::BrokerBuilder::min_free_bytes) on the file system.
    pub min_free_bytes: u64,
    /// The [disk budget](crate::BrokerBuilder::disk_budget) for all topics together. `None` if no budget is set.
    pub budget_bytes: Option<u64>,
    /// Bytes that all topics together use of the configured disk budget. `None` if no budget is set, because usage is
    /// not tracked then.
    pub used_bytes: Option<u64>,
}

/// Configuration and metrics of one topic in a metrics snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct TopicSnapshot {
    /// The topic's name.
    pub topic: TopicName,
    /// The topic's configuration. In JSON the settings have Kafka's names and string values.
    #[cfg_attr(feature = "json", serde(serialize_with = "settings"))]
    pub config: Arc<TopicConfig>,
    /// The topic's partitions, sorted by number. Empty if the topic has not been opened since the broker started.
    pub partitions: Vec<PartitionSnapshot>,
}

/// State and metrics of one partition in a metrics snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PartitionSnapshot {
    /// The partition's number within its topic.
    pub partition: PartitionId,
    /// Whether the partition has failed: it rejects writes because a write or fsync returned an error.
    pub is_fenced: bool,
    /// The partition's offsets and size, and its counters since it was opened.
    pub metrics: PartitionMetrics,
}

/// Members and lag of one consumer group in a metrics snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupSnapshot {
    /// The group's name.
    pub group: String,
    /// The group's state, such as empty or stable.
    pub state: GroupState,
    /// The group's generation, which increases with each rebalance. 0 if the group has no members.
    pub generation: u32,
    /// The consumer group's members. If the group belongs to a work queue, the queue's workers are not listed.
    pub members: Vec<GroupMember>,
    /// The number of workers and share consumers, if the group belongs to a work queue. In a cluster, workers count on
    /// the node that has the queue open, and share consumers on the group coordinator.
    pub workers: usize,
    /// The group's offset and lag in each partition, sorted by topic and partition.
    pub partitions: Vec<GroupPartition>,
}

impl GroupSnapshot {
    /// Returns the number of members and workers, as the metrics, the dashboard and the CLI show it.
    pub fn member_count(&self) -> usize {
        self.members.len() + self.workers
    }

    /// Returns the group's total lag in records, or the number of unfinished jobs of a work queue or share group. Topics
    /// that have not been opened since the broker started are not counted.
    ///
    /// A queue has the same lag in the alerts, the metrics, the web UI, the command line and Kafka's
    /// DescribeShareGroupOffsets, whether or not it is open. A tool that subtracts the committed offset from the log
    /// end offset gets another number. A job that is scheduled for later or waits for a retry counts towards the lag,
    /// but has no age until it is due.
    ///
    /// In a cluster, a node that reports on a queue which is open elsewhere keeps a copy of its state, at about 40
    /// bytes per waiting job, until the copy has been unused for 5 minutes.
    pub fn lag(&self) -> u64 {
        self.partitions.iter().filter_map(|partition| partition.lag).sum()
    }

    /// Returns the age of the oldest record that the group has not committed, or `None` if there is no such record.
    pub fn oldest_unread_age(&self) -> Option<Duration> {
        self.partitions.iter().filter_map(|partition| partition.oldest_unread_age).max()
    }
}

/// Offset and lag of a consumer group in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupPartition {
    /// The topic and partition that the offset and lag refer to.
    pub partition: TopicPartition,
    /// The group's committed offset. If the group has not committed yet, the offset at which it started consuming, or
    /// else the log start offset.
    pub offset: Offset,
    /// Number of records between `offset` and the log end, excluding transaction markers and aborted records. For a work
    /// queue or share group, the number of unfinished jobs: ready, running or waiting. `None` if the topic has not been
    /// opened, or the queue's state cannot be read.
    pub lag: Option<u64>,
    /// Age of the oldest record that the group has not committed, by the record's timestamp and the broker's clock.
    /// `None` if there is no such record or it cannot be read. For a work queue or share group, a job that waits for
    /// its time or for a retry does not count, and afterwards its age starts at its due time.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::common::metrics::seconds"))]
    pub oldest_unread_age: Option<Duration>,
    /// Whether the committed offset is [beyond the log end](crate::Alert::CommitBeyondEnd). All records of the partition
    /// then count as unread, and the lag is at least 1.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "std::ops::Not::not"))]
    pub is_beyond_end: bool,
}

/// Metrics of one work queue in a metrics snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct QueueSnapshot {
    /// The queue's name.
    pub queue: String,
    /// The queue's job counts.
    pub metrics: QueueMetrics,
}

/// Metrics of one memory topic, which passes values between threads without a log on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct MemoryTopicSnapshot {
    /// The name of the memory topic.
    pub topic: TopicName,
    /// The memory topic's throughput counters, and the lag of each of its consumer groups.
    pub metrics: memory::Metrics,
}

/// Metrics and clients of one Kafka listener in a metrics snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ListenerSnapshot {
    /// The address that the listener is bound to.
    pub addr: SocketAddr,
    /// The listener's connection and request counters.
    pub metrics: ListenerMetrics,
    /// The connected clients, with the client IDs that they sent.
    pub clients: Vec<ClientSnapshot>,
}

/// The open partitions, keyed by topic ID and partition number.
type Open = SortedMap<TopicIdPartition, Arc<Partition>>;

/// What the group coordinator knows.
#[derive(Default)]
struct KnownGroups {
    live: SortedMap<String, GroupView>,
    reserved: SortedSet<String>,
    offsets: Option<Arc<Offsets>>,
    /// The coordinator's uptime.
    now: Duration,
}

impl Broker {
    /// Returns the current metrics of the broker: topics, partitions, groups and their lag, queues, memory topics,
    /// pipelines and listeners.
    ///
    /// The call opens no topic, and holds each lock only long enough to copy the data. It costs about a microsecond per
    /// partition, committed offset and connection, and reads one batch per partition in which a group lags. In a
    /// partition with transactions or scheduled jobs it also reads up to 16 MiB of backlog that no earlier call has
    /// scanned. The first call loads the state of the work queues, and each call passes over their waiting jobs in memory.
    /// The snapshot is not atomic: its parts are read one after another. That of a [principal](Self::as_principal) has only
    /// [what the ACLs let it see](crate::docs::security#monitoring).
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let orders = broker.topic("orders").create()?;
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b")])?;
    /// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_records(1).build()?;
    /// billing.poll(Duration::ZERO)?.expect("a record").commit()?;
    ///
    /// let snapshot = broker.snapshot()?;
    /// assert!(snapshot.unready.is_empty());
    /// let group = &snapshot.groups[0];
    /// assert_eq!((group.group.as_str(), group.members.len(), group.lag()), ("billing", 1, 1));
    /// assert!(group.oldest_unread_age().is_some());
    ///
    /// broker.clone().close(Duration::from_secs(5))?;
    /// assert_eq!(broker.snapshot().unwrap_err().kind(), "closed");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Denied`](crate::Error::Denied), [`Error::Closed`](crate::Error::Closed).
    pub fn snapshot(&self) -> Result<MetricsSnapshot> {
        self.check_operator(Operation::Describe)?;
        self.all_groups().load_for_metrics();
        let mut snapshot = self.collect_metrics();
        if let Some(restriction) = visibility::Restriction::of(self.caller(), &snapshot) {
            restriction.apply(&mut snapshot);
        }
        Ok(snapshot)
    }

    /// Returns a [`snapshot`](Self::snapshot) that has the groups on every node of a cluster. The metrics have them only on
    /// the coordinator, so that a sum over the nodes counts each once. Also returns whether the groups are known, which they
    /// are not if the coordinator does not answer.
    #[cfg(feature = "dashboard")]
    pub(crate) fn snapshot_with_all_groups(&self) -> Result<(MetricsSnapshot, bool)> {
        let mut snapshot = self.snapshot()?;
        let has_groups = match self.role().term() {
            Some(_) => crate::admin::outage::has_quorum(self),
            None => !self.registry().context().knowledge.is_of_node() || self.add_remote_groups(&mut snapshot)?,
        };
        Ok((snapshot, has_groups))
    }

    /// Adds the groups of the coordinator on another node to `snapshot`. Returns `false` if that does not answer.
    #[cfg(feature = "dashboard")]
    fn add_remote_groups(&self, snapshot: &mut MetricsSnapshot) -> Result<bool> {
        use crate::admin::outage::ask_coordinator;
        use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};

        let Some(GroupAdminResponse::Listed(listed)) = ask_coordinator(self, GroupAdminRequest::List) else {
            return Ok(false);
        };
        let now = self.registry().context().clock.uptime();
        let mut known = KnownGroups { offsets: self.all_groups().offsets_for_view()?, now, ..KnownGroups::default() };
        for (name, _) in listed.iter().filter(|(_, (_, members))| *members > 0) {
            match ask_coordinator(self, GroupAdminRequest::Describe(name.clone())) {
                Some(GroupAdminResponse::Described { live: Some(group), now, .. }) => {
                    known.now = now;
                    known.live.insert(name.clone(), GroupView { group, start_offsets: SortedMap::new() });
                }
                Some(_) => _ = known.reserved.insert(name.clone()),
                None => return Ok(false),
            }
        }
        snapshot.groups = self.group_snapshots(known, &self.open_partitions(), &snapshot.pipelines);
        for group in snapshot.groups.iter_mut().filter(|group| group.members.is_empty()) {
            // The coordinator lists neither a queue's workers nor Kafka clients with their own assignor, but counts them.
            group.workers = group.workers.max(listed.get(&group.group).map_or(0, |(_, members)| *members));
        }
        Ok(true)
    }

    /// Returns the reasons why the broker is not ready, or an empty list if it is ready. This is cheaper than taking a
    /// full [`snapshot`](Self::snapshot).
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot).
    pub fn readiness_problems(&self) -> Result<Vec<NotReadyReason>> {
        self.check_operator(Operation::Describe)?;
        let partitions = self.registry().context().maintenance.open_partitions();
        let mut reasons = self.unready_of(partitions.iter(), &self.disk());
        visibility::retain_visible_reasons(self.caller(), &mut reasons);
        Ok(reasons)
    }

    /// Checks that the caller may perform `operation` on the cluster resource, and that the broker is open.
    fn check_operator(&self, operation: Operation) -> Result<()> {
        self.caller().check(operation, &Resource::CLUSTER)?;
        self.registry().context().check_open()
    }

    /// Builds a metrics snapshot without checking permissions or opening any topic.
    fn collect_metrics(&self) -> MetricsSnapshot {
        let context = self.registry().context();
        let (open, listed, disk, pipelines) =
            (self.open_partitions(), context.meta.topics(), self.disk(), self.pipelines());
        let all = self.all_groups();
        let (live, reserved, offsets) = (all.group_views(), all.reserved_groups(), all.offsets_if_open());
        let groups = self.group_snapshots(
            KnownGroups { live, reserved, offsets, now: context.clock.uptime() },
            &open,
            &pipelines,
        );
        MetricsSnapshot {
            at: context.clock.now(),
            unready: self.unready_of(open.values(), &disk),
            disk,
            topics: listed.into_iter().map(|listed| TopicSnapshot::new(listed, &open)).collect(),
            groups,
            queues: open_queues(self).into_iter().map(|(queue, metrics)| QueueSnapshot { queue, metrics }).collect(),
            memory_topics: self.memory_metrics(),
            pipelines,
            ports: self.ports().into_iter().filter_map(ListenerSnapshot::new).collect(),
            members_evicted: context.alerts.evicted(),
            records_skipped: context.alerts.skipped(),
            cluster: self.cluster_snapshot(),
        }
    }

    fn unready_of<'a>(
        &self,
        open: impl Iterator<Item = &'a Arc<Partition>>,
        disk: &DiskSnapshot,
    ) -> Vec<NotReadyReason> {
        let context = self.registry().context();
        let opening = self.registry().opening().into_iter().map(NotReadyReason::Opening);
        let fenced = open.filter(|partition| is_fenced(partition)).map(|it| NotReadyReason::Fenced(it.name().clone()));
        let refused = context.refused.list(&context.meta).into_iter();
        let refused = refused.map(|(partition, error)| NotReadyReason::Refused { partition, error });
        let wanted_bytes = context.maintenance.budget().last_rejected();
        let is_full = wanted_bytes > 0 && !disk.has_room(wanted_bytes);
        let full = is_full.then_some(NotReadyReason::DiskFull { wanted_bytes });
        let is_alone = context.role().lacks_majority();
        let alone = is_alone.then_some(NotReadyReason::NoMajority);
        // A replica that waits for disk space hears no leader either.
        let is_node_full = context.role().is_full_node();
        let reason = self
            .cluster_observer()
            .and_then(|node| if is_alone && !is_node_full { node.refusal() } else { node.unreadiness() });
        let behind = reason.map(|reason| NotReadyReason::OutOfSync { reason });
        let outage = context.role().outage();
        let unreachable = outage.map(|error| NotReadyReason::Unreachable { error });
        let is_locked = context.lock.lock().is_some();
        let is_lost = is_locked
            && context.fs.is_native()
            && has_lost_name(&*context.fs, context.lock_id, &context.dir.join(LOCK));
        let lost = is_lost.then_some(NotReadyReason::DirectoryLost);
        let is_taken_over = is_locked && Permit::of(&context.dir).is_lost();
        let taken_over = is_taken_over.then_some(NotReadyReason::TakenOver);
        let local = lost.into_iter().chain(taken_over).chain(opening).chain(fenced);
        local.chain(refused).chain(full).chain(alone).chain(behind).chain(unreachable).collect()
    }

    fn disk(&self) -> DiskSnapshot {
        let context = self.registry().context();
        let budget = context.maintenance.budget();
        DiskSnapshot {
            free_bytes: context.fs.known_free_space(&context.dir),
            min_free_bytes: context.min_free,
            budget_bytes: budget.limit(),
            used_bytes: budget.limit().map(|_| budget.used()),
        }
    }

    fn open_partitions(&self) -> Open {
        let open = self.registry().context().maintenance.open_partitions();
        open.into_iter().map(|open| (open.log().partition_key(), open)).collect()
    }

    fn group_snapshots(&self, known: KnownGroups, open: &Open, pipelines: &[PipelineStatus]) -> Vec<GroupSnapshot> {
        let (KnownGroups { mut live, reserved, offsets, now }, context) = (known, self.registry().context());
        let names: &SortedMap<TopicId, TopicName> =
            &context.meta.topics().into_iter().map(|(name, entry)| (entry.id, name)).collect();
        let (mut all_members, mut reading) = (SortedMap::new(), SortedMap::new());
        for group in SortedSet::from_iter(live.keys().chain(&reserved).cloned()) {
            let started = live.get_mut(&group).map(|view| std::mem::take(&mut view.start_offsets)).unwrap_or_default();
            let described = live.get(&group).map(|view| &view.group);
            let GroupMembers { members, assigned } =
                GroupMembers::new(self, &group, described, reserved.contains(&group), names, now);
            all_members.insert(group.clone(), members);
            reading.insert(group, Reading { started, assigned });
        }
        let positions = position::positions(offsets.as_deref(), &context.meta.partition_counts(), reading, |_| true);
        let mut queues = offsets.as_deref().map(QueueCommits::new).unwrap_or_default();
        let snapshot = |(group, positions): (String, SortedMap<TopicIdPartition, Position>)| {
            // Workers receive the error.
            let queue = queues.take(self, &group);
            let partition = |(place, position): (TopicIdPartition, Position)| {
                let name = TopicPartition { topic: names.get(&place.0)?.clone(), partition: place.1 };
                let (Some(open), Ok(queue)) = (open.get(&place), &queue) else {
                    let is_listed = open.contains_key(&place) || matches!(position, Position::Committed(_));
                    return is_listed.then(|| GroupPartition::unknown(name, position));
                };
                let position = position
                    .checked(|at| offsets.as_ref().is_some_and(|it| it.end_check().is_beyond_end(&group, open, at)));
                Some(GroupPartition::new(self, &OpenPosition::new(position, open, queue.as_ref())))
            };
            let mut partitions: Vec<_> = positions.into_iter().filter_map(partition).collect();
            partitions.compact_sort_by(|a, b| a.partition.cmp(&b.partition));
            let workers = count_workers(self, &group);
            let (state, generation) = match live.get(&group) {
                Some(GroupView { group, .. }) => (group.state, group.generation),
                None if reserved.contains(&group) || workers > 0 => (GroupState::Stable, 0),
                None => (GroupState::Empty, 0),
            };
            let members = all_members.remove(&group).unwrap_or_default();
            GroupSnapshot { group, state, generation, members, workers, partitions }
        };
        positions.into_iter().filter(|(group, _)| !belongs_to_source(group, pipelines)).map(snapshot).collect()
    }

    fn memory_metrics(&self) -> Vec<MemoryTopicSnapshot> {
        let metrics = self.memory_directory().metrics().into_iter();
        metrics.map(|(topic, metrics)| MemoryTopicSnapshot { topic, metrics }).collect()
    }
}

impl GroupPartition {
    fn new(broker: &Broker, at: &OpenPosition<'_>) -> Self {
        Self {
            partition: at.partition.name().clone(),
            offset: at.offset(),
            lag: at.lag().ok().map(|(lag, _)| lag),
            oldest_unread_age: at.oldest_unread_age(broker),
            is_beyond_end: at.position.is_beyond_end(),
        }
    }

    /// Describes a position whose lag cannot be counted.
    fn unknown(partition: TopicPartition, position: Position) -> Self {
        Self { partition, offset: position.offset(0), lag: None, oldest_unread_age: None, is_beyond_end: false }
    }
}

impl DiskSnapshot {
    fn has_room(&self, bytes: u64) -> bool {
        let on_disk = self.free_bytes.is_none_or(|free| free >= self.min_free_bytes.saturating_add(bytes));
        let in_budget = self.budget_bytes.zip(self.used_bytes);
        on_disk && in_budget.is_none_or(|(budget, used)| budget.saturating_sub(used) >= bytes)
    }
}

impl ListenerSnapshot {
    /// Reads a listener's metrics. Returns `None` if the listener is closed.
    fn new((addr, port): (SocketAddr, Arc<dyn ListenerStats>)) -> Option<Self> {
        let (metrics, mut clients) = (port.read()?, port.clients());
        clients.compact_sort();
        Some(Self { addr, metrics, clients })
    }
}

impl TopicSnapshot {
    fn new((topic, Entry { id, config }): (TopicName, Entry), open: &Open) -> Self {
        let partitions = open.range((id, 0)..=(id, PartitionId::MAX)).map(|((_, number), partition)| {
            PartitionSnapshot { partition: *number, is_fenced: is_fenced(partition), metrics: partition.metrics() }
        });
        Self { topic, config, partitions: partitions.collect() }
    }
}

#[cfg(feature = "json")]
fn settings<S: serde::Serializer>(config: &TopicConfig, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(config.entries())
}

/// Returns whether `group` is the one that a source reserves to keep other instances out. Such a group reads nothing.
fn belongs_to_source(group: &str, pipelines: &[PipelineStatus]) -> bool {
    let is_source = |name| pipelines.iter().any(|it| it.kind == PipelineKind::Source && it.name == name);
    group.strip_prefix(PIPELINE_GROUP_PREFIX).is_some_and(is_source)
}

fn is_fenced(partition: &Partition) -> bool {
    matches!(partition.log().failure(), Some(LogFailure::Failed { .. }))
}

#[cfg(all(test, feature = "json"))]
mod tests {
    use super::*;
    use crate::common::config::Start;
    use crate::common::record::Record;
    use crate::platform::time::Clock;

    #[test]
    fn json_snapshot_has_string_names_and_seconds() {
        let clock = Clock::manual(Timestamp(0));
        let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker");
        let topic = broker.topic("orders").create().expect("a topic");
        broker.group("billing").reset(Start::Earliest, ["orders"]).expect("set");
        topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
        clock.advance(Duration::from_millis(1500));
        let json = serde_json::to_value(broker.snapshot().expect("a snapshot")).expect("the snapshot serializes");
        assert_eq!(json["at"], 1500);
        let partition = serde_json::json!({
            "partition": { "topic": "orders", "partition": 0 }, "offset": 0, "lag": 1, "oldest_unread_age": 1.5,
        });
        assert_eq!(json["groups"][0]["partitions"][0], partition);
    }
}
