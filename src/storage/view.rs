//! A read-only view of one partition's files: its control file, its segments and its entries in the shared write-ahead log.
//!
//! A broker may be changing the files. The view reads the control file first, so the recovery point is never ahead of what
//! it finds in the segments. It collects the evidence about invalid or missing data, asks for the [`verdict`], and finds
//! the place at which the log continues (format rule F-17).

use std::cell::OnceCell;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::BatchView;
use crate::common::config::SEGMENT_BYTES_MAX;
use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::fs::{File, Fs};
use crate::storage::control_file::{Control, Owner, RecoveryPoint};
use crate::storage::file_name::FileName;
use crate::storage::frame::{ALIGN, Frame, HEAD_LEN};
use crate::storage::losses::{Losses, LostTail};
use crate::storage::scanner::{FrameScanner, has_bytes};
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::{Header, HeaderError, VERSION_SUPPORTED};
use crate::storage::shared_log::redo::Redo;
use crate::storage::shared_log::view::WalView;
use crate::storage::verdict::{Bounds, Flaw, Gap, Shutdown, Verdict, verdict};

/// An upper bound on the number of offsets in one segment, for a lost segment whose records cannot be counted.
pub(crate) const OFFSETS_MAX: u64 = SEGMENT_BYTES_MAX;

pub(crate) const NO_FILES: &str = "the partition's files are missing";
pub(crate) const SHORT_FILE: &str = "the file is shorter than its header says";

/// The paths of a partition's segments, by base offset.
pub(crate) type Listing = SortedMap<Offset, PathBuf>;

/// The directory of one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionDir<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) path: &'a Path,
    pub(crate) owner: Owner,
    pub(crate) name: &'a TopicPartition,
}

/// One look at a partition's files.
#[derive(Debug)]
pub(crate) struct PartitionView<'a> {
    dir: PartitionDir<'a>,
    /// The state in the control file, if that is valid.
    pub(crate) control: Option<Control>,
    pub(crate) bounds: Bounds,
    pub(crate) losses: Losses,
    /// Whether the partition has neither a control file nor segments, although it must have both.
    pub(crate) is_lost: bool,
    /// The evidence that acked records may be missing after the end of the log.
    pub(crate) lost_tail: Option<LostTail>,
    /// The shared log, whose entries are laid over the segments.
    wal: Option<Arc<WalView>>,
    listing: OnceCell<Listing>,
}

/// The result of opening a segment file.
pub(crate) enum Opened {
    Segment(OpenSegment),
    Invalid(InvalidSegment),
    Missing,
}

/// A segment file whose frames cannot be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct InvalidSegment {
    base: Offset,
    path: PathBuf,
    flaw: Flaw,
    reason: &'static str,
}

/// The identity of a segment file. A copy of the file has the same header, but another ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentKey {
    pub(crate) base_offset: Offset,
    pub(crate) generation: u64,
    pub(crate) file: Option<(u64, u64)>,
}

/// An open segment file with a valid header.
#[derive(Clone, Debug)]
pub(crate) struct OpenSegment {
    pub(crate) file: Arc<dyn File>,
    pub(crate) path: PathBuf,
    pub(crate) key: SegmentKey,
    /// The header, with its size reduced to the length of the file if that has been truncated.
    pub(crate) header: Header,
    /// The size that the stored header gives.
    pub(crate) size: u64,
}

/// A byte position in a segment, and the offset of the batch that is expected there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FramePosition {
    pub(crate) position: u64,
    pub(crate) offset: Offset,
}

/// What a [walk](PartitionView::walk) passes.
pub(crate) enum Found<'a> {
    /// A valid batch, and the byte range of its frame. If that `is_open`, the file has other bytes, and may get more records.
    Batch {
        batch: BatchView<'a>,
        frame: Range<u64>,
        is_open: bool,
    },
    Corrupt(Corruption),
}

/// The reason why a [walk](PartitionView::walk) has ended.
pub(crate) enum WalkEnd {
    /// The visitor has declined the batch in this byte range.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    Declined(Range<u64>),
    /// The segment has ended. The log may continue in another.
    Sealed,
    Tail(LogTail),
}

/// The end of a log.
pub(crate) struct LogTail {
    /// What is wrong with the data that would be next.
    pub(crate) reason: &'static str,
    /// The invalid data, if the verdict is [`Verdict::SuspectTail`].
    pub(crate) suspect: Option<Corruption>,
}

/// The meaning of an offset that no readable segment has.
pub(crate) enum Absence {
    /// The log start offset has moved past it since the view was opened.
    Deleted,
    /// The range ends at the next segment, or else at the last offset that is known to be lost. It can be empty.
    Corrupt(Corruption),
    Tail(LogTail),
}

impl FramePosition {
    /// Returns the position of the first frame of the segment at `base`.
    pub(crate) fn first(base: Offset) -> Self {
        Self { position: FIRST_FRAME, offset: base }
    }
}

impl OpenSegment {
    pub(crate) fn scanner(&self) -> FrameScanner<'_> {
        FrameScanner::new(&*self.file, &self.header)
    }

    pub(crate) fn unreadable(&self, error: io::Error) -> Error {
        Error::io("read", &self.path, error)
    }

    /// Returns the header as it is stored.
    pub(crate) fn stored_header(&self) -> Header {
        Header { bytes: self.size, ..self.header }
    }

    /// Describes the file as invalid if it is shorter than its header says.
    pub(crate) fn as_truncated(&self) -> Option<InvalidSegment> {
        let base = self.key.base_offset;
        let flaw = Flaw::BlankFile;
        (self.header.bytes < self.size).then(|| InvalidSegment {
            base,
            path: self.path.clone(),
            flaw,
            reason: SHORT_FILE,
        })
    }

    /// Returns the byte position below which the segment is fsynced, given the partition's recovery point.
    pub(crate) fn synced(&self, point: RecoveryPoint) -> u64 {
        match self.key.base_offset {
            base if base < point.segment || self.header.compacted.is_some() => self.size,
            base if base == point.segment => point.position.min(self.size),
            _ => FIRST_FRAME,
        }
    }

    /// Returns whether a frame can start at byte `position` of the file.
    pub(crate) fn has_room_at(&self, position: u64) -> bool {
        let fits = position.checked_add(HEAD_LEN).is_some_and(|end| end <= self.header.bytes);
        fits && position >= FIRST_FRAME && position.is_multiple_of(ALIGN)
    }
}

impl PartitionDir<'_> {
    /// Lists the segment files as recovery would leave them: a `.swap` file, the finished output of a compaction, replaces
    /// the segments that it covers (format rule F-22).
    fn segments(self) -> Result<Listing> {
        let names = match self.fs.list(self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(|e| Error::io("list", self.path, e))?,
        };
        let mut segments = Listing::new();
        let mut swaps = Listing::new();
        for name in names.iter().filter_map(|name| FileName::parse(name)) {
            match name {
                FileName::Segment(base) => drop(segments.insert(base, name.path(self.path))),
                FileName::Swap(base) => drop(swaps.insert(base, name.path(self.path))),
                _ => {}
            }
        }
        for (base, path) in swaps {
            match self.fs.open_read(&path).and_then(|file| Header::read(&*file, base, self.owner)) {
                Ok(Ok(Header { compacted: Some(compacted), .. })) => {
                    segments.retain(|other, _| !(base..compacted.end_offset).contains(other));
                    segments.insert(base, path);
                }
                Ok(_) => _ = segments.entry(base).or_insert(path),
                // A running broker has just renamed it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    _ = segments.insert(base, FileName::Segment(base).path(self.path))
                }
                Err(error) => return Err(Error::io("read", &path, error)),
            }
        }
        Ok(segments)
    }
}

impl<'a> PartitionView<'a> {
    /// Reads the partition's control file. The segments are listed when they are first needed.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`] or [`Error::Io`], as for all methods.
    pub(crate) fn open(dir: PartitionDir<'a>) -> Result<Self> {
        let control = Control::read(dir.fs, dir.path, dir.owner)?;
        let boot_id = dir.fs.boot_id().map_err(|e| Error::io("read the boot ID for", dir.path, e))?;
        let bases = Vec::from_iter(if control.is_none() { dir.segments()? } else { Listing::new() }.into_keys());
        let mut view = Self::of(dir, control, Losses::read(dir.fs, dir.path, dir.owner)?, &bases, boot_id);
        if view.is_lost {
            view.bounds.acked_end = view.bounds.point.offset + OFFSETS_MAX;
        }
        Ok(view)
    }

    /// Creates the view of a partition with this `control` state.
    ///
    /// Without that, the first of the segments at `bases` gives the log start offset, and the last is not known to be
    /// fsynced. Earlier segments were complete when the last one was created.
    pub(crate) fn of(
        dir: PartitionDir<'a>,
        control: Option<Control>,
        losses: Losses,
        bases: &[Offset],
        boot_id: u128,
    ) -> Self {
        let [first, last] = [bases.first(), bases.last()].map(|base| base.copied().unwrap_or(0));
        let rebuilt = RecoveryPoint { offset: last, segment: last, position: FIRST_FRAME };
        let bounds = Bounds {
            log_start: control.map_or(first, |control| control.log_start),
            point: losses.advance(control.map_or(rebuilt, |control| control.recovery_point)),
            acked_end: 0,
            shutdown: Shutdown::of(control.as_ref(), boot_id),
        };
        let is_lost = control.is_none() && bases.is_empty();
        Self { dir, control, bounds, losses, is_lost, lost_tail: None, wal: None, listing: OnceCell::new() }
    }

    /// Shows the segments as replay of the shared log would leave them (format rule F-38).
    pub(crate) fn with_wal(mut self, wal: &Arc<WalView>) -> Self {
        let entries = wal.partition(self.dir.owner);
        let acked_end = Redo::after(&entries.entries, self.bounds.point).end_offset();
        self.lost_tail = self.control_without_cache().and_then(|control| entries.lost_tail(&control));
        self.bounds.acked_end = self.bounds.acked_end.max(acked_end);
        Self { wal: Some(Arc::clone(wal)), listing: OnceCell::new(), ..self }
    }

    /// Returns the state in the control file if the segments may lack records that only the shared log had.
    pub(crate) fn control_without_cache(&self) -> Option<Control> {
        self.control.filter(|_| self.bounds.shutdown.has_lost_cache())
    }

    /// Describes the acked records that a damaged shared log may have lost, if the records that were found end at `end`.
    pub(crate) fn lost_after(&self, end: Offset) -> Option<Corruption> {
        Some(self.lost_tail.as_ref()?.after(self.dir.name, end))
    }

    /// Makes the view use `listing`, and not list the directory itself.
    pub(crate) fn set_segments(&mut self, listing: Listing) {
        self.listing = listing.into();
    }

    /// Returns the segments that existed when this was first called.
    pub(crate) fn segments(&self) -> Result<&Listing> {
        if let Some(listing) = self.listing.get() {
            return Ok(listing);
        }
        let PartitionDir { fs, path, owner, .. } = self.dir;
        let mut listing = self.dir.segments()?;
        self.wal.iter().try_for_each(|wal| wal.add_segments(fs, path, owner, &mut listing))?;
        Ok(self.listing.get_or_init(|| listing))
    }

    /// Returns the first base offset of a segment that is greater than `offset`.
    pub(crate) fn base_after(&self, offset: Offset) -> Result<Option<Offset>> {
        Ok(self.segments()?.range(offset.saturating_add(1)..).next().map(|(base, _)| *base))
    }

    /// Opens the file `path` as the segment at `base`.
    pub(crate) fn open_segment(&self, base: Offset, path: PathBuf) -> Result<Opened> {
        let PartitionDir { fs, owner, .. } = self.dir;
        let opened = self.wal.as_deref().unwrap_or(&WalView::default()).open_segment(fs, &path, owner, base)?;
        opened.map_or(Ok(Opened::Missing), |file| self.check_segment(base, path, file))
    }

    /// Checks the header of the open `file`. A truncated file counts as invalid unless it had been fsynced, because a power
    /// loss can take the length of a new file.
    pub(crate) fn check_segment(&self, base: Offset, path: PathBuf, file: Arc<dyn File>) -> Result<Opened> {
        let unreadable = |e| Error::io("read", &path, e);
        let header = match Header::read(&*file, base, self.dir.owner).map_err(unreadable)? {
            Ok(header) => header,
            Err(HeaderError::Damaged(reason)) => {
                let is_written = has_bytes(&*file, 0, FIRST_FRAME).map_err(unreadable)?;
                let flaw = if is_written { Flaw::InvalidFile } else { Flaw::BlankFile };
                return Ok(Opened::Invalid(InvalidSegment { base, path, flaw, reason }));
            }
            Err(HeaderError::Version(found)) => {
                return Err(Error::UnsupportedVersion { path, found, supported: VERSION_SUPPORTED });
            }
        };
        let bytes = header.bytes.min(file.len().map_err(|e| Error::io("measure", &path, e))?);
        let key = SegmentKey { base_offset: base, generation: header.generation, file: file.id() };
        let segment = OpenSegment { file, path, key, header: Header { bytes, ..header }, size: header.bytes };
        Ok(match segment.as_truncated() {
            Some(invalid) if verdict(&self.bounds, &self.file_gap(base, Some(&invalid))?) != Verdict::Corrupt => {
                Opened::Invalid(invalid)
            }
            _ => Opened::Segment(segment),
        })
    }

    /// Reads `segment` from `at`, and advances that. Calls `visit` for each batch and each corrupt range, until it declines
    /// a batch by returning `false`.
    pub(crate) fn walk(
        &self,
        segment: &OpenSegment,
        at: &mut FramePosition,
        visit: &mut dyn FnMut(Found<'_>) -> Result<bool>,
    ) -> Result<WalkEnd> {
        let base = segment.key.base_offset;
        let point = self.bounds.point;
        let compacted = segment.header.compacted;
        let mut scanner = segment.scanner();
        let unreadable = |e| segment.unreadable(e);
        let mut reread_at = None;
        let mut last_open: Option<Range<u64>> = None;
        while at.position.saturating_add(HEAD_LEN) <= segment.size {
            let FramePosition { position, offset } = *at;
            let is_in_file = segment.has_room_at(position);
            let (frame, is_open) = match is_in_file {
                true => scanner.frame(position).map_err(unreadable)?,
                false => (Err("the file has been truncated"), false),
            };
            let (reason, mut resume) = match frame {
                Ok(Frame::Pad) => break,
                // The control file describes another segment of this name.
                Ok(Frame::Batch { end, .. }) if (position + 1..end).contains(&segment.synced(point)) => {
                    ("a batch spans the recovery point", None)
                }
                Ok(Frame::Batch { batch, end }) => match batch.header().base_offset {
                    found if found < offset => ("a batch does not start at the expected offset", None),
                    // F-13: only compaction leaves gaps in the offsets.
                    found if found > offset && compacted.is_none() => ("offsets are missing", Some((position, found))),
                    _ if !visit(Found::Batch { batch, frame: position..end, is_open })? => {
                        return Ok(WalkEnd::Declined(position..end));
                    }
                    _ => {
                        last_open = is_open.then_some(position..end);
                        *at = FramePosition { position: end, offset: batch.header().end_offset() };
                        continue;
                    }
                },
                Err(reason) => (reason, None),
            };
            // An open frame is followed by the records that it has got after its commit word was read, or reached the disk.
            let open_before = last_open.clone().filter(|frame| frame.end == position);
            let is_blank = !is_in_file
                || open_before.is_some() && scanner.head(position).is_none()
                || scanner.is_unwritten(position).map_err(unreadable)?;
            let flaw = if is_blank { Flaw::BlankFrame } else { Flaw::InvalidFrame };
            let mut gap =
                Gap { segment: base, position, offset, flaw, is_compacted: compacted.is_some(), is_followed: true };
            // Recovery does not append to a truncated file, so it leaves all of that file's batches in the log.
            let is_truncated = segment.header.bytes < segment.size;
            let acked_end = if is_truncated { Offset::MAX } else { self.bounds.acked_end };
            let bounds = Bounds { acked_end, ..self.bounds };
            // At the ordinary end of a log, it does not matter what follows, and the search is saved.
            if verdict(&bounds, &gap) == Verdict::TornTail {
                return Ok(WalkEnd::Tail(LogTail { reason, suspect: None }));
            }
            if resume.is_none() {
                resume = scanner.next_valid_batch(position, offset).map_err(unreadable)?;
            }
            // Recovery starts at the recovery point, whatever is there.
            if compacted.is_none() && base == point.segment && position < point.position {
                resume = resume.filter(|(at, _)| *at <= point.position).or(Some((point.position, point.offset)));
            }
            // If the invalid frame is the pad, the next segment starts at `offset`.
            let successor = self.base_after(offset.saturating_sub(1).max(base))?;
            let next = resume.map(|(_, offset)| offset).or(compacted.map(|it| it.end_offset)).or(successor);
            gap.is_followed = next.is_some();
            if gap.is_followed && position >= segment.synced(point) && reread_at.replace(position) != Some(position) {
                // A running broker may just have finished this frame, or added to the one before it, and written what follows.
                scanner = segment.scanner();
                if let Some(frame) = open_before
                    && let Ok(Some((_, end))) = scanner.span(frame.start).map_err(unreadable)?
                    && end > position
                {
                    return Ok(WalkEnd::Tail(LogTail { reason, suspect: None }));
                }
                continue;
            }
            let to = next
                .unwrap_or(if is_truncated { self.end_of_lost(base) } else { self.bounds.durable_end() })
                .max(offset);
            let corruption = self.corruption(&segment.path, position, offset..to, reason);
            match verdict(&bounds, &gap) {
                Verdict::TornTail => return Ok(WalkEnd::Tail(LogTail { reason, suspect: None })),
                Verdict::SuspectTail => return Ok(WalkEnd::Tail(LogTail { reason, suspect: Some(corruption) })),
                Verdict::Corrupt if corruption.from < to => _ = visit(Found::Corrupt(corruption))?,
                Verdict::Corrupt | Verdict::Deleted => {}
            }
            at.offset = to;
            let Some((position, _)) = resume else { break };
            at.position = position;
            // The search may have closed its copy of an open frame.
            scanner = segment.scanner();
        }
        at.offset = compacted.map_or(at.offset, |compacted| compacted.end_offset);
        Ok(WalkEnd::Sealed)
    }

    /// Decides what it means that no readable segment has `offset`. `invalid` is the file that should have it, if one exists.
    pub(crate) fn explain_absence(&self, offset: Offset, invalid: Option<&InvalidSegment>) -> Result<Absence> {
        let mut gap = self.file_gap(offset, invalid)?;
        let (path, reason) = match invalid {
            Some(invalid) => (invalid.path.clone(), invalid.reason),
            None if self.is_lost => (self.dir.path.into(), NO_FILES),
            None => (FileName::Segment(gap.segment).path(self.dir.path), "the file is missing"),
        };
        if invalid.is_none()
            && gap.is_followed
            && let Some((base, path)) = self.segments()?.range(..offset).next_back()
            && let Opened::Segment(before) = self.open_segment(*base, path.clone())?
        {
            gap.is_compacted = before.header.compacted.is_some();
        }
        let mut bounds = self.bounds;
        if gap.is_followed || verdict(&bounds, &gap) == Verdict::Corrupt {
            // A broker advances the log start offset before it removes a file.
            let now = Control::read(self.dir.fs, self.dir.path, self.dir.owner)?;
            bounds.log_start = now.map_or(0, |now| now.log_start).max(bounds.log_start);
        }
        // A missing file may belong to a partition that is being removed, so only its fsynced offsets count.
        let end = invalid.map_or(bounds.durable_end(), |invalid| self.end_of_lost(invalid.base));
        let to = self.base_after(gap.offset)?.unwrap_or(end).max(gap.offset);
        let corruption = self.corruption(&path, 0, gap.offset..to, reason);
        Ok(match verdict(&bounds, &gap) {
            Verdict::Deleted => Absence::Deleted,
            Verdict::Corrupt => Absence::Corrupt(corruption),
            Verdict::TornTail => Absence::Tail(LogTail { reason, suspect: None }),
            Verdict::SuspectTail => Absence::Tail(LogTail { reason, suspect: Some(corruption) }),
        })
    }

    /// Returns an offset after all records of the last segment, which starts at `base` and cannot be read to its end.
    fn end_of_lost(&self, base: Offset) -> Offset {
        let is_end_known = self.bounds.shutdown == Shutdown::Clean && base <= self.bounds.point.segment;
        self.bounds.durable_end().max(if is_end_known { 0 } else { base.saturating_add(OFFSETS_MAX) })
    }

    /// Describes the gap at `offset`, whose file is `invalid` or missing.
    fn file_gap(&self, offset: Offset, invalid: Option<&InvalidSegment>) -> Result<Gap> {
        let Bounds { log_start, point, .. } = self.bounds;
        let listing = self.segments()?;
        let offset = offset.max(log_start);
        // If the recovery point's segment is missing, the offsets after that point are lost with it, unless retention has
        // deleted it.
        let last = listing.range(..=offset).next_back().map(|(base, _)| *base);
        let is_with_point = point.offset > log_start && point.segment <= offset && last < Some(point.segment)
            || seeded_bug!("recovery_point_dropped") && !listing.contains_key(&point.segment);
        let segment = invalid.map_or(if is_with_point { point.segment } else { offset }, |invalid| invalid.base);
        let flaw = invalid.map_or(Flaw::MissingFile, |invalid| invalid.flaw);
        let is_followed = self.base_after(offset)?.is_some();
        Ok(Gap { segment, position: FIRST_FRAME, offset, flaw, is_compacted: false, is_followed })
    }

    /// Describes the loss of those `offsets` that are in the log.
    fn corruption(&self, path: &Path, position: u64, offsets: Range<Offset>, reason: &'static str) -> Corruption {
        let from = offsets.start.max(self.bounds.log_start);
        let to = offsets.end;
        let recorded = self.losses.explain(self.dir.name, self.dir.path, from..to).filter(|loss| loss.to == to);
        recorded.unwrap_or_else(|| Corruption {
            partition: self.dir.name.clone(),
            path: path.into(),
            position,
            from,
            to,
            reason,
        })
    }
}
