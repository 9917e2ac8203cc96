//! Staged batches: a replica writes the records of a large batch to the active segment before the batch is committed, at
//! the position where it expects to append it. If that comes true, the append only adds the frame head and the batch
//! header. The Raft log refers to the records instead of holding a copy, so they are written once (format rule F-73).
//!
//! - STAGE-1: staged records have no frame head, so they are not part of the log, and recovery clears them.
//! - STAGE-2: before a writer overwrites staged records, and before it leaves their segment, their owner saves those that it
//!   still needs. So a wrong expectation costs only time.

#![cfg_attr(not(feature = "network"), allow(dead_code, reason = "only a cluster stages batches"))]

use std::collections::VecDeque;
use std::sync::Arc;
use std::{fmt, io};

use crate::batch::HEADER_LEN;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::log::Log;
use crate::platform::fs::File;
use crate::storage::frame;

/// The holder of references to staged records. Both methods are called under the partition's append lock.
pub(crate) trait StagingOwner: Send + Sync {
    /// Notes that the records of a batch are now at `location`.
    fn staged(&self, partition: (TopicId, PartitionId), location: Location);

    /// Durably saves the partition's staged records that are not appended yet (STAGE-2).
    ///
    /// # Errors
    /// Fails if they cannot be saved. They then stay in place, and the write that needed their space fails.
    fn release(&self, partition: (TopicId, PartitionId)) -> Result<()>;
}

/// The place of a staged batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Location {
    /// The base offset of the segment.
    pub(crate) segment: Offset,
    /// The byte position of the frame.
    pub(crate) position: u64,
}

/// An encoded batch that is shared with its Raft entry.
pub(crate) type SharedBatch = Box<dyn AsRef<[u8]> + Send + Sync>;

/// The state of a writer whose active segment has had staged batches.
pub(super) struct Staging {
    pub(super) owner: Arc<dyn StagingOwner>,
    /// The batches that are not appended yet, in order, with the positions of their frames.
    pub(super) waiting: VecDeque<(u64, SharedBatch)>,
    /// The end of the bytes that were written for them.
    pub(super) end: u64,
}

/// How a batch that is appended relates to the staged ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fit {
    /// Its records are in place.
    Staged,
    /// It ends before the next staged batch.
    Free,
    Conflict,
}

impl Staging {
    pub(super) fn fit(&self, position: u64, batch: &[u8]) -> Fit {
        match self.waiting.front() {
            Some((at, staged))
                if *at == position && (**staged).as_ref().get(HEADER_LEN..) == batch.get(HEADER_LEN..) =>
            {
                Fit::Staged
            }
            Some((at, _)) if frame::end_of(position, batch.len() as u64) > *at => Fit::Conflict,
            _ => Fit::Free,
        }
    }
}

impl fmt::Debug for Staging {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Staging").field("end", &self.end).finish_non_exhaustive()
    }
}

/// The fsync that makes a staged batch durable.
#[derive(Debug)]
pub(crate) struct StagedSync {
    pub(crate) location: Location,
    pub(super) log: Arc<Log>,
    pub(super) file: Arc<dyn File>,
    /// Whether the segment's name may not be durable yet.
    pub(super) needs_dir: bool,
}

impl StagedSync {
    /// Blocks for the fsync.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory cannot be opened for now, and the call can be repeated. Otherwise [`Error::Fenced`]: the
    /// log has failed, because the kernel may have dropped appended records too, and reports that only once.
    pub(crate) fn run(&self) -> Result<()> {
        let Self { log, file, needs_dir, .. } = self;
        file.sync_data().map_err(|error| log.flush.mark_failed(log, error))?;
        match needs_dir.then(|| log.spec.fs.sync_dir(log.dir())) {
            // Without the directory, the topic has been deleted.
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                let kind = error.kind();
                let error = Error::io("fsync", log.dir(), error);
                let can_retry = error.is_full() || error.is_retriable();
                Err(if can_retry { error } else { log.flush.mark_failed(log, io::Error::new(kind, error)) })
            }
            _ => Ok(()),
        }
    }
}
