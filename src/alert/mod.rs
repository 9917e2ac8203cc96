//! Alerts: events that the broker reports to its operator as they happen.
//!
//! Each subscriber has its own memory topic. A slow subscriber never blocks the broker: it loses the oldest alerts and
//! is notified of how many. Recovery usually runs before the application can subscribe, so its alerts are replayed to
//! every new subscriber.

use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "queues")]
use crate::common::config::OnFull;
use crate::common::error::Corruption;
#[cfg(feature = "queues")]
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicPartition};
use crate::memory;
use crate::platform::counter::Counter;
use crate::platform::sync::plain::Mutex;
use crate::storage::truncation::QuarantinedTail;

/// An event that the broker's operator should know about; see [`Broker::alerts`](crate::Broker::alerts). Its `Display`
/// output describes the event in one sentence, which also goes to the application's [logger](crate::docs::services#alerts).
///
/// No alert about a pipeline makes the broker unready, so watch these alerts or the metric `headwater_pipeline_state`.
/// A sink's lag raises the same alerts as that of any other group.
///
/// On a cluster node, a change of the shards must last three seconds to raise an alert, and one alert covers all
/// shards. Alerts on one subject are at least ten seconds apart. A starting node first gets 15 seconds to find its
/// cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Alert {
    /// A partition has failed because of a write or fsync error. It rejects appends until the broker is reopened, and
    /// stays readable up to `durable_end`.
    #[doc(alias = "PartitionFailed")]
    PartitionFenced {
        /// The partition that failed.
        partition: TopicPartition,
        /// The offset after the last record that is known to be on disk.
        durable_end: Offset,
        /// The error message of the operating system.
        reason: String,
    },
    /// A listener has refused a connection or a group member, because of a limit, an invalid request or a failed login. Each
    /// listener raises at most one such alert in ten seconds for each kind of cause.
    ClientRejected {
        /// The client's address.
        peer: SocketAddr,
        /// The cause. It contains no text of the client.
        reason: String,
        /// The number of connections with this kind of cause since its last alert, which have raised none.
        unreported: u64,
    },
    /// A consumer was removed from its group because it timed out or did not release revoked partitions in time. Its
    /// partitions are assigned to the other members.
    MemberEvicted {
        /// The group from which the consumer was evicted.
        group: String,
        /// The member's ID in the group.
        member: String,
        /// The reason for the eviction.
        reason: &'static str,
    },
    /// A consumer group's lag exceeds its [threshold](crate::Broker::alert_on_lag). The alert is not raised again until
    /// the group has caught up.
    #[doc(alias = "ConsumerLag")]
    GroupBehind {
        /// The consumer group that is lagging.
        group: String,
        /// The number of records that the group has not processed, summed over its partitions.
        lag: u64,
        /// The age of the oldest unprocessed record, or `None` if that record cannot be read.
        oldest_unread_age: Option<Duration>,
    },
    /// The lag of a group that exceeded its threshold is within the threshold again.
    GroupCaughtUp {
        /// The consumer group that has caught up.
        group: String,
    },
    /// A group or queue has skipped records that it had not read. A consumer whose committed offset or position was
    /// deleted does not skip automatically: it gets [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange).
    RecordsSkipped {
        /// The group or queue that skipped the records.
        group: String,
        /// The partition in which records were skipped.
        partition: TopicPartition,
        /// The skipped offsets, from the reader's old position to its new one.
        offsets: Range<Offset>,
        /// The number of skipped offsets that had not been processed, including transaction markers.
        count: u64,
        /// The reason why the records were skipped.
        reason: &'static str,
    },
    /// Partitions were added to a topic that has the name of an [`IdempotentProducer`](crate::IdempotentProducer). If it resends an
    /// earlier record, another partition may get that record and store it again.
    ResendsMayDuplicate {
        /// The topic's name.
        topic: String,
        /// One of the topic's producer names, or `None` if they cannot be read.
        producer: Option<String>,
    },
    /// A [queue](crate::Queue) needs attention. An outage raises this once. The causes are:
    ///
    /// - The queue cannot move waiting jobs out of their topic or fsync job IDs, or may not create or enlarge its
    ///   dead-letter topic.
    /// - Its state has reached 80% of the [limit](crate::BrokerBuilder::queue_state_limit).
    /// - One of its topics was deleted, with any unfinished jobs, or is denied on Apache Kafka.
    /// - A new queue will miss waiting jobs that only another queue still has, for example after a renaming.
    /// - A [worker](crate::Worker) cannot take or settle jobs, or a handle has lost its queue or cannot get its metrics.
    /// - A blocking handler has exceeded its [time limit](crate::Worker::timeout).
    QueueProblem {
        /// The queue's name.
        queue: String,
        /// What has failed, and why.
        problem: String,
    },
    /// Jobs of a [queue](crate::Queue) have failed for good. They stay as dead jobs, which [`Queue::peek`](crate::Queue::peek) lists
    /// with their errors, and [`Queue::redrive`](crate::Queue::redrive) runs again. An open queue raises this at most once a minute,
    /// and once more for the rest when it closes.
    #[non_exhaustive]
    JobsDied {
        /// The queue's name.
        queue: String,
        /// The number of deaths since the last such alert.
        count: u64,
        /// The reason for the last of them, as in the header `headwater.dead.reason`.
        last_reason: &'static str,
    },
    /// The committed offsets of a group have [expired](crate::BrokerBuilder::offsets_retention). A Kafka client that
    /// returns to the group starts at its `auto.offset.reset`. The alert is retained for later subscribers.
    OffsetsExpired {
        /// The group whose committed offsets expired.
        group: String,
        /// The number of partitions in which the group had committed offsets.
        partitions: usize,
    },
    /// A topic in which a group had committed offsets has been deleted, and the offsets with it. In a new topic of the
    /// same name, the group begins at its [`Start`](crate::Start) or `auto.offset.reset`.
    OffsetsDeleted {
        /// The group whose committed offsets were deleted.
        group: String,
    },
    /// A group's committed offset is beyond the end of its log, because a Kafka client committed it, or because the log
    /// was restored or has lost records. Unless the group is [reset](crate::GroupHandle::reset), it skips the records
    /// that get the offsets in between. The alert is retained for later subscribers, and is not raised again until the
    /// offset has been within the log.
    CommitBeyondEnd {
        /// The group or queue.
        group: String,
        /// The partition of the commit.
        partition: TopicPartition,
        /// The committed offset.
        offset: Offset,
        /// The log end offset at the time of the commit or of the check, or when the partition was opened.
        end: Offset,
    },
    /// More than seven eighths of the [disk budget](crate::BrokerBuilder::disk_budget) are in use, and no more segments
    /// may be deleted. The alert is not raised again until space has been freed.
    #[doc(alias = "DiskBudgetLow")]
    DiskBudgetShort {
        /// The disk space that the files of all topics use, in bytes.
        used_bytes: u64,
        /// The configured disk budget, in bytes.
        budget_bytes: u64,
    },
    /// A cluster node found a corrupt segment and rewrote it with data from other replicas. No records were lost, but
    /// the disk may be failing. A copy of the corrupt file is in `quarantine/`.
    SegmentRepaired {
        /// The first corrupt range in the segment.
        damage: Arc<Corruption>,
    },
    /// A cluster node could not repair a corrupt segment in time. Readers of the corrupt range now get an error instead
    /// of waiting. The node keeps retrying the repair.
    RepairOverdue {
        /// The first corrupt range in the segment.
        damage: Arc<Corruption>,
        /// The reason why the repair has not succeeded.
        reason: String,
    },
    /// Recovery truncated more than a half-written batch from the end of a log, and a power loss does not explain that.
    /// The removed records were not known to be fsynced, and their offsets are reused for new records.
    LogTruncated {
        /// The partition whose log was truncated.
        partition: TopicPartition,
        /// The log end offset after the truncation.
        end_offset: Offset,
        /// The problem that recovery found at the truncation point.
        reason: &'static str,
        /// The valid batches that followed the truncation point, and the files in which they were saved.
        quarantined: Vec<QuarantinedTail>,
    },
    /// Recovery or a reader found records that are corrupt or missing. Their offsets are not reused. The alert is
    /// raised once per corrupt range, regardless of the [policy](crate::OnCorruption).
    CorruptionFound {
        /// The corrupt or missing segment file, and the affected offsets.
        damage: Arc<Corruption>,
    },
    /// A partition's control file or its producer snapshots were missing or unusable, and were rebuilt from the
    /// segments. Information that only those files held is lost: a log start offset inside a segment, or the state of
    /// producers whose records were deleted.
    FileRebuilt {
        /// The partition that the rebuilt file belongs to.
        partition: TopicPartition,
        /// The path of the file that was rebuilt.
        path: PathBuf,
    },
    /// Segments were restored to a partition after their loss was [skipped](crate::OnCorruption::Skip), and they precede the
    /// log start offset. They are kept, but not read. If the partition has no `losses` file, they are kept only until
    /// that offset advances.
    ///
    /// Backups omit these segments. Move them out of the partition's directory, here to `saved/`, and recover their
    /// records through a copy of the stopped broker's directory:
    ///
    /// ```text
    /// cp -a data scratch
    /// rm scratch/topics/ID-0/* && cp saved/*.log scratch/topics/ID-0/
    /// headwater export orders --partition 0 --dir scratch > orders.jsonl
    /// headwater import orders orders.jsonl --dir data
    /// ```
    SegmentsIgnored {
        /// The partition to which the segments were restored.
        partition: TopicPartition,
        /// The segment files, in offset order.
        paths: Vec<PathBuf>,
    },
    /// The file of a deleted segment cannot be removed, so its space is not freed. Each housekeeping pass tries again.
    #[non_exhaustive]
    RemovalFailed {
        /// The segment's partition.
        partition: TopicPartition,
        /// The file and the error.
        reason: String,
    },
    /// A directory needs the operator's attention: its file system cannot fsync it, or it still has the files of a deleted
    /// topic. The broker goes on.
    #[non_exhaustive]
    StorageWarning {
        /// The directory.
        path: PathBuf,
        /// The problem and its consequence.
        reason: String,
    },
    /// A file of the shared write-ahead log is corrupt, too short or missing. Its valid entries are still used. If the
    /// machine lost power, each partition that may have lost records follows the
    /// [corruption policy](crate::BrokerBuilder::on_corruption).
    ///
    /// With `Refuse`, those partitions do not open, so put the file back if you can. Otherwise `Skip` opens them within
    /// about five seconds, keeps every intact record, and reports the gaps. That is final: a file that you put back
    /// later is ignored. Keep the policy until all readers have passed the gaps, and delete `wal-*.corrupt.*`.
    WalCorrupt {
        /// The corrupt file.
        path: PathBuf,
        /// The byte position of the first corrupt data in the file.
        position: u64,
    },
    /// A [pipeline](crate::connect) has an error that the operator must correct. Unless that is a gap in the data, the
    /// pipeline continues by itself afterwards.
    PipelineFailed {
        /// The pipeline's name.
        pipeline: String,
        /// What failed, and what to do.
        reason: String,
    },
    /// A pipeline cannot make progress and keeps trying. This is raised once per outage.
    PipelineRetrying {
        /// The pipeline's name.
        pipeline: String,
        /// The first error of the outage.
        reason: String,
    },
    /// A pipeline runs, but has a problem that needs attention, such as a table whose copy is incomplete. Its status
    /// shows the problem for as long as it lasts.
    PipelineWarning {
        /// The pipeline's name.
        pipeline: String,
        /// The problem and its remedy.
        reason: String,
    },
    /// A pipeline is repairing a table by itself, as after a migration. Nobody needs to act.
    PipelineInfo {
        /// The pipeline's name.
        pipeline: String,
        /// What the pipeline is doing, and why.
        message: String,
    },
    /// A pipeline that was retrying or had failed has made progress, or its last warning has ended.
    PipelineRecovered {
        /// The pipeline's name.
        pipeline: String,
    },
    /// A pipeline has written a bad record to its dead-letter topic. This is raised at most once a minute per pipeline.
    DeadLetterWritten {
        /// The pipeline's name.
        pipeline: String,
        /// The dead-letter topic.
        topic: String,
        /// Why the record is bad.
        reason: String,
    },
    /// A standalone broker cannot append the records of a committed [atomic batch](crate::AtomicBatch) to all their
    /// partitions. None is lost: the broker tries again at the next atomic batch, in housekeeping, and when it is
    /// reopened. Until that succeeds, new atomic batches fail with the same cause. If the cause is a corrupt redo log,
    /// the broker does not try again; see [`OnCorruption::Skip`](crate::OnCorruption::Skip).
    AtomicBatchStalled {
        /// The error of the failed append or fsync, or the corruption.
        reason: String,
    },
    /// Another system keeps more data for a source than the pipeline's threshold, and may run out of space. For
    /// PostgreSQL this is the WAL of the replication slot.
    SourceRetainsData {
        /// The pipeline's name.
        pipeline: String,
        /// The amount of data, in bytes.
        bytes: u64,
    },
    /// A node has become a member of the cluster.
    NodeJoined {
        /// The node's ID.
        node: u64,
        /// The node's name.
        name: String,
    },
    /// A node has left the cluster, or was removed from it.
    NodeLeft {
        /// The node's ID.
        node: u64,
        /// The node's name.
        name: String,
    },
    /// A member of the cluster has not responded to this node for three to six seconds.
    NodeDown {
        /// The node's ID.
        node: u64,
        /// The node's name.
        name: String,
    },
    /// A member that was down responds again.
    NodeUp {
        /// The node's ID.
        node: u64,
        /// The node's name.
        name: String,
    },
    /// This node no longer takes part in its cluster, because it has failed or is no longer a member.
    NodeStopped {
        /// What has happened, and what to do.
        reason: String,
    },
    /// One of the [`ClusterSnapshot::warnings`](crate::ClusterSnapshot::warnings) has lasted three seconds, or this node has
    /// refused a backup.
    ClusterProblem {
        /// What is wrong, and what to do.
        problem: String,
    },
    /// This node has been without a leader in some shards for three seconds, so sends to them wait. The alert is raised
    /// again when the list changes.
    QuorumLost {
        /// All shards that have no leader.
        shards: Vec<u32>,
    },
    /// Every shard has a leader again.
    QuorumRestored,
    /// Shards have new leaders. One alert covers all changes since the last one, which is at least ten seconds old.
    LeadersChanged {
        /// Each shard whose leader has changed, with the name of the new leader.
        leaders: Vec<(u32, String)>,
    },
    /// Voters have been out of sync for three seconds. The alert is raised again when the list changes.
    ReplicasOutOfSync {
        /// All shards that have such a voter.
        shards: Vec<u32>,
    },
    /// All voters of all shards are in sync again.
    ReplicasInSync,
    /// This node has formed a new cluster after a [lost quorum](crate::docs::cluster#recovering-from-permanent-quorum-loss).
    /// The alert is retained for later subscribers.
    ClusterRecovered {
        /// The partitions that have lost records, because no survivor had them.
        lost: Vec<TopicPartition>,
        /// The partitions in which the missing nodes may have acknowledged records that no survivor had received.
        uncertain: Vec<TopicPartition>,
    },
    /// The last handle of a remote broker was dropped before the broker had acknowledged all records. They may be lost.
    /// To learn the outcome of each send, [flush](crate::Producer::flush) the producers first.
    SendsAbandoned {
        /// The number of records that were not acknowledged.
        records: u64,
    },
    /// A remote broker no longer has records that a consumer has read, after a restore, a power loss or an unclean election.
    /// The consumer has gone back, so that it reads the records that take their offsets.
    LogDiverged {
        /// The consumer's group, if it has one.
        group: Option<String>,
        /// The partition that has lost records.
        partition: TopicPartition,
        /// The offsets from the consumer's new position to its old one.
        offsets: Range<Offset>,
    },
}

impl Alert {
    /// Returns the level at which the alert is logged.
    #[doc(hidden)]
    pub fn level(&self) -> ::log::Level {
        match self {
            Self::PartitionFenced { .. }
            | Self::RepairOverdue { .. }
            | Self::LogTruncated { .. }
            | Self::CorruptionFound { .. }
            | Self::WalCorrupt { .. }
            | Self::PipelineFailed { .. }
            | Self::AtomicBatchStalled { .. }
            | Self::NodeStopped { .. }
            | Self::QuorumLost { .. }
            | Self::SendsAbandoned { .. } => ::log::Level::Error,
            Self::GroupCaughtUp { .. }
            | Self::PipelineInfo { .. }
            | Self::PipelineRecovered { .. }
            | Self::NodeJoined { .. }
            | Self::NodeLeft { .. }
            | Self::NodeUp { .. }
            | Self::QuorumRestored
            | Self::LeadersChanged { .. }
            | Self::ReplicasInSync => ::log::Level::Info,
            _ => ::log::Level::Warn,
        }
    }
}

/// Displays sorted numbers after a noun, as in `shard 3` or `shards 0-2, 5`.
pub(crate) struct Numbers<'a>(pub(crate) &'a str, pub(crate) &'a [u32]);

impl fmt::Display for Numbers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(noun, numbers) = self;
        let runs = numbers.chunk_by(|one, next| one.checked_add(1) == Some(*next)).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        write!(f, "{noun}{} {}", if numbers.len() == 1 { "" } else { "s" }, Vec::from_iter(runs).join(", "))
    }
}

/// Displays sorted partitions by topic, as in `jobs (partition 1), orders (partitions 0-2, 5)`.
pub(crate) struct Partitions<'a>(pub(crate) &'a [TopicPartition]);

impl fmt::Display for Partitions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topics = self.0.chunk_by(|one, next| one.topic == next.topic).map(|run| {
            let numbers = Vec::from_iter(run.iter().map(|it| it.partition));
            format!("{} ({})", run[0].topic, Numbers("partition", &numbers))
        });
        f.write_str(&Vec::from_iter(topics).join(", "))
    }
}

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PartitionFenced { partition, durable_end, reason } => {
                write!(f, "{partition} has failed, rejects writes and is readable up to offset {durable_end}: {reason}")
            }
            Self::ClientRejected { peer, reason, unreported } => {
                write!(f, "rejected the client at {peer}: {reason}")?;
                if *unreported > 0 {
                    write!(f, " ({unreported} more since the last such alert)")?;
                }
                Ok(())
            }
            Self::MemberEvicted { group, member, reason } => {
                write!(f, "{member} was evicted from group {group:?}: {reason}")
            }
            Self::GroupBehind { group, lag, oldest_unread_age: Some(age) } => {
                write!(f, "group {group:?} is {lag} records behind, and the oldest unread record is {age:?} old")
            }
            Self::GroupBehind { group, lag, oldest_unread_age: None } => {
                write!(f, "group {group:?} is {lag} records behind")
            }
            Self::AtomicBatchStalled { reason } => {
                write!(f, "an atomic batch cannot be completed, and new ones are rejected until it is: {reason}")
            }
            Self::GroupCaughtUp { group } => write!(f, "group {group:?} has caught up"),
            Self::RecordsSkipped { group, partition, offsets: Range { start, end }, count, reason } => {
                write!(f, "group {group:?} skips {count} records of {partition} (offsets {start}..{end}): {reason}")
            }
            Self::ResendsMayDuplicate { topic, producer } => write!(
                f,
                "topic {topic:?} has new partitions, so earlier records that a named producer{} resends may be stored twice; \
                 resend them only to their former partitions",
                producer.as_ref().map(|name| format!(" such as {name:?}")).unwrap_or_default()
            ),
            Self::QueueProblem { queue, problem } => write!(f, "queue {queue:?}: {problem}"),
            Self::JobsDied { queue, count, last_reason } => {
                let jobs = if *count == 1 { "job has" } else { "jobs have" };
                let remedy = "list the dead jobs, and redrive or purge them";
                write!(f, "queue {queue:?}: {count} {jobs} died, the last with the reason {last_reason:?}; {remedy}")
            }
            Self::OffsetsExpired { group, partitions } => {
                write!(f, "the committed offsets of group {group:?} in {partitions} partitions have expired")
            }
            Self::OffsetsDeleted { group } => {
                write!(f, "group {group:?} has lost its committed offsets in a topic that was deleted")
            }
            Self::CommitBeyondEnd { group, partition, offset, end } => write!(
                f,
                "group {group:?} has committed offset {offset} in {partition}, but the log ended at {end}; reset the \
                 group, or it will skip the records in between"
            ),
            Self::DiskBudgetShort { used_bytes, budget_bytes } => {
                write!(
                    f,
                    "{used_bytes} of the disk budget's {budget_bytes} bytes are in use, and nothing more can be deleted"
                )
            }
            Self::SegmentRepaired { damage } => {
                let Corruption { partition, path, reason, .. } = &**damage;
                write!(f, "{} of {partition} was corrupt ({reason}) and was repaired from other nodes", path.display())
            }
            Self::RepairOverdue { damage, reason } => {
                let Corruption { partition, from, to, .. } = &**damage;
                write!(f, "offsets {from} to {to} (exclusive) of {partition} are corrupt and not repaired: {reason}")
            }
            Self::LogTruncated { partition, end_offset, reason, quarantined } => {
                write!(f, "recovery truncated {partition} to offset {end_offset} ({reason})")?;
                quarantined.iter().try_for_each(|QuarantinedTail { path, offsets, is_copy }| {
                    match offsets {
                        Some(offsets) => write!(f, "; valid batches of offsets {offsets:?}")?,
                        None => write!(f, "; the bytes of an unreadable segment")?,
                    }
                    let place = if *is_copy { "were copied to" } else { "could not be quarantined and remain in" };
                    write!(f, " {place} {}", path.display())
                })
            }
            Self::CorruptionFound { damage } if damage.is_recorded_loss() => damage.fmt(f),
            Self::CorruptionFound { damage } => {
                let Corruption { partition, path, from, to, reason, .. } = &**damage;
                write!(f, "offsets {from}..{to} of {partition} are corrupt in {} ({reason})", path.display())
            }
            Self::FileRebuilt { partition, path } => {
                write!(f, "{} of {partition} was missing or unusable and was rebuilt from the log", path.display())
            }
            Self::SegmentsIgnored { partition, paths } => {
                let cause = "are not read, because their offsets were skipped when the files were missing";
                let remedy = "move them out, and see \"Salvage\" in the operations guide";
                write!(f, "{} restored segment(s) of {partition} {cause}; {remedy}", paths.len())
            }
            Self::RemovalFailed { partition, reason } => {
                write!(f, "a deleted segment of {partition} still takes space: {reason}")
            }
            Self::StorageWarning { path, reason } => write!(f, "{}: {reason}", path.display()),
            Self::WalCorrupt { path, position } => {
                let risk = "any partition that may have lost records by that gets an alert of its own";
                write!(f, "the write-ahead log {} is corrupt or missing from byte {position}; {risk}", path.display())
            }
            Self::PipelineFailed { pipeline, reason } => write!(f, "pipeline {pipeline:?} has failed: {reason}"),
            Self::PipelineRetrying { pipeline, reason } => write!(f, "pipeline {pipeline:?} is retrying: {reason}"),
            Self::PipelineWarning { pipeline, reason } => write!(f, "pipeline {pipeline:?} has a warning: {reason}"),
            Self::PipelineInfo { pipeline, message } => write!(f, "pipeline {pipeline:?}: {message}"),
            Self::PipelineRecovered { pipeline } => write!(f, "pipeline {pipeline:?} has recovered"),
            Self::DeadLetterWritten { pipeline, topic, reason } => {
                write!(f, "pipeline {pipeline:?} has written a bad record to {topic}: {reason}")
            }
            Self::SourceRetainsData { pipeline, bytes } => {
                write!(f, "the source of pipeline {pipeline:?} keeps {bytes} bytes for it, and may run out of space")
            }
            Self::NodeJoined { node, name } => write!(f, "node {name} (ID {node}) has joined the cluster"),
            Self::NodeLeft { node, name } => write!(f, "node {name} (ID {node}) has left the cluster"),
            Self::NodeDown { node, name } => write!(f, "node {name} (ID {node}) is down or unreachable"),
            Self::NodeUp { node, name } => write!(f, "node {name} (ID {node}) is up again"),
            Self::ClusterProblem { problem } => f.write_str(problem),
            Self::NodeStopped { reason } => write!(f, "this node has stopped replicating: {reason}"),
            Self::QuorumLost { shards } => {
                let remedy = "start the missing nodes, or check the network and the disks";
                write!(f, "this node reaches no quorum in {}, so sends wait; {remedy}", Numbers("shard", shards))
            }
            Self::SendsAbandoned { records } => {
                write!(f, "the connection has closed with {records} records unacknowledged, which may be lost")
            }
            Self::LogDiverged { group, partition, offsets: Range { start, end } } => {
                let reader = group.as_ref().map_or_else(|| "a consumer".into(), |group| format!("group {group:?}"));
                write!(
                    f,
                    "{partition} has lost the records {start}..{end} that {reader} had read; it continues at {start}"
                )
            }
            Self::QuorumRestored => f.write_str("every shard has a quorum again"),
            Self::LeadersChanged { leaders } => {
                let mut by_name: SortedMap<&str, Vec<u32>> = SortedMap::new();
                leaders.iter().for_each(|(shard, name)| by_name.entry(name).or_default().push(*shard));
                let parts =
                    by_name.iter().map(|(name, shards)| format!("node {name} now leads {}", Numbers("shard", shards)));
                f.write_str(&Vec::from_iter(parts).join("; "))
            }
            Self::ReplicasOutOfSync { shards } => write!(f, "replicas are out of sync in {}", Numbers("shard", shards)),
            Self::ReplicasInSync => f.write_str("all replicas are in sync again"),
            Self::ClusterRecovered { lost, uncertain } => {
                f.write_str("this node has formed a new cluster")?;
                if !lost.is_empty() {
                    write!(f, "; records are lost in {}", Partitions(lost))?;
                }
                if !uncertain.is_empty() {
                    write!(f, "; the last acknowledged records may be missing in {}", Partitions(uncertain))?;
                }
                Ok(())
            }
        }
    }
}

/// The consumer lag at which the broker raises an alert; see [`Broker::alert_on_lag`](crate::Broker::alert_on_lag). The
/// alert is raised as soon as either limit is exceeded.
///
/// ```
/// use headwater::LagThreshold;
/// use std::time::Duration;
/// let limit = LagThreshold::lag(10_000).age(Duration::from_secs(300));
/// assert_eq!(limit.lag, Some(10_000));
/// assert_eq!(LagThreshold::none().unread_age, None);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct LagThreshold {
    /// The maximum number of unprocessed records, summed over the group's partitions.
    pub lag: Option<u64>,
    /// The maximum age of the group's oldest unprocessed record, measured from its timestamp.
    pub unread_age: Option<Duration>,
}

impl LagThreshold {
    /// Returns a threshold without limits, which never raises an alert.
    pub const fn none() -> Self {
        Self { lag: None, unread_age: None }
    }

    /// Returns a threshold on the number of unprocessed records; see [`lag`](Self::lag).
    pub const fn lag(records: u64) -> Self {
        Self { lag: Some(records), ..Self::none() }
    }

    /// Adds a limit on the age of the oldest unprocessed record; see [`unread_age`](Self::unread_age).
    pub const fn age(self, age: Duration) -> Self {
        Self { unread_age: Some(age), ..self }
    }
}

/// The number of unread alerts that a subscriber can hold before it loses the oldest one. Retained alerts, which are
/// replayed when it subscribes, get additional capacity.
#[cfg(feature = "queues")]
const CAPACITY: usize = 256;
/// The maximum number of alerts that are retained for replay to later subscribers.
const RETAINED_MAX: usize = 4096;

/// The broker's alert channel, which delivers every alert to all subscribers.
#[derive(Debug)]
pub(crate) struct Alerts {
    /// The subscribers and the retained alerts. No other lock is taken and no waker is called while this lock is held.
    listeners: Mutex<Listeners>,
    /// The number of evicted group members, counted even if there is no subscriber.
    evicted: Counter,
    /// The number of records that groups and queues have skipped.
    skipped: Counter,
    /// The number of logs that have failed.
    fenced: Counter,
}

#[derive(Debug, Default)]
struct Listeners {
    /// One memory topic per subscriber.
    topics: Vec<memory::Topic<Alert>>,
    /// The alerts that are replayed to each new subscriber, because they may be raised before anything subscribes.
    kept: Vec<Alert>,
}

impl Alerts {
    pub(crate) fn new() -> Self {
        Self { listeners: Mutex::default(), evicted: Counter::new(), skipped: Counter::new(), fenced: Counter::new() }
    }

    /// Subscribes to the [retained](Self::raise_and_retain) alerts and to all future ones.
    ///
    /// # Errors
    /// Fails if the subscriber's buffer cannot be allocated.
    #[cfg(feature = "queues")]
    pub(crate) fn subscribe(&self) -> Result<memory::Consumer<Alert>> {
        let mut listeners = self.listeners.lock();
        listeners.topics.retain(|topic| !topic.metrics().groups.is_empty());
        let builder = memory::Builder::<Alert>::new(Arc::default(), "alerts", None);
        let topic = builder.capacity(CAPACITY + listeners.kept.len()).on_full(OnFull::DropOldest).create()?;
        let consumer = topic.consumer();
        listeners.kept.iter().for_each(|alert| send(&topic, alert));
        listeners.topics.push(topic);
        Ok(consumer)
    }

    /// Sends `alert` to the current subscribers. This calls the logger and wakers, which may run user code.
    pub(crate) fn raise(&self, alert: Alert) {
        self.publish(alert, false);
    }

    /// Sends `alert` to the current subscribers and retains it for replay to later ones.
    pub(crate) fn raise_and_retain(&self, alert: Alert) {
        self.publish(alert, true);
    }

    /// Raises and retains an alert about a failure that every retry repeats, unless it is retained already or cannot be.
    pub(crate) fn raise_once(&self, alert: Alert) {
        let listeners = self.listeners.lock();
        let is_new = listeners.kept.len() < RETAINED_MAX && !listeners.kept.contains(&alert);
        drop(listeners);
        if is_new {
            self.publish(alert, true);
        }
    }

    /// Raises and retains an alert about a group's offsets. Clients can cause any number of those, so they leave most
    /// of the room for retained alerts to the others.
    pub(crate) fn raise_for_group(&self, alert: Alert) {
        let has_room = self.listeners.lock().kept.len() < RETAINED_MAX / 4;
        self.publish(alert, has_room);
    }

    fn publish(&self, alert: Alert, is_kept: bool) {
        write_to_log(&alert);
        if matches!(alert, Alert::MemberEvicted { .. }) {
            self.evicted.add(1);
        }
        if matches!(alert, Alert::PartitionFenced { .. }) {
            self.fenced.add(1);
        }
        if let Alert::RecordsSkipped { count, .. } = alert {
            self.skipped.add(count);
        }
        let topics = {
            let mut listeners = self.listeners.lock();
            if is_kept && listeners.kept.len() < RETAINED_MAX {
                listeners.kept.push(alert.clone());
            }
            listeners.topics.clone()
        };
        topics.iter().for_each(|topic| send(topic, &alert));
    }

    /// Returns the number of group members that were evicted.
    #[cfg(feature = "queues")]
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted.value()
    }

    /// Returns how many records groups and queues have skipped.
    #[cfg(feature = "queues")]
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.value()
    }

    /// Returns whether a write or an fsync of any log has failed.
    #[cfg(feature = "network")]
    pub(crate) fn has_fenced(&self) -> bool {
        self.fenced.value() > 0
    }

    /// Closes the channel of every current subscriber.
    pub(crate) fn close(&self) {
        let topics = std::mem::take(&mut self.listeners.lock().topics);
        topics.iter().for_each(memory::Topic::close);
    }
}

/// Passes `alert` to the application's `tracing` subscriber, or else to its logger. Not to both, because a subscriber usually gets
/// the logger's records too.
fn write_to_log(alert: &Alert) {
    #[cfg(feature = "tracing")]
    if !::tracing::dispatcher::get_default(::tracing::Dispatch::is::<::tracing::subscriber::NoSubscriber>) {
        event!(target: "headwater::alert", WARN, "alert", alert = alert);
        return;
    }
    ::log::log!(target: "headwater", alert.level(), "{alert}");
}

fn send(topic: &memory::Topic<Alert>, alert: &Alert) {
    // Creating a producer fails if the topic is closed, and then the alert is not needed.
    if let Ok(mut producer) = topic.producer() {
        // The send fails only while the subscriber is copying the oldest alert of a full ring.
        let _ = producer.try_send(alert.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::RecvError;

    fn caught_up(number: usize) -> Alert {
        Alert::GroupCaughtUp { group: number.to_string() }
    }

    #[test]
    fn slow_subscriber_blocks_no_alerts_and_reports_lag() {
        let alerts = Alerts::new();
        alerts.raise(caught_up(0));
        let (mut lazy, mut other) = (alerts.subscribe().expect("memory"), alerts.subscribe().expect("memory"));
        for number in 1..=CAPACITY + 5 {
            alerts.raise(caught_up(number));
            assert_eq!(other.try_recv(), Ok(Some(caught_up(number))));
        }
        let Err(RecvError::Lagged(lagged)) = lazy.recv() else { panic!("the subscriber should have lagged") };
        assert_eq!(lazy.recv(), Ok(caught_up(lagged.missed as usize + 1)));
        alerts.close();
        assert_eq!(lazy.iter().count(), CAPACITY + 4 - lagged.missed as usize);
    }
}
