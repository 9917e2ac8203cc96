//! Many partitions and many topics. These tests guard against work on one topic that stalls the others, and against costs
//! that grow faster than the number of partitions or topics.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::{Broker, Error, Record, Retention};

use crate::support::{Gate, SMALL, builder_on, close, join_thread, open_on, simulated_fs, wait_until};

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
                .send(Record::new("v"))
                .expect("sent");
            assert!(matches!(second.topic("new").open(), Err(Error::UnknownTopic { .. })));
            assert_eq!(second.topics().len(), second.snapshot().expect("a snapshot").topics.len());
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
        topic.producer().expect("a producer").send(Record::new("v").partition(WIDE - 1)).expect("sent");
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
    [exists("new"), broker.topic("t0").open().expect("opened").config().retention.bytes.is_some(), !exists("t1")]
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
    assert!(open_on(&cut).topics().iter().any(|name| name.as_str() == "t2"));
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
