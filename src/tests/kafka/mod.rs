//! Tests of the Kafka listener that send typed requests over loopback, to a standalone broker or to a cluster.

mod support;
mod settings;
mod produce;
mod groups;
mod transactions;
mod metadata;
mod share;
mod worker_sessions;
