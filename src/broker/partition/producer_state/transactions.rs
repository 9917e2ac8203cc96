//! The open transactions of a replicated partition, tracked identically on all its replicas.
//!
//! A standalone broker locks its transaction table while it appends a batch. In a cluster that table is on another
//! node, and the local copy may be stale. So the partition's own Raft entries decide which transactional batches are
//! accepted: an entry admits a producer, its marker ends the admission, and every replica rejects a batch without one.
//! Admissions are not in the partition's log, so they are stored in the replica's Raft snapshot.

use crate::batch::BatchView;
use crate::batch::header::TRANSACTIONAL_BIT;
use crate::batch::txn_marker::coordinator_of;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicPartition;

/// The producers that may currently write transactional batches to a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OpenTransactions {
    /// The highest transaction coordinator epoch seen in this partition. Commands from an older coordinator are
    /// rejected, because they may refer to a finished transaction while the producer's next one is open.
    pub(crate) coordinator: i32,
    /// The epoch of each producer that has an open transaction in this partition, by producer ID.
    pub(crate) open: SortedMap<i64, i16>,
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
