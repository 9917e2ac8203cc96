//! Moves a data directory out of the reach of the broker that this one has fenced (format rule F-2).

use std::io;
use std::path::Path;

use crate::alert::Alert;
use crate::broker::topic::context::{CLUSTER, parse_partition_dir};
use crate::broker::topic::data_dir::{TOPICS, list};
use crate::broker::topic::metadata::{META, META_NEW};
use crate::common::error::{Error, Result};
use crate::common::types::TopicId;
use crate::platform::fs::Fs;
use crate::storage::control_file::Owner;
use crate::storage::takeover::{detach, replace_by_copy};

/// Replaces the files in `dir` that the fenced broker may still write by copies. A full disk must still open, so a failure only
/// yields an alert.
pub(crate) fn detach_files(fs: &dyn Fs, dir: &Path) -> Option<Alert> {
    let topics = dir.join(TOPICS);
    let mut outcome = detach_meta(fs, dir);
    // The metadata log of a cluster node.
    outcome = outcome.and(detach(fs, &dir.join(CLUSTER).join("log"), Owner { topic: TopicId(0), partition: 0 }));
    match list(fs, &topics) {
        Ok(names) => {
            for name in names.iter().flatten() {
                outcome = outcome
                    .and(parse_partition_dir(name).map_or(Ok(()), |owner| detach(fs, &topics.join(name), owner)));
            }
        }
        Err(error) => outcome = Err(error),
    }
    let risk = "if the previous broker is only paused, kill it, because its last write could overwrite a record";
    outcome.err().map(|error| Alert::StorageWarning { path: dir.into(), reason: format!("{error}; {risk}") })
}

fn detach_meta(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let (path, temporary) = (dir.join(META), dir.join(META_NEW));
    let _ = fs.remove(&temporary);
    match replace_by_copy(fs, &path, &temporary).and_then(|()| fs.sync_dir(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("copy", &path, error)),
        _ => Ok(()),
    }
}
