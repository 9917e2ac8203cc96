//! Retriable fsync failures, which do not mark the log as failed: a full copy-on-write disk, and a lack of file
//! descriptors or address space.
//!
//! Both conditions are temporary, so the waiters get a retriable error and a later fsync tries again. The records stay
//! in the log without an ack, as after a timeout.
//!
//! A second fsync alone proves nothing, because the kernel may have marked the unwritten pages clean, or dropped them.
//! So after a full disk each fsync rewrites the segments and then verifies the unsynced frames. If a frame is missing,
//! the log is marked as failed after all. An append that was in progress during the failure can complete at any later
//! time, so only the appender can end this state. It accepts no new batch until then.

use std::io;
use std::sync::Arc;

use crate::common::error::{Error, is_full, is_not_started};
use crate::common::types::Offset;
use crate::platform::fs::is_zeros;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::storage::segment::file::SegmentFile;
use crate::storage::segment::reader::FrameReader;
use crate::storage::segment::{FIRST_FRAME, FrameRead, Segment};

/// The state of one log's retriable fsync failures, which are caused by a full disk or a lack of file descriptors.
#[derive(Debug, Default)]
pub(crate) struct SyncRetry {
    /// Whether every fsync must first rewrite the segments, because an earlier fsync failed on a full disk. The flag
    /// changes only while `state` is locked.
    must_rewrite: AtomicBool,
    /// The number of failed fsyncs and the latest error. No other lock is taken while this one is held.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    failures: u64,
    /// The error of the latest sync, if it failed.
    error: Option<Error>,
}

impl SyncRetry {
    /// Returns whether a sync of `segments` that failed with `error` may be tried again.
    pub(super) fn allows(error: &io::Error, segments: &[Arc<SegmentFile>]) -> bool {
        // Where blocks are reserved, ENOSPC comes from the device below the file system, which is a failure of the disk.
        is_not_started(error) || is_full(error) && !segments.iter().any(|segment| segment.reserves_blocks())
    }

    /// Records that an fsync failed with an error that allows a retry.
    pub(super) fn record_failure(&self, error: Error) {
        let mut state = self.state.lock();
        // Relaxed: ordered by the lock.
        self.must_rewrite.fetch_or(error.is_full(), Ordering::Relaxed);
        *state = State { failures: state.failures + 1, error: Some(error) };
    }

    /// Records a successful fsync, which clears the stored error.
    pub(super) fn record_success(&self) {
        self.state.lock().error = None;
    }

    /// Returns whether the latest sync failed.
    pub(super) fn is_failing(&self) -> bool {
        self.state.lock().error.is_some()
    }

    /// Returns the number of retriable fsync failures so far.
    pub(crate) fn failures(&self) -> u64 {
        self.state.lock().failures
    }

    /// Returns the error of the latest fsync if that fsync failed and the caller has not seen the failure yet. `seen`
    /// is the failure count that the caller last observed, and is updated.
    pub(crate) fn failure_since(&self, seen: &mut u64) -> Option<Error> {
        let state = self.state.lock();
        let is_new = std::mem::replace(seen, state.failures) < state.failures;
        state.error.as_ref().filter(|_| is_new).cloned()
    }

    /// Returns whether the next fsync must rewrite and verify the unsynced segments, because an earlier fsync failed on
    /// a full disk.
    pub(super) fn must_rewrite(&self) -> bool {
        // Relaxed: leaders are ordered by the flush state's lock. An appender that misses the change is one more append
        // in progress.
        self.must_rewrite.load(Ordering::Relaxed)
    }

    /// Ends the rewriting of segments before each fsync that a full disk started, unless the latest fsync has failed
    /// too. The writer calls this once the whole log is durable.
    pub(super) fn resume(&self) {
        let state = self.state.lock();
        // Relaxed: ordered by the lock.
        self.must_rewrite.fetch_and(state.error.is_some(), Ordering::Relaxed);
    }
}

/// Checks that a segment still holds its header and all batches from offset `durable` on. The kernel may drop unwritten
/// pages after an fsync fails on a full disk.
pub(super) fn verify(segment: &Segment, durable: Offset) -> io::Result<()> {
    let lost = || Err(io::Error::other("the kernel dropped records that it could not write to the full disk"));
    let mut reader = FrameReader::default();
    if is_zeros(reader.load(segment, 0..FIRST_FRAME.min(segment.committed()))?) {
        return lost();
    }
    let mut position = segment.position_before(&mut reader, durable);
    loop {
        position = match reader.at(segment, position)? {
            FrameRead::Batch { end, .. } => end,
            // Older corruption is reported to its readers.
            FrameRead::Hole(hole) if hole.resume_offset.is_some_and(|next| next <= durable) => hole.resume,
            FrameRead::Hole(_) => return lost(),
            FrameRead::End => return Ok(()),
        };
    }
}
