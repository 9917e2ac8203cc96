//! The empty files `pipeline-paused-NAME` in the data directory, by which a pause outlasts a restart of `serve`.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use headwater::fs::{Disk, Fs};

use crate::exit::Failure;

fn path(dir: &Path, pipeline: &str) -> PathBuf {
    dir.join(format!("pipeline-paused-{pipeline}"))
}

pub(crate) fn is_paused(dir: &Path, pipeline: &str) -> bool {
    path(dir, pipeline).exists()
}

/// Creates or deletes a pipeline's file, durably.
pub(crate) fn set_paused(dir: &Path, pipeline: &str, is_paused: bool) -> Result<(), Failure> {
    let path = path(dir, pipeline);
    let changed = match if is_paused { Disk.create(&path).map(drop) } else { fs::remove_file(&path) } {
        Err(error) if error.kind() == ErrorKind::NotFound && !is_paused => Ok(()),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Disk.sync_dir(dir),
        changed => changed.and_then(|()| Disk.sync_dir(dir)),
    };
    changed.map_err(|error| Failure::file(path.display(), &error))
}
