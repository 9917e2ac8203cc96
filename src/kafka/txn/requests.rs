//! The coordinator's side of a producer's requests: starting an epoch, adding partitions and offsets to a transaction,
//! and ending it. The [coordinator](super::coordinator) states the invariants TXN-1 to TXN-4.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::txn_marker::Outcome;
use crate::broker::Broker;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::broker::partition::replication;
use crate::broker::state_store::writer_fence::catch_up;
use crate::common::error::Result;
use crate::log::sync_many::sync_all;

use super::coordinator::{CompletionResult, TransactionCoordinator, failed};
use super::metadata::{PendingCommit, ProducerIdAndEpoch, TransactionMetadata, TransactionState};
use crate::kafka::protocol::error_code;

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
        let before = (claim.id >= 0).then_some((claim.id, claim.epoch));
        let check = |producer: &TransactionMetadata| match before {
            Some(before) if before != (producer.id, producer.epoch) && Some(before) != producer.before => {
                Err(error_code::PRODUCER_FENCED)
            }
            _ => Ok(true),
        };
        self.fence(broker, claim.name, before, check)?;
        let (end, id, epoch) = {
            let mut table = self.table.write();
            let known = table.producers.get(claim.name);
            known.map_or(Ok(true), check)?;
            let (id, epoch) = match known {
                Some(producer) if producer.is_in_progress() => return Err(error_code::CONCURRENT_TRANSACTIONS),
                // A retry: the producer missed the previous response.
                Some(TransactionMetadata {
                    id, epoch, stage: TransactionState::Fresh, before: Some(known), ..
                }) if Some(*known) == before => (*id, *epoch),
                Some(producer) if producer.epoch < i16::MAX - 1 => (producer.id, producer.epoch + 1),
                _ => (fresh, 0),
            };
            let began = broker.registry().context().clock.now();
            let producer = TransactionMetadata { began, before, ..TransactionMetadata::new(id, epoch, timeout) };
            (self.write_metadata(&mut table, claim.name, producer).map_err(failed)?, id, epoch)
        };
        self.changelog.sync_to(end).map_err(failed)?;
        Ok((id, epoch))
    }

    /// Applies `change` to the metadata of the producer's open transaction, starting one if needed. Waits until the
    /// result is durable, because a partition must be persisted as part of the transaction before the producer writes
    /// to it (invariant TXN-1).
    ///
    /// # Errors
    /// A Kafka error code if the producer is unknown or fenced, its last transaction is still completing, or the write
    /// fails.
    fn change(
        &self,
        broker: &Broker,
        claim: ProducerIdAndEpoch<'_>,
        change: impl FnOnce(&mut TransactionMetadata),
    ) -> Result<(), i16> {
        let end = {
            let mut table = self.table.write();
            let known = table.find(claim)?;
            let mut producer = known.clone();
            match producer.stage {
                TransactionState::Open => {}
                TransactionState::Committing | TransactionState::Aborting => {
                    return Err(error_code::CONCURRENT_TRANSACTIONS);
                }
                TransactionState::Fresh | TransactionState::Committed | TransactionState::Aborted => {
                    (producer.stage, producer.began) =
                        (TransactionState::Open, broker.registry().context().clock.now());
                    producer.before = None;
                }
            }
            change(&mut producer);
            let is_same = known.stage == producer.stage
                && known.partitions == producer.partitions
                && known.commits == producer.commits;
            match is_same {
                // Another request may have written the same change without having synced it yet.
                true => self.changelog.end(),
                false => self.write_metadata(&mut table, claim.name, producer).map_err(failed)?,
            }
        };
        self.changelog.sync_to(end).map_err(failed)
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
        self.catch_up_partitions(&replicated).map_err(failed)?;
        self.change(broker, claim, |producer| {
            for partition in partitions {
                let log = partition.log();
                producer.partitions.entry(log.partition_key()).or_insert_with(|| log.known_end());
            }
        })?;
        if replicated.is_empty() { Ok(()) } else { self.admit(claim, &replicated) }
    }

    /// Waits until this node's replicas of `partitions` have every transaction marker that the previous coordinator
    /// wrote.
    ///
    /// The caller then records each log end offset as the start of a new transaction. On a lagging replica, that offset
    /// could lie before the marker of the producer's previous transaction.
    fn catch_up_partitions(&self, partitions: &[&Arc<Partition>]) -> Result<()> {
        let is_level = |partition: &Partition| self.caught_up.lock().contains(&partition.log().partition_key());
        let behind: Vec<_> = partitions.iter().copied().filter(|partition| !is_level(partition)).collect();
        catch_up(&behind)?;
        self.caught_up.lock().extend(behind.iter().map(|partition| partition.log().partition_key()));
        Ok(())
    }

    /// Tells the replicas of `partitions` to accept transactional writes from the producer in `claim`. A concurrent
    /// commit or abort waits for this call, so a replica never gets this permission after the transaction marker that
    /// should end it (invariant TXN-3).
    fn admit(&self, claim: ProducerIdAndEpoch<'_>, partitions: &[&Arc<Partition>]) -> Result<(), i16> {
        let ending = Arc::clone(&self.table.read().find(claim)?.ending);
        let _ending = ending.lock();
        for partition in partitions {
            drop(self.writing(claim, partition.log().partition_key())?);
        }
        let replicated: Vec<_> = partitions.iter().filter_map(|partition| partition.replicated()).collect();
        replication::admit(&replicated, claim.id, claim.epoch, self.coordinator_epoch()).map_err(failed)
    }

    /// Adds group offsets to the transaction. They are committed if the transaction commits.
    ///
    /// # Errors
    /// As [`change`](Self::change).
    pub(crate) fn commit_later(
        &self,
        broker: &Broker,
        claim: ProducerIdAndEpoch<'_>,
        group: &str,
        commits: Vec<(TopicIdPartition, PendingCommit)>,
    ) -> Result<(), i16> {
        // Sync the records first. If a power failure lost them but kept the offset, the group would skip new records.
        let mut consumed = Vec::with_capacity(commits.len());
        for (place, commit) in &commits {
            let partition = broker.registry().partition(*place).map_err(failed)?;
            let end = commit.offset.min(partition.log().end());
            consumed.push((partition, end));
        }
        let ends: Vec<_> = consumed.iter().map(|(partition, end)| (partition.log(), *end)).collect();
        sync_all(&ends).into_iter().try_for_each(|synced| synced.map_err(failed))?;
        let commits = commits.into_iter().map(|(place, commit)| ((group.to_owned(), place), commit));
        self.change(broker, claim, |producer| producer.commits.extend(commits))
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
        let table = self.table.read();
        let producer = table.find(claim).map_err(|code| match code {
            error_code::PRODUCER_FENCED => error_code::INVALID_PRODUCER_EPOCH,
            code => code,
        })?;
        if producer.stage != TransactionState::Open || !producer.partitions.contains_key(&place) {
            return Err(error_code::INVALID_TXN_STATE);
        }
        Ok(table)
    }

    /// Checks that producer `id` is not registered under a transactional ID other than `name`, in this node's copy of
    /// the state. Whether the transaction is open is checked later, by the partition's replicas.
    ///
    /// # Errors
    /// `INVALID_PRODUCER_ID_MAPPING`.
    pub(crate) fn check_name(&self, name: &str, id: i64) -> Result<(), i16> {
        let table = self.table.read();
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
        let (stage, done) = match outcome {
            Outcome::Committed => (TransactionState::Committing, TransactionState::Committed),
            Outcome::Aborted => (TransactionState::Aborting, TransactionState::Aborted),
        };
        {
            let mut table = self.table.write();
            let producer = table.find(claim)?.clone();
            match producer.stage {
                TransactionState::Open => {
                    _ = self
                        .write_metadata(&mut table, claim.name, TransactionMetadata { stage, ..producer })
                        .map_err(failed)?
                }
                // A retry: an earlier attempt has finished, has failed midway, or is still running.
                known if known == stage || known == done => {}
                TransactionState::Committing | TransactionState::Aborting => {
                    return Err(error_code::CONCURRENT_TRANSACTIONS);
                }
                TransactionState::Fresh | TransactionState::Committed | TransactionState::Aborted => {
                    return Err(error_code::INVALID_TXN_STATE);
                }
            }
        }
        match self.complete(broker, claim.name).map_err(failed)? {
            CompletionResult::Completed => Ok(()),
            // The last transaction had this outcome, but a newer coordinator may know of a later one.
            CompletionResult::AlreadyComplete => self.changelog.confirm().map_err(failed),
        }
    }
}
