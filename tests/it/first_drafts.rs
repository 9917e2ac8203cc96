//! Code as a new user writes it first: chained retention limits, `?` into `anyhow`, the partition of a key, and upstream
//! offsets as sequence numbers.

use std::time::Duration;

use headwater::{
    AtomicBatch, Broker, CleanupPolicy, Error, IdempotentProducer, PartitionId, Partitioner, Record, Retention, Topic,
    TopicName,
};

use crate::support::{SMALL, block_on, open_on, simulated_fs, values};

#[test]
fn retention_limits_chain_in_any_order() {
    const DAY: Duration = Duration::from_hours(24);
    const ALL: Retention = Retention::UNTIL_CONSUMED.max_age(DAY).max_bytes(1 << 30).max_records(7);
    assert_eq!((ALL.until_consumed, ALL.age, ALL.bytes, ALL.records), (true, Some(DAY), Some(1 << 30), Some(7)));
    assert_eq!(ALL, Retention::days(1).max_records(7).until_consumed().max_bytes(1 << 30));
    assert_eq!(ALL, Retention::bytes(1 << 30).until_consumed().max_records(7).max_age(DAY));
    assert_eq!(ALL, Retention::forever().max_records(7).max_bytes(1 << 30).max_age(DAY).until_consumed());
}

#[test]
fn every_kind_of_send_takes_borrowed_data_in_a_function_that_returns_anyhow() -> anyhow::Result<()> {
    let broker = Broker::in_memory()?;
    let topic = broker.topic("t").atomic_batches().create()?;
    let (mut producer, line) = (topic.producer()?, String::from("borrowed"));
    producer.produce(Record::new(&line))?;
    producer.produce_nowait(Record::new(&line))?.wait()?;
    producer.send_batch(&[Record::new(&line)])?;
    producer.send_batch_if_next_offset(0, 3, &[Record::new(&line)])?;
    block_on(producer.send_async(Record::new(&line)))?;
    topic.producer_builder().build_idempotent("loader")?.produce(1, Record::new(&line))?;
    let mut batch = AtomicBatch::new();
    batch.produce(&mut producer, Record::new(&line))?;
    batch.send()?;
    assert_eq!(values(&topic), ["borrowed"; 7]);
    Ok(())
}

/// Keys with their murmur2 hashes, from Kafka's `org.apache.kafka.common.utils.UtilsTest`.
const HASHES: [(&str, i32); 4] =
    [("21", -973_932_308), ("foobar", -790_332_482), ("a-little-bit-long-string", -985_981_536), ("abc", 479_470_107)];

#[test]
fn partition_of_a_key_agrees_with_kafka_and_producers_as_partitions_are_added() -> anyhow::Result<()> {
    let topic = Broker::in_memory()?.topic("t").partitions(3).create()?;
    let (mut producer, mut loader) = (topic.producer()?, topic.producer_builder().build_idempotent("loader")?);
    for partitions in [3, 10] {
        topic.alter(|config| config.partitions = partitions)?;
        for (number, (key, hash)) in (u64::from(partitions) * 10..).zip(HASHES) {
            let (expected, record) = ((hash & 0x7fff_ffff).cast_unsigned() % partitions, Record::new("v").key(key));
            assert_eq!(topic.partition_for_key(key), expected);
            assert_eq!(producer.partition_for(&record)?, Some(expected));
            assert_eq!(loader.partition_for(number, &record)?, expected);
            assert_eq!(producer.produce(record.clone())?.partition, expected);
            assert_eq!(loader.produce(number, record)?.metadata().map(|at| at.partition), Some(expected));
        }
    }
    assert_eq!(producer.partition_for(&Record::new("no key"))?, None);
    assert_eq!(producer.partition_for(&Record::new("v").key("abc").partition(2))?, Some(2));
    Ok(())
}

#[test]
fn partition_for_asks_the_custom_partitioner() -> anyhow::Result<()> {
    #[derive(Debug)]
    struct ByLength;
    impl Partitioner for ByLength {
        fn partition(&self, _: &TopicName, record: &Record<'_>, _: u32) -> Option<PartitionId> {
            record.key_bytes().map(|key| key.len() as u32)
        }
    }
    let topic = Broker::in_memory()?.topic("t").partitions(5).create()?;
    let mut producer = topic.producer_builder().partitioner(ByLength).build()?;
    let record = Record::new("v").key("abc");
    assert_eq!((producer.partition_for(&record)?, producer.produce(record)?.partition), (Some(3), 3));
    let beyond = producer.partition_for(&Record::new("v").key("foobar"));
    assert!(matches!(beyond, Err(Error::UnknownPartition { .. })), "{beyond:?}");
    Ok(())
}

#[test]
fn adding_partitions_under_a_named_producer_raises_an_alert() -> anyhow::Result<()> {
    let broker = Broker::in_memory()?;
    let (topic, mut alerts) = (broker.topic("t").create()?, broker.alerts()?);
    topic.alter(|config| config.partitions = 2)?;
    topic.producer_builder().build_idempotent("loader")?.produce(0, Record::new("v"))?;
    topic.alter(|config| config.max_message_bytes = 4096)?;
    assert_eq!(alerts.try_recv()?, None);
    topic.alter(|config| config.partitions = 3)?;
    assert!(
        alerts.try_recv()?.is_some_and(|alert| alert.to_string().contains(r#""loader" resends may be stored twice"#))
    );
    Ok(())
}

#[test]
fn adding_partitions_raises_the_alert_if_the_producer_names_are_unreadable() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let broker = Broker::open(dir.path())?;
    let (topic, mut alerts) = (broker.topic("t").create()?, broker.alerts()?);
    std::fs::write(dir.path().join("producers"), "damaged")?;
    topic.alter(|config| config.partitions = 2)?;
    let mut raised = std::iter::from_fn(|| alerts.try_recv().unwrap());
    assert!(raised.any(|alert| alert.to_string().contains("a named producer resends may be stored twice")));
    Ok(())
}

#[test]
fn second_source_under_one_name_is_refused_and_a_replay_is_not() -> anyhow::Result<()> {
    let topic = Broker::in_memory()?.topic("t").create()?;
    let mut copier = topic.producer_builder().build_idempotent("copier")?;
    for count in [265, 266] {
        (0..count).try_for_each(|offset| copier.produce(offset, Record::new(&format!("0/{offset}"))).map(drop))?;
    }
    // The second source starts with the same records.
    for offset in 0..250 {
        let value = format!("{}/{offset}", u8::from(offset >= 90));
        assert_eq!(is_refused(&mut copier, offset, Record::new(&value)), offset >= 90, "offset {offset}");
    }
    let mut trusting = topic.producer_builder().trust_sequence_numbers().build_idempotent("copier")?;
    assert!(!is_refused(&mut trusting, 0, Record::new("resent at another time")));
    assert_eq!(topic.offsets(0)?, 0..266);
    Ok(())
}

fn verifying(topic: &Topic) -> IdempotentProducer {
    topic.producer_builder().build_idempotent("copier").expect("a producer")
}

fn is_refused(producer: &mut IdempotentProducer, number: u64, record: Record<'_>) -> bool {
    match producer.produce(number, record) {
        Ok(outcome) if !outcome.is_new() => false,
        Err(Error::InvalidRecord { what }) if what.contains(&format!("sequence number {number} ")) => true,
        other => panic!("number {number}: {other:?}"),
    }
}

#[test]
fn verified_duplicate_must_equal_the_stored_record_even_after_a_power_cut() -> anyhow::Result<()> {
    let fs = simulated_fs();
    let topic = open_on(&fs).topic("t").create()?;
    let (mut copier, mut other) = (verifying(&topic), topic.producer_builder().build_idempotent("other")?);
    let texts: Vec<_> = (0..100).map(|number| format!("v{number}")).collect();
    let even: Vec<_> = (0..).zip(texts.iter().map(Record::new)).skip(2).step_by(2).collect();
    for (round, some) in (0..).zip(even.chunks(3)) {
        copier.send_batch(some)?;
        other.produce(6 * round + 1, Record::new(&texts[6 * round as usize + 1]))?;
    }

    let mut copier = verifying(&open_on(&fs.crash(1)).topic("t").open()?);
    assert!(copier.send_batch(&even)?.iter().all(|outcome| !outcome.is_new()));
    for (number, text) in (0..99).zip(&texts) {
        assert_eq!(is_refused(&mut copier, number, Record::new(text)), number == 0 || number % 2 == 1, "{number}");
        assert!(is_refused(&mut copier, number, Record::new("changed")));
        assert!(is_refused(&mut copier, number, Record::new(text).key("k")));
    }
    let mut changed = even.clone();
    changed[30].1 = Record::new("changed");
    assert!(matches!(block_on(copier.send_batch_async(&changed)), Err(Error::InvalidRecord { .. })));
    Ok(())
}

#[test]
fn verified_duplicate_passes_if_retention_or_compaction_removed_the_original() -> anyhow::Result<()> {
    let (broker, value) = (Broker::in_memory()?, vec![b'x'; 4000]);
    for policy in [CleanupPolicy::Delete, CleanupPolicy::Compact] {
        let topic = broker.topic(&format!("{policy:?}")).segment_bytes(SMALL).cleanup_policy(policy).create()?;
        let (mut copier, record) = (verifying(&topic), Record::new(&value).key("k"));
        (0..60).try_for_each(|number| copier.produce(number, record.clone()).map(drop))?;
        match policy {
            CleanupPolicy::Delete => _ = topic.delete_records_before(0, 30)?,
            _ => assert!(broker.housekeep()?.records_compacted > 0),
        }
        assert!((0..60).all(|number| !is_refused(&mut copier, number, record.clone())), "{policy:?}");
        assert!(is_refused(&mut copier, 59, Record::new("changed").key("k")));
    }
    Ok(())
}

#[test]
fn replay_passes_deleted_records_and_meets_the_same_errors() -> anyhow::Result<()> {
    let topic = Broker::in_memory()?.topic("t").max_message_bytes(1000).create()?;
    let (mut copier, mut other) = (verifying(&topic), topic.producer()?);
    let mut copy = |number| {
        let value = vec![b'x'; if number == 8 { 2000 } else { 10 }];
        copier.produce(number, Record::new(&value)).map(|outcome| outcome.is_new()).map_err(|error| error.kind())
    };
    for number in 0..10 {
        assert_eq!(copy(number), if number == 8 { Err("record_too_large") } else { Ok(true) });
        other.produce(Record::new("other"))?;
    }
    // The log now starts with a record of the other producer.
    topic.delete_records_before(0, 11)?;
    for number in 0..10 {
        assert_eq!(copy(number), if number == 8 { Err("record_too_large") } else { Ok(false) }, "number {number}");
    }
    Ok(())
}
