//! A simulated file, in three versions. *Live* is the content that the application sees. *Clean* is the content that
//! the kernel believes it has written. *Durable* is the content on the disk.
//!
//! A sector is dirty if and only if its live and clean versions differ, so writes through a memory map are detected
//! without being intercepted. A successful fsync makes all three versions equal. A failed fsync makes clean equal to
//! live, but updates only some durable sectors. The kernel then no longer knows what is missing, as on ext4 and XFS.
//!
//! The clean and durable versions are reference-counted, copy-on-write pages. A forked machine shares them with its
//! origin. After a crash, a file gets its own live bytes only when it is first written or mapped.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crate::platform::fs::checked::Rewrites;
use crate::platform::fs::simulated::blocks::{BLOCK_BYTES, Blocks};
use crate::platform::fs::simulated::random::Random;
use crate::platform::fs::words::{RELAXED, WORD_BYTES, copy_in, copy_out};
use crate::platform::fs::{Region, is_zeros};
use crate::platform::sync::Mutex;

/// The inode number of a simulated file. It is stable across renames and crashes.
pub(super) type FileId = u64;

/// A simulated file, independent of its directory entry.
#[derive(Debug)]
pub(super) struct Inode {
    pub(super) id: FileId,
    /// The file's content. No other lock is taken while this mutex is held.
    pub(super) content: Mutex<Content>,
    /// Whether an open file from `Fs::lock` holds this file's lock.
    pub(super) is_locked: AtomicBool,
}

impl Inode {
    pub(super) fn new(id: FileId, content: Content) -> Self {
        Self { id, content: Mutex::new(content), is_locked: AtomicBool::new(false) }
    }
}

/// The content of a simulated file, in three versions. The *live* version is what reads return. The *clean* version is
/// what the kernel believes to be on disk. The *durable* version is what really is on disk, and differs from the clean
/// one after a failed fsync.
#[derive(Default, Debug)]
pub(super) struct Content {
    /// The current length of the file in bytes, including unsynced changes.
    len: u64,
    /// The current content of the file as 64-bit words, which memory maps share. It is `None` until the file is first
    /// written or mapped; until then, reads use `clean`, the content as last written to disk.
    live: Option<Words>,
    /// The record of changes for the current maps, or `None` if the file has never been mapped.
    rewrites: Option<Arc<Rewrites>>,
    clean: Image,
    durable: Image,
    /// The file's allocated disk blocks, or `None` if the simulated disk has no sparse files (`Allocation::Dense`).
    pub(super) blocks: Option<Blocks>,
}

type Words = Arc<Box<[AtomicU64]>>;

impl Content {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the space that the file takes on the disk.
    pub(super) fn used_bytes(&self) -> u64 {
        self.blocks.as_ref().map_or(self.len, Blocks::used_bytes)
    }

    /// Returns the unaligned start and end of `range`, that is, the parts that cover only part of a block. A part is
    /// omitted if it contains only zeros.
    pub(super) fn edges_with_data(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let (start, end) = (range.start.min(self.len), range.end.min(self.len));
        let head_end = start.next_multiple_of(BLOCK_BYTES).min(end);
        let edges = [start..head_end, (end / BLOCK_BYTES * BLOCK_BYTES).max(head_end)..end];
        let has_data = |edge: &Range<u64>| {
            let mut bytes = vec![0; edge.end.saturating_sub(edge.start) as usize];
            self.read_at(&mut bytes, edge.start);
            !is_zeros(&bytes)
        };
        edges.into_iter().filter(has_data).collect()
    }

    /// Returns the position of a write through a memory map that hit an unallocated block, if there was one. On a full
    /// real disk, such a write raises SIGBUS.
    pub(super) fn unreserved_store(&self) -> Option<u64> {
        let blocks = self.blocks.as_ref()?;
        let positions = self.dirty_sectors().into_iter().map(|sector| u64::from(sector) * SECTOR_BYTES);
        positions.filter(|at| !blocks.is_writable(*at)).find(|at| {
            let mut sector = [0; SECTOR_BYTES as usize];
            self.read_at(&mut sector, *at);
            !is_zeros(&sector)
        })
    }

    /// Sets the file's length as the application sees it; the change is not yet durable. Fails with `ResourceBusy` if
    /// the file is mapped and the length would change.
    pub(super) fn set_len(&mut self, len: u64) -> io::Result<()> {
        if len == self.len {
            return Ok(());
        }
        if self.is_mapped() {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the length of a mapped file cannot change"));
        }
        let words = usize::try_from(len.div_ceil(WORD_BYTES)).map_err(|_| io::ErrorKind::OutOfMemory)?;
        if len > self.len && self.live.as_ref().is_some_and(|live| live.len() >= words) {
            self.len = len;
            return Ok(());
        }
        // A file that grows in small steps gets spare words, all zero, so that it is not copied at every step.
        let words = if len > self.len { words.max((self.len / WORD_BYTES / 4 * 5) as usize) } else { words };
        let grown: Box<[AtomicU64]> =
            bytemuck::allocation::try_zeroed_slice_box(words).map_err(|()| io::ErrorKind::OutOfMemory)?;
        let kept = len.min(self.len);
        for (new, old) in grown.iter().zip(self.live().iter()).take(kept.div_ceil(WORD_BYTES) as usize) {
            new.store(old.load(RELAXED), RELAXED);
        }
        // The last retained word may extend past the retained length, so zero its remaining bytes.
        fill_with_zeros(&grown, kept..kept.next_multiple_of(WORD_BYTES).min(words as u64 * WORD_BYTES));
        self.live = Some(Arc::new(grown));
        if let Some(blocks) = &mut self.blocks {
            blocks.free(len..u64::MAX);
        }
        self.len = len;
        Ok(())
    }

    pub(super) fn read_at(&self, buf: &mut [u8], at: u64) -> usize {
        let left = self.len.saturating_sub(at);
        let count = usize::try_from(left).map_or(buf.len(), |left| left.min(buf.len()));
        match &self.live {
            Some(words) => copy_out(words, at, &mut buf[..count]),
            None => self.clean.read_at(&mut buf[..count], at),
        }
        count
    }

    pub(super) fn write_at(&mut self, bytes: &[u8], at: u64) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let end = at.checked_add(bytes.len() as u64).ok_or(io::ErrorKind::FileTooLarge)?;
        if end > self.len {
            self.set_len(end)?;
        }
        copy_in(self.live(), at, bytes);
        self.note_write(at);
        // A write dirties its sectors even if it changes no byte. That matters only after a failed fsync.
        if !self.clean.shares_pages_with(&self.durable) {
            self.write_again(at..end);
        }
        Ok(())
    }

    pub(super) fn zero(&mut self, range: Range<u64>) {
        let range = range.start..range.end.min(self.len);
        if let Some(blocks) = &mut self.blocks {
            blocks.free(range.clone());
        }
        if !range.is_empty() {
            fill_with_zeros(self.live(), range.clone());
            self.note_write(range.start);
        }
    }

    fn note_write(&self, at: u64) {
        if let Some(rewrites) = &self.rewrites {
            rewrites.after_write(at);
        }
    }

    pub(super) fn is_mapped(&self) -> bool {
        self.live.as_ref().is_some_and(|words| Arc::strong_count(words) > 1)
    }

    pub(super) fn map(&mut self, len: usize) -> io::Result<(Region, Arc<Rewrites>)> {
        if self.len < len as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot map beyond the end of the file"));
        }
        if !self.is_mapped() {
            self.rewrites = None;
        }
        Ok((Region::Memory(Arc::clone(self.live()), len), Arc::clone(self.rewrites.get_or_insert_default())))
    }

    /// Returns a copy of the file's content as the application sees it, including unsynced writes.
    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len as usize];
        self.read_at(&mut bytes, 0);
        bytes
    }

    /// Replaces the file's content with `bytes`, both in the page cache and on disk. Existing maps see the new content
    /// unless the length changes.
    pub(super) fn replace(&mut self, bytes: &[u8]) {
        if bytes.len() as u64 == self.len {
            copy_in(self.live(), 0, bytes);
            self.note_write(0);
        } else {
            self.live = None;
            self.len = bytes.len() as u64;
        }
        self.clean = Image::of(bytes);
        self.durable = self.clean.clone();
        self.blocks = self.blocks.as_ref().map(|blocks| blocks.after_crash(self.len, self.durable.pages_with_data()));
    }

    /// Simulates a successful fsync, which makes the dirty sectors and the length durable.
    pub(super) fn sync(&mut self) {
        self.blocks.iter_mut().for_each(Blocks::sync);
        let dirty = self.dirty_sectors();
        if self.clean.shares_pages_with(&self.durable) {
            // Drop the second reference, so that pages are updated in place instead of being copied.
            self.durable = Image::default();
            self.clean.put(self.live.as_ref(), &dirty);
            self.clean.cut(self.len);
            self.durable = self.clean.clone();
        } else {
            for image in [&mut self.clean, &mut self.durable] {
                image.put(self.live.as_ref(), &dirty);
                image.cut(self.len);
            }
        }
    }

    /// Simulates a failed fsync: only some dirty sectors reach the disk, but all are marked clean.
    pub(super) fn fail_sync(&mut self, random: &mut Random) {
        let dirty = self.dirty_sectors();
        let in_eight = random.below(9);
        let arrived: Vec<u32> = dirty.iter().copied().filter(|_| random.chance(in_eight)).collect();
        self.durable.put(self.live.as_ref(), &arrived);
        if self.is_length_unsynced() && random.chance(4) {
            self.durable.cut(self.len);
        }
        self.clean.put(self.live.as_ref(), &dirty);
        self.clean.cut(self.len);
    }

    /// Marks as dirty the sectors of a byte range whose cached content differs from the disk, so that the next fsync
    /// writes them. After a failed fsync, the simulated kernel wrongly considers such sectors clean.
    pub(super) fn write_again(&mut self, range: Range<u64>) {
        let Some(words) = &self.live else { return };
        let sectors = range.start / SECTOR_BYTES..range.end.min(self.len).div_ceil(SECTOR_BYTES);
        let lost: Vec<u32> = sectors
            .filter(|sector| {
                let live = words.chunks(SECTOR_WORDS).nth(*sector as usize).unwrap_or_default();
                let page = self.durable.page(*sector as usize / PAGE_SECTORS).unwrap_or(&NO_PAGE);
                let durable = &page[*sector as usize % PAGE_SECTORS * SECTOR_WORDS..][..SECTOR_WORDS];
                live.iter().zip(durable).any(|(live, durable)| live.load(RELAXED) != *durable)
            })
            .map(|sector| sector as u32)
            .collect();
        // Resetting the clean version to the durable one makes it differ from the live one, so the sectors are dirty.
        self.clean.put_from(&self.durable, &lost);
    }

    /// Simulates dropping the page cache: every sector without unsynced writes is reloaded from the simulated disk.
    pub(super) fn forget_cache(&mut self) {
        let dirty = self.dirty_sectors();
        if let Some(words) = &self.live {
            for (sector, live) in words.chunks(SECTOR_WORDS).enumerate() {
                if dirty.binary_search(&(sector as u32)).is_ok() {
                    continue;
                }
                let page = self.durable.page(sector / PAGE_SECTORS).unwrap_or(&NO_PAGE);
                let at = sector % PAGE_SECTORS * SECTOR_WORDS;
                for (live, durable) in live.iter().zip(&page[at..at + SECTOR_WORDS]) {
                    live.store(*durable, RELAXED);
                }
            }
        }
        self.note_write(0);
        let clean_len = self.clean.len;
        self.clean = self.durable.clone();
        self.clean.len = clean_len;
    }

    /// Simulates the kernel's background writeback, which persists a random subset of the dirty sectors in one random
    /// 256 KiB range of the file.
    pub(super) fn write_back(&mut self, random: &mut Random) {
        let Some(words) = &self.live else { return };
        let sectors = words.len().div_ceil(SECTOR_WORDS) as u64;
        let first = random.below(sectors.div_ceil(WINDOW_SECTORS).max(1)) * WINDOW_SECTORS;
        let in_eight = 1 + random.below(8);
        let mut written = Vec::new();
        self.find_dirty(first as usize..(first + WINDOW_SECTORS) as usize, &mut |sector| written.push(sector));
        written.retain(|_| random.chance(in_eight));
        let is_length_written = self.is_length_unsynced() && random.chance(2);
        for image in [&mut self.clean, &mut self.durable] {
            image.put(self.live.as_ref(), &written);
            if is_length_written {
                image.cut(self.len);
            }
        }
    }

    /// Returns whether the file's length has changed since it was last written to disk.
    pub(super) fn is_length_unsynced(&self) -> bool {
        self.len != self.clean.len
    }

    /// Returns the indexes of the dirty sectors, which a crash may lose, in ascending order.
    pub(super) fn dirty_sectors(&self) -> Vec<u32> {
        let mut found = Vec::new();
        self.find_dirty(0..usize::MAX, &mut |sector| found.push(sector));
        found
    }

    /// Returns the file's content after a power loss. Of the unsynced changes, only the sectors with the indexes
    /// `kept_sectors` survive, and the unsynced length if `keeps_length` is true.
    pub(super) fn after_crash(&self, keeps_length: bool, kept_sectors: &[u32]) -> Self {
        let mut image = self.durable.clone();
        image.put(self.live.as_ref(), kept_sectors);
        image.cut(if keeps_length { self.len } else { self.durable.len });
        let blocks = self.blocks.as_ref().map(|blocks| blocks.after_crash(image.len, image.pages_with_data()));
        Self { len: image.len, live: None, rewrites: None, clean: image.clone(), durable: image, blocks }
    }

    /// Returns an independent copy of the file's cached and on-disk content, for use in a copy of the simulated file
    /// system.
    pub(super) fn duplicate(&self) -> Self {
        let live = self.live.as_ref().map(|words| {
            Arc::new(words.iter().map(|word| AtomicU64::new(word.load(RELAXED))).collect::<Box<[AtomicU64]>>())
        });
        Self {
            len: self.len,
            live,
            rewrites: None,
            clean: self.clean.clone(),
            durable: self.durable.clone(),
            blocks: self.blocks.clone(),
        }
    }

    /// Returns the file's current content for writing or mapping. The first call copies it from `clean`, the content as
    /// last written to disk.
    fn live(&mut self) -> &Words {
        self.live.get_or_insert_with(|| Arc::new(self.clean.words(self.len)))
    }

    /// Calls `found` with each dirty sector whose index is in `within`.
    fn find_dirty(&self, within: Range<usize>, found: &mut impl FnMut(u32)) {
        let Some(words) = &self.live else { return };
        let first_page = within.start / PAGE_SECTORS;
        for (page, live) in words.chunks(PAGE_WORDS).enumerate().skip(first_page) {
            if page * PAGE_SECTORS >= within.end {
                break;
            }
            let clean = self.clean.page(page).unwrap_or(&NO_PAGE);
            for (sector, (live, clean)) in live.chunks(SECTOR_WORDS).zip(clean.chunks(SECTOR_WORDS)).enumerate() {
                // No early exit: the loop is unrolled, and almost every sector is clean. No iterators: unoptimised
                // tests spend much of their time here.
                let (mut word, mut difference) = (0, 0);
                while word < live.len() {
                    difference |= live[word].load(RELAXED) ^ clean[word];
                    word += 1;
                }
                if difference != 0 {
                    found((page * PAGE_SECTORS + sector) as u32);
                }
            }
        }
    }
}

/// A copy-on-write snapshot of a simulated file's content, such as the content on disk. It is never memory-mapped, and
/// cloning it copies no data.
#[derive(Clone, Default, Debug)]
struct Image {
    len: u64,
    /// The file's content in 4 KiB pages. A `None` page, and everything after the last page, reads as zeros. Pages may
    /// extend beyond `len`, because appended data can reach the disk before the new file length does. Such data becomes
    /// visible once `len` covers it.
    pages: Arc<Vec<Option<Arc<Page>>>>,
}

type Page = [u64; PAGE_WORDS];

impl Image {
    fn of(bytes: &[u8]) -> Self {
        let pages = bytes.chunks(PAGE_WORDS * WORD_BYTES as usize).map(|bytes| {
            let mut page = NO_PAGE;
            bytemuck::cast_slice_mut(&mut page)[..bytes.len()].copy_from_slice(bytes);
            Some(Arc::new(page))
        });
        Self { len: bytes.len() as u64, pages: Arc::new(pages.collect()) }
    }

    fn page(&self, index: usize) -> Option<&Page> {
        self.pages.get(index)?.as_deref()
    }

    /// Returns the indexes of the 4 KiB pages that hold anything but zeros. These are also disk block indexes, because
    /// a block has the same size.
    fn pages_with_data(&self) -> impl Iterator<Item = u64> {
        let has_data = |page: &Option<Arc<Page>>| page.as_deref().is_some_and(|page| *page != NO_PAGE);
        (0..).zip(self.pages.iter()).filter(move |(_, page)| has_data(page)).map(|(number, _)| number)
    }

    fn shares_pages_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.pages, &other.pages)
    }

    fn read_at(&self, buf: &mut [u8], at: u64) {
        const PAGE_BYTES: usize = PAGE_WORDS * WORD_BYTES as usize;
        let mut at = at as usize;
        let mut rest = buf;
        while !rest.is_empty() {
            let within = at % PAGE_BYTES;
            let (now, later) = rest.split_at_mut((PAGE_BYTES - within).min(rest.len()));
            let page = self.page(at / PAGE_BYTES).unwrap_or(&NO_PAGE);
            now.copy_from_slice(&bytemuck::cast_slice(page)[within..within + now.len()]);
            at += now.len();
            rest = later;
        }
    }

    /// Copies the first `len` bytes into a new buffer of atomic words, which can be written and mapped.
    fn words(&self, len: u64) -> Box<[AtomicU64]> {
        let count = len.div_ceil(WORD_BYTES) as usize;
        let mut words = Vec::with_capacity(count);
        for page in 0..count.div_ceil(PAGE_WORDS) {
            let page_words = (count - words.len()).min(PAGE_WORDS);
            words.extend(self.page(page).unwrap_or(&NO_PAGE)[..page_words].iter().map(|word| AtomicU64::new(*word)));
        }
        words.into_boxed_slice()
    }

    /// Copies the 512-byte sectors with the indexes `sectors` from `live`, the file's current content, into this
    /// snapshot of the file.
    fn put(&mut self, live: Option<&Words>, sectors: &[u32]) {
        let (Some(live), Some(last)) = (live, sectors.last()) else { return };
        let pages = Arc::make_mut(&mut self.pages);
        pages.resize(pages.len().max(*last as usize / PAGE_SECTORS + 1), None);
        for sector in sectors.iter().map(|sector| *sector as usize) {
            let page = pages[sector / PAGE_SECTORS].get_or_insert_with(|| Arc::new(NO_PAGE));
            let at = sector % PAGE_SECTORS * SECTOR_WORDS;
            let to = &mut Arc::make_mut(page)[at..at + SECTOR_WORDS];
            let from = live.get(sector * SECTOR_WORDS..).unwrap_or_default();
            to[from.len().min(SECTOR_WORDS)..].fill(0);
            for (to, from) in to.iter_mut().zip(from) {
                *to = from.load(RELAXED);
            }
        }
    }

    /// Copies the 512-byte sectors with the indexes `sectors` from `other` into this snapshot of the file.
    fn put_from(&mut self, other: &Self, sectors: &[u32]) {
        let Some(last) = sectors.last() else { return };
        let pages = Arc::make_mut(&mut self.pages);
        pages.resize(pages.len().max(*last as usize / PAGE_SECTORS + 1), None);
        for sector in sectors.iter().map(|sector| *sector as usize) {
            let from = other.page(sector / PAGE_SECTORS).unwrap_or(&NO_PAGE);
            let page = pages[sector / PAGE_SECTORS].get_or_insert_with(|| Arc::new(NO_PAGE));
            let at = sector % PAGE_SECTORS * SECTOR_WORDS;
            Arc::make_mut(page)[at..at + SECTOR_WORDS].copy_from_slice(&from[at..at + SECTOR_WORDS]);
        }
    }

    /// Sets the length of this snapshot of the file to `len` bytes, and discards all data beyond it.
    fn cut(&mut self, len: u64) {
        self.len = len;
        let page_bytes = PAGE_WORDS as u64 * WORD_BYTES;
        let pages_needed = usize::try_from(len.div_ceil(page_bytes)).unwrap_or(usize::MAX);
        if self.pages.len() > pages_needed {
            Arc::make_mut(&mut self.pages).truncate(pages_needed);
        }
        let within = (len % page_bytes) as usize;
        let last = (len / page_bytes) as usize;
        let ends_in_zeros = self.page(last).is_none_or(|page| is_zeros(&bytemuck::cast_slice(page)[within..]));
        if within > 0
            && !ends_in_zeros
            && let Some(page) = &mut Arc::make_mut(&mut self.pages)[last]
        {
            let page: &mut Page = Arc::make_mut(page);
            bytemuck::cast_slice_mut::<u64, u8>(page)[within..].fill(0);
        }
    }
}

/// Writes zeros over a range of bytes.
fn fill_with_zeros(words: &[AtomicU64], range: Range<u64>) {
    let head_end = range.start.next_multiple_of(WORD_BYTES).min(range.end);
    let tail_start = (range.end - range.end % WORD_BYTES).max(head_end);
    if range.start < head_end {
        copy_in(words, range.start, &[0; 8][..(head_end - range.start) as usize]);
    }
    for word in &words[(head_end / WORD_BYTES) as usize..(tail_start / WORD_BYTES) as usize] {
        word.store(0, RELAXED);
    }
    if tail_start < range.end {
        copy_in(words, tail_start, &[0; 8][..(range.end - tail_start) as usize]);
    }
}

/// The size of a sector, which is the unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: u64 = 512;
const SECTOR_WORDS: usize = (SECTOR_BYTES / WORD_BYTES) as usize;
/// The number of words in a page, which is the unit of copy-on-write.
const PAGE_WORDS: usize = 512;
/// The number of sectors in a page.
pub(super) const PAGE_SECTORS: usize = PAGE_WORDS / SECTOR_WORDS;
const NO_PAGE: Page = [0; PAGE_WORDS];
/// The number of sectors (256 KiB) that one background writeback scans, so that a large file does not slow every
/// operation.
const WINDOW_SECTORS: u64 = 512;
