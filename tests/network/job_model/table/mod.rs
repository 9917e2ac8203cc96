//! The oracle: a table with one row per job, and the rules of the manual's page on work queues.
//!
//! Where a crash leaves several outcomes, a row holds a range. The next delivery of the job narrows it again. All times
//! are milliseconds of the wall clock.

mod steering;

use std::cmp::{max, min};

pub(super) const SECOND: i64 = 1000;
/// How long a worker or share consumer holds a job.
pub(super) const LOCK: i64 = 30 * SECOND;

/// A partition and an offset.
pub(super) type Place = (u32, u64);

/// The retry settings of one release of the worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Release {
    pub(super) max_deliveries: u32,
    pub(super) backoff: i64,
}

/// The settings of the queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) release: Release,
    /// The release that runs beside the other one during a deploy.
    pub(super) newer: Option<Release>,
    pub(super) max_in_flight: usize,
    pub(super) syncs_acks: bool,
}

impl Rules {
    pub(super) fn releases(self) -> Vec<Release> {
        [Some(self.release), self.newer].into_iter().flatten().collect()
    }

    /// Returns the delivery limit. No job dies sooner than any release wants.
    pub(super) fn max_deliveries(self) -> u32 {
        max(self.release.max_deliveries, self.newer.map_or(0, |newer| newer.max_deliveries))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Restart {
    /// The handles of the queue are dropped, and the broker stays open.
    Queue,
    Close,
    Kill,
    PowerCut,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Fate {
    #[default]
    Unfinished,
    /// A crash may have undone the end of the job.
    InDoubt,
    Finished {
        is_durable: bool,
    },
}

/// A record of a job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) place: Place,
    pub(super) is_durable: bool,
    /// The time until which the record's ID drops duplicates.
    pub(super) unique_until: i64,
}

/// What the sender chose for a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Spec {
    /// The number and the length that make up the job's value.
    pub(super) value: (u64, usize),
    pub(super) priority: i8,
    pub(super) due: i64,
    /// The job's ID, and the length of its window.
    pub(super) id: Option<(u64, i64)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Job {
    pub(super) spec: Spec,
    /// A job with an ID can be sent several times. Exactly one of its records must run.
    pub(super) records: Vec<Sent>,
    pub(super) fate: Fate,
    /// Whether a cancellation may or may not have freed the job's ID.
    pub(super) is_id_in_doubt: bool,
    /// The record that has run.
    chosen: Option<Place>,
    /// The bounds of the number of deliveries that count.
    deliveries: (u32, u32),
    /// The highest delivery count so far. A release does not wait for the disk, so a power cut can bring it back.
    peak: u32,
    /// The job must not be delivered before the first time, and is due at the second.
    wait: (i64, i64),
    is_wait_stored: bool,
    /// The due time that no crash can undo.
    floor: i64,
    /// The bounds of the due time that gives the job its place among the ready ones.
    rank: (i64, i64),
    /// The serial number of the delivery whose error is the job's last one, unless a crash has left that open.
    error: Option<Option<u64>>,
    /// The serial number of the latest delivery, and the end of its lock.
    ticket: u64,
    locked_until: i64,
    is_rejected: bool,
    /// Whether a restart may have interrupted the job after half of its deliveries. It then runs alone, out of order.
    is_suspect: bool,
}

impl Job {
    fn is_finished(&self) -> bool {
        matches!(self.fate, Fate::Finished { .. })
    }

    /// Allows for the job to be a suspect if its latest delivery was interrupted.
    fn allow_suspicion(&mut self, limit: u32) {
        self.is_suspect |= self.deliveries.1 >= min(2, limit - 1);
    }
}

/// One delivery of a job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    pub(super) job: usize,
    pub(super) serial: u64,
    since: i64,
    /// The backoff of the release that has taken the job.
    pub(super) backoff: i64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Letter {
    job: usize,
    state: LetterState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LetterState {
    Pending,
    /// A crash has interrupted its redrive. The letter is still pending unless the job is back.
    Redriving,
    /// A crash has interrupted its cancellation.
    InDoubt,
    Redriven,
    Cancelled,
}

#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) rules: Rules,
    pub(super) now: i64,
    pub(super) partitions: u32,
    pub(super) is_disk_full: bool,
    pub(super) jobs: Vec<Job>,
    pub(super) letters: Vec<Letter>,
    /// The rows of the jobs that were acked together with an output, in the order of those outputs.
    pub(super) outputs: Vec<usize>,
    deliveries: u64,
}

impl Table {
    pub(super) fn new(rules: Rules, now: i64, partitions: u32) -> Self {
        let (is_disk_full, jobs, letters, outputs, deliveries) = Default::default();
        Self { rules, now, partitions, is_disk_full, jobs, letters, outputs, deliveries }
    }

    /// Changes the releases that run. A job that has reached the limit of either moment may be on its way out.
    pub(super) fn deploy(&mut self, release: Release, newer: Option<Release>) {
        let before = self.rules.max_deliveries();
        (self.rules.release, self.rules.newer) = (release, newer);
        for job in &mut self.jobs {
            job.is_rejected |= job.deliveries.1 >= before;
            job.allow_suspicion(self.rules.max_deliveries());
        }
    }

    /// Adds a job that has no record yet, and returns its row.
    pub(super) fn insert(&mut self, spec: Spec) -> usize {
        let (wait, due) = ((spec.due, spec.due), max(spec.due, self.now));
        self.jobs.push(Job { spec, wait, floor: spec.due, rank: (due, due), error: Some(None), ..Job::default() });
        self.jobs.len() - 1
    }

    pub(super) fn add_record(&mut self, job: usize, place: Place, is_durable: bool) {
        let job = &mut self.jobs[job];
        let unique_until = job.spec.id.map_or(0, |(_, window)| max(job.spec.due, self.now) + window);
        job.records.push(Sent { place, is_durable, unique_until });
    }

    fn find(&self, place: Place) -> usize {
        let job = self.jobs.iter().rposition(|job| job.records.iter().any(|sent| sent.place == place));
        job.unwrap_or_else(|| panic!("no job was sent to {place:?}"))
    }

    fn is_locked(&self, job: &Job) -> bool {
        !job.is_finished() && self.now < job.locked_until
    }

    fn is_due(&self, job: &Job) -> bool {
        self.now >= max(job.wait.1, job.locked_until)
    }

    fn may_have_failed(&self, job: &Job) -> bool {
        job.is_rejected || job.deliveries.1 >= self.rules.max_deliveries()
    }

    /// Returns whether the delivery has not timed out.
    pub(super) fn is_held(&self, ticket: Ticket) -> bool {
        self.is_latest(ticket) && self.is_locked(&self.jobs[ticket.job])
    }

    pub(super) fn is_latest(&self, ticket: Ticket) -> bool {
        self.jobs[ticket.job].ticket == ticket.serial
    }

    /// Returns whether the delivery's lock has been extended for a job that runs long.
    pub(super) fn is_long(&self, ticket: Ticket) -> bool {
        self.is_held(ticket) && self.jobs[ticket.job].locked_until > self.now + 100 * LOCK
    }

    /// Checks and records a delivery, which was one of `batch`.
    pub(super) fn deliver(&mut self, place: Place, value: (u64, usize), count: u32, batch: usize) -> Ticket {
        let (row, now, limit) = (self.find(place), self.now, self.rules.max_deliveries());
        self.end_redriving(row, LetterState::Redriven);
        let job = &mut self.jobs[row];
        assert_eq!(value, job.spec.value, "the value at {place:?}");
        assert!(!job.is_finished(), "a finished job runs again from {place:?}: {job:?}");
        assert!(*job.chosen.get_or_insert(place) == place, "the duplicate at {place:?} runs too: {job:?}");
        assert!(now >= job.locked_until, "two consumers hold a job at {now}: {job:?}");
        assert!(now >= job.wait.0, "a job runs early, at {now}: {job:?}");
        assert!((job.deliveries.0..=job.deliveries.1).contains(&(count - 1)), "delivery {count} of {job:?}");
        assert!(count < limit || (count == limit && batch == 1), "delivery {count} in a batch of {batch}: {job:?}");
        // A record is on disk before it is delivered.
        job.records.iter_mut().for_each(|sent| sent.is_durable |= sent.place == place);
        self.deliveries += 1;
        (job.fate, job.deliveries, job.peak) = (Fate::Unfinished, (count, count), max(job.peak, count));
        (job.ticket, job.locked_until, job.is_rejected) = (self.deliveries, now + LOCK, false);
        job.wait = (job.floor, now);
        Ticket { job: row, serial: self.deliveries, since: now, backoff: 0 }
    }

    /// Returns the rows of the due jobs that `max_in_flight` does not hold back. Failed jobs count against that limit
    /// until their dead letters are written, and so do suspects that wait for their turn.
    fn available(&self, has_failed_jobs: bool) -> Vec<usize> {
        let mut in_flight = vec![0; self.partitions as usize];
        for job in self.jobs.iter().filter(|job| !job.is_finished() && job.peak > 0) {
            if self.is_locked(job) || (has_failed_jobs && (self.may_have_failed(job) || job.is_suspect)) {
                job.records.iter().for_each(|sent| in_flight[sent.place.0 as usize] += 1);
            }
        }
        let has_room = |sent: &Sent| in_flight[sent.place.0 as usize] < self.rules.max_in_flight;
        let is_available = |job: &Job| !job.is_finished() && self.is_due(job) && job.records.iter().all(has_room);
        (0..self.jobs.len()).filter(|row| is_available(&self.jobs[*row])).collect()
    }

    /// Checks that the jobs of a take have overtaken none with a higher priority, and in their partitions none with the
    /// same priority that was due earlier, or at the same time and has a lower offset.
    pub(super) fn check_order(&self, taken: &[Ticket]) {
        let taken = Vec::from_iter(taken.iter().map(|ticket| &self.jobs[ticket.job]).filter(|job| !job.is_suspect));
        for left in self.available(true).into_iter().map(|row| &self.jobs[row]) {
            let is_ready = left.fate == Fate::Unfinished && !left.is_suspect && !self.may_have_failed(left);
            // The queue sees a record once it is on disk.
            if !is_ready || left.records.iter().any(|sent| !sent.is_durable) {
                continue;
            }
            for taken in &taken {
                let is_earlier = match (&left.records[..], &taken.records[..]) {
                    // A full window is served before the records behind it are read.
                    ([one], [other]) if one.place.0 == other.place.0 && self.rules.max_in_flight > 1000 => {
                        (left.rank.1, one.place) < (taken.rank.0, other.place)
                    }
                    _ => false,
                };
                let is_first = (left.spec.priority, is_earlier) > (taken.spec.priority, false);
                assert!(!is_first, "{taken:?} overtook {left:?}");
            }
        }
    }

    /// Checks that a take was right to find neither a job nor a dead letter to write.
    pub(super) fn check_idle(&mut self) {
        let has_suspect = self.jobs.iter().any(|job| job.is_suspect && !job.is_finished());
        if has_suspect && self.jobs.iter().any(|job| self.is_locked(job)) {
            return;
        }
        for row in self.available(false) {
            if self.is_disk_full && self.may_have_failed(&self.jobs[row]) {
                continue;
            }
            let job = &mut self.jobs[row];
            assert!(job.fate == Fate::InDoubt, "a job is lost or stuck at {}: {job:?}", self.now);
            job.fate = Fate::Finished { is_durable: false };
            self.end_redriving(row, LetterState::Pending);
        }
    }

    /// Checks the queue's counts of unfinished and running jobs.
    pub(super) fn check_lag(&self, unfinished: u64, running: u64) {
        let count = |is_counted: &dyn Fn(&Job) -> bool| self.jobs.iter().filter(|job| is_counted(job)).count() as u64;
        let (least, in_doubt) = (count(&|job| job.fate == Fate::Unfinished), count(&|job| job.fate == Fate::InDoubt));
        // A duplicate is recognized once it is on disk.
        let resent = self.jobs.iter().filter(|job| job.records.len() > 1).flat_map(|job| &job.records);
        let most = least + in_doubt + resent.filter(|sent| !sent.is_durable).count() as u64;
        assert!((least..=most).contains(&unfinished), "the lag is {unfinished}, not {least} to {most}");
        assert_eq!(running, count(&|job| self.is_locked(job)), "the running jobs");
    }

    /// Returns whether an ack must succeed, or `None` if the job may be on its way to the dead-letter topic.
    pub(super) fn accepts_ack(&self, ticket: Ticket) -> Option<bool> {
        let job = &self.jobs[ticket.job];
        if job.is_finished() || self.is_locked(job) {
            return Some(self.is_held(ticket));
        }
        (!self.may_have_failed(job)).then_some(true)
    }

    pub(super) fn finish(&mut self, job: usize, is_durable: bool) {
        self.end_redriving(job, LetterState::Redriven);
        if self.jobs[job].fate != (Fate::Finished { is_durable: true }) {
            self.jobs[job].fate = Fate::Finished { is_durable };
        }
    }

    /// Checks the stored outputs, and records the new ones. An output is stored if and only if its ack is.
    pub(super) fn set_outputs(&mut self, outputs: Vec<usize>) {
        assert!(outputs.starts_with(&self.outputs), "the outputs are {outputs:?}, not {:?}", self.outputs);
        for row in &outputs[self.outputs.len()..] {
            assert!(!self.jobs[*row].is_finished(), "an output for {:?}", self.jobs[*row]);
            assert!(!self.outputs.contains(row), "a second output for {:?}", self.jobs[*row]);
            self.finish(*row, true);
        }
        self.outputs = outputs;
    }

    /// Records that a worker's late ack was refused. The job's holder gets twice the time that the worker has taken.
    pub(super) fn refuse_ack(&mut self, ticket: Ticket) {
        if self.is_locked(&self.jobs[ticket.job]) {
            let until = &mut self.jobs[ticket.job].locked_until;
            *until = max(*until, self.now + 2 * (self.now - ticket.since));
        }
    }

    pub(super) fn extend(&mut self, job: usize, by: i64) {
        self.jobs[job].locked_until = self.now + by;
    }

    /// Returns a job to the queue. `is_stored` says whether its delay survives a restart. Otherwise the job may also keep
    /// its place among the ready ones.
    pub(super) fn retry(&mut self, job: usize, delay: i64, is_stored: bool) {
        let is_last = self.jobs[job].deliveries.0 >= self.rules.max_deliveries();
        self.wait(job, if is_last { 0 } else { delay }, is_stored);
    }

    /// Returns a job that a share consumer has released. From its fifth delivery on, it waits for the default backoff.
    pub(super) fn release_by_member(&mut self, job: usize) {
        let deliveries = self.jobs[job].deliveries.0;
        if deliveries < 5 || deliveries >= self.rules.max_deliveries() {
            return self.retry(job, 0, false);
        }
        let longest = min(SECOND << min(deliveries - 1, 12), 3600 * SECOND);
        self.wait(job, longest, true);
        let (job, earliest) = (&mut self.jobs[job], self.now + longest * 4 / 5);
        job.wait.0 = earliest;
        job.rank.0 = earliest;
    }

    fn wait(&mut self, job: usize, delay: i64, is_stored: bool) {
        let (job, until) = (&mut self.jobs[job], self.now + delay);
        (job.wait, job.is_wait_stored, job.locked_until) = ((until, until), is_stored, 0);
        job.rank = (if is_stored { until } else { job.rank.0 }, until);
    }

    pub(super) fn set_error(&mut self, ticket: Ticket) {
        self.jobs[ticket.job].error = Some(Some(ticket.serial));
    }

    pub(super) fn release(&mut self, job: usize, delay: i64) {
        let count = self.jobs[job].deliveries.0 - 1;
        self.jobs[job].deliveries = (count, count);
        self.wait(job, delay, true);
    }

    pub(super) fn reject(&mut self, job: usize) {
        (self.jobs[job].is_rejected, self.jobs[job].locked_until) = (true, 0);
    }

    /// Checks and records the next dead letter. Each death has one, and then the job is no longer in the queue.
    pub(super) fn add_letter(&mut self, origin: Place, value: (u64, usize)) {
        let row = self.find(origin);
        let job = &self.jobs[row];
        assert_eq!(value, job.spec.value, "the value of the dead letter from {origin:?}");
        assert!(!job.is_finished() && !self.is_locked(job) && self.may_have_failed(job), "a dead letter for {job:?}");
        self.jobs[row].fate = Fate::Finished { is_durable: true };
        self.end_redriving(row, LetterState::Redriven);
        self.letters.push(Letter { job: row, state: LetterState::Pending });
    }

    /// Notes that it has turned out whether an interrupted redrive has brought back `job`.
    fn end_redriving(&mut self, job: usize, state: LetterState) {
        let letters = self.letters.iter_mut().filter(|it| it.job == job && it.state == LetterState::Redriving);
        letters.for_each(|letter| letter.state = state);
    }

    /// Returns the table for a moment within the call that has turned `self` into `after`.
    pub(super) fn until(&self, after: &Self) -> Self {
        let mut table = Self { partitions: self.partitions, letters: self.letters.clone(), ..after.clone() };
        let new_outputs = table.outputs.split_off(self.outputs.len());
        for (letter, after) in table.letters.iter_mut().zip(&after.letters) {
            letter.state = match (letter.state, after.state) {
                (before, after) if before == after => before,
                (LetterState::Pending, LetterState::Redriven) => LetterState::Redriving,
                _ => LetterState::InDoubt,
            };
        }
        for (row, job) in table.jobs.iter_mut().enumerate() {
            let before = self.jobs.get(row);
            for (at, sent) in job.records.iter_mut().enumerate() {
                sent.is_durable = before.and_then(|before| before.records.get(at)).is_some_and(|sent| sent.is_durable);
            }
            let Some(before) = before else { continue };
            // A failed job is finished only if its dead letter turns up, and likewise for an output.
            let has_failed = after.letters.iter().skip(self.letters.len()).any(|letter| letter.job == row);
            let is_ending = job.is_finished() && !before.is_finished() && !has_failed && !new_outputs.contains(&row);
            let is_returning = before.is_finished() && !job.is_finished();
            job.fate = if is_ending || is_returning { Fate::InDoubt } else { before.fate };
            let is_freed = |(after, before): (&Sent, &Sent)| after.unique_until != before.unique_until;
            job.is_id_in_doubt |= job.records.iter().zip(&before.records).any(is_freed);
            job.error = job.error.filter(|_| job.error == before.error);
            (job.floor, job.peak) = (min(job.floor, before.floor), max(job.peak, before.peak));
            job.chosen = before.chosen;
            job.is_rejected |= before.is_rejected;
            job.is_wait_stored &= before.is_wait_stored;
            job.deliveries = span(job.deliveries, before.deliveries);
            (job.wait, job.rank) = (span(job.wait, before.wait), span(job.rank, before.rank));
        }
        table
    }

    /// Ends all deliveries, and allows for what the restart may lose.
    pub(super) fn restart(&mut self, how: Restart) {
        for row in 0..self.jobs.len() {
            if how == Restart::Close && self.is_locked(&self.jobs[row]) {
                let rank = self.jobs[row].rank;
                self.release(row, 0);
                self.jobs[row].rank = rank;
            }
            let job = &mut self.jobs[row];
            job.locked_until = 0;
            if how == Restart::PowerCut || !job.is_wait_stored {
                job.wait.0 = job.floor;
            }
            if how == Restart::PowerCut {
                (job.deliveries, job.error) = ((0, job.peak), None);
                job.rank.0 = if job.peak > 0 { 0 } else { job.rank.0 };
            }
            job.allow_suspicion(self.rules.max_deliveries());
            job.fate = match (job.fate, how) {
                (Fate::Finished { is_durable: false }, Restart::PowerCut) => Fate::InDoubt,
                (Fate::Finished { .. }, Restart::Close) => Fate::Finished { is_durable: true },
                (fate, _) => fate,
            };
        }
    }

    /// Removes the records beyond the `ends` of the partitions, and the dead letters beyond `letters`. None of them may
    /// have been durable. `is_synced` says whether the others now are.
    pub(super) fn truncate(&mut self, ends: &[u64], letters: usize, is_synced: bool) {
        assert!(ends.len() >= self.partitions as usize, "a partition is lost");
        self.partitions = ends.len() as u32;
        for job in &mut self.jobs {
            for lost in job.records.extract_if(.., |sent| sent.place.1 >= ends[sent.place.0 as usize]) {
                assert!(!lost.is_durable, "{lost:?} is lost");
            }
            job.records.iter_mut().for_each(|sent| sent.is_durable |= is_synced);
            if job.records.is_empty() {
                job.fate = Fate::Finished { is_durable: true };
            }
        }
        let lost = self.letters.split_off(min(letters, self.letters.len()));
        assert!(lost.is_empty(), "the dead letters {lost:?} are lost");
    }

    /// Returns the time by which every job is due that is due before `horizon`, or `None` if all those are finished.
    pub(super) fn last_due_before(&self, horizon: i64) -> Option<i64> {
        let due = self.jobs.iter().filter(|job| !job.is_finished()).map(|job| max(job.wait.1, job.locked_until));
        due.filter(|due| *due < horizon).max()
    }
}

/// Returns the bounds that include both of the others.
fn span<T: Ord>(one: (T, T), other: (T, T)) -> (T, T) {
    (min(one.0, other.0), max(one.1, other.1))
}
