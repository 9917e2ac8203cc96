//! The names under which monitoring knows a snapshot's figures: one table, for every way out of the process.
//!
//! Where Kafka has a figure it has the name that Prometheus' JMX exporter gives it, or `kafka_exporter`; all others
//! begin with `headwater_`. A name says its unit, and `_total` that it only grows while its thing is open.

use crate::clients::queue::metrics::QueueMetrics;
use crate::common::metrics::{PartitionMetrics, PortMetrics};
use crate::memory;
use crate::monitoring::{GroupPartition, GroupSnapshot, PartitionSnapshot, Snapshot};

/// Figures of one name.
pub(super) struct Family {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) help: &'static str,
    figure: Figure,
}

/// What becomes of a figure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// It only grows, and begins again at 0.
    Counter,
    Gauge,
}

/// Whose figure it is, and which.
enum Figure {
    Broker(fn(&Snapshot) -> Option<f64>),
    /// The sum of its partitions'.
    Topic(fn(&PartitionMetrics) -> u64),
    Partition(fn(&PartitionSnapshot) -> u64),
    Group(fn(&GroupSnapshot) -> u64),
    GroupPartition(fn(&GroupPartition) -> Option<f64>),
    Queue(fn(&QueueMetrics) -> Option<f64>),
    MemoryTopic(fn(&memory::Metrics) -> f64),
    /// Of groups with a name: the others could not be told apart.
    MemoryGroup(fn(&memory::GroupMetrics) -> u64),
    Port(fn(&PortMetrics) -> u64),
}

use Figure::{Broker, Group, GroupPartition as InPartition, MemoryGroup, MemoryTopic, Partition, Port, Queue, Topic};

pub(super) const FAMILIES: &[Family] = &[
    gauge(
        "headwater_ready",
        "1 where nothing keeps the broker from serving everybody",
        Broker(|it| Some(f64::from(u8::from(it.unready.is_empty())))),
    ),
    gauge("headwater_disk_free_bytes", "What the file system has left", Broker(|it| it.disk.free_bytes.map(float))),
    gauge("headwater_disk_budget_bytes", "What all topics may take", Broker(|it| it.disk.budget_bytes.map(float))),
    gauge("headwater_disk_used_bytes", "What of the disk budget is in use", Broker(|it| it.disk.used_bytes.map(float))),
    counter(
        "headwater_members_evicted_total",
        "Members of groups that were silent too long",
        Broker(|it| Some(float(it.members_evicted))),
    ),
    counter(
        "headwater_records_skipped_total",
        "Records that groups and queues skipped without reading them",
        Broker(|it| Some(float(it.records_skipped))),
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
        "Appends refused: disk full, fenced, closed",
        Topic(|it| it.appends_refused),
    ),
    counter(
        "headwater_offsets_skipped_total",
        "Damaged offsets passed over by consumers",
        Topic(|it| it.offsets_skipped),
    ),
    counter("headwater_segments_deleted_total", "Segments let go", Topic(|it| it.segments_deleted)),
    counter("headwater_bytes_deleted_total", "What the segments let go took on the disk", Topic(|it| it.bytes_deleted)),
    gauge(
        "kafka_log_log_size",
        "What the partition takes on the disk, in bytes",
        Partition(|it| it.metrics.bytes_on_disk),
    ),
    gauge("kafka_log_log_numlogsegments", "Segments", Partition(|it| it.metrics.segments)),
    gauge("kafka_log_log_logstartoffset", "The first offset", Partition(|it| it.metrics.log_start)),
    gauge("kafka_log_log_logendoffset", "The offset behind the last record", Partition(|it| it.metrics.log_end)),
    gauge(
        "headwater_log_durable_end_offset",
        "The offset behind the last record on the disk",
        Partition(|it| it.metrics.durable_end),
    ),
    gauge("headwater_partition_fenced", "1 where a write or sync has failed", Partition(|it| u64::from(it.is_fenced))),
    gauge("kafka_consumergroup_members", "Members of the group", Group(|it| it.members.len() as u64)),
    gauge(
        "headwater_consumergroup_generation",
        "Rises with each rebalance while the group has members",
        Group(|it| u64::from(it.generation)),
    ),
    gauge(
        "kafka_consumergroup_current_offset",
        "The next offset that the group has not done with",
        InPartition(|it| Some(float(it.offset))),
    ),
    gauge("kafka_consumergroup_lag", "Records that the group has not done with", InPartition(|it| it.lag.map(float))),
    gauge(
        "headwater_consumergroup_oldest_unread_seconds",
        "Age of the oldest of them, 0 without one",
        InPartition(|it| it.lag.map(|_| it.oldest_unread_age.map_or(0.0, |age| age.as_secs_f64()))),
    ),
    gauge("headwater_queue_ready", "Jobs that can be taken", Queue(|it| Some(float(it.ready)))),
    gauge("headwater_queue_in_flight", "Jobs in workers' hands", Queue(|it| Some(float(it.in_flight)))),
    gauge("headwater_queue_delayed", "Jobs that come back later", Queue(|it| Some(float(it.delayed)))),
    gauge("headwater_queue_dead_waiting", "Jobs given up and not yet copied", Queue(|it| Some(float(it.dead_waiting)))),
    gauge(
        "headwater_queue_partitions_full",
        "Partitions not read on, since max_in_flight is reached",
        Queue(|it| Some(it.partitions_full as f64)),
    ),
    gauge(
        "headwater_queue_oldest_seconds",
        "Age of the oldest record not done with, 0 without one",
        Queue(|it| Some(it.oldest_age.map_or(0.0, |age| age.as_secs_f64()))),
    ),
    counter("headwater_queue_delivered_total", "Deliveries", Queue(|it| Some(float(it.delivered)))),
    counter("headwater_queue_acked_total", "Jobs acked", Queue(|it| Some(float(it.acked)))),
    counter("headwater_queue_expired_total", "Deliveries not answered in time", Queue(|it| Some(float(it.expired)))),
    counter(
        "headwater_queue_skipped_total",
        "Jobs deleted or corrupt before delivery",
        Queue(|it| Some(float(it.skipped))),
    ),
    counter("headwater_queue_dead_lettered_total", "Dead letters written", Queue(|it| Some(float(it.dead_lettered)))),
    counter(
        "headwater_queue_dead_letters_refused_total",
        "Dead letters that could not be written at once",
        Queue(|it| Some(float(it.dead_letters_refused))),
    ),
    counter("headwater_memory_sent_total", "Values sent", MemoryTopic(|it| float(it.sent))),
    gauge("headwater_memory_depth", "Values between the slowest group and the end", MemoryTopic(|it| float(it.depth))),
    counter(
        "headwater_memory_blocked_seconds_total",
        "How long senders have waited for room",
        MemoryTopic(|it| it.blocked.as_secs_f64()),
    ),
    gauge("headwater_memory_group_lag", "Values that no member has read", MemoryGroup(|it| it.lag)),
    counter("headwater_memory_group_missed_total", "Values that the group missed", MemoryGroup(|it| it.dropped)),
    gauge("kafka_server_socket_server_metrics_connection_count", "Connections now", Port(|it| it.connections as u64)),
    counter(
        "kafka_server_socket_server_metrics_connection_creation_total",
        "Connections let in",
        Port(|it| it.accepted),
    ),
    counter("kafka_network_requestmetrics_requests_total", "Requests", Port(|it| it.requests)),
    counter("headwater_connections_refused_total", "Connections that were one too many", Port(|it| it.refused)),
    counter(
        "headwater_connections_malformed_total",
        "Connections closed for what came over them",
        Port(|it| it.malformed),
    ),
    counter(
        "headwater_connections_denied_total",
        "Connections closed since the client did not prove who it is",
        Port(|it| it.denied),
    ),
    counter(
        "headwater_connections_late_total",
        "Connections closed since the client took too long",
        Port(|it| it.late),
    ),
    counter(
        "headwater_connections_panicked_total",
        "Connections closed by a defect of the broker",
        Port(|it| it.panics),
    ),
];

const fn gauge(name: &'static str, help: &'static str, figure: Figure) -> Family {
    Family { name, kind: Kind::Gauge, help, figure }
}

const fn counter(name: &'static str, help: &'static str, figure: Figure) -> Family {
    Family { name, kind: Kind::Counter, help, figure }
}

/// Exact up to 2^53.
const fn float(number: u64) -> f64 {
    number as f64
}

/// What tells figures of one name apart.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

impl Family {
    /// Tells each figure of this name, with its labels. No two have the same.
    pub(super) fn each(&self, snapshot: &Snapshot, mut tell: impl FnMut(Labels<'_>, f64)) {
        match self.figure {
            Broker(figure) => figure(snapshot).into_iter().for_each(|value| tell(&[], value)),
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
    //! A panel that asks for a name which nobody gives stays empty, and so does an alarm.

    use std::collections::BTreeSet;

    use super::*;

    /// The words of a text that have the form of such a name.
    fn names(text: &str) -> BTreeSet<&str> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words.filter(|word| word.starts_with("kafka_") || word.starts_with("headwater_")).collect()
    }

    #[test]
    fn the_table_in_the_docs_has_every_name_and_the_dashboard_no_other() {
        let known: BTreeSet<&str> = FAMILIES.iter().map(|family| family.name).collect();
        assert_eq!(known.len(), FAMILIES.len(), "a name is there twice");
        let documented = names(include_str!("../docs/operations.md"));
        let missing: Vec<_> = known.difference(&documented).collect();
        assert!(missing.is_empty(), "operations.md lacks {missing:?}");
        let dashboard = names(include_str!("../docs/dashboard.json"));
        assert!(dashboard.len() > 10, "the dashboard asks for {dashboard:?}");
        let unknown: Vec<_> = dashboard.difference(&known).collect();
        assert!(unknown.is_empty(), "nobody gives what the dashboard asks for: {unknown:?}");
    }

    #[test]
    fn a_name_says_whether_its_figure_only_grows() {
        for Family { name, kind, .. } in FAMILIES {
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
        }
    }
}
