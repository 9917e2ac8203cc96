//! The records of a run of jobs.

use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::queue::store::job_record::JobRecord;

/// A part of the records that one read has returned. Splitting or cloning it touches none of them.
#[derive(Debug)]
pub(crate) struct Records<R> {
    read: Arc<[R]>,
    range: Range<usize>,
}

impl<R> Records<R> {
    pub(super) fn new(read: &Arc<[R]>, range: Range<usize>) -> Self {
        Self { read: Arc::clone(read), range }
    }

    pub(super) fn one(record: R) -> Self {
        Self { read: Arc::from([record]), range: 0..1 }
    }

    /// Adds the next record of the same read.
    pub(super) fn grow(&mut self) {
        self.range.end += 1;
    }

    /// Removes and returns the first `count` records.
    pub(super) fn split_front(&mut self, count: usize) -> Self {
        let front = Self::new(&self.read, self.range.start..self.range.start + count);
        self.range.start = front.range.end;
        front
    }

    pub(crate) fn len(&self) -> usize {
        self.range.len()
    }
}

impl Records<JobRecord> {
    /// Replaces the record of a single job with a [copy](JobRecord::detach) that keeps no other.
    pub(super) fn detach(&mut self) {
        debug_assert_eq!(self.len(), 1, "only a single job is detached");
        let mut record = self[0].clone();
        record.detach();
        *self = Self::one(record);
    }

    /// Returns the size of the keys, values and headers.
    pub(crate) fn size(&self) -> usize {
        self.iter().map(JobRecord::size).sum()
    }
}

impl<R> Clone for Records<R> {
    fn clone(&self) -> Self {
        Self::new(&self.read, self.range.clone())
    }
}

impl<R> Deref for Records<R> {
    type Target = [R];

    fn deref(&self) -> &[R] {
        &self.read[self.range.clone()]
    }
}
