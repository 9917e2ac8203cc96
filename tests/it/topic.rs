//! Creating, opening, altering and deleting topics. These tests guard against a topic with settings other than the
//! requested ones, and against a partly created topic after a failure.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use headwater::config::{PARTITIONS_MAX, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Acks, Broker, CleanupPolicy, Error, Record, Retention, Start, TopicConfig};

use crate::support::{
    CountingWaker, DATA, FOREVER, SMALL, TEST_TIMEOUT, block_on, builder_on, close, directory, drain, join_thread,
    lingering_producer, open_dir, open_on, reader, segments, simulated_fs, small_topic, unsynced_producer, values,
    wait_until,
};

fn names(broker: &Broker) -> Vec<String> {
    broker.topics().expect("known").iter().map(ToString::to_string).collect()
}

#[test]
fn create_open_and_open_or_create_respect_existing_topic() {
    let broker = Broker::in_memory().expect("a broker");
    let refusal = broker.topic("t").open().expect_err("does not exist");
    assert!(matches!(&refusal, Error::UnknownTopic { topic } if topic == "t"), "{refusal}");
    assert_eq!(names(&broker), [""; 0], "open created the topic");
    let made = broker.topic("t").create().expect("created");
    let refusal = broker.topic("t").create().expect_err("already exists");
    assert!(matches!(&refusal, Error::TopicExists { topic } if topic == "t"), "{refusal}");
    let opened = broker.topic("t").open().expect("opened");
    let either = broker.topic("t").open_or_create().expect("opened or created");
    assert_eq!((made.id(), made.id()), (opened.id(), either.id()));
    assert_ne!(broker.topic("u").open_or_create().expect("opened or created").id(), made.id());
    assert_eq!(names(&broker), ["t", "u"]);
    // All handles refer to one topic.
    unsynced_producer(&made).produce(Record::new("v0")).expect("sent");
    assert_eq!(values(&opened), ["v0"]);
    assert_eq!(either.name().as_str(), "t");
}

#[test]
fn topic_keeps_id_and_config_across_restart() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let made = broker.topic("t").partitions(3).segment_bytes(128 << 10).max_message_bytes(2048);
    let made = made.flush_messages(7).flush_interval(None).create().expect("created");
    let (id, config) = (made.id(), made.config().expect("known").clone());
    assert_eq!((config.partitions, config.segment_bytes, config.max_message_bytes), (3, 128 << 10, 2048));
    assert_eq!((config.flush_messages, config.flush_interval), (Some(7), None));
    let mut all = TopicConfig::default();
    all.flush_interval = Some(Duration::from_millis(1));
    broker.topic("all").config(all.clone()).create().expect("created");
    drop(made);
    close(broker);

    let broker = open_dir(dir.path());
    let asked = broker.topic("t").partitions(9).segment_bytes(1 << 20).flush_messages(1);
    let found = asked.open_or_create().expect("opened or created");
    assert_eq!((found.id(), found.config().expect("known")), (id, config));
    assert_eq!(found.metrics().len(), 3);
    assert_eq!(broker.topic("all").open().expect("opened").config().expect("known").as_ref(), &all);
    // `open` ignores the builder's settings, even invalid ones.
    assert_eq!(broker.topic("t").partitions(0).open().expect("opened").id(), id);
}

#[test]
fn invalid_setting_is_rejected_with_name_value_and_limit() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = || broker.topic("t");
    let cases = [
        (topic().partitions(0), "partitions = 0", "1 to 100000"),
        (topic().partitions(PARTITIONS_MAX + 1), "partitions = 100001", "1 to 100000"),
        (topic().segment_bytes(SEGMENT_BYTES_MIN - 4096), "segment.bytes = 61440", "65536"),
        (topic().segment_bytes(SEGMENT_BYTES_MAX + 4096), "segment.bytes = 1073745920", "1073741824"),
        (topic().max_message_bytes(256 << 20), "max.message.bytes = 268435456", "268435392"),
        (topic().flush_messages(0), "flush.messages = 0", "at least 1"),
        (topic().flush_interval(Duration::from_micros(999)), "flush.ms", "at least 1"),
    ];
    for (builder, what, limit) in cases {
        let refusal = builder.create().expect_err(what);
        assert!(matches!(refusal, Error::InvalidConfig { .. }) && refusal.is_invalid_input(), "{refusal}");
        let text = refusal.to_string();
        assert!(text.contains(what) && text.contains(limit), "{what}: {text}");
    }
    assert_eq!(names(&broker), [""; 0]);
    // The limits themselves are allowed, and a setting that was not given keeps its default.
    let small = topic().segment_bytes(SEGMENT_BYTES_MIN).create().expect("the smallest");
    assert_eq!(small.config().expect("known").max_message_bytes, 1 << 20);
}

#[test]
fn topic_names_follow_kafka_rules_and_internal_prefix_is_rejected() {
    let broker = Broker::in_memory().expect("a broker");
    let long = "x".repeat(249);
    for good in ["a", "A.b_c-9", "_x", "...", &long] {
        assert_eq!(broker.topic(good).create().expect(good).name().as_str(), good);
    }
    let longer = "x".repeat(250);
    for bad in [
        "",
        ".",
        "..",
        "a/b",
        "a b",
        "ä",
        "a\0",
        &longer,
        "__consumer_offsets",
        "__wal",
        "__queue_state.q",
        "__headwater.x",
    ] {
        for refusal in [broker.topic(bad).create(), broker.topic(bad).open(), broker.topic(bad).open_or_create()] {
            let refusal = refusal.expect_err(bad);
            assert!(matches!(&refusal, Error::InvalidName(_)) && refusal.is_invalid_input(), "{bad:?}: {refusal}");
        }
    }
    for bad in ["", &"x".repeat(32_768)] {
        let refusal = broker.consumer(bad, Start::Earliest).topics(["a"]).build().expect_err(bad);
        assert!(refusal.to_string().contains("group name"), "{refusal}");
    }
}

#[test]
fn topic_list_is_sorted_and_includes_internal_topics() {
    let broker = Broker::in_memory().expect("a broker");
    for name in ["b", "a", "a.b", "C"] {
        broker.topic(name).create().expect("created");
    }
    assert_eq!(names(&broker), ["C", "a", "a.b", "b"]);
    broker.consumer("g", Start::Earliest).topics(["a"]).build().expect("a consumer");
    assert_eq!(names(&broker), ["C", "__consumer_offsets", "a", "a.b", "b"]);
}

#[test]
fn each_partition_has_own_offsets_and_metrics() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(3).create().expect("created");
    let mut producer = unsynced_producer(&topic);
    for (partition, count) in [(0, 1), (2, 3)] {
        for _ in 0..count {
            producer.produce(Record::new("v").partition(partition)).expect("sent");
        }
    }
    let ranges: Vec<_> = (0..3).map(|partition| topic.offsets(partition).expect("the partition exists")).collect();
    assert_eq!(ranges, [0..1, 0..0, 0..3]);
    let appended = topic.metrics();
    assert_eq!(appended.iter().map(|of| of.records_appended).collect::<Vec<_>>(), [1, 0, 3]);
    assert_eq!(appended.iter().map(|of| of.batches_appended).collect::<Vec<_>>(), [1, 0, 3]);
    assert!(appended[2].bytes_appended > appended[0].bytes_appended && appended[1].bytes_appended == 0);
    let refusal = topic.offsets(3).expect_err("0 to 2");
    assert!(matches!(&refusal, Error::UnknownPartition { partition: 3, partitions: 3, .. }), "{refusal}");
    let refused = producer.produce(Record::new("v").partition(3)).expect_err("0 to 2");
    assert!(matches!(refused, Error::UnknownPartition { partition: 3, .. }), "{refused}");
}

#[test]
fn created_topic_survives_power_cut() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(2).segment_bytes(SMALL).create().expect("created");
    let after = open_on(&fs.crash(0));
    let found = after.topic("t").open().expect("still there");
    assert_eq!((found.id(), found.config().expect("known")), (topic.id(), topic.config().expect("known")));
    unsynced_producer(&found).produce(Record::new("v0").partition(1)).expect("sent");
    assert_eq!(values(&found), ["v0"]);
}

#[test]
fn failed_create_leaves_no_topic_and_can_be_retried() {
    for kind in [OpKind::CreateDir, OpKind::Create, OpKind::SyncDir, OpKind::Rename, OpKind::WriteAt] {
        for fault in [FaultKind::Eio, FaultKind::Enospc] {
            let fs = simulated_fs();
            let broker = open_on(&fs);
            fs.fail(Fault::forever(fault).only(kind));
            let refusal = broker.topic("t").create().expect_err("injected I/O error");
            let is_known = matches!(&refusal, Error::Io { .. } | Error::StorageFull { .. });
            assert!(is_known, "{kind:?} {fault:?}: {refusal:?}");
            assert_eq!(names(&broker), [""; 0], "{kind:?} {fault:?}");
            fs.heal();
            let topic = small_topic(&broker, "t");
            unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
            drop(topic);
            close(broker);
            assert_eq!(values(&small_topic(&open_on(&fs), "t")), ["v0"], "{kind:?} {fault:?}");
        }
    }
}

#[test]
fn create_on_full_disk_returns_storage_full() {
    for kind in [OpKind::CreateDir, OpKind::Create, OpKind::Allocate, OpKind::SetLen, OpKind::WriteAt] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        fs.fail(Fault::once(FaultKind::Enospc).only(kind));
        let refusal = broker.topic("t").create().expect_err("the disk is full");
        assert!(refusal.is_full() && refusal.is_retriable(), "{kind:?}: {refusal}");
    }
}

// ── Altered while in use ──

#[test]
fn alter_applies_to_open_handles_and_is_durable() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).max_message_bytes(16_000).create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    let value = vec![b'x'; 20_000];
    let refused = producer.produce(Record::new(&value).key(b"k")).expect_err("too large");
    assert!(refused.to_string().contains("max.message.bytes is 16000"), "{refused}");
    let alter = |config: &mut TopicConfig| {
        (config.segment_bytes, config.max_message_bytes) = (4 * SMALL, 30_000);
        config.retention = Retention::bytes(1 << 30).max_age(Duration::from_secs(60));
        (config.flush_interval, config.cleanup_policy) = (None, CleanupPolicy::CompactAndDelete);
    };
    topic.alter(alter).expect("altered");
    producer.produce(Record::new(&value).key(b"k")).expect("the existing producer uses the new limit");
    let sizes = || {
        segments(&fs, &topic).iter().map(|path| fs.read_file(path).expect("the file exists").len()).collect::<Vec<_>>()
    };
    for _ in 0..3 {
        producer.produce(Record::new(&value).key(b"k")).expect("sent");
    }
    let config = topic.config().expect("known");
    assert_eq!(sizes().last().copied(), Some(4 * SMALL as usize), "{:?}", sizes());
    let mut expected = TopicConfig::default();
    alter(&mut expected);
    assert_eq!(*config, expected);
    let id = topic.id();
    drop((topic, producer));
    let after = open_on(&fs.crash(0)).topic("t").open().expect("opens");
    assert_eq!((after.id(), after.config().expect("known")), (id, config));
    assert_eq!(values(&after).len(), 4);
}

#[test]
fn batch_buffered_before_limits_were_lowered_is_accepted() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").segment_bytes(1 << 20).create().expect("created");
    let mut producer = topic.producer_builder().batch_bytes(200_000).acks(Acks::Appended).linger(FOREVER).build();
    let mut producer = producer.as_mut().expect("a producer").clone();
    let held: Vec<_> =
        (0..20).map(|_| producer.produce_nowait(Record::new(&[b'x'; 5_000])).expect("accepted")).collect();
    topic.alter(|config| (config.segment_bytes, config.max_message_bytes) = (SMALL, 16_000)).expect("altered");
    // Fills the existing segment, so that a new segment has to be created for the buffered batch.
    let mut filler = unsynced_producer(&topic);
    for _ in 0..70 {
        filler.produce(Record::new(&[b'y'; 14_000])).expect("sent");
    }
    for (index, ticket) in (0..).zip(held) {
        assert_eq!(ticket.wait().expect("appended"), 70 + index);
    }
    assert_eq!(values(&topic).len(), 90);
    assert_eq!(producer.produce(Record::new(&[b'x'; 20_000])).expect_err("too large now").kind(), "record_too_large");
    filler.produce(Record::new("next")).expect("sent");
    assert_eq!(values(&topic).len(), 91);
}

#[test]
fn invalid_alter_is_rejected_and_changes_nothing() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(3).create().expect("created");
    let before = topic.config().expect("known");
    type Change = fn(&mut TopicConfig);
    let cases: [(Change, &str); 4] = [
        (
            |config| config.partitions = 2,
            "partitions = 2 is rejected: the partition count cannot be decreased, and t has 3",
        ),
        (|config| config.partitions = 100_001, "1 to 100000"),
        (|config| config.segment_bytes = 1, "segment.bytes = 1"),
        (|config| config.min_insync_replicas = 0, "min.insync.replicas = 0"),
    ];
    for (change, words) in cases {
        let refusal = topic.alter(change).expect_err(words);
        assert!(matches!(refusal, Error::InvalidConfig { .. }) && refusal.to_string().contains(words), "{refusal}");
        assert_eq!(topic.config().expect("known"), before);
    }
    let clone = broker.clone();
    close(broker);
    assert!(matches!(topic.alter(|_| {}), Err(Error::Closed { .. })));
    drop(clone);
}

#[test]
fn io_error_in_alter_leaves_topic_unchanged() {
    for kind in [OpKind::Create, OpKind::WriteAt, OpKind::SyncData, OpKind::Rename, OpKind::SyncDir, OpKind::CreateDir]
    {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        let before = topic.config().expect("known");
        fs.fail(Fault::forever(FaultKind::Eio).only(kind));
        let change = |config: &mut TopicConfig| {
            config.partitions = 2;
            config.retention = Retention::bytes(7);
        };
        topic.alter(change).expect_err("injected I/O error");
        assert_eq!((topic.config().expect("known"), topic.metrics().len()), (before, 1), "{kind:?}");
        fs.heal();
        topic.producer().expect("a producer").produce(Record::new("v0")).expect("sent");
        topic.alter(change).expect("altered");
        unsynced_producer(&topic).produce(Record::new("v1").partition(1)).expect("sent");
        drop(topic);
        close(broker);
        let topic = open_on(&fs).topic("t").open().expect("opens");
        assert_eq!((values(&topic).len(), topic.config().expect("known").partitions), (2, 2), "{kind:?}");
    }
}

#[test]
fn failed_create_leaves_no_files() {
    for kind in [OpKind::Create, OpKind::WriteAt, OpKind::SyncData, OpKind::Rename, OpKind::SyncDir, OpKind::CreateDir]
    {
        // Fails each operation of this kind in turn, until the creation succeeds.
        for at in 0.. {
            let fs = simulated_fs();
            let broker = open_on(&fs);
            let make = || broker.topic("t").segment_bytes(SMALL).partitions(2).create();
            fs.fail(Fault::once(FaultKind::Eio).only(kind).after(fs.operations_of(kind) + at));
            if make().is_ok() {
                assert!(at > 0, "{kind:?} is never done");
                break;
            }
            let topics = std::path::Path::new(DATA).join("topics");
            let left: Vec<_> = fs.files().into_iter().filter(|path| path.starts_with(&topics)).collect();
            assert!(left.is_empty(), "{kind:?} {at}: {left:?}");
            let topic = make().expect("made");
            unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
            drop(topic);
            close(broker);
            assert_eq!(values(&open_on(&fs).topic("t").open().expect("opens")), ["v0"], "{kind:?} {at}");
        }
    }
}

#[test]
fn existing_producer_uses_added_partitions() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).create().expect("created");
    let mut producer = unsynced_producer(&topic);
    let mut consumer = reader(&topic);
    producer.produce(Record::new("v0")).expect("sent");
    for partitions in [2, 5] {
        topic.alter(|config| config.partitions = partitions).expect("altered");
        assert_eq!(topic.metrics().len(), partitions as usize);
    }
    let sent: Vec<_> = (1..6).map(|_| producer.produce(Record::new("v")).expect("sent").partition).collect();
    let mut all = sent.clone();
    all.sort_unstable();
    assert_eq!(all, [0, 1, 2, 3, 4], "{sent:?}");
    assert_eq!(producer.produce(Record::new("v").partition(4)).expect("sent").offset, 1);
    let refused = producer.produce(Record::new("v").partition(5)).expect_err("0 to 4");
    assert!(matches!(refused, Error::UnknownPartition { partitions: 5, .. }), "{refused}");
    assert_eq!(drain(&mut consumer).len(), 7, "Topic::consumer reads the added partitions");
    assert_eq!(values(&topic).len(), 7);
    topic.producer().expect("a producer").flush().expect("flushed");
    drop((producer, consumer, topic));
    close(broker);
    let broker = open_on(&fs);
    assert_eq!(values(&broker.topic("t").open().expect("opens")).len(), 7);
}

#[test]
fn concurrent_alters_lose_no_update() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("created");
    let add = |times: u64| {
        let topic = topic.clone();
        thread::spawn(move || {
            for _ in 0..times {
                let add = |config: &mut TopicConfig| {
                    config.retention.records = Some(config.retention.records.unwrap_or(0) + 1);
                };
                topic.alter(add).expect("altered");
            }
        })
    };
    for adding in [add(50), add(50)] {
        join_thread("both have altered", adding);
    }
    assert_eq!(topic.config().expect("known").retention.records, Some(100));
    // If another `alter` completes while the closure runs, the closure runs again on the new configuration.
    let mut times = 0;
    let change = |config: &mut TopicConfig| {
        times += 1;
        if times == 1 {
            topic.alter(|config| config.disk_priority = 7).expect("altered");
        }
        config.retention.records = config.retention.records.map(|records| records + 1);
    };
    topic.alter(change).expect("altered");
    let config = topic.config().expect("known");
    assert_eq!((times, config.disk_priority, config.retention.records), (2, 7, Some(101)));
}

// ── Deletion ──

#[test]
fn delete_removes_files_and_fails_all_open_handles() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).partitions(2).create().expect("created");
    let kept = small_topic(&broker, "kept");
    unsynced_producer(&kept).produce(Record::new("v0")).expect("sent");
    let mut producer = topic.producer().expect("a producer");
    for _ in 0..10 {
        producer.produce(Record::new(&[b'x'; 14_000])).expect("sent");
    }
    let mut consumer = topic.consumer(Start::Earliest).max_poll_records(1).build().expect("a consumer");
    let lent = consumer.poll(Duration::ZERO).expect("a poll").expect("a record");
    let mut holding = lingering_producer(&topic, Acks::Synced);
    let ticket = holding.produce_nowait(Record::new("held").partition(0)).expect("accepted");

    broker.delete_topic("t").expect("deleted");
    assert_eq!(names(&broker), ["kept"]);
    assert!(!fs.files().iter().any(|path| path.to_string_lossy().contains(&topic.id().to_string())), "files are left");
    let is_told = |error: &Error| matches!(error, Error::TopicDeleted { topic } if topic == "t");
    let refused = producer.produce(Record::new("late")).expect_err("deleted");
    assert!(is_told(&refused), "{refused}");
    assert!(is_told(&producer.produce_nowait(Record::new("late")).expect_err("deleted")));
    let refused = ticket.wait().expect_err("deleted");
    assert!(is_told(&refused.error), "{refused}");
    let record = refused.record.expect("it comes back");
    assert_eq!(record.value.as_deref(), Some(&b"held"[..]));
    assert_eq!(lent.iter().next().expect("a record").value(), &[b'x'; 14_000][..], "the borrowed record changed");
    drop(lent);
    assert!(is_told(&consumer.poll(TEST_TIMEOUT).expect_err("deleted")));
    for refusal in [
        topic.producer().err(),
        topic.consumer(Start::Earliest).build().err(),
        topic.offsets(0).err(),
        topic.alter(|_| {}).err(),
        topic.delete_records_before(0, 0).err(),
    ] {
        let refusal = refusal.expect("deleted");
        assert!(is_told(&refusal), "{refusal}");
    }
    for refusal in [broker.delete_topic("t"), broker.topic("t").open().map(drop)] {
        assert!(matches!(refusal, Err(Error::UnknownTopic { .. })), "{refusal:?}");
    }
    assert!(matches!(broker.delete_topic("__consumer_offsets"), Err(Error::InvalidName(_))));

    // A new topic with the same name is unrelated to the old handles.
    let anew = small_topic(&broker, "t");
    assert_ne!(anew.id(), topic.id());
    assert_eq!(unsynced_producer(&anew).produce(Record::new("new")).expect("sent").offset, 0);
    assert!(is_told(&producer.produce(Record::new("late")).expect_err("deleted")));
    drop((producer, consumer, holding, topic));
    assert_eq!((values(&anew), values(&kept)), (vec!["new".to_owned()], vec!["v0".to_owned()]));
    drop((anew, kept));
    close(broker);
    let broker = open_on(&fs);
    assert_eq!(names(&broker), ["kept", "t"]);
    assert_eq!(values(&small_topic(&broker, "t")), ["new"]);
    let clone = broker.clone();
    close(broker);
    assert!(matches!(clone.delete_topic("t"), Err(Error::Closed { .. })));
}

#[test]
fn delete_wakes_waiting_polls_with_error() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small_topic(&broker, "t");
    let polls = [Start::Earliest, Start::Latest].map(|start| {
        let mut consumer = topic.consumer(start).build().expect("a consumer");
        thread::spawn(move || consumer.poll(FOREVER).map(|batch| batch.is_some()))
    });
    let mut consumer = reader(&topic);
    let mut polling = pin!(consumer.poll_async());
    let woken = Arc::new(CountingWaker::default());
    let waker = Waker::from(Arc::clone(&woken));
    assert!(polling.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    broker.delete_topic("t").expect("deleted");
    for poll in polls {
        let told = join_thread("the poll ends", poll).expect_err("deleted");
        assert!(matches!(told, Error::TopicDeleted { .. }), "{told}");
    }
    wait_until("the task is woken", || woken.times() > 0);
    let Poll::Ready(told) = polling.as_mut().poll(&mut Context::from_waker(&waker)) else {
        panic!("the poll is still pending")
    };
    assert!(matches!(told, Err(Error::TopicDeleted { .. })));
    let refused = block_on(async { topic.producer().map(drop) }).expect_err("deleted");
    assert!(matches!(refused, Error::TopicDeleted { .. }));
}

#[test]
fn sends_racing_with_delete_end_with_topic_deleted() {
    for _ in 0..20 {
        let dir = directory();
        let broker = open_dir(dir.path());
        let topic = small_topic(&broker, "t");
        let senders: Vec<_> = [Acks::Synced, Acks::Appended]
            .into_iter()
            .map(|acks| {
                let mut producer = topic.producer_builder().acks(acks).build().expect("a producer");
                thread::spawn(move || {
                    loop {
                        if let Err(refused) = producer.produce(Record::new(&[b'x'; 9_000])) {
                            return refused;
                        }
                    }
                })
            })
            .collect();
        wait_until("something was sent", || topic.metrics()[0].records_appended > 20);
        broker.delete_topic("t").expect("deleted");
        for sender in senders {
            let told = join_thread("the sender ends", sender);
            assert!(matches!(told, Error::TopicDeleted { .. }), "{told}");
        }
        if cfg!(windows) {
            // A file that is open or mapped can keep its directory.
            drop(topic);
            wait_until("the removal", || broker.housekeep().is_ok());
        }
        assert_eq!(
            std::fs::read_dir(dir.path().join("topics")).expect("the directory exists").count(),
            0,
            "something is left"
        );
    }
}

#[test]
fn failed_delete_leaves_topic_intact_or_deleted() {
    for kind in [OpKind::Create, OpKind::WriteAt, OpKind::SyncData, OpKind::Rename, OpKind::SyncDir] {
        for times in [Fault::once, Fault::forever] {
            let fs = simulated_fs();
            let broker = open_on(&fs);
            let topic = small_topic(&broker, "t");
            topic.producer().expect("a producer").produce(Record::new("v0")).expect("sent");
            fs.fail(times(FaultKind::Eio).only(kind));
            let refusal = broker.delete_topic("t").expect_err("injected I/O error");
            assert!(matches!(refusal, Error::Io { .. }), "{refusal}");
            fs.heal();
            let sent = topic.producer().and_then(|mut producer| producer.produce(Record::new("v1")));
            let found =
                |fs: &headwater::fs::Simulated| open_on(fs).topic("t").open().map(|topic| (topic.id(), values(&topic)));
            for fs in [fs.crash(0), fs.crash(1), fs.kill()] {
                match (&sent, found(&fs)) {
                    // The record was acked, so it must survive any crash.
                    (Ok(_), found) => assert_eq!(found.expect("exists"), (topic.id(), vec!["v0".into(), "v1".into()])),
                    (Err(error), found) => {
                        assert!(matches!(error, Error::TopicDeleted { .. }), "{kind:?}: {error}");
                        let is_whole = found.as_ref().is_ok_and(|(_, values)| values == &["v0"]);
                        assert!(is_whole || matches!(found, Err(Error::UnknownTopic { .. })), "{kind:?}: {found:?}");
                    }
                }
            }
        }
    }
}

#[test]
fn files_left_by_delete_are_removed_at_next_open() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let id = topic.id().to_string();
    topic.producer().expect("a producer").produce(Record::new("v0")).expect("sent");
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::RemoveDir));
    broker.delete_topic("t").expect("it is deleted");
    let is_left = |fs: &headwater::fs::Simulated| fs.files().iter().any(|path| path.to_string_lossy().contains(&id));
    assert!(is_left(&fs));
    drop(topic);
    for fs in [fs.crash(0), fs.kill()] {
        let broker = open_on(&fs);
        assert_eq!((names(&broker), is_left(&fs)), (vec![], false));
        // The next rewrite of the metadata file also drops the entry for the deleted topic.
        small_topic(&broker, "u");
        let text = String::from_utf8(fs.read_file(format!("{DATA}/meta")).expect("the file exists")).expect("text");
        assert!(!text.contains("deleted"), "{text}");
    }
}

// ── Topic limit and auto-creation ──

#[test]
fn max_topics_is_enforced_and_excludes_internal_topics() {
    let fs = simulated_fs();
    let broker = builder_on(&fs).max_topics(2).open().expect("a broker");
    for name in ["a", "b"] {
        broker.topic(name).open_or_create().expect("allowed");
    }
    broker.consumer("g", Start::Earliest).topics(["a"]).build().expect("the offsets have a topic of their own");
    for refusal in [broker.topic("c").create(), broker.topic("c").open_or_create()] {
        let refusal = refusal.expect_err("a third");
        assert!(matches!(&refusal, Error::TooManyTopics { topic, limit: 2 } if topic == "c"), "{refusal}");
    }
    broker.topic("a").open_or_create().expect("already exists");
    broker.delete_topic("b").expect("deleted");
    broker.topic("c").create().expect("allowed again");
    // Existing topics stay available if the limit is lowered.
    close(broker);
    let broker = builder_on(&fs).max_topics(0).open().expect("a broker");
    broker.topic("c").open().expect("opened");
}

#[test]
fn topics_are_auto_created_only_when_enabled() {
    let fs = simulated_fs();
    let consumer = |broker: &Broker, name: &str| {
        broker.consumer("g", Start::Earliest).topics([name]).build().map(|consumer| consumer.positions().len())
    };
    let broker = open_on(&fs);
    assert!(matches!(consumer(&broker, "t"), Err(Error::UnknownTopic { .. })));
    close(broker);
    let config = TopicConfig::default();
    let mut three = config.clone();
    three.partitions = 3;
    let broker = builder_on(&fs).create_topics_on_demand(three).max_topics(1).open().expect("a broker");
    assert!(matches!(broker.topic("t").open(), Err(Error::UnknownTopic { .. })), "open does not auto-create");
    assert!(matches!(consumer(&broker, "__acls"), Err(Error::InvalidName(_))));
    assert_eq!(consumer(&broker, "t").expect("made"), 3);
    assert!(matches!(consumer(&broker, "u"), Err(Error::TooManyTopics { .. })));
    close(broker);
    let mut none = config;
    none.partitions = 0;
    let broker = builder_on(&fs).create_topics_on_demand(none).open().expect("a broker");
    assert!(matches!(consumer(&broker, "v"), Err(Error::InvalidConfig { .. })));
}

#[test]
fn create_or_alter_applies_only_the_chosen_settings_and_persists_them() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let created = broker.topic("t").partitions(4).retention(Retention::bytes(1 << 30)).flush_messages(9);
    created.create_or_alter().expect("created");
    let week = Duration::from_millis(604_800_000);
    // A default value counts as chosen too.
    broker.topic("t").retention_age(week).flush_interval(None).create_or_alter().expect("altered");
    broker.topic("t").flush_interval(Duration::from_secs(5)).create_or_alter().expect("altered");
    let fewer = broker.topic("t").partitions(1).flush_messages(1).create_or_alter().expect_err("partitions only grow");
    assert!(matches!(fewer, Error::InvalidConfig { setting: "partitions", .. }), "{fewer}");
    close(broker);

    let config = open_dir(dir.path()).topic("t").open().expect("opened").config().expect("known");
    assert_eq!((config.partitions, config.flush_messages), (4, Some(9)));
    assert_eq!(config.retention, Retention::bytes(1 << 30).max_age(week));
    assert_eq!(config.flush_interval, Some(Duration::from_secs(5)));
}

#[test]
fn strict_open_names_the_setting_that_differs_and_changes_nothing() {
    let broker = Broker::in_memory().expect("a broker");
    broker.topic("t").partitions(4).retention(Retention::days(7)).open_or_create_strict().expect("created");
    broker.topic("t").partitions(4).open_or_create_strict().expect("the retention was not chosen");
    let error = broker.topic("t").retention(Retention::days(1)).open_or_create_strict().expect_err("it differs");
    let expected = "retention.ms = 86400000 is rejected: the topic t exists with retention.ms = 604800000";
    assert!(error.to_string().starts_with(expected), "{error}");
    assert_eq!(broker.topic("t").open().expect("opened").config().expect("known").retention, Retention::days(7));
}

#[test]
fn open_fails_if_the_stored_settings_delete_what_the_named_ones_keep() {
    type Settings = fn(headwater::TopicBuilder) -> headwater::TopicBuilder;
    let week: Settings = |topic| topic.retention(Retention::days(7));
    let forever: Settings = |topic| topic.retention(Retention::forever());
    let consumed: Settings = |topic| topic.retention(Retention::UNTIL_CONSUMED);
    let compact: Settings = |topic| topic.cleanup_policy(CleanupPolicy::Compact);
    let both: Settings = |topic| topic.cleanup_policy(CleanupPolicy::CompactAndDelete).retention(Retention::days(7));
    fn compacted(name: &str, value: &str) -> TopicConfig {
        let mut config = TopicConfig::default();
        config.cleanup_policy = CleanupPolicy::Compact;
        config.set(name, value).expect("a valid setting");
        config
    }
    let rows: [(Settings, Settings, Option<&str>); 18] = [
        (week, |topic| topic.retention(Retention::days(90)), Some("retention.ms")),
        (week, |topic| topic.retention_age(FOREVER * 100), Some("retention.ms")),
        (week, forever, Some("retention.ms")),
        (week, consumed, Some("retention.ms")),
        (week, |topic| topic.config(TopicConfig::default()), Some("retention.ms")),
        (|topic| topic.retention(Retention::bytes(9)), week, Some("retention.bytes")),
        (|topic| topic.retention(Retention::forever().max_records(9)), forever, Some("retention.records")),
        (consumed, week, Some("retention.consumed")),
        (compact, |topic| topic.cleanup_policy(CleanupPolicy::Delete), Some("cleanup.policy")),
        (both, compact, Some("cleanup.policy")),
        (compact, |topic| topic.config(compacted("min.compaction.lag.ms", "9")), Some("min.compaction.lag.ms")),
        (compact, |topic| topic.config(compacted("delete.retention.ms", "999999999")), Some("delete.retention.ms")),
        (week, week, None),
        (week, |topic| topic.partitions(9), None),
        (forever, week, None),
        (forever, compact, None),
        (consumed, |topic| topic.retention_age(FOREVER), None),
        (|topic| topic.cleanup_policy(CleanupPolicy::Compact).retention(Retention::days(7)), forever, None),
    ];
    for (row, (stored, named, refused)) in rows.into_iter().enumerate() {
        let broker = Broker::in_memory().expect("a broker");
        let config = stored(broker.topic("t")).create().expect("created").config().expect("known");
        let builder = || named(broker.topic("t"));
        for opened in [builder().open_or_create(), block_on(builder().open_or_create_async()), builder().open()] {
            match opened {
                Ok(topic) => {
                    assert_eq!((refused, topic.config().expect("known")), (None, Arc::clone(&config)), "row {row}")
                }
                Err(Error::InvalidConfig { setting, .. }) => assert_eq!(refused, Some(setting), "row {row}"),
                Err(error) => panic!("row {row}: {error}"),
            }
        }
        builder().create_or_alter().and_then(|_| builder().open_or_create()).expect("the error's advice works");
    }
}
