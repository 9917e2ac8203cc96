//! SASL authentication at a listener: the requests allowed before login, and the conditions for a successful login.

use std::io::Write;
use std::time::{Duration, Instant};

use headwater::{Broker, Listener, Quota, QuotaEntity, Sasl};

use crate::client::{API_VERSIONS, Client, METADATA, SASL_HANDSHAKE, frame, metadata_v4};
use crate::support::TEST_TIMEOUT;

/// Opens a broker with the user alice, and a listener that requires SASL.
fn open(frame_timeout: Duration) -> (Broker, Listener) {
    let broker = Broker::in_memory().expect("a broker");
    broker.users().add("alice", "open sesame").expect("add the user");
    let port = broker.port().sasl(Sasl::scram().and_plain()).allow_insecure().frame_timeout(frame_timeout);
    let port = port.listen("127.0.0.1:0").expect("a listener");
    (broker, port)
}

fn is_served(client: &mut Client) -> bool {
    client.send(METADATA, 4, 5, &metadata_v4(&[], false));
    client.receive().0 == 5
}

#[test]
fn unauthenticated_client_can_only_negotiate_login() {
    let (_broker, port) = open(TEST_TIMEOUT);
    let mut stranger = Client::connect(port.addr());
    stranger.check_served();
    stranger.send(SASL_HANDSHAKE, 1, 6, b"\0\x06GSSAPI");
    let (_, answer) = stranger.receive();
    assert_eq!(answer[..2], [0, 33], "UNSUPPORTED_SASL_MECHANISM");
    assert!(answer.windows(13).any(|part| part == b"SCRAM-SHA-256"));
    assert!(stranger.until_closed().is_empty());

    for request in [frame(METADATA, 4, 1, &metadata_v4(&[], false)), frame(9999, 0, 1, &[])] {
        let mut stranger = Client::connect(port.addr());
        stranger.check_served();
        stranger.0.write_all(&request).unwrap();
        assert!(stranger.until_closed().is_empty());
    }
    assert_eq!((port.metrics().denied, port.metrics().malformed), (3, 0));
}

#[test]
fn correct_password_authenticates_and_wrong_one_disconnects() {
    let (broker, port) = open(TEST_TIMEOUT);
    let mut alice = Client::connect(port.addr());
    assert_eq!(alice.log_in("alice", "open sesame"), 0);
    assert!(is_served(&mut alice));
    for (user, password) in [("alice", "hunter2"), ("mallory", "open sesame")] {
        let mut stranger = Client::connect(port.addr());
        assert_eq!(stranger.log_in(user, password), 58, "SASL_AUTHENTICATION_FAILED");
        assert!(stranger.until_closed().is_empty());
    }
    assert_eq!(port.metrics().denied, 2);

    broker.users().remove("alice").unwrap();
    assert!(is_served(&mut alice), "an authenticated connection outlives its user");
    assert_eq!(Client::connect(port.addr()).log_in("alice", "open sesame"), 58);
}

/// All unauthenticated clients would share one quota, so any of them could exhaust it.
#[test]
fn requests_before_login_use_no_quota() {
    let (broker, port) = open(TEST_TIMEOUT);
    broker.quotas().set(QuotaEntity::Principal(None), Quota { requests: Some(1), ..Quota::default() }).unwrap();
    let mut stranger = Client::connect(port.addr());
    for id in 0..3 {
        stranger.send(API_VERSIONS, 1, id, &[]);
        let (_, answer) = stranger.receive();
        assert!(answer.ends_with(&[0; 4]), "the client was throttled: {answer:?}");
    }
}

#[test]
fn large_requests_require_authentication() {
    let (_broker, port) = open(TEST_TIMEOUT);
    let long = frame(API_VERSIONS, 0, 9, &[0; 64 << 10]);
    let mut stranger = Client::connect(port.addr());
    stranger.0.write_all(&long[..4]).unwrap();
    assert!(stranger.until_closed().is_empty());

    let mut alice = Client::connect(port.addr());
    assert_eq!(alice.log_in("alice", "open sesame"), 0);
    alice.0.write_all(&long).unwrap();
    assert_eq!(alice.receive().0, 9);
}

/// Each request arrives in time, but the client never authenticates.
#[test]
fn client_that_never_authenticates_is_disconnected() {
    let (_broker, port) = open(Duration::from_millis(200));
    let mut stranger = Client::connect(port.addr());
    let hung = Instant::now() + TEST_TIMEOUT;
    while stranger.0.write_all(&frame(API_VERSIONS, 0, 1, &[])).is_ok() {
        assert!(Instant::now() < hung, "still open");
        // Ignore the result, because the connection may close at any time.
        let _ = std::io::Read::read(&mut stranger.0, &mut [0; 4096]);
    }
    assert_eq!(port.metrics().late, 1);
}

/// Tests the CLI's client, which must re-authenticate to keep consuming for days.
#[cfg(feature = "cli")]
#[test]
fn client_reauthenticates_after_session_expires() {
    use headwater::client::{Dial, Login, Stream};
    let broker = Broker::in_memory().unwrap();
    broker.users().add("alice", "open sesame").unwrap();
    let sasl = Sasl::scram().and_plain().session_lifetime(Duration::from_secs(1));
    let port = broker.port().sasl(sasl).allow_insecure().listen("127.0.0.1:0").unwrap();
    let dial: Dial = Box::new(|address, _| Ok(Box::new(std::net::TcpStream::connect(address)?) as Box<dyn Stream>));
    let mechanism = headwater::SaslMechanism::ScramSha512;
    let login = Login { user: "alice".into(), password: "open sesame".into(), mechanism };
    let mut client = headwater::client::Client::connect(vec![port.addr().to_string()], dial, Some(login)).unwrap();

    let mut other = Client::connect(port.addr());
    assert_eq!(other.log_in("alice", "open sesame"), 0);
    let request = frame(METADATA, 4, 5, &metadata_v4(&[], false));
    let mut is_served = || {
        let asked = other.0.write_all(&request);
        asked.is_ok() && std::io::Read::read(&mut other.0, &mut [0; 4096]).is_ok_and(|read| read > 0)
    };
    let hung = Instant::now() + TEST_TIMEOUT;
    while is_served() {
        assert!(Instant::now() < hung, "the session did not expire");
    }
    assert_eq!(client.topics().unwrap(), []);
}
