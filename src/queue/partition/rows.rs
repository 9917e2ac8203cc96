//! Loads the parked jobs of one partition for delivery, from the topic or from the job store.

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::partition::intake::LOAD_RETRY;
use crate::queue::partition::loader::{Loaded, Loader};
use crate::queue::partition::reader::DELETED;
use crate::queue::partition::schedule::{Due, Rank};
use crate::queue::partition::state::{Jobs, QueuePartition};
use crate::queue::store::job_store::assemble;
use crate::queue::store::parked::{ParkedJob, StoredCopy};
use crate::queue::store::state_record::StateUpdate;

/// The alert reason for parked jobs whose copies cannot be read.
const COPY_LOST: &str = "their copies in the queue's job store are corrupt or missing";

part! {
    /// Reads the records of a partition's parked jobs.
    Rows, rows
}

impl Rows<'_> {
    /// Loads the ready parked jobs that are among the next `wanted` to be delivered, and have at least the priority
    /// `floor`.
    ///
    /// # Errors
    /// The first error from reading a record. That job is tried again later, and delays no others.
    pub(in crate::queue) fn load_parked(&self, wanted: usize, floor: i8) -> Result<()> {
        if self.jobs.lock().parking.schedule.ready_len() == 0 {
            return Ok(());
        }
        let mut loader = self.loader.lock();
        let (mut problem, mut has_picked) = (self.give_up_deleted().err(), false);
        loop {
            let picked = self.jobs.lock().pick_parked(wanted, floor);
            has_picked |= !picked.is_empty();
            let (mut is_pending, mut has_room) = (false, false);
            for rank in picked {
                let copy = self.copy_of(rank.offset);
                let loaded =
                    if is_pending { Ok(Loaded::Pending) } else { self.read_parked(&mut loader, rank.offset, copy) };
                let (mut jobs, now) = self.lock_and_tick();
                jobs.parking.schedule.end_load(rank.offset);
                // A late ack or a purge may have finished the job meanwhile.
                let Some(job) = self.read_row(|row| row.parked.get(rank.offset).copied()) else { continue };
                let deliverable = |jobs: &Jobs| jobs.state.ready_len() - jobs.state.suspects().len();
                let before = deliverable(&jobs);
                let handled = loaded.and_then(|loaded| {
                    match loaded {
                        Loaded::Record(record) => jobs.state.load(&job, record),
                        Loaded::Pending => {
                            is_pending = true;
                            jobs.parking.unload(&job);
                            jobs.parking.pause_loading(now);
                        }
                        // The record has moved, and was deleted at its old place during the read.
                        Loaded::Gone(_) if job.copy() != copy => jobs.parking.unload(&job),
                        Loaded::Gone(reason) => {
                            self.table.append(self.row, &[StateUpdate::Unparked(job.offset)])?;
                            jobs.forget(job.offset);
                            return Ok(reason.filter(|_| !job.has_lost_its_ack(jobs.committed)));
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
        Ok(bytes.and_then(|bytes| assemble(bytes, offset)).map_or(Loaded::Gone(Some(COPY_LOST)), Loaded::Record))
    }

    /// Gives up the parked jobs whose records were deleted before they were copied, all at once.
    pub(in crate::queue) fn give_up_deleted(&self) -> Result<()> {
        let deleted = self.jobs.lock().parking.uncopied_before(self.partition().log().start());
        if deleted.is_empty() { Ok(()) } else { self.give_up(&deleted, Some(DELETED)) }
    }

    /// Finishes the parked jobs at `offsets`, which are sorted, because their records are gone. Raises an alert if there
    /// is a `reason`. Jobs that are loaded or have a copy stay.
    pub(in crate::queue) fn give_up(&self, offsets: &[Offset], reason: Option<&'static str>) -> Result<()> {
        let mut jobs = self.jobs.lock();
        let (gone, lost) = self.read_row(|row| {
            let gone = offsets.iter().filter(|offset| jobs.state.job(**offset).is_none());
            let gone =
                Vec::from_iter(gone.filter_map(|offset| row.parked.get(*offset).filter(|job| job.copy().is_none())));
            let lost = gone.iter().filter(|job| !job.has_lost_its_ack(jobs.committed)).count();
            (Vec::from_iter(gone.iter().map(|job| job.offset)), lost)
        });
        self.finish(&mut jobs, &gone)?;
        drop(jobs);
        if let (Some(first), Some(last), Some(reason)) = (gone.first(), gone.last(), reason) {
            self.report_skip(*first..last + 1, lost as u64, reason);
        }
        Ok(())
    }
}

impl Jobs {
    /// Removes the jobs from the schedule that are among the next `wanted` to be delivered.
    fn pick_parked(&mut self, wanted: usize, floor: i8) -> Vec<Rank> {
        let (wanted, Self { state, parking, .. }) = (wanted.min(self.deliverable()), self);
        let ready = state.ready().map(|(rank, _)| rank).filter(|rank| !state.suspects().contains(&rank.offset));
        let (mut ready, mut picked) = (ready.peekable(), Vec::new());
        for _ in 0..wanted {
            let Some(first) = parking.schedule.first_ready().filter(|rank| rank.priority() >= floor) else { break };
            if ready.next_if(|rank| *rank < first).is_none() {
                picked.extend(parking.schedule.begin_load());
            }
        }
        picked
    }
}
