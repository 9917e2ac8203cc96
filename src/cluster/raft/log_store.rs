//! The log of one shard, as openraft wants it.
//!
//! The engine does nothing else in a shard until it is told that entries are on the disk: a leader would sync, and only then
//! send. So of commands it is told that at once, and the leader's sync runs beside those of its followers (Ongaro,
//! *Consensus: Bridging Theory and Practice*, 10.2.1). What the engine concludes from it has no effect until it is true:
//!
//! - S-1: a follower answers when what it confirms is on its disk.
//! - S-2: a leader applies a commit, and tells followers of it, when it has the entry on its own disk.
//! - S-3: votes, memberships and a leader's first entry are synced before the engine goes on, and with them all before.
//! - S-4: a leader that restarts has to be elected anew. It may have lost entries that others have, and must not write
//!   different ones under the same term.

#![allow(clippy::result_large_err, reason = "the error is openraft's, and comes once")]

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, EntryPayload, LogState, OptionalSend, RaftLogReader, StorageIOError};

use crate::cluster::raft::applied_index::Progress;
use crate::cluster::raft::wal::{Extent, Wal};
use crate::cluster::raft::{Entry, LogId, NodeId, ShardId, StorageError, Types, Vote};
use crate::common::error::Error;

/// The most that one request to a replica carries, but for an entry that is larger.
pub(crate) const REQUEST_BYTES: usize = 1 << 20;

/// A shard's part of the node's log.
#[derive(Clone, Debug)]
pub(crate) struct ShardLog {
    pub(crate) wal: Arc<Wal>,
    pub(crate) shard: ShardId,
    pub(crate) node: NodeId,
    /// How far the shard's checkpoint on the disk is, where there are any.
    pub(crate) noted: Option<Arc<Progress>>,
}

fn written(result: Result<(), Error>) -> Result<(), StorageError> {
    result.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)).into())
}

impl ShardLog {
    fn read(&self, indexes: std::ops::Range<u64>, bytes: usize) -> Result<Vec<Entry>, StorageError> {
        let read = self.wal.read(self.shard, indexes, bytes);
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
        self.read(start..end, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.read(start..end, REQUEST_BYTES)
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
        let saved = self.wal.space().until_there(|| self.wal.save_vote(self.shard, *vote)).await;
        saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        // The engine would have a node lead on that led before, in the same term: as far as its checkpoint, and without the
        // entry that says what was decided since. So it has to be elected anew (S-4).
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
        let (Self { wal, shard, .. }, each) = (&*self, || entries.iter().cloned());
        written(match entries.iter().all(|entry| matches!(entry.payload, EntryPayload::Normal(_))) {
            true => wal.space().until_there_in_line(|| wal.submit(*shard, each())).await,
            false => wal.space().until_there(|| wal.append(*shard, each())).await, // S-3
        })?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    /// Called before anything is applied (S-2). Nothing is saved: after a restart the leader says how far that was.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let own = committed.filter(|id| id.leader_id.node_id == self.node && !seeded_bug!("cluster_leader_not_synced"));
        let Some(own) = own else { return Ok(()) };
        written(self.wal.until_synced(self.shard, own.index).await)
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        written(self.wal.space().until_there(|| self.wal.cut(self.shard, since.index)).await)
    }

    async fn purge(&mut self, last: LogId) -> Result<(), StorageError> {
        // The engine does not wait until a checkpoint that has come is installed: without it, these are needed.
        if let Some(noted) = &self.noted {
            noted.until(last.index).await;
        }
        written(self.wal.space().until_there(|| self.wal.purge(self.shard, last)).await)
    }
}
