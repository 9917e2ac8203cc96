//! Log compaction at the batch level: decides which records to keep and writes them to a new segment file.
//!
//! A batch that needs no change is copied byte for byte. A batch that loses records keeps its base offset, last offset
//! delta, producer, sequence and codec; only its length, count, maximum timestamp and checksum change. A record either
//! keeps its content and offset or is removed entirely.
//!
//! A tombstone is kept until its *delete horizon*, a time that the first compaction to see the tombstone assigns to its
//! batch, as in Kafka (KIP-534). Attribute bit 6 then indicates that the base timestamp holds the delete horizon, and
//! the records' timestamp deltas are relative to it.
//!
//! The records of an aborted transaction are removed. A transaction marker stays while any record of its transaction
//! does; then it gets a delete horizon, like a tombstone.
//!
//! Two kinds of batch remain as an empty header when they lose all records: the last batch of each producer ID, which
//! is needed to detect duplicates, and the last batch of the compacted range, which lets a Kafka client advance to the
//! end of that range. F-22 specifies the format.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::header::{
    ATTRIBUTES_AT, BASE_TIMESTAMP_AT, BatchHeader, CODEC_MASK, MAX_TIMESTAMP_AT, PRODUCER_EPOCH_AT, PRODUCER_ID_AT,
    RECORDS_COUNT_AT, TRANSACTIONAL_BIT, TimestampType, put_field, reseal,
};
use crate::batch::numbering::{LAST_NUMBER_BIT, numbers};
use crate::batch::outcomes::Outcomes;
use crate::batch::varint::{self, Reader};
use crate::batch::{BatchView, Compression, HEADER_LEN, ProducerStamp, compression};
use crate::common::record::RecordView;
use crate::common::types::{Offset, Timestamp};
use crate::platform::fs::cache::FileCache;
use crate::platform::fs::{File, Fs};
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;
use crate::storage::frame::{ALIGN, FrameLocation, Head, Kind};
use crate::storage::index::Index;
use crate::storage::offset_map::{Hash, OffsetMap};
use crate::storage::segment::header::{Compacted, Header, NEVER};
use crate::storage::segment::{FIRST_FRAME, Segment, Span, index_frame};

/// The batch attribute bit which indicates that the base timestamp field holds the delete horizon: the time from which
/// compaction may remove the batch's tombstones or transaction marker.
pub(crate) const DELETE_HORIZON_BIT: i16 = 1 << 6;

/// Error for a batch that compaction cannot evaluate. The segment that contains the batch is left uncompacted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unreadable;

/// Returns the bytes of a batch with its records decompressed, or [`Unreadable`] if decompression fails.
pub(crate) fn decompressed<'a>(batch: &BatchView<'a>) -> Result<Cow<'a, [u8]>, Unreadable> {
    if batch.header().compression() == Compression::None {
        return Ok(Cow::Borrowed(batch.bytes()));
    }
    compression::inflate(batch).map(Cow::Owned).map_err(|_| Unreadable)
}

/// Returns whether the batch holds records of a transaction that `outcomes` knows to be aborted.
///
/// # Errors
/// [`Unreadable`] if corruption has made the outcome of its transaction unknown.
pub(crate) fn is_aborted(outcomes: &Outcomes, header: &BatchHeader) -> Result<bool, Unreadable> {
    // The log, and so the outcomes, can start within a batch.
    let last = header.end_offset() - 1;
    match header.is_transactional_data() {
        true if outcomes.doubt(last..header.end_offset()).is_some() => Err(Unreadable),
        true => Ok(outcomes.aborted.end_of(last).is_some() && !seeded_bug!("compaction_takes_aborted_for_committed")),
        false => Ok(false),
    }
}

/// Decides which records compaction keeps.
#[derive(Clone, Copy)]
pub(crate) struct RecordFilter<'a> {
    /// The latest offset of each key in the part of the log that this compaction pass has scanned, which ends at
    /// `scanned_to`.
    pub(crate) last: &'a OffsetMap,
    /// The offset up to which this compaction pass has scanned keys. Records at or after this offset are always kept.
    pub(crate) scanned_to: Offset,
    /// The base offset of each producer ID's last batch.
    pub(crate) producers: &'a HashMap<i64, Offset>,
    /// The transactions that were aborted or whose outcome is unknown. All other transactions with records before
    /// `scanned_to` have committed.
    pub(crate) uncommitted: &'a Outcomes,
    pub(crate) now: Timestamp,
    /// The delete horizon (the time from which removal is allowed) to assign to tombstones and transaction markers that
    /// have none. `None` if an earlier segment could not be compacted, because an older record of the same key or
    /// transaction may then still exist.
    pub(crate) delete_horizon: Option<Timestamp>,
}

/// The result of applying compaction to one batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BatchRetention {
    /// The batch is kept unchanged.
    Same,
    /// The batch was rewritten.
    Changed {
        /// The number of records that compaction removed from the batch.
        removed: u32,
    },
    /// The batch is removed entirely.
    Gone {
        /// The number of records that the removed batch held.
        removed: u32,
    },
}

/// Buffers and state that compaction carries from one batch to the next.
#[derive(Default)]
pub(crate) struct Scratch {
    /// The bytes of the last batch that compaction changed.
    pub(crate) out: Vec<u8>,
    /// The producer IDs with transactional records that compaction has kept and whose commit or abort marker it has not
    /// reached yet.
    pub(crate) awaiting_marker: HashSet<i64>,
    /// The key hash of each record of the current batch, in record order.
    hashes: Vec<Option<Hash>>,
}

impl Scratch {
    /// Creates the state for compacting from the middle of a log. `awaiting_marker` holds the producer IDs that have
    /// retained transactional records before that point, but no commit or abort marker yet.
    pub(crate) fn after(awaiting_marker: &HashSet<i64>) -> Self {
        Self { awaiting_marker: awaiting_marker.clone(), ..Self::default() }
    }
}

impl RecordFilter<'_> {
    /// Filters a batch. If the batch changes, writes the new version to `scratch.out`. Batches must be passed in log
    /// order.
    ///
    /// # Errors
    /// [`Unreadable`]. The content of `scratch` is then unspecified.
    pub(crate) fn judge(&self, batch: &BatchView<'_>, scratch: &mut Scratch) -> Result<BatchRetention, Unreadable> {
        let header = batch.header();
        scratch.out.clear();
        if header.base_offset >= self.scanned_to {
            Ok(BatchRetention::Same)
        } else if header.is_control() {
            self.judge_marker(batch, scratch)
        } else if header.records_count == 0 {
            Ok(if self.keeps_header(header) { BatchRetention::Same } else { BatchRetention::Gone { removed: 0 } })
        } else if is_aborted(self.uncommitted, header)? {
            Ok(self.remove_all(batch, &mut scratch.out))
        } else {
            self.judge_records(batch, scratch)
        }
    }

    fn judge_marker(&self, marker: &BatchView<'_>, scratch: &mut Scratch) -> Result<BatchRetention, Unreadable> {
        let header = marker.header();
        if scratch.awaiting_marker.remove(&header.producer_id) {
            return Ok(BatchRetention::Same);
        }
        match (delete_horizon_of(header), self.delete_horizon) {
            (Some(date), _) if date <= self.now => Ok(self.remove_all(marker, &mut scratch.out)),
            (None, Some(date)) => {
                scratch.out.extend_from_slice(marker.bytes());
                set_delete_horizon(&mut scratch.out, header.base_timestamp, date)?;
                reseal(&mut scratch.out);
                Ok(BatchRetention::Changed { removed: 0 })
            }
            _ => Ok(BatchRetention::Same),
        }
    }

    fn judge_records(&self, stored: &BatchView<'_>, scratch: &mut Scratch) -> Result<BatchRetention, Unreadable> {
        let bytes = decompressed(stored)?;
        let batch = BatchView::parse(&bytes).map_err(|_| Unreadable)?;
        let header = batch.header();
        let Scratch { out, awaiting_marker, hashes } = scratch;
        hashes.clear();
        for record in batch.records() {
            let record = record.map_err(|_| Unreadable)?;
            hashes.push(record.key.map(|key| self.last.hash(key)));
        }
        self.last.prefetch(hashes.iter().flatten().copied());
        let mut hashes = hashes.iter();
        let mut kept = RetainedRecords { count: 0, latest: Timestamp(i64::MIN), has_undated: false };
        let mut records = batch.records();
        // The start of the run of retained records that have not been copied yet.
        let mut run = records.rest();
        loop {
            let before = records.rest();
            let Some(record) = records.next() else { break };
            let record = record.map_err(|_| Unreadable)?;
            if self.keeps(header, &record, hashes.next().copied().flatten()) {
                kept.note(header, &record, header.last_offset() < self.scanned_to);
                continue;
            }
            if out.is_empty() {
                out.extend_from_slice(&bytes[..HEADER_LEN]);
            }
            out.extend_from_slice(&run[..run.len() - before.len()]);
            run = records.rest();
        }
        if kept.count == 0 {
            return Ok(self.remove_all(&batch, out));
        }
        if header.is_transactional() {
            awaiting_marker.insert(header.producer_id);
        }
        let removed = header.records_count - kept.count;
        let date = self.delete_horizon.filter(|_| kept.has_undated);
        if removed == 0 && date.is_none() {
            return Ok(BatchRetention::Same);
        }
        if out.is_empty() {
            out.extend_from_slice(&bytes[..HEADER_LEN]);
        }
        out.extend_from_slice(run);
        if let Some(date) = date {
            set_delete_horizon(out, header.base_timestamp, date)?;
        }
        kept.seal(header, out);
        let codec = stored.header().compression();
        if codec != Compression::None {
            *out = compression::deflate_again(out, codec, stored.bytes().len()).map_err(|_| Unreadable)?;
        }
        Ok(BatchRetention::Changed { removed })
    }

    /// Removes all records of a batch. If compaction must keep the batch as an empty header, for example to preserve
    /// producer state, writes that header to `out`.
    fn remove_all(&self, batch: &BatchView<'_>, out: &mut Vec<u8>) -> BatchRetention {
        let header = batch.header();
        let removed = header.records_count;
        if !self.keeps_header(header) {
            return BatchRetention::Gone { removed };
        }
        out.clear();
        out.extend_from_slice(&batch.bytes()[..HEADER_LEN]);
        // The header belongs to no transaction any more, so it does not keep the marker in the log.
        let mut attributes = header.attributes & !(CODEC_MASK | TRANSACTIONAL_BIT | DELETE_HORIZON_BIT);
        let mut base_timestamp = -1;
        if header.is_control() {
            // Some clients fail on a control batch without a record.
            attributes = 0;
            put_field(out, PRODUCER_ID_AT, ProducerStamp::NONE.id.to_be_bytes());
            put_field(out, PRODUCER_EPOCH_AT, ProducerStamp::NONE.epoch.to_be_bytes());
        } else if let Ok(Some((_, last))) = numbers(batch) {
            attributes |= LAST_NUMBER_BIT;
            base_timestamp = last.cast_signed();
        }
        put_field(out, ATTRIBUTES_AT, attributes.to_be_bytes());
        put_field(out, BASE_TIMESTAMP_AT, base_timestamp.to_be_bytes());
        put_field(out, RECORDS_COUNT_AT, 0_u32.to_be_bytes());
        reseal(out);
        BatchRetention::Changed { removed }
    }

    fn keeps(&self, header: &BatchHeader, record: &RecordView<'_>, key: Option<Hash>) -> bool {
        let offset = record.offset;
        if offset >= self.scanned_to {
            return true;
        }
        // A record without a key was written before compaction was enabled and can never be superseded.
        let Some(key) = key else { return true };
        match self.last.last(key) {
            Some(last) if last > offset => return false,
            Some(last) if last == offset && seeded_bug!("compaction_drops_last_value") => return false,
            _ => {}
        }
        let is_over = is_tombstone(record) && delete_horizon_of(header).is_some_and(|date| date <= self.now);
        !is_over
    }

    fn keeps_header(&self, header: &BatchHeader) -> bool {
        let id = header.producer_id;
        let is_last_of_producer = || self.producers.get(&id).is_none_or(|last| *last <= header.base_offset);
        header.end_offset() == self.scanned_to || id >= 0 && !header.is_control() && is_last_of_producer()
    }
}

/// Returns the batch's delete horizon, if it has one: the time from which its tombstones or marker may be removed.
fn delete_horizon_of(header: &BatchHeader) -> Option<Timestamp> {
    (header.attributes & DELETE_HORIZON_BIT != 0).then_some(header.base_timestamp)
}

fn is_tombstone(record: &RecordView<'_>) -> bool {
    record.key.is_some() && record.value.is_none()
}

/// Returns whether a batch contains a tombstone. Assumes that it does if the batch cannot be decompressed.
fn has_tombstone(batch: &BatchView<'_>) -> bool {
    let Ok(bytes) = decompressed(batch) else { return true };
    BatchView::parse(&bytes).is_ok_and(|batch| batch.records().flatten().any(|record| is_tombstone(&record)))
}

/// Statistics of the records retained from one batch.
struct RetainedRecords {
    count: u32,
    latest: Timestamp,
    /// Whether the batch keeps a tombstone that has no delete horizon (time from which it may be removed) yet.
    has_undated: bool,
}

impl RetainedRecords {
    fn note(&mut self, header: &BatchHeader, record: &RecordView<'_>, is_known: bool) {
        self.count += 1;
        self.latest = self.latest.max(record.timestamp);
        self.has_undated |= is_tombstone(record) && is_known && delete_horizon_of(header).is_none();
    }

    /// Updates the record count, maximum timestamp, length and checksum in the header of the rewritten batch.
    fn seal(&self, header: &BatchHeader, out: &mut [u8]) {
        put_field(out, RECORDS_COUNT_AT, self.count.to_be_bytes());
        // With `LogAppendTime`, the maximum timestamp is the timestamp of every record, so it must not change.
        if header.timestamp_type() == TimestampType::CreateTime {
            put_field(out, MAX_TIMESTAMP_AT, self.latest.0.to_be_bytes());
        }
        reseal(out);
    }
}

/// Stores the delete horizon `date` as the batch's base timestamp in place of `base`, and adjusts the deltas so that
/// record timestamps do not change.
fn set_delete_horizon(batch: &mut Vec<u8>, base: Timestamp, date: Timestamp) -> Result<(), Unreadable> {
    let mut out = Vec::with_capacity(batch.len() + batch.len() / 4);
    out.extend_from_slice(&batch[..HEADER_LEN]);
    let mut reader = Reader::new(&batch[HEADER_LEN..]);
    while !reader.rest().is_empty() {
        let mut body = reader.i32().and_then(|length| reader.take(length)).map(Reader::new).ok_or(Unreadable)?;
        let attributes = body.byte().ok_or(Unreadable)?;
        let delta = body.i64().ok_or(Unreadable)?;
        // Wrapping is safe, because readers also add the delta with wrapping arithmetic.
        let delta = base.0.wrapping_add(delta).wrapping_sub(date.0);
        put_varint(&mut out, (1 + varint::len(delta) + body.rest().len()) as i64);
        out.push(attributes);
        put_varint(&mut out, delta);
        out.extend_from_slice(body.rest());
    }
    let attributes = i16::from_be_bytes([out[ATTRIBUTES_AT], out[ATTRIBUTES_AT + 1]]);
    put_field(&mut out, ATTRIBUTES_AT, (attributes | DELETE_HORIZON_BIT).to_be_bytes());
    put_field(&mut out, BASE_TIMESTAMP_AT, date.0.to_be_bytes());
    *batch = out;
    Ok(())
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut bytes = [0; varint::I64_LEN_MAX];
    let len = varint::put(&mut bytes, 0, value);
    out.extend_from_slice(&bytes[..len]);
}

/// The output file of a compaction, which later becomes a segment.
pub(crate) struct Output {
    path: PathBuf,
    file: Arc<dyn File>,
    header: Header,
    /// Bytes that have not been written to the file yet.
    buffer: Vec<u8>,
    /// The file position at which `buffer` starts.
    written: u64,
    /// The number of bytes written to the compaction output file since its last fsync.
    unsynced: u64,
    state: State,
}

/// The progress of an [`Output`].
#[derive(Clone)]
struct State {
    index: Index,
    position: u64,
    tombstones_go: Timestamp,
    has_producers: bool,
}

/// A savepoint to which an [`Output`] can be rolled back.
pub(crate) struct Mark(State);

/// The number of buffered bytes that triggers a write to the compaction output file.
const WRITE_BYTES: usize = 1 << 20;
/// The number of written bytes that triggers an fsync of the output file. One large fsync at the end would delay the
/// fsyncs that producers wait for.
const SYNC_BYTES: u64 = 8 << 20;

impl Output {
    /// Creates the temporary file to which compaction writes the new segment that starts at `base_offset`.
    pub(crate) fn begin(fs: &dyn Fs, dir: &Path, base_offset: Offset, owner: Owner) -> io::Result<Self> {
        let path = FileName::Cleaned(base_offset).path(dir);
        match fs.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = fs.create(&path)?;
        let header = Header {
            generation: fs.random(),
            base_offset,
            bytes: 0,
            owner,
            allows_open_frames: false,
            compacted: None,
        };
        let state =
            State { index: Index::default(), position: FIRST_FRAME, tombstones_go: NEVER, has_producers: false };
        Ok(Self { path, file, header, buffer: Vec::new(), written: FIRST_FRAME, unsynced: 0, state })
    }

    /// Returns the path of the output file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the size of the compaction output in bytes, including buffered data.
    pub(crate) fn len(&self) -> u64 {
        self.state.position
    }

    /// Appends an encoded batch to the compaction output.
    pub(crate) fn put(&mut self, batch: &[u8]) -> io::Result<()> {
        let view = BatchView::parse(batch).map_err(|_| io::Error::other("compaction produced an invalid batch"))?;
        let place = FrameLocation { generation: self.header.generation, position: self.state.position };
        let len = u32::try_from(batch.len()).expect("a stored batch is at most 1 GiB");
        let head = Head::new(place, Kind::Batch, len, batch);
        let end = head.end(place.position);
        self.buffer.extend_from_slice(&head.encode(place));
        self.buffer.extend_from_slice(batch);
        self.buffer.resize((end - self.written) as usize, 0);
        self.state.note(place.position, end, &view);
        if self.buffer.len() >= WRITE_BYTES { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> io::Result<()> {
        self.file.write_at(&self.buffer, self.written)?;
        self.written += self.buffer.len() as u64;
        self.unsynced += self.buffer.len() as u64;
        self.buffer.clear();
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Returns a savepoint at the current end of the compaction output, to which it can be rolled back.
    pub(crate) fn mark(&self) -> Mark {
        Mark(self.state.clone())
    }

    /// Discards everything appended since `mark`.
    pub(crate) fn rollback_to(&mut self, mark: Mark) -> io::Result<()> {
        self.state = mark.0;
        let position = self.state.position;
        if position < self.written {
            self.file.set_len(position)?;
            self.buffer.clear();
            self.written = position;
        } else {
            self.buffer.truncate((position - self.written) as usize);
        }
        Ok(())
    }

    /// Writes the segment header, fsyncs the compaction output and returns it as a segment that covers the offsets up
    /// to `end_offset`. `clean_to` is the offset up to which the log is fully compacted. The file keeps its temporary
    /// name.
    ///
    /// `next_base` is the base offset of the next segment. Readers report any offsets between `end_offset` and it as lost.
    pub(crate) fn finish(
        mut self,
        cache: FileCache,
        end_offset: Offset,
        clean_to: Offset,
        next_base: Offset,
    ) -> io::Result<Segment> {
        if !self.buffer.is_empty() {
            self.write()?;
        }
        let State { index, position, tombstones_go, has_producers } = self.state;
        let compacted = Some(Compacted {
            end_offset,
            clean_to,
            earliest_delete_horizon: tombstones_go,
            has_producers,
            may_have_stubs: false,
        });
        let header = Header { bytes: position, compacted, ..self.header };
        let mut page = header.encode();
        page.resize(FIRST_FRAME as usize, 0);
        self.file.write_at(&page, 0)?;
        if !seeded_bug!("compaction_swaps_before_sync") {
            self.file.sync_data()?;
        }
        let dir = self.path.parent().expect("a segment path has a parent directory");
        Segment::rewritten(cache, header, dir, &*self.file, index, next_base)
    }
}

impl State {
    fn note(&mut self, position: u64, end: u64, batch: &BatchView<'_>) {
        debug_assert!(position.is_multiple_of(ALIGN), "frame position {position} is not aligned");
        let header = batch.header();
        self.index.add_frame(index_frame(position, end, Span::of(batch)));
        self.position = end;
        // A batch keeps its delete horizon after its tombstones are removed, so check that one remains.
        if let Some(date) = delete_horizon_of(header).filter(|_| header.is_control() || has_tombstone(batch)) {
            self.tombstones_go = self.tombstones_go.min(date);
        }
        self.has_producers |= header.producer_id >= 0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::batch::header::{BASE_SEQUENCE_AT, CRC_AT, crc_of};
    use crate::batch::{BatchBuilder, patch};
    use crate::common::record::Record;

    const NOW: Timestamp = Timestamp(1_700_000_000_000);
    const BASE: Offset = 1_000;

    /// A record's key, its value (`None` for a tombstone) and its timestamp relative to `NOW`.
    type Sent = (u8, Option<Vec<u8>>, i64);

    /// Builds a batch at `BASE` with the given attributes and producer ID.
    fn batch_of(sent: &[Sent], attributes: i16, producer_id: i64) -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        for (key, value, time) in sent {
            let key = [*key];
            let time = Timestamp(NOW.0.wrapping_add(*time));
            let record = match value {
                Some(value) => Record::new(value).key(&key).timestamp(time).header("h", b"x"),
                None => Record::tombstone(&key).timestamp(time),
            };
            builder.push(&record, NOW).expect("it fits");
        }
        let mut bytes = builder.take();
        put_field(&mut bytes, ATTRIBUTES_AT, attributes.to_be_bytes());
        put_field(&mut bytes, PRODUCER_ID_AT, producer_id.to_be_bytes());
        put_field(&mut bytes, PRODUCER_EPOCH_AT, 3_i16.to_be_bytes());
        put_field(&mut bytes, BASE_SEQUENCE_AT, 7_i32.to_be_bytes());
        let crc = crc_of(&bytes);
        put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
        patch(&mut bytes, BASE, 0);
        bytes
    }

    /// Filter inputs in which the given keys are superseded by later records.
    struct Case {
        last: OffsetMap,
        producers: HashMap<i64, Offset>,
        uncommitted: Outcomes,
    }

    impl Case {
        fn new(superseded: &[u8], producers: &[(i64, Offset)]) -> Self {
            let mut last = OffsetMap::new(256, usize::MAX, [1, 2]);
            superseded.iter().for_each(|key| assert!(last.insert(last.hash(&[*key]), BASE + 5_000)));
            Self { last, producers: producers.iter().copied().collect(), uncommitted: Outcomes::default() }
        }

        fn judge(&self, date: Option<Timestamp>) -> RecordFilter<'_> {
            let Self { last, producers, uncommitted } = self;
            RecordFilter { last, scanned_to: BASE + 10_000, producers, uncommitted, now: NOW, delete_horizon: date }
        }
    }

    fn judged(judge: &RecordFilter<'_>, bytes: &[u8]) -> (BatchRetention, Vec<u8>) {
        let mut scratch = Scratch::default();
        let verdict = judge.judge(&BatchView::parse(bytes).expect("a batch"), &mut scratch).expect("readable");
        (verdict, scratch.out)
    }

    fn records(bytes: &[u8]) -> Vec<(Offset, u8, Option<Vec<u8>>, i64)> {
        let batch = BatchView::parse(bytes).expect("a batch");
        assert_eq!(batch.header().batch_len, bytes.len());
        batch.verify().expect("valid checksum");
        let read = batch.records().map(|record| {
            let record = record.expect("well-formed");
            let key = record.key.expect("a key")[0];
            (record.offset, key, record.value.map(<[u8]>::to_vec), record.timestamp.0.wrapping_sub(NOW.0))
        });
        read.collect()
    }

    fn sent() -> impl Strategy<Value = Vec<Sent>> {
        let value = proptest::option::weighted(0.8, proptest::collection::vec(any::<u8>(), 0..200));
        let time = prop_oneof![-100_i64..100, any::<i64>()];
        proptest::collection::vec((0..20_u8, value, time), 1..40)
    }

    proptest! {
        #[test]
        fn retained_records_are_unchanged(
            sent in sent(),
            superseded in proptest::collection::vec(0..20_u8, 0..20),
            date in proptest::option::of(any::<i64>()),
        ) {
            let bytes = batch_of(&sent, 0, -1);
            let case = Case::new(&superseded, &[]);
            let (verdict, out) = judged(&case.judge(date.map(Timestamp)), &bytes);
            let all = records(&bytes);
            let stays: Vec<_> = all.iter().filter(|record| !superseded.contains(&record.1)).cloned().collect();
            let removed = (all.len() - stays.len()) as u32;
            let has_tombstones = stays.iter().any(|record| record.2.is_none());
            if stays.is_empty() {
                prop_assert_eq!(verdict, BatchRetention::Gone { removed });
            } else if removed == 0 && !(has_tombstones && date.is_some()) {
                prop_assert_eq!(verdict, BatchRetention::Same);
            } else {
                prop_assert_eq!(verdict, BatchRetention::Changed { removed });
                prop_assert_eq!(records(&out), stays);
                let before = BatchHeader::parse(&bytes).expect("sane");
                let after = BatchHeader::parse(&out).expect("sane");
                prop_assert_eq!((before.base_offset, before.end_offset()), (after.base_offset, after.end_offset()));
                let latest = records(&out).iter().map(|record| NOW.0.wrapping_add(record.3)).max();
                prop_assert_eq!(Some(after.max_timestamp.0), latest);
                let is_dated = has_tombstones && date.is_some();
                prop_assert_eq!(delete_horizon_of(&after).map(|date| date.0), date.filter(|_| is_dated));
            }
        }
    }

    #[test]
    fn tombstone_is_removed_only_at_its_delete_horizon() {
        let bytes = batch_of(&[(1, None, 0), (2, Some(vec![9]), 0)], 0, -1);
        let case = Case::new(&[], &[]);
        assert_eq!(judged(&case.judge(None), &bytes).0, BatchRetention::Same, "no delete horizon was assigned");
        for (ms, goes) in [(1, false), (0, true), (-1, true)] {
            let (_, dated) = judged(&case.judge(Some(Timestamp(NOW.0 + ms))), &bytes);
            let (verdict, out) = judged(&case.judge(Some(Timestamp(NOW.0 + 99))), &dated);
            if goes {
                assert_eq!(verdict, BatchRetention::Changed { removed: 1 }, "{ms}");
                assert_eq!(records(&out), [(BASE + 1, 2, Some(vec![9]), 0)], "{ms}");
            } else {
                assert_eq!(verdict, BatchRetention::Same, "{ms}: an existing delete horizon must not change");
            }
        }
    }

    #[test]
    fn records_beyond_offset_map_and_last_header_are_kept() {
        let bytes = batch_of(&[(1, Some(vec![1]), 0), (1, None, 0), (1, Some(vec![2]), 0)], 0, -1);
        let case = Case::new(&[1], &[]);
        let judge = RecordFilter { scanned_to: BASE + 1, ..case.judge(Some(NOW)) };
        let (verdict, out) = judged(&judge, &bytes);
        assert_eq!(verdict, BatchRetention::Changed { removed: 1 });
        assert_eq!(records(&out).len(), 2);
        assert_eq!(
            delete_horizon_of(&BatchHeader::parse(&out).expect("sane")),
            None,
            "the tombstone is beyond the offset map"
        );
        let (verdict, out) = judged(&RecordFilter { scanned_to: BASE + 3, ..case.judge(None) }, &bytes);
        assert_eq!((verdict, records(&out).len()), (BatchRetention::Changed { removed: 3 }, 0));
        assert_eq!(BatchHeader::parse(&out).expect("sane").end_offset(), BASE + 3);
    }

    #[test]
    fn the_last_batch_of_a_producer_stays_as_an_empty_header() {
        let plain = batch_of(&[(1, Some(vec![1]), 0), (1, None, 0)], 0, 42);
        let with_headers = batch_of(&[(1, Some(vec![1]), 0), (1, Some(vec![2]), 0)], 0, 42);
        let last = Case::new(&[1], &[(42, BASE)]);
        let (verdict, out) = judged(&last.judge(None), &plain);
        assert_eq!((verdict, records(&out).len()), (BatchRetention::Changed { removed: 2 }, 0));
        let header = BatchHeader::parse(&out).expect("sane");
        assert_eq!((header.producer_id, header.producer_epoch, header.base_sequence), (42, 3, 7));
        assert_eq!((header.last_offset(), header.max_timestamp), (BASE + 1, NOW));
        assert_eq!(judged(&last.judge(None), &out).0, BatchRetention::Same, "the producer has no later batch");

        let (verdict, emptied) = judged(&last.judge(None), &with_headers);
        assert_eq!((verdict, records(&emptied).len()), (BatchRetention::Changed { removed: 2 }, 0));

        let later = Case::new(&[1], &[(42, BASE + 100)]);
        for (batch, removed) in [(&plain, 2), (&with_headers, 2), (&out, 0), (&emptied, 0)] {
            assert_eq!(judged(&later.judge(None), batch).0, BatchRetention::Gone { removed });
        }
    }

    #[test]
    fn log_append_time_survives_rewrite() {
        let bytes = batch_of(&[(1, Some(vec![1]), 5), (2, None, 9)], 1 << 3, -1);
        let case = Case::new(&[1], &[]);
        let (verdict, out) = judged(&case.judge(Some(Timestamp(NOW.0 + 1_000))), &bytes);
        assert_eq!(verdict, BatchRetention::Changed { removed: 1 });
        assert_eq!(records(&out), [(BASE + 1, 2, None, 9)], "expected the batch's timestamp");
    }

    #[test]
    #[cfg(feature = "compression")]
    fn a_rewritten_batch_keeps_its_codec_and_its_tombstone_expires() {
        use crate::batch::compression::packed::{CODECS, pack};

        let mut sent: Vec<Sent> = (0..100).map(|key| (key, Some(b"0123456789".repeat(80)), 0)).collect();
        sent.push((100, None, 0));
        let plain = batch_of(&sent, 0, 42);
        let case = Case::new(&[0], &[]);
        for codec in CODECS {
            let (verdict, out) = judged(&case.judge(Some(NOW)), &pack(&plain, codec));
            assert_eq!(verdict, BatchRetention::Changed { removed: 1 }, "{codec}");
            let batch = BatchView::parse(&out).expect("a batch");
            batch.verify().expect("valid checksum");
            assert_eq!(batch.header().compression(), codec);
            assert!(out.len() < plain.len() / 10, "{codec}: {} of {} bytes", out.len(), plain.len());
            assert_eq!(records(&decompressed(&batch).expect("readable")), records(&plain)[1..], "{codec}");
            assert!(has_tombstone(&batch), "{codec}: the segment would not record its delete horizon");

            let (verdict, out) = judged(&case.judge(None), &out);
            assert_eq!(verdict, BatchRetention::Changed { removed: 1 }, "{codec}");
            assert!(!has_tombstone(&BatchView::parse(&out).expect("a batch")), "{codec}");

            // As in Kafka, an empty batch is not compressed.
            let (_, out) = judged(&case.judge(None), &pack(&batch_of(&sent[..1], 0, 42), codec));
            assert_eq!(BatchHeader::parse(&out).map(|header| header.compression()), Ok(Compression::None));
        }
    }

    #[test]
    fn undecodable_compressed_batch_is_unreadable() {
        let case = Case::new(&[1], &[]);
        for attributes in [1, 2, 3, 4] {
            let bytes = batch_of(&[(1, Some(vec![1]), 0)], attributes, -1);
            let batch = BatchView::parse(&bytes).expect("a batch");
            let judged = case.judge(None).judge(&batch, &mut Scratch::default());
            assert_eq!(judged, Err(Unreadable), "{attributes}");
        }
    }
}
