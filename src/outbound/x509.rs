//! Verifies a server's certificate chain as OpenSSL does for libpq.
//!
//! `rustls` follows the rules of the web, and refuses certificates that are common on database servers: those of X.509
//! version 1, which `openssl x509 -req` makes, and those that are marked as an authority. OpenSSL is stricter elsewhere:
//! the chain must end at a self-signed certificate, whose dates and purposes count too. This module only finds and checks
//! the chain. `x509_parser` reads the certificates, and `rustls`' algorithms check the signatures.

use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer, GeneralName, ParsedExtension, X509Certificate, X509Extension, X509Version};

/// The most signatures that one verification checks. It bounds the work and the depth that a server can cause.
const SIGNATURES_MAX: u32 = 100;

pub(crate) type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// A parsed certificate of any version.
#[derive(Debug)]
pub(crate) struct Certificate<'a>(pub(crate) X509Certificate<'a>);

impl<'a> Certificate<'a> {
    pub(crate) fn parse(der: &'a [u8]) -> Result<Self, CertificateError> {
        match X509Certificate::from_der(der) {
            Ok(([], parsed)) => Ok(Self(parsed)),
            _ => Err(CertificateError::BadEncoding),
        }
    }

    /// Returns whether this certificate's key has made `signature` with one of the `algorithms`.
    pub(crate) fn has_signed<'g>(
        &self,
        message: &[u8],
        signature: &[u8],
        algorithms: impl IntoIterator<Item = &'g &'static dyn SignatureVerificationAlgorithm>,
    ) -> bool {
        let key = self.0.public_key();
        let mut fitting =
            algorithms.into_iter().filter(|it| field(key.raw, 0) == Some(it.public_key_alg_id().as_ref()));
        fitting.any(|it| it.verify_signature(&key.subject_public_key.data, message, signature).is_ok())
    }

    /// Returns the first common name of the subject.
    pub(crate) fn common_name(&self) -> Option<&[u8]> {
        self.0.subject().iter_common_name().next().map(|name| name.as_slice())
    }

    pub(crate) fn alternative_names(&self) -> &[GeneralName<'_>] {
        let found = self.extensions().find_map(|extension| match extension {
            ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names[..]),
            _ => None,
        });
        found.unwrap_or_default()
    }

    fn extensions(&self) -> impl Iterator<Item = &ParsedExtension<'a>> {
        self.0.extensions().iter().map(X509Extension::parsed_extension)
    }

    /// Returns whether this certificate says that `issuer` has issued it. That proves nothing yet.
    fn names_as_issuer(&self, issuer: &Certificate<'_>) -> bool {
        let key_id = issuer.extensions().find_map(|extension| match extension {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
            _ => None,
        });
        self.0.issuer().as_raw() == issuer.0.subject().as_raw()
            && self.extensions().all(|extension| match extension {
                ParsedExtension::AuthorityKeyIdentifier(wanted) => {
                    wanted.key_identifier.as_ref().zip(key_id).is_none_or(|(wanted, id)| wanted.0 == id)
                        && wanted.authority_cert_serial.is_none_or(|serial| serial == issuer.0.raw_serial())
                }
                _ => true,
            })
    }

    /// Checks the dates and the extensions. `below` has the certificates from the server's up to the one that this one
    /// has issued, and is empty for the server's own.
    fn check(&self, below: &[&Self], now: UnixTime) -> Result<(), CertificateError> {
        let time = |seconds: i64| UnixTime::since_unix_epoch(Duration::from_secs(seconds.max(0).unsigned_abs()));
        let validity = self.0.validity();
        let (not_before, not_after) = (time(validity.not_before.timestamp()), time(validity.not_after.timestamp()));
        if now < not_before {
            return Err(CertificateError::NotValidYetContext { time: now, not_before });
        }
        if now >= not_after {
            return Err(CertificateError::ExpiredContext { time: now, not_after });
        }
        if self.0.extensions_map().is_err() || self.0.signature_algorithm != self.0.tbs_certificate.signature {
            return Err(CertificateError::BadEncoding);
        }

        let (is_server, is_root) = (below.is_empty(), self.names_as_issuer(self));
        // A root may lack the extension that marks an authority, if it has version 1 or may sign certificates.
        let mut may_issue =
            is_root && (self.0.version() == X509Version::V1 || matches!(self.0.key_usage(), Ok(Some(_))));
        for extension in self.0.extensions() {
            let fits = match extension.parsed_extension() {
                ParsedExtension::BasicConstraints(constraints) => {
                    let between = below.iter().skip(1).filter(|it| it.0.issuer() != it.0.subject()).count();
                    may_issue =
                        constraints.ca && constraints.path_len_constraint.is_none_or(|most| between <= most as usize);
                    true
                }
                ParsedExtension::KeyUsage(usage) if is_server => {
                    usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
                }
                ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
                ParsedExtension::ExtendedKeyUsage(usage) => usage.server_auth,
                ParsedExtension::NSCertType(kind) => !is_server || kind.ssl_server(),
                ParsedExtension::ParseError { .. } => return Err(CertificateError::BadEncoding),
                // OpenSSL knows the extensions for policies and revocation, and libpq does not have it enforce them.
                ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::NameConstraints(_)
                | ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::PolicyConstraints(_)
                | ParsedExtension::PolicyMappings(_)
                | ParsedExtension::InhibitAnyPolicy(_)
                | ParsedExtension::CRLDistributionPoints(_) => true,
                _ if extension.critical => return Err(CertificateError::UnhandledCriticalExtension),
                _ => true,
            };
            if !fits {
                return Err(CertificateError::InvalidPurpose);
            }
        }
        if is_server || may_issue { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
    }
}

/// Returns the content of one element of a DER sequence.
fn field(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

/// Checks that a chain leads from `server` through any of the `intermediates` to a self-signed one of the `trusted`.
pub(crate) fn verify_chain(
    server: &Certificate<'_>,
    intermediates: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
    now: UnixTime,
    algorithms: Algorithms,
) -> Result<(), CertificateError> {
    let issuers: Vec<_> = trusted.iter().chain(intermediates).filter_map(|der| Certificate::parse(der).ok()).collect();
    let mut search = Search { issuers: &issuers, trusted, now, algorithms, signatures: 0 };
    search.extend(&[], server)
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    issuers: &'a [Certificate<'a>],
    trusted: &'a [CertificateDer<'a>],
    now: UnixTime,
    algorithms: Algorithms,
    signatures: u32,
}

impl<'a> Search<'a> {
    /// Completes the chain that consists of `below` and then `last`.
    fn extend(&mut self, below: &[&'a Certificate<'a>], last: &'a Certificate<'a>) -> Result<(), CertificateError> {
        last.check(below, self.now)?;
        let chain = [below, &[last]].concat();
        if last.names_as_issuer(last) {
            let is_trusted = self.trusted.iter().any(|der| der.as_ref() == last.0.as_raw());
            return if is_trusted { self.check_name_constraints(&chain) } else { Err(CertificateError::UnknownIssuer) };
        }
        let mut error = CertificateError::UnknownIssuer;
        let is_new = |issuer: &Certificate<'_>| chain.iter().all(|it| it.0.as_raw() != issuer.0.as_raw());
        for issuer in self.issuers.iter().filter(|issuer| last.names_as_issuer(issuer) && is_new(issuer)) {
            if self.signatures == SIGNATURES_MAX {
                break;
            }
            self.signatures += 1;
            let algorithms =
                self.algorithms.iter().filter(|it| field(last.0.as_raw(), 1) == Some(it.signature_alg_id().as_ref()));
            if !issuer.has_signed(last.0.tbs_certificate.as_ref(), &last.0.signature_value.data, algorithms) {
                error = CertificateError::BadSignature;
                continue;
            }
            match self.extend(&chain, issuer) {
                Ok(()) => return Ok(()),
                Err(cause) => error = cause,
            }
        }
        Err(error)
    }

    /// Leaves a chain with name constraints to `rustls`, which applies them only to alternative names. A common name that
    /// could stand for the host is therefore refused.
    fn check_name_constraints(&self, chain: &[&Certificate<'_>]) -> Result<(), CertificateError> {
        let [server, between @ .., root] = chain else { return Ok(()) };
        if !chain[1..].iter().flat_map(|it| it.extensions()).any(|it| matches!(it, ParsedExtension::NameConstraints(_)))
        {
            return Ok(());
        }
        let names = server.alternative_names();
        let is_address = |name: &[u8]| str::from_utf8(name).is_ok_and(|name| name.parse::<std::net::IpAddr>().is_ok());
        let hides_common_name = names.iter().any(|name| matches!(name, GeneralName::DNSName(_)))
            && (names.iter().any(|name| matches!(name, GeneralName::IPAddress(_)))
                || !server.common_name().is_some_and(is_address));
        if server.common_name().is_some() && !hides_common_name {
            return Err(CertificateError::NotValidForName);
        }
        let der = |certificate: &&Certificate<'_>| CertificateDer::from(certificate.0.as_raw().to_vec());
        let (server, between, mut roots) =
            (der(server), between.iter().map(der).collect::<Vec<_>>(), RootCertStore::empty());
        let verified = roots.add(der(root)).and_then(|()| {
            let server = ParsedCertificate::try_from(&server)?;
            verify_server_cert_signed_by_trust_anchor(&server, &roots, &between, self.now, self.algorithms)
        });
        verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(cause) => cause,
            _ => CertificateError::BadEncoding,
        })
    }
}
