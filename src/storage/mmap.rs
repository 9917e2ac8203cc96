//! Memory map of a segment file, or of a busy control file.
//! With `guarded_store`, this is the only module that accesses one through raw pointers.
//!
//! The *committed* position divides the map in two and only increases. Bytes below it never change, and any thread may
//! borrow them. Bytes above it may be accessed only by the single [`MapWriter`].
//!
//! - **MMAP-1** `base` points to `len` readable and writable (read-only maps: readable) bytes for as long as `region`
//!   lives, and `region` lives as long as the map.
//! - **MMAP-2** A map has at most one `MapWriter`: `Map::writer` succeeds only once.
//! - **MMAP-3** Bytes below `committed` are never written again, by this process or, given the directory lock, by
//!   another. `committed` never decreases and never exceeds `len`.
//! - **MMAP-4** A segment file never shrinks while it may be mapped. Only the broker changes files in a locked data
//!   directory. If another program truncates one under a running broker, the process dies with SIGBUS.
//! - **MMAP-5** A [followed](Map::followed) map has no `MapWriter`, because another process writes the file. Its
//!   committed position covers only bytes that are fsynced, which no broker changes (format rule F-17). The bytes above
//!   it are read only with atomic loads.
//! - **MMAP-6** MMAP-2 to MMAP-5 are relied on only for a region that the application cannot reach, as its [`Origin`] shows.
//!   Any other is accessed only atomically, and readers borrow from [`Copies`] of it.
#![allow(unsafe_code)] // Mapped memory has no safe API; unsafe code is confined to here and the ring.

use std::ops::Range;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicUsize};

use crate::platform::fs::checked::{CheckedRegion, Origin};
use crate::platform::fs::words::{copy_in, copy_out};
use crate::platform::fs::{Region, is_zeros};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::storage::frame::HEAD_LEN;
use crate::storage::guarded_store::{self, PAYLOAD_MIN};

/// A shared memory map of the beginning of a file.
#[derive(Debug)]
pub(crate) struct Map {
    region: Region,
    base: *mut u8,
    len: u64,
    committed: AtomicU64,
    has_writer: AtomicBool,
    origin: Origin,
    /// `None` if readers borrow from the region itself. No other lock is taken while this one is held.
    copies: Option<Box<Mutex<Copies>>>,
}

/// The number of bytes that are copied or compared at a time.
const CHUNK_LEN: usize = 4096;

/// Private copies of the committed bytes of a region that the application can change (MMAP-6).
///
/// The newest copy is filled as far as readers ask. If the simulator changes bytes that it has, a new copy starts. The older
/// ones may still be borrowed, so they stay as long as the map.
#[derive(Default)]
struct Copies {
    /// Each is as long as the map, and is accessed only through raw pointers.
    buffers: Vec<Vec<u8>>,
    /// The number of final bytes in the last buffer. The rest are zeros.
    filled: usize,
    /// The number of the simulator's rewrites when the last buffer was compared with the region.
    rewrites: u64,
}

impl Copies {
    fn bytes(&self) -> &[u8] {
        let Some(buffer) = self.buffers.last() else { return &[] };
        // SAFETY: `push` keeps `filled` within the buffer, and writes only above it.
        unsafe { std::slice::from_raw_parts(buffer.as_ptr(), self.filled) }
    }

    fn push(&mut self, bytes: &[u8]) {
        let buffer = self.buffers.last_mut().expect("a copy has been started");
        let end = self.filled + bytes.len();
        assert!(end <= buffer.len(), "{end} bytes in a copy of {}", buffer.len());
        // The unused part of a sealed segment then takes no memory.
        if !is_zeros(bytes) {
            let to = buffer.as_mut_ptr().wrapping_add(self.filled);
            // SAFETY: the range is within the buffer and above `filled`, where nothing is borrowed.
            unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
        }
        self.filled = end;
    }
}

impl std::fmt::Debug for Copies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Copies").field("filled", &self.filled).finish_non_exhaustive()
    }
}

// SAFETY: `base` is not tied to a thread, and MMAP-1 to MMAP-3 govern all access to the memory.
unsafe impl Send for Map {}
// SAFETY: shared access only reads below `committed`, where the bytes never change (MMAP-3).
unsafe impl Sync for Map {}

impl Map {
    /// Creates a map over `region`. The first `committed` bytes are readable and must never change again.
    pub(crate) fn new(region: CheckedRegion, committed: u64) -> Self {
        let (region, len, origin) = region.into_parts();
        let len = len as u64;
        assert!(committed <= len, "{committed} committed bytes in a map of {len}");
        let base = region.as_ptr();
        let copies = matches!(origin, Origin::Simulated(_) | Origin::Unknown).then(Box::default);
        Self {
            region,
            base,
            len,
            committed: AtomicU64::new(committed),
            has_writer: AtomicBool::new(false),
            origin,
            copies,
        }
    }

    /// Creates a map over `region`, which is a file that another process may be appending to. Nothing is committed yet.
    #[cfg(feature = "queues")]
    pub(crate) fn followed(region: CheckedRegion) -> Self {
        Self { has_writer: AtomicBool::new(true), ..Self::new(region, 0) }
    }

    /// Advances the committed position of a [followed](Self::followed) map to `end`. The bytes below it must be fsynced.
    #[cfg(feature = "queues")]
    pub(crate) fn commit_synced(&self, end: u64) {
        // Release: pairs with the Acquire in `committed`.
        self.committed.fetch_max(end.min(self.len), Ordering::Release);
    }

    /// Returns a copy of the 16 bytes at position `at` of a [followed](Self::followed) map. They may be changing, so the
    /// copy can mix old and new bytes.
    ///
    /// # Panics
    /// Panics if `at` is not a multiple of 8, or the bytes are not within the map.
    #[inline]
    pub(crate) fn load(&self, at: u64) -> [u8; 16] {
        let mut copy = [0_usize; 16 / size_of::<usize>()];
        self.load_into(at, &mut copy);
        // Acquire: pairs with the last store in `MapWriter::store_frame` of the writing process.
        std::sync::atomic::fence(Ordering::Acquire);
        bytemuck::cast(copy)
    }

    /// Replaces the content of `copy` with a byte range of a [followed](Self::followed) map, like [`load`](Self::load).
    #[inline]
    #[cfg(feature = "queues")]
    pub(crate) fn copy_to(&self, range: Range<u64>, copy: &mut Vec<usize>) {
        copy.clear();
        if self.is_backed_by_file() {
            // Relaxed: as in `load_into`.
            copy.extend(self.words(range).iter().map(|word| word.load(Ordering::Relaxed)));
        } else {
            copy.resize((range.end - range.start) as usize / size_of::<usize>(), 0);
            self.load_into(range.start, copy);
        }
        // Acquire: later loads from the map see a state that is at least as new as the copy.
        std::sync::atomic::fence(Ordering::Acquire);
    }

    /// Fills `copy` from position `at` with relaxed loads.
    #[inline]
    fn load_into(&self, at: u64, copy: &mut [usize]) {
        let words = self.words(at..at + size_of_val(copy) as u64);
        // Atomic accesses that race must have the same size, also on a 32-bit target.
        if let Region::Memory(words, _) = &self.region {
            return copy_out(words, at, bytemuck::cast_slice_mut(copy));
        }
        for (to, word) in copy.iter_mut().zip(words) {
            // Relaxed: the only ordering that read-only memory allows.
            *to = word.load(Ordering::Relaxed);
        }
    }

    /// Fills `bytes` from position `at` with relaxed loads. Neither has to be aligned.
    fn load_bytes(&self, at: usize, bytes: &mut [u8]) {
        assert!((at + bytes.len()) as u64 <= self.len, "{} bytes at {at} of a map of {}", bytes.len(), self.len);
        if let Region::Memory(words, _) = &self.region {
            return copy_out(words, at as u64, bytes);
        }
        // SAFETY: the range is within the region (MMAP-1), and relaxed loads of a byte are allowed on read-only memory.
        let from: &[AtomicU8] = unsafe { std::slice::from_raw_parts(self.base.wrapping_add(at).cast(), bytes.len()) };
        for (to, byte) in bytes.iter_mut().zip(from) {
            // Relaxed: the Acquire in `committed` has ordered the writes.
            *to = byte.load(Ordering::Relaxed);
        }
    }

    /// Returns a private copy of at least the first `end` bytes, which are committed.
    #[cold]
    fn copied<'a>(&self, copies: &'a Mutex<Copies>, end: usize) -> &'a [u8] {
        let mut copies = copies.lock();
        if let Origin::Simulated(rewrites) = &self.origin {
            rewrites.before_copy(end as u64);
            let count = rewrites.count();
            if copies.rewrites != count && !self.starts_with(copies.bytes()) {
                copies.filled = 0;
            }
            copies.rewrites = count;
        }
        while copies.filled < end {
            if copies.filled == 0 {
                copies.buffers.push(vec![0; self.len as usize]);
            }
            let chunk = &mut [0; CHUNK_LEN][..CHUNK_LEN.min(end - copies.filled)];
            self.load_bytes(copies.filled, chunk);
            copies.push(chunk);
        }
        // SAFETY: these bytes are never written again, and their buffer is neither resized nor freed before the mutex is.
        unsafe { &*ptr::from_ref(copies.bytes()) }
    }

    fn starts_with(&self, bytes: &[u8]) -> bool {
        bytes.chunks(CHUNK_LEN).enumerate().all(|(index, expected)| {
            let found = &mut [0; CHUNK_LEN][..expected.len()];
            self.load_bytes(index * CHUNK_LEN, found);
            found == expected
        })
    }

    #[inline]
    fn words(&self, Range { start, end }: Range<u64>) -> &[AtomicUsize] {
        let is_valid = start <= end && end <= self.len && (start | end).is_multiple_of(8);
        assert!(is_valid, "words {start}..{end} of a map of {}", self.len);
        // SAFETY: start <= len, so the pointer stays within the region (MMAP-1).
        let first = unsafe { self.base.add(start as usize) };
        // SAFETY: the range is within the region and aligned, and this process never writes it (MMAP-5). Relaxed loads
        // of at most a pointer's size are allowed on read-only memory, and the callers do nothing else.
        unsafe { std::slice::from_raw_parts(first.cast(), (end - start) as usize / size_of::<usize>()) }
    }

    /// Turns off the kernel's readahead for this map. At the end of a log it would fill the page cache with zeros, in
    /// large folios that make the writer's fsyncs slower. This is a hint, so errors are ignored.
    #[cfg(feature = "queues")]
    pub(crate) fn stop_readahead(&self) {
        #[cfg(target_os = "linux")]
        if let Region::Mapped(map) = &self.region {
            let _ = map.advise(memmap2::Advice::Random);
        }
    }

    /// Returns the only writer of this map.
    ///
    /// # Panics
    /// Panics if called more than once.
    pub(crate) fn writer(self: &Arc<Self>) -> MapWriter {
        // Relaxed: the flag orders no other memory; the swap only has to be atomic.
        let taken = self.has_writer.swap(true, Ordering::Relaxed);
        assert!(!taken, "the map already has a writer (MMAP-2)");
        MapWriter { map: Arc::clone(self), is_ready_file: false }
    }

    /// Returns whether an access can fail, because the pages are those of a real file.
    pub(crate) fn is_backed_by_file(&self) -> bool {
        matches!(self.region, Region::Mapped(_))
    }

    /// Loads the pages of a range, if the system can do that without the risk of SIGBUS.
    ///
    /// # Errors
    /// Fails for a page that the disk cannot deliver.
    pub(crate) fn check_readable(&self, range: Range<u64>) -> std::io::Result<()> {
        #[cfg(target_os = "linux")]
        if let Region::Mapped(map) = &self.region {
            // A copy has no gaps, and readers borrow up to the committed position.
            let range = self.copies.as_ref().map_or(range, |copies| copies.lock().filled as u64..self.committed());
            let start = range.start as usize;
            let len = (range.end - range.start) as usize;
            return match map.advise_range(memmap2::Advice::PopulateRead, start, len) {
                // Linux before 5.14.
                Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => Ok(()),
                loaded => loaded,
            };
        }
        let _ = range;
        Ok(())
    }

    /// Starts to read the pages of a range that are not in the page cache, and no others. This is a hint, so errors are ignored.
    pub(crate) fn request(&self, range: Range<u64>) {
        #[cfg(target_os = "linux")]
        if let Region::Mapped(map) = &self.region {
            let _ =
                map.advise_range(memmap2::Advice::WillNeed, range.start as usize, (range.end - range.start) as usize);
        }
        let _ = range;
    }

    /// Returns the length in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the committed position: the byte position below which the map's content is final and may be read.
    #[inline]
    pub(crate) fn committed(&self) -> u64 {
        // Acquire: pairs with the Release in `MapWriter::commit`; the bytes below were stored before it.
        self.committed.load(Ordering::Acquire)
    }

    /// Borrows a range of bytes below the committed position, where the map's content is final.
    ///
    /// # Panics
    /// Panics if the range extends past the committed position, where bytes may still change.
    #[inline]
    pub(crate) fn slice(&self, range: Range<u64>) -> &[u8] {
        let committed = self.committed();
        let Range { start, end } = range;
        assert!(start <= end && end <= committed, "bytes {start}..{end} of a map committed up to {committed}");
        let (start, len) = (start as usize, (end - start) as usize);
        if let Some(copies) = &self.copies {
            return &self.copied(copies, start + len)[start..start + len];
        }
        // SAFETY: start <= committed <= len (MMAP-3), so the pointer stays within the region (MMAP-1).
        let first = unsafe { self.base.add(start) };
        // SAFETY: the bytes are below `committed`, so they were written before it was advanced (Acquire above) and are
        // never written again while the region lives (MMAP-1, MMAP-3, MMAP-4, MMAP-6). The borrow of `self` keeps the
        // region alive.
        unsafe { std::slice::from_raw_parts(first, len) }
    }

    /// Prefaults the pages of a range for writing, without changing their content. This is a hint, so errors are
    /// ignored.
    pub(crate) fn populate(&self, range: Range<u64>) {
        #[cfg(target_os = "linux")]
        if let Region::Mapped(map) = &self.region {
            let start = range.start as usize;
            let len = (range.end - range.start) as usize;
            let _ = map.advise_range(memmap2::Advice::PopulateWrite, start, len);
        }
        #[cfg(not(target_os = "linux"))]
        let _ = (range, &self.region);
    }

    /// Prefaults the pages of a range for reading, and returns whether that succeeded. It fails for a page that the disk cannot
    /// deliver, whose access would raise SIGBUS, and on systems that cannot prefault.
    pub(crate) fn populate_for_reading(&self, range: Range<u64>) -> bool {
        match &self.region {
            #[cfg(target_os = "linux")]
            Region::Mapped(map) => {
                let start = range.start as usize;
                let len = (range.end - range.start) as usize;
                map.advise_range(memmap2::Advice::PopulateRead, start, len).is_ok()
            }
            region => range.is_empty() || matches!(region, Region::Memory(..)),
        }
    }

    /// Unmaps the pages of a range; their content stays in the page cache. This is a hint, so errors are ignored.
    pub(crate) fn release(&self, range: Range<u64>) {
        #[cfg(target_os = "linux")]
        if let (Region::Mapped(map), Origin::Disk { .. }) = (&self.region, &self.origin)
            && range.start <= range.end
            && range.end <= self.len
        {
            let start = range.start as usize;
            let len = (range.end - range.start) as usize;
            // SAFETY: the map is shared and backed by a file, so dropping its pages loses nothing. The next access from
            // any thread finds the same bytes in the page cache (MMAP-1).
            let _ = unsafe { map.unchecked_advise_range(memmap2::UncheckedAdvice::DontNeed, start, len) };
        }
        #[cfg(not(target_os = "linux"))]
        let _ = range;
    }
}

/// Exclusive write access to the part of a memory map that readers cannot see yet: the bytes above its committed
/// position.
#[derive(Debug)]
pub(crate) struct MapWriter {
    map: Arc<Map>,
    /// Whether the map is known to be that of a writable file, and the handler for SIGBUS has been installed for it.
    is_ready_file: bool,
}

impl MapWriter {
    /// Stores a frame at position `at`. The first word of its `head` makes it valid and is stored last, so a process
    /// crash never leaves that word without the rest. Returns `false`, and no valid frame, if the kernel cannot provide a
    /// page, if the thread blocks SIGBUS, or if the map is not known to be writable.
    ///
    /// # Panics
    /// Panics if the frame is not between the committed position and the end of the map, if `at` is not a multiple of 8,
    /// or if the payload is shorter than any batch.
    #[inline(always)]
    #[must_use]
    pub(crate) fn store_frame(&mut self, at: u64, head: [u8; HEAD_LEN as usize], payload: &[u8]) -> bool {
        self.store(at, head, 0, payload)
    }

    /// Adds `bytes` to the `len` bytes of payload of the frame at `at`, and replaces its head, as [`store_frame`](Self::store_frame)
    /// does. It may also store zeros in the 16 bytes after the old payload.
    #[inline(always)]
    #[must_use]
    pub(crate) fn extend_frame(&mut self, at: u64, head: [u8; HEAD_LEN as usize], len: usize, bytes: &[u8]) -> bool {
        if bytes.len() < PAYLOAD_MIN {
            self.store_padded(at, head, len, bytes)
        } else {
            self.store(at, head, len, bytes)
        }
    }

    #[inline(never)]
    fn store_padded(&mut self, at: u64, head: [u8; HEAD_LEN as usize], skip: usize, bytes: &[u8]) -> bool {
        let mut padded = [0; PAYLOAD_MIN];
        padded[..bytes.len()].copy_from_slice(bytes);
        self.store(at, head, skip, &padded)
    }

    /// Stores `payload` after the first `skip` bytes of the payload of the frame at `at`, and then its `head`.
    #[inline(always)]
    fn store(&mut self, at: u64, head: [u8; HEAD_LEN as usize], skip: usize, payload: &[u8]) -> bool {
        self.check(at, skip.saturating_add(head.len() + payload.len()));
        if !at.is_multiple_of(8) || payload.len() < PAYLOAD_MIN {
            self.out_of_bounds(at, payload.len());
        }
        match self.map.origin {
            _ if self.is_ready_file && guarded_store::is_guarded() => {}
            Origin::Private => {}
            Origin::Disk { is_writable: true } if guarded_store::is_guarded() => {
                if self.map.is_backed_by_file() {
                    guarded_store::install_handler();
                }
                self.is_ready_file = true;
            }
            _ => return self.store_atomically(at, head, skip, payload),
        }
        let [word, tail]: [u64; 2] = bytemuck::cast(head);
        // SAFETY: `check` has shown that `at` lies within the region (MMAP-1).
        let frame = unsafe { self.map.base.add(at as usize) };
        let to = frame.wrapping_add(head.len() + skip);
        // SAFETY: the region (pages or u64s) is aligned to 8 bytes, and so is `at`. The range is above `committed`, so it
        // is not borrowed (MMAP-3) and no other writer exists (MMAP-2). `payload` is a borrow and cannot overlap it.
        unsafe { guarded_store::store_frame(frame, payload.as_ptr(), payload.len(), tail, word, to) }
    }

    /// Stores a frame into a simulated file. Returns `false` for any other.
    #[cold]
    fn store_atomically(&self, at: u64, head: [u8; HEAD_LEN as usize], skip: usize, payload: &[u8]) -> bool {
        let (Region::Memory(words, _), Origin::Simulated(_)) = (&self.map.region, &self.map.origin) else {
            return false;
        };
        copy_in(words, at + HEAD_LEN + skip as u64, payload);
        copy_in(words, at + 8, &head[8..]);
        // Release: pairs with the Acquire fence in `Map::load`.
        std::sync::atomic::fence(Ordering::Release);
        copy_in(words, at, &head[..8]);
        true
    }

    /// Asks the processor to load the 192 bytes from position `at`, which are about to be overwritten. This is a hint,
    /// which has no effect on pages that are not mapped.
    #[inline]
    pub(crate) fn prefetch(&self, at: u64) {
        let first = self.map.base.wrapping_add(at as usize);
        // Another core has zeroed these lines, so loading them only for reading would leave each store to wait for them.
        #[cfg(all(target_arch = "x86_64", not(miri)))]
        // SAFETY: a prefetch never faults and changes nothing. Processors that lack this one ignore it.
        unsafe {
            std::arch::asm!(
                "prefetchw [{0}]",
                "prefetchw [{0} + 64]",
                "prefetchw [{0} + 128]",
                in(reg) first,
                options(nostack, preserves_flags, readonly),
            );
        }
        let _ = first;
    }

    /// Advances the committed position to `end`. The bytes below it become readable and must never change again.
    #[inline(always)]
    pub(crate) fn commit(&mut self, end: u64) {
        // Relaxed: only this writer stores it.
        let committed = self.map.committed.load(Ordering::Relaxed);
        if !(committed <= end && end <= self.map.len) {
            self.out_of_bounds(end, 0);
        }
        // Release: pairs with the Acquire in `Map::committed`.
        self.map.committed.store(end, Ordering::Release);
    }

    #[inline(always)]
    fn check(&self, at: u64, len: usize) {
        // Relaxed: only this writer stores it.
        let committed = self.map.committed.load(Ordering::Relaxed);
        let end = at.checked_add(len as u64);
        if !(at >= committed && end.is_some_and(|end| end <= self.map.len)) {
            self.out_of_bounds(at, len);
        }
    }

    /// Panics. An `assert!` would have every append put the arguments of its message on the stack.
    #[cold]
    fn out_of_bounds(&self, at: u64, len: usize) -> ! {
        panic!("{len} bytes at {at} of a map that is committed to {} of {}", self.map.committed(), self.map.len)
    }
}

/// Asks the processor to load the two cache lines that are `distance` bytes after `byte`. This is a hint,
/// which has no effect if that address is not mapped.
#[inline(always)]
pub(crate) fn prefetch(byte: &u8, distance: usize) {
    prefetch_at(ptr::from_ref(byte).wrapping_add(distance));
}

#[inline(always)]
fn prefetch_at(first: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: every x86-64 processor has SSE, and a prefetch never faults, whatever the address.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(first.cast()) };
        // SAFETY: as above.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(first.wrapping_add(64).cast()) };
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = first;
}

/// Registers a `pthread_atfork` handler that notifies [`fork`](crate::platform::fs::fork) of every fork. A child
/// process shares the memory maps, so the handler is needed to keep each map to one writer (invariant MMAP-2) and its
/// committed bytes unchanged (invariant MMAP-3).
pub(crate) fn watch_forks() {
    #[cfg(all(unix, not(miri)))]
    {
        type Handler = Option<extern "C" fn()>;
        // SAFETY: this is the POSIX signature, and any functions are valid handlers.
        unsafe extern "C" {
            safe fn pthread_atfork(prepare: Handler, parent: Handler, child: Handler) -> std::ffi::c_int;
        }
        static REGISTER: std::sync::Once = std::sync::Once::new();
        // It fails only when the process is out of memory.
        REGISTER.call_once(|| _ = pthread_atfork(None, None, Some(crate::platform::fs::fork::after_fork_in_child)));
    }
}

/// Makes the process wait at its exit for the drops that [finish in the background](crate::platform::blocking::wait_for_drops).
/// Thread-local destructors would not do: some C libraries skip those of the main thread.
#[cfg(feature = "queues")]
pub(crate) fn wait_for_drops_at_exit() {
    #[cfg(not(miri))]
    {
        // SAFETY: this is the signature of ISO C, and any function is a valid handler.
        unsafe extern "C" {
            safe fn atexit(handler: extern "C" fn()) -> std::ffi::c_int;
        }
        static REGISTER: std::sync::Once = std::sync::Once::new();
        // It fails only when the process is out of memory.
        REGISTER.call_once(|| _ = atexit(crate::platform::blocking::wait_for_drops));
    }
}

/// Forks the process, for tests that run in a process of their own. Returns the child's PID in the parent and 0 in the
/// child.
#[cfg(all(test, target_os = "linux", not(miri)))]
pub(crate) fn fork() -> i32 {
    // SAFETY: this is the POSIX signature.
    unsafe extern "C" {
        fn fork() -> i32;
    }
    // SAFETY: the C library keeps its allocator usable in the child. A lock held by another thread can at worst block
    // the child.
    unsafe { fork() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map_of(words: usize) -> Arc<Map> {
        Arc::new(Map::new(CheckedRegion::zeroed(words * size_of::<u64>()), 0))
    }

    #[test]
    fn committed_bytes_can_be_borrowed_during_later_writes() {
        for len in PAYLOAD_MIN..100 {
            let map = map_of(32);
            let payload = Vec::from_iter(1..=len as u8);
            let mut writer = map.writer();
            let end = (24 + len as u64).next_multiple_of(8);
            assert!(writer.store_frame(8, *b"the commit word!", &payload));
            writer.commit(end);
            let seen = map.slice(0..end);
            assert!(writer.store_frame(end, [9; 16], &payload));
            let padding = vec![0; end as usize - 24 - len];
            assert_eq!(seen, [&[0; 8][..], b"the commit word!", &payload, &padding].concat());
        }
    }

    #[test]
    fn access_that_violates_map_invariants_panics() {
        fn panics(f: impl FnOnce()) -> bool {
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(f)).is_err()
        }
        let map = map_of(8);
        let mut writer = map.writer();
        writer.commit(8);
        assert!(panics(|| drop(map.slice(0..9).to_vec())), "borrowed beyond the committed end");
        let mut store = |at, len| panics(|| _ = writer.store_frame(at, [0; 16], &vec![0; len]));
        assert!(store(0, 16), "stored below the committed end");
        assert!(store(32, 17), "stored beyond the map");
        assert!(store(u64::MAX - 7, 16), "wrapped around");
        assert!(store(12, 16), "a word that is not aligned");
        assert!(store(8, 15), "a payload that is too short");
        assert!(panics(|| writer.commit(0)), "the committed end went back");
        assert!(panics(|| drop(map.writer())), "a second writer");
    }
}
