//! Finds, cancels, reschedules and brings back single jobs of one partition.
//!
//! Each operation holds the `loader` lock, so that no parked job is on its way into the window meanwhile.

use std::sync::Arc;
use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::queue::job_info::{JobAction, JobInfo, JobState};
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::dead_letter::{LetterId, is_same_job, removing};
use crate::queue::partition::loader::Loader;
use crate::queue::partition::parking::rank_of;
use crate::queue::partition::reader::{Read, Reader};
use crate::queue::partition::run::Phase;
use crate::queue::partition::state::{Jobs, QueuePartition, Taken};
use crate::queue::store::dead_jobs::topic_tag;
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::failure::{Failure, Reason};
use crate::queue::store::job_ids::Claim;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::{ParkedJob, RetryDelay, StoredCopy};
use crate::queue::store::state_record::StateUpdate;
use crate::queue::store::stored_state::RowId;
use crate::ring::stop::StopHandle;

/// The setting that an error about a job's ID names.
pub(crate) const JOB_ID: &str = "job ID";

/// A dead job that returns to the queue at its own offset.
pub(crate) struct Returning<'a> {
    /// The job as it was sent.
    pub(crate) record: &'a JobRecord,
    /// The durable copy of that record.
    pub(crate) copy: StoredCopy,
    pub(crate) due: Timestamp,
    pub(crate) letter: LetterId,
}

/// The reason why a dead job cannot return at its own offset.
#[derive(Debug)]
pub(crate) enum Obstacle {
    /// Another job has the offset. It can be sent as a new record.
    Offset,
    /// The job has run again after a reset, and has ended. Only its letter is left to remove.
    Ended,
    /// Another job has its ID. It stays dead.
    Id,
    /// The queue's state is at its limit. The job stays dead.
    Room,
    /// A partition that may have a newer job with its ID cannot be read. The job stays dead.
    Unreadable(Error),
}

impl QueuePartition {
    /// Applies `action` to the unfinished job at `offset`, without an fsync, and describes the result. Returns `None` if
    /// there is no such job. `rivals` are the claims to its ID that are not stored yet.
    ///
    /// # Errors
    /// Any error from reading the job's record or appending to the state topic.
    pub(crate) fn apply_action(&self, offset: Offset, action: JobAction, rivals: &[Claim]) -> Result<Option<JobInfo>> {
        let mut loader = self.loader.lock();
        let Some(record) = self.read_job(&mut loader, offset)? else { return Ok(None) };
        let (mut jobs, now) = self.lock_and_tick();
        let Some(job) = self.describe_job(&jobs, &record, now) else { return Ok(None) };
        let wall = self.clock.now();
        let mut deliveries = job.deliveries.unwrap_or(0);
        let mut updates = Vec::new();
        let due = match (action, job.state) {
            (JobAction::Cancel, _) => {
                let signal = jobs.state.cancellation(offset);
                let member = jobs.state.holder(offset);
                let freed = self.freeing(&record).map(|update| (self.row, update));
                self.finish_with(&mut jobs, &[offset], Some(JobOutcome::Cancelled), freed.as_slice())?;
                if let Some(member) = member {
                    jobs.overruled.add_for(member, offset);
                }
                drop((jobs, loader));
                signal.inspect(|signal| signal.stop());
                return Ok(Some(JobInfo { state: JobState::Cancelled, was_changed: true, due: None, ..job }));
            }
            (JobAction::RunNow, JobState::Waiting) => wall,
            (JobAction::RunAt(time), JobState::Ready | JobState::Waiting) => time.max(wall),
            (JobAction::Redrive, JobState::Dead) => {
                let claim = self.reclaim(&record);
                if claim.is_some_and(|claim| self.is_id_taken(&claim, rivals)) {
                    return Err(id_is_taken(&job));
                }
                updates.push(StateUpdate::Failed(offset, Failure::default()));
                updates.extend(claim.map(StateUpdate::Named));
                deliveries = 0;
                due_after_redrive(&record, job.reason.as_deref(), wall)
            }
            _ => return Ok(Some(job)),
        };
        if matches!(action, JobAction::RunAt(time) if time > wall) {
            updates.extend(self.prolonged(&record, due, rivals).map(StateUpdate::Named));
        }
        let mut row = ParkedJob::new(offset, job.priority.unwrap_or(0), RetryDelay::until(due));
        row.deliveries = deliveries;
        // A receiver that waits for this value has to look again.
        let signal = jobs.state.runs_at(offset..offset + 1).find_map(|(_, run)| run.lease_signal());
        self.repark(&mut jobs, vec![row], updates, &[], now)?;
        let job = self.describe_job(&jobs, &record, now).map(|job| JobInfo { was_changed: true, ..job });
        drop((jobs, loader));
        signal.inspect(|signal| signal.stop());
        Ok(job)
    }

    /// Finishes the job at `offset` as a success, without an fsync, unless it has ended or died. Returns whether it did.
    ///
    /// # Errors
    /// As [`apply_action`](Self::apply_action).
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn ack_moved(&self, offset: Offset, checksum: Option<u32>) -> Result<bool> {
        let mut loader = self.loader.lock();
        let Some(record) = self.read_checked(&mut loader, offset, checksum)? else { return Ok(false) };
        let (mut jobs, now) = self.lock_and_tick();
        self.check_not_abandoned(&jobs)?;
        let Some(job) = self.describe_job(&jobs, &record, now).filter(|job| job.state != JobState::Dead) else {
            return Ok(false);
        };
        let signal = jobs.state.cancellation(offset);
        let member = jobs.state.holder(offset);
        let has_worker = job.state == JobState::Running && !jobs.state.is_reserved(offset);
        self.finish(&mut jobs, &[offset], Some(JobOutcome::Succeeded))?;
        match member {
            Some(member) => jobs.overruled.add_for(member, offset),
            None if has_worker => jobs.overruled.add_for_worker(offset),
            None => {}
        }
        drop((jobs, loader));
        signal.inspect(|signal| signal.stop());
        Ok(true)
    }

    /// Continues the delivery with the number `delivery` of the job at `offset`, for the time `lock`. Returns `None` if the job has
    /// ended, or has been delivered again.
    ///
    /// # Errors
    /// As [`apply_action`](Self::apply_action).
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn hold_again(
        &self,
        offset: Offset,
        checksum: Option<u32>,
        delivery: u32,
        lock: Duration,
        signal: &StopHandle,
    ) -> Result<Option<Taken>> {
        let mut loader = self.loader.lock();
        let Some(mut record) = self.read_checked(&mut loader, offset, checksum)? else { return Ok(None) };
        let (mut jobs, now) = self.lock_and_tick();
        self.check_not_abandoned(&jobs)?;
        let Some(job) = self.describe_job(&jobs, &record, now) else { return Ok(None) };
        let is_free = matches!(job.state, JobState::Ready | JobState::Waiting) || jobs.state.is_reserved(offset);
        if !is_free || job.deliveries > Some(delivery) || delivery == 0 {
            return Ok(None);
        }
        let due = RetryDelay::new(record.timestamp().min(self.clock.now()), Duration::ZERO);
        let row = ParkedJob::new(offset, job.priority.unwrap_or(0), due).delivered(delivery);
        self.repark(&mut jobs, vec![row], Vec::new(), &[], now)?;
        jobs.parking.remove(&row);
        record.detach();
        jobs.state.load_taken(&row, rank_of(&row), record.clone(), now..now.saturating_add(lock), signal.clone());
        let is_last = delivery >= jobs.state.deliveries_max();
        Ok(Some(Taken {
            record,
            count: 1,
            run: None,
            delivery,
            since: now,
            is_last,
            is_lease: false,
            cancellation: Some(signal.clone()),
        }))
    }

    /// Does a [`read_job`](Self::read_job) that finds only a record with this `checksum`, if there is one.
    fn read_checked(&self, loader: &mut Loader, offset: Offset, checksum: Option<u32>) -> Result<Option<JobRecord>> {
        Ok(self
            .read_job(loader, offset)?
            .filter(|record| checksum.is_none_or(|checksum| checksum == record.checksum())))
    }

    /// Reads the record of the job at `offset`, unless the job is known to be finished.
    fn read_job(&self, loader: &mut Loader, offset: Offset) -> Result<Option<JobRecord>> {
        let jobs = self.jobs.lock();
        if let Some((record, _)) = jobs.state.job(offset) {
            return Ok(Some(record));
        }
        let is_parked = self.read_row(|row| row.parked.get(offset).is_some());
        let is_unread = offset >= jobs.state.next() && !jobs.state.is_done(offset);
        drop(jobs);
        if is_parked {
            return self.wait_for_parked(loader, offset);
        }
        let mut found = None;
        if is_unread && offset < self.log().durable_end() {
            self.read_log(offset, offset + 1, |record| found = Some(record))?;
        }
        Ok(found)
    }

    /// Visits the committed records from `start` up to `end`.
    pub(in crate::queue) fn read_log(
        &self,
        start: Offset,
        end: Offset,
        mut visit: impl FnMut(JobRecord),
    ) -> Result<()> {
        let mut reader = Reader::new(self.topic().context(), Arc::clone(self.source()), start).uncounted();
        while reader.position() < end {
            let before = reader.position();
            let Read { records, position } = reader.read(usize::try_from(end - before).unwrap_or(usize::MAX))?;
            records.into_iter().filter(|record| record.offset() < end).for_each(&mut visit);
            if position == before && !reader.wait_for_remote(end)? {
                break;
            }
        }
        Ok(())
    }

    /// Describes the job of `record` at the uptime `now`, or returns `None` if it is finished.
    fn describe_job(&self, jobs: &Jobs, record: &JobRecord, now: Duration) -> Option<JobInfo> {
        let offset = record.offset();
        let wall = self.clock.now();
        let (row, failure, tried) = self.read_row(|row| {
            let failure = row.failures.get(offset).cloned().unwrap_or_default();
            (row.parked.get(offset), failure, row.saved.attempts(offset))
        });
        let at_uptime = |due: Duration| RetryDelay::new(wall, due.saturating_sub(now)).not_before;
        let waiting = |due: Option<Timestamp>| (due.map_or(JobState::Ready, |_| JobState::Waiting), due, None);
        let (state, due, reason) = match (jobs.state.phase_of(offset), row) {
            (Some(Phase::Ready), _) => waiting(None),
            (Some(Phase::Delayed { due }), _) => waiting(Some(at_uptime(due))),
            (Some(Phase::Taken { .. }), _) => (JobState::Running, None, None),
            (Some(Phase::Failed { reason, .. } | Phase::DeadLettering { reason, .. }), _) => {
                (JobState::Dead, None, Some(reason))
            }
            (None, Some(_)) if jobs.parking.is_failed(offset) => (JobState::Dead, None, failure.verdict),
            (None, Some(row)) => {
                let schedule = &jobs.parking.schedule;
                // The delay of a dropped job is not stored.
                let unstored = schedule.retry_at(offset).filter(|_| !row.is_waiting(wall)).map(at_uptime);
                waiting(schedule.is_waiting(rank_of(&row)).then(|| unstored.unwrap_or(row.wait.not_before)))
            }
            (None, None) if offset < jobs.state.next() || jobs.state.is_done(offset) => return None,
            (None, None) => {
                let scheduled = || JobHeaders::parse(&record.view()).ok()?.due.filter(|_| !jobs.rules.is_channel());
                let retry = tried.and_then(|tried| tried.retry_delay).map(|delay| delay.not_before);
                waiting(retry.or_else(scheduled).filter(|due| *due > wall))
            }
        };
        let in_window = jobs.state.deliveries(offset);
        let deliveries = in_window.or(row.map(|row| row.deliveries)).or(tried.map(|tried| tried.deliveries));
        let name = self.name();
        Some(JobInfo {
            deliveries: deliveries.or(Some(0)),
            due,
            error: jobs.state.error(offset).or(failure.error()).map(Into::into),
            reason: reason.map(|reason| reason.as_str().into()),
            ..JobInfo::new(state, name.topic.as_str(), name.partition, offset).with_record(&record.view())
        })
    }

    /// Returns the ID of a job with the window that follows its new due time, unless the stored one lasts longer, or
    /// a later job has the ID.
    fn prolonged(&self, record: &JobRecord, due: Timestamp, rivals: &[Claim]) -> Option<Claim> {
        let mut claim = self.claim_of(record)?;
        let first_due = JobHeaders::parse(&record.view()).ok()?.due;
        let window = claim.id.until.0.saturating_sub(first_due.unwrap_or(claim.id.sent).max(claim.id.sent).0);
        claim.id.until = Timestamp(due.0.saturating_add(window));
        (window > 0 && self.stored_until(&claim)? < claim.id.until && !self.is_duplicate(&claim, rivals))
            .then_some(claim)
    }

    /// Returns the end of the stored window of a job's ID.
    fn stored_until(&self, claim: &Claim) -> Option<Timestamp> {
        let is_own =
            |(partition, stored): &(_, Claim)| *partition == self.name().partition && stored.is_of_same_record(claim);
        self.table.read(|state| Some(state.ids(self.row).with_hash(claim.id.hash).find(is_own)?.1.id.until))
    }

    /// Returns the ID with which a dead job returns.
    fn reclaim(&self, record: &JobRecord) -> Option<Claim> {
        let mut claim = self.claim_of(record)?;
        claim.id.until = self.stored_until(&claim).unwrap_or(claim.id.until).max(claim.id.until);
        Some(claim)
    }

    /// Returns whether the dead job `record` is from this topic, and not from an earlier one of its name. That is unknown if its
    /// `letter` has an entry without a topic, and the topic has deleted the record.
    ///
    /// # Errors
    /// Any error from reading the topic.
    pub(crate) fn is_own_job(
        &self,
        loader: &mut Loader,
        (row, letter): LetterId,
        record: &JobRecord,
    ) -> Result<Option<bool>> {
        if record.offset() >= self.log().durable_end() {
            return Ok(Some(false));
        }
        match self.table.read(|state| state.at(row).dead.get(letter)).filter(|job| job.topic != 0) {
            Some(job) => Ok(Some(job.topic == topic_tag(self.topic().id()))),
            None => Ok(self.wait_for_parked(loader, record.offset())?.map(|other| is_same_job(record, &other))),
        }
    }

    /// Returns whether the job at `offset` has ended without dying. It can still have a letter from before a reset.
    pub(crate) fn has_ended_otherwise(&self, offset: Offset) -> bool {
        self.read_row(|row| row.endings.outcome(offset)).is_some_and(|outcome| outcome != JobOutcome::Failed)
    }

    /// Returns the updates that free the ID of the dead job `record`, and record that it is cancelled.
    pub(crate) fn cancelling(&self, letter: LetterId, record: &JobRecord) -> Vec<(RowId, StateUpdate)> {
        let offset = record.offset();
        let is_own = self.is_own_job(&mut Loader::new(self.topic().context(), self.source()), letter, record);
        let is_dead = !self.has_ended_otherwise(offset) && !self.read_row(|row| row.is_unfinished(offset));
        let ending = (is_dead && matches!(is_own, Ok(Some(true)))).then(|| self.ending(JobOutcome::Cancelled));
        let ended = ending.map(|ending| StateUpdate::Ended(offset..offset + 1, ending));
        let former = ending.and(self.claim_of(record)).map(StateUpdate::FormerId);
        [ended, self.freeing(record), former].into_iter().flatten().map(|update| (self.row, update)).collect()
    }

    /// Returns the update that frees the ID of a job, unless that is not stored.
    pub(crate) fn freeing(&self, record: &JobRecord) -> Option<StateUpdate> {
        self.claim_of(record).filter(|claim| self.stored_until(claim).is_some()).map(|it| StateUpdate::Unclaimed(it.id))
    }

    /// Returns whether the ID of a job that has been accepted or refused earlier now belongs to another job, which may be
    /// one of `others`.
    fn is_duplicate(&self, claim: &Claim, others: &[Claim]) -> bool {
        others.iter().any(|other| other.excludes(claim))
            || self.table.read(|state| state.is_duplicate_of_other(self.row, claim))
    }

    /// Returns whether another job has the ID of a dead one. The dead job's own window may have ended long before its correction
    /// was sent.
    fn is_id_taken(&self, claim: &Claim, others: &[Claim]) -> bool {
        let now = self.clock.now();
        self.is_duplicate(claim, others)
            || others.iter().any(|other| other.id.hash == claim.id.hash && other.id.is_unique_at(now))
            || self.table.read(|state| state.is_held_by_other(self.row, claim, now))
    }

    /// Stores `rows` and then `updates`, and schedules the jobs in place of whatever they were. A row without a copy keeps
    /// the one that is stored. The same append ends the entries of `letters`.
    fn repark(
        &self,
        jobs: &mut Jobs,
        mut rows: Vec<ParkedJob>,
        updates: Vec<StateUpdate>,
        letters: &[LetterId],
        now: Duration,
    ) -> Result<()> {
        let scheduled = self.scheduled(jobs, &Vec::from_iter(rows.iter().map(|row| row.offset)));
        // Only the table's lock keeps a copy from being written or moved meanwhile.
        self.table.update_rows(|state| {
            for row in rows.iter_mut().filter(|row| row.copy().is_none()) {
                let copy = state.at(self.row).parked.get(row.offset).and_then(ParkedJob::copy);
                *row = copy.map_or(*row, |copy| row.with_copy(copy));
            }
            let own = rows.iter().copied().map(StateUpdate::Parked).chain(updates);
            own.map(|update| (self.row, update)).chain(removing(state, letters)).collect()
        })?;
        scheduled.iter().for_each(|old| jobs.parking.remove(old));
        let wall = self.clock.now();
        for row in &rows {
            jobs.state.leave_for_row(row);
            jobs.parking.add(row, row.copy().is_none(), row.left(wall), now);
        }
        Ok(())
    }

    /// Returns whether another job, which may be one of `rivals`, has the ID of the dead job `record`.
    pub(crate) fn has_rival(&self, record: &JobRecord, rivals: &[Claim]) -> bool {
        self.reclaim(record).is_some_and(|claim| self.is_id_taken(&claim, rivals))
    }

    /// Returns how many entries the queue's state gains if the dead job `record` returns.
    pub(crate) fn entries_for(&self, record: &JobRecord) -> usize {
        1 + usize::from(self.claim_of(record).is_some_and(|claim| self.stored_until(&claim).is_none()))
    }

    /// Parks dead jobs again without any delivery, and without an fsync. A job that is running already is left alone.
    /// Returns the indexes of the jobs that cannot return, each with the reason.
    ///
    /// # Errors
    /// Any error from appending to the state topic.
    pub(crate) fn take_back(&self, returning: &[Returning<'_>]) -> Result<Vec<(usize, Obstacle)>> {
        let _no_load = self.loader.lock();
        let (mut jobs, now) = self.lock_and_tick();
        let mut rows = Vec::new();
        let mut updates = Vec::new();
        let mut claims = Vec::new();
        let mut refused = Vec::new();
        for (index, Returning { record, copy, due, .. }) in returning.iter().enumerate() {
            let offset = record.offset();
            let claim = self.reclaim(record);
            let earlier = returning[..index].iter().find(|other| other.record.offset() == offset);
            match (jobs.state.phase_of(offset), earlier) {
                // A job that has died before the migration can have two letters.
                (_, Some(earlier)) if is_same_job(earlier.record, record) => {}
                (_, Some(_)) => refused.push((index, Obstacle::Offset)),
                (Some(Phase::Taken { .. }), _) => {}
                _ if claim.is_some_and(|claim| self.is_id_taken(&claim, &claims)) => {
                    refused.push((index, Obstacle::Id))
                }
                _ => {
                    let priority = JobHeaders::parse(&record.view()).map_or(0, |options| options.priority);
                    rows.push(ParkedJob::new(offset, priority, RetryDelay::until(*due)).with_copy(*copy));
                    let has_failure = self.read_row(|row| row.failures.get(offset).is_some());
                    updates.extend(has_failure.then(|| StateUpdate::Failed(offset, Failure::default())));
                    claims.extend(claim);
                }
            }
        }
        updates.extend(claims.into_iter().map(StateUpdate::Named));
        let offsets = Vec::from_iter(rows.iter().map(|row| row.offset));
        let returned = returning.iter().enumerate().filter(|(index, _)| refused.iter().all(|(at, _)| at != index));
        let letters = Vec::from_iter(returned.map(|(_, job)| job.letter));
        self.repark(&mut jobs, rows, updates, &letters, now)?;
        // If a crash loses an entry, the job is still a dead letter.
        offsets.into_iter().for_each(|offset| jobs.parking.release_record(offset));
        Ok(refused)
    }
}

/// Returns the error for redriving a `job` whose ID another one has.
pub(crate) fn id_is_taken(job: &JobInfo) -> Error {
    let value = job.id.as_deref().unwrap_or_default().escape_ascii().to_string();
    let limit = "another job has this ID, so the job stays dead; redrive it once the ID is free, or cancel it".into();
    Error::InvalidConfig { setting: JOB_ID, value, limit }
}

/// Returns the time at which a job that has died for `reason` is due again, if it is redriven at `now`.
pub(crate) fn due_after_redrive(record: &JobRecord, reason: Option<&str>, now: Timestamp) -> Timestamp {
    // Such a job has never waited.
    let is_refused = reason == Some(Reason::StateLimit.as_str());
    let scheduled = JobHeaders::parse(&record.view()).ok().and_then(|options| options.due);
    scheduled.filter(|_| is_refused).map_or(now, |due| due.max(now))
}
