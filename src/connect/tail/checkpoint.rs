//! The encoding of the tail source's checkpoint and of its pages. Numbers are LEB128.
//!
//! A checkpoint is `tail2`, the next stream, the ID of the latest page or 0, and changes. A page is the ID of the page before it
//! or 0, and changes. The changes apply from the first page on. Each is a stream and a kind:
//!
//! - 0: the file is forgotten.
//! - 1: the [numbers](numbers_of) of the file.
//! - 2: its origin, path and target (empty if it has none), and its numbers. A path is the length that it shares with the
//!   previous origin of the same page or checkpoint, the length of the rest, and the rest.
//!
//! Version 1 has no pages. After `tail1` and the next stream, each file has its origin and path, the stream, the first
//! eight numbers, and flags: the index in [`EXPECTING`], and whether the position in an archive and the length of a CSV
//! sample follow.

use std::path::{Path, PathBuf};

use crate::common::byte_reader::ByteReader;
use crate::common::sorted::SortedMap;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::tail::file::{FileId, path_from_bytes};
use crate::connect::tail::followed::{Expecting, Fingerprint, Followed, WINDOW};

const MAGIC: &[u8] = b"tail2";
const MAGIC_1: &[u8] = b"tail1";
const EXPECTING: [Expecting; 7] = [
    Expecting::FirstLine,
    Expecting::Line,
    Expecting::LineEnd,
    Expecting::FileEnd,
    Expecting::LineFeed,
    Expecting::LongLine,
    Expecting::Rejected,
];
/// The flags of version 1 above the bits for [`EXPECTING`].
const HAS_UNPACKED: u8 = 8;
const HAS_SAMPLE: u8 = 16;

/// The files by stream.
pub(super) type Files = SortedMap<u64, Followed>;

/// Returns what is stored of a file besides its paths. An optional number is one higher, or 0.
pub(super) fn numbers_of(file: &Followed) -> [u64; 15] {
    let Fingerprint { head_len, head_hash, offset, tail_hash, whole_hash } = file.fingerprint;
    let flags = [
        file.is_unverified,
        file.has_grown,
        file.is_latest,
        file.is_refused,
        file.is_unreadable,
        file.has_grown_unread,
    ];
    let flags = (0..).zip(flags).map(|(bit, is_set)| u64::from(is_set) << bit).sum();
    let (whole_hash, unpacked) =
        (whole_hash.map_or(0, |hash| u64::from(hash) + 1), file.unpacked.map_or(0, |at| at + 1));
    let Followed { id: FileId { inode, created }, size, modified, sample_len, unterminated, absent_since, .. } = *file;
    let (head_hash, tail_hash, expecting) = (head_hash.into(), tail_hash.into(), file.expecting as u64);
    [
        inode,
        created,
        size,
        modified,
        head_len,
        head_hash,
        offset,
        tail_hash,
        whole_hash,
        expecting,
        unpacked,
        sample_len,
        unterminated,
        absent_since,
        flags,
    ]
}

/// A checkpoint or a page that is being written.
pub(super) struct Writer {
    pub(super) bytes: Vec<u8>,
    previous: PathBuf,
}

impl Writer {
    pub(super) fn checkpoint(next_stream: u64, latest_page: u64) -> Self {
        let mut this = Self { bytes: MAGIC.into(), previous: PathBuf::new() };
        this.numbers([next_stream, latest_page]);
        this
    }

    pub(super) fn page(previous_page: u64) -> Self {
        let mut this = Self { bytes: Vec::new(), previous: PathBuf::new() };
        this.numbers([previous_page]);
        this
    }

    pub(super) fn forget(&mut self, stream: u64) {
        self.numbers([stream, 0]);
    }

    pub(super) fn file(&mut self, file: &Followed, has_paths: bool) {
        self.numbers([file.stream, 1 + u64::from(has_paths)]);
        if has_paths {
            for path in [&file.origin, &file.path, file.target.as_deref().unwrap_or(Path::new(""))] {
                let (bytes, previous) =
                    (path.as_os_str().as_encoded_bytes(), self.previous.as_os_str().as_encoded_bytes());
                let shared = bytes.iter().zip(previous).take_while(|(a, b)| a == b).count();
                self.numbers([shared as u64, (bytes.len() - shared) as u64]);
                self.bytes.extend_from_slice(&bytes[shared..]);
                self.previous.clone_from(&file.origin);
            }
        }
        self.numbers(numbers_of(file));
    }

    fn numbers(&mut self, numbers: impl IntoIterator<Item = u64>) {
        for mut number in numbers {
            while number >= 0x80 {
                self.bytes.push(number as u8 | 0x80);
                number >>= 7;
            }
            self.bytes.push(number as u8);
        }
    }
}

/// A reader of a checkpoint or a page. Each method returns `None` if that is malformed.
pub(super) struct Reader<'a>(ByteReader<'a>);

impl<'a> Reader<'a> {
    /// Returns the next stream, the ID of the latest page, and a reader of the changes. For version 1 it fills `files`.
    pub(super) fn checkpoint(checkpoint: &'a Checkpoint, files: &mut Files) -> Option<(u64, u64, Self)> {
        let mut this = Self(ByteReader::new(&checkpoint.0));
        match (this.0.bytes(MAGIC.len())?, this.number()?) {
            (MAGIC, next_stream) => Some((next_stream, this.number()?, this)),
            (MAGIC_1, next_stream) => this.version_1(files).map(|()| (next_stream, 0, this)),
            _ => None,
        }
    }

    /// Returns the ID of the page before `page`, and a reader of its changes.
    pub(super) fn page(page: &'a [u8]) -> Option<(u64, Self)> {
        let mut this = Self(ByteReader::new(page));
        Some((this.number()?, this))
    }

    /// Applies the changes to `files`. Returns the streams that they concern, each with whether its paths were given.
    pub(super) fn apply(mut self, files: &mut Files) -> Option<Vec<(u64, bool)>> {
        let (mut previous, mut changed) = (PathBuf::new(), Vec::new());
        while !self.0.is_empty() {
            let (stream, kind) = (self.number()?, self.number::<u8>().filter(|kind| *kind <= 2)?);
            changed.push((stream, kind == 2));
            if kind == 0 {
                files.remove(&stream);
                continue;
            } else if kind == 2 {
                previous = self.path(&previous)?;
                let (path, target) = (self.path(&previous)?, self.path(&previous)?);
                let file = files
                    .entry(stream)
                    .or_insert_with(|| Followed::new(stream, PathBuf::new(), PathBuf::new(), FileId::default()));
                (file.origin, file.path, file.target) =
                    (previous.clone(), path, Some(target).filter(|it| !it.as_os_str().is_empty()));
            }
            let file = files.get_mut(&stream)?;
            self.identity_and_samples(file)?;
            file.fingerprint.whole_hash = self.number::<u64>()?.checked_sub(1).map(u32::try_from).transpose().ok()?;
            file.expecting = *EXPECTING.get(self.number::<usize>()?)?;
            (file.unpacked, file.sample_len) = (self.number::<u64>()?.checked_sub(1), self.number::<u32>()?.into());
            (file.unterminated, file.absent_since) = (self.number::<u32>()?.into(), self.number()?);
            let flags: u8 = self.number()?;
            [
                file.is_unverified,
                file.has_grown,
                file.is_latest,
                file.is_refused,
                file.is_unreadable,
                file.has_grown_unread,
            ] = [1, 2, 4, 8, 16, 32].map(|bit| flags & bit != 0);
        }
        Some(changed)
    }

    fn version_1(&mut self, files: &mut Files) -> Option<()> {
        let mut origin = PathBuf::new();
        while !self.0.is_empty() {
            origin = self.path(&origin)?;
            let (path, stream) = (self.path(&origin)?, self.number()?);
            let mut file = Followed::new(stream, origin.clone(), path, FileId::default());
            self.identity_and_samples(&mut file)?;
            let flags: u8 = self.number()?;
            file.expecting = *EXPECTING.get(usize::from(flags & !(HAS_UNPACKED | HAS_SAMPLE)))?;
            file.unpacked = if flags & HAS_UNPACKED == 0 { None } else { Some(self.number()?) };
            file.sample_len = if flags & HAS_SAMPLE == 0 { 0 } else { self.number::<u32>()?.into() };
            // Nothing is known of its past, and its hash is computed when it is next verified.
            (file.has_grown, file.is_unverified) = (true, true);
            files.insert(stream, file);
        }
        Some(())
    }

    fn identity_and_samples(&mut self, file: &mut Followed) -> Option<()> {
        file.id = FileId { inode: self.number()?, created: self.number()? };
        (file.size, file.modified) = (self.number()?, self.number()?);
        file.fingerprint = Fingerprint {
            head_len: self.number().filter(|length| *length <= WINDOW)?,
            head_hash: self.number()?,
            offset: self.number()?,
            tail_hash: self.number()?,
            whole_hash: None,
        };
        Some(())
    }

    fn number<T: TryFrom<u64>>(&mut self) -> Option<T> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.0.u8()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return number.try_into().ok();
            }
        }
        None
    }

    fn path(&mut self, previous: &Path) -> Option<PathBuf> {
        let (shared, length) = (self.number::<usize>()?, self.number::<usize>()?);
        let start = previous.as_os_str().as_encoded_bytes().get(..shared)?;
        Some(path_from_bytes(&[start, self.0.bytes(length)?].concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8]) -> Option<(u64, u64, Files)> {
        let (checkpoint, mut files) = (Checkpoint(bytes.into()), Files::new());
        let (next_stream, page, changes) = Reader::checkpoint(&checkpoint, &mut files)?;
        changes.apply(&mut files).map(|_| (next_stream, page, files))
    }

    /// The bytes of both tests are written from the module's description. Such checkpoints must stay readable.
    #[test]
    fn version_1_is_decoded() {
        let golden = b"tail1\x08\x00\x07/l/a.lg\x07\x02.1\x07\xac\x02\x03\x09\x05\x09\x0a\x06\x0b\x01";
        let (next_stream, page, files) = decode(golden).unwrap();
        assert_eq!(
            (next_stream, page, &*files[&7].origin, &*files[&7].path),
            (8, 0, Path::new("/l/a.lg"), Path::new("/l/a.lg.1"))
        );
        assert_eq!(numbers_of(&files[&7]), [300, 3, 9, 5, 9, 10, 6, 11, 0, 1, 0, 0, 0, 0, 3]);
        assert!((7..golden.len()).all(|length| decode(&golden[..length]).is_none()));
    }

    #[test]
    fn version_2_is_decoded_and_encoded() {
        let golden = b"tail2\x08\x05\x06\x00\x07\x02\x00\x04/l/a\x04\x02.1\x01\x01t\xac\x02\x03\x09\x05\x09\x0a\x06\x0b\x0d\x05\x00\x00\x02\x00\x02";
        let (next_stream, page, files) = decode(golden).unwrap();
        let file = &files[&7];
        assert_eq!((&*file.path, file.target.as_deref()), (Path::new("/l/a.1"), Some(Path::new("/t"))));
        assert_eq!(
            (file.fingerprint.whole_hash, file.expecting, file.position(), file.has_grown),
            (Some(12), Expecting::LongLine, 4, true)
        );
        let mut writer = Writer::checkpoint(next_stream, page);
        writer.forget(6);
        writer.file(file, true);
        assert_eq!(writer.bytes, golden);

        for (flags, expected) in [(16, (true, false)), (32, (false, true))] {
            let (.., files) = decode(&[&golden[..golden.len() - 1], &[flags]].concat()).unwrap();
            assert_eq!((files[&7].is_unreadable, files[&7].has_grown_unread), expected);
            assert_eq!(numbers_of(&files[&7])[14], u64::from(flags));
        }
    }
}
