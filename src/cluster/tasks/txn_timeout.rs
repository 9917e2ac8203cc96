//! Background tasks that complete Kafka transactions without a client request. `read_committed` consumers wait for
//! every transaction to end, even if its producer has crashed.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::cluster::node::Node;
use crate::cluster::raft::runtime::blocking;
use crate::kafka::txn::coordinator::Transactions;

/// The interval at which the transaction coordinator checks for timed-out transactions.
const ROUND: Duration = Duration::from_millis(250);

/// Loads transaction state changes as the metadata shard applies them, so that local consumers see transactions end.
pub(crate) async fn apply_updates(node: Arc<Node>) {
    let (applied, transactions) = (node.shard(0).state.applied(), Transactions::of(node.broker()));
    loop {
        let heard = applied.index();
        if transactions.is_behind() {
            // A failed read is retried after the next entry, and by any consumer that needs the state.
            let _ = blocking(|| transactions.coordinator());
        }
        applied.until(heard + 1).await;
    }
}

/// While this node is the coordinator, completes the previous coordinator's transactions and aborts timed-out ones.
pub(crate) async fn expire_transactions(node: Arc<Node>) {
    let transactions = Transactions::of(node.broker());
    loop {
        if blocking(|| transactions.needs_maintenance()) {
            let broker = node.broker().clone();
            // This blocks on other nodes, so keep it off the threads that serve them. A failure is retried next round.
            let _ = spawn_blocking(move || blocking(|| Transactions::run_maintenance(&broker))).await;
        }
        sleep(ROUND).await;
    }
}
