//! Tells whether a broker should recover a data directory before it is read.

use std::path::Path;
use std::sync::Arc;

use crate::broker::topic::data_dir::TOPICS;
use crate::broker::topic::metadata::MetadataStore;
use crate::clients::inspect::Directory;
use crate::common::error::Result;
use crate::common::sorted::SortedSet;
use crate::common::types::{TopicName, TopicPartition};
use crate::platform::fs::Disk;
use crate::platform::fs::adapter::for_reading;
use crate::storage::control_file::Owner;
use crate::storage::file_name::{FileName, partition_dir};
use crate::storage::recovery::restored_segments;
use crate::storage::verdict::Shutdown;
use crate::storage::view::{Absence, Opened, PartitionDir, PartitionView};

impl Directory {
    /// Returns those of `topics` in which recovery may restore, remove or miss records (F-17, steps 5 and 6): a
    /// partition was open when the machine went down, has failed, or lacks its control file, its last fsynced records or the
    /// header of their segment, or has restored segments that recovery ignores. After a crash of only the broker's process,
    /// the files are complete. Reads no records, and takes no lock.
    ///
    /// # Errors
    /// Those of [`open`](Self::open).
    #[doc(hidden)]
    pub fn unrecovered_topics(dir: &Path, topics: &[TopicName]) -> Result<Vec<TopicName>> {
        let fs = for_reading(Arc::new(Disk));
        let wanted: SortedSet<_> = topics.iter().collect();
        let mut unrecovered = Vec::new();
        let parent = dir.join(TOPICS);
        for (name, entry) in MetadataStore::open(Arc::clone(&fs), dir.into())?.topics() {
            if !wanted.contains(&name) {
                continue;
            }
            for partition in 0..entry.config.partitions {
                let owner = Owner { topic: entry.id, partition };
                let path = partition_dir(&parent, entry.id, partition);
                let full_name = TopicPartition { topic: name.clone(), partition };
                if !is_complete(PartitionDir { fs: &*fs, path: &path, owner, name: &full_name })? {
                    unrecovered.push(name);
                    break;
                }
            }
        }
        Ok(unrecovered)
    }
}

/// Returns whether the files of the partition in `dir` are all that recovery would leave.
fn is_complete(dir: PartitionDir<'_>) -> Result<bool> {
    let view = PartitionView::open(dir)?;
    let (Some(control), Shutdown::Clean | Shutdown::SameBoot) = (view.control, view.bounds.shutdown) else {
        return Ok(false);
    };
    let base = view.bounds.point.segment;
    let is_intact = match view.open_segment(base, FileName::Segment(base).path(dir.path))? {
        Opened::Segment(segment) => segment.as_truncated().is_none(),
        Opened::Invalid(_) => false,
        Opened::Missing => !matches!(view.explain_absence(base, None)?, Absence::Corrupt(_)),
    };
    let has_restored = (view.losses.end() > 0 || view.losses.is_released_mark(control.log_start))
        && !restored_segments(&view, dir.path, &Vec::from_iter(view.segments()?.keys().copied()))?.is_empty();
    Ok(is_intact && !has_restored)
}
