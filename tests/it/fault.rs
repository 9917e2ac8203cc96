//! Failing and full disks. These tests guard against acking records that are not durable, trusting a retried fsync, and
//! a full disk that crashes the process or needs a restart.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use headwater::fs::simulated::{Allocation, Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::{Acks, Error, Record, ShutdownKind, Start, Visibility};

use crate::support::{
    DATA, Gate, SMALL, TEST_TIMEOUT, block_on, builder_on, close, drain, files, join_thread, lingering_producer,
    numbered, open_on, partition_of, reader, segments, simulated_fs, small_topic, unsynced_producer, values,
    wait_until,
};

fn is_segment(path: &std::path::Path) -> bool {
    path.to_string_lossy().ends_with(".log")
}

#[test]
fn failed_fsync_fails_all_waiters_and_later_sends() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).flush_interval(None).create().expect("a topic");
    let other = small_topic(&broker, "other");
    let mut producer = topic.producer().expect("a producer");
    producer.send_batch(&[Record::new("v0"), Record::new("v1")]).expect("synced");
    let gate = Gate::hold(&fs, OpKind::SyncData, is_segment);
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));

    let (told, hears) = mpsc::channel();
    let mut threads = Vec::new();
    for waiter in 0..6 {
        let (topic, told) = (topic.clone(), told.clone());
        threads.push(thread::spawn(move || {
            let value = format!("unacked {waiter}");
            let mut producer = topic.producer().expect("a producer");
            let record = Record::new(&value);
            let refused = match waiter % 3 {
                0 => producer.produce(record).map(drop).map_err(|refused| (refused, true)),
                1 => {
                    let ticket = producer.produce_nowait(record).expect("accepted");
                    ticket.wait().map(drop).map_err(|refused| (*refused.error, refused.record.is_none()))
                }
                _ => {
                    let ticket = producer.produce_nowait(record).expect("accepted");
                    block_on(ticket).map(drop).map_err(|refused| (*refused.error, refused.record.is_none()))
                }
            };
            told.send((waiter, refused)).expect("the test is receiving");
        }));
    }
    wait_until("all are appended", || topic.metrics()[0].log_end == 8);
    gate.wait_until_blocked();
    gate.open();
    for _ in 0..6 {
        let (waiter, refused) = hears.recv_timeout(TEST_TIMEOUT).expect("every waiter gets a result");
        let (error, may_be_there) = refused.expect_err("the fsync failed");
        let Error::Fenced { partition, durable_end, .. } = &error else { panic!("waiter {waiter}: {error}") };
        assert_eq!((partition, *durable_end), (&partition_of("t", 0), 2));
        assert!(may_be_there, "waiter {waiter}: an appended record was returned, so a retry would duplicate it");
    }
    threads.into_iter().for_each(|thread| join_thread("a waiter", thread));

    // The fault is gone and another fsync would succeed, but the partition must not retry it.
    let refused = producer.produce(Record::new("later")).expect_err("the partition failed");
    assert!(refused.is_partition_failed() && !refused.is_retriable(), "{refused}");
    let refused =
        producer.produce_nowait(Record::new("later")).expect("accepted").wait().expect_err("the partition failed");
    assert!(refused.error.is_partition_failed(), "{refused}");
    assert_eq!(refused.record.expect("it was not appended").value.as_deref(), Some(&b"later"[..]));
    assert!(
        producer.send_batch(&[Record::new("later")]).expect_err("the partition failed").error.is_partition_failed()
    );
    assert!(
        unsynced_producer(&topic)
            .produce(Record::new("later"))
            .expect_err("the partition failed")
            .is_partition_failed(),
        "with any acks"
    );
    assert_eq!(topic.metrics()[0].log_end, 8);
    for visibility in [Visibility::Committed, Visibility::Durable] {
        let mut consumer = topic.consumer(Start::Earliest).visibility(visibility).build().expect("a consumer");
        let read: Vec<_> = drain(&mut consumer).into_iter().map(|record| record.value).collect();
        assert_eq!((read, consumer.lag()), (numbered(0..2), 0), "{visibility:?}: reads stop at the flushed offset");
    }
    other.producer().expect("a producer").produce(Record::new("v0")).expect("other partitions still work");
    assert!(broker.close(TEST_TIMEOUT).expect_err("not everything was synced").is_partition_failed());
}

#[test]
fn reopening_failed_partition_keeps_acked_records() {
    for seed in 0..40 {
        // The seed selects the writes that the failed fsync loses permanently.
        let fs = Simulated::new(seed).without_write_back();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        let mut producer = topic.producer().expect("a producer");
        let mut acked = numbered(0..5);
        for value in &acked {
            producer.produce(Record::new(value)).expect("synced");
        }
        fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData).after(fs.operations_of(OpKind::SyncData)));
        let batch: Vec<_> = (5..9).map(|number| format!("v{number}")).collect();
        let refused = producer.send_batch(&batch.iter().map(Record::new).collect::<Vec<_>>());
        assert!(refused.expect_err("the sync failed").error.is_partition_failed(), "seed {seed}");
        let closed = broker.close(TEST_TIMEOUT).expect_err("the partition failed");
        assert!(closed.is_partition_failed(), "seed {seed}: {closed}");
        drop((topic, producer));

        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        assert_eq!(topic.recovery().next().expect("a partition").ended, ShutdownKind::Fenced, "seed {seed}");
        let found = values(&topic);
        assert!(found == numbered(0..5) || found == numbered(0..9), "seed {seed}: {found:?}");
        topic.producer().expect("a producer").produce(Record::new("new")).expect("sends succeed again");
        acked = found;
        acked.push("new".into());
        assert_eq!(values(&topic), acked, "seed {seed}");
        assert_eq!(values(&small_topic(&open_on(&fs.crash(0)), "t")), acked, "seed {seed}: after a power cut");
    }
}

#[test]
fn consumer_of_failed_partition_reads_only_durable_records() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).flush_interval(None).create().expect("a topic");
    topic.producer().expect("a producer").produce(Record::new("v0")).expect("synced");
    unsynced_producer(&topic).produce(Record::new("v1")).expect("appended");
    let mut consumer = reader(&topic);
    assert_eq!(drain(&mut consumer).len(), 2, "both records are appended");
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
    topic.producer().expect("a producer").produce(Record::new("v2")).expect_err("the sync failed");
    assert!(consumer.poll(Duration::from_millis(1)).expect("reads still work").is_none());
    assert_eq!((consumer.position(&partition_of("t", 0)), consumer.lag()), (Some(2), 0));
    consumer.seek(&partition_of("t", 0), 0).expect("a valid offset");
    assert_eq!(drain(&mut consumer).into_iter().map(|record| record.value).collect::<Vec<_>>(), numbered(0..1));
}

#[test]
fn write_error_fails_the_partition() {
    for kind in [FaultKind::Eio, FaultKind::ShortWrite] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        let mut producer = topic.producer().expect("a producer");
        producer.produce(Record::new("v0")).expect("synced");
        let large = vec![b'x'; 8_000]; // large batches use a write call, not the memory map
        fs.fail(Fault::once(kind).only(OpKind::WriteAt));
        let refused = producer.produce(Record::new(&large)).expect_err("the write failed");
        assert!(refused.is_partition_failed(), "{kind:?}: {refused}");
        assert_eq!(values(&topic), ["v0"]);
        assert!(broker.close(TEST_TIMEOUT).expect_err("the partition failed").is_partition_failed());
        drop((topic, producer));
        let topic = small_topic(&open_on(&fs), "t");
        assert_eq!(values(&topic), ["v0"], "{kind:?}: half a record was read");
        topic.producer().expect("a producer").produce(Record::new("v1")).expect("sends succeed again");
        assert_eq!(values(&topic), numbered(0..2));
    }
}

#[test]
fn full_disk_rejects_sends_allows_reads_and_recovers() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = topic.producer().expect("a producer");
    let value = |number: usize| format!("{number:0>1000}");
    fs.set_capacity(400 << 10);
    let mut sent = 0;
    let error = loop {
        match producer.produce(Record::new(&value(sent))) {
            Ok(at) => assert_eq!(at.offset, sent as u64),
            Err(refused) => break refused,
        }
        sent += 1;
        assert!(sent < 1_000, "the disk does not fill up");
    };
    assert!(matches!(error, Error::StorageFull { .. }) && error.is_full() && error.is_retriable(), "{error}");
    assert!(sent > 100, "{sent} records fill 400 KiB");
    for _ in 0..5 {
        assert!(producer.produce(Record::new(&value(sent))).expect_err("still full").is_full());
    }
    let files_when_full = fs.files().len();
    let mut consumer = reader(&topic);
    assert_eq!(drain(&mut consumer).len(), sent, "stored records stay readable");
    // Buffered records are returned through their futures.
    let mut holding = lingering_producer(&topic, Acks::Appended);
    let tickets = [0, 1].map(|_| holding.produce_nowait(Record::new(&value(sent))).expect("accepted"));
    for ticket in tickets {
        let refused = ticket.wait().expect_err("full");
        assert!(refused.error.is_full(), "{refused}");
        assert_eq!(refused.record.expect("it was not appended").value, Some(value(sent).into_bytes()));
    }
    let too_much = value(sent);
    let refused = producer.send_batch(&[Record::new(&too_much), Record::new(&too_much)]).expect_err("full");
    assert!(refused.error.is_full() && refused.sent == [None, None], "{refused}");
    assert_eq!(fs.files().len(), files_when_full, "every attempt left a file behind");

    fs.set_capacity(u64::MAX);
    let end = topic.offsets(0).expect("the partition exists").end;
    assert_eq!(producer.produce(Record::new(&value(sent))).expect("there is space again").offset, end);
    assert_eq!(drain(&mut consumer).len() as u64, end + 1 - sent as u64);
    close(broker);
    drop((topic, consumer, producer, holding));
    assert_eq!(values(&small_topic(&open_on(&fs), "t")).len() as u64, end + 1);
}

#[test]
fn min_free_bytes_is_enforced_and_named_in_error() {
    fill_to_min_free_bytes(simulated_fs().with_allocation(Allocation::Sparse));
}

#[test]
fn min_free_bytes_is_enforced_without_sparse_files() {
    fill_to_min_free_bytes(simulated_fs().like(headwater::fs::simulated::Platform::Windows));
}

fn fill_to_min_free_bytes(fs: headwater::fs::Simulated) {
    fs.set_capacity(2 << 20);
    let floor = 1 << 20;
    let broker = builder_on(&fs).min_free_bytes(floor).open().expect("a broker");
    let topic = small_topic(&broker, "t");
    let mut producer = unsynced_producer(&topic);
    let value = [b'x'; 1000];
    let error = loop {
        if let Err(refused) = producer.produce(Record::new(&value)) {
            break refused;
        }
        assert!(topic.metrics()[0].records_appended < 3_000, "min_free_bytes is not enforced");
    };
    let Error::StorageFull { free, needed, min_free, .. } = error else { panic!("{error}") };
    assert!(min_free == floor && free < floor + needed, "{free} free, {needed} needed, {min_free} reserved");
    assert!(error.to_string().contains("1048576 bytes must stay free (min_free_bytes)"), "{error}");
    let used: u64 = fs.files().iter().map(|path| fs.allocated(path).expect("the file exists")).sum();
    assert!(used <= floor, "{used} bytes of 2 MiB are used");
    // Sends succeed again after the disk grows.
    fs.set_capacity(4 << 20);
    producer.produce(Record::new(&value)).expect("there is space again");
}

#[test]
fn roll_without_file_descriptors_fails_and_is_retried() {
    for kind in [OpKind::Create, OpKind::Rename, OpKind::WriteAt] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        let mut producer = unsynced_producer(&topic);
        let value = [b'x'; 500]; // goes through the memory map, so only the roll calls the file system
        producer.produce(Record::new(&value)).expect("the first segment");
        fs.fail(Fault::forever(FaultKind::Emfile).only(kind));
        let refused = loop {
            if let Err(refused) = producer.produce(Record::new(&value)) {
                break refused;
            }
            assert!(topic.metrics()[0].records_appended < 1_000, "{kind:?}: the roll did not fail");
        };
        assert!(matches!(refused, Error::Io { .. }) && refused.is_retriable(), "{kind:?}: {refused}");
        let end = topic.offsets(0).expect("the partition exists").end;
        for _ in 0..20 {
            producer.produce(Record::new(&value)).expect_err("still no file descriptor");
        }
        let spares = files(&fs, &topic, ".log").len() - segments(&fs, &topic).len();
        assert!(spares <= 3, "{kind:?}: 20 attempts left {spares} files behind");
        assert_eq!(values(&topic).len() as u64, end, "{kind:?}: stored records stay readable");
        fs.heal();
        let last = [b'y'; 500];
        assert_eq!(producer.produce(Record::new(&last)).expect("it rolls").offset, end, "{kind:?}");
        assert_eq!(segments(&fs, &topic).len(), 2, "{kind:?}");
        for after in [fs.kill(), {
            topic.producer().expect("a producer").produce(Record::new("synced")).expect("sent");
            fs.crash(0)
        }] {
            let found = values(&small_topic(&open_on(&after), "t"));
            assert_eq!(found.get(end as usize).map(String::as_bytes), Some(&last[..]), "{kind:?}");
        }
    }
}

#[test]
fn sends_fail_until_control_file_can_be_written() {
    for kind in [OpKind::WriteAt, OpKind::SyncData] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        small_topic(&broker, "t").producer().expect("a producer").produce(Record::new("v0")).expect("sent");
        close(broker);
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        fs.fail(Fault::forever(FaultKind::Eio).only(kind));
        let mut producer = topic.producer().expect("a producer");
        let refused = producer.produce(Record::new("v1")).expect_err("the control file cannot be written");
        fs.heal();
        let is_said = matches!(&refused, Error::Io { path, .. } if path.ends_with("control"));
        assert!(is_said || refused.is_partition_failed(), "{kind:?}: {refused}");
        assert_eq!(values(&topic), ["v0"], "{kind:?}");
        if is_said {
            assert_eq!(producer.produce(Record::new("v1")).expect("the retry succeeds").offset, 1);
            let after = open_on(&fs.crash(0));
            assert_eq!(values(&small_topic(&after, "t")), numbered(0..2), "{kind:?}");
        }
    }
}

#[test]
fn topic_open_reports_io_error_and_succeeds_on_retry() {
    for kind in [OpKind::Open, OpKind::ReadAt, OpKind::List] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        small_topic(&broker, "t").producer().expect("a producer").produce(Record::new("v0")).expect("sent");
        drop(broker);
        let broker = open_on(&fs);
        fs.fail(Fault::once(FaultKind::Eio).only(kind));
        let refusal = broker.topic("t").open().expect_err("injected I/O error");
        match &refusal {
            Error::Io { path, .. } => assert!(path.starts_with(DATA), "{kind:?}: {refusal}"),
            // Opening the topic fsyncs the data that the previous process left unsynced.
            Error::Fenced { .. } => assert_eq!(kind, OpKind::SyncDir, "{refusal}"),
            _ => panic!("{kind:?}: {refusal}"),
        }
        assert_eq!(values(&broker.topic("t").open().expect("the retry succeeds")), ["v0"], "{kind:?}");
    }
}

#[test]
fn full_copy_on_write_disk_rejects_write_without_torn_tail() {
    // On ext4 the smallest record would go through the memory map. The largest is written in two parts.
    for (len, room) in [(100, 0), (10_000, 0), (10_000, 8192), (100_000, 8192)] {
        let fs = simulated_fs().with_allocation(Allocation::CopyOnWrite);
        let broker = open_on(&fs);
        let topic = broker.topic("t").segment_bytes(1 << 20).create().expect("a topic");
        let mut producer = unsynced_producer(&topic);
        producer.produce(Record::new("v0")).expect("appended");
        producer.produce(Record::new("v1")).expect("appended");
        topic.producer().expect("a producer").produce(Record::new("v2")).expect("synced");
        fs.set_capacity(u64::MAX - 1);
        fs.set_capacity(u64::MAX - 1 - fs.free_space(DATA.as_ref()).expect("free space") + room);
        let refused = producer.produce(Record::new(&vec![b'x'; len])).expect_err("full");
        assert!(matches!(refused, Error::StorageFull { .. }), "{len}, {room}: {refused}");
        assert_eq!(values(&topic), numbered(0..3));

        fs.set_capacity(u64::MAX);
        assert_eq!(producer.produce(Record::new("v3")).expect("space is free again").offset, 3);
        let reopened = small_topic(&open_on(&fs.kill()), "t");
        assert_eq!(values(&reopened), numbered(0..4));
        assert_eq!(reopened.recovery().next().expect("a partition").torn, None, "{len}, {room}");
    }
}

#[test]
fn fsync_enospc_on_copy_on_write_disk_is_retried_safely() {
    for seed in 0..12 {
        let fs = Simulated::new(seed).without_write_back().with_allocation(Allocation::CopyOnWrite);
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        let mut producer = topic.producer().expect("a producer");
        let sent = ["0", "1", "2", "3"].map(|digit| digit.repeat(3000));
        producer.produce(Record::new(&sent[0])).expect("synced");
        unsynced_producer(&topic).produce(Record::new(&sent[1])).expect("appended");
        fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::SyncData));
        let unsynced = match seed % 2 {
            0 => producer.produce(Record::new(&sent[2])).expect_err("no space"),
            _ => {
                *block_on(producer.produce_nowait(Record::new(&sent[2])).expect("accepted"))
                    .expect_err("no space")
                    .error
            }
        };
        assert!(matches!(unsynced, Error::StorageFull { .. }), "{unsynced}");
        assert!(producer.produce(Record::new("not appended")).expect_err("still no space").is_full());

        fs.heal();
        assert_eq!(producer.produce(Record::new(&sent[3])).expect("space is free again").offset, 3);
        assert!(values(&small_topic(&open_on(&fs.crash(0)), "t")) == sent, "seed {seed}");
    }
}

#[test]
fn pages_dropped_after_fsync_enospc_fail_the_partition() {
    let fs = simulated_fs().with_allocation(Allocation::CopyOnWrite);
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(1 << 20).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new("v0")).expect("synced");
    fs.fail(Fault::once(FaultKind::Enospc).only(OpKind::SyncData));
    assert!(producer.produce(Record::new(&vec![b'x'; 100_000])).expect_err("no space").is_full());
    fs.open(&segments(&fs, &topic)[0]).and_then(|file| file.forget_cache()).expect("evicted");
    assert!(producer.produce(Record::new("v1")).expect_err("an earlier record was lost").is_partition_failed());
}

/// Each roll that fails leaves a preallocated file, whose deletion looks like freed space.
#[test]
fn roll_on_a_full_disk_fails_instead_of_trying_for_ever() {
    let fs = Simulated::new(1).with_threads();
    let broker = open_on(&fs);
    let mut producer = unsynced_producer(&small_topic(&broker, "orders"));
    fs.set_capacity(0);
    let sending = thread::spawn(move || (0..20).find_map(|_| producer.produce(Record::new(&[7; 10_000][..])).err()));
    assert!(join_thread("the producer", sending).is_some_and(|error| error.is_full()));
}
