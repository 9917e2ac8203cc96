//! Produce requests that a client sends without waiting for the earlier responses.
//!
//! The tests block the fsync of the log, and check what the connection does in the meantime.

use std::io::{ErrorKind, Write};
use std::net::Shutdown;
use std::path::Path;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Broker, Listener, Topic};

use crate::client::{Client, FETCH, PRODUCE, RECORD, batch, crc, fetch_v4, produce_v3};
use crate::support::{Gate, TEST_TIMEOUT, open_on, wait_until};

const ALL: i16 = -1;
const KAFKA_STORAGE_ERROR: i16 = 56;

/// A broker whose topic `t` holds one durable record, and whose further fsyncs of segments block.
struct Stalled {
    gate: Gate,
    machine: Simulated,
    listener: Listener,
    topic: Topic,
    _broker: Broker,
}

impl Stalled {
    fn start() -> (Self, Client) {
        let machine = Simulated::memory();
        let broker = open_on(&machine);
        let topic = broker.topic("t").create().expect("a topic");
        let listener = broker.listen("127.0.0.1:0").expect("a listener");
        let mut client = Client::connect(listener.addr());
        produce(&mut client, 0, ALL);
        assert_eq!(response(&mut client), (0, Ok(0)));
        let gate = Gate::hold(&machine, OpKind::SyncData, is_log);
        (Self { gate, machine, listener, topic, _broker: broker }, client)
    }

    fn wait_for_log_end(&self, end: u64) {
        wait_until("the requests to be appended", || self.topic.offsets(0).expect("the partition exists").end >= end);
        self.gate.wait_until_blocked();
    }
}

fn is_log(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

/// Sends the idempotent producer's batch number `sequence`, which is also the request's correlation ID.
fn produce(client: &mut Client, sequence: i32, acks: i16) {
    let mut bytes = batch(RECORD, 0);
    bytes[53..57].copy_from_slice(&sequence.to_be_bytes());
    let checksum = crc(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    client.send(PRODUCE, 3, sequence, &produce_v3("t", acks, &bytes));
}

/// Reads a Produce response. Returns its correlation ID, and the base offset or the error code.
fn response(client: &mut Client) -> (i32, Result<i64, i16>) {
    let (correlation_id, body) = client.receive();
    let code = i16::from_be_bytes(body[15..17].try_into().expect("2 bytes"));
    (
        correlation_id,
        if code == 0 { Ok(i64::from_be_bytes(body[17..25].try_into().expect("8 bytes"))) } else { Err(code) },
    )
}

fn expect_acks(client: &mut Client, sequences: impl IntoIterator<Item = i32>) {
    sequences.into_iter().for_each(|sequence| assert_eq!(response(client), (sequence, Ok(sequence.into()))));
}

fn assert_unanswered(client: &Client) {
    client.0.set_nonblocking(true).expect("a socket option");
    assert_eq!(client.0.peek(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    client.0.set_nonblocking(false).expect("a socket option");
}

#[test]
fn requests_in_flight_share_an_fsync_and_are_answered_in_order() {
    let (broker, mut client) = Stalled::start();
    let before = broker.machine.operations_of(OpKind::SyncData);
    // A response that needs no fsync must not overtake the others.
    (1..=40).for_each(|sequence| produce(&mut client, sequence, if sequence % 4 == 0 { 1 } else { ALL }));
    broker.wait_for_log_end(41);
    assert_unanswered(&client);
    broker.gate.open();
    expect_acks(&mut client, 1..=40);
    assert!(broker.topic.metrics()[0].durable_end >= 40);
    // Two for the requests. Background work, such as the checkpoint, may add a few.
    let fsyncs = broker.machine.operations_of(OpKind::SyncData) - before;
    assert!(fsyncs <= 6, "{fsyncs} fsyncs for 30 requests");
}

#[test]
fn other_request_waits_for_earlier_produce_and_holds_back_later_one() {
    let (broker, mut client) = Stalled::start();
    produce(&mut client, 1, ALL);
    produce(&mut client, 2, ALL);
    client.send(FETCH, 4, 77, &fetch_v4("t", 0, Duration::ZERO));
    produce(&mut client, 3, ALL);
    broker.wait_for_log_end(3);
    assert_unanswered(&client);
    broker.gate.open();
    expect_acks(&mut client, 1..=2);
    let (correlation_id, fetched) = client.receive();
    assert_eq!((correlation_id, fetched.windows(RECORD.len()).filter(|part| *part == RECORD).count()), (77, 3));
    expect_acks(&mut client, [3]);
}

#[test]
fn full_pipeline_stops_reading() {
    let (broker, mut client) = Stalled::start();
    (1..=200).for_each(|sequence| produce(&mut client, sequence, ALL));
    broker.wait_for_log_end(129);
    // A round trip gives the first connection time to go on if it could.
    Client::connect(broker.listener.addr()).check_served();
    assert_eq!(broker.topic.offsets(0).unwrap().end, 129);
    broker.gate.open();
    expect_acks(&mut client, 1..=200);
}

#[test]
fn failed_fsync_rejects_every_request_in_flight() {
    let (broker, mut client) = Stalled::start();
    broker.machine.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    (1..=5).for_each(|sequence| produce(&mut client, sequence, ALL));
    broker.wait_for_log_end(6);
    broker.gate.open();
    (1..=5).for_each(|sequence| assert_eq!(response(&mut client), (sequence, Err(KAFKA_STORAGE_ERROR))));
}

#[test]
fn requests_in_flight_are_answered_before_connection_closes() {
    let endings: [fn(&mut Client); 3] = [
        |client| client.0.shutdown(Shutdown::Write).unwrap(),
        |client| client.0.write_all(&(-1_i32).to_be_bytes()).unwrap(),
        // A gap in the sequence, which only a disconnect can report with `acks=0`.
        |client| produce(client, 9, 0),
    ];
    for end in endings {
        let (broker, mut client) = Stalled::start();
        (1..=3).for_each(|sequence| produce(&mut client, sequence, ALL));
        end(&mut client);
        broker.wait_for_log_end(4);
        broker.gate.open();
        expect_acks(&mut client, 1..=3);
        assert!(client.until_closed().is_empty());
    }
}

#[test]
fn listener_close_answers_requests_in_flight() {
    let (broker, mut client) = Stalled::start();
    (1..=3).for_each(|sequence| produce(&mut client, sequence, ALL));
    let mut idle = Client::connect(broker.listener.addr());
    idle.check_served();
    broker.wait_for_log_end(4);
    let Stalled { gate, listener, .. } = broker;
    let closing = std::thread::spawn(move || listener.close(TEST_TIMEOUT));
    assert!(idle.until_closed().is_empty());
    gate.open();
    expect_acks(&mut client, 1..=3);
    closing.join().unwrap().unwrap();
}

#[test]
fn duplicates_on_many_connections_wait_for_the_fsync() {
    let (broker, _) = Stalled::start();
    let mut clients: Vec<_> = (0..80).map(|_| Client::connect(broker.listener.addr())).collect();
    // All but the first are duplicates, which may be acknowledged only when the original is durable.
    clients.iter_mut().for_each(|client| produce(client, 1, ALL));
    wait_until("the requests to arrive", || broker.listener.metrics().requests == 81);
    broker.wait_for_log_end(2);
    Client::connect(broker.listener.addr()).check_served();
    clients.iter().for_each(assert_unanswered);
    broker.gate.open();
    clients.iter_mut().for_each(|client| expect_acks(client, [1]));
}
