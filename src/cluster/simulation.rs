//! Entry points that run a node on the caller's runtime and network. `tests/cluster` uses them to run whole clusters in
//! one thread, with seeded network, disk and clock faults.
//!
//! This module is only for those tests. A simulated task must not block, so the module provides async variants of the
//! blocking calls in the public API.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::batch::filler;
use crate::broker::group::offsets::OFFSETS_TOPIC;
use crate::broker::group::store::MEMBERS_TOPIC;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::replication::ControlCommand;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::state_store::prepared_gaps;
use crate::broker::state_store::writer_fence::GAP;
use crate::broker::topic::handle::Topic;
use crate::broker::{Broker, BrokerBuilder};
use crate::cluster::client::ClusterClient;
use crate::cluster::client::connection::ClusterConnection;
use crate::cluster::config::ClusterConfig;
use crate::cluster::raft::command::Item;
use crate::cluster::raft::runtime;
use crate::cluster::router::Router;
pub use crate::cluster::rpc::transport::{Acceptor, BoxFuture, Net, Stream};
use crate::cluster::rpc::{Hello, PeerSecurity, RpcClient};
use crate::cluster::{ClusterHandle, RunningNode};
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::Result;
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp, TopicName};
use crate::log::proxy::READ_AHEAD_DEFAULT;

/// Seeds this thread's RNG, which determines the Raft election timeouts.
pub fn load_dice(seed: u64) {
    runtime::seed_rng(seed);
}

/// Makes a node write batches of at least `bytes` only to their partitions, as it otherwise does with large ones.
pub fn stage_from(mut cluster: ClusterConfig, bytes: usize) -> ClusterConfig {
    cluster.staged_bytes_min = bytes;
    cluster
}

/// Opens a broker that is to become a cluster node through [`start`].
pub fn open(broker: BrokerBuilder) -> Result<Broker> {
    broker.for_node().open()
}

/// Starts a cluster node for `broker` on the current runtime, like [`NodeBuilder::open`](crate::NodeBuilder::open). The
/// node stops with the broker. `force_new_cluster` is not supported, because its last step blocks.
///
/// # Errors
/// As [`NodeBuilder::open`](crate::NodeBuilder::open).
pub async fn start(broker: &Broker, cluster: &ClusterConfig, net: Arc<dyn Net>) -> Result<()> {
    cluster.check()?;
    let running = RunningNode::start(broker, cluster, net).await?;
    broker.service(|| running);
    Ok(())
}

/// Makes `broker` a client of a cluster, on the current runtime. The async variant of [`Broker::connect`] for a cluster
/// port. Its consumers join their groups in the background, and must start at an explicit offset.
///
/// # Errors
/// As [`ClusterClientBuilder::open`](crate::ClusterClientBuilder::open).
pub async fn connect(mut broker: Broker, seeds: Vec<String>, timeout: Duration, net: Arc<dyn Net>) -> Result<Broker> {
    let peers = RpcClient::new(net, Hello { cluster: 0, node: Hello::CLIENT }, PeerSecurity::Insecure);
    let routes = Router::new(peers, seeds, timeout, READ_AHEAD_DEFAULT as usize);
    let connection = ClusterConnection::new(Arc::clone(&broker.registry().context().fs), routes);
    ClusterClient::start(&broker, connection).await?.attach_to(&mut broker);
    Ok(broker)
}

/// Loads the groups whenever the node becomes their coordinator, which it otherwise does in a blocking step of the
/// first request. Must be spawned for each node before a consumer joins a group. Never returns.
pub async fn coordinate_groups(broker: Broker) {
    prepared_gaps::set(SortedMap::new());
    let groups = broker.all_groups();
    loop {
        if groups.check_coordinates().is_ok()
            && groups.cached_offsets().is_err()
            && let Ok(offsets) = commit_gap(&broker, OFFSETS_TOPIC).await
            && let Ok(members) = commit_gap(&broker, MEMBERS_TOPIC).await
        {
            prepared_gaps::set([(OFFSETS_TOPIC, offsets), (MEMBERS_TOPIC, members)].into());
            // After a failure, the next round tries again.
            let _ = groups.offsets();
            prepared_gaps::set(SortedMap::new());
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Commits a new writer's gap to a changelog, which is created if needed. Returns the gap's end once this node has it.
async fn commit_gap(broker: &Broker, changelog: &str) -> Result<Offset> {
    let config = Changelog::topic_config();
    if !Changelog::exists(broker.registry(), changelog) {
        create_topic(broker, changelog, config.clone()).await?;
    }
    let topic = broker.registry().topic(&TopicName::new(changelog)?, OpenMode::Open, &config)?;
    let (partition, completion) = (topic.partition(0)?, Arc::new(Completion::new()));
    let (bytes, start) = (filler(GAP).to_vec(), partition.log().end());
    let gap = AppendRequest { bytes, count: GAP, max_timestamp: Timestamp(0), completion: Arc::clone(&completion) };
    partition.submit_at(start, gap);
    completion.done().until(|| completion.end()).await?;
    let end = start + u64::from(GAP);
    while partition.log().end() < end {
        sleep(Duration::from_millis(5)).await;
    }
    Ok(end)
}

/// Creates a topic. The async variant of [`TopicBuilder::create`](crate::TopicBuilder::create).
///
/// # Errors
/// As [`TopicBuilder::create`](crate::TopicBuilder::create).
pub async fn create_topic(broker: &Broker, name: &str, config: TopicConfig) -> Result<()> {
    config.check()?;
    let cluster = broker.cluster()?;
    let node = cluster.node()?;
    let (name, id, config) = (TopicName::new(name)?, config.id_from(node.random_id()), Arc::new(config));
    node.commit_item(Item::from(ControlCommand::Create { name, id, config })).await.map(drop)
}

/// Deletes a topic. The async variant of [`Broker::delete_topic`].
///
/// # Errors
/// As [`Broker::delete_topic`].
pub async fn delete_topic(broker: &Broker, topic: &Topic) -> Result<()> {
    let change = ControlCommand::Delete { name: topic.name().clone(), id: topic.id() };
    broker.cluster()?.node()?.commit_item(change.into()).await.map(drop)
}

/// Changes a topic's settings. The async variant of [`Topic::alter`], but it does not retry after a concurrent change.
///
/// # Errors
/// As [`Topic::alter`].
pub async fn alter_topic(broker: &Broker, topic: &Topic, after: TopicConfig) -> Result<()> {
    let change = ControlCommand::Alter {
        name: topic.name().clone(),
        id: topic.id(),
        before: topic.known_config(),
        after: after.into(),
    };
    broker.cluster()?.node()?.commit_item(change.into()).await.map(drop)
}

/// Deletes a partition's records before an offset. The async variant of [`Topic::delete_records_before`].
///
/// # Errors
/// As [`Topic::delete_records_before`].
pub async fn delete_records_before(broker: &Broker, topic: &Topic, partition: u32, before: u64) -> Result<()> {
    let (cluster, place) = (broker.cluster()?, (topic.id(), partition));
    let shard = ShardKey::of(topic.name().as_str(), place);
    cluster.node()?.proposals().propose(shard, ControlCommand::Trim { place, before }.into()).wait().await.map(drop)
}

/// Starts removing a member. The async variant of [`ClusterHandle::remove`](crate::ClusterHandle::remove).
///
/// # Errors
/// As [`ClusterHandle::remove`](crate::ClusterHandle::remove).
pub async fn remove(broker: &Broker, name: &str) -> Result<()> {
    let cluster = broker.cluster()?;
    let node = cluster.member(name)?;
    cluster.node()?.commit_item(Item::BeginRemoval { node }).await.map(drop)
}

/// Adds a delay to every fsync of a node's Raft log. Has no effect unless the node is a member and uses a simulated
/// disk.
pub fn delay_syncs(cluster: &ClusterHandle, by: Duration) {
    if let Some(node) = cluster.node().ok().filter(|node| node.metadata_state().is_some()) {
        node.open_shards().wal.delay_syncs(by);
    }
}
