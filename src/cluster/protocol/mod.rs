//! The messages that nodes and cluster clients exchange.

pub(crate) mod client;
pub(crate) mod snapshot_chunk;
pub(crate) mod node;
