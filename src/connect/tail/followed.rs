//! The state of one followed file.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::connect::tail::archive::Unpacker;
use crate::connect::tail::csv::Table;
use crate::connect::tail::file::{self, FileId, Stat, checksum_of, link_target, read_at};
use crate::connect::tail::format::TextFormat;
use crate::connect::tail::names::may_be_rotated;
use crate::input::compression::Compression;
use crate::platform::time::Stopwatch;

/// How many bytes are hashed at the start of a file, and before the offset.
pub(super) const WINDOW: u64 = 1024;
/// The size up to which a file is read again only to compare or to compute its checksum, although it looks like a log that grows.
pub(super) const REREAD_BYTES_MAX: u64 = 64 << 20;

/// The content that a file must have to be the one that was read.
///
/// The bytes before the offset reveal a file that was truncated and has grown again with the same head. These two
/// samples are checked at every read. Only the checksum of all bytes proves that two files are equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Fingerprint {
    /// The length of the head. It grows with the file, up to [`WINDOW`].
    pub(super) head_len: u64,
    pub(super) head_hash: u32,
    /// The first byte that is not yet part of a record. In an archive it advances only at the end.
    pub(super) offset: u64,
    /// The hash of up to [`WINDOW`] bytes before the offset.
    pub(super) tail_hash: u32,
    /// The hash of all bytes before the offset. It is unknown in a large file whose start the source has skipped.
    pub(super) whole_hash: Option<u32>,
}

impl Fingerprint {
    const EMPTY: Self = Self { head_len: 0, head_hash: 0, offset: 0, tail_hash: 0, whole_hash: Some(0) };

    /// Returns whether the samples leave bytes out that the hash of all covers.
    pub(super) fn is_sample(&self) -> bool {
        self.whole_hash.is_some() && self.offset > self.head_len + WINDOW
    }

    /// Compares the bytes between the samples. `checksum` computes the hash of a file's first bytes.
    pub(super) fn matches_whole(&self, checksum: impl FnOnce(u64) -> io::Result<Option<u32>>) -> io::Result<bool> {
        Ok(!self.is_sample() || seeded_bug!("tail_trusts_samples") || checksum(self.offset)? == self.whole_hash)
    }

    /// Moves the offset past the last `count` bytes of `read`, which are preceded by [`WINDOW`] bytes or all of the file.
    pub(super) fn advance(&mut self, read: &[u8], count: usize) {
        self.offset += count as u64;
        self.tail_hash = crc32fast::hash(&read[read.len().saturating_sub(WINDOW as usize)..]);
        self.whole_hash = self.whole_hash.map(|hash| {
            let mut hasher = crc32fast::Hasher::new_with_initial(hash);
            hasher.update(&read[read.len() - count..]);
            hasher.finalize()
        });
    }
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
    /// The rest of a line that is skipped, because the pipeline has started in the middle of it.
    LineEnd,
    /// The rest of a file that is skipped, because the pipeline has started at its end and it is not text.
    FileEnd,
    /// A line, after a CR that may be the start of a longer line end.
    LineFeed,
    /// The next piece of a line that is rejected for its length.
    LongLine,
    /// The next piece of a file that is rejected for its format.
    Rejected,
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
    /// Unreadable, or in a directory that is missing, perhaps because it is not mounted yet.
    Offline,
    /// Gone, or no longer wanted. Only its half line remains.
    Gone {
        /// Whether it may still exist somewhere.
        may_return: bool,
    },
}

/// A file and the position in it. The fields up to `has_grown_unread` are stored in the checkpoint.
pub(super) struct Followed {
    /// The stream of its records. A file that starts again gets a new one.
    pub(super) stream: u64,
    /// The path under which it was written.
    pub(super) origin: PathBuf,
    /// The path at which it was last seen.
    pub(super) path: PathBuf,
    /// The file that the origin has linked to, if that is a symbolic link. Rotation happens there.
    pub(super) target: Option<PathBuf>,
    pub(super) id: FileId,
    pub(super) size: u64,
    pub(super) modified: u64,
    pub(super) fingerprint: Fingerprint,
    pub(super) expecting: Expecting,
    /// If the file is compressed, the first byte of its content that is not yet part of a record.
    pub(super) unpacked: Option<u64>,
    /// How many bytes of content have fixed the columns of a CSV file, or zero.
    pub(super) sample_len: u64,
    /// The length of the last line before the offset, if it was stored without an end.
    pub(super) unterminated: u64,
    /// The second since 1970 at which the file was found to be absent, or zero.
    pub(super) absent_since: u64,
    /// Whether it has changed since all its bytes were compared.
    pub(super) is_unverified: bool,
    /// Whether the source has seen it grow, as a log does and a delivered file does not.
    pub(super) has_grown: bool,
    /// Whether it is absent, and no other file has been at its origin since.
    pub(super) is_latest: bool,
    /// Whether a bad record at the offset holds it up, for lack of a dead-letter topic. What follows may be corrected.
    pub(super) is_refused: bool,
    /// Whether it could never be read, and so is only remembered.
    pub(super) is_unreadable: bool,
    /// Whether it has grown beyond `size` while it could not be read.
    pub(super) has_grown_unread: bool,

    /// What the pages of the checkpoint have of it, unless they lack its present paths.
    pub(super) paged: Option<Box<[u64]>>,
    /// Whether the pages have any entry for it.
    pub(super) is_in_pages: bool,
    pub(super) place: Place,
    pub(super) handle: Option<File>,
    /// The head, from the time at which the fingerprint was last checked. `None` requires a check.
    pub(super) head: Option<Vec<u8>>,
    /// The size up to which the present round reads.
    pub(super) goal: u64,
    /// The size up to which there is no line end after the offset.
    pub(super) searched: u64,
    /// The bytes from the position to `searched`, if they are few. They are kept in case the file is truncated.
    pub(super) half_line: Vec<u8>,
    /// The [`WINDOW`] before the half line.
    pub(super) before_half_line: Vec<u8>,
    /// Whether complete lines wait for more lines of their record.
    pub(super) holds_record: bool,
    /// Whether a record without a readable time has been reported.
    pub(super) lacks_times: bool,
    /// Why the file is rejected or refused, unless that was in an earlier run.
    pub(super) rejection: Option<Box<str>>,
    /// What to report if the file can now be read, although a bad record had held it up.
    pub(super) replacement_doubt: Option<Box<str>>,
    /// The time since the file has last changed or moved.
    pub(super) idle: Stopwatch,
    pub(super) text: Option<TextFormat>,
    pub(super) table: Option<Box<Table>>,
    /// The content of an archive, while it is being read.
    pub(super) unpacker: Option<Box<Unpacker>>,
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
            fingerprint: Fingerprint::EMPTY,
            expecting: Expecting::FirstLine,
            unpacked: None,
            sample_len: 0,
            target: None,
            unterminated: 0,
            absent_since: 0,
            is_unverified: false,
            has_grown: false,
            is_latest: false,
            is_refused: false,
            is_unreadable: false,
            has_grown_unread: false,
            paged: None,
            is_in_pages: false,
            place: Place::Matched,
            handle: None,
            head: None,
            goal: 0,
            searched: 0,
            half_line: Vec::new(),
            before_half_line: Vec::new(),
            holds_record: false,
            lacks_times: false,
            rejection: None,
            replacement_doubt: None,
            idle: Stopwatch::start(),
            text: None,
            table: None,
            unpacker: None,
            incomplete_size: 0,
        }
    }

    /// Returns the first byte of the content that is not yet part of a complete line's record.
    pub(super) fn position(&self) -> u64 {
        self.unpacked.unwrap_or(self.fingerprint.offset.saturating_sub(self.unterminated))
    }

    /// Returns the paths from whose names rotation derives those of older files.
    pub(super) fn origins(&self) -> impl Iterator<Item = &Path> {
        [&*self.origin].into_iter().chain(self.target.as_deref())
    }

    /// Returns whether rotation could have given this file the name `path`.
    pub(super) fn may_be_rotated_to(&self, path: &Path) -> bool {
        self.origins().any(|origin| may_be_rotated(path, origin))
    }

    pub(super) fn set_origin(&mut self, origin: PathBuf) {
        (self.target, self.origin, self.paged) = (link_target(&origin), origin, None);
    }

    /// Drops what is not stored in the checkpoint, so that a file which is not being read costs little memory.
    pub(super) fn release(&mut self) {
        (self.handle, self.head, self.unpacker, self.text, self.table) = (None, None, None, None, None);
        (self.goal, self.searched, self.holds_record) = (0, 0, false);
        (self.half_line, self.before_half_line) = (Vec::new(), Vec::new());
    }

    /// Returns whether the format must be detected. That of lines is provisional until the first one is complete.
    pub(super) fn needs_format(&self) -> bool {
        let is_provisional = self.expecting == Expecting::FirstLine && self.table.is_none();
        !matches!(self.expecting, Expecting::FileEnd | Expecting::Rejected) && (self.text.is_none() || is_provisional)
    }

    /// Moves the offset without making records of the bytes in between.
    pub(super) fn skip_to(&mut self, offset: u64) -> io::Result<()> {
        let whole = |handle: &File| if offset <= REREAD_BYTES_MAX { checksum_of(handle, offset) } else { Ok(None) };
        let (tail, whole_hash) = self.with_file(|handle| Ok((bytes_before(handle, offset)?, whole(handle)?)))?;
        self.fingerprint = Fingerprint { offset, tail_hash: crc32fast::hash(&tail), whole_hash, ..self.fingerprint };
        self.unterminated = 0;
        Ok(())
    }

    /// Stops reading at the offset until the file changes, and forgets what comes after it.
    pub(super) fn refuse(&mut self, reason: &str) {
        let head = self.head.as_deref().unwrap_or_default();
        // In an archive, only the head tells whether the lines before the position are still the same.
        let kept = if self.unpacked > Some(0) { WINDOW } else { self.fingerprint.offset.min(WINDOW) };
        let head = &head[..head.len().min(kept as usize)];
        (self.fingerprint.head_len, self.fingerprint.head_hash) = (head.len() as u64, crc32fast::hash(head));
        let head = self.head.take();
        self.release();
        (self.is_refused, self.rejection, self.head) = (true, Some(reason.into()), head);
    }

    /// Returns the length that another file needs to take its place.
    pub(super) fn required_size(&self) -> u64 {
        if self.is_refused { self.fingerprint.offset } else { self.size }
    }

    /// Returns whether a bad record holds the file up, and a file of `size` bytes is too short to be its correction.
    pub(super) fn loses_held_lines(&self, size: u64) -> bool {
        self.is_refused && size.saturating_sub(self.fingerprint.offset) < self.unread() / 2
    }

    /// Describes the loss of the lines that a bad record has held up.
    pub(super) fn held_loss(&self) -> String {
        let (path, offset, size) = (self.path.display(), self.fingerprint.offset, self.size);
        format!(
            "{path} has gone or shrunk while a bad record held it up, so its bytes {offset} to {size} are not stored"
        )
    }

    /// Describes what is lost if the present file is no correction of this one. Too little precedes the bad record to tell.
    pub(super) fn held_doubt(&self) -> String {
        let (path, offset, size) = (self.path.display(), self.fingerprint.offset, self.size);
        format!(
            "{path} has changed while a bad record held it up; if it was replaced by other content and not corrected, its former \
             bytes {offset} to {size} are not stored"
        )
    }

    /// Prepares to continue at the same position in an archive of the file.
    pub(super) fn move_to_archive(&mut self) {
        (self.unpacked, self.fingerprint) = (Some(self.position()), Fingerprint::EMPTY);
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
        if self.is_refused && head.is_some() {
            // A correction can change the columns.
            let is_same = (stat.size, stat.modified) == (self.size, self.modified);
            if !is_same && !self.fingerprint.is_distinctive() && !self.loses_held_lines(stat.size) {
                self.replacement_doubt = Some(self.held_doubt().into());
            }
            (self.is_refused, self.sample_len) = (false, if is_same { self.sample_len } else { 0 });
            self.unpacked.take_if(|position| *position == 0);
        }
        self.has_grown_unread = false;
        self.has_grown |= stat.id == self.id && (1..stat.size).contains(&self.size);
        self.paged.take_if(|_| stat.path != self.path);
        // A link can be pointed at another name of the file, and the first checkpoints have no targets.
        if place == Place::Matched
            && stat.path == self.origin
            && head.is_some()
            && (self.target.is_some() || self.head.is_none())
            && link_target(&stat.path) != self.target
        {
            self.set_origin(stat.path.clone());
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
        if self.position() == 0 && self.expecting != Expecting::Rejected && Compression::detect(&head).is_some() {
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
        self.place != Place::Offline && !self.is_refused && self.searched.max(self.fingerprint.offset) < end
    }

    /// Returns how many bytes of the file are neither in a record nor in memory.
    pub(super) fn unread(&self) -> u64 {
        let half_line = (self.half_line.len() as u64).saturating_sub(self.unterminated);
        let read = self.fingerprint.offset + half_line;
        if self.expecting == Expecting::FileEnd { 0 } else { self.size.saturating_sub(read) }
    }
}
