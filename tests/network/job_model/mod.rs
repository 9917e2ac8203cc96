//! A seeded model test of a work queue: due times, priorities, IDs, every way to answer a delivery, dead letters, share
//! consumers, `until_consumed` retention, added partitions, steering and redrives, long jobs, full disks, two releases of a
//! worker, short runs, restarts, kills and power cuts.
//!
//! A run makes random calls, and checks each against a plain table of jobs. Between and within calls, the disk is forked
//! into states that a crash could leave. The run continues from some of them. On the others a broker is opened, and must
//! deliver exactly the jobs that the table has left.
//!
//! - `HEADWATER_JOBS_RUNS`: how many seeds run (8 at quick size, 500 at full size).
//! - `HEADWATER_SEED`: the first of them.
//! - `HEADWATER_JOBS_SEED`: run only this seed, and print its calls.

mod calls;
mod deaths;
mod machine;
mod table;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Acks, JobAction, Timestamp};

use crate::job_client::Verdict;
use crate::random::Random;
use crate::size::{setting, sized};
use crate::support::SMALL;
use calls::{Answer, Call, Draft};
use machine::Machine;
use table::{Release, Restart, Rules, SECOND, Spec, Table};

const STEPS: usize = 240;
const MINUTE: i64 = 60 * SECOND;
const DAY: i64 = 1440 * MINUTE;
const START: i64 = 1_700_000_000_000;
/// The due time of the jobs that outwait all others.
const FAR: i64 = START + 5 * DAY;
/// Delays on both sides of the limits at which a job is parked, and copied at once.
const DELAYS: [i64; 7] = [0, 0, SECOND / 2, 5 * SECOND, 50 * SECOND, 2 * MINUTE, 20 * MINUTE];
/// One in this many disk operations is a crash point.
const STRIDE: u64 = 48;

#[test]
fn queue_agrees_with_a_table_of_jobs() {
    let runs = setting("HEADWATER_JOBS_RUNS").unwrap_or(sized(8, 500));
    let (first, only) = (setting("HEADWATER_SEED").unwrap_or(0), setting("HEADWATER_JOBS_SEED"));
    let (seeds, mut tally) = (only.map_or(first..first + runs, |seed| seed..seed + 1), Tally::default());
    for seed in seeds.clone() {
        let played = catch_unwind(AssertUnwindSafe(|| Run::new(seed, only.is_some(), tally).play(seed)));
        tally = played.unwrap_or_else(|_| panic!("reproduce with HEADWATER_JOBS_SEED={seed}"));
    }
    println!("seeds {seeds:?}: {tally:?}");
    assert!(runs < 8 || only.is_some() || tally.is_complete(), "some kind of event never happened");
}

/// What the runs have covered.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    calls: u64,
    crashes: u64,
    deliveries: u64,
    share_deliveries: u64,
    late_acks: u64,
    segments_deleted: u64,
    steerings: u64,
    redrives: u64,
    deploys: u64,
    long_jobs: u64,
    letters_refused: u64,
    dead_compared: u64,
}

impl Tally {
    fn is_complete(&self) -> bool {
        let events = [self.crashes, self.share_deliveries, self.late_acks, self.segments_deleted, self.steerings];
        let scenes = [self.redrives, self.deploys, self.long_jobs, self.letters_refused, self.dead_compared];
        events.iter().chain(&scenes).all(|count| *count > 0)
    }
}

fn draw_release(random: &mut Random) -> Release {
    Release { max_deliveries: random.pick(&[2, 3, 5, 100]), backoff: random.pick(&[SECOND / 2, 5 * SECOND]) }
}

struct Run {
    random: Random,
    table: Table,
    machine: Machine,
    /// The stride at which crash states are sampled. A fork has zero, so it is not forked again.
    stride: u64,
    prints: bool,
    tally: Tally,
}

impl Run {
    fn new(seed: u64, prints: bool, tally: Tally) -> Self {
        let mut random = Random::new(seed);
        let rules = Rules {
            release: draw_release(&mut random),
            newer: None,
            max_in_flight: random.pick(&[4, 10_000, 10_000]),
            syncs_acks: !random.one_in(3),
        };
        let table = Table::new(rules, START, random.pick(&[1, 1, 2]));
        let fs = if random.one_in(2) { Simulated::new(seed).without_write_back() } else { Simulated::new(seed) };
        let machine = Machine::open(Machine::format(fs, table.partitions), &table, random.next(), STRIDE);
        Self { random, table, machine, stride: STRIDE, prints, tally }
    }

    fn play(mut self, seed: u64) -> Tally {
        self.trace(format_args!("{:?}", self.table.rules));
        let (uses_kafka, has_other_group) = (self.random.one_in(2), self.random.one_in(2));
        // A look-up makes the queue read the options of all new records. That would hide the faults of a take that reads them first.
        let looks_up_jobs = seed % 16 < 8;
        for step in 0..STEPS {
            match (seed % 8, step) {
                (3, 60) => self.outgrow_the_state(),
                (5, 60) => self.outgrow_the_job_store(),
                (1 | 6, 90) => self.work_on_a_full_disk(),
                (_, 150) => self.make_short_runs(),
                _ => self.step(uses_kafka, has_other_group),
            }
            if looks_up_jobs {
                // The commands take longer than all other calls together.
                self.call(Call::CheckDead { uses_cli: seed < 8 || step % 20 == 0 });
            }
        }
        self.finish_jobs_before(FAR);
        self.check_finished_jobs_leave_the_disk();
        self.finish_all_jobs();
        self.tally
    }

    #[allow(clippy::print_stdout, reason = "prints the calls when a single seed is selected")]
    fn trace(&self, text: std::fmt::Arguments<'_>) {
        if self.prints {
            println!("{}{} {text}", if self.stride == 0 { "      fork " } else { "" }, self.table.now);
        }
    }

    fn step(&mut self, uses_kafka: bool, has_other_group: bool) {
        let (held, acquired) = (self.machine.held.len(), self.machine.acquired.len());
        let partition = self.random.below(self.table.partitions.into()) as u32;
        let call = match self.random.below(120) {
            0..3 if uses_kafka => Call::SendFromKafka { partition, draft: self.draft(0) },
            0..16 => {
                let drafts = Vec::from_iter((0..=self.random.index(4)).map(|index| self.draft(index)));
                let acks = self.random.pick(&[Acks::Synced, Acks::Synced, Acks::Appended]);
                // A duplicate that is not on disk when its job dies would run.
                let has_duplicate = drafts.iter().any(|draft| matches!(draft, Draft::Duplicate(_)));
                Call::Send { partition, drafts, acks: if has_duplicate { Acks::Synced } else { acks } }
            }
            16..24 if uses_kafka => Call::Fetch {
                member: self.random.index(2),
                max: 1 + self.random.index(5),
                is_exact: self.random.one_in(2),
            },
            16..35 => Call::Take(self.random.pick(&[1, 1, 2, 4, 20])),
            35..45 if acquired > 0 => {
                let verdicts = [Verdict::Accept, Verdict::Accept, Verdict::Accept, Verdict::Release, Verdict::Reject];
                Call::Acknowledge(self.random.index(acquired), self.random.pick(&verdicts))
            }
            35..62 if held > 0 => {
                let delay = self.random.pick(&DELAYS);
                let others =
                    [Answer::Retry, Answer::RetryAfter(delay), Answer::Release(delay), Answer::Reject, Answer::Drop];
                let ack = self.random.pick(&[Answer::Ack, Answer::AckWithOutput]);
                let index = self.random.index(held);
                let is_late = !self.table.is_held(self.machine.held[index].0);
                let is_ack = self.random.below(5) < if is_late { 4 } else { 2 };
                Call::Answer(index, if is_ack { ack } else { self.random.pick(&others) })
            }
            62..65 => Call::AckAll,
            65 if held > 0 => Call::Extend(self.random.index(held), self.random.pick(&[SECOND, 2 * MINUTE])),
            66..76 => {
                Call::Wait(self.random.pick(&[SECOND / 2, SECOND, 4 * SECOND, 31 * SECOND, 31 * SECOND, 3 * MINUTE]))
            }
            76..79 => return self.catch_up(),
            79..82 => Call::Housekeep,
            82..85 if has_other_group => Call::CommitOtherGroup,
            85 if self.table.partitions < 4 => Call::AddPartition,
            86 | 100 => return self.redrive(),
            87 if !self.machine.has_members() => {
                (0..held).for_each(|_| self.answer_first(Answer::Drop));
                Call::ReopenQueue
            }
            88 => return self.restart(Restart::Close),
            89 => return self.restart(Restart::Kill),
            90 => return self.restart(Restart::PowerCut),
            91..94 => Call::OpenForLookUps,
            101 => return self.overtake_a_long_job(),
            102 | 103 if self.table.rules.newer.is_none() => Call::Deploy(draw_release(&mut self.random)),
            102 | 103 => {
                // A delivery keeps the settings of its handle in force.
                (0..held).for_each(|_| self.answer_first(Answer::Drop));
                Call::Retire
            }
            104.. if !self.table.jobs.is_empty() => self.draw_steering(),
            _ => Call::CheckLag,
        };
        self.call(call);
    }

    fn draw_steering(&mut self) -> Call {
        let later = JobAction::RunAt(Timestamp(self.table.now + self.random.pick(&DELAYS)));
        let actions = [JobAction::LookUp, JobAction::Cancel, JobAction::RunNow, later, JobAction::Redrive];
        let mut rows = self.table.open_rows();
        rows.push(self.random.index(self.table.jobs.len()));
        Call::Steer(self.random.pick(&rows), self.random.pick(&actions))
    }

    /// Makes a call, and returns whether the run is still on the same broker.
    fn survives(&mut self, call: Call) -> bool {
        let old = Arc::clone(&self.machine.crashes);
        self.call(call);
        Arc::ptr_eq(&old, &self.machine.crashes)
    }

    fn redrive(&mut self) {
        while !self.survives(Call::WriteLetters) {}
        self.call(Call::Redrive);
    }

    /// Runs a program several times that works for a moment, and is often stopped in the middle.
    fn make_short_runs(&mut self) {
        for _ in 0..6 {
            self.set_stride(STRIDE / 4);
            let due = self.table.now + self.random.pick(&DELAYS);
            self.send_equal_jobs(2, 12_000, due);
            let wait = self.random.pick(&[SECOND, 3 * MINUTE, 61 * MINUTE]);
            let answer = self.random.pick(&[Answer::Ack, Answer::Reject, Answer::Drop]);
            self.call(Call::Wait(wait));
            self.call(Call::Take(2));
            self.answer_first(answer);
            self.call(Call::Housekeep);
            let how = self.random.pick(&[Restart::Close, Restart::Kill, Restart::PowerCut]);
            self.restart(how);
            self.call(Call::CheckDead { uses_cli: false });
        }
        self.set_stride(STRIDE);
    }

    /// Holds a job for hours, and meanwhile finishes several segments of others.
    fn overtake_a_long_job(&mut self) {
        self.ack_ready_jobs();
        self.send_equal_jobs(1, 100, 0);
        let held = self.machine.held.len();
        if self.survives(Call::Take(1)) && self.machine.held.len() > held {
            self.call(Call::Extend(held, 120 * MINUTE));
            self.tally.long_jobs += 1;
        }
        (0..4).for_each(|_| self.send_equal_jobs(1, 40_000, 0));
        self.catch_up();
    }

    /// Fails more jobs than the dead-letter topic has room for. The other jobs must all be delivered.
    fn work_on_a_full_disk(&mut self) {
        (0..12).for_each(|_| self.send_equal_jobs(1, 60_000, 0));
        self.call(Call::SetDiskFull(true));
        for _ in 0..30 {
            let answer =
                self.random.pick(&[Answer::Reject, Answer::Reject, Answer::Reject, Answer::Retry, Answer::Ack]);
            self.call(Call::Take(2));
            self.answer_first(answer);
            let call = match self.random.below(6) {
                0 => Call::Wait(SECOND),
                1 => Call::Housekeep,
                2 => Call::Steer(self.random.index(self.table.jobs.len()), JobAction::Cancel),
                _ => Call::CheckLag,
            };
            self.call(call);
        }
        self.ack_ready_jobs();
        self.call(Call::SetDiskFull(false));
    }

    /// Draws the record at `index` of a batch.
    fn draft(&mut self, index: usize) -> Draft {
        let (random, Table { jobs, now, .. }) = (&mut self.random, &self.table);
        let number = random.next();
        let mut id = random.one_in(3).then(|| (number, random.pick(&[10 * SECOND, 5 * MINUTE, 60 * MINUTE])));
        let with_id = Vec::from_iter((0..jobs.len()).filter(|row| jobs[*row].spec.id.is_some()));
        if !with_id.is_empty() && random.one_in(3) {
            let row = random.pick(&with_id);
            let id_of = |row: usize| jobs[row].spec.id.map(|(id, _)| id);
            let same = with_id.iter().filter(|other| id_of(**other) == id_of(row)).map(|row| &jobs[*row]);
            let is_known = same.clone().all(|job| !job.is_id_in_doubt);
            // Death frees an ID, and a dead job cannot return while another one has its ID.
            let rows = || with_id.iter().copied().filter(|other| id_of(*other) == id_of(row));
            if is_known
                && !self.table.may_have_died(row)
                && !jobs[row].records.is_empty()
                && jobs[row].records.iter().all(|sent| *now < sent.unique_until)
            {
                return Draft::Duplicate(row);
            }
            // The ID is free again. Only the first record of a batch reuses one, so that two cannot choose the same.
            let is_over = rows().all(|row| self.table.is_over(row));
            if is_known
                && is_over
                && index == 0
                && same.flat_map(|job| &job.records).all(|sent| *now >= sent.unique_until)
            {
                id = jobs[row].spec.id;
            }
        }
        let due = match random.below(12) {
            0 => FAR,
            1 => now - MINUTE,
            2..6 => now + random.pick(&DELAYS),
            _ => 0,
        };
        let priority = if random.one_in(3) { random.pick(&[-128, -1, 1, 2, 127]) } else { 0 };
        Draft::New(Spec { value: (number, random.pick(&[0, 100, 3000, 12_000, 12_000])), priority, due, id })
    }

    /// Sends a batch of jobs with `len` bytes each to the first partition.
    fn send_equal_jobs(&mut self, count: usize, len: usize, due: i64) {
        let numbers = (0..count).map(|_| self.random.next());
        let drafts = numbers.map(|number| Draft::New(Spec { value: (number, len), due, ..Spec::default() })).collect();
        self.call(Call::Send { partition: 0, drafts, acks: Acks::Synced });
    }

    /// Answers the first delivery that a worker holds. There is none if the run has just crashed.
    fn answer_first(&mut self, answer: Answer) {
        if !self.machine.held.is_empty() {
            self.call(Call::Answer(0, answer));
        }
    }

    /// Acks all jobs that are ready.
    fn ack_ready_jobs(&mut self) {
        loop {
            self.call(Call::AckAll);
            let deliveries = self.tally.deliveries;
            self.call(Call::Take(50));
            if self.tally.deliveries == deliveries {
                return;
            }
        }
    }

    /// Lets the queue's commit pass the waiting jobs, and retention delete their records.
    fn catch_up(&mut self) {
        self.ack_ready_jobs();
        self.send_equal_jobs(1, 30_000, self.table.now + 2 * MINUTE);
        self.send_equal_jobs(1, 40_000, self.table.now + 2 * MINUTE);
        self.call(Call::Wait(SECOND));
        self.call(Call::Take(1));
        self.call(Call::Housekeep);
        self.machine.crashes.lock().expect("not poisoned").add(&self.machine.fs);
        self.call(Call::CheckLag);
    }

    /// Releases jobs until the queue's state topic has been rewritten, and has lost its first segment.
    fn outgrow_the_state(&mut self) {
        self.send_equal_jobs(20, 0, 0);
        for _ in 0..14_000 {
            match self.machine.held.len() {
                0 => self.call(Call::Take(20)),
                _ => self.answer_first(Answer::Release(0)),
            }
        }
    }

    /// Passes 9 MB through the job store, so that it is collected while older jobs wait.
    fn outgrow_the_job_store(&mut self) {
        self.set_stride(10 * STRIDE);
        for _ in 0..10 {
            (0..15).for_each(|_| self.send_equal_jobs(1, 60_000, self.table.now + 2 * MINUTE));
            self.ack_ready_jobs();
            self.call(Call::Wait(2 * MINUTE));
            self.ack_ready_jobs();
            self.call(Call::Wait(SECOND));
            self.set_stride(STRIDE / 8);
            self.call(Call::Take(1));
            self.set_stride(10 * STRIDE);
            self.call(Call::Housekeep);
        }
        self.set_stride(STRIDE);
    }

    fn set_stride(&mut self, stride: u64) {
        self.stride = stride;
        self.machine.crashes.lock().expect("not poisoned").stride = stride;
    }

    /// Acks every job that is due before `horizon`.
    fn finish_jobs_before(&mut self, horizon: i64) {
        for _ in 0..20 {
            self.call(Call::CheckLag);
            self.ack_ready_jobs();
            let Some(due) = self.table.last_due_before(horizon) else { return self.call(Call::CheckLag) };
            self.call(Call::Wait((due - self.table.now).max(0)));
        }
        panic!("the jobs do not finish");
    }

    /// Acks every job, and then the dead ones.
    fn finish_all_jobs(&mut self) {
        self.finish_jobs_before(i64::MAX);
        if !self.table.letters.is_empty() {
            self.redrive();
            self.finish_jobs_before(i64::MAX);
        }
    }

    /// Checks that the jobs that still wait or run keep at most a segment of each partition, and a bounded job store.
    fn check_finished_jobs_leave_the_disk(&mut self) {
        self.set_stride(0);
        self.overtake_a_long_job();
        for call in [Call::Wait(MINUTE), Call::Take(1), Call::CommitOtherGroup, Call::Housekeep] {
            self.call(call);
        }
        let kept = self.machine.jobs_from(&Vec::from_iter(self.machine.offsets().iter().map(|offsets| offsets.start)));
        for partition in 0..self.table.partitions {
            let bytes: usize = kept.iter().filter(|(place, _)| place.0 == partition).map(|(_, value)| value.1).sum();
            assert!(bytes <= SMALL as usize, "partition {partition} keeps {bytes} bytes: {kept:?}");
        }
        let stored = self.machine.stored_bytes();
        assert!(stored < 5 << 20, "{stored} bytes of jobs are stored");
    }

    /// Makes a call, and then tries the crash states that it has passed through.
    fn call(&mut self, call: Call) {
        self.trace(format_args!("{call:?}"));
        self.tally.calls += 1;
        let before = (self.stride > 0).then(|| self.table.clone());
        self.make(call);
        let states = std::mem::take(&mut self.machine.crashes.lock().expect("not poisoned").states);
        let Some(before) = before.filter(|_| !states.is_empty()) else { return };
        let table = before.until(&self.table);
        for (fs, how) in states {
            let mut table = table.clone();
            table.restart(how);
            self.trace(format_args!("{how:?} within the call"));
            if self.random.one_in(5) {
                return *self = self.recover(fs, table, how, self.stride);
            }
            let mut fork = self.recover(fs, table, how, 0);
            if self.random.one_in(2) {
                fork.call(Call::Housekeep);
            }
            fork.finish_all_jobs();
            self.tally = Tally { deliveries: self.tally.deliveries, ..fork.tally };
        }
    }

    fn restart(&mut self, how: Restart) {
        self.trace(format_args!("{how:?}"));
        if how == Restart::Close {
            // A crash within the call has restarted the broker already.
            if !self.survives(Call::Close) {
                return;
            }
        } else {
            self.table.restart(how);
        }
        // A closed broker loses nothing in a power cut.
        let fs = if how == Restart::Kill { self.machine.fs.kill() } else { self.machine.fs.crash(self.random.next()) };
        *self = self.recover(fs, self.table.clone(), how, self.stride);
    }

    /// Opens a broker on the disk that a restart has left, and finds out which unsynced records have survived.
    fn recover(&mut self, fs: Simulated, mut table: Table, how: Restart, stride: u64) -> Self {
        let machine = Machine::open(fs, &table, self.random.next(), stride);
        table.is_disk_full = false;
        if how == Restart::Close {
            table.jobs.iter_mut().flat_map(|job| &mut job.records).for_each(|sent| sent.is_durable = true);
        }
        table.truncate(&machine.ends(), machine.letter_count(), how != Restart::Kill);
        let tally = Tally { crashes: self.tally.crashes + u64::from(how != Restart::Close), ..self.tally };
        let mut run =
            Self { random: Random::new(self.random.next()), table, machine, stride, prints: self.prints, tally };
        // A crash has come between a letter and its entry. The queue must find that letter, and not write another.
        let has_new_letter = run.machine.letter_count() > run.table.letters.len();
        while has_new_letter && run.machine.queue().metrics().expect("known").dead_waiting > 0 {
            run.machine.queue().take_batch(0, Duration::ZERO).expect("the letters are written");
        }
        run.read_letters();
        let outputs = run.machine.outputs();
        if outputs != run.table.outputs || has_new_letter {
            // These crashes came during recovery, before the new records were seen, and the table is past that moment.
            run.machine.crashes.lock().expect("not poisoned").states.clear();
        }
        run.table.set_outputs(outputs);
        run
    }
}
