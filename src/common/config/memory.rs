//! Options of in-memory topics.

/// What a memory topic does with a value for which there is no room.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum OnFull {
    /// The sender waits until the slowest group has read on. The default: nothing is lost. A thread that is itself that
    /// reader waits for ever; there, `try_send` and `send_timeout` are for it.
    #[default]
    Block,
    /// The value comes back to its sender.
    Reject,
    /// The oldest values go, up to a sixteenth of the ring at a time: groups that have not read them miss them, hear how
    /// many they missed, and go on.
    DropOldest,
}

/// How long a memory topic keeps a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Keep {
    /// Until its place is needed. The default, and much the faster: a value is dropped by the thread that overwrites
    /// it, and late consumers can begin with what is still there.
    #[default]
    UntilOverwritten,
    /// Until every group has read it: for values whose drop matters, such as a lock or a large buffer.
    UntilConsumed,
}

/// What a thread does while it waits for a memory topic. Tasks always sleep.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum WaitStrategy {
    /// Asks on, and keeps its core. For threads that have a core of their own; with more waiting threads than cores
    /// it brings everything to a crawl.
    BusySpin,
    /// Asks on, for about 4 µs without giving its core away, then giving it away in between.
    Yield,
    /// Asks on for up to about 50 µs, which is what waking it would take, then sleeps. The default.
    #[default]
    Park,
}

/// How a memory topic with several producers lies in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Layout {
    /// Values side by side, what tells that they are there apart from them. The default, and the faster in bulk.
    #[default]
    Dense,
    /// Each value with what tells that it is there beside it, in one cache line: the faster for a value alone.
    Stamped,
}
