//! The PostgreSQL source: a consistent snapshot, and then the changes from logical replication.

mod names;
mod pgoutput;
mod value;
mod row;
mod options;
mod checkpoint;
mod types;
mod table;
mod publication;
mod slot;
mod event;
mod snapshot;
mod stream;
mod setup;
mod session;
mod connector;

pub use connector::PostgresSource;
pub use options::Snapshot;
