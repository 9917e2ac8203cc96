//! How far a consumer is behind, in records and in time.

use std::time::Duration;

use crate::broker::topic::knowledge::Freshness;
use crate::clients::consumer::fetcher::{Assigned, Fetcher, not_assigned};
use crate::common::error::Result;
use crate::common::types::{Timestamp, TopicPartition};
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::platform::time::Deadline;
use crate::ring::wait_any;

/// The timestamp of a partition's next committed record.
enum NextTime {
    At(Timestamp),
    NoRecord,
    /// The search has taken too long, because much has been written behind an open transaction.
    Unknown,
}

impl Fetcher {
    pub(crate) fn lag(&self) -> u64 {
        self.assigned.iter().map(|assigned| self.lag_of(assigned)).sum()
    }

    pub(crate) fn partition_lag(&self, partition: &TopicPartition) -> Option<u64> {
        self.find(partition).map(|assigned| self.lag_of(assigned))
    }

    fn lag_of(&self, assigned: &Assigned) -> u64 {
        let is_unknown = assigned.partition.log().remote().is_some_and(|remote| remote.is_end_unknown());
        let is_behind =
            assigned.topic.context().knowledge.freshness([assigned.partition.shard()]) != Freshness::Current;
        self.known_lag(assigned).max((is_unknown || is_behind).into())
    }

    fn known_lag(&self, assigned: &Assigned) -> u64 {
        if assigned.reader.can_unblock() == Some(false) {
            return 0;
        }
        let log = assigned.partition.log();
        let counted = if assigned.reader.filter.is_some() { Counted::Committed } else { Counted::All };
        assigned.partition.transactions().consumer_lag(
            log,
            assigned.reader.position()..log.visible_end(self.visibility),
            counted,
        )
    }

    /// Returns the age of the next unread record in a partition, or `None` if there is none.
    pub(crate) fn age_of_next(&self, partition: &TopicPartition) -> Result<Option<Duration>> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let log = assigned.partition.log();
        let is_remote = assigned.topic.context().role().is_remote();
        if is_remote && assigned.reader.filter.is_some() {
            match self.copy_of(partition)?.read_next_time()? {
                NextTime::At(time) => return Ok(Some(assigned.topic.context().clock.since(time))),
                NextTime::NoRecord => return Ok(None),
                NextTime::Unknown => {}
            }
        }
        let position = match assigned.reader.filter {
            Some(_) if is_remote => assigned.reader.position(),
            Some(_) if log.remote().is_none() && self.lag_of(assigned) == 0 => return Ok(None),
            Some(_) => assigned.partition.transactions().next_readable(log, assigned.reader.position(), LAG_SCAN_BYTES),
            None => assigned.partition.transactions().skip_released(assigned.reader.position()),
        };
        let next = log.time_of_next(position, log.visible_end(self.visibility))?;
        Ok(next.map(|time| assigned.topic.context().clock.since(time)))
    }

    /// Reads the next record from a remote broker, and returns its timestamp. Only reading shows which records are committed.
    fn read_next_time(mut self) -> Result<NextTime> {
        const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);
        let deadline = Deadline::after(SEARCH_TIME_MAX);
        while deadline.left().is_some() {
            self.fetch_at_most(1)?;
            if let Some(run) = self.run(0) {
                return Ok(run
                    .records
                    .first()
                    .map_or(NextTime::NoRecord, |record| NextTime::At(record.view(run.buffer).timestamp())));
            }
            if !self.expects_more() {
                return Ok(NextTime::NoRecord);
            }
            let has_news = || (self.is_ready() || !self.expects_more()).then_some(());
            wait_any(&Vec::from_iter(self.notifiers()), deadline, has_news);
        }
        Ok(NextTime::Unknown)
    }
}
