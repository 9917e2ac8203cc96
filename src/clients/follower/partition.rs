//! A consumer's reader of one partition's files, and the lookup of where it begins.

use std::sync::Arc;

use crate::clients::follower::cursor::FileCursor;
use crate::clients::follower::cursor::bookmark::Mark;
use crate::clients::follower::cursor::files::PartitionFiles;
use crate::clients::follower::isolation::FileMarkers;
use crate::clients::reader::PartitionReader;
use crate::clients::reader::runs::RunBuffer;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::log::isolation::filter::ReadCommittedFilter;

/// Where a reader begins, until that has been looked up in the partition's files.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Start(Start),
    Mark(Mark),
}

/// One consumer's read state in one partition.
pub(super) struct FileReader {
    reader: PartitionReader<FileMarkers>,
    /// While this is set, the position of `reader` means nothing.
    origin: Option<Origin>,
}

impl FileReader {
    /// Creates a reader, which is `read_committed` if it gets `markers`.
    pub(super) fn new(files: Arc<PartitionFiles>, origin: Origin, markers: Option<FileMarkers>) -> Self {
        let reader = PartitionReader::new(FileCursor::new(files, 0), markers.map(ReadCommittedFilter::new));
        Self { reader, origin: Some(origin) }
    }

    pub(super) fn files(&self) -> &Arc<PartitionFiles> {
        self.reader.cursor.files()
    }

    pub(super) fn name(&self) -> &TopicPartition {
        self.files().name()
    }

    /// Returns the offset of the next record to return, or `None` if the start could not be looked up yet.
    pub(super) fn position(&self) -> Option<Offset> {
        match self.origin {
            None => Some(self.reader.position()),
            Some(Origin::Mark(mark)) => Some(mark.offset()),
            Some(Origin::Start(Start::Offset(offset))) => Some(offset),
            Some(Origin::Start(_)) => None,
        }
    }

    /// Returns the partition's entry in a bookmark, or `None` if the start could not be looked up yet.
    pub(super) fn mark(&self) -> Result<Option<Mark>> {
        match self.origin {
            None => self.reader.cursor.bookmark(self.reader.position()).map(Some),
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
                self.reader.cursor.resume(mark)?;
                self.origin = None;
                self.reader.seek(mark.offset());
            }
        }
        Ok(())
    }

    /// Resolves `start` to an offset. For `read_committed`, `Latest` and timestamps are capped at the last stable
    /// offset.
    pub(super) fn offset_of(&self, start: Start) -> Result<Offset> {
        let offset = self.files().offset_of(start)?;
        match (&self.reader.filter, start) {
            (Some(filter), Start::Latest | Start::Timestamp(_)) => filter.source.query_stable_offset(offset),
            _ => Ok(offset),
        }
    }

    /// Returns the number of offsets between the position and the last offset that the isolation level allows.
    pub(super) fn lag(&self) -> Result<u64> {
        let position = match self.origin {
            Some(Origin::Start(Start::Offset(offset))) => offset,
            Some(Origin::Start(start)) => self.offset_of(start)?,
            Some(Origin::Mark(mark)) => mark.offset(),
            None => self.reader.position(),
        };
        Ok(self.offset_of(Start::Latest)?.saturating_sub(position))
    }

    /// Moves to `offset`, and forgets what was read before.
    pub(super) fn seek(&mut self, offset: Offset) {
        self.origin = None;
        self.reader.cursor.seek(offset);
        self.reader.seek(offset);
    }

    /// Moves back to an offset that was read before. The cursor still notices if records are taken back.
    pub(super) fn rewind(&mut self, offset: Offset) {
        self.reader.seek(offset);
    }

    /// Makes the next read look at the partition's directory and control file. That read also uses the cursor while the
    /// reader waits for a transaction, so that the cursor can report lost records.
    pub(super) fn refresh(&mut self) {
        self.reader.cursor.refresh();
        if let Some(filter) = &mut self.reader.filter {
            filter.blocked = None;
            filter.source.refresh();
        }
    }

    /// Releases the reader's maps. The next read opens its segment again.
    pub(super) fn park(&mut self) {
        self.reader.release_rest();
        self.reader.cursor.park();
        self.reader.filter.iter_mut().for_each(|filter| filter.source.park());
    }

    /// See [`PartitionReader::exceeds_budget`].
    pub(super) fn exceeds_budget(&self) -> bool {
        self.reader.exceeds_budget()
    }

    pub(super) fn read_ahead(&mut self) {
        self.reader.cursor.read_ahead();
    }

    /// Reads until the partition has no more records or `fetched` is full. `index` is the fetcher's index of the partition.
    pub(super) fn read(&mut self, fetched: &mut RunBuffer<FileMarkers>, index: usize) -> Result<()> {
        self.begin()?;
        let filled = fetched.fill(&mut self.reader, index, Offset::MAX);
        if let (Err(Error::Diverged { .. }), Some(filter)) = (&filled, &mut self.reader.filter) {
            filter.source.reset();
        }
        filled
    }
}
