//! Many partitions, many topics and small disks. These tests guard against work on one topic that stalls the others,
//! against costs that grow faster than the number of partitions or topics, and against sends that are rejected although
//! retention could make room.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use headwater::fs::simulated::{Allocation, Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::{Broker, BrokerBuilder, Error, Record, Retention};

use crate::support::{
    DATA, Gate, SMALL, builder_on, close, join_thread, open_on, segments, simulated_fs, unsynced_producer, wait_until,
};

/// One partition more than are recovered before a topic opens.
const WIDE: u32 = 1025;
/// A number of topics at which changes are appended to `meta`.
const MANY: usize = 140;

fn is_in_partition(path: &Path, partition: u32) -> bool {
    path.iter().any(|name| name.to_string_lossy().ends_with(&format!("-{partition}")))
}

#[test]
fn other_topics_work_while_a_topic_waits_for_the_disk() {
    type Work = fn(&Broker) -> headwater::Result<()>;
    let create: Work = |broker| broker.topic("new").partitions(4).create().map(drop);
    let grow: Work = |broker| broker.topic("stored").open()?.alter(|config| config.partitions = 8);
    let open: Work = |broker| broker.topic("stored").open().map(drop);
    let delete: Work = |broker| broker.delete_topic("stored");
    let cases = [
        (create, OpKind::SyncData, "-3"),
        (create, OpKind::Rename, "meta.new"),
        (grow, OpKind::SyncData, "-7"),
        (grow, OpKind::Rename, "meta.new"),
        (open, OpKind::CreateDir, "-3"),
        (delete, OpKind::Rename, "meta.new"),
        (delete, OpKind::RemoveDir, "-3"),
    ];
    for (work, kind, ending) in cases {
        let fs = Simulated::memory();
        let broker = open_on(&fs);
        broker.topic("stored").partitions(4).create().expect("created");
        broker.topic("other").segment_bytes(SMALL).create().expect("created");
        close(broker);
        let broker = open_on(&fs);
        let gate = Gate::hold(&fs, kind, move |path| path.iter().any(|name| name.to_string_lossy().ends_with(ending)));
        let (first, second) = (broker.clone(), broker.clone());
        let working = thread::spawn(move || work(&first));
        gate.wait_until_blocked();
        let sending = thread::spawn(move || {
            second
                .topic("other")
                .open()
                .expect("opened")
                .producer()
                .expect("a producer")
                .produce(Record::new("v"))
                .expect("sent");
            assert!(matches!(second.topic("new").open(), Err(Error::UnknownTopic { .. })));
            assert_eq!(second.topics().expect("known").len(), second.snapshot().expect("a snapshot").topics.len());
        });
        join_thread(&format!("a send during {kind:?} of {ending}"), sending);
        gate.open();
        join_thread("the blocked work", working).expect("the work succeeds");
    }
}

#[test]
fn partitions_are_created_concurrently_and_a_name_only_once() {
    let fs = Simulated::memory();
    let broker = builder_on(&fs).max_topics(1).open().expect("a broker");
    let gate = Gate::hold(&fs, OpKind::CreateDir, |path| is_in_partition(path, 0));
    let create = |broker: Broker| thread::spawn(move || broker.topic("t").partitions(8).open_or_create());
    let creating = [create(broker.clone()), create(broker.clone())];
    gate.wait_until_blocked();
    wait_until("the last partition overtakes the first", || fs.files().iter().any(|path| is_in_partition(path, 7)));
    assert!(matches!(broker.topic("u").create(), Err(Error::TooManyTopics { .. })));
    gate.open();
    let [first, second] = creating.map(|thread| join_thread("the creation", thread).expect("created").id());
    assert_eq!(first, second);
}

#[test]
fn wide_topic_serves_a_partition_before_the_others_are_recovered() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let id = broker.topic("t").partitions(WIDE).segment_bytes(SMALL).create().expect("created").id();
    drop(broker);
    fs.remove_dir(format!("/data/topics/{id}-7").as_ref()).expect("removed");

    let broker = open_on(&fs);
    let gate = Gate::hold(&fs, OpKind::CreateDir, |path| !is_in_partition(path, WIDE - 1));
    let theirs = broker.clone();
    let sending = thread::spawn(move || {
        let topic = theirs.topic("t").open().expect("opened");
        topic.producer().expect("a producer").produce(Record::new("v").partition(WIDE - 1)).expect("sent");
        topic
    });
    let topic = join_thread("a send to the last partition", sending);
    gate.open();
    let open = || broker.snapshot().expect("a snapshot").topics[0].partitions.len();
    wait_until("the others are recovered unprompted", || open() == WIDE as usize - 1);
    assert!(matches!(topic.offsets(7), Err(Error::Damaged(_))), "the lost partition must not start again as empty");
    assert_eq!((topic.recovery().count(), topic.metrics().len()), (WIDE as usize - 1, WIDE as usize));

    // Dropping the broker while partitions are being recovered releases the directory.
    drop((topic, broker));
    drop(open_on(&fs).topic("t").open().expect("opened"));
    let broker = open_on(&fs);
    let topic = broker.topic("t").open().expect("opened");
    broker.delete_topic("t").expect("deleted");
    assert_eq!((topic.metrics().len(), fs.list("/data/topics".as_ref()).expect("listed").len()), (WIDE as usize, 0));
}

#[test]
fn first_batch_marks_its_partitions_as_open_concurrently() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    broker.topic("t").partitions(8).segment_bytes(SMALL).create().expect("created");
    close(broker);
    let topic = open_on(&fs).topic("t").open().expect("opened");
    let (gate, before) =
        (Gate::hold(&fs, OpKind::SyncData, |path| is_in_partition(path, 0)), fs.operations_of(OpKind::SyncData));
    let records: Vec<_> = (0..8).map(|partition| Record::new("v").partition(partition)).collect();
    let sending = thread::spawn(move || unsynced_producer(&topic).send_batch(&records).expect("sent").len());
    wait_until("the other partitions overtake the first", || fs.operations_of(OpKind::SyncData) >= before + 7);
    gate.open();
    assert_eq!(join_thread("the send", sending), 8);
}

fn with_many_topics(fs: &Simulated) -> Broker {
    let broker = open_on(fs);
    (0..MANY).for_each(|number| drop(broker.topic(&format!("t{number}")).create().expect("created")));
    broker
}

/// Returns whether `new` exists, whether `t0` has a retention limit, and whether `t1` is deleted.
fn changes(fs: &Simulated) -> [bool; 3] {
    let broker = open_on(fs);
    let exists = |name| match broker.topic(name).open() {
        Err(Error::UnknownTopic { .. }) => false,
        opened => opened.map(|_| true).expect("a listed topic opens"),
    };
    [
        exists("new"),
        broker.topic("t0").open().expect("opened").config().expect("known").retention.bytes.is_some(),
        !exists("t1"),
    ]
}

#[test]
fn changes_to_a_long_topic_list_are_appended_and_survive_power_loss() {
    let fs = Simulated::new(3);
    let broker = with_many_topics(&fs);
    let images = Arc::new(Mutex::new(Vec::new()));
    let theirs = Arc::clone(&images);
    fs.on_operation(move |fs, operation| {
        if operation.kind == OpKind::SyncData && operation.path.ends_with("meta") {
            theirs.lock().expect("not poisoned").push([fs.crash_keeping(|at| at % 2 == 0), fs.crash(0), fs.kill()]);
        }
    });
    let rewrites = fs.operations_of(OpKind::Rename);
    broker.topic("new").create().expect("created");
    assert_eq!(changes(&fs.crash(0)), [true, false, false]);
    broker.topic("t0").open().expect("opened").alter(|config| config.retention = Retention::bytes(9)).expect("altered");
    broker.delete_topic("t1").expect("deleted");
    assert_eq!(changes(&fs.crash(0)), [true; 3]);
    let lists = fs.operations_of(OpKind::List);
    broker.delete_topic("t2").expect("deleted");
    assert_eq!((fs.operations_of(OpKind::Rename), fs.operations_of(OpKind::List)), (rewrites, lists));

    let images = std::mem::take(&mut *images.lock().expect("not poisoned"));
    assert_eq!(images.len(), 4);
    for (done, [torn, lost, killed]) in images.into_iter().take(3).enumerate() {
        assert!([torn, lost].iter().all(|image| changes(image)[..done].iter().all(|is_there| *is_there)));
        // What a restarted broker has seen must not be lost afterwards.
        assert!(changes(&killed)[done] && changes(&killed.crash(0))[done]);
    }

    // Only the last change can be torn. An invalid line before it is corruption.
    let (cut, corrupt, length) = (fs.kill(), fs.kill(), fs.read_file("/data/meta").expect("exists").len());
    cut.corrupt("/data/meta", |bytes| bytes.truncate(length - 5)).expect("exists");
    assert!(open_on(&cut).topics().expect("known").iter().any(|name| name.as_str() == "t2"));
    corrupt.corrupt("/data/meta", |bytes| bytes[length - 100] ^= 1).expect("exists");
    assert!(matches!(builder_on(&corrupt).open(), Err(Error::NotADataDirectory { .. })));

    close(broker);
    assert!(fs.read_file("/data/meta").expect("exists").starts_with(b"headwater meta 2\n"));
    assert_eq!(changes(&fs), [true; 3]);
}

#[test]
fn failed_append_to_the_topic_list_is_undone() {
    let fs = simulated_fs();
    let broker = with_many_topics(&fs);
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
    broker.delete_topic("t1").expect_err("the fsync fails");
    assert_eq!((changes(&fs.kill()), changes(&fs.crash(0))), ([false; 3], [false; 3]));
    fs.set_capacity(0);
    broker.delete_topic("t1").expect("deleting needs no space");
    assert_eq!(changes(&fs.crash(0)), [false, false, true]);
}

#[test]
fn golden_topic_list_with_appended_changes_opens() {
    let fs = Simulated::memory();
    fs.create_dir("/data/topics".as_ref()).expect("created");
    fs.create("/data/meta".as_ref())
        .and_then(|file| file.write_at(include_bytes!("../data/meta-v3"), 0))
        .expect("written");
    let topics = open_on(&fs).snapshot().expect("a snapshot").topics;
    let listed = topics.iter().map(|it| (it.topic.as_str(), it.config.partitions, it.config.retention.bytes));
    assert_eq!(listed.collect::<Vec<_>>(), [("events", 2, None), ("orders", 4, Some(1000))]);
}

// ── Small disks ──

const DISK: u64 = 4 << 20;
const VALUE: [u8; 10_000] = [7; _];

/// Returns a disk of `capacity` bytes, and a builder with default settings whose periodic housekeeping never runs.
fn small_disk(capacity: u64) -> (Simulated, BrokerBuilder) {
    let fs = Simulated::memory().with_allocation(Allocation::Sparse);
    fs.set_capacity(capacity);
    (fs.clone(), Broker::builder().fs(fs).data_dir(DATA).housekeeping_interval(Duration::from_secs(36_000)))
}

#[test]
fn defaults_suit_a_small_disk_and_explicit_settings_stay() {
    let (fs, builder) = small_disk(DISK);
    let broker = builder.clone().open().expect("a broker");
    assert_eq!(broker.snapshot().expect("a snapshot").disk.min_free_bytes, DISK / 16);
    let retained = broker.topic("retained").partitions(4).retention(Retention::bytes(1));
    let topics =
        [(broker.topic("plain"), 128 << 10), (retained, 64 << 10), (broker.topic("set").segment_bytes(DISK), DISK)];
    for (topic, segment_bytes) in topics {
        let topic = topic.create().expect("created");
        unsynced_producer(&topic).produce(Record::new(&VALUE).partition(0)).expect("sent");
        assert_eq!(fs.read_file(&segments(&fs, &topic)[0]).expect("exists").len() as u64, segment_bytes);
    }
    let mut producer = unsynced_producer(&broker.topic("plain").open().expect("opened"));
    let stored = std::iter::from_fn(|| producer.produce(Record::new(&VALUE)).ok()).count() * VALUE.len();
    assert!(stored as u64 > DISK / 3 * 2, "only {stored} bytes were stored");
    close(broker);
    let broker = builder.min_free_bytes(64 << 20).open().expect("a broker");
    assert_eq!(broker.snapshot().expect("a snapshot").disk.min_free_bytes, 64 << 20);
}

#[test]
fn size_retention_runs_when_a_segment_rolls() {
    let broker = small_disk(u64::MAX).1.open().expect("a broker");
    let topic =
        broker.topic("t").segment_bytes(SMALL).retention(Retention::bytes(2 * SMALL)).create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    (0..60).for_each(|_| _ = producer.produce(Record::new(&VALUE)).expect("sent"));
    wait_until("old segments are deleted", || topic.metrics()[0].segments <= 5);
    let reported = broker.housekeep().expect("housekeeping succeeds").segments_deleted;
    assert_eq!(reported, topic.metrics()[0].segments_deleted);
}

#[test]
fn sends_make_room_although_a_partition_is_refused() {
    let (fs, builder) = small_disk(u64::MAX);
    let broker = builder.open().expect("a broker");
    let refused = broker.topic("refused").retention(Retention::bytes(1 << 40)).create().expect("created");
    refused.producer().expect("a producer").produce(Record::new("v")).expect("sent");
    let segment = segments(&fs, &refused).remove(0);
    close(broker);
    let fs = fs.kill();
    fs.remove(&segment).expect("removed");

    let builder = Broker::builder().fs(fs.clone()).data_dir(DATA).housekeeping_interval(Duration::from_secs(36_000));
    let broker = builder.disk_budget(DISK).open().expect("a broker");
    let topic = broker.topic("t").retention(Retention::bytes(1 << 40)).create().expect("created");
    broker.housekeep().expect_err("a segment is missing");
    // Block the next pass, which tries the refused partition again.
    let dir = segment.parent().expect("a directory").to_owned();
    let gate = Gate::hold(&fs, OpKind::CreateDir, move |path| path == dir);
    let theirs = broker.clone();
    let housekeeping = thread::spawn(move || drop(theirs.housekeep()));
    gate.wait_until_blocked();
    let mut producer = topic.producer().expect("a producer");
    let sent = (0..2 * DISK / VALUE.len() as u64).try_for_each(|_| producer.produce(Record::new(&VALUE)).map(drop));
    gate.open();
    join_thread("housekeeping", housekeeping);
    sent.expect("no send is rejected");
}

#[test]
fn sends_make_room_when_housekeeping_is_behind() {
    let of_disk = Retention::bytes(DISK / 8);
    for (capacity, budget, retention) in [(DISK, None, of_disk), (u64::MAX, Some(DISK), Retention::bytes(1 << 40))] {
        let (fs, builder) = small_disk(capacity);
        let broker = budget.into_iter().fold(builder, BrokerBuilder::disk_budget).open().expect("a broker");
        let topic = broker.topic("t").partitions(4).retention(retention).create().expect("created");
        // Block the housekeeping thread in a roll of another topic, where it holds no lock that these sends need.
        let stuck = broker.topic("stuck").retention(Retention::bytes(1)).segment_age(Duration::from_millis(1));
        let stuck = stuck.create().expect("created");
        unsynced_producer(&stuck).produce(Record::new("v")).expect("sent");
        let id = stuck.id().to_string();
        let gate = Gate::hold(&fs, OpKind::Create, move |path| path.to_string_lossy().contains(&id));
        let theirs = broker.clone();
        let housekeeping = thread::spawn(move || while theirs.housekeep().is_ok_and(|it| it.segments_rolled == 0) {});
        gate.wait_until_blocked();
        thread::scope(|scope| {
            for partition in 0..4 {
                let topic = &topic;
                scope.spawn(move || {
                    let mut producer =
                        topic.producer_builder().build_idempotent(&format!("p{partition}")).expect("a producer");
                    for number in 1..=DISK / 2 / VALUE.len() as u64 {
                        producer
                            .produce(number, Record::new(&VALUE).partition(partition))
                            .expect("no send is rejected");
                    }
                });
            }
        });
        let kept: Vec<u64> =
            topic.metrics().iter().map(|it| (it.log_end - it.log_start) * VALUE.len() as u64).collect();
        assert!(budget.is_some() || kept.iter().all(|kept| *kept > DISK / 9), "deleted too early: {kept:?}");
        assert!(kept.iter().sum::<u64>() > DISK / 3, "deleted too much: {kept:?}");
        gate.open();
        join_thread("housekeeping", housekeeping);
    }
}
