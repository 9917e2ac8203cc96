//! The frame format: a 16-byte head before each batch, which distinguishes valid batches from stale or torn bytes.
//!
//! ```text
//!  0  u64  commit word: bits 0..30 length, 30..32 kind, 32..64 tag; stored last        F-9
//!  8  u32  CRC-32 of generation, position, the commit word's low half, flags and the
//!          batch's first 21 bytes (its own CRC-32C covers the rest)                      F-10
//! 12  u32  flags, zero                                                                   F-8
//! 16  the batch, then zeros to a multiple of 8
//! ```
//! A frame is valid if and only if (1) its tag matches the segment's generation and the frame's position, (2) its CRC
//! matches, (3) its kind is known and it ends inside the segment, and (4) for a batch, the length equals the batch's
//! own length and the batch's CRC-32C matches. Because of the tag, a reused file needs no zeroing. Because the CRC
//! covers the position, a misplaced frame is never accepted. An [open frame](super::open_frame) is valid here once it is closed.

use std::ops::Range;

use crate::batch;
use crate::platform::crc::crc32_of_words;

/// The size in bytes of the frame head, which precedes each batch in a segment file (format rule F-8).
pub(crate) const HEAD_LEN: u64 = 16;
/// The alignment of frames in bytes (format rule F-8).
pub(crate) const ALIGN: u64 = 8;
/// The sector size in bytes: the unit in which a disk writes data, or loses it in a power failure.
pub(super) const SECTOR: u64 = 512;
/// The byte position of the CRC within a frame's 16-byte head (format rule F-8).
pub(crate) const CRC_AT: usize = 8;
/// The number of leading batch bytes that the frame CRC covers. The batch's own CRC-32C covers the rest (format rule
/// F-10).
const BATCH_HEAD_LEN: usize = 21;
/// The maximum payload length, which is limited by the 30-bit length field of the frame head (format rule F-9).
const LEN_MAX: u32 = (1 << 30) - 1;

/// The type of a frame, the unit in which a segment file stores batches and padding (format rule F-11).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A record batch.
    Batch,
    /// Padding up to the end of the segment, which marks the segment as sealed.
    Pad,
}

impl Kind {
    #[inline]
    const fn bits(self) -> u32 {
        match self {
            Self::Batch => 1 << 30,
            Self::Pad => 2 << 30,
        }
    }

    #[inline]
    const fn of(low: u32) -> Option<Self> {
        match low >> 30 {
            1 => Some(Self::Batch),
            2 => Some(Self::Pad),
            _ => None,
        }
    }
}

/// Returns whether `bytes` start with what claims to be the head of a batch frame. This verifies nothing.
#[inline]
pub(crate) fn claims_batch(bytes: &[u8]) -> bool {
    bytes.first_chunk().is_some_and(|low| Kind::of(u32::from_le_bytes(*low)) == Some(Kind::Batch))
}

/// Returns the head and the payload of what claims to be a batch frame at the start of `bytes`. This verifies nothing.
#[inline(always)]
pub(crate) fn split_claimed_batch(bytes: &[u8]) -> Option<(&[u8; HEAD_LEN as usize], &[u8])> {
    let (head, rest) = bytes.split_first_chunk()?;
    let len = u32::from_le_bytes(*head.first_chunk()?) ^ Kind::Batch.bits();
    if len > LEN_MAX {
        return None;
    }
    Some((head, rest.get(..len as usize)?))
}

/// The location of a frame in a segment file. The frame's head holds a tag and a CRC that are computed from the
/// location, so the frame is invalid anywhere else.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameLocation {
    /// The random number in the segment's header. It tells this segment's frames from stale ones in a reused file.
    pub(crate) generation: u64,
    /// The frame's first byte in the file.
    pub(crate) position: u64,
}

impl FrameLocation {
    /// Returns the tag of a frame at this location: a check value in the frame's head, derived from the segment's
    /// generation and the byte position. The tag is never 0, so zeroed bytes are never a valid frame (format rule F-9).
    #[inline]
    fn tag(self) -> u32 {
        // The splitmix64 finalizer: every input bit affects the upper half of the result.
        let mut x = self.generation ^ self.position.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        let tag = ((x ^ (x >> 31)) >> 32) as u32;
        if tag == 0 { 1 } else { tag }
    }
}

/// The decoded 16-byte head that precedes each batch or padding in a segment file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Head {
    pub(crate) kind: Kind,
    /// Bytes of payload, without the padding to a multiple of 8.
    pub(crate) len: u32,
    crc: u32,
    flags: u32,
}

impl Head {
    /// Creates the head of a frame at `place` for `payload`. For a pad frame, `len` is the padding length and `payload`
    /// is ignored.
    #[inline(always)]
    pub(crate) fn new(place: FrameLocation, kind: Kind, len: u32, payload: &[u8]) -> Self {
        assert!(len <= LEN_MAX, "a frame of {len} bytes exceeds the maximum length ({LEN_MAX})");
        let head = Self { kind, len, crc: 0, flags: 0 };
        Self { crc: head.checksum(place, payload), ..head }
    }

    /// Returns the commit word for a frame at `place`: the first 8 bytes of the head, which hold the length, kind and
    /// tag and are stored last.
    #[inline]
    pub(crate) fn word(self, place: FrameLocation) -> u64 {
        (u64::from(place.tag()) << 32) | u64::from(self.low())
    }

    /// Encodes the whole head of the frame at `place`, so that it can be written in one call.
    #[inline]
    pub(crate) fn encode(self, place: FrameLocation) -> [u8; HEAD_LEN as usize] {
        let mut bytes = [0; HEAD_LEN as usize];
        bytes[..CRC_AT].copy_from_slice(&self.word(place).to_le_bytes());
        bytes[CRC_AT..].copy_from_slice(&self.tail());
        bytes
    }

    /// Encodes the second half of the frame head: the CRC and the flags.
    #[inline]
    pub(crate) fn tail(self) -> [u8; 8] {
        let mut bytes = [0; 8];
        bytes[..4].copy_from_slice(&self.crc.to_le_bytes());
        bytes[4..].copy_from_slice(&self.flags.to_le_bytes());
        bytes
    }

    /// Decodes the head of the frame at `place`. Returns `None` if the head's location tag does not match `place` or
    /// its kind is unknown, which means that no frame was completely written there.
    #[inline]
    pub(crate) fn read(place: FrameLocation, bytes: [u8; HEAD_LEN as usize]) -> Option<Self> {
        let word = u64::from_le_bytes(bytes[..8].try_into().expect("8 bytes"));
        if (word >> 32) as u32 != place.tag() {
            return None;
        }
        let low = word as u32;
        let crc = u32::from_le_bytes(bytes[8..12].try_into().expect("4 bytes"));
        let flags = u32::from_le_bytes(bytes[12..16].try_into().expect("4 bytes"));
        Some(Self { kind: Kind::of(low)?, len: low & LEN_MAX, crc, flags })
    }

    /// Checks that the frame head's flags are valid and that its CRC matches `place` and `payload`. Returns the reason
    /// if the frame is invalid.
    #[inline(always)]
    pub(crate) fn check(self, place: FrameLocation, payload: &[u8]) -> Result<(), &'static str> {
        if seeded_bug!("no_crc_check") {
            return Ok(());
        }
        if self.flags != 0 {
            return Err("a frame has unknown flags");
        }
        if self.crc != self.checksum(place, payload) {
            return Err("frame checksum mismatch");
        }
        Ok(())
    }

    /// Returns whether this head passes [`check`](Self::check) for `batch`, and the batch's own CRC-32C matches too.
    #[inline(always)]
    pub(crate) fn has_checksums_of(self, place: FrameLocation, batch: &[u8]) -> bool {
        seeded_bug!("no_crc_check") || self.check(place, batch).is_ok() && batch::header::has_valid_crc(batch)
    }

    /// Returns the byte position after this frame and its padding.
    #[inline]
    pub(crate) fn end(self, position: u64) -> u64 {
        end_of(position, u64::from(self.len))
    }

    #[inline]
    fn low(self) -> u32 {
        self.kind.bits() | self.len
    }

    #[inline(always)]
    fn checksum(self, place: FrameLocation, payload: &[u8]) -> u32 {
        match (self.kind, payload.first_chunk()) {
            (Kind::Batch, Some(covered)) => self.batch_checksum(place, covered),
            (Kind::Batch, None) => self.general_checksum(place, payload),
            (Kind::Pad, _) => self.general_checksum(place, &[]),
        }
    }

    /// Computes the CRC of a frame whose CRC covers the bytes `covered` of its payload.
    #[cold]
    fn general_checksum(self, place: FrameLocation, covered: &[u8]) -> u32 {
        let mut crc = crc32fast::Hasher::new();
        crc.update(&place.generation.to_le_bytes());
        crc.update(&place.position.to_le_bytes());
        crc.update(&self.low().to_le_bytes());
        crc.update(&self.flags.to_le_bytes());
        crc.update(covered);
        crc.finalize()
    }

    /// Computes the same value as [`general_checksum`](Self::general_checksum) for a batch frame, but faster.
    #[inline(always)]
    fn batch_checksum(self, place: FrameLocation, covered: &[u8; BATCH_HEAD_LEN]) -> u32 {
        let word = |at: usize| u64::from_le_bytes(*covered[at..].first_chunk().expect("within the covered bytes"));
        let head = u64::from(self.low()) | u64::from(self.flags) << 32;

        crc32_of_words([place.generation, place.position, head, word(0), word(8), word(13) >> 24])
    }
}

/// Returns the byte position after a frame at `position` with `len` bytes of payload (format rule F-8).
#[inline]
pub(crate) fn end_of(position: u64, len: u64) -> u64 {
    (position + HEAD_LEN + len).next_multiple_of(ALIGN)
}

/// Checks a batch frame's payload: its length against the frame's, and its own CRC-32C (format rule F-10).
#[inline(always)]
fn check_batch(payload: &[u8], is_verified: bool) -> Result<batch::BatchView<'_>, &'static str> {
    let view = batch::BatchView::parse(payload).map_err(|_| "a batch header is invalid")?;
    if view.header().batch_len != payload.len() {
        return Err("a batch's length does not match its frame");
    }
    if !is_verified && !seeded_bug!("no_crc_check") {
        view.verify().map_err(|_| "batch checksum mismatch")?;
    }
    Ok(view)
}

/// A valid frame of a segment file: a batch, or the padding that seals the segment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Frame<'a> {
    /// A batch and the byte position after its frame.
    Batch { batch: batch::BatchView<'a>, end: u64 },
    /// A pad frame: the rest of the segment is permanently unused.
    Pad,
}

/// Decodes and validates the frame at `place`, given the segment's bytes from that position in `rest`. Returns the
/// reason if the frame is invalid or incomplete.
#[inline(always)]
pub(crate) fn decode(place: FrameLocation, rest: &[u8]) -> Result<Frame<'_>, &'static str> {
    decode_trusting(place, rest, &(0..0))
}

/// Decodes a frame like [`decode`], but skips the checksums of a batch that starts in the byte range `verified`.
#[inline(always)]
pub(crate) fn decode_trusting<'a>(
    place: FrameLocation,
    rest: &'a [u8],
    verified: &Range<u64>,
) -> Result<Frame<'a>, &'static str> {
    let (head, rest) = rest.split_first_chunk().ok_or("a frame head is truncated")?;
    let head = Head::read(place, *head).ok_or("an expected frame is missing")?;
    match head.kind {
        Kind::Pad => head.check(place, &[]).map(|()| Frame::Pad),
        Kind::Batch => {
            let payload = rest.get(..head.len as usize).ok_or("a frame extends past the end of its segment")?;
            let is_verified = verified.contains(&place.position);
            if !is_verified {
                head.check(place, payload)?;
            }
            Ok(Frame::Batch { batch: check_batch(payload, is_verified)?, end: head.end(place.position) })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: FrameLocation = FrameLocation { generation: 0x1234_5678_9abc_def0, position: 4096 };

    fn encode(place: FrameLocation, payload: &[u8]) -> [u8; 16] {
        Head::new(place, Kind::Batch, u32::try_from(payload.len()).expect("short"), payload).encode(place)
    }

    #[test]
    fn a_frame_is_valid_only_in_its_own_place_and_generation() {
        let payload = [7; 64];
        let bytes = encode(PLACE, &payload);
        let head = Head::read(PLACE, bytes).expect("committed here");
        head.check(PLACE, &payload).expect("whole");
        assert_eq!(head.end(4096), 4096 + 16 + 64);
        for other in [FrameLocation { position: 4104, ..PLACE }, FrameLocation { generation: 1, ..PLACE }] {
            assert_eq!(Head::read(other, bytes), None, "the tag belongs to another place");
            // Even where the tags collide, the checksum knows the place.
            assert_ne!(head.check(other, &payload), Ok(()));
        }
    }

    #[test]
    fn every_bit_flip_in_covered_bytes_is_detected() {
        let payload = [7; 64];
        let bytes = encode(PLACE, &payload);
        for bit in 0..(16 + 21) * 8 {
            let mut bytes = bytes;
            let mut payload = payload;
            match bit / 8 {
                byte @ 0..16 => bytes[byte] ^= 1 << (bit % 8),
                byte => payload[byte - 16] ^= 1 << (bit % 8),
            }
            let whole = Head::read(PLACE, bytes).is_some_and(|head| head.check(PLACE, &payload).is_ok());
            assert!(!whole, "flipping bit {bit} was not detected");
        }
    }

    proptest::proptest! {
        #[test]
        fn fast_checksum_equals_crc32(generation: u64, position: u64, len in 0..LEN_MAX, flags: u32, covered: [u8; 21]) {
            let head = Head { kind: Kind::Batch, len, crc: 0, flags };
            let place = FrameLocation { generation, position };
            assert_eq!(head.batch_checksum(place, &covered), head.general_checksum(place, &covered));
            let head = Head { flags: 0, ..head };
            let place = FrameLocation { position: position >> 32, ..place };
            assert_eq!(head.batch_checksum(place, &[0; 21]), head.general_checksum(place, &[0; 21]));
        }
    }

    #[test]
    fn zeros_are_never_a_frame() {
        for position in (4096..1 << 20).step_by(8) {
            assert_eq!(Head::read(FrameLocation { generation: 0, position }, [0; 16]), None);
        }
    }
}
