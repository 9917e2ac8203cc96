//! One segment file: a header page, then frames to the end, at a fixed size from the first day.
//!
//! Two faces of one file: [`Segment`] is shared and read through the map; [`SegmentWriter`] is the appender's alone.
//! Small batches are stored through the map, large ones written with `write_at`, both into the one page cache; where
//! the platform has no such thing, or a store could meet a full disk, everything is written and nothing stored.

pub(crate) mod header;
pub(crate) mod preallocated;
pub(crate) mod writer;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::batch::BatchView;
use crate::common::types::{Offset, Timestamp};
use crate::platform::fs::{File, Fs};
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;
use crate::storage::frame::{self, Frame, HEAD_LEN, Place};
use crate::storage::index::{self, Entry, Index};
use crate::storage::mmap::Map;
use crate::storage::segment::header::{Compacted, Header, NoHeader};
use crate::storage::segment::preallocated::{parent, warm};

/// What a map is made of, in bytes; larger on some machines, where a hint then covers less.
const PAGE: u64 = 4096;
/// Where the first frame lies (F-7).
pub(crate) const FIRST_FRAME: u64 = 4096;

/// A segment as everybody sees it.
#[derive(Debug)]
pub(crate) struct Segment {
    header: Header,
    path: PathBuf,
    map: Arc<Map>,
    /// Open from creation until sealed and synced, since the system reports a write error once per open file.
    /// Guards only itself.
    file: Mutex<Option<Arc<dyn File>>>,
    /// Up to here the page cache is not to be believed. Guards only itself, and the writing again.
    doubtful: Mutex<u64>,
    /// Up to here pages were let go. Guards only itself.
    released: Mutex<u64>,
    /// Up to here pages are to be made ready before the appender comes to them.
    wanted: AtomicU64,
    /// Somebody waits for the disk between appends.
    is_synced_often: AtomicBool,
    /// Up to here they were.
    populated: AtomicU64,
    /// The next offset behind what is committed.
    end_offset: AtomicU64,
    /// The end of the last append, in one word so that both parts belong together: the low 32 bits of its end offset,
    /// then its position. 0 before the first append of this session.
    last_append: AtomicU64,
    /// Guards only itself; `None` until somebody needs it, for a segment that was not written by this process.
    index: RwLock<Option<Index>>,
}

/// Frames of a segment that cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Hole {
    /// Where the first bad frame lies.
    pub(crate) position: u64,
    /// Where the next good frame lies, or the end of the segment.
    pub(crate) resume: u64,
    /// The first offset of the next good frame; `None`: no good frame follows.
    pub(crate) resume_offset: Option<Offset>,
    /// What was wrong.
    pub(crate) reason: &'static str,
}

/// What lies at a position of a segment.
#[derive(Debug)]
pub(crate) enum Found<'a> {
    /// A whole batch, and the position behind it.
    Batch { batch: BatchView<'a>, end: u64 },
    /// Nothing more in this segment.
    End,
    /// Something that cannot be read.
    Hole(Hole),
}

impl Segment {
    fn new(
        header: Header,
        path: PathBuf,
        map: Arc<Map>,
        file: Option<Arc<dyn File>>,
        end_offset: Offset,
        index: Option<Index>,
    ) -> Self {
        Self {
            header,
            path,
            map,
            file: Mutex::new(file),
            doubtful: Mutex::new(0),
            released: Mutex::new(0),
            wanted: AtomicU64::new(0),
            is_synced_often: AtomicBool::new(false),
            populated: AtomicU64::new(0),
            end_offset: AtomicU64::new(end_offset),
            last_append: AtomicU64::new(0),
            index: RwLock::new(index),
        }
    }

    /// A segment that compaction has written and synced: `file`, soon to be called what a segment is called.
    pub(crate) fn rewritten(header: Header, dir: &Path, file: &dyn File, index: Index) -> io::Result<Self> {
        let end_offset = header.compacted.map_or(header.base_offset, |compacted| compacted.end_offset);
        let map = Arc::new(Map::new(file.map(header.bytes as usize)?, header.bytes));
        Ok(Self::new(header, FileName::Segment(header.base_offset).path(dir), map, None, end_offset, Some(index)))
    }

    /// Opens a segment that nobody writes to. What it holds is checked as it is read. One that may not be on the
    /// disk yet keeps its file, to be synced.
    ///
    /// # Errors
    /// [`NoHeader`] within `Ok` where the file is not a segment of this partition.
    pub(crate) fn open_sealed(
        fs: &dyn Fs,
        dir: &Path,
        range: Range<Offset>,
        owner: Owner,
        is_durable: bool,
    ) -> io::Result<Result<Self, NoHeader>> {
        let Range { start: base_offset, end: end_offset } = range;
        let path = FileName::Segment(base_offset).path(dir);
        let file = if is_durable { fs.open_read(&path)? } else { fs.open(&path)? };
        let header = match Header::read(&*file, base_offset, owner)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let len = file.len()?.min(header.bytes);
        let map = Arc::new(Map::new(file.map(len as usize)?, len));
        let index = read_index(fs, dir, &header);
        Ok(Ok(Self::new(header, path, map, (!is_durable).then_some(file), end_offset, index)))
    }

    /// The first offset.
    pub(crate) fn base_offset(&self) -> Offset {
        self.header.base_offset
    }

    /// The file's size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.header.bytes
    }

    /// What compaction says of it, if it has been there: only then may offsets be missing between two batches.
    pub(crate) fn compacted(&self) -> Option<&Compacted> {
        self.header.compacted.as_ref()
    }

    /// The file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The next offset behind what is committed.
    pub(crate) fn end_offset(&self) -> Offset {
        // Acquire: pairs with the Release in `SegmentWriter::append`; the batch below was committed before it.
        self.end_offset.load(Ordering::Acquire)
    }

    /// The end of what may be read, in bytes.
    pub(crate) fn committed(&self) -> u64 {
        self.map.committed()
    }

    /// Borrows bytes below the committed end.
    pub(crate) fn bytes(&self, range: Range<u64>) -> &[u8] {
        self.map.slice(range)
    }

    /// Reads what lies at `position`, checked: nothing comes out of here that was not written.
    pub(crate) fn at(&self, position: u64) -> Found<'_> {
        let committed = self.map.committed();
        match self.frame_at(position, committed) {
            Ok(found) => found,
            Err(reason) => Found::Hole(self.hole(position, committed, reason)),
        }
    }

    fn frame_at(&self, position: u64, committed: u64) -> Result<Found<'_>, &'static str> {
        if position + HEAD_LEN > committed {
            let ends_early = self.is_cut() && position + HEAD_LEN <= self.header.bytes;
            return if ends_early { Err("the file is shorter than it was") } else { Ok(Found::End) };
        }
        let place = Place { generation: self.header.generation, position };
        Ok(match frame::decode(place, self.map.slice(position..committed))? {
            Frame::Pad => Found::End,
            Frame::Batch { batch, end } => Found::Batch { batch, end },
        })
    }

    /// Whether the file was found shorter than its header says: only then does the map not reach its end.
    fn is_cut(&self) -> bool {
        self.map.len() < self.header.bytes
    }

    /// Looks for the next good frame behind a bad one.
    fn hole(&self, position: u64, committed: u64, reason: &'static str) -> Hole {
        let mut resume = position + frame::ALIGN;
        while resume + HEAD_LEN <= committed {
            match self.frame_at(resume, committed) {
                Ok(Found::Batch { batch, .. }) => {
                    let resume_offset = Some(batch.header().base_offset);
                    return Hole { position, resume, resume_offset, reason };
                }
                Ok(Found::End) => break,
                _ => resume += frame::ALIGN,
            }
        }
        Hole { position, resume: committed.max(position), resume_offset: None, reason }
    }

    /// Where to begin looking for `offset`.
    pub(crate) fn position_before(&self, offset: Offset) -> u64 {
        self.confirmed(self.with_index(|index| index.before_offset(offset)))
    }

    /// Where to begin looking for the first record of `time` or later.
    pub(crate) fn position_before_time(&self, time: Timestamp) -> u64 {
        self.confirmed(self.with_index(|index| index.before_time(time)))
    }

    /// The latest timestamp of the segment's records.
    pub(crate) fn latest(&self) -> Timestamp {
        self.with_index(Index::latest)
    }

    /// The place of the batch that begins at `offset`, or of the end if that is where `offset` is. `None` if no
    /// batch begins there.
    pub(crate) fn position_of(&self, offset: Offset) -> Option<u64> {
        // Every sync asks for the end, which is answered without a scan.
        // Acquire: pairs with the Release in `SegmentWriter::append`, which has stored the end offset before.
        let last = self.last_append.load(Ordering::Acquire);
        if last != 0 && last >> 32 == offset & 0xFFFF_FFFF && self.end_offset() == offset {
            return Some(last & 0xFFFF_FFFF);
        }
        let mut position = self.position_before(offset);
        loop {
            match self.at(position) {
                Found::Batch { batch, end } if batch.header().base_offset < offset => position = end,
                Found::Batch { batch, .. } => return (batch.header().base_offset == offset).then_some(position),
                Found::End => return (self.end_offset() == offset).then_some(position),
                // Damage that was passed over.
                Found::Hole(hole) if hole.resume_offset.is_some_and(|found| found <= offset) => position = hole.resume,
                // To the end: `offset` is behind it only if nothing was appended while we looked.
                Found::Hole(hole) => {
                    let is_end = hole.resume_offset.is_none() && self.end_offset() == offset;
                    return (is_end && self.committed() == hole.resume).then_some(hole.resume);
                }
            }
        }
    }

    fn with_index<R>(&self, ask: impl Fn(&Index) -> R) -> R {
        if let Some(index) = &*self.index.read() {
            return ask(index);
        }
        let mut built = Index::default();
        self.extend(&mut built);
        let mut index = self.index.write();
        // Under the lock, what was appended meanwhile; from here on the appender notes its frames itself.
        let index = index.get_or_insert_with(|| {
            self.extend(&mut built);
            built
        });
        ask(index)
    }

    /// An index is a hint: what it points at must be the frame that it says, or the scan begins at the start.
    fn confirmed(&self, entry: Option<Entry>) -> u64 {
        let entry = entry.filter(|entry| seeded_bug!("index_trusted") || self.is_frame_of(*entry));
        entry.map_or(FIRST_FRAME, |entry| entry.position)
    }

    fn is_frame_of(&self, entry: Entry) -> bool {
        let aligned = entry.position >= FIRST_FRAME && entry.position.is_multiple_of(frame::ALIGN);
        aligned
            && matches!(self.frame_at(entry.position, self.committed()),
                Ok(Found::Batch { batch, .. }) if batch.header().base_offset == entry.offset)
    }

    /// Notes the frames behind those that the index has.
    fn extend(&self, index: &mut Index) {
        let mut position = index.end().max(FIRST_FRAME);
        loop {
            match self.at(position) {
                Found::Batch { batch, end } => {
                    index.note(index_frame(position, end, Span::of(&batch)));
                    position = end;
                }
                Found::Hole(hole) if hole.resume_offset.is_some() => position = hole.resume,
                Found::Hole(_) | Found::End => return,
            }
        }
    }

    /// Makes everything stored and written so far durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let Some(file) = self.file.lock().clone() else { return Ok(()) };
        self.release_behind();
        let mut doubtful = self.doubtful.lock();
        file.write_again(0..*doubtful)?;
        *doubtful = 0;
        drop(doubtful);
        file.sync_data()
    }

    /// Returns whether the file is open for writing and its allocated blocks cannot run out of space.
    pub(crate) fn reserves_blocks(&self) -> bool {
        self.file.lock().clone().is_some_and(|file| file.mapped_write_unit().is_some())
    }

    /// Has the next sync write what is committed by now once more: a process that died may have had a failed sync,
    /// after which the kernel takes for written what is not.
    pub(crate) fn doubt(&self) {
        *self.doubtful.lock() = self.map.committed();
    }

    /// Lets go of the pages behind the tail, where there are many: see [`warm`] for what mapped ones cost a sync.
    fn release_behind(&self) {
        const WORTH_IT: u64 = 256 << 10;
        let mut released = self.released.lock();
        let end = self.map.committed() / PAGE * PAGE;
        if end >= *released + WORTH_IT {
            self.map.release(*released..end);
            *released = end;
        }
    }

    /// Makes ready what the appender will come to next. In a stream, the pages: a fault costs as much as ten small
    /// appends. Between syncs, the blocks: one that was never written costs each sync a commit of the file system's
    /// journal, half as much again as the sync itself. A failure is left to the appender.
    pub(crate) fn make_ready(&self) {
        // Relaxed: hints; one thread does this.
        let wanted = self.wanted.load(Ordering::Relaxed) / PAGE * PAGE;
        let start = self.populated.load(Ordering::Relaxed).max(self.committed()).next_multiple_of(PAGE);
        if start < wanted {
            // Relaxed: a hint.
            let file = self.file.lock().clone();
            match file.filter(|_| self.is_synced_often.load(Ordering::Relaxed)) {
                Some(file) => drop(warm(&*file, &self.map, start..wanted)),
                None => self.map.populate(start..wanted),
            }
            // Relaxed: as above.
            self.populated.store(wanted, Ordering::Relaxed);
        }
    }

    /// Puts a sealed and synced segment to rest: its index is written, its file closed, its pages let go.
    /// Nothing here can fail in a way that matters: an index is rebuilt where it is missing.
    pub(crate) fn retire(&self, fs: &dyn Fs) {
        if self.file.lock().take().is_none() {
            return;
        }
        self.map.release(0..self.map.len());
        self.write_index(fs);
    }

    /// Writes what it knows of its frames beside it. A failure is no harm.
    pub(crate) fn write_index(&self, fs: &dyn Fs) {
        if let Some(index) = &*self.index.read() {
            let path = FileName::Index(self.header.base_offset).path(parent(&self.path));
            let _ = fs.remove(&path);
            let _ = fs.create(&path).and_then(|file| file.write_at(&index.encode(self.header.generation), 0));
        }
    }

    /// Lets go of the pages that a walk has brought in; the page cache keeps what they hold.
    pub(crate) fn release_pages(&self) {
        self.map.release(0..self.map.len());
    }
}

fn read_index(fs: &dyn Fs, dir: &Path, header: &Header) -> Option<Index> {
    let file = fs.open_read(&FileName::Index(header.base_offset).path(dir)).ok()?;
    let len = file.len().ok()?;
    // More than one entry per interval was never written.
    if len > 1024 + header.bytes / 64 {
        return None;
    }
    let mut bytes = vec![0; len as usize];
    let read = file.read_at(&mut bytes, 0).ok()?;
    Index::decode(header.generation, &bytes[..read])
}

/// The offsets and times of a batch, as its appender knows them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    /// The first record's offset.
    pub(crate) base_offset: Offset,
    /// The offset behind the last record.
    pub(crate) end_offset: Offset,
    /// The latest timestamp.
    pub(crate) max_timestamp: Timestamp,
}

impl Span {
    /// What a batch's own header says.
    pub(crate) fn of(batch: &BatchView<'_>) -> Self {
        let header = batch.header();
        Self { base_offset: header.base_offset, end_offset: header.end_offset(), max_timestamp: header.max_timestamp }
    }
}

pub(crate) fn index_frame(position: u64, end: u64, span: Span) -> index::Frame {
    index::Frame { position, end, base_offset: span.base_offset, max_timestamp: span.max_timestamp }
}
