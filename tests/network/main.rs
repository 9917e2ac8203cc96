//! The Kafka port over loopback, through the public API and plain sockets.
//!
//! What fails here in the field: a client that cannot connect, one that is kept waiting by another, or a stranger who
//! takes the whole process down. What the answers say is tested beside the handlers.

#[path = "../cluster/ports.rs"]
mod ports;
#[path = "../crash/random.rs"]
#[allow(dead_code, reason = "it is made for `crash`, and some of it serves here")]
mod random;
#[path = "../it/support.rs"]
#[allow(dead_code, reason = "it is made for `it`, and some of it serves here")]
mod support;

mod access;
#[cfg(all(feature = "cli", unix))]
mod all_or_nothing;
#[cfg(all(feature = "cli", unix))]
mod backup;
mod client;
#[cfg(feature = "cli")]
mod cli;
#[cfg(feature = "cli")]
mod daemon;
#[cfg(all(feature = "cli", feature = "tls"))]
mod secured;

mod cluster;
#[cfg(feature = "dashboard")]
mod dashboard;
mod faults;
mod group_clients;
mod group_restart;
mod hostile;
mod isolation;
mod login;
mod model;
mod observe;
mod port;
mod siege;
#[cfg(feature = "tls")]
mod tls;
mod transactions;
