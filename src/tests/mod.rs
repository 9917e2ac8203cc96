//! Unit tests that span several layers and need private items.

#[cfg(feature = "network")]
pub(crate) mod waiting;
#[cfg(feature = "network")]
mod atomic_batch;
#[cfg(feature = "network")]
mod compressed_batches;
#[cfg(all(target_os = "linux", not(miri)))]
mod fork;
#[cfg(feature = "network")]
mod kafka;
mod sorted;
mod changelog;
mod deletion;
mod state_store;
mod committed_offsets;
mod wake_times;
