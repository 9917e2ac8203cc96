//! The open transactions of a replicated partition, tracked identically on all its replicas.
//!
//! A standalone broker locks its transaction table while it appends a batch. In a cluster that table is on another
//! node, and the local copy may be stale. So the partition's own Raft entries decide which transactional batches are
//! accepted: an entry admits a producer, its marker ends the admission, and every replica rejects a batch without one.
//! Admissions are not in the partition's log, so they are stored in the replica's Raft snapshot.
//!
//! The partition's leader proposes the admission together with the transaction's first batch. The transaction may end while
//! that entry is on its way, so the admission names an offset at which it was still open. It has no effect if the producer has
//! a marker from there on. A stored Raft entry can also have an admission from the coordinator, which names no offset.

use crate::batch::BatchView;
use crate::batch::header::TRANSACTIONAL_BIT;
use crate::batch::txn_marker::coordinator_of;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicPartition};

/// The number of producers whose last marker a partition remembers.
const MARKERS_KEPT: usize = 512;

/// The producers that may currently write transactional batches to a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OpenTransactions {
    /// The highest transaction coordinator epoch seen in this partition. Commands from an older coordinator are
    /// rejected, because they may refer to a finished transaction while the producer's next one is open.
    pub(crate) coordinator: i32,
    /// The epoch of each producer that has an open transaction in this partition, by producer ID.
    pub(crate) open: SortedMap<i64, i16>,
    /// `None` until the first [`admit_since`](Self::admit_since).
    pub(crate) markers: Option<RecentMarkers>,
}

/// The transaction markers near the end of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RecentMarkers {
    /// The offset from which no producer's last marker is missing.
    pub(crate) complete_from: Offset,
    /// The offset of each producer's last marker.
    pub(crate) last: SortedMap<i64, Offset>,
}

impl OpenTransactions {
    /// Allows a producer to write transactional batches to this partition until its next transaction marker.
    /// `coordinator` is the epoch of the transaction coordinator that asks for this.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if the coordinator epoch is stale, or [`Error::ProducerFenced`] if the producer epoch
    /// is stale.
    pub(crate) fn admit(&mut self, producer_id: i64, epoch: i16, coordinator: i32) -> Result<()> {
        self.check_coordinator_epoch(coordinator)?;
        match self.open.get(&producer_id) {
            Some(current) if *current > epoch => Err(Error::ProducerFenced { producer_id, epoch, current: *current }),
            _ => {
                self.open.insert(producer_id, epoch);
                Ok(())
            }
        }
    }

    /// Admits a producer whose transaction was open at the offset `since`, unless that may have ended. `end` is the log end
    /// offset. Returns whether it has admitted the producer.
    #[cfg(feature = "listener")]
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn admit_since(&mut self, producer_id: i64, epoch: i16, since: Offset, end: Offset) -> bool {
        self.markers.get_or_insert_with(|| RecentMarkers { complete_from: end, last: SortedMap::new() });
        self.has_no_marker_since(producer_id, since, end) && self.admit(producer_id, epoch, self.coordinator).is_ok()
    }

    /// Returns whether the producer is known to have no marker from the offset `since` to the log end offset `end`.
    #[cfg(feature = "listener")]
    pub(crate) fn has_no_marker_since(&self, producer_id: i64, since: Offset, end: Offset) -> bool {
        self.markers.as_ref().map_or(end <= since, |markers| {
            markers.complete_from <= since && markers.last.get(&producer_id).is_none_or(|marker| *marker < since)
        })
    }

    /// Records that a marker of the producer has been appended at `offset`.
    pub(crate) fn record_marker(&mut self, producer_id: i64, offset: Offset) {
        let Some(RecentMarkers { complete_from, last }) = &mut self.markers else { return };
        last.insert(producer_id, offset);
        if last.len() > MARKERS_KEPT {
            *complete_from = last.values().min().map_or(offset, |oldest| oldest + 1);
            last.retain(|_, marker| marker >= complete_from);
        }
    }

    /// Checks that a batch about to be appended belongs to an open transaction, if it is transactional. A marker ends
    /// its producer's transaction.
    ///
    /// # Errors
    /// [`Error::NoTransaction`] or [`Error::ProducerFenced`] for a data batch, or [`Error::NotCoordinator`] for a
    /// marker from a stale coordinator.
    pub(crate) fn check_batch(&mut self, batch: &BatchView<'_>, partition: &TopicPartition) -> Result<()> {
        let header = batch.header();
        let (producer_id, epoch) = (header.producer_id, header.producer_epoch);
        if header.is_control() {
            self.check_coordinator_epoch(coordinator_of(batch))?;
            self.open.remove(&producer_id);
            return Ok(());
        }
        if header.attributes & TRANSACTIONAL_BIT == 0 {
            return Ok(());
        }
        match self.open.get(&producer_id) {
            Some(current) if *current == epoch => Ok(()),
            Some(current) if *current > epoch => Err(Error::ProducerFenced { producer_id, epoch, current: *current }),
            _ => Err(Error::NoTransaction { partition: partition.clone(), producer_id }),
        }
    }

    fn check_coordinator_epoch(&mut self, coordinator: i32) -> Result<()> {
        if coordinator < self.coordinator {
            return Err(Error::NotCoordinator { what: "the transactions".into() });
        }
        self.coordinator = coordinator;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    // A batch accepted after its transaction's abort marker could be read as committed. A batch that is wrongly
    // rejected aborts a valid transaction.

    use super::*;
    use crate::batch::header::{ATTRIBUTES_AT, CRC_AT, crc_of, put_field};
    use crate::batch::txn_marker::{Outcome, marker};
    use crate::batch::{BatchBuilder, ProducerStamp};
    use crate::common::record::Record;
    use crate::common::types::{Timestamp, TopicName};

    /// Checks a batch and returns the error kind if it is rejected.
    fn judged(open: &mut OpenTransactions, bytes: &[u8]) -> Result<(), &'static str> {
        let partition = TopicPartition { topic: TopicName::new("t").expect("a name"), partition: 0 };
        let batch = BatchView::parse(bytes).expect("a batch");
        open.check_batch(&batch, &partition).map_err(|error| error.kind())
    }

    fn records(id: i64, epoch: i16, attributes: i16) -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        builder.stamp(ProducerStamp { id, epoch, base_sequence: 0 });
        builder.push(&Record::new(b"value"), Timestamp(0)).expect("it fits");
        let mut bytes = builder.take();
        put_field(&mut bytes, ATTRIBUTES_AT, attributes.to_be_bytes());
        let crc = crc_of(&bytes);
        put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
        bytes
    }

    #[test]
    fn transactional_batch_needs_admission_until_marker() {
        let mut open = OpenTransactions::default();
        let batch = records(7, 3, TRANSACTIONAL_BIT);
        assert_eq!(judged(&mut open, &batch), Err("no_transaction"));
        assert_eq!(judged(&mut open, &records(7, 3, 0)), Ok(()), "the batch is not transactional");
        for outcome in [Outcome::Aborted, Outcome::Committed] {
            open.admit(7, 3, 1).expect("it is the coordinator");
            assert_eq!((judged(&mut open, &batch), judged(&mut open, &batch)), (Ok(()), Ok(())));
            assert_eq!(judged(&mut open, &records(8, 3, TRANSACTIONAL_BIT)), Err("no_transaction"), "another's");
            assert_eq!(judged(&mut open, &marker(7, 3, 1, outcome)), Ok(()));
            assert_eq!(judged(&mut open, &batch), Err("no_transaction"), "it is late");
        }
        open.admit(7, 4, 1).expect("its successor");
        assert_eq!(judged(&mut open, &batch), Err("producer_fenced"), "the next transaction is another's");
        assert_eq!(judged(&mut open, &records(7, 5, TRANSACTIONAL_BIT)), Err("no_transaction"));
        assert_eq!(open.admit(7, 3, 1).map_err(|error| error.kind()), Err("producer_fenced"));
    }

    #[test]
    #[cfg(feature = "listener")]
    fn admission_that_may_come_after_its_marker_has_no_effect() {
        let mut open = OpenTransactions::default();
        assert!(!open.admit_since(7, 0, 9, 10), "the batch at offset 9 may be a marker");
        assert!(open.admit_since(7, 0, 10, 12));
        assert_eq!(judged(&mut open, &marker(7, 0, 1, Outcome::Aborted)), Ok(()));
        open.record_marker(7, 12);
        assert!(!open.admit_since(7, 0, 12, 13));
        assert_eq!(judged(&mut open, &records(7, 0, TRANSACTIONAL_BIT)), Err("no_transaction"));
        assert!(open.admit_since(8, 0, 12, 13), "the marker is another producer's");
        (0..512).for_each(|other| open.record_marker(100 + other, 13 + other.cast_unsigned()));
        assert!(!open.admit_since(7, 0, 12, 525), "its marker is forgotten");
        assert!(open.admit_since(7, 0, 13, 525));
        assert_eq!(open.markers.map(|markers| markers.last.len()), Some(512));
    }

    #[test]
    fn stale_coordinator_cannot_end_or_admit_transactions() {
        let mut open = OpenTransactions::default();
        open.admit(7, 0, 5).expect("the first");
        assert_eq!(judged(&mut open, &marker(7, 0, 6, Outcome::Aborted)), Ok(()), "its successor ends it");
        open.admit(7, 0, 6).expect("and admits the next");
        let late = marker(7, 0, 5, Outcome::Aborted);
        assert_eq!(judged(&mut open, &late), Err("not_coordinator"));
        assert_eq!(open.admit(8, 0, 5).map_err(|error| error.kind()), Err("not_coordinator"));
        assert_eq!(judged(&mut open, &records(7, 0, TRANSACTIONAL_BIT)), Ok(()), "it is still open");
    }
}
