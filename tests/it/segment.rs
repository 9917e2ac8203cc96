//! Logs with many segments. These tests guard against an open time that grows with the log, records that become
//! unreachable because of a bad index, and files that accumulate.

use std::path::PathBuf;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::time::Clock;
use headwater::{Record, Retention, Start, Timestamp, Topic};

use crate::support::{
    DATA, SMALL, builder_on, close, directory, drain, files, open_dir, open_on, reader, segments, simulated_fs,
    small_topic, unsynced_producer, values,
};

fn value(number: u64) -> String {
    format!("{number:0>300}")
}

/// Sends numbered records, in batches of seven, all synced.
fn fill(topic: &Topic, numbers: std::ops::Range<u64>) {
    let mut producer = topic.producer().expect("a producer");
    let numbers: Vec<u64> = numbers.collect();
    for some in numbers.chunks(7) {
        let values: Vec<_> = some.iter().map(|number| value(*number)).collect();
        let stamped = some.iter().zip(&values).map(|(at, v)| Record::new(v).timestamp(Timestamp(*at as i64 * 10)));
        producer.send_batch(&stamped.collect::<Vec<_>>()).expect("sent");
    }
}

/// Starts a consumer at every third offset, by offset and by timestamp, and checks the first record. `indexes`
/// describes the case in failure messages.
#[track_caller]
fn every_offset_is_found(topic: &Topic, count: u64, indexes: &str) {
    for offset in (0..count).step_by(3) {
        for start in [Start::Offset(offset), Start::Timestamp(Timestamp(offset as i64 * 10 - 3))] {
            let mut consumer = topic.consumer(start).max_poll_records(2).build().expect("a consumer");
            let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
            let first = batch.iter().next().expect("a record");
            assert_eq!(
                (first.offset(), first.value()),
                (offset, value(offset).as_bytes()),
                "{start:?}, indexes: {indexes}"
            );
        }
    }
}

#[test]
fn segments_are_contiguous_sized_and_named_by_base_offset() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    fill(&topic, 0..1_000);
    let found = segments(&fs, &topic);
    assert!(found.len() >= 4, "{found:?}");
    let base = |path: &PathBuf| path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()).expect("a base offset");
    let bases: Vec<u64> = found.iter().map(base).collect();
    assert_eq!(bases[0], 0);
    for (path, base) in found.iter().zip(&bases) {
        assert_eq!(fs.read_file(path).expect("the file exists").len() as u64, SMALL);
        let mut consumer = topic.consumer(Start::Offset(*base)).build().expect("a consumer");
        assert_eq!(drain(&mut consumer).first().map(|record| record.offset), Some(*base));
    }
    assert_eq!(values(&topic), (0..1_000).map(value).collect::<Vec<_>>(), "across segment boundaries");
    every_offset_is_found(&topic, 1_000, "as written");
}

#[test]
fn records_are_found_with_missing_or_corrupt_indexes() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    fill(&topic, 0..1_000);
    let (indexes, found) = (files(&fs, &topic, ".index"), segments(&fs, &topic));
    assert_eq!(indexes.len(), found.len() - 1, "each sealed segment has one: {indexes:?}");
    close(broker);
    drop(topic);
    type Change<'a> = (&'a str, Box<dyn Fn(&Simulated)>);
    let corrupt = |change: fn(&mut Vec<u8>)| {
        let indexes = indexes.clone();
        move |fs: &Simulated| indexes.iter().for_each(|path| fs.corrupt(path, change).expect("the file exists"))
    };
    let others = indexes.clone();
    let gone = indexes.clone();
    let forged: Vec<_> = indexes.iter().cloned().zip(found.iter().cloned()).collect();
    let changes: [Change<'_>; 8] = [
        ("untouched", Box::new(|_| ())),
        (
            "missing",
            Box::new(move |fs| gone.iter().for_each(|path| headwater::fs::Fs::remove(fs, path).expect("removed"))),
        ),
        ("empty", Box::new(corrupt(Vec::clear))),
        ("cut", Box::new(corrupt(|bytes| bytes.truncate(bytes.len() / 2)))),
        (
            "bits flipped",
            Box::new(corrupt(|bytes| bytes[24..].iter_mut().skip(47).step_by(24).for_each(|b| *b ^= 0x80))),
        ),
        ("zeros", Box::new(corrupt(|bytes| bytes.fill(0)))),
        (
            "another segment's",
            Box::new(move |fs| {
                let foreign = fs.read_file(&others[1]).expect("the file exists");
                fs.corrupt(&others[0], |bytes| bytes.clone_from(&foreign)).expect("the file exists");
            }),
        ),
        ("forged with a valid checksum", Box::new(move |fs| forged.iter().for_each(|(i, s)| forge(fs, i, s)))),
    ];
    for (what, change) in changes {
        let after = fs.kill();
        change(&after);
        let broker = open_on(&after);
        let topic = small_topic(&broker, "t");
        every_offset_is_found(&topic, 1_000, what);
        assert_eq!(values(&topic).len(), 1_000, "index {what}");
    }
}

/// Moves every index entry except the first 8 bytes forward, and recomputes the checksum.
fn forge(fs: &Simulated, index: &PathBuf, segment: &PathBuf) {
    let generation = fs.read_file(segment).expect("the file exists")[16..24].to_vec();
    fs.corrupt(index, |bytes| {
        for entry in bytes[24..].chunks_exact_mut(24).skip(1) {
            let position = u64::from_le_bytes(entry[8..16].try_into().expect("8 bytes"));
            entry[8..16].copy_from_slice(&(position + 8).to_le_bytes());
        }
        let crc = crc32fast::hash(&[&generation[..], &bytes[16..]].concat());
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    })
    .expect("the file exists");
}

#[test]
fn indexed_lookup_reads_nothing_before_the_record() {
    let (fs, place) = (simulated_fs(), 900);
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    fill(&topic, 0..1_000);
    let found = segments(&fs, &topic);
    close(broker);
    drop(topic);
    // Corrupts all data before the area around the record, and leaves the index intact.
    let base = |path: &PathBuf| path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok()).expect("a base");
    let holder = found.iter().rposition(|path| base(path) <= place - 100).expect("a segment");
    let offset = base(&found[holder + 1]) - 1;
    for path in &found[..holder] {
        fs.corrupt(path, |bytes| bytes[4096..].fill(0xff)).expect("the file exists");
    }
    fs.corrupt(&found[holder], |bytes| bytes[4096..30_000].fill(0xff)).expect("the file exists");
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let opened = fs.operations_of(OpKind::OpenRead);
    let mut consumer = topic.consumer(Start::Offset(offset)).max_poll_records(1).build().expect("a consumer");
    let batch = consumer.poll(Duration::ZERO).expect("the corrupt bytes are not read").expect("records");
    assert_eq!(batch.iter().next().map(|record| record.value().to_vec()), Some(value(offset).into_bytes()));
    assert!(fs.operations_of(OpKind::OpenRead) - opened <= 2, "one segment and its index");
}

#[test]
fn open_cost_does_not_depend_on_log_length() {
    let count = |fs: &Simulated| {
        [OpKind::Open, OpKind::OpenRead, OpKind::ReadAt, OpKind::Map].map(|kind| fs.operations_of(kind))
    };
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut by_length = Vec::new();
    let mut sent = 0;
    for segments_wanted in [4, 60] {
        while segments(&fs, &topic).len() < segments_wanted {
            fill(&topic, sent..sent + 100);
            sent += 100;
        }
        let ends: [(&str, Simulated); 3] = [
            ("closed", {
                let closed = fs.kill();
                let broker = open_on(&closed);
                let topic = small_topic(&broker, "t");
                unsynced_producer(&topic).produce(Record::new("last")).expect("sent");
                close(broker);
                closed.kill()
            }),
            ("killed", fs.kill()),
            ("crashed", fs.crash(0)),
        ];
        by_length.push(ends.map(|(end, fs)| {
            let broker = open_on(&fs);
            let before = count(&fs);
            let topic = broker.topic("t").open().expect("it opens");
            let after = count(&fs);
            assert!(topic.offsets(0).expect("the partition exists").end >= sent, "{end}");
            let operations: Vec<u64> = after.iter().zip(before).map(|(after, before)| after - before).collect();
            // Compares file counts exactly, and only bounds the reads: they depend on where the log ends in its last
            // segment.
            (end, operations[0] + operations[1], operations[2] <= 20, operations[3])
        }));
    }
    assert_eq!(by_length[0], by_length[1], "4 segments and 60: files opened, few reads, maps");
    assert!(
        by_length[1].iter().all(|(_, files, few_reads, maps)| *files <= 4 && *few_reads && *maps <= 2),
        "{by_length:?}"
    );
}

#[test]
fn preallocated_segments_do_not_accumulate_across_sessions() {
    let dir = directory();
    let mut next = 0;
    for _ in 0..10 {
        let broker = open_dir(dir.path());
        let topic = small_topic(&broker, "t");
        fill(&topic, next..next + 400);
        next += 400;
        let path = dir.path().join(format!("topics/{}-0", topic.id()));
        drop(topic);
        close(broker);
        let names =
            std::fs::read_dir(path).expect("the directory exists").map(|entry| entry.expect("an entry").file_name());
        let names: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        let spares = names.iter().filter(|name| name.starts_with("spare-")).count();
        assert!(spares <= 4, "{spares} spares: {names:?}");
    }
    let broker = open_dir(dir.path());
    assert_eq!(values(&small_topic(&broker, "t")), (0..next).map(value).collect::<Vec<_>>());
}

#[test]
fn records_at_segment_boundaries_are_found() {
    for without_cache in [false, true] {
        let fs = match without_cache {
            true => simulated_fs().without_unified_cache(),
            false => simulated_fs(),
        };
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        let mut producer = topic.producer().expect("a producer");
        let limit = SMALL as usize / 4 - 64;
        let mut expected = Vec::new();
        // These sizes leave different remainders at the end of a segment: none, less than a frame header, and slightly
        // more.
        for number in 0..300_usize {
            let len = [limit - 100, 1, 777, 4096, 40 + number % 64][number % 5];
            let value = vec![b'a' + (number % 26) as u8; len];
            assert_eq!(producer.produce(Record::new(&value)).expect("sent").offset, number as u64);
            expected.push(String::from_utf8(value).expect("ascii"));
        }
        assert_eq!(values(&topic), expected);
        drop((topic, producer));
        close(broker);
        for after in [fs.kill(), fs.crash(0)] {
            let topic = small_topic(&open_on(&after), "t");
            assert_eq!(values(&topic), expected, "{DATA} again");
            assert_eq!(drain(&mut reader(&topic)).last().map(|record| record.offset), Some(299));
        }
    }
}

#[test]
fn small_segments_accept_every_allowed_batch() {
    for segment_bytes in [SMALL, 100_001, 1 << 20] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = broker.topic("t").create().expect("created");
        topic.alter(|config| config.segment_bytes = segment_bytes).expect("altered");
        let mut producer = topic.producer().expect("a producer");
        // The frames of the middle sizes end just before, at and just after the end of a page.
        let sizes = [1, (1 << 20) - 100, 1, 69_535, 69_544, 69_545, 1];
        let expected = sizes.map(|size| "x".repeat(size));
        for value in &expected {
            producer.produce(Record::new(value)).expect("it is within max.message.bytes");
        }
        for after in [fs.kill(), fs.crash(0)] {
            let topic = open_on(&after).topic("t").open().expect("opens");
            assert_eq!(
                (topic.config().expect("known").segment_bytes, topic.config().expect("known").max_message_bytes),
                (segment_bytes, 1 << 20)
            );
            assert!(values(&topic) == expected, "records differ with segments of {segment_bytes}");
        }
    }
}

#[test]
fn large_batch_replaces_too_small_empty_segment_crash_safely() {
    let (fs, clock) = (simulated_fs(), Clock::manual(Timestamp(0)));
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
    let topic = broker.topic("t").segment_bytes(SMALL).segment_age(Duration::from_secs(1));
    let topic = topic.retention(Retention::bytes(1 << 40)).create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new("first")).expect("sent");
    let mut consumer = reader(&topic);
    assert_eq!(drain(&mut consumer).len(), 1);
    clock.advance(Duration::from_secs(1));
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_rolled, 1);

    let large = "x".repeat(70_000);
    fs.on_operation(|fs, _| {
        for after in (0..6).map(|seed| fs.crash(seed)).chain([fs.kill()]) {
            let topic = open_on(&after).topic("t").open().expect("opens");
            unsynced_producer(&topic).produce(Record::new("next")).expect("sent");
            assert_eq!(values(&topic)[0], "first");
        }
    });
    producer.produce(Record::new(&large)).expect("sent");
    fs.on_operation(|_, _| {});
    assert_eq!(drain(&mut consumer).pop().map(|read| read.value.len()), Some(large.len()));
    assert!(values(&open_on(&fs.crash(0)).topic("t").open().expect("opens")) == ["first", &large]);
}
