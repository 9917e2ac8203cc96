//! TLS configuration for all listeners and clients: the certificate to present and the CAs to trust.
//!
//! Each handshake builds its own rustls configuration, so a reload applies to the next connection. That costs
//! microseconds, while the handshake costs milliseconds. Session resumption is disabled, so every connection has its
//! certificate verified, including its expiry.

use std::borrow::Cow;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::common::error::{Error, Result};
use crate::platform::fs::Fs;
use crate::platform::fs::disk::Disk;
use crate::platform::sync::plain::RwLock;

/// Kafka's setting name for the certificate chain, used in error messages.
const CERTIFICATE: &str = "ssl.keystore.certificate.chain";
const KEY: &str = "ssl.keystore.key";
const AUTHORITIES: &str = "ssl.truststore.certificates";

/// The TLS configuration of one endpoint: its certificate, its private key and the CA certificates that it trusts.
/// Needs the feature `tls`.
///
/// All three are in PEM format. Clones share their state, so [`reload`](Self::reload) affects all of them.
///
/// ```
/// use headwater::{Error, Tls};
/// # let made = rcgen::generate_simple_self_signed(["node-a".to_string()])?;
/// # let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
/// # let other_key = rcgen::KeyPair::generate()?.serialize_pem();
/// # let dir = tempfile::tempdir()?;
/// # let path = |name: &str| dir.path().join(name);
/// std::fs::write(path("node-a.pem"), &certificate)?;
/// std::fs::write(path("node-a.key"), &key)?;
/// let tls = Tls::pem(path("node-a.pem"), path("node-a.key"), path("node-a.pem"))?;
///
/// // If the key does not match the certificate, the reload fails and the old pair stays in use.
/// std::fs::write(path("node-a.key"), &other_key)?;
/// assert!(matches!(tls.reload(), Err(Error::InvalidConfig { setting: "ssl.keystore.key", .. })));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    certificate: Pem,
    key: Pem,
    authorities: Pem,
    /// The most recently loaded certificate, private key and trusted CAs. The lock is held only to clone or replace
    /// them.
    current: RwLock<Identity>,
}

/// The parsed certificate, key and trusted CAs.
#[derive(Clone)]
struct Identity {
    provider: Arc<CryptoProvider>,
    own: Arc<SingleCertAndKey>,
    authorities: Arc<RootCertStore>,
}

/// Whether a listener's clients must present a certificate. Needs the feature `tls`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[doc(alias = "ssl.client.auth")]
pub enum ClientAuth {
    /// The listener does not request a client certificate.
    #[default]
    None,
    /// A client certificate is optional, but must be valid if it is presented.
    Requested,
    /// The listener rejects clients without a certificate signed by a trusted CA.
    Required,
}

impl Tls {
    /// Loads three PEM files: the certificate followed by any intermediates, its unencrypted private key, and the
    /// trusted CA certificates.
    ///
    /// The certificate must name the host that peers use to reach this process.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be read. [`Error::InvalidConfig`] if a file has the wrong content, or the key
    /// does not match the certificate. Both errors name the file.
    pub fn pem(certificate: impl AsRef<Path>, key: impl AsRef<Path>, authorities: impl AsRef<Path>) -> Result<Self> {
        // Absolute, so that a reload finds the same files after the process has changed its working directory.
        let file = |path: &Path| Pem::File(std::path::absolute(path).unwrap_or_else(|_| path.into()));
        Self::load(file(certificate.as_ref()), file(key.as_ref()), file(authorities.as_ref()))
    }

    /// Loads the certificate chain, private key and trusted CA certificates from PEM data in memory instead of files.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`], as for [`pem`](Self::pem).
    pub fn pem_bytes(
        certificate: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
        authorities: impl AsRef<[u8]>,
    ) -> Result<Self> {
        let given = |bytes: &[u8]| Pem::Given(bytes.into());
        Self::load(given(certificate.as_ref()), given(key.as_ref()), given(authorities.as_ref()))
    }

    fn load(certificate: Pem, key: Pem, authorities: Pem) -> Result<Self> {
        let current = RwLock::new(Identity::read(&certificate, &key, &authorities)?);
        Ok(Self(Arc::new(Shared { certificate, key, authorities, current })))
    }

    /// Reads the PEM files again, for example after a certificate renewal. New connections use the new certificates,
    /// and open connections are not affected. Has no effect on a configuration from [`pem_bytes`](Self::pem_bytes).
    ///
    /// # Errors
    /// As for [`pem`](Self::pem). The previous certificates stay in use.
    pub fn reload(&self) -> Result<()> {
        let identity = Identity::read(&self.0.certificate, &self.0.key, &self.0.authorities)?;
        *self.0.current.write() = identity;
        Ok(())
    }

    /// Builds the rustls configuration for one incoming connection.
    pub(crate) fn server_config(&self, clients: ClientAuth) -> Arc<ServerConfig> {
        let Identity { provider, own, authorities } = self.0.current.read().clone();
        let verifier = || WebPkiClientVerifier::builder_with_provider(authorities, Arc::clone(&provider));
        let verifier = match clients {
            ClientAuth::Required => Some(verifier()),
            ClientAuth::Requested => Some(verifier().allow_unauthenticated()),
            ClientAuth::None => None,
        };
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("ring supports the default TLS versions");
        let builder = match verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier.build().expect("there are roots and no CRLs")),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(own);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Builds the rustls configuration for one outgoing connection.
    pub(crate) fn client_config(&self) -> Arc<ClientConfig> {
        let Identity { provider, own, authorities } = self.0.current.read().clone();
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("ring supports the default TLS versions").with_root_certificates(authorities);
        let mut config = builder.with_client_cert_resolver(own);
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Shared { certificate, key, authorities, .. } = &*self.0;
        write!(f, "Tls({certificate}, {key}, {authorities})")
    }
}

impl Identity {
    fn read(certificate: &Pem, key: &Pem, authorities: &Pem) -> Result<Self> {
        let provider = provider();
        let chain = certificates(CERTIFICATE, certificate)?;
        // Omit the parser's error, because it could quote the private key.
        let private = PrivateKeyDer::from_pem_slice(&key.read()?).map_err(|_| {
            key.refused(KEY, "no private key found; use PEM format and remove any passphrase from the key".into())
        })?;
        let own = CertifiedKey::from_der(chain, private, &provider).map_err(|error| {
            key.refused(KEY, format!("the key does not match the certificate {certificate}: {error}"))
        })?;
        Ok(Self { provider, own: Arc::new(own.into()), authorities: roots(authorities)? })
    }
}

fn roots(authorities: &Pem) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for root in certificates(AUTHORITIES, authorities)? {
        let added = roots.add(root);
        added.map_err(|error| authorities.refused(AUTHORITIES, format!("invalid CA certificate: {error}")))?;
    }
    Ok(Arc::new(roots))
}

/// Returns the cryptography provider, which is `ring`.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but the provider that has it takes minutes to compile"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Parses the certificates in `pem`, and fails if there is none. `setting` is the Kafka setting name to report in
/// errors.
fn certificates(setting: &'static str, pem: &Pem) -> Result<Vec<CertificateDer<'static>>> {
    let found: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem.read()?).collect();
    let found = found.map_err(|error| pem.refused(setting, format!("invalid PEM: {error}")))?;
    if found.is_empty() {
        return Err(pem.refused(setting, "no certificate found; expected a PEM block with BEGIN CERTIFICATE".into()));
    }
    Ok(found)
}

/// The source of PEM data: a file, or bytes in memory.
enum Pem {
    File(PathBuf),
    Given(Box<[u8]>),
}

impl Pem {
    fn read(&self) -> Result<Cow<'_, [u8]>> {
        match self {
            Self::File(path) => Ok(Disk.read(path).map_err(|error| Error::io("read", path, error))?.into()),
            Self::Given(bytes) => Ok(Cow::Borrowed(bytes)),
        }
    }

    fn refused(&self, setting: &'static str, limit: String) -> Error {
        Error::InvalidConfig { setting, value: self.to_string(), limit }
    }
}

/// Shows the file path, or the length of in-memory PEM data. It never shows the content, which may be a private key.
impl fmt::Display for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Given(bytes) => write!(f, "({} bytes)", bytes.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::security::test_ca::Authority;
    use tokio_rustls::rustls::pki_types::ServerName;
    use tokio_rustls::rustls::{self, ClientConnection, ServerConnection};

    /// Runs a TLS handshake in memory.
    fn shake(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> std::result::Result<(), rustls::Error> {
        let mut client = ClientConnection::new(client, ServerName::try_from("node-a").unwrap())?;
        let mut server = ServerConnection::new(server)?;
        while client.is_handshaking() || server.is_handshaking() {
            let mut sent = Vec::new();
            client.write_tls(&mut sent).unwrap();
            let mut sent = &sent[..];
            while !sent.is_empty() {
                server.read_tls(&mut sent).unwrap();
                server.process_new_packets()?;
            }
            let mut sent = Vec::new();
            server.write_tls(&mut sent).unwrap();
            let mut sent = &sent[..];
            while !sent.is_empty() {
                client.read_tls(&mut sent).unwrap();
                client.process_new_packets()?;
            }
        }
        Ok(())
    }

    #[test]
    fn client_without_certificate_is_rejected_only_when_required() {
        let authority = Authority::new("ours");
        let node = authority.tls("node-a");
        for clients in [ClientAuth::Required, ClientAuth::Requested, ClientAuth::None] {
            shake(node.client_config(), node.server_config(clients)).unwrap();
            let untrusted = shake(authority.anonymous_client(), node.server_config(clients));
            let refused = untrusted == Err(rustls::Error::NoCertificatesPresented);
            assert_eq!(refused, clients == ClientAuth::Required, "{clients:?}: {untrusted:?}");
        }
        let other = Authority::new("another").tls("node-a");
        shake(authority.anonymous_client(), other.server_config(ClientAuth::None)).unwrap_err();
        shake(authority.tls("node-b").client_config(), authority.tls("node-b").server_config(ClientAuth::Required))
            .unwrap_err();
    }

    #[test]
    fn reload_applies_to_next_connection_and_ignores_bad_files() {
        let (old, new) = (Authority::new("old"), Authority::new("new"));
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let write = |authority: &Authority| {
            let signed = authority.sign("node-a");
            std::fs::write(path("node.pem"), signed.certificate).unwrap();
            std::fs::write(path("node.key"), signed.key).unwrap();
            std::fs::write(path("ca.pem"), &authority.certificate).unwrap();
        };
        write(&old);
        let tls = Tls::pem(path("node.pem"), path("node.key"), path("ca.pem")).unwrap();
        write(&new);
        shake(old.anonymous_client(), tls.server_config(ClientAuth::None)).unwrap();
        tls.reload().unwrap();
        shake(new.anonymous_client(), tls.server_config(ClientAuth::None)).unwrap();
        std::fs::write(path("node.key"), "half a fi").unwrap();
        tls.reload().unwrap_err();
        shake(new.anonymous_client(), tls.server_config(ClientAuth::None)).unwrap();
    }

    #[test]
    fn errors_name_the_file_without_quoting_it() {
        let authority = Authority::new("ours");
        let (one, other) = (authority.sign("a"), authority.sign("a"));
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let certificate = file("a.pem", &one.certificate);
        let (key, other_key) = (file("a.key", &one.key), file("other.key", &other.key));
        let missing = dir.path().join("missing.pem");
        Tls::pem(&certificate, &key, &certificate).unwrap();
        let refusals = [
            (Tls::pem(&missing, &key, &certificate), "missing.pem", "cannot read"),
            (Tls::pem(&key, &key, &certificate), "a.key", "no certificate"),
            (Tls::pem(&certificate, &certificate, &certificate), "a.pem", "no private key"),
            (Tls::pem(&certificate, &other_key, &certificate), "other.key", "does not match the certificate"),
            (Tls::pem(&certificate, &key, &key), "a.key", "no certificate"),
        ];
        for (refused, file, reason) in refusals {
            let words = refused.unwrap_err().to_string();
            assert!(words.contains(file) && words.contains(reason), "{words}");
        }
        let shown = format!("{:?}", Tls::pem_bytes(&one.certificate, &one.key, &one.certificate).unwrap());
        assert!(!shown.contains("BEGIN"), "{shown}");
    }
}
