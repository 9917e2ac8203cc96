//! Configuration of a multicast ring.

use crate::common::config::OnFull;
use crate::ring::multicast::slots::Layout;

/// The settings of a ring, which are fixed when it is created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingConfig {
    /// Number of slots, which is a power of two of at least 2.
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
pub(crate) enum DropPolicy {
    /// A value stays in the ring buffer until a writer overwrites it with a newer one. That writer drops it.
    UntilOverwritten,
    /// A value is dropped once every reader group has read it, by the reader or writer that first notices.
    UntilConsumed,
}
