//! The state of one followed file.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::connect::tail::archive::Unpacker;
use crate::connect::tail::csv::Table;
use crate::connect::tail::file::{self, FileId, Stat, read_at};
use crate::connect::tail::format::TextFormat;
use crate::input::compression::Compression;
use crate::platform::time::Stopwatch;

/// How many bytes are hashed at the start of a file, and before the offset.
pub(super) const WINDOW: u64 = 1024;

/// The content that a file must have to be the one that was read.
///
/// The bytes before the offset reveal a file that was truncated and has grown again with the same head.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Fingerprint {
    /// The length of the head. It grows with the file, up to [`WINDOW`].
    pub(super) head_len: u64,
    pub(super) head_hash: u32,
    /// The first byte that is not yet part of a record. In an archive it advances only at the end.
    pub(super) offset: u64,
    /// The hash of up to [`WINDOW`] bytes before the offset.
    pub(super) tail_hash: u32,
}

impl Fingerprint {
    pub(super) fn matches_head(&self, head: &[u8]) -> bool {
        head.get(..self.head_len as usize).is_some_and(|head| crc32fast::hash(head) == self.head_hash)
    }

    pub(super) fn matches_tail(&self, file: &File) -> io::Result<bool> {
        let tail = bytes_before(file, self.offset)?;
        Ok(tail.len() as u64 == self.offset.min(WINDOW) && crc32fast::hash(&tail) == self.tail_hash)
    }

    /// Returns whether another file is unlikely to match by chance, as it would after a CSV header.
    pub(super) fn is_distinctive(&self) -> bool {
        self.offset >= WINDOW
    }
}

/// Reads up to [`WINDOW`] bytes before `offset`.
pub(super) fn bytes_before(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    read_at(file, offset.saturating_sub(WINDOW), offset.min(WINDOW))
}

/// What is at the offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Expecting {
    FirstLine,
    Line,
    /// The rest of a line that was rejected for its length.
    LineEnd,
    /// The rest of a file that was rejected for its format.
    FileEnd,
    /// A line, after a CR that may be the start of a longer line end.
    LineFeed,
}

/// Where a followed file is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// At its path, which a pattern matches.
    Matched,
    /// At its path, which no pattern matches.
    Unmatched,
    /// Deleted or moved far away, but still open.
    Unlinked,
    /// In a directory that is missing, perhaps because it is not mounted yet.
    Offline,
    /// Gone, or no longer wanted. Only its half line remains.
    Gone,
}

/// A file and the position in it. The fields up to `sample_len` are stored in the checkpoint.
pub(super) struct Followed {
    /// The stream of its records. A file that starts again gets a new one.
    pub(super) stream: u64,
    /// The path under which it was written.
    pub(super) origin: PathBuf,
    /// The path at which it was last seen.
    pub(super) path: PathBuf,
    pub(super) id: FileId,
    pub(super) size: u64,
    pub(super) modified: u64,
    pub(super) fingerprint: Fingerprint,
    pub(super) expecting: Expecting,
    /// If the file is compressed, the first byte of its content that is not yet part of a record.
    pub(super) unpacked: Option<u64>,
    /// How many bytes of content have fixed the columns of a CSV file, or zero.
    pub(super) sample_len: u64,

    pub(super) place: Place,
    pub(super) handle: Option<File>,
    /// The head, from the time at which the fingerprint was last checked. `None` requires a check.
    pub(super) head: Option<Vec<u8>>,
    /// The size up to which the present round reads.
    pub(super) goal: u64,
    /// The size up to which there is no line end after the offset.
    pub(super) searched: u64,
    /// The bytes from the offset to `searched`, if they are few. They are kept in case the file is truncated.
    pub(super) half_line: Vec<u8>,
    /// The time since the file has last changed or moved.
    pub(super) idle: Stopwatch,
    pub(super) text: Option<TextFormat>,
    pub(super) table: Option<Table>,
    /// The content of an archive, while it is being read.
    pub(super) unpacker: Option<Unpacker>,
    /// The size at which an archive was found to be incomplete.
    pub(super) incomplete_size: u64,
}

impl Followed {
    pub(super) fn new(stream: u64, origin: PathBuf, path: PathBuf, id: FileId) -> Self {
        Self {
            stream,
            origin,
            path,
            id,
            size: 0,
            modified: 0,
            fingerprint: Fingerprint::default(),
            expecting: Expecting::FirstLine,
            unpacked: None,
            sample_len: 0,
            place: Place::Matched,
            handle: None,
            head: None,
            goal: 0,
            searched: 0,
            half_line: Vec::new(),
            idle: Stopwatch::start(),
            text: None,
            table: None,
            unpacker: None,
            incomplete_size: 0,
        }
    }

    /// Returns the first byte of the content that is not yet part of a record.
    pub(super) fn position(&self) -> u64 {
        self.unpacked.unwrap_or(self.fingerprint.offset)
    }

    /// Returns whether the format must be detected. That of lines is provisional until the first one is complete.
    pub(super) fn needs_format(&self) -> bool {
        let is_provisional = self.expecting == Expecting::FirstLine && self.table.is_none();
        self.expecting != Expecting::FileEnd && (self.text.is_none() || is_provisional)
    }

    /// Moves the offset without reading the bytes in between.
    pub(super) fn skip_to(&mut self, offset: u64) -> io::Result<()> {
        let tail = self.with_file(|handle| bytes_before(handle, offset))?;
        (self.fingerprint.offset, self.fingerprint.tail_hash) = (offset, crc32fast::hash(&tail));
        Ok(())
    }

    /// Prepares to continue at the same position in an archive of the file.
    pub(super) fn move_to_archive(&mut self) {
        (self.unpacked, self.fingerprint) = (Some(self.position()), Fingerprint::default());
        (self.handle, self.goal, self.searched, self.half_line) = (None, 0, 0, Vec::new());
    }

    /// Calls `read` with the file, which is opened for the call if necessary.
    pub(super) fn with_file<T>(&self, read: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        match &self.handle {
            Some(handle) => read(handle),
            None => read(&file::open(&self.path, self.id)?),
        }
    }

    /// Returns the head of `file` if it has the content that was read.
    pub(super) fn verify(&self, file: &File) -> io::Result<Option<Vec<u8>>> {
        let head = read_at(file, 0, WINDOW)?;
        Ok((self.fingerprint.matches_head(&head) && self.fingerprint.matches_tail(file)?).then_some(head))
    }

    /// Records the file's present state. Returns whether its fingerprint has grown.
    pub(super) fn update(&mut self, stat: Stat, place: Place, head: Option<Vec<u8>>) -> bool {
        if (stat.size, &stat.path, place) != (self.size, &self.path, self.place) {
            self.idle = Stopwatch::start();
        }
        if stat.size < self.searched {
            (self.searched, self.half_line) = (self.fingerprint.offset, Vec::new());
        }
        (self.path, self.id, self.size, self.modified) = (stat.path, stat.id, stat.size, stat.modified);
        (self.place, self.goal) = (place, self.goal.min(stat.size));
        let Some(mut head) = head else { return false };
        head.truncate(self.size.min(WINDOW) as usize);
        let has_grown = head.len() as u64 > self.fingerprint.head_len;
        (self.fingerprint.head_len, self.fingerprint.head_hash) = (head.len() as u64, crc32fast::hash(&head));
        if self.position() == 0 && Compression::detect(&head).is_some() {
            (self.unpacked, self.searched, self.half_line) = (Some(0), 0, Vec::new());
        }
        self.head = Some(head);
        has_grown
    }

    pub(super) fn is_idle_for(&self, duration: Duration) -> bool {
        Duration::from_nanos(self.idle.elapsed_ns()) >= duration
    }

    pub(super) fn is_rotated(&self) -> bool {
        self.path != self.origin || self.place == Place::Unlinked
    }

    /// Returns whether the file may have a complete line between the offset and `end`.
    pub(super) fn has_lines_before(&self, end: u64) -> bool {
        self.place != Place::Offline && self.searched.max(self.fingerprint.offset) < end
    }

    /// Returns how many bytes of the file are neither in a record nor in memory.
    pub(super) fn unread(&self) -> u64 {
        let read = self.fingerprint.offset + self.half_line.len() as u64;
        if self.expecting == Expecting::FileEnd { 0 } else { self.size.saturating_sub(read) }
    }
}
