//! Consumer events: records, assignment changes, and topics that cannot be opened.

use std::fmt;

use crate::clients::consumer::batch::Batch;
use crate::clients::consumer::commit::{Committer, PartitionOffset};
use crate::clients::consumer::dropped::DroppedBatches;
use crate::common::error::{Error, Result};
use crate::common::sorted::CompactSort;
use crate::common::types::{Offset, TopicName, TopicPartition};

/// An event returned by [`Consumer::poll_event`](crate::Consumer::poll_event).
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "an event is returned only once and may contain records"]
pub enum Event<'a> {
    /// A batch of records, borrowed from the log.
    Records(Batch<'a>),
    /// Newly assigned partitions, each with the offset at which reading starts.
    Assigned(Vec<(TopicPartition, Offset)>),
    /// Partitions that the group is reassigning to another member. The consumer has stopped reading them, but owns them
    /// until the [`Revoked`] value is dropped.
    Revoked(Revoked),
    /// Partitions that the consumer no longer owns, because it was evicted from the group or their topic was deleted.
    /// It is too late to commit. After an eviction, the next owner receives the uncommitted records again.
    Lost(Vec<TopicPartition>),
    /// A topic that matches a [pattern](crate::ConsumerBuilder::topics_matching) or predicate but cannot be opened. The
    /// event is reported once. The consumer keeps reading its other topics and retries this one every 10 s.
    #[doc(alias = "TopicUnavailable")]
    Unopened {
        /// The name of the unavailable topic.
        topic: TopicName,
        /// The error from opening the topic.
        error: Error,
    },
}

/// Partitions that are being reassigned to another member of the group. Dropping this value releases them.
///
/// You can move it to a thread or task that is still processing records of these partitions, while the consumer keeps
/// polling the others. The group waits up to the [`rebalance_timeout`](crate::ConsumerBuilder::rebalance_timeout) for
/// the release, and then evicts the consumer.
///
/// ```
/// use headwater::{Broker, Event, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").partitions(2).create()?;
/// for partition in 0..2 {
///     orders.producer()?.produce(Record::new(b"paid").partition(partition))?;
/// }
/// let join = || broker.consumer("billing", Start::Earliest).topics(["orders"]).build();
/// let mut first = join()?;
/// first.poll(Duration::ZERO)?.expect("both records").mark_processed(); // not committed yet
///
/// let mut second = join()?;
/// while let Some(event) = first.poll_event(Duration::ZERO)? {
///     if let Event::Revoked(revoked) = event {
///         revoked.commit_positions()?; // so the next owner does not repeat the work
///     }
/// }
/// assert!(second.poll(Duration::ZERO)?.is_none()); // its new partition is fully consumed
/// assert_eq!((first.positions().len(), second.positions().len()), (1, 1));
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping this value releases the partitions without committing"]
pub struct Revoked {
    committer: Committer,
    left: Vec<PartitionOffset>,
    /// The indexes in `left`, sorted by partition name.
    by_name: Vec<usize>,
    dropped: DroppedBatches,
}

impl Revoked {
    pub(crate) fn new(committer: Committer, left: Vec<PartitionOffset>, dropped: DroppedBatches) -> Self {
        let mut by_name = Vec::from_iter(0..left.len());
        by_name.compact_sort_by_key(|at| left[*at].partition.name());
        Self { committer, left, by_name, dropped }
    }

    /// Returns the revoked partitions, each with the offset after the last record that was polled.
    pub fn positions(&self) -> impl Iterator<Item = (&TopicPartition, Offset)> {
        self.left.iter().map(|left| (left.partition.name(), left.offset))
    }

    /// Commits every record polled from these partitions as processed, then releases the partitions.
    ///
    /// # Errors
    /// - [`Error::BatchDropped`] if a batch of these partitions was not [marked as processed](crate::Batch::mark_processed).
    ///   The commit has stopped before it, so the next owner receives its records.
    /// - [`Error::Evicted`] if the consumer has been evicted.
    /// - The other errors of [`Batch::commit`](crate::Batch::commit).
    pub fn commit_positions(self) -> Result<()> {
        self.committer.commit(&self.processed()).and_then(|()| self.dropped.check_none())
    }

    /// Commits and releases the partitions asynchronously; see [`commit_positions`](Self::commit_positions). If the
    /// future is cancelled, the partitions are released and the commit may or may not take effect.
    ///
    /// # Errors
    /// Returns the same errors as [`commit_positions`](Self::commit_positions).
    pub async fn commit_positions_async(self) -> Result<()> {
        self.committer.commit_async(&self.processed()).await.and_then(|()| self.dropped.check_none())
    }

    /// Returns the positions, each moved back to its partition's first dropped batch.
    fn processed(&self) -> Vec<PartitionOffset> {
        let limited = |left: &PartitionOffset| PartitionOffset {
            offset: self.dropped.limit(left.partition.name(), left.offset),
            ..left.clone()
        };
        self.left.iter().map(limited).collect()
    }

    /// Commits `offset` for one of the revoked partitions, without releasing it.
    ///
    /// # Errors
    /// - [`Error::NotAssigned`] if the partition is not one of the revoked partitions.
    /// - [`Error::CommitAhead`] if `offset` is greater than the partition's position.
    /// - [`Error::BatchDropped`] if `offset` would cover a batch that was dropped.
    /// - [`Error::Evicted`] if the consumer has been evicted.
    /// - The other errors of [`Batch::commit`](crate::Batch::commit).
    pub fn commit(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.committer.commit(&[self.prepare_commit(partition, offset)?])
    }

    /// Commits `offset` for one partition asynchronously; see [`commit`](Self::commit). If the future is cancelled, the
    /// commit may or may not take effect.
    ///
    /// # Errors
    /// Returns the same errors as [`commit`](Self::commit).
    pub async fn commit_async(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.committer.commit_async(&[self.prepare_commit(partition, offset)?]).await
    }

    fn prepare_commit(&self, partition: &TopicPartition, offset: Offset) -> Result<PartitionOffset> {
        let found = self.by_name.binary_search_by_key(&partition, |at| self.left[*at].partition.name());
        let left = &self.left[self.by_name[found.map_err(|_| Error::NotAssigned { partition: partition.clone() })?]];
        if offset > left.offset {
            return Err(Error::CommitAhead { partition: partition.clone(), offset, position: left.offset });
        }
        self.dropped.check(partition, offset)?;
        Ok(PartitionOffset { offset, ..left.clone() })
    }
}

impl Drop for Revoked {
    fn drop(&mut self) {
        let places: Vec<_> = self.left.iter().map(PartitionOffset::partition_key).collect();
        self.committer.member.release(&places);
    }
}

impl fmt::Debug for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.positions().map(|(partition, at)| (partition.to_string(), at))).finish()
    }
}
