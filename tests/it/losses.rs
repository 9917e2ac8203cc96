//! Losses at the end of a log that recovery has skipped (format rule F-63). Every reader learns of them, also after later
//! restarts, and no offset is used again.

use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::inspect::Directory;
use headwater::time::Clock;
use headwater::{
    Alert, Broker, CleanupPolicy, Consumer, Error, OnCorruption, Record, Retention, Start, Timestamp, Topic,
};

use crate::support::{
    DATA, SMALL, builder_on, close, open_on, partition_of, reader, segments, simulated_fs, small_topic,
    unsynced_producer,
};

/// The number of offsets that recovery skips if it cannot count the lost records.
const JUMP: u64 = 1 << 30;

fn skipping(fs: &Simulated) -> Broker {
    builder_on(fs).on_corruption(OnCorruption::Skip).open().expect("a broker")
}

/// Returns a broker that skips corruption, and its manual clock.
fn clocked(fs: &Simulated) -> (Broker, Clock) {
    let clock = Clock::manual(Timestamp(1_700_000_000_000));
    (builder_on(fs).clock(clock.clone()).on_corruption(OnCorruption::Skip).open().expect("a broker"), clock)
}

fn alerts(broker: &Broker) -> Vec<Alert> {
    broker.alerts().expect("a listener").try_iter().map(|alert| alert.expect("none missed")).collect()
}

/// Returns whether a segment has `text`.
fn is_stored(fs: &Simulated, text: &str) -> bool {
    let has_text = |bytes: Vec<u8>| bytes.windows(text.len()).any(|bytes| bytes == text.as_bytes());
    let mut segments = fs.files().into_iter().filter(|path| path.extension().is_some_and(|it| it == "log"));
    segments.any(|path| has_text(fs.read_file(path).expect("the file exists")))
}

/// Replaces or creates the file `path` on `fs` with the contents that it has on `from`.
fn restore(fs: &Simulated, from: &Simulated, path: &Path) {
    let (_, bytes) = (fs.remove(path), from.read_file(path).expect("the file exists"));
    fs.create(path).and_then(|file| file.write_at(&bytes, 0)).expect("restored");
}

fn send(broker: &Broker) -> u64 {
    small_topic(broker, "t").producer().expect("a producer").produce(Record::new(&[7; 10_000])).expect("sent").offset
}

/// Returns the disk after a kill, with the offsets 0..6 in one segment and 6..8 in a second, and their paths.
fn killed() -> (Simulated, Vec<PathBuf>) {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    (0..7).for_each(|_| _ = unsynced_producer(&topic).produce(Record::new(&[7; 10_000])).expect("sent"));
    send(&broker);
    (fs.kill(), segments(&fs, &topic))
}

fn remove_all(fs: &Simulated, paths: &[PathBuf]) {
    let dir = paths[0].parent().expect("a directory");
    fs.files().iter().filter(|path| path.starts_with(dir)).for_each(|path| fs.remove(path).expect("removed"));
}

/// Returns the offsets that the consumer reads, and the start and end of each range that it skips.
fn read(mut consumer: Consumer) -> (Vec<u64>, Vec<(u64, u64)>) {
    let (mut offsets, mut skipped) = (Vec::new(), Vec::new());
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        offsets.extend(batch.iter().map(|record| record.offset()));
        skipped.extend(batch.skipped().iter().map(|damage| (damage.from, damage.to)));
    }
    (offsets, skipped)
}

/// Returns a disk on which a broker has skipped the loss of all files or of the last segment, and the skipped offsets.
fn skipped(is_total: bool) -> (Simulated, Vec<PathBuf>, Range<u64>) {
    let (fs, paths) = killed();
    if is_total {
        remove_all(&fs, &paths)
    } else {
        fs.remove(&paths[1]).expect("removed")
    }
    small_topic(&skipping(&fs), "t");
    (fs.crash(0), paths, if is_total { 0..JUMP } else { 6..6 + JUMP })
}

#[test]
fn every_reader_learns_of_a_skipped_loss_after_restarts() {
    for is_total in [true, false] {
        let (fs, _, lost) = skipped(is_total);
        let mut intact = Vec::from_iter(0..lost.start);
        for round in 0..3 {
            let broker = skipping(&fs);
            let topic = small_topic(&broker, "t");
            assert_eq!(read(reader(&topic)), (intact.clone(), vec![(lost.start, lost.end)]));
            let inside = topic.consumer(Start::Offset(7)).build().expect("the offset is in range");
            assert_eq!(read(inside).1, [(7, lost.end)]);

            let mut alerts = broker.alerts().expect("open");
            let queue = broker.queue(&format!("q{round}")).topic("t").build().expect("a queue");
            assert_eq!(queue.take_batch(20, Duration::ZERO).expect("jobs").len(), intact.len());
            let alert = alerts.try_recv().expect("none missed");
            assert!(matches!(&alert, Some(Alert::RecordsSkipped { offsets, .. }) if *offsets == lost), "{alert:?}");

            intact.push(send(&broker));
            assert_eq!(intact.last(), Some(&(lost.end + round)));
            close(broker);
        }
    }
}

#[test]
fn refusing_reader_stops_at_a_skipped_loss_unless_it_starts_with_the_log() {
    for is_total in [true, false] {
        let (fs, _, lost) = skipped(is_total);
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        send(&broker);
        let mut consumer = topic.consumer(Start::Offset(6)).build().expect("a consumer");
        let error = consumer.poll(Duration::ZERO).map(drop).expect_err("the records are lost");
        assert!(matches!(&error, Error::Damaged(damage) if (damage.from, damage.to) == (6, lost.end)), "{error}");
        let message = error.to_string();
        assert!(message.contains(&format!("offsets 6..{} of t-0 were lost", lost.end)), "{message}");
        assert!(!message.contains("corrupt") && !message.contains("restore"), "no file is corrupt: {message}");
        consumer.seek(&partition_of("t", 0), lost.end).expect("in range");
        assert_eq!(read(consumer), (vec![lost.end], vec![]));
        if is_total {
            assert_eq!(read(reader(&topic)), (vec![JUMP], vec![(0, JUMP)]));
        }
    }
}

#[test]
fn backup_keeps_and_reports_a_skipped_loss() {
    for is_total in [true, false] {
        let (fs, paths, lost) = skipped(is_total);
        let report = open_on(&fs).backup("/copy").expect("the loss was accepted");
        assert_eq!(Vec::from_iter(report.skipped.iter().map(|it| (it.from, it.to))), [(lost.start, lost.end)]);
        let file = paths[0].with_file_name("losses");
        let copied = PathBuf::from("/copy").join(file.strip_prefix("/data").expect("in the directory"));
        assert_eq!(fs.read_file(copied).expect("copied"), fs.read_file(&file).expect("recorded"));
        assert_eq!(send(&builder_on(&fs).data_dir("/copy").open().expect("the backup")), lost.end);
    }
}

#[test]
fn log_end_stays_after_a_skipped_loss_without_the_control_file() {
    let (fs, paths, lost) = skipped(false);
    fs.remove(&paths[0].with_file_name("control")).expect("removed");
    assert_eq!(send(&open_on(&fs)), lost.end);
}

#[test]
fn files_restored_after_a_skipped_loss_are_read_again() {
    let (before, paths) = killed();
    let fs = before.kill();
    remove_all(&fs, &paths);
    assert_eq!(send(&skipping(&fs)), JUMP);
    let fs = fs.kill();
    for path in paths.iter().chain([&paths[0].with_file_name("control")]) {
        restore(&fs, &before, path);
    }
    let expected = ((0..8).chain([JUMP]).collect(), vec![(8, JUMP)]);
    assert_eq!(read(reader(&small_topic(&skipping(&fs), "t"))), expected);
}

#[test]
fn skipped_offsets_do_not_count_towards_the_record_limit() {
    let (fs, ..) = skipped(false);
    let broker = skipping(&fs);
    let topic = small_topic(&broker, "t");
    (0..7).for_each(|_| _ = send(&broker));
    topic.alter(|config| config.retention = Retention::forever().max_records(8)).expect("altered");
    broker.housekeep().expect("a pass");
    assert_eq!(topic.offsets(0).expect("partition 0").start, 0);
}

#[test]
fn losses_file_has_the_golden_format_and_is_checked() {
    let with_crc = |text: String| format!("{text}crc32 {:08x}\n", crc32fast::hash(text.as_bytes())).into_bytes();
    let (fs, paths, lost) = skipped(false);
    let (file, id) = (paths[0].with_file_name("losses"), small_topic(&open_on(&fs.kill()), "t").id());
    let text = |id: &str| with_crc(format!("headwater losses 1\n{id}-0\n6 1073741830\n"));
    assert_eq!(text("695058899520ca9dfc042709560421da"), include_bytes!("../data/losses-v1/losses"));
    let written = String::from_utf8(fs.read_file(&file).expect("recorded")).expect("text");
    assert_eq!(written.as_bytes(), text(&id.to_string()));

    let open_with = |bytes: Vec<u8>| {
        let fs = fs.kill();
        fs.corrupt(&file, |now| *now = bytes).expect("the file exists");
        open_on(&fs).topic("t").open().and_then(|topic| topic.offsets(0))
    };
    let newer = open_with(with_crc(format!("headwater losses 2\n{id}-0\n")));
    assert!(matches!(newer, Err(Error::UnsupportedVersion { found: 2, .. })), "{newer:?}");
    let foreign = with_crc(format!("headwater losses 1\n{id}-1\n6 9999999999\n"));
    for ignored in [foreign, written.replace("\n6 1", "\n6 2").into_bytes(), Vec::new()] {
        assert_eq!(open_with(ignored).expect("the file is ignored"), 0..lost.end);
    }
}

#[test]
fn files_restored_before_the_log_start_are_kept_with_alert() {
    for (is_total, has_new_record) in [(true, false), (true, true), (false, false), (false, true)] {
        let (before, paths) = killed();
        let (fs, lost) = (before.kill(), if is_total { &paths[..] } else { &paths[1..] });
        if is_total {
            remove_all(&fs, &paths)
        } else {
            fs.remove(&paths[1]).expect("removed")
        }
        let broker = skipping(&fs);
        let topic = small_topic(&broker, "t");
        let end = topic.offsets(0).expect("partition 0").end;
        let new = Vec::from_iter(has_new_record.then(|| send(&broker)));
        topic.delete_records_before(0, end).expect("deleted");
        close(broker);

        // The first segment of a partial loss stands for a deletion that a power cut has undone.
        paths.iter().for_each(|path| restore(&fs, &before, path));
        let broker = open_on(&fs);
        assert_eq!(read(reader(&small_topic(&broker, "t"))), (new, vec![]));
        let raised = alerts(&broker);
        assert!(matches!(&*raised, [Alert::SegmentsIgnored { paths, .. }] if paths == lost), "{raised:?}");
        assert!(paths.iter().all(|path| fs.read_file(path).is_ok() == lost.contains(path)));
        broker.backup("/copy").expect("backed up");
        assert_eq!(send(&builder_on(&fs).data_dir("/copy").open().expect("the backup")), send(&broker));
    }
}

fn send_to_both(topic: &Topic, value: &[u8]) {
    let records = [0, 1].map(|partition| Record::new(value).key("k").partition(partition));
    topic.producer().expect("a producer").send_batch(&records).expect("sent");
}

#[test]
fn loss_of_the_shared_log_that_is_skipped_on_a_full_disk_is_not_forgotten() {
    let fs = simulated_fs();
    let topic = clocked(&fs).0.topic("t").partitions(2).segment_bytes(SMALL).create().expect("a topic");
    (0..4).for_each(|_| send_to_both(&topic, b"acked"));
    let fs = fs.crash(0);
    let shared = fs.files().into_iter().find(|path| path.extension().is_some_and(|it| it == "redo"));
    fs.remove(&shared.expect("the shared log was used")).expect("removed");

    fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::WriteAt));
    let (broker, clock) = clocked(&fs);
    let topic = broker.topic("t").open().expect("it opens on a full disk");
    let skipped = read(reader(&topic)).1;
    assert_eq!(skipped.len(), 2);
    fs.heal();
    // A checkpoint follows the next use of the shared log.
    let other = broker.topic("other").partitions(2).create().expect("a topic");
    (0..4).for_each(|_| send_to_both(&other, b"new"));
    (0..2).for_each(|_| clock.advance(Duration::from_secs(60)));

    let topic = open_on(&fs.crash(0)).topic("t").open().expect("the loss is recorded");
    assert!((0..2).all(|partition| topic.offsets(partition).expect("offsets").end >= JUMP));
}

#[test]
fn loss_that_is_skipped_on_a_full_disk_is_recorded_before_the_first_append() {
    let (fs, paths) = killed();
    fs.remove(&paths[1]).expect("removed");
    let broker = skipping(&fs);
    fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::WriteAt));
    let topic = small_topic(&broker, "t");
    let file = paths[0].with_file_name("losses");
    assert!(fs.read_file(&file).is_err());
    fs.heal();
    assert_eq!(topic.producer().expect("a producer").produce(Record::new("new")).expect("sent").offset, 6 + JUMP);
    assert!(fs.crash(0).read_file(&file).is_ok());
}

fn compacted_topic(broker: &Broker, partitions: u32) -> Topic {
    let topic = broker.topic("t").partitions(partitions).segment_bytes(SMALL).cleanup_policy(CleanupPolicy::Compact);
    let topic = topic.open_or_create().expect("a topic");
    topic.alter(|config| config.min_dirty_percent = 0).expect("altered");
    topic
}

#[test]
fn compaction_works_on_both_sides_of_a_skipped_loss_and_keeps_it() {
    for is_file_left in [false, true] {
        let fs = simulated_fs();
        let topic = compacted_topic(&clocked(&fs).0, 1);
        let put = |topic: &Topic, record: Record<'_>| {
            topic.producer().expect("a producer").produce(record).expect("sent").offset
        };
        let fill = |topic: &Topic| (0..7).for_each(|_| _ = put(topic, Record::new(&[7; 10_000]).key("filler")));
        put(&topic, Record::new("secret").key("erased"));
        put(&topic, Record::new("value").key("kept"));
        fill(&topic);
        let (last, fs) = (segments(&fs, &topic).remove(1), fs.kill());
        if is_file_left { fs.corrupt(&last, |bytes| bytes[20] ^= 1) } else { fs.remove(&last) }.expect("it exists");

        let (broker, clock) = clocked(&fs);
        let topic = compacted_topic(&broker, 1);
        let tombstone = put(&topic, Record::tombstone("erased"));
        for _ in 0..3 {
            fill(&topic);
            broker.housekeep().expect("a pass");
            clock.advance(Duration::from_secs(2 * 24 * 3600));
        }
        let (offsets, skipped) = read(reader(&topic));
        assert!(offsets[0] == 1 && offsets[1] > tombstone && !is_stored(&fs, "secret"), "{offsets:?}");
        assert_eq!(skipped, [(8, 8 + JUMP)]);
        assert_eq!(broker.housekeep().map(|_| read(reader(&topic)).1).expect("a pass"), skipped);
        assert_eq!(read(reader(&compacted_topic(&clocked(&fs.kill()).0, 1))).1, skipped);
    }
}

#[test]
fn deleted_records_are_erased_from_the_segment_before_a_skipped_loss() {
    for start in [1, 100] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        unsynced_producer(&topic).produce(Record::new("secret")).expect("sent");
        (0..7).for_each(|_| _ = send(&broker));
        let (last, fs) = (segments(&fs, &topic).remove(1), fs.kill());
        fs.remove(&last).expect("removed");
        let broker = skipping(&fs);
        let topic = small_topic(&broker, "t");
        let new = send(&broker);
        topic.delete_records_before(0, start).expect("deleted");
        broker.housekeep().expect("a pass");
        assert!(!is_stored(&fs, "secret"));
        assert_eq!(read(reader(&topic)), ((start..7).chain([new]).collect(), vec![(start.max(7), new)]));
    }
}

#[test]
fn backup_records_the_loss_that_it_skips_at_the_log_end() {
    let (fs, paths) = killed();
    fs.corrupt(&paths[1], Vec::clear).expect("the file exists");
    builder_on(&fs).on_corruption(OnCorruption::Skip).backup("/copy").expect("backed up");
    let copy = builder_on(&fs).data_dir("/copy").open().expect("the backup");
    let report = copy.backup("/second").expect("the loss was accepted");
    assert_eq!(Vec::from_iter(report.skipped.iter().map(|it| (it.from, it.to))), [(6, 6 + JUMP)]);
}

fn zero_page_of_third_record(fs: &Simulated, segment: &Path) {
    fs.corrupt(segment, |bytes| bytes[7 * 4096..8 * 4096].fill(0)).expect("the file exists");
}

#[test]
fn inspection_reports_a_hole_that_no_power_loss_explains() {
    for has_control in [true, false] {
        let fs = simulated_fs();
        let send_and_close = |count| {
            let broker = open_on(&fs);
            (0..count).for_each(|_| _ = send(&broker));
            let segment = segments(&fs, &small_topic(&broker, "t")).remove(0);
            close(broker);
            (segment, fs.kill())
        };
        let (segment, earlier) = send_and_close(1);
        send_and_close(4);
        let control = segment.with_file_name("control");
        if has_control {
            restore(&fs, &earlier, &control)
        } else {
            fs.remove(&control).expect("removed")
        }
        zero_page_of_third_record(&fs, &segment);
        let directory = Directory::open_on(Arc::new(fs.clone()), Path::new(DATA)).expect("a directory");
        let report = directory.read(&partition_of("t", 0), |_| ControlFlow::Continue(())).expect("read");
        assert_eq!((report.damaged, report.behind_torn), (1, Some(3..5)));
    }
}

#[test]
fn cut_in_a_segment_with_an_index_raises_an_alert() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    send(&broker);
    let (segment, earlier) = (segments(&fs, &small_topic(&broker, "t")).remove(0), fs.kill());
    (1..8).for_each(|_| _ = send(&broker));
    close(broker);
    let (fs, index) = (fs.crash(1), segment.with_extension("index"));
    restore(&fs, &earlier, &segment.with_file_name("control"));
    zero_page_of_third_record(&fs, &segment);
    assert!(fs.read_file(&index).is_ok());
    let broker = open_on(&fs);
    small_topic(&broker, "t");
    let raised = alerts(&broker);
    assert!(matches!(&*raised, [Alert::LogTruncated { end_offset: 2, .. }]), "{raised:?}");
    assert!(fs.read_file(&index).is_err(), "the next power cut would raise a false alert");
}

#[test]
fn outdated_control_file_does_not_bring_back_a_segment_that_compaction_replaced() {
    let fs = simulated_fs();
    let broker = clocked(&fs).0;
    let topic = compacted_topic(&broker, 2);
    let earlier = fs.kill();
    (0..20).for_each(|_| send_to_both(&topic, &[7; 10_000]));
    let written = segments(&fs, &topic);
    broker.housekeep().expect("a pass");
    let (kept, offsets) = (segments(&fs, &topic), read(reader(&topic)).0);
    assert!(kept.len() < written.len(), "no segments were merged");
    let fs = fs.crash(1);
    restore(&fs, &earlier, &kept[0].with_file_name("control"));
    let directory = Directory::open_on(Arc::new(fs.clone()), Path::new(DATA)).expect("a directory");
    let records = |at| directory.read(&partition_of("t", at), |_| ControlFlow::Continue(())).expect("read").records;
    assert_eq!(records(0) + records(1), offsets.len() as u64);
    let topic = compacted_topic(&clocked(&fs).0, 2);
    assert_eq!((segments(&fs, &topic), read(reader(&topic)).0.len()), (kept, offsets.len()));
}
