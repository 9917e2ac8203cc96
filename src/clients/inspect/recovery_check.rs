//! Tells whether a broker should recover a data directory before it is read.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use crate::broker::topic::data_dir::{TOPICS, segments};
use crate::broker::topic::metadata::MetadataStore;
use crate::clients::inspect::Directory;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::platform::fs::{Disk, Fs};
use crate::storage::control_file::{Control, Owner, ShutdownState};
use crate::storage::file_name::{FileName, partition_dir};
use crate::storage::losses::Losses;
use crate::storage::recovery::count_restored;
use crate::storage::segment::header::Header;

impl Directory {
    /// Returns those of `topics` in which recovery may restore, remove or miss records (F-17, steps 5 and 6): a
    /// partition was open when the machine went down, has failed, or lacks its control file, its last fsynced records or the
    /// header of their segment, or has restored segments that recovery ignores. After a crash of only the broker's process,
    /// the files are complete. Reads no records, and takes no lock.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`], [`Error::UnsupportedVersion`], [`Error::Io`].
    #[doc(hidden)]
    pub fn unrecovered_topics(dir: &Path, topics: &[TopicName]) -> Result<Vec<TopicName>> {
        let fs: Arc<dyn Fs> = Arc::new(Disk);
        let boot_id = fs.boot_id().map_err(|e| Error::io("read the boot ID for", dir, e))?;
        let wanted: BTreeSet<_> = topics.iter().collect();
        let (mut unrecovered, parent) = (Vec::new(), dir.join(TOPICS));
        for (name, entry) in MetadataStore::open(Arc::clone(&fs), dir.into())?.topics() {
            if !wanted.contains(&name) {
                continue;
            }
            for partition in 0..entry.config.partitions {
                let owner = Owner { topic: entry.id, partition };
                if !is_complete(&*fs, &partition_dir(&parent, entry.id, partition), owner, boot_id)? {
                    unrecovered.push(name);
                    break;
                }
            }
        }
        Ok(unrecovered)
    }
}

/// Returns whether the files of the partition in `dir` are all that recovery would leave.
fn is_complete(fs: &dyn Fs, dir: &Path, owner: Owner, boot_id: u128) -> Result<bool> {
    let Some(control) = Control::read(fs, dir, owner)? else { return Ok(false) };
    let is_current = match control.left {
        ShutdownState::Clean => true,
        ShutdownState::Open => control.boot_id == boot_id,
        ShutdownState::Fenced => false,
    };
    let point = control.recovery_point;
    let is_empty = point.offset <= point.segment.max(control.log_start);
    let is_intact = fs.open_read(&FileName::Segment(point.segment).path(dir)).map_or(is_empty, |file| {
        matches!(Header::read(&*file, point.segment, owner), Ok(Ok(_)))
            && (is_empty || file.len().is_ok_and(|len| len >= point.position))
    });
    let losses = Losses::read(fs, dir, owner)?;
    let has_restored = losses.is_released_mark(control.log_start)
        && count_restored(&control, &losses, &Vec::from_iter(segments(fs, dir, owner)?.into_keys())) > 0;
    Ok(is_current && is_intact && !has_restored)
}
