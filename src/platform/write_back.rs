//! The call of Linux that starts writing dirty pages, which neither the standard library nor `rustix` has.
#![allow(unsafe_code)] // A C function has no safe form.

use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Starts to write a range of a file to the disk. It waits for no result, so it cannot take an error from the next fsync.
pub(crate) fn start(file: BorrowedFd<'_>, range: Range<u64>) {
    let offset = range.start.cast_signed();
    let len = (range.end - range.start).cast_signed();
    // SAFETY: the descriptor is open, and the call accesses no memory of this process.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}
