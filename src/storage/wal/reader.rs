//! Reads the files of the shared write-ahead log that an earlier run of the broker has left. Nothing here writes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::platform::fs::{File, Fs};
use crate::storage::wal::format::{
    self, COMMIT_MAX, ENTRY_HEAD_LEN, EntryHead, FILE_MAX, FileHeader, NoHeader, PAGE, Target, VERSION,
};

/// A file of the shared log, and what a scan found in it.
#[derive(Debug)]
pub(crate) struct ScannedFile {
    /// The number in the file's name.
    pub(crate) number: u64,
    pub(crate) path: PathBuf,
    /// The sequence number from the file's header, or 0 if it has no valid header.
    pub(crate) sequence: u64,
    /// The valid entries, in the order in which they were written.
    pub(crate) entries: Vec<Entry>,
    /// The byte position of the first invalid data that had been fsynced. An incomplete last commit is normal after a
    /// crash, and does not count.
    pub(crate) corrupt_at: Option<u64>,
}

/// A valid entry of the shared log. Its frames stay in the file until they are needed.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) target: Target,
    /// The size of the frames in bytes.
    pub(crate) len: u32,
    source: Arc<Source>,
    /// The byte position of the entry in its file.
    at: u64,
}

#[derive(Debug)]
struct Source {
    file: Arc<dyn File>,
    generation: u64,
}

impl Entry {
    /// Reads the entry's frames. Returns `None` if the entry is no longer valid. That happens if its fsync had failed
    /// and the kernel has dropped the page since the scan, or if a running broker has reused the file.
    pub(crate) fn frames(&self) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; ENTRY_HEAD_LEN + self.len as usize];
        let read = self.source.file.read_at(&mut bytes, self.at)?;
        let is_valid = EntryHead::decode(&bytes[..read], self.source.generation, self.at).is_some();
        Ok(is_valid.then(|| bytes.split_off(ENTRY_HEAD_LEN)))
    }
}

/// Scans all files of the shared log in the data directory `dir`, and returns them from oldest to newest.
///
/// # Errors
/// [`Error::UnsupportedVersion`], [`Error::Io`].
pub(crate) fn scan(fs: &dyn Fs, dir: &Path) -> Result<Vec<ScannedFile>> {
    let names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    let mut files = Vec::new();
    for number in names.iter().filter_map(|name| format::parse_name(name)) {
        let path = format::path(dir, number);
        match fs.open_read(&path) {
            // A running broker has removed the file since the listing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => files.push(scan_file(opened.map_err(|e| Error::io("open", &path, e))?, number, path)?),
        }
    }
    files.sort_unstable_by_key(|file| (file.sequence, file.number));
    Ok(files)
}

fn scan_file(file: Arc<dyn File>, number: u64, path: PathBuf) -> Result<ScannedFile> {
    let unreadable = |e| Error::io("read", &path, e);
    let len = file.len().map_err(unreadable)?.min(FILE_MAX);
    let mut content = Content { file: &*file, len, bytes: Vec::new() };
    let mut scanned = ScannedFile { number, path: path.clone(), sequence: 0, entries: Vec::new(), corrupt_at: None };
    let FileHeader { generation, sequence } = match FileHeader::decode(content.up_to(PAGE).map_err(unreadable)?) {
        Ok(header) => header,
        // A file grows beyond its first page only after its header is fsynced. Until then, a crash can leave anything.
        Err(NoHeader::Invalid) => return Ok(ScannedFile { corrupt_at: (len > PAGE).then_some(0), ..scanned }),
        Err(NoHeader::Version(found)) => return Err(Error::UnsupportedVersion { path, found, supported: VERSION }),
    };
    scanned.sequence = sequence;
    let source = Arc::new(Source { file: Arc::clone(&file), generation });
    let (mut expected, mut first_gap) = (PAGE, None);
    loop {
        // The next valid entry is in the current commit, or else it starts the next commit.
        let bytes = content.up_to(expected + COMMIT_MAX + PAGE).map_err(unreadable)?;
        let starts = (expected as usize..bytes.len()).step_by(8);
        let mut candidates = starts.filter(|at| bytes[*at..].starts_with(&generation.to_le_bytes()));
        let valid = |at: usize| Some((at as u64, EntryHead::decode(&bytes[at..], generation, at as u64)?));
        let Some((at, head)) = candidates.find_map(valid) else { return Ok(scanned) };
        if at != expected {
            first_gap.get_or_insert(expected);
        }
        // A commit is written only after the fsync of the previous one has succeeded.
        scanned.corrupt_at = scanned.corrupt_at.or(first_gap.filter(|gap| *gap < head.commit));
        scanned.entries.push(Entry { target: head.target, len: head.len, source: Arc::clone(&source), at });
        expected = (at + head.entry_len() as u64).next_multiple_of(if head.is_last { PAGE } else { 8 });
    }
}

/// The part of a file that has been read so far. A reused file is mostly stale data, which need not be read.
struct Content<'a> {
    file: &'a dyn File,
    len: u64,
    bytes: Vec<u8>,
}

impl Content<'_> {
    /// Returns at least the first `end` bytes of the file, or all of it if it is shorter.
    fn up_to(&mut self, end: u64) -> io::Result<&[u8]> {
        const STEP: u64 = 1 << 20;
        let known = self.bytes.len();
        if (known as u64) < end.min(self.len) {
            self.bytes.resize(end.next_multiple_of(STEP).min(self.len) as usize, 0);
            self.file.read_at(&mut self.bytes[known..], known as u64)?;
        }
        Ok(&self.bytes)
    }
}
