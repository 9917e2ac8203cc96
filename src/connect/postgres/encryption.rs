//! The switch of a new connection to TLS, and the data for SCRAM's channel binding.

use postgres_protocol::message::frontend;
use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use sha2::{Digest, Sha256, Sha384, Sha512};

use crate::connect::dial::tls_client;
use crate::connect::error::ConnectorError;
use crate::connect::postgres::config::PostgresConfig;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::socket::TICK;
use crate::connect::postgres::url::SslMode;
use crate::connect::postgres::wire::Wire;
use crate::outbound::config::Verify;

/// Starts TLS if the server supports it. Returns the hash of the server's certificate, if there is one for channel binding.
pub(super) fn negotiate(
    wire: &mut Wire,
    config: &PostgresConfig,
    mode: SslMode,
) -> Result<Option<Vec<u8>>, PostgresError> {
    let url = config.url()?;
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
    let name = ServerName::try_from(url.host.clone()).map_err(|error| failed(&error))?;
    wire.socket.tls =
        Some(ClientConnection::new(tls_client(&tls, verify)?.config(), name).map_err(|error| failed(&error))?);
    let mut refusal = None;
    let result = wire.repeat(|wire| {
        let note = |error: &std::io::Error| {
            refusal = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()).cloned()
        };
        wire.socket.handshake().inspect_err(note)
    });
    if let Some(error) = refusal {
        return Err(failed(&format_args!("{error}; check the URL's host, sslmode and sslrootcert")).into());
    }
    result?;
    let certificate = wire.socket.tls.as_ref().and_then(|tls| tls.peer_certificates()?.first());
    // If rustls cannot parse a certificate, the handshake has not proved that the server has its key.
    Ok(certificate.filter(|&der| ParsedCertificate::try_from(der).is_ok()).and_then(|der| end_point_hash(der)))
}

/// Hashes a certificate with the hash function of its signature (`tls-server-end-point` in RFC 5929). Returns `None` for
/// a signature other than RSA PKCS #1 or ECDSA.
fn end_point_hash(certificate: &[u8]) -> Option<Vec<u8>> {
    let (fields, _) = split_der(certificate)?;
    let (_, after_signed_part) = split_der(fields)?;
    let (oid, _) = split_der(split_der(after_signed_part)?.0)?;
    match (oid.strip_prefix(b"\x2a\x86\x48\x86\xf7\x0d\x01\x01"), oid.strip_prefix(b"\x2a\x86\x48\xce\x3d\x04")) {
        // MD5 and SHA-1 are replaced by SHA-256.
        (Some([4 | 5 | 11]), _) | (_, Some([1] | [3, 2])) => Some(Sha256::digest(certificate).to_vec()),
        (Some([12]), _) | (_, Some([3, 3])) => Some(Sha384::digest(certificate).to_vec()),
        (Some([13]), _) | (_, Some([3, 4])) => Some(Sha512::digest(certificate).to_vec()),
        _ => None,
    }
}

/// Returns the content of the first DER element, and the bytes after it.
fn split_der(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    match *bytes {
        [_, length @ ..=0x7f, ref rest @ ..] | [_, 0x81, length, ref rest @ ..] => rest.split_at_checked(length.into()),
        [_, 0x82, high, low, ref rest @ ..] => rest.split_at_checked(u16::from_be_bytes([high, low]).into()),
        _ => None,
    }
}
