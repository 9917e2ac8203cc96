//! Cluster operations: nodes shut down, leave, are replaced, run out of space, or are lost permanently.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::inspect::Directory;
use headwater::{Broker, ClusterConfig, ClusterStatus, Error, NotReadyReason, Record, Start};

use crate::placement::{Machines, TIMEOUT, status, until_spread};
use crate::{addresses, open, read_numbers, send_numbers, until};

const NAMES: [&str; 3] = ["a", "b", "c"];

fn open_at(name: &str, address: &str, seeds: &[String], dir: &Path) -> Broker {
    let cluster = ClusterConfig::new(name, address).seeds(seeds).bootstrap_expect(seeds.len() as u32).insecure();
    Broker::builder().data_dir(dir).min_free_bytes(0).cluster(cluster).open().expect("a node")
}

/// Returns whether every shard has three voters, and leadership is distributed round-robin over them.
fn is_spread(status: &ClusterStatus) -> bool {
    let is_due = |(at, shard): (usize, &headwater::ShardStatus)| {
        shard.voters.len() == 3 && shard.leader == Some(shard.voters[at % shard.voters.len()])
    };
    !status.shards.is_empty() && status.shards.iter().enumerate().all(is_due)
}

#[test]
fn closing_node_transfers_leadership_and_regains_it() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let open = |at: usize| open_at(NAMES[at], &seeds[at], &seeds, dirs[at].path());
    let mut nodes: Vec<_> = (0..3).map(open).collect();
    nodes[0].topic("orders").partitions(6).create().expect("created");
    until("the topic", || nodes[1].topic("orders").open().is_ok());
    let orders = nodes[1].topic("orders").open().expect("exists");
    until("the leaders to be spread", || is_spread(&status(&nodes[1])));
    let terms = |status: &ClusterStatus| status.shards.iter().map(|shard| shard.term).collect::<Vec<_>>();
    let before = terms(&status(&nodes[1]));

    // A producer sends to all shards throughout the shutdown.
    let is_over = AtomicBool::new(false);
    let longest = std::thread::scope(|scope| {
        let sending = scope.spawn(|| {
            let (mut producer, mut longest) = (orders.producer().expect("a producer"), Duration::ZERO);
            for number in 0_u32.. {
                let since = Instant::now();
                producer.produce(Record::new("order").key(&number.to_be_bytes())).expect("sent");
                longest = longest.max(since.elapsed());
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
            }
            longest
        });
        let closing = scope.spawn(|| {
            nodes.remove(0).close(Duration::from_secs(10)).expect("closed");
            let is_led = |shard: &headwater::ShardStatus| shard.leader.is_some_and(|leader| leader != 1);
            until("the other nodes to lead", || status(&nodes[0]).shards.iter().all(is_led));
        });
        let closed = closing.join();
        is_over.store(true, Ordering::Relaxed);
        closed.and(sending.join()).expect("neither thread panicked")
    });
    println!("while a leader closed, the longest send took {longest:?}");
    let after = terms(&status(&nodes[0]));
    assert!(before.iter().zip(&after).all(|(before, after)| after - before <= 1), "{before:?} became {after:?}");

    nodes.insert(0, open(0));
    until("the leaders to be spread again", || is_spread(&status(&nodes[0])));
}

#[test]
fn nodes_can_leave_except_the_last_one() {
    let seeds = addresses(3);
    let mut nodes: Vec<_> = NAMES.iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    let orders = nodes[0].topic("orders").create().expect("created");
    send_numbers(&orders, 0..10);
    for left in [2, 1] {
        let node = nodes.pop().expect("at least one");
        node.cluster().expect("a cluster").leave(Duration::from_secs(60)).expect("left the cluster");
        until("the member count to drop", || status(&nodes[0]).members.len() == left);
        let refused =
            node.topic("orders").open().expect("a copy").producer().expect("a producer").produce(Record::new("x"));
        assert!(matches!(refused.expect_err("the node has left"), Error::NotAMember));
    }
    send_numbers(&orders, 10..20);
    assert_eq!(read_numbers(&nodes[0], "orders", 20), (0..20).collect::<Vec<_>>());
    let refused = nodes[0]
        .cluster()
        .expect("a cluster")
        .leave(Duration::from_secs(60))
        .expect_err("the last member cannot leave");
    assert!(matches!(refused, Error::InvalidConfig { .. }), "{refused}");
}

#[test]
fn oversized_batch_is_rejected_without_blocking_others() {
    let seeds = addresses(3);
    let nodes: Vec<_> = NAMES.iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    let orders =
        nodes[0].topic("orders").segment_bytes(64 << 20).max_message_bytes(12 << 20).create().expect("created");
    let mut producer = orders.producer().expect("a producer");
    let long = vec![7; 9 << 20];
    let refused = producer.produce(Record::new(&long)).expect_err("the record is too large to replicate");
    assert!(matches!(refused, Error::InvalidRecord { .. }), "{refused}");
    drop(producer);
    send_numbers(&orders, 0..10);
    assert_eq!(read_numbers(&nodes[2], "orders", 10), (0..10).collect::<Vec<_>>());
}

/// The log has more than 10,000 entries, so the new node starts from a Raft snapshot.
#[test]
fn joining_node_gets_only_undeleted_records() {
    let seeds = addresses(2);
    let open = |name: &str, at: usize| {
        let cluster = ClusterConfig::new(name, &seeds[at]).seeds(&seeds[..1]).shards(1).insecure();
        Broker::builder().in_memory().cluster(cluster).open().expect("a node")
    };
    let first = open("a", 0);
    let [gone, orders] = ["gone", "orders"].map(|name| first.topic(name).create().expect("created"));
    send_numbers(&gone, 0..100);
    send_numbers(&orders, 0..10_500);
    gone.delete_records_before(0, 100).expect("deleted");
    orders.delete_records_before(0, 5_000).expect("deleted");
    send_numbers(&orders, 10_500..21_000);
    let second = open("b", 1);
    assert_eq!(read_numbers(&second, "orders", 16_000), (5_000..21_000).collect::<Vec<_>>());
    until("the new node to become a voter", || status(&first).shards.iter().all(|shard| shard.voters.len() == 2));
    send_numbers(&gone, 100..101);
    assert_eq!(read_numbers(&second, "gone", 1), [100]);
}

#[test]
fn node_at_new_address_replaces_lost_node_by_name() {
    let seeds = addresses(4);
    let mut nodes: Vec<_> = NAMES.iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds[..3])).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..10);
    drop(nodes.pop());
    nodes.push(open("c", &seeds[3], &seeds[..3]));
    assert_eq!(read_numbers(&nodes[2], "orders", 10), (0..10).collect::<Vec<_>>());
    until("the new node to replace the old voter", || {
        let status = status(&nodes[0]);
        status.members.len() == 3 && status.shards.iter().all(|shard| shard.voters == [1, 2, 4])
    });
}

#[test]
fn duplicate_node_name_is_rejected_until_original_stops() {
    let seeds = addresses(3);
    let mut nodes: Vec<_> = NAMES.iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..10);
    until("three members", || status(&nodes[0]).members.len() == 3);

    let twin = ClusterConfig::new("c", "127.0.0.1:0").seeds(&seeds).bootstrap_expect(3).insecure();
    let twin = Broker::builder().in_memory().cluster(twin).open().expect("a node");
    until("the node to report the name conflict", || {
        status(&twin).failure.is_some_and(|why| why.contains("\"c\"") && why.contains(&seeds[2]))
    });
    drop(nodes.pop());
    assert_eq!(read_numbers(&twin, "orders", 10), (0..10).collect::<Vec<_>>());
    assert_eq!(status(&twin).failure, None);
}

#[test]
fn forced_new_cluster_stays_separate_from_old_cluster() {
    let seeds = addresses(4);
    let dirs: Vec<_> = (0..4).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let nodes: Vec<_> = (0..3).map(|at| open_at(NAMES[at], &seeds[at], &seeds[..3], dirs[at].path())).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..100);
    assert_eq!(read_numbers(&nodes[2], "orders", 100).len(), 100);
    let lost = status(&nodes[2]).cluster.expect("a cluster ID");
    drop(nodes);

    let recover = |lost: &str| {
        let cluster = ClusterConfig::new("c", &seeds[2]).insecure().force_new_cluster(lost);
        Broker::builder().data_dir(dirs[2].path()).min_free_bytes(0).cluster(cluster).open()
    };
    assert!(matches!(recover("00"), Err(Error::InvalidConfig { .. })), "the node never belonged to that cluster");
    let left = recover(&lost).expect("recovered");
    send_numbers(&left.topic("orders").open().expect("exists"), 100..110);
    assert_eq!(read_numbers(&left, "orders", 110), (0..110).collect::<Vec<_>>());
    until("the node to be the only member", || status(&left).members.iter().map(|member| &*member.name).eq(["c"]));
    left.close(Duration::from_secs(10)).expect("closed");
    assert!(
        matches!(recover(&lost), Err(Error::InvalidConfig { .. })),
        "repeating the recovery would create another cluster"
    );

    // A node of the old cluster restarts, and a new node joins.
    let left = open_at("c", &seeds[2], &seeds[2..3], dirs[2].path());
    let old = open_at("a", &seeds[0], &seeds[..3], dirs[0].path());
    let new = open_at("d", &seeds[3], &seeds[2..3], dirs[3].path());
    assert_eq!(read_numbers(&new, "orders", 110).len(), 110);
    until("two members", || status(&left).shards.iter().all(|shard| shard.voters.len() == 2));
    assert_ne!(status(&old).cluster, status(&left).cluster);
    assert!(
        status(&left).members.iter().map(|member| &*member.name).eq(["c", "d"]),
        "a node of the old cluster has joined"
    );
}

#[test]
fn node_with_full_disk_waits_without_blocking_others() {
    let seeds = addresses(3);
    let disks: Vec<_> = (0..3).map(|_| Simulated::memory()).collect();
    let open = |at: usize| {
        let cluster = ClusterConfig::new(NAMES[at], &seeds[at]).seeds(&seeds).bootstrap_expect(3).insecure();
        let broker = Broker::builder().fs(disks[at].clone()).data_dir("/data").min_free_bytes(0);
        broker.cluster(cluster).open().expect("a node")
    };
    let nodes: Vec<_> = (0..3).map(open).collect();
    let orders = nodes[0].topic("orders").segment_bytes(64 << 10).create().expect("created");
    let mut leader = None;
    until("the leaders to be spread", || {
        let seen = status(&nodes[0]);
        leader = seen.leader_of(&orders, 0).filter(|_| is_spread(&seen));
        leader.is_some()
    });
    // Fill the disk of the node that leads the topic's partition.
    let leader = leader.expect("the wait has ended") as usize - 1;
    disks[leader].set_capacity(0);
    let node = &nodes[(leader + 1) % 3];
    until("the topic", || node.topic("orders").open().is_ok());
    let orders = node.topic("orders").open().expect("exists");
    send_numbers(&orders, 0..200);
    assert!(status(&nodes[leader]).is_short_of_space, "the node has not noticed its full disk after 200 records");
    assert!(!status(node).is_short_of_space);
    let is_in_sync =
        |status: ClusterStatus| status.shards.iter().any(|shard| shard.in_sync.contains(&(leader as u64 + 1)));
    until("the node to be out of sync in every shard", || !is_in_sync(status(node)));
    assert_eq!(read_numbers(node, "orders", 200).len(), 200);
    disks[leader].set_capacity(u64::MAX);
    assert_eq!(read_numbers(&nodes[leader], "orders", 200), (0..200).collect::<Vec<_>>());
    until("the node to have space again", || !status(&nodes[leader]).is_short_of_space);
}

/// The first node persists its identity three times, the last time after the cluster has bootstrapped. If that write
/// fails, the node must not stay leader while it serves no requests.
#[test]
fn disk_failure_during_bootstrap_does_not_block_cluster() {
    for is_full in [true, false] {
        let seeds = addresses(3);
        let disks: Vec<_> = (0..3).map(|_| Simulated::memory()).collect();
        let noted = AtomicU32::new(0);
        disks[0].on_operation(move |disk, operation| {
            let is_noting = operation.kind == OpKind::Create && operation.path.ends_with("identity.new");
            if is_noting && noted.fetch_add(1, Ordering::Relaxed) == 2 {
                match is_full {
                    true => disk.set_capacity(0),
                    false => disk.fail(Fault::once(FaultKind::Eio).only(OpKind::Create)),
                }
            }
        });
        let open = |at: usize| {
            let cluster = ClusterConfig::new(NAMES[at], &seeds[at]).seeds(&seeds).bootstrap_expect(3).insecure();
            let broker = Broker::builder().fs(disks[at].clone()).data_dir("/data").min_free_bytes(0);
            broker.cluster(cluster).open().expect("a node")
        };
        let nodes: Vec<_> = (0..3).map(open).collect();
        send_numbers(&nodes[1].topic("orders").partitions(6).create().expect("created"), 0..20);
    }
}

#[test]
fn node_is_ready_only_while_it_has_quorum() {
    let seeds = addresses(3);
    let mut nodes = vec![open("a", &seeds[0], &seeds)];
    assert_eq!(
        nodes[0].readiness_problems().expect("queried"),
        [NotReadyReason::NoMajority],
        "there is no cluster yet"
    );
    nodes.extend((1..3).map(|at| open(NAMES[at], &seeds[at], &seeds)));
    until("all nodes to be ready", || nodes.iter().all(|node| node.readiness_problems().expect("queried").is_empty()));
    let port = nodes[0].serve_metrics("127.0.0.1:0").expect("a port");
    nodes.truncate(1);
    until("the node to report the lost quorum", || {
        nodes[0].readiness_problems().expect("queried") == [NotReadyReason::NoMajority]
    });
    let mut monitor = TcpStream::connect(port.addr()).expect("connected");
    monitor.write_all(b"GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("write the request");
    let mut answer = String::new();
    monitor.read_to_string(&mut answer).expect("text");
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("quorum"), "{answer}");
}

/// Records written by a standalone broker would be missing on the other nodes, which would reuse their offsets.
#[test]
fn cluster_directory_rejects_standalone_broker_but_allows_inspection() {
    let (seeds, dir) = (addresses(1), tempfile::tempdir().expect("a directory"));
    let node = open_at("a", &seeds[0], &seeds, dir.path());
    send_numbers(&node.topic("orders").create().expect("created"), 0..10);
    node.close(Duration::from_secs(10)).expect("closed");

    let refused = Broker::open(dir.path()).expect_err("the directory belongs to a cluster");
    assert!(matches!(&refused, Error::MemberDirectory { path } if path == dir.path()), "{refused}");
    let directory = Directory::open(dir.path()).expect("open for inspection");
    let orders = directory.partitions().into_iter().find(|partition| partition.topic.as_str() == "orders");
    let report =
        directory.read(&orders.expect("the partition is listed"), |_| ControlFlow::Continue(())).expect("read");
    assert_eq!((report.records, report.damaged), (10, 0));
    let node = open_at("a", &seeds[0], &seeds, dir.path());
    assert_eq!(read_numbers(&node, "orders", 10), (0..10).collect::<Vec<_>>());
}

/// A deleted file uses disk space for as long as it is mapped.
#[test]
#[cfg(target_os = "linux")]
fn every_shard_unmaps_files_of_deleted_topic() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = ClusterConfig::new("a", "127.0.0.1:0").insecure();
    let node = Broker::builder().data_dir(dir.path()).min_free_bytes(0).cluster(cluster).open().expect("a node");
    let orders = node.topic("orders").partitions(2).create().expect("created");
    for partition in 0..2 {
        orders.producer().expect("a producer").produce(Record::new("paid").partition(partition)).expect("sent");
    }
    let id = orders.id().to_string();
    let is_mapped = || std::fs::read_to_string("/proc/self/maps").expect("read the memory mappings").contains(&id);
    assert!(is_mapped());
    drop(orders);
    node.delete_topic("orders").expect("deleted");
    until("the files to be unmapped", || !is_mapped());
}

/// Neither may panic with "cannot start a runtime from within a runtime".
#[test]
fn node_and_client_open_and_drop_in_async_task() {
    use tokio::runtime::Builder;
    for mut runtime in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        runtime.enable_all().build().expect("a runtime").block_on(async {
            let node = open("a", "127.0.0.1:0", &[]);
            send_numbers(&node.topic("orders").create().expect("created"), 0..3);
            until("the node to become a member", || !status(&node).members.is_empty());
            let address = status(&node).members.remove(0).address;
            let (_listeners, client) = crate::connect_to(std::slice::from_ref(&node));
            assert_eq!(read_numbers(&client, "orders", 3), [0, 1, 2]);
            let twin = Broker::builder().in_memory().cluster(ClusterConfig::new("b", address).insecure()).open();
            assert!(matches!(twin, Err(Error::Listen { .. })), "{twin:?}");
        });
    }
}

/// A node that applies the deletion before a send must not treat the closed log as its own failure. The deletion and a
/// sender must also not wait for each other.
#[test]
fn topics_can_be_deleted_during_sends() {
    let seeds = addresses(3);
    let nodes: Vec<_> = NAMES.iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    for _ in 0..20 {
        let orders = &nodes[0].topic("orders").partitions(3).segment_bytes(64 << 10).create().expect("created");
        std::thread::scope(|scope| {
            for partition in 0..3 {
                let mut producer = orders.producer().expect("a producer");
                let mut send = move || {
                    producer.produce(Record::new(&[7; 9000]).partition(partition)).err().map(|refused| refused.kind())
                };
                assert_eq!(send(), None);
                scope.spawn(move || {
                    let refusal = std::iter::repeat_with(send).flatten().next();
                    assert!(matches!(refusal, Some("topic_deleted" | "unknown_topic")), "{refusal:?}");
                });
            }
            nodes[0].delete_topic("orders").expect("deleted");
        });
        nodes.iter().for_each(|node| assert_eq!(status(node).failure, None));
    }
}

fn start_with_orders(machines: &Machines) -> Vec<Broker> {
    let open = |at| machines.builder(at).cluster(machines.cluster(at)).open().expect("a node");
    let nodes: Vec<_> = (0..3).map(open).collect();
    until_spread(&nodes);
    nodes[2].topic("orders").segment_bytes(64 << 10).create().expect("created");
    until("the topic", || nodes[0].topic("orders").open().is_ok());
    nodes
}

/// Returns a handle once `node` has the queue open itself. Until then, a handle forwards to the owner.
fn until_queue_opens(node: &Broker) -> headwater::Queue {
    let mut queue = None;
    until("the queue to be free", || {
        queue = Some(node.queue("workers").topic("orders").build().expect("opened"));
        !node.snapshot().expect("a snapshot").queues.is_empty()
    });
    queue.expect("opened")
}

#[test]
fn node_that_has_left_gives_up_its_queue_and_partitions() {
    let nodes = start_with_orders(&Machines::new());
    let member = |node: &Broker| node.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("joined");
    let (mut old, _queue) = (member(&nodes[2]), nodes[2].queue("workers").topic("orders").build().expect("opened"));
    until("the assignment", || old.poll(Duration::from_millis(20)).is_ok() && old.positions().len() == 1);
    nodes[0].cluster().expect("a cluster").remove("n2").expect("committed");

    let mut new = member(&nodes[0]);
    until("the old member's end", || matches!(old.poll(Duration::from_millis(20)), Err(Error::NotAMember)));
    send_numbers(&nodes[0].topic("orders").open().expect("exists"), 0..1);
    assert_eq!(new.poll(Duration::from_secs(60)).expect("polled").expect("the record").len(), 1);
    until_queue_opens(&nodes[0]);
}

#[test]
fn node_with_full_disk_gives_up_its_queue() {
    let machines = Machines::new();
    let nodes = start_with_orders(&machines);
    let queue = nodes[2].queue("workers").topic("orders").build().expect("opened");
    machines.disks[2].set_capacity(0);
    send_numbers(&nodes[0].topic("orders").open().expect("exists"), 0..1);
    let _owner = until_queue_opens(&nodes[0]);
    queue.take(TIMEOUT).expect("it forwards to the new owner").expect("a job").ack().expect("acked");
    // The node may have missed the topic that has the job.
    let cancelled = queue.job("unknown", headwater::JobAction::Cancel);
    assert!(cancelled.is_err(), "{cancelled:?}");
}

#[test]
fn application_is_refused_at_a_cluster_port() {
    let node = open("a", "127.0.0.1:0", &[]);
    until("the node to become a member", || !status(&node).members.is_empty());
    let refusal = Broker::connect([status(&node).members.remove(0).address]).insecure().open().expect_err("refused");
    assert!(matches!(&refusal, Error::InvalidConfig { limit, .. } if limit.contains("Kafka listener")), "{refusal}");
}
