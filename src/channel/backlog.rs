//! What a channel has in it.

use std::time::Duration;

/// The values that a channel has, from [`Sender::backlog`](super::Sender::backlog) or [`Receiver::backlog`](super::Receiver::backlog).
/// A durable channel counts a value until it is acked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Backlog {
    /// The values that a crash would lose. In a memory channel, each counts with the size of its type, without what it points to.
    pub in_memory: Amount,
    /// The values that have been written. Their bytes reach from the oldest to the newest, and include the log's headers.
    pub on_disk: Amount,
    /// The age of the oldest value, which starts anew when a value is written from memory. It is `None` if there is none, and for a memory
    /// channel, which keeps no times.
    pub oldest_age: Option<Duration>,
    /// The number of values that no receiver will get, since the channel was opened. It was full and has dropped them, or their records
    /// were deleted or corrupt.
    pub dropped: u64,
}

/// A number of values, and their size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Amount {
    /// The number of values.
    pub values: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

/// The part of a durable channel's backlog that is in memory.
#[cfg(feature = "queues")]
#[derive(Clone, Copy)]
pub(super) struct InMemory {
    pub(super) amount: Amount,
    pub(super) oldest_age: Option<Duration>,
}

impl Backlog {
    /// Describes a memory channel with `values` of the type `T`.
    pub(super) fn of_ring<T>(values: u64, dropped: u64) -> Self {
        Self { in_memory: Amount { values, bytes: values * size_of::<T>() as u64 }, dropped, ..Self::default() }
    }

    #[cfg(feature = "queues")]
    pub(super) fn with(self, in_memory: InMemory) -> Self {
        Self { in_memory: in_memory.amount, oldest_age: self.oldest_age.max(in_memory.oldest_age), ..self }
    }
}
