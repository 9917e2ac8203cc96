//! Configuration of a multicast ring.

use crate::common::config::OnFull;
use crate::ring::multicast::slots::Layout;

/// The settings of a ring, which are fixed when it is created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingConfig {
    /// Number of values at which the ring is full. The number of slots is a power of two of at least 2, and only a queue may
    /// have a capacity that differs from it.
    pub(crate) capacity: usize,
    pub(crate) layout: Layout,
    pub(crate) on_full: OnFull,
    pub(crate) drop_policy: DropPolicy,
    /// Whether the ring closes when its last writer is dropped.
    pub(crate) closes_after_writers: bool,
    /// Whether the ring closes when its last reader is dropped.
    pub(crate) closes_after_readers: bool,
}

/// The rule for when a value is removed from a ring buffer, and which thread drops it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(clippy::enum_variant_names, reason = "each variant says how long a value is kept")]
pub(crate) enum DropPolicy {
    /// A value stays in the ring buffer until a writer overwrites it with a newer one. That writer drops it.
    UntilOverwritten,
    /// A value is dropped once every reader group has read it, by the reader or writer that first notices.
    UntilConsumed,
    /// A value stays in the ring buffer until a reader moves it out. The ring then acts as a queue, with one permanent
    /// reader group.
    UntilTaken,
}
