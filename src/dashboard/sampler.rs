//! What is known of a broker between two questions: rates, alerts, and how everything stands.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::Result;
use crate::common::types::{Timestamp, TopicName};
use crate::dashboard::history::{Flow, History};
use crate::log::alert::Alert;
use crate::memory;
use crate::monitoring::Snapshot;
use crate::platform::sync::plain::Mutex;

/// Alerts that are kept to be shown.
const ALERTS_MAX: usize = 100;
/// For so many times as long as it took to look, nobody looks again: with ten thousand groups that is work.
const REST_TIMES: u32 = 10;

#[derive(Debug)]
pub(super) struct Watch {
    pub(super) history: Mutex<History>,
    alerts: Mutex<Alerts>,
    /// Held while somebody looks: the others want to see the same.
    latest: Mutex<Option<Latest>>,
}

#[derive(Debug)]
struct Alerts {
    news: memory::Consumer<Alert>,
    /// The last one first.
    told: VecDeque<Told>,
}

/// Something that has happened.
#[derive(Clone, Serialize, Debug)]
pub(super) struct Told {
    at: Timestamp,
    /// Whether it tells that something is well again.
    is_good: bool,
    text: String,
}

#[derive(Debug)]
struct Latest {
    snapshot: Arc<Snapshot>,
    /// By the broker's uptime.
    fresh_until: Duration,
}

impl Watch {
    pub(super) fn new(broker: &Broker) -> Result<Self> {
        let alerts = Alerts { news: broker.alerts()?, told: VecDeque::new() };
        Ok(Self { history: Mutex::default(), alerts: Mutex::new(alerts), latest: Mutex::default() })
    }

    /// Notes rates and alerts.
    pub(super) fn look(&self, broker: &Broker) {
        let home = broker.registry().home();
        let mut flows: HashMap<TopicName, Flow> = HashMap::new();
        for partition in home.housekeeper.open() {
            flows.entry(partition.name().topic.clone()).or_default().add(&partition.metrics());
        }
        self.history.lock().look(home.clock.uptime(), flows);
        self.alerts(home.clock.now());
    }

    /// What has happened, the last first.
    pub(super) fn alerts(&self, now: Timestamp) -> Vec<Told> {
        let Alerts { news, told } = &mut *self.alerts.lock();
        // Who misses some has had more than is kept.
        for alert in news.try_iter().flatten() {
            let is_good = matches!(alert, Alert::GroupCaughtUp { .. });
            told.push_front(Told { at: now, is_good, text: alert.to_string() });
        }
        told.truncate(ALERTS_MAX);
        told.iter().cloned().collect()
    }

    /// How everything stands, or stood a moment ago.
    ///
    /// # Errors
    /// As [`Broker::snapshot`].
    pub(super) fn snapshot(&self, broker: &Broker) -> Result<Arc<Snapshot>> {
        broker.caller().check(Operation::Describe, &Resource::CLUSTER)?;
        let clock = &broker.registry().home().clock;
        let mut latest = self.latest.lock();
        let began = clock.uptime();
        if let Some(Latest { snapshot, .. }) = latest.as_ref().filter(|latest| began < latest.fresh_until) {
            return Ok(Arc::clone(snapshot));
        }
        let snapshot = Arc::new(broker.snapshot()?);
        let now = clock.uptime();
        let fresh_until = now + now.saturating_sub(began) * REST_TIMES;
        *latest = Some(Latest { snapshot: Arc::clone(&snapshot), fresh_until });
        Ok(snapshot)
    }
}
