//! The long texts: how the crate is built, what it writes, what it promises, and what its words mean.
//!
//! They are compiled with the crate, so their examples run and their links are checked.
//!
//! - [`architecture`]: the parts in their order, who runs what, why so and not otherwise
//! - [`life_of_a_record`]: one record from `send` to `commit`, step by step
//! - [`consuming`]: groups and their members, where they stand, how long records are kept
//! - [`operations`]: for those who run a broker: who may do what, and how much, and how to watch it
//! - `kafka`, with the feature `network`: the port for Kafka clients, what is served there and what is different
//! - `command_line`, with the feature `cli`: the program `headwater`, what it writes, and its exit codes
//! - `security`, with the feature `network`: ports for other machines, with TLS and logins
//! - `cluster`, with the feature `network`: several processes as one broker, what each failure costs, and the way out
//! - [`guarantees`]: the promises one by one, what each needs, and where it is tested
//! - [`timers`]: every timeout, age and interval, with its default
//! - [`performance`]: every measured figure, beside the peers, with its command
//! - [`format`](mod@format): every byte on the disk, by numbered rules
//! - [`glossary`]: one word per thing

#[doc = include_str!("../../ARCHITECTURE.md")]
pub mod architecture {}

#[doc = include_str!("life_of_a_record.md")]
pub mod life_of_a_record {}

#[doc = include_str!("consuming.md")]
pub mod consuming {}

#[doc = include_str!("operations.md")]
pub mod operations {}

#[cfg(feature = "network")]
#[doc = include_str!("kafka.md")]
pub mod kafka {}

#[cfg(feature = "cli")]
#[doc = include_str!("command_line.md")]
pub mod command_line {}

#[cfg(feature = "network")]
#[doc = include_str!("security.md")]
pub mod security {}

#[cfg(feature = "network")]
#[doc = include_str!("cluster.md")]
pub mod cluster {}

#[doc = include_str!("guarantees.md")]
pub mod guarantees {}

#[doc = include_str!("timers.md")]
pub mod timers {}

#[doc = include_str!("performance.md")]
pub mod performance {}

#[doc = include_str!("format.md")]
pub mod format {}

#[doc = include_str!("glossary.md")]
pub mod glossary {}

/// The README's code is compiled as it stands there.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
mod readme {}
