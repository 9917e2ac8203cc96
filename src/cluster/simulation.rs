//! A node as a task of somebody else's runtime, on a network of theirs: how `tests/cluster` runs whole clusters in one
//! thread, with links, disks and clocks that fail by a seed.
//!
//! For those tests alone. In a task nothing may wait as a thread does, so what the public API waits for is here to be
//! awaited.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::partition::replication::Change;
use crate::broker::topic::handle::Topic;
use crate::broker::{Broker, BrokerBuilder};
use crate::cluster::config::Cluster;
use crate::cluster::raft::command::Item;
use crate::cluster::raft::runtime;
pub use crate::cluster::rpc::transport::{Acceptor, BoxFuture, Net, Stream};
use crate::cluster::{ClusterHandle, Running};
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::types::TopicName;

/// Has all dice that are thrown in this thread follow from `seed`: with them elections begin.
pub fn load_dice(seed: u64) {
    runtime::load_dice(seed);
}

/// Opens the broker that is to be one of several.
///
/// # Errors
/// As [`BrokerBuilder::open`].
pub fn open(broker: BrokerBuilder) -> Result<Broker> {
    broker.for_node().open()
}

/// Makes a broker one of several, as [`NodeBuilder::open`](crate::NodeBuilder::open) does, on the current runtime. It
/// ends with the broker. Not for `recover_alone`, whose end waits as a thread.
///
/// # Errors
/// As there.
pub async fn start(broker: &Broker, cluster: &Cluster, net: Arc<dyn Net>) -> Result<()> {
    cluster.check()?;
    let running = Running::start(broker, cluster, net).await?;
    broker.attached(|| running);
    Ok(())
}

/// Makes a topic, as [`TopicBuilder::create`](crate::TopicBuilder::create) does.
///
/// # Errors
/// As there.
pub async fn create_topic(broker: &Broker, name: &str, config: TopicConfig) -> Result<()> {
    config.check()?;
    let cluster = broker.cluster()?;
    let node = cluster.node()?;
    let (name, id, config) = (TopicName::new(name)?, config.id_from(node.draw()), Arc::new(config));
    node.decide(0, Item::from(Change::Create { name, id, config })).await.map(drop)
}

/// Deletes a topic, as [`Broker::delete_topic`] does.
///
/// # Errors
/// As there.
pub async fn delete_topic(broker: &Broker, topic: &Topic) -> Result<()> {
    let change = Change::Delete { name: topic.name().clone(), id: topic.id() };
    broker.cluster()?.node()?.decide(0, change.into()).await.map(drop)
}

/// Changes a topic's settings, as [`Topic::alter`] does, but for trying again where another change came first.
///
/// # Errors
/// As there.
pub async fn alter_topic(broker: &Broker, topic: &Topic, after: TopicConfig) -> Result<()> {
    let change =
        Change::Alter { name: topic.name().clone(), id: topic.id(), before: topic.config(), after: after.into() };
    broker.cluster()?.node()?.decide(0, change.into()).await.map(drop)
}

/// Lets go of a partition's first records, as [`Topic::delete_records_before`] does.
///
/// # Errors
/// As there.
pub async fn delete_records_before(broker: &Broker, topic: &Topic, partition: u32, before: u64) -> Result<()> {
    let (cluster, place) = (broker.cluster()?, (topic.id(), partition));
    let shard = topic.partition(partition)?.replicated().map_or(0, |replicated| replicated.shard);
    cluster.node()?.decide(shard, Change::Trim { place, before }.into()).await.map(drop)
}

/// Has a member leave, as [`ClusterHandle::remove`](crate::ClusterHandle::remove) does.
///
/// # Errors
/// As there.
pub async fn remove(broker: &Broker, name: &str) -> Result<()> {
    let cluster = broker.cluster()?;
    let node = cluster.member(name)?;
    cluster.node()?.decide(0, Item::Dismiss { node }).await.map(drop)
}

/// Has each sync of a node's entries take so much longer, if it runs on a simulated disk and has a place.
pub fn delay_syncs(cluster: &ClusterHandle, by: Duration) {
    if let Some(node) = cluster.node().ok().filter(|node| node.ledger().is_some()) {
        node.taken_up().wal.delay_syncs(by);
    }
}
