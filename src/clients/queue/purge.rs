//! Finishes the ready or waiting jobs of one partition without running them.

use std::ops::Range;
use std::sync::Arc;

use crate::clients::queue::census::JobState;
use crate::clients::queue::job_record::JobRecord;
use crate::clients::queue::partition::{Blocking, QueuePartition};
use crate::clients::queue::reader::{Read, Reader};
use crate::clients::queue::state_record::StateUpdate;
use crate::common::config::{Start, Visibility};
use crate::common::error::Result;
use crate::common::types::Offset;

/// The number of jobs that a purge finishes in one append.
const PURGE_AT_ONCE: usize = 64 << 10;

impl QueuePartition {
    /// Finishes the jobs in `state` without running them, among those that were sent before the call. Running jobs are
    /// never purged. Returns their number, and the offset up to which to fsync the queue's state topic.
    ///
    /// # Errors
    /// Any error from reading the log or appending to the state topic. Some jobs may have been purged.
    pub(crate) fn purge(&self, state: JobState) -> Result<(u64, Offset)> {
        let log = self.partition().log();
        let end = log.offset_of(Start::Latest, Visibility::APPENDED)?;
        log.sync_to(end)?;
        loop {
            let before = self.jobs.lock().scanned;
            self.scan(Blocking::Allowed);
            let is_stuck = before < end && self.jobs.lock().scanned == before;
            if before >= end || (is_stuck && !self.wait_for_scanner(end)?) {
                break;
            }
        }
        let (mut count, mut synced) = (0, 0);
        loop {
            let (mut jobs, _) = self.lock_and_tick();
            let (window, schedule) = (&jobs.state, &jobs.parking.schedule);
            let mut offsets = match state {
                JobState::Ready => Vec::from_iter(window.ready().map(|(rank, _)| rank.offset).chain(schedule.ready())),
                JobState::Waiting => {
                    Vec::from_iter(window.delayed().map(|(offset, _)| offset).chain(schedule.waiting()))
                }
            };
            offsets.retain(|offset| *offset < end);
            offsets.sort_unstable();
            for offsets in offsets.chunks(PURGE_AT_ONCE.max(offsets.len() / 16)) {
                synced = self.finish(&mut jobs, offsets)?;
                count += offsets.len() as u64;
            }
            let (next, is_full) = (jobs.state.next(), jobs.room() == 0);
            drop(jobs);
            if state != JobState::Ready || next >= end {
                return Ok((count, synced));
            }
            if is_full {
                let (unread, unread_synced) = self.purge_unread(next..end)?;
                return Ok((count + unread, synced.max(unread_synced)));
            }
            if !self.read_more(usize::MAX, Blocking::Allowed)? && !self.reader.lock().wait_for_remote(end)? {
                return Ok((count, synced));
            }
        }
    }

    /// Waits until another node has sent the scanner's next batch. Returns `false` if there is nothing to wait for.
    fn wait_for_scanner(&self, end: Offset) -> Result<bool> {
        let scanner = self.scanner.lock();
        Ok(scanner.1 <= self.clock.uptime() && scanner.0.wait_for_remote(end)?)
    }

    /// Finishes the ready jobs in `offsets` that do not fit into the window, because running jobs fill it.
    fn purge_unread(&self, offsets: Range<Offset>) -> Result<(u64, Offset)> {
        let mut reader = Reader::new(self.topic().context(), Arc::clone(self.partition()), offsets.start).uncounted();
        let (mut count, mut synced) = (0, 0);
        while reader.position() < offsets.end {
            let before = reader.position();
            let Read { records, position } = reader.read(PURGE_AT_ONCE)?;
            if position == before && !reader.wait_for_remote(offsets.end)? {
                break;
            }
            let mut jobs = self.jobs.lock();
            let unread = jobs.state.next()..offsets.end.min(jobs.scanned);
            let mut ready = Vec::from_iter(records.iter().map(JobRecord::offset).filter(|at| unread.contains(at)));
            self.read_row(|row| ready.retain(|at| !jobs.state.is_done(*at) && row.parked.get(*at).is_none()));
            if !ready.is_empty() {
                let runs = ready.chunk_by(|one, next| one + 1 == *next);
                let done = Vec::from_iter(runs.map(|run| StateUpdate::Done(run[0]..run[0] + run.len() as u64)));
                synced = self.table.append(self.row, &done)?;
                ready.iter().for_each(|offset| jobs.state.mark_done(*offset));
                count += ready.len() as u64;
            }
        }
        Ok((count, synced))
    }
}
