//! What a consumer is told: records, partitions that come and go, and topics that cannot be opened.

use std::fmt;

use crate::clients::consumer::batch::Batch;
use crate::clients::consumer::commit::{Committer, Done};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicName, TopicPartition};

/// What [`Consumer::poll_event`](crate::Consumer::poll_event) tells.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "what is not looked at was polled in vain"]
pub enum Event<'a> {
    /// Records, on loan from the log.
    Records(Batch<'a>),
    /// Partitions that are read from now on, each with the next offset that will be lent.
    Assigned(Vec<(TopicPartition, Offset)>),
    /// Partitions that are to be given up. They are still this consumer's, and read no more; another member gets them
    /// when this is dropped.
    Revoked(Revoked),
    /// Partitions that are another's already, or gone: the consumer had not polled for too long and was evicted, or the
    /// topic was deleted. What was not committed is read again by others.
    Lost(Vec<TopicPartition>),
    /// A topic that fits a [pattern](crate::ConsumerBuilder::topics_like) or rule, and cannot be opened. It is told
    /// once, and tried again every 10 s; the others are read meanwhile.
    Unopened {
        /// The topic.
        topic: TopicName,
        /// Why.
        error: Error,
    },
}

/// Partitions on their way to another member of the group.
///
/// It may be taken along to whoever still works on records of these partitions, while the consumer goes on polling the
/// others. The handover waits for it to be dropped, for at most the group's
/// [`rebalance_timeout`](crate::ConsumerBuilder::rebalance_timeout); after that the consumer is evicted.
///
/// ```
/// use headwater::{Broker, Event, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").partitions(2).create()?;
/// for partition in 0..2 {
///     orders.producer()?.send(Record::new(b"paid").partition(partition))?;
/// }
/// let join = || broker.consumer("billing", Start::Earliest).topics(["orders"]).build();
/// let mut first = join()?;
/// assert_eq!(first.poll(Duration::ZERO)?.expect("both records").len(), 2); // done, and not yet committed
///
/// let mut second = join()?;
/// while let Some(event) = first.poll_event(Duration::ZERO)? {
///     if let Event::Revoked(revoked) = event {
///         revoked.commit_positions()?; // nothing that was done is done again
///     }
/// }
/// assert!(second.poll(Duration::ZERO)?.is_none()); // it has the partition, and nothing is left to do there
/// assert_eq!((first.positions().len(), second.positions().len()), (1, 1));
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping it gives the partitions up"]
pub struct Revoked {
    committer: Committer,
    left: Vec<Done>,
}

impl Revoked {
    pub(crate) fn new(committer: Committer, left: Vec<Done>) -> Self {
        Self { committer, left }
    }

    /// The partitions, each with the offset behind the last record that was lent.
    pub fn positions(&self) -> impl Iterator<Item = (&TopicPartition, Offset)> {
        self.left.iter().map(|left| (left.partition.name(), left.offset))
    }

    /// Commits that everything that was lent from these partitions is done with, and gives them up.
    ///
    /// # Errors
    /// [`Error::Evicted`] if it came too late; otherwise as [`Batch::commit`](crate::Batch::commit).
    pub fn commit_positions(self) -> Result<()> {
        self.committer.commit(&self.left)
    }

    /// As [`commit_positions`](Self::commit_positions), for tasks. Cancelling it may leave the commit noted or not, and
    /// gives the partitions up.
    ///
    /// # Errors
    /// As [`commit_positions`](Self::commit_positions).
    pub async fn commit_positions_async(self) -> Result<()> {
        self.committer.commit_async(&self.left).await
    }

    /// Commits how far one of the partitions is done with.
    ///
    /// # Errors
    /// [`Error::NotAssigned`] for a partition that is not in here, [`Error::CommitAhead`] for an offset behind what
    /// was lent, [`Error::Evicted`] if it came too late; otherwise as [`Batch::commit`](crate::Batch::commit).
    pub fn commit(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.committer.commit(&[self.done(partition, offset)?])
    }

    /// As [`commit`](Self::commit), for tasks. Cancelling it may leave the commit noted or not.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub async fn commit_async(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.committer.commit_async(&[self.done(partition, offset)?]).await
    }

    fn done(&self, partition: &TopicPartition, offset: Offset) -> Result<Done> {
        let left = self.left.iter().find(|left| left.partition.name() == partition);
        let left = left.ok_or_else(|| Error::NotAssigned { partition: partition.clone() })?;
        if offset > left.offset {
            return Err(Error::CommitAhead { partition: partition.clone(), offset, position: left.offset });
        }
        Ok(Done { offset, ..left.clone() })
    }
}

impl Drop for Revoked {
    fn drop(&mut self) {
        let places: Vec<_> = self.left.iter().map(Done::place).collect();
        self.committer.member.release(&places);
    }
}

impl fmt::Debug for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.positions().map(|(partition, at)| (partition.to_string(), at))).finish()
    }
}
