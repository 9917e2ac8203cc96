//! Reports a disk that is so slow that [elections](crate::cluster::node::election) wait longer, and notices when it has recovered.

use std::time::Duration;

use tokio::time::sleep;

use crate::alert::Alert;
use crate::cluster::node::Node;
use crate::cluster::raft::runtime::blocking;

const ROUND: Duration = Duration::from_secs(5);
/// The number of rounds for which the disk has to stay slow. Its last fsyncs are then those of this task at the latest.
const ALERT_ROUND: u32 = 4;

/// Runs until the future is dropped.
pub(super) async fn watch(node: &Node) {
    let mut slow_rounds: u32 = 0;
    loop {
        sleep(ROUND).await;
        let Some(time) = node.slow_fsync() else {
            slow_rounds = 0;
            continue;
        };
        // The shards report a WAL that fails.
        let _ = blocking(|| node.open_shards().wal.measure_sync());
        slow_rounds = slow_rounds.saturating_add(1);
        if slow_rounds == ALERT_ROUND {
            let problem = format!(
                "an fsync takes {} ms on node {}, which slows down sends and failovers; check its disk for throttling or faults",
                time.as_millis(),
                node.config().name
            );
            node.registry().context().alerts.raise(Alert::ClusterProblem { problem });
        }
    }
}
