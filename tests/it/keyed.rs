//! Parallel processing with `for_each_key`: order within a key, commits of completed prefixes only, and shutdown
//! without gaps.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{
    Broker, Consumer, ConsumerRecord, Error, ForEachKeyError, Record, Start, StopHandle, Timestamp, Topic,
};

use crate::support::{FOREVER, drain, open_on, partition_of, simulated_fs, unsynced_producer, wait_until};

/// Creates an in-memory topic with `records` records. The values are `v0`, `v1`, …, and the keys cycle through `k0` to
/// `k{keys - 1}`.
fn topic_of(partitions: u32, keys: usize, records: usize) -> (Broker, Topic) {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(partitions).create().expect("a topic");
    send(&topic, keys, 0..records);
    (broker, topic)
}

fn send(topic: &Topic, keys: usize, numbers: std::ops::Range<usize>) {
    let words: Vec<_> = numbers.map(|number| (format!("k{}", number % keys), format!("v{number}"))).collect();
    let records: Vec<_> = words.iter().map(|(key, value)| Record::new(value).key(key)).collect();
    unsynced_producer(topic).send_batch(&records).expect("sent");
}

fn member(broker: &Broker) -> Consumer {
    broker.consumer("g", Start::Earliest).topics(["t"]).build().expect("a member")
}

fn number(record: &ConsumerRecord<'_>) -> usize {
    let text = std::str::from_utf8(record.value()).expect("text");
    text.trim_start_matches('v').parse().expect("a number")
}

type PartitionOffset = (u32, u64);

fn partition_offset(record: &ConsumerRecord<'_>) -> PartitionOffset {
    (record.partition(), record.offset())
}

#[test]
fn parallel_workers_process_each_record_once_in_key_order() {
    let (broker, topic) = topic_of(4, 100, 10_000);
    let (sum, by_key) = (AtomicUsize::new(0), Mutex::new(BTreeMap::<Vec<u8>, Vec<usize>>::new()));
    let mut consumer = member(&broker);
    let until_read = consumer.for_each_key(8).max_in_flight(500).commit_every(Duration::ZERO);
    let report = until_read.idle_timeout(Duration::ZERO).run(|record| {
        sum.fetch_add(number(&record), Ordering::Relaxed);
        by_key
            .lock()
            .expect("not poisoned")
            .entry(record.key().expect("a key").to_vec())
            .or_default()
            .push(number(&record));
        Ok::<(), Infallible>(())
    });
    let report = report.expect("all are done");
    assert_eq!((report.records, report.skipped.len()), (10_000, 0));
    assert_eq!(sum.into_inner(), (0..10_000).sum::<usize>());
    let by_key = by_key.into_inner().expect("not poisoned");
    assert_eq!(by_key.len(), 100);
    assert!(by_key.values().all(|numbers| numbers.len() == 100 && numbers.is_sorted()));
    for partition in 0..4 {
        let end = topic.offsets(partition).expect("the partition exists").end;
        assert_eq!(consumer.committed(&partition_of("t", partition)), Some(end));
    }
    assert_eq!(consumer.lag(), 0);
}

#[test]
fn different_keys_run_concurrently_and_one_key_never_does() {
    let (broker, _topic) = topic_of(1, 4, 40);
    let (at_work, met) = (Mutex::new(BTreeSet::new()), AtomicUsize::new(0));
    let mut consumer = member(&broker);
    let until_read = consumer.for_each_key(4).idle_timeout(Duration::ZERO);
    until_read
        .run(|record| {
            let key = record.key().expect("a key").to_vec();
            assert!(at_work.lock().expect("not poisoned").insert(key.clone()), "{key:?} is already being processed");
            // Each set of four calls waits for its other members, which requires four different keys.
            let round = met.fetch_add(1, Ordering::SeqCst) / 4;
            wait_until("all four keys are in progress", || met.load(Ordering::SeqCst) >= 4 * (round + 1));
            at_work.lock().expect("not poisoned").remove(&key);
            Ok::<(), Infallible>(())
        })
        .expect("all are done");
    assert_eq!(met.into_inner(), 40);
}

#[test]
fn keyless_records_are_processed_concurrently() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    unsynced_producer(&topic).send_batch(&["v0", "v1", "v2"].map(Record::new)).expect("sent");
    let met = AtomicUsize::new(0);
    let report = member(&broker).for_each_key(3).idle_timeout(Duration::ZERO).run(|_| {
        met.fetch_add(1, Ordering::SeqCst);
        wait_until("all three are in progress", || met.load(Ordering::SeqCst) == 3);
        Ok::<(), Infallible>(())
    });
    assert_eq!(report.expect("all are done").records, 3);
}

#[test]
fn slow_key_blocks_neither_other_keys_nor_polling() {
    let (broker, topic) = topic_of(1, 10, 100);
    let (others, more_sent) = (AtomicUsize::new(0), AtomicBool::new(false));
    let mut consumer = broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(7).build().expect("built");
    let stop = StopHandle::new();
    let report = consumer.for_each_key(2).until(&stop).run(|record| {
        if number(&record) != 0 {
            others.fetch_add(1, Ordering::SeqCst);
            return Ok(());
        }
        wait_until("all of the other keys are done", || others.load(Ordering::SeqCst) == 90);
        assert!(!more_sent.swap(true, Ordering::SeqCst));
        // The other worker and the dispatcher are idle by now.
        send(&topic, 10, 101..102);
        wait_until("the new record is processed", || others.load(Ordering::SeqCst) == 91);
        stop.stop();
        Ok::<(), Infallible>(())
    });
    // The other nine records of the slow key precede records that were already started, so they are processed too.
    assert_eq!(report.expect("stopped").records, 101);
    assert_eq!(consumer.committed(&partition_of("t", 0)), Some(101));
}

#[test]
fn max_in_flight_limits_records_after_a_slow_one() {
    let (broker, topic) = topic_of(1, 1_000, 1_000);
    let (behind, is_let_go) = (AtomicUsize::new(0), AtomicBool::new(false));
    let report = member(&broker).for_each_key(4).max_in_flight(10).idle_timeout(Duration::ZERO).run(|record| {
        if record.offset() == 0 {
            wait_until("the next nine records are done", || behind.load(Ordering::SeqCst) == 9);
            is_let_go.store(true, Ordering::SeqCst);
        } else {
            assert!(
                record.offset() < 10 || is_let_go.load(Ordering::SeqCst),
                "offset {} was started too early",
                record.offset()
            );
            behind.fetch_add(1, Ordering::SeqCst);
        }
        Ok::<(), Infallible>(())
    });
    assert_eq!(report.expect("all are done").records, 1_000);
    assert_eq!(topic.offsets(0).expect("the partition exists").end, 1_000);
}

/// Runs until a record fails. Returns the records that were processed, and the error.
fn run_until_failure(
    consumer: &mut Consumer,
    fails: impl Fn(usize) -> Option<String> + Sync,
) -> (BTreeSet<PartitionOffset>, ForEachKeyError<String>) {
    let done = Mutex::new(BTreeSet::new());
    let ended = consumer.for_each_key(4).idle_timeout(Duration::ZERO).run(|record| {
        if let Some(reason) = fails(number(&record)) {
            return Err(reason);
        }
        assert!(done.lock().expect("not poisoned").insert(partition_offset(&record)), "done twice");
        Ok(())
    });
    (done.into_inner().expect("not poisoned"), ended.expect_err("one of them fails"))
}

#[test]
fn failed_record_is_reported_and_only_prefix_is_committed() {
    for bad in [0, 1, 500, 998, 999] {
        let (broker, topic) = topic_of(3, 20, 1_000);
        let mut consumer = member(&broker);
        let (done, error) =
            run_until_failure(&mut consumer, |number| (number == bad).then(|| "the printer is on fire".to_owned()));
        let said = error.to_string();
        let ForEachKeyError::Refused { record, error } = error else { panic!("{error:?}") };
        assert_eq!(
            (error.as_str(), record.record.value.as_deref()),
            ("the printer is on fire", Some(format!("v{bad}").as_bytes()))
        );
        let (partition, offset) = (record.partition.partition, record.offset);
        let expected = format!(
            "processing offset {offset} of t-{partition} failed, all earlier records were processed: the printer is on fire"
        );
        assert_eq!(said, expected);
        assert!(record.commit_error.is_none());
        assert!((0..offset).all(|before| done.contains(&(partition, before))), "a hole before {offset}");
        for partition in 0..3 {
            let name = partition_of("t", partition);
            let prefix = (0..).take_while(|offset| done.contains(&(partition, *offset))).count() as u64;
            assert_eq!(consumer.committed(&name).unwrap_or_default(), prefix, "{name}, {bad} fails");
            assert_eq!(consumer.position(&name), Some(prefix));
            if name != record.partition {
                let in_it = done.iter().filter(|done| done.0 == partition).count() as u64;
                assert_eq!(prefix, in_it, "a hole in {name}");
            }
        }
        // This consumer, or a new one, continues with exactly the uncommitted records.
        let left: BTreeSet<_> = drain(&mut consumer).into_iter().map(|read| (read.partition, read.offset)).collect();
        drop(consumer);
        let again: BTreeSet<_> =
            drain(&mut member(&broker)).into_iter().map(|read| (read.partition, read.offset)).collect();
        assert_eq!(left, again);
        assert!(left.contains(&(partition, offset)));
        let all: usize =
            (0..3).map(|partition| topic.offsets(partition).expect("the partition exists").end as usize).sum();
        assert_eq!(done.union(&left).count(), all);
    }
}

#[test]
fn lowest_failed_offset_is_reported() {
    let (broker, _topic) = topic_of(1, 1_000, 100);
    let at_work = AtomicUsize::new(0);
    let mut consumer = member(&broker);
    let (_, error) = run_until_failure(&mut consumer, |number| {
        // The first four records all fail, in reverse order.
        at_work.fetch_add(1, Ordering::SeqCst);
        wait_until("four are in progress", || at_work.load(Ordering::SeqCst) >= 4);
        wait_until("the later records have failed", || at_work.load(Ordering::SeqCst) >= 4 + (3 - number));
        at_work.fetch_add(1, Ordering::SeqCst);
        Some(format!("{number} fails"))
    });
    let ForEachKeyError::Refused { record, error } = error else { panic!("{error:?}") };
    assert_eq!((record.offset, error.as_str()), (0, "0 fails"));
    assert_eq!(consumer.position(&record.partition), Some(0));
}

#[test]
fn worker_panic_is_reported_and_consumer_stays_usable() {
    let (broker, _topic) = topic_of(1, 5, 50);
    let mut consumer = member(&broker);
    let ended = consumer.for_each_key(2).idle_timeout(Duration::ZERO).run(|record| {
        assert!(number(&record) != 20, "number {} is too much", number(&record));
        Ok::<(), String>(())
    });
    let error = ended.expect_err("20 panics");
    assert_eq!(
        error.to_string(),
        "processing offset 20 of t-0 failed, all earlier records were processed: the callback panicked: number 20 is too much"
    );
    let ForEachKeyError::Panicked { record, message } = error else { panic!("{error:?}") };
    assert_eq!((record.offset, message.as_str()), (20, "number 20 is too much"));
    assert_eq!(consumer.committed(&record.partition), Some(20));
    let report = consumer.for_each_key(2).idle_timeout(Duration::ZERO).run(|_| Ok::<(), String>(()));
    assert_eq!(report.expect("all are done").records, 30);
}

#[test]
fn power_cut_redelivers_exactly_the_uncommitted_records() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(2).create().expect("a topic");
    send(&topic, 10, 0..200);
    let mut consumer = member(&broker);
    let (_, error) = run_until_failure(&mut consumer, |number| (number == 120).then(|| "no".to_owned()));
    assert!(matches!(error, ForEachKeyError::Refused { .. }));
    let committed: Vec<_> = (0..2).map(|p| consumer.committed(&partition_of("t", p)).unwrap_or_default()).collect();
    assert!(committed.iter().sum::<u64>() > 0);
    let broker = open_on(&fs.crash(0));
    let topic = broker.topic("t").open().expect("opened");
    let again: BTreeSet<_> =
        drain(&mut member(&broker)).into_iter().map(|read| (read.partition, read.offset)).collect();
    let end = |partition: u32| topic.offsets(partition).expect("the partition exists").end;
    let expected = (0..2).flat_map(|p| (committed[p as usize]..end(p)).map(move |offset| (p, offset))).collect();
    assert_eq!(again, expected);
}

#[test]
fn progress_is_committed_periodically() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").create().expect("a topic");
    send(&topic, 1, 0..20);
    let seen = AtomicU64::new(0);
    let mut consumer = member(&broker);
    let report = consumer.for_each_key(1).commit_every(Duration::ZERO).max_in_flight(5).idle_timeout(Duration::ZERO);
    report
        .run(|record| {
            if record.offset() >= 10 && record.offset() % 5 == 4 {
                // Checks what a power cut would leave now. At most five records are in flight. The earlier ones are
                // committed, or will be before this call returns.
                wait_until("the dispatcher commits", || {
                    let image = fs.crash(0);
                    let committed = open_on(&image);
                    let committed = member(&committed).committed(&partition_of("t", 0)).unwrap_or_default();
                    seen.fetch_max(committed, Ordering::SeqCst);
                    committed >= record.offset() - 4
                });
            }
            Ok::<(), Infallible>(())
        })
        .expect("all are done");
    assert!(seen.load(Ordering::SeqCst) >= 15);
}

#[test]
fn stop_ends_busy_or_idle_run_without_gaps() {
    let (broker, _topic) = topic_of(2, 50, 2_000);
    let mut consumer = member(&broker);
    let (stop, done) = (StopHandle::new(), Mutex::new(BTreeSet::new()));
    let report = consumer.for_each_key(4).until(&stop).run(|record| {
        let mut done = done.lock().expect("not poisoned");
        done.insert(partition_offset(&record));
        if done.len() == 300 {
            stop.stop();
        }
        Ok::<(), Infallible>(())
    });
    let done = done.into_inner().expect("not poisoned");
    assert_eq!(report.expect("stopped").records, done.len() as u64);
    assert!((300..2_000).contains(&done.len()), "{} were done", done.len());
    for partition in 0..2 {
        let in_it = done.iter().filter(|done| done.0 == partition).count() as u64;
        assert_eq!(
            consumer.committed(&partition_of("t", partition)).unwrap_or_default(),
            in_it,
            "every processed record is committed"
        );
    }
    assert!(stop.is_stopped());
    let again = consumer.for_each_key(4).until(&stop).run(|_| Ok::<(), Infallible>(()));
    assert_eq!(again.expect("stopped before it began").records, 0);

    drain(&mut consumer);
    let stop = StopHandle::new();
    thread::scope(|scope| {
        let run = scope.spawn(|| consumer.for_each_key(4).until(&stop).run(|_| Ok::<(), Infallible>(())));
        stop.stop();
        wait_until("the run ends", || run.is_finished());
    });
}

#[test]
fn run_without_group_leaves_position_after_completed_prefix() {
    let (_broker, topic) = topic_of(1, 3, 10);
    let mut consumer = topic.consumer(Start::Offset(2)).build().expect("a consumer");
    let (done, error) = run_until_failure(&mut consumer, |number| (number == 7).then(|| "no".to_owned()));
    assert!(matches!(&error, ForEachKeyError::Refused { record, .. } if record.commit_error.is_none()), "{error}");
    assert!(done.contains(&(0, 2)) && !done.contains(&(0, 1)));
    assert_eq!(consumer.position(&partition_of("t", 0)), Some(7));
}

#[test]
fn run_handles_empty_topic_zero_settings_and_closed_broker() {
    let (broker, _topic) = topic_of(1, 1, 0);
    let mut consumer = member(&broker);
    let nothing = |_: ConsumerRecord<'_>| Ok::<(), Infallible>(());
    let report =
        consumer.for_each_key(2).idle_timeout(Duration::from_millis(1)).run(nothing).expect("the topic is empty");
    assert_eq!(report.records, 0);
    for refusal in [consumer.for_each_key(0).run(nothing), consumer.for_each_key(1).max_in_flight(0).run(nothing)] {
        let refusal = refusal.expect_err("zero is invalid");
        assert!(matches!(&refusal, ForEachKeyError::Consumer(Error::InvalidConfig { .. })), "{refusal}");
        assert!(refusal.to_string().ends_with("= 0 is rejected: it must be at least 1"), "{refusal}");
    }
    thread::scope(|scope| {
        let run = scope.spawn(|| consumer.for_each_key(2).run(nothing));
        broker.clone().close(FOREVER).expect("closed");
        wait_until("the run ends", || run.is_finished());
        let refusal = run.join().expect("no panic").expect_err("the broker is closed");
        assert!(matches!(&refusal, ForEachKeyError::Consumer(error) if error.is_closed()), "{refusal}");
    });
}

#[test]
fn failed_commit_ends_run_and_is_reported() {
    for fails_at in [None, Some(5)] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = broker.topic("t").create().expect("a topic");
        send(&topic, 3, 0..10);
        let mut consumer = member(&broker);
        fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
        let ended = consumer
            .for_each_key(2)
            .idle_timeout(Duration::ZERO)
            .run(|record| if Some(number(&record)) == fails_at { Err("no") } else { Ok(()) });
        match ended.expect_err("nothing can be synced") {
            ForEachKeyError::Consumer(error) => assert!(fails_at.is_none() && error.is_partition_failed(), "{error}"),
            ForEachKeyError::Refused { record, error: "no" } => {
                assert!(record.commit_error.is_some_and(|error| error.is_partition_failed()));
                assert_eq!((Some(record.offset), fails_at), (Some(5), Some(5)));
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(consumer.committed(&partition_of("t", 0)), None);
    }
}

/// Consumes in the group and counts each record in `done`, until the members together have processed `all` records.
fn read_with_others(
    consumer: &mut Consumer,
    stop: &StopHandle,
    done: &Mutex<BTreeMap<PartitionOffset, usize>>,
    all: usize,
) {
    let run = consumer.for_each_key(2).max_in_flight(20).commit_every(FOREVER).until(stop);
    run.run(|record| {
        let mut done = done.lock().expect("not poisoned");
        *done.entry(partition_offset(&record)).or_default() += 1;
        if done.len() == all {
            stop.stop();
        }
        Ok::<(), Infallible>(())
    })
    .expect("stopped");
}

#[test]
fn rebalance_during_run_neither_duplicates_nor_skips_records() {
    let (broker, topic) = topic_of(6, 60, 3_000);
    let (stop, done) = (StopHandle::new(), Mutex::new(BTreeMap::new()));
    thread::scope(|scope| {
        for number in 0..3 {
            let mut consumer = member(&broker);
            let (stop, done) = (&stop, &done);
            scope.spawn(move || read_with_others(&mut consumer, stop, done, 6_000));
            let so_far = 500 * (number + 1);
            wait_until("some are done before the next one joins", || done.lock().expect("no panic").len() >= so_far);
        }
        // This member leaves while the others are working.
        let (leaving, seen) = (StopHandle::new(), AtomicUsize::new(0));
        member(&broker)
            .for_each_key(2)
            .until(&leaving)
            .idle_timeout(Duration::from_secs(5))
            .run(|record| {
                *done.lock().expect("not poisoned").entry(partition_offset(&record)).or_default() += 1;
                if seen.fetch_add(1, Ordering::SeqCst) == 20 {
                    leaving.stop();
                }
                Ok::<(), Infallible>(())
            })
            .expect("it leaves");
        send(&topic, 60, 3_000..6_000);
    });
    let done = done.into_inner().expect("not poisoned");
    assert_eq!(done.len(), 6_000);
    let twice: Vec<_> = done.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "{} are done twice: {:?}", twice.len(), twice.first());
    let consumer = member(&broker);
    for partition in 0..6 {
        let end = topic.offsets(partition).expect("the partition exists").end;
        assert_eq!(consumer.committed(&partition_of("t", partition)), Some(end));
    }
}

#[test]
fn slow_record_causes_eviction_and_run_rejoins() {
    let clock = Clock::manual(Timestamp(0));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/memory").min_free_bytes(0).clock(clock.clone());
    let broker = broker.open().expect("a broker");
    let topic = broker.topic("t").partitions(2).create().expect("a topic");
    let joining = || {
        let builder = broker.consumer("g", Start::Earliest).topics(["t"]);
        builder.rebalance_timeout(Duration::from_secs(10)).build().expect("a member")
    };
    for partition in 0..2 {
        unsynced_producer(&topic).produce(Record::new("v0").partition(partition)).expect("sent");
    }
    let (stop, at_work, is_over) = (StopHandle::new(), AtomicUsize::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let mut slow = joining();
        let run = scope.spawn(|| {
            let report = slow.for_each_key(2).until(&stop).run(|record| {
                at_work.fetch_add(1, Ordering::SeqCst);
                wait_until("the partitions are reassigned", || record.offset() > 0 || is_over.load(Ordering::SeqCst));
                Ok::<(), Infallible>(())
            });
            (report, slow)
        });
        wait_until("both are in progress", || at_work.load(Ordering::SeqCst) == 2);
        let mut other = joining();
        // One partition is revoked, but a record in progress delays its release. The slow member is evicted for the
        // delay.
        for _ in 0..50 {
            assert!(
                other.poll(Duration::from_millis(1)).expect("a poll").is_none(),
                "the partition was released too early"
            );
        }
        let mut read = BTreeSet::new();
        wait_until("the other member reads", || {
            clock.advance(Duration::from_secs(1));
            read.extend(drain(&mut other).into_iter().map(|read| read.partition));
            !read.is_empty()
        });
        drop(other);
        is_over.store(true, Ordering::SeqCst);
        // The slow member has rejoined. It processes the uncommitted records and the new ones.
        for partition in 0..2 {
            unsynced_producer(&topic).produce(Record::new("v1").partition(partition)).expect("sent");
        }
        wait_until("the run continues", || at_work.load(Ordering::SeqCst) >= 6);
        stop.stop();
        wait_until("the run ends", || run.is_finished());
        let (report, slow) = run.join().expect("no panic");
        report.expect("it was stopped");
        for partition in 0..2 {
            assert_eq!(slow.committed(&partition_of("t", partition)), Some(2));
        }
    });
}

#[test]
fn stopping_run_is_not_evicted_while_finishing_last_record() {
    let clock = Clock::manual(Timestamp(0));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/memory").min_free_bytes(0).clock(clock.clone());
    let broker = broker.open().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    unsynced_producer(&topic).produce(Record::new("v")).expect("sent");
    let joining = || broker.consumer("g", Start::Earliest).topics(["t"]).build().expect("a member");
    let (stop, is_at_work, is_over) = (StopHandle::new(), AtomicBool::new(false), AtomicBool::new(false));
    let (mut slow, mut other) = (joining(), joining());
    thread::scope(|scope| {
        let run = scope.spawn(|| {
            slow.for_each_key(1).until(&stop).run(|_| {
                is_at_work.store(true, Ordering::SeqCst);
                wait_until("the test releases the worker", || is_over.load(Ordering::SeqCst));
                Ok::<(), Infallible>(())
            })
        });
        wait_until("the record is in progress", || is_at_work.load(Ordering::SeqCst));
        stop.stop();
        // The stopped run no longer polls. It only waits for its record.
        let mut lent = 0;
        // The steps are small, because the run needs a moment to get from its last poll to that wait.
        for _ in 0..1400 {
            clock.advance(Duration::from_millis(500));
            lent += other.poll(Duration::from_millis(1)).expect("a poll").map_or(0, |batch| batch.len());
        }
        is_over.store(true, Ordering::SeqCst);
        assert_eq!(lent, 0, "the partition was taken away");
        assert_eq!(run.join().expect("no panic").expect("the run succeeds").records, 1);
    });
}

#[test]
fn throttled_run_continues_when_the_throttle_ends() {
    const RECORDS: u64 = 6;
    let (broker, topic) = topic_of(1, 1, 0);
    let value = vec![0; 100_000];
    for _ in 0..RECORDS {
        unsynced_producer(&topic).produce(Record::new(&value)).expect("the record is sent");
    }
    let quota = headwater::Quota { fetch_bytes: Some(300_000), ..headwater::Quota::default() };
    broker.quotas().set(headwater::QuotaEntity::Topic(Some(topic.name().clone())), quota).expect("the quota is set");

    let (stop, (done, finished)) = (StopHandle::new(), std::sync::mpsc::channel());
    let mut consumer = member(&broker);
    thread::scope(|scope| {
        scope.spawn(|| {
            let run = consumer.for_each_key(1).max_in_flight(1).commit_every(Duration::ZERO).until(&stop);
            run.run(|record| if record.offset() == RECORDS - 1 { done.send(()) } else { Ok(()) }).expect("no failure");
        });
        let last = finished.recv_timeout(Duration::from_secs(20));
        stop.stop();
        last.expect("the last record is processed without any other event");
    });
}
