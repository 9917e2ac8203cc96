//! One seeded program, whose results must be the same on an embedded broker, a remote one, a cluster, its nodes and Apache Kafka.
//!
//! `HEADWATER_SEEDS` sets the number of seeds, and `HEADWATER_SEED` the first. Only a standalone broker can be restored while
//! its clients run, so the seeds with restores are compared between the first two sites.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use headwater::{
    Broker, ClusterConfig, Consumer, IsolationLevel, Listener, Producer, Record, Retention, Start, Timestamp, Topic,
};

use super::{Site, connect};
use crate::ports::addresses;
use crate::random::{Random, show_seed};
use crate::size::setting;
use crate::support::{TEST_TIMEOUT, close, directory, partition_of, wait_until};
use crate::transactions::TransactionalProducer;

const STEPS: usize = 30;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Embedded,
    Single,
    Cluster,
    /// The application's own node, which leads no shard.
    Follower,
    /// The application's own node, which misses records and restarts before the program goes on.
    Restarted,
    Kafka,
}

impl Kind {
    fn has_nodes(self) -> bool {
        matches!(self, Self::Cluster | Self::Follower | Self::Restarted)
    }

    /// Returns the server whose own handle is under test, unless that is a remote one.
    fn own_server(self) -> Option<usize> {
        match self {
            Self::Embedded => Some(0),
            Self::Follower | Self::Restarted => Some(2),
            Self::Single | Self::Cluster | Self::Kafka => None,
        }
    }
}

/// The servers of one site, which can be restarted, and the handle under test.
struct Stage {
    kind: Kind,
    root: tempfile::TempDir,
    /// The number in the name of the data directory. A restore raises it.
    generation: usize,
    listeners: Vec<SocketAddr>,
    peers: Vec<String>,
    servers: BTreeMap<usize, (Listener, Broker)>,
    broker: Option<Broker>,
    _kafka: Option<Site>,
}

impl Stage {
    fn new(kind: Kind) -> Result<Self> {
        let (count, kafka) = (if kind.has_nodes() { 3 } else { 1 }, (kind == Kind::Kafka).then(Site::kafka));
        let own = || addresses(count).iter().map(|address| address.parse().expect("an address")).collect();
        let listeners = kafka.as_ref().map_or_else(own, |site| site.addresses.clone());
        let (broker, servers) = (kafka.as_ref().map(|site| site.broker.clone()), BTreeMap::new());
        let (root, peers) = (directory(), addresses(count));
        let mut stage = Self { kind, root, generation: 0, listeners, peers, servers, broker, _kafka: kafka };
        if stage.broker.is_none() {
            (0..count).try_for_each(|node| stage.start(node, |_| Ok(())))?;
            stage.broker.get_or_insert_with(|| connect(&stage.servers[&0].0));
        }
        Ok(stage)
    }

    fn broker(&self) -> &Broker {
        self.broker.as_ref().expect("the site runs")
    }

    fn dir(&self, node: usize, generation: usize) -> std::path::PathBuf {
        self.root.path().join(format!("{node}-{generation}"))
    }

    /// Opens a server, and calls `prepare` before its clients can reach it.
    fn start(&mut self, node: usize, prepare: impl FnOnce(&Broker) -> Result<()>) -> Result<()> {
        let builder = Broker::builder().data_dir(self.dir(node, self.generation));
        let server = match self.kind {
            kind if kind.has_nodes() => {
                let config = ClusterConfig::new(format!("n{node}"), &self.peers[node]).seeds(&self.peers);
                let config = if kind == Kind::Follower { config.shards(1) } else { config };
                builder.cluster(config.bootstrap_expect(3).insecure()).open()?
            }
            _ => builder.open()?,
        };
        prepare(&server)?;
        if self.kind.own_server() == Some(node) {
            self.broker = Some(server.clone());
        }
        self.servers.insert(node, (server.listen(self.listeners[node].to_string())?, server));
        Ok(())
    }

    fn stop(&mut self, node: usize) {
        let (listener, server) = self.servers.remove(&node).expect("the node runs");
        drop(listener);
        close(server);
    }
}

/// The handles for one topic.
struct Handles {
    topic: Topic,
    producer: Producer,
    reader: Consumer,
}

struct Program<'a> {
    stage: &'a mut Stage,
    random: Random,
    seed: u64,
    isolation: IsolationLevel,
    /// The first topic gets transactions, and the second loses records and is created again.
    handles: Vec<Handles>,
    sent: i64,
    results: Vec<String>,
}

/// Returns a value, or the kind of the error.
fn outcome<T>(result: headwater::Result<T>) -> Result<T, &'static str> {
    result.map_err(|error| error.kind())
}

fn ends(topic: &Topic) -> headwater::Result<Vec<u64>> {
    (0..topic.config().expect("known").partitions).map(|partition| Ok(topic.offsets(partition)?.end)).collect()
}

/// Reads until the consumer is at the end of every partition, and returns the records in the order of their partitions.
fn read_all(consumer: &mut Consumer, topic: &Topic) -> headwater::Result<Vec<String>> {
    let (ends, mut records, mut polled) = (ends(topic)?, BTreeMap::<_, Vec<_>>::new(), Ok(()));
    wait_until("the end of the topic", || {
        polled = consumer.poll(Duration::from_millis(2)).map(|batch| {
            for record in batch.iter().flat_map(|batch| batch.iter()) {
                let (key, value) = (record.key().map(<[u8]>::escape_ascii), record.value().escape_ascii());
                let (key, time) = (key.map(|key| key.to_string()), record.timestamp().0);
                records
                    .entry(record.partition())
                    .or_default()
                    .push(format!("{} {key:?} {value} {time}", record.offset()));
            }
            batch.into_iter().for_each(|batch| batch.mark_processed());
        });
        let position = |partition| consumer.position(&partition_of(topic.name().as_str(), partition));
        polled.is_err() || (0..).zip(&ends).all(|(partition, end)| position(partition) == Some(*end))
    });
    polled.map(|()| records.into_iter().map(|(partition, records)| format!("{partition}: {records:?}")).collect())
}

impl Program<'_> {
    fn run(stage: &mut Stage, seed: u64, has_restores: bool) -> Result<Vec<String>> {
        let mut random = Random::new(seed);
        let isolation = random.pick(&[IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted]);
        let mut program = Program { stage, random, seed, isolation, handles: Vec::new(), sent: 0, results: Vec::new() };
        for at in 0..2 {
            let handles = program.create(at)?;
            program.handles.push(handles);
        }
        if program.stage.kind == Kind::Follower {
            let cluster = program.stage.broker().cluster()?;
            wait_until("other nodes to lead", || {
                cluster.status().shards.iter().all(|it| it.leader != cluster.status().node)
            });
        }
        for step in 0..STEPS {
            let at = program.random.index(2);
            match program.random.below(60) {
                0..18 if step % 3 == 0 && program.stage.kind == Kind::Restarted => program.send_in_absence(at)?,
                0..18 => program.send(at)?,
                18..26 => program.read(at),
                26..33 => program.seek(at),
                33..40 => program.consume_in_group(at)?,
                40..45 => program.transaction()?,
                45..48 => program.alter(at)?,
                48..52 => program.delete_records(),
                52..54 => program.recreate()?,
                54 => program.restart()?,
                _ if has_restores => program.restore(at)?,
                _ => program.send(at)?,
            }
        }
        (0..2).for_each(|at| program.read(at));
        (0..2).try_for_each(|at| program.stage.broker().delete_topic(&program.name(at)))?;
        Ok(program.results)
    }

    fn note(&mut self, step: &str, result: impl std::fmt::Debug) {
        self.results.push(format!("{step}: {result:?}"));
    }

    fn name(&self, at: usize) -> String {
        format!("program-{}-{at}", self.seed)
    }

    fn create(&mut self, at: usize) -> Result<Handles> {
        let partitions = 1 + self.random.below(3) as u32;
        let builder = self.stage.broker().topic(&self.name(at)).retention(Retention::forever());
        self.open(builder.partitions(partitions).create()?)
    }

    fn open(&self, topic: Topic) -> Result<Handles> {
        let reader = topic.consumer(Start::Earliest).isolation_level(self.isolation).build()?;
        Ok(Handles { producer: topic.producer()?, reader, topic })
    }

    fn send(&mut self, at: usize) -> Result<()> {
        let (count, partitions) =
            (1 + self.random.index(40), self.handles[at].topic.config().expect("known").partitions);
        let values = Vec::from_iter((0..count).map(|_| format!("v{}", self.random.below(1000))));
        let mut records = Vec::new();
        for value in &values {
            self.sent += 1;
            let record = Record::new(value).timestamp(Timestamp(self.sent));
            let partition = self.random.below(partitions.into()) as u32;
            records.push(if self.random.one_in(2) { record.key(value) } else { record.partition(partition) });
        }
        let producer = &mut self.handles[at].producer;
        let offsets: Vec<_> = if self.random.one_in(2) {
            producer.send_batch(&records)?.iter().map(|sent| sent.offset).collect()
        } else {
            let futures: Result<Vec<_>, _> =
                records.into_iter().map(|record| producer.produce_nowait(record)).collect();
            futures?.into_iter().map(|future| future.wait()).collect::<Result<_, _>>()?
        };
        self.note("send", offsets);
        Ok(())
    }

    fn read(&mut self, at: usize) {
        let Handles { topic, reader, .. } = &mut self.handles[at];
        let read = outcome(read_all(reader, topic));
        // After a restart, a remote consumer's lag is unknown until its next fetch has returned.
        wait_until("no lag", || read.is_err() || reader.lag() == 0);
        let lag = reader.lag();
        self.note("read", (read, lag));
    }

    fn seek(&mut self, at: usize) {
        self.read(at);
        let partition = self.random.below(self.handles[at].topic.config().expect("known").partitions.into()) as u32;
        let (offset, time) = (self.random.below(60), Timestamp(1 + self.random.below(self.sent as u64 + 5) as i64));
        let start = self.random.pick(&[Start::Earliest, Start::Latest, Start::Offset(offset), Start::Timestamp(time)]);
        // A transaction marker has the broker's time, which a search by time would find.
        let start = if at == 0 && matches!(start, Start::Timestamp(_)) { Start::Earliest } else { start };
        let name = partition_of(&self.name(at), partition);
        let moved = outcome(self.handles[at].reader.seek_to(&name, start));
        self.note("seek", (start, moved));
    }

    fn consume_in_group(&mut self, at: usize) -> Result<()> {
        let (broker, name, topic) = (self.stage.broker().clone(), self.name(at), self.handles[at].topic.clone());
        let group = format!("group of {name}");
        let builder = broker.consumer(&group, Start::Earliest).isolation_level(self.isolation);
        let mut consumer = builder.topics([&name]).build()?;
        let read = outcome(read_all(&mut consumer, &topic));
        if read.is_ok() {
            for partition in 0..topic.config().expect("known").partitions {
                let log = topic.offsets(partition)?;
                let offset = log.start + self.random.below(log.end - log.start + 1);
                consumer.commit_offsets([(partition_of(&name, partition), offset)])?;
            }
        }
        drop(consumer);
        let reset = read.is_err().then(|| outcome(broker.group(&group).reset(Start::Earliest, [&name])));
        let offsets = broker.group(&group).offsets()?.into_iter().map(|it| (it.partition.partition, it.offset, it.log));
        self.note("group", (read, reset, Vec::from_iter(offsets)));
        Ok(())
    }

    /// Runs a transaction, during which a consumer starts at the end.
    fn transaction(&mut self) -> Result<()> {
        let (name, topic) = (self.name(0), self.handles[0].topic.clone());
        let (before, count) = (topic.offsets(0)?.end, 1 + self.random.below(3));
        let mut producer = TransactionalProducer::new(&self.stage.listeners, &name, TEST_TIMEOUT);
        assert_eq!(producer.add(&name), 0);
        (0..count).for_each(|_| assert_eq!(producer.send(&name, self.random.next() as u32), 0));
        // The records have gone to the leader, which may be another node.
        wait_until("the records", || topic.offsets(0).is_ok_and(|log| log.end >= before + count));
        let mut late = topic.consumer(Start::Latest).isolation_level(self.isolation).build()?;
        assert_eq!(producer.end(self.random.one_in(2)), 0);
        wait_until("the marker", || topic.offsets(0).is_ok_and(|log| log.end > before + count));
        assert_eq!(topic.offsets(0)?.end, before + count + 1, "after {:#?}", self.results);
        self.note("transaction", outcome(read_all(&mut late, &topic)));
        // Another node learns that the transaction is complete just after it has received the marker.
        let first = partition_of(&name, 0);
        wait_until("the last stable offset", || {
            late.seek_to(&first, Start::Latest).is_ok_and(|end| end > before + count)
        });
        Ok(())
    }

    fn alter(&mut self, at: usize) -> Result<()> {
        let (topic, days) = (self.handles[at].topic.clone(), self.random.below(3));
        let retention = if days == 0 { Retention::forever() } else { Retention::days(36_500 * days as u32) };
        let partitions = self.random.below(5) as u32;
        let altered = outcome(topic.alter(|config| (config.retention, config.partitions) = (retention, partitions)));
        let config = self.stage.broker().topic(&self.name(at)).open()?.config().expect("known");
        self.note("alter", (altered, config.retention, config.partitions));
        Ok(())
    }

    fn delete_records(&mut self) {
        // A remote consumer may already have fetched the records.
        self.read(1);
        let (topic, offset) = (self.handles[1].topic.clone(), self.random.below(40));
        self.note("delete records", (outcome(topic.delete_records_before(0, offset)), outcome(topic.offsets(0))));
    }

    fn recreate(&mut self) -> Result<()> {
        self.read(1);
        self.stage.broker().delete_topic(&self.name(1))?;
        let new = self.create(1)?;
        let Handles { mut producer, mut reader, topic } = std::mem::replace(&mut self.handles[1], new);
        let sent = outcome(producer.produce(Record::new("stale")).map(drop));
        self.note(
            "recreate",
            (sent, outcome(reader.poll(Duration::ZERO).map(|it| it.is_some())), outcome(topic.offsets(0))),
        );
        Ok(())
    }

    /// Opens an embedded broker's handles again, with the readers at `positions`. Remote handles outlive their server.
    fn reopen(&mut self, positions: Vec<Vec<(headwater::TopicPartition, u64)>>) -> Result<()> {
        for (at, positions) in positions.iter().enumerate().filter(|_| self.stage.kind.own_server().is_some()) {
            let mut handles = self.open(self.stage.broker().topic(&self.name(at)).open()?)?;
            positions.iter().try_for_each(|(partition, offset)| handles.reader.seek(partition, *offset))?;
            self.handles[at] = handles;
        }
        Ok(())
    }

    fn positions(&self) -> Vec<Vec<(headwater::TopicPartition, u64)>> {
        self.handles.iter().map(|handles| handles.reader.positions()).collect()
    }

    fn restart(&mut self) -> Result<()> {
        let (node, positions) = (self.random.index(3) % self.stage.listeners.len(), self.positions());
        if self.stage.kind != Kind::Kafka {
            self.stage.stop(node);
            self.stage.start(node, |_| Ok(()))?;
        }
        self.note("restart", ());
        self.reopen(positions)
    }

    /// Sends through another node while the program's own is down.
    fn send_in_absence(&mut self, at: usize) -> Result<()> {
        let positions = self.positions();
        self.stage.stop(2);
        self.stage.broker = Some(self.stage.servers[&0].1.clone());
        self.reopen(positions.clone())?;
        self.send(at)?;
        self.stage.start(2, |_| Ok(()))?;
        self.reopen(positions)
    }

    /// Loses records that the reader has read, and gives their offsets to others.
    fn restore(&mut self, at: usize) -> Result<()> {
        (0..2).for_each(|at| self.read(at));
        let (positions, name, topic) = (self.positions(), self.name(at), self.handles[at].topic.clone());
        self.stage.generation += 1;
        self.stage.servers[&0].1.backup(self.stage.dir(0, self.stage.generation))?;
        let kept = ends(&topic)?;
        self.send(at)?;
        self.read(at);
        // With as many new records as lost ones, the reader would seem to be at the end before it has noticed.
        let lost = kept.iter().zip(ends(&topic)?).map(|(kept, end)| end - kept);
        let counts = Vec::from_iter(lost.map(|lost| if self.random.one_in(2) { lost + 3 } else { lost / 2 }));
        self.stage.stop(0);
        std::fs::remove_dir_all(self.stage.dir(0, self.stage.generation - 1))?;
        self.stage.start(0, |server| {
            let mut producer = server.topic(&name).open()?.producer()?;
            for (partition, count) in (0..).zip(counts) {
                producer.send_batch(&vec![
                    Record::new("new").partition(partition).timestamp(Timestamp(0));
                    count as usize
                ])?;
            }
            Ok(())
        })?;
        self.reopen(positions)?;
        self.read(at);
        Ok(())
    }
}

/// Runs the program of each seed on every site, and compares the results with those of the first.
fn compare(kinds: &[Kind], has_restores: bool) -> Result<()> {
    let first = setting("HEADWATER_SEED").unwrap_or(0);
    let count = setting("HEADWATER_SEEDS").unwrap_or(4);
    let mut stages: Vec<_> = kinds.iter().map(|kind| Stage::new(*kind)).collect::<Result<_>>()?;
    for seed in first..first + count {
        show_seed(&format!("HEADWATER_SEED={seed}"));
        let results = std::thread::scope(|scope| {
            let runs = stages.iter_mut().map(|stage| {
                let thread = std::thread::Builder::new().name(format!("{:?}, seed {seed}", stage.kind));
                thread.spawn_scoped(scope, move || Program::run(stage, seed, has_restores)).expect("a thread")
            });
            Vec::from_iter(Vec::from_iter(runs).into_iter().map(|run| run.join().expect("the program does not panic")))
        });
        let results = results
            .into_iter()
            .zip(kinds)
            .map(|(it, kind)| it.map_err(|error| error.context(format!("{kind:?}, seed {seed}"))));
        let results: Vec<_> = results.collect::<Result<_>>()?;
        for (kind, theirs) in kinds.iter().zip(&results).skip(1) {
            for (step, (expected, found)) in results[0].iter().zip(theirs).enumerate() {
                assert_eq!(
                    found,
                    expected,
                    "{kind:?} differs in result {step} of seed {seed}, after {:#?}",
                    &theirs[..step]
                );
            }
            assert_eq!(theirs.len(), results[0].len());
        }
    }
    Ok(())
}

#[test]
fn program_has_the_same_results_embedded_remote_and_in_a_cluster() -> Result<()> {
    compare(&[Kind::Embedded, Kind::Single, Kind::Cluster, Kind::Follower, Kind::Restarted], false)
}

#[test]
fn program_with_restores_has_the_same_results_embedded_and_remote() -> Result<()> {
    compare(&[Kind::Embedded, Kind::Single], true)
}

#[test]
#[ignore = "needs HEADWATER_KAFKA"]
fn kafka() -> Result<()> {
    compare(&[Kind::Embedded, Kind::Kafka], false)
}
