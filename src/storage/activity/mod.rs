//! The `activity` file, through which a broker tells followers in other processes when and where to look for records
//! (format rule F-46).
//!
//! The file holds only hints and is never fsynced. A follower that misses a hint finds the records later, and a broker
//! that cannot use the file runs without it. Followers never write to it, so they cannot harm the broker.

pub(crate) mod words;
pub(crate) mod layout;
pub(crate) mod writer;
#[cfg(feature = "queues")]
pub(crate) mod reader;
#[cfg(all(test, target_os = "linux", not(miri)))]
mod tests;
