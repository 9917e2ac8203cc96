//! Change capture from PostgreSQL, and a sink that writes to PostgreSQL.
//!
//! Both connect as a [`PostgresConfig`] says.

mod quote;
mod error;
mod url;
mod config;
mod socket;
mod wire;
#[cfg(feature = "client-tls")]
mod encryption;
mod login;
mod connection;
mod identity;
mod switch;
mod sink;
mod source;
mod verify;

pub use config::PostgresConfig;
pub use sink::PostgresSink;
pub use source::*;
