//! Loom models of the queue, the combiner and the notifier.

#[cfg(all(test, loom))]
pub(crate) mod loom;
