//! The [`Broker`] handle and everything that it owns: partitions, topics, state stores, consumer groups and access control.

pub(crate) mod extensions;
pub(crate) mod auth;
pub(crate) mod unseen_errors;
pub(crate) mod partition;
pub(crate) mod topic;
pub(crate) mod atomic;
pub(crate) mod backup;
pub(crate) mod state_store;
pub(crate) mod group;
pub(crate) mod listener_stats;
pub(crate) mod cluster_hooks;
mod handle;
pub(crate) mod pipeline_status;
mod loader;
mod shutdown;
mod erasure;
mod builder;
mod async_admin;

pub use builder::BrokerBuilder;
pub use handle::Broker;
