//! Unit tests that span several layers and need private items.

#[cfg(all(test, feature = "network"))]
pub(crate) mod atomic_batch;
#[cfg(all(test, feature = "network"))]
pub(crate) mod compressed_batches;
#[cfg(all(test, target_os = "linux", not(miri)))]
pub(crate) mod fork;
#[cfg(test)]
pub(crate) mod changelog;
#[cfg(all(test, feature = "network"))]
pub(crate) mod state_store;
#[cfg(test)]
pub(crate) mod committed_offsets;
