//! `read_committed` followers, against transactions that a Kafka client writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::time::Clock;
use headwater::{
    Broker, CleanupPolicy, Consumer, ConsumerRecord, Error, Follower, FollowerConsumer, IsolationLevel, Listener,
    Record, Start, Timestamp, Topic, TopicConfig,
};

use crate::files::copy_tree;
use crate::random::Random;
use crate::support::{close, directory, open_dir, partition_of, small_topic, unsynced_producer, wait_until};
use crate::transactional_producer::TransactionalProducer;

const MINUTE: Duration = Duration::from_secs(60);

fn set_up(broker: &Broker) -> (Topic, Listener, TransactionalProducer) {
    let (topic, port) = (small_topic(broker, "t"), broker.listen("127.0.0.1:0").expect("a port"));
    let producer = TransactionalProducer::new(&[port.addr()], "first");
    (topic, port, producer)
}

fn send_plain(topic: &Topic, numbers: impl IntoIterator<Item = u32>) {
    let mut producer = unsynced_producer(topic);
    for number in numbers {
        producer.produce(Record::new("plain").key(&number.to_be_bytes())).expect("sent");
    }
}

pub(crate) fn follow_committed(dir: &Path, start: Start) -> FollowerConsumer {
    let builder = Follower::open(dir).expect("a follower").consumer(start).topics(["t"]);
    builder.isolation_level(IsolationLevel::ReadCommitted).build().expect("a consumer")
}

fn number(record: ConsumerRecord<'_>) -> u32 {
    u32::from_be_bytes(record.key().expect("a key").try_into().expect("four bytes"))
}

fn poll(follower: &mut FollowerConsumer) -> Result<Vec<u32>, Error> {
    Ok(follower.poll(Duration::ZERO)?.map(|batch| batch.iter().map(number).collect()).unwrap_or_default())
}

/// Checks that the follower delivers the records with these keys, and then nothing.
#[track_caller]
pub(crate) fn expect(follower: &mut FollowerConsumer, expected: &[u32]) {
    let mut read = Vec::new();
    wait_until("the records", || {
        read.extend(poll(follower).expect("a poll"));
        read.len() >= expected.len() || !expected.starts_with(&read)
    });
    read.extend(poll(follower).expect("a poll"));
    assert_eq!(read, expected);
}

/// Waits for the follower to fail, and checks that it delivers nothing before that.
#[track_caller]
fn next_error(follower: &mut FollowerConsumer) -> Error {
    let mut error = None;
    wait_until("an error", || {
        error = poll(follower).map(|read| assert_eq!(read, [0; 0])).err();
        error.is_some()
    });
    error.expect("the wait ended")
}

fn drain(consumer: &mut Consumer) -> Vec<u32> {
    let mut read = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        read.extend(batch.iter().map(number));
    }
    read
}

fn latest(dir: &Path) -> u64 {
    follow_committed(dir, Start::Latest).positions()[0].1
}

fn files(dir: &Path, topic: &Topic, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join(format!("topics/{}-0", topic.id()))).expect("listed");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// Histories of one partition. `a1` is the record 1 in a transaction of the producer `a`, and `p1` is one outside any
/// transaction. `a+` commits and `a-` aborts. The first list is what `read_committed` delivers at the end of the history,
/// and the second is what follows once the open transactions have committed.
const HISTORIES: &[(&str, &[u32], &[u32])] = &[
    ("a1 a2 a+", &[1, 2], &[]),
    ("a1 a2 a-", &[], &[]),
    ("p1 a2 p3 a- p4", &[1, 3, 4], &[]),
    ("a1 a- a2 a+ a3 a-", &[2], &[]),
    ("a1 b2 a3 b4 a+ b-", &[1, 3], &[]),
    ("a1 b2 b+ p3 a4 a-", &[2, 3], &[]),
    ("p1 a2 p3", &[1], &[2, 3]),
    ("a1 b2 b- b3 b+", &[], &[1, 3]),
    ("a1 b2 a3 a+", &[1], &[2, 3]),
    ("a1 b2 a- a3 b- b4", &[], &[3, 4]),
];

#[test]
fn consumer_queue_follower_and_compaction_agree_on_each_history() {
    for (history, stable, blocked) in HISTORIES {
        eprintln!("history {history}");
        let (dir, clock) = (directory(), Clock::manual(Timestamp(1_000_000)));
        let broker = Broker::builder().data_dir(dir.path()).clock(clock.clone()).open().unwrap();
        let (topic, port, first) = set_up(&broker);
        let mut producers = [first, TransactionalProducer::new(&[port.addr()], "second")];
        for step in history.split(' ') {
            let (name, action) = step.split_at(1);
            let producer = &mut producers[usize::from(name == "b")];
            match action.parse() {
                Ok(number) if name == "p" => send_plain(&topic, [number]),
                Ok(number) => producer.send(number),
                Err(_) if action == "+" => producer.commit(),
                Err(_) => producer.abort(),
            }
        }
        let open = |level| topic.consumer(Start::Earliest).isolation_level(level).build().unwrap();
        let (mut consumer, mut follower) =
            (open(IsolationLevel::ReadCommitted), follow_committed(dir.path(), Start::Earliest));
        let queue = broker.queue("q").topic("t").build().unwrap();
        let mut check_readers = |expected: &[u32]| {
            expect(&mut follower, expected);
            assert_eq!(drain(&mut consumer), expected, "the consumer");
            let mut jobs = Vec::new();
            // A queue waits for an fsync before it delivers a record.
            while let Some(job) = queue.take(if jobs.len() < expected.len() { MINUTE } else { Duration::ZERO }).unwrap()
            {
                jobs.push(u32::from_be_bytes(job.record().key().unwrap().try_into().unwrap()));
                job.ack().unwrap();
            }
            assert_eq!(jobs, expected, "the queue");
        };
        let compact = || {
            let settings = |config: &mut TopicConfig| {
                (config.cleanup_policy, config.min_dirty_percent, config.segment_age) =
                    (CleanupPolicy::Compact, 0, MINUTE);
            };
            topic.alter(settings).unwrap();
            clock.advance(2 * MINUTE);
            broker.housekeep().unwrap();
        };
        check_readers(stable);
        compact();
        producers.iter_mut().filter(|producer| producer.is_open).for_each(TransactionalProducer::commit);
        check_readers(blocked);
        compact();
        // The keys differ, so compaction removes exactly the aborted records.
        assert_eq!(drain(&mut open(IsolationLevel::ReadUncommitted)), [*stable, *blocked].concat(), "compaction");
    }
}

#[test]
fn follower_agrees_with_in_process_consumer_on_random_transactions() {
    for seed in 0..4 {
        eprintln!("seed {seed}");
        let (dir, mut random) = (directory(), Random::new(seed));
        let broker = open_dir(dir.path());
        let (topic, port, first) = set_up(&broker);
        let others = ["second", "third"].map(|name| TransactionalProducer::new(&[port.addr()], name));
        let mut producers: Vec<_> = others.into_iter().chain([first]).collect();
        let both = |start| {
            let consumer = topic.consumer(start).isolation_level(IsolationLevel::ReadCommitted).build().unwrap();
            (consumer, follow_committed(dir.path(), start))
        };
        let ((mut consumer, mut follower), mut delivered) = (both(Start::Earliest), 0);
        for number in 0..300 {
            let producer = &mut producers[random.index(3)];
            match random.below(20) {
                0..=2 if producer.is_open => producer.commit(),
                3..=4 if producer.is_open => producer.abort(),
                5..=7 => send_plain(&topic, [number]),
                8 => {
                    let log = topic.offsets(0).unwrap();
                    let offset = log.end - random.below((log.end - log.start).min(40) + 1);
                    consumer.seek(&partition_of("t", 0), offset).unwrap();
                    follower.seek(&partition_of("t", 0), offset).unwrap();
                }
                9 => {
                    (consumer, follower) = both(random.pick(&[Start::Earliest, Start::Latest, Start::Latest]));
                    assert_eq!(follower.positions(), consumer.positions(), "step {number}");
                }
                _ => producer.send(number),
            }
            if random.one_in(2) {
                let expected = drain(&mut consumer);
                expect(&mut follower, &expected);
                delivered += expected.len();
            }
        }
        assert!(delivered > 50 && files(dir.path(), &topic, "log").len() > 2, "{delivered} records are too few");
    }
}

#[test]
fn transaction_that_began_before_the_start_blocks_until_a_broker_ends_it() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let (topic, port, mut producer) = set_up(&broker);
    send_plain(&topic, [0]);
    producer.send(1);
    send_plain(&topic, 2..4);
    let snapshots = || files(dir.path(), &topic, "producers");
    drop(port);
    close(broker);
    let mut follower = follow_committed(dir.path(), Start::Offset(3));
    expect(&mut follower, &[]);
    assert_eq!(latest(dir.path()), 1);

    // The first release does not record open transactions in a snapshot (F-45).
    let path = snapshots().into_iter().max().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    assert_eq!(bytes[48 + 34], 1 << 1, "the producer has an open transaction");
    bytes[48 + 34] = 0;
    bytes[48 + 36..48 + 40].fill(0);
    let crc = crc32fast::hash(&[&bytes[..12], &bytes[16..]].concat());
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    fs::write(&path, bytes).unwrap();
    assert_eq!(latest(dir.path()), 1);
    snapshots().iter().for_each(|path| fs::write(path, "corrupt").unwrap());
    assert_eq!(latest(dir.path()), 1);

    drop(topic);
    let broker = open_dir(dir.path());
    let _aborts_the_transaction = set_up(&broker);
    expect(&mut follower, &[3]);
    assert_eq!(latest(dir.path()), 5);
}

#[test]
fn restored_directory_has_its_own_open_transactions() {
    let (dir, backup) = (directory(), directory());
    let broker = open_dir(dir.path());
    let (topic, port, mut producer) = set_up(&broker);
    producer.send(0);
    send_plain(&topic, [1]);
    drop((topic, port));
    close(broker);
    copy_tree(dir.path(), backup.path());

    let broker = open_dir(dir.path());
    drop(set_up(&broker)); // aborts the transaction
    let mut follower = follow_committed(dir.path(), Start::Earliest);
    expect(&mut follower, &[1]);
    assert_eq!(follower.lag().unwrap(), 0);
    close(broker);
    fs::remove_dir_all(dir.path()).unwrap();
    copy_tree(backup.path(), dir.path());
    assert_eq!(next_error(&mut follower).kind(), "diverged");
    assert_eq!(follower.seek_to(&partition_of("t", 0), Start::Latest).unwrap(), 0);
}

#[test]
fn transactions_longer_than_one_scan_get_their_own_outcomes() {
    const BEYOND_ONE_SCAN: u32 = 66_000;
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").create().unwrap();
    let (_, port, mut first) = set_up(&broker);
    let mut second = TransactionalProducer::new(&[port.addr()], "second");
    first.send(0);
    second.send(1);
    send_plain(&topic, 2..BEYOND_ONE_SCAN);
    second.send(BEYOND_ONE_SCAN);
    second.abort();
    second.send(BEYOND_ONE_SCAN + 2);
    let mut follower = follow_committed(dir.path(), Start::Earliest);
    expect(&mut follower, &[]);
    first.commit();
    expect(&mut follower, &[0].into_iter().chain(2..BEYOND_ONE_SCAN).collect::<Vec<_>>());
    assert_eq!(latest(dir.path()), u64::from(BEYOND_ONE_SCAN) + 2);
    second.commit();
    expect(&mut follower, &[BEYOND_ONE_SCAN + 2]);
}

#[test]
fn corrupt_abort_marker_never_exposes_aborted_records() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let (topic, port, mut producer) = set_up(&broker);
    producer.send(0);
    producer.abort();
    producer.send(2);
    producer.commit();
    let segment = files(dir.path(), &topic, "log").remove(0);
    drop((topic, port));
    close(broker);
    let mut bytes = fs::read(&segment).unwrap();
    // The length of the marker's key, version 0, type 0 (abort), and the length of its value.
    let key = bytes.windows(6).position(|window| window == [8, 0, 0, 0, 0, 12]).unwrap();
    bytes[key + 4] ^= 1;
    fs::write(&segment, bytes).unwrap();

    let mut follower = follow_committed(dir.path(), Start::Earliest);
    for offsets in [0..1, 1..2] {
        let Error::Damaged(damage) = next_error(&mut follower) else { panic!("{offsets:?} should be corrupt") };
        assert_eq!(damage.from..damage.to, offsets);
        follower.seek(&partition_of("t", 0), damage.to).unwrap();
    }
    expect(&mut follower, &[2]);
}

#[test]
fn waiting_follower_drops_a_transaction_that_was_compacted_away_with_its_marker() {
    for has_later_commit in [false, true] {
        let (dir, clock) = (directory(), Clock::manual(Timestamp(1_000_000)));
        let broker = Broker::builder().data_dir(dir.path()).clock(clock.clone()).open().unwrap();
        let (topic, _port, mut producer) = set_up(&broker);
        // The transaction spans two segments, so the follower does not have the marker in a file that it has mapped.
        let mut follower = follow_committed(dir.path(), Start::Earliest);
        producer.send(100);
        expect(&mut follower, &[]);
        (101..140).for_each(|number| producer.send(number));
        producer.abort();
        let compact = |config: &mut TopicConfig| {
            (config.cleanup_policy, config.min_dirty_percent) = (CleanupPolicy::Compact, 0);
            (config.segment_age, config.delete_retention) = (MINUTE, MINUTE);
        };
        topic.alter(compact).unwrap();
        for number in 1..=4 {
            topic.producer().unwrap().produce(Record::new("plain").key(&u32::to_be_bytes(number))).unwrap();
            clock.advance(2 * MINUTE);
            broker.housekeep().unwrap();
        }
        let mut all = Follower::open(dir.path()).unwrap().consumer(Start::Earliest).topics(["t"]).build().unwrap();
        expect(&mut all, &[1, 2, 3, 4]); // compaction has removed the aborted records
        if has_later_commit {
            producer.send(5);
            producer.commit();
        }
        expect(&mut follower, &[1, 2, 3, 4, 5][..4 + usize::from(has_later_commit)]);
    }
}

#[test]
fn waiting_follower_learns_that_its_records_were_deleted() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let (topic, _port, mut producer) = set_up(&broker);
    let mut follower = follow_committed(dir.path(), Start::Earliest);
    (0..70).for_each(|number| producer.send(number));
    expect(&mut follower, &[]);
    topic.delete_records_before(0, 68).unwrap();
    let error = next_error(&mut follower);
    assert!(matches!(error, Error::OffsetOutOfRange { offset: 0, first: 68, .. }), "{error}");
    assert_eq!(latest(dir.path()), 68);
    follower.seek(&partition_of("t", 0), 68).unwrap();
    expect(&mut follower, &[]);
    producer.commit();
    expect(&mut follower, &[68, 69]);
}
