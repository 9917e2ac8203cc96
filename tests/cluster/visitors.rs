//! Cluster clients, which use a cluster without joining it: producing and consuming while their node stops, and the
//! operations that they do not support.

use std::time::Duration;

use headwater::{Broker, Error, Record, Retention, Start};

use super::{addresses, open, send_numbers, until};

const RECORDS: u32 = 3000;

fn number(record: &headwater::RecordView<'_>) -> u32 {
    u32::from_be_bytes(record.value().try_into().expect("four bytes"))
}

#[test]
fn cluster_client_shares_topics_and_groups_with_nodes() {
    let seeds = addresses(2);
    let nodes: Vec<_> = ["a", "b"].iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    let remote = Broker::connect(&seeds[1..]).insecure().open().expect("connected");
    let orders = remote.topic("orders").partitions(2).create().expect("created");
    send_numbers(&orders, 0..100);
    let ends = |topic: &headwater::Topic| (0..2).map(|at| topic.offsets(at).expect("queried").end).sum::<u64>();
    assert_eq!(ends(&orders), 100);
    until("the topic", || nodes[0].topic("orders").open().is_ok());
    let theirs = nodes[0].topic("orders").open().expect("exists");
    until("all records", || ends(&theirs) == 100);

    // The client sees changes that are made on the nodes.
    theirs.alter(|config| (config.partitions, config.retention) = (3, Retention::bytes(10 << 30))).expect("altered");
    until("the settings", || {
        orders.config().expect("known").retention.bytes.is_some() && orders.config().expect("known").partitions == 3
    });
    nodes[1].topic("gone").create().expect("created");
    until("the other topic", || remote.topics().expect("known").len() == 2);
    let gone = remote.topic("gone").open().expect("exists");
    let mut reader = gone.consumer(Start::Earliest).build().expect("a reader");
    nodes[1].delete_topic("gone").expect("deleted");
    until("the consumer to see the deletion", || {
        matches!(reader.poll(Duration::from_secs(1)), Err(Error::TopicDeleted { .. }))
    });

    // Records that the group committed through the client are not delivered again on a node.
    let billing = |broker: &Broker| broker.consumer("billing", Start::Earliest).topics(["orders"]).build();
    let mut consumer = billing(&remote).expect("a member");
    let mut seen = 0;
    while seen < 100 {
        let batch = consumer.poll(Duration::from_secs(30)).expect("polled").expect("more records");
        seen += batch.len();
        batch.commit().expect("committed");
    }
    assert_eq!((seen, consumer.lag()), (100, 0));
    drop(consumer);
    theirs.producer().expect("a producer").produce(Record::new(&100_u32.to_be_bytes())).expect("sent");
    let mut consumer = billing(&nodes[0]).expect("a member");
    let batch = consumer.poll(Duration::from_secs(30)).expect("polled").expect("at least one");
    assert_eq!(batch.iter().map(|record| number(&record)).collect::<Vec<_>>(), [100]);

    let mut reader = orders.consumer(Start::Earliest).build().expect("a reader");
    let first = orders.offsets(0).expect("queried");
    assert_eq!(orders.delete_records_before(0, first.end).expect("deleted"), first.end);
    let refused = orders.delete_records_before(0, first.end + 1).expect_err("the offset is past the log end");
    assert!(matches!(refused, Error::OffsetOutOfRange { .. }), "{refused}");
    until("the open consumer to get an out-of-range error", || {
        matches!(reader.poll(Duration::ZERO), Err(Error::OffsetOutOfRange { .. }))
    });
    let refused = orders.consumer(Start::Offset(first.end + 7)).build().expect_err("the offset is past the log end");
    assert!(matches!(refused, Error::OffsetOutOfRange { .. }), "{refused}");
}

#[test]
fn cluster_client_is_not_a_member_and_rejects_member_operations() {
    let seeds = addresses(1);
    let node = open("a", &seeds[0], &seeds);
    let remote = Broker::connect(&seeds).insecure().open().expect("connected");
    let orders = remote.topic("orders").create().expect("created");
    let cluster = remote.cluster().expect("a cluster");
    let refused = [
        cluster.remove("a").expect_err("a client cannot remove nodes"),
        cluster.leave(Duration::from_secs(1)).expect_err("a client cannot leave"),
        remote.queue("mailers").topic("orders").build().map(drop).expect_err("a client has no queues"),
        remote.listen("127.0.0.1:0").map(drop).expect_err("a client cannot listen"),
        orders
            .producer_builder()
            .build_idempotent("loader")
            .map(drop)
            .expect_err("a client has no idempotent producers"),
    ];
    for refused in refused {
        assert!(matches!(refused, Error::Unsupported { .. }), "{refused}");
    }
    assert!(matches!(remote.topic("__headwater_own").create(), Err(Error::InvalidName(_))));
    let status = cluster.status();
    assert_eq!(status.members, node.cluster().expect("a cluster").status().members);
    assert!(status.members.len() == 1 && status.shards.iter().all(|shard| shard.voters == [1]), "{status:?}");

    let unknown = Broker::connect(addresses(1)).insecure().request_timeout(Duration::from_millis(200)).open();
    assert!(matches!(unknown, Err(Error::Timeout { .. })), "{unknown:?}");
    drop(node);
    let remote_orders = remote.topic("orders").open().expect("the topic is cached");
    drop(remote);
    drop(remote_orders);
}

#[test]
fn cluster_client_fails_over_without_loss_duplicates_or_reordering() {
    let seeds = addresses(3);
    let nodes = ["a", "b", "c"].iter().zip(&seeds);
    let mut nodes: Vec<_> = nodes.map(|(name, address)| Some(open(name, address, &seeds))).collect();
    // Use a small read-ahead, so that most records are still unfetched when the node stops.
    let remote = Broker::connect(&seeds).insecure().read_ahead(2 << 10).open().expect("connected");
    let orders = remote.topic("orders").create().expect("created");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Send some records one by one, and the rest in batches that are in flight together.
            send_numbers(&orders, 0..RECORDS / 10);
            let mut producer = orders.producer().expect("a producer");
            let send = |number: u32| producer.produce_nowait(Record::new(&number.to_be_bytes())).expect("taken");
            let tickets: Vec<_> = (RECORDS / 10..RECORDS).map(send).collect();
            for (ticket, offset) in tickets.into_iter().zip(u64::from(RECORDS / 10)..) {
                assert_eq!(ticket.wait().expect("stored"), offset);
            }
        });
        let mut reader = orders.consumer(Start::Earliest).build().expect("a reader");
        let mut next = 0;
        while next < RECORDS {
            let batch = reader.poll(Duration::from_secs(30)).expect("polled").expect("more records");
            for record in &batch {
                assert_eq!((record.offset(), number(&record)), (next.into(), next));
                next += 1;
            }
            drop(batch);
            if next > RECORDS / 20
                && nodes.iter().all(Option::is_some)
                && let Some(leader) = remote.cluster().expect("a cluster").status().leader_of(&orders, 0)
            {
                println!("stopping the leader, node {leader}, after {next} records were read");
                drop(nodes[leader as usize - 1].take());
            }
        }
        assert!(nodes.iter().any(Option::is_none), "no node was stopped");
    });
    assert_eq!(orders.offsets(0).expect("queried"), 0..RECORDS.into());
}

/// Otherwise the consumer would wait forever for records that other nodes have.
#[test]
fn cluster_client_times_out_on_node_without_quorum() {
    let seeds = addresses(3);
    let nodes = ["a", "b", "c"].iter().zip(&seeds);
    let mut nodes: Vec<_> = nodes.map(|(name, address)| open(name, address, &seeds)).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..10);
    until("the topic", || nodes.iter().all(|node| node.topic("orders").open().is_ok()));
    let remote = Broker::connect(&seeds).insecure().request_timeout(Duration::from_secs(5)).open().expect("connected");
    let orders = remote.topic("orders").open().expect("exists");
    let mut reader = orders.consumer(Start::Latest).build().expect("a reader");
    assert!(reader.poll(Duration::ZERO).expect("polled").is_none());
    let mut producer = orders.producer().expect("a producer");
    drop(nodes.drain(..2));
    until("the poll to time out", || matches!(reader.poll(Duration::from_secs(1)), Err(Error::Timeout { .. })));
    drop(producer.produce_nowait(Record::new("never stored")).expect("queued"));
    let error = remote.close(Duration::from_secs(60)).expect_err("the close gives up a record");
    assert!(!error.to_string().contains("closing the broker"), "{error}");
}

#[test]
fn handles_of_cluster_client_work_after_its_broker_is_dropped() {
    let seeds = addresses(1);
    let node = open("a", &seeds[0], &seeds);
    let connect = || Broker::connect(&seeds).insecure().open().expect("connected");
    // Each handle is the only one of its client.
    let mut producer = connect().topic("orders").create().expect("created").producer().expect("a producer");
    producer.produce(Record::new(&7_u32.to_be_bytes())).expect("sent");
    let mut consumer = connect().consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    let batch = consumer.poll(Duration::from_secs(30)).expect("polled").expect("one record");
    assert_eq!(batch.iter().map(|record| number(&record)).collect::<Vec<_>>(), [7]);
    batch.commit().expect("committed");
    let client = connect();
    for listed in [client.acls().list().map(drop), client.quotas().list().map(drop), client.users().list().map(drop)] {
        assert!(matches!(listed, Err(headwater::Error::Unsupported { .. })), "{listed:?}");
    }
    drop(client);
    // A cluster port checks no permissions, so a handle that seemed restricted would not be.
    let restricted = connect().as_principal(headwater::Principal::user("shop"));
    assert!(matches!(restricted, Err(headwater::Error::Unsupported { .. })), "{restricted:?}");
    let orders = connect().topic("orders").open().expect("opened");
    assert_eq!(orders.producer().expect("a producer").produce(Record::new("x")).expect("sent").offset, 1);

    drop(consumer);
    until("the member to leave", || node.group("billing").describe().is_ok_and(|group| group.members.is_empty()));
    // Closing ends the connection although a handle remains.
    let remote = connect();
    let mut producer = remote.topic("orders").open().expect("opened").producer().expect("a producer");
    remote.close(Duration::from_secs(30)).expect("closed");
    assert!(producer.produce(Record::new("late")).expect_err("closed").error.is_closed());
}

/// Polls with a zero timeout until the consumer reports the end, as the manual does. Returns the numbers.
fn read_to_end(consumer: &mut headwater::Consumer) -> Vec<u32> {
    let mut numbers = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("polled") {
        numbers.extend(batch.iter().map(|record| number(&record)));
        if let Err(error) = batch.commit() {
            assert!(matches!(error, Error::NoGroup), "{error}");
        }
    }
    numbers
}

#[test]
fn cluster_client_reads_to_the_end_and_leaves_its_group_on_close() {
    let seeds = addresses(1);
    let node = open("a", &seeds[0], &seeds);
    let orders = node.topic("orders").create().expect("created");
    for run in 0..6 {
        let sent = run * 100..run * 100 + 100;
        send_numbers(&orders, sent.clone());
        let remote = Broker::connect(&seeds).insecure().read_ahead(500).open().expect("connected");
        let mut reader = remote.reader(Start::Earliest).topics(["orders"]).build().expect("a reader");
        assert_eq!(read_to_end(&mut reader), Vec::from_iter(0..sent.end));
        let mut billing = remote.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
        assert_eq!(billing.lag(), 100);
        assert_eq!(read_to_end(&mut billing), Vec::from_iter(sent));
        assert_eq!(billing.lag(), 0);
        // The consumer is still open in every other run.
        let _billing = (run % 2 == 0).then_some(billing);
        remote.close(Duration::from_secs(30)).expect("closed");
        assert_eq!(node.group("billing").describe().expect("described").members, []);
    }
}

#[test]
fn member_without_coordinator_reports_it_and_continues_when_the_cluster_is_back() {
    let seeds = addresses(1);
    let dir = tempfile::tempdir().expect("a directory");
    let start = || {
        let cluster = headwater::ClusterConfig::new("a", &seeds[0]).insecure();
        Broker::builder().data_dir(dir.path()).min_free_bytes(0).cluster(cluster).open().expect("a node")
    };
    let node = start();
    send_numbers(&node.topic("orders").create().expect("created"), 0..10);
    // The timeout is longer than a session, so the consumer loses its partitions before a fetch fails.
    let remote = Broker::connect(&seeds).insecure().request_timeout(Duration::from_secs(8)).open().expect("connected");
    let mut billing = remote.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    assert_eq!(read_to_end(&mut billing).len(), 10);
    node.close(Duration::from_secs(30)).expect("closed");
    until("an error without partitions", || {
        matches!(billing.poll(Duration::from_millis(100)), Err(Error::Timeout { .. })) && billing.positions().is_empty()
    });
    assert_ne!(billing.lag(), 0);

    let node = start();
    send_numbers(&node.topic("orders").open().expect("exists"), 10..11);
    until("the next record", || match billing.poll(Duration::from_millis(100)) {
        Ok(Some(batch)) => batch.iter().map(|record| number(&record)).eq([10]),
        _ => false,
    });
}

#[test]
fn member_continues_after_its_coordinator_is_gone_for_good() {
    let seeds = addresses(3);
    let mut nodes: Vec<_> =
        ["a", "b", "c"].iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    let remote = Broker::connect(&seeds).insecure().open().expect("connected");
    let orders = remote.topic("orders").create().expect("created");
    let mut billing = remote.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    let mut status = headwater::ClusterStatus::default();
    until("a known leader", || {
        status = remote.cluster().expect("a cluster").status();
        !status.is_stale()
    });
    let leader = status.members.iter().find(|member| Some(member.id) == status.shards[0].leader).expect("a leader");
    drop(nodes.remove(seeds.iter().position(|seed| *seed == leader.address).expect("a seed")));
    send_numbers(&orders, 0..1);
    until("a commit", || {
        matches!(billing.poll(Duration::from_secs(1)).map(|it| it.map(|it| it.commit())), Ok(Some(Ok(()))))
    });
}

#[test]
fn cluster_client_does_not_continue_in_a_recovered_cluster() {
    let (seeds, fs) = (addresses(2), headwater::fs::Simulated::new(1));
    let builder = || {
        let cluster = headwater::ClusterConfig::new("a", &seeds[0]).insecure();
        Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).cluster(cluster)
    };
    let node = builder().open().expect("a node");
    let stored = node.topic("orders").create().expect("created");
    let client = Broker::connect(&seeds).insecure().request_timeout(Duration::from_secs(5)).open();
    let mut producer = client.expect("connected").topic("orders").open().unwrap().producer().unwrap();
    producer.produce(Record::new("before")).expect("sent");
    drop(stored);
    node.close(Duration::from_secs(30)).expect("closed");

    // The client tries this node before it belongs to any cluster.
    let joining = headwater::ClusterConfig::new("b", &seeds[1]).seeds(&seeds[..1]).insecure();
    let joining = Broker::builder().in_memory().cluster(joining).open().expect("a node");
    producer.produce(Record::new("during")).expect_err("no node has the topic");

    let plan = builder().plan_recovery(Duration::ZERO).expect("a plan");
    let node = builder().recover(&plan).expect("recovered");
    let orders = node.topic("orders").open().expect("opened");
    assert_eq!(orders.producer().unwrap().produce(Record::new("local")).expect("sent").offset, 1);
    until("the second node to join", || joining.topic("orders").open().is_ok());
    let error = producer.produce(Record::new("after")).expect_err("the cluster ID has changed");
    assert!(error.to_string().contains("leads to another cluster"), "{error}");
    assert_eq!(orders.offsets(0).expect("queried").end, 2);
}
