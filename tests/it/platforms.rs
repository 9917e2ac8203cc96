//! The rules of Windows and macOS, on the simulated file system.

use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind, Platform};
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{Alert, Broker, CleanupPolicy, Record, Retention, Timestamp, Topic};

use crate::support::{
    SMALL, TEST_TIMEOUT, builder_on, close, open_on, reader, segments, simulated_fs, unsynced_producer, values,
};

fn used_bytes(fs: &Simulated) -> u64 {
    fs.files().iter().map(|path| fs.allocated(path).expect("it exists")).sum()
}

fn fill(topic: &Topic, records: usize) {
    let mut producer = topic.producer().expect("a producer");
    (0..records).for_each(|_| _ = producer.produce(Record::new(&[b'x'; 20_000]).key("k")).expect("sent"));
}

#[test]
fn segments_grow_with_their_log_where_files_are_not_sparse() {
    for platform in [Platform::Windows, Platform::MacOs] {
        let fs = simulated_fs().like(platform);
        let broker = open_on(&fs);
        let idle = broker.topic("idle").partitions(32).create().expect("a topic");
        let mut producer = unsynced_producer(&idle);
        (0..32).for_each(|partition| _ = producer.produce(Record::new("v").partition(partition)).expect("sent"));
        let before = used_bytes(&fs);
        assert!(before < 32 * (128 << 10), "{platform:?}: {before} bytes");

        let busy = broker.topic("busy").create().expect("a topic");
        fill(&busy, 200);
        let (count, used) = (segments(&fs, &busy).len(), used_bytes(&fs) - before);
        assert!(count < 10 && used < 2 * 4_000_000, "{platform:?}: {count} segments, {used} bytes");
        assert_eq!(values(&open_on(&fs.kill()).topic("busy").open().expect("opened")).len(), 200);
    }
}

#[test]
fn disk_budget_counts_whole_segments_where_files_are_not_sparse() -> anyhow::Result<()> {
    for budget in [3 << 20, 5 << 20, 9 << 20] {
        let fs = simulated_fs().like(Platform::Windows);
        let broker = builder_on(&fs).disk_budget(budget).open()?;
        let mut producer = unsynced_producer(&broker.topic("t").partitions(4).segment_bytes(16 << 20).create()?);
        let is_sent = |number: &u32| {
            broker.housekeep().expect("housekeeping succeeds");
            producer.produce(Record::new(&[7; 10_000]).partition(number % 4)).is_ok()
        };
        let stored = 10_000 * (0..1000).take_while(is_sent).count() as u64;
        // Indexes are counted only by the next pass.
        assert!(used_bytes(&fs) <= budget + SMALL, "{} bytes in a budget of {budget}", used_bytes(&fs));
        assert!(stored > budget * 3 / 4, "only {stored} bytes fit into {budget}");
    }
    Ok(())
}

#[test]
fn disk_budget_frees_a_nearly_empty_segment_where_files_are_not_sparse() -> anyhow::Result<()> {
    let fs = simulated_fs().like(Platform::Windows);
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(16 << 20).retention(Retention::days(7)).create()?;
    while used_bytes(&fs) < 5 << 20 {
        fill(&topic, 1);
    }
    close(broker);

    let broker = builder_on(&fs).disk_budget(2 << 20).open()?;
    let topic = broker.topic("t").open()?;
    let report = broker.housekeep()?;
    assert!(used_bytes(&fs) < 1 << 20 && report.bytes_deleted > 4 << 20, "{} bytes after {report:?}", used_bytes(&fs));
    fill(&topic, 10);
    Ok(())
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
    [Platform::Linux, Platform::Windows].into_iter().for_each(check_failed_removal);
}

fn check_failed_removal(platform: Platform) {
    let fs = simulated_fs().like(platform);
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
fn deleted_segment_that_a_reader_keeps_for_long_is_reported_on_windows() {
    let (fs, clock) = (simulated_fs().like(Platform::Windows), Clock::manual(Timestamp(0)));
    let broker = Broker::builder().data_dir("/data").fs(fs).clock(clock.clone()).open().expect("a broker");
    let topic = broker.topic("t").segment_bytes(SMALL).retention(Retention::bytes(1)).create().expect("a topic");
    fill(&topic, 4);
    let (mut consumer, mut alerts) = (reader(&topic), broker.alerts().expect("subscribed"));
    let _held = consumer.poll(TEST_TIMEOUT).expect("polled").expect("records");
    let mut is_reported_after = |minutes: u64| {
        clock.advance(Duration::from_secs(60 * minutes));
        broker.housekeep().expect("housekeeping succeeds");
        std::iter::from_fn(|| alerts.recv_timeout(Duration::ZERO).expect("open"))
            .any(|alert| matches!(alert, Alert::RemovalFailed { reason, .. } if reason.contains("00000.log")))
    };
    assert_eq!([0, 9, 1].map(&mut is_reported_after), [false, false, true]);
}

#[test]
#[cfg(windows)]
fn operations_wait_for_a_file_that_a_scanner_has_opened() {
    use std::os::windows::fs::OpenOptionsExt;
    let dir = crate::support::directory();
    let broker = crate::support::open_dir(dir.path());
    let topic = broker.topic("t").create().expect("a topic");
    // FILE_SHARE_READ and FILE_SHARE_WRITE, without FILE_SHARE_DELETE.
    let scanned = std::fs::File::options().read(true).share_mode(3).open(dir.path().join("meta")).expect("opened");
    let error = broker.delete_topic("t").expect_err("the wait is bounded");
    assert!(error.to_string().contains("another program has the file open"), "{error}");
    fill(&topic, 1);
    std::thread::scope(|scope| {
        // A listing has the length without opening the file, which would delay its removal.
        let entry = || dir.path().read_dir().ok()?.flatten().find(|entry| entry.file_name() == "meta.new");
        let staged = || entry().and_then(|entry| entry.metadata().ok()).map_or(0, |file| file.len());
        let (before, creating) = (staged(), scope.spawn(|| broker.topic("u").create()));
        crate::support::wait_until("the new list", || creating.is_finished() || staged() > before);
        drop(scanned);
        creating.join().expect("no panic").expect("created");
    });
    assert_eq!(broker.topics().len(), 2);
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

#[test]
#[cfg(all(windows, feature = "files"))]
fn file_sink_refuses_only_the_topics_that_get_no_directory_of_their_own() {
    for (name, cause) in [("Orders", "ignores case"), ("aux.eu", "reserves")] {
        let (broker, root) = (Broker::in_memory().expect("a broker"), crate::support::directory());
        std::fs::create_dir(root.path().join("orders")).expect("a directory");
        for name in [name, "orders"] {
            let topic = broker.topic(name).create().expect("a topic");
            topic.producer().expect("a producer").produce(Record::new("1")).expect("sent");
        }
        let sink =
            headwater::connect::files::FileSink::directory(root.path()).flush_interval(Duration::from_millis(10));
        let pipeline = broker.sink("lake", headwater::Start::Earliest, sink).topics([name, "orders"]).start();
        let pipeline = pipeline.expect("started");
        let files = || root.path().join("orders").read_dir().expect("listed").count();
        let is_refused = || pipeline.status().error.is_some_and(|error| error.contains(cause));
        crate::support::wait_until("the error and a file", || is_refused() && files() > 0);
        assert_eq!(files(), 1);
    }
}

#[test]
fn disk_budget_does_not_take_a_segment_that_it_cannot_open_for_the_oldest() {
    let (fs, clock) = (simulated_fs(), Clock::manual(Timestamp(1_800_000_000_000)));
    let builder = |fs: &Simulated| crate::support::builder_on(fs).clock(clock.clone());
    let broker = builder(&fs).open().expect("a broker");
    for name in ["old", "new"] {
        let topic = broker.topic(name).segment_bytes(SMALL).retention(Retention::days(1));
        fill(&topic.create().expect("a topic"), 200);
        clock.advance(Duration::from_secs(60));
    }
    crate::support::close(broker);
    for passed in 0..8 {
        let fs = fs.kill();
        let broker = builder(&fs).disk_budget(used_bytes(&fs)).open().expect("a broker");
        let topics = ["old", "new"].map(|name| broker.topic(name).open().expect("opened"));
        fs.fail(Fault::once(FaultKind::Eio).only(OpKind::Map).after(fs.operations_of(OpKind::Map) + passed));
        broker.housekeep().expect("housekeeping succeeds");
        assert_eq!(topics.map(|topic| topic.offsets(0).expect("offsets").start > 0), [true, false], "map {passed}");
    }
}

#[test]
#[cfg(windows)]
fn leftover_file_that_another_program_reads_does_not_keep_its_name() {
    let dir = crate::support::directory();
    let broker = crate::support::open_dir(dir.path());
    std::fs::write(dir.path().join("meta.new"), "left over").expect("written");
    let _scanned = std::fs::File::open(dir.path().join("meta.new")).expect("opened");
    broker.topic("t").create().expect("a topic");
    broker.delete_topic("t").expect("deleted");
}
