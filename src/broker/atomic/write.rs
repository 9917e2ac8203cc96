//! One atomic batch on its way through the redo log, as its sender sees it.

use std::sync::{Arc, OnceLock};

use crate::broker::atomic::record::{Plan, RedoRecord, Target, tag};
use crate::broker::atomic::redo_log::{Entry, RedoLog};
use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::writer::EncodedBatch;
use crate::platform::sync::Ordering;

/// An atomic batch whose outputs are in the redo log. Dropping it before its commit stores nothing.
#[derive(Debug)]
pub(crate) struct PreparedBatch {
    redo: Arc<RedoLog>,
    entry: Arc<Entry>,
    /// The log with the commit, and the offset up to which it must be durable.
    commit: OnceLock<(Arc<Log>, Offset)>,
}

impl RedoLog {
    /// Stores `batches` all or nothing, and blocks until they are durable.
    ///
    /// # Errors
    /// The errors of [`prepare`](Self::prepare) and of [`PreparedBatch::finish`].
    pub(crate) fn send(self: &Arc<Self>, batches: Vec<PartitionBatch>) -> Result<()> {
        let prepared = self.append_plan(None, batches)?;
        prepared.queue(self.open_partition()?.log(), prepared.entry.id + 1);
        prepared.finish()
    }

    /// Writes `batches` to the redo log, for a commit in `changelog`. Blocks for an fsync.
    ///
    /// # Errors
    /// Any error from an append to one of the partitions, or the error that keeps an earlier batch from finishing.
    /// Nothing is stored then.
    pub(crate) fn prepare(
        self: &Arc<Self>,
        changelog: &Partition,
        batches: Vec<PartitionBatch>,
    ) -> Result<PreparedBatch> {
        changelog.expect_appends();
        let prepared = self.append_plan(Some(target_of(changelog)), batches)?;
        if !seeded_bug!("atomic_commit_before_plan") {
            self.open_partition()?.log().sync_to(prepared.entry.id + 1)?;
        }
        Ok(prepared)
    }

    fn append_plan(self: &Arc<Self>, changelog: Option<Target>, batches: Vec<PartitionBatch>) -> Result<PreparedBatch> {
        self.check_not_stalled()?;
        let mut by_partition = SortedMap::<_, Vec<_>>::new();
        batches.into_iter().for_each(|batch| by_partition.entry(batch.place).or_default().push(batch));
        let (mut outputs, mut unreserved) = (Vec::new(), 0);
        for (key, batches) in by_partition {
            // A full or failed partition should reject the batch now, while it still can.
            let partition = self.registry.partition(key)?;
            partition.reserve(batches[0].batch.len())?;
            // The later batches may overdraw the budget once they are committed, so they must all fit into it now.
            if batches.len() > 1 {
                unreserved += batches[1..].iter().map(|it| it.batch.len() as u64).sum::<u64>();
                partition.log().admit(unreserved)?;
            }
            outputs.push((target_of(&partition), batches));
        }
        let plan = Plan { changelog, outputs };
        self.open_partition()?.expect_appends();
        let mut unfinished = self.unfinished.lock();
        let id = self.append(&RedoRecord::Prepared(plan.clone()))?;
        unfinished.insert(id);
        drop(unfinished);
        self.registry.context().maintenance.expect_erasure();
        Ok(PreparedBatch { redo: Arc::clone(self), entry: Arc::new(Entry { id, plan }), commit: OnceLock::new() })
    }

    /// Enforces REDO-4.
    fn check_not_stalled(self: &Arc<Self>) -> Result<()> {
        self.check_not_corrupt()?;
        // Relaxed: see `finish`.
        if self.is_stalled.load(Ordering::Relaxed) { self.finish_or_retry(None) } else { Ok(()) }
    }
}

fn target_of(partition: &Partition) -> Target {
    // Not the log end, which a power cut can move back.
    Target { partition: partition.log().partition_key(), from: partition.log().durable_end() }
}

impl PreparedBatch {
    /// Commits the atomic batch by appending `changes` to its changelog, and returns the offset after them. The caller
    /// holds the lock of the changelog's table, and must call [`finish`](Self::finish) after it has released that.
    ///
    /// # Errors
    /// Any append error. The batch is not committed then, except that a failed changelog may still have the changes
    /// when it is reopened.
    pub(crate) fn commit(&self, changelog: &Partition, changes: EncodedBatch<'_>) -> Result<Offset> {
        let (id, log, count) = (self.entry.id, changelog.log(), changes.count);
        log.failure().map_or(Ok(()), |failure| Err(failure.error(log.partition())))?;
        tag(changes.bytes, id);
        self.redo.holds().add(id, log.partition_key(), log.end()); // REDO-3
        let end = changelog.append(changes).map(|base| base + u64::from(count));
        match &end {
            Ok(end) => self.queue(log, *end),
            Err(_) if log.failure().is_some() => self.queue(log, Offset::MAX),
            Err(_) => self.redo.holds().cancel(id, log.partition_key()),
        }
        end
    }

    fn queue(&self, log: &Arc<Log>, end: Offset) {
        let is_first = self.commit.set((Arc::clone(log), end)).is_ok();
        assert!(is_first, "an atomic batch was committed twice");
        self.redo.committed.lock().push_back(Arc::clone(&self.entry));
    }

    /// Blocks until the commit is durable, and stores the outputs. If only the latter fails, the batch has taken effect
    /// and the call succeeds. An alert is raised, and the outputs are stored later.
    ///
    /// # Errors
    /// The error of the commit's fsync. The batch may still take effect.
    pub(crate) fn finish(self) -> Result<()> {
        let (log, end) = self.commit.get().expect("the batch is committed");
        let synced = if seeded_bug!("atomic_output_before_commit") { Ok(()) } else { log.sync_to(*end) };
        self.redo.finish_or_retry(Some(self.entry.id)).or(synced)
    }
}

impl Drop for PreparedBatch {
    fn drop(&mut self) {
        if self.commit.get().is_none() {
            self.redo.unfinished.lock().remove(&self.entry.id);
        }
    }
}

/// The outputs of an atomic batch that a changelog commits.
pub(crate) trait Outputs {
    /// Returns the batches that Raft has to commit together with the changes.
    fn batches(&self) -> &[PartitionBatch];

    /// Returns the batch in the redo log of a standalone broker.
    fn prepared(&self) -> Option<&PreparedBatch> {
        None
    }
}

impl Outputs for [PartitionBatch] {
    fn batches(&self) -> &[PartitionBatch] {
        self
    }
}

/// The outputs of an atomic batch on any broker, ready for their commit.
#[derive(Debug)]
pub(crate) enum AtomicWrite {
    /// The broker is a cluster node, or there are no outputs.
    Direct(Vec<PartitionBatch>),
    Prepared(PreparedBatch),
}

impl Outputs for AtomicWrite {
    fn batches(&self) -> &[PartitionBatch] {
        if let Self::Direct(batches) = self { batches } else { &[] }
    }

    fn prepared(&self) -> Option<&PreparedBatch> {
        if let Self::Prepared(prepared) = self { Some(prepared) } else { None }
    }
}
