//! Finds out what a node has of its cluster, and serves the requests of a node that recovers from this one.

use openraft::EntryPayload;

use crate::broker::topic::context::BrokerContext;
use crate::cluster::config::ClusterConfig;
use crate::cluster::health::view;
use crate::cluster::node::unsafe_recovery::awaits_split;
use crate::cluster::node::{Node, start_reserve};
use crate::cluster::protocol::node::{Fault, encode};
use crate::cluster::protocol::recovery::{RecoveryRequest, ReplicaSurvey, SnapshotPart, Survey};
use crate::cluster::raft::command::Item;
use crate::cluster::raft::log_store::REQUEST_BYTES;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::cluster::raft::wal::Wal;
use crate::cluster::raft::{Entry, ShardId, quorums_of};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::common::sorted::SortedSet;

/// Returns the error with which a retired node fails (F-58).
pub(crate) fn retired_error() -> Error {
    let what = "this node is retired, because a forced recovery has formed a new cluster from its data; leave it running \
                until that recovery has finished, then start it with an empty data directory";
    Error::Unsupported { what: what.into() }
}

/// Handles a request of a recovering node, and returns the encoded response.
pub(crate) async fn serve(node: &Node, request: RecoveryRequest) -> Vec<u8> {
    let not_ready = || encode(&Err::<(), _>(Fault::NotReady));
    let Some(identity) = node.identity().filter(|it| it.is_retired || !node.rafts().is_empty()) else {
        return not_ready();
    };
    let is_frozen = |shard| node.failure().is_some() && shard < identity.layout.shards;
    let refuse = |error: Error| Fault::Refused(error.to_string());
    match request {
        RecoveryRequest::Survey => encode(&blocking(|| of_running(node)).map_err(refuse)),
        RecoveryRequest::Freeze { by } => {
            let what = format!(
                "node {by} is forming a new cluster from the survivors; leave this node running until {by} has \
                 finished, then start it with an empty data directory"
            );
            node.fail(Error::Unsupported { what }).await;
            encode(&blocking(|| of_running(node)).map_err(refuse))
        }
        RecoveryRequest::Retire if is_frozen(0) => {
            blocking(|| start_reserve::adjust(node.registry().context()));
            encode(&node.update_identity(|identity| identity.is_retired = true).await.map_err(refuse))
        }
        RecoveryRequest::Snapshot { shard, position } if is_frozen(shard) => {
            let part = blocking(|| ShardSnapshot::read(node.registry().context(), shard)).map(|snapshot| {
                let whole = encode(&snapshot);
                let rest = usize::try_from(position).ok().and_then(|from| whole.get(from..)).unwrap_or_default();
                SnapshotPart { crc: crc32fast::hash(&whole), bytes: rest[..rest.len().min(REQUEST_BYTES)].to_vec() }
            });
            encode(&part.map_err(refuse))
        }
        RecoveryRequest::Entries { shard, from } if is_frozen(shard) => {
            encode(&node.open_shards().wal.read(shard, from..u64::MAX, REQUEST_BYTES).map_err(refuse))
        }
        RecoveryRequest::Snapshot { .. } | RecoveryRequest::Entries { .. } | RecoveryRequest::Retire => not_ready(),
    }
}

/// Describes a node whose replicas have started, or never will because it is retired.
fn of_running(node: &Node) -> Result<Survey> {
    let (context, cluster) = (node.registry().context(), view::without_partitions(node));
    let identity = node.identity().expect("a node with replicas has an identity");
    if node.rafts().is_empty() {
        return of_files(context, &node.open_shards().wal, &identity, node.config());
    }
    let replicas = node.shard_ids().zip(node.rafts().iter()).map(|(shard, raft)| {
        let quorums = quorums_of(raft.metrics().borrow().membership_config.membership());
        let last = node.open_shards().wal.extent(shard).last.max(ShardSnapshot::read(context, shard)?.applied);
        Ok(ReplicaSurvey { last, has_records: has_records(context, &identity, shard)?, quorums })
    });
    Ok(Survey {
        node: identity.node,
        name: node.config().name.clone(),
        addresses: node.members().into_values().map(|member| member.address).collect(),
        is_running: node.failure().is_none(),
        // A node that is still starting lists no shards.
        sees_all_leaders: !cluster.shards.is_empty() && cluster.shards.iter().all(|shard| shard.leader.is_some()),
        topics: topics(context),
        layout: identity.layout,
        replicas: replicas.collect::<Result<_>>()?,
    })
}

/// Describes this node from its files, before its replicas have started.
pub(super) fn of_files(
    context: &BrokerContext,
    wal: &Wal,
    identity: &Identity,
    config: &ClusterConfig,
) -> Result<Survey> {
    let (mut addresses, mut replicas) = (SortedSet::from_iter(config.seeds.iter().cloned()), Vec::new());
    for shard in 0..identity.layout.shards {
        let snapshot = ShardSnapshot::read(context, shard)?;
        let (mut membership, mut members) = (snapshot.membership.membership().clone(), snapshot.members.all.clone());
        for_each_entry(wal, shard, &snapshot, |entry| {
            match entry.payload {
                EntryPayload::Membership(newer) => membership = newer,
                EntryPayload::Normal(command) => command.items.into_iter().for_each(|item| {
                    if let Item::Announce { node, address, .. } = item {
                        members.remove(&node);
                        addresses.insert(address);
                    }
                }),
                EntryPayload::Blank => {}
            }
            Ok(())
        })?;
        if shard == 0 {
            let joined = membership.nodes().filter(|(id, _)| !snapshot.members.all.contains_key(id));
            addresses.extend(joined.map(|(_, node)| node.addr.clone()));
            addresses.extend(members.into_values().map(|member| member.address));
        }
        replicas.push(ReplicaSurvey {
            last: wal.extent(shard).last.max(snapshot.applied),
            has_records: has_records(context, identity, shard)?,
            quorums: quorums_of(&membership),
        });
    }
    let (node, name, topics) = (identity.node, config.name.clone(), topics(context));
    Ok(Survey {
        node,
        name,
        addresses,
        is_running: false,
        sees_all_leaders: false,
        topics,
        layout: identity.layout,
        replicas,
    })
}

/// Returns whether the node has the records of `shard`. It has none of a child whose split it has skipped.
fn has_records(context: &BrokerContext, identity: &Identity, shard: ShardId) -> Result<bool> {
    let has_state = shard < identity.layout.initial || ShardSnapshot::read(context, shard)?.applied.is_some();
    Ok(!identity.remote.contains(&shard) && (has_state || awaits_split(context, identity.layout, shard)?))
}

/// Calls `visit` with each entry of a shard's Raft log that follows `snapshot`.
pub(super) fn for_each_entry(
    wal: &Wal,
    shard: ShardId,
    snapshot: &ShardSnapshot,
    mut visit: impl FnMut(Entry) -> Result<()>,
) -> Result<()> {
    let mut next = snapshot.applied.map_or(0, |applied| applied.index + 1);
    loop {
        let entries = wal.read(shard, next..u64::MAX, REQUEST_BYTES)?;
        let Some(last) = entries.last() else { return Ok(()) };
        next = last.log_id.index + 1;
        entries.into_iter().try_for_each(&mut visit)?;
    }
}

fn topics(context: &BrokerContext) -> Vec<(String, u128, u32)> {
    let listed = context.meta.topics().into_iter();
    listed.map(|(name, entry)| (name.to_string(), entry.id.0, entry.config.partitions)).collect()
}
