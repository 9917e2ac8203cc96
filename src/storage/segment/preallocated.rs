//! A segment file that is created and allocated before it is needed, so that a roll does not wait for the disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::platform::fs::File;
use crate::platform::fs::cache::FileCache;
use crate::storage::file_name::FileName;
use crate::storage::frame::HEAD_LEN;
use crate::storage::segment::FIRST_FRAME;

/// A preallocated segment file. It has its final size and at least its first blocks, but is not yet part of the log.
#[derive(Debug)]
pub(crate) struct PreallocatedSegment {
    pub(super) path: PathBuf,
    /// The open file, or `None` while the segment waits for a roll.
    file: Option<Arc<dyn File>>,
    bytes: u64,
    pub(super) allocated: u64,
}

impl PreallocatedSegment {
    /// Creates or reuses the preallocated segment file `spare-<number>.log` in `dir`, sets its size to `bytes`, and
    /// allocates blocks for the first `allocate` bytes.
    pub(crate) fn make(cache: &FileCache, dir: &Path, number: u64, bytes: u64, allocate: u64) -> io::Result<Self> {
        let path = FileName::Preallocated(number).path(dir);
        let file = cache.with_descriptor(|fs| match fs.create(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs.open(&path),
            created => created,
        })?;
        if file.len()? != bytes {
            file.set_len(bytes)?;
        }
        let allocate = allocate.clamp(FIRST_FRAME + HEAD_LEN, bytes);
        file.preallocate(0..allocate)?;
        Ok(Self { path, file: Some(file), bytes, allocated: allocate })
    }

    /// Returns the open file, reopening it if it was [closed](Self::closed).
    pub(crate) fn open(&mut self, cache: &FileCache) -> io::Result<Arc<dyn File>> {
        let file = self.file.take().map_or_else(|| cache.with_descriptor(|fs| fs.open(&self.path)), Ok)?;
        Ok(Arc::clone(self.file.insert(file)))
    }

    /// Closes the file, so that it holds no descriptor while it waits.
    pub(crate) fn closed(self) -> Self {
        Self { file: None, ..self }
    }

    /// Returns the file size in bytes, which is also the size of the future segment.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the file's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

pub(super) fn parent(path: &Path) -> &Path {
    path.parent().expect("a segment path has a parent directory")
}
