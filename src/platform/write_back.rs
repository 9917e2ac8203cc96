//! The call of Linux that starts writing dirty pages, which neither the standard library nor `rustix` has.
#![allow(unsafe_code)] // A C function has no safe form.

use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Starts to write a range of a file to the disk. It waits for no result, so it cannot take an error from the next fsync.
pub(crate) fn start(file: BorrowedFd<'_>, range: Range<u64>) {
    let offset = range.start.cast_signed();
    let len = (range.end - range.start).cast_signed();
    // SAFETY: the descriptor is open, and the call accesses no memory of this process.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Does what [`start`] does for a file on overlayfs, where that call sees only the overlay's own, empty page cache.
///
/// overlayfs does pass `POSIX_FADV_DONTNEED` on. That starts the same write-back and leaves its errors alone too, but then
/// evicts every clean page that nobody has mapped. Consumers are about to read these pages, so they are mapped meanwhile.
pub(crate) fn start_on_overlay(file: BorrowedFd<'_>, range: Range<u64>) {
    let Ok(len) = usize::try_from(range.end - range.start) else { return };
    let pages = memmap2::MmapOptions::new().offset(range.start).len(len).populate().map_raw_read_only(&file);
    if pages.is_ok() {
        let _ = rustix::fs::fadvise(file, range.start, NonZeroU64::new(len as u64), rustix::fs::Advice::DontNeed);
    }
}
