//! `read_committed` for a follower of one partition.
//!
//! The rules are those of the in-process [filter](crate::log::isolation::filter). A batch outside a transaction passes
//! after a look at its header. At a transactional batch a second cursor scans ahead for the marker, and the filter then
//! delivers the batch, drops it, or leaves the reader's cursor in front of it.
//!
//! A follower has no coordinator to ask which transactions are open. It starts from the partition's newest producer
//! snapshot (F-45) and scans the batches after it. Only a broker can end a transaction, so without one the reader waits.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::batch::header::BatchHeader;
use crate::batch::numbering::NAMED_PRODUCER_ID_MIN;
use crate::broker::partition::producer_state::snapshot;
use crate::broker::partition::producer_state::state::ProducerStates;
use crate::broker::topic::data_dir;
use crate::clients::follower::catalog::Catalog;
use crate::clients::follower::cursor::FileCursor;
use crate::clients::follower::cursor::fetched::Fetched;
use crate::clients::follower::cursor::files::PartitionFiles;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::isolation::TRANSACTION_TOPIC;
use crate::log::isolation::outcomes::Outcomes;
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;

/// The number of batches whose outcomes one scan keeps, which limits it to a few MiB. Further batches are only searched
/// for the markers of these, and get a scan of their own later.
const SCAN_BATCHES_MAX: usize = 64 << 10;

/// A `read_committed` filter over a follower's cursor. It drops the batches of aborted transactions and stops at those
/// of open ones.
#[derive(Debug)]
pub(super) struct ReadCommitted {
    catalog: Arc<Catalog>,
    files: Arc<PartitionFiles>,
    /// The cursor's offset after the filter's last read. If the cursor is elsewhere now, the reader has done a seek.
    position: Option<Offset>,
    /// Whether the transactions that began before the reader's start or last seek are known to have ended.
    has_started: bool,
    /// The scan that finds the outcomes of the batches at and after the reader's position.
    ahead: Option<Box<MarkerScan>>,
    /// The scan that finds the oldest open transaction of the partition.
    stable: Option<Box<MarkerScan>>,
    /// The offset that the reader waits to become stable: in `ahead` if it has started, and otherwise in `stable`.
    blocked: Option<Offset>,
}

impl ReadCommitted {
    pub(super) fn new(catalog: &Arc<Catalog>, files: &Arc<PartitionFiles>) -> Self {
        let (catalog, files) = (Arc::clone(catalog), Arc::clone(files));
        Self { catalog, files, position: None, has_started: false, ahead: None, stable: None, blocked: None }
    }

    /// Returns the next batch that a `read_committed` reader may see, or `None` if there is none yet. The cursor moves
    /// past aborted batches even if the result is `None` or an error.
    ///
    /// # Errors
    /// The cursor's errors. [`Error::Damaged`] for a batch whose marker may be among corrupt batches.
    pub(super) fn next(&mut self, cursor: &mut FileCursor) -> Result<Option<Fetched>> {
        if self.position != Some(cursor.position()) {
            (self.has_started, self.ahead, self.blocked) = (false, None, None);
        }
        let next = self.next_committed(cursor);
        self.position = Some(cursor.position());
        if matches!(next, Err(Error::Diverged { .. })) {
            // The scans may have seen markers that were taken back too.
            (self.has_started, self.ahead, self.stable) = (false, None, None);
        }
        next
    }

    /// Returns whether every batch outside a transaction would be delivered now. The reader may then take such batches
    /// from the cursor itself, and must call [`passed_to`](Self::passed_to) afterwards.
    pub(super) fn is_clear(&self) -> bool {
        self.has_started && self.blocked.is_none()
    }

    /// Notes that the reader has moved the cursor to `position` by reading, not by a seek.
    pub(super) fn passed_to(&mut self, position: Offset) {
        self.position = Some(position);
    }

    /// Makes the next read look at the partition's directory again, as [`FileCursor::refresh`] does. That read also
    /// uses the reader's cursor while it is blocked, so that the cursor can report lost records.
    pub(super) fn refresh(&mut self) {
        self.blocked = None;
        self.scans().for_each(|scan| scan.cursor.refresh());
    }

    /// Releases the memory maps that the filter holds.
    pub(super) fn park(&mut self) {
        self.scans().for_each(MarkerScan::park);
    }

    /// Returns the offset at which the oldest open transaction begins, or `end` if that is lower. `end` must be within
    /// the log. A later call scans only the batches that are new.
    ///
    /// # Errors
    /// The errors of [`Catalog::refresh`] and [`FileCursor::next`], except for corruption.
    pub(super) fn last_stable_offset(&mut self, end: Offset) -> Result<Offset> {
        let known = self.stable.as_ref().map_or(0, |scan| scan.outcomes.stable_end());
        if known >= end {
            return Ok(end);
        }
        let Some(from) = self.stable_in_snapshot(known)?.map(|from| from.min(end)) else { return Ok(end) };
        let mut kept = self.stable.take().filter(|_| known >= from);
        kept.iter_mut().for_each(|scan| scan.cursor.refresh());
        // A kept scan fails if records were taken back or deleted since. A new one reports any lasting error.
        kept.take_if(|scan| scan.scan_to(end).is_err());
        let scan = kept.map_or_else(|| self.scan_between(from, end), Ok)?;
        let scan = self.stable.insert(scan);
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
        self.ahead.as_deref_mut().into_iter().chain(self.stable.as_deref_mut())
    }

    fn next_committed(&mut self, cursor: &mut FileCursor) -> Result<Option<Fetched>> {
        if let Some(end) = self.blocked {
            let scan = if self.has_started { &mut self.ahead } else { &mut self.stable };
            match scan.as_mut().map(|scan| scan.scan_to(end)) {
                Some(Ok(false)) => return Ok(None),
                Some(Ok(true)) | None => {}
                // The reader's cursor or a new scan reports the error if it lasts.
                Some(Err(_)) => *scan = None,
            }
            self.blocked = None;
        }
        loop {
            let position = cursor.position();
            self.ahead.take_if(|scan| scan.outcomes.next <= position);
            let Some(fetched) = cursor.next()? else { return Ok(None) };
            let position = position.max(fetched.base_offset());
            match self.classify(cursor, &fetched, position) {
                Ok(Verdict::Deliver) => return Ok(Some(fetched)),
                Ok(Verdict::Drop) => {}
                Ok(Verdict::WaitFor(end)) => {
                    self.blocked = Some(end);
                    cursor.rewind(position);
                    return Ok(None);
                }
                Err(mut error) => {
                    // If retention has overtaken a scan, it has overtaken the reader too.
                    if let Error::OffsetOutOfRange { offset, .. } = &mut error {
                        *offset = position;
                    }
                    cursor.rewind(position);
                    return Err(error);
                }
            }
        }
    }

    /// Decides whether to deliver `fetched`, drop it, or wait for a marker. `cursor` has just returned the batch, and
    /// `position` is the first of its offsets that the reader wants.
    fn classify(&mut self, cursor: &FileCursor, fetched: &Fetched, position: Offset) -> Result<Verdict> {
        if !self.has_started && self.last_stable_offset(position)? < position {
            return Ok(Verdict::WaitFor(position));
        }
        self.has_started = true;
        let (batch, end) = (fetched.batch()?, fetched.end_offset());
        if !is_transactional_data(batch.header()) {
            return Ok(Verdict::Deliver);
        }
        // The scan is of no use if it saw another batch here, before compaction or recovery changed the files.
        self.ahead.take_if(|scan| !scan.has_seen(batch.header()) || scan.scan_to(end).is_err());
        let scan = self.ahead.get_or_insert_with(|| {
            let mut scan = MarkerScan::new(position, cursor.fork());
            scan.add(&batch, position);
            scan
        });
        if !scan.scan_to(end)? {
            return Ok(Verdict::WaitFor(end));
        }
        if let Some((damage, _)) = scan.outcomes.doubt(position..end) {
            return Err(Error::Damaged(Arc::new(damage)));
        }
        let is_hidden = scan.outcomes.hidden_end(position).is_some() || scan.is_compacted_away(&batch, position)?;
        Ok(if is_hidden { Verdict::Drop } else { Verdict::Deliver })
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
        let (fs, dir) = (&**self.catalog.fs(), self.files.dir());
        let owner = Owner { topic: self.files.topic_id(), partition: self.files.name().partition };
        let snapshot_offset = |name: &String| match FileName::parse(name) {
            Some(FileName::Producers(offset)) => Some(offset),
            _ => None,
        };
        let mut offsets: Vec<_> = data_dir::list(fs, dir)?.iter().flatten().filter_map(snapshot_offset).collect();
        offsets.sort_unstable();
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

enum Verdict {
    Deliver,
    Drop,
    /// The reader has to wait until every transaction that began before this offset has ended.
    WaitFor(Offset),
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
                let (from, mut cursor) = (self.outcomes.next, self.cursor.fork());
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
        if is_transactional_data(header) {
            self.seen.push((header.base_offset, header.crc));
        }
    }

    fn note_gap(&mut self) {
        if self.outcomes.has_open() {
            self.after_gap = Some(FileCursor::new(Arc::clone(self.cursor.files()), self.outcomes.from));
            self.has_new_gap = true;
        }
    }

    /// Returns whether compaction has removed `batch`, so that the marker which the scan found may not be its own.
    fn is_compacted_away(&mut self, batch: &BatchView<'_>, position: Offset) -> Result<bool> {
        let Some(current) = &mut self.after_gap else { return Ok(false) };
        Ok(!has_batch(current, batch.header().producer_id, &(position..batch.header().end_offset()))?)
    }
}

fn is_transactional_data(header: &BatchHeader) -> bool {
    header.is_transactional() && !header.is_control()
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
        if fetched.end_offset() > offsets.start && is_transactional_data(&header) && header.producer_id == producer_id {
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
