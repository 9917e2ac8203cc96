//! Read-ahead for a consumer that replays a backlog: a background thread maps the pages that the consumer reads next, and
//! unmaps those that it has passed.
//!
//! Mapping and unmapping small pages of the page cache takes about a third of a replay's time. All of this is a hint.
//! A reader that gets there first, or returns to an unmapped page, takes a page fault as usual.

use std::ops::Range;
use std::sync::{Arc, Weak};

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
}

impl ReadAhead {
    /// Notes that the reader has finished with the bytes of `map` before `position`. Returns a job if the reader has
    /// advanced into another step and is far from the end, so a short read or a reader that keeps up causes none.
    pub(crate) fn advance(&mut self, map: &Arc<Map>, position: u64) -> Option<ReadAheadJob> {
        let (step, committed) = (position / STEP * STEP, map.committed());
        let Some((_, last)) = self.last.as_mut().filter(|(last, _)| last.as_ptr() == Arc::as_ptr(map)) else {
            self.last = Some((Arc::downgrade(map), step));
            return None;
        };
        let behind = std::mem::replace(last, step)..step;
        let ahead = step + STEP..committed.min(step + 2 * STEP);
        let is_sequential = !behind.is_empty() && behind.end - behind.start <= 2 * STEP;
        (is_sequential && !ahead.is_empty()).then(|| ReadAheadJob { map: Arc::downgrade(map), ahead, behind })
    }
}

impl ReadAheadJob {
    pub(crate) fn run(self) {
        if let Some(map) = self.map.upgrade() {
            map.populate_for_reading(self.ahead);
            map.release(self.behind);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::platform::fs::{Fs, Simulated};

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
}
