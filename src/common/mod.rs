//! Plain data that every layer uses: identifiers, errors, records, codecs and configuration.

#[macro_use]
pub(crate) mod seeded_bugs;
pub(crate) mod types;
pub(crate) mod error;
pub(crate) mod record;
pub mod codec;
pub mod config;
