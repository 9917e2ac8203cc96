//! Entry points that run a node on the caller's runtime and network. `tests/cluster` uses them to run whole clusters in
//! one thread, with seeded network, disk and clock faults.
//!
//! This module is only for those tests. A simulated task must not block, so the module provides async variants of the
//! blocking calls in the public API.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::partition::replication::ControlCommand;
use crate::broker::topic::handle::Topic;
use crate::broker::{Broker, BrokerBuilder};
use crate::cluster::config::ClusterConfig;
use crate::cluster::raft::command::Item;
use crate::cluster::raft::runtime;
pub use crate::cluster::rpc::transport::{Acceptor, BoxFuture, Net, Stream};
use crate::cluster::{ClusterHandle, RunningNode};
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::shard_layout::ShardKey;
use crate::common::types::TopicName;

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

/// Creates a topic. The async variant of [`TopicBuilder::create`](crate::TopicBuilder::create).
///
/// # Errors
/// As [`TopicBuilder::create`](crate::TopicBuilder::create).
pub async fn create_topic(broker: &Broker, name: &str, config: TopicConfig) -> Result<()> {
    config.check()?;
    let cluster = broker.cluster()?;
    let node = cluster.node();
    let (name, id, config) = (TopicName::new(name)?, config.id_from(node.random_id()), Arc::new(config));
    node.commit_item(Item::from(ControlCommand::Create { name, id, config })).await.map(drop)
}

/// Deletes a topic. The async variant of [`Broker::delete_topic`].
///
/// # Errors
/// As [`Broker::delete_topic`].
pub async fn delete_topic(broker: &Broker, topic: &Topic) -> Result<()> {
    let change = ControlCommand::Delete { name: topic.name().clone(), id: topic.id() };
    broker.cluster()?.node().commit_item(change.into()).await.map(drop)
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
    broker.cluster()?.node().commit_item(change.into()).await.map(drop)
}

/// Deletes a partition's records before an offset. The async variant of [`Topic::delete_records_before`].
///
/// # Errors
/// As [`Topic::delete_records_before`].
pub async fn delete_records_before(broker: &Broker, topic: &Topic, partition: u32, before: u64) -> Result<()> {
    let (cluster, place) = (broker.cluster()?, (topic.id(), partition));
    let shard = ShardKey::of(topic.name().as_str(), place);
    cluster.node().proposals().propose(shard, ControlCommand::Trim { place, before }.into()).wait().await.map(drop)
}

/// Starts removing a member. The async variant of [`ClusterHandle::remove`](crate::ClusterHandle::remove).
///
/// # Errors
/// As [`ClusterHandle::remove`](crate::ClusterHandle::remove).
pub async fn remove(broker: &Broker, name: &str) -> Result<()> {
    let cluster = broker.cluster()?;
    let node = cluster.member(name)?;
    cluster.node().commit_item(Item::BeginRemoval { node }).await.map(drop)
}

/// Adds a delay to every fsync of a node's Raft log. Has no effect unless the node is a member and uses a simulated
/// disk.
pub fn delay_syncs(cluster: &ClusterHandle, by: Duration) {
    if cluster.node().metadata_state().is_some() {
        cluster.node().open_shards().wal.delay_syncs(by);
    }
}
