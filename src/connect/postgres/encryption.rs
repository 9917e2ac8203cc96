//! The switch of a new connection to TLS, and the data for SCRAM's channel binding.

use postgres_protocol::message::frontend;
use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use sha2::{Digest, Sha256, Sha384, Sha512};
use x509_parser::signature_algorithm::SignatureAlgorithm;

use crate::connect::postgres::config::PostgresConfig;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::socket::TICK;
use crate::connect::postgres::url::{SslMode, Url};
use crate::connect::postgres::wire::Wire;
use crate::connect::runtime::error::ConnectorError;
use crate::outbound::config::Verify;
use crate::outbound::libpq;
use crate::outbound::x509::Certificate;

/// Starts TLS if the server supports it. Returns the hash of the server's certificate, if there is one for channel binding.
pub(super) fn negotiate(
    wire: &mut Wire,
    config: &PostgresConfig,
    url: &Url,
    mode: SslMode,
) -> Result<Option<Vec<u8>>, PostgresError> {
    let failed =
        |cause: &dyn std::fmt::Display| ConnectorError::fatal(format!("TLS with PostgreSQL at {url} failed: {cause}"));
    frontend::ssl_request(&mut wire.output);
    wire.flush()?;
    // Reading only one byte keeps unencrypted data from passing as a part of the session (CVE-2021-23222).
    let mut answer = [0];
    wire.repeat(|wire| Ok(wire.socket.read(&mut answer, TICK)? > 0))?;
    match &answer {
        b"S" => {}
        b"N" if mode < SslMode::Require => return Ok(None),
        b"N" => {
            return Err(failed(&"the server does not offer it; set ssl=on there, or change the URL's sslmode").into());
        }
        b"E" => return Err(ConnectorError::retry(format!("PostgreSQL at {url} cannot start a session now")).into()),
        _ => return Err(PostgresError::protocol("an unknown answer to the request for TLS")),
    }

    let mut tls = config.tls.clone().unwrap_or_default();
    if let Some(path) = &url.root_certificate {
        tls = tls.ca_file(path);
    }
    if let Some((certificate, key)) = url.certificate.as_ref().zip(url.key.as_ref()) {
        tls = tls.client_certificate(certificate, key);
    }
    let verify = match mode {
        SslMode::VerifyFull => Verify::Full,
        _ if tls.has_ca_file() => Verify::Chain,
        // Anyone can get a certificate for some name from a public authority.
        SslMode::VerifyCa => {
            return Err(failed(&"sslmode=verify-ca needs sslrootcert; set it, or use verify-full").into());
        }
        _ => Verify::None,
    };
    let name = ServerName::try_from(url.host().name.clone()).map_err(|error| failed(&error))?;
    let trusts_each_certificate = url.root_certificate.is_none() && tls.has_ca_file();
    let client = libpq::client(&tls, verify, trusts_each_certificate).map_err(ConnectorError::fatal)?;
    wire.socket.tls = Some(ClientConnection::new(client.config(), name).map_err(|error| failed(&error))?);
    let mut refusal = None;
    let result = wire.repeat(|wire| {
        let note = |error: &std::io::Error| {
            refusal = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()).cloned()
        };
        wire.socket.handshake().inspect_err(note)
    });
    if let Some(error) = refusal {
        let advice = "check the URL's host and sslmode, and that sslrootcert has the self-signed root certificate";
        return Err(failed(&format_args!("{error}; {advice}")).into());
    }
    result?;
    let certificate = wire.socket.tls.as_ref().and_then(|tls| tls.peer_certificates()?.first());
    Ok(certificate.and_then(|der| end_point_hash(der)))
}

/// Hashes a certificate with the hash function of its signature (`tls-server-end-point` in RFC 5929). Returns `None` for
/// a signature other than RSA or ECDSA.
fn end_point_hash(der: &[u8]) -> Option<Vec<u8>> {
    let algorithm = Certificate::parse(der).ok()?.0.signature_algorithm;
    let oid = match SignatureAlgorithm::try_from(&algorithm) {
        Ok(SignatureAlgorithm::RSASSA_PSS(parameters)) => parameters.hash_algorithm_oid().to_id_string(),
        _ => algorithm.algorithm.to_id_string(),
    };
    // The OIDs of RSA PKCS #1, of ECDSA, and of the hash functions themselves.
    match ["1.2.840.113549.1.1.", "1.2.840.10045.4.", "2.16.840.1.101.3.4.2."].map(|start| oid.strip_prefix(start)) {
        // MD5 and SHA-1 are replaced by SHA-256.
        [Some("4" | "5" | "11"), ..] | [_, Some("1" | "3.2"), _] | [.., Some("1")] => {
            Some(Sha256::digest(der).to_vec())
        }
        [Some("12"), ..] | [_, Some("3.3"), _] | [.., Some("2")] => Some(Sha384::digest(der).to_vec()),
        [Some("13"), ..] | [_, Some("3.4"), _] | [.., Some("3")] => Some(Sha512::digest(der).to_vec()),
        _ => None,
    }
}
