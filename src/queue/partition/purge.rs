//! Finishes the ready, waiting or failed jobs of one partition without running them, and frees their IDs.

use std::ops::Range;
use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::queue::job_info::JobState;
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::loader::Loader;
use crate::queue::partition::reader::{Reach, Read, Reader};
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::job_ids::JobId;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::state_record::{StateUpdate, UPDATES_PER_RECORD};

/// The number of jobs that one append finishes. With their IDs they fit into one record, which a crash keeps or loses as a
/// whole.
const JOBS_PER_APPEND: usize = UPDATES_PER_RECORD / 2;

impl QueuePartition {
    /// Finishes the jobs in `state` without running them, among those before `end`. Running jobs are
    /// never purged. Returns their number, and the offset up to which to fsync the queue's state topic.
    ///
    /// # Errors
    /// Any error from reading the log or appending to the state topic. Some jobs may have been purged.
    pub(in crate::queue) fn purge(&self, state: JobState, end: Offset) -> Result<(u64, Offset)> {
        let mut count = 0;
        let mut synced = 0;
        loop {
            let scanned = self.jobs.lock().scanned;
            let mut offsets = self.lock_and_tick().0.in_state(state, end);
            let ids = self.read_ids(&offsets)?;
            let (mut jobs, _) = self.lock_and_tick();
            // Workers may have taken some of the jobs meanwhile, and read others into the window.
            let current = jobs.in_state(state, end);
            offsets.retain(|offset| current.binary_search(offset).is_ok());
            // A receiver that waits for a purged value can go on.
            let backing_off = jobs.state.delayed().filter(|_| state == JobState::Waiting);
            let signals = Vec::from_iter(backing_off.filter_map(|(run, _)| run.lease_signal()));
            for offsets in offsets.chunks(JOBS_PER_APPEND) {
                let freed = offsets.iter().filter_map(|offset| ids.get(offset).cloned());
                let freed = Vec::from_iter(freed.map(|update| (self.row, update)));
                synced = self.finish_with(&mut jobs, offsets, Some(JobOutcome::Cancelled), &freed)?;
                count += offsets.len() as u64;
            }
            let next = jobs.state.next();
            let is_full = jobs.room() == 0;
            drop(jobs);
            signals.iter().for_each(|signal| signal.stop());
            if current.len() > offsets.len() {
                continue;
            }
            // At the limit of the queue's state, more jobs can be read once others are gone.
            if scanned < end && self.catch_up().map(|_| self.jobs.lock().scanned)? > scanned {
                continue;
            }
            if state != JobState::Ready || next >= end {
                return Ok((count, synced));
            }
            if is_full || scanned < end {
                let (unread, unread_synced) = self.purge_unread(next..end)?;
                return Ok((count + unread, synced.max(unread_synced)));
            }
            if !self.read_before(end, Reach::OneBatch)?
                && self.jobs.lock().room() > 0
                && self.jobs.lock().state.next() == next
            {
                return Ok((count, synced));
            }
        }
    }

    /// Returns the updates that free the IDs of the jobs at `offsets`. A record that cannot be read must not prevent its purge, so its ID stays
    /// until its window ends.
    fn read_ids(&self, offsets: &[Offset]) -> Result<SortedMap<Offset, StateUpdate>> {
        let mut ids = SortedMap::new();
        let mut loader = Loader::new(self.topic().context(), self.source());
        if self.table.read(|state| state.ids(self.row).len()) == 0 {
            return Ok(ids);
        }
        for &offset in offsets {
            match self.wait_for_parked(&mut loader, offset) {
                Ok(record) => ids.extend(record.and_then(|it| self.freeing(&it)).map(|it| (offset, it))),
                // Every other record would take as long.
                Err(error @ Error::Timeout { .. }) if self.log().remote().is_some() => return Err(error),
                Err(_) => {}
            }
        }
        Ok(ids)
    }

    fn id_of(&self, record: &JobRecord) -> Option<JobId> {
        self.claim_of(record).map(|claim| claim.id)
    }

    /// Finishes the ready jobs in `offsets` that cannot be read into the window: running jobs fill it, or the queue's
    /// state has no room for them.
    fn purge_unread(&self, offsets: Range<Offset>) -> Result<(u64, Offset)> {
        let mut reader = Reader::new(self.topic().context(), Arc::clone(self.source()), offsets.start).uncounted();
        let mut count = 0;
        let mut synced = 0;
        while reader.position() < offsets.end {
            let before = reader.position();
            let Read { mut records, position } = reader.read(JOBS_PER_APPEND)?;
            if position == before && !reader.wait_for_remote(offsets.end)? {
                break;
            }
            let mut jobs = self.jobs.lock();
            let unread = jobs.state.next()..offsets.end;
            let scanned = jobs.scanned;
            let now = self.clock.now();
            let waits = |record: &JobRecord| JobHeaders::parse(&record.view()).is_ok_and(|it| it.due > Some(now));
            self.read_row(|row| {
                let is_ready = |at| unread.contains(&at) && !jobs.state.is_done(at) && row.parked.get(at).is_none();
                records.retain(|record| is_ready(record.offset()) && (record.offset() < scanned || !waits(record)));
            });
            let ready = Vec::from_iter(records.iter().map(JobRecord::offset));
            if !ready.is_empty() {
                let runs = ready.chunk_by(|one, next| one + 1 == *next);
                let ending = self.ending(JobOutcome::Cancelled);
                let done = runs.map(|run| StateUpdate::Ended(run[0]..run[0] + run.len() as u64, ending));
                let claimed = records.iter().filter(|record| record.offset() < scanned);
                let freed = claimed.filter_map(|record| self.id_of(record)).map(StateUpdate::Unclaimed);
                synced = self.table.append(self.row, &Vec::from_iter(done.chain(freed)))?;
                jobs.progress.hold_for_end(ready[0], synced);
                ready.iter().for_each(|offset| jobs.state.mark_done(*offset));
                count += ready.len() as u64;
            }
        }
        Ok((count, synced))
    }
}
