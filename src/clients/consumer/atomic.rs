//! Exactly-once processing: commits consumed offsets and the output records in one atomic step.

use std::sync::Arc;

use crate::broker::group::membership::Membership;
use crate::broker::group::remote::client::Outcome;
use crate::broker::group::remote::member_messages::MemberOp;
use crate::broker::partition::atomic_batch::ATOMIC_COMMITS_MAX;
use crate::clients::consumer::batch::Batch;
use crate::clients::consumer::commit::commits;
use crate::clients::producer::atomic::{AtomicBatch, AtomicBatchError, NO_CLUSTER};
use crate::common::error::{Error, Result};

impl Batch<'_> {
    /// Commits this batch and appends `output` atomically: either both take effect or neither does. Blocks until a
    /// quorum of nodes has the result on disk. `output` may be empty.
    ///
    /// Call this for every polled batch. If you drop a batch instead, the next commit covers its records although they
    /// have no output.
    ///
    /// # Errors
    /// [`AtomicBatchError`] contains the output records. **Do not resend them; keep polling.** A failed call rewinds
    /// the consumer to the start of this batch, so the partition's owner, this member or another, receives the
    /// uncommitted records again.
    ///
    /// - After [`Error::Evicted`] (the consumer is no longer a member) or [`Error::Closed`], the commit and the output
    ///   may both have taken effect.
    /// - After [`Error::NoGroup`], [`Error::NoCluster`], [`Error::Denied`], [`Error::TopicDeleted`] or
    ///   [`Error::InvalidRecord`], neither has. `InvalidRecord` means that `output` belongs to another broker, or that
    ///   the batch spans more than 4,000 partitions.
    ///
    /// ```
    /// use headwater::{AtomicBatch, Broker, ClusterConfig, Error, Record, Start};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::builder().in_memory().cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open()?;
    /// # let orders = broker.topic("orders").create()?;
    /// # orders.producer()?.send(Record::new("paid 19.90"))?;
    /// let mut invoices = broker.topic("invoices").atomic_batches().create()?.producer()?;
    /// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// while let Some(batch) = billing.poll(Duration::from_millis(500))? {
    ///     let mut output = AtomicBatch::new();
    ///     for order in &batch {
    ///         output.push(&mut invoices, Record::new(&order.value().to_ascii_uppercase()))?;
    ///     }
    ///     match batch.commit_with(output) {
    ///         Err(failed) if failed.error.is_retriable() => {} // the consumer was rewound; poll again
    ///         committed => committed?,
    ///     }
    /// }
    ///
    /// let mut reader = orders.consumer(Start::Earliest).build()?;
    /// let batch = reader.poll(Duration::from_secs(30))?.expect("one record was sent");
    /// assert!(matches!(*batch.commit_with(AtomicBatch::new()).unwrap_err().error, Error::NoGroup));
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "sendOffsetsToTransaction")]
    pub fn commit_with(self, mut output: AtomicBatch) -> Result<(), AtomicBatchError> {
        let committed = self.submit(&mut output).and_then(|outcome| outcome.wait());
        committed.map_err(|error| self.rewind_and_fail(output, error))
    }

    /// Commits this batch and appends `output` atomically and asynchronously; see [`commit_with`](Self::commit_with).
    ///
    /// The future can be cancelled after its first poll: either both take effect, or neither does and the records are
    /// delivered again. Dropping the future before its first poll is the same as dropping the batch.
    ///
    /// # Errors
    /// Returns the same errors as [`commit_with`](Self::commit_with).
    pub async fn commit_with_async(self, mut output: AtomicBatch) -> Result<(), AtomicBatchError> {
        let committed = match self.submit(&mut output) {
            Ok(outcome) => outcome.until().await,
            Err(error) => Err(error),
        };
        committed.map_err(|error| self.rewind_and_fail(output, error))
    }

    /// Sends this batch's offsets and the `output` records to the group coordinator. The consumed records need no fsync
    /// first, because consumers in a cluster see only records that a quorum has already stored.
    fn submit(&self, output: &mut AtomicBatch) -> Result<Arc<Outcome>> {
        let (committer, done) = self.consumer.committer()?;
        let (Membership::Remote(away), Some(registry)) = (&*committer.member, &self.consumer.registry) else {
            return Err(NO_CLUSTER);
        };
        committer.permit.check()?;
        if done.len() > ATOMIC_COMMITS_MAX {
            let what =
                format!("an atomic batch can commit at most {ATOMIC_COMMITS_MAX} partitions; lower max.poll.records");
            return Err(Error::InvalidRecord { what });
        }
        let batches = output.partition_batches(registry.context())?;
        away.send_commit(MemberOp::CommitWith(commits(&Vec::from_iter(&done)), batches))
    }

    /// Rewinds the consumer to the start of this batch, and builds the error that hands the `output` records back. If
    /// the commit succeeded despite the error, rewinding is still safe: the coordinator accepts no further commit from
    /// this member until it rejoins, so no output is stored twice (invariant ATOMIC-4).
    fn rewind_and_fail(self, mut output: AtomicBatch, error: Error) -> AtomicBatchError {
        self.consumer.fetcher.rewind_fetched();
        output.fail_with(error)
    }
}
