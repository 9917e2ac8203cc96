//! Injected faults and the manual clock: the effect that a client sees, and the effect on the broker's state.
//!
//! These tests guard against a user's test that hangs, or that passes although its fault never fired.

use std::time::Duration;

use headwater::fault::{Api, ErrorCode, Fault};
use headwater::fs::Simulated;
use headwater::fs::simulated::{self, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{Broker, ClusterConfig, Error, Listener, Record, Start, Timestamp};

use crate::anywhere::{connect, read};
use crate::client::{Client, METADATA, RECORD, batch};
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, builder_on, wait_until};

const PRODUCE: i16 = 0;
const FETCH: i16 = 1;
const OFFSET_COMMIT: i16 = 8;
const JOIN_GROUP: i16 = 11;
const HEARTBEAT: i16 = 12;
const SYNC_GROUP: i16 = 14;

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

fn bytes(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

/// Builds the body of a version 3 Produce request with `acks=all`.
fn produce(topics: &[&str]) -> Vec<u8> {
    let no_transaction_all_acks = [0xff; 4];
    let mut body =
        [&no_transaction_all_acks[..], &1_000_i32.to_be_bytes(), &(topics.len() as u32).to_be_bytes()].concat();
    for topic in topics {
        let one_partition = [0, 0, 0, 1, 0, 0, 0, 0];
        body.extend([&string(topic)[..], &one_partition, &bytes(&batch(RECORD, 0))].concat());
    }
    body
}

/// Returns the error code of a topic's first partition in a response. It follows the name, a count and the partition
/// index.
fn code_of(answer: &[u8], topic: &str) -> ErrorCode {
    let name = string(topic);
    let at = answer.windows(name.len()).position(|window| window == name).expect("the topic is in the response");
    let code = &answer[at + name.len() + 8..][..2];
    ErrorCode(i16::from_be_bytes(code.try_into().expect("two bytes")))
}

fn with_topics(names: &[&str]) -> (Broker, Listener) {
    let broker = Broker::in_memory().expect("a broker");
    names.iter().for_each(|name| drop(broker.topic(name).create().expect("a new topic")));
    let port = broker.listen("127.0.0.1:0").expect("a port");
    (broker, port)
}

fn records(broker: &Broker, topic: &str) -> u64 {
    broker.topic(topic).open().expect("the topic exists").offsets(0).expect("partition 0").end
}

fn ask(client: &mut Client, key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    client.send(key, version, 0, body);
    client.receive().1
}

#[test]
fn injected_error_affects_only_its_topic() {
    let (broker, port) = with_topics(&["invoices", "orders"]);
    port.inject_fault(Fault::error(Api::Produce, ErrorCode::NOT_ENOUGH_REPLICAS).topic("orders").times(2)).unwrap();
    port.inject_fault(Fault::error(Api::Produce, ErrorCode::REQUEST_TIMED_OUT).client("somebody else")).unwrap();
    let mut client = Client::connect(port.addr());
    let answer = ask(&mut client, PRODUCE, 3, &produce(&["invoices", "orders"]));
    assert_eq!(code_of(&answer, "invoices"), ErrorCode::NONE);
    assert_eq!(code_of(&answer, "orders"), ErrorCode::NOT_ENOUGH_REPLICAS);
    assert_eq!((records(&broker, "invoices"), records(&broker, "orders")), (1, 0));

    ask(&mut client, PRODUCE, 3, &produce(&["invoices"]));
    assert_eq!((port.faults()[0].struck, port.faults()[0].left), (1, Some(1)));
    ask(&mut client, PRODUCE, 3, &produce(&["orders"]));
    let answer = ask(&mut client, PRODUCE, 3, &produce(&["orders"]));
    assert_eq!(code_of(&answer, "orders"), ErrorCode::NONE);
    assert_eq!((port.faults()[0].struck, port.faults()[0].left), (2, Some(0)));
    assert_eq!((port.faults()[1].struck, port.faults()[1].left), (0, Some(1)));
}

#[test]
fn disconnect_stores_nothing_and_dropped_response_stores_record() {
    let (broker, port) = with_topics(&["orders"]);
    port.inject_fault(Fault::disconnect(Api::Produce)).unwrap();
    port.inject_fault(Fault::drop_response(Api::Produce)).unwrap();
    for stored in [0, 1] {
        let mut client = Client::connect(port.addr());
        client.send(PRODUCE, 3, 0, &produce(&["orders"]));
        assert!(client.until_closed().is_empty());
        assert_eq!(records(&broker, "orders"), stored);
    }
    // The producer is idempotent, so the third attempt is recognized as a duplicate of the second.
    let answer = ask(&mut Client::connect(port.addr()), PRODUCE, 3, &produce(&["orders"]));
    assert_eq!(code_of(&answer, "orders"), ErrorCode::NONE);
    assert_eq!(records(&broker, "orders"), 1);
}

#[test]
fn leader_change_fails_requests_until_metadata_refresh() {
    let (broker, port) = with_topics(&["orders"]);
    port.inject_fault(Fault::leader_change("orders", 0)).unwrap();
    let mut client = Client::connect(port.addr());
    // Clients start with a Metadata request, which must not use up the fault.
    ask(&mut client, METADATA, 7, &crate::client::metadata_v4(&["orders"], false));
    for _ in 0..2 {
        let answer = ask(&mut client, PRODUCE, 3, &produce(&["orders"]));
        assert_eq!(code_of(&answer, "orders"), ErrorCode::NOT_LEADER_OR_FOLLOWER);
    }
    port.wait_for_faults(TEST_TIMEOUT).unwrap();
    assert_eq!((records(&broker, "orders"), port.faults()[0].struck), (0, 2));

    let answer = ask(&mut client, METADATA, 7, &crate::client::metadata_v4(&["orders"], false));
    // No error, partition 0, node 0, epoch 1.
    let led = [[0; 5], [0; 5], [0, 0, 0, 1, 0]].concat();
    assert!(answer.windows(14).any(|window| window == &led[..14]), "{answer:?}");
    let answer = ask(&mut client, PRODUCE, 3, &produce(&["orders"]));
    assert_eq!((code_of(&answer, "orders"), records(&broker, "orders")), (ErrorCode::NONE, 1));
}

#[test]
fn drop_response_fires_only_after_successful_request() {
    let (broker, port) = with_topics(&["orders"]);
    port.inject_fault(Fault::drop_response(Api::Produce)).unwrap();
    port.inject_fault(Fault::leader_change("orders", 0)).unwrap();
    let mut client = Client::connect(port.addr());
    let answer = ask(&mut client, PRODUCE, 3, &produce(&["orders"]));
    assert_eq!(code_of(&answer, "orders"), ErrorCode::NOT_LEADER_OR_FOLLOWER);
    assert_eq!((port.faults()[0].left, records(&broker, "orders")), (Some(1), 0));

    ask(&mut client, METADATA, 7, &crate::client::metadata_v4(&["orders"], false));
    client.send(PRODUCE, 3, 0, &produce(&["orders"]));
    assert!(client.until_closed().is_empty());
    assert_eq!((port.faults()[0].left, records(&broker, "orders")), (Some(0), 1));
}

#[test]
fn fault_for_a_topic_reaches_a_consumer_with_a_fetch_session() {
    let (broker, port) = with_topics(&[]);
    let mut producer = broker.topic("wide").partitions(16).create().unwrap().producer().unwrap();
    let remote = connect(&port);
    let mut consumer = remote.topic("wide").open().unwrap().consumer(Start::Earliest).build().unwrap();
    let mut round_trip = |partition: u32| {
        producer.produce(Record::new(&partition.to_string()).partition(partition)).unwrap();
        assert_eq!(read(&mut consumer, 1), [partition.to_string()]);
    };
    (0..16).for_each(&mut round_trip);
    // The requests of an idle session name no topic.
    port.inject_fault(Fault::error(Api::Fetch, ErrorCode::NOT_LEADER_OR_FOLLOWER).topic("wide")).unwrap();
    port.wait_for_faults(TEST_TIMEOUT).unwrap();
    (0..16).for_each(&mut round_trip);
    port.inject_fault(Fault::leader_change("wide", 3)).unwrap();
    (0..16).for_each(round_trip);
}

#[test]
fn fault_that_can_never_fire_is_rejected() {
    let (_broker, port) = with_topics(&["orders"]);
    let refused = |fault| port.inject_fault(fault).unwrap_err().kind();
    assert_eq!(refused(Fault::disconnect(Api::Heartbeat).topic("orders")), "invalid_config");
    assert_eq!(refused(Fault::error(Api::Produce, ErrorCode::NONE)), "invalid_config");
    assert_eq!(refused(Fault::leader_change("orders", 0).times(3)), "invalid_config");
    assert_eq!(refused(Fault::leader_change("orders", 1)), "unknown_partition");
    assert_eq!(refused(Fault::leader_change("invoices", 0)), "unknown_topic");
    assert_eq!(port.faults(), []);
}

#[test]
fn cleared_faults_do_not_fire() {
    let (_broker, port) = with_topics(&["orders"]);
    port.inject_fault(Fault::disconnect(Api::Metadata).always()).unwrap();
    let timeout = port.wait_for_faults(Duration::from_millis(1)).unwrap_err();
    assert!(matches!(timeout, Error::Timeout { .. }), "{timeout}");
    let ask_for_all = |client: &mut Client| client.send(METADATA, 1, 0, &(-1_i32).to_be_bytes());
    for _ in 0..2 {
        let mut client = Client::connect(port.addr());
        ask_for_all(&mut client);
        assert!(client.until_closed().is_empty());
    }
    port.wait_for_faults(TEST_TIMEOUT).unwrap();
    port.clear_faults();
    let mut client = Client::connect(port.addr());
    ask_for_all(&mut client);
    client.receive();
    assert_eq!(port.faults(), []);
}

fn with_clock() -> (Clock, Broker, Listener) {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker");
    broker.topic("orders").create().expect("a new topic");
    let port = broker.listen("127.0.0.1:0").expect("a port");
    (clock, broker, port)
}

#[test]
fn delayed_response_arrives_when_clock_advances() {
    let (clock, _broker, port) = with_clock();
    let late = Duration::from_secs(3_600);
    port.inject_fault(Fault::delay(Api::Metadata, late)).unwrap();
    let mut client = Client::connect(port.addr());
    client.send(METADATA, 1, 5, &(-1_i32).to_be_bytes());
    port.wait_for_faults(TEST_TIMEOUT).unwrap();
    clock.advance(late);
    assert_eq!(client.receive().0, 5);
}

#[test]
fn advancing_the_clock_evicts_a_member() {
    let (clock, _broker, port) = with_clock();
    let mut client = Client::connect(port.addr());
    let session_timeout = Duration::from_secs(45);
    let timeout = 45_000_i32.to_be_bytes();
    let subscription = [&[0, 0, 0, 0, 0, 1][..], &string("orders"), &[0xff; 4]].concat();
    let protocols = [&[0, 0, 0, 1][..], &string("range"), &bytes(&subscription)].concat();
    let joining = [&string("billing")[..], &timeout, &timeout, &string(""), &string("consumer"), &protocols].concat();
    let joined = ask(&mut client, JOIN_GROUP, 1, &joining);
    // The response has the error code, the generation, the protocol, the leader (this member, or empty), and the member
    // ID.
    assert_eq!(joined[..2], [0, 0]);
    let (generation, rest) = (&joined[2..6], &joined[6 + 2 + 5..]);
    let skip = |rest: &[u8]| 2 + usize::from(u16::from_be_bytes([rest[0], rest[1]]));
    let rest = &rest[skip(rest)..];
    let member = [&string("billing")[..], generation, &rest[..skip(rest)]].concat();
    assert_eq!(ask(&mut client, SYNC_GROUP, 0, &[&member[..], &[0; 4]].concat())[..2], [0, 0]);

    clock.advance(session_timeout / 2);
    assert_eq!(ask(&mut client, HEARTBEAT, 0, &member), [0, 0]);
    clock.advance(session_timeout);
    let code = ask(&mut client, HEARTBEAT, 0, &member).try_into().unwrap();
    assert_eq!(ErrorCode(i16::from_be_bytes(code)), ErrorCode::UNKNOWN_MEMBER_ID);
}

#[test]
fn long_poll_ends_when_clock_advances() {
    let (clock, _broker, port) = with_clock();
    let mut client = Client::connect(port.addr());
    // Replica ID -1, a wait of four minutes, 1 to 65,536 bytes, and `read_uncommitted`.
    let wait = Duration::from_secs(240);
    let limits = [&(-1_i32).to_be_bytes()[..], &240_000_i32.to_be_bytes(), &[0, 0, 0, 1, 0, 1, 0, 0, 0]].concat();
    let partition = [&[0, 0, 0, 1, 0, 0, 0, 0][..], &0_i64.to_be_bytes(), &[0, 1, 0, 0]].concat();
    let fetch = [&limits[..], &[0, 0, 0, 1], &string("orders"), &partition].concat();
    client.send(FETCH, 4, 5, &fetch);
    let answered = std::thread::spawn(move || client.receive());
    // Advance repeatedly, because the fetch may not be waiting yet at the first advance.
    while !answered.is_finished() {
        clock.advance(wait);
        std::thread::yield_now();
    }
    assert_eq!(answered.join().unwrap().0, 5);
}

#[test]
fn produce_on_failed_disk_gets_retriable_error() {
    let (disk, seeds) = (Simulated::memory(), addresses(1));
    let cluster = ClusterConfig::new("a", &seeds[0]).seeds(&seeds).bootstrap_expect(1).insecure();
    let broker = builder_on(&disk).cluster(cluster).open().expect("a node");
    broker.topic("orders").create().expect("a topic");
    let port = broker.listen("127.0.0.1:0").expect("a port");
    let mut client = Client::connect(port.addr());
    let mut send = || code_of(&ask(&mut client, PRODUCE, 3, &produce(&["orders"])), "orders");
    wait_until("a leader", || send() == ErrorCode::NONE);
    disk.fail(simulated::Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    let code = send();
    let retriable = [ErrorCode::KAFKA_STORAGE_ERROR, ErrorCode::NOT_LEADER_OR_FOLLOWER, ErrorCode::REQUEST_TIMED_OUT];
    assert!(retriable.contains(&code), "{code}");
}

#[test]
fn commit_on_full_disk_gets_retriable_error() {
    let disk = Simulated::memory();
    let broker = builder_on(&disk).open().expect("a broker");
    broker.topic("orders").create().expect("a topic");
    let port = broker.listen("127.0.0.1:0").expect("a port");
    let mut client = Client::connect(port.addr());
    // Version 2, without a generation: offset 0 of partition 0.
    let (one, group) = (1_u32.to_be_bytes(), string("g"));
    let body = [&group[..], &[0xff; 4], &string(""), &[0xff; 8], &one, &string("orders"), &one, &[0; 14]].concat();
    disk.set_capacity(0);
    assert_eq!(code_of(&ask(&mut client, OFFSET_COMMIT, 2, &body), "orders"), ErrorCode::NOT_COORDINATOR);
    disk.set_capacity(u64::MAX);
    assert_eq!(code_of(&ask(&mut client, OFFSET_COMMIT, 2, &body), "orders"), ErrorCode::NONE);
}
