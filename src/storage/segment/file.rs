//! The state of a segment file that does not depend on a descriptor or a memory map. A segment that is being written,
//! or is not fsynced yet, gives both up when the [`FileCache`] needs them, and acquires them again on demand.
//!
//! **Maps.** A young segment is mapped in steps, so that its address space and its resident pages stay in proportion to
//! its data. Each map is a [`Segment`], and the writer publishes its appends to the current one. When the file outgrows
//! a map, that map keeps the batches that it has and gets no more. Its readers then ask for the next one, as they do at
//! the end of a segment.
//!
//! **Write errors.** Linux reports a failed write-back to the open files that existed when it happened, and may forget
//! it if there were none. An fsync therefore needs a descriptor or a map that is older than all unsynced writes. If
//! there is neither, the older writes are repeated and their frames are verified, as after a process crash. Pages that
//! the kernel failed to write are then either written again, or found to be lost.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};

use crate::common::types::{Offset, Timestamp};
use crate::platform::fs::cache::{CachedFile, Descriptor, FileCache};
use crate::platform::fs::lease::Permit;
use crate::platform::fs::pool::{Evict, Usage};
use crate::platform::fs::{File, Fs, check_not_deleted, is_zeros};
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Clock;
use crate::storage::file_name::FileName;
use crate::storage::frame::{self, Frame, FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::guarded_store::{check_signal_mask, has_handler};
use crate::storage::index::Index;
use crate::storage::mmap::Map;
use crate::storage::open_frame;
use crate::storage::segment::appended::Appended;
use crate::storage::segment::header::Header;
use crate::storage::segment::preallocated::parent;
use crate::storage::segment::recent::RecentFrames;
use crate::storage::segment::{FIRST_FRAME, PAGE, Segment};

/// The lengths of the maps of a young segment, in bytes. A segment that needs more is mapped whole, unless the
/// address space is limited: then its maps double.
const MAP_STEPS: [u64; 3] = [8 << 10, 128 << 10, 2 << 20];

/// A segment file, whether or not it is open or mapped at the moment.
///
/// Lock order: `synced`, `mapping`, the descriptor's lock, `appended`.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(super) header: Header,
    pub(super) path: Arc<Path>,
    /// The number of bytes that can be mapped. It is less than the size in the header if the file has been truncated.
    pub(super) len: u64,
    /// The means to write and fsync the file, or `None` if it was durable when it was opened.
    writable: Option<Writable>,
    /// The offset after the last appended record.
    pub(super) end_offset: AtomicU64,
    /// The end of the last closed frame, packed into one word so that it is read atomically. The upper half holds the low 32
    /// bits of the end offset, and the lower half the byte position. It is 0 if that position is unknown.
    pub(super) last_append: AtomicU64,
    is_sealed: AtomicBool,
    pub(super) has_grown: AtomicBool,
    /// The state that each append changes. The lock is never held during a system call.
    pub(super) appended: RwLock<Appended>,
    /// The lock is held while the file is mapped.
    mapping: Mutex<Mapping>,
    pub(super) usage: Usage,
    /// The lock is held during an fsync, and never by a reader or the appender.
    synced: Mutex<Synced>,
    /// The moving average of the bytes that one fsync covers, or 0 before the first.
    bytes_per_sync: AtomicU64,
    /// The byte position up to which [`make_ready`](Self::make_ready) should prefault pages.
    pub(super) wanted: AtomicU64,
    /// No other lock is taken while this one is held.
    pub(super) recent: Mutex<RecentFrames>,
}

#[derive(Debug)]
struct Writable {
    cache: FileCache,
    file: CachedFile,
    /// Whether the file has a [`mapped_write_unit`](File::mapped_write_unit).
    reserves_blocks: bool,
    /// A forked child must not consume its parent's write errors. Neither it nor a fenced broker may write through the map.
    permit: Permit,
}

#[derive(Debug, Default)]
struct Mapping {
    current: Weak<Segment>,
    /// A reference that keeps the current map while no reader uses it. It forms a cycle, which the cache or
    /// [`SegmentFile::close`] breaks.
    kept: Option<Arc<Segment>>,
    /// The kernel's map behind `current`, and the [stamp](Descriptor::since) of the descriptor that it was made from.
    /// The map keeps that open file, so it can stand in for the descriptor in an fsync.
    stand_in: Option<(Weak<memmap2::MmapRaw>, u64)>,
    /// The number of bytes that a new map must cover.
    needed: u64,
    is_closed: bool,
}

#[derive(Debug, Default)]
struct Synced {
    /// The byte position up to which the file is known to be fsynced.
    end: u64,
    /// The byte position up to which the segment must be written again before the next fsync. After a failed fsync, the
    /// kernel may consider those pages clean although they are not on disk.
    rewrite_end: u64,
}

impl SegmentFile {
    /// Creates the state of a sealed and durable file of `len` bytes.
    pub(super) fn sealed(header: Header, dir: &Path, len: u64, end_offset: Offset, index: Option<Index>) -> Self {
        Self {
            header,
            path: FileName::Segment(header.base_offset).path(dir).into(),
            len,
            writable: None,
            end_offset: AtomicU64::new(end_offset),
            last_append: AtomicU64::new(0),
            is_sealed: AtomicBool::new(true),
            has_grown: AtomicBool::new(false),
            appended: RwLock::new(Appended { index, map: None, open: None }),
            mapping: Mutex::default(),
            usage: Usage::default(),
            synced: Mutex::default(),
            bytes_per_sync: AtomicU64::new(0),
            wanted: AtomicU64::new(0),
            recent: Mutex::default(),
        }
    }

    /// Adds `file`, which is open for writing, so that the segment can be fsynced.
    pub(super) fn writable(self, cache: FileCache, file: Arc<dyn File>) -> Self {
        let reserves_blocks = file.mapped_write_unit().is_some();
        let file = cache.adopt(Arc::clone(&self.path), file);
        Self { writable: Some(Writable { cache, file, reserves_blocks, permit: Permit::of(&self.path) }), ..self }
    }

    /// Makes this the active segment, whose frames end at byte `position`. Its first `synced` bytes need no fsync.
    pub(super) fn active(self, position: u64, synced: u64) -> Self {
        self.set_end(self.end_offset(), position);
        Self {
            is_sealed: AtomicBool::new(false),
            mapping: Mutex::new(Mapping { needed: position, ..Mapping::default() }),
            synced: Mutex::new(Synced { end: synced, rewrite_end: 0 }),
            ..self
        }
    }

    /// Returns the segment's header.
    pub(crate) fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the segment's base offset.
    pub(crate) fn base_offset(&self) -> Offset {
        self.header.base_offset
    }

    /// Returns the path of the file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the offset after the last appended record.
    #[inline]
    pub(crate) fn end_offset(&self) -> Offset {
        // Acquire: pairs with the Release in `set_end`, so all batches below the offset are readable.
        self.end_offset.load(Ordering::Acquire)
    }

    /// Publishes the offset after the last record.
    #[inline(always)]
    pub(super) fn set_end_offset(&self, offset: Offset) {
        // Release: pairs with the Acquire in `end_offset`.
        self.end_offset.store(offset, Ordering::Release);
    }

    /// Publishes the end of the last frame, which is closed.
    #[inline]
    pub(super) fn set_end(&self, offset: Offset, position: u64) {
        self.set_end_offset(offset);
        // Release: pairs with the Acquire loads in `end_position` and `written`.
        self.last_append.store(offset << 32 | position, Ordering::Release);
    }

    /// Returns the byte position after the last closed frame if that ends at `offset` and the position is known.
    pub(crate) fn end_position(&self, offset: Offset) -> Option<u64> {
        // Acquire: pairs with the Release in `set_end`, which stores the end offset first.
        let last = self.last_append.load(Ordering::Acquire);
        let is_near = self.end_offset().wrapping_sub(offset) < open_frame::FRAME_LEN_MAX;
        (last != 0 && last >> 32 == offset & 0xFFFF_FFFF && is_near).then_some(last & 0xFFFF_FFFF)
    }

    /// Returns whether this process has opened a frame in the segment.
    pub(crate) fn has_grown(&self) -> bool {
        // Relaxed: it is set before the offset of the frame's first record is published.
        self.has_grown.load(Ordering::Relaxed)
    }

    /// Closes the frame that is growing, if there is one, so that all records so far can be read and fsynced (OPEN-1). Returns the
    /// offset after them, or `None` if no frame has ever grown. The last record may not be published in the log yet.
    pub(crate) fn close_frame(&self) -> Option<Offset> {
        let writable = self.writable.as_ref().filter(|_| self.has_grown())?;
        let end = self.end_offset();
        if self.end_position(end).is_some() {
            return Some(end);
        }
        check_signal_mask(Some(Clock::system().now().0));
        let may_store = writable.permit.check().is_ok() && (writable.reserves_blocks || has_handler());
        let mut appended = self.appended.write();
        self.end_open_frame(&mut appended, may_store);
        Some(self.end_offset())
    }

    /// Stops the growth of the open frame, and makes it readable. Unless the caller `may_store`, it stays open (OPEN-2).
    #[inline(always)]
    pub(super) fn end_open_frame(&self, appended: &mut Appended, may_store: bool) {
        if appended.open.is_some()
            && let Some((offset, position)) = appended.end_open_frame(may_store)
        {
            self.set_end(offset, position);
        }
    }

    /// Returns what [`Segment::position_of`] returns. The end of the segment, which every fsync looks up, needs no map.
    pub(crate) fn position_of(self: &Arc<Self>, offset: Offset) -> io::Result<Option<u64>> {
        self.end_position(offset).map_or_else(|| self.map()?.position_of(offset), |end| Ok(Some(end)))
    }

    /// Returns the maximum timestamp of the segment's records. It needs a map only if the index has to be built.
    pub(crate) fn latest(self: &Arc<Self>) -> io::Result<Timestamp> {
        self.close_frame();
        let known = self.appended.read().index.as_ref().map(Index::latest);
        known.map_or_else(|| self.map()?.with_index(Index::latest), Ok)
    }

    /// Returns the byte position after the closed frames, including the head of a pad frame.
    pub(crate) fn written(&self) -> u64 {
        let pad = if self.is_sealed() { HEAD_LEN } else { 0 };
        // Acquire: pairs with the Release in `set_end`.
        match self.last_append.load(Ordering::Acquire) {
            0 => self.len,
            last => self.len.min((last & 0xFFFF_FFFF) + pad),
        }
    }

    fn is_sealed(&self) -> bool {
        // Acquire: pairs with the Release in `mark_sealed`.
        self.is_sealed.load(Ordering::Acquire)
    }

    /// Makes the pad frame that the writer has written readable.
    pub(super) fn mark_sealed(&self) {
        self.grow_to(self.len);
        let mut appended = self.appended.write();
        appended.map.iter_mut().for_each(|(_, writer)| writer.commit(self.len));
        // Release: pairs with the Acquire in `is_sealed`.
        self.is_sealed.store(true, Ordering::Release);
    }

    /// Returns the file's descriptor, reopening the file if necessary.
    pub(crate) fn descriptor(&self) -> io::Result<Descriptor> {
        self.writer()?.file.get(|| {
            self.close_frame();
            self.written()
        })
    }

    /// Reads appended bytes from `position` on, and returns their number. It uses the copy of the newest frames or else the file,
    /// but not the map, where a page that the disk cannot deliver would raise SIGBUS.
    pub(crate) fn read_recent(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let is_copied = self.recent.lock().read(buffer, position);
        if is_copied { Ok(buffer.len()) } else { self.descriptor()?.file.read_at(buffer, position) }
    }

    fn writer(&self) -> io::Result<&Writable> {
        self.writable.as_ref().ok_or_else(|| io::Error::other("the segment is not open for writing"))
    }

    /// Returns whether the file is open for writing, and its file system guarantees that writes to allocated blocks
    /// cannot fail on a full disk.
    pub(crate) fn reserves_blocks(&self) -> bool {
        self.writable.as_ref().is_some_and(|writable| writable.reserves_blocks)
    }

    /// Returns a map with all batches that were appended before the call.
    ///
    /// # Errors
    /// Fails if the process is out of descriptors or address space, or if the file is [closed](Self::close).
    pub(crate) fn map(self: &Arc<Self>) -> io::Result<Arc<Segment>> {
        self.usage.mark();
        let mut mapping = self.mapping.lock();
        if let Some(segment) = mapping.current.upgrade() {
            return Ok(segment);
        }
        let Writable { cache, .. } = self.writer()?;
        let doubled = || cache.fs().address_space_limit().map(|_| mapping.needed.next_power_of_two());
        let step = MAP_STEPS.into_iter().find(|step| *step >= mapping.needed).or_else(doubled);
        let len = step.filter(|_| !self.is_sealed()).map_or(self.len, |step| step.min(self.len));
        let Descriptor { file, since } = self.descriptor()?;
        let region = cache.map(&*file, len)?;
        mapping.stand_in = match region.mapped() {
            Some(raw) if cache.fs().is_native() && cache.fs().has_unified_cache() => Some((Arc::downgrade(raw), since)),
            _ => None,
        };
        let map = Arc::new(Map::new(region, 0));
        let mut writer = map.writer();
        {
            // The appender publishes under this lock, so each batch is covered by this commit or by its own.
            let mut appended = self.appended.write();
            writer.commit(if self.is_sealed() { len } else { self.written() });
            appended.map = Some((Arc::clone(&map), writer));
        }
        let segment = Arc::new(Segment::new(Arc::clone(self), map, cache.clone()));
        mapping.current = Arc::downgrade(&segment);
        mapping.kept = Some(Arc::clone(&segment));
        drop(mapping);
        let owner: Weak<Self> = Arc::downgrade(self);
        cache.admit_map(owner, len);
        Ok(segment)
    }

    /// Makes later maps cover the first `end` bytes. The writer calls this before it writes there. A shorter current
    /// map gets no more batches.
    pub(super) fn grow_to(&self, end: u64) {
        self.close_frame();
        let mut mapping = self.mapping.lock();
        mapping.needed = mapping.needed.max(end);
        let current = mapping.current.upgrade();
        let mut appended = self.appended.write();
        let Some(outgrown) = appended.map.take_if(|(map, _)| map.len() < end) else { return };
        if let Some(segment) = &current {
            segment.stop_at(self.end_offset());
        }
        drop(appended);
        drop(outgrown);
        mapping.current = Weak::new();
        mapping.kept = None;
        mapping.stand_in = None;
    }

    /// Stops publishing to `map`, whose last reader has gone.
    pub(super) fn forget_map(&self, map: &Arc<Map>) {
        let mut appended = self.appended.write();
        if appended.map.as_ref().is_some_and(|(current, _)| Arc::ptr_eq(current, map)) {
            // The last reader can outlive its broker.
            self.end_open_frame(&mut appended, false);
            appended.map = None;
        }
    }

    /// Returns the moving average of the bytes that one fsync covers, or `None` before the first fsync.
    pub(crate) fn bytes_per_sync(&self) -> Option<u64> {
        // Relaxed: only a hint for the writer's choice of write pattern.
        Some(self.bytes_per_sync.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Makes the next fsync rewrite all bytes appended so far. A crashed process may have had a failed fsync, after
    /// which the kernel treats unwritten pages as clean.
    pub(crate) fn rewrite_on_next_sync(&self) {
        self.synced.lock().rewrite_end = self.written();
    }

    /// Fsyncs the segment, making all appends so far durable. Does nothing once the file is [closed](Self::close).
    pub(crate) fn sync(self: &Arc<Self>) -> io::Result<()> {
        let mut synced = self.synced.lock();
        let written = self.written();
        match self.sync_from(&mut synced, written) {
            Err(_) if self.is_closed() => return Ok(()),
            result => result?,
        }
        *self.recent.lock() = RecentFrames::default();
        let bytes = written - std::mem::replace(&mut synced.end, written);
        let average = self.bytes_per_sync().map_or(bytes, |average| (3 * average + bytes) / 4);
        // Relaxed: only a hint for the writer's choice of write pattern.
        self.bytes_per_sync.store(average, Ordering::Relaxed);
        Ok(())
    }

    /// Fails if the file is open and has been deleted.
    pub(crate) fn check_not_deleted(&self) -> io::Result<()> {
        let Some(Writable { cache, file, .. }) = &self.writable else { return Ok(()) };
        file.get_if_open().map_or(Ok(()), |open| check_not_deleted(cache.fs(), &*open.file, || self.path().into()))
    }

    fn sync_from(self: &Arc<Self>, synced: &mut Synced, written: u64) -> io::Result<()> {
        let Some(writable) = &self.writable else { return Ok(()) };
        let (current, stand_in) = {
            let mapping = self.mapping.lock();
            let stand_in = mapping.stand_in.as_ref().filter(|(_, since)| *since <= synced.end);
            (
                mapping.current.upgrade(),
                stand_in.and_then(|(raw, _)| raw.upgrade()).filter(|raw| raw.len() as u64 >= written),
            )
        };
        if let Some(segment) = &current {
            segment.release_behind(u64::MAX);
        }
        let open = writable.file.get_if_open();
        if synced.rewrite_end == 0 && open.as_ref().is_none_or(|open| open.since > synced.end) {
            if written == synced.end {
                return Ok(());
            }
            if let Some(map) = stand_in.filter(|_| !writable.permit.is_inherited()) {
                // On Linux, `msync` is an `fdatasync` of the mapped range through the map's own open file.
                map.flush()?;
                return writable.permit.confirm();
            }
        }
        let Descriptor { file, since } = open.map_or_else(|| self.descriptor(), Ok)?;
        file.write_again(0..synced.rewrite_end)?;
        if since > synced.end {
            file.write_again(synced.end.max(synced.rewrite_end)..since)?;
            self.verify(&*file, synced.end..since)?;
        }
        synced.rewrite_end = 0;
        file.sync_data()
    }

    /// Checks that the file still holds what was written to a byte range that starts at 0 or at a frame.
    /// It does not use the map, because the disk may be failing.
    fn verify(&self, file: &dyn File, range: Range<u64>) -> io::Result<()> {
        let lost = || Err(io::Error::other("the kernel dropped records that it could not write"));
        let mut head = [0; HEAD_LEN as usize];
        if range.start == 0 && file.read_at(&mut head, 0).map(|_| is_zeros(&head))? {
            return lost();
        }
        let mut position = range.start.max(FIRST_FRAME);
        while position < range.end && position + HEAD_LEN <= self.len {
            let place = FrameLocation { generation: self.header.generation, position };
            file.read_at(&mut head, position)?;
            let batch = Head::read(place, head).filter(|head| head.kind == Kind::Batch);
            let len = batch.map(|head| head.len as usize).or(open_frame::claimed_len(&head));
            let mut bytes = vec![0; HEAD_LEN as usize + len.unwrap_or(0)];
            file.read_at(&mut bytes, position)?;
            open_frame::close_copy(place, &mut bytes);
            match frame::decode(place, &bytes) {
                Ok(Frame::Batch { end, .. }) => position = end,
                Ok(Frame::Pad) => break,
                Err(_) => return lost(),
            }
        }
        Ok(())
    }

    /// Records that the bytes written so far are the concern of recovery, which has found their frames to end at
    /// `position`, if it is known.
    pub(super) fn inherit(&self, position: Option<u64>) {
        position.into_iter().for_each(|position| self.set_end(self.end_offset(), position));
        self.synced.lock().end = self.written();
    }

    /// Prefaults the pages that a stream of appends will reach next, because a page fault costs as much as ten small
    /// appends.
    pub(crate) fn make_ready(&self) {
        let Some(segment) = self.mapping.lock().current.upgrade() else { return };
        // Relaxed, here and below: these positions are only hints, and a single thread runs this method.
        let wanted = self.wanted.load(Ordering::Relaxed).min(segment.map.len()) / PAGE * PAGE;
        let start = segment.populated.load(Ordering::Relaxed).max(segment.committed()).next_multiple_of(PAGE);
        if start < wanted {
            segment.map.populate(start..wanted);
            // Relaxed: only this thread uses `populated`.
            segment.populated.store(wanted, Ordering::Relaxed);
        }
    }

    /// Starts to write a range that the writer has finished to the disk, if the file is open.
    pub(crate) fn start_write_back(&self, range: Range<u64>) {
        let current = self.mapping.lock().current.upgrade();
        if let Some(segment) = current {
            segment.release_behind(range.end);
        }
        if let Some(open) = self.writable.as_ref().and_then(|writable| writable.file.get_if_open()) {
            open.file.start_write_back(range);
        }
    }

    /// Closes the file, unmaps the pages and writes the index of a sealed and fsynced segment. Errors are ignored,
    /// because a missing index is rebuilt.
    pub(crate) fn retire(&self, fs: &dyn Fs) {
        if self.writable.is_some() && !self.is_closed() {
            self.write_index(fs);
            self.close();
            let current = self.mapping.lock().current.upgrade();
            if let Some(segment) = &current {
                segment.release_pages();
            }
        }
    }

    /// Writes the index file next to the segment. Errors are ignored, because a missing index is rebuilt.
    pub(super) fn write_index(&self, fs: &dyn Fs) {
        let encoded = self.appended.read().index.as_ref().map(|index| index.encode(self.header.generation));
        if let Some(encoded) = encoded {
            let path = FileName::Index(self.header.base_offset).path(parent(&self.path));
            let _ = fs.remove(&path);
            let _ = fs.create(&path).and_then(|file| file.write_at(&encoded, 0));
        }
    }

    /// Gives up the descriptor and the map for good, because the file is durable or is about to be removed. Readers keep
    /// the maps that they have.
    pub(crate) fn close(&self) {
        let mut mapping = self.mapping.lock();
        let kept = mapping.kept.take();
        mapping.is_closed = true;
        if let Some(writable) = &self.writable {
            writable.file.close();
        }
        drop(mapping);
        drop(kept);
    }

    /// Returns whether the file has been [closed](Self::close).
    pub(crate) fn is_closed(&self) -> bool {
        self.mapping.lock().is_closed
    }

    /// Forbids reopening the file and closing its open frame, because another broker may soon own it.
    pub(crate) fn stop_reopening(&self) {
        self.end_open_frame(&mut self.appended.write(), false);
        if let Some(writable) = &self.writable {
            writable.file.stop_reopening();
        }
    }
}

impl Evict for SegmentFile {
    fn usage(&self) -> &Usage {
        &self.usage
    }

    fn evict(&self) -> bool {
        self.close_frame();
        self.mapping.try_lock().map(|mut mapping| mapping.kept.take()).is_some()
    }
}
