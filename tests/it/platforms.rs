//! The rules of Windows and macOS, on the simulated file system.

use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind, Platform};
use headwater::fs::{Fs, Simulated};
use headwater::{Alert, CleanupPolicy, Record, Retention, Topic};

use crate::support::{SMALL, TEST_TIMEOUT, open_on, reader, segments, simulated_fs, unsynced_producer, values};

fn used_bytes(fs: &Simulated) -> u64 {
    fs.files().iter().map(|path| fs.allocated(path).expect("it exists")).sum()
}

fn fill(topic: &Topic, records: usize) {
    let mut producer = topic.producer().expect("a producer");
    (0..records).for_each(|_| _ = producer.send(Record::new(&[b'x'; 20_000]).key("k")).expect("sent"));
}

#[test]
fn segments_grow_with_their_log_where_files_are_not_sparse() {
    for platform in [Platform::Windows, Platform::MacOs] {
        let fs = simulated_fs().like(platform);
        let broker = open_on(&fs);
        let idle = broker.topic("idle").partitions(32).create().expect("a topic");
        let mut producer = unsynced_producer(&idle);
        (0..32).for_each(|partition| _ = producer.send(Record::new("v").partition(partition)).expect("sent"));
        let before = used_bytes(&fs);
        assert!(before < 32 * (128 << 10), "{platform:?}: {before} bytes");

        let busy = broker.topic("busy").create().expect("a topic");
        fill(&busy, 200);
        let (count, used) = (segments(&fs, &busy).len(), used_bytes(&fs) - before);
        assert!(count < 10 && used < 2 * 4_000_000, "{platform:?}: {count} segments, {used} bytes");
        assert_eq!(values(&open_on(&fs.kill()).topic("busy").open().expect("opened")).len(), 200);
    }
}

/// F-79.
#[test]
fn segments_that_a_reader_has_mapped_are_deleted_or_compacted_on_windows() {
    for policy in [CleanupPolicy::Delete, CleanupPolicy::Compact] {
        let fs = simulated_fs().like(Platform::Windows);
        let broker = open_on(&fs);
        let topic = broker.topic("t").segment_bytes(SMALL).retention(Retention::bytes(1)).cleanup_policy(policy);
        let topic = topic.create().expect("a topic");
        fill(&topic, 10);
        let mut consumer = reader(&topic);
        let held = consumer.poll(TEST_TIMEOUT).expect("polled").expect("records");
        broker.housekeep().expect("mapped files are no obstacle");
        assert!(values(&topic).len() <= 2, "{policy:?}");
        assert!(held.iter().all(|record| record.value() == [b'x'; 20_000]));

        let before = used_bytes(&fs);
        drop(held);
        drop(consumer);
        broker.housekeep().expect("housekeeping succeeds");
        assert!(used_bytes(&fs) <= before - 3 * SMALL, "{policy:?}: {:?}", fs.files());
    }
}

#[test]
fn segment_that_cannot_be_deleted_is_reported_and_deleted_later() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).retention(Retention::bytes(1)).create().expect("a topic");
    fill(&topic, 4);
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::Remove));
    let mut alerts = broker.alerts().expect("subscribed");
    (0..2).for_each(|_| _ = broker.housekeep().expect("housekeeping succeeds"));
    let raised = Vec::from_iter(std::iter::from_fn(|| alerts.recv_timeout(Duration::ZERO).expect("open")));
    assert!(matches!(&raised[..], [Alert::RemovalFailed { reason, .. }] if reason.contains("00000.log")), "{raised:?}");
    fs.heal();
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(segments(&fs, &topic).len(), 1);
}

#[test]
fn topics_whose_names_differ_only_in_case_stay_apart() {
    let fs = simulated_fs().like(Platform::MacOs);
    let broker = open_on(&fs);
    assert!(fs.list("/DATA/Topics".as_ref()).is_ok());
    for name in ["orders", "Orders"] {
        broker
            .topic(name)
            .create()
            .expect("a topic")
            .producer()
            .expect("a producer")
            .produce(Record::new(name))
            .expect("sent");
    }
    let broker = open_on(&fs.crash(0));
    ["orders", "Orders"]
        .into_iter()
        .for_each(|name| assert_eq!(values(&broker.topic(name).open().expect("opened")), [name]));
}
