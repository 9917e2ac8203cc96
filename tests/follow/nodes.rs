//! Followers of the directories of cluster nodes.

use std::path::Path;
use std::time::Duration;

use headwater::{Broker, ClusterConfig, Error, Follower, Record, Start};

use crate::isolation::{expect, follow_committed};
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, close, directory, wait_until};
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
        producer.send(Record::new("paid").partition(partition)).unwrap();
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
