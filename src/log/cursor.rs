//! One reader's place in a log: batch after batch, checked, borrowed from the map, or from what another host has sent.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::batch::{BatchError, BatchView, Compression, compression};
use crate::common::error::{Damage, Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::proxy::{Reader, Received, Remote};
use crate::log::repair_queue::Suspect;
use crate::platform::time::Deadline;
use crate::storage::file_name::FileName;
use crate::storage::frame::HEAD_LEN;
use crate::storage::segment::{FIRST_FRAME, Found, Segment};

/// A place in a log.
#[derive(Debug)]
pub(crate) struct Cursor {
    log: Arc<Log>,
    next: Offset,
    /// Other hosts have the log up to here: below it a replica that is behind is waited for.
    resumed_at: Offset,
    /// The segment of `next` and where to go on in it; `None` after a seek.
    place: Option<(Arc<Segment>, u64)>,
    /// Of a log that only other hosts have; `None` until the first read, and after a seek.
    reader: Option<Reader>,
    skipped: Vec<Damage>,
    /// The segment whose repair it has waited for last.
    awaited: Option<Suspect>,
}

/// A batch that was found whole, bound to where it lies, which stays for as long.
#[derive(Clone, Debug)]
pub(crate) struct Fetched {
    body: Body,
    offsets: Range<Offset>,
    is_compressed: bool,
    /// The batch with its records uncompressed, once somebody has asked for it.
    plain: Option<Arc<Vec<u8>>>,
}

/// Where a batch lies.
#[derive(Clone, Debug)]
enum Body {
    /// In a segment, which stays mapped.
    Mapped(Arc<Segment>, Range<u64>),
    /// In memory, as another host has sent it.
    Received(Arc<Vec<u8>>),
}

impl Fetched {
    /// The batch's bytes: as they lie in the log, or uncompressed after [`inflate`](Self::inflate).
    pub(crate) fn bytes(&self) -> &[u8] {
        match &self.plain {
            None => match &self.body {
                Body::Mapped(segment, bytes) => segment.bytes(bytes.clone()),
                Body::Received(bytes) => bytes,
            },
            Some(plain) => plain,
        }
    }

    /// Sees to it that the records can be read: those that a client has compressed are inflated, into memory that lives
    /// as long as this and its clones.
    ///
    /// # Errors
    /// As [`compression::inflate`].
    #[inline]
    pub(crate) fn inflate(&mut self) -> Result<(), BatchError> {
        if self.is_compressed && self.plain.is_none() {
            self.plain = Some(Arc::new(compression::inflate(&BatchView::parse(self.bytes())?)?));
        }
        Ok(())
    }

    /// The batch.
    ///
    /// # Errors
    /// None that was not found when it was fetched: bytes below the committed end do not change.
    pub(crate) fn batch(&self) -> Result<BatchView<'_>> {
        BatchView::parse(self.bytes())
            .map_err(|error| Error::Unsupported { what: format!("{}: {error}", self.path().display()) })
    }

    /// The first offset of the batch.
    pub(crate) fn base_offset(&self) -> Offset {
        self.offsets.start
    }

    /// The offset behind the batch.
    pub(crate) fn end_offset(&self) -> Offset {
        self.offsets.end
    }

    /// Length of the batch in bytes, as [`bytes`](Self::bytes) has it.
    pub(crate) fn len(&self) -> usize {
        self.bytes().len()
    }

    /// What is committed of its segment by now, to be lent to whoever writes the batch elsewhere.
    pub(crate) fn committed(&self) -> Committed {
        match &self.body {
            Body::Mapped(segment, _) => Committed(Body::Mapped(Arc::clone(segment), 0..segment.committed())),
            received @ Body::Received(_) => Committed(received.clone()),
        }
    }

    /// Where the batch lies in there, if it does.
    pub(crate) fn range_in(&self, committed: &Committed) -> Option<Range<usize>> {
        match (&self.body, &committed.0) {
            (Body::Mapped(segment, bytes), Body::Mapped(lent, committed)) => {
                let is_there = Arc::ptr_eq(segment, lent) && bytes.end <= committed.end;
                is_there.then_some(bytes.start as usize..bytes.end as usize)
            }
            (Body::Received(bytes), Body::Received(lent)) => Arc::ptr_eq(bytes, lent).then_some(0..bytes.len()),
            _ => None,
        }
    }

    /// The file that it lies in; of another host's nothing is known.
    pub(crate) fn path(&self) -> &Path {
        match &self.body {
            Body::Mapped(segment, _) => segment.path(),
            Body::Received(_) => Path::new("another host's log"),
        }
    }

    pub(crate) fn position(&self) -> u64 {
        match &self.body {
            Body::Mapped(_, bytes) => bytes.start,
            Body::Received(_) => 0,
        }
    }
}

/// The bytes of a segment from its beginning to what was committed at some time: they change no more, and stay mapped
/// for as long as this lives. Or a batch that another host has sent.
#[derive(Debug)]
pub(crate) struct Committed(Body);

impl AsRef<[u8]> for Committed {
    fn as_ref(&self) -> &[u8] {
        match &self.0 {
            Body::Mapped(segment, committed) => segment.bytes(committed.clone()),
            Body::Received(bytes) => bytes,
        }
    }
}

impl Cursor {
    /// A cursor before the record at `offset`.
    pub(crate) fn new(log: Arc<Log>, offset: Offset) -> Self {
        Self { log, next: offset, resumed_at: 0, place: None, reader: None, skipped: Vec::new(), awaited: None }
    }

    /// A cursor before the frame at `position`, one that the segment's index named.
    pub(crate) fn at_position(log: Arc<Log>, segment: &Arc<Segment>, position: u64) -> Self {
        let next = match segment.at(position) {
            Found::Batch { batch, .. } => batch.header().base_offset,
            Found::End | Found::Hole(_) => segment.base_offset(),
        };
        // The log may begin within the segment.
        let next = next.max(log.start());
        Self { place: Some((Arc::clone(segment), position)), ..Self::new(log, next) }
    }

    /// Says that somebody has read up to the position before. If that was on another host, this one may not be as far yet.
    pub(crate) fn resume(&mut self) {
        if self.log.is_replica() {
            self.resumed_at = self.next;
        }
    }

    /// Goes to another offset. Whether it is in the log shows at the next read.
    pub(crate) fn seek(&mut self, offset: Offset) {
        if offset != self.next {
            (self.next, self.place, self.reader, self.awaited) = (offset, None, None, None);
        }
    }

    /// The next offset that it looks for. Behind the last batch that it gave where compaction has left nothing between.
    pub(crate) fn position(&self) -> Offset {
        self.next
    }

    /// Of a log that only other hosts have: whether a read would find something, or has to be made for anything to come.
    pub(crate) fn has_received(&self) -> bool {
        self.log.is_superseded() || self.reader.as_ref().is_none_or(Reader::has_news)
    }

    /// Damage that was passed over since the last call.
    pub(crate) fn take_skipped(&mut self) -> Vec<Damage> {
        std::mem::take(&mut self.skipped)
    }

    /// The next batch that ends behind the position and begins below `visible`; `None` if there is none yet. The
    /// first may begin before the position: a batch is read whole. Where compaction has been, offsets may be missing
    /// before a batch and in it, and a batch may have no records at all.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if the position is not in the log; [`Error::Damaged`], with the position left
    /// where the damage begins, unless the broker was told to pass over it; [`Error::Io`]. Of a log that only other hosts
    /// have, [`Error::Timeout`] if none of them answers.
    pub(crate) fn next(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        if !self.log.is_superseded() {
            match self.read(visible) {
                // Its files went meanwhile.
                Err(_) if self.log.is_superseded() => {}
                read => return read,
            }
        }
        (self.log, self.place, self.reader) = (Arc::clone(self.log.current()), None, None);
        self.next(visible.min(self.log.end()))
    }

    fn read(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        if let Some(remote) = self.log.remote() {
            return receive(remote, &mut self.reader, &mut self.next);
        }
        loop {
            if self.next < self.log.start() || self.next > self.log.known_end().max(self.resumed_at) {
                return Err(self.out_of_range());
            }
            // Beyond what is visible, but in the log: a failed sync has hidden what may not be on the disk.
            if self.next >= visible {
                return Ok(None);
            }
            let Some((segment, position)) = self.locate()? else { continue };
            let segment_end = segment.end_offset();
            // All its records were read. Whether its seal has reached the disk is nobody's loss.
            if self.next >= segment_end {
                continue;
            }
            match segment.at(position) {
                Found::Batch { batch, end } => {
                    let header = batch.header();
                    let offsets = header.base_offset..header.end_offset();
                    // A compacted segment has no frame missing without a hole, so what is not there was let go.
                    if offsets.start > self.next && segment.compacted().is_none() {
                        self.place = Some((Arc::clone(&segment), position));
                        self.pass_over(segment.path(), position, offsets.start, "offsets are missing")?;
                        continue;
                    }
                    // A gap that compaction has left reaches to the end of what is visible.
                    if offsets.start >= visible {
                        (self.next, self.place) = (visible, Some((segment, position)));
                        return Ok(None);
                    }
                    let start = position + HEAD_LEN;
                    let bytes = start..start + header.batch_len as u64;
                    self.place = Some((Arc::clone(&segment), end));
                    if offsets.end <= self.next {
                        continue;
                    }
                    self.next = offsets.end;
                    let is_compressed = header.compression() != Compression::None;
                    return Ok(Some(Fetched {
                        body: Body::Mapped(segment, bytes),
                        offsets,
                        is_compressed,
                        plain: None,
                    }));
                }
                Found::End => self.leave(&segment)?,
                // Before the position: passed already, or none of this reader's business.
                Found::Hole(hole) if hole.resume_offset.is_some_and(|offset| offset <= self.next) => {
                    self.place = Some((segment, hole.resume));
                }
                Found::Hole(hole) => {
                    let to = hole.resume_offset.unwrap_or(segment_end).max(self.next);
                    self.place = Some((Arc::clone(&segment), position));
                    self.pass_over(segment.path(), hole.position, to, hole.reason)?;
                    self.place = hole.resume_offset.map(|_| (segment, hole.resume));
                }
            }
        }
    }

    /// As [`next`](Self::next), for who waits for the partition's news: what is being repaired is not there yet.
    #[inline]
    pub(crate) fn next_when_repaired(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        if self.awaits_repair() {
            return Ok(None);
        }
        let found = self.next(visible);
        self.awaited = if let Err(Error::Damaged(_)) = found { self.log.report_damage(self.next) } else { None };
        if self.awaited.is_some() { Ok(None) } else { found }
    }

    /// Whether that has stopped before damage which is still being repaired.
    pub(crate) fn awaits_repair(&self) -> bool {
        self.awaited.is_some_and(|suspect| self.log.spec.workers.suspects.is_awaited(suspect))
    }

    /// As [`next`](Self::next), but it waits for a repair, as a thread.
    pub(crate) fn next_by(&mut self, visible: Offset, deadline: Deadline) -> Result<Option<Fetched>> {
        loop {
            let found = self.next_when_repaired(visible);
            let Some(suspect) = self.awaited.take() else { return found };
            if !self.log.spec.workers.suspects.wait(suspect, deadline) {
                return self.next(visible);
            }
        }
    }

    /// The segment and byte to go on at. `None`: a segment that cannot be opened was passed over.
    fn locate(&mut self) -> Result<Option<(Arc<Segment>, u64)>> {
        if let Some(place) = self.place.take() {
            return Ok(Some(place));
        }
        match self.log.segments.open(&self.log, self.next) {
            Ok(segment) => {
                let is_first = segment.base_offset() == self.next;
                let position = if is_first { FIRST_FRAME } else { segment.position_before(self.next) };
                Ok(Some((segment, position)))
            }
            // The start of the log has moved since it was looked at, and nothing is amiss.
            Err(_) if self.next < self.log.start() => Err(self.out_of_range()),
            Err(Error::Damaged(damage)) => {
                self.log.alert_corruption(&damage);
                if !self.passes_over() {
                    return Err(Error::Damaged(damage));
                }
                self.log.put_aside(&damage.path);
                let damage = Damage { from: self.next.max(damage.from), ..(*damage).clone() };
                self.next = self.next.max(damage.to);
                self.skipped.push(damage);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// The segment has no more: on to the one behind it.
    fn leave(&mut self, segment: &Arc<Segment>) -> Result<()> {
        let end = segment.end_offset();
        if let Some(compacted) = segment.compacted() {
            self.next = self.next.max(compacted.end_offset);
        }
        if end > self.next {
            // It was sealed here, so the next offset began a segment of its own.
            let missing = FileName::Segment(self.next).path(&self.log.spec.dir);
            self.pass_over(&missing, 0, end, "the file is missing")?;
        }
        self.place = None;
        Ok(())
    }

    fn passes_over(&self) -> bool {
        self.log.passes_over_damage()
    }

    /// Meets damage as the broker was told to: goes on behind it, or says it.
    fn pass_over(&mut self, path: &Path, position: u64, to: Offset, reason: &'static str) -> Result<()> {
        let damage = Damage {
            partition: self.log.partition().clone(),
            path: path.to_path_buf(),
            position,
            from: self.next,
            to,
            reason,
        };
        self.log.alert_corruption(&damage);
        if !self.passes_over() {
            if self.log.is_replica() {
                self.log.report_damage(self.next);
                // The next read may find another file.
                self.place = None;
            }
            return Err(Error::Damaged(Arc::new(damage)));
        }
        self.log.put_aside(path);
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

/// The next batch of a log that only other hosts have, if it has come.
fn receive(remote: &Arc<Remote>, reader: &mut Option<Reader>, next: &mut Offset) -> Result<Option<Fetched>> {
    let taken = reader.get_or_insert_with(|| remote.read_from(*next)).take();
    // After an error the next read begins anew.
    let taken = taken.inspect_err(|_| *reader = None)?;
    Ok(match taken {
        Ok(Received { bytes, offsets, is_compressed }) => {
            *next = offsets.end;
            Some(Fetched { body: Body::Received(bytes), offsets, is_compressed, plain: None })
        }
        // Compaction may have left nothing up to there.
        Err(awaited) => {
            *next = awaited.max(*next);
            None
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::config::{OnDamage, TopicConfig};
    use crate::log::LogSpec;

    /// A log with three segments of one record each.
    fn log(on_damage: OnDamage) -> Arc<Log> {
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
    fn who_misses_a_segment_that_has_just_been_let_go_is_told_of_the_start_and_not_of_damage() {
        for on_damage in [OnDamage::Refuse, OnDamage::Skip] {
            let log = log(on_damage);
            let mut cursor = Cursor::new(Arc::clone(&log), 0);
            // Between the look at the start and the look for the segment.
            log.delete_before(2).expect("let go");
            let told = cursor.locate().expect_err("it is gone");
            assert!(matches!(told, Error::OffsetOutOfRange { offset: 0, first: 2, end: 3, .. }), "{told}");
            assert!(cursor.take_skipped().is_empty());
        }
    }
}
