//! Plain data that every layer uses: identifiers, errors, records, codecs and configuration.

#[macro_use]
pub(crate) mod seeded_bugs;
pub(crate) mod sorted;
pub(crate) mod types;
pub(crate) mod error;
#[cfg(feature = "client")]
pub(crate) mod release;
pub(crate) mod shard_layout;
pub(crate) mod node_identity;
pub(crate) mod record;
pub(crate) mod metrics;
pub(crate) mod byte_reader;
pub(crate) mod line_file;
#[cfg(any(feature = "http", feature = "files"))]
pub mod json_record;
#[cfg(feature = "json")]
mod json_nulls;
#[cfg(feature = "postcard")]
mod postcard_depth;
pub mod codec;
pub mod config;
