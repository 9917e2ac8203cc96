//! A cursor's place in one segment: reads frames from the map, and leaves all decisions to a scan.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::header::BatchHeader;
use crate::batch::{BatchView, Compression};
use crate::clients::follower::cursor::bookmark::{Fingerprint, is_original, may_have_grown};
use crate::clients::follower::cursor::fetched::{Buffer, Fetched, SegmentRange};
use crate::clients::follower::cursor::files::Anchor;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::following::Following;
use crate::log::read_ahead::{ReadAhead, ReadAheadJob};
use crate::storage::frame::{self, ALIGN, Frame, FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::mmap::Map;
use crate::storage::open_frame;
use crate::storage::segment::reader::LoadedPages;
use crate::storage::view::{OpenSegment, SegmentKey};

/// The number of bytes after which a copy ends with the current frame. A copy of this size stays in the processor's cache
/// until its checksums are verified.
const COPY_BYTES: u64 = 64 << 10;
/// The least number of bytes between two entries of a [`Place::trail`].
const TRAIL_STEP: u64 = 64 << 10;

/// A batch that a cursor has passed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    /// The byte position of its frame.
    pub(super) position: u64,
    pub(super) end_offset: Offset,
    pub(super) batch: Fingerprint,
    pub(super) is_original: bool,
    pub(super) may_have_grown: bool,
}

impl Seen {
    #[inline]
    pub(super) fn new(header: &BatchHeader, position: u64) -> Self {
        let batch = Fingerprint { base_offset: header.base_offset, crc: header.crc, epoch: header.leader_epoch };
        Self {
            position,
            end_offset: header.end_offset(),
            batch,
            is_original: is_original(header),
            may_have_grown: may_have_grown(header),
        }
    }

    pub(super) fn has(&self, offset: Offset) -> bool {
        (self.batch.base_offset..self.end_offset).contains(&offset)
    }

    /// Returns the fingerprint, unless compaction had already changed the batch.
    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        self.is_original.then_some(self.batch)
    }

    /// Returns whether `batch` is this one; see [`Fingerprint::matches`].
    pub(super) fn matches(&self, batch: &BatchView<'_>) -> bool {
        self.fingerprint().is_none_or(|fingerprint| fingerprint.matches(batch, self.end_offset))
    }

    pub(super) fn anchor(&self, segment: SegmentKey) -> Anchor {
        Anchor { segment, position: self.position, offset: self.batch.base_offset }
    }
}

/// An open frame, and the commit word that it had when it was copied. Any other word means that it has to be read again.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenCopy {
    position: u64,
    word: [u8; frame::CRC_AT],
}

impl OpenCopy {
    /// Returns the frame of a batch that a scan has found open. No frame has the word that stands for that.
    pub(super) fn unknown(seen: Seen) -> Self {
        Self { position: seen.position, word: [0xFF; frame::CRC_AT] }
    }

    fn is_current(&self, map: &Map) -> bool {
        map.load(self.position).starts_with(&self.word)
    }
}

/// The result of reading at a [`Place`].
pub(super) enum Step {
    Batch(Fetched),
    /// No complete frame has been written yet.
    Nothing,
    /// The segment ends, or has something unexpected.
    Unclear,
}

/// The position of a cursor in a segment.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) key: SegmentKey,
    is_compacted: bool,
    /// `None` if the file cannot be mapped, or a page cannot be loaded. A scan then fills `copy`.
    pub(super) map: Option<Arc<Map>>,
    /// The fsynced pages that can be read without the risk of SIGBUS.
    pub(super) loaded: LoadedPages,
    /// The byte position of the next frame.
    pub(super) position: u64,
    /// The last batch that the cursor has passed in this segment.
    pub(super) last: Option<Seen>,
    /// The open frame that was copied last.
    pub(super) open: Option<OpenCopy>,
    /// A copy of frames that recovery may still zero, and their byte range in the segment.
    copy: Option<Arc<Vec<usize>>>,
    copied: Range<u64>,
    /// The byte position at which the last scan found the end of the log, whatever bytes are there.
    pub(super) known_end: u64,
    /// The positions and base offsets of some batches that the cursor has passed, for going back without a scan.
    trail: Vec<(u64, Offset)>,
}

impl Place {
    pub(super) fn new(segment: &OpenSegment, map: Option<Arc<Map>>) -> Self {
        let (loaded, position, last, open, copy, copied, known_end, trail) = Default::default();
        let is_compacted = segment.header.compacted.is_some();
        Self { key: segment.key, is_compacted, map, loaded, position, last, open, copy, copied, known_end, trail }
    }

    /// Returns the next batch that ends after the offset `next`.
    #[inline]
    pub(super) fn read(&mut self, next: Offset, read_ahead: &ReadAhead) -> Step {
        let mut fresh = None;
        loop {
            self.return_to_grown();
            let position = self.position;
            let place = FrameLocation { generation: self.key.generation, position };
            let mut synced = self.map.as_ref().filter(|map| position < map.committed());
            if let Some(map) = synced {
                let is_loaded = !map.is_backed_by_file() || read_ahead.verified(map).contains(&position);
                if !is_loaded && !self.loaded.cover_frame(map, place) {
                    self.map = None;
                    return Step::Unclear;
                }
                synced = synced.filter(|map| open_frame::claimed_len(map.slice(position..map.committed())).is_none());
            }
            let buffer = match (synced, &self.copy) {
                (Some(map), _) => Buffer::Mapped(Arc::clone(map)),
                (_, Some(words)) if self.copied.contains(&position) => {
                    Buffer::Copied { words: Arc::clone(words), at: self.copied.start }
                }
                _ => match self.copy_from_map() {
                    Ok(is_followed) => {
                        fresh = Some((position, is_followed));
                        continue;
                    }
                    Err(_) if self.return_to_grown() => continue,
                    Err(step) => return step,
                },
            };
            let (header, end) = match (
                frame::decode_trusting(place, buffer.bytes_from(position), &buffer.verified(read_ahead)),
                &buffer,
            ) {
                (Ok(Frame::Batch { batch, .. }), _)
                    if self.last.is_some_and(|last| last.position == position && !last.matches(&batch)) =>
                {
                    return Step::Unclear;
                }
                (Ok(Frame::Batch { batch, end }), _) => (*batch.header(), end),
                (Ok(Frame::Pad), _) | (Err(_), Buffer::Mapped(_)) => return Step::Unclear,
                (Err(_), Buffer::Copied { .. }) => {
                    self.copied = 0..0;
                    match fresh {
                        // The writer finishes a frame before it starts the next.
                        Some((at, true)) if at == position => return self.unless_known_end(),
                        Some((at, false)) if at == position => return Step::Nothing,
                        _ => continue,
                    }
                }
            };
            if header.base_offset > next && !self.is_compacted {
                return Step::Unclear;
            }
            if self.trail.last().is_none_or(|(last, _)| position >= last + TRAIL_STEP) {
                self.trail.push((position, header.base_offset));
            }
            (self.position, self.last) = (end, Some(Seen::new(&header, position)));
            if header.end_offset() > next {
                let start = position + HEAD_LEN;
                let body = SegmentRange {
                    buffer,
                    segment: self.key.base_offset,
                    bytes: start..start + header.batch_len as u64,
                };
                let is_compressed = header.compression() != Compression::None;
                return Step::Batch(Fetched::new(body, header.base_offset..header.end_offset(), is_compressed));
            }
        }
    }

    /// Returns the last batch's frame if that was open.
    #[inline]
    fn open_last(&self) -> Option<OpenCopy> {
        self.open.filter(|open| self.last.is_some_and(|last| last.position == open.position))
    }

    /// Moves back to the last batch if that has grown or has been closed since it was copied, and returns whether it has.
    #[inline]
    fn return_to_grown(&mut self) -> bool {
        let (Some(open), Some(map)) = (self.open_last(), &self.map) else { return false };
        if self.position <= open.position || open.is_current(map) {
            return false;
        }
        self.position = open.position;
        self.open = None;
        self.copied = 0..0;
        true
    }

    /// Copies the frames from the cursor's position on, as far as their heads are written. Returns whether the first is
    /// followed by another head. An open frame is copied alone, and its copy is closed.
    ///
    /// The writer allocates a frame and the head after it before it writes, so this touches no hole of the file. On a full
    /// tmpfs that would raise SIGBUS.
    #[inline]
    fn copy_from_map(&mut self) -> Result<bool, Step> {
        let Some(map) = &self.map else { return Err(Step::Unclear) };
        let start = self.position;
        let mut end = self.position;
        let mut heads = 0;
        let mut open = None;
        while end + HEAD_LEN <= map.len() {
            let bytes = map.load(end);
            if let Some(len) = open_frame::claimed_len(&bytes) {
                heads += 1;
                if end == start && frame::end_of(start, len as u64) <= map.len() {
                    open = bytes.first_chunk().map(|word| OpenCopy { position: start, word: *word });
                    end = frame::end_of(start, len as u64);
                }
                break;
            }
            let Some(head) = Head::read(FrameLocation { generation: self.key.generation, position: end }, bytes) else {
                if end == start {
                    // An open frame is followed by the record that is being added to it.
                    let is_end = is_blank(bytes) || self.open_last().is_some();
                    return Err(if is_end { Step::Nothing } else { self.unless_known_end() });
                }
                break;
            };
            if head.kind == Kind::Pad && end == start {
                return Err(Step::Unclear);
            }
            heads += 1;
            if head.kind == Kind::Pad || end - start >= COPY_BYTES || head.end(end) > map.len() {
                break;
            }
            end = head.end(end);
        }
        if end == start {
            return Err(self.unless_known_end());
        }
        map.copy_to(start..end, unshared(&mut self.copy));
        // Only after the copy: recovery zeroes the old frames before the broker writes others. The last batch is compared instead
        // when it is read again.
        if self.last.is_none_or(|last| last.position != start) && !self.is_intact() {
            self.copied = 0..0;
            return Err(Step::Unclear);
        }
        if let Some(open) = open {
            let copy: &mut [u8] = bytemuck::cast_slice_mut(unshared(&mut self.copy));
            // The copy may have a later word.
            copy[..frame::CRC_AT].copy_from_slice(&open.word);
            if open_frame::close_copy(FrameLocation { generation: self.key.generation, position: start }, copy) {
                self.open = Some(open);
            }
        }
        self.copied = start..end;
        Ok(heads > 1)
    }

    /// Copies at least the byte range `frame` with an ordinary read, for a segment that is not mapped.
    pub(super) fn copy_from_file(&mut self, segment: &OpenSegment, frame: Range<u64>) -> Result<()> {
        let words = unshared(&mut self.copy);
        words.resize((frame.end - frame.start).max(4 * COPY_BYTES) as usize / size_of::<usize>(), 0);
        let read = segment.file.read_at(bytemuck::cast_slice_mut(words), frame.start);
        // A truncated file can end in the padding of an intact frame.
        let len = (read.map_err(|e| segment.unreadable(e))? as u64).next_multiple_of(ALIGN);
        words.truncate(len as usize / size_of::<usize>());
        let place = FrameLocation { generation: self.key.generation, position: frame.start };
        open_frame::close_copy(place, bytemuck::cast_slice_mut(words));
        self.copied = frame.start..frame.start + len;
        Ok(())
    }

    /// Tells `read_ahead` of the cursor's progress, and returns its job if the cursor has a backlog.
    #[inline]
    pub(super) fn read_ahead(&self, read_ahead: &mut ReadAhead) -> Option<ReadAheadJob> {
        let map = self.map.as_ref()?;
        let frame = FrameLocation { generation: self.key.generation, position: self.position };
        // A cursor that keeps up with the writer makes short copies, unless the batches are large.
        match self.copied.end - self.copied.start >= COPY_BYTES {
            true => read_ahead.advance_unsynced(map, frame),
            false => read_ahead.advance(map, frame),
        }
    }

    /// Forgets the copied frames, and frees their buffer unless it is small.
    pub(super) fn drop_copy(&mut self) {
        self.copied = 0..0;
        self.copy.take_if(|words| words.capacity() * size_of::<usize>() > 4 << 10);
    }

    fn unless_known_end(&self) -> Step {
        if self.position == self.known_end { Step::Nothing } else { Step::Unclear }
    }

    /// Returns whether the map has no frame at the cursor's position, nor the beginning of one.
    #[inline]
    pub(super) fn is_at_end(&self) -> bool {
        let at = self.position;
        self.map
            .as_ref()
            .is_some_and(|map| at >= map.committed() && at + HEAD_LEN <= map.len() && is_blank(map.load(at)))
    }

    /// Returns whether the last batch that the cursor has passed is still in the map, and has not grown.
    #[inline]
    pub(super) fn is_intact(&self) -> bool {
        let is_current = |open: OpenCopy| self.map.as_ref().is_some_and(|map| open.is_current(map));
        self.open_last().is_some_and(is_current) || self.has_closed_last()
    }

    /// Returns whether the map has the last batch that the cursor has passed in a closed frame.
    #[inline]
    pub(super) fn has_closed_last(&self) -> bool {
        let (Some(map), Some(last)) = (&self.map, &self.last) else { return true };
        // F-12: the checksum is at byte 17 of the batch.
        open_frame::claimed_len(&map.load(last.position)).is_none()
            && map.load(last.position + HEAD_LEN + 16)[1..5] == last.batch.crc.to_be_bytes()
    }

    /// Returns a batch that the cursor has passed in this segment and that starts at or shortly before `offset`.
    pub(super) fn anchor_before(&self, offset: Offset) -> Option<Anchor> {
        if let Some(last) = self.last.filter(|last| last.batch.base_offset <= offset) {
            return Some(last.anchor(self.key));
        }
        let (position, offset) = *self.trail[..self.trail.partition_point(|(_, base)| *base <= offset)].last()?;
        Some(Anchor { segment: self.key, position, offset })
    }

    /// Returns a reader of the batches after `last`, if this place has just returned that one.
    #[inline]
    pub(super) fn following<'a>(
        &self,
        last: &'a Fetched,
        next: Offset,
        read_ahead: &ReadAhead,
    ) -> Option<Following<'a>> {
        let is_next = last.body.segment == self.key.base_offset
            && self.position == last.body.bytes.end.next_multiple_of(ALIGN)
            && next == last.offsets.end;
        (is_next && !last.is_compressed).then(|| {
            let place = FrameLocation { generation: self.key.generation, position: self.position };
            let buffer = last.buffer();
            let buffer_at = last.body.bytes.start;
            let verified = last.body.buffer.verified(read_ahead);
            let loaded_end = match &last.body.buffer {
                Buffer::Mapped(map) if map.is_backed_by_file() => self.loaded.end_from(place),
                _ => u64::MAX,
            };
            Following { buffer, buffer_at, verified, offsets: next..Offset::MAX, next: place, passed: None }
                .within(loaded_end)
        })
    }

    /// Moves past the batches that `following` has read.
    #[inline]
    pub(super) fn pass(&mut self, Following { buffer, buffer_at, next, passed, .. }: &Following<'_>) {
        self.position = next.position;
        if let Some(position) = *passed
            && let Ok(header) = BatchHeader::parse(&buffer[(position + HEAD_LEN - buffer_at) as usize..])
        {
            self.last = Some(Seen::new(&header, position));
        }
    }
}

/// Returns whether the commit word of a frame head is zero.
#[inline]
fn is_blank(head: [u8; HEAD_LEN as usize]) -> bool {
    head[..frame::CRC_AT] == [0; frame::CRC_AT]
}

/// Returns the buffer in `copy`, after replacing it if a batch still refers to it.
#[inline]
fn unshared(copy: &mut Option<Arc<Vec<usize>>>) -> &mut Vec<usize> {
    copy.take_if(|words| Arc::strong_count(words) > 1);
    Arc::make_mut(copy.get_or_insert_default())
}
