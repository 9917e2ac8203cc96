//! Failover under load, in simulated time (P12). Every host sends to every shard while leaders lose power.
//!
//! `HEADWATER_KILLS` sets the number of failovers per test (default: 200 at full size, 1 at quick size).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use headwater::fs::Simulated;
use headwater::simulation::{create_topic, delay_syncs, load_dice, open, start};
use headwater::{Alert, Broker, ClusterConfig, ClusterStatus, Record, TopicConfig};
use tokio::time::{Instant, sleep};
use turmoil::Sim;

use super::host::NAMES;
use super::turmoil::TurmoilNet;
use crate::placement::is_placed;
use crate::random::Random;
use crate::size::{setting, sized};

const SHARDS: u32 = 2;
const TOPIC: &str = "orders";
/// The longest time that a send may wait for a new leader.
const FAILOVER_MAX: Duration = Duration::from_secs(3);
const WAIT_MAX: Duration = Duration::from_secs(120);

/// A host, with one producer that sends a record to each shard and waits for the acks, again and again.
struct Host {
    disk: RefCell<Simulated>,
    broker: RefCell<Option<Broker>>,
    /// What each fsync of the Raft log takes besides its usual time.
    sync_delay: Cell<Duration>,
    rounds: Cell<u64>,
    longest_round: Cell<Duration>,
}

impl Host {
    async fn run(self: Rc<Self>, config: ClusterConfig) -> turmoil::Result {
        let broker = open(Broker::builder().fs(self.disk.borrow().clone()).data_dir("/data").min_free_bytes(0))?;
        start(&broker, &config, Arc::new(TurmoilNet)).await?;
        self.broker.replace(Some(broker.clone()));
        while broker.topic(TOPIC).open().is_err() {
            let mut config = TopicConfig::default();
            (config.partitions, config.segment_bytes, config.max_message_bytes) = (SHARDS, 64 << 10, 1024);
            // Another host may be faster.
            let _ = create_topic(&broker, TOPIC, config).await;
            sleep(Duration::from_millis(100)).await;
        }
        let mut producer = broker.topic(TOPIC).open()?.producer_builder().linger(Duration::ZERO).build()?;
        loop {
            let since = Instant::now();
            let send = |partition| producer.produce_nowait(Record::new("paid").partition(partition)).expect("queued");
            for ticket in (0..SHARDS).map(send).collect::<Vec<_>>() {
                ticket.await?;
            }
            self.rounds.set(self.rounds.get() + 1);
            self.longest_round.set(self.longest_round.get().max(since.elapsed()));
        }
    }

    fn status(&self) -> ClusterStatus {
        self.broker.borrow().as_ref().map(|broker| broker.cluster().expect("a node").status()).unwrap_or_default()
    }
}

struct Cluster {
    sim: Sim<'static>,
    random: Random,
    hosts: Vec<Rc<Host>>,
}

impl Cluster {
    fn start(seed: u64, size: usize) -> Self {
        let mut cluster = Self::with_delays(seed, &vec![Duration::ZERO; size]);
        cluster.settle();
        cluster
    }

    /// Creates a host for each of the delays of an fsync.
    fn with_delays(seed: u64, delays: &[Duration]) -> Self {
        let size = delays.len();
        load_dice(seed);
        let mut random = Random::new(seed);
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .epoch(UNIX_EPOCH)
            .tick_duration(Duration::from_millis(5))
            .simulation_duration(Duration::MAX)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(20))
            .tcp_capacity(1 << 14)
            // turmoil never frees the port of a refused connection, so it needs a large range.
            .ephemeral_ports(1024..=65535)
            .build();
        let address = |name: &&str| format!("{name}:7400");
        let host = |(name, delay): (&&'static str, &Duration)| {
            let (broker, rounds, longest_round) = Default::default();
            let host = Rc::new(Host {
                disk: Simulated::new(random.next()).into(),
                broker,
                sync_delay: Cell::new(*delay),
                rounds,
                longest_round,
            });
            let config = ClusterConfig::new(*name, address(name)).seeds(NAMES[..size].iter().map(address));
            let config = config.bootstrap_expect(size as u32).shards(SHARDS).log_segment_bytes(64 << 10).insecure();
            let config = config.request_timeout(WAIT_MAX);
            let theirs = Rc::clone(&host);
            sim.host(*name, move || Rc::clone(&theirs).run(config.clone()));
            host
        };
        let hosts = NAMES.iter().zip(delays).map(host).collect();
        Self { sim, random, hosts }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.sim.elapsed() + time;
        while self.sim.elapsed() < end {
            // A new node has its Raft log only once it is a member.
            for host in self.hosts.iter().filter(|host| !host.sync_delay.get().is_zero()) {
                let cluster = host.broker.borrow().as_ref().map(|broker| broker.cluster().expect("a node"));
                cluster.iter().for_each(|cluster| delay_syncs(cluster, host.sync_delay.get()));
            }
            self.sim.step().expect("no host fails");
        }
    }

    fn run_until(&mut self, what: &str, is_so: impl Fn(&[Rc<Host>]) -> bool) {
        let since = self.sim.elapsed();
        while !is_so(&self.hosts) {
            assert!(self.sim.elapsed() - since < WAIT_MAX, "timed out waiting for {what}");
            self.run_for(Duration::from_millis(50));
        }
    }

    /// Runs until all replicas are in sync.
    fn settle(&mut self) {
        self.run_until("replicas in sync", |hosts| hosts.iter().all(|host| is_placed(&host.status())));
        self.finish_sends(None);
    }

    /// Runs until every host other than `except` has the acks of sends that began after this call. Returns the longest
    /// time that one of these hosts has waited for its acks since the last call.
    fn finish_sends(&mut self, except: Option<usize>) -> Duration {
        let running: Vec<usize> = (0..self.hosts.len()).filter(|at| Some(*at) != except).collect();
        let before: Vec<u64> = self.hosts.iter().map(|host| host.rounds.get()).collect();
        self.run_until("acks", |hosts| running.iter().all(|at| hosts[*at].rounds.get() > before[*at] + 1));
        running.iter().map(|at| self.hosts[*at].longest_round.take()).max().expect("a host is running")
    }

    /// Returns the index of the host that leads `shard`.
    fn leader(&mut self, shard: usize) -> usize {
        let leader = |hosts: &[Rc<Host>]| {
            hosts.iter().map(|host| host.status()).position(|status| status.shards[shard].leader == status.node)
        };
        self.run_until("a leader", |hosts| leader(hosts).is_some());
        leader(&self.hosts).expect("there is a leader")
    }

    /// Cuts the power of a leader and restarts it after the failover. Returns the longest wait of a send.
    fn fail_over(&mut self) -> Duration {
        let longest = self.restart_leader();
        self.settle();
        longest
    }

    fn restart_leader(&mut self) -> Duration {
        let shard = self.random.index(SHARDS as usize);
        let (leader, size) = (self.leader(shard), self.hosts.len());
        // One follower lags: it misses the leader's last entries, and times out before the others.
        let lagging = (leader + 1 + self.random.index(size - 1)) % size;
        self.sim.hold(NAMES[leader], NAMES[lagging]);
        let lag = Duration::from_millis(self.random.below(700));
        self.run_for(lag);

        let host = Rc::clone(&self.hosts[leader]);
        let disk = host.disk.borrow().clone();
        disk.cut_power();
        // A host without power does not even reset its connections.
        let others = || NAMES[..size].iter().filter(|other| **other != NAMES[leader]);
        others().for_each(|other| self.sim.partition(NAMES[leader], *other));
        self.sim.crash(NAMES[leader]);
        host.broker.take();
        host.disk.replace(disk.crash(self.random.next()));
        let longest = self.finish_sends(Some(leader));

        others().for_each(|other| self.sim.repair(NAMES[leader], *other));
        self.sim.bounce(NAMES[leader]);
        longest
    }
}

#[allow(clippy::print_stdout, reason = "reports the distribution")]
fn check_failovers(size: usize) {
    // A new cluster after this many failovers, because its ports run out.
    const KILLS_PER_SEED: u64 = 20;
    let kills = setting("HEADWATER_KILLS").unwrap_or(sized(1, 200)).max(1);
    let mut waits = Vec::new();
    for seed in 0..kills.div_ceil(KILLS_PER_SEED) {
        let mut cluster = Cluster::start(seed, size);
        waits.extend((seed * KILLS_PER_SEED..kills).take(KILLS_PER_SEED as usize).map(|_| (cluster.fail_over(), seed)));
    }
    waits.sort();
    let [(median, _), (p99, _), (longest, seed)] = [50, 99, 100].map(|at| waits[(waits.len() * at).div_ceil(100) - 1]);
    let late = waits.iter().filter(|(wait, _)| *wait > FAILOVER_MAX).count();
    println!("{kills} failovers of {size} nodes: median {median:?}, p99 {p99:?}, maximum {longest:?} (seed {seed})");
    assert_eq!(late, 0, "failovers took longer than {FAILOVER_MAX:?}");
}

#[test]
fn sends_resume_within_three_seconds_on_three_nodes() {
    check_failovers(3);
}

#[test]
fn sends_resume_within_three_seconds_on_five_nodes() {
    check_failovers(5);
}

/// Without a pre-vote, the isolated node would raise its term, and depose the leaders when it returns.
#[test]
fn isolated_follower_starts_no_election() {
    let mut cluster = Cluster::start(1, 3);
    let leaders = [cluster.leader(0), cluster.leader(1)];
    let follower = (0..3).find(|at| !leaders.contains(at)).expect("there are more hosts than shards");
    let terms = |host: &Host| host.status().shards.iter().map(|shard| shard.term).collect::<Vec<_>>();
    let before = terms(&cluster.hosts[follower]);
    NAMES[..3].iter().filter(|other| **other != NAMES[follower]).for_each(|other| {
        cluster.sim.partition(NAMES[follower], *other);
    });
    cluster.run_for(Duration::from_secs(3));
    assert_eq!(terms(&cluster.hosts[follower]), before);
}

#[test]
#[allow(clippy::print_stdout, reason = "reports the times")]
fn cluster_forms_and_fails_over_on_slow_disks() {
    let all = [50, 300, 700, 2000].map(|millis| [(millis, 1), (millis, 3)]).concat();
    for (millis, slow_hosts) in sized(&[(2000, 3), (2000, 1)][..], &all) {
        let delays = [0, 1, 2].map(|at| Duration::from_millis(if at < *slow_hosts { *millis } else { 0 }));
        for seed in 0..sized(2, 5) {
            let mut cluster = Cluster::with_delays(seed, &delays);
            cluster.run_until("the first acks", |hosts| hosts.iter().all(|host| host.rounds.get() > 0));
            let formed = cluster.sim.elapsed();
            cluster.finish_sends(None);
            let longest = cluster.restart_leader();
            cluster.finish_sends(None);
            println!(
                "fsyncs of {millis} ms on {slow_hosts} of 3 nodes, seed {seed}: first acks after {formed:?}, failover {longest:?}"
            );
            let allowed = |fsyncs: u64| FAILOVER_MAX + Duration::from_millis(fsyncs * millis);
            assert!(formed <= allowed(8) && longest <= allowed(12), "elections were repeated");
        }
    }
}

#[test]
fn slow_disk_raises_an_alert_and_gets_its_shards_back_when_it_has_recovered() {
    let mut cluster = Cluster::start(1, 3);
    let leader = cluster.leader(0);
    let host = Rc::clone(&cluster.hosts[leader]);
    let broker = host.broker.borrow().clone().expect("the host is running");
    let mut alerts = broker.alerts().expect("the alerts");
    host.sync_delay.set(Duration::from_secs(2));
    cluster.run_for(Duration::from_secs(30));
    let alerts = std::iter::from_fn(|| alerts.try_recv().expect("no alert is missed"));
    let is_slow_disk =
        |alert: &Alert| matches!(alert, Alert::ClusterProblem { problem } if problem.contains("an fsync takes 2"));
    assert_eq!(alerts.filter(is_slow_disk).count(), 1);
    host.sync_delay.set(Duration::from_nanos(1));
    cluster.settle();
}
