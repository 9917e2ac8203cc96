//! A scan of a partition's files with ordinary reads. It decides everything that the next frame alone cannot: which file
//! has an offset, where the log ends, and whether invalid bytes are corruption or an unfinished write.
//!
//! A scan reads the control file first. The recovery point in it is therefore never ahead of what the scan sees in the
//! segments, and anything that is missing below it is corruption. The rules are those of recovery (format rule F-17).

use std::collections::BTreeMap;
use std::io;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::BatchView;
use crate::broker::topic::data_dir;
use crate::clients::follower::cursor::files::{Anchor, PartitionFiles, SegmentKey};
use crate::clients::follower::cursor::segment::OpenSegment;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::storage::control_file::Control;
use crate::storage::frame::{Frame, HEAD_LEN};
use crate::storage::recovery::{OFFSETS_MAX, rebuilt};
use crate::storage::segment::header::{Header, HeaderError, VERSION_SUPPORTED};
use crate::storage::wal::view::WalView;

/// The point at which a scan has stopped.
pub(super) enum Stop {
    /// The frame of the batch that the visitor declined.
    Batch { segment: OpenSegment, bytes: Range<u64> },
    /// The end of the log. `tail` is where the next frame will be, unless that is in a segment that does not exist yet.
    End { offset: Offset, tail: Option<(OpenSegment, u64)> },
}

/// A function that is called for each batch of a scan, and returns whether the scan continues.
pub(super) type Visitor<'a> = dyn FnMut(&BatchView<'_>, Anchor) -> bool + 'a;

/// The result of opening a segment file.
enum Opened {
    Segment(OpenSegment),
    Missing,
    Invalid(PathBuf, &'static str),
}

/// One look at a partition's files.
pub(super) struct Scan<'a> {
    files: &'a PartitionFiles,
    /// The state in the control file, or the one that recovery would rebuild if there is none.
    pub(super) control: Control,
    /// Whether the partition has neither a control file nor segments, although it must have both.
    is_lost: bool,
    /// The shared log, if the segments lack some of its records.
    wal: Option<Arc<WalView>>,
    /// The path of each segment by its base offset, once the directory has been listed.
    listing: Option<BTreeMap<Offset, PathBuf>>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(files: &'a PartitionFiles) -> Result<Self> {
        let (control, is_lost) = match Control::read(&*files.data.fs, files.dir(), files.owner)? {
            Some(control) => (control, false),
            None => without_control_file(files)?,
        };
        let mut scan = Self { files, control, is_lost, wal: None, listing: None };
        let synced = control.recovery_point.offset;
        let wal = files.data.wal_for(files.owner, |end| match end <= synced {
            true => Ok(true),
            false => match scan.end(synced) {
                Err(Error::Damaged(_)) => Ok(false),
                found => Ok(found? >= end),
            },
        })?;
        Ok(Self { wal, listing: None, ..scan })
    }

    /// Returns the range from the log start offset to the log end offset.
    pub(super) fn offsets(&mut self) -> Result<Range<Offset>> {
        Ok(self.control.log_start..self.end(Offset::MAX)?)
    }

    /// Fails with [`Error::Damaged`] if the partition's files are lost. Its end is then only the offset at which a broker
    /// would continue.
    pub(super) fn check_not_lost(&self) -> Result<()> {
        let lost = if self.is_lost { 0..OFFSETS_MAX } else { 0..0 };
        self.report(self.files.dir(), 0, lost, "the partition's files are missing")
    }

    /// Returns the log end offset. Corruption below offset `wanted` is skipped.
    fn end(&mut self, wanted: Offset) -> Result<Offset> {
        let synced = self.control.recovery_point.offset;
        let mut last = self.files.last_batch.lock().filter(|last| last.offset >= synced);
        let stop = self.run(synced, wanted, last, &mut |_, anchor| {
            last = Some(anchor);
            true
        })?;
        *self.files.last_batch.lock() = last;
        match stop {
            Stop::End { offset, .. } => Ok(offset),
            Stop::Batch { .. } => unreachable!("the visitor accepts every batch"),
        }
    }

    /// Returns an offset in the log before which all records are older than `time`, as late as the indexes allow.
    pub(super) fn offset_before_time(&mut self, time: Timestamp) -> Result<Offset> {
        let Control { log_start, recovery_point: point, .. } = self.control;
        let listing = self.listing()?;
        let first = listing.range(..=log_start).next_back().map_or(log_start, |(base, _)| *base);
        let segments: Vec<_> = listing.range(first..).map(|(base, path)| (*base, path.clone())).collect();
        for (base, path) in segments.into_iter().take_while(|(base, _)| *base < point.offset) {
            let Opened::Segment(segment) = self.open(base, path)? else { return Ok(base.max(log_start)) };
            let found = segment.with_index(self.files, point, Offset::MAX, |index| {
                (index.latest() >= time).then(|| index.before_time(time).map_or(base, |entry| entry.offset))
            })?;
            if let Some(offset) = found {
                return Ok(offset.max(log_start));
            }
        }
        Ok(point.offset.max(log_start))
    }

    /// Calls `visit` for each batch that ends after offset `from`, until it returns `false` or the log ends. The scan
    /// starts at `hint` if that batch is still there.
    ///
    /// # Errors
    /// [`Error::Damaged`] if offsets from `wanted` on are corrupt or missing, [`Error::UnsupportedVersion`] or
    /// [`Error::Io`].
    pub(super) fn run(
        &mut self,
        from: Offset,
        wanted: Offset,
        hint: Option<Anchor>,
        visit: &mut Visitor<'_>,
    ) -> Result<Stop> {
        let Control { log_start, recovery_point: point, .. } = self.control;
        let mut from = from.max(log_start);
        let mut start = self.start(from, hint)?;
        // The segment that was read last, and the offset at which it ended.
        let (mut finished, mut reached) = (None, point.offset.max(log_start));
        loop {
            let (segment, frame) = match start.take() {
                Some(start) => start,
                None => match self.open_for(from, finished)? {
                    Opened::Segment(segment) => {
                        let frame = segment.start_for(self.files, point, from)?;
                        (segment, frame)
                    }
                    _ if from >= point.offset => return self.end_without_segment(from, reached),
                    opened => {
                        let (path, reason) = match opened {
                            Opened::Invalid(path, reason) => (path, reason),
                            _ => (self.files.segment_path(from), "the file is missing"),
                        };
                        let to = self.base_after(from)?.unwrap_or(point.offset);
                        self.report(&path, 0, from.max(wanted)..to, reason)?;
                        (from, reached) = (to, reached.max(to));
                        continue;
                    }
                },
            };
            finished = Some(segment.key);
            match self.frames(segment, frame, from, wanted, visit)? {
                ControlFlow::Break(stop) => return Ok(stop),
                ControlFlow::Continue(end) => (from, reached) = (from.max(end), reached.max(end)),
            }
        }
    }

    /// Ends a scan at offset `reached`, because no segment has the offset `from`, which is above the recovery point. The
    /// broker may not have created that file yet, or a power loss may have taken it.
    fn end_without_segment(&self, from: Offset, reached: Offset) -> Result<Stop> {
        let now = Control::read(&*self.files.data.fs, self.files.dir(), self.files.owner)?;
        // The file may have been fsynced and then removed since this scan began, so the scan has to start again.
        if now.is_some_and(|now| now != self.control && now.recovery_point.offset > from) {
            return Err(Error::io("open", self.files.segment_path(from), io::ErrorKind::NotFound.into()));
        }
        Ok(Stop::End { offset: reached, tail: None })
    }

    /// Returns a frame at which a scan from offset `from` can start, if one is known without listing the directory.
    fn start(&self, from: Offset, hint: Option<Anchor>) -> Result<Option<(OpenSegment, (u64, Offset))>> {
        let point = self.control.recovery_point;
        let last = self.files.last_batch.lock().filter(|last| (point.offset..=from).contains(&last.offset));
        for Anchor { segment: key, position, offset } in hint.into_iter().chain(last) {
            if let Opened::Segment(segment) = self.open(key.base_offset, self.files.segment_path(key.base_offset))?
                && segment.key == key
                && segment.offset_at(position)? == Some(offset)
            {
                return Ok(Some((segment, (position, offset))));
            }
        }
        if from >= point.segment
            && let Opened::Segment(segment) = self.open(point.segment, self.files.segment_path(point.segment))?
        {
            let frame = segment.start_for(self.files, point, from)?;
            return Ok(Some((segment, frame)));
        }
        Ok(None)
    }

    /// Opens the segment that should have `offset`. The segment `finished` is known to end before it.
    fn open_for(&mut self, offset: Offset, finished: Option<SegmentKey>) -> Result<Opened> {
        // Only a listing shows whether a `.swap` file has taken a segment's place (F-22). That cannot be so from the recovery
        // point's segment on, and a scan that has begun in the old segments may as well continue in them.
        if (finished.is_some() || offset >= self.control.recovery_point.segment)
            && let Opened::Segment(segment) = self.open(offset, self.files.segment_path(offset))?
            && Some(segment.key) != finished
        {
            return Ok(Opened::Segment(segment));
        }
        let listed = self.listing()?.range(..=offset).next_back().map(|(base, path)| (*base, path.clone()));
        let Some((base, path)) = listed else { return Ok(Opened::Missing) };
        match self.open(base, path.clone())? {
            Opened::Segment(segment) if Some(segment.key) == finished => Ok(Opened::Missing),
            // The broker has removed the file since the listing, so the scan has to start again.
            Opened::Missing => Err(Error::io("open", path, io::ErrorKind::NotFound.into())),
            opened => Ok(opened),
        }
    }

    fn open(&self, base: Offset, path: PathBuf) -> Result<Opened> {
        let (fs, owner) = (&*self.files.data.fs, self.files.owner);
        let opened = self.wal.as_deref().unwrap_or(&WalView::default()).open_segment(fs, &path, owner, base)?;
        let Some(file) = opened else { return Ok(Opened::Missing) };
        let header = match Header::read(&*file, base, owner).map_err(|e| Error::io("read", &path, e))? {
            Ok(header) => header,
            Err(HeaderError::Damaged(reason)) => return Ok(Opened::Invalid(path, reason)),
            Err(HeaderError::Version(found)) => {
                return Err(Error::UnsupportedVersion { path, found, supported: VERSION_SUPPORTED });
            }
        };
        let bytes = header.bytes.min(file.len().map_err(|e| Error::io("measure", &path, e))?);
        let key = SegmentKey { base_offset: base, generation: header.generation, file: file.id() };
        Ok(Opened::Segment(OpenSegment { file, path, key, header: Header { bytes, ..header }, size: header.bytes }))
    }

    fn listing(&mut self) -> Result<&BTreeMap<Offset, PathBuf>> {
        if self.listing.is_none() {
            let (fs, dir, owner) = (&*self.files.data.fs, self.files.dir(), self.files.owner);
            let listing = self.listing.insert(data_dir::segments(fs, dir, owner)?);
            self.wal.iter().try_for_each(|wal| wal.add_segments(fs, dir, owner, listing))?;
        }
        Ok(self.listing.get_or_insert_default())
    }

    /// Returns the first base offset of a segment that is greater than `offset`.
    fn base_after(&mut self, offset: Offset) -> Result<Option<Offset>> {
        Ok(self.listing()?.range(offset.saturating_add(1)..).next().map(|(base, _)| *base))
    }

    /// Fails with [`Error::Damaged`] unless the range of unreadable `offsets` is empty.
    fn report(&self, path: &Path, position: u64, offsets: Range<Offset>, reason: &'static str) -> Result<()> {
        if offsets.is_empty() { Ok(()) } else { Err(self.files.corrupt(path, position, offsets, reason)) }
    }

    /// Scans one segment from byte `position`, where a batch with the offset `expected` should be. If the scan does not stop
    /// there, returns the offset at which the next segment starts.
    fn frames(
        &mut self,
        segment: OpenSegment,
        (mut position, mut expected): (u64, Offset),
        from: Offset,
        wanted: Offset,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<Stop, Offset>> {
        let (point, compacted) = (self.control.recovery_point, segment.header.compacted);
        let unreadable = |e| segment.unreadable(e);
        let mut scanner = segment.scanner();
        loop {
            if position.saturating_add(HEAD_LEN) > segment.size {
                return Ok(ControlFlow::Continue(compacted.map_or(expected, |compacted| compacted.end_offset)));
            }
            let is_in_file = segment.has_room_at(position);
            let frame = match is_in_file {
                true => scanner.frame(position).map_err(unreadable)?,
                false => Err("the file has been truncated"),
            };
            let reason = match frame {
                Ok(Frame::Pad) => return Ok(ControlFlow::Continue(expected)),
                // The control file describes another segment of this name.
                Ok(Frame::Batch { end, .. }) if (position + 1..end).contains(&segment.synced(point)) => {
                    "a batch spans the recovery point"
                }
                Ok(Frame::Batch { batch, end }) if batch.header().base_offset >= expected => {
                    let offset = batch.header().base_offset;
                    // Compaction leaves gaps in the offsets, but a lost frame would be invalid bytes.
                    if compacted.is_none() {
                        self.report(&segment.path, position, expected.max(wanted)..offset, "offsets are missing")?;
                    }
                    expected = batch.header().end_offset();
                    if expected > from && !visit(&batch, Anchor { segment: segment.key, position, offset }) {
                        return Ok(ControlFlow::Break(Stop::Batch { segment, bytes: position..end }));
                    }
                    position = end;
                    continue;
                }
                Ok(Frame::Batch { .. }) => "a batch does not start at the expected offset",
                Err(reason) => reason,
            };
            let is_synced = position < segment.synced(point);
            let is_written = is_synced || is_in_file && !scanner.is_unwritten(position).map_err(unreadable)?;
            let (mut resume, mut successor) = (None, None);
            if is_written {
                resume = scanner.next_valid_batch(position, expected).map_err(unreadable)?;
                // If the invalid frame is the pad, the next segment starts at `expected`.
                successor = self.base_after(expected.saturating_sub(1).max(segment.key.base_offset))?;
            }
            if !is_synced {
                // Above the recovery point, only a frame that was written completely and is not the last is corrupt.
                if resume.is_none() && successor.is_none() {
                    let offset = expected.max(self.control.log_start);
                    return Ok(ControlFlow::Break(Stop::End {
                        offset,
                        tail: is_in_file.then_some((segment, position)),
                    }));
                }
                // The broker may just have finished this frame and written those after it.
                scanner = segment.scanner();
                let again = scanner.span(position).map_err(unreadable)?;
                if again.is_ok_and(|span| span.is_none_or(|(span, _)| span.base_offset >= expected)) {
                    continue;
                }
            } else if compacted.is_none()
                && point.segment == segment.key.base_offset
                && resume.is_none_or(|(resume, _)| resume > point.position)
            {
                resume = Some((point.position, point.offset));
            }
            let sealed_at = compacted.map(|compacted| compacted.end_offset).or(successor).unwrap_or(point.offset);
            let to = resume.map_or(sealed_at, |(_, offset)| offset).max(expected);
            self.report(&segment.path, position, expected.max(wanted)..to, reason)?;
            let Some((resume, _)) = resume else { return Ok(ControlFlow::Continue(to)) };
            (position, expected) = (resume, to);
        }
    }
}

/// Returns the state to assume for a partition whose control file is missing or invalid, and whether its files are lost.
fn without_control_file(files: &PartitionFiles) -> Result<(Control, bool)> {
    files.check_listed()?;
    let bases: Vec<_> = data_dir::segments(&*files.data.fs, files.dir(), files.owner)?.into_keys().collect();
    let mut control = rebuilt(&bases, 0);
    // A cluster node deletes a partition's files when it replaces its replica. Elsewhere they are lost, and a broker that
    // skips corruption continues this far on.
    let is_lost = bases.is_empty() && !files.data.is_node();
    if is_lost {
        control.recovery_point.offset = OFFSETS_MAX;
    }
    Ok((control, is_lost))
}
