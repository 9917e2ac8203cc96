//! Client TLS: reads the certificates, verifies the server and performs the handshake.

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    StreamOwned,
};

use crate::outbound::config::{TlsConfig, TlsConfigError, Verify};
use crate::outbound::tcp::without_brackets;

/// A [`TlsConfig`] whose files have been read.
#[derive(Clone, Debug)]
pub(crate) struct TlsClient(Arc<ClientConfig>);

impl TlsClient {
    /// Reads the files of `config`.
    pub(crate) fn new(config: &TlsConfig, verify: Verify) -> Result<Self, TlsConfigError> {
        let verifier = Arc::new(Verifier::new(config, verify)?);
        Self::with_verifier(config, verifier, |chain, key| CertifiedKey::from_der(chain, key, &provider()))
    }

    /// Reads the client certificate of `config`, which `certify` checks against its key.
    pub(super) fn with_verifier(
        config: &TlsConfig,
        verifier: Arc<dyn ServerCertVerifier>,
        certify: impl FnOnce(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) -> Result<CertifiedKey, Error>,
    ) -> Result<Self, TlsConfigError> {
        let builder = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let Some((certificate, key)) = &config.client_certificate else {
            return Ok(Self(Arc::new(builder.with_no_client_auth())));
        };
        let chain = read_certificates(certificate)?;
        // The parser's error can quote a line of the key.
        let der = PrivateKeyDer::from_pem_slice(&read(key)?)
            .map_err(|_| unusable(key, "it has no unencrypted private key in PEM format"))?;
        let certified = certify(chain, der)
            .map_err(|error| unusable(certificate, format!("with the key {}: {error}", key.display())))?;
        Ok(Self(Arc::new(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified))))))
    }

    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0)
    }

    /// Performs the handshake on `stream`, within its timeouts.
    ///
    /// # Errors
    /// An I/O error, which [`refusal`] explains if its cause is in TLS.
    pub(crate) fn handshake<S: Read + Write>(
        &self,
        host: &str,
        mut stream: S,
    ) -> io::Result<StreamOwned<ClientConnection, S>> {
        let name = ServerName::try_from(without_brackets(host).to_owned()).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("{host:?} is not a valid host name for TLS"))
        })?;
        let mut connection = ClientConnection::new(self.config(), name).map_err(io::Error::other)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream)?;
        }
        Ok(StreamOwned::new(connection, stream))
    }
}

impl From<Arc<ClientConfig>> for TlsClient {
    fn from(config: Arc<ClientConfig>) -> Self {
        Self(config)
    }
}

/// The reason why one side has refused a TLS connection.
pub(crate) enum Refusal {
    /// The client does not accept the server's certificate.
    Certificate {
        why: String,
        /// Whether only its dates are wrong. A renewal on the server ends that, and so does a device's clock that is set
        /// after boot.
        may_pass: bool,
    },
    NoTls,
    /// The server has sent an alert, most likely because it wants a client certificate.
    Alert,
}

/// Explains an error of a handshake, a read or a write.
pub(crate) fn refusal(error: &io::Error) -> Option<Refusal> {
    let refused = |why: &str, may_pass| Refusal::Certificate { why: why.into(), may_pass };
    Some(match error.get_ref()?.downcast_ref::<Error>()? {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            refused("no trusted authority has signed its certificate; set the CA file to that of its issuer", false)
        }
        error if is_authority(error) => {
            refused("its certificate is that of an authority; to trust it, put this certificate in the CA file", false)
        }
        Error::InvalidCertificate(
            why @ (CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. }),
        ) => refused(&why.to_string(), true),
        Error::InvalidCertificate(why) => refused(&format!("its certificate is not accepted: {why}"), false),
        Error::InvalidMessage(_) => Refusal::NoTls,
        Error::AlertReceived(_) => Refusal::Alert,
        _ => return None,
    })
}

/// Returns whether the server has presented a CA certificate as its own. `rustls` has no variant for this error.
fn is_authority(error: &Error) -> bool {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return false };
    format!("{other:?}").contains("CaUsedAsEndEntity")
}

#[allow(deprecated, reason = "ring lacks post-quantum key exchange, but the alternative takes minutes to compile")]
pub(super) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn unusable(path: &Path, why: impl Display) -> TlsConfigError {
    TlsConfigError::Invalid { path: path.into(), why: why.to_string() }
}

#[expect(clippy::disallowed_methods, reason = "the file is the operator's, not in the data directory")]
fn read(path: &Path) -> Result<Vec<u8>, TlsConfigError> {
    let bytes = std::fs::read(path).map_err(|source| TlsConfigError::Unreadable { path: path.into(), source })?;
    Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    let certificates = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>().ok();
    certificates.filter(|all| !all.is_empty()).ok_or_else(|| unusable(path, "it has no certificate in PEM format"))
}

/// Verifies a server by the rules of the web.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) verify: Verify,
    roots: RootCertStore,
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Reads the certificates that `config` trusts.
    pub(super) fn new(config: &TlsConfig, verify: Verify) -> Result<Self, TlsConfigError> {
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
                None => TlsConfigError::NoAuthorities,
            });
        }
        Ok(Self { verify, roots, trusted, algorithms: provider().signature_verification_algorithms })
    }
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
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
