//! Followers and the files of a partition: rolls, retention, compaction, corruption, crashes and restored directories.
//!
//! A copy of a running broker's directory stands for what a killed process leaves. Older or zeroed files in that copy stand
//! for a power loss.

use std::fs::{self, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::time::Clock;
use headwater::{
    Broker, CleanupPolicy, Error, Follower, FollowerConsumer, OnCorruption, Record, Start, Timestamp, Topic,
    TopicConfig,
};
use tempfile::TempDir;

use crate::support::{
    FOREVER, SMALL, TEST_TIMEOUT, close, directory, open_dir, partition_of, records, unsynced_producer, wait_until,
};

/// The size of a value of which six fit into a segment.
const SIXTH: usize = 10_000;

/// Opens the topic `t`, which has small segments and is fsynced only on demand.
fn topic_in(broker: &Broker) -> Topic {
    broker.topic("t").segment_bytes(SMALL).flush_interval(None).open_or_create().expect("a topic")
}

/// Sends one batch per number. Its value is `len` bytes long and starts with the number.
fn send(topic: &Topic, numbers: Range<u64>, len: usize) {
    let mut producer = unsynced_producer(topic);
    for number in numbers {
        let mut value = vec![b'x'; len];
        value[..8].copy_from_slice(&number.to_be_bytes());
        producer.produce(Record::new(&value).key(&[number as u8 % 4]).partition(0)).expect("sent");
    }
}

/// Returns a closed directory with the records `0..count`, six to a segment.
fn closed_log(count: u64) -> TempDir {
    let dir = directory();
    let broker = open_dir(dir.path());
    send(&topic_in(&broker), 0..count, SIXTH);
    close(broker);
    dir
}

/// Returns the directory of a broker that was killed with the unsynced records `0..count` in one segment.
fn killed_log(count: u64) -> TempDir {
    let dir = directory();
    let broker = open_dir(dir.path());
    send(&topic_in(&broker), 0..count, 2_000);
    copy_of(dir.path())
}

fn follow(dir: &Path, start: Start) -> FollowerConsumer {
    let follower = Follower::open(dir).expect("a follower");
    follower.consumer(start).assign("t", [0]).max_poll_records(2).build().expect("a consumer")
}

/// Polls once without waiting, and returns the numbers of the records.
fn poll(consumer: &mut FollowerConsumer) -> headwater::Result<Vec<u64>> {
    let Some(batch) = consumer.poll(Duration::ZERO)? else { return Ok(Vec::new()) };
    Ok(batch.iter().map(|record| number_of(record.value())).collect())
}

fn number_of(value: &[u8]) -> u64 {
    u64::from_be_bytes(*value.first_chunk().expect("a number"))
}

/// Reads to the end of the log, and seeks past corruption. Returns the numbers and the corrupt offsets.
fn salvage(consumer: &mut FollowerConsumer) -> (Vec<u64>, Vec<(u64, u64)>) {
    let (mut numbers, mut corrupt) = (Vec::new(), Vec::new());
    loop {
        match poll(consumer) {
            Ok(more) if more.is_empty() => return (numbers, corrupt),
            Ok(more) => numbers.extend(more),
            Err(Error::Damaged(damage)) => {
                assert!(!corrupt.contains(&(damage.from, damage.to)), "{damage}");
                corrupt.push((damage.from, damage.to));
                consumer.seek(&damage.partition, damage.to).expect("the end of the corruption is in the log");
            }
            Err(error) => panic!("{error} after {numbers:?}"),
        }
    }
}

#[track_caller]
fn expect(consumer: &mut FollowerConsumer, numbers: impl IntoIterator<Item = u64>) {
    assert_eq!(salvage(consumer), (Vec::from_iter(numbers), Vec::new()));
}

/// Waits for a poll to fail. No poll may return records before that.
fn next_error(consumer: &mut FollowerConsumer) -> Error {
    consumer.poll(TEST_TIMEOUT).map(|batch| batch.map(|batch| batch.len())).expect_err("the poll fails")
}

fn partition_dirs(dir: &Path) -> Vec<PathBuf> {
    let mut dirs: Vec<_> =
        fs::read_dir(dir.join("topics")).expect("listed").map(|it| it.expect("an entry").path()).collect();
    dirs.sort();
    dirs
}

fn segment(dir: &Path, base: u64) -> PathBuf {
    partition_dirs(dir)[0].join(format!("{base:020}.log"))
}

/// Returns the byte position of the frame with this index in a segment (F-8, F-9).
fn frame_at(segment: &Path, index: usize) -> u64 {
    let bytes = fs::read(segment).expect("read");
    let len = |at: usize| (u32::from_le_bytes(*bytes[at..].first_chunk().expect("a head")) & ((1 << 30) - 1)) as usize;
    (0..index).fold(4096, |at, _| (at + 16 + len(at)).next_multiple_of(8)) as u64
}

fn overwrite(path: &Path, at: u64, bytes: &[u8]) {
    let mut file = OpenOptions::new().write(true).open(path).expect("opened");
    file.seek(SeekFrom::Start(at)).and_then(|_| file.write_all(bytes)).expect("written");
}

/// Zeroes a segment from the frame with this index on.
fn zero_from(segment: &Path, index: usize) {
    let at = frame_at(segment, index);
    overwrite(segment, at, &vec![0; (SMALL - at) as usize]);
}

pub(crate) fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("created");
    for entry in fs::read_dir(from).expect("listed") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name");
        if path.is_dir() {
            copy_tree(&path, &to.join(name));
        } else if name != "LOCK" && name != "activity" {
            fs::copy(&path, to.join(name)).expect("copied");
        }
    }
}

fn copy_of(dir: &Path) -> TempDir {
    let copy = directory();
    copy_tree(dir, copy.path());
    copy
}

/// Replaces the partitions in `dir` with those in `backup`.
fn restore(backup: &Path, dir: &Path) {
    fs::remove_dir_all(dir.join("topics")).expect("removed");
    copy_tree(&backup.join("topics"), &dir.join("topics"));
}

#[test]
fn each_record_is_seen_at_once_across_rolls() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = topic_in(&broker);
    let mut consumer = follow(dir.path(), Start::Latest);
    // Frames that leave room for a pad, leave 8 bytes, fill a segment exactly, and need a larger one.
    let sizes = [8, SIXTH, 30_000, 30_000].into_iter().chain((61_328..61_368).step_by(8)).chain([200_000, 8]);
    for (len, number) in sizes.zip(0..) {
        expect(&mut consumer, []);
        // A consumer that finds the end by a scan must notice the roll too.
        let mut late = follow(dir.path(), Start::Latest);
        expect(&mut late, []);
        send(&topic, number..number + 1, len);
        expect(&mut consumer, [number]);
        expect(&mut late, [number]);
    }
}

/// Returns a broker whose topic has the records `0..3` in a sealed segment, followed by an empty one.
fn rolled_by_age(dir: &Path) -> (Broker, Topic) {
    let clock = Clock::manual(Clock::system().now());
    let broker = Broker::builder().data_dir(dir).clock(clock.clone()).open().expect("a broker");
    let builder = broker.topic("t").segment_bytes(SMALL).segment_age(Duration::from_secs(60));
    let topic = builder.retention_age(Duration::from_secs(100 * 365 * 86_400)).create().expect("a topic");
    send(&topic, 0..3, 8);
    clock.advance(Duration::from_secs(61));
    wait_until("the log has rolled", || broker.housekeep().is_ok() && segment(dir, 3).exists());
    (broker, topic)
}

#[test]
fn empty_segment_that_is_replaced_by_a_larger_one_is_followed() {
    let dir = directory();
    let (_broker, topic) = rolled_by_age(dir.path());
    let mut consumer = follow(dir.path(), Start::Earliest);
    expect(&mut consumer, 0..3);
    send(&topic, 3..4, 200_000);
    expect(&mut consumer, [3]);
}

#[test]
fn sealed_segment_without_a_successor_is_the_end_until_the_broker_returns() {
    let dir = directory();
    close(rolled_by_age(dir.path()).0);
    fs::remove_file(segment(dir.path(), 3)).expect("removed");
    let mut consumer = follow(dir.path(), Start::Earliest);
    expect(&mut consumer, 0..3);
    let broker = open_dir(dir.path());
    send(&broker.topic("t").open().expect("opened"), 3..5, 8);
    expect(&mut consumer, 3..5);
}

#[test]
fn deleted_records_are_out_of_range_even_in_the_mapped_segment() {
    for start in [4, 13] {
        let dir = closed_log(20);
        let broker = open_dir(dir.path());
        let mut consumer = follow(dir.path(), Start::Earliest);
        assert_eq!(poll(&mut consumer).expect("read"), [0, 1]);
        topic_in(&broker).delete_records_before(0, start).expect("deleted");
        let error = next_error(&mut consumer);
        assert!(
            matches!(error, Error::OffsetOutOfRange { offset: 2, first, end: 20, .. } if first == start),
            "{error}"
        );
        consumer.seek_to(&partition_of("t", 0), Start::Earliest).expect("moved");
        expect(&mut consumer, start..20);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn idle_consumer_holds_no_descriptor_and_no_deleted_segment() {
    let dir = closed_log(3);
    let topics = dir.path().canonicalize().expect("a path").join("topics");
    let maps = || {
        let all = fs::read_to_string("/proc/self/maps").expect("read");
        all.lines().filter(|line| line.contains(topics.to_str().expect("text"))).map(String::from).collect::<Vec<_>>()
    };
    let mut consumer = follow(dir.path(), Start::Earliest);
    expect(&mut consumer, 0..3);
    assert_eq!(maps().len(), 1);
    let mut open = fs::read_dir("/proc/self/fd").expect("listed").flatten().flat_map(|fd| fs::read_link(fd.path()));
    assert_eq!(open.find(|path| path.starts_with(&topics)), None);
    let clock = Clock::manual(Timestamp(Clock::system().now().0 + 3_600_000));
    let broker = Broker::builder().data_dir(dir.path()).clock(clock).open().expect("a broker");
    let topic = topic_in(&broker);
    topic.alter(|config| config.retention.age = Some(Duration::from_secs(1))).expect("altered");
    wait_until("retention has deleted the segment", || broker.housekeep().is_ok() && !segment(dir.path(), 0).exists());
    drop(topic);
    close(broker);
    wait_until("the deleted segment is unmapped", || {
        assert!(consumer.poll(Duration::from_millis(10)).expect("nothing was missed").is_none());
        !maps().iter().any(|line| line.ends_with("(deleted)"))
    });
}

/// Compacts the topic in a closed directory, and returns the numbers of the records that remain.
fn compact(dir: &Path) -> Vec<u64> {
    let broker = open_dir(dir);
    let topic = topic_in(&broker);
    let eager =
        |config: &mut TopicConfig| (config.cleanup_policy, config.min_dirty_percent) = (CleanupPolicy::Compact, 0);
    topic.alter(eager).expect("altered");
    // The second pass merges the segments that the first has emptied.
    wait_until("the segments are merged", || broker.housekeep().is_ok() && !segment(dir, 6).exists());
    let kept =
        records(&topic).iter().map(|record| number_of(record.as_record().value_bytes().expect("a value"))).collect();
    drop(topic);
    close(broker);
    kept
}

#[test]
fn consumer_finds_its_place_again_after_compaction() {
    let dir = closed_log(26);
    let mut consumer = follow(dir.path(), Start::Earliest);
    assert_eq!(poll(&mut consumer).expect("read"), [0, 1]);
    let bookmark = consumer.bookmark().expect("a bookmark");
    let kept = compact(dir.path());
    assert_eq!(kept, [20, 21, 22, 23, 24, 25]);
    expect(&mut consumer, kept.clone());
    let builder = Follower::open(dir.path()).expect("a follower").consumer(Start::Latest).topics(["t"]);
    expect(&mut builder.resume_from(bookmark).build().expect("resumed"), kept);
}

#[test]
fn every_step_of_a_compaction_swap_is_readable() {
    let (dir, compacted) = (closed_log(26), directory());
    copy_tree(dir.path(), compacted.path());
    let kept = compact(compacted.path());
    let (dir, first) = (dir.path(), segment(dir.path(), 0));
    let read = |numbers: Vec<u64>| {
        for start in [0, 6, 7] {
            expect(&mut follow(dir, Start::Offset(start)), numbers.iter().copied().filter(|number| *number >= start));
        }
    };
    fs::copy(segment(compacted.path(), 0), first.with_extension("cleaned")).expect("copied");
    read((0..26).collect());
    fs::rename(first.with_extension("cleaned"), first.with_extension("swap")).expect("renamed");
    let replaced = [6, 12, 18].into_iter().filter(|base| !segment(compacted.path(), *base).exists());
    let kept: Vec<_> = if segment(compacted.path(), 18).exists() { (18..26).collect() } else { kept };
    read(kept.clone());
    for base in replaced {
        fs::remove_file(segment(dir, base)).expect("removed");
        read(kept.clone());
    }
    fs::rename(first.with_extension("swap"), &first).expect("renamed");
    read(kept);
}

#[test]
fn gap_at_the_end_of_a_compacted_segment_leads_to_the_next_segment() {
    let dir = closed_log(9);
    let path = segment(dir.path(), 0);
    // F-22: a compacted segment that covers the offsets 0 to 6 and has kept the first three.
    let mut bytes = fs::read(&path).expect("read");
    bytes.truncate(frame_at(&path, 3) as usize);
    bytes[8] = 2;
    for (at, field) in [(32, bytes.len() as u64), (72, 6), (80, 6), (88, i64::MAX as u64)] {
        bytes[at..at + 8].copy_from_slice(&field.to_le_bytes());
    }
    for at in [64, 96] {
        let crc = crc32fast::hash(&bytes[..at]);
        bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
    }
    fs::write(&path, bytes).expect("written");
    expect(&mut follow(dir.path(), Start::Earliest), [0, 1, 2, 6, 7, 8]);
    expect(&mut follow(dir.path(), Start::Offset(4)), 6..9);
}

#[test]
fn corruption_names_its_offsets_and_a_seek_gets_past_it() {
    let intact = closed_log(21);
    let flip = |base, index, at| {
        move |dir: &Path| overwrite(&segment(dir, base), frame_at(&segment(dir, base), index) + at, b"?!")
    };
    let remove = |base| move |dir: &Path| fs::remove_file(segment(dir, base)).expect("removed");
    let truncate = |dir: &Path| {
        let file = OpenOptions::new().write(true).open(segment(dir, 6)).expect("opened");
        file.set_len(frame_at(&segment(dir, 6), 4) + 101).expect("truncated");
    };
    let check = |what: &str, damage: &dyn Fn(&Path), lost: Range<u64>| {
        let dir = copy_of(intact.path());
        damage(dir.path());
        let rest = (0..21).filter(|number| !lost.contains(number)).collect();
        let reported = Vec::from_iter((!lost.is_empty()).then_some((lost.start, lost.end)));
        assert_eq!(salvage(&mut follow(dir.path(), Start::Earliest)), (rest, reported), "{what}");
    };
    check("a payload", &flip(6, 2, 500), 8..9);
    check("a frame head", &flip(6, 2, 4), 8..9);
    check("the last frame of a segment", &flip(6, 5, 500), 11..12);
    check("the last frame of the log", &flip(18, 2, 500), 20..21);
    check("a pad", &flip(6, 6, 4), 0..0);
    check("a zeroed end", &|dir| zero_from(&segment(dir, 18), 1), 19..21);
    check("a segment header", &|dir| overwrite(&segment(dir, 6), 20, b"?!"), 6..12);
    check("a truncated segment", &truncate, 10..12);
    check("the first segment", &remove(0), 0..6);
    check("a middle segment", &remove(6), 6..12);
    check("the last segment", &remove(18), 18..21);
    check("an index", &|dir| fs::write(segment(dir, 6).with_extension("index"), b"?").expect("written"), 0..0);
    check("the control file", &|dir| fs::remove_file(partition_dirs(dir)[0].join("control")).expect("removed"), 0..0);
}

#[test]
fn lost_partition_is_reported_to_every_reader_that_wants_its_records() {
    let dir = closed_log(8);
    fs::remove_dir_all(&partition_dirs(dir.path())[0]).unwrap();
    let follower = Follower::open(dir.path()).unwrap();
    for start in [Start::Earliest, Start::Offset(3), Start::Timestamp(Timestamp(0))] {
        let polled = follower.consumer(start).topics(["t"]).build().and_then(|mut consumer| poll(&mut consumer));
        assert!(matches!(polled, Err(Error::Damaged(_))), "{start:?}: {polled:?}");
    }
    assert!(matches!(follower.offsets("t", 0), Err(Error::Damaged(_))));

    // From the end, or after a seek past the loss, a follower reads what a broker that skips it appends.
    let (mut consumer, mut latest) = (follow(dir.path(), Start::Earliest), follow(dir.path(), Start::Latest));
    assert_eq!(salvage(&mut consumer).1.len(), 1);
    let broker = Broker::builder().data_dir(dir.path()).on_corruption(OnCorruption::Skip).open().unwrap();
    send(&topic_in(&broker), 8..10, SIXTH);
    expect(&mut consumer, 8..10);
    expect(&mut latest, 8..10);
}

#[test]
fn corrupt_compacted_segment_is_not_taken_for_a_gap() {
    let dir = closed_log(26);
    compact(dir.path());
    let last =
        [18, 12, 0].map(|base| segment(dir.path(), base)).into_iter().find(|path| path.exists()).expect("a file");
    let bytes = fs::read(&last).expect("read");
    let at = bytes.windows(9).position(|window| window == b"\0\0\0\0\0\0\0\x15x").expect("the record 21");
    overwrite(&last, at as u64, b"?!");
    assert_eq!(salvage(&mut follow(dir.path(), Start::Earliest)), (vec![20, 22, 23, 24, 25], vec![(21, 22)]));
}

/// A segment from an older copy of the partition has replaced one with other batches.
#[test]
fn batch_that_spans_the_recovery_point_is_corrupt() {
    let old = closed_log(0);
    let dir = copy_of(old.path());
    for (dir, len) in [(&old, SIXTH), (&dir, 100)] {
        let broker = open_dir(dir.path());
        send(&topic_in(&broker), 0..2, len);
        close(broker);
    }
    fs::copy(segment(old.path(), 0), segment(dir.path(), 0)).expect("copied");
    let error = poll(&mut follow(dir.path(), Start::Earliest)).expect_err("the poll fails");
    assert!(matches!(&error, Error::Damaged(damage) if (damage.from, damage.to) == (0, 2)), "{error}");
}

#[test]
fn unsynced_frame_is_corrupt_only_if_another_follows_it() {
    for (index, expected) in [(3, (vec![0, 1, 2, 4], vec![(3, 4)])), (4, (vec![0, 1, 2, 3], Vec::new()))] {
        let dir = killed_log(5);
        let path = segment(dir.path(), 0);
        overwrite(&path, frame_at(&path, index) + 500, b"?!");
        assert_eq!(salvage(&mut follow(dir.path(), Start::Earliest)), expected);
    }
}

#[test]
fn frame_appears_only_once_all_of_its_bytes_are_written() {
    let dir = killed_log(3);
    let path = segment(dir.path(), 0);
    let (bytes, frame) = (fs::read(&path).expect("read"), frame_at(&path, 2) as usize..frame_at(&path, 3) as usize);
    zero_from(&path, 2);
    let mut consumer = follow(dir.path(), Start::Earliest);
    expect(&mut consumer, 0..2);
    for len in [4, 8, 16, 60, 1_000, 2_000] {
        overwrite(&path, frame.start as u64, &bytes[frame.start..frame.start + len]);
        expect(&mut consumer, []);
    }
    overwrite(&path, frame.start as u64, &bytes[frame]);
    expect(&mut consumer, [2]);
}

#[test]
fn consumer_continues_after_recovery_has_zeroed_a_torn_tail() {
    let dir = killed_log(4);
    let path = segment(dir.path(), 0);
    overwrite(&path, frame_at(&path, 3) + 1_000, &[0; 2_000]);
    let mut consumer = follow(dir.path(), Start::Earliest);
    expect(&mut consumer, 0..3);
    let broker = open_dir(dir.path());
    send(&topic_in(&broker), 103..106, 100);
    expect(&mut consumer, 103..106);
}

#[test]
fn records_that_are_taken_back_are_reported_whatever_replaces_them() {
    // No new records, fewer, as many, and more. With the same size, they have the frames' old positions and offsets.
    for (count, len) in [(0, 2_000), (1, 2_000), (2, 2_000), (4, 2_000), (4, 300), (20, SIXTH)] {
        let dir = killed_log(4);
        let mut consumer = follow(dir.path(), Start::Earliest);
        let mut late = follow(dir.path(), Start::Latest);
        expect(&mut consumer, 0..4);
        expect(&mut late, []);
        zero_from(&segment(dir.path(), 0), 2);
        let broker = open_dir(dir.path());
        send(&topic_in(&broker), 100..100 + count, len);
        for consumer in [&mut consumer, &mut late] {
            for _ in 0..2 {
                let error = next_error(consumer);
                assert!(matches!(error, Error::Diverged { offset: 4, .. }), "{count} of {len} bytes: {error}");
                assert_eq!(error.kind(), "diverged");
            }
            consumer.seek(&partition_of("t", 0), 2).expect("in range");
            expect(consumer, 100..100 + count);
        }
    }
}

#[test]
fn unsynced_records_stay_intact_in_a_batch_while_their_frames_are_zeroed() {
    let dir = killed_log(2);
    let mut consumer = follow(dir.path(), Start::Earliest);
    let batch = consumer.poll(Duration::ZERO).expect("read").expect("records");
    zero_from(&segment(dir.path(), 0), 0);
    assert_eq!(batch.iter().map(|record| record.value()[8..] == [b'x'; 1_992]).collect::<Vec<_>>(), [true; 2]);
}

#[test]
fn restored_directory_is_reported_only_to_consumers_that_had_read_further() {
    let dir = closed_log(8);
    let backup = copy_of(dir.path());
    let append = |numbers| {
        let broker = open_dir(dir.path());
        send(&topic_in(&broker), numbers, SIXTH);
        close(broker);
    };
    let [mut behind, mut ahead] = [(); 2].map(|()| follow(dir.path(), Start::Earliest));
    expect(&mut behind, 0..8);
    append(8..15);
    expect(&mut ahead, 0..15);
    let bookmark = ahead.bookmark().expect("a bookmark");
    restore(backup.path(), dir.path());
    append(108..120);
    expect(&mut behind, 108..120);
    assert_eq!(next_error(&mut ahead).kind(), "diverged");
    let builder = Follower::open(dir.path()).expect("a follower").consumer(Start::Earliest).topics(["t"]);
    let resumed = builder.resume_from(bookmark).build().and_then(|mut consumer| poll(&mut consumer));
    assert_eq!(resumed.expect_err("the bookmark is of another history").kind(), "diverged");
}

#[test]
fn acknowledged_records_that_only_the_shared_log_has_are_read() {
    let running = directory();
    let broker =
        Broker::builder().data_dir(running.path()).clock(Clock::manual(Timestamp(0))).open().expect("a broker");
    let topic = broker.topic("t").partitions(2).segment_bytes(SMALL).flush_interval(FOREVER).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    let mut send_synced = |numbers: Range<u64>| {
        for (number, partition) in numbers.flat_map(|number| [(number, 1), (number, 0)]) {
            producer.produce(Record::new(&number.to_be_bytes()).partition(partition)).expect("sent");
        }
    };
    send_synced(0..3);
    let before = copy_of(running.path());
    send_synced(3..10);
    let dir = copy_of(running.path());
    restore(before.path(), dir.path());
    expect(&mut follow(before.path(), Start::Earliest), 0..3);

    let follower = Follower::open(dir.path()).expect("a follower");
    assert_eq!(follower.offsets("t", 0).expect("offsets"), 0..10);
    expect(&mut follow(dir.path(), Start::Offset(7)), 7..10);
    let mut consumer = follow(dir.path(), Start::Earliest);
    expect(&mut consumer, 0..10);
    let recovered = open_dir(dir.path());
    send(&recovered.topic("t").open().expect("opened"), 10..12, 8);
    expect(&mut consumer, 10..12);
}

#[test]
fn offsets_and_times_resolve_as_in_the_broker() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = topic_in(&broker);
    let follower = Follower::open(dir.path()).expect("a follower");
    let (mut synced, mut unsynced) = (topic.producer().expect("a producer"), unsynced_producer(&topic));
    let (now, partition) = (Clock::system().now().0, partition_of("t", 0));
    let mut inside = topic.consumer(Start::Earliest).build().expect("a consumer");
    for first in (0..330_u64).step_by(3) {
        let values = [0, 1, 2].map(|step| [(first + step).to_be_bytes(); 70].concat());
        // The timestamps rise, but not steadily.
        let time = |number: u64| Timestamp(now + (number * 10 + number * 7 % 5 * 20) as i64);
        let batch = values.each_ref().map(|value| Record::new(value).timestamp(time(number_of(value))));
        if first == 285 { &mut synced } else { &mut unsynced }.send_batch(&batch).expect("sent");
    }
    topic.delete_records_before(0, 20).expect("deleted");
    assert_eq!(follower.offsets("t", 0).expect("offsets"), 20..330);
    for time in (-10..3_500).step_by(37).map(|after| Timestamp(now + after)) {
        let expected = inside.seek_to_time(&partition, time).expect("found");
        assert_eq!(follower.offset_at("t", 0, Start::Timestamp(time)).expect("found"), expected, "{time:?}");
    }
    let mut consumer = follow(dir.path(), Start::Latest);
    for offset in (20..329).rev() {
        consumer.seek(&partition, offset).expect("in range");
        assert_eq!(poll(&mut consumer).expect("read"), [offset, offset + 1]);
    }
}

#[test]
fn follower_reads_each_record_of_a_growing_frame_and_resumes_inside_it() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = topic_in(&broker);
    let mut consumer = follow(dir.path(), Start::Earliest);
    let mut bookmarks = Vec::new();
    for number in 0..300 {
        send(&topic, number..number + 1, 8 + number as usize % 90);
        expect(&mut consumer, [number]);
        bookmarks.push(consumer.bookmark().expect("a bookmark"));
    }
    let follower = Follower::open(dir.path()).expect("a follower");
    for (bookmark, next) in bookmarks.into_iter().zip(1..).step_by(13) {
        let builder = follower.consumer(Start::Earliest).assign("t", [0]);
        expect(&mut builder.resume_from(bookmark).build().expect("resumed"), next..300);
    }
}

#[test]
fn follower_passes_a_frame_that_a_kill_has_left_open() {
    let dir = directory();
    let broker = open_dir(dir.path());
    send(&topic_in(&broker), 0..5, 20);
    let dir = copy_of(dir.path());
    let mut consumer = follow(dir.path(), Start::Earliest);
    expect(&mut consumer, 0..5);
    let broker = open_dir(dir.path());
    send(&topic_in(&broker), 5..10, 20);
    expect(&mut consumer, 5..10);
    close(broker);
    expect(&mut follow(dir.path(), Start::Earliest), 0..10);
}

#[test]
fn follower_gets_every_record_beside_a_stream_of_single_sends() {
    const COUNT: u64 = 100_000;
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").segment_bytes(1 << 20).create().expect("a topic");
    let follower = Follower::open(dir.path()).expect("a follower");
    let mut consumer = follower.consumer(Start::Earliest).assign("t", [0]).build().expect("a consumer");
    std::thread::scope(|scope| {
        scope.spawn(|| send(&topic, 0..COUNT, 30));
        let mut next = 0;
        while next < COUNT {
            let batch = consumer.poll(TEST_TIMEOUT).expect("a poll").expect("a record");
            for record in batch.iter() {
                assert_eq!(number_of(record.value()), next);
                next += 1;
            }
        }
    });
}

#[test]
fn bookmark_holds_if_only_later_records_of_its_frame_are_lost() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = topic_in(&broker);
    send(&topic, 0..6, 20);
    let earlier = copy_of(dir.path());
    send(&topic, 6..10, 20);
    let mut consumer = follow(dir.path(), Start::Earliest);
    assert_eq!([(); 2].map(|()| poll(&mut consumer).expect("a poll")).concat(), [0, 1, 2, 3]);
    let bookmark = consumer.bookmark().expect("a bookmark");
    let builder = Follower::open(earlier.path()).expect("a follower").consumer(Start::Earliest).assign("t", [0]);
    expect(&mut builder.resume_from(bookmark).build().expect("resumed"), 4..6);
}
