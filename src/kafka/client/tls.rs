//! TLS around a client's connection: who the broker has to be, and who the client is.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, ClientConnection, Error as TlsError, OtherError, StreamOwned,
};

use super::connection::{Mismatch, Stream};
use crate::common::error::Result;
use crate::net::security::tls::{Tls, stranger_config};

/// How a client speaks TLS. With the feature `tls`.
#[derive(Clone, Debug)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Believes the authorities in a file of PEM, and shows no certificate.
    ///
    /// # Errors
    /// As [`Tls::pem`].
    pub fn new(authorities: &Path) -> Result<Self> {
        Ok(Self(stranger_config(authorities)?))
    }

    /// Shows a certificate as well.
    ///
    /// # Errors
    /// As [`Tls::pem`].
    pub fn with_certificate(certificate: &Path, key: &Path, authorities: &Path) -> Result<Self> {
        Ok(Self(Tls::pem(certificate, key, authorities)?.client_config()))
    }

    /// Begins to speak it, with whoever is to be `host`.
    ///
    /// # Errors
    /// Of the stream, and a [`Mismatch`] inside of one.
    pub fn wrap(&self, host: &str, mut stream: impl Stream + 'static) -> io::Result<Box<dyn Stream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut connection = ClientConnection::new(Arc::clone(&self.0), name).map_err(io::Error::other)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream).map_err(|error| match error.kind() {
                // It has taken the greeting for something else.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                    io::Error::other(Mismatch::SpeaksNoTls)
                }
                _ => explained(error),
            })?;
        }
        Ok(Box::new(Secured { stream: StreamOwned::new(connection, stream), is_heard: false }))
    }
}

/// A stream with TLS around it.
struct Secured<S: Stream> {
    stream: StreamOwned<ClientConnection, S>,
    /// Whether the other end has said anything: it looks at the client's certificate after the client is done.
    is_heard: bool,
}

impl<S: Stream> Secured<S> {
    fn explained(&self, error: io::Error) -> io::Error {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        match error.kind() {
            BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof if !self.is_heard => {
                io::Error::other(Mismatch::WantsCertificate)
            }
            _ => explained(error),
        }
    }
}

impl<S: Stream> Read for Secured<S> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self.stream.read(bytes) {
            Ok(0) if !self.is_heard && !bytes.is_empty() => Err(self.explained(io::ErrorKind::UnexpectedEof.into())),
            Ok(count) => {
                self.is_heard = true;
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

/// What an error of TLS means for whoever wanted to connect.
fn explained(error: io::Error) -> io::Error {
    let mismatch = match error.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>()) {
        Some(TlsError::InvalidCertificate(why)) => Mismatch::Certificate { why: in_words(why) },
        Some(TlsError::InvalidMessage(_)) => Mismatch::SpeaksNoTls,
        Some(TlsError::AlertReceived(_)) => Mismatch::WantsCertificate,
        _ => return error,
    };
    io::Error::other(mismatch)
}

fn in_words(why: &CertificateError) -> String {
    match why {
        CertificateError::UnknownIssuer => "nobody who is believed has signed it".into(),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "it has expired".into(),
        CertificateError::Other(OtherError(other))
            if other.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
        {
            "it is an authority's own, which signs those of hosts (to openssl, say basicConstraints=CA:FALSE)".into()
        }
        why => why.to_string(),
    }
}
