//! The job store: an internal topic with copies of the records of parked jobs (F-52).
//!
//! A copy is a record batch with the job's one record at its original offset. It is split into chunks, which are
//! consecutive records of the store. A job of any size therefore fits, and a count of offsets measures space.
//!
//! - JOBS-1: a copy is durable before the queue's state refers to it.
//! - JOBS-2: that reference is durable before the queue's committed offset passes the job, or an older copy is deleted.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{BatchBuilder, BatchView};
use crate::broker::partition::Partition;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::record::{Record, RecordView};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::log::compaction::erasure::edit_segment;
use crate::log::writer::EncodedBatch;
use crate::log::{Cursor, Fetched, Log};
use crate::platform::sync::plain::Mutex;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::StoredCopy;
use crate::queue::store::ranges::Ranges;

/// The size of every chunk of a copy but the last.
pub(in crate::queue) const CHUNK_BYTES: usize = 1024; // F-52
/// The size at which a batch of a standalone store is complete. Reading a copy verifies its whole batch.
const BATCH_BYTES: usize = 16 << 10;
/// The size at which a batch of a replicated store is complete. Each takes a round trip to a quorum.
const REPLICATED_BATCH_BYTES: usize = 256 << 10;

/// The number of chunks up to which a store is small. The copy of a finished job has to leave such a store within a minute.
pub(in crate::queue) const SMALL_CHUNKS: u64 = 4096;
/// The size from which a small standalone store rolls its segment, because [erasing](JobStore::blank_segment) a copy rewrites one.
const SMALL_SEGMENT_BYTES: u64 = 32 << 10;
/// The number of segments from which moving all copies is better than rolling another one to erase a copy.
const SMALL_SEGMENTS_MAX: usize = 256;

/// The most segments that a store keeps mapped.
const MAPPED_SEGMENTS_MAX: usize = 512;

/// An open job store.
#[derive(Debug)]
pub(crate) struct JobStore {
    /// Keeps the topic open.
    _topic: Topic,
    partition: Arc<Partition>,
    /// The batch that was read last in each segment, by the segment's base offset. Jobs that are due together are often
    /// stored together. Otherwise the batch keeps its segment mapped, which takes ten times as long as a read.
    last_read: Mutex<SortedMap<Offset, Fetched>>,
}

/// Encodes `record` as a batch of its own, at its original offset.
///
/// # Errors
/// [`Error::InvalidRecord`] if the record is too large for a batch.
pub(crate) fn encode_copy(record: &RecordView<'_>) -> Result<Vec<u8>> {
    let key = record.key;
    let value = record.value;
    let headers = record.headers().collect();
    encode_at(&Record { key, value, headers, timestamp: None, partition: None }, record.offset(), record.timestamp())
}

/// Encodes `record` like [`encode_copy`], with this offset and timestamp.
pub(crate) fn encode_at(record: &Record<'_>, offset: Offset, timestamp: Timestamp) -> Result<Vec<u8>> {
    let mut builder = BatchBuilder::new();
    let pushed = builder.push(record, timestamp);
    pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
    Ok(take_at(builder, offset))
}

/// Returns the batch of `builder` with the base offset `offset`.
pub(crate) fn take_at(mut builder: BatchBuilder, offset: Offset) -> Vec<u8> {
    let mut bytes = builder.take();
    // The base offset is the first field of a batch, and the checksum does not cover it.
    bytes[..8].copy_from_slice(&offset.to_be_bytes());
    bytes
}

/// Returns whether `bytes`, the first chunks of a copy, are all of it.
pub(crate) fn is_whole(bytes: &[u8]) -> bool {
    // A batch starts with its base offset and the length of the rest.
    let length = bytes.get(8..12).and_then(|length| length.try_into().ok()).map(u32::from_be_bytes);
    length.is_some_and(|length| bytes.len() - 12 >= length as usize)
}

/// Turns the chunks of a copy into the record of the job at `offset`. Returns `None` if they hold anything else, which
/// happens if a forced recovery has reused the store's offsets.
pub(crate) fn assemble(bytes: Vec<u8>, offset: Offset) -> Option<JobRecord> {
    BatchView::parse(&bytes).ok()?.verify().ok()?;
    JobRecord::of_single_batch(bytes).filter(|record| record.offset() == offset)
}

/// Returns a batch of the store with empty values for the chunks that are not `used`, unless it has those already (F-52).
fn blanked(batch: &BatchView<'_>, used: &Ranges) -> Option<Vec<u8>> {
    let chunks = batch.records().collect::<Result<Vec<_>, _>>().ok()?;
    chunks.iter().find(|chunk| !used.contains(chunk.offset()) && !chunk.value().is_empty())?;
    let header = batch.header();
    let mut chunks = chunks.iter().peekable();
    let mut builder = BatchBuilder::new();
    for offset in header.base_offset..header.end_offset() {
        let chunk = chunks.next_if(|chunk| chunk.offset() == offset).filter(|_| used.contains(offset));
        builder.push(&Record::new(chunk.map_or(&[][..], |chunk| chunk.value())), header.max_timestamp).ok()?;
    }
    Some(take_at(builder, header.base_offset))
}

impl JobStore {
    /// Opens the store in the topic `name`, and creates that if needed.
    ///
    /// # Errors
    /// Any error from opening or creating the topic.
    pub(crate) fn open(registry: &Registry, name: &str) -> Result<Self> {
        let topic = Changelog::ensure_topic(registry, name)?;
        Ok(Self { partition: Arc::clone(topic.partition(0)?), _topic: topic, last_read: Mutex::default() })
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        self.partition.log()
    }

    /// Appends `copies`, blocks until they are durable, and returns their places. The caller must be the only writer.
    ///
    /// # Errors
    /// Any error from the append or the fsync. [`Error::NotCoordinator`] if another node has written in between.
    pub(crate) fn append(&self, copies: &[Vec<u8>], now: Timestamp) -> Result<Vec<StoredCopy>> {
        let batch_bytes = if self.partition.is_replicated() { REPLICATED_BATCH_BYTES } else { BATCH_BYTES };
        let added: usize = copies.iter().map(|copy| copy.len().div_ceil(CHUNK_BYTES)).sum();
        let stored = self.log().end().saturating_sub(self.log().start());
        let is_small = !self.partition.is_replicated() && stored + added as u64 <= SMALL_CHUNKS;
        let mut chunks = copies.iter().flat_map(|copy| copy.chunks(CHUNK_BYTES)).peekable();
        let mut builder = BatchBuilder::new();
        let mut written = None;
        while let Some(chunk) = chunks.next() {
            builder.push(&Record::new(chunk), now).expect("a chunk fits into a batch");
            if builder.len() >= batch_bytes || chunks.peek().is_none() {
                let count = builder.count();
                if is_small {
                    self.roll_small_segment(now);
                }
                let base = self.partition.append(EncodedBatch { bytes: builder.seal(), count, max_timestamp: now })?;
                builder.clear();
                let written = written.get_or_insert(base..base);
                if std::mem::replace(&mut written.end, base + u64::from(count)) != base {
                    return Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() });
                }
            }
        }
        let mut written = written.unwrap_or_default();
        if !seeded_bug!("queue_parks_before_copy_is_synced") {
            self.log().sync_to(written.end)?;
        }
        let place = |copy: &Vec<u8>| {
            let position = written.start;
            let chunks = copy.len().div_ceil(CHUNK_BYTES);
            written.start += chunks as u64;
            StoredCopy { position, chunks: u16::try_from(chunks).unwrap_or(u16::MAX) }
        };
        Ok(copies.iter().map(place).collect())
    }

    fn roll_small_segment(&self, now: Timestamp) {
        let log = self.log();
        if log.segment_of(log.end()).is_some_and(|base| log.stored_bytes_from(base) >= SMALL_SEGMENT_BYTES) {
            // A larger segment only makes an erasure write more.
            let _ = self.partition.roll_if_old(now, Some(Offset::MAX));
        }
    }

    pub(in crate::queue) fn is_replicated(&self) -> bool {
        self.partition.is_replicated()
    }

    /// Returns whether moving all copies of a small store is better than rolling another segment to erase one.
    pub(in crate::queue) fn has_many_segments(&self) -> bool {
        let log = self.log();
        let mut bases = std::iter::successors(log.segment_of(log.end()), |base| log.segment_of(base.checked_sub(1)?));
        bases.nth(SMALL_SEGMENTS_MAX).is_some()
    }

    /// Returns the position after the last chunk of `copy`. Reads a copy that has more chunks than its entry can count.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub(in crate::queue) fn end_of(&self, copy: StoredCopy) -> Result<Offset> {
        let bytes = if copy.end() == Offset::MAX { self.read(copy.position)? } else { None };
        Ok(bytes.map_or(copy.end(), |bytes| copy.position + bytes.len().div_ceil(CHUNK_BYTES) as u64))
    }

    /// Empties the chunks of a standalone store's segment that are not `used`, unless those at `positions` are empty already.
    /// Returns `false` if the segment cannot be rewritten now. The caller must be the only writer, and the state that no longer
    /// uses those chunks must be durable.
    ///
    /// # Errors
    /// Any error from reading or rewriting the segment.
    pub(in crate::queue) fn blank_segment(
        &self,
        positions: Range<Offset>,
        used: &Ranges,
        now: Timestamp,
    ) -> Result<bool> {
        let log = self.log();
        let mut next = positions.start.max(log.start());
        while let Some(unused) = Some(used.end_of(next).unwrap_or(next)).filter(|unused| *unused < positions.end) {
            let Some(fetched) = self.fetch(unused)? else { return Ok(false) };
            next = fetched.end_offset();
            if blanked(&fetched.batch()?, used).is_none() {
                continue;
            }
            drop(fetched);
            if log.segment_of(unused) == log.segment_of(log.end()) {
                self.partition.roll_if_old(now, Some(Offset::MAX))?;
            }
            let edited = edit_segment(log, unused, &|batch| blanked(batch, used));
            self.last_read.lock().clear();
            return edited;
        }
        Ok(true)
    }

    /// Reads the copy at `position`. Returns `None` if it has been deleted, or is corrupt and the broker skips corruption.
    ///
    /// # Errors
    /// As [`Cursor::next`]. [`Error::Timeout`] while the copy is being repaired, because this never waits.
    pub(crate) fn read(&self, position: Offset) -> Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let mut next = position;
        while !is_whole(&bytes) {
            let Some(fetched) = self.fetch(next)? else { return Ok(None) };
            for chunk in fetched.batch()?.records_from(next) {
                match chunk.map_err(|error| self.log().unreadable(&fetched, error))?.value() {
                    [] => return Ok(None),
                    chunk => bytes.extend_from_slice(chunk),
                }
                if is_whole(&bytes) {
                    break;
                }
            }
            next = fetched.end_offset();
        }
        Ok(Some(bytes))
    }

    /// Returns the batch that holds `offset`.
    fn fetch(&self, offset: Offset) -> Result<Option<Fetched>> {
        let holds = |fetched: &Fetched| (fetched.base_offset()..fetched.end_offset()).contains(&offset);
        let log = self.log();
        let segment = log.segment_of(offset).unwrap_or(offset);
        if let Some(fetched) = self.last_read.lock().get(&segment).filter(|fetched| holds(fetched)) {
            return Ok(Some(fetched.clone()));
        }
        let mut cursor = Cursor::mapped(Arc::clone(log), offset);
        let fetched = match cursor.next_when_repaired(log.end()) {
            Ok(None) if cursor.awaits_repair() => {
                let way_out = "the job is delivered once another node has supplied the data";
                return Err(Error::Timeout {
                    what: "repairing the copy of a waiting job",
                    after: Duration::ZERO,
                    way_out,
                });
            }
            Err(Error::OffsetOutOfRange { .. }) => None,
            fetched => fetched?.filter(holds),
        };
        let mut last_read = self.last_read.lock();
        last_read.extend(fetched.clone().map(|fetched| (segment, fetched)));
        if last_read.len() > MAPPED_SEGMENTS_MAX {
            last_read.pop_first();
        }
        Ok(fetched)
    }

    /// Deletes the copies before `position`.
    ///
    /// # Errors
    /// As [`Partition::delete_before`].
    pub(crate) fn trim_to(&self, position: Offset) -> Result<()> {
        self.last_read.lock().clear();
        match self.partition.is_replicated() {
            true => self.partition.trim_to(position).map(drop),
            false => self.partition.delete_before(position).map(drop),
        }
    }
}
