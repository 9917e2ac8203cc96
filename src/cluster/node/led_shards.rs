//! The state of the shards that a node leads, for the long polls of the nodes that have no replica of them.
//!
//! Each shard and each partition carries the version at which it last changed, so a response holds only what is new to
//! its caller. An idle cluster sends no offsets, however many partitions it has.

use std::ops::Range;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster::node::Node;
use crate::cluster::protocol::node::{Fault, ShardChanges, ShardInfo, Watch};
use crate::cluster::raft::ShardId;
use crate::cluster::raft::command::raw;
use crate::cluster::router::HOLD;
use crate::common::sorted::SortedMap;

use crate::common::types::{Offset, TopicIdPartition};
use crate::platform::sync::plain::Mutex;

/// The interval at which a held poll looks for changes.
const TICK: Duration = Duration::from_millis(50);
/// The shortest time for which new offsets are held back, and the time per member in a large cluster. A node thus gets at
/// most 40 responses with offsets per second, as long as it has to wait for no more than [`HOLD`].
const OFFSETS_DELAY_MIN: Duration = Duration::from_millis(200);
const OFFSETS_DELAY_PER_MEMBER: Duration = Duration::from_millis(25);

/// The last known state of each shard that this node has led. Only polls refresh it.
#[derive(Debug, Default)]
pub(crate) struct LedShards(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    version: u64,
    refreshed_at: Option<Instant>,
    offsets_refreshed_at: Option<Instant>,
    shards: SortedMap<ShardId, LedShard>,
}

#[derive(Debug)]
struct LedShard {
    info: ShardInfo,
    /// The version of the last change of the leader or the replicas.
    roles_version: u64,
    /// The version of the last change of any kind.
    version: u64,
    offsets: SortedMap<TopicIdPartition, (Range<Offset>, u64)>,
    /// Whether the offsets could not be read at the last change.
    lacks_offsets: bool,
}

impl LedShards {
    /// Answers a long poll: at once if a leader or a replica has changed, and a little later if only offsets have.
    pub(crate) async fn watch(
        &self,
        node: &Node,
        Watch { node: id, seen, except }: Watch,
    ) -> Result<ShardChanges, Fault> {
        let incarnation = node.identity().filter(|it| it.node == id).ok_or(Fault::NotReady)?.incarnation;
        let seen = seen.filter(|(of, _)| *of == incarnation).map(|(_, version)| version);
        let members = node.metadata_state().map_or(0, |state| state.count_staying(None));
        let (since, delay) = (Instant::now(), OFFSETS_DELAY_MIN.max(OFFSETS_DELAY_PER_MEMBER * members));
        loop {
            {
                let mut state = self.0.lock();
                state.refresh(node);
                let is_new = |version: u64| seen.is_none_or(|seen| version > seen);
                let changed =
                    || state.shards.iter().filter(|(shard, led)| is_new(led.version) && !except.contains(shard));
                let is_due = |(_, led): (_, &LedShard)| is_new(led.roles_version) || since.elapsed() >= delay;
                if seen.is_none() || since.elapsed() >= HOLD || changed().any(is_due) {
                    let describe = |(shard, led): (&ShardId, &LedShard)| {
                        let offsets = led.offsets.iter().filter(|(_, (_, version))| is_new(*version));
                        let offsets = offsets.map(|(at, (offsets, _))| (raw(*at), offsets.clone())).collect();
                        (*shard, ShardInfo { offsets, ..led.info.clone() })
                    };
                    return Ok(ShardChanges {
                        version: (incarnation, state.version),
                        shards: changed().map(describe).collect(),
                    });
                }
            }
            sleep(TICK).await;
        }
    }
}

impl State {
    fn refresh(&mut self, node: &Node) {
        if self.refreshed_at.is_some_and(|at| at.elapsed() < TICK) {
            return;
        }
        let are_offsets_due = self.offsets_refreshed_at.is_none_or(|at| at.elapsed() >= OFFSETS_DELAY_MIN / 2);
        (self.refreshed_at, self.version) = (Some(Instant::now()), self.version + 1);
        self.offsets_refreshed_at = if are_offsets_due { self.refreshed_at } else { self.offsets_refreshed_at };
        let (version, is_running) = (self.version, node.failure().is_none());
        for shard in node.shard_ids() {
            // A partitioned leader still believes that it leads.
            if !(is_running && node.leads(shard) && node.has_quorum(shard)) {
                if let Some(led) = self.shards.get_mut(&shard).filter(|led| led.info.leader.is_some()) {
                    (led.info.leader, led.roles_version, led.version) = (None, version, version);
                    led.offsets.clear();
                }
                continue;
            }
            let info = node.local_shard_info(shard);
            let led = self.shards.entry(shard).or_insert_with(|| LedShard {
                info: ShardInfo { leader: None, applied: None, ..info.clone() },
                roles_version: version,
                version,
                offsets: SortedMap::new(),
                lacks_offsets: true,
            });
            let has_new_roles = ShardInfo { applied: led.info.applied, ..info.clone() } != led.info;
            if !has_new_roles && (!are_offsets_due || info.applied == led.info.applied && !led.lacks_offsets) {
                continue;
            }
            let offsets = node.shard(shard).state.try_offsets();
            if has_new_roles {
                led.roles_version = version;
            }
            (led.info, led.version, led.lacks_offsets) = (info, version, offsets.is_none());
            if let Some(offsets) = offsets {
                let versioned = offsets.into_iter().map(|(at, offsets)| {
                    let known = led.offsets.get(&at).filter(|(known, _)| *known == offsets);
                    (at, (offsets, known.map_or(version, |(_, version)| *version)))
                });
                led.offsets = versioned.collect();
            }
        }
    }
}
