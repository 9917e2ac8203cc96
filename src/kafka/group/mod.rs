//! Kafka's two group protocols, classic and consumer (KIP-848), on top of the broker's group coordinator.

pub(crate) mod classic;
pub(crate) mod classic_adapter;
pub(crate) mod consumer_protocol;
pub(crate) mod registry;
