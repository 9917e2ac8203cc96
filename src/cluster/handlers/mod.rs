//! Handlers for RPCs from other nodes and from cluster clients.

pub(crate) mod backup;
pub(crate) mod client;
pub(crate) mod node;
