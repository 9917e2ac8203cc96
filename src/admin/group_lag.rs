//! The lag of a group, as descriptions, metrics, alerts, pipelines, the dashboard and the CLI all show it.

use std::ops::Range;
use std::sync::Arc;
#[cfg(feature = "queues")]
use std::time::Duration;

use crate::admin::job_log::{JobLog, PartitionLog};
use crate::admin::position::Position;
use crate::admin::queue_groups::{PartitionLag, StoredQueue};
#[cfg(feature = "queues")]
use crate::broker::Broker;
use crate::broker::partition::Partition;
#[cfg(feature = "queues")]
use crate::common::config::Visibility;
use crate::common::error::Result;
use crate::common::types::Offset;
#[cfg(feature = "queues")]
use crate::log::isolation::index::LAG_SCAN_BYTES;

/// A group's position in a partition that is open in this broker. It never waits for another node.
pub(crate) struct OpenPosition<'a> {
    pub(crate) position: Position,
    pub(crate) partition: &'a Arc<Partition>,
    jobs: Option<PartitionLag>,
}

impl<'a> OpenPosition<'a> {
    /// `queue` is the group's state if a queue has committed for it.
    pub(crate) fn new(position: Position, partition: &'a Arc<Partition>, queue: Option<&StoredQueue>) -> Self {
        Self { position, partition, jobs: queue.and_then(|queue| queue.lag_in(partition)) }
    }

    /// Returns the committed offset, or else the first unread one.
    #[cfg(feature = "queues")]
    pub(crate) fn offset(&self) -> Offset {
        self.position.offset(self.partition.log().start())
    }

    /// Returns whether the lag is that of a queue.
    #[cfg(feature = "listener")]
    pub(crate) fn is_queue(&self) -> bool {
        self.jobs.is_some()
    }

    /// Returns the lag, with the log that it was counted in.
    ///
    /// # Errors
    /// As [`Position::lag`].
    pub(crate) fn lag(&self) -> Result<(u64, Range<Offset>)> {
        if let Some(jobs) = &self.jobs {
            return jobs.lag_at(self.position);
        }
        let log = PartitionLog::cached(self.partition, false);
        Ok((self.position.lag(&log)?, log.offsets()))
    }

    /// Returns the age of the oldest record that the group has not committed, or of a queue's oldest job that is due.
    /// Ignores read errors, which consumers receive.
    #[cfg(feature = "queues")]
    pub(crate) fn oldest_unread_age(&self, broker: &Broker) -> Option<Duration> {
        let (log, clock) = (self.partition.log(), &broker.registry().context().clock);
        let since = match &self.jobs {
            Some(jobs) => jobs.due_since(broker, clock.now()),
            None if log.remote().is_some() => None,
            None => {
                let from = self.position.first_unread(log.start());
                let next = self.partition.transactions().next_readable(log, from, LAG_SCAN_BYTES);
                log.time_of_next(next, log.visible_end(Visibility::APPENDED)).ok().flatten()
            }
        };
        since.map(|time| clock.since(time))
    }
}
