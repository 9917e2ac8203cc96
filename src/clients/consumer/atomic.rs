//! Exactly-once processing: commits consumed offsets and the output records in one atomic step.

use std::sync::Arc;

use crate::broker::atomic::write::AtomicWrite;
use crate::broker::group::active::LocalMember;
use crate::broker::group::membership::Membership;
use crate::broker::group::offsets::Offsets;
use crate::broker::group::remote::client::Outcome;
use crate::broker::group::remote::member_messages::MemberOp;
use crate::broker::partition::atomic_batch::{ATOMIC_COMMITS_MAX, PartitionBatch};
use crate::clients::consumer::batch::Batch;
use crate::clients::consumer::commit::{PartitionOffset, commits};
use crate::clients::producer::atomic::{AtomicBatch, AtomicBatchError};
use crate::common::error::{Error, Result};
use crate::log::sync_many::sync_all;
use crate::platform::blocking::Threads;

impl Batch<'_> {
    /// Commits this batch and appends `output` atomically: either both take effect or neither does. Blocks until the
    /// result is on disk, in a cluster on a quorum of nodes. `output` may be empty.
    ///
    /// # Errors
    /// [`AtomicBatchError`] contains the output records. **Do not resend them; keep polling.** Unless the commit
    /// may still take effect, a failed call rewinds the consumer to the start of this batch. The partition's owner, this
    /// member or another, then receives the uncommitted records again.
    ///
    /// - After [`Error::Evicted`] (the consumer is no longer a member), [`Error::Closed`] or a failed write or fsync, the
    ///   commit and the output may both have taken effect.
    /// - After [`Error::BatchDropped`], neither has, and the consumer also returns to the earlier batch that was dropped.
    /// - After [`Error::NoGroup`], [`Error::Revoked`], [`Error::Denied`], [`Error::TopicDeleted`] or
    ///   [`Error::InvalidRecord`], neither has. `InvalidRecord` means that `output` belongs to another broker, or that
    ///   the batch spans more than 4,000 partitions.
    ///
    /// ```
    /// use headwater::{AtomicBatch, Broker, Error, Record, Start};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").create()?;
    /// # orders.producer()?.produce(Record::new("paid 19.90"))?;
    /// let mut invoices = broker.topic("invoices").create()?.producer()?;
    /// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// while let Some(batch) = billing.poll(Duration::from_millis(500))? {
    ///     let mut output = AtomicBatch::new();
    ///     for order in &batch {
    ///         output.produce(&mut invoices, Record::new(&order.value().to_ascii_uppercase()))?;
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
        let mut attempt = Attempt::new(self);
        attempt.commit(&mut output).map_err(|error| output.fail_with(error))
    }

    /// Commits this batch and appends `output` atomically and asynchronously; see [`commit_with`](Self::commit_with).
    ///
    /// The future can be cancelled after its first poll: either both take effect, or neither does and the records are
    /// delivered again. Dropping the future before its first poll is the same as dropping the batch.
    ///
    /// # Errors
    /// Returns the same errors as [`commit_with`](Self::commit_with).
    pub async fn commit_with_async(self, mut output: AtomicBatch) -> Result<(), AtomicBatchError> {
        let mut attempt = Attempt::new(self);
        attempt.commit_async(&mut output).await.map_err(|error| output.fail_with(error))
    }
}

/// A call of `commit_with`. If it fails or is cancelled, the consumer is rewound to the start of the batch.
///
/// In a cluster, that is safe even if the commit succeeded despite an error: the coordinator accepts no further commit
/// from this member until it rejoins, so no output is stored twice (invariant ATOMIC-4). On a standalone broker, a
/// commit that has been appended is lost only together with all later ones, so the consumer continues after it.
struct Attempt<'a> {
    batch: Batch<'a>,
    must_rewind: bool,
}

/// What is left to do for a commit that has passed its checks.
enum Submitted {
    /// The coordinator in the cluster has to answer.
    Remote(Arc<Outcome>),
    Local(Threads, Arc<LocalMember>, Vec<PartitionOffset>, Vec<PartitionBatch>),
}

impl<'a> Attempt<'a> {
    fn new(batch: Batch<'a>) -> Self {
        batch.consumer.fetcher.is_unsettled = false;
        Self { batch, must_rewind: true }
    }

    fn commit(&mut self, output: &mut AtomicBatch) -> Result<()> {
        match self.submit(output)? {
            Submitted::Remote(outcome) => outcome.wait().inspect(|()| self.must_rewind = false),
            Submitted::Local(_, member, done, batches) => {
                let write = prepare(member.offsets(), &done, batches)?;
                self.append_commit(&member, &done, write)?()
            }
        }
    }

    async fn commit_async(&mut self, output: &mut AtomicBatch) -> Result<()> {
        match self.submit(output)? {
            Submitted::Remote(outcome) => {
                // The coordinator decides even if this future is cancelled.
                self.must_rewind = false;
                outcome.until().await.inspect_err(|_| self.must_rewind = true)
            }
            Submitted::Local(threads, member, done, batches) => {
                let offsets = Arc::clone(member.offsets());
                let inputs = done.clone();
                let write = threads.unblock(move || prepare(&offsets, &inputs, batches)).await?;
                threads.unblock(self.append_commit(&member, &done, write)?).await
            }
        }
    }

    /// Checks the commit and, in a cluster, sends it to the group coordinator. The consumed records need no fsync there,
    /// because consumers see only records that a quorum has already stored.
    fn submit(&mut self, output: &mut AtomicBatch) -> Result<Submitted> {
        self.batch.consumer.fetcher.dropped().check_none()?;
        let (committer, done) = self.batch.consumer.committer()?;
        let context = self.batch.consumer.registry.as_ref().ok_or(Error::NoGroup)?.context();
        committer.permit.check()?;
        if done.len() > ATOMIC_COMMITS_MAX {
            let what =
                format!("an atomic batch can commit at most {ATOMIC_COMMITS_MAX} partitions; lower max.poll.records");
            return Err(Error::InvalidRecord { what });
        }
        let batches = output.partition_batches(context)?;
        match &*committer.member {
            Membership::Local(member) => Ok(Submitted::Local(context.threads(), Arc::clone(member), done, batches)),
            Membership::Remote(away) => {
                away.send_commit(MemberOp::CommitWith(commits(&Vec::from_iter(&done)), batches)).map(Submitted::Remote)
            }
        }
    }

    /// Appends the commit on a standalone broker, and returns the blocking step that makes it durable and stores the output.
    fn append_commit(
        &mut self,
        member: &LocalMember,
        done: &[PartitionOffset],
        write: AtomicWrite,
    ) -> Result<impl FnOnce() -> Result<()> + Send + use<>> {
        let end = member.commit_prepared(&commits(&Vec::from_iter(done)), &write)?;
        self.must_rewind = false;
        let offsets = Arc::clone(member.offsets());
        Ok(move || offsets.changelog().finish(write, end).inspect(|()| offsets.rewrite_if_due()))
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.must_rewind {
            self.batch.consumer.fetcher.rewind_fetched();
            self.batch.consumer.fetcher.return_to_dropped();
        }
    }
}

/// Makes the consumed records durable, and then writes the output to the redo log. A commit must not survive a crash that
/// loses its input, because other records would reuse those offsets.
fn prepare(offsets: &Offsets, done: &[PartitionOffset], batches: Vec<PartitionBatch>) -> Result<AtomicWrite> {
    let ends = Vec::from_iter(done.iter().map(|done| (done.partition.log(), done.offset)));
    if !seeded_bug!("atomic_commit_before_input") {
        sync_all(&ends).into_iter().collect::<Result<()>>()?;
    }
    offsets.changelog().prepare(batches)
}
