//! Turns a failed job into a dead one, and derives its dead letter.
//!
//! 1. The job is parked with its verdict and the end of the dead-letter topic, and that is fsynced. From here on it is dead.
//! 2. The letter is written. After a failure or a crash, the next attempt first looks for it from that end on.
//! 3. One append replaces the parked job with an [entry](crate::queue::store::dead_jobs) that refers to the letter.
//!
//! A queue without a dead-letter topic stops after step 1. The job stays parked, and its record is copied to the job store.
//!
//! - DEATH-1: a letter counts only through that entry. A job can thus be cancelled or redriven between any two steps.
//! - DEATH-2: the entry is durable before the queue's committed offset passes the job.
//! - DEATH-3: a job that has failed for good is in step 1 before anyone is told that it is dead, because that frees its ID.

use std::sync::Arc;

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::dead_letter::{DeadLetter, DeadLetters};
use crate::queue::partition::parking::DEAD_LETTER_RETRY;
use crate::queue::partition::run::Phase;
use crate::queue::partition::settle::Wait;
use crate::queue::partition::state::{Jobs, QueuePartition};
use crate::queue::store::dead_jobs::{DeadJob, LetterPlace, topic_tag};
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::failure::{Failure, Reason};
use crate::queue::store::state_record::StateUpdate;

/// A failed job whose letter one thread is writing.
pub(crate) struct Death<'a> {
    pub(crate) topic: Arc<DeadLetters>,
    pub(crate) letter: DeadLetter<'a>,
    /// The job's phase for as long as nothing else has happened to it.
    phase: Phase,
}

impl Death<'_> {
    fn offset(&self) -> Offset {
        self.letter.record.offset()
    }

    fn is_current(&self, jobs: &Jobs) -> bool {
        jobs.state.phase_of(self.offset()) == Some(self.phase)
    }
}

/// Does step 1, without an fsync, for the jobs of `partitions` that have failed for good (DEATH-3).
pub(crate) fn store_deaths(partitions: &[Arc<QueuePartition>]) {
    partitions
        .iter()
        .for_each(|partition| store_deaths_in(partition, &partition.unstored_deaths(), || partitions.to_vec()));
}

/// Does the same for the jobs at `offsets` of `partition`. `all` returns the queue's partitions. Waits for no disk or node.
pub(crate) fn store_deaths_in(
    partition: &QueuePartition,
    offsets: &[Offset],
    all: impl FnOnce() -> Vec<Arc<QueuePartition>>,
) {
    if offsets.is_empty() {
        return;
    }
    // The duplicates that were sent before a death must not inherit its ID.
    if partition.may_free_id(offsets) {
        let same_topic = all().into_iter().filter(|other| other.topic().id() == partition.topic().id());
        same_topic.for_each(|other| other.scan_without_waiting());
    }
    partition.store_deaths_at(offsets);
}

impl QueuePartition {
    /// Claims the failed job at offset `wanted`, or the oldest. The caller must pass the result of
    /// [`write_letter`](Self::write_letter) to [`end_death`](Self::end_death).
    pub(crate) fn begin_death(&self, wanted: Option<Offset>) -> Option<Death<'_>> {
        let mut jobs = Some(self.jobs.lock()).filter(|jobs| jobs.rules.dead_letters().is_some())?;
        let now = jobs.tick(&self.clock);
        if wanted.is_none() && jobs.state.failed().next().is_none() && jobs.parking.due_failed(now).is_some() {
            drop(jobs);
            self.load_failed();
            jobs = self.jobs.lock();
            jobs.rules.dead_letters()?;
        }
        let (offset, reason) = jobs.state.begin_dead_letter(wanted)?;
        let (record, deliveries) = jobs.state.job(offset).expect("the claimed job exists");
        // A delivery that has timed out has no error, but an earlier one may.
        let stored = || self.read_row(|row| row.failures.get(offset)?.error().map(Into::into));
        let error = jobs.state.error(offset).map(Into::into).or_else(stored);
        Some(Death {
            topic: Arc::clone(jobs.rules.dead_letters()?),
            letter: DeadLetter { from: self.name(), record, deliveries, reason, error },
            phase: jobs.state.phase_of(offset)?,
        })
    }

    /// Does steps 1 and 2, and returns the place of the durable letter. Blocks.
    ///
    /// # Errors
    /// Any error from writing the queue's state or the dead-letter topic.
    pub(crate) fn write_letter(&self, death: &Death<'_>) -> Result<LetterPlace> {
        let earlier = self.read_row(|row| row.failures.get(death.offset())?.letter_from);
        if let Some(from) = earlier.filter(|_| !seeded_bug!("queue_writes_dead_letter_again"))
            && let Some(found) = death.topic.find_written(&death.letter, from)?
        {
            return Ok(found);
        }
        death.topic.send(&death.letter, earlier, |letter_from| {
            if seeded_bug!("queue_writes_letter_before_death") {
                return Ok(());
            }
            let mut jobs = self.jobs.lock();
            if death.is_current(&jobs) {
                self.store_death(&mut jobs, death.offset(), Some(letter_from))?;
            }
            drop(jobs);
            self.sync_deaths()
        })
    }

    /// Makes the death of the job at `offset` durable without waiting for its letter, which another thread has claimed.
    pub(crate) fn store_claimed_death(&self, offset: Offset) -> Result<()> {
        self.store_death(&mut self.jobs.lock(), offset, None)?;
        self.sync_deaths()
    }

    /// Returns the jobs that have failed for good, and whose rows do not say so.
    fn unstored_deaths(&self) -> Vec<Offset> {
        let (jobs, _) = self.lock_and_tick();
        let mut dead = Vec::from_iter(jobs.state.dead());
        self.read_row(|row| dead.retain(|offset| !row.has_verdict(*offset)));
        dead
    }

    /// Returns whether one of the window's jobs at `offsets` has an ID.
    pub(crate) fn may_free_id(&self, offsets: &[Offset]) -> bool {
        let jobs = self.jobs.lock();
        offsets.iter().any(|offset| jobs.state.job(*offset).is_some_and(|(record, _)| self.claim_of(&record).is_some()))
    }

    /// Does step 1 without an fsync for the jobs at `offsets` that have failed for good. After an error, writing their letters
    /// tries again.
    fn store_deaths_at(&self, offsets: &[Offset]) {
        let mut jobs = self.jobs.lock();
        if !jobs.is_closed {
            let _ = offsets.iter().try_for_each(|offset| self.store_death(&mut jobs, *offset, None));
        }
    }

    /// Returns the failed jobs in the window, unless the queue has a dead-letter topic for them.
    pub(crate) fn failed_without_letter_topic(&self) -> Vec<Offset> {
        let jobs = self.jobs.lock();
        if jobs.parking.lacks_letter_topic { jobs.state.failed().collect() } else { Vec::new() }
    }

    /// Does step 1 without an fsync for [those jobs](Self::failed_without_letter_topic), and takes them out of the window. Returns their number.
    /// In between, `copy` gets the chance to copy their records while the window still has them, whatever retention does.
    ///
    /// # Errors
    /// Any error from appending to the state topic. The jobs stay failed then.
    pub(crate) fn keep_dead(&self, offsets: &[Offset], copy: impl FnOnce()) -> Result<u64> {
        let mut jobs = self.jobs.lock();
        for offset in offsets {
            self.store_death(&mut jobs, *offset, None)?;
            jobs.parking.hurry_copy(*offset);
        }
        drop(jobs);
        copy();
        let mut jobs = self.jobs.lock();
        let before = jobs.parking.failed().len();
        self.set_dead_aside(&mut jobs);
        Ok(jobs.parking.failed().len() - before)
    }

    /// Takes the dead jobs out of the window of a queue that has no dead-letter topic, so that they stay dead.
    pub(super) fn set_dead_aside(&self, jobs: &mut Jobs) {
        let is_unclaimed = |offset: &Offset| matches!(jobs.state.phase_of(*offset), Some(Phase::Failed { .. }));
        let unclaimed = jobs.state.dead().filter(is_unclaimed);
        let dead = self.read_row(|row| {
            let dead = unclaimed.filter(|offset| row.has_verdict(*offset));
            Vec::from_iter(dead.filter_map(|offset| Some((offset, row.failures.get(offset)?.clone()))))
        });
        let waits = Vec::from_iter(dead.iter().map(|(offset, it)| Wait::failed(*offset, it.verdict, it.error())));
        if !waits.is_empty() {
            // Their rows do not change, so this appends nothing.
            let _ = self.park(jobs, &waits, self.clock.uptime());
        }
    }

    /// Parks a job that has failed for good with its verdict. It stays in the window.
    fn store_death(&self, jobs: &mut Jobs, offset: Offset, letter_from: Option<LetterPlace>) -> Result<()> {
        let Some(Phase::Failed { reason, .. } | Phase::DeadLettering { reason, .. }) = jobs.state.phase_of(offset)
        else {
            return Ok(());
        };
        self.sync_records(offset + 1)?;
        let was_dead = self.read_row(|row| row.has_verdict(offset));
        self.table.update(self.row, |state| {
            let row = state.at(self.row);
            let last = row.failures.get(offset);
            let error = jobs.state.error(offset).or_else(|| last?.error());
            let mut failure = Failure::new(Some(reason), error, state.room_for_errors(self.row));
            failure.letter_from = letter_from.or_else(|| last?.letter_from);
            row.parking(jobs.entry_of(offset, row.parked.get(offset)), Some(failure)).collect()
        })?;
        if !was_dead {
            self.death_alerts.note_death(reason);
        }
        if jobs.state.is_in_order(offset) {
            jobs.state.turn_into_loaded(offset);
            jobs.parking.hold_record(offset);
        }
        Ok(())
    }

    /// Does step 3 if the letter was `written`, after which the caller must [`sync_deaths`](Self::sync_deaths). Otherwise takes the job out of the
    /// window until the next attempt, so that it keeps neither the window nor the disk full.
    ///
    /// # Errors
    /// The error in `written`, or any error from appending to the state topic.
    pub(crate) fn end_death(&self, death: &Death<'_>, written: Result<LetterPlace>) -> Result<()> {
        let mut jobs = self.jobs.lock();
        if death.is_current(&jobs) {
            let ended = written.and_then(|place| self.replace_with_entry(&mut jobs, death, place));
            return ended.inspect_err(|_| self.postpone_death(&mut jobs, death));
        }
        // The job was cancelled or redriven, or the broker has closed. Without an entry, its letter does not count (DEATH-1).
        written.map(drop)
    }

    fn replace_with_entry(&self, jobs: &mut Jobs, death: &Death<'_>, place: LetterPlace) -> Result<()> {
        let DeadLetter { from, record, .. } = &death.letter;
        let position = (from.topic.as_str(), from.partition, record.offset());
        let job = DeadJob::new(place.offset, position, JobHeaders::id_of(&record.view()));
        let entry = StateUpdate::Dead(DeadJob { topic: topic_tag(self.topic().id()), ..job });
        let row = death.topic.row_of(place);
        // So far the verdict has kept the ID free, and that goes with the parked job.
        let freed = self.freeing(record).map(|update| (self.row, update));
        let updates = Vec::from_iter([(row, entry)].into_iter().chain(freed));
        let end = self.finish_with(jobs, &[record.offset()], Some(JobOutcome::Failed), &updates)?;
        jobs.progress.hold_for_end(record.offset(), end); // DEATH-2
        Ok(())
    }

    /// Blocks until the queue's state is durable, and lets the committed offset pass the deaths that have ended.
    pub(crate) fn sync_deaths(&self) -> Result<()> {
        let end = self.table.changelog().end();
        self.table.changelog().sync_to(end)?;
        self.note_synced(end);
        Ok(())
    }

    fn postpone_death(&self, jobs: &mut Jobs, death: &Death<'_>) {
        let now = self.clock.uptime();
        let offset = death.offset();
        // Workers without a dead-letter topic may have changed the rules during the write.
        let is_dead = jobs.rules.dead_letters().is_some() || self.read_row(|row| row.has_verdict(offset));
        let verdict = is_dead.then_some(death.letter.reason);
        let wait = Wait::failed(offset, verdict, death.letter.error.as_deref());
        jobs.parking.postpone_failed(offset, now);
        if self.park(jobs, &[wait], now).is_err() {
            match verdict {
                Some(_) => jobs.state.postpone_dead_letter(offset, now.saturating_add(DEAD_LETTER_RETRY)),
                None => jobs.state.release(offset, Reason::Retried),
            }
        }
    }
}
