//! Drops the oldest values of a channel that is full.

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::job_info::JobState;
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::state_record::StateUpdate;
use crate::ring::stop::StopHandle;

impl QueuePartition {
    /// Deletes the records before `end`. Their jobs count as skipped, except for those that a receiver holds. Blocks.
    ///
    /// # Errors
    /// Any error from storing that, or from deleting the records.
    pub(crate) fn drop_before(&self, end: Offset) -> Result<()> {
        self.sync_records(end)?;
        let mut reader = self.reader.lock();
        let (mut jobs, _) = self.lock_and_tick();
        let backing_off = jobs.state.delayed().filter(|(run, _)| run.offsets().start < end);
        let signals = Vec::from_iter(backing_off.filter_map(|(run, _)| run.lease_signal()));
        for state in [JobState::Ready, JobState::Waiting] {
            let offsets = jobs.in_state(state, end);
            self.finish(&mut jobs, &offsets, None)?;
            self.count_skipped(offsets.len() as u64);
        }
        let unread = jobs.state.next()..end;
        if !unread.is_empty() {
            let count = self.read_row(|row| row.unparked_in(&unread));
            self.table.append(self.row, &[StateUpdate::Done(unread)])?;
            self.count_skipped(count);
            jobs.state.advance_to(end);
            reader.seek(end);
        }
        drop((jobs, reader));
        // A receiver that waits for a dropped value can go on.
        signals.iter().for_each(StopHandle::stop);
        self.source().delete_before(end).map(drop)
    }
}
