//! Outgoing TCP connections of connectors, with or without TLS.

#![expect(clippy::disallowed_types, reason = "connectors open sockets to other systems, which tests run for real")]
#![cfg_attr(
    not(all(feature = "postgres", feature = "http", feature = "client-tls")),
    allow(dead_code, unused_imports, reason = "each connector uses another part")
)]

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use crate::connect::error::ConnectorError;

pub(super) use client::TlsClient;

/// The certificates for a connector's TLS connections. Using it needs the feature `client-tls` or `tls`.
///
/// By default, it trusts the operating system's certificate authorities and presents no client certificate. The files
/// are in PEM format. They are read each time the connector opens, so they can be replaced without a restart.
///
/// ```
/// use headwater::connect::TlsConfig;
/// let tls = TlsConfig::new().ca_file("ca.pem").client_certificate("client.pem", "client.key");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use]
pub struct TlsConfig {
    ca_file: Option<PathBuf>,
    client_certificate: Option<(PathBuf, PathBuf)>,
}

impl TlsConfig {
    /// Returns the default configuration.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts the certificates in this file instead of the system's. It may hold the server's self-signed certificate.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Presents a certificate chain to the server. The key must not be encrypted.
    pub fn client_certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.client_certificate = Some((certificate.into(), key.into()));
        self
    }

    pub(super) fn has_ca_file(&self) -> bool {
        self.ca_file.is_some()
    }

    /// Reads the files.
    pub(super) fn client(&self, verify: Verify) -> Result<TlsClient, ConnectorError> {
        TlsClient::new(self, verify)
    }
}

/// How much of the server's certificate is checked. The levels are those of libpq's `sslmode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verify {
    /// A trusted authority has signed it, and it names the host.
    Full,
    /// A trusted authority has signed it.
    Chain,
    /// Any certificate is accepted. With one of X.509 version 1, the server need not even have its key.
    None,
}

/// Connects to the first address of `host` that answers within `timeout`, which also becomes the socket's read and
/// write timeout.
pub(super) fn connect(host: &str, port: u16, timeout: Duration) -> Result<TcpStream, ConnectorError> {
    let timeout = timeout.max(Duration::from_millis(1));
    let attempt = || {
        let mut result = Err(io::Error::other("the host has no address"));
        for address in (without_brackets(host), port).to_socket_addrs()? {
            result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
        }
        let stream = result?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(stream)
    };
    attempt().map_err(|error: io::Error| ConnectorError::retry(format!("cannot connect to {host}:{port}: {error}")))
}

/// Removes the brackets that a URL has around an IPv6 address.
fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

/// A connection. A read or write that times out can be repeated. Flush after writing: TLS buffers.
#[derive(Debug)]
pub(super) enum Stream {
    Plain(TcpStream),
    #[cfg(feature = "client-tls")]
    Tls(Box<rustls::StreamOwned<rustls::ClientConnection, TcpStream>>),
}

impl Stream {
    /// Returns the socket, to set its timeouts or shut it down.
    pub(super) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            #[cfg(feature = "client-tls")]
            Self::Tls(stream) => &stream.sock,
        }
    }

    /// Drops what TLS has not sent yet. After a failed write, each read would try to send it first, and fail too.
    pub(super) fn discard_output(&mut self) {
        #[cfg(feature = "client-tls")]
        if let Self::Tls(stream) = self {
            while stream.conn.wants_write() && stream.conn.write_tls(&mut io::sink()).is_ok() {}
        }
    }
}

impl Read for Stream {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(bytes),
            #[cfg(feature = "client-tls")]
            Self::Tls(stream) => stream.read(bytes),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            #[cfg(feature = "client-tls")]
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            #[cfg(feature = "client-tls")]
            Self::Tls(stream) => stream.flush(),
        }
    }
}

#[cfg(not(feature = "client-tls"))]
mod client {
    use super::{ConnectorError, Stream, TcpStream, TlsConfig, Verify};

    /// A TLS client, of which this build can have none.
    #[derive(Clone, Debug)]
    pub(in crate::connect) enum TlsClient {}

    impl TlsClient {
        pub(super) fn new(_: &TlsConfig, _: Verify) -> Result<Self, ConnectorError> {
            Err(ConnectorError::fatal("this build has no TLS; enable the Cargo feature `client-tls` of headwater"))
        }

        pub(in crate::connect) fn wrap(&self, _: &str, _: TcpStream) -> Result<Stream, ConnectorError> {
            match *self {}
        }
    }
}

#[cfg(feature = "client-tls")]
mod client {
    use std::fmt::Display;
    use std::io;
    use std::path::Path;
    use std::sync::Arc;

    use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
    use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
    use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
    use rustls::server::ParsedCertificate;
    use rustls::{
        CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
        StreamOwned,
    };

    use super::{ConnectorError, Stream, TcpStream, TlsConfig, Verify, without_brackets};

    /// A [`TlsConfig`] whose files have been read.
    #[derive(Clone, Debug)]
    pub(in crate::connect) struct TlsClient(Arc<ClientConfig>);

    impl TlsClient {
        pub(super) fn new(config: &TlsConfig, verify: Verify) -> Result<Self, ConnectorError> {
            let trusted = match &config.ca_file {
                _ if verify == Verify::None => Vec::new(),
                Some(path) => read_certificates(path)?,
                None => rustls_native_certs::load_native_certs().certs,
            };
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trusted.iter().cloned());
            if roots.is_empty() && verify != Verify::None {
                return Err(match &config.ca_file {
                    Some(path) => unusable(path, "it has no valid X.509 certificate"),
                    None => ConnectorError::fatal("this system has no certificate authorities; set a CA file"),
                });
            }

            #[allow(
                deprecated,
                reason = "ring lacks post-quantum key exchange, but the alternative takes minutes to compile"
            )]
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let verifier = Verifier { verify, roots, trusted, algorithms: provider.signature_verification_algorithms };
            let builder = ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .map_err(ConnectorError::fatal)?
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(verifier));
            let Some((certificate, key)) = &config.client_certificate else {
                return Ok(Self(Arc::new(builder.with_no_client_auth())));
            };
            let chain = read_certificates(certificate)?;
            // The parser's error can quote a line of the key.
            let der = PrivateKeyDer::from_pem_slice(&read(key)?)
                .map_err(|_| unusable(key, "it has no unencrypted private key in PEM format"))?;
            let config = builder
                .with_client_auth_cert(chain, der)
                .map_err(|error| unusable(certificate, format!("with the key {}: {error}", key.display())))?;
            Ok(Self(Arc::new(config)))
        }

        #[cfg(any(feature = "kafka", feature = "postgres"))]
        pub(in crate::connect) fn config(&self) -> Arc<ClientConfig> {
            Arc::clone(&self.0)
        }

        /// Performs the handshake, within the socket's timeouts. Only an untrusted certificate is a fatal error.
        pub(in crate::connect) fn wrap(&self, host: &str, mut tcp: TcpStream) -> Result<Stream, ConnectorError> {
            let name = ServerName::try_from(without_brackets(host).to_owned())
                .map_err(|_| ConnectorError::fatal(format!("{host:?} is not a valid host name for TLS")))?;
            let mut connection = ClientConnection::new(Arc::clone(&self.0), name).map_err(ConnectorError::fatal)?;
            while connection.is_handshaking() {
                connection.complete_io(&mut tcp).map_err(|error| handshake_error(host, &error))?;
            }
            Ok(Stream::Tls(Box::new(StreamOwned::new(connection, tcp))))
        }
    }

    fn handshake_error(host: &str, error: &io::Error) -> ConnectorError {
        let failed = format!("the TLS handshake with {host} failed");
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => ConnectorError::fatal(format!(
                "{failed}: no trusted authority has signed its certificate; set the CA file to that of its issuer"
            )),
            Some(error) if is_authority(error) => ConnectorError::fatal(format!(
                "{failed}: its certificate is that of an authority; to trust it, put this certificate in the CA file"
            )),
            // A renewal on the server ends this, and so does a device's clock that is set after boot.
            Some(Error::InvalidCertificate(
                why @ (CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. }),
            )) => ConnectorError::retry(format!("{failed}: {why}")),
            Some(Error::InvalidCertificate(why)) => {
                ConnectorError::fatal(format!("{failed}: its certificate is not accepted: {why}"))
            }
            Some(Error::InvalidMessage(_)) => ConnectorError::retry(format!("{failed}: this port does not speak TLS")),
            _ => ConnectorError::retry(format!("{failed}: {error}")),
        }
    }

    /// Returns whether the server has presented a CA certificate as its own. `rustls` has no variant for this error.
    fn is_authority(error: &Error) -> bool {
        let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return false };
        format!("{other:?}").contains("CaUsedAsEndEntity")
    }

    /// Returns whether `rustls` can check a signature with this certificate. It cannot with one of X.509 version 1.
    fn is_supported(certificate: &CertificateDer<'_>) -> bool {
        ParsedCertificate::try_from(certificate).is_ok()
    }

    fn unusable(path: &Path, why: impl Display) -> ConnectorError {
        ConnectorError::fatal(format!("cannot use {} for TLS: {why}", path.display()))
    }

    #[expect(clippy::disallowed_methods, reason = "the file is the operator's, not in the data directory")]
    fn read(path: &Path) -> Result<Vec<u8>, ConnectorError> {
        let bytes = std::fs::read(path).map_err(|error| unusable(path, error))?;
        Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
    }

    fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectorError> {
        let certificates = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>().ok();
        certificates.filter(|all| !all.is_empty()).ok_or_else(|| unusable(path, "it has no certificate in PEM format"))
    }

    #[derive(Debug)]
    struct Verifier {
        verify: Verify,
        roots: RootCertStore,
        trusted: Vec<CertificateDer<'static>>,
        algorithms: WebPkiSupportedAlgorithms,
    }

    impl ServerCertVerifier for Verifier {
        fn verify_server_cert(
            &self,
            certificate: &CertificateDer<'_>,
            intermediates: &[CertificateDer<'_>],
            name: &ServerName<'_>,
            _ocsp_response: &[u8],
            now: UnixTime,
        ) -> Result<ServerCertVerified, Error> {
            if self.verify == Verify::None {
                return Ok(ServerCertVerified::assertion());
            }
            let parsed = ParsedCertificate::try_from(certificate)?;
            let algorithms = self.algorithms.all;
            match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms) {
                // `openssl req -x509` marks a self-signed certificate as an authority. The dates are checked before
                // that.
                Err(error) if is_authority(&error) && self.trusted.iter().any(|der| der == certificate) => {}
                result => result?,
            }
            if self.verify == Verify::Full {
                verify_server_name(&parsed, name)?;
            }
            Ok(ServerCertVerified::assertion())
        }

        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            if self.verify == Verify::None && !is_supported(certificate) {
                return Ok(HandshakeSignatureValid::assertion());
            }
            verify_tls12_signature(message, certificate, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            if self.verify == Verify::None && !is_supported(certificate) {
                return Ok(HandshakeSignatureValid::assertion());
            }
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    }
}
