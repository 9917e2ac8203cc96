//! A forward scan over batch headers that pairs the batches of each transaction with its marker.
//!
//! A scan may begin anywhere, even inside a transaction. A producer's next marker gives the outcome of all batches that
//! the producer has written since its previous marker.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::batch::txn_marker::{Outcome, outcome_of};
use crate::common::config::Visibility;
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;

/// A set of disjoint offset ranges, stored as a map from start to end.
#[derive(Debug, Default)]
pub(super) struct OffsetRanges(BTreeMap<Offset, Offset>);

impl OffsetRanges {
    fn insert(&mut self, range: Range<Offset>) {
        match self.0.range_mut(..range.start).next_back() {
            _ if range.is_empty() => {}
            Some((_, end)) if *end == range.start => *end = range.end,
            _ => _ = self.0.insert(range.start, range.end),
        }
    }

    /// Returns the end of the range that contains `offset`.
    pub(super) fn end_of(&self, offset: Offset) -> Option<Offset> {
        self.0.range(..=offset).next_back().map(|(_, end)| *end).filter(|end| *end > offset)
    }

    /// Counts the offsets of this set that lie in `within`.
    pub(super) fn count(&self, within: &Range<Offset>) -> u64 {
        let overlapping = self.0.range(..within.end).rev().take_while(|(_, end)| **end > within.start);
        overlapping.map(|(start, end)| within.end.min(*end).saturating_sub(within.start.max(*start))).sum()
    }

    fn remove_before(&mut self, offset: Offset) {
        while let Some(first) = self.0.first_entry().filter(|first| *first.get() <= offset) {
            first.remove();
        }
    }
}

/// Batches of a transaction that was still open where a corrupt range of the log begins. Its commit or abort marker may
/// be lost, so the outcome is unknown.
#[derive(Debug)]
pub(super) struct InDoubt {
    pub(super) offsets: Range<Offset>,
    pub(super) damage: Arc<Corruption>,
    /// Whether the broker's policy is to skip corruption.
    pub(super) may_skip: bool,
}

/// The transaction outcomes that a scan has found in the offsets `from..next` of a log.
#[derive(Debug)]
pub(super) struct TransactionScan {
    pub(super) from: Offset,
    pub(super) next: Offset,
    /// The offsets of transactional batches whose commit or abort marker has not been found yet, by producer ID.
    open: BTreeMap<i64, Vec<Range<Offset>>>,
    pub(super) aborted: OffsetRanges,
    /// Offsets without a record: markers, and whole batches that compaction removed.
    pub(super) empty: OffsetRanges,
    pub(super) in_doubt: Vec<InDoubt>,
    /// The scan's cursor. It is kept between calls only while it waits for another node or a repair, because it could
    /// keep a deleted segment mapped.
    cursor: Option<Cursor>,
}

impl TransactionScan {
    pub(super) fn new(from: Offset) -> Self {
        let (open, aborted, empty, in_doubt) = Default::default();
        Self { from, next: from, open, aborted, empty, in_doubt, cursor: None }
    }

    /// Returns the first offset of the oldest transaction whose commit or abort marker has not been found yet.
    pub(super) fn first_open(&self) -> Option<Offset> {
        self.open.values().filter_map(|batches| batches.first()).map(|batch| batch.start).min()
    }

    /// Returns the offset below which the outcome of every transaction is known.
    pub(super) fn stable_end(&self) -> Offset {
        self.first_open().unwrap_or(self.next)
    }

    /// Returns how many offset ranges this scan of transaction outcomes holds in memory.
    pub(super) fn len(&self) -> usize {
        self.aborted.0.len() + self.empty.0.len()
    }

    /// Discards the outcomes of the transactions that ended before `offset`.
    pub(super) fn forget_before(&mut self, offset: Offset) {
        self.from = self.from.max(offset.min(self.next));
        self.aborted.remove_before(offset);
        self.empty.remove_before(offset);
        self.in_doubt.retain(|batch| batch.offsets.end > offset);
    }

    /// Returns whether [`advance`](Self::advance) would find another batch.
    pub(super) fn can_advance(&self, log: &Log) -> bool {
        match &self.cursor {
            Some(cursor) if cursor.awaits_repair() => false,
            cursor if log.remote().is_some() => cursor.as_ref().is_none_or(Cursor::has_received),
            _ => self.next < log.visible_end(Visibility::APPENDED),
        }
    }

    /// Scans about `bytes` more of the log without blocking. Returns `false` if no more batches were available before
    /// that.
    ///
    /// The scan also reads markers that are not fsynced yet. That is safe, because the coordinator persists its
    /// decision before it writes a marker.
    ///
    /// # Errors
    /// The errors of [`Cursor::next`]. Corruption is an error only on a replica, which is going to repair it.
    pub(super) fn advance(&mut self, log: &Arc<Log>, bytes: usize) -> Result<bool> {
        if self.next < log.start() {
            *self = Self::new(log.start());
        }
        let mut cursor = self.cursor.take().unwrap_or_else(|| Cursor::new(Arc::clone(log), self.next));
        let (end, mut read) = (log.visible_end(Visibility::APPENDED), 0);
        while read < bytes {
            let fetched = cursor.next_when_repaired(end);
            cursor.take_skipped().into_iter().for_each(|damage| self.skip_corruption(&Arc::new(damage), true));
            match fetched {
                Ok(Some(fetched)) => {
                    self.add(&fetched.batch()?);
                    read += fetched.len();
                }
                Ok(None) => {
                    self.empty.insert(self.next..cursor.position());
                    self.next = self.next.max(cursor.position());
                    break;
                }
                Err(Error::Damaged(damage)) if !log.is_replica() && damage.to > self.next => {
                    self.skip_corruption(&damage, false);
                    cursor.seek(self.next);
                }
                Err(error) => return Err(error),
            }
        }
        self.cursor = Some(cursor).filter(|cursor| log.remote().is_some() || cursor.awaits_repair());
        if read < bytes && log.settings().compacts() && log.remote().is_none() {
            // Since an earlier call, compaction may have removed an open transaction and then its marker.
            let removed = self.open.extract_if(.., |id, batches| !may_have_batches(log, *id, batches));
            removed.flat_map(|(_, batches)| batches).for_each(|offsets| self.empty.insert(offsets));
        }
        Ok(read >= bytes)
    }

    fn add(&mut self, batch: &BatchView<'_>) {
        let header = batch.header();
        let offsets = header.base_offset.max(self.next)..header.end_offset();
        self.empty.insert(self.next..offsets.start);
        self.next = offsets.end;
        if let Some(outcome) = outcome_of(batch) {
            let batches = self.open.remove(&header.producer_id).filter(|_| outcome == Outcome::Aborted);
            batches.into_iter().flatten().for_each(|offsets| self.aborted.insert(offsets));
        }
        if header.is_control() || header.records_count == 0 {
            self.empty.insert(offsets);
        } else if header.is_transactional() {
            let batches = self.open.entry(header.producer_id).or_default();
            match batches.last_mut() {
                Some(last) if last.end == offsets.start => last.end = offsets.end,
                _ => batches.push(offsets),
            }
        }
    }

    /// Skips a corrupt range and marks all open transactions as in doubt, because the next marker of their producers
    /// may belong to a later transaction.
    fn skip_corruption(&mut self, damage: &Arc<Corruption>, may_skip: bool) {
        let batches = std::mem::take(&mut self.open).into_values().flatten();
        self.in_doubt.extend(batches.map(|offsets| InDoubt { offsets, damage: Arc::clone(damage), may_skip }));
        self.next = self.next.max(damage.to);
    }
}

/// Returns whether the log may still have a transactional batch of this producer in the ranges `batches`. Returns
/// `true` if the log cannot be read.
fn may_have_batches(log: &Arc<Log>, producer_id: i64, batches: &[Range<Offset>]) -> bool {
    let is_left = |offsets: &Range<Offset>| -> Result<bool> {
        let mut cursor = Cursor::new(Arc::clone(log), offsets.start);
        while let Some(fetched) = cursor.next(offsets.end)? {
            let header = *fetched.batch()?.header();
            if header.is_transactional() && header.producer_id == producer_id {
                return Ok(true);
            }
        }
        Ok(false)
    };
    batches.iter().any(|offsets| is_left(offsets).unwrap_or(true))
}
