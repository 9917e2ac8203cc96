//! A follower's scan of a partition's files with ordinary reads. It finds the file and the frame that have an offset, and
//! leaves the meaning of invalid or missing data to a [`PartitionView`].

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::clients::follower::cursor::files::{Anchor, PartitionFiles};
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::storage::control_file::Control;
use crate::storage::verdict::Bounds;
use crate::storage::view::{Absence, Found, FramePosition, OpenSegment, Opened, PartitionView, SegmentKey, WalkEnd};

/// The point at which a scan has stopped.
pub(super) enum Stop {
    /// The frame of the batch that the visitor declined.
    Batch { segment: OpenSegment, bytes: Range<u64> },
    /// The end of the log. `tail` is where the next frame will be, unless that is in a segment that does not exist yet.
    End { offset: Offset, tail: Option<(OpenSegment, u64)> },
}

/// A function that is called for each batch of a scan, and returns whether the scan continues.
pub(super) type Visitor<'a> = dyn FnMut(&BatchView<'_>, Anchor) -> bool + 'a;

/// One look at a partition's files.
pub(super) struct Scan<'a> {
    files: &'a PartitionFiles,
    pub(super) view: PartitionView<'a>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(files: &'a PartitionFiles) -> Result<Self> {
        let mut view = PartitionView::open(files.partition_dir())?;
        if view.control.is_none() {
            files.check_listed()?;
        }
        // A cluster node deletes a partition's files when it replaces its replica.
        if view.is_lost && files.data.is_node() {
            view.is_lost = false;
            view.bounds.acked_end = 0;
        }
        let synced = view.bounds.point.offset;
        let mut scan = Self { files, view };
        let wal = files.data.wal_for(files.owner, |end| {
            // An earlier scan may have reached its last batch only with the help of the shared log.
            *files.last_batch.lock() = None;
            match if end <= synced { Ok(end) } else { scan.end(synced) } {
                Err(Error::Damaged(_)) => Ok(false),
                found => Ok(found? >= end),
            }
        })?;
        let mut view = if let Some(wal) = wal { scan.view.with_wal(&wal) } else { scan.view };
        if let Some(control) = view.control_without_cache().filter(|control| control.shared_log_run.is_some()) {
            view.lost_tail = files.data.lost_tail(files.owner, &control)?;
        }
        Ok(Self { files, view })
    }

    /// Returns the range from the log start offset to the log end offset.
    pub(super) fn offsets(&mut self) -> Result<Range<Offset>> {
        Ok(self.view.bounds.log_start..self.end(Offset::MAX)?)
    }

    /// Fails with [`Error::Damaged`] if the partition's files are lost. Its end is then only the offset at which a broker
    /// would continue.
    pub(super) fn check_not_lost(&mut self) -> Result<()> {
        if self.view.is_lost { self.run(0, 0, None, &mut |_, _| false).map(drop) } else { Ok(()) }
    }

    /// Returns the log end offset. Corruption below offset `wanted` is skipped.
    fn end(&mut self, wanted: Offset) -> Result<Offset> {
        let synced = self.view.bounds.point.offset;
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
        let Bounds { log_start, point, .. } = self.view.bounds;
        let listing = self.view.segments()?;
        let first = listing.range(..=log_start).next_back().map_or(log_start, |(base, _)| *base);
        for (&base, path) in listing.range(first..).take_while(|(base, _)| **base < point.offset) {
            let Opened::Segment(segment) = self.view.open_segment(base, path.clone())? else {
                return Ok(base.max(log_start));
            };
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
        let stop = self.run_to_end(from, wanted, hint, visit)?;
        let Stop::End { offset, .. } = stop else { return Ok(stop) };
        let Some(lost) = self.view.lost_after(offset) else { return Ok(stop) };
        // A broker that skips the loss will continue after it.
        let offset = lost.to;
        report(lost, wanted).map(|()| Stop::End { offset, tail: None })
    }

    /// Returns the offset up to which records must either be read or be reported as lost.
    pub(super) fn expected_end(&self) -> Offset {
        if self.view.lost_tail.is_some() { Offset::MAX } else { self.view.bounds.durable_end() }
    }

    /// Scans like [`run`](Self::run), up to the end of the records in the files.
    fn run_to_end(
        &mut self,
        from: Offset,
        wanted: Offset,
        hint: Option<Anchor>,
        visit: &mut Visitor<'_>,
    ) -> Result<Stop> {
        let Bounds { log_start, point, .. } = self.view.bounds;
        let mut from = from.max(log_start);
        let mut start = self.start(from, hint)?;
        // The segment that was read last, and the offset at which it ended.
        let mut finished = None;
        let mut reached = point.offset.max(log_start);
        loop {
            let (segment, (position, offset)) = match start.take() {
                Some(start) => start,
                None => match self.open_for(from, finished)? {
                    Opened::Segment(segment) => {
                        let frame = segment.start_for(self.files, point, from)?;
                        (segment, frame)
                    }
                    opened => {
                        let invalid = if let Opened::Invalid(invalid) = &opened { Some(invalid) } else { None };
                        match self.view.explain_absence(from, invalid)? {
                            Absence::Deleted => return Err(self.replaced(from)),
                            Absence::Corrupt(corruption) if corruption.to > from => {
                                from = corruption.to;
                                reached = reached.max(corruption.to);
                                report(corruption, wanted)?;
                                continue;
                            }
                            _ => return self.end_without_segment(from, reached),
                        }
                    }
                },
            };
            let mut at = FramePosition { position, offset };
            let end = self.view.walk(&segment, &mut at, &mut |found| match found {
                Found::Batch { batch, frame, .. } => {
                    let anchor =
                        Anchor { segment: segment.key, position: frame.start, offset: batch.header().base_offset };
                    Ok(batch.header().end_offset() <= from || visit(&batch, anchor))
                }
                Found::Corrupt(corruption) => report(corruption, wanted).map(|()| true),
            })?;
            match end {
                WalkEnd::Declined(bytes) => return Ok(Stop::Batch { segment, bytes }),
                WalkEnd::Tail(_) => {
                    return Ok(Stop::End { offset: at.offset.max(log_start), tail: Some((segment, at.position)) });
                }
                WalkEnd::Sealed => {
                    finished = Some(segment.key);
                    from = from.max(at.offset);
                    reached = reached.max(at.offset);
                }
            }
        }
    }

    /// Returns the error that makes a scan start again, because the broker has removed the file that had `offset`.
    fn replaced(&self, offset: Offset) -> Error {
        Error::io("open", self.files.segment_path(offset), io::ErrorKind::NotFound.into())
    }

    /// Ends a scan at offset `reached`, because no segment has the offset `from`, which is above the recovery point. The
    /// broker may not have created that file yet, or a power loss may have taken it.
    fn end_without_segment(&self, from: Offset, reached: Offset) -> Result<Stop> {
        let now = Control::read(&*self.files.data.fs, self.files.dir(), self.files.owner)?;
        // The file may have been fsynced and then removed since this scan began, so the scan has to start again.
        if now != self.view.control && now.is_some_and(|now| now.recovery_point.offset > from) {
            return Err(self.replaced(from));
        }
        Ok(Stop::End { offset: reached, tail: None })
    }

    /// Returns a frame at which a scan from offset `from` can start, if one is known without listing the directory.
    fn start(&self, from: Offset, hint: Option<Anchor>) -> Result<Option<(OpenSegment, (u64, Offset))>> {
        let point = self.view.bounds.point;
        let last = self.files.last_batch.lock().filter(|last| (point.offset..=from).contains(&last.offset));
        for Anchor { segment: key, position, offset } in hint.into_iter().chain(last) {
            if let Opened::Segment(segment) = self.open(key.base_offset)?
                && segment.key == key
                && segment.offset_at(position)? == Some(offset)
            {
                return Ok(Some((segment, (position, offset))));
            }
        }
        if from >= point.segment
            && let Opened::Segment(segment) = self.open(point.segment)?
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
        if (finished.is_some() || offset >= self.view.bounds.point.segment)
            && let Opened::Segment(segment) = self.open(offset)?
            && Some(segment.key) != finished
        {
            return Ok(Opened::Segment(segment));
        }
        let Some((base, path)) = self.view.segments()?.range(..=offset).next_back() else { return Ok(Opened::Missing) };
        match self.view.open_segment(*base, path.clone())? {
            Opened::Segment(segment) if Some(segment.key) == finished => Ok(Opened::Missing),
            Opened::Missing => Err(self.replaced(*base)),
            opened => Ok(opened),
        }
    }

    fn open(&self, base: Offset) -> Result<Opened> {
        self.view.open_segment(base, self.files.segment_path(base))
    }
}

/// Fails with [`Error::Damaged`] if `corruption` has offsets from `wanted` on.
fn report(corruption: Corruption, wanted: Offset) -> Result<()> {
    let from = corruption.from.max(wanted);
    if from < corruption.to { Err(Error::Damaged(Arc::new(Corruption { from, ..corruption }))) } else { Ok(()) }
}
