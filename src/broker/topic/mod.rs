//! Topics: their stored metadata, the registry of open topics, background maintenance and the public handle.

pub(crate) mod knowledge;
mod meta_format;
pub(crate) mod leader_epoch;
pub(crate) mod metadata;
pub(crate) mod maintenance;
mod refused;
pub(crate) mod context;
pub(crate) mod partitions;
pub(crate) mod handle;
pub(crate) mod data_dir;
pub(crate) mod takeover;
pub(crate) mod registry;
pub(crate) mod builder;
