//! The last step of an [unsafe recovery](crate::cluster::node::unsafe_recovery). It runs after the node's Raft replicas
//! have started and before the node serves any client.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::broker::Broker;
use crate::cluster::node::Node;
use crate::common::error::{Error, Result};
use crate::kafka::cluster_view::ClusterView;

/// The interval at which an unsafe recovery (`force_new_cluster`) polls the progress of this node's Raft replicas.
const PAUSE: Duration = Duration::from_millis(50);

/// Finishes an unsafe recovery (`force_new_cluster`). Rewinds committed group offsets that are past the end of their
/// partition, and purges the old cluster's metadata Raft log. Only then does it persist that the recovery is complete
/// (invariants RECOVERY-5, RECOVERY-6 and RECOVERY-1).
///
/// # Errors
/// [`Error::Timeout`], or the error with which the node has failed.
pub(crate) fn resume(broker: &Broker, node: &Arc<Node>) -> Result<()> {
    wait_for(node, until_leading(Arc::clone(node)))?;
    for listed in ignore_corruption(broker.groups())? {
        // Restored members may be positioned past the new log end, and only an empty group's offsets can be set.
        broker.all_groups().evict_restored(&listed.group)?;
        ignore_corruption(broker.roll_back_queue_commits(&listed.group))?;
        ignore_corruption(broker.group(&listed.group).rewind_to_ends())?;
    }
    wait_for(node, purge_old_log(Arc::clone(node)))
}

/// Replaces a corruption error with `T::default()`, so that a corrupt internal topic does not fail the recovery. No
/// other replica is left to repair that topic, and user records must stay accessible. Later calls that need the
/// internal topic still get the error.
fn ignore_corruption<T: Default>(result: Result<T>) -> Result<T> {
    result.or_else(|error| if matches!(error, Error::Damaged(_)) { Ok(T::default()) } else { Err(error) })
}

fn wait_for(node: &Node, step: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
    let after = node.config().request_timeout;
    let way_out = "to finish, check that the disk has space for all shards, and reopen the node without \
                   `force_new_cluster`, with a longer `request_timeout` if needed";
    let late = Error::Timeout { what: "forcing a new cluster", after, way_out };
    node.router().wait_blocking(async move { timeout(after, step).await.unwrap_or(Err(late)) })
}

/// Waits until this node leads every shard and has applied all earlier log entries.
async fn until_leading(node: Arc<Node>) -> Result<()> {
    while node.shard_ids().is_empty() || node.shard_ids().any(|shard| ClusterView::leads(&*node, shard).is_none()) {
        pause(&node).await?;
    }
    Ok(())
}

/// Replaces the Raft log of the metadata shard (shard 0) with a snapshot, so that no node replays the old cluster's
/// entries. Then records in the node's identity file that the unsafe recovery is complete.
async fn purge_old_log(node: Arc<Node>) -> Result<()> {
    let (raft, last) = (&node.rafts()[0], node.shard(0).state.applied().index());
    while raft.metrics().borrow().purged.is_none_or(|purged| purged.index < last) {
        // openraft ignores both triggers while it is building a snapshot, so they are repeated.
        let _ = (raft.trigger().snapshot().await, raft.trigger().purge_log(last).await);
        pause(&node).await?;
    }
    node.update_identity(|identity| identity.is_recovering = false).await
}

async fn pause(node: &Node) -> Result<()> {
    sleep(PAUSE).await;
    node.failure().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    // If this group made the recovery fail, every start would retry and fail, and the node could never be opened.

    use super::*;
    use crate::broker::group::offsets::Commit;
    use crate::cluster::config::ClusterConfig;
    use crate::platform::fs::Simulated;

    #[test]
    fn recovery_rewinds_group_with_kafka_only_name() {
        let (disk, cluster) = (Simulated::memory(), ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure());
        let open =
            |cluster| Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0).cluster(cluster).open();
        let node = open(cluster.clone()).expect("a node");
        let topic = node.topic("orders").create().expect("made").id();
        let offsets = node.all_groups().offsets().expect("it coordinates");
        let end = offsets.commit("billing:v2", &[Commit { topic, partition: 0, offset: 7 }]).expect("noted");
        offsets.changelog().sync_to(end).expect("decided");
        let lost = node.cluster().expect("a cluster").status().cluster.expect("it has one");
        node.close(Duration::from_secs(30)).expect("closed");
        let left = open(cluster.force_new_cluster(lost)).expect("it goes on");
        assert_eq!(left.group("billing:v2").offsets().expect("known")[0].offset, 0);
    }
}
