//! Subscriptions by list and by pattern, topic auto-creation, pausing, seeking, lag and age. These tests guard against
//! missing a topic that is created later, a deleted topic that stops the consumer, and losing a paused partition.

use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{Broker, Consumer, Error, Event, Record, Start, Timestamp, Topic, TopicConfig};

use crate::support::{FOREVER, TEST_TIMEOUT, block_on, builder_on, close, drain, open_on, partition_of, simulated_fs};

fn topic(broker: &Broker, name: &str, records: usize) -> Topic {
    let topic = broker.topic(name).create().expect("a topic");
    send(&topic, records);
    topic
}

fn send(topic: &Topic, records: usize) {
    let mut producer = topic.producer().expect("a producer");
    for _ in 0..records {
        producer.produce(Record::new("v")).expect("sent");
    }
}

fn read(consumer: &Consumer) -> Vec<String> {
    let mut names: Vec<String> = consumer.positions().iter().map(|(partition, _)| partition.to_string()).collect();
    names.sort();
    names
}

#[test]
fn pattern_reads_existing_and_new_topics() {
    let broker = Broker::in_memory().expect("a broker");
    topic(&broker, "orders.eu", 2);
    topic(&broker, "invoices", 2);
    let mut alone = broker.reader(Start::Earliest).topics_matching("orders.*").build().expect("a consumer");
    let group = || broker.consumer("g", Start::Earliest).topics_matching("orders.*").topics_matching("more-?");
    let mut member = group().build().expect("a consumer");
    for consumer in [&mut alone, &mut member] {
        assert_eq!((drain(consumer).len(), read(consumer)), (2, vec!["orders.eu-0".to_string()]));
    }
    topic(&broker, "orders.us", 3);
    topic(&broker, "more-1", 1);
    assert_eq!((drain(&mut alone).len(), read(&alone)), (3, vec!["orders.eu-0".to_string(), "orders.us-0".into()]));
    assert_eq!((drain(&mut member).len(), read(&member).len()), (4, 3));
    // No pattern matches an internal topic.
    let mut all = broker.reader(Start::Earliest).topics_where(|_| true).build().expect("a consumer");
    all.poll(Duration::ZERO).expect("a poll");
    assert_eq!(read(&all), ["invoices-0", "more-1-0", "orders.eu-0", "orders.us-0"]);
}

#[test]
fn waiting_poll_discovers_new_topic() {
    let broker = Broker::in_memory().expect("a broker");
    let mut reader = broker.reader(Start::Earliest).topics_matching("late*").build().expect("a consumer");
    let other = broker.clone();
    let sender = std::thread::spawn(move || topic(&other, "late", 1));
    assert_eq!(reader.poll(TEST_TIMEOUT).expect("a poll").expect("a record").len(), 1);
    sender.join().expect("it ends");
    let mut reader = broker.reader(Start::Earliest).topics_matching("later*").build().expect("a consumer");
    let other = broker.clone();
    let sender = std::thread::spawn(move || topic(&other, "later", 2));
    assert!(!block_on(reader.poll_async()).expect("a poll").is_empty());
    sender.join().expect("it ends");
}

#[test]
fn added_partitions_are_read_with_and_without_group() {
    let broker = Broker::in_memory().expect("a broker");
    let orders = topic(&broker, "orders", 1);
    let mut alone = broker.reader(Start::Earliest).topics(["orders"]).build().expect("a consumer");
    let mut member = broker.consumer("g", Start::Earliest).topics(["orders"]).build().expect("a consumer");
    orders.alter(|config| config.partitions = 2).expect("altered");
    orders.producer().expect("a producer").produce(Record::new("v").partition(1)).expect("sent");
    assert_eq!((drain(&mut member).len(), read(&member).len()), (2, 2));
    assert_eq!((drain(&mut alone).len(), read(&alone).len()), (2, 2));
}

#[test]
fn latest_start_reads_new_topics_and_partitions_from_beginning() {
    let broker = Broker::in_memory().expect("a broker");
    let old = topic(&broker, "orders.eu", 2);
    let mut alone = broker.reader(Start::Latest).topics_matching("orders.*").build().expect("a consumer");
    let mut member = broker.consumer("g", Start::Latest).topics_matching("orders.*").build().expect("a consumer");
    topic(&broker, "orders.us", 3);
    old.alter(|config| config.partitions = 2).expect("altered");
    for partition in 0..2 {
        old.producer().expect("a producer").produce(Record::new("v").partition(partition)).expect("sent");
    }
    assert_eq!((drain(&mut alone).len(), drain(&mut member).len()), (5, 5));
}

#[test]
fn deleted_topic_is_reported_and_others_are_still_read() {
    let broker = Broker::in_memory().expect("a broker");
    let (_, other) = (topic(&broker, "a", 1), topic(&broker, "b", 1));
    let mut member = broker.consumer("g", Start::Earliest).topics(["a", "b"]).build().expect("a consumer");
    assert_eq!(drain(&mut member).len(), 2);
    broker.delete_topic("a").expect("deleted");
    let mut lost = Vec::new();
    while let Some(event) = member.poll_event(Duration::ZERO).expect("a poll") {
        if let Event::Lost(partitions) = event {
            lost.extend(partitions);
        }
    }
    assert_eq!(lost, [partition_of("a", 0)]);
    send(&other, 1);
    assert_eq!(drain(&mut member).len(), 1);
    broker.delete_topic("b").expect("deleted");
    let refusal = member.poll(FOREVER).expect_err("nothing is left");
    assert!(matches!(&refusal, Error::TopicDeleted { topic } if topic.contains('b')), "{refusal}");
}

#[test]
fn pattern_skips_unavailable_topic_until_it_opens() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    topic(&broker, "orders.eu", 2);
    topic(&broker, "orders.us", 3);
    close(broker);
    let clock = Clock::manual(Timestamp(0));
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("opens");
    broker.topic("orders.us").open().expect("opens");
    fs.fail(Fault::forever(FaultKind::Emfile).only(OpKind::List));
    let mut reader = broker.reader(Start::Earliest).topics_matching("orders.*").build().expect("a consumer");
    assert_eq!((drain(&mut reader).len(), read(&reader)), (3, vec!["orders.us-0".to_string()]));
    let unopened: Vec<_> = reader.unavailable_topics().map(|(topic, error)| (topic.as_str(), error.kind())).collect();
    assert_eq!(unopened, [("orders.eu", "io")]);

    let mut listener = broker.reader(Start::Earliest).topics_matching("orders.*").build().expect("a consumer");
    let mut told = || {
        let mut told = Vec::new();
        while let Some(event) = listener.poll_event(Duration::ZERO).expect("a poll") {
            if let Event::Unopened { topic, .. } = event {
                told.push(topic.to_string());
            }
        }
        told
    };
    assert_eq!(told(), ["orders.eu"]);
    clock.advance(Duration::from_secs(60));
    assert!(told().is_empty(), "the event is reported only once");
    fs.heal();
    assert_eq!((drain(&mut reader).len(), read(&reader).len(), reader.unavailable_topics().count()), (2, 2, 0));
}

#[test]
fn missing_topic_is_rejected_unless_auto_creation_is_enabled() {
    let broker = Broker::in_memory().expect("a broker");
    let refusal = broker.consumer("g", Start::Earliest).topics(["t"]).build().expect_err("there is none");
    assert!(matches!(&refusal, Error::UnknownTopic { topic } if topic == "t"), "{refusal}");

    let mut config = TopicConfig::default();
    config.partitions = 3;
    let broker = builder_on(&simulated_fs()).create_topics_on_demand(config).max_topics(2).open().expect("a broker");
    let consumer = broker.consumer("g", Start::Earliest).topics(["t"]).build().expect("a consumer");
    assert_eq!(consumer.positions().len(), 3);
    topic(&broker, "u", 0);
    let refusal = broker.consumer("g", Start::Earliest).topics(["v"]).build().expect_err("there are two");
    assert!(matches!(refusal, Error::TooManyTopics { limit: 2, .. }), "{refusal}");
    let refusal = broker.reader(Start::Earliest).topics(["no/name"]).build().expect_err("no name");
    assert_eq!(refusal.kind(), "invalid_name");
}

#[test]
fn paused_partition_is_skipped_until_resumed() {
    let broker = Broker::in_memory().expect("a broker");
    topic(&broker, "a", 2);
    topic(&broker, "b", 3);
    let mut reader = broker.reader(Start::Earliest).topics(["a", "b"]).max_poll_records(1).build().expect("a consumer");
    let a = partition_of("a", 0);
    reader.pause(&a).expect("assigned");
    assert_eq!((drain(&mut reader).len(), reader.paused()), (3, vec![a.clone()]));
    assert_eq!((reader.position(&a), reader.lag()), (Some(0), 2), "a paused partition still has lag");
    reader.resume(&a).expect("assigned");
    reader.resume(&a).expect("once more is fine");
    assert_eq!((drain(&mut reader).len(), reader.paused()), (2, vec![]));
    let elsewhere = partition_of("c", 0);
    assert!(matches!(reader.pause(&elsewhere), Err(Error::NotAssigned { .. })));
    assert!(matches!(reader.resume(&elsewhere), Err(Error::NotAssigned { .. })));
}

#[test]
fn seek_by_time_moves_position_and_unread_age() {
    let clock = Clock::manual(Timestamp(10_000));
    let broker = builder_on(&simulated_fs()).clock(clock.clone()).open().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    for time in [1_000, 2_000, 2_500, 9_000] {
        producer.produce(Record::new("v").timestamp(Timestamp(time))).expect("sent");
    }
    let mut reader = topic.consumer(Start::Latest).build().expect("a consumer");
    let t = partition_of("t", 0);
    assert_eq!(reader.oldest_unread_age(&t).expect("an answer"), None);
    assert_eq!(reader.seek_to_time(&t, Timestamp(2_001)).expect("found"), 2);
    assert_eq!(reader.oldest_unread_age(&t).expect("an answer"), Some(Duration::from_millis(7_500)));
    assert_eq!(reader.seek_to(&t, Start::Earliest).expect("found"), 0);
    assert_eq!(reader.oldest_unread_age(&t).expect("an answer"), Some(Duration::from_millis(9_000)));
    assert_eq!(reader.seek_to_time(&t, Timestamp(9_001)).expect("found"), 4, "after the last record");
    assert_eq!(reader.seek_to(&t, Start::Offset(3)).expect("found"), 3);
    clock.jump(Timestamp(5_000));
    assert_eq!(reader.oldest_unread_age(&t).expect("an answer"), Some(Duration::ZERO), "a record from the future");
    assert_eq!(drain(&mut reader).len(), 1);
    assert!(matches!(reader.seek_to(&t, Start::Offset(5)), Err(Error::OffsetOutOfRange { end: 4, .. })));
    assert!(matches!(reader.oldest_unread_age(&partition_of("u", 0)), Err(Error::NotAssigned { .. })));
}

#[test]
fn commit_offsets_is_atomic_and_rejects_unread_offsets() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = topic(&broker, "t", 5);
    let mut member =
        broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(3).build().expect("a consumer");
    let t = partition_of("t", 0);
    member.poll(Duration::ZERO).expect("a poll").expect("records").mark_processed();
    member.commit_offsets([(t.clone(), 2)]).expect("done with two");
    assert_eq!(member.committed(&t), Some(2));
    let refusal = member.commit_offsets([(t.clone(), 4)]).expect_err("not read yet");
    assert!(matches!(refusal, Error::CommitAhead { offset: 4, position: 3, .. }), "{refusal}");
    let refusal = member.commit_offsets([(t.clone(), 3), (partition_of("u", 0), 0)]).expect_err("not assigned");
    assert!(matches!(refusal, Error::NotAssigned { .. }), "{refusal}");
    assert_eq!(member.committed(&t), Some(2), "all or nothing");
    member.commit_offsets([(t.clone(), 1)]).expect("committing backwards is allowed");
    assert_eq!(member.committed(&t), Some(1));
    let mut alone = topic.consumer(Start::Earliest).build().expect("a consumer");
    assert_eq!(alone.commit_offsets([(t, 0)]).expect_err("no group").kind(), "no_group");
}

#[test]
fn assigned_consumer_reads_only_its_partitions_from_its_start() {
    let broker = Broker::in_memory().expect("a broker");
    let orders = broker.topic("orders").partitions(3).create().expect("a topic");
    topic(&broker, "other", 1);
    let send_to = |partition| orders.producer().expect("a producer").produce(Record::new("v").partition(partition));
    [1, 1, 2, 2].into_iter().for_each(|partition| _ = send_to(partition).expect("sent"));
    let offsets = |consumer: &mut Consumer| Vec::from_iter(drain(consumer).iter().map(|it| (it.partition, it.offset)));

    // Offset 1 is outside partition 0, which is not assigned.
    let mut one = orders.consumer(Start::Offset(1)).assign("orders", [2]).build().expect("a consumer");
    let mixed = broker.reader(Start::Earliest).topics_matching("o*").assign("orders", [1]).assign("orders", [1, 0]);
    let mut mixed = mixed.build().expect("a consumer");
    let typed = orders.typed::<String, _>(headwater::codec::Utf8);
    let mut typed = typed.consumer_with(Start::Latest, |it| it.assign("orders", [1])).expect("a consumer");
    orders.alter(|config| config.partitions = 4).expect("altered");
    [1, 3].into_iter().for_each(|partition| _ = send_to(partition).expect("sent"));

    assert_eq!(offsets(&mut one), [(2, 1)]);
    assert_eq!(offsets(&mut mixed), [(1, 0), (1, 1), (1, 2), (0, 0)]);
    assert_eq!((offsets(typed.untyped()), mixed.positions().len()), (vec![(1, 2)], 3));
    assert!(matches!(one.seek(&partition_of("orders", 1), 0), Err(Error::NotAssigned { .. })));
}

#[test]
fn invalid_assignment_is_rejected() {
    let broker = Broker::in_memory().expect("a broker");
    let orders = topic(&broker, "orders", 1);
    topic(&broker, "other", 1);
    let reader = || broker.reader(Start::Earliest);
    for (builder, kind) in [
        (reader().assign("orders", [0, 1]), "unknown_partition"),
        (reader().assign("orders", 0..), "unknown_partition"),
        (reader().assign("orders", []), "invalid_config"),
        (reader().assign("missing", [0]), "unknown_topic"),
        (broker.reader(Start::Offset(2)).assign("orders", [0]), "offset_out_of_range"),
        (orders.consumer(Start::Earliest).assign("other", [0]), "invalid_config"),
        (broker.consumer("g", Start::Earliest).assign("orders", [0]), "invalid_config"),
    ] {
        assert_eq!(builder.build().err().map(|error| error.kind()), Some(kind));
    }
}
