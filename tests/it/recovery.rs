//! Recovery and its reports. These tests guard against silently truncating synced records as a torn tail, and against
//! silently restarting offsets after a file is lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{Alert, Broker, CleanupPolicy, Error, OnCorruption, Record, ShutdownKind, Timestamp, Topic};

use crate::support::{
    DATA, SMALL, builder_on, close, files, numbered, open_on, reader, segments, simulated_fs, small_topic,
    unsynced_producer, values, wait_until,
};

/// Position of a byte inside the first record of a segment.
const FIRST_RECORD: usize = 4096 + 80;

fn send_synced(topic: &Topic, values: impl IntoIterator<Item = String>) {
    let mut producer = topic.producer().expect("a producer");
    for value in values {
        producer.produce(Record::new(&value).partition(0)).expect("sent");
    }
}

fn alerts(broker: &Broker) -> Vec<Alert> {
    broker.alerts().expect("a listener").try_iter().map(|alert| alert.expect("none missed")).collect()
}

fn contains(fs: &Simulated, path: &Path, value: &str) -> bool {
    fs.read_file(path).expect("the file exists").windows(value.len()).any(|bytes| bytes == value.as_bytes())
}

/// Asserts that the log still ends at `end`, and that reading the first record reports corruption.
#[track_caller]
fn assert_first_record_is_corrupt(fs: &Simulated, end: u64) {
    let broker = open_on(fs);
    let topic = small_topic(&broker, "t");
    assert_eq!(topic.offsets(0).expect("partition 0"), 0..end);
    let refusal = reader(&topic).poll(Duration::ZERO).map(drop).expect_err("the first record is corrupt");
    assert!(matches!(&refusal, Error::Damaged(damage) if (damage.from, damage.to) == (0, 1)), "{refusal}");
    reader(&topic).poll(Duration::ZERO).map(drop).expect_err("a second reader, but no second alert");
    assert!(matches!(&*alerts(&broker), [Alert::CorruptionFound { damage }] if damage.to == 1));
    assert_eq!(topic.producer().expect("a producer").produce(Record::new("next")).expect("sent").offset, end);
}

#[test]
fn bit_flip_in_synced_records_is_corruption_after_idle_second() {
    let (fs, clock) = (simulated_fs(), Clock::manual(Timestamp(0)));
    let topic = small_topic(&builder_on(&fs).clock(clock.clone()).open().expect("a broker"), "t");
    for round in 1..=2 {
        send_synced(&topic, numbered(0..10));
        clock.advance(Duration::from_secs(1));
        let after = fs.crash(0);
        after.corrupt(&segments(&fs, &topic)[0], |bytes| bytes[FIRST_RECORD] ^= 1).expect("the file exists");
        assert_first_record_is_corrupt(&after, 10 * round);
    }
}

#[test]
fn synced_append_waits_for_only_one_fsync() {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    send_synced(&topic, numbered(0..1));
    let before = fs.operations_of(OpKind::SyncData);
    send_synced(&topic, numbered(0..50));
    assert_eq!(fs.operations_of(OpKind::SyncData) - before, 50);
}

#[test]
fn background_thread_syncs_control_file_of_idle_partition() {
    let fs = Simulated::memory();
    let topic = small_topic(&open_on(&fs), "t");
    let (synced, seen) = std::sync::mpsc::channel();
    fs.on_operation(move |_, operation| {
        if operation.kind == OpKind::SyncData && std::thread::current().name() == Some("headwater-checkpoint") {
            let _ = synced.send(operation.path.to_path_buf());
        }
    });
    send_synced(&topic, numbered(0..1));
    wait_until("the control file is synced", || seen.try_recv().is_ok_and(|path| path.ends_with("control")));
}

#[test]
fn bit_flip_in_last_synced_record_is_corruption_after_kill() {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    send_synced(&topic, numbered(0..1));
    let after = fs.kill();
    after.corrupt(&segments(&fs, &topic)[0], |bytes| bytes[FIRST_RECORD] ^= 1).expect("the file exists");
    assert_first_record_is_corrupt(&after, 1);
}

#[test]
fn bit_flip_in_unsynced_records_is_corruption_after_kill() {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    for value in numbered(0..10) {
        unsynced_producer(&topic).produce(Record::new(&value)).expect("sent");
    }
    let after = fs.kill();
    after.corrupt(&segments(&fs, &topic)[0], |bytes| bytes[FIRST_RECORD] ^= 1).expect("the file exists");
    let broker = open_on(&after.kill());
    let corrupt = small_topic(&broker, "t").recovery().next().expect("a partition").corrupt.clone();
    assert_eq!(alerts(&broker), [Alert::CorruptionFound { damage: corrupt[0].clone().into() }]);
    assert_first_record_is_corrupt(&after, 10);
}

/// Writes ten synced records, loses their recovery point in a power cut, and flips a bit in record `bad`. Returns the
/// file system and the segment's path.
fn corrupt_after_recovery_point(bad: usize) -> (Simulated, PathBuf) {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    send_synced(&topic, (0..10).map(|number| format!("record {number}")));
    let (after, segment) = (fs.crash(0), segments(&fs, &topic).remove(0));
    let flip = |bytes: &mut Vec<u8>| {
        let value = format!("record {bad}");
        let at = bytes.windows(value.len()).position(|bytes| bytes == value.as_bytes()).expect("it was synced");
        bytes[at] ^= 1;
    };
    after.corrupt(&segment, flip).expect("the file exists");
    (after, segment)
}

#[test]
fn valid_batches_after_truncation_point_are_quarantined_with_alert() {
    let (fs, segment) = corrupt_after_recovery_point(2);
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let report = topic.recovery().next().expect("a partition");
    let [saved] = &*report.quarantined else { panic!("{report:?}") };
    assert_eq!((report.end_offset, saved.offsets.clone(), saved.is_copy), (2, Some(3..10), true));
    assert!(saved.path.starts_with(Path::new(DATA).join("quarantine")), "{saved:?}");
    let durable = fs.crash(0);
    assert!(contains(&durable, &saved.path, "record 9") && !contains(&durable, &segment, "record 9"));
    for _ in 0..2 {
        let [alert @ Alert::LogTruncated { end_offset: 2, .. }] = &*alerts(&broker) else { panic!("no alert") };
        assert!(alert.to_string().contains(&*saved.path.to_string_lossy()), "{alert}");
    }
}

#[test]
fn truncated_batches_are_kept_in_place_without_space_to_copy() {
    for (bad, is_disk_full) in [(0, true), (2, true), (2, false)] {
        let (fs, _) = corrupt_after_recovery_point(bad);
        // If the disk is not full, the copy would fit, but it would violate `min_free_bytes`.
        fs.set_capacity(if is_disk_full { 0 } else { 1 << 30 });
        let broker = builder_on(&fs).min_free_bytes(if is_disk_full { 0 } else { 1 << 30 }).open().expect("a broker");
        let topic = small_topic(&broker, "t");
        assert_eq!(values(&topic).len(), bad);
        let [Alert::LogTruncated { quarantined, .. }] = &*alerts(&broker) else { panic!("no alert") };
        let [saved] = &**quarantined else { panic!("{quarantined:?}") };
        assert!(!saved.is_copy && contains(&fs, &saved.path, "record 9"), "{saved:?}");

        // The new record has the length of the old one, so the next old record would follow it directly.
        fs.set_capacity(u64::MAX);
        send_synced(&topic, ["RECORD !".into()]);
        close(broker);
        let after = fs.crash(0);
        assert_eq!(values(&small_topic(&open_on(&after), "t"))[bad..], ["RECORD !"]);
        assert!(contains(&after, &saved.path, "record 9"));
    }
}

#[test]
fn partition_is_readable_when_full_disk_rejects_all_writes() {
    let (fs, _) = corrupt_after_recovery_point(9);
    let broker = open_on(&fs);
    for kind in [OpKind::WriteAt, OpKind::Zero, OpKind::Allocate] {
        fs.fail(Fault::forever(FaultKind::Enospc).only(kind));
    }
    let topic = small_topic(&broker, "t");
    assert_eq!(values(&topic).len(), 9);
    fs.heal();
    send_synced(&topic, ["next".into()]);
    assert_eq!(values(&small_topic(&open_on(&fs.crash(0)), "t"))[9..], ["next"]);
}

#[test]
fn lost_page_with_same_boot_id_counts_as_power_cut() {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    send_synced(&topic, numbered(0..5));
    for _ in 0..20 {
        unsynced_producer(&topic).produce(Record::new(&[7; 5000])).expect("sent");
    }
    let after = fs.kill();
    after.corrupt(&segments(&fs, &topic)[0], |bytes| bytes[8192..12_288].fill(0)).expect("the file exists");
    let topic = small_topic(&open_on(&after), "t");
    let report = topic.recovery().next().expect("a partition");
    assert_eq!((report.ended, report.quarantined.len()), (ShutdownKind::MachineDied, 2), "{report:?}");
    send_synced(&topic, numbered(5..6));
    assert_eq!(values(&topic), numbered(0..6));
}

#[test]
fn compaction_resumes_after_kill_without_new_append() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic =
        broker.topic("t").segment_bytes(SMALL).cleanup_policy(CleanupPolicy::Compact).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    for _ in 0..20 {
        producer.produce(Record::new(&[7; 10_000]).key("same")).expect("sent");
    }
    let broker = open_on(&fs.kill());
    let topic = broker.topic("t").open().expect("it opens");
    broker.housekeep().expect("a pass");
    assert!(values(&topic).len() < 20);
}

#[test]
fn gap_before_entries_of_the_shared_log_is_reported_despite_a_clean_control_file() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(2).segment_bytes(SMALL).create().expect("a topic");
    let first = Record::new("v").partition(0);
    topic.producer().expect("a producer").produce(first).expect("sent");
    let paths = files(&fs, &topic, "");
    drop(topic);
    close(broker);
    let outdated: Vec<_> = paths.iter().map(|path| fs.read_file(path).expect("the file exists")).collect();

    let broker = open_on(&fs);
    let mut producer = broker.topic("t").open().expect("the topic").producer().expect("a producer");
    // Offset 1 is fsynced in its segment, and offset 2 in the shared log.
    producer.produce(Record::new("v").partition(0)).expect("sent");
    producer.send_batch(&[Record::new("v").partition(0), Record::new("v").partition(1)]).expect("sent");
    let after = fs.kill();
    for (path, bytes) in paths.iter().zip(outdated) {
        after.corrupt(path, |now| *now = bytes).expect("the file exists");
    }

    let topic = open_on(&after).topic("t").open().expect("the topic");
    let report = topic.recovery().next().expect("a partition");
    let corrupt: Vec<_> = report.corrupt.iter().map(|damage| (damage.from, damage.to)).collect();
    assert_eq!((report.end_offset, corrupt, report.quarantined.len()), (3, vec![(1, 2)], 0));
}

/// Exchanges the content of two files.
fn swap(fs: &Simulated, one: &Path, other: &Path) {
    let mut bytes = fs.read_file(one).expect("the file exists");
    fs.corrupt(other, |theirs| std::mem::swap(theirs, &mut bytes)).expect("the file exists");
    fs.corrupt(one, |ours| *ours = bytes).expect("the file exists");
}

#[test]
fn partition_with_missing_records_fails_to_open() {
    let (fs, clock) = (simulated_fs(), Clock::manual(Timestamp(0)));
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
    let (topic, other) = (small_topic(&broker, "t"), small_topic(&broker, "other"));
    send_synced(&topic, numbered(0..3));
    send_synced(&other, numbered(0..2));
    // First the checkpoint of the shared log fsyncs the segments. A second later the control files are fsynced.
    clock.advance(Duration::from_secs(30));
    clock.advance(Duration::from_secs(1));
    let [ours, theirs] = [&topic, &other].map(|topic| files(&fs, topic, ""));
    let ([segment, control], [other_segment, other_control]) = (&*ours, &*theirs) else { panic!("{ours:?}") };
    let (killed, crashed) = (fs.kill(), fs.crash(0));
    close(broker);
    type Change<'a> = (&'a str, &'a dyn Fn(&Simulated));
    let changes: [Change<'_>; 7] = [
        ("no segment", &|fs| fs.remove(segment).expect("removed")),
        ("empty segment", &|fs| fs.corrupt(segment, Vec::clear).expect("the file exists")),
        ("short segment", &|fs| {
            fs.corrupt(segment, |bytes| bytes.truncate(SMALL as usize / 2)).expect("the file exists")
        }),
        ("swapped segment", &|fs| swap(fs, segment, other_segment)),
        ("swapped directory", &|fs| ours.iter().zip([other_segment, other_control]).for_each(|(a, b)| swap(fs, a, b))),
        ("empty directory", &|fs| ours.iter().for_each(|path| fs.remove(path).expect("removed"))),
        ("no directory", &|fs| fs.remove_dir(control.parent().expect("a directory")).expect("removed")),
    ];
    for (ended, fs) in [("killed", killed), ("crashed", crashed), ("closed", fs)] {
        for (what, change) in changes {
            let fs = fs.kill();
            change(&fs);
            let before = fs.read_file(segment).ok();
            // The first attempt must not leave anything that makes the second succeed.
            for _ in 0..2 {
                let opened = open_on(&fs).topic("t").open();
                assert!(opened.as_ref().is_err_and(Error::is_corrupt), "{ended}, {what}: {opened:?}");
            }
            assert!(fs.read_file(segment).ok() == before, "{ended}, {what}: the segment was changed");
        }
    }
}

#[test]
fn segment_restored_after_a_loss_that_an_earlier_release_skipped_is_kept_with_alert() {
    for new in [numbered(0..0), numbered(3..5)] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        send_synced(&topic, numbered(0..3));
        let segment = segments(&fs, &topic).remove(0);
        let (saved, control) = (segment.with_extension("saved"), segment.with_file_name("control"));
        close(broker);
        fs.rename(&segment, &saved).expect("moved");
        fs.remove(&control).expect("removed");
        let skipping = || builder_on(&fs).on_corruption(OnCorruption::Skip).open().expect("a broker");
        let broker = skipping();
        // Earlier releases moved the log start offset to 2^30, and wrote no `losses` file.
        small_topic(&broker, "t").delete_records_before(0, 1 << 30).expect("deleted");
        send_synced(&small_topic(&broker, "t"), new.clone());
        close(broker);
        fs.remove(&segment.with_file_name("losses")).expect("removed");

        fs.rename(&saved, &segment).expect("moved back");
        let broker = open_on(&fs);
        assert_eq!(values(&small_topic(&broker, "t")), new);
        assert!(matches!(&*alerts(&broker), [Alert::SegmentsIgnored { paths, .. }] if *paths == [segment.clone()]));
        broker.backup("/copy").expect("backed up");
        let copy = builder_on(&fs).data_dir("/copy").open().expect("the backup");
        assert_eq!((values(&small_topic(&copy, "t")), alerts(&copy)), (new.clone(), Vec::new()));
        close(broker);

        fs.remove(&control).expect("removed");
        assert_eq!(values(&small_topic(&skipping(), "t")), [numbered(0..3), new].concat());
    }
}

#[test]
fn lost_control_file_is_rebuilt_with_alert() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    send_synced(&topic, numbered(0..3));
    let control = files(&fs, &topic, "control").remove(0);
    close(broker);
    for is_missing in [true, false] {
        let fs = fs.kill();
        if is_missing { fs.remove(&control) } else { fs.corrupt(&control, |bytes| bytes.truncate(50)) }
            .expect("exists");
        let broker = open_on(&fs);
        assert_eq!(values(&small_topic(&broker, "t")), numbered(0..3));
        assert!(matches!(&*alerts(&broker), [Alert::FileRebuilt { path, .. }] if *path == control));
    }
}

#[test]
fn retry_stays_duplicate_after_losing_all_producer_snapshots() {
    let is_new = |topic: &Topic| {
        let mut producer = topic.producer_builder().build_idempotent("loader").expect("a producer");
        producer.produce(1, Record::new("once")).expect("sent").is_new()
    };
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    assert!(is_new(&topic));
    let killed = fs.kill();
    close(broker);
    for fs in [killed, fs.kill()] {
        files(&fs, &topic, ".producers").iter().for_each(|path| fs.remove(path).expect("removed"));
        let broker = open_on(&fs);
        assert!(!is_new(&small_topic(&broker, "t")));
        assert!(matches!(&*alerts(&broker), [Alert::FileRebuilt { .. }]));
        assert!(!is_new(&small_topic(&open_on(&fs.crash(0)), "t")), "the repair was forgotten");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn recovery_and_quarantine_keep_segment_files_sparse() {
    use headwater::fs::Disk;

    let dir = crate::support::directory();
    let broker = Broker::open(dir.path()).expect("a broker");
    let topic = broker.topic("t").flush_interval(None).create().expect("a topic");
    for _ in 0..10 {
        unsynced_producer(&topic).produce(Record::new(&[7; 5000])).expect("sent");
    }
    let segment = dir.path().join("topics").join(format!("{}-0/{:020}.log", topic.id(), 0));
    drop((topic, broker));
    Disk.open(&segment).and_then(|file| file.write_at(&[0; 4096], 12_288)).expect("a page is lost");
    let before = Disk.allocated(&segment).expect("the file exists");
    let topic = Broker::open(dir.path()).and_then(|broker| broker.topic("t").open()).expect("it opens");
    let report = topic.recovery().next().expect("a partition");
    assert_eq!((report.ended, report.end_offset), (ShutdownKind::MachineDied, 1));
    // The file system may take a block for its own bookkeeping.
    assert!(Disk.allocated(&segment).expect("the file exists") <= before + 8192);
    assert!(Disk.allocated(&report.quarantined[0].path).expect("a copy") < 1 << 20);
}

/// Runs `work`, and returns the disks that a kill or a power cut leaves before each of its operations and after the last.
fn crashes_during(fs: &Simulated, work: impl FnOnce()) -> Vec<Simulated> {
    let crashes = |fs: &Simulated| [fs.kill(), fs.crash(0), fs.crash_keeping(|_| true)];
    let (sender, disks) = std::sync::mpsc::channel();
    fs.on_operation(move |fs, _| _ = sender.send(crashes(fs)));
    work();
    fs.on_operation(|_, _| {});
    disks.try_iter().flatten().chain(crashes(fs)).collect()
}

/// The recovery point is at the end of a full segment whose records are all deleted. The next append starts a segment,
/// and the broker or its recovery may delete the first one before the control file names the second.
#[test]
fn partition_opens_after_the_segment_of_its_recovery_point_was_deleted() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let send = || _ = unsynced_producer(&topic).produce(Record::new(&[7; 10_000])).expect("sent");
    (0..6).for_each(|_| send());
    topic.delete_records_before(0, 6).expect("deleted");
    let recover = |fs: &Simulated| {
        let offsets = open_on(fs).topic("t").open().expect("no record is lost").offsets(0).expect("offsets");
        assert!(offsets.start == 6 && (6..=7).contains(&offsets.end), "{offsets:?}");
    };
    for once in crashes_during(&fs, send) {
        crashes_during(&once, || recover(&once)).iter().for_each(recover);
    }
}
