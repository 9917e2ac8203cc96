//! When a group's offsets expire, and the alerts for a Kafka client that loses its place.

use std::net::SocketAddr;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Alert, Broker, BrokerBuilder, Listener, Record, Retention, Start, Timestamp, memory};

use crate::client::{FETCH, fetch_v4};
use crate::cluster::{self, ask};
use crate::support::{builder_on, close, partition_of, simulated_fs, wait_until};
use crate::transactions::{TransactionalProducer, coordinator};
use crate::wire::string;

const OFFSET_COMMIT: i16 = 8;
const DAY: Duration = Duration::from_secs(86_400);

/// Commits an offset in partition 0 as a Kafka client without a membership, and returns the error code.
pub(crate) fn commit(at: SocketAddr, group: &str, topic: &str, offset: u64) -> i64 {
    let (text, int) = (|text| string(Some(text)), |number: i32| number.to_be_bytes().to_vec());
    let body =
        [text(group), int(-1), text(""), int(1), text(topic), int(1), int(0), offset.to_be_bytes().into(), text("")];
    let mut answer = ask(at, OFFSET_COMMIT, 5, &body.concat()).expect("the broker responds");
    let _skipped =
        (answer.number::<4>(), answer.number::<4>(), answer.text(), answer.number::<4>(), answer.number::<4>());
    answer.number::<2>()
}

struct Fixture {
    fs: Simulated,
    clock: Clock,
    listener: Listener,
    broker: Broker,
}

impl Fixture {
    /// Opens a broker with ten records in `orders`, and in `awaited`, which keeps them until they are consumed.
    fn new() -> Self {
        let world = Self::open(simulated_fs(), Clock::manual(Timestamp(1_000_000)), |builder| builder);
        let awaited = world.broker.topic("awaited").segment_bytes(64 << 10).retention(Retention::UNTIL_CONSUMED);
        for topic in [world.broker.topic("orders"), awaited] {
            let mut producer = topic.create().expect("a topic").producer().expect("a producer");
            (0..10).for_each(|_| _ = producer.produce(Record::new(&[7; 20_000])).expect("sent"));
        }
        world
    }

    fn open(fs: Simulated, clock: Clock, set: impl FnOnce(BrokerBuilder) -> BrokerBuilder) -> Self {
        let broker = set(builder_on(&fs).clock(clock.clone())).open().expect("a broker");
        Self { fs, clock, listener: broker.listen("127.0.0.1:0").expect("a port"), broker }
    }

    fn restart(self, set: impl FnOnce(BrokerBuilder) -> BrokerBuilder) -> Self {
        close(self.broker);
        Self::open(self.fs, self.clock, set)
    }

    fn commit(&self, group: &str, topic: &str, offset: u64) {
        assert_eq!(commit(self.listener.addr(), group, topic, offset), 0);
    }

    /// Returns the groups that are left after ten idle days.
    fn groups_later(&self) -> Vec<String> {
        self.clock.advance(10 * DAY);
        self.broker.housekeep().expect("a pass");
        self.broker.groups().expect("listed").into_iter().map(|it| it.group).collect()
    }
}

fn taken(alerts: &mut memory::Consumer<Alert>) -> Vec<Alert> {
    std::iter::from_fn(|| alerts.try_recv().expect("none was missed")).collect()
}

#[test]
fn offsets_expire_only_with_a_chosen_retention() {
    let world = Fixture::new();
    let reset = |broker: &Broker, group| drop(broker.group(group).reset(Start::Earliest, ["orders"]).expect("reset"));
    world.commit("kafka", "orders", 1);
    world.commit("kafka-awaited", "awaited", 1);
    world.commit("kafka-first", "orders", 1);
    reset(&world.broker, "kafka-first");
    reset(&world.broker, "kafka-last");
    world.commit("kafka-last", "orders", 1);
    let producer = TransactionalProducer::new(&[world.listener.addr()], "copier", Duration::from_secs(60));
    assert_eq!((producer.commit_offset("kafka-txn", "orders", 1), producer.end(true)), (0, 0));
    wait_until("the transaction's commit", || world.broker.group("kafka-txn").describe().is_ok());

    let remote =
        Broker::connect([world.listener.addr().to_string()]).insecure().client_id("billing").open().expect("connected");
    reset(&remote, "remote-reset");
    let mut consumer = remote.consumer("remote", Start::Earliest).topics(["orders"]).build().expect("a consumer");
    wait_until("a commit", || consumer.poll(Duration::ZERO).expect("a poll").is_some_and(|it| it.commit().is_ok()));
    drop(consumer);
    close(remote);
    wait_until("the member to leave", || world.broker.group("remote").describe().expect("a group").members.is_empty());

    // Enough commits to compact the offsets log.
    let offsets = vec![(partition_of("orders", 0), 0); 2000];
    let first_start = || {
        world.broker.snapshot().expect("open").topics.into_iter().find(|it| it.topic.as_str() == "__consumer_offsets")
    };
    wait_until("a rewrite", || {
        world.broker.group("local").set_offsets(&offsets, "").expect("set");
        first_start().is_some_and(|topic| topic.partitions[0].metrics.log_start > 0)
    });

    let world = world.restart(|builder| builder);
    let mut all =
        vec!["kafka", "kafka-awaited", "kafka-first", "kafka-last", "kafka-txn", "local", "remote", "remote-reset"];
    assert_eq!(world.groups_later(), all);
    assert_eq!(taken(&mut world.broker.alerts().expect("open")), []);

    let world = world.restart(|builder| builder.offsets_retention(DAY));
    assert_eq!(world.groups_later(), ["kafka-awaited"]);
    all.retain(|group| *group != "kafka-awaited");
    let expired = Vec::from_iter(all.iter().map(|&group| Alert::OffsetsExpired { group: group.into(), partitions: 1 }));
    assert_eq!(taken(&mut world.broker.alerts().expect("open")), expired, "a late subscriber gets them");
}

#[test]
fn commit_beyond_the_end_raises_an_alert_and_releases_no_records() {
    let world = Fixture::new();
    let mut alerts = world.broker.alerts().expect("open");
    let beyond = |group: &str, offset| Alert::CommitBeyondEnd {
        group: group.into(),
        partition: partition_of("awaited", 0),
        offset,
        end: 10,
    };
    world.commit("g", "awaited", 11);
    world.commit("g", "awaited", 12);
    assert_eq!(world.broker.housekeep().expect("a pass").segments_deleted, 0);
    assert_eq!(taken(&mut alerts), [beyond("g", 11)]);
    world.commit("g", "awaited", 10);
    assert!(world.broker.housekeep().expect("a pass").segments_deleted > 0);
    world.commit("g", "awaited", 13);
    let producer = TransactionalProducer::new(&[world.listener.addr()], "copier", Duration::from_secs(60));
    assert_eq!(producer.commit_offset("txn", "awaited", 14), 0);
    assert_eq!(taken(&mut alerts), [beyond("g", 13), beyond("txn", 14)]);

    // A stored offset is found even if new records have passed it before the first check.
    let world = world.restart(|builder| builder);
    let mut producer = world.broker.topic("awaited").open().expect("a topic").producer().expect("a producer");
    (0..5).for_each(|_| _ = producer.produce(Record::new(&[7; 20_000])).expect("sent"));
    for _pass in 0..2 {
        assert_eq!(world.broker.housekeep().expect("a pass").segments_deleted, 0);
    }
    assert_eq!(taken(&mut world.broker.alerts().expect("open")), [beyond("g", 13)]);
}

#[test]
fn kafka_client_raises_an_alert_only_if_it_resets_over_deleted_records() {
    let world = Fixture::new();
    let (at, mut alerts) = (world.listener.addr(), world.broker.alerts().expect("open"));
    let fetch = |offset| drop(ask(at, FETCH, 4, &fetch_v4("orders", offset, Duration::ZERO)).expect("a response"));
    world.commit("has-read", "orders", 2);
    world.commit("resets", "orders", 2);
    fetch(2);
    world.broker.topic("orders").open().expect("a topic").delete_records_before(0, 6).expect("deleted");
    world.commit("has-read", "orders", 8);
    assert_eq!(taken(&mut alerts), []);

    // This client has read up to offset 3. Its first transaction is aborted.
    fetch(3);
    let producer = TransactionalProducer::new(&[at], "copier", Duration::from_secs(60));
    assert_eq!((producer.commit_offset("resets", "orders", 8), producer.end(false)), (0, 0));
    world.commit("resets", "orders", 8);
    let alerts = taken(&mut alerts);
    assert!(
        matches!(&alerts[..], [Alert::RecordsSkipped { offsets, count: 3, .. }] if *offsets == (3..6)),
        "{alerts:?}"
    );
    assert_eq!(world.broker.snapshot().expect("open").records_skipped, 3);
}

#[test]
fn cluster_reports_a_commit_beyond_the_end_on_every_node() {
    let nodes = cluster::open();
    let addresses: Vec<_> = nodes.iter().map(|(port, _)| port.addr()).collect();
    let mut alerts: Vec<_> = nodes.iter().map(|(_, broker)| broker.alerts().expect("open")).collect();
    wait_until("the commit", || commit(coordinator(&addresses), "g", "orders", 5) == 0);
    wait_until("the alert", || {
        let mut all = alerts.iter_mut().flat_map(taken);
        all.any(|alert| matches!(alert, Alert::CommitBeyondEnd { offset: 5, end: 0, .. }))
    });
    for (_, broker) in &nodes {
        wait_until("the lag", || broker.group("g").describe().is_ok_and(|group| group.lag() == 1));
    }
}
