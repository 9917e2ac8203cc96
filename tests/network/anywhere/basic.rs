//! Sends and reads that need nothing but the Kafka protocol. Each check gets an empty topic with three partitions.

use anyhow::Result;
use headwater::{Acks, Record, Start, Timestamp, Topic};

use super::{Site, read};
use crate::support::{drain, numbered, partition_of, reader, records, values};

/// The checks, for a broker that is no [`Site`].
pub(super) const CHECKS: [fn(&Topic) -> Result<()>; 5] = [whole_record, order, positions, tail, several_readers];

anywhere! {
    record_keeps_its_key_headers_and_timestamp,
    pipelined_batches_keep_their_order_and_offsets,
    consumer_starts_and_seeks_where_it_is_told,
    waiting_consumer_gets_new_records_of_every_partition,
    readers_of_one_partition_are_independent,
}

fn topic(site: &Site) -> Result<Topic> {
    Ok(site.broker.topic("t").partitions(3).create()?)
}

fn record_keeps_its_key_headers_and_timestamp(site: &Site) -> Result<()> {
    whole_record(&topic(site)?)
}

fn pipelined_batches_keep_their_order_and_offsets(site: &Site) -> Result<()> {
    order(&topic(site)?)
}

fn consumer_starts_and_seeks_where_it_is_told(site: &Site) -> Result<()> {
    positions(&topic(site)?)
}

fn waiting_consumer_gets_new_records_of_every_partition(site: &Site) -> Result<()> {
    tail(&topic(site)?)
}

fn readers_of_one_partition_are_independent(site: &Site) -> Result<()> {
    several_readers(&topic(site)?)
}

fn whole_record(topic: &Topic) -> Result<()> {
    let record = Record::new("paid").key("customer-9").header("trace", "7").timestamp(Timestamp(1_700_000_000_000));
    let sent = topic.producer()?.produce(record)?;
    assert_eq!((sent.offset, topic.offsets(sent.partition)?), (0, 0..1));
    let mut consumer = reader(topic);
    let batch = consumer.poll(std::time::Duration::ZERO)?.expect("the record has been acknowledged");
    let read = batch.iter().next().expect("a record");
    assert_eq!((read.key(), read.value()), (Some(&b"customer-9"[..]), &b"paid"[..]));
    assert_eq!(read.timestamp(), Timestamp(1_700_000_000_000));
    assert_eq!(read.headers().map(|it| (it.name, it.value)).collect::<Vec<_>>(), [("trace", Some(&b"7"[..]))]);
    Ok(())
}

fn order(topic: &Topic) -> Result<()> {
    let mut producer = topic.producer_builder().batch_bytes(512).acks(Acks::Appended).build()?;
    let (sent, mut futures) = (numbered(0..3000), Vec::new());
    for (number, value) in (0..).zip(&sent) {
        futures.push(producer.produce_nowait(Record::new(value).partition(number % 3))?);
    }
    producer.flush()?;
    for (number, future) in (0..).zip(futures) {
        assert_eq!(future.wait()?, number / 3);
    }
    let expected: Vec<_> = (0..3).flat_map(|partition| sent.iter().skip(partition).step_by(3).cloned()).collect();
    assert_eq!(values(topic), expected);
    Ok(())
}

fn positions(topic: &Topic) -> Result<()> {
    let (mut producer, first) = (topic.producer()?, partition_of(topic.name().as_str(), 0));
    for value in numbered(0..4) {
        producer.produce(Record::new(&value).partition(0))?;
    }
    let mut consumer = topic.consumer(Start::Latest).build()?;
    assert_eq!((drain(&mut consumer), consumer.position(&first)), (vec![], Some(4)));
    consumer.seek(&first, 2)?;
    assert!(consumer.oldest_unread_age(&first)?.is_some());
    assert_eq!(read(&mut consumer, 2), numbered(2..4));
    assert_eq!(consumer.seek_to(&first, Start::Offset(5)).expect_err("refused").kind(), "offset_out_of_range");
    Ok(())
}

fn tail(topic: &Topic) -> Result<()> {
    let (mut consumer, mut producer) = (reader(topic), topic.producer()?);
    for (number, value) in (0..).zip(numbered(0..9)) {
        assert_eq!(drain(&mut consumer), []);
        producer.produce(Record::new(&value).partition(number % 3))?;
        assert_eq!(read(&mut consumer, 1), [value]);
    }
    Ok(())
}

/// The log is larger than the prefetch buffers, so the readers are at different offsets.
fn several_readers(topic: &Topic) -> Result<()> {
    let (mut producer, value) = (topic.producer()?, "x".repeat(100_000));
    let mut stalled = reader(topic);
    for _ in 0..30 {
        producer.produce(Record::new(&value).partition(1))?;
    }
    let first = read(&mut stalled, 1).len();
    assert_eq!([records(topic).len(), records(topic).len()], [30, 30]);
    assert_eq!(first + drain(&mut stalled).len(), 30);
    Ok(())
}
