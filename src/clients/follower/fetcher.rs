//! Reads a consumer's partitions in turn, and holds the records of its last poll.

use std::collections::{BTreeMap, VecDeque};

use crate::batch::locate::RecordLocation;
use crate::clients::consumer::batch::{CurrentRun, Runs};
use crate::clients::consumer::fetcher::{MAPPED_MAX, READ_AHEAD_MAX};
use crate::clients::consumer::locate::Limits;
use crate::clients::follower::bookmark::Bookmark;
use crate::clients::follower::cursor::fetched::Fetched;
use crate::clients::follower::handle::explain_permissions;
use crate::clients::follower::partition::PartitionReader;
use crate::common::error::{Error, Result};
use crate::common::types::TopicPartition;

/// One consumer's partitions, and the result of its last fetch.
pub(super) struct Fetcher {
    assigned: Vec<Assigned>,
    /// Each partition's index in `assigned`. All other indexes here are of that kind.
    indexes: BTreeMap<TopicPartition, usize>,
    /// The partitions that may have records, in the order in which they are read. A partition leaves the queue only when
    /// a read finds nothing, because a change is announced only once.
    queue: VecDeque<usize>,
    /// The partitions that keep their segment mapped between reads, at most [`MAPPED_MAX`], oldest first.
    mapped: VecDeque<usize>,
    limits: Limits,
    runs: Vec<Run>,
    /// The records of the last fetch, each located in the buffer of its run.
    records: Vec<RecordLocation>,
    /// The total size of the batches in the last fetch.
    bytes: usize,
}

/// A partition of the consumer.
pub(super) struct Assigned {
    pub(super) reader: PartitionReader,
    pub(super) is_paused: bool,
    /// The reason why the directory does not hold the partition at present.
    pub(super) unavailable: Option<Error>,
    is_queued: bool,
    keeps_map: bool,
}

/// Consecutive record batches in one buffer, kept alive because the records of the current poll point into it.
struct Run {
    /// The first batch. The others follow it in its buffer.
    first: Fetched,
    /// The index of the run's partition.
    from: usize,
    /// The index in `records` after the run's last record. A run has at least one record.
    end: usize,
}

impl Fetcher {
    pub(super) fn new(limits: Limits) -> Self {
        let (assigned, indexes, queue, mapped, runs, records) = Default::default();
        Self { assigned, indexes, queue, mapped, limits, runs, records, bytes: 0 }
    }

    /// Adds a partition after the others.
    pub(super) fn assign(&mut self, reader: PartitionReader, unavailable: Option<Error>) {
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
        self.runs.clear();
        self.records.clear();
        self.bytes = 0;
    }

    /// Reads the next records of the queued partitions, up to the poll limits, and advances their positions. Returns
    /// whether it found any.
    pub(super) fn fetch(&mut self) -> Result<bool> {
        self.release_fetched();
        // Each partition with records keeps a map or a copy alive until the next fetch.
        let mut partitions_left = MAPPED_MAX;
        while partitions_left > 0
            && !self.is_full()
            && let Some(at) = self.queue.pop_front()
        {
            let (before, assigned) = (self.records.len(), &mut self.assigned[at]);
            if assigned.is_paused || assigned.unavailable.is_some() {
                assigned.is_queued = false;
                assigned.reader.park();
                continue;
            }
            let fetched = self.fetch_from(at);
            let has_records = self.records.len() > before;
            partitions_left -= usize::from(has_records);
            self.keep_or_release_map(at, has_records);
            match fetched {
                Ok(()) if self.is_full() => self.queue.push_back(at),
                Ok(()) => self.assigned[at].is_queued = false,
                // The other partitions are read before this one is tried again.
                Err(error) if self.records.is_empty() => {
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
        Ok(!self.records.is_empty())
    }

    fn is_full(&self) -> bool {
        self.records.len() >= self.limits.records || self.bytes >= self.limits.bytes
    }

    /// Reads one partition until it has no more records or the fetch is full.
    fn fetch_from(&mut self, at: usize) -> Result<()> {
        if self.queue.len() < READ_AHEAD_MAX {
            self.assigned[at].reader.read_ahead();
        }
        while !self.is_full() {
            let room =
                Limits { records: self.limits.records - self.records.len(), bytes: self.limits.bytes - self.bytes };
            let Some((first, bytes)) = self.assigned[at].reader.read(room, &mut self.records)? else { break };
            self.bytes += bytes;
            self.runs.push(Run { first, from: at, end: self.records.len() });
        }
        Ok(())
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
        self.records.len()
    }

    fn run_start(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |previous| self.runs[previous].end)
    }

    /// Moves the positions back, so that later fetches return the last `count` records of the last fetch again.
    pub(super) fn rewind_last(&mut self, count: usize) {
        let (kept, mut rewound) = (self.records.len() - count, None);
        for index in 0..self.runs.len() {
            let Run { from, end, .. } = self.runs[index];
            // The runs of a partition are consecutive, and its first one with such a record has the position.
            if end > kept && rewound.replace(from) != Some(from) {
                let first = self.records[self.run_start(index).max(kept)];
                self.assigned[from].reader.rewind(first.offset);
                self.enqueue(from);
            }
        }
    }

    pub(super) fn bookmark(&self) -> Result<Bookmark> {
        let mut marks = BTreeMap::new();
        for Assigned { reader, .. } in &self.assigned {
            marks.extend(reader.mark().map_err(explain_permissions)?.map(|mark| (reader.name().clone(), mark)));
        }
        Ok(Bookmark { marks })
    }
}

impl Runs for Fetcher {
    fn run_at(&self, index: usize) -> Option<CurrentRun<'_>> {
        let Run { first, from, end } = self.runs.get(index)?;
        let TopicPartition { topic, partition } = self.assigned[*from].reader.name();
        let records = self.records[self.run_start(index)..*end].iter();
        Some(CurrentRun { records, buffer: first.buffer(), topic, partition: *partition })
    }
}
