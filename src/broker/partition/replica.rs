//! Operations of a cluster node on its replica of a partition: applying committed entries, copying missing batches, and
//! removing the replica.

use std::sync::Arc;

use crate::batch::header::{FILLER_OFFSETS_MAX, deletion_fillers};
use crate::batch::{BatchView, filler};
use crate::broker::partition::Partition;
#[cfg(feature = "network")]
use crate::broker::partition::appender::NO_RECORDS;
#[cfg(feature = "listener")]
use crate::broker::partition::producer_state::transactions::OpenTransactions;
#[cfg(feature = "network")]
use crate::broker::partition::replication::ReplicaPoint;
use crate::common::config::Acks;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
#[cfg(feature = "network")]
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;
use crate::log::proxy::ProxyLog;
use crate::log::staging::{SharedBatch, StagedSync, StagingOwner};
use crate::log::writer::EncodedBatch;
#[cfg(feature = "network")]
use crate::platform::time::Clock;

impl Partition {
    /// Returns a log that reads this replicated partition from other nodes, up to at least the committed offset `end`.
    ///
    /// # Errors
    /// [`Error::Timeout`] if no replica responds.
    pub(crate) fn open_proxy(&self, end: Offset) -> Result<Arc<Log>> {
        let others = &self.replicated.as_ref().expect("the partition is replicated").others;
        let remote = ProxyLog::new(Arc::clone(others) as _, Arc::clone(&self.shared.appended));
        remote.advance_offsets(0..end);
        remote.offset_of(Start::Earliest)?;
        self.log().open_proxy(remote)
    }

    /// Removes this node's replica: makes readers fetch from other nodes through a proxy log, and empties the local
    /// log.
    ///
    /// # Errors
    /// The errors of [`Log::discard`](crate::log::Log::discard).
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn discard(self: &Arc<Self>) -> Result<()> {
        let others = &self.replicated.as_ref().expect("only replicas are discarded").others;
        self.with_appender(|appender| {
            let read = self.log();
            if read.remote().is_none() {
                read.replace_with(
                    read.open_proxy(ProxyLog::new(Arc::clone(others) as _, Arc::clone(&self.shared.appended)))?,
                );
            }
            appender.writer.unstage()?;
            let was_read = appender.log.is_superseded();
            if !appender.is_closed && (was_read || appender.log.end() > 0) {
                (appender.log, appender.writer) = appender.log.discard()?;
                appender.log.set_truncation_listener(Arc::<Self>::downgrade(self));
            }
            Ok(())
        })
    }

    /// Makes readers use the local log instead of fetching from other nodes. Call this once the local log has caught
    /// up.
    #[cfg(feature = "network")]
    pub(crate) fn read_locally(&self) {
        if self.log().remote().is_some() {
            self.with_appender(|appender| self.log().replace_with(Arc::clone(&appender.log)));
        }
    }

    /// Sets the logical clock of the shard that applies entries to this partition. It changes when the shard splits.
    #[cfg(feature = "network")]
    pub(crate) fn set_clock(&self, clock: &Clock) {
        self.with_appender(|appender| appender.producers.clock = clock.clone());
    }

    /// Appends a batch that the cluster has committed to the local log.
    ///
    /// # Errors
    /// The errors of [`start_append`](Self::start_append), or [`Error::InvalidRecord`] if the bytes are not exactly one batch
    /// with the stated number of offsets.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn apply(&self, expected: Option<Offset>, appending: EncodedBatch<'_>) -> Result<Offset> {
        let invalid = |what: String| Error::InvalidRecord { what };
        let batch = BatchView::parse(appending.bytes).map_err(|error| invalid(error.to_string()))?;
        let offsets = batch.header().end_offset() - batch.header().base_offset;
        if batch.bytes().len() != appending.bytes.len() || offsets != u64::from(appending.count) {
            return Err(invalid(format!("expected exactly one batch of {} offsets", appending.count)));
        }
        self.with_appender(|appender| appender.append_at(expected, appending, Acks::Replicated))
    }

    /// Applies a committed batch of which only the header is known, padded to its length. That is enough to reject it, or to
    /// replay it. If it has to be written, the inner error is the offset up to which the log must be [copied](Self::copy)
    /// first.
    ///
    /// # Errors
    /// The errors of [`apply`](Self::apply).
    #[cfg(feature = "network")]
    pub(crate) fn apply_header(
        &self,
        expected: Option<Offset>,
        padded: EncodedBatch<'_>,
    ) -> Result<Result<Offset, Offset>> {
        self.with_appender(|appender| {
            let end = appender.end() + u64::from(padded.count);
            appender.lacks_records = true;
            let applied = appender.append_at(expected, padded, Acks::Replicated);
            appender.lacks_records = false;
            match applied {
                Err(Error::Closed { what: NO_RECORDS }) => Ok(Err(end)),
                applied => applied.map(Ok),
            }
        })
    }

    /// Stages a batch that is not committed yet; see [`LogWriter::stage`](crate::log::writer::LogWriter::stage). Returns `None`
    /// if it is not staged, for whatever reason.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn stage(&self, batch: SharedBatch, ahead: u64, owner: &Arc<dyn StagingOwner>) -> Option<StagedSync> {
        self.with_appender(|appender| {
            let is_at_end =
                !appender.is_closed && appender.end() == appender.log.end() && !appender.log.is_superseded();
            is_at_end.then(|| appender.writer.stage(batch, ahead, owner).ok())??
        })
    }

    /// Appends a batch copied from another replica at `offsets`, unless the local log already has it.
    ///
    /// The batch's Raft entry does not count as applied yet. When that entry is applied later, the appender sees that
    /// the batch is already in the log and does not write it again, as in the replay after a restart.
    ///
    /// # Errors
    /// The errors of [`LogWriter::append`](crate::log::writer::LogWriter::append).
    pub(crate) fn copy(&self, offsets: std::ops::Range<Offset>, appending: EncodedBatch<'_>) -> Result<()> {
        self.with_appender(|appender| {
            let here = appender.log.end();
            if offsets.end <= here {
                return Ok(());
            }
            appender.replay_offset.get_or_insert(here);
            // Batch boundaries are identical on all replicas, except for the filler batches written below.
            let offsets = if offsets.start < here { offsets.end..offsets.end } else { offsets };
            // Fill the gap that compaction or retention has left.
            while appender.log.end() < offsets.start {
                let count = (offsets.start - appender.log.end()).min(FILLER_OFFSETS_MAX) as u32;
                let (bytes, max_timestamp) = (&mut filler(count)[..], appending.max_timestamp);
                appender.writer.append(EncodedBatch { bytes, count, max_timestamp })?;
            }
            if offsets.is_empty() {
                return Ok(());
            }
            BatchView::parse(appending.bytes).iter().for_each(|batch| self.transactions().note(batch));
            appender.writer.append(appending).map(drop)
        })
    }

    /// Extends the log to at least `end` with filler batches that hold no records.
    ///
    /// # Errors
    /// The errors of [`copy`](Self::copy).
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn skip_to(&self, end: Offset) -> Result<()> {
        self.copy(end..end, EncodedBatch { bytes: &mut [], count: 0, max_timestamp: Timestamp(0) })
    }

    /// Extends the log to at least `end` with filler batches that stand for deleted records.
    ///
    /// # Errors
    /// The errors of [`copy`](Self::copy).
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn skip_deleted(&self, end: Offset) -> Result<()> {
        deletion_fillers(self.local_log().end()..end).try_for_each(|(offsets, mut bytes)| {
            let count = (offsets.end - offsets.start) as u32;
            self.copy(offsets, EncodedBatch { bytes: &mut bytes, count, max_timestamp: Timestamp(0) })
        })
    }

    /// Returns this replica's log start offset, the offset up to which it has applied Raft entries, and its producer
    /// state.
    #[cfg(feature = "network")]
    pub(crate) fn point(&self) -> ReplicaPoint {
        self.with_appender(|appender| {
            let (end, states) = (appender.end(), &appender.producers.states);
            let producers = if states.is_empty() { Vec::new() } else { self.snapshots.serialize(states, end) };
            ReplicaPoint { start: appender.log.start(), end, producers }
        })
    }

    /// Makes a standalone partition, to which a replica's batches were [copied](Self::copy), ready for appends. It gets the
    /// log start offset of `point`, and its producer state except for the producers in `forgotten`. Closing the partition
    /// persists that state.
    ///
    /// # Errors
    /// The errors of [`rewind_to`](Self::rewind_to), or a failure to write the first producer snapshot.
    #[cfg(feature = "network")]
    pub(crate) fn make_standalone(&self, point: &ReplicaPoint, forgotten: &SortedSet<i64>) -> Result<()> {
        self.rewind_to(point)?;
        self.with_appender(|appender| {
            appender.replay_offset = None;
            appender.producers.states.transactions = OpenTransactions::default();
            appender.producers.states.entries.retain(|id, _| !forgotten.contains(id));
        });
        if !point.producers.is_empty() {
            // Only a partition that has a snapshot writes another when it closes.
            self.snapshots.write_first(|| 0)?;
            self.log().flush().note_producers();
        }
        Ok(())
    }

    /// Applies a committed Raft entry that allows a producer to write transactional batches to this partition until its
    /// next transaction marker. `coordinator` is the epoch of the transaction coordinator.
    ///
    /// # Errors
    /// The errors of
    /// [`OpenTransactions::admit`](crate::broker::partition::producer_state::transactions::OpenTransactions::admit).
    pub(crate) fn apply_admission(&self, producer_id: i64, epoch: i16, coordinator: i32) -> Result<()> {
        self.with_appender(|appender| appender.producers.states.transactions.admit(producer_id, epoch, coordinator))
    }

    /// Calls `access` with the replica's open transactions and its log end offset.
    #[cfg(feature = "listener")]
    pub(crate) fn with_transactions<R>(&self, access: impl FnOnce(&mut OpenTransactions, Offset) -> R) -> R {
        self.with_appender(|appender| {
            let end = appender.end();
            access(&mut appender.producers.states.transactions, end)
        })
    }
}
