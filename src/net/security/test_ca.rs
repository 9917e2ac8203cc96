//! A temporary certificate authority for tests.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::net::security::tls::{self, Tls};

/// A self-signed certificate authority that issues certificates for tests.
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's own certificate, in PEM.
    pub(crate) certificate: String,
}

/// A certificate and its key, in PEM.
pub(crate) struct Signed {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate().expect("the test certificates and keys are valid");
        let certificate = params.self_signed(&key).expect("the test certificates and keys are valid").pem();
        Self { issuer: Issuer::new(params, key), certificate }
    }

    /// Issues a certificate for `host`, which is a DNS name or an IP address.
    pub(crate) fn sign(&self, host: &str) -> Signed {
        self.sign_params(CertificateParams::new([host.to_string()]).expect("the test certificates and keys are valid"))
    }

    pub(crate) fn sign_params(&self, params: CertificateParams) -> Signed {
        let key = KeyPair::generate().expect("the test certificates and keys are valid");
        Signed {
            certificate: params.signed_by(&key, &self.issuer).expect("the test certificates and keys are valid").pem(),
            key: key.serialize_pem(),
        }
    }

    /// Returns the TLS configuration for a node at `host`: a new certificate, with this CA as the trust root.
    pub(crate) fn tls(&self, host: &str) -> Tls {
        let signed = self.sign(host);
        Tls::pem_bytes(signed.certificate, signed.key, &self.certificate)
            .expect("the test certificates and keys are valid")
    }

    /// Returns the configuration for a client that trusts this CA and has no certificate.
    pub(crate) fn anonymous_client(&self) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots
            .add(
                CertificateDer::from_pem_slice(self.certificate.as_bytes())
                    .expect("the test certificates and keys are valid"),
            )
            .expect("the test certificates and keys are valid");
        let builder = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
        Arc::new(
            builder
                .expect("the test certificates and keys are valid")
                .with_root_certificates(roots)
                .with_no_client_auth(),
        )
    }
}
