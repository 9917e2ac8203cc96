//! The requests of Native, the API through which `Broker::connect` does what the Kafka protocol has no form for.
//!
//! Requests and replies are encoded with postcard. Variants may therefore only be added at the end, and a struct cannot
//! change. A new variant comes with a new [`VERSION`]. As for Kafka's APIs, a client uses the highest version that the broker lists,
//! and [`previous`] converts the messages for the one before.

pub(crate) mod intern;
pub(crate) mod error;
pub(crate) mod topics;
pub(crate) mod producers;
pub(crate) mod queue;
pub(crate) mod groups;
pub(crate) mod previous;

use serde::{Deserialize, Serialize};

use crate::queue::job_info::Steering;

/// The newest version of Native and of QueueAdmin.
pub(crate) const VERSION: i16 = 1;

/// A request to a Headwater broker. Each variant's documentation names the type of its reply.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum NativeRequest {
    Topic(topics::TopicRequest),
    Producer(producers::ProducerRequest),
    /// Reply: [`WorkerReply`](queue::WorkerReply).
    Queue(queue::WorkerRequest),
    Group(groups::GroupRequest),
    /// Sees or steers jobs of the queue with this name. Reply: [`QueueReply`](crate::admin::queues::messages::QueueReply).
    Steer(String, Steering),
}

/// Encodes a request or a reply.
pub(crate) fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(message).expect("a message has only strings, numbers and lists")
}
