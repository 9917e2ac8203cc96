//! Seeded faults against the real clients of `Broker::connect`: producers, a group and a queue over Kafka's protocol.
//!
//! **These runs are not deterministic.** The seed determines the size of the cluster, the kinds, order and durations of
//! the faults, and the clients' choices. The disks are simulated. Threads, sockets and time are real, because the client
//! and the node that has a queue open both block. A seed that has failed may therefore need several runs to fail again,
//! and a failure prints its history. Durations only pace a run: no check depends on them.
//!
//! In every run, the node that has the queue open or the group coordinator stays down for good. The checks:
//!
//! - Every acked record is in the log once, at its acked offset and in its producer's order.
//! - The group receives every acked record, skips none, and a new member receives none that was committed.
//! - A worker receives every acked job, and no take that begins after a successful ack returns that job.
//! - The output of `ack_with` is stored at most once per job, and is not lost after a success.
//! - Every error allows the program to go on. After the faults, the same handles send again and empty the queue.
//!
//! `HEADWATER_REMOTE_SEEDS` sets the number of seeds (default: 24 at full size, and one shorter run at quick
//! size), and `HEADWATER_REMOTE_SEED` the first one.

mod network;
mod history;
mod client;
mod node;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use headwater::{Broker, Error, Record, Start};

use self::client::{Client, ORDERS, PARTITIONS, RECEIPTS, connect, open_queue};
use self::history::{History, Position, Value, decode};
use self::network::{Network, Party};
use self::node::Node;
use crate::placement::is_placed;
use crate::random::Random;
use crate::report::lock;
use crate::size::{setting, sized};

const CLIENTS: usize = 3;
/// The number of runs at a time. A run mostly waits for timeouts.
const RUNS_AT_ONCE: usize = 4;
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which a wait is reported as a hang.
const HANG: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// A node loses power, and stays down for good.
    Death,
    PowerCut,
    PowerCutOfAll,
    Kill,
    /// A node cannot reach the other nodes, but its clients still reach it.
    Isolation,
    /// A node can send to the other nodes, but receives nothing from them.
    OneWay,
    /// The requests to a node take effect, but its responses to clients are lost with their connections.
    LostResponses,
    /// A client cannot reach some or all of the nodes. Its requests arrive afterwards.
    ClientIsolation,
    ClientKill,
    /// The host of a client loses power, so its connections stay open.
    ClientPowerCut,
}

impl Fault {
    const PASSING: [Self; 9] = [
        Self::PowerCut,
        Self::PowerCutOfAll,
        Self::Kill,
        Self::Isolation,
        Self::OneWay,
        Self::LostResponses,
        Self::ClientIsolation,
        Self::ClientKill,
        Self::ClientPowerCut,
    ];
}

struct Run {
    random: Random,
    history: Arc<Mutex<History>>,
    clients: Vec<Arc<Client>>,
    /// The threads of all clients, including the killed ones.
    threads: Vec<JoinHandle<()>>,
    nodes: Vec<Node>,
    network: Network,
}

impl Drop for Run {
    fn drop(&mut self) {
        self.clients.iter().for_each(|client| client.end());
    }
}

impl Run {
    fn new(random: Random) -> Self {
        let (history, clients, threads, nodes) = Default::default();
        Self { random, history, clients, threads, nodes, network: Network::new() }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    /// Waits for a state. Panics after a hang, or as soon as a check has failed.
    fn until(&self, what: &str, mut is_so: impl FnMut() -> bool) {
        let since = Instant::now();
        while !is_so() {
            assert!(self.history().problems.is_empty(), "a check has failed");
            assert!(since.elapsed() < HANG, "timed out waiting for {what}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].broker().is_some()).collect()
    }

    fn kafka_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.kafka_address.to_string()).collect()
    }

    fn start_nodes(&mut self, which: &[usize]) {
        let seeds = Vec::from_iter(self.nodes[..3].iter().map(|node| node.cluster_address.to_string()));
        which.iter().for_each(|at| self.nodes[*at].start(&seeds, &self.network));
    }

    fn stop_nodes(&mut self, which: &[usize], is_power_cut: bool) {
        let mut seeds = Random::new(self.random.next());
        which.iter().for_each(|at| self.nodes[*at].halt(is_power_cut.then(|| seeds.next()), &self.network));
        thread::scope(|scope| {
            for (_, node) in self.nodes.iter_mut().enumerate().filter(|(at, _)| which.contains(at)) {
                scope.spawn(|| node.reap());
            }
        });
    }

    fn start_client(&mut self, slot: usize) -> Arc<Client> {
        let (number, seed, mut seeds) = (self.threads.len() as u32, self.random.next(), self.kafka_addresses());
        seeds.rotate_left(self.random.index(self.nodes.len()));
        let (client, thread) = Client::start(number, seed, slot == 0, seeds, Arc::clone(&self.history));
        self.threads.push(thread);
        client
    }

    /// Starts the nodes and creates the topics.
    fn start_cluster(&mut self, size: usize) {
        self.nodes = (0..size).map(|at| Node::new(at, self.random.next(), &self.network)).collect();
        self.start_nodes(&Vec::from_iter(0..size));
        self.until("the cluster to form", || {
            let mut views = self.nodes.iter().map(Node::status);
            views
                .all(|it| it.members.len() == size && is_placed(&it) && it.shards.iter().all(|it| it.voters.len() == 3))
        });
        let ids = self.nodes.iter().map(|node| node.status().node.expect("a member")).zip(0..).collect();
        self.network.change(|links| {
            links.ids = ids;
            links.reset(Party::Unknown);
        });
        for (name, node) in [ORDERS, RECEIPTS].into_iter().flat_map(|name| self.nodes.iter().map(move |it| (name, it)))
        {
            let topic = || node.broker().expect("running").topic(name).partitions(PARTITIONS).segment_bytes(64 << 10);
            self.until("a topic", || topic().atomic_batches().open_or_create().is_ok());
        }
    }

    /// Starts the clients, and waits until jobs are being finished.
    fn start_clients(&mut self) {
        self.clients = (0..CLIENTS).map(|slot| self.start_client(slot)).collect();
        self.until("the first ack of a job", || !self.history().finished.is_empty());
    }

    /// Chooses a running node: mostly the one that has the queue open or the coordinator, if there is one.
    fn victim(&mut self, may_be_any: bool) -> usize {
        let (running, role, any) = (self.running(), self.random.index(2 + usize::from(may_be_any)), self.random.next());
        let has_role = |at: &&usize| {
            let (node, status) = (&self.nodes[**at], self.nodes[**at].status());
            match role {
                0 => node.has_queue_open(),
                1 => status.shards.first().is_some_and(|shard| shard.leader == status.node),
                _ => false,
            }
        };
        *running.iter().find(has_role).unwrap_or(&running[any as usize % running.len()])
    }

    /// Injects a fault, and ends it after some time. The next fault may come before the cluster has recovered.
    fn inject(&mut self, fault: Fault, longest: Duration) {
        let (one, running, slot) = (self.victim(fault != Fault::Death), self.running(), self.random.index(CLIENTS));
        let (node, client) = (Party::Node(one), Party::Client(self.clients[slot].number));
        let time = Duration::from_millis(self.random.below(longest.as_millis() as u64));
        self.history().note(format!("fault: {fault:?} for {time:?}, with {node:?} or {client:?}"));
        let (nodes, mut held, mut stopped) = ((0..self.nodes.len()).map(Party::Node), Vec::new(), Vec::new());
        match fault {
            Fault::Death => self.stop_nodes(&[one], true),
            Fault::PowerCut | Fault::Kill | Fault::PowerCutOfAll => {
                stopped = if fault == Fault::PowerCutOfAll { running } else { vec![one] };
                self.stop_nodes(&stopped, fault != Fault::Kill);
            }
            Fault::Isolation => held.extend(nodes.flat_map(|other| [(node, other), (other, node)])),
            Fault::OneWay => held.extend(nodes.map(|other| (other, node))),
            Fault::LostResponses => held.extend(self.clients.iter().map(|it| (node, Party::Client(it.number)))),
            Fault::ClientIsolation => {
                let is_total = self.random.one_in(2);
                let unreachable = nodes.filter(|_| self.random.one_in(2) || is_total);
                held.extend(unreachable.flat_map(|node| [(node, client), (client, node)]));
            }
            Fault::ClientKill | Fault::ClientPowerCut => {
                let is_kill = fault == Fault::ClientKill;
                self.network.change(|it| _ = if is_kill { &mut it.refused } else { &mut it.silent }.insert(client));
                self.clients[slot].end();
                self.clients[slot] = self.start_client(slot);
                return;
            }
        }
        self.network.change(|links| links.held.extend(held));
        thread::sleep(time);
        self.network.change(|links| {
            links.held.clear();
            if fault == Fault::LostResponses {
                self.clients.iter().for_each(|client| links.reset(Party::Client(client.number)));
            }
        });
        self.start_nodes(&stopped);
    }

    /// Waits until the clients have finished all work, and checks the history against the logs.
    fn finish(&mut self) {
        self.history().note("the faults have ended".into());
        for client in &self.clients {
            let acks = || self.history().acked.keys().filter(|(by, _)| *by == client.number).count();
            let before = acks();
            self.until("every producer to get an ack", || acks() > before);
        }
        self.clients.iter().for_each(|client| client.stop_sending.stop());
        self.until("the last sends", || self.clients.iter().all(|client| client.has_sent_all.is_stopped()));
        self.until("the group and the workers", || self.history().missing().iter().all(Vec::is_empty));
        let mut audit = None;
        self.until("a new handle to the queue", || {
            audit = connect(&self.kafka_addresses(), u32::MAX).and_then(|it| Ok((open_queue(&it)?, it))).ok();
            audit.is_some()
        });
        let (queue, broker) = audit.expect("the wait has ended");
        self.until("the queue to be empty", || queue.metrics().is_ok_and(|metrics| metrics.unfinished() == 0));
        self.clients.iter().for_each(|client| client.end());
        self.until("the clients to end", || self.threads.iter().all(JoinHandle::is_finished));
        self.threads.drain(..).for_each(|thread| thread.join().expect("no client panics"));
        let (mut orders, mut receipts) = (BTreeMap::new(), BTreeMap::new());
        // A node that has just lost its leadership may report an old log end.
        self.until("the logs to have every acked record and receipt", || {
            read(&broker, ORDERS, &mut orders).and_then(|()| read(&broker, RECEIPTS, &mut receipts)).is_ok()
                && self.history().is_within(&orders, &receipts)
        });
        self.history().check(&orders, &receipts);
        // A node that was cut off after its start reports that until it has rejoined.
        self.until("no node to have failed", || self.nodes.iter().all(|node| node.status().failure.is_none()));
        assert!(self.history().problems.is_empty(), "a check has failed");
    }

    /// Describes a failed run.
    fn report(&self, since: Instant) -> String {
        let views = Vec::from_iter(self.nodes.iter().map(|node| format!("{:?}", node.status())));
        let history = self.history();
        let notes = history.notes.iter().map(|(at, note)| format!("{:7.3} s  {note}", (*at - since).as_secs_f64()));
        let [unpolled, unhandled] = history.missing();
        let missing = format!("not yet polled: {unpolled:?}\nnot yet handled: {unhandled:?}");
        Vec::from_iter(notes.chain(views).chain([missing]).chain(history.problems.iter().take(10).cloned())).join("\n")
    }
}

/// Reads a whole topic into `log`.
fn read(broker: &Broker, name: &str, log: &mut BTreeMap<Position, Value>) -> Result<(), Error> {
    let topic = broker.topic(name).open()?;
    let ends = (0..topic.partition_count()).map(|at| Ok((at, topic.offsets(at)?.end)));
    let ends = ends.collect::<Result<Vec<_>, Error>>()?;
    let (mut reader, since) = (topic.consumer(Start::Earliest).build()?, Instant::now());
    while ends.iter().any(|(partition, end)| *end > 0 && !log.contains_key(&(*partition, end - 1))) {
        assert!(since.elapsed() < HANG, "timed out reading {name} up to {ends:?}");
        if let Some(batch) = reader.poll(Duration::from_secs(1))? {
            log.extend(batch.iter().map(|record| ((record.partition(), record.offset()), decode(record.value()))));
        }
    }
    Ok(())
}

/// Runs one seed with `count` faults that last up to `longest` each. Returns a summary, or the history of a failure.
fn run_seed(seed: u64, count: usize, longest: Duration) -> Result<String, String> {
    let (mut random, since) = (Random::new(seed), Instant::now());
    let mut faults = Vec::from_iter((1..count).map(|_| random.pick(&Fault::PASSING)));
    faults.insert(random.index(count), Fault::Death);
    let mut run = Run::new(random);
    // With four nodes, one has no replica of each shard.
    let size = 3 + seed as usize % 2;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        run.start_cluster(size);
        run.start_clients();
        for fault in &faults {
            run.inject(*fault, longest);
            // Half of the faults hit a queue that works, and the others one that is still recovering.
            if run.random.one_in(2) {
                let before = run.history().finished.len();
                run.until("a job to be finished", || run.history().finished.len() > before);
            }
            thread::sleep(Duration::from_millis(run.random.below(1000)));
        }
        run.finish();
    }));
    outcome.map_err(|_| run.report(since))?;
    let (history, seconds) = (run.history(), since.elapsed().as_secs());
    let (acked, deliveries) = (history.acked.len(), history.deliveries);
    Ok(format!("{size} nodes, {seconds} s, {acked} acked records, {deliveries} deliveries, {faults:?}"))
}

#[test]
fn simulated_disks_and_link_faults_lose_no_record_or_job_of_remote_clients() {
    let (first, wanted) = (setting("HEADWATER_REMOTE_SEED"), setting("HEADWATER_REMOTE_SEEDS"));
    let is_short = sized(true, false) && first.is_none() && wanted.is_none();
    let wanted = wanted.unwrap_or(if is_short || first.is_some() { 1 } else { 24 });
    // A node takes over the queue of another after 6 s, so longer faults leave two nodes with the queue open.
    let (count, longest) = if is_short { (4, Duration::from_secs(3)) } else { (6, Duration::from_secs(12)) };
    let (next, failed) = (AtomicU64::new(0), Mutex::new(Vec::new()));
    let work = || {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        for seed in numbers.take_while(|number| *number < wanted).map(|number| first.unwrap_or(0) + number) {
            match run_seed(seed, count, longest) {
                Ok(summary) => println!("seed {seed} passed: {summary}"),
                Err(history) => {
                    println!("seed {seed} failed:\n{history}");
                    lock(&failed).push(seed);
                }
            }
        }
    };
    thread::scope(|scope| (0..RUNS_AT_ONCE).for_each(|_| _ = scope.spawn(work)));
    let failed = lock(&failed);
    assert!(failed.is_empty(), "seeds {failed:?} have failed; repeat one with HEADWATER_REMOTE_SEED");
}

/// The isolated node still has the queue open, and does not know that the job is finished.
#[test]
fn isolated_node_delivers_no_job_that_was_acked_on_another() {
    let mut run = Run::new(Random::new(0));
    run.start_cluster(3);
    let [isolated, other] = [0, 1].map(|at| run.nodes[at].broker().expect("running"));
    let (mut local, mut remote) = (None, None);
    // With a handle of its own, the node keeps the queue.
    run.until("the queue", || open_queue(isolated).map(|queue| local = Some(queue)).is_ok());
    let open_remote = || open_queue(&connect(&run.kafka_addresses()[..1], 0)?);
    run.until("a session", || open_remote().map(|queue| remote = Some(queue)).is_ok());
    let (local, remote) = local.zip(remote).expect("the waits have ended");
    run.until("a send", || {
        isolated.topic(ORDERS).open().and_then(|it| it.producer()?.produce(Record::new("job"))).is_ok()
    });
    run.until("the job", || local.metrics().is_ok_and(|metrics| metrics.ready > 0));

    let cut = [1, 2].map(Party::Node).into_iter().flat_map(|it| [(Party::Node(0), it), (it, Party::Node(0))]);
    run.network.change(|links| links.held.extend(cut));
    let mut acked = None;
    let finish = || {
        let Some(job) = open_queue(other)?.take(Duration::from_secs(1))? else { return Ok(None) };
        let at = (job.partition(), job.offset());
        job.ack().map(|()| Some(at))
    };
    // After an ack that has failed but taken effect, no job is left, and there is nothing to check.
    let is_empty =
        || open_queue(other).and_then(|queue| queue.metrics()).is_ok_and(|metrics| metrics.unfinished() == 0);
    let mut has_failed = false;
    run.until("an ack on another node", || {
        acked = finish()
            .inspect_err(|error: &Error| has_failed |= !matches!(error, Error::GroupInUse { .. }))
            .ok()
            .flatten();
        acked.is_some() || has_failed && is_empty()
    });
    for job in remote.take_batch(10, Duration::ZERO).unwrap_or_default() {
        assert_ne!(Some((job.partition(), job.offset())), acked, "an acked job was delivered again");
    }
}
