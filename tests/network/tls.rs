//! A TLS listener: it serves only clients that use TLS and present the required certificate.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use headwater::{Broker, ClientAuth, Sasl, Tls};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::client::{Client, METADATA, metadata_v4};
use crate::support::{TEST_TIMEOUT, directory};

/// A certificate authority for tests.
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) certificate: String,
}

/// A certificate and its key, in PEM.
pub(crate) struct Signed {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("generate a key");
        let certificate = params.self_signed(&key).expect("self-sign the certificate").pem();
        Self { issuer: Issuer::new(params, key), certificate }
    }

    pub(crate) fn sign(&self, name: &str, years: std::ops::Range<i32>) -> Signed {
        let mut params = CertificateParams::new(["127.0.0.1".into()]).expect("valid parameters");
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = rcgen::date_time_ymd(years.start, 1, 1);
        params.not_after = rcgen::date_time_ymd(years.end, 1, 1);
        let key = KeyPair::generate().expect("generate a key");
        Signed {
            certificate: params.signed_by(&key, &self.issuer).expect("sign the certificate").pem(),
            key: key.serialize_pem(),
        }
    }
}

/// A range of years that includes the time at which the tests run.
pub(crate) const VALID: std::ops::Range<i32> = 2020..2200;

type Secure = Client<StreamOwned<ClientConnection, TcpStream>>;

/// Connects a client that trusts `authority`, and presents the certificate `own` if there is one.
fn connect(address: SocketAddr, authority: &Authority, own: Option<&Signed>) -> Secure {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(authority.certificate.as_bytes()).expect("valid PEM"))
        .expect("add the root certificate");
    #[expect(deprecated, reason = "the crate also uses ring, because the other provider takes minutes to compile")]
    let provider = ring::default_provider();
    let config = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions();
    let config = config.expect("supported protocol versions").with_root_certificates(roots);
    let config = match own {
        None => config.with_no_client_auth(),
        Some(own) => {
            let chain = vec![CertificateDer::from_pem_slice(own.certificate.as_bytes()).expect("valid PEM")];
            config
                .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(own.key.as_bytes()).expect("valid PEM"))
                .expect("a valid client certificate")
        }
    };
    let connection = ClientConnection::new(Arc::new(config), address.ip().into()).expect("a TLS connection");
    Client(StreamOwned::new(connection, Client::connect(address).0))
}

/// Returns whether the client's first request gets a response.
fn is_served(mut client: Secure) -> bool {
    let asked = client.0.write_all(&crate::client::frame(METADATA, 4, 5, &metadata_v4(&[], false)));
    asked.is_ok() && std::io::Read::read(&mut client.0, &mut [0; 4]).is_ok_and(|read| read > 0)
}

fn tls(signed: &Signed, authority: &Authority) -> Tls {
    Tls::pem_bytes(&signed.certificate, &signed.key, &authority.certificate).expect("valid PEM")
}

#[test]
fn sasl_and_large_responses_work_over_tls() {
    let ours = Authority::new();
    let broker = Broker::in_memory().unwrap();
    broker.topic("wide").partitions(3000).segment_bytes(64 << 10).create().unwrap();
    broker.users().add("alice", "open sesame").unwrap();
    let port = broker.port().tls(tls(&ours.sign("node", VALID), &ours)).sasl(Sasl::scram().and_plain());
    // `allow_insecure` is not needed, because the listener has both TLS and authentication.
    let port = port.listen("0.0.0.0:0").unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], port.addr().port()));
    let mut alice = connect(address, &ours, None);
    assert_eq!(alice.log_in("alice", "open sesame"), 0);
    for correlation_id in 0..3 {
        alice.send(METADATA, 4, correlation_id, &metadata_v4(&["wide"], false));
        let (answered, body) = alice.receive();
        assert!(answered == correlation_id && body.len() > 64 << 10, "{} bytes", body.len());
    }
}

#[test]
fn non_tls_clients_are_disconnected_without_blocking_others() {
    let ours = Authority::new();
    let broker = Broker::in_memory().unwrap();
    let port = broker.port().tls(tls(&ours.sign("node", VALID), &ours)).listen("127.0.0.1:0").unwrap();
    let mut friend = connect(port.addr(), &ours, None);
    friend.check_served();
    let hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03";
    let strange =
        [&crate::client::frame(METADATA, 4, 1, &[])[..], b"GET / HTTP/1.1\r\n\r\n", &[0; 99], &[0x16; 70_000]];
    for (count, bytes) in (1..).zip(strange) {
        let mut slow = Client::connect(port.addr());
        slow.0.write_all(hello).unwrap();
        let mut stranger = Client::connect(port.addr());
        // The broker may close the connection before all bytes are written.
        let _ = stranger.0.write_all(bytes);
        stranger.until_closed();
        crate::support::wait_until("the rejection to be counted", || port.metrics().denied >= count);
        friend.check_served();
    }
    assert_eq!(port.metrics().requests, 5);
}

#[test]
fn client_auth_accepts_only_valid_trusted_certificates() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let broker = Broker::in_memory().unwrap();
    let node = ours.sign("node", VALID);
    for (client_auth, without) in [(ClientAuth::Required, false), (ClientAuth::Requested, true)] {
        let port = broker.port().tls(tls(&node, &ours)).client_auth(client_auth).listen("127.0.0.1:0").unwrap();
        let served = |own: Option<&Signed>| is_served(connect(port.addr(), &ours, own));
        assert!(served(Some(&ours.sign("billing", VALID))));
        assert_eq!(served(None), without, "{client_auth:?}");
        assert!(!served(Some(&ours.sign("billing", 2020..2021))), "the certificate has expired");
        assert!(!served(Some(&ours.sign("billing", 2199..2200))), "the certificate is not valid yet");
        assert!(!served(Some(&theirs.sign("billing", VALID))), "another authority signed the certificate");
        assert!(!is_served(connect(port.addr(), &theirs, None)), "the client does not trust the broker's authority");
    }
    let refusal = broker.port().client_auth(ClientAuth::Required).listen("127.0.0.1:0").unwrap_err();
    assert!(refusal.to_string().contains("without `tls`"), "{refusal}");
}

#[test]
fn reloaded_certificate_applies_to_new_connections() {
    let (old, new) = (Authority::new(), Authority::new());
    let dir = directory();
    let paths = ["node.pem", "node.key", "authorities.pem"].map(|name| dir.path().join(name));
    let write = |authority: &Authority| {
        let node = authority.sign("node", VALID);
        let texts = [&node.certificate, &node.key, &authority.certificate];
        paths.iter().zip(texts).for_each(|(path, text)| std::fs::write(path, text).unwrap());
    };
    write(&old);
    let tls = Tls::pem(&paths[0], &paths[1], &paths[2]).unwrap();
    let broker = Broker::in_memory().unwrap();
    let port = broker.port().tls(tls.clone()).listen("127.0.0.1:0").unwrap();
    let mut early = connect(port.addr(), &old, None);
    early.check_served();
    write(&new);
    assert!(!is_served(connect(port.addr(), &new, None)));
    tls.reload().unwrap();
    assert!(is_served(connect(port.addr(), &new, None)));
    assert!(!is_served(connect(port.addr(), &old, None)));
    early.check_served();
    port.close(TEST_TIMEOUT).unwrap();
}

#[test]
#[cfg(feature = "dashboard")]
fn remote_dashboard_requires_login_and_enforces_acls() {
    use headwater::{Acl, Operation, Principal, Resource};

    let ours = Authority::new();
    let broker = Broker::in_memory().unwrap();
    broker.topic("orders").create().unwrap();
    broker.users().add("alice", "open sesame").unwrap();
    let alice = Principal::user("alice");
    broker.acls().add([Acl::allow(alice, Operation::Describe, Resource::topic("orders"))]).unwrap();
    let port = broker.port().tls(tls(&ours.sign("node", VALID), &ours)).sasl(Sasl::scram());
    let port = port.dashboard("0.0.0.0:0").unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], port.addr().port()));
    let ask = |path: &str, login: &str| {
        let mut client = connect(address, &ours, None);
        let head = format!("GET {path} HTTP/1.1\r\nHost: broker.example\r\n{login}\r\n");
        client.0.write_all(head.as_bytes()).unwrap();
        String::from_utf8(client.until_closed()).unwrap()
    };
    let (right, wrong) = ("YWxpY2U6b3BlbiBzZXNhbWU=", "YWxpY2U6aHVudGVyMg=="); // base64 of alice:open sesame, of alice:hunter2
    for login in ["".into(), format!("Authorization: Basic {wrong}\r\n"), "Authorization: Basic ?\r\n".into()] {
        let answer = ask("/", &login);
        assert!(answer.starts_with("HTTP/1.1 401 ") && answer.contains("\r\nWWW-Authenticate: Basic "), "{answer}");
    }
    let login = format!("Authorization: Basic {right}\r\n");
    assert!(ask("/", &login).starts_with("HTTP/1.1 200 "));
    let refused = ask("/api/records?topic=orders", &login);
    assert!(
        refused.starts_with("HTTP/1.1 403 ") && refused.contains("User:alice has no permission for Read"),
        "{refused}"
    );

    // A login without TLS would send the password in plain text, so the configuration is rejected.
    let plain = broker.port().sasl(Sasl::scram()).dashboard("127.0.0.1:0");
    assert_eq!(plain.unwrap_err().kind(), "invalid_config");
}
