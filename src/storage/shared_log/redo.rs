//! Replays a partition's entries of the shared write-ahead log into its segment files (format rule F-38).

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::common::error::{Error, Result, is_full};
use crate::common::sorted::CompactSort;
use crate::common::types::Offset;
use crate::platform::fs::{File, Fs};
use crate::storage::control_file::RecoveryPoint;
use crate::storage::file_name::FileName;
use crate::storage::scanner::FrameScanner;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::{Header, HeaderError};
use crate::storage::shared_log::reader::Entry;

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
        entries.compact_sort_by_key(|entry| entry.target.segment.base_offset);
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

    /// Returns whether the name, length and header of a segment are known to be fsynced.
    pub(super) fn was_synced(&self, segment: &Header) -> bool {
        (segment.base_offset, FIRST_FRAME) < (self.recovery_point.segment, self.recovery_point.position)
    }

    /// Returns the byte position in a segment before which replay writes no frame. An entry can start before the
    /// recovery point, and what is fsynced there must never change.
    pub(super) fn first_position(&self, segment: &Header) -> u64 {
        let is_clipped = self.was_synced(segment) && !seeded_bug!("wal_stale_entries_replayed");
        if is_clipped { self.recovery_point.position } else { FIRST_FRAME }
    }

    /// Returns whether the entries of the segment with this `header` belong in `file`, which has the segment's name.
    /// `None` stands for a missing file. They do not if the file is another segment, or has a problem that recovery must
    /// report.
    pub(super) fn applies_to(&self, header: &Header, file: Option<&dyn File>) -> io::Result<bool> {
        let Some(file) = file else { return Ok(!self.was_synced(header) && !seeded_bug!("wal_segment_not_created")) };
        Ok(match Header::read(file, header.base_offset, header.owner)? {
            Ok(found) if found == *header => true,
            _ if self.was_synced(header) => false,
            // A failed roll can leave a header without frames in the file that a later roll uses.
            Ok(other) => other.compacted.is_none() && FrameScanner::new(file, &other).span(FIRST_FRAME)?.is_err(),
            Err(reason) => !matches!(reason, HeaderError::Version(_)),
        })
    }

    /// Writes the entries to the segment files in `dir`, and fsyncs them. If a power loss has taken a whole segment
    /// file, creates it and adds it to the sorted base offsets `bases`.
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::StorageFull`] if there is no space for frames that a segment lacks.
    pub(crate) fn apply(&self, fs: &dyn Fs, dir: &Path, bases: &mut Vec<Offset>) -> Result<()> {
        for (header, entries) in self.by_segment() {
            if let Err(at) = bases.binary_search(&header.base_offset)
                && let Some(before) = bases[..at].last()
                && is_replaced(fs, &header, *before, &FileName::Segment(*before).path(dir))?
            {
                continue;
            }
            let path = FileName::Segment(header.base_offset).path(dir);
            let replay = || {
                let Some(file) = self.open_segment(fs, &path, header, bases)? else { return Ok(()) };
                for entry in entries {
                    let Some(frames) = entry.frames()? else { continue };
                    let start = entry.target.position.max(self.first_position(&header));
                    restore(&*file, &frames[(start - entry.target.position) as usize..], start)?;
                }
                // Only this descriptor is certain to report an error of these writes.
                file.sync_data()
            };
            replay().map_err(|e| Error::io("replay the write-ahead log into", &path, e))?;
        }
        Ok(())
    }

    /// Opens the segment with this `header`, and restores its name, length and header if they were never fsynced.
    /// Returns `None` if its entries do not [apply](Self::applies_to).
    fn open_segment(
        &self,
        fs: &dyn Fs,
        path: &Path,
        header: Header,
        bases: &mut Vec<Offset>,
    ) -> io::Result<Option<Arc<dyn File>>> {
        let listed = bases.binary_search(&header.base_offset);
        let file = listed.is_ok().then(|| fs.open(path)).transpose()?;
        if !self.applies_to(&header, file.as_deref())? {
            return Ok(None);
        }
        let file = file.map_or_else(|| fs.create(path), Ok)?;
        if let Err(at) = listed {
            bases.insert(at, header.base_offset);
        }
        if !self.was_synced(&header) {
            if file.len()? < header.bytes {
                file.set_len(header.bytes)?;
            }
            restore(&*file, &header.encode(), 0)?;
        }
        Ok(Some(file))
    }
}

/// Returns whether compaction has merged the missing `segment` into the file before it, which is at `path` and has the base
/// offset `before`. Only an outdated control file selects the entries of such a segment.
pub(super) fn is_replaced(fs: &dyn Fs, segment: &Header, before: Offset, path: &Path) -> Result<bool> {
    match fs.open_read(path).and_then(|file| Header::read(&*file, before, segment.owner)) {
        Ok(Ok(Header { compacted: Some(compacted), .. })) => Ok(compacted.end_offset > segment.base_offset),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("read", path, error)),
        _ => Ok(false),
    }
}

/// Writes `bytes` at byte `at` of a segment.
///
/// They are written even if they look right, because they may be only in the page cache after a failed fsync. A full
/// copy-on-write disk rejects even that write, and then it is enough that the disk has them.
fn restore(file: &dyn File, bytes: &[u8], at: u64) -> io::Result<()> {
    match file.write_at(bytes, at) {
        Err(error) if is_full(&error) => {
            file.forget_cache()?;
            let mut found = vec![0; bytes.len()];
            let read = file.read_at(&mut found, at)?;
            if found[..read] == *bytes { Ok(()) } else { Err(error) }
        }
        written => written,
    }
}
