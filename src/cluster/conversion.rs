//! Turns the data directory of a standalone broker into the first node of a new cluster, in place (F-54).
//!
//! The partitions stay as they are. Each shard starts from a Raft snapshot that lists their offsets and producers, as if
//! a cluster had written the records and then purged its log. Nodes that join fetch the records as usual.
//!
//! - CONVERT-1: writing `cluster/identity` is the commit. Earlier steps only add topics and files that a standalone broker
//!   ignores, and the next attempt replaces them. Later steps are repeated at each start until they are done.
//! - CONVERT-2: the partitions are closed and fsynced before their offsets are read, and the directory stays locked from
//!   then until the commit.
//! - CONVERT-3: a directory with data only founds a cluster. That cluster's ID is random, so the clusters that two copies
//!   of one directory found reject each other. Only the [ID that users see](Identity::public_cluster_id) is inherited.
//! - CONVERT-4: the first Raft term is above the broker's leader epoch, because terms are the epochs from now on (F-41).

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::CommittedLeaderId;
use serde::{Deserialize, Serialize};

use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::partition::Partition;
use crate::broker::partition::producer_state::ids::{NEXT_ID_MARKER, PRODUCERS, read_file};
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::context::{BrokerContext, CLUSTER};
use crate::broker::topic::data_dir;
use crate::broker::topic::leader_epoch::EPOCH_MARKER;
use crate::broker::topic::registry::Registry;
use crate::broker::{Broker, BrokerBuilder};
use crate::cluster::config::ClusterConfig;
use crate::cluster::node::identity::PUBLIC_ID_TOPIC;
use crate::cluster::node::producer_ids::{self, PRODUCERS_TOPIC};
use crate::cluster::proposals::BATCH_BYTES_MAX;
use crate::cluster::protocol::node::{BootstrapConfig, decode, encode};
use crate::cluster::raft::catalog::listed;
use crate::cluster::raft::command::raw;
use crate::cluster::raft::snapshot::{Member, PartitionSnapshot, ShardSnapshot};
use crate::cluster::raft::wal::Wal;
use crate::cluster::raft::{LogId, Membership, NodeId, Vote, with_voters};
use crate::common::config::{OnCorruption, OpenMode};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::SortedMap;
use crate::kafka::txn::coordinator::Transactions;
use crate::log::holds::HoldOwner;
use crate::log::{Cursor, skipped};
use crate::platform::fs::replace::replace_file;
use crate::queue::layout as queue_layout;

/// The file in `cluster/` that holds the [`Plan`] until the Raft state is written.
const PLAN: &str = "conversion"; // F-54
const FIRST_NODE: NodeId = 1;
/// The Raft index of the first snapshots. The index 0 stands for "nothing applied" in many places.
const FIRST_INDEX: u64 = 1;

/// The state with which a converted directory starts as a node.
#[derive(Serialize, Deserialize)]
struct Plan {
    cluster: u128,
    term: u64,
    /// The first snapshot of each shard, without its log ID and members.
    shards: Vec<ShardSnapshot>,
}

/// Opens the broker of a node. A directory that holds a standalone broker's topics is converted first.
///
/// # Errors
/// The errors of [`BrokerBuilder::open`], and [`Error::InvalidConfig`] if the directory cannot be converted.
pub(crate) fn open(builder: BrokerBuilder, cluster: &ClusterConfig) -> Result<Broker> {
    let broker = builder.clone().for_node().open()?;
    let context = broker.registry().context();
    if cluster.lost.is_some() || context.is_node()? || broker.registry().names().is_empty() {
        return Ok(broker);
    }
    let is_alone = check_alone(context, cluster);
    broker.close(Duration::MAX)?;
    // A replica skips no corrupt data, so a partition that opens only by skipping must fail before the commit.
    let strict = builder.clone().on_corruption(OnCorruption::Refuse);
    // Opening it as a standalone broker would begin a leader epoch, and hide that the directory was a node's.
    let broker = strict.clone().for_node().open()?;
    let checked = check_never_a_node(broker.registry()).and(is_alone);
    broker.close(Duration::MAX)?;
    checked?;
    convert(strict.open()?, cluster.layout_for(1))?;
    builder.for_node().open()
}

/// Fails if the directory shows that it belongs to a node whose `cluster/` is missing: it has state in a cluster's form,
/// but not the standalone state from which an interrupted conversion would have made that. Only nodes of earlier
/// releases get this far, because they have no marker file (F-56).
fn check_never_a_node(registry: &Registry) -> Result<()> {
    let (context, names) = (registry.context(), registry.names());
    let has_queues = names.iter().any(queue_layout::is_per_queue) && !names.iter().any(queue_layout::is_shared);
    let has_producers =
        Changelog::exists(registry, PRODUCERS_TOPIC) && read_file(&*context.fs, &context.dir)?.is_none();
    if !has_queues && !has_producers && !has_raft_terms(registry)? {
        return Ok(());
    }
    let reason = format!(
        "it belongs to a cluster node, but `{CLUSTER}/` is missing; restore it, or start the node with an empty directory, \
         and it copies the data from the other nodes"
    );
    Err(Error::NotADataDirectory { path: context.dir.clone(), reason })
}

/// Returns whether a partition ends with a batch that only a node can have written. A standalone broker without an epoch
/// marker has only used the leader epoch 0, and nodes never have since the second release (F-41).
fn has_raft_terms(registry: &Registry) -> Result<bool> {
    let context = registry.context();
    if data_dir::list(&*context.fs, &context.dir)?.iter().flatten().any(|name| name.starts_with(EPOCH_MARKER)) {
        return Ok(false);
    }
    for partition in open_partitions(registry)? {
        let log = partition.log();
        let last = log.start().max(log.end().saturating_sub(1))..log.end();
        if !last.is_empty() && log.first_epoch(last)?.is_some_and(|epoch| epoch != 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails if the node is configured to join other nodes or to bootstrap with them (CONVERT-3).
fn check_alone(context: &BrokerContext, cluster: &ClusterConfig) -> Result<()> {
    let Some(other) = cluster.seeds.iter().find(|seed| **seed != cluster.address) else { return Ok(()) };
    let limit = format!(
        "the directory has the topics of a standalone broker, which cannot be merged with the data of other nodes such as \
         the seed {other}; to make it the first node of a new cluster, start it without seeds; to join the seeds, use an \
         empty directory"
    );
    Err(Error::InvalidConfig { setting: "data_dir", value: context.dir.display().to_string(), limit })
}

/// Prepares and commits the conversion of a standalone broker that no application uses, and closes the broker.
fn convert(broker: Broker, layout: Layout) -> Result<()> {
    let registry = Arc::clone(broker.registry());
    let context = registry.context();
    // A cluster has no redo log. Opening the broker has tried this already, but goes on after a failure.
    RedoLog::of(context).map_or(Ok(()), |redo| redo.finish_entries())?;
    let transactions = Transactions::if_any(&broker)?;
    for partition in open_partitions(&registry)? {
        check_no_loss(&partition)?;
        check_batch_sizes(&partition)?;
    }
    let cluster = create_public_id_topic(&registry)?;
    queue_layout::split(&registry)?;
    producer_ids::copy_file_to_topic(&registry)?;

    let partitions = open_partitions(&registry)?;
    let _lock = context.lock.lock().take(); // CONVERT-2
    broker.close(Duration::MAX)?;
    // A replica accepts a transactional batch only from a producer that it has admitted (TXN-3).
    let by_key = SortedMap::from_iter(partitions.iter().map(|partition| (partition.log().partition_key(), partition)));
    for (key, producer_id, epoch) in transactions.iter().flat_map(|coordinator| coordinator.open_partitions()) {
        by_key.get(&key).map_or(Ok(()), |partition| partition.apply_admission(producer_id, epoch, 0))?;
    }
    let term = u64::from(context.meta.leader_epoch().unsigned_abs()) + 1; // CONVERT-4
    Plan { cluster, term, shards: snapshots(context, &partitions, layout) }.write(context)?;
    Identity::new(BootstrapConfig { cluster, layout, node: FIRST_NODE }).write(context) // CONVERT-1
}

/// Opens and recovers the partitions that the cluster takes over.
fn open_partitions(registry: &Registry) -> Result<Vec<Arc<Partition>>> {
    let mut partitions = Vec::new();
    for (name, entry) in registry.context().meta.topics().into_iter().filter(|(name, _)| !queue_layout::is_shared(name))
    {
        entry.config.check_for_cluster().map_err(|error| Error::InvalidConfig {
            setting: "topic",
            value: name.to_string(),
            limit: format!("a cluster cannot take it over ({error}); export and delete it first"),
        })?;
        let topic = registry.topic(&name, OpenMode::Open, &entry.config)?;
        topic.recover_all()?;
        for number in 0..topic.partition_count() {
            partitions.push(Arc::clone(topic.partition(number)?));
        }
    }
    Ok(partitions)
}

/// Fails if a partition of a user's topic still has offsets that recovery has skipped (F-63). Other nodes could not copy
/// the log past them, or would not tell their readers. In internal topics, the broker passes such gaps by itself.
fn check_no_loss(partition: &Partition) -> Result<()> {
    let name = partition.name();
    let Some(lost) = skipped::last_in(partition.log()).filter(|_| !name.topic.is_internal()) else { return Ok(()) };
    let limit = format!(
        "recovery has skipped the lost offsets {lost:?} of {name}, and a cluster cannot replicate such a gap; export what \
         you need, and delete the records before offset {} first",
        lost.end,
    );
    Err(Error::InvalidConfig { setting: "topic", value: name.topic.to_string(), limit })
}

/// Fails if a partition has a batch that is too large for an RPC, because no other node could ever copy it. Reads the
/// partition only if its topic allows such batches.
fn check_batch_sizes(partition: &Partition) -> Result<()> {
    let log = partition.log();
    if log.settings().max_message_bytes() <= BATCH_BYTES_MAX {
        return Ok(());
    }
    let mut cursor = Cursor::new(Arc::clone(log), log.start());
    while let Some(batch) = cursor.next(log.end())? {
        if batch.len() > BATCH_BYTES_MAX {
            let limit = format!(
                "the batch at offset {} of {} has {} bytes, and a cluster replicates at most {BATCH_BYTES_MAX}; delete \
                 the records before offset {} first",
                batch.base_offset(),
                partition.name(),
                batch.len(),
                batch.end_offset(),
            );
            return Err(Error::InvalidConfig { setting: "topic", value: partition.name().topic.to_string(), limit });
        }
    }
    Ok(())
}

/// Creates the topic that names the broker's cluster ID (F-55), and returns that topic's ID, which becomes the ID of the
/// new cluster. The topic of an earlier attempt is replaced, because the directory may have been copied since (CONVERT-3).
fn create_public_id_topic(registry: &Registry) -> Result<u128> {
    let mut earlier = registry.names().into_iter().filter(|name| name.as_str().starts_with(PUBLIC_ID_TOPIC));
    earlier.try_for_each(|name| registry.delete(&name))?;
    let name = format!("{PUBLIC_ID_TOPIC}{:032x}", registry.context().meta.cluster_id()?);
    Ok(Changelog::ensure_topic(registry, &name)?.id().0)
}

/// Returns a snapshot for each shard that describes the topics and the closed `partitions`.
fn snapshots(context: &BrokerContext, partitions: &[Arc<Partition>], layout: Layout) -> Vec<ShardSnapshot> {
    let empty = ShardSnapshot { now: context.clock.now().0, after: FIRST_INDEX, ..ShardSnapshot::default() };
    let mut snapshots = vec![empty; layout.shards as usize];
    let topics = context.meta.topics().into_iter().filter(|(name, _)| !queue_layout::is_shared(name));
    snapshots[0].topics = topics.map(|(name, entry)| listed(&name, &entry)).collect();
    for partition in partitions {
        let key = partition.log().partition_key();
        let shard = layout.shard_of(ShardKey::of(partition.name().topic.as_str(), key));
        snapshots[shard as usize].partitions.push(PartitionSnapshot::new(raw(key), partition.point()));
    }
    snapshots
}

/// Finishes a committed conversion: writes the Raft state, and removes what only a standalone broker uses. Does nothing
/// in any other directory. Call this before the node opens, with the address on which it listens.
///
/// # Errors
/// [`Error::NotADataDirectory`] if the plan is corrupt, [`Error::Io`], [`Error::StorageFull`].
pub(crate) fn finish(registry: &Registry, settings: &ClusterConfig) -> Result<()> {
    let context = registry.context();
    let Some(identity) = Identity::read(context)?.filter(|identity| identity.incarnation == 0) else { return Ok(()) };
    let Some(plan) = Plan::read(context)?.filter(|plan| plan.cluster == identity.cluster) else { return Ok(()) };
    plan.write_raft_state(context, settings)?;
    registry.names().iter().filter(|name| queue_layout::is_shared(name)).try_for_each(|name| registry.delete(name))?;
    // The marker goes first, because it proves that `producers` must exist.
    let names = data_dir::list(&*context.fs, &context.dir)?.unwrap_or_default();
    let markers = names.iter().filter(|name| name.starts_with(NEXT_ID_MARKER));
    let files = markers.chain(names.iter().filter(|name| *name == PRODUCERS)).map(|name| context.dir.join(name));
    for path in files.chain([Plan::path(context)]) {
        let removed = context.fs.remove(&path).and_then(|()| context.fs.sync_dir(path.parent().unwrap_or(&path)));
        removed.map_err(|e| Error::io("remove", &path, e))?;
    }
    Ok(())
}

impl Plan {
    fn path(context: &BrokerContext) -> PathBuf {
        context.dir.join(CLUSTER).join(PLAN)
    }

    fn write(&self, context: &BrokerContext) -> Result<()> {
        let (dir, body) = (context.dir.join(CLUSTER), encode(self));
        context.make_dir(&dir)?;
        let bytes = [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat();
        replace_file(&*context.fs, &dir, "conversion.new", &Self::path(context), &bytes)
    }

    fn read(context: &BrokerContext) -> Result<Option<Self>> {
        let path = Self::path(context);
        let bytes = match context.fs.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.map_err(|error| Error::io("read", &path, error))?,
        };
        let checked = bytes.split_first_chunk().filter(|(crc, body)| **crc == crc32fast::hash(body).to_le_bytes());
        let reason =
            "the plan of an unfinished conversion to a cluster node is corrupt; restore the directory from a backup";
        let plan = checked.and_then(|(_, body)| decode(body));
        plan.map(Some).ok_or_else(|| Error::NotADataDirectory { path, reason: reason.into() })
    }

    /// Writes the snapshots, with this node as the only member and voter, and a Raft log that is purged up to them.
    fn write_raft_state(self, context: &Arc<BrokerContext>, settings: &ClusterConfig) -> Result<()> {
        let last = LogId::new(CommittedLeaderId::new(self.term, FIRST_NODE), FIRST_INDEX);
        let voters = with_voters([(FIRST_NODE, &settings.address)]);
        let wal = Wal::open(context, true, settings.log_segment_bytes)?;
        for (shard, mut snapshot) in (0..).zip(self.shards) {
            (snapshot.applied, snapshot.membership) = (Some(last), Membership::new(Some(last), voters.clone()));
            if shard == 0 {
                let (name, address) = (settings.name.clone(), settings.address.clone());
                let member = Member { name, address, clients: None, is_leaving: false, attempt: 0 };
                snapshot.members.all.insert(FIRST_NODE, member);
                snapshot.members.last_id = FIRST_NODE;
            }
            snapshot.write(context, shard)?;
            wal.save_vote(shard, Vote::new(self.term, FIRST_NODE))?;
            wal.purge(shard, last)?;
        }
        wal.close()
    }
}
