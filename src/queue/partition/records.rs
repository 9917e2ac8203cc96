//! The records of a run of jobs.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::locate::RecordLocation;
use crate::common::types::{Offset, Timestamp};
use crate::log::Fetched;
use crate::queue::store::job_record::{JobRecord, locate_batch};

/// A part of the records that one read has returned. Splitting or cloning it touches none of them.
#[derive(Clone, Debug)]
pub(crate) struct Records {
    storage: Arc<Storage>,
    range: Range<usize>,
}

#[derive(Debug)]
enum Storage {
    Read(Read),
    One(JobRecord),
}

#[derive(Debug)]
struct Read {
    /// A record of the first batch. Its buffer goes on to the records of the later ones.
    first: JobRecord,
    locations: Vec<RecordLocation>,
    in_first_batch: usize,
    /// The total size of the records up to and including each one. A buffer has less than 2 GiB.
    sizes: Vec<u32>,
    may_have_headers: bool,
}

impl Records {
    /// Creates the records at `locations` in the buffer of `fetched`. The first `in_first_batch` belong to that batch.
    pub(crate) fn new(fetched: Fetched, locations: Vec<RecordLocation>, in_first_batch: usize) -> Self {
        let first = JobRecord::new(fetched, locations.first().copied().unwrap_or(RecordLocation::empty(0)));
        Self::in_buffer_of(first, locations, in_first_batch)
    }

    fn in_buffer_of(first: JobRecord, locations: Vec<RecordLocation>, in_first_batch: usize) -> Self {
        let mut total = 0;
        let mut may_have_headers = false;
        let add = |location: &RecordLocation| {
            may_have_headers |= location.may_have_headers();
            total += location.payload_len() as u32;
            total
        };
        let sizes = locations.iter().map(add).collect();
        let range = 0..locations.len();
        let read = Read { first, locations, in_first_batch, sizes, may_have_headers };
        Self { storage: Arc::new(Storage::Read(read)), range }
    }

    pub(crate) fn one(record: JobRecord) -> Self {
        Self { storage: Arc::new(Storage::One(record)), range: 0..1 }
    }

    /// Returns the records of the uncompressed batch in `bytes`, or `None` unless that is valid and has consecutive offsets.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn of_batch(bytes: Vec<u8>) -> Option<Self> {
        let (fetched, locations) = locate_batch(bytes, usize::MAX)?;
        let count = locations.len();
        Some(Self::new(fetched, locations, count)).filter(|records| count > 0 && records.are_consecutive())
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.range.len()
    }

    /// Returns the records at the indexes `range`.
    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        assert!(range.end <= self.len(), "records {range:?} of {}", self.len());
        Self { storage: Arc::clone(&self.storage), range: self.range.start + range.start..self.range.start + range.end }
    }

    /// Removes and returns the first `count` records.
    pub(crate) fn split_front(&mut self, count: usize) -> Self {
        let front = self.slice(0..count);
        self.skip(count);
        front
    }

    /// Removes the first `count` records.
    #[inline]
    pub(crate) fn skip(&mut self, count: usize) {
        self.range.start += count;
    }

    #[inline]
    fn location(&self, index: usize) -> &RecordLocation {
        match &*self.storage {
            Storage::Read(read) => &read.locations[self.range.start + index],
            Storage::One(record) => record.location(),
        }
    }

    #[inline]
    pub(crate) fn offset(&self, index: usize) -> Offset {
        self.location(index).offset
    }

    pub(crate) fn timestamp(&self, index: usize) -> Timestamp {
        self.location(index).timestamp
    }

    /// Returns whether no offset is missing between the first record and the last.
    pub(crate) fn are_consecutive(&self) -> bool {
        self.len() == 0 || self.offset(self.len() - 1) - self.offset(0) == self.len() as u64 - 1
    }

    /// Returns the buffer of the records, and their locations in it.
    #[inline(always)]
    pub(crate) fn located(&self) -> (&[u8], &[RecordLocation]) {
        match &*self.storage {
            Storage::Read(read) => (read.first.bytes(), &read.locations[self.range.clone()]),
            Storage::One(record) => (record.bytes(), &std::slice::from_ref(record.location())[self.range.clone()]),
        }
    }

    /// Returns a handle to the record at `index`.
    pub(crate) fn get(&self, index: usize) -> JobRecord {
        match &*self.storage {
            Storage::Read(read) => {
                read.first.neighbour(*self.location(index), self.range.start + index < read.in_first_batch)
            }
            Storage::One(record) => record.clone(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = JobRecord> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Returns the records that may have headers.
    pub(crate) fn with_headers(&self) -> impl Iterator<Item = JobRecord> {
        let has_none = matches!(&*self.storage, Storage::Read(read) if !read.may_have_headers);
        let indexes = 0..if has_none { 0 } else { self.len() };
        indexes.filter(|index| self.location(*index).may_have_headers()).map(|index| self.get(index))
    }

    /// Returns whether the records are those of a transaction. Such a batch is read alone.
    pub(crate) fn are_transactional(&self) -> bool {
        self.len() > 0 && self.get(0).is_transactional()
    }

    /// Replaces the records with a copy that keeps no others on disk or in memory.
    pub(crate) fn detach(&mut self) {
        let mut first = self.get(0);
        if let (_, locations @ [_, .., last]) = self.located() {
            let locations = Vec::from_iter(locations.iter().map(|location| location.relative_to(first.location())));
            *self = Self::in_buffer_of(first.copy_through(last), locations, self.len());
        } else {
            first.detach();
            *self = Self::one(first);
        }
    }

    /// Returns the size of the keys, values and headers.
    pub(crate) fn size(&self) -> usize {
        self.size_of_first(self.len())
    }

    /// Returns the size of the record at `index`.
    pub(crate) fn size_of(&self, index: usize) -> usize {
        self.location(index).payload_len()
    }

    /// Returns the size of the first `count` records.
    pub(crate) fn size_of_first(&self, count: usize) -> usize {
        match &*self.storage {
            Storage::Read(read) => {
                let before = |index: usize| index.checked_sub(1).map_or(0, |last| read.sizes[last]);
                (before(self.range.start + count) - before(self.range.start)) as usize
            }
            Storage::One(record) => count * record.size(),
        }
    }

    /// Returns the number of leading records that have at most `bytes` in all.
    pub(crate) fn count_within(&self, bytes: usize) -> usize {
        if self.size() <= bytes {
            return self.len();
        }
        (0..self.len()).take_while(|index| self.size_of_first(index + 1) <= bytes).count()
    }
}
