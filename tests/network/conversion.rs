//! A standalone broker's directory becomes the first node of a cluster (F-54), and keeps all its state.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind};
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{
    Acl, AtomicBatch, Broker, BrokerBuilder, ClusterConfig, ClusterStatus, Delivery, Error, JobOptions, OnCorruption,
    Operation, Principal, Queue, Quota, QuotaEntity, Record, Resource, Retention, Start, Timestamp, TopicConfig,
};

use crate::cluster::Metadata;
use crate::job_client::{JobClient, Verdict};
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, builder_on, close, partition_of, simulated_fs, wait_until};
use crate::transactions::{Reader, TransactionalProducer};

const HOUR: Duration = Duration::from_secs(3600);
const QUEUES: [&str; 2] = ["mail", "print"];
const ORDERS: u32 = 30;

pub(crate) fn new_clock() -> Clock {
    Clock::manual(Timestamp(1_800_000_000_000))
}

fn builder(disk: &Simulated, clock: &Clock) -> BrokerBuilder {
    builder_on(disk).clock(clock.clone())
}

pub(crate) fn alone() -> ClusterConfig {
    ClusterConfig::new("a", "127.0.0.1:0").insecure()
}

pub(crate) fn status(node: &Broker) -> ClusterStatus {
    node.cluster().expect("a cluster").status()
}

/// Waits until every shard has `voters` voters that are in sync and are the preferred ones.
pub(crate) fn until_placed(nodes: &[Broker], voters: usize) {
    let is_placed = |status: ClusterStatus| {
        status.members.len() == nodes.len()
            && status.shards.iter().all(|shard| {
                shard.voters.len() == voters
                    && shard.voters.iter().all(|id| shard.in_sync.contains(id) && shard.preferred.contains(id))
            })
    };
    let wait = || wait_until("the replicas to be placed", || nodes.iter().map(status).all(is_placed));
    let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(wait));
    assert!(waited.is_ok(), "{voters} voters were expected: {:?}", Vec::from_iter(nodes.iter().map(status)));
}

/// Reads `count` records of a topic whose values are numbers, and returns them sorted.
pub(crate) fn numbers(broker: &Broker, topic: &str, count: usize) -> Vec<u32> {
    let mut reader = broker.topic(topic).open().expect("exists").consumer(Start::Earliest).build().expect("a reader");
    let mut numbers = Vec::new();
    wait_until("the records", || {
        if let Some(batch) = reader.poll(Duration::ZERO).expect("polled") {
            numbers.extend(batch.iter().map(|it| u32::from_be_bytes(it.value().try_into().expect("four bytes"))));
        }
        numbers.len() >= count
    });
    numbers.sort_unstable();
    numbers
}

/// Takes the next job. The manual clock moves meanwhile, because a queue times its retries by it.
fn take(queue: &Queue, clock: &Clock) -> Delivery {
    let mut job = None;
    wait_until("a job", || {
        job = queue.take(Duration::ZERO).expect("a take");
        clock.advance(Duration::from_millis(2));
        job.is_some()
    });
    job.expect("the wait has ended")
}

fn send_job(broker: &Broker, topic: &str, value: &str, options: &JobOptions) {
    let mut producer = broker.topic(topic).open().expect("exists").producer().expect("a producer");
    producer.produce(Record::new(value).job(options)).expect("sent");
}

fn shop_may_read() -> Acl {
    Acl::allow(Principal::user("shop"), Operation::Read, Resource::topic("orders"))
}

/// Gives a broker state of every kind that needs no Kafka client. [`check`] expects it.
pub(crate) fn fill(broker: &Broker, clock: &Clock) {
    let orders = broker.topic("orders").partitions(3).segment_bytes(64 << 10).create().expect("created");
    let mut loader = orders.producer_builder().build_idempotent("loader").expect("a producer");
    for number in 0..ORDERS {
        loader.produce(number.into(), Record::new(&number.to_be_bytes()).partition(number % 3)).expect("sent");
    }
    // Only the producer state of this partition still knows the sequence numbers.
    orders.delete_records_before(2, u64::from(ORDERS / 3)).expect("deleted");
    broker.group("billing").set_offsets(&[(partition_of("orders", 1), 7)], "note").expect("committed");
    for name in QUEUES {
        let topic = broker.topic(name).segment_bytes(64 << 10).retention(Retention::UNTIL_CONSUMED);
        let topic = topic.create().expect("created");
        send_job(broker, name, &format!("later {name}"), &JobOptions::new().delay(HOUR).id("later"));
        (0..8).for_each(|_| send_job(broker, name, &"x".repeat(20_000), &JobOptions::new()));
        ["failed", "done"].iter().for_each(|value| send_job(broker, name, value, &JobOptions::new()));
        let queue = broker.queue(name).topic(name).build().expect("a queue");
        for _ in 0..10 {
            let job = take(&queue, clock);
            if job.record().value() == b"failed" { job.retry_after(2 * HOUR) } else { job.ack() }.expect("answered");
        }
        // Afterwards the scheduled job exists only in the job store.
        wait_until("retention to delete the scheduled job's record", || {
            clock.advance(Duration::from_millis(100));
            assert!(queue.take(Duration::ZERO).expect("a take").is_none());
            broker.housekeep().expect("a pass");
            topic.offsets(0).expect("offsets").start > 0
        });
    }
    broker.users().add("shop", "secret").expect("added");
    broker
        .quotas()
        .set(QuotaEntity::Topic(None), Quota { produce_bytes: Some(1 << 30), ..Quota::default() })
        .expect("set");
    broker.acls().add([shop_may_read()]).expect("added");
}

/// Checks and uses up what [`fill`] has stored.
pub(crate) fn check(broker: &Broker, clock: &Clock) {
    let kept = Vec::from_iter((0..ORDERS).filter(|number| number % 3 != 2));
    assert_eq!(numbers(broker, "orders", kept.len()), kept);
    let orders = broker.topic("orders").open().expect("exists");
    assert_eq!(orders.config().expect("known").segment_bytes, 64 << 10);
    let mut loader = orders.producer_builder().build_idempotent("loader").expect("a producer");
    for number in ORDERS - 3..ORDERS + 3 {
        let sent = loader.produce(number.into(), Record::new(&number.to_be_bytes()).partition(number % 3));
        assert_eq!(sent.expect("sent").is_new(), number >= ORDERS, "record {number}");
    }
    let offsets = broker.group("billing").offsets().expect("known");
    assert_eq!(Vec::from_iter(offsets.iter().map(|it| (it.partition.partition, it.offset))), [(1, 7)]);
    let queues = QUEUES.map(|name| {
        send_job(broker, name, "duplicate", &JobOptions::new().id("later"));
        send_job(broker, name, "new", &JobOptions::new());
        broker.queue(name).topic(name).build().expect("a queue")
    });
    for step in 0..3 {
        for (queue, name) in queues.iter().zip(QUEUES) {
            let (job, later) = (take(queue, clock), format!("later {name}"));
            let expected = [("new", 1), (later.as_str(), 1), ("failed", 2)][step];
            assert_eq!((&*String::from_utf8_lossy(job.record().value()), job.delivery_count()), expected);
            job.ack().expect("acked");
        }
        clock.advance(HOUR);
    }
    queues.iter().for_each(|queue| assert_eq!(queue.metrics().expect("known").unfinished(), 0));
    wait_until("the ACLs, users and quotas", || {
        broker.acls().list().expect("listed") == [shop_may_read()]
            && broker.users().list().expect("listed").len() == 1
            && broker.quotas().list().expect("listed").len() == 1
    });
}

fn filled(disk: &Simulated) -> Clock {
    let clock = new_clock();
    let broker = builder(disk, &clock).open().expect("a broker");
    fill(&broker, &clock);
    close(broker);
    clock
}

fn join(name: &str, address: &str, seed: &str, clock: &Clock) -> Broker {
    let cluster = ClusterConfig::new(name, address).seeds([seed]).insecure();
    Broker::builder().in_memory().clock(clock.clone()).cluster(cluster).open().expect("a node")
}

/// Converts a directory, adds two nodes, and loses the first node for good. Returns the other two.
fn outlive_first_node(disk: &Simulated, clock: &Clock) -> Vec<Broker> {
    let at = addresses(3);
    let first = builder(disk, clock).cluster(ClusterConfig::new("a", &at[0]).insecure()).open().expect("converted");
    let mut nodes = vec![first, join("b", &at[1], &at[0], clock), join("c", &at[2], &at[0], clock)];
    until_placed(&nodes, 3);
    disk.cut_power();
    drop(nodes.remove(0));
    nodes[0].cluster().expect("a cluster").remove("a").expect("removed");
    until_placed(&nodes, 2);
    nodes
}

#[test]
fn converted_state_outlives_the_first_node() {
    let disk = Simulated::memory();
    let clock = filled(&disk);
    check(&outlive_first_node(&disk, &clock)[1], &clock);
}

#[test]
fn conversion_leaves_the_segments_of_user_topics_alone() {
    let disk = Simulated::memory();
    let clock = filled(&disk);
    let id = builder(&disk, &clock).open().expect("a broker").topic("orders").open().expect("exists").id().to_string();
    let touched = Arc::new(Mutex::new(Vec::new()));
    let theirs = Arc::clone(&touched);
    disk.on_operation(move |_, operation| {
        let path = operation.path.display().to_string();
        theirs.lock().expect("no panic").extend((path.contains(&id) && path.ends_with(".log")).then_some(path));
    });
    close(builder(&disk, &clock).cluster(alone()).open().expect("converted"));
    assert_eq!(*touched.lock().expect("no panic"), [""; 0]);
    assert_eq!(builder(&disk, &clock).open().expect_err("a node's directory").kind(), "member_directory");
    check(&builder(&disk, &clock).cluster(alone()).open().expect("restarted"), &clock);
}

#[test]
fn power_cut_at_any_operation_of_a_conversion_loses_nothing() {
    let disk = simulated_fs();
    let clock = filled(&disk);
    let small_log = || alone().log_segment_bytes(64 << 10);
    let images = Arc::new(Mutex::new((Vec::new(), BTreeSet::new())));
    let theirs = Arc::clone(&images);
    disk.on_operation(move |disk, operation| {
        let (images, seen) = &mut *theirs.lock().expect("no panic");
        // With seed 0 no unsynced change survives. Other seeds keep a random part, and rarely give the same files twice.
        for seed in [0, disk.operations()].into_iter().filter(|seed| seed.is_multiple_of(8)) {
            let image = disk.crash(seed);
            let files = image.files().into_iter().filter(|path| !path.ends_with("LOCK") && !path.ends_with("activity"));
            let checksum = |path| crc_fast::crc32_iscsi(&image.read_file(path).expect("a file"));
            if seen.insert(Vec::from_iter(files.map(|path| (checksum(path.clone()), path)))) {
                images.push((format!("seed {seed} before {operation:?}"), image));
            }
        }
    });
    let node = builder(&disk, &clock).cluster(small_log()).open().expect("converted");
    wait_until("the first election", || status(&node).shards.iter().any(|shard| shard.leader.is_some()));
    disk.on_operation(|_, _| {});
    let (images, mut standalone) = (std::mem::take(&mut images.lock().expect("no panic").0), 0);
    for (when, image) in &images {
        println!("{when} (of {})", images.len());
        let (copy, [before, after]) = (image.kill(), [(); 2].map(|()| Clock::manual(clock.now())));
        match builder(&copy, &before).open() {
            Ok(broker) => (_, standalone) = (check(&broker, &before), standalone + 1),
            Err(error) => assert!(matches!(error, Error::MemberDirectory { .. }), "{error}"),
        }
        check(&builder(image, &after).cluster(small_log()).open().expect("the conversion finishes"), &after);
        assert!(image.read_file("/data/cluster/conversion").is_err() && image.read_file("/data/producers").is_err());
    }
    assert!(0 < standalone && standalone < images.len(), "{standalone} of {} images were standalone", images.len());
}

#[test]
fn state_that_changes_after_a_failed_conversion_is_converted() {
    let (disk, clock) = (Simulated::memory(), new_clock());
    let broker = builder(&disk, &clock).open().expect("a broker");
    let topic = broker.topic("early").create().expect("created");
    topic.producer_builder().build_idempotent("early").expect("built").produce(1, Record::new("job")).expect("sent");
    take(&broker.queue("early").topic("early").build().expect("a queue"), &clock).retry_after(HOUR).expect("parked");
    close(broker);
    disk.on_operation(|disk, operation| {
        if operation.path.ends_with("identity.new") {
            disk.fail(Fault::forever(FaultKind::Eio));
        }
    });
    assert_eq!(builder(&disk, &clock).cluster(alone()).open().expect_err("the commit fails").kind(), "io");
    disk.on_operation(|_, _| {});
    disk.heal();

    let broker = builder(&disk, &clock).open().expect("still standalone");
    clock.advance(HOUR);
    take(&broker.queue("early").topic("early").build().expect("a queue"), &clock).ack().expect("acked");
    fill(&broker, &clock);
    close(broker);
    let node = builder(&disk, &clock).cluster(alone()).open().expect("converted");
    check(&node, &clock);
    assert_eq!(node.queue("early").topic("early").build().expect("a queue").metrics().expect("known").unfinished(), 0);
}

#[test]
fn interrupted_atomic_batch_is_whole_after_conversion() {
    let disk = simulated_fs();
    let broker = builder_on(&disk).open().expect("a broker");
    let create = |name| broker.topic(name).segment_bytes(64 << 10).create().expect("created");
    let (topics, mut batch) = (["debits", "credits"].map(create), AtomicBatch::new());
    for topic in &topics {
        let mut producer = topic.producer().expect("built");
        producer.produce(Record::new(&1_u32.to_be_bytes())).expect("sent");
        batch.produce(&mut producer, Record::new(&7_u32.to_be_bytes())).expect("added");
    }
    // Cut the power when the batch is in the redo log, and before it reaches a topic.
    let ids = topics.each_ref().map(|topic| topic.id().to_string());
    disk.on_operation(move |disk, operation| {
        if ids.iter().any(|id| operation.path.display().to_string().contains(id)) {
            disk.cut_power();
        }
    });
    batch.send().expect("the batch has taken effect");
    let node = builder_on(&disk.crash(0)).cluster(alone()).open().expect("converted");
    assert_eq!([numbers(&node, "debits", 2), numbers(&node, "credits", 2)], [[1, 7], [1, 7]]);
}

#[test]
fn kafka_clients_continue_after_conversion() {
    let (disk, clock) = (Simulated::memory(), new_clock());
    // The second listener has a leader epoch that follows the clock.
    drop(builder(&disk, &clock).open().expect("a broker").listen("127.0.0.1:0").expect("a port"));
    let broker = builder(&disk, &clock).open().expect("a broker");
    let [_, jobs] = ["events", "jobs"].map(|name| broker.topic(name).create().expect("created"));
    let port = broker.listen("127.0.0.1:0").expect("a port");
    let mut loader = TransactionalProducer::new(&[port.addr()], "loader", Duration::from_secs(900));
    for (number, is_committed) in [(1, true), (2, false)] {
        assert_eq!((loader.add("events"), loader.send("events", number), loader.end(is_committed)), (0, 0, 0));
    }
    assert_eq!((loader.add("events"), loader.send("events", 3), loader.commit_offset("copy", "jobs", 1)), (0, 0, 0));
    let mut worker = JobClient::connect(port.addr(), &jobs, "night shift", "member");
    worker.join().expect("joined");
    assert!(worker.fetch(&[0], 1, true).expect("fetched").is_empty());
    [b"first", b"other"].iter().for_each(|value| _ = worker.produce(0, clock.now().0, *value, &[]));
    let taken = worker.fetch(&[0], 2, true).expect("fetched");
    worker.acknowledge(&taken[1], Verdict::Accept).expect("accepted");
    worker.acknowledge(&taken[0], Verdict::Release).expect("released");
    let cluster_id = Metadata::ask_of(port.addr(), "events").expect("metadata").cluster;
    let markers = disk.list(Path::new("/data")).expect("listed");
    let epoch: u64 = markers.iter().find_map(|name| name.strip_prefix("leader-epoch-")?.parse().ok()).expect("F-41");
    close(broker);

    let nodes = outlive_first_node(&disk, &clock);
    assert!(status(&nodes[0]).shards.iter().all(|shard| shard.term > epoch), "{epoch}: {:?}", status(&nodes[0]));
    let ports = Vec::from_iter(nodes.iter().map(|node| node.listen("127.0.0.1:0").expect("a port")));
    loader.nodes = ports.iter().map(|port| port.addr()).collect();
    assert_eq!(Metadata::ask_of(loader.nodes[1], "events").expect("metadata").cluster, cluster_id); // F-55
    assert_eq!((loader.send("events", 4), loader.end(true)), (0, 0), "the open transaction continues");
    let mut reader = Reader::new(&loader.nodes, "events");
    wait_until("all records to be read", || reader.read());
    assert_eq!(reader.numbers, [1, 3, 4]);
    assert_eq!(nodes[0].group("copy").offsets().expect("known")[0].offset, 1);

    let connect = |port: &headwater::Listener| JobClient::connect(port.addr(), &jobs, "night shift", "member");
    let (mut workers, mut taken) = (Vec::from_iter(ports.iter().map(connect)), Vec::new());
    wait_until("the coordinator", || workers.iter_mut().any(|worker| worker.join().is_ok()));
    wait_until("the released job", || {
        clock.advance(Duration::from_millis(2));
        taken.extend(workers.iter_mut().flat_map(|worker| worker.fetch(&[0], 2, true).unwrap_or_default()));
        !taken.is_empty()
    });
    assert_eq!(Vec::from_iter(taken.iter().map(|job| (&job.value[..], job.delivery_count))), [(&b"first"[..], 2)]);
}

#[test]
fn conversion_is_refused_while_a_skipped_loss_is_in_the_log() {
    let (disk, clock) = (Simulated::memory(), new_clock());
    let broker = builder(&disk, &clock).open().expect("a broker");
    let topic = broker.topic("t").create().expect("created");
    topic.producer().expect("a producer").produce(Record::new("lost")).expect("sent");
    close(broker);
    let id = topic.id().to_string();
    for path in disk.files().iter().filter(|path| path.to_string_lossy().contains(&id)) {
        disk.remove(path).expect("removed");
    }
    let broker = builder(&disk, &clock).on_corruption(OnCorruption::Skip).open().expect("a broker");
    let end = broker.topic("t").open().and_then(|topic| topic.offsets(0)).expect("skipped").end;
    close(broker);

    let refusal = builder(&disk, &clock).cluster(alone()).open().expect_err("the log has a gap");
    let remedy = format!("delete the records before offset {end}");
    assert!(refusal.kind() == "invalid_config" && refusal.to_string().contains(&remedy), "{refusal}");
    let broker = builder(&disk, &clock).open().expect("still standalone");
    broker.topic("t").open().and_then(|topic| topic.delete_records_before(0, end)).expect("deleted");
    close(broker);
    close(builder(&disk, &clock).cluster(alone()).open().expect("converted"));
}

#[test]
fn directory_with_data_never_joins_other_nodes() {
    let (disk, at) = (Simulated::memory(), addresses(2));
    let clock = filled(&disk);
    for (seeds, expect) in [(&at[1..], 1), (&at[..], 1), (&at[..], 2)] {
        let cluster = ClusterConfig::new("a", &at[0]).seeds(seeds).bootstrap_expect(expect).insecure();
        let refusal = builder(&disk, &clock).cluster(cluster).open().expect_err("it has data");
        assert!(refusal.kind() == "invalid_config" && refusal.to_string().contains("cannot be merged"), "{refusal}");
    }
    check(&builder(&disk, &clock).open().expect("still standalone"), &clock);
}

#[test]
fn node_without_its_raft_state_is_not_converted() {
    for has_queue in [false, true] {
        let disk = Simulated::memory();
        let node = builder_on(&disk).cluster(alone()).open().expect("a node");
        let topic = node.topic("jobs").create().expect("created");
        match has_queue {
            true => drop(node.queue("workers").topic("jobs").build().expect("a queue")),
            false => drop(topic.producer_builder().build_idempotent("loader").expect("a producer")),
        }
        close(node);
        disk.remove_dir(Path::new("/data/cluster")).expect("removed");
        // Earlier releases wrote no marker (F-56).
        disk.remove(Path::new("/data/cluster-node")).expect("removed");
        let refusal = builder_on(&disk).cluster(alone()).open().expect_err("it was a node").to_string();
        assert!(refusal.contains("`cluster/` is missing"), "{refusal}");
    }
}

/// The copy has the address, the node ID and the visible cluster ID of the member that the other nodes are missing.
#[test]
fn copy_of_a_converted_directory_does_not_mix_with_its_cluster() {
    let (disk, at, clock) = (simulated_fs(), addresses(3), new_clock());
    let broker = builder(&disk, &clock).open().expect("a broker");
    broker.topic("orders").create().expect("created");
    drop(broker.listen("127.0.0.1:0").expect("a port"));
    close(broker);
    let copy = disk.crash(0);
    let convert = |disk| builder(disk, &clock).cluster(ClusterConfig::new("a", &at[0]).insecure()).open();
    let mut nodes = vec![convert(&disk).expect("converted")];
    nodes.extend([join("b", &at[1], &at[0], &clock), join("c", &at[2], &at[0], &clock)]);
    until_placed(&nodes, 3);
    close(nodes.remove(0));
    let second = convert(&copy).expect("converted");
    for number in 0..20_u32 {
        for (node, value) in [(&second, number), (&nodes[0], number + 100)] {
            let mut producer = node.topic("orders").open().expect("exists").producer().expect("built");
            producer.produce(Record::new(&value.to_be_bytes())).expect("sent");
        }
    }
    wait_until("the first node to be missed", || status(&nodes[0]).shards.iter().all(|it| !it.in_sync.contains(&1)));
    assert_eq!(numbers(&second, "orders", 20), Vec::from_iter(0..20));
    assert_eq!(numbers(&nodes[1], "orders", 20), Vec::from_iter(100..120));
    assert_eq!((status(&second).members.len(), status(&second).cluster), (1, status(&nodes[0]).cluster));
}

#[test]
fn forced_recovery_takes_the_inherited_cluster_id_once() {
    let disk = Simulated::memory();
    let clock = filled(&disk);
    let open = |cluster| builder(&disk, &clock).cluster(cluster).open();
    let node = open(alone()).expect("converted");
    let id = status(&node).cluster.expect("an ID");
    close(node);
    close(open(alone().force_new_cluster(&id)).expect("recovered"));
    assert_eq!(open(alone().force_new_cluster(&id)).expect_err("the ID has changed").kind(), "invalid_config");
}

#[test]
fn batch_that_cannot_be_replicated_stops_the_conversion() {
    let disk = Simulated::memory();
    let broker = builder_on(&disk).open().expect("a broker");
    let topic = broker.topic("videos").max_message_bytes(12 << 20).create().expect("created");
    topic.producer().expect("built").produce(Record::new(&vec![7; 9 << 20])).expect("sent");
    close(broker);
    let refusal = builder_on(&disk).cluster(alone()).open().expect_err("too large").to_string();
    assert!(refusal.contains("offset 0 of videos-0"), "{refusal}");
    let broker = builder_on(&disk).open().expect("still standalone");
    broker.topic("videos").open().expect("exists").delete_records_before(0, 1).expect("deleted");
    broker.close(TEST_TIMEOUT).expect("closed");
    builder_on(&disk).cluster(alone()).open().expect("converted");
}

#[test]
fn topic_settings_reach_the_other_nodes() {
    let (disk, clock) = (Simulated::memory(), new_clock());
    let broker = builder(&disk, &clock).open().expect("a broker");
    let mut config = TopicConfig::default();
    (config.partitions, config.min_insync_replicas, config.max_message_bytes) = (2, 2, 5000);
    let topic = |name| broker.topic(name).config(config.clone());
    let topics =
        [topic("plain").retention(Retention::UNTIL_CONSUMED).flush_interval(HOUR), topic("ledger").atomic_batches()];
    let expected = topics.map(|topic| topic.create().expect("created").config().expect("known"));
    close(broker);
    let nodes = outlive_first_node(&disk, &clock);
    let [plain, ledger] = ["plain", "ledger"].map(|name| nodes[0].topic(name).open().expect("exists"));
    assert_eq!([plain.config().expect("known"), ledger.config().expect("known")], expected);
    let (mut batch, record) = (AtomicBatch::new(), || Record::new(&[0, 0, 0, 7]));
    let refusal = AtomicBatch::new().produce(&mut plain.producer().expect("built"), record()).expect_err("not atomic");
    assert!(refusal.to_string().contains("before the conversion"), "{refusal}");
    batch.produce(&mut ledger.producer().expect("built"), record()).expect("added");
    batch.send().expect("sent");
    assert_eq!(numbers(&nodes[1], "ledger", 1), [7]);
}

#[test]
fn golden_directories_of_earlier_releases_are_converted() {
    std::thread::scope(|scope| {
        for name in ["v1", "compacted-v2-stubs", "wal-v1"] {
            scope.spawn(move || convert_golden_directory(name));
        }
    });
}

fn convert_golden_directory(name: &str) {
    let contents = |broker: &Broker| {
        let mut all = Vec::new();
        for name in broker.topics().expect("known").iter().filter(|name| !name.is_internal()) {
            let topic = broker.topic(name.as_str()).open().expect("exists");
            let mut reader = topic.consumer(Start::Earliest).build().expect("a reader");
            while let Some(batch) = reader.poll(Duration::ZERO).expect("polled") {
                all.extend(batch.iter().map(|it| (topic.id(), it.offset(), it.value().to_vec())));
            }
        }
        all.sort();
        all
    };
    let (disks, clock) = ([(); 2].map(|()| Simulated::memory()), Clock::manual(Timestamp(1_700_000_000_000)));
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name);
    for line in std::fs::read_to_string(golden.join("sizes")).expect("the list of files").lines() {
        let (size, name) = line.split_once(' ').expect("a size and a name");
        let (mut bytes, path) = (std::fs::read(golden.join(name)).expect("a file"), Path::new("/data").join(name));
        bytes.resize(size.parse().expect("a size"), 0);
        for disk in &disks {
            disk.create_dir(path.parent().expect("a directory")).expect("created");
            disk.create(&path).and_then(|file| file.write_at(&bytes, 0)).expect("copied");
        }
    }
    let expected = contents(&builder(&disks[0], &clock).open().expect("a broker"));
    assert!(!expected.is_empty());
    assert_eq!(contents(&outlive_first_node(&disks[1], &clock)[0]), expected, "{name}");
}
