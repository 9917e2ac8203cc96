//! Adds, applies and stores the [pending acks](super::pending_acks) of a partition.

use std::ops::Range;
use std::time::Duration;

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::platform::sync::Ordering;
use crate::platform::sync::plain::MutexGuard;
use crate::queue::partition::pending_acks::State;
use crate::queue::partition::state::{Jobs, QueuePartition};
use crate::queue::store::ack_file::AckFile;
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::state_record::StateUpdate;

/// The time after which maintenance stores the pending acks, as far as their records are durable.
const STORE_DELAY: Duration = Duration::from_secs(1);

impl QueuePartition {
    /// Returns the uptime at which maintenance has to store the pending acks, unless there are none.
    pub(in crate::queue) fn pending_acks_due(&self) -> Option<Duration> {
        self.pending_acks.state.lock().due
    }

    /// Acks leased jobs that are in the order of the log, unless `may_add` refuses. Returns `None` if they need an ordinary ack
    /// instead, and otherwise whether the caller has to schedule [maintenance](Self::next_maintenance).
    #[inline]
    pub(in crate::queue) fn add_pending_ack(
        &self,
        acked: Range<Offset>,
        may_add: impl FnOnce() -> bool,
    ) -> Option<bool> {
        let mut state = self.pending_acks.state.lock();
        let is_covered = state.file.as_ref().is_some_and(|file| file.covers(&acked));
        if state.is_closed
            || !is_covered && !self.create_ack_file(&mut state, &acked)
            || !may_add()
            || !state.add(acked)
        {
            return None;
        }
        self.pending_acks.has_news.store(true, Ordering::Relaxed); // Relaxed: the lock orders the ranges.
        Some((state.due.is_none() || state.is_awaited) && self.announce_pending_ack(state))
    }

    /// Wakes the takers that wait for an ack. Returns whether it is the first since the acks were stored.
    #[cold]
    fn announce_pending_ack(&self, mut state: MutexGuard<'_, State>) -> bool {
        let is_first = state.due.is_none();
        if is_first {
            state.due = Some(self.clock.uptime().saturating_add(STORE_DELAY));
        }
        if std::mem::take(&mut state.is_awaited) {
            drop(state);
            self.changed.notify_all();
        }
        is_first
    }

    /// Returns whether there are acks that the window has not applied. Otherwise makes the next one wake the takers.
    pub(super) fn has_or_awaits_pending_ack(&self) -> bool {
        let mut state = self.pending_acks.state.lock();
        state.is_awaited = true;
        self.pending_acks.has_news.load(Ordering::Relaxed) // Relaxed: see `add_pending_ack`.
    }

    /// Gives `state` a file that covers `acked`, unless it still needs its present one. Returns whether it has.
    #[cold]
    fn create_ack_file(&self, state: &mut State, acked: &Range<Offset>) -> bool {
        let now = self.clock.uptime();
        if state.acked().next().is_some() || now < state.retry_at {
            return false;
        }
        let context = self.topic().context();
        let key = self.read_row(|row| row.key.clone());
        state.ranges.clear();
        state.file.take().into_iter().for_each(AckFile::remove);
        state.file = AckFile::create(&context.fs, &context.dir, &key, acked.start).ok();
        state.retry_at = now.saturating_add(STORE_DELAY);
        state.file.as_ref().is_some_and(|file| file.covers(acked))
    }

    /// Removes the jobs that have pending acks from the window, and shows them as finished in the queue's state.
    pub(super) fn apply_pending_acks(&self, jobs: &mut Jobs) {
        // Relaxed: a caller that knows of an ack has synchronized with its thread.
        if !self.pending_acks.has_news.load(Ordering::Relaxed) {
            return;
        }
        let state = self.pending_acks.state.lock();
        self.pending_acks.has_news.store(false, Ordering::Relaxed); // Relaxed: see `add_pending_ack`.
        let acked = Vec::from_iter(state.acked());
        drop(state);
        self.apply_acks(jobs, &acked);
    }

    fn apply_acks(&self, jobs: &mut Jobs, acked: &[Range<Offset>]) {
        let was_full = jobs.deliverable() == 0;
        let count: usize = acked.iter().map(|offsets| jobs.forget_in_order(offsets.clone())).sum();
        self.acked_in_place.add(count as u64);
        self.table.note_acks(self.row, acked);
        if was_full {
            self.changed.notify_all();
        }
    }

    /// Applies the pending acks, so that a reader of the queue's state sees them.
    pub(in crate::queue) fn show_pending_acks(&self) {
        // Relaxed: see `apply_pending_acks`.
        if self.pending_acks.has_news.load(Ordering::Relaxed) {
            drop(self.lock_and_tick());
        }
    }

    /// Appends the pending acks of durable records to the queue's state topic (PENDING-1).
    ///
    /// # Errors
    /// Any error from the append. The acks then stay pending.
    pub(in crate::queue) fn store_pending_acks(&self) -> Result<()> {
        if self.pending_acks_due().is_none() {
            return Ok(());
        }
        let mut jobs = self.jobs.lock();
        let mut state = self.pending_acks.state.lock();
        self.pending_acks.has_news.store(false, Ordering::Relaxed); // Relaxed: see `add_pending_ack`.
        let acked = Vec::from_iter(state.acked());
        let durable_end =
            if seeded_bug!("queue_stores_unsynced_acks") { Offset::MAX } else { self.log().durable_end() };
        let ending = self.ending(JobOutcome::Succeeded);
        let durable =
            acked.iter().map(|range| range.start..range.end.min(durable_end)).filter(|range| !range.is_empty());
        let updates = Vec::from_iter(durable.map(|range| StateUpdate::Ended(range, ending)));
        let stored = if updates.is_empty() { Ok(()) } else { self.table.append(self.row, &updates).map(drop) };
        for index in (0..state.ranges.len()).filter(|_| stored.is_ok()) {
            let Range { start, end } = state.ranges[index];
            if start < end.min(durable_end) {
                state.set(index, end.min(durable_end)..end);
            }
        }
        while state.ranges.pop_if(|range| Range::is_empty(range)).is_some() {}
        state.due = (!state.ranges.is_empty()).then(|| self.clock.uptime().saturating_add(STORE_DELAY));
        drop(state);
        self.apply_acks(&mut jobs, &acked);
        stored
    }

    /// Makes the records of all pending acks durable, and stores those acks. After a failure, a restart repeats their jobs.
    pub(in crate::queue) fn flush_pending_acks(&self) {
        let end = self.pending_acks.state.lock().acked().map(|range| range.end).max();
        if let Some(end) = end {
            let _ = self.sync_records(end);
            let _ = self.store_pending_acks();
        }
    }

    /// Flushes the pending acks, and accepts no more. Their file must not outlive the queue, which could be reset meanwhile.
    pub(in crate::queue) fn close_pending_acks(&self) {
        self.pending_acks.state.lock().is_closed = true;
        self.flush_pending_acks();
        let file = self.pending_acks.state.lock().file.take();
        file.into_iter().for_each(AckFile::remove);
    }
}
