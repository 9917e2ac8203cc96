//! Lets a pass of compaction continue in a later run of the broker (F-85).
//!
//! The dirty segments record their own progress. What a restart loses are the scanned keys, and the knowledge of which clean
//! segments have been rewritten with them. So a pass notes both the end of its scan and the end of those segments. The next run
//! scans the same keys, and skips those segments. If a run ends during the scan, the next one scans half as far.

use std::ops::Range;
use std::sync::Arc;

use crate::common::types::Offset;
use crate::log::Log;
use crate::log::progress::{Progress, ProgressFile, Work};

/// The size of the segments from which a pass notes its progress. A smaller log is compacted in a moment.
const LARGE_BYTES: u64 = 8 << 20;

/// The progress of one pass.
#[derive(Default)]
pub(super) struct Resume<'a> {
    file: Option<ProgressFile<'a>>,
    /// The offset up to which the pass scans keys.
    pub(super) scan_end: Offset,
    /// No segment before this offset has a record that one before `scan_end` supersedes.
    pub(super) checked_to: Offset,
}

impl<'a> Resume<'a> {
    /// Starts or continues a pass over `bytes` of segments, of which the offsets `dirty` have not been compacted. The first
    /// dirty segment ends at `first_end`.
    pub(super) fn begin(log: &'a Arc<Log>, bytes: u64, dirty: Range<Offset>, first_end: Offset) -> Self {
        let mut this = Self { file: None, scan_end: dirty.end, checked_to: 0 };
        if bytes < LARGE_BYTES || dirty.is_empty() {
            return this;
        }
        let file = *this.file.insert(ProgressFile(log, Work::Compaction));
        if let Some(Progress { end, note }) = file.read().filter(|stored| stored.end > dirty.start)
            && let Ok(checked_to) = note.try_into()
        {
            this.scan_end = end.min(dirty.end);
            this.checked_to = Offset::from_le_bytes(checked_to);
        }
        let half = dirty.start.midpoint(this.scan_end).max(first_end).min(this.scan_end);
        file.write(half, &this.checked_to.to_le_bytes());
        this
    }

    /// Notes that the keys before `end` have been scanned.
    pub(super) fn scanned(&mut self, end: Offset) {
        self.scan_end = end;
        self.store();
    }

    /// Notes that the segments before `end` have been durably replaced, or need no change.
    pub(super) fn checked(&mut self, end: Offset) {
        if end > self.checked_to {
            self.checked_to = end;
            self.store();
        }
    }

    fn store(&self) {
        if let Some(file) = self.file {
            file.write(self.scan_end, &self.checked_to.to_le_bytes());
        }
    }

    /// Removes the note, and writes no further one.
    pub(super) fn end(&mut self) {
        if let Some(file) = self.file.take() {
            file.remove();
        }
    }
}
