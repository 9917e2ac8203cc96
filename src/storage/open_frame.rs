//! Open frames, whose batch grows in place by single sends (format rule F-89).
//!
//! ```text
//!  0  u64  commit word: bits 0..30 length, 30..32 the kind 3, 32..64 the running CRC; stored after each record
//!  8  u64  unused
//! 16  a batch header, of which only the base offset, the leader epoch and the base timestamp count
//! 77  the records
//! ```
//! The running CRC-32C covers the generation, the position, those three fields and the records. Closing the frame fills in the
//! header and then replaces the head, which gives an ordinary frame with the same records in the same place.
//!
//! - OPEN-1: the frame that still grows lies above the map's committed position. Whoever needs its records closes it first, so
//!   no reader in the broker's process sees bytes change (MMAP-3).
//! - OPEN-2: a frame that could not be closed, as after a kill, stays open for good and is valid anywhere in a segment.
//! - OPEN-3: every reader that meets an open frame copies it and [closes the copy](close_copy).
//! - OPEN-4: the head and the header lie in one sector, so a power loss leaves both of the same time.

use crate::batch::HEADER_LEN;
use crate::batch::growing::{GROWN_LEN_MAX, GrowingBatch};
use crate::batch::single::RecordBody;
use crate::common::types::Timestamp;
use crate::platform::crc::{crc32c, crc32c_append, crc32c_shift};
use crate::storage::frame::{self, FrameLocation, HEAD_LEN, Head, Kind, SECTOR};
use crate::storage::mmap::MapWriter;

/// The most bytes of an open frame, with its head.
pub(crate) const FRAME_LEN_MAX: u64 = HEAD_LEN + GROWN_LEN_MAX as u64;
const KIND: u32 = 3 << 30;
/// How far ahead of a record the map is loaded into the processor's cache, in bytes.
const PREFETCH_AHEAD: u64 = 2 << 10;

/// The frame that is growing.
#[derive(Debug)]
pub(super) struct OpenFrame {
    pub(super) place: FrameLocation,
    pub(super) batch: GrowingBatch,
    /// The most bytes that the batch may reach.
    len_max: usize,
    /// The running CRC before the first record, and after the last.
    seed: u32,
    running: u32,
}

impl OpenFrame {
    /// Stores `single`, a batch of one record, as an open frame. Returns `None` if the frame
    /// could take no second record or would break OPEN-4, or if the store fails.
    pub(super) fn open(map: &mut MapWriter, place: FrameLocation, single: &[u8], len_max: usize) -> Option<Self> {
        let (header, record) = single.split_first_chunk()?;
        let len_max = len_max.min(GROWN_LEN_MAX);
        let is_in_sector = place.position % SECTOR + HEAD_LEN + HEADER_LEN as u64 <= SECTOR;
        if single.len() + record.len() > len_max || !is_in_sector {
            return None;
        }
        let empty = GrowingBatch::empty(header);
        let batch = empty.with(record.len(), empty.base_timestamp);
        let seed = seed(place, &batch);
        let running = crc32c_append(seed, record);
        map.store_frame(place.position, head(batch.len, running), single).then_some(Self {
            place,
            batch,
            len_max,
            seed,
            running,
        })
    }

    /// Adds a record. Returns `false`, and changes nothing, if it does not fit or the store fails.
    #[inline(always)]
    pub(super) fn push(&mut self, map: &mut MapWriter, body: RecordBody<'_>, timestamp: Timestamp) -> bool {
        let (position, len) = (self.place.position, self.batch.len);
        self.batch.push(
            body,
            timestamp,
            self.len_max,
            #[inline(always)]
            |record| {
                // Releasing a lock waits for all earlier stores, so a cache miss in the map would stall the append.
                map.prefetch(position + len as u64 + PREFETCH_AHEAD);
                let running = crc32c_append(self.running, record);
                let is_stored = map.extend_frame(position, head(len + record.len(), running), len, record);
                if is_stored {
                    self.running = running;
                }
                is_stored
            },
        )
    }

    /// Returns the byte position after the frame and its padding.
    #[inline(always)]
    pub(super) fn end(&self) -> u64 {
        frame::end_of(self.place.position, self.batch.len as u64)
    }

    /// Turns the frame into an ordinary one, unless the store fails (OPEN-2).
    pub(super) fn close(&self, map: &mut MapWriter) {
        // A CRC is linear, so the running one gives the batch's. Reading the records again could raise SIGBUS, or approve of
        // bytes that have changed.
        let header = self.batch.header(|crc| self.running ^ crc32c_shift(crc ^ self.seed, self.batch.len - HEADER_LEN));
        let head = Head::new(self.place, Kind::Batch, self.batch.len as u32, &header);
        let _ = map.store_frame(self.place.position, head.encode(self.place), &header);
    }
}

#[inline(always)]
fn head(len: usize, running: u32) -> [u8; HEAD_LEN as usize] {
    (u128::from(running) << 32 | u128::from(KIND | len as u32)).to_le_bytes()
}

fn seed(place: FrameLocation, batch: &GrowingBatch) -> u32 {
    let epoch = u64::from(batch.leader_epoch.cast_unsigned());
    let fields = [place.generation, place.position, batch.base_offset, epoch, batch.base_timestamp.0.cast_unsigned()];
    crc32c(fields.map(u64::to_le_bytes).as_flattened())
}

/// Returns the length of the batch if `bytes` start with what claims to be the head of an open frame. This verifies nothing.
#[inline]
pub(crate) fn claimed_len(bytes: &[u8]) -> Option<usize> {
    let len = (u32::from_le_bytes(*bytes.first_chunk()?) ^ KIND) as usize;
    (HEADER_LEN + 1..=GROWN_LEN_MAX).contains(&len).then_some(len)
}

/// Closes a copy of the frame at `place`, with which `bytes` start, if that is open and intact. Returns whether it has.
///
/// The commit word must have been read before the records. The other bytes of the head and the header may be changing.
pub(crate) fn close_copy(place: FrameLocation, bytes: &mut [u8]) -> bool {
    let mut close = || {
        let len = claimed_len(bytes)?;
        let (found, rest) = bytes.split_first_chunk_mut::<{ HEAD_LEN as usize }>()?;
        let batch = rest.get_mut(..len)?;
        let grown = GrowingBatch::stages(batch).last().filter(|grown| grown.len == len)?;
        let running = crc32c_append(seed(place, &grown), &batch[HEADER_LEN..]);
        if found[..frame::CRC_AT] != head(len, running)[..frame::CRC_AT] && !seeded_bug!("no_crc_check") {
            return None;
        }
        let header = grown.header_in(batch);
        batch[..HEADER_LEN].copy_from_slice(&header);
        *found = Head::new(place, Kind::Batch, len as u32, &header).encode(place);
        Some(())
    };
    close().is_some()
}

/// Returns whether the batch of `len` bytes in the frame at `position` has a sector that was written while the batch was shorter.
/// Such a sector has only zeros after a record. `frame` must reach to the end of the last sector.
pub(super) fn has_stale_sector(position: u64, len: usize, frame: &[u8]) -> bool {
    let Some(bytes) = frame.get(HEAD_LEN as usize..).filter(|_| len <= GROWN_LEN_MAX) else { return false };
    GrowingBatch::stages(bytes).take_while(|stage| stage.len < len).any(|stage| {
        let at = position + HEAD_LEN + stage.len as u64;
        let rest = bytes.get(stage.len..stage.len + (SECTOR - at % SECTOR) as usize);
        rest.is_some_and(crate::platform::fs::is_zeros)
    })
}
