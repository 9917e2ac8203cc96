//! TLS for the client's connections, with errors that explain mismatched settings.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ClientConnection, Error as TlsError, OtherError, StreamOwned,
};

use super::connection::Stream;
use super::error::Mismatch;
use crate::common::error::Result;
use crate::net::security::tls::{Tls, anonymous_client_config};

/// The TLS configuration of a client. Needs the feature `tls`.
#[derive(Clone, Debug)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Creates a configuration that trusts the CAs in a PEM file and presents no client certificate.
    ///
    /// # Errors
    /// As [`Tls::pem`].
    pub fn new(authorities: &Path) -> Result<Self> {
        Ok(Self(anonymous_client_config(authorities)?))
    }

    /// Creates a configuration that trusts the CAs in a PEM file and presents a client certificate.
    ///
    /// # Errors
    /// As [`Tls::pem`].
    pub fn with_certificate(certificate: &Path, key: &Path, authorities: &Path) -> Result<Self> {
        Ok(Self(Tls::pem(certificate, key, authorities)?.client_config()))
    }

    /// Performs the TLS handshake on `stream`, and verifies that the broker's certificate names `host`.
    ///
    /// # Errors
    /// An I/O error from the stream, or an [`io::Error`] that wraps a [`Mismatch`].
    pub fn wrap(&self, host: &str, mut stream: impl Stream + 'static) -> io::Result<Box<dyn Stream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut connection = ClientConnection::new(Arc::clone(&self.0), name).map_err(io::Error::other)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream).map_err(|error| match error.kind() {
                // A plaintext broker closes the connection when it receives a ClientHello.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                    io::Error::other(Mismatch::SpeaksNoTls)
                }
                _ => explained(error),
            })?;
        }
        Ok(Box::new(Secured { stream: StreamOwned::new(connection, stream), has_received: false }))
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
    let mismatch = match error.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>()) {
        Some(TlsError::InvalidCertificate(why)) => Mismatch::Certificate { why: describe_certificate_error(why) },
        Some(TlsError::InvalidMessage(_)) => Mismatch::SpeaksNoTls,
        Some(TlsError::AlertReceived(_)) => Mismatch::WantsCertificate,
        _ => return error,
    };
    io::Error::other(mismatch)
}

fn describe_certificate_error(why: &CertificateError) -> String {
    match why {
        CertificateError::UnknownIssuer => "it is not signed by a trusted CA".into(),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "it has expired".into(),
        CertificateError::Other(OtherError(other))
            if other.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
        {
            "it is a CA certificate, not a host certificate; with openssl, set basicConstraints=CA:FALSE".into()
        }
        why => why.to_string(),
    }
}
