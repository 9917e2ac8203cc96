//! Replication of a batch whose transfer takes longer than the election timeout, in simulated time.

use std::cell::OnceCell;
use std::future::pending;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, UNIX_EPOCH};

use headwater::fs::Simulated;
use headwater::simulation::{Acceptor, BoxFuture, Net, Stream, create_topic, load_dice, open, start};
use headwater::{Broker, ClusterConfig, ClusterStatus, Record, TopicConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::host::NAMES;
use super::turmoil::TurmoilNet;
use crate::placement::{is_placed, status};

const BATCH_BYTES: usize = 1 << 20;
/// A connection carries one chunk per [`CHUNK_TIME`], so the batch takes more than three seconds.
const CHUNK_BYTES: usize = 16 << 10;
const CHUNK_TIME: Duration = Duration::from_millis(50);

/// One write to an outgoing connection.
#[derive(Debug)]
struct Write {
    connection: u64,
    at: Instant,
    len: usize,
}

type Writes = Arc<Mutex<Vec<Write>>>;

/// A host's network, whose outgoing connections have a limited bandwidth.
#[derive(Debug)]
struct SlowNet(Writes);

impl Net for SlowNet {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
        Box::pin(async move {
            let connection = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
            let (inner, writes) = (TurmoilNet.connect(address).await?, Arc::clone(&self.0));
            Ok(Box::new(SlowStream { inner, connection, writes, busy: None }) as Box<dyn Stream>)
        })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>> {
        TurmoilNet.listen(address)
    }
}

struct SlowStream {
    inner: Box<dyn Stream>,
    connection: u64,
    writes: Writes,
    /// The pause after a full chunk.
    busy: Option<Pin<Box<Sleep>>>,
}

impl AsyncRead for SlowStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl AsyncWrite for SlowStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(busy) = &mut self.busy {
            ready!(busy.as_mut().poll(cx));
        }
        let len = ready!(Pin::new(&mut self.inner).poll_write(cx, &bytes[..bytes.len().min(CHUNK_BYTES)]))?;
        self.busy = (len == CHUNK_BYTES).then(|| Box::pin(sleep(CHUNK_TIME)));
        self.writes.lock().expect("not poisoned").push(Write { connection: self.connection, at: Instant::now(), len });
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

type Nodes = Rc<[OnceCell<Broker>; 3]>;

async fn start_node(nodes: &Nodes, at: usize, net: Arc<dyn Net>) -> turmoil::Result {
    let address = |name: &&str| format!("{name}:7400");
    let config = ClusterConfig::new(NAMES[at], address(&NAMES[at])).seeds(NAMES[..3].iter().map(address));
    let config = config.bootstrap_expect(3).shards(1).log_segment_bytes(2 << 20).insecure();
    let broker = open(Broker::builder().fs(Simulated::new(0)).data_dir("/data").min_free_bytes(0))?;
    start(&broker, &config, net).await?;
    nodes[at].set(broker).expect("a node starts once");
    Ok(())
}

/// Sends the batch from the second node while the first one leads. Checks that the batch takes one Raft entry and causes no
/// election.
async fn send_batch(nodes: &Nodes) -> turmoil::Result {
    let is_ready = |now: ClusterStatus| is_placed(&now) && now.shards[0].leader == Some(1);
    while !nodes.iter().all(|node| node.get().map(status).is_some_and(is_ready)) {
        sleep(CHUNK_TIME).await;
    }
    let [leader, sender] = [0, 1].map(|at| nodes[at].get().expect("started"));
    let mut config = TopicConfig::default();
    (config.segment_bytes, config.max_message_bytes) = (4 << 20, 2 << 20);
    create_topic(sender, "orders", config).await?;
    let mut producer = sender.topic("orders").open()?.producer_builder().linger(Duration::ZERO).build()?;
    // Let the links go quiet, so that no earlier message passes for the heartbeat that accompanies the batch.
    sleep(4 * CHUNK_TIME).await;
    let before = status(leader).shards.remove(0);
    let offset = producer.produce_nowait(Record::new(&vec![7; BATCH_BYTES])).expect("queued").await?;
    let after = status(leader).shards.remove(0);
    assert_eq!(after.term, before.term, "there was an election");
    assert_eq!((offset, after.last), (0, before.last + 1), "the batch was proposed again");
    Ok(())
}

/// The batch must not be resent from the start at each heartbeat, and heartbeats must not wait for it.
#[test]
fn slow_batch_is_sent_once_and_causes_no_election() {
    load_dice(0);
    let mut sim = turmoil::Builder::new()
        .rng_seed(0)
        .epoch(UNIX_EPOCH)
        .tick_duration(Duration::from_millis(5))
        .simulation_duration(Duration::from_secs(60))
        .max_message_latency(Duration::from_millis(5))
        .tcp_capacity(1 << 14)
        .build();
    let (nodes, leader_writes) = (Nodes::default(), Writes::default());
    let slow: Arc<dyn Net> = Arc::new(SlowNet(Arc::clone(&leader_writes)));
    for (at, net) in [(0, slow), (2, Arc::new(TurmoilNet))] {
        let nodes = Rc::clone(&nodes);
        sim.host(NAMES[at], move || {
            let (nodes, net) = (Rc::clone(&nodes), Arc::clone(&net));
            async move {
                start_node(&nodes, at, net).await?;
                pending().await
            }
        });
    }
    sim.client(NAMES[1], async move {
        start_node(&nodes, 1, Arc::new(TurmoilNet)).await?;
        send_batch(&nodes).await
    });
    sim.run().expect("the batch is committed");

    let writes = std::mem::take(&mut *leader_writes.lock().expect("not poisoned"));
    let chunks: Vec<_> = writes.iter().filter(|write| write.len == CHUNK_BYTES).collect();
    assert!(chunks.len() <= 2 * BATCH_BYTES / CHUNK_BYTES, "{} chunks were sent to two followers", chunks.len());
    // A heartbeat may be overdue when the transfer starts, because a real leader sends none while it appends the batch.
    let start = chunks[0].at - CHUNK_TIME..chunks[0].at + CHUNK_TIME;
    let is_heartbeat = |write: &Write| chunks.iter().all(|chunk| chunk.connection != write.connection);
    assert!(
        writes.iter().any(|write| start.contains(&write.at) && is_heartbeat(write)),
        "no heartbeat accompanied the start of the batch"
    );
}
