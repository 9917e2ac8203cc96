//! Transactions of Kafka clients as in-process consumers see them, and the timer that aborts abandoned transactions.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{
    Broker, CleanupPolicy, Consumer, ConsumerBuilder, IsolationLevel, Listener, OnCorruption, Queue, Record, Retention,
    Start, Timestamp, Topic, TopicConfig,
};

use crate::cluster;
use crate::support::{
    DATA, SMALL, TEST_TIMEOUT, builder_on, close, directory, join_thread, open_dir, open_on, partition_of,
    simulated_fs, wait_until,
};
use crate::transactions::{Reader, TransactionalProducer};

const OFFSET_COMMIT: i16 = 8;
const MINUTE: Duration = Duration::from_secs(60);

/// Creates the topic `t`, opens a listener, and starts a transactional producer.
fn set_up(broker: &Broker, timeout: Duration) -> (Topic, Listener, TransactionalProducer) {
    let topic = broker.topic("t").segment_bytes(SMALL).open_or_create().expect("a topic");
    let port = broker.listen("127.0.0.1:0").expect("a port");
    let loader = TransactionalProducer::new(&[port.addr()], "loader", timeout);
    (topic, port, loader)
}

fn write(loader: &mut TransactionalProducer, numbers: &[u32]) {
    assert_eq!(loader.add("t"), 0);
    numbers.iter().for_each(|number| assert_eq!(loader.send("t", *number), 0));
}

fn transact(loader: &mut TransactionalProducer, numbers: &[u32], is_committed: bool) {
    write(loader, numbers);
    assert_eq!(loader.end(is_committed), 0);
}

fn send_plain(topic: &Topic, number: u32) {
    topic.producer().expect("a producer").produce(Record::new(&number.to_be_bytes())).expect("sent");
}

fn committed(builder: ConsumerBuilder) -> Consumer {
    builder.isolation_level(IsolationLevel::ReadCommitted).build().expect("a consumer")
}

fn number(value: &[u8]) -> u32 {
    u32::from_be_bytes(value.try_into().expect("four bytes"))
}

fn poll(consumer: &mut Consumer, timeout: Duration) -> Vec<u32> {
    let batch = consumer.poll(timeout).expect("a poll");
    batch.map(|batch| batch.iter().map(|record| number(record.value())).collect()).unwrap_or_default()
}

fn poll_now(consumer: &mut Consumer) -> Vec<u32> {
    poll(consumer, Duration::ZERO)
}

fn take_all(queue: &Queue) -> Vec<u32> {
    let jobs = queue.take_batch(100, Duration::ZERO).expect("a take");
    let numbers = jobs.iter().map(|job| number(job.record().value())).collect();
    queue.ack_all(jobs).expect("acked");
    numbers
}

#[test]
fn read_committed_skips_aborted_and_stops_at_stable_offset() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let (topic, port, mut first) = set_up(&broker, MINUTE);
    let mut second = TransactionalProducer::new(&[port.addr()], "second", MINUTE);
    write(&mut first, &[0]);
    write(&mut second, &[1]);
    write(&mut first, &[2]);
    assert_eq!((second.end(true), first.end(false)), (0, 0));
    transact(&mut first, &[5], true);
    write(&mut second, &[7]);
    send_plain(&topic, 8);

    let all = topic.consumer(Start::Earliest).isolation_level(IsolationLevel::ReadUncommitted);
    let mut all = all.build().expect("a consumer");
    assert_eq!((all.lag(), poll_now(&mut all)), (6, vec![0, 1, 2, 5, 7, 8]));
    let mut reader = topic.consumer(Start::Earliest).build().expect("a consumer");
    assert_eq!((reader.lag(), poll_now(&mut reader)), (2, vec![1, 5]));
    assert_eq!((reader.lag(), reader.positions()[0].1), (0, 7));
    assert_eq!(committed(topic.consumer(Start::Latest)).positions()[0].1, 7);
    for (offset, expected) in [(2, vec![5]), (8, vec![]), (0, vec![1, 5])] {
        reader.seek(&partition_of("t", 0), offset).expect("in the log");
        assert_eq!(poll_now(&mut reader), expected, "from {offset}");
    }

    let restarted = open_on(&fs.crash(0));
    let mut again = committed(restarted.consumer("g", Start::Earliest).topics(["t"]));
    assert_eq!(poll_now(&mut again), [1, 5]);
    let port = restarted.listen("127.0.0.1:0").expect("a port");
    second.nodes = vec![port.addr()];
    assert_eq!((second.end(true), poll_now(&mut again)), (0, vec![7, 8]));
}

#[test]
fn corrupt_abort_marker_never_exposes_aborted_records() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let (topic, port, mut loader) = set_up(&broker, MINUTE);
    transact(&mut loader, &[0], false);
    transact(&mut loader, &[2], true);
    let segment = format!("{DATA}/topics/{}-0/{:020}.log", topic.id(), 0);
    drop((topic, port));
    close(broker);
    // The length of the marker's key, version 0, type 0 (abort), and the length of its value.
    let key = |bytes: &[u8]| bytes.windows(6).position(|window| window == [8, 0, 0, 0, 0, 12]).expect("a marker");
    fs.corrupt(segment, |bytes| {
        let at = key(bytes);
        bytes[at + 4] ^= 1;
    })
    .expect("the segment");

    let read = |policy| {
        let broker = builder_on(&fs).on_corruption(policy).open().expect("a broker");
        let mut reader = committed(broker.reader(Start::Earliest).topics(["t"]));
        let batch = reader.poll(Duration::ZERO).map_err(|error| error.kind())?.expect("a batch");
        let skipped: u64 = batch.skipped().iter().map(|damage| damage.to - damage.from).sum();
        Ok((batch.iter().map(|record| number(record.value())).collect::<Vec<_>>(), skipped))
    };
    assert_eq!(read(OnCorruption::Refuse), Err("damaged"));
    assert_eq!(read(OnCorruption::Skip), Ok((vec![2], 2)));
}

#[test]
fn waiting_reader_continues_after_transaction_is_compacted_away() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = builder_on(&simulated_fs()).clock(clock.clone()).open().expect("a broker");
    let (topic, _port, mut loader) = set_up(&broker, MINUTE);
    write(&mut loader, &[0]);
    let mut reader = committed(topic.consumer(Start::Earliest));
    assert_eq!((reader.lag(), poll_now(&mut reader)), (0, vec![]));
    assert_eq!(loader.end(false), 0);
    let compact = |config: &mut TopicConfig| {
        (config.cleanup_policy, config.min_dirty_percent) = (CleanupPolicy::Compact, 0);
        (config.segment_age, config.delete_retention) = (MINUTE, MINUTE);
    };
    topic.alter(compact).expect("altered");
    for number in 1..=4_u32 {
        let bytes = number.to_be_bytes();
        topic.producer().expect("a producer").produce(Record::new(&bytes).key(&bytes)).expect("sent");
        clock.advance(2 * MINUTE);
        broker.housekeep().expect("a pass");
    }
    assert_eq!((poll_now(&mut reader), committed(topic.consumer(Start::Earliest)).lag()), (vec![1, 2, 3, 4], 4));
}

#[test]
fn open_transaction_without_coordinator_is_an_error() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let (_topic, _port, mut loader) = set_up(&broker, MINUTE);
    transact(&mut loader, &[0], false);
    transact(&mut loader, &[2], true);
    write(&mut loader, &[4]);
    // A topic whose broker was dropped has no coordinator, as in a build without the feature `network`.
    let topic = open_on(&fs.crash(0)).topic("t").open().expect("exists");
    let mut reader = committed(topic.consumer(Start::Earliest));
    assert_eq!(poll_now(&mut reader), [2]);
    assert_eq!(reader.poll(Duration::ZERO).expect_err("the transaction can never end").kind(), "unsupported");
}

#[test]
fn queue_delivers_only_committed_records_and_wakes_on_commit() {
    let broker = Broker::in_memory().expect("a broker");
    let (topic, _port, mut loader) = set_up(&broker, MINUTE);
    let queue = broker.queue("q").topic("t").build().expect("a queue");
    transact(&mut loader, &[0, 1], false);
    transact(&mut loader, &[3], true);
    write(&mut loader, &[5]);
    send_plain(&topic, 6);
    assert_eq!((queue.metrics().expect("known").ready, take_all(&queue)), (1, vec![3]));
    assert_eq!((queue.metrics().expect("known").ready, queue.metrics().expect("known").oldest_age), (0, None));

    let theirs = queue.clone();
    let worker =
        thread::spawn(move || number(theirs.take(TEST_TIMEOUT).expect("a take").expect("a job").record().value()));
    assert_eq!(loader.end(true), 0);
    assert_eq!(join_thread("the worker", worker), 5);
}

#[test]
fn timer_aborts_transaction_with_only_in_process_reader() {
    let broker = Broker::in_memory().expect("a broker");
    let (topic, port, mut loader) = set_up(&broker, Duration::from_secs(1));
    let mut reader = committed(topic.consumer(Start::Earliest));
    write(&mut loader, &[0]);
    send_plain(&topic, 1);
    drop((port, broker));
    assert_eq!(poll(&mut reader, TEST_TIMEOUT), [1]);
}

#[test]
fn timer_aborts_transaction_after_restart_and_drops_offsets() {
    let (dir, clock) = (directory(), Clock::manual(Timestamp(1_000_000)));
    let open = || Broker::builder().data_dir(dir.path()).clock(clock.clone()).open().expect("a broker");
    let broker = open();
    let (topic, port, mut loader) = set_up(&broker, MINUTE);
    write(&mut loader, &[0]);
    assert_eq!(loader.commit_offset("g", "t", 1), 0);
    drop((topic, port));
    close(broker);

    let broker = open();
    let end = |broker: &Broker| broker.topic("t").open().expect("exists").offsets(0).expect("exists").end;
    clock.advance(MINUTE - Duration::from_millis(1));
    assert_eq!(end(&broker), 1, "the transaction has one millisecond left");
    clock.advance(Duration::from_millis(1));
    assert_eq!(end(&broker), 2, "the abort marker");
    assert_eq!(broker.group("g").offsets().expect("offsets"), []);
    drop(broker);
    assert_eq!(end(&open_dir(dir.path())), 2, "the timer does not keep the directory locked");
}

#[test]
fn timer_expires_a_transactional_id_after_seven_days() {
    const INVALID_PRODUCER_ID_MAPPING: i64 = 49;
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = builder_on(&simulated_fs()).clock(clock.clone()).open().expect("a broker");
    let (_topic, _port, mut loader) = set_up(&broker, MINUTE);
    clock.advance(7 * 1440 * MINUTE - MINUTE);
    transact(&mut loader, &[0], true);
    clock.advance(7 * 1440 * MINUTE + MINUTE);
    assert_eq!(loader.add("t"), INVALID_PRODUCER_ID_MAPPING);
}

#[test]
fn transactional_offset_commit_syncs_the_records_before_it() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let (topic, _port, loader) = set_up(&broker, MINUTE);
    crate::support::unsynced_producer(&topic).produce(Record::new("not synced")).expect("sent");
    assert_eq!((loader.commit_offset("g", "t", 1), loader.end(true)), (0, 0));
    let offsets = open_on(&fs.crash(0)).group("g").offsets().expect("offsets");
    assert_eq!((offsets[0].offset, offsets[0].log.clone()), (1, 0..1));
}

#[test]
fn aborted_records_neither_add_lag_nor_block_retention() {
    let (fs, clock) = (simulated_fs(), Clock::manual(Timestamp(1_000_000)));
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
    let (topic, port, mut loader) = set_up(&broker, MINUTE);
    topic
        .alter(|config| (config.retention, config.segment_age) = (Retention::forever().until_consumed(), MINUTE))
        .expect("altered");
    transact(&mut loader, &[0], true);
    let mut member = committed(broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(1));
    member.poll(Duration::ZERO).expect("a poll").expect("a record").commit().expect("committed");
    transact(&mut loader, &[2, 3], false);
    let lags = |broker: &Broker| {
        let (described, snapshot) = (broker.group("g").describe().expect("queried"), broker.snapshot().expect("open"));
        (described.lag(), snapshot.groups[0].lag(), snapshot.groups[0].oldest_unread_age().is_some())
    };
    assert_eq!((member.committed(&partition_of("t", 0)), lags(&broker)), (Some(1), (0, 0, false)));

    clock.advance(2 * MINUTE);
    (0..2).for_each(|_| _ = broker.housekeep().expect("a pass"));
    assert_eq!(topic.offsets(0).expect("exists"), 5..5);
    transact(&mut loader, &[5], true);
    assert_eq!(lags(&broker), (1, 1, true));
    // Readers that were at the marker have missed nothing, and get no error.
    assert_eq!(poll_now(&mut member), [5]);
    let mut client = Reader { next: 1, ..Reader::new(&[port.addr()], "t") };
    assert_eq!((client.read(), client.numbers), (true, vec![5]));
    // A Kafka client commits "last record + 1" once more when it closes.
    drop(member);
    let (one, name) = (1_u32.to_be_bytes(), |name: u8| [0, 1, name]);
    let no_member = [&[0xff; 4][..], &[0; 2], &[0xff; 8]].concat();
    let commit =
        [&name(b'g')[..], &no_member, &one, &name(b't'), &one, &[0; 4], &1_u64.to_be_bytes(), &[0; 2]].concat();
    let mut answer = cluster::ask(port.addr(), OFFSET_COMMIT, 2, &commit).expect("a response");
    assert_eq!(answer.bytes(17)[15..], [0, 0]);
    let restarted = open_on(&fs.crash(0));
    assert_eq!(lags(&restarted), (1, 1, true));
    assert_eq!(poll_now(&mut committed(restarted.consumer("g", Start::Earliest).topics(["t"]))), [5]);
}

#[test]
fn read_committed_works_on_all_nodes_and_remote_brokers() {
    let nodes = cluster::open();
    let ports: Vec<SocketAddr> = nodes.iter().map(|(port, _)| port.addr()).collect();
    let topic = nodes[0].1.topic("t").create().expect("a topic");
    let mut loader = TransactionalProducer::new(&ports, "loader", MINUTE);
    transact(&mut loader, &[0], false);
    transact(&mut loader, &[2], true);
    write(&mut loader, &[4]);
    send_plain(&topic, 5);

    let remote = Broker::connect([ports[0].to_string()]).insecure().open().expect("connected");
    let read = |broker: &Broker| {
        wait_until("the topic", || broker.topic("t").open().is_ok());
        let mut reader = committed(broker.reader(Start::Earliest).topics(["t"]));
        assert_eq!((poll(&mut reader, TEST_TIMEOUT), poll(&mut reader, Duration::from_millis(20))), (vec![2], vec![]));
        thread::spawn(move || poll(&mut reader, TEST_TIMEOUT))
    };
    let waiting: Vec<_> = nodes.iter().map(|(_, node)| node).chain([&remote]).map(read).collect();
    assert_eq!(loader.end(false), 0);
    waiting.into_iter().for_each(|reader| assert_eq!(join_thread("the reader", reader), [5]));
}

#[cfg(feature = "cli")]
#[test]
fn cli_handles_isolation_levels_lag_and_deleted_offsets() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let (topic, port, mut loader) = set_up(&broker, 10 * MINUTE);
    transact(&mut loader, &[u32::from_be_bytes(*b"lost")], true);
    transact(&mut loader, &[u32::from_be_bytes(*b"good")], true);
    transact(&mut loader, &[u32::from_be_bytes(*b"void")], false);
    write(&mut loader, &[u32::from_be_bytes(*b"open")]);
    for group in ["at-broker", "at-dir"] {
        broker.group(group).reset(Start::Earliest, ["t"]).expect("set");
    }
    broker.group("idle").reset(Start::Offset(2), ["t"]).expect("set");
    topic.delete_records_before(0, 2).expect("deleted");
    let check = |target: [&str; 2], group: &str| {
        let run = |arguments: &[&str]| crate::cli::run(&[arguments, &target].concat());
        assert_eq!(run(&["consume", "t", "--isolation-level", "read_uncommitted"]).1, "good\nvoid\nopen\n");
        let warning = "warning: t-0 has an open transaction, so offsets 6..7 are left out\n";
        for command in [&["consume", "t"][..], &["export", "--topic", "t", "--format", "value"]] {
            assert_eq!(run(command), (0, "good\n".into(), warning.into()), "{command:?}");
        }
        assert_eq!(run(&["consume", "t", "--from", "7", "--timeout-ms", "1"]), (0, String::new(), String::new()));
        let described = run(&["groups", "describe", "idle", "--json"]).1;
        assert!(described.contains(r#""end":7,"lag":2"#), "{described}");

        let (code, records, error) = run(&["consume", "t", "--group", group]);
        assert!(code == 1 && records.is_empty() && error.contains("--from earliest"), "{code}: {error}");
        let (code, records, warning) = run(&["consume", "t", "--group", group, "--from", "earliest", "-n", "1"]);
        assert!(code == 0 && records == "good\n" && warning.contains("skips 2 records"), "{code}: {warning}");
    };
    check(["--broker", &port.addr().to_string()], "at-broker");
    drop((topic, port));
    close(broker);
    check(["--dir", dir.path().to_str().expect("text")], "at-dir");
}
