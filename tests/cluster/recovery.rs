//! Recovery from a lost quorum takes each shard from its best survivor, names what it loses, and survives crashes.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::{Fs, Simulated};
use headwater::{Alert, Broker, ClusterConfig, NodeBuilder, Record, RecoveryPlan, Start, Topic, TopicPartition};

use crate::placement::{Machines, PARTITIONS, Reader, TIMEOUT, orders, status, value};
use crate::{addresses, until};

/// The number of records in each partition of `orders`.
const RECORDS: u64 = 80;

/// Sends each number in `numbers` to every partition, ten per batch.
fn send(topic: &Topic, numbers: Range<u64>) {
    let (mut producer, values) = (topic.producer().expect("a producer"), Vec::from_iter(numbers.map(value)));
    for (values, partition) in values.chunks(10).flat_map(|values| (0..PARTITIONS).map(move |at| (values, at))) {
        let records = Vec::from_iter(values.iter().map(|value| Record::new(value).partition(partition)));
        producer.send_batch(&records).expect("sent");
    }
}

/// A cluster of five that has lost two nodes for good. Node 0 stopped earlier, so it lacks the last records, the topic
/// `late` and a group's offsets, and still has the deleted topic `gone`. Each shard has a survivor with all of them.
struct Disaster {
    machines: Machines,
    lost: String,
    /// The numbers of the two other survivors, and those nodes while they run.
    others: Vec<usize>,
    running: Vec<Broker>,
}

impl Disaster {
    fn new(first_disk: Simulated) -> Self {
        let mut machines = Machines::new();
        machines.disks[0] = first_disk;
        let mut nodes = machines.open_all(5);
        nodes[1].topic("gone").create().expect("created");
        send(&orders(&nodes[1]), 0..10);
        Reader::new(&nodes[0]).read_to(10);
        let (before, ids) = (status(&nodes[0]), Vec::from_iter(nodes.iter().map(|it| status(it).node.expect("an ID"))));
        let first = nodes.remove(0);
        first.close(TIMEOUT).expect("closed");

        nodes[0].delete_topic("gone").expect("deleted");
        send(&nodes[0].topic("late").partitions(PARTITIONS).create().expect("created"), 0..3);
        nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
        send(&orders(&nodes[0]), 10..RECORDS);
        nodes.iter().for_each(|node| Reader::new(node).read_to(RECORDS));
        // The recovery must then copy snapshots and records, and not only Raft entries.
        let is_short = |disk: &Simulated| {
            let names = disk.list("/data/cluster/log".as_ref()).expect("listed");
            names.iter().filter(|name| name.starts_with('0') && name.ends_with(".log")).count() <= 4
        };
        until("the Raft logs to be truncated", || machines.disks[1..].iter().all(is_short));

        let has_current_replicas = |pair: &[usize; 2]| {
            before.shards.iter().all(|shard| pair.iter().any(|at| shard.voters.contains(&ids[*at])))
        };
        let mut pairs = (1..5).flat_map(|one| (1..one).map(move |other| [other, one]));
        let others = pairs.find(has_current_replicas).expect("two nodes vote in all shards").to_vec();
        let running = (1..).zip(nodes).filter(|(at, _)| others.contains(at)).map(|(_, node)| node).collect();
        let disaster = Self { machines, lost: before.cluster.expect("a cluster ID"), others, running };
        until("the survivors to notice", || {
            !disaster.node().plan_recovery(Duration::ZERO).expect("a plan").is_cluster_alive
        });
        disaster
    }

    fn node(&self) -> NodeBuilder {
        self.machines.builder(0).cluster(self.machines.cluster(0))
    }

    fn force(&self) -> headwater::Result<Broker> {
        self.machines.builder(0).cluster(self.machines.cluster(0).force_new_cluster(&self.lost)).open()
    }

    /// Recovers with a plan, which does not wait for the lost nodes.
    fn recover(&self) -> headwater::Result<Broker> {
        self.node().recover(&self.plan())
    }

    /// Returns a plan that lists every running survivor, as the manual tells the operator to check.
    fn plan(&self) -> RecoveryPlan {
        let mut plan = None;
        until("all survivors to respond", || {
            let found = plan.insert(self.node().plan_recovery(Duration::ZERO).expect("a plan"));
            found.survivors.len() > self.running.len()
        });
        plan.expect("the wait has ended")
    }

    fn start_others(&mut self) {
        self.running = self.others.iter().map(|at| self.machines.open(*at)).collect();
        let has_started = |node| !status(node).shards.is_empty() || status(node).failure.is_some();
        until("the nodes to start", || self.running.iter().all(has_started));
    }

    /// Interrupts a recovery when it begins to copy records, and stops the other survivors.
    fn interrupt_and_stop_others(&mut self) {
        let image = Arc::new(Mutex::new(None));
        let taken = Arc::clone(&image);
        self.machines.disks[0].on_operation(move |disk, operation| {
            let has_begun = || disk.read_file("/data/cluster/recovery").is_ok();
            if operation.path.extension().is_some_and(|it| it == "log")
                && operation.path.starts_with("/data/topics")
                && has_begun()
            {
                taken.lock().expect("not poisoned").get_or_insert_with(|| disk.kill());
            }
        });
        drop(self.recover().expect("recovered"));
        self.machines.disks[0] = image.lock().expect("not poisoned").take().expect("records were copied");
        self.running.clear();
    }
}

/// Returns the partitions that the node reports as lost.
fn reported_loss(node: &Broker) -> Vec<TopicPartition> {
    let lost = |alert| if let Ok(Alert::ClusterRecovered { lost, .. }) = alert { Some(lost) } else { None };
    node.alerts().expect("alerts").try_iter().find_map(lost).expect("the recovery is reported")
}

fn check_everything_survived(node: &Broker) {
    Reader::new(node).read_to(RECORDS);
    let late = node.topic("late").open().expect("the newer topic exists");
    assert!((0..PARTITIONS).all(|partition| late.offsets(partition).expect("queried") == (0..3)));
    assert_eq!(node.topic("gone").open().expect_err("it was deleted").kind(), "unknown_topic");
    let offsets = node.group("billing").offsets().expect("known");
    assert_eq!(Vec::from_iter(offsets.iter().map(|it| it.offset)), [10; PARTITIONS as usize]);
    send(&orders(node), RECORDS..RECORDS + 1);
}

#[test]
fn each_shard_comes_from_its_best_survivor() {
    let disaster = Disaster::new(Simulated::memory());
    let plan = disaster.plan();
    assert_eq!((&plan.cluster, plan.survivors.len(), plan.lost()), (&disaster.lost, 3, Vec::new()), "{plan}");
    assert!(plan.shards.iter().all(|shard| shard.source.as_ref().is_some_and(|source| source != "n0")), "{plan:?}");
    assert!(plan.shards.iter().any(|shard| shard.is_complete) && !plan.uncertain().is_empty(), "{plan:?}");
    assert!(disaster.running.iter().all(|node| status(node).failure.is_none()), "a dry run stops no node");

    let node = disaster.node().recover(&plan).expect("recovered");
    assert_eq!(reported_loss(&node), []);
    check_everything_survived(&node);
    // Otherwise a shard that still has a quorum could acknowledge records that the new cluster never gets.
    assert!(disaster.running.iter().all(|node| status(node).failure.is_some_and(|it| it.contains("n0"))));

    let mut machines = disaster.machines;
    drop(disaster.running);
    let restarted = Vec::from_iter(disaster.others.iter().map(|at| machines.open(*at)));
    for (survivor, at) in restarted.iter().zip(&disaster.others) {
        assert!(status(survivor).failure.is_some_and(|it| it.contains("is retired")), "{:?}", status(survivor));
        let refusal = survivor.topic("new").create().expect_err("the node is no member").to_string();
        assert!(refusal.contains("empty data directory"), "{refusal}");
        let identity = machines.disks[*at].read_file("/data/cluster/identity").expect("it exists");
        let identity = String::from_utf8(identity).expect("text");
        assert!(identity.starts_with("headwater cluster 5\n") && identity.contains("\nretired\n"), "{identity}"); // F-58
    }
    drop(restarted);
    machines.disks[1] = Simulated::memory();
    let joined = machines.open(1);
    until("the new node to store all shards", || {
        let shards = status(&joined).shards;
        !shards.is_empty() && shards.iter().all(|shard| shard.is_local && shard.voters.len() == 2)
    });
    Reader::new(&joined).read_to(RECORDS + 1);
}

#[test]
fn recovery_loses_only_what_its_plan_lists_and_names_it() {
    let mut disaster = Disaster::new(Simulated::memory());
    let complete = disaster.plan();
    disaster.running.clear();
    let error = disaster.node().recover(&complete).expect_err("the survivors have stopped");
    assert!(error.to_string().contains("orders (partitions "), "{error}");

    let plan = disaster.node().plan_recovery(Duration::ZERO).expect("the refusal has changed nothing");
    let lost = plan.lost().into_iter().filter(|it| it.topic.as_str() == "orders").map(|it| it.partition);
    let lost = BTreeSet::from_iter(lost);
    assert!(plan.cluster == disaster.lost && lost.len() == 4 && plan.to_string().contains("LOST in "), "{plan}");
    let node = disaster.node().recover(&plan).expect("recovered");
    assert_eq!(reported_loss(&node), plan.lost());
    let is_empty = |partition: &u32| orders(&node).offsets(*partition).expect("queried").is_empty();
    assert_eq!(BTreeSet::from_iter((0..PARTITIONS).filter(is_empty)), lost);
}

#[test]
fn forced_open_waits_for_survivors_that_start_later() {
    let mut disaster = Disaster::new(Simulated::memory());
    disaster.running.clear();
    let forced = disaster.machines.builder(0).cluster(disaster.machines.cluster(0).force_new_cluster(&disaster.lost));
    // The node reads its Raft log just before it first looks for survivors.
    let (disk, opening) = (disaster.machines.disks[0].clone(), std::thread::spawn(move || forced.open()));
    until("the node to open its directory", || disk.open_descriptors() > 1);
    disaster.start_others();
    check_everything_survived(&opening.join().expect("no panic").expect("recovered"));
}

#[test]
fn planned_recovery_waits_for_survivors_that_respond_late() {
    let mut disaster = Disaster::new(Simulated::memory());
    let (plan, node) = (disaster.plan(), disaster.node());
    disaster.running.clear();
    // The first search connects to this listener in place of a survivor, and gets no response.
    let silent = std::net::TcpListener::bind(&disaster.machines.addresses[disaster.others[0]]).expect("a free address");
    let recovering = std::thread::spawn(move || node.recover(&plan));
    drop((silent.accept().expect("a connection"), silent));
    disaster.start_others();
    check_everything_survived(&recovering.join().expect("no panic").expect("recovered"));
}

#[test]
fn directory_without_its_raft_state_is_refused() {
    let machines = Machines::new();
    let nodes = machines.open_all(2);
    send(&orders(&nodes[0]), 0..1);
    nodes.into_iter().for_each(|node| node.close(TIMEOUT).expect("closed"));
    machines.disks[0].remove_dir("/data/cluster".as_ref()).expect("removed");
    let check = |opened: headwater::Result<Broker>| {
        let refusal = opened.expect_err("it was a node").to_string();
        assert!(refusal.contains("`cluster/` is missing"), "{refusal}");
    };
    check(machines.builder(0).cluster(machines.cluster(0)).open());
    check(machines.builder(0).open());
    // The second release wrote no marker (F-56), but the same leader epochs.
    machines.disks[0].remove("/data/cluster-node".as_ref()).expect("removed");
    (0..2).for_each(|_| check(machines.builder(0).cluster(machines.cluster(0)).open()));
}

#[test]
fn recovery_continues_after_a_full_disk() {
    let disaster = Disaster::new(Simulated::memory());
    let disk = &disaster.machines.disks[0];
    disk.on_operation(|disk, operation| {
        let is_copying =
            || String::from_utf8_lossy(&disk.read_file("/data/cluster/identity").expect("a file")).contains("alone");
        if operation.path.starts_with("/data/topics") && is_copying() {
            disk.set_capacity(0);
        }
    });
    let error = disaster.recover().expect_err("the disk is full").to_string();
    assert!(error.contains("disk space for all shards"), "{error}");
    disk.on_operation(|_, _| {});
    disk.set_capacity(1 << 40);
    let node = disaster.node().open().expect("there is space now");
    assert_eq!(reported_loss(&node), []);
    check_everything_survived(&node);
}

/// Forwards connections from `address` to the node at `to`. While `is_old` is set, that node cannot decode the requests
/// of a recovery, like one that runs an earlier release.
fn relay_as_old_release(address: &str, to: String, is_old: Arc<AtomicBool>) {
    /// The variant index of `Request::Recovery`.
    const RECOVERY: u8 = 27;
    fn forward(mut from: &TcpStream, mut to: &TcpStream, is_old: &AtomicBool) -> std::io::Result<()> {
        // The handshake, whose first eight bytes end with the length of the rest.
        let mut head = [0; 8];
        from.read_exact(&mut head)?;
        to.write_all(&head)?;
        std::io::copy(&mut from.take(u16::from_le_bytes([head[6], head[7]]).into()), &mut to)?;
        loop {
            let mut frame = vec![0; 17];
            from.read_exact(&mut frame)?;
            frame.resize(17 + u32::from_le_bytes(*frame.first_chunk().expect("a length")) as usize, 0);
            from.read_exact(&mut frame[17..])?;
            if frame.get(17) == Some(&RECOVERY) && is_old.load(Ordering::Relaxed) {
                frame[17] = 127;
                frame[4..8].fill(0);
                let crc = crc_fast::crc32_iscsi(&frame);
                frame[4..8].copy_from_slice(&crc.to_le_bytes());
            }
            to.write_all(&frame)?;
        }
    }
    let listener = TcpListener::bind(address).expect("the port is free");
    std::thread::spawn(move || {
        for caller in listener.incoming().map_while(Result::ok) {
            let Ok(called) = TcpStream::connect(&to) else { continue };
            let (ends, is_old) = (Arc::new((caller, called)), Arc::clone(&is_old));
            let _ = (ends.0.set_nodelay(true), ends.1.set_nodelay(true));
            let back = Arc::clone(&ends);
            std::thread::spawn(move || (forward(&ends.0, &ends.1, &is_old), ends.1.shutdown(Shutdown::Both)));
            std::thread::spawn(move || (std::io::copy(&mut &back.1, &mut &back.0), back.0.shutdown(Shutdown::Both)));
        }
    });
}

#[test]
fn survivor_with_an_earlier_release_stops_the_recovery_until_it_is_upgraded() {
    let (machines, at, is_old) = (Machines::new(), addresses(6), Arc::new(AtomicBool::new(true)));
    let (advertised, bound) = at.split_at(3);
    let builder = |at: usize| {
        let cluster = ClusterConfig::new(format!("n{at}"), &advertised[at]).listen(&bound[at]).seeds(advertised);
        machines.builder(at).cluster(cluster.bootstrap_expect(3).shards(1).insecure())
    };
    (0..3).for_each(|at| relay_as_old_release(&advertised[at], bound[at].clone(), Arc::clone(&is_old)));
    let mut nodes = Vec::from_iter((0..3).map(|at| builder(at).open().expect("a node")));
    send(&orders(&nodes[0]), 0..1);
    nodes.iter().for_each(|node| Reader::new(node).read_to(1));
    nodes.remove(0).close(TIMEOUT).expect("closed");
    send(&orders(&nodes[0]), 1..2);
    Reader::new(&nodes[0]).read_to(2);
    let mut plan = builder(0).plan_recovery(Duration::ZERO).expect("a plan");
    let mut replan = |what, is_alive| {
        until(what, || {
            plan = builder(0).plan_recovery(Duration::ZERO).expect("a plan");
            plan.is_cluster_alive == is_alive && (is_alive || plan.unreachable.len() == 1)
        });
        plan.clone()
    };
    let alive = replan("the working cluster to be recognized", true).to_string();
    assert!(!alive.contains("upgrade"), "{alive}");

    drop(nodes.pop());
    let plan = replan("the lost quorum", false);
    let refusal = builder(0).recover(&plan).expect_err("n1 has more records").to_string();
    for text in [plan.to_string(), refusal] {
        assert!(text.contains("node n1 at ") && text.contains("upgrade it"), "{text}");
    }
    is_old.store(false, Ordering::Relaxed);
    Reader::new(&builder(0).recover(&replan("the upgraded survivor", false)).expect("recovered")).read_to(2);
}

/// The directory may be a backup that is opened while the cluster is in use.
#[test]
fn working_cluster_is_left_alone() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    send(&orders(&nodes[1]), 0..5);
    Reader::new(&nodes[0]).read_to(5);
    let lost = status(&nodes[0]).cluster.expect("a cluster ID");
    nodes.remove(0).close(TIMEOUT).expect("closed");
    send(&orders(&nodes[0]), 5..10);
    let copy = machines.open_as(0, machines.cluster(0).force_new_cluster(lost));
    assert_eq!(orders(&copy).offsets(0).expect("queried"), 0..5);
    send(&orders(&nodes[0]), 10..11);
}

#[test]
fn interrupted_recovery_gives_up_records_only_when_forced_again() {
    let mut disaster = Disaster::new(Simulated::new(1));
    disaster.interrupt_and_stop_others();
    for _ in 0..2 {
        let error = disaster.node().open().expect_err("the records are on nodes that have stopped");
        assert!(error.to_string().contains("orders (partition"), "{error}");
    }
    // F-57.
    let journal = disaster.machines.disks[0].read_file("/data/cluster/recovery").expect("it exists");
    let (head, body) = journal.split_at(12);
    assert_eq!(head, [&b"HWRECOV\x01"[..], &crc32fast::hash(body).to_le_bytes()].concat());
    let image = disaster.machines.disks[0].kill();
    disaster.machines.disks[0].corrupt("/data/cluster/recovery", |bytes| bytes[20] ^= 1).expect("it exists");
    assert_eq!(disaster.node().open().expect_err("the journal is corrupt").kind(), "not_a_data_directory");

    disaster.machines.disks[0] = image.kill();
    let node = disaster.force().expect("the loss was named before");
    assert!(reported_loss(&node).iter().any(|it| it.topic.as_str() == "orders"));
    // The offsets of the lost records are not reused.
    let sent = orders(&node).producer().expect("a producer").produce(Record::new(&value(0)).partition(0));
    assert_eq!(sent.expect("sent").offset, RECORDS);
    node.close(TIMEOUT).expect("closed");

    disaster.machines.disks[0] = image;
    disaster.start_others();
    check_everything_survived(&disaster.node().open().expect("the survivors are back"));
}

/// `RECOVERY_CRASHES` sets the number of crash points, which are spread evenly over the disk operations.
#[test]
fn power_loss_during_recovery_loses_nothing() {
    let points = std::env::var("RECOVERY_CRASHES").map_or(12, |count| count.parse().expect("a number"));
    let mut disaster = Disaster::new(Simulated::new(1));
    let start = disaster.machines.disks[0].kill();
    let plan = disaster.plan();
    let before = disaster.machines.disks[0].operations();
    drop(disaster.node().recover(&plan).expect("recovered"));
    let operations = disaster.machines.disks[0].operations() - before;

    let (images, step) = (Arc::new(Mutex::new(Vec::new())), (operations / points).max(1));
    let taken = Arc::clone(&images);
    start.on_operation(move |disk, operation| {
        if operation.number % step == 0 {
            taken.lock().expect("not poisoned").push((operation.number, disk.crash(operation.number)));
        }
    });
    disaster.machines.disks[0] = start;
    drop(disaster.node().recover(&plan).expect("recovered"));
    let images = std::mem::take(&mut *images.lock().expect("not poisoned"));
    assert!(images.len() as u64 >= points.min(operations) / 2, "{} images", images.len());
    for (number, image) in images {
        println!("crash at operation {number} of {operations}, which is also its seed");
        let identity = String::from_utf8(image.read("/data/cluster/identity".as_ref()).expect("read")).expect("text");
        disaster.machines.disks[0] = image;
        // As the manual says, the option is repeated only if the node still has the old ID.
        let node = if identity.contains(&disaster.lost) { disaster.recover() } else { disaster.node().open() };
        let node = node.expect("recovered");
        check_everything_survived(&node);
        Reader::new(&node).read_to(RECORDS + 1);
        node.close(TIMEOUT).expect("closed");
    }
}
