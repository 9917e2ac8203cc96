//! The fast path for small batches: reading the frames that directly follow a fetched batch in its buffer.
//!
//! It updates no reference count and takes no lock. It ends before anything that needs a decision, such as a gap, a
//! compressed batch, an invalid frame or the end of the segment, and leaves that to the cursor.

use std::ops::Range;

use crate::batch::header::{BatchHeader, is_single_record};
use crate::batch::locate::{RecordLocation, locate_single};
use crate::batch::{BatchView, Compression};
use crate::common::types::Offset;
use crate::platform::crc::accelerated;
use crate::storage::frame::{self, Frame, FrameLocation, HEAD_LEN, Head};
use crate::storage::mmap::prefetch;

/// How far ahead of a single record its buffer is loaded into the processor's cache, in bytes.
pub(super) const PREFETCH_AHEAD: usize = 2 << 10;

/// The frames after a fetched batch, and how far they have been read.
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Following<'a> {
    /// The fetched batch's buffer, and the position in the segment at which it starts.
    pub(crate) buffer: &'a [u8],
    pub(crate) buffer_at: u64,
    /// The byte range whose checksums have been verified already.
    pub(crate) verified: Range<u64>,
    /// The next offset, and the offset before which a batch must start.
    pub(crate) offsets: Range<Offset>,
    /// The next frame.
    pub(crate) next: FrameLocation,
    /// The byte position of the last frame that was read.
    pub(crate) passed: Option<u64>,
}

impl<'a> Following<'a> {
    /// Cuts the buffer at `loaded_end`, the position up to which the kernel has loaded its pages. Bytes that have been read stay.
    #[inline]
    pub(crate) fn within(mut self, loaded_end: u64) -> Self {
        let end = loaded_end.max(self.verified.end).max(self.next.position);
        self.buffer = &self.buffer[..(end - self.buffer_at).min(self.buffer.len() as u64) as usize];
        self
    }

    /// Verifies the next batch and moves past it, if `is_wanted` accepts its header. Returns the batch and its position in
    /// the buffer.
    #[inline(always)]
    pub(crate) fn next_if(&mut self, is_wanted: impl FnOnce(&BatchHeader) -> bool) -> Option<(BatchView<'a>, usize)> {
        let (rest, at) = self.rest()?;
        // The header is not verified yet, so it can only decline the batch.
        let header = BatchHeader::parse(rest.get(HEAD_LEN as usize..)?).ok()?;
        if header.base_offset != self.offsets.start || header.compression() != Compression::None || !is_wanted(&header)
        {
            return None;
        }
        let Ok(Frame::Batch { batch, end }) = frame::decode_trusting(self.next, rest, &self.verified) else {
            return None;
        };
        self.pass(batch.header().end_offset(), end);
        Some((batch, at))
    }

    /// Verifies and locates up to `max` records that were sent one by one, until their batches have `bytes_max` bytes.
    /// Returns the size of those batches.
    ///
    /// This does what [`next_if`](Self::next_if) and [`BatchView::locate`] would do, without decoding the whole header.
    #[inline]
    pub(crate) fn locate_singles(&mut self, max: usize, bytes_max: usize, found: &mut Vec<RecordLocation>) -> usize {
        let end = self.offsets.end.min(self.offsets.start.saturating_add(max as u64));
        let mut bytes = 0;
        if self.verified.contains(&self.next.position) {
            bytes = self.locate_verified_singles(end, bytes_max, found);
        }
        let (buffer, bytes_max) = (self.buffer, bytes_max.saturating_sub(bytes));
        let more = accelerated(
            #[inline(always)]
            || self.locate_singles_in::<true>(buffer, end, bytes_max, found),
        );
        bytes + more
    }

    /// Locates the single records before offset `end` whose frames have been verified already.
    #[inline(never)]
    fn locate_verified_singles(&mut self, end: Offset, bytes_max: usize, found: &mut Vec<RecordLocation>) -> usize {
        let verified = self.buffer.get(..(self.verified.end - self.buffer_at) as usize).unwrap_or(self.buffer);
        self.locate_singles_in::<false>(verified, end, bytes_max, found)
    }

    /// Locates the single records before offset `end` whose frames are within `buffer`, which is a prefix of this reader's.
    /// Without `VERIFIES`, it trusts their tags and checksums.
    #[inline(always)]
    fn locate_singles_in<const VERIFIES: bool>(
        &mut self,
        buffer: &[u8],
        end: Offset,
        bytes_max: usize,
        found: &mut Vec<RecordLocation>,
    ) -> usize {
        // The loop changes only local variables, which stay in registers.
        let mut at = (self.next.position - self.buffer_at) as usize;
        let mut offset = self.offsets.start;
        let mut bytes = 0;
        let mut last_len = 0;
        while offset < end && bytes < bytes_max {
            let Some(rest) = buffer.get(at..) else { break };
            let Some((head, batch)) = frame::split_claimed_batch(rest) else { break };
            if !is_single_record(batch, offset) {
                break;
            }
            if VERIFIES {
                let place = FrameLocation { position: self.buffer_at + at as u64, ..self.next };
                let Some(head) = Head::read(place, *head) else { break };
                if !head.has_checksums_of(place, batch) {
                    break;
                }
            }
            let Some(record) = locate_single(batch, offset, at + HEAD_LEN as usize) else { break };
            // A reader near the end of the log would take cache lines from the appender.
            if !VERIFIES || rest.len() > 2 * PREFETCH_AHEAD {
                [0, 128].into_iter().for_each(|more| prefetch(&head[0], PREFETCH_AHEAD + more));
            }
            found.push(record);
            last_len = frame::end_of(0, batch.len() as u64);
            at += last_len as usize;
            offset += 1;
            bytes += batch.len();
        }
        if bytes > 0 {
            let position = self.buffer_at + at as u64;
            self.offsets.start = offset;
            self.next.position = position;
            self.passed = Some(position - last_len);
        }
        bytes
    }

    /// Returns the bytes from the next frame on if that claims to be a batch, and the batch's position in the buffer.
    #[inline(always)]
    fn rest(&self) -> Option<(&'a [u8], usize)> {
        let at = (self.next.position - self.buffer_at) as usize;
        // A pad may be followed by a hole, and reading that on a full tmpfs raises SIGBUS.
        let rest = self.buffer.get(at..).filter(|rest| !self.offsets.is_empty() && frame::claims_batch(rest))?;
        Some((rest, at + HEAD_LEN as usize))
    }

    #[inline(always)]
    fn pass(&mut self, end_offset: Offset, end: u64) {
        self.offsets.start = end_offset;
        self.passed = Some(self.next.position);
        self.next.position = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::BatchBuilder;
    use crate::batch::decode::Wanted;
    use crate::batch::header::{CRC_AT, crc_of, patch, put_field};
    use crate::common::record::Record;
    use crate::common::types::Timestamp;
    use crate::storage::frame::Kind;

    const PLACE: FrameLocation = FrameLocation { generation: 7, position: 4096 };

    fn frame_of(batch: &[u8]) -> Vec<u8> {
        [&Head::new(PLACE, Kind::Batch, batch.len() as u32, batch).encode(PLACE)[..], batch].concat()
    }

    /// Returns whether the fast path accepts `frame`, after checking that the general path then finds the same record.
    fn is_accepted(frame: &[u8]) -> bool {
        let start =
            Following { buffer: frame, buffer_at: 4096, verified: 0..0, offsets: 5..9, next: PLACE, passed: None };
        let mut fast = start.clone();
        let mut general = start;
        let mut found = Vec::with_capacity(2);
        if fast.locate_singles(2, usize::MAX, &mut found) == 0 {
            assert!(found.is_empty() && fast.passed.is_none());
            return false;
        }
        let (batch, shift) = general.next_if(|_| true).expect("a valid frame");
        batch.locate(batch.start(), Wanted { from: 0, max: 2, shift }, &mut found, |_| ()).expect("a valid record");
        assert_eq!(format!("{:?}", found[..1].to_vec()), format!("{:?}", found[1..].to_vec()));
        assert_eq!((fast.offsets, fast.next.position), (general.offsets, general.next.position));
        true
    }

    #[test]
    fn fast_path_accepts_only_what_the_general_path_does() {
        let mut builder = BatchBuilder::new();
        builder.push(&Record::new("value").key("key").header("name", "text"), Timestamp(1000)).expect("it fits");
        let mut batch = builder.take();
        patch(&mut batch, 5, 0);
        assert!(is_accepted(&frame_of(&batch)));
        for bit in 0..8 * frame_of(&batch).len() {
            let mut frame = frame_of(&batch);
            frame[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_accepted(&frame), "bit {bit} was flipped");
            // The same change with valid checksums.
            let mut changed = frame.split_off(HEAD_LEN as usize);
            let crc = crc_of(&changed);
            put_field(&mut changed, CRC_AT, crc.to_be_bytes());
            is_accepted(&frame_of(&changed));
        }
        batch.push(0);
        crate::batch::header::reseal(&mut batch);
        assert!(!is_accepted(&frame_of(&batch)), "a byte follows the record");
    }
}
