//! The quarantine directory, which keeps copies of corrupt files for an operator to inspect.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::TopicPartition;
use crate::platform::fs::{File, Fs};
use crate::platform::sync::plain::Mutex;
use crate::storage::file_copy::copy_ranges;
use crate::storage::scanner::data_ranges;
use crate::storage::segment::FIRST_FRAME;

/// Copies one partition's files into the quarantine directory.
#[derive(Debug)]
pub(crate) struct Quarantine {
    dir: PathBuf,
    partition: TopicPartition,
    /// The names of the corrupt files that have already been copied to the quarantine directory. The mutex protects
    /// only this field.
    copied: Mutex<SortedSet<OsString>>,
}

impl Quarantine {
    pub(crate) fn new(dir: PathBuf, partition: TopicPartition) -> Self {
        Self { dir, partition, copied: Mutex::default() }
    }

    /// Copies a file into the quarantine at most once, prefixing its name with the partition's name. Errors are
    /// ignored: a failed copy is retried when the corruption is next encountered, and a missing file gets no copy.
    pub(crate) fn save_copy(&self, fs: &dyn Fs, path: &Path) {
        let Some(name) = path.file_name() else { return };
        if self.copied.lock().contains(name) {
            return;
        }
        // A copy from an earlier run is kept, because it was made closer to the time of the corruption.
        if self.copy(fs, path, &name.to_string_lossy(), 0).is_ok() {
            self.copied.lock().insert(name.to_owned());
        }
    }

    /// Moves the files of `dir` for whose name `is_meant` returns `true` into the quarantine directory.
    ///
    /// # Errors
    /// [`Error::Io`]. A file is removed only after it has been copied completely.
    pub(crate) fn move_files(&self, fs: &dyn Fs, dir: &Path, is_meant: impl Fn(&str) -> bool) -> Result<()> {
        let names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
        for name in names.iter().filter(|name| is_meant(name)) {
            let path = dir.join(name);
            self.copy_with_unique_name(fs, &path, name, 0)
                .map_err(|e| Error::io("copy into the quarantine", &path, e))?;
            fs.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
        }
        fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e))
    }

    /// Durably copies the header of the segment file `path`, and its bytes from byte `position` on, to the quarantine
    /// directory. Returns the copy's path.
    pub(crate) fn save_tail(&self, fs: &dyn Fs, path: &Path, position: u64) -> io::Result<PathBuf> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        self.copy_with_unique_name(fs, path, &format!("{name}.cut"), position)
    }

    /// Copies the first page of the file `path`, and its bytes from byte `position` on, to the quarantine directory,
    /// and returns the copy's path. The copy is named `<partition>-<name>`, with a random suffix if that name is taken.
    fn copy_with_unique_name(&self, fs: &dyn Fs, path: &Path, name: &str, position: u64) -> io::Result<PathBuf> {
        let mut free = name.to_owned();
        loop {
            if let Some(copy) = self.copy(fs, path, &free, position)? {
                return Ok(copy);
            }
            free = format!("{name}.{:x}", fs.random());
        }
    }

    /// Copies the first page of the file `path`, and its bytes from byte `position` on, to `<partition>-<name>` in the
    /// quarantine directory. Returns the copy's path, or `None` if that file already exists.
    fn copy(&self, fs: &dyn Fs, path: &Path, name: &str, position: u64) -> io::Result<Option<PathBuf>> {
        let from = fs.open_read(path)?;
        let copy = self.dir.join(format!("{}-{name}", self.partition));
        fs.create_dir(&self.dir)?;
        let to = match fs.create(&copy) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(None),
            created => created?,
        };
        // Remove a partial copy, which would be mistaken for a complete one.
        copy_sparse(&*from, &*to, position).inspect_err(|_| _ = fs.remove(&copy))?;
        fs.sync_dir(&self.dir)?;
        self.dir.parent().map_or(Ok(()), |context| fs.sync_dir(context)).map(|()| Some(copy))
    }
}

/// Copies the first page of `from` and its bytes from `position` onwards into a sparse file of the same length, and
/// fsyncs it.
fn copy_sparse(from: &dyn File, to: &dyn File, position: u64) -> io::Result<()> {
    let mut ranges = data_ranges(from, 0..FIRST_FRAME)?;
    ranges.extend(data_ranges(from, position.max(FIRST_FRAME)..from.len()?)?);
    copy_ranges(from, to, &ranges)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::TopicName;
    use crate::platform::fs::Simulated;

    #[test]
    fn file_is_removed_only_after_it_is_copied() {
        let disk = Simulated::memory();
        let dir = Path::new("/orders");
        let partition = TopicPartition { topic: TopicName::new("orders").expect("a name"), partition: 0 };
        let quarantine = Quarantine::new("/quarantine".into(), partition);
        disk.create_dir(dir).expect("made");
        for bytes in [b"old", b"new"] {
            disk.create(&dir.join("0.log")).and_then(|file| file.write_at(bytes, 0)).expect("written");
            disk.set_capacity(0);
            quarantine.move_files(&disk, dir, |_| true).expect_err("there is no room");
            disk.set_capacity(u64::MAX);
            quarantine.move_files(&disk, dir, |_| true).expect("taken out");
        }
        let kept: Vec<_> = disk.files().iter().map(|path| disk.read_file(path).expect("there")).collect();
        assert_eq!(kept, [b"old", b"new"]);
    }
}
