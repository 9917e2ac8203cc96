//! Opens TCP connections.

use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::outbound::socket::PolledSocket;

/// The longest wait for a host name. glibc waits 5 s for a name server before it tries the next, so this allows for two that
/// are down.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// The shortest timeout. The standard library refuses zero.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// The resolution of an address such as `broker:9092`. The system's resolver has no timeout that a caller can set, so it runs on
/// a thread of its own.
pub(crate) struct Lookup(Receiver<io::Result<Vec<SocketAddr>>>);

impl Lookup {
    pub(crate) fn start(address: &str) -> Self {
        let ((sender, receiver), name) = (channel(), address.to_owned());
        let is_literal = address.parse::<SocketAddr>().is_ok();
        // The caller may have given up by then.
        let resolve = move || _ = sender.send(name.to_socket_addrs().map(Vec::from_iter));
        if is_literal || std::thread::Builder::new().name("headwater-dns".into()).spawn(resolve.clone()).is_err() {
            resolve();
        }
        Self(receiver)
    }

    /// Blocks for the result.
    ///
    /// # Errors
    /// The resolver's error, or [`ErrorKind::TimedOut`].
    pub(crate) fn wait(self, timeout: Duration) -> io::Result<Vec<SocketAddr>> {
        let late = |_| Err(io::Error::new(ErrorKind::TimedOut, "the DNS lookup of the host name timed out"));
        self.0.recv_timeout(timeout).unwrap_or_else(late)
    }
}

/// Resolves an address such as `broker:9092`.
///
/// # Errors
/// The resolver's error, or [`ErrorKind::TimedOut`] after 12 s.
pub fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if is_url(address) {
        return Err(io::Error::new(ErrorKind::InvalidInput, NO_URL));
    }
    Lookup::start(address).wait(LOOKUP_TIMEOUT)
}

/// The reason for refusing an address that [is a URL](is_url).
pub(crate) const NO_URL: &str = "use HOST:PORT, such as localhost:9092, without a scheme, a user or a path";

/// Returns whether `address` has parts of a URL. The resolver would look for a host of that name.
pub(crate) fn is_url(address: &str) -> bool {
    address.contains(['/', '@'])
}

/// Connects to the first of `addresses` that answers within `timeout`, which also becomes the socket's read and write
/// timeout.
///
/// # Errors
/// The error of the name's resolution, or of the last address.
pub(crate) fn connect(addresses: impl ToSocketAddrs, timeout: Duration) -> io::Result<PolledSocket> {
    let timeout = timeout.max(TIMEOUT_MIN);
    let mut result = Err(io::Error::new(ErrorKind::NotFound, "the host name does not resolve to any address"));
    for address in addresses.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let stream = result?;
    stream.set_nodelay(true)?;
    PolledSocket::new(stream, timeout)
}

/// Connects to the first of `addresses` that answers within `timeout`.
///
/// On Linux, the kernel then takes only a few bytes more than it has sent. A slow link thus shows as
/// writes that make progress, and not as a response that is overdue.
///
/// # Errors
/// The error of the name's resolution, or of the last address.
#[cfg(feature = "client")]
pub fn connect_to_broker(addresses: impl ToSocketAddrs, timeout: Duration) -> io::Result<PolledSocket> {
    connect(addresses, timeout).inspect(limit_unsent_bytes)
}

/// Does the second part of [`connect_to_broker`].
#[cfg(feature = "client")]
pub(crate) fn limit_unsent_bytes(_socket: &PolledSocket) {
    // Some sandboxes lack this option.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(_socket.get_ref()).set_tcp_notsent_lowat(32 << 10);
}

/// Joins a host and a port for [`resolve`]. An IPv6 address with a zone gets no brackets, because the resolver would see them.
pub(crate) fn address_of(host: &str, port: u16) -> String {
    let host = without_brackets(host);
    if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Removes the brackets that a URL has around an IPv6 address.
pub(crate) fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Returns whether a read or write has only run into the socket's timeout or a signal, and can be repeated.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    // `TimedOut` means that the peer is dead.
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}
