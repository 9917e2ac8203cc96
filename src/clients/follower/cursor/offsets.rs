//! Searches in a partition's files: the retry of a scan that raced with the broker, and the lookup of offsets.

use std::io;
use std::ops::Range;

use crate::batch::BatchView;
use crate::clients::follower::cursor::files::PartitionFiles;
use crate::clients::follower::cursor::scan::{Scan, Stop};
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::storage::compaction::decompressed;

/// The number of times that a scan is tried while the broker keeps replacing the files that it needs.
const ATTEMPTS_MAX: usize = 32;

impl PartitionFiles {
    /// Returns the range from the log start offset to the log end offset.
    ///
    /// # Errors
    /// [`Error::Damaged`] if all files are missing, [`Error::TopicDeleted`], [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn offsets(&self) -> Result<Range<Offset>> {
        self.scan(|scan| scan.check_not_lost().and_then(|()| scan.offsets()))
    }

    /// Resolves `start` to an offset.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] for an offset outside the log, [`Error::Damaged`] if a search by time reaches corrupt
    /// or missing data, and the other errors of [`offsets`](Self::offsets).
    pub(crate) fn offset_of(&self, start: Start) -> Result<Offset> {
        self.scan(|scan| match start {
            Start::Earliest => Ok(scan.view.bounds.log_start),
            Start::Latest => Ok(scan.offsets()?.end),
            Start::Offset(offset) => match scan.offsets()? {
                log if (log.start..=log.end).contains(&offset) => Ok(offset),
                log => Err(self.out_of_range(offset, log)),
            },
            Start::Timestamp(time) => offset_for_time(scan, time),
        })
    }

    /// Runs `search` on the current state of the files.
    ///
    /// A scan reads several files one after another, so a change by the broker in between can look like corruption. An
    /// error therefore counts only if the next scan ends with the same one.
    pub(super) fn scan<T>(&self, mut search: impl FnMut(&mut Scan<'_>) -> Result<T>) -> Result<T> {
        let mut previous = None::<Error>;
        let mut attempts = 0;
        loop {
            let error = match Scan::new(self).and_then(|mut scan| search(&mut scan)) {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            attempts += 1;
            let is_final = match (&error, &previous) {
                (Error::Damaged(now), Some(Error::Damaged(before))) => now == before,
                (Error::Damaged(_), _) => false,
                (Error::Io { source, .. }, _) => source.kind() != io::ErrorKind::NotFound,
                (Error::Diverged { .. } | Error::OffsetOutOfRange { .. }, before) => {
                    before.as_ref().is_some_and(|before| before.kind() == error.kind())
                }
                _ => return Err(error),
            };
            if is_final || attempts == ATTEMPTS_MAX {
                return self.check_listed().and(Err(error));
            }
            previous = Some(error);
        }
    }
}

/// Returns the offset of the first record whose timestamp is at least `time`, or the log end offset if there is none.
fn offset_for_time(scan: &mut Scan<'_>, time: Timestamp) -> Result<Offset> {
    scan.check_not_lost()?;
    let from = scan.offset_before_time(time)?;
    let mut found = from;
    let stop = scan.run(from, from, None, &mut |batch, _| {
        let first = first_since(batch, from, time);
        found = first.unwrap_or(found);
        first.is_none()
    })?;
    Ok(match stop {
        Stop::Batch { .. } => found,
        Stop::End { offset, .. } => offset,
    })
}

/// Returns the first offset from `from` on in `batch` whose timestamp is at least `time`. If the records cannot be decoded,
/// returns the batch's first offset, so that the reader gets that error.
fn first_since(batch: &BatchView<'_>, from: Offset, time: Timestamp) -> Option<Offset> {
    let header = batch.header();
    if header.max_timestamp < time || header.is_control() {
        return None;
    }
    let search = || {
        let bytes = decompressed(batch).ok()?;
        let mut records = BatchView::parse(&bytes).ok()?.records_from(from);
        let first = records.find(|record| !record.as_ref().is_ok_and(|record| record.timestamp < time));
        first.map(|record| record.map(|record| record.offset)).transpose().ok()
    };
    search().unwrap_or(Some(header.base_offset.max(from)))
}
