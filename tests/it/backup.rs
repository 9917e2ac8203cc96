//! Backups of a running broker. On the simulated file system, the workload runs between the backup's own writes.

use std::collections::BTreeMap;
#[cfg(unix)]
use std::io::ErrorKind;
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind, Operation};
use headwater::fs::{Fs, Simulated};
use headwater::inspect::{Directory, Item};
use headwater::{Broker, CleanupPolicy, Error, OnCorruption, Record, Retention, Topic};

use crate::support::{
    SMALL, builder_on, close, directory, drain, numbered, open_dir, open_on, partition_of, simulated_fs,
};
use crate::support::{reader, records, segments, small_topic, unsynced_producer, values, wait_until};

const COPY: &str = "/backups/copy";

fn open_copy(fs: &Simulated) -> headwater::Result<Broker> {
    builder_on(fs).data_dir(COPY).open()
}

/// Returns a value that contains `offset`. Seven such values fill a small segment.
fn value(offset: u64) -> String {
    format!("{offset:<9000}")
}

fn append(topic: &Topic, key: &str) -> u64 {
    let offset = topic.offsets(0).expect("the topic exists").end;
    topic.producer().expect("built").produce(Record::new(&value(offset)).key(key)).expect("sent");
    offset + 1
}

fn commit(broker: &Broker, topic: &str, offset: u64) {
    broker.group("g").set_offsets(&[(partition_of(topic, 0), offset)], "").expect("committed");
}

fn committed(broker: &Broker, topic: &str) -> u64 {
    let offsets = broker.group("g").offsets().expect("readable");
    offsets.iter().find(|commit| commit.partition.topic.as_str() == topic).expect("a commit").offset
}

/// Backs up the broker and opens the copy. Calls `work` before each segment write of the backup whose index is in `at`.
/// Each call gives the backup more to copy, so a long range reaches into the backup's last round.
fn backup_with(fs: &Simulated, broker: &Broker, at: Range<u64>, work: impl Fn() + Send + Sync + 'static) -> Broker {
    let writes = AtomicU64::new(0);
    fs.on_operation(move |_, Operation { kind, path, .. }| {
        let is_segment = path.starts_with(COPY) && path.extension().is_some_and(|extension| extension == "log");
        if kind == OpKind::WriteAt && is_segment && at.contains(&writes.fetch_add(1, Ordering::SeqCst)) {
            work();
        }
    });
    broker.backup(COPY).expect("backed up");
    fs.on_operation(|_, _| {});
    // Only what was synced survives this power cut.
    open_copy(&fs.crash(0)).expect("the copy opens")
}

#[test]
fn backup_has_acked_records_and_offsets_within_its_logs() {
    for (at, burst) in [(1, 8), (3, 8), (6, 8), (9, 8), (13, 8), (16, 8), (40, 1)] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        // In name order, one topic is copied before the offsets topic and the other after it.
        let topic = |name| broker.topic(name).segment_bytes(SMALL).retention(Retention::forever().until_consumed());
        let topics = ["Jobs", "jobs"].map(|name| topic(name).create().expect("created"));
        for topic in &topics {
            (0..9).for_each(|_| _ = append(topic, "k"));
            commit(&broker, topic.name().as_str(), 2);
        }
        let source = broker.clone();
        let copy = backup_with(&fs, &broker, 0..at, move || {
            for topic in &topics {
                let end = (0..burst).map(|_| append(topic, "k")).max().expect("some");
                commit(&source, topic.name().as_str(), end - 1);
            }
            source.housekeep().expect("housekeeping succeeds");
        });
        for name in ["Jobs", "jobs"] {
            assert!(
                small_topic(&broker, name).offsets(0).expect("the partition exists").start > 0,
                "retention has deleted nothing"
            );
            let topic = copy.topic(name).open().expect("it opens");
            let (offsets, committed) = (topic.offsets(0).expect("the partition exists"), committed(&copy, name));
            assert!(offsets.end >= 9 && offsets.contains(&committed), "at {at}: {committed} is not in {offsets:?}");
            assert!(values(&topic) == offsets.clone().map(value).collect::<Vec<_>>(), "at {at}: the records differ");
            assert_eq!(append(&topic, "k"), offsets.end + 1, "at {at}: the restored log accepts records");
        }
    }
}

#[test]
fn backup_during_compaction_keeps_every_key_and_resurrects_none() {
    for at in [1, 2, 4, 6, 9, 12] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic =
            broker.topic("t").segment_bytes(SMALL).cleanup_policy(CleanupPolicy::Compact).create().expect("created");
        topic
            .alter(|config| (config.delete_retention, config.min_dirty_percent) = (Duration::ZERO, 0))
            .expect("altered");
        append(&topic, "deleted");
        (0..15).for_each(|number| _ = append(&topic, &format!("k{number}")));
        unsynced_producer(&topic).produce(Record::tombstone("deleted")).expect("sent");
        commit(&broker, "t", 0);
        let source = broker.clone();
        let copy = backup_with(&fs, &broker, 0..at, move || {
            let end = (3..13).map(|number| append(&topic, &format!("k{number}"))).max().expect("some");
            commit(&source, "t", end);
            assert!(source.housekeep().is_ok() && (records(&topic).len() as u64) < end, "nothing was compacted");
        });
        let end = small_topic(&copy, "t").offsets(0).expect("the partition exists").end;
        assert!(committed(&copy, "t") <= end, "at {at}: the commit is beyond {end}");
        let mut table = BTreeMap::new();
        let mut consumer = reader(&copy.topic("t").open().expect("it opens"));
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("no corruption") {
            for record in batch.iter() {
                table.insert(record.key().expect("a key").to_vec(), record.is_tombstone());
            }
        }
        table.retain(|_, is_deleted| !*is_deleted);
        assert!(table.len() == 15 && !table.contains_key(&b"deleted"[..]), "at {at}: {} keys", table.len());
    }
}

#[test]
fn backup_follows_new_and_deleted_topics_queue_acks_and_named_producers() {
    let take = |broker: &Broker| {
        let queue = broker.queue("q").topic("jobs").build().expect("a queue");
        let job = queue.take(Duration::ZERO).expect("no error")?;
        let offset = job.record().offset();
        job.ack().expect("acked");
        Some(offset)
    };
    let load = |broker: &Broker| {
        let mut producer = small_topic(broker, "jobs").producer_builder().build_idempotent("loader").expect("built");
        (1..3).for_each(|number| _ = producer.produce(number, Record::new("job")).expect("sent"));
    };
    for at in 0..8 {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        unsynced_producer(&small_topic(&broker, "doomed")).produce(Record::new("v0")).expect("sent");
        unsynced_producer(&small_topic(&broker, "jobs")).produce(Record::new("job")).expect("sent");
        assert_eq!(take(&broker), Some(0));
        let source = broker.clone();
        let copy = backup_with(&fs, &broker, at..at + 1, move || {
            source.delete_topic("doomed").expect("deleted");
            unsynced_producer(&small_topic(&source, "new")).produce(Record::new("v0")).expect("sent");
            load(&source);
            assert_eq!(take(&source), Some(1));
        });
        for name in copy.topics().expect("known").iter().filter(|name| ["doomed", "new"].contains(&name.as_str())) {
            assert_eq!(values(&small_topic(&copy, name.as_str())), ["v0"], "at {at}: {name}");
        }
        let end = small_topic(&copy, "jobs").offsets(0).expect("the partition exists").end;
        load(&copy);
        assert_eq!(values(&small_topic(&copy, "jobs")).len(), 3, "at {at}: each number is stored once");
        let next = take(&copy).expect("a job");
        assert!(next == 1 || next == 2 && end == 3, "at {at}: job {next} is next, the log ended at {end}");
    }
}

fn broker_with_records(fs: &Simulated) -> (Broker, Topic) {
    let broker = open_on(fs);
    let topic = small_topic(&broker, "t");
    numbered(0..3).iter().for_each(|value| _ = unsynced_producer(&topic).produce(Record::new(value)).expect("sent"));
    (broker, topic)
}

#[test]
fn interrupted_backup_is_rejected_or_complete() {
    let fs = simulated_fs();
    let (broker, _) = broker_with_records(&fs);
    let images = Arc::new(Mutex::new(Vec::new()));
    let theirs = Arc::clone(&images);
    fs.on_operation(move |fs, _| theirs.lock().expect("no panic").extend((0..4).map(|seed| fs.crash(seed))));
    broker.backup(COPY).expect("backed up");
    let mut refused = 0;
    for image in images
        .lock()
        .expect("no panic")
        .iter()
        .filter(|image| image.list(COPY.as_ref()).is_ok_and(|names| !names.is_empty()))
    {
        match open_copy(image) {
            Ok(copy) => assert_eq!(values(&copy.topic("t").open().expect("opened")), numbered(0..3)),
            Err(error) => {
                assert!(error.to_string().contains("a backup that was not finished"), "{error}");
                refused += 1;
            }
        }
    }
    assert!(refused > 20, "{refused}");
}

#[test]
fn failed_backup_leaves_an_empty_target_and_can_be_repeated() {
    for at in 0.. {
        let fs = simulated_fs();
        let (broker, _) = broker_with_records(&fs);
        fs.fail(Fault::once(FaultKind::Enospc).only(OpKind::WriteAt).after(fs.operations_of(OpKind::WriteAt) + at));
        let Err(error) = broker.backup(COPY) else { return assert!(at > 3, "{at} writes") };
        assert!(error.is_full(), "{error}");
        assert_eq!(fs.list(COPY.as_ref()).expect("listed"), [""; 0]);
        broker.backup(COPY).expect("the second attempt");
    }
}

#[test]
fn backup_of_corrupt_log_fails_unless_corruption_is_skipped() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    // Each synced record has a batch of its own.
    let mut producer = topic.producer().expect("a producer");
    numbered(0..3).iter().for_each(|value| _ = producer.produce(Record::new(value)).expect("sent"));
    let segment = segments(&fs, &topic).remove(0);
    close(broker);
    let flip = |bytes: &mut Vec<u8>| {
        let at = bytes.windows(2).position(|pair| pair == b"v1").expect("the value");
        bytes[at] ^= 1;
    };
    fs.corrupt(segment, flip).expect("it exists");
    let refusal = builder_on(&fs).backup(COPY).expect_err("it is corrupt");
    assert!(matches!(&refusal, Error::Damaged(damage) if (damage.from, damage.to) == (1, 2)), "{refusal}");

    let report = builder_on(&fs).on_corruption(OnCorruption::Skip).backup(COPY).expect("backed up");
    assert_eq!(report.skipped.iter().map(|damage| (damage.from, damage.to)).collect::<Vec<_>>(), [(1, 2)]);
    let copy = builder_on(&fs).data_dir(COPY).on_corruption(OnCorruption::Skip).open().expect("it opens");
    let read = drain(&mut reader(&copy.topic("t").open().expect("it opens")));
    assert_eq!(read.iter().map(|record| record.offset).collect::<Vec<_>>(), [0, 2]);
}

#[test]
#[cfg(unix)]
fn backup_target_must_be_empty_and_outside_the_source() {
    let dir = directory();
    let (data, target) = (dir.path().join("data"), dir.path().join("volume"));
    let broker = open_dir(&data);
    std::os::unix::fs::symlink(&data, dir.path().join("link")).expect("linked");
    for inside in ["data", "data/copy", "link/a/b", "other/../data/topics"] {
        let refusal = broker.backup(dir.path().join(inside)).expect_err(inside);
        assert!(refusal.to_string().contains("outside the data directory"), "{inside}: {refusal}");
    }
    std::fs::create_dir_all(target.join("lost+found")).expect("created");
    broker.backup(&target).expect("a fresh volume is empty");
    let refusal = broker.backup(&target).expect_err("it holds a backup");
    assert!(matches!(&refusal, Error::Io { source, .. } if source.kind() == ErrorKind::DirectoryNotEmpty), "{refusal}");
    Directory::open(&target).and_then(|copy| copy.check()).expect("the first backup is intact");

    let greedy = Broker::builder().data_dir(&data).min_free_bytes(u64::MAX);
    unsynced_producer(&small_topic(&broker, "t")).produce(Record::new("v0")).expect("sent");
    assert!(greedy.backup(dir.path().join("full")).expect_err("no disk is that large").is_full());

    let guarded = Broker::builder().in_memory().deny_by_default().open().expect("it opens");
    let refusal =
        guarded.as_principal(headwater::Principal::user("plugin")).expect("a handle").backup(dir.path().join("theirs"));
    assert_eq!(refusal.expect_err("no permission").kind(), "denied");
}

#[test]
fn backup_of_in_memory_broker_is_compact_on_disk() {
    let (dir, broker) = (directory(), Broker::in_memory().expect("it opens"));
    unsynced_producer(&broker.topic("t").create().expect("created")).produce(Record::new("v0")).expect("sent");
    let report = broker.backup(dir.path()).expect("backed up");
    assert_eq!((report.topics, report.skipped.len()), (1, 0));
    assert!(
        length_of(dir.path()) < 16 << 10,
        "{} bytes for a segment of 64 MiB with one record",
        length_of(dir.path())
    );
    assert_eq!(values(&open_dir(dir.path()).topic("t").open().expect("it opens")), ["v0"]);
}

fn length_of(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| length_of(&entry.expect("an entry").path())).sum(),
        Err(_) => std::fs::metadata(path).expect("a file").len(),
    }
}

/// Reads every partition as `headwater verify` does.
fn verify(path: &Path) {
    let directory = Directory::open(path).expect("a data directory");
    directory.check().expect("the files are consistent");
    for partition in directory.partitions() {
        let read = directory.read(&partition, |seen| match seen {
            Item::Record(_) => ControlFlow::Continue(()),
            Item::Damage(damage) => panic!("{damage}"),
        });
        assert!(matches!(read, Ok(_) | Err(Error::TopicDeleted { .. })), "{read:?}");
    }
}

#[test]
fn backup_and_verify_of_a_real_directory_under_concurrent_load() {
    let dir = directory();
    let data = dir.path().join("data");
    let broker = open_dir(&data);
    let topic = |name| broker.topic(name).segment_bytes(SMALL);
    let events = topic("events").retention(Retention::bytes(4 * SMALL)).create().expect("created");
    let table = topic("table").cleanup_policy(CleanupPolicy::Compact).create().expect("created");
    let (is_done, acked) = (AtomicBool::new(false), AtomicU64::new(0));
    let repeat = |work: &dyn Fn(u64)| (0..).take_while(|_| !is_done.load(Ordering::SeqCst)).for_each(work);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            repeat(&|round| {
                append(&table, &format!("k{}", round % 5));
                commit(&broker, "events", append(&events, "k"));
                acked.store(round + 1, Ordering::SeqCst);
            });
        });
        scope.spawn(|| {
            repeat(&|_| {
                append(&small_topic(&broker, "passing"), "k");
                broker.housekeep().expect("housekeeping succeeds");
                broker.delete_topic("passing").expect("deleted");
            });
        });
        let backups = scope.spawn(|| {
            for round in 1..=4 {
                wait_until("the logs roll", || acked.load(Ordering::SeqCst) >= 25 * round);
                let (before, target) = (acked.load(Ordering::SeqCst), dir.path().join(round.to_string()));
                broker.backup(&target).expect("backed up");
                verify(&target);
                verify(&data);
                let copy = open_dir(&target);
                let end = small_topic(&copy, "events").offsets(0).expect("the partition exists").end;
                assert!(
                    (before..=end).contains(&committed(&copy, "events")),
                    "{before} were acked, the log ends at {end}"
                );
                assert!(records(&small_topic(&copy, "table")).len() >= 5);
            }
        });
        let outcome = backups.join();
        is_done.store(true, Ordering::SeqCst);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}
