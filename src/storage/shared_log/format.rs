//! The names, headers and entries of the shared write-ahead log's files (format rules F-36 and F-37).

use std::path::{Path, PathBuf};

use crate::common::byte_reader::ByteReader;
use crate::common::types::{Offset, TopicId};
use crate::storage::control_file::Owner;
use crate::storage::segment::header::Header;

/// The alignment of commits, and the size of a file's header page.
pub(crate) const PAGE: u64 = 4096;
/// The maximum size of one commit in bytes. It bounds the search for valid entries after an invalid one.
pub(crate) const COMMIT_MAX: u64 = 8 << 20;
/// The size of a new file in bytes. If the disk or the disk budget allows less, the shared log is not used.
pub(crate) const FILE_MIN: u64 = 32 << 10;
/// The maximum size of a file in bytes.
pub(crate) const FILE_MAX: u64 = 32 << 20;
/// The size of an entry's head in bytes.
pub(crate) const ENTRY_HEAD_LEN: usize = 72;

const MAGIC: &[u8; 8] = b"HWWALOG\0";
pub(super) const VERSION: u32 = 1;
/// The positions of the two identical copies of the header. Each has a sector to itself.
const HEADER_COPIES: [usize; 2] = [0, 512];
const HEADER_CRC_AT: usize = 28;
const HEADER_LEN: usize = HEADER_CRC_AT + 4;
/// The position in an entry from which its checksum covers it.
const ENTRY_COVERED_FROM: usize = 12;
const LAST_OF_COMMIT: u16 = 1;
/// The flag of an entry whose segment allows open frames.
const OPEN_FRAMES: u16 = 2;

/// The name of a file of the shared log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Name {
    pub(crate) number: u64,
    /// Whether a release without `wal-list` wrote the file. Its name ends in `.log`, which log cleaners look for.
    pub(super) predates_list: bool,
}

impl Name {
    pub(crate) fn new(number: u64) -> Self {
        Self { number, predates_list: false }
    }

    /// Returns `None` unless `name` is that of a file of the shared log.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (digits, extension) = name.strip_prefix("wal-")?.split_once('.')?;
        let parsed = Self { number: digits.parse().ok()?, predates_list: extension == "log" };
        (parsed.path(Path::new("")).as_os_str() == name).then_some(parsed)
    }

    /// Returns the path of the file in the data directory `dir`.
    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        dir.join(format!("wal-{}.{}", self.number, if self.predates_list { "log" } else { "redo" }))
    }
}

/// The header of a file of the shared log. It is written again each time that the file is reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileHeader {
    /// A random number that every current entry repeats. Entries from an earlier use of the file have another.
    pub(crate) generation: u64,
    /// A number that is greater than that of all files which an earlier run of the broker left.
    pub(crate) sequence: u64,
}

/// The reason why a file has no usable header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NoHeader {
    Invalid,
    Version(u32),
}

impl FileHeader {
    /// Encodes the header page.
    pub(super) fn encode(self) -> Vec<u8> {
        let mut copy = [&MAGIC[..], &VERSION.to_le_bytes(), &self.generation.to_le_bytes()].concat();
        copy.extend(self.sequence.to_le_bytes());
        copy.extend(crc32fast::hash(&copy).to_le_bytes());
        let mut page = vec![0; PAGE as usize];
        for at in HEADER_COPIES {
            page[at..at + HEADER_LEN].copy_from_slice(&copy);
        }
        page
    }

    /// Decodes the start of a file. If a crash has left two different valid copies, returns the newer one.
    pub(super) fn decode(page: &[u8]) -> Result<Self, NoHeader> {
        let copies = HEADER_COPIES.iter().filter_map(|at| page.get(*at..at + HEADER_LEN));
        let valid = copies.filter_map(|copy| {
            let mut fields = ByteReader::new(copy);
            let magic = fields.array()?;
            let version = fields.u32()?;
            let header = Self { generation: fields.u64()?, sequence: fields.u64()? };
            (magic == *MAGIC && fields.u32()? == crc32fast::hash(&copy[..HEADER_CRC_AT])).then_some((version, header))
        });
        match valid.max_by_key(|(_, header)| header.sequence) {
            Some((VERSION, header)) => Ok(header),
            Some((version, _)) => Err(NoHeader::Version(version)),
            None => Err(NoHeader::Invalid),
        }
    }
}

/// The place in a partition's log that the frames of an entry belong to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Target {
    /// The header of the segment, from which replay can create its file.
    pub(crate) segment: Header,
    /// The byte position of the first frame in the segment.
    pub(crate) position: u64,
    /// The offset after the last record of the last frame.
    pub(crate) end_offset: Offset,
}

/// The head of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct EntryHead {
    pub(super) target: Target,
    /// The size of the frames in bytes, which is a multiple of 8.
    pub(super) len: u32,
    /// The byte position in the file at which the entry's commit starts.
    pub(super) commit: u64,
    pub(super) is_last: bool,
}

impl EntryHead {
    /// Writes the head to the start of `entry`, whose frames are already in place. The entry will be stored at byte
    /// `at` of a file with this `generation`.
    pub(super) fn encode(&self, entry: &mut [u8], generation: u64, at: u64) {
        let Target { segment, position, end_offset } = self.target;
        let narrow = |value: u64| u32::try_from(value).expect("a segment is smaller than 4 GiB").to_le_bytes();
        let commit_page = u16::try_from(self.commit / PAGE).expect("a file has fewer than 65,536 pages");
        let flags = u16::from(self.is_last) * LAST_OF_COMMIT + u16::from(segment.allows_open_frames) * OPEN_FRAMES;
        let fields: [&[u8]; 12] = [
            &generation.to_le_bytes(),
            &[0; 4],
            &self.len.to_le_bytes(),
            &segment.owner.topic.0.to_le_bytes(),
            &segment.owner.partition.to_le_bytes(),
            &commit_page.to_le_bytes(),
            &flags.to_le_bytes(),
            &segment.generation.to_le_bytes(),
            &segment.base_offset.to_le_bytes(),
            &narrow(segment.bytes),
            &narrow(position),
            &end_offset.to_le_bytes(),
        ];
        let mut next = 0;
        for field in fields {
            entry[next..next + field.len()].copy_from_slice(field);
            next += field.len();
        }
        let crc = checksum(entry, at);
        entry[8..ENTRY_COVERED_FROM].copy_from_slice(&crc.to_le_bytes());
    }

    /// Decodes the entry at the start of `bytes`, which were read from byte `at` of a file with this `generation`.
    /// Returns `None` unless a complete and valid entry is there.
    pub(super) fn decode(bytes: &[u8], generation: u64, at: u64) -> Option<Self> {
        let mut fields = ByteReader::new(bytes);
        let crc = fields.u64().filter(|found| *found == generation).and(fields.u32())?;
        let len = fields.u32()?;
        let owner = Owner { topic: TopicId(fields.u128()?), partition: fields.u32()? };
        let commit = u64::from(fields.u16()?) * PAGE;
        let flags = fields.u16()?;
        let generation = fields.u64()?;
        let base_offset = fields.u64()?;
        let allows_open_frames = flags & OPEN_FRAMES != 0;
        let segment =
            Header { generation, base_offset, bytes: fields.u32()?.into(), owner, allows_open_frames, compacted: None };
        let target = Target { segment, position: fields.u32()?.into(), end_offset: fields.u64()? };
        let entry = bytes.get(..ENTRY_HEAD_LEN.checked_add(len as usize)?)?;
        let fits = len.is_multiple_of(8) && target.position + u64::from(len) <= segment.bytes;
        let is_valid = fits && (crc == checksum(entry, at) || seeded_bug!("wal_no_crc_check"));
        is_valid.then_some(Self { target, len, commit, is_last: flags & LAST_OF_COMMIT != 0 })
    }

    /// Returns the size of the whole entry in bytes.
    pub(super) fn entry_len(&self) -> usize {
        ENTRY_HEAD_LEN + self.len as usize
    }
}

/// Returns the checksum of an entry at byte `at` of its file. The position is included so that a copy of an entry, such
/// as one inside a record, is not valid.
fn checksum(entry: &[u8], at: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&at.to_le_bytes());
    hasher.update(&entry[ENTRY_COVERED_FROM..]);
    hasher.finalize()
}
