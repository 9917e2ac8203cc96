//! Describes transactions, and aborts them for an operator.

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::Result;
use crate::common::sorted::CompactSort;
use crate::common::types::{TopicIdPartition, TopicPartition};
use crate::log::isolation::AbortResult;
use crate::wire::protocol::transactions::TransactionDescription;

use super::coordinator::{TransactionCoordinator, Transactions};
use super::metadata::{TransactionMetadata, TransactionState};

impl Broker {
    /// Describes the transactional IDs that the caller may describe, sorted. Used by the CLI; not a stable API.
    ///
    /// # Errors
    /// Fails if another node is the coordinator, or if the transaction log cannot be read.
    #[doc(hidden)]
    pub fn transactions(&self) -> Result<Vec<TransactionDescription>> {
        self.registry().context().check_open()?;
        let mut all = describe(self, None)?;
        all.retain(|it| self.caller().may(Operation::Describe, &Resource::transactional_id(&*it.transactional_id)));
        for described in &mut all {
            described
                .partitions
                .retain(|it| self.caller().may(Operation::Describe, &Resource::topic(it.topic.as_str())));
        }
        Ok(all)
    }

    /// Aborts the open transaction of a transactional ID and fences its producer. Returns false if none is open. Used by
    /// the CLI; not a stable API.
    ///
    /// # Errors
    /// Fails if the caller may not write with this ID, another node is the coordinator, or the abort cannot be written.
    #[doc(hidden)]
    pub fn abort_transaction(&self, transactional_id: &str) -> Result<bool> {
        self.caller().check(Operation::Write, &Resource::transactional_id(transactional_id))?;
        self.registry().context().check_open()?;
        self.all_groups().check_coordinates()?;
        let Some(coordinator) = Transactions::if_any(self)? else { return Ok(false) };
        let mut was_open = false;
        coordinator.fence(self, transactional_id, false, |producer| {
            was_open = producer.stage == TransactionState::Open;
            was_open
        })?;
        Ok(was_open)
    }
}

/// Describes those of the transactional IDs in `only` that exist, or all of them. Does not authorize. May block.
///
/// # Errors
/// Fails if another node is the coordinator, or if the transaction log cannot be read.
pub(crate) fn describe(broker: &Broker, only: Option<&[&str]>) -> Result<Vec<TransactionDescription>> {
    broker.all_groups().check_coordinates()?;
    let Some(coordinator) = Transactions::if_any(broker)? else { return Ok(Vec::new()) };
    coordinator.expire(broker);
    let copy = |(name, producer): (&String, &TransactionMetadata)| (name.clone(), producer.clone());
    let producers: Vec<_> = {
        let table = coordinator.store.table.read();
        match only {
            Some(names) => names.iter().filter_map(|name| table.producers.get_key_value(*name)).map(copy).collect(),
            None => table.producers.iter().map(copy).collect(),
        }
    };
    // A deposed coordinator's state may be stale.
    coordinator.store.changelog.confirm()?;
    let topics = &broker.registry().context().meta;
    let describe = |(transactional_id, producer): (String, TransactionMetadata)| {
        let named =
            |(topic, partition): TopicIdPartition| Some(TopicPartition { topic: topics.name_of(topic)?, partition });
        let mut partitions: Vec<_> = producer.partitions.into_keys().filter_map(named).collect();
        partitions.compact_sort();
        TransactionDescription {
            transactional_id,
            state: producer.stage.name().into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            timeout: producer.timeout,
            started: (producer.stage != TransactionState::Fresh).then_some(producer.began),
            partitions,
        }
    };
    Ok(producers.into_iter().map(describe).collect())
}

impl TransactionCoordinator {
    /// Returns each partition of an open transaction, with the ID and epoch of the producer that may write to it.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn open_partitions(&self) -> Vec<(TopicIdPartition, i64, i16)> {
        let table = self.store.table.read();
        let open = table.producers.values().filter(|producer| producer.stage == TransactionState::Open);
        open.flat_map(|producer| producer.partitions.keys().map(|key| (*key, producer.id, producer.epoch))).collect()
    }

    /// Aborts the transaction that the producer `id` has open in the partition `place`, and fences the producer.
    ///
    /// Kafka writes a marker to that partition only, to end a transaction that its coordinator has lost track of. Here
    /// the coordinator knows every open transaction, and one marker would let the rest of it commit. So the whole
    /// transaction is aborted.
    ///
    /// # Errors
    /// Fails if this node is no longer the coordinator, or if the abort cannot be written.
    pub(super) fn abort_in_partition(
        &self,
        broker: &Broker,
        place: TopicIdPartition,
        id: i64,
        epoch: i16,
    ) -> Result<AbortResult> {
        let name = self.store.table.read().producers.iter().find(|(_, it)| it.id == id).map(|(name, _)| name.clone());
        let mut result = AbortResult::NotOpen;
        if let Some(name) = name {
            self.fence(broker, &name, true, |producer| {
                result = match producer.stage {
                    TransactionState::Aborting | TransactionState::Aborted if producer.before == Some((id, epoch)) => {
                        AbortResult::Aborted
                    }
                    _ if producer.id != id || !producer.partitions.contains_key(&place) => AbortResult::NotOpen,
                    _ if epoch < producer.epoch => AbortResult::StaleEpoch,
                    TransactionState::Committing => AbortResult::Committing,
                    _ => AbortResult::Aborted,
                };
                result == AbortResult::Aborted
            })?;
        }
        self.store.changelog.confirm().map(|()| result)
    }
}
