//! The source of transaction outcomes for a reader of an open log. It asks the coordinator which transactions are open
//! where the reader starts, and scans the log for their markers.

use std::sync::{Arc, Weak};

use crate::batch::BatchView;
use crate::batch::header::BatchHeader;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;
use crate::log::isolation::TransactionCoordinator;
use crate::log::isolation::filter::{MarkerSource, ReadCommittedFilter, Scanned};
use crate::log::isolation::scan::{TransactionScan, has_batch};

/// The number of bytes that one step of the scan for transaction markers reads. One step resolves many short
/// transactions, which saves a seek for each of them.
const SCAN_BYTES: usize = 256 << 10;

/// The transaction markers of an open log, as far as one reader needs them.
pub(crate) struct LogMarkers {
    /// The transaction coordinator. `None` in a build without the feature `listener`, and after the broker was dropped.
    /// It is weak, because the coordinator holds the broker, which owns the readers of share groups.
    coordinator: Option<Weak<dyn TransactionCoordinator>>,
    /// The offset at which the reader started or to which it last did a seek. A transaction that is open at this offset
    /// also blocks the reader.
    start: Offset,
    scan: Option<TransactionScan>,
}

impl LogMarkers {
    /// Returns a filter for a reader of an open log. A reader that may outlive the broker must keep `coordinator`.
    pub(crate) fn filter(coordinator: Option<&Arc<dyn TransactionCoordinator>>) -> Box<ReadCommittedFilter<Self>> {
        ReadCommittedFilter::new(Self { coordinator: coordinator.map(Arc::downgrade), start: 0, scan: None })
    }

    fn coordinator(&self) -> Option<Arc<dyn TransactionCoordinator>> {
        self.coordinator.as_ref()?.upgrade()
    }

    /// Returns whether the log has new batches to scan for a marker, or `None` if no scan is in progress.
    pub(crate) fn can_advance(&self, log: &Log) -> Option<bool> {
        self.scan.as_ref().map(|scan| scan.can_advance(log))
    }

    /// Returns whether batches to scan for a marker are on their way from another node.
    pub(crate) fn expects_more(&self) -> bool {
        self.scan.as_ref().is_some_and(TransactionScan::expects_more)
    }

    /// Scans until the outcome of every transaction before `end` is known. Returns `false` if a marker is not in the
    /// log yet, so that the reader has to wait.
    ///
    /// # Errors
    /// The scan's errors. [`Error::Unsupported`] at an open transaction that no coordinator is going to end.
    fn scan_to(&mut self, log: &Arc<Log>, end: Offset) -> Result<bool> {
        let Some(scan) = &mut self.scan else { return Ok(true) };
        while scan.outcomes.stable_end() < end && scan.advance(log, SCAN_BYTES)? {}
        if scan.outcomes.stable_end() >= end {
            return Ok(true);
        }
        if self.coordinator.as_ref().is_none_or(|it| it.strong_count() == 0) && !log.is_replica() {
            let remedy = match cfg!(feature = "listener") {
                true => "keep the `Broker` until the consumer is built",
                false => "enable the feature `listener`, or run `headwater serve` on the directory until it times out",
            };
            let partition = log.partition();
            let offset = scan.outcomes.stable_end();
            let what =
                format!("{partition} has an open transaction at offset {offset} that no coordinator can end; {remedy}");
            return Err(Error::Unsupported { what });
        }
        Ok(false)
    }
}

impl MarkerSource for LogMarkers {
    type Cursor = Cursor;

    fn restart(&mut self, cursor: &Cursor) {
        let log = cursor.log();
        let position = cursor.position();
        // If the coordinator does not respond, the reader may pass a transaction that began before `position`. It still
        // gets none of that transaction's records before the marker.
        let stable = self.coordinator().and_then(|it| it.last_stable_offset(log.partition_key(), position).ok());
        let stable = stable.map(|stable| stable.max(log.start())).filter(|stable| *stable < position);
        self.start = position;
        self.scan = stable.map(|stable| TransactionScan::beside(cursor, stable));
    }

    fn is_clear(&self) -> bool {
        self.scan.is_none()
    }

    #[inline]
    fn may_read(&mut self, cursor: &Cursor, blocked: Option<Offset>) -> Result<bool> {
        // If retention has overtaken the reader, its cursor reports that.
        let blocked = blocked.filter(|_| cursor.position() >= cursor.log().start());
        blocked.map_or(Ok(true), |end| self.scan_to(cursor.log(), end))
    }

    fn scan(&mut self, cursor: &Cursor, batch: &BatchView<'_>, position: Offset) -> Result<Scanned<'_>> {
        let has_outcome = batch.header().is_transactional_data();
        let end = batch.header().end_offset();
        let is_passed = |scan: &mut TransactionScan| {
            let is_behind = scan.outcomes.next < position || scan.outcomes.next == position && !has_outcome;
            is_behind && scan.outcomes.next >= self.start && scan.outcomes.first_open().is_none()
        };
        self.scan.take_if(is_passed);
        if self.scan.is_none() && !has_outcome {
            return Ok(Scanned::NoOutcome);
        }
        let log = cursor.log();
        self.scan.get_or_insert_with(|| TransactionScan::beside(cursor, position)).outcomes.forget_before(position);
        if !self.scan_to(log, end)? {
            return Ok(Scanned::WaitFor(end));
        }
        let Some(scan) = self.scan.as_ref().filter(|_| has_outcome) else { return Ok(Scanned::NoOutcome) };
        if position < scan.outcomes.from.max(log.start()) {
            // Retention overtook the reader, and may have deleted the marker before the scan got there.
            let partition = log.partition().clone();
            let first = log.start();
            let end = log.end();
            return Err(Error::OffsetOutOfRange { partition, offset: position, first, end });
        }
        Ok(Scanned::Known(&scan.outcomes))
    }

    fn is_compacted_away(&mut self, cursor: &Cursor, header: &BatchHeader, position: Offset) -> Result<bool> {
        let log = cursor.log();
        let may_be_compacted = log.settings().compacts() && log.remote().is_none();
        Ok(may_be_compacted && !has_batch(log, header.producer_id, &(position..header.end_offset()))?)
    }
}
