//! One table of faults on the way between two brokers, for every client that carries records over it.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use headwater::fault::ErrorCode;
use headwater::{Record, Retention};

use super::*;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Carrier {
    Handle,
    Mirror,
    Sink,
    ExactlyOnceSink,
}

const CARRIERS: [Carrier; 4] = [Carrier::Handle, Carrier::Mirror, Carrier::Sink, Carrier::ExactlyOnceSink];
const COUNT: u64 = 300;

fn kilobyte(number: u64) -> OwnedRecord {
    OwnedRecord { value: Some(vec![b'x'; 1000]), ..numbered(number) }
}

fn connect(address: SocketAddr) -> Broker {
    Broker::connect([address.to_string()]).insecure().request_timeout(LONG).open().expect("connected")
}

fn hub_with_limit(request_bytes: usize) -> Hub {
    let broker = broker_with(1);
    Hub { port: broker.port().max_request_bytes(request_bytes).listen("127.0.0.1:0").expect("a listener"), broker }
}

/// Carries records to or from `hub` through `address`, and checks that each arrives once and in order.
fn carry(carrier: Carrier, hub: &Hub, address: SocketAddr) {
    let (local, records) = (broker_with(1), || (0..COUNT).map(kilobyte));
    let config = KafkaConfig::new([address]).timeout(Duration::from_secs(2));
    let (from, to) = if carrier == Carrier::Mirror { (&hub.broker, &local) } else { (&local, &hub.broker) };
    send(from, 0, records());
    match carrier {
        Carrier::Handle => send(&connect(address), 0, records()),
        Carrier::Mirror => finish(&mirror(&local, KafkaSource::new(config, ["t"]))),
        Carrier::Sink => finish(&forward(&local, KafkaSink::new(config))),
        Carrier::ExactlyOnceSink => finish(&forward(&local, KafkaSink::new(config).exactly_once())),
    }
    assert_same(&stored(to, "t", 0), &Vec::from_iter(records().map(|it| line(&it))));
}

/// Runs `test` for all carriers at once, each on a thread with its name.
fn with_each_carrier(test: impl Fn(Carrier) + Sync) {
    thread::scope(|scope| {
        for carrier in &CARRIERS {
            thread::Builder::new()
                .name(format!("{carrier:?}"))
                .spawn_scoped(scope, || test(*carrier))
                .expect("a thread");
        }
    });
}

/// Starts a proxy that takes all bytes at once, and passes on 100 kB/s. A closed connection loses the rest.
fn slow_link(target: SocketAddr) -> SocketAddr {
    fn relay(from: Arc<TcpStream>, to: Arc<TcpStream>) {
        let ((sender, pieces), closed) = (mpsc::channel::<Vec<u8>>(), Arc::clone(&to));
        thread::spawn(move || {
            let mut piece = [0; 5000];
            while (&*from).read(&mut piece).is_ok_and(|len| len > 0 && sender.send(piece[..len].into()).is_ok()) {}
            closed.shutdown(Shutdown::Both)
        });
        thread::spawn(move || {
            pieces.iter().try_for_each(|piece| {
                thread::sleep(Duration::from_micros(10) * piece.len() as u32); // the rate of the link
                (&*to).write_all(&piece)
            })
        });
    }
    let door = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = door.local_addr().expect("an address");
    thread::spawn(move || {
        for near in door.incoming().flatten().map(Arc::new) {
            let Ok(far) = TcpStream::connect(target).map(Arc::new) else { return };
            relay(Arc::clone(&near), Arc::clone(&far));
            relay(far, near);
        }
    });
    address
}

#[test]
fn every_carrier_outlasts_failed_requests() {
    let faults: [fn(Api) -> Fault; 3] =
        [Fault::disconnect, Fault::drop_response, |api| Fault::error(api, ErrorCode::NOT_LEADER_OR_FOLLOWER)];
    for fault in faults {
        with_each_carrier(|carrier| {
            let hub = hub_with_limit(100 << 20);
            hub.inject(fault(if carrier == Carrier::Mirror { Api::Fetch } else { Api::Produce }).times(2));
            carry(carrier, &hub, hub.port.addr());
        });
    }
}

#[test]
fn every_carrier_gets_through_a_slow_link() {
    with_each_carrier(|carrier| {
        let hub = hub_with_limit(100 << 20);
        carry(carrier, &hub, slow_link(hub.port.addr()));
    });
}

#[test]
fn every_carrier_keeps_to_the_request_limit() {
    with_each_carrier(|carrier| {
        let hub = hub_with_limit(40_000);
        carry(carrier, &hub, hub.port.addr());
        assert_eq!(hub.port.metrics().malformed, 0);
    });
}

#[test]
fn record_above_the_request_limit_fails_alone_with_its_size() {
    let (hub, gateway) = (hub_with_limit(40_000), broker_with(1));
    let remote = connect(hub.port.addr());
    let mut producer = remote.topic("t").open().unwrap().producer().unwrap();
    let expected = ["a request of 100", "socket.request.max.bytes is 40000"];
    assert_has(&producer.produce(large(0).as_record()).unwrap_err().to_string(), &expected);
    assert_eq!(producer.produce(Record::new("small")).unwrap().offset, 0);
    send(&gateway, 0, [large(0)]);
    assert_has(&crate::support::failure(&forward(&gateway, hub.sink())), &expected);
}

#[test]
fn idle_readers_of_one_partition_wait_at_the_broker() {
    let hub = hub_with_limit(100 << 20);
    fill(&hub.broker, 0, 0..1);
    let remote = connect(hub.port.addr());
    let mut readers = [0, 1].map(|at| remote.reader(Start::Offset(at)).topics(["t"]).build().unwrap());
    assert!(readers[0].poll(LONG).unwrap().is_some());
    let (before, since) = (hub.port.metrics().requests, Instant::now());
    readers.iter_mut().rev().for_each(|reader| assert!(reader.poll(Duration::from_secs(1)).unwrap().is_none()));
    let requests = hub.port.metrics().requests - before;
    assert!(requests <= 40 + 10 * since.elapsed().as_secs(), "{requests} requests");
    fill(&hub.broker, 0, 1..2);
    readers.iter_mut().for_each(|reader| assert!(reader.poll(LONG).unwrap().is_some()));
}

#[test]
fn sink_reports_records_that_the_remote_retention_has_expired() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    hub.broker.topic("t").retention(Retention::days(7)).create().unwrap();
    fill(&gateway, 0, 0..1);
    let pipeline = forward(&gateway, hub.sink());
    catch_up(&pipeline);
    assert_has(&format!("{:?}", pipeline.status()), &["older than its retention.ms of 604800000"]);
}

#[test]
fn sink_does_not_settle_for_fewer_replicas() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    fill(&gateway, 0, 0..1);
    until_retrying(&forward(&gateway, hub.sink().replication_factor(3)), "cannot create topic t");
    assert!(hub.broker.topics().is_empty());
}
