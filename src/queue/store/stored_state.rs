//! The state of queues as their changelog describes it: one row per queue and partition, and the job IDs of each topic.
//!
//! This is plain data, so it can be replayed from an open changelog or from the files of a directory that is in use.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::broker::state_store::changelog::RecordDecodeError;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId};
use crate::queue::store::dead_jobs::DeadJobs;
use crate::queue::store::endings::{Ending, Endings, JobOutcome, KEPT_MINUTES, TRIM_FROM, oldest_kept};
use crate::queue::store::failure::{ERRORS_BYTES_MAX, Failure, Failures};
use crate::queue::store::job_ids::{Claim, Claimant, JobIds};
use crate::queue::store::offers::Offers;
use crate::queue::store::parked::{ParkedJob, ParkedJobs};
use crate::queue::store::state_record::{Key, PersistedState, StateUpdate, decode_key, decode_value, encode_key};

/// The interval at which old outcomes are forgotten, in minutes.
const TRIM_INTERVAL: u32 = 60;

/// The state of the queues that share a changelog.
#[derive(Debug, Default)]
pub(crate) struct StoredState {
    pub(super) by_key: BTreeMap<Key, RowId>,
    rows: Vec<Row>,
    /// The state of each queue in each topic, and the index of each pair in that list.
    pub(super) topics: Vec<TopicState>,
    pub(super) by_topic: SortedMap<(String, TopicId), usize>,
    /// The places in both lists that [removed](Self::remove_row) rows have left.
    free_rows: Vec<RowId>,
    free_topics: Vec<usize>,
    /// Whether the state is [being replayed](Self::for_replay).
    is_replaying: bool,
    /// The number of parked and dead jobs, job IDs and runs of outcomes in all rows.
    entries: usize,
    /// The number of records in the job store that parked jobs refer to.
    chunks: u64,
    /// The ending that was applied last.
    pub(in crate::queue) last_ending: Option<Ending>,
    /// Whether the changelog is [retired](super::retirement).
    pub(super) is_retired: bool,
}

/// What the partitions of one queue in one topic share.
#[derive(Debug, Default)]
pub(super) struct TopicState {
    pub(super) rows: BTreeMap<PartitionId, RowId>,
    pub(super) ids: JobIds,
    parked: usize,
    error_bytes: usize,
    /// Whether the size has been reported as close to its limit.
    is_reported: bool,
    /// The number of runs of outcomes in the rows.
    runs: usize,
    /// The minute from which an outcome makes the old ones expire.
    trim_at: u32,
}

impl TopicState {
    fn entries(&self) -> usize {
        self.parked + self.ids.len() + self.ids.former.len() + self.runs
    }

    /// Forgets the outcomes that are too old at `minute` or too many, and their jobs' IDs.
    fn trim_endings(&mut self, rows: &mut [Row], minute: u32) {
        let ages = self.rows.values().flat_map(|row| rows[row.0].endings.ages());
        let oldest = oldest_kept(ages.collect()).max((minute.saturating_sub(KEPT_MINUTES).into(), 0));
        self.rows.values().for_each(|row| rows[row.0].endings.forget_before(oldest));
        self.runs = self.rows.values().map(|row| rows[row.0].endings.len()).sum();
        self.ids.former.retain(|partition, claim| rows[self.rows[&partition].0].has_outcome(claim));
        self.trim_at = self.trim_at.max(minute.saturating_add(TRIM_INTERVAL));
    }
}

/// Returns whether the job at an offset passes `test`. `topic` has the index in `rows` of each partition.
fn job_is<'a>(
    test: fn(&Row, Offset) -> bool,
    rows: &'a [Row],
    topic: &'a BTreeMap<PartitionId, RowId>,
) -> impl Fn(PartitionId, Offset) -> bool {
    move |partition, offset| topic.get(&partition).is_some_and(|row| test(&rows[row.0], offset))
}

/// Puts `value` into a free place of `list`, or at its end, and returns its index.
fn place<T>(list: &mut Vec<T>, free: Option<usize>, value: T) -> usize {
    let at = free.unwrap_or(list.len());
    match list.get_mut(at) {
        Some(place) => *place = value,
        None => list.push(value),
    }
    at
}

/// Returns a function that describes the job at a place. The arguments are those of [`job_is`].
fn claimants<'a>(rows: &'a [Row], topic: &'a BTreeMap<PartitionId, RowId>) -> impl Fn(PartitionId, Offset) -> Claimant {
    move |partition, offset| topic.get(&partition).map_or(Claimant::Finished, |row| rows[row.0].claimant(offset))
}

/// The state of one queue in one partition.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) key: Key,
    pub(in crate::queue) encoded_key: Vec<u8>,
    pub(crate) saved: PersistedState,
    /// What the changelog has of `saved`, while that includes [acks that are not in it](StoredState::note_acks).
    appended: Option<Box<PersistedState>>,
    pub(crate) parked: ParkedJobs,
    /// The number of records in the job store that these jobs refer to.
    pub(crate) chunks: u64,
    /// The offset before which the job options of all records have been applied. It lags if records have none.
    pub(crate) scanned: Offset,
    /// The failures of parked jobs.
    pub(crate) failures: Failures,
    pub(crate) endings: Endings,
    pub(crate) offers: Offers,
    /// The jobs that are [used up](super::used_up) under the limit of the open queue, each with the uptime until which its worker
    /// may come back. This is not stored.
    used_up: SortedMap<Offset, Duration>,
    /// Only the rows of dead-letter topics have these.
    pub(crate) dead: DeadJobs,
    /// Only the row with the key [`Key::of_queue`] has this set.
    pub(crate) is_paused: bool,
    /// Whether the IDs of unfinished jobs may lack their offsets, until the [migration](crate::queue::migrate) has run.
    pub(in crate::queue) has_ids_without_offsets: bool,
    /// The index of the topic's state.
    topic: usize,
}

/// The index of a [`Row`]. It is valid while its queue is [pinned](super::state_store::Table::pin).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct RowId(usize);

impl Row {
    /// Returns the acks and delivery counts that may be written to the changelog.
    pub(super) fn appended(&self) -> &PersistedState {
        self.appended.as_deref().unwrap_or(&self.saved)
    }

    pub(crate) fn is_unfinished(&self, offset: Offset) -> bool {
        !self.saved.is_done(offset) || self.parked.get(offset).is_some()
    }

    /// Returns whether the job at `offset` can still run: it is unfinished, and waits neither for its death nor for its letter.
    pub(crate) fn is_live(&self, offset: Offset) -> bool {
        self.is_unfinished(offset) && !self.has_verdict(offset) && !self.used_up.contains_key(&offset)
    }

    fn claimant(&self, offset: Offset) -> Claimant {
        if self.is_live(offset) {
            Claimant::Live
        } else if self.is_unfinished(offset) || self.endings.outcome(offset) == Some(JobOutcome::Failed) {
            Claimant::Dead
        } else {
            Claimant::Finished
        }
    }

    pub(crate) fn has_verdict(&self, offset: Offset) -> bool {
        self.failures.get(offset).is_some_and(|failure| failure.verdict.is_some())
    }

    pub(super) fn has_outcome(&self, claim: &Claim) -> bool {
        claim.offset.is_some_and(|offset| self.endings.outcome(offset).is_some())
    }

    /// Returns whether the row says nothing about any job.
    fn has_no_jobs(&self) -> bool {
        let entries = self.parked.len() + self.endings.len() + self.dead.len();
        entries == 0 && self.saved == PersistedState::default() && self.scanned == 0 && !self.is_paused
    }

    /// Returns the updates that park `job` with `failure`, as far as they change anything. A dead letter that keeps failing must
    /// not fill the state topic.
    pub(in crate::queue) fn parking(
        &self,
        job: ParkedJob,
        failure: Option<Failure>,
    ) -> impl Iterator<Item = StateUpdate> {
        let failure = failure.filter(|new| new != self.failures.get(job.offset).unwrap_or(&Failure::default()));
        let parked = (self.parked.get(job.offset) != Some(job)).then_some(StateUpdate::Parked(job));
        parked.into_iter().chain(failure.map(|failure| StateUpdate::Failed(job.offset, failure)))
    }

    /// Applies an `update` that the rest of the row already has to its offers.
    fn update_offers(&mut self, update: &StateUpdate) {
        let Self { offers, saved, parked, .. } = self;
        let is_finished = |offset| saved.is_done(offset) && parked.get(offset).is_none();
        match *update {
            StateUpdate::Offered(ref jobs, offer) => {
                offers.insert(jobs.clone().filter(|job| !is_finished(*job)), offer)
            }
            StateUpdate::Tried(offset, attempts) => {
                offers.note_delivery(offset, attempts.retry_delay.is_none().then_some(attempts.deliveries));
            }
            StateUpdate::Parked(job) => offers.note_delivery(job.offset, job.is_delivered.then_some(job.deliveries)),
            StateUpdate::Done(ref jobs) | StateUpdate::Ended(ref jobs, _) => {
                offers.remove_if(jobs.clone(), is_finished)
            }
            StateUpdate::Unparked(offset) => offers.note_delivery(offset, None),
            StateUpdate::Base(end) => offers.remove_if(0..end, is_finished),
            StateUpdate::Begin(_) | StateUpdate::Rewind(_) => *offers = Offers::default(),
            _ => {}
        }
    }

    fn unpark(&mut self, offset: Offset) {
        self.chunks -= chunks_of(self.parked.remove(offset));
        self.failures.remove(offset);
    }

    /// Counts the offsets in `offsets` that are neither finished nor parked.
    pub(crate) fn unparked_in(&self, offsets: &Range<Offset>) -> u64 {
        let parked = self.parked.count_in(&(offsets.start.max(self.saved.base())..offsets.end));
        self.saved.undone_in(offsets).saturating_sub(parked)
    }
}

fn chunks_of(job: Option<ParkedJob>) -> u64 {
    job.and_then(ParkedJob::copy).map_or(0, |copy| copy.chunks.into())
}

impl StoredState {
    /// Creates a state that [applies](Self::apply) many records faster, but may be used only after [`end_replay`](Self::end_replay).
    pub(super) fn for_replay() -> Self {
        Self { is_replaying: true, ..Self::default() }
    }

    pub(super) fn end_replay(&mut self) {
        self.is_replaying = false;
        for topic in &mut self.topics {
            self.entries -= topic.entries();
            topic.ids.merge_replayed();
            self.entries += topic.entries();
        }
    }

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
        let topic = &mut self.topics[row.topic];
        self.entries -= topic.entries() + row.dead.len();
        let TopicState { ids, parked, error_bytes, runs, .. } = topic;
        *parked -= row.parked.len();
        *runs -= row.endings.len();
        let error_bytes_before = row.failures.bytes();
        let chunks_before = row.chunks;
        let claim = if self.is_replaying { JobIds::insert_replayed } else { JobIds::insert };
        row.saved.add(update);
        row.appended.take_if(|appended| {
            appended.add(update);
            **appended == row.saved
        });
        match *update {
            StateUpdate::Parked(job) => {
                row.chunks += chunks_of(Some(job));
                let before = row.parked.insert(job);
                row.chunks -= chunks_of(before);
                if before.is_some_and(|before| before.deliveries < job.deliveries) {
                    row.offers.note_delivery(job.offset, None);
                }
                row.endings.remove(job.offset..job.offset.saturating_add(1));
            }
            StateUpdate::Unparked(offset) => row.unpark(offset),
            StateUpdate::Ended(ref jobs, ending) => {
                let parked = row.parked.iter_from(jobs.start).map(|job| job.offset);
                for offset in Vec::from_iter(parked.take_while(|offset| *offset < jobs.end)) {
                    row.unpark(offset);
                }
                row.endings.insert(jobs.clone(), ending);
                self.last_ending = Some(ending);
            }
            StateUpdate::FormerId(claim) => ids.former.insert(row.key.partition, claim),
            StateUpdate::Dead(job) => row.dead.insert(job),
            StateUpdate::NotDead(ref letters) => row.dead.remove(letters),
            StateUpdate::Untracked(Range { start, end }) => {
                row.dead.untracked = start.max(row.dead.untracked.start)..end.min(row.dead.untracked.end);
            }
            StateUpdate::Failed(offset, ref failure) => {
                row.failures.remove(offset);
                row.used_up.remove(&offset);
                if *failure != Failure::default() && row.parked.get(offset).is_some() {
                    row.failures.insert(offset, failure);
                }
            }
            StateUpdate::Scanned(offset) => row.scanned = row.scanned.max(offset),
            StateUpdate::Claimed(id) => {
                claim(ids, row.key.partition, Claim::plain(id));
                row.has_ids_without_offsets = true;
            }
            StateUpdate::Named(named) => claim(ids, row.key.partition, named),
            StateUpdate::Unclaimed(id) => ids.remove(&id),
            StateUpdate::Retired => self.is_retired = true,
            StateUpdate::Paused(is_paused) => row.is_paused = is_paused,
            StateUpdate::Begin(_) | StateUpdate::Rewind(_) => {
                let kept_before = if let StateUpdate::Rewind(offset) = *update { offset } else { 0 };
                row.parked.retain(|job| {
                    let is_kept = job.offset < kept_before && job.copy().is_some();
                    if !is_kept {
                        row.chunks -= chunks_of(Some(*job));
                        row.failures.remove(job.offset);
                    }
                    is_kept
                });
                ids.forget_partition(row.key.partition, |offset| row.parked.get(offset).is_some());
                row.scanned = 0;
                row.used_up = SortedMap::new();
                row.endings = Endings::default();
                row.dead = DeadJobs::default();
            }
            StateUpdate::Base(_) | StateUpdate::Done(_) | StateUpdate::Tried(..) | StateUpdate::Offered(..) => {}
        }
        row.update_offers(update);
        self.chunks = self.chunks + row.chunks - chunks_before;
        *error_bytes = *error_bytes + row.failures.bytes() - error_bytes_before;
        *parked += row.parked.len();
        *runs += row.endings.len();
        self.entries += row.dead.len();
        if let StateUpdate::Ended(_, ending) = update
            && (ending.minute > topic.trim_at || topic.runs > TRIM_FROM)
        {
            topic.trim_endings(&mut self.rows, ending.minute);
        }
        self.entries += topic.entries();
    }

    /// Shows `acked` jobs as finished before the changelog may have that, because their records are not durable yet.
    pub(in crate::queue) fn note_acks(&mut self, id: RowId, acked: Range<Offset>) {
        let row = &mut self.rows[id.0];
        row.appended.get_or_insert_with(|| Box::new(row.saved.clone()));
        row.saved.add(&StateUpdate::Done(acked));
    }

    /// Returns the ID of the row for `key`, and creates an empty row if needed.
    pub(in crate::queue) fn row_id(&mut self, key: &Key) -> RowId {
        if let Some(id) = self.by_key.get(key) {
            return *id;
        }
        let new_topic = || place(&mut self.topics, self.free_topics.pop(), TopicState::default());
        let topic = *self.by_topic.entry((key.queue.clone(), key.topic)).or_insert_with(new_topic);
        let row = Row {
            key: key.clone(),
            encoded_key: encode_key(key),
            saved: PersistedState::default(),
            appended: None,
            parked: ParkedJobs::default(),
            chunks: 0,
            scanned: 0,
            failures: Failures::default(),
            endings: Endings::default(),
            offers: Offers::default(),
            used_up: SortedMap::new(),
            dead: DeadJobs::default(),
            is_paused: false,
            has_ids_without_offsets: false,
            topic,
        };
        let id = RowId(place(&mut self.rows, self.free_rows.pop().map(|id| id.0), row));
        self.by_key.insert(key.clone(), id);
        self.topics[topic].rows.insert(key.partition, id);
        id
    }

    pub(crate) fn is_paused(&self, queue: &str) -> bool {
        self.row(&Key::of_queue(queue)).is_some_and(|row| row.is_paused)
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

    /// Returns the rows that hold [worker settings](super::worker_settings) of `queue`.
    pub(super) fn settings_rows<'a>(&'a self, queue: &'a str) -> impl Iterator<Item = (RowId, &'a Row)> {
        let prefix = format!("{queue}/");
        let rows = self.rows_from(&prefix).take_while(move |(_, row)| row.key.queue.starts_with(&prefix));
        rows.filter(move |(_, row)| row.key.is_of_settings() && row.key.queue_name() == queue && row.saved.base() > 0)
    }

    /// Returns the topics that have the letters of dead jobs with entries of `queue`.
    pub(crate) fn topics_with_letters(&self, queue: &str) -> SortedSet<TopicId> {
        let rows = self.rows_from(queue).take_while(|(_, row)| row.key.queue == queue);
        rows.filter(|(_, row)| row.dead.len() > 0).map(|(_, row)| row.key.topic).collect()
    }

    /// Returns the parked jobs of all rows in a fixed order, starting with `row` at `offset`.
    pub(in crate::queue) fn parked_from(
        &self,
        (row, offset): (RowId, Offset),
    ) -> impl Iterator<Item = (RowId, ParkedJob)> {
        self.rows.iter().enumerate().skip(row.0).flat_map(move |(at, other)| {
            other.parked.iter_from(if at == row.0 { offset } else { 0 }).map(move |job| (RowId(at), job))
        })
    }

    /// Returns whether an earlier job in the queue and topic of `key`, which need not have a row, excludes `claim`.
    pub(crate) fn is_duplicate(&self, key: &Key, claim: &Claim) -> bool {
        let topic = match self.row(key) {
            Some(row) => Some(row.topic),
            None => self.by_topic.get(&(key.queue.clone(), key.topic)).copied(),
        };
        let topic = topic.map(|at| &self.topics[at]);
        topic.is_some_and(|topic| topic.ids.is_duplicate(claim, None, claimants(&self.rows, &topic.rows)))
    }

    /// Returns whether another job excludes `claim`, whose job in `row` may have made it earlier.
    pub(in crate::queue) fn is_duplicate_of_other(&self, row: RowId, claim: &Claim) -> bool {
        let TopicState { ids, rows, .. } = self.topic(row);
        ids.is_duplicate(claim, Some(self.at(row).key.partition), claimants(&self.rows, rows))
    }

    /// Returns whether a [used up](super::used_up) job would exclude `claim`, whose job is in `row`, if its worker came back,
    /// which that may still do at the uptime `now`.
    pub(in crate::queue) fn has_reserved_rival(&self, row: RowId, claim: &Claim, now: Duration) -> bool {
        let TopicState { ids, rows, .. } = self.topic(row);
        let is_reserved =
            |row: &Row, offset| row.used_up.get(&offset).is_some_and(|until| now < *until) && row.is_unfinished(offset);
        let claimant = |partition, offset| match rows.get(&partition) {
            Some(row) if is_reserved(self.at(*row), offset) => Claimant::Live,
            _ => Claimant::Dead,
        };
        ids.rivals(claim, Some(self.at(row).key.partition), claimant)
            .any(|(other, claimant)| claimant == Claimant::Live && other.excludes(claim))
    }

    /// Returns whether the ID of `claim`, whose job is in `row`, is in the window of another job at the time `now`.
    pub(in crate::queue) fn is_held_by_other(&self, row: RowId, claim: &Claim, now: Timestamp) -> bool {
        let TopicState { ids, rows, .. } = self.topic(row);
        let mut rivals = ids.rivals(claim, Some(self.at(row).key.partition), claimants(&self.rows, rows));
        rivals.any(|(other, claimant)| claimant != Claimant::Dead && other.id.is_unique_at(now))
    }

    /// Notes which jobs of a row are [used up](super::used_up) under the delivery limit `limit`. `reserved_until` gets each with its
    /// entry if it is parked. It returns the uptime until which its worker may come back, or `None` if the job is running.
    pub(in crate::queue) fn note_limit(
        &mut self,
        id: RowId,
        limit: Option<u32>,
        reserved_until: impl Fn(Offset, Option<ParkedJob>) -> Option<Duration>,
    ) {
        let row = self.at(id);
        let jobs = limit.filter(|_| self.ids(id).len() > 0).into_iter().flat_map(|limit| row.delivered_at_least(limit));
        let jobs = jobs.filter(|offset| !row.has_verdict(*offset));
        let used_up =
            jobs.filter_map(|offset| Some((offset, reserved_until(offset, row.parked.get(offset))?))).collect();
        self.rows[id.0].used_up = used_up;
    }

    /// Notes that the last delivery of the job at `offset` was interrupted, and that its worker may come back until the uptime `until`.
    #[cfg(feature = "listener")]
    pub(in crate::queue) fn note_used_up(&mut self, id: RowId, offset: Offset, until: Duration) {
        if self.ids(id).len() > 0 {
            self.rows[id.0].used_up.insert(offset, until);
        }
    }

    pub(in crate::queue) fn note_ids_located(&mut self, id: RowId) {
        self.rows[id.0].has_ids_without_offsets = false;
    }

    /// Notes that the worker of the job at `offset` has come back.
    #[cfg(feature = "client")]
    pub(in crate::queue) fn note_running(&mut self, id: RowId, offset: Offset) {
        self.rows[id.0].used_up.remove(&offset);
    }

    /// Returns whether the job IDs of the row's queue and topic are due for a sweep.
    pub(in crate::queue) fn needs_sweep(&self, row: RowId, now: impl FnOnce() -> Timestamp) -> bool {
        self.ids(row).needs_sweep(self.topic(row).is_reported, now)
    }

    fn topic(&self, row: RowId) -> &TopicState {
        &self.topics[self.at(row).topic]
    }

    /// Returns the job IDs of the row's queue and topic.
    pub(in crate::queue) fn ids(&self, row: RowId) -> &JobIds {
        &self.topic(row).ids
    }

    /// Forgets the job IDs of the row's queue and topic that are no longer needed; see [`JobIds::sweep`].
    pub(in crate::queue) fn sweep_ids(&mut self, row: RowId, read_to: Timestamp, now: Timestamp) {
        let topic = &mut self.topics[self.rows[row.0].topic];
        self.entries -= topic.entries();
        topic.ids.sweep(read_to, now, job_is(Row::is_unfinished, &self.rows, &topic.rows));
        self.entries += topic.entries();
    }

    /// Returns the number of parked jobs and job IDs in the row's queue and topic.
    pub(in crate::queue) fn entries_in_topic(&self, row: RowId) -> usize {
        self.topic(row).parked + self.ids(row).len()
    }

    /// Returns that number if it has reached 80% of `limit`, once until it has fallen below 70% again.
    pub(in crate::queue) fn take_size_warning(&mut self, row: RowId, limit: usize) -> Option<usize> {
        let entries = self.entries_in_topic(row);
        let is_reported = &mut self.topics[self.rows[row.0].topic].is_reported;
        let is_large = entries >= limit - limit / 10 * if *is_reported { 3 } else { 2 };
        (!std::mem::replace(is_reported, is_large) && is_large).then_some(entries)
    }

    /// Returns how many more bytes of error texts the row's queue and topic may keep.
    pub(in crate::queue) fn room_for_errors(&self, row: RowId) -> usize {
        ERRORS_BYTES_MAX.saturating_sub(self.topic(row).error_bytes)
    }

    /// Returns the number of rows, and of their entries.
    pub(in crate::queue) fn size(&self) -> (usize, usize) {
        (self.by_key.len(), self.entries)
    }

    pub(in crate::queue) fn chunks(&self) -> u64 {
        self.chunks
    }

    /// Discards the state for all topics but `topics`. This is safe for deleted topics, because topic IDs are never
    /// reused. The discarded state stays on disk until the next rewrite.
    pub(crate) fn retain_topics(&mut self, topics: &SortedSet<TopicId>) {
        let deleted = self.rows_from("").filter(|(_, row)| !topics.contains(&row.key.topic) && !row.key.is_of_queue());
        Vec::from_iter(deleted.map(|(id, _)| id)).into_iter().for_each(|id| self.remove_row(id));
    }

    /// Returns whether a row has neither jobs nor IDs. It may still say which dead letters count.
    pub(super) fn has_no_jobs(&self, row: RowId) -> bool {
        self.at(row).has_no_jobs() && self.ids(row).len() + self.ids(row).former.len() == 0
    }

    /// Discards a row. Nobody may hold its ID, because a later row gets it.
    pub(super) fn remove_row(&mut self, id: RowId) {
        self.update(id, &StateUpdate::Begin(0));
        let Row { key, topic, .. } = &self.rows[id.0];
        self.by_key.remove(key);
        self.free_rows.push(id);
        self.topics[*topic].rows.remove(&key.partition);
        if self.topics[*topic].rows.is_empty() {
            self.by_topic.remove(&(key.queue.clone(), key.topic));
            self.free_topics.push(*topic);
        }
    }
}
