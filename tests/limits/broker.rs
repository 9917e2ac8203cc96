//! The settings of a broker, its topics, quotas and alerts, and of memory topics.

use std::time::Duration;

use anyhow::{Result, ensure};
use headwater::time::Clock;
use headwater::{
    Broker, BrokerBuilder, CleanupPolicy, JobOptions, LagThreshold, Quota, QuotaEntity, Record, Retention, Timestamp,
    TopicBuilder, TopicConfig, channel,
};

use crate::process::{Case, PATIENCE, run_each};
use crate::table::Expect::{Fails, MayFail, Works};
use crate::table::{Level, Value, check, row};
use crate::workload::{Mode, RECORDS, SEGMENT, Site, block_on, drain, fill, life_cycle, member, send_and_read};

/// Returns a builder of a topic with work for both retention and compaction.
fn busy_topic(broker: &Broker) -> TopicBuilder {
    let topic = broker.topic("t").segment_bytes(SEGMENT).cleanup_policy(CleanupPolicy::CompactAndDelete);
    topic.retention(Retention::days(1))
}

fn broker(set: impl FnOnce(BrokerBuilder) -> BrokerBuilder) -> Result<()> {
    life_cycle(set(Broker::builder()), |broker| busy_topic(broker).create(), false)
}

fn topic(set: impl Fn(TopicBuilder) -> TopicBuilder) -> Result<()> {
    life_cycle(Broker::builder(), |broker| set(busy_topic(broker)).create(), false)
}

fn retention(level: Level, retention: Retention) -> Result<()> {
    life_cycle(Broker::builder(), |broker| busy_topic(broker).retention(retention).create(), level == Level::Zero)
}

/// Sends two scheduled jobs. The lowest limit has room for one, and the other becomes a dead letter.
fn queue_state_limit(entries: usize) -> Result<()> {
    let broker = Broker::builder().in_memory().queue_state_limit(entries).open()?;
    let later = JobOptions::new().delay(Duration::from_secs(3600));
    let jobs = [Record::new("a").job(&later), Record::new("b").job(&later), Record::new("now")];
    broker.topic("t").create()?.producer()?.send_batch(&jobs)?;
    let queue = broker.queue("q").topic("t").dead_letter("dead").build()?;
    queue.ack_all(queue.take(PATIENCE)?)?;
    let metrics = queue.metrics().expect("known");
    let counts = (metrics.acked, metrics.delayed, metrics.dead_lettered + metrics.dead_waiting);
    ensure!(counts == if entries == 0 { (1, 1, 1) } else { (1, 2, 0) }, "{metrics:?}");
    Ok(())
}

fn altered(change: impl Fn(&mut TopicConfig)) -> Result<()> {
    let create = |broker: &Broker| {
        let topic = busy_topic(broker).create()?;
        topic.alter(&change).map(|()| topic)
    };
    life_cycle(Broker::builder(), create, false)
}

#[test]
#[rustfmt::skip]
fn broker_settings() {
    check(&[
        row("BrokerBuilder::min_free_bytes", Works, Fails("min_free_bytes"), |v| broker(|b| b.min_free_bytes(v))),
        row("BrokerBuilder::disk_budget", Fails("disk budget"), Works, |v| broker(|b| b.disk_budget(v))),
        row("BrokerBuilder::offsets_retention", Fails("offsets.retention"), Works, |v| broker(|b| b.offsets_retention(v))),
        row("BrokerBuilder::compaction_memory", Works, Works, |v| broker(|b| b.compaction_memory(v))),
        row("BrokerBuilder::queue_state_limit", Works, Works, queue_state_limit),
        row("BrokerBuilder::housekeeping_interval", Fails("check.interval.ms"), Works, |v| {
            broker(|b| b.housekeeping_interval(v))
        }),
        row("BrokerBuilder::housekeeping_interval with offsets_retention", Fails("check.interval.ms"), Works, |v| {
            broker(|b| b.housekeeping_interval(v).offsets_retention(Duration::MAX))
        }),
        row("BrokerBuilder::max_topics", Fails("limit of 0 topics"), Works, |v| broker(|b| b.max_topics(v))),
        row("Broker::close", MayFail("closing the broker"), Works, |v| {
            let site = Site::open(Mode::Embedded)?;
            send_and_read(&site.broker)?;
            Ok(site.broker.close(v)?)
        }),
        #[cfg(feature = "network")]
        row("Broker::drain_queues", Works, Works, |v| {
            let site = Site::open(Mode::Embedded)?;
            site.broker.drain_queues(v);
            send_and_read(&site.broker)
        }),
        row("Clock::advance", Works, Works, |v| {
            let clock = Clock::manual(Timestamp(1000));
            let broker = Broker::builder().in_memory().clock(clock.clone()).open()?;
            let mut producer = busy_topic(&broker).create()?.producer()?;
            for _ in 0..3 {
                let before = clock.now();
                clock.advance(v);
                ensure!(clock.now() >= before, "the clock went back to {:?}", clock.now());
                producer.produce(Record::new("v").key("k"))?;
                broker.housekeep()?;
            }
            Ok(broker.close(PATIENCE)?)
        }),
        row("Quota::produce_bytes, Quota::fetch_bytes, Quota::requests", Fails("at least 1"), Works, |v| {
            let site = Site::open(Mode::Embedded)?;
            let quota = Quota { produce_bytes: Some(v), fetch_bytes: Some(v), requests: Some(v) };
            site.broker.quotas().set(QuotaEntity::Principal(None), quota)?;
            site.broker.quotas().set(QuotaEntity::Topic(None), Quota { requests: None, ..quota })?;
            let listener = site.broker.listen("127.0.0.1:0")?;
            send_and_read(&Broker::connect([listener.addr().to_string()]).insecure().open()?)
        }),
        row("LagThreshold::lag, LagThreshold::age", Works, Works, |level| Site::run(Mode::Embedded, |site, topic| {
            drain(member(&site.broker), RECORDS)?;
            fill(topic.producer_builder())?;
            site.broker.alert_on_lag(LagThreshold::lag(Value::at(level)).age(Value::at(level)))?;
            Ok(site.broker.housekeep().map(drop)?)
        })),
    ]);
}

#[test]
#[rustfmt::skip]
fn topic_settings() {
    check(&[
        row("TopicBuilder::partitions, TopicConfig::partitions", Fails("partitions"), Fails("partitions"), |v| topic(|t| t.partitions(v))),
        row("TopicBuilder::segment_bytes, TopicConfig::segment_bytes", Fails("segment.bytes"), Fails("segment.bytes"), |v| {
            topic(|t| t.segment_bytes(v))
        }),
        row("TopicBuilder::max_message_bytes, TopicConfig::max_message_bytes", Fails("max.message.bytes"), Fails("max.message.bytes"), |v| {
            topic(|t| t.max_message_bytes(v))
        }),
        row("TopicBuilder::replication_factor", Fails("replication.factor"), Fails("replication.factor"), |v| topic(|t| t.replication_factor(v))),
        row("TopicBuilder::flush_messages, TopicConfig::flush_messages", Fails("flush.messages"), Works, |v| topic(|t| t.flush_messages(v))),
        row("TopicBuilder::flush_interval, TopicConfig::flush_interval", Fails("flush.ms"), Works, |v: Duration| topic(|t| t.flush_interval(v))),
        row("TopicBuilder::segment_age, TopicConfig::segment_age", Fails("segment.ms"), Works, |v| topic(|t| t.segment_age(v))),
        row("TopicBuilder::max_compaction_lag, TopicConfig::max_compaction_lag", Fails("max.compaction.lag.ms"), Works, |v| {
            topic(|t| t.max_compaction_lag(v))
        }),
        row("TopicBuilder::timestamp_before_max, TopicConfig::timestamp_before_max", Fails("timestamp"), Works, |v| {
            topic(|t| t.timestamp_before_max(v))
        }),
        row("TopicBuilder::timestamp_after_max, TopicConfig::timestamp_after_max", Works, Works, |v| topic(|t| t.timestamp_after_max(v))),
        row("TopicBuilder::disk_priority, TopicConfig::disk_priority", Works, Works, |v| topic(|t| t.disk_priority(v))),
        row("TopicBuilder::retention_age, Retention::age, Retention::max_age", Works, Works, |level| {
            retention(level, Retention::forever().max_age(Value::at(level)))
        }),
        row("Retention::days", Works, Works, |level| retention(level, Retention::days(Value::at(level)))),
        row("Retention::bytes, Retention::max_bytes", Works, Works, |level| retention(level, Retention::bytes(Value::at(level)))),
        row("Retention::records, Retention::max_records", Works, Works, |level| {
            retention(level, Retention::forever().max_records(Value::at(level)))
        }),
        row("TopicConfig::min_dirty_percent", Works, Fails("dirty.ratio"), |v| altered(|c| c.min_dirty_percent = v)),
        row("TopicConfig::min_compaction_lag", Works, Works, |v| altered(|c| c.min_compaction_lag = v)),
        row("TopicConfig::delete_retention", Works, Works, |v| altered(|c| c.delete_retention = v)),
        row("TopicConfig::timestamp_difference_max", Fails("timestamp"), Works, |v| altered(|c| c.timestamp_difference_max = Some(v))),
        row("TopicConfig::gzip_level", Fails("gzip.level"), Fails("gzip.level"), |v| altered(|c| c.gzip_level = v)),
        row("TopicConfig::lz4_level", Fails("lz4.level"), Fails("lz4.level"), |v| altered(|c| c.lz4_level = v)),
        row("TopicConfig::zstd_level", Works, Fails("zstd.level"), |v| altered(|c| c.zstd_level = v)),
        row("TopicConfig::min_insync_replicas", Fails("min.insync"), MayFail("min.insync"), |v| altered(|c| c.min_insync_replicas = v)),
    ]);
}

/// Covers every setting that has a number as its text, so a new one needs no row.
#[test]
fn topic_settings_as_text() {
    let mut cases: Vec<Case<'_>> = Vec::new();
    let numbers = TopicConfig::default().entries().into_iter();
    for (name, _) in numbers.filter(|(_, value)| value == "never" || value.parse::<f64>().is_ok()) {
        for value in [i64::MIN.into(), 0, i32::MAX.into(), i128::from(i64::MAX) - 1, u64::MAX.into()] {
            let mut config = TopicConfig::default();
            (config.segment_bytes, config.cleanup_policy) = (SEGMENT, CleanupPolicy::CompactAndDelete);
            if let Err(error) = config.set(name, &value.to_string()).and_then(|()| config.check()) {
                assert!(
                    error.kind() == "invalid_config" && error.to_string().contains(name),
                    "{name}={value}: {error}"
                );
                continue;
            }
            // The other test covers the effect of zero, and a value that fits in 32 bits overflows only a setting of that size.
            if value < 0 || value > i32::MAX.into() || name.ends_with(".bytes") && value > 0 {
                let run = move || {
                    let create = |broker: &Broker| broker.topic("t").config(config.clone()).create();
                    life_cycle(Broker::builder(), create, false).expect("an accepted value works");
                };
                cases.push((format!("{name}={value}"), Box::new(run)));
            }
        }
    }
    assert!(cases.len() > 10);
    run_each(&cases);
}

#[test]
#[rustfmt::skip]
fn memory_settings() {
    let topic = || Broker::in_memory().and_then(|broker| broker.memory_topic::<u64>("m").capacity(8).create());
    check(&[
        row("Builder::capacity", Fails("capacity"), Fails("capacity"), |v| {
            Ok(Broker::in_memory()?.memory_topic::<u64>("m").capacity(v).create().map(drop)?)
        }),
        row("ConsumerBuilder::prefetch", Works, Works, move |v| {
            let topic = topic()?;
            let mut consumer = topic.group("g").prefetch(v).join();
            topic.producer()?.send_slice(&[1, 2])?;
            ensure!([consumer.recv()?, consumer.recv()?] == [1, 2]);
            Ok(())
        }),
        row("Producer::send_timeout, Producer::send_batch_timeout, Producer::send_slice_timeout, Consumer::recv_timeout", Works, Works, move |v| {
            let topic = topic()?;
            let (mut consumer, mut producer) = (topic.consumer(), topic.producer()?);
            producer.send_timeout(1, v)?;
            producer.send_batch_timeout(&mut vec![2], v)?;
            producer.send_slice_timeout(&[3], v)?;
            ensure!(consumer.recv_timeout(v)? == Some(1) && consumer.poll(v, |_| {})? == 2);
            Ok(())
        }),
        row("Consumer::recv_batch, Consumer::recv_batch_async", Works, Works, move |level| {
            let (topic, mut values) = (topic()?, Vec::new());
            let (mut consumer, mut producer) = (topic.consumer(), topic.producer()?);
            producer.send(1)?;
            consumer.recv_batch(&mut values, Value::at(level), Value::at(level))?;
            producer.send(2)?;
            block_on(consumer.recv_batch_async(&mut values, Value::at(level)))?;
            values.extend(consumer.try_recv()?.into_iter().chain(consumer.try_recv()?));
            ensure!(values == [1, 2]);
            Ok(())
        }),
        row("::bounded, ::bounded_with, ::try_bounded", Fails("capacity"), Fails("capacity"), |v| Ok(channel::try_bounded::<u8>(v).map(drop)?)),
        row("ChannelBuilder::max_bytes", Fails("max_bytes"), Works, |v| {
            Ok(Broker::in_memory()?.channel("c", headwater::codec::Bytes).max_bytes(v).open_sender()?.send(vec![1])?)
        }),
        row("ChannelBuilder::memory_first", Works, Works, |level| {
            let channel = Broker::in_memory()?.channel("c", headwater::codec::Bytes);
            let (sender, receiver) = channel.memory_first(Value::at(level), Value::at(level)).open()?;
            sender.send_batch(&mut vec![vec![1], vec![2]])?;
            ensure!(receiver.recv()?.ack()? == [1] && receiver.recv()?.ack()? == [2]);
            Ok(())
        }),
        row("ChannelBuilder::background_acks", Works, Works, |v| {
            let (sender, receiver) = Broker::in_memory()?.channel("c", headwater::codec::Bytes).background_acks(v).open()?;
            sender.send(vec![1])?;
            Ok(receiver.recv()?.ack().map(drop)?)
        }),
        row("Sender::send_timeout, Receiver::recv_timeout, Select::wait_timeout", Works, Works, |v| {
            let durable = Broker::in_memory()?.channel("c", headwater::codec::Bytes).max_bytes(1 << 30).open()?;
            for (sender, receiver) in [channel::bounded(2), durable] {
                (0..2).try_for_each(|value| sender.send_timeout(vec![value], v))?;
                ensure!(receiver.recv_timeout(v)?.is_some_and(|value| value.ack().is_ok()));
                ensure!(channel::Select::new().on(receiver.recv_async(), |value| value.is_ok()).wait_timeout(v) == Some(true));
            }
            Ok(())
        }),
        row("Receiver::recv_batch, Receiver::recv_batch_timeout, Receiver::recv_batch_async, Receipt::split_off", Works, Works, |level| {
            let durable = Broker::in_memory()?.channel("c", headwater::codec::Bytes).open()?;
            for (sender, receiver) in [channel::bounded(2), channel::unbounded(), durable] {
                let mut count = 0;
                for form in 0..3 {
                    sender.send(vec![form])?;
                    let batch = match form {
                        0 => Some(receiver.recv_batch(Value::at(level))?),
                        1 => receiver.recv_batch_timeout(Value::at(level), Value::at(level))?,
                        _ => Some(block_on(receiver.recv_batch_async(Value::at(level)))?),
                    };
                    if let Some((values, mut receipt)) = batch.map(|batch| batch.into_parts()) {
                        receipt.split_off(Value::at(level)).ack()?;
                        receipt.ack()?;
                        count += values.len();
                    }
                    count += receiver.try_recv()?.map(|value| value.ack()).transpose()?.iter().count();
                }
                ensure!(count == 3 && receiver.is_empty()?);
            }
            Ok(())
        }),
    ]);
}
