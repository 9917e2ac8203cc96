//! The directory to which a backup is written. It has the file `backup-unfinished` until the backup is durable (F-4).

use std::io;
use std::path::{Path, PathBuf};

use crate::broker::partition::producer_state::ids::{NEXT_ID_MARKER, PRODUCERS};
use crate::broker::topic::data_dir::{self, BACKUP_UNFINISHED, LOCK, TOPICS};
use crate::broker::topic::leader_epoch::EPOCH_MARKER;
use crate::broker::topic::metadata::{INITIALIZED, META};
use crate::common::error::{Error, Result};
use crate::platform::fs::Fs;
use crate::storage::activity::layout::ACTIVITY;

/// The name prefix of the empty files that show that a directory is a backup, or was restored from one (F-78).
pub(crate) const TIMELINE_MARKER: &str = "timeline-";
/// The marker that a backup gets.
pub(crate) const NEW_TIMELINE: &str = "timeline-new";

/// The target directory of a backup.
pub(crate) struct Target<'a> {
    fs: &'a dyn Fs,
    /// The absolute path, without symbolic links.
    pub(crate) dir: PathBuf,
}

impl<'a> Target<'a> {
    pub(crate) fn resolve(fs: &'a dyn Fs, dir: &Path) -> Result<Self> {
        Ok(Self { fs, dir: fs.resolve(dir).map_err(|e| Error::io("resolve", dir, e))? })
    }

    /// Fails if the target is inside the data directory `source`, which is on the file system `from`.
    pub(crate) fn check_outside(&self, from: &dyn Fs, source: &Path) -> Result<()> {
        let source = from.resolve(source).map_err(|e| Error::io("resolve", source, e))?;
        if !self.dir.starts_with(&source) {
            return Ok(());
        }
        Err(Error::InvalidConfig {
            setting: "backup directory",
            value: self.dir.display().to_string(),
            limit: format!("it must be outside the data directory {}", source.display()),
        })
    }

    /// Creates the directory, which must be empty if it exists, and marks it as unfinished while `write` runs. `write` must
    /// fsync its files. If it fails, they are removed.
    pub(crate) fn fill<R>(&self, write: impl FnOnce() -> Result<R>) -> Result<R> {
        let (Self { fs, dir }, marker) = (self, self.dir.join(BACKUP_UNFINISHED));
        let sync = || fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e));
        self.check_empty("")?;
        fs.create_dir(dir).map_err(|e| Error::io("create", dir, e))?;
        // Of two backups into one directory, only one can create the marker.
        fs.create(&marker).map_err(|e| Error::io("create", &marker, e))?;
        self.check_empty(BACKUP_UNFINISHED).inspect_err(|_| _ = fs.remove(&marker))?;
        // The files are private even in a directory that cannot be closed.
        let _ = fs.restrict_access(dir, |name| name == BACKUP_UNFINISHED);

        let written = data_dir::sync_names(*fs, dir).and_then(|()| write());
        let timeline = dir.join(NEW_TIMELINE);
        let finish = || fs.create(&timeline).map_err(|e| Error::io("create", &timeline, e)).and_then(|_| sync());
        let written = written.and_then(|written| finish().map(|()| written)).inspect_err(|_| _ = self.discard())?;
        fs.remove(&marker).map_err(|e| Error::io("remove", &marker, e))?;
        sync().map(|()| written)
    }

    fn check_empty(&self, except: &str) -> Result<()> {
        let names = match self.fs.list(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            listed => listed.map_err(|e| Error::io("back up into", &self.dir, e))?,
        };
        let Some(name) = names.iter().find(|name| *name != except && !data_dir::is_system_name(name)) else {
            return Ok(());
        };
        let reason = format!("it is not empty (it contains {name:?}); choose a new or empty directory");
        Err(Error::io("back up into", &self.dir, io::Error::new(io::ErrorKind::DirectoryNotEmpty, reason)))
    }

    /// Removes the files of a failed backup. The marker is removed last, so it remains if the cleanup fails.
    fn discard(&self) -> io::Result<()> {
        for name in self.fs.list(&self.dir)? {
            match &*name {
                TOPICS => self.fs.remove_dir(&self.dir.join(name))?,
                _ if is_written_by_backup(&name) => self.fs.remove(&self.dir.join(name))?,
                _ => {}
            }
        }
        self.fs.sync_dir(&self.dir)?;
        self.fs.remove(&self.dir.join(BACKUP_UNFINISHED))
    }
}

/// Returns whether a backup creates a file called `name`, itself or through the broker that writes a cluster's backup.
fn is_written_by_backup(name: &str) -> bool {
    // A file that is being replaced has a temporary name.
    let name = name.strip_suffix(".new").unwrap_or(name);
    [LOCK, META, INITIALIZED, PRODUCERS, ACTIVITY].contains(&name)
        || [NEXT_ID_MARKER, EPOCH_MARKER, TIMELINE_MARKER].iter().any(|prefix| name.starts_with(prefix))
}
