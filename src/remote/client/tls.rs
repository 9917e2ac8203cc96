//! TLS for the client's connections, with errors that explain mismatched settings.

use std::io::{self, Read, Write};
use std::path::Path;

use rustls::{ClientConnection, StreamOwned};

use super::connection::Stream;
use super::error::Mismatch;
use crate::common::error::Result;
use crate::outbound::config::{TlsConfig, Verify};
use crate::outbound::tls::{Refusal, TlsClient, refusal};

/// The TLS configuration of a client. Needs the feature `client-tls`.
#[derive(Clone, Debug)]
pub struct ClientTls(TlsClient);

impl ClientTls {
    /// Reads the files of `config`.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if a file cannot be read, and [`Error::InvalidConfig`](crate::Error::InvalidConfig)
    /// if it cannot be used.
    pub fn load(config: &TlsConfig) -> Result<Self> {
        Ok(Self(TlsClient::new(config, Verify::Full)?))
    }

    /// Creates a configuration that trusts the CAs in a PEM file and presents no client certificate.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn new(authorities: &Path) -> Result<Self> {
        Self::load(&TlsConfig::new().ca_file(authorities))
    }

    #[cfg(feature = "tls")]
    pub(crate) fn from_config(config: std::sync::Arc<rustls::ClientConfig>) -> Self {
        Self(config.into())
    }

    /// Performs the TLS handshake on `stream`, and verifies that the broker's certificate names `host`.
    ///
    /// # Errors
    /// An I/O error from the stream, or an [`io::Error`] that wraps a [`Mismatch`].
    pub fn wrap(&self, host: &str, stream: impl Stream + 'static) -> io::Result<Box<dyn Stream>> {
        let stream = self.0.handshake(host, stream).map_err(|error| match error.kind() {
            // A plaintext broker closes the connection when it receives a ClientHello, but so does any broker at its limit.
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                io::Error::other(Mismatch::NoHandshake)
            }
            _ => explained(error),
        })?;
        Ok(Box::new(Secured { stream, has_received: false }))
    }
}

/// A TLS stream. If the broker closes the connection before sending any data, the error is reported as a rejected
/// client certificate.
struct Secured<S: Stream> {
    stream: StreamOwned<ClientConnection, S>,
    /// Whether the broker has sent any data. In TLS 1.3, the client finishes the handshake before the broker checks the
    /// client's certificate, so only received data proves that the certificate was accepted.
    has_received: bool,
}

impl<S: Stream> Secured<S> {
    fn explained(&self, error: io::Error) -> io::Error {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        match error.kind() {
            BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof if !self.has_received => {
                io::Error::other(Mismatch::WantsCertificate)
            }
            _ => explained(error),
        }
    }
}

impl<S: Stream> Read for Secured<S> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self.stream.read(bytes) {
            Ok(0) if !self.has_received && !bytes.is_empty() => {
                Err(self.explained(io::ErrorKind::UnexpectedEof.into()))
            }
            Ok(count) => {
                self.has_received = true;
                Ok(count)
            }
            Err(error) => Err(self.explained(error)),
        }
    }
}

impl<S: Stream> Write for Secured<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes).map_err(|error| self.explained(error))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush().map_err(|error| self.explained(error))
    }
}

/// Converts a rustls error into a [`Mismatch`] if one explains it. Other errors are unchanged.
fn explained(error: io::Error) -> io::Error {
    io::Error::other(match refusal(&error) {
        Some(Refusal::Certificate { why, .. }) => Mismatch::Certificate { why },
        Some(Refusal::NoTls) => Mismatch::SpeaksNoTls,
        Some(Refusal::Alert) => Mismatch::WantsCertificate,
        None => return error,
    })
}
