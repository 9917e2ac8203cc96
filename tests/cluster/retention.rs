//! Retention on the replicas of a partition.

use std::time::Duration;

use headwater::time::Clock;
use headwater::{Broker, ClusterConfig, JobOptions, Record, Retention, Start, Timestamp};

use crate::placement::Machines;
use crate::ports::addresses;
use crate::{read_numbers, until};

#[test]
fn replicas_apply_retention_to_unopened_topics_after_restart() {
    const DAY: Duration = Duration::from_secs(86_400);
    let (seeds, clock) = (addresses(3), Clock::manual(Timestamp(1_700_000_000_000)));
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let open = |at: usize| {
        let cluster = ClusterConfig::new(["a", "b", "c"][at], &seeds[at]).seeds(&seeds).bootstrap_expect(3).shards(1);
        let builder = Broker::builder().data_dir(dirs[at].path()).min_free_bytes(0).clock(clock.clone());
        builder.housekeeping_interval(Duration::from_millis(20)).cluster(cluster.insecure()).open().expect("a node")
    };
    let nodes: Vec<_> = (0..3).map(open).collect();
    let topic = nodes[0]
        .topic("t")
        .segment_bytes(100_000)
        .retention(Retention::forever().max_age(DAY))
        .create()
        .expect("created");
    topic
        .producer()
        .expect("a producer")
        .produce(Record::new(&7_u32.to_be_bytes()).timestamp(Timestamp(-1)))
        .expect("sent");
    for node in &nodes {
        assert_eq!(read_numbers(node, "t", 1), [7]);
        assert_eq!(node.housekeep().expect("housekeeping").segments_rolled, 0);
        assert_eq!(node.topic("t").open().expect("exists").config().expect("known"), topic.config().expect("known"));
    }
    let segment = format!("topics/{}-0/{:020}.log", topic.id(), 0);
    let copies = || dirs.iter().filter(|dir| dir.path().join(&segment).exists()).count();
    nodes.into_iter().for_each(|node| node.close(Duration::from_secs(30)).expect("closed"));
    assert_eq!(copies(), 3);

    clock.advance(2 * DAY);
    let _nodes: Vec<_> = (0..3).map(open).collect();
    until("the deletion on all replicas", || copies() == 0);
}

#[test]
fn raised_default_applies_before_any_retention() {
    const DAY: Duration = Duration::from_secs(86_400);
    let (machines, clock) = (Machines::new(), Clock::manual(Timestamp(1_700_000_000_000)));
    let defaults = |days| {
        let mut config = headwater::TopicConfig::default();
        config.retention = Retention::days(days);
        config.into_defaults()
    };
    let open_all = |days| {
        [0, 1, 2].map(|at| {
            let builder = machines.builder(at).clock(clock.clone()).housekeeping_interval(Duration::from_millis(5));
            builder.topic_defaults(defaults(days)).cluster(machines.cluster(at)).open().expect("a node")
        })
    };
    let names = Vec::from_iter((0..12).map(|number| format!("t{number}")));
    let nodes = open_all(1);
    crate::placement::until_spread(&nodes);
    for name in &names {
        let topic = nodes[0].topic(name).config(defaults(1)).create().expect("created");
        topic.producer().expect("a producer").produce(Record::new(&7_u32.to_be_bytes())).expect("sent");
    }
    nodes.into_iter().for_each(|node| node.close(Duration::from_secs(30)).expect("closed"));

    clock.advance(2 * DAY);
    let nodes = open_all(9);
    for name in &names {
        let age = || nodes[0].topic(name).open().ok()?.config().expect("known").retention.age;
        until("the new default", || age() == Some(9 * DAY));
        assert_eq!(read_numbers(&nodes[0], name, 1), [7], "{name}");
    }
}

#[test]
fn full_disk_budget_rejects_sends_until_records_are_consumed() {
    let dir = tempfile::tempdir().expect("a directory");
    let builder = Broker::builder().data_dir(dir.path()).min_free_bytes(0).disk_budget(2 << 20);
    let node = builder.cluster(ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure()).open().expect("a node");
    let topic = node.topic("t").segment_bytes(64 << 10).retention(Retention::forever().until_consumed());
    let topic = topic.create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    let mut send = || producer.produce(Record::new(&[0; 60_000])).map(drop);
    let refused = (0..60).find_map(|_| {
        node.housekeep().expect("housekeeping");
        send().err()
    });
    assert!(refused.as_ref().is_some_and(|error| error.is_full()), "{refused:?}");
    let offsets = topic.offsets(0).expect("exists");
    assert!(offsets.start == 0 && offsets.end > 10, "{offsets:?}");

    let mut consumer = node.consumer("g", Start::Earliest).topics(["t"]).build().expect("a consumer");
    let mut read = 0;
    while read < offsets.end {
        let batch = consumer.poll(Duration::from_secs(30)).expect("polled").expect("more records");
        read += batch.len() as u64;
        batch.commit().expect("committed");
    }
    until("the deletion", || node.housekeep().is_ok() && topic.offsets(0).is_ok_and(|left| left.start > 10));
    until("space for a send", || send().is_ok());
}

#[test]
fn erased_records_leave_every_node() {
    // F-70
    const MINUTE: Duration = Duration::from_secs(60);
    let (machines, clock) = (Machines::new(), Clock::manual(Timestamp(1_700_000_000_000)));
    let open = |at: usize| {
        let builder = machines.builder(at).clock(clock.clone()).housekeeping_interval(Duration::from_millis(50));
        builder.cluster(machines.cluster(at).shards(1)).open().expect("a node")
    };
    let has = |at: usize, dir: &str, text: &str| {
        let disk = &machines.disks[at];
        let mut files = disk.files().into_iter().filter(|path| path.starts_with(dir));
        let used = |bytes: Vec<u8>| Vec::from_iter(bytes.chunks(4096).filter(|page| **page != [0; 4096])).concat();
        files.any(|path| disk.read_file(path).is_ok_and(|bytes| String::from_utf8_lossy(&used(bytes)).contains(text)))
    };
    let mut nodes = Vec::from_iter((0..3).map(open));
    let shards = || nodes[0].cluster().expect("a cluster").status().shards;
    until("three voters", || shards().first().is_some_and(|shard| shard.voters.len() == 3));
    let topic = nodes[0].topic("t").segment_bytes(64 << 10).create().expect("created");
    let (mut producer, seven) = (topic.producer().expect("a producer"), 7_u32.to_be_bytes());
    producer.send_batch(&[Record::new("private-record"), Record::new(&seven)]).expect("sent");
    until("every replica", || (0..3).all(|at| has(at, "/data/topics", "private-record")));
    // This node misses the deletion, and gets it with a snapshot.
    nodes.remove(2).close(MINUTE).expect("closed");
    topic.delete_records_before(0, 1).expect("deleted");
    until("the erasure in the partitions", || !(0..2).any(|at| has(at, "/data/topics", "private-record")));
    assert!((0..2).all(|at| has(at, "/data/cluster/log", "private-record")), "recent entries are for followers");
    clock.advance(20 * MINUTE);
    until("the erasure in the Raft log", || !(0..2).any(|at| has(at, "/data", "private-record")));
    nodes.push(open(2));
    until("the erasure after a restart", || !has(2, "/data", "private-record"));
    nodes.iter().for_each(|node| assert_eq!(read_numbers(node, "t", 1), [7]));

    // The copy of a waiting job, whose queue is closed when its topic is deleted.
    let (jobs, delay) = (nodes[0].topic("jobs").segment_bytes(64 << 10), JobOptions::new().delay(10_000 * MINUTE));
    let jobs = jobs.create().expect("created");
    jobs.producer().expect("a producer").produce(Record::new("private-job").job(&delay)).expect("sent");
    let queue = nodes[0].queue("workers").topic("jobs").build().expect("a queue");
    let own_files = format!("/data/topics/{}-0", jobs.id());
    until("the copy", || {
        clock.advance(Duration::from_secs(1));
        assert!(queue.take(Duration::ZERO).expect("a take").is_none());
        let mut others = machines.disks[0].files().into_iter().filter(|path| !path.starts_with(&own_files));
        others.any(|path| path.starts_with("/data/topics") && has(0, &path.to_string_lossy(), "private-job"))
    });
    drop(queue);
    nodes[0].delete_topic("jobs").expect("deleted");
    until("the erasure in the job store", || {
        clock.advance(MINUTE);
        !(0..3).any(|at| has(at, "/data", "private-job"))
    });
}
