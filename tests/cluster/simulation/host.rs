//! One simulated host: its disk, the node that runs on it, and that node's clients.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::simulation::{
    alter_topic, create_topic, delay_syncs, delete_records_before, delete_topic, open, remove, stage_from, start,
};
use headwater::time::Clock;
use headwater::{Broker, ClusterConfig, ClusterHandle, Error, Record, Start, Topic, TopicConfig, TopicId};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::history::{Client, Event, PartitionOffset, Value};
use super::operation::{PROBE_PARTITIONS, PROBE_TOPIC, Probes, StaleNames};
use crate::placement::is_placed;
use crate::random::Random;

/// The first of the seeds whose runs have a node that stays down.
pub(crate) const FIRST_DEATH_SEED: u64 = 1_000_000;
/// The first of the seeds whose runs grow to nine hosts in three zones, so that shards split.
pub(crate) const FIRST_GROWTH_SEED: u64 = 2_000_000;
/// The first of the seeds whose runs have the faults of everyday operation, and check that shards make progress.
pub(crate) const FIRST_OPERATION_SEED: u64 = 3_000_000;
/// The free space that the nodes of such a run keep.
pub(crate) const RESERVE: u64 = 4 << 20;
pub(crate) const ZONES: usize = 3;
/// The time after which such a run rebuilds the replicas of a host that is down.
pub(crate) const REBUILD_AFTER: Duration = Duration::from_secs(8);
/// The size from which its batches are written only once. About half of them are this large.
const STAGED_BYTES: usize = 1500;
pub(crate) const TOPIC: &str = "orders";
/// A topic that all hosts repeatedly create, send to, alter and delete.
const SCRATCH: &str = "scratch";

/// Segment size. It is small, so that logs are rolled and truncated often.
const SEGMENT_BYTES: u64 = 64 << 10;
const VALUE_BYTES_MAX: u64 = 3000;
const WRITERS: u8 = 2;
const READER: u8 = 9;
/// Number of nodes that bootstrap the cluster. The others join later.
pub(crate) const INITIAL_MEMBERS: usize = 3;
pub(crate) const NAMES: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];

/// State shared by all hosts of a simulation.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) history: RefCell<Vec<Event>>,
    /// For each partition, the offset after the last one that any client has seen.
    pub(crate) ends: RefCell<BTreeMap<u32, u64>>,
    /// Failures that are not part of the history, such as errors, panics and hangs.
    pub(crate) failures: RefCell<Vec<String>>,
    pub(crate) is_writing: Cell<bool>,
    /// The hosts that stay down for good, although they remain members.
    pub(crate) dead: RefCell<Vec<usize>>,
    pub(crate) net: StaleNames,
}

impl World {
    /// Returns whether this run has fewer replicas than hosts once more nodes join, so that shards move.
    pub(crate) fn shards_move(&self) -> bool {
        !self.seed.is_multiple_of(2)
    }

    pub(crate) fn has_deaths(&self) -> bool {
        (FIRST_DEATH_SEED..FIRST_OPERATION_SEED).contains(&self.seed) && (!self.grows() || self.seed.is_multiple_of(3))
    }

    pub(crate) fn grows(&self) -> bool {
        (FIRST_GROWTH_SEED..FIRST_OPERATION_SEED).contains(&self.seed)
    }

    pub(crate) fn checks_progress(&self) -> bool {
        self.seed >= FIRST_OPERATION_SEED
    }

    pub(crate) fn names(&self) -> &'static [&'static str] {
        if self.grows() { &NAMES } else { &NAMES[..5] }
    }

    /// Returns the partition count of the main topic. With few, a batch often follows another in its partition.
    fn partitions(&self) -> u32 {
        if self.grows() && self.seed % 4 >= 2 { 12 } else { 3 }
    }

    pub(crate) fn record(&self, event: Event) {
        if let Event::Acked(_, (partition, offset)) | Event::Polled(_, (partition, offset), _) = event {
            let mut ends = self.ends.borrow_mut();
            let end = ends.entry(partition).or_default();
            *end = (*end).max(offset + 1);
        }
        self.history.borrow_mut().push(event);
    }

    pub(crate) fn fail(&self, what: String) {
        self.failures.borrow_mut().push(what);
    }
}

/// A simulated host, which may be running or powered off.
pub(crate) struct Host {
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    pub(crate) world: Rc<World>,
    pub(crate) is_on: Cell<bool>,
    /// The host's simulated disk.
    pub(crate) machine: RefCell<Simulated>,
    pub(crate) clock: Clock,
    pub(crate) starts: Cell<u16>,
    /// The broker of the current start. `reader`, `seen` (the reader's positions) and `writers` (the number of active
    /// writers) also apply to the current start only.
    pub(crate) broker: RefCell<Option<Broker>>,
    pub(crate) reader: Cell<Option<Client>>,
    pub(crate) seen: RefCell<BTreeMap<u32, u64>>,
    pub(crate) writers: Cell<u8>,
    /// The name of a member that this host must remove from the cluster.
    pub(crate) member_to_remove: Cell<Option<&'static str>>,
    /// True if one of the host's files has ever been corrupted.
    pub(crate) is_corrupted: Cell<bool>,
    /// Set to make the host start a new reader from offset 0.
    pub(crate) rereads: Cell<bool>,
    pub(crate) probes: Probes,
}

impl Host {
    /// Creates a host that is powered off.
    pub(crate) fn new(number: u8, name: &'static str, world: Rc<World>, machine: Simulated, clock: Clock) -> Self {
        Self {
            number,
            name,
            world,
            is_on: Cell::new(false),
            machine: RefCell::new(machine),
            clock,
            starts: Cell::new(0),
            broker: RefCell::new(None),
            reader: Cell::new(None),
            seen: RefCell::default(),
            writers: Cell::new(0),
            member_to_remove: Cell::new(None),
            is_corrupted: Cell::new(false),
            rereads: Cell::new(false),
            probes: Probes::default(),
        }
    }

    /// Runs the host's node and clients, from one start until the host is stopped.
    pub(crate) async fn run(self: Rc<Self>) -> turmoil::Result {
        if !self.is_on.get() {
            return Ok(());
        }
        self.starts.set(self.starts.get() + 1);
        self.reader.set(None);
        self.seen.borrow_mut().clear();
        self.writers.set(0);
        if let Err(error) = Rc::clone(&self).serve().await {
            self.world.fail(format!("host {}, start {}: {error}", self.name, self.starts.get()));
        }
        Ok(())
    }

    async fn serve(self: Rc<Self>) -> headwater::Result<()> {
        let machine = self.machine.borrow().clone();
        let reserve = if self.world.checks_progress() { RESERVE } else { 0 };
        let broker = Broker::builder().fs(machine).data_dir("/data").min_free_bytes(reserve).clock(self.clock.clone());
        let broker = open(broker)?;
        start(&broker, &self.settings(), Arc::new(self.world.net.clone())).await?;
        *self.broker.borrow_mut() = Some(broker.clone());
        let host = Rc::clone(&self);
        let dismissing = broker.clone();
        spawn_local(async move {
            loop {
                if let Some(name) = host.member_to_remove.take() {
                    // The member may already be removed, or there may be no quorum.
                    let _ = remove(&dismissing, name).await;
                }
                sleep(Duration::from_millis(200)).await;
            }
        });
        if self.world.checks_progress() {
            spawn_local(Rc::clone(&self).probe(topic(&broker, PROBE_TOPIC, PROBE_PARTITIONS).await?));
        }
        let topic = topic(&broker, TOPIC, self.world.partitions()).await?;
        spawn_local(Rc::clone(&self).churn(broker.clone()));
        for number in 0..WRITERS {
            self.writers.set(self.writers.get() + 1);
            let (host, topic) = (Rc::clone(&self), topic.clone());
            spawn_local(async move {
                if let Err(error) = host.write(&topic, host.client(number)).await {
                    host.world.fail(format!("writer {}: {error}", host.client(number)));
                }
                host.writers.set(host.writers.get() - 1);
            });
        }
        for number in READER.. {
            self.read(&topic, self.client(number)).await?;
        }
        Ok(())
    }

    fn settings(&self) -> ClusterConfig {
        let address = |name: &str| format!("{name}:7400");
        let config = ClusterConfig::new(self.name, address(self.name))
            .seeds(NAMES[..INITIAL_MEMBERS].iter().map(|name| address(name)))
            .bootstrap_expect(INITIAL_MEMBERS as u32)
            .request_timeout(Duration::from_secs(10))
            .log_segment_bytes(SEGMENT_BYTES)
            .scrub_interval(Duration::from_secs(15))
            .insecure();
        match (self.world.grows(), self.world.shards_move()) {
            (true, _) => {
                let zone = format!("zone-{}", usize::from(self.number) % ZONES);
                stage_from(config.zone(zone).rebuild_after(REBUILD_AFTER), STAGED_BYTES)
            }
            (false, true) if self.world.checks_progress() => {
                config.shards(3).replication_factor(3).rebuild_after(REBUILD_AFTER)
            }
            (false, true) => config.shards(3).replication_factor(3),
            (false, false) => config.shards(2).replication_factor(5),
        }
    }

    pub(crate) fn client(&self, number: u8) -> Client {
        Client { host: self.number, start: self.starts.get(), number }
    }

    pub(crate) fn random(&self, Client { host, start, number }: Client) -> Random {
        Random::new(self.world.seed << 32 ^ u64::from(start) << 16 ^ u64::from(host) << 8 ^ u64::from(number))
    }

    /// Creates, alters, truncates, writes to and deletes the scratch topic at random. Errors are ignored: the only
    /// requirement is that all hosts agree on the topic in the end.
    async fn churn(self: Rc<Self>, broker: Broker) {
        let mut random = self.random(self.client(WRITERS));
        while self.world.is_writing.get() {
            match (broker.topic(SCRATCH).open(), random.below(8)) {
                (Err(_), _) | (_, 0) => _ = create_topic(&broker, SCRATCH, config(3)).await,
                (Ok(topic), 1) => _ = delete_topic(&broker, &topic).await,
                (Ok(topic), 2) => {
                    let grown = config(topic.partition_count() + 1);
                    let _ = alter_topic(&broker, &topic, grown).await;
                }
                (Ok(topic), 3) => _ = delete_records_before(&broker, &topic, 0, random.below(4)).await,
                (Ok(topic), _) => {
                    let Ok(mut producer) = topic.producer_builder().linger(Duration::ZERO).build() else { continue };
                    (0..topic.partition_count())
                        .for_each(|at| _ = producer.produce_nowait(Record::new("x").partition(at)));
                }
            }
            sleep(Duration::from_millis(random.below(4000))).await;
        }
    }

    /// Returns the ID and the partition count of the scratch topic on this host, if it exists.
    pub(crate) fn scratch(&self) -> Option<(TopicId, u32)> {
        let topic = self.broker.borrow().as_ref()?.topic(SCRATCH).open().ok()?;
        Some((topic.id(), topic.partition_count()))
    }

    pub(crate) fn cluster(&self) -> Option<ClusterHandle> {
        self.broker.borrow().as_ref()?.cluster().ok()
    }

    pub(crate) async fn write(&self, topic: &Topic, client: Client) -> headwater::Result<()> {
        let mut random = self.random(client);
        let mut producer = topic.producer_builder().linger(Duration::ZERO).build()?;
        let mut count = 0;
        while self.world.is_writing.get() {
            let mut tickets = Vec::new();
            for _ in 0..=random.below(4) {
                let value = Value { by: client, count };
                count += 1;
                self.world.record(Event::Sent(value));
                let bytes = encode(value, random.below(VALUE_BYTES_MAX) as usize);
                let record = Record::new(&bytes).partition(random.below(self.world.partitions().into()) as u32);
                match producer.produce_nowait(record) {
                    Ok(ticket) => tickets.push((value, ticket)),
                    Err(_) => break,
                }
            }
            for (value, ticket) in tickets {
                let partition = ticket.partition();
                // Without an acknowledgement, the record may or may not be stored.
                if let Ok(offset) = ticket.await {
                    self.world.record(Event::Acked(value, (partition, offset)));
                }
            }
            // Vary the load by seed, so that faults hit both busy and idle shards.
            sleep(Duration::from_millis(20 + random.below(300 << (self.world.seed % 3)))).await;
        }
        Ok(())
    }

    async fn read(&self, topic: &Topic, reader: Client) -> headwater::Result<()> {
        self.seen.borrow_mut().clear();
        // Use an explicit offset: looking up the start of a remote partition would block the simulation's thread.
        let mut consumer = topic.consumer(Start::Offset(0)).build()?;
        self.reader.set(Some(reader));
        while !self.rereads.take() {
            let batch = match consumer.poll_async().await {
                // No replica of the partition was reachable.
                Err(Error::Timeout { .. }) => continue,
                // The other replicas may be unreachable for a long time. If the repair never happens, the host is
                // reported as hanging.
                Err(Error::Damaged(_)) if self.is_corrupted.get() => {
                    sleep(Duration::from_millis(200)).await;
                    continue;
                }
                // The host has no file descriptors.
                Err(error @ Error::Io { .. }) if error.is_retriable() => {
                    sleep(Duration::from_millis(200)).await;
                    continue;
                }
                polled => polled?,
            };
            for record in batch.iter() {
                let place: PartitionOffset = (record.partition(), record.offset());
                match decode(record.value()) {
                    Some(value) => self.world.record(Event::Polled(reader, place, value)),
                    None => self.world.fail(format!("{reader} received bytes at {place:?} that were never sent")),
                }
                self.seen.borrow_mut().insert(place.0, place.1 + 1);
            }
        }
        Ok(())
    }

    /// Returns whether the host is off, or has settled: its writers have finished, its reader has seen every known
    /// record, and no shard is moving.
    pub(crate) fn is_settled(&self) -> bool {
        !self.is_on.get()
            || self.writers.get() == 0
                && self.reader.get().is_some()
                && *self.seen.borrow() == *self.world.ends.borrow()
                && self
                    .cluster()
                    .is_some_and(|cluster| !self.world.dead.borrow().is_empty() || is_placed(&cluster.status()))
    }

    /// Delays each fsync of the host by `by`, until the host restarts.
    pub(crate) fn delay_syncs(&self, by: Duration) {
        self.cluster().iter().for_each(|cluster| delay_syncs(cluster, by));
    }

    /// Reports the host as hanging, with its reader's progress and the cluster status.
    pub(crate) fn report_hang(&self) {
        let (seen, ends) = (self.seen.borrow(), self.world.ends.borrow());
        let status = self.cluster().as_ref().map(ClusterHandle::status);
        let writers = self.writers.get();
        self.world.fail(format!(
            "host {} hangs: {writers} writers are waiting, its reader has seen {seen:?} of {ends:?}; {status:?}",
            self.name
        ));
    }
}

/// Opens a topic, and creates it if no other host has.
async fn topic(broker: &Broker, name: &str, partitions: u32) -> headwater::Result<Topic> {
    loop {
        match broker.topic(name).open() {
            Err(Error::UnknownTopic { .. }) => {}
            opened => return opened,
        }
        // Ignore errors: another host may have created the topic, or there may be no quorum.
        let _ = create_topic(broker, name, config(partitions)).await;
        sleep(Duration::from_millis(100)).await;
    }
}

fn config(partitions: u32) -> TopicConfig {
    let mut config = TopicConfig::default();
    (config.partitions, config.segment_bytes, config.max_message_bytes) = (partitions, SEGMENT_BYTES, 16_000);
    config
}

/// Encodes a value, followed by `fill` bytes that are derived from it.
fn encode(Value { by: Client { host, start, number }, count }: Value, fill: usize) -> Vec<u8> {
    let mut bytes = vec![host, number];
    bytes.extend(start.to_le_bytes());
    bytes.extend(count.to_le_bytes());
    bytes.resize(bytes.len() + fill, count as u8);
    bytes
}

pub(crate) fn decode(bytes: &[u8]) -> Option<Value> {
    let ([host, number, start @ ..], rest) = bytes.split_first_chunk::<4>()?;
    let (count, fill) = rest.split_first_chunk()?;
    let (start, count) = (u16::from_le_bytes(*start), u32::from_le_bytes(*count));
    let by = Client { host: *host, start, number: *number };
    fill.iter().all(|byte| *byte == count as u8).then_some(Value { by, count })
}
