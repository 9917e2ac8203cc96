//! The empty files `pipeline-paused-NAME` in the data directory, by which a pause outlasts a restart of `serve`.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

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
    let changed = match if is_paused { File::create(&path).map(drop) } else { fs::remove_file(&path) } {
        Err(error) if error.kind() == ErrorKind::NotFound && !is_paused => Ok(()),
        Ok(()) if cfg!(unix) => File::open(dir).and_then(|dir| dir.sync_all()),
        changed => changed,
    };
    changed.map_err(|error| Failure::file(path.display(), &error))
}
