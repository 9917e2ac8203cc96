//! Moves a data directory out of the reach of the broker that this one has fenced (format rule F-2).

use std::path::Path;
use std::sync::Arc;

use crate::alert::Alert;
use crate::broker::topic::context::{CLUSTER, parse_partition_dir};
use crate::broker::topic::data_dir::{TOPICS, list};
use crate::broker::topic::metadata::{META, META_NEW, MetadataStore};
use crate::common::error::{Error, Result};
use crate::common::types::TopicId;
use crate::platform::fs::Fs;
use crate::storage::control_file::Owner;
use crate::storage::shared_log::format::Name;
use crate::storage::takeover::{detach, replace_by_copy};

/// Replaces the files in `dir` that the fenced broker may still write by copies. A full disk must still open, so a failure only
/// yields an alert.
pub(crate) fn detach_files(fs: &Arc<dyn Fs>, dir: &Path) -> Option<Alert> {
    // A directory that this release cannot read must stay as it is.
    let detached = MetadataStore::open(Arc::clone(fs), dir.into())
        .and_then(|_| detach_shared_files(&**fs, dir).and(detach_logs(&**fs, dir)));
    let risk = "if the previous broker is only paused, kill it, because its last write could overwrite a record";
    detached.err().map(|error| Alert::StorageWarning { path: dir.into(), reason: format!("{error}; {risk}") })
}

/// Replaces the list of topics and the files of the shared log.
fn detach_shared_files(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let temporary = dir.join(META_NEW);
    let _ = fs.remove(&temporary);
    let mut outcome = Ok(());
    for name in list(fs, dir)?.iter().flatten().filter(|name| *name == META || Name::parse(name).is_some()) {
        let path = dir.join(name);
        outcome = outcome.and(replace_by_copy(fs, &path, &temporary).map_err(|e| Error::io("copy", &path, e)));
    }
    outcome.and(fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e)))
}

/// Detaches the metadata log of a cluster node and every partition. One log's failure does not stop the others.
fn detach_logs(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let mut outcome = detach(fs, &dir.join(CLUSTER).join("log"), Owner { topic: TopicId(0), partition: 0 });
    let topics = dir.join(TOPICS);
    for name in list(fs, &topics)?.iter().flatten() {
        if let Some(owner) = parse_partition_dir(name) {
            outcome = outcome.and(detach(fs, &topics.join(name), owner));
        }
    }
    outcome
}
