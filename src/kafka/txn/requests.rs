//! The coordinator's side of a producer's requests: starting an epoch, adding partitions and offsets to a transaction,
//! and ending it. The [coordinator](super::coordinator) states the invariants TXN-1 to TXN-4.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::txn_marker::Outcome;
use crate::broker::Broker;
use crate::broker::group::offset_record::Key;
use crate::broker::partition::Partition;
use crate::broker::state_store::writer_fence::current_ends;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicIdPartition};
use crate::log::sync_many::sync_all;

use super::coordinator::{CompletionResult, TransactionCoordinator, failed, time};
use super::metadata::{PendingCommit, ProducerIdAndEpoch, TransactionMetadata, TransactionState};
use crate::wire::protocol::error_code;

impl TransactionCoordinator {
    /// Handles InitProducerId for a transactional ID: fences any previous producer, aborts its open transaction, and
    /// returns the new producer ID and epoch.
    ///
    /// # Errors
    /// A Kafka error code, such as `PRODUCER_FENCED` or `CONCURRENT_TRANSACTIONS`.
    pub(crate) fn begin(
        &self,
        broker: &Broker,
        claim: ProducerIdAndEpoch<'_>,
        timeout: Duration,
    ) -> Result<(i64, i16), i16> {
        let fresh = broker.registry().context().producer_ids.unnamed().map_err(failed)?;
        // A producer that reinitializes sends its current ID and epoch.
        let before = (claim.id != -1).then_some((claim.id, claim.epoch));
        let check = |producer: &TransactionMetadata| match before {
            Some(before) if before != (producer.id, producer.epoch) && Some(before) != producer.before => {
                Err(error_code::PRODUCER_FENCED)
            }
            _ => Ok(()),
        };
        self.fence(broker, claim.name, before.is_some(), |producer| check(producer).is_ok()).map_err(failed)?;
        let began = time(broker.registry());
        let (end, id, epoch) = {
            let mut table = self.store.table.write();
            let known = table.producers.get(claim.name);
            known.map_or(Ok(()), check)?;
            let (id, epoch) = match known {
                Some(producer) if producer.is_in_progress() => return Err(error_code::CONCURRENT_TRANSACTIONS),
                // The epoch was bumped for this producer, and has not been used. `i16::MAX` is only for fencing.
                Some(producer) if before.is_some() && producer.before == before && producer.epoch < i16::MAX => {
                    (producer.id, producer.epoch)
                }
                Some(producer) if producer.epoch < i16::MAX - 1 => (producer.id, producer.epoch + 1),
                _ => (fresh, 0),
            };
            let producer = TransactionMetadata { began, before, ..TransactionMetadata::new(id, epoch, timeout) };
            (self.write_metadata(&mut table, claim.name, producer).map_err(failed)?, id, epoch)
        };
        self.store.changelog.sync_to(end).map_err(failed)?;
        Ok((id, epoch))
    }

    /// Applies `change` to the metadata of the producer's open transaction, starting one if needed. Waits until the
    /// result is durable, because a partition must be persisted as part of the transaction before the producer writes
    /// to it (invariant TXN-1).
    ///
    /// # Errors
    /// A Kafka error code if the producer is unknown or fenced, its last transaction is still completing, or `change`
    /// or the write fails.
    fn change(
        &self,
        broker: &Broker,
        claim: ProducerIdAndEpoch<'_>,
        change: impl FnOnce(&mut TransactionMetadata) -> Result<(), i16>,
    ) -> Result<(), i16> {
        let now = time(broker.registry());
        let end = {
            let mut table = self.store.table.write();
            let known = table.find(claim)?;
            let mut producer = known.clone();
            match producer.stage {
                TransactionState::Open => {}
                TransactionState::Committing | TransactionState::Aborting => {
                    return Err(error_code::CONCURRENT_TRANSACTIONS);
                }
                TransactionState::Fresh | TransactionState::Committed | TransactionState::Aborted => {
                    (producer.stage, producer.began) = (TransactionState::Open, now);
                    producer.before = None;
                }
            }
            change(&mut producer)?;
            let is_same = known.stage == producer.stage
                && known.partitions == producer.partitions
                && known.commits == producer.commits;
            match is_same {
                // Another request may have written the same change without having synced it yet.
                true => self.store.changelog.end(),
                false => self.write_metadata(&mut table, claim.name, producer).map_err(failed)?,
            }
        };
        self.store.changelog.sync_to(end).map_err(failed)
    }

    /// Adds partitions to the producer's transaction before the producer writes to them.
    ///
    /// # Errors
    /// As [`change`](Self::change).
    pub(crate) fn add(
        &self,
        broker: &Broker,
        claim: ProducerIdAndEpoch<'_>,
        partitions: &[Arc<Partition>],
    ) -> Result<(), i16> {
        let replicated: Vec<_> = partitions.iter().filter(|partition| partition.is_replicated()).collect();
        // This node's view of a partition can be old. A start from that view would move the last stable offset back, and
        // could precede the marker of the producer's previous transaction.
        let ends = current_ends(&replicated).map_err(failed)?;
        let ends = SortedMap::from_iter(replicated.iter().map(|partition| partition.log().partition_key()).zip(ends));
        self.change(broker, claim, |producer| {
            for partition in partitions {
                let log = partition.log();
                let committed = ends.get(&log.partition_key()).copied().unwrap_or(0);
                producer.partitions.entry(log.partition_key()).or_insert_with(|| log.known_end().max(committed));
            }
            Ok(())
        })
    }

    /// Checks that the producer has an open transaction, which includes the partition `place` if one is given.
    ///
    /// # Errors
    /// `TRANSACTION_ABORTABLE` if it has none, or another code if the producer is unknown or fenced, or its transaction
    /// is completing.
    pub(crate) fn verify(&self, claim: ProducerIdAndEpoch<'_>, place: Option<TopicIdPartition>) -> Result<(), i16> {
        let table = self.store.table.read();
        let producer = table.find(claim)?;
        match producer.stage {
            TransactionState::Open if place.is_none_or(|place| producer.partitions.contains_key(&place)) => Ok(()),
            TransactionState::Committing | TransactionState::Aborting => Err(error_code::CONCURRENT_TRANSACTIONS),
            _ => Err(error_code::TRANSACTION_ABORTABLE),
        }
    }

    /// Adds group offsets to the transaction. They are committed if the transaction commits, unless the group has
    /// committed other offsets for the same partitions since this call.
    ///
    /// `check_member` runs under the lock that makes the offsets pending. If it succeeds just before a rebalance, the next
    /// owner of a partition therefore finds its offset unstable.
    ///
    /// # Errors
    /// As [`change`](Self::change), or the error of `check_member`.
    pub(crate) fn commit_later(
        &self,
        broker: &Broker,
        claim: ProducerIdAndEpoch<'_>,
        group: &str,
        commits: SortedMap<TopicIdPartition, PendingCommit>,
        check_member: impl FnOnce() -> Result<(), i16>,
    ) -> Result<(), i16> {
        // Sync the records first. If a power failure lost them but kept the offset, the group would skip new records.
        let mut consumed = Vec::with_capacity(commits.len());
        for (place, commit) in &commits {
            let partition = broker.registry().partition(*place).map_err(failed)?;
            let end = commit.offset.max(0).cast_unsigned().min(partition.log().end());
            consumed.push((partition, end));
        }
        let ends: Vec<_> = consumed.iter().map(|(partition, end)| (partition.log(), *end)).collect();
        sync_all(&ends).into_iter().try_for_each(|synced| synced.map_err(failed))?;
        let offsets = broker.all_groups().offsets().map_err(failed)?;
        let keys = commits.keys().map(|(topic, partition)| Key::new(*topic, *partition, group)).collect();
        let mut ranked_to = None;
        self.change(broker, claim, |producer| {
            check_member()?;
            ranked_to = offsets.add_pending(producer.key(), keys).map_err(failed)?;
            producer.commits.extend(commits.into_iter().map(|(place, commit)| ((group.to_owned(), place), commit)));
            Ok(())
        })?;
        ranked_to.map_or(Ok(()), |end| offsets.changelog().sync_to(end)).map_err(failed)
    }

    /// Returns a guard that keeps the producer's transaction open while the caller appends to the partition `place`, so
    /// that no batch lands after the transaction's commit or abort marker (invariant TXN-3).
    ///
    /// # Errors
    /// A Kafka error code if the producer is unknown or fenced, or the partition is not in its open transaction.
    pub(crate) fn writing(
        &self,
        claim: ProducerIdAndEpoch<'_>,
        place: TopicIdPartition,
    ) -> Result<impl Drop + '_, i16> {
        self.open_in(claim, place).map(|(table, _)| table)
    }

    /// Returns the locked table, and the offset at which the producer's open transaction starts in the partition `place`.
    ///
    /// # Errors
    /// As [`writing`](Self::writing).
    pub(super) fn open_in(
        &self,
        claim: ProducerIdAndEpoch<'_>,
        place: TopicIdPartition,
    ) -> Result<(impl Drop + '_, Offset), i16> {
        let table = self.store.table.read();
        let producer = table.find(claim).map_err(|code| match code {
            error_code::PRODUCER_FENCED => error_code::INVALID_PRODUCER_EPOCH,
            code => code,
        })?;
        let start = producer.partitions.get(&place).copied().filter(|_| producer.stage == TransactionState::Open);
        Ok((table, start.ok_or(error_code::INVALID_TXN_STATE)?))
    }

    /// Checks that producer `id` is not registered under a transactional ID other than `name`, in this node's copy of
    /// the state. Whether the transaction is open is checked later, by the partition's replicas.
    ///
    /// # Errors
    /// `INVALID_PRODUCER_ID_MAPPING`.
    pub(crate) fn check_name(&self, name: &str, id: i64) -> Result<(), i16> {
        let table = self.store.table.read();
        let is_known = table.producers.get(name).is_some_and(|producer| producer.id == id);
        if is_known || table.producers.values().all(|producer| producer.id != id) {
            return Ok(());
        }
        Err(error_code::INVALID_PRODUCER_ID_MAPPING)
    }

    /// Commits or aborts the producer's transaction. Repeating the call with the same outcome succeeds.
    ///
    /// # Errors
    /// A Kafka error code if the producer is unknown or fenced, the outcome conflicts with the state, or a write fails.
    pub(crate) fn end(&self, broker: &Broker, claim: ProducerIdAndEpoch<'_>, outcome: Outcome) -> Result<(), i16> {
        let (stage, done) = states_of(outcome);
        {
            let mut table = self.store.table.write();
            let producer = table.find(claim)?.clone();
            match producer.stage {
                TransactionState::Open => {
                    _ = self
                        .write_metadata(&mut table, claim.name, TransactionMetadata { stage, ..producer })
                        .map_err(failed)?
                }
                // A retry: an earlier attempt has finished, has failed midway, or is still running.
                known if known == stage || known == done => {}
                _ => return Err(error_code::INVALID_TXN_STATE),
            }
        }
        self.finish(broker, claim.name)
    }

    /// Ends the transaction as version 2 of the transaction protocol does (KIP-890), and returns the producer ID and
    /// epoch of the next one. A retry presents the old epoch. An abort succeeds even if no transaction is open.
    ///
    /// # Errors
    /// As [`end`](Self::end).
    pub(crate) fn end_with_epoch_bump(
        &self,
        broker: &Broker,
        claim: ProducerIdAndEpoch<'_>,
        outcome: Outcome,
    ) -> Result<(i64, i16), i16> {
        let ((stage, done), before) = (states_of(outcome), Some((claim.id, claim.epoch)));
        let now = time(broker.registry());
        let (id, epoch) = {
            let mut table = self.store.table.write();
            let known = table.producers.get(claim.name);
            match known.filter(|known| known.before == before && known.stage != TransactionState::Fresh) {
                Some(retried) if retried.stage == stage || retried.stage == done => (retried.id, retried.epoch),
                Some(_) => return Err(error_code::INVALID_TXN_STATE),
                None => {
                    let producer = table.find(claim)?.clone();
                    let began = match producer.stage {
                        TransactionState::Open => producer.began,
                        _ if producer.is_in_progress() => return Err(error_code::PRODUCER_FENCED),
                        _ if outcome == Outcome::Aborted => now,
                        _ => return Err(error_code::INVALID_TXN_STATE),
                    };
                    let epoch = claim.epoch.saturating_add(1);
                    let decided = TransactionMetadata { stage, epoch, before, began, ..producer };
                    self.write_metadata(&mut table, claim.name, decided).map_err(failed)?;
                    (claim.id, epoch)
                }
            }
        };
        self.finish(broker, claim.name)?;
        let next = if epoch < i16::MAX { (id, epoch) } else { (self.replace_producer_id(broker, claim)?, 0) };
        // A concurrent attempt may have replaced the producer ID without having synced it yet.
        self.store.changelog.sync_to(self.store.changelog.end()).map_err(failed)?;
        Ok(next)
    }

    /// Gives a producer whose last transaction has exhausted its epochs a new producer ID, without fsync.
    fn replace_producer_id(&self, broker: &Broker, claim: ProducerIdAndEpoch<'_>) -> Result<i64, i16> {
        let id = broker.registry().context().producer_ids.unnamed().map_err(failed)?;
        let mut table = self.store.table.write();
        let known = table.producers.get(claim.name).filter(|known| known.before == Some((claim.id, claim.epoch)));
        let known = known.cloned().ok_or(error_code::PRODUCER_FENCED)?;
        if known.id != claim.id {
            return Ok(known.id);
        }
        self.write_metadata(&mut table, claim.name, TransactionMetadata { id, epoch: 0, ..known }).map_err(failed)?;
        Ok(id)
    }

    /// Completes the decided transaction of the transactional ID `name` for its producer.
    fn finish(&self, broker: &Broker, name: &str) -> Result<(), i16> {
        match self.complete(broker, name).map_err(failed)? {
            CompletionResult::Completed => Ok(()),
            // The last transaction had this outcome, but a newer coordinator may know of a later one.
            CompletionResult::AlreadyComplete => self.store.changelog.confirm().map_err(failed),
        }
    }
}

/// Returns the states of a transaction after `outcome` has been decided, and after it has been carried out.
fn states_of(outcome: Outcome) -> (TransactionState, TransactionState) {
    match outcome {
        Outcome::Committed => (TransactionState::Committing, TransactionState::Committed),
        Outcome::Aborted => (TransactionState::Aborting, TransactionState::Aborted),
    }
}
