//! What a channel has in it.

use std::time::Duration;

/// The values that a channel has, from [`Sender::backlog`](crate::channel::Sender::backlog) or [`Receiver::backlog`](crate::channel::Receiver::backlog).
/// A durable channel counts a value until it is acked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(any(feature = "client", all(feature = "json", feature = "broker")), derive(serde::Serialize))]
#[cfg_attr(feature = "client", derive(serde::Deserialize))]
#[non_exhaustive]
pub struct Backlog {
    /// The values that a crash would lose. In a memory channel, each counts with the size of its type, without what it points to.
    pub in_memory: Amount,
    /// The values that have been written. Their bytes reach from the oldest to the newest, and include the log's headers. They leave
    /// out the held values whose records a full channel has deleted.
    pub on_disk: Amount,
    /// The age of the oldest value. It is `None` if there is none, and for a memory channel, which keeps no times.
    #[cfg_attr(
        any(feature = "client", all(feature = "json", feature = "broker")),
        serde(serialize_with = "crate::common::metrics::seconds")
    )]
    #[cfg_attr(feature = "client", serde(deserialize_with = "crate::common::metrics::from_seconds"))]
    pub oldest_age: Option<Duration>,
    /// The number of values that no receiver will get, since the channel was opened. It was full and has dropped them, or their records
    /// were deleted or corrupt. That includes the losses that are noticed at the open.
    pub dropped: u64,
}

/// A number of values, and their size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(any(feature = "client", all(feature = "json", feature = "broker")), derive(serde::Serialize))]
#[cfg_attr(feature = "client", derive(serde::Deserialize))]
pub struct Amount {
    /// The number of values.
    pub values: u64,
    /// Their size in bytes.
    pub bytes: u64,
}

/// The part of a durable channel's backlog that is in memory.
#[cfg(feature = "queues")]
#[derive(Clone, Copy, Default)]
pub(crate) struct InMemory {
    pub(crate) amount: Amount,
    /// The uptime at which the oldest value was sent, or an earlier one.
    pub(crate) since: Option<Duration>,
}

impl Backlog {
    /// Describes a memory channel with `values` of the type `T`.
    pub(crate) fn of_ring<T>(values: u64, dropped: u64) -> Self {
        Self { in_memory: Amount { values, bytes: values * size_of::<T>() as u64 }, dropped, ..Self::default() }
    }
}
