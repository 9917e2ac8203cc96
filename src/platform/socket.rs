//! Writes to sockets without raising SIGPIPE.
//!
//! That signal ends a host that does not ignore it. The standard library suppresses it in `write`, but not in `write_vectored`.
//! On macOS it does so for the whole socket, and Windows has no such signal.

use std::io::{self, IoSlice};

use socket2::SockRef;

#[cfg(target_os = "linux")]
const FLAGS: i32 = libc::MSG_NOSIGNAL;
#[cfg(not(target_os = "linux"))]
const FLAGS: i32 = 0;

/// The most pieces that the kernel accepts in one call.
const PIECES_MAX: usize = 1024;

/// Does [`write_vectored`](io::Write::write_vectored) on `socket`.
pub(crate) fn send<'s>(socket: impl Into<SockRef<'s>>, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
    socket.into().send_vectored_with_flags(&pieces[..pieces.len().min(PIECES_MAX)], FLAGS)
}
