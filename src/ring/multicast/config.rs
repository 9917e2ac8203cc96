//! Configuration of a multicast ring.

use crate::common::config::OnFull;
use crate::ring::multicast::slots::Layout;

/// The settings of a ring, which are fixed when it is created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingConfig {
    /// Number of slots: a power of two, at least 2.
    pub(crate) capacity: usize,
    pub(crate) layout: Layout,
    pub(crate) on_full: OnFull,
    pub(crate) drop_policy: DropPolicy,
    /// Whether the ring closes when its last writer is dropped.
    pub(crate) closes_after_writers: bool,
}

/// The point at which a value is removed from its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(clippy::enum_variant_names, reason = "each variant says how long a value is kept")]
pub(crate) enum DropPolicy {
    /// The writer that overwrites the value drops it.
    UntilOverwritten,
    /// The value is dropped once every group has read it, by the thread that frees its slot for reuse.
    UntilConsumed,
    /// The reader moves the value out. The ring is a queue with one permanent group.
    UntilTaken,
}
