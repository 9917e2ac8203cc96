//! Read-only inspection of a data directory without a broker, even if the directory is corrupt.
//!
//! This module never locks, writes or repairs anything. It works on a directory that a running broker is using, on a
//! copy, and on a directory that a broker can no longer open. Whatever the files contain, it yields only records
//! exactly as they were written, and [corruption reports](Item::Damage) that list the lost offsets. The
//! `headwater dump` and `headwater verify` commands are built on it.
//!
//! After a power loss, the newest acknowledged records may be only in the broker's shared write-ahead log. They are read
//! from there, as part of the segment to which recovery will restore them.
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

use std::collections::BTreeMap;
use std::io;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::{BatchError, BatchView, Compression, compression};
use crate::broker::partition::producer_state::ids;
use crate::broker::topic::data_dir::{self, TOPICS};
use crate::broker::topic::metadata::{Entry, MetadataStore};
use crate::common::config::{PARTITIONS_MAX, TopicConfig};
use crate::common::error::{Corruption, Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, TopicName, TopicPartition};
use crate::platform::fs::{Disk, File, Fs};
use crate::storage::control_file::{Control, Owner, ShutdownState};
use crate::storage::file_name::partition_dir;
use crate::storage::frame::{Frame, HEAD_LEN};
use crate::storage::recovery::{OFFSETS_MAX, TornTail};
use crate::storage::scanner::{FrameScanner, has_bytes};
use crate::storage::segment::header::{Compacted, Header, HeaderError, VERSION_SUPPORTED};
use crate::storage::segment::{FIRST_FRAME, Span};
use crate::storage::wal::view::WalView;

// Former names, which keep working.
#[doc(hidden)]
pub use self::Item as Seen;

/// A read-only view of a broker's data directory and its topics.
#[derive(Debug)]
pub struct Directory {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    topics: BTreeMap<TopicName, Entry>,
    wal: WalView,
}

/// A record or a corrupt range, found while reading a partition with [`Directory::read`].
#[derive(Clone, Debug)]
#[doc(alias = "Seen")]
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

    fn open_on(fs: Arc<dyn Fs>, dir: &Path) -> Result<Self> {
        data_dir::check_used(&*fs, dir)?;
        let meta = MetadataStore::open(Arc::clone(&fs), dir.into())?;
        let meta = if meta.has_file() { meta } else { data_dir::check(&fs, dir)? };
        Ok(Self { wal: WalView::open(&*fs, dir)?, fs, dir: dir.into(), topics: meta.topics().into_iter().collect() })
    }

    /// Opens a data directory for data recovery, even if its list of topics is missing, corrupt or outdated.
    ///
    /// A topic that has records and is not listed gets the name `unlisted-<topic id>` and default settings.
    ///
    /// # Errors
    /// Returns [`Error::NotADataDirectory`] if no broker has ever used `dir`, [`Error::UnsupportedVersion`] or
    /// [`Error::Io`].
    pub fn salvage(dir: impl AsRef<Path>) -> Result<Self> {
        let (fs, dir): (Arc<dyn Fs>, _) = (Arc::new(Disk), dir.as_ref());
        data_dir::check_used(&*fs, dir)?;
        let partitions = data_dir::partitions(&*fs, dir)?.unwrap_or_default();
        let meta = match MetadataStore::open(Arc::clone(&fs), dir.into()) {
            Err(Error::NotADataDirectory { .. }) => None,
            opened => Some(opened?),
        };
        let mut topics: BTreeMap<_, _> = meta.iter().flat_map(MetadataStore::topics).collect();
        for Owner { topic: id, partition } in data_dir::unlisted(&fs, dir, meta.as_ref(), &partitions, false)? {
            let listed = topics.iter().find(|(_, entry)| entry.id == id).map(|(name, _)| name.clone());
            let name = listed.map_or_else(|| TopicName::new(&format!("unlisted-{id}")), Ok)?;
            let entry = topics.entry(name).or_insert_with(|| Entry { id, config: Arc::default() });
            Arc::make_mut(&mut entry.config).partitions = partition.saturating_add(1).min(PARTITIONS_MAX);
        }
        Ok(Self { wal: WalView::open(&*fs, dir)?, fs, dir: dir.into(), topics })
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
        let report = self.read_log(dir.clone(), partition, owner, &mut |seen| {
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
    pub(crate) fn read_log(
        &self,
        dir: PathBuf,
        partition: &TopicPartition,
        owner: Owner,
        see: &mut dyn FnMut(Item<'_>) -> ControlFlow<()>,
    ) -> Result<PartitionReport> {
        let mut walk = PartitionScan::new(&*self.fs, &self.wal, dir, partition, owner, see)?;
        match walk.run() {
            Ok(()) | Err(ScanAbort::Requested) => Ok(walk.report),
            Err(ScanAbort::Failed(error)) => Err(error),
        }
    }
}

/// The state of a scan through a partition's segment files.
struct PartitionScan<'a> {
    fs: &'a dyn Fs,
    wal: &'a WalView,
    dir: PathBuf,
    owner: Owner,
    control: Option<Control>,
    callback: &'a mut dyn FnMut(Item<'_>) -> ControlFlow<()>,
    /// The partition's summary so far. Its `offsets.end` is the offset that the scan expects to read next.
    report: PartitionReport,
}

/// The reason why a scan ends early.
enum ScanAbort {
    /// The caller's per-record callback stopped the scan by returning `ControlFlow::Break`.
    Requested,
    Failed(Error),
}

impl From<Error> for ScanAbort {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The outcome of scanning one segment.
#[derive(PartialEq, Eq)]
enum SegmentOutcome {
    /// The segment was read to its end, and the scan continues with the next one.
    Sealed,
    /// The log ends in this segment, possibly with an incomplete write.
    Torn,
    /// A running broker deleted or compacted the segment before it could be opened.
    Gone,
}

impl<'a> PartitionScan<'a> {
    fn new(
        fs: &'a dyn Fs,
        wal: &'a WalView,
        dir: PathBuf,
        partition: &TopicPartition,
        owner: Owner,
        see: &'a mut dyn FnMut(Item<'_>) -> ControlFlow<()>,
    ) -> Result<Self> {
        let control = Control::read(fs, &dir, owner)?;
        let report = PartitionReport {
            partition: partition.clone(),
            offsets: 0..0,
            records: 0,
            segments: 0,
            damaged: 0,
            torn: None,
            behind_torn: None,
        };
        Ok(Self { fs, wal, dir, owner, control, callback: see, report })
    }

    fn run(&mut self) -> Result<(), ScanAbort> {
        let mut segments = self.segments()?;
        let start = match (&self.control, segments.first()) {
            (Some(control), _) => control.log_start,
            (None, Some((base, _))) => *base,
            (None, None) => {
                return self.report_corruption(&self.dir.clone(), 0, OFFSETS_MAX, "the partition's files are missing");
            }
        };
        self.report.offsets = start..start;
        let mut at = 0;
        while let Some((base, path)) = segments.get(at) {
            at += 1;
            let next = segments.get(at).map(|(next, _)| *next);
            if next.is_some_and(|next| next <= self.report.offsets.end) {
                continue; // already deleted logically, but the file still exists
            }
            if *base > self.report.offsets.end {
                self.skip_deleted()?;
                if *base > self.report.offsets.end && !self.was_synced(*base, 0, true) {
                    let (path, reason) = (path.clone(), "offsets are missing between two segments");
                    self.report.torn =
                        Some(TornTail { path, position: 0, reason, segments_removed: segments.len() - at + 1 });
                    break;
                }
                self.report_corruption(path, 0, *base, "offsets are missing between two segments")?;
            }
            match self.segment(*base, path, next)? {
                SegmentOutcome::Sealed => {}
                SegmentOutcome::Torn => {
                    if let Some(torn) = &mut self.report.torn {
                        torn.segments_removed = segments.len() - at;
                    }
                    break;
                }
                SegmentOutcome::Gone => {
                    let now = self.segments()?;
                    if now == segments {
                        return Err(Error::io("open", path, io::ErrorKind::NotFound.into()).into());
                    }
                    self.skip_deleted()?;
                    (segments, at) = (now, 0);
                }
            }
        }
        let on_disk = self.control.map_or(0, |control| control.recovery_point.offset);
        if on_disk > self.report.offsets.end {
            let last = segments.last().map_or_else(|| self.dir.clone(), |(_, path)| path.clone());
            self.report_corruption(&last, 0, on_disk, "the log ends before its recovery point")?;
        }
        Ok(())
    }

    /// Returns the base offset and path of each segment of the partition, in offset order. These are the segments that
    /// the broker's log recovery will use at its next start (format rules F-22 and F-38).
    fn segments(&self) -> Result<Vec<(Offset, PathBuf)>> {
        let mut segments = data_dir::segments(self.fs, &self.dir, self.owner)?;
        self.wal.add_segments(self.fs, &self.dir, self.owner, &mut segments)?;
        Ok(segments.into_iter().collect())
    }

    /// Scans one segment. `next` is the base offset of the following segment.
    fn segment(&mut self, base: Offset, path: &Path, next: Option<Offset>) -> Result<SegmentOutcome, ScanAbort> {
        let failed = |what| move |e| Error::io(what, path, e);
        let Some(file) = self.wal.open_segment(self.fs, path, self.owner, base)? else {
            return Ok(SegmentOutcome::Gone);
        };
        let len = file.len().map_err(failed("measure"))?;
        let header = match Header::read(&*file, base, self.owner).map_err(failed("read"))? {
            Ok(header) => header,
            Err(HeaderError::Version(found)) => {
                return Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION_SUPPORTED }.into());
            }
            Err(HeaderError::Damaged(reason)) => return self.without_header(base, path, next, reason),
        };
        let is_cut = len < header.bytes;
        let damaged_before = self.report.damaged;
        let ended = self.frames(&*file, Header { bytes: header.bytes.min(len), ..header }, path, next, is_cut)?;
        // Recovery refuses to map a truncated file that it has to resume in, even if all its frames are intact (F-17).
        let point = self.control.map(|control| control.recovery_point);
        let is_recovered = point.map_or(next.is_none(), |point| point.segment == base && point.offset > base);
        if is_cut && is_recovered && self.report.damaged == damaged_before {
            let end = std::mem::replace(&mut self.report.offsets.end, base.max(self.report.offsets.start));
            self.report_corruption(path, len, end, "the file is shorter than its header says")?;
        }
        Ok(ended)
    }

    /// Scans a segment file frame by frame, and reports its records and corrupt ranges. A frame is the on-disk wrapper
    /// of a record batch or of padding. The size in `header` must not exceed the file's length. `next` is the following
    /// segment's base offset, and `is_cut` means that the file is shorter than its stored header says.
    fn frames(
        &mut self,
        file: &dyn File,
        header: Header,
        path: &Path,
        next: Option<Offset>,
        is_cut: bool,
    ) -> Result<SegmentOutcome, ScanAbort> {
        let (base, failed) = (header.base_offset, |what| move |e| Error::io(what, path, e));
        self.report.segments += 1;
        // Records before the log start offset are validated but not passed to the callback.
        let mut expected = base;
        let mut window = FrameScanner::new(file, &header);
        let (mut position, mut reason) = (FIRST_FRAME, "the segment ends before its expected end offset");
        while position + HEAD_LEN <= header.bytes {
            match window.frame(position).map_err(failed("read"))? {
                Ok(Frame::Pad) => break,
                Ok(Frame::Batch { batch, end }) if batch.header().base_offset >= expected => {
                    let (first, last) = (batch.header().base_offset, batch.header().end_offset());
                    if first > expected && header.compacted.is_none() {
                        self.report_corruption(path, position, first, "offsets are missing")?;
                    }
                    self.batch(&batch, path, position)?;
                    (expected, position) = (last, end);
                    self.report.offsets.end = self.report.offsets.end.max(last);
                    continue;
                }
                Ok(Frame::Batch { .. }) => reason = "a batch does not start at the expected offset",
                Err(wrong) => reason = wrong,
            }
            let behind = window.next_valid_batch(position, expected).map_err(failed("read"))?;
            // Read the frame again: a running broker may have just finished writing it and the frames after it.
            window = FrameScanner::new(file, &header);
            if window.span(position).map_err(failed("read"))?.is_ok_and(|span| follows(span, expected)) {
                continue;
            }
            // A frame that was written completely, and is not the last, is corrupt wherever it is (F-17).
            let is_corrupt = self.was_synced(base, position, next.is_some())
                || !window.is_unwritten(position).map_err(failed("read"))?;
            match behind {
                Some((resume, offset)) if is_corrupt => {
                    self.report_corruption(path, position, offset, reason)?;
                    (expected, position) = (offset, resume);
                }
                _ if next.is_some() && is_corrupt => break,
                _ if header.compacted.is_some() => break,
                _ => {
                    if has_bytes(file, position, header.bytes).map_err(failed("read"))? {
                        let path = path.to_path_buf();
                        self.report.torn = Some(TornTail { path, position, reason, segments_removed: 0 });
                        self.report.behind_torn = window.valid_offsets(position).map_err(failed("read"))?;
                    }
                    return Ok(SegmentOutcome::Torn);
                }
            }
        }
        match (header.compacted, next) {
            // Offsets missing at the end of a compacted segment were removed by compaction.
            (Some(compacted), _) if position >= header.bytes && !is_cut => {
                self.report.offsets.end = self.report.offsets.end.max(compacted.end_offset);
            }
            (Some(Compacted { end_offset: end, .. }), _) | (None, Some(end)) => {
                self.report_corruption(path, position, end, reason)?;
            }
            (None, None) => {}
        }
        Ok(SegmentOutcome::Sealed)
    }

    /// Reports a segment whose header is invalid. If the header had been fsynced, this is corruption; otherwise it is
    /// an incomplete write from a crash.
    fn without_header(
        &mut self,
        base: Offset,
        path: &Path,
        next: Option<Offset>,
        reason: &'static str,
    ) -> Result<SegmentOutcome, ScanAbort> {
        if !self.was_synced(base, FIRST_FRAME, true) {
            let (path, position) = (path.to_path_buf(), 0);
            self.report.torn = Some(TornTail { path, position, reason, segments_removed: 0 });
            return Ok(SegmentOutcome::Torn);
        }
        let end = match self.control {
            Some(Control { left: ShutdownState::Clean, recovery_point, .. }) => recovery_point.offset,
            _ => base + OFFSETS_MAX,
        };
        self.report_corruption(path, 0, next.unwrap_or(end), reason)?;
        Ok(SegmentOutcome::Sealed)
    }

    /// Returns whether the byte at `position` in the segment with base offset `segment` had been fsynced. The answer
    /// comes from the partition's control file, which stores the recovery point and whether the shutdown was clean
    /// (format rule F-17). Returns `otherwise` if the partition has no control file.
    fn was_synced(&self, segment: Offset, position: u64, otherwise: bool) -> bool {
        self.control.map_or(otherwise, |Control { recovery_point: point, left, .. }| {
            left == ShutdownState::Clean || (segment, position) < (point.segment, point.position)
        })
    }

    /// Skips ahead to the log start offset, which a running broker may have advanced in the meantime.
    fn skip_deleted(&mut self) -> Result<()> {
        let start = Control::read(self.fs, &self.dir, self.owner)?.map_or(0, |control| control.log_start);
        self.report.offsets.end = self.report.offsets.end.max(start);
        Ok(())
    }

    fn batch(&mut self, batch: &BatchView<'_>, path: &Path, position: u64) -> Result<(), ScanAbort> {
        let end = batch.header().end_offset();
        let inflated = match batch.header().compression() {
            Compression::None => None,
            _ => match compression::inflate(batch) {
                Ok(plain) => Some(plain),
                Err(error @ BatchError::Compressed(_)) => {
                    return Err(Error::Unsupported { what: format!("{}: {error}", path.display()) }.into());
                }
                Err(error) => return self.report_corruption(path, position, end, error.reason()),
            },
        };
        let plain = inflated
            .as_deref()
            .map_or(*batch, |plain| BatchView::parse(plain).expect("decompression produces a valid batch"));
        for record in plain.records_from(self.report.offsets.end) {
            match record {
                Ok(record) => {
                    self.report.records += 1;
                    if (self.callback)(Item::Record(record)).is_break() {
                        return Err(ScanAbort::Requested);
                    }
                }
                Err(error) => return self.report_corruption(path, position, end, error.reason()),
            }
        }
        Ok(())
    }

    /// Reports the offsets from the end of those scanned so far up to `to` as corrupt, at byte `position` of the file
    /// `path`. Offsets before the log start are not reported.
    fn report_corruption(
        &mut self,
        path: &Path,
        position: u64,
        to: Offset,
        reason: &'static str,
    ) -> Result<(), ScanAbort> {
        let from = self.report.offsets.end;
        if to <= from {
            return Ok(());
        }
        self.report.offsets.end = to;
        self.report.damaged += 1;
        let partition = self.report.partition.clone();
        match (self.callback)(Item::Damage(Corruption { partition, path: path.into(), position, from, to, reason })) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(ScanAbort::Requested),
        }
    }
}

/// Returns whether a frame (an on-disk entry of a segment) can come next in offset order. `span` is `None` for padding,
/// which always can. A record batch can if its base offset is at least `expected`.
fn follows(span: Option<(Span, u64)>, expected: Offset) -> bool {
    span.is_none_or(|(span, _)| span.base_offset >= expected)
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
            producer.send(Record::new(&value(offset))).unwrap();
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
        let mut told = Vec::new();
        let report = directory.read(&partition, |seen| {
            told.push(match seen {
                Item::Record(record) => {
                    assert_eq!(record.value(), value(record.offset()), "at {}", record.offset());
                    record.offset()..record.offset() + 1
                }
                Item::Damage(damage) => damage.from..damage.to,
            });
            ControlFlow::Continue(())
        })?;
        Ok((report, told))
    }

    #[test]
    fn read_returns_all_records_and_changes_no_file() {
        let machine = machine();
        let contents = || -> Vec<_> { machine.files().iter().map(|file| machine.read_file(file).unwrap()).collect() };
        let before = contents();
        let (report, told) = read(&machine).unwrap();
        assert_eq!((report.records, report.offsets, report.damaged, report.torn), (RECORDS, 0..RECORDS, 0, None));
        assert!(report.segments > 3 && told.len() as u64 == RECORDS);
        assert!(before == contents(), "a file was changed");
    }

    #[test]
    fn partial_last_batch_is_torn_tail_not_corruption() {
        let machine = Simulated::new(1);
        let broker = Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0).open().unwrap();
        let topic = broker.topic("t").segment_bytes(64 << 10).create().unwrap();
        let mut producer = topic.producer().unwrap();
        for offset in 0..3 {
            producer.send(Record::new(&value(offset))).unwrap();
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
            let (_, told) = read(&machine).unwrap();
            let mut next = 0;
            for range in told {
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
