//! The methods of a delivery as values, so that they can travel to the queue's owner.
#![cfg_attr(not(feature = "client"), allow(dead_code, reason = "only a remote worker sends settlements"))]

use std::time::Duration;

use crate::broker::partition::atomic_batch::PartitionBatch;
#[cfg(feature = "client")]
use crate::common::types::Offset;
use crate::queue::shared::Shared;

/// A method of [`Delivery`](crate::Delivery) with its arguments. It is encoded with postcard, so variants may only be
/// added at the end.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) enum Settlement {
    Ack,
    /// The worker still holds the job if this fails before the ack is written.
    AckWith(#[cfg_attr(feature = "client", serde(deserialize_with = "bounded::batches"))] Vec<PartitionBatch>),
    /// Without a `delay`, the queue's backoff applies.
    Retry {
        delay: Option<Duration>,
        error: Option<String>,
    },
    Release(Duration),
    /// A job that `is_undecodable` dies only if this is its last delivery.
    Reject {
        is_undecodable: bool,
        error: Option<String>,
    },
    Drop {
        error: Option<String>,
    },
    Extend(Duration),
    /// A release after which the job keeps its place in the queue.
    ReleaseInPlace,
    /// A reject with the reason `undecodable`.
    RejectUndecodable {
        error: Option<String>,
    },
    /// The failure of leased jobs, which are ready again after this time. Ending their delivery makes them ready at once.
    BackOff(Duration),
}

impl Settlement {
    /// Returns whether the application has asked for a later delivery. It waits for the result of such a call.
    #[cfg(feature = "client")]
    fn postpones(&self) -> bool {
        matches!(self, Self::Retry { .. } | Self::Release(_))
    }

    /// Returns whether the job may get a dead letter, which takes fsyncs.
    #[cfg(feature = "client")]
    pub(crate) fn rejects(&self) -> bool {
        matches!(self, Self::Reject { .. } | Self::RejectUndecodable { .. })
    }
}

impl Shared {
    /// Returns the offset to [wait for](Self::wait_for) before a worker is told that its retry or release has succeeded. In a cluster,
    /// the next owner knows only what a quorum has. It would count a released delivery, and run a delayed job early.
    #[cfg(feature = "client")]
    pub(crate) fn end_to_replicate(&self, settlement: &Settlement) -> Option<Offset> {
        if !settlement.postpones() || self.queue.context.role().is_standalone() {
            return None;
        }
        let changelog = self.queue.table.changelog();
        changelog.flush_deferred();
        Some(changelog.end())
    }
}

/// Decodes the lists of a request with a limit, because an element can take much more memory than bytes on the wire.
#[cfg(feature = "client")]
pub(crate) mod bounded {
    use std::fmt;

    use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

    use crate::batch::HEADER_LEN;
    use crate::broker::partition::atomic_batch::{ATOMIC_BYTES_MAX, PartitionBatch};

    /// The most record batches that fit into an atomic batch.
    pub(crate) const BATCHES_MAX: usize = ATOMIC_BYTES_MAX / HEADER_LEN;

    struct List<T> {
        max: usize,
        weight: fn(&T) -> usize,
    }

    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {} elements", self.max)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            let mut total = 0;
            while let Some(element) = elements.next_element()? {
                total += (self.weight)(&element);
                if total > self.max {
                    return Err(A::Error::invalid_length(total, &self));
                }
                list.push(element);
            }
            Ok(list)
        }
    }

    /// Decodes a list, and fails as soon as the weights of its elements exceed `max`.
    pub(crate) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
        from: D,
        max: usize,
        weight: fn(&T) -> usize,
    ) -> Result<Vec<T>, D::Error> {
        from.deserialize_seq(List { max, weight })
    }

    pub(in crate::queue) fn batches<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PartitionBatch>, D::Error> {
        list(from, BATCHES_MAX, |_| 1)
    }
}
