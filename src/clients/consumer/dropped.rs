//! The batches that a group's consumer has returned and the application has dropped. No commit may cover them.
//!
//! A `Batch` has no destructor, so that its borrow of the consumer ends at its last use. The consumer instead notices at its next
//! call that the batch was neither committed, rewound nor marked as processed.

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicPartition};

/// The first offset of the earliest dropped batch in each partition that has one.
#[derive(Default, Debug)]
pub(crate) struct DroppedBatches(SortedMap<TopicPartition, Offset>);

impl DroppedBatches {
    /// Notes that the records of `partition` from `offset` on are not processed.
    pub(super) fn add(&mut self, partition: &TopicPartition, offset: Offset) {
        let first = self.0.entry(partition.clone()).or_insert(offset);
        *first = offset.min(*first);
    }

    pub(super) fn remove(&mut self, partition: &TopicPartition) -> Option<Offset> {
        self.0.remove(partition)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&TopicPartition, Offset)> {
        self.0.iter().map(|(partition, offset)| (partition, *offset))
    }

    /// Returns `offset`, or the start of a dropped batch that a commit of `offset` would cover.
    pub(super) fn limit(&self, partition: &TopicPartition, offset: Offset) -> Offset {
        self.0.get(partition).map_or(offset, |first| offset.min(*first))
    }

    /// Checks that a commit of `offset` covers no dropped batch.
    ///
    /// # Errors
    /// [`Error::BatchDropped`].
    pub(super) fn check(&self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        match self.limit(partition, offset) {
            first if first < offset => Err(Error::BatchDropped { partition: partition.clone(), offset: first }),
            _ => Ok(()),
        }
    }

    /// Checks that no batch was dropped.
    ///
    /// # Errors
    /// [`Error::BatchDropped`].
    pub(super) fn check_none(&self) -> Result<()> {
        self.iter().try_for_each(|(partition, _)| self.check(partition, Offset::MAX))
    }
}
