//! State that the web UI keeps between requests: recent rates, recent alerts, and a cached metrics snapshot.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::Result;
use crate::common::types::{Timestamp, TopicName};
use crate::dashboard::history::{History, TopicCounters};
use crate::memory;
use crate::monitoring::MetricsSnapshot;
use crate::monitoring::visibility::Restriction;
use crate::platform::sync::plain::Mutex;

/// The number of recent alerts that are kept for display.
const ALERTS_MAX: usize = 100;
/// How long a metrics snapshot is cached, as a multiple of the time that collecting it took. This bounds the share of
/// CPU time spent on snapshots, which are expensive with ten thousand groups.
const CACHE_TIME_FACTOR: u32 = 10;
/// The limit of that time. A request may have been slow only because it has waited for a node that has just failed.
const CACHE_TIME_MAX: Duration = Duration::from_secs(5);

/// Returns how long to cache a result that has taken `cost` to collect.
pub(super) fn cache_time(cost: Duration) -> Duration {
    CACHE_TIME_MAX.min(cost * CACHE_TIME_FACTOR)
}

#[derive(Debug)]
pub(super) struct Sampler {
    pub(super) history: Mutex<History>,
    alerts: Mutex<Alerts>,
    /// The cached metrics snapshot. The lock is held while a new one is collected, so that concurrent requests share
    /// the result.
    latest: Mutex<Option<CachedSnapshot>>,
}

#[derive(Debug)]
struct Alerts {
    receiver: memory::Consumer<Alert>,
    /// The recent alerts, newest first.
    recent: VecDeque<(Timestamp, Alert)>,
}

/// A broker alert, as the web UI's JSON API returns it.
#[derive(Clone, Serialize, Debug)]
pub(super) struct AlertEntry {
    at: Timestamp,
    /// Whether the alert reports that a problem has ended.
    is_good: bool,
    text: String,
}

#[derive(Debug)]
struct CachedSnapshot {
    snapshot: Arc<MetricsSnapshot>,
    has_groups: bool,
    /// The broker uptime at which this cached metrics snapshot expires.
    fresh_until: Duration,
}

/// A metrics snapshot as one user sees it.
pub(super) struct View<'a> {
    pub(super) snapshot: Arc<MetricsSnapshot>,
    pub(super) has_groups: bool,
    /// `None` if the user sees everything.
    pub(super) restriction: Option<Restriction<'a>>,
}

impl Alerts {
    /// Takes the new alerts, which get the timestamp `now`, and returns the recent ones.
    fn collect(&mut self, now: Timestamp) -> &VecDeque<(Timestamp, Alert)> {
        // Ignore lag errors: the receiver lags only after more alerts than the UI keeps.
        for alert in self.receiver.try_iter().flatten() {
            self.recent.push_front((now, alert));
        }
        self.recent.truncate(ALERTS_MAX);
        &self.recent
    }
}

fn is_good(alert: &Alert) -> bool {
    matches!(
        alert,
        Alert::GroupCaughtUp { .. }
            | Alert::PipelineInfo { .. }
            | Alert::PipelineRecovered { .. }
            | Alert::NodeJoined { .. }
            | Alert::NodeUp { .. }
            | Alert::QuorumRestored
            | Alert::ReplicasInSync
    )
}

/// Returns whether `alert` is known to tell only of what the user may describe. The text of the others can name any topic.
fn is_shown(alert: &Alert, restriction: Restriction<'_>) -> bool {
    match alert {
        Alert::PartitionFenced { partition, .. } | Alert::LogTruncated { partition, .. } => {
            restriction.shows_topic(&partition.topic)
        }
        Alert::CorruptionFound { damage } | Alert::SegmentRepaired { damage } => {
            restriction.shows_topic(&damage.partition.topic)
        }
        Alert::RecordsSkipped { group, partition, .. } | Alert::CommitBeyondEnd { group, partition, .. } => {
            restriction.shows_group(group) && restriction.shows_topic(&partition.topic)
        }
        Alert::MemberEvicted { group, .. } | Alert::JobsDied { queue: group, .. } => restriction.shows_group(group),
        Alert::NodeJoined { .. }
        | Alert::NodeLeft { .. }
        | Alert::NodeDown { .. }
        | Alert::NodeUp { .. }
        | Alert::QuorumLost { .. }
        | Alert::QuorumRestored
        | Alert::LeadersChanged { .. }
        | Alert::ReplicasOutOfSync { .. }
        | Alert::ReplicasInSync => true,
        _ => false,
    }
}

impl Sampler {
    pub(super) fn new(broker: &Broker) -> Result<Self> {
        let alerts = Alerts { receiver: broker.for_caller(Caller::default()).alerts()?, recent: VecDeque::new() };
        Ok(Self { history: Mutex::default(), alerts: Mutex::new(alerts), latest: Mutex::default() })
    }

    /// Adds the current append and read rates of each open topic to the rate history, and collects the broker's new
    /// alerts.
    pub(super) fn sample(&self, broker: &Broker) {
        let context = broker.registry().context();
        let mut flows: HashMap<TopicName, TopicCounters> = HashMap::new();
        for partition in context.maintenance.open_partitions() {
            flows.entry(partition.name().topic.clone()).or_default().add(&partition.metrics());
        }
        self.history.lock().sample(context.clock.uptime(), flows);
        self.alerts.lock().collect(context.clock.now());
    }

    /// Returns the recent alerts that `restriction` does not hide, newest first. Alerts that arrived since the last call get the
    /// timestamp `now`.
    pub(super) fn alerts(&self, now: Timestamp, restriction: Option<Restriction<'_>>) -> Vec<AlertEntry> {
        // The restriction may call the application's authorizer, so it runs without the lock.
        let recent = self.alerts.lock().collect(now).clone();
        let shown = recent.iter().filter(|(_, alert)| restriction.is_none_or(|it| is_shown(alert, it)));
        shown.map(|(at, alert)| AlertEntry { at: *at, is_good: is_good(alert), text: alert.to_string() }).collect()
    }

    /// Returns the part of a metrics snapshot that the caller may see. The snapshot may come from the cache.
    ///
    /// # Errors
    /// The same errors as [`Broker::snapshot`].
    pub(super) fn snapshot(&self, broker: &Broker) -> Result<Arc<MetricsSnapshot>> {
        self.snapshot_with_groups(broker).map(|(snapshot, _)| snapshot)
    }

    /// Returns the [`snapshot`](Self::snapshot), and whether its groups are known. A node needs the coordinator for that.
    pub(super) fn snapshot_with_groups(&self, broker: &Broker) -> Result<(Arc<MetricsSnapshot>, bool)> {
        self.view(broker).map(|view| (view.snapshot, view.has_groups))
    }

    /// Returns the [`snapshot`](Self::snapshot) with all that is known about it.
    pub(super) fn view<'a>(&self, broker: &'a Broker) -> Result<View<'a>> {
        broker.caller().check(Operation::Describe, &Resource::CLUSTER)?;
        // All users share the cache.
        let (mut snapshot, has_groups) = self.whole_snapshot(&broker.for_caller(Caller::default()))?;
        let restriction = Restriction::of(broker.caller(), &snapshot);
        if let Some(restriction) = restriction {
            restriction.apply(Arc::make_mut(&mut snapshot));
        }
        Ok(View { snapshot, has_groups, restriction })
    }

    fn whole_snapshot(&self, broker: &Broker) -> Result<(Arc<MetricsSnapshot>, bool)> {
        let clock = &broker.registry().context().clock;
        let mut latest = self.latest.lock();
        let began = clock.uptime();
        if let Some(cached) = latest.as_ref().filter(|latest| began < latest.fresh_until) {
            return Ok((Arc::clone(&cached.snapshot), cached.has_groups));
        }
        let (snapshot, has_groups) = broker.snapshot_with_all_groups()?;
        let snapshot = Arc::new(snapshot);
        let now = clock.uptime();
        let fresh_until = now + cache_time(now.saturating_sub(began));
        *latest = Some(CachedSnapshot { snapshot: Arc::clone(&snapshot), has_groups, fresh_until });
        Ok((snapshot, has_groups))
    }
}
