//! The oracle's rules for looking up, cancelling, rescheduling and redriving jobs.

use std::cmp::max;

use headwater::{JobAction, JobInfo, JobKey, JobState, Timestamp};

use super::{Fate, Letter, LetterState, Place, Table};

impl Letter {
    fn may_be_pending(&self) -> bool {
        !matches!(self.state, LetterState::Redriven | LetterState::Cancelled)
    }
}

impl Table {
    /// Returns the dead letters of a job that a redrive may still bring back.
    fn letters_of(&self, row: usize) -> impl Iterator<Item = &Letter> {
        self.letters.iter().filter(move |letter| letter.job == row && letter.may_be_pending())
    }

    /// Returns the rows of the jobs that may be unfinished or dead.
    pub(crate) fn open_rows(&self) -> Vec<usize> {
        (0..self.jobs.len()).filter(|row| !self.jobs[*row].is_finished() || self.letters_of(*row).count() > 0).collect()
    }

    /// Returns whether the job in `row` may have died at some time, or be in its last delivery.
    pub(crate) fn may_have_died(&self, row: usize) -> bool {
        self.may_have_failed(&self.jobs[row]) || self.letters.iter().any(|letter| letter.job == row)
    }

    /// Returns whether the job in `row` can neither run nor be redriven, whatever crash follows.
    pub(crate) fn is_over(&self, row: usize) -> bool {
        self.jobs[row].fate == Fate::Finished { is_durable: true } && self.letters_of(row).count() == 0
    }

    /// Returns the ID of the job in `row`, unless another job has had it too.
    fn own_id(&self, row: usize) -> Option<u64> {
        let id_of = |job: &super::Job| job.spec.id.map(|(id, _)| id);
        id_of(&self.jobs[row]).filter(|id| self.jobs.iter().filter(|other| id_of(other) == Some(*id)).count() == 1)
    }

    /// Returns a key that names the job in `row` and no other, if there is one.
    pub(crate) fn key_of(&self, row: usize, prefers_id: bool) -> Option<JobKey> {
        let (job, id) = (&self.jobs[row], self.own_id(row));
        match (&job.records[..], id.filter(|_| !job.is_id_in_doubt)) {
            ([], _) => None,
            ([sent], id) if id.is_none() || !prefers_id => {
                Some(JobKey::Position { topic: None, partition: sent.place.0, offset: sent.place.1 })
            }
            (_, id) => id.map(|id| id.to_string().into()),
        }
    }

    /// Returns whether the table knows if a job is unfinished, dead or finished.
    pub(crate) fn is_certain(&self, row: usize) -> bool {
        let job = &self.jobs[row];
        let is_settled = job.is_finished() || self.is_locked(job) || !self.may_have_failed(job);
        job.fate != Fate::InDoubt && is_settled && self.letters_of(row).all(|it| it.state == LetterState::Pending)
    }

    /// Returns the states that a look-up may report.
    fn states(&self, row: usize) -> Vec<JobState> {
        let job = &self.jobs[row];
        if self.is_locked(job) {
            return vec![JobState::Running];
        }
        let (may_be_open, may_have_ended) = (!job.is_finished(), job.fate != Fate::Unfinished);
        let is_dead = self.letters_of(row).any(|letter| letter.state == LetterState::Pending);
        let states = [
            (JobState::Ready, may_be_open && self.now >= job.wait.0),
            (JobState::Waiting, may_be_open && self.now < job.wait.1),
            (JobState::Dead, may_be_open && self.may_have_failed(job)),
            (JobState::Dead, may_have_ended && self.letters_of(row).count() > 0),
            (JobState::Finished, may_have_ended && !is_dead),
        ];
        states.into_iter().filter(|(_, is_possible)| *is_possible).map(|(state, _)| state).collect()
    }

    /// Checks and records the result of an action on the job in `row`.
    pub(crate) fn steer(
        &mut self,
        row: usize,
        action: JobAction,
        found: Option<&JobInfo>,
        decode: impl Fn(&[u8]) -> (u64, usize),
    ) {
        let (before, job) = (self.states(row), &self.jobs[row]);
        let (state, was_changed) = found.map_or((JobState::Finished, false), |it| (it.state, it.was_changed));
        let due = if let JobAction::RunAt(time) = action { max(time.0, self.now) } else { self.now };
        let result = |state| match (action, state) {
            (_, JobState::Finished) => (state, false),
            (JobAction::Cancel, _) => (JobState::Cancelled, true),
            (JobAction::RunNow, JobState::Waiting)
            | (JobAction::RunAt(_), JobState::Ready | JobState::Waiting)
            | (JobAction::Redrive, JobState::Dead) => {
                (if due > self.now { JobState::Waiting } else { JobState::Ready }, true)
            }
            _ => (state, false),
        };
        let is_right = before.iter().any(|before| result(*before) == (state, was_changed));
        assert!(is_right, "{action:?} made {before:?} {state:?}, changed: {was_changed}; {job:?}");
        let Some(found) = found.filter(|_| state != JobState::Finished) else { return };
        assert_eq!(found.value.as_deref().map(decode), Some(job.spec.value), "the value of {job:?}");
        assert_eq!(found.id, job.spec.id.map(|(id, _)| id.to_string().into_bytes()), "the ID of {job:?}");
        if job.fate == Fate::Unfinished && self.is_certain(row) {
            let deliveries = found.deliveries.expect("a count");
            assert!((job.deliveries.0..=job.deliveries.1).contains(&deliveries), "{deliveries} deliveries: {job:?}");
            let error = found.error.as_ref().map(|error| error.parse().expect("a serial number"));
            assert!(job.error.is_none_or(|last| last == error), "the last error is {error:?}: {job:?}");
        }
        match action {
            _ if !was_changed => {}
            JobAction::Cancel => self.cancel(row),
            JobAction::Redrive => self.revive(row),
            _ => {
                assert_eq!(found.due, Some(Timestamp(due)).filter(|_| due > self.now), "the due time of {job:?}");
                let until = job.spec.id.filter(|_| due > self.now).map_or(0, |(_, window)| due + window);
                // The window stays as it is if it would reach a later job with the ID.
                self.jobs[row].is_id_in_doubt |= until > 0 && self.own_id(row).is_none();
                self.jobs[row].records.iter_mut().for_each(|sent| sent.unique_until = max(sent.unique_until, until));
                self.schedule(row, due);
            }
        }
    }

    fn cancel(&mut self, row: usize) {
        if self.jobs[row].is_finished() {
            self.remove_letters(row, LetterState::Cancelled);
        }
        self.finish(row, true);
        // A redrive would leave the job dead if another one had taken its ID.
        self.jobs[row].is_id_in_doubt |= self.letters_of(row).count() > 0;
        self.jobs[row].locked_until = 0;
        self.jobs[row].records.iter_mut().for_each(|sent| sent.unique_until = 0);
    }

    /// Makes a job durably due at `due`. A share consumer that has held it can no longer accept it.
    fn schedule(&mut self, row: usize, due: i64) {
        self.wait(row, due - self.now, true);
        (self.jobs[row].floor, self.jobs[row].ticket) = (due, 0);
    }

    fn remove_letters(&mut self, row: usize, state: LetterState) {
        self.letters.iter_mut().filter(|it| it.job == row && it.may_be_pending()).for_each(|it| it.state = state);
    }

    /// Brings back a dead job as new, unless it is running already.
    fn revive(&mut self, row: usize) {
        self.remove_letters(row, LetterState::Redriven);
        if self.is_locked(&self.jobs[row]) {
            return;
        }
        self.schedule(row, self.now);
        let job = &mut self.jobs[row];
        (job.fate, job.deliveries, job.peak) = (Fate::Unfinished, (0, 0), 0);
        (job.is_rejected, job.error) = (false, Some(None));
    }

    /// Checks and records a redrive of all dead letters, which were those of the jobs at `places`.
    pub(crate) fn redrive(&mut self, places: &[Place]) {
        let rows = Vec::from_iter(places.iter().map(|place| self.find(*place)));
        for row in 0..self.jobs.len() {
            let count = rows.iter().filter(|other| **other == row).count();
            let least = self.letters_of(row).filter(|letter| letter.state == LetterState::Pending).count();
            let most = self.letters_of(row).count();
            assert!(
                (least..=most).contains(&count),
                "{count} dead letters, not {least} to {most}: {:?}",
                self.jobs[row]
            );
            if count > 0 {
                self.revive(row);
                continue;
            }
            if self.letters_of(row).any(|letter| letter.state == LetterState::Redriving)
                && !self.jobs[row].is_finished()
            {
                self.jobs[row].fate = Fate::Unfinished;
            }
            self.remove_letters(row, LetterState::Cancelled);
        }
    }
}
