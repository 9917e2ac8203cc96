//! A reader's position in a log. A cursor returns verified batches in order: borrowed from a mapped segment, copied
//! from its file, or received from another node.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};

use crate::log::following::Following;
use crate::storage::segment::reader::FrameReader;

use crate::batch::{BatchError, Compression};
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::batch_cursor::{self, BatchBody, BatchCursor};
use crate::log::proxy::{ReadContext, Reader, Received, Taken};
use crate::log::read_ahead::ReadAhead;
use crate::log::repair_queue::RepairCandidate;
use crate::platform::time::Deadline;
use crate::storage::file_name::FileName;
use crate::storage::frame::{FrameLocation, HEAD_LEN};
use crate::storage::segment::{FIRST_FRAME, FrameRead, Segment};

/// A read position in a log.
#[derive(Debug)]
pub(crate) struct Cursor {
    log: Arc<Log>,
    next: Offset,
    /// The position that an earlier reader reached, possibly on another node. If this replica ends before that offset,
    /// the cursor waits for it to catch up instead of reporting an offset out of range.
    resumed_at: Offset,
    /// The segment that contains the next offset to read, and the byte position to continue at. `None` after a seek,
    /// and while the cursor is parked.
    place: Option<(Arc<Segment>, u64)>,
    /// The place of a [parked](Self::park) cursor.
    parked: Option<(Weak<Segment>, u64)>,
    /// The reader that prefetches batches if the log is stored on other nodes. `None` until the first read, and after a
    /// seek.
    reader: Option<Reader>,
    /// What that reader shares with its consumer.
    pub(crate) context: ReadContext,
    skipped: Vec<Corruption>,
    /// The segment whose repair the cursor last had to wait for.
    awaited: Option<RepairCandidate>,
    read_ahead: ReadAhead,
    frames: FrameReader,
}

/// A verified batch of an open log.
pub(crate) type Fetched = batch_cursor::Fetched<Body>;

/// The storage that holds the bytes of a batch of an open log.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    /// A byte range of a segment, which stays mapped.
    Mapped(Arc<Segment>, Range<u64>),
    /// A copy of the batch at a byte position of a segment.
    Copied(Arc<(Vec<u8>, Arc<Segment>, u64)>),
    /// A buffer received from another node.
    Received(Arc<Vec<u8>>),
}

impl BatchBody for Body {
    #[inline]
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Mapped(segment, bytes) => segment.bytes(bytes.clone()),
            Self::Copied(copy) => &copy.0,
            Self::Received(bytes) => bytes,
        }
    }

    #[inline(always)]
    fn buffer(&self) -> &[u8] {
        match self {
            Self::Mapped(segment, bytes) => segment.bytes(bytes.start..segment.committed()),
            Self::Copied(copy) => &copy.0,
            Self::Received(bytes) => bytes,
        }
    }
}

impl Fetched {
    /// Wraps an uncompressed batch with these `offsets` that has been verified.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn in_memory(bytes: Vec<u8>, offsets: Range<Offset>) -> Self {
        Self::new(Body::Received(Arc::new(bytes)), offsets, false)
    }

    /// Returns a shared handle to all bytes appended to this batch's segment so far, so that the batch can be sent
    /// without copying. If the batch came from another node, the handle covers only the batch.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn committed(&self) -> Committed {
        match &self.body {
            Body::Mapped(segment, _) => Committed(Body::Mapped(Arc::clone(segment), 0..segment.committed())),
            copy @ (Body::Copied(_) | Body::Received(_)) => Committed(copy.clone()),
        }
    }

    /// Returns the batch's byte range within `committed`, or `None` if `committed` does not contain the batch.
    #[cfg(feature = "queues")]
    pub(crate) fn range_in(&self, committed: &Committed) -> Option<Range<usize>> {
        match (&self.body, &committed.0) {
            (Body::Mapped(segment, bytes), Body::Mapped(lent, committed)) => {
                let is_there = Arc::ptr_eq(segment, lent) && bytes.end <= committed.end;
                is_there.then_some(bytes.start as usize..bytes.end as usize)
            }
            (Body::Copied(copy), Body::Copied(lent)) => Arc::ptr_eq(copy, lent).then_some(0..copy.0.len()),
            (Body::Received(bytes), Body::Received(lent)) => Arc::ptr_eq(bytes, lent).then_some(0..bytes.len()),
            _ => None,
        }
    }

    /// Returns the path of the batch's segment file, or a placeholder if the batch came from another node.
    pub(crate) fn path(&self) -> &Path {
        match &self.body {
            Body::Mapped(segment, _) => segment.path(),
            Body::Copied(copy) => copy.1.path(),
            Body::Received(_) => Path::new(Corruption::RECEIVED),
        }
    }

    pub(crate) fn position(&self) -> u64 {
        match &self.body {
            Body::Mapped(_, bytes) => bytes.start,
            Body::Copied(copy) => copy.2,
            Body::Received(_) => 0,
        }
    }
}

/// An immutable prefix of a segment, which stays mapped while this value lives, or a batch received from another node.
#[derive(Debug)]
pub(crate) struct Committed(Body);

impl AsRef<[u8]> for Committed {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes()
    }
}

impl Cursor {
    /// Creates a cursor whose next read starts at `offset`. It copies the batches, so a failing disk causes an error.
    pub(crate) fn new(log: Arc<Log>, offset: Offset) -> Self {
        Self {
            log,
            next: offset,
            resumed_at: 0,
            place: None,
            parked: None,
            reader: None,
            context: ReadContext::default(),
            skipped: Vec::new(),
            awaited: None,
            read_ahead: ReadAhead::default(),
            frames: FrameReader::default(),
        }
    }

    /// Creates a cursor for a consumer, which borrows the batches from the segments' maps.
    pub(crate) fn mapped(log: Arc<Log>, offset: Offset) -> Self {
        Self { frames: FrameReader::mapped(), ..Self::new(log, offset) }
    }

    /// Creates a cursor at the frame at byte `position` of `segment`. The position must come from the segment's index.
    pub(crate) fn at_position(log: Arc<Log>, segment: &Arc<Segment>, position: u64) -> Self {
        let next = match FrameReader::default().at(segment, position) {
            Ok(FrameRead::Batch { batch, .. }) => batch.header().base_offset,
            Ok(FrameRead::End | FrameRead::Hole(_)) => segment.base_offset(),
            Err(_) => return Self::new(Arc::clone(&log), segment.base_offset().max(log.start())),
        };
        // The log may begin within the segment.
        let next = next.max(log.start());
        Self { place: Some((Arc::clone(segment), position)), ..Self::new(log, next) }
    }

    /// Marks the current position as one that an earlier reader has reached. That reader may have used another node, so
    /// the cursor waits if this replica lags behind the position.
    pub(crate) fn resume(&mut self) {
        if self.log.is_replica() {
            self.resumed_at = self.next;
        }
    }

    /// Moves the cursor to `offset`. The next read checks whether the offset is in range.
    pub(crate) fn seek(&mut self, offset: Offset) {
        if offset != self.next {
            self.next = offset;
            self.place = None;
            self.parked = None;
            self.reader = None;
            self.awaited = None;
        }
    }

    /// Stops keeping the current segment mapped. If something else keeps it mapped, the next read continues at the same
    /// byte position. Otherwise that read opens the segment again.
    ///
    /// A cursor parks itself at the end of the log, because a process may have far more idle partitions than memory maps.
    pub(crate) fn park(&mut self) {
        if let Some((segment, position)) = self.place.take() {
            self.parked = Some((Arc::downgrade(&segment), position));
            self.frames.release();
        }
    }

    /// Lets a background thread prepare the pages that the cursor reads next, if it is replaying a backlog. If the reader
    /// `has_finished` with the batches returned so far, their pages may be unmapped until they are accessed again.
    pub(crate) fn read_ahead(&mut self, has_finished: bool) {
        let advance = if has_finished { ReadAhead::advance } else { ReadAhead::advance_holding };
        if let Some((segment, position)) = &self.place
            && let frame = (FrameLocation { generation: segment.generation(), position: *position })
            && let Some(job) = advance(&mut self.read_ahead, segment.map(), frame)
            && self.log.spec.fs.allows_threads()
        {
            // Without the thread, the reader faults the pages in itself.
            let _ = self.log.spec.workers.read_ahead.submit(job);
        }
    }

    /// Returns the log from which the next read takes its batch.
    pub(crate) fn log(&self) -> &Arc<Log> {
        self.log.current()
    }

    /// Returns whether the cursor keeps a segment mapped.
    pub(crate) fn holds_segment(&self) -> bool {
        self.place.is_some()
    }

    /// Returns the next offset to read. This can be past the end of the last returned batch if compaction has left a
    /// gap.
    pub(crate) fn position(&self) -> Offset {
        self.next
    }

    /// Returns whether a read of a log on other nodes would make progress: a batch or an error has arrived, or the read
    /// is needed to start the prefetching.
    pub(crate) fn has_received(&self) -> bool {
        self.log.is_superseded() || self.reader.as_ref().is_none_or(Reader::is_ready)
    }

    /// Returns whether the log is on other nodes, and the cursor is not known to be at its end.
    pub(crate) fn expects_more(&self) -> bool {
        self.log.remote().is_some() && self.reader.as_ref().is_none_or(Reader::expects_more)
    }

    /// Returns the corrupt ranges that were skipped since the last call.
    pub(crate) fn take_skipped(&mut self) -> Vec<Corruption> {
        std::mem::take(&mut self.skipped)
    }

    /// Returns the next batch that ends after the position and starts below `visible`, or `None` if there is none yet.
    ///
    /// Batches are returned whole, so the first one may start before the position. The last may have grown beyond `visible`, but
    /// only by records that were visible as soon as they were appended. In a compacted log, offsets may be
    /// missing before and inside a batch, and a batch may have no records.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if the position is not in the log. [`Error::Damaged`] unless the policy is to skip
    /// corruption; the position then stays at the start of the corrupt range. [`Error::Io`] if a segment cannot be
    /// opened or read. [`Error::Timeout`] if the log is a proxy and no replica responds.
    pub(crate) fn next(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        if !self.log.is_superseded() {
            match self.read(visible) {
                // The log was replaced during the read, and its files were removed.
                Err(_) if self.log.is_superseded() => {}
                read => {
                    if self.next >= visible && self.place.is_some() && self.next >= self.log.end() {
                        self.park();
                    }
                    return read;
                }
            }
        }
        self.log = Arc::clone(self.log.current());
        self.place = None;
        self.parked = None;
        self.reader = None;
        self.next(visible.min(self.log.end()))
    }

    /// Stops prefetching a log on other nodes until the next read, and frees the batches that have arrived.
    pub(crate) fn stop_prefetch(&mut self) {
        self.reader = None;
    }

    /// Returns the next batch of a log on other nodes, if it has arrived. Starts the prefetching if necessary.
    ///
    /// # Errors
    /// [`Error::Diverged`] with the offset from which the records that were read are no longer those of the log.
    fn receive(&mut self) -> Result<Option<Fetched>> {
        let Self { log, reader, context, next, .. } = self;
        let Some(remote) = log.remote() else { return Ok(None) };
        let taken = reader.get_or_insert_with(|| remote.read_from(*next, context)).take();
        // After an error, the next read restarts the prefetching.
        match taken.inspect_err(|_| *reader = None)? {
            Taken::Batch(Received { bytes, offsets, leader_epoch, is_compressed }) => {
                context.epochs.iter().for_each(|epochs| epochs.add(leader_epoch, offsets.start));
                *next = offsets.end;
                return Ok(Some(Fetched::new(Body::Received(bytes), offsets, is_compressed)));
            }
            // Compaction may have removed all records before that offset.
            Taken::Awaiting(awaited) => *next = awaited.max(*next),
            Taken::Diverged(divergence) => {
                *reader = None;
                let offset = context.epochs.as_ref().map_or(divergence.end, |epochs| epochs.common_end(divergence));
                if offset < *next {
                    return Err(Error::Diverged { partition: log.partition().clone(), offset });
                }
                // Only prefetched records were lost, or the epoch of the position has never had a record.
                if let Some(epochs) = context.epochs.as_ref().filter(|it| it.epoch_at(*next) > Some(divergence.epoch)) {
                    epochs.restart(*next, Some(divergence.epoch));
                }
                *reader = Some(remote.read_from(*next, context));
            }
        }
        Ok(None)
    }

    fn read(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        if self.log.remote().is_some() {
            return self.receive();
        }
        loop {
            if self.next < self.log.start() || self.next > self.log.known_end().max(self.resumed_at) {
                return Err(self.out_of_range());
            }
            // The position is in the log but not visible, for example because a failed fsync has hidden the unsynced
            // records.
            if self.next >= visible {
                return Ok(None);
            }
            let Some((segment, position)) = self.locate()? else { continue };
            let segment_end = segment.end_offset();
            // All records of this segment were read. A missing seal loses no records, so it is ignored.
            if self.next >= segment_end {
                continue;
            }
            segment.reach(position);
            let verified = self.read_ahead.verified(segment.map());
            let is_copied = !verified.contains(&position) && !self.frames.borrows(&segment, position);
            let frame = match is_copied {
                true => self.frames.at(&segment, position),
                false => segment.at_trusting(position, &verified),
            };
            match frame.map_err(|error| Error::io("read", segment.path(), error))? {
                FrameRead::Batch { batch, end } => {
                    let header = batch.header();
                    let offsets = header.base_offset..header.end_offset();
                    // In a compacted segment, a gap in the offsets is the work of compaction: a lost frame would show
                    // as a corrupt range.
                    if offsets.start > self.next && segment.compacted().is_none() {
                        self.place = Some((Arc::clone(&segment), position));
                        self.handle_corruption(segment.path(), position, offsets.start, "offsets are missing")?;
                        continue;
                    }
                    // A gap left by compaction extends to the high watermark.
                    if offsets.start >= visible {
                        self.next = visible;
                        self.place = Some((segment, position));
                        return Ok(None);
                    }
                    let start = position + HEAD_LEN;
                    let bytes = start..start + header.batch_len as u64;
                    self.place = Some((Arc::clone(&segment), end));
                    if offsets.end <= self.next {
                        continue;
                    }
                    if offsets.end > visible && segment.file().has_grown() {
                        self.log.await_published(offsets.end);
                    }
                    self.next = offsets.end;
                    let is_compressed = header.compression() != Compression::None;
                    let body = match is_copied {
                        true => Body::Copied(Arc::new((batch.bytes().into(), Arc::clone(&segment), start))),
                        false => Body::Mapped(segment, bytes),
                    };
                    return Ok(Some(Fetched::new(body, offsets, is_compressed)));
                }
                FrameRead::End => self.leave(&segment)?,
                // The corrupt range precedes the position, so it does not affect this reader.
                FrameRead::Hole(hole) if hole.resume_offset.is_some_and(|offset| offset <= self.next) => {
                    self.place = Some((segment, hole.resume));
                }
                FrameRead::Hole(hole) => {
                    let to = hole.resume_offset.unwrap_or(segment_end).max(self.next);
                    self.place = Some((Arc::clone(&segment), position));
                    self.handle_corruption(segment.path(), hole.position, to, hole.reason)?;
                    self.place = hole.resume_offset.map(|_| (segment, hole.resume));
                }
            }
        }
    }

    /// Returns the next batch like [`next`](Self::next), but returns `None` instead of an error at a segment that is
    /// being repaired. The caller should then wait for the partition's next notification.
    #[inline]
    pub(crate) fn next_when_repaired(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        if self.awaits_repair() {
            return Ok(None);
        }
        let found = self.next(visible);
        self.awaited = if let Err(Error::Damaged(_)) = found { self.log.report_corruption(self.next) } else { None };
        if self.awaited.is_some() { Ok(None) } else { found }
    }

    /// Returns whether the cursor has stopped at a corrupt range that is still being repaired.
    pub(crate) fn awaits_repair(&self) -> bool {
        self.awaited.is_some_and(|candidate| self.log.spec.workers.repair_queue.is_awaited(candidate))
    }

    /// Returns the next batch like [`next`](Self::next). If the cursor reaches a corrupt segment that is being
    /// repaired, blocks until the repair ends or `deadline` passes.
    pub(crate) fn next_by(&mut self, visible: Offset, deadline: Deadline) -> Result<Option<Fetched>> {
        loop {
            let found = self.next_when_repaired(visible);
            let Some(candidate) = self.awaited.take() else { return found };
            if !self.log.spec.workers.repair_queue.wait(candidate, deadline) {
                return self.next(visible);
            }
        }
    }

    /// Returns the segment and byte position to read next, or `None` if a corrupt segment was skipped.
    fn locate(&mut self) -> Result<Option<(Arc<Segment>, u64)>> {
        let unpark = |(segment, position): (Weak<Segment>, u64)| Some((segment.upgrade()?, position));
        if let Some(place) = self.place.take().or_else(|| self.parked.take().and_then(unpark)) {
            return Ok(Some(place));
        }
        match self.log.segments.open(&self.log, self.next) {
            Ok(segment) => {
                let is_first = segment.base_offset() == self.next;
                let position =
                    if is_first { FIRST_FRAME } else { segment.position_before(&mut self.frames, self.next) };
                Ok(Some((segment, position)))
            }
            // Retention deleted the segment after the range check. This is not corruption.
            Err(_) if self.next < self.log.start() => Err(self.out_of_range()),
            Err(Error::Damaged(damage)) if self.pass_recorded_loss(damage.to)? => Ok(None),
            Err(Error::Damaged(damage)) => {
                self.log.alert_corruption(&damage);
                if !self.skips_corruption() {
                    return Err(Error::Damaged(damage));
                }
                self.log.quarantine_file(&damage.path);
                let damage = Corruption { from: self.next.max(damage.from), ..(*damage).clone() };
                self.next = self.next.max(damage.to);
                self.skipped.push(damage);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Moves the cursor from the end of `segment` to the next segment, and checks for a missing file in between.
    fn leave(&mut self, segment: &Arc<Segment>) -> Result<()> {
        let end = segment.end_offset();
        if let Some(compacted) = segment.compacted() {
            self.next = self.next.max(compacted.end_offset);
        }
        if end > self.next {
            // The segment was sealed at this offset, so another segment started here and its file is missing.
            let missing = FileName::Segment(self.next).path(&self.log.spec.dir);
            self.handle_corruption(&missing, 0, end, "the file is missing")?;
        }
        self.place = None;
        Ok(())
    }

    fn skips_corruption(&self) -> bool {
        self.log.skips_corruption()
    }

    /// Skips the offsets from the position up to at most `to` if recovery has recorded their loss, and returns whether it
    /// has. The recovery that recorded the loss has raised the alert.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the policy is to refuse corruption, because such a reader may not look at the skipped ranges.
    /// There are two exceptions, since the operator has accepted the loss: a reader at the log start offset has no
    /// earlier records to continue, and the broker must be able to load its own state.
    fn pass_recorded_loss(&mut self, to: Offset) -> Result<bool> {
        let log = &self.log;
        let Some(loss) = log.losses.explain(log.partition(), log.dir(), self.next..to) else { return Ok(false) };
        if !self.skips_corruption() && self.next > log.start() && !log.partition().topic.is_internal() {
            return Err(Error::Damaged(Arc::new(loss)));
        }
        self.next = loss.to;
        self.skipped.push(loss);
        Ok(true)
    }

    /// Handles corrupt offsets from the cursor's next offset up to `to`: skips them or returns an error, as the
    /// broker's corruption policy says. `position` is the byte position of the corruption in the file `path`.
    fn handle_corruption(&mut self, path: &Path, position: u64, to: Offset, reason: &'static str) -> Result<()> {
        if self.pass_recorded_loss(to)? && self.next == to {
            return Ok(());
        }
        let damage = Corruption {
            partition: self.log.partition().clone(),
            path: path.to_path_buf(),
            position,
            from: self.next,
            to,
            reason,
        };
        self.log.alert_corruption(&damage);
        if !self.skips_corruption() {
            if self.log.is_replica() {
                self.log.report_corruption(self.next);
                // The repair may replace the file before the next read.
                self.place = None;
            }
            return Err(Error::Damaged(Arc::new(damage)));
        }
        self.log.quarantine_file(path);
        self.next = to;
        if damage.from < damage.to {
            self.skipped.push(damage);
        }
        Ok(())
    }

    fn out_of_range(&self) -> Error {
        Error::OffsetOutOfRange {
            partition: self.log.partition().clone(),
            offset: self.next,
            first: self.log.start(),
            end: self.log.end(),
        }
    }
}

impl BatchCursor for Cursor {
    type Body = Body;

    fn position(&self) -> Offset {
        self.next
    }

    fn rewind(&mut self, offset: Offset) {
        self.seek(offset);
    }

    #[inline]
    fn next_batch(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        self.next_when_repaired(visible)
    }

    #[inline]
    fn following<'a>(&self, last: &'a Fetched, visible: Offset) -> Option<Following<'a>> {
        let (Body::Mapped(segment, bytes), Some((current, position))) = (&last.body, &self.place) else {
            return None;
        };
        let is_next = Arc::ptr_eq(segment, current) && !last.is_compressed && self.next == last.offsets.end;
        (is_next && self.next >= self.log.start() && !self.log.is_superseded()).then(|| {
            let following = Following {
                offsets: self.next..visible.min(segment.end_offset()),
                buffer: last.buffer(),
                buffer_at: bytes.start,
                verified: self.read_ahead.verified(segment.map()),
                next: FrameLocation { generation: segment.generation(), position: *position },
                passed: None,
            };
            following.within(self.frames.borrowable_end(segment, *position))
        })
    }

    #[inline]
    fn pass(&mut self, following: &Following<'_>) {
        self.next = following.offsets.start;
        if self.next > following.offsets.end
            && self.place.as_ref().is_some_and(|(segment, _)| segment.file().has_grown())
        {
            self.log.await_published(self.next);
        }
        self.place.iter_mut().for_each(|(_, position)| *position = following.next.position);
    }

    fn unreadable(&self, fetched: &Fetched, error: BatchError) -> Error {
        self.log.unreadable(fetched, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::config::{OnCorruption, TopicConfig};
    use crate::log::LogSpec;

    /// Returns a log with three segments of one record each.
    fn log(on_damage: OnCorruption) -> Arc<Log> {
        let config =
            TopicConfig { segment_bytes: 64 << 10, segment_age: std::time::Duration::ZERO, ..Default::default() };
        let spec = LogSpec { on_damage, ..LogSpec::in_memory(config) };
        let (log, mut writer) = Log::open(spec).expect("opened");
        (0..3).for_each(|_| writer.append_one());
        log.sync_to(3).expect("synced");
        assert_eq!(log.segments.bases(), [0, 1, 2]);
        log
    }

    #[test]
    fn cursor_at_the_end_of_the_log_keeps_no_segment_mapped() {
        let (log, mut writer) = Log::open(LogSpec::in_memory(TopicConfig::default())).expect("opened");
        let mut cursor = Cursor::new(Arc::clone(&log), 0);
        for round in 0..2 {
            (0..2).for_each(|_| writer.append_one());
            for (offset, holds_segment) in [(2 * round, true), (2 * round + 1, false)] {
                let fetched = cursor.next(log.end()).expect("read").expect("a batch");
                assert_eq!((fetched.base_offset(), cursor.holds_segment()), (offset, holds_segment));
            }
        }
    }

    #[test]
    fn concurrently_deleted_segment_is_out_of_range_not_corrupt() {
        for on_damage in [OnCorruption::Refuse, OnCorruption::Skip] {
            let log = log(on_damage);
            let mut cursor = Cursor::new(Arc::clone(&log), 0);
            // Simulate a deletion between the range check and the segment lookup.
            log.delete_before(2).expect("deleted");
            let response = cursor.locate().expect_err("the segment was deleted");
            assert!(matches!(response, Error::OffsetOutOfRange { offset: 0, first: 2, end: 3, .. }), "{response}");
            assert!(cursor.take_skipped().is_empty());
        }
    }
}
