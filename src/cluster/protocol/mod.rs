//! The messages that nodes exchange: `node` has the top-level request type, `client` the requests
//! of readers and backups, and `snapshot_chunk` the chunks of a snapshot transfer.

pub(crate) mod client;
pub(crate) mod snapshot_chunk;
pub(crate) mod recovery;
pub(crate) mod node;
pub(crate) mod compat;
