//! Nodes that run and reach the others, but get no new records.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use headwater::channel::Select;
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::fs::simulated::Allocation;
use headwater::{Alert, Broker, ClusterConfig, ClusterHealth, Job, Queue, Start, StopHandle, Topic};

use crate::links::{LinkFault, Links};
use crate::placement::{is_placed, status};
use crate::{addresses, read_numbers, send_numbers, until};

const RESERVE: u64 = 256 << 20;
/// A disk size that leaves room for the Raft log and the internal topics, but not for records.
const FULL: u64 = RESERVE / 10 * 7;

fn config(at: usize, address: &str, seeds: &[String]) -> ClusterConfig {
    let cluster = ClusterConfig::new(["a", "b", "c"][at], address).seeds(seeds).bootstrap_expect(seeds.len() as u32);
    cluster.shards(2).log_segment_bytes(64 << 10).insecure()
}

fn disk(capacity: u64) -> Simulated {
    let disk = Simulated::memory().with_allocation(Allocation::Sparse);
    disk.set_capacity(capacity);
    disk
}

fn open(disk: &Simulated, cluster: ClusterConfig) -> Broker {
    let builder = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(RESERVE);
    builder.cluster(cluster).open().expect("a node")
}

/// Creates a topic outside the metadata shard, with the number 0, and waits until all `nodes` have it.
fn create_topic(nodes: &[Broker]) -> Topic {
    let create = |number| nodes[0].topic(&format!("t{number}")).segment_bytes(64 << 10).create().expect("created");
    let topic = (0..1000).map(create).find(|topic| topic.id().0 % 2 == 1).expect("an odd ID");
    send_numbers(&topic, 0..1);
    nodes.iter().for_each(|node| assert_eq!(read_numbers(node, topic.name().as_str(), 1), [0]));
    until("all nodes to be in sync", || nodes.iter().all(|node| is_placed(&status(node))));
    topic
}

fn until_queue_opens(node: &Broker, topic: &Topic) -> Queue {
    let (builder, mut queue) = (node.queue("workers").topic(topic.name().as_str()).dead_letter("dead"), None);
    until("the queue", || queue.insert(builder.clone().build()).is_ok());
    queue.expect("tried").expect("the queue opens")
}

#[test]
fn node_that_nobody_can_reach_gives_up_its_queue_and_partitions() {
    let (seeds, bound, links) = (addresses(3), addresses(1).remove(0), Arc::new(Links::default()));
    // Only the connections to the last node pass the relay.
    links.relay(TcpListener::bind(&seeds[2]).expect("a free port"), 3, bound.clone());
    let listens = [&seeds[0], &seeds[1], &bound];
    let nodes = [0, 1, 2].map(|at| open(&disk(2 * RESERVE), config(at, &seeds[at], &seeds).listen(listens[at])));
    let topic = create_topic(&nodes);
    let join = |node: &Broker| node.consumer("billing", Start::Earliest).topics([topic.name().as_str()]).build();
    let (_queue, mut consumer) = (until_queue_opens(&nodes[2], &topic), join(&nodes[2]).expect("joined"));
    until("the first record", || consumer.poll(Duration::ZERO).expect("polled").is_some());

    (0..3).for_each(|from| links.inject(from, 3, LinkFault::Cut));
    until("the consumer to report the stall", || consumer.poll(Duration::ZERO).is_err());
    until_queue_opens(&nodes[0], &topic);
    let warnings = || nodes[2].snapshot().expect("a snapshot").cluster.expect("a node").warnings;
    until("the node to name the fault", || warnings().iter().any(|it| it.starts_with("no other node reaches node c")));
    // The consumer tries to join again, and must not get the partition back.
    let mut other = None;
    until("another consumer to take over", || {
        drop(consumer.poll(Duration::ZERO));
        other = other.take().or_else(|| join(&nodes[0]).ok());
        other.as_mut().is_some_and(|other| matches!(other.poll(Duration::ZERO), Ok(Some(_))))
    });
    links.heal();
}

/// A queue without its reservation commits no offsets, so it must not go on as if nothing had happened.
#[test]
fn idle_queue_that_lost_its_reservation_in_an_outage_is_opened_again() {
    let (seeds, disks) = (addresses(2), [(); 2].map(|()| disk(2 * RESERVE)));
    let start = |at: usize| open(&disks[at], config(at, &seeds[at], &seeds).request_timeout(Duration::from_secs(10)));
    let mut nodes = vec![start(0), start(1)];
    let topic = create_topic(&nodes);
    let old = until_queue_opens(&nodes[0], &topic);
    nodes.pop();
    // Without a quorum, the queue cannot be opened again. Until it is lost, this returns another handle to it.
    let builder = nodes[0].queue("workers").topic(topic.name().as_str()).dead_letter("dead");
    until("the reservation to end", || builder.clone().build().is_err());
    nodes.push(start(1));
    let queue = until_queue_opens(&nodes[0], &topic);
    queue.take(Duration::from_secs(30)).expect("a take").expect("the job").ack().expect("acked");
    drop(old);
}

#[test]
fn waiting_receivers_of_a_channel_outlive_an_outage() -> anyhow::Result<()> {
    let (seeds, disks) = (addresses(2), [(); 2].map(|()| disk(2 * RESERVE)));
    let start = |at: usize| open(&disks[at], config(at, &seeds[at], &seeds).request_timeout(Duration::from_secs(10)));
    let mut nodes = vec![start(0), start(1)];
    create_topic(&nodes);
    let mut senders = Vec::new();
    let mut receivers = Vec::new();
    let mut waits = Vec::new();
    for name in ["blocking", "async"] {
        nodes[0].topic(name).segment_bytes(64 << 10).create()?;
        let (sender, receiver) = nodes[0].channel(name, Utf8).open()?;
        senders.push(sender);
        receivers.push(receiver.clone());
        waits.push(std::thread::spawn(move || match name {
            "blocking" => receiver.recv(),
            _ => Select::new().on(receiver.recv_async(), |it| it).wait(),
        }));
    }
    nodes.pop();
    receivers.iter().for_each(|receiver| until("the loss of the queue", || receiver.try_recv().is_err()));
    nodes.push(start(1));
    for (sender, wait) in senders.iter().zip(waits) {
        until("a send", || sender.send("after".into()).is_ok());
        until("the value", || wait.is_finished());
        assert_eq!(wait.join().expect("no panic")?.ack()?, "after");
    }
    Ok(())
}

#[test]
fn full_node_takes_back_a_queue_that_no_other_node_wants() {
    let (seeds, disks) = (addresses(3), [(); 3].map(|()| disk(2 * RESERVE)));
    let nodes = [0, 1, 2].map(|at| open(&disks[at], config(at, &seeds[at], &seeds)));
    let topic = create_topic(&nodes);
    // The worker has no jobs. It only shows when the node gives the queue up.
    let idle = nodes[2].topic("idle").segment_bytes(64 << 10).create().expect("created");
    let (stop, mut alerts) = (StopHandle::new(), nodes[2].alerts().expect("alerts"));
    let worker = until_queue_opens(&nodes[2], &idle).worker(Utf8).until(&stop);
    let worker = std::thread::spawn(move || worker.run(|_: Job<String>| anyhow::Ok(())));
    disks[2].set_capacity(FULL);
    send_numbers(&topic, 1..2);
    until("the queue to be offered", || {
        assert!(!worker.is_finished(), "the worker has ended");
        matches!(alerts.try_recv(), Ok(Some(Alert::QueueProblem { problem, .. })) if problem.contains("lost the queue"))
    });
    stop.stop();
    worker.join().expect("no panic").expect("a graceful stop");

    // Retention follows the group's offset, which the queue commits when it closes.
    until("the backlog to be consumed", || {
        if let Ok(Some(job)) = until_queue_opens(&nodes[2], &topic).take(Duration::from_millis(100)) {
            drop(job.ack());
        }
        nodes[0].group("workers").offsets().is_ok_and(|offsets| offsets.iter().any(|it| it.offset > 0))
    });
    assert!(status(&nodes[2]).is_short_of_space);
    let reasons = || nodes[2].readiness_problems().expect("open");
    until("the node to say why it is not ready", || reasons().iter().any(|it| it.to_string().contains("disk is full")));
}

#[test]
fn new_node_that_cannot_store_its_replicas_degrades_the_health() {
    let seeds = addresses(2);
    let first = open(&disk(2 * RESERVE), config(0, &seeds[0], &[]).bootstrap_expect(1));
    create_topic(std::slice::from_ref(&first));
    let _second = open(&disk(FULL), config(1, &seeds[1], &seeds[..1]));
    until("the missing replica to be reported", || {
        let cluster = first.snapshot().expect("a snapshot").cluster.expect("a node");
        cluster.health() == ClusterHealth::Degraded
            && cluster.problems().iter().any(|problem| problem.starts_with("no node has room for a new replica"))
    });
}
