//! The end of a [recovery](crate::cluster::node::unsafe_recovery): what a node that goes on alone does once its replicas run, before
//! anybody uses it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::broker::Broker;
use crate::cluster::node::Node;
use crate::common::error::{Error, Result};
use crate::kafka::cluster_view::Nodes;

/// Between two looks at how far the replicas are.
const PAUSE: Duration = Duration::from_millis(50);

/// Sets groups back, closes the past, and only then notes that the recovery is over.
///
/// # Errors
/// [`Error::Timeout`], or why the node has failed.
pub(crate) fn resume(broker: &Broker, node: &Arc<Node>) -> Result<()> {
    wait_for(node, until_leading(Arc::clone(node)))?;
    for listed in unless_damaged(broker.groups())? {
        // Its members may be beyond the end of what is left, and offsets are set only for an empty group.
        broker.all_groups().evict_restored(&listed.group)?;
        unless_damaged(broker.group(&listed.group).rewind_to_ends())?;
    }
    wait_for(node, close_the_past(Arc::clone(node)))
}

/// Nobody is left to repair a journal. Whoever needs it is told so, and it keeps nobody from the records.
fn unless_damaged<T: Default>(result: Result<T>) -> Result<T> {
    result.or_else(|error| if matches!(error, Error::Damaged(_)) { Ok(T::default()) } else { Err(error) })
}

fn wait_for(node: &Node, step: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
    let after = node.config().patience;
    let way_out = "open it again without `recover_alone`, perhaps with a longer `request_timeout`: it does the rest";
    let late = Error::Timeout { what: "going on alone", after, way_out };
    node.routes().wait_here(async move { timeout(after, step).await.unwrap_or(Err(late)) })
}

/// Waits until each shard has done all that it has.
async fn until_leading(node: Arc<Node>) -> Result<()> {
    while node.shard_ids().is_empty() || node.shard_ids().any(|shard| Nodes::leads(&*node, shard).is_none()) {
        pause(&node).await?;
    }
    Ok(())
}

/// Has a checkpoint stand for the first shard's log so far.
async fn close_the_past(node: Arc<Node>) -> Result<()> {
    let (raft, last) = (&node.rafts()[0], node.shard(0).ledger.applied().index());
    while raft.metrics().borrow().purged.is_none_or(|purged| purged.index < last) {
        // The engine passes over both while it is making one.
        let _ = (raft.trigger().snapshot().await, raft.trigger().purge_log(last).await);
        pause(&node).await?;
    }
    node.note(|identity| identity.is_alone = false).await
}

async fn pause(node: &Node) -> Result<()> {
    sleep(PAUSE).await;
    node.failure().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    // Each start would try it again, and fail: the node could never be opened.

    use super::*;
    use crate::broker::group::offsets::Commit;
    use crate::cluster::config::Cluster;
    use crate::platform::fs::Simulated;

    #[test]
    fn a_group_with_a_name_that_only_kafkas_clients_may_give_is_set_back_too() {
        let (disk, cluster) = (Simulated::memory(), Cluster::new("a", "127.0.0.1:0").shards(1).insecure());
        let open =
            |cluster| Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0).cluster(cluster).open();
        let node = open(cluster.clone()).expect("a node");
        let topic = node.topic("orders").create().expect("made").id();
        let offsets = node.all_groups().offsets().expect("it coordinates");
        let end = offsets.commit("billing:v2", &[Commit { topic, partition: 0, offset: 7 }]).expect("noted");
        offsets.journal().sync_to(end).expect("decided");
        let lost = node.cluster().expect("a cluster").status().cluster.expect("it has one");
        node.close(Duration::from_secs(30)).expect("closed");
        let left = open(cluster.recover_alone(lost)).expect("it goes on");
        assert_eq!(left.group("billing:v2").offsets().expect("known")[0].offset, 0);
    }
}
