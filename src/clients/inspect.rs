//! A data directory looked at without a broker: what lies there, whole or not.
//!
//! Nothing is locked, written or put right. So it may be a directory that a broker has just now, a copy of one, or one
//! that no broker opens any more. Whatever bytes the files hold, what comes out is records as they were written, and
//! [damage](Seen::Damage) that says which offsets are lost; the program `headwater` has `dump` and `verify` for it.
//!
//! ```
//! use headwater::inspect::{Directory, Seen};
//! use headwater::{Broker, Record};
//! use std::ops::ControlFlow;
//!
//! # fn main() -> headwater::Result<()> {
//! # let dir = tempfile::tempdir().expect("a directory");
//! # let dir = dir.path();
//! let broker = Broker::open(dir)?;
//! broker.topic("orders").create()?.producer()?.send(Record::new(b"paid 19.90"))?;
//!
//! let directory = Directory::open(dir)?; // the broker still has it
//! for partition in directory.partitions() {
//!     let report = directory.read(&partition, |seen| {
//!         match seen {
//!             Seen::Record(record) => assert_eq!(record.value(), b"paid 19.90"),
//!             Seen::Damage(damage) => panic!("{damage}"),
//!         }
//!         ControlFlow::Continue(())
//!     })?;
//!     assert_eq!((report.records, report.damaged), (1, 0));
//! }
//! assert_eq!(Directory::open(dir.join("topics")).unwrap_err().kind(), "not_a_data_directory");
//! # Ok(())
//! # }
//! ```

use std::collections::BTreeMap;
use std::io;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::{BatchError, BatchView, Compression, compression};
use crate::broker::partition::producer_state::ids;
use crate::broker::topic::data_dir::{self, TOPICS};
use crate::broker::topic::metadata::{Entry, Meta};
use crate::common::config::{PARTITIONS_MAX, TopicConfig};
use crate::common::error::{Damage, Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, TopicName, TopicPartition};
use crate::platform::fs::{Disk, File, Fs};
use crate::storage::control_file::{Control, Left, Owner};
use crate::storage::file_name::partition_dir;
use crate::storage::frame::{Frame, HEAD_LEN};
use crate::storage::recovery::{OFFSETS_MAX, TornTail};
use crate::storage::scanner::{Window, has_bytes};
use crate::storage::segment::header::{Compacted, Header, NoHeader, VERSION_SUPPORTED};
use crate::storage::segment::{FIRST_FRAME, Span};

/// A broker's directory, and the topics that it lists.
#[derive(Debug)]
pub struct Directory {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    topics: BTreeMap<TopicName, Entry>,
}

/// What lies at the next place of a partition.
#[derive(Clone, Debug)]
pub enum Seen<'a> {
    /// A record, as it was written.
    Record(RecordView<'a>),
    /// Bytes that are not what was written. Reading goes on behind them.
    Damage(Damage),
}

/// What was found in a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionReport {
    /// The partition.
    pub partition: TopicPartition,
    /// The first offset of the log, and the one behind the last that was found.
    pub offsets: Range<Offset>,
    /// Records that were seen.
    pub records: u64,
    /// Segments that were looked into.
    pub segments: usize,
    /// How often damage was seen.
    pub damaged: u64,
    /// What the next broker will cut from the end: batches that were being written when the last one died, and that were
    /// never acked at [`Acks::Synced`](crate::Acks::Synced). A broker that is writing just now may leave one, too.
    pub torn: Option<TornTail>,
    /// The offsets of valid batches behind the torn tail, in its segment. The next broker moves them to `quarantine/`.
    pub behind_torn: Option<Range<Offset>>,
}

impl Directory {
    /// Reads which topics there are.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if there is none, or its list of topics is missing or corrupt;
    /// [`Error::UnsupportedVersion`], [`Error::Io`].
    pub fn open(dir: impl AsRef<Path>) -> Result<Self> {
        Self::open_on(Arc::new(Disk), dir.as_ref())
    }

    fn open_on(fs: Arc<dyn Fs>, dir: &Path) -> Result<Self> {
        data_dir::check_used(&*fs, dir)?;
        let meta = Meta::open(Arc::clone(&fs), dir.into())?;
        let meta = if meta.has_file() { meta } else { data_dir::check(&fs, dir)? };
        Ok(Self { fs, dir: dir.into(), topics: meta.topics().into_iter().collect() })
    }

    /// Opens a directory even if its list of topics is missing, corrupt or outdated, to get the records out.
    ///
    /// A topic that has records and is not listed gets the name `unlisted-<topic id>` and default settings.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if no broker has used it; [`Error::UnsupportedVersion`], [`Error::Io`].
    pub fn salvage(dir: impl AsRef<Path>) -> Result<Self> {
        let (fs, dir): (Arc<dyn Fs>, _) = (Arc::new(Disk), dir.as_ref());
        data_dir::check_used(&*fs, dir)?;
        let partitions = data_dir::partitions(&*fs, dir)?.unwrap_or_default();
        let meta = match Meta::open(Arc::clone(&fs), dir.into()) {
            Err(Error::NotADataDirectory { .. }) => None,
            opened => Some(opened?),
        };
        let mut topics: BTreeMap<_, _> = meta.iter().flat_map(Meta::topics).collect();
        for Owner { topic: id, partition } in data_dir::unlisted(&*fs, dir, meta.as_ref(), &partitions, false)? {
            let listed = topics.iter().find(|(_, entry)| entry.id == id).map(|(name, _)| name.clone());
            let name = listed.map_or_else(|| TopicName::new(&format!("unlisted-{id}")), Ok)?;
            let entry = topics.entry(name).or_insert_with(|| Entry { id, config: Arc::default() });
            Arc::make_mut(&mut entry.config).partitions = partition.saturating_add(1).min(PARTITIONS_MAX);
        }
        Ok(Self { fs, dir: dir.into(), topics })
    }

    /// Checks that the files outside the partitions exist, are intact and belong together, as a broker does when it
    /// opens the directory.
    ///
    /// # Errors
    /// The error that a broker would return: [`Error::NotADataDirectory`], [`Error::UnsupportedVersion`], [`Error::Io`].
    pub fn check(&self) -> Result<()> {
        data_dir::check(&self.fs, &self.dir)?;
        ids::read_file(&*self.fs, &self.dir).map(drop)
    }

    /// Returns the file system and the path of the directory.
    pub(crate) fn location(&self) -> (&dyn Fs, &Path) {
        (&*self.fs, &self.dir)
    }

    /// The topics with their settings, in the order of their names. Those that begin with two underscores are the
    /// broker's own.
    pub fn topics(&self) -> Vec<(TopicName, Arc<TopicConfig>)> {
        self.topics.iter().map(|(name, entry)| (name.clone(), Arc::clone(&entry.config))).collect()
    }

    /// All partitions of all topics, in order.
    pub fn partitions(&self) -> Vec<TopicPartition> {
        let of_topic = |(topic, config): (TopicName, Arc<TopicConfig>)| {
            (0..config.partitions).map(move |partition| TopicPartition { topic: topic.clone(), partition })
        };
        self.topics().into_iter().flat_map(of_topic).collect()
    }

    /// Reads a partition from its first record to its last, and shows `see` each of them and what is damaged, until that
    /// breaks off. Every byte that it comes by is checked.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::UnknownPartition`]; [`Error::UnsupportedVersion`] for files of a later release,
    /// [`Error::Unsupported`] for records that this build cannot uncompress; [`Error::Io`];
    /// [`Error::TopicDeleted`] if a running broker has deleted the topic meanwhile.
    pub fn read(
        &self,
        partition: &TopicPartition,
        mut see: impl FnMut(Seen<'_>) -> ControlFlow<()>,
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
            let meta = Meta::open(Arc::clone(&self.fs), self.dir.clone());
            let is_gone = |meta: &Meta| meta.deleted().contains(&owner.topic) || self.fs.list(&dir).is_err();
            meta.is_ok_and(|meta| {
                meta.has_file() && !meta.partition_counts().contains_key(&owner.topic) && is_gone(&meta)
            })
        };
        let mut was_deleted = false;
        let report = self.read_log(dir.clone(), partition, owner, &mut |seen| {
            was_deleted = matches!(seen, Seen::Damage(_)) && is_deleted();
            if was_deleted { ControlFlow::Break(()) } else { see(seen) }
        });
        if was_deleted || report.is_err() && is_deleted() {
            return Err(Error::TopicDeleted { topic: topic.to_string() });
        }
        report
    }

    /// Reads the log in `dir`, which need not belong to a topic.
    pub(crate) fn read_log(
        &self,
        dir: PathBuf,
        partition: &TopicPartition,
        owner: Owner,
        see: &mut dyn FnMut(Seen<'_>) -> ControlFlow<()>,
    ) -> Result<PartitionReport> {
        let mut walk = Walk::new(&*self.fs, dir, partition, owner, see)?;
        match walk.run() {
            Ok(()) | Err(Stop::Told) => Ok(walk.report),
            Err(Stop::Failed(error)) => Err(error),
        }
    }
}

/// The way through a partition's files.
struct Walk<'a> {
    fs: &'a dyn Fs,
    dir: PathBuf,
    owner: Owner,
    control: Option<Control>,
    see: &'a mut dyn FnMut(Seen<'_>) -> ControlFlow<()>,
    /// Its `offsets.end` is the offset that comes next.
    report: PartitionReport,
}

/// Why a walk ends early.
enum Stop {
    /// Nobody wants to see more.
    Told,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// How a segment ended.
#[derive(PartialEq, Eq)]
enum Ended {
    /// The next one follows.
    Sealed,
    /// With the log.
    Torn,
    /// Before it was opened, a running broker deleted or compacted it.
    Gone,
}

impl<'a> Walk<'a> {
    fn new(
        fs: &'a dyn Fs,
        dir: PathBuf,
        partition: &TopicPartition,
        owner: Owner,
        see: &'a mut dyn FnMut(Seen<'_>) -> ControlFlow<()>,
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
        Ok(Self { fs, dir, owner, control, see, report })
    }

    fn run(&mut self) -> Result<(), Stop> {
        let mut segments = self.segments()?;
        let start = match (&self.control, segments.first()) {
            (Some(control), _) => control.log_start,
            (None, Some((base, _))) => *base,
            (None, None) => return self.damage(&self.dir.clone(), 0, OFFSETS_MAX, "the partition's files are missing"),
        };
        self.report.offsets = start..start;
        let mut at = 0;
        while let Some((base, path)) = segments.get(at) {
            at += 1;
            let next = segments.get(at).map(|(next, _)| *next);
            if next.is_some_and(|next| next <= self.report.offsets.end) {
                continue; // let go of, and not yet removed
            }
            if *base > self.report.offsets.end {
                self.skip_deleted()?;
                if *base > self.report.offsets.end && !self.must_be_there(*base, 0, true) {
                    let (path, reason) = (path.clone(), "the file before it is missing");
                    self.report.torn =
                        Some(TornTail { path, position: 0, reason, segments_removed: segments.len() - at + 1 });
                    break;
                }
                self.damage(path, 0, *base, "the file before it is missing")?;
            }
            match self.segment(*base, path, next)? {
                Ended::Sealed => {}
                Ended::Torn => {
                    if let Some(torn) = &mut self.report.torn {
                        torn.segments_removed = segments.len() - at;
                    }
                    break;
                }
                Ended::Gone => {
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
            self.damage(&last, 0, on_disk, "the log ends before what was known to be on the disk")?;
        }
        Ok(())
    }

    /// The segments by their base offsets, as the next broker will have them (F-22).
    fn segments(&self) -> Result<Vec<(Offset, PathBuf)>> {
        Ok(data_dir::segments(self.fs, &self.dir, self.owner)?.into_iter().collect())
    }

    /// Reads one segment; `next` is the base offset of the one behind it.
    fn segment(&mut self, base: Offset, path: &Path, next: Option<Offset>) -> Result<Ended, Stop> {
        let failed = |what| move |e| Error::io(what, path, e);
        let file = match self.fs.open_read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Ended::Gone),
            opened => opened.map_err(failed("open"))?,
        };
        let len = file.len().map_err(failed("measure"))?;
        let header = match Header::read(&*file, base, self.owner).map_err(failed("read"))? {
            Ok(header) => header,
            Err(NoHeader::Version(found)) => {
                return Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION_SUPPORTED }.into());
            }
            Err(NoHeader::Damaged(reason)) => return self.without_header(base, path, next, reason),
        };
        let is_cut = len < header.bytes;
        let damaged_before = self.report.damaged;
        let ended = self.frames(&*file, Header { bytes: header.bytes.min(len), ..header }, path, next, is_cut)?;
        // Recovery does not map a short file in which it has to go on, even if all its frames are there (F-17).
        let point = self.control.map(|control| control.recovery_point);
        let is_recovered = point.map_or(next.is_none(), |point| point.segment == base && point.offset > base);
        if is_cut && is_recovered && self.report.damaged == damaged_before {
            let end = std::mem::replace(&mut self.report.offsets.end, base.max(self.report.offsets.start));
            self.damage(path, len, end, "the file is shorter than its header says")?;
        }
        Ok(ended)
    }

    /// Reads the frames of a segment. The size in `header` is no more than the file has.
    fn frames(
        &mut self,
        file: &dyn File,
        header: Header,
        path: &Path,
        next: Option<Offset>,
        is_cut: bool,
    ) -> Result<Ended, Stop> {
        let (base, failed) = (header.base_offset, |what| move |e| Error::io(what, path, e));
        self.report.segments += 1;
        // What lies before the log start is read too, and not shown.
        let mut expected = base;
        let mut window = Window::new(file, &header);
        let (mut position, mut reason) = (FIRST_FRAME, "the file ends too early");
        while position + HEAD_LEN <= header.bytes {
            match window.frame(position).map_err(failed("read"))? {
                Ok(Frame::Pad) => break,
                Ok(Frame::Batch { batch, end }) if batch.header().base_offset >= expected => {
                    let (first, last) = (batch.header().base_offset, batch.header().end_offset());
                    if first > expected && header.compacted.is_none() {
                        self.damage(path, position, first, "offsets are missing")?;
                    }
                    self.batch(&batch, path, position)?;
                    (expected, position) = (last, end);
                    self.report.offsets.end = self.report.offsets.end.max(last);
                    continue;
                }
                Ok(Frame::Batch { .. }) => reason = "a batch does not follow the one before it",
                Err(wrong) => reason = wrong,
            }
            let behind = window.next_whole(position, expected).map_err(failed("read"))?;
            // A broker that is at work may just have written it, and what follows.
            window = Window::new(file, &header);
            if window.span(position).map_err(failed("read"))?.is_ok_and(|span| follows(span, expected)) {
                continue;
            }
            // A frame that was written completely, and is not the last, is corrupt wherever it is (F-17).
            let is_corrupt = self.must_be_there(base, position, next.is_some())
                || !window.is_unwritten(position).map_err(failed("read"))?;
            match behind {
                Some((resume, offset)) if is_corrupt => {
                    self.damage(path, position, offset, reason)?;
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
                    return Ok(Ended::Torn);
                }
            }
        }
        match (header.compacted, next) {
            // What is missing at its end was let go of.
            (Some(compacted), _) if position >= header.bytes && !is_cut => {
                self.report.offsets.end = self.report.offsets.end.max(compacted.end_offset);
            }
            (Some(Compacted { end_offset: end, .. }), _) | (None, Some(end)) => {
                self.damage(path, position, end, reason)?;
            }
            (None, None) => {}
        }
        Ok(Ended::Sealed)
    }

    /// A segment that does not begin as one.
    fn without_header(
        &mut self,
        base: Offset,
        path: &Path,
        next: Option<Offset>,
        reason: &'static str,
    ) -> Result<Ended, Stop> {
        if !self.must_be_there(base, FIRST_FRAME, true) {
            let (path, position) = (path.to_path_buf(), 0);
            self.report.torn = Some(TornTail { path, position, reason, segments_removed: 0 });
            return Ok(Ended::Torn);
        }
        let end = match self.control {
            Some(Control { left: Left::Clean, recovery_point, .. }) => recovery_point.offset,
            _ => base + OFFSETS_MAX,
        };
        self.damage(path, 0, next.unwrap_or(end), reason)?;
        Ok(Ended::Sealed)
    }

    /// Returns whether this place was synced, or `otherwise` if there is no control file to tell (F-17).
    fn must_be_there(&self, segment: Offset, position: u64, otherwise: bool) -> bool {
        self.control.map_or(otherwise, |Control { recovery_point: point, left, .. }| {
            left == Left::Clean || (segment, position) < (point.segment, point.position)
        })
    }

    /// Moves on to the log start, which a running broker may have advanced meanwhile.
    fn skip_deleted(&mut self) -> Result<()> {
        let start = Control::read(self.fs, &self.dir, self.owner)?.map_or(0, |control| control.log_start);
        self.report.offsets.end = self.report.offsets.end.max(start);
        Ok(())
    }

    fn batch(&mut self, batch: &BatchView<'_>, path: &Path, position: u64) -> Result<(), Stop> {
        let end = batch.header().end_offset();
        let inflated = match batch.header().compression() {
            Compression::None => None,
            _ => match compression::inflate(batch) {
                Ok(plain) => Some(plain),
                Err(error @ BatchError::Compressed(_)) => {
                    return Err(Error::Unsupported { what: format!("{}: {error}", path.display()) }.into());
                }
                Err(error) => return self.damage(path, position, end, error.reason()),
            },
        };
        let plain = inflated.as_deref().map_or(*batch, |plain| BatchView::parse(plain).expect("a batch comes out"));
        for record in plain.records_from(self.report.offsets.end) {
            match record {
                Ok(record) => {
                    self.report.records += 1;
                    if (self.see)(Seen::Record(record)).is_break() {
                        return Err(Stop::Told);
                    }
                }
                Err(error) => return self.damage(path, position, end, error.reason()),
            }
        }
        Ok(())
    }

    /// Shows what is lost up to `to`, but for what the log has let go of.
    fn damage(&mut self, path: &Path, position: u64, to: Offset, reason: &'static str) -> Result<(), Stop> {
        let from = self.report.offsets.end;
        if to <= from {
            return Ok(());
        }
        self.report.offsets.end = to;
        self.report.damaged += 1;
        let partition = self.report.partition.clone();
        match (self.see)(Seen::Damage(Damage { partition, path: path.into(), position, from, to, reason })) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(Stop::Told),
        }
    }
}

/// Whether a frame is what comes next: a pad, or a batch of `expected` or later.
fn follows(span: Option<(Span, u64)>, expected: Offset) -> bool {
    span.is_none_or(|(span, _)| span.base_offset >= expected)
}

#[cfg(test)]
mod tests {
    // Somebody looks at a broken disk and is told of records that nobody wrote, or of nothing at all.

    use std::time::Duration;

    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::broker::Broker;
    use crate::common::record::Record;
    use crate::platform::fs::Simulated;

    const RECORDS: u64 = 400;

    /// A directory with a topic of some small segments, left by a broker that was closed.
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

    /// Reads the topic, with every offset that was seen or is said to be lost; fails on a record that nobody wrote.
    fn read(machine: &Simulated) -> Result<(PartitionReport, Vec<Range<Offset>>)> {
        let directory = Directory::open_on(Arc::new(machine.clone()), Path::new("/data"))?;
        let partition = TopicPartition { topic: TopicName::new("t").unwrap(), partition: 0 };
        let mut told = Vec::new();
        let report = directory.read(&partition, |seen| {
            told.push(match seen {
                Seen::Record(record) => {
                    assert_eq!(record.value(), value(record.offset()), "at {}", record.offset());
                    record.offset()..record.offset() + 1
                }
                Seen::Damage(damage) => damage.from..damage.to,
            });
            ControlFlow::Continue(())
        })?;
        Ok((report, told))
    }

    #[test]
    fn a_directory_is_read_as_it_is_and_left_as_it_was() {
        let machine = machine();
        let contents = || -> Vec<_> { machine.files().iter().map(|file| machine.read_file(file).unwrap()).collect() };
        let before = contents();
        let (report, told) = read(&machine).unwrap();
        assert_eq!((report.records, report.offsets, report.damaged, report.torn), (RECORDS, 0..RECORDS, 0, None));
        assert!(report.segments > 3 && told.len() as u64 == RECORDS);
        assert!(before == contents(), "a file was changed");
    }

    #[test]
    fn what_the_power_cut_left_of_a_last_batch_is_a_torn_tail_and_no_damage() {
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
    fn whatever_bytes_are_changed_every_offset_is_seen_as_written_or_said_to_be_lost() {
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
                prop_assert!(range.start <= next, "nothing was said of {next} to {}", range.start);
                next = next.max(range.end);
            }
            prop_assert!(next >= RECORDS, "nothing was said of what follows {next}");
        });
    }

    #[test]
    fn any_bytes_in_any_file_give_records_or_an_error() {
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
