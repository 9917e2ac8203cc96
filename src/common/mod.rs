//! Plain data that every layer uses: identifiers, errors, records, codecs and configuration.

#[macro_use]
#[cfg(feature = "broker")]
pub(crate) mod seeded_bugs;
#[cfg(feature = "broker")]
pub(crate) mod sorted;
pub(crate) mod types;
pub(crate) mod error;
#[cfg(feature = "client")]
pub(crate) mod release;
#[cfg(feature = "broker")]
pub(crate) mod shard_layout;
#[cfg(any(feature = "queues", feature = "http"))]
pub(crate) mod node_identity;
#[cfg(feature = "broker")]
pub(crate) mod record;
#[cfg(feature = "broker")]
pub(crate) mod metrics;
pub(crate) mod backlog;
#[cfg(feature = "queues")]
pub(crate) mod queue_metrics;
#[cfg(feature = "broker")]
pub(crate) mod byte_reader;
#[cfg(feature = "broker")]
pub(crate) mod line_file;
#[cfg(any(feature = "http", feature = "files"))]
pub mod json_record;
#[cfg(feature = "json")]
mod json_nulls;
#[cfg(feature = "postcard")]
mod postcard_depth;
pub mod codec;
pub mod config;
