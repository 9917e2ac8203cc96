//! Exactly-once jobs: stores a job's ack and its output records in one atomic step.
//!
//! The ack is the change that [commits](crate::broker::atomic) the atomic batch. Until it is durable, the queue does not
//! commit its group's offset past the job. That commit is in another log, so it could survive a crash that loses the ack
//! and the output, and the job would count as finished.

use std::sync::Arc;

use crate::broker::atomic::write::AtomicWrite;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::state_store::changelog::Changelog;
use crate::clients::producer::atomic::{AtomicBatch, AtomicBatchError};
use crate::common::error::Result;
use crate::platform::sync::Ordering;
use crate::queue::delivery::{Delivery, Origin};
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::state::{DeliveryId, QueuePartition};
use crate::queue::settlement::Settlement;
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::state_store::PendingAck;

impl Delivery {
    /// Acks the job and appends `output` atomically: either both take effect or neither does. A job's output is therefore
    /// stored exactly once, however often the job runs. Blocks until the result is on disk, in a cluster on a quorum of
    /// nodes, whatever the queue's [`ack_durability`](crate::QueueBuilder::ack_durability). `output` may be empty.
    ///
    /// ```
    /// use headwater::{AtomicBatch, Broker, Record};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// # broker.topic("claims").create()?.producer()?.produce(Record::new("250 EUR"))?;
    /// let payments = broker.topic("payments").atomic_batches().create()?;
    /// let mut producer = payments.producer()?;
    /// let claims = broker.queue("payers").topic("claims").build()?;
    /// while let Some(job) = claims.take(Duration::ZERO)? {
    ///     let mut output = AtomicBatch::new();
    ///     output.produce(&mut producer, Record::new(job.record().value()))?;
    ///     job.ack_with(output)?;
    /// }
    /// assert_eq!(payments.offsets(0)?, 0..1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`AtomicBatchError`] contains the output records. **Do not resend them**: unless both have taken effect, the job
    /// is delivered again.
    ///
    /// - After [`Error::DeliveryExpired`](crate::Error::DeliveryExpired) (see [`ack`](Self::ack)),
    ///   [`Error::TopicDeleted`](crate::Error::TopicDeleted) or [`Error::InvalidRecord`](crate::Error::InvalidRecord),
    ///   neither has. `InvalidRecord` means that `output` belongs to another broker.
    /// - After a failed write or fsync, a timeout, a change of coordinator or a shutdown, both may have.
    pub fn ack_with(mut self, mut output: AtomicBatch) -> Result<(), AtomicBatchError> {
        let batches = output.partition_batches(self.context());
        batches.and_then(|batches| self.ack_with_batches(batches)).map_err(|error| output.fail_with(error))
    }

    /// Async version of [`ack_with`](Self::ack_with). It continues if the future is cancelled after its first poll.
    /// Dropping the future earlier is the same as dropping the delivery.
    ///
    /// # Errors
    /// As [`ack_with`](Self::ack_with).
    pub async fn ack_with_async(self, output: AtomicBatch) -> Result<(), AtomicBatchError> {
        self.threads().unblock(move || self.ack_with(output)).await
    }

    pub(crate) fn ack_with_batches(&mut self, batches: Vec<PartitionBatch>) -> Result<()> {
        let (shared, partition) = match &self.origin {
            Origin::Local { shared, partition } => (shared, partition),
            Origin::Elsewhere(held) => {
                let acked = held.settle(self.offset(), Settlement::AckWith(batches));
                self.is_settled = !held.is_held();
                return acked;
            }
        };
        let queue = &shared.queue;
        self.drop_duplicates();
        let ack_log = if batches.is_empty() { None } else { partition.table.open_ack_log(&queue.registry)? };
        let write = partition.table.changelog().prepare(batches)?;
        // Relaxed: a gauge that no longer counts the job has taken the partition's lock after this.
        queue.counters.pending_outputs.fetch_add(1, Ordering::Relaxed);
        let finished = partition.append_ack_with(self.taken.id(), &write, ack_log).and_then(|ack| {
            let end = ack.end;
            self.is_settled = true;
            queue.counters.acked.add(1);
            queue.changed.notify_all();
            partition.table.finish_ack(ack, write).map(|()| end)
        });
        // Release: pairs with the Acquire in `Gauge::read`, which then sees the outputs.
        queue.counters.pending_outputs.fetch_sub(1, Ordering::Release);
        let end = finished?;
        partition.note_synced(end);
        partition.commit(&queue.membership, CommitPolicy::AfterEnoughProgress);
        shared.schedule_commit(partition);
        Ok(())
    }
}

impl QueuePartition {
    /// Appends the ack that commits `write`, without an fsync.
    fn append_ack_with(
        &self,
        answer: DeliveryId,
        write: &AtomicWrite,
        ack_log: Option<Arc<Changelog>>,
    ) -> Result<PendingAck> {
        let (mut jobs, now) = self.lock_and_tick();
        self.check_not_abandoned(&jobs)?;
        if !self.accepts_ack(&mut jobs, &answer, now) {
            return Err(self.expired(answer.offset));
        }
        let scheduled = self.scheduled(&jobs, &[answer.offset]);
        let updates = jobs.finishing(&[answer.offset], Some(self.ending(JobOutcome::Succeeded)));
        let ack = self.table.append_ack((self.row, answer.offset), &updates, write, ack_log)?;
        jobs.remove_finished(&[answer.offset], &scheduled);
        if !seeded_bug!("atomic_queue_commits_before_ack") {
            jobs.progress.hold_for_end(answer.offset, ack.end);
        }
        Ok(ack)
    }
}
