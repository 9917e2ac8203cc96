//! Tests of share groups over sockets: long polls, closed connections, and a queue that moves between nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use super::support::{Cluster, Connection, TIMEOUT, until};
use crate::broker::Broker;
use crate::common::config::Start;
use crate::common::record::Record;
use crate::kafka::share::testing::{
    ACCEPT, RELEASE, RENEW, alter_request, fetch_of, heartbeat_of, offsets_request, ranges,
};
use crate::queue::builder::metrics;
use crate::wire::protocol::messages::share_fetch::{ShareFetchRequest, ShareFetchResponse};
use crate::wire::protocol::messages::share_groups::{
    AlterShareGroupOffsetsResponse, DescribeShareGroupOffsetsResponse, ShareGroupHeartbeatResponse,
};

#[test]
fn waiting_fetch_wakes_for_a_record_a_release_a_disconnect_and_a_lock_timeout() {
    let broker = Broker::in_memory().unwrap();
    let topic = broker.topic("t").create().unwrap();
    let (listener, id) = (broker.listen("127.0.0.1:0").unwrap(), topic.id().0.to_be_bytes());
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(|member| {
        let mut connection = Connection::to(listener.addr());
        assert_eq!(connection.ask::<ShareGroupHeartbeatResponse<'_>>(&heartbeat_of(member, 0), 1).error_code, 0);
        assert_eq!(ranges(&connection.ask(&fetch_of(member, 0, id, &[0], &[]), 2)), []);
        connection
    });
    let long_poll =
        |member, epoch| ShareFetchRequest { max_wait_ms: i32::MAX, ..fetch_of(member, epoch, id, &[0], &[]) };
    a.send(&long_poll("a", 1), 2);
    topic.producer().unwrap().produce(Record::new("job")).unwrap();
    assert_eq!(ranges(&a.receive(2).unwrap()), [(0, 0, 1)]);

    b.send(&long_poll("b", 1), 2);
    let release = ShareFetchRequest { max_records: 0, ..fetch_of("a", 2, id, &[0], &[(0, 0, &[RELEASE])]) };
    assert_eq!(ranges(&a.ask(&release, 2)), []);
    assert_eq!(ranges(&b.receive(2).unwrap()), [(0, 0, 2)]);

    c.send(&long_poll("c", 1), 2);
    drop(b);
    assert_eq!(ranges(&c.receive(2).unwrap()), [(0, 0, 3)]);
    assert_eq!(metrics(&broker)[0].1.expired, 0, "the closed connection released the record, not its lock");

    broker.set_group_config("g", &[("share.record.lock.duration.ms", "1000")]);
    a.send(&long_poll("a", 3), 2);
    let renew = fetch_of("c", 2, id, &[0], &[(0, 0, &[RENEW])]);
    assert_eq!(ranges(&c.ask(&ShareFetchRequest { is_renew_ack: true, max_records: 0, max_bytes: 0, ..renew }, 2)), []);
    assert_eq!(ranges(&a.receive(2).unwrap()), [(0, 0, 4)]);
}

/// A partition and an offset.
type Job = (u32, u64);

/// Asks each running node until the coordinator accepts a heartbeat of the member `m`.
fn join(cluster: &Cluster) {
    let accepts =
        |node| cluster.connect(node).ask::<ShareGroupHeartbeatResponse<'_>>(&heartbeat_of("m", 0), 1).error_code == 0;
    until("the coordinator", || cluster.running().into_iter().any(accepts).then_some(()));
}

/// Fetches one batch from each partition of the topic, at its leader. Returns the jobs, after accepting them.
fn work(cluster: &Cluster, id: [u8; 16]) -> Vec<Job> {
    let mut jobs = Vec::new();
    for (node, partition) in cluster.running().into_iter().flat_map(|node| (0..3).map(move |at| (node, at))) {
        let mut connection = cluster.connect(node);
        let fetch = ShareFetchRequest { max_records: 1, ..fetch_of("m", 0, id, &[partition], &[]) };
        let response: ShareFetchResponse<'_> = connection.ask(&fetch, 2);
        for (first, last, _) in ranges(&response) {
            assert!(!response.responses[0].partitions[0].records.is_empty());
            jobs.extend((first..=last).map(|offset| (partition.cast_unsigned(), offset.cast_unsigned())));
            let accept =
                ShareFetchRequest { max_records: 0, ..fetch_of("m", 1, id, &[partition], &[(first, last, &[ACCEPT])]) };
            // If this fails, the job is delivered again.
            let _: ShareFetchResponse<'_> = connection.ask(&accept, 2);
        }
    }
    jobs
}

/// Returns the group's lag, if a coordinator knows it for all three partitions.
fn lag(cluster: &Cluster) -> Option<i64> {
    cluster.running().into_iter().find_map(|node| {
        let response: DescribeShareGroupOffsetsResponse<'_> = cluster.connect(node).ask(&offsets_request(), 1);
        let partitions = &response.groups[0].topics.iter().find(|topic| topic.topic_name == "t")?.partitions;
        (partitions.len() == 3 && partitions.iter().all(|it| it.lag >= 0))
            .then(|| partitions.iter().map(|it| it.lag).sum())
    })
}

#[test]
fn members_share_a_queue_with_a_worker_on_any_node_and_outlive_it() {
    const JOBS_PER_PARTITION: u64 = 20;
    let mut cluster = Cluster::start(3);
    let settings = [("share.auto.offset.reset", "earliest"), ("share.record.lock.duration.ms", "5000")];
    cluster.broker(0).set_group_config("g", &settings);
    for node in 0..3 {
        let lock = || cluster.broker(node).group_config("g").share_record_lock_duration;
        until("the settings", || (lock() == Duration::from_secs(5)).then_some(()));
    }
    let topic = cluster.broker(0).topic("t").open().unwrap();
    let (id, mut producer) = (topic.id().0.to_be_bytes(), topic.producer().unwrap());
    let all: BTreeSet<Job> = (0..3).flat_map(|at| (0..JOBS_PER_PARTITION).map(move |offset| (at, offset))).collect();
    for (partition, _) in &all {
        until("a send", || producer.produce(Record::new("job").partition(*partition)).ok());
    }
    drop((topic, producer));
    join(&cluster);
    let work_once = |cluster: &Cluster| until("a job", || Some(work(cluster, id)).filter(|jobs| !jobs.is_empty()));
    let mut done = BTreeSet::from_iter(work_once(&cluster));

    let empty = until("a topic", || cluster.broker(0).topic("empty").open_or_create().ok()).id().0.to_be_bytes();
    for node in 0..3 {
        // An idle member keeps the queue open on its previous node, which has to hand it over.
        let mut idle = [0, 1, 2].map(|node| cluster.connect(node));
        idle.iter_mut()
            .for_each(|it| drop(it.ask::<ShareFetchResponse<'_>>(&fetch_of("idle", 0, empty, &[0], &[]), 2)));
        let (queue, job) = until("the worker's job", || {
            let built = cluster.broker(node).queue("g").topic("t").build();
            assert!(built.as_ref().err().is_none_or(|error| error.kind() != "group_in_use"), "{built:?}");
            let queue = built.ok()?;
            let job = queue.take(TIMEOUT).ok()??;
            Some((queue, job))
        });
        done.extend(work_once(&cluster));
        done.insert((job.partition(), job.offset()));
        // If this fails, the job is delivered again.
        let _ = job.ack();
        drop(queue);
    }

    cluster.stop_node(2);
    until("all jobs to be finished", || {
        done.extend(work(&cluster, id));
        (lag(&cluster)? == 0).then_some(())
    });
    assert!(done.is_superset(&all), "never delivered: {:?}", all.difference(&done));

    let resets = |node| {
        let mut connection = cluster.connect(node);
        let _: ShareGroupHeartbeatResponse<'_> = connection.ask(&heartbeat_of("m", -1), 1);
        let response: AlterShareGroupOffsetsResponse<'_> = connection.ask(&alter_request(1, 0), 0);
        response.error_code == 0 && response.responses[0].partitions[0].error_code == 0
    };
    until("the reset", || cluster.running().into_iter().any(resets).then_some(()));
    until("the first job again", || work(&cluster, id).contains(&(1, 0)).then_some(()));
}

#[test]
fn consumer_on_any_node_cannot_join_a_share_group() {
    let cluster = Cluster::start(1);
    join(&cluster);
    for node in 0..3 {
        let error = until("a refusal", || {
            let built = cluster.broker(node).consumer("g", Start::Earliest).topics(["t"]).build();
            built.err().filter(|error| !error.is_retriable())
        });
        assert!(error.kind() == "inconsistent_group" && error.to_string().contains("it is a share group"), "{error}");
    }
}

#[cfg(feature = "cli")]
#[test]
fn listing_groups_fails_while_a_node_in_the_metadata_is_unreachable() {
    use std::io::ErrorKind;
    use std::net::TcpStream;

    use crate::remote::client::{Client, ClientError, Dial, Stream};

    let cluster = Cluster::start(1);
    let unreachable = cluster.address(1).to_string();
    until("the listing to fail", || {
        let refused = unreachable.clone();
        let dial: Dial = Box::new(move |address, _| match address == refused {
            true => Err(ErrorKind::ConnectionRefused.into()),
            false => TcpStream::connect(address).map(|stream| Box::new(stream) as Box<dyn Stream>),
        });
        let error = Client::connect(vec![cluster.address(0).to_string()], dial, None).ok()?.groups().err()?;
        (error.may_pass() && matches!(&error, ClientError::Io { address, .. } if *address == unreachable)).then_some(())
    });
}
