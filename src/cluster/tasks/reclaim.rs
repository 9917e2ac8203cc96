//! Frees disk space on a full node, ahead of the Raft log.
//!
//! A deletion is a Raft entry. A full node can neither store nor apply the appends in front of it, and if a majority is
//! full, the deletion cannot even be committed. So a full node looks for the deletions that lie ahead of it, and removes
//! the records that they cover. The entries are applied in their turn, and then find less to delete.
//!
//! - RECLAIM-1: only the log start offset of a partition moves early. No entry's result depends on it.
//! - RECLAIM-2: the records are covered by a deletion that is committed and not overtaken. One for which a caller is
//!   still waiting counts only while full disks alone keep a shard from committing. Of a change of retention, only the
//!   changed limits count, because the others may be outdated.
//! - RECLAIM-3: a topic counts as deleted only if this node has applied its creation, and a node that is further ahead
//!   does not have it.
//! - RECLAIM-4: internal topics are left alone. Their old records may go only after their replacement has been applied.

use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::broker::partition::Partition;
use crate::broker::partition::replication::ControlCommand;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::node::{Node, STATUS_TIMEOUT, start_reserve};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Condition, Deletions, Fault, Request};
use crate::cluster::raft::ShardId;
use crate::cluster::raft::command::{Item, place};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::rpc::Lane;
use crate::common::config::Retention;
use crate::common::error::Result;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition};
use crate::log::retention::RetentionCheck;

/// The interval at which a node checks its disk space.
const ROUND: Duration = Duration::from_millis(500);
/// The number of rounds between two requests for a retention pass while the disk is full.
const RETENTION_ROUNDS: u64 = 4;
/// The most bytes of a shard's unapplied entries that are searched. A replica accepts no entries while it has many more.
const SEARCH_BYTES: usize = 16 << 20;

/// Frees space whenever the disk is full, for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let (disk, context, mut full_rounds) = (DiskSpace(&node), node.registry().context(), 0);
    let mut _queued = Vec::new();
    loop {
        sleep(ROUND).await;
        // A deletion may be queued behind appends that wait for the space that it frees.
        let queued = node.shard_ids().flat_map(|shard| node.proposals().queue(shard).deletions());
        _queued = queued.filter_map(|item| node.deletions.register(&item)).collect();
        disk.recheck();
        node.proposals().set_disk_full(disk.condition() == Condition::Full);
        if !disk.is_full() {
            if std::mem::take(&mut full_rounds) > 0 {
                blocking(|| start_reserve::adjust(context));
            }
            continue;
        }
        if full_rounds % RETENTION_ROUNDS == 0 {
            context.maintenance.request_pass();
        }
        full_rounds += 1;
        let mut plan = Plan { node: &node, log_starts: SortedMap::new() };
        plan.ask_members().await;
        for shard in node.shard_ids() {
            plan.ask_leader(shard).await;
            plan.search_log(shard).await;
        }
        blocking(|| plan.carry_out());
    }
}

/// The records that a full node may delete.
struct Plan<'a> {
    node: &'a Arc<Node>,
    /// The offset before which each partition's records may be deleted.
    log_starts: SortedMap<TopicIdPartition, Offset>,
}

impl Plan<'_> {
    fn add(&mut self, partition: TopicIdPartition, before: Offset) {
        let start = self.log_starts.entry(partition).or_default();
        *start = before.max(*start);
    }

    fn partitions_of(&self, topic: TopicId) -> impl Iterator<Item = TopicIdPartition> + use<> {
        let meta = &self.node.registry().context().meta;
        let count = meta.name_of(topic).and_then(|name| meta.find(&name)).map_or(0, |entry| entry.config.partitions);
        (0..count).map(move |partition| (topic, partition))
    }

    fn add_topic(&mut self, topic: TopicId) {
        self.partitions_of(topic).for_each(|partition| self.add(partition, Offset::MAX));
    }

    /// Adds the records of `topic` that the limits in `retention` do not keep.
    fn add_expired(&mut self, topic: TopicId, retention: Retention) {
        let now = self.node.registry().context().deletion_time();
        let (retention, now) =
            (Retention { age: retention.age.filter(|_| now.is_some()), ..retention }, now.unwrap_or(Timestamp(0)));
        for key in self.partitions_of(topic) {
            let Ok(log) = self.node.registry().partition(key).map(|partition| partition.local_log()) else { continue };
            // Only fsynced segments count. After a failure there are fewer of them.
            let _ = log.sync_local(log.end());
            let sealed = log.deletable_end(&RetentionCheck { retention, now, min_committed: None });
            let active = retention.age.and_then(|age| log.end_if_expired(now, age));
            // The active segment may go only if all before it go too.
            let base = log.flush().last_segment().map(|last| last.base_offset());
            let active = active.filter(|_| base.is_some_and(|base| sealed.unwrap_or(log.start()) >= base));
            self.add(key, active.or(sealed).unwrap_or(0));
        }
    }

    fn add_item(&mut self, item: &Item) {
        match item.change() {
            Ok(Some(ControlCommand::Delete { id, .. })) => self.add_topic(id),
            Ok(Some(ControlCommand::Trim { place, before })) => self.add(place, before),
            Ok(Some(ControlCommand::Alter { name, id, before, after }))
                if after.has_retention()
                    && before.cleanup_policy.deletes()
                    && self
                        .node
                        .registry()
                        .context()
                        .meta
                        .find(&name)
                        .is_some_and(|it| it.config.cleanup_policy.deletes())
                    && after.check().and_then(|()| after.check_after(&before, &name)).is_ok() =>
            {
                let (old, new) = (before.retention, after.retention);
                let changed = Retention {
                    bytes: new.bytes.filter(|_| new.bytes != old.bytes),
                    age: new.age.filter(|_| new.age != old.age),
                    records: new.records.filter(|_| new.records != old.records),
                    until_consumed: false,
                };
                self.add_expired(id, changed);
            }
            _ => {}
        }
    }

    /// Adds the deletions that any member is waiting for, and the topics that a member has deleted already.
    async fn ask_members(&mut self) {
        let metadata = &self.node.shard(0).state;
        // RECLAIM-3. The entry that is being applied, or the snapshot that is being installed, may have created a topic.
        let known = metadata.catalog().ids();
        let after = (metadata.applied().index() + 1).max(metadata.catalog().horizon().unwrap_or(0));
        // The responses say nothing about the quorum for a later deletion.
        let mut pending = self.node.deletions.list();
        let mut asking = JoinSet::new();
        for (id, member) in self.node.members().into_iter().filter(|(id, _)| !self.node.is(*id)) {
            let node = Arc::clone(self.node);
            asking.spawn(async move {
                let request = Request::Deletions { after };
                let response =
                    node.ask::<Result<Deletions, Fault>>(&member.address, Lane::LongPoll, &request, ATTEMPT_TIMEOUT);
                (id, response.await)
            });
        }
        let mut silent = Vec::new();
        for (id, response) in asking.join_all().await {
            let Some(Ok(deletions)) = response else {
                silent.push(id);
                continue;
            };
            pending.extend(deletions.pending);
            if let Some(topics) = deletions.topics.map(SortedSet::from_iter) {
                known.iter().filter(|id| !topics.contains(&id.0)).for_each(|id| self.add_topic(*id));
            }
        }
        if self.node.shard_ids().any(|shard| DiskSpace(self.node).needs_space(shard, &silent)) {
            blocking(|| pending.iter().for_each(|item| self.add_item(item))); // RECLAIM-2
        }
    }

    /// Adds the records that the leader of `shard` has deleted already.
    async fn ask_leader(&mut self, shard: ShardId) {
        let Some(leader) = self.node.leader_of(shard).filter(|leader| !self.node.is(*leader)) else { return };
        let offsets = self.node.fetch_shard_info(shard, leader).await.into_iter().flat_map(|info| info.offsets);
        offsets.filter(|(_, offsets)| offsets.start > 0).for_each(|(at, offsets)| self.add(place(at), offsets.start));
    }

    /// Adds the deletions in the committed entries of `shard` that this node has not applied.
    async fn search_log(&mut self, shard: ShardId) {
        let asking = self.node.rafts()[shard as usize].with_raft_state(|state| state.committed);
        let Ok(Ok(Some(committed))) = timeout(STATUS_TIMEOUT, asking).await else { return };
        let state = &self.node.shard(shard).state;
        let unapplied = state.applied().index() + 1..committed.index + 1;
        let mut commands = blocking(|| state.command_filter());
        for entry in self.node.open_shards().wal.read(shard, unapplied, SEARCH_BYTES).unwrap_or_default() {
            let EntryPayload::Normal(command) = entry.payload else { continue };
            if !commands.admits(command.origin) {
                continue;
            }
            // A later entry may have undone a change of retention.
            let deletions = command.items.iter().filter(|item| matches!(item, Item::Delete { .. } | Item::Trim { .. }));
            deletions.for_each(|item| self.add_item(item));
        }
    }

    /// Deletes the records. Failures are left to the next round.
    fn carry_out(self) {
        let (registry, context) = (self.node.registry(), self.node.registry().context());
        for (key, before) in self.log_starts.into_iter().filter(|(key, _)| !context.meta.is_internal(key.0)) {
            let Ok(partition) = registry.partition(key) else { continue };
            let log = partition.local_log();
            if before.min(log.end()) > log.start() {
                // A deletion writes a snapshot of the producers' state first.
                start_reserve::adjust(context);
                let _ = log.delete_before(before.min(log.end()));
            }
        }
        for partition in context.maintenance.open_partitions() {
            let _ = release_files(self.node, &partition);
        }
        context.maintenance.measure();
    }
}

/// Removes the files of a partition that hold no readable record, including its active segment.
fn release_files(node: &Node, partition: &Partition) -> Result<()> {
    let log = partition.local_log();
    log.delete_preallocated();
    if log.start() > 0 && log.start() == log.end() {
        partition.roll_if_old(node.registry().context().clock.now(), Some(log.start()))?;
    }
    log.delete_segments_before_start().map(drop)
}
