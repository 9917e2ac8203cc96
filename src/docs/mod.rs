//! The manual. Its pages are compiled with the crate, so their examples run as tests and their links are checked.
//!
//! | To do this | Read |
//! |---|---|
//! | Pass values between threads, tasks or hosts | [`channels`] |
//! | Send and read records | [`consuming`] |
//! | Broadcast values in memory | [`memory_topics`] |
//! | Write an async service | [`services`] |
//! | Run jobs | [`queues`] |
//! | Read from other processes on the host | [`followers`] |
//! | Share topics across hosts, or serve Kafka clients | `kafka` and `listener` (feature `listener`) |
//! | Replace Kafka in tests | `testing` (feature `listener`) |
//! | Add TLS, users and ACLs | `security` (feature `listener`) |
//! | Replicate, and add brokers | `cluster` (feature `network`) |
//! | Move data from and to files, HTTP and Kafka | [`connectors`] |
//! | Copy PostgreSQL and SQLite tables | [`databases`] |
//! | Back up, monitor and limit a broker | [`operations`], [`timers`] |
//! | Use the command line | `command_line` and `import_export` (feature `cli`) |
//! | Know what survives a crash | [`guarantees`] |
//! | Know how fast it is | [`performance`] |
//! | Work on Headwater | [`architecture`], [`life_of_a_record`], [`format`](mod@format), [`glossary`] |

// The pages link to items and to each other by labels, which each page defines for a Git host and `links.md` for rustdoc. The first
// definition of a label counts.
#[doc = include_str!("links.md")]
#[doc = include_str!("../../ARCHITECTURE.md")]
pub mod architecture {}

#[doc = include_str!("links.md")]
#[doc = include_str!("life_of_a_record.md")]
pub mod life_of_a_record {}

#[doc = include_str!("links.md")]
#[doc = include_str!("channels.md")]
pub mod channels {}

#[doc = include_str!("links.md")]
#[doc = include_str!("consuming.md")]
pub mod consuming {}

#[doc = include_str!("links.md")]
#[doc = include_str!("memory_topics.md")]
pub mod memory_topics {}

#[doc = include_str!("links.md")]
#[doc = include_str!("services.md")]
pub mod services {}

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

#[cfg(feature = "listener")]
#[doc = include_str!("links.md")]
#[doc = include_str!("kafka.md")]
#[doc = ""]
#[doc = include_str!("kafka_differences.md")]
pub mod kafka {}

#[cfg(feature = "listener")]
#[doc = include_str!("links.md")]
#[doc = include_str!("listener.md")]
pub mod listener {}

#[cfg(feature = "listener")]
#[doc = include_str!("links.md")]
#[doc = include_str!("testing.md")]
pub mod testing {}

#[cfg(feature = "cli")]
#[doc = include_str!("links.md")]
#[doc = include_str!("command_line.md")]
pub mod command_line {}

#[cfg(feature = "cli")]
#[doc = include_str!("links.md")]
#[doc = include_str!("import_export.md")]
pub mod import_export {}

#[cfg(feature = "listener")]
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
pub mod format {}

#[doc = include_str!("links.md")]
#[doc = include_str!("glossary.md")]
pub mod glossary {}

/// Runs the README's programs as doc tests.
#[cfg(all(doctest, feature = "network"))]
#[doc = include_str!("../../README.md")]
mod readme {}
