//! Replays a partition's entries of the shared write-ahead log into its segment files.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::platform::fs::{File, Fs};
use crate::storage::control_file::RecoveryPoint;
use crate::storage::file_name::FileName;
use crate::storage::scanner::FrameScanner;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::{Header, HeaderError};
use crate::storage::wal::reader::Entry;

/// The entries of one partition that its own files may lack.
#[derive(Debug)]
pub(crate) struct Redo<'a> {
    /// The entries, ordered by segment and then by age.
    entries: Vec<&'a Entry>,
    recovery_point: RecoveryPoint,
}

impl<'a> Redo<'a> {
    /// Selects the `entries` that lie after the partition's recovery point. Retention and compaction persist a later
    /// recovery point before they delete or replace a segment, so no selected entry belongs to such a segment.
    pub(crate) fn after(entries: &'a [Entry], recovery_point: RecoveryPoint) -> Self {
        let is_needed = |entry: &&Entry| {
            let end = (entry.target.segment.base_offset, entry.target.position + u64::from(entry.len));
            end > (recovery_point.segment, recovery_point.position) || seeded_bug!("wal_stale_entries_replayed")
        };
        let mut entries: Vec<_> = entries.iter().filter(is_needed).collect();
        entries.sort_by_key(|entry| entry.target.segment.base_offset);
        Self { entries, recovery_point }
    }

    /// Returns the offset after the last record of the selected entries, or 0 if there are none.
    pub(crate) fn end_offset(&self) -> Offset {
        self.by_segment().flat_map(|(_, entries)| entries).map(|entry| entry.target.end_offset).max().unwrap_or(0)
    }

    /// Returns the header and the entries of each segment. If an earlier recovery has removed a segment and another has
    /// taken its base offset, only the newer one counts.
    pub(crate) fn by_segment(&self) -> impl Iterator<Item = (Header, impl Iterator<Item = &'a Entry>)> {
        let base = |entry: &Entry| entry.target.segment.base_offset;
        self.entries.chunk_by(move |a, b| base(a) == base(b)).filter_map(|entries| {
            let header = entries.last()?.target.segment;
            Some((header, entries.iter().copied().filter(move |entry| entry.target.segment == header)))
        })
    }

    /// Writes the entries to the segment files in `dir`, without an fsync. If a power loss has taken a whole segment
    /// file, creates it and adds it to the sorted base offsets `bases`.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub(crate) fn apply(&self, fs: &dyn Fs, dir: &Path, bases: &mut Vec<Offset>) -> Result<()> {
        for (header, entries) in self.by_segment() {
            let path = FileName::Segment(header.base_offset).path(dir);
            let replay = || {
                let Some(file) = self.open_segment(fs, &path, header, bases)? else { return Ok(()) };
                for entry in entries {
                    entry.frames()?.map_or(Ok(()), |frames| file.write_at(&frames, entry.target.position))?;
                }
                Ok(())
            };
            replay().map_err(|e| Error::io("replay the write-ahead log into", &path, e))?;
        }
        Ok(())
    }

    /// Opens the segment with this `header`, and restores its name, length and header if they were never fsynced.
    /// Returns `None` if the file is another segment, or has a problem that recovery must report.
    fn open_segment(
        &self,
        fs: &dyn Fs,
        path: &Path,
        header: Header,
        bases: &mut Vec<Offset>,
    ) -> io::Result<Option<Arc<dyn File>>> {
        let was_synced =
            (header.base_offset, FIRST_FRAME) < (self.recovery_point.segment, self.recovery_point.position);
        let file = match bases.binary_search(&header.base_offset) {
            Ok(_) => fs.open(path)?,
            Err(_) if was_synced || seeded_bug!("wal_segment_not_created") => return Ok(None),
            Err(at) => fs.create(path).inspect(|_| bases.insert(at, header.base_offset))?,
        };
        let found = Header::read(&*file, header.base_offset, header.owner)?;
        if was_synced {
            return Ok((found == Ok(header)).then_some(file));
        }
        let is_other = match found {
            Ok(found) if found == header => false,
            // A failed roll can leave a header without frames in the file that a later roll uses.
            Ok(other) => other.compacted.is_some() || FrameScanner::new(&*file, &other).span(FIRST_FRAME)?.is_ok(),
            Err(reason) => matches!(reason, HeaderError::Version(_)),
        };
        if is_other {
            return Ok(None);
        }
        if file.len()? < header.bytes {
            file.set_len(header.bytes)?;
        }
        // Written even if it looks right, because it may be only in the page cache after a failed fsync.
        file.write_at(&header.encode(), 0)?;
        Ok(Some(file))
    }
}
