//! Programs that use a cluster and are no members of it: what they send and read while the node that they talk to goes, and
//! what is not theirs to do.

use std::time::Duration;

use headwater::{Broker, Error, Record, Retention, Start};

use super::{addresses, open, sent, until};

const RECORDS: u32 = 3000;

fn number(record: &headwater::RecordView<'_>) -> u32 {
    u32::from_be_bytes(record.value().try_into().expect("four bytes"))
}

#[test]
fn a_program_that_is_no_member_has_the_same_topics_and_groups() {
    let seeds = addresses(2);
    let nodes: Vec<_> = ["a", "b"].iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    let remote = Broker::connect(&seeds[1..]).insecure().open().expect("reached");
    let orders = remote.topic("orders").partitions(2).create().expect("made");
    sent(&orders, 0..100);
    let ends = |topic: &headwater::Topic| (0..2).map(|at| topic.offsets(at).expect("asked").end).sum::<u64>();
    assert_eq!(ends(&orders), 100);
    until("the topic", || nodes[0].topic("orders").open().is_ok());
    let theirs = nodes[0].topic("orders").open().expect("there");
    until("all records", || ends(&theirs) == 100);

    // What others change is seen here, and the other way round.
    theirs.alter(|config| (config.partitions, config.retention) = (3, Retention::bytes(10 << 30))).expect("altered");
    until("the settings", || orders.config().retention.bytes.is_some() && orders.config().partitions == 3);
    nodes[1].topic("gone").create().expect("made");
    until("the other topic", || remote.topics().len() == 2);
    let gone = remote.topic("gone").open().expect("there");
    let mut reader = gone.consumer(Start::Earliest).build().expect("a reader");
    nodes[1].delete_topic("gone").expect("deleted");
    until("its end", || matches!(reader.poll(Duration::from_secs(1)), Err(Error::TopicDeleted { .. })));

    // What the group has committed here, it does not get there.
    let billing = |broker: &Broker| broker.consumer("billing", Start::Earliest).topics(["orders"]).build();
    let mut consumer = billing(&remote).expect("a member");
    let mut seen = 0;
    while seen < 100 {
        let batch = consumer.poll(Duration::from_secs(30)).expect("polled").expect("there is more");
        seen += batch.len();
        batch.commit().expect("committed");
    }
    assert_eq!((seen, consumer.lag()), (100, 0));
    drop(consumer);
    theirs.producer().expect("a producer").send(Record::new(&100_u32.to_be_bytes())).expect("sent");
    let mut consumer = billing(&nodes[0]).expect("a member");
    let batch = consumer.poll(Duration::from_secs(30)).expect("polled").expect("there is one");
    assert_eq!(batch.iter().map(|record| number(&record)).collect::<Vec<_>>(), [100]);

    let mut reader = orders.consumer(Start::Earliest).build().expect("a reader");
    let first = orders.offsets(0).expect("asked");
    assert_eq!(orders.delete_records_before(0, first.end).expect("deleted"), first.end);
    let refused = orders.delete_records_before(0, first.end + 1).expect_err("the log is not so long");
    assert!(matches!(refused, Error::OffsetOutOfRange { .. }), "{refused}");
    until("who was there to be told", || matches!(reader.poll(Duration::ZERO), Err(Error::OffsetOutOfRange { .. })));
    let refused = orders.consumer(Start::Offset(first.end + 7)).build().expect_err("nobody has that");
    assert!(matches!(refused, Error::OffsetOutOfRange { .. }), "{refused}");
}

#[test]
fn what_is_for_members_is_refused_to_others_and_none_of_them_counts() {
    let seeds = addresses(1);
    let node = open("a", &seeds[0], &seeds);
    let remote = Broker::connect(&seeds).insecure().open().expect("reached");
    let orders = remote.topic("orders").create().expect("made");
    let cluster = remote.cluster().expect("it uses one");
    let refused = [
        cluster.remove("a").expect_err("it has no say"),
        cluster.leave(Duration::from_secs(1)).expect_err("it is in none"),
        remote.queue("mailers").topic("orders").build().map(drop).expect_err("no queues"),
        remote.listen("127.0.0.1:0").map(drop).expect_err("no port"),
        orders.producer_builder().build_idempotent("loader").map(drop).expect_err("no names"),
    ];
    for refused in refused {
        assert!(matches!(refused, Error::Unsupported { .. }), "{refused}");
    }
    assert!(matches!(remote.topic("__own").create(), Err(Error::InvalidName(_))));
    let status = cluster.status();
    assert_eq!(status.members, node.cluster().expect("a cluster").status().members);
    assert!(status.members.len() == 1 && status.shards.iter().all(|shard| shard.voters == [1]), "{status:?}");

    let unknown = Broker::connect(addresses(1)).insecure().request_timeout(Duration::from_millis(200)).open();
    assert!(matches!(unknown, Err(Error::Timeout { .. })), "{unknown:?}");
    drop(node);
    let remote_orders = remote.topic("orders").open().expect("it is known");
    drop(remote);
    drop(remote_orders);
}

#[test]
fn a_reader_and_a_sender_go_on_when_their_node_ends_with_nothing_lost_doubled_or_out_of_order() {
    let seeds = addresses(3);
    let nodes = ["a", "b", "c"].iter().zip(&seeds);
    let mut nodes: Vec<_> = nodes.map(|(name, address)| Some(open(name, address, &seeds))).collect();
    // Little at a time, so that much is still to be read when the node ends.
    let remote = Broker::connect(&seeds).insecure().read_ahead(2 << 10).open().expect("reached");
    let orders = remote.topic("orders").create().expect("made");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Some alone, some in batches that are under way together.
            sent(&orders, 0..RECORDS / 10);
            let mut producer = orders.producer().expect("a producer");
            let send = |number: u32| producer.send_nowait(Record::new(&number.to_be_bytes())).expect("taken");
            let tickets: Vec<_> = (RECORDS / 10..RECORDS).map(send).collect();
            for (ticket, offset) in tickets.into_iter().zip(u64::from(RECORDS / 10)..) {
                assert_eq!(ticket.wait().expect("stored"), offset);
            }
        });
        let mut reader = orders.consumer(Start::Earliest).build().expect("a reader");
        let mut next = 0;
        while next < RECORDS {
            let batch = reader.poll(Duration::from_secs(30)).expect("polled").expect("there is more");
            for record in &batch {
                assert_eq!((record.offset(), number(&record)), (next.into(), next));
                next += 1;
            }
            drop(batch);
            if next > RECORDS / 20
                && nodes.iter().all(Option::is_some)
                && let Some(leader) = remote.cluster().expect("it uses one").status().leader_of(&orders, 0)
            {
                println!("node {leader} leads, and ends when {next} records were read");
                drop(nodes[leader as usize - 1].take());
            }
        }
        assert!(nodes.iter().any(Option::is_none), "no node has ended");
    });
    assert_eq!(orders.offsets(0).expect("asked"), 0..RECORDS.into());
}

/// It would wait for ever for records that others have.
#[test]
fn a_reader_does_not_stay_with_a_node_that_hears_of_nothing() {
    let seeds = addresses(3);
    let nodes = ["a", "b", "c"].iter().zip(&seeds);
    let mut nodes: Vec<_> = nodes.map(|(name, address)| open(name, address, &seeds)).collect();
    sent(&nodes[0].topic("orders").create().expect("made"), 0..10);
    until("the topic", || nodes.iter().all(|node| node.topic("orders").open().is_ok()));
    let remote = Broker::connect(&seeds).insecure().request_timeout(Duration::from_secs(5)).open().expect("reached");
    let orders = remote.topic("orders").open().expect("there");
    let mut reader = orders.consumer(Start::Latest).build().expect("a reader");
    assert!(reader.poll(Duration::ZERO).expect("polled").is_none());
    drop(nodes.drain(..2));
    until("it to be told", || matches!(reader.poll(Duration::from_secs(1)), Err(Error::Timeout { .. })));
}
