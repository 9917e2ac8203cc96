//! The transactions that are open in a partition, as all its replicas know them.
//!
//! Where a broker is alone, its table of transactions is held while a batch is appended. In a cluster the table is on
//! another node, and old here. So what was decided about the partition itself says which batches count: a producer is
//! admitted, the marker ends that, and a batch that comes without is refused, on all replicas alike. A log does not tell
//! who was admitted: it is noted with how far the replica is.

use std::collections::BTreeMap;

use crate::batch::BatchView;
use crate::batch::header::TRANSACTIONAL_BIT;
use crate::batch::txn_marker::coordinator_of;
use crate::common::error::{Error, Result};
use crate::common::types::TopicPartition;

/// Who may write to a partition in a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OpenTransactions {
    /// The election of the last coordinator that has said something here. An earlier one is late, and not heard: its
    /// word may be on a transaction that has ended since, while the next one of that producer is open.
    pub(crate) coordinator: i32,
    /// By producer id, each with its epoch.
    pub(crate) open: BTreeMap<i64, i16>,
}

impl OpenTransactions {
    /// Admits a producer until a marker comes.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if whoever says so was succeeded; [`Error::ProducerFenced`].
    pub(crate) fn admit(&mut self, producer_id: i64, epoch: i16, coordinator: i32) -> Result<()> {
        self.heed(coordinator)?;
        match self.open.get(&producer_id) {
            Some(current) if *current > epoch => Err(Error::ProducerFenced { producer_id, epoch, current: *current }),
            _ => {
                self.open.insert(producer_id, epoch);
                Ok(())
            }
        }
    }

    /// Judges a batch that is about to be appended. A marker ends its producer's transaction.
    ///
    /// # Errors
    /// [`Error::NoTransaction`], [`Error::ProducerFenced`]; [`Error::NotCoordinator`] for a marker that is late.
    pub(crate) fn judge(&mut self, batch: &BatchView<'_>, partition: &TopicPartition) -> Result<()> {
        let header = batch.header();
        let (producer_id, epoch) = (header.producer_id, header.producer_epoch);
        if header.is_control() {
            self.heed(coordinator_of(batch))?;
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

    fn heed(&mut self, coordinator: i32) -> Result<()> {
        if coordinator < self.coordinator {
            return Err(Error::NotCoordinator { what: "the transactions".into() });
        }
        self.coordinator = coordinator;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    // A batch that comes behind the abort of its transaction is read as if it counted; one that is refused without a
    // reason aborts a transaction that was sound.

    use super::*;
    use crate::batch::header::{ATTRIBUTES_AT, CRC_AT, crc_of, put_field};
    use crate::batch::txn_marker::{Outcome, marker};
    use crate::batch::{BatchBuilder, ProducerStamp};
    use crate::common::record::Record;
    use crate::common::types::{Timestamp, TopicName};

    /// What comes of a batch; a word for each refusal.
    fn judged(open: &mut OpenTransactions, bytes: &[u8]) -> Result<(), &'static str> {
        let partition = TopicPartition { topic: TopicName::new("t").expect("a name"), partition: 0 };
        let batch = BatchView::parse(bytes).expect("a batch");
        open.judge(&batch, &partition).map_err(|error| error.kind())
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
    fn only_whoever_was_admitted_writes_in_a_transaction_until_its_marker_comes() {
        let mut open = OpenTransactions::default();
        let batch = records(7, 3, TRANSACTIONAL_BIT);
        assert_eq!(judged(&mut open, &batch), Err("no_transaction"));
        assert_eq!(judged(&mut open, &records(7, 3, 0)), Ok(()), "it is part of none");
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
    fn a_coordinator_that_was_succeeded_ends_and_admits_nobody() {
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
