//! Copies shards from other survivors: first the snapshot and the Raft log, later the records that the snapshot covers.
//!
//! The result is the state in which the source would restart. The entries after the snapshot are applied as usual.

use openraft::EntryPayload;

use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::cluster::node::Node;
use crate::cluster::node::unsafe_recovery::last_of;
use crate::cluster::protocol::node::{Batch, Request, decode};
use crate::cluster::protocol::recovery::{RecoveryRequest, SnapshotPart};
use crate::cluster::raft::catalog::Catalog;
use crate::cluster::raft::command::{ApplyError, Item, RawPartitionKey, place};
use crate::cluster::raft::snapshot::{CommandFilter, PartitionSnapshot, ShardSnapshot};
use crate::cluster::raft::wal::Wal;
use crate::cluster::raft::{Entry, ShardId};
use crate::cluster::recovery::journal::Journal;
use crate::cluster::recovery::survey::for_each_entry;
use crate::cluster::recovery::survivors::Survivor;
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedSet};
use crate::common::types::Timestamp;
use crate::log::writer::EncodedBatch;

/// Makes this node's Raft log of `shard` equal to that of `source`, unless it is at least as advanced. As in Raft, only
/// conflicting entries are removed, and the snapshot is taken only if the local log does not reach it.
pub(super) async fn copy_log(
    context: &BrokerContext,
    wal: &Wal,
    shard: ShardId,
    source: &Survivor,
    journal: &mut Journal,
) -> Result<()> {
    let own_last = last_of(context, wal, shard)?;
    let Some(last) = source.survey.replica(shard).last.filter(|last| Some(*last) > own_last) else {
        return Ok(());
    };
    let (snapshot, own_applied) = (fetch_snapshot(shard, source).await?, ShardSnapshot::read(context, shard)?.applied);
    if let Some(applied) = snapshot.applied.filter(|applied| Some(*applied) > own_applied)
        && !wal.read(shard, applied.index..applied.index + 1, 0)?.iter().any(|entry| entry.log_id == applied)
    {
        if shard == 0 {
            journal.metadata_snapshot = Some(applied.index);
            journal.write(context)?;
        }
        wal.cut(shard, applied.index)?;
        snapshot.write(context, shard)?;
        wal.purge(shard, applied)?;
    }
    let mut next = snapshot.applied.max(own_applied).map_or(0, |applied| applied.index + 1);
    while next <= last.index {
        let entries: Vec<Entry> = source.ask(RecoveryRequest::Entries { shard, from: next }).await?;
        if entries.is_empty() || !(next..).zip(&entries).all(|(index, entry)| entry.log_id.index == index) {
            return Err(source.error(&format!("the Raft log of shard {shard} has changed")));
        }
        let end = next + entries.len() as u64;
        let own = wal.read(shard, next..end, usize::MAX)?;
        let shared = own.iter().zip(&entries).take_while(|(own, theirs)| own.log_id == theirs.log_id).count();
        wal.append(shard, entries.into_iter().skip(shared))?;
        next = end;
    }
    Ok(())
}

async fn fetch_snapshot(shard: ShardId, source: &Survivor) -> Result<ShardSnapshot> {
    let mut whole = Vec::new();
    loop {
        let part: SnapshotPart = source.ask(RecoveryRequest::Snapshot { shard, position: whole.len() as u64 }).await?;
        if part.bytes.is_empty() {
            let snapshot = decode(&whole).filter(|_| crc32fast::hash(&whole) == part.crc);
            return snapshot.ok_or_else(|| source.error(&format!("the snapshot of shard {shard} has changed")));
        }
        whole.extend(part.bytes);
    }
}

/// Applies the topic changes in the metadata log to the broker's topic list, so that every partition exists before its
/// records are copied. The list is then ahead of the state machine, as after any restart.
pub(super) fn update_topics(node: &Node, journal: &Journal) -> Result<()> {
    let snapshot = ShardSnapshot::read(node.registry().context(), 0)?;
    let catalog = Catalog::open(node.registry(), &snapshot)?;
    if journal.metadata_snapshot == Some(snapshot.index()) {
        catalog.list_ahead(&snapshot)?;
    }
    let mut commands = CommandFilter::new(&snapshot.last_commands, &snapshot.client_commands);
    for_each_entry(&node.open_shards().wal, 0, &snapshot, |entry| {
        let EntryPayload::Normal(command) = entry.payload else { return Ok(()) };
        if !commands.admits(command.origin) {
            return Ok(());
        }
        let is_about_topic =
            |item: &&Item| matches!(item, Item::Create { .. } | Item::Alter { .. } | Item::Delete { .. });
        for item in command.items.iter().filter(is_about_topic) {
            if let Err(error) = item.change().and_then(|change| change.map(|it| catalog.apply(&it)).transpose()) {
                // The cluster has rejected this change too, unless the error is local.
                ApplyError::of(error)?;
            }
        }
        Ok(())
    })
}

/// Copies and fsyncs the records that the snapshot of `shard` covers and this node lacks. Returns the partitions for
/// which no survivor has them all.
pub(super) async fn copy_records(
    node: &Node,
    shard: ShardId,
    survivors: &[Survivor],
) -> Result<SortedSet<RawPartitionKey>> {
    let mut sources: Vec<&Survivor> = survivors.iter().collect();
    sources.retain(|source| source.survey.replica(shard).has_records);
    sources.compact_sort_by_key(|source| std::cmp::Reverse(source.survey.replica(shard).last));
    let (points, mut gaps) = (ShardSnapshot::read(node.registry().context(), shard)?.partitions, SortedSet::new());
    for point in points.iter().filter(|point| point.start < point.end) {
        let partition = match node.registry().partition(place(point.place)) {
            Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. } | Error::UnknownPartition { .. }) => continue,
            partition => partition?,
        };
        for source in &sources {
            copy_partition(node, &partition, point, source).await?;
        }
        let log = partition.local_log();
        log.sync_local(log.end())?;
        gaps.extend((log.end() < point.end).then_some(point.place));
    }
    Ok(gaps)
}

/// Copies a partition's records up to the end of `point`, as far as `source` has them intact.
async fn copy_partition(
    node: &Node,
    partition: &Partition,
    point: &PartitionSnapshot,
    source: &Survivor,
) -> Result<()> {
    loop {
        let from = partition.local_log().end();
        if from >= point.end {
            return Ok(());
        }
        let request = Request::Fetch { place: point.place, from, until: point.end, after: u64::MAX };
        let batches: Vec<Batch> = source.try_ask(&request).await?.unwrap_or_default();
        node.throttle(batches.iter().map(|batch| batch.bytes.len()).sum()).await;
        for Batch { base, end, max_timestamp, bytes } in batches {
            let (mut bytes, count) = (Vec::from(bytes), end.saturating_sub(base) as u32);
            partition
                .copy(base..end, EncodedBatch { bytes: &mut bytes, count, max_timestamp: Timestamp(max_timestamp) })?;
        }
        if partition.local_log().end() == from {
            return Ok(());
        }
    }
}
