//! A partition's log: segments in a row, one writer, any number of readers, and who waits for the disk together.
//!
//! ```text
//! log_start ≤ recovery point ≤ durable end ≤ end          log_start ≤ visible end ≤ end
//! base offset of segment n+1 = end offset of segment n, also where compaction has left no record at that end
//! ```
//! The log knows offsets and batches; it knows no producers and no consumers.

pub(crate) mod alert;
pub(crate) mod config;
pub(crate) mod disk_budget;
pub(crate) mod failure;
pub(crate) mod repair_queue;
pub(crate) mod append_times;
pub(crate) mod segments;
pub(crate) mod sync_retry;
pub(crate) mod flush;
pub(crate) mod until_durable;
pub(crate) mod writer;
pub(crate) mod proxy;
pub(crate) mod cursor;
pub(crate) mod retention;
pub(crate) mod compaction;
pub(crate) mod replacement;
pub(crate) mod repair;
pub(crate) mod isolation;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::batch::BatchError;
use crate::common::config::{OnDamage, Start, Visibility};
use crate::common::error::{Damage, Error, Result};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId, TopicPartition};
use crate::log::alert::{Alert, Alerts};
use crate::log::compaction::Compactor;
use crate::log::config::Settings;
use crate::log::disk_budget::Budget;
use crate::log::failure::Fence;
use crate::log::flush::{Flush, Found, Why};
use crate::log::proxy::Remote;
use crate::log::repair_queue::{Outlook, Suspect, Suspects};
use crate::log::segments::Segments;
use crate::log::writer::LogWriter;
use crate::platform::fs::Fs;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::{Clock, Deadline, Watcher};
use crate::platform::worker::Worker;
use crate::storage::control_file::Owner;
use crate::storage::quarantine::Quarantine;
use crate::storage::recovery::{self, Ended, RecoveryReport, Site};
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::writer::SegmentWriter;

pub(crate) use cursor::{Cursor, Fetched};

/// The time after which the flush thread repeats a sync that lacked space or a file descriptor.
const SYNC_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What a log is made of and how it behaves.
#[derive(Clone, Debug)]
pub(crate) struct LogSpec {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    /// Where damaged files are put aside, if they are to be.
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) partition: TopicPartition,
    pub(crate) owner: Owner,
    pub(crate) on_damage: OnDamage,
    /// Bytes to be left free on the file system.
    pub(crate) min_free: u64,
    /// What all logs of the broker may take.
    pub(crate) budget: Arc<Budget>,
    /// Who is told when it is fenced.
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) clock: Clock,
    pub(crate) workers: Workers,
    /// Nothing is expected to be there: the topic is being made.
    pub(crate) is_new: bool,
    /// Other hosts have it too: what is in it is on the disks of most of them.
    pub(crate) is_replica: bool,
    /// Only other hosts have it: nothing is in the directory.
    pub(crate) remote: Option<Arc<Remote>>,
}

/// The threads that work ahead of and behind the appender; shared by all logs of a broker, started when needed.
#[derive(Clone, Debug)]
pub(crate) struct Workers {
    /// Prepares segments.
    pub(crate) prepare: Arc<Worker<Weak<Log>>>,
    /// Syncs what nobody waits for.
    pub(crate) flush: Arc<Worker<(Weak<Log>, Why)>>,
    /// Syncs control files. It is not the flush thread, because acks wait for that one.
    pub(crate) checkpoint: Arc<Worker<Weak<Log>>>,
    /// What a task of the node is to repair, in a cluster.
    pub(crate) suspects: Arc<Suspects>,
}

impl Workers {
    /// Nothing runs until the first job.
    pub(crate) fn new() -> Self {
        let prepare = |log: Weak<Log>| log.upgrade().iter().for_each(Log::prepare_segments);
        let flush = |(log, why): (Weak<Log>, Why)| log.upgrade().iter().for_each(|log| log.flush_behind(why));
        let checkpoint = |log: Weak<Log>| log.upgrade().iter().for_each(|log| log.flush.sync_checkpoint(Duration::MAX));
        Self {
            checkpoint: Arc::new(Worker::new("headwater-checkpoint", checkpoint)),
            prepare: Arc::new(Worker::new("headwater-prepare", prepare)),
            flush: Arc::new(Worker::new("headwater-flush", flush)),
            suspects: Arc::new(Suspects::new()),
        }
    }
}

/// One partition's log, as readers and waiters share it.
#[derive(Debug)]
pub(crate) struct Log {
    this: Weak<Log>,
    spec: LogSpec,
    segments: Segments,
    /// The offset behind the last record that is committed.
    end: AtomicU64,
    flush: Flush,
    compactor: Compactor,
    report: RecoveryReport,
    /// The end offsets of the corrupt ranges that have had their alert. Guards only itself.
    alerted: Mutex<BTreeSet<Offset>>,
    /// Asked before records go.
    summary: OnceLock<Weak<dyn Summary>>,
    /// What is read in its place, since the partition has left this host or has come to it.
    successor: OnceLock<Arc<Log>>,
    /// What was read before the partition came to this host.
    predecessor: OnceLock<Arc<Remote>>,
}

/// Somebody who keeps a summary of the log, and rebuilds it from the log.
pub(crate) trait Summary: Send + Sync + fmt::Debug {
    /// Records before `end` are about to go: what they came to is to be on the disk when this returns.
    ///
    /// # Errors
    /// Why it is not; then they stay.
    fn before_losing(&self, end: Offset) -> Result<()>;
}

impl Log {
    /// Opens or creates the log in `spec.dir`, whatever a crash left there, with the one hand that writes it.
    ///
    /// # Errors
    /// [`Error::Damaged`] for damage that is to be refused, [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn open(spec: LogSpec) -> Result<(Arc<Self>, LogWriter)> {
        let site = Site {
            fs: &*spec.fs,
            dir: &spec.dir,
            owner: spec.owner,
            partition: &spec.partition,
            on_damage: spec.on_damage,
            quarantine: &spec.quarantine,
            min_free: spec.min_free,
            is_new: spec.is_new,
        };
        let recovered = recovery::recover(site)?;
        alert(&spec, &recovered.report);
        let frozen = recovered.tail.as_ref().filter(|tail| tail.is_frozen).map(|tail| tail.header.base_offset);
        let tail = match recovered.tail {
            None => None,
            Some(tail) => {
                let resumed = SegmentWriter::resume(&*spec.fs, &spec.dir, tail);
                Some(resumed.map_err(|e| Error::io("map the last segment in", &spec.dir, e))?)
            }
        };
        let found = match recovered.report.ended {
            _ if recovered.is_marked_open => Found::Open,
            Ended::Closed => Found::Clean,
            _ => Found::Unknown,
        };
        let log = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            segments: Segments::new(recovered.log_start, &recovered.bases),
            end: AtomicU64::new(recovered.end_offset),
            flush: Flush::new(recovered.checkpoint, recovered.durable, found),
            compactor: Compactor::default(),
            alerted: Mutex::new(
                recovered.report.skipped.iter().chain(&recovered.report.corrupt).map(|d| d.to).collect(),
            ),
            report: recovered.report,
            summary: OnceLock::new(),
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
        log.take_up_unsynced(recovered.durable.segment, tail.as_ref())?;
        if !matches!(log.report.ended, Ended::New | Ended::Closed) {
            event!(target: "headwater::log",
                WARN,
                "a partition was not closed",
                partition = log.partition(),
                ended = format!("{:?}", log.report.ended),
                end = log.end(),
            );
        }
        // If the recovery point is at the end of a written frame and nothing follows, the process had synced everything.
        let is_synced = recovered.durable == recovered.end
            && if tail.is_some() { recovered.end.position > FIRST_FRAME } else { log.flush.last_segment().is_none() };
        let is_unsettled = log.report.ended == Ended::ProcessDied && !is_synced;
        if is_unsettled {
            log.flush.settle_first();
        }
        let writer = LogWriter::new(Arc::clone(&log), tail, &recovered.spares);
        if is_unsettled || log.flush.durable() < log.end() {
            // What a dead process left in the page cache, for readers who see only what is on the disk.
            if log.spec.fs.allows_threads() {
                log.request_flush();
            } else {
                log.flush.catch_up(&log).or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })?;
            }
        }
        Ok((log, writer))
    }

    /// Segments that a dead process left in the page cache are synced like those that this one writes.
    /// Also where all records are on the disk: a seal may not be, and without it the segments behind are cut.
    fn take_up_unsynced(&self, durable_base: Offset, tail: Option<&SegmentWriter>) -> Result<()> {
        let tail_base = tail.map(|tail| tail.segment().base_offset());
        for base in self.segments.bases() {
            if Some(base) == tail_base || base < durable_base {
                continue;
            }
            match self.segments.open_unsynced(self, base) {
                // Recovery has said so, and was told to go on.
                Err(Error::Damaged(_)) if self.passes_over_damage() => {}
                opened => self.flush.begin_segment(opened?),
            }
        }
        if let Some(tail) = tail {
            self.segments.keep(tail.segment());
            let bytes = self.spec.fs.allocated(tail.segment().path()).unwrap_or(0);
            self.segments.note_bytes(bytes);
            self.flush.begin_segment(Arc::clone(tail.segment()));
        }
        Ok(())
    }

    /// Has somebody asked before records go. The first who wants that stays.
    pub(crate) fn summarize(&self, summary: Weak<dyn Summary>) {
        let _ = self.summary.set(summary);
    }

    /// Records before `end` are about to go, to retention or compaction. Waits for the disk now and then, and for the
    /// appender: nothing that it waits for may be held.
    ///
    /// # Errors
    /// As [`Summary::before_losing`].
    pub(crate) fn before_losing(&self, end: Offset) -> Result<()> {
        self.summary.get().and_then(Weak::upgrade).map_or(Ok(()), |summary| summary.before_losing(end))
    }

    /// What was found when the log was opened.
    pub(crate) fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// The partition, as it is named to people.
    pub(crate) fn partition(&self) -> &TopicPartition {
        &self.spec.partition
    }

    /// Whose log it is.
    pub(crate) fn place(&self) -> (TopicId, PartitionId) {
        (self.spec.owner.topic, self.spec.owner.partition)
    }

    /// Whether a whole segment lies between the two.
    pub(crate) fn has_segment_between(&self, from: Offset, to: Offset) -> bool {
        self.segments.base_of(to) > self.segments.base_of(from)
    }

    /// Its directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.spec.dir
    }

    /// The topic's settings.
    pub(crate) fn settings(&self) -> &Settings {
        &self.spec.settings
    }

    /// What is known of it, if only other hosts have it.
    pub(crate) fn remote(&self) -> Option<&Arc<Remote>> {
        self.spec.remote.as_ref()
    }

    /// The first offset.
    pub(crate) fn start(&self) -> Offset {
        self.remote().map_or_else(|| self.segments.log_start(), |remote| remote.start())
    }

    /// The offset behind the last record that is committed.
    pub(crate) fn end(&self) -> Offset {
        if let Some(remote) = self.remote() {
            return remote.end();
        }
        // Acquire: pairs with the Release in `publish`; the records below were committed before it.
        self.end.load(Ordering::Acquire)
    }

    /// The offset behind the last record that is on the disk: on this one, or, where other hosts have the log too, on
    /// those of most of them.
    pub(crate) fn durable_end(&self) -> Offset {
        if self.is_replica() { self.end() } else { self.flush.durable() }
    }

    /// Whether other hosts have the log too.
    pub(crate) fn is_replica(&self) -> bool {
        self.spec.is_replica
    }

    /// The offset behind the last record that a reader may see: the high watermark.
    pub(crate) fn visible_end(&self, visibility: Visibility) -> Offset {
        match visibility {
            Visibility::Committed if self.flush.fence().is_none() => self.end(),
            _ => self.durable_end(),
        }
    }

    /// The first offset, and the one behind the last record, as they are now: whoever has the log is asked.
    ///
    /// # Errors
    /// [`Error::Timeout`] if that are other hosts, and none of them answers.
    pub(crate) fn offsets(&self) -> Result<Range<Offset>> {
        self.remote().map_or(Ok(0), |remote| remote.offset_of(Start::Latest))?;
        let start = self.start();
        Ok(start..self.known_end().max(start))
    }

    /// An offset that the log has, its end included.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], and as [`offsets`](Self::offsets).
    pub(crate) fn check_offset(&self, offset: Offset) -> Result<Offset> {
        if (self.start()..=self.end()).contains(&offset) {
            return Ok(offset);
        }
        let Range { start: first, end } = self.offsets()?;
        if (first..=end).contains(&offset) {
            return Ok(offset);
        }
        Err(Error::OffsetOutOfRange { partition: self.partition().clone(), offset, first, end })
    }

    /// The offset that `start` is now.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`]; why the log cannot be searched.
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

    /// The offset of the first record of `time` or later; the visible end where there is none.
    pub(crate) fn offset_for_time(self: &Arc<Self>, time: Timestamp, visibility: Visibility) -> Result<Offset> {
        if let Some(remote) = self.remote() {
            return remote.offset_of(Start::Timestamp(time));
        }
        let visible = self.visible_end(visibility);
        Ok(self.first_since(time, visible)?.map_or(visible, |(offset, _)| offset))
    }

    /// The first record of `time` or later below `visible`, with its timestamp.
    pub(crate) fn first_since(
        self: &Arc<Self>,
        time: Timestamp,
        visible: Offset,
    ) -> Result<Option<(Offset, Timestamp)>> {
        for base in self.segments.bases() {
            // It may lie in a file that is missing before this one.
            if self.is_replica()
                && base > self.start()
                && let Err(error @ Error::Damaged(_)) = Cursor::new(Arc::clone(self), base - 1).next(visible)
            {
                return Err(error);
            }
            let segment = match self.segments.open(self, base) {
                // It was let go since it was listed.
                Err(_) if base < self.start() && self.segments.base_of(base).is_none() => continue,
                Err(Error::Damaged(_)) if self.passes_over_damage() => continue,
                opened => opened?,
            };
            if segment.latest() < time {
                continue;
            }
            let mut cursor = Cursor::at_position(Arc::clone(self), &segment, segment.position_before_time(time));
            loop {
                let fetched = match cursor.next(visible) {
                    // The log's start has overtaken the search.
                    Err(Error::OffsetOutOfRange { first, .. }) if first < visible => {
                        cursor.seek(first);
                        continue;
                    }
                    found => found?,
                };
                let Some(mut fetched) = fetched else { break };
                if fetched.batch()?.header().max_timestamp < time {
                    continue;
                }
                fetched.inflate().map_err(|error| self.unreadable(&fetched, error))?;
                for record in fetched.batch()?.records() {
                    let record = record.map_err(|error| self.unreadable(&fetched, error))?;
                    if record.timestamp() >= time && record.offset() >= self.start() {
                        return Ok(Some((record.offset(), record.timestamp())));
                    }
                }
            }
        }
        Ok(None)
    }

    /// When the next record from `position` on was created; `None` where there is none below `visible`.
    ///
    /// # Errors
    /// As a read.
    pub(crate) fn time_of_next(self: &Arc<Self>, position: Offset, visible: Offset) -> Result<Option<Timestamp>> {
        if let Some(remote) = self.remote() {
            return remote.time_of_next(position);
        }
        let mut cursor = Cursor::new(Arc::clone(self), position);
        while let Some(mut fetched) = cursor.next(visible)? {
            fetched.inflate().map_err(|error| self.unreadable(&fetched, error))?;
            if let Some(record) = fetched.batch()?.records_from(position).next() {
                return record.map(|record| Some(record.timestamp)).map_err(|error| self.unreadable(&fetched, error));
            }
        }
        Ok(None)
    }

    /// The first of the visible records that have the latest timestamp, with it.
    pub(crate) fn latest_record(self: &Arc<Self>, visible: Offset) -> Result<Option<(Offset, Timestamp)>> {
        let mut latest = None;
        for base in self.segments.bases() {
            let segment = match self.segments.open(self, base) {
                Err(_) if base < self.start() && self.segments.base_of(base).is_none() => continue,
                Err(Error::Damaged(_)) if self.passes_over_damage() => continue,
                opened => opened?,
            };
            let end = segment.end_offset();
            // What a whole segment has its index knows.
            let found = match base >= self.start() && end <= visible {
                true => (base < end).then(|| segment.latest()),
                false => self.latest_within(base.max(self.start())..end.min(visible))?,
            };
            latest = latest.max(found);
        }
        latest.map_or(Ok(None), |latest| self.first_since(latest, visible))
    }

    /// The latest timestamp of some records.
    fn latest_within(self: &Arc<Self>, offsets: Range<Offset>) -> Result<Option<Timestamp>> {
        let mut latest = None;
        let mut cursor = Cursor::new(Arc::clone(self), offsets.start);
        while let Some(mut fetched) = cursor.next(offsets.end)? {
            if fetched.base_offset() >= offsets.start {
                latest = latest.max(Some(fetched.batch()?.header().max_timestamp));
                continue;
            }
            // The log begins within it.
            fetched.inflate().map_err(|error| self.unreadable(&fetched, error))?;
            for record in fetched.batch()?.records_from(offsets.start) {
                latest = latest.max(Some(record.map_err(|error| self.unreadable(&fetched, error))?.timestamp));
            }
        }
        Ok(latest)
    }

    /// How many segments there are, and what they take on the disk.
    pub(crate) fn size(&self) -> (u64, u64) {
        self.segments.size(self.spec.settings.segment_bytes())
    }

    /// How many segments were let go, and what they took.
    pub(crate) fn deleted(&self) -> (u64, u64) {
        self.segments.deleted()
    }

    /// By how much the oldest segment's latest timestamp lay ahead of the clock.
    pub(crate) fn ahead_ms(&self) -> u64 {
        self.segments.ahead_ms()
    }

    fn passes_over_damage(&self) -> bool {
        self.spec.on_damage != OnDamage::Refuse
    }

    /// A read has met damage at `offset`: a replica has it repaired. What to wait for, if that is worth it.
    fn report_damage(&self, offset: Offset) -> Option<Suspect> {
        let suspect = self.suspect(offset);
        (self.is_replica() && self.spec.workers.suspects.report(suspect) == Outlook::Awaited).then_some(suspect)
    }

    /// Whether the segment of `offset` is being repaired. The partition has news when that ends.
    pub(crate) fn awaits_repair(&self, offset: Offset) -> bool {
        self.is_replica() && self.spec.workers.suspects.is_awaited(self.suspect(offset))
    }

    fn suspect(&self, offset: Offset) -> Suspect {
        Suspect { place: self.place(), base: self.segments.base_of(offset).unwrap_or(0) }
    }

    /// Raises an alert for corruption that a reader has met, once for each place. A replica's repair has its own alerts.
    fn alert_corruption(&self, damage: &Damage) {
        let is_first = damage.from < damage.to && !self.is_replica() && self.alerted.lock().insert(damage.to);
        if is_first {
            self.spec.alerts.tell_and_keep(Alert::CorruptionFound { damage: Arc::new(damage.clone()) });
        }
    }

    /// Copies a damaged file aside, where that was asked for.
    fn put_aside(&self, path: &Path) {
        if self.spec.on_damage == OnDamage::Quarantine {
            self.spec.quarantine.put_aside(&*self.spec.fs, path);
        }
    }

    /// A batch whose checksums hold and whose records make no sense: whoever wrote it was not this crate.
    pub(crate) fn malformed(&self, fetched: &Fetched, reason: &'static str) -> Error {
        Error::Damaged(Arc::new(Damage {
            partition: self.spec.partition.clone(),
            path: fetched.path().to_path_buf(),
            position: fetched.position(),
            from: fetched.base_offset(),
            to: fetched.end_offset(),
            reason,
        }))
    }

    /// Why records of a batch that is whole cannot be read.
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

    /// Makes everything below `offset` durable, together with everybody who waits for the same. Where other hosts have
    /// the log too it is.
    ///
    /// # Errors
    /// [`Error::Fenced`] if this or an earlier sync failed.
    pub(crate) fn sync_to(&self, offset: Offset) -> Result<()> {
        if self.is_replica() { Ok(()) } else { self.sync_here(offset) }
    }

    /// Makes everything below `offset` durable on this host.
    ///
    /// # Errors
    /// As [`sync_to`](Self::sync_to).
    pub(crate) fn sync_here(&self, offset: Offset) -> Result<()> {
        if self.remote().is_some() { Ok(()) } else { self.flush.sync_to(self, offset) }
    }

    /// Everything that waits for the disk waits here.
    pub(crate) fn flush(&self) -> &Flush {
        &self.flush
    }

    /// Why nothing can be appended any more, if so.
    pub(crate) fn fence(&self) -> Option<&Fence> {
        self.flush.fence()
    }

    /// Closes in order: everything synced, and the control file says so. The writer takes nothing more by now.
    pub(crate) fn close(&self) -> Result<()> {
        let closed = self.sync_here(self.end()).and_then(|()| self.flush.mark_clean(self));
        self.save_append_times();
        self.abandon();
        closed
    }

    /// The topic was deleted: the files are about to go.
    pub(crate) fn end_deleted(&self) {
        self.compactor.abandon();
        self.segments.abandon();
        self.flush.end_deleted();
    }

    /// Leaves the files to whoever opens them next.
    pub(crate) fn abandon(&self) {
        self.compactor.abandon();
        self.segments.abandon();
        self.flush.abandon();
    }

    /// Has the disk catch up at once, on the flush thread; in this one where there are to be no threads.
    pub(crate) fn request_flush(self: &Arc<Self>) {
        if !self.spec.fs.allows_threads() {
            self.flush_behind(Why::Requested);
        } else if self.flush.request()
            && self.spec.workers.flush.submit((Arc::downgrade(self), Why::Requested)).is_err()
        {
            // No thread can be had now: the next request tries again.
            self.flush.begin_background(Why::Requested);
        }
    }

    /// Has the disk catch up after the flush interval.
    pub(crate) fn schedule_flush(self: &Arc<Self>) {
        self.schedule_flush_after(self.spec.settings.flush_interval());
    }

    fn schedule_flush_after(self: &Arc<Self>, interval: Option<Duration>) {
        if let Some(interval) = interval
            && self.spec.fs.allows_threads()
            && self.flush.schedule()
        {
            let job = (Arc::downgrade(self), Why::Scheduled);
            if self.spec.workers.flush.submit_at(Deadline::after(interval), job).is_err() {
                self.flush.begin_background(Why::Scheduled);
            }
        }
    }

    /// Has the control file synced after `delay`. Returns false if no thread could be started for that.
    fn schedule_checkpoint(&self, delay: Duration) -> bool {
        !self.spec.fs.allows_threads()
            || self.spec.workers.checkpoint.submit_at(Deadline::after(delay), Weak::clone(&self.this)).is_ok()
    }

    /// Syncs what there is. A failure fences the log, and whoever comes next hears of it.
    fn flush_behind(self: &Arc<Self>, why: Why) {
        self.flush.begin_background(why);
        let _ = self.flush.catch_up(self);
        if self.flush.retry().is_failing() && self.fence().is_none() && self.flush.durable() < self.end() {
            self.schedule_flush_after(Some(SYNC_RETRY_INTERVAL));
        }
    }

    /// Has pages and segments made ready, where there are threads.
    fn prepare_soon(self: &Arc<Self>) {
        if self.spec.fs.allows_threads() {
            // Without a thread the appender makes what it needs itself.
            let _ = self.spec.workers.prepare.submit(Arc::downgrade(self));
        }
    }

    /// Brings in the pages that come next, and sees to spare segments.
    fn prepare_segments(self: &Arc<Self>) {
        if let Some(last) = self.flush.last_segment() {
            last.make_ready();
        }
        self.segments.prepare(self);
    }

    fn publish(&self, end: Offset) {
        // Release: pairs with the Acquire in `end`.
        self.end.store(end, Ordering::Release);
    }
}

/// On a file system without threads, a manual clock takes the place of the checkpoint thread.
impl Watcher for Log {
    fn moved(&self) {
        self.flush.sync_checkpoint(self.spec.clock.uptime());
    }
}

/// Raises an alert for everything in a recovery that may have cost records. A half-written last batch is routine,
/// and so is the unsynced segment of a replica, whose records the cluster still has.
fn alert(LogSpec { alerts, is_replica, .. }: &LogSpec, report: &RecoveryReport) {
    let RecoveryReport { partition, end_offset, torn, quarantined, skipped, corrupt, rebuilt, .. } = report;
    for path in rebuilt {
        alerts.tell_and_keep(Alert::FileRebuilt { partition: partition.clone(), path: path.clone() });
    }
    for damage in skipped.iter().chain(corrupt) {
        alerts.tell_and_keep(Alert::CorruptionFound { damage: Arc::new(damage.clone()) });
    }
    if let Some(torn) =
        torn.as_ref().filter(|torn| (torn.segments_removed > 0 && !is_replica) || !quarantined.is_empty())
    {
        alerts.tell_and_keep(Alert::LogTruncated {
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
    use crate::common::config::{OnDamage, TopicConfig};
    use crate::common::record::Record;
    use crate::common::types::{Timestamp, TopicId, TopicName};
    use crate::log::writer::Appending;
    use crate::platform::fs::{Fs, Simulated};

    impl LogSpec {
        /// A new log in memory, whose clock stands still.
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
                on_damage: OnDamage::Refuse,
                min_free: 0,
                budget: Arc::new(Budget::new(None, None)),
                alerts: Arc::new(Alerts::new()),
                workers: Workers::new(),
                is_new: true,
                is_replica: false,
                remote: None,
            }
        }
    }

    impl LogWriter {
        /// Appends a batch of one record.
        pub(crate) fn append_one(&mut self) {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("v"), Timestamp(0)).expect("taken");
            let appending = Appending { bytes: batch.seal(), count: 1, max_timestamp: Timestamp(0) };
            self.append(appending).expect("appended");
        }
    }
}
