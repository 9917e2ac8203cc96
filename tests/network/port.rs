//! The lifecycle of a listener: opening one or several, and closing it before or together with its broker.

use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::{Broker, Error};

use crate::client::{API_VERSIONS, Client, FETCH, METADATA, fetch_v4, frame, metadata_v4, on_demand};
use crate::support::{Gate, TEST_TIMEOUT, wait_until};

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn multiple_brokers_and_listeners_are_independent() {
    let brokers: Vec<_> = (0..4).map(|_| Broker::in_memory().unwrap()).collect();
    let ports: Vec<_> =
        brokers.iter().flat_map(|broker| [(); 2].map(|()| broker.listen("127.0.0.1:0").unwrap())).collect();
    for (number, broker) in brokers.iter().enumerate() {
        broker.topic(&format!("only-in-{number}")).create().unwrap();
    }
    for (index, port) in ports.iter().enumerate() {
        let mut client = Client::connect(port.addr());
        client.send(METADATA, 1, 5, &(-1_i32).to_be_bytes());
        let (correlation_id, body) = client.receive();
        assert_eq!(correlation_id, 5);
        for number in 0..brokers.len() {
            let name = format!("only-in-{number}");
            assert_eq!(contains(&body, name.as_bytes()), number == index / 2, "{name} at port {index}");
        }
        assert_eq!((port.metrics().connections, port.metrics().requests), (1, 1));
    }
}

#[test]
fn pipelined_and_fragmented_requests_get_ordered_responses() {
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    let bytes: Vec<u8> = (0..100).flat_map(|id| frame(API_VERSIONS, 0, id, &[])).collect();
    client.0.write_all(&bytes).unwrap();
    (0..100).for_each(|id| assert_eq!(client.receive().0, id));
    for byte in frame(API_VERSIONS, 0, 100, &[]) {
        client.0.write_all(&[byte]).unwrap();
    }
    assert_eq!(client.receive().0, 100);
}

#[test]
fn topic_auto_creation_needs_both_broker_and_client() {
    let ask = |broker: &Broker, may_create| {
        let port = broker.listen("127.0.0.1:0").unwrap();
        let mut client = Client::connect(port.addr());
        client.send(METADATA, 4, 0, &metadata_v4(&["orders"], may_create));
        client.receive();
        broker.topic("orders").open().map(|topic| topic.config().expect("known").partitions).ok()
    };
    assert_eq!(ask(&Broker::in_memory().unwrap(), true), None);
    let broker = on_demand(&Simulated::memory());
    assert_eq!(ask(&broker, false), None);
    assert_eq!(ask(&broker, true), Some(4));
}

#[test]
fn listener_close_finishes_requests_and_frees_address() {
    let machine = Simulated::memory();
    let broker = on_demand(&machine);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let address = port.addr();
    let idle = Client::connect(address);
    let mut busy = Client::connect(address);
    busy.check_served();
    let gate = Gate::hold(&machine, OpKind::CreateDir, |_| true);
    busy.send(METADATA, 4, 9, &metadata_v4(&["orders"], true));
    gate.wait_until_blocked();

    let closing = std::thread::spawn(move || port.close(TEST_TIMEOUT));
    assert!(idle.until_closed().is_empty());
    gate.open();
    assert_eq!(busy.receive().0, 9);
    assert!(busy.until_closed().is_empty());
    closing.join().unwrap().unwrap();
    Client::connect(broker.listen(address).unwrap().addr()).check_served();
}

#[test]
fn waiting_fetch_gets_response_before_listener_closes() {
    let broker = Broker::in_memory().unwrap();
    broker.topic("orders").create().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    client.send(FETCH, 4, 9, &fetch_v4("orders", 0, Duration::from_millis(300)));
    wait_until("the request to arrive", || port.metrics().requests == 1);
    port.close(TEST_TIMEOUT).unwrap();
    assert_eq!(client.receive().0, 9);
}

#[test]
fn listener_close_times_out_on_blocked_request() {
    let machine = Simulated::memory();
    let broker = on_demand(&machine);
    let port = broker.port().frame_timeout(TEST_TIMEOUT).listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    let gate = Gate::hold(&machine, OpKind::CreateDir, |_| true);
    client.send(METADATA, 4, 9, &metadata_v4(&["orders"], true));
    gate.wait_until_blocked();
    let refusal = port.close(Duration::from_millis(1)).unwrap_err();
    assert!(matches!(refusal, Error::Timeout { .. }), "{refusal}");
    gate.open();
}

#[test]
fn dropped_listener_closes_connections_but_not_broker() {
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    client.check_served();
    drop(port);
    assert!(client.until_closed().is_empty());
    Client::connect(broker.listen("127.0.0.1:0").unwrap().addr()).check_served();
}

#[test]
fn broker_close_closes_listeners_and_frees_addresses() {
    // An in-memory broker closes quickly, so a late release of the address would be noticed.
    let mut broker = Broker::in_memory().unwrap();
    let mut port = broker.listen("127.0.0.1:0").unwrap();
    for _ in 0..50 {
        let mut client = Client::connect(port.addr());
        client.check_served();
        let (clone, next) = (broker.clone(), Broker::in_memory().unwrap());
        broker.close(TEST_TIMEOUT).unwrap();
        port = next.listen(port.addr()).unwrap();
        broker = next;
        assert!(client.until_closed().is_empty());
        assert!(matches!(clone.listen("127.0.0.1:0"), Err(Error::Closed { .. })));
    }
}

#[test]
fn broker_drop_does_not_wait_for_requests() {
    let machine = Simulated::memory();
    let broker = on_demand(&machine);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    let gate = Gate::hold(&machine, OpKind::CreateDir, |_| true);
    client.send(METADATA, 4, 9, &metadata_v4(&["orders"], true));
    gate.wait_until_blocked();
    drop(broker);
    gate.open();
    client.until_closed();
}

#[test]
fn broker_drop_stops_listeners_and_unlocks_directory() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::open(dir.path()).unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    client.check_served();
    drop(broker);
    // The directory is unlocked although the listener and its client still exist.
    Broker::open(dir.path()).unwrap();
    assert!(client.until_closed().is_empty());
    assert_eq!(port.metrics().accepted, 1);
}

#[test]
fn broker_drop_unlocks_directory_despite_waiting_fetches() {
    let dir = tempfile::tempdir().unwrap();
    Broker::open(dir.path()).unwrap().topic("orders").create().unwrap();
    for _ in 0..20 {
        let broker = Broker::open(dir.path()).expect("the previous broker has released the directory");
        let port = broker.listen("127.0.0.1:0").unwrap();
        let mut clients = [(); 8].map(|()| Client::connect(port.addr()));
        clients.iter_mut().for_each(|client| client.send(FETCH, 4, 9, &fetch_v4("orders", 0, TEST_TIMEOUT)));
        wait_until("the requests to arrive", || port.metrics().requests == 8);
        drop(broker);
    }
}

#[test]
fn non_loopback_listener_requires_allow_insecure() {
    let broker = Broker::in_memory().unwrap();
    for address in ["0.0.0.0:0", "[::]:0"] {
        let refusal = broker.listen(address).unwrap_err();
        assert!(refusal.to_string().contains("allow_insecure"), "{refusal}");
    }
    let port = broker.port().allow_insecure().listen("0.0.0.0:0").unwrap();
    let reached = SocketAddr::from(([127, 0, 0, 1], port.addr().port()));
    let mut client = Client::connect(reached);
    client.send(METADATA, 1, 0, &0_i32.to_be_bytes());
    // The broker advertises the address that the client connected to, not 0.0.0.0.
    assert!(contains(&client.receive().1, b"\0\x09127.0.0.1"));

    let port = broker.port().advertised("broker.example", 19_092).listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    client.send(METADATA, 1, 0, &0_i32.to_be_bytes());
    assert!(contains(&client.receive().1, b"\0\x0ebroker.example\0\0\x4a\x94"));
}
