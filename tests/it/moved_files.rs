//! Files of a broker that an operator or another program moves, links or deletes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::{Broker, Error, NotReadyReason, Record};

use crate::support::{close, directory, open_dir, small_topic};

/// Returns the directories of the partitions, in order.
fn partition_dirs(dir: &Path) -> Vec<PathBuf> {
    let mut dirs = Vec::from_iter(dir.join("topics").read_dir().expect("listed").flatten().map(|it| it.path()));
    dirs.sort();
    dirs
}

#[test]
fn broker_is_not_ready_while_its_directory_is_gone() {
    let root = directory();
    let (dir, moved) = (root.path().join("data"), root.path().join("moved"));
    let broker = open_dir(&dir);
    std::fs::rename(&dir, &moved).expect("moved");
    assert_eq!(broker.readiness_problems().expect("open"), [NotReadyReason::DirectoryLost]);
    std::fs::rename(&moved, &dir).expect("moved back");
    assert_eq!(broker.readiness_problems().expect("open"), []);
}

#[test]
fn deleting_a_topic_removes_its_records_behind_a_link_and_nothing_else() {
    let root = directory();
    let (dir, other_disk) = (root.path().join("data"), root.path().join("other"));
    let broker = open_dir(&dir);
    small_topic(&broker, "t").producer().expect("a producer").produce(Record::new("v0")).expect("sent");
    close(broker);
    let partition = dir.join("topics").read_dir().expect("listed").next().expect("one").expect("a name").path();
    std::fs::rename(&partition, &other_disk)
        .and_then(|()| std::os::unix::fs::symlink(&other_disk, &partition))
        .expect("linked");
    std::fs::write(other_disk.join("notes"), "").expect("written");
    open_dir(&dir).delete_topic("t").expect("deleted");
    assert_eq!(Vec::from_iter(other_disk.read_dir().expect("listed").flatten().map(|it| it.file_name())), ["notes"]);

    std::os::unix::fs::symlink("unmounted", root.path().join("link")).expect("linked");
    let error = Broker::open(root.path().join("link")).expect_err("its target is missing");
    assert!(error.to_string().contains("links to unmounted"), "{error}");
}

#[test]
fn deleted_topic_on_an_unmounted_disk_is_reported_and_removed_when_the_disk_is_back() {
    delete_topic_while_unmounted(false);
}

#[test]
fn empty_mount_point_is_not_taken_for_a_removed_partition() {
    delete_topic_while_unmounted(true);
}

fn delete_topic_while_unmounted(links_to_mount_point: bool) {
    let root = directory();
    let [dir, mounted, unmounted] = ["data", "mounted", "unmounted"].map(|name| root.path().join(name));
    let broker = open_dir(&dir);
    let mut producer = broker.topic("t").partitions(40).create().and_then(|it| it.producer()).expect("a producer");
    producer.produce(Record::new("v0").partition(0)).expect("sent");
    close(broker);
    let link = partition_dirs(&dir).remove(0);
    std::fs::rename(&link, &unmounted).and_then(|()| std::os::unix::fs::symlink(&mounted, &link)).expect("linked");
    if links_to_mount_point {
        std::fs::create_dir(&mounted).expect("created");
    }

    let broker = open_dir(&dir);
    broker.delete_topic("t").expect("deleted");
    assert_eq!(partition_dirs(&dir), [link]);
    let mut alerts = broker.alerts().expect("subscribed");
    let mut raised = std::iter::from_fn(|| alerts.recv_timeout(Duration::ZERO).expect("open"));
    assert!(raised.any(|alert| alert.to_string().contains("mount its disk")));
    broker.housekeep().expect_err("the records are still there");

    std::fs::rename(&unmounted, &mounted).expect("mounted");
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!((partition_dirs(&dir).len(), mounted.read_dir().expect("listed").count()), (0, 0));
}

#[test]
fn broker_is_not_ready_when_another_one_has_taken_its_path() {
    let root = directory();
    let dir = root.path().join("data");
    let first = open_dir(&dir);
    std::fs::rename(&dir, root.path().join("moved")).expect("moved");
    let second = open_dir(&dir);
    assert_eq!(first.readiness_problems().expect("open"), [NotReadyReason::DirectoryLost]);
    assert_eq!(second.readiness_problems().expect("open"), []);
}

#[test]
fn synced_send_into_a_deleted_directory_fails() {
    // A batch for several partitions goes through the shared log.
    for partitions in [1, 8] {
        let root = directory();
        let [dir, moved] = ["data", "moved"].map(|name| root.path().join(name));
        let topic = open_dir(&dir).topic("t").partitions(partitions).create().expect("a topic");
        let mut producer = topic.producer().expect("a producer");
        let records = Vec::from_iter((0..partitions).map(|partition| Record::new("v").partition(partition)));
        (0..20).for_each(|_| _ = producer.send_batch(&records).expect("sent"));
        // After the move, no background thread can create a file in the directory that is being deleted.
        std::fs::rename(&dir, &moved).and_then(|()| std::fs::remove_dir_all(&moved)).expect("deleted");
        let error = producer.send_batch(&records).expect_err("no file has the records");
        assert!(format!("{error:?}").contains("deleted or replaced"), "{partitions} partitions: {error:?}");
    }
}

#[test]
fn synced_send_into_a_replaced_segment_fails_only_its_partition() {
    let dir = directory();
    let topic = open_dir(dir.path()).topic("t").partitions(2).segment_bytes(1 << 20).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new("v0").partition(0)).expect("sent");
    let (segment, copy) = (partition_dirs(dir.path())[0].join(format!("{:020}.log", 0)), dir.path().join("copy"));
    std::fs::copy(&segment, &copy).and_then(|_| std::fs::rename(&copy, &segment)).expect("replaced");
    let error = producer.produce(Record::new("v1").partition(0)).expect_err("the copy lacks the record");
    assert!(matches!(error, Error::Fenced { durable_end: 1, .. }), "{error}");
    producer.produce(Record::new("v0").partition(1)).expect("sent");
}
