//! Read-only inspection of a data directory without a broker, even if the directory is corrupt.
//!
//! This module never locks, writes or repairs anything. It works on a directory that a running broker is using, on a
//! copy, and on a directory that a broker can no longer open. Whatever the files contain, it yields only records
//! exactly as they were written, and [corruption reports](Item::Damage) that list the lost offsets. The
//! `headwater dump` and `headwater verify` commands are built on it.
//!
//! After a power loss, the newest acknowledged records may be only in the broker's shared write-ahead log. They are read
//! from there, as part of the segment to which recovery will restore them. After a failed fsync, the partition's unsynced
//! pages are evicted from the page cache and read from the disk, as in recovery.
//!
//! ```
//! use headwater::inspect::{Directory, Item};
//! use headwater::{Broker, Record};
//! use std::ops::ControlFlow;
//!
//! # fn main() -> headwater::Result<()> {
//! # let dir = tempfile::tempdir().expect("a directory");
//! # let dir = dir.path();
//! let broker = Broker::open(dir)?;
//! broker.topic("orders").create()?.producer()?.produce(Record::new(b"paid 19.90"))?;
//!
//! let directory = Directory::open(dir)?; // while the broker is running
//! for partition in directory.partitions() {
//!     let report = directory.read(&partition, |item| {
//!         match item {
//!             Item::Record(record) => assert_eq!(record.value(), b"paid 19.90"),
//!             Item::Damage(corruption) => panic!("{corruption}"),
//!         }
//!         ControlFlow::Continue(())
//!     })?;
//!     assert_eq!((report.records, report.damaged), (1, 0));
//! }
//! assert_eq!(Directory::open(dir.join("topics")).unwrap_err().kind(), "not_a_data_directory");
//! # Ok(())
//! # }
//! ```

mod recovery_check;
mod scan;

use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::broker::partition::producer_state::ids;
use crate::broker::topic::data_dir::{self, TOPICS};
use crate::broker::topic::metadata::{Entry, MetadataStore};
use crate::clients::inspect::scan::{PartitionScan, Wanted};
use crate::common::config::{PARTITIONS_MAX, TopicConfig};
use crate::common::error::{Corruption, Error, Result};
use crate::common::record::RecordView;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicName, TopicPartition};
use crate::platform::fs::adapter::for_reading;
use crate::platform::fs::{Disk, Fs};
use crate::storage::control_file::Owner;
use crate::storage::file_name::partition_dir;
use crate::storage::recovery::TornTail;
use crate::storage::shared_log::view::WalView;
use crate::storage::view::PartitionDir;

/// A read-only view of a broker's data directory and its topics.
#[derive(Debug)]
pub struct Directory {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    topics: SortedMap<TopicName, Entry>,
    wal: Arc<WalView>,
}

/// A record or a corrupt range, found while reading a partition with [`Directory::read`].
#[derive(Clone, Debug)]
pub enum Item<'a> {
    /// An intact record.
    Record(RecordView<'a>),
    /// A corrupt or missing range of the log. Reading continues after it.
    Damage(Corruption),
}

/// A summary of one partition, returned by [`Directory::read`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionReport {
    /// The partition that was read.
    pub partition: TopicPartition,
    /// The range from the log start offset to just past the last offset found.
    pub offsets: Range<Offset>,
    /// The number of records read.
    pub records: u64,
    /// The number of records that [`read_committed`](Directory::read_committed) has left out.
    pub uncommitted: u64,
    /// The number of segments read.
    pub segments: usize,
    /// The number of corrupt ranges found.
    pub damaged: u64,
    /// The incomplete write at the end of the log, if any, which recovery will truncate at the next start. It consists
    /// of batches that were being written when the broker crashed and were never acknowledged with
    /// [`Acks::Synced`](crate::Acks::Synced). A write in progress on a running broker can also appear here.
    pub torn: Option<TornTail>,
    /// The offsets of intact batches that come after the incomplete write ([`torn`](Self::torn)) in the same segment.
    /// Recovery removes these batches from the log and saves them in `quarantine/`.
    pub behind_torn: Option<Range<Offset>>,
    /// Whether the partition has had records, and its `control` file is missing or invalid. Segments may then be missing at
    /// either end without a trace. A broker opens what is there, and raises an alert.
    pub has_unknown_bounds: bool,
}

impl Directory {
    /// Opens a data directory and reads its list of topics.
    ///
    /// # Errors
    /// - [`Error::NotADataDirectory`] if `dir` is not a data directory, or its list of topics is missing or corrupt.
    /// - [`Error::UnsupportedVersion`] if a later release wrote the directory.
    /// - [`Error::Io`] if a file cannot be read.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self> {
        Self::open_on(Arc::new(Disk), dir.as_ref())
    }

    /// Opens a data directory on the file system `fs`.
    #[doc(hidden)]
    pub fn open_on(fs: Arc<dyn Fs>, dir: &Path) -> Result<Self> {
        let fs = for_reading(fs);
        data_dir::check_used(&*fs, dir)?;
        let meta = MetadataStore::open(Arc::clone(&fs), dir.into())?;
        let meta = if meta.has_file() { meta } else { data_dir::check(&fs, dir)? };
        Ok(Self {
            wal: WalView::open(&*fs, dir)?.into(),
            fs,
            dir: dir.into(),
            topics: meta.topics().into_iter().collect(),
        })
    }

    /// Opens a data directory for data recovery, even if its list of topics is missing, corrupt or outdated.
    ///
    /// A topic that has records and is not listed gets the name `unlisted-<topic id>` and default settings.
    ///
    /// # Errors
    /// Returns [`Error::NotADataDirectory`] if no broker has ever used `dir`, [`Error::UnsupportedVersion`] or
    /// [`Error::Io`].
    pub fn salvage(dir: impl AsRef<Path>) -> Result<Self> {
        let fs = for_reading(Arc::new(Disk));
        let dir = dir.as_ref();
        data_dir::check_used(&*fs, dir)?;
        let partitions = data_dir::partitions(&*fs, dir)?.unwrap_or_default();
        let meta = match MetadataStore::open(Arc::clone(&fs), dir.into()) {
            Err(Error::NotADataDirectory { .. }) => None,
            opened => Some(opened?),
        };
        let mut topics: SortedMap<_, _> = meta.iter().flat_map(MetadataStore::topics).collect();
        for Owner { topic: id, partition } in data_dir::unlisted(&fs, dir, meta.as_ref(), &partitions, false)? {
            let listed = topics.iter().find(|(_, entry)| entry.id == id).map(|(name, _)| name.clone());
            let name = listed.map_or_else(|| TopicName::new(&format!("unlisted-{id}")), Ok)?;
            let entry = topics.entry(name).or_insert_with(|| Entry { id, config: Arc::default() });
            Arc::make_mut(&mut entry.config).partitions = partition.saturating_add(1).min(PARTITIONS_MAX);
        }
        Ok(Self { wal: WalView::open(&*fs, dir)?.into(), fs, dir: dir.into(), topics })
    }

    /// Checks the data directory's metadata files (those that belong to no partition), as a broker does at startup. The
    /// files must exist, be intact and be consistent with each other.
    ///
    /// # Errors
    /// Returns the error with which a broker would fail to start: [`Error::NotADataDirectory`],
    /// [`Error::UnsupportedVersion`] or [`Error::Io`].
    pub fn check(&self) -> Result<()> {
        data_dir::check(&self.fs, &self.dir)?;
        ids::read_file(&*self.fs, &self.dir).map(drop)
    }

    /// Returns the first corrupt place in each corrupt file of the shared write-ahead log.
    ///
    /// If the machine lost power, any partition may lack acknowledged records that only the corrupt part held. Their
    /// offsets are unknown, so each [`Corruption`] has an empty offset range and the partition `__wal-0`. A broker opens
    /// such a directory, and raises [`Alert::WalCorrupt`](crate::Alert::WalCorrupt).
    ///
    /// ```
    /// # use headwater::{Broker, inspect::Directory};
    /// # let dir = tempfile::tempdir().expect("a directory");
    /// # Broker::open(dir.path())?.topic("orders").create()?;
    /// assert!(Directory::open(dir.path())?.wal_corruption().is_empty());
    /// # Ok::<(), headwater::Error>(())
    /// ```
    pub fn wal_corruption(&self) -> &[Corruption] {
        self.wal.corruption()
    }

    /// Returns the file system and the path of the directory.
    #[cfg(feature = "network")]
    pub(crate) fn location(&self) -> (&dyn Fs, &Path) {
        (&*self.fs, &self.dir)
    }

    /// Returns the topics with their settings, sorted by name. Includes the
    /// [internal](crate::TopicName::is_internal) topics.
    pub fn topics(&self) -> Vec<(TopicName, Arc<TopicConfig>)> {
        self.topics.iter().map(|(name, entry)| (name.clone(), Arc::clone(&entry.config))).collect()
    }

    /// Returns all partitions of all topics, sorted by topic and partition.
    pub fn partitions(&self) -> Vec<TopicPartition> {
        let of_topic = |(topic, config): (TopicName, Arc<TopicConfig>)| {
            (0..config.partitions).map(move |partition| TopicPartition { topic: topic.clone(), partition })
        };
        self.topics().into_iter().flat_map(of_topic).collect()
    }

    /// Reads a partition from start to end, validating all data, and calls `see` for each record and each corrupt
    /// range. Stops early if `see` returns [`ControlFlow::Break`].
    ///
    /// # Errors
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::UnsupportedVersion`] if a later release wrote the files.
    /// - [`Error::Unsupported`] if this build cannot decompress the records.
    /// - [`Error::TopicDeleted`] if a running broker deleted the topic in the meantime.
    /// - [`Error::Io`] if a file cannot be read.
    pub fn read(
        &self,
        partition: &TopicPartition,
        mut see: impl FnMut(Item<'_>) -> ControlFlow<()>,
    ) -> Result<PartitionReport> {
        self.scan(partition, Wanted::AllRecords, &mut see)
    }

    /// Reads a partition like [`read`](Self::read), but leaves out the records of transactions that are aborted or open, or whose
    /// marker may be in a corrupt range. It continues behind them, and [counts](PartitionReport::uncommitted) them.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read).
    pub fn read_committed(
        &self,
        partition: &TopicPartition,
        mut see: impl FnMut(Item<'_>) -> ControlFlow<()>,
    ) -> Result<PartitionReport> {
        self.scan(partition, Wanted::CommittedRecords(None), &mut see)
    }

    fn scan(
        &self,
        partition: &TopicPartition,
        mut wanted: Wanted,
        see: &mut dyn FnMut(Item<'_>) -> ControlFlow<()>,
    ) -> Result<PartitionReport> {
        let TopicPartition { topic, partition: number } = partition;
        let entry = self.topics.get(topic).ok_or_else(|| Error::UnknownTopic { topic: topic.to_string() })?;
        let partitions = entry.config.partitions;
        if *number >= partitions {
            return Err(Error::UnknownPartition { topic: topic.to_string(), partition: *number, partitions });
        }
        let owner = Owner { topic: entry.id, partition: *number };
        let dir = partition_dir(&self.dir.join(TOPICS), owner.topic, owner.partition);
        let is_deleted = || {
            let meta = MetadataStore::open(Arc::clone(&self.fs), self.dir.clone());
            let is_gone = |meta: &MetadataStore| meta.deleted().contains(&owner.topic) || self.fs.list(&dir).is_err();
            meta.is_ok_and(|meta| {
                meta.has_file() && !meta.partition_counts().contains_key(&owner.topic) && is_gone(&meta)
            })
        };
        let mut was_deleted = false;
        let files = PartitionDir { fs: &*self.fs, path: &dir, owner, name: partition };
        let report = PartitionScan::run(files, &self.wal, &mut wanted, &mut |seen| {
            was_deleted = matches!(seen, Item::Damage(_)) && is_deleted();
            if was_deleted { ControlFlow::Break(()) } else { see(seen) }
        });
        if was_deleted || report.is_err() && is_deleted() {
            return Err(Error::TopicDeleted { topic: topic.to_string() });
        }
        report
    }

    /// Reads the partition log in the directory `dir`, which need not belong to a listed topic, and calls `see` for
    /// each record and each corrupt range. `owner` is the topic ID and partition number that the files must carry.
    #[cfg(feature = "listener")]
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn read_log(
        &self,
        dir: PathBuf,
        partition: &TopicPartition,
        owner: Owner,
        see: &mut dyn FnMut(Item<'_>) -> ControlFlow<()>,
    ) -> Result<PartitionReport> {
        let files = PartitionDir { fs: &*self.fs, path: &dir, owner, name: partition };
        PartitionScan::run(files, &self.wal, &mut Wanted::AllRecords, see)
    }
}

#[cfg(test)]
mod tests {
    // Inspecting a corrupt disk must never invent records or hide a loss.

    use std::time::Duration;

    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::broker::Broker;
    use crate::common::record::Record;
    use crate::platform::fs::Simulated;

    const RECORDS: u64 = 400;

    /// Returns a file system with one topic of several small segments, after a clean shutdown.
    fn machine() -> Simulated {
        let machine = Simulated::new(1);
        let broker = Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0).open().unwrap();
        let topic = broker.topic("t").segment_bytes(64 << 10).create().unwrap();
        let mut producer = topic.producer().unwrap();
        for offset in 0..RECORDS {
            producer.produce(Record::new(&value(offset))).unwrap();
        }
        broker.close(Duration::from_secs(5)).unwrap();
        machine
    }

    fn value(offset: Offset) -> Vec<u8> {
        offset.to_string().repeat(200).into_bytes()
    }

    /// Reads the topic and returns the report and the offset ranges that were read or reported lost. Panics on a record
    /// that was never written.
    fn read(machine: &Simulated) -> Result<(PartitionReport, Vec<Range<Offset>>)> {
        let directory = Directory::open_on(Arc::new(machine.clone()), Path::new("/data"))?;
        let partition = TopicPartition { topic: TopicName::new("t").unwrap(), partition: 0 };
        let mut reported = Vec::new();
        let report = directory.read(&partition, |seen| {
            reported.push(match seen {
                Item::Record(record) => {
                    assert_eq!(record.value(), value(record.offset()), "at {}", record.offset());
                    record.offset()..record.offset() + 1
                }
                Item::Damage(damage) => damage.from..damage.to,
            });
            ControlFlow::Continue(())
        })?;
        Ok((report, reported))
    }

    #[test]
    fn read_returns_all_records_and_changes_no_file() {
        let machine = machine();
        let contents = || -> Vec<_> { machine.files().iter().map(|file| machine.read_file(file).unwrap()).collect() };
        let before = contents();
        let (report, reported) = read(&machine).unwrap();
        assert_eq!((report.records, report.offsets, report.damaged, report.torn), (RECORDS, 0..RECORDS, 0, None));
        assert!(report.segments > 3 && reported.len() as u64 == RECORDS);
        assert!(before == contents(), "a file was changed");
    }

    #[test]
    fn partial_last_batch_is_torn_tail_not_corruption() {
        let machine = Simulated::new(1);
        let broker = Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0).open().unwrap();
        let topic = broker.topic("t").segment_bytes(64 << 10).create().unwrap();
        let mut producer = topic.producer().unwrap();
        for offset in 0..3 {
            producer.produce(Record::new(&value(offset))).unwrap();
        }
        let crashed = machine.crash(0);
        let segment = crashed.files().into_iter().find(|file| file.to_string_lossy().ends_with("0000.log")).unwrap();
        let end = crashed.read_file(&segment).unwrap().iter().rposition(|byte| *byte != 0).unwrap();
        crashed.corrupt(&segment, |bytes| bytes[end + 500] = 1).unwrap();
        let (report, _) = read(&crashed).unwrap();
        assert_eq!((report.records, report.damaged), (3, 0));
        assert!(report.torn.is_some());
    }

    #[test]
    fn corrupted_bytes_leave_every_offset_read_or_reported_lost() {
        let machine = machine();
        let is_segment = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "log");
        let files: Vec<_> = machine.files().into_iter().filter(is_segment).collect();
        let change = (any::<Index>(), any::<Index>(), any::<u8>(), 1..600_usize);
        proptest!(|(changes in proptest::collection::vec(change, 1..4))| {
            let machine = machine.kill();
            for (file, at, byte, len) in changes {
                let change = |bytes: &mut Vec<u8>| {
                    let at = at.index(bytes.len());
                    let end = (at + len).min(bytes.len());
                    bytes[at..end].fill(byte);
                };
                machine.corrupt(file.get(&files), change).unwrap();
            }
            let (_, reported) = read(&machine).unwrap();
            let mut next = 0;
            for range in reported {
                prop_assert!(range.start <= next, "offsets {next} to {} were neither read nor reported lost", range.start);
                next = next.max(range.end);
            }
            prop_assert!(next >= RECORDS, "offsets from {next} on were neither read nor reported lost");
        });
    }

    #[test]
    fn arbitrary_bytes_in_any_file_never_cause_a_panic() {
        let machine = machine();
        let files = machine.files();
        let bytes = proptest::collection::vec(any::<u8>(), 0..5000);
        proptest!(|(file in any::<Index>(), bytes in bytes, len in proptest::option::of(0..70_000_usize))| {
            let machine = machine.kill();
            let change = |old: &mut Vec<u8>| {
                old.truncate(len.unwrap_or(old.len()));
                let end = bytes.len().min(old.len());
                old[..end].copy_from_slice(&bytes[..end]);
            };
            machine.corrupt(file.get(&files), change).unwrap();
            let _ = read(&machine);
        });
    }
}
