//! A partition's view of its idempotent and transactional producers, for Kafka clients and operators.

use std::sync::Arc;

use crate::batch::header::BatchHeader;
use crate::broker::partition::Partition;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::Cursor;

/// A producer that has written to a partition and whose state has not expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ActiveProducer {
    pub(crate) id: i64,
    /// The epoch of the producer's last batch or transaction marker.
    pub(crate) epoch: i16,
    /// The sequence of the producer's last record, or -1 if it has written none in this epoch.
    pub(crate) last_sequence: i32,
    /// The max timestamp of the producer's last batch, or the time of its append if the batch has been deleted.
    pub(crate) last_timestamp: Timestamp,
    /// The highest transaction coordinator epoch that the partition has seen, or -1 before this producer's first marker.
    pub(crate) coordinator_epoch: i32,
    /// The first offset of the producer's open transaction.
    pub(crate) transaction_start: Option<Offset>,
}

impl Partition {
    /// Returns the active producers of this node's replica, ordered by ID. Reads each one's last batch from the log.
    pub(crate) fn active_producers(&self) -> Vec<ActiveProducer> {
        let (entries, coordinator_epoch) = self.with_appender(|appender| {
            let (states, now) = (&appender.producers.states, appender.producers.clock.now());
            (states.active(now), states.transactions.coordinator)
        });
        let described = entries.into_iter().map(|(id, entry)| {
            let (epoch, last) = (entry.epoch.max(entry.marker_epoch.unwrap_or(0)), entry.batches.last());
            let header = last.and_then(|last| self.header_at(last.base_offset));
            ActiveProducer {
                id,
                epoch,
                last_sequence: last.filter(|_| epoch == entry.epoch).map_or(-1, |last| last.last),
                last_timestamp: header.map_or(entry.seen, |header| header.max_timestamp),
                coordinator_epoch: entry.marker_epoch.map_or(-1, |_| coordinator_epoch),
                transaction_start: entry.transaction_start,
            }
        });
        described.collect()
    }

    /// Checks that a producer may append a batch that belongs to no transaction.
    ///
    /// The appender does not check this, because stored Raft entries must replay with the verdicts that they first had.
    ///
    /// # Errors
    /// [`Error::ProducerFenced`] if a transaction marker has a newer epoch, or [`Error::NoTransaction`] if the producer
    /// has an open transaction in this partition.
    pub(crate) fn check_outside_transaction(&self, producer_id: i64, epoch: i16) -> Result<()> {
        if !self.shared.has_transactions() {
            return Ok(());
        }
        let known = self.with_appender(|appender| {
            let entry = appender.producers.states.known(producer_id, appender.producers.clock.now())?;
            Some((entry.epoch.max(entry.marker_epoch.unwrap_or(0)), entry.transaction_start))
        });
        match known {
            Some((current, _)) if epoch < current => Err(Error::ProducerFenced { producer_id, epoch, current }),
            Some((_, Some(_))) => Err(Error::NoTransaction { partition: self.name().clone(), producer_id }),
            _ => Ok(()),
        }
    }

    /// Returns whether the partition is known to have stored a batch of a producer, whose state may have expired since.
    pub(crate) fn has_seen_producer(&self, producer_id: i64) -> bool {
        self.with_appender(|appender| {
            let producers = &appender.producers;
            producers.states.entries.contains_key(&producer_id) || producers.expired.contains(&producer_id)
        })
    }

    /// Reads the header of the batch at `base_offset`. Returns `None` if this node does not have the batch or cannot
    /// read it.
    pub(crate) fn header_at(&self, base_offset: Offset) -> Option<BatchHeader> {
        let log = Some(self.log()).filter(|log| log.remote().is_none())?;
        let fetched = Cursor::new(Arc::clone(log), base_offset).next(log.end()).ok()??;
        let header = *fetched.batch().ok()?.header();
        (header.base_offset == base_offset).then_some(header)
    }
}
