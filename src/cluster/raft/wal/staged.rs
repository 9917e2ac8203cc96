//! Raft entries whose large batches are [staged](crate::log::staging) in the partitions' segments. The WAL has only the
//! header and the place of such a batch (format rule F-73).
//!
//! - STAGED-1: such an entry counts as fsynced only once the WAL and the segments are.
//! - STAGED-2: an entry that is not applied is written again in full before its records are overwritten, or their segment
//!   is sealed. The WAL then also notes which entries are committed, because retention may delete their records.
//! - STAGED-3: at a start, every entry after the snapshot is written again in full, before recovery clears its records.
//!   If they are invalid and nothing shows that they were fsynced, the entry was never acknowledged, and the log ends there.
//! - STAGED-4: an entry whose records are gone is sent and applied as a header only if it is committed. While a replica has
//!   one that may not be, it must not lead, because no other replica may have the records.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use tokio::time::{Instant, sleep};

use crate::batch::{BatchView, HEADER_LEN};
use crate::broker::topic::context::BrokerContext;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::TopicIdPartition;

use crate::cluster::raft::applied_index::AppliedIndex;
use crate::cluster::raft::command::{Item, items_of};
use crate::cluster::raft::runtime::simulated_sync_time;
use crate::cluster::raft::shortage::ShortageRetry;
use crate::cluster::raft::wal::{Syncer, Wal, WalRecord};
use crate::cluster::raft::{Entry, ShardId};
use crate::common::error::{Error, Result};
use crate::log::staging::{Location, StagedSync, StagingOwner};
use crate::platform::fs::Fs;
use crate::storage::file_name::{FileName, partition_dir};
use crate::storage::frame::{self, HEAD_LEN};

/// The amount and the age of staged records after which a shard takes a snapshot. They limit what a start has to copy.
const SNAPSHOT_BYTES: usize = 32 << 20;
const SNAPSHOT_AGE: Duration = Duration::from_secs(5);

/// The result of a staged batch's fsync, once it has ended.
type Fsync = Arc<OnceLock<Result<()>>>;

/// A batch that has just been staged.
#[derive(Debug)]
pub(crate) struct StagedBatch {
    /// The index of the entry, and the position of the item in it.
    pub(crate) item: (u64, u32),
    pub(crate) offer: (TopicIdPartition, Location),
    pub(crate) fsync: StagedSync,
}

/// What a shard's log knows about its entries without records.
#[derive(Debug, Default)]
pub(super) struct StagedEntries {
    by_index: SortedMap<u64, StagedEntry>,
    /// The entries that have a batch header whose records are nowhere on this node.
    lost: SortedSet<u64>,
    /// The indexes up to which the WAL shows that entries are committed, and that staged records were fsynced.
    committed: u64,
    synced: u64,
    /// The shard's applied index, once it runs.
    applied: Option<Arc<AppliedIndex>>,
    /// The fsyncs that have not succeeded yet, with the indexes of their entries.
    fsyncs: Vec<(u64, Fsync)>,
}

#[derive(Debug)]
struct StagedEntry {
    /// The position of each staged item, with its partition and place.
    batches: Vec<(u32, TopicIdPartition, Location)>,
    bytes: usize,
    since: Instant,
}

fn items_mut(entry: &mut Entry) -> &mut [Item] {
    if let EntryPayload::Normal(command) = &mut entry.payload { &mut command.items } else { &mut [] }
}

/// Returns whether `entry` has a batch header without its records.
pub(crate) fn lacks_records(entry: &Entry) -> bool {
    items_of(entry).iter().any(|item| matches!(item, Item::AppendHeader { .. }))
}

impl StagedEntries {
    pub(super) fn note_plain(&mut self, entry: &Entry) {
        let index = entry.log_id.index;
        self.by_index.remove(&index);
        _ = if lacks_records(entry) { self.lost.insert(index) } else { self.lost.remove(&index) };
    }

    pub(super) fn note_staged(&mut self, entry: &Entry, locations: Vec<(u32, Location)>, synced: u64) {
        let item = |position: u32| items_of(entry).get(position as usize);
        let batches = locations.into_iter().filter_map(|(at, location)| Some((at, item(at)?.partition()?, location)));
        let batches = Vec::from_iter(batches);
        let bytes = batches.iter().filter_map(|(at, ..)| item(*at)).map(Item::batch_len).sum();
        self.by_index.insert(entry.log_id.index, StagedEntry { batches, bytes, since: Instant::now() });
        self.synced = self.synced.max(synced);
    }

    pub(super) fn note_committed(&mut self, index: u64) {
        self.committed = self.committed.max(index);
    }

    pub(super) fn committed_mark(&self) -> Option<WalRecord> {
        (self.committed > 0).then_some(WalRecord::Committed(self.committed))
    }

    pub(super) fn cut(&mut self, index: u64) {
        self.remove(index..=u64::MAX);
        self.fsyncs.retain(|(of, _)| *of < index);
        self.synced = self.synced.min(index.saturating_sub(1));
    }

    pub(super) fn purge(&mut self, last: u64) {
        self.remove(0..=last);
    }

    fn remove(&mut self, indexes: RangeInclusive<u64>) {
        self.by_index.extract_if(indexes.clone(), |_, _| true).for_each(drop);
        while let Some(&index) = self.lost.range(indexes.clone()).next_back() {
            self.lost.remove(&index);
        }
    }

    /// Returns the fsyncs that the entries up to `index` still need (STAGED-1).
    pub(super) fn fsyncs_until(&self, index: u64) -> Vec<Fsync> {
        let needed = self.fsyncs.iter().filter(|(of, fsync)| *of <= index && fsync.get().is_none_or(Result::is_err));
        needed.map(|(_, fsync)| Arc::clone(fsync)).collect()
    }

    fn applied(&self) -> u64 {
        self.applied.as_ref().map_or(0, |applied| applied.index())
    }

    fn known_committed(&self) -> u64 {
        self.committed.max(self.applied())
    }
}

/// Reads staged records from the segment files, whether or not their partitions are open.
#[derive(Debug)]
pub(super) struct SegmentReader {
    fs: Arc<dyn Fs>,
    topics_dir: PathBuf,
    context: Weak<BrokerContext>,
}

impl SegmentReader {
    pub(super) fn new(context: &Arc<BrokerContext>) -> Self {
        Self { fs: Arc::clone(&context.fs), topics_dir: context.topics_dir(), context: Arc::downgrade(context) }
    }

    /// Gives the staged batches of `entry` their records, as far as those are intact. If the entry may not be committed,
    /// a batch for a deleted topic becomes an item without effect.
    ///
    /// # Errors
    /// An I/O error that says nothing about the records, such as a lack of file descriptors or permissions.
    fn add_records(
        &self,
        entry: &mut Entry,
        batches: &[(u32, TopicIdPartition, Location)],
        is_committed: bool,
    ) -> Result<()> {
        for (position, (topic, partition), location) in batches {
            let Some(item) = items_mut(entry).get_mut(*position as usize) else { continue };
            let Item::AppendHeader { place, expected, count, max_timestamp, ref header } = *item else { continue };
            let path = FileName::Segment(location.segment).path(&partition_dir(&self.topics_dir, *topic, *partition));
            let mut batch = header.to_vec();
            batch.resize(item.batch_len(), 0);
            let read = self.fs.open_read(&path).and_then(|file| {
                let mut done = HEADER_LEN;
                while done < batch.len() {
                    match file.read_at(&mut batch[done..], location.position + HEAD_LEN + done as u64)? {
                        0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                        len => done += len,
                    }
                }
                Ok(())
            });
            match read {
                Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => {
                    return Err(Error::io("read", &path, error));
                }
                Ok(()) if BatchView::parse(&batch).is_ok_and(|view| view.verify().is_ok()) => {
                    *item = Item::Append { place, expected, count, max_timestamp, batch: batch.into() };
                }
                _ if !is_committed && self.context.upgrade().is_some_and(|it| it.meta.name_of(*topic).is_none()) => {
                    *item = Item::Elsewhere
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl Wal {
    /// Tells the log how far `shard` has applied its entries.
    pub(crate) fn track_applied(&self, shard: ShardId, applied: &Arc<AppliedIndex>) {
        self.state.lock().shards.entry(shard).or_default().staged.applied = Some(Arc::clone(applied));
    }

    /// Returns the size of the frames that the entries of `shard` after the index `after` append to a partition, or `None`
    /// if some of those entries are not cached.
    pub(crate) fn frame_bytes_after(&self, shard: ShardId, after: u64, partition: TopicIdPartition) -> Option<u64> {
        let state = self.state.lock();
        let later = state.shards.get(&shard)?.entries.iter().rev().take_while(|kept| kept.id.index > after);
        later.map(|kept| Some(Self::frame_bytes(items_of(kept.entry.as_ref()?), partition))).sum()
    }

    /// Returns the size of the frames that `items` append to a partition, if none of them is rejected.
    pub(crate) fn frame_bytes(items: &[Item], partition: TopicIdPartition) -> u64 {
        let lens = items.iter().flat_map(|item| {
            let parts = if let Item::Atomic { batches, .. } = item { &batches[..] } else { &[] };
            let parts = parts.iter().filter(|part| part.place == partition).map(|part| part.batch.len());
            parts.chain((item.partition() == Some(partition)).then(|| item.batch_len()))
        });
        lens.filter(|len| *len > 0).map(|len| frame::end_of(0, len as u64)).sum()
    }

    /// Works like [`submit`](Self::submit), but refers to the `staged` batches that are still in place, and starts their
    /// fsyncs too. After an error, the batches no longer count as staged.
    pub(crate) fn submit_staged(&self, shard: ShardId, entries: &[Entry], mut staged: Vec<StagedBatch>) -> Result<()> {
        let mut state = self.state.lock();
        // An offer is gone if its records have been overwritten. A later batch may then have the same place.
        staged.reverse();
        staged.retain(|batch| state.offers.extract_if(.., |offer| *offer == batch.offer).next().is_some());
        let known = &mut state.shards.entry(shard).or_default().staged;
        known.fsyncs.retain(|(_, fsync)| fsync.get().is_none_or(Result::is_err));
        let unsynced = known.fsyncs.iter().map(|(index, _)| *index).chain(entries.first().map(|it| it.log_id.index));
        let synced = unsynced.min().unwrap_or(0).saturating_sub(1);
        let record = |whole: &Entry| {
            let (mut entry, mut locations) = (whole.clone(), Vec::new());
            for StagedBatch { item: (_, position), offer, .. } in
                staged.iter().filter(|it| it.item.0 == whole.log_id.index)
            {
                let item = &mut items_mut(&mut entry)[*position as usize];
                if let Item::Append { place, expected, count, max_timestamp, ref batch } = *item {
                    let header = Bytes::copy_from_slice(&batch[..HEADER_LEN]);
                    *item = Item::AppendHeader { place, expected, count, max_timestamp, header };
                    locations.push((*position, offer.1));
                }
            }
            match locations.is_empty() {
                true => WalRecord::Entry(entry),
                false => WalRecord::Staged { entry, locations, synced, whole: Some(whole.clone()) },
            }
        };
        // STAGED-4: a leader sends a header only for a committed entry.
        let mark = entries.iter().rfind(|entry| lacks_records(entry)).map(|it| WalRecord::Committed(it.log_id.index));
        let end = state.append(entries.iter().map(record).chain(mark).map(|record| (shard, record)))?;
        for StagedBatch { item: (index, _), fsync, .. } in staged {
            state.shards.entry(shard).or_default().staged.fsyncs.push((index, self.start_fsync(fsync)));
        }
        drop(state);
        self.sync_in_background(end)
    }

    fn start_fsync(&self, fsync: StagedSync) -> Fsync {
        let (result, notify) = (Fsync::default(), Arc::clone(&self.staged_synced));
        let delay =
            if let Syncer::Tasks { delay } = &self.syncer { Some(simulated_sync_time() + *delay.lock()) } else { None };
        let theirs = Arc::clone(&result);
        tokio::spawn(async move {
            if let Some(delay) = delay {
                sleep(delay).await;
            }
            let _ = theirs.set(ShortageRetry::default().retry(|| fsync.run()).await);
            notify.notify_all();
        });
        result
    }

    /// Adds the staged records to `entries`. Returns `false` if one of them has been written again since it was read.
    pub(super) fn add_records(&self, shard: ShardId, entries: &mut [Entry]) -> Result<bool> {
        for entry in entries.iter_mut().filter(|entry| lacks_records(entry)) {
            let index = entry.log_id.index;
            let look = || {
                let state = self.state.lock();
                let known = &state.shards[&shard].staged;
                let batches = known.by_index.get(&index).map(|staged| staged.batches.clone());
                (batches, known.lost.contains(&index), index <= known.known_committed())
            };
            let (batches, _, is_committed) = look();
            self.segments.add_records(entry, &batches.unwrap_or_default(), is_committed)?;
            if lacks_records(entry) && matches!(look(), (None, false, _)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes the entries again in full that are not applied and have staged batches in `partition`, or in any partition if
    /// it is `None`, and fsyncs them (STAGED-2).
    pub(super) fn save_unapplied(&self, partition: Option<TopicIdPartition>) -> Result<()> {
        let mut state = self.state.lock();
        state.offers.retain(|(of, _)| partition.is_some_and(|partition| partition != *of));
        let mut records = Vec::new();
        for (id, shard) in &state.shards {
            let (known, applied) = (&shard.staged, shard.staged.applied());
            let is_affected =
                |staged: &StagedEntry| staged.batches.iter().any(|(_, of, _)| partition.is_none_or(|it| it == *of));
            let later = known.by_index.range(known.committed.min(applied) + 1..);
            let affected = Vec::from_iter(later.filter(|(_, staged)| known.applied.is_some() && is_affected(staged)));
            if affected.first().is_some_and(|(index, _)| **index <= applied) {
                records.push((*id, WalRecord::Committed(applied)));
            }
            for (index, staged) in affected.into_iter().filter(|(index, _)| **index > applied) {
                let kept = &shard.entries[shard.entries.partition_point(|kept| kept.id.index < *index)];
                let mut entry = kept.entry.clone().map_or_else(|| self.entry_at(*id, kept.at), Ok)?;
                self.segments.add_records(&mut entry, &staged.batches, *index <= known.committed)?;
                records.push((*id, WalRecord::Moved(entry)));
            }
        }
        // An earlier call may have appended its records, and then failed to fsync them.
        let end = state.append(records)?;
        drop(state);
        self.log.sync_to(end)
    }

    /// Writes the entries of `shard` after the index `snapshot` again in full, and cuts the log at one whose records never
    /// reached the disk (STAGED-3). Call this before any partition is opened.
    pub(crate) fn recover_staged(&self, shard: ShardId, snapshot: u64) -> Result<()> {
        let (indexes, durable) = {
            let state = self.state.lock();
            let Some(known) = state.shards.get(&shard).map(|shard| &shard.staged) else { return Ok(()) };
            (
                Vec::from_iter(known.by_index.range(snapshot + 1..).map(|(index, _)| *index)),
                known.synced.max(known.committed),
            )
        };
        let mut end = 0;
        for index in indexes {
            let Some(entry) = self.read(shard, index..index + 1, 0)?.pop() else { continue };
            let is_torn = index > durable && lacks_records(&entry);
            end = self
                .state
                .lock()
                .append([(shard, if is_torn { WalRecord::Cut(index) } else { WalRecord::Moved(entry) })])?;
            if is_torn {
                break;
            }
        }
        self.log.sync_to(end)
    }

    /// Returns the index up to which this node knows that the entries of `shard` are committed.
    pub(crate) fn known_committed(&self, shard: ShardId) -> u64 {
        self.state.lock().shards.get(&shard).map_or(0, |shard| shard.staged.known_committed())
    }

    /// Returns whether `shard` has an entry whose records are gone, and which may not be committed (STAGED-4).
    pub(crate) fn has_lost_records(&self, shard: ShardId) -> bool {
        let state = self.state.lock();
        state
            .shards
            .get(&shard)
            .is_some_and(|it| it.staged.lost.last().is_some_and(|last| *last > it.staged.known_committed()))
    }

    /// Returns whether the applied entries of `shard` after the index `snapshot` have enough staged records for another
    /// snapshot. The size of the WAL does not show that.
    pub(crate) fn wants_snapshot(&self, shard: ShardId, snapshot: u64) -> bool {
        let state = self.state.lock();
        let Some(known) = state.shards.get(&shard).map(|shard| &shard.staged) else { return false };
        let later = || known.by_index.range(snapshot + 1..).take_while(|(index, _)| **index <= known.applied());
        later().next().is_some_and(|(_, oldest)| oldest.since.elapsed() >= SNAPSHOT_AGE)
            || later().map(|(_, staged)| staged.bytes).sum::<usize>() >= SNAPSHOT_BYTES
    }
}

impl StagingOwner for Wal {
    fn staged(&self, partition: TopicIdPartition, location: Location) {
        self.state.lock().offers.push((partition, location));
    }

    fn release(&self, partition: TopicIdPartition) -> Result<()> {
        self.save_unapplied(Some(partition))
    }
}
