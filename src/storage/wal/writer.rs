//! Builds commits, and writes them to a file of the shared write-ahead log.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::platform::fs::{File, Fs};
use crate::storage::wal::format::{self, ENTRY_HEAD_LEN, EntryHead, FileHeader, PAGE, Target};

/// The entries that one fsync makes durable.
#[derive(Debug, Default)]
pub(crate) struct Commit {
    /// The entries, with gaps for their heads. A head depends on the commit's place in a file.
    bytes: Vec<u8>,
    targets: Vec<(Target, u32)>,
}

impl Commit {
    /// Removes all entries and keeps the memory.
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.targets.clear();
    }

    /// Returns the number of bytes that the commit takes in a file.
    pub(crate) fn len(&self) -> u64 {
        (self.bytes.len() as u64).next_multiple_of(PAGE)
    }

    /// Adds a copy of `frames`, unless the commit would then exceed `limit` bytes. Returns whether it was added.
    pub(crate) fn push(&mut self, target: Target, frames: &[u8], limit: u64) -> bool {
        let end = self.bytes.len() + ENTRY_HEAD_LEN + frames.len();
        let Some(len) = u32::try_from(frames.len()).ok().filter(|_| (end as u64).next_multiple_of(PAGE) <= limit)
        else {
            return false;
        };
        self.bytes.extend_from_slice(&[0; ENTRY_HEAD_LEN]);
        self.bytes.extend_from_slice(frames);
        self.targets.push((target, len));
        true
    }

    /// Fills in the heads and the padding for byte position `commit` of a file with this `generation`.
    fn encode(&mut self, generation: u64, commit: u64) -> &[u8] {
        let mut at = 0;
        for (index, (target, len)) in self.targets.iter().enumerate() {
            let head = EntryHead { target: *target, len: *len, commit, is_last: index + 1 == self.targets.len() };
            head.encode(&mut self.bytes[at..at + head.entry_len()], generation, commit + at as u64);
            at += head.entry_len();
        }
        self.bytes.resize(self.len() as usize, 0);
        &self.bytes
    }
}

/// A file of the shared log that this broker has created. No method fsyncs it.
#[derive(Debug)]
pub(crate) struct WalFile {
    number: u64,
    file: Arc<dyn File>,
    generation: u64,
    /// The byte position of the next commit.
    position: u64,
    /// The file's length. Every byte below it has been written at least once.
    len: u64,
}

impl WalFile {
    /// Creates an empty file in the data directory `dir`. It must be [reset](Self::reset) before use.
    pub(crate) fn create(fs: &dyn Fs, dir: &Path, number: u64) -> io::Result<Self> {
        Ok(Self { number, file: fs.create(&format::path(dir, number))?, generation: 0, position: PAGE, len: 0 })
    }

    /// Writes a new header, which invalidates all entries. The file must be fsynced before the next commit. Otherwise a
    /// power loss could leave the old header and half-overwritten old commits, which would look like corruption.
    pub(crate) fn reset(&mut self, header: FileHeader) -> io::Result<()> {
        self.file.write_at(&header.encode(), 0)?;
        (self.generation, self.position, self.len) = (header.generation, PAGE, self.len.max(PAGE));
        Ok(())
    }

    /// Returns the number in the file's name.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the open file, so that the caller can fsync it.
    pub(crate) fn file(&self) -> &Arc<dyn File> {
        &self.file
    }

    /// Returns the byte position of the next commit.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the file's length in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Writes `commit` after the previous one. The file does not grow beyond `capacity` bytes, and the commit must fit.
    ///
    /// An fsync takes about twice as long if the file has grown, because the file system must commit its journal. A small
    /// commit that extends the file therefore also writes zeros ahead for the next ones.
    pub(crate) fn write(&mut self, commit: &mut Commit, capacity: u64) -> io::Result<()> {
        const SMALL_COMMIT: u64 = 64 << 10;
        const AHEAD_MAX: u64 = 1 << 20;
        let end = self.position + commit.len();
        assert!(end <= capacity, "a commit ends at byte {end} of a file that may have {capacity}");
        self.file.write_at(commit.encode(self.generation, self.position), self.position)?;
        self.position = end;
        if end > self.len {
            let ahead = if commit.len() < SMALL_COMMIT { end.min(AHEAD_MAX) } else { 0 };
            self.len = end;
            // One page at a time: a large write creates a large folio, which each later commit would dirty as a whole.
            while self.len + PAGE <= capacity.min(end + ahead) {
                self.file.write_at(&[0; PAGE as usize], self.len)?;
                self.len += PAGE;
            }
        }
        Ok(())
    }
}
