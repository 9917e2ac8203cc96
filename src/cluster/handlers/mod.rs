//! Handlers for RPCs from other nodes and from backup tools.

pub(crate) mod backup;
pub(crate) mod client;
pub(crate) mod node;
