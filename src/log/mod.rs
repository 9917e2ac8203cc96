//! A partition's log: a sequence of segments with one writer, any number of readers, and group commit.
//!
//! ```text
//! log_start ≤ recovery point ≤ flushed offset ≤ durable offset ≤ high watermark ≤ log end
//! base offset of segment n+1 = end offset of segment n, even if compaction has removed the last records
//! ```
//! The log deals only with offsets and batches. Producers and consumers belong to higher layers.
//!
//! Only flushed records are deleted, and the new log start is persisted before their files are removed.
//!
//! # Design decisions
//!
//! - **Appends use flat combining, not a lock-free claim in the file.** A `fetch_add` is slower under contention, and
//!   leaves holes that recovery and readers would have to handle.
//! - **The disk budget rejects sends** instead of deleting records that retention would keep.
//! - **Opening a log does not depend on its size.** Segments are opened when they are read, and recovery scans only
//!   what follows the recovery point.
//!
//! # Background work
//!
//! - Segments are preallocated for a fast stream or a quickly filled segment, so that a roll neither waits nor fails.
//! - Records that no caller waits for are fsynced after `flush.ms`, after `flush.messages` or after 32 MiB.
//! - A batch that holds back the high watermark is fsynced within five seconds, even if its sender has gone.
//! - Their write-back starts after each MiB or folio. Otherwise those 32 MiB would hold up the fsyncs of all other logs.
//! - The control file is fsynced one second after the recovery point has moved.
//! - The segments behind a file of the shared log are fsynced when that file is full, has 2 MiB per partition, or is
//!   30 seconds old.

pub(crate) mod config;
pub(crate) mod disk_budget;
pub(crate) mod failure;
pub(crate) mod repair_queue;
pub(crate) mod holds;
pub(crate) mod append_times;
pub(crate) mod segments;
pub(crate) mod sync_retry;
pub(crate) mod group_commit;
mod waiting_tasks;
mod high_watermark;
pub(crate) mod flush;
pub(crate) mod shared_log;
pub(crate) mod sync_many;
mod sync_threads;
pub(crate) mod until_durable;
mod write_pattern;
mod append_window;
pub(crate) mod staging;
pub(crate) mod writer;
pub(crate) mod epoch_history;
pub(crate) mod prefetch_budget;
pub(crate) mod proxy;
pub(crate) mod following;
pub(crate) mod read_ahead;
pub(crate) mod batch_cursor;
pub(crate) mod cursor;
mod time_search;
mod epochs;
pub(crate) mod skipped;
pub(crate) mod retention;
pub(crate) mod progress;
pub(crate) mod compaction;
pub(crate) mod replacement;
#[cfg(feature = "network")]
pub(crate) mod repair;
pub(crate) mod isolation;

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

use crate::alert::{Alert, Alerts};
use crate::batch::BatchError;
use crate::common::config::{Acks, OnCorruption, Start, Visibility};
use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{LeaderEpoch, Offset, PartitionId, Timestamp, TopicId, TopicPartition};
use crate::log::compaction::Compactor;
use crate::log::config::Settings;
use crate::log::disk_budget::Budget;
use crate::log::failure::{LogFailure, write_refusal};
use crate::log::flush::{Flush, FlushReason, InitialState};
use crate::log::holds::Holds;
use crate::log::proxy::ProxyLog;
use crate::log::read_ahead::ReadAheadJob;
use crate::log::repair_queue::{RepairCandidate, RepairQueue, RepairStatus};
use crate::log::segments::Segments;
use crate::log::shared_log::SharedLog;
use crate::log::sync_threads::SyncThreads;
use crate::log::writer::LogWriter;
use crate::platform::blocking::Threads;
use crate::platform::fs::Fs;
use crate::platform::fs::cache::{FileCache, Pools};
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering, yield_now};
use crate::platform::time::{Clock, ClockObserver, Deadline};
use crate::platform::worker::Worker;
use crate::ring::{Notify, Waiting};
use crate::storage::activity::writer::{ActivityWriter, AppendSignal};
use crate::storage::control_file::Owner;
use crate::storage::losses::Losses;
use crate::storage::quarantine::Quarantine;
use crate::storage::recovery::{self, RecoveryContext, RecoveryReport, ShutdownKind};
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::file::SegmentFile;
use crate::storage::segment::writer::SegmentWriter;

pub(crate) use cursor::{Cursor, Fetched};

/// The delay before the flush thread retries an fsync that failed for lack of disk space or file descriptors.
const SYNC_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a held batch is fsynced in the background. Its sender normally does that at once, but a cancelled or
/// failed request may end between the append and the fsync. The default `flush.ms` needs no second timer for this.
const HOLD_TIME_MAX: Duration = Duration::from_secs(5);

/// The configuration of a log, and the shared services that it uses.
#[derive(Clone, Debug)]
pub(crate) struct LogSpec {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    /// The directory that receives copies of corrupt files and truncated tails.
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) partition: TopicPartition,
    pub(crate) owner: Owner,
    pub(crate) on_damage: OnCorruption,
    /// The number of bytes that must remain free on the file system.
    pub(crate) min_free: u64,
    /// The disk budget that all logs of the broker share.
    pub(crate) budget: Arc<Budget>,
    /// The channel for alerts about this log, such as a failed fsync or corruption.
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) clock: Clock,
    pub(crate) workers: Workers,
    /// Whether the topic is being created, so that the directory is expected to be empty.
    pub(crate) is_new: bool,
    /// Whether the log is replicated. Every record in a replicated log is already persisted on a quorum of nodes.
    pub(crate) is_replica: bool,
    /// The leader epoch that is written into new batches. A replica keeps the epoch that a batch has instead.
    pub(crate) leader_epoch: LeaderEpoch,
    /// The proxy to read through if the partition is stored only on other nodes. The directory then holds no records.
    pub(crate) remote: Option<Arc<ProxyLog>>,
}

/// The background threads that all logs of a broker share. Each thread starts with its first job.
#[derive(Clone, Debug)]
pub(crate) struct Workers {
    /// The thread that preallocates segment files and prefaults their pages.
    pub(crate) prepare: Arc<Worker<Weak<Log>>>,
    /// The thread that maps and unmaps pages for consumers that replay a backlog.
    read_ahead: Arc<Worker<ReadAheadJob>>,
    /// The thread that runs the fsyncs that no caller waits for.
    pub(crate) flush: Arc<Worker<(Weak<Log>, FlushReason)>>,
    /// The thread that starts the write-back of streams.
    write_back: Arc<Worker<WriteBackJob>>,
    /// The threads that run the fsyncs that are needed at once.
    sync: Arc<SyncThreads>,
    /// The shared write-ahead log, from which logs are recovered.
    pub(crate) wal: Option<Arc<SharedLog>>,
    /// Whether an fsync of these logs is what acknowledges a record, so that it may use the shared write-ahead log. On a cluster
    /// node the Raft log has that job, and in memory an fsync saves nothing.
    acks_by_fsync: bool,
    /// The thread that fsyncs control files. It is separate from the flush thread, so that a long fsync of a segment
    /// does not delay it.
    pub(crate) checkpoint: Arc<Worker<Weak<Log>>>,
    /// The segments that a cluster node's repair task has to check.
    pub(crate) repair_queue: Arc<RepairQueue>,
    /// The batches that retention and compaction must keep for now.
    pub(crate) holds: Arc<Holds>,
    /// The limits on open files and memory maps, for a file system that does not share those of the process.
    pools: Arc<Pools>,
    /// The file through which followers in other processes learn of changes, if the broker has one.
    pub(crate) activity: Option<Arc<ActivityWriter>>,
    /// Where blocking work runs, unless the file system forbids threads. It is inline if no call of the broker ever blocks.
    pub(crate) threads: Threads,
}

/// A segment, and a range of it that the writer has finished.
type WriteBackJob = (Weak<SegmentFile>, Range<u64>);

impl Workers {
    /// Creates the workers without starting any thread.
    pub(crate) fn new() -> Self {
        let prepare = |log: Weak<Log>| log.upgrade().iter().for_each(Log::prepare_segments);
        let flush =
            |(log, why): (Weak<Log>, FlushReason)| log.upgrade().iter().for_each(|log| log.flush_in_background(why));
        let checkpoint = |log: Weak<Log>| log.upgrade().iter().for_each(|log| log.flush.sync_checkpoint(Duration::MAX));
        let write_back = |(segment, range): WriteBackJob| {
            if let Some(segment) = segment.upgrade() {
                segment.start_write_back(range);
            }
        };
        Self {
            write_back: Arc::new(Worker::new("headwater-write", write_back)),
            checkpoint: Arc::new(Worker::new("headwater-checkpoint", checkpoint)),
            prepare: Arc::new(Worker::new("headwater-prepare", prepare)),
            read_ahead: Arc::new(Worker::new("headwater-read", ReadAheadJob::run)),
            flush: Arc::new(Worker::new("headwater-flush", flush)),
            sync: Arc::new(SyncThreads::new()),
            wal: None,
            acks_by_fsync: false,
            repair_queue: Arc::new(RepairQueue::new()),
            holds: Arc::default(),
            pools: Pools::new(),
            activity: None,
            threads: Threads::ALLOWED,
        }
    }

    /// Creates the workers of a broker, which has a shared write-ahead log.
    pub(crate) fn with_wal(
        wal: Arc<SharedLog>,
        acks_by_fsync: bool,
        activity: Option<Arc<ActivityWriter>>,
        threads: Threads,
    ) -> Self {
        Self { wal: Some(wal), acks_by_fsync, activity, threads, ..Self::new() }
    }

    /// Tells followers to check their topics and files, after a change other than an append or a roll.
    pub(crate) fn announce_to_followers(&self) {
        if let Some(activity) = &self.activity {
            activity.announce();
        }
    }

    /// Tells followers that the broker has stopped. Call this before the data directory is unlocked.
    pub(crate) fn close_activity(&self) {
        if let Some(activity) = &self.activity {
            activity.close();
        }
    }

    /// Lets the threads exit after the jobs that are due.
    pub(crate) fn stop(&self) {
        self.prepare.stop();
        self.write_back.stop();
        self.read_ahead.stop();
        self.checkpoint.stop();
        self.sync.stop();
        self.flush.stop();
    }

    fn wal_for_commits(&self) -> Option<&SharedLog> {
        self.wal.as_deref().filter(|_| self.acks_by_fsync)
    }
}

/// The state of one partition's log that its writer, readers and fsync waiters share.
#[derive(Debug)]
pub(crate) struct Log {
    this: Weak<Log>,
    spec: LogSpec,
    segments: Segments,
    /// The log end offset: the offset after the last appended record.
    end: AtomicU64,
    /// The value that `end` has or is about to get.
    coming_end: AtomicU64,
    /// Notified between the stores of `coming_end` and `end`, under the append lock. It is only for silent markers.
    publishing: Arc<Notify>,
    /// Whether the last append has left its frame open. It is only a hint for producers.
    is_growing: AtomicBool,
    /// Whether the latest batch was small enough to gain from the shared log.
    has_small_batches: AtomicBool,
    /// Whether the writer is allocating space for an output of a committed atomic batch, beyond the disk budget.
    is_overdrawing: AtomicBool,
    /// The signal of appends to followers, or `None` if the broker has no `activity` file.
    signal: Option<AppendSignal>,
    flush: Flush,
    compactor: Compactor,
    report: RecoveryReport,
    /// The offsets that recovery has skipped at the end of the log, at this or an earlier open.
    losses: Losses,
    /// Whether the `losses` file lacks one of these ranges, because the disk was full.
    has_unrecorded_loss: AtomicBool,
    /// The end offsets of the corrupt ranges for which an alert was raised. No other lock is taken while this one is
    /// held.
    alerted: Mutex<SortedSet<Offset>>,
    /// The listener that is called before retention or compaction deletes records.
    truncation_listener: OnceLock<Weak<dyn TruncationListener>>,
    /// The log that replaces this one for readers, after the partition has moved to or from this node.
    successor: OnceLock<Arc<Log>>,
    /// The proxy through which the partition was read before it moved to this node.
    predecessor: OnceLock<Arc<ProxyLog>>,
}

/// A holder of state that is derived from the log, and that must be persisted before records are deleted.
pub(crate) trait TruncationListener: Send + Sync + fmt::Debug {
    /// Persists the state derived from the records before `end`, which are about to be deleted.
    ///
    /// # Errors
    /// Fails if the state cannot be persisted. The records are then kept.
    fn before_truncation(&self, end: Offset) -> Result<()>;
}

impl Log {
    /// Opens or creates the log in `spec.dir`, runs crash recovery, and returns the log with its only writer.
    ///
    /// # Errors
    /// [`Error::Damaged`] for corruption that the policy does not skip, [`Error::UnsupportedVersion`], or
    /// [`Error::Io`].
    pub(crate) fn open(spec: LogSpec) -> Result<(Arc<Self>, LogWriter)> {
        let wal = spec.workers.wal.as_ref().map(|wal| wal.inherited((spec.owner.topic, spec.owner.partition)));
        let site = RecoveryContext {
            fs: &*spec.fs,
            dir: &spec.dir,
            owner: spec.owner,
            partition: &spec.partition,
            on_damage: spec.on_damage,
            quarantine: &spec.quarantine,
            min_free: spec.min_free,
            is_new: spec.is_new,
            wal: &wal.unwrap_or_default(),
        };
        // The caller may be a background pass or a Kafka client, which cannot show the error to the operator.
        let recovered = recovery::recover(site).inspect_err(|error| {
            if let (Error::Damaged(damage), false) = (error, spec.is_replica) {
                spec.alerts.raise_once(Alert::CorruptionFound { damage: Arc::clone(damage) });
            }
        })?;
        alert(&spec, &recovered.report, recovered.is_tail_unsynced);
        let frozen = recovered.tail.as_ref().filter(|tail| tail.is_frozen).map(|tail| tail.header.base_offset);
        let cache = FileCache::new(&spec.fs, &spec.workers.pools);
        let checkpoint = recovered.checkpoint.cached(&cache, &spec.dir);
        let tail = recovered.tail.map(|tail| SegmentWriter::resume(cache, &spec.dir, tail));
        let found = match recovered.report.ended {
            _ if recovered.is_marked_open => InitialState::Open,
            ShutdownKind::Closed => InitialState::Clean,
            _ => InitialState::Unknown,
        };
        let log = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            segments: Segments::new(recovered.log_start, &recovered.bases),
            end: AtomicU64::new(recovered.end_offset),
            coming_end: AtomicU64::new(recovered.end_offset),
            publishing: Arc::new(Notify::asymmetric()),
            is_growing: AtomicBool::new(false),
            has_small_batches: AtomicBool::new(false),
            is_overdrawing: AtomicBool::new(false),
            signal: spec.workers.activity.as_ref().map(|file| AppendSignal::new(file, &spec.partition, &spec.clock)),
            flush: Flush::new(checkpoint, recovered.durable, found),
            compactor: Compactor::default(),
            alerted: Mutex::new(
                recovered.report.skipped.iter().chain(&recovered.report.corrupt).map(|d| d.to).collect(),
            ),
            report: recovered.report,
            losses: recovered.losses,
            has_unrecorded_loss: AtomicBool::new(recovered.has_unrecorded_loss),
            truncation_listener: OnceLock::new(),
            successor: OnceLock::new(),
            predecessor: OnceLock::new(),
            spec,
        });
        if let Some(base) = frozen {
            log.flush.note_frozen(base);
        }
        if !log.spec.fs.allows_threads() {
            log.spec.clock.watch(Arc::<Self>::downgrade(&log));
        }
        log.register_unsynced(recovered.durable.segment, tail.as_ref())?;
        if !matches!(log.report.ended, ShutdownKind::New | ShutdownKind::Closed) {
            event!(target: "headwater::log",
                WARN,
                "recovered a partition after an unclean shutdown",
                partition = log.partition(),
                ended = format!("{:?}", log.report.ended),
                end = log.end(),
            );
            log.spec.workers.announce_to_followers();
        }
        // If the recovery point is at the end of a written frame and nothing follows, the process had synced everything.
        let is_synced = recovered.durable == recovered.end
            && if tail.is_some() { recovered.end.position > FIRST_FRAME } else { log.flush.last_segment().is_none() };
        let is_unsettled = log.report.ended == ShutdownKind::ProcessDied && !is_synced;
        if is_unsettled {
            log.flush.settle_first();
        }
        let writer = LogWriter::new(Arc::clone(&log), tail, &recovered.preallocated);
        if is_unsettled || log.flush.flushed() < log.end() {
            log.sync_recovered()?;
        }
        if let Some(wal) = &log.spec.workers.wal {
            wal.adopt(&log);
        }
        Ok((log, writer))
    }

    /// Fsyncs the records that a crashed process has left in the page cache. Their acks are unknown, so the open waits for that
    /// before a consumer can see them. If a full disk prevents it, they are visible all the same: nearly all of them were
    /// acknowledged, and a reader would take their absence for the end of the log.
    fn sync_recovered(self: &Arc<Self>) -> Result<()> {
        if !self.spec.fs.allows_threads() {
            return self.flush.catch_up(self).or_else(|error| if error.is_full() { Ok(()) } else { Err(error) });
        }
        if self.flush.durable() < self.end() && self.holds_for(Acks::Synced) {
            blocking(|| self.flush_in_background(FlushReason::Requested));
        } else {
            // If the thread cannot be started, the first producer that waits for an fsync runs it.
            let _ = self.spec.workers.flush.submit((Arc::downgrade(self), FlushReason::Requested));
        }
        Ok(())
    }

    /// Adds the segments that a crashed process may have left only in the page cache to the next fsync: those from base
    /// offset `durable_base` on, and the active segment `tail`.
    ///
    /// This is needed even if all records are on disk. The frame that seals a segment may not be on disk, and without
    /// that frame, recovery after a power loss would truncate the following segments.
    fn register_unsynced(&self, durable_base: Offset, tail: Option<&SegmentWriter>) -> Result<()> {
        let tail_base = tail.map(|tail| tail.segment().base_offset());
        for base in self.segments.bases() {
            if Some(base) == tail_base || base < durable_base {
                continue;
            }
            match self.segments.open_unsynced(self, base) {
                // Recovery has already reported this corruption, and the policy is to skip it.
                Err(Error::Damaged(_)) if self.skips_corruption() => {}
                opened => self.flush.begin_segment(Arc::clone(opened?.file())),
            }
        }
        if let Some(tail) = tail {
            self.segments.keep(tail.segment());
            let bytes = self.spec.fs.allocated(tail.segment().path()).unwrap_or(0);
            self.segments.record_active_bytes(bytes);
            self.flush.begin_segment(Arc::clone(tail.segment()));
        }
        Ok(())
    }

    /// Registers the listener that is called before records are deleted. Only the first registration has an effect.
    pub(crate) fn set_truncation_listener(&self, summary: Weak<dyn TruncationListener>) {
        let _ = self.truncation_listener.set(summary);
    }

    /// Notifies the [`TruncationListener`] that retention or compaction is about to delete records before `end`. The
    /// call may wait for an fsync and for the append lock, so the caller must hold no lock that either of them needs.
    ///
    /// # Errors
    /// Returns the error of [`TruncationListener::before_truncation`].
    pub(crate) fn before_truncation(&self, end: Offset) -> Result<()> {
        self.truncation_listener.get().and_then(Weak::upgrade).map_or(Ok(()), |summary| summary.before_truncation(end))
    }

    /// Returns the report of the recovery that ran when the log was opened.
    pub(crate) fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// Returns the topic name and partition number of this log.
    pub(crate) fn partition(&self) -> &TopicPartition {
        &self.spec.partition
    }

    /// Returns the topic ID and partition number of this log.
    pub(crate) fn partition_key(&self) -> (TopicId, PartitionId) {
        (self.spec.owner.topic, self.spec.owner.partition)
    }

    /// Returns whether `to` is in a later segment than `from`.
    pub(crate) fn has_segment_between(&self, from: Offset, to: Offset) -> bool {
        self.segments.base_of(to) > self.segments.base_of(from)
    }

    /// Returns the directory that holds the log's files.
    pub(crate) fn dir(&self) -> &Path {
        &self.spec.dir
    }

    /// Returns the cache that bounds the descriptors and maps of this log and others.
    fn file_cache(&self) -> FileCache {
        FileCache::new(&self.spec.fs, &self.spec.workers.pools)
    }

    /// Returns the number of bytes that the disk and the disk budget still allow the broker to use.
    fn space_left(&self) -> u64 {
        self.space_on_disk().min(self.spec.budget.left())
    }

    /// Returns the free bytes of the disk beyond those that must stay free.
    fn space_on_disk(&self) -> u64 {
        let LogSpec { fs, dir, min_free, .. } = &self.spec;
        fs.free_space(dir).unwrap_or(0).saturating_sub(*min_free)
    }

    /// Returns the topic's current configuration.
    pub(crate) fn settings(&self) -> &Settings {
        &self.spec.settings
    }

    /// Returns the proxy that reads this log over the network, if the partition is stored only on other nodes.
    pub(crate) fn remote(&self) -> Option<&Arc<ProxyLog>> {
        self.spec.remote.as_ref()
    }

    /// Returns the log start offset.
    pub(crate) fn start(&self) -> Offset {
        self.remote().map_or_else(|| self.segments.log_start(), |remote| remote.start())
    }

    /// Returns the base offset of the segment that covers `offset`.
    #[cfg(feature = "queues")]
    pub(crate) fn segment_of(&self, offset: Offset) -> Option<Offset> {
        self.segments.base_of(offset)
    }

    /// Returns the log end offset: the offset after the last appended record.
    pub(crate) fn end(&self) -> Offset {
        if let Some(remote) = self.remote() {
            return remote.end();
        }
        // Acquire: pairs with the Release in `publish`, so the records below this offset are fully written.
        self.end.load(Ordering::Acquire)
    }

    /// Returns the offset after the last durable record. A record is durable once it is fsynced locally or, in a
    /// replicated log, persisted on a quorum.
    pub(crate) fn durable_end(&self) -> Offset {
        if self.is_replica() { self.end() } else { self.flush.durable() }
    }

    /// Returns whether the log is replicated across a cluster.
    pub(crate) fn is_replica(&self) -> bool {
        self.spec.is_replica
    }

    /// Returns the offset after the last record that a reader with this `visibility` may see.
    pub(crate) fn visible_end(&self, visibility: Visibility) -> Offset {
        match visibility {
            Visibility::APPENDED if self.flush.failure().is_none() => self.end(),
            Visibility::Committed if self.flush.failure().is_none() => self.flush.high_watermark().at(self.end()),
            _ => self.durable_end(),
        }
    }

    /// Returns whether a batch with these `acks` stays hidden until its fsync. A replica has only committed batches, and a log in
    /// memory has nothing that an fsync could save.
    #[inline(always)]
    pub(crate) fn holds_for(&self, acks: Acks) -> bool {
        acks != Acks::Appended && self.spec.workers.acks_by_fsync
    }

    /// Hides `offsets`, which are about to be published, until they are durable. They get an fsync within [`HOLD_TIME_MAX`].
    #[inline(never)]
    fn hold(&self, offsets: Range<Offset>) {
        self.flush.high_watermark().hold(offsets);
        self.limit_hold();
    }

    fn limit_hold(&self) {
        let is_flushed_anyway = self.spec.settings.flush_interval().is_some_and(|interval| interval <= HOLD_TIME_MAX);
        if !is_flushed_anyway && self.spec.fs.allows_threads() && self.flush.schedule_for_hold() {
            let job = (Weak::clone(&self.this), FlushReason::Held);
            if self.spec.workers.flush.submit_at(Deadline::after(HOLD_TIME_MAX), job).is_err() {
                self.flush.begin_background(FlushReason::Held);
            }
        }
    }

    /// Returns the range from the log start offset to the log end offset. A proxy log first fetches the current values
    /// from a replica.
    ///
    /// # Errors
    /// [`Error::Timeout`] if the partition is stored on other nodes and none of them responds.
    pub(crate) fn offsets(&self) -> Result<Range<Offset>> {
        self.remote().map_or(Ok(0), |remote| remote.offset_of(Start::Latest))?;
        let start = self.start();
        Ok(start..self.known_end().max(start))
    }

    /// Returns whether [`check_offset`](Self::check_offset) accepts `offset` without asking another host.
    pub(crate) fn is_known_offset(&self, offset: Offset) -> bool {
        (self.start()..=self.end()).contains(&offset)
    }

    /// Returns `offset` if it is between the log start offset and the log end offset, inclusive.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], or an error of [`offsets`](Self::offsets).
    pub(crate) fn check_offset(&self, offset: Offset) -> Result<Offset> {
        if self.is_known_offset(offset) {
            return Ok(offset);
        }
        let Range { start: first, end } = self.offsets()?;
        if (first..=end).contains(&offset) {
            return Ok(offset);
        }
        Err(Error::OffsetOutOfRange { partition: self.partition().clone(), offset, first, end })
    }

    /// Returns whether `offset` is in the active segment, which cannot be replaced.
    pub(crate) fn is_in_active_segment(&self, offset: Offset) -> bool {
        self.segment_around(offset).end == Offset::MAX
    }

    /// Returns the offset range of the segment that covers `offset`, including any missing files that follow it. For an
    /// offset before the first segment, returns the missing range at the log start.
    pub(crate) fn segment_around(&self, offset: Offset) -> Range<Offset> {
        let bases = self.segments.bases();
        let (before, behind) = bases.split_at(bases.partition_point(|base| *base <= offset));
        before.last().copied().unwrap_or_else(|| self.start())..behind.first().copied().unwrap_or(Offset::MAX)
    }

    /// Resolves the start position `start` to an offset.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], or the read error of a search by timestamp.
    pub(crate) fn offset_of(self: &Arc<Self>, start: Start, visibility: Visibility) -> Result<Offset> {
        if let Some(remote) = self.remote() {
            return remote.offset_of(start);
        }
        match start {
            Start::Earliest => Ok(self.start()),
            Start::Latest => Ok(self.visible_end(visibility)),
            Start::Offset(offset) => self.check_offset(offset),
            Start::Timestamp(time) => self.offset_for_time(time, visibility),
        }
    }

    /// Returns the number of segments and their size on disk in bytes.
    pub(crate) fn size(&self) -> (u64, u64) {
        self.segments.size(self.spec.settings.segment_bytes())
    }

    /// Returns how many segments have been deleted since the log was opened, and how many bytes they used.
    pub(crate) fn deleted(&self) -> (u64, u64) {
        self.segments.deleted()
    }

    /// Returns how many milliseconds the oldest segment's largest timestamp was ahead of the clock at the last
    /// retention check.
    pub(crate) fn ahead_ms(&self) -> u64 {
        self.segments.ahead_ms()
    }

    /// Returns whether readers skip corrupt records. Those of a failed log are not skipped while the shared log has
    /// records that the segments may lack, because reopening restores them.
    fn skips_corruption(&self) -> bool {
        let awaits_replay = || self.failure().is_some() && self.flush.flushed() < self.flush.durable();
        self.spec.on_damage != OnCorruption::Refuse && !awaits_replay()
    }

    /// Queues the segment that contains `offset` for repair if this log is a replica. Returns the queue entry if the
    /// reader should wait for the repair, and `None` if it should not.
    fn report_corruption(&self, offset: Offset) -> Option<RepairCandidate> {
        let candidate = self.repair_candidate(offset);
        (self.is_replica() && self.spec.workers.repair_queue.report(candidate) == RepairStatus::Awaited)
            .then_some(candidate)
    }

    /// Returns whether the segment of `offset` is being repaired. The partition's readers are notified when the repair
    /// ends.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn awaits_repair(&self, offset: Offset) -> bool {
        self.is_replica() && self.spec.workers.repair_queue.is_awaited(self.repair_candidate(offset))
    }

    fn repair_candidate(&self, offset: Offset) -> RepairCandidate {
        RepairCandidate { partition_key: self.partition_key(), base: self.segments.base_of(offset).unwrap_or(0) }
    }

    /// Raises an alert for corruption that a reader found, once per corrupt range. Replicas are exempt, because the
    /// repair raises its own alerts.
    fn alert_corruption(&self, damage: &Corruption) {
        let is_first = damage.from < damage.to && !self.is_replica() && self.alerted.lock().insert(damage.to);
        if is_first {
            self.spec.alerts.raise_and_retain(Alert::CorruptionFound { damage: Arc::new(damage.clone()) });
        }
    }

    /// Copies a corrupt file to the quarantine directory if the corruption policy asks for that.
    fn quarantine_file(&self, path: &Path) {
        if self.spec.on_damage == OnCorruption::Quarantine {
            self.spec.quarantine.save_copy(&*self.spec.fs, path);
        }
    }

    /// Returns the error for a batch that has valid checksums but malformed records. This crate never writes such a
    /// batch.
    pub(crate) fn malformed(&self, fetched: &Fetched, reason: &'static str) -> Error {
        Error::Damaged(Arc::new(Corruption {
            partition: self.spec.partition.clone(),
            path: fetched.path().to_path_buf(),
            position: fetched.position(),
            from: fetched.base_offset(),
            to: fetched.end_offset(),
            reason,
        }))
    }

    /// Returns the error for an intact batch whose records cannot be decoded.
    pub(crate) fn unreadable(&self, fetched: &Fetched, error: BatchError) -> Error {
        match error {
            BatchError::Compressed(_) => Error::Unsupported {
                what: format!(
                    "offsets {} to {} of {}: {error}",
                    fetched.base_offset(),
                    fetched.end_offset(),
                    self.partition()
                ),
            },
            _ => self.malformed(fetched, error.reason()),
        }
    }

    /// Blocks until all records below `offset` are durable, sharing one fsync with concurrent callers. Returns
    /// immediately for a replicated log, whose records are already persisted on a quorum.
    ///
    /// # Errors
    /// [`Error::Fenced`] if this or an earlier fsync failed.
    pub(crate) fn sync_to(self: &Arc<Self>, offset: Offset) -> Result<()> {
        if self.is_replica() || self.flush.durable() >= offset {
            return Ok(());
        }
        sync_many::sync_all(&[(self, offset)]).into_iter().collect()
    }

    /// Blocks until all records below `offset` are fsynced in the log's own files, even if the log is replicated.
    ///
    /// # Errors
    /// [`Error::Fenced`] if this or an earlier fsync failed.
    pub(crate) fn sync_local(&self, offset: Offset) -> Result<()> {
        if self.remote().is_some() { Ok(()) } else { self.flush.sync_to(self, offset) }
    }

    fn has_small_batches(&self) -> bool {
        // Relaxed: only a hint for the choice of an fsync.
        self.has_small_batches.load(Ordering::Relaxed)
    }

    /// Returns the log's group commit state.
    pub(crate) fn flush(&self) -> &Flush {
        &self.flush
    }

    /// Returns a number that grows after each change of the settings, each fsync, a failure and the deletion (WINDOW-3).
    #[inline(always)]
    fn changes(&self) -> u64 {
        self.spec.settings.changes() + self.flush.changes()
    }

    /// Returns the reason why the log rejects appends, if it has failed or was deleted.
    pub(crate) fn failure(&self) -> Option<&LogFailure> {
        self.flush.failure()
    }

    /// Closes the log cleanly: fsyncs all records and marks the control file as clean. The writer must have stopped
    /// accepting appends.
    pub(crate) fn close(&self) -> Result<()> {
        let is_loss_recorded = flush::record_losses(self).is_ok();
        let closed = self.sync_local(self.end()).and_then(|()| self.flush.mark_clean(self));
        self.spec.workers.wal.iter().filter(|_| closed.is_ok() && is_loss_recorded).for_each(|wal| wal.release(self));
        self.save_append_times();
        self.abandon();
        // Handles may keep this `Log` alive for long. Batches that readers still hold stay readable.
        // The fsync in progress must end first, because a closed file reports no error.
        self.flush.release_segments();
        self.segments.close_files();
        closed
    }

    /// Stops all work on the log because its topic was deleted and its files are about to be removed.
    pub(crate) fn mark_deleted(&self) {
        // This comes first, so that an operation that finds its file closed can report the reason.
        self.flush.mark_deleted();
        self.compactor.abandon();
        self.segments.abandon();
        self.segments.close_files();
    }

    /// Stops all background work on the log's files, so that another broker can open them.
    pub(crate) fn abandon(&self) {
        self.flush.abandon();
        self.compactor.abandon();
        self.segments.abandon();
    }

    fn threads(&self) -> Threads {
        self.spec.workers.threads.on(&*self.spec.fs)
    }

    /// Requests an immediate fsync of the log's own files on a sync thread. If none is needed, allowed or can be started, the fsync
    /// runs in the calling thread.
    pub(crate) fn request_flush(self: &Arc<Self>) {
        if !self.threads().uses_pool() {
            self.flush_in_background(FlushReason::Requested);
        } else if self.flush.request() {
            self.spec.workers.sync.submit(self);
        }
    }

    /// Schedules a background fsync after the topic's flush interval, if it has one.
    #[inline(always)]
    pub(crate) fn schedule_flush(self: &Arc<Self>) {
        if !self.flush.is_scheduled() {
            self.schedule_flush_after(self.spec.settings.flush_interval());
        }
    }

    /// Applies a changed flush interval to the records that wait for their fsync.
    pub(crate) fn reschedule_flush(self: &Arc<Self>) {
        self.flush.begin_background(FlushReason::Scheduled);
        if self.flush.flushed() < self.end() {
            self.schedule_flush();
        }
    }

    #[inline(never)]
    fn schedule_flush_after(self: &Arc<Self>, interval: Option<Duration>) {
        if let Some(interval) = interval
            && self.spec.fs.allows_threads()
            && self.flush.schedule()
        {
            let job = (Arc::downgrade(self), FlushReason::Scheduled);
            if self.spec.workers.flush.submit_at(Deadline::after(interval), job).is_err() {
                self.flush.begin_background(FlushReason::Scheduled);
            }
        }
    }

    /// Schedules an fsync of the control file after `delay`. Returns `false` if the checkpoint thread could not be
    /// started.
    fn schedule_checkpoint(&self, delay: Duration) -> bool {
        !self.spec.fs.allows_threads()
            || self.spec.workers.checkpoint.submit_at(Deadline::after(delay), Weak::clone(&self.this)).is_ok()
    }

    /// Runs a background fsync of all appended records. A retriable failure schedules another attempt. Any other I/O
    /// error marks the log as failed, and later callers get that error.
    fn flush_in_background(self: &Arc<Self>, why: FlushReason) {
        self.flush.begin_background(why);
        if why == FlushReason::Held && !self.flush.high_watermark().is_held() {
            return;
        }
        // Records in the shared write-ahead log already meet `flush.ms`, and its checkpoint fsyncs their segment.
        if why == FlushReason::Scheduled && self.flush.durable() >= self.end() && !self.flush.retry().is_failing() {
            return;
        }
        if self.flush.catch_up(self).is_err() && self.flush.is_abandoned() {
            self.flush.wake_all_waiters();
        }
        // The fsync may have failed, or have missed a batch that was held but not yet published.
        if why == FlushReason::Held && self.flush.high_watermark().is_held() && write_refusal(self).is_none() {
            self.limit_hold();
        }
        if self.flush.retry().is_failing() && self.failure().is_none() && self.flush.flushed() < self.end() {
            self.schedule_flush_after(Some(SYNC_RETRY_INTERVAL));
        }
    }

    /// Asks the background thread to prefault pages and preallocate segments, if threads are allowed.
    fn prepare_soon(self: &Arc<Self>) {
        if self.spec.fs.allows_threads() {
            // If the thread cannot be started, the appender allocates what it needs.
            let _ = self.spec.workers.prepare.submit(Arc::downgrade(self));
        }
    }

    /// Has the write-back of a finished range started in the background, unless callers are fsyncing the segment anyway.
    #[cold]
    fn write_back_soon(&self, segment: &Arc<SegmentFile>, range: Range<u64>) {
        let is_synced_anyway = self.flush.is_awaited_directly(self.flush.flushed().saturating_sub(1));
        if self.threads().uses_pool() && !is_synced_anyway {
            // Without the thread, the next fsync writes the range.
            let _ = self.spec.workers.write_back.submit((Arc::downgrade(segment), range));
        }
    }

    /// Prefaults the next pages of the active segment and preallocates further segments.
    fn prepare_segments(self: &Arc<Self>) {
        if let Some(last) = self.flush.last_segment() {
            last.make_ready();
        }
        self.segments.prepare(self);
    }

    /// Has `silent_marker` woken before a record at `position` becomes visible, for as long as the result lives. Whoever learns of
    /// that record therefore finds the mark. Returns `None` unless the log is local and still ends at `position`.
    pub(crate) fn watch_end(&self, position: Offset, silent_marker: &Waker) -> Option<Waiting<Arc<Notify>>> {
        let mut waiting = Waiting::new(Arc::clone(&self.publishing));
        waiting.arm(silent_marker);
        // Relaxed: ordered by the fence in `arm`.
        (self.remote().is_none() && self.coming_end.load(Ordering::Relaxed) == position).then_some(waiting)
    }

    /// Makes the records below `end` visible. `now` is the time of the append.
    #[inline(always)]
    fn publish(&self, end: Offset, now: Timestamp) {
        self.coming_end.store(end, Ordering::Relaxed); // Relaxed: ordered by the notification's barrier.
        self.publishing.notify_all();
        // Release: pairs with the Acquire in `end`.
        self.end.store(end, Ordering::Release);
        if let Some(signal) = &self.signal {
            signal.appended(end, now);
        }
    }

    /// Returns whether a single record is likely to join an open frame.
    #[inline(always)]
    pub(crate) fn is_growing(&self) -> bool {
        self.is_growing.load(Ordering::Relaxed) // Relaxed: a hint.
    }

    #[inline(always)]
    fn note_growth(&self, is_growing: bool) {
        // A store would take the cache line from the readers.
        if self.is_growing() != is_growing {
            self.is_growing.store(is_growing, Ordering::Relaxed); // Relaxed: a hint.
        }
    }

    /// Waits until the log ends at or after `end`, where a frame ends that has been stored. Its writer is about to publish that.
    #[inline]
    fn await_published(&self, end: Offset) {
        while self.end() < end {
            yield_now();
        }
    }

    /// Starts to wake a sleeping follower for an append that is about to begin. This may make a system call, so call it
    /// without the append lock.
    #[inline]
    pub(crate) fn wake_followers_early(&self) {
        if let Some(signal) = &self.signal {
            signal.before_append();
        }
    }

    /// Wakes the followers that sleep in other processes, if an append has asked for that. This may make a system call, so
    /// call it without the append lock.
    #[inline]
    pub(crate) fn wake_followers(&self) {
        if let Some(signal) = &self.signal {
            signal.wake_if_due();
        }
    }
}

/// Runs due fsyncs of the control file when a manual clock advances. This replaces the checkpoint thread on a file
/// system without threads.
impl ClockObserver for Log {
    fn on_advance(&self) {
        self.flush.sync_checkpoint(self.spec.clock.uptime());
    }
}

/// Raises an alert for every problem found by recovery that may have lost records.
///
/// A half-written last batch is normal after a crash and raises no alert. Neither does a tail that a power loss explains
/// (`is_tail_unsynced`), or the loss of a replica's unsynced segment, because other nodes still have those records.
fn alert(LogSpec { alerts, is_replica, .. }: &LogSpec, report: &RecoveryReport, is_tail_unsynced: bool) {
    let RecoveryReport { partition, end_offset, torn, quarantined, skipped, corrupt, rebuilt, ignored, .. } = report;
    for path in rebuilt {
        alerts.raise_and_retain(Alert::FileRebuilt { partition: partition.clone(), path: path.clone() });
    }
    if !ignored.is_empty() {
        alerts.raise_and_retain(Alert::SegmentsIgnored { partition: partition.clone(), paths: ignored.clone() });
    }
    for damage in skipped.iter().chain(corrupt) {
        alerts.raise_and_retain(Alert::CorruptionFound { damage: Arc::new(damage.clone()) });
    }
    if !is_tail_unsynced
        && let Some(torn) =
            torn.as_ref().filter(|torn| (torn.segments_removed > 0 && !is_replica) || !quarantined.is_empty())
    {
        alerts.raise_and_retain(Alert::LogTruncated {
            partition: partition.clone(),
            end_offset: *end_offset,
            reason: torn.reason,
            quarantined: quarantined.clone(),
        });
    }
}

#[cfg(test)]
mod test_logs {
    use super::*;
    use crate::batch::BatchBuilder;
    use crate::common::config::{OnCorruption, TopicConfig};
    use crate::common::record::Record;
    use crate::common::types::{Timestamp, TopicId, TopicName};
    use crate::log::writer::EncodedBatch;
    use crate::platform::fs::{Fs, Simulated};

    impl LogSpec {
        /// Returns the spec of a new log on an in-memory file system with a manual clock.
        pub(crate) fn in_memory(config: TopicConfig) -> Self {
            let fs = Arc::new(Simulated::memory());
            fs.create_dir("/p".as_ref()).expect("made");
            let partition = TopicPartition { topic: TopicName::new("t").expect("a name"), partition: 0 };
            Self {
                fs,
                dir: "/p".into(),
                quarantine: Arc::new(Quarantine::new("/q".into(), partition.clone())),
                partition,
                owner: Owner { topic: TopicId(1), partition: 0 },
                settings: Arc::new(Settings::new(Arc::new(config))),
                clock: Clock::manual(Timestamp(0)),
                on_damage: OnCorruption::Refuse,
                min_free: 0,
                budget: Arc::new(Budget::new(None, None)),
                alerts: Arc::new(Alerts::new()),
                workers: Workers::new(),
                is_new: true,
                is_replica: false,
                leader_epoch: 0,
                remote: None,
            }
        }
    }

    impl LogWriter {
        /// Appends a batch of one record.
        pub(crate) fn append_one(&mut self) {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("v"), Timestamp(0)).expect("taken");
            let appending = EncodedBatch { bytes: batch.seal(), count: 1, max_timestamp: Timestamp(0) };
            self.append(appending).expect("appended");
        }
    }
}
