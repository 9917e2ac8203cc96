//! Counts the jobs of one partition, and finds the oldest.

use std::ops::Range;

use crate::common::config::Visibility;
use crate::common::error::Result;
use crate::common::types::{Offset, Timestamp};
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::queue::job_info::JobState;
use crate::queue::partition::loader::Loaded;
use crate::queue::partition::run::Holder;
use crate::queue::partition::state::{Jobs, QueuePartition};
use crate::queue::partition::state_machine::Count;
use crate::queue::store::job_store::CHUNK_BYTES;
use crate::queue::store::stored_state::Row;

impl QueuePartition {
    /// Returns the counts of ready, taken, delayed and failed jobs, and the number of records that have not been read
    /// from the log and are not known to be parked or finished.
    pub(crate) fn count_jobs(&self) -> (Count, u64) {
        let (jobs, _) = self.lock_and_tick();
        let mut count = jobs.state.count();
        let first = jobs.state.first_unfinished();
        let next = jobs.state.next();
        count.ready += (jobs.parking.schedule.ready_len() + jobs.parking.schedule.loading_len()) as u64;
        count.delayed += jobs.parking.schedule.waiting_len() as u64;
        if !jobs.parking.lacks_letter_topic {
            count.failed += jobs.parking.failed().len();
        }
        let log = self.log();
        let unread = next.max(log.start())..log.visible_end(Visibility::APPENDED);
        let undone = unread.start.max(jobs.state.unread_base())..unread.end;
        let (passed, ahead) = self.read_row(|row| (row.parked.count_in(&(first..next)), row.parked.count_in(&undone)));
        count.done_beyond = count.done_beyond.saturating_sub(passed);
        let known = unread.end.saturating_sub(unread.start) - jobs.state.undone_in(&unread) + ahead;
        drop(jobs);
        (count, self.committed_from(next).saturating_sub(known))
    }

    /// Returns the number of unfinished jobs without reading the log, so transaction markers count too.
    pub(crate) fn stored_unfinished(&self) -> u64 {
        let offsets = self.jobs.lock().state.first_unfinished()..self.log().end();
        self.read_row(|row| row.unparked_in(&offsets) + row.parked.len() as u64)
    }

    /// Returns the size of the log from the first record that the queue needs, or from `kept` if that is earlier. The copies of
    /// earlier jobs count too.
    pub(crate) fn backlog_bytes(&self, kept: Offset) -> Result<u64> {
        self.topic().check_open()?;
        let first = self.lock_and_tick().0.first_needed().min(kept).max(self.log().start());
        Ok(self.log().stored_bytes_from(first) + self.read_row(|row| row.chunks) * CHUNK_BYTES as u64)
    }

    /// Returns the size of the log from the first record that the queue needs, unless another node stores it.
    pub(crate) fn local_backlog_bytes(&self) -> Option<u64> {
        self.log().remote().is_none().then(|| self.backlog_bytes(Offset::MAX).ok())?
    }

    /// Returns the offsets of the jobs that are held, each with the share group member that holds it.
    pub(crate) fn running_jobs(&self) -> Vec<(Range<Offset>, Option<Holder>)> {
        self.lock_and_tick().0.state.taken().map(|run| (run.offsets(), run.holder)).collect()
    }

    /// Returns the leased jobs with their numbers of deliveries, which are not always stored.
    pub(crate) fn leased_deliveries(&self) -> Vec<(Range<Offset>, u32)> {
        let jobs = self.jobs.lock();
        let leased = jobs.state.runs_at(0..Offset::MAX).filter(|(_, run)| run.is_lease && run.deliveries > 0);
        leased.map(|(offsets, run)| (offsets, run.deliveries)).collect()
    }

    /// Returns the offsets of the jobs that wait although their stored state does not say so: those that a worker has
    /// dropped, for example.
    pub(crate) fn backing_off(&self) -> Vec<Range<Offset>> {
        let (jobs, _) = self.lock_and_tick();
        let now = self.clock.now();
        let mut offsets = Vec::from_iter(jobs.state.delayed().map(|(run, _)| run.offsets()));
        self.read_row(|row| {
            let is_stored = |offset: &Offset| row.parked.get(*offset).is_some_and(|job| job.is_waiting(now));
            let unstored = jobs.parking.schedule.retries().filter(|offset| !is_stored(offset));
            offsets.extend(unstored.map(|offset| offset..offset + 1));
        });
        offsets
    }

    /// Counts the records from `offset` on that a `read_committed` reader would see. This may read the log, so do not
    /// call it while holding the `jobs` lock.
    fn committed_from(&self, offset: Offset) -> u64 {
        let log = self.log();
        let offsets = offset.max(log.start())..log.visible_end(Visibility::APPENDED);
        self.source().transactions().lag(log, offsets, Counted::Committed)
    }

    /// Returns the time since which the oldest unfinished job has been due: its record's timestamp, or the time that it
    /// was scheduled for. Of the parked jobs, it looks at the first one, the next ready one and the next retry.
    ///
    /// # Errors
    /// Any error from reading the log.
    pub(crate) fn oldest_job_time(&self) -> Result<Option<Timestamp>> {
        let (in_window, next, parked) = {
            let jobs = self.jobs.lock();
            let schedule = &jobs.parking.schedule;
            let others = [schedule.first_ready().map(|rank| rank.offset), schedule.first_retry()];
            let look = |row: &Row| {
                let mut ahead = row.parked.iter_from(jobs.state.next()).peekable();
                let is_unread = |offset: &Offset| {
                    ahead.next_if(|job| job.offset == *offset).is_none() && !jobs.state.is_done(*offset)
                };
                let next = (jobs.state.next()..).find(is_unread);
                let others = others.into_iter().flatten().filter_map(|offset| row.parked.get(offset));
                let is_ended = |offset| jobs.parking.lacks_letter_topic && jobs.parking.is_failed(offset);
                let first = row.parked.iter().find(|job| !is_ended(job.offset));
                (next, Vec::from_iter(first.into_iter().chain(others)))
            };
            let (next, parked) = self.read_row(look);
            (jobs.state.oldest(), next, parked)
        };
        let log = self.log();
        let mut times = Vec::from_iter(in_window);
        for job in parked {
            // Metrics must not wait for another node.
            let loader = self.loader.try_lock().filter(|_| log.remote().is_none() || job.copy().is_some());
            let sent =
                match loader.map(|mut loader| self.read_parked(&mut loader, job.offset, job.copy())).transpose()? {
                    Some(Loaded::Record(record)) => record.timestamp(),
                    _ => job.wait.not_before,
                };
            times.push(if job.wait.follows_wall_clock() { job.wait.not_before.max(sent) } else { sent });
        }
        if let Some(next) =
            next.filter(|next| in_window.is_none() && log.remote().is_none() && self.committed_from(*next) > 0)
        {
            let next = self.source().transactions().next_readable(log, next.max(log.start()), LAG_SCAN_BYTES);
            times.extend(log.time_of_next(next, log.visible_end(Visibility::APPENDED))?);
        }
        Ok(times.into_iter().min())
    }
}

impl Jobs {
    /// Returns the sorted offsets of the jobs before `end` that are in `state`, except for the unread ones.
    pub(super) fn in_state(&self, state: JobState, end: Offset) -> Vec<Offset> {
        let window = &self.state;
        let schedule = &self.parking.schedule;
        let mut offsets = match state {
            JobState::Ready => Vec::from_iter(window.ready().map(|job| job.rank.offset).chain(schedule.ready())),
            JobState::Waiting => {
                Vec::from_iter(window.delayed().flat_map(|(run, _)| run.offsets()).chain(schedule.waiting()))
            }
            JobState::Dead => self.dead(),
            JobState::Running | JobState::Finished | JobState::Cancelled => Vec::new(),
        };
        offsets.retain(|offset| *offset < end);
        offsets.sort_unstable();
        offsets
    }
}
