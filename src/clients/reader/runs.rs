//! The records of one poll, and the batches that hold them.

use crate::batch::locate::RecordLocation;
use crate::clients::reader::{Limits, PartitionReader};
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::batch_cursor::Fetched;
use crate::log::isolation::filter::{BodyOf, MarkerSource};

/// The maximum number of partitions that one poll returns records from, and that keep their segment mapped between polls.
/// Linux allows a process about 65,000 memory maps.
pub(crate) const MAPPED_MAX: usize = 4096;
/// The number of partitions with a backlog up to which a consumer reads ahead. With more, the pages that are read ahead
/// could leave the page cache before their turn.
pub(crate) const READ_AHEAD_MAX: usize = 64;
/// The bytes by which the last batch can take a poll beyond its limit. A larger one, such as a decompressed one, is divided.
pub(crate) const EXCESS_BYTES_MAX: usize = 1 << 20;

/// The result of a fetch from several partitions. It is reused, so that a poll allocates nothing.
pub(crate) struct RunBuffer<S: MarkerSource> {
    pub(crate) limits: Limits,
    pub(crate) runs: Vec<Run<S>>,
    /// The records, each located in the buffer of its run.
    pub(crate) records: Vec<RecordLocation>,
    /// The total size of the batches.
    pub(crate) bytes: usize,
    /// Whether the poll ends here, because a partition has finished the batch for which it has kept its turn.
    is_cut: bool,
}

/// Consecutive record batches in one buffer, kept alive because the records of the current poll point into it.
pub(crate) struct Run<S: MarkerSource> {
    /// The first batch. The others follow it in its [`buffer`](Fetched::buffer).
    pub(crate) first: Fetched<BodyOf<S>>,
    /// The fetcher's index of the run's partition.
    pub(crate) from: usize,
    /// The index in `records` after the run's last record. A run has at least one record.
    pub(crate) end: usize,
}

impl<S: MarkerSource> RunBuffer<S> {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, runs: Vec::new(), records: Vec::new(), bytes: 0, is_cut: false }
    }

    pub(crate) fn clear(&mut self) {
        self.runs.clear();
        self.records.clear();
        self.bytes = 0;
        self.is_cut = false;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.records.len() >= self.limits.records || self.bytes >= self.limits.bytes || self.is_cut
    }

    /// Reads the partition with index `from` until it has no more batches below `visible` or the buffer is full.
    ///
    /// # Errors
    /// The errors of [`PartitionReader::read_batch`]. The records before the error stay in the buffer.
    #[cfg(feature = "queues")]
    pub(crate) fn fill(&mut self, reader: &mut PartitionReader<S>, from: usize, visible: Offset) -> Result<()> {
        self.fill_step(reader, from, visible, self.limits).map(drop)
    }

    /// Reads like [`fill`](Self::fill), but no more than `step`. Returns whether the partition may have more.
    pub(crate) fn fill_step(
        &mut self,
        reader: &mut PartitionReader<S>,
        from: usize,
        visible: Offset,
        step: Limits,
    ) -> Result<bool> {
        let end = self.limits.records.min(self.records.len().saturating_add(step.records));
        let bytes_end = self.limits.bytes.min(self.bytes.saturating_add(step.bytes));
        while self.records.len() < end && self.bytes < bytes_end && !self.is_cut {
            let before = self.records.len();
            let exceeds_budget = reader.exceeds_budget();
            let bytes = (self.limits.bytes - self.bytes).saturating_add(EXCESS_BYTES_MAX);
            let max = Limits { records: end - before, bytes };
            let Some(first) = reader.read_batch(visible, max, &mut self.records)? else { return Ok(false) };
            // A batch without records does not count towards the limits.
            if self.records.len() > before {
                // A batch that takes several steps counts once.
                let is_counted = |last: &Run<S>| last.from == from && last.first.offsets == first.offsets;
                self.bytes += if self.runs.last().is_some_and(is_counted) { 0 } else { first.len() };
                let room = Limits { records: end - self.records.len(), bytes: bytes_end.saturating_sub(self.bytes) };
                self.bytes += reader.read_following(&first, visible, room, &mut self.records);
                self.runs.push(Run { first, from, end: self.records.len() });
                self.is_cut = exceeds_budget && reader.rest().is_none();
            }
        }
        Ok(true)
    }

    /// Returns the run at `index` and its records.
    #[inline]
    pub(crate) fn run(&self, index: usize) -> Option<(&Run<S>, &[RecordLocation])> {
        let run = self.runs.get(index)?;
        let start = index.checked_sub(1).map_or(0, |previous| self.runs[previous].end);
        Some((run, &self.records[start..run.end]))
    }

    /// Returns the index of each partition that has any of the last `count` records, and the offset of the first of them.
    pub(crate) fn starts_of_last(&self, count: usize) -> Vec<(usize, Offset)> {
        let mut next = self.records.len() - count;
        let mut starts = Vec::new();
        // The runs of a partition are consecutive.
        for runs in self.runs.chunk_by(|one, other| one.from == other.from) {
            if let Some(last) = runs.last().filter(|last| last.end > next) {
                starts.push((last.from, self.records[next].offset));
                next = last.end;
            }
        }
        starts
    }
}
