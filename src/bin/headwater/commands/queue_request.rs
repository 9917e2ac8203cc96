//! Sends the requests of `headwater queues` to a broker.

use headwater::client::{QueueCommand, QueueReply, QueueRequest, Steering};

use crate::backend::target::Opened;
use crate::exit::{Exit, Failure};

pub(super) fn run(store: &mut Opened, queue: &str, command: QueueCommand) -> Result<QueueReply, Failure> {
    send(store, queue, &QueueRequest::Queue(queue.into(), command))
}

pub(super) fn steer(store: &mut Opened, queue: &str, steering: Steering) -> Result<QueueReply, Failure> {
    send(store, queue, &QueueRequest::Steer(queue.into(), steering))
}

fn send(store: &mut Opened, queue: &str, request: &QueueRequest) -> Result<QueueReply, Failure> {
    store.queue_admin(request).map_err(|failure| match failure {
        Failure::Error { kind: "unknown_group", .. } => {
            let words = format!("queue {queue:?} does not exist; see `headwater queues list`");
            Failure::new(Exit::NotFound, "unknown_queue", words)
        }
        Failure::Error { kind: "group_in_use" | "inconsistent_group", .. } => {
            let words = format!(
                "queue {queue:?} cannot be opened, because consumers use its name, or the node that has it open does \
                 not respond or runs an earlier release; see `headwater groups describe`"
            );
            Failure::new(Exit::Conflict, "group_in_use", words)
        }
        failure => failure,
    })
}

pub(super) fn unexpected_reply() -> Failure {
    Failure::new(Exit::Unreachable, "unreachable", "the broker's reply does not match the request")
}
