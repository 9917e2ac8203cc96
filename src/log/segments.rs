//! The segments of a log in their order, opened when somebody reads them and let go when nobody does.
//!
//! A list of base offsets is all that a long log costs: opening a topic does not depend on its backlog, and what is
//! mapped is what is being read, what is being written, and what is not yet on the disk.

use std::sync::{Arc, OnceLock, Weak};

use crate::common::error::{Damage, Error, Result};
use crate::common::types::Offset;
use crate::log::append_times::AppendTimes;
use crate::log::{Log, LogSpec};
use crate::platform::counter::Counter;
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::platform::sync::{AtomicU64, Ordering};
use crate::storage::file_name::FileName;
use crate::storage::segment::header::{NoHeader, VERSION_SUPPORTED};
use crate::storage::segment::preallocated::Spare;
use crate::storage::segment::{FIRST_FRAME, Segment};

/// Segments kept ready: at full speed one lasts a few hundredths of a second.
const SPARES_AHEAD: usize = 2;

/// The segments of one log.
#[derive(Debug)]
pub(crate) struct Segments {
    log_start: AtomicU64,
    /// Held by whoever takes segments off the list or puts others in their place, also over I/O; neither readers nor the appender take it.
    arranging: Mutex<()>,
    deleted_segments: Counter,
    deleted_bytes: Counter,
    /// See [`PartitionMetrics::oldest_ahead_ms`](crate::PartitionMetrics::oldest_ahead_ms).
    ahead_ms: AtomicU64,
    /// In offset order. Guards the list; files are opened under a slot's own lock only.
    slots: RwLock<Vec<Arc<Slot>>>,
    spares: Mutex<Spares>,
    append_times: AppendTimes,
}

#[derive(Debug)]
struct Slot {
    base: Offset,
    /// What the file takes on the disk; 0 until somebody has looked.
    bytes: AtomicU64,
    /// Guards only itself.
    segment: Mutex<Weak<Segment>>,
    /// What a sealed segment stores, once retention has measured it.
    stored_bytes: OnceLock<u64>,
    stored_records: OnceLock<u64>,
}

/// A segment that is there, whether or not anybody has it open.
#[derive(Clone, Debug)]
pub(crate) struct Piece {
    pub(crate) base: Offset,
    /// The offset behind it; [`Offset::MAX`] for the last one.
    pub(crate) end: Offset,
    slot: Arc<Slot>,
}

/// What was let go.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Freed {
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
}

impl Slot {
    fn new(base: Offset, bytes: u64, segment: Weak<Segment>) -> Arc<Self> {
        let (stored_bytes, stored_records) = Default::default();
        Arc::new(Self {
            base,
            bytes: AtomicU64::new(bytes),
            segment: Mutex::new(segment),
            stored_bytes,
            stored_records,
        })
    }
}

/// What a retention limit counts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    Bytes,
    Records,
}

impl Piece {
    /// Returns how much the segment stores, or 0 if `measure` fails. A sealed segment is measured only once.
    pub(crate) fn stored(&self, unit: Unit, measure: impl FnOnce() -> Option<u64>) -> u64 {
        let cache = match unit {
            Unit::Bytes => &self.slot.stored_bytes,
            Unit::Records => &self.slot.stored_records,
        };
        let Some(stored) = cache.get().copied().or_else(measure) else { return 0 };
        if self.end == Offset::MAX { stored } else { *cache.get_or_init(|| stored) }
    }
}

/// Files that are to become segments.
#[derive(Debug, Default)]
struct Spares {
    /// Ready, in the order of their making.
    ready: Vec<Spare>,
    /// Numbers of files that are there already, or in part; made use of first.
    left_over: Vec<u64>,
    next_number: u64,
    /// No more are to be made: the directory is about to be somebody else's.
    is_abandoned: bool,
    /// Appends come without syncs between them.
    is_streaming: bool,
    /// The last segment was rolled before it was full. A spare has all its blocks, so it would be mostly waste.
    is_slow: bool,
}

impl Spares {
    /// The number of the next file to be made: its maker's alone.
    fn number(&mut self) -> u64 {
        self.left_over.pop().unwrap_or_else(|| {
            self.next_number += 1;
            self.next_number - 1
        })
    }
}

impl Segments {
    /// The segments that were found on the disk.
    pub(crate) fn new(log_start: Offset, bases: &[Offset]) -> Self {
        let slot = |base: &Offset| Slot::new(*base, 0, Weak::new());
        Self {
            log_start: AtomicU64::new(log_start),
            arranging: Mutex::new(()),
            deleted_segments: Counter::new(),
            deleted_bytes: Counter::new(),
            ahead_ms: AtomicU64::new(0),
            slots: RwLock::new(bases.iter().map(slot).collect()),
            spares: Mutex::default(),
            append_times: AppendTimes::default(),
        }
    }

    /// Returns the append times of the segments that need one.
    pub(crate) fn append_times(&self) -> &AppendTimes {
        &self.append_times
    }

    /// The first offset of the log.
    pub(crate) fn log_start(&self) -> Offset {
        // Acquire: pairs with the Release in `let_go_before`.
        self.log_start.load(Ordering::Acquire)
    }

    /// The base offsets, in order.
    pub(crate) fn bases(&self) -> Vec<Offset> {
        self.slots.read().iter().map(|slot| slot.base).collect()
    }

    /// The segments, in order, each with the offset behind it. The last one's is not known here.
    pub(crate) fn pieces(&self) -> Vec<Piece> {
        let slots = self.slots.read();
        let ends = slots.iter().skip(1).map(|next| next.base).chain([Offset::MAX]);
        slots.iter().zip(ends).map(|(slot, end)| Piece { base: slot.base, end, slot: Arc::clone(slot) }).collect()
    }

    /// Adds a new last segment, which takes `bytes` on the disk so far. It replaces an empty one with the same base offset.
    pub(crate) fn push(&self, segment: &Arc<Segment>, bytes: u64) {
        let mut slots = self.slots.write();
        let base = segment.base_offset();
        slots.pop_if(|last| last.base == base);
        assert!(slots.last().is_none_or(|last| last.base < base), "segment {base} is not behind the last one");
        slots.push(Slot::new(base, bytes, Arc::downgrade(segment)));
    }

    /// Has the slot of a segment that is open already know it.
    pub(crate) fn keep(&self, segment: &Arc<Segment>) {
        if let Some((slot, _)) = self.find(segment.base_offset()) {
            *slot.segment.lock() = Arc::downgrade(segment);
        }
    }

    /// The segment that `offset` lies in, or would.
    pub(crate) fn open(&self, log: &Log, offset: Offset) -> Result<Arc<Segment>> {
        self.open_as(log, offset, true)
    }

    /// The same for a segment that may not be on the disk.
    pub(crate) fn open_unsynced(&self, log: &Log, offset: Offset) -> Result<Arc<Segment>> {
        self.open_as(log, offset, false)
    }

    fn open_as(&self, log: &Log, offset: Offset, is_durable: bool) -> Result<Arc<Segment>> {
        let Some((slot, end)) = self.find(offset) else {
            // In the log, and before every segment that is there.
            let next = self.slots.read().first().map_or_else(|| log.end(), |first| first.base);
            return Err(self.damaged(log, offset, next, "the file is missing"));
        };
        let mut cached = slot.segment.lock();
        if let Some(segment) = cached.upgrade() {
            return Ok(segment);
        }
        let spec = &log.spec;
        let end = end.unwrap_or_else(|| log.end());
        let path = || FileName::Segment(slot.base).path(&spec.dir);
        let opened = Segment::open_sealed(&*spec.fs, &spec.dir, slot.base..end, spec.owner, is_durable);
        let segment = match opened {
            Ok(Ok(segment)) => Arc::new(segment),
            Ok(Err(NoHeader::Version(found))) => {
                return Err(Error::UnsupportedVersion { path: path(), found, supported: VERSION_SUPPORTED });
            }
            Ok(Err(NoHeader::Damaged(reason))) => return Err(self.damaged(log, slot.base, end, reason)),
            // Between the look at the list and this compaction has put another one in its place, which has it all.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !self.has(&slot) => {
                drop(cached);
                return self.open_as(log, offset, is_durable);
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(self.damaged(log, slot.base, end, "the file is missing"));
            }
            Err(error) => return Err(Error::io("open", path(), error)),
        };
        *cached = Arc::downgrade(&segment);
        Ok(segment)
    }

    fn damaged(&self, log: &Log, from: Offset, to: Offset, reason: &'static str) -> Error {
        log.report_damage(from);
        let spec = &log.spec;
        let path = FileName::Segment(from).path(&spec.dir);
        Error::Damaged(Arc::new(Damage { partition: spec.partition.clone(), path, position: 0, from, to, reason }))
    }

    /// The slot that `offset` lies in, and where it ends; `None` for the last one.
    fn find(&self, offset: Offset) -> Option<(Arc<Slot>, Option<Offset>)> {
        let slots = self.slots.read();
        let behind = slots.partition_point(|slot| slot.base <= offset);
        let slot = slots.get(behind.checked_sub(1)?)?;
        Some((Arc::clone(slot), slots.get(behind).map(|next| next.base)))
    }

    fn has(&self, slot: &Arc<Slot>) -> bool {
        self.slots.read().iter().any(|other| Arc::ptr_eq(other, slot))
    }

    /// Puts `segment` in the place of those with these base offsets. Called by whoever [arranges](Self::arrange) the
    /// list, and has seen that they [are there](Self::are_there).
    pub(crate) fn replace(&self, bases: &[Offset], segment: &Arc<Segment>) {
        let mut slots = self.slots.write();
        let first = slots.partition_point(|slot| slot.base < segment.base_offset());
        let slot = Slot::new(segment.base_offset(), segment.size(), Arc::downgrade(segment));
        let replaced: Vec<_> = slots.splice(first..first + bases.len(), [slot]).map(|slot| slot.base).collect();
        assert!(replaced == bases, "segments {replaced:?} were on the list where {bases:?} are replaced");
    }

    /// Whether segments with these base offsets stand one behind the other.
    pub(crate) fn are_there(&self, bases: &[Offset]) -> bool {
        let slots = self.slots.read();
        let first = slots.partition_point(|slot| bases.first().is_some_and(|first| slot.base < *first));
        let there = slots[first..].iter().map(|slot| slot.base);
        there.take(bases.len()).eq(bases.iter().copied())
    }

    /// Where the segment of `offset` begins.
    pub(crate) fn base_of(&self, offset: Offset) -> Option<Offset> {
        self.find(offset).map(|(slot, _)| slot.base)
    }

    /// The last segment takes so much by now.
    pub(crate) fn note_bytes(&self, bytes: u64) {
        if let Some(last) = self.slots.read().last() {
            // Relaxed: a number for people and for limits.
            last.bytes.fetch_max(bytes, Ordering::Relaxed);
        }
    }

    /// What a segment takes on the disk; nothing where that cannot be told.
    pub(crate) fn bytes_of(&self, log: &Log, piece: &Piece) -> u64 {
        // Relaxed, here and below: as in `note_bytes`.
        let known = piece.slot.bytes.load(Ordering::Relaxed);
        if known > 0 {
            return known;
        }
        let path = FileName::Segment(piece.base).path(&log.spec.dir);
        let bytes = log.spec.fs.allocated(&path).unwrap_or(0);
        // Relaxed: whoever else has looked has found the same.
        piece.slot.bytes.store(bytes, Ordering::Relaxed);
        bytes
    }

    /// How many segments there are, and what they take, as far as somebody has looked; the others count as full.
    pub(crate) fn size(&self, bytes_full: u64) -> (u64, u64) {
        let slots = self.slots.read();
        // Relaxed: as in `note_bytes`.
        let bytes = |slot: &Arc<Slot>| Some(slot.bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0);
        (slots.len() as u64, slots.iter().map(|slot| bytes(slot).unwrap_or(bytes_full)).sum())
    }

    /// Segments that were let go, and what they took.
    pub(crate) fn deleted(&self) -> (u64, u64) {
        (self.deleted_segments.value(), self.deleted_bytes.value())
    }

    pub(crate) fn note_ahead(&self, ms: u64) {
        // Relaxed: a number for people.
        self.ahead_ms.store(ms, Ordering::Relaxed);
    }

    pub(crate) fn ahead_ms(&self) -> u64 {
        // Relaxed: as above.
        self.ahead_ms.load(Ordering::Relaxed)
    }

    /// Keeps others from changing the list in the middle.
    pub(crate) fn arrange(&self) -> impl Drop + '_ {
        self.arranging.lock()
    }

    /// The segments that lie before `first`.
    pub(crate) fn before(&self, first: Offset) -> Vec<Piece> {
        self.pieces().into_iter().take_while(|piece| piece.base < first).collect()
    }

    /// Takes segments off the list that lie before the one at `first`. `start`, in it, is the log's start by now,
    /// durably. It moves before they go, so that whoever misses one finds out why.
    pub(crate) fn let_go_before(&self, start: Offset, first: Offset) -> Vec<Piece> {
        // Release: pairs with the Acquire in `log_start`.
        self.log_start.store(start, Ordering::Release);
        let removed = self.before(first);
        self.slots.write().drain(..removed.len());
        removed
    }

    /// Takes the files of segments off the disk that are off the list; what that has freed. Who still reads one keeps
    /// its map. A file that cannot be removed is removed at the next open.
    pub(crate) fn remove_files(&self, log: &Log, removed: &[Piece]) -> Freed {
        let mut freed = Freed::default();
        for piece in removed {
            let bytes = self.bytes_of(log, piece);
            let remove = |name: FileName| log.spec.fs.remove(&name.path(&log.spec.dir));
            let _ = remove(FileName::Index(piece.base));
            if remove(FileName::Segment(piece.base)).is_ok() {
                freed = Freed { segments: freed.segments + 1, bytes: freed.bytes + bytes };
            }
        }
        if freed.segments > 0 {
            let (partition, segments, bytes) = (log.partition(), freed.segments, freed.bytes);
            event!(target: "headwater::log::segments", INFO, "segments were let go", partition = partition, segments = segments, bytes = bytes);
        }
        self.deleted_segments.add(freed.segments);
        self.deleted_bytes.add(freed.bytes);
        freed
    }

    /// Files that a former session prepared.
    pub(crate) fn take_left_over(&self, numbers: &[u64]) {
        let mut spares = self.spares.lock();
        spares.left_over = numbers.to_vec();
        spares.next_number = numbers.iter().max().map_or(0, |last| last + 1);
    }

    /// A file of `bytes` bytes for the next segment: one that is ready, or one made on the spot with the first
    /// `allocate` bytes.
    pub(crate) fn take_spare(&self, log: &Log, bytes: u64, allocate: u64) -> Result<Spare> {
        let (number, of_other_size) = {
            let mut spares = self.spares.lock();
            if spares.ready.first().is_some_and(|spare| spare.bytes() == bytes) {
                return Ok(spares.ready.remove(0));
            }
            let usual = log.spec.settings.segment_bytes();
            (spares.number(), spares.ready.extract_if(.., |spare| spare.bytes() != usual).collect::<Vec<_>>())
        };
        // Made before the size of segments was altered.
        for spare in of_other_size {
            let _ = log.spec.fs.remove(spare.path());
        }
        self.make_spare(log, number, bytes, allocate, |_| Ok(()))
    }

    /// Takes a spare back that could not become a segment.
    pub(crate) fn give_back(&self, spare: Spare) {
        self.spares.lock().ready.insert(0, spare);
    }

    /// Makes spares until enough are ready. A failure is left to the appender, who meets it again and can say it.
    pub(crate) fn prepare(&self, log: &Log) {
        loop {
            let (number, is_streaming) = {
                let mut spares = self.spares.lock();
                // Before the first roll nobody knows whether the log will ever need a second segment.
                let is_needed = self.slots.read().len() > 1 && !spares.is_slow;
                // Records are not deleted to make room for a spare.
                let has_room = log.spec.budget.is_below_mark(log.spec.settings.segment_bytes());
                if !is_needed || !has_room || spares.is_abandoned || spares.ready.len() >= SPARES_AHEAD {
                    return;
                }
                (spares.number(), spares.is_streaming)
            };
            let bytes = log.spec.settings.segment_bytes();
            let made = self.make_spare(log, number, bytes, bytes, |spare| {
                spare.fill_up()?;
                if is_streaming { Ok(()) } else { spare.warm(&*log.spec.fs) }
            });
            match made {
                Ok(spare) => self.spares.lock().ready.push(spare),
                Err(_) => return,
            }
        }
    }

    /// Makes the file with this number; if that fails, the number and what there is of the file are for the next.
    fn make_spare(
        &self,
        log: &Log,
        number: u64,
        bytes: u64,
        allocate: u64,
        finish: impl Fn(&mut Spare) -> std::io::Result<()>,
    ) -> Result<Spare> {
        let LogSpec { fs, dir, .. } = &log.spec;
        // An empty segment is not held back by the limits: the one before it can be deleted only once it exists.
        let taken = (allocate > FIRST_FRAME).then(|| log.check_space(allocate)).transpose();
        let made = taken.and_then(|_taken| {
            let made = Spare::make(&**fs, dir, number, bytes, allocate)
                .and_then(|mut spare| finish(&mut spare).map(|()| spare));
            made.map_err(|e| log.space_error("make", &FileName::Spare(number).path(dir), e, allocate))
        });
        if made.is_err() {
            self.spares.lock().left_over.push(number);
        }
        made
    }

    /// Makes no more spares.
    pub(crate) fn abandon(&self) {
        self.spares.lock().is_abandoned = true;
    }

    /// Returns whether the directory may belong to another broker by now.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.spares.lock().is_abandoned
    }

    /// Deletes the spare files that nobody is working on. Returns whether there were any.
    pub(crate) fn delete_spares(&self, log: &Log) -> bool {
        let (ready, left_over) = {
            let mut spares = self.spares.lock();
            if spares.is_abandoned {
                return false;
            }
            (std::mem::take(&mut spares.ready), std::mem::take(&mut spares.left_over))
        };
        let ready = ready.into_iter().map(|spare| spare.path().to_path_buf());
        let paths = ready.chain(left_over.into_iter().map(|number| FileName::Spare(number).path(&log.spec.dir)));
        paths.filter(|path| log.spec.fs.remove(path).is_ok()).count() > 0
    }

    /// Lets go of those that are ready.
    pub(crate) fn release_spares(&self) {
        self.spares.lock().ready.clear();
    }

    /// Says what the next segments are for.
    pub(crate) fn expect(&self, is_streaming: bool, is_slow: bool) {
        let mut spares = self.spares.lock();
        (spares.is_streaming, spares.is_slow) = (is_streaming, is_slow);
    }
}
