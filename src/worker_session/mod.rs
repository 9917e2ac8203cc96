//! The client's side of a [worker session](crate::wire::native::queue), in which every method of a queue does what it does
//! locally. The handles of `Broker::connect` use it, and so do those of a node whose queue is open on another.
//!
//! A `link` has threads that share one `state`: one sends `heartbeats`, and the others the calls of their `lanes`. Each gets
//! a channel from the `transport`.

pub(crate) mod transport;
mod state;
mod heartbeats;
mod lanes;
pub(crate) mod link;
