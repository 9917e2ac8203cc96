//! The delivery state of all queues, persisted in the changelog `__queue_state` (F-21).
//!
//! Each row holds the state of one queue in one partition. An update is appended and applied to its row under one lock,
//! as the changelog requires. Only the changelog's append lock is taken under that lock.

use std::ops::{ControlFlow, Range};
use std::slice::from_ref;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::atomic::write::AtomicWrite;
use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError};
use crate::broker::state_store::owned::{Access, OwnedStore, OwnedTable};
use crate::broker::state_store::writer_fence::Gate;
use crate::broker::topic::metadata::MetadataStore;
use crate::broker::topic::registry::Registry;
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::Result;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{JOB_STORE_TOPIC, Offset, QUEUE_TOPIC, Timestamp, TopicId, TopicIdPartition, TopicName};
use crate::log::disk_budget::Budget;
use crate::platform::sync::plain::Mutex;
use crate::queue::store::ack_log::{self, AtomicAck};
use crate::queue::store::collection::Collector;
use crate::queue::store::job_store::JobStore;
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::state_copy::CopyCursor;
use crate::queue::store::state_record::{Key, PersistedState, StateUpdate, encode_values};
use crate::queue::store::stored_state::{Row, RowId, StoredState};

/// The number of updates after which a rewrite releases the table's lock.
const UPDATES_AT_ONCE: usize = 256;
/// How long an update that nobody waits for may wait for the next one, such as a job's first delivery count for its ack.
const UPDATE_DELAY: Duration = Duration::from_millis(200);

/// The store for work queues' acks and delivery counts. It keeps one row in memory per queue partition, and appends
/// every update to an internal topic, the changelog.
#[derive(Debug)]
pub(crate) struct Table {
    pub(super) store: OwnedStore<Rows>,
    pub(super) budget: Arc<Budget>,
    /// Held while the changelog is compacted. Lock order: before the rows.
    pub(super) compacting: Mutex<()>,
    /// The queues whose rows are in use. Lock order: after `collector`, and before the rows.
    pins: Mutex<SortedMap<String, Weak<()>>>,
    job_store_name: String,
    /// Set once the store's topic exists, unless this table only follows the changelog.
    job_store: OnceLock<JobStore>,
    ack_log_name: String,
    /// Set once the [ack log](ack_log) exists. The lock is held while it is opened, and taken before that of the rows.
    ack_log: Mutex<Option<Arc<Changelog>>>,
    /// Held while the job store is written. Lock order: before any lock of a queue's partition.
    pub(in crate::queue) collector: Mutex<Collector>,
    /// Held while dead letters are redriven or purged, so that none is sent twice. Lock order: before the rows and any
    /// partition's append lock.
    pub(in crate::queue) redriving: Mutex<()>,
}

#[derive(Debug, Default)]
pub(super) struct Rows {
    pub(super) state: StoredState,
    /// The number of updates that were appended since the last rewrite began.
    pub(super) updates: usize,
}

/// Keeps the rows of one queue, and so their IDs, valid until it is dropped.
#[derive(Debug)]
pub(crate) struct Pin {
    _holders: Arc<()>,
}

/// An atomic ack that has been appended and may not be durable yet.
pub(in crate::queue) struct PendingAck {
    /// The offset after the ack in the queue's changelog.
    pub(in crate::queue) end: Offset,
    /// The ack log, the offset after the ack there, and the gate behind which the queue's changelog waits for it.
    in_ack_log: Option<(Arc<Changelog>, Offset, Gate)>,
}

impl Rows {
    /// Appends updates of several rows as one batch, and applies them.
    fn append_all(&mut self, changelog: &Changelog, updates: &[(RowId, StateUpdate)]) -> Result<Offset> {
        let encode = |run: &[(RowId, StateUpdate)]| {
            let updates = Vec::from_iter(run.iter().map(|(_, update)| update.clone()));
            Vec::from_iter(changes(&self.state, run[0].0, &updates))
        };
        let end = changelog.append(updates.chunk_by(|one, next| one.0 == next.0).flat_map(encode))?;
        updates.iter().for_each(|(row, update)| self.apply(*row, from_ref(update)));
        Ok(end)
    }

    /// Encodes the parts of the state from `next` on that make a chunk, and advances it. It is `None` after the last.
    pub(super) fn copy_some(&self, next: &mut Option<CopyCursor>) -> (Vec<Change>, ControlFlow<()>) {
        let mut copied = Vec::new();
        let mut count = 0;
        while let Some(at) = next.take_if(|_| count < UPDATES_AT_ONCE) {
            let updates;
            (updates, *next) = self.state.copy(at);
            count += updates.values().map(Vec::len).sum::<usize>();
            copied.extend(updates.iter().flat_map(|(row, updates)| changes(&self.state, *row, updates)));
        }
        (copied, if next.is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }

    /// Applies updates that have been appended to the changelog.
    fn apply(&mut self, row: RowId, updates: &[StateUpdate]) {
        updates.iter().for_each(|update| self.state.update(row, update));
        self.updates += updates.len();
    }
}

impl OwnedTable for Rows {
    type Cursor = Option<CopyCursor>;

    fn apply_record(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordDecodeError> {
        self.state.apply(key, value).map(|updates| self.updates += updates)
    }

    fn next_chunk(&mut self, next: &mut Option<CopyCursor>) -> (Vec<Change>, ControlFlow<()>) {
        next.get_or_insert_default();
        self.copy_some(next)
    }
}

impl Table {
    /// Does [`open`](Self::open), even if the changelog is [retired](super::retirement).
    pub(super) fn load(registry: &Registry, queue: &str) -> Result<Self> {
        let store = OwnedStore::<Rows>::open(
            registry,
            &topic_of(registry, QUEUE_TOPIC, queue),
            Access::Write,
            Rows { state: StoredState::for_replay(), updates: 0 },
        )?;
        store.table.lock().state.end_replay();
        if let Some(node) = registry.context().role().node().filter(|_| store.changelog.is_spread()) {
            // The state may refer to topics and copies that this node does not know yet.
            node.sync_metadata()?;
        }
        let job_store_name = topic_of(registry, JOB_STORE_TOPIC, queue);
        let budget = Arc::clone(registry.context().maintenance.budget());
        let ack_log_name = ack_log::name_for(&topic_of(registry, QUEUE_TOPIC, queue));
        let table = Self {
            store,
            budget,
            compacting: Mutex::default(),
            pins: Mutex::default(),
            job_store_name,
            job_store: OnceLock::new(),
            ack_log_name,
            ack_log: Mutex::default(),
            collector: Mutex::default(),
            redriving: Mutex::default(),
        };
        if Changelog::exists(registry, &table.ack_log_name) {
            table.open_ack_log(registry)?;
        }
        table.store.table.lock().state.retain_topics(&registry.ids());
        table.store.changelog.sync_atomic_batches()?;
        if Changelog::exists(registry, &table.job_store_name) {
            table.open_job_store(registry)?;
            // After a process crash, references to copies may not be on disk yet (JOBS-2).
            table.store.changelog.sync_to(table.store.changelog.end())?;
        }
        Ok(table)
    }

    /// Returns the ack log if the queue needs one, and creates it if necessary. The caller must hold no lock.
    ///
    /// # Errors
    /// As [`ack_log::open`].
    pub(in crate::queue) fn open_ack_log(&self, registry: &Registry) -> Result<Option<Arc<Changelog>>> {
        let mut opened = self.ack_log.lock();
        if opened.is_none() && self.changelog().is_spread() {
            let (log, acks) = ack_log::open(registry, &self.ack_log_name, self.changelog())?;
            let mut rows = self.store.table.lock();
            for ack in acks {
                let updates = ack.missing_updates(&mut rows.state);
                rows.append_all(self.changelog(), &updates)?;
            }
            *opened = Some(Arc::new(log));
        }
        Ok(opened.clone())
    }

    /// Returns the job store, if any job has ever been copied to it.
    pub(crate) fn job_store(&self) -> Option<&JobStore> {
        self.job_store.get()
    }

    /// Returns the job store, and creates it if needed.
    ///
    /// # Errors
    /// As [`JobStore::open`].
    pub(in crate::queue) fn open_job_store(&self, registry: &Registry) -> Result<&JobStore> {
        self.job_store().map(Ok).unwrap_or_else(|| {
            let store = JobStore::open(registry, &self.job_store_name)?;
            Ok(self.job_store.get_or_init(|| store))
        })
    }

    /// Returns whether the internal topic that stores the state of `queue` exists. [`open`](Self::open) creates it
    /// otherwise.
    pub(crate) fn exists(registry: &Registry, queue: &str) -> bool {
        Changelog::exists(registry, &topic_of(registry, QUEUE_TOPIC, queue))
    }

    /// Does [`restart`](Self::restart) in the partitions of `queue` that `places` lists, each with its two offsets. The parked
    /// jobs that have a copy can be kept, because the topic may no longer have their records. Returns the offset up to which
    /// the caller must fsync the [changelog](Self::changelog) to make that durable.
    ///
    /// # Errors
    /// As [`append`](Self::append). Some partitions may have been reset.
    pub(crate) fn rewind_partitions(
        &self,
        queue: &str,
        places: impl IntoIterator<Item = (TopicIdPartition, Offset, Offset)>,
    ) -> Result<Offset> {
        let _pin = self.pin(queue);
        let mut end = 0;
        for ((topic, partition), offset, kept_before) in places {
            let key = Key { queue: queue.into(), topic, partition };
            if self.read(|state| state.row(&key).is_some()) {
                end = self.restart(self.row(&key), offset, kept_before)?;
            }
        }
        Ok(end)
    }

    /// Discards a row's state, except for the copied jobs before `kept_before`, and restarts delivery at `offset`.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn restart(&self, row: RowId, offset: Offset, kept_before: Offset) -> Result<Offset> {
        let restart = |state: &StoredState| match state.at(row).parked.count_in(&(0..kept_before)) {
            0 => vec![StateUpdate::Begin(offset)],
            _ => vec![StateUpdate::Rewind(kept_before), StateUpdate::Base(offset)],
        };
        self.update(row, restart).map(|(end, _)| end)
    }

    /// Returns the partitions for which `queue` has a row.
    pub(crate) fn partitions_of(&self, queue: &str) -> Vec<TopicIdPartition> {
        self.read(|state| {
            let keys = state.rows_from(queue).map(|(_, row)| &row.key);
            keys.take_while(|key| key.queue == queue)
                .filter(|key| !key.is_of_queue())
                .map(|key| (key.topic, key.partition))
                .collect()
        })
    }

    /// Calls `read` with the state of all rows, which stays locked meanwhile.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&StoredState) -> R) -> R {
        read(&self.store.table.lock().state)
    }

    /// Keeps [`remove_unused_rows`](Self::remove_unused_rows) away from `queue`. Whoever holds the ID of a row needs that.
    pub(crate) fn pin(&self, queue: &str) -> Pin {
        let mut pins = self.pins.lock();
        let holders = pins.get(queue).and_then(Weak::upgrade).unwrap_or_default();
        pins.insert(queue.into(), Arc::downgrade(&holders));
        Pin { _holders: holders }
    }

    /// Frees the rows of deleted queues and topics, except those of pinned queues. The next rewrite removes them from the changelog.
    pub(in crate::queue) fn remove_unused_rows(&self, registry: &Registry) {
        let meta = &registry.context().meta;
        // The row of a dead-letter topic says which letters have been redriven, so it outlasts its queue until there are none.
        let is_orphan = |state: &StoredState, row: &Row| state.settings_rows(&row.key.queue).next().is_none();
        let of_letters = self.read(|state| {
            let rows = state.rows_from("").filter(|(id, row)| row.dead.is_tracking() && state.has_no_jobs(*id));
            let rows = rows.filter(|(_, row)| is_orphan(state, row));
            SortedSet::from_iter(rows.map(|(_, row)| (row.key.topic, row.key.partition)))
        });
        let logs = of_letters.iter().filter_map(|place| Some((*place, registry.partition(*place).ok()?)));
        let logs = SortedMap::from_iter(logs);
        let has_no_letters = |key: &Key| {
            logs.get(&(key.topic, key.partition))
                .is_some_and(|partition| partition.log().start() == partition.log().end())
        };
        // A collection holds the IDs of rows too.
        let _no_collection = self.collector.lock();
        // No queue can be opened meanwhile, so the rows that are not pinned stay as they are.
        let mut pins = self.pins.lock();
        pins.retain(|_, holders| holders.strong_count() > 0);
        let is_unpinned = |(_, row): &(RowId, &Row)| !pins.contains_key(row.key.queue_name());
        let obsolete = self.read(|state| {
            let rows = state.rows_from("").filter(is_unpinned).filter(|(id, _)| state.has_no_jobs(*id));
            let rows = rows.filter(|(_, row)| row.dead.is_tracking() && has_no_letters(&row.key));
            Vec::from_iter(rows.filter(|(_, row)| is_orphan(state, row)).map(|(id, _)| id))
        });
        // A later run would otherwise replay such a row and rely on it, while it finishes a rewrite that has left the row out.
        let _ = obsolete.into_iter().try_for_each(|row| self.append(row, &[StateUpdate::Begin(0)]).map(drop));
        let state = &mut self.store.table.lock().state;
        let unused = state.rows_from("").filter(is_unpinned).filter(|(id, row)| {
            let is_empty = state.has_no_jobs(*id) && !row.dead.is_tracking();
            is_empty || !row.key.is_of_queue() && is_deleted_for_good(meta, row.key.topic)
        });
        Vec::from_iter(unused.map(|(id, _)| id)).into_iter().for_each(|id| state.remove_row(id));
    }

    /// Returns the ID of the row that holds the state of the queue partition `key`. Creates an empty row if needed.
    pub(crate) fn row(&self, key: &Key) -> RowId {
        self.store.table.lock().state.row_id(key)
    }

    /// Returns a copy of the acks and delivery counts of the queue partition that `row` identifies.
    pub(crate) fn saved(&self, row: RowId) -> PersistedState {
        self.read(|state| state.at(row).saved.clone())
    }

    /// Appends the updates in `notes` to the [changelog](Self::changelog) without an fsync, and applies them to the
    /// queue partition's state in memory. Returns the offset up to which the caller must fsync the changelog.
    ///
    /// # Errors
    /// Any error from the append. The state in memory is unchanged then.
    pub(crate) fn append(&self, row: RowId, notes: &[StateUpdate]) -> Result<Offset> {
        self.append_locked(&mut self.store.table.lock(), row, notes)
    }

    /// Appends the `updates` that finish `job` like [`append`](Self::append), as the commit of `write`. `ack_log` comes from
    /// [`open_ack_log`](Self::open_ack_log). Pass the result to [`finish_ack`](Self::finish_ack).
    ///
    /// # Errors
    /// As [`Changelog::append_with`].
    pub(in crate::queue) fn append_ack(
        &self,
        (row, job): (RowId, Offset),
        updates: &[StateUpdate],
        write: &AtomicWrite,
        ack_log: Option<Arc<Changelog>>,
    ) -> Result<PendingAck> {
        let mut rows = self.store.table.lock();
        let changelog = self.changelog();
        let Some(ack_log) = ack_log else {
            let end = match changelog.is_spread() {
                true => changelog.append(changes(&rows.state, row, updates))?,
                false => changelog.append_with(changes(&rows.state, row, updates), write)?,
            };
            rows.apply(row, updates);
            return Ok(PendingAck { end, in_ack_log: None });
        };
        // From here on, an error drops the gate, and the queue has to be opened again.
        let ack = AtomicAck::next(&rows.state, row, job);
        let gate = changelog.close_gate()?; // ACKS-1
        let logged = ack_log.append_with([ack.encode()], write)?;
        let updates = Vec::from_iter(updates.iter().map(|it| (row, it.clone())).chain([ack.mark(&mut rows.state)]));
        Ok(PendingAck { end: rows.append_all(changelog, &updates)?, in_ack_log: Some((ack_log, logged, gate)) })
    }

    /// Blocks until an atomic ack and its outputs are durable. The caller must hold no lock.
    ///
    /// # Errors
    /// As [`Changelog::finish`].
    pub(in crate::queue) fn finish_ack(&self, ack: PendingAck, write: AtomicWrite) -> Result<()> {
        let Some((ack_log, end, gate)) = ack.in_ack_log else { return self.changelog().finish(write, ack.end) };
        let synced = ack_log.sync_to(end);
        gate.open(synced.clone());
        if synced.is_ok() && ack_log.needs_rewrite(0) {
            // The ack log needs no copy of its acks once the queue's changelog has them. A later call retries a failure.
            let _ = ack_log.rewrite(|| {
                let end = self.read(|_| self.changelog().end());
                self.changelog().sync_to(end).map(ControlFlow::Break)
            });
        }
        synced
    }

    /// Appends the counts of first deliveries like [`append`](Self::append), but lets them wait for the next update.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(in crate::queue) fn append_first_counts(&self, row: RowId, updates: &[StateUpdate]) -> Result<()> {
        let mut rows = self.store.table.lock();
        self.changelog().append_within(UPDATE_DELAY, changes(&rows.state, row, updates).collect())?;
        rows.apply(row, updates);
        Ok(())
    }

    /// Appends the updates that `decide` derives from the current state, which cannot change in between. Returns the
    /// offset up to which to fsync the changelog, and the updates.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn update(
        &self,
        row: RowId,
        decide: impl FnOnce(&StoredState) -> Vec<StateUpdate>,
    ) -> Result<(Offset, Vec<StateUpdate>)> {
        let mut rows = self.store.table.lock();
        let updates = decide(&rows.state);
        Ok((self.append_locked(&mut rows, row, &updates)?, updates))
    }

    /// Does [`update`](Self::update) for several rows. A crash keeps or loses up to 64 KiB of updates as a whole.
    pub(crate) fn update_rows(&self, decide: impl FnOnce(&StoredState) -> Vec<(RowId, StateUpdate)>) -> Result<Offset> {
        let mut rows = self.store.table.lock();
        let updates = decide(&rows.state);
        rows.append_all(self.changelog(), &updates)
    }

    /// Drops the entries of the dead jobs whose letters were deleted. The next rewrite removes them from the changelog.
    pub(crate) fn forget_deleted_letters(&self, registry: &Registry) {
        let rows = self.read(|state| {
            let rows = state.rows_from("").filter(|(_, row)| row.dead.len() > 0);
            Vec::from_iter(rows.map(|(id, row)| (id, row.key.topic, row.key.partition)))
        });
        let meta = &registry.context().meta;
        for (row, id, partition) in rows {
            let start = match meta.name_of(id) {
                None if is_deleted_for_good(meta, id) => Offset::MAX,
                None => continue,
                Some(name) => {
                    let topic = registry.topic(&name, OpenMode::Open, &TopicConfig::default());
                    topic.and_then(|topic| Ok(topic.partition(partition)?.log().start())).unwrap_or(0)
                }
            };
            // Acks need the lock too, so each step removes only some entries.
            let next_step = |state: &StoredState| {
                state.at(row).dead.iter_from(0).take(UPDATES_AT_ONCE).take_while(|job| job.letter < start).last()
            };
            while let Some(last) = self.read(next_step) {
                self.store.table.lock().state.update(row, &StateUpdate::NotDead(0..last.letter + 1));
            }
        }
    }

    fn append_locked(&self, rows: &mut Rows, row: RowId, updates: &[StateUpdate]) -> Result<Offset> {
        let end = self.store.changelog.append(changes(&rows.state, row, updates))?;
        rows.apply(row, updates);
        Ok(end)
    }

    /// Returns whether the job IDs of the row's topic are due for [`sweep_ids`](Self::sweep_ids).
    pub(crate) fn needs_sweep(&self, row: RowId, now: impl FnOnce() -> Timestamp) -> bool {
        self.read(|state| state.needs_sweep(row, now))
    }

    /// Forgets the expired job IDs of the row's topic. The queue must have read all of its records before `read_to`.
    pub(crate) fn sweep_ids(&self, row: RowId, read_to: Timestamp, now: Timestamp) {
        self.store.table.lock().state.sweep_ids(row, read_to, now);
    }

    /// Calls [`StoredState::take_size_warning`].
    pub(crate) fn take_size_warning(&self, row: RowId, limit: usize) -> Option<usize> {
        self.store.table.lock().state.take_size_warning(row, limit)
    }

    /// Stores whether `queue` is paused, without an fsync. Returns the offset up to which to fsync the changelog.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn set_paused(&self, queue: &str, is_paused: bool) -> Result<Offset> {
        if self.read(|state| state.is_paused(queue)) == is_paused {
            return Ok(self.changelog().end());
        }
        self.append(self.row(&Key::of_queue(queue)), &[StateUpdate::Paused(is_paused)])
    }

    /// Drops a queue partition's acks and delivery counts before `offset` from memory. The committed offset of the
    /// queue's consumer group already records those jobs as finished.
    ///
    /// A backup or a forced recovery trusts only a spread changelog, and not the commit, so that gets the offset too.
    pub(crate) fn advance_to(&self, row: RowId, offset: Offset) {
        let mut rows = self.store.table.lock();
        let base = StateUpdate::Base(offset);
        if self.changelog().is_spread() && offset > rows.state.at(row).saved.base() {
            // After a failure, a restore only runs more jobs again.
            let _ = self.changelog().append_within(UPDATE_DELAY, changes(&rows.state, row, from_ref(&base)).collect());
        }
        rows.state.update(row, &base);
    }

    /// See [`StoredState::note_acks`].
    pub(in crate::queue) fn note_acks(&self, row: RowId, acked: &[Range<Offset>]) {
        let state = &mut self.store.table.lock().state;
        acked.iter().for_each(|acked| state.note_acks(row, acked.clone()));
    }

    /// See [`StoredState::note_limit`].
    pub(in crate::queue) fn note_limit(
        &self,
        row: RowId,
        limit: Option<u32>,
        reserved_until: impl Fn(Offset, Option<ParkedJob>) -> Option<Duration>,
    ) {
        self.store.table.lock().state.note_limit(row, limit, reserved_until);
    }

    /// See [`StoredState::note_used_up`].
    #[cfg(feature = "listener")]
    pub(in crate::queue) fn note_used_up(&self, row: RowId, offset: Offset, until: Duration) {
        self.store.table.lock().state.note_used_up(row, offset, until);
    }

    /// Notes that the IDs of the row's unfinished jobs have their offsets.
    pub(in crate::queue) fn note_ids_located(&self, row: RowId) {
        self.store.table.lock().state.note_ids_located(row);
    }

    /// See [`StoredState::note_running`].
    #[cfg(feature = "client")]
    pub(in crate::queue) fn note_running(&self, row: RowId, offset: Offset) {
        self.store.table.lock().state.note_running(row, offset);
    }

    /// Returns the internal topic to which this store appends its updates, so that callers can fsync it.
    pub(crate) fn changelog(&self) -> &Changelog {
        &self.store.changelog
    }
}

/// Returns whether `topic` is gone. While a deleted topic has files, a failed disk may have left it open whether the deletion counts.
pub(in crate::queue) fn is_deleted_for_good(meta: &MetadataStore, topic: TopicId) -> bool {
    meta.name_of(topic).is_none() && meta.deleted().is_empty()
}

/// Encodes updates of a row as records of the changelog.
pub(crate) fn changes(state: &StoredState, row: RowId, updates: &[StateUpdate]) -> impl Iterator<Item = Change> {
    let key = &state.at(row).encoded_key;
    encode_values(updates).map(|value| Change { key: key.clone(), value: Some(value) })
}

/// Returns the shard with the state of `queue` if this node has no replica of it. Creates the state's topic if necessary.
#[cfg(feature = "network")]
pub(crate) fn shard_elsewhere(registry: &Registry, queue: &str) -> Option<crate::common::shard_layout::ShardKey> {
    let topic = Changelog::ensure_topic(registry, &topic_of(registry, QUEUE_TOPIC, queue)).ok()?;
    let partition = topic.partition(0).ok().filter(|partition| partition.log().remote().is_some())?;
    Some(partition.replicated()?.shard)
}

/// Returns the name of the internal topic `base` for `queue`.
pub(crate) fn topic_of(registry: &Registry, base: &str, queue: &str) -> String {
    if registry.context().role().is_standalone() { base.into() } else { replicated_topic_of(base, queue) }
}

/// Returns the name of the internal topic `base` for `queue` in a cluster. A share group can have any name, so a
/// name that does not fit into a topic name is replaced by its 128-bit FNV-1a hash (F-42).
pub(crate) fn replicated_topic_of(base: &str, queue: &str) -> String {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = (1 << 88) + 0x13b;
    let plain = format!("{base}.{queue}");
    if TopicName::new(&plain).is_ok() {
        return plain;
    }
    let hash = queue.bytes().fold(BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME));
    format!("{base}.{hash:032x}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::platform::fs::Simulated;

    #[test]
    fn name_that_is_no_topic_name_is_hashed() {
        // F-42
        assert_eq!(replicated_topic_of(QUEUE_TOPIC, "mailers"), "__queue_state.mailers");
        assert_eq!(replicated_topic_of(QUEUE_TOPIC, "my group"), "__queue_state.0886d54feb659b11008972c765cec4b0");
    }

    #[test]
    fn reopening_drops_rows_of_deleted_topics() {
        let fs = Simulated::new(1);
        let open = || Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("it opens");
        let broker = open();
        for name in ["a", "b"] {
            broker.topic(name).create().expect("a topic");
        }
        for topic in ["a", "b"] {
            let record = crate::common::record::Record::new("v");
            broker.topic(topic).open().expect("there").producer().expect("a producer").produce(record).expect("sent");
        }
        let queue = broker.queue("q").topic("a").topic("b").build().expect("a queue");
        queue.ack_all(queue.take_batch(2, std::time::Duration::ZERO).expect("two jobs")).expect("done");
        drop(queue);
        broker.delete_topic("a").expect("deleted");
        drop(broker);
        let table = Table::open(open().registry(), "q").expect("the changelog exists");
        assert_eq!(table.read(StoredState::size).0, 2, "the partition of b, and the settings for b");
    }
}
