//! The settings of client TLS, and the reasons why they cannot be used.

use std::io;
use std::path::PathBuf;

use crate::common::error::Error;

/// The certificates for outgoing TLS connections. Using it needs the feature `client-tls` or `tls`.
///
/// By default, it trusts the operating system's certificate authorities and presents no client certificate. The files
/// are in PEM format. A connector reads them each time it opens, so they can be replaced without a restart.
///
/// ```
/// use headwater::connect::TlsConfig;
/// let tls = TlsConfig::new().ca_file("ca.pem").client_certificate("client.pem", "client.key");
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use]
pub struct TlsConfig {
    pub(super) ca_file: Option<PathBuf>,
    pub(super) client_certificate: Option<(PathBuf, PathBuf)>,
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

    pub(crate) fn has_ca_file(&self) -> bool {
        self.ca_file.is_some()
    }
}

/// How much of the server's certificate is checked. The levels are those of libpq's `sslmode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verify {
    /// A trusted authority has signed it, and it names the host.
    Full,
    /// A trusted authority has signed it.
    Chain,
    /// Any certificate is accepted, if the server has its key.
    None,
}

/// The reason why a [`TlsConfig`] cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsConfigError {
    #[error("cannot use {} for TLS: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("cannot use {} for TLS: {why}", path.display())]
    Invalid { path: PathBuf, why: String },
    #[error("this system has no certificate authorities; set a CA file")]
    NoAuthorities,
}

impl From<TlsConfigError> for Error {
    fn from(error: TlsConfigError) -> Self {
        match error {
            TlsConfigError::Unreadable { path, source } => Self::io("read", &path, source),
            TlsConfigError::Invalid { path, why } => {
                Self::InvalidConfig { setting: "tls", value: path.display().to_string(), limit: why }
            }
            TlsConfigError::NoAuthorities => {
                Self::InvalidConfig { setting: "tls", value: "no CA file".into(), limit: error.to_string() }
            }
        }
    }
}
