//! Makes the state of the cluster visible: in the metrics, and as alerts when it changes.
//!
//! - `view` describes the cluster as this node sees it.
//! - `changes` compares such descriptions over time, and yields the counters and the alerts.
//! - `warnings` has the problems that no view shows, and `readiness` decides whether the node is ready.
//!
//! Replication does not depend on anything here.

pub(crate) mod warnings;
mod readiness;
mod slow_disk;
pub(crate) mod view;
mod changes;

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::health::changes::ChangeTracker;
use crate::cluster::health::readiness::Readiness;
use crate::cluster::node::Node;
use crate::cluster::raft::runtime::blocking;
use crate::common::error::Error;
use crate::monitoring::cluster::{ClusterObserver, ClusterSnapshot};
use crate::net::task::first;
use crate::platform::sync::plain::Mutex;

/// The interval between two looks at the cluster. The limits in `changes` count these rounds.
const ROUND: Duration = Duration::from_millis(500);

/// How long the tasks of a node may stand still before it asks for a restart.
const STALL_MAX: Duration = Duration::from_secs(10);

/// Watches a node's view of its cluster.
pub(crate) struct HealthMonitor {
    node: Arc<Node>,
    /// No other lock is taken while this one is held.
    tracker: Mutex<ChangeTracker>,
    /// The node's own locks are taken under this one.
    readiness: Mutex<Readiness>,
}

impl HealthMonitor {
    /// Creates the monitor of `node`, and adds it to the broker's metrics for as long as it lives.
    pub(crate) fn new(node: &Arc<Node>) -> Arc<Self> {
        let monitor = Arc::new(Self { node: Arc::clone(node), tracker: Mutex::default(), readiness: Mutex::default() });
        let observer: Weak<Self> = Arc::downgrade(&monitor);
        node.broker().set_cluster_observer(observer);
        monitor
    }

    /// Raises alerts until the future is dropped. It also runs after the node has failed.
    pub(crate) async fn run(self: Arc<Self>) {
        first(self.watch_cluster(), slow_disk::watch(&self.node)).await;
    }

    async fn watch_cluster(&self) {
        let mut sizes = (None, Vec::new());
        loop {
            sleep(ROUND).await;
            self.readiness.lock().check(&self.node);
            let mut cluster = view::without_partitions(&self.node);
            // Counting takes time with many topics, so it is repeated only after they have changed.
            let topics = Some((self.node.registry().version(), cluster.shards.len()));
            if sizes.0 != topics {
                blocking(|| view::count_partitions(&self.node, &mut cluster));
                sizes = (topics, cluster.shards.iter().map(|shard| shard.partitions).collect());
            }
            cluster.shards.iter_mut().zip(&sizes.1).for_each(|(shard, size)| shard.partitions = *size);
            let failure = self.node.failure().map(|error| error.to_string());
            let alerts = self.tracker.lock().observe(&cluster, failure);
            alerts.into_iter().for_each(|alert| self.node.registry().context().alerts.raise(alert));
        }
    }
}

impl ClusterObserver for HealthMonitor {
    fn snapshot(&self) -> ClusterSnapshot {
        let mut cluster = view::without_partitions(&self.node);
        view::count_partitions(&self.node, &mut cluster);
        self.tracker.lock().fill_counters(&mut cluster);
        cluster
    }

    fn confirm(&self) -> Option<Vec<String>> {
        let node = &self.node;
        (!node.rafts().is_empty() && node.failure().is_none() && node.proposals().extra_checks.wait()).then_some(())?;
        let silent = node.liveness().silent.clone();
        Some(node.members().into_iter().filter(|(id, _)| silent.contains(id)).map(|(_, member)| member.name).collect())
    }

    fn unreadiness(&self) -> Option<String> {
        let _clock = self.node.runtime.enter();
        self.node.failure().map(|error| error.to_string()).or_else(|| self.readiness.lock().check(&self.node))
    }

    fn refusal(&self) -> Option<String> {
        self.node.refusal()
    }

    fn lacks_peers(&self) -> bool {
        self.node.failure().is_none() && self.node.peer_table.lacks_peers()
    }

    fn restart_reason(&self) -> Option<String> {
        // A node that has left or was misconfigured would only fail again.
        if let Some(failure) = self.node.failure() {
            return matches!(failure, Error::Io { .. } | Error::Fenced { .. }).then(|| failure.to_string());
        }
        let stalled = self.node.proposals().stalled_for();
        (stalled > STALL_MAX).then(|| format!("the node's tasks have not run for {} s; restart it", stalled.as_secs()))
    }
}
