//! How a node keeps to the [rules](crate::cluster::node::access_cache) of its cluster as long as it runs.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster::node::Node;
use crate::cluster::raft::runtime::blocking;

/// How often a node asks whether there are others, at least.
const ROUND: Duration = Duration::from_secs(1);

/// Has whatever is decided hold here.
pub(crate) async fn hear(node: Arc<Node>) {
    let applied = node.shard(0).ledger.applied();
    loop {
        let heard = applied.index();
        // What cannot be read is tried again with the next; until then the node is in doubt, after a while.
        if node.rules().have_news() {
            let _ = blocking(|| node.rules().catch_up());
        }
        applied.until(heard + 1).await;
    }
}

/// Has nobody allowed anything by rules that are too old.
pub(crate) async fn confirm(node: Arc<Node>) {
    let (rules, age_max) = (node.rules(), node.config().rules_max_age);
    let mut sure_at = (!rules.is_in_doubt()).then(Instant::now);
    loop {
        let asked = Instant::now();
        let is_sure = match rules.are_any() || rules.is_in_doubt() {
            true => node.keep_up().await && blocking(|| rules.catch_up()).is_ok(),
            false => true,
        };
        if is_sure {
            sure_at = Some(asked);
        }
        let is_old = sure_at.is_none_or(|at| at.elapsed() > age_max);
        if is_old != rules.is_in_doubt() {
            rules.set_doubt(is_old);
        }
        sleep(ROUND.min(age_max / 4)).await;
    }
}
