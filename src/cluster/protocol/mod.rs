//! The messages that nodes and cluster clients exchange: `node` has the top-level request type, `client` the requests
//! of cluster clients, and `snapshot_chunk` the chunks of a snapshot transfer.

pub(crate) mod client;
pub(crate) mod snapshot_chunk;
pub(crate) mod recovery;
pub(crate) mod node;
pub(crate) mod compat;
