//! The transaction coordinator: tracks each transaction's partitions and outcome, and the last stable offsets.
//!
//! - TXN-1: Before a transaction writes to a partition, the partition and its current log end offset are persisted.
//!   After a crash, the open offset ranges are therefore known without scanning any log.
//! - TXN-2: The decision to commit or abort is persisted before any part of it is executed. From then on the
//!   transaction will be completed, after a restart if necessary. Completion is idempotent.
//! - TXN-3: A transactional batch is appended while the table lock is held, so no batch lands after its transaction's
//!   marker. In a cluster the table may be on another node, so each partition
//!   [tracks](crate::broker::partition::producer_state::transactions) its own open transactions. A producer is
//!   [admitted](super::admission) to the partition after TXN-1, and the marker ends the admission on all replicas.
//! - TXN-4: A transaction counts as complete only when its markers are on disk. A consumer that was told of an aborted
//!   transaction skips that producer's records until it sees the marker.
//!
//! When a transaction times out, it is aborted and its producer is fenced. This is done by the [timer](super::timer) or
//! by a request that would have to wait for the transaction, whichever comes first.
//!
//! In a cluster, the group coordinator's node also coordinates transactions and writes the changelog. The other nodes
//! follow the changelog to compute last stable offsets. A transaction's records reach a node after its TXN-1 entry,
//! because the producer was admitted only after that entry. After a coordinator change, the changelog and the
//! partitions reject the old coordinator's writes. The new coordinator completes any unfinished transactions.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::batch::txn_marker::{Outcome, marker};
use crate::broker::Broker;
use crate::broker::group::offsets::OffsetAndMetadata;
use crate::broker::partition::Partition;
use crate::broker::state_store::changelog::{Changelog, Replay};
use crate::broker::state_store::owned::{Access, OwnedStore};
use crate::broker::topic::registry::Registry;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, Timestamp, TopicIdPartition};
use crate::log::isolation::TRANSACTION_TOPIC as TOPIC;
use crate::log::sync_many::sync_all;
use crate::log::writer::EncodedBatch;
use crate::log::{Cursor, Log};
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::plain::{Mutex, RwLock};

use super::metadata::{TransactionMetadata, TransactionState};
use super::state_store::{Table, TxnRecord, metadata_record};
use crate::wire::protocol::error_code;

/// How long the record that completes a commit in a cluster waits for the producer's next transaction, with whose first
/// record it shares an fsync. Readers on other nodes see the transaction that much later.
const COMPLETION_DELAY: Duration = Duration::from_millis(10);

/// Lazily loaded holder of a broker's [`TransactionCoordinator`].
#[derive(Debug)]
pub(crate) struct Transactions {
    registry: Weak<Registry>,
    /// Whether the broker is known to have no transaction changelog, the internal log that persists transaction state.
    /// Always false in a cluster, where another node may create one. This mutex also ensures that only one thread loads
    /// the changelog.
    are_none: Mutex<bool>,
    /// The transaction coordinator's state, once loaded. It is replaced when this node gains or loses the coordinator
    /// role.
    ///
    /// This field is set before the first transaction can begin. If a reader gets a partition's log end offset and then
    /// finds `None` here, no record below that offset belongs to a transaction.
    coordinator: RwLock<Option<Arc<TransactionCoordinator>>>,
}

/// The state of all transactions, and the changelog that persists it.
#[derive(Debug)]
pub(crate) struct TransactionCoordinator {
    pub(super) store: OwnedStore<Table, RwLock<Table>>,
    /// The Raft term in which this node became coordinator: 0 on a standalone broker, `None` if another node
    /// coordinates.
    term: Option<u64>,
}

/// The result of an attempt to complete a transaction.
pub(super) enum CompletionResult {
    /// This attempt carried out the transaction's commit or abort.
    Completed,
    /// The transaction's commit or abort had already been carried out, as far as this node knows.
    AlreadyComplete,
}

impl Transactions {
    /// Returns the coordinator, loading it if needed, or `None` if the broker has never had a transaction.
    ///
    /// # Errors
    /// Fails if the changelog cannot be read.
    pub(crate) fn if_any(broker: &Broker) -> Result<Option<Arc<TransactionCoordinator>>> {
        let this = Self::of(broker);
        if let Some(txn_coordinator) = this.current()? {
            return Ok(Some(txn_coordinator));
        }
        let mut are_none = this.are_none.lock();
        if *are_none || !Changelog::exists(broker.registry(), TOPIC) {
            *are_none = !is_cluster_node(broker.registry());
            return Ok(None);
        }
        this.read(broker).map(Some)
    }

    /// Returns the coordinator, and creates its changelog if there is none.
    ///
    /// # Errors
    /// Fails if the changelog cannot be created or read.
    pub(crate) fn open(broker: &Broker) -> Result<Arc<TransactionCoordinator>> {
        let this = Self::of(broker);
        if let Some(txn_coordinator) = this.current()? {
            return Ok(txn_coordinator);
        }
        let _reading = this.are_none.lock();
        this.read(broker)
    }

    /// Returns the broker's `Transactions`, without reading the persisted transaction state from disk.
    pub(crate) fn of(broker: &Broker) -> Arc<Self> {
        broker.extension(|| Self {
            registry: Arc::downgrade(broker.registry()),
            are_none: Mutex::default(),
            coordinator: RwLock::default(),
        })
    }

    /// Returns the coordinator state, caught up with the changelog. Returns `None` if there are no transactions, or if
    /// [`if_any`](Self::if_any) has not loaded them yet.
    ///
    /// # Errors
    /// Fails if new changelog records cannot be read, in which case the cached state may be stale.
    pub(crate) fn coordinator(&self) -> Result<Option<Arc<TransactionCoordinator>>> {
        let registry = self.registry.upgrade().ok_or(Error::Closed { what: "the broker" })?;
        let known = self.coordinator.read().clone();
        let txn_coordinator = match known {
            Some(txn_coordinator) if txn_coordinator.is_readable(&registry) => Some(txn_coordinator),
            known if !is_cluster_node(&registry) => known,
            _ => self.follow(&registry)?,
        };
        txn_coordinator.iter().try_for_each(|txn_coordinator| txn_coordinator.catch_up(&registry))?;
        Ok(txn_coordinator)
    }

    /// Loads a read-only copy of the transaction state from the changelog that another node writes. A waiting fetch
    /// needs this copy when the coordinator role moves away from this node.
    fn follow(&self, registry: &Registry) -> Result<Option<Arc<TransactionCoordinator>>> {
        if !Changelog::exists(registry, TOPIC) {
            return Ok(None);
        }
        let mut txn_coordinator = self.coordinator.write();
        if !txn_coordinator.as_ref().is_some_and(|known| known.is_readable(registry)) {
            *txn_coordinator = Some(blocking(|| TransactionCoordinator::follow(registry))?);
        }
        Ok(txn_coordinator.clone())
    }

    /// Returns the transaction coordinator's state if it is in memory. Returns `None` if it has not been loaded, or if
    /// this node has gained or lost the coordinator role since the load.
    fn current(&self) -> Result<Option<Arc<TransactionCoordinator>>> {
        let Some(registry) = self.registry.upgrade() else { return Ok(None) };
        Ok(self.coordinator()?.filter(|txn_coordinator| txn_coordinator.is_current_term(&registry)))
    }

    /// Returns whether this cluster node lacks a valid copy of the transaction state, for example after losing the
    /// coordinator role. The next read then replays the whole changelog, which blocks on disk I/O.
    pub(crate) fn needs_reload(&self) -> bool {
        let Some(registry) = self.registry.upgrade().filter(|registry| is_cluster_node(registry)) else { return false };
        let tells =
            self.coordinator.read().as_ref().is_some_and(|txn_coordinator| txn_coordinator.is_readable(&registry));
        !tells && Changelog::exists(&registry, TOPIC)
    }

    /// Returns whether the transaction state is in memory and no transaction has timed out, so that a `read_committed`
    /// reader can proceed without disk I/O.
    pub(crate) fn are_settled(&self, now: Timestamp) -> bool {
        if self.needs_reload() {
            return false;
        }
        match self.coordinator() {
            Ok(Some(txn_coordinator)) => txn_coordinator.next_timeout(now) != Some(Duration::ZERO),
            Ok(None) => {
                let is_shared = self.registry.upgrade().is_some_and(|registry| is_cluster_node(&registry));
                is_shared || self.are_none.try_lock().is_some_and(|are_none| *are_none)
            }
            Err(_) => false,
        }
    }

    /// Prepares the state for a reader: loads it if needed, and aborts the transactions that have timed out.
    ///
    /// # Errors
    /// Fails if the changelog cannot be read.
    pub(crate) fn settle(broker: &Broker) -> Result<()> {
        // In a cluster, catching up is enough: a task on the coordinator's node handles timeouts.
        if is_cluster_node(broker.registry()) {
            return Self::of(broker).coordinator().map(drop);
        }
        Self::if_any(broker)?.iter().for_each(|txn_coordinator| txn_coordinator.expire(broker));
        Ok(())
    }

    /// Returns the transaction coordinator's state, and first loads it from the transaction changelog if it is missing
    /// or outdated. The caller must hold the `are_none` mutex, which ensures that only one thread loads it.
    fn read(&self, broker: &Broker) -> Result<Arc<TransactionCoordinator>> {
        if let Some(txn_coordinator) = self.current()? {
            return Ok(txn_coordinator);
        }
        let Some(term) = term(broker.registry()) else {
            let txn_coordinator = TransactionCoordinator::follow(broker.registry())?;
            *self.coordinator.write() = Some(Arc::clone(&txn_coordinator));
            return Ok(txn_coordinator);
        };
        let txn_coordinator = TransactionCoordinator::open(broker, term)?;
        *self.coordinator.write() = Some(Arc::clone(&txn_coordinator));
        if txn_coordinator.is_alone() {
            txn_coordinator.complete_all(broker);
            broker.registry().context().transaction_coordinator().inspect(|coordinator| coordinator.start_timer());
        }
        Ok(txn_coordinator)
    }

    /// Runs the periodic work of a cluster's transaction coordinator: completes decided transactions, aborts timed-out
    /// ones, and removes expired state. Blocks on disk I/O and on other nodes.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn run_maintenance(broker: &Broker) {
        // Failures are retried on the next run.
        if let Ok(Some(txn_coordinator)) = Self::if_any(broker) {
            txn_coordinator.complete_all(broker);
            txn_coordinator.abort_timed_out(broker);
            txn_coordinator.clean_up(broker);
        }
    }

    /// Returns whether [`run_maintenance`](Self::run_maintenance) has anything to do.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn needs_maintenance(&self) -> bool {
        let Some(registry) = self.registry.upgrade().filter(|registry| term(registry).is_some()) else { return false };
        let known = self.coordinator.read().clone();
        match known.filter(|txn_coordinator| txn_coordinator.is_current_term(&registry)) {
            Some(txn_coordinator) => {
                let now = time(&registry);
                let table = txn_coordinator.store.table.read();
                table.deadlines.iter().any(|(name, deadline)| *deadline <= now || table.awaits_completion(name))
                    || table.expired_ids(now).next().is_some()
            }
            // This node has become coordinator and has yet to load the state.
            None => Changelog::exists(&registry, TOPIC),
        }
    }

    /// Returns whether the transaction changelog has records that [`coordinator`](Self::coordinator) has not applied to
    /// this node's in-memory state yet.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn is_behind(&self) -> bool {
        self.needs_reload()
            || self
                .coordinator
                .read()
                .as_ref()
                .is_some_and(|txn_coordinator| txn_coordinator.store.changelog.is_behind())
    }
}

/// Returns whether the broker is a cluster node.
fn is_cluster_node(registry: &Registry) -> bool {
    !registry.context().role().is_standalone()
}

/// Returns the Raft term in which this node became coordinator: 0 on a standalone broker, `None` if another node
/// coordinates.
fn term(registry: &Registry) -> Option<u64> {
    registry.context().role().term()
}

/// Returns the time by which transactions begin and time out. In a cluster it is not that of one node, because the next
/// coordinator compares it with its own. May block, so call it without a lock.
pub(super) fn time(registry: &Registry) -> Timestamp {
    registry.context().deletion_time().unwrap_or_else(|| registry.context().clock.now())
}

/// Maps a coordinator error to a Kafka error code. The code is retriable unless a retry cannot succeed.
pub(crate) fn failed(error: Error) -> i16 {
    match error {
        Error::RecordTooLarge { .. } => error_code::INVALID_REQUEST,
        Error::NotCoordinator { .. } => error_code::NOT_COORDINATOR,
        _ => error_code::COORDINATOR_NOT_AVAILABLE,
    }
}

impl TransactionCoordinator {
    fn open(broker: &Broker, term: u64) -> Result<Arc<Self>> {
        let registry = broker.registry();
        let txn_coordinator = Self::load(registry, Access::Write, Some(term))?;
        if !txn_coordinator.is_current_term(registry) {
            return Err(Error::NotCoordinator { what: "the transactions".into() });
        }
        txn_coordinator.store.table.write().forget(registry);
        // In a cluster, records are on a quorum, so a power failure cannot shorten a log.
        if txn_coordinator.is_alone() {
            txn_coordinator.correct(registry)?;
        }
        txn_coordinator.restore_pending(broker);
        // Apply the offsets of committing transactions before the groups read their offsets.
        let names: Vec<_> = txn_coordinator.store.table.read().deadlines.keys().cloned().collect();
        for name in names {
            txn_coordinator.commit(broker, &name)?;
        }
        Ok(txn_coordinator)
    }

    /// Makes sure that the offsets table knows every pending offset, so that later commits supersede it.
    fn restore_pending(&self, broker: &Broker) {
        let pending: Vec<_> = {
            let table = self.store.table.read();
            let with_offsets = table.producers.values().filter(|producer| !producer.commits.is_empty());
            with_offsets.map(|producer| (producer.key(), producer.commit_keys())).collect()
        };
        for (transaction, keys) in pending {
            // Readers must not depend on the offsets topic. After a failure, the offsets count as sent at the commit.
            let _ = broker.all_groups().offsets().and_then(|offsets| offsets.restore_pending(transaction, keys));
        }
    }

    /// Loads a read-only copy of the transaction state, on a node that is not the coordinator.
    fn follow(registry: &Registry) -> Result<Arc<Self>> {
        Self::load(registry, Access::Follow { repair_timeout: Duration::ZERO }, None)
    }

    fn load(registry: &Registry, access: Access, term: Option<u64>) -> Result<Arc<Self>> {
        let store = OwnedStore::open(registry, TOPIC, access, Table::default())?;
        Ok(Arc::new(Self { store, term }))
    }

    fn is_alone(&self) -> bool {
        self.term == Some(0)
    }

    /// Returns whether this node's role as transaction coordinator, and its Raft term in that role, are unchanged since
    /// this transaction state was loaded.
    fn is_current_term(&self, registry: &Registry) -> bool {
        self.term == term(registry) && !self.store.changelog.is_lost()
    }

    /// Returns whether consumers may rely on this transaction state. A read-only copy on a node that is not the
    /// coordinator is always usable. The coordinator's own state is usable only until the node loses that role.
    fn is_readable(&self, registry: &Registry) -> bool {
        self.store.changelog.follows() || self.is_current_term(registry)
    }

    /// Returns the Kafka error code to send for a transactional request that was rejected with `code`. Before returning
    /// a code that is fatal to the producer, confirms that this node is still the coordinator, because a deposed
    /// coordinator may have stale state.
    pub(crate) fn refuse(&self, code: i16) -> i16 {
        match code {
            error_code::PRODUCER_FENCED
            | error_code::INVALID_PRODUCER_ID_MAPPING
            | error_code::INVALID_TXN_STATE
            | error_code::TRANSACTION_ABORTABLE => self.store.changelog.confirm().map_or_else(failed, |()| code),
            code => code,
        }
    }

    /// Updates this node's read-only copy of the transaction state with the changelog records that the coordinator on
    /// another node has written since the last call.
    fn catch_up(&self, registry: &Registry) -> Result<()> {
        if !self.store.changelog.is_behind() {
            return Ok(());
        }
        let mut ended = Vec::new();
        {
            let mut table = self.store.table.write();
            let mut lines = Vec::new();
            let caught_up = self.store.changelog.catch_up(|key, value| {
                lines.push(TxnRecord::decode(key, value)?);
                Ok(())
            })?;
            if caught_up == Replay::Full {
                ended = table.open_places();
                *table = Table::default();
            }
            ended.extend(lines.into_iter().flat_map(|line| table.apply(line)));
        }
        // The last stable offset has advanced, so wake `read_committed` readers.
        ended
            .into_iter()
            .filter_map(|place| registry.partition(place).ok())
            .for_each(|partition| partition.wake_readers());
        Ok(())
    }

    /// Completes every transaction whose commit or abort has been decided, unless another thread is already completing
    /// it.
    fn complete_all(&self, broker: &Broker) {
        let left: Vec<_> = {
            let table = self.store.table.read();
            table.deadlines.keys().filter(|name| table.awaits_completion(name)).cloned().collect()
        };
        for name in left {
            // A failure is retried later; on a standalone broker, when the transaction times out.
            let _ = self.complete(broker, &name);
        }
    }

    /// Repairs the recorded start offsets of unfinished transactions after a restart.
    ///
    /// A transaction records each partition's log end offset before it writes there (invariant TXN-1). A power failure
    /// can truncate the log below that offset, and the transaction's next records would then lie outside its recorded
    /// range. So each recorded offset is lowered to at most the current log end offset.
    fn correct(&self, registry: &Registry) -> Result<()> {
        let mut table = self.store.table.write();
        let mut changed = Vec::new();
        for (name, producer) in table.producers.iter().filter(|(_, producer)| producer.is_in_progress()) {
            let mut corrected = producer.clone();
            for (place, from) in &mut corrected.partitions {
                match registry.partition(*place) {
                    Ok(partition) => *from = partition.log().end().min(*from),
                    // The partition may open later, for example once a file descriptor is free, and get more records.
                    Err(error) if error.is_retriable() && producer.stage == TransactionState::Open => {
                        return Err(error);
                    }
                    Err(_) => {}
                }
            }
            if corrected.partitions != producer.partitions {
                changed.push((name.clone(), corrected));
            }
        }
        if changed.is_empty() {
            return Ok(());
        }
        let end =
            self.store.changelog.append(changed.iter().map(|(name, producer)| metadata_record(name, producer)))?;
        changed.into_iter().for_each(|(name, producer)| table.put(&name, Some(producer)));
        drop(table);
        self.store.changelog.sync_to(end)
    }

    /// Aborts the open transaction of the transactional ID `name`, and bumps the epoch to fence its producer. If a
    /// commit or abort has already been decided, that decision is completed instead.
    ///
    /// Does nothing unless `wants` returns true for the transactional ID's current metadata. With `may_resume`, the
    /// producer can obtain the new epoch by presenting its old one, as long as no other producer has taken over.
    ///
    /// # Errors
    /// Fails if the abort cannot be persisted or completed.
    pub(super) fn fence(
        &self,
        broker: &Broker,
        name: &str,
        may_resume: bool,
        wants: impl FnOnce(&TransactionMetadata) -> bool,
    ) -> Result<()> {
        {
            let mut table = self.store.table.write();
            let Some(producer) = table.producers.get(name) else { return Ok(()) };
            if !wants(producer) || !producer.is_in_progress() {
                return Ok(());
            }
            if producer.stage == TransactionState::Open {
                let (epoch, before) =
                    (producer.epoch.saturating_add(1), may_resume.then_some((producer.id, producer.epoch)));
                let fenced =
                    TransactionMetadata { stage: TransactionState::Aborting, epoch, before, ..producer.clone() };
                self.write_metadata(&mut table, name, fenced)?;
            }
        }
        self.complete(broker, name).map(drop)
    }

    /// Stores `producer` as the metadata of the transactional ID `name`, both in the in-memory `table` and in the
    /// transaction changelog, without fsync. Returns the changelog offset up to which the caller must fsync.
    pub(super) fn write_metadata(
        &self,
        table: &mut Table,
        name: &str,
        producer: TransactionMetadata,
    ) -> Result<Offset> {
        let end = self.store.changelog.append([metadata_record(name, &producer)])?;
        table.put(name, Some(producer));
        Ok(end)
    }

    /// Returns the coordinator epoch, which partitions use to reject a deposed coordinator.
    pub(super) fn coordinator_epoch(&self) -> i32 {
        i32::try_from(self.term.unwrap_or(0)).unwrap_or(i32::MAX)
    }

    /// Returns the lock that a thread must hold while it commits or aborts the transaction of the transactional ID
    /// `name`.
    #[cfg(test)]
    pub(crate) fn ending(&self, name: &str) -> Arc<Mutex<()>> {
        Arc::clone(&self.store.table.read().producers.get(name).expect("the transactional ID exists").ending)
    }

    /// Sets the epoch of the transactional ID `name` in memory, so that a test can exhaust it.
    #[cfg(test)]
    pub(crate) fn set_epoch(&self, name: &str, epoch: i16) {
        self.store.table.write().producers.get_mut(name).expect("the transactional ID exists").epoch = epoch;
    }

    /// Persists the decision `stage` (committing or aborting) for the transactional ID `name` without executing it, so
    /// that a test can simulate a crash at that point.
    #[cfg(test)]
    pub(crate) fn decide(&self, name: &str, stage: TransactionState) {
        let mut table = self.store.table.write();
        let producer = table.producers.get(name).cloned().expect("the transactional ID exists");
        let end =
            self.write_metadata(&mut table, name, TransactionMetadata { stage, ..producer }).expect("append succeeds");
        drop(table); // CHANGELOG-5
        self.store.changelog.sync_to(end).expect("synced");
    }

    /// Carries out the commit or abort that has been decided for the transactional ID `name`: commits the transaction's
    /// consumer group offsets (on commit only), writes its markers to its partitions, and persists its final state.
    pub(super) fn complete(&self, broker: &Broker, name: &str) -> Result<CompletionResult> {
        let Some(ending) = self.store.table.read().producers.get(name).map(|producer| Arc::clone(&producer.ending))
        else {
            return Ok(CompletionResult::AlreadyComplete);
        };
        let _ending = ending.lock();
        let (producer, noted_to) = {
            let table = self.store.table.read();
            let Some(producer) = table.producers.get(name).cloned() else {
                return Ok(CompletionResult::AlreadyComplete);
            };
            (producer, self.store.changelog.end())
        };
        let (outcome, stage) = match producer.stage {
            TransactionState::Committing => (Outcome::Committed, TransactionState::Committed),
            TransactionState::Aborting => (Outcome::Aborted, TransactionState::Aborted),
            // Another thread has completed the transaction.
            _ => return Ok(CompletionResult::AlreadyComplete),
        };
        self.store.changelog.sync_to(noted_to)?; // TXN-2
        self.commit(broker, name)?;
        let marked = self.mark(broker.registry(), &producer, outcome)?;
        let ended =
            TransactionMetadata { stage, partitions: SortedMap::new(), commits: SortedMap::new(), ..producer.clone() };
        // The offsets are forgotten below, so a new coordinator must not commit them again.
        if !producer.commits.is_empty() && !self.is_alone() {
            self.store.changelog.sync_to(self.store.changelog.end())?;
        }
        let end = {
            let mut table = self.store.table.write();
            let mut changes = Vec::new();
            for (partition, offset) in marked.iter().filter(|_| outcome == Outcome::Aborted) {
                let (place, start) = (partition.log().partition_key(), partition.log().start());
                changes.extend(table.abort(place, *offset, (producer.id, producer.partitions[&place]), start));
            }
            changes.push(metadata_record(name, &ended));
            // A new coordinator that lacks this record completes the commit again, which only repeats the markers.
            let end = match outcome == Outcome::Committed && !self.is_alone() {
                true => self.store.changelog.append_within(COMPLETION_DELAY, changes).map(|()| 0)?,
                false => self.store.changelog.append(changes)?,
            };
            table.put(name, Some(ended));
            end
        };
        self.store.changelog.sync_to(end)?;
        // The last stable offset has advanced, so wake `read_committed` readers.
        marked.iter().for_each(|(partition, _)| partition.wake_readers());
        if let Some(offsets) = broker.all_groups().offsets_if_open() {
            offsets.forget_pending(|transaction| transaction == producer.key());
            // The producer's next transaction has the same key if it begins in the same millisecond. A power failure
            // must not replace its ranks with the deleted ones, or its offsets would count as superseded.
            let may_repeat = broker.registry().context().clock.now() <= producer.began;
            if may_repeat && self.is_alone() && !producer.commits.is_empty() {
                // After a failure, the offsets topic rejects the next transaction's offsets.
                let _ = offsets.changelog().sync_to(offsets.changelog().end());
            }
            offsets.schedule_rewrite_if_due();
        }
        self.compact_changelog(broker);
        Ok(CompletionResult::Completed)
    }

    /// Commits the consumer group offsets that were sent in the transaction of the transactional ID `name`, if that
    /// transaction is committing.
    fn commit(&self, broker: &Broker, name: &str) -> Result<()> {
        let Some(producer) = self.store.table.read().producers.get(name).cloned() else { return Ok(()) };
        if producer.stage != TransactionState::Committing || producer.commits.is_empty() {
            return Ok(());
        }
        commit_offsets(broker, &producer)?;
        // The offsets are stable now, even if the remaining steps must be retried.
        let committed = TransactionMetadata { commits: SortedMap::new(), ..producer };
        self.write_metadata(&mut self.store.table.write(), name, committed).map(drop)
    }

    /// Writes a commit or abort marker to each partition of a transaction. Waits until the markers are on disk, because
    /// only then does the transaction count as complete (invariant TXN-4). Returns each partition that still exists,
    /// with the offset of its marker.
    fn mark(
        &self,
        registry: &Registry,
        producer: &TransactionMetadata,
        outcome: Outcome,
    ) -> Result<Vec<(Arc<Partition>, Offset)>> {
        let is_gone = |error: &Error| matches!(error, Error::UnknownTopic { .. } | Error::TopicDeleted { .. });
        let mut asked = Vec::new();
        for place in producer.partitions.keys() {
            let partition = match registry.partition(*place) {
                Err(error) if is_gone(&error) => continue,
                // Fail and retry later. Skipping the marker would make aborted records visible in this partition.
                partition => partition?,
            };
            let bytes = &mut marker(producer.id, producer.epoch, self.coordinator_epoch(), outcome)[..];
            let batch = EncodedBatch { bytes, count: 1, max_timestamp: Timestamp(-1) };
            let append = partition.start_append(batch, None, Acks::Synced);
            asked.push((partition, append));
        }
        let mut marked = Vec::new();
        for (partition, append) in asked {
            match append.and_then(|append| append.wait(&partition)) {
                Err(error) if is_gone(&error) => {}
                offset => marked.push((partition, offset?)),
            }
        }
        let ends: Vec<_> = marked.iter().map(|(partition, marker)| (partition.log(), marker + 1)).collect();
        sync_all(&ends).into_iter().collect::<Result<()>>()?;
        Ok(marked)
    }

    fn compact_changelog(&self, broker: &Broker) {
        let live = self.store.table.read().len();
        if self.store.changelog.needs_rewrite(live) {
            // If the rewrite fails, the changelog is still valid, only longer.
            let _ = self.store.rewrite(|| self.store.table.write().forget(broker.registry()));
        }
    }

    /// Removes expired transactional IDs, and forgets aborted transactions whose markers retention or compaction has
    /// deleted.
    pub(crate) fn clean_up(&self, broker: &Broker) {
        if self.term.is_none() {
            return;
        }
        let context = broker.registry().context();
        let obsolete = context.maintenance.open_partitions().into_iter().filter_map(|partition| {
            let log = partition.log();
            Some((log.partition_key(), self.oldest_needed_marker(log)?))
        });
        let (obsolete, now) = (Vec::from_iter(obsolete), context.deletion_time().unwrap_or(Timestamp(0)));
        let end = {
            let mut table = self.store.table.write();
            let mut changes = table.remove_expired_ids(now);
            obsolete.into_iter().for_each(|(place, before)| changes.extend(table.prune_aborted(place, before)));
            if changes.is_empty() {
                return;
            }
            self.store.changelog.append(changes)
        };
        // If the write fails, the removed entries reappear after the next restart and are removed again.
        let _ = end.and_then(|end| self.store.changelog.sync_to(end));
        self.compact_changelog(broker);
    }

    /// Returns an offset below which `log` has no abort markers left, so that older aborted transactions can be
    /// forgotten. Returns `None` if no aborted transaction is recorded for the partition.
    ///
    /// On a standalone broker, markers that compaction has removed count as gone, because compaction removes a
    /// transaction's records first. In a cluster, the result is the log start offset: each replica compacts on its own,
    /// and another one may still have the records.
    fn oldest_needed_marker(&self, log: &Arc<Log>) -> Option<Offset> {
        let next_marker = |from| self.store.table.read().next_abort_marker(log.partition_key(), from);
        next_marker(0)?;
        let mut needed = log.start();
        while self.is_alone()
            && log.settings().compacts()
            && let Some(marker) = next_marker(needed).filter(|marker| !may_have_marker(log, *marker))
        {
            needed = marker + 1;
        }
        Some(needed)
    }

    /// Aborts timed-out transactions on a standalone broker, blocking on disk I/O if there are any. In a cluster,
    /// [`Transactions::run_maintenance`] does this instead.
    pub(crate) fn expire(&self, broker: &Broker) {
        if self.is_alone() {
            self.abort_timed_out(broker);
        }
    }

    fn abort_timed_out(&self, broker: &Broker) {
        let now = time(broker.registry());
        let late: Vec<_> = {
            let table = self.store.table.read();
            table.deadlines.iter().filter(|(_, deadline)| **deadline <= now).map(|(name, _)| name.clone()).collect()
        };
        for name in late {
            // A failure is retried on the next call.
            let _ = self.fence(broker, &name, true, |producer| producer.deadline() <= now);
        }
    }

    /// Returns the time until the next transaction times out. Returns `None` if none is in progress, or in a cluster.
    pub(crate) fn next_timeout(&self, now: Timestamp) -> Option<Duration> {
        let next = self.store.table.read().deadlines.values().min().copied().filter(|_| self.is_alone())?;
        Some(Duration::from_millis(u64::try_from(next.0.saturating_sub(now.0)).unwrap_or(0)))
    }

    /// Returns the partition's last stable offset: the first offset of its earliest unfinished transaction, capped at
    /// the high watermark `visible`.
    ///
    /// The caller must read `visible` before calling [`Transactions::coordinator`], or it could miss a transaction that
    /// began in between.
    pub(crate) fn stable_end(&self, place: TopicIdPartition, visible: Offset) -> Offset {
        self.store.table.read().stable_end(place, visible)
    }

    /// Returns the aborted transactions that overlap `offsets`. Each entry has the range from the transaction's first
    /// offset to its abort marker, and the producer ID.
    pub(crate) fn aborted(&self, place: TopicIdPartition, offsets: Range<Offset>) -> Vec<(Range<Offset>, i64)> {
        self.store.table.read().aborted(place, offsets)
    }

    /// Returns the partitions for which `group` has offset commits pending in an unfinished transaction.
    pub(crate) fn unstable(&self, group: &str) -> SortedSet<TopicIdPartition> {
        let table = self.store.table.read();
        let under_way = table.producers.values().filter(|producer| producer.is_in_progress());
        let theirs = under_way.flat_map(|producer| producer.commits.keys()).filter(|(of, _)| of == group);
        theirs.map(|(_, place)| *place).collect()
    }
}

/// Returns whether `log` may still have a transaction marker at `offset`. A read error counts as true.
fn may_have_marker(log: &Arc<Log>, offset: Offset) -> bool {
    let mut cursor = Cursor::new(Arc::clone(log), offset);
    let Ok(fetched) = cursor.next(log.end()) else { return true };
    let at_offset = fetched.filter(|fetched| fetched.base_offset() == offset);
    let is_marker = at_offset.is_some_and(|fetched| fetched.batch().ok().is_none_or(|it| it.header().is_control()));
    is_marker || !cursor.take_skipped().is_empty()
}

fn commit_offsets(broker: &Broker, producer: &TransactionMetadata) -> Result<()> {
    let offsets = broker.all_groups().offsets()?;
    let notes = producer.commits.iter().map(|((group, place), commit)| {
        (group.as_str(), OffsetAndMetadata::signed(*place, commit.offset, commit.leader_epoch, &commit.metadata))
    });
    let end = offsets.commit_pending(producer.key(), notes)?;
    offsets.changelog().sync_to(end)
}
