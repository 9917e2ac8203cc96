//! Backups of a running cluster, which are the directories of standalone brokers.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind};
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{AtomicBatch, Broker, ClusterBackup, ClusterConfig, Record, Topic};

use crate::conversion::{alone, check, fill, new_clock, numbers, status, until_placed};
use crate::ports::addresses;
use crate::support::{builder_on, close, directory, partition_of, simulated_fs, wait_until};
use crate::transactions::{Reader, TransactionalProducer};

const SHARDS: u32 = 6;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(900);

/// Opens `count` nodes that keep three replicas. The last node, and so its backups, are on the returned disk.
fn open_cluster(count: usize, clock: &Clock) -> (Vec<Broker>, Simulated) {
    let (at, disks) = (addresses(count), Vec::from_iter((0..count).map(|_| Simulated::memory())));
    let open = |node: usize| {
        let cluster = ClusterConfig::new(format!("n{node}"), &at[node]).seeds(&at).bootstrap_expect(count as u32);
        let cluster = cluster.shards(SHARDS).replication_factor(3).log_segment_bytes(1 << 20).insecure();
        builder_on(&disks[node]).clock(clock.clone()).cluster(cluster).open().expect("a node")
    };
    let nodes = Vec::from_iter((0..count).map(open));
    wait_until("the bootstrap", || nodes.iter().all(|node| !status(node).shards.is_empty()));
    until_placed(&nodes, count.min(3));
    (nodes, disks[count - 1].clone())
}

/// Waits until one of `nodes` names itself as the leader of the metadata shard, and returns its index.
fn coordinator(nodes: &[Broker]) -> usize {
    let mut found = None;
    wait_until("a coordinator", || {
        found = nodes.iter().map(status).position(|status| status.shards[0].leader == status.node);
        found.is_some()
    });
    found.expect("the wait has ended")
}

/// Prepares a backup of the cluster of `node` to a disk that no node uses.
fn backup_to(target: &Simulated, node: &Broker) -> ClusterBackup {
    let seeds = status(node).members.into_iter().map(|member| member.address);
    ClusterBackup::new(seeds).insecure().min_free_bytes(0).fs(target.clone())
}

fn small(node: &Broker, name: &str) -> headwater::TopicBuilder {
    node.topic(name).segment_bytes(64 << 10)
}

fn end_of(broker: &Broker, topic: &str, partition: u32) -> u64 {
    broker.topic(topic).open().expect("exists").offsets(partition).expect("offsets").end
}

fn send(topic: &Topic, number: u32) {
    topic.producer().expect("built").produce(Record::new(&number.to_be_bytes())).expect("sent");
}

/// Creates two topics of one partition that are in different shards, and neither in the metadata shard.
fn topics_in_two_shards(node: &Broker) -> [String; 2] {
    let mut shards = BTreeSet::from([0]);
    let topics = (0..).map(|number| small(node, &format!("t{number}")).create().expect("created"));
    let mut topics = topics.filter(|topic| shards.insert(topic.id().0 as u64 % u64::from(SHARDS)));
    [(); 2].map(|()| topics.next().expect("there is no last one").name().to_string())
}

fn committed_numbers(broker: &Broker, topic: &str) -> Vec<u32> {
    let port = broker.listen("127.0.0.1:0").expect("a port");
    let mut reader = Reader::new(&[port.addr()], topic);
    wait_until("all records to be read", || reader.read());
    reader.numbers
}

#[test]
fn backup_is_a_standalone_broker_and_becomes_a_cluster_again() {
    let clock = new_clock();
    let (nodes, disk) = open_cluster(5, &clock);
    fill(&nodes[coordinator(&nodes)], &clock);
    assert!(status(&nodes[4]).shards.iter().any(|shard| !shard.is_local), "the node must lack a shard");
    let id = status(&nodes[4]).cluster;
    for target in ["/standalone", "/cluster"] {
        assert!(nodes[4].backup(target).expect("backed up").topics >= 3);
    }
    drop(nodes);
    let [one, other] = [(); 2].map(|()| Clock::manual(clock.now()));
    check(&builder_on(&disk).data_dir("/standalone").clock(one.clone()).open().expect("restored"), &one);
    let node = builder_on(&disk).data_dir("/cluster").clock(other.clone()).cluster(alone()).open().expect("converted");
    check(&node, &other);
    assert_eq!(status(&node).cluster, id);
}

#[test]
fn backups_under_writes_are_consistent() {
    let (nodes, disk) = open_cluster(5, &Clock::system());
    let orders = small(&nodes[0], "orders").partitions(SHARDS).create().expect("created");
    let atomic = ["debits", "credits"].map(|name| small(&nodes[0], name).atomic_batches().create().expect("created"));
    let jobs = small(&nodes[0], "jobs").create().expect("created");
    let queue = nodes[0].queue("workers").topic("jobs").build().expect("a queue");
    let topics = topics_in_two_shards(&nodes[0]);
    let ports = Vec::from_iter(nodes.iter().map(|node| node.listen("127.0.0.1:0").expect("a port")));
    let ports = Vec::from_iter(ports.iter().map(|port| port.addr()));
    let loader = Mutex::new(TransactionalProducer::new(&ports, "loader", TRANSACTION_TIMEOUT));
    let writers: [&(dyn Fn(u32) + Sync); 4] = [
        &|number| {
            let (partition, value) = (number % SHARDS, number.to_be_bytes());
            let sent = orders.producer().expect("built").produce(Record::new(&value).partition(partition));
            let offsets = [(partition_of("orders", partition), sent.expect("sent").offset + 1)];
            wait_until("the commit", || nodes[0].group("billing").set_offsets(&offsets, "").is_ok());
        },
        &|number| {
            let mut batch = AtomicBatch::new();
            for topic in &atomic {
                batch
                    .produce(&mut topic.producer().expect("built"), Record::new(&number.to_be_bytes()))
                    .expect("added");
            }
            batch.send().expect("sent");
        },
        &|number| {
            send(&jobs, number);
            wait_until("the job", || queue.take(Duration::ZERO).expect("a take").is_some_and(|job| job.ack().is_ok()));
        },
        // Each transaction writes its number to both topics and as an offset. Those with odd numbers are aborted.
        &|number| {
            let mut loader = loader.lock().expect("no panic");
            topics.iter().for_each(|topic| assert_eq!((loader.add(topic), loader.send(topic, number)), (0, 0)));
            assert_eq!(loader.commit_offset("copy", &topics[0], number.into()), 0);
            assert_eq!(loader.end(number.is_multiple_of(2)), 0);
        },
    ];
    let (is_over, done) = (AtomicBool::new(false), [(); 4].map(|()| AtomicU32::new(0)));
    let progress = || done.each_ref().map(|count| count.load(Ordering::SeqCst));
    let backups = std::thread::scope(|scope| {
        for (write, count) in writers.into_iter().zip(&done) {
            let numbers = (0..).take_while(|_| !is_over.load(Ordering::SeqCst));
            scope
                .spawn(move || numbers.for_each(|number| (write(number), count.store(number + 1, Ordering::SeqCst)).0));
        }
        let back_up = |round| {
            wait_until("the writers", || progress().iter().all(|count| *count > round));
            let acked = progress();
            nodes[4].backup(format!("/copies/{round}")).expect("backed up");
            acked
        };
        let backups = scope.spawn(move || Vec::from_iter((0..8).map(back_up))).join();
        is_over.store(true, Ordering::SeqCst);
        backups.expect("no panic")
    });
    for (round, [sent, batches, acked, transactions]) in backups.into_iter().enumerate() {
        let copy = builder_on(&disk).data_dir(format!("/copies/{round}")).open().expect("restored");
        let count: u64 = (0..SHARDS).map(|partition| end_of(&copy, "orders", partition)).sum();
        assert!(
            count >= u64::from(sent) && numbers(&copy, "orders", count as usize).starts_with(&Vec::from_iter(0..sent))
        );
        let offsets = copy.group("billing").offsets().expect("known");
        assert!(offsets.iter().all(|it| it.offset <= end_of(&copy, "orders", it.partition.partition)), "{offsets:?}");
        assert!(offsets.iter().map(|it| it.offset).sum::<u64>() >= u64::from(sent), "{offsets:?} after {sent}");

        let (debits, credits) = (end_of(&copy, "debits", 0), end_of(&copy, "credits", 0));
        assert!(debits == credits && debits >= u64::from(batches), "{debits} and {credits} after {batches}");

        // State that is ahead of the records would count the new job as finished.
        let (jobs, mut left) = (copy.topic("jobs").open().expect("exists"), Vec::new());
        send(&jobs, u32::MAX);
        let queue = copy.queue("workers").topic("jobs").build().expect("a queue");
        while let Some(job) = queue.take(Duration::ZERO).expect("a take") {
            left.push(u32::from_be_bytes(job.record().value().try_into().expect("four bytes")));
            job.ack().expect("acked");
        }
        assert!(left.contains(&u32::MAX) && left.iter().all(|number| *number >= acked), "{left:?} after {acked}");

        let [one, other] = topics.each_ref().map(|topic| committed_numbers(&copy, topic));
        assert_eq!(one, other, "round {round}");
        assert!(one.iter().copied().eq((0..).step_by(2).take(one.len())), "round {round}: {one:?}");
        assert!(one.len() as u32 >= transactions.div_ceil(2), "round {round}: {one:?} after {transactions}");
        let offset = copy.group("copy").offsets().expect("known").first().map(|it| it.offset as u32);
        assert_eq!(offset, one.last().copied(), "round {round}");
    }
}

/// Runs `work` once, when a backup first writes a file of a partition. By then it has taken its first snapshots.
fn during_backup(disk: &Simulated, work: impl FnOnce() + Send + 'static) {
    let work = Mutex::new(Some(work));
    disk.on_operation(move |_, operation| {
        let is_due = operation.path.starts_with("/copy/topics") && operation.path.ends_with("control");
        let work = is_due.then(|| work.lock().expect("no panic").take()).flatten();
        work.into_iter().for_each(|work| work());
    });
}

#[test]
fn records_that_vanish_during_a_backup_cause_a_later_one() {
    let (nodes, disk) = open_cluster(1, &Clock::system());
    let [orders, gone] = ["orders", "gone"].map(|name| small(&nodes[0], name).create().expect("created"));
    (0..10).for_each(|number| [&orders, &gone].iter().for_each(|topic| send(topic, number)));
    let commit = |node: &Broker, offset| node.group("billing").set_offsets(&[(partition_of("orders", 0), offset)], "");
    commit(&nodes[0], 2).expect("committed");
    let node = nodes[0].clone();
    during_backup(&disk, move || {
        (10..20).for_each(|number| send(&orders, number));
        commit(&node, 15).expect("committed");
        orders.delete_records_before(0, 15).expect("deleted");
        node.delete_topic("gone").expect("deleted");
    });
    let report = nodes[0].backup("/copy").expect("backed up");
    assert_eq!((report.topics, report.incomplete), (1, Vec::new()));
    let copy = builder_on(&disk).data_dir("/copy").open().expect("restored");
    assert_eq!(copy.group("billing").offsets().expect("known")[0].offset, 15);
    assert_eq!(numbers(&copy, "orders", 5), [15, 16, 17, 18, 19]);
}

#[test]
fn backup_reports_a_partition_whose_records_keep_vanishing() {
    let ((nodes, _), target) = (open_cluster(1, &Clock::system()), Simulated::memory());
    let [orders, calm] = ["orders", "calm"].map(|name| small(&nodes[0], name).create().expect("created"));
    [&orders, &calm].iter().for_each(|topic| send(topic, 0));
    // In each round, the backup moves the start of its copy after it has taken its snapshots and before it fetches.
    let (thread, dir) = (std::thread::current().id(), orders.id().to_string());
    target.on_operation(move |_, operation| {
        if std::thread::current().id() == thread && operation.path.to_string_lossy().contains(&dir) {
            (0..2).for_each(|number| send(&orders, number));
            orders.delete_records_before(0, orders.offsets(0).expect("offsets").end - 1).expect("deleted");
        }
    });
    let report = backup_to(&target, &nodes[0]).run("/copy").expect("backed up");
    assert_eq!(report.incomplete, [partition_of("orders", 0)]);
}

#[test]
fn backup_stops_asking_a_leader_that_hangs() {
    const PARTITIONS: u32 = 10 * SHARDS;
    let ((mut nodes, _), target) = (open_cluster(3, &Clock::system()), Simulated::memory());
    let orders = small(&nodes[0], "orders").partitions(PARTITIONS).create().expect("created");
    let records = Vec::from_iter((0..PARTITIONS).map(|partition| Record::new(&[0; 4]).partition(partition)));
    orders.producer().expect("built").send_batch(&records).expect("sent");
    for node in &nodes {
        wait_until("the topic", || node.topic("orders").open().is_ok());
        assert_eq!(numbers(node, "orders", records.len()).len(), records.len());
    }
    let (leader, (bound, listener)) = (nodes.remove(coordinator(&nodes)), std::sync::mpsc::channel());
    let own = status(&leader);
    let address = own.members.into_iter().find(|member| Some(member.id) == own.node).expect("a member").address;
    during_backup(&target, move || {
        close(leader);
        let mut hung = None;
        wait_until("the port", || hung.insert(TcpListener::bind(&address)).is_ok());
        bound.send(hung.expect("tried").expect("bound")).expect("the test runs");
    });
    backup_to(&target, &nodes[0]).run("/copy").expect("backed up");
    drop(nodes);

    // A handshake ends with the caller's node ID, which is 0 for a backup.
    let listener: TcpListener = listener.try_recv().expect("the leader was closed");
    listener.set_nonblocking(true).expect("set");
    let handshakes = listener.incoming().map_while(Result::ok).filter_map(|mut caller| {
        let mut handshake = [0; 32];
        caller.read_exact(&mut handshake).ok().map(|()| handshake)
    });
    let attempts = handshakes.filter(|handshake| handshake.ends_with(&[0; 8])).count();
    assert!(attempts < 8, "{attempts} attempts; each shard that the node led needs ten fetches");
}

#[test]
fn open_transaction_is_aborted_in_a_backup() {
    let (nodes, disk) = open_cluster(1, &Clock::system());
    let [topic, _] = topics_in_two_shards(&nodes[0]);
    let port = nodes[0].listen("127.0.0.1:0").expect("a port");
    let mut loader = TransactionalProducer::new(&[port.addr()], "loader", TRANSACTION_TIMEOUT);
    assert_eq!((loader.add(&topic), loader.send(&topic, 1), loader.end(true)), (0, 0, 0));
    assert_eq!((loader.add(&topic), loader.send(&topic, 2)), (0, 0));
    nodes[0].backup("/copy").expect("backed up");
    let copy = builder_on(&disk).data_dir("/copy").open().expect("restored");
    let port = copy.listen("127.0.0.1:0").expect("a port");
    loader.nodes = vec![port.addr()];
    assert_ne!(loader.end(true), 0, "the backup may lack some of its records");
    loader.init_producer_id();
    assert_eq!((loader.add(&topic), loader.send(&topic, 3), loader.end(true)), (0, 0, 0));
    assert_eq!(committed_numbers(&copy, &topic), [1, 3]);
}

#[test]
fn interrupted_backup_does_not_open_and_finished_one_is_durable() {
    let disk = simulated_fs();
    let node = builder_on(&disk).cluster(alone().log_segment_bytes(64 << 10)).open().expect("a node");
    send(&small(&node, "orders").create().expect("created"), 7);
    let images = Arc::new(Mutex::new(Vec::new()));
    let theirs = Arc::clone(&images);
    disk.on_operation(move |disk, operation| {
        theirs.lock().expect("no panic").extend(operation.path.starts_with("/copy").then(|| disk.crash(0)));
    });
    node.backup("/copy").expect("backed up");
    disk.on_operation(|_, _| {});
    let open = |disk: &Simulated| builder_on(disk).data_dir("/copy").open();
    assert_eq!(numbers(&open(&disk.crash(0)).expect("it is durable"), "orders", 1), [7]);
    for image in images.lock().expect("no panic").iter() {
        let is_empty = image.list("/copy".as_ref()).unwrap_or_default().is_empty();
        assert!(is_empty || open(image).expect_err("unfinished").to_string().contains("not finished"));
    }

    // On the node's disk, a write of the node could take the fault.
    let target = simulated_fs();
    target.on_operation(|disk, operation| {
        if operation.path.ends_with("meta.new") {
            disk.fail(Fault::once(FaultKind::Eio));
        }
    });
    assert_eq!(backup_to(&target, &node).run("/failed").expect_err("a write fails").kind(), "io");
    assert_eq!(target.list("/failed".as_ref()).expect("listed"), [""; 0]);
    assert_eq!(node.backup("/data/copy").expect_err("inside the data directory").kind(), "invalid_config");
}

#[test]
fn backup_needs_a_quorum_but_not_every_node() {
    let ((mut nodes, _), dir) = (open_cluster(4, &Clock::system()), directory());
    let orders = small(&nodes[0], "orders").partitions(SHARDS).create().expect("created");
    for number in 0..SHARDS {
        orders.producer().expect("built").produce(Record::new(&number.to_be_bytes()).partition(number)).expect("sent");
    }
    let backup = ClusterBackup::new([status(&nodes[0]).members[0].address.clone()]).min_free_bytes(0);
    assert_eq!(backup.clone().run(dir.path()).expect_err("no security is chosen").kind(), "invalid_config");
    close(nodes.pop().expect("the last"));
    backup.clone().insecure().run(dir.path().join("copy")).expect("backed up");
    let copy = Broker::open(dir.path().join("copy")).expect("restored");
    assert_eq!(numbers(&copy, "orders", SHARDS as usize), Vec::from_iter(0..SHARDS));
    nodes.truncate(1);
    let failed = backup.insecure().request_timeout(Duration::from_secs(1)).run(dir.path().join("late"));
    assert_eq!(failed.expect_err("there is no quorum").kind(), "timeout");
}

#[test]
fn backup_names_a_seed_that_is_no_cluster_port() {
    let broker = Broker::in_memory().expect("a broker");
    let port = broker.listen("127.0.0.1:0").expect("a port");
    let backup = ClusterBackup::new([port.addr().to_string()]).insecure().request_timeout(Duration::from_millis(200));
    // On a busy machine, an attempt can time out before the port has rejected it.
    wait_until("the cause", || {
        let error = backup.clone().fs(Simulated::memory()).run("/copy").expect_err("it is a Kafka port").to_string();
        error.contains("cannot connect") && error.contains(&port.addr().to_string())
    });
}

#[cfg(all(feature = "cli", unix))]
#[test]
fn backup_command_copies_a_cluster() {
    use crate::cli::run;
    let ((nodes, _), dir) = (open_cluster(1, &Clock::system()), directory());
    small(&nodes[0], "t")
        .create()
        .expect("created")
        .producer()
        .expect("built")
        .produce(Record::new("one"))
        .expect("sent");
    let (address, copy) = (&status(&nodes[0]).members[0].address, dir.path().to_str().expect("a plain path"));
    assert_eq!(run(&["backup", "--cluster", address, copy]).0, 2);
    let back_up = || run(&["backup", "--cluster", address, "--cluster-insecure", copy, "--json"]);
    let (code, line, told) = back_up();
    assert!(code == 0 && line.contains("\"topics\":1,"), "{code}: {line}{told}");
    assert_eq!((run(&["verify", copy]).0, back_up().0), (0, 4));
    assert_eq!(run(&["consume", "t", "--dir", copy]).1, "one\n");
}
