//! The network load of the busiest node while a cluster with default settings grows, in simulated time.
//!
//! At each size, every partition gets the same batches through its leader. A shard has one batch in flight, as it has with
//! batches of 1 MB under full load, so batches are not merged into fewer messages. A message is a write to a connection.
//!
//! `HEADWATER_NODES` is the final size (default: 30 at full size, 6 at quick size). `--nocapture` shows the figures.

use std::cell::{Cell, OnceCell};
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, UNIX_EPOCH};

use headwater::fs::Simulated;
use headwater::simulation::{Acceptor, BoxFuture, Net, Stream, create_topic, load_dice, open, start};
use headwater::{Broker, ClusterConfig, ClusterStatus, Record, Topic, TopicConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::spawn_local;
use tokio::time::sleep;
use turmoil::Sim;

use super::turmoil::TurmoilNet;
use crate::placement::{is_placed, status};
use crate::size::{setting, sized};

const PARTITIONS: u32 = 192;
const BATCHES: u64 = 20;
const BATCH_BYTES: usize = 8 << 10;
const IDLE: Duration = Duration::from_secs(5);
/// The simulated time in which the shards must have split and moved.
const GROWTH_MAX: Duration = Duration::from_secs(45);
/// The simulated time for which shards may have no leader meanwhile. A crash may take this long too (P12).
const PAUSE_MAX: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(20);

/// The bytes sent, bytes received and messages sent by one host.
type Traffic = Arc<[AtomicU64; 3]>;

/// A network, a listener or a connection whose traffic is counted.
#[derive(Debug)]
struct Counted<T>(T, Traffic);

impl<T> Counted<T> {
    fn stream(&self, inner: Box<dyn Stream>) -> Box<dyn Stream> {
        Box::new(Counted(inner, Arc::clone(&self.1)))
    }
}

impl Net for Counted<TurmoilNet> {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(self.stream(self.0.connect(address).await?)) })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>> {
        Box::pin(async move { Ok(Box::new(Counted(self.0.listen(address).await?, Arc::clone(&self.1))) as _) })
    }
}

impl Acceptor for Counted<Box<dyn Acceptor>> {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async { self.0.accept().await.map(|(stream, from)| (self.stream(stream), from)) })
    }

    fn address(&self) -> SocketAddr {
        self.0.address()
    }
}

impl AsyncRead for Counted<Box<dyn Stream>> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(cx, buffer))?;
        self.1[1].fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Counted<Box<dyn Stream>> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let len = ready!(Pin::new(&mut self.0).poll_write(cx, bytes))?;
        self.1[0].fetch_add(len as u64, Ordering::Relaxed);
        self.1[2].fetch_add(1, Ordering::Relaxed);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// What the hosts and the test share.
#[derive(Default)]
struct Load {
    /// The number of the round that the hosts are to send, from 1.
    round: Cell<u64>,
    acked: Cell<u64>,
}

#[derive(Default)]
struct Host {
    broker: OnceCell<Broker>,
    traffic: Traffic,
}

impl Host {
    async fn run(self: Rc<Self>, at: usize, load: Rc<Load>) -> turmoil::Result {
        let address = |at: usize| format!("n{at}:7400");
        let config = ClusterConfig::new(format!("n{at}"), address(at)).seeds((0..3).map(address)).bootstrap_expect(3);
        let broker = open(Broker::builder().fs(Simulated::new(at as u64)).data_dir("/data").min_free_bytes(0))?;
        // Small files only save the memory of the simulated disks.
        let net = Arc::new(Counted(TurmoilNet, Arc::clone(&self.traffic)));
        start(&broker, &config.log_segment_bytes(1 << 20).insecure(), net).await?;
        if at == 0 {
            let mut config = TopicConfig::default();
            (config.partitions, config.segment_bytes, config.max_message_bytes) = (PARTITIONS, 256 << 10, 16 << 10);
            while !is_placed(&status(&broker)) {
                sleep(POLL).await;
            }
            create_topic(&broker, "orders", config).await?;
        }
        let broker = self.broker.get_or_init(|| broker);
        for round in load.round.get() + 1.. {
            while load.round.get() < round {
                sleep(POLL).await;
            }
            let (topic, status) = (broker.topic("orders").open()?, status(broker));
            // A topic's partitions go to the data shards in turn.
            let shards = status.shards.len() - 1;
            for first in (0..shards as u32).filter(|first| status.leader_of(&topic, *first) == status.node) {
                spawn_local(send(
                    topic.clone(),
                    (first..PARTITIONS).step_by(shards).collect(),
                    round,
                    Rc::clone(&load),
                ));
            }
        }
        pending().await
    }
}

async fn send(topic: Topic, partitions: Vec<u32>, round: u64, load: Rc<Load>) {
    let mut producer = topic.producer_builder().linger(Duration::ZERO).build().expect("a producer");
    for offset in (round - 1) * BATCHES..round * BATCHES {
        for partition in &partitions {
            let ticket = producer.produce_nowait(Record::new(&[7; BATCH_BYTES]).partition(*partition)).expect("queued");
            assert_eq!(ticket.await.expect("acknowledged"), offset);
            load.acked.set(load.acked.get() + 1);
        }
    }
}

fn run_for(sim: &mut Sim<'_>, time: Duration) {
    let end = sim.elapsed() + time;
    while sim.elapsed() < end {
        sim.step().expect("no host fails, and the simulation ends in time");
    }
}

fn is_balanced(status: &ClusterStatus, nodes: usize) -> bool {
    is_placed(status)
        && status.shards.iter().all(|shard| shard.leader == shard.preferred.first().copied())
        && (1..=nodes as u64).all(|node| status.shards[1..].iter().any(|shard| shard.leader == Some(node)))
}

/// Returns the largest bytes sent, bytes received and messages sent of any host during `work`.
fn busiest(hosts: &[Rc<Host>], work: impl FnOnce()) -> [f64; 3] {
    hosts.iter().flat_map(|host| &*host.traffic).for_each(|count| count.store(0, Ordering::Relaxed));
    work();
    [0, 1, 2].map(|at| hosts.iter().map(|host| host.traffic[at].load(Ordering::Relaxed)).max().unwrap_or(0) as f64)
}

#[test]
#[allow(clippy::print_stdout, reason = "`benches/AREAS.md` cites these figures")]
fn busiest_node_does_less_as_the_cluster_grows() {
    let last = setting("HEADWATER_NODES").unwrap_or(sized(6, 30)) as usize;
    load_dice(0);
    let mut sim = turmoil::Builder::new()
        .rng_seed(0)
        .epoch(UNIX_EPOCH)
        .tick_duration(Duration::from_millis(2))
        .simulation_duration(Duration::from_secs(600))
        .max_message_latency(Duration::from_millis(2))
        .tcp_capacity(1 << 14)
        .ephemeral_ports(1024..=65535)
        .build();
    let (mut hosts, load, mut of_three) = (Vec::<Rc<Host>>::new(), Rc::new(Load::default()), None);
    println!(
        "\nnodes shards seconds   pause | load: MB sent, MB received, messages | idle, per second: kB sent, kB received, messages"
    );
    for nodes in [3, 6, 12].into_iter().filter(|nodes| *nodes < last).chain([last]) {
        for at in hosts.len()..nodes {
            let (host, load) = (Rc::new(Host::default()), Rc::clone(&load));
            hosts.push(Rc::clone(&host));
            sim.host(format!("n{at}"), move || Rc::clone(&host).run(at, Rc::clone(&load)));
        }
        let (since, mut led_at, mut pause) = (sim.elapsed(), sim.elapsed(), Duration::ZERO);
        while !hosts.iter().all(|host| host.broker.get().is_some_and(|broker| is_balanced(&status(broker), nodes))) {
            assert!(
                sim.elapsed() < since + GROWTH_MAX,
                "{nodes} nodes are not balanced: {:?}",
                hosts[0].broker.get().map(status)
            );
            run_for(&mut sim, 5 * POLL);
            let shards = hosts[0].broker.get().map(status).unwrap_or_default().shards;
            if nodes == 3 || shards.iter().all(|shard| shard.leader.is_some()) {
                led_at = sim.elapsed();
            }
            pause = pause.max(sim.elapsed() - led_at);
        }
        assert!(pause < PAUSE_MAX, "a shard had no leader for {pause:?} on the way to {nodes} nodes");
        let grown_in = (sim.elapsed() - since).as_secs();
        let idle = busiest(&hosts, || run_for(&mut sim, IDLE)).map(|count| count / IDLE.as_secs_f64());
        load.round.set(load.round.get() + 1);
        let loaded = busiest(&hosts, || {
            while load.acked.get() < load.round.get() * BATCHES * u64::from(PARTITIONS) {
                run_for(&mut sim, POLL);
            }
        });
        let shards = status(hosts[0].broker.get().expect("started")).shards.len();
        let ([sent, received, messages], [idle_sent, idle_received, idle_messages]) = (loaded, idle);
        print!(
            "{nodes:5} {shards:6} {grown_in:7} {pause:>7.1?} | {:8.2} {:8.2} {messages:8.0}",
            sent / 1e6,
            received / 1e6
        );
        println!(" | {:8.1} {:8.1} {idle_messages:8.0}", idle_sent / 1e3, idle_received / 1e3);
        // A node leads whole shards, and at least two, so the busiest may have up to a third more than its share.
        for (now, before) in loaded.into_iter().zip(*of_three.get_or_insert(loaded)) {
            assert!(before / now >= 0.7 * nodes as f64 / 3.0, "{loaded:?} with {nodes} nodes, {of_three:?} with three");
        }
    }
}
