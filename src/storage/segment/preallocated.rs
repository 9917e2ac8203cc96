//! A segment file that is created and allocated before it is needed, so that a roll does not wait for the disk.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::platform::fs::{File, Fs};
use crate::storage::file_name::FileName;
use crate::storage::frame::HEAD_LEN;
use crate::storage::mmap::Map;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::Header;

/// A preallocated segment file. It has its final size and at least its first blocks, but is not yet part of the log.
#[derive(Debug)]
pub(crate) struct PreallocatedSegment {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) map: Arc<Map>,
    pub(super) allocated: u64,
}

impl PreallocatedSegment {
    /// Writes the segment header to the file.
    pub(crate) fn write_header(&self, header: &Header) -> io::Result<()> {
        self.file.write_at(&header.encode(), 0)
    }

    /// Creates or reuses the preallocated segment file `spare-<number>.log` in `dir`, sets its size to `bytes`, and
    /// allocates blocks for the first `allocate` bytes.
    pub(crate) fn make(fs: &dyn Fs, dir: &Path, number: u64, bytes: u64, allocate: u64) -> io::Result<Self> {
        let path = FileName::Preallocated(number).path(dir);
        let file = match fs.create(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs.open(&path)?,
            created => created?,
        };
        if file.len()? != bytes {
            file.set_len(bytes)?;
        }
        let allocate = allocate.clamp(FIRST_FRAME + HEAD_LEN, bytes);
        file.allocate(0..allocate)?;
        let map = Arc::new(Map::new(file.map(bytes as usize)?, 0));
        Ok(Self { path, file, map, allocated: allocate })
    }

    /// Returns the file size in bytes, which is also the size of the future segment.
    pub(crate) fn bytes(&self) -> u64 {
        self.map.len()
    }

    /// Returns the file's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Allocates blocks for the whole file, so that no append to it can fail on a full disk.
    pub(crate) fn allocate_all(&mut self) -> io::Result<()> {
        let len = self.map.len();
        self.file.allocate(self.allocated..len.max(self.allocated))?;
        self.allocated = len;
        Ok(())
    }

    /// Writes every block once, so that later fsyncs need no file system metadata update.
    ///
    /// This doubles the disk writes. It pays off when every append waits for an fsync, but not for streaming appends.
    pub(crate) fn warm(&self, fs: &dyn Fs) -> io::Result<()> {
        if self.file.mapped_write_unit().is_some() {
            warm(&*self.file, &self.map, 0..self.map.len())?;
        }
        // Also fsync the directory now, which makes the segment's first fsync cheaper.
        fs.sync_dir(parent(&self.path))
    }
}

/// Dirties every page of a range and fsyncs it, in steps.
///
/// The pages are unmapped before each fsync and stay dirty in the page cache. For a mapped page, the fsync would have
/// to write-protect it, which interrupts every other core, and the next store would cause a page fault.
pub(super) fn warm(file: &dyn File, map: &Map, range: Range<u64>) -> io::Result<()> {
    const STEP: u64 = 4 << 20;
    let mut start = range.start;
    while start < range.end {
        let end = (start + STEP).min(range.end);
        map.populate(start..end);
        map.release(start..end);
        file.sync_data()?;
        start = end;
    }
    Ok(())
}

pub(super) fn parent(path: &Path) -> &Path {
    path.parent().expect("a segment path has a parent directory")
}
