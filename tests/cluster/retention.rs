//! Retention on the replicas of a partition.

use std::time::Duration;

use headwater::time::Clock;
use headwater::{Broker, ClusterConfig, Record, Retention, Start, Timestamp};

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
    let topic =
        nodes[0].topic("t").segment_bytes(100_000).retention(Retention::forever().age(DAY)).create().expect("created");
    topic
        .producer()
        .expect("a producer")
        .send(Record::new(&7_u32.to_be_bytes()).timestamp(Timestamp(-1)))
        .expect("sent");
    for node in &nodes {
        assert_eq!(read_numbers(node, "t", 1), [7]);
        assert_eq!(node.housekeep().expect("housekeeping").segments_rolled, 0);
        assert_eq!(node.topic("t").open().expect("exists").config(), topic.config());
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
fn full_disk_budget_rejects_sends_until_records_are_consumed() {
    let dir = tempfile::tempdir().expect("a directory");
    let builder = Broker::builder().data_dir(dir.path()).min_free_bytes(0).disk_budget(2 << 20);
    let node = builder.cluster(ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure()).open().expect("a node");
    let topic = node.topic("t").segment_bytes(64 << 10).retention(Retention::forever().until_consumed());
    let topic = topic.create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    let mut send = || producer.send(Record::new(&[0; 60_000])).map(drop).map_err(|refused| refused.error);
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
