//! Splits a shard in place. A `Split` entry gives some partitions to new shards, the *children*. No record is copied,
//! because files belong to partitions. Each child starts from a snapshot, on the replicas that its parent has.
//!
//! - SPLIT-1: a replica applies a split only once its node runs the children and routes to them. So a leader never
//!   serves a partition that its shard has given away.
//! - SPLIT-2: on one node, only one shard at a time writes a partition. A child is idle there until the node has a snapshot
//!   of the parent from after the split, so the parent never replays an earlier entry.
//! - SPLIT-3: the parent rejects later items for those partitions. The child inherits the deduplication tables, so a
//!   retry that reaches the child after its first attempt reached the parent is not applied again. A node repeats a request on
//!   the parent until that answers, so only the stored entries of applications on a cluster port have such retries.
//! - SPLIT-4: the parent's snapshots keep the child's initial state, and its voters stay, until a majority of the child's
//!   voters has that state. A replica that skips the entry by installing a snapshot thus still gets the records.

use std::sync::Arc;

use openraft::CommittedLeaderId;

use crate::cluster::raft::applied_index::AppliedIndex;
use crate::cluster::raft::command::{Item, raw};
use crate::cluster::raft::snapshot::{PartitionSnapshot, ShardSnapshot};
use crate::cluster::raft::state_machine::{ShardState, State};
use crate::cluster::raft::{LogId, Membership, NO_NODE, ShardId};
use crate::common::error::Result;
use crate::common::shard_layout::{Layout, SHARDS_MAX, ShardKey};
use crate::common::types::TopicIdPartition;

/// The amount by which a child's first term exceeds the term of the split. Terms are Kafka's leader epochs, and clients
/// ignore one that is lower than they have seen. A node that has not heard of the split yet may give them a later term of
/// the parent.
const TERM_GAP: u64 = 1000;

/// The number of shards that a node runs, and the number that its state machines ask for.
#[derive(Debug)]
pub(crate) struct ShardCount {
    /// The layout with which the node has started.
    pub(super) layout: Layout,
    requested: AppliedIndex,
    running: AppliedIndex,
}

impl ShardCount {
    pub(crate) fn new(layout: Layout) -> Arc<Self> {
        let [requested, running] = [layout.shards; 2].map(|shards| AppliedIndex::new(shards.into()));
        Arc::new(Self { layout, requested, running })
    }

    pub(super) fn request(&self, shards: u32) {
        self.requested.advance(shards.min(SHARDS_MAX).into());
    }

    /// Waits until more shards are requested than the node runs, and returns their number.
    pub(crate) async fn until_requested(&self) -> u32 {
        self.requested.until(self.running.index() + 1).await;
        self.requested.index() as u32
    }

    pub(crate) fn set_running(&self, shards: u32) {
        self.running.advance(shards.into());
    }

    /// Requests `shards` shards, and waits until the node runs them.
    pub(super) async fn until_running(&self, shards: u32) {
        self.request(shards);
        self.until_more_than(shards.min(SHARDS_MAX).saturating_sub(1)).await;
    }

    /// Waits until the node runs more than `shards` shards.
    pub(crate) async fn until_more_than(&self, shards: u32) {
        self.running.until(u64::from(shards) + 1).await;
    }
}

impl ShardState {
    /// Returns whether this replica has durably given its partitions to `child` (SPLIT-2).
    pub(crate) fn has_released(&self, child: ShardId) -> bool {
        self.released.index() > u64::from(child)
    }

    /// Waits until [`has_released`](Self::has_released) returns `true`.
    pub(crate) async fn until_released(&self, child: ShardId) {
        self.released.until(u64::from(child) + 1).await;
    }

    /// Returns the children whose initial state this shard still keeps (SPLIT-4).
    pub(crate) fn unfinished_children(&self) -> Vec<ShardId> {
        self.unfinished.lock().clone()
    }

    /// Sets the membership that an unsafe recovery has appended. A split before it gives the children that membership.
    pub(crate) fn set_forced_membership(&self, membership: Membership) {
        self.forced.get_or_init(|| membership);
    }

    /// Returns whether the partition `at` belongs to another shard once there are `shards` shards.
    pub(super) fn has_moved(&self, shards: u32, at: TopicIdPartition) -> bool {
        let owner = |name: &str| self.count.layout.with_shards(shards).shard_of(ShardKey::of(name, at));
        // Only the metadata shard needs the name, and only there is the catalog the same on every replica (SM-1).
        match self.shard {
            _ if shards == 0 => false,
            0 => owner("") != 0 && self.catalog.name_of(at.0).is_some_and(|name| owner(name.as_str()) != 0),
            shard => owner("") != shard,
        }
    }

    /// Returns whether `items` split this shard or finish a split. If so, waits until they can be applied and persisted.
    pub(super) async fn prepare_split(&self, items: &[Item]) -> bool {
        match items.first() {
            Some(Item::Split { shards }) => self.count.until_running(*shards).await, // SPLIT-1
            Some(Item::FinishSplit { .. }) => {}
            _ => return false,
        }
        if self.shard != 0 {
            self.catalog.until_horizon().await; // PLACE-3
        }
        true
    }

    /// Gives partitions to the children among the first `shards` shards that have none yet.
    pub(super) fn split(&self, state: &mut State, shards: u32) -> Result<()> {
        let mut points = self.places.points.lock().clone();
        points.retain(|at, _| self.has_moved(shards, *at));
        let moved = state.open.iter().filter(|(at, _)| self.has_moved(shards, **at));
        points.extend(moved.clone().map(|(at, open)| (*at, open.point())));
        self.sync_logs(&Vec::from_iter(moved.map(|(at, open)| (open.local_log(), points[at].end))))?;

        let forced = self.forced.get().filter(|forced| Some(state.entry) < *forced.log_id());
        let leader = forced.and_then(|forced| *forced.log_id()).unwrap_or(state.entry).leader_id;
        let first = Some(LogId::new(CommittedLeaderId::new(leader.term + TERM_GAP, NO_NODE), 1));
        let initial = ShardSnapshot {
            applied: first,
            membership: Membership::new(first, forced.unwrap_or(&state.membership).membership().clone()),
            now: self.places.clock.now().0,
            after: state.after.max(self.catalog.horizon().unwrap_or(0)), // PLACE-3
            last_commands: state.last_commands.clone(),                  // SPLIT-3
            client_commands: state.client_commands.clone(),
            ..ShardSnapshot::default()
        };
        let (layout, before) = (self.count.layout.with_shards(shards), state.shards);
        for child in layout.children_of(self.shard).filter(|child| *child >= before) {
            let its = points.extract_if(.., |at, _| layout.lineage(ShardKey::of("", *at)).any(|shard| shard == child));
            let partitions = its.map(|(at, point)| PartitionSnapshot::new(raw(at), point)).collect();
            state.children.push((child, ShardSnapshot { partitions, shards: child + 1, ..initial.clone() }));
        }
        state.shards = before.max(shards);
        self.forget_moved(state);
        Ok(())
    }

    /// Drops everything that this shard knows about the partitions of its children.
    pub(super) fn forget_moved(&self, state: &mut State) {
        let shards = state.shards;
        let stays = |at: &TopicIdPartition| !self.has_moved(shards, *at);
        state.open.retain(|at, _| stays(at));
        state.written.retain(stays);
        self.places.points.lock().retain(|at, _| stays(at));
        self.unchecked.lock().retain(stays);
    }

    /// Takes a snapshot after an entry that has split this shard or finished a split.
    pub(super) fn persist_split(&self) -> Result<()> {
        let (snapshot, dirty) = self.capture();
        self.sync_logs(&dirty)?;
        self.save_split(&snapshot)
    }

    /// Persists `snapshot` and then the initial state of its new children, and lets them run (SPLIT-2).
    pub(super) fn save_split(&self, snapshot: &ShardSnapshot) -> Result<()> {
        self.save_snapshot(snapshot)?;
        for (child, initial) in snapshot.children.iter().filter(|(child, _)| !self.has_released(*child)) {
            initial.write(self.registry.context(), *child)?;
        }
        *self.unfinished.lock() = snapshot.children.iter().map(|(child, _)| *child).collect();
        self.released.advance(snapshot.shards.into());
        Ok(())
    }
}
