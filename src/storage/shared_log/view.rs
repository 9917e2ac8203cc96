//! A read-only view of segments as replay of the shared write-ahead log would leave them (format rule F-38).
//!
//! Inspection and backups read a data directory without recovering it. After a power loss, acked records may be only in
//! the shared log, and this view puts them back in memory. Under a running broker it changes nothing, because an entry
//! equals the bytes that its segment already has.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::platform::fs::{File, Fs, Region};
use crate::storage::control_file::{Control, Owner, RecoveryPoint};
use crate::storage::file_name::FileName;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::Header;
use crate::storage::shared_log::reader::{self, Damage, Entry, PartitionEntries, Scan, ScannedFile, Witness};
use crate::storage::shared_log::redo::{Redo, is_replaced};

/// The topic name under which corruption of the shared log is reported, because it belongs to no partition.
const NAME: &str = "__wal";

/// The entries that the shared log of a data directory had at one moment.
#[derive(Debug, Default)]
pub(crate) struct WalView {
    /// The entries of each partition, oldest first.
    entries: SortedMap<(TopicId, PartitionId), Vec<Entry>>,
    corruption: Vec<Corruption>,
    witness: Arc<Witness>,
}

impl WalView {
    /// Reads the shared log in the data directory `dir`, which a broker may be using.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn open(fs: &dyn Fs, dir: &Path) -> Result<Self> {
        let Scan { files, witness, .. } = reader::scan(fs, dir)?;
        let finding = |file: &ScannedFile| Some((file.sequence, file.damage.clone()?));
        let mut findings: Vec<_> = files.iter().filter_map(finding).collect();
        if !findings.is_empty() {
            // A scan sees a gap if a running broker overtakes it or reuses the file. Only corruption stays in place.
            let again: Vec<_> = reader::scan(fs, dir)?.files.iter().filter_map(finding).collect();
            findings.retain(|found| again.contains(found));
        }
        let mut view = Self { witness, ..Self::default() };
        for (_, Damage { path, position, reason, .. }) in findings {
            let partition = TopicPartition { topic: TopicName::new(NAME)?, partition: 0 };
            view.corruption.push(Corruption { partition, path, position, from: 0, to: 0, reason });
        }
        for entry in files.into_iter().flat_map(|file| file.entries) {
            let Owner { topic, partition } = entry.target.segment.owner;
            view.entries.entry((topic, partition)).or_default().push(entry);
        }
        Ok(view)
    }

    /// Returns the first corrupt place of each corrupt file.
    pub(crate) fn corruption(&self) -> &[Corruption] {
        &self.corruption
    }

    /// Returns what the shared log has, and may have lost, of a partition.
    pub(crate) fn partition(&self, owner: Owner) -> PartitionEntries {
        let entries = self.entries.get(&(owner.topic, owner.partition)).cloned().unwrap_or_default();
        PartitionEntries { entries, witness: Arc::clone(&self.witness) }
    }

    /// Returns whether the shared log has records of this partition.
    pub(crate) fn has_records(&self, owner: Owner) -> bool {
        self.entries.contains_key(&(owner.topic, owner.partition))
    }

    /// Returns the offset after the last record that the shared log has of each partition.
    #[cfg(feature = "queues")]
    pub(crate) fn end_offsets(&self) -> SortedMap<(TopicId, PartitionId), Offset> {
        let end = |entries: &[Entry]| entries.iter().map(|entry| entry.target.end_offset).max().unwrap_or(0);
        self.entries.iter().map(|(partition, entries)| (*partition, end(entries))).collect()
    }

    /// Adds the segments that replay would create to `segments`, a fresh listing of the partition directory `dir`.
    pub(crate) fn add_segments(
        &self,
        fs: &dyn Fs,
        dir: &Path,
        owner: Owner,
        segments: &mut SortedMap<Offset, PathBuf>,
    ) -> Result<()> {
        let Some(redo) = self.redo(fs, dir, owner)? else { return Ok(()) };
        for (header, _) in redo.by_segment().filter(|(header, _)| !redo.was_synced(header)) {
            if let Some((before, path)) = segments.range(..header.base_offset).next_back()
                && is_replaced(fs, &header, *before, path)?
            {
                continue;
            }
            segments.entry(header.base_offset).or_insert_with(|| FileName::Segment(header.base_offset).path(dir));
        }
        Ok(())
    }

    /// Opens the segment `path` of a partition for reading, or returns `None` if it does not exist.
    pub(crate) fn open_segment(
        &self,
        fs: &dyn Fs,
        path: &Path,
        owner: Owner,
        base: Offset,
    ) -> Result<Option<Arc<dyn File>>> {
        let file = match fs.open_read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened.map_err(|e| Error::io("open", path, e))?),
        };
        let Some(redo) = self.redo(fs, path.parent().unwrap_or(path), owner)? else { return Ok(file) };
        let Some((header, entries)) = redo.by_segment().find(|(header, _)| header.base_offset == base) else {
            return Ok(file);
        };
        if !redo.applies_to(&header, file.as_deref()).map_err(|e| Error::io("read", path, e))? {
            return Ok(file);
        }
        let restored = (!redo.was_synced(&header)).then_some(header);
        let entries = entries.cloned().collect();
        let from = redo.first_position(&header);
        Ok(Some(Arc::new(Replayed { file, restored, entries, from })))
    }

    /// Selects the entries that recovery of the partition in `dir` would replay now.
    ///
    /// Call this after looking at the segments. A running broker advances the recovery point before it removes one, so
    /// the entries of a segment that was found missing for that reason are not selected.
    fn redo(&self, fs: &dyn Fs, dir: &Path, owner: Owner) -> Result<Option<Redo<'_>>> {
        let entries = self.entries.get(&(owner.topic, owner.partition));
        let Some(entries) = entries.filter(|_| !seeded_bug!("wal_unknown_to_tools")) else { return Ok(None) };
        if let Some(control) = Control::read(fs, dir, owner)? {
            return Ok(Some(Redo::after(entries, control.recovery_point)));
        }
        // F-17: without a control file, recovery starts at the last segment.
        let base = |name: &String| match FileName::parse(name)? {
            FileName::Segment(base) => Some(base),
            _ => None,
        };
        let last = fs.list(dir).unwrap_or_default().iter().filter_map(base).max();
        Ok(last.map(|last| Redo::after(entries, RecoveryPoint { offset: last, segment: last, position: FIRST_FRAME })))
    }
}

/// A segment with entries of the shared log laid over it.
#[derive(Debug)]
struct Replayed {
    /// The segment's file, or `None` if a power loss has taken it.
    file: Option<Arc<dyn File>>,
    /// The segment's header, if replay would restore that and the file's length.
    restored: Option<Header>,
    entries: Vec<Entry>,
    /// The byte position before which replay writes no frame.
    from: u64,
}

impl Replayed {
    /// Returns the byte range that replay of `entry` would write.
    fn range_of(&self, entry: &Entry) -> Range<u64> {
        entry.target.position.max(self.from)..entry.target.position + u64::from(entry.len)
    }
}

/// Copies those of `bytes`, which belong at byte `position` of a file, that fall into `buf`, which was read at `at`.
fn lay_over(buf: &mut [u8], at: u64, bytes: &[u8], position: u64) {
    let start = at.max(position);
    let end = (at + buf.len() as u64).min(position + bytes.len() as u64);
    if start < end {
        let part = |first: u64| (start - first) as usize..(end - first) as usize;
        buf[part(at)].copy_from_slice(&bytes[part(position)]);
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl File for Replayed {
    fn len(&self) -> io::Result<u64> {
        let len = self.file.as_ref().map_or(Ok(0), |file| file.len())?;
        let len = self.entries.iter().map(|entry| self.range_of(entry).end).fold(len, u64::max);
        Ok(len.max(self.restored.map_or(0, |header| header.bytes)))
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let count = self.len()?.saturating_sub(at).min(buf.len() as u64);
        let buf = &mut buf[..count as usize];
        let read = self.file.as_ref().map_or(Ok(0), |file| file.read_at(buf, at))?;
        buf[read..].fill(0);
        if let Some(header) = self.restored {
            lay_over(buf, at, &header.encode(), 0);
        }
        for entry in &self.entries {
            let Range { start, end } = self.range_of(entry);
            // If a running broker has reused the entry's file, the segment has the frames.
            if let Some(frames) = (start < at + count && at < end).then(|| entry.frames()).transpose()?.flatten() {
                lay_over(buf, at, &frames[(start - entry.target.position) as usize..], start);
            }
        }
        Ok(buf.len())
    }

    fn next_data(&self, at: u64) -> io::Result<Option<u64>> {
        let own = self.file.as_ref().map_or(Ok(None), |file| file.next_data(at))?;
        let ranges = self.entries.iter().map(|entry| self.range_of(entry)).chain(std::iter::once(0..FIRST_FRAME));
        Ok(ranges.filter(|range| at < range.end).map(|range| range.start.max(at)).chain(own).min())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only()
    }

    fn allocate(&self, _: Range<u64>) -> io::Result<()> {
        read_only()
    }

    fn zero(&self, _: Range<u64>) -> io::Result<()> {
        read_only()
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only()
    }

    fn write_again(&self, _: Range<u64>) -> io::Result<()> {
        read_only()
    }

    fn forget_cache(&self) -> io::Result<()> {
        read_only()
    }

    fn map(&self, _: usize) -> io::Result<Region> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
