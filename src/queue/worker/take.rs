//! How a worker takes its next jobs, on a thread or as a future.

use std::time::Duration;

use crate::common::error::Result;
use crate::platform::time::Deadline;
use crate::queue::Queue;
use crate::queue::delivery::{Delivery, WHILE_HELD};
use crate::queue::idle_taker::Wake;
use crate::queue::shared::Want;
use crate::queue::worker::outcome::PAUSE;
use crate::queue::worker::run::{Run, Running};

/// The most jobs that a worker takes in one call, which stores their delivery counts with one append.
const TAKE_MAX: usize = 256;
/// The interval at which a worker that stops at an empty queue checks whether its other jobs have ended.
const EMPTY_CHECK: Duration = Duration::from_millis(10);

/// Blocks for the next jobs. Returns none after an error, and `None` once the worker has ended.
pub(super) fn take(run: &Run, free_slots: usize) -> Option<Vec<(Delivery, Running)>> {
    if run.is_over() {
        return None;
    }
    let is_last = run.stops_when_empty && run.status.is_idle();
    let deadline = match run.stops_when_empty {
        true => Deadline::after(if is_last { Duration::ZERO } else { EMPTY_CHECK }),
        false => Deadline::never(),
    };
    let size = take_size(&run.queue, free_slots);
    let jobs =
        begin(run, run.queue.take_until(Want::jobs(size, WHILE_HELD), deadline, &[&run.stop, &run.ended]), is_last);
    if jobs.is_none() {
        run.pause();
    }
    Some(jobs.unwrap_or_default())
}

/// Waits for the next jobs, unless this `is_last` chance for the queue to have any. Returns none after an error.
/// Cancel-safe.
pub(super) async fn take_async(run: &Run, free_slots: usize, is_last: bool) -> Vec<(Delivery, Running)> {
    let threads = run.queue.context().threads();
    let size = take_size(&run.queue, free_slots);
    let taken = if is_last {
        let take = move |queue: &Queue| {
            queue.take_until(Want::jobs(size, WHILE_HELD), Deadline::after(Duration::ZERO), &[]).map(Unstarted)
        };
        threads.unblock_with(&run.queue, take).await.map(|mut jobs| std::mem::take(&mut jobs.0))
    } else {
        run.queue.take_wanted_async(Want::jobs(size, WHILE_HELD), Wake::InTurn).await
    };
    let jobs = begin(run, taken, is_last);
    if jobs.is_none() && !run.ended.is_stopped() {
        run.queue.pause_async(PAUSE).await;
    }
    jobs.unwrap_or_default()
}

/// Jobs that are given back if the future that waits for them is dropped.
struct Unstarted(Vec<Delivery>);

impl Drop for Unstarted {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Delivery::give_back);
    }
}

/// Counts the jobs of a take as running, and ends the worker if its last take has found none. Returns `None` if the
/// worker should pause.
fn begin(run: &Run, taken: Result<Vec<Delivery>>, is_last: bool) -> Option<Vec<(Delivery, Running)>> {
    let jobs = taken.map_err(|error| run.note_failed_take(error)).ok()?;
    if is_last && jobs.is_empty() {
        run.ended.stop();
    }
    Some(jobs.into_iter().map(|job| (job, run.begin_job())).collect())
}

/// Returns how many jobs a worker takes at once.
fn take_size(queue: &Queue, free_slots: usize) -> usize {
    // A job must not use up its only delivery before it has started.
    if queue.settings().max_deliveries == Some(1) {
        return 1;
    }
    // A take serves one partition first, so each gets its share of the slots.
    queue.local().map_or(free_slots, |shared| free_slots.div_ceil(shared.partitions().len())).min(TAKE_MAX)
}
