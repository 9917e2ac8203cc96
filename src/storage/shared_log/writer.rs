//! Builds commits, and writes them to a file of the shared write-ahead log.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::platform::fs::disk::DIRECT_BYTES_MAX;
use crate::platform::fs::{File, Fs};
use crate::storage::shared_log::format::{ENTRY_HEAD_LEN, EntryHead, FILE_MIN, FileHeader, Name, PAGE, Target};

/// The entries that one fsync makes durable.
#[derive(Debug, Default)]
pub(crate) struct Commit {
    /// The entries, with gaps for their heads. A head depends on the commit's place in a file.
    bytes: Vec<u8>,
    /// The index of the first entry in `bytes`, which aligns it in memory for direct I/O.
    start: usize,
    targets: Vec<(Target, u32)>,
}

impl Commit {
    /// Removes all entries and keeps the memory.
    pub(crate) fn clear(&mut self) {
        self.start = self.bytes.as_ptr().addr().wrapping_neg() % PAGE as usize;
        // A commit for which the buffer moves is copied when it is written.
        self.bytes.resize(self.start, 0);
        self.targets.clear();
    }

    /// Returns the number of bytes that the commit takes in a file.
    pub(crate) fn len(&self) -> u64 {
        ((self.bytes.len() - self.start) as u64).next_multiple_of(PAGE)
    }

    /// Adds a copy of `frames`, unless the commit would then exceed `limit` bytes. Returns whether it was added.
    pub(crate) fn push(&mut self, target: Target, frames: &[u8], limit: u64) -> bool {
        let end = self.bytes.len() - self.start + ENTRY_HEAD_LEN + frames.len();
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
            head.encode(&mut self.bytes[self.start + at..][..head.entry_len()], generation, commit + at as u64);
            at += head.entry_len();
        }
        self.bytes.resize(self.start + self.len() as usize, 0);
        &self.bytes[self.start..]
    }
}

/// A file of the shared log that this broker has created. No method fsyncs it.
#[derive(Debug)]
pub(crate) struct WalFile {
    pub(crate) name: Name,
    /// The file's length in bytes. It grows in a few large steps, because the list must record each one.
    pub(crate) size: u64,
    /// The uptime of the broker's clock when the file was created.
    pub(crate) created_at: Duration,
    file: Arc<dyn File>,
    /// Whether small writes bypass the page cache. This process never reads the entries, except for a backup.
    is_direct: bool,
    header: FileHeader,
    /// The byte position of the next commit.
    position: u64,
    /// The end of the bytes that have been written at least once. The rest of the file is a hole.
    written: u64,
}

impl WalFile {
    /// Creates an empty file in the data directory `dir`. It must be [reset](Self::reset) before use.
    pub(crate) fn create(fs: &dyn Fs, dir: &Path, name: Name, created_at: Duration) -> io::Result<Self> {
        let file = fs.create(&name.path(dir))?;
        let header = FileHeader { generation: 0, sequence: 0 };
        Ok(Self { name, size: 0, created_at, is_direct: file.bypass_cache(), file, header, position: PAGE, written: 0 })
    }

    /// Writes a new header, which invalidates all entries. The file must be fsynced before the next commit. Otherwise a
    /// power loss could leave the old header and half-overwritten old commits, which would look like corruption.
    pub(crate) fn reset(&mut self, header: FileHeader) -> io::Result<()> {
        self.grow(FILE_MIN, FILE_MIN)?;
        self.file.write_at(&header.encode(), 0)?;
        self.header = header;
        self.position = PAGE;
        self.written = self.written.max(PAGE);
        Ok(())
    }

    /// Makes the file at least `needed` bytes long, and at most `capacity`.
    fn grow(&mut self, needed: u64, capacity: u64) -> io::Result<()> {
        if needed > self.size {
            let size = needed.max(capacity.min(4 * self.size));
            self.file.set_len(size)?;
            self.size = size;
        }
        Ok(())
    }

    /// Returns the header that the last reset wrote.
    pub(crate) fn header(&self) -> FileHeader {
        self.header
    }

    /// Returns the open file, so that the caller can fsync it.
    pub(crate) fn file(&self) -> &Arc<dyn File> {
        &self.file
    }

    /// Returns the byte position of the next commit.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the number of bytes that have disk blocks.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Returns what [`written`](Self::written) would be after `commit`, if it may not exceed `capacity`.
    ///
    /// An fsync takes about twice as long if the file has new blocks, because the file system must commit its journal. A
    /// small commit that needs new blocks therefore also writes zeros ahead for the next ones.
    pub(crate) fn written_after(&self, commit: &Commit, capacity: u64) -> u64 {
        const SMALL_COMMIT: u64 = 64 << 10;
        const AHEAD_MAX: u64 = 1 << 20;
        let end = self.position + commit.len();
        let ahead = if commit.len() < SMALL_COMMIT { end.min(AHEAD_MAX) } else { 0 };
        if end > self.written { capacity.min(end + ahead) } else { self.written }
    }

    /// Writes `commit` after the previous one. It must end within `capacity` bytes.
    pub(crate) fn write(&mut self, commit: &mut Commit, capacity: u64) -> io::Result<()> {
        let end = self.position + commit.len();
        let written = self.written_after(commit, capacity);
        assert!(end <= capacity, "a commit ends at byte {end} of a file that may have {capacity}");
        self.grow(written, capacity)?;
        self.file.write_at(commit.encode(self.header.generation, self.position), self.position)?;
        self.position = end;
        self.written = self.written.max(end);
        // In the page cache, a large write creates a large folio, which each later commit would dirty as a whole.
        while self.written < written {
            let step = (written - self.written).min(if self.is_direct { DIRECT_BYTES_MAX as u64 } else { PAGE });
            self.file.write_at(&vec![0; step as usize], self.written)?;
            self.written += step;
        }
        Ok(())
    }
}
