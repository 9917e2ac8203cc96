//! The sink that writes to PostgreSQL.

mod types;
pub(super) mod precision;
mod encoding;
mod table;
mod key_hash;
mod statement;
mod writer;
mod offsets;
mod target;
mod reshape;
mod origin;
pub(super) mod dependents;
mod contents;
mod lineage;
mod staging;
mod changes;
pub(super) mod session;

pub use session::PostgresSink;
