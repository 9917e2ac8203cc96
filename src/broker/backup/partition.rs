//! Copies one partition incrementally while a broker appends to it, compacts it and deletes its old segments.
//!
//! Between calls the copy is a valid log. `follow` extends it by what was appended, as if retention and compaction had
//! paused. If they have overtaken it, `resync` replaces it by the segments that exist together at one moment, and keeps
//! those files that are unchanged. Segments from different moments are never mixed: compaction may have removed a
//! record for one that the copy lacks, or a tombstone for a record that the copy still has.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::broker::backup::files::{Files, read_optional};
use crate::broker::backup::segment::{BatchKinds, SegmentCopy};
use crate::broker::partition::producer_state::snapshot;
use crate::broker::topic::data_dir::{self, TOPICS};
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::platform::fs::File;
use crate::platform::time::Deadline;
use crate::storage::control_file::{Control, ControlFile, Owner, RecoveryPoint, ShutdownState};
use crate::storage::file_name::{CONTROL, FileName, partition_dir};
use crate::storage::losses::Losses;
use crate::storage::recovery::{OFFSETS_MAX, count_restored};
use crate::storage::scanner::FrameScanner;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::{Header, HeaderError, VERSION_SUPPORTED};

/// Name of the optional file that records when batches were appended. Retention uses these times for records without a
/// usable timestamp. The file may cover offsets beyond the log end.
const APPEND_TIMES: &str = "append-times";
/// Maximum number of source segments that the backup holds open while it resynchronizes a partition. An open file stays
/// readable even if the broker deletes it.
const PINNED_MAX: usize = 128;
/// Time limit for resynchronizing a partition's backup with its source. The backup retries while the broker replaces
/// segments faster than they can be listed or copied.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(600);

/// The backup of one partition, which is extended incrementally while a broker may be writing to the original.
pub(super) struct PartitionCopy<'a> {
    files: Files<'a>,
    name: TopicPartition,
    owner: Owner,
    source: PathBuf,
    target: PathBuf,
    start: Offset,
    end: Offset,
    segments: BTreeMap<Offset, SegmentCopy>,
    /// The contents of the partition's producer state snapshot files (format rule F-20), by offset.
    snapshots: BTreeMap<Offset, Vec<u8>>,
    /// Offset ranges that the backup lacks because their segments in the source partition are missing or unreadable.
    gaps: Vec<Corruption>,
    /// The losses that recovery has recorded in the source partition. The backup keeps them under every policy.
    losses: Losses,
    seen: BatchKinds,
    /// Whether the first full copy of the partition, made by `begin`, contained transactional batches.
    had_transactions: bool,
    resync_count: u64,
}

/// A segment file found in the directory of the partition that is being backed up.
#[derive(PartialEq, Eq)]
struct Listed {
    base: Offset,
    path: PathBuf,
    header: Result<Header, &'static str>,
}

impl<'a> PartitionCopy<'a> {
    /// Starts an empty backup of one partition of the data directory `source`, and creates the partition's directory in
    /// the backup directory `target`.
    pub(super) fn new(
        files: Files<'a>,
        name: TopicPartition,
        owner: Owner,
        source: &Path,
        target: &Path,
    ) -> Result<Self> {
        let [source, target] =
            [source, target].map(|dir| partition_dir(&dir.join(TOPICS), owner.topic, owner.partition));
        files.create_dir(&target)?;
        let losses = Losses::read(files.from, &source, owner)?;
        let (segments, snapshots, gaps, seen) = Default::default();
        Ok(Self {
            files,
            name,
            owner,
            source,
            target,
            start: 0,
            end: 0,
            segments,
            snapshots,
            gaps,
            losses,
            seen,
            had_transactions: false,
            resync_count: 0,
        })
    }

    pub(super) fn name(&self) -> &TopicPartition {
        &self.name
    }

    pub(super) fn owner(&self) -> Owner {
        self.owner
    }

    /// Returns the offset after the last record that has been copied to the backup.
    pub(super) fn end(&self) -> Offset {
        self.end
    }

    /// Returns whether any transactional batch of this partition has been copied to the backup.
    pub(super) fn has_transactions(&self) -> bool {
        self.had_transactions || self.seen.transactions
    }

    /// Returns whether a transactional batch was copied to the backup after the first full copy by
    /// [`begin`](Self::begin).
    pub(super) fn has_recent_transactions(&self) -> bool {
        self.seen.transactions
    }

    /// Returns how often [`follow`](Self::follow) could not just copy new records, and had to resynchronize the whole
    /// partition with its source.
    pub(super) fn resync_count(&self) -> u64 {
        self.resync_count
    }

    /// Copies the partition's current contents for the first time. Later calls of other methods copy only the changes.
    pub(super) fn begin(&mut self) -> Result<()> {
        self.resync()?;
        self.had_transactions = std::mem::take(&mut self.seen.transactions);
        Ok(())
    }

    /// Copies newly appended records to the backup. If the source partition's log start offset has advanced, compares
    /// all segments again and drops the deleted ones from the backup.
    pub(super) fn catch_up(&mut self) -> Result<()> {
        if self.has_start_moved()? { self.resync() } else { self.follow() }
    }

    /// Resynchronizes the backup with the source partition if retention or compaction has removed records from the
    /// source. Returns whether that was necessary.
    pub(super) fn drop_removed(&mut self) -> Result<bool> {
        let is_current = |segment: &Listed| match segment.header {
            Ok(header) if header.compacted.is_some_and(|compacted| compacted.end_offset > self.start) => {
                self.segments.get(&segment.base).is_some_and(|copy| copy.header == header)
            }
            _ => true,
        };
        if self.list_source_segments()?.is_some_and(|listed| listed.iter().all(is_current))
            && !self.has_start_moved()?
        {
            return Ok(false);
        }
        self.resync().map(|()| true)
    }

    fn has_start_moved(&self) -> Result<bool> {
        Ok(self.control()?.is_some_and(|control| control.log_start > self.start))
    }

    /// Copies newly appended records to the backup, at least up to the current end of the source partition.
    pub(super) fn follow(&mut self) -> Result<()> {
        let durable = self.control()?.map_or(0, |control| control.recovery_point.offset);
        if self.copy_appended()? && self.end >= durable {
            return Ok(());
        }
        self.resync_count += 1;
        self.resync()
    }

    /// Copies the records that the source partition has gained since the backup was last extended. Returns `false` if
    /// the next segment to copy has been compacted or deleted.
    fn copy_appended(&mut self) -> Result<bool> {
        if !self.extend_last()? {
            return Ok(false);
        }
        let last = self.segments.values().next_back();
        if last.is_some_and(|last| !last.is_sealed) {
            return Ok(true);
        }
        // One listing bounds the work, however fast the producers are.
        let (end, last) = (self.end, last.map(|last| last.header.base_offset));
        for (base, path) in self.list()?.into_iter().filter(|(base, _)| *base >= end && Some(*base) > last) {
            let is_next = base == self.end && self.segments.values().next_back().is_none_or(|last| last.is_sealed);
            match self.open(base, &path)? {
                Some((_, Ok(header))) if is_next && header.compacted.is_none() => self.add_segment(header)?,
                _ => return Ok(false),
            }
            if !self.extend_last()? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies newly appended batches into the backup's last segment. Returns `false` if the broker has replaced or
    /// deleted the original of that segment.
    fn extend_last(&mut self) -> Result<bool> {
        let Some(header) = self.segments.values().next_back().filter(|last| !last.is_sealed).map(|last| last.header)
        else {
            return Ok(true);
        };
        let path = FileName::Segment(header.base_offset).path(&self.source);
        let Some(file) = self.open_unchanged(&header, &path)? else { return Ok(false) };
        let last = self.segments.get_mut(&header.base_offset).expect("the last segment was just looked up");
        last.extend(self.files, (&*file, &path), &mut self.seen)?;
        self.end = last.end;
        Ok(true)
    }

    /// Updates the backup so that it matches the source partition as it was at some moment during this call.
    fn resync(&mut self) -> Result<()> {
        let mut deadline = None;
        while !self.try_resync()? {
            if deadline.get_or_insert_with(|| Deadline::after(RESYNC_TIMEOUT)).left().is_none() {
                let way_out = "its segments were replaced faster than they were copied; try again under less load";
                return Err(Error::Timeout { what: "the backup of a partition", after: RESYNC_TIMEOUT, way_out });
            }
        }
        Ok(())
    }

    /// Makes one attempt to match the backup to the source partition. Returns `false` if the source changed meanwhile
    /// and the caller must retry.
    fn try_resync(&mut self) -> Result<bool> {
        // If the second survey only adds new plain segments, then the segments, the log start and the snapshots all
        // existed together between the two.
        let Some(first) = self.list_source_segments()? else { return Ok(false) };
        let control = self.control()?;
        let Some(snapshots) = self.read_snapshots()? else { return Ok(false) };
        let Some(mut listed) = self.list_source_segments()? else { return Ok(false) };
        let is_compacted = |segment: &Listed| segment.header.is_ok_and(|header| header.compacted.is_some());
        if !listed.starts_with(&first) || listed[first.len()..].iter().any(is_compacted) {
            return Ok(false);
        }
        let start = control.map(|control| control.log_start).or(listed.first().map(|first| first.base));
        let deleted = listed.partition_point(|segment| Some(segment.base) <= start).saturating_sub(1);
        let bases = Vec::from_iter(listed.iter().map(|segment| segment.base));
        listed.drain(..deleted.max(control.map_or(0, |control| count_restored(&control, &self.losses, &bases))));

        let is_listed = |copy: &SegmentCopy| {
            let at = listed.binary_search_by_key(&copy.header.base_offset, |segment| segment.base);
            at.is_ok_and(|at| listed[at].header == Ok(copy.header))
        };
        let mut pinned = BTreeMap::new();
        let is_copied = |header: &Header| {
            self.segments.get(&header.base_offset).is_some_and(|copy| copy.is_sealed && copy.header == *header)
        };
        let needed = listed.iter().filter_map(|segment| Some((segment.header.ok()?, &segment.path)));
        for (header, path) in needed.filter(|(header, _)| !is_copied(header)).take(PINNED_MAX) {
            let Some(file) = self.open_unchanged(&header, path)? else { return Ok(false) };
            pinned.insert(header.base_offset, file);
        }
        for (_, outdated) in self.segments.extract_if(.., |_, copy| !is_listed(copy)) {
            outdated.discard(self.files)?;
        }
        (self.start, self.end, self.snapshots) = (start.unwrap_or(0), start.unwrap_or(0), snapshots);
        self.gaps.clear();
        if start.is_none() {
            self.skip_to(OFFSETS_MAX, &self.source.clone(), "the partition's files are missing")?;
        }
        self.copy_listed(&listed, pinned, control)
    }

    fn copy_listed(
        &mut self,
        listed: &[Listed],
        mut pinned: BTreeMap<Offset, Arc<dyn File>>,
        control: Option<Control>,
    ) -> Result<bool> {
        let durable = control.map_or(0, |control| control.recovery_point.offset);
        for (at, Listed { base, path, header }) in listed.iter().enumerate() {
            let next = listed.get(at + 1).map(|next| next.base);
            if *base > self.end {
                // A listing can miss a file that is created while it runs.
                let missing = FileName::Segment(self.end).path(&self.source);
                if !self.segments.contains_key(&self.end) && self.open(self.end, &missing)?.is_some() {
                    return Ok(false);
                }
                if self.end >= durable && control.is_some() {
                    break; // A power failure lost segments that were not synced.
                }
                self.skip_to(*base, &missing, "the file is missing")?;
            }
            let header = match header {
                Ok(header) => *header,
                Err(_) if control.is_some() && *base >= durable => break,
                Err(reason) => {
                    self.skip_to(
                        next.unwrap_or(if control.is_some() { durable } else { base + OFFSETS_MAX }),
                        path,
                        reason,
                    )?;
                    continue;
                }
            };
            if !self.segments.contains_key(base) {
                self.add_segment(header)?;
            }
            if !self.segments[base].is_sealed {
                let file =
                    pinned.remove(base).map_or_else(|| self.open_unchanged(&header, path), |file| Ok(Some(file)))?;
                let Some(file) = file else { return Ok(false) };
                self.copy_segment((&*file, path), *base, next, control)?;
            }
            self.end = self.end.max(self.segments[base].end);
            if !self.segments[base].is_sealed {
                break;
            }
        }
        let last = listed.last().map_or_else(|| self.source.clone(), |last| last.path.clone());
        self.skip_to(durable, &last, "the log ends before its recovery point")?;
        Ok(true)
    }

    /// Copies the segment with base offset `base` to the backup, up to its end or the end of the log, distinguishing
    /// corruption from an incomplete write. `next` is the base offset of the following segment, and `control` holds the
    /// offset up to which the source log is known to be fsynced.
    fn copy_segment(
        &mut self,
        (file, path): (&dyn File, &Path),
        base: Offset,
        next: Option<Offset>,
        control: Option<Control>,
    ) -> Result<()> {
        let failed = |e| Error::io("read", path, e);
        let copy = self.segments.get_mut(&base).expect("the caller must add the segment first");
        let point = control.map(|control| control.recovery_point);
        let header = copy.header;
        while let Some(reason) = copy.extend(self.files, (file, path), &mut self.seen)? {
            let (position, mut window) = (copy.position, FrameScanner::new(file, &header));
            let is_synced = header.compacted.is_some()
                || point.map_or(next.is_some(), |point| (base, position) < (point.segment, point.position));
            if !is_synced && window.is_unwritten(position).map_err(failed)? {
                return Ok(());
            }
            let behind = window.next_valid_batch(position, copy.end).map_err(failed)?;
            // A running broker may have just written this frame and the following ones. In that case the frame was the
            // end of the log, not corruption.
            if copy.extend(self.files, (file, path), &mut self.seen)?.is_none() || copy.position > position {
                if next.is_none() {
                    return Ok(());
                }
                continue;
            }
            let synced_end = point.filter(|point| is_synced && point.segment == base && header.compacted.is_none());
            let (resume, to) = match (behind, header.compacted.map(|compacted| compacted.end_offset).or(next)) {
                (Some((resume, to)), _) => (Some(resume), to),
                (None, Some(end)) => (None, end),
                (None, None) => match synced_end {
                    Some(point) => (Some(point.position), point.offset),
                    None => return Ok(()),
                },
            };
            let from = copy.end.max(self.start);
            if to > from {
                let damage = Corruption { partition: self.name.clone(), path: path.into(), position, from, to, reason };
                let recorded = self.losses.explain(&self.name, &self.source, from..to).filter(|loss| loss.to == to);
                copy.skipped.push(recorded.map_or_else(|| self.files.skip(damage), Ok)?);
            }
            copy.end = to;
            let Some(resume) = resume else {
                copy.is_sealed = true;
                return Ok(());
            };
            copy.position = resume;
        }
        Ok(())
    }

    /// Records the offsets from the end of the backup up to `to` as lost to corruption of the file `path`, if there are
    /// any. Fails if the backup is not allowed to skip corrupt data.
    fn skip_to(&mut self, to: Offset, path: &Path, reason: &'static str) -> Result<()> {
        if to > self.end {
            let damage =
                Corruption { partition: self.name.clone(), path: path.into(), position: 0, from: self.end, to, reason };
            let recorded = self.losses.explain(&self.name, &self.source, self.end..to).filter(|loss| loss.to == to);
            self.gaps.push(recorded.map_or_else(|| self.files.skip(damage), Ok)?);
            self.end = to;
        }
        Ok(())
    }

    fn add_segment(&mut self, header: Header) -> Result<()> {
        let copy = SegmentCopy::create(self.files, FileName::Segment(header.base_offset).path(&self.target), header)?;
        self.segments.insert(header.base_offset, copy);
        Ok(())
    }

    fn control(&self) -> Result<Option<Control>> {
        Control::read(self.files.from, &self.source, self.owner)
    }

    fn list(&self) -> Result<BTreeMap<Offset, PathBuf>> {
        let mut segments = data_dir::segments(self.files.from, &self.source, self.owner)?;
        self.files.wal.add_segments(self.files.from, &self.source, self.owner, &mut segments)?;
        Ok(segments)
    }

    /// Lists the segments of the partition that is being backed up with their headers, or returns `None` if one
    /// disappears meanwhile.
    fn list_source_segments(&self) -> Result<Option<Vec<Listed>>> {
        let read = |(base, path): (Offset, PathBuf)| {
            Ok(self.open(base, &path)?.map(|(_, header)| Listed { base, path, header }))
        };
        self.list()?.into_iter().map(read).collect()
    }

    /// Reads the producer state snapshot files of the partition that is being backed up, by offset. Returns `None` if
    /// one disappears meanwhile.
    fn read_snapshots(&self) -> Result<Option<BTreeMap<Offset, Vec<u8>>>> {
        let names = data_dir::list(self.files.from, &self.source)?.unwrap_or_default();
        let read = |name: &String| match FileName::parse(name)? {
            FileName::Producers(offset) => {
                Some(read_optional(self.files.from, &self.source.join(name)).map(|bytes| Some((offset, bytes?))))
            }
            _ => None,
        };
        names.iter().filter_map(read).collect()
    }

    /// Opens a segment file of the partition that is being backed up and reads its header, or returns `None` if the
    /// file does not exist.
    fn open(&self, base: Offset, path: &Path) -> Result<Option<Opened>> {
        let Some(file) = self.files.open_segment(path, self.owner, base)? else { return Ok(None) };
        match Header::read(&*file, base, self.owner).map_err(|e| Error::io("read", path, e))? {
            Ok(header) => Ok(Some((file, Ok(header)))),
            Err(HeaderError::Damaged(reason)) => Ok(Some((file, Err(reason)))),
            Err(HeaderError::Version(found)) => {
                Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION_SUPPORTED })
            }
        }
    }

    /// Opens the segment file at `path` if its header still equals `header`. Returns `None` if the broker has replaced
    /// or deleted the file.
    fn open_unchanged(&self, header: &Header, path: &Path) -> Result<Option<Arc<dyn File>>> {
        Ok(self.open(header.base_offset, path)?.filter(|(_, now)| *now == Ok(*header)).map(|(file, _)| file))
    }

    /// Completes the partition's backup as a cleanly closed log and fsyncs it. Adds its size to `bytes`, and the
    /// corrupt ranges that were left out to `skipped`.
    pub(super) fn finish(mut self, bytes: &mut u64, skipped: &mut Vec<Corruption>) -> Result<()> {
        let files = self.files;
        let mut recovery_point = RecoveryPoint { offset: self.end, segment: self.end, position: FIRST_FRAME };
        let last = self.segments.keys().next_back().copied();
        for (base, copy) in &mut self.segments {
            let is_last = Some(*base) == last && copy.end == self.end;
            *bytes += copy.finish(files, is_last)?;
            skipped.append(&mut copy.skipped);
            if is_last && copy.header.compacted.is_none() {
                recovery_point = RecoveryPoint { offset: self.end, segment: *base, position: copy.position };
            } else if let Some(index) = read_optional(files.from, &FileName::Index(*base).path(&self.source))? {
                // An index that is incomplete, or belongs to a newer file, is ignored (F-14).
                files.write(&FileName::Index(*base).path(&self.target), &index)?;
            }
        }
        skipped.append(&mut self.gaps);
        if self.seen.producer_ids && self.snapshots.is_empty() {
            // The first idempotent producer appeared during the backup. A broker scans for producer state only if a
            // snapshot exists, so write an empty one (F-20).
            self.snapshots.insert(self.start, snapshot::empty(self.start, self.owner));
        }
        for (offset, snapshot) in &self.snapshots {
            files.write(&FileName::Producers(*offset).path(&self.target), snapshot)?;
        }
        if let Some(times) = read_optional(files.from, &self.source.join(APPEND_TIMES))? {
            files.write(&self.target.join(APPEND_TIMES), &times)?;
        }
        let written = self.losses.write(files.to, &self.target, self.owner);
        written.map_err(|e| Error::io("record the skipped offsets in", &self.target, e))?;
        let path = self.target.join(CONTROL);
        let (mut checkpoint, _) = ControlFile::open(files.to, &self.target, self.owner)?;
        let boot_id = files.to.boot_id().map_err(|e| Error::io("read the boot id for", &path, e))?;
        let control = Control {
            log_start: self.start,
            recovery_point,
            boot_id,
            left: ShutdownState::Clean,
            shared_log_run: None,
        };
        checkpoint.write(&control).and_then(|()| checkpoint.sync()).map_err(|e| Error::io("write", &path, e))?;
        files.sync_dir(&self.target)
    }

    /// Removes this partition's directory from the backup.
    pub(super) fn discard(self) -> Result<()> {
        self.files.to.remove_dir(&self.target).map_err(|e| Error::io("remove", &self.target, e))
    }
}

/// An open segment file with its header, or with the reason why the header is invalid.
type Opened = (Arc<dyn File>, Result<Header, &'static str>);
