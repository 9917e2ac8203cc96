//! The header in the first page of a segment file.

use std::io;

use crate::common::types::{Offset, Timestamp, TopicId};
use crate::platform::fs::File;
use crate::storage::control_file::Owner;

const MAGIC: &[u8; 8] = b"HWSEGMT\0"; // F-7
const VERSION_PLAIN: u32 = 1; // F-18
const VERSION_COMPACTED: u32 = 2; // F-18, F-22
const VERSION_OPEN_FRAMES: u32 = 3; // F-18, F-89
pub(super) const CRC_AT: usize = 64;
const HEADER_USED: usize = CRC_AT + 4;
const COMPACTED_CRC_AT: usize = 96; // F-22
const COMPACTED_USED: usize = COMPACTED_CRC_AT + 4;

/// The header of a segment file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    /// A random value that is chosen for each new segment. Frame tags and checksums depend on it, so stale frames in a
    /// reused file are invalid.
    pub(crate) generation: u64,
    /// The segment's base offset.
    pub(crate) base_offset: Offset,
    /// The file's size in bytes.
    pub(crate) bytes: u64,
    /// The partition that the segment belongs to.
    pub(crate) owner: Owner,
    /// Whether the segment may have [open frames](crate::storage::open_frame). A compacted one has none.
    pub(crate) allows_open_frames: bool,
    /// Compaction metadata, or `None` if the segment has not been compacted.
    pub(crate) compacted: Option<Compacted>,
}

/// The additional header fields of a compacted segment (format rule F-22).
///
/// A compacted segment may have gaps in its offsets, but its frames are contiguous up to the end of the file. A lost
/// batch is therefore detected as invalid bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Compacted {
    /// The end of the offset range that the segment covers, even if the last records were removed. It equals the next
    /// segment's base offset.
    pub(crate) end_offset: Offset,
    /// The offset up to which the log is fully compacted. Below this offset, each key has only its latest record.
    pub(crate) clean_to: Offset,
    /// The earliest time from which compaction may remove one of the segment's tombstones or transaction markers, or
    /// [`NEVER`] if none has such a time.
    pub(crate) earliest_delete_horizon: Timestamp,
    /// Whether the segment contains batches with a producer ID.
    pub(crate) has_producers: bool,
    /// Whether the segment may contain stubs: superseded records without their value, which an earlier release left in
    /// a producer's last batch. Readers would mistake them for tombstones.
    pub(crate) may_have_stubs: bool,
}

/// The value of a segment's earliest delete horizon when none of its tombstones or transaction markers is scheduled for
/// removal.
pub(crate) const NEVER: Timestamp = Timestamp(i64::MAX);

/// The reason why a file is not a valid segment of this partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeaderError {
    /// The file has an unsupported format version, written by a later release.
    Version(u32),
    /// The header is corrupt or belongs to another segment.
    Damaged(&'static str),
}

impl Header {
    /// Encodes the header. The rest of the first page is zeros.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; if self.compacted.is_some() { COMPACTED_USED } else { HEADER_USED }];
        let version = match self.compacted {
            Some(_) => VERSION_COMPACTED,
            None if self.allows_open_frames => VERSION_OPEN_FRAMES,
            None => VERSION_PLAIN,
        };
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&version.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.owner.partition.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.generation.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.base_offset.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.bytes.to_le_bytes());
        bytes[40..56].copy_from_slice(&self.owner.topic.0.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..CRC_AT]);
        bytes[CRC_AT..HEADER_USED].copy_from_slice(&crc.to_le_bytes());
        if let Some(compacted) = &self.compacted {
            compacted.encode(&mut bytes);
        }
        bytes
    }

    /// Reads the header of the segment that should begin at `base_offset`.
    pub(crate) fn read(file: &dyn File, base_offset: Offset, owner: Owner) -> io::Result<Result<Self, HeaderError>> {
        let mut bytes = [0; COMPACTED_USED];
        let read = file.read_at(&mut bytes, 0)?;
        Ok(Self::decode(&bytes[..read], base_offset, owner))
    }

    pub(super) fn decode(bytes: &[u8], base_offset: Offset, owner: Owner) -> Result<Self, HeaderError> {
        if bytes.len() < COMPACTED_USED {
            return Err(HeaderError::Damaged("the segment header is truncated"));
        }
        if &bytes[..8] != MAGIC {
            return Err(HeaderError::Damaged("the segment header has an invalid magic number"));
        }
        if small(bytes, CRC_AT) != crc32fast::hash(&bytes[..CRC_AT]) {
            return Err(HeaderError::Damaged("segment header checksum mismatch"));
        }
        let version = small(bytes, 8);
        let compacted = match version {
            VERSION_PLAIN | VERSION_OPEN_FRAMES => None,
            VERSION_COMPACTED => Some(Compacted::decode(bytes).map_err(HeaderError::Damaged)?),
            version => return Err(HeaderError::Version(version)),
        };
        let topic = TopicId(u128::from_le_bytes(bytes[40..56].try_into().expect("16 bytes")));
        let header = Self {
            generation: number(bytes, 16),
            base_offset: number(bytes, 24),
            bytes: number(bytes, 32),
            owner: Owner { topic, partition: small(bytes, 12) },
            allows_open_frames: version == VERSION_OPEN_FRAMES,
            compacted,
        };
        if header.owner != owner {
            return Err(HeaderError::Damaged("the segment belongs to another partition"));
        }
        if header.base_offset != base_offset {
            return Err(HeaderError::Damaged("the base offset in the header does not match the file name"));
        }
        Ok(header)
    }
}

impl Compacted {
    pub(super) fn encode(&self, bytes: &mut [u8]) {
        let flags = u32::from(self.has_producers) | u32::from(self.has_producers && !self.may_have_stubs) << 1;
        bytes[68..72].copy_from_slice(&flags.to_le_bytes());
        bytes[72..80].copy_from_slice(&self.end_offset.to_le_bytes());
        bytes[80..88].copy_from_slice(&self.clean_to.to_le_bytes());
        bytes[88..96].copy_from_slice(&self.earliest_delete_horizon.0.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..COMPACTED_CRC_AT]);
        bytes[COMPACTED_CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        if small(bytes, COMPACTED_CRC_AT) != crc32fast::hash(&bytes[..COMPACTED_CRC_AT]) {
            return Err("checksum mismatch in the header's compaction fields");
        }
        Ok(Self {
            end_offset: number(bytes, 72),
            clean_to: number(bytes, 80),
            earliest_delete_horizon: Timestamp(number(bytes, 88).cast_signed()),
            has_producers: small(bytes, 68) & 1 != 0,
            may_have_stubs: small(bytes, 68) & 0b11 == 1,
        })
    }
}

pub(super) fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

fn small(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

/// The newest segment format version that this release reads.
pub(crate) const VERSION_SUPPORTED: u32 = VERSION_OPEN_FRAMES;
