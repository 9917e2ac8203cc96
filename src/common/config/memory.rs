//! Options of in-memory topics.

/// The behaviour of a send to a full memory topic or [channel](crate::channel).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum OnFull {
    /// The sender blocks until the slowest group frees a slot (backpressure), so no value is lost. This is the default.
    /// A thread that is also that group's only consumer would deadlock, and should use `try_send` or `send_timeout`.
    #[default]
    Block,
    /// The send fails and returns the value to the sender.
    Reject,
    /// The oldest values are dropped, up to a sixteenth of the capacity at a time. A channel counts them. A topic's group that had not read them
    /// receives the number of missed values, and then continues after the gap.
    DropOldest,
}

/// How long a memory topic keeps a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum MemoryRetention {
    /// A value stays in the topic's ring buffer until a newer value overwrites it, and the overwriting thread drops it.
    /// Late consumers can start with the values that remain. This is the default, and much the faster option.
    #[default]
    UntilOverwritten,
    /// A value is dropped once every group has read it. Use this if a prompt drop matters, as for a lock or a large
    /// buffer.
    UntilConsumed,
}

/// The way in which a thread waits for a memory topic. Async tasks ignore this setting and never spin.
///
/// With every strategy, a blocking receive that follows a burst of values spins for up to about 1 µs before it looks for
/// more, so that it does not slow the producer down. After a single value it looks almost at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum WaitStrategy {
    /// Spins without yielding the core. Use this only for threads that have a dedicated core: with more waiting threads
    /// than cores, throughput collapses.
    BusySpin,
    /// Spins for about 4 µs, and then yields to the scheduler between checks.
    Yield,
    /// Spins for up to about 4 µs, and then parks the thread. This is the default.
    #[default]
    Park,
}

/// The memory layout of the ring buffer of a multi-producer memory topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum SlotLayout {
    /// Values are stored contiguously, and a separate array holds each slot's "ready to read" flag. This is the
    /// default, and is faster for batches.
    #[default]
    Dense,
    /// Each value is stored next to its "ready to read" flag, so that both can share a cache line. This is faster for
    /// single values.
    Stamped,
}
