//! A remote consumer's position: where it starts, how it is found, and what happens when the log loses it.

use std::time::Duration;

use anyhow::Result;
use headwater::fault::{Api, ErrorCode, Fault};
use headwater::{Alert, Broker, Event, IsolationLevel, Listener, Record, Start};

use super::proxy::Proxy;
use super::{Site, connect, read};
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, close, directory, partition_of, reader, wait_until};
use crate::transactions::TransactionalProducer;
use crate::wire::string;

const LIST_OFFSETS: i16 = 2;
const OFFSET_COMMIT: i16 = 8;
const FIND_COORDINATOR: i16 = 10;

anywhere! {
    read_committed_starts_at_the_last_stable_offset,
    group_may_have_any_name,
    lag_of_a_paused_partition_follows_the_log,
    aborted_records_have_no_unread_age,
}

fn lag_of_a_paused_partition_follows_the_log(site: &Site) -> Result<()> {
    let mut consumer = reader(&site.broker.topic("t").create()?);
    consumer.pause(&partition_of("t", 0))?;
    let mut producer = site.connect().topic("t").open()?.producer()?;
    for expected in [10, 20] {
        producer.send_batch(&vec![Record::new("v"); 10])?;
        wait_until("the lag", || consumer.lag() == expected);
    }
    Ok(())
}

fn aborted_records_have_no_unread_age(site: &Site) -> Result<()> {
    let (topic, (ports, _listener)) = (site.broker.topic("t").create()?, site.ports()?);
    let mut loader = TransactionalProducer::new(&ports, "loader", TEST_TIMEOUT);
    assert_eq!((loader.add("t"), loader.send("t", 1), loader.end(false)), (0, 0, 0));
    let consumer = topic.consumer(Start::Earliest).isolation_level(IsolationLevel::ReadCommitted).build()?;
    let age = || consumer.oldest_unread_age(&partition_of("t", 0)).expect("an age");
    assert_eq!(age(), None);
    topic.producer()?.produce(Record::new("v"))?;
    wait_until("the record's age", || age().is_some());
    Ok(())
}

fn read_committed_starts_at_the_last_stable_offset(site: &Site) -> Result<()> {
    let (topic, (ports, _listener)) = (site.broker.topic("t").create()?, site.ports()?);
    topic.producer()?.produce(Record::new("old"))?;
    let mut loader = TransactionalProducer::new(&ports, "loader", TEST_TIMEOUT);
    assert_eq!((loader.add("t"), loader.send("t", u32::from_be_bytes(*b"open"))), (0, 0));
    let build = |start| topic.consumer(start).isolation_level(IsolationLevel::ReadCommitted).build();
    let (mut started, mut moved) = (build(Start::Latest)?, build(Start::Earliest)?);
    assert_eq!(moved.seek_to(&partition_of("t", 0), Start::Latest)?, 1);
    assert_eq!(loader.end(true), 0);
    assert_eq!([read(&mut started, 1), read(&mut moved, 1)], [["open"], ["open"]]);
    Ok(())
}

fn group_may_have_any_name(site: &Site) -> Result<()> {
    site.broker.topic("t").create()?.producer()?.send_batch(&[Record::new("a"), Record::new("b")])?;
    for name in ["billing:v2", "team/Müller billing", "..", &"x".repeat(1000)] {
        site.broker.group(name).reset(Start::Offset(1), ["t"])?;
        let mut consumer = site.broker.consumer(name, Start::Earliest).topics(["t"]).build()?;
        assert_eq!(read(&mut consumer, 1), ["b"], "{name}");
    }
    Ok(())
}

/// A server with 100 records that a backup has, and 100 that it lacks.
pub(super) struct Restorable {
    root: tempfile::TempDir,
    pub(super) address: String,
    running: Option<(Listener, Broker)>,
}

impl Restorable {
    pub(super) fn start() -> Result<(Self, Broker)> {
        Self::start_with(|_| Ok(()))
    }

    /// Calls `prepare` with the remote handle before the backup.
    pub(super) fn start_with(prepare: impl FnOnce(&Broker) -> Result<()>) -> Result<(Self, Broker)> {
        let (root, address) = (directory(), addresses(1).remove(0));
        let server = Broker::open(root.path().join("data"))?;
        let listener = server.listen(&address)?;
        let remote = connect(&listener);
        let mut producer = remote.topic("t").create()?.producer()?;
        producer.send_batch(&vec![Record::new("kept"); 100])?;
        prepare(&remote)?;
        server.backup(root.path().join("backup"))?;
        producer.send_batch(&vec![Record::new("lost"); 100])?;
        Ok((Self { root, address, running: Some((listener, server)) }, remote))
    }

    /// Replaces the server with its backup, to which `count` records are added first.
    pub(super) fn restore(&mut self, count: usize) -> Result<&Broker> {
        close(self.running.take().expect("the server runs").1);
        let server = Broker::open(self.root.path().join("backup"))?;
        server.topic("t").open()?.producer()?.send_batch(&vec![Record::new("new"); count])?;
        Ok(&self.running.insert((server.listen(&self.address)?, server)).1)
    }
}

/// KIP-320: Kafka's consumers go back to where the logs diverge.
#[test]
fn reader_goes_back_to_where_a_restored_log_differs() -> Result<()> {
    let (mut server, remote) = Restorable::start()?;
    let (topic, mut alerts) = (remote.topic("t").open()?, remote.alerts()?);
    let (mut consumer, mut idle) = (reader(&topic), topic.consumer(Start::Latest).build()?);
    read(&mut consumer, 200);
    server.restore(150)?;
    assert!(matches!(consumer.poll_event(TEST_TIMEOUT)?, Some(Event::Lost(_))));
    assert!(
        matches!(consumer.poll_event(TEST_TIMEOUT)?, Some(Event::Assigned(at)) if at == [(partition_of("t", 0), 100)])
    );
    let alert = alerts.try_recv()?.expect("an alert");
    assert!(matches!(&alert, Alert::LogDiverged { offsets, .. } if *offsets == (100..200)), "{alert:?}");
    assert_eq!([read(&mut consumer, 150), read(&mut idle, 150)], [["new"; 150]; 2]);
    Ok(())
}

#[test]
fn handle_learns_that_a_log_has_become_shorter() -> Result<()> {
    let (mut server, remote) = Restorable::start()?;
    let topic = remote.topic("t").open()?;
    server.restore(0)?;
    assert_eq!(topic.offsets(0)?, 0..100);
    let mut consumer = reader(&topic);
    assert_eq!(read(&mut consumer, 100), ["kept"; 100]);
    assert_eq!((consumer.poll(Duration::ZERO)?.is_none(), consumer.lag()), (true, 0));
    Ok(())
}

#[test]
fn commit_has_its_leader_epoch_and_is_checked_against_the_log() -> Result<()> {
    let (mut server, remote) = Restorable::start()?;
    let restored = server.restore(150)?.clone();
    let mut consumer = remote.consumer("g", Start::Earliest).topics(["t"]).build()?;
    read(&mut consumer, 250);
    let [old, new] = [100, 250].map(|offset| {
        consumer.commit_offsets([(partition_of("t", 0), offset)]).expect("a commit");
        restored.group("g").offsets().expect("the offsets")[0].leader_epoch.expect("an epoch")
    });
    assert!(old < new, "{old} and {new}");

    // A consumer that has not noticed the restore commits the end of the lost records, with OffsetCommit version 6.
    let (one, offset) = (1_u32.to_be_bytes().to_vec(), 200_u64.to_be_bytes().to_vec());
    let partition = [vec![0; 4], offset, old.to_be_bytes().to_vec(), string(Some(""))].concat();
    let body =
        [string(Some("k")), vec![0xff; 4], string(Some("")), one.clone(), string(Some("t")), one, partition].concat();
    crate::cluster::ask(server.address.parse()?, OFFSET_COMMIT, 6, &body)?;
    assert_eq!(restored.group("k").offsets()?[0].offset, 200);
    let mut next = remote.consumer("k", Start::Earliest).topics(["t"]).build()?;
    assert_eq!(read(&mut next, 150), ["new"; 150]);
    Ok(())
}

#[test]
fn node_that_has_not_heard_of_a_topic_hides_no_commit() -> Result<()> {
    let site = Site::single();
    site.server.topic("t").create()?.producer()?.produce(Record::new("v"))?;
    site.server.group("g").reset(Start::Earliest, ["t"])?;
    for api in [Api::Metadata, Api::ListOffsets] {
        site.nodes[0].0.inject_fault(Fault::error(api, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION).topic("t").times(2))?;
        assert_eq!(Vec::from_iter(site.broker.group("g").offsets()?.iter().map(|it| it.lag())), [1], "{api:?}");
    }
    Ok(())
}

#[test]
fn requests_of_a_group_do_not_grow_with_its_partitions_or_commits() -> Result<()> {
    let site = Site::single();
    site.server.topic("t").partitions(100).create()?;
    let proxy = Proxy::start(site.addresses[0])?;
    let remote = proxy.connect()?;
    remote.group("g").reset(Start::Earliest, ["t"])?;
    let mut consumer = remote.consumer("g", Start::Latest).topics(["t"]).build()?;
    // The reset and the start take two each. So does each refresh of the lag, which is due every few seconds.
    let lookups = proxy.requests(LIST_OFFSETS).len();
    assert!(consumer.positions().len() == 100 && (4..=20).contains(&lookups), "{lookups} lookups");
    let before = proxy.requests(FIND_COORDINATOR).len();
    (0..20).try_for_each(|partition| consumer.commit_offsets([(partition_of("t", partition), 0)]))?;
    assert_eq!(proxy.requests(FIND_COORDINATOR).len(), before);
    Ok(())
}

#[test]
fn partition_without_a_leader_delays_no_other_and_skips_nothing() -> Result<()> {
    let site = Site::single();
    let [offline, healthy] = ["offline", "healthy"].map(|name| site.server.topic(name).create().expect("a topic"));
    offline.producer()?.produce(Record::new("old").timestamp(headwater::Timestamp(1)))?;
    let listener = &site.nodes[0].0;
    listener.inject_fault(Fault::error(Api::ListOffsets, ErrorCode::LEADER_NOT_AVAILABLE).topic("offline").always())?;
    let alone = site.broker.reader(Start::Latest).topics(["healthy"]).build()?;
    assert_eq!(alone.lag(), 0);
    let mut consumer = site.broker.reader(Start::Latest).topics(["offline", "healthy"]).build()?;
    offline.producer()?.produce(Record::new("meanwhile"))?;
    healthy.producer()?.produce(Record::new("at once"))?;
    assert_eq!(read(&mut consumer, 1), ["at once"]);
    assert!(consumer.lag() > 0, "the lag is unknown");
    listener.clear_faults();
    assert_eq!(read(&mut consumer, 1), ["meanwhile"]);
    Ok(())
}

#[test]
fn consumers_share_one_budget_and_an_idle_one_starves_no_other() -> Result<()> {
    const BUDGET: usize = 2 << 20;
    let site = Site::single();
    let (mut producer, value) = (site.server.topic("t").partitions(40).create()?.producer()?, vec![7; 200_000]);
    (0..120).try_for_each(|index| producer.produce(Record::new(&value).partition(index % 40)).map(drop))?;
    site.server.topic("other").create()?.producer()?.send_batch(&vec![Record::new("v"); 10])?;
    let proxy = Proxy::start(site.addresses[0])?;
    let remote = Broker::connect([proxy.address.to_string()]).insecure().read_ahead_total(BUDGET as u64).open()?;
    let mut slow = remote.reader(Start::Earliest).topics(["t"]).max_poll_records(1).build()?;
    read(&mut slow, 1);
    wait_until("a full budget", || proxy.received() >= BUDGET);
    for _ in 0..20 {
        assert_eq!(read(&mut remote.reader(Start::Earliest).topics(["other"]).build()?, 10).len(), 10);
    }
    // Each of the two connections may have had a response on its way.
    assert!(proxy.received() < 4 * BUDGET, "{} of 24 MB were fetched", proxy.received());
    assert_eq!(read(&mut slow, 119).len(), 119);
    Ok(())
}
