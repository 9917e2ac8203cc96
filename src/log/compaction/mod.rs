//! Log compaction, which keeps only the last record of each key.
//!
//! A run processes the sealed segments before the recovery point in one or more passes. A pass first scans the *dirty*
//! segments (those not yet compacted to their end) for the last offset of each key, until its offset map is full. Then
//! it rewrites, from the log start on, every segment that loses records, and merges segments where they fit into one.
//! Each segment's header records how far it is clean, so no separate checkpoint is needed (format rule F-22).
//!
//! Older segments are rewritten first. So when a tombstone gets its expiry time, all earlier records of its key are
//! durably removed. A segment that is corrupt or that this build cannot read (compressed, without the feature
//! `compression`) is skipped, and no later tombstone or transaction marker gets an expiry time.
//!
//! A run stops before the first segment with records of a transaction that has no marker yet ([`transactions`]).
//! Aborted records are not added to the offset map, so they supersede nothing.
//!
//! The new file is written next to the old ones and fsynced. Renaming it to `.swap` is the commit point: after a crash,
//! recovery completes the swap (`storage::recovery`). Then the segment list is updated, the replaced files are deleted,
//! and finally the new file takes the name of the first one. Readers of an old segment keep their mapping.

#[cfg(test)]
mod tests;
mod transactions;
mod resume;
pub(crate) mod erasure;

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::BatchView;
use crate::batch::outcomes::Outcomes;
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::log::compaction::resume::Resume;
use crate::log::compaction::transactions::TransactionScan;
use crate::log::failure::write_refusal;
use crate::log::segments::SegmentEntry;
use crate::log::{Log, LogSpec, skipped};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering, yield_now};
use crate::storage::compaction::{BatchRetention, Output, RecordFilter, Scratch, Unreadable, decompressed, is_aborted};
use crate::storage::file_name::FileName;
use crate::storage::offset_map::OffsetMap;
use crate::storage::segment::reader::FrameReader;
use crate::storage::segment::{self, FIRST_FRAME, FrameRead, Segment};

/// The number of bytes after which compaction yields the CPU. On a machine with few cores, the preallocation and flush
/// threads would otherwise have to preempt the producer.
const YIELD_BYTES: u64 = 64 << 10;

/// The compaction policy of a log: its triggers and its memory limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Compaction {
    /// The percentage of sealed bytes that must be dirty to trigger a compaction.
    pub(crate) min_dirty_percent: u8,
    /// The minimum age of a segment's newest record before the segment is compacted.
    pub(crate) min_lag: Duration,
    /// The age of a dirty segment's first record that triggers a compaction regardless of the dirty ratio.
    pub(crate) max_lag: Option<Duration>,
    /// How long a tombstone is retained after the first compaction that processes it.
    pub(crate) delete_retention: Duration,
    /// Whether expired tombstones and transaction markers must be kept for a lagging replica. Without them, that
    /// replica would never learn that a key was deleted or how a transaction ended.
    pub(crate) keeps_tombstones: bool,
    /// The memory limit, in bytes, of the map from key to latest offset that each compaction pass builds.
    pub(crate) memory_bytes: usize,
}

impl Compaction {
    /// Builds the compaction policy from a topic's configuration. `memory_bytes` limits the map from key to latest
    /// offset.
    pub(crate) fn of(config: &TopicConfig, memory_bytes: usize) -> Self {
        Self {
            min_dirty_percent: config.min_dirty_percent,
            min_lag: config.min_compaction_lag,
            max_lag: config.max_compaction_lag,
            delete_retention: config.delete_retention,
            keeps_tombstones: false,
            memory_bytes,
        }
    }
}

/// The statistics of one compaction of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Compacted {
    /// The number of segments that were rewritten.
    pub(crate) segments_before: usize,
    /// The number of segments that replaced the rewritten ones.
    pub(crate) segments_after: usize,
    /// The size of the rewritten segments, in bytes.
    pub(crate) bytes_in: u64,
    /// The size of the new segments, in bytes.
    pub(crate) bytes_out: u64,
    /// The number of removed records: superseded and aborted records, and expired tombstones and transaction markers.
    pub(crate) records_removed: u64,
}

/// The compaction state of one log.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    is_abandoned: AtomicBool,
    /// The lock that is held while compaction or a repair creates, renames or removes a file. `abandon` waits for it,
    /// so that no file changes after the broker has unlocked the data directory.
    file_changes: Mutex<()>,
    /// The state that is kept between compactions. A running compaction holds this lock throughout. Other compactions
    /// and repairs do not wait for the lock; they give up if it is taken.
    memory: Mutex<CompactorState>,
    /// No other lock is taken while this one is held.
    erasure: Mutex<erasure::Progress>,
}

impl Compactor {
    /// Stops compaction because the broker is about to unlock its data directory. Once this returns, compaction renames
    /// or removes no more files.
    pub(crate) fn abandon(&self) {
        // Release: pairs with the Acquire in `is_abandoned`.
        self.is_abandoned.store(true, Ordering::Release);
        drop(self.file_changes.lock());
    }

    fn is_abandoned(&self) -> bool {
        // Acquire: pairs with the Release in `abandon`.
        self.is_abandoned.load(Ordering::Acquire)
    }

    fn check(&self) -> Result<()> {
        if self.is_abandoned() { Err(Error::Closed { what: "the broker" }) } else { Ok(()) }
    }
}

#[derive(Debug, Default)]
struct CompactorState {
    /// Cached segment statistics by base offset, so that each segment header is read only once after opening.
    known: SortedMap<Offset, SegmentStats>,
    /// The base offset of each producer ID's last batch. `None` until the already compacted segments have been scanned.
    producers: Option<HashMap<i64, Offset>>,
    transactions: TransactionScan,
    /// Rewritten segments whose files could not be fully swapped in for the old ones. They stay mapped, so that they
    /// remain readable until the log is reopened.
    stuck: Vec<Arc<Segment>>,
    /// The error that interrupted the replacement of old segment files by a rewritten one. File names may be
    /// inconsistent, so compaction is disabled until the log is reopened.
    failure: Option<Error>,
    /// Whether compaction is paused for a segment repair.
    is_paused: bool,
}

/// A guard that pauses a log's compaction and grants the right to replace its segments. It holds no lock, so a task can
/// keep it across an `await`.
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) struct Paused(Arc<Log>);

impl Paused {
    /// Pauses compaction of `log`. Returns `None` if a compaction or another repair is running.
    ///
    /// # Errors
    /// Returns the stored error if an earlier replacement of segment files failed halfway.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn new(log: &Arc<Log>) -> Result<Option<Self>> {
        let Some(mut memory) = log.compactor.memory.try_lock() else { return Ok(None) };
        memory.failure.clone().map_or(Ok(()), Err)?;
        let was_paused = std::mem::replace(&mut memory.is_paused, true);
        Ok((!was_paused).then(|| Self(Arc::clone(log))))
    }

    /// Replaces the segments with base offsets `bases` by the repaired `segment`. Returns `false` if the old segments
    /// no longer exist.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn swap(&self, bases: &[Offset], segment: Segment) -> Result<bool> {
        let mut memory = self.0.compactor.memory.lock();
        // The repaired segment may have the markers that were missing.
        memory.transactions = TransactionScan::default();
        memory.known.retain(|_, known| !known.is_skipped);
        erasure::DeletedPrefix(&self.0).recheck();
        Ok(self.0.swap(&mut memory, bases, Arc::new(segment))?.is_some())
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.compactor.memory.lock().is_paused = false;
    }
}

/// Cached facts about a sealed segment.
#[derive(Clone, Copy, Debug)]
struct SegmentStats {
    /// The compaction metadata from the segment's header, if it has been compacted.
    compacted: Option<segment::header::Compacted>,
    /// The file's size on disk in bytes.
    bytes: u64,
    /// The offset at which the segment ends, if a recorded loss lies between it and the next segment (F-63).
    lost_from: Option<Offset>,
    /// Whether compaction skips the segment because it is corrupt or this build cannot read it.
    is_skipped: bool,
    /// The timestamp of the segment's first batch of records, or [`AGE_UNKNOWN`].
    first_time: Timestamp,
}

/// The stand-in for a segment's first timestamp if that is missing or in the future. It makes the segment look older
/// than any maximum compaction lag, because compacting early is allowed and compacting late is not.
const AGE_UNKNOWN: Timestamp = Timestamp(i64::MIN);

/// A sealed segment that may be compacted.
#[derive(Clone, Debug)]
struct InputSegment {
    offsets: Range<Offset>,
    known: SegmentStats,
}

impl InputSegment {
    /// Returns the offset up to which the segment is clean, that is, already compacted.
    ///
    /// A stored segment can have stubs (F-22): superseded records without their value. A segment that may contain a stub
    /// counts as not compacted at all.
    fn clean_to(&self) -> Offset {
        let compacted = self.known.compacted.filter(|compacted| !compacted.may_have_stubs);
        compacted.map_or(self.offsets.start, |compacted| compacted.clean_to)
    }

    fn may_have_stubs(&self) -> bool {
        self.known.compacted.is_some_and(|compacted| compacted.may_have_stubs)
    }

    /// Returns whether the segment was written by compaction and still has batches with a producer ID.
    fn has_producers(&self) -> bool {
        self.known.compacted.is_some_and(|compacted| compacted.has_producers)
    }

    fn is_dirty(&self) -> bool {
        !self.known.is_skipped && self.clean_to() < self.offsets.end
    }

    /// Returns the time at which the segment's first tombstone or transaction marker expires.
    fn first_expiry(&self) -> Timestamp {
        match self.known.compacted {
            Some(compacted) if !self.known.is_skipped => compacted.earliest_delete_horizon,
            _ => segment::header::NEVER,
        }
    }
}

/// The reason why the scan of a segment ends early.
enum Stop {
    /// The segment cannot be read, and compaction must skip it.
    Unreadable,
    /// The scan's per-batch callback needs no further batches.
    Enough,
    Failed(Error),
}

impl From<Unreadable> for Stop {
    fn from(_: Unreadable) -> Self {
        Self::Unreadable
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Log {
    /// Compacts the log if compaction is due. Returns `None` if no segment was rewritten, or if another compaction or a
    /// repair is running.
    ///
    /// The work runs on the calling thread until it is done. It stops within one batch when the log is
    /// [abandoned](Self::abandon).
    ///
    /// # Errors
    /// [`Error::StorageFull`] or [`Error::Io`]: no records are lost, and completed swaps stay in effect.
    /// [`Error::Closed`] if the compaction was stopped.
    pub(crate) fn compact(self: &Arc<Self>, policy: &Compaction, now: Timestamp) -> Result<Option<Compacted>> {
        let Some(mut memory) = self.compactor.memory.try_lock() else { return Ok(None) };
        if let Some(failure) = &memory.failure {
            return Err(failure.clone());
        }
        if memory.is_paused || self.compactor.is_abandoned() || self.failure().is_some() {
            return Ok(None);
        }
        // After a crash the recovery point would otherwise wait for the next append, which may never come.
        self.flush.checkpoint_past_sealed(self)?;
        let Some(limit) = self.flush.recovery_segment() else { return Ok(None) };
        let limit = self.spec.workers.holds.limit(self, limit);
        let mut run = Run::new(self, policy, now, limit, &mut memory);
        let sources = run.due_sources()?;
        if sources.is_empty() {
            return Ok(None);
        }
        let _compacting = span!(target: "headwater::log::compaction", "compact", partition = self.partition());
        // The recovery point is a byte position in a file, so it must be durably past every segment that is rewritten.
        self.flush.persist_recovery_point(self)?;
        run.all_passes(sources)?;
        event!(target: "headwater::log::compaction", INFO, "a partition was compacted", partition = self.partition(), records = run.done.records_removed);
        Ok((run.done.segments_before > 0).then_some(run.done))
    }
}

/// The state of one call of [`Log::compact`].
struct Run<'a> {
    log: &'a Arc<Log>,
    policy: &'a Compaction,
    now: Timestamp,
    /// The offset up to which segments are sealed and fsynced, and may be compacted.
    limit: Offset,
    memory: &'a mut CompactorState,
    done: Compacted,
    /// The fraction of bytes that compaction kept of the last dirty segment that it rewrote. It is used to estimate
    /// output sizes.
    kept: f64,
    /// The producer IDs with transactional records that compaction has kept and whose commit or abort marker it has not
    /// reached yet, as of the start of the current segment; see [`Scratch::awaiting_marker`].
    awaiting_before: HashSet<i64>,
    /// The producer IDs with transactional records that compaction has kept and whose commit or abort marker it has not
    /// reached yet, as of the end of the last fully scanned segment; see [`Scratch::awaiting_marker`].
    awaiting_after: HashSet<i64>,
    /// Whether retention deleted a segment while this run was rewriting it.
    ///
    /// The output is then discarded, so the segments that were being merged with the deleted one keep their superseded
    /// records. The run must stop: if it compacted later segments, their tombstones could expire before the old values
    /// that they delete.
    is_input_deleted: bool,
    resume: Resume<'a>,
}

/// The result of the first phase of a compaction pass: the last offset of each key in the scanned range.
struct KeyScan {
    last: OffsetMap,
    /// The offset up to which keys were scanned.
    scanned_to: Offset,
}

/// An output file in progress, and the consecutive segments that it will replace.
struct SegmentGroup {
    output: Output,
    bases: Vec<Offset>,
    end: Offset,
    bytes_in: u64,
    removed: u64,
    /// Whether the output file should replace its input segments, because it changes or merges them.
    is_worth_it: bool,
}

impl<'a> Run<'a> {
    fn new(
        log: &'a Arc<Log>,
        policy: &'a Compaction,
        now: Timestamp,
        limit: Offset,
        memory: &'a mut CompactorState,
    ) -> Self {
        Self {
            log,
            policy,
            now,
            limit,
            memory,
            done: Compacted::default(),
            kept: 1.0,
            awaiting_before: HashSet::new(),
            awaiting_after: HashSet::new(),
            is_input_deleted: false,
            resume: Resume::default(),
        }
    }

    /// Returns the segments that are eligible for compaction now.
    fn sources(&mut self) -> Result<Vec<InputSegment>> {
        let pieces = self.log.segments.entries();
        self.memory.known.retain(|base, _| pieces.binary_search_by_key(base, |piece| piece.base).is_ok());
        let mut sources = Vec::new();
        let limit = self.limit;
        for piece in pieces.iter().take_while(|piece| piece.end <= limit) {
            self.log.compactor.check()?;
            let known = match self.memory.known.get(&piece.base) {
                Some(known) => *known,
                None => self.load_stats(piece)?,
            };
            if known.lost_from == Some(piece.base) {
                continue; // the file has no readable record
            }
            let source = InputSegment { offsets: piece.base..known.lost_from.unwrap_or(piece.end), known };
            if source.is_dirty() && self.is_too_young(&source)? {
                break;
            }
            sources.push(source);
        }
        Ok(sources)
    }

    fn load_stats(&mut self, piece: &SegmentEntry) -> Result<SegmentStats> {
        let base = piece.base;
        let known = match self.log.segments.open(self.log, base) {
            Ok(segment) => SegmentStats {
                compacted: segment.compacted().copied(),
                bytes: self.log.segments.bytes_of(self.log, piece),
                lost_from: Some(skipped::end_before_loss(self.log, &segment, piece.end)?)
                    .filter(|end| *end < piece.end),
                is_skipped: false,
                first_time: self.first_time(&segment),
            },
            Err(Error::Damaged(_)) => {
                let lost_from = self.log.losses.covers(base..piece.end).then_some(base);
                SegmentStats { compacted: None, bytes: 0, lost_from, is_skipped: true, first_time: AGE_UNKNOWN }
            }
            Err(error) => return Err(error),
        };
        self.memory.known.insert(base, known);
        Ok(known)
    }

    /// Returns the largest timestamp of a segment's first batch of data records, or `AGE_UNKNOWN` if it is missing or
    /// in the future.
    fn first_time(&self, segment: &Segment) -> Timestamp {
        let mut position = FIRST_FRAME;
        let mut reader = FrameReader::default();
        while let Ok(FrameRead::Batch { batch, end }) = reader.at(segment, position) {
            let header = batch.header();
            if !header.is_control() && header.records_count > 0 {
                let time = header.max_timestamp;
                return if (0..=self.now.0).contains(&time.0) { time } else { AGE_UNKNOWN };
            }
            position = end;
        }
        AGE_UNKNOWN
    }

    fn is_too_young(&self, source: &InputSegment) -> Result<bool> {
        if self.policy.min_lag.is_zero() {
            return Ok(false);
        }
        let segment = self.log.segments.open(self.log, source.offsets.start)?;
        Ok(self.log.retention_time(&segment, self.now)? > self.ago(self.policy.min_lag))
    }

    fn ago(&self, lag: Duration) -> Timestamp {
        Timestamp(self.now.0.saturating_sub(i64::try_from(lag.as_millis()).unwrap_or(i64::MAX)))
    }

    /// Returns the cutoff time: tombstones that expire at or before it may be removed.
    fn due_date(&self) -> Timestamp {
        if self.policy.keeps_tombstones { Timestamp(i64::MIN) } else { self.now }
    }

    /// Returns the segments to compact now; none if nothing is due.
    fn due_sources(&mut self) -> Result<Vec<InputSegment>> {
        let mut sources = self.sources()?;
        let clean = sources.iter().position(InputSegment::is_dirty).unwrap_or(sources.len());
        if self.is_dirty_part_due(&sources, clean) {
            let dirty = sources[clean].offsets.start..sources[sources.len() - 1].offsets.end;
            let stable_end = self.memory.transactions.stable_end(self.log, dirty)?;
            sources.truncate(clean + sources[clean..].partition_point(|source| source.offsets.end <= stable_end));
            if self.is_dirty_part_due(&sources, clean) {
                return Ok(sources);
            }
        }
        // If only tombstone expiry is due, leave the dirty part to the dirty ratio. Otherwise every such run would set
        // new expiry times, and so cause another run.
        sources.truncate(clean);
        Ok(if self.has_expired(&sources) { sources } else { Vec::new() })
    }

    /// Returns whether the uncompacted segments are due for compaction. `clean` is the number of already compacted
    /// segments at the start of `sources`.
    fn is_dirty_part_due(&self, sources: &[InputSegment], clean: usize) -> bool {
        let bytes = |dirty: bool| -> u64 {
            sources.iter().filter(|source| source.is_dirty() == dirty).map(|source| source.known.bytes).sum()
        };
        let dirty = bytes(true);
        let all = bytes(true) + bytes(false);
        let percent = u64::from(self.policy.min_dirty_percent);
        let is_overdue = |source: &InputSegment| {
            source.may_have_stubs() || self.policy.max_lag.is_some_and(|lag| source.known.first_time <= self.ago(lag))
        };
        dirty > 0 && dirty.saturating_mul(100) >= percent.saturating_mul(all)
            || sources.iter().any(|source| source.is_dirty() && is_overdue(source))
            || self.has_expired(&sources[clean..])
    }

    fn has_expired(&self, sources: &[InputSegment]) -> bool {
        sources.iter().any(|source| source.first_expiry() <= self.due_date())
    }

    fn all_passes(&mut self, mut sources: Vec<InputSegment>) -> Result<()> {
        let end = sources.last().map_or(0, |last| last.offsets.end);
        let mut from = sources.iter().find(|source| source.is_dirty()).map_or(end, InputSegment::clean_to);
        loop {
            let bytes = sources.iter().map(|source| source.known.bytes).sum();
            let first_end = sources.iter().map(|source| source.offsets.end).find(|end| *end > from).unwrap_or(end);
            self.resume = Resume::begin(self.log, bytes, from..end, first_end);
            let lesson = self.scan_keys(&sources, from..self.resume.scan_end)?;
            if sources.iter().any(|source| self.is_skipped(source)) {
                // A later run may be able to read that segment, and would then have more keys.
                self.resume.end();
            }
            self.resume.scanned(lesson.scanned_to);
            self.rewrite(&sources, &lesson)?;
            self.resume.end();
            if lesson.scanned_to >= end || self.is_input_deleted {
                return Ok(());
            }
            sources = self.sources()?;
            sources.retain(|source| source.offsets.end <= end);
            from = lesson.scanned_to;
        }
    }

    /// Scans `offsets` in the segments `sources` for the last offset of each key. Stops early if the key map reaches
    /// its memory limit.
    fn scan_keys(&mut self, sources: &[InputSegment], offsets: Range<Offset>) -> Result<KeyScan> {
        let mut producers = match self.memory.producers.take() {
            Some(producers) => producers,
            None => self.scan_producers(sources)?,
        };
        let Range { start: from, end: known_to } = offsets;
        let dirty = &sources[sources.partition_point(|source| source.offsets.end <= from)..];
        let fs = &self.log.spec.fs;
        let last = OffsetMap::new(known_to - from, self.policy.memory_bytes, [fs.random(), fs.random()]);
        let mut lesson = KeyScan { last, scanned_to: known_to };
        let mut hashed = Vec::new();
        let dirty = dirty.iter().take_while(|source| source.offsets.start < known_to);
        for source in dirty.filter(|source| !source.known.is_skipped) {
            let walked = self.scan_batches(source, |batch, _| {
                note_producer(&mut producers, batch);
                if is_aborted(&self.memory.transactions.outcomes, batch.header())? {
                    return Ok(());
                }
                let bytes = decompressed(batch)?;
                let batch = BatchView::parse(&bytes).map_err(|_| Unreadable)?;
                hashed.clear();
                for record in batch.records_from(from) {
                    let record = record.map_err(|_| Unreadable)?;
                    let key = record.key.filter(|_| record.offset < known_to);
                    hashed.extend(key.map(|key| (lesson.last.hash(key), record.offset)));
                }
                lesson.last.prefetch(hashed.iter().map(|(hash, _)| *hash));
                for (hash, offset) in &hashed {
                    if !lesson.last.insert(*hash, *offset) {
                        lesson.scanned_to = *offset;
                        return Err(Stop::Enough);
                    }
                }
                Ok(())
            });
            match walked {
                Ok(()) => {}
                Err(Stop::Enough) => break,
                Err(Stop::Unreadable) => self.mark_skipped(source),
                Err(Stop::Failed(error)) => return Err(error),
            }
        }
        self.memory.producers = Some(producers);
        Ok(lesson)
    }

    /// Scans the already compacted segments for the base offset of each producer ID's last batch. This runs once after
    /// the log is opened.
    fn scan_producers(&self, sources: &[InputSegment]) -> Result<HashMap<i64, Offset>> {
        let mut producers = HashMap::new();
        for source in sources.iter().filter(|source| source.has_producers()) {
            let walked = self.scan_batches(source, |batch, _| {
                note_producer(&mut producers, batch);
                Ok(())
            });
            if let Err(Stop::Failed(error)) = walked {
                return Err(error);
            }
        }
        Ok(producers)
    }

    fn mark_skipped(&mut self, source: &InputSegment) {
        let known = SegmentStats { is_skipped: true, ..source.known };
        self.memory.known.insert(source.offsets.start, known);
    }

    fn is_skipped(&self, source: &InputSegment) -> bool {
        self.memory.known.get(&source.offsets.start).is_none_or(|known| known.is_skipped)
    }

    /// Calls `visit` with every batch of a segment and its bytes. Any corruption ends the scan with `Stop::Unreadable`.
    fn scan_batches(
        &self,
        source: &InputSegment,
        mut visit: impl FnMut(&BatchView<'_>, &[u8]) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let segment = match self.log.segments.open(self.log, source.offsets.start) {
            Err(Error::Damaged(_)) => return Err(Stop::Unreadable),
            opened => opened?,
        };
        let damaged = || {
            self.log.report_corruption(source.offsets.start);
            Err(Stop::Unreadable)
        };
        let may_have_gaps = segment.compacted().is_some();
        let mut position = FIRST_FRAME;
        let mut next = source.offsets.start;
        let mut yield_at = FIRST_FRAME + YIELD_BYTES;
        let mut reader = FrameReader::default();
        loop {
            self.log.compactor.check()?;
            if position >= yield_at {
                yield_at = position + YIELD_BYTES;
                yield_now();
            }
            match reader.at(&segment, position).map_err(|e| Error::io("read", segment.path(), e))? {
                FrameRead::Batch { batch, end } => {
                    let header = batch.header();
                    if header.base_offset != next && !(may_have_gaps && header.base_offset > next) {
                        return damaged();
                    }
                    visit(&batch, batch.bytes())?;
                    position = end;
                    next = header.end_offset();
                }
                FrameRead::End => break,
                FrameRead::Hole(hole) if hole.resume_offset.is_none() && source.known.lost_from == Some(next) => break,
                FrameRead::Hole(_) => return damaged(),
            }
        }
        // If the next segment does not start where this one ends, records are missing. Compaction must not hide that.
        let end = segment.compacted().map_or(next, |compacted| compacted.end_offset);
        if end == source.offsets.end { Ok(()) } else { damaged() }
    }

    /// Rewrites the segments of `sources` that have records to remove, and merges small ones. `lesson` holds the last
    /// offset of each key.
    fn rewrite(&mut self, sources: &[InputSegment], lesson: &KeyScan) -> Result<()> {
        let producers = self.memory.producers.take().unwrap_or_default();
        let transactions = std::mem::take(&mut self.memory.transactions);
        let rewritten = self.rewrite_with(sources, lesson, &producers, &transactions.outcomes);
        self.memory.producers = Some(producers);
        self.memory.transactions = transactions;
        rewritten
    }

    fn rewrite_with(
        &mut self,
        sources: &[InputSegment],
        lesson: &KeyScan,
        producers: &HashMap<i64, Offset>,
        uncommitted: &Outcomes,
    ) -> Result<()> {
        let retention = i64::try_from(self.policy.delete_retention.as_millis()).unwrap_or(i64::MAX);
        let mut judge = RecordFilter {
            last: &lesson.last,
            scanned_to: lesson.scanned_to,
            producers,
            uncommitted,
            now: self.due_date(),
            delete_horizon: Some(Timestamp(self.now.0.saturating_add(retention))),
        };
        self.awaiting_after.clear();
        let mut group = None;
        for (at, source) in sources.iter().enumerate() {
            if source.offsets.start >= lesson.scanned_to {
                break;
            }
            // Segments are never merged across a recorded loss, which would then look like the work of compaction.
            self.finish(group.take_if(|open: &mut SegmentGroup| open.end != source.offsets.start), lesson)?;
            if self.is_input_deleted {
                break;
            }
            let next = sources.get(at + 1).filter(|next| next.offsets.start == source.offsets.end);
            self.awaiting_before.clone_from(&self.awaiting_after);
            let changes = if self.is_skipped(source) { Err(Stop::Unreadable) } else { self.changes(source, &judge) };
            let taken = match changes {
                Ok(true) => self.take(&mut group, source, &judge),
                Ok(false) if self.joins(group.as_ref(), source, next) => self.take(&mut group, source, &judge),
                Ok(false) => self.finish(group.take(), lesson).map_err(Stop::Failed),
                Err(stop) => Err(stop),
            };
            match taken {
                Ok(()) => {}
                Err(Stop::Failed(error)) => {
                    self.discard(group);
                    return Err(error);
                }
                Err(Stop::Unreadable | Stop::Enough) => {
                    self.mark_skipped(source);
                    self.finish(group.take(), lesson)?;
                    judge.delete_horizon = None;
                }
            }
            // A later run has to come across a skipped segment too.
            if judge.delete_horizon.is_some() && !self.is_input_deleted {
                self.resume.checked(group.as_ref().map_or(source.offsets.end, |open| open.bases[0]));
            }
        }
        self.finish(group, lesson)
    }

    /// Returns whether compaction has to rewrite the segment `source`. An uncompacted segment always qualifies. An
    /// already compacted one is scanned up to the first batch that the filter `judge` would change.
    fn changes(&mut self, source: &InputSegment, judge: &RecordFilter<'_>) -> Result<bool, Stop> {
        if source.is_dirty() {
            return Ok(true);
        }
        // A marker may need an expiry time because an earlier segment has lost its transaction's records.
        let has_no_news = judge.last.is_empty() || source.offsets.end <= self.resume.checked_to;
        if has_no_news && source.first_expiry() > self.due_date() && !source.has_producers() {
            return Ok(false);
        }
        let mut scratch = Scratch::after(&self.awaiting_before);
        let walked = self.scan_batches(source, |batch, _| match judge.judge(batch, &mut scratch)? {
            // Dropping an empty batch does not justify a rewrite.
            BatchRetention::Same | BatchRetention::Gone { removed: 0 } => Ok(()),
            BatchRetention::Changed { .. } | BatchRetention::Gone { .. } => Err(Stop::Enough),
        });
        match walked {
            Ok(()) => {
                self.awaiting_after = scratch.awaiting_marker;
                Ok(false)
            }
            Err(Stop::Enough) => Ok(true),
            Err(stop) => Err(stop),
        }
    }

    /// Returns whether the segment `source`, which compaction does not change, should still be copied in order to merge
    /// it with a neighbour. `group` is the output file in progress, and `next` is the following segment.
    fn joins(&self, group: Option<&SegmentGroup>, source: &InputSegment, next: Option<&InputSegment>) -> bool {
        let limit = self.log.settings().segment_bytes();
        match (group, next) {
            (Some(group), _) => group.output.len() + self.expected(source) <= limit,
            // Do not copy a large segment repeatedly just to absorb the small ones that follow it.
            (None, Some(next)) if source.known.bytes <= limit / 2 && !self.is_skipped(next) => {
                self.expected(source) + self.expected(next) <= limit
            }
            (None, _) => false,
        }
    }

    /// Estimates how many bytes of a segment will survive the compaction.
    fn expected(&self, source: &InputSegment) -> u64 {
        let bytes = source.known.bytes;
        if source.is_dirty() { (bytes as f64 * self.kept) as u64 } else { bytes }
    }

    /// Copies the records of `source` that the filter `judge` keeps to the output file in progress, `group`. Starts a
    /// new output file if there is none or they do not fit.
    fn take(
        &mut self,
        group: &mut Option<SegmentGroup>,
        source: &InputSegment,
        judge: &RecordFilter<'_>,
    ) -> Result<(), Stop> {
        if let Some(open) = group {
            let limit = self.log.settings().segment_bytes();
            if open.output.len() + self.expected(source) <= limit && self.add(open, source, judge, Some(limit))? {
                return Ok(());
            }
            self.finish_up_to(group.take(), judge.scanned_to)?;
        }
        let mut open = self.begin(source)?;
        let added = self.add(&mut open, source, judge, None);
        if added.is_ok() {
            *group = Some(open);
        } else {
            self.discard(Some(open));
        }
        added.map(drop)
    }

    fn begin(&mut self, source: &InputSegment) -> Result<SegmentGroup> {
        let LogSpec { fs, dir, owner, .. } = &self.log.spec;
        let base = source.offsets.start;
        let needed = self.expected(source);
        // Neither the disk budget nor the minimum free space applies here: compaction frees space, and may be the only
        // way to do so.
        let output = self.log.with_names(|| Output::begin(&**fs, dir, base, *owner))?;
        let output =
            output.map_err(|e| self.log.space_error("create", &FileName::Cleaned(base).path(dir), e, needed))?;
        Ok(SegmentGroup { output, bases: Vec::new(), end: base, bytes_in: 0, removed: 0, is_worth_it: false })
    }

    /// Copies the records of `source` that the filter `judge` keeps to the output file of `group`. Returns `false` if
    /// that would make the file longer than `limit` bytes. The partial copy is rolled back in that case, and also if
    /// the segment is unreadable.
    fn add(
        &mut self,
        group: &mut SegmentGroup,
        source: &InputSegment,
        judge: &RecordFilter<'_>,
        limit: Option<u64>,
    ) -> Result<bool, Stop> {
        let mark = group.output.mark();
        let before = group.output.len();
        let path = group.output.path().to_path_buf();
        let write_error = |e: io::Error| self.log.space_error("write", &path, e, source.known.bytes);
        let mut scratch = Scratch::after(&self.awaiting_before);
        let mut removed = 0;
        let mut changed = source.is_dirty();
        let walked = self.scan_batches(source, |batch, bytes| {
            let put = match judge.judge(batch, &mut scratch)? {
                BatchRetention::Same => group.output.put(bytes),
                BatchRetention::Changed { removed: gone } => {
                    removed += u64::from(gone);
                    changed = true;
                    group.output.put(&scratch.out)
                }
                BatchRetention::Gone { removed: gone } => {
                    removed += u64::from(gone);
                    changed = true;
                    Ok(())
                }
            };
            put.map_err(write_error)?;
            if limit.is_some_and(|limit| group.output.len() > limit) { Err(Stop::Enough) } else { Ok(()) }
        });
        match walked {
            Ok(()) => {
                if source.is_dirty() && source.known.bytes > 0 {
                    self.kept = (group.output.len() - before) as f64 / source.known.bytes as f64;
                }
                self.awaiting_after = scratch.awaiting_marker;
                // Merging two segments is worthwhile even if neither changes.
                group.is_worth_it |= changed || !group.bases.is_empty();
                group.bases.push(source.offsets.start);
                group.end = source.offsets.end;
                group.bytes_in += source.known.bytes;
                group.removed += removed;
                Ok(true)
            }
            Err(stop @ (Stop::Enough | Stop::Unreadable)) => {
                group.output.rollback_to(mark).map_err(write_error)?;
                if matches!(stop, Stop::Enough) { Ok(false) } else { Err(stop) }
            }
            Err(stop) => Err(stop),
        }
    }

    fn finish(&mut self, group: Option<SegmentGroup>, lesson: &KeyScan) -> Result<()> {
        self.finish_up_to(group, lesson.scanned_to)
    }

    /// Finishes the compaction output file of `group` and swaps it in for its input segments. `known_to` is the offset
    /// up to which keys were scanned; the new segment is marked as compacted no further than that.
    fn finish_up_to(&mut self, group: Option<SegmentGroup>, known_to: Offset) -> Result<()> {
        let Some(group) = group else { return Ok(()) };
        if !group.is_worth_it || self.is_input_deleted {
            self.discard(Some(group));
            return Ok(());
        }
        let SegmentGroup { output, bases, end, bytes_in, removed, .. } = group;
        let path = output.path().to_path_buf();
        let needed = output.len();
        let next_base = self.log.segment_around(end - 1).end;
        let finished = output.finish(self.log.file_cache(), end, known_to.min(end), next_base);
        let swapped = finished
            .map_err(|e| self.log.space_error("write", &path, e, needed))
            .and_then(|segment| self.log.before_truncation(end).map(|()| segment))
            .and_then(|segment| self.log.swap(self.memory, &bases, Arc::new(segment)));
        match swapped {
            Ok(Some(bytes_out)) => {
                self.done.segments_before += bases.len();
                self.done.segments_after += 1;
                self.done.bytes_in += bytes_in;
                self.done.bytes_out += bytes_out;
                self.done.records_removed += removed;
                Ok(())
            }
            // Retention has deleted an input segment in the meantime.
            Ok(None) => {
                self.is_input_deleted = true;
                Ok(())
            }
            Err(error) => {
                self.log.remove_output(bases[0]);
                Err(error)
            }
        }
    }

    /// Deletes the unfinished compaction output file of `group`.
    fn discard(&self, group: Option<SegmentGroup>) {
        if let Some(group) = group {
            let LogSpec { fs, .. } = &self.log.spec;
            // If this fails, the next open removes the file.
            let _ = self.log.with_names(|| fs.remove(group.output.path()));
        }
    }
}

/// The swap protocol, by which a new file replaces old segments.
impl Log {
    pub(super) fn remove_output(&self, base: Offset) {
        let LogSpec { fs, dir, .. } = &self.spec;
        let _ = self.with_names(|| fs.remove(&FileName::Cleaned(base).path(dir)));
    }

    /// Replaces the segments with base offsets `bases` by the rewritten `segment`, on disk and in the log's segment
    /// list. Returns the new segment's size in bytes, or `None` if the old segments no longer exist.
    fn swap(&self, memory: &mut CompactorState, bases: &[Offset], segment: Arc<Segment>) -> Result<Option<u64>> {
        let segments = &self.segments;
        let base = segment.base_offset();
        let _arranging = segments.lock_for_edit();
        if !segments.contains_run(bases) || bases.is_empty() && segment.end_offset() <= self.start() {
            self.remove_output(base);
            return Ok(None);
        }
        self.rename(FileName::Cleaned(base), FileName::Swap(base))?;
        // This is the commit point: from here on, recovery would complete the swap.
        if let Err(error) = self.put_in_place(bases, &segment) {
            memory.stuck.push(segment);
            memory.failure = Some(error.clone());
            return Err(error);
        }
        let known = SegmentStats {
            compacted: segment.compacted().copied(),
            bytes: segment.size(),
            lost_from: segment.compacted().map(|it| it.end_offset).filter(|end| *end < segment.end_offset()),
            is_skipped: false,
            first_time: AGE_UNKNOWN,
        };
        memory.known.retain(|base, _| !bases.contains(base));
        memory.known.insert(base, known);
        Ok(Some(segment.size()))
    }

    fn put_in_place(&self, bases: &[Offset], segment: &Arc<Segment>) -> Result<()> {
        let Log { segments, spec: LogSpec { fs, dir, .. }, .. } = self;
        if !seeded_bug!("compaction_swap_not_durable") {
            self.sync_dir()?;
        }
        segments.replace(bases, segment);
        let first = segment.base_offset();
        let covered = bases.strip_prefix(&[first]).unwrap_or(bases);
        for base in covered {
            let remove = |name: FileName| self.with_names(|| fs.remove(&name.path(dir)));
            // The segment may have no index file.
            let _ = remove(FileName::Index(*base))?;
            match remove(FileName::Segment(*base))? {
                // The missing file may be the one that is being repaired.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(|e| Error::io("remove", FileName::Segment(*base).path(dir), e))?,
            }
        }
        if !covered.is_empty() {
            // The `.swap` name must remain for as long as a crash could bring back one of the replaced files.
            self.sync_dir()?;
        }
        self.rename(FileName::Swap(first), FileName::Segment(first))?;
        let _ = self.with_names(|| segment.write_index(&**fs));
        self.spec.workers.announce_to_followers();
        Ok(())
    }

    fn rename(&self, from: FileName, to: FileName) -> Result<()> {
        let LogSpec { fs, dir, .. } = &self.spec;
        let from = from.path(dir);
        let to = to.path(dir);
        self.with_names(|| fs.rename(&from, &to))?.map_err(|e| Error::io("rename", &from, e))
    }

    fn sync_dir(&self) -> Result<()> {
        let LogSpec { fs, dir, .. } = &self.spec;
        fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e))
    }

    /// Runs `change`, which creates, renames or removes files. Fails without running it if the log was abandoned,
    /// because another broker may own the directory by now.
    pub(super) fn with_names<R>(&self, change: impl FnOnce() -> R) -> Result<R> {
        let compactor = &self.compactor;
        let _names = compactor.file_changes.lock();
        compactor.check().map_err(|closed| write_refusal(self).unwrap_or(closed))?;
        Ok(change())
    }
}

fn note_producer(producers: &mut HashMap<i64, Offset>, batch: &BatchView<'_>) {
    let header = batch.header();
    if header.producer_id >= 0 && !header.is_control() {
        let last = producers.entry(header.producer_id).or_default();
        *last = header.base_offset.max(*last);
    }
}
