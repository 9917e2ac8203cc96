//! The API endpoint for the overview page: totals, rates, alerts, pipelines, listeners and cluster status. Also the
//! one for the banner.

use std::net::SocketAddr;

use serde::Serialize;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::listener_stats::ClientSnapshot;
use crate::broker::pipeline_status::PipelineStatus;
use crate::common::error::Result;
use crate::common::metrics::ListenerMetrics;
use crate::common::types::Timestamp;
use crate::dashboard::cluster::ClusterOverview;
use crate::dashboard::history::{self, STEP};
use crate::dashboard::topics::Size;
use crate::dashboard::{Dashboard, sampler};
use crate::monitoring::cluster::{ClusterHealth, ClusterSnapshot};
use crate::monitoring::{DiskSnapshot, MemoryTopicSnapshot, QueueSnapshot};

/// The maximum number of clients, queues and memory topics listed in the overview.
const ROWS_MAX: usize = 50;

#[derive(Serialize)]
pub(super) struct Overview {
    version: &'static str,
    at: Timestamp,
    /// A message for each reason why the broker is not ready.
    unready: Vec<String>,
    disk: DiskSnapshot,
    /// The number of topics, excluding internal ones.
    topics: usize,
    partitions: u32,
    /// The number of topics that have not been opened since the broker started. Their size is unknown, so the `size`
    /// field excludes them.
    closed: usize,
    size: Size,
    /// False on a node that cannot ask the group coordinator. `groups`, `groups_behind` and `lag` then mean nothing.
    are_groups_known: bool,
    groups: usize,
    /// The number of consumer groups whose lag is above zero.
    groups_behind: usize,
    lag: u64,
    rates: history::RateHistory,
    /// The number of sampling intervals that the throughput history in `rates` covers. Each is `step` seconds long.
    looks: usize,
    step: u64,
    alerts: Vec<sampler::AlertEntry>,
    ports: Vec<ListenerRow>,
    /// The connected Kafka clients, at most `ROWS_MAX` of them. `client_count` is the total.
    clients: Vec<ClientSnapshot>,
    client_count: usize,
    queues: Vec<QueueSnapshot>,
    memory_topics: Vec<MemoryTopicSnapshot>,
    /// All pipelines. Each has a thread, which bounds their number.
    pipelines: Vec<PipelineStatus>,
    /// The cluster status, or `None` for a standalone broker.
    cluster: Option<ClusterOverview>,
}

#[derive(Serialize)]
struct ListenerRow {
    addr: SocketAddr,
    metrics: ListenerMetrics,
}

/// The content of the banner on every view.
#[derive(Serialize)]
pub(super) struct Health {
    /// The verdict on the cluster, or `None` for a standalone broker.
    health: Option<ClusterHealth>,
    /// Whether what this node shows may be outdated.
    is_stale: bool,
    problems: Vec<String>,
}

/// Returns the cluster's health as this node sees it. Asks no other node.
pub(super) fn health(broker: &Broker) -> Result<Health> {
    broker.caller().check(Operation::Describe, &Resource::CLUSTER)?;
    broker.registry().context().check_open()?;
    let view = broker.cluster_snapshot();
    Ok(Health {
        health: view.as_ref().map(ClusterSnapshot::health),
        is_stale: view.as_ref().is_some_and(|view| view.stale.is_some()),
        problems: view.as_ref().map(ClusterSnapshot::problems).unwrap_or_default(),
    })
}

impl Dashboard {
    pub(super) fn overview(&self, broker: &Broker) -> Result<Overview> {
        let sampler::View { snapshot, has_groups: are_groups_known, restriction } = self.sampler.view(broker)?;
        let topics = || snapshot.topics.iter().filter(|topic| !topic.topic.is_internal());
        let lags: Vec<u64> = snapshot.groups.iter().map(|group| group.lag()).filter(|lag| *lag > 0).collect();
        let clients = || snapshot.ports.iter().flat_map(|port| &port.clients);
        let alerts = self.sampler.alerts(snapshot.at, restriction);
        let cluster = self.cluster.overview(broker, restriction.is_some());
        let history = self.sampler.history.lock();
        Ok(Overview {
            version: env!("CARGO_PKG_VERSION"),
            at: snapshot.at,
            unready: snapshot.unready.iter().map(ToString::to_string).collect(),
            disk: snapshot.disk,
            topics: topics().count(),
            partitions: topics().map(|topic| topic.config.partitions).sum(),
            closed: topics().filter(|topic| topic.partitions.is_empty()).count(),
            size: topics().flat_map(|topic| &topic.partitions).map(|partition| Size::of(&partition.metrics)).sum(),
            are_groups_known,
            groups: snapshot.groups.len(),
            groups_behind: lags.len(),
            lag: lags.iter().sum(),
            rates: if restriction.is_some() { history.sum(topics().map(|it| &it.topic)) } else { history.all() },
            looks: history.sample_count(),
            step: STEP.as_secs(),
            alerts,
            ports: snapshot.ports.iter().map(|port| ListenerRow { addr: port.addr, metrics: port.metrics }).collect(),
            clients: clients().take(ROWS_MAX).cloned().collect(),
            client_count: clients().count(),
            queues: snapshot.queues.iter().take(ROWS_MAX).cloned().collect(),
            memory_topics: snapshot.memory_topics.iter().take(ROWS_MAX).cloned().collect(),
            pipelines: snapshot.pipelines.clone(),
            cluster,
        })
    }
}
