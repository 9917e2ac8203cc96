//! What is compared at each pass of the housekeeper, and told where it has changed: groups that fall behind, a disk
//! budget that is about to be spent, and all figures where somebody records them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use crate::broker::Broker;
use crate::broker::auth::resource::Operation;
use crate::broker::extensions::Attached;
use crate::broker::topic::maintenance::{Chore, Housekept};
use crate::clients::admin::GroupHandle;
use crate::common::error::Result;
use crate::log::alert::{Alert, GroupLimit};
use crate::log::disk_budget::Budget;
use crate::memory;
#[cfg(feature = "metrics")]
use crate::monitoring::recorder;
use crate::monitoring::{DiskSnapshot, GroupSnapshot, Snapshot};
use crate::platform::sync::plain::Mutex;

impl Broker {
    /// Listens to what the broker's keeper should know, from now on: see [`Alert`]. Each listener hears all of it; one
    /// that does not read holds nobody up, and misses the oldest. After the broker is closed it hears the end.
    ///
    /// The alerts of recovery and of corruption are kept while the broker is open: a later listener hears them first.
    ///
    /// A fence and an eviction are told when they happen. How far groups are behind, and how full the disk budget is,
    /// is looked at in each round of [housekeeping](crate::BrokerBuilder::housekeeping_interval).
    ///
    /// ```
    /// use headwater::{Alert, Broker, GroupLimit, Record, Start};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let mut alerts = broker.alerts()?;
    /// broker.alert_beyond(GroupLimit::lag(1))?;
    ///
    /// let orders = broker.topic("orders").create()?;
    /// broker.group("billing").reset(Start::Earliest, ["orders"])?; // and nobody reads for it
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b")])?;
    /// broker.housekeep()?; // a thread does this every 30 s
    /// let alert = alerts.try_recv()?.expect("an alert");
    /// assert!(matches!(&alert, Alert::GroupBehind { group, lag: 2, .. } if group == "billing"));
    ///
    /// broker.housekeep()?;
    /// assert_eq!(alerts.try_recv()?, None); // told once
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Denied`](crate::Error::Denied), [`Error::Closed`](crate::Error::Closed).
    pub fn alerts(&self) -> Result<memory::Consumer<Alert>> {
        self.check_keeper(Operation::Describe)?;
        let alerts = self.registry().home().alerts.listen()?;
        self.watch();
        Ok(alerts)
    }

    /// Has [listeners](Self::alerts) told when a group is further behind than this, and again when it has caught up. It
    /// holds for every group that has no [limit of its own](GroupHandle::alert_beyond), for as long as the broker is
    /// open. Default: none.
    ///
    /// # Errors
    /// As [`alerts`](Self::alerts).
    pub fn alert_beyond(&self, limit: GroupLimit) -> Result<()> {
        self.check_keeper(Operation::Alter)?;
        self.watch().state.lock().limit = limit;
        Ok(())
    }

    /// Tells the process's recorder how everything stands, now and in each round of housekeeping from now on, for as
    /// long as the broker is open: whatever exporter of the crate `metrics` the program has installed. Call it again
    /// for figures of this moment. Names and labels are those of the Prometheus page: see
    /// [`docs::operations`](crate::docs::operations).
    ///
    /// ```
    /// # let broker = headwater::Broker::in_memory()?;
    /// // First the program's exporter, such as metrics-exporter-prometheus, and then, once:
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

    fn watch(&self) -> Arc<Watch> {
        // What groups have committed in earlier sessions counts, and a pass opens nothing.
        let _ = self.all_groups().offsets_if_any();
        let watch = self.attached(|| Watch { broker: self.detached(), state: Mutex::default() });
        let chore: Weak<Watch> = Arc::downgrade(&watch);
        self.registry().home().housekeeper.take_on(chore);
        watch
    }
}

impl GroupHandle {
    /// As [`Broker::alert_beyond`], for this group alone, whether or not there is one yet. With
    /// [`GroupLimit::none`] nobody is told of it.
    ///
    /// ```
    /// # use headwater::{Broker, GroupLimit};
    /// # use std::time::Duration;
    /// # let broker = Broker::in_memory()?;
    /// broker.alert_beyond(GroupLimit::lag(10_000))?;
    /// broker.group("nightly-report").alert_beyond(GroupLimit::none().age(Duration::from_secs(2 * 86_400)))?;
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`Broker::alerts`].
    pub fn alert_beyond(&self, limit: GroupLimit) -> Result<()> {
        self.broker().check_keeper(Operation::Alter)?;
        self.broker().watch().state.lock().limits.insert(self.name().into(), limit);
        Ok(())
    }
}

/// Looks at the broker at each pass. It ends with the broker, and is no reason for it to stay.
struct Watch {
    broker: Broker,
    /// Guards only itself.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// For groups that have none of their own.
    limit: GroupLimit,
    limits: BTreeMap<String, GroupLimit>,
    /// Groups of which somebody was told.
    behind: BTreeSet<String>,
    /// Somebody was told that the disk budget is short.
    is_short: bool,
    #[cfg(feature = "metrics")]
    is_recording: bool,
}

impl Attached for Watch {
    fn end(&self) {}

    fn wait_ended(&self) {
        self.broker.registry().home().housekeeper.let_off(self);
    }
}

impl Chore for Watch {
    fn see_to(&self, _: &mut Housekept) -> Result<()> {
        let snapshot = self.broker.look();
        let alerts = self.state.lock().compare(&snapshot);
        alerts.into_iter().for_each(|alert| self.broker.registry().home().alerts.tell(alert));
        #[cfg(feature = "metrics")]
        if self.state.lock().is_recording {
            recorder::record(&snapshot);
        }
        Ok(())
    }
}

impl State {
    /// What has changed since the last time and is worth an alert.
    fn compare(&mut self, snapshot: &Snapshot) -> Vec<Alert> {
        let there: BTreeSet<&String> = snapshot.groups.iter().map(|group| &group.group).collect();
        self.behind.retain(|group| there.contains(group));
        let mut alerts: Vec<Alert> = snapshot.groups.iter().filter_map(|group| self.compare_group(group)).collect();
        alerts.extend(self.compare_disk(&snapshot.disk));
        alerts
    }

    fn compare_group(&mut self, snapshot: &GroupSnapshot) -> Option<Alert> {
        let GroupLimit { lag: lag_max, unread_age: age_max } =
            self.limits.get(&snapshot.group).copied().unwrap_or(self.limit);
        let (group, lag, age) = (snapshot.group.clone(), snapshot.lag(), snapshot.oldest_unread_age());
        let is_behind = lag_max.is_some_and(|max| lag > max) || age_max.is_some_and(|max| age > Some(max));
        if !is_behind {
            return self.behind.remove(&group).then_some(Alert::GroupCaughtUp { group });
        }
        self.behind.insert(group.clone()).then_some(Alert::GroupBehind { group, lag, oldest_unread_age: age })
    }

    fn compare_disk(&mut self, disk: &DiskSnapshot) -> Option<Alert> {
        let (budget_bytes, used_bytes) = disk.budget_bytes.zip(disk.used_bytes)?;
        let is_short = used_bytes > Budget::mark(budget_bytes);
        let was_short = std::mem::replace(&mut self.is_short, is_short);
        (is_short && !was_short).then_some(Alert::DiskBudgetShort { used_bytes, budget_bytes })
    }
}
