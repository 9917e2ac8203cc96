//! The result of a follower's poll.

use std::fmt;

use crate::clients::consumer::batch::{ConsumerRecord, RunRecords};
use crate::clients::follower::bookmark::Bookmark;
use crate::clients::follower::fetcher::Fetcher;
use crate::common::error::Result;

/// The records returned by one poll of a [`FollowerConsumer`](crate::FollowerConsumer). There is at least one.
///
/// The records are borrowed from the mapped segment files, or from a checked copy if they were not known to be fsynced.
/// They do not change while the batch exists, whatever the broker does. Iteration copies nothing and cannot fail.
#[must_use = "the consumer has advanced past these records; call `rewind` to receive them again"]
pub struct FollowerBatch<'a> {
    pub(super) fetcher: &'a mut Fetcher,
}

impl FollowerBatch<'_> {
    /// Returns the number of records.
    #[inline]
    pub fn len(&self) -> usize {
        self.fetcher.len()
    }

    /// Returns `true` if the batch has no records, which a poll never returns.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns an iterator over the records, grouped by partition and in offset order within each partition.
    #[inline]
    pub fn iter(&self) -> FollowerRecords<'_> {
        FollowerRecords(RunRecords::new(self.fetcher, self.len()))
    }

    /// Returns the consumer's positions after this batch, in all its partitions. Store the bookmark once the records are
    /// processed; [`Bookmark`] has an example.
    ///
    /// # Errors
    /// Returns the errors of [`FollowerConsumer::bookmark`](crate::FollowerConsumer::bookmark).
    pub fn bookmark(&self) -> Result<Bookmark> {
        self.fetcher.bookmark()
    }

    /// Moves the consumer back to the start of this batch, so that later polls return its records again.
    ///
    /// With several partitions, the next poll may return the records of other partitions first. If retention deletes the
    /// records in the meantime, it fails with [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange).
    pub fn rewind(self) {
        self.fetcher.rewind_last(self.fetcher.len());
    }
}

impl<'b> IntoIterator for &'b FollowerBatch<'_> {
    type Item = ConsumerRecord<'b>;
    type IntoIter = FollowerRecords<'b>;

    #[inline]
    fn into_iter(self) -> FollowerRecords<'b> {
        self.iter()
    }
}

impl fmt::Debug for FollowerBatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerBatch").field("len", &self.len()).finish_non_exhaustive()
    }
}

/// An iterator over the records of a [`FollowerBatch`].
#[derive(Clone)]
pub struct FollowerRecords<'a>(RunRecords<'a, Fetcher>);

impl<'a> Iterator for FollowerRecords<'a> {
    type Item = ConsumerRecord<'a>;

    #[inline]
    fn next(&mut self) -> Option<ConsumerRecord<'a>> {
        self.0.next()
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl ExactSizeIterator for FollowerRecords<'_> {}

impl fmt::Debug for FollowerRecords<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerRecords").field("left", &self.len()).finish_non_exhaustive()
    }
}
