//! Ordinary use of a broker, which the rows run with one setting at an extreme.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use headwater::{
    Acks, Broker, BrokerBuilder, ClusterConfig, ConsumerBuilder, Listener, ProducerBuilder, Record, Start, Timestamp,
    Topic, Visibility,
};
use std::time::Duration;
use tempfile::TempDir;

use crate::process::{PATIENCE, until, until_idle};

/// The number of records that [`fill`] sends.
pub(crate) const RECORDS: u64 = 8;
/// The smallest segment size. [`fill`] needs three such segments.
pub(crate) const SEGMENT: u64 = 64 << 10;

/// The kind of broker that a client uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    Embedded,
    Remote,
    Node,
}

/// A broker, and what it needs to keep running.
pub(crate) struct Site {
    pub(crate) broker: Broker,
    _server: Option<(Listener, Broker)>,
    pub(crate) dir: TempDir,
}

impl Site {
    pub(crate) fn open(mode: Mode) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let builder = Broker::builder().data_dir(dir.path());
        let (broker, _server) = match mode {
            Mode::Embedded => (builder.open()?, None),
            Mode::Node => (builder.cluster(node()).open()?, None),
            Mode::Remote => {
                let server = builder.open()?;
                let listener = server.listen("127.0.0.1:0")?;
                (Broker::connect([listener.addr().to_string()]).insecure().open()?, Some((listener, server)))
            }
        };
        Ok(Self { broker, _server, dir })
    }

    /// Opens a broker whose topic `t` has [`RECORDS`] records, runs `work`, and closes the broker.
    pub(crate) fn run(mode: Mode, work: impl FnOnce(&Self, &Topic) -> Result<()>) -> Result<()> {
        let site = Self::open(mode)?;
        let topic = site.broker.topic("t").segment_bytes(SEGMENT).create()?;
        fill(topic.producer_builder())?;
        work(&site, &topic)?;
        until_idle();
        Ok(site.broker.close(PATIENCE)?)
    }
}

/// Returns the configuration of a cluster of one node.
pub(crate) fn node() -> ClusterConfig {
    ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure()
}

/// Returns the address of the cluster port of a one-node cluster.
pub(crate) fn node_address(broker: &Broker) -> Result<String> {
    let cluster = broker.cluster()?;
    until("the node is a member", || !cluster.status().members.is_empty());
    Ok(cluster.status().members[0].address.clone())
}

/// Sends [`RECORDS`] records with distinct keys, each with a timestamp of its own.
pub(crate) fn fill(builder: ProducerBuilder) -> Result<()> {
    let (mut producer, value) =
        (builder.acks(Acks::Appended).build()?, format!("{{\"v\":\"{}\"}}", "v".repeat(20_000)));
    let now = Timestamp::from(std::time::SystemTime::now() - Duration::from_secs(1));
    let mut sent = Vec::new();
    for key in 0..RECORDS {
        sent.push(producer.produce_nowait(Record::new(&value).key(&key.to_string()).timestamp(now))?);
        if key % 2 == 1 {
            producer.flush()?;
        }
    }
    sent.into_iter().try_for_each(|sent| Ok(sent.wait().map(drop)?))
}

pub(crate) fn member(broker: &Broker) -> ConsumerBuilder {
    broker.consumer("g", Start::Earliest).topics(["t"])
}

/// Reads and commits until `count` different records have arrived.
pub(crate) fn drain(builder: ConsumerBuilder, count: u64) -> Result<()> {
    let (mut consumer, mut seen) = (builder.build()?, BTreeSet::new());
    let has_group = consumer.group().is_some();
    while (seen.len() as u64) < count {
        let batch = consumer.poll(PATIENCE)?.with_context(|| format!("only {seen:?} have arrived"))?;
        seen.extend(batch.iter().map(|record| record.offset()));
        if has_group {
            batch.commit()?;
        }
    }
    Ok(())
}

/// Creates the topic `t`, and sends, reads and commits its records.
pub(crate) fn send_and_read(broker: &Broker) -> Result<()> {
    fill(broker.topic("t").segment_bytes(SEGMENT).open_or_create()?.producer_builder())?;
    drain(member(broker), RECORDS)
}

/// Checks that a timer of another topic fires, so that no distant deadline stands in its way.
pub(crate) fn check_timed_flush(broker: &Broker) -> Result<()> {
    let topic = broker.topic("timed").flush_interval(Duration::from_millis(1)).open_or_create()?;
    topic.producer_builder().acks(Acks::Appended).build()?.produce(Record::new("v"))?;
    drain(topic.consumer(Start::Earliest).visibility(Visibility::Durable), 1)
}

/// Opens a broker, sends, reads, commits, housekeeps and backs up, and does most of it again after reopening. Unless
/// `may_delete` is set, every record and the group's offset must remain.
pub(crate) fn life_cycle(
    builder: BrokerBuilder,
    create: impl Fn(&Broker) -> headwater::Result<Topic>,
    may_delete: bool,
) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let builder = builder.data_dir(dir.path().join("data"));
    let broker = builder.clone().open()?;
    let topic = create(&broker)?;
    fill(topic.producer_builder())?;
    check_timed_flush(&broker)?;
    if !may_delete {
        drain(member(&broker), RECORDS)?;
    }
    broker.housekeep()?;
    ensure!(broker.snapshot()?.to_prometheus().contains("topic=\"t\""));
    until_idle();
    broker.close(PATIENCE)?;

    let broker = builder.open()?;
    broker.housekeep()?;
    let topic = broker.topic("t").open()?;
    let offsets = topic.offsets(0)?;
    ensure!(offsets.end == RECORDS && (may_delete || offsets.start == 0), "the log has {offsets:?}");
    if !may_delete {
        drain(topic.consumer(Start::Earliest), RECORDS)?;
        ensure!(broker.group("g").offsets()?.iter().map(|it| it.offset).eq([RECORDS]), "the group lost its offset");
    }
    Ok(broker.close(PATIENCE)?)
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(work)
}
