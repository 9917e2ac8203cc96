//! The one place in which outgoing connections wait for their peer.
//!
//! The sockets are non-blocking, and wait with `poll`. The system's own timeouts (`SO_RCVTIMEO` and `SO_SNDTIMEO`) are not
//! used: after one has expired, Windows leaves the connection in an indeterminate state, in which bytes can be lost.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::AsFd;
use rustix::io::{Errno, ioctl_fionbio};

use crate::platform::socket;
use crate::platform::time::Deadline;

/// The longest timeout of one `poll`. Windows and macOS refuse more than `i32::MAX` milliseconds.
const POLL_TIME_MAX: Duration = Duration::from_secs(3600);

/// A connected socket whose reads and writes wait for at most a timeout.
///
/// A call that times out fails with [`ErrorKind::WouldBlock`]. It has transferred nothing, and can be repeated.
#[derive(Debug)]
pub struct PolledSocket<S = TcpStream> {
    inner: S,
    timeout: Duration,
}

impl<S: AsFd> PolledSocket<S> {
    pub(crate) fn new(inner: S, timeout: Duration) -> io::Result<Self> {
        ioctl_fionbio(inner.as_fd(), true)?;
        Ok(Self { inner, timeout })
    }

    /// Sets the longest wait of each read and write. With zero, they never wait.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Returns the non-blocking socket.
    pub(crate) fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Calls `transfer`, and again after `event` if it would block. A call that need not wait costs no `poll`.
    fn when_ready(
        &mut self,
        event: PollFlags,
        mut transfer: impl FnMut(&mut S) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut deadline = None;
        loop {
            match transfer(&mut self.inner) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                done => return done,
            }
            let deadline = deadline.get_or_insert_with(|| Deadline::after(self.timeout));
            let left = deadline.left().ok_or(ErrorKind::WouldBlock)?;
            let timeout = Timespec::try_from(left.min(POLL_TIME_MAX)).expect("an hour fits into a timespec");
            // A failed or closed connection ends the wait too, and the next transfer reports it.
            match poll(&mut [PollFd::new(&self.inner, event)], Some(&timeout)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl PolledSocket {
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.inner.peer_addr()
    }
}

impl<S: AsFd + Read> Read for PolledSocket<S> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.when_ready(PollFlags::IN, |socket| socket.read(bytes))
    }
}

impl<S: AsFd> Write for PolledSocket<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.when_ready(PollFlags::OUT, |socket| socket::send(&socket.as_fd(), pieces))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn connection_loses_nothing_after_timeouts() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut socket = PolledSocket::new(stream, Duration::from_millis(5)).unwrap();
        let (mut peer, _) = listener.accept().unwrap();
        assert_eq!(socket.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
        let mut sent = 0;
        let full = loop {
            match socket.write(&[7; 1 << 16]) {
                Ok(count) => sent += count,
                Err(error) => break error,
            }
        };
        assert_eq!(full.kind(), ErrorKind::WouldBlock);
        assert_eq!((socket.inner.read_timeout().unwrap(), socket.inner.write_timeout().unwrap()), (None, None));

        socket.set_timeout(Duration::MAX);
        let peer = std::thread::spawn(move || {
            let mut received = vec![0; sent + 1];
            peer.read_exact(&mut received).unwrap();
            peer.write_all(&received[sent - 1..]).unwrap();
        });
        socket.write_all(&[8]).unwrap();
        let mut answer = Vec::new();
        socket.read_to_end(&mut answer).unwrap();
        assert_eq!(answer, [7, 8]);
        peer.join().unwrap();
    }
}
