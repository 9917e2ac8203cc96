//! The sink that writes to PostgreSQL.

mod types;
mod encoding;
mod table;
mod statement;
mod writer;
mod offsets;
mod target;
mod changes;
mod session;

pub use session::PostgresSink;
