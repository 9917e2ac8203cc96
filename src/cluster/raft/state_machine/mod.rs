//! The Raft state machine, which applies a shard's committed entries identically on every node.
//!
//! - SM-1: the result of an entry depends only on the log. The clock is the command's timestamp, and a batch that a
//!   node already has from before a restart is treated as if it were appended now.
//! - SM-2: each item of a command is applied once, however often the command is committed, and in whichever shards.
//! - SM-3: a local failure to apply an entry stops this node's replica. Other nodes have applied the entry, so this one
//!   must not skip it. If the node lacks disk space, file descriptors or address space, it waits instead.
//! - SM-4: no entry is applied to a partition until it has all earlier records. Records that were lost or
//!   [discarded](ShardState::discard) are first fetched from other replicas.
//!
//! `metadata` applies the items about members and placement, `split` those that split a shard, and `snapshots` saves the
//! state and connects it to openraft.

mod metadata;
mod split;
mod snapshots;

use std::cmp::Ordering;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use openraft::EntryPayload;
use tokio::sync::{RwLock, RwLockReadGuard};

use crate::common::sorted::{SortedMap, SortedSet};

pub(crate) use snapshots::{StateMachine, install_snapshot};
pub(crate) use split::ShardCount;

use crate::batch::header::LEADER_EPOCH_AT;
use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::replication::{ControlCommand, ReplicaPoint};
use crate::broker::topic::registry::Registry;
use crate::cluster::raft::applied_index::AppliedIndex;
use crate::cluster::raft::catalog::Catalog;
use crate::cluster::raft::command::{ApplyError, ApplyResult, Command, Item, RequestId, is_progress_topic, place};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::shortage::{ShortageRetry, is_shortage};
use crate::cluster::raft::snapshot::{ClientCommands, CommandFilter, LastCommand, Members, ShardSnapshot};
use crate::cluster::raft::state_machine::metadata::Assignment;
use crate::cluster::raft::{Entry, LogId, Membership, NodeId, ShardId};
use crate::cluster::rpc::transport::BoxFuture;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicIdPartition};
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
    fn supply(&self, partition: Arc<Partition>, place: TopicIdPartition, end: Offset) -> BoxFuture<'_, bool>;
}

/// The applied state of one shard on this node.
pub(crate) struct ShardState {
    shard: ShardId,
    registry: Arc<Registry>,
    places: Arc<ResumePoints>,
    /// The last applied Raft index of this node's replica of the metadata shard (shard 0), which stores the topic list.
    metadata_applied: Arc<AppliedIndex>,
    /// The highest index of the metadata shard for which an entry of another shard has had to wait on this node.
    metadata_wanted: Arc<AppliedIndex>,
    /// The applied index of this shard.
    applied: Arc<AppliedIndex>,
    /// The index of the last applied metadata entry that commands for other shards may depend on. Every entry counts
    /// except an append to a user topic or a [progress topic](is_progress_topic). Used only in the metadata shard.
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
    assignment: Mutex<Assignment>,
    count: Arc<ShardCount>,
    /// The value of `State::shards` in the last snapshot that is on disk. The children below it may run (SPLIT-2).
    released: AppliedIndex,
    /// The children whose split is not finished, as of that snapshot. The lock guards only this field.
    unfinished: Mutex<Vec<ShardId>>,
    /// The membership that an unsafe recovery has appended to the log, if this node has started with one.
    forced: OnceLock<Membership>,
    /// A lock that keeps the shard's local records from being deleted during a write. Writers to the partitions take it
    /// for reading, and `discard` takes it for writing.
    writing: RwLock<()>,
    /// The partitions whose local log may lack records of already applied Raft entries. Those records are fetched from
    /// other replicas before the next write (invariant SM-4). The lock guards only this field.
    unchecked: Mutex<SortedSet<TopicIdPartition>>,
    space: ShortageRetry,
}

/// The shard's logical clock, and the offsets and producer state from which each of its partitions resumes when it is
/// opened. These are kept outside [`ShardState`]'s lock, because applying an entry holds that lock and may open a
/// partition.
#[derive(Debug)]
pub(crate) struct ResumePoints {
    clock: Clock,
    points: Mutex<SortedMap<TopicIdPartition, ReplicaPoint>>,
}

#[derive(Debug)]
struct State {
    applied: Option<LogId>,
    membership: Membership,
    after: u64,
    last_commands: SortedMap<NodeId, LastCommand>,
    client_commands: ClientCommands,
    open: SortedMap<TopicIdPartition, Arc<Partition>>,
    /// The partitions that an entry has changed since the node started.
    written: SortedSet<TopicIdPartition>,
    /// A reusable copy of the batch being appended, because the log writes the base offset into it.
    buffer: Vec<u8>,
    /// The progress of an atomic multi-partition write that is waiting for disk space: the number of its record batches
    /// that are already appended.
    batches_done: usize,
    /// The ID of the entry being applied.
    entry: LogId,
    /// The index of the last entry whose items have all reached their partitions.
    appended: u64,
    /// The partition that must be fetched up to this offset before the current item can be applied.
    lacking: Option<(Arc<Partition>, Offset)>,
    /// As in [`ShardSnapshot`].
    shards: u32,
    children: Vec<(ShardId, ShardSnapshot)>,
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
    pub(crate) fn point(&self, place: TopicIdPartition) -> ReplicaPoint {
        self.find(place).unwrap_or_default()
    }

    /// Returns the saved state of the partition `place`, if the shard has one.
    pub(crate) fn find(&self, place: TopicIdPartition) -> Option<ReplicaPoint> {
        self.points.lock().get(&place).cloned()
    }
}

impl ShardState {
    /// Restores a shard's state from its last snapshot. `first` is the metadata shard's state, or `None` when opening
    /// the metadata shard itself.
    ///
    /// # Errors
    /// As [`ShardSnapshot::read`].
    pub(crate) fn open(
        registry: &Arc<Registry>,
        count: &Arc<ShardCount>,
        shard: ShardId,
        first: Option<&Self>,
    ) -> Result<Arc<Self>> {
        let snapshot = ShardSnapshot::read(registry.context(), shard)?;
        let (places, index) = (Arc::new(ResumePoints::new(&snapshot)), snapshot.index());
        let catalog = match first {
            Some(first) => Arc::clone(&first.catalog),
            None => Arc::new(Catalog::open(registry, &snapshot)?),
        };
        count.request(snapshot.placement.voters.len() as u32);
        let unchecked = Mutex::new(places.points.lock().keys().copied().collect());
        let applied = Arc::new(AppliedIndex::new(index));
        Ok(Arc::new(Self {
            shard,
            registry: Arc::clone(registry),
            places,
            metadata_applied: Arc::clone(first.map_or(&applied, Self::applied)),
            metadata_wanted: first
                .map_or_else(|| Arc::new(AppliedIndex::new(0)), |first| Arc::clone(&first.metadata_wanted)),
            applied,
            dependency_index: AppliedIndex::new(index),
            snapshot_index: Arc::new(AppliedIndex::new(index)),
            snapshot_lock: Mutex::default(),
            catalog,
            assignment: Mutex::new(Assignment::of(&snapshot)),
            count: Arc::clone(count),
            released: AppliedIndex::new(snapshot.shards.into()),
            unfinished: Mutex::new(snapshot.children.iter().map(|(child, _)| *child).collect()),
            forced: OnceLock::new(),
            members: Mutex::new(snapshot.members),
            state: Mutex::new(State {
                applied: snapshot.applied,
                membership: snapshot.membership,
                after: snapshot.after,
                last_commands: snapshot.last_commands,
                client_commands: snapshot.client_commands,
                open: SortedMap::new(),
                written: SortedSet::new(),
                buffer: Vec::new(),
                batches_done: 0,
                entry: LogId::default(),
                appended: 0,
                lacking: None,
                shards: snapshot.shards,
                children: snapshot.children,
            }),
            writing: RwLock::default(),
            unchecked,
            fetcher: OnceLock::new(),
            space: ShortageRetry::default(),
        }))
    }

    /// Runs `work` between two entries. It gets the index of the last entry whose batches have been appended. Does nothing if
    /// an entry keeps the state machine busy, or if the partitions may lack earlier records.
    pub(crate) fn try_between_appends(&self, work: impl FnOnce(u64)) {
        const WAIT: Duration = Duration::from_millis(50);
        if let Some(state) = self.state.try_lock_for(WAIT).filter(|_| self.is_complete()) {
            work(state.appended.max(state.applied.map_or(0, |applied| applied.index)));
        }
    }

    /// Returns the offsets of the partitions that have had records, or `None` while an entry is being applied.
    pub(crate) fn try_offsets(&self) -> Option<SortedMap<TopicIdPartition, Range<Offset>>> {
        let state = self.state.try_lock()?;
        let mut all = SortedMap::from_iter(self.places.points.lock().iter().map(|(at, it)| (*at, it.start..it.end)));
        all.extend(state.open.iter().map(|(at, open)| (*at, open.log().start()..open.log().end())));
        all.retain(|_, offsets| offsets.end > 0);
        Some(all)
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

    /// Returns the highest index of the metadata shard for which another shard has had to wait.
    pub(crate) fn metadata_wanted(&self) -> &AppliedIndex {
        &self.metadata_wanted
    }

    /// Returns the metadata log index that a replica must have applied before it applies a new command for another
    /// shard. `reported` is the index of the last metadata entry that was acknowledged to the command's sender.
    ///
    /// The result is as low as possible. Followers learn of a commit a millisecond or two after the sender does, so a
    /// higher index would delay them.
    pub(crate) async fn prerequisite(&self, reported: u64) -> u64 {
        let horizon = self.catalog.until_horizon().await; // PLACE-2
        horizon.max(if self.applied.index() < reported { reported } else { self.dependency_index.index() })
    }

    /// Returns the index of the shard's last snapshot on disk.
    pub(crate) fn snapshot_index(&self) -> &Arc<AppliedIndex> {
        &self.snapshot_index
    }

    /// Returns the cluster's topic catalog.
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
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
        let mut is_split = false;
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
                is_split = self.prepare_split(&command.items).await;
                self.state.lock().entry = entry.log_id;
                self.apply_command(command).await?
            }
        };
        if self.shard == 0 {
            self.catalog.after_apply(entry.log_id.index);
        }
        self.state.lock().applied = Some(entry.log_id);
        if is_split {
            self.space.retry(|| self.persist_split()).await?;
        }
        self.applied.advance(entry.log_id.index);
        Ok(decided)
    }

    fn is_only_records(&self, entry: &Entry) -> bool {
        let EntryPayload::Normal(command) = &entry.payload else { return false };
        let state = self.state.lock();
        let is_independent = |at| {
            let topic = state.open.get(&place(at)).map(|open| &open.name().topic);
            topic.is_some_and(|topic| !topic.is_internal() || is_progress_topic(topic.as_str()))
        };
        command.items.iter().all(|item| matches!(item, Item::Append { place: at, .. } if is_independent(*at)))
    }

    async fn apply_command(&self, command: Command) -> Result<ApplyResult> {
        let Command { origin, at, after, mut items } = command;
        // An item that was rejected as moved has had no effect, so a retry may still apply it.
        let earlier = self.deduplicate(origin, items.len()).map(|ApplyResult(results)| results);
        if let Some(earlier) = &earlier {
            let done = items.iter_mut().zip(earlier).filter(|(_, result)| **result != Err(ApplyError::Moved));
            done.for_each(|(item, _)| *item = Item::Elsewhere);
            if earlier.len() != items.len() || items.iter().all(|item| *item == Item::Elsewhere) {
                return Ok(ApplyResult(earlier.clone()));
            }
        }
        // SM-1.
        self.places.clock.jump(self.places.clock.now().max(Timestamp(at)));
        let _writing = self.writing().await;
        let mut unwritten: Vec<TopicIdPartition> = {
            let state = self.state.lock();
            let is_moved = |at| !state.written.contains(&at) && self.has_moved(state.shards, at);
            let moved = items.iter_mut().filter(|item| item.partition().is_some_and(is_moved));
            moved.filter(|_| !seeded_bug!("cluster_split_keeps_partitions")).for_each(|item| *item = Item::Elsewhere);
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
            let lacking = self.state.lock().lacking.take();
            if let Some((partition, end)) = lacking {
                let fetcher =
                    self.fetcher.get().and_then(Weak::upgrade).ok_or(Error::Closed { what: "the cluster" })?;
                let at = partition.log().partition_key();
                if !fetcher.supply(partition, at, end).await {
                    tokio::time::sleep(SUPPLY_PAUSE).await;
                }
            }
        }
        for (result, earlier) in results.iter_mut().zip(earlier.into_iter().flatten()) {
            if earlier != Err(ApplyError::Moved) {
                *result = earlier;
            }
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
    async fn prepare_first_writes(&self, places: &[TopicIdPartition]) -> Result<()> {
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
    async fn complete(&self, places: &[TopicIdPartition]) -> Result<bool> {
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
    fn resume_all(&self, places: &[TopicIdPartition]) -> Result<Vec<(TopicIdPartition, Arc<Partition>)>> {
        let (mut found, mut ends, mut lacking) = (Vec::new(), Vec::new(), Vec::new());
        // A split can be applied meanwhile, and the child may already be writing the partition (SPLIT-2).
        let is_due =
            |state: &State, at: TopicIdPartition| !state.open.contains_key(&at) && !self.has_moved(state.shards, at);
        for at in places.iter().copied().filter(|at| is_due(&self.state.lock(), *at)) {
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
            if is_due(&state, at)
                && self.unless_missing(at, self.resume_partition(&mut state, at, &partition))? == Some(false)
            {
                lacking.push((at, partition));
            }
        }
        Ok(lacking)
    }

    /// Maps the error for a partition that does not exist to `None`. That is no failure of this node: appends to the
    /// partition are rejected when they are applied.
    fn unless_missing<T>(&self, at: TopicIdPartition, result: Result<T>) -> Result<Option<T>> {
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
    fn resume_partition(&self, state: &mut State, at: TopicIdPartition, partition: &Arc<Partition>) -> Result<bool> {
        let (log, point) = (partition.local_log(), self.places.point(at));
        if log.end() < point.end {
            state.open.remove(&at);
            state.written.remove(&at);
            self.unchecked.lock().insert(at);
            return Ok(false);
        }
        log.sync_local(point.end)?;
        partition.set_clock(&self.places.clock);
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
        let unchecked: Vec<TopicIdPartition> = self.unchecked.lock().iter().copied().collect();
        if !unchecked.is_empty() {
            self.complete(&unchecked).await?;
        }
        Ok(())
    }

    /// Returns whether every partition is known to have all records up to the applied index.
    pub(crate) fn is_complete(&self) -> bool {
        !self.awaits_initial_state() && self.unchecked.lock().is_empty()
    }

    /// Returns whether this shard was split from another, and this replica has no snapshot of it yet.
    pub(crate) fn awaits_initial_state(&self) -> bool {
        self.shard >= self.count.layout.initial && self.applied.index() == 0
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
    fn explain(&self, (topic, _): TopicIdPartition, error: Error) -> Error {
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

    /// Applies items in order and returns their results. Stops early at an item that hits a shortage or lacks its records.
    ///
    /// # Errors
    /// A local failure, which stops this node's replica (SM-3), or a shortage at the first item.
    fn apply_items(&self, items: &[Item]) -> Result<Vec<Result<u64, ApplyError>>> {
        let (mut state, mut results) = (self.state.lock(), Vec::with_capacity(items.len()));
        for item in items {
            if *item == Item::Elsewhere {
                results.push(Err(ApplyError::Moved));
                continue;
            }
            results.push(match self.apply_item(&mut state, item.clone()) {
                Ok(_) if state.lacking.is_some() => break,
                Ok(result) => Ok(result),
                Err(error) if is_shortage(&error) && !results.is_empty() => break,
                Err(error) => Err(ApplyError::of(error)?),
            });
        }
        if results.len() == items.len() {
            state.appended = state.entry.index;
        }
        Ok(results)
    }

    fn apply_item(&self, state: &mut State, item: Item) -> Result<u64> {
        if let Some(change) = item.change()? {
            if let ControlCommand::Delete { id, .. } = &change {
                state.open.retain(|(topic, _), _| topic != id);
                state.written.retain(|(topic, _)| topic != id);
                self.assignment.lock().required_replicas.remove(&id.0);
            }
            let explain = |error| item.needs().into_iter().fold(error, |error, at| self.explain(at, error));
            let applied = self.catalog.apply(&change).map(u64::from).map_err(explain);
            // The metadata shard has deleted the topic ahead of this shard. The open partition must not replay the later batches
            // without this item: it would reject a transaction's, and take the others for those at the wrong offsets.
            if let (Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }), Some(at)) =
                (&applied, item.partition())
            {
                state.open.remove(&at);
            }
            return applied;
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
                        let term = i32::try_from(state.entry.leader_id.term).unwrap_or(i32::MAX);
                        let epoch = if *field == [0; 4] { -1 } else { term };
                        field.copy_from_slice(&epoch.to_be_bytes());
                    }
                    let max_timestamp = Timestamp(max_timestamp);
                    partition.apply(expected, EncodedBatch { bytes: buffer, count, max_timestamp })
                });
                appended.map_err(|error| self.explain(at, error))
            }
            Item::AppendHeader { place: at, expected, count, max_timestamp, ref header } => {
                let (mut bytes, max_timestamp) = (header.to_vec(), Timestamp(max_timestamp));
                bytes.resize(item.batch_len(), 0);
                let applied = self.partition(state, place(at)).and_then(|partition| {
                    let applied =
                        partition.apply_header(expected, EncodedBatch { bytes: &mut bytes, count, max_timestamp })?;
                    Ok(applied.inspect_err(|end| state.lacking = Some((partition, *end))).unwrap_or(0))
                });
                applied.map_err(|error| self.explain(place(at), error))
            }
            Item::AdmitSince { place: at, producer_id, epoch, since } => {
                let partition = self.partition(state, place(at)).map_err(|error| self.explain(place(at), error))?;
                Ok(partition.with_transactions(|open, end| open.admit_since(producer_id, epoch, since, end)).into())
            }
            Item::Atomic { expected, batches } => self.append_all(state, expected, batches),
            Item::Split { shards } => self.split(state, shards).map(|()| 1),
            Item::FinishSplit { child } => {
                state.children.retain(|(id, _)| *id != child);
                Ok(1)
            }
            item => Ok(self.apply_metadata(item)),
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

    fn partition(&self, state: &mut State, place: TopicIdPartition) -> Result<Arc<Partition>> {
        if let Some(partition) = state.open.get(&place) {
            return Ok(Arc::clone(partition));
        }
        let partition = self.registry.partition(place)?;
        state.open.insert(place, Arc::clone(&partition));
        Ok(partition)
    }
}

impl fmt::Debug for ShardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardState").field("shard", &self.shard).finish_non_exhaustive()
    }
}
