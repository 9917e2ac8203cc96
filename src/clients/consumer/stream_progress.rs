//! What a consumer's stream has returned, and which of those records a commit may cover.

use std::collections::VecDeque;
use std::ops::Range;

use crate::clients::consumer::commit::{Committer, PartitionOffset};
use crate::clients::consumer::dropped::DroppedBatches;
use crate::clients::consumer::owned_record::OwnedConsumerRecord;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicPartition};

/// The most ranges of unprocessed offsets in one partition. It bounds the memory of a stream that never commits. Beyond it, the last
/// range grows over its gaps, so a commit fails, and the records are delivered again.
const RANGES_MAX: usize = 1 << 16;

/// The state that a stream shares with its committers. No other lock is taken while the lock around this is held.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) committer: Option<Committer>,
    /// The assigned partitions from which the stream has fetched records.
    partitions: SortedMap<TopicPartition, Returned>,
    /// The dropped records to which the consumer has yet to return. Until then, the stream discards their partitions' records.
    pub(super) rewinds: DroppedBatches,
}

/// The records that a stream has returned from one partition.
struct Returned {
    /// The offset after the last one, or 0 if there is none.
    end: PartitionOffset,
    /// The offsets of those that are neither committed nor marked as processed, in order.
    unprocessed: VecDeque<Range<Offset>>,
}

impl Returned {
    fn add(&mut self, offset: Offset) {
        self.end.offset = offset + 1;
        let is_full = self.unprocessed.len() >= RANGES_MAX;
        match self.unprocessed.back_mut() {
            Some(last) if last.end == offset || is_full => last.end = offset + 1,
            _ => self.unprocessed.push_back(offset..offset + 1),
        }
    }

    fn mark_processed(&mut self, offset: Offset) {
        let at = self.unprocessed.partition_point(|range| range.end <= offset);
        let Some(range) = self.unprocessed.get(at).filter(|range| range.contains(&offset)).cloned() else { return };
        self.unprocessed.remove(at);
        for rest in [offset + 1..range.end, range.start..offset].into_iter().filter(|rest| !rest.is_empty()) {
            self.unprocessed.insert(at, rest);
        }
    }

    /// Goes back to the first unprocessed record if that is before `end`, and returns its offset.
    fn rewind_before(&mut self, end: Offset) -> Option<Offset> {
        let first = self.unprocessed.front().map(|range| range.start).filter(|first| *first < end)?;
        self.unprocessed.clear();
        self.end.offset = first;
        Some(first)
    }
}

impl Progress {
    /// Notes that the stream has fetched records of a partition.
    pub(super) fn add_partition(&mut self, fetched: PartitionOffset) {
        let name = fetched.partition.name().clone();
        let end = PartitionOffset { offset: 0, ..fetched };
        self.partitions.entry(name).or_insert(Returned { end, unprocessed: VecDeque::new() });
    }

    /// Forgets a partition that the consumer no longer owns. The caller drops the result without the lock.
    pub(super) fn remove_partition(&mut self, partition: &TopicPartition) -> Option<PartitionOffset> {
        self.rewinds.remove(partition);
        self.partitions.remove(partition).map(|returned| returned.end)
    }

    /// Notes that the stream is about to return `record`. Returns `false` if it must discard the record instead.
    pub(super) fn try_return(&mut self, record: &OwnedConsumerRecord) -> bool {
        let partition = record.topic_partition();
        if self.rewinds.check(partition, Offset::MAX).is_err() {
            return false;
        }
        if let Some(returned) = self.partitions.get_mut(partition) {
            returned.add(record.offset());
        }
        true
    }

    pub(super) fn mark_processed(&mut self, partition: &TopicPartition, offset: Offset) {
        if let Some(returned) = self.partitions.get_mut(partition) {
            returned.mark_processed(offset);
        }
    }

    /// Returns the offsets that a commit of all returned records may store. They stop before
    /// the dropped records, which are the second result.
    pub(super) fn commit_all(&mut self) -> (Vec<PartitionOffset>, DroppedBatches) {
        let mut dropped = DroppedBatches::default();
        for returned in self.partitions.values_mut() {
            if let Some(first) = returned.rewind_before(Offset::MAX) {
                dropped.add(returned.end.partition.name(), first);
                self.rewinds.add(returned.end.partition.name(), first);
            }
        }
        (self.partitions.values().map(|returned| returned.end.clone()).collect(), dropped)
    }

    /// Marks `record` as processed, and returns the offset that its commit stores.
    ///
    /// # Errors
    /// [`Error::NotAssigned`], [`Error::CommitAhead`], or [`Error::BatchDropped`] if an earlier record is not processed.
    pub(super) fn commit_one(&mut self, record: &OwnedConsumerRecord) -> Result<PartitionOffset> {
        let partition = record.topic_partition().clone();
        let offset = record.offset() + 1;
        let Some(returned) = self.partitions.get_mut(&partition) else { return Err(Error::NotAssigned { partition }) };
        if offset > returned.end.offset {
            return Err(Error::CommitAhead { partition, offset, position: returned.end.offset });
        }
        returned.mark_processed(record.offset());
        if let Some(first) = returned.rewind_before(offset) {
            self.rewinds.add(&partition, first);
            return Err(Error::BatchDropped { partition, offset: first });
        }
        Ok(PartitionOffset { offset, ..returned.end.clone() })
    }
}
