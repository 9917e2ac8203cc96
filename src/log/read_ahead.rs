//! Read-ahead for a consumer that replays a backlog: a background thread maps the pages that the consumer reads next,
//! verifies their checksums, and unmaps the pages that the consumer has passed.
//!
//! That work is more than half of a replay's time. All of it is optional. A reader that gets there first verifies the frames
//! itself, and one that touches an unmapped page takes a page fault as usual. The thread stops at an invalid frame, and
//! leaves the report to the reader.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::log::following::PREFETCH_AHEAD;
use crate::platform::crc::accelerated;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::storage::frame::{FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::mmap::{Map, prefetch};

/// The number of bytes that are mapped or unmapped at a time. It is a multiple of every page size.
const STEP: u64 = 2 << 20;
/// The number of bytes that the thread verifies before it tells the reader.
const VERIFY_STEP: u64 = 64 << 10;
/// The time for which a reader relies on the thread's checks. A page that has left the page cache since then comes from the
/// disk again, and may be corrupt.
const VERIFIED_FOR: Duration = Duration::from_millis(200);

/// The read-ahead state of one cursor.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The map that the reader was in at the last call, and its byte position.
    map: Weak<Map>,
    position: u64,
    /// The byte position from which the reader may still use what it has read.
    held_from: u64,
    /// The start of the bytes that have not been unmapped, and the end of those that have been requested.
    window: Range<u64>,
    verification: Option<Arc<Verification>>,
}

/// The progress of a reader, and of the thread that verifies frames ahead of it. Both positions only grow.
#[derive(Debug)]
struct Verification {
    generation: u64,
    /// The position of the reader's next frame. The thread skips the frames before it.
    reader: AtomicU64,
    /// The position up to which the frames from `reader` on have valid checksums.
    end: AtomicU64,
    expires: Deadline,
}

/// Work for the read-ahead thread. It does not keep the segment mapped.
#[derive(Debug)]
pub(crate) struct ReadAheadJob {
    map: Weak<Map>,
    ahead: Range<u64>,
    behind: Range<u64>,
    /// A frame before `ahead`, if that range may reach past the end of the log.
    frame: Option<FrameLocation>,
    verification: Weak<Verification>,
}

impl ReadAhead {
    /// Notes that the reader has finished with the bytes of `map` before `frame`, its next frame. Returns a job if the reader
    /// has advanced into another step and is far from the end, so a short read or a reader that keeps up causes none.
    pub(crate) fn advance(&mut self, map: &Arc<Map>, frame: FrameLocation) -> Option<ReadAheadJob> {
        self.held_from = frame.position;
        self.advance_holding(map, frame)
    }

    /// Works like [`advance`](Self::advance) for a reader that still needs what it has read since that was last called.
    pub(crate) fn advance_holding(&mut self, map: &Arc<Map>, frame: FrameLocation) -> Option<ReadAheadJob> {
        self.advance_below(map, frame, map.committed())
    }

    /// Works like [`advance`](Self::advance) for a reader with a backlog above the committed position of a
    /// [followed](Map::followed) map. Only the frames tell where that backlog ends.
    pub(crate) fn advance_unsynced(&mut self, map: &Arc<Map>, frame: FrameLocation) -> Option<ReadAheadJob> {
        self.held_from = frame.position;
        let job = self.advance_below(map, frame, map.len())?;
        // The reader verifies its own copies of these frames.
        Some(ReadAheadJob { frame: Some(frame), verification: Weak::new(), ..job })
    }

    /// Returns the byte range of `map` in which the frames that the reader has still to read have valid checksums.
    #[inline]
    pub(crate) fn verified(&self, map: &Arc<Map>) -> Range<u64> {
        let is_current = |it: &&Arc<Verification>| self.map.as_ptr() == Arc::as_ptr(map) && it.expires.left().is_some();
        // Relaxed: the frames are immutable, and the reader has seen them published.
        self.verification.as_ref().filter(is_current).map_or(0..0, |it| self.position..it.end.load(Ordering::Relaxed))
    }

    fn advance_below(&mut self, map: &Arc<Map>, frame: FrameLocation, end: u64) -> Option<ReadAheadJob> {
        let FrameLocation { generation, position } = frame;
        let step = position / STEP * STEP;
        let last = std::mem::replace(&mut self.position, position);
        let is_sequential = position >= last && step <= last + 2 * STEP;
        if self.map.as_ptr() != Arc::as_ptr(map) || !is_sequential {
            self.map = Arc::downgrade(map);
            self.held_from = position;
            self.window = step..step;
            self.verification = None;
            return None;
        }
        // Relaxed: an older position only makes the thread verify more.
        self.verification.iter().for_each(|it| it.reader.store(position, Ordering::Relaxed));
        if step <= last {
            return None;
        }
        // A reader that takes much at a time will do so again, and leaves the thread time to prepare that.
        let held_from = self.held_from / STEP * STEP;
        let ahead = self.window.end.max(step + STEP)..end.min(step + 2 * STEP + (step - held_from));
        if end <= step + STEP {
            return None;
        }
        let behind = self.window.start..held_from;
        self.window = held_from..ahead.end.max(ahead.start);
        self.verification.take_if(|it| it.expires.left().is_none());
        let verification = Arc::downgrade(self.verification.get_or_insert_with(|| {
            let reader = AtomicU64::new(position);
            let end = AtomicU64::new(position);
            Arc::new(Verification { generation, reader, end, expires: Deadline::after(VERIFIED_FOR) })
        }));
        Some(ReadAheadJob { map: Arc::downgrade(map), ahead, behind, frame: None, verification })
    }
}

impl ReadAheadJob {
    pub(crate) fn run(self) {
        if let Some(map) = self.map.upgrade() {
            let end = self.frame.map_or(self.ahead.end, |frame| written_end(&map, frame, self.ahead.end));
            let verification = self.verification.upgrade();
            // The thread must read only pages that it has mapped, or a bad sector that no reader reaches would raise SIGBUS.
            let start = verification.as_ref().map_or(u64::MAX, |it| it.next()).min(self.ahead.start);
            if start < end
                && map.populate_for_reading(start..end)
                && let Some(verification) = verification
            {
                accelerated(
                    #[inline(always)]
                    || verification.extend(&map, end),
                );
            }
            if !self.behind.is_empty() {
                map.release(self.behind);
            }
        }
    }
}

impl Verification {
    /// Returns the position of the first frame that neither the thread nor the reader has verified.
    fn next(&self) -> u64 {
        // Relaxed (both): see `ReadAhead::verified` and `ReadAhead::advance_below`.
        self.end.load(Ordering::Relaxed).max(self.reader.load(Ordering::Relaxed))
    }

    /// Verifies the committed frames of `map` that end by `limit`, up to the first that is not an intact batch.
    #[inline(always)]
    fn extend(&self, map: &Map, limit: u64) {
        let bytes = map.slice(0..map.committed().min(limit));
        loop {
            let mut position = self.next();
            let stop = position + VERIFY_STEP;
            while position < stop
                && let Some(end) = intact_end(FrameLocation { generation: self.generation, position }, bytes)
            {
                position = end;
            }
            // Relaxed: see `ReadAhead::verified`.
            self.end.store(position, Ordering::Relaxed);
            if position < stop {
                return;
            }
        }
    }
}

/// Returns the end of the frame at `place` in a segment's `bytes`, if it is a batch with valid checksums.
#[inline(always)]
fn intact_end(place: FrameLocation, bytes: &[u8]) -> Option<u64> {
    let (head, rest) = bytes.get(place.position as usize..)?.split_first_chunk()?;
    [0, 128].into_iter().for_each(|more| prefetch(&head[0], PREFETCH_AHEAD + more));
    let head = Head::read(place, *head).filter(|head| head.kind == Kind::Batch)?;
    head.has_checksums_of(place, rest.get(..head.len as usize)?).then(|| head.end(place.position))
}

/// Returns the position after the batches from `frame` on, or `limit` if they reach it.
///
/// The writer allocates a frame and the head after it before it writes, so this touches no hole of the file. Mapping a hole
/// would fill the page cache with zeros, and take space on a tmpfs.
fn written_end(map: &Map, mut frame: FrameLocation, limit: u64) -> u64 {
    while frame.position < limit
        && frame.position + HEAD_LEN <= map.len()
        && let Some(head) = Head::read(frame, map.load(frame.position)).filter(|head| head.kind == Kind::Batch)
    {
        frame.position = head.end(frame.position);
    }
    frame.position.min(limit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::checked::CheckedRegion;

    #[test]
    fn only_a_sequential_reader_with_a_backlog_causes_read_ahead() {
        let len = 7 * STEP + 8;
        let [map, other] = [(); 2].map(|()| Arc::new(Map::new(CheckedRegion::zeroed(len as usize), len)));
        let mut reader = ReadAhead::default();
        let mut advance = |map, position| {
            reader.advance(map, FrameLocation { generation: 7, position }).map(|job| (job.behind, job.ahead))
        };
        assert_eq!(advance(&map, 4096), None, "the first read");
        assert_eq!(advance(&map, STEP - 8), None, "the same step");
        assert_eq!(advance(&map, STEP + 8), Some((0..STEP, 2 * STEP..3 * STEP)));
        assert_eq!(advance(&map, 8), None, "a seek back");
        assert_eq!(advance(&map, 4 * STEP), None, "a seek forward");
        assert_eq!(advance(&other, 5 * STEP), None, "another segment");
        assert_eq!(advance(&other, 6 * STEP), Some((5 * STEP..6 * STEP, 7 * STEP..len)));
        assert_eq!(advance(&other, 7 * STEP), None, "the end is near");
    }

    #[test]
    fn verified_range_ends_at_a_corrupt_frame_and_holds_only_for_a_sequential_reader_in_time() {
        const FRAME: u64 = 64 << 10;
        const CORRUPT: u64 = 2 * STEP + 5 * FRAME;
        let map = Arc::new(Map::new(CheckedRegion::zeroed(4 * STEP as usize), 0));
        let mut writer = map.writer();
        let at = |position| FrameLocation { generation: 7, position };
        let mut batch = vec![0; (FRAME - HEAD_LEN) as usize];
        crate::batch::header::reseal(&mut batch);
        for position in (0..4 * STEP).step_by(FRAME as usize) {
            batch[1000] = u8::from(position == CORRUPT);
            let head = Head::new(at(position), Kind::Batch, batch.len() as u32, &batch).encode(at(position));
            assert!(writer.store_frame(position, head, &batch));
        }
        writer.commit(4 * STEP);
        let verified_until = |expires| {
            let mut reader = ReadAhead::default();
            reader.advance(&map, at(0));
            let generation = 7;
            let [position, end] = [0, 0].map(AtomicU64::new);
            reader.verification = Some(Arc::new(Verification { generation, reader: position, end, expires }));
            reader.verification.iter().for_each(|it| it.extend(&map, STEP));
            reader
        };
        let mut reader = verified_until(Deadline::never());
        assert_eq!(reader.verified(&map), 0..STEP);
        reader.advance(&map, at(STEP + FRAME)).expect("a backlog").run();
        assert_eq!(reader.verified(&map), STEP + FRAME..CORRUPT);
        assert_eq!(reader.verified(&Arc::new(Map::new(CheckedRegion::zeroed(0), 0))), 0..0, "another map");
        reader.advance(&map, at(STEP));
        assert_eq!(reader.verified(&map), 0..0, "the thread has skipped this frame");
        assert_eq!(verified_until(Deadline::after(Duration::ZERO)).verified(&map), 0..0, "too long ago");
    }

    #[test]
    fn unsynced_backlog_ends_at_a_pad_or_at_the_first_unwritten_frame() {
        let map = Arc::new(Map::new(CheckedRegion::zeroed(4096), 0));
        let mut writer = map.writer();
        let at = |position| FrameLocation { generation: 7, position };
        let mut write = |position, kind, len| {
            let head = Head::new(at(position), kind, len, &[0; 104]).encode(at(position));
            assert!(writer.store_frame(position, head, &[0; 104]));
        };
        write(0, Kind::Batch, 104);
        write(120, Kind::Batch, 104);
        assert_eq!(written_end(&map, at(0), 4096), 240);
        assert_eq!(written_end(&map, at(0), 128), 128, "the limit");
        write(240, Kind::Pad, 4096 - 256);
        assert_eq!(written_end(&map, at(0), 4096), 240, "a pad may cover a hole");
    }
}
