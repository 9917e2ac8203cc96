//! The dispatcher of `for_each_key`: polls, passes records to the workers, commits, and releases revoked partitions.

use std::sync::Arc;

use crate::broker::group::membership::WaitGuard;
use crate::broker::partition::Partition;
use crate::clients::consumer::commit::PartitionOffset;
use crate::clients::consumer::event::Revoked;
use crate::clients::consumer::keyed::Settings;
use crate::clients::consumer::keyed::pool::{Pool, State, Work};
use crate::clients::consumer::keyed::schedule::TrackId;
use crate::clients::consumer::{Change, Consumer};
use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicPartition};
use crate::platform::time::Deadline;

pub(crate) struct Dispatcher<'r, E> {
    consumer: &'r mut Consumer,
    settings: &'r Settings,
    pool: &'r Pool<E>,
    /// The commit progress of each partition, indexed by [`TrackId`]. A partition that is revoked and assigned again
    /// gets a new ID and a new entry.
    progress: Vec<PartitionProgress>,
    /// The ID under which the scheduler tracks each currently assigned partition.
    tracks: SortedMap<TopicIdPartition, TrackId>,
    /// Revoked or lost partitions whose records are still being processed.
    draining: Vec<DrainingPartitions>,
    skipped: Vec<Corruption>,
}

/// The commit progress of a partition from which records were fetched.
struct PartitionProgress {
    topic: TopicId,
    partition: Arc<Partition>,
    /// The offset that was last committed, or at which reading started. Only a higher offset needs a commit.
    committed: Offset,
}

/// Revoked or lost partitions that the consumer releases once the workers have finished their started records.
struct DrainingPartitions {
    tracks: Vec<TrackId>,
    /// The guard that releases the partitions to the group when it is dropped. `None` if the consumer has already lost
    /// the partitions, for example by eviction.
    revoked: Option<Revoked>,
}

/// A snapshot of the `for_each_key` worker pool: its free capacity, whether it is idle, and whether a record has
/// failed.
struct PoolStatus {
    /// The number of records that may still be fetched without exceeding `max_in_flight`.
    room: usize,
    is_idle: bool,
    has_failed: bool,
}

impl<'r, E> Dispatcher<'r, E> {
    pub(crate) fn new(consumer: &'r mut Consumer, settings: &'r Settings, pool: &'r Pool<E>) -> Self {
        let fed = Vec::new();
        let tracks = SortedMap::new();
        let leaving = Vec::new();
        let skipped = Vec::new();
        Self { consumer, settings, pool, progress: fed, tracks, draining: leaving, skipped }
    }

    /// Runs the main loop of `for_each_key`: polls records, passes them to the worker threads and commits the finished
    /// ones. Returns on a stop request, the idle timeout or a failure.
    pub(crate) fn run(&mut self) -> Result<()> {
        let Settings { commit_every, idle_timeout, stop, .. } = self.settings;
        let mut next_commit = Deadline::after(*commit_every);
        let mut idle_until = None;
        loop {
            let PoolStatus { room, is_idle, has_failed } = self.pool_status();
            if stop.is_stopped() || has_failed {
                return Ok(());
            }
            self.update_assignment()?;
            self.release_drained()?;
            if next_commit.left().is_none() {
                self.commit_done().or_else(ignore_lost_ownership)?;
                next_commit = Deadline::after(*commit_every);
            }
            if room > 0 && self.dispatch(room)? {
                idle_until = None;
                continue;
            }
            // `is_idle` was sampled before the empty fetch. A pool that went idle only afterwards may have freed
            // capacity for more records.
            if is_idle {
                let until = idle_timeout.map_or(Deadline::never(), Deadline::after);
                if idle_until.get_or_insert(until).left().is_none() {
                    return Ok(());
                }
            }
            let commit_at = if self.has_to_commit() { next_commit } else { Deadline::never() };
            self.wait(commit_at.earlier(idle_until.unwrap_or(Deadline::never())), is_idle);
        }
    }

    /// Finishes the run after all workers have exited: commits, releases revoked partitions, and rewinds the consumer
    /// to the first unfinished record of each partition. Returns the commit's result and the skipped corrupt ranges.
    pub(crate) fn end(mut self) -> (Result<()>, Vec<Corruption>) {
        let handed_over = self.release_drained();
        let committed = handed_over.and(self.commit_done());
        let state = self.pool.state();
        for track in self.tracks.values() {
            self.consumer
                .fetcher
                .rewind_to(self.progress[*track].partition.name(), state.schedule.committable_offset(*track));
        }
        drop(state);
        (committed, self.skipped)
    }

    fn pool_status(&self) -> PoolStatus {
        let mut state = self.pool.state();
        let room = self.pool.room(&state);
        state.wants_room = room == 0;
        PoolStatus { room, is_idle: state.schedule.is_idle(), has_failed: state.has_failed() }
    }

    /// Applies the group's assignment changes. A revoked partition is kept until its started records have finished. In
    /// a lost partition, no further record is started.
    fn update_assignment(&mut self) -> Result<()> {
        // Handle the changes even after an error. The error would recur, but each change is reported only once.
        let taken_up = self.consumer.update_assignment();
        for change in std::mem::take(&mut self.consumer.changes) {
            match change {
                Change::Assigned(_) | Change::Unopened(..) => {}
                Change::Revoked(revoked) => {
                    let tracks = self.tracks_of(revoked.positions().map(|(partition, _)| partition));
                    self.pool.state().schedule.end_tracks(&tracks);
                    self.draining.push(DrainingPartitions { tracks, revoked: Some(revoked) });
                }
                Change::Lost(partitions) => {
                    let tracks = self.tracks_of(partitions.iter());
                    self.pool.state().schedule.abandon_tracks(&tracks);
                    self.draining.push(DrainingPartitions { tracks, revoked: None });
                }
            }
        }
        taken_up
    }

    /// Removes `partitions` from the map of assigned partitions, and returns the IDs under which the scheduler tracks
    /// their progress.
    fn tracks_of<'a>(&mut self, partitions: impl Iterator<Item = &'a TopicPartition>) -> Vec<TrackId> {
        let gone: SortedSet<_> = partitions.collect();
        let fed = &self.progress;
        self.tracks.extract_if(.., |_, track| gone.contains(fed[*track].partition.name())).map(|gone| gone.1).collect()
    }

    /// Commits and releases the revoked partitions whose started records have all finished.
    fn release_drained(&mut self) -> Result<()> {
        let (gone, leaving) = std::mem::take(&mut self.draining).into_iter().partition(|it| self.has_ended(it));
        self.draining = leaving;
        let mut handed_over = Ok(());
        for DrainingPartitions { tracks, revoked } in Vec::into_iter(gone) {
            if revoked.is_some() {
                handed_over = handed_over.and(self.commit(&tracks).or_else(ignore_lost_ownership));
            }
            tracks.iter().for_each(|track| self.pool.state().schedule.forget(*track));
            drop(revoked);
        }
        handed_over
    }

    fn has_ended(&self, leaving: &DrainingPartitions) -> bool {
        let state = self.pool.state();
        leaving.tracks.iter().all(|track| state.schedule.has_ended(*track))
    }

    /// Returns a guard that makes the group treat the consumer as polling until the guard is dropped.
    pub(crate) fn wait_guard(&self) -> Option<WaitGuard> {
        self.consumer.joined.as_ref().map(|joined| joined.member().wait())
    }

    /// Blocks until there is something to fetch, release or report, or `deadline` passes. New records end the wait only
    /// if fewer than `max_in_flight` records are in flight. The workers becoming idle ends it only if `is_known_idle`
    /// is `false`.
    fn wait(&self, deadline: Deadline, is_known_idle: bool) {
        let Self { consumer, settings, pool, draining: leaving, .. } = self;
        let has_room = !pool.state().wants_room;
        let is_new = |state: &State<E>| {
            state.has_failed()
                || state.wants_room && pool.room(state) > 0
                || !is_known_idle && state.schedule.is_idle()
                || leaving.iter().any(|it| it.tracks.iter().all(|track| state.schedule.has_ended(*track)))
        };
        let others = [pool.notifier(), settings.stop.notifier()];
        consumer.wait_or(deadline, has_room, &others, || settings.stop.is_stopped() || is_new(&pool.state()));
    }

    /// Fetches up to `room` records and passes them to the workers. Returns whether the fetch found anything.
    fn dispatch(&mut self, room: usize) -> Result<bool> {
        let found = self.consumer.fetcher.fetch_at_most(room);
        let found = self.consumer.ignore_deleted_topic(found)?;
        let fetcher = &self.consumer.fetcher;
        self.skipped.extend_from_slice(fetcher.skipped());
        let touched = fetcher.fetched_offsets();
        let mut state = self.pool.state();
        for run in (0..).map_while(|index| fetcher.run(index)) {
            let topic = run.topic.id();
            let first = run.records[0].offset;
            let track = *self.tracks.entry((topic, run.partition.name().partition)).or_insert_with(|| {
                self.progress.push(PartitionProgress { topic, partition: Arc::clone(run.partition), committed: first });
                state.schedule.add_track(first)
            });
            for location in run.records {
                let work = Work { held: run.pin(*location), partition: Arc::clone(run.partition) };
                state.schedule.add(track, location.offset, location.view(run.buffer).key(), work);
            }
        }
        for PartitionOffset { topic, partition, offset } in touched {
            // A partition without records has no track yet. Its skipped offsets are committed with its first record.
            if let Some(track) = self.tracks.get(&(topic, partition.name().partition)) {
                state.schedule.skip_to(*track, offset);
            }
        }
        drop(state);
        self.pool.notify_workers();
        Ok(found)
    }

    /// Returns whether there are offsets to commit, or records in flight that will need a commit.
    fn has_to_commit(&self) -> bool {
        let state = self.pool.state();
        let is_behind = |track: &TrackId| self.progress[*track].committed < state.schedule.committable_offset(*track);
        self.consumer.joined.is_some() && (state.schedule.outstanding() > 0 || self.tracks.values().any(is_behind))
    }

    /// Commits the finished records of the currently assigned partitions.
    fn commit_done(&mut self) -> Result<()> {
        let tracks: Vec<_> = self.tracks.values().copied().collect();
        self.commit(&tracks)
    }

    fn commit(&mut self, tracks: &[TrackId]) -> Result<()> {
        let Some(joined) = &self.consumer.joined else { return Ok(()) };
        let state = self.pool.state();
        let done_to = |track: &TrackId| (*track, state.schedule.committable_offset(*track));
        let is_behind = |(track, offset): &(TrackId, Offset)| self.progress[*track].committed < *offset;
        let further: Vec<_> = tracks.iter().map(done_to).filter(is_behind).collect();
        drop(state);
        if further.is_empty() {
            return Ok(());
        }
        let done = |(track, offset): &(TrackId, Offset)| {
            let PartitionProgress { topic, partition, .. } = &self.progress[*track];
            PartitionOffset { topic: *topic, partition: Arc::clone(partition), offset: *offset }
        };
        joined.committer.commit(&further.iter().map(done).collect::<Vec<_>>())?;
        further.into_iter().for_each(|(track, offset)| self.progress[track].committed = offset);
        Ok(())
    }
}

/// Ignores the error of a commit that came after the partition was reassigned. The new owner repeats the uncommitted
/// work, and the next poll reports the loss. Returns any other error.
fn ignore_lost_ownership(error: Error) -> Result<()> {
    match error {
        Error::Revoked { .. } | Error::Evicted { may_rejoin: true, .. } => Ok(()),
        error => Err(error),
    }
}
