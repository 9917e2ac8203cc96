//! The file `wal-list`, which names the files of the shared log that are in use (format rule F-59).
//!
//! The shared log may hold the only copy of acked records, so recovery must notice if a file is gone or has lost its end.
//! The list is the witness for the files, and each partition's control file is the witness for the list: it names the
//! *run* of the broker whose files may hold its records (F-60).

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::common::byte_reader::ByteReader;
use crate::common::error::{Error, Result};
use crate::platform::fs::{File, Fs};
use crate::storage::shared_log::format::{FileHeader, NoHeader, PAGE};

/// The maximum number of files in the list. It keeps a copy of the list within one sector.
pub(crate) const LISTED_MAX: usize = 11;

const MAGIC: &[u8; 8] = b"HWWALST\0";
const VERSION: u32 = 1;
const COPY_LEN: usize = 512;
const CRC_AT: usize = COPY_LEN - 4;
/// The positions of the two copies. Each has a page to itself, so one bad page loses nothing.
const COPIES: [u64; 2] = [0, PAGE];

/// The content of `wal-list`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FileList {
    /// A number that grows with each write.
    pub(crate) revision: u64,
    /// The runs whose files this list covers. A new list starts at a random number, so it does not cover the runs of a
    /// list that was lost.
    pub(crate) runs: Range<u64>,
    pub(crate) files: Vec<Listed>,
}

/// What the list knows of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Listed {
    /// The number in the file's name.
    pub(crate) number: u64,
    /// The run that writes the file.
    pub(crate) run: u64,
    pub(crate) header: FileHeader,
    /// The length in bytes that the file has at least. Every acked commit ends within it.
    pub(crate) size: u64,
    /// The byte position up to which commits are known to be fsynced.
    pub(crate) synced: u64,
}

/// Returns the path of the list in the data directory `dir`.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join("wal-list")
}

impl FileList {
    /// Reads the list in the data directory `dir`. Returns `None` if it is missing or has no valid copy.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`], or [`Error::Io`] if one copy is unreadable and the other is not valid.
    pub(super) fn read(fs: &dyn Fs, dir: &Path) -> Result<Option<Self>> {
        let path = path(dir);
        let file = match fs.open_read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|e| Error::io("open", &path, e))?,
        };
        let mut copies = Vec::new();
        let mut failure = None;
        for at in COPIES {
            let mut bytes = [0; COPY_LEN];
            match file.read_at(&mut bytes, at).map(|_| Self::decode(&bytes)) {
                Ok(Ok(list)) => copies.push(list),
                Ok(Err(NoHeader::Invalid)) => {}
                Ok(Err(NoHeader::Version(found))) => {
                    return Err(Error::UnsupportedVersion { path, found, supported: VERSION });
                }
                Err(error) => failure = Some(error),
            }
        }
        match failure.filter(|_| copies.is_empty()) {
            Some(error) => Err(Error::io("read", &path, error)),
            None => Ok(copies.into_iter().max_by_key(|list| list.revision)),
        }
    }

    /// Overwrites both copies in `file`, without an fsync.
    pub(crate) fn write(&self, file: &dyn File) -> io::Result<()> {
        let copy = self.encode();
        COPIES.iter().try_for_each(|at| file.write_at(&copy, *at))
    }

    fn encode(&self) -> Vec<u8> {
        assert!(self.files.len() <= LISTED_MAX, "{} files in a list of at most {LISTED_MAX}", self.files.len());
        let narrow = |value: u64| u32::try_from(value).expect("a shared file is smaller than 4 GiB").to_le_bytes();
        let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), &narrow(self.files.len() as u64)].concat();
        bytes.extend([self.revision, self.runs.start, self.runs.end].into_iter().flat_map(u64::to_le_bytes));
        for Listed { number, run, header, size, synced } in &self.files {
            bytes.extend([*number, *run, header.generation, header.sequence].into_iter().flat_map(u64::to_le_bytes));
            bytes.extend([*size, *synced].into_iter().flat_map(narrow));
        }
        bytes.resize(CRC_AT, 0);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; COPY_LEN]) -> Result<Self, NoHeader> {
        let (covered, crc) = bytes.split_at(CRC_AT);
        let is_valid = crc == crc32fast::hash(covered).to_le_bytes();
        let mut fields = ByteReader::new(covered.strip_prefix(MAGIC).filter(|_| is_valid).ok_or(NoHeader::Invalid)?);
        if let Some(found) = fields.u32().filter(|found| *found != VERSION) {
            return Err(NoHeader::Version(found));
        }
        let mut list = || {
            let count = fields.u32()?;
            let revision = fields.u64()?;
            let runs = fields.u64()?..fields.u64()?;
            let listed = |_| {
                let number = fields.u64()?;
                let run = fields.u64()?;
                let header = FileHeader { generation: fields.u64()?, sequence: fields.u64()? };
                Some(Listed { number, run, header, size: fields.u32()?.into(), synced: fields.u32()?.into() })
            };
            Some(Self { revision, runs, files: (0..count).map(listed).collect::<Option<_>>()? })
        };
        list().ok_or(NoHeader::Invalid)
    }
}
