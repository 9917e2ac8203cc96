//! Opens TCP connections.

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

/// Connects to the first of `addresses` that answers within `timeout`, which also becomes the socket's read and write
/// timeout.
///
/// # Errors
/// The error of the name's resolution, or of the last address.
pub fn connect(addresses: impl ToSocketAddrs, timeout: Duration) -> io::Result<TcpStream> {
    let timeout = timeout.max(Duration::from_millis(1));
    let mut result = Err(io::Error::new(ErrorKind::NotFound, "the host name does not resolve to any address"));
    for address in addresses.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let stream = result?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

/// Removes the brackets that a URL has around an IPv6 address.
pub(crate) fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Returns whether a read or write has only run into the socket's timeout or a signal, and can be repeated.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    // On Unix, `TimedOut` means that the peer is dead.
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
        || (cfg!(windows) && error.kind() == ErrorKind::TimedOut)
}
