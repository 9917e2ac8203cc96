//! A consumer's position in one partition, and the reading of the records at that position.

use std::sync::Arc;

use crate::batch::decode::{Progress, Wanted};
use crate::batch::locate::RecordLocation;
use crate::clients::consumer::locate::{FastPath, Limits, Located, locate_following, locate_in_batch};
use crate::clients::follower::cursor::FileCursor;
use crate::clients::follower::cursor::bookmark::Mark;
use crate::clients::follower::cursor::fetched::Fetched;
use crate::clients::follower::cursor::files::PartitionFiles;
use crate::clients::follower::isolation::ReadCommitted;
use crate::common::config::Start;
use crate::common::error::Result;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::sync::plain::Mutex;

/// Where a reader begins, until that has been looked up in the partition's files.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Start(Start),
    Mark(Mark),
}

/// One consumer's read state in one partition.
pub(super) struct PartitionReader {
    cursor: FileCursor,
    /// The filter for aborted and open transactions, or `None` for `read_uncommitted`. Reads own the reader, so only
    /// queries such as the lag take the lock.
    filter: Option<Box<Mutex<ReadCommitted>>>,
    /// While this is set, `cursor` and `position` mean nothing.
    origin: Option<Origin>,
    /// The offset of the next record to return.
    position: Offset,
    /// A batch whose remaining records did not fit in the previous poll, and where those records start.
    rest: Option<(Fetched, Progress)>,
}

impl PartitionReader {
    pub(super) fn new(files: Arc<PartitionFiles>, origin: Origin, filter: Option<ReadCommitted>) -> Self {
        let filter = filter.map(|filter| Box::new(Mutex::new(filter)));
        Self { cursor: FileCursor::new(files, 0), filter, origin: Some(origin), position: 0, rest: None }
    }

    pub(super) fn files(&self) -> &Arc<PartitionFiles> {
        self.cursor.files()
    }

    pub(super) fn name(&self) -> &TopicPartition {
        self.files().name()
    }

    /// Returns the offset of the next record to return, or `None` if the start could not be looked up yet.
    pub(super) fn position(&self) -> Option<Offset> {
        match self.origin {
            None => Some(self.position),
            Some(Origin::Mark(mark)) => Some(mark.offset()),
            Some(Origin::Start(Start::Offset(offset))) => Some(offset),
            Some(Origin::Start(_)) => None,
        }
    }

    /// Returns the partition's entry in a bookmark, or `None` if the start could not be looked up yet.
    pub(super) fn mark(&self) -> Result<Option<Mark>> {
        match self.origin {
            None => self.cursor.bookmark(self.position).map(Some),
            Some(Origin::Mark(mark)) => Ok(Some(mark)),
            Some(Origin::Start(_)) => Ok(None),
        }
    }

    /// Looks up the origin, unless that has been done. After an error the origin stays, so every read reports it.
    #[inline]
    pub(super) fn begin(&mut self) -> Result<()> {
        match self.origin {
            None => {}
            Some(Origin::Start(start)) => self.seek(self.offset_of(start)?),
            Some(Origin::Mark(mark)) => {
                self.cursor.resume(mark)?;
                (self.origin, self.position) = (None, mark.offset());
            }
        }
        Ok(())
    }

    /// Resolves `start` to an offset. For `read_committed`, `Latest` and timestamps are capped at the last stable
    /// offset.
    pub(super) fn offset_of(&self, start: Start) -> Result<Offset> {
        let offset = self.files().offset_of(start)?;
        let (Some(filter), Start::Latest | Start::Timestamp(_)) = (&self.filter, start) else { return Ok(offset) };
        let mut filter = filter.lock();
        let stable = filter.last_stable_offset(offset);
        // The budget of maps counts only what reads keep.
        filter.park();
        stable
    }

    /// Returns the number of offsets between the position and the last offset that the isolation level allows.
    pub(super) fn lag(&self) -> Result<u64> {
        let position = match self.origin {
            Some(Origin::Start(Start::Offset(offset))) => offset,
            Some(Origin::Start(start)) => self.offset_of(start)?,
            Some(Origin::Mark(mark)) => mark.offset(),
            None => self.position,
        };
        Ok(self.offset_of(Start::Latest)?.saturating_sub(position))
    }

    /// Moves to `offset`, and forgets what was read before.
    pub(super) fn seek(&mut self, offset: Offset) {
        (self.origin, self.position, self.rest) = (None, offset, None);
        self.cursor.seek(offset);
    }

    /// Moves back to an offset that was read before. The cursor still notices if records are taken back.
    pub(super) fn rewind(&mut self, offset: Offset) {
        (self.position, self.rest) = (offset, None);
        self.cursor.rewind(offset);
    }

    /// Makes the next read look at the partition's directory and control file.
    pub(super) fn refresh(&mut self) {
        self.cursor.refresh();
        if let Some(filter) = &mut self.filter {
            filter.get_mut().refresh();
        }
    }

    /// Releases the reader's maps. The next read opens its segment again.
    pub(super) fn park(&mut self) {
        if self.rest.is_some() {
            self.rewind(self.position);
        }
        self.cursor.park();
        if let Some(filter) = &mut self.filter {
            filter.get_mut().park();
        }
    }

    pub(super) fn read_ahead(&mut self) {
        self.cursor.read_ahead();
    }

    /// Appends to `records` the locations of the next records that are in one buffer, at least one and as many as fit in
    /// `room`, and advances the position past them. Returns the batch that has the buffer and the size of the batches
    /// read, or `None` if there is no record yet. After an error the position is at the first unread record.
    pub(super) fn read(&mut self, room: Limits, records: &mut Vec<RecordLocation>) -> Result<Option<(Fetched, usize)>> {
        self.begin()?;
        let before = records.len();
        loop {
            let (mut fetched, progress) = match self.rest.take() {
                Some((rest, progress)) => (rest, Some(progress)),
                None => match self.next_batch()? {
                    Some(fetched) => (fetched, None),
                    None => return Ok(None),
                },
            };
            if let Err(error) = self.locate(&mut fetched, progress, room.records, records) {
                self.rewind(self.position);
                return Err(error);
            }
            // A transaction marker has no records, and neither has a batch of which compaction left only the header.
            if records.len() > before {
                let mut bytes = fetched.len();
                if self.rest.is_none() {
                    let left = room.records - (records.len() - before);
                    let room = Limits { records: left, bytes: room.bytes.saturating_sub(bytes) };
                    bytes += self.locate_following(&fetched, room, records);
                }
                return Ok(Some((fetched, bytes)));
            }
        }
    }

    /// Returns the next batch that the isolation level allows.
    #[inline]
    fn next_batch(&mut self) -> Result<Option<Fetched>> {
        let fetched = match &mut self.filter {
            None => self.cursor.next(),
            Some(filter) => filter.get_mut().next(&mut self.cursor),
        };
        if !matches!(fetched, Ok(Some(_))) {
            // The cursor may have passed aborted records, or offsets that compaction removed.
            self.position = self.position.max(self.cursor.position());
        }
        fetched
    }

    /// Appends the locations of up to `max` records of `fetched`, from the position on, and advances the position past
    /// them. `progress` is where an earlier poll stopped in this batch.
    fn locate(
        &mut self,
        fetched: &mut Fetched,
        progress: Option<Progress>,
        max: usize,
        records: &mut Vec<RecordLocation>,
    ) -> Result<()> {
        let files = self.cursor.files();
        fetched.inflate().map_err(|error| files.unreadable(fetched, error))?;
        let batch = fetched.batch()?;
        if batch.header().is_deletion_filler() {
            return Err(files.out_of_range(self.position, fetched.end_offset()..files.offsets()?.end));
        }
        let wanted = Wanted { from: self.position, max, shift: 0 };
        let located = locate_in_batch(&batch, progress, wanted, fetched.buffer().len(), records);
        let progress = located.map_err(|error| files.unreadable(fetched, error))?;
        match records.last().filter(|_| !progress.is_done()) {
            Some(last) => (self.position, self.rest) = (last.offset + 1, Some((fetched.clone(), progress))),
            // After compaction, the batch's end offset can be well past its last record.
            None => self.position = fetched.end_offset(),
        }
        Ok(())
    }

    /// Appends the locations of the records in the batches that follow `last`, for as long as whole batches fit in `room`
    /// and need no special handling. Advances the position past them, and returns the size of the batches.
    #[inline(never)]
    fn locate_following(&mut self, last: &Fetched, room: Limits, records: &mut Vec<RecordLocation>) -> usize {
        let filter = self.filter.as_mut().map(|filter| filter.get_mut());
        if filter.as_ref().is_some_and(|filter| !filter.is_clear()) {
            return 0;
        }
        let Located { bytes, is_malformed } =
            self.cursor.following(last).map_or_else(Located::default, |mut following| {
                let next = |fast_path: FastPath| following.next_if(|header| fast_path.accepts(header));
                locate_following(next, last.buffer().len(), filter.is_some(), room, &mut self.position, records)
            });
        if is_malformed {
            self.cursor.rewind(self.position);
        }
        if let Some(filter) = filter {
            filter.passed_to(self.cursor.position());
        }
        bytes
    }
}
