//! Block accounting of the simulated disk: which parts of a file take space, and what a write costs.

use std::ops::Range;

use crate::common::sorted::SortedSet;
#[cfg(doc)]
use crate::platform::fs::File;
#[cfg(doc)]
use crate::platform::fs::simulated::Simulated;

/// The size of a simulated disk block, in bytes.
pub(super) const BLOCK_BYTES: u64 = 4096;

/// The way in which files use the [capacity](Simulated::set_capacity) of a simulated disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Allocation {
    /// Files have no holes: each file uses as much space as its length.
    #[default]
    Dense,
    /// Files are sparse, as on ext4, so extending a file uses no space. [`File::allocate`] and writes into holes
    /// allocate blocks of 4 KiB, and [`File::zero`] frees them. Overwriting needs no space. A write that runs out of
    /// space is partial.
    Sparse,
    /// Files are sparse and copy-on-write, as on btrfs and ZFS. The first write to a block after an fsync needs a free
    /// block, even if the block was allocated.
    CopyOnWrite,
}

/// The set of disk blocks that one sparse file has allocated, identified by their index in the file.
#[derive(Clone, Debug)]
pub(super) struct Blocks {
    is_copy_on_write: bool,
    allocated: SortedSet<u64>,
    /// The indexes of the blocks that were written since the last fsync, each of which occupies an extra block until
    /// the next fsync. Empty unless the file is copy-on-write.
    copies: SortedSet<u64>,
}

impl Blocks {
    /// Creates the block set of an empty file. Returns `None` for [`Allocation::Dense`], which does not track blocks.
    pub(super) fn new(allocation: Allocation) -> Option<Self> {
        let is_copy_on_write = allocation == Allocation::CopyOnWrite;
        (allocation != Allocation::Dense).then(|| Self { is_copy_on_write, allocated: [].into(), copies: [].into() })
    }

    pub(super) fn used_bytes(&self) -> u64 {
        (self.allocated.len() + self.copies.len()) as u64 * BLOCK_BYTES
    }

    /// Allocates all blocks that the byte range `range` touches, or none if that would take more than `room`, the
    /// disk's free bytes. Returns whether it succeeded.
    pub(super) fn allocate(&mut self, range: Range<u64>, room: u64) -> bool {
        let wanted = touched(range);
        let missing = wanted.end - wanted.start - self.allocated.range(wanted.clone()).count() as u64;
        let fits = missing <= room / BLOCK_BYTES;
        if fits && missing > 0 {
            self.allocated.extend(wanted);
        }
        fits
    }

    /// Reserves blocks for a write to the byte range `range`, using at most `room`, the disk's free bytes. Returns the
    /// file position up to which the write may proceed.
    pub(super) fn reserve_write(&mut self, range: Range<u64>, room: u64) -> u64 {
        let writable = if self.is_copy_on_write { &mut self.copies } else { &mut self.allocated };
        let mut free = room / BLOCK_BYTES;
        for block in touched(range.clone()) {
            if !writable.contains(&block) {
                if free == 0 {
                    return range.start.max(block * BLOCK_BYTES);
                }
                writable.insert(block);
                free -= 1;
            }
        }
        range.end
    }

    /// Frees the blocks that are completely within a range.
    pub(super) fn free(&mut self, range: Range<u64>) {
        let whole = range.start.div_ceil(BLOCK_BYTES)..range.end / BLOCK_BYTES;
        self.allocated.retain(|block| !whole.contains(block));
        self.copies.retain(|block| !whole.contains(block));
    }

    /// Returns whether the file's byte at `position` can be written without allocating another disk block.
    pub(super) fn is_writable(&self, position: u64) -> bool {
        let writable = if self.is_copy_on_write { &self.copies } else { &self.allocated };
        writable.contains(&(position / BLOCK_BYTES))
    }

    /// Simulates an fsync of a copy-on-write file: each block written since the last fsync replaces its old version,
    /// which frees the extra space.
    pub(super) fn sync(&mut self) {
        self.allocated.extend(std::mem::take(&mut self.copies));
    }

    /// Returns the file's allocated blocks after a power loss that leaves it `len` bytes long: those that were
    /// allocated within that length, plus `with_data`, the indexes of the blocks that hold surviving data.
    pub(super) fn after_crash(&self, len: u64, with_data: impl Iterator<Item = u64>) -> Self {
        let kept = self.allocated.range(..len.div_ceil(BLOCK_BYTES)).copied();
        Self { allocated: kept.chain(with_data).collect(), copies: [].into(), ..*self }
    }
}

/// Returns the numbers of the blocks that a range of bytes touches.
fn touched(range: Range<u64>) -> Range<u64> {
    if range.is_empty() { 0..0 } else { range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES) }
}
