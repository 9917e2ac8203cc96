//! Prints the broker's alerts to stdout as they occur during `headwater serve`.

use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use clap::Args;
use headwater::memory::{Consumer, Lagged};
use headwater::{Alert, Broker, LagThreshold, PartitionId, TopicPartition};
use serde::Serialize;

use crate::args::position::format_time;
use crate::args::units::parse_duration;
use crate::commands::serve::log::{self, Priority};
use crate::exit::{Exit, Failure, escape_control_chars};

#[derive(Args)]
#[command(next_help_heading = "Alert options")]
pub(crate) struct Alerts {
    /// Print an alert when a consumer group's lag exceeds this many records, and another when it has caught up
    /// [default: off]
    #[arg(long, value_name = "RECORDS")]
    alert_lag: Option<u64>,
    /// Print an alert when a consumer group's oldest unread record is older than this, such as 15m [default: off]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    alert_age: Option<Duration>,
}

/// An alert as a JSON object. Fields that do not apply to the alert's kind are omitted.
#[derive(Serialize, Default)]
struct AlertJson {
    alert: &'static str,
    time: String,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<PartitionId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pipeline: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shards: Option<Vec<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<String>,
}

impl AlertJson {
    fn new(alert: &'static str) -> Self {
        Self { alert, time: format_time(SystemTime::now().into()), ..Self::default() }
    }

    fn of_partition(alert: &'static str, TopicPartition { topic, partition }: &TopicPartition) -> Self {
        Self { topic: Some(topic.to_string()), partition: Some(*partition), ..Self::new(alert) }
    }

    fn of_node(alert: &'static str, node: u64, name: String) -> Self {
        Self { node: Some(node), name: Some(name), ..Self::new(alert) }
    }

    fn of_shards(alert: &'static str, shards: Vec<u32>) -> Self {
        Self { shards: Some(shards), ..Self::new(alert) }
    }

    fn of_pipeline(alert: &'static str, pipeline: String) -> Self {
        Self { pipeline: Some(pipeline), ..Self::new(alert) }
    }
}

impl From<Alert> for AlertJson {
    fn from(alert: Alert) -> Self {
        let message = alert.to_string();
        let json = match alert {
            Alert::PartitionFenced { partition, .. } => Self::of_partition("partition_fenced", &partition),
            Alert::AtomicBatchStalled { .. } => Self::new("atomic_batch_stalled"),
            Alert::SegmentRepaired { damage } => Self::of_partition("segment_repaired", &damage.partition),
            Alert::RepairOverdue { damage, .. } => Self::of_partition("repair_overdue", &damage.partition),
            Alert::LogTruncated { partition, .. } => Self::of_partition("log_truncated", &partition),
            Alert::CorruptionFound { damage } => Self::of_partition("corruption_found", &damage.partition),
            Alert::FileRebuilt { partition, .. } => Self::of_partition("file_rebuilt", &partition),
            Alert::SegmentsIgnored { partition, .. } => Self::of_partition("segments_ignored", &partition),
            Alert::RemovalFailed { partition, .. } => Self::of_partition("removal_failed", &partition),
            Alert::MemberEvicted { group, .. } => Self { group: Some(group), ..Self::new("member_evicted") },
            Alert::GroupBehind { group, lag, .. } => {
                Self { group: Some(group), lag: Some(lag), ..Self::new("group_behind") }
            }
            Alert::GroupCaughtUp { group } => Self { group: Some(group), ..Self::new("group_caught_up") },
            Alert::RecordsSkipped { group, partition, .. } => {
                Self { group: Some(group), ..Self::of_partition("records_skipped", &partition) }
            }
            Alert::OffsetsExpired { group, .. } => Self { group: Some(group), ..Self::new("offsets_expired") },
            Alert::OffsetsDeleted { group } => Self { group: Some(group), ..Self::new("offsets_deleted") },
            Alert::CommitBeyondEnd { group, partition, .. } => {
                Self { group: Some(group), ..Self::of_partition("commit_beyond_end", &partition) }
            }
            Alert::ResendsMayDuplicate { topic, .. } => {
                Self { topic: Some(topic), ..Self::new("resends_may_duplicate") }
            }
            Alert::QueueProblem { queue, .. } => Self { group: Some(queue), ..Self::new("queue_problem") },
            Alert::JobsDied { queue, .. } => Self { group: Some(queue), ..Self::new("jobs_died") },
            Alert::ClientRejected { peer, .. } => Self { peer: Some(peer.to_string()), ..Self::new("client_rejected") },
            Alert::StorageWarning { .. } => Self::new("storage_warning"),
            Alert::WalCorrupt { .. } => Self::new("wal_corrupt"),
            Alert::DiskBudgetShort { .. } => Self::new("disk_budget_short"),
            Alert::PipelineFailed { pipeline, .. } => Self::of_pipeline("pipeline_failed", pipeline),
            Alert::PipelineRetrying { pipeline, .. } => Self::of_pipeline("pipeline_retrying", pipeline),
            Alert::PipelineWarning { pipeline, .. } => Self::of_pipeline("pipeline_warning", pipeline),
            Alert::PipelineInfo { pipeline, .. } => Self::of_pipeline("pipeline_info", pipeline),
            Alert::PipelineRecovered { pipeline } => Self::of_pipeline("pipeline_recovered", pipeline),
            Alert::DeadLetterWritten { pipeline, .. } => Self::of_pipeline("dead_letter_written", pipeline),
            Alert::SourceRetainsData { pipeline, bytes } => {
                Self { bytes: Some(bytes), ..Self::of_pipeline("source_retains_data", pipeline) }
            }
            Alert::NodeJoined { node, name } => Self::of_node("node_joined", node, name),
            Alert::NodeLeft { node, name } => Self::of_node("node_left", node, name),
            Alert::NodeDown { node, name } => Self::of_node("node_down", node, name),
            Alert::NodeUp { node, name } => Self::of_node("node_up", node, name),
            Alert::ClusterProblem { .. } => Self::new("cluster_problem"),
            Alert::NodeStopped { .. } => Self::new("node_stopped"),
            Alert::QuorumLost { shards } => Self::of_shards("quorum_lost", shards),
            Alert::QuorumRestored => Self::new("quorum_restored"),
            Alert::LeadersChanged { leaders } => {
                Self::of_shards("leaders_changed", leaders.into_iter().map(|(shard, _)| shard).collect())
            }
            Alert::ReplicasOutOfSync { shards } => Self::of_shards("replicas_out_of_sync", shards),
            Alert::ReplicasInSync => Self::new("replicas_in_sync"),
            Alert::ClusterRecovered { .. } => Self::new("cluster_recovered"),
            _ => Self::new("other"),
        };
        Self { message, ..json }
    }
}

impl From<Lagged> for AlertJson {
    fn from(lagged: Lagged) -> Self {
        Self {
            message: format!(
                "{} alerts were dropped because they arrived faster than they could be printed",
                lagged.missed
            ),
            ..Self::new("missed")
        }
    }
}

impl Alerts {
    /// Applies `--alert-lag` and `--alert-age` to the broker, and starts a thread that prints each alert on a line of
    /// stdout until the broker closes.
    pub(crate) fn follow(&self, broker: &Broker) -> Result<JoinHandle<()>, Failure> {
        let alerts = broker.alerts()?;
        let mut limit = LagThreshold::none();
        (limit.lag, limit.unread_age) = (self.alert_lag, self.alert_age);
        broker.alert_on_lag(limit)?;
        thread::Builder::new().name("alerts".into()).spawn(|| print_alerts(alerts)).map_err(|error| {
            Failure::new(Exit::Failed, "io", format!("cannot start the thread that prints alerts: {error}"))
        })
    }
}

fn print_alerts(mut alerts: Consumer<Alert>) {
    for alert in alerts.iter() {
        let priority = alert.as_ref().map_or(Priority::Warning, priority_of);
        let word = if matches!(alert, Ok(Alert::PipelineInfo { .. })) { "info" } else { "alert" };
        let json = alert.map_or_else(AlertJson::from, AlertJson::from);
        log::print(priority, &json, format_args!("{word} {}", escape_control_chars(&json.message)));
    }
}

fn priority_of(alert: &Alert) -> Priority {
    match alert.level() {
        ::log::Level::Error => Priority::Error,
        ::log::Level::Warn => Priority::Warning,
        _ => Priority::Info,
    }
}
