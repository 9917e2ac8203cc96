//! The outcomes of transactions, collected from the batches of a partition in offset order.
//!
//! The batches may begin anywhere, even inside a transaction. A producer's next marker gives the outcome of all batches
//! that the producer has written since its previous marker. Nothing here reads a log, so that consumers, followers
//! and compaction share it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::decode::BatchView;
use crate::batch::txn_marker::{Outcome, outcome_of};
use crate::common::error::Corruption;
use crate::common::types::Offset;

/// A set of disjoint offset ranges, stored as a map from start to end.
#[derive(Debug, Default)]
pub(crate) struct OffsetRanges(BTreeMap<Offset, Offset>);

impl OffsetRanges {
    fn insert(&mut self, range: Range<Offset>) {
        match self.0.range_mut(..range.start).next_back() {
            _ if range.is_empty() => {}
            Some((_, end)) if *end == range.start => *end = range.end,
            _ => _ = self.0.insert(range.start, range.end),
        }
    }

    /// Returns the end of the range that contains `offset`.
    pub(crate) fn end_of(&self, offset: Offset) -> Option<Offset> {
        self.0.range(..=offset).next_back().map(|(_, end)| *end).filter(|end| *end > offset)
    }

    /// Counts the offsets of this set that lie in `within`.
    pub(crate) fn count(&self, within: &Range<Offset>) -> u64 {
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
struct InDoubt {
    offsets: Range<Offset>,
    damage: Arc<Corruption>,
    /// Whether the broker's policy is to skip corruption.
    may_skip: bool,
}

/// The transaction outcomes that are known for the offsets `from..next` of a partition.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) from: Offset,
    pub(crate) next: Offset,
    /// The offsets of transactional batches whose commit or abort marker has not been found yet, by producer ID.
    open: BTreeMap<i64, Vec<Range<Offset>>>,
    pub(crate) aborted: OffsetRanges,
    /// Offsets without a record: markers, and whole batches that compaction removed.
    pub(crate) empty: OffsetRanges,
    in_doubt: Vec<InDoubt>,
    /// Whether a transactional batch or a marker has been added.
    has_transactions: bool,
}

impl Outcomes {
    pub(crate) fn new(from: Offset) -> Self {
        Self { from, next: from, ..Self::default() }
    }

    /// Returns the first offset of the oldest transaction whose commit or abort marker has not been found yet.
    pub(crate) fn first_open(&self) -> Option<Offset> {
        self.open.values().filter_map(|batches| batches.first()).map(|batch| batch.start).min()
    }

    /// Returns the offset below which the outcome of every transaction is known.
    pub(crate) fn stable_end(&self) -> Offset {
        self.first_open().unwrap_or(self.next)
    }

    /// Counts the offsets in `offsets` that may hold a record, with or without the aborted ones. Offsets that have not
    /// been scanned count.
    ///
    /// A partition without transactions is not always scanned. So that its count is the same either way, the gaps that
    /// compaction has left there count, except one at the end, which no reader would commit past.
    pub(crate) fn count_records(&self, offsets: &Range<Offset>, with_aborted: bool) -> u64 {
        let aborted = if with_aborted { 0 } else { self.aborted.count(offsets) };
        let last_gap = self.empty.0.last_key_value().filter(|(_, end)| **end == self.next).map(|(start, _)| *start);
        let from = if self.has_transactions { offsets.start } else { last_gap.unwrap_or(offsets.end) };
        let empty = self.empty.count(&(from.max(offsets.start)..offsets.end));
        offsets.end.saturating_sub(offsets.start) - empty - aborted
    }

    /// Returns how many offset ranges of aborted records and markers are held in memory.
    pub(crate) fn len(&self) -> usize {
        self.aborted.0.len() + self.empty.0.len()
    }

    /// Discards the outcomes of the transactions that ended before `offset`.
    pub(crate) fn forget_before(&mut self, offset: Offset) {
        self.from = self.from.max(offset.min(self.next));
        self.aborted.remove_before(offset);
        self.empty.remove_before(offset);
        self.in_doubt.retain(|batch| batch.offsets.end > offset);
    }

    /// Returns whether any batch is waiting for its marker.
    pub(crate) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the end of the run of aborted records or of offsets without a record that contains `offset`.
    pub(crate) fn hidden_end(&self, offset: Offset) -> Option<Offset> {
        self.empty.end_of(offset).or(self.aborted.end_of(offset))
    }

    /// If corruption has made the outcome of the batch at `offsets` unknown, returns a report of that, and whether the
    /// reader may skip the batch.
    pub(crate) fn doubt(&self, offsets: Range<Offset>) -> Option<(Corruption, bool)> {
        let doubt = self.in_doubt.iter().find(|doubt| doubt.offsets.contains(&offsets.start))?;
        let reason = "the marker of their transaction may be among the corrupt batches at that byte";
        let damage = Corruption { from: offsets.start, to: offsets.end, reason, ..Corruption::clone(&doubt.damage) };
        Some((damage, doubt.may_skip))
    }

    /// Adds the next batch of the partition.
    pub(crate) fn add(&mut self, batch: &BatchView<'_>) {
        let header = batch.header();
        let offsets = header.base_offset.max(self.next)..header.end_offset();
        self.add_gap(offsets.start);
        self.next = offsets.end;
        self.has_transactions |= header.is_transactional() || header.is_control();
        self.end_transaction(batch);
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

    /// Records that the partition has no batch from `next` up to `end`.
    pub(crate) fn add_gap(&mut self, end: Offset) {
        self.empty.insert(self.next..end);
        self.next = self.next.max(end);
    }

    /// If `batch` is a marker, gives its outcome to the open batches of its producer. The marker may lie beyond `next`.
    pub(crate) fn end_transaction(&mut self, batch: &BatchView<'_>) {
        if let Some(outcome) = outcome_of(batch) {
            let batches = self.open.remove(&batch.header().producer_id).filter(|_| outcome == Outcome::Aborted);
            batches.into_iter().flatten().for_each(|offsets| self.aborted.insert(offsets));
        }
    }

    /// Marks all open transactions as in doubt, because the next marker of their producers after the corrupt range
    /// `damage` may belong to a later transaction.
    pub(crate) fn doubt_open(&mut self, damage: &Arc<Corruption>, may_skip: bool) {
        let batches = std::mem::take(&mut self.open).into_values().flatten();
        self.in_doubt.extend(batches.map(|offsets| InDoubt { offsets, damage: Arc::clone(damage), may_skip }));
    }

    /// Stops waiting for the open transactions that compaction has removed, because it may have removed their markers
    /// too. `is_left` tells whether the partition may still have a transactional batch of a producer in a range.
    pub(crate) fn forget_compacted(&mut self, mut is_left: impl FnMut(i64, &Range<Offset>) -> bool) {
        let removed = self.open.extract_if(.., |id, batches| !batches.iter().any(|offsets| is_left(*id, offsets)));
        removed.flat_map(|(_, batches)| batches).for_each(|offsets| self.empty.insert(offsets));
    }
}
