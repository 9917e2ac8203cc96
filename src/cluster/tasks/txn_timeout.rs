//! What a node does for the transactions of Kafka's clients as long as it runs, whether or not anybody asks: readers wait for
//! each to end, and its producer may be gone.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::cluster::node::Node;
use crate::cluster::raft::runtime::blocking;
use crate::kafka::txn::coordinator::Transactions;

/// How often a node that coordinates looks for transactions that nobody ends.
const ROUND: Duration = Duration::from_millis(250);

/// Has readers here hear of whatever ends, by whichever node.
pub(crate) async fn hear(node: Arc<Node>) {
    let (applied, transactions) = (node.shard(0).ledger.applied(), Transactions::of(node.broker()));
    loop {
        let heard = applied.index();
        if transactions.has_news() {
            // What cannot be read is tried again with the next, and by whoever reads.
            let _ = blocking(|| transactions.book());
        }
        applied.until(heard + 1).await;
    }
}

/// Ends, while this node coordinates, what its predecessor has left, and transactions whose time is up.
pub(crate) async fn look_after(node: Arc<Node>) {
    let transactions = Transactions::of(node.broker());
    loop {
        if blocking(|| transactions.is_work()) {
            let broker = node.broker().clone();
            // It waits for other nodes: not in a thread that answers them. What fails is tried again in the next round.
            let _ = spawn_blocking(move || Transactions::look_after(&broker)).await;
        }
        sleep(ROUND).await;
    }
}
