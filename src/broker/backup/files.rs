//! File operations of a backup, with errors that name the file.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::common::config::OnCorruption;
use crate::common::error::{Corruption, Error, Result};
use crate::platform::fs::Fs;
use crate::storage::shared_log::view::WalView;
use crate::storage::view::PartitionView;

/// The source and target file systems of a backup, with its corruption policy and free-space limit.
#[derive(Clone, Copy)]
pub(super) struct Files<'a> {
    pub(super) from: &'a dyn Fs,
    /// The source's shared write-ahead log. The copy gets its records in the segments, and has no shared log.
    pub(super) wal: &'a Arc<WalView>,
    pub(super) to: &'a dyn Fs,
    pub(super) on_damage: OnCorruption,
    pub(super) min_free: u64,
}

impl Files<'_> {
    /// Applies the backup's corruption policy: returns the corrupt range if it may be skipped, and an error otherwise.
    pub(super) fn skip(&self, damage: Corruption) -> Result<Corruption> {
        if self.on_damage == OnCorruption::Refuse { Err(Error::Damaged(Arc::new(damage))) } else { Ok(damage) }
    }

    /// Applies the policy like [`skip`](Self::skip), but always accepts a loss that recovery has recorded in the partition.
    pub(super) fn skip_in(&self, view: &PartitionView<'_>, damage: Corruption) -> Result<Corruption> {
        let is_recorded =
            damage.from < damage.to && view.losses.count_within(damage.from..damage.to) == damage.to - damage.from;
        if is_recorded { Ok(damage) } else { self.skip(damage) }
    }

    /// Fails if writing `needed` bytes at `path` would leave less than `min_free` bytes free on the backup's file
    /// system, which the running broker may also be using.
    pub(super) fn check_space(&self, path: &Path, needed: u64) -> Result<()> {
        let min_free = self.min_free;
        if min_free == 0 {
            return Ok(());
        }
        let free = self.to.free_space(path).map_err(|e| Error::io("query the free space of", path, e))?;
        if free >= min_free.saturating_add(needed) {
            return Ok(());
        }
        Err(Error::StorageFull { path: path.into(), free, needed, min_free, budget: None })
    }

    /// Creates the file `path` on the backup's file system, writes `bytes` to it and fsyncs it.
    pub(super) fn write(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        let write = || {
            let file = self.to.create(path)?;
            file.write_at(bytes, 0)?;
            file.sync_data()
        };
        write().map_err(|e| Error::io("write", path, e))
    }

    pub(super) fn create_dir(&self, path: &Path) -> Result<()> {
        self.to.create_dir(path).map_err(|e| Error::io("create", path, e))
    }

    pub(super) fn sync_dir(&self, path: &Path) -> Result<()> {
        self.to.sync_dir(path).map_err(|e| Error::io("sync", path, e))
    }
}

/// Reads a small file, or returns `None` if it does not exist.
pub(super) fn read_optional(fs: &dyn Fs, path: &Path) -> Result<Option<Vec<u8>>> {
    match fs.read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|e| Error::io("read", path, e)),
    }
}
