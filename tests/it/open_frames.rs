//! Single sends that wait for no fsync share a batch, which grows in place (F-89).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Broker, Record, Start, Timestamp, Topic};

use crate::support::{
    builder_on, close, directory, drain, open_dir, open_on, reader, records, segments, simulated_fs, small_topic,
    unsynced_producer, values,
};

const SECTOR: usize = 512;
const FIRST_FRAME: usize = 4096;

/// Returns the value of an offset. The lengths vary from 0 to 150 bytes.
fn value(offset: usize) -> String {
    format!("{offset:04}|").repeat(30)[..offset * 37 % 151].to_owned()
}

fn send(topic: &Topic, offsets: std::ops::Range<usize>) {
    let mut producer = unsynced_producer(topic);
    for offset in offsets {
        assert_eq!(producer.produce(Record::new(&value(offset))).expect("sent").offset, offset as u64);
    }
}

fn expected(count: usize) -> Vec<String> {
    (0..count).map(value).collect()
}

fn start() -> (Simulated, Broker, Topic) {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    (fs, broker, topic)
}

fn reopen(fs: &Simulated) -> (Broker, Topic) {
    let broker = open_on(fs);
    let topic = broker.topic("t").open().expect("the topic");
    (broker, topic)
}

fn first_segment(fs: &Simulated, topic: &Topic) -> Vec<u8> {
    fs.read_file(&segments(fs, topic)[0]).expect("a segment")
}

fn used(segment: &[u8]) -> usize {
    segment.iter().rposition(|byte| *byte != 0).expect("a header") + 1
}

#[test]
fn record_of_100_bytes_takes_at_most_115() {
    let (fs, _broker, topic) = start();
    let mut producer = unsynced_producer(&topic);
    (0..500).for_each(|_| _ = producer.produce(Record::new(&[7; 100])).expect("sent"));
    let bytes = used(&first_segment(&fs, &topic)) - FIRST_FRAME;
    assert!((500 * 109..=500 * 115).contains(&bytes), "{bytes} bytes");
}

#[test]
fn every_record_survives_a_kill_and_the_log_goes_on_after_the_open_frame() {
    let (mut fs, mut broker, mut topic) = start();
    let mut count = 0;
    for more in [1, 2, 40, 3, 200, 1, 700, 17] {
        send(&topic, count..count + more);
        count += more;
        let killed = fs.kill();
        drop((topic, broker));
        fs = killed;
        (broker, topic) = reopen(&fs);
        assert_eq!(values(&topic), expected(count));
        assert!(topic.recovery().all(|report| report.torn.is_none() && report.corrupt.is_empty()));
    }
    // The frames that were left open are now among fsynced ones, in sealed segments too.
    drop(topic);
    close(broker);
    let (broker, topic) = reopen(&fs.crash(1));
    assert_eq!(values(&topic), expected(count));
    for offset in (0..count).step_by(23) {
        let mut consumer = broker.reader(Start::Offset(offset as u64)).topics(["t"]).build().expect("a reader");
        assert_eq!(drain(&mut consumer)[0].value, value(offset));
    }
}

#[test]
fn power_loss_keeps_the_fsynced_records_and_a_prefix_of_the_others() {
    let (fs, _broker, topic) = start();
    send(&topic, 0..30);
    topic.producer().expect("a producer").produce(Record::new(&value(30))).expect("synced");
    send(&topic, 31..300);
    for seed in 0..100 {
        let (_broker, topic) = reopen(&fs.crash(seed));
        let found = values(&topic);
        assert!(found.len() > 30 && found == expected(found.len()), "seed {seed}: {} records", found.len());
    }
}

/// The kernel can write a page at any time, so each sector can be from another stage of a frame.
#[test]
fn sectors_of_different_stages_are_a_torn_tail_and_raise_no_alert() {
    let (fs, _broker, topic) = start();
    let path = |topic: &Topic| segments(&fs, topic).remove(0);
    let stages = Vec::from_iter((0..40).map(|stage| {
        send(&topic, 7 * stage..7 * (stage + 1));
        first_segment(&fs, &topic)
    }));
    let last = stages.last().expect("a stage");
    for at in (FIRST_FRAME..used(last)).step_by(SECTOR) {
        let sector = at..at + SECTOR;
        let mut older = Vec::from_iter(stages.iter().map(|stage| &stage[sector.clone()]));
        older.dedup();
        older.pop();
        for stale in older {
            let crashed = fs.crash_keeping(|_| true);
            crashed.corrupt(path(&topic), |file| file[sector.clone()].copy_from_slice(stale)).expect("changed");
            let (broker, topic) = reopen(&crashed);
            let found = values(&topic);
            assert_eq!(found, expected(found.len()), "sector at {at}");
            let alerts = Vec::from_iter(broker.alerts().expect("a listener").try_iter());
            assert!(alerts.is_empty(), "sector at {at}: {alerts:?}");
        }
    }
}

#[test]
fn flipped_bit_in_an_open_frame_is_noticed_or_changes_nothing() {
    let (fs, _broker, topic) = start();
    send(&topic, 0..4);
    let (path, end) = (segments(&fs, &topic).remove(0), used(&first_segment(&fs, &topic)));
    // The first record, whose value is empty, has a frame of its own.
    let start = FIRST_FRAME + 88;
    let whole = records(&reopen(&fs.kill()).1);
    for at in start..end {
        let killed = fs.kill();
        killed.corrupt(&path, |file| file[at] ^= 1 << (at % 8)).expect("changed");
        let (_broker, topic) = reopen(&killed);
        // The commit word, the base offset, the leader epoch, the base timestamp and the records count.
        let counts = [0..8, 16..24, 28..32, 43..51, 77..end].iter().any(|field| field.contains(&(at - start)));
        assert_eq!(topic.recovery().any(|report| report.torn.is_some()), counts, "byte {at}");
        assert_eq!(records(&topic), whole[..if counts { 1 } else { 4 }], "byte {at}");
    }
}

#[test]
fn records_keep_their_own_timestamps_keys_and_headers() {
    let clock = Clock::manual(Timestamp(1_700_000_000_000));
    let broker = builder_on(&simulated_fs()).clock(clock.clone()).open().expect("a broker");
    let topic = small_topic(&broker, "t");
    let mut producer = unsynced_producer(&topic);
    let mut sent = Vec::new();
    for (number, delta) in [0, 0, 63, 64, -1, -65, 8191, 8192, -9000, 0].into_iter().cycle().take(100).enumerate() {
        let (text, timestamp) = (value(number), Timestamp(clock.now().0 + delta));
        let record = match number % 4 {
            0 => Record::new(&text).key(&text),
            1 => Record::new(&text).header("name", &text),
            2 => Record::tombstone(&text),
            _ => Record::new(&text),
        };
        let record = if delta == 0 { record } else { record.timestamp(timestamp) };
        let bytes = |is_there: bool| is_there.then(|| text.clone().into_bytes());
        sent.push((bytes(number % 2 == 0), bytes(number % 4 != 2), usize::from(number % 4 == 1), timestamp));
        producer.produce(record).expect("sent");
        clock.advance(Duration::from_millis(number as u64 % 3));
    }
    let found = records(&topic).into_iter().map(|it| (it.key, it.value, it.headers.len(), it.timestamp));
    assert_eq!(Vec::from_iter(found), sent);
}

#[test]
fn lowered_size_limit_applies_to_the_next_record_of_every_producer() {
    let (_fs, _broker, topic) = start();
    let [mut one, mut other] = [(); 2].map(|()| unsynced_producer(&topic));
    for producer in [&mut one, &mut other] {
        (0..3).for_each(|_| _ = producer.produce(Record::new("small")).expect("sent"));
    }
    topic.alter(|config| config.max_message_bytes = 1024).expect("altered");
    (0..2).for_each(|_| _ = one.produce(Record::new("small")).expect("sent"));
    assert_eq!(other.produce(Record::new(&[0; 2000])).expect_err("too large").kind(), "record_too_large");
}

/// Runs `check` again and again while a thread sends. `check` gets the number of records that have been acknowledged.
fn beside_a_sender(topic: &Topic, rounds: usize, mut check: impl FnMut(u64)) {
    let (acked, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut producer = unsynced_producer(topic);
            for offset in (0..200_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                producer.produce(Record::new(&value(offset))).expect("sent");
                acked.store(offset as u64 + 1, Ordering::Release);
            }
        });
        (0..rounds).for_each(|_| check(acked.load(Ordering::Acquire)));
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn reader_gets_every_acknowledged_record_at_once_and_never_passes_the_end() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").segment_bytes(1 << 20).flush_interval(Some(Duration::from_millis(20))).create();
    let topic = topic.expect("a topic");
    let (mut consumer, mut next) = (reader(&topic), 0);
    beside_a_sender(&topic, 2000, |acked| {
        while next < acked {
            let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("a record is missing");
            for record in batch.iter() {
                assert_eq!((record.offset(), record.value()), (next, value(next as usize).as_bytes()));
                next += 1;
            }
        }
        assert!(next <= topic.offsets(0).expect("offsets").end);
    });
}

#[test]
fn backup_has_every_record_that_was_acknowledged_before_it() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").segment_bytes(1 << 20).create().expect("a topic");
    beside_a_sender(&topic, 4, |acked| {
        let target = directory();
        broker.backup(target.path().join("copy")).expect("a backup");
        let found = values(&open_dir(&target.path().join("copy")).topic("t").open().expect("the topic"));
        assert!(found.len() as u64 >= acked && found == expected(found.len()), "{} of {acked}", found.len());
    });
}

#[test]
fn synced_send_beside_a_stream_is_durable_in_memory_too() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let (mut streaming, mut syncing) = (unsynced_producer(&topic), topic.producer().expect("a producer"));
    for _ in 0..3 {
        (0..5000).for_each(|_| _ = streaming.produce(Record::new(&[7; 100])).expect("sent"));
        let offset = syncing.produce(Record::new("synced")).expect("sent").offset;
        assert_eq!(topic.metrics()[0].durable_end, offset + 1);
    }
}
