//! Does what a shard has decided: the same on each node, entry by entry.
//!
//! - M-1: what comes of an entry follows from the entries alone. The time is the command's; a batch that a node has
//!   already, from before a restart, counts as if it were appended now.
//! - M-2: what was asked for once is done once, however often it was decided.
//! - M-3: what one node alone could not do ends its part in the shard. Others have done it, so it must not go on
//!   without. For space it waits.
//! - M-4: nothing is done to a partition before it has all records up to the state. What is missing, since it was lost or
//!   [discarded](Ledger::discard), is fetched from other replicas first.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageIOError};
use tokio::sync::{RwLock, RwLockReadGuard};

use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::Parcel;
use crate::broker::partition::replication::{Change, Place, ReplicaPoint};
use crate::broker::topic::registry::Registry;
use crate::cluster::raft::applied_index::Progress;
use crate::cluster::raft::catalog::Catalog;
use crate::cluster::raft::command::{Command, Decided, Item, Origin, Refusal, place};
use crate::cluster::raft::disk_full::Space;
use crate::cluster::raft::placement::Placement;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::{Answered, Checkpoint, Member, Members, Point, Visitors};
use crate::cluster::raft::{Entry, LogId, Membership, NodeId, ShardId, StorageError, Types};
use crate::cluster::rpc::transport::BoxFuture;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;
use crate::log::writer::Appending;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Clock;

/// How long to wait where nobody has what is missing.
const SUPPLY_PAUSE: Duration = Duration::from_millis(500);

/// Where a replica gets what it has lost.
pub(crate) trait Supplier: Send + Sync {
    /// Has a partition here go up to `end` at least, with what other replicas have there. Whether one had it.
    fn supply(&self, partition: Arc<Partition>, place: Place, end: Offset) -> BoxFuture<'_, bool>;
}

/// What a node knows of a shard beside its log.
pub(crate) struct Ledger {
    shard: ShardId,
    registry: Arc<Registry>,
    places: Arc<Places>,
    /// How far the first shard is here.
    listed: Arc<Progress>,
    /// How far this one is.
    applied: Arc<Progress>,
    /// In the first shard, its last entry that others may count on: any but records for the users' topics.
    binding: Progress,
    /// How far the checkpoint on the disk is.
    noted: Arc<Progress>,
    /// Held while one is written: an older one takes no newer one's place.
    noting: Mutex<()>,
    /// Guards what was done; held while an entry is.
    state: Mutex<State>,
    supplier: OnceLock<Weak<dyn Supplier>>,
    /// Who belongs to the cluster, in the first shard. Guards only itself: heartbeats ask, and wait for no entry.
    members: Mutex<Members>,
    /// The first shard's.
    catalog: Arc<Catalog>,
    /// Where the shards are to be, in the first shard. Guards only itself.
    placement: Mutex<Placement>,
    /// Shared by those who write to the partitions; nothing is discarded under them.
    writing: RwLock<()>,
    /// Partitions of the state that may lack records (M-4). Guards only itself.
    unchecked: Mutex<BTreeSet<Place>>,
    space: Space,
}

/// Where the partitions of a shard go on that are opened here. Apart from the rest, since an entry may open them.
#[derive(Debug)]
pub(crate) struct Places {
    clock: Clock,
    points: Mutex<BTreeMap<Place, ReplicaPoint>>,
}

#[derive(Debug)]
struct State {
    applied: Option<LogId>,
    membership: Membership,
    after: u64,
    answered: BTreeMap<NodeId, Answered>,
    visitors: Visitors,
    open: BTreeMap<Place, Arc<Partition>>,
    /// For the batch that is appended: the log writes its offset into it.
    buffer: Vec<u8>,
    /// How many parcels are appended of an atomic batch that waits for space.
    parcels_done: usize,
}

impl Places {
    pub(crate) fn new(checkpoint: &Checkpoint) -> Self {
        let points = checkpoint.partitions.iter().map(|point| (place(point.place), point.replica())).collect();
        Self { clock: Clock::manual(Timestamp(checkpoint.now)), points: Mutex::new(points) }
    }

    /// Stands at the time of what is being done.
    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Where a partition goes on.
    pub(crate) fn point(&self, place: Place) -> ReplicaPoint {
        self.points.lock().get(&place).cloned().unwrap_or_default()
    }
}

impl Ledger {
    /// The ledger of a shard as it was at its last checkpoint. `first` is the first shard's, and `None` for that.
    ///
    /// # Errors
    /// As [`Checkpoint::read`].
    pub(crate) fn open(registry: &Arc<Registry>, shard: ShardId, first: Option<&Self>) -> Result<Arc<Self>> {
        let checkpoint = Checkpoint::read(registry.home(), shard)?;
        let (places, index) = (Arc::new(Places::new(&checkpoint)), checkpoint.index());
        let catalog = match first {
            Some(first) => Arc::clone(&first.catalog),
            None => Arc::new(Catalog::open(registry, &checkpoint)?),
        };
        let Checkpoint { applied, membership, after, answered, members, visitors, placement, .. } = checkpoint;
        let unchecked = Mutex::new(places.points.lock().keys().copied().collect());
        let (progress, noted) = (Arc::new(Progress::new(index)), Arc::new(Progress::new(index)));
        let (open, buffer) = Default::default();
        let state = Mutex::new(State { applied, membership, after, answered, visitors, open, buffer, parcels_done: 0 });
        let members = Mutex::new(members);
        let (registry, listed) = (Arc::clone(registry), Arc::clone(first.map_or(&progress, Self::applied)));
        Ok(Arc::new(Self {
            shard,
            registry,
            places,
            listed,
            applied: progress,
            binding: Progress::new(index),
            noted,
            noting: Mutex::default(),
            state,
            members,
            catalog,
            placement: Mutex::new(placement),
            writing: RwLock::default(),
            unchecked,
            supplier: OnceLock::new(),
            space: Space::default(),
        }))
    }

    /// For what it does.
    pub(crate) fn space(&self) -> &Space {
        &self.space
    }

    /// Where its partitions go on.
    pub(crate) fn places(&self) -> &Arc<Places> {
        &self.places
    }

    /// How far it is.
    pub(crate) fn applied(&self) -> &Arc<Progress> {
        &self.applied
    }

    /// What a command of another shard has to wait for, if its sender was told of the first shard's entries up to `told`.
    /// No more than that: followers hear of a commit a millisecond or two after the sender.
    pub(crate) async fn prerequisite(&self, told: u64) -> u64 {
        let horizon = self.catalog.until_horizon().await; // T-2
        horizon.max(if self.applied.index() < told { told } else { self.binding.index() })
    }

    /// How far its checkpoint on the disk is.
    pub(crate) fn noted(&self) -> &Arc<Progress> {
        &self.noted
    }

    /// Writes a checkpoint, unless there is a newer one.
    fn note(&self, checkpoint: &Checkpoint) -> Result<()> {
        let _noting = self.noting.lock();
        if checkpoint.index() >= self.noted.index() {
            checkpoint.write(self.registry.home(), self.shard)?;
            self.noted.advance(checkpoint.index());
        }
        Ok(())
    }

    /// Who belongs to the cluster; known to the first shard.
    pub(crate) fn members(&self) -> Members {
        self.members.lock().clone()
    }

    /// Which topics there are.
    pub(crate) fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Where the shards are to be; known to the first shard.
    pub(crate) fn placement(&self) -> Placement {
        self.placement.lock().clone()
    }

    /// The same of one of them.
    pub(crate) fn voters_for(&self, shard: ShardId) -> Vec<NodeId> {
        self.placement.lock().of(shard).to_vec()
    }

    /// Where a member can be reached by its peers; known to the first shard.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.members.lock().all.get(&node).map(|member| member.address.clone())
    }

    /// Does something while nothing is applied.
    pub(crate) fn between_entries(&self, work: impl FnOnce()) {
        let _state = self.state.lock();
        work();
    }

    /// Does what an entry says.
    async fn apply(&self, entry: Entry) -> Result<Decided> {
        if self.shard == 0 && !self.is_only_records(&entry) {
            self.binding.advance(entry.log_id.index);
        }
        let decided = match entry.payload {
            EntryPayload::Blank => Decided::default(),
            EntryPayload::Membership(membership) => {
                self.state.lock().membership = Membership::new(Some(entry.log_id), membership);
                Decided::default()
            }
            EntryPayload::Normal(command) => {
                if command
                    .items
                    .iter()
                    .any(|item| matches!(item, Item::Create { .. } | Item::Alter { .. } | Item::Delete { .. }))
                {
                    self.catalog.note_coming(entry.log_id.index);
                }
                self.decide(command).await?
            }
        };
        if self.shard == 0 {
            self.catalog.note_done(entry.log_id.index);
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

    async fn decide(&self, command: Command) -> Result<Decided> {
        let Command { origin, at, after, items } = command;
        if let Some(decided) = self.answered(origin, items.len()) {
            return Ok(decided);
        }
        // M-1.
        self.places.clock.jump(self.places.clock.now().max(Timestamp(at)));
        let _writing = self.writing().await;
        for at in items.iter().flat_map(Item::needs) {
            while !self.complete(at).await? {
                // The others may go on, and this node waits for one that has it.
                tokio::time::sleep(SUPPLY_PAUSE).await;
            }
        }
        let mut results = Vec::with_capacity(items.len());
        while results.len() < items.len() {
            let rest = &items[results.len()..];
            results.append(&mut match rest.iter().all(Item::is_quick) {
                true => self.space.until_there_in_line(|| self.act_on(rest)).await?,
                false => self.space.until_there(|| self.act_on(rest)).await?,
            });
        }
        let decided = Decided(results);
        let answered = Answered { incarnation: origin.incarnation, number: origin.number, decided: decided.clone() };
        let mut state = self.state.lock();
        state.after = state.after.max(after);
        if origin.is_visitor() {
            state.visitors.note(origin.node, answered);
        } else {
            state.answered.insert(origin.node, answered);
        }
        Ok(decided)
    }

    /// Opens a partition, and fetches what it lacks (M-4). Whether somebody had that.
    async fn complete(&self, at: Place) -> Result<bool> {
        if self.state.lock().open.contains_key(&at) {
            return Ok(true);
        }
        let completing = async {
            let partition = self.space.until_there(|| self.registry.partition(at)).await?;
            let (log, ReplicaPoint { start, end, .. }) = (partition.local_log(), self.places.point(at));
            if start >= end {
                self.space.until_there(|| partition.skip_to(end)).await?;
            } else if log.end() < end {
                let supplier = self.supplier.get().and_then(Weak::upgrade);
                let supplier = supplier.ok_or(Error::Closed { what: "the cluster" })?;
                if !supplier.supply(Arc::clone(&partition), at, end).await {
                    return Ok(false);
                }
            }
            let take_up = || {
                // Not under the lock, for which tasks wait.
                log.sync_here(end)?;
                partition.expect_appends();
                let mut state = self.state.lock();
                Ok(state.open.contains_key(&at) || self.take_up(&mut state, at, &partition)?)
            };
            self.space.until_there(take_up).await
        };
        match completing.await.map_err(|error| self.explain(at, error)) {
            // One that is not there is refused when something is appended to it.
            Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. } | Error::UnknownPartition { .. }) => {
                self.unchecked.lock().remove(&at);
                Ok(true)
            }
            completed => completed,
        }
    }

    /// Has a partition go on from its point, if it has the records up to there. Whether it has.
    fn take_up(&self, state: &mut State, at: Place, partition: &Arc<Partition>) -> Result<bool> {
        let (log, point) = (partition.local_log(), self.places.point(at));
        if log.end() < point.end {
            state.open.remove(&at);
            self.unchecked.lock().insert(at);
            return Ok(false);
        }
        log.sync_here(point.end)?;
        partition.go_back(&point)?;
        state.open.insert(at, Arc::clone(partition));
        self.unchecked.lock().remove(&at);
        Ok(true)
    }

    /// Fetches what any partition lacks, also one to which nobody writes, as far as others have it.
    ///
    /// # Errors
    /// What ends this node's part in the shard (M-3).
    pub(crate) async fn complete_all(&self) -> Result<()> {
        let _writing = self.writing().await;
        let unchecked = self.unchecked.lock().clone();
        for at in unchecked {
            self.complete(at).await?;
        }
        Ok(())
    }

    /// Whether its partitions are known to have all records up to the state.
    pub(crate) fn is_complete(&self) -> bool {
        self.unchecked.lock().is_empty()
    }

    /// To be held while records are written to its partitions.
    pub(crate) async fn writing(&self) -> RwLockReadGuard<'_, ()> {
        self.writing.read().await
    }

    /// Lets go of the records in its partitions, unless they are being written to; whether it has. The state stays, and so
    /// do log and vote: to the engine nothing is forgotten.
    ///
    /// # Errors
    /// As [`Partition::discard`].
    pub(crate) fn discard(&self, partitions: &[Arc<Partition>]) -> Result<bool> {
        let Ok(_alone) = self.writing.try_write() else { return Ok(false) };
        let mut state = self.state.lock();
        for (at, partition) in std::mem::take(&mut state.open) {
            let point = partition.point();
            self.places.points.lock().insert(at, point);
            self.unchecked.lock().insert(at);
        }
        for partition in partitions {
            match partition.discard().map_err(|error| self.explain(partition.log().place(), error)) {
                Err(Error::TopicDeleted { .. }) => {}
                discarded => discarded?,
            }
        }
        Ok(true)
    }

    /// What an error comes to that was met in a partition. The first shard may delete a topic at any moment, and whatever goes
    /// wrong in it then is no failure of this node's.
    fn explain(&self, (topic, _): Place, error: Error) -> Error {
        let is_said = matches!(error, Error::UnknownTopic { .. } | Error::TopicDeleted { .. });
        match is_said || self.registry.home().meta.name_of(topic).is_some() {
            true => error,
            false => Error::TopicDeleted { topic: topic.to_string() },
        }
    }

    /// Lets go of the partitions of topics that were deleted, whose files take room until then. Whether it could.
    pub(crate) fn forget_deleted(&self) -> bool {
        let mut state = self.state.lock();
        // After a start the first shard may be about to make them once more.
        if self.shard != 0 && self.listed.index() < state.after {
            return false;
        }
        let there = self.registry.ids();
        state.open.retain(|(topic, _), _| there.contains(topic));
        self.places.points.lock().retain(|(topic, _), _| there.contains(topic));
        true
    }

    /// Who makes good what is lost here.
    pub(crate) fn set_supplier(&self, supplier: Weak<dyn Supplier>) {
        let is_first = self.supplier.set(supplier).is_ok();
        assert!(is_first, "a ledger has one supplier");
    }

    /// What came of a command if that, or a later one of its node, was done already (M-2).
    fn answered(&self, origin: Origin, items: usize) -> Option<Decided> {
        let state = self.state.lock();
        let last = match origin.is_visitor() {
            true => state.visitors.find(origin.node),
            false => state.answered.get(&origin.node),
        };
        let last = last.filter(|_| !seeded_bug!("cluster_no_dedup"))?;
        match (last.incarnation, last.number).cmp(&(origin.incarnation, origin.number)) {
            Ordering::Less => None,
            Ordering::Equal => Some(last.decided.clone()),
            Ordering::Greater => Some(Decided((0..items).map(|_| Err(Refusal::Overtaken)).collect())),
        }
    }

    /// Does items in their order, up to one for which there is no space. What came of each.
    ///
    /// # Errors
    /// What ends this node's part in the shard (M-3), or that there is no space for the first.
    fn act_on(&self, items: &[Item]) -> Result<Vec<Result<u64, Refusal>>> {
        let (mut state, mut results) = (self.state.lock(), Vec::with_capacity(items.len()));
        for item in items {
            results.push(match self.act(&mut state, item.clone()) {
                Ok(result) => Ok(result),
                Err(error) if error.is_full() && !results.is_empty() => break,
                Err(error) => Err(Refusal::of(error)?),
            });
        }
        Ok(results)
    }

    fn act(&self, state: &mut State, item: Item) -> Result<u64> {
        if let Some(change) = item.change()? {
            if let Change::Delete { id, .. } = &change {
                state.open.retain(|(topic, _), _| topic != id);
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
                    let max_timestamp = Timestamp(max_timestamp);
                    partition.apply(expected, Appending { bytes: buffer, count, max_timestamp })
                });
                appended.map_err(|error| self.explain(at, error))
            }
            Item::Atomic { expected, parcels } => self.append_all(state, expected, parcels),
            Item::Found { members } => Ok(u64::from(self.members.lock().found(members))),
            Item::Come { node } => Ok(u64::from(self.members.lock().arrive(node))),
            Item::Enrol { name, address, attempt } => Ok(self.members.lock().enrol(name, address, attempt)),
            Item::Forget { node } => Ok(u64::from(self.members.lock().all.remove(&node).is_some())),
            Item::Dismiss { node } => Ok(u64::from(self.members.lock().dismiss(node))),
            Item::Remain { node, name, address } => {
                self.members.lock().remain(node, name, address);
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
            _ => unreachable!("it is a change of topics"),
        }
    }

    /// Appends an atomic batch, or goes on with the one for which there was no space.
    fn append_all(&self, state: &mut State, expected: Option<Offset>, parcels: Vec<Parcel>) -> Result<u64> {
        for Parcel { place: (topic, at), count, max_timestamp, batch } in parcels.into_iter().skip(state.parcels_done) {
            let expected = expected.filter(|_| state.parcels_done == 0);
            match self.act(state, Item::Append { place: (topic.0, at), expected, count, max_timestamp, batch }) {
                Ok(_) => {}
                //
                Err(error) if expected.is_some() => return Err(error),
                // A-3, unless the trouble is this node's alone.
                Err(error) => drop(Refusal::of(error)?),
            }
            state.parcels_done += 1;
        }
        state.parcels_done = 0;
        Ok(expected.unwrap_or(0))
    }

    fn partition(&self, state: &mut State, place: Place) -> Result<Arc<Partition>> {
        if let Some(partition) = state.open.get(&place) {
            return Ok(Arc::clone(partition));
        }
        let partition = self.registry.partition(place)?;
        state.open.insert(place, Arc::clone(&partition));
        Ok(partition)
    }

    /// The state as it is between two entries, and what of it must be on the disk before it counts.
    fn capture(&self) -> (Checkpoint, Vec<(Arc<Log>, Offset)>) {
        self.forget_deleted();
        let state = self.state.lock();
        let mut points = self.places.points.lock().clone();
        points.extend(state.open.iter().map(|(place, partition)| (*place, partition.point())));
        let dirty = state.open.iter().filter_map(|(at, open)| Some((open.local_log(), points.get(at)?.end))).collect();
        let checkpoint = Checkpoint {
            applied: state.applied,
            membership: state.membership.clone(),
            now: self.places.clock.now().0,
            after: state.after.max(self.catalog.horizon().unwrap_or(0)), // T-3
            partitions: points.into_iter().map(|((id, at), point)| Point::new((id.0, at), point)).collect(),
            answered: state.answered.clone(),
            topics: if self.shard == 0 { self.catalog.listed() } else { Vec::new() },
            members: self.members(),
            visitors: state.visitors.clone(),
            placement: self.placement(),
        };
        (checkpoint, dirty)
    }

    /// Goes on from another node's checkpoint. The records up to there are here.
    fn install(&self, checkpoint: &Checkpoint) -> Result<()> {
        let mut state = self.state.lock();
        if self.shard == 0 {
            self.catalog.list_ahead(checkpoint)?;
            self.catalog.adopt_list();
        }
        self.places.clock.jump(Timestamp(checkpoint.now));
        for point in &checkpoint.partitions {
            let at = place(point.place);
            self.places.points.lock().insert(at, point.replica());
            let taken_up = self.registry.partition(at).and_then(|partition| self.take_up(&mut state, at, &partition));
            match taken_up.map_err(|error| self.explain(at, error)) {
                // The first shard may be further here, and have deleted it.
                Ok(_) | Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.note(checkpoint)?;
        state.applied = checkpoint.applied;
        state.membership = checkpoint.membership.clone();
        state.after = checkpoint.after;
        state.answered = checkpoint.answered.clone();
        state.visitors = checkpoint.visitors.clone();
        *self.members.lock() = checkpoint.members.clone();
        *self.placement.lock() = checkpoint.placement.clone();
        drop(state);
        self.binding.advance(checkpoint.index());
        self.applied.advance(checkpoint.index());
        Ok(())
    }

    /// Has the topics that a checkpoint of the first shard lists before the rest of it is installed: their records are to
    /// be fetched. One that comes late, from who led before, changes nothing.
    ///
    /// # Errors
    /// As [`Registry::apply`].
    pub(crate) fn list_ahead(&self, checkpoint: &Checkpoint) -> Result<()> {
        let state = self.state.lock();
        if self.shard == 0 && state.applied < checkpoint.applied { self.catalog.list_ahead(checkpoint) } else { Ok(()) }
    }
}

impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ledger").field("shard", &self.shard).finish_non_exhaustive()
    }
}

impl Members {
    /// Makes the first nodes members, unless there are some.
    fn found(&mut self, members: Vec<(String, String)>) -> bool {
        let is_first = self.last_id == 0;
        if is_first {
            for (name, address) in members {
                let node = self.enrol(name, address, 0);
                self.arrive(node);
            }
        }
        is_first
    }

    /// Whether that was a member, and is none any more.
    pub(crate) fn has_forgotten(&self, node: NodeId) -> bool {
        (1..=self.last_id).contains(&node) && !self.all.contains_key(&node) && !self.expected.contains_key(&node)
    }

    /// Has a member leave, unless it is the last that stays.
    fn dismiss(&mut self, node: NodeId) -> bool {
        let others_stay = self.all.iter().any(|(id, member)| *id != node && !member.is_leaving);
        let member = self.all.get_mut(&node).filter(|_| others_stay);
        member.map(|member| member.is_leaving = true).is_some()
    }

    /// All others are lost.
    fn remain(&mut self, node: NodeId, name: String, address: String) {
        self.last_id = self.last_id.max(node);
        self.all = BTreeMap::from([(node, Member { name, address, clients: None, is_leaving: false, attempt: 0 })]);
        self.expected.clear();
    }

    /// Makes a node a member that was let in; whether it is one now.
    fn arrive(&mut self, node: NodeId) -> bool {
        if let Some(member) = self.expected.remove(&node) {
            // One that comes under another's name takes its place: it may be the same machine, with an empty disk.
            self.all.values_mut().filter(|other| other.name == member.name).for_each(|other| other.is_leaving = true);
            self.expected.retain(|_, other| other.name != member.name);
            self.all.insert(node, member);
        }
        self.all.contains_key(&node)
    }

    /// Lets a node in, under an id that none has had.
    fn enrol(&mut self, name: String, address: String, attempt: u64) -> u64 {
        let is_it = |member: &Member| attempt != 0 && member.attempt == attempt && member.name == name;
        if let Some((id, _)) = self.all.iter().chain(&self.expected).find(|(_, member)| is_it(member)) {
            return *id;
        }
        self.last_id += 1;
        self.expected.insert(self.last_id, Member { name, address, clients: None, is_leaving: false, attempt });
        self.last_id
    }
}

/// A shard's ledger, as openraft wants it.
#[derive(Debug)]
pub(crate) struct Machine(pub(crate) Arc<Ledger>);

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let state = self.0.state.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Decided>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut decided = Vec::with_capacity(entries.len());
        for entry in entries {
            if self.0.shard != 0 {
                // Also what was done before the last checkpoint counts on the first shard: who leads here again has begun
                // with an entry of its own, and serves nobody before.
                let before = self.0.state.lock().after;
                let after = if let EntryPayload::Normal(command) = &entry.payload { command.after } else { 0 };
                self.0.listed.until(after.max(before)).await;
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
        Builder { ledger: Arc::clone(&self.0), checkpoint, dirty }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Checkpoint>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, openraft::BasicNode>,
        snapshot: Box<Checkpoint>,
    ) -> Result<(), StorageError> {
        let installed = self.0.space.until_there(|| self.0.install(&snapshot)).await;
        installed.map_err(|error| StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(&error)).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let read = blocking(|| Checkpoint::read(self.0.registry.home(), self.0.shard));
        let checkpoint = read.map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?;
        Ok(checkpoint.applied.is_some().then(|| snapshot(checkpoint)))
    }
}

/// Makes a checkpoint of what was captured.
#[derive(Debug)]
pub(crate) struct Builder {
    ledger: Arc<Ledger>,
    checkpoint: Checkpoint,
    dirty: Vec<(Arc<Log>, Offset)>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let build = || {
            for (log, end) in &self.dirty {
                match log.sync_here(*end).map_err(|error| self.ledger.explain(log.place(), error)) {
                    Err(Error::TopicDeleted { .. }) => {}
                    synced => synced?,
                }
            }
            if seeded_bug!("cluster_purged_before_checkpoint") {
                self.ledger.noted.advance(self.checkpoint.index());
                return Ok(());
            }
            self.ledger.note(&self.checkpoint)
        };
        let built = self.ledger.space.until_there(build).await;
        built.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)))?;
        Ok(snapshot(self.checkpoint.clone()))
    }
}

pub(crate) fn snapshot(checkpoint: Checkpoint) -> Snapshot<Types> {
    let (last_log_id, last_membership) = (checkpoint.applied, checkpoint.membership.clone());
    let snapshot_id = last_log_id.map_or_else(String::new, |id| format!("{}-{}", id.leader_id, id.index));
    Snapshot { meta: SnapshotMeta { last_log_id, last_membership, snapshot_id }, snapshot: Box::new(checkpoint) }
}
