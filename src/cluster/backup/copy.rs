//! Copies a running cluster into a standalone broker, as of one moment.
//!
//! The moment is a snapshot of the metadata shard, which holds the groups, the transactions and all atomic batches. Other shards
//! cannot be stopped at the same moment, so each round brackets it: it takes their snapshots before and after.
//!
//! - BACKUP-1: records are copied up to the later snapshots, so no committed offset or queue state is ahead of them. They
//!   start where the earlier snapshots do, so retention has removed nothing that a group in the backup still needs.
//! - BACKUP-2: if records are deleted or compacted before they are copied, another round follows at a later moment. It
//!   copies only what is new, and is therefore shorter. If that keeps happening, the report lists the partitions.
//! - BACKUP-3: between the two snapshots, the batches of transactions that were undecided at the moment are left out, and
//!   those that were open are aborted. That part is written only in the last round, because a later moment needs it whole.
//! - BACKUP-4: the producer IDs are read last, so that they cover every producer and epoch in the records.
//! - BACKUP-5: the state of a queue in another shard is read between the earlier snapshots and the moment, so that it has no
//!   ack without its outputs, and needs no deleted record. Its ack log and job store must still reach back to that time.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::broker::Broker;
use crate::broker::atomic::redo_log::REDO_TOPIC;
use crate::broker::partition::Partition;
use crate::broker::partition::replication::ReplicaPoint;
use crate::broker::topic::leader_epoch::EPOCH_MARKER;
use crate::broker::topic::registry::Registry;
use crate::cluster::backup::source::Source;
use crate::cluster::backup::transactions::Undecided;
use crate::cluster::node::identity::{PUBLIC_ID_TOPIC, public_cluster_id};
use crate::cluster::node::producer_ids::{self, PRODUCERS_TOPIC};
use crate::cluster::protocol::node::Batch;
use crate::cluster::raft::ShardId;
use crate::cluster::raft::catalog::Catalog;
use crate::cluster::raft::command::place;
use crate::cluster::raft::snapshot::{ShardSnapshot, TopicEntry};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{
    LeaderEpoch, MEMBERS_TOPIC, Offset, Timestamp, TopicId, TopicIdPartition, TopicName, TopicPartition,
};
use crate::log::isolation::TRANSACTION_TOPIC;
use crate::log::writer::EncodedBatch;
use crate::queue::layout as queue_layout;

/// The pass over the records from which a backup goes without the records that retention or compaction removed meanwhile.
const ROUNDS_FOR_RECORDS: u32 = 8;
/// The number of rounds after which a backup gives up, because an internal topic was rewritten in each of them.
const ROUNDS_MAX: u32 = 32;

/// The offsets and producers of the partitions in some snapshots.
struct Points(SortedMap<TopicIdPartition, ReplicaPoint>);

impl Points {
    fn of<'a>(snapshots: impl IntoIterator<Item = &'a ShardSnapshot>) -> Self {
        let partitions = snapshots.into_iter().flat_map(|snapshot| &snapshot.partitions);
        Self(partitions.map(|partition| (place(partition.place), partition.replica())).collect())
    }

    /// Returns the offsets of a partition. A snapshot omits one that has never had a record.
    fn offsets(&self, key: TopicIdPartition) -> Range<Offset> {
        self.0.get(&key).map_or(0..0, |point| point.start..point.end)
    }
}

/// The state of the cluster around one moment.
struct Cut {
    /// The metadata shard at the moment, with only the topics that the backup gets.
    moment: ShardSnapshot,
    before: Points,
    after: Points,
    /// The transaction changelog, and its offsets from the moment until after the other shards' later snapshots.
    later_transactions: Option<(TopicIdPartition, Range<Offset>)>,
    layout: Layout,
    public_id: u128,
    /// The highest Raft term, which is also the highest leader epoch that a Kafka client has seen.
    term: u64,
}

impl Cut {
    /// Returns `None` if a shard has split meanwhile, so that some partitions are in no snapshot, or for BACKUP-5.
    fn take(source: &Source) -> Result<Option<Self>> {
        let topology = source.refresh()?;
        let layout = topology.layout.expect("it comes with the leaders");
        let others = 1..layout.shards;
        let mut before = source.snapshots(0..layout.shards)?;
        let first = before.remove(0);
        let for_queues = source.snapshots(0..layout.shards)?;
        let mut moment = source.snapshots(0..1)?.remove(0);
        let after = source.snapshots(others)?;
        let last = source.snapshots(0..1)?.remove(0);

        let (at_first, at_moment) = (Points::of([&first]), Points::of([&moment]));
        let is_trimmed = |topic: &TopicEntry| {
            let key = (TopicId(topic.id), 0);
            TopicName::new(&topic.name)
                .is_ok_and(|name| queue_layout::is_per_queue(&name) && !name.is_state_of_one_queue())
                && at_moment.offsets(key).start > at_first.offsets(key).start
        };
        if after.iter().chain([&last]).any(|snapshot| snapshot.shards > layout.shards)
            || moment.topics.iter().any(is_trimmed)
        {
            return Ok(None);
        }

        let id_topic = last.topics.iter().find(|topic| topic.id == topology.cluster);
        let public_id = public_cluster_id(topology.cluster, id_topic.map(|topic| topic.name.as_str()));
        let terms = after.iter().chain([&last]).filter_map(|snapshot| Some(snapshot.applied?.leader_id.term));
        let term = terms.max().unwrap_or(0);
        let find = |name: &str| last.topics.iter().find(|topic| topic.name == name);
        let later_transactions = find(TRANSACTION_TOPIC).map(|topic| {
            let key = (TopicId(topic.id), 0);
            (key, Points::of([&moment]).offsets(key).end..Points::of([&last]).offsets(key).end)
        });
        // A topic that was deleted after the moment may be missing from the later snapshots.
        let remaining = SortedSet::from_iter(last.topics.iter().map(|topic| topic.id));
        moment.topics.retain(|topic| remaining.contains(&topic.id) && is_copied_at_the_moment(topic));
        if let Some(producers) = find(PRODUCERS_TOPIC) {
            // BACKUP-4. Of two points for one partition, `Points` keeps the second.
            moment.topics.push(producers.clone());
            moment.partitions.extend(last.partitions.iter().filter(|it| it.place.0 == producers.id).cloned());
        }
        let of_queues = Points::of(&for_queues).0.into_iter().filter(|((topic, _), _)| topic.is_spread());
        let of_queues = Vec::from_iter(of_queues);
        let [before, after] = [before, after].map(|others| {
            let mut points = Points::of(others.iter().chain([&moment]));
            points.0.retain(|(topic, _), _| !topic.is_spread());
            points.0.extend(of_queues.iter().cloned());
            points
        });
        Ok(Some(Self { moment, before, after, later_transactions, layout, public_id, term }))
    }

    /// Returns the shard and the key under which the cluster stores a partition of the backup.
    fn locate(&self, partition: &Partition) -> (ShardId, TopicIdPartition) {
        let key = partition.log().partition_key();
        (self.layout.shard_of(ShardKey::of(partition.name().topic.as_str(), key)), key)
    }
}

/// Returns whether the backup gets `topic` as it was at the moment. The members of groups are left out, because they are
/// connected to nodes. A redo log is the finished one of the broker that the cluster began as.
fn is_copied_at_the_moment(topic: &TopicEntry) -> bool {
    ![MEMBERS_TOPIC, REDO_TOPIC, PRODUCERS_TOPIC].contains(&topic.name.as_str())
        && !topic.name.starts_with(PUBLIC_ID_TOPIC)
}

/// What was removed from a range of offsets before it was read, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Removed {
    Nothing,
    /// Some offsets have no record. In an internal topic that is normal, and otherwise it shows compaction.
    SomeRecords,
    /// The log starts later now, its last batches were compacted away, or the topic is deleted.
    Range,
}

/// A partition of the backup, with its batches between the two snapshots of its shard.
struct Tail {
    partition: Arc<Partition>,
    batches: Vec<Batch>,
}

/// A backup that is in progress.
pub(super) struct ClusterCopy<'a> {
    pub(super) source: &'a Source,
    /// The standalone broker that writes the backup.
    pub(super) target: &'a Broker,
    /// The size of the batches that were copied.
    pub(super) bytes: u64,
}

impl ClusterCopy<'_> {
    /// Copies the cluster, and returns the partitions that lack records (BACKUP-2). The caller must close the target
    /// afterwards.
    ///
    /// # Errors
    /// [`Error::Timeout`] if the cluster does not respond or gives no consistent state, and any error of the target.
    pub(super) fn run(&mut self) -> Result<Vec<TopicPartition>> {
        let registry = self.target.registry();
        let (clock, since) = (&registry.context().clock, registry.context().clock.uptime());
        let mut passes = 0;
        for _ in 0..ROUNDS_MAX {
            let Some(cut) = Cut::take(self.source)? else { continue };
            Catalog::open(registry, &ShardSnapshot::default())?.list_ahead(&cut.moment)?;
            let Some(undecided) = self.copy_state(&cut)? else { continue };
            let (tails, incomplete) = self.copy_records(&cut)?;
            passes += 1;
            if incomplete.is_empty() || passes >= ROUNDS_FOR_RECORDS {
                tails.into_iter().try_for_each(|tail| self.finish_partition(&cut, &undecided, tail))?;
                return self.make_standalone(&cut).map(|()| incomplete);
            }
        }
        let way_out = "the internal topics were rewritten faster than they were copied; try again under less load";
        Err(Error::Timeout {
            what: "the last step of the backup",
            after: clock.uptime().saturating_sub(since),
            way_out,
        })
    }

    /// Copies the internal topics up to the moment, and finds the transactions that were undecided then. Returns `None` if
    /// one of these topics has been rewritten since, so that its state at the moment is gone.
    fn copy_state(&mut self, cut: &Cut) -> Result<Option<Undecided>> {
        for partition in partitions(self.target.registry(), true)? {
            if self.copy_earlier_part(cut, &partition)? == Removed::Range {
                return Ok(None);
            }
        }
        let mut undecided = Undecided::open_in(self.target.registry())?;
        let Some((key, offsets)) = cut.later_transactions.clone() else { return Ok(Some(undecided)) };
        let add = |batch: Batch| if batch.bytes.is_empty() { Ok(()) } else { undecided.add_later(&batch) };
        // No index is given, because the topic may be newer than the moment, and it is never deleted.
        let removed = read(self.source, (0, key), offsets, u64::MAX, add)?;
        Ok((removed < Removed::Range).then_some(undecided))
    }

    /// Copies the users' topics up to the earlier snapshots, and fetches the batches up to the later ones. Also returns
    /// the partitions from which records were removed meanwhile (BACKUP-2).
    fn copy_records(&mut self, cut: &Cut) -> Result<(Vec<Tail>, Vec<TopicPartition>)> {
        let (mut tails, mut incomplete) = (Vec::new(), Vec::new());
        for partition in partitions(self.target.registry(), false)? {
            let (key, mut batches) = (partition.log().partition_key(), Vec::new());
            let earlier = self.copy_earlier_part(cut, &partition)?;
            let offsets = partition.log().end()..cut.after.offsets(key).end;
            let hold = |batch| {
                batches.push(batch);
                Ok(())
            };
            let later = read(self.source, cut.locate(&partition), offsets, cut.moment.index(), hold)?;
            // The transaction changelog forgets an aborted transaction once its records are deleted. A copy that still had
            // them would show them as committed.
            let may_be_forgotten =
                cut.later_transactions.is_some() && cut.after.offsets(key).start > cut.before.offsets(key).start;
            if earlier.max(later) != Removed::Nothing || may_be_forgotten {
                incomplete.push(partition.name().clone());
            }
            tails.push(Tail { partition, batches });
        }
        let internal = partitions(self.target.registry(), true)?;
        tails.extend(internal.into_iter().map(|partition| Tail { partition, batches: Vec::new() }));
        Ok((tails, incomplete))
    }

    /// Brings a partition up to the earlier snapshot of its shard, at its start and at its end.
    fn copy_earlier_part(&mut self, cut: &Cut, partition: &Partition) -> Result<Removed> {
        let (log, source) = (partition.log(), self.source);
        let Range { start, end } = cut.before.offsets(log.partition_key());
        if start > log.start() {
            partition.skip_deleted(start)?;
            log.delete_before(start)?;
        }
        read(source, cut.locate(partition), log.end()..end, cut.moment.index(), |batch| self.append(partition, batch))
    }

    fn append(&mut self, partition: &Partition, Batch { base, end, max_timestamp, bytes }: Batch) -> Result<()> {
        self.bytes += bytes.len() as u64;
        let is_deleted = BatchView::parse(&bytes).is_ok_and(|batch| batch.header().is_deletion_filler());
        let (bytes, count, max_timestamp) = (&mut Vec::from(bytes), (end - base) as u32, Timestamp(max_timestamp));
        partition.copy(base..end, EncodedBatch { bytes, count, max_timestamp })?;
        // The records before such a gap must go too, because the markers of their transactions may have been in it.
        if is_deleted { partition.log().delete_before(end).map(drop) } else { Ok(()) }
    }

    /// Appends a partition's last batches, except those of undecided transactions (BACKUP-3), and its producer state.
    fn finish_partition(&mut self, cut: &Cut, undecided: &Undecided, Tail { partition, batches }: Tail) -> Result<()> {
        let (key, mut left_out) = (partition.log().partition_key(), SortedSet::new());
        for batch in batches {
            match undecided.producer_of(key, &batch) {
                Some(producer) => {
                    left_out.insert(producer);
                    partition.skip_to(batch.end)?;
                }
                None => self.append(&partition, batch)?,
            }
        }
        let mut point = cut.after.0.get(&key).cloned().unwrap_or_default();
        if cut.later_transactions.is_none() {
            point.start = cut.before.offsets(key).start; // BACKUP-1
        }
        // Those producers may have a later epoch here than the backup's transaction changelog would give them.
        partition.make_standalone(&point, &left_out)
    }

    /// Converts the internal state to the form that a standalone broker uses, and aborts the open transactions.
    fn make_standalone(&self, cut: &Cut) -> Result<()> {
        let (registry, context) = (self.target.registry(), self.target.registry().context());
        for listed in self.target.groups()? {
            self.target.roll_back_queue_commits(&listed.group)?;
        }
        queue_layout::merge(registry)?;
        producer_ids::move_topic_to_file(registry)?;
        for transaction in self.target.transactions()? {
            self.target.abort_transaction(&transaction.transactional_id)?;
        }
        context.meta.set_cluster_id(cut.public_id)?;
        // F-41: the next leader epoch must exceed those that clients have seen, whatever the clock shows then.
        let marker = context.dir.join(format!("{EPOCH_MARKER}{}", LeaderEpoch::try_from(cut.term).unwrap_or(0)));
        context.fs.create(&marker).map(drop).map_err(|e| Error::io("create", &marker, e))
    }
}

/// Returns the partitions of the internal topics, or of all others.
fn partitions(registry: &Registry, is_internal: bool) -> Result<Vec<Arc<Partition>>> {
    let topics = registry.context().meta.topics().into_iter().filter(|(name, _)| name.is_internal() == is_internal);
    let keys = topics.flat_map(|(_, entry)| (0..entry.config.partitions).map(move |number| (entry.id, number)));
    keys.map(|key| registry.partition(key)).collect()
}

/// Reads batches like [`Source::read`], and returns what they lack.
fn read(
    source: &Source,
    partition: (ShardId, TopicIdPartition),
    offsets: Range<Offset>,
    listed_at: u64,
    mut each: impl FnMut(Batch) -> Result<()>,
) -> Result<Removed> {
    let (mut removed, mut next) = (Removed::Nothing, offsets.start);
    source.read(partition, offsets, listed_at, |batch| {
        removed = removed.max(match BatchView::parse(&batch.bytes) {
            Ok(view) if view.header().is_deletion_filler() => Removed::Range,
            Ok(view) if u64::from(view.header().records_count) == batch.end.saturating_sub(next) => Removed::Nothing,
            Ok(_) => Removed::SomeRecords,
            Err(_) => Removed::Range,
        });
        next = batch.end;
        each(batch)
    })?;
    Ok(removed)
}
