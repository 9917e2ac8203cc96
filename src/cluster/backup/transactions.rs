//! Tells which transactional batches were written after the moment of a backup (BACKUP-3).

use std::time::Duration;

use crate::batch::BatchView;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::registry::Registry;
use crate::cluster::protocol::node::Batch;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicIdPartition};
use crate::kafka::txn::metadata::{TransactionMetadata, TransactionState};
use crate::kafka::txn::state_store::{Table, TxnRecord};
use crate::log::isolation::TRANSACTION_TOPIC;

/// The transactions whose outcome was not decided at the moment of the backup, including those that began later.
///
/// For each partition and producer it has the offset at which the first of them starts. The coordinator has recorded that
/// offset before the producer could write (TXN-1), and it lies after the marker of the producer's previous transaction.
#[derive(Default)]
pub(super) struct Undecided(SortedMap<(TopicIdPartition, i64), Offset>);

impl Undecided {
    /// Returns the transactions that are open in the backup's copy of the transaction changelog.
    pub(super) fn open_in(registry: &Registry) -> Result<Self> {
        let (mut this, mut table) = (Self::default(), Table::default());
        if Changelog::exists(registry, TRANSACTION_TOPIC) {
            Changelog::follow(registry, TRANSACTION_TOPIC, Duration::ZERO, |key, value| {
                TxnRecord::decode(key, value).map(|record| _ = table.apply(record))
            })?;
        }
        table.producers.values().for_each(|producer| this.add(producer));
        Ok(this)
    }

    /// Adds the transactions that are open in `batch`, a later part of the transaction changelog.
    pub(super) fn add_later(&mut self, batch: &Batch) -> Result<()> {
        let malformed = || Error::InvalidRecord {
            what: format!("cannot decode offset {} of {TRANSACTION_TOPIC}; use the cluster's release", batch.base),
        };
        for record in BatchView::parse(&batch.bytes).map_err(|_| malformed())?.records() {
            let record = record.map_err(|_| malformed())?;
            let value = (!record.is_tombstone()).then(|| record.value());
            let decoded = TxnRecord::decode(record.key().unwrap_or_default(), value).map_err(|_| malformed())?;
            if let TxnRecord::Producer(_, Some(producer)) = decoded {
                self.add(&producer);
            }
        }
        Ok(())
    }

    fn add(&mut self, producer: &TransactionMetadata) {
        for (key, from) in producer.partitions.iter().filter(|_| producer.stage == TransactionState::Open) {
            let first = self.0.entry((*key, producer.id)).or_insert(*from);
            *first = (*first).min(*from);
        }
    }

    /// Returns the producer ID of `batch` if it holds records or the marker of an undecided transaction.
    pub(super) fn producer_of(&self, key: TopicIdPartition, batch: &Batch) -> Option<i64> {
        let view = BatchView::parse(&batch.bytes).ok()?;
        let (header, id) = (view.header(), view.header().producer_id);
        (header.is_transactional() && batch.base >= *self.0.get(&(key, id))?).then_some(id)
    }
}
