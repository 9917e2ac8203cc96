//! In-process clients: producers, consumers, typed topics, work queues, group administration, followers and inspection.

pub mod inspect;
pub(crate) mod producer;
pub(crate) mod reader;
pub(crate) mod consumer;
pub(crate) mod typed;
pub(crate) mod queue;
#[cfg(feature = "network")]
pub(crate) mod queue_layout;
pub(crate) mod follower;
pub(crate) mod queue_admin;
pub(crate) mod admin;
