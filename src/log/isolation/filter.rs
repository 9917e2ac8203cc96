//! `read_committed` for one reader of one partition.
//!
//! Batches outside transactions pass after a look at their header. At a transactional batch the filter scans ahead for
//! the marker, and then delivers the batch, drops it, or leaves the cursor in front of it until the marker is appended.

use std::sync::Arc;

use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::{Cursor, Fetched};
use crate::log::isolation::TransactionCoordinator;
use crate::log::isolation::scan::TransactionScan;

/// The number of bytes that one step of the scan for transaction markers reads. One step resolves many short
/// transactions, which saves a seek for each of them.
const SCAN_BYTES: usize = 256 << 10;

/// A `read_committed` filter over a cursor. It drops the batches of aborted transactions and stops at those of open
/// ones.
pub(crate) struct ReadCommittedFilter {
    /// The transaction coordinator. `None` in a build without the feature `network`, and after the broker was dropped.
    coordinator: Option<Arc<dyn TransactionCoordinator>>,
    /// The cursor's offset after the filter's last read. If the cursor is elsewhere now, the reader has done a seek.
    position: Option<Offset>,
    /// The offset at which the reader started or to which it last did a seek. A transaction that is open at this offset
    /// also blocks the reader.
    start: Offset,
    scan: Option<TransactionScan>,
    /// The end offset of the batch at which the cursor waits for a transaction marker.
    blocked: Option<Offset>,
    skipped: Vec<Corruption>,
}

impl ReadCommittedFilter {
    pub(crate) fn new(coordinator: Option<Arc<dyn TransactionCoordinator>>) -> Self {
        Self { coordinator, position: None, start: 0, scan: None, blocked: None, skipped: Vec::new() }
    }

    /// Returns the next batch that a `read_committed` reader may see, or `None` if there is none yet. Batches are read
    /// with [`Cursor::next_when_repaired`]. The cursor moves past aborted batches even if the result is `None`.
    ///
    /// # Errors
    /// The cursor's errors. [`Error::Damaged`] for a batch whose marker may be among corrupt batches.
    /// [`Error::Unsupported`] at an open transaction that no coordinator is going to end.
    pub(crate) fn next(&mut self, log: &Arc<Log>, cursor: &mut Cursor, visible: Offset) -> Result<Option<Fetched>> {
        if self.position != Some(cursor.position()) {
            self.restart(log, cursor.position());
        }
        let next = self.next_committed(log, cursor, visible);
        self.position = Some(cursor.position());
        next
    }

    /// Returns whether every batch outside a transaction would be delivered now. The reader may then take such batches
    /// from the cursor itself, and must call [`passed_to`](Self::passed_to) afterwards.
    pub(crate) fn is_clear(&self) -> bool {
        self.scan.is_none() && self.blocked.is_none()
    }

    /// Notes that the reader has moved the cursor to `position` by reading, not by a seek.
    pub(crate) fn passed_to(&mut self, position: Offset) {
        self.position = Some(position);
    }

    /// Returns `None` if the reader is not waiting for a transaction marker. Otherwise returns whether the log has new
    /// batches to scan for the marker.
    pub(crate) fn can_unblock(&self, log: &Log, cursor: &Cursor) -> Option<bool> {
        let is_blocked = self.blocked.is_some() && self.position == Some(cursor.position());
        self.scan.as_ref().filter(|_| is_blocked).map(|scan| scan.can_advance(log))
    }

    /// Returns the batches that were skipped since the last call because corruption has made the outcome of their
    /// transaction unknown.
    pub(crate) fn take_skipped(&mut self) -> Vec<Corruption> {
        std::mem::take(&mut self.skipped)
    }

    fn restart(&mut self, log: &Log, position: Offset) {
        // If the coordinator does not respond, the reader may pass a transaction that began before `position`. It still
        // gets none of that transaction's records before the marker.
        let stable = self.coordinator.as_ref().and_then(|it| it.last_stable_offset(log.partition_key(), position).ok());
        let stable = stable.map(|stable| stable.max(log.start())).filter(|stable| *stable < position);
        (self.start, self.scan, self.blocked) = (position, stable.map(TransactionScan::new), None);
    }

    fn next_committed(&mut self, log: &Arc<Log>, cursor: &mut Cursor, visible: Offset) -> Result<Option<Fetched>> {
        if let Some(end) = self.blocked.take()
            && cursor.position() >= log.start()
            && !self.scan_to(log, end)?
        {
            return Ok(None);
        }
        loop {
            let position = cursor.position();
            let Some(fetched) = cursor.next_when_repaired(visible)? else { return Ok(None) };
            let position = position.max(fetched.base_offset());
            match self.classify(log, &fetched, position) {
                Ok(Verdict::Deliver) => return Ok(Some(fetched)),
                Ok(Verdict::Drop) => {}
                waits_or_failed => {
                    cursor.seek(position);
                    return waits_or_failed.map(|_| None);
                }
            }
        }
    }

    /// Decides whether to deliver `fetched`, drop it, or wait for its transaction marker. `position` is the cursor's
    /// position before it read the batch.
    fn classify(&mut self, log: &Arc<Log>, fetched: &Fetched, position: Offset) -> Result<Verdict> {
        let has_outcome = is_transactional_data(fetched)?;
        let is_passed = |scan: &mut TransactionScan| {
            let is_behind = scan.outcomes.next < position || scan.outcomes.next == position && !has_outcome;
            is_behind && scan.outcomes.next >= self.start && scan.outcomes.first_open().is_none()
        };
        self.scan.take_if(is_passed);
        if self.scan.is_none() && !has_outcome {
            return Ok(Verdict::Deliver);
        }
        self.scan.get_or_insert_with(|| TransactionScan::new(position)).outcomes.forget_before(position);
        if !self.scan_to(log, fetched.end_offset())? {
            return Ok(Verdict::Wait);
        }
        let Some(scan) = self.scan.as_ref().filter(|_| has_outcome) else { return Ok(Verdict::Deliver) };
        if position < scan.outcomes.from.max(log.start()) {
            // Retention overtook the reader, and may have deleted the marker before the scan got there.
            let (partition, first, end) = (log.partition().clone(), log.start(), log.end());
            return Err(Error::OffsetOutOfRange { partition, offset: position, first, end });
        }
        if let Some((damage, may_skip)) = scan.outcomes.doubt(position..fetched.end_offset()) {
            if !may_skip {
                return Err(Error::Damaged(Arc::new(damage)));
            }
            self.skipped.push(damage);
            return Ok(Verdict::Drop);
        }
        let is_hidden = scan.outcomes.hidden_end(position).is_some();
        Ok(if is_hidden || is_compacted_away(log, fetched, position)? { Verdict::Drop } else { Verdict::Deliver })
    }

    /// Scans until the outcome of every transaction before `end` is known. Returns `false` if a marker is not in the
    /// log yet, so that the reader has to wait.
    fn scan_to(&mut self, log: &Arc<Log>, end: Offset) -> Result<bool> {
        let Some(scan) = &mut self.scan else { return Ok(true) };
        while scan.outcomes.stable_end() < end && scan.advance(log, SCAN_BYTES)? {}
        if scan.outcomes.stable_end() >= end {
            return Ok(true);
        }
        if self.coordinator.is_none() && !log.is_replica() {
            let remedy = match cfg!(feature = "network") {
                true => "keep the `Broker` until the consumer is built",
                false => "enable the feature `network`, or run `headwater serve` on the directory until it times out",
            };
            let (partition, offset) = (log.partition(), scan.outcomes.stable_end());
            let what =
                format!("{partition} has an open transaction at offset {offset} that no coordinator can end; {remedy}");
            return Err(Error::Unsupported { what });
        }
        self.blocked = Some(end);
        Ok(false)
    }
}

enum Verdict {
    Deliver,
    Drop,
    Wait,
}

fn is_transactional_data(fetched: &Fetched) -> Result<bool> {
    let header = *fetched.batch()?.header();
    Ok(header.is_transactional() && !header.is_control())
}

/// Returns whether compaction has removed `fetched` from the log. A slow reader can still get such a batch from the old
/// segment file.
///
/// Compaction may also have removed the batch's abort marker. The scan would then mistake the producer's next commit
/// marker for the outcome of this batch.
fn is_compacted_away(log: &Arc<Log>, fetched: &Fetched, position: Offset) -> Result<bool> {
    if !log.settings().compacts() || log.remote().is_some() {
        return Ok(false);
    }
    let current = Cursor::new(Arc::clone(log), position).next(log.end())?;
    let current = current.filter(|current| current.base_offset() < fetched.end_offset());
    current.map_or(Ok(true), |current| Ok(!is_transactional_data(&current)?))
}
