//! In-process clients: producers, consumers, typed topics, followers and inspection.

pub mod inspect;
pub(crate) mod producer;
pub(crate) mod reader;
pub(crate) mod consumer;
pub(crate) mod typed;
#[cfg(feature = "queues")]
pub(crate) mod follower;
