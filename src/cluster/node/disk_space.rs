//! Keeps entries out of the Raft log of a node that has no disk space for them.
//!
//! While an append to the Raft log waits for space, openraft does nothing else in that shard: no heartbeats and no votes.
//! If that happened on a majority, there would be no leader to serve consumers or to commit a deletion. So entries are
//! checked before openraft sees them, and `min_free_bytes` is the reserve that keeps the cluster manageable:
//!
//! - SPACE-1: a leader accepts users' records only above `min_free_bytes`, and only if a majority can store them.
//! - SPACE-2: a follower accepts them down to three quarters of it, so that it can usually follow its leader.
//! - SPACE-3: other entries, such as offset commits, may use half of it. Deletions and elections may use all of it.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster::node::Node;
use crate::cluster::proposals::Proposal;
use crate::cluster::protocol::node::{Condition, StorageReport};
use crate::cluster::raft::command::{Item, items_of};
use crate::cluster::raft::placement::Profile;
use crate::cluster::raft::{Entry, NodeId, ShardId};
use crate::common::error::Error;
use crate::common::sorted::SortedMap;
use crate::common::types::TopicId;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};

/// The space that an entry may need besides its own bytes, for rounding to pages and for a segment's header.
const OVERHEAD_BYTES: u64 = 16 << 10;
/// The interval at which a follower checks whether entries fit by now.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The time within which a node learns that another has space again.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// How long sends wait for a purge of the Raft log. A leader cannot purge entries that it is sending to a full follower.
const PURGE_WAIT: Duration = Duration::from_secs(10);

/// How long after a purge a write may still be waiting for its next attempt.
const RELEASE_WAIT: Duration = Duration::from_secs(2);

/// A lack of disk space for a write.
#[derive(Debug, Default)]
pub(crate) struct Shortfall {
    /// The free space that the last rejected write needed, in bytes, or 0 once there is that much.
    needed: AtomicU64,
    /// Since when the node has been found full.
    since: Mutex<Option<Instant>>,
    /// When the Raft log last had segments to purge while the node was full.
    purgeable_at: Mutex<Option<Instant>>,
}

impl Shortfall {
    pub(crate) fn exists(&self) -> bool {
        self.needed() > 0
    }

    fn needed(&self) -> u64 {
        // Relaxed: the value is checked again twice per second, and publishes no other memory.
        self.needed.load(Ordering::Relaxed)
    }

    fn set(&self, needed: u64) {
        // Relaxed: see `needed`.
        self.needed.store(needed, Ordering::Relaxed);
    }
}

/// A node's view of its own disk space and of that of the other nodes.
#[derive(Clone, Copy)]
pub(crate) struct DiskSpace<'a>(pub(crate) &'a Node);

impl DiskSpace<'_> {
    fn min_free(self) -> u64 {
        self.0.registry().context().min_free
    }

    /// Returns the free bytes. If they are unknown, the write itself has to find out.
    fn free(self) -> u64 {
        let context = self.0.registry().context();
        context.fs.free_space(&context.dir).unwrap_or(u64::MAX)
    }

    /// Returns whether this node has rejected or is delaying a write for lack of disk space.
    pub(crate) fn is_full(self) -> bool {
        let Some(open) = self.0.open_shards.get() else { return false };
        self.0.shortfall.exists()
            || open.wal.space().is_full()
            || open.shards.iter().any(|shard| shard.state.space().is_full())
    }

    /// Returns whether the node is full, and is not about to free space by purging its Raft log. A burst of sends can outrun
    /// the purge, and should then wait for it. The purge needs space for a snapshot.
    fn is_lastingly_full(self) -> bool {
        let (is_full, shortfall) = (self.is_full(), &self.0.shortfall);
        let since = {
            let mut since = shortfall.since.lock();
            *since = is_full.then(|| since.unwrap_or_else(Instant::now));
            *since
        };
        let Some(since) = since else { return false };
        if self.0.open_shards().wal.is_long() {
            *shortfall.purgeable_at.lock() = Some(Instant::now());
        }
        let is_purgeable = shortfall.purgeable_at.lock().is_some_and(|at| at.elapsed() < RELEASE_WAIT);
        !is_purgeable || since.elapsed() >= PURGE_WAIT || self.free() < (self.min_free() / 4).max(OVERHEAD_BYTES)
    }

    /// Returns the condition that this node reports to the others.
    pub(crate) fn condition(self) -> Condition {
        self.recheck();
        match () {
            () if self.0.failure().is_some() => Condition::Stalled,
            () if self.is_lastingly_full() => Condition::Full,
            () if self.0.is_short_of_space() => Condition::Stalled,
            () => Condition::Healthy,
        }
    }

    /// Returns what this node reports for placement.
    pub(crate) fn report(self) -> StorageReport {
        let context = self.0.registry().context();
        let sizes = [context.fs.total_space(&context.dir), context.maintenance.budget().limit()];
        let profile =
            Profile { zone: self.0.config().zone.clone(), disk_bytes: sizes.into_iter().flatten().min().unwrap_or(0) };
        let held = self.0.shard_ids().skip(1).filter(|shard| !*self.0.shard(*shard).is_discarded.lock());
        StorageReport { profile, held: held.collect(), version: env!("CARGO_PKG_VERSION").into() }
    }

    /// Returns the bytes that records may still take, within the reserve and the disk budget, if that is known.
    pub(crate) fn usable(self) -> Option<u64> {
        let (context, budget) = (self.0.registry().context(), self.0.registry().context().maintenance.budget());
        let on_disk = context.fs.free_space(&context.dir).ok().map(|free| free.saturating_sub(context.min_free));
        on_disk.into_iter().chain(budget.limit().map(|limit| limit.saturating_sub(budget.used()))).min()
    }

    /// Adds up the sizes of each shard's files, for [`shard_bytes`](Self::shard_bytes).
    pub(crate) fn measure_shards(self) {
        let (layout, mut sizes) = (self.0.proposals().layout(), SortedMap::<ShardId, u64>::new());
        for partition in self.0.registry().context().maintenance.open_partitions() {
            let shard = partition.replicated().map_or(0, |it| layout.shard_of(it.shard));
            if shard != 0 && partition.log().remote().is_none() {
                *sizes.entry(shard).or_default() += partition.log().size().1;
            } else if shard != 0 && !*self.0.shard(shard).is_discarded.lock() {
                *sizes.entry(shard).or_default() += partition.local_log().size().1;
            }
        }
        *self.0.shard_bytes.lock() = sizes;
    }

    /// Returns the size of each shard's files on this node, as last measured.
    pub(crate) fn shard_bytes(self) -> SortedMap<ShardId, u64> {
        self.0.shard_bytes.lock().clone()
    }

    /// Marks the disk as full because `bytes` bytes of records could not be copied from another node.
    pub(crate) fn record_failed_copy(self, bytes: usize) {
        self.0.shortfall.set(self.min_free().saturating_add(bytes as u64 + OVERHEAD_BYTES));
    }

    /// Ends the shortfall if the last rejected write would fit now.
    pub(crate) fn recheck(self) {
        if self.0.shortfall.exists() && self.free() >= self.0.shortfall.needed() {
            self.0.shortfall.set(0);
        }
    }

    /// Returns whether `item` appends to a topic that is not internal.
    pub(crate) fn has_user_records(self, item: &Item) -> bool {
        let is_users = |topic| !self.0.registry().context().meta.is_internal(topic);
        match item {
            Item::Append { place, .. } | Item::AppendHeader { place, .. } | Item::AdmitSince { place, .. } => {
                is_users(TopicId(place.0))
            }
            Item::Atomic { batches, .. } => batches.iter().any(|batch| is_users(batch.place.0)),
            _ => false,
        }
    }

    /// Returns whether the disk has space for `items`. Users' records must leave `floor` bytes free.
    fn has_room<'i>(self, mut items: impl Iterator<Item = &'i Item> + Clone, floor: u64) -> bool {
        if items.clone().all(Item::may_free_space) {
            return true;
        }
        // Records are stored twice: in the Raft log, and in their partition.
        let bytes = items.clone().map(Item::weight).sum::<usize>();
        let needed = floor.saturating_add(2 * bytes as u64 + OVERHEAD_BYTES);
        let fits = self.free() >= needed
            || !items.any(|item| self.has_user_records(item)) && self.0.open_shards().wal.has_room(bytes);
        if !fits {
            self.0.shortfall.set(needed);
        }
        fits
    }

    /// Returns whether this node, as the leader of `shard`, may append a command with `items` (SPACE-1). Entries that no
    /// majority can store would pile up with each retry, in front of the deletion that frees space.
    pub(crate) fn admits(self, shard: ShardId, items: &[Item]) -> bool {
        let is_blocked = || self.count_voters(shard, &[]).is_some_and(|it| 2 * it.healthy <= it.all);
        self.has_room(items.iter(), self.min_free())
            && !(is_blocked() && items.iter().any(|item| self.has_user_records(item)))
    }

    /// Waits until this node, as a follower, has space for the `entries` that it lacks (SPACE-2). A new leader sends many
    /// that it has, to find its position, and commits nothing until a majority has accepted them.
    pub(crate) async fn until_room(self, shard: ShardId, entries: &[Entry]) {
        let entries = &entries[self.0.open_shards().wal.count_known(shard, entries)..];
        while !self.has_room(entries.iter().flat_map(items_of), self.min_free() / 4 * 3) {
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns whether so many voters of `shard` have a full disk that the others are no majority.
    pub(crate) fn is_shard_full(self, shard: ShardId) -> bool {
        self.count_voters(shard, &[]).is_some_and(|it| 2 * it.full >= it.all)
    }

    /// Returns whether `proposals` have users' records and `shard` [is full](Self::is_shard_full). If this node has space,
    /// the others may just have freed theirs too, so this waits for their next reports.
    pub(crate) async fn stays_full(self, shard: ShardId, proposals: &[Proposal]) -> bool {
        while self.is_shard_full(shard) && proposals.iter().any(|it| self.has_user_records(&it.item)) {
            if self.condition() == Condition::Full || proposals[0].since.elapsed() > REPORT_DELAY {
                return true;
            }
            sleep(RETRY_PAUSE).await;
        }
        false
    }

    /// Returns whether `shard` can commit records again only once its full voters have freed space. The `silent` nodes have
    /// stopped responding, whatever they last reported.
    pub(crate) fn needs_space(self, shard: ShardId, silent: &[NodeId]) -> bool {
        self.count_voters(shard, silent)
            .is_some_and(|it| 2 * it.healthy <= it.all && 2 * (it.healthy + it.full) > it.all)
    }

    /// Counts the voters of `shard` by condition, which the `silent` ones lack. Returns `None` if none has a full disk.
    fn count_voters(self, shard: ShardId, silent: &[NodeId]) -> Option<VoterCounts> {
        (self.is_full() || self.0.peer_table.has_any(Condition::Full)).then_some(())?;
        let (others, voters) = (self.0.peer_table.conditions(), self.0.shard_info(shard).voters);
        let of = |id: &NodeId| if self.0.is(*id) { Some(self.condition()) } else { others.get(id).copied() };
        let count = |condition| voters.iter().filter(|id| !silent.contains(id) && of(id) == Some(condition)).count();
        let (full, healthy) = (count(Condition::Full), count(Condition::Healthy));
        (full > 0).then_some(VoterCounts { all: voters.len(), full, healthy })
    }

    /// Returns the error for a send to a [full shard](Self::is_shard_full).
    pub(crate) fn rejection(self, shard: ShardId, bytes: usize) -> Error {
        let (free, min_free) = (self.free(), self.min_free());
        let (path, needed) = match self.0.shortfall.exists() {
            true => (self.0.registry().context().topics_dir(), self.0.shortfall.needed().saturating_sub(min_free)),
            false => (format!("{bytes} bytes on the replicas of shard {shard}").into(), 0),
        };
        Error::StorageFull { path, free, needed, min_free, budget: None }
    }
}

struct VoterCounts {
    all: usize,
    full: usize,
    healthy: usize,
}
