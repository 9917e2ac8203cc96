//! Model test that compares the job state machine with a simple list, over random calls, clock advances and crashes.

use std::ops::Range;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;

use crate::batch::BatchBuilder;
use crate::common::record::Record;
use crate::common::types::{Offset, Timestamp};
use crate::queue::partition::records::Records;
use crate::queue::partition::state_machine::{RetryOutcome, State};
use crate::queue::store::failure::Reason;
use crate::queue::store::parked::RetryDelay;
use crate::queue::store::state_record::{Attempts, PersistedState, StateUpdate};

const DELIVERIES_MAX: u32 = 3;
const VISIBILITY: u64 = 10;

#[derive(Clone, Debug)]
enum Call {
    /// Admits the next records, appending to the log if all have been read.
    Admit {
        skip: u64,
        count: usize,
    },
    Take {
        max: usize,
        in_runs: bool,
    },
    /// Acks the held jobs from a past delivery on, as far as they are one run.
    AckRun(usize, usize),
    /// Acks a past delivery, counted back from the latest. The delivery may have expired.
    Ack(usize),
    Retry(usize, u64),
    Drop(usize),
    Reject(usize),
    Extend(usize, u64),
    DeadLetter {
        works: bool,
    },
    Time(u64),
    /// Restarts the process, and moves the wall clock by `jump` milliseconds.
    Crash {
        jump: i64,
    },
}

fn calls() -> impl Strategy<Value = Call> {
    prop_oneof![
        5 => (0..3_u64, 1..6_usize).prop_map(|(skip, count)| Call::Admit { skip, count }),
        8 => (1..6_usize, any::<bool>()).prop_map(|(max, in_runs)| Call::Take { max, in_runs }),
        3 => (0..6_usize, 1..5_usize).prop_map(|(at, most)| Call::AckRun(at, most)),
        5 => (0..6_usize).prop_map(Call::Ack),
        3 => (0..6_usize, 0..20_u64).prop_map(|(at, delay)| Call::Retry(at, delay)),
        2 => (0..6_usize).prop_map(Call::Drop),
        2 => (0..6_usize).prop_map(Call::Reject),
        1 => (0..6_usize, 0..20_u64).prop_map(|(at, by)| Call::Extend(at, by)),
        3 => any::<bool>().prop_map(|works| Call::DeadLetter { works }),
        5 => (0..12_u64).prop_map(Call::Time),
        1 => (-50..50_i64).prop_map(|jump| Call::Crash { jump }),
    ]
}

/// The event that a job is waiting for. Times are milliseconds of uptime.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    Worker(u64),
    Time(u64),
    Taker,
    DeadLetter(u64),
}

#[derive(Clone, Debug)]
struct Job {
    offset: Offset,
    deliveries: u32,
    wait: Wait,
    rest: Option<RetryDelay>,
}

/// The state machine and its reference model, with the persisted state and all past deliveries.
struct Harness {
    state: State,
    jobs: Vec<Job>,
    saved: PersistedState,
    done: Vec<Offset>,
    /// The offsets of the records in the log.
    log: Vec<Offset>,
    deliveries: Vec<(Offset, u32, Duration)>,
    now: u64,
    wall: i64,
}

impl Harness {
    fn new() -> Self {
        Self {
            state: State::new(PersistedState::default(), DELIVERIES_MAX),
            jobs: Vec::new(),
            saved: PersistedState::default(),
            done: Vec::new(),
            log: Vec::new(),
            deliveries: Vec::new(),
            now: 0,
            wall: 1000,
        }
    }

    fn time(&self) -> Duration {
        Duration::from_millis(self.now)
    }

    fn until(&self, more: u64) -> Duration {
        Duration::from_millis(self.now + more)
    }

    fn note(&mut self, note: StateUpdate) {
        self.saved.add(&note);
    }

    fn job(&mut self, offset: Offset) -> &mut Job {
        self.jobs.iter_mut().find(|job| job.offset == offset).expect("the model has the job")
    }

    fn tick(&mut self) {
        let now = self.now;
        for job in &mut self.jobs {
            let is_used_up = job.deliveries >= DELIVERIES_MAX;
            match job.wait {
                Wait::Worker(until) if until <= now => {
                    job.wait = if is_used_up { Wait::DeadLetter(0) } else { Wait::Taker };
                }
                Wait::Time(due) if due <= now => job.wait = Wait::Taker,
                _ => {}
            }
        }
        self.state.tick(self.time());
    }

    /// Returns the offset of a past delivery if it is still valid. Asserts that the state machine agrees.
    fn held(&self, at: usize) -> Option<Offset> {
        let (offset, number, since) = *self.deliveries.iter().rev().nth(at)?;
        let is_held = self.jobs.iter().any(|job| {
            let waits = matches!(job.wait, Wait::Worker(until) if until > self.now);
            job.offset == offset && job.deliveries == number && waits
        });
        assert_eq!(self.state.is_held(offset, number, since, self.time()), is_held, "delivery {number} of {offset}");
        is_held.then_some(offset)
    }

    fn call(&mut self, call: &Call) {
        match call {
            Call::Admit { skip, count } => self.admit(*skip, *count),
            Call::Take { max, in_runs } => self.take(*max, *in_runs),
            Call::AckRun(at, most) => {
                if let Some(run) = self.held(*at).and_then(|first| self.state.first_run((first..).take(*most))) {
                    self.end_run(run);
                }
            }
            Call::Ack(at) => {
                if let Some(offset) = self.held(*at) {
                    self.end(offset);
                }
            }
            Call::Retry(at, delay) => {
                if let Some(offset) = self.held(*at) {
                    let rest = RetryDelay::new(Timestamp(self.wall), Duration::from_millis(*delay));
                    let deliveries = self.job(offset).deliveries;
                    self.note(StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: Some(rest) }));
                    self.job(offset).rest = Some(rest);
                    self.give_back(offset, *delay);
                }
            }
            Call::Drop(at) => {
                if let Some(offset) = self.held(*at) {
                    self.give_back(offset, 5);
                }
            }
            Call::Reject(at) => {
                if let Some(offset) = self.held(*at) {
                    self.state.mark_failed(offset, Reason::Rejected);
                    self.job(offset).wait = Wait::DeadLetter(0);
                }
            }
            Call::Extend(at, by) => {
                if let Some(offset) = self.held(*at) {
                    self.state.extend(offset, self.until(*by));
                    self.job(offset).wait = Wait::Worker(self.now + by);
                }
            }
            Call::DeadLetter { works } => self.dead_letter(*works),
            Call::Time(by) => {
                self.now += by;
                self.wall += i64::try_from(*by).expect("a short time");
            }
            Call::Crash { jump } => self.crash(*jump),
        }
    }

    fn admit(&mut self, skip: u64, count: usize) {
        if self.log.last().is_none_or(|last| *last < self.state.next()) {
            let first = self.log.last().map_or(0, |last| last + 1) + skip;
            self.log.extend((first..).take(count));
        }
        let unread = Vec::from_iter(self.log.iter().copied().filter(|offset| *offset >= self.state.next()).take(count));
        let wall = Timestamp(self.wall);
        for offsets in unread.chunk_by(|one, next| one + 1 == *next) {
            self.state.advance_to(offsets[0]);
            self.state.admit(&records_at(offsets, wall), &[], self.time(), wall);
        }
        unread.into_iter().for_each(|offset| self.admit_to_model(offset));
    }

    fn admit_to_model(&mut self, offset: Offset) {
        if self.done.contains(&offset) {
            return;
        }
        let tries = self.saved.attempts(offset);
        let deliveries = tries.map_or(0, |tries| tries.deliveries);
        let rest = tries.and_then(|tries| tries.retry_delay);
        let left = rest.map_or(0, |rest| (rest.not_before.0 - self.wall).clamp(0, rest.delay_ms as i64) as u64);
        let wait = match () {
            () if deliveries >= DELIVERIES_MAX => Wait::DeadLetter(0),
            () if left > 0 => Wait::Time(self.now + left),
            () => Wait::Taker,
        };
        self.jobs.push(Job { offset, deliveries, wait, rest });
    }

    fn take(&mut self, max: usize, in_runs: bool) {
        self.tick();
        let taken: Vec<(Offset, u32)> =
            self.state.ready().take(max).map(|job| (job.rank.offset, job.delivery)).collect();
        let oldest = self.jobs.iter().filter(|job| job.wait == Wait::Taker).take(max);
        let expected: Vec<(Offset, u32)> = oldest.map(|job| (job.offset, job.deliveries + 1)).collect();
        assert_eq!(taken, expected, "the oldest jobs that are ready");
        let offsets = Vec::from_iter(taken.iter().map(|(offset, _)| *offset));
        for part in offsets.chunks(if in_runs { max } else { 1 }) {
            for run in Vec::from_iter(self.state.runs(part)) {
                let lock = self.time()..self.until(VISIBILITY);
                assert!(self.state.take_records(run.clone(), lock).iter().map(|job| job.offset()).eq(run));
            }
        }
        for (offset, deliveries) in taken {
            self.note(StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: None }));
            let until = self.now + VISIBILITY;
            let job = self.job(offset);
            job.deliveries = deliveries;
            job.wait = Wait::Worker(until);
            assert!(deliveries <= DELIVERIES_MAX, "offset {offset} is delivered {deliveries} times");
            assert!(!self.done.contains(&offset), "offset {offset} is delivered when it is done");
            self.deliveries.push((offset, deliveries, self.time()));
        }
    }

    fn end(&mut self, offset: Offset) {
        self.end_run(offset..offset + 1);
    }

    fn end_run(&mut self, run: Range<Offset>) {
        self.note(StateUpdate::Done(run.clone()));
        assert!(self.state.finish_run(run.clone()).iter().map(|job| job.offset()).eq(run.clone()));
        self.jobs.retain(|job| !run.contains(&job.offset));
        self.done.extend(run);
    }

    fn give_back(&mut self, offset: Offset, delay: u64) {
        let fate = self.state.schedule_retry(offset, self.until(delay), Reason::Dropped);
        let now = self.now;
        let job = self.job(offset);
        let is_used_up = job.deliveries >= DELIVERIES_MAX;
        assert_eq!(fate == RetryOutcome::Exhausted, is_used_up, "offset {offset}");
        job.wait = if is_used_up { Wait::DeadLetter(0) } else { Wait::Time(now + delay) };
    }

    fn dead_letter(&mut self, works: bool) {
        self.tick();
        let now = self.now;
        let doomed = self.jobs.iter().find(|job| matches!(job.wait, Wait::DeadLetter(due) if due <= now));
        let expected = doomed.map(|job| job.offset);
        let begun = self.state.begin_dead_letter(None).map(|(offset, _)| offset);
        assert_eq!(begun, expected, "the oldest failed job");
        let Some(offset) = begun else { return };
        if works {
            self.end(offset);
        } else {
            self.state.postpone_dead_letter(offset, self.until(7));
            self.job(offset).wait = Wait::DeadLetter(now + 7);
        }
    }

    fn crash(&mut self, jump: i64) {
        self.state = State::new(self.saved.clone(), DELIVERIES_MAX);
        self.jobs.clear();
        self.deliveries.clear();
        self.now = 0;
        self.wall += jump;
    }

    fn check(&self) {
        self.state.check();
        let prefix = self.jobs.first().map_or(self.state.next(), |job| job.offset);
        assert_eq!(self.state.first_unfinished(), prefix);
        assert_eq!(self.state.len(), self.jobs.len());
        for job in &self.jobs {
            let found = self.state.job(job.offset).map(|(record, deliveries)| (record.offset(), deliveries));
            assert_eq!(found, Some((job.offset, job.deliveries)));
        }
        let count = self.state.count();
        let waits = |is_so: fn(&Wait) -> bool| self.jobs.iter().filter(|job| is_so(&job.wait)).count() as u64;
        assert_eq!(count.taken, waits(|wait| matches!(wait, Wait::Worker(_))));
        assert_eq!(count.failed, waits(|wait| matches!(wait, Wait::DeadLetter(_))));
        assert_eq!(count.delayed, waits(|wait| matches!(wait, Wait::Time(_))));
        assert_eq!(count.ready, waits(|wait| matches!(wait, Wait::Taker)));
        assert_eq!(self.state.ready_len() as u64, count.ready);
    }

    /// Drains the queue, and checks that every record is finished exactly once.
    fn finish(mut self) {
        for _ in 0..self.log.len() * 50 {
            if self.log.iter().any(|offset| *offset >= self.state.next()) {
                self.admit(0, 1);
            }
            self.now += 5;
            self.take(9, true);
            while !self.deliveries.is_empty() {
                self.held(0).into_iter().for_each(|offset| self.end(offset));
                self.deliveries.pop();
            }
            self.dead_letter(true);
        }
        self.done.sort_unstable();
        assert_eq!(self.done, self.log, "each record is finished exactly once");
        assert_eq!(self.state.len(), 0);
        assert!(self.log.last().is_none_or(|last| self.state.first_unfinished() == last + 1), "{:?}", self.state);
    }
}

/// Returns empty records at consecutive `offsets`.
fn records_at(offsets: &[Offset], sent: Timestamp) -> Records {
    let mut builder = BatchBuilder::new();
    offsets.iter().for_each(|_| _ = builder.push(&Record::new(""), sent).expect("it fits"));
    let mut bytes = builder.take();
    crate::batch::patch(&mut bytes, offsets[0], 0);
    Records::of_batch(bytes).expect("a valid batch")
}

fn case_count() -> u32 {
    if std::env::var("HEADWATER_SIZE").is_ok_and(|size| size == "full") { 10_000 } else { 400 }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count()))]

    #[test]
    fn state_machine_matches_list_model(calls in vec(calls(), 0..120)) {
        let mut both = Harness::new();
        for call in &calls {
            both.call(call);
            both.check();
        }
        both.finish();
    }
}
