//! Cluster tests that need private items: `transactions` across nodes, and `deadlock` scenarios on one node.

#[cfg(test)]
pub(crate) mod transactions;
#[cfg(test)]
pub(crate) mod deadlock;
