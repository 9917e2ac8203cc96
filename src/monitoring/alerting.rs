//! Periodic checks that run with each housekeeping pass: consumer lag alerts, disk budget alerts, and export to the
//! `metrics` recorder.

use std::sync::{Arc, Weak};

use crate::admin::groups::GroupHandle;
use crate::alert::{Alert, LagThreshold};
use crate::broker::Broker;
use crate::broker::auth::resource::Operation;
use crate::broker::extensions::BrokerService;
use crate::broker::topic::maintenance::{HousekeepingReport, MaintenanceTask};
use crate::common::error::Result;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::log::disk_budget::Budget;
use crate::memory;
#[cfg(feature = "metrics")]
use crate::monitoring::recorder;
use crate::monitoring::{DiskSnapshot, GroupSnapshot, MetricsSnapshot};
use crate::platform::sync::plain::Mutex;

impl Broker {
    /// Subscribes to the broker's operational alerts: see [`Alert`]. Every subscriber receives every alert. A
    /// subscriber that falls behind does not block the broker; it misses the oldest alerts. The subscription ends when
    /// the broker closes.
    ///
    /// Recovery and corruption alerts are retained while the broker is open, so a later subscriber receives them first.
    ///
    /// Partition failures and member evictions are reported as they happen. Consumer lag, disk budget usage and a group's
    /// only member are checked in each [housekeeping](crate::BrokerBuilder::housekeeping_interval) pass.
    ///
    /// ```
    /// use headwater::{Alert, Broker, LagThreshold, Record, Start};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let mut alerts = broker.alerts()?;
    /// broker.alert_on_lag(LagThreshold::lag(1))?;
    ///
    /// let orders = broker.topic("orders").create()?;
    /// broker.group("billing").reset(Start::Earliest, ["orders"])?; // the group has no consumers
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b")])?;
    /// broker.housekeep()?; // a thread does this every 30 s
    /// let alert = alerts.try_recv()?.expect("an alert");
    /// assert!(matches!(&alert, Alert::GroupBehind { group, lag: 2, .. } if group == "billing"));
    ///
    /// broker.housekeep()?;
    /// assert_eq!(alerts.try_recv()?, None); // the alert is not repeated
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Denied`](crate::Error::Denied) without `Describe` on the cluster and on all topics and groups.
    /// [`Error::Closed`](crate::Error::Closed).
    pub fn alerts(&self) -> Result<memory::Consumer<Alert>> {
        self.check_operator(Operation::Describe)?;
        self.caller().check_describe_all()?;
        let alerts = self.registry().context().alerts.subscribe()?;
        self.watch();
        Ok(alerts)
    }

    /// Sets the lag threshold for all groups that have no [threshold of their own](GroupHandle::alert_on_lag). The
    /// broker raises an [alert](Self::alerts) when a group exceeds the threshold, and another when the group has caught
    /// up. The setting lasts until the broker closes. Default: no threshold.
    ///
    /// # Errors
    /// As [`alerts`](Self::alerts).
    pub fn alert_on_lag(&self, limit: LagThreshold) -> Result<()> {
        self.check_operator(Operation::Alter)?;
        self.watch().state.lock().limit = limit;
        Ok(())
    }

    /// Reports all metrics to the recorder of the `metrics` crate that the application has installed: once now, and
    /// then in each housekeeping pass until the broker closes. Call it again to report current values immediately.
    /// Names and labels match the Prometheus endpoint: see [`MetricsSnapshot`]. A recorder keeps the last value of a
    /// series that no longer exists.
    ///
    /// ```
    /// # let broker = headwater::Broker::in_memory()?;
    /// // Install an exporter first, such as metrics-exporter-prometheus. Then call this once:
    /// broker.record_metrics()?;
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot).
    #[cfg(feature = "metrics")]
    pub fn record_metrics(&self) -> Result<()> {
        let snapshot = self.snapshot()?;
        self.watch().state.lock().is_recording = true;
        recorder::record(&snapshot);
        Ok(())
    }

    fn watch(&self) -> Arc<AlertMonitor> {
        // A housekeeping pass opens nothing.
        self.all_groups().load_for_metrics();
        let watch = self.service(|| AlertMonitor { broker: self.detached(), state: Mutex::default() });
        let task: Weak<AlertMonitor> = Arc::downgrade(&watch);
        self.registry().context().maintenance.add_task(task);
        watch
    }
}

impl GroupHandle {
    /// Sets the lag threshold for this group, overriding [`Broker::alert_on_lag`]. The group need not exist yet.
    /// [`LagThreshold::none`] disables lag alerts for the group.
    ///
    /// ```
    /// # use headwater::{Broker, LagThreshold};
    /// # use std::time::Duration;
    /// # let broker = Broker::in_memory()?;
    /// broker.alert_on_lag(LagThreshold::lag(10_000))?;
    /// broker.group("nightly-report").alert_on_lag(LagThreshold::none().age(Duration::from_secs(2 * 86_400)))?;
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`Broker::alerts`].
    pub fn alert_on_lag(&self, limit: LagThreshold) -> Result<()> {
        self.broker().check_operator(Operation::Alter)?;
        self.broker().watch().state.lock().limits.insert(self.name().into(), limit);
        Ok(())
    }
}

/// Maintenance task that checks the broker's metrics for alert conditions. It stops with the broker and does not keep
/// the broker open.
struct AlertMonitor {
    broker: Broker,
    /// The lag thresholds, and the conditions for which an alert has already been raised. No other lock is taken while
    /// this lock is held.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The lag threshold for consumer groups that have no threshold of their own in `limits`.
    limit: LagThreshold,
    limits: SortedMap<String, LagThreshold>,
    /// Groups for which a lag alert was raised and that have not caught up yet.
    behind: SortedSet<String>,
    /// Whether, at the last check, the topics used enough of the broker's disk budget to raise
    /// `Alert::DiskBudgetShort`.
    is_short: bool,
    #[cfg(feature = "metrics")]
    is_recording: bool,
}

impl BrokerService for AlertMonitor {
    fn end(&self) {}

    fn wait_ended(&self) {
        self.broker.registry().context().maintenance.remove_task(self);
    }
}

impl MaintenanceTask for AlertMonitor {
    fn run_maintenance(&self, _: &mut HousekeepingReport) -> Result<()> {
        let context = self.broker.registry().context();
        // The lag of a queue needs its state, which a program that only sends should not have to replay.
        if self.state.lock().needs_snapshot() {
            let snapshot = self.broker.collect_metrics();
            let alerts = self.state.lock().compare_groups(&snapshot);
            alerts.into_iter().for_each(|alert| context.alerts.raise(alert));
            #[cfg(feature = "metrics")]
            if self.state.lock().is_recording {
                recorder::record(&snapshot);
            }
        }
        let (disk, is_exhausted) = (self.broker.disk(), context.maintenance.budget().is_cleanup_exhausted());
        let alert = self.state.lock().compare_disk(&disk, is_exhausted);
        alert.into_iter().for_each(|alert| context.alerts.raise(alert));
        Ok(())
    }
}

impl State {
    fn needs_snapshot(&self) -> bool {
        #[cfg(feature = "metrics")]
        if self.is_recording {
            return true;
        }
        self.limit != LagThreshold::none() || !self.limits.is_empty() || !self.behind.is_empty()
    }

    /// Returns an alert for each group that has fallen behind or caught up since the previous call.
    fn compare_groups(&mut self, snapshot: &MetricsSnapshot) -> Vec<Alert> {
        let there: SortedSet<&String> = snapshot.groups.iter().map(|group| &group.group).collect();
        self.behind.retain(|group| there.contains(group));
        snapshot.groups.iter().filter_map(|group| self.compare_group(group)).collect()
    }

    fn compare_group(&mut self, snapshot: &GroupSnapshot) -> Option<Alert> {
        let LagThreshold { lag: lag_max, unread_age: age_max } =
            self.limits.get(&snapshot.group).copied().unwrap_or(self.limit);
        let (group, lag, age) = (snapshot.group.clone(), snapshot.lag(), snapshot.oldest_unread_age());
        let is_behind = lag_max.is_some_and(|max| lag > max) || age_max.is_some_and(|max| age > Some(max));
        if !is_behind {
            return self.behind.remove(&group).then_some(Alert::GroupCaughtUp { group });
        }
        self.behind.insert(group.clone()).then_some(Alert::GroupBehind { group, lag, oldest_unread_age: age })
    }

    /// Returns an alert if the disk budget has become nearly full. `is_exhausted` says that housekeeping has nothing left to delete.
    fn compare_disk(&mut self, disk: &DiskSnapshot, is_exhausted: bool) -> Option<Alert> {
        let (budget_bytes, used_bytes) = disk.budget_bytes.zip(disk.used_bytes)?;
        let is_short = is_exhausted && used_bytes > Budget::mark(budget_bytes);
        let was_short = std::mem::replace(&mut self.is_short, is_short);
        (is_short && !was_short).then_some(Alert::DiskBudgetShort { used_bytes, budget_bytes })
    }
}
