//! Cluster tests that need private items.

#[cfg(test)]
pub(crate) mod transactions;
#[cfg(test)]
pub(crate) mod deadlock;
