//! The scheduler of `for_each_key`: decides which record runs next and how far each partition can be committed. It has
//! no threads and never blocks.
//!
//! Records with the same key form a FIFO *lane*. Only the head of a lane is ready or running, which preserves per-key
//! order. Records without a key have no lane. Each partition has a *track*, which can be committed up to its first
//! unfinished record, even if later records have finished.
//!
//! When the run ends or a partition is revoked, its track gets a *bound*: the offset after the last started record, or
//! the offset of a failed record. Records below the bound are still processed, so that no gap remains. The rest are
//! dropped.

use std::collections::hash_map::{Entry, RandomState};
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;

use crate::common::types::Offset;

/// The index of a [`Track`], the progress of one partition, in a [`Schedule`].
pub(crate) type TrackId = usize;

/// The records in flight, with their per-key ordering and per-partition progress.
#[derive(Debug)]
pub(crate) struct Schedule<J> {
    tracks: Vec<Track>,
    ready: VecDeque<Job<J>>,
    /// For each key that has a ready or running record, the later records with that key, in offset order. Such a
    /// per-key queue is called a lane.
    lanes: HashMap<LaneId, VecDeque<Job<J>>>,
    hasher: RandomState,
    /// The number of records in the schedule that cannot be committed yet, because they or earlier records of their
    /// partition are unfinished.
    outstanding: usize,
    running: usize,
    is_ending: bool,
}

/// The ID of a per-key queue (lane): the hash of a partition and a record key. A collision only makes two keys run
/// sequentially, which is harmless.
type LaneId = u64;

/// A record for a worker thread to process (`payload`), with the ID by which the worker reports the result.
#[derive(Debug)]
pub(crate) struct Job<J> {
    pub(crate) id: JobId,
    pub(crate) payload: J,
}

/// The identity of a job, used to report that it finished or failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobId {
    pub(crate) track: TrackId,
    pub(crate) offset: Offset,
    lane: Option<LaneId>,
}

/// The processing progress of one partition in `for_each_key`: which records have started, and which can be committed.
#[derive(Debug)]
struct Track {
    /// The records that cannot be committed yet, in offset order. The first one is unfinished.
    outstanding: VecDeque<Outstanding>,
    /// The offset after the last record of this partition that was scheduled, or skipped because it needs no
    /// processing.
    through: Offset,
    /// The offset after the highest-offset record of this partition that a worker has started.
    begun: Offset,
    /// The cutoff for starting records: no worker starts one at or after this offset. It is `Offset::MAX` until
    /// `ForEachKey::run` begins to stop or the partition is revoked or lost.
    bound: Offset,
    /// The number of records that are queued, ready or running.
    pending: usize,
}

#[derive(Debug)]
struct Outstanding {
    offset: Offset,
    is_done: bool,
}

impl<J> Schedule<J> {
    pub(crate) fn new() -> Self {
        Self {
            tracks: Vec::new(),
            ready: VecDeque::new(),
            lanes: HashMap::new(),
            hasher: RandomState::new(),
            outstanding: 0,
            running: 0,
            is_ending: false,
        }
    }

    /// Starts tracking a partition whose records before `offset` are already processed, and returns its track ID.
    pub(crate) fn add_track(&mut self, offset: Offset) -> TrackId {
        let outstanding = VecDeque::new();
        self.tracks.push(Track { outstanding, through: offset, begun: offset, bound: Offset::MAX, pending: 0 });
        self.tracks.len() - 1
    }

    /// Schedules a record of the partition `track`, to run after earlier records with the same `key`. The records of
    /// one partition must be added in offset order.
    pub(crate) fn add(&mut self, track: TrackId, offset: Offset, key: Option<&[u8]>, payload: J) {
        let lane = key.map(|key| self.hasher.hash_one((track, key)));
        let at = &mut self.tracks[track];
        assert!(at.through <= offset, "offset {offset} was added out of order; expected at least {}", at.through);
        at.through = offset + 1;
        at.pending += 1;
        at.outstanding.push_back(Outstanding { offset, is_done: false });
        self.outstanding += 1;
        let job = Job { id: JobId { track, offset, lane }, payload };
        match lane.map(|lane| self.lanes.entry(lane)) {
            Some(Entry::Occupied(mut waiting)) => waiting.get_mut().push_back(job),
            Some(Entry::Vacant(lane)) => {
                lane.insert(VecDeque::new());
                self.ready.push_back(job);
            }
            None => self.ready.push_back(job),
        }
    }

    /// Advances a partition's progress to `position` across offsets that hold no record to process, such as transaction
    /// markers. A commit can then cover those offsets.
    pub(crate) fn skip_to(&mut self, track: TrackId, position: Offset) {
        let through = &mut self.tracks[track].through;
        *through = position.max(*through);
    }

    /// Starts and returns the next ready job, if any.
    pub(crate) fn begin(&mut self) -> Option<Job<J>> {
        let job = self.ready.pop_front()?;
        let JobId { track, offset, .. } = job.id;
        let begun = &mut self.tracks[track].begun;
        *begun = (offset + 1).max(*begun);
        self.running += 1;
        Some(job)
    }

    /// Marks a started record as finished.
    pub(crate) fn finish(&mut self, ticket: JobId) {
        let track = &mut self.tracks[ticket.track];
        self.outstanding -= track.finish(ticket.offset);
        track.pending -= 1;
        self.running -= 1;
        ticket.lane.into_iter().for_each(|lane| self.advance_lane(lane));
    }

    /// Marks a started record as failed, and begins to stop processing in all partitions. No later record of the failed
    /// record's partition is started.
    pub(crate) fn fail(&mut self, ticket: JobId) {
        let track = &mut self.tracks[ticket.track];
        track.bound = ticket.offset.min(track.bound);
        track.pending -= 1;
        self.running -= 1;
        self.end();
        ticket.lane.into_iter().for_each(|lane| self.advance_lane(lane));
    }

    /// Stops scheduling in all partitions. In each, the records up to the highest started offset are still processed,
    /// so that no unprocessed record lies before a finished one. All later records are dropped.
    pub(crate) fn end(&mut self) {
        if !self.is_ending {
            self.is_ending = true;
            self.tracks.iter_mut().for_each(Track::end);
        }
        self.prune();
    }

    /// Stops scheduling some partitions. In each, the records up to the highest started one are still processed, and the
    /// later ones are dropped.
    pub(crate) fn end_tracks(&mut self, tracks: &[TrackId]) {
        tracks.iter().for_each(|track| self.tracks[*track].end());
        self.prune();
    }

    /// Drops all unstarted records of partitions that now belong to another member.
    pub(crate) fn abandon_tracks(&mut self, tracks: &[TrackId]) {
        tracks.iter().for_each(|track| self.tracks[*track].bound = 0);
        self.prune();
    }

    /// Returns whether scheduling has been stopped for a partition and none of its records is queued, ready or running.
    pub(crate) fn has_ended(&self, track: TrackId) -> bool {
        let track = &self.tracks[track];
        track.bound < Offset::MAX && track.pending == 0
    }

    /// Removes the uncommittable records of a partition that [has ended](Self::has_ended) from the in-flight count.
    /// They will never be committed, so they must not hold back fetching.
    pub(crate) fn forget(&mut self, track: TrackId) {
        self.outstanding -= std::mem::take(&mut self.tracks[track].outstanding).len();
    }

    /// Drops the unstarted records whose offset is at or after their partition's cutoff, [`Track::bound`].
    fn prune(&mut self) {
        let Self { tracks, ready, lanes, .. } = self;
        let mut is_kept = |ticket: JobId| {
            let track = &mut tracks[ticket.track];
            let is_kept = ticket.offset < track.bound;
            track.pending -= usize::from(!is_kept);
            is_kept
        };
        lanes.values_mut().for_each(|waiting| waiting.retain(|job| is_kept(job.id)));
        let mut dropped = Vec::new();
        ready.retain(|job| {
            let is_kept = is_kept(job.id);
            dropped.extend(job.id.lane.filter(|_| !is_kept));
            is_kept
        });
        dropped.into_iter().for_each(|lane| self.advance_lane(lane));
    }

    /// Makes the next queued record of a key ready, after the previous record with that key has ended. Removes the
    /// key's queue if it is empty.
    fn advance_lane(&mut self, lane: LaneId) {
        match self.lanes.get_mut(&lane).and_then(VecDeque::pop_front) {
            Some(next) => self.ready.push_back(next),
            None => drop(self.lanes.remove(&lane)),
        }
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Returns the number of scheduled records whose offsets cannot be committed yet, because they or earlier records
    /// of their partition are unfinished.
    pub(crate) fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Returns whether a record is waiting for a worker.
    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns whether no record is running or ready. In that case no record is queued behind another with the same key
    /// either.
    pub(crate) fn is_idle(&self) -> bool {
        self.running == 0 && self.ready.is_empty()
    }

    /// Returns the offset that can be committed for a partition: that of its first unfinished record. If all have
    /// finished, returns the offset after the last added or skipped record.
    pub(crate) fn committable_offset(&self, track: TrackId) -> Offset {
        let track = &self.tracks[track];
        match track.outstanding.front() {
            Some(first) if !seeded_bug!("keyed_commits_what_is_begun") => first.offset,
            _ => track.through,
        }
    }
}

impl Track {
    /// Stops this partition from starting any record beyond the highest offset that a worker has already started.
    fn end(&mut self) {
        self.bound = self.bound.min(self.begun);
    }

    /// Marks the record at `offset` as finished. Returns how many records can now be committed as a result, which is 0
    /// if an earlier record is unfinished.
    fn finish(&mut self, offset: Offset) -> usize {
        let at = self.outstanding.partition_point(|record| record.offset < offset);
        let record = &mut self.outstanding[at];
        assert!(
            record.offset == offset && !record.is_done,
            "offset {offset} finished but is not running; found {record:?}"
        );
        record.is_done = true;
        let done = self.outstanding.iter().take_while(|record| record.is_done).count();
        self.outstanding.drain(..done);
        done
    }
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;
    use crate::common::sorted::SortedSet;

    const KEYS: [Option<&[u8]>; 3] = [Some(b"a"), Some(b"b"), None];

    /// Builds a schedule for one partition whose records cycle through key `a`, key `b` and no key:
    /// `a0 b1 -2 a3 b4 -5 …`.
    fn schedule(records: u64) -> Schedule<()> {
        let mut schedule = Schedule::new();
        assert_eq!(schedule.add_track(0), 0);
        (0..records).for_each(|offset| schedule.add(0, offset, KEYS[offset as usize % 3], ()));
        schedule
    }

    fn begin_all(schedule: &mut Schedule<()>) -> Vec<JobId> {
        std::iter::from_fn(|| schedule.begin()).map(|job| job.id).collect()
    }

    fn offsets(tickets: &[JobId]) -> Vec<Offset> {
        tickets.iter().map(|ticket| ticket.offset).collect()
    }

    #[test]
    fn first_record_per_key_and_unkeyed_records_are_ready() {
        let mut schedule = schedule(9);
        let begun = begin_all(&mut schedule);
        assert_eq!(offsets(&begun), [0, 1, 2, 5, 8]);
        schedule.finish(begun[1]);
        assert_eq!(offsets(&begin_all(&mut schedule)), [4], "the next of that key");
    }

    #[test]
    fn same_key_in_two_partitions_runs_in_parallel() {
        let mut schedule = Schedule::new();
        let tracks = [schedule.add_track(7), schedule.add_track(0)];
        tracks.iter().for_each(|track| schedule.add(*track, 7, Some(b"a"), ()));
        assert_eq!(begin_all(&mut schedule).len(), 2);
    }

    #[test]
    fn committable_offset_stops_at_first_unfinished_record() {
        let mut schedule = schedule(3);
        let begun = begin_all(&mut schedule);
        schedule.skip_to(0, 5);
        schedule.finish(begun[2]);
        schedule.finish(begun[1]);
        assert_eq!((schedule.committable_offset(0), schedule.outstanding()), (0, 3), "a hole at the front");
        schedule.finish(begun[0]);
        assert_eq!((schedule.committable_offset(0), schedule.outstanding(), schedule.is_idle()), (5, 0, true));
    }

    #[test]
    fn end_finishes_records_before_started_ones_and_drops_rest() {
        let mut schedule = schedule(9);
        let begun: Vec<_> = (0..4).filter_map(|_| schedule.begin()).map(|job| job.id).collect();
        assert_eq!(offsets(&begun), [0, 1, 2, 5]);
        schedule.end();
        assert_eq!(offsets(&begin_all(&mut schedule)), [0; 0], "8 was not begun");
        schedule.finish(begun[0]);
        let a3 = begin_all(&mut schedule);
        assert_eq!(offsets(&a3), [3], "a hole otherwise");
        [begun[1], begun[2], begun[3]].into_iter().for_each(|ticket| schedule.finish(ticket));
        let b4 = begin_all(&mut schedule);
        [a3[0], b4[0]].into_iter().for_each(|ticket| schedule.finish(ticket));
        assert_eq!((offsets(&b4), schedule.is_idle(), schedule.committable_offset(0)), (vec![4], true, 6));
    }

    #[test]
    fn lowest_failed_offset_limits_the_committable_offset() {
        let mut schedule = schedule(9);
        let begun = begin_all(&mut schedule);
        schedule.fail(begun[3]); // -5
        schedule.fail(begun[1]); // b1
        schedule.finish(begun[0]);
        schedule.finish(begun[2]);
        schedule.finish(begun[4]);
        assert_eq!((schedule.is_idle(), schedule.committable_offset(0)), (true, 1));
    }

    /// One operation on the schedule. The number in `Finish` and `Fail` selects one of the running jobs.
    #[derive(Clone, Debug)]
    enum Step {
        Add { track: usize, key: u8, gap: u64 },
        Begin,
        Finish(usize),
        Fail(usize),
        EndTrack(usize),
        End,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let add = (0..2_usize, 0..4_u8, 0..2_u64).prop_map(|(track, key, gap)| Step::Add { track, key, gap });
        let step = prop_oneof![
            8 => add,
            8 => Just(Step::Begin),
            6 => any::<usize>().prop_map(Step::Finish),
            1 => any::<usize>().prop_map(Step::Fail),
            1 => (0..2_usize).prop_map(Step::EndTrack),
            1 => Just(Step::End),
        ];
        proptest::collection::vec(step, 1..80)
    }

    /// A simple reference model of the schedule.
    #[derive(Default)]
    struct Model {
        added: Vec<(TrackId, Offset, Option<u8>)>,
        begun: SortedSet<(TrackId, Offset)>,
        done: SortedSet<(TrackId, Offset)>,
        failed: SortedSet<(TrackId, Offset)>,
        next: [Offset; 2],
        /// For each ended track, the offset after the highest record started before it ended.
        ends: [Option<Offset>; 2],
    }

    impl Model {
        fn check_begun(&mut self, JobId { track, offset, .. }: JobId) {
            let key = self.added.iter().find(|added| (added.0, added.1) == (track, offset)).expect("it was added").2;
            let before = self.added.iter().filter(|added| added.0 == track && added.1 < offset && added.2 == key);
            for before in before.filter(|_| key.is_some()) {
                assert!(
                    self.done.contains(&(track, before.1)),
                    "{offset} started before {before:?} of the same key finished"
                );
            }
            if let Some(end) = self.ends[track] {
                assert!(offset < end, "{offset} started past the bound of an ended track");
            }
            let has_failed = self.failed.iter().any(|failed| failed.0 == track && failed.1 <= offset);
            assert!(!has_failed, "{offset} started after an earlier record failed");
            assert!(self.begun.insert((track, offset)), "{offset} was started twice");
        }

        fn end(&mut self) {
            [0, 1].into_iter().for_each(|track| self.end_track(track));
        }

        fn end_track(&mut self, track: TrackId) {
            let begun = self.begun.iter().filter(|begun| begun.0 == track);
            let end = begun.map(|begun| begun.1 + 1).max().unwrap_or(0);
            self.ends[track].get_or_insert(end);
        }

        fn done_to(&self, track: TrackId) -> Offset {
            let first = self.added.iter().find(|added| added.0 == track && !self.done.contains(&(track, added.1)));
            first.map_or(self.next[track], |first| first.1)
        }
    }

    fn follow(steps: Vec<Step>) {
        let mut schedule = Schedule::new();
        let mut model = Model::default();
        assert_eq!(model.next.map(|next| schedule.add_track(next)), [0, 1]);
        let mut at_work = Vec::new();
        for step in steps {
            match step {
                // Records are never added to a track that has ended.
                Step::Add { track, key, gap } if model.ends[track].is_none() => {
                    let offset = model.next[track] + gap;
                    let key = (key > 0).then_some(key);
                    schedule.add(track, offset, key.as_ref().map(std::slice::from_ref), ());
                    model.added.push((track, offset, key));
                    model.next[track] = offset + 1;
                }
                Step::Begin => at_work.extend(schedule.begin().map(|job| {
                    model.check_begun(job.id);
                    job.id
                })),
                Step::Finish(choice) if !at_work.is_empty() => {
                    let ticket = at_work.remove(choice % at_work.len());
                    schedule.finish(ticket);
                    model.done.insert((ticket.track, ticket.offset));
                }
                Step::Fail(choice) if !at_work.is_empty() => {
                    let ticket = at_work.remove(choice % at_work.len());
                    model.end();
                    model.failed.insert((ticket.track, ticket.offset));
                    schedule.fail(ticket);
                }
                Step::EndTrack(track) => {
                    model.end_track(track);
                    schedule.end_tracks(&[track]);
                }
                Step::End => {
                    model.end();
                    schedule.end();
                }
                Step::Add { .. } | Step::Finish(_) | Step::Fail(_) => {}
            }
            [0, 1].into_iter().for_each(|track| assert_eq!(schedule.committable_offset(track), model.done_to(track)));
        }
        // From any state, the schedule must drain without leaving a gap before a started or failed record.
        model.end();
        schedule.end();
        while let Some(ticket) = at_work.pop().or_else(|| {
            let job = schedule.begin()?;
            model.check_begun(job.id);
            Some(job.id)
        }) {
            schedule.finish(ticket);
            model.done.insert((ticket.track, ticket.offset));
        }
        assert!(schedule.is_idle() && schedule.lanes.is_empty());
        for track in [0, 1] {
            let end = model.done_to(track);
            assert_eq!((schedule.committable_offset(track), schedule.has_ended(track)), (end, true));
            let beyond = model.done.iter().filter(|done| done.0 == track && done.1 >= end).count();
            let has_failed = model.failed.iter().any(|failed| failed.0 == track);
            assert!(beyond == 0 || has_failed, "{beyond} records finished past {end} although none failed");
            schedule.forget(track);
        }
        assert_eq!(schedule.outstanding(), 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]

        #[test]
        fn random_steps_keep_key_order_and_end_without_gaps(steps in steps()) {
            follow(steps);
        }
    }
}
