//! Moves a log out of the reach of a broker that has been fenced (format rule F-2).
//!
//! That broker may have been paused between the check of its lease and a write, and makes the write whenever it resumes. It
//! writes through a descriptor or a map that it already has. So each file that it writes in place is replaced by a copy.

use std::io;
use std::path::Path;

use crate::common::error::{Error, Result};
use crate::platform::fs::Fs;
use crate::storage::control_file::{Control, Owner, ShutdownState};
use crate::storage::file_copy::copy_ranges;
use crate::storage::file_name::{CONTROL, FileName};
use crate::storage::scanner::data_ranges;

/// The bytes at the start of a file that are copied even if they are zeros.
const DENSE_LEN: u64 = 256 << 10;

/// Replaces the last segment and the control file in `dir` by copies, and removes the preallocated segments. Does nothing if
/// the log was closed cleanly. Call it before recovery.
///
/// # Errors
/// [`Error::Io`], [`Error::StorageFull`]. The log is still whole.
pub(crate) fn detach(fs: &dyn Fs, dir: &Path, owner: Owner) -> Result<()> {
    if Control::read(fs, dir, owner)?.is_none_or(|control| control.left == ShutdownState::Clean) {
        return Ok(());
    }
    let mut last = None;
    for name in fs.list(dir).map_err(|e| Error::io("list", dir, e))? {
        match FileName::parse(&name) {
            Some(FileName::Segment(base)) => last = last.max(Some(base)),
            // The next step needs the name of an unfinished compaction output, which recovery would remove anyway.
            Some(unused @ (FileName::Preallocated(_) | FileName::Cleaned(_))) => {
                fs.remove(&unused.path(dir)).map_err(|e| Error::io("remove", unused.path(dir), e))?;
            }
            _ => {}
        }
    }
    let temporary = FileName::Cleaned(last.unwrap_or(0)).path(dir);
    for path in last.map(|base| FileName::Segment(base).path(dir)).into_iter().chain([dir.join(CONTROL)]) {
        replace_by_copy(fs, &path, &temporary).map_err(|e| Error::io("copy", &path, e))?;
    }
    fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e))
}

/// Gives `path` to a new file with the same content. The caller fsyncs the directory.
pub(crate) fn replace_by_copy(fs: &dyn Fs, path: &Path, temporary: &Path) -> io::Result<()> {
    let replaced = copy(fs, path, temporary).and_then(|()| fs.rename(temporary, path));
    replaced.inspect_err(|_| _ = fs.remove(temporary))
}

fn copy(fs: &dyn Fs, from: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (fs.open_read(from)?, fs.create(to)?);
    let len = from.len()?;
    // A segment stays sparse. A control file keeps its blocks, so that it can be written on a full disk.
    let mut ranges = data_ranges(&*from, len.min(DENSE_LEN)..len)?;
    ranges.push(0..len.min(DENSE_LEN));
    copy_ranges(&*from, &*to, &ranges)
}
