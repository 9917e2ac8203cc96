//! What the cursors of one data directory, and those of one partition, share.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::BatchError;
use crate::broker::topic::data_dir::TOPICS;
use crate::broker::topic::metadata::MetadataStore;
use crate::clients::follower::cursor::fetched::Fetched;
use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicPartition};
use crate::log::read_ahead::ReadAheadJob;
use crate::platform::fs::Fs;
use crate::platform::sync::plain::Mutex;
use crate::platform::worker::Worker;
use crate::storage::control_file::{Control, Owner};
use crate::storage::file_name::{FileName, partition_dir};
use crate::storage::index::Index;
use crate::storage::losses::LostTail;
use crate::storage::shared_log::reader::PartitionEntries;
use crate::storage::shared_log::view::WalView;
use crate::storage::view::{PartitionDir, SegmentKey};

/// The state that all cursors of one data directory share.
#[derive(Debug)]
pub(crate) struct DataFiles {
    pub(super) fs: Arc<dyn Fs>,
    root: PathBuf,
    /// `None` until the shared log is first read. The lock is not held during I/O.
    wal: Mutex<Option<SharedLog>>,
    /// `None` until a partition is found that no broker has recovered after a power loss.
    lost_tails: Mutex<Option<Arc<LostTails>>>,
    pub(super) read_ahead: Worker<ReadAheadJob>,
}

/// What the shared write-ahead log held when it was read.
///
/// A running broker appends to a segment before it writes the shared log. Only a power loss leaves records in the shared
/// log alone, and a follower does not survive that, so reading it once is enough.
#[derive(Debug)]
struct SharedLog {
    /// The end offset of each partition whose segments are not yet known to have all of its entries.
    ends: SortedMap<(TopicId, PartitionId), Offset>,
    /// The partitions whose segments lack entries.
    incomplete: SortedSet<(TopicId, PartitionId)>,
    /// The entries, once a partition needs them. They keep the files of the shared log open.
    view: Option<Arc<WalView>>,
}

/// What the shared log may have lost of the records that it took in one run of a broker.
#[derive(Debug)]
struct LostTails {
    run: Option<u64>,
    of_partitions: SortedMap<(TopicId, PartitionId), Option<LostTail>>,
    /// The answer for a partition that has no valid entry.
    of_others: Option<LostTail>,
}

impl DataFiles {
    pub(crate) fn new(fs: Arc<dyn Fs>, root: &Path) -> Arc<Self> {
        let read_ahead = Worker::new("headwater-read", ReadAheadJob::run);
        Arc::new(Self { fs, root: root.into(), wal: Mutex::new(None), lost_tails: Mutex::new(None), read_ahead })
    }

    /// Returns the shared log if it has records of a partition that its segments lack. `has_records_to` returns whether
    /// the segments have all records below an offset.
    pub(super) fn wal_for(
        &self,
        owner: Owner,
        has_records_to: impl FnOnce(Offset) -> Result<bool>,
    ) -> Result<Option<Arc<WalView>>> {
        let key = (owner.topic, owner.partition);
        let known = self.wal.lock().as_ref().map(|wal| (wal.ends.get(&key).copied(), wal.view.clone()));
        let (end, view) = match known {
            Some(known) => known,
            None => {
                let view = WalView::open(&*self.fs, &self.root)?;
                let ends = view.end_offsets();
                let end = ends.get(&key).copied();
                *self.wal.lock() = Some(SharedLog { ends, incomplete: SortedSet::new(), view: None });
                (end, Some(Arc::new(view)))
            }
        };
        let Some(end) = end else { return Ok(None) };
        if has_records_to(end)? {
            if let Some(wal) = &mut *self.wal.lock() {
                wal.ends.remove(&key);
                // A broker has replayed the entries, and will delete the files.
                if wal.incomplete.remove(&key) {
                    wal.view = None;
                }
            }
            return Ok(None);
        }
        let view = view.map_or_else(|| WalView::open(&*self.fs, &self.root).map(Arc::new), Ok)?;
        if let Some(wal) = &mut *self.wal.lock() {
            wal.incomplete.insert(key);
            wal.view = Some(Arc::clone(&view));
        }
        Ok(Some(view))
    }

    /// Returns the evidence that the shared log has lost records of the partition with this `control` state.
    pub(super) fn lost_tail(&self, owner: Owner, control: &Control) -> Result<Option<LostTail>> {
        let read = || -> Result<LostTails> {
            let wal = WalView::open(&*self.fs, &self.root)?;
            let of =
                |(topic, partition)| ((topic, partition), wal.partition(Owner { topic, partition }).lost_tail(control));
            let of_others = PartitionEntries { entries: Vec::new(), ..wal.partition(owner) }.lost_tail(control);
            let of_partitions = wal.end_offsets().into_keys().map(of).collect();
            Ok(LostTails { run: control.shared_log_run, of_partitions, of_others })
        };
        let known = self.lost_tails.lock().clone().filter(|known| known.run == control.shared_log_run);
        let mut tails = known.clone().map_or_else(|| read().map(Arc::new), Ok)?;
        // A scan that a running broker has overtaken finds damage that is not there.
        if known.is_none() && tails.of_others.is_some() {
            tails = Arc::new(read()?);
        }
        *self.lost_tails.lock() = Some(Arc::clone(&tails));
        Ok(tails.of_partitions.get(&(owner.topic, owner.partition)).unwrap_or(&tails.of_others).clone())
    }

    /// Makes the next scan read the shared log again, because the files may have been restored from a copy.
    pub(super) fn forget_wal(&self) {
        *self.wal.lock() = None;
        *self.lost_tails.lock() = None;
    }

    /// Returns whether the directory belongs to a cluster node.
    pub(super) fn is_node(&self) -> bool {
        self.fs.list(&self.root).is_ok_and(|names| names.iter().any(|name| name == "cluster"))
    }
}

/// The place at which a batch was seen. A scan starts there only if the batch is still in that place.
#[derive(Clone, Copy, Debug)]
pub(super) struct Anchor {
    pub(super) segment: SegmentKey,
    pub(super) position: u64,
    pub(super) offset: Offset,
}

/// The files of one partition. It keeps none of them open, and remembers only hints, which are checked before use.
#[derive(Debug)]
pub(crate) struct PartitionFiles {
    pub(super) data: Arc<DataFiles>,
    name: TopicPartition,
    pub(super) owner: Owner,
    dir: PathBuf,
    /// The last batch that a search for the end of the log has found.
    pub(super) last_batch: Mutex<Option<Anchor>>,
    /// The index of the segment that was searched last. A scan takes it out while it uses it.
    pub(super) index: Mutex<Option<(SegmentKey, Index)>>,
}

impl PartitionFiles {
    pub(crate) fn new(data: &Arc<DataFiles>, name: TopicPartition, topic: TopicId) -> Arc<Self> {
        let owner = Owner { topic, partition: name.partition };
        let dir = partition_dir(&data.root.join(TOPICS), topic, name.partition);
        let last_batch = Mutex::new(None);
        let index = Mutex::new(None);
        Arc::new(Self { data: Arc::clone(data), name, owner, dir, last_batch, index })
    }

    pub(crate) fn name(&self) -> &TopicPartition {
        &self.name
    }

    pub(crate) fn topic_id(&self) -> TopicId {
        self.owner.topic
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn partition_dir(&self) -> PartitionDir<'_> {
        PartitionDir { fs: &*self.data.fs, path: &self.dir, owner: self.owner, name: &self.name }
    }

    /// Returns the error for an intact batch whose records cannot be decoded.
    pub(crate) fn unreadable(&self, fetched: &Fetched, error: BatchError) -> Error {
        let Range { start, end } = fetched.offsets;
        match error {
            BatchError::Compressed(_) => {
                Error::Unsupported { what: format!("offsets {start} to {end} of {}: {error}", self.name) }
            }
            _ => Error::Damaged(Arc::new(Corruption {
                partition: self.name.clone(),
                path: self.segment_path(fetched.body.segment),
                position: fetched.body.bytes.start,
                from: start,
                to: end,
                reason: error.reason(),
            })),
        }
    }

    /// Fails with [`Error::TopicDeleted`] if the list of topics no longer has this one.
    pub(super) fn check_listed(&self) -> Result<()> {
        let meta = MetadataStore::open(Arc::clone(&self.data.fs), self.data.root.clone());
        match meta.is_ok_and(|meta| meta.has_file() && !meta.partition_counts().contains_key(&self.owner.topic)) {
            true => Err(Error::TopicDeleted { topic: self.name.topic.to_string() }),
            false => Ok(()),
        }
    }

    pub(super) fn segment_path(&self, base: Offset) -> PathBuf {
        FileName::Segment(base).path(&self.dir)
    }

    pub(crate) fn out_of_range(&self, offset: Offset, log: Range<Offset>) -> Error {
        Error::OffsetOutOfRange { partition: self.name.clone(), offset, first: log.start, end: log.end }
    }
}
