//! Truncation of a log after a crash, without destroying a valid batch and without needing disk space (format rule
//! F-17).
//!
//! After the recovery point, a lost write and a corrupted write can look the same. Valid batches that follow an invalid
//! frame are therefore copied to `quarantine/` before they are removed from the log. If the copy fails, usually because
//! the disk is full, they stay in the partition's directory: a whole segment is renamed, and the last segment is
//! [frozen](Tail::is_frozen).

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::common::error::{Error, Result, is_full};
use crate::common::types::Offset;
use crate::platform::fs::{File, Fs};
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;
use crate::storage::frame::{FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::quarantine::Quarantine;
use crate::storage::scanner::{FrameScanner, data_ranges, has_bytes};
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::Header;
use crate::storage::segment::writer::Tail;

/// Batches that recovery removed from the end of a log although they may be valid, and the file that still has them.
///
/// The batches followed an invalid frame, in a part of the log that was not known to be fsynced. The broker never reads
/// or deletes a copy in `quarantine/`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct QuarantinedTail {
    /// The file that contains the batches. It has the layout of a segment, with each batch at its original position.
    pub path: PathBuf,
    /// The offsets from the first valid batch to the end of the last. `None` if the segment's header is corrupt, so that
    /// its batches cannot be checked.
    pub offsets: Option<Range<Offset>>,
    /// Whether `path` is a copy in `quarantine/`. If no copy could be made, `path` is the original file in the
    /// partition's directory. The original is deleted with the topic, or by retention if it is still a segment of the
    /// log.
    pub is_copy: bool,
}

/// The state of recovery while it truncates one partition's log and saves the valid batches that it removes.
#[derive(Debug)]
pub(crate) struct Truncation<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) dir: &'a Path,
    pub(crate) owner: Owner,
    pub(crate) quarantine: &'a Quarantine,
    /// The number of bytes that must remain free on the file system after a copy to the quarantine directory.
    pub(crate) min_free: u64,
    /// The valid batches that this truncation has removed so far, and the files in which they were saved.
    pub(crate) saved: Vec<QuarantinedTail>,
    /// Whether a removed segment had an index file, which is written only after the segment has been fsynced.
    pub(crate) has_removed_synced: bool,
}

impl Truncation<'_> {
    /// Removes a whole segment from the log, saving any valid batches. The caller must fsync the directory.
    pub(crate) fn remove_segment(&mut self, base: Offset) -> Result<()> {
        let fs = self.fs;
        let path = FileName::Segment(base).path(self.dir);
        let mut remove = || {
            match fs.remove(&FileName::Index(base).path(self.dir)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                removed => self.has_removed_synced |= removed.is_ok(),
            }
            let file = fs.open_read(&path)?;
            let offsets = match Header::read(&*file, base, self.owner)? {
                Ok(header) => match FrameScanner::new(&*file, &header).valid_offsets(FIRST_FRAME)? {
                    None => return fs.remove(&path),
                    offsets => offsets,
                },
                Err(_) if has_bytes(&*file, FIRST_FRAME, file.len()?)? => None,
                Err(_) => return fs.remove(&path),
            };
            if self.copy(&*file, &path, FIRST_FRAME, offsets.clone()) {
                return fs.remove(&path);
            }
            let kept = path.with_extension(format!("log.cut.{:x}", fs.random()));
            fs.rename(&path, &kept)?;
            self.saved.push(QuarantinedTail { path: kept, offsets, is_copy: false });
            Ok(())
        };
        remove().map_err(|e| Error::io("remove", &path, e))
    }

    /// Zeroes the bytes after the last frame of the log. If that is not possible, marks the segment as
    /// [frozen](Tail::is_frozen), so that nothing more is appended to it. Returns whether any non-zero bytes were
    /// there. The caller must fsync the file.
    ///
    /// Only pages that hold data are touched: zeroing the holes of a sparse file may allocate them.
    pub(crate) fn clear_tail(&mut self, tail: &mut Tail) -> Result<bool> {
        if tail.is_clear {
            return Ok(false);
        }
        let path = FileName::Segment(tail.header.base_offset).path(self.dir);
        let unreadable = |e| Error::io("read", &path, e);
        let data = data_ranges(&*tail.file, tail.position..tail.header.bytes).map_err(unreadable)?;
        if data.is_empty() {
            return Ok(false);
        }
        let offsets = FrameScanner::new(&*tail.file, &tail.header).valid_offsets(tail.position).map_err(unreadable)?;
        if offsets.is_some() && !self.copy(&*tail.file, &path, tail.position, offsets.clone()) {
            self.saved.push(QuarantinedTail { path, offsets, is_copy: false });
            tail.is_frozen = true;
        } else if !seeded_bug!("resurrected_tail") {
            match data.into_iter().try_for_each(|range| tail.file.zero(range)) {
                // A copy-on-write file system needs space even to overwrite.
                Err(error) if is_full(&error) => tail.is_frozen = true,
                zeroed => zeroed.map_err(|e| Error::io("zero", &path, e))?,
            }
        }
        Ok(true)
    }

    /// Seals the last segment of a log at its end, so that readers do not search the rest of the file for batches. The
    /// caller must fsync the file.
    pub(crate) fn seal(tail: &Tail) -> io::Result<()> {
        let place = FrameLocation { generation: tail.header.generation, position: tail.position };
        let rest = tail.header.bytes.checked_sub(tail.position + HEAD_LEN).and_then(|rest| u32::try_from(rest).ok());
        rest.map_or(Ok(()), |len| {
            tail.file.write_at(&Head::new(place, Kind::Pad, len, &[]).encode(place), tail.position)
        })
    }

    /// Copies a segment file from byte `position` on to the quarantine directory, and records that the copy holds
    /// `offsets`. Returns whether the copy is durable.
    fn copy(&mut self, file: &dyn File, path: &Path, position: u64, offsets: Option<Range<Offset>>) -> bool {
        if seeded_bug!("recovery_destroys_valid_batches") {
            return true;
        }
        let copy = || {
            let data = data_ranges(file, position..file.len()?)?;
            let needed = FIRST_FRAME + data.iter().map(|range| range.end - range.start).sum::<u64>();
            if self.fs.free_space(self.dir)? < needed.saturating_add(self.min_free) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.quarantine.save_tail(self.fs, path, position)
        };
        copy().map(|path| self.saved.push(QuarantinedTail { path, offsets, is_copy: true })).is_ok()
    }
}
