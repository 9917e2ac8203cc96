//! What a node of a cluster does to its copy of a partition: it applies what was decided, copies what it lacks, and gives
//! it up.

use std::sync::Arc;

use crate::batch::{BatchView, filler};
use crate::broker::partition::Partition;
use crate::broker::partition::replication::ReplicaPoint;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::proxy::Remote;
use crate::log::writer::Appending;

impl Partition {
    /// Has it read from other hosts from now on, and empties the local log.
    ///
    /// # Errors
    /// As [`Log::discard`](crate::log::Log::discard).
    pub(crate) fn discard(self: &Arc<Self>) -> Result<()> {
        let others = &self.replicated.as_ref().expect("only replicas are discarded").others;
        self.with_pen(|appender| {
            let read = self.log();
            if read.remote().is_none() {
                read.give_way_to(
                    read.remote_twin(Remote::new(Arc::clone(others) as _, Arc::clone(&self.shared.appended)))?,
                );
            }
            let was_read = appender.log.is_superseded();
            if !appender.is_closed && (was_read || appender.log.end() > 0) {
                (appender.log, appender.writer) = appender.log.discard()?;
                appender.log.summarize(Arc::<Self>::downgrade(self));
            }
            Ok(())
        })
    }

    /// Has the local log read from now on: it has caught up.
    pub(crate) fn read_locally(&self) {
        if self.log().remote().is_some() {
            self.with_pen(|appender| self.log().give_way_to(Arc::clone(&appender.log)));
        }
    }

    /// Appends what all hosts have decided to append.
    ///
    /// # Errors
    /// As [`append_at`](Self::append_at); [`Error::InvalidRecord`] if it is not one batch of so many offsets.
    pub(crate) fn apply(&self, expected: Option<Offset>, appending: Appending<'_>) -> Result<Offset> {
        let invalid = |what: String| Error::InvalidRecord { what };
        let batch = BatchView::parse(appending.bytes).map_err(|error| invalid(error.to_string()))?;
        let offsets = batch.header().end_offset() - batch.header().base_offset;
        if batch.bytes().len() != appending.bytes.len() || offsets != u64::from(appending.count) {
            return Err(invalid(format!("it is not one batch of {} offsets", appending.count)));
        }
        self.with_pen(|appender| appender.append_at(expected, appending))
    }

    /// Takes over a batch that other replicas have at these offsets, unless it is here. It is as if a restart had come
    /// after it: that it was decided is still to be told.
    ///
    /// # Errors
    /// As [`LogWriter::append`](crate::log::writer::LogWriter::append).
    pub(crate) fn copy(&self, offsets: std::ops::Range<Offset>, appending: Appending<'_>) -> Result<()> {
        const FILLED_AT_ONCE: u64 = 1 << 30;
        self.with_pen(|appender| {
            let here = appender.log.end();
            if offsets.end <= here {
                return Ok(());
            }
            appender.again.get_or_insert(here);
            // Batches begin at the same offsets everywhere, but for the fillers below.
            let offsets = if offsets.start < here { offsets.end..offsets.end } else { offsets };
            // Compaction or retention has left nothing there.
            while appender.log.end() < offsets.start {
                let count = (offsets.start - appender.log.end()).min(FILLED_AT_ONCE) as u32;
                let (bytes, max_timestamp) = (&mut filler(count)[..], appending.max_timestamp);
                appender.writer.append(Appending { bytes, count, max_timestamp })?;
            }
            if offsets.is_empty() {
                return Ok(());
            }
            BatchView::parse(appending.bytes).iter().for_each(|batch| self.transactions().note(batch));
            appender.writer.append(appending).map(drop)
        })
    }

    /// Has the log go up to `end` at least, with offsets that no record has.
    ///
    /// # Errors
    /// As [`copy`](Self::copy).
    pub(crate) fn skip_to(&self, end: Offset) -> Result<()> {
        self.copy(end..end, Appending { bytes: &mut [], count: 0, max_timestamp: Timestamp(0) })
    }

    /// How far this replica is.
    pub(crate) fn point(&self) -> ReplicaPoint {
        self.with_pen(|appender| {
            let (end, states) = (appender.end(), &appender.producers.states);
            let producers = if states.is_empty() { Vec::new() } else { self.snapshots.print(states, end) };
            ReplicaPoint { start: appender.log.start(), end, producers }
        })
    }

    /// Lets a producer write in a transaction until its marker comes, when all hosts have decided that.
    ///
    /// # Errors
    /// As [`OpenTransactions::admit`](crate::broker::partition::producer_state::transactions::OpenTransactions::admit).
    pub(crate) fn apply_admission(&self, producer_id: i64, epoch: i16, coordinator: i32) -> Result<()> {
        self.with_pen(|appender| appender.producers.states.transactions.admit(producer_id, epoch, coordinator))
    }
}
