//! The file that keeps the [pending acks](crate::queue::partition::pending_acks) of one partition when the process is killed (F-86).
//!
//! It is never fsynced, and the kernel writes it to the disk at any time, so it can be ahead of the log after a power cut:
//!
//! - ACKFILE-1: an entry has only acked offsets at every moment, also between the two writes that change it.
//! - ACKFILE-2: a broker that opens its directory keeps the acks of the records that the log still has, and removes the files
//!   durably. It does so before any producer can append, so no ack ever meets a new record at its offset.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::byte_reader::ByteReader;
use crate::common::types::Offset;
use crate::platform::fs::{File, Fs};
use crate::queue::store::state_record::{Key, decode_key, encode_key};
use crate::storage::activity::words::MappedWords;

const MAGIC: [u8; 8] = *b"HWACKS\0\x01"; // F-86
const FILE_LEN: usize = 4096; // F-86
const HEADER_LEN: usize = 512; // F-86
const ENTRY_LEN: usize = 8; // F-86
pub(in crate::queue) const ENTRIES_MAX: usize = (FILE_LEN - HEADER_LEN) / ENTRY_LEN;

/// How far before its first ack a file can have others.
const REACH_BACK: Offset = 1 << 30;

pub(in crate::queue) struct AckFile {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    /// The offset to which the entries are relative.
    base: Offset,
    words: Option<MappedWords>,
    /// The open file, unless stores through `words` have always worked.
    file: Option<Arc<dyn File>>,
}

impl AckFile {
    /// Creates a file in the data directory `dir` for the acks of `key` around the offset `first`.
    pub(in crate::queue) fn create(fs: &Arc<dyn Fs>, dir: &Path, key: &Key, first: Offset) -> io::Result<Self> {
        let base = first.saturating_sub(REACH_BACK);
        let key = encode_key(key);
        let mut bytes = [&MAGIC[..], &base.to_le_bytes(), &(key.len() as u16).to_le_bytes(), &key].concat();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        if bytes.len() > HEADER_LEN {
            return Err(io::ErrorKind::InvalidFilename.into());
        }
        bytes.resize(FILE_LEN, 0);
        let path = dir.join(format!("{}{:016x}", crate::broker::topic::data_dir::ACKS_PREFIX, fs.random()));
        let file = fs.create(&path)?;
        if let Err(error) = file.write_at(&bytes, 0) {
            drop(file);
            // A file without entries is harmless.
            let _ = fs.remove(&path);
            return Err(error);
        }
        let words = MappedWords::of(&**fs, &*file, FILE_LEN);
        Ok(Self { fs: Arc::clone(fs), path, base, file: words.is_none().then_some(file), words })
    }

    /// Returns whether an entry can have the offsets `acked`.
    #[inline]
    pub(in crate::queue) fn covers(&self, acked: &Range<Offset>) -> bool {
        acked.start >= self.base && acked.end - self.base <= u64::from(u32::MAX)
    }

    /// Changes the end of the entry `index` if that needs no system call. Returns whether it has.
    #[inline]
    pub(in crate::queue) fn try_move_end(&self, index: usize, end: Offset) -> bool {
        self.try_store(HEADER_LEN + index * ENTRY_LEN + 4, (end - self.base) as u32)
    }

    /// Changes the entry `index` from `old` to `new`, which overlap unless one of them is empty. Returns whether that has worked.
    pub(in crate::queue) fn write(&mut self, index: usize, old: &Range<Offset>, new: &Range<Offset>) -> bool {
        let at = HEADER_LEN + index * ENTRY_LEN;
        if new.is_empty() {
            return self.write_word(at + 4, 0);
        }
        // ACKFILE-1: a free entry ends at 0, so it stays empty until its end is written.
        let has_start = !old.is_empty() && old.start == new.start;
        (has_start || self.write_word(at, (new.start - self.base) as u32))
            && self.write_word(at + 4, (new.end - self.base) as u32)
    }

    fn write_word(&mut self, at: usize, value: u32) -> bool {
        self.try_store(at, value) || self.write_by_call(at, value).is_ok()
    }

    #[inline(always)]
    fn try_store(&self, at: usize, value: u32) -> bool {
        matches!(&self.words, Some(words) if words.try_store(at, value))
    }

    #[cold]
    fn write_by_call(&mut self, at: usize, value: u32) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(self.fs.open(&self.path)?),
        };
        file.write_at(&value.to_le_bytes(), at as u64)
    }

    /// Removes the file durably, or else empties it.
    pub(in crate::queue) fn remove(self) {
        let Self { fs, path, words, file, .. } = self;
        drop((words, file));
        if fs.remove(&path).is_err() {
            let _ = fs.open(&path).and_then(|file| file.write_at(&[0; FILE_LEN], 0).and_then(|()| file.sync_data()));
        }
        // If the disk fails here, it stores no reset of the queue either.
        path.parent().into_iter().for_each(|dir| _ = fs.sync_dir(dir));
    }
}

/// Returns the partition and the acks in the `bytes` of a file, or `None` if its header has not reached the disk.
pub(in crate::queue) fn decode(bytes: &[u8]) -> Option<(Key, Vec<Range<Offset>>)> {
    let mut header = ByteReader::new(bytes.strip_prefix(&MAGIC)?);
    let base = header.u64()?;
    let key_len = usize::from(header.u16()?);
    let (checked, rest) = bytes.split_at_checked(MAGIC.len() + 10 + key_len)?;
    ByteReader::new(rest).u32().filter(|checksum| *checksum == crc32fast::hash(checked))?;
    let key = decode_key(&checked[MAGIC.len() + 10..]).ok()?;
    let mut entries = ByteReader::new(bytes.get(HEADER_LEN..)?);
    let mut offset = || base.checked_add(entries.u32()?.into());
    let acked = std::iter::from_fn(|| Some(offset()?..offset()?));
    Some((key, acked.filter(|range| !range.is_empty()).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::TopicId;
    use crate::platform::fs::Simulated;

    #[test]
    fn file_matches_documented_format() {
        // F-86
        let fs: Arc<dyn Fs> = Arc::new(Simulated::new(1));
        fs.create_dir(Path::new("/data")).unwrap();
        let key = Key { queue: "q".into(), topic: TopicId(2), partition: 3 };
        let base = 7;
        let mut file = AckFile::create(&fs, Path::new("/data"), &key, REACH_BACK + base).unwrap();
        assert!(
            file.write(1, &(0..0), &(base + 4..base + 5))
                && file.write(1, &(base + 4..base + 5), &(base + 4..base + 9))
        );
        assert!(file.write(0, &(0..0), &(base + 1..base + 2)) && file.write(0, &(base + 1..base + 2), &(0..0)));
        let mut bytes = fs.read(&file.path).unwrap();
        let header = [&b"HWACKS\0\x01"[..], &base.to_le_bytes(), &[23, 0], &encode_key(&key)].concat();
        assert!(
            bytes.len() == 4096 && bytes.starts_with(&[&header[..], &crc32fast::hash(&header).to_le_bytes()].concat())
        );
        assert_eq!(bytes[512..528], [1, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 9, 0, 0, 0]);
        assert_eq!(decode(&bytes), Some((key, Vec::from_iter(std::iter::once(11..16)))));
        bytes[8] ^= 1;
        assert_eq!(decode(&bytes), None);
    }
}
