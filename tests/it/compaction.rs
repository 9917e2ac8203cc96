//! Compacted topics: which records are kept, and what consumers see. These tests guard against losing the latest value
//! of a key, resurrecting a deleted key, a consumer that stalls at removed offsets, and corruption that is mistaken for
//! compaction.

mod deadlines;
mod transactions;

use std::collections::BTreeMap;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{
    Broker, BrokerBuilder, CleanupPolicy, Error, HousekeepingReport, OnCorruption, Record, Retention, Start, Timestamp,
    Topic, TopicConfig, Visibility,
};

use crate::support::{
    Gate, SMALL, TEST_TIMEOUT, builder_on, close, files, join_thread, partition_of, reader, segments, simulated_fs,
    wait_until,
};

const START: Timestamp = Timestamp(1_700_000_000_000);
const HOUR: Duration = Duration::from_secs(3600);

/// Offset, key and value of a record.
type LogEntry = (u64, Vec<u8>, Option<Vec<u8>>);

fn clocked(fs: &Simulated) -> (Clock, BrokerBuilder) {
    let clock = Clock::manual(START);
    (clock.clone(), builder_on(fs).clock(clock))
}

/// Returns a configuration with small segments that are compacted as soon as any record is dirty.
fn eager() -> TopicConfig {
    let mut config = TopicConfig::default();
    config.segment_bytes = SMALL;
    config.max_message_bytes = 16_000;
    config.cleanup_policy = CleanupPolicy::Compact;
    config.min_dirty_percent = 0;
    config.delete_retention = HOUR;
    config
}

fn eager_topic(broker: &Broker) -> Topic {
    broker.topic("t").config(eager()).open_or_create().expect("the topic opens")
}

/// Reads all records from `start` on.
fn read_from(topic: &Topic, start: Start) -> Vec<LogEntry> {
    let mut consumer = topic.consumer(start).build().expect("a consumer");
    let mut read = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        read.extend(batch.iter().map(|record| {
            let owned = record.to_owned_record();
            (record.offset(), owned.key.unwrap_or_default(), owned.value)
        }));
    }
    read
}

fn read(topic: &Topic) -> Vec<LogEntry> {
    read_from(topic, Start::Earliest)
}

fn offsets(kept: &[LogEntry]) -> Vec<u64> {
    kept.iter().map(|(offset, ..)| *offset).collect()
}

/// Returns the latest value of each key after applying the records in order.
fn state(kept: &[LogEntry]) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut state = BTreeMap::new();
    for (_, key, value) in kept {
        match value {
            Some(value) => drop(state.insert(key.clone(), value.clone())),
            None => drop(state.remove(key)),
        }
    }
    state
}

/// Sends `count` values of 1,000 bytes, cycling through the keys. About 60 values fill a segment.
fn send_in_turn(topic: &Topic, keys: &[&str], count: usize) {
    let mut producer = topic.producer().expect("a producer");
    for (number, key) in keys.iter().cycle().take(count).enumerate() {
        let value = format!("{key} {number} {}", "x".repeat(1_000));
        producer.produce(Record::new(value.as_bytes()).key(key.as_bytes())).expect("sent");
    }
}

/// Sends filler records with other keys, enough to roll the active segment.
fn roll(topic: &Topic) {
    let mut producer = topic.producer().expect("a producer");
    for number in 0..5 {
        let key = format!("roll {number}");
        producer.produce(Record::new(&[b'r'; 15_000]).key(key.as_bytes())).expect("sent");
    }
}

fn housekeep(broker: &Broker) -> HousekeepingReport {
    broker.housekeep().expect("housekeeping succeeds")
}

// ── Records that are kept ──

#[test]
fn compaction_keeps_last_record_of_each_key_at_its_offset() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    send_in_turn(&topic, &["a", "b", "c"], 300);
    let before = read(&topic);
    let files_before = segments(&fs, &topic).len();
    let kept = housekeep(&broker);
    let after = read(&topic);

    assert!(files_before >= 5, "{files_before} segments");
    assert!(kept.segments_compacted as usize == files_before - 1, "{kept:?}");
    assert_eq!(kept.records_compacted as usize, before.len() - after.len());
    assert!(kept.bytes_compacted > 3 * SMALL, "{kept:?}");
    // All sealed segments together hold three records, in one small file.
    assert_eq!(segments(&fs, &topic).len(), 2);
    let last = after.iter().take_while(|record| record.0 < after.last().expect("some").0).count();
    assert!(last < 70, "{last} records are left");
    assert!(after.iter().all(|record| before.contains(record)), "records keep their offsets");
    assert_eq!(state(&after), state(&before));
    let sealed = after.iter().position(|record| record.0 > after[0].0 + 2).expect("the active segment is unchanged");
    assert_eq!(sealed, 3, "one record of each key: {:?}", offsets(&after[..6]));
    assert_eq!(topic.offsets(0).expect("partition 0"), 0..300, "the start and end offsets are unchanged");
    let nothing = housekeep(&broker);
    assert_eq!((nothing.segments_compacted, nothing.records_compacted), (0, 0), "there is nothing left to do");

    close(broker);
    let broker = clocked(&fs).1.open().expect("opens");
    assert_eq!(read(&eager_topic(&broker)), after);
    assert_eq!(housekeep(&broker).segments_compacted, 0, "compaction progress survives a restart");
}

#[test]
fn compacted_topic_rejects_record_without_key() {
    let broker = Broker::in_memory().expect("opens");
    let topic = eager_topic(&broker);
    let mut producer = topic.producer().expect("a producer");
    let refused = producer.produce(Record::new(b"no key")).expect_err("rejected");
    assert!(matches!(refused, Error::InvalidRecord { .. }), "{refused}");
    assert!(refused.to_string().contains("without a key, in t"), "{refused}");
    assert!(producer.produce_nowait(Record::new(b"no key")).is_err());
    let both = [Record::new(b"a").key(b"k"), Record::new(b"no key")];
    assert!(producer.send_batch(&both).expect_err("rejected").sent.iter().all(Option::is_none));
    assert!(producer.send_if_next_offset(0, 0, Record::new(b"no key")).is_err());
    let mut named = topic.producer_builder().build_idempotent("n").expect("a producer");
    assert!(named.produce(1, Record::new(b"no key")).is_err());
    assert_eq!(topic.offsets(0).expect("partition 0"), 0..0);
    producer.produce(Record::new(b"").key(b"")).expect("an empty key is a valid key");
}

#[test]
fn keyless_records_from_before_compaction_was_enabled_are_kept() {
    let broker = clocked(&simulated_fs()).1.open().expect("opens");
    let mut config = eager();
    config.cleanup_policy = CleanupPolicy::Delete;
    let topic = broker.topic("t").config(config).create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    for _ in 0..3 {
        producer.produce(Record::new(b"no key")).expect("sent");
        producer.produce(Record::new(b"a key").key(b"k")).expect("sent");
    }
    roll(&topic);
    topic.alter(|config| config.cleanup_policy = CleanupPolicy::Compact).expect("altered");
    housekeep(&broker);
    assert_eq!(offsets(&read(&topic))[..4], [0, 2, 4, 5]);
}

#[test]
fn tombstone_expires_after_delete_retention_and_key_stays_deleted() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("opens");
    let topic = eager_topic(&broker);
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new(b"a value").key(b"k").timestamp(Timestamp(5))).expect("sent");
    producer.produce(Record::tombstone(b"k").timestamp(Timestamp(7))).expect("sent");
    producer.produce(Record::new(b"another").key(b"other").timestamp(Timestamp(9))).expect("sent");
    roll(&topic);
    assert!(housekeep(&broker).records_compacted >= 1);
    assert_eq!(offsets(&read(&topic))[..2], [1, 2], "the tombstone is kept for consumers that read the value");
    let times = |topic: &Topic| -> Vec<i64> {
        let mut consumer = reader(topic);
        let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("a batch");
        batch.iter().map(|record| record.timestamp().0).take(2).collect()
    };
    assert_eq!(times(&topic), [7, 9], "the delete horizon does not change record timestamps");

    clock.advance(HOUR - Duration::from_millis(1));
    assert_eq!(housekeep(&broker).segments_compacted, 0);
    assert_eq!(offsets(&read(&topic))[..2], [1, 2]);
    clock.advance(Duration::from_millis(1));
    assert_eq!(housekeep(&broker).records_compacted, 1);
    assert_eq!(offsets(&read(&topic))[0], 2, "the tombstone expires without new writes");
    assert_eq!(times(&topic)[0], 9);
    assert_eq!(housekeep(&broker).segments_compacted, 0);
    close(broker);
    let broker = builder_on(&fs).open().expect("opens");
    assert_eq!(offsets(&read(&eager_topic(&broker)))[0], 2);
}

#[test]
fn tombstone_retention_starts_at_first_compaction() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("opens");
    let topic = eager_topic(&broker);
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::tombstone(b"k")).expect("sent");
    roll(&topic);
    clock.advance(24 * HOUR);
    housekeep(&broker);
    assert_eq!(offsets(&read(&topic))[0], 0, "the first compaction keeps even an old tombstone");
    clock.advance(HOUR);
    housekeep(&broker);
    assert_eq!(offsets(&read(&topic))[0], 1);
}

#[test]
fn compaction_respects_min_lag_and_dirty_ratio() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("opens");
    let mut config = eager();
    (config.min_dirty_percent, config.min_compaction_lag) = (50, HOUR);
    let topic = broker.topic("t").config(config).create().expect("created");
    send_in_turn(&topic, &["a"], 200);
    assert_eq!(housekeep(&broker).segments_compacted, 0, "all records are within the minimum lag");
    clock.advance(2 * HOUR);
    send_in_turn(&topic, &["b"], 1);
    assert_eq!(housekeep(&broker).segments_compacted, 3);
    let keys: Vec<String> = (0..200).map(|number| format!("{number}")).collect();
    send_in_turn(&topic, &keys.iter().map(String::as_str).collect::<Vec<_>>(), 200);
    clock.advance(2 * HOUR);
    housekeep(&broker);
    assert!(read(&topic).len() >= 200, "records with distinct keys are kept");
    send_in_turn(&topic, &["a"], 80);
    clock.advance(2 * HOUR);
    assert_eq!(housekeep(&broker).segments_compacted, 0, "a segment or two of five are dirty");
    send_in_turn(&topic, &["a"], 150);
    clock.advance(2 * HOUR);
    assert!(housekeep(&broker).segments_compacted >= 3);
}

#[test]
fn keys_exceeding_memory_limit_are_compacted_in_several_passes() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.compaction_memory(0).open().expect("opens");
    let topic = eager_topic(&broker);
    let mut producer = topic.producer().expect("a producer");
    let mut sent = Vec::new();
    for round in 0..3 {
        for number in 0..1_700 {
            let key = format!("key {}", (number * 31) % 1_700);
            let value = format!("value {round} of {key} {}", "x".repeat(40));
            sent.push((key, value));
        }
    }
    for some in sent.chunks(100) {
        let records: Vec<_> = some.iter().map(|(k, v)| Record::new(v.as_bytes()).key(k.as_bytes())).collect();
        producer.send_batch(&records).expect("sent");
    }
    roll(&topic);
    let before = read(&topic);
    let kept = housekeep(&broker);
    let after = read(&topic);
    assert_eq!(state(&after), state(&before));
    assert_eq!(kept.records_compacted, 2 * 1_700, "{kept:?}");
    assert!(after.iter().all(|record| before.binary_search(record).is_ok()));
    assert_eq!(housekeep(&broker).segments_compacted, 0);
}

#[test]
fn small_adjacent_segments_are_merged() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    for round in 0..6 {
        let keys: Vec<String> = (0..8).map(|number| format!("{round}.{number}")).collect();
        send_in_turn(&topic, &keys.iter().map(String::as_str).collect::<Vec<_>>(), 80);
        housekeep(&broker);
    }
    let bytes = |path: &std::path::PathBuf| fs.read_file(path).expect("the file exists").len() as u64;
    let sizes: Vec<u64> = segments(&fs, &topic).iter().map(bytes).collect();
    assert!(sizes.len() <= 3, "{sizes:?}");
    assert!(sizes.iter().all(|size| *size <= SMALL), "{sizes:?}");
    assert_eq!(state(&read(&topic)).len(), 48);
}

// ── Readers ──

#[test]
fn compaction_preserves_consumer_progress_and_borrowed_records() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    send_in_turn(&topic, &["a", "b", "c"], 300);
    let all = read(&topic);
    let mut consumers: Vec<_> = [1, 30, 59, 61, 150, 299]
        .into_iter()
        .map(|first| {
            let mut consumer = reader_of(&topic, first);
            let position = consumer.position(&partition_of("t", 0)).expect("assigned");
            assert!(consumer.poll(Duration::ZERO).expect("a poll").is_some());
            (consumer, position)
        })
        .collect();
    let mut lent = reader_of(&topic, 100);
    let batch = lent.poll(Duration::ZERO).expect("a poll").expect("some");
    housekeep(&broker);
    assert!(segments(&fs, &topic).len() == 2);
    let records: Vec<_> = batch.iter().map(|record| (record.offset(), record.value().to_vec())).collect();
    for (offset, value) in records {
        assert_eq!(all[offset as usize].2.as_deref(), Some(&value[..]), "a borrowed record changed");
    }
    let expected = read(&topic);
    for (consumer, first) in &mut consumers {
        let mut seen = Vec::new();
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
            seen.extend(batch.iter().map(|record| record.offset()));
        }
        let position = consumer.position(&partition_of("t", 0)).expect("assigned");
        assert_eq!((position, consumer.lag()), (300, 0), "from {first}");
        assert!(seen.is_sorted_by(|a, b| a < b), "from {first}: {seen:?}");
        let of_last = expected.iter().filter(|record| record.0 > 240 && record.0 >= *first + 2);
        assert!(of_last.into_iter().all(|record| seen.contains(&record.0)), "from {first}: {seen:?}");
    }
}

fn reader_of(topic: &Topic, first: u64) -> headwater::Consumer {
    topic.consumer(Start::Offset(first)).max_poll_records(2).build().expect("a consumer")
}

#[test]
fn start_at_removed_offset_or_timestamp_finds_next_record() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    let mut producer = topic.producer().expect("a producer");
    for number in 0..400_u64 {
        let (key, value) = (format!("{}", number % 40), vec![b'x'; 500]);
        let time = Timestamp(1_000 + number as i64 * 10);
        producer.produce(Record::new(&value).key(key.as_bytes()).timestamp(time)).expect("sent");
    }
    roll(&topic);
    housekeep(&broker);
    let kept = read(&topic);
    assert!(kept.len() < 60, "{:?}", offsets(&kept));
    for offset in 0..400 {
        let next = kept.iter().find(|record| record.0 >= offset);
        let found = read_from(&topic, Start::Offset(offset));
        assert_eq!(found.first(), next, "from offset {offset}");
        let found = read_from(&topic, Start::Timestamp(Timestamp(1_000 + offset as i64 * 10)));
        assert_eq!(found.first(), next, "from the time of offset {offset}");
    }
}

#[test]
fn consumer_reaches_high_watermark_across_trailing_gap() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let mut config = eager();
    (config.flush_interval, config.delete_retention) = (None, Duration::ZERO);
    let open = |broker: &Broker| broker.topic("t").config(config.clone()).open_or_create().expect("the topic opens");
    let topic = open(&broker);
    let mut producer = topic.producer().expect("a producer");
    let bulk = |key: &'static str| Record::new(&[b'r'; 15_000]).key(key.as_bytes());
    producer.produce(Record::new(b"v").key(b"k")).expect("sent");
    for key in ["a", "b", "c", "d"] {
        producer.produce(bulk(key)).expect("sent");
    }
    producer.produce(Record::tombstone(b"k")).expect("the last of its segment");
    crate::support::unsynced_producer(&topic).produce(bulk("e")).expect("sent");
    drop((producer, topic, broker));
    // Finds a crash after which the second segment exists but is empty.
    let (fs, broker, topic) = (0..500)
        .map(|seed| {
            let fs = fs.crash(seed);
            let broker = clocked(&fs).1.open().expect("opens");
            let topic = open(&broker);
            (fs, broker, topic)
        })
        .find(|(fs, _, topic)| segments(fs, topic).len() == 2 && topic.offsets(0).expect("partition 0").end == 6)
        .expect("some seed leaves an empty second segment");
    housekeep(&broker);
    housekeep(&broker);
    assert_eq!(offsets(&read(&topic)), [1, 2, 3, 4], "the tombstone has expired");
    // The next record is appended but not fsynced.
    crate::support::unsynced_producer(&topic).produce(bulk("e")).expect("sent");
    housekeep(&broker);
    assert_eq!(offsets(&read(&topic)), [1, 2, 3, 4, 6]);
    let durable = topic.consumer(Start::Earliest).visibility(Visibility::Durable).build();
    let mut durable = durable.expect("a consumer");
    assert_eq!(durable.poll(Duration::ZERO).expect("a poll").expect("a batch").len(), 4);
    assert!(durable.poll(Duration::ZERO).expect("a poll").is_none());
    assert_eq!((durable.position(&partition_of("t", 0)), durable.lag()), (Some(6), 0));
    topic.producer().expect("a producer").produce(bulk("f")).expect("sent");
    assert_eq!(durable.poll(TEST_TIMEOUT).expect("a poll").expect("new records").len(), 2);
    assert_eq!(fs.files().iter().filter(|path| path.to_string_lossy().ends_with(".swap")).count(), 0);
}

#[test]
fn lost_frames_in_compacted_segment_are_reported_as_corruption() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    let keys: Vec<String> = (0..90).map(|number| format!("{number}")).collect();
    send_in_turn(&topic, &keys.iter().map(String::as_str).collect::<Vec<_>>(), 290);
    housekeep(&broker);
    let kept = read(&topic);
    close(broker);
    let file = segments(&fs, &topic)[0].clone();
    let len = fs.read_file(&file).expect("the file exists").len();
    assert!(len > 40_000, "{len} bytes");
    for at in [4096, 4096 + 8, 20_000, len - 600] {
        let fs = fs.kill();
        fs.corrupt(&file, |bytes| bytes[at..(at + 512).min(len)].fill(0)).expect("the file exists");
        let opened = builder_on(&fs).open().expect("opens");
        let topic = eager_topic(&opened);
        let refused = std::iter::from_fn({
            let mut consumer = reader(&topic);
            move || Some(consumer.poll(Duration::ZERO).map(|batch| batch.is_some()))
        });
        let refused =
            refused.take(200).find_map(Result::err).unwrap_or_else(|| panic!("byte {at}: corruption not detected"));
        assert!(matches!(refused, Error::Damaged(_)), "byte {at}: {refused}");
        opened.housekeep().expect("compaction skips the corrupt segment");
        drop(topic);
        close(opened);

        let opened = builder_on(&fs).on_corruption(OnCorruption::Skip).open().expect("opens");
        let topic = eager_topic(&opened);
        let left = read(&topic);
        assert!(left.len() < kept.len() && left.iter().all(|record| kept.contains(record)), "byte {at}");
        assert!(topic.metrics()[0].offsets_skipped > 0, "byte {at}");
    }
    // A truncated file also leaves a gap.
    let first_of_next = |topic: &Topic| segments(&fs, topic).len();
    assert!(first_of_next(&topic) >= 2);
    fs.corrupt(&file, |bytes| bytes.truncate(len - 4096)).expect("the file exists");
    let opened = builder_on(&fs).open().expect("opens");
    let mut consumer = reader(&eager_topic(&opened));
    let refused = (0..200).find_map(|_| consumer.poll(Duration::ZERO).map(drop).err()).expect("corruption is detected");
    assert!(matches!(refused, Error::Damaged(_)), "{refused}");
}

// ── Randomized runs ──

#[derive(Clone)]
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// Every record that was sent, including tombstones, in offset order.
#[derive(Default)]
struct Model {
    sent: Vec<LogEntry>,
}

impl Model {
    fn send_some(&mut self, topic: &Topic, random: &mut Random) {
        let mut producer = topic.producer().expect("a producer");
        let keys = [3, 20, 200][random.below(3) as usize];
        let batch = 1 + random.below(30);
        let size = [10, 300, 2_000][random.below(3) as usize];
        for _ in 0..1 + random.below(40) {
            let some: Vec<(Vec<u8>, Option<Vec<u8>>)> = (0..batch.min(1 + 12_000 / (size + 40)))
                .map(|_| {
                    let key = format!("key {}", random.below(keys)).into_bytes();
                    let filler = vec![b'v'; random.below(size) as usize];
                    let value = [random.below(1 << 30).to_string().into_bytes(), filler].concat();
                    (key, (random.below(5) > 0).then_some(value))
                })
                .collect();
            let records: Vec<Record<'_>> = some
                .iter()
                .map(|(key, value)| match value {
                    Some(value) => Record::new(value).key(key),
                    None => Record::tombstone(key),
                })
                .collect();
            let first = producer.send_batch(&records).expect("sent")[0].offset;
            assert_eq!(first, self.sent.len() as u64);
            self.sent.extend(some.into_iter().zip(first..).map(|((key, value), offset)| (offset, key, value)));
        }
    }

    fn check(&self, topic: &Topic, seed: u64) {
        let kept = read(topic);
        assert!(kept.is_sorted_by(|a, b| a.0 < b.0), "seed {seed}");
        for record in &kept {
            assert_eq!(Some(record), self.sent.get(record.0 as usize), "seed {seed}");
        }
        assert_eq!(state(&kept), state(&self.sent), "seed {seed}");
        let mut last = BTreeMap::new();
        for (offset, key, value) in &self.sent {
            last.insert(key, (*offset, value.is_some()));
        }
        let there = offsets(&kept);
        let is_missing = |(offset, is_value): &(u64, bool)| *is_value && there.binary_search(offset).is_err();
        assert!(!last.into_values().any(|last| is_missing(&last)), "seed {seed}");
        assert_eq!(topic.offsets(0).expect("partition 0"), 0..self.sent.len() as u64, "seed {seed}");
    }
}

#[test]
fn random_runs_preserve_last_value_of_each_key() {
    for seed in 0..40 {
        let mut random = Random(seed);
        let mut fs = simulated_fs();
        let clock = Clock::manual(START);
        let mut model = Model::default();
        let open = |fs: &Simulated| {
            let memory = if seed % 3 == 0 { 0 } else { 1 << 20 };
            builder_on(fs).clock(clock.clone()).compaction_memory(memory).open().expect("opens")
        };
        let mut broker = open(&fs);
        for _ in 0..10 {
            let topic = eager_topic(&broker);
            let mut behind = topic.consumer(Start::Earliest).max_poll_records(7).build().expect("a consumer");
            let mut seen = Vec::new();
            for _ in 0..random.below(4) {
                model.send_some(&topic, &mut random);
                let before = seen.last().map_or(0, |record: &LogEntry| record.0);
                for _ in 0..random.below(50) {
                    let Some(batch) = behind.poll(Duration::ZERO).expect("a poll") else { break };
                    seen.extend(batch.iter().map(|record| {
                        let owned = record.to_owned_record();
                        (record.offset(), owned.key.unwrap_or_default(), owned.value)
                    }));
                }
                assert!(seen.last().is_none_or(|record| record.0 >= before), "seed {seed}");
                if random.below(2) == 0 {
                    clock.advance(Duration::from_secs(random.below(3_000)));
                    housekeep(&broker);
                    model.check(&topic, seed);
                }
            }
            // Drains the consumer that was reading during compaction. Its offsets must still be strictly increasing.
            while let Some(batch) = behind.poll(Duration::ZERO).expect("a poll") {
                seen.extend(batch.iter().map(|record| {
                    let owned = record.to_owned_record();
                    (record.offset(), owned.key.unwrap_or_default(), owned.value)
                }));
            }
            assert!(seen.is_sorted_by(|a, b| a.0 < b.0), "seed {seed}");
            model.check(&topic, seed);
            drop((topic, behind));
            broker = match random.below(4) {
                0 => {
                    close(broker);
                    open(&fs)
                }
                1 => {
                    drop(broker);
                    fs = fs.crash(random.below(1_000));
                    open(&fs)
                }
                2 => {
                    drop(broker);
                    fs = fs.kill();
                    open(&fs)
                }
                _ => broker,
            };
        }
        let topic = eager_topic(&broker);
        model.check(&topic, seed);
    }
}

// ── Failures and races ──

#[test]
fn io_error_during_compaction_loses_no_record() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    send_in_turn(&topic, &["a", "b", "c", "d"], 300);
    let state_before = state(&read(&topic));
    close(broker);
    let kinds = [OpKind::WriteAt, OpKind::SyncData, OpKind::SyncDir, OpKind::Rename, OpKind::Remove, OpKind::Create];
    let mut failures = 0;
    for kind in kinds {
        for nth in 0..12 {
            let fs = fs.kill();
            let broker = clocked(&fs).1.open().expect("opens");
            let topic = eager_topic(&broker);
            fs.fail(Fault::once(FaultKind::Eio).only(kind).after(fs.operations_of(kind) + nth));
            let kept = broker.housekeep();
            fs.heal();
            failures += usize::from(kept.is_err());
            assert_eq!(state(&read(&topic)), state_before, "{kind:?} {nth}");
            send_in_turn(&topic, &["e"], 1);
            drop((topic, broker));
            for fs in [fs.kill(), fs.crash(nth)] {
                let broker = clocked(&fs).1.open().expect("opens");
                let topic = eager_topic(&broker);
                housekeep(&broker);
                let mut after = state(&read(&topic));
                assert!(after.remove(&b"e"[..]).is_some(), "{kind:?} {nth}");
                assert_eq!(after, state_before, "{kind:?} {nth}");
                assert_eq!(files(&fs, &topic, ".cleaned").len() + files(&fs, &topic, ".swap").len(), 0);
                assert_eq!(segments(&fs, &topic).len(), 2, "{kind:?} {nth}");
            }
        }
    }
    assert!(failures >= 10, "{failures}");
}

#[test]
fn close_stops_compaction_before_further_renames() {
    let fs = simulated_fs();
    for kind in [OpKind::SyncData, OpKind::Rename] {
        let fs = fs.kill();
        let broker = clocked(&fs).1.open().expect("opens");
        let topic = eager_topic(&broker);
        send_in_turn(&topic, &["a", "b", "c"], 300);
        let before = read(&topic);
        let gate = Gate::hold(&fs, kind, |path| path.to_string_lossy().ends_with(".cleaned"));
        let clone = broker.clone();
        let compaction = std::thread::spawn(move || clone.housekeep());
        gate.wait_until_blocked();
        // Close waits for a rename in progress, but not for any other compaction I/O.
        let closing = std::thread::spawn(move || broker.close(TEST_TIMEOUT));
        if kind == OpKind::SyncData {
            wait_until("the broker is closed", || closing.is_finished());
        }
        if kind == OpKind::Rename {
            gate.open();
        }
        join_thread("the broker closes", closing).expect("closes");
        let of_next = clocked(&fs).1.open().expect("opens");
        let topic = eager_topic(&of_next);
        let names_changed = || [OpKind::Create, OpKind::Rename, OpKind::Remove].map(|kind| fs.operations_of(kind));
        let before_the_end = names_changed();
        gate.open();
        drop(join_thread("the compaction ends", compaction));
        if kind == OpKind::SyncData {
            assert_eq!(names_changed(), before_the_end, "the old compaction changed the next broker's files");
            assert_eq!(read(&topic), before);
        }
        assert_eq!(state(&read(&topic)), state(&before), "{kind:?}");
        housekeep(&of_next);
        assert_eq!(state(&read(&topic)), state(&before), "{kind:?}");
        assert_eq!(segments(&fs, &topic).len(), 2, "{kind:?}");
    }
}

#[test]
fn long_compaction_blocks_neither_retention_nor_disk_budget() {
    for budget in [None, Some(16 * SMALL)] {
        let fs = Simulated::memory();
        let mut builder = builder_on(&fs).housekeeping_interval(Duration::from_millis(2));
        if let Some(budget) = budget {
            builder = builder.disk_budget(budget);
        }
        let broker = builder.open().expect("opens");
        let compacted = eager_topic(&broker);
        let gate = Gate::hold(&fs, OpKind::SyncData, |path| path.to_string_lossy().ends_with(".cleaned"));
        send_in_turn(&compacted, &["a", "b"], 150);
        gate.wait_until_blocked();

        let retention = if budget.is_some() { Retention::bytes(1 << 30) } else { Retention::bytes(0) };
        let other = broker.topic("other").segment_bytes(SMALL).retention(retention).create().expect("created");
        let mut producer = other.producer().expect("a producer");
        wait_until("old segments are deleted while compaction is blocked", || {
            // With a disk budget, a send may fail briefly for lack of space.
            let _ = producer.produce(Record::new(&[b'x'; 10_000]));
            other.offsets(0).expect("partition 0").start > 0
        });
        gate.open();
        wait_until("the compaction resumes", || read(&compacted).len() < 150);
    }
}

/// Deletes records while a compaction is blocked before an operation of `kind` on its output file.
fn delete_during(kind: OpKind, is_to_end_first: bool) {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    send_in_turn(&topic, &["a", "b", "c"], 300);
    let gate = Gate::hold(&fs, kind, |path| path.to_string_lossy().ends_with(".cleaned"));
    let clone = broker.clone();
    let compaction = std::thread::spawn(move || clone.housekeep());
    gate.wait_until_blocked();
    let other = topic.clone();
    let deletion = std::thread::spawn(move || other.delete_records_before(0, 150));
    if is_to_end_first {
        wait_until("the deletion ends", || deletion.is_finished());
    }
    gate.open();
    join_thread("the compaction", compaction).expect("housekeeping succeeds");
    assert_eq!(join_thread("the deletion", deletion).expect("deleted"), 150);
    for _ in 0..2 {
        let left = read(&topic);
        assert!(left.iter().all(|record| record.0 >= 150), "{kind:?}: {:?}", offsets(&left));
        assert_eq!(state(&left).len(), 3, "{kind:?}");
        for fs in [fs.crash(1), fs.kill()] {
            let broker = clocked(&fs).1.open().expect("opens");
            assert_eq!(read(&eager_topic(&broker)), left, "{kind:?}");
        }
        housekeep(&broker);
    }
    assert_eq!(segments(&fs, &topic).len(), 2, "{kind:?}");
}

#[test]
fn records_deleted_during_compaction_stay_deleted() {
    // The input segments are deleted before the compaction replaces them.
    delete_during(OpKind::SyncData, true);
    // The deletion starts during the replacement and takes effect after it.
    delete_during(OpKind::Rename, false);
}

#[test]
fn producer_sequence_survives_compaction_of_its_records() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    let mut named = topic.producer_builder().build_idempotent("loader").expect("a producer");
    for number in 1..=50 {
        named.produce(number, Record::new(b"early").key(b"k")).expect("sent");
    }
    let mut other = topic.producer().expect("a producer");
    other.produce(Record::tombstone(b"k")).expect("sent");
    roll(&topic);
    housekeep(&broker);
    assert_eq!(read(&topic).iter().filter(|record| record.2.as_deref() == Some(b"early")).count(), 0);
    drop((named, other));
    close(broker);
    // Destroys the producer snapshots, so that the state must be rebuilt from the log.
    for snapshot in files(&fs, &topic, ".producers") {
        fs.corrupt(&snapshot, |bytes| bytes.fill(0)).expect("the file exists");
    }
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    let mut named = topic.producer_builder().build_idempotent("loader").expect("a producer");
    assert_eq!(named.last_sequence(0).expect("the last sequence"), Some(50));
    named.produce(50, Record::new(b"again").key(b"k")).expect("accepted as a duplicate");
    assert_eq!(state(&read(&topic)).get(&b"k"[..]), None, "the duplicate was not appended");
    named.produce(51, Record::new(b"late").key(b"k")).expect("sent");
    assert_eq!(state(&read(&topic))[&b"k"[..]], b"late");
}

#[test]
fn superseded_last_record_of_idempotent_producer_is_removed() {
    let fs = simulated_fs();
    let broker = clocked(&fs).1.open().expect("opens");
    let topic = eager_topic(&broker);
    // All of the first producer's batch is superseded, and the last record of the second one's.
    for (name, keys) in [("first", ["ann", "bob"]), ("second", ["cy", "bob"]), ("third", ["ann", "bob"])] {
        let mut named = topic.producer_builder().build_idempotent(name).expect("a producer");
        let records = [7, 9].into_iter().zip(keys).map(|(number, key)| (number, Record::new(name).key(key)));
        named.send_batch(&records.collect::<Vec<_>>()).expect("sent");
    }
    roll(&topic);
    let mut expected = read(&topic);
    expected.retain(|record| ![0, 1, 3].contains(&record.0));
    housekeep(&broker);
    assert_eq!(read(&topic), expected);
    for fs in [fs.kill(), fs.crash(0)] {
        let broker = clocked(&fs).1.open().expect("opens");
        for name in ["first", "second", "third"] {
            let named = eager_topic(&broker).producer_builder().build_idempotent(name).expect("a producer");
            assert_eq!(named.last_sequence(0).expect("the last sequence"), Some(9), "{name}");
        }
    }
}

#[test]
fn deleted_key_stays_deleted_when_retention_overtakes_compaction() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("opens");
    let topic = eager_topic(&broker);
    // Four of these records fill a segment.
    let send = |keys: &[&str]| {
        let mut producer = topic.producer().expect("a producer");
        keys.iter().for_each(|key| _ = producer.produce(Record::new(&[0; 15_000]).key(key)).expect("sent"));
    };
    send(&["a", "b", "c", "d", "e", "e", "e", "deleted", "a"]);
    housekeep(&broker);
    // The next compaction merges the two clean segments, and writes the tombstone to another file.
    send(&["b", "c", "d"]);
    topic.producer().expect("a producer").produce(Record::tombstone("deleted")).expect("sent");
    send(&["f"]);
    let gate = Gate::hold(&fs, OpKind::SyncData, |path| path.to_string_lossy().ends_with(".cleaned"));
    let clone = broker.clone();
    let compaction = std::thread::spawn(move || clone.housekeep());
    gate.wait_until_blocked();
    topic.delete_records_before(0, 4).expect("deleted");
    gate.open();
    join_thread("the compaction", compaction).expect("housekeeping succeeds");
    for _ in 0..2 {
        clock.advance(HOUR);
        housekeep(&broker);
        assert!(!state(&read(&topic)).contains_key(&b"deleted"[..]));
    }
    assert_eq!(offsets(&read(&topic)), [6, 8, 9, 10, 11, 13]);
}

#[test]
fn compaction_frees_space_when_disk_or_budget_is_full() {
    let fs = simulated_fs();
    let builders = [builder_on(&fs).disk_budget(6 * SMALL), builder_on(&fs).min_free_bytes(2 * SMALL)];
    for (builder, capacity) in builders.into_iter().zip([u64::MAX, 8 * SMALL]) {
        let broker = builder.open().expect("a broker");
        fs.set_capacity(capacity);
        let topic = eager_topic(&broker);
        let mut producer = topic.producer().expect("a producer");
        let mut send = || producer.produce(Record::new(&[b'x'; 10_000]).key("k"));
        let refused = (0..100).find_map(|_| send().err()).expect("the disk fills up");
        assert!(refused.is_full(), "{refused}");
        assert!(broker.housekeep().expect("housekeeping succeeds").segments_compacted > 0);
        send().expect("space was freed");
        broker.delete_topic("t").expect("deleted");
        close(broker);
    }
}

#[test]
fn trailing_tombstone_expires_and_log_end_offset_is_kept() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("a broker");
    let topic = eager_topic(&broker);
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new("v").key("k")).expect("sent");
    producer.produce(Record::tombstone(b"k")).expect("sent");
    // The segment is rolled by age and compacted. Then the tombstone expires.
    for _ in 0..3 {
        clock.advance(8 * 24 * HOUR);
        broker.housekeep().expect("housekeeping succeeds");
    }
    let mut consumer = reader(&topic);
    assert!(consumer.poll(Duration::ZERO).expect("a poll").is_none());
    assert_eq!((consumer.position(&partition_of("t", 0)), consumer.lag()), (Some(2), 0));
    let before = fs.operations();
    assert_eq!(broker.housekeep().expect("housekeeping succeeds"), HousekeepingReport::default());
    assert_eq!(fs.operations(), before, "idle housekeeping did I/O");
    producer.produce(Record::new("v").key("other")).expect("sent");
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(offsets(&read(&topic)), [2]);
}
