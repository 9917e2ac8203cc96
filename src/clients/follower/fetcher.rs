//! Reads a consumer's partitions in turn, and holds the records of its last poll.

use std::collections::VecDeque;

use crate::clients::consumer::batch::{CurrentRun, Runs};
use crate::clients::follower::bookmark::Bookmark;
use crate::clients::follower::handle::explain_permissions;
use crate::clients::follower::isolation::FileMarkers;
use crate::clients::follower::partition::FileReader;
use crate::clients::reader::Limits;
use crate::clients::reader::runs::{MAPPED_MAX, READ_AHEAD_MAX, Run, RunBuffer};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicPartition;

/// One consumer's partitions, and the result of its last fetch.
pub(super) struct Fetcher {
    assigned: Vec<Assigned>,
    /// Each partition's index in `assigned`. All other indexes here are of that kind.
    indexes: SortedMap<TopicPartition, usize>,
    /// The partitions that may have records, in the order in which they are read. A partition leaves the queue only when
    /// a read finds nothing, because a change is announced only once.
    queue: VecDeque<usize>,
    /// The partitions that keep their segment mapped between reads, at most [`MAPPED_MAX`], oldest first.
    mapped: VecDeque<usize>,
    fetched: RunBuffer<FileMarkers>,
}

/// A partition of the consumer.
pub(super) struct Assigned {
    pub(super) reader: FileReader,
    pub(super) is_paused: bool,
    /// The reason why the directory does not hold the partition at present.
    pub(super) unavailable: Option<Error>,
    is_queued: bool,
    keeps_map: bool,
}

impl Fetcher {
    pub(super) fn new(limits: Limits) -> Self {
        let (assigned, indexes, queue, mapped) = Default::default();
        Self { assigned, indexes, queue, mapped, fetched: RunBuffer::new(limits) }
    }

    /// Adds a partition after the others.
    pub(super) fn assign(&mut self, reader: FileReader, unavailable: Option<Error>) {
        self.indexes.insert(reader.name().clone(), self.assigned.len());
        self.assigned.push(Assigned { reader, is_paused: false, unavailable, is_queued: false, keeps_map: false });
        self.enqueue(self.assigned.len() - 1);
    }

    /// Removes the partitions that `keep` rejects, which changes the indexes of the others. Drops the last fetch.
    pub(super) fn retain(&mut self, keep: impl FnMut(&mut Assigned) -> bool) {
        self.release_fetched();
        let before = self.assigned.len();
        self.assigned.retain_mut(keep);
        if self.assigned.len() < before {
            let all = || self.assigned.iter().zip(0..);
            self.indexes = all().map(|(it, at)| (it.reader.name().clone(), at)).collect();
            self.queue = all().filter(|(it, _)| it.is_queued).map(|(_, at)| at).collect();
            self.mapped = all().filter(|(it, _)| it.keeps_map).map(|(_, at)| at).collect();
        }
    }

    /// Returns the partitions in the order of their indexes.
    pub(super) fn assigned(&self) -> &[Assigned] {
        &self.assigned
    }

    pub(super) fn find(&self, partition: &TopicPartition) -> Option<&Assigned> {
        self.indexes.get(partition).map(|at| &self.assigned[*at])
    }

    /// Returns a partition for the caller to change, and makes the next fetch look at it.
    pub(super) fn update(&mut self, partition: &TopicPartition) -> Result<&mut Assigned> {
        let at = *self.indexes.get(partition).ok_or_else(|| Error::NotAssigned { partition: partition.clone() })?;
        self.enqueue(at);
        Ok(&mut self.assigned[at])
    }

    /// Notes that the partition at index `at` may have new records.
    #[inline]
    pub(super) fn enqueue(&mut self, at: usize) {
        if !std::mem::replace(&mut self.assigned[at].is_queued, true) {
            self.queue.push_back(at);
        }
    }

    /// Makes the next read of every partition look at its directory.
    pub(super) fn refresh(&mut self) {
        for at in 0..self.assigned.len() {
            self.assigned[at].reader.refresh();
            self.enqueue(at);
        }
    }

    /// Drops the records of the last fetch, so that the cursors can reuse their buffers.
    pub(super) fn release_fetched(&mut self) {
        self.fetched.clear();
    }

    /// Reads the next records of the queued partitions, up to the poll limits, and advances their positions. Returns
    /// whether it found any.
    pub(super) fn fetch(&mut self) -> Result<bool> {
        self.release_fetched();
        // Each partition with records keeps a map or a copy alive until the next fetch.
        let mut partitions_left = MAPPED_MAX;
        while partitions_left > 0
            && !self.fetched.is_full()
            && let Some(at) = self.queue.pop_front()
        {
            let before = self.fetched.records.len();
            let assigned = &mut self.assigned[at];
            if assigned.is_paused || assigned.unavailable.is_some() {
                assigned.is_queued = false;
                assigned.reader.park();
                continue;
            }
            if self.queue.len() < READ_AHEAD_MAX {
                assigned.reader.read_ahead();
            }
            let fetched = assigned.reader.read(&mut self.fetched, at);
            let has_records = self.fetched.records.len() > before;
            partitions_left -= usize::from(has_records);
            self.keep_or_release_map(at, has_records);
            match fetched {
                Ok(()) if self.fetched.is_full() && self.assigned[at].reader.exceeds_budget() => {
                    self.queue.push_front(at)
                }
                Ok(()) if self.fetched.is_full() => self.queue.push_back(at),
                Ok(()) => self.assigned[at].is_queued = false,
                // The other partitions are read before this one is tried again.
                Err(error) if self.fetched.records.is_empty() => {
                    self.queue.push_back(at);
                    return Err(explain_permissions(error));
                }
                // Return the records first. The next fetch starts at this partition and meets the error again.
                Err(_) => {
                    self.queue.push_front(at);
                    break;
                }
            }
        }
        Ok(!self.fetched.records.is_empty())
    }

    /// Lets the partition at `at` keep its segment mapped if the budget allows. If the budget is used up, a partition that
    /// `has_records` takes the place of an idle one.
    fn keep_or_release_map(&mut self, at: usize, has_records: bool) {
        if self.assigned[at].keeps_map {
            return;
        }
        if has_records
            && self.mapped.len() >= MAPPED_MAX
            && let Some(oldest) = self.mapped.pop_front()
        {
            let holder = &mut self.assigned[oldest];
            if holder.is_queued {
                self.mapped.push_back(oldest);
            } else {
                holder.keeps_map = false;
                holder.reader.park();
            }
        }
        if self.mapped.len() < MAPPED_MAX {
            self.mapped.push_back(at);
            self.assigned[at].keeps_map = true;
        } else {
            self.assigned[at].reader.park();
        }
    }

    /// Returns the number of records in the last fetch.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.fetched.records.len()
    }

    /// Moves the positions back, so that later fetches return the last `count` records of the last fetch again.
    pub(super) fn rewind_last(&mut self, count: usize) {
        for (at, offset) in self.fetched.starts_of_last(count) {
            self.assigned[at].reader.rewind(offset);
            self.enqueue(at);
        }
    }

    pub(super) fn bookmark(&self) -> Result<Bookmark> {
        let mut marks = SortedMap::new();
        for Assigned { reader, .. } in &self.assigned {
            marks.extend(reader.mark().map_err(explain_permissions)?.map(|mark| (reader.name().clone(), mark)));
        }
        Ok(Bookmark { marks })
    }
}

impl Runs for Fetcher {
    fn run_at(&self, index: usize) -> Option<CurrentRun<'_>> {
        let (Run { first, from, .. }, records) = self.fetched.run(index)?;
        let TopicPartition { topic, partition } = self.assigned[*from].reader.name();
        Some(CurrentRun { records: records.iter(), buffer: first.buffer(), topic, partition: *partition })
    }
}
