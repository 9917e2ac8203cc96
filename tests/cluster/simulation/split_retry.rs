//! A node that retries a send across a split, in simulated time (SPLIT-3).

use std::cell::{Cell, OnceCell, RefCell};
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use headwater::fs::Simulated;
use headwater::simulation::{create_topic, load_dice, open, start};
use headwater::{Broker, BrokerBuilder, ClusterConfig, Record, TopicConfig};
use tokio::time::sleep;
use turmoil::Sim;

use super::host::NAMES;
use super::turmoil::TurmoilNet;
use crate::placement::{is_placed, status};

const PARTITIONS: u32 = 24;
/// The node that sends.
const SENDER: usize = 2;
const POLL: Duration = Duration::from_millis(20);
/// The simulated time that the test may take, which is also the nodes' request timeout.
const DURATION_MAX: Duration = Duration::from_secs(300);

fn seeds() -> Vec<String> {
    NAMES[..3].iter().map(|name| format!("{name}:7400")).collect()
}

fn builder(seed: u64) -> BrokerBuilder {
    Broker::builder().fs(Simulated::new(seed)).data_dir("/data").min_free_bytes(0)
}

async fn run_node(at: usize, started: Rc<OnceCell<Broker>>, client: Rc<Client>) -> turmoil::Result {
    let config = ClusterConfig::new(NAMES[at], format!("{}:7400", NAMES[at])).seeds(seeds()).bootstrap_expect(3);
    let broker = open(builder(at as u64))?;
    start(&broker, &config.request_timeout(DURATION_MAX).log_segment_bytes(1 << 20).insecure(), Arc::new(TurmoilNet))
        .await?;
    if at == 0 {
        let mut config = TopicConfig::default();
        (config.partitions, config.segment_bytes, config.max_message_bytes) = (PARTITIONS, 64 << 10, 1024);
        while !is_placed(&status(&broker)) {
            sleep(POLL).await;
        }
        create_topic(&broker, "orders", config).await?;
    }
    let broker = started.get_or_init(|| broker);
    if at == SENDER { client.run(broker).await } else { pending().await }
}

#[derive(Default)]
struct Client {
    /// The number of records that the client is to send to each partition.
    wanted: Cell<usize>,
    /// The offsets in all partitions, for each round of sends.
    acked: RefCell<Vec<Vec<u64>>>,
}

impl Client {
    async fn run(&self, broker: &Broker) -> turmoil::Result {
        while self.wanted.get() == 0 {
            sleep(POLL).await;
        }
        let mut producer = broker.topic("orders").open()?.producer_builder().linger(Duration::ZERO).build()?;
        loop {
            while self.acked.borrow().len() == self.wanted.get() {
                sleep(POLL).await;
            }
            let send = |partition| producer.produce_nowait(Record::new("paid").partition(partition));
            let mut offsets = Vec::new();
            for ticket in (0..PARTITIONS).map(send).collect::<Result<Vec<_>, _>>()? {
                offsets.push(ticket.await?);
            }
            self.acked.borrow_mut().push(offsets);
        }
    }
}

fn add_node(sim: &mut Sim<'_>, at: usize, client: &Rc<Client>) -> Rc<OnceCell<Broker>> {
    let node = Rc::new(OnceCell::new());
    let (theirs, client) = (Rc::clone(&node), Rc::clone(client));
    sim.host(NAMES[at], move || run_node(at, Rc::clone(&theirs), Rc::clone(&client)));
    node
}

fn run_until(sim: &mut Sim<'_>, what: &str, is_so: impl Fn() -> bool) {
    while !is_so() {
        assert!(sim.elapsed() < DURATION_MAX, "timed out waiting for {what}");
        for _ in 0..10 {
            sim.step().expect("no host fails");
        }
    }
}

#[test]
fn send_whose_ack_is_lost_before_a_split_is_stored_once() {
    load_dice(0);
    let mut sim = turmoil::Builder::new()
        .rng_seed(0)
        .epoch(UNIX_EPOCH)
        .tick_duration(Duration::from_millis(5))
        .simulation_duration(Duration::MAX)
        .max_message_latency(Duration::from_millis(5))
        .tcp_capacity(1 << 14)
        .ephemeral_ports(1024..=65535)
        .build();
    let client = Rc::new(Client::default());
    let mut nodes = Vec::from_iter((0..3).map(|at| add_node(&mut sim, at, &client)));
    let are_placed = |nodes: &[Rc<OnceCell<Broker>>], shards_min: usize| {
        let is_ready = |node| is_placed(&status(node)) && status(node).shards.len() >= shards_min;
        nodes.iter().all(|node| node.get().is_some_and(is_ready))
    };
    run_until(&mut sim, "three nodes", || are_placed(&nodes, 1));
    let shards = status(nodes[0].get().unwrap()).shards.len();

    client.wanted.set(1);
    run_until(&mut sim, "the first acks", || client.acked.borrow().len() == 1);

    let others = || NAMES[..6].iter().filter(|name| **name != NAMES[SENDER]);
    others().take(2).for_each(|node| sim.partition_oneway(*node, NAMES[SENDER]));
    client.wanted.set(2);
    let topic = nodes[0].get().unwrap().topic("orders").open().unwrap();
    run_until(&mut sim, "the second records", || (0..PARTITIONS).all(|at| topic.offsets(at).unwrap().end == 2));
    nodes.extend((3..6).map(|at| add_node(&mut sim, at, &client)));
    others().for_each(|node| sim.partition_oneway(*node, NAMES[SENDER]));
    run_until(&mut sim, "the split", || status(nodes[0].get().unwrap()).shards.len() > shards);
    assert_eq!(client.acked.borrow().len(), 1);

    others().for_each(|node| sim.repair_oneway(*node, NAMES[SENDER]));
    client.wanted.set(3);
    run_until(&mut sim, "all acks", || client.acked.borrow().len() == 3);
    assert_eq!(*client.acked.borrow(), [0, 1, 2].map(|offset| vec![offset; PARTITIONS as usize]));
}
