//! One table of faults on the way between two brokers, for every client that carries records over it.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use headwater::fault::ErrorCode;
use headwater::{Consumer, Record, Retention};

use super::two_nodes::TwoNodes;
use super::*;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Carrier {
    Producer,
    Consumer,
    Mirror,
    Sink,
    ExactlyOnceSink,
}

const CARRIERS: [Carrier; 5] =
    [Carrier::Producer, Carrier::Consumer, Carrier::Mirror, Carrier::Sink, Carrier::ExactlyOnceSink];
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

impl Carrier {
    fn reads(self) -> bool {
        matches!(self, Self::Consumer | Self::Mirror)
    }
}

/// A running carrier between a local broker and a hub.
struct Transfer {
    carrier: Carrier,
    local: Broker,
    end: End,
}

enum End {
    Producer(Broker),
    Consumer(Box<Consumer>),
    Pipeline(Pipeline),
}

impl Transfer {
    fn start(carrier: Carrier, address: SocketAddr) -> Self {
        let (local, config) = (broker_with(1), KafkaConfig::new([address]).timeout(Duration::from_secs(2)));
        let end = match carrier {
            Carrier::Producer => End::Producer(connect(address)),
            Carrier::Consumer => {
                End::Consumer(connect(address).reader(Start::Earliest).topics(["t"]).build().expect("a reader").into())
            }
            Carrier::Mirror => End::Pipeline(mirror(&local, KafkaSource::new(config, ["t"]))),
            Carrier::Sink => End::Pipeline(forward(&local, KafkaSink::new(config))),
            Carrier::ExactlyOnceSink => End::Pipeline(forward(&local, KafkaSink::new(config).exactly_once())),
        };
        Self { carrier, local, end }
    }

    /// Carries the records `numbers` to or from `hub`, and checks that the destination then has exactly the `expected` ones.
    fn carry(&mut self, hub: &Hub, numbers: Range<u64>, expected: impl Iterator<Item = u64>) {
        let (from, to) = if self.carrier.reads() { (&hub.broker, &self.local) } else { (&self.local, &hub.broker) };
        send(if let End::Producer(remote) = &self.end { remote } else { from }, 0, numbers.map(kilobyte));
        let expected = Vec::from_iter(expected.map(|number| line(&kilobyte(number))));
        until("the last record", || {
            if let End::Consumer(consumer) = &mut self.end
                && let Some(batch) = consumer.poll(Duration::from_millis(50)).expect("polled")
            {
                send(to, 0, batch.iter().map(|record| record.to_owned_record()));
            }
            stored(to, "t", 0).last() == expected.last()
        });
        if let End::Pipeline(pipeline) = &self.end {
            catch_up(pipeline);
        }
        assert_same(&stored(to, "t", 0), &expected);
    }
}

fn carry(carrier: Carrier, hub: &Hub, address: SocketAddr) {
    Transfer::start(carrier, address).carry(hub, 0..COUNT, 0..COUNT);
}

/// A carrier and a durable hub that looks like a Kafka cluster.
struct Scene {
    transfer: Transfer,
    nodes: TwoNodes,
    hub: Hub,
    root: tempfile::TempDir,
}

impl Scene {
    /// Carries ten records, and copies the hub's directory `hub` to `backup`.
    fn after_ten_records(carrier: Carrier) -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let hub = durable_hub(&root.path().join("hub"));
        hub.broker.topic("t").create().expect("a topic");
        let nodes = TwoNodes::start(hub.port.addr());
        let mut transfer = Transfer::start(carrier, nodes.addresses[0]);
        transfer.carry(&hub, 0..10, 0..10);
        hub.broker.backup(root.path().join("backup")).expect("a backup");
        Self { transfer, nodes, hub, root }
    }

    fn open(&self, name: &str) -> Hub {
        durable_hub(&self.root.path().join(name))
    }
}

fn durable_hub(path: &std::path::Path) -> Hub {
    let broker = Broker::open(path).expect("a broker");
    Hub { port: broker.listen("127.0.0.1:0").expect("a listener"), broker }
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
            hub.inject(fault(if carrier.reads() { Api::Fetch } else { Api::Produce }).times(2));
            carry(carrier, &hub, hub.port.addr());
        });
    }
}

#[test]
fn every_carrier_outlasts_a_restart() {
    with_each_carrier(|carrier| {
        let mut scene = Scene::after_ten_records(carrier);
        scene.hub.broker.clone().close(LONG).unwrap();
        scene.hub = scene.open("hub");
        scene.nodes.switch_to(scene.hub.port.addr());
        scene.transfer.carry(&scene.hub, 10..20, 0..20);
    });
}

/// The restored log has grown past the readers' position when they reach it.
#[test]
fn no_carrier_skips_records_after_a_restore() {
    with_each_carrier(|carrier| {
        let mut scene = Scene::after_ten_records(carrier);
        scene.transfer.carry(&scene.hub, 10..20, 0..20);
        scene.hub.broker.clone().close(LONG).unwrap();
        scene.hub = scene.open("backup");
        send(&scene.hub.broker, 0, (100..120).map(kilobyte));
        scene.nodes.switch_to(scene.hub.port.addr());
        match &scene.transfer.end {
            End::Consumer(_) => scene.transfer.carry(&scene.hub, 20..30, (0..20).chain(100..120).chain(20..30)),
            End::Pipeline(mirror) if carrier.reads() => assert_has(&crate::support::failure(mirror), &["truncated"]),
            _ => scene.transfer.carry(&scene.hub, 20..30, (0..10).chain(100..120).chain(20..30)),
        }
        if let (End::Pipeline(sink), false) = (&scene.transfer.end, carrier.reads()) {
            assert_eq!(sink.status().gaps, 1);
        }
    });
}

#[test]
fn stopped_sink_reports_a_restore_but_not_a_restart() {
    for (directory, others, kept, gaps) in [("hub", 120, 20, 0), ("backup", 101, 10, 1), ("backup", 120, 10, 1)] {
        for carrier in [Carrier::Sink, Carrier::ExactlyOnceSink] {
            let mut scene = Scene::after_ten_records(carrier);
            scene.transfer.carry(&scene.hub, 10..20, 0..20);
            let End::Pipeline(sink) = &scene.transfer.end else { unreachable!() };
            finish(sink);
            scene.hub.broker.clone().close(LONG).unwrap();
            scene.hub = scene.open(directory);
            send(&scene.hub.broker, 0, (100..others).map(kilobyte));
            let sink = if carrier == Carrier::Sink { scene.hub.sink() } else { scene.hub.sink().exactly_once() };
            scene.transfer.end = End::Pipeline(forward(&scene.transfer.local, sink));
            scene.transfer.carry(&scene.hub, 20..30, (0..kept).chain(100..others).chain(20..30));
            assert_eq!(scene.transfer.local.pipelines()[0].gaps, gaps, "{carrier:?} on {directory}");
        }
    }
}

#[test]
fn sink_that_cannot_look_for_its_last_batch_says_so_and_continues() {
    let mut scene = Scene::after_ten_records(Carrier::Sink);
    let End::Pipeline(sink) = &scene.transfer.end else { unreachable!() };
    finish(sink);
    let mut alerts = scene.transfer.local.alerts().unwrap();
    scene.hub.inject(Fault::disconnect(Api::Fetch).always());
    scene.transfer.end = End::Pipeline(forward(&scene.transfer.local, scene.hub.sink()));
    scene.transfer.carry(&scene.hub, 10..20, 0..20);
    crate::support::alerts_until(&mut alerts, "cannot confirm");
}

#[test]
fn every_carrier_leaves_a_deposed_leader() {
    with_each_carrier(|carrier| {
        let mut scene = Scene::after_ten_records(carrier);
        let stale = scene.open("backup");
        stale.inject(Fault::error(Api::Produce, ErrorCode::REQUEST_TIMED_OUT).always());
        scene.nodes.depose(stale.port.addr());
        scene.transfer.carry(&scene.hub, 10..20, 0..20);
        scene.transfer.carry(&scene.hub, 20..30, 0..30);
    });
}

#[test]
fn every_idle_carrier_sends_few_requests() {
    with_each_carrier(|carrier| {
        let scene = Scene::after_ten_records(carrier);
        let (before, since) = (scene.hub.port.metrics().requests, Instant::now());
        thread::sleep(Duration::from_secs(6)); // the time in which the requests are counted
        let requests = scene.hub.port.metrics().requests - before;
        assert!(requests <= 20 + 4 * since.elapsed().as_secs(), "{requests} requests");
    });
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
    assert!(hub.broker.topics().expect("known").is_empty());
}

/// The link needs three seconds for the batch, which it takes at once.
#[test]
fn send_outlasts_its_timeout_while_a_slow_link_drains() {
    let hub = hub_with_limit(100 << 20);
    let builder = Broker::connect([slow_link(hub.port.addr()).to_string()]).insecure();
    let remote = builder.request_timeout(Duration::from_millis(2500)).open().unwrap();
    send(&remote, 0, [OwnedRecord { value: Some(vec![b'x'; 300_000]), ..numbered(0) }]);
    assert_eq!(stored(&hub.broker, "t", 0).len(), 1);
}
