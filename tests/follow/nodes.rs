//! Followers of the directories of cluster nodes.

use std::path::Path;
use std::time::Duration;

use headwater::{Broker, ClusterConfig, Error, Follower, Record, Start};

use crate::isolation::{expect, follow_committed};
use crate::ports::addresses;
use crate::support::{SMALL, TEST_TIMEOUT, close, directory, wait_until};
use crate::transactional_producer::TransactionalProducer;

/// The number of shards, and also of partitions, so that each shard has one partition.
const SHARDS: u32 = 4;

fn open_node(dir: &Path, cluster: ClusterConfig) -> Broker {
    Broker::builder().data_dir(dir).cluster(cluster.shards(SHARDS).insecure()).open().expect("a node")
}

#[test]
fn every_node_of_three_shows_the_committed_transactions() {
    let (dirs, seeds) = ([(); 3].map(|()| directory()), addresses(3));
    let open = |at: usize| {
        open_node(dirs[at].path(), ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds).bootstrap_expect(3))
    };
    let nodes = [0, 1, 2].map(open);
    let ports = nodes.each_ref().map(|node| node.listen("127.0.0.1:0").unwrap());
    nodes[0].topic("t").create().unwrap();
    let mut followers = dirs.each_ref().map(|dir| {
        let follower = Follower::open(dir.path()).unwrap();
        wait_until("the topic", || follower.offsets("t", 0).is_ok());
        assert!(follower.is_cluster_node());
        follow_committed(dir.path(), Start::Earliest)
    });
    let mut producer = TransactionalProducer::new(&ports.each_ref().map(|port| port.addr()), "first");
    producer.send(0);
    producer.abort();
    producer.send(2);
    producer.commit();
    producer.send(4);
    followers.iter_mut().for_each(|follower| expect(follower, &[2]));
    producer.commit();
    followers.iter_mut().for_each(|follower| expect(follower, &[4]));
}

#[test]
fn partition_that_moves_is_an_error_on_the_old_node_and_readable_on_the_new() {
    let (dirs, seeds) = ([(); 4].map(|()| directory()), addresses(4));
    let config = |at: usize| ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds[..3]).replication_factor(3);
    let mut nodes = Vec::from([0, 1, 2].map(|at| open_node(dirs[at].path(), config(at).bootstrap_expect(3))));
    let mut producer = nodes[0].topic("t").partitions(SHARDS).create().unwrap().producer().unwrap();
    for partition in 0..SHARDS {
        producer.produce(Record::new("paid").partition(partition)).unwrap();
    }
    drop(producer);
    let mut waiting = [0, 1, 2].map(|at| {
        let follower = Follower::open(dirs[at].path()).unwrap();
        let has_record = |partition| follower.offsets("t", partition).is_ok_and(|offsets| offsets == (0..1));
        wait_until("the replicas", || (0..SHARDS).all(has_record));
        follower.consumer(Start::Latest).topics(["t"]).build().unwrap()
    });

    let _fourth = open_node(dirs[3].path(), config(3));
    let mut lost = None;
    wait_until("a shard to move", || {
        lost = waiting.iter_mut().enumerate().find_map(|(at, consumer)| match consumer.poll(Duration::ZERO) {
            Ok(None) => None,
            Ok(Some(batch)) => panic!("{} records were read twice", batch.len()),
            Err(Error::NotOnThisNode { partition, .. }) => Some((at, partition.partition)),
            Err(error) => panic!("{error}"),
        });
        lost.is_some()
    });
    let (at, moved) = lost.unwrap();
    let new = Follower::open(dirs[3].path()).unwrap();
    wait_until("the new replica", || match new.offsets("t", moved) {
        Ok(offsets) => {
            assert_eq!(offsets, 0..1, "an incomplete replica must not look empty");
            true
        }
        Err(Error::NotOnThisNode { .. } | Error::UnknownTopic { .. }) => false,
        Err(error) => panic!("{error}"),
    });
    let mut reader = new.consumer(Start::Earliest).assign("t", [moved]).build().unwrap();
    assert_eq!(reader.poll(TEST_TIMEOUT).unwrap().unwrap().iter().next().unwrap().value(), b"paid");

    close(nodes.remove(at));
    let old = Follower::open(dirs[at].path()).unwrap();
    assert!(old.topics().unwrap().iter().any(|topic| topic.as_str() == "t"));
    assert_eq!(old.offsets("t", moved).unwrap_err().kind(), "not_on_this_node");
    assert_eq!(old.consumer(Start::Earliest).topics(["t"]).build().unwrap_err().kind(), "not_on_this_node");
}

#[test]
fn records_that_were_deleted_before_a_node_got_them_are_out_of_range() {
    // The log of the last node lacks 1..6. Records remain after the deleted ones, or none do.
    for start in [4, 6] {
        let (dirs, seeds) = ([(); 3].map(|()| directory()), addresses(3));
        let open = |at: usize| {
            let config = ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds);
            let config = config.bootstrap_expect(3).shards(1).log_segment_bytes(SMALL).insecure();
            Broker::builder().data_dir(dirs[at].path()).cluster(config).open().unwrap()
        };
        let [first, _second, last] = [0, 1, 2].map(open);
        let (topic, dir) = (first.topic("t").segment_bytes(SMALL).create().unwrap(), dirs[2].path());
        let follower = Follower::open(dir).unwrap();
        let wait_for = |log: std::ops::Range<u64>| {
            wait_until("the replica", || follower.offsets("t", 0).is_ok_and(|offsets| offsets == log))
        };
        let send = || topic.producer().unwrap().produce(Record::new("paid")).map(drop).unwrap();
        send();
        wait_for(0..1);
        close(last);
        let partition = dir.join("topics").join(format!("{}-0", topic.id()));
        let paths = ["control", "00000000000000000000.log"].map(|name| partition.join(name));
        let old = paths.each_ref().map(|path| std::fs::read(path).unwrap());
        let last = open(2);
        (1..6).for_each(|_| send());
        topic.delete_records_before(0, start).unwrap();
        wait_for(start..6);
        // After a Raft snapshot, the node cannot replay the records. The first may have begun before the deletion.
        let mut ballast = first.topic("ballast").create().unwrap().producer().unwrap();
        let snapshot = || std::fs::read(dir.join("cluster/shard-0")).ok();
        for _ in 0..2 {
            let before = snapshot();
            wait_until("a snapshot", || ballast.produce(Record::new(&[0; 20_000])).is_ok() && snapshot() != before);
        }
        close(last);
        paths.iter().zip(&old).for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
        let last = open(2);
        wait_for(start..6);
        close(last);
        // This is the state after the node has filled the gap and before it has moved its log start offset.
        std::fs::write(&paths[0], &old[0]).unwrap();
        for mut consumer in
            [follower.consumer(Start::Earliest).topics(["t"]).build().unwrap(), follow_committed(dir, Start::Earliest)]
        {
            assert_eq!(consumer.poll(Duration::ZERO).unwrap().unwrap().len(), 1);
            let error = consumer.poll(Duration::ZERO).map(|batch| batch.map(|batch| batch.len())).unwrap_err();
            let Error::OffsetOutOfRange { partition, offset: 1, first, end: 6 } = error else { panic!("{error}") };
            assert_eq!(first, start);
            consumer.seek(&partition, first).unwrap();
            assert_eq!(consumer.poll(Duration::ZERO).unwrap().map_or(0, |batch| batch.len() as u64), 6 - start);
        }
    }
}
