//! Read-ahead for a consumer that replays a backlog: a background thread maps the pages that the consumer reads next, and
//! unmaps those that it has passed.
//!
//! Mapping and unmapping small pages of the page cache takes about a third of a replay's time. All of this is a hint.
//! A reader that gets there first, or returns to an unmapped page, takes a page fault as usual.

use std::ops::Range;
use std::sync::{Arc, Weak};

use crate::storage::frame::{FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::mmap::Map;

/// The number of bytes that are mapped or unmapped at a time. It is a multiple of every page size.
const STEP: u64 = 2 << 20;

/// The read-ahead state of one cursor.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The map that the reader was in at the last call, and the start of the step that it was in.
    last: Option<(Weak<Map>, u64)>,
}

/// Work for the read-ahead thread. It does not keep the segment mapped.
#[derive(Debug)]
pub(crate) struct ReadAheadJob {
    map: Weak<Map>,
    ahead: Range<u64>,
    behind: Range<u64>,
    /// A frame before `ahead`, if that range may reach past the end of the log.
    frame: Option<FrameLocation>,
}

impl ReadAhead {
    /// Notes that the reader has finished with the bytes of `map` before `position`. Returns a job if the reader has
    /// advanced into another step and is far from the end, so a short read or a reader that keeps up causes none.
    pub(crate) fn advance(&mut self, map: &Arc<Map>, position: u64) -> Option<ReadAheadJob> {
        self.advance_below(map, position, map.committed())
    }

    /// Works like [`advance`](Self::advance) for a reader with a backlog above the committed position of a
    /// [followed](Map::followed) map. `frame` is the reader's next frame. Only the frames tell where that backlog ends.
    pub(crate) fn advance_unsynced(&mut self, map: &Arc<Map>, frame: FrameLocation) -> Option<ReadAheadJob> {
        self.advance_below(map, frame.position, map.len()).map(|job| ReadAheadJob { frame: Some(frame), ..job })
    }

    fn advance_below(&mut self, map: &Arc<Map>, position: u64, end: u64) -> Option<ReadAheadJob> {
        let step = position / STEP * STEP;
        let Some((_, last)) = self.last.as_mut().filter(|(last, _)| last.as_ptr() == Arc::as_ptr(map)) else {
            self.last = Some((Arc::downgrade(map), step));
            return None;
        };
        let behind = std::mem::replace(last, step)..step;
        let ahead = step + STEP..end.min(step + 2 * STEP);
        let is_sequential = !behind.is_empty() && behind.end - behind.start <= 2 * STEP;
        (is_sequential && !ahead.is_empty()).then(|| ReadAheadJob {
            map: Arc::downgrade(map),
            ahead,
            behind,
            frame: None,
        })
    }
}

impl ReadAheadJob {
    pub(crate) fn run(self) {
        if let Some(map) = self.map.upgrade() {
            let end = self.frame.map_or(self.ahead.end, |frame| written_end(&map, frame, self.ahead.end));
            if self.ahead.start < end {
                map.populate_for_reading(self.ahead.start..end);
            }
            map.release(self.behind);
        }
    }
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
    use std::path::Path;

    use super::*;
    use crate::platform::fs::{Fs, Region, Simulated};

    #[test]
    fn only_a_sequential_reader_with_a_backlog_causes_read_ahead() {
        let (fs, len) = (Simulated::memory(), 7 * STEP + 8);
        fs.create_dir(Path::new("/d")).expect("created");
        let file = fs.create(Path::new("/d/f")).expect("created");
        file.set_len(len).expect("extended");
        let [map, other] = [(); 2].map(|()| Arc::new(Map::new(file.map(len as usize).expect("mapped"), len)));
        let mut reader = ReadAhead::default();
        let mut advance = |map, position| reader.advance(map, position).map(|job| (job.behind, job.ahead));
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
    fn unsynced_backlog_ends_at_a_pad_or_at_the_first_unwritten_frame() {
        let words = (0..512).map(|_| std::sync::atomic::AtomicU64::new(0)).collect();
        let map = Arc::new(Map::new(Region::Memory(Arc::new(words), 4096), 0));
        let (mut writer, at) = (map.writer(), |position| FrameLocation { generation: 7, position });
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
