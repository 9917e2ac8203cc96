//! The data directory as a whole: top-level files that are missing, outdated or foreign, fresh volumes and full disks.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::inspect::Directory;
use headwater::{Broker, Error, OnCorruption, Record};

use crate::support::{
    DATA, builder_on, close, directory, open_dir, open_on, reader, simulated_fs, small_topic, unsynced_producer, values,
};

/// Creates a topic with one record of a named producer.
fn add_topic(dir: &Path, name: &str) {
    let broker = open_dir(dir);
    let mut producer = small_topic(&broker, name).producer_builder().build_idempotent(name).expect("built");
    producer.produce(1, Record::new(name)).expect("sent");
    close(broker);
}

/// Returns the error with which both the broker and `verify` reject a directory.
#[track_caller]
fn rejection_message(dir: &Path) -> String {
    let by_verify = Directory::open(dir).and_then(|directory| directory.check()).expect_err("verify accepts it");
    for on_damage in [OnCorruption::Refuse, OnCorruption::Skip] {
        let by_broker =
            Broker::builder().data_dir(dir).on_corruption(on_damage).open().expect_err("the broker accepts it");
        assert_eq!((by_broker.kind(), by_broker.to_string()), (by_verify.kind(), by_verify.to_string()));
    }
    by_verify.to_string()
}

#[test]
fn missing_outdated_foreign_or_truncated_file_is_rejected_until_restored() {
    let (dir, other) = (directory(), directory());
    let dir = dir.path();
    add_topic(other.path(), "foreign");
    add_topic(dir, "first");
    let outdated = ["meta", "producers"].map(|name| (name, fs::read(dir.join(name)).expect("read")));
    add_topic(dir, "second");
    for (name, outdated) in outdated {
        let (path, foreign) = (dir.join(name), fs::read(other.path().join(name)).expect("read"));
        let current = fs::read(&path).expect("read");
        for (bytes, words) in [
            (None, "is missing"),
            (Some(&outdated[..]), "outdated"),
            (Some(&foreign[..]), "from another directory"),
            (Some(&current[..current.len() - 20]), "checksum"),
        ] {
            bytes.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).expect("changed");
            let refusal = rejection_message(dir);
            assert!(refusal.contains(&format!("`{name}`")) && refusal.contains(words), "{name} {words}: {refusal}");
        }
        fs::write(&path, current).expect("restored");
    }
    fs::rename(dir.join("topics"), other.path().join("moved")).expect("moved");
    assert!(rejection_message(dir).contains("`topics/` is missing"));
    fs::rename(other.path().join("moved"), dir.join("topics")).expect("the failed open created nothing");
    assert_eq!(values(&open_dir(dir).topic("second").open().expect("it opens")), ["second"]);
}

#[test]
fn missing_meta_is_noticed_without_records_and_without_the_marker() {
    let dir = directory();
    small_topic(&open_dir(dir.path()), "empty");
    fs::remove_file(dir.path().join("meta")).expect("removed");
    assert!(rejection_message(dir.path()).contains("is missing"));

    // Earlier releases wrote no marker.
    let dir = directory();
    add_topic(dir.path(), "orders");
    ["meta", "initialized"].iter().for_each(|name| fs::remove_file(dir.path().join(name)).expect("removed"));
    assert!(rejection_message(dir.path()).contains("is missing"));

    let salvaged = Directory::salvage(dir.path()).expect("it needs no meta");
    let [partition] = &salvaged.partitions()[..] else { panic!("{:?}", salvaged.partitions()) };
    assert!(partition.topic.as_str().starts_with("unlisted-"), "{partition}");
    assert_eq!(salvaged.read(partition, |_| ControlFlow::Continue(())).expect("read").records, 1);
}

#[test]
fn meta_from_before_a_partition_was_added_is_rejected() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small_topic(&broker, "t");
    let outdated = fs::read(dir.path().join("meta")).expect("read");
    topic.alter(|config| config.partitions = 2).expect("altered");
    unsynced_producer(&topic).produce(Record::new("v0").partition(1)).expect("sent");
    close(broker);
    fs::write(dir.path().join("meta"), outdated).expect("written");
    assert!(rejection_message(dir.path()).contains(&format!("does not list topics/{}-1", topic.id())));
}

#[test]
fn verify_and_broker_agree_on_partition_corruption() {
    fn truncate(path: &Path, len: u64) {
        fs::OpenOptions::new().write(true).open(path).and_then(|file| file.set_len(len)).expect("truncated");
    }
    type CorruptFn = fn(&Path, &[PathBuf]);
    let harms: [(&str, bool, CorruptFn); 10] = [
        ("no control file", false, |dir, _| fs::remove_file(dir.join("control")).expect("removed")),
        ("empty control file", false, |dir, _| truncate(&dir.join("control"), 0)),
        ("no directory", true, |dir, _| fs::remove_dir_all(dir).expect("removed")),
        ("no first segment", true, |_, logs| fs::remove_file(&logs[0]).expect("removed")),
        ("no middle segment", true, |_, logs| fs::remove_file(&logs[1]).expect("removed")),
        ("no last segment", true, |_, logs| fs::remove_file(&logs[2]).expect("removed")),
        ("first segment cut in its records", true, |_, logs| truncate(&logs[0], 20_000)),
        ("last segment cut after its records", true, |_, logs| truncate(&logs[2], 60_000)),
        ("last segment empty", true, |_, logs| truncate(&logs[2], 0)),
        ("segments swapped", true, |_, logs| _ = fs::copy(&logs[0], &logs[2]).expect("copied")),
    ];
    for ((what, is_damage, harm), is_closed) in harms.into_iter().flat_map(|harm| [(harm, true), (harm, false)]) {
        let dir = directory();
        let broker = open_dir(dir.path());
        let topic = small_topic(&broker, "t");
        let partition = dir.path().join("topics").join(format!("{}-0", topic.id()));
        let mut producer = unsynced_producer(&topic);
        (0..14).for_each(|_| _ = producer.produce(Record::new(&[7; 10_000])).expect("sent"));
        topic.producer().expect("built").produce(Record::new("synced")).expect("sent");
        drop((producer, topic));
        // A dropped broker's threads may still have a segment mapped, which Windows then protects.
        if is_closed || cfg!(windows) {
            close(broker)
        } else {
            drop(broker)
        }
        harm(&partition, &[0, 6, 12].map(|base| partition.join(format!("{base:020}.log"))));

        let directory = Directory::open(dir.path()).expect("it opens");
        let report = directory.read(&directory.partitions()[0], |_| ControlFlow::Continue(())).expect("read");
        let read = open_dir(dir.path()).topic("t").open().and_then(|topic| {
            let mut consumer = reader(&topic);
            while consumer.poll(Duration::ZERO)?.is_some() {}
            Ok(())
        });
        let found = (report.damaged > 0, read.as_ref().is_err_and(Error::is_corrupt));
        assert_eq!(found, (is_damage, is_damage), "{what}, closed: {is_closed}: {report:?}, {read:?}");
        assert!(is_damage || report.has_unknown_bounds, "{what}, closed: {is_closed}");
    }
}

/// Returns the file system states that a power cut or a kill would leave before each operation of `work`.
fn crash_images(fs: &Simulated, work: impl FnOnce()) -> Vec<Simulated> {
    let images = Arc::new(Mutex::new(Vec::new()));
    let theirs = Arc::clone(&images);
    fs.on_operation(move |fs, _| {
        theirs.lock().expect("no panic").extend((0..4).map(|seed| fs.crash(seed)).chain([fs.kill()]))
    });
    work();
    fs.on_operation(|_, _| {});
    std::mem::take(&mut images.lock().expect("no panic"))
}

#[test]
fn directory_opens_after_crash_during_initialization() {
    let fs = simulated_fs();
    let images = crash_images(&fs, || {
        let mut producer = small_topic(&open_on(&fs), "t").producer_builder().build_idempotent("p").expect("built");
        producer.produce(1, Record::new("v0")).expect("sent");
    });
    assert!(images.len() > 100, "{}", images.len());
    for image in images {
        assert!(values(&small_topic(&open_on(&image), "t")).len() <= 1);
    }
}

#[test]
fn fresh_volume_is_accepted() {
    let dir = directory();
    for name in ["lost+found", ".snapshot", ".zfs", "System Volume Information"] {
        fs::create_dir(dir.path().join(name)).expect("created");
    }
    fs::write(dir.path().join(".DS_Store"), "").expect("written");
    fs::write(dir.path().join("photo.jpg"), "").expect("written");
    assert!(Broker::open(dir.path()).expect_err("a foreign file").to_string().contains("photo.jpg"));
    fs::remove_file(dir.path().join("photo.jpg")).expect("removed");
    add_topic(dir.path(), "orders");
}

#[test]
fn topics_are_deleted_on_a_disk_that_stays_full() {
    for can_create_files in [true, false] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        for name in ["a", "b", "kept"] {
            small_topic(&broker, name).producer().expect("built").produce(Record::new("v0")).expect("sent");
        }
        close(broker);
        fs.set_capacity(0);
        if !can_create_files {
            fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::Create));
        }
        let broker = open_on(&fs);
        for image in crash_images(&fs, || broker.delete_topic("a").expect("deleted")) {
            image.set_capacity(u64::MAX);
            match open_on(&image).topic("a").open() {
                Ok(topic) => assert_eq!(values(&topic), ["v0"]),
                Err(error) => assert_eq!(error.kind(), "unknown_topic"),
            }
        }
        let fs = fs.crash(0);
        builder_on(&fs).open().expect("it opens").delete_topic("b").expect("deleted");
        assert_eq!(fs.list(&Path::new(DATA).join("topics")).expect("listed").len(), 1);

        fs.set_capacity(u64::MAX);
        let broker = open_on(&fs);
        assert_eq!(broker.topics().expect("known").iter().map(|name| name.as_str()).collect::<Vec<_>>(), ["kept"]);
        let mut names = fs.list(DATA.as_ref()).expect("listed");
        names.sort();
        assert_eq!(names, ["LOCK", "initialized", "meta", "topics", "wal-list"], "the tombstones are gone");
    }
}
