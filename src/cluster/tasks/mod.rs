//! A node's main loop and background tasks. This file starts the tasks and sends the queued proposals.
//!
//! - `bootstrap` bootstraps or joins a cluster, and `shared_seed` finds the initial members behind one name.
//! - `planner` decides on the shards and their replicas, and `split` carries out a split.
//! - `shard_watch`: follows the shards of which this node has no replica.
//! - `reassignment` moves replicas and leaders, and `replica_lifecycle` fetches or deletes the local data to match.
//! - `discovery`: finds members that have moved to another address.
//! - `reclaim`: frees space on a full disk.
//! - `session_guard`: ends the group sessions of a node that has left or cannot keep up.
//! - `session_expiry`: ends the silent sessions on the group coordinator.
//! - `confirm`: tracks whether the node's replicas are current.
//! - `isr_monitor`: tracks the in-sync replicas.
//! - `access_refresh`: keeps the cached ACLs, quotas and users current.
//! - `txn_timeout`: aborts timed-out transactions.
//! - `repair`: finds corrupt segments and repairs them from other nodes.

pub(crate) mod planner;
pub(crate) mod split;
pub(crate) mod reassignment;
pub(crate) mod replica_lifecycle;
pub(crate) mod shard_watch;
mod shared_seed;
pub(crate) mod discovery;
pub(crate) mod reclaim;
pub(crate) mod session_guard;
mod session_expiry;
pub(crate) mod confirm;
pub(crate) mod isr_monitor;
pub(crate) mod bootstrap;
pub(crate) mod access_refresh;
pub(crate) mod txn_timeout;
pub(crate) mod repair;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::{RaftMetrics, ServerState};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::batch::header::LEADER_EPOCH_AT;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::node::{Node, redirect, replicas};
use crate::cluster::proposals::{Proposal, complete_all};
use crate::cluster::protocol::node::Replica;
use crate::cluster::raft::command::{Command, Item, RequestId};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::tasks::replica_lifecycle::ReplicaLifecycle;
use crate::cluster::tasks::split::Splitter;
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::net::task::first;

/// The interval of the node's maintenance loop.
const ROUND: Duration = Duration::from_millis(250);
/// The number of maintenance loop iterations (250 ms each) without a Raft election after which each shard's leadership
/// moves to its preferred leader. A node without a quorum for as long asks whether it has been removed.
const STABLE_ROUNDS: u32 = 8;
/// The number of entries before a snapshot that stay in the Raft log, so that a follower with a small lag needs no snapshot.
const ENTRIES_KEPT: u64 = 200;

/// Runs a node until the returned future is dropped.
///
/// # Errors
/// The reason why the node could not start, has failed, or is no longer a member.
pub(crate) async fn run(node: &Arc<Node>) -> Result<Infallible> {
    let identity = match node.identity() {
        Some(identity) => identity,
        None => bootstrap::obtain_identity(node).await?,
    };
    node.load_shards(identity)?;
    let identity = node.identity().expect("a node with open shards has an identity");

    node.groups()
        .set_own_session_id(node.sessions().new_id(&node.config().name, || node.registry().context().fs.random()));
    replicas::start_all(node, &identity).await?;
    // Dropping the set aborts these tasks when this function ends.
    let mut tasks = JoinSet::new();
    tasks.spawn(shard_watch::run(Arc::clone(node)));
    tasks.spawn(reconcile(Arc::clone(node), identity.node));
    tasks.spawn(discovery::run(Arc::clone(node), identity.node));
    tasks.spawn(reclaim::run(Arc::clone(node)));
    tasks.spawn(confirm::run(Arc::clone(node)));
    tasks.spawn(session_expiry::run(Arc::clone(node)));
    tasks.spawn(isr_monitor::run(Arc::clone(node)));
    tasks.spawn(fetch_wanted_metadata(Arc::clone(node)));
    tasks.spawn(access_refresh::apply_updates(Arc::clone(node)));
    tasks.spawn(access_refresh::confirm(Arc::clone(node)));
    tasks.spawn(txn_timeout::apply_updates(Arc::clone(node)));
    tasks.spawn(txn_timeout::expire_transactions(Arc::clone(node)));
    let settling = async {
        if !identity.initial_members.is_empty() {
            bootstrap::complete_bootstrap(node, &identity).await?;
        } else if !node.shard(0).state.members().all.contains_key(&identity.node) {
            bootstrap::confirm_join(node, identity.node).await;
        }
        pending().await
    };
    // Run both concurrently: bootstrap can take long, for example on a full disk, and leadership must move meanwhile.
    first(run_shards(node, identity.node), first(settling, maintenance_loop(node))).await
}

/// Runs the tasks of each shard, and adds the shards that the placement or a split asks for.
async fn run_shards(node: &Arc<Node>, id: NodeId) -> Result<Infallible> {
    let (mut tasks, mut started) = (JoinSet::new(), 0);
    loop {
        for shard in std::mem::replace(&mut started, node.shard_ids().end)..started {
            tasks.spawn(propose(Arc::clone(node), shard));
            tasks.spawn(watch_raft_state(Arc::clone(node), shard));
            tasks.spawn(Splitter { node: Arc::clone(node), id, shard }.run());
            let (voter, own) = (Arc::clone(node), Replica { shard, node: id });
            // The maintenance loop reports a replica that has stopped.
            tasks.spawn(async move { _ = voter.run_election_timer(own).await });
            let (node, lifecycle) = (Arc::clone(node), ReplicaLifecycle { node: Arc::clone(node), id, shard });
            tasks.spawn(async move {
                let Err(error) = lifecycle.run().await;
                node.fail(error).await;
            });
        }
        replicas::add_shards(node, node.open_shards().count.until_requested().await).await?;
    }
}

/// Runs a node's periodic maintenance: purges the Raft log and moves shard leaders.
///
/// # Errors
/// [`Error::NotAMember`] once this node has been removed. The error of a replica that could not apply a Raft entry: the
/// node must stop, because it may not skip an entry that the other nodes have applied (invariant SM-3).
async fn maintenance_loop(node: &Node) -> Result<Infallible> {
    let (mut terms, mut calm, mut lonely) = (Vec::new(), 0, 0);
    loop {
        if let Some(ended) = node.failure().or_else(|| node.replica_failure()) {
            return Err(ended);
        }
        blocking(|| node.groups().unload_if_term_changed());
        // By now the proposal of such a topic has failed, or this node lags so far that it holds up no send.
        for name in node.registry().prepared_before(node.config().request_timeout.saturating_mul(2)) {
            blocking(|| node.registry().discard_prepared(&name));
        }
        node.update_router();
        for shard in node.shard_ids() {
            node.proposals().queue(shard).set_majority(node.has_quorum(shard));
        }
        keep_log_short(node).await;
        let now: Vec<u64> = node.rafts().iter().map(|raft| raft.metrics().borrow().current_term).collect();
        calm = if now == terms { calm + 1 } else { 0 };
        terms = now;
        reassignment::move_leader(node, calm >= STABLE_ROUNDS).await;
        // A removed node is not notified, because the leader stops replicating to it. So it has to ask.
        lonely = if node.has_quorum(0) { 0 } else { lonely + 1 };
        if (node.is_leaving() || lonely >= STABLE_ROUNDS) && node.has_left().await {
            return Err(Error::NotAMember);
        }
        sleep(ROUND).await;
    }
}

/// Wakes the node's waiting tasks whenever a shard's Raft state changes. Also notifies the group coordinator when this
/// node gains or loses the coordinator role.
///
/// Only this task waits on openraft's watch channel. That channel wakes several waiters in random order, which would
/// make simulations non-deterministic.
async fn watch_raft_state(node: Arc<Node>, shard: ShardId) {
    let mut metrics = node.rafts()[shard as usize].metrics();
    loop {
        let term = {
            let now = metrics.borrow_and_update();
            if shard == 0 {
                let learners = Vec::from_iter(now.membership_config.membership().learner_ids());
                node.learner_pacer.set_learners(learners.into_iter());
            }
            (now.state == ServerState::Leader).then_some(now.current_term)
        };
        // Notify first, because the group coordinator may block on the disk.
        node.shard_changes().notify_all();
        if node.proposals().queue(shard).set_term(term) && shard == 0 {
            blocking(|| node.groups().unload_if_term_changed());
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Asks the leader of the metadata shard for the entries that it is [holding back](crate::cluster::node::learner_pacer),
/// whenever another shard waits for one of them.
async fn fetch_wanted_metadata(node: Arc<Node>) {
    /// The time in which an entry that is on its way arrives.
    const PATIENCE: Duration = Duration::from_millis(5);
    let (applied, wanted) = (node.shard(0).state.applied(), node.shard(0).state.metadata_wanted());
    loop {
        wanted.until(applied.index() + 1).await;
        if timeout(PATIENCE, applied.until(wanted.index())).await.is_err() {
            let is_learner = node.local_shard_info(0).learners.iter().any(|id| node.is(*id));
            if !(is_learner && node.sync_metadata().await) {
                sleep(ROUND).await;
            }
        }
    }
}

/// Purges the entries that snapshots cover, and deletes the old segments of the shared Raft log. Takes snapshots of the
/// shards that keep such segments from being deleted.
async fn keep_log_short(node: &Node) {
    let wal = &node.open_shards().wal;
    if wal.has_garbage() {
        // A failure is retried in the next round, unless it has failed the log.
        let _ = blocking(|| wal.delete_old_segments());
    }
    for shard in node.shard_ids() {
        let raft = &node.rafts()[shard as usize];
        let RaftMetrics { snapshot, purged, .. } = *raft.metrics().borrow();
        if wal.wants_snapshot(shard, node.shard(shard).state.snapshot_index().index()) {
            let _ = raft.trigger().snapshot().await;
        }
        let covered = snapshot.and_then(|snapshot| snapshot.index.checked_sub(ENTRIES_KEPT));
        if let Some(index) = covered.filter(|_| covered > purged.map(|purged| purged.index)) {
            let _ = raft.trigger().purge_log(index).await;
        }
    }
    for shard in wal.laggards() {
        let raft = &node.rafts()[shard as usize];
        let RaftMetrics { last_applied, snapshot, purged, .. } = *raft.metrics().borrow();
        if purged == last_applied && node.proposals().queue(shard).is_remote() {
            // A failure is retried in the next round.
            let _ = blocking(|| wal.carry_forward(shard));
            continue;
        }
        let _ = raft.trigger().snapshot().await;
        if let Some(noted) = snapshot {
            let _ = raft.trigger().purge_log(noted.index).await;
        }
    }
    purge_expired(node).await;
    // Snapshot the member list early, so that it is available right after a restart, without a quorum. A node that is
    // missing from its own member list treats its access settings as stale.
    let first = &node.rafts()[0];
    let is_noted = first.metrics().borrow().snapshot.is_some();
    if !is_noted && node.members().keys().any(|id| node.is(*id)) {
        let _ = first.trigger().snapshot().await;
    }
}

/// Purges the entries in the segments of the Raft log whose records have been there long enough.
async fn purge_expired(node: &Node) {
    let (wal, now) = (&node.open_shards().wal, node.registry().context().clock.now());
    if wal.should_seal(now) {
        // A failure is retried in the next round.
        let _ = blocking(|| wal.seal());
    }
    for (shard, expired) in wal.expired(now) {
        let raft = &node.rafts()[shard as usize];
        let RaftMetrics { last_applied, snapshot, purged, .. } = *raft.metrics().borrow();
        let target = last_applied.map(|applied| applied.index.min(expired));
        if snapshot.map(|snapshot| snapshot.index) < target {
            let _ = raft.trigger().snapshot().await;
        } else if let Some(index) = target.filter(|_| purged.map(|purged| purged.index) < target) {
            let _ = raft.trigger().purge_log(index).await;
        } else if purged == last_applied && node.proposals().queue(shard).is_remote() {
            let _ = blocking(|| wal.carry_forward(shard));
        }
    }
}

/// Publishes this node's addresses to the cluster and reassigns replicas. This work waits for other nodes, so it runs
/// in its own task and not in the maintenance loop.
async fn reconcile(node: Arc<Node>, id: NodeId) {
    loop {
        let (address, listeners) = (node.config().address.clone(), node.listeners());
        let clients = listeners.last().map(|last| (last.host.clone(), last.port));
        let facts = node.shard(0).state.facts().filter(|_| node.peer_table.address_of(id).is_some()); // ADDRESS-2
        if facts.is_some_and(|facts| facts.listeners.get(&id).map_or(&[][..], Vec::as_slice) != listeners) {
            // A failure is retried in the next round.
            let _ = node.commit_item(Item::SetListeners { node: id, listeners }).await;
        }
        let recorded = node.shard(0).state.members().all.remove(&id);
        if recorded.is_some_and(|member| match member.address == address {
            true => member.clients != clients,
            false => node.peer_table.address_of(id).is_some(), // ADDRESS-2
        }) {
            // A failure is retried in the next round.
            let _ = node.commit_item(Item::Announce { node: id, address, clients }).await;
        }
        reassignment::move_replicas(&node).await;
        sleep(ROUND).await;
    }
}

/// Sets a nonzero leader epoch in the batches of `item`, which every replica then replaces with the term of the Raft
/// entry (format rule F-41). The term is not known before the entry is committed.
fn request_leader_epoch(item: &mut Item) {
    let mark = |batch: &mut Bytes| {
        // This does not copy, because nothing else refers to the batch yet.
        let mut bytes = BytesMut::from(std::mem::take(batch));
        if let Some(epoch) = bytes.get_mut(LEADER_EPOCH_AT..LEADER_EPOCH_AT + 4) {
            epoch.copy_from_slice(&1_i32.to_be_bytes());
        }
        *batch = bytes.freeze();
    };
    match item {
        Item::Append { batch, .. } => mark(batch),
        Item::Atomic { batches, .. } => batches.iter_mut().for_each(|part| mark(&mut part.batch)),
        _ => {}
    }
}

/// Fails the users' records that were sent before this node found out that it has started with a wrong clock (CLOCK-4).
async fn reject_misdated(node: &Node, asked: &mut Vec<Proposal>) {
    let clock = &node.proposals().clock;
    let has_records = |asked: &Proposal| DiskSpace(node).has_user_records(&asked.item);
    if !clock.is_compared() && asked.iter().any(has_records) {
        let late = asked[0].since + node.proposals().request_timeout();
        while node.shard_ids().all(|shard| !node.has_quorum(shard)) && Instant::now() < late {
            sleep(ROUND / 10).await;
        }
        node.entry_time().await;
    }
    let Some(corrected_at) = clock.first_corrected_at() else { return };
    for rejected in asked.extract_if(.., |asked| asked.since < corrected_at && has_records(asked)) {
        let way_out = "the clock was wrong, so the records were not stored; send them again";
        let after = rejected.since.elapsed();
        rejected.complete(Err(Error::Timeout { what: "checking this node's clock", after, way_out }));
    }
}

/// Sends the proposals queued for `shard` to its leader, one command at a time.
async fn propose(node: Arc<Node>, shard: ShardId) {
    let Some(Identity { node: id, incarnation, .. }) = node.identity() else { return };
    for number in RequestId::first_number(shard).. {
        let (mut asked, disk) = (node.proposals().take(shard).await, DiskSpace(&node));
        if disk.stays_full(shard, &asked).await {
            for rejected in asked.extract_if(.., |asked| disk.has_user_records(&asked.item)) {
                let error = disk.rejection(shard, rejected.item.weight());
                rejected.complete(Err(error));
            }
            if asked.is_empty() {
                continue;
            }
        }
        reject_misdated(&node, &mut asked).await;
        if asked.is_empty() {
            continue;
        }
        asked.iter_mut().for_each(|asked| request_leader_epoch(&mut asked.item));
        let items = asked.iter().map(|asked| asked.item.clone()).collect();
        let late = asked[0].since + node.proposals().request_timeout();
        let at = node.entry_time().await.0;
        let command = Command { origin: RequestId { node: id, incarnation, number }, at, after: 0, items };
        let committed = redirect::commit(&node, shard, command, late).await;
        for (shard, entry) in committed.iter().flat_map(|committed| committed.entries.clone()).collect::<Vec<_>>() {
            let queue = node.proposals().queue(shard);
            queue.record_acked(entry.index);
            if asked.iter().any(Proposal::is_change) {
                let applied = node.shard(shard).state.applied();
                let is_remote = node.shard_changes().until(|| queue.is_remote().then_some(()));
                // Wait until the change is applied locally. After a timeout it becomes visible a little later.
                let _ = timeout_at(late, first(applied.until(entry.index), is_remote)).await;
            }
        }
        complete_all(asked, committed.map(|committed| committed.result));
    }
}
