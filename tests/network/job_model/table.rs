//! The oracle: a table with one row per job, and the rules of the manual's page on work queues.
//!
//! Where a crash leaves several outcomes, a row holds a range. The next delivery of the job narrows it again. All times
//! are milliseconds of the wall clock.

use std::cmp::{max, min};

pub(super) const SECOND: i64 = 1000;
/// How long a worker or share consumer holds a job.
pub(super) const LOCK: i64 = 30 * SECOND;

/// A partition and an offset.
pub(super) type Place = (u32, u64);

/// The settings of the queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) max_deliveries: u32,
    pub(super) max_in_flight: usize,
    pub(super) backoff: i64,
    pub(super) syncs_acks: bool,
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
    /// The dead letter from which the job was redriven.
    pub(super) redriven_from: Option<usize>,
    chosen: Option<Place>,
    /// The bounds of the number of deliveries that count.
    deliveries: (u32, u32),
    /// The highest delivery count so far. A release does not wait for the disk, so a power cut can bring it back.
    peak: u32,
    /// The job must not be delivered before the first time, and is due at the second.
    wait: (i64, i64),
    is_wait_stored: bool,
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
}

/// One delivery of a job.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    pub(super) job: usize,
    serial: u64,
    since: i64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Letter {
    job: usize,
    is_durable: bool,
    /// `None` if a crash has interrupted the redrive, which may then be repeated.
    is_redriven: Option<bool>,
}

#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) rules: Rules,
    pub(super) now: i64,
    pub(super) partitions: u32,
    pub(super) jobs: Vec<Job>,
    pub(super) letters: Vec<Letter>,
    /// The rows of the jobs that were acked together with an output, in the order of those outputs.
    pub(super) outputs: Vec<usize>,
    deliveries: u64,
}

impl Table {
    pub(super) fn new(rules: Rules, now: i64, partitions: u32) -> Self {
        Self { rules, now, partitions, jobs: Vec::new(), letters: Vec::new(), outputs: Vec::new(), deliveries: 0 }
    }

    /// Adds a job that has no record yet, and returns its row.
    pub(super) fn insert(&mut self, spec: Spec) -> usize {
        self.jobs.push(Job { spec, wait: (spec.due, spec.due), ..Job::default() });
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
        job.is_rejected || job.deliveries.1 >= self.rules.max_deliveries
    }

    /// Returns whether the delivery has not timed out.
    pub(super) fn is_held(&self, ticket: Ticket) -> bool {
        self.is_latest(ticket) && self.is_locked(&self.jobs[ticket.job])
    }

    pub(super) fn is_latest(&self, ticket: Ticket) -> bool {
        self.jobs[ticket.job].ticket == ticket.serial
    }

    /// Checks and records a delivery, which was one of `batch`.
    pub(super) fn deliver(&mut self, place: Place, value: (u64, usize), count: u32, batch: usize) -> Ticket {
        let (row, now, limit) = (self.find(place), self.now, self.rules.max_deliveries);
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
        job.wait = (job.spec.due, now);
        Ticket { job: row, serial: self.deliveries, since: now }
    }

    /// Returns the rows of the due jobs that `max_in_flight` does not hold back. Failed jobs count against that limit
    /// until their dead letters are written, and so do suspects that wait for their turn.
    fn available(&self, has_failed_jobs: bool) -> Vec<usize> {
        let mut in_flight = vec![0; self.partitions as usize];
        for job in self.jobs.iter().filter(|job| !job.is_finished() && job.peak > 0) {
            let retries_soon = (1..=SECOND).contains(&(job.wait.1 - self.now));
            if self.is_locked(job) || retries_soon || (has_failed_jobs && (self.may_have_failed(job) || job.is_suspect))
            {
                job.records.iter().for_each(|sent| in_flight[sent.place.0 as usize] += 1);
            }
        }
        let has_room = |sent: &Sent| in_flight[sent.place.0 as usize] < self.rules.max_in_flight;
        let is_available = |job: &Job| !job.is_finished() && self.is_due(job) && job.records.iter().all(has_room);
        (0..self.jobs.len()).filter(|row| is_available(&self.jobs[*row])).collect()
    }

    /// Checks that the jobs of a take have overtaken none with a higher priority.
    pub(super) fn check_order(&self, taken: &[Ticket]) {
        let taken = taken.iter().map(|ticket| &self.jobs[ticket.job]).filter(|job| !job.is_suspect);
        let Some(lowest) = taken.min_by_key(|job| job.spec.priority) else { return };
        for job in self.available(true).into_iter().map(|row| &self.jobs[row]) {
            let is_ready = job.fate == Fate::Unfinished && !job.is_suspect && !self.may_have_failed(job);
            // The queue sees a record once it is on disk.
            let is_visible = job.records.iter().all(|sent| sent.is_durable);
            assert!(
                !(is_ready && is_visible && job.spec.priority > lowest.spec.priority),
                "{lowest:?} overtook {job:?}"
            );
        }
    }

    /// Checks that a take was right to find neither a job nor a dead letter to write.
    pub(super) fn check_idle(&mut self) {
        let has_suspect = self.jobs.iter().any(|job| job.is_suspect && !job.is_finished());
        if has_suspect && self.jobs.iter().any(|job| self.is_locked(job)) {
            return;
        }
        for row in self.available(false) {
            let job = &mut self.jobs[row];
            assert!(job.fate == Fate::InDoubt, "a job is lost or stuck at {}: {job:?}", self.now);
            job.fate = Fate::Finished { is_durable: false };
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
        if self.jobs[job].fate != (Fate::Finished { is_durable: true }) {
            self.jobs[job].fate = Fate::Finished { is_durable };
        }
    }

    /// Checks the stored outputs, and records the new ones. An output is stored if and only if its ack is.
    pub(super) fn set_outputs(&mut self, outputs: Vec<usize>) {
        assert!(outputs.starts_with(&self.outputs), "the outputs are {outputs:?}, not {:?}", self.outputs);
        for row in &outputs[self.outputs.len()..] {
            assert!(!self.jobs[*row].is_finished(), "an output for {:?}", self.jobs[*row]);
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

    /// Returns a job to the queue. `is_stored` says whether its delay survives a restart.
    pub(super) fn retry(&mut self, job: usize, delay: i64, is_stored: bool) {
        let job = &mut self.jobs[job];
        let until = if job.deliveries.0 == self.rules.max_deliveries { self.now } else { self.now + delay };
        (job.wait, job.is_wait_stored, job.locked_until) = ((until, until), is_stored, 0);
    }

    pub(super) fn release(&mut self, job: usize, delay: i64) {
        let count = self.jobs[job].deliveries.0 - 1;
        self.jobs[job].deliveries = (count, count);
        self.retry(job, delay, true);
    }

    pub(super) fn reject(&mut self, job: usize) {
        (self.jobs[job].is_rejected, self.jobs[job].locked_until) = (true, 0);
    }

    /// Checks and records the next dead letter. If it was found after a crash, the job may still be in the queue.
    pub(super) fn add_letter(&mut self, origin: Place, value: (u64, usize), is_after_crash: bool) {
        let row = self.find(origin);
        let job = &self.jobs[row];
        assert_eq!(value, job.spec.value, "the value of the dead letter from {origin:?}");
        assert!(!job.is_finished() && !self.is_locked(job) && self.may_have_failed(job), "a dead letter for {job:?}");
        self.jobs[row].fate = if is_after_crash { Fate::InDoubt } else { Fate::Finished { is_durable: false } };
        self.letters.push(Letter { job: row, is_durable: !is_after_crash, is_redriven: Some(false) });
    }

    /// Checks and records the records that a redrive of all dead letters has sent.
    pub(super) fn redrive(&mut self, records: &[(Place, (u64, usize))]) {
        for (place, value) in records {
            let is_source = |letter: &Letter| self.jobs[letter.job].spec.value == *value;
            let find = |state| self.letters.iter().position(|letter| letter.is_redriven == state && is_source(letter));
            let letter = find(Some(false)).or(find(None)).unwrap_or_else(|| panic!("{value:?} is redriven again"));
            self.letters[letter].is_redriven = Some(true);
            let priority = self.jobs[self.letters[letter].job].spec.priority;
            let job = self.insert(Spec { value: *value, priority, ..Spec::default() });
            self.jobs[job].redriven_from = Some(letter);
            self.add_record(job, *place, true);
        }
        let left = self.letters.iter().find(|letter| letter.is_redriven == Some(false));
        assert!(left.is_none(), "{left:?} was not redriven");
    }

    /// Returns the table for a moment within the call that has turned `self` into `after`.
    pub(super) fn until(&self, after: &Self) -> Self {
        let mut table = Self { partitions: self.partitions, letters: self.letters.clone(), ..after.clone() };
        let new_outputs = table.outputs.split_off(self.outputs.len());
        for (letter, after) in table.letters.iter_mut().zip(&after.letters) {
            letter.is_redriven = letter.is_redriven.filter(|_| letter.is_redriven == after.is_redriven);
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
            job.fate = if is_ending { Fate::InDoubt } else { before.fate };
            job.chosen = before.chosen;
            job.is_rejected |= before.is_rejected;
            job.is_wait_stored &= before.is_wait_stored;
            job.deliveries = (min(job.deliveries.0, before.deliveries.0), max(job.deliveries.1, before.deliveries.1));
            job.wait = (min(job.wait.0, before.wait.0), max(job.wait.1, before.wait.1));
        }
        table
    }

    /// Ends all deliveries, and allows for what the restart may lose.
    pub(super) fn restart(&mut self, how: Restart) {
        for row in 0..self.jobs.len() {
            if how == Restart::Close && self.is_locked(&self.jobs[row]) {
                self.release(row, 0);
            }
            let job = &mut self.jobs[row];
            job.locked_until = 0;
            if how == Restart::PowerCut || !job.is_wait_stored {
                job.wait.0 = job.spec.due;
            }
            if how == Restart::PowerCut {
                (job.deliveries, job.chosen) = ((0, job.peak), None);
            }
            let limit = self.rules.max_deliveries;
            job.is_suspect |= job.deliveries.1 >= max(limit / 2, 2) || job.deliveries.1 + 1 >= limit;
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
                job.redriven_from.into_iter().for_each(|letter| self.letters[letter].is_redriven = Some(false));
            }
            job.records.iter_mut().for_each(|sent| sent.is_durable |= is_synced);
            if job.records.is_empty() {
                job.fate = Fate::Finished { is_durable: true };
            }
        }
        let lost = self.letters.split_off(min(letters, self.letters.len()));
        assert!(lost.iter().all(|letter| !letter.is_durable), "the dead letters {lost:?} are lost");
    }

    /// Returns the time by which every job is due that is due before `horizon`, or `None` if all those are finished.
    pub(super) fn last_due_before(&self, horizon: i64) -> Option<i64> {
        let due = self.jobs.iter().filter(|job| !job.is_finished()).map(|job| max(job.wait.1, job.locked_until));
        due.filter(|due| *due < horizon).max()
    }
}
