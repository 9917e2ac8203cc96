//! Ends the group sessions of a node that no longer receives records, so that other nodes take over its partitions,
//! queues and pipelines. Such a node can still reach the coordinator, and its heartbeats would keep them for ever.

use std::time::Duration;

use tokio::time::sleep;

use crate::broker::group::remote::client::Mailbox;
use crate::broker::group::remote::member_messages::JoinKind;
use crate::cluster::node::Node;
use crate::cluster::protocol::node::Condition;
use crate::common::error::Error;

const ROUND: Duration = Duration::from_millis(500);
/// The number of rounds for which a node that is short of space keeps its queues and pipelines.
const SHORTAGE_ROUNDS: u32 = 10;

/// Waits until `node` must not have the session of `mailbox`, and returns the reason. That is when the node has left or
/// failed. A queue or pipeline also gives way to a healthy node if this one is short of space.
pub(crate) async fn until_unfit(node: &Node, mailbox: &Mailbox) -> Error {
    // A new session gets no grace period, or this node would take back what it has just given up.
    let mut rounds_left = 0;
    loop {
        if let Some(failure) = node.failure() {
            return failure;
        }
        let is_exclusive = mailbox.join_kind == JoinKind::Exclusive;
        if !(is_exclusive && node.is_short_of_space() && node.peer_table.has_any(Condition::Healthy)) {
            rounds_left = SHORTAGE_ROUNDS;
        } else if rounds_left > 0 {
            rounds_left -= 1;
        } else {
            let reason = "this node is short of disk space or file descriptors, so another node should take over";
            return Error::Evicted { group: mailbox.group.clone(), reason, may_rejoin: true };
        }
        sleep(ROUND).await;
    }
}
