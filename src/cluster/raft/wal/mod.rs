//! The write-ahead log that all shards of a node share: Raft entries, votes, truncations and purges.
//!
//! It is an ordinary partition log, so it has checksummed batches, torn-tail recovery and group commit. Each record is
//! a shard ID and a [`WalRecord`], in postcard (F-29).
//!
//! - WAL-1: a record counts only once it is fsynced. A caller that only [submits](Wal::submit) entries waits for the
//!   fsync [later](Wal::until_synced).
//! - WAL-2: the in-memory state of a shard equals the result of replaying the log from its start.
//! - WAL-3: before the log start advances, any live state before it is written again and fsynced.
//!
//! `staged` has the entries whose large batches are in the partitions' files.

mod staged;
mod sync_time;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::common::sorted::SortedMap;

pub(crate) use staged::{StagedBatch, lacks_records};

use crate::batch::BatchBuilder;
use crate::broker::topic::context::BrokerContext;
use crate::cluster::raft::command::Item;
use crate::cluster::raft::record_ages::{RecordAges, time_of_records};
use crate::cluster::raft::runtime::{blocking, simulated_sync_time};
use crate::cluster::raft::shared_bytes::encode_into;
use crate::cluster::raft::shortage::ShortageRetry;
use crate::cluster::raft::wal::staged::{SegmentReader, StagedEntries};
use crate::cluster::raft::wal::sync_time::SyncTime;
use crate::cluster::raft::{Entry, LogId, ShardId, Vote};
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::log::config::Settings;
use crate::log::staging::Location;
use crate::log::writer::{EncodedBatch, LogWriter};
use crate::log::{Cursor, Log, LogSpec};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Stopwatch};
use crate::platform::worker::Worker;
use crate::ring::Notify;
use crate::storage::control_file::Owner;
use crate::storage::quarantine::Quarantine;

/// The topic name under which the WAL appears in errors.
pub(crate) const NAME: &str = "__cluster";
/// The approximate maximum size of a batch of WAL records.
const BATCH_BYTES: usize = 1 << 20;
/// The size, in bytes, of each shard's cache of recent Raft entries. The cache serves lagging followers. It also speeds
/// up this node's restart, during which a shard is stalled while openraft reads the entries to apply.
const RECENT_BYTES: usize = 8 << 20;

/// One change to a shard's Raft log or vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum WalRecord {
    Entry(Entry),
    Vote(Vote),
    /// Truncates the entries from this index on.
    Cut(u64),
    /// Purges the shard's Raft entries up to and including the given log ID. They have all been applied.
    Purged(LogId),
    /// A Raft entry that was copied to the end of the WAL so that its old segment can be deleted. Unlike `Entry`, it
    /// does not truncate the entries with higher indexes.
    Moved(Entry),
    /// Works like `Entry`, but the items at these positions have only their batch header. The records are in the partitions.
    Staged {
        entry: Entry,
        locations: Vec<(u32, Location)>,
        /// The index up to which the staged records of earlier entries had been fsynced.
        synced: u64,
        /// The entry with its records, for the cache.
        #[serde(skip)]
        whole: Option<Entry>,
    },
    /// Notes that the entries up to this index are committed.
    Committed(u64),
}

impl WalRecord {
    /// Returns whether an election or a deletion needs this record, so that it may exceed the configured disk limits.
    fn may_exceed_limits(&self) -> bool {
        match self {
            Self::Vote(_) | Self::Cut(_) | Self::Purged(_) | Self::Committed(_) => true,
            Self::Entry(entry) => match &entry.payload {
                openraft::EntryPayload::Blank => true,
                openraft::EntryPayload::Normal(command) => command.items.iter().all(Item::may_free_space),
                openraft::EntryPayload::Membership(_) => false,
            },
            Self::Moved(_) | Self::Staged { .. } => false,
        }
    }

    /// Returns the entry that this record holds, if any.
    fn entry(&self) -> Option<&Entry> {
        match self {
            Self::Entry(entry) | Self::Moved(entry) | Self::Staged { entry, .. } => Some(entry),
            _ => None,
        }
    }
}

/// The write-ahead log that stores the Raft logs and votes of all shards of a node.
#[derive(Debug)]
pub(crate) struct Wal {
    log: Arc<Log>,
    /// The WAL's writer and the in-memory index of each shard's Raft entries. Locked during an append, but not during
    /// an fsync.
    state: Mutex<State>,
    space: ShortageRetry,
    syncer: Syncer,
    sync_time: Arc<SyncTime>,
    segments: SegmentReader,
    /// Notified when the fsync of a staged batch has ended.
    staged_synced: Arc<Notify>,
}

/// The mechanism that fsyncs newly appended Raft entries in the background, shared by all shards.
#[derive(Debug)]
enum Syncer {
    Thread(Worker<Offset>),
    /// One task per fsync, for a simulated disk, which allows no threads. `delay` is added to each fsync.
    Tasks {
        delay: Mutex<Duration>,
    },
}

#[derive(Debug)]
struct State {
    writer: LogWriter,
    batch: BatchBuilder,
    /// A reusable buffer for one encoded record.
    encoded: Vec<u8>,
    shards: SortedMap<ShardId, Shard>,
    ages: RecordAges,
    clock: Clock,
    /// The batches that are staged, but whose entries are not appended yet.
    offers: Vec<(TopicIdPartition, Location)>,
}

/// The in-memory index of one shard's Raft log, with its vote.
#[derive(Debug, Default)]
struct Shard {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// The entries that are not purged, with consecutive indexes.
    entries: VecDeque<IndexedEntry>,
    /// The total size of the newest entries, whose payloads are cached in memory. The field `recent` counts those
    /// entries.
    recent_bytes: usize,
    recent: usize,
    staged: StagedEntries,
}

#[derive(Debug)]
struct IndexedEntry {
    id: LogId,
    /// The entry's offset in the WAL.
    at: Offset,
    /// An in-memory copy of the Raft entry. `None` for an older entry, which must be read from the WAL.
    entry: Option<Entry>,
}

/// The bounds of a shard's Raft log: the last purged entry and the last entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Extent {
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

impl Wal {
    /// Opens a node's WAL, recovering from a crash if needed. New segments have a size of `segment_bytes`.
    ///
    /// # Errors
    /// As [`Log::open`]. Also [`Error::Damaged`] for records of a newer release.
    pub(crate) fn open(context: &Arc<BrokerContext>, is_new: bool, segment_bytes: u64) -> Result<Self> {
        let dir = context.dir.join("cluster").join("log");
        context.make_dir(&dir)?;
        let partition = TopicPartition { topic: TopicName::new(NAME)?, partition: 0 };
        // Its records have timestamp 0. Rolling by age would need a new segment at every start, also on a full disk.
        let config = TopicConfig { segment_bytes, segment_age: Duration::MAX, ..TopicConfig::default() };
        let (log, writer) = Log::open(LogSpec {
            fs: Arc::clone(&context.fs),
            dir,
            quarantine: Arc::new(Quarantine::new(context.dir.join("quarantine"), partition.clone())),
            partition,
            owner: Owner { topic: TopicId(0), partition: 0 },
            on_damage: crate::common::config::OnCorruption::Refuse,
            min_free: context.min_free / 2, // SPACE-3
            budget: Arc::clone(context.maintenance.budget()),
            alerts: Arc::clone(&context.alerts),
            settings: Arc::new(Settings::new(Arc::new(config)).sized_by(context.maintenance.budget().sizer())),
            clock: context.clock.clone(),
            workers: context.workers.clone(),
            is_new,
            is_replica: false,
            leader_epoch: 0,
            remote: None,
        })?;
        let ((shards, ages), batch, clock) = (read(&log)?, BatchBuilder::new(), context.clock.clone());
        let state = Mutex::new(State { writer, batch, encoded: Vec::new(), shards, ages, clock, offers: Vec::new() });
        let sync_time = Arc::new(SyncTime::default());
        let (synced, measured) = (Arc::downgrade(&log), Arc::clone(&sync_time));
        let sync = move |end| {
            let Some(log) = synced.upgrade().filter(|log| log.durable_end() < end) else { return };
            let stopwatch = Stopwatch::start();
            match log.sync_to(end) {
                Ok(()) => measured.record(Duration::from_nanos(stopwatch.elapsed_ns())),
                // An error either fails the log, which wakes the waiters, or the flush thread retries until the fsync succeeds.
                Err(_) => log.request_flush(),
            }
        };
        let syncer = match context.fs.allows_threads() {
            true => Syncer::Thread(Worker::new("headwater-wal", sync)),
            false => Syncer::Tasks { delay: Mutex::default() },
        };
        Ok(Self {
            log,
            state,
            space: ShortageRetry::default(),
            syncer,
            sync_time,
            segments: SegmentReader::new(context),
            staged_synced: Arc::new(Notify::new()),
        })
    }

    /// Returns the helper that retries the WAL's operations during a shortage.
    pub(crate) fn space(&self) -> &ShortageRetry {
        &self.space
    }

    /// Allocates the space for `bytes` bytes of entries, and returns `false` if the disk is too full. Another shard may
    /// take the space first.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        !self.state.lock().writer.reserve(bytes).is_err_and(|error| error.is_full())
    }

    /// Appends entries to a shard's log and fsyncs them.
    ///
    /// # Errors
    /// [`Error::StorageFull`], [`Error::Io`], [`Error::Fenced`]. Except after a shortage, the replica must then stop,
    /// because it is unknown which entries the log contains.
    pub(crate) fn append(&self, shard: ShardId, entries: impl IntoIterator<Item = Entry>) -> Result<()> {
        self.append_and_sync(shard, entries.into_iter().map(WalRecord::Entry))
    }

    /// Appends entries to a shard's log and starts their fsync in the background.
    pub(crate) fn submit(&self, shard: ShardId, entries: impl IntoIterator<Item = Entry>) -> Result<()> {
        let end = self.state.lock().append(entries.into_iter().map(|entry| (shard, WalRecord::Entry(entry))))?;
        self.sync_in_background(end)
    }

    /// Does [`submit`](Self::submit) for a caller that waits for the fsync at once.
    pub(crate) fn submit_awaited(&self, shard: ShardId, entries: impl IntoIterator<Item = Entry>) -> Result<()> {
        let end = self.state.lock().append(entries.into_iter().map(|entry| (shard, WalRecord::Entry(entry))))?;
        self.start_sync(end, Duration::default)
    }

    fn sync_in_background(&self, end: Offset) -> Result<()> {
        self.start_sync(end, simulated_sync_time)
    }

    /// Starts an fsync of the records before `end`. On a simulated disk, it takes `simulated_time` besides its delay.
    fn start_sync(&self, end: Offset, simulated_time: fn() -> Duration) -> Result<()> {
        match &self.syncer {
            Syncer::Thread(worker) => worker.submit(end).or_else(|end| self.log.sync_to(end)),
            Syncer::Tasks { delay } => {
                let (log, time) = (Arc::clone(&self.log), simulated_time() + *delay.lock());
                let measured = Arc::clone(&self.sync_time);
                tokio::spawn(async move {
                    tokio::time::sleep(time).await;
                    measured.record(time);
                    log.sync_to(end)
                });
                Ok(())
            }
        }
    }

    /// Returns how long an fsync usually takes at present.
    pub(crate) fn sync_time(&self) -> Duration {
        self.sync_time.usual()
    }

    /// Starts an fsync that changes nothing, so that [`sync_time`](Self::sync_time) follows the disk of an idle node.
    pub(crate) fn measure_sync(&self) -> Result<()> {
        let mut state = self.state.lock();
        let Some(vote) = state.shards.get(&0).and_then(|shard| shard.vote) else { return Ok(()) };
        let end = state.append([(0, WalRecord::Vote(vote))])?;
        drop(state);
        self.start_sync(end, Duration::default)
    }

    /// Adds a delay to the fsync of the entries and votes that are submitted from now on. Has an effect only on a simulated disk.
    pub(crate) fn delay_syncs(&self, by: Duration) {
        if let Syncer::Tasks { delay } = &self.syncer {
            *delay.lock() = by;
        }
    }

    /// Waits until the shard's existing entries up to `index` are fsynced.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the WAL has failed, so that the entries will never be fsynced.
    pub(crate) async fn until_synced(&self, shard: ShardId, index: u64) -> Result<()> {
        let unsynced = |shard: &Shard| (shard.end_of(index), shard.staged.fsyncs_until(index));
        let (end, fsyncs) = self.state.lock().shards.get(&shard).map(unsynced).unwrap_or_default();
        for fsync in fsyncs.into_iter().filter(|_| !seeded_bug!("cluster_staged_not_synced")) {
            self.staged_synced.until(|| fsync.get().cloned()).await?;
        }
        self.until_durable(end).await
    }

    /// Waits until the records before `end`, which have been submitted, are fsynced.
    ///
    /// # Errors
    /// As [`until_synced`](Self::until_synced).
    pub(crate) async fn until_durable(&self, end: Offset) -> Result<()> {
        let outcome = || if self.log.durable_end() >= end { Some(Ok(())) } else { self.failure().map(Err) };
        self.log.flush().synced().until(outcome).await
    }

    /// Returns the error that has made the WAL reject writes, if any.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.log.failure().map(|fence| fence.error(self.log.partition()))
    }

    /// Persists a shard's vote and fsyncs it.
    pub(crate) fn save_vote(&self, shard: ShardId, vote: Vote) -> Result<()> {
        self.append_and_sync(shard, [WalRecord::Vote(vote)])
    }

    /// Appends a shard's vote and starts its fsync in the background. Returns the offset after it.
    pub(crate) fn submit_vote(&self, shard: ShardId, vote: Vote) -> Result<Offset> {
        if seeded_bug!("cluster_vote_not_persisted") {
            self.state.lock().shards.entry(shard).or_default().vote = Some(vote);
            return Ok(0);
        }
        let end = self.state.lock().append([(shard, WalRecord::Vote(vote))])?;
        self.start_sync(end, Duration::default).map(|()| end)
    }

    /// Durably truncates a shard's entries from `index` on.
    pub(crate) fn cut(&self, shard: ShardId, index: u64) -> Result<()> {
        self.append_and_sync(shard, [WalRecord::Cut(index)])
    }

    /// Durably purges a shard's applied entries up to `last`.
    pub(crate) fn purge(&self, shard: ShardId, last: LogId) -> Result<()> {
        self.append_and_sync(shard, [WalRecord::Purged(last)])
    }

    /// Copies a shard's remaining entries to the end of the WAL, so that old segments can be deleted. A node that has
    /// left a shard cannot purge these entries, because it never learns whether they were committed.
    pub(crate) fn carry_forward(&self, shard: ShardId) -> Result<()> {
        let mut entries = self.read(shard, 0..u64::MAX, usize::MAX)?;
        let end = {
            let mut state = self.state.lock();
            entries.retain(|entry| state.shards[&shard].entries.iter().any(|kept| kept.id == entry.log_id));
            state.append(entries.into_iter().map(|entry| (shard, WalRecord::Moved(entry))))?
        };
        self.log.sync_to(end)
    }

    fn append_and_sync(&self, shard: ShardId, notes: impl IntoIterator<Item = WalRecord>) -> Result<()> {
        let end = self.state.lock().append(notes.into_iter().map(|note| (shard, note)))?;
        self.log.sync_to(end) // WAL-1
    }

    /// Returns the last vote saved for a shard.
    pub(crate) fn vote(&self, shard: ShardId) -> Option<Vote> {
        self.state.lock().shards.get(&shard)?.vote
    }

    /// Returns whether any shard has a saved vote.
    pub(crate) fn has_voted(&self) -> bool {
        self.state.lock().shards.values().any(|shard| shard.vote.is_some())
    }

    /// Returns the bounds of a shard's Raft log.
    pub(crate) fn extent(&self, shard: ShardId) -> Extent {
        let state = self.state.lock();
        let Some(Shard { purged, entries, .. }) = state.shards.get(&shard) else { return Extent::default() };
        Extent { purged: *purged, last: entries.back().map(|kept| kept.id).or(*purged) }
    }

    /// Returns how many of the consecutive `entries`, from the first on, a shard's log has or has purged.
    pub(crate) fn count_known(&self, shard: ShardId, entries: &[Entry]) -> usize {
        let state = self.state.lock();
        let Some(Shard { purged, entries: kept, .. }) = state.shards.get(&shard) else { return 0 };
        let is_known = |id: LogId| {
            let found = kept.binary_search_by_key(&id.index, |kept| kept.id.index);
            found.is_ok_and(|at| kept[at].id == id) || purged.is_some_and(|purged| id.index <= purged.index)
        };
        entries.iter().take_while(|entry| is_known(entry.log_id)).count()
    }

    /// Returns the index of a shard's last entry that is no longer cached in memory, or 0 if all are cached.
    pub(crate) fn last_uncached(&self, shard: ShardId) -> u64 {
        let state = self.state.lock();
        state
            .shards
            .get(&shard)
            .and_then(|shard| shard.entries.iter().nth_back(shard.recent))
            .map_or(0, |old| old.id.index)
    }

    /// Reads the existing entries of a shard in `indexes`. Stops at about `bytes_max`, but returns at least one if any
    /// exist.
    pub(crate) fn read(&self, shard: ShardId, indexes: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>> {
        loop {
            let mut entries = self.read_stored(shard, indexes.clone(), bytes_max)?;
            if !entries.iter().any(lacks_records) || blocking(|| self.add_records(shard, &mut entries))? {
                return Ok(entries);
            }
        }
    }

    /// Works like [`read`](Self::read), but staged batches may have only their header.
    fn read_stored(&self, shard: ShardId, indexes: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>> {
        let mut found = Vec::new();
        let mut missing = Vec::new();
        {
            let state = self.state.lock();
            let Some(shard) = state.shards.get(&shard) else { return Ok(found) };
            let Some(first) = shard.entries.front().map(|kept| kept.id.index) else { return Ok(found) };
            let from = indexes.start.saturating_sub(first) as usize;
            let until = indexes.end.saturating_sub(first).min(shard.entries.len() as u64) as usize;
            let mut bytes = 0;
            for kept in shard.entries.range(from.min(until)..until) {
                bytes += kept.entry.as_ref().map_or(0, weight);
                if bytes > bytes_max && !(found.is_empty() && missing.is_empty()) {
                    break;
                }
                match &kept.entry {
                    Some(entry) => found.push(entry.clone()),
                    None => missing.push(kept.at),
                }
            }
        }
        if missing.is_empty() {
            return Ok(found);
        }
        // The uncached entries all precede the cached ones.
        blocking(|| {
            let mut read = Vec::with_capacity(missing.len() + found.len());
            let mut bytes = 0;
            for at in missing {
                let entry = self.entry_at(shard, at)?;
                bytes += weight(&entry);
                if bytes > bytes_max && !read.is_empty() {
                    return Ok(read);
                }
                read.push(entry);
            }
            read.append(&mut found);
            Ok(read)
        })
    }

    fn entry_at(&self, shard: ShardId, at: Offset) -> Result<Entry> {
        let mut cursor = Cursor::mapped(Arc::clone(&self.log), at);
        if let Some(fetched) = cursor.next(self.log.end())?
            && let Some(record) = fetched.batch()?.records_from(at).next()
        {
            let record = record.map_err(|error| self.log.unreadable(&fetched, error))?;
            return match postcard::from_bytes::<(ShardId, WalRecord)>(record.value.unwrap_or_default()) {
                Ok((of, WalRecord::Entry(entry) | WalRecord::Moved(entry) | WalRecord::Staged { entry, .. }))
                    if of == shard =>
                {
                    Ok(entry)
                }
                _ => Err(self.log.malformed(&fetched, "expected an entry of the Raft log")),
            };
        }
        let (partition, first, end) = (self.log.partition().clone(), self.log.start(), self.log.end());
        Err(Error::OffsetOutOfRange { partition, offset: at, first, end })
    }

    /// Returns the shards whose unpurged Raft entries keep the WAL's oldest segment from being deleted. Returns none
    /// while the WAL has at most four segments.
    pub(crate) fn laggards(&self) -> Vec<ShardId> {
        if !self.is_long() {
            return Vec::new();
        }
        let state = self.state.lock();
        let keeps = |shard: &Shard| {
            shard.oldest().is_some_and(|oldest| !self.log.has_segment_between(self.log.start(), oldest))
        };
        state.shards.iter().filter(|(_, shard)| keeps(shard)).map(|(id, _)| *id).collect()
    }

    /// Returns whether the active segment has had records for so long that it should be [sealed](Self::seal).
    pub(crate) fn should_seal(&self, now: Timestamp) -> bool {
        let mut state = self.state.lock();
        state.ages.update(self.log.start(), now);
        state.ages.should_seal(self.log.segment_around(self.log.end()).start, now)
    }

    /// Starts a new segment, so that the active one can be deleted. Does nothing on a full disk, where an election needs
    /// the space that the active segment has left.
    ///
    /// # Errors
    /// As [`LogWriter::roll_if_old`].
    pub(crate) fn seal(&self) -> Result<()> {
        let mut state = self.state.lock();
        if !self.log.is_short_of_space() || state.writer.reserve(BATCH_BYTES).is_ok() {
            let now = state.clock.now();
            state.writer.roll_if_old(now, Some(Offset::MAX))?;
        }
        Ok(())
    }

    /// Returns the shards with entries in the sealed segments whose records have expired, each with the index of its last
    /// such entry.
    pub(crate) fn expired(&self, now: Timestamp) -> Vec<(ShardId, u64)> {
        let state = self.state.lock();
        let active = self.log.segment_around(self.log.end()).start;
        let Some(base) = state.ages.last_expired(active, now) else { return Vec::new() };
        let end = self.log.segment_around(base).end;
        let last = |shard: &Shard| shard.entries.iter().rfind(|kept| kept.at < end).map(|kept| kept.id.index);
        state.shards.iter().filter_map(|(id, shard)| Some((*id, last(shard)?))).collect()
    }

    /// Returns whether the log has more segments than the node keeps.
    pub(crate) fn is_long(&self) -> bool {
        const SEGMENTS: u64 = 4;
        self.log.size().0 > SEGMENTS
    }

    /// Returns whether [`delete_old_segments`](Self::delete_old_segments) may find something to delete. To be quick, this
    /// looks only at the first entry of each shard.
    pub(crate) fn has_garbage(&self) -> bool {
        let state = self.state.lock();
        let first = state.shards.values().filter_map(|shard| Some(shard.entries.front()?.at)).min();
        self.log.has_segment_between(self.log.start(), first.unwrap_or(self.log.end()))
    }

    /// Deletes the oldest segments that contain no live entries. This is not part of [`purge`](Self::purge), because the
    /// shard that purges commits nothing meanwhile, and deleting a large file takes tens of milliseconds.
    pub(crate) fn delete_old_segments(&self) -> Result<()> {
        let (oldest, end) = {
            let mut state = self.state.lock();
            let oldest = state.shards.values().filter_map(Shard::oldest).min();
            let oldest = oldest.unwrap_or(self.log.end());
            if !self.log.has_segment_between(self.log.start(), oldest) {
                return Ok(());
            }
            // WAL-3: votes and purge marks are small, so rewrite all of them.
            let heads: Vec<(ShardId, WalRecord)> =
                state.shards.iter().flat_map(|(id, shard)| shard.head(*id)).collect();
            (oldest, state.append(heads)?)
        };
        self.log.sync_to(end)?;
        self.log.trim_to(oldest).map(drop)
    }

    /// Stops accepting writes and records a clean shutdown.
    pub(crate) fn close(&self) -> Result<()> {
        // After a failure, the next start saves the staged batches.
        let _ = self.save_unapplied(None);
        let _state = self.state.lock();
        if let Syncer::Thread(worker) = &self.syncer {
            worker.stop();
        }
        self.log.close()
    }
}

impl State {
    /// Appends records and applies them to the in-memory index. Returns the WAL offset after the last one.
    fn append(&mut self, notes: impl IntoIterator<Item = (ShardId, WalRecord)>) -> Result<Offset> {
        let mut waiting = Vec::new();
        // A failed append may have left records in the builder.
        self.batch.clear();
        let mut end = self.writer.end();
        for (shard, note) in notes {
            let bytes = encode_into(&(shard, &note), std::mem::take(&mut self.encoded))
                .map_err(|error| Error::Codec { what: "an entry of the Raft log".into(), reason: error.to_string() })?;
            if !self.batch.is_empty() && self.batch.len() + bytes.len() > BATCH_BYTES {
                end = self.write(&mut waiting)?;
            }
            let pushed = self.batch.push(&Record::new(&bytes), Timestamp(0));
            pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
            self.encoded = bytes;
            waiting.push((shard, note));
        }
        if !waiting.is_empty() {
            end = self.write(&mut waiting)?;
        }
        Ok(end)
    }

    fn write(&mut self, waiting: &mut Vec<(ShardId, WalRecord)>) -> Result<Offset> {
        let (count, max_timestamp) = (self.batch.count(), self.batch.max_timestamp());
        let bytes = self.batch.seal();
        let mut appended = self.writer.append(EncodedBatch { bytes, count, max_timestamp });
        if appended.as_ref().is_err_and(Error::is_full) && waiting.iter().all(|(_, note)| note.may_exceed_limits()) {
            self.writer.allocate_beyond_limits();
            appended = self.writer.append(EncodedBatch { bytes, count, max_timestamp });
        }
        self.batch.clear();
        let base = appended?;
        for (at, (shard, note)) in (base..).zip(waiting.drain(..)) {
            if let (Some(entry), Some(segment)) = (note.entry(), self.writer.segment())
                && time_of_records(entry).is_some()
            {
                self.ages.note(segment, self.clock.now());
            }
            self.shards.entry(shard).or_default().apply(at, note);
        }
        Ok(base + u64::from(count))
    }
}

impl Shard {
    /// Updates this shard's in-memory Raft log index and vote with the WAL record `note`, which is stored at WAL offset
    /// `at`.
    fn apply(&mut self, at: Offset, note: WalRecord) {
        match note {
            WalRecord::Vote(vote) => self.vote = Some(vote),
            WalRecord::Entry(entry) => {
                // The entry exists already if a later one hit a full disk and the whole append was retried.
                self.cut(entry.log_id.index);
                self.staged.note_plain(&entry);
                self.push(at, entry);
            }
            WalRecord::Staged { entry, locations, synced, whole } => {
                self.cut(entry.log_id.index);
                self.staged.note_staged(&entry, locations, synced);
                self.push(at, whole.unwrap_or(entry));
            }
            WalRecord::Moved(entry) => {
                let id = entry.log_id;
                self.staged.note_plain(&entry);
                match self.entries.binary_search_by_key(&id.index, |kept| kept.id.index) {
                    Ok(known) => {
                        self.entries[known].at = at;
                        // A cached copy may lack records.
                        if let Some(cached) = &mut self.entries[known].entry {
                            self.recent_bytes = self.recent_bytes + weight(&entry) - weight(cached);
                            *cached = entry;
                        }
                    }
                    // The original copy was in a segment that has been deleted.
                    Err(gap) => self.entries.insert(gap, IndexedEntry { id, at, entry: None }),
                }
            }
            WalRecord::Committed(index) => self.staged.note_committed(index),
            WalRecord::Cut(index) => self.cut(index),
            WalRecord::Purged(last) => {
                self.purged = self.purged.max(Some(last));
                self.staged.purge(last.index);
                while self.entries.front().is_some_and(|first| first.id.index <= last.index) {
                    let first = self.entries.pop_front();
                    self.forgotten(first);
                }
            }
        }
    }

    fn push(&mut self, at: Offset, entry: Entry) {
        self.recent_bytes += weight(&entry);
        self.recent += 1;
        self.entries.push_back(IndexedEntry { id: entry.log_id, at, entry: Some(entry) });
        self.trim_cache();
    }

    /// Returns the lowest WAL offset that this shard still needs.
    fn oldest(&self) -> Option<Offset> {
        self.entries.iter().map(|kept| kept.at).min()
    }

    /// Returns the WAL offset that follows this shard's last entry with a Raft index of at most `index`, or 0 if there
    /// is no such entry.
    fn end_of(&self, index: u64) -> Offset {
        let count = self.entries.partition_point(|kept| kept.id.index <= index);
        count.checked_sub(1).map_or(0, |last| self.entries[last].at + 1)
    }

    /// Removes the entries from `index` on.
    fn cut(&mut self, index: u64) {
        self.staged.cut(index);
        while self.entries.back().is_some_and(|last| last.id.index >= index) {
            let last = self.entries.pop_back();
            self.forgotten(last);
        }
    }

    /// Drops the oldest in-memory copies of this shard's Raft entries until the rest fit in `RECENT_BYTES`. The entries
    /// remain in the WAL.
    fn trim_cache(&mut self) {
        while self.recent_bytes > RECENT_BYTES && self.recent > 1 {
            let oldest = self.entries.len() - self.recent;
            let entry = self.entries[oldest].entry.take();
            self.recent -= 1;
            self.recent_bytes -= entry.as_ref().map_or(0, weight);
        }
    }

    fn forgotten(&mut self, kept: Option<IndexedEntry>) {
        if let Some(IndexedEntry { entry: Some(entry), .. }) = kept {
            self.recent -= 1;
            self.recent_bytes -= weight(&entry);
        }
    }

    /// Returns WAL records that repeat this shard's vote and last purged log ID, so that the segments with the
    /// originals can be deleted. `id` is this shard's ID.
    fn head(&self, id: ShardId) -> impl Iterator<Item = (ShardId, WalRecord)> + use<> {
        let notes = [self.vote.map(WalRecord::Vote), self.purged.map(WalRecord::Purged), self.staged.committed_mark()];
        notes.into_iter().flatten().map(move |note| (id, note))
    }
}

/// Returns the approximate encoded size of an entry, in bytes.
pub(crate) fn weight(entry: &Entry) -> usize {
    const SMALL: usize = 128;
    match &entry.payload {
        openraft::EntryPayload::Normal(command) => command.weight() + SMALL,
        _ => SMALL,
    }
}

/// Replays the WAL and returns the in-memory index of each shard, and the ages of its records.
fn read(log: &Arc<Log>) -> Result<(SortedMap<ShardId, Shard>, RecordAges)> {
    let (mut ages, mut segment) = (RecordAges::default(), 0..0);
    let mut shards: SortedMap<ShardId, Shard> = SortedMap::new();
    let mut cursor = Cursor::new(Arc::clone(log), log.start());
    while let Some(fetched) = cursor.next(log.end())? {
        for record in fetched.batch()?.records_from(log.start()) {
            let record = record.map_err(|error| log.unreadable(&fetched, error))?;
            let (shard, note) = postcard::from_bytes::<(ShardId, WalRecord)>(record.value.unwrap_or_default())
                .map_err(|_| log.malformed(&fetched, "the Raft log has a record that this release cannot decode"))?;
            if let Some(entry) = note.entry()
                && let Some(time) = time_of_records(entry)
            {
                if !segment.contains(&record.offset) {
                    segment = log.segment_around(record.offset);
                }
                ages.note(segment.start, time);
            }
            shards.entry(shard).or_default().apply(record.offset, note);
        }
    }
    Ok((shards, ages))
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::broker::Broker;
    use crate::cluster::raft::command::{Command, Item, RequestId};

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(3, 2), index)
    }

    #[test]
    fn shard_state_survives_restart() {
        let broker = Broker::in_memory().expect("opened");
        let context = broker.registry().context();
        let wal = Wal::open(context, true, 1 << 20).expect("opened");
        wal.save_vote(1, Vote::new(3, 2)).expect("noted");
        let entry = |index| Entry { log_id: id(index), payload: EntryPayload::Blank };
        wal.append(1, (0..5).map(entry)).expect("appended");
        wal.cut(1, 3).expect("noted");
        wal.purge(1, id(0)).expect("noted");
        wal.close().expect("closed");
        drop(wal);
        let wal = Wal::open(context, false, 1 << 20).expect("opened");
        assert_eq!(wal.vote(1), Some(Vote::new(3, 2)));
        assert_eq!(wal.extent(1), Extent { purged: Some(id(0)), last: Some(id(2)) });
        assert_eq!(wal.read(1, 0..9, usize::MAX).expect("read"), [entry(1), entry(2)]);
        assert_eq!(wal.extent(0), Extent::default());
    }

    fn entry_of(index: u64, bytes: usize) -> Entry {
        let batch = vec![index as u8; bytes].into();
        let items = vec![Item::Append { place: (7, 0), expected: None, count: 1, max_timestamp: 0, batch }];
        let origin = RequestId { node: 1, incarnation: 1, number: index };
        Entry { log_id: id(index), payload: EntryPayload::Normal(Command { origin, at: 0, after: 0, items }) }
    }

    #[test]
    fn segment_that_is_sealed_after_its_last_purge_is_deleted() {
        let broker = Broker::in_memory().expect("opened");
        let wal = Wal::open(broker.registry().context(), true, 1 << 20).expect("opened");
        wal.append(1, [entry_of(0, 600 << 10)]).expect("appended");
        wal.purge(1, id(0)).and_then(|()| wal.delete_old_segments()).expect("purged");
        assert!(!wal.has_garbage());
        wal.append(1, [entry_of(1, 600 << 10)]).expect("appended");
        assert_eq!((wal.log.size().0, wal.has_garbage()), (2, true));
        wal.delete_old_segments().expect("deleted");
        assert_eq!((wal.log.size().0, wal.has_garbage()), (1, false));
    }

    #[test]
    fn entries_evicted_from_cache_are_read_from_disk() {
        let broker = Broker::in_memory().expect("opened");
        let wal = Wal::open(broker.registry().context(), true, 4 << 20).expect("opened");
        let entries: Vec<Entry> = (0..6).map(|index| entry_of(index, RECENT_BYTES / 4)).collect();
        wal.append(1, entries.iter().cloned()).expect("appended");
        assert!(wal.state.lock().shards[&1].recent < entries.len());
        assert!(wal.read(1, 0..9, usize::MAX).expect("read") == entries);
    }

    #[test]
    fn wal_records_match_documented_format() {
        // F-29.
        let noted = |note| postcard::to_allocvec(&(1 as ShardId, note)).expect("in memory");
        assert_eq!(
            noted(WalRecord::Entry(Entry { log_id: id(200), payload: EntryPayload::Blank })),
            [1, 0, 3, 2, 200, 1, 0]
        );
        assert_eq!(noted(WalRecord::Vote(Vote::new(3, 2))), [1, 1, 3, 2, 0]);
        assert_eq!(noted(WalRecord::Cut(4)), [1, 2, 4]);
        assert_eq!(noted(WalRecord::Purged(id(5))), [1, 3, 3, 2, 5]);
    }
}
