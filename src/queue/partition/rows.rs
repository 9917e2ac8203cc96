//! Loads the parked jobs of one partition for delivery, from the topic or from the job store.

use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::intake::LOAD_RETRY;
use crate::queue::partition::loader::{Loaded, Loader};
use crate::queue::partition::parking::rank_of;
use crate::queue::partition::reader::DELETED;
use crate::queue::partition::schedule::{Due, Rank};
use crate::queue::partition::state::{Jobs, QueuePartition};
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::failure::Reason;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::job_store::assemble;
use crate::queue::store::parked::{ParkedJob, StoredCopy};
use crate::queue::store::state_record::StateUpdate;

/// The alert reason for parked jobs whose copies cannot be read.
const COPY_LOST: &str = "their copies in the queue's job store are corrupt or missing";

impl QueuePartition {
    /// Loads the ready parked jobs that are among the next `wanted` to be delivered, and have at least the priority
    /// `floor`. Stops once the jobs that come first exceed `bytes`.
    ///
    /// # Errors
    /// The first error from reading a record. That job is tried again later, and delays no others.
    pub(in crate::queue) fn load_parked(&self, wanted: usize, bytes: usize, floor: i8) -> Result<()> {
        if self.jobs.lock().parking.schedule.ready_len() == 0 {
            return Ok(());
        }
        let mut loader = self.loader.lock();
        let mut problem = self.give_up_deleted().err();
        let mut has_picked = false;
        loop {
            let picked = self.jobs.lock().pick_parked(wanted, bytes, floor);
            has_picked |= !picked.is_empty();
            let mut is_pending = false;
            let mut has_room = false;
            let mut loaded_bytes = 0;
            for (rank, bytes_left) in picked {
                let is_beyond = loaded_bytes > bytes_left;
                let copy = self.copy_of(rank.offset);
                let loaded = if is_pending || is_beyond {
                    Ok(Loaded::Pending)
                } else {
                    self.read_parked(&mut loader, rank.offset, copy)
                };
                let (mut jobs, now) = self.lock_and_tick();
                // A late ack or a purge may have finished the job meanwhile.
                if !jobs.parking.schedule.end_load(rank.offset) {
                    continue;
                }
                let Some(job) = self.read_row(|row| row.parked.get(rank.offset)) else { continue };
                if is_beyond {
                    jobs.parking.unload(&job);
                    continue;
                }
                let deliverable = |jobs: &Jobs| jobs.state.ready_len() - jobs.state.suspects().len();
                let before = deliverable(&jobs);
                let handled = loaded.and_then(|loaded| {
                    match loaded {
                        Loaded::Record(record) => {
                            loaded_bytes += record.size();
                            jobs.state.load(&job, rank, record.clone(), now, self.clock.now());
                            // A redrive has brought back a job that would run too early without its options.
                            jobs.fail_if_invalid(&record);
                        }
                        Loaded::Pending => {
                            is_pending = true;
                            jobs.parking.unload(&job);
                            jobs.parking.pause_loading(now);
                        }
                        // The record has moved, and was deleted at its old place during the read.
                        Loaded::Gone(_) if job.copy() != copy => jobs.parking.unload(&job),
                        Loaded::Gone(reason) => {
                            self.table.append(self.row, &[StateUpdate::Unparked(job.offset)])?;
                            jobs.forget(job.offset..job.offset + 1);
                            return Ok(reason.filter(|_| !job.has_lost_its_ack(jobs.progress.committed())));
                        }
                    }
                    Ok(None)
                });
                has_room |= deliverable(&jobs) == before;
                if handled.is_err() {
                    jobs.parking.schedule.add(rank, Due::Uptime(now.saturating_add(LOAD_RETRY)));
                }
                drop(jobs);
                match handled {
                    Ok(lost) => {
                        lost.into_iter().for_each(|reason| self.report_skip(job.offset..job.offset + 1, 1, reason))
                    }
                    Err(error) => problem = problem.or(Some(error)),
                }
            }
            // Jobs that could not be loaded, have no delivery left or are suspects have left room for others.
            if is_pending || !has_room || problem.is_some() {
                break;
            }
        }
        if self.jobs.lock().parking.first_uncopied().is_none() {
            loader.clear();
        }
        drop(loader);
        if has_picked {
            // Another consumer may have found nothing while the jobs were being loaded.
            self.changed.notify_all();
        }
        problem.map_or(Ok(()), Err)
    }

    /// Loads a parked job whose dead letter is due, as a failed job of the window. After a read error it stays parked.
    pub(in crate::queue) fn load_failed(&self) {
        let mut loader = self.loader.lock();
        let Some(offset) = self.jobs.lock().parking.due_failed(self.clock.uptime()) else { return };
        let copy = self.copy_of(offset);
        let loaded = self.read_parked(&mut loader, offset, copy);
        let (mut jobs, now) = self.lock_and_tick();
        let stored = self.read_row(|row| Some((row.parked.get(offset)?, row.failures.get(offset)?.clone())));
        let Some((job, failure)) = stored.filter(|_| jobs.parking.is_failed(offset)) else { return };
        match loaded {
            Ok(Loaded::Record(record)) => {
                jobs.parking.remove(&job);
                jobs.state.load(&job, rank_of(&job), record, now, self.clock.now());
                jobs.state.mark_failed(offset, failure.verdict.unwrap_or(Reason::Retried));
                jobs.state.set_error(offset, failure.error());
            }
            Ok(Loaded::Gone(reason))
                if job.copy() == copy && self.finish(&mut jobs, &[offset], Some(JobOutcome::Failed)).is_ok() =>
            {
                drop(jobs);
                reason.into_iter().for_each(|reason| self.report_skip(offset..offset + 1, 1, reason));
            }
            _ => jobs.parking.postpone_failed(offset, now),
        }
    }

    /// Reads the record at `offset`, from its copy if it is parked and has one. Waits for another node if necessary, and
    /// returns `None` if the record no longer exists.
    ///
    /// # Errors
    /// Any error from reading the record, or [`Error::Timeout`] while it is being repaired.
    pub(in crate::queue) fn wait_for_parked(&self, loader: &mut Loader, offset: Offset) -> Result<Option<JobRecord>> {
        loop {
            let copy = self.copy_of(offset);
            match self.read_parked(loader, offset, copy)? {
                Loaded::Record(record) => return Ok(Some(record)),
                // The record has moved during the read.
                Loaded::Gone(_) if self.copy_of(offset) != copy => {}
                Loaded::Gone(_) => return Ok(None),
                Loaded::Pending if loader.wait_for_remote(offset)? => {}
                Loaded::Pending => {
                    let (what, way_out) = ("reading a job", "its record is being repaired; try again");
                    return Err(Error::Timeout { what, after: Duration::ZERO, way_out });
                }
            }
        }
    }

    pub(in crate::queue) fn copy_of(&self, offset: Offset) -> Option<StoredCopy> {
        self.read_row(|row| row.parked.get(offset).and_then(ParkedJob::copy))
    }

    /// Reads the record of the parked job at `offset`, from its `copy` if it has one.
    pub(in crate::queue) fn read_parked(
        &self,
        loader: &mut Loader,
        offset: Offset,
        copy: Option<StoredCopy>,
    ) -> Result<Loaded> {
        let Some(copy) = copy else { return loader.read(offset) };
        let bytes = self.table.job_store().map_or(Ok(None), |store| store.read(copy.position))?;
        if let Some(record) = bytes.and_then(|bytes| assemble(bytes, offset)) {
            return Ok(Loaded::Record(record));
        }
        // The copy is lost, for example in a forced recovery, but the topic may still have the record.
        let log = self.log();
        match (log.start()..log.end()).contains(&offset).then(|| loader.read(offset)).transpose()? {
            Some(Loaded::Gone(_)) | None => Ok(Loaded::Gone(Some(COPY_LOST))),
            Some(loaded) => Ok(loaded),
        }
    }

    /// Gives up the parked jobs whose records were deleted before they were copied, all at once.
    pub(in crate::queue) fn give_up_deleted(&self) -> Result<()> {
        let deleted = self.jobs.lock().parking.uncopied_before(self.log().start());
        if deleted.is_empty() { Ok(()) } else { self.give_up(&deleted, Some(DELETED)) }
    }

    /// Finishes the parked jobs at `offsets`, which are sorted, because their records are gone. Raises an alert if there
    /// is a `reason`. Jobs that are loaded or have a copy stay.
    pub(in crate::queue) fn give_up(&self, offsets: &[Offset], reason: Option<&'static str>) -> Result<()> {
        let mut jobs = self.jobs.lock();
        let (gone, lost) = self.read_row(|row| {
            let gone = offsets.iter().filter(|offset| !jobs.state.contains(**offset));
            let gone =
                Vec::from_iter(gone.filter_map(|offset| row.parked.get(*offset).filter(|job| job.copy().is_none())));
            let lost = gone.iter().filter(|job| !job.has_lost_its_ack(jobs.progress.committed())).count();
            (Vec::from_iter(gone.iter().map(|job| job.offset)), lost)
        });
        self.finish(&mut jobs, &gone, None)?;
        drop(jobs);
        if let (Some(first), Some(last), Some(reason)) = (gone.first(), gone.last(), reason) {
            self.report_skip(*first..last + 1, lost as u64, reason);
        }
        Ok(())
    }
}

impl Jobs {
    /// Fails the window's job of `record` if it has an invalid option, unless it is the value of a channel.
    pub(super) fn fail_if_invalid(&mut self, record: &JobRecord) {
        if let Err(invalid) = JobHeaders::parse(&record.view())
            && !self.rules.is_channel()
        {
            self.state.mark_failed(record.offset(), Reason::InvalidHeader);
            self.state.set_error(record.offset(), Some(&invalid));
        }
    }

    /// Removes the jobs from the schedule that are among the next `wanted` to be delivered. Each comes with what the window's jobs
    /// before it leave of `bytes`.
    fn pick_parked(&mut self, wanted: usize, mut bytes: usize, floor: i8) -> Vec<(Rank, usize)> {
        let wanted = wanted.min(self.deliverable());
        let Self { state, parking, .. } = self;
        let ready = state.ready().map(|job| job.rank).filter(|rank| !state.suspects().contains(&rank.offset));
        let mut ready = ready.peekable();
        let mut picked = Vec::new();
        for _ in 0..wanted {
            let Some(first) = parking.schedule.first_ready().filter(|rank| rank.priority() >= floor) else { break };
            match ready.next_if(|rank| *rank < first).and_then(|rank| state.job(rank.offset)) {
                Some((record, _)) if record.size() > bytes => break,
                Some((record, _)) => bytes -= record.size(),
                None => picked.extend(parking.schedule.begin_load().map(|rank| (rank, bytes))),
            }
        }
        picked
    }
}
