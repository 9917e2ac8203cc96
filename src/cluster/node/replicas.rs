//! Starts a node's Raft replicas: one for each shard at its start, and more whenever shards split.
//!
//! A node runs a replica of every shard. One of which it is no member receives nothing, and stays idle.

use std::sync::{Arc, Weak};

use openraft::{EntryPayload, SnapshotPolicy};

use crate::cluster::node::raft_network::NetworkFactory;
use crate::cluster::node::shard::Shard;
use crate::cluster::node::{LEASE, Node, OpenShards};
use crate::cluster::raft::log_store::ShardLog;
use crate::cluster::raft::runtime::NOMINAL_VOTE_TIMEOUT;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::stager::Stager;
use crate::cluster::raft::state_machine::{ShardState, StateMachine};
use crate::cluster::raft::{Entry, LogId, Raft, ShardId, with_voters};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;

/// Starts the replicas of the shards that the node has opened.
pub(crate) async fn start_all(node: &Arc<Node>, identity: &Identity) -> Result<()> {
    let mut rafts = Vec::new();
    for shard in 0..identity.layout.shards {
        rafts.push(start(node, identity, shard).await?);
    }
    node.rafts.extend(rafts);
    Ok(())
}

/// Adds the shards up to the number `shards`, and routes to them. They are empty until their parents have split.
///
/// # Errors
/// A local storage error, after which the node must stop.
pub(crate) async fn add_shards(node: &Arc<Node>, shards: u32) -> Result<()> {
    let OpenShards { wal, shards: open, count, locality_lock } = node.open_shards();
    let _locality = locality_lock.lock().await;
    let new = node.shard_ids().end..shards;
    node.update_identity(|identity| identity.add_shards(shards)).await?;
    let (identity, metadata) = (node.identity().expect("a node with open shards has an identity"), &open[0].state);
    let mut rafts = Vec::new();
    for shard in new.clone() {
        let state = wal.space().retry(|| ShardState::open(node.registry(), count, shard, Some(metadata))).await?;
        open.extend([Shard::new(state)]);
        rafts.push(start(node, &identity, shard).await?);
    }
    let queues = new.map(|shard| (Arc::clone(node.shard(shard).state.places()), identity.locality(shard)));
    blocking(|| metadata.between_entries(|| node.proposals().open(identity.layout, queues)));
    node.rafts.extend(rafts);
    node.update_router();
    count.set_running(shards);
    Ok(())
}

async fn start(node: &Arc<Node>, identity: &Identity, shard: ShardId) -> Result<Raft> {
    let (wal, Shard { state, contacts, has_begun, .. }) = (&node.open_shards().wal, node.shard(shard));
    let fetcher: Weak<Node> = Arc::downgrade(node);
    state.set_fetcher(fetcher);
    let is_bootstrapping = !identity.initial_members.is_empty() && shard < identity.layout.initial;
    *has_begun.lock() = !is_bootstrapping; // NODE-4
    if is_bootstrapping && wal.extent(shard).last.is_none() {
        let first = first_entry(&identity.initial_members);
        wal.space().retry(|| wal.append(shard, [first.clone()])).await?;
    }
    let config = openraft::Config {
        cluster_name: format!("{:032x}", identity.cluster),
        heartbeat_interval: 250,
        // `election` has the timer. openraft still uses the minimum as the timeout of a vote request, and the maximum
        // as the lease.
        enable_elect: false,
        election_timeout_min: NOMINAL_VOTE_TIMEOUT.as_millis() as u64,
        election_timeout_max: LEASE.as_millis() as u64,
        // Snapshots are also triggered by log size: see `keep_log_short`.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(10_000),
        // Only `keep_log_short` purges. openraft's own policy asserts that no further purge has been requested.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    };
    let config = Arc::new(config.validate().expect("the Raft configuration is valid"));
    let network = Arc::new(NetworkFactory {
        shard,
        peers: node.peers.clone(),
        here: node.config().address.clone(),
        members: Arc::clone(&node.shard(0).state),
        peer_table: Arc::clone(&node.peer_table),
        wal: Arc::clone(wal),
        proposals: Arc::clone(node.proposals()),
        contacts: Arc::clone(contacts),
        learner_pacer: (shard == 0).then(|| Arc::clone(&node.learner_pacer)),
    });
    let snapshot_index = Some(Arc::clone(state.snapshot_index()));
    let stager = Some(Stager {
        registry: Arc::clone(node.registry()),
        state: Arc::clone(state),
        bytes_min: node.config().staged_bytes_min,
    });
    wal.track_applied(shard, state.applied());
    let mut log = ShardLog { wal: Arc::clone(wal), shard, node: identity.node, snapshot_index, stager };
    let mut machine = StateMachine(Arc::clone(state));
    let raft = match log.finish_purge(&mut machine).await {
        Ok(()) => Raft::new(identity.node, config, network, log, machine).await,
        Err(error) => Err(error.into()),
    };
    raft.map_err(|error| Error::Unsupported { what: format!("shard {shard}: {error}") })
}

/// Returns the first Raft log entry of a new cluster, which makes the initial members the voters (invariant NODE-4).
/// `initial_members` holds their names and addresses; they get the node IDs 1, 2 and so on.
fn first_entry(initial_members: &[(String, String)]) -> Entry {
    let membership = with_voters((1..).zip(initial_members.iter().map(|(_, address)| address)));
    Entry { log_id: LogId::default(), payload: EntryPayload::Membership(membership) }
}
