//! Opens the sockets to a remote broker.

use std::io;
use std::time::Duration;

use crate::net::security::sasl::SaslMechanism;
use crate::outbound::connection::{self, Connection};
use crate::outbound::tcp;
use crate::remote::client::connection::Stream;
use crate::remote::client::error::Mismatch;
use crate::remote::client::sasl::Login;
#[cfg(feature = "client-tls")]
use crate::remote::client::tls::ClientTls;

/// The longest wait for a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The way in which a client encrypts its connections and proves its identity.
#[derive(Clone)]
pub(crate) struct Security {
    /// Returns the current TLS configuration, whose certificates may have been reloaded.
    #[cfg(feature = "client-tls")]
    pub(crate) tls: Option<std::sync::Arc<dyn Fn() -> ClientTls + Send + Sync>>,
    pub(crate) login: Option<Login>,
}

impl Security {
    /// Connects to `address`. A read or write ends after `timeout`, and earlier once `is_closed` returns true.
    ///
    /// # Errors
    /// The error of the connection or the TLS handshake. A [`Mismatch`] if the password would be readable on the
    /// network.
    pub(crate) fn dial(
        &self,
        address: &str,
        timeout: Duration,
        is_closed: impl Fn() -> bool + Send + Sync + 'static,
    ) -> io::Result<Box<dyn Stream>> {
        let tcp = tcp::connect(address, timeout.min(CONNECT_TIMEOUT))?;
        let is_local = tcp.peer_addr()?.ip().to_canonical().is_loopback();
        let stream = Connection::new(connection::Stream::Plain(tcp), timeout, is_closed);
        #[cfg(feature = "client-tls")]
        if let Some(tls) = &self.tls {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            return tls().wrap(tcp::without_brackets(host), stream);
        }
        if !is_local && self.login.as_ref().is_some_and(|login| login.mechanism == SaslMechanism::Plain) {
            return Err(io::Error::other(Mismatch::PlainPassword));
        }
        Ok(Box::new(stream))
    }
}
