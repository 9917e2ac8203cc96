//! Client TLS with libpq's rules for certificates, which only the PostgreSQL connectors use.
//!
//! The rules for the host name are those of "SSL Support" in libpq's manual. `x509` has those for the chain.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, Error, InconsistentKeys, SignatureScheme};
use x509_parser::prelude::GeneralName;

use crate::outbound::config::{TlsConfig, TlsConfigError, Verify};
use crate::outbound::tls::{TlsClient, Verifier, provider};
use crate::outbound::x509::{Certificate, verify_chain};

/// Reads the files of `config`, and returns a client that accepts the certificates that libpq accepts.
///
/// With `trusts_each_certificate`, it also accepts a chain that the other connectors accept. [`TlsConfig::ca_file`]
/// promises that, while libpq's `sslrootcert` needs the whole chain up to its root.
pub(crate) fn client(
    config: &TlsConfig,
    verify: Verify,
    trusts_each_certificate: bool,
) -> Result<TlsClient, TlsConfigError> {
    let verifier = LibpqVerifier { web: Verifier::new(config, verify)?, trusts_each_certificate };
    TlsClient::with_verifier(config, Arc::new(verifier), |chain, key| {
        let certified = CertifiedKey::new(chain, provider().key_provider.load_private_key(key)?);
        let certificate = Certificate::parse(certified.end_entity_cert()?)?;
        if certified.key.public_key().is_some_and(|key| key.as_ref() != certificate.0.public_key().raw) {
            return Err(InconsistentKeys::KeyMismatch.into());
        }
        Ok(certified)
    })
}

#[derive(Debug)]
struct LibpqVerifier {
    web: Verifier,
    trusts_each_certificate: bool,
}

impl ServerCertVerifier for LibpqVerifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Verifier { verify, trusted, algorithms, .. } = &self.web;
        if *verify == Verify::None
            || self.trusts_each_certificate
                && self.web.verify_server_cert(der, intermediates, host, ocsp_response, now).is_ok()
        {
            return Ok(ServerCertVerified::assertion());
        }
        let certificate = Certificate::parse(der)?;
        verify_chain(&certificate, intermediates, trusted, now, algorithms.all)?;
        if *verify == Verify::Full {
            verify_host(&certificate, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let offered = self.web.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if Certificate::parse(der)?.has_signed(
            message,
            signed.signature(),
            offered.flat_map(|(_, algorithms)| *algorithms),
        ) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = Certificate::parse(der)?.0.tbs_certificate.subject_pki.raw;
        verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.web.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.web.supported_verify_schemes()
    }
}

/// Checks that the certificate names `host`. The common name counts only if no alternative name is of the host's kind,
/// which is a DNS name or an IP address.
fn verify_host(certificate: &Certificate<'_>, host: &ServerName<'_>) -> Result<(), CertificateError> {
    let text = host.to_str();
    let address = text.parse::<IpAddr>().ok();
    let (mut presented, mut has_same_kind) = (Vec::new(), false);
    for name in certificate.alternative_names() {
        match *name {
            GeneralName::DNSName(name) => {
                has_same_kind |= address.is_none();
                presented.push(name.to_owned());
            }
            GeneralName::IPAddress(bytes) => {
                has_same_kind |= address.is_some();
                let parsed =
                    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from));
                presented.push(parsed.map_err(|_| CertificateError::BadEncoding)?.to_string());
            }
            GeneralName::Invalid(..) => return Err(CertificateError::BadEncoding),
            _ => {}
        }
    }
    let common_name = certificate.common_name().filter(|_| !has_same_kind);
    presented.extend(common_name.map(|name| String::from_utf8_lossy(name).into_owned()));
    if presented.iter().any(|name| name.contains('\0')) {
        return Err(CertificateError::BadEncoding);
    }
    if presented.iter().any(|name| matches_host(name, &text)) {
        return Ok(());
    }
    Err(CertificateError::NotValidForNameContext { expected: host.to_owned(), presented })
}

/// Returns whether a name in a certificate stands for `host`. A leading `*.` matches exactly one label.
fn matches_host(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, host_domain))) => !domain.is_empty() && domain.eq_ignore_ascii_case(host_domain),
        _ => name.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_matches_one_label_at_the_start() {
        assert!(matches_host("*.Example.com", "db.example.COM"));
        for (name, host) in [
            ("*.example.com", "a.db.example.com"),
            ("*.example.com", "example.com"),
            ("d*.example.com", "db.example.com"),
            ("db.*.com", "db.example.com"),
            ("*", "db"),
            ("*.", "db."),
        ] {
            assert!(!matches_host(name, host), "{name} matches {host}");
        }
    }
}
