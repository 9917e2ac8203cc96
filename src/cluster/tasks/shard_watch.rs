//! Follows the leaders and the partition offsets of the shards that this node has no working replica of. Their local Raft
//! replicas may receive nothing.
//!
//! The node keeps one long poll open at each member, which responds when a shard that it leads has changed. A node that has
//! a replica of every shard polls nobody.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::node::Node;
use crate::cluster::protocol::node::{Request, ShardChanges, ShardInfo, Watch};
use crate::cluster::raft::command::place;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::router::HOLD;
use crate::cluster::rpc::Lane;
use crate::cluster::tasks::replica_lifecycle::is_assigned;

/// The interval at which the node checks which shards it has to watch, and the pause after a failed poll.
const ROUND: Duration = Duration::from_millis(200);
/// The time after which a member that has not responded counts as leading nothing.
const POLL_TIMEOUT: Duration = HOLD.saturating_mul(2);

/// Watches the shards for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut polls, mut current, mut since) = (JoinSet::new(), Default::default(), Instant::now());
    loop {
        let (watched, others): (Vec<_>, Vec<_>) = node.shard_ids().partition(|shard| is_watched(&node, *shard));
        let members = Vec::from_iter(node.members().into_keys().filter(|_| !watched.is_empty()));
        // A partition's proxy log starts with the local offsets, so a replica that was just discarded needs all of them again.
        let discarded = watched.iter().filter(|shard| *node.shard(**shard).is_discarded.lock()).count();
        let wanted = (watched, members, discarded);
        if wanted != current {
            polls.abort_all();
            polls.detach_all();
            for member in &wanted.1 {
                let watch = Watch { node: *member, seen: None, except: others.clone() };
                polls.spawn(poll(Arc::clone(&node), watch, wanted.0.clone()));
            }
            (current, since) = (wanted, Instant::now());
        }
        for shard in node.shard_ids() {
            let heard = node.shard(shard).remote_info.lock().as_ref().map(|heard| (heard.node, heard.leader.is_some()));
            match (current.0.contains(&shard), heard) {
                (false, Some(_)) => node.set_remote_info(shard, None),
                (true, Some((from, true))) if !current.1.contains(&from) => forget_leader(&node, shard, from),
                // The local replica remembers its last leader for ever.
                (true, None) if since.elapsed() > POLL_TIMEOUT => {
                    node.set_remote_info(
                        shard,
                        Some(ShardInfo { leader: None, term: 0, ..node.local_shard_info(shard) }),
                    );
                }
                _ => {}
            }
        }
        sleep(ROUND).await;
    }
}

fn is_watched(node: &Node, shard: ShardId) -> bool {
    !is_assigned(node, shard)
        || node.proposals().queue(shard).is_remote()
        || node.shard(shard).state.awaits_initial_state()
}

/// Polls one member for the shards in `watched`.
async fn poll(node: Arc<Node>, mut watch: Watch, watched: Vec<ShardId>) {
    let member = watch.node;
    loop {
        let changes = match node.address_of(0, member) {
            _ if node.is(member) => Some(node.led_shards.watch(&node, watch.clone()).await),
            Some(address) => {
                node.ask(&address, Lane::LongPoll, &Request::WatchShards(watch.clone()), POLL_TIMEOUT).await
            }
            None => None,
        };
        watch.seen = match changes {
            Some(Ok(ShardChanges { version, shards })) => {
                let shards = shards.into_iter().filter(|(shard, _)| watched.contains(shard));
                let failures = shards.filter_map(|(shard, info)| (!record(&node, shard, info)).then_some(())).count();
                Some(version).filter(|_| failures == 0)
            }
            Some(Err(_)) | None => {
                watched.iter().for_each(|shard| forget_leader(&node, *shard, member));
                None
            }
        };
        if watch.seen.is_none() {
            sleep(ROUND).await;
        }
    }
}

/// Records a member's report on `shard`. Returns `false` if it has offsets of a topic that this node does not know yet.
fn record(node: &Node, shard: ShardId, mut info: ShardInfo) -> bool {
    if !info.is_from_leader() {
        forget_leader(node, shard, info.node);
        return true;
    }
    let offsets = std::mem::take(&mut info.offsets);
    if node.shard(shard).remote_info.lock().as_ref().is_none_or(|known| known.term <= info.term) {
        node.set_remote_info(shard, Some(info));
    }
    if offsets.is_empty() {
        return true;
    }
    blocking(|| {
        let mut knows_all = true;
        for (at, offsets) in offsets {
            let Ok(partition) = node.registry().partition(place(at)) else {
                knows_all = false;
                continue;
            };
            if let Some(remote) =
                partition.log().remote().filter(|it| it.start() < offsets.start || it.end() < offsets.end)
            {
                remote.advance_offsets(offsets);
                partition.wake_readers();
            }
        }
        knows_all
    })
}

/// Notes that `shard` has no known leader, if `member` was the last one.
fn forget_leader(node: &Node, shard: ShardId, member: NodeId) {
    let known = node.shard(shard).remote_info.lock().clone();
    if let Some(known) = known.filter(|known| known.leader == Some(member)) {
        node.set_remote_info(shard, Some(ShardInfo { leader: None, ..known }));
    }
}
