//! Tests of the `activity` file (F-46), and of followers that wait with and without it.
#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;

use headwater::{Broker, Record};

use crate::support::{close, directory, open_dir, small_topic, unsynced_producer, wait_until};

const FILE_LEN: usize = 4096 + 4096 * 64;
const FLAGS_AT: usize = 12;
const EVENT_AT: usize = 16;

fn activity(dir: &Path) -> Vec<u8> {
    fs::read(dir.join("activity")).expect("the file exists")
}

fn word(dir: &Path, at: usize) -> u32 {
    u32::from_le_bytes(activity(dir)[at..at + 4].try_into().expect("four bytes"))
}

#[test]
fn header_says_whether_a_broker_is_open() {
    let dir = directory();
    for stop in [close, drop] {
        let broker = open_dir(dir.path());
        let bytes = activity(dir.path());
        assert_eq!((&bytes[..12], bytes.len()), (&b"HWACTIV\0\x01\0\0\0"[..], FILE_LEN));
        assert_eq!(word(dir.path(), FLAGS_AT) & 1, 1);
        stop(broker);
        wait_until("the flags are cleared", || word(dir.path(), FLAGS_AT) == 0);
    }
}

#[test]
fn append_changes_only_the_slot_of_its_partition() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let mut producer = unsynced_producer(&broker.topic("orders").partitions(3).create().unwrap());
    let has_slots = word(dir.path(), FLAGS_AT) & 2 != 0;
    for partition in [0, 2, 2] {
        let before = activity(dir.path());
        producer.send(Record::new("v").partition(partition)).unwrap();
        let after = activity(dir.path());
        let slots = before[4096..].chunks(64).zip(after[4096..].chunks(64));
        let changed: Vec<_> = (0..).zip(slots).filter(|(_, (old, new))| old != new).map(|(slot, _)| slot).collect();
        let slot = (crc32fast::hash(b"orders") % 4096 + 3 * partition) % 4096;
        assert_eq!(changed, Vec::from_iter(has_slots.then_some(slot)));
        assert_eq!(before[..EVENT_AT + 4], after[..EVENT_AT + 4], "an append is no event");
    }
}

#[test]
fn other_changes_give_a_new_event_number() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let mut last = word(dir.path(), EVENT_AT);
    let mut expect_event = |what: &str| {
        let event = word(dir.path(), EVENT_AT);
        assert_ne!(std::mem::replace(&mut last, event), event, "{what}");
    };
    let topic = small_topic(&broker, "orders");
    expect_event("created");
    topic.alter(|config| config.max_message_bytes = 4096).unwrap();
    expect_event("altered");
    let mut producer = unsynced_producer(&topic);
    (0..2).for_each(|_| _ = producer.send(Record::new("v")).unwrap());
    topic.delete_records_before(0, 1).unwrap();
    expect_event("the log start moved inside a segment");
    broker.delete_topic("orders").unwrap();
    expect_event("deleted");
}

#[test]
fn broker_takes_over_a_file_of_any_version_and_never_shortens_it() {
    let newer = [&b"HWACTIV\0\x09"[..], &vec![7; FILE_LEN]].concat();
    for left in [Vec::new(), vec![0; FILE_LEN], b"HWACTIV\0".to_vec(), newer] {
        // The file alone does not make the directory a foreign one.
        let dir = directory();
        fs::write(dir.path().join("activity"), &left).unwrap();
        let broker = open_dir(dir.path());
        unsynced_producer(&small_topic(&broker, "orders")).send(Record::new("v")).unwrap();
        assert_eq!((word(dir.path(), 8), activity(dir.path()).len()), (1, left.len().max(FILE_LEN)));
    }
}

#[test]
fn unrelated_file_of_the_same_name_is_left_alone() {
    let dir = directory();
    close(open_dir(dir.path()));
    fs::write(dir.path().join("activity"), "my notes").unwrap();
    let broker = open_dir(dir.path());
    unsynced_producer(&small_topic(&broker, "orders")).send(Record::new("v")).unwrap();
    close(broker);
    assert_eq!(activity(dir.path()), b"my notes");

    let foreign = directory();
    fs::write(foreign.path().join("activity"), "my notes").unwrap();
    assert!(Broker::open(foreign.path()).unwrap_err().to_string().contains("activity"));
}

#[test]
fn full_disk_and_backup_get_no_file() {
    let (full, dir) = (directory(), directory());
    close(Broker::builder().data_dir(full.path()).min_free_bytes(u64::MAX).open().unwrap());
    assert!(!full.path().join("activity").exists());

    let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
    open_dir(&data).backup(&copy).unwrap();
    assert!(data.join("activity").exists() && !copy.join("activity").exists());
}
