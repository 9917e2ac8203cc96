//! One simulated host: its machine, the node that runs there, and that node's clients.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::simulation::{
    alter_topic, create_topic, delay_syncs, delete_records_before, delete_topic, open, remove, start,
};
use headwater::time::Clock;
use headwater::{Broker, Cluster, ClusterHandle, Error, Record, Start, Topic, TopicConfig, TopicId};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::history::{Client, Event, Place, Value};
use super::turmoil::TurmoilNet;
use crate::placement::is_placed;
use crate::random::Random;

const TOPIC: &str = "orders";
/// All hosts make it, send to it, change it and delete it, again and again.
const SCRATCH: &str = "scratch";
const PARTITIONS: u32 = 3;
/// Small, so that logs roll and are let go of all the time.
const SEGMENT_BYTES: u64 = 64 << 10;
const VALUE_BYTES_MAX: u64 = 3000;
const WRITERS: u8 = 2;
const READER: u8 = 9;
/// How many found the cluster; the others join.
pub(crate) const FOUNDERS: usize = 3;
pub(crate) const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// What all hosts of a simulation share.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) history: RefCell<Vec<Event>>,
    /// Behind the last offset that anybody has heard of, in each partition.
    pub(crate) ends: RefCell<BTreeMap<u32, u64>>,
    /// What went wrong that is no event.
    pub(crate) troubles: RefCell<Vec<String>>,
    pub(crate) is_writing: Cell<bool>,
}

impl World {
    /// Whether there are fewer replicas than hosts, once some have joined.
    pub(crate) fn shards_move(&self) -> bool {
        !self.seed.is_multiple_of(2)
    }

    pub(crate) fn note(&self, event: Event) {
        if let Event::Acked(_, (partition, offset)) | Event::Polled(_, (partition, offset), _) = event {
            let mut ends = self.ends.borrow_mut();
            let end = ends.entry(partition).or_default();
            *end = (*end).max(offset + 1);
        }
        self.history.borrow_mut().push(event);
    }

    pub(crate) fn trouble(&self, what: String) {
        self.troubles.borrow_mut().push(what);
    }
}

/// A host, on or off.
pub(crate) struct Host {
    pub(crate) number: u8,
    pub(crate) name: &'static str,
    pub(crate) world: Rc<World>,
    pub(crate) is_on: Cell<bool>,
    /// What its disks hold.
    pub(crate) machine: RefCell<Simulated>,
    pub(crate) clock: Clock,
    pub(crate) starts: Cell<u16>,
    /// Since it was started last: its broker, its reader, how far that is, and how many still write.
    pub(crate) broker: RefCell<Option<Broker>>,
    pub(crate) reader: Cell<Option<Client>>,
    pub(crate) seen: RefCell<BTreeMap<u32, u64>>,
    pub(crate) writers: Cell<u8>,
    /// A member that it is to have removed.
    pub(crate) dismisses: Cell<Option<&'static str>>,
    /// One of its files was corrupted at some time.
    pub(crate) is_corrupted: Cell<bool>,
    /// Another reader is to begin at the start.
    pub(crate) rereads: Cell<bool>,
}

impl Host {
    /// One that is off.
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
            dismisses: Cell::new(None),
            is_corrupted: Cell::new(false),
            rereads: Cell::new(false),
        }
    }

    /// What runs on it from a start to its end.
    pub(crate) async fn live(self: Rc<Self>) -> turmoil::Result {
        if !self.is_on.get() {
            return Ok(());
        }
        self.starts.set(self.starts.get() + 1);
        self.reader.set(None);
        self.seen.borrow_mut().clear();
        self.writers.set(0);
        if let Err(error) = Rc::clone(&self).serve().await {
            self.world.trouble(format!("host {} at its start {}: {error}", self.name, self.starts.get()));
        }
        Ok(())
    }

    async fn serve(self: Rc<Self>) -> headwater::Result<()> {
        let machine = self.machine.borrow().clone();
        let broker = Broker::builder().fs(machine).data_dir("/data").min_free_bytes(0).clock(self.clock.clone());
        let broker = open(broker)?;
        start(&broker, &self.settings(), Arc::new(TurmoilNet)).await?;
        *self.broker.borrow_mut() = Some(broker.clone());
        let host = Rc::clone(&self);
        let dismissing = broker.clone();
        spawn_local(async move {
            loop {
                if let Some(name) = host.dismisses.take() {
                    // It may be gone already, or most may be away.
                    let _ = remove(&dismissing, name).await;
                }
                sleep(Duration::from_millis(200)).await;
            }
        });
        let topic = topic(&broker).await?;
        spawn_local(Rc::clone(&self).churn(broker.clone()));
        for number in 0..WRITERS {
            self.writers.set(self.writers.get() + 1);
            let (host, topic) = (Rc::clone(&self), topic.clone());
            spawn_local(async move {
                if let Err(error) = host.write(&topic, host.client(number)).await {
                    host.world.trouble(format!("writer {}: {error}", host.client(number)));
                }
                host.writers.set(host.writers.get() - 1);
            });
        }
        for number in READER.. {
            self.read(&topic, self.client(number)).await?;
        }
        Ok(())
    }

    fn settings(&self) -> Cluster {
        let address = |name: &str| format!("{name}:7400");
        Cluster::new(self.name, address(self.name))
            .seeds(NAMES[..FOUNDERS].iter().map(|name| address(name)))
            .bootstrap_expect(FOUNDERS as u32)
            .shards(if self.world.shards_move() { 3 } else { 2 })
            .replication_factor(if self.world.shards_move() { 3 } else { 5 })
            .request_timeout(Duration::from_secs(10))
            .log_segment_bytes(SEGMENT_BYTES)
            .scrub_interval(Duration::from_secs(15))
            .insecure()
    }

    fn client(&self, number: u8) -> Client {
        Client { host: self.number, start: self.starts.get(), number }
    }

    fn random(&self, Client { host, start, number }: Client) -> Random {
        Random::new(self.world.seed << 32 ^ u64::from(start) << 16 ^ u64::from(host) << 8 ^ u64::from(number))
    }

    /// Whatever of it is refused: in the end all must agree on which topic there is.
    async fn churn(self: Rc<Self>, broker: Broker) {
        let mut random = self.random(self.client(WRITERS));
        while self.world.is_writing.get() {
            match (broker.topic(SCRATCH).open(), random.below(8)) {
                (Err(_), _) | (_, 0) => _ = create_topic(&broker, SCRATCH, config()).await,
                (Ok(topic), 1) => _ = delete_topic(&broker, &topic).await,
                (Ok(topic), 2) => {
                    let mut grown = config();
                    grown.partitions = topic.config().partitions + 1;
                    let _ = alter_topic(&broker, &topic, grown).await;
                }
                (Ok(topic), 3) => _ = delete_records_before(&broker, &topic, 0, random.below(4)).await,
                (Ok(topic), _) => {
                    let Ok(mut producer) = topic.producer_builder().linger(Duration::ZERO).build() else { continue };
                    (0..topic.config().partitions)
                        .for_each(|at| _ = producer.send_nowait(Record::new("x").partition(at)));
                }
            }
            sleep(Duration::from_millis(random.below(4000))).await;
        }
    }

    /// Which of those topics it has, and with how many partitions.
    pub(crate) fn scratch(&self) -> Option<(TopicId, u32)> {
        let topic = self.broker.borrow().as_ref()?.topic(SCRATCH).open().ok()?;
        Some((topic.id(), topic.config().partitions))
    }

    pub(crate) fn cluster(&self) -> Option<ClusterHandle> {
        self.broker.borrow().as_ref()?.cluster().ok()
    }

    async fn write(&self, topic: &Topic, client: Client) -> headwater::Result<()> {
        let mut random = self.random(client);
        let mut producer = topic.producer_builder().linger(Duration::ZERO).build()?;
        let mut count = 0;
        while self.world.is_writing.get() {
            let mut tickets = Vec::new();
            for _ in 0..=random.below(4) {
                let value = Value { by: client, count };
                count += 1;
                self.world.note(Event::Sent(value));
                let bytes = encode(value, random.below(VALUE_BYTES_MAX) as usize);
                let record = Record::new(&bytes).partition(random.below(PARTITIONS.into()) as u32);
                match producer.send_nowait(record) {
                    Ok(ticket) => tickets.push((value, ticket)),
                    Err(_) => break,
                }
            }
            for (value, ticket) in tickets {
                let partition = ticket.partition();
                // Without an answer it may be there, or not.
                if let Ok(offset) = ticket.await {
                    self.world.note(Event::Acked(value, (partition, offset)));
                }
            }
            // Some clusters are busy; in others a shard is often idle when something happens.
            sleep(Duration::from_millis(20 + random.below(300 << (self.world.seed % 3)))).await;
        }
        Ok(())
    }

    async fn read(&self, topic: &Topic, reader: Client) -> headwater::Result<()> {
        self.seen.borrow_mut().clear();
        // Where a remote partition begins would be asked as a thread does.
        let mut consumer = topic.consumer(Start::Offset(0)).build()?;
        self.reader.set(Some(reader));
        while !self.rereads.take() {
            let batch = match consumer.poll_async().await {
                // Nobody who has the partition was reached.
                Err(Error::Timeout { .. }) => continue,
                // The others may be out of reach for long. If it is never repaired, this host hangs.
                Err(Error::Damaged(_)) if self.is_corrupted.get() => {
                    sleep(Duration::from_millis(200)).await;
                    continue;
                }
                polled => polled?,
            };
            for record in batch.iter() {
                let place: Place = (record.partition(), record.offset());
                match decode(record.value()) {
                    Some(value) => self.world.note(Event::Polled(reader, place, value)),
                    None => self.world.trouble(format!("{reader} was given bytes at {place:?} that nobody sent")),
                }
                self.seen.borrow_mut().insert(place.0, place.1 + 1);
            }
        }
        Ok(())
    }

    /// Whether its reader has seen everything that anybody has heard of, nobody writes here any more, and no shard moves.
    pub(crate) fn is_through(&self) -> bool {
        !self.is_on.get()
            || self.writers.get() == 0
                && self.reader.get().is_some()
                && *self.seen.borrow() == *self.world.ends.borrow()
                && self.cluster().is_some_and(|cluster| is_placed(&cluster.status()))
    }

    /// Has its disk be slow, until it is started again.
    pub(crate) fn delay_syncs(&self, by: Duration) {
        self.cluster().iter().for_each(|cluster| delay_syncs(cluster, by));
    }

    /// Says how far it is, of one that should be further.
    pub(crate) fn complain(&self) {
        let (seen, ends) = (self.seen.borrow(), self.world.ends.borrow());
        let status = self.cluster().as_ref().map(ClusterHandle::status);
        let writers = self.writers.get();
        self.world.trouble(format!(
            "host {} hangs: {writers} writers wait, its reader has seen {seen:?} of {ends:?}; {status:?}",
            self.name
        ));
    }
}

/// The topic, made by whoever comes first.
async fn topic(broker: &Broker) -> headwater::Result<Topic> {
    loop {
        match broker.topic(TOPIC).open() {
            Err(Error::UnknownTopic { .. }) => {}
            opened => return opened,
        }
        // Somebody else may have made it, or nobody could.
        let _ = create_topic(broker, TOPIC, config()).await;
        sleep(Duration::from_millis(100)).await;
    }
}

fn config() -> TopicConfig {
    let mut config = TopicConfig::default();
    (config.partitions, config.segment_bytes, config.max_message_bytes) = (PARTITIONS, SEGMENT_BYTES, 16_000);
    config
}

/// A value, and bytes that follow from it.
fn encode(Value { by: Client { host, start, number }, count }: Value, fill: usize) -> Vec<u8> {
    let mut bytes = vec![host, number];
    bytes.extend(start.to_le_bytes());
    bytes.extend(count.to_le_bytes());
    bytes.resize(bytes.len() + fill, count as u8);
    bytes
}

fn decode(bytes: &[u8]) -> Option<Value> {
    let ([host, number, start @ ..], rest) = bytes.split_first_chunk::<4>()?;
    let (count, fill) = rest.split_first_chunk()?;
    let (start, count) = (u16::from_le_bytes(*start), u32::from_le_bytes(*count));
    let by = Client { host: *host, start, number: *number };
    fill.iter().all(|byte| *byte == count as u8).then_some(Value { by, count })
}
