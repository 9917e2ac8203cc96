//! Loom models of the MPSC queue, the combiner and `Notify`.

#[cfg(all(test, loom))]
pub(crate) mod loom;
