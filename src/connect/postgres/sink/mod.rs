//! The sink that writes to PostgreSQL.

mod types;
pub(super) mod precision;
mod encoding;
mod table;
mod statement;
mod writer;
mod offsets;
mod target;
mod reshape;
mod origin;
mod dependents;
mod staging;
mod changes;
mod session;

pub use session::PostgresSink;
