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

/// A file that is to become a segment: sized, with blocks for a beginning at least, not yet part of the log.
#[derive(Debug)]
pub(crate) struct Spare {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn File>,
    pub(super) map: Arc<Map>,
    pub(super) allocated: u64,
}

impl Spare {
    /// Writes the header of the segment that it is to become.
    pub(crate) fn label(&self, header: &Header) -> io::Result<()> {
        self.file.write_at(&header.encode(), 0)
    }

    /// Makes the file `spare-number.log`, or takes the one that is there, of `bytes` bytes, of which the first
    /// `allocate` get blocks.
    pub(crate) fn make(fs: &dyn Fs, dir: &Path, number: u64, bytes: u64, allocate: u64) -> io::Result<Self> {
        let path = FileName::Spare(number).path(dir);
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

    /// The size of the file, and of the segment that it can become.
    pub(crate) fn bytes(&self) -> u64 {
        self.map.len()
    }

    /// The file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Gives the whole file blocks, so that no append meets a full disk.
    pub(crate) fn fill_up(&mut self) -> io::Result<()> {
        let len = self.map.len();
        self.file.allocate(self.allocated..len.max(self.allocated))?;
        self.allocated = len;
        Ok(())
    }

    /// Has every block written once, so that a later sync has no metadata to carry. It costs the disk as much as the
    /// data will: worth it where every append waits for a sync, not where they stream.
    pub(crate) fn warm(&self, fs: &dyn Fs) -> io::Result<()> {
        if self.file.mapped_write_unit().is_some() {
            warm(&*self.file, &self.map, 0..self.map.len())?;
        }
        // The directory too: a name that is durable early makes the first sync of the segment a plain one.
        fs.sync_dir(parent(&self.path))
    }
}

/// Touches every page of a range and syncs it, step by step. The pages are let go before the sync: they stay in the
/// page cache, dirty, and the sync finds none mapped. A mapped page costs it a write protection, with an interrupt to
/// every other core, and the next store a fault.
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
    path.parent().expect("a segment lies in a directory")
}
