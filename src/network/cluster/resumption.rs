//! The end of a [recovery](crate::network::cluster::recovery): what a node that goes on alone does once its replicas run, before
//! anybody uses it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::broker::Broker;
use crate::error::{Error, Result};
use crate::network::cluster::node::Node;
use crate::network::kafka::nodes::Nodes;

/// Between two looks at how far the replicas are.
const PAUSE: Duration = Duration::from_millis(50);

/// Sets groups back, closes the past, and only then notes that the recovery is over.
///
/// # Errors
/// [`Error::Timeout`], or why the node has failed.
pub(crate) fn resume(broker: &Broker, node: &Arc<Node>) -> Result<()> {
    wait_for(node, until_leading(Arc::clone(node)))?;
    broker.groups()?.iter().try_for_each(|listed| broker.group(&listed.group).rewind_to_ends())?;
    wait_for(node, close_the_past(Arc::clone(node)))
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
