//! Reads the files of the shared write-ahead log that an earlier run of the broker has left. Nothing here writes.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::config::SEGMENT_BYTES_MAX;
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedSet};
use crate::platform::fs::{File, Fs, is_zeros};
use crate::storage::control_file::Control;
use crate::storage::losses::LostTail;
use crate::storage::shared_log::format::{
    COMMIT_MAX, ENTRY_HEAD_LEN, EntryHead, FILE_MAX, FileHeader, Name, NoHeader, PAGE, Target, VERSION,
};
use crate::storage::shared_log::list::{self, FileList, Listed};

/// What a scan found of the shared log.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) list: Option<FileList>,
    /// The files from oldest to newest, including those that are listed and missing.
    pub(crate) files: Vec<ScannedFile>,
    pub(crate) witness: Arc<Witness>,
}

/// A file of the shared log, and what a scan found in it.
#[derive(Debug)]
pub(crate) struct ScannedFile {
    pub(crate) name: Name,
    /// The file's sequence number, or 0 if it is unknown.
    pub(crate) sequence: u64,
    pub(crate) listed: Option<Listed>,
    /// The valid entries, in the order in which they were written.
    pub(crate) entries: Vec<Entry>,
    /// The first invalid data that had been fsynced. An incomplete last commit is normal after a crash, and does not
    /// count.
    pub(crate) damage: Option<Damage>,
}

/// A file of the shared log that is missing, too short or corrupt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Damage {
    pub(crate) path: PathBuf,
    /// The byte position of the first invalid data.
    pub(crate) position: u64,
    pub(crate) reason: &'static str,
    /// The byte position after the last entries that may be lost, or `None` if no entry is lost.
    pub(crate) lost_before: Option<u64>,
}

const CORRUPT: &str = "the shared write-ahead log is corrupt here, and may have held acknowledged records";
const SHORTENED: &str = "the shared write-ahead log is cut off here, and may have held acknowledged records";
const MISSING: &str = "this file of the shared write-ahead log is missing, and may have held acknowledged records";
const UNLISTED: &str = "the list of the shared write-ahead log's files is missing, corrupt or outdated, so acknowledged records may be lost";
const BAD_HEADER: &str = "the header of this file of the shared write-ahead log is corrupt; no record is lost by that";

/// What the list tells of the entries that the shared log may have lost.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    /// The runs that the list covers, and the finding for any other run.
    runs: Range<u64>,
    unlisted: Option<Damage>,
    damaged: Vec<(Listed, Damage)>,
}

/// What the shared log has, and may have lost, of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionEntries {
    /// The valid entries, oldest first.
    pub(crate) entries: Vec<Entry>,
    pub(crate) witness: Arc<Witness>,
}

impl PartitionEntries {
    /// Returns the evidence that the partition may have lost acked records after its last valid entry (F-60). `control` is
    /// its control file. The segments have these records too, unless the page cache was lost.
    pub(crate) fn lost_tail(&self, control: &Control) -> Option<LostTail> {
        // The records are in one segment, because a roll is fsynced directly.
        let Damage { path, reason, .. } = self.damage_after_entries(control)?.clone();
        Some(LostTail { offsets_max: SEGMENT_BYTES_MAX, path, reason })
    }

    fn damage_after_entries(&self, control: &Control) -> Option<&Damage> {
        let run = control.shared_log_run.filter(|_| !seeded_bug!("wal_loss_unnoticed"))?;
        if !self.witness.runs.contains(&run) {
            return self.witness.unlisted.as_ref();
        }
        let last = self.entries.last().map(Entry::place);
        let may_follow = |(listed, damage): &&(Listed, Damage)| {
            listed.run == run && damage.lost_before.is_some_and(|end| last < Some((listed.header.sequence, end)))
        };
        self.witness.damaged.iter().find(may_follow).map(|(_, damage)| damage)
    }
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
    header: FileHeader,
}

impl Entry {
    /// Returns a key that orders entries by age: the sequence number of the file, and the byte position in it.
    pub(crate) fn place(&self) -> (u64, u64) {
        (self.source.header.sequence, self.at)
    }

    /// Reads the entry's frames. Returns `None` if the entry is no longer valid. That happens if its fsync had failed
    /// and the kernel has dropped the page since the scan, or if a running broker has reused the file.
    pub(crate) fn frames(&self) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; ENTRY_HEAD_LEN + self.len as usize];
        let read = self.source.file.read_at(&mut bytes, self.at)?;
        let is_valid = EntryHead::decode(&bytes[..read], self.source.header.generation, self.at).is_some();
        Ok(is_valid.then(|| bytes.split_off(ENTRY_HEAD_LEN)))
    }
}

/// Scans all files of the shared log in the data directory `dir`.
///
/// # Errors
/// [`Error::UnsupportedVersion`], [`Error::Io`].
pub(crate) fn scan(fs: &dyn Fs, dir: &Path) -> Result<Scan> {
    let list = FileList::read(fs, dir)?;
    let all_listed = list.as_ref().map_or(&[][..], |list| &list.files);
    let present = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    let mut names: SortedSet<Name> = present.iter().filter_map(|name| Name::parse(name)).collect();
    names.extend(all_listed.iter().map(|listed| Name::new(listed.number)));
    let mut files = Vec::new();
    for name in names {
        let path = name.path(dir);
        let listed = all_listed.iter().find(|it| Name::new(it.number) == name).copied();
        let sequence = listed.map_or(0, |listed| listed.header.sequence);
        let mut scanned = ScannedFile { name, sequence, listed, entries: Vec::new(), damage: None };
        match fs.open_read(&path) {
            // A running broker has removed the file since the listing.
            Err(error) if error.kind() == io::ErrorKind::NotFound && listed.is_none() => continue,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                scanned.damage = Some(Damage { path, position: 0, reason: MISSING, lost_before: Some(u64::MAX) });
            }
            opened => scanned.read(opened.map_err(|e| Error::io("open", &path, e))?, path)?,
        }
        // A file is listed before its first commit and until its entries are obsolete. Without that, a crash during its
        // creation can leave anything.
        scanned.damage.take_if(|_| listed.is_none() && !name.predates_list);
        files.push(scanned);
    }
    files.compact_sort_by_key(|file| (file.sequence, file.name));
    let witness = Witness {
        runs: list.as_ref().map_or(0..0, |list| list.runs.clone()),
        unlisted: Some(Damage { path: list::path(dir), position: 0, reason: UNLISTED, lost_before: None }),
        damaged: files.iter().filter_map(|file| file.listed.zip(file.damage.clone())).collect(),
    };
    Ok(Scan { list, files, witness: Arc::new(witness) })
}

impl ScannedFile {
    /// Finds the entries and the damage in `file`.
    fn read(&mut self, file: Arc<dyn File>, path: PathBuf) -> Result<()> {
        let unreadable = |e| Error::io("read", &path, e);
        let len = file.len().map_err(unreadable)?.min(FILE_MAX);
        let mut content = Content { file: &*file, len, bytes: Vec::new(), unreadable: Vec::new() };
        let found = match FileHeader::decode(content.up_to(PAGE).map_err(unreadable)?) {
            Err(NoHeader::Version(found)) => return Err(Error::UnsupportedVersion { path, found, supported: VERSION }),
            decoded => decoded.ok(),
        };
        let damage = |position, reason, lost_before| Damage { path: path.clone(), position, reason, lost_before };
        let Some(header) = self.listed.map(|listed| listed.header).or(found) else {
            // Without the list, a file grew beyond its first page only after its header was fsynced.
            self.damage = (len > PAGE).then(|| damage(0, CORRUPT, Some(u64::MAX)));
            return Ok(());
        };
        self.sequence = header.sequence;
        let source = Arc::new(Source { file: Arc::clone(&file), header });
        let gaps = self.find_entries(&mut content, &source).map_err(unreadable)?;
        self.damage = match (gaps.first(), gaps.last()) {
            _ if self.listed.is_some_and(|listed| len < listed.size) => Some(damage(len, SHORTENED, Some(u64::MAX))),
            // The file is an older version of itself, or another file.
            _ if found.is_some_and(|found| found != header) => Some(damage(0, CORRUPT, Some(u64::MAX))),
            (Some(first), Some(last)) => Some(damage(first.start, CORRUPT, Some(last.end))),
            // Without a valid entry, nothing shows that more than the header is left of the file.
            _ if found.is_none() && self.entries.is_empty() => Some(damage(0, CORRUPT, Some(u64::MAX))),
            _ => found.is_none().then(|| damage(0, BAD_HEADER, None)),
        };
        Ok(())
    }

    /// Collects the valid entries, and returns the byte ranges in which fsynced entries are missing.
    fn find_entries(&mut self, content: &mut Content<'_>, source: &Arc<Source>) -> io::Result<Vec<Range<u64>>> {
        let generation = source.header.generation;
        let mut expected = PAGE;
        let mut synced = self.listed.map_or(0, |listed| listed.synced);
        let mut gaps = Vec::new();
        loop {
            // The next valid entry is in the current commit, or else it starts the next commit.
            let bytes = content.up_to(expected.max(synced) + COMMIT_MAX + PAGE)?;
            let pages = (expected as usize..bytes.len()).step_by(PAGE as usize);
            let pages = pages.map(|start| start..bytes.len().min(start + PAGE as usize));
            let starts = pages.filter(|page| !is_zeros(&bytes[page.clone()])).flat_map(|page| page.step_by(8));
            let mut candidates = starts.filter(|at| bytes[*at..].starts_with(&generation.to_le_bytes()));
            let valid = |at: usize| Some((at as u64, EntryHead::decode(&bytes[at..], generation, at as u64)?));
            let Some((at, head)) = candidates.find_map(valid) else {
                gaps.push(expected..u64::MAX);
                gaps.retain(|gap| gap.start < synced || content.may_hide_entry(gap.start, generation));
                return Ok(gaps);
            };
            gaps.extend((at != expected).then_some(expected..at));
            self.entries.push(Entry { target: head.target, len: head.len, source: Arc::clone(source), at });
            // A commit is written only after the fsync of the previous one has succeeded.
            synced = synced.max(head.commit);
            expected = (at + head.entry_len() as u64).next_multiple_of(if head.is_last { PAGE } else { 8 });
        }
    }
}

/// The part of a file that has been read so far. The rest is a hole or stale data, which need not be read.
struct Content<'a> {
    file: &'a dyn File,
    len: u64,
    bytes: Vec<u8>,
    /// The positions of the pages that could not be read. They count as zeros.
    unreadable: Vec<u64>,
}

impl Content<'_> {
    /// Returns at least the first `end` bytes of the file, or all its data if there is less.
    fn up_to(&mut self, end: u64) -> io::Result<&[u8]> {
        while let known = self.bytes.len() as u64
            && known < end.min(self.len)
        {
            if self.file.next_data(known)?.is_none() {
                self.len = known;
                break;
            }
            // Not `resize`: in an unoptimised build it writes byte by byte.
            let mut piece = vec![0; known.clamp(4 * PAGE, 1 << 20).min(self.len - known) as usize];
            if let Err(error) = self.file.read_at(&mut piece, known) {
                self.read_pages(&mut piece, known).then_some(()).ok_or(error)?;
            }
            self.bytes.extend_from_slice(&piece);
        }
        Ok(&self.bytes)
    }

    /// Returns whether an entry at byte `at` may be invalid only because a page is unreadable.
    fn may_hide_entry(&self, at: u64, generation: u64) -> bool {
        let has_begun = self.bytes.get(at as usize..).is_some_and(|rest| rest.starts_with(&generation.to_le_bytes()));
        self.unreadable.iter().any(|page| at < page + PAGE && (has_begun || *page < at + 8))
    }

    /// Reads `piece` from byte `at` one page at a time, so that a bad sector costs only its own entries. Returns whether
    /// any page was readable.
    fn read_pages(&mut self, piece: &mut [u8], at: u64) -> bool {
        let mut is_any_read = false;
        for (page, at) in piece.chunks_mut(PAGE as usize).zip((at..).step_by(PAGE as usize)) {
            if self.file.read_at(page, at).is_ok() {
                is_any_read = true;
            } else {
                page.fill(0);
                self.unreadable.push(at);
            }
        }
        is_any_read
    }
}
