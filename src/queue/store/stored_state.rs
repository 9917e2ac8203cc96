//! The state of queues as their changelog describes it: one row per queue and partition, and the job IDs of each topic.
//!
//! This is plain data, so it can be replayed from an open changelog or from the files of a directory that is in use.

use std::ops::Range;

use crate::broker::state_store::changelog::RecordDecodeError;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, TopicId};
use crate::queue::store::job_ids::JobIds;
use crate::queue::store::parked::{ParkedJob, ParkedJobs};
use crate::queue::store::state_record::{Key, PersistedState, StateUpdate, decode_key, decode_value, encode_key};

/// The number of parked jobs or job IDs that one step of a rewrite copies.
const ENTRIES_AT_ONCE: usize = 4096;

/// The state of the queues that share a changelog.
#[derive(Debug, Default)]
pub(crate) struct StoredState {
    by_key: SortedMap<Key, RowId>,
    rows: Vec<Row>,
    /// The job IDs of each queue and topic, and the index of each pair in that list.
    ids: Vec<JobIds>,
    ids_by_topic: SortedMap<(String, TopicId), usize>,
    /// The number of parked jobs and job IDs in all rows.
    entries: usize,
    /// The number of records in the job store that parked jobs refer to.
    chunks: u64,
}

/// The state of one queue in one partition.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) key: Key,
    pub(in crate::queue) encoded_key: Vec<u8>,
    pub(crate) saved: PersistedState,
    pub(crate) parked: ParkedJobs,
    /// The offset before which the job options of all records have been applied. It lags if records have none.
    pub(crate) scanned: Offset,
    /// The index of the topic's job IDs.
    ids: usize,
}

/// The index of a [`Row`]. It is valid while the store is open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct RowId(usize);

/// The part of the state that a rewrite copies next.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CopyCursor {
    Row(usize),
    Parked(usize, Offset),
    Ids(usize, (u64, u32)),
}

impl Row {
    /// Counts the offsets in `offsets` that are neither finished nor parked.
    pub(crate) fn unparked_in(&self, offsets: &Range<Offset>) -> u64 {
        let parked = self.parked.count_in(&(offsets.start.max(self.saved.base())..offsets.end));
        self.saved.undone_in(offsets).saturating_sub(parked)
    }
}

fn chunks_of(job: Option<&ParkedJob>) -> u64 {
    job.and_then(ParkedJob::copy).map_or(0, |copy| copy.chunks.into())
}

impl StoredState {
    /// Applies one record of the changelog, and returns the number of its updates.
    ///
    /// # Errors
    /// If the record is malformed or of a later version.
    pub(crate) fn apply(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<usize, RecordDecodeError> {
        let row = self.row_id(&decode_key(key)?);
        // Tombstones are never written to this changelog. Ignore any that appear.
        let updates = value.map_or(Ok(Vec::new()), decode_value)?;
        updates.iter().for_each(|update| self.update(row, update));
        Ok(updates.len())
    }

    pub(in crate::queue) fn update(&mut self, id: RowId, update: &StateUpdate) {
        let row = &mut self.rows[id.0];
        let ids = &mut self.ids[row.ids];
        let before = row.parked.len() + ids.len();
        row.saved.add(update);
        match *update {
            StateUpdate::Parked(job) => {
                self.chunks += chunks_of(Some(&job));
                self.chunks -= chunks_of(row.parked.insert(job).as_ref());
            }
            StateUpdate::Unparked(offset) => self.chunks -= chunks_of(row.parked.remove(offset).as_ref()),
            StateUpdate::Scanned(offset) => row.scanned = row.scanned.max(offset),
            StateUpdate::Claimed(id) => ids.insert(row.key.partition, id),
            StateUpdate::Unclaimed(id) => ids.remove(&id),
            StateUpdate::Begin(_) | StateUpdate::Rewind(_) => {
                let kept_before = if let StateUpdate::Rewind(offset) = *update { offset } else { 0 };
                row.parked.retain(|job| {
                    let is_kept = job.offset < kept_before && job.copy().is_some();
                    self.chunks -= chunks_of(Some(job).filter(|_| !is_kept));
                    is_kept
                });
                ids.forget_partition(row.key.partition);
                row.scanned = 0;
            }
            StateUpdate::Base(_) | StateUpdate::Done(_) | StateUpdate::Tried(..) => {}
        }
        self.entries = self.entries + row.parked.len() + ids.len() - before;
    }

    /// Returns the ID of the row for `key`, and creates an empty row if needed.
    pub(in crate::queue) fn row_id(&mut self, key: &Key) -> RowId {
        if let Some(id) = self.by_key.get(key) {
            return *id;
        }
        let ids = *self.ids_by_topic.entry((key.queue.clone(), key.topic)).or_insert_with(|| {
            self.ids.push(JobIds::default());
            self.ids.len() - 1
        });
        let (id, encoded_key, (saved, parked, scanned)) = (RowId(self.rows.len()), encode_key(key), Default::default());
        self.rows.push(Row { key: key.clone(), encoded_key, saved, parked, scanned, ids });
        self.by_key.insert(key.clone(), id);
        id
    }

    pub(crate) fn row(&self, key: &Key) -> Option<&Row> {
        Some(self.at(*self.by_key.get(key)?))
    }

    pub(crate) fn at(&self, row: RowId) -> &Row {
        &self.rows[row.0]
    }

    /// Returns the rows whose queue name is at least `queue`, in the order of their keys.
    pub(crate) fn rows_from<'a>(&'a self, queue: &str) -> impl Iterator<Item = (RowId, &'a Row)> + use<'a> {
        let first = Key { queue: queue.into(), topic: TopicId(0), partition: 0 };
        self.by_key.range(first..).map(|(_, id)| (*id, self.at(*id)))
    }

    /// Returns the parked jobs of all rows in a fixed order, starting with `row` at `offset`.
    pub(in crate::queue) fn parked_from(
        &self,
        (row, offset): (RowId, Offset),
    ) -> impl Iterator<Item = (RowId, &ParkedJob)> {
        self.rows.iter().enumerate().skip(row.0).flat_map(move |(at, other)| {
            other.parked.iter_from(if at == row.0 { offset } else { 0 }).map(move |job| (RowId(at), job))
        })
    }

    /// Returns the job IDs of the queue and topic of `key`, which need not have a row.
    pub(crate) fn ids_of(&self, key: &Key) -> Option<&JobIds> {
        self.ids_by_topic.get(&(key.queue.clone(), key.topic)).map(|at| &self.ids[*at])
    }

    /// Returns the job IDs of the row's queue and topic.
    pub(in crate::queue) fn ids(&self, row: RowId) -> &JobIds {
        &self.ids[self.at(row).ids]
    }

    /// Calls `change` on the job IDs of the row's queue and topic.
    pub(in crate::queue) fn change_ids(&mut self, row: RowId, change: impl FnOnce(&mut JobIds)) {
        let ids = &mut self.ids[self.rows[row.0].ids];
        self.entries -= ids.len();
        change(ids);
        self.entries += ids.len();
    }

    /// Returns the number of rows, and the number of parked jobs and job IDs.
    pub(in crate::queue) fn size(&self) -> (usize, usize) {
        (self.by_key.len(), self.entries)
    }

    pub(in crate::queue) fn chunks(&self) -> u64 {
        self.chunks
    }

    /// Discards the state for all topics but `topics`. This is safe for deleted topics, because topic IDs are never
    /// reused. The discarded state stays on disk until the next rewrite.
    pub(crate) fn retain_topics(&mut self, topics: &SortedSet<TopicId>) {
        let deleted = Vec::from_iter(self.by_key.extract_if(.., |key, _| !topics.contains(&key.topic)));
        deleted.into_iter().for_each(|(_, row)| self.update(row, &StateUpdate::Begin(0)));
    }

    /// Returns the updates that rebuild the part of the state at `cursor`, by row, and the cursor of the next part.
    pub(crate) fn copy(&self, cursor: CopyCursor) -> (SortedMap<RowId, Vec<StateUpdate>>, Option<CopyCursor>) {
        let mut updates: SortedMap<RowId, Vec<StateUpdate>> = SortedMap::new();
        let next = match cursor {
            CopyCursor::Row(at) if at >= self.rows.len() => Some(CopyCursor::Ids(0, (0, 0))),
            CopyCursor::Row(at) => {
                let row = &self.rows[at];
                if self.by_key.get(&row.key) == Some(&RowId(at)) {
                    let scanned = (row.scanned > row.saved.base()).then_some(StateUpdate::Scanned(row.scanned));
                    updates.insert(RowId(at), row.saved.to_updates().into_iter().chain(scanned).collect());
                }
                Some(CopyCursor::Parked(at, 0))
            }
            CopyCursor::Parked(at, from) => {
                let mut jobs = self.rows[at].parked.iter_from(from).copied();
                let copied = jobs.by_ref().take(ENTRIES_AT_ONCE);
                let copied = copied.filter(|_| !seeded_bug!("queue_rewrite_forgets_parked_jobs"));
                updates.insert(RowId(at), copied.map(StateUpdate::Parked).collect());
                Some(jobs.next().map_or(CopyCursor::Row(at + 1), |job| CopyCursor::Parked(at, job.offset)))
            }
            CopyCursor::Ids(at, from) => self.ids.get(at).map(|ids| {
                let rows = self.by_key.values().filter(|row| ids.len() > 0 && self.at(**row).ids == at);
                let rows = SortedMap::from_iter(rows.map(|row| (self.at(*row).key.partition, *row)));
                // The next part starts at a new hash, so a part may be longer than the limit.
                let (mut next, mut last) = (CopyCursor::Ids(at + 1, (0, 0)), from);
                for (count, (partition, id)) in ids.iter_from(from).enumerate() {
                    if count >= ENTRIES_AT_ONCE && id.hash != last {
                        next = CopyCursor::Ids(at, id.hash);
                        break;
                    }
                    last = id.hash;
                    updates.entry(rows[&partition]).or_default().push(StateUpdate::Claimed(id));
                }
                next
            }),
        };
        (updates, next)
    }
}
