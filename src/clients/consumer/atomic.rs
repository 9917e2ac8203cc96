//! A commit together with the records that were made of what it commits: each is then made exactly once.

use std::sync::Arc;

use crate::broker::group::membership::Part;
use crate::broker::group::remote::client::Outcome;
use crate::broker::group::remote::member_messages::Errand;
use crate::broker::partition::atomic_batch::ATOMIC_COMMITS_MAX;
use crate::clients::consumer::batch::Batch;
use crate::clients::consumer::commit::commits;
use crate::clients::producer::atomic::{AtomicBatch, AtomicBatchError, NO_CLUSTER};
use crate::common::error::{Error, Result};

impl Batch<'_> {
    /// Commits these records and stores what was made of them, both or neither, and waits until that is on the disks of
    /// most nodes. `output` may be empty.
    ///
    /// Do so with every batch that is polled: one that is dropped is passed over by the next commit, as ever.
    ///
    /// # Errors
    /// [`AtomicBatchError`] gives the records back. **Do not send them again, but poll on**: what was not committed is lent
    /// again, to this member or another.
    ///
    /// With [`Error::Evicted`] the consumer is no member any more. That may have come after both were done, and so may
    /// [`Error::Closed`]. Nothing was done with [`Error::NoGroup`],
    /// [`Error::NoCluster`], [`Error::Denied`], [`Error::TopicDeleted`], and [`Error::InvalidRecord`], which is for output
    /// of another broker, or a poll from more than 4,000 partitions.
    ///
    /// ```
    /// use headwater::{AtomicBatch, Broker, Cluster, Error, Record, Start};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::builder().in_memory().cluster(Cluster::new("a", "127.0.0.1:0").insecure()).open()?;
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
    ///         Err(refused) if refused.error.is_retriable() => {} // what is still to be done comes again
    ///         committed => committed?,
    ///     }
    /// }
    ///
    /// let mut reader = orders.consumer(Start::Earliest).build()?;
    /// let batch = reader.poll(Duration::from_secs(30))?.expect("one record is there");
    /// assert!(matches!(*batch.commit_with(AtomicBatch::new()).unwrap_err().error, Error::NoGroup));
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "sendOffsetsToTransaction")]
    pub fn commit_with(self, mut output: AtomicBatch) -> Result<(), AtomicBatchError> {
        let committed = self.submit(&mut output).and_then(|outcome| outcome.wait());
        committed.map_err(|error| self.refused(output, error))
    }

    /// As [`commit_with`](Self::commit_with), for tasks. Once it was polled it may be cancelled: both is done, or neither
    /// and the records are lent again. Dropping it before that is dropping the batch.
    ///
    /// # Errors
    /// As [`commit_with`](Self::commit_with).
    pub async fn commit_with_async(self, mut output: AtomicBatch) -> Result<(), AtomicBatchError> {
        let committed = match self.submit(&mut output) {
            Ok(outcome) => outcome.until().await,
            Err(error) => Err(error),
        };
        committed.map_err(|error| self.refused(output, error))
    }

    /// Hands both to the coordinator. What was read needs no sync: a cluster shows only what most nodes have.
    fn submit(&self, output: &mut AtomicBatch) -> Result<Arc<Outcome>> {
        let (committer, done) = self.consumer.committer()?;
        let (Part::Away(away), Some(registry)) = (&*committer.member, &self.consumer.registry) else {
            return Err(NO_CLUSTER);
        };
        committer.permit.check()?;
        if done.len() > ATOMIC_COMMITS_MAX {
            let what =
                format!("an atomic batch commits {ATOMIC_COMMITS_MAX} partitions at most; lower max.poll.records");
            return Err(Error::InvalidRecord { what });
        }
        let parcels = output.parcels_for(registry.home())?;
        away.send_commit(Errand::CommitWith(commits(&Vec::from_iter(&done)), parcels))
    }

    /// To lend again does no harm where it was committed after all: this member commits nothing more then (A-4).
    fn refused(self, mut output: AtomicBatch, error: Error) -> AtomicBatchError {
        self.consumer.fetcher.lend_again();
        output.refused(error)
    }
}
