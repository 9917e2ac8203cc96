//! Consumer lag that excludes transaction markers and aborted records.
//!
//! No file records their offsets, so the index scans the backlog on demand and caches the result. A partition without
//! transactions is never scanned.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::common::config::Visibility;
use crate::common::types::Offset;
use crate::log::Log;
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
    /// The cached results of scanning the log for transaction outcomes, most recently used last. The lock is held while
    /// the log is read, and appends never take it.
    scans: Mutex<Vec<TransactionScan>>,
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
        let offsets = self.skip_released(offsets.start)..offsets.end;
        let count = |scan: &mut TransactionScan| {
            let scan_end = self.end().min(log.visible_end(Visibility::APPENDED));
            let mut steps = 0..LAG_SCAN_BYTES / STEP_BYTES;
            while scan.outcomes.next < scan_end
                && scan.outcomes.len() < RANGES_MAX
                && steps.next().is_some()
                && step(scan, log)
            {}
            let first_open =
                scan.outcomes.first_open().filter(|_| counted == Counted::Committed && scan.outcomes.next >= scan_end);
            let offsets = offsets.start..first_open.map_or(offsets.end, |first| first.min(offsets.end));
            scan.outcomes.count_records(&offsets, counted == Counted::All)
        };
        let all = offsets.end.saturating_sub(offsets.start);
        if all == 0 { 0 } else { self.with_scan(log, offsets.start, count).unwrap_or(all) }
    }

    /// Skips the transaction markers and aborted records at `position`, and returns the offset after them. Reads at
    /// most about `bytes` of the log, so it may stop early.
    pub(crate) fn next_readable(&self, log: &Arc<Log>, position: Offset, bytes: usize) -> Offset {
        let mut next = self.skip_released(position);
        if next < log.start() {
            return position;
        }
        self.with_scan(log, next, |scan| {
            let (mut steps, mut has_more) = (0..bytes / STEP_BYTES, true);
            loop {
                while let Some(end) = scan.outcomes.hidden_end(next) {
                    next = end;
                }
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

    /// Calls `read` with a cached or new scan of transaction outcomes that covers the offset `position`. Returns `None`
    /// if the log is on another node or has no transactional batches from `position` on.
    fn with_scan<R>(&self, log: &Log, position: Offset, read: impl FnOnce(&mut TransactionScan) -> R) -> Option<R> {
        let position = position.max(log.start());
        if position >= self.end() || log.remote().is_some() {
            return None;
        }
        let mut scans = self.scans.lock();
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

/// Scans the next part of `log` for transaction outcomes, and returns whether there is more to scan. Read errors are
/// ignored, because consumers will hit and report them.
fn step(scan: &mut TransactionScan, log: &Arc<Log>) -> bool {
    scan.advance(log, STEP_BYTES).unwrap_or(false)
}
