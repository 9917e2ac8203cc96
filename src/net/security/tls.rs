//! TLS as every port here speaks it: the certificate that is shown, and the authorities whose certificates are believed.
//!
//! Each handshake has a configuration of its own, which costs microseconds beside its milliseconds: so what was reloaded
//! counts from the next connection on. No session is resumed: whoever comes has its certificate checked, and one that
//! has expired opens nothing.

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

/// Kafka's names for the three texts.
const CERTIFICATE: &str = "ssl.keystore.certificate.chain";
const KEY: &str = "ssl.keystore.key";
const AUTHORITIES: &str = "ssl.truststore.certificates";

/// What one side of a connection shows and believes: its certificate and key, and the authorities that sign others'.
/// With the feature `tls`.
///
/// All three are in PEM. A clone is the same: [`reload`](Self::reload) holds for all of them.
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
/// // The certificate was renewed, and its key is not there yet: what was loaded stays in use.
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
    /// Held for a clone only.
    current: RwLock<Identity>,
}

/// What was read from the three texts.
#[derive(Clone)]
struct Identity {
    provider: Arc<CryptoProvider>,
    own: Arc<SingleCertAndKey>,
    authorities: Arc<RootCertStore>,
}

/// Whether the clients of a port have to show a certificate. With the feature `tls`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[doc(alias = "ssl.client.auth")]
pub enum ClientAuth {
    /// Nobody is asked.
    #[default]
    None,
    /// One that is shown has to be good.
    Requested,
    /// Who has none that an authority has signed is sent away.
    Required,
}

impl Tls {
    /// From three files: the certificate (with those between it and the authority behind it), its private key without
    /// a password, and the authorities' certificates.
    ///
    /// The certificate has to name the host under which others reach this process.
    ///
    /// # Errors
    /// [`Error::Io`] for a file that cannot be read, [`Error::InvalidConfig`] for one that does not hold what it should,
    /// or a key that does not belong to the certificate. Both name the file.
    pub fn pem(certificate: impl AsRef<Path>, key: impl AsRef<Path>, authorities: impl AsRef<Path>) -> Result<Self> {
        // Absolute, so that a reload finds the same files after the process has changed its working directory.
        let file = |path: &Path| Pem::File(std::path::absolute(path).unwrap_or_else(|_| path.into()));
        Self::load(file(certificate.as_ref()), file(key.as_ref()), file(authorities.as_ref()))
    }

    /// The same from the texts themselves, for those who keep them elsewhere than in files.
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

    /// Reads the files again, as after a certificate was renewed. Connections that are made from now on show and believe
    /// what stands there; those that are open stay. Changes nothing where the texts themselves were given.
    ///
    /// # Errors
    /// As for [`pem`](Self::pem); what was loaded before stays in use.
    pub fn reload(&self) -> Result<()> {
        let identity = Identity::read(&self.0.certificate, &self.0.key, &self.0.authorities)?;
        *self.0.current.write() = identity;
        Ok(())
    }

    /// For one connection that was accepted.
    pub(crate) fn server_config(&self, clients: ClientAuth) -> Arc<ServerConfig> {
        let Identity { provider, own, authorities } = self.0.current.read().clone();
        let verifier = || WebPkiClientVerifier::builder_with_provider(authorities, Arc::clone(&provider));
        let verifier = match clients {
            ClientAuth::Required => Some(verifier()),
            ClientAuth::Requested => Some(verifier().allow_unauthenticated()),
            ClientAuth::None => None,
        };
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("ring knows ciphers of every version");
        let builder = match verifier {
            Some(verifier) => {
                builder.with_client_cert_verifier(verifier.build().expect("there are authorities, and no revocations"))
            }
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(own);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// For one connection that is made.
    pub(crate) fn client_config(&self) -> Arc<ClientConfig> {
        let Identity { provider, own, authorities } = self.0.current.read().clone();
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("ring knows ciphers of every version").with_root_certificates(authorities);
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
        // What was wrong with it is not said: the words might quote it.
        let private = PrivateKeyDer::from_pem_slice(&key.read()?).map_err(|_| {
            key.refused(KEY, "it holds no private key in PEM, or one with a password, which has to be taken off".into())
        })?;
        let own = CertifiedKey::from_der(chain, private, &provider)
            .map_err(|error| key.refused(KEY, format!("it does not go with the certificate {certificate}: {error}")))?;
        Ok(Self { provider, own: Arc::new(own.into()), authorities: roots(authorities)? })
    }
}

/// For a client that believes the authorities in a file, and shows no certificate.
///
/// # Errors
/// As [`Tls::pem`].
#[cfg(feature = "cli")]
pub(crate) fn stranger_config(authorities: &Path) -> Result<Arc<ClientConfig>> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.expect("ring knows ciphers of every version");
    let roots = roots(&Pem::File(authorities.into()))?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

fn roots(authorities: &Pem) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for root in certificates(AUTHORITIES, authorities)? {
        let added = roots.add(root);
        added.map_err(|error| authorities.refused(AUTHORITIES, format!("one of them is of no use: {error}")))?;
    }
    Ok(Arc::new(roots))
}

/// What does the arithmetic.
#[expect(
    deprecated,
    reason = "it has no post-quantum key exchange; the provider that has one takes minutes to compile"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// One or more certificates.
fn certificates(setting: &'static str, pem: &Pem) -> Result<Vec<CertificateDer<'static>>> {
    let found: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem.read()?).collect();
    let found = found.map_err(|error| pem.refused(setting, format!("it is not PEM: {error}")))?;
    if found.is_empty() {
        return Err(pem.refused(setting, "it holds no certificate in PEM, which begins with BEGIN CERTIFICATE".into()));
    }
    Ok(found)
}

/// Where a text comes from.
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

/// Never the text itself: one of them is a private key.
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

    /// A handshake without a network between the two.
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
    fn who_has_no_certificate_comes_in_only_where_none_is_required() {
        let authority = Authority::new("ours");
        let node = authority.tls("node-a");
        for clients in [ClientAuth::Required, ClientAuth::Requested, ClientAuth::None] {
            shake(node.client_config(), node.server_config(clients)).unwrap();
            let stranger = shake(authority.stranger(), node.server_config(clients));
            let refused = stranger == Err(rustls::Error::NoCertificatesPresented);
            assert_eq!(refused, clients == ClientAuth::Required, "{clients:?}: {stranger:?}");
        }
        let other = Authority::new("another").tls("node-a");
        shake(authority.stranger(), other.server_config(ClientAuth::None)).unwrap_err();
        shake(authority.tls("node-b").client_config(), authority.tls("node-b").server_config(ClientAuth::Required))
            .unwrap_err();
    }

    #[test]
    fn what_was_reloaded_counts_for_the_next_connection_and_a_bad_file_for_none() {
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
        shake(old.stranger(), tls.server_config(ClientAuth::None)).unwrap();
        tls.reload().unwrap();
        shake(new.stranger(), tls.server_config(ClientAuth::None)).unwrap();
        std::fs::write(path("node.key"), "half a fi").unwrap();
        tls.reload().unwrap_err();
        shake(new.stranger(), tls.server_config(ClientAuth::None)).unwrap();
    }

    #[test]
    fn what_cannot_be_used_is_named_with_its_file_and_never_quoted() {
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
            (Tls::pem(&certificate, &other_key, &certificate), "other.key", "does not go with the certificate"),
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
