//! The lag of a queue in one partition, and the time for which its oldest due job has been waiting.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use crate::admin::job_log::{JobLog, PartitionLog, ScanBudget, ranges_from, single_ranges};
use crate::admin::position::Position;
use crate::admin::queues::backlog::{Backlog, StoredQueue};
use crate::broker::Broker;
use crate::broker::partition::Partition;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::log::isolation::index::LAG_SCAN_BYTES;
use crate::platform::sync::plain::Mutex;
use crate::queue::store::state_record::Key;

/// The number of offsets from which a run of waiting jobs is remembered.
const RUN_OFFSETS_MIN: u64 = 1024;

/// The runs of waiting jobs at the start of backlogs. A closed queue parks nothing, so it may have millions of scheduled
/// jobs in its log. Each search for a due job continues after those that the last one has passed.
#[derive(Default)]
pub(super) struct WaitingRuns(Mutex<SortedMap<Key, WaitingRun>>);

struct WaitingRun {
    offsets: Range<Offset>,
    /// The earliest due time of the jobs.
    due: Timestamp,
}

/// A queue's unfinished jobs in a partition that is open in this broker. It never waits for another node.
pub(crate) struct PartitionLag {
    pub(super) log: PartitionLog,
    pub(super) backlog: Backlog,
}

impl PartitionLag {
    pub(crate) fn new(queue: &StoredQueue, partition: &Arc<Partition>) -> Self {
        let place = partition.log().partition_key();
        let log = PartitionLog::cached(partition, queue.is_read_committed(place.0));
        let backlog =
            if log.is_remote() { queue.stored_backlog(place, log.offsets()) } else { queue.backlog(place, &log) };
        Self { backlog, log }
    }

    /// Returns the offset before which every job is finished or parked.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn start(&self) -> Offset {
        self.backlog.start()
    }

    /// Returns the number of unfinished jobs.
    ///
    /// # Errors
    /// As [`JobLog::count`].
    #[cfg(feature = "listener")]
    pub(crate) fn lag(&self) -> Result<u64> {
        self.backlog.lag(&self.log)
    }

    /// Returns the lag of the queue's group, whose commit is `position`, with the log that it was counted in.
    ///
    /// # Errors
    /// As [`JobLog::count`].
    pub(crate) fn lag_at(&self, position: Position) -> Result<(u64, Range<Offset>)> {
        Ok((self.backlog.lag_at(position, &self.log)?, self.log.offsets()))
    }

    /// Returns the time since which the oldest job that is not waiting has been due. Ignores read errors, which workers
    /// receive.
    pub(crate) fn due_since(&self, broker: &Broker, now: Timestamp) -> Option<Timestamp> {
        let runs = broker.extension(WaitingRuns::default);
        self.backlog.due_since((!self.log.is_remote()).then_some(&self.log as &dyn JobLog), &runs, now)
    }
}

impl StoredQueue {
    /// Returns the unfinished jobs in `partition`, or `None` if the queue does not take jobs from it.
    pub(crate) fn lag_in(&self, partition: &Arc<Partition>) -> Option<PartitionLag> {
        self.owns(partition.log().partition_key()).then(|| PartitionLag::new(self, partition))
    }
}

impl Backlog {
    /// Counts the unfinished jobs, unless the queue's commit `position` is beyond the end of the log and so tells nothing.
    pub(super) fn lag_at(&self, position: Position, log: &dyn JobLog) -> Result<u64> {
        if position.is_beyond_end() { position.lag(log) } else { self.lag(log) }
    }

    /// Returns the time since which the oldest job that is not waiting has been due. Without the `log`, only the parked
    /// jobs count. Ignores read errors.
    pub(super) fn due_since(&self, log: Option<&dyn JobLog>, runs: &WaitingRuns, now: Timestamp) -> Option<Timestamp> {
        let (mut scheduled, mut other) = ((Timestamp(i64::MAX), 0), Timestamp(i64::MAX));
        self.for_each_parked(0, |job, failure| match job.wait.follows_wall_clock() {
            _ if !self.is_unfinished(failure) => {}
            true => scheduled = scheduled.min((job.wait.not_before, job.offset)),
            false => other = other.min(job.wait.not_before),
        });
        let (mut scheduled, offset) = scheduled;
        if let Some(log) = log {
            other = other.min(self.first_due_in_log(log, runs, now));
            // A job that was scheduled for a time in the past is due since it was sent.
            let _ = log.scan(&single_ranges((scheduled <= now).then_some(offset), log), &mut |record| {
                scheduled = scheduled.max(record.timestamp().min(now));
                ControlFlow::Break(())
            });
        }
        Some(scheduled.min(other)).filter(|due| *due <= now)
    }

    /// Returns the earliest due time of the unparked jobs, up to the first that is due.
    fn first_due_in_log(&self, log: &dyn JobLog, runs: &WaitingRuns, now: Timestamp) -> Timestamp {
        let (ranges, known) = (self.unparked(0), runs.0.lock().remove(&self.key));
        let (mut found, mut budget) = (Timestamp(i64::MAX), ScanBudget(LAG_SCAN_BYTES));
        let Some(start) = ranges.first().map(|range| range.start) else { return found };
        let known = known.filter(|run| run.offsets.start == start);
        let mut run = known.unwrap_or(WaitingRun { offsets: start..start, due: found });
        let _ = log.scan(&ranges_from(&ranges, run.offsets.end), &mut |record| {
            budget.spend(record)?;
            match self.facts(record).due {
                Some(due) if due > now => (run.offsets.end, run.due) = (record.offset() + 1, run.due.min(due)),
                due => {
                    // The producer's clock may be ahead.
                    found = due.unwrap_or(record.timestamp()).max(record.timestamp()).min(now);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        });
        found = found.min(run.due);
        if run.offsets.end - start >= RUN_OFFSETS_MIN {
            runs.0.lock().insert(self.key.clone(), run);
        }
        found
    }
}
