//! A [`Broker`](crate::Broker) without data of its own, which uses another broker over the Kafka protocol.
//!
//! It is a broker in memory whose topic list mirrors that of the other broker. The hooks through which a cluster takes
//! over appends, reads and groups (see [`cluster_hooks`](crate::broker::cluster_hooks)) send Kafka requests instead, so
//! producers and consumers work unchanged. What Kafka has no form for goes through [Native](crate::wire::native).
//!
//! Everything here blocks, on the caller's thread or on threads that end when the [`Connector`](connector::Connector)
//! closes.

#[cfg_attr(
    not(feature = "cli"),
    allow(dead_code, unreachable_pub, unused_imports, reason = "only the CLI uses all of the client")
)]
pub mod client;
mod slow_upload;
pub(crate) mod dial;
mod health;
pub(crate) mod connector;
mod listing;
pub(crate) mod topics;
mod leaders;
mod topic_changes;
mod offsets;
mod log_ends;
mod verdicts;
mod sender;
mod fetcher;
mod partition;
mod replication;
mod queues;
mod groups;
mod access;
mod open;
pub(crate) mod builder;

use crate::worker_session::transport::spawn;
