//! A job in a worker's hands: the record, and the ways to answer it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clients::queue::partition::{Answered, Taken};
use crate::clients::queue::shared::{Job, Place, Shared};
use crate::common::error::Result;
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, TopicName};

/// A job: a record that is one worker's for a while.
///
/// Answer it with [`ack`](Self::ack), [`retry`](Self::retry), [`retry_after`](Self::retry_after) or
/// [`reject`](Self::reject). One that is dropped, also by a panic, comes back by the queue's backoff; one that is kept
/// beyond the visibility timeout is given to another, and its answer is refused with
/// [`Error::DeliveryExpired`](crate::Error::DeliveryExpired). It may go to another thread, and outlive its
/// [`Queue`](crate::Queue).
///
/// ```
/// use headwater::{Broker, Record};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// # let orders = broker.topic("orders").open_or_create()?;
/// # orders.producer()?.send(Record::new(b"paid 19.90").key(b"customer-9"))?;
/// let mailers = broker.queue("mailers").topic("orders").build()?;
/// let job = mailers.take(Duration::ZERO)?.expect("one is there");
/// assert_eq!((job.record().value(), job.deliveries()), (&b"paid 19.90"[..], 1));
/// job.retry_after(Duration::ZERO)?;
///
/// let job = mailers.take(Duration::ZERO)?.expect("the same");
/// assert_eq!(job.deliveries(), 2);
/// job.ack()?;
/// assert!(mailers.take(Duration::ZERO)?.is_none());
/// # Ok(())
/// # }
/// ```
#[must_use = "a job that is dropped comes back"]
pub struct Delivery {
    shared: Arc<Shared>,
    line: usize,
    taken: Taken,
    is_answered: bool,
}

impl Delivery {
    pub(crate) fn new(shared: &Arc<Shared>, job: Job) -> Self {
        Self { shared: Arc::clone(shared), line: job.line, taken: job.taken, is_answered: false }
    }

    /// The record, borrowed from the log.
    pub fn record(&self) -> RecordView<'_> {
        self.taken.record.view()
    }

    /// The topic it lies in.
    pub fn topic(&self) -> &TopicName {
        self.shared.lines[self.line].topic().name()
    }

    /// The partition it lies in.
    pub fn partition(&self) -> PartitionId {
        self.shared.lines[self.line].partition().name().partition
    }

    /// Its place there.
    pub fn offset(&self) -> Offset {
        self.taken.record.offset()
    }

    /// How often the job was delivered, this time included: 1 the first time. After a crash it may be less than it was
    /// by what had not reached the disk, and never more.
    pub fn deliveries(&self) -> u32 {
        self.taken.delivery
    }

    /// The job is done, and never comes back. Waits until that is as safe as the queue's
    /// [`ack_acks`](crate::QueueBuilder::ack_acks) say, together with others who wait.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`](crate::Error::DeliveryExpired) if its time was up: nothing was noted.
    /// [`Error::StorageFull`](crate::Error::StorageFull) or another if it could not be noted: the job comes back. If
    /// only the sync failed, it may.
    pub fn ack(mut self) -> Result<()> {
        let end = self.note_ack()?;
        self.shared.wait_for(end)
    }

    /// As [`ack`](Self::ack), for tasks. Cancelling it may leave the ack noted or not.
    ///
    /// # Errors
    /// As [`ack`](Self::ack).
    pub async fn ack_async(mut self) -> Result<()> {
        let end = self.note_ack()?;
        self.shared.until_safe(end).await
    }

    fn note_ack(&mut self) -> Result<Offset> {
        let end = self.shared.ack(self.place())?;
        self.is_answered = true;
        Ok(end)
    }

    /// Gives the job back, to be delivered again after the queue's [`backoff`](crate::QueueBuilder::backoff). Was this
    /// the last of its deliveries, it becomes a dead letter, and is one when this returns.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`](crate::Error::DeliveryExpired): it was given back already. Otherwise why it could not
    /// be noted, or copied: the job comes back by backoff, or is copied later.
    pub fn retry(mut self) -> Result<()> {
        self.shared.retry(self.place(), None)?;
        self.is_answered = true;
        Ok(())
    }

    /// As [`retry`](Self::retry), after a delay of one's own choice. The delay outlives the process; over a restart it
    /// goes by the clock on the wall, and however that was set it is never longer than it was.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub fn retry_after(mut self, delay: Duration) -> Result<()> {
        self.shared.retry(self.place(), Some(delay))?;
        self.is_answered = true;
        Ok(())
    }

    /// The job is beyond help: it becomes a dead letter, and is one when this returns.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig) if the queue has no dead-letter topic: the job comes back.
    /// [`Error::DeliveryExpired`](crate::Error::DeliveryExpired). Otherwise why it could not be copied: the job is lost
    /// to workers and kept until it can be, which is tried again by those who take.
    pub fn reject(mut self) -> Result<()> {
        self.shared.reject(self.place())?;
        self.is_answered = true;
        Ok(())
    }

    /// Has the job be this worker's for `by` from now on, whatever was left before. Not kept over a crash, after which
    /// there is no worker.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`](crate::Error::DeliveryExpired) if its time was up: stop working on it.
    pub fn extend(&mut self, by: Duration) -> Result<()> {
        self.shared.extend(self.place(), by)
    }

    pub(crate) fn place(&self) -> Place {
        Place { line: self.line, answered: Answered { offset: self.offset(), delivery: self.taken.delivery } }
    }

    /// It was answered together with others.
    pub(crate) fn set_answered(&mut self) {
        self.is_answered = true;
    }

    pub(crate) fn is_of(&self, shared: &Arc<Shared>) -> bool {
        Arc::ptr_eq(&self.shared, shared)
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if !self.is_answered {
            self.shared.drop_job(self.place());
        }
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("partition", self.shared.lines[self.line].partition().name())
            .field("offset", &self.offset())
            .field("deliveries", &self.deliveries())
            .finish_non_exhaustive()
    }
}
