//! A follower's position in one partition, read from files that another process may be changing.
//!
//! A cursor has two ways to read. A [`Place`] follows the frames of one mapped segment without system calls. Below the
//! recovery point it borrows them. Above it, recovery may still zero them, so it copies them and then verifies the copy.
//! Whenever the next frame is not simply there or simply absent, a [`Scan`] looks at the files and finds the place again
//! by offset. That covers rolls, retention, compaction, repair, corruption and a restart of the writer alike.
//!
//! The cursor remembers the last batch that it has passed, and checks that it is still in the log before it trusts anything
//! after it. That is how it notices records that were taken back.

pub(crate) mod bookmark;
pub(crate) mod fetched;
pub(crate) mod files;
mod segment;
mod scan;
mod offsets;
pub(crate) mod place;

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use crate::batch::header::BatchHeader;
use crate::batch::{BatchError, BatchView};
use crate::clients::follower::cursor::bookmark::{Fingerprint, Mark};
use crate::clients::follower::cursor::fetched::{Fetched, SegmentRange};
use crate::clients::follower::cursor::files::{Anchor, PartitionFiles};
use crate::clients::follower::cursor::place::{OpenCopy, Place, Seen, Step};
use crate::clients::follower::cursor::scan::{Scan, Stop};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::batch_cursor::BatchCursor;
use crate::log::following::Following;
use crate::log::read_ahead::ReadAhead;
use crate::platform::fs::checked::CheckedRegion;
use crate::storage::control_file::Control;
use crate::storage::mmap::Map;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::view::{OpenSegment, SegmentKey};

/// A read position in the files of a partition. It keeps at most one segment mapped, and no file open.
#[derive(Debug)]
pub(crate) struct FileCursor {
    files: Arc<PartitionFiles>,
    next: Offset,
    place: Option<Place>,
    /// The last batch that the cursor has passed, unless `place` knows a later one, and the segment that had it.
    remembered: Option<(Seen, Option<SegmentKey>)>,
    /// The segment file that will get the next batch, if that will be its first. Such a file may not exist yet, or be
    /// replaced by a larger one, so it is not mapped.
    awaited: Option<PathBuf>,
    /// The state of the control file at the last scan.
    control: Option<Control>,
    /// The offset before which a missing frame is not the end of the log, according to the last scan.
    expected_end: Offset,
    /// Whether the next read must look at the files first.
    is_stale: bool,
    /// Whether the last read failed.
    has_failed: bool,
    /// The last segment that could not be mapped.
    unmappable: Option<SegmentKey>,
    read_ahead: ReadAhead,
}

/// The result of a search for a cursor's position.
struct Found {
    stop: Stop,
    /// The batch that has the offset before the position, and its segment.
    before: Option<(Seen, SegmentKey)>,
    control: Option<Control>,
    expected_end: Offset,
}

impl FileCursor {
    /// Creates a cursor whose next read starts at `offset`.
    pub(crate) fn new(files: Arc<PartitionFiles>, offset: Offset) -> Self {
        let (place, remembered, awaited, control, has_failed, unmappable, read_ahead) = Default::default();
        Self {
            files,
            next: offset,
            place,
            remembered,
            awaited,
            control,
            expected_end: 0,
            is_stale: true,
            has_failed,
            unmappable,
            read_ahead,
        }
    }

    /// Returns another cursor at the same position, which shares the map.
    pub(crate) fn fork(&self) -> Self {
        let files = Arc::clone(&self.files);
        let place = self.place.clone();
        let awaited = self.awaited.clone();
        Self { files, place, awaited, read_ahead: ReadAhead::default(), ..*self }
    }

    pub(crate) fn files(&self) -> &Arc<PartitionFiles> {
        &self.files
    }

    /// Moves the cursor to `offset`, and forgets what it has read. The next read checks whether the offset is in range.
    pub(crate) fn seek(&mut self, offset: Offset) {
        self.next = offset;
        self.awaited = None;
        self.remembered = None;
        self.control = None;
        self.place = None;
        self.is_stale = true;
    }

    /// Makes the next read look at the control file and the directory. Only then does the cursor notice retention,
    /// compaction of its segment, and records that were taken back with none in their place.
    pub(crate) fn refresh(&mut self) {
        self.is_stale = true;
    }

    /// Releases the map and the copy. The next read opens the segment again.
    pub(crate) fn park(&mut self) {
        self.remembered = self.last_seen();
        self.place = None;
    }

    /// Lets a background thread prepare the pages that the cursor reads next, if it is replaying a backlog.
    pub(crate) fn read_ahead(&mut self) {
        if let Some(job) = self.place.as_ref().and_then(|place| place.read_ahead(&mut self.read_ahead))
            && self.files.data.fs.allows_threads()
        {
            // Without the thread, the reader faults the pages in itself.
            let _ = self.files.data.read_ahead.submit(job);
        }
    }

    /// Returns the next batch that ends after the position, or `None` if there is none yet.
    ///
    /// Batches are returned whole, so the first one may start before the position. In a compacted log, offsets may be
    /// missing before and inside a batch, and a batch may have no records.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], [`Error::Damaged`], [`Error::Diverged`], [`Error::TopicDeleted`],
    /// [`Error::UnsupportedVersion`] or [`Error::Io`]. The position stays, and the next read looks at the files again.
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<Fetched>> {
        if self.is_stale && self.is_unchanged() {
            self.is_stale = false;
        }
        if !self.is_stale {
            match self.read() {
                Step::Batch(fetched) => return Ok(Some(fetched)),
                Step::Nothing if self.next >= self.expected_end => return Ok(None),
                Step::Nothing | Step::Unclear => {}
            }
        }
        self.next_by_scan()
    }

    /// Returns the mark for resuming at `position`, an offset that this cursor has reached. It reads the files only if the
    /// record before that offset is not in the last batch that the cursor has passed, or if a power loss could still shorten that.
    ///
    /// # Errors
    /// [`Error::Diverged`], [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn bookmark(&self, position: Offset) -> Result<Mark> {
        let synced = self.place.as_ref().and_then(|place| place.map.as_ref()).map_or(0, |map| map.committed());
        let may_shrink = |last: &Seen| last.may_have_grown && last.end_offset > position && last.position >= synced;
        let before = match (position.checked_sub(1), self.last_seen()) {
            (None, _) => None,
            (Some(offset), Some((last, _))) if last.has(offset) && !may_shrink(&last) => last.fingerprint(),
            (Some(offset), _) => {
                let found = self.files.scan(|scan| {
                    let found = batch_at(scan, offset, self.anchor_before(offset), |batch| {
                        Fingerprint::up_to(batch, position)
                    })?;
                    self.verify(scan).map(|()| found)
                });
                match found {
                    Err(Error::TopicDeleted { .. } | Error::OffsetOutOfRange { .. }) => None,
                    found => found?.flatten(),
                }
            }
        };
        Ok(Mark { owner: self.files.owner, offset: position, before })
    }

    /// Moves the cursor to `mark`, and checks that the log still has the batch before it.
    ///
    /// # Errors
    /// [`Error::Diverged`] if it does not; reads then fail in the same way until a [`seek`](Self::seek).
    /// [`Error::TopicDeleted`] if the mark belongs to another topic of this name. [`Error::Io`].
    pub(crate) fn resume(&mut self, mark: Mark) -> Result<()> {
        if mark.owner != self.files.owner {
            return Err(Error::TopicDeleted { topic: self.files.name().topic.to_string() });
        }
        self.seek(mark.offset);
        let seen = |batch: Fingerprint| {
            (Seen { position: 0, end_offset: mark.offset, batch, is_original: true, may_have_grown: false }, None)
        };
        self.remembered = mark.before.map(seen);
        self.files.scan(|scan| self.verify(scan))
    }

    #[inline]
    fn read(&mut self) -> Step {
        let Some(place) = &mut self.place else {
            return if self.awaits_first_batch() { Step::Nothing } else { Step::Unclear };
        };
        let step = place.read(self.next, &self.read_ahead);
        if let Step::Batch(fetched) = &step {
            self.next = fetched.end_offset();
        }
        step
    }

    /// Returns whether the awaited segment is still missing or empty.
    fn awaits_first_batch(&self) -> bool {
        let mut word = [0; 8];
        self.awaited.as_ref().is_some_and(|path| match self.files.data.fs.open_read(path) {
            Ok(file) => file.read_at(&mut word, FIRST_FRAME).is_ok() && word == [0; 8],
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        })
    }

    /// Returns whether the cursor is at the end of a partition in which nothing has happened since the last scan. This
    /// saves an idle cursor from verifying its last batch again and again.
    #[cold]
    fn is_unchanged(&mut self) -> bool {
        let files = &*self.files;
        let fs = &*self.files.data.fs;
        let Some(place) = self.place.as_mut().filter(|place| place.is_at_end() && place.is_intact()) else {
            return false;
        };
        place.drop_copy();
        Control::read(fs, files.dir(), files.owner).is_ok_and(|control| control.is_some() && control == self.control)
            && fs.open_read(&files.segment_path(place.key.base_offset)).is_ok_and(|file| file.id() == place.key.file)
    }

    #[cold]
    fn next_by_scan(&mut self) -> Result<Option<Fetched>> {
        // The map can differ from what the scan has read only if the files changed in between.
        for _ in 0..3 {
            let has_batch = self.relocate().inspect_err(|_| {
                self.park();
                self.awaited = None;
                self.is_stale = true;
                self.has_failed = true;
            })?;
            self.is_stale = false;
            self.has_failed = false;
            if !has_batch {
                return Ok(None);
            }
            if let Step::Batch(fetched) = self.read() {
                return Ok(Some(fetched));
            }
            // A new map would have the same page that cannot be loaded.
            if !self.place.as_ref().is_some_and(|place| place.loaded.has_failed) {
                self.park();
            }
        }
        Ok(None)
    }

    /// Finds the cursor's place by its offset, and returns whether a batch is there.
    fn relocate(&mut self) -> Result<bool> {
        let search = || self.files.scan(|scan| self.search(scan));
        let Found { stop, before, control, expected_end } = match search() {
            // The files may have been replaced by those of a broker that lost power.
            Err(Error::Diverged { .. }) if !self.has_failed => {
                self.files.data.forget_wal();
                search()?
            }
            found => found?,
        };
        self.expected_end = expected_end;
        let remembered = before.map(|(seen, key)| (seen, Some(key)));
        match stop {
            Stop::Batch { segment, bytes } => {
                self.enter(&segment, bytes, before, control)?;
                // Compaction can leave a gap at the end of the segment before this one.
                self.next = self.next.max(segment.key.base_offset);
                self.remembered = remembered;
                self.control = control;
                self.awaited = None;
                return Ok(true);
            }
            Stop::End { tail: Some((segment, position)), offset } if position > FIRST_FRAME => {
                self.enter(&segment, position..position, before, control)?;
                self.next = offset;
                self.awaited = None;
            }
            Stop::End { offset, .. } => {
                self.next = offset;
                self.place = None;
                self.awaited = Some(self.files.segment_path(offset));
            }
        }
        self.remembered = remembered;
        self.control = control;
        Ok(false)
    }

    /// Scans for the first batch that ends after the cursor's position, and checks the batch before it.
    fn search(&self, scan: &mut Scan<'_>) -> Result<Found> {
        let next = self.next;
        let from = self.next.saturating_sub(1);
        if next < scan.view.bounds.log_start {
            return Err(self.files.out_of_range(next, scan.offsets()?));
        }
        let last = self.last_seen().map(|(last, _)| last);
        let expected = last.filter(|last| last.has(from) && last.is_original);
        if expected.is_none() {
            self.verify(scan)?;
        }
        let mut before = None;
        let mut is_same = true;
        let stop = scan.run(from, next, self.anchor_before(from), &mut |batch, anchor| {
            let seen = Seen::new(batch.header(), anchor.position);
            if seen.has(from) {
                before = Some((seen, anchor.segment));
                is_same = expected.is_none_or(|expected| expected.matches(batch));
            }
            is_same && seen.end_offset <= next
        })?;
        match stop {
            _ if !is_same => Err(self.diverged()),
            Stop::End { offset, .. } if offset < next => Err(self.beyond_end(scan, offset)),
            stop => Ok(Found { stop, before, control: scan.view.control, expected_end: scan.expected_end() }),
        }
    }

    /// Checks that the last batch that the cursor has passed is still in the log, unless retention or compaction has
    /// removed it or it is corrupt.
    fn verify(&self, scan: &mut Scan<'_>) -> Result<()> {
        let Some((last, _)) = self.last_seen().filter(|(last, _)| last.is_original) else { return Ok(()) };
        let offset = last.end_offset - 1;
        match batch_at(scan, offset, self.anchor_before(offset), |batch| last.matches(batch))? {
            Some(true) => Ok(()),
            Some(false) => Err(self.diverged()),
            None => match scan.offsets()?.end {
                end if end <= offset => Err(self.beyond_end(scan, end)),
                _ => Ok(()),
            },
        }
    }

    /// Moves the cursor's place to the start of `frame` in `segment`. The range is empty at the end of the log.
    fn enter(
        &mut self,
        segment: &OpenSegment,
        frame: Range<u64>,
        before: Option<(Seen, SegmentKey)>,
        control: Option<Control>,
    ) -> Result<()> {
        // The control file is read again, because the one that the scan read may have described an earlier file of this name.
        let again = Control::read(&*self.files.data.fs, self.files.dir(), self.files.owner)?;
        let synced = |control: Option<Control>| segment.synced(control.map(|it| it.recovery_point).unwrap_or_default());
        let synced = synced(control).min(synced(again));
        self.remembered = self.last_seen();
        let kept = self
            .place
            .take()
            .filter(|place| place.key == segment.key && place.map.as_ref().is_none_or(|map| map.committed() <= synced));
        // At the end of the log, a page that could not be loaded lies behind, so the segment is mapped again.
        let kept = kept.filter(|place| !(place.loaded.has_failed && frame.is_empty()));
        let mut place = kept.unwrap_or_else(|| Place::new(segment, self.map(segment)));
        let is_first_end = place.known_end == 0 && frame.is_empty();
        place.drop_copy();
        place.position = frame.start;
        place.last = before.filter(|(_, key)| *key == segment.key).map(|(seen, _)| seen);
        place.open = place.last.filter(|_| !place.has_closed_last()).map(OpenCopy::unknown);
        place.known_end = if frame.is_empty() { frame.start } else { 0 };
        match &place.map {
            Some(map) => {
                map.commit_synced(synced);
                if is_first_end {
                    map.stop_readahead();
                }
            }
            None if frame.is_empty() => {}
            None => place.copy_from_file(segment, frame)?,
        }
        self.place = Some(place);
        Ok(())
    }

    /// Maps a segment. Returns `None` if that fails or would give a private copy, as on a tmpfs that is nearly full. On
    /// Windows nothing is mapped, because a map would keep the broker from deleting the file. A truncated file is
    /// not mapped either, because only a scan can tell what its end means.
    fn map(&mut self, segment: &OpenSegment) -> Option<Arc<Map>> {
        if cfg!(windows) || segment.header.bytes < segment.size || self.unmappable == Some(segment.key) {
            return None;
        }
        let region =
            usize::try_from(segment.header.bytes).ok().and_then(|len| CheckedRegion::map(&*segment.file, len).ok());
        let region = region.filter(|region| region.mapped().is_some() || !self.files.data.fs.is_native());
        self.unmappable = region.is_none().then_some(segment.key);
        region.map(|region| Arc::new(Map::followed(region)))
    }

    fn last_seen(&self) -> Option<(Seen, Option<SegmentKey>)> {
        self.place.as_ref().and_then(|place| Some((place.last?, Some(place.key)))).or(self.remembered)
    }

    /// Returns a batch that the cursor has passed and from which a scan can reach `offset`.
    fn anchor_before(&self, offset: Offset) -> Option<Anchor> {
        let remembered = || self.remembered.and_then(|(seen, key)| Some(seen.anchor(key?)));
        let anchor = self.place.as_ref().and_then(|place| place.anchor_before(offset)).or_else(remembered);
        anchor.filter(|anchor| anchor.offset <= offset)
    }

    fn diverged(&self) -> Error {
        Error::Diverged { partition: self.files.name().clone(), offset: self.next }
    }

    /// Returns the error for a log that ends at `end`, before the cursor's position or the last batch that it has passed.
    fn beyond_end(&self, scan: &Scan<'_>, end: Offset) -> Error {
        // A cluster node stores only committed records, and gets back those that it has lost.
        match self.last_seen() {
            Some(_) if !self.files.data.is_node() => self.diverged(),
            _ => self.files.out_of_range(self.next, scan.view.bounds.log_start..end),
        }
    }
}

/// A follower may see every batch in the files, so `visible` is ignored.
impl BatchCursor for FileCursor {
    type Body = SegmentRange;

    fn position(&self) -> Offset {
        self.next
    }

    /// Moves the cursor back to an offset that it has read. Unlike after a [`seek`](Self::seek), it still notices if the
    /// batches that it has read are taken back. Within the mapped segment this needs no scan.
    fn rewind(&mut self, offset: Offset) {
        if offset == self.next {
            return;
        }
        let place = self.place.as_mut().filter(|place| offset < self.next && place.is_intact());
        match place.and_then(|place| Some((place.anchor_before(offset)?, place))) {
            Some((anchor, place)) => place.position = anchor.position,
            None => self.park(),
        }
        self.next = offset;
        self.awaited = None;
    }

    #[inline]
    fn next_batch(&mut self, _visible: Offset) -> Result<Option<Fetched>> {
        self.next()
    }

    #[inline]
    fn following<'a>(&self, last: &'a Fetched, _visible: Offset) -> Option<Following<'a>> {
        self.place.as_ref()?.following(last, self.next, &self.read_ahead)
    }

    #[inline]
    fn pass(&mut self, following: &Following<'_>) {
        self.next = following.offsets.start;
        self.place.iter_mut().for_each(|place| place.pass(following));
    }

    fn unreadable(&self, fetched: &Fetched, error: BatchError) -> Error {
        self.files.unreadable(fetched, error)
    }

    #[inline]
    fn check_not_deleted(&self, header: &BatchHeader, position: Offset) -> Result<()> {
        if !header.is_deletion_filler() {
            return Ok(());
        }
        Err(self.files.out_of_range(position, header.end_offset()..self.files.offsets()?.end))
    }
}

/// Calls `read` with the batch that has `offset`. Returns `None` if no intact batch in the log has it.
fn batch_at<R>(
    scan: &mut Scan<'_>,
    offset: Offset,
    hint: Option<Anchor>,
    read: impl Fn(&BatchView<'_>) -> R,
) -> Result<Option<R>> {
    let mut found = None;
    scan.run(offset, Offset::MAX, hint, &mut |batch, _| {
        found = (batch.header().base_offset <= offset).then(|| read(batch));
        false
    })?;
    Ok(found)
}
