//! Frees the space of finished jobs in the job store.
//!
//! Space is freed from the start of the store. Each step moves the first copies that are in use to the end, and deletes
//! everything before the next one. So a run may end after any step: the store is no larger, and its start is the progress.
//! Steps are due only while most of the store is unused, so they copy at most as much as they free.

use std::time::Duration;

use crate::broker::topic::context::BrokerContext;
use crate::common::error::Result;
use crate::common::sorted::{CompactSort, SortedSet};
use crate::common::types::Offset;
use crate::platform::time::Clock;
use crate::queue::partition::mover::Round;
use crate::queue::store::collection::{Collector, JobCopy, Window};
use crate::queue::store::job_store::{CHUNK_BYTES, JobStore};
use crate::queue::store::state_store::{Table, is_deleted_for_good};
use crate::queue::store::stored_state::RowId;

/// The number of unused chunks, beyond as many as are in use, at which the store is collected. That is at most 2 MiB.
const UNUSED_CHUNKS_SLACK: u64 = 2048;
/// The number of unused chunks at the start that make a step by themselves. Each step takes fsyncs.
const TRIMMED_CHUNKS_MIN: u64 = UNUSED_CHUNKS_SLACK / 2;
/// The delay before a failed collection is tried again.
const COLLECT_RETRY: Duration = Duration::from_secs(10);
/// The least number of chunks in a window. Finding its copies visits all parked jobs, so a store has at most `WINDOWS_MAX`.
const WINDOW_CHUNKS_MIN: u64 = 64 << 10;
const WINDOWS_MAX: u64 = 16;
/// The number of parked jobs that are visited under one hold of the lock of the state.
const JOBS_AT_ONCE: usize = 16 << 10;

impl Collector {
    /// Returns the position of the store's first chunk.
    pub(super) fn start_of(&self, store: &JobStore) -> Offset {
        store.log().start().max(self.start)
    }
}

impl Table {
    /// Returns whether [`collect`](Self::collect) has work now.
    pub(crate) fn needs_collection(&self, clock: &Clock) -> bool {
        let Some(store) = self.job_store() else { return false };
        self.collector.try_lock().is_some_and(|collector| self.is_due(&collector, store, clock.uptime()))
    }

    fn is_due(&self, collector: &Collector, store: &JobStore, now: Duration) -> bool {
        let used = self.read(|state| {
            let oversized = collector.oversized.iter().filter(|(copy, _)| copy.is_used(state));
            state.chunks() + oversized.map(|(_, excess)| excess).sum::<u64>()
        });
        let stored = store.log().end().saturating_sub(collector.start_of(store));
        now >= collector.retry_at && stored > 2 * used + UNUSED_CHUNKS_SLACK
    }

    /// Does one step of freeing the space of finished jobs, if that is due.
    ///
    /// # Errors
    /// Any error from reading, writing or trimming the store. No job is lost.
    pub(in crate::queue) fn collect(&self, context: &BrokerContext) -> Result<()> {
        let (Some(store), Some(mut collector)) = (self.job_store(), self.collector.try_lock()) else { return Ok(()) };
        let now = context.clock.uptime();
        if !self.is_due(&collector, store, now) {
            return Ok(());
        }
        let freed = self.free_front(&mut collector, store, context, Offset::MAX);
        freed.inspect_err(|_| collector.retry_at = now.saturating_add(COLLECT_RETRY))
    }

    /// Deletes the unused chunks at the start of the store. If there are only a few, it first moves one round of the copies before
    /// `move_before`.
    pub(super) fn free_front(
        &self,
        collector: &mut Collector,
        store: &JobStore,
        context: &BrokerContext,
        move_before: Offset,
    ) -> Result<()> {
        let start = collector.start_of(store);
        // After an error, the window would lack copies that have not been moved.
        let mut front = std::mem::take(&mut collector.front);
        if !front.positions.contains(&start) {
            front = self.window(start, store, context);
        }
        self.read(|state| while front.copies.pop_front_if(|copy| !copy.is_used(state)).is_some() {});
        let move_before = if front.first_used() >= start + TRIMMED_CHUNKS_MIN { 0 } else { move_before };
        let mut round = Round::default();
        while let Some(copy) = front.copies.pop_front_if(|copy| copy.place.position < move_before && !round.is_full()) {
            // A copy that is lost is reported when its job is due.
            if self.read(|state| copy.is_used(state))
                && let Some(bytes) = store.read(copy.place.position)?
            {
                round.push(copy.row, copy.job, bytes);
            }
        }
        let cut = front.first_used();
        if cut > start || !round.copies().is_empty() {
            // This also makes the acks durable whose copies are about to be deleted.
            let moved = round.write(self, store, context.clock.now())?;
            self.note_oversized(collector, &round, &moved);
            // Another node that has taken over the queue may still need the old copies.
            self.changelog().confirm()?;
            store.trim_to(cut)?;
            collector.start = cut.max(start);
        }
        if !front.copies.is_empty() {
            collector.front = front;
        }
        Ok(())
    }

    /// Notes the copies whose uncounted chunks would otherwise look unused, and be moved again and again.
    fn note_oversized(&self, collector: &mut Collector, round: &Round, moved: &[JobCopy]) {
        self.read(|state| collector.oversized.retain(|(copy, _)| copy.is_used(state)));
        for (bytes, copy) in round.copies().iter().zip(moved) {
            let excess = bytes.len().div_ceil(CHUNK_BYTES) as u64 - u64::from(copy.place.chunks);
            collector.oversized.extend((excess > 0).then_some((*copy, excess)));
        }
    }

    /// Returns the rows that have copies of the jobs of a deleted topic.
    pub(super) fn deleted_rows(&self, context: &BrokerContext) -> SortedSet<RowId> {
        self.read(|state| {
            let rows = state.rows_from("").filter(|(_, row)| row.chunks > 0);
            rows.filter(|(_, row)| is_deleted_for_good(&context.meta, row.key.topic)).map(|(id, _)| id).collect()
        })
    }

    /// Finds the copies that reach into a part of the store that starts at `from`. The caller holds the `collector` lock, so no job gets a
    /// copy meanwhile.
    pub(super) fn window(&self, from: Offset, store: &JobStore, context: &BrokerContext) -> Window {
        let deleted = self.deleted_rows(context);
        let stored = store.log().start()..store.log().end();
        let limit = from.saturating_add(WINDOW_CHUNKS_MIN.max(stored.end.saturating_sub(stored.start) / WINDOWS_MAX));
        // The window ends where the first copy beyond the limit begins.
        let mut end = stored.end;
        let mut copies = Vec::new();
        let mut next = Some(Default::default());
        while let Some(first) = next {
            next = self.read(|state| {
                let mut jobs = state.parked_from(first);
                for (row, job) in jobs.by_ref().take(JOBS_AT_ONCE) {
                    match job.copy().filter(|place| place.end() > from && !deleted.contains(&row)) {
                        Some(place) if place.position >= limit.min(stored.end) => end = end.min(place.position),
                        Some(place) => copies.push(JobCopy { row, job: job.offset, place }),
                        None => {}
                    }
                }
                jobs.next().map(|(row, job)| (row, job.offset))
            });
        }
        copies.compact_sort_by_key(|copy| copy.place.position);
        Window { positions: from..end, copies: copies.into() }
    }
}
