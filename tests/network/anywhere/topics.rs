//! Creating, altering and deleting topics, and the changes that others make.

use std::time::Duration;

use anyhow::Result;
use headwater::{Error, IsolationLevel, Record, Retention, Start, Timestamp, TopicName};

use super::{Site, read};
use crate::support::{TEST_TIMEOUT, drain, numbered, reader, values, wait_until};
use crate::transactions::TransactionalProducer;

anywhere! {
    topic_keeps_its_settings_and_name,
    longer_retention_than_the_stored_one_is_refused,
    changes_of_another_handle_are_seen_at_once,
    open_handles_follow_new_partitions_and_new_topics,
    recreated_topic_gets_nothing_from_old_handles,
    consumer_of_several_topics_reads_one_that_is_created_again,
    deleted_records_are_out_of_range,
    consumer_starts_at_a_timestamp,
    read_committed_hides_aborted_and_open_transactions,
}

fn topic_keeps_its_settings_and_name(site: &Site) -> Result<()> {
    let builder = || site.broker.topic("t").partitions(2).retention(Retention::bytes(1 << 30)).disk_priority(7);
    assert_eq!(builder().open().expect_err("refused").kind(), "unknown_topic");
    let topic = builder().create()?;
    assert_eq!(builder().create().expect_err("refused").kind(), "topic_exists");
    assert_eq!(builder().open_or_create_strict()?.id(), topic.id());
    topic.alter(|config| (config.partitions, config.max_message_bytes) = (3, 2000))?;
    let config = site.connect().topic("t").open()?.config().expect("known");
    assert_eq!((config.partitions, config.max_message_bytes, config.disk_priority), (3, 2000, 7));
    assert_eq!(config, topic.config().expect("known"));
    assert_eq!(topic.alter(|config| config.partitions = 1).expect_err("refused").kind(), "invalid_config");
    assert_eq!(topic.producer()?.produce(Record::new(&[0; 2000])).expect_err("refused").kind(), "record_too_large");
    site.broker.delete_topic("t")?;
    assert_eq!(site.broker.delete_topic("t").expect_err("refused").kind(), "unknown_topic");
    Ok(())
}

fn longer_retention_than_the_stored_one_is_refused(site: &Site) -> Result<()> {
    let audit = |days| site.broker.topic("audit").retention(Retention::days(days)).open_or_create();
    audit(90)?;
    site.connect().topic("audit").retention(Retention::days(7)).create_or_alter()?;
    wait_until("the refusal", || audit(90).is_err_and(|error| error.kind() == "invalid_config"));
    audit(7)?;
    // A channel names no retention.
    site.broker.channel("audit", headwater::codec::Utf8).open_sender()?;
    Ok(())
}

fn changes_of_another_handle_are_seen_at_once(site: &Site) -> Result<()> {
    let (other, name) = (site.connect(), TopicName::new("t")?);
    for _ in 0..5 {
        let id = other.topic("t").create()?.id();
        assert_eq!(site.broker.topic("t").open()?.id(), id);
        other.delete_topic("t")?;
        if site.is_kafka() {
            assert!(!other.topics().expect("known").contains(&name));
            wait_until("the deletion", || !site.broker.topics().expect("known").contains(&name));
        }
        assert!(!site.broker.topics().expect("known").contains(&name));
    }
    Ok(())
}

fn open_handles_follow_new_partitions_and_new_topics(site: &Site) -> Result<()> {
    let other = site.connect();
    let grown = other.topic("log.a").create()?;
    let mut consumer = site.broker.reader(Start::Earliest).topics_matching("log.*").build()?;
    grown.alter(|config| config.partitions = 2)?;
    grown.producer()?.produce(Record::new("grown").partition(1))?;
    assert_eq!(read(&mut consumer, 1), ["grown"]);
    other.topic("log.b").create()?.producer()?.produce(Record::new("new"))?;
    assert_eq!(read(&mut consumer, 1), ["new"]);
    Ok(())
}

fn recreated_topic_gets_nothing_from_old_handles(site: &Site) -> Result<()> {
    let (old, other) = (site.broker.topic("t").create()?, site.connect());
    let (mut producer, mut consumer) = (old.producer()?, reader(&old));
    producer.produce(Record::new("old"))?;
    assert_eq!(read(&mut consumer, 1), ["old"]);
    other.delete_topic("t")?;
    let new = other.topic("t").create()?;
    // A node of a cluster may take the record before it learns of the deletion, but only into the old topic.
    wait_until("the deletion", || matches!(producer.produce(Record::new("late")), Err(Error::TopicDeleted { .. })));
    assert_eq!((old.offsets(0).expect_err("refused").kind(), new.offsets(0)?), ("topic_deleted", 0..0));
    Ok(())
}

/// librdkafka also goes on with the new topic.
fn consumer_of_several_topics_reads_one_that_is_created_again(site: &Site) -> Result<()> {
    site.broker.topic("t").create()?.producer()?.produce(Record::new("old"))?;
    site.broker.topic("u").create()?;
    let mut consumer = site.broker.consumer("g", headwater::Start::Earliest).topics(["t", "u"]).build()?;
    assert_eq!(read(&mut consumer, 1), ["old"]);
    site.broker.delete_topic("t")?;
    wait_until("the deletion", || {
        assert!(consumer.poll(std::time::Duration::ZERO).expect("a poll").is_none());
        consumer.unavailable_topics().map(|(topic, error)| (topic.as_str(), error.kind())).eq([("t", "topic_deleted")])
    });
    site.connect().topic("t").create()?.producer()?.produce(Record::new("new"))?;
    assert_eq!(read(&mut consumer, 1), ["new"]);
    assert_eq!((consumer.unavailable_topics().count(), consumer.subscription().len()), (0, 2));
    Ok(())
}

#[test]
fn remote_consumer_reports_a_recreated_topic_that_is_denied() -> Result<()> {
    use headwater::{Acl, Broker, Event, Operation, Principal, Resource};
    let server = Broker::in_memory()?;
    ["t", "u"].iter().try_for_each(|name| server.topic(name).create().map(drop))?;
    let listener = server.listen("127.0.0.1:0")?;
    let client = Broker::connect([listener.addr().to_string()]).insecure().open()?;
    let mut consumer = client.consumer("g", Start::Earliest).topics(["t", "u"]).build()?;
    client.delete_topic("t")?;
    wait_until("the deletion", || consumer.poll(Duration::ZERO).is_ok() && consumer.unavailable_topics().count() == 1);
    let allow = |resource| Acl::allow(Principal::anonymous(), Operation::All, resource);
    server.acls().add([Resource::group("g"), Resource::topic("u"), Resource::topic("other")].map(allow))?;
    server.topic("t").create()?;
    wait_until("the denial", || {
        // A change of the topics saves the 10 s until the consumer's next attempt.
        client.topic("other").create().and_then(|_| client.delete_topic("other")).expect("created and deleted");
        let event = consumer.poll_event(Duration::from_millis(10)).expect("a poll");
        matches!(event, Some(Event::Unopened { topic, error }) if (topic.as_str(), error.kind()) == ("t", "denied"))
    });
    assert!(consumer.unavailable_topics().map(|(_, error)| error.kind()).eq(["denied"]));
    Ok(())
}

fn deleted_records_are_out_of_range(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    numbered(0..5).iter().try_for_each(|value| topic.producer()?.produce(Record::new(value)).map(drop))?;
    assert_eq!((topic.delete_records_before(0, 3)?, topic.offsets(0)?), (3, 3..5));
    assert_eq!(topic.delete_records_before(0, 9).expect_err("refused").kind(), "offset_out_of_range");
    assert_eq!(values(&site.connect().topic("t").open()?), numbered(3..5));
    Ok(())
}

fn consumer_starts_at_a_timestamp(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    for (time, value) in (1..).zip(numbered(0..3)) {
        topic.producer()?.produce(Record::new(&value).timestamp(Timestamp(time * 1000)))?;
    }
    assert_eq!(read(&mut topic.consumer(Start::Timestamp(Timestamp(1500))).build()?, 2), numbered(1..3));
    assert_eq!(drain(&mut topic.consumer(Start::Timestamp(Timestamp(3001))).build()?), []);
    Ok(())
}

fn read_committed_hides_aborted_and_open_transactions(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    let (ports, _listener) = site.ports()?;
    wait_until("the topic", || site.nodes.iter().all(|(_, node)| node.topic("t").open().is_ok()));
    let mut loader = TransactionalProducer::new(&ports, "loader", TEST_TIMEOUT);
    for (letter, is_committed) in [(b'a', Some(false)), (b'b', Some(true)), (b'c', None)] {
        assert_eq!((loader.add("t"), loader.send("t", u32::from_be_bytes([letter; 4]))), (0, 0));
        assert_eq!(is_committed.map_or(0, |is_committed| loader.end(is_committed)), 0);
    }
    topic.producer()?.produce(Record::new("plain"))?;
    let mut consumer = topic.consumer(Start::Earliest).isolation_level(IsolationLevel::ReadCommitted).build()?;
    assert_eq!(read(&mut consumer, 1), ["bbbb"]);
    assert!(consumer.poll(Duration::ZERO)?.is_none());
    assert_eq!(loader.end(false), 0);
    assert_eq!(read(&mut consumer, 1), ["plain"]);
    Ok(())
}
