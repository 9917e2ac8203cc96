//! SASL authentication at a listener: the requests allowed before login, and the conditions for a successful login.

use std::io::Write;
use std::time::{Duration, Instant};

use headwater::{Acl, Backoff, Broker, Listener, Operation, Principal, Quota, QuotaEntity, Record, Resource, Sasl};

use crate::client::{API_VERSIONS, Client, FETCH, METADATA, SASL_HANDSHAKE, fetch_v4, frame, metadata_v4};
use crate::support::{TEST_TIMEOUT, directory, wait_until};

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
    assert_eq!(Client::connect(port.addr()).log_in("alice", "open sesame"), 58);
}

fn logged_in(port: &Listener, user: &str, password: &str) -> Client {
    let mut client = Client::connect(port.addr());
    assert_eq!(client.log_in(user, password), 0);
    client
}

#[test]
fn removing_a_user_closes_idle_connections_and_waiting_fetches() {
    let (broker, port) = open(TEST_TIMEOUT);
    broker.users().add("bob", "hunter2").unwrap();
    broker.topic("orders").create().unwrap();
    let [idle, mut waiting] = [0; 2].map(|_| logged_in(&port, "alice", "open sesame"));
    let mut bob = logged_in(&port, "bob", "hunter2");
    let requests = port.metrics().requests;
    waiting.send(FETCH, 4, 1, &fetch_v4("orders", 0, 10 * TEST_TIMEOUT));
    wait_until("the fetch", || port.metrics().requests > requests);

    broker.users().remove("alice").unwrap();
    assert!(idle.until_closed().is_empty() && waiting.until_closed().is_empty());
    assert!(is_served(&mut bob));
}

#[test]
fn new_password_closes_the_connections_and_the_same_one_keeps_them() {
    let (broker, port) = open(TEST_TIMEOUT);
    let mut alice = logged_in(&port, "alice", "open sesame");
    broker.users().add("alice", "open sesame").unwrap();
    assert!(is_served(&mut alice));
    broker.users().add("alice", "better").unwrap();
    assert!(alice.until_closed().is_empty());
    assert!(is_served(&mut logged_in(&port, "alice", "better")));
}

#[test]
fn removing_a_user_closes_its_connections_to_every_node() {
    let nodes = crate::cluster::open();
    nodes[0].1.users().add("alice", "open sesame").unwrap();
    let connect = |(_, node): &(Listener, Broker)| {
        let port = node.port().sasl(Sasl::scram().and_plain()).allow_insecure().listen("127.0.0.1:0").unwrap();
        wait_until("the user", || node.users().list().is_ok_and(|users| users.len() == 1));
        (logged_in(&port, "alice", "open sesame"), port)
    };
    let clients = Vec::from_iter(nodes.iter().map(connect));
    nodes[1].1.users().remove("alice").unwrap();
    for (client, _port) in clients {
        assert!(client.until_closed().is_empty());
    }
}

#[test]
fn job_of_a_removed_user_returns_to_the_queue() -> anyhow::Result<()> {
    let (broker, port) = open(TEST_TIMEOUT);
    broker.topic("jobs").create()?.producer()?.produce(Record::new("job"))?;
    let queue = |broker: &Broker| {
        let builder = broker.queue("mailers").topic("jobs").backoff(Backoff::fixed(Duration::ZERO));
        builder.visibility_timeout(Duration::from_secs(3600)).build()
    };
    let alice = Broker::connect([port.addr().to_string()]).insecure().user("alice", "open sesame").open()?;
    let (remote, local) = (queue(&alice)?, queue(&broker)?);
    let held = remote.take(TEST_TIMEOUT)?.expect("the job");
    broker.users().remove("alice")?;
    local.take(TEST_TIMEOUT)?.expect("the job").ack()?;
    drop(held);
    Ok(())
}

#[test]
fn only_a_super_user_or_an_acl_gives_the_right_to_change_access() -> anyhow::Result<()> {
    let (alice, dir) = (Principal::user("alice"), directory());
    let grant = Acl::allow(alice.clone(), Operation::Alter, Resource::CLUSTER);
    for builder in [Broker::builder(), Broker::builder().allow_if_no_acl_found()] {
        let broker = builder.in_memory().open()?;
        ["alice", "bob"].iter().try_for_each(|name| broker.users().add(name, "open sesame"))?;
        let port = broker.port().sasl(Sasl::scram()).listen("127.0.0.1:0")?;
        let remote = Broker::connect([port.addr().to_string()]).insecure().user("alice", "open sesame").open()?;
        let plugin = broker.as_principal(alice.clone())?;
        for handle in [&remote, &plugin] {
            assert_eq!(handle.users().add("bob", "stolen").unwrap_err().kind(), "denied");
            assert_eq!(handle.users().remove("bob").unwrap_err().kind(), "denied");
            handle.acls().add([grant.clone()]).unwrap_err();
        }
        // The clients of a listener have other principals, and a backup has all records and password hashes.
        assert_eq!(plugin.listen("127.0.0.1:0").unwrap_err().kind(), "denied");
        assert_eq!(plugin.backup(dir.path()).unwrap_err().kind(), "denied");

        broker.acls().add([grant.clone()])?;
        assert!(remote.users().remove("bob")?);
        // This closes the connection, but only after the response.
        remote.users().add("alice", "better")?;
    }
    Ok(())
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
