//! openraft's log storage interface for one shard, on top of the node's shared WAL.
//!
//! openraft does nothing else in a shard until an append is reported as durable, so a leader would fsync first and
//! replicate afterwards. This store therefore reports commands as durable immediately, and the leader's fsync runs in
//! parallel with those of its followers (Ongaro, *Consensus: Bridging Theory and Practice*, 10.2.1). These rules keep
//! the early report from having any effect before it is true:
//!
//! - STORE-1: a follower responds only after the entries that it acknowledges are fsynced.
//! - STORE-2: a leader applies a committed entry, and reports the commit to followers, only after its own fsync.
//! - STORE-3: votes, memberships and a leader's first entry are fsynced, with everything before them, before openraft
//!   continues. The note that a vote has won promises nothing, so it does not wait for its fsync.
//! - STORE-4: a leader that restarts must be elected again. It may have lost entries that others have, and must not
//!   write different ones in the same term.

#![allow(clippy::result_large_err, reason = "the error type is openraft's, and is returned at most once")]

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{AnyError, EntryPayload, LogState, OptionalSend, RaftLogReader, StorageIOError};

use crate::cluster::raft::applied_index::AppliedIndex;
use crate::cluster::raft::stager::Stager;
use crate::cluster::raft::wal::{Extent, Wal, lacks_records};
use crate::cluster::raft::{Entry, LogId, NodeId, ShardId, StorageError, Types, Vote};
use crate::common::error::Error;

/// The size limit of one replication request. A single larger entry is sent alone.
pub(crate) const REQUEST_BYTES: usize = 1 << 20;

/// One shard's view of the node's shared Raft log.
#[derive(Clone, Debug)]
pub(crate) struct ShardLog {
    pub(crate) wal: Arc<Wal>,
    pub(crate) shard: ShardId,
    pub(crate) node: NodeId,
    /// The index of the shard's last persisted Raft snapshot, beyond which the log must not be purged. `None` in tests
    /// that have no snapshots.
    pub(crate) snapshot_index: Option<Arc<AppliedIndex>>,
    /// `None` in tests that have no partitions.
    pub(crate) stager: Option<Stager>,
}

fn written(result: Result<(), Error>) -> Result<(), StorageError> {
    result.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)).into())
}

impl ShardLog {
    /// Purges a log that ends before the snapshot of `machine`, as after a crash during the snapshot's installation. Call it
    /// before the replica starts.
    ///
    /// openraft does that too, but compares the terms first. So it would keep a deposed leader's entries of a later term than
    /// the snapshot's, and append behind a gap.
    pub(crate) async fn finish_purge(
        &mut self,
        machine: &mut impl RaftStateMachine<Types>,
    ) -> Result<(), StorageError> {
        let (applied, _) = machine.applied_state().await?;
        match (self.wal.extent(self.shard).last, applied) {
            (Some(last), Some(applied)) if last.index < applied.index => self.purge(applied).await,
            _ => Ok(()),
        }
    }

    async fn read(&self, indexes: std::ops::Range<u64>, bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let read = self.wal.space().retry_inline(|| self.wal.read(self.shard, indexes.clone(), bytes)).await;
        read.map_err(|error| StorageIOError::read_logs(AnyError::new(&error)).into())
    }
}

impl RaftLogReader<Types> for ShardLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.read(start..end, REQUEST_BYTES).await
    }
}

impl RaftLogStorage<Types> for ShardLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let Extent { purged, last } = self.wal.extent(self.shard);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let is_new = self.wal.vote(self.shard).is_none_or(|saved| saved.leader_id != vote.leader_id);
        let saved = match self.wal.space().retry(|| self.wal.submit_vote(self.shard, *vote)).await {
            Ok(end) if is_new => self.wal.until_durable(end).await, // STORE-3
            submitted => submitted.map(drop),
        };
        saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        // openraft would let a former leader resume in the same term, with only its snapshot applied and without a new
        // entry that establishes what was committed since. Clear the flag to force an election (STORE-4).
        let as_candidate =
            |vote: Vote| Vote { committed: vote.committed && vote.leader_id.node_id != self.node, ..vote };
        Ok(self.wal.vote(self.shard).map(as_candidate))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let (Self { wal, shard, stager, .. }, each) = (&*self, || entries.iter().cloned());
        let is_normal = entries.iter().all(|entry| matches!(entry.payload, EntryPayload::Normal(_)));
        let submit = || {
            let staged = stager.as_ref().map(|stager| stager.stage(wal, *shard, &entries)).unwrap_or_default();
            match staged.is_empty() && !entries.iter().any(lacks_records) {
                true if is_normal => wal.submit(*shard, each()),
                true => wal.submit_awaited(*shard, each()),
                false => wal.submit_staged(*shard, &entries, staged),
            }
        };
        written(wal.space().retry_inline(submit).await)?;
        if !is_normal {
            written(wal.until_synced(*shard, u64::MAX).await)?; // STORE-3
        }
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    /// Makes a leader wait until its own copy of the committed entries is fsynced, before openraft applies them
    /// (invariant STORE-2). The commit index itself is not persisted, because a node learns it from the leader again
    /// after a restart.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let own = committed.filter(|id| id.leader_id.node_id == self.node && !seeded_bug!("cluster_leader_not_synced"));
        let Some(own) = own else { return Ok(()) };
        written(self.wal.until_synced(self.shard, own.index).await)
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        written(self.wal.space().retry(|| self.wal.cut(self.shard, since.index)).await)
    }

    async fn purge(&mut self, last: LogId) -> Result<(), StorageError> {
        // openraft purges without waiting for a received snapshot to be installed, but the entries are needed until
        // then.
        if let Some(noted) = &self.snapshot_index {
            noted.until(last.index).await;
        }
        written(self.wal.space().retry(|| self.wal.purge(self.shard, last)).await)
    }
}
