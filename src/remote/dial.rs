//! Opens the sockets to a remote broker.

use std::io::{self, Read, Write};
use std::time::Duration;

use super::slow_upload::{IsAlive, UploadAware};
use crate::outbound::connection::{self, Connection};
use crate::outbound::tcp;
use crate::remote::client::connection::Stream;
use crate::remote::client::error::Mismatch;
use crate::remote::client::sasl::Credentials;
#[cfg(feature = "client-tls")]
use crate::remote::client::tls::ClientTls;

/// The longest wait for a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An ApiVersions request of version 0 without a client ID, which every Kafka broker answers before a login.
pub(super) const API_VERSIONS_FRAME: &[u8] = &[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// Writes `greeting`, and returns the first bytes of the answer.
pub(super) fn greet(stream: &mut Box<dyn Stream>, greeting: &[u8]) -> io::Result<[u8; 4]> {
    let mut answer = [0; 4];
    stream.write_all(greeting)?;
    stream.flush()?;
    stream.read_exact(&mut answer).map(|()| answer)
}

/// The way in which a client encrypts its connections and proves its identity.
#[derive(Clone, Default)]
pub(crate) struct Security {
    /// Returns the current TLS configuration, whose certificates may have been reloaded.
    #[cfg(feature = "client-tls")]
    pub(crate) tls: Option<std::sync::Arc<dyn Fn() -> ClientTls + Send + Sync>>,
    pub(crate) login: Option<Credentials>,
}

impl Security {
    /// Connects like [`dial_watched`](Self::dial_watched), with no other limit than `timeout`.
    pub(crate) fn dial(&self, address: &str, timeout: Duration) -> io::Result<Box<dyn Stream>> {
        self.dial_watched(address, timeout, || false, Box::new(|| false))
    }

    /// Connects to `address`. A read or write ends after `timeout`, or after two silent seconds once `is_closed` returns true.
    /// A slow upload gets more time while the broker `is_alive`.
    ///
    /// # Errors
    /// The error of the connection or the TLS handshake. A [`Mismatch`] if the password or token would be readable on the
    /// network.
    pub(super) fn dial_watched(
        &self,
        address: &str,
        timeout: Duration,
        is_closed: impl Fn() -> bool + Send + Sync + 'static,
        is_alive: IsAlive,
    ) -> io::Result<Box<dyn Stream>> {
        let tcp = tcp::connect_to_broker(&*tcp::resolve(address)?, timeout.min(CONNECT_TIMEOUT))?;
        let is_local = tcp.peer_addr()?.ip().to_canonical().is_loopback();
        let stream = Connection::new(connection::Stream::Plain(tcp), timeout, is_closed);
        let stream = UploadAware::new(stream, timeout, is_alive);
        #[cfg(feature = "client-tls")]
        if let Some(tls) = &self.tls {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            return tls().wrap(tcp::without_brackets(host), stream);
        }
        if !is_local && self.login.as_ref().is_some_and(Credentials::are_readable) {
            return Err(io::Error::other(Mismatch::PlainPassword));
        }
        Ok(Box::new(stream))
    }
}
