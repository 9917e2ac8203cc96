//! The Raft state machine, which applies a shard's committed entries identically on every node.
//!
//! - SM-1: the result of an entry depends only on the log. The clock is the command's timestamp, and a batch that a
//!   node already has from before a restart is treated as if it were appended now.
//! - SM-2: a command is applied once, however often it is committed.
//! - SM-3: a local failure to apply an entry stops this node's replica. Other nodes have applied the entry, so this one
//!   must not skip it. If the node lacks disk space, file descriptors or address space, it waits instead.
//! - SM-4: no entry is applied to a partition until it has all earlier records. Records that were lost or
//!   [discarded](ShardState::discard) are first fetched from other replicas.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageIOError};
use tokio::sync::{RwLock, RwLockReadGuard};

use crate::batch::header::LEADER_EPOCH_AT;
use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::replication::{ControlCommand, PartitionKey, ReplicaPoint};
use crate::broker::topic::registry::Registry;
use crate::cluster::raft::applied_index::AppliedIndex;
use crate::cluster::raft::catalog::Catalog;
use crate::cluster::raft::command::{ApplyError, ApplyResult, Command, Item, RequestId, place};
use crate::cluster::raft::placement::Placement;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::shortage::{ShortageRetry, is_shortage};
use crate::cluster::raft::snapshot::{
    ClientCommands, CommandFilter, LastCommand, Member, Members, PartitionSnapshot, ShardSnapshot,
};
use crate::cluster::raft::{Entry, LogId, Membership, NodeId, ShardId, StorageError, Types};
use crate::cluster::rpc::transport::BoxFuture;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;
use crate::log::sync_many::sync_all_local;
use crate::log::writer::EncodedBatch;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Clock;

/// The retry delay when no other replica can supply missing records.
const SUPPLY_PAUSE: Duration = Duration::from_millis(500);
/// The largest number of operations in an entry that is applied on the async worker thread, which also sends heartbeats.
const INLINE_ITEMS_MAX: usize = 128;

/// A source from which a replica fetches the records that it lacks.
pub(crate) trait RecordFetcher: Send + Sync {
    /// Copies records from other replicas until the local partition reaches offset `end`. Returns whether it succeeded.
    fn supply(&self, partition: Arc<Partition>, place: PartitionKey, end: Offset) -> BoxFuture<'_, bool>;
}

/// The applied state of one shard on this node.
pub(crate) struct ShardState {
    shard: ShardId,
    registry: Arc<Registry>,
    places: Arc<ResumePoints>,
    /// The last applied Raft index of this node's replica of the metadata shard (shard 0), which stores the topic list.
    metadata_applied: Arc<AppliedIndex>,
    /// The applied index of this shard.
    applied: Arc<AppliedIndex>,
    /// The index of the last applied metadata entry that commands for other shards may depend on. Every entry counts
    /// except an append to a user topic. Used only in the metadata shard.
    dependency_index: AppliedIndex,
    /// The index of the last snapshot that is on disk.
    snapshot_index: Arc<AppliedIndex>,
    /// Held while a snapshot is written, so that an older snapshot never replaces a newer one.
    snapshot_lock: Mutex<()>,
    /// The part of the shard's state that applying a Raft entry modifies. Locked while an entry's operations are
    /// applied.
    state: Mutex<State>,
    fetcher: OnceLock<Weak<dyn RecordFetcher>>,
    /// The member list, in the metadata shard. It has its own lock, so that heartbeats do not wait for an entry to
    /// apply.
    members: Mutex<Members>,
    /// The metadata shard's topic catalog, shared by all shards.
    catalog: Arc<Catalog>,
    /// The target replica assignment, in the metadata shard. The lock guards only this field.
    placement: Mutex<Placement>,
    /// A lock that keeps the shard's local records from being deleted during a write. Writers to the partitions take it
    /// for reading, and `discard` takes it for writing.
    writing: RwLock<()>,
    /// The partitions whose local log may lack records of already applied Raft entries. Those records are fetched from
    /// other replicas before the next write (invariant SM-4). The lock guards only this field.
    unchecked: Mutex<BTreeSet<PartitionKey>>,
    space: ShortageRetry,
}

/// The shard's logical clock, and the offsets and producer state from which each of its partitions resumes when it is
/// opened. These are kept outside [`ShardState`]'s lock, because applying an entry holds that lock and may open a
/// partition.
#[derive(Debug)]
pub(crate) struct ResumePoints {
    clock: Clock,
    points: Mutex<BTreeMap<PartitionKey, ReplicaPoint>>,
}

#[derive(Debug)]
struct State {
    applied: Option<LogId>,
    membership: Membership,
    after: u64,
    last_commands: BTreeMap<NodeId, LastCommand>,
    client_commands: ClientCommands,
    open: BTreeMap<PartitionKey, Arc<Partition>>,
    /// The partitions that an entry has changed since the node started.
    written: BTreeSet<PartitionKey>,
    /// A reusable copy of the batch being appended, because the log writes the base offset into it.
    buffer: Vec<u8>,
    /// The progress of an atomic multi-partition write that is waiting for disk space: the number of its record batches
    /// that are already appended.
    batches_done: usize,
    /// The Raft term of the entry being applied, as a leader epoch.
    epoch: i32,
}

impl ResumePoints {
    pub(crate) fn new(checkpoint: &ShardSnapshot) -> Self {
        let points = checkpoint.partitions.iter().map(|point| (place(point.place), point.replica())).collect();
        Self { clock: Clock::manual(Timestamp(checkpoint.now)), points: Mutex::new(points) }
    }

    /// Returns the shard's logical clock, which shows the timestamp of the command being applied.
    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the saved offset range and producer state with which the partition `place` is opened, or an empty state
    /// for a new partition.
    pub(crate) fn point(&self, place: PartitionKey) -> ReplicaPoint {
        self.points.lock().get(&place).cloned().unwrap_or_default()
    }
}

impl ShardState {
    /// Restores a shard's state from its last snapshot. `first` is the metadata shard's state, or `None` when opening
    /// the metadata shard itself.
    ///
    /// # Errors
    /// As [`ShardSnapshot::read`].
    pub(crate) fn open(registry: &Arc<Registry>, shard: ShardId, first: Option<&Self>) -> Result<Arc<Self>> {
        let checkpoint = ShardSnapshot::read(registry.context(), shard)?;
        let (places, index) = (Arc::new(ResumePoints::new(&checkpoint)), checkpoint.index());
        let catalog = match first {
            Some(first) => Arc::clone(&first.catalog),
            None => Arc::new(Catalog::open(registry, &checkpoint)?),
        };
        let ShardSnapshot {
            applied,
            membership,
            after,
            last_commands: answered,
            members,
            client_commands: visitors,
            placement,
            ..
        } = checkpoint;
        let unchecked = Mutex::new(places.points.lock().keys().copied().collect());
        let (progress, noted) = (Arc::new(AppliedIndex::new(index)), Arc::new(AppliedIndex::new(index)));
        let (open, written, buffer) = Default::default();
        let state = Mutex::new(State {
            applied,
            membership,
            after,
            last_commands: answered,
            client_commands: visitors,
            open,
            written,
            buffer,
            batches_done: 0,
            epoch: 0,
        });
        let members = Mutex::new(members);
        let (registry, listed) = (Arc::clone(registry), Arc::clone(first.map_or(&progress, Self::applied)));
        Ok(Arc::new(Self {
            shard,
            registry,
            places,
            metadata_applied: listed,
            applied: progress,
            dependency_index: AppliedIndex::new(index),
            snapshot_index: noted,
            snapshot_lock: Mutex::default(),
            state,
            members,
            catalog,
            placement: Mutex::new(placement),
            writing: RwLock::default(),
            unchecked,
            fetcher: OnceLock::new(),
            space: ShortageRetry::default(),
        }))
    }

    /// Returns the helper that retries this shard's writes during a shortage.
    pub(crate) fn space(&self) -> &ShortageRetry {
        &self.space
    }

    /// Returns the saved offset ranges and producer states with which the shard's partitions are opened.
    pub(crate) fn places(&self) -> &Arc<ResumePoints> {
        &self.places
    }

    /// Returns the shard's applied index.
    pub(crate) fn applied(&self) -> &Arc<AppliedIndex> {
        &self.applied
    }

    /// Returns the metadata log index that a replica must have applied before it applies a new command for another
    /// shard. `told` is the index of the last metadata entry that was acknowledged to the command's sender.
    ///
    /// The result is as low as possible. Followers learn of a commit a millisecond or two after the sender does, so a
    /// higher index would delay them.
    pub(crate) async fn prerequisite(&self, told: u64) -> u64 {
        let horizon = self.catalog.until_horizon().await; // PLACE-2
        horizon.max(if self.applied.index() < told { told } else { self.dependency_index.index() })
    }

    /// Returns the index of the shard's last snapshot on disk.
    pub(crate) fn snapshot_index(&self) -> &Arc<AppliedIndex> {
        &self.snapshot_index
    }

    /// Persists a snapshot, unless a newer one is already on disk.
    fn save_snapshot(&self, checkpoint: &ShardSnapshot) -> Result<()> {
        let _noting = self.snapshot_lock.lock();
        if checkpoint.index() >= self.snapshot_index.index() {
            checkpoint.write(self.registry.context(), self.shard)?;
            self.snapshot_index.advance(checkpoint.index());
        }
        Ok(())
    }

    /// Returns the member list. Only the metadata shard has one.
    pub(crate) fn members(&self) -> Members {
        self.members.lock().clone()
    }

    /// Returns the cluster's topic catalog.
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the target replica assignment. Only the metadata shard has one.
    pub(crate) fn placement(&self) -> Placement {
        self.placement.lock().clone()
    }

    /// Returns the voters assigned to `shard`, preferred leader first. Only the metadata shard knows them.
    pub(crate) fn voters_for(&self, shard: ShardId) -> Vec<NodeId> {
        self.placement.lock().of(shard).to_vec()
    }

    /// Returns the node-to-node address of a member. Only the metadata shard knows it.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.members.lock().all.get(&node).map(|member| member.address.clone())
    }

    /// Runs `work` while holding the lock of the shard's state machine, so that no operation of a Raft entry is applied
    /// meanwhile.
    pub(crate) fn between_entries(&self, work: impl FnOnce()) {
        let _state = self.state.lock();
        work();
    }

    /// Applies one committed entry and advances the applied index.
    async fn apply(&self, entry: Entry) -> Result<ApplyResult> {
        if self.shard == 0 && !self.is_only_records(&entry) {
            self.dependency_index.advance(entry.log_id.index);
        }
        let decided = match entry.payload {
            EntryPayload::Blank => ApplyResult::default(),
            EntryPayload::Membership(membership) => {
                self.state.lock().membership = Membership::new(Some(entry.log_id), membership);
                ApplyResult::default()
            }
            EntryPayload::Normal(command) => {
                if command
                    .items
                    .iter()
                    .any(|item| matches!(item, Item::Create { .. } | Item::Alter { .. } | Item::Delete { .. }))
                {
                    self.catalog.before_apply(entry.log_id.index);
                }
                self.state.lock().epoch = i32::try_from(entry.log_id.leader_id.term).unwrap_or(i32::MAX);
                self.apply_command(command).await?
            }
        };
        if self.shard == 0 {
            self.catalog.after_apply(entry.log_id.index);
        }
        self.state.lock().applied = Some(entry.log_id);
        self.applied.advance(entry.log_id.index);
        Ok(decided)
    }

    fn is_only_records(&self, entry: &Entry) -> bool {
        let EntryPayload::Normal(command) = &entry.payload else { return false };
        let state = self.state.lock();
        let is_users = |at| state.open.get(&place(at)).is_some_and(|open| !open.name().topic.is_internal());
        command.items.iter().all(|item| matches!(item, Item::Append { place: at, .. } if is_users(*at)))
    }

    async fn apply_command(&self, command: Command) -> Result<ApplyResult> {
        let Command { origin, at, after, items } = command;
        if let Some(decided) = self.deduplicate(origin, items.len()) {
            return Ok(decided);
        }
        // SM-1.
        self.places.clock.jump(self.places.clock.now().max(Timestamp(at)));
        let _writing = self.writing().await;
        let mut unwritten: Vec<PartitionKey> = {
            let state = self.state.lock();
            items.iter().flat_map(Item::needs).filter(|at| !state.written.contains(at)).collect()
        };
        unwritten.sort_unstable();
        unwritten.dedup();
        // The first append to a partition may create its segment.
        let is_quick = unwritten.is_empty() && items.len() <= INLINE_ITEMS_MAX && items.iter().all(Item::is_quick);
        if !unwritten.is_empty() {
            self.prepare_first_writes(&unwritten).await?;
        }
        let mut results = Vec::with_capacity(items.len());
        while results.len() < items.len() {
            let rest = &items[results.len()..];
            results.append(&mut match is_quick {
                true => self.space.retry_inline(|| self.apply_items(rest)).await?,
                false => self.space.retry(|| self.apply_items(rest)).await?,
            });
        }
        let decided = ApplyResult(results);
        let answered = LastCommand { incarnation: origin.incarnation, number: origin.number, decided: decided.clone() };
        let mut state = self.state.lock();
        state.after = state.after.max(after);
        if origin.is_client() {
            state.client_commands.record(origin.node, answered);
        } else {
            state.last_commands.insert(origin.node, answered);
        }
        Ok(decided)
    }

    /// Makes partitions ready for their first entry since the node started. Waits until they have all earlier records.
    async fn prepare_first_writes(&self, places: &[PartitionKey]) -> Result<()> {
        while !self.complete(places).await? {
            // Retry until a replica with the records is available. The other nodes continue meanwhile.
            tokio::time::sleep(SUPPLY_PAUSE).await;
        }
        blocking(|| {
            let partitions: Vec<Arc<Partition>> = {
                let State { open, written, .. } = &mut *self.state.lock();
                written.extend(places.iter().filter(|at| open.contains_key(at)));
                places.iter().filter_map(|at| open.get(at).cloned()).collect()
            };
            // This may fsync, so do it without the lock.
            let _ = self.registry.context().parallel.for_each(&partitions, |partition| {
                partition.expect_appends();
                Ok(())
            });
        });
        Ok(())
    }

    /// Opens partitions and fetches from other replicas any records of already applied Raft entries that they lack
    /// (invariant SM-4). Returns `false` if no replica could supply some of them.
    async fn complete(&self, places: &[PartitionKey]) -> Result<bool> {
        let lacking = self.space.retry(|| self.resume_all(places)).await?;
        if lacking.is_empty() {
            return Ok(true);
        }
        for (at, partition) in lacking {
            let supplier = self.fetcher.get().and_then(Weak::upgrade).ok_or(Error::Closed { what: "the cluster" })?;
            // A failure shows below. Another partition may still get its records.
            supplier.supply(partition, at, self.places.point(at).end).await;
        }
        Ok(self.space.retry(|| self.resume_all(places)).await?.is_empty())
    }

    /// Opens and [resumes](Self::resume_partition) those of `places` that are not open yet. Returns the partitions that
    /// cannot resume because they lack records.
    fn resume_all(&self, places: &[PartitionKey]) -> Result<Vec<(PartitionKey, Arc<Partition>)>> {
        let (mut found, mut ends, mut lacking) = (Vec::new(), Vec::new(), Vec::new());
        for at in places.iter().copied().filter(|at| !self.state.lock().open.contains_key(at)) {
            let ReplicaPoint { start, end, .. } = self.places.point(at);
            let skip = |partition: Arc<Partition>| match start >= end {
                true => partition.skip_deleted(end).map(|()| partition),
                false => Ok(partition),
            };
            if let Some(partition) = self.unless_missing(at, self.registry.partition(at).and_then(skip))? {
                ends.push((partition.local_log(), end));
                found.push((at, partition));
            }
        }
        // Fsync before taking the lock, which would hold up the shard's entries.
        ends.retain(|(log, end)| log.end() >= *end);
        self.sync_logs(&ends)?;
        for (at, partition) in found {
            let mut state = self.state.lock();
            if !state.open.contains_key(&at)
                && self.unless_missing(at, self.resume_partition(&mut state, at, &partition))? == Some(false)
            {
                lacking.push((at, partition));
            }
        }
        Ok(lacking)
    }

    /// Maps the error for a partition that does not exist to `None`. That is no failure of this node: appends to the
    /// partition are rejected when they are applied.
    fn unless_missing<T>(&self, at: PartitionKey, result: Result<T>) -> Result<Option<T>> {
        match result.map_err(|error| self.explain(at, error)) {
            Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. } | Error::UnknownPartition { .. }) => {
                self.unchecked.lock().remove(&at);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Fsyncs each log below its offset, in parallel. Logs that have no new records cost no I/O, and those of deleted
    /// topics may fail.
    fn sync_logs(&self, ends: &[(Arc<Log>, Offset)]) -> Result<()> {
        let borrowed: Vec<_> = ends.iter().map(|(log, end)| (log, *end)).collect();
        sync_all_local(&borrowed).into_iter().zip(ends).try_for_each(|(synced, (log, _))| {
            match synced.map_err(|error| self.explain(log.partition_key(), error)) {
                Err(Error::TopicDeleted { .. }) => Ok(()),
                synced => synced,
            }
        })
    }

    /// Resets a partition to the offsets and producer state that the shard has saved for it, and marks the partition
    /// open. Returns `false` if the local log lacks records before the saved end offset.
    fn resume_partition(&self, state: &mut State, at: PartitionKey, partition: &Arc<Partition>) -> Result<bool> {
        let (log, point) = (partition.local_log(), self.places.point(at));
        if log.end() < point.end {
            state.open.remove(&at);
            state.written.remove(&at);
            self.unchecked.lock().insert(at);
            return Ok(false);
        }
        log.sync_local(point.end)?;
        partition.rewind_to(&point)?;
        state.open.insert(at, Arc::clone(partition));
        self.unchecked.lock().remove(&at);
        Ok(true)
    }

    /// Fetches the missing records of every partition, including idle ones, as far as other replicas have them.
    ///
    /// # Errors
    /// A local failure, which stops this node's replica (SM-3).
    pub(crate) async fn complete_all(&self) -> Result<()> {
        let _writing = self.writing().await;
        let unchecked: Vec<PartitionKey> = self.unchecked.lock().iter().copied().collect();
        if !unchecked.is_empty() {
            self.complete(&unchecked).await?;
        }
        Ok(())
    }

    /// Returns whether every partition is known to have all records up to the applied index.
    pub(crate) fn is_complete(&self) -> bool {
        self.unchecked.lock().is_empty()
    }

    /// Returns a guard that must be held while writing records to the shard's partitions. While it is held, `discard`
    /// cannot delete the shard's local records.
    pub(crate) async fn writing(&self) -> RwLockReadGuard<'_, ()> {
        self.writing.read().await
    }

    /// Deletes the local records of the shard's partitions. Returns `false` and deletes nothing if a write to them is
    /// in progress. The shard's state machine, Raft log and vote are kept, so the deletion is invisible to openraft.
    pub(crate) fn discard(&self, partitions: &[Arc<Partition>]) -> Result<bool> {
        let Ok(_alone) = self.writing.try_write() else { return Ok(false) };
        let mut state = self.state.lock();
        state.written.clear();
        for (at, partition) in std::mem::take(&mut state.open) {
            let point = partition.point();
            self.places.points.lock().insert(at, point);
            self.unchecked.lock().insert(at);
        }
        for partition in partitions {
            match partition.discard().map_err(|error| self.explain(partition.log().partition_key(), error)) {
                Err(Error::TopicDeleted { .. }) => {}
                discarded => discarded?,
            }
        }
        Ok(true)
    }

    /// Maps a partition's error to `TopicDeleted` if its topic no longer exists. The metadata shard may delete a topic
    /// at any time, and errors caused by that are not failures of this node.
    fn explain(&self, (topic, _): PartitionKey, error: Error) -> Error {
        let is_said = matches!(error, Error::UnknownTopic { .. } | Error::TopicDeleted { .. });
        match is_said || self.registry.context().meta.name_of(topic).is_some() {
            true => error,
            false => Error::TopicDeleted { topic: topic.to_string() },
        }
    }

    /// Drops this shard's handles to the partitions of deleted topics, so that their files are closed and their disk
    /// space is freed. Returns `false` and does nothing if the metadata shard has not replayed enough of its log to
    /// know which topics exist.
    pub(crate) fn forget_deleted(&self) -> bool {
        let mut state = self.state.lock();
        // After a restart, the metadata shard may still have to replay the creation of these topics.
        if self.shard != 0 && self.metadata_applied.index() < state.after {
            return false;
        }
        let there = self.registry.ids();
        state.open.retain(|(topic, _), _| there.contains(topic));
        state.written.retain(|(topic, _)| there.contains(topic));
        self.places.points.lock().retain(|(topic, _), _| there.contains(topic));
        true
    }

    /// Sets the source from which missing records are fetched.
    pub(crate) fn set_fetcher(&self, supplier: Weak<dyn RecordFetcher>) {
        let is_first = self.fetcher.set(supplier).is_ok();
        assert!(is_first, "the shard's record fetcher was set twice");
    }

    /// Returns the filter for the commands that follow the applied ones.
    pub(crate) fn command_filter(&self) -> CommandFilter {
        let state = self.state.lock();
        CommandFilter::new(&state.last_commands, &state.client_commands)
    }

    /// Checks whether the command with request ID `origin`, which has `items` operations, was already applied
    /// (invariant SM-2). Returns `None` for a new command, and the saved result for a retry of the sender's last
    /// command. For an even older command, returns an `Overtaken` error for each operation.
    fn deduplicate(&self, origin: RequestId, items: usize) -> Option<ApplyResult> {
        let state = self.state.lock();
        let last = match origin.is_client() {
            true => state.client_commands.find(origin.node),
            false => state.last_commands.get(&origin.node),
        };
        let last = last.filter(|_| !seeded_bug!("cluster_no_dedup"))?;
        match last.sequence().cmp(&origin.sequence()) {
            Ordering::Less => None,
            Ordering::Equal => Some(last.decided.clone()),
            Ordering::Greater => Some(ApplyResult((0..items).map(|_| Err(ApplyError::Overtaken)).collect())),
        }
    }

    /// Applies items in order and returns their results. Stops early at an item that hits a shortage.
    ///
    /// # Errors
    /// A local failure, which stops this node's replica (SM-3), or a shortage at the first item.
    fn apply_items(&self, items: &[Item]) -> Result<Vec<Result<u64, ApplyError>>> {
        let (mut state, mut results) = (self.state.lock(), Vec::with_capacity(items.len()));
        for item in items {
            results.push(match self.apply_item(&mut state, item.clone()) {
                Ok(result) => Ok(result),
                Err(error) if is_shortage(&error) && !results.is_empty() => break,
                Err(error) => Err(ApplyError::of(error)?),
            });
        }
        Ok(results)
    }

    fn apply_item(&self, state: &mut State, item: Item) -> Result<u64> {
        if let Some(change) = item.change()? {
            if let ControlCommand::Delete { id, .. } = &change {
                state.open.retain(|(topic, _), _| topic != id);
                state.written.retain(|(topic, _)| topic != id);
            }
            let explain = |error| item.needs().into_iter().fold(error, |error, at| self.explain(at, error));
            return self.catalog.apply(&change).map(u64::from).map_err(explain);
        }
        match item {
            Item::Append { place: at, expected, count, max_timestamp, batch } => {
                let at = place(at);
                let appended = self.partition(state, at).and_then(|partition| {
                    let buffer = &mut state.buffer;
                    buffer.clear();
                    buffer.extend_from_slice(&batch);
                    // F-41: a proposer asks for the term with a nonzero leader epoch. Other batches get -1, Kafka's
                    // "no epoch". With 0, librdkafka would rank their offsets below those of earlier batches, and
                    // would not commit them.
                    if let Some(field) = buffer.get_mut(LEADER_EPOCH_AT..LEADER_EPOCH_AT + 4) {
                        let epoch = if *field == [0; 4] { -1 } else { state.epoch };
                        field.copy_from_slice(&epoch.to_be_bytes());
                    }
                    let max_timestamp = Timestamp(max_timestamp);
                    partition.apply(expected, EncodedBatch { bytes: buffer, count, max_timestamp })
                });
                appended.map_err(|error| self.explain(at, error))
            }
            Item::Atomic { expected, batches } => self.append_all(state, expected, batches),
            Item::Bootstrap { members } => Ok(u64::from(self.members.lock().bootstrap(members))),
            Item::ConfirmJoin { node } => Ok(u64::from(self.members.lock().confirm_join(node))),
            Item::RegisterNode { name, address, attempt } => Ok(self.members.lock().register(name, address, attempt)),
            Item::CompleteRemoval { node } => Ok(u64::from(self.members.lock().all.remove(&node).is_some())),
            Item::BeginRemoval { node } => Ok(u64::from(self.members.lock().begin_removal(node))),
            Item::ForceSingleMember { node, name, address } => {
                self.members.lock().force_single_member(node, name, address);
                self.catalog.adopt_list();
                self.placement.lock().voters.fill(vec![node]);
                Ok(node)
            }
            Item::Announce { node, address, clients } => {
                let mut members = self.members.lock();
                let member = members.all.get_mut(&node);
                Ok(u64::from(member.map(|member| (member.address, member.clients) = (address, clients)).is_some()))
            }
            Item::Place(placement) => {
                *self.placement.lock() = placement;
                Ok(1)
            }
            _ => unreachable!("control commands are handled above"),
        }
    }

    /// Appends the record batches of an atomic multi-partition write. If a full disk interrupted an earlier attempt,
    /// skips the batches that are already appended.
    fn append_all(&self, state: &mut State, expected: Option<Offset>, batches: Vec<PartitionBatch>) -> Result<u64> {
        for PartitionBatch { place: (topic, at), count, max_timestamp, batch } in
            batches.into_iter().skip(state.batches_done)
        {
            let expected = expected.filter(|_| state.batches_done == 0);
            match self.apply_item(state, Item::Append { place: (topic.0, at), expected, count, max_timestamp, batch }) {
                Ok(_) => {}
                // ATOMIC-2.
                Err(error) if expected.is_some() => return Err(error),
                // ATOMIC-3, unless the error is local to this node.
                Err(error) => drop(ApplyError::of(error)?),
            }
            state.batches_done += 1;
        }
        state.batches_done = 0;
        Ok(expected.unwrap_or(0))
    }

    fn partition(&self, state: &mut State, place: PartitionKey) -> Result<Arc<Partition>> {
        if let Some(partition) = state.open.get(&place) {
            return Ok(Arc::clone(partition));
        }
        let partition = self.registry.partition(place)?;
        state.open.insert(place, Arc::clone(&partition));
        Ok(partition)
    }

    /// Captures a Raft snapshot of the shard's current state. Also returns each open partition log with the offset up
    /// to which it must be fsynced before the snapshot is persisted.
    fn capture(&self) -> (ShardSnapshot, Vec<(Arc<Log>, Offset)>) {
        self.forget_deleted();
        let state = self.state.lock();
        let mut points = self.places.points.lock().clone();
        points.extend(state.open.iter().map(|(place, partition)| (*place, partition.point())));
        let dirty = state.open.iter().filter_map(|(at, open)| Some((open.local_log(), points.get(at)?.end))).collect();
        let checkpoint = ShardSnapshot {
            applied: state.applied,
            membership: state.membership.clone(),
            now: self.places.clock.now().0,
            after: state.after.max(self.catalog.horizon().unwrap_or(0)), // PLACE-3
            partitions: points.into_iter().map(|((id, at), point)| PartitionSnapshot::new((id.0, at), point)).collect(),
            last_commands: state.last_commands.clone(),
            topics: if self.shard == 0 { self.catalog.listed() } else { Vec::new() },
            members: self.members(),
            client_commands: state.client_commands.clone(),
            placement: self.placement(),
        };
        (checkpoint, dirty)
    }

    /// Installs another node's snapshot. The records that it refers to must already have been fetched.
    fn install(&self, checkpoint: &ShardSnapshot) -> Result<()> {
        let mut state = self.state.lock();
        if self.shard == 0 {
            self.catalog.list_ahead(checkpoint)?;
            self.catalog.adopt_list();
        }
        self.places.clock.jump(Timestamp(checkpoint.now));
        let fetched = checkpoint.partitions.iter().filter_map(|point| {
            let log = self.registry.partition(place(point.place)).ok()?.local_log();
            (log.end() >= point.end).then_some((log, point.end))
        });
        self.sync_logs(&fetched.collect::<Vec<_>>())?;
        for point in &checkpoint.partitions {
            let at = place(point.place);
            self.places.points.lock().insert(at, point.replica());
            let taken_up =
                self.registry.partition(at).and_then(|partition| self.resume_partition(&mut state, at, &partition));
            match taken_up.map_err(|error| self.explain(at, error)) {
                // The local metadata shard may be further ahead and have deleted the topic.
                Ok(_) | Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.save_snapshot(checkpoint)?;
        state.applied = checkpoint.applied;
        state.membership = checkpoint.membership.clone();
        state.after = checkpoint.after;
        state.last_commands = checkpoint.last_commands.clone();
        state.client_commands = checkpoint.client_commands.clone();
        *self.members.lock() = checkpoint.members.clone();
        *self.placement.lock() = checkpoint.placement.clone();
        drop(state);
        self.dependency_index.advance(checkpoint.index());
        self.applied.advance(checkpoint.index());
        Ok(())
    }

    /// Creates the topics listed in a Raft snapshot of the metadata shard before the snapshot is installed, so that
    /// their records can be fetched. Does nothing in other shards, or for an outdated snapshot from a former leader.
    pub(crate) fn list_ahead(&self, checkpoint: &ShardSnapshot) -> Result<()> {
        let state = self.state.lock();
        if self.shard == 0 && state.applied < checkpoint.applied { self.catalog.list_ahead(checkpoint) } else { Ok(()) }
    }
}

impl fmt::Debug for ShardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardState").field("shard", &self.shard).finish_non_exhaustive()
    }
}

impl Members {
    /// Registers the initial members. Returns `false` without any change if the cluster has had members before.
    fn bootstrap(&mut self, members: Vec<(String, String)>) -> bool {
        let is_first = self.last_id == 0;
        if is_first {
            for (name, address) in members {
                let node = self.register(name, address, 0);
                self.confirm_join(node);
            }
        }
        is_first
    }

    /// Returns whether `node` once had an ID in this cluster and has been removed.
    pub(crate) fn was_removed(&self, node: NodeId) -> bool {
        (1..=self.last_id).contains(&node) && !self.all.contains_key(&node) && !self.expected.contains_key(&node)
    }

    /// Marks a member as leaving. Returns `false` if it is not a member, or if no other member would remain.
    fn begin_removal(&mut self, node: NodeId) -> bool {
        let others_stay = self.all.iter().any(|(id, member)| *id != node && !member.is_leaving);
        let member = self.all.get_mut(&node).filter(|_| others_stay);
        member.map(|member| member.is_leaving = true).is_some()
    }

    /// Makes `node` the only member of the cluster, during an unsafe recovery (`force_new_cluster`).
    fn force_single_member(&mut self, node: NodeId, name: String, address: String) {
        self.last_id = self.last_id.max(node);
        self.all = BTreeMap::from([(node, Member { name, address, clients: None, is_leaving: false, attempt: 0 })]);
        self.expected.clear();
    }

    /// Makes a joining node that has already been assigned its ID a full member. Returns whether the node is now a
    /// member.
    fn confirm_join(&mut self, node: NodeId) -> bool {
        if let Some(member) = self.expected.remove(&node) {
            // A new node replaces any member with the same name: it may be the same machine with an empty disk.
            self.all.values_mut().filter(|other| other.name == member.name).for_each(|other| other.is_leaving = true);
            self.expected.retain(|_, other| other.name != member.name);
            self.all.insert(node, member);
        }
        self.all.contains_key(&node)
    }

    /// Assigns a node ID to a joining node and returns it. `attempt` is the random ID of the join request, so a retry
    /// gets the same node ID.
    fn register(&mut self, name: String, address: String, attempt: u64) -> u64 {
        let is_it = |member: &Member| attempt != 0 && member.attempt == attempt && member.name == name;
        if let Some((id, _)) = self.all.iter().chain(&self.expected).find(|(_, member)| is_it(member)) {
            return *id;
        }
        self.last_id += 1;
        self.expected.insert(self.last_id, Member { name, address, clients: None, is_leaving: false, attempt });
        self.last_id
    }
}

/// The adapter that implements openraft's state machine interface for a shard's state.
#[derive(Debug)]
pub(crate) struct StateMachine(pub(crate) Arc<ShardState>);

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let state = self.0.state.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut decided = Vec::with_capacity(entries.len());
        for entry in entries {
            if self.0.shard != 0 {
                // Also wait for the metadata that entries before the last snapshot depend on. A re-elected leader
                // starts with an entry of its own, so it serves no client before this wait is over.
                let before = self.0.state.lock().after;
                let after = if let EntryPayload::Normal(command) = &entry.payload { command.after } else { 0 };
                self.0.metadata_applied.until(after.max(before)).await;
            }
            let id = entry.log_id;
            let applied = self.0.apply(entry).await;
            decided.push(applied.map_err(|error| StorageIOError::apply(id, AnyError::new(&error)))?);
        }
        Ok(decided)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        if self.0.shard != 0 {
            self.0.catalog.until_horizon().await;
        }
        let (checkpoint, dirty) = blocking(|| self.0.capture());
        Builder { state: Arc::clone(&self.0), snapshot: checkpoint, dirty }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<ShardSnapshot>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, openraft::BasicNode>,
        snapshot: Box<ShardSnapshot>,
    ) -> Result<(), StorageError> {
        let installed = self.0.space.retry(|| self.0.install(&snapshot)).await;
        installed.map_err(|error| StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(&error)).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let read = self.0.space.retry(|| ShardSnapshot::read(self.0.registry.context(), self.0.shard)).await;
        let checkpoint = read.map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?;
        Ok(checkpoint.applied.is_some().then(|| snapshot(checkpoint)))
    }
}

/// A captured snapshot that still has to be persisted, after its partition logs are fsynced.
#[derive(Debug)]
pub(crate) struct Builder {
    state: Arc<ShardState>,
    snapshot: ShardSnapshot,
    dirty: Vec<(Arc<Log>, Offset)>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let build = || {
            self.state.sync_logs(&self.dirty)?;
            if seeded_bug!("cluster_purged_before_checkpoint") {
                self.state.snapshot_index.advance(self.snapshot.index());
                return Ok(());
            }
            self.state.save_snapshot(&self.snapshot)
        };
        let built = self.state.space.retry(build).await;
        built.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)))?;
        Ok(snapshot(self.snapshot.clone()))
    }
}

pub(crate) fn snapshot(checkpoint: ShardSnapshot) -> Snapshot<Types> {
    let (last_log_id, last_membership) = (checkpoint.applied, checkpoint.membership.clone());
    let snapshot_id = last_log_id.map_or_else(String::new, |id| format!("{}-{}", id.leader_id, id.index));
    Snapshot { meta: SnapshotMeta { last_log_id, last_membership, snapshot_id }, snapshot: Box::new(checkpoint) }
}
