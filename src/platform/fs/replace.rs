//! Atomic file replacement: after a crash, the file has either its old or its new content, complete.

use std::io;
use std::path::{Path, PathBuf};

use crate::common::error::{Error, Result};
use crate::platform::fs::Fs;

/// Atomically replaces the content of `path` with `bytes`: writes and fsyncs a file named `temporary` in `dir`, and
/// renames it to `path`. `dir` must be the directory of `path`.
///
/// # Errors
/// [`Error::Io`], [`Error::StorageFull`]. The file may then have the old or the new content.
pub(crate) fn replace_file(fs: &dyn Fs, dir: &Path, temporary: &str, path: &Path, bytes: &[u8]) -> Result<()> {
    let replaced = StagedFile::write(fs, dir, temporary, bytes).and_then(|staged| staged.commit(path));
    replaced.map_err(|e| Error::io("write", path, e))
}

/// A temporary file that is written and fsynced, but not yet renamed over its target. Use this instead of
/// [`replace_file`] to do work between the write and the rename, or to learn which of the two failed.
pub(crate) struct StagedFile<'a> {
    fs: &'a dyn Fs,
    dir: &'a Path,
    temporary: PathBuf,
}

impl<'a> StagedFile<'a> {
    /// Writes `bytes` to a file named `temporary` in `dir` and fsyncs it. A file of that name left by an earlier crash
    /// is removed first. No other file is changed.
    pub(crate) fn write(fs: &'a dyn Fs, dir: &'a Path, temporary: &str, bytes: &[u8]) -> io::Result<Self> {
        let temporary = dir.join(temporary);
        match fs.remove(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = fs.create(&temporary)?;
        file.write_at(bytes, 0)?;
        file.sync_data()?;
        Ok(Self { fs, dir, temporary })
    }

    /// Renames the temporary file to `path` and fsyncs the directory. If this fails, `path` may have either its old
    /// content or the new one.
    pub(crate) fn commit(self, path: &Path) -> io::Result<()> {
        self.fs.rename(&self.temporary, path)?;
        self.fs.sync_dir(self.dir)
    }
}
