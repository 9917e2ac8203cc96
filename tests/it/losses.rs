//! Losses at the end of a log that recovery has skipped (format rule F-63). Every reader learns of them, also after later
//! restarts, and no offset is used again.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use headwater::fs::{Fs, Simulated};
use headwater::{Alert, Broker, Consumer, Error, OnCorruption, Record, Retention, Start};

use crate::support::{
    builder_on, close, open_on, partition_of, reader, segments, simulated_fs, small_topic, unsynced_producer,
};

/// The number of offsets that recovery skips if it cannot count the lost records.
const JUMP: u64 = 1 << 30;

fn skipping(fs: &Simulated) -> Broker {
    builder_on(fs).on_corruption(OnCorruption::Skip).open().expect("a broker")
}

fn send(broker: &Broker) -> u64 {
    small_topic(broker, "t").producer().expect("a producer").produce(Record::new(&[7; 10_000])).expect("sent").offset
}

/// Returns the disk after a kill, with the offsets 0..6 in one segment and 6..8 in a second, and their paths.
fn killed() -> (Simulated, Vec<PathBuf>) {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    (0..7).for_each(|_| _ = unsynced_producer(&topic).send(Record::new(&[7; 10_000])).expect("sent"));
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
        let _ = fs.remove(path);
        let bytes = before.read_file(path).expect("the file exists");
        fs.create(path).and_then(|file| file.write_at(&bytes, 0)).expect("restored");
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
