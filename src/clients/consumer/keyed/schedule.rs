//! Which of the records in flight may be worked on next, and how far each partition is done. No threads, no waiting.
//!
//! Records of one key stand in one *lane*, and only the first of a lane is ready or at work: so they are done in their
//! order. Records without a key have no lane. A partition is done up to its first record that is not, whatever was
//! done behind it: that is what may be committed.
//!
//! When the work is to end, or a partition is to go to another member, it gets a *bound*, behind the last record that
//! was begun, or at one that failed: what lies below is finished, so that no hole is left, and the rest is dropped.

use std::collections::hash_map::{Entry, RandomState};
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;

use crate::common::types::Offset;

/// A place among the partitions of a [`Schedule`].
pub(crate) type TrackId = usize;

/// Records in flight.
#[derive(Debug)]
pub(crate) struct Schedule<J> {
    tracks: Vec<Track>,
    ready: VecDeque<Job<J>>,
    /// What waits behind the record of its lane that is ready or at work.
    lanes: HashMap<LaneId, VecDeque<Job<J>>>,
    hasher: RandomState,
    /// Records that were added and that no commit can cover yet.
    outstanding: usize,
    at_work: usize,
    is_ending: bool,
}

/// The hash of a partition and a key. Two keys that share one are done one after the other, which harms nobody.
type LaneId = u64;

/// A record to be worked on.
#[derive(Debug)]
pub(crate) struct Job<J> {
    pub(crate) ticket: Ticket,
    pub(crate) payload: J,
}

/// What a finished job is known by.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) track: TrackId,
    pub(crate) offset: Offset,
    lane: Option<LaneId>,
}

/// One partition.
#[derive(Debug)]
struct Track {
    /// In order; the first is not done.
    outstanding: VecDeque<Outstanding>,
    /// The offset behind all that was added.
    through: Offset,
    /// The offset behind all that was begun.
    begun: Offset,
    /// Nothing at or behind it is begun any more; the largest number for a partition that goes on.
    bound: Offset,
    /// Records that wait, are ready, or are at work.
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
            at_work: 0,
            is_ending: false,
        }
    }

    /// Adds a partition of which everything before `offset` is done.
    pub(crate) fn add_track(&mut self, offset: Offset) -> TrackId {
        let outstanding = VecDeque::new();
        self.tracks.push(Track { outstanding, through: offset, begun: offset, bound: Offset::MAX, pending: 0 });
        self.tracks.len() - 1
    }

    /// Adds a record. Those of one partition come in their order.
    pub(crate) fn add(&mut self, track: TrackId, offset: Offset, key: Option<&[u8]>, payload: J) {
        let lane = key.map(|key| self.hasher.hash_one((track, key)));
        let at = &mut self.tracks[track];
        assert!(at.through <= offset, "offset {offset} was added behind {}", at.through);
        at.through = offset + 1;
        at.pending += 1;
        at.outstanding.push_back(Outstanding { offset, is_done: false });
        self.outstanding += 1;
        let job = Job { ticket: Ticket { track, offset, lane }, payload };
        match lane.map(|lane| self.lanes.entry(lane)) {
            Some(Entry::Occupied(mut waiting)) => waiting.get_mut().push_back(job),
            Some(Entry::Vacant(lane)) => {
                lane.insert(VecDeque::new());
                self.ready.push_back(job);
            }
            None => self.ready.push_back(job),
        }
    }

    /// Nothing that is not added lies before `position`: a partition may go on behind its last record.
    pub(crate) fn pass_to(&mut self, track: TrackId, position: Offset) {
        let through = &mut self.tracks[track].through;
        *through = position.max(*through);
    }

    /// The next record to be worked on.
    pub(crate) fn begin(&mut self) -> Option<Job<J>> {
        let job = self.ready.pop_front()?;
        let Ticket { track, offset, .. } = job.ticket;
        let begun = &mut self.tracks[track].begun;
        *begun = (offset + 1).max(*begun);
        self.at_work += 1;
        Some(job)
    }

    /// A record that was begun is done.
    pub(crate) fn finish(&mut self, ticket: Ticket) {
        let track = &mut self.tracks[ticket.track];
        self.outstanding -= track.finish(ticket.offset);
        track.pending -= 1;
        self.at_work -= 1;
        ticket.lane.into_iter().for_each(|lane| self.go_on(lane));
    }

    /// A record that was begun is not done and will not be: nothing from it on is, in its partition.
    pub(crate) fn fail(&mut self, ticket: Ticket) {
        let track = &mut self.tracks[ticket.track];
        track.bound = ticket.offset.min(track.bound);
        track.pending -= 1;
        self.at_work -= 1;
        self.end();
        ticket.lane.into_iter().for_each(|lane| self.go_on(lane));
    }

    /// Has the work end: what was begun is finished, and what lies before it, so that no hole is left.
    pub(crate) fn end(&mut self) {
        if !self.is_ending {
            self.is_ending = true;
            self.tracks.iter_mut().for_each(Track::end);
        }
        self.prune();
    }

    /// Has the work on one partition end in the same way.
    pub(crate) fn end_track(&mut self, track: TrackId) {
        self.tracks[track].end();
        self.prune();
    }

    /// Has nothing more of a partition be begun: it is another's.
    pub(crate) fn give_up(&mut self, track: TrackId) {
        self.tracks[track].bound = 0;
        self.prune();
    }

    /// Whether the work on a partition was to end and has.
    pub(crate) fn has_ended(&self, track: TrackId) -> bool {
        let track = &self.tracks[track];
        track.bound < Offset::MAX && track.pending == 0
    }

    /// Counts the records of a partition no more whose work [has ended](Self::has_ended): nothing will commit them.
    pub(crate) fn forget(&mut self, track: TrackId) {
        self.outstanding -= std::mem::take(&mut self.tracks[track].outstanding).len();
    }

    /// Drops what lies at or behind its partition's bound.
    fn prune(&mut self) {
        let Self { tracks, ready, lanes, .. } = self;
        let mut is_kept = |ticket: Ticket| {
            let track = &mut tracks[ticket.track];
            let is_kept = ticket.offset < track.bound;
            track.pending -= usize::from(!is_kept);
            is_kept
        };
        lanes.values_mut().for_each(|waiting| waiting.retain(|job| is_kept(job.ticket)));
        let mut dropped = Vec::new();
        ready.retain(|job| {
            let is_kept = is_kept(job.ticket);
            dropped.extend(job.ticket.lane.filter(|_| !is_kept));
            is_kept
        });
        dropped.into_iter().for_each(|lane| self.go_on(lane));
    }

    /// The first of a lane is gone: the next one is ready.
    fn go_on(&mut self, lane: LaneId) {
        match self.lanes.get_mut(&lane).and_then(VecDeque::pop_front) {
            Some(next) => self.ready.push_back(next),
            None => drop(self.lanes.remove(&lane)),
        }
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Records that were added and that no commit can cover yet.
    pub(crate) fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Whether some record waits for somebody to work on it.
    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether nothing is being worked on or ready for it; then nothing waits either.
    pub(crate) fn is_idle(&self) -> bool {
        self.at_work == 0 && self.ready.is_empty()
    }

    /// Everything before this offset is done: the first that is not, or what follows the last.
    pub(crate) fn done_to(&self, track: TrackId) -> Offset {
        let track = &self.tracks[track];
        match track.outstanding.front() {
            Some(first) if !seeded_bug!("keyed_commits_what_is_begun") => first.offset,
            _ => track.through,
        }
    }
}

impl Track {
    /// Nothing more is begun but what lies before something that was.
    fn end(&mut self) {
        self.bound = self.bound.min(self.begun);
    }

    /// Notes that a record is done. How many more records a commit can cover by that.
    fn finish(&mut self, offset: Offset) -> usize {
        let at = self.outstanding.partition_point(|record| record.offset < offset);
        let record = &mut self.outstanding[at];
        assert!(record.offset == offset && !record.is_done, "offset {offset} is not at work, but {record:?}");
        record.is_done = true;
        let done = self.outstanding.iter().take_while(|record| record.is_done).count();
        self.outstanding.drain(..done);
        done
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const KEYS: [Option<&[u8]>; 3] = [Some(b"a"), Some(b"b"), None];

    /// One partition with `a0 b1 -2 a3 b4 -5 …`.
    fn schedule(records: u64) -> Schedule<()> {
        let mut schedule = Schedule::new();
        assert_eq!(schedule.add_track(0), 0);
        (0..records).for_each(|offset| schedule.add(0, offset, KEYS[offset as usize % 3], ()));
        schedule
    }

    fn begin_all(schedule: &mut Schedule<()>) -> Vec<Ticket> {
        std::iter::from_fn(|| schedule.begin()).map(|job| job.ticket).collect()
    }

    fn offsets(tickets: &[Ticket]) -> Vec<Offset> {
        tickets.iter().map(|ticket| ticket.offset).collect()
    }

    #[test]
    fn the_first_of_each_key_and_all_without_one_are_ready() {
        let mut schedule = schedule(9);
        let begun = begin_all(&mut schedule);
        assert_eq!(offsets(&begun), [0, 1, 2, 5, 8]);
        schedule.finish(begun[1]);
        assert_eq!(offsets(&begin_all(&mut schedule)), [4], "the next of that key");
    }

    #[test]
    fn one_key_in_two_partitions_is_two_keys() {
        let mut schedule = Schedule::new();
        let tracks = [schedule.add_track(7), schedule.add_track(0)];
        tracks.iter().for_each(|track| schedule.add(*track, 7, Some(b"a"), ()));
        assert_eq!(begin_all(&mut schedule).len(), 2);
    }

    #[test]
    fn a_partition_is_done_up_to_the_first_record_that_is_not() {
        let mut schedule = schedule(3);
        let begun = begin_all(&mut schedule);
        schedule.pass_to(0, 5);
        schedule.finish(begun[2]);
        schedule.finish(begun[1]);
        assert_eq!((schedule.done_to(0), schedule.outstanding()), (0, 3), "a hole at the front");
        schedule.finish(begun[0]);
        assert_eq!((schedule.done_to(0), schedule.outstanding(), schedule.is_idle()), (5, 0, true));
    }

    #[test]
    fn an_end_finishes_what_lies_before_what_was_begun_and_drops_the_rest() {
        let mut schedule = schedule(9);
        let begun: Vec<_> = (0..4).filter_map(|_| schedule.begin()).map(|job| job.ticket).collect();
        assert_eq!(offsets(&begun), [0, 1, 2, 5]);
        schedule.end();
        assert_eq!(offsets(&begin_all(&mut schedule)), [0; 0], "8 was not begun");
        schedule.finish(begun[0]);
        let a3 = begin_all(&mut schedule);
        assert_eq!(offsets(&a3), [3], "a hole otherwise");
        [begun[1], begun[2], begun[3]].into_iter().for_each(|ticket| schedule.finish(ticket));
        let b4 = begin_all(&mut schedule);
        [a3[0], b4[0]].into_iter().for_each(|ticket| schedule.finish(ticket));
        assert_eq!((offsets(&b4), schedule.is_idle(), schedule.done_to(0)), (vec![4], true, 6));
    }

    #[test]
    fn a_failure_stops_its_partition_before_it_and_the_lowest_counts() {
        let mut schedule = schedule(9);
        let begun = begin_all(&mut schedule);
        schedule.fail(begun[3]); // -5
        schedule.fail(begun[1]); // b1
        schedule.finish(begun[0]);
        schedule.finish(begun[2]);
        schedule.finish(begun[4]);
        assert_eq!((schedule.is_idle(), schedule.done_to(0)), (true, 1));
    }

    /// What is done with the records in flight. Numbers choose among those that are at work.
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

    /// A plain account of the same.
    #[derive(Default)]
    struct Model {
        added: Vec<(TrackId, Offset, Option<u8>)>,
        begun: BTreeSet<(TrackId, Offset)>,
        done: BTreeSet<(TrackId, Offset)>,
        failed: BTreeSet<(TrackId, Offset)>,
        next: [Offset; 2],
        /// Behind what was begun when the work on a partition was to end.
        ends: [Option<Offset>; 2],
    }

    impl Model {
        fn check_begun(&mut self, Ticket { track, offset, .. }: Ticket) {
            let key = self.added.iter().find(|added| (added.0, added.1) == (track, offset)).expect("it was added").2;
            let before = self.added.iter().filter(|added| added.0 == track && added.1 < offset && added.2 == key);
            for before in before.filter(|_| key.is_some()) {
                assert!(self.done.contains(&(track, before.1)), "{before:?} is not done before {offset}");
            }
            if let Some(end) = self.ends[track] {
                assert!(offset < end, "{offset} was begun after the end, and behind all that was begun");
            }
            let has_failed = self.failed.iter().any(|failed| failed.0 == track && failed.1 <= offset);
            assert!(!has_failed, "{offset} was begun behind one that failed");
            assert!(self.begun.insert((track, offset)), "{offset} was begun twice");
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
                // Nothing is added once the end has begun.
                Step::Add { track, key, gap } if model.ends[track].is_none() => {
                    let (offset, key) = (model.next[track] + gap, (key > 0).then_some(key));
                    schedule.add(track, offset, key.as_ref().map(std::slice::from_ref), ());
                    model.added.push((track, offset, key));
                    model.next[track] = offset + 1;
                }
                Step::Begin => at_work.extend(schedule.begin().map(|job| {
                    model.check_begun(job.ticket);
                    job.ticket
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
                    schedule.end_track(track);
                }
                Step::End => {
                    model.end();
                    schedule.end();
                }
                Step::Add { .. } | Step::Finish(_) | Step::Fail(_) => {}
            }
            [0, 1].into_iter().for_each(|track| assert_eq!(schedule.done_to(track), model.done_to(track)));
        }
        // However it got here, it comes to an end, and without a hole before what was begun or has failed.
        model.end();
        schedule.end();
        while let Some(ticket) = at_work.pop().or_else(|| {
            let job = schedule.begin()?;
            model.check_begun(job.ticket);
            Some(job.ticket)
        }) {
            schedule.finish(ticket);
            model.done.insert((ticket.track, ticket.offset));
        }
        assert!(schedule.is_idle() && schedule.lanes.is_empty());
        for track in [0, 1] {
            let end = model.done_to(track);
            assert_eq!((schedule.done_to(track), schedule.has_ended(track)), (end, true));
            let beyond = model.done.iter().filter(|done| done.0 == track && done.1 >= end).count();
            let has_failed = model.failed.iter().any(|failed| failed.0 == track);
            assert!(beyond == 0 || has_failed, "{beyond} are done behind {end}, and none has failed");
            schedule.forget(track);
        }
        assert_eq!(schedule.outstanding(), 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]

        #[test]
        fn any_course_of_the_work_keeps_the_order_in_keys_and_ends_without_a_hole(steps in steps()) {
            follow(steps);
        }
    }
}
