//! The messages between clients and brokers: Kafka's protocol, and Headwater's own API within it.

pub(crate) mod protocol;
pub(crate) mod native;
