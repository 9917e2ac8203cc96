//! Copies one partition incrementally while a broker appends to it, compacts it and deletes its old segments.
//!
//! Between calls the copy is a valid log. `follow` extends it by what was appended, as if retention and compaction had
//! paused. If they have overtaken it, `resync` replaces it by the segments that exist together at one moment, and keeps
//! those files that are unchanged. Segments from different moments are never mixed: compaction may have removed a
//! record for one that the copy lacks, or a tombstone for a record that the copy still has.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::broker::backup::files::{Files, read_optional};
use crate::broker::backup::segment::{BatchKinds, SegmentCopy};
use crate::broker::partition::producer_state::snapshot;
use crate::broker::topic::data_dir::{self, TOPICS};
use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::time::Deadline;
use crate::storage::control_file::{Control, ControlFile, Owner, RecoveryPoint, ShutdownState};
use crate::storage::file_name::{CONTROL, FileName, partition_dir};
use crate::storage::losses::Losses;
use crate::storage::recovery::restored_segments;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::Header;
use crate::storage::view::{Absence, InvalidSegment, LogTail, OpenSegment, Opened, PartitionDir, PartitionView};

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
    source: Arc<Source>,
    target: PathBuf,
    start: Offset,
    end: Offset,
    segments: SortedMap<Offset, SegmentCopy>,
    /// The contents of the partition's producer state snapshot files (format rule F-20), by offset.
    snapshots: SortedMap<Offset, Vec<u8>>,
    /// Offset ranges that the backup lacks because their segments in the source partition are missing or unreadable.
    gaps: Vec<Corruption>,
    seen: BatchKinds,
    /// Whether the first full copy of the partition, made by `begin`, contained transactional batches.
    had_transactions: bool,
    resync_count: u64,
}

/// The partition that is being backed up.
struct Source {
    name: TopicPartition,
    owner: Owner,
    path: PathBuf,
}

impl Source {
    /// Takes a new look at the partition's files.
    fn view<'a>(&'a self, files: Files<'a>) -> Result<PartitionView<'a>> {
        let dir = PartitionDir { fs: files.from, path: &self.path, owner: self.owner, name: &self.name };
        Ok(PartitionView::open(dir)?.with_wal(files.wal))
    }
}

/// A segment file found in the directory of the partition that is being backed up.
#[derive(PartialEq, Eq)]
struct Listed {
    base: Offset,
    path: PathBuf,
    header: Result<Header, InvalidSegment>,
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
        let (segments, snapshots, gaps, seen) = Default::default();
        Ok(Self {
            files,
            source: Arc::new(Source { name, owner, path: source }),
            target,
            start: 0,
            end: 0,
            segments,
            snapshots,
            gaps,
            seen,
            had_transactions: false,
            resync_count: 0,
        })
    }

    pub(super) fn name(&self) -> &TopicPartition {
        &self.source.name
    }

    pub(super) fn owner(&self) -> Owner {
        self.source.owner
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
        let control = Control::read(self.files.from, &self.source.path, self.source.owner)?;
        Ok(control.is_some_and(|control| control.log_start > self.start))
    }

    /// Copies newly appended records to the backup, at least up to the current end of the source partition.
    pub(super) fn follow(&mut self) -> Result<()> {
        let source = Arc::clone(&self.source);
        let view = source.view(self.files)?;
        if self.copy_appended(&view)? && self.end >= view.bounds.point.offset {
            return Ok(());
        }
        self.resync_count += 1;
        self.resync()
    }

    /// Copies the records that the source partition has gained since the backup was last extended. Returns `false` if
    /// the next segment to copy has been compacted or deleted.
    fn copy_appended(&mut self, view: &PartitionView<'_>) -> Result<bool> {
        if !self.extend_last(view)? {
            return Ok(false);
        }
        let last = self.segments.values().next_back();
        if last.is_some_and(|last| !last.is_sealed) {
            return Ok(true);
        }
        // One listing bounds the work, however fast the producers are.
        let (end, last) = (self.end, last.map(|last| last.header.base_offset));
        for (&base, path) in view.segments()?.range(end..).filter(|(base, _)| Some(**base) > last) {
            let is_next = base == self.end && self.segments.values().next_back().is_none_or(|last| last.is_sealed);
            match view.open_segment(base, path.clone())? {
                Opened::Segment(next) if is_next && next.header.compacted.is_none() => {
                    self.add_segment(next.stored_header())?
                }
                _ => return Ok(false),
            }
            if !self.extend_last(view)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies newly appended batches into the backup's last segment. Returns `false` if the broker has replaced or
    /// deleted the original of that segment.
    fn extend_last(&mut self, view: &PartitionView<'_>) -> Result<bool> {
        let Some(header) = self.segments.values().next_back().filter(|last| !last.is_sealed).map(|last| last.header)
        else {
            return Ok(true);
        };
        let path = FileName::Segment(header.base_offset).path(&self.source.path);
        let Some(file) = open_unchanged(view, &header, &path)? else { return Ok(false) };
        let last = self.segments.get_mut(&header.base_offset).expect("the last segment was just looked up");
        last.extend(self.files, view, &file, &mut self.seen)?;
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
        let source = Arc::clone(&self.source);
        let mut view = source.view(self.files)?;
        let Some(snapshots) = self.read_snapshots()? else { return Ok(false) };
        let Some(mut listed) = self.list_source_segments()? else { return Ok(false) };
        let is_compacted = |segment: &Listed| segment.header.as_ref().is_ok_and(|header| header.compacted.is_some());
        if !listed.starts_with(&first) || listed[first.len()..].iter().any(is_compacted) {
            return Ok(false);
        }
        let start = view.bounds.log_start;
        let deleted = listed.partition_point(|segment| segment.base <= start).saturating_sub(1);
        let bases = Vec::from_iter(listed.iter().map(|segment| segment.base));
        let restored = restored_segments(&view, &source.path, &bases)?;
        listed.drain(..deleted.max(bases.partition_point(|base| Some(base) <= restored.last())));
        view.set_segments(listed.iter().map(|segment| (segment.base, segment.path.clone())).collect());

        let is_listed = |copy: &SegmentCopy| {
            let at = listed.binary_search_by_key(&copy.header.base_offset, |segment| segment.base);
            at.is_ok_and(|at| listed[at].header == Ok(copy.header))
        };
        let mut pinned = SortedMap::new();
        let is_copied = |header: &Header| {
            self.segments.get(&header.base_offset).is_some_and(|copy| copy.is_sealed && copy.header == *header)
        };
        let needed = listed.iter().filter_map(|segment| Some((*segment.header.as_ref().ok()?, &segment.path)));
        for (header, path) in needed.filter(|(header, _)| !is_copied(header)).take(PINNED_MAX) {
            let Some(file) = open_unchanged(&view, &header, path)? else { return Ok(false) };
            pinned.insert(header.base_offset, file);
        }
        for (_, outdated) in self.segments.extract_if(.., |_, copy| !is_listed(copy)) {
            outdated.discard(self.files)?;
        }
        (self.start, self.end, self.snapshots) = (start, start, snapshots);
        self.gaps.clear();
        self.copy_listed(&view, &listed, pinned)
    }

    /// Copies the `listed` segments up to the end of the log. Returns `false` if the source has changed meanwhile.
    fn copy_listed(
        &mut self,
        view: &PartitionView<'_>,
        listed: &[Listed],
        mut pinned: SortedMap<Offset, OpenSegment>,
    ) -> Result<bool> {
        let mut listed = listed.iter().peekable();
        let tail = loop {
            let invalid = match listed.next_if(|segment| segment.base <= self.end) {
                Some(Listed { base, path, header: Ok(header) }) => {
                    if !self.segments.contains_key(base) {
                        self.add_segment(*header)?;
                    }
                    let (copy, mut tail) = (self.segments.get_mut(base).expect("the segment was just added"), None);
                    if !copy.is_sealed {
                        let file = pinned
                            .remove(base)
                            .map_or_else(|| open_unchanged(view, header, path), |it| Ok(Some(it)))?;
                        let Some(file) = file else { return Ok(false) };
                        tail = copy.extend(self.files, view, &file, &mut self.seen)?;
                    }
                    self.end = self.end.max(copy.end);
                    if tail.is_some() {
                        break tail;
                    }
                    continue;
                }
                Some(Listed { header: Err(invalid), .. }) => Some(invalid),
                // A listing can miss a file that is created while it runs.
                None if listed.peek().is_some() && self.has_unlisted(view)? => return Ok(false),
                None => None,
            };
            match view.explain_absence(self.end, invalid)? {
                Absence::Deleted => return Ok(false),
                Absence::Corrupt(damage) if damage.to > self.end => {
                    self.end = damage.to;
                    self.gaps.push(self.files.skip_in(view, damage)?);
                }
                Absence::Corrupt(_) => break None,
                Absence::Tail(tail) => break Some(tail),
            }
        };
        if let Some(LogTail { suspect: Some(damage), .. }) = tail {
            self.gaps.push(self.files.skip(damage)?);
        }
        if let Some(lost) = view.lost_after(self.end) {
            // Like recovery, the backup continues after the offsets that may have been used.
            self.segments.values_mut().for_each(|copy| copy.is_sealed = true);
            self.end = lost.to;
            self.gaps.push(self.files.skip(lost)?);
        }
        Ok(true)
    }

    /// Returns whether the source has a segment at the end of the backup that the listing of `view` lacks.
    fn has_unlisted(&self, view: &PartitionView<'_>) -> Result<bool> {
        let opened = view.open_segment(self.end, FileName::Segment(self.end).path(&self.source.path))?;
        Ok(!view.segments()?.contains_key(&self.end) && !matches!(opened, Opened::Missing))
    }

    fn add_segment(&mut self, header: Header) -> Result<()> {
        let copy = SegmentCopy::create(self.files, FileName::Segment(header.base_offset).path(&self.target), header)?;
        self.segments.insert(header.base_offset, copy);
        Ok(())
    }

    /// Lists the segments of the partition that is being backed up with their headers, or returns `None` if one
    /// disappears meanwhile.
    fn list_source_segments(&self) -> Result<Option<Vec<Listed>>> {
        let view = self.source.view(self.files)?;
        let read = |(&base, path): (&Offset, &PathBuf)| {
            let header = match view.open_segment(base, path.clone())? {
                Opened::Segment(segment) => Ok(segment.stored_header()),
                Opened::Invalid(invalid) => Err(invalid),
                Opened::Missing => return Ok(None),
            };
            Ok(Some(Listed { base, path: path.clone(), header }))
        };
        view.segments()?.iter().map(read).collect()
    }

    /// Reads the producer state snapshot files of the partition that is being backed up, by offset. Returns `None` if
    /// one disappears meanwhile.
    fn read_snapshots(&self) -> Result<Option<SortedMap<Offset, Vec<u8>>>> {
        let names = data_dir::list(self.files.from, &self.source.path)?.unwrap_or_default();
        let read = |name: &String| match FileName::parse(name)? {
            FileName::Producers(offset) => {
                Some(read_optional(self.files.from, &self.source.path.join(name)).map(|bytes| Some((offset, bytes?))))
            }
            _ => None,
        };
        names.iter().filter_map(read).collect()
    }

    /// Completes the partition's backup as a cleanly closed log and fsyncs it. Adds its size to `bytes`, and the
    /// corrupt ranges that were left out to `skipped`.
    pub(super) fn finish(mut self, bytes: &mut u64, skipped: &mut Vec<Corruption>) -> Result<()> {
        let (files, skipped_before) = (self.files, skipped.len());
        let mut recovery_point = RecoveryPoint { offset: self.end, segment: self.end, position: FIRST_FRAME };
        let last = self.segments.keys().next_back().copied();
        for (base, copy) in &mut self.segments {
            let is_last = Some(*base) == last && copy.end == self.end;
            *bytes += copy.finish(files, is_last)?;
            skipped.append(&mut copy.skipped);
            if is_last && copy.header.compacted.is_none() {
                recovery_point = RecoveryPoint { offset: self.end, segment: *base, position: copy.position };
            } else if let Some(index) = read_optional(files.from, &FileName::Index(*base).path(&self.source.path))? {
                // An index that is incomplete, or belongs to a newer file, is ignored (F-14).
                files.write(&FileName::Index(*base).path(&self.target), &index)?;
            }
        }
        skipped.append(&mut self.gaps);
        if self.seen.producer_ids && self.snapshots.is_empty() {
            // The first idempotent producer appeared during the backup. A broker scans for producer state only if a
            // snapshot exists, so write an empty one (F-20).
            self.snapshots.insert(self.start, snapshot::empty(self.start, self.source.owner));
        }
        for (offset, snapshot) in &self.snapshots {
            files.write(&FileName::Producers(*offset).path(&self.target), snapshot)?;
        }
        if let Some(times) = read_optional(files.from, &self.source.path.join(APPEND_TIMES))? {
            files.write(&self.target.join(APPEND_TIMES), &times)?;
        }
        let mut losses = Losses::read(files.from, &self.source.path, self.source.owner)?;
        // Like recovery, the backup records what it has skipped at the end of the log (F-63).
        let mut intact_end = self.end;
        while let Some(lost) = skipped[skipped_before..].iter().find(|it| it.to == intact_end && it.from < it.to) {
            losses.add(lost.from..lost.to);
            intact_end = lost.from;
        }
        let written = losses.write(files.to, &self.target, self.source.owner);
        written.map_err(|e| Error::io("record the skipped offsets in", &self.target, e))?;
        let path = self.target.join(CONTROL);
        let (mut checkpoint, _) = ControlFile::open(files.to, &self.target, self.source.owner)?;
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

/// Opens the segment file at `path` if its header still equals `header`. Returns `None` if the broker has replaced or
/// deleted the file.
fn open_unchanged(view: &PartitionView<'_>, header: &Header, path: &Path) -> Result<Option<OpenSegment>> {
    Ok(match view.open_segment(header.base_offset, path.into())? {
        Opened::Segment(segment) if segment.stored_header() == *header => Some(segment),
        _ => None,
    })
}
