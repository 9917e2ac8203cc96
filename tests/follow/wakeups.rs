//! Tests of the `activity` file (F-46), and of followers that wait with and without it.
#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use headwater::{Broker, Follower, FollowerConsumer, Record, Start, WaitStrategy};

use crate::support::{
    TEST_TIMEOUT, block_on, close, directory, join_thread, open_dir, small_topic, unsynced_producer, wait_until,
};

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
        producer.produce(Record::new("v").partition(partition)).unwrap();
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
    (0..2).for_each(|_| _ = producer.produce(Record::new("v")).unwrap());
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
        unsynced_producer(&small_topic(&broker, "orders")).produce(Record::new("v")).unwrap();
        assert_eq!((word(dir.path(), 8), activity(dir.path()).len()), (1, left.len().max(FILE_LEN)));
    }
}

#[test]
fn unrelated_file_of_the_same_name_is_left_alone() {
    let dir = directory();
    close(open_dir(dir.path()));
    fs::write(dir.path().join("activity"), "my notes").unwrap();
    let broker = open_dir(dir.path());
    unsynced_producer(&small_topic(&broker, "orders")).produce(Record::new("v")).unwrap();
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

fn follow(dir: &Path, topics: &[&str], strategy: WaitStrategy) -> FollowerConsumer {
    let builder = Follower::open(dir).expect("a follower").consumer(Start::Earliest);
    builder.topics(topics.iter().copied()).wait_strategy(strategy).build().expect("a consumer")
}

/// Puts another file in the place of `activity`, which the broker does not notice.
fn replace_activity(dir: &Path, bytes: &[u8]) {
    fs::write(dir.join("replacement"), bytes).expect("written");
    fs::rename(dir.join("replacement"), dir.join("activity")).expect("renamed");
}

#[test]
fn waiting_followers_get_records_whatever_happens_to_the_file() {
    type Harm = fn(&Path);
    let harms: [(&str, Harm); 5] = [
        ("intact", |_| {}),
        ("missing", |dir| fs::remove_file(dir.join("activity")).unwrap()),
        ("short", |dir| replace_activity(dir, &activity(dir)[..100])),
        ("outdated", |dir| replace_activity(dir, &activity(dir))),
        ("newer", |dir| {
            fs::File::options().write(true).open(dir.join("activity")).unwrap().write_all_at(&[2], 8).unwrap()
        }),
    ];
    for (what, harm) in harms {
        let dir = directory();
        let broker = open_dir(dir.path());
        let mut producer = unsynced_producer(&small_topic(&broker, "orders"));
        let (report, reports) = mpsc::channel();
        // `None` stands for an async wait. Only the intact file is worth a core for spinning.
        let spinning = [Some(WaitStrategy::Yield), Some(WaitStrategy::BusySpin)];
        let strategies =
            [None, Some(WaitStrategy::Park)].into_iter().chain(spinning.into_iter().filter(|_| what == "intact"));
        let followers = Vec::from_iter(strategies.map(|strategy| {
            let (mut consumer, report) =
                (follow(dir.path(), &["orders"], strategy.unwrap_or_default()), report.clone());
            thread::spawn(move || {
                for _ in 0..2 {
                    let batch = match strategy {
                        None => block_on(consumer.poll_async()).unwrap(),
                        // A poll that runs into its timeout takes a last look, so the report must be overdue by then.
                        Some(_) => consumer.poll(2 * TEST_TIMEOUT).unwrap().expect("a record"),
                    };
                    report.send(batch.len()).unwrap();
                }
            })
        }));
        for is_harmed in [false, true] {
            if is_harmed {
                harm(dir.path());
            }
            producer.produce(Record::new("v")).unwrap();
            followers.iter().for_each(|_| assert_eq!(reports.recv_timeout(TEST_TIMEOUT), Ok(1), "{what}"));
        }
        followers.into_iter().for_each(|follower| join_thread(what, follower));
    }
}

#[test]
fn poll_without_waiting_sees_each_append_to_topics_that_share_a_slot() {
    let slot = |name: &str| crc32fast::hash(name.as_bytes()) % 4096;
    let twin = (0..).map(|number| format!("twin-{number}")).find(|name| slot(name) == slot("orders")).unwrap();
    let (dir, names) = (directory(), ["orders", &twin, "other"]);
    let broker = open_dir(dir.path());
    let mut producers = names.map(|name| unsynced_producer(&small_topic(&broker, name)));
    let mut consumer = follow(dir.path(), &names, WaitStrategy::Park);
    // The topics reach the same offsets one after the other.
    for (name, at) in names.iter().zip(0..).cycle().take(30) {
        assert!(consumer.poll(Duration::ZERO).unwrap().is_none());
        producers[at].produce(Record::new("v")).unwrap();
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().map(|batch| batch.len()), Some(1), "{name}");
    }
}

#[test]
fn idle_follower_sleeps_longer_and_longer() {
    let sleeps = || {
        let status = fs::read_to_string("/proc/thread-self/status").unwrap();
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse::<u64>().unwrap()
    };
    let dir = directory();
    let broker = open_dir(dir.path());
    small_topic(&broker, "orders");
    let mut consumer = follow(dir.path(), &["orders"], WaitStrategy::Park);
    assert!(consumer.poll(Duration::ZERO).unwrap().is_none());
    let before = sleeps();
    assert!(consumer.poll(Duration::from_millis(500)).unwrap().is_none());
    // About 12 are expected, and 500 if the timeout did not grow.
    let slept = sleeps() - before;
    assert!(slept < 100, "{slept} sleeps");
}

/// Growing a file beyond the limit raises SIGXFSZ, which kills a process by default.
#[test]
fn broker_with_a_low_file_size_limit_gets_no_file() {
    const DIR: &str = "HEADWATER_TEST_LIMITED_DIR";
    if let Some(dir) = std::env::var_os(DIR) {
        let broker = open_dir(Path::new(&dir));
        unsynced_producer(&small_topic(&broker, "orders")).produce(Record::new("v")).unwrap();
        return close(broker);
    }
    let dir = directory();
    let child = Command::new("sh")
        .args(["-c", r#"ulimit -f 256 && exec "$0" broker_with_a_low_file_size_limit_gets_no_file"#])
        .arg(std::env::current_exe().unwrap())
        .env(DIR, dir.path())
        .output()
        .unwrap();
    assert!(child.status.success(), "{child:?}");
    assert!(dir.path().join("meta").exists() && !dir.path().join("activity").exists());
}
