//! The manual. Its pages are compiled with the crate, so their examples run as tests and their links are checked.
//!
//! | Page | Contents |
//! |---|---|
//! | [`consuming`] | Groups, offsets, retention, compaction, exactly once |
//! | [`queues`] | Jobs, workers, due times, priorities, deduplication, dead letters |
//! | [`followers`] | Reading a live directory from other processes |
//! | [`connectors`] | Pipelines from and to databases, files, HTTP and Kafka |
//! | [`databases`] | Copies of PostgreSQL and SQLite tables: migrations, failovers, verifying and switching |
//! | [`guarantees`] | Durability, ordering and delivery, with their conditions and tests |
//! | [`operations`] | ACLs, backup and salvage, quotas, metrics, alerts |
//! | `security` (feature `network`) | TLS, SASL and users |
//! | `cluster` (feature `network`) | Bootstrap, membership, failures, rolling upgrades |
//! | `kafka` (feature `network`) | Supported Kafka APIs, and differences from Kafka |
//! | `command_line` (feature `cli`) | Commands, JSON output, exit codes |
//! | `import_export` (feature `cli`) | CSV, JSON and workbooks: detection, types, times, limits |
//! | [`timers`] | Every timeout and interval, with its default |
//! | [`performance`] | Measurements, with their commands and hardware |
//! | [`life_of_a_record`] | The path from `send` to `commit` |
//! | [`format`](mod@format) | The layout of every file, as numbered rules |
//! | [`glossary`] | Terms |
//! | [`architecture`] | The source tree and its design, for contributors |

// The pages link to items by these names. They link to each other by labels, which each page defines for a Git host and
// `links.md` for rustdoc. The first definition of a label counts.
#[cfg(doc)]
use crate::*;

#[doc = include_str!("links.md")]
#[doc = include_str!("../../ARCHITECTURE.md")]
pub mod architecture {}

#[doc = include_str!("links.md")]
#[doc = include_str!("life_of_a_record.md")]
pub mod life_of_a_record {}

#[doc = include_str!("links.md")]
#[doc = include_str!("consuming.md")]
pub mod consuming {}

#[doc = include_str!("links.md")]
#[doc = include_str!("queues.md")]
pub mod queues {}

#[doc = include_str!("links.md")]
#[doc = include_str!("followers.md")]
pub mod followers {}

#[doc = include_str!("links.md")]
#[doc = include_str!("connectors.md")]
pub mod connectors {}

#[doc = include_str!("links.md")]
#[doc = include_str!("databases.md")]
pub mod databases {}

#[doc = include_str!("links.md")]
#[doc = include_str!("operations.md")]
pub mod operations {}

#[cfg(feature = "network")]
#[doc = include_str!("links.md")]
#[doc = include_str!("kafka.md")]
#[doc = ""]
#[doc = include_str!("kafka_differences.md")]
pub mod kafka {}

#[cfg(feature = "cli")]
#[doc = include_str!("links.md")]
#[doc = include_str!("command_line.md")]
pub mod command_line {}

#[cfg(feature = "cli")]
#[doc = include_str!("links.md")]
#[doc = include_str!("import_export.md")]
pub mod import_export {}

#[cfg(feature = "network")]
#[doc = include_str!("links.md")]
#[doc = include_str!("security.md")]
pub mod security {}

#[cfg(feature = "network")]
#[doc = include_str!("links.md")]
#[doc = include_str!("cluster.md")]
pub mod cluster {}

#[doc = include_str!("links.md")]
#[doc = include_str!("guarantees.md")]
pub mod guarantees {}

#[doc = include_str!("links.md")]
#[doc = include_str!("timers.md")]
pub mod timers {}

#[doc = include_str!("links.md")]
#[doc = include_str!("performance.md")]
pub mod performance {}

#[doc = include_str!("links.md")]
#[doc = include_str!("format.md")]
#[doc = ""]
#[doc = include_str!("format_cluster.md")]
#[doc = ""]
#[doc = include_str!("format_kafka.md")]
#[doc = ""]
#[doc = include_str!("format_atomic.md")]
#[doc = ""]
#[doc = include_str!("format_queues.md")]
#[doc = ""]
#[doc = include_str!("format_pipelines.md")]
#[doc = ""]
#[doc = include_str!("format_followers.md")]
#[doc = ""]
#[doc = include_str!("format_versions.md")]
pub mod format {}

#[doc = include_str!("links.md")]
#[doc = include_str!("glossary.md")]
pub mod glossary {}

/// Compiles the README's example as a doc test.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
mod readme {}
