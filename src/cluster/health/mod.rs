//! Makes the state of the cluster visible: in the metrics, and as alerts when it changes.
//!
//! - `view` describes the cluster as this node sees it.
//! - `changes` compares such descriptions over time, and yields the counters and the alerts.
//!
//! Nothing here sends a request, and replication does not depend on it.

pub(crate) mod view;
mod changes;

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::health::changes::ChangeTracker;
use crate::cluster::node::Node;
use crate::cluster::raft::runtime::blocking;
use crate::monitoring::cluster::{ClusterObserver, ClusterSnapshot};
use crate::platform::sync::plain::Mutex;

/// The interval between two looks at the cluster. The limits in `changes` count these rounds.
const ROUND: Duration = Duration::from_millis(500);

/// Watches a node's view of its cluster.
pub(crate) struct HealthMonitor {
    node: Arc<Node>,
    /// No other lock is taken while this one is held.
    tracker: Mutex<ChangeTracker>,
}

impl HealthMonitor {
    /// Creates the monitor of `node`, and adds it to the broker's metrics for as long as it lives.
    pub(crate) fn new(node: &Arc<Node>) -> Arc<Self> {
        let monitor = Arc::new(Self { node: Arc::clone(node), tracker: Mutex::default() });
        let observer: Weak<Self> = Arc::downgrade(&monitor);
        node.broker().set_cluster_observer(observer);
        monitor
    }

    /// Raises alerts until the future is dropped. It also runs after the node has failed.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut sizes = (None, Vec::new());
        loop {
            sleep(ROUND).await;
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
}
