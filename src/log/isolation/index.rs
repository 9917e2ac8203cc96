//! Consumer lag that excludes transaction markers and aborted records.
//!
//! No file records their offsets, so the index scans the backlog on demand and caches the result. A partition without
//! transactions is scanned only if it ends in a gap.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::common::config::Visibility;
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;
use crate::log::isolation::scan::TransactionScan;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};

/// The maximum number of bytes that one lag query scans. Offsets beyond that count as records until a later query scans
/// them.
pub(crate) const LAG_SCAN_BYTES: usize = 16 << 20;
const STEP_BYTES: usize = 256 << 10;
/// The maximum number of cached transaction scans per partition. Readers at distant offsets each need their own scan.
const SCANS_MAX: usize = 8;
/// The maximum number of offset ranges (of markers and aborted records) that one cached transaction scan holds. They
/// take about 2 MiB.
const RANGES_MAX: usize = 64 << 10;

/// The selection of records that count as lag. Transaction markers never count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Counted {
    /// All records, for a `read_uncommitted` consumer.
    All,
    /// All records except aborted ones. This is used for groups, because the broker does not know their members'
    /// isolation level.
    NotAborted,
    /// The records that a `read_committed` reader can get now.
    Committed,
}

/// An in-memory index of the offsets of a partition's transaction markers and aborted records.
#[derive(Debug)]
pub(crate) struct TransactionIndex {
    /// An upper bound: no transactional batch is at or after this offset.
    end: AtomicU64,
    /// The cached results of scanning the log for transaction outcomes, most recently used last, after the number of
    /// segment rewrites for which they hold. The lock is held while the log is read, and appends never take it.
    scans: Mutex<(u64, Vec<TransactionScan>)>,
    /// Offset ranges that hold only transaction markers and aborted records. Retention may delete them even if a reader
    /// is positioned in one.
    released: Mutex<Vec<Range<Offset>>>,
}

impl TransactionIndex {
    pub(crate) fn new() -> Self {
        Self { end: AtomicU64::new(0), scans: Mutex::default(), released: Mutex::default() }
    }

    /// Records that there may be transactional batches before `end`.
    pub(crate) fn expect_before(&self, end: Offset) {
        // Relaxed: the writer calls this before it publishes the batch, and readers load the log's end first.
        self.end.fetch_max(end, Ordering::Relaxed);
    }

    /// Marks the partition as transactional if `batch`, which is about to be appended, is transactional.
    pub(crate) fn note(&self, batch: &BatchView<'_>) {
        if batch.header().is_transactional() {
            self.expect_before(Offset::MAX);
        }
    }

    /// Counts the records in `offsets` that are selected by `counted`.
    ///
    /// Every offset that was not scanned counts as a record. The result is therefore only an upper bound if the log is
    /// on another node, cannot be read, or needs a scan of more than [`LAG_SCAN_BYTES`].
    pub(crate) fn lag(&self, log: &Arc<Log>, offsets: Range<Offset>, counted: Counted) -> u64 {
        self.count(log, offsets, counted, true)
    }

    /// Counts like [`lag`](Self::lag) for one consumer, which is compared with no other view of the log. If the log is
    /// scanned, none of the gaps that compaction has left count.
    pub(crate) fn consumer_lag(&self, log: &Arc<Log>, offsets: Range<Offset>, counted: Counted) -> u64 {
        self.count(log, offsets, counted, false)
    }

    fn count(&self, log: &Arc<Log>, offsets: Range<Offset>, counted: Counted, with_gaps: bool) -> u64 {
        let offsets = self.skip_released(offsets.start)..offsets.end;
        let all = offsets.end.saturating_sub(offsets.start);
        if all == 0 {
            return 0;
        }
        let log_end = log.visible_end(Visibility::APPENDED);
        let scan_end = if ends_in_gap(log, log_end) { log_end } else { self.end().min(log_end) };
        let count = |scan: &mut TransactionScan| {
            let mut steps = 0..LAG_SCAN_BYTES / STEP_BYTES;
            while scan.outcomes.next < scan_end
                && scan.outcomes.len() < RANGES_MAX
                && steps.next().is_some()
                && step(scan, log)
            {}
            let first_open =
                scan.outcomes.first_open().filter(|_| counted == Counted::Committed && scan.outcomes.next >= scan_end);
            let offsets = offsets.start..first_open.map_or(offsets.end, |first| first.min(offsets.end));
            if !with_gaps {
                return scan.outcomes.count_without_gaps(&offsets, counted == Counted::All);
            }
            let readable_end = first_open.or(Some(scan.outcomes.next).filter(|next| *next >= log_end));
            scan.outcomes.count_records(&offsets, counted == Counted::All, readable_end)
        };
        self.with_scan(log, offsets.start..scan_end, count).unwrap_or(all)
    }

    /// Skips the transaction markers and aborted records at `position`, and returns the offset after them. Reads at
    /// most about `bytes` of the log, so it may stop early.
    pub(crate) fn next_readable(&self, log: &Arc<Log>, position: Offset, bytes: usize) -> Offset {
        let mut next = self.skip_released(position);
        if next < log.start() {
            return position;
        }
        self.with_scan(log, next..self.end(), |scan| {
            let mut steps = 0..bytes / STEP_BYTES;
            let mut has_more = true;
            loop {
                next = scan.outcomes.skip_hidden(next);
                if next < scan.outcomes.stable_end() || !has_more || steps.next().is_none() {
                    break;
                }
                has_more = step(scan, log);
            }
        });
        next
    }

    /// Records that `offsets` holds only transaction markers and aborted records, so that retention may delete them
    /// without waiting for a reader.
    pub(crate) fn release(&self, log: &Log, offsets: Range<Offset>) {
        let mut released = self.released.lock();
        released.retain(|range| range.end >= log.start() && *range != offsets);
        released.push(offsets);
    }

    /// Returns the end of the [released](Self::release) range that contains `position`, or `position` if there is none.
    /// Such a range holds only markers and aborted records, so a reader misses nothing by skipping it after retention
    /// has deleted it.
    pub(crate) fn skip_released(&self, mut position: Offset) -> Offset {
        let released = self.released.lock();
        while let Some(range) = released.iter().find(|range| range.contains(&position)) {
            position = range.end;
        }
        position
    }

    fn end(&self) -> Offset {
        // Relaxed: see `expect_before`.
        self.end.load(Ordering::Relaxed)
    }

    /// Calls `read` with a cached or new scan of transaction outcomes that covers the start of `offsets`. Returns `None`
    /// if the log is on another node or has none of the `offsets`.
    fn with_scan<R>(
        &self,
        log: &Log,
        offsets: Range<Offset>,
        read: impl FnOnce(&mut TransactionScan) -> R,
    ) -> Option<R> {
        let position = offsets.start.max(log.start());
        if position >= offsets.end || log.remote().is_some() {
            return None;
        }
        let mut cache = self.scans.lock();
        let (scanned_at, scans) = &mut *cache;
        let rewrites = log.segments.rewrites();
        // Compaction turns markers and aborted records into gaps, which count differently.
        if std::mem::replace(scanned_at, rewrites) != rewrites {
            scans.clear();
        }
        scans.retain(|scan| scan.outcomes.next >= log.start());
        let covering = scans.iter().rposition(|scan| (scan.outcomes.from..=scan.outcomes.next).contains(&position));
        let mut scan = covering.map_or_else(|| TransactionScan::new(position), |at| scans.remove(at));
        scan.outcomes.forget_before(if scan.outcomes.len() >= RANGES_MAX { position } else { log.start() });
        let result = read(&mut scan);
        if scans.len() == SCANS_MAX {
            scans.remove(0);
        }
        scans.push(scan);
        Some(result)
    }
}

/// Returns whether the last offset before `end` is in no batch with records. That is possible only in a sealed segment.
fn ends_in_gap(log: &Arc<Log>, end: Offset) -> bool {
    if end <= log.start() || log.remote().is_some() || !log.has_segment_between(end - 1, end) {
        return false;
    }
    let last = Cursor::new(Arc::clone(log), end - 1).next(end);
    last.is_ok_and(|last| last.is_none_or(|last| last.batch().is_ok_and(|batch| batch.header().records_count == 0)))
}

/// Scans the next part of `log` for transaction outcomes, and returns whether there is more to scan. Read errors are
/// ignored, because consumers will hit and report them.
fn step(scan: &mut TransactionScan, log: &Arc<Log>) -> bool {
    scan.advance(log, STEP_BYTES).unwrap_or(false)
}
