//! The outcomes of transactions, collected from the batches of a partition in offset order.
//!
//! The batches may begin anywhere, even inside a transaction. A producer's next marker gives the outcome of all batches
//! that the producer has written since its previous marker. Nothing here reads a log, so that consumers, followers
//! and compaction share it.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::decode::BatchView;
use crate::batch::txn_marker::{Outcome, outcome_of};
use crate::common::error::Corruption;
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;

/// A set of disjoint offset ranges, stored as a map from start to end.
#[derive(Debug, Default)]
pub(crate) struct OffsetRanges(SortedMap<Offset, Offset>);

impl OffsetRanges {
    fn insert(&mut self, range: Range<Offset>) {
        if !range.is_empty() {
            let adjacent = self.0.range(..range.start).next_back().filter(|(_, end)| **end == range.start);
            self.0.insert(adjacent.map_or(range.start, |(start, _)| *start), range.end);
        }
    }

    /// Returns the end of the range that contains `offset`.
    pub(crate) fn end_of(&self, offset: Offset) -> Option<Offset> {
        self.0.range(..=offset).next_back().map(|(_, end)| *end).filter(|end| *end > offset)
    }

    /// Returns the start of the range that contains the offset before `end`.
    fn start_before(&self, end: Offset) -> Option<Offset> {
        self.0.range(..end).next_back().filter(|(_, its_end)| **its_end >= end).map(|(start, _)| *start)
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
    open: SortedMap<i64, Vec<Range<Offset>>>,
    pub(crate) aborted: OffsetRanges,
    /// Offsets without a record: markers, and whole batches that compaction removed.
    empty: OffsetRanges,
    /// The part of `empty` that is not markers.
    gaps: OffsetRanges,
    in_doubt: Vec<InDoubt>,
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

    /// Counts the offsets in `offsets` without the markers, and with or without the aborted records. Offsets that have
    /// not been scanned count.
    ///
    /// The gaps that compaction has left count, so the result is the same for a log that is not scanned. The exception
    /// is the gaps after the last record, because no reader would commit past them. `readable_end` is the offset at which
    /// readers stop, if the scan has reached it.
    pub(crate) fn count_records(
        &self,
        offsets: &Range<Offset>,
        with_aborted: bool,
        readable_end: Option<Offset>,
    ) -> u64 {
        let aborted = Some(&self.aborted).filter(|_| !with_aborted);
        let markers = self.empty.count(offsets).saturating_sub(self.gaps.count(offsets));
        let last_gaps = readable_end.map_or(0, |end| {
            let mut start = end;
            while start > offsets.start
                && let Some(earlier) = self.empty.start_before(start).or_else(|| aborted?.start_before(start))
            {
                start = earlier;
            }
            self.gaps.count(&(start.max(offsets.start)..end.min(offsets.end)))
        });
        let hidden = markers + last_gaps + aborted.map_or(0, |aborted| aborted.count(offsets));
        offsets.end.saturating_sub(offsets.start).saturating_sub(hidden)
    }

    /// Counts like [`count_records`](Self::count_records), but without any of the gaps that the scan has found.
    pub(crate) fn count_without_gaps(&self, offsets: &Range<Offset>, with_aborted: bool) -> u64 {
        self.count_records(offsets, with_aborted, None).saturating_sub(self.gaps.count(offsets))
    }

    /// Skips the aborted records and the offsets without a record at `offset`, and returns the offset after them.
    pub(crate) fn skip_hidden(&self, mut offset: Offset) -> Offset {
        while let Some(end) = self.hidden_end(offset) {
            offset = end;
        }
        offset
    }

    /// Discards the offsets of markers and gaps.
    pub(crate) fn forget_empty(&mut self) {
        (self.empty, self.gaps) = Default::default();
    }

    /// Returns how many offset ranges of aborted records and markers are held in memory.
    pub(crate) fn len(&self) -> usize {
        self.aborted.0.len() + self.empty.0.len().max(self.gaps.0.len())
    }

    /// Discards the outcomes of the transactions that ended before `offset`.
    pub(crate) fn forget_before(&mut self, offset: Offset) {
        self.from = self.from.max(offset.min(self.next));
        self.aborted.remove_before(offset);
        self.empty.remove_before(offset);
        self.gaps.remove_before(offset);
        self.in_doubt.retain(|batch| batch.offsets.end > offset);
    }

    /// Returns whether any batch is waiting for its marker.
    #[cfg(feature = "queues")]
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

    /// Returns whether the transactional `batch` is known to be committed.
    pub(crate) fn is_committed(&self, batch: &BatchView<'_>) -> bool {
        let header = batch.header();
        let offsets = header.base_offset..header.end_offset();
        let open = self.open.get(&header.producer_id).and_then(|batches| batches.first());
        offsets.end <= open.map_or(self.next, |first| first.start)
            && self.aborted.end_of(offsets.start).is_none()
            && self.doubt(offsets).is_none()
    }

    /// Adds the next batch of the partition.
    pub(crate) fn add(&mut self, batch: &BatchView<'_>) {
        let header = batch.header();
        let offsets = header.base_offset.max(self.next)..header.end_offset();
        self.add_gap(offsets.start);
        self.next = offsets.end;
        self.end_transaction(batch);
        if header.records_count == 0 {
            self.insert_gap(offsets);
        } else if header.is_control() {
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
        self.insert_gap(self.next..end);
        self.next = self.next.max(end);
    }

    fn insert_gap(&mut self, offsets: Range<Offset>) {
        self.gaps.insert(offsets.clone());
        self.empty.insert(offsets);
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
        let removed: Vec<_> = removed.flat_map(|(_, batches)| batches).collect();
        removed.into_iter().for_each(|offsets| self.insert_gap(offsets));
    }
}
