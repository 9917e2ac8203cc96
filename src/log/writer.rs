//! The one hand that writes a log: gives offsets, appends, rolls.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::batch;
use crate::common::config::PAGE;
use crate::common::error::{Error, Result, is_full};
use crate::common::types::{LeaderEpoch, Offset, Timestamp};
use crate::log::append_times::needs_append_time;
use crate::log::disk_budget::{Spent, Taken};
use crate::log::{Log, LogSpec};
use crate::storage::frame;
use crate::storage::segment::header::Header;
use crate::storage::segment::writer::{Pace, SegmentWriter};
use crate::storage::segment::{FIRST_FRAME, Found, Span};

/// Bytes appended after which a sync is asked for, whatever the acks: so that neither a later sync nor the kernel's
/// limit of dirty pages makes everybody wait at once, and recovery has little to walk.
const FLUSH_BYTES: u64 = 32 << 20;

/// So much without a sync that somebody waits for is a stream.
const STREAM_BYTES: u64 = 1 << 20;
/// So are batches of this size, synced or not: to write zeros ahead of them takes the disk longer than it saves a sync.
const STREAM_BATCH_BYTES: u64 = 256 << 10;

/// How much is allocated at a time once the disk budget is nearly spent.
const SMALL_STEP_BYTES: u64 = 256 << 10;

/// The writer of one log. Its owner sees to it that there is one.
#[derive(Debug)]
pub(crate) struct LogWriter {
    log: Arc<Log>,
    current: Option<SegmentWriter>,
    end: Offset,
    is_marked_open: bool,
    /// When the first record of the last segment came, by the broker's clock; `None` while it has none.
    begun: Option<Timestamp>,
    /// Whether the last segment ages from its appends, so that the time of each is recorded.
    records_times: bool,
    bytes_unflushed: u64,
    records_unflushed: u64,
    /// Syncs that somebody had waited for when one was last noticed, and what was appended since.
    syncs_awaited: u64,
    bytes_since: u64,
}

/// A batch to be appended: encoded and checksummed, its base offset still open.
#[derive(Debug)]
pub(crate) struct Appending<'a> {
    /// The whole batch; base offset and leader epoch are patched here.
    pub(crate) bytes: &'a mut [u8],
    /// How many offsets it takes.
    pub(crate) count: u32,
    /// The latest of its timestamps.
    pub(crate) max_timestamp: Timestamp,
}

impl LogWriter {
    pub(crate) fn new(log: Arc<Log>, current: Option<SegmentWriter>, spares: &[u64]) -> Self {
        log.segments.take_left_over(spares);
        let end = log.end();
        if end > 0 {
            log.segments.append_times().load(&log.spec, end);
        }
        let begun = current.as_ref().and_then(|current| first_time(&log, current));
        let records_times = current.as_ref().is_some_and(|current| log.has_append_time(current.segment()));
        Self {
            log,
            current,
            end,
            begun,
            records_times,
            is_marked_open: false,
            bytes_unflushed: 0,
            records_unflushed: 0,
            syncs_awaited: 0,
            bytes_since: STREAM_BYTES,
        }
    }

    /// Appends a batch and returns its first offset. When this returns the batch is in the page cache and readable.
    ///
    /// # Errors
    /// [`Error::StorageFull`] and [`Error::Io`]: nothing was appended, and a later append may succeed.
    /// [`Error::Fenced`]: this or an earlier write failed, and no later one will succeed.
    pub(crate) fn append(&mut self, appending: Appending<'_>) -> Result<Offset> {
        let Appending { bytes, count, max_timestamp } = appending;
        if let Some(fence) = self.log.fence() {
            return Err(fence.error(self.log.partition()));
        }
        self.mark_open()?;
        self.log.flush.resume_after_full_disk(&self.log)?;
        let now = self.log.spec.clock.now();
        if self.is_old(now) {
            self.roll(bytes.len())?;
        }
        let base_offset = self.end;
        let span = Span { base_offset, end_offset: base_offset + u64::from(count), max_timestamp };
        batch::patch(bytes, base_offset, EPOCH);
        let pace = self.pace(bytes.len() as u64);
        self.make_room(bytes.len())?;
        let Self { log, current, .. } = self;
        let current = current.as_mut().expect("there is room");
        self.records_times = self.records_times || needs_append_time(&log.spec, bytes, max_timestamp, now);
        if self.records_times {
            log.segments.append_times().record(current.segment().base_offset()..span.end_offset, now);
        }
        if let Err(error) = current.append(bytes, span, pace) {
            return Err(write_failed(log, current, bytes.len(), error));
        }
        if current.wants_pages(pace, bytes.len()) {
            log.prepare_soon();
        }
        self.begun.get_or_insert(now);
        self.end = span.end_offset;
        self.log.publish(self.end);
        self.ask_for_flush(bytes.len() as u64, count);
        Ok(base_offset)
    }

    /// From here on a crash must be seen as one.
    fn mark_open(&mut self) -> Result<()> {
        if !self.is_marked_open {
            self.log.flush.mark_open(&self.log)?;
            self.is_marked_open = true;
        }
        Ok(())
    }

    /// Whether the last segment's first record is too old for another to follow it.
    fn is_old(&self, now: Timestamp) -> bool {
        let age = self.begun.and_then(|begun| u64::try_from(now.0.saturating_sub(begun.0)).ok());
        age.is_some_and(|age| age >= self.log.spec.settings.segment_age_ms())
    }

    /// Begins a new segment if the last one is too old, or if everything in it is and the log still ends at `expired`:
    /// only sealed segments can be let go, or repaired. [`Offset::MAX`] stands for any end. Whether it did.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn roll_if_old(&mut self, now: Timestamp, expired: Option<Offset>) -> Result<bool> {
        let is_forced = expired == Some(Offset::MAX);
        // After a crash the last segment may be sealed, with none behind it.
        let last = if is_forced { self.log.segments.base_of(self.end) } else { self.segment() };
        let is_empty = last.is_none_or(|base| base == self.end);
        let is_to_roll = is_forced || self.is_old(now) || expired == Some(self.end);
        if is_empty || !is_to_roll || self.log.fence().is_some() {
            return Ok(false);
        }
        self.mark_open()?;
        self.roll(0)?;
        Ok(true)
    }

    /// Allocates a little of the last segment for a small append, whatever `min_free_bytes` and the disk budget say. It
    /// often needs no space: a restart only forgets which blocks the segment has. A failure is left to the append.
    pub(crate) fn allocate_beyond_limits(&mut self) {
        const SMALL_APPEND: usize = 512;
        let Some(current) = &mut self.current else { return };
        let Some(lacking) = current.lacks(SMALL_APPEND) else { return };
        let _ = [16 << 10, 1 << 10]
            .into_iter()
            .any(|bytes: u64| current.reserve(lacking.start..lacking.end.min(lacking.start + bytes)).is_ok());
    }

    /// Where the next batch goes.
    pub(crate) fn end(&self) -> Offset {
        self.end
    }

    /// Where the segment begins that is written to; `None` before the first.
    pub(crate) fn segment(&self) -> Option<Offset> {
        self.current.as_ref().map(|current| current.segment().base_offset())
    }

    /// Whether appends stream, or somebody waits for the disk between them.
    fn pace(&mut self, bytes: u64) -> Pace {
        let awaited = self.log.flush.syncs_awaited();
        // No sender waits for the sync of a replica.
        if bytes >= STREAM_BATCH_BYTES || self.log.is_replica() {
            self.bytes_since = STREAM_BYTES;
        } else if awaited != self.syncs_awaited {
            (self.syncs_awaited, self.bytes_since) = (awaited, 0);
        }
        self.bytes_since = self.bytes_since.saturating_add(bytes);
        if self.bytes_since > STREAM_BYTES { Pace::Stream } else { Pace::Synced }
    }

    /// Has the last segment take the next `len` bytes, with blocks for them.
    fn make_room(&mut self, len: usize) -> Result<()> {
        if self.current.as_ref().is_none_or(|current| !current.has_room(len)) {
            self.roll(len)?;
        }
        let current = self.current.as_mut().expect("`roll` has seen to it");
        reserve(&self.log, current, len)
    }

    /// Seals the last segment and begins a new one. Nothing is synced here. If it fails no record has changed.
    fn roll(&mut self, len: usize) -> Result<()> {
        let log = &self.log;
        if let Some(current) = &mut self.current {
            reserve_seal(log, current)?;
        }
        let is_half_empty = |current: &SegmentWriter| current.has_room(len.max(current.segment().size() as usize / 2));
        let is_slow = self.current.as_ref().is_some_and(is_half_empty);
        let LogSpec { fs, owner, settings, .. } = &log.spec;
        // A batch that is larger than a segment gets one that fits it (F-12).
        let bytes = settings.segment_bytes().max(frame::end_of(FIRST_FRAME, len as u64).next_multiple_of(PAGE));
        let spare = log.segments.take_spare(log, bytes, FIRST_FRAME + len as u64)?;
        let (generation, base_offset) = (fs.random(), self.end);
        let header = Header { generation, base_offset, bytes, owner: *owner, compacted: None };
        let failed = |e| log.space_error("begin a segment in", &log.spec.dir, e, bytes);
        // An empty segment that is too small for the batch has the new one's name, so it is replaced and not sealed. The
        // recovery point may already be in it: the new header must be durable before the rename.
        let replaces = self.segment() == Some(base_offset);
        let sync_header = || if replaces { fs.open(spare.path())?.sync_data() } else { Ok(()) };
        if let Err(error) = spare.label(&header).and_then(|()| sync_header()) {
            log.segments.give_back(spare);
            return Err(failed(error));
        }
        // Sealed before the next one has its name: a process that dies between the two leaves a log that ends in a
        // sealed segment, and not one that looks as if frames were missing. Should the name fail, the next append
        // tries again.
        if let Some(current) = self.current.as_mut().filter(|_| !replaces)
            && let Err(error) = current.seal()
        {
            log.segments.give_back(spare);
            return Err(write_failed(log, current, 0, error));
        }
        self.current.take_if(|_| !replaces);
        let next = SegmentWriter::create(&**fs, spare, header).map_err(|(spare, error)| {
            log.segments.give_back(spare);
            failed(error)
        })?;
        event!(target: "headwater::log::writer", DEBUG, "a segment is begun", partition = log.partition(), base_offset = base_offset);
        log.segments.push(next.segment(), next.allocated());
        log.flush.begin_segment(Arc::clone(next.segment()));
        self.current = Some(next);
        (self.begun, self.records_times) = (None, false);
        if self.end > 0 {
            log.segments.expect(self.bytes_since > STREAM_BYTES, is_slow);
            log.prepare_soon();
        }
        Ok(())
    }

    /// Sees to it that what nobody waits for reaches the disk in time.
    fn ask_for_flush(&mut self, bytes: u64, records: u32) {
        self.bytes_unflushed += bytes;
        self.records_unflushed += u64::from(records);
        let has_many = self.log.spec.settings.flush_messages().is_some_and(|limit| self.records_unflushed >= limit);
        if has_many || self.bytes_unflushed >= FLUSH_BYTES {
            (self.bytes_unflushed, self.records_unflushed) = (0, 0);
            self.log.request_flush();
        } else {
            self.log.schedule_flush();
        }
    }
}

/// There are no leaders to count yet.
const EPOCH: LeaderEpoch = 0;

/// Handles a failed write of a batch of `len` bytes. Where allocation reserves nothing, a full disk shows here, and the
/// write is undone. Any other failure fences the log.
fn write_failed(log: &Log, current: &mut SegmentWriter, len: usize, error: io::Error) -> Error {
    if !is_full(&error) || current.segment().reserves_blocks() {
        return log.flush.fence_off(log, error);
    }
    current.undo_write(len);
    log.space_error("write", current.segment().path(), error, len as u64)
}

/// Allocates the few bytes of a seal. The limits do not hold that back, because only a sealed segment can be deleted.
fn reserve_seal(log: &Log, current: &mut SegmentWriter) -> Result<()> {
    let seal = current.lacks(0).map(|more| more.start..more.end.min(more.start + frame::HEAD_LEN));
    let reserved = current.clear_residue().and_then(|()| seal.map_or(Ok(()), |seal| current.reserve(seal)));
    reserved.map_err(|e| log.space_error("allocate blocks for", current.segment().path(), e, frame::HEAD_LEN))
}

fn reserve(log: &Log, current: &mut SegmentWriter, len: usize) -> Result<()> {
    current.clear_residue().map_err(|e| log.space_error("zero", current.segment().path(), e, len as u64))?;
    let Some(mut more) = current.lacks(len) else { return Ok(()) };
    // Near the end of the budget, a large step ahead would delete records or be refused while the batch still fits.
    if !log.spec.budget.is_below_mark(more.end - more.start) {
        let needed = frame::end_of(more.start, len as u64) + 2 * frame::HEAD_LEN;
        more.end = more.end.min(needed.max(more.start + SMALL_STEP_BYTES));
    }
    let _taken = log.check_space(more.end - more.start)?;
    let path = current.segment().path().to_path_buf();
    let needed = more.end - more.start;
    current.reserve(more).map_err(|e| log.space_error("allocate blocks for", &path, e, needed))?;
    log.segments.note_bytes(current.allocated());
    Ok(())
}

/// Estimates when the first record of a segment from an earlier session was appended. It is never later than now.
fn first_time(log: &Log, current: &SegmentWriter) -> Option<Timestamp> {
    let Found::Batch { batch, .. } = current.segment().at(FIRST_FRAME) else { return None };
    let now = log.spec.clock.now();
    let timestamp = Some(batch.header().max_timestamp).filter(|timestamp| timestamp.0 >= 0);
    let recorded = log.segments.append_times().first(current.segment().base_offset());
    timestamp.into_iter().chain(recorded).chain([now]).min()
}

impl Log {
    /// Refuses to take the last bytes of the disk, or of the broker's budget. What it gives is to be held until they are
    /// allocated.
    pub(crate) fn check_space(&self, needed: u64) -> Result<Taken<'_>> {
        let LogSpec { fs, dir, min_free, budget, .. } = &self.spec;
        if *min_free > 0 {
            let free = fs.free_space(dir).map_err(|e| Error::io("ask for free space of", dir, e))?;
            if free < min_free.saturating_add(needed) {
                budget.note_refused(needed);
                let (path, min_free) = (dir.clone(), *min_free);
                return Err(Error::StorageFull { path, free, needed, min_free, budget: None });
            }
        }
        budget.take(needed, self.overdraft()).map_err(|Spent { limit, left }| {
            let (path, min_free) = (dir.clone(), *min_free);
            Error::StorageFull { path, free: left, needed, min_free, budget: Some(limit) }
        })
    }

    /// Returns by how much this log may exceed the budget, so that a spent budget can still be freed.
    fn overdraft(&self) -> u64 {
        if self.partition().topic.is_internal() {
            // Commits and acks are what frees consumed records. The broker's own logs keep themselves short.
            u64::MAX
        } else if self.is_replica() && self.settings().config().retention.until_consumed {
            // The batch is committed, and the deletion that would make room can only be applied after it. Producers are
            // rejected earlier, by `Topic::check_budget`.
            self.spec.budget.limit().unwrap_or(0)
        } else {
            0
        }
    }

    /// Returns whether the budget is nearly spent, or the last allocation that was refused would be refused again.
    pub(crate) fn is_short_of_space(&self) -> bool {
        let LogSpec { fs, dir, min_free, budget, .. } = &self.spec;
        let refused = budget.refused();
        !budget.is_below_mark(0)
            || budget.limit().is_some_and(|limit| budget.used().saturating_add(refused) > limit)
            || refused > 0 && fs.free_space(dir).is_ok_and(|free| free < min_free.saturating_add(refused))
    }

    /// What the system said when it was asked for space.
    pub(crate) fn space_error(&self, what: &'static str, path: &Path, error: io::Error, needed: u64) -> Error {
        if !is_full(&error) {
            return Error::io(what, path, error);
        }
        let LogSpec { fs, dir, min_free, budget, .. } = &self.spec;
        budget.note_refused(needed);
        let free = fs.free_space(dir).unwrap_or(0);
        Error::StorageFull { path: path.to_path_buf(), free, needed, min_free: *min_free, budget: None }
    }
}
