//! What a cluster does by itself must not make a fault worse: readiness, rebuilds, wrong clocks, cut links and flapping.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use headwater::fs::simulated::Allocation;
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{Broker, ClusterConfig, JobOptions, Record, Retention, Timestamp};

use crate::links::{LinkFault, Links};
use crate::placement::{self, Machines, PARTITIONS, TIMEOUT, is_placed, status, until_spread};
use crate::{addresses, read_numbers, send_numbers, until};

fn is_ready(node: &Broker) -> bool {
    node.readiness_problems().expect("open").is_empty()
}

fn warnings(node: &Broker) -> String {
    node.snapshot().expect("a snapshot").cluster.map(|it| it.warnings.join("\n")).unwrap_or_default()
}

fn config(at: usize, seeds: &[String]) -> ClusterConfig {
    ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds[..3]).bootstrap_expect(3).insecure()
}

#[test]
fn node_with_an_empty_disk_is_ready_only_once_the_next_node_can_be_stopped() {
    let seeds = addresses(3);
    let open = |at: usize| Broker::builder().in_memory().cluster(config(at, &seeds)).open().expect("a node");
    let mut nodes = Vec::from_iter((0..3).map(open));
    placement::send(&placement::orders(&nodes[0]), 0..20);
    // A rollout in which every node loses its disk.
    for at in [2, 1, 0] {
        until("all nodes to be ready", || nodes.iter().all(is_ready));
        drop(nodes.remove(at));
        nodes.insert(at, open(at));
        until("the new node to be ready", || is_ready(&nodes[at]));
        let view = status(&nodes[at]);
        let id = view.node.expect("a member");
        assert!(view.members.len() == 3 && view.shards.iter().all(|it| it.voters.contains(&id)), "{view:?}");
    }
    placement::Reader::new(&nodes[0]).read_to(20);
}

#[test]
fn new_topic_is_known_to_every_node_when_its_creation_returns() {
    let nodes = Machines::new().open_all(5);
    until("all nodes to be ready", || nodes.iter().all(is_ready));
    let has_all = |node: &Broker| status(node).shards[0].in_sync.len() == 5;
    until("all nodes to be in sync", || nodes.iter().all(has_all));
    for number in 0..30 {
        let name = format!("topic-{number}");
        nodes[number % 5].topic(&name).create().expect("created");
        nodes.iter().rev().for_each(|node| _ = node.topic(&name).open().expect("the node knows the topic"));
    }
}

#[test]
fn one_clock_that_is_ahead_deletes_nothing_and_is_reported() {
    const DAY: Duration = Duration::from_secs(86_400);
    let (seeds, start) = (addresses(3), Timestamp(1_700_000_000_000));
    let clocks = [(); 3].map(|()| Clock::manual(start));
    let open = |at: usize| Broker::builder().in_memory().clock(clocks[at].clone()).cluster(config(at, &seeds)).open();
    let nodes = [0, 1, 2].map(|at| open(at).expect("a node"));
    until_spread(&nodes);
    let orders = nodes[0].topic("orders").retention(Retention::default().max_age(7 * DAY)).create().expect("created");
    send_numbers(&orders, 0..10);
    let later = Timestamp(start.0 + (30 * DAY).as_millis() as i64);
    // Each node has the wrong clock once, so one of them is the leader and one the coordinator.
    for (at, clock) in clocks.iter().enumerate() {
        clock.jump(later);
        until("the warning", || {
            nodes.iter().for_each(|node| drop(node.housekeep()));
            warnings(&nodes[at]).contains(&format!("the clock of node n{at} is about 30 d ahead"))
        });
        assert_eq!(read_numbers(&nodes[at], "orders", 10), Vec::from_iter(0..10));
        clock.jump(start);
        until("the warning to end", || nodes.iter().all(|node| warnings(node).is_empty()));
    }
    assert_eq!(orders.offsets(0).expect("offsets"), 0..10);
    clocks.iter().for_each(|clock| clock.jump(later));
    until("retention", || {
        nodes.iter().for_each(|node| drop(node.housekeep()));
        orders.offsets(0).expect("offsets").start == 10
    });
}

#[test]
fn producers_and_queues_on_a_node_with_a_wrong_clock_use_the_time_of_the_others() {
    const DAY: i64 = 86_400_000;
    let (seeds, start) = (addresses(3), Timestamp(1_700_000_000_000));
    let clocks = [(); 3].map(|()| Clock::manual(start));
    let open = |at: usize| Broker::builder().in_memory().clock(clocks[at].clone()).cluster(config(at, &seeds)).open();
    let nodes = [0, 1, 2].map(|at| open(at).expect("a node"));
    until_spread(&nodes);
    let jobs = nodes[0].topic("jobs").create().expect("created");
    let queue = nodes[0].queue("workers").topic("jobs").build().expect("the queue opens");
    let mut producer = jobs.producer().expect("a producer");
    // Retention would delete a record with the node's own time.
    clocks[0].jump(Timestamp(start.0 - 30 * DAY));
    producer.produce(Record::new("now")).expect("sent");
    let job = queue.take(TIMEOUT).expect("a take").expect("a job");
    assert_eq!(job.record().timestamp(), start);
    job.ack().expect("acked");

    clocks[0].jump(Timestamp(start.0 + 30 * DAY));
    until("the warning", || warnings(&nodes[0]).contains("ahead"));
    let tomorrow = JobOptions::new().at(Timestamp(start.0 + DAY));
    producer.send_batch(&[Record::new("tomorrow").job(&tomorrow), Record::new("now")]).expect("sent");
    assert_eq!(queue.take(TIMEOUT).expect("a take").expect("a job").record().value(), b"now");
}

#[test]
fn node_with_the_name_of_another_says_so_in_its_readiness() {
    let seeds = addresses(4);
    let open = |cluster| Broker::builder().in_memory().cluster(cluster).open().expect("a node");
    let nodes = [0, 1, 2].map(|at| open(config(at, &seeds)));
    until_spread(&nodes);
    let twin = open(ClusterConfig::new("n1", &seeds[3]).seeds(&seeds[..3]).insecure());
    until("the reason", || {
        let (problems, failure) = (twin.readiness_problems().expect("open"), status(&twin).failure);
        failure.is_some_and(|failure| problems.iter().any(|problem| problem.to_string() == failure))
    });
}

#[test]
fn rebuild_copies_only_what_fits_and_reports_the_rest() {
    const RESERVE: u64 = 4 << 20;
    let (seeds, disks) = (addresses(4), [(); 4].map(|()| Simulated::memory().with_allocation(Allocation::Sparse)));
    disks.iter().for_each(|disk| disk.set_capacity(1 << 30));
    let open = |at: usize| {
        let cluster = config(at, &seeds).shards(5).replication_factor(3).log_segment_bytes(64 << 10);
        let builder = Broker::builder().fs(disks[at].clone()).data_dir("/data").min_free_bytes(RESERVE);
        builder.cluster(cluster.rebuild_after(Duration::from_secs(3))).open().expect("a node")
    };
    let mut nodes = Vec::from_iter((0..4).map(open));
    until_spread(&nodes);
    let (orders, value) = (placement::orders(&nodes[0]), vec![7; 30_000]);
    let send = |count: u32| {
        let mut producer = orders.producer().expect("a producer");
        (0..count).for_each(|at| _ = producer.produce(Record::new(&value).partition(at % PARTITIONS)).expect("sent"));
    };
    // Each shard gets 6 MB, and each disk keeps room for less.
    send(1000);
    let free = |disk: &Simulated| disk.free_space("/data".as_ref()).expect("known");
    disks.iter().for_each(|disk| disk.set_capacity((1 << 30) - free(disk) + RESERVE + (4 << 20)));
    drop(nodes.pop());
    until("the report", || nodes.iter().any(|node| warnings(node).contains("space")));
    send(PARTITIONS);
    assert!(nodes.iter().all(|node| !status(node).is_short_of_space));
    disks.iter().for_each(|disk| disk.set_capacity(1 << 30));
    until("the rebuild", || nodes.iter().all(|node| is_placed(&status(node)) && !warnings(node).contains("space")));
}

/// Three nodes whose connections all pass relays.
fn open_behind_relays(links: &Arc<Links>) -> [Broker; 3] {
    let (seeds, bound) = (addresses(3), addresses(3));
    let nodes = [0, 1, 2].map(|at| {
        links.relay(TcpListener::bind(&seeds[at]).expect("a free port"), at as u64 + 1, bound[at].clone());
        Broker::builder().in_memory().cluster(config(at, &seeds).listen(&bound[at])).open().expect("a node")
    });
    until_spread(&nodes);
    links.heal();
    nodes
}

#[test]
fn node_that_is_cut_off_delivers_no_job_until_it_is_back() {
    let links = Arc::new(Links::default());
    let nodes = open_behind_relays(&links);
    let jobs = nodes[2].topic("jobs").create().expect("created");
    let mut producer = jobs.producer().expect("a producer");
    producer.send_batch(&vec![Record::new("job"); 5000]).expect("sent");
    let build = || nodes[2].queue("workers").topic("jobs").visibility_timeout(10 * TIMEOUT).build();
    let queue = build().expect("the queue opens");
    let mut held = vec![queue.take(TIMEOUT).expect("a take").expect("a job")];
    for other in 0..3 {
        links.inject(3, other, LinkFault::Cut);
        links.inject(other, 3, LinkFault::Cut);
    }
    // It must stop by itself, and not only when its writes time out.
    until("the deliveries to stop", || {
        std::thread::sleep(Duration::from_millis(20));
        let job = queue.take(Duration::ZERO).inspect_err(|error| assert_eq!(error.kind(), "timeout"));
        job.map(|job| held.push(job.expect("the queue is not empty"))).is_err()
    });
    assert!(held.len() < 500, "it has delivered jobs for ten seconds");
    assert!(queue.metrics().expect("known").ready > 0);
    links.heal();
    drop((held, queue));
    until("a job", || build().and_then(|queue| queue.take(Duration::from_secs(1))).is_ok_and(|job| job.is_some()));
}

#[test]
fn nodes_with_each_others_directories_say_so() {
    let (seeds, disks) = (addresses(3), [(); 3].map(|()| Simulated::memory()));
    let open = |at: usize, disk: usize| {
        let builder = Broker::builder().fs(disks[disk].clone()).data_dir("/data").min_free_bytes(0);
        builder.cluster(config(at, &seeds)).open().expect("a node")
    };
    let mut nodes = vec![open(0, 0), open(1, 1), open(2, 2)];
    until_spread(&nodes);
    nodes.truncate(1);
    nodes.extend([open(1, 2), open(2, 1)]);
    until("the warning", || warnings(&nodes[0]).contains("node n1 was started with the data directory of node n2"));
    until("all nodes to be ready", || nodes.iter().all(is_ready));
}

#[test]
fn node_that_flaps_waits_for_its_leadership() {
    let (seeds, disks) = (addresses(3), [(); 3].map(|()| Simulated::memory()));
    let open = |at: usize| {
        let builder = Broker::builder().fs(disks[at].clone()).data_dir("/data").min_free_bytes(0);
        builder.cluster(config(at, &seeds)).open().expect("a node")
    };
    let mut nodes = Vec::from_iter((0..3).map(open));
    until_spread(&nodes);
    let mut waited = Duration::ZERO;
    for _ in 0..3 {
        drop(nodes.pop());
        let is_missed = |node: &Broker| status(node).shards.iter().all(|it| it.in_sync.len() == 2);
        until("the others to miss it", || nodes.iter().all(is_missed));
        let members = |node: &Broker| node.snapshot().expect("a snapshot").cluster.expect("a node").members;
        until("it to count as down", || nodes.iter().all(|node| members(node).iter().any(|member| !member.is_up)));
        nodes.push(open(2));
        let since = std::time::Instant::now();
        until("it to lead", || status(&nodes[0]).shards.iter().any(|shard| shard.leader == Some(3)));
        waited = since.elapsed();
    }
    assert!(waited >= Duration::from_secs(10), "it led again after {waited:?}");
}
