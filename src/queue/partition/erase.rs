//! Erases the copies of finished jobs and of deleted topics from the job store, however few they are.
//!
//! A *sweep* passes through the store in steps. A standalone broker rewrites only the segments that have such copies, one in
//! each step, and stores how far it has come (F-85). A replicated store cannot be edited, so its copies are
//! [moved](super::collect) instead. For a tiny store, moving is cheaper too.

use std::time::Duration;

use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::progress::{ProgressFile, Work};
use crate::queue::partition::mover::ROUND_BYTES;
use crate::queue::store::collection::{Collector, Sweep, Window};
use crate::queue::store::job_store::{CHUNK_BYTES, JobStore, SMALL_CHUNKS};
use crate::queue::store::ranges::Ranges;
use crate::queue::store::state_store::Table;

/// The number of used chunks up to which moving all of them is the cheapest way to erase a copy.
const TINY_CHUNKS: u64 = 32;
/// A sweep may rewrite the whole store, so one that is not small gets only one in this time.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// One call's work on a sweep.
struct Erasure<'a> {
    table: &'a Table,
    store: &'a JobStore,
    context: &'a BrokerContext,
    is_ended: &'a dyn Fn() -> bool,
    sweep: Sweep,
}

fn progress_file(store: &JobStore) -> ProgressFile<'_> {
    ProgressFile(store.log(), Work::Erasure)
}

impl Collector {
    /// Returns the sweep that this or an earlier run has left unfinished, or a new one if `pause` has passed since the last.
    fn due_sweep(&mut self, store: &JobStore, now: Timestamp, pause: Duration) -> Option<Sweep> {
        if self.sweep.is_none() {
            self.sweep = progress_file(store).read().and_then(|stored| Sweep::decode(&stored.note));
        }
        match &self.sweep {
            Some(last) if !last.left.is_empty() && last.left.end <= store.log().end() => Some(last.clone()),
            // A time in the future counts too, so that a clock that was once ahead does not put erasure off.
            Some(last) if Duration::from_millis(now.0.abs_diff(last.started.0)) < pause => None,
            _ => Some(Sweep { started: now, left: self.start_of(store)..store.log().end() }),
        }
    }
}

impl Table {
    /// Returns whether a sweep is unfinished, or the last is an hour ago and has something to follow.
    pub(in crate::queue) fn is_erasure_overdue(&self, context: &BrokerContext) -> bool {
        let (Some(store), Some(mut collector)) = (self.job_store(), self.collector.try_lock()) else { return false };
        self.used_if_dirty(&collector, store, context).is_some()
            && collector.due_sweep(store, context.clock.now(), SWEEP_INTERVAL).is_some()
    }

    /// Returns the number of used chunks, if the store may have others that are not erased.
    fn used_if_dirty(&self, collector: &Collector, store: &JobStore, context: &BrokerContext) -> Option<u64> {
        let deleted = self.deleted_rows(context);
        let used = self.read(|state| state.chunks() - deleted.iter().map(|row| state.at(*row).chunks).sum::<u64>());
        let end = store.log().end();
        (end.saturating_sub(collector.start_of(store)) > used && collector.erased != (end, used)).then_some(used)
    }

    /// Does or continues a sweep, if one is due. Stops after a step if `is_ended`. Workers may use the store between the steps.
    ///
    /// # Errors
    /// Any error from reading, writing or trimming the store. No job is lost.
    pub(in crate::queue) fn erase_copies(&self, context: &BrokerContext, is_ended: &dyn Fn() -> bool) -> Result<()> {
        let Some(store) = self.job_store() else { return Ok(()) };
        if store.log().failure().or_else(|| self.changelog().log().failure()).is_some() {
            return Ok(());
        }
        let mut collector = self.collector.lock();
        let Some(used) = self.used_if_dirty(&collector, store, context) else { return Ok(()) };
        let is_small = used <= SMALL_CHUNKS;
        let pause = if is_small { Duration::ZERO } else { SWEEP_INTERVAL };
        let Some(mut sweep) = collector.due_sweep(store, context.clock.now(), pause) else { return Ok(()) };
        let end = store.log().end();
        // Jobs may have finished in the part that an earlier call has passed. A small store simply starts again.
        if is_small {
            sweep.left = collector.start_of(store)..end;
        }
        let is_whole = sweep.left == (collector.start_of(store)..end);
        self.free_front(&mut collector, store, context, 0)?;
        let stored = end.saturating_sub(collector.start_of(store));
        drop(collector);

        let mut erasure = Erasure { table: self, store, context, is_ended, sweep };
        let is_erased = if stored <= used {
            erasure.advance_to(end);
            true
        } else if store.is_replicated() {
            erasure.move_copies(used)?
        } else if is_small {
            // Moving the copies reports an error that persists. It is also better if it frees more than it writes.
            let may_blank = used >= TINY_CHUNKS && stored < 2 * used && !store.has_many_segments();
            may_blank && matches!(erasure.blank_unused(), Ok(true)) || erasure.move_copies(used)?
        } else {
            erasure.blank_unused()?
        };
        let mut collector = self.collector.lock();
        collector.front = Window::default();
        if is_erased && is_whole {
            collector.erased = (end, used);
        }
        Ok(())
    }
}

impl Erasure<'_> {
    /// Notes that the sweep has passed everything before `position`.
    fn advance_to(&mut self, position: Offset) {
        self.sweep.left.start = position.min(self.sweep.left.end);
        progress_file(self.store).write(0, &self.sweep.encode());
        self.table.collector.lock().sweep = Some(self.sweep.clone());
    }

    /// Moves the copies that were there at the start of the sweep, which have `used` chunks. Returns whether it has moved all.
    fn move_copies(&mut self, used: u64) -> Result<bool> {
        let Self { table, store, context, .. } = *self;
        // The store may overdraw the disk budget, which would then delete other topics' records or reject sends.
        let step_bytes = used.saturating_mul(CHUNK_BYTES as u64).min(ROUND_BYTES as u64);
        let has_room = || {
            let free = context.fs.free_space(&context.dir).unwrap_or(0).saturating_sub(context.min_free);
            step_bytes <= free && context.maintenance.budget().is_below_mark(step_bytes)
        };
        let end = self.sweep.left.end;
        let start = loop {
            let mut collector = table.collector.lock();
            let start = collector.start_of(store);
            if start >= end || (self.is_ended)() || !has_room() {
                break start;
            }
            table.free_front(&mut collector, store, context, end)?;
        };
        self.advance_to(start);
        Ok(start >= end)
    }

    /// Empties the unused chunks that are left. Returns whether it has emptied all. It passes a segment that is corrupt, or
    /// for whose copy the disk has no room, so that one does not hold up the others.
    fn blank_unused(&mut self) -> Result<bool> {
        let mut is_complete = true;
        while !self.sweep.left.is_empty() {
            let (used, window_end) = self.used_chunks()?;
            while self.sweep.left.start < window_end.min(self.sweep.left.end) {
                if (self.is_ended)() {
                    return Ok(false);
                }
                let from = used.end_of(self.sweep.left.start).unwrap_or(self.sweep.left.start).min(window_end);
                let only_writer = self.table.collector.lock();
                let segment_end = self.store.log().segment_around(from).end.min(window_end);
                match self.store.blank_segment(from..segment_end, &used, self.context.clock.now()) {
                    Ok(true) => {}
                    Ok(false) | Err(Error::Damaged(_)) => is_complete = false,
                    Err(error) => return Err(error),
                }
                drop(only_writer);
                self.advance_to(segment_end);
            }
        }
        Ok(is_complete)
    }

    /// Returns the chunks that must stay, which are all but the unused ones of the next window, and the end of that window. Blocks
    /// until the state that does not use them is durable.
    fn used_chunks(&mut self) -> Result<(Ranges, Offset)> {
        let collector = self.table.collector.lock();
        let start = collector.start_of(self.store);
        let window = self.table.window(self.sweep.left.start.max(start), self.store, self.context);
        drop(collector);
        self.table.changelog().sync_to(self.table.changelog().end())?;
        let mut used = Ranges::default();
        used.insert(0..window.positions.start);
        for copy in &window.copies {
            used.insert(copy.place.position..self.store.end_of(copy.place)?);
        }
        used.insert(window.positions.end..Offset::MAX);
        Ok((used, window.positions.end))
    }
}
