//! Sparse index from offset and timestamp to byte position, with one entry per [`INTERVAL`] bytes of a segment.
//!
//! Kafka keeps separate offset and time indexes. Both only give the start of a scan, so here one entry serves both. The
//! index file is written when the segment is sealed and has one checksum. An entry is used only if a valid frame is
//! found at its position. A missing index is rebuilt from the segment (format rule F-14).

use crate::common::types::{Offset, Timestamp};

/// The number of segment bytes per index entry.
pub(crate) const INTERVAL: u64 = 4096;

const MAGIC: &[u8; 8] = b"HWINDEX1";
const HEAD_LEN: usize = 24; // F-14: magic, count u32, crc u32, maximum timestamp
const ENTRY_LEN: usize = 24; // F-14: offset, position, maximum earlier timestamp

/// An entry of a segment's sparse index: a position at which a scan of the segment can start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    /// The base offset of the batch at byte `position` of the segment.
    pub(crate) offset: Offset,
    /// The byte position in the segment file of the indexed batch's frame.
    pub(crate) position: u64,
    /// The latest timestamp of all records of the segment before this frame.
    pub(crate) latest_before: Timestamp,
}

/// The properties of one stored batch (a frame) that the segment index needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame {
    /// The byte position at which the batch's frame starts in the segment file.
    pub(crate) position: u64,
    /// The byte position after the batch's frame in the segment file.
    pub(crate) end: u64,
    /// The offset of the batch's first record.
    pub(crate) base_offset: Offset,
    /// The largest record timestamp in the batch.
    pub(crate) max_timestamp: Timestamp,
}

/// The index of one segment, with its entries in log order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Index {
    entries: Vec<Entry>,
    /// The maximum timestamp of all indexed frames.
    latest: Timestamp,
    /// The byte position after the last indexed frame.
    end: u64,
    /// The byte position from which the next frame gets an entry.
    next_entry_at: u64,
}

impl Default for Index {
    fn default() -> Self {
        Self { entries: Vec::new(), latest: Timestamp(i64::MIN), end: 0, next_entry_at: 0 }
    }
}

impl Index {
    /// Adds a frame to the index. Frames must be added in order and without gaps. A frame that is already indexed is
    /// ignored.
    #[inline(always)]
    pub(crate) fn add_frame(&mut self, frame: Frame) {
        if frame.position < self.end {
            return;
        }
        if frame.position >= self.next_entry_at {
            self.add_entry(frame.base_offset, frame.position);
        }
        self.latest = self.latest.max(frame.max_timestamp);
        self.end = frame.end;
    }

    #[inline(never)]
    fn add_entry(&mut self, offset: Offset, position: u64) {
        self.entries.push(Entry { offset, position, latest_before: self.latest });
        self.next_entry_at = position + INTERVAL;
    }

    /// Returns the byte position after the last indexed frame, or 0 if the index is empty.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the maximum timestamp of all indexed frames.
    pub(crate) fn latest(&self) -> Timestamp {
        self.latest
    }

    /// Returns the last entry at or before `offset`, from which a scan for that offset can start.
    pub(crate) fn before_offset(&self, offset: Offset) -> Option<Entry> {
        let behind = self.entries.partition_point(|entry| entry.offset <= offset);
        behind.checked_sub(1).map(|at| self.entries[at])
    }

    /// Returns the entry from which to scan for the first record with a timestamp of at least `time`: the last entry
    /// that is preceded only by earlier records.
    pub(crate) fn before_time(&self, time: Timestamp) -> Option<Entry> {
        let behind = self.entries.partition_point(|entry| entry.latest_before < time);
        behind.checked_sub(1).map(|at| self.entries[at])
    }

    /// Encodes the index in its file format (format rule F-14). `generation` is the random number from the segment's
    /// header, which ties the index file to that segment.
    pub(crate) fn encode(&self, generation: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEAD_LEN + self.entries.len() * ENTRY_LEN);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&u32::try_from(self.entries.len()).expect("at most one entry per page").to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&self.latest.0.to_le_bytes());
        for entry in &self.entries {
            bytes.extend_from_slice(&entry.offset.to_le_bytes());
            bytes.extend_from_slice(&entry.position.to_le_bytes());
            bytes.extend_from_slice(&entry.latest_before.0.to_le_bytes());
        }
        let crc = checksum(generation, &bytes[16..]);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes an index file. Returns `None` unless [`encode`](Self::encode) wrote it with the same `generation`, the
    /// random number from the segment's header.
    pub(crate) fn decode(generation: u64, bytes: &[u8]) -> Option<Self> {
        let (head, body) = bytes.split_at_checked(HEAD_LEN)?;
        let count = u32::from_le_bytes(head[8..12].try_into().ok()?) as usize;
        let crc = u32::from_le_bytes(head[12..16].try_into().ok()?);
        if &head[..8] != MAGIC
            || Some(body.len()) != count.checked_mul(ENTRY_LEN)
            || (crc != checksum(generation, &bytes[16..]) && !seeded_bug!("index_trusted"))
        {
            return None;
        }
        let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("8 bytes"));
        let entries: Vec<Entry> = body
            .chunks_exact(ENTRY_LEN)
            .map(|entry| Entry {
                offset: number(&entry[..8]),
                position: number(&entry[8..16]),
                latest_before: Timestamp(number(&entry[16..]).cast_signed()),
            })
            .collect();
        let rises =
            entries.windows(2).all(|pair| pair[0].offset < pair[1].offset && pair[0].position < pair[1].position);
        // Index files belong to sealed segments, so `end` is set to make the index ignore further frames.
        let latest = Timestamp(number(&head[16..]).cast_signed());
        rises.then_some(Self { entries, latest, end: u64::MAX, next_entry_at: u64::MAX })
    }
}

fn checksum(generation: u64, rest: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&generation.to_le_bytes());
    hasher.update(rest);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Index {
        let mut index = Index::default();
        for i in 0..100u64 {
            let position = 4096 + i * 2048;
            let max_timestamp = Timestamp(i.cast_signed() * 10 + 10);
            index.add_frame(Frame { position, end: position + 2048, base_offset: 1000 + i * 3, max_timestamp });
        }
        index
    }

    #[test]
    fn adding_an_indexed_frame_changes_nothing() {
        let mut index = sample();
        index.add_frame(Frame { position: 4096, end: 9000, base_offset: 1, max_timestamp: Timestamp(i64::MAX) });
        assert_eq!(index, sample());
    }

    #[test]
    fn lookup_returns_last_entry_at_or_before_target() {
        let index = sample();
        assert_eq!(index.entries.len(), 50, "one entry per interval, not per frame");
        assert_eq!(index.before_offset(999), None);
        assert_eq!(index.before_offset(1000).expect("the first").offset, 1000);
        assert_eq!(index.before_offset(1011).expect("between").offset, 1006);
        assert_eq!(index.before_offset(u64::MAX).expect("the last").offset, 1294);
        assert_eq!(index.before_time(Timestamp(41)).expect("between").offset, 1012);
        assert_eq!(index.before_time(Timestamp(40)).expect("40 itself may lie before the entry").offset, 1006);
    }

    #[test]
    fn index_round_trips_and_rejects_modified_bytes() {
        let index = sample();
        let bytes = index.encode(7);
        assert_eq!(Index::decode(7, &bytes).expect("as written").entries, index.entries);
        assert_eq!(Index::decode(8, &bytes), None, "another segment's");
        for at in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            assert_eq!(Index::decode(7, &bytes), None, "byte {at} was changed");
            assert_eq!(Index::decode(7, &bytes[..at]), None, "cut to {at}");
        }
    }
}
