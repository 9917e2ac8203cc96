//! Followers: readers of a data directory that another process may be writing to.
//!
//! The segment files are the only source of truth. The lower modules read them: `catalog` lists the topics, `watch` says
//! when and where to look, `cursor` returns the checked batches of one partition, and `isolation` filters transactions.
//! The others build the public API on top. Nothing here writes to the directory or takes a lock in it.

mod catalog;
mod watch;
mod cursor;
mod isolation;
pub(crate) mod handle;
#[cfg(feature = "cli")]
mod outcomes;
pub(crate) mod bookmark;
mod subscription;
mod partition;
mod fetcher;
mod assignment;
pub(crate) mod batch;
pub(crate) mod consumer;
pub(crate) mod builder;
#[cfg(feature = "stream")]
pub(crate) mod stream;
