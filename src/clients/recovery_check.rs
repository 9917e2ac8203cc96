//! Tells whether a broker should recover a data directory before it is read.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use crate::broker::topic::data_dir::TOPICS;
use crate::broker::topic::metadata::MetadataStore;
use crate::clients::inspect::Directory;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::platform::fs::{Disk, Fs};
use crate::storage::control_file::{Control, Owner, ShutdownState};
use crate::storage::file_name::partition_dir;

impl Directory {
    /// Returns those of `topics` in which recovery may restore or remove records (F-17, step 5): a partition was open
    /// when the machine went down, has failed, or has no control file. After a crash of only the broker's process, the
    /// files are complete. Reads only `meta` and control files, and takes no lock.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`], [`Error::UnsupportedVersion`], [`Error::Io`].
    #[doc(hidden)]
    pub fn unrecovered_topics(dir: &Path, topics: &[TopicName]) -> Result<Vec<TopicName>> {
        let fs: Arc<dyn Fs> = Arc::new(Disk);
        let boot_id = fs.boot_id().map_err(|e| Error::io("read the boot ID for", dir, e))?;
        let is_complete = |control: Control| match control.left {
            ShutdownState::Clean => true,
            ShutdownState::Open => control.boot_id == boot_id,
            ShutdownState::Fenced => false,
        };
        let wanted: BTreeSet<_> = topics.iter().collect();
        let (mut unrecovered, parent) = (Vec::new(), dir.join(TOPICS));
        for (name, entry) in MetadataStore::open(Arc::clone(&fs), dir.into())?.topics() {
            if !wanted.contains(&name) {
                continue;
            }
            for partition in 0..entry.config.partitions {
                let owner = Owner { topic: entry.id, partition };
                if !Control::read(&*fs, &partition_dir(&parent, entry.id, partition), owner)?.is_some_and(is_complete) {
                    unrecovered.push(name);
                    break;
                }
            }
        }
        Ok(unrecovered)
    }
}
