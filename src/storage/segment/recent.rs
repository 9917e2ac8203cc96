//! A copy in memory of a segment's newest frames. It saves a commit of the shared log one read for each partition.

use crate::storage::frame::HEAD_LEN;

/// The most bytes that one segment keeps. For more, a read costs little in comparison.
const BYTES_MAX: u64 = 16 << 10;

/// Consecutive frames of a segment.
#[derive(Debug, Default)]
pub(crate) struct RecentFrames {
    /// The byte position of the first frame.
    start: u64,
    bytes: Vec<u8>,
}

impl RecentFrames {
    /// Adds the frame from byte `position` to byte `end`. Drops the older frames if there is a gap or no room.
    pub(super) fn push(&mut self, position: u64, end: u64, head: [u8; HEAD_LEN as usize], batch: &[u8]) {
        if self.start + self.bytes.len() as u64 != position || end - self.start > BYTES_MAX {
            self.start = position;
            self.bytes.clear();
        }
        if end - self.start <= BYTES_MAX {
            self.bytes.extend_from_slice(&head);
            self.bytes.extend_from_slice(batch);
            self.bytes.resize((end - self.start) as usize, 0);
        }
    }

    /// Fills `buffer` with the bytes from `position` on, and drops those before it. Returns `false` if some are missing.
    pub(super) fn read(&mut self, buffer: &mut [u8], position: u64) -> bool {
        let Some(skipped) = position.checked_sub(self.start).map(|skipped| skipped as usize) else { return false };
        let Some(bytes) = self.bytes.get(skipped..skipped + buffer.len()) else { return false };
        buffer.copy_from_slice(bytes);
        self.bytes.drain(..skipped);
        self.start = position;
        true
    }
}
