//! The source of transaction outcomes for a follower's `read_committed` [filter](crate::log::isolation::filter).
//!
//! A follower has no coordinator to ask which transactions are open. It starts from the partition's newest producer
//! snapshot (F-45) and scans the batches after it. Only a broker can end a transaction, so without one the reader waits.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::batch::header::BatchHeader;
use crate::batch::numbering::NAMED_PRODUCER_ID_MIN;
use crate::batch::outcomes::Outcomes;
use crate::broker::partition::producer_state::snapshot;
use crate::broker::partition::producer_state::state::ProducerStates;
use crate::broker::topic::data_dir;
use crate::clients::follower::catalog::Catalog;
use crate::clients::follower::cursor::FileCursor;
use crate::clients::follower::cursor::files::PartitionFiles;
use crate::common::error::{Error, Result};
use crate::common::sorted::CompactSort;
use crate::common::types::Offset;
use crate::log::batch_cursor::BatchCursor;
use crate::log::isolation::TRANSACTION_TOPIC;
use crate::log::isolation::filter::{MarkerSource, Scanned};
use crate::platform::sync::plain::Mutex;
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;

/// The number of batches whose outcomes one scan keeps, which limits it to a few MiB. Further batches are only searched
/// for the markers of these, and get a scan of their own later.
const SCAN_BATCHES_MAX: usize = 64 << 10;

/// The transaction markers in a partition's files, as far as one reader needs them.
#[derive(Debug)]
pub(super) struct FileMarkers {
    catalog: Arc<Catalog>,
    files: Arc<PartitionFiles>,
    /// Whether the transactions that began before the reader's start or last seek are known to have ended. Until then,
    /// the reader waits for `stable`, and afterwards for `ahead`.
    has_started: bool,
    /// The scan that finds the outcomes of the batches at and after the reader's position.
    ahead: Option<Box<MarkerScan>>,
    /// The scan that finds the oldest open transaction of the partition. Queries such as the lag advance it too.
    stable: Mutex<Option<Box<MarkerScan>>>,
}

impl FileMarkers {
    pub(super) fn new(catalog: &Arc<Catalog>, files: &Arc<PartitionFiles>) -> Self {
        let catalog = Arc::clone(catalog);
        let files = Arc::clone(files);
        Self { catalog, files, has_started: false, ahead: None, stable: Mutex::default() }
    }

    /// Drops the scans after records were taken back, because they may have seen markers that were taken back too.
    pub(super) fn reset(&mut self) {
        *self = Self::new(&self.catalog, &self.files);
    }

    /// Makes the next scan look at the partition's directory again, as [`FileCursor::refresh`] does.
    pub(super) fn refresh(&mut self) {
        self.scans().for_each(|scan| scan.cursor.refresh());
    }

    /// Releases the memory maps that the scans hold.
    pub(super) fn park(&mut self) {
        self.scans().for_each(MarkerScan::park);
    }

    /// Returns the [last stable offset](Self::last_stable_offset) for a query. It keeps no memory map, because the budget
    /// of maps counts only what reads keep.
    pub(super) fn query_stable_offset(&self, end: Offset) -> Result<Offset> {
        let stable = self.last_stable_offset(end);
        self.stable.lock().iter_mut().for_each(|scan| scan.park());
        stable
    }

    /// Returns the offset at which the oldest open transaction begins, or `end` if that is lower. `end` must be within
    /// the log. A later call scans only the batches that are new.
    ///
    /// # Errors
    /// The errors of [`Catalog::refresh`] and [`FileCursor::next`], except for corruption.
    fn last_stable_offset(&self, end: Offset) -> Result<Offset> {
        let mut stable = self.stable.lock();
        let known = stable.as_ref().map_or(0, |scan| scan.outcomes.stable_end());
        if known >= end {
            return Ok(end);
        }
        let Some(from) = self.stable_in_snapshot(known)?.map(|from| from.min(end)) else { return Ok(end) };
        let mut kept = stable.take().filter(|_| known >= from);
        kept.iter_mut().for_each(|scan| scan.cursor.refresh());
        // A kept scan fails if records were taken back or deleted since. A new one reports any lasting error.
        kept.take_if(|scan| scan.scan_to(end).is_err());
        let scan = kept.map_or_else(|| self.scan_between(from, end), Ok)?;
        let scan = stable.insert(scan);
        let first_open = scan.outcomes.first_open().filter(|first| *first < end);
        match first_open {
            Some(first) => Ok(first.max(self.files.offsets()?.start).min(end)),
            None => {
                scan.park();
                Ok(end)
            }
        }
    }

    fn scans(&mut self) -> impl Iterator<Item = &mut MarkerScan> {
        self.ahead.as_deref_mut().into_iter().chain(self.stable.get_mut().as_deref_mut())
    }

    /// Does the work of [`MarkerSource::scan`].
    fn scan_ahead(&mut self, cursor: &FileCursor, batch: &BatchView<'_>, position: Offset) -> Result<Scanned<'_>> {
        if !self.has_started && self.last_stable_offset(position)? < position {
            return Ok(Scanned::WaitFor(position));
        }
        self.has_started = true;
        let header = batch.header();
        let end = batch.header().end_offset();
        if !header.is_transactional_data() {
            return Ok(Scanned::NoOutcome);
        }
        // The scan is of no use if it saw another batch here, before compaction or recovery changed the files.
        self.ahead.take_if(|scan| !scan.has_seen(header) || scan.scan_to(end).is_err());
        let scan = self.ahead.get_or_insert_with(|| {
            let mut scan = MarkerScan::new(position, cursor.fork());
            scan.add(batch, position);
            scan
        });
        Ok(if scan.scan_to(end)? { Scanned::Known(&scan.outcomes) } else { Scanned::WaitFor(end) })
    }

    /// Starts a scan at `from`, or at the log start if that is later, and runs it until `end` is stable or the log ends.
    fn scan_between(&self, mut from: Offset, end: Offset) -> Result<Box<MarkerScan>> {
        loop {
            let mut scan = MarkerScan::new(from, FileCursor::new(Arc::clone(&self.files), from));
            match scan.scan_to(end) {
                Err(Error::OffsetOutOfRange { offset, first, .. }) if offset < first && from < first => from = first,
                scanned => return scanned.map(|_| scan),
            }
        }
    }

    /// Returns an offset before which no open transaction begins, from the newest intact producer snapshot. The result
    /// may be as low as `known`, which is such an offset. Returns `None` if the partition has never had a transaction.
    fn stable_in_snapshot(&self, known: Offset) -> Result<Option<Offset>> {
        if self.catalog.refresh()?.get(TRANSACTION_TOPIC).is_err() {
            return Ok(None);
        }
        let fs = &**self.catalog.fs();
        let dir = self.files.dir();
        let owner = Owner { topic: self.files.topic_id(), partition: self.files.name().partition };
        let snapshot_offset = |name: &String| match FileName::parse(name) {
            Some(FileName::Producers(offset)) => Some(offset),
            _ => None,
        };
        let mut offsets: Vec<_> = data_dir::list(fs, dir)?.iter().flatten().filter_map(snapshot_offset).collect();
        offsets.compact_sort();
        for offset in offsets.iter().rev().copied().take_while(|offset| *offset > known) {
            match snapshot::read(fs, dir, owner, offset) {
                Ok(Some(states)) if self.omits_transactions(&states, known) => break,
                Ok(Some(states)) => {
                    let starts = states.entries.values().filter_map(|producer| producer.transaction_start);
                    return Ok(Some(starts.fold(offset, Offset::min)));
                }
                Ok(None) => {}
                // The broker has just replaced it with a newer one.
                Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        // A snapshot is written before the first batch with a producer ID (F-20).
        Ok((!offsets.is_empty()).then_some(known))
    }

    /// Returns whether a snapshot lacks transactions that may be open at or after `known`. The first release records
    /// none (F-45), so if the snapshot has none, each producer's last batch decides.
    fn omits_transactions(&self, states: &ProducerStates, known: Offset) -> bool {
        let mut cursor = FileCursor::new(Arc::clone(&self.files), known);
        let mut producers = states.entries.range(..NAMED_PRODUCER_ID_MIN).filter(|(_, producer)| producer.end > known);
        !states.has_transactions()
            && producers.any(|(id, producer)| may_have_batch(&mut cursor, *id, &(producer.end - 1..producer.end)))
    }
}

impl MarkerSource for FileMarkers {
    type Cursor = FileCursor;

    fn restart(&mut self, _cursor: &FileCursor) {
        self.has_started = false;
        self.ahead = None;
    }

    fn is_clear(&self) -> bool {
        self.has_started
    }

    #[inline]
    fn may_read(&mut self, cursor: &FileCursor, blocked: Option<Offset>) -> Result<bool> {
        if let Some(end) = blocked {
            let scan = if self.has_started { &mut self.ahead } else { self.stable.get_mut() };
            match scan.as_mut().map(|scan| scan.scan_to(end)) {
                Some(Ok(false)) => return Ok(false),
                Some(Ok(true)) | None => {}
                // The reader's cursor or a new scan reports the error if it lasts.
                Some(Err(_)) => *scan = None,
            }
        }
        self.ahead.take_if(|scan| scan.outcomes.next <= cursor.position());
        Ok(true)
    }

    fn scan(&mut self, cursor: &FileCursor, batch: &BatchView<'_>, position: Offset) -> Result<Scanned<'_>> {
        self.scan_ahead(cursor, batch, position).map_err(|error| overtaken_at(position, error))
    }

    fn is_compacted_away(&mut self, _cursor: &FileCursor, header: &BatchHeader, position: Offset) -> Result<bool> {
        let Some(current) = self.ahead.as_mut().and_then(|scan| scan.after_gap.as_mut()) else { return Ok(false) };
        let is_left = has_batch(current, header.producer_id, &(position..header.end_offset()));
        Ok(!is_left.map_err(|error| overtaken_at(position, error))?)
    }
}

/// Makes a scan's error name the reader's `position`. If retention has overtaken a scan, it has overtaken the reader too.
fn overtaken_at(position: Offset, mut error: Error) -> Error {
    if let Error::OffsetOutOfRange { offset, .. } = &mut error {
        *offset = position;
    }
    error
}

/// A forward scan of a partition's files for transaction markers.
///
/// Compaction removes an aborted transaction, and later its marker. A scan that saw the batches in an old file can
/// therefore miss the marker, and then wait forever or take the producer's next marker for it. The missing marker always
/// leaves a gap or an empty batch, and after one the scan checks its batches against the current files.
#[derive(Debug)]
struct MarkerScan {
    cursor: FileCursor,
    outcomes: Outcomes,
    /// The number of batches that were added to `outcomes`.
    batches: usize,
    /// The base offset and checksum of each transactional batch among them, in order.
    seen: Vec<(Offset, u32)>,
    /// A cursor for checking that batches still exist. It was created after the last gap that may have held a marker,
    /// so it reads files that are at least as new. `None` if there was no such gap.
    after_gap: Option<FileCursor>,
    /// Whether the open transactions have yet to be checked with `after_gap`.
    has_new_gap: bool,
}

impl MarkerScan {
    fn new(from: Offset, cursor: FileCursor) -> Box<Self> {
        let outcomes = Outcomes::new(from);
        Box::new(Self { cursor, outcomes, batches: 0, seen: Vec::new(), after_gap: None, has_new_gap: false })
    }

    fn is_full(&self) -> bool {
        self.batches >= SCAN_BATCHES_MAX
    }

    fn has_seen(&self, header: &BatchHeader) -> bool {
        self.seen.binary_search(&(header.base_offset, header.crc)).is_ok()
    }

    fn park(&mut self) {
        self.cursor.park();
        self.after_gap.iter_mut().for_each(FileCursor::park);
    }

    /// Scans until the outcome of every transaction before `end` is known. Returns `false` if the log ends first.
    fn scan_to(&mut self, end: Offset) -> Result<bool> {
        while self.outcomes.stable_end() < end {
            if self.is_full() && !self.outcomes.has_open() {
                let from = self.outcomes.next;
                let mut cursor = self.cursor.fork();
                cursor.seek(from);
                *self = *Self::new(from, cursor);
            }
            let position = self.cursor.position();
            match self.cursor.next() {
                Ok(Some(fetched)) => self.add(&fetched.batch()?, position),
                Ok(None) if self.cursor.position() > position => {
                    self.note_gap();
                    if !self.is_full() {
                        self.outcomes.add_gap(self.cursor.position());
                    }
                }
                Ok(None) => {
                    let Some(current) = self.after_gap.as_mut().filter(|_| self.has_new_gap) else { return Ok(false) };
                    self.outcomes.forget_compacted(|id, offsets| may_have_batch(current, id, offsets));
                    self.has_new_gap = false;
                }
                Err(Error::Damaged(damage)) if damage.to > position => {
                    self.outcomes.doubt_open(&damage, false);
                    self.cursor.seek(damage.to);
                    if !self.is_full() {
                        self.outcomes.next = damage.to;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Takes note of `batch`, which the cursor found when it was at `position`.
    fn add(&mut self, batch: &BatchView<'_>, position: Offset) {
        let header = batch.header();
        if header.base_offset > position || header.records_count == 0 {
            self.note_gap();
        }
        if self.is_full() {
            return self.outcomes.end_transaction(batch);
        }
        self.outcomes.add(batch);
        self.batches += 1;
        if header.is_transactional_data() {
            self.seen.push((header.base_offset, header.crc));
        }
    }

    fn note_gap(&mut self) {
        if self.outcomes.has_open() {
            self.after_gap = Some(FileCursor::new(Arc::clone(self.cursor.files()), self.outcomes.from));
            self.has_new_gap = true;
        }
    }
}

/// Returns whether the partition has a transactional batch of this producer in `offsets`.
fn has_batch(cursor: &mut FileCursor, producer_id: i64, offsets: &Range<Offset>) -> Result<bool> {
    // Reading past a few offsets, such as a marker, costs less than a seek.
    const NEAR: Offset = 64;
    if offsets.start.checked_sub(cursor.position()).is_none_or(|distance| distance > NEAR) {
        cursor.seek(offsets.start);
    }
    while cursor.position() < offsets.end
        && let Some(fetched) = cursor.next()?.filter(|fetched| fetched.base_offset() < offsets.end)
    {
        let header = *fetched.batch()?.header();
        if fetched.end_offset() > offsets.start && header.is_transactional_data() && header.producer_id == producer_id {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Like [`has_batch`], but returns `true` if the batches cannot be read, unless retention has deleted them.
fn may_have_batch(cursor: &mut FileCursor, producer_id: i64, offsets: &Range<Offset>) -> bool {
    has_batch(cursor, producer_id, offsets)
        .unwrap_or_else(|error| !matches!(error, Error::OffsetOutOfRange { first, .. } if first >= offsets.end))
}
