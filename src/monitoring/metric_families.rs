//! The table of exported metrics, shared by the Prometheus endpoint and the `metrics` recorder.
//!
//! A metric that Kafka also has uses the name from Prometheus' JMX exporter or `kafka_exporter`. All other names start
//! with `headwater_`. Names include the unit. Counters end in `_total`, and restart at 0 when the measured object is
//! reopened.

use crate::broker::pipeline_status::{PipelineKind, PipelineState, PipelineStatus, SnapshotProgress};
use crate::common::metrics::{ListenerMetrics, PartitionMetrics};
use crate::common::queue_metrics::QueueMetrics;
use crate::memory;
use crate::monitoring::cluster::{ClusterSnapshot, MemberSnapshot, ShardSnapshot};
use crate::monitoring::{GroupPartition, GroupSnapshot, MetricsSnapshot, PartitionSnapshot};

/// A Prometheus metric family: all samples that share a metric name.
pub(super) struct MetricFamily {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) help: &'static str,
    sample: Sample,
}

/// The Prometheus metric type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A value that only increases. It restarts at 0 when the broker, topic, queue, pipeline or listener that it
    /// describes is reopened.
    Counter,
    Gauge,
}

/// The kind of object that a metric describes, with the function that reads its value.
enum Sample {
    Broker(fn(&MetricsSnapshot) -> Option<f64>),
    /// A metric that only a cluster node has.
    Cluster(fn(&ClusterSnapshot) -> u64),
    Member(fn(&MemberSnapshot) -> u64),
    Shard(fn(&ShardSnapshot) -> u64),
    /// A per-topic metric: the sum over the topic's partitions.
    Topic(fn(&PartitionMetrics) -> u64),
    Partition(fn(&PartitionSnapshot) -> u64),
    Group(fn(&GroupSnapshot) -> u64),
    GroupPartition(fn(&GroupPartition) -> Option<f64>),
    Queue(fn(&QueueMetrics) -> Option<f64>),
    MemoryTopic(fn(&memory::Metrics) -> f64),
    /// A metric for each named consumer group of a memory topic. Anonymous groups are omitted because no label could
    /// tell them apart.
    MemoryGroup(fn(&memory::GroupMetrics) -> u64),
    Pipeline(fn(&PipelineStatus) -> Option<u64>),
    /// A sample for each pipeline and each possible state. The states that a pipeline is not in are reported as 0,
    /// because a recorder keeps the last value of a series that disappears.
    PipelineStates,
    Port(fn(&ListenerMetrics) -> u64),
}

const PIPELINE_STATES: [PipelineState; 7] = [
    PipelineState::Starting,
    PipelineState::Running,
    PipelineState::Retrying,
    PipelineState::Standby,
    PipelineState::Failed,
    PipelineState::Stopped,
    PipelineState::Paused,
];

use Sample::{
    Broker, Cluster, Group, GroupPartition as InPartition, Member, MemoryGroup, MemoryTopic, Partition, Pipeline,
    PipelineStates, Port, Queue, Shard, Topic,
};

pub(super) const FAMILIES: &[MetricFamily] = &[
    gauge(
        "headwater_ready",
        "1 if the broker is ready to serve all requests, otherwise 0",
        Broker(|it| Some(f64::from(u8::from(it.unready.is_empty())))),
    ),
    gauge("headwater_disk_free_bytes", "Free space on the data disk", Broker(|it| it.disk.free_bytes.map(float))),
    gauge("headwater_disk_budget_bytes", "Disk budget of all topics", Broker(|it| it.disk.budget_bytes.map(float))),
    gauge("headwater_disk_used_bytes", "Disk budget in use", Broker(|it| it.disk.used_bytes.map(float))),
    counter(
        "headwater_members_evicted_total",
        "Group members evicted after a timeout",
        Broker(|it| Some(float(it.members_evicted))),
    ),
    counter(
        "headwater_records_skipped_total",
        "Records that groups and queues skipped without reading them",
        Broker(|it| Some(float(it.records_skipped))),
    ),
    gauge(
        "headwater_cluster_health",
        "0 if the cluster is healthy, 1 if it is degraded, 2 if it is unavailable",
        Cluster(|it| it.health() as u64),
    ),
    gauge(
        "kafka_server_replicamanager_leadercount",
        "Partitions that this node leads",
        Cluster(|it| it.sum_led(|shard| shard.partitions)),
    ),
    gauge(
        "kafka_server_replicamanager_partitioncount",
        "Partitions of which this node is a voting replica",
        Cluster(|it| it.partitions_where(|shard| it.node.is_some_and(|node| shard.voters.contains(&node)))),
    ),
    gauge(
        "kafka_server_replicamanager_underreplicatedpartitions",
        "Partitions led by this node that have a replica out of sync",
        Cluster(|it| it.partitions_where(|shard| it.leads(shard) && shard.is_under_replicated())),
    ),
    gauge(
        "kafka_server_replicamanager_underminisrpartitioncount",
        "Partitions led by this node with fewer in-sync replicas than min.insync.replicas",
        Cluster(|it| it.sum_led(|shard| shard.under_min_isr)),
    ),
    gauge(
        "kafka_server_replicamanager_atminisrpartitioncount",
        "Partitions led by this node with exactly min.insync.replicas in-sync replicas",
        Cluster(|it| it.sum_led(|shard| shard.at_min_isr)),
    ),
    gauge(
        "kafka_server_replicamanager_reassigningpartitions",
        "Partitions led by this node whose replicas are moving",
        Cluster(|it| it.partitions_where(|shard| it.leads(shard) && shard.is_moving())),
    ),
    counter(
        "kafka_server_replicamanager_isrshrinks_total",
        "Replicas that dropped out of the ISR of a partition led by this node",
        Cluster(|it| it.isr_shrinks),
    ),
    counter(
        "kafka_server_replicamanager_isrexpands_total",
        "Replicas that returned to the ISR of a partition led by this node",
        Cluster(|it| it.isr_expands),
    ),
    gauge(
        "kafka_controller_kafkacontroller_activecontrollercount",
        "1 if this node leads the metadata shard, otherwise 0",
        Cluster(|it| u64::from(it.shards.first().is_some_and(|metadata| it.leads(metadata)))),
    ),
    gauge(
        "kafka_controller_kafkacontroller_activebrokercount",
        "Members that are up",
        Cluster(|it| it.members.iter().filter(|member| member.is_up).count() as u64),
    ),
    gauge(
        "kafka_controller_kafkacontroller_fencedbrokercount",
        "Members that are down",
        Cluster(|it| it.members.iter().filter(|member| !member.is_up).count() as u64),
    ),
    gauge(
        "kafka_controller_kafkacontroller_globalpartitioncount",
        "Partitions in the cluster",
        Cluster(|it| it.partitions_where(|_| true)),
    ),
    gauge(
        "kafka_controller_kafkacontroller_offlinepartitionscount",
        "Partitions without a leader",
        Cluster(|it| it.partitions_where(|shard| shard.leader.is_none())),
    ),
    gauge(
        "kafka_controller_kafkacontroller_preferredreplicaimbalancecount",
        "Partitions that are not led by their preferred leader",
        Cluster(|it| it.partitions_where(|shard| shard.preferred.first().is_some_and(|id| shard.leader != Some(*id)))),
    ),
    counter(
        "headwater_cluster_leader_elections_total",
        "New shard leaders that this node has seen",
        Cluster(|it| it.leader_elections),
    ),
    gauge(
        "headwater_cluster_node_up",
        "1 if the member responds to this node, otherwise 0",
        Member(|it| u64::from(it.is_up)),
    ),
    gauge(
        "headwater_shard_has_leader",
        "1 if the shard has a leader with a quorum, otherwise 0",
        Shard(|it| u64::from(it.leader.is_some())),
    ),
    gauge("headwater_shard_replicas", "Voting replicas of the shard", Shard(|it| it.voters.len() as u64)),
    gauge(
        "headwater_shard_in_sync_replicas",
        "Voting replicas of the shard that are in sync",
        Shard(|it| it.in_sync.len() as u64),
    ),
    counter("kafka_server_brokertopicmetrics_messagesin_total", "Records appended", Topic(|it| it.records_appended)),
    counter(
        "kafka_server_brokertopicmetrics_bytesin_total",
        "Bytes of batches appended",
        Topic(|it| it.bytes_appended),
    ),
    counter("kafka_server_brokertopicmetrics_bytesout_total", "Bytes of batches read", Topic(|it| it.bytes_read)),
    counter(
        "headwater_appends_refused_total",
        "Appends rejected because the disk was full or the partition was failed or closed",
        Topic(|it| it.appends_refused),
    ),
    counter("headwater_offsets_skipped_total", "Corrupt offsets skipped by consumers", Topic(|it| it.offsets_skipped)),
    counter("headwater_segments_deleted_total", "Log segments deleted", Topic(|it| it.segments_deleted)),
    counter("headwater_bytes_deleted_total", "Bytes of log segments deleted", Topic(|it| it.bytes_deleted)),
    gauge("kafka_log_log_size", "Size of the partition on disk, in bytes", Partition(|it| it.metrics.bytes_on_disk)),
    gauge("kafka_log_log_numlogsegments", "Number of log segments", Partition(|it| it.metrics.segments)),
    gauge("kafka_log_log_logstartoffset", "Log start offset", Partition(|it| it.metrics.log_start)),
    gauge("kafka_log_log_logendoffset", "Log end offset", Partition(|it| it.metrics.log_end)),
    gauge(
        "headwater_log_durable_end_offset",
        "Offset after the last record flushed to disk",
        Partition(|it| it.metrics.durable_end),
    ),
    gauge(
        "headwater_partition_fenced",
        "1 if the partition rejects writes after an I/O error",
        Partition(|it| u64::from(it.is_fenced)),
    ),
    gauge("kafka_consumergroup_members", "Members of the group", Group(|it| it.member_count() as u64)),
    gauge(
        "headwater_consumergroup_generation",
        "Group generation; increases with each rebalance while the group has members",
        Group(|it| u64::from(it.generation)),
    ),
    gauge(
        "kafka_consumergroup_current_offset",
        "Committed offset of the group, or its start offset before the first commit",
        InPartition(|it| Some(float(it.offset))),
    ),
    gauge(
        "kafka_consumergroup_lag",
        "Records after the committed offset, or unfinished jobs of a queue",
        InPartition(|it| it.lag.map(float)),
    ),
    gauge(
        "headwater_consumergroup_oldest_unread_seconds",
        "Age of the oldest record that the group has not committed, or 0 without lag",
        InPartition(|it| it.lag.map(|_| it.oldest_unread_age.map_or(0.0, |age| age.as_secs_f64()))),
    ),
    gauge("headwater_queue_ready", "Jobs ready for delivery", Queue(|it| Some(float(it.ready)))),
    gauge("headwater_queue_in_flight", "Jobs held by workers", Queue(|it| Some(float(it.in_flight)))),
    gauge("headwater_queue_delayed", "Jobs waiting for their due time or a retry", Queue(|it| Some(float(it.delayed)))),
    gauge("headwater_queue_dead_waiting", "Jobs waiting to be dead-lettered", Queue(|it| Some(float(it.dead_waiting)))),
    gauge(
        "headwater_queue_partitions_full",
        "Partitions paused because max_in_flight is reached",
        Queue(|it| Some(it.partitions_full as f64)),
    ),
    gauge(
        "headwater_queue_oldest_seconds",
        "Age of the oldest unfinished job, or 0 if there is none",
        Queue(|it| Some(it.oldest_age.map_or(0.0, |age| age.as_secs_f64()))),
    ),
    counter(
        "headwater_queue_delivered_total",
        "Job deliveries, including retries",
        Queue(|it| Some(float(it.delivered))),
    ),
    counter(
        "headwater_queue_duplicates_total",
        "Jobs dropped because an earlier job has their ID",
        Queue(|it| Some(float(it.duplicates))),
    ),
    counter("headwater_queue_acked_total", "Jobs acked", Queue(|it| Some(float(it.acked)))),
    counter("headwater_queue_failed_total", "Deliveries that failed", Queue(|it| Some(float(it.failed)))),
    counter("headwater_queue_cancelled_total", "Jobs cancelled", Queue(|it| Some(float(it.cancelled)))),
    gauge("headwater_queue_paused", "1 if the queue is paused", Queue(|it| Some(float(it.is_paused.into())))),
    counter("headwater_queue_expired_total", "Deliveries that timed out", Queue(|it| Some(float(it.expired)))),
    counter(
        "headwater_queue_skipped_total",
        "Jobs that were deleted, corrupt or dropped by a full channel before delivery",
        Queue(|it| Some(float(it.skipped))),
    ),
    counter("headwater_queue_dead_lettered_total", "Dead letters written", Queue(|it| Some(float(it.dead_lettered)))),
    counter(
        "headwater_queue_dead_letters_refused_total",
        "Failed writes to the dead-letter topic; each is retried",
        Queue(|it| Some(float(it.dead_letters_refused))),
    ),
    counter(
        "headwater_queue_archived_total",
        "Jobs that have died without a dead letter, because the queue has no dead-letter topic",
        Queue(|it| Some(float(it.archived))),
    ),
    gauge(
        "headwater_channel_memory_values",
        "Unacked values that are only in memory",
        Queue(|it| Some(float(it.backlog?.in_memory.values))),
    ),
    gauge(
        "headwater_channel_memory_bytes",
        "Size of the unacked values that are only in memory",
        Queue(|it| Some(float(it.backlog?.in_memory.bytes))),
    ),
    gauge(
        "headwater_channel_disk_values",
        "Unacked values on disk",
        Queue(|it| Some(float(it.backlog?.on_disk.values))),
    ),
    gauge(
        "headwater_channel_disk_bytes",
        "Size of the log from the oldest unacked value on",
        Queue(|it| Some(float(it.backlog?.on_disk.bytes))),
    ),
    gauge(
        "headwater_channel_oldest_seconds",
        "Age of the oldest unacked value in memory or on disk, or 0 if there is none",
        Queue(|it| Some(it.backlog?.oldest_age.map_or(0.0, |age| age.as_secs_f64()))),
    ),
    counter("headwater_memory_sent_total", "Values sent", MemoryTopic(|it| float(it.sent))),
    gauge("headwater_memory_depth", "Values that the slowest group has not read", MemoryTopic(|it| float(it.depth))),
    counter(
        "headwater_memory_blocked_seconds_total",
        "Time that senders were blocked by a full topic",
        MemoryTopic(|it| it.blocked.as_secs_f64()),
    ),
    gauge("headwater_memory_group_lag", "Values that no member has read", MemoryGroup(|it| it.lag)),
    counter("headwater_memory_group_missed_total", "Values that the group missed", MemoryGroup(|it| it.dropped)),
    gauge("headwater_pipeline_state", "1 for the state that the pipeline is in, otherwise 0", PipelineStates),
    counter(
        "headwater_pipeline_records_total",
        "Records stored by a source or committed by a sink",
        Pipeline(|it| Some(it.records)),
    ),
    counter("headwater_pipeline_bytes_total", "Bytes of those records' keys and values", Pipeline(|it| Some(it.bytes))),
    counter("headwater_pipeline_errors_total", "Failed attempts", Pipeline(|it| Some(it.errors))),
    counter("headwater_pipeline_dead_letters_total", "Dead letters written", Pipeline(|it| Some(it.dead_letters))),
    counter(
        "headwater_pipeline_gaps_total",
        "Gaps in the data that a pipeline has reported and passed",
        Pipeline(|it| Some(it.gaps)),
    ),
    gauge(
        "headwater_pipeline_lag",
        "Records that a sink has not committed, or a source has not read",
        Pipeline(|it| it.lag),
    ),
    gauge(
        "headwater_pipeline_lag_bytes",
        "Bytes that a source has yet to store of its files",
        Pipeline(|it| it.lag_bytes),
    ),
    counter(
        "headwater_pipeline_copies_left_out_total",
        "Copies that a mirror has not copied back",
        Pipeline(|it| Some(it.copies_left_out)),
    ),
    gauge(
        "headwater_pipeline_retained_bytes",
        "Bytes that the other system keeps for a source, such as the WAL of a replication slot",
        Pipeline(|it| it.retained_bytes),
    ),
    gauge(
        "headwater_pipeline_snapshot_rows",
        "Rows that the source's running snapshot has read, or 0 if there is none",
        Pipeline(|it| of_snapshot(it, |snapshot| snapshot.rows)),
    ),
    gauge(
        "headwater_pipeline_snapshot_estimated_rows",
        "Estimated rows of the source's running snapshot, or 0 without an estimate",
        Pipeline(|it| of_snapshot(it, |snapshot| snapshot.estimated_rows.unwrap_or(0))),
    ),
    gauge("kafka_server_socket_server_metrics_connection_count", "Open connections", Port(|it| it.connections as u64)),
    counter(
        "kafka_server_socket_server_metrics_connection_creation_total",
        "Connections accepted",
        Port(|it| it.accepted),
    ),
    counter("kafka_network_requestmetrics_requests_total", "Requests received", Port(|it| it.requests)),
    counter("headwater_connections_refused_total", "Connections rejected by a connection limit", Port(|it| it.refused)),
    counter(
        "headwater_connections_malformed_total",
        "Connections closed because of a malformed or oversized request",
        Port(|it| it.malformed),
    ),
    counter(
        "headwater_connections_denied_total",
        "Connections closed because the client did not authenticate",
        Port(|it| it.denied),
    ),
    counter("headwater_connections_late_total", "Connections closed because the client timed out", Port(|it| it.late)),
    counter(
        "headwater_connections_panicked_total",
        "Connections closed by a panic in the broker",
        Port(|it| it.panics),
    ),
];

const fn gauge(name: &'static str, help: &'static str, figure: Sample) -> MetricFamily {
    MetricFamily { name, kind: Kind::Gauge, help, sample: figure }
}

const fn counter(name: &'static str, help: &'static str, figure: Sample) -> MetricFamily {
    MetricFamily { name, kind: Kind::Counter, help, sample: figure }
}

/// Returns a value of a source's running snapshot, 0 if there is no snapshot, and `None` for a sink.
fn of_snapshot(pipeline: &PipelineStatus, value: fn(&SnapshotProgress) -> u64) -> Option<u64> {
    (pipeline.kind == PipelineKind::Source).then(|| pipeline.snapshot.as_ref().map_or(0, value))
}

fn pipeline_labels(pipeline: &PipelineStatus) -> [(&'static str, &str); 3] {
    [("pipeline", &pipeline.name), ("kind", pipeline.kind.as_str()), ("connector", &pipeline.connector)]
}

/// Converts an integer to the `f64` that Prometheus samples use. The conversion is exact up to 2^53.
const fn float(number: u64) -> f64 {
    number as f64
}

/// Label names and values that identify one sample within a metric family.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

impl MetricFamily {
    /// Calls `tell` with the labels and value of each sample that this metric has in `snapshot`, such as one per topic.
    /// Each sample has a unique label set.
    pub(super) fn each(&self, snapshot: &MetricsSnapshot, mut tell: impl FnMut(Labels<'_>, f64)) {
        match self.sample {
            Broker(figure) => figure(snapshot).into_iter().for_each(|value| tell(&[], value)),
            Cluster(figure) => snapshot.cluster.iter().for_each(|cluster| tell(&[], float(figure(cluster)))),
            Member(figure) => {
                for it in snapshot.cluster.iter().flat_map(|cluster| &cluster.members) {
                    tell(&[("node", &it.id.to_string()), ("name", &it.name)], float(figure(it)));
                }
            }
            Shard(figure) => {
                for (number, it) in snapshot.cluster.iter().flat_map(|cluster| &cluster.shards).enumerate() {
                    tell(&[("shard", &number.to_string())], float(figure(it)));
                }
            }
            Topic(figure) => {
                for topic in snapshot.topics.iter().filter(|topic| !topic.partitions.is_empty()) {
                    let sum = topic.partitions.iter().map(|partition| figure(&partition.metrics)).sum();
                    tell(&[("topic", topic.topic.as_str())], float(sum));
                }
            }
            Partition(figure) => {
                for topic in &snapshot.topics {
                    for partition in &topic.partitions {
                        let number = partition.partition.to_string();
                        tell(&[("topic", topic.topic.as_str()), ("partition", &number)], float(figure(partition)));
                    }
                }
            }
            Group(figure) => {
                for group in &snapshot.groups {
                    tell(&[("consumergroup", &group.group)], float(figure(group)));
                }
            }
            InPartition(figure) => {
                for group in &snapshot.groups {
                    for it in &group.partitions {
                        let number = it.partition.partition.to_string();
                        let topic = ("topic", it.partition.topic.as_str());
                        let labels = [("consumergroup", group.group.as_str()), topic, ("partition", &number)];
                        figure(it).into_iter().for_each(|value| tell(&labels, value));
                    }
                }
            }
            Queue(figure) => {
                for it in &snapshot.queues {
                    figure(&it.metrics).into_iter().for_each(|value| tell(&[("queue", &it.queue)], value));
                }
            }
            MemoryTopic(figure) => {
                for it in &snapshot.memory_topics {
                    tell(&[("topic", it.topic.as_str())], figure(&it.metrics));
                }
            }
            MemoryGroup(figure) => {
                for it in &snapshot.memory_topics {
                    for group in &it.metrics.groups {
                        let Some(name) = &group.name else { continue };
                        tell(&[("topic", it.topic.as_str()), ("group", name)], float(figure(group)));
                    }
                }
            }
            Pipeline(figure) => {
                for it in &snapshot.pipelines {
                    figure(it).into_iter().for_each(|value| tell(&pipeline_labels(it), float(value)));
                }
            }
            PipelineStates => {
                for it in &snapshot.pipelines {
                    let [name, kind, connector] = pipeline_labels(it);
                    for state in PIPELINE_STATES {
                        let value = f64::from(u8::from(state == it.state));
                        tell(&[name, kind, connector, ("state", state.as_str())], value);
                    }
                }
            }
            Port(figure) => {
                for it in &snapshot.ports {
                    tell(&[("listener", &it.addr.to_string())], float(figure(&it.metrics)));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Checks metric names, because a dashboard panel or alert rule that uses an unknown name silently shows nothing.

    use super::*;
    use crate::common::sorted::SortedSet;

    /// Returns the words in `text` that look like metric names.
    fn names(text: &str) -> SortedSet<&str> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words.filter(|word| word.starts_with("kafka_") || word.starts_with("headwater_")).collect()
    }

    #[test]
    fn docs_list_every_metric_and_dashboard_uses_known_ones() {
        let known: SortedSet<&str> = FAMILIES.iter().map(|family| family.name).collect();
        assert_eq!(known.len(), FAMILIES.len(), "duplicate metric name");
        let documented = names(include_str!("metrics.md"));
        let missing: Vec<_> = known.difference(&documented).collect();
        assert!(missing.is_empty(), "the manual lacks {missing:?}");
        let dashboard = names(include_str!("../docs/dashboard.json"));
        assert!(dashboard.len() > 10, "the dashboard asks for {dashboard:?}");
        let unknown: Vec<_> = dashboard.difference(&known).collect();
        assert!(unknown.is_empty(), "the dashboard uses unknown metrics: {unknown:?}");
    }

    #[test]
    fn only_counter_names_end_in_total() {
        for MetricFamily { name, kind, .. } in FAMILIES {
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
        }
    }
}
