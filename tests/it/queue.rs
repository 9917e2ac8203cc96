//! Durable topics as work queues: the effect of acking, retrying and rejecting a job, immediately, later, and after a
//! restart.

mod alert_log;
mod dead_rows;
mod deaths;
mod deploys;
mod giving_up;
mod options;
mod outcomes;
mod short_runs;
mod steering;
mod supervision;
mod waiting;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::Mutex;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{
    Acks, Alert, Backoff, Broker, Delivery, Error, JobOptions, OwnedRecord, Queue, QueueBuilder, Record, Retention,
    Start, Timestamp, Topic,
};

use crate::support::{
    CountingWaker, DATA, FOREVER, SMALL, TEST_TIMEOUT, block_on, builder_on, close, directory, join_thread, numbered,
    open_dir, open_on, partition_of, records, simulated_fs, small_topic, unsynced_producer, values, wait_until,
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const NOW: Timestamp = Timestamp(1_700_000_000_000);

/// Opens a broker on the simulated file system with a manual clock.
fn open(fs: &Simulated, clock: &Clock) -> Broker {
    builder_on(fs).clock(clock.clone()).open().expect("the broker opens")
}

fn send(topic: &Topic, values: &[String]) {
    let records: Vec<Record<'_>> = values.iter().map(Record::new).collect();
    topic.producer().expect("a producer").send_batch(&records).expect("sent");
}

/// Returns a builder for the queue `mailers` on topic `orders`, with the dead-letter topic `dead`.
fn mailers(broker: &Broker) -> QueueBuilder {
    broker
        .queue("mailers")
        .topic("orders")
        .dead_letter("dead")
        .backoff(Backoff::fixed(10 * SECOND))
        .visibility_timeout(MINUTE)
}

fn with_jobs(broker: &Broker, jobs: usize) -> Queue {
    send(&small_topic(broker, "orders"), &numbered(0..jobs));
    mailers(broker).build().expect("the queue opens")
}

#[track_caller]
fn take(queue: &Queue) -> Delivery {
    queue.take(Duration::ZERO).expect("a take").expect("a job is ready")
}

#[track_caller]
fn take_none(queue: &Queue) {
    let job = queue.take(Duration::ZERO).expect("a take");
    assert!(job.is_none(), "expected no ready job, got {job:?}");
}

/// Takes all ready jobs, and returns the offset and delivery count of each.
fn take_all(queue: &Queue) -> Vec<(u64, u32)> {
    let jobs = queue.take_batch(usize::MAX, Duration::ZERO).expect("a take");
    jobs.iter().map(|job| (job.offset(), job.delivery_count())).collect()
}

fn value(job: &Delivery) -> String {
    String::from_utf8_lossy(job.record().value()).into_owned()
}

#[test]
fn jobs_arrive_oldest_first_and_acked_jobs_stay_done() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let queue = with_jobs(&broker, 5);
    for expected in numbered(0..5) {
        let job = take(&queue);
        assert_eq!(
            (value(&job), job.delivery_count(), job.topic().as_str(), job.partition()),
            (expected, 1, "orders", 0)
        );
        job.ack().expect("an ack");
    }
    take_none(&queue);
    drop(queue);
    close(broker);

    let broker = open_dir(dir.path());
    take_none(&mailers(&broker).build().expect("the queue opens"));
    let consumer = broker.consumer("mailers", Start::Earliest).topics(["orders"]).build().expect("the name is free");
    assert_eq!(consumer.committed(&partition_of("orders", 0)), Some(5), "lag and retention use the committed offset");
}

#[test]
fn out_of_order_acks_survive_restart_and_unacked_jobs_return() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let queue = with_jobs(&broker, 6);
    let jobs = queue.take_batch(6, Duration::ZERO).expect("a take");
    let mut kept = Vec::new();
    for job in jobs {
        if [1, 2, 4].contains(&job.offset()) { job.ack().expect("an ack") } else { kept.push(job) }
    }
    assert_eq!((queue.metrics().expect("known").done_beyond_prefix, queue.metrics().expect("known").in_flight), (3, 3));
    for (fs, what) in [(fs.kill(), "killed"), (fs.crash(0), "without power, nothing unsynced left")] {
        let broker = open_on(&fs);
        let queue = mailers(&broker).build().expect("the queue opens");
        let offsets: Vec<u64> = take_all(&queue).iter().map(|(offset, _)| *offset).collect();
        assert_eq!(offsets, [0, 3, 5], "{what}");
    }
}

#[test]
fn timed_out_job_is_redelivered_and_late_ack_rejected() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 1);
    let mut slow = take(&queue);
    clock.advance(MINUTE - SECOND);
    take_none(&queue);
    slow.extend(MINUTE).expect("in time");
    clock.advance(MINUTE - SECOND);
    take_none(&queue);
    clock.advance(SECOND);

    // The delivery has expired, although no other worker has taken the job yet.
    assert_eq!(slow.extend(MINUTE).expect_err("expired").kind(), "delivery_expired");
    let again = take(&queue);
    assert_eq!((again.offset(), again.delivery_count(), queue.metrics().expect("known").expired), (0, 2, 1));
    let late = slow.ack().expect_err("the job was redelivered");
    assert!(matches!(late, Error::DeliveryExpired { offset: 0, .. }), "{late}");
    assert!(late.to_string().contains("\"mailers\""), "{late}");
    take_none(&queue);
    again.ack().expect("in time");
    clock.advance(10 * MINUTE);
    take_none(&queue);
}

#[test]
fn retried_job_is_delayed_without_blocking_others() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 3);
    take(&queue).retry_after(30 * SECOND).expect("retried");
    take(&queue).retry().expect("retried with the 10 s backoff");
    take(&queue).ack().expect("an ack");
    take_none(&queue);
    assert_eq!(queue.metrics().expect("known").delayed, 2);
    clock.advance(10 * SECOND);
    let job = take(&queue);
    assert_eq!((job.offset(), job.delivery_count()), (1, 2));
    take_none(&queue);
    clock.advance(20 * SECOND);
    assert_eq!((take(&queue).offset(), job.offset()), (0, 1));
}

#[test]
fn retry_delay_survives_restart_and_clock_jumps() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    take(&with_jobs(&broker, 1)).retry_after(MINUTE).expect("retried");
    let hour = 3_600_000;
    let cases = [(0, true), (40_000, true), (59_999, true), (60_000, false), (hour, false), (-hour, true)];
    for (jump, waits) in cases {
        let later = Clock::manual(Timestamp(NOW.0 + jump));
        let broker = open(&fs.kill(), &later);
        let queue = mailers(&broker).build().expect("the queue opens");
        let is_ready = queue.take(Duration::ZERO).expect("a take").is_some();
        assert_eq!(is_ready, !waits, "after {jump} ms");
        if waits {
            later.advance(MINUTE);
            assert_eq!(take(&queue).delivery_count(), 2, "after {jump} ms and a minute");
        }
    }
}

#[test]
fn dropped_job_is_redelivered_also_after_panic() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 1);
    drop(take(&queue));
    take_none(&queue);
    clock.advance(10 * SECOND);
    let work = AssertUnwindSafe(|| {
        let _job = take(&queue);
        std::panic::panic_any("a worker's own fault");
    });
    catch_unwind(work).expect_err("it panics");
    take_none(&queue);
    clock.advance(10 * SECOND);
    let job = take(&queue);
    assert_eq!((value(&job), job.delivery_count()), ("v0".into(), 3));
    job.ack().expect("an ack");
}

/// Returns the dead-letter headers of a record, without their `headwater.dead.` prefix.
fn headers(letter: &OwnedRecord) -> BTreeMap<&str, &str> {
    let headers = letter.headers.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_deref()?)));
    let texts = headers.filter_map(|(name, value)| Some((name.strip_prefix("headwater.dead.")?, value)));
    texts.map(|(name, value)| (name, std::str::from_utf8(value).expect("text"))).collect()
}

#[test]
fn exhausted_job_becomes_dead_letter_with_origin_headers() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = small_topic(&broker, "orders");
    let record = Record::new(b"spoilt").key(b"k").header("trace", b"4bf9").timestamp(Timestamp(77));
    orders.producer().expect("a producer").produce(record).expect("sent");
    let queue = mailers(&broker).max_deliveries(2).build().expect("the queue opens");

    take(&queue).retry().expect("retried");
    clock.advance(10 * SECOND);
    let dead = broker.topic("dead").open().expect("made with the queue");
    assert_eq!(records(&dead), []);
    take(&queue).retry().expect("dead-lettered");
    let letters = records(&dead);
    assert_eq!(letters.len(), 1);
    let letter = &letters[0];
    assert_eq!((letter.key.as_deref(), letter.value.as_deref()), (Some(&b"k"[..]), Some(&b"spoilt"[..])));
    assert_eq!(letter.headers[0], ("trace".into(), Some(b"4bf9".to_vec())), "the original headers come first");
    let expected = [
        ("queue", "mailers"),
        ("topic", "orders"),
        ("partition", "0"),
        ("offset", "0"),
        ("timestamp", "77"),
        ("deliveries", "2"),
        ("reason", "retried"),
    ];
    assert_eq!(headers(letter), BTreeMap::from(expected));
    assert!(letter.timestamp > NOW, "a dead letter gets the current time, for retention: {:?}", letter.timestamp);
    clock.advance(FOREVER);
    take_none(&queue);
    assert_eq!(queue.metrics().expect("known").dead_lettered, 1);
}

#[test]
fn dead_letter_reason_names_how_delivery_ended() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..4));
    let queue = mailers(&broker).max_deliveries(1).build().expect("the queue opens");
    take(&queue).reject().expect("dead-lettered");
    drop(take(&queue));
    let _slow = take(&queue);
    clock.advance(MINUTE);
    let _interrupted = take(&queue);

    // The process dies while a worker holds the last job.
    let broker = open(&fs.kill(), &clock);
    let queue = mailers(&broker).max_deliveries(1).build().expect("the queue opens");
    take_none(&queue);
    take_none(&queue);
    let letters = records(&broker.topic("dead").open().expect("opened"));
    let told: Vec<_> = letters.iter().map(|letter| (headers(letter)["offset"], headers(letter)["reason"])).collect();
    assert_eq!(told, [("0", "rejected"), ("1", "dropped"), ("2", "timed-out"), ("3", "interrupted")]);
    assert_eq!(queue.metrics().expect("known").oldest_age, None);
}

#[test]
fn without_dead_letter_topic_retries_are_unlimited_and_reject_fails() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..1));
    let queue = broker.queue("q").topic("orders").backoff(Backoff::fixed(SECOND)).build().expect("the queue opens");
    for deliveries in 1..50 {
        let job = take(&queue);
        assert_eq!(job.delivery_count(), deliveries);
        if deliveries == 30 {
            let refusal = job.reject().expect_err("no dead-letter topic");
            assert!(refusal.is_invalid_input() && refusal.to_string().contains("dead_letter"), "{refusal}");
        } else {
            job.retry().expect("retried");
        }
        clock.advance(SECOND);
    }
    assert_eq!(queue.redrive(1).expect("no job is dead"), 0);
    assert_eq!(queue.redrive_as_new(1).expect_err("no dead-letter topic").kind(), "invalid_config");
}

#[test]
fn dead_letter_waits_for_disk_space_and_reports_error() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..2));
    let queue = mailers(&broker).max_deliveries(1).ack_durability(Acks::Appended).build().expect("the queue opens");
    let (first, second) = (take(&queue), take(&queue));
    fs.set_capacity(0);
    assert!(first.reject().expect_err("the disk is full").is_full());
    drop(second);
    assert!(queue.take(Duration::ZERO).expect_err("the dead letters cannot be written").is_full());
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.dead_waiting, metrics.dead_lettered), (2, 0));
    assert!(metrics.dead_letters_refused >= 2, "{metrics:?}");

    fs.set_capacity(u64::MAX);
    take_none(&queue);
    clock.advance(SECOND);
    take_none(&queue);
    let dead = broker.topic("dead").open().expect("opened");
    assert_eq!(values(&dead), numbered(0..2));
    assert_eq!(queue.metrics().expect("known").dead_waiting, 0);
}

#[test]
fn redrive_resends_only_own_dead_letters_once() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = broker.topic("orders").partitions(2).segment_bytes(64 << 10).create().expect("a topic");
    let mut producer = orders.producer().expect("a producer");
    for number in 0..6 {
        let value = format!("v{number}");
        let record = Record::new(&value).key(b"k").header("trace", &value).partition(number % 2);
        producer.produce(record).expect("sent");
    }
    let other = broker.queue("others").topic("orders").dead_letter("dead").build().expect("the queue opens");
    take(&other).reject().expect("dead-lettered");
    let queue = mailers(&broker).build().expect("the queue opens");
    for _ in 0..6 {
        take(&queue).reject().expect("dead-lettered");
    }
    assert_eq!(queue.redrive(2).expect("two go back"), 2);
    let queue_again = {
        drop((queue, other));
        let broker = open(&fs.crash(1), &clock);
        (mailers(&broker).build().expect("the queue opens"), broker)
    };
    let (queue, broker) = queue_again;
    assert_eq!(queue.redrive(u64::MAX).expect("the rest goes back"), 4);
    assert_eq!(queue.redrive(u64::MAX).expect("none is left"), 0);
    let jobs = queue.take_batch(usize::MAX, Duration::ZERO).expect("a take");
    let mut back: Vec<_> = jobs.iter().map(|job| (value(job), job.partition(), job.delivery_count())).collect();
    back.sort();
    let expected: Vec<_> = (0..6_u32).map(|number| (format!("v{number}"), number % 2, 1)).collect();
    assert_eq!(back, expected);
    for job in &jobs {
        let record = job.record().to_owned_record();
        assert_eq!(
            record.headers,
            [("trace".to_string(), Some(value(job).into_bytes()))],
            "the original headers are restored"
        );
        assert_eq!(record.key.as_deref(), Some(&b"k"[..]));
    }
    let other = broker.queue("others").topic("orders").dead_letter("dead").build().expect("the queue opens");
    assert_eq!(other.redrive(u64::MAX).expect("its own dead letter"), 1);
}

#[test]
fn max_in_flight_does_not_count_acked_jobs() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..100));
    let queue = mailers(&broker).max_in_flight(3).build().expect("the queue opens");
    let stuck = take(&queue);
    for _ in 1..50 {
        take(&queue).ack().expect("an ack");
    }
    let held = queue.take_batch(10, Duration::ZERO).expect("a take");
    assert_eq!(held.len(), 2, "three are in flight");
    take_none(&queue);
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.partitions_full, metrics.in_flight, metrics.done_beyond_prefix), (1, 3, 49));

    // An ack frees capacity and wakes a waiting worker.
    let waiting = thread::spawn({
        let queue = queue.clone();
        move || queue.take(TEST_TIMEOUT).expect("a take").map(|job| job.offset())
    });
    stuck.ack().expect("an ack");
    assert_eq!(join_thread("the waiter", waiting), Some(52));
    drop(held);
}

#[test]
fn handles_with_same_name_share_one_queue() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 2);
    let second = mailers(&broker).build().expect("equal settings");
    let (one, other) = (take(&queue), take(&second));
    assert_eq!((one.offset(), other.offset()), (0, 1));
    second.ack_all([one, other]).expect("any handle can ack");

    let consumer = || broker.consumer("mailers", Start::Earliest).topics(["orders"]).build();
    assert_eq!(consumer().expect_err("the queue has the name").kind(), "group_in_use");
    drop((queue, second));
    let reader = consumer().expect("the name is free");
    assert_eq!(mailers(&broker).build().expect_err("the consumer has it").kind(), "group_in_use");
    drop(reader);
    mailers(&broker).max_deliveries(9).build().expect("no other handle is left");
}

#[test]
fn invalid_queue_settings_are_rejected_with_limit() {
    let broker = open_on(&simulated_fs());
    small_topic(&broker, "orders");
    broker.topic("narrow").segment_bytes(64 << 10).max_message_bytes(1024).create().expect("a topic");
    let queue = || broker.queue("q").topic("orders");
    let cases: [(QueueBuilder, &str, &str); 9] = [
        (broker.queue("q"), "invalid_config", "at least 1"),
        (queue().max_deliveries(3), "invalid_config", "dead_letter"),
        (queue().dead_letter("d").max_deliveries(0), "invalid_config", "at least 1"),
        (queue().dead_letter("orders"), "invalid_config", "source topics"),
        (queue().dead_letter("narrow"), "invalid_config", "max.message.bytes is 1024"),
        (queue().dead_letter("__acls"), "invalid_name", "broker's own"),
        (queue().visibility_timeout(Duration::ZERO), "invalid_config", "1 ms"),
        (queue().max_in_flight(0), "invalid_config", "1 to 1000000"),
        (queue().topic("nowhere"), "unknown_topic", "nowhere"),
    ];
    for (builder, kind, text) in cases {
        let refusal = builder.clone().build().expect_err(text);
        assert_eq!(refusal.kind(), kind, "{refusal}");
        assert!(refusal.to_string().contains(text), "{refusal}");
    }
    assert_eq!(broker.queue("").topic("orders").build().expect_err("a name").kind(), "invalid_name");
    queue().build().expect("the failed builds left no state");
}

#[test]
fn waiting_take_wakes_on_record_redelivery_and_close() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let orders = small_topic(&broker, "orders");
    let queue =
        broker.queue("q").topic("orders").visibility_timeout(Duration::from_millis(20)).build().expect("a queue");
    let waiting = |queue: &Queue| {
        let queue = queue.clone();
        thread::spawn(move || queue.take(TEST_TIMEOUT).map(|job| job.map(|job| (job.offset(), job.delivery_count()))))
    };
    let first = waiting(&queue);
    send(&orders, &numbered(0..1));
    assert_eq!(join_thread("the first", first).expect("a take"), Some((0, 1)));

    // The job was dropped, so it backs off for a second. Its second delivery then exceeds the visibility timeout.
    let second = queue.take(TEST_TIMEOUT).expect("a take").expect("it is due by then");
    assert_eq!(second.delivery_count(), 2);
    let third = queue.take(TEST_TIMEOUT).expect("a take").expect("the visibility timeout expires");
    assert_eq!(third.delivery_count(), 3);
    third.ack().expect("in time");

    let last = waiting(&queue);
    close(broker);
    let told = join_thread("the last", last).expect_err("the broker is closed");
    assert!(told.is_closed(), "{told}");
}

#[test]
fn shortening_visibility_timeout_wakes_waiting_worker() {
    let dir = directory();
    let broker = open_dir(dir.path());
    send(&small_topic(&broker, "orders"), &numbered(0..1));
    let queue = broker.queue("q").topic("orders").visibility_timeout(FOREVER).build().expect("a queue");
    let mut held = take(&queue);
    let woken = Arc::new(CountingWaker::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut waiting = pin!(queue.take_async());
    assert!(waiting.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    held.extend(Duration::from_millis(1)).expect("it is held");
    assert!(woken.times() > 0, "the waiter still sleeps until the old deadline");
    assert_eq!(block_on(waiting).expect("a take").delivery_count(), 2);
}

#[test]
fn deleted_dead_letter_topic_is_recreated() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 3);
    take(&queue).reject().expect("a dead letter");
    broker.delete_topic("dead").expect("deleted");
    take(&queue).reject().expect("the topic is recreated");
    assert_eq!(values(&broker.topic("dead").open().expect("recreated")), ["v1"]);
    broker.delete_topic("dead").expect("deleted");
    let dead = small_topic(&broker, "dead");
    take(&queue).reject().expect("a dead letter");
    assert_eq!((values(&dead), queue.redrive(u64::MAX).expect("sent back")), (vec!["v2".to_string()], 1));
}

#[test]
fn async_take_and_ack_wake_on_time() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let orders = small_topic(&broker, "orders");
    let queue = broker.queue("q").topic("orders").build().expect("a queue");
    let sender = thread::spawn({
        let orders = orders.clone();
        move || unsynced_producer(&orders).produce(Record::new(b"v0")).map(drop)
    });
    block_on(async {
        let job = queue.take_async().await.expect("a take");
        assert_eq!(job.delivery_count(), 1);
        job.retry_after(Duration::from_millis(30)).expect("retried");
        let job = queue.take_async().await.expect("the delay expires");
        assert_eq!(job.delivery_count(), 2);
        queue.ack_all_async([job]).await.expect("an ack");
        unsynced_producer(&orders).produce(Record::new(b"v1")).expect("sent");
        queue.take_async().await.expect("a take").ack_async().await.expect("an ack");
    });
    join_thread("the sender", sender).expect("sent");
    take_none(&queue);
}

#[test]
fn queue_serves_partitions_and_topics_round_robin() {
    let broker = open_on(&simulated_fs());
    let orders = broker.topic("orders").partitions(2).create().expect("a topic");
    let returns = broker.topic("returns").create().expect("a topic");
    for number in 0..4 {
        for (topic, partition) in [(&orders, 0), (&orders, 1), (&returns, 0)] {
            let value = format!("v{number}");
            let record = Record::new(&value).partition(partition);
            topic.producer().expect("a producer").produce(record).expect("sent");
        }
    }
    let queue = broker.queue("q").topic("orders").topic("returns").build().expect("a queue");
    let jobs: Vec<Delivery> = (0..6).map(|_| take(&queue)).collect();
    let places: Vec<_> = jobs.iter().map(|job| (job.topic().as_str(), job.partition())).collect();
    assert_eq!(places[..3].iter().collect::<BTreeSet<_>>().len(), 3, "{places:?}");
    assert_eq!(places[..3], places[3..]);
    let rest = queue.take_batch(100, Duration::ZERO).expect("a take");
    assert_eq!(rest.len(), 6);
    queue.ack_all(jobs.into_iter().chain(rest)).expect("acks");
}

#[test]
fn job_is_fsynced_before_delivery() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let orders = broker.topic("orders").flush_interval(None).create().expect("a topic");
    unsynced_producer(&orders).produce(Record::new(b"v0")).expect("it is in the page cache");
    assert_eq!(orders.metrics()[0].durable_end, 0);
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    let job = take(&queue);
    assert_eq!(orders.metrics()[0].durable_end, 1);
    job.ack().expect("an ack");
    // The power cut loses the ack, but not the job.
    let broker = open_on(&fs.crash(0));
    assert_eq!(take(&mailers(&broker).build().expect("the queue opens")).offset(), 0);
}

#[test]
fn ack_all_acks_valid_jobs_and_reports_expired_one() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 4);
    let mut jobs = queue.take_batch(4, Duration::ZERO).expect("a take");
    for job in &mut jobs[1..] {
        job.extend(10 * MINUTE).expect("in time");
    }
    clock.advance(MINUTE);
    let again = take(&queue);
    let late = queue.ack_all(jobs).expect_err("one is late");
    assert!(matches!(late, Error::DeliveryExpired { offset: 0, .. }), "{late}");
    assert_eq!((again.offset(), again.delivery_count(), queue.metrics().expect("known").unfinished()), (0, 2, 1));
    queue.ack_all([]).expect("an empty list is valid");

    let other = broker.queue("others").topic("orders").build().expect("the queue opens");
    let strange = queue.ack_all([take(&other)]).expect_err("a job of another queue");
    assert_eq!(strange.kind(), "invalid_config");
}

#[test]
fn queue_resumes_at_offset_committed_by_consumer() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    send(&small_topic(&broker, "orders"), &numbered(0..4));
    let mut consumer =
        broker.consumer("mailers", Start::Earliest).topics(["orders"]).max_poll_records(3).build().expect("a consumer");
    consumer.poll(Duration::ZERO).expect("a poll").expect("three").commit().expect("a commit");
    drop(consumer);
    let queue = mailers(&broker).build().expect("the queue opens");
    assert_eq!(take_all(&queue), [(3, 1)]);
}

#[test]
fn reset_queue_redelivers_from_new_offset_once() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let queue = with_jobs(&broker, 5);
    let jobs = queue.take_batch(5, Duration::ZERO).expect("a take");
    let (late, mut rest): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|job| job.offset() == 2);
    let _held = rest.pop();
    queue.ack_all(rest).expect("acks");
    drop((late, _held));
    let reset = || broker.group("mailers").reset(Start::Offset(1), ["orders"]);
    assert_eq!(reset().expect_err("the queue is open").kind(), "group_not_empty");
    drop(queue);
    reset().expect("the queue is closed");

    let queue = mailers(&broker).build().expect("the queue opens");
    let jobs = queue.take_batch(9, Duration::ZERO).expect("a take");
    let offsets: Vec<u64> = jobs.iter().map(Delivery::offset).collect();
    assert_eq!(offsets, [1, 2, 3, 4]);
    assert!(jobs.iter().all(|job| job.delivery_count() == 1), "delivery counts restart");
    queue.ack_all(jobs.into_iter().filter(|job| job.offset() != 3)).expect("acks");
    for fs in [fs.kill(), fs.crash(0), fs.crash(1)] {
        let broker = open_on(&fs);
        assert_eq!(
            take_all(&mailers(&broker).build().expect("the queue opens")).len(),
            1,
            "the reset is applied only once"
        );
    }
}

#[test]
fn deleting_one_topic_leaves_jobs_of_other_topics() {
    let broker = open_on(&simulated_fs());
    let orders = small_topic(&broker, "orders");
    let returns = small_topic(&broker, "returns");
    send(&orders, &numbered(0..1));
    send(&returns, &numbered(0..1));
    let queue = mailers(&broker).topic("returns").build().expect("the queue opens");
    broker.delete_topic("orders").expect("it is deleted");
    let job = take(&queue);
    assert_eq!(job.topic().as_str(), "returns");
    job.ack().expect("an ack");
    let told = queue.take(TEST_TIMEOUT).expect_err("the deletion is reported once no job is left");
    assert!(matches!(told, Error::TopicDeleted { .. }), "{told}");
}

#[test]
fn deleted_records_are_skipped_and_held_job_stays_readable() {
    let broker = open_on(&simulated_fs());
    let orders = small_topic(&broker, "orders");
    let large = vec![b'x'; 9_000];
    for _ in 0..40 {
        orders.producer().expect("a producer").produce(Record::new(&large)).expect("sent");
    }
    let queue = mailers(&broker).max_in_flight(2).build().expect("the queue opens");
    let job = take(&queue);
    orders.delete_records_before(0, 30).expect("deleted");
    assert_eq!(job.record().value(), large, "the segment stays mapped while the job is held");
    job.ack().expect("an ack");
    let offsets: Vec<u64> = std::iter::from_fn(|| {
        let job = queue.take(Duration::ZERO).expect("a take")?;
        let offset = job.offset();
        job.ack().expect("an ack");
        Some(offset)
    })
    .collect();
    assert_eq!(offsets, (30..40).collect::<Vec<_>>());
}

#[test]
fn queue_protects_jobs_from_retention_before_first_ack() {
    let broker = open_on(&simulated_fs());
    let retention = Retention::forever().until_consumed();
    let orders = broker.topic("orders").segment_bytes(SMALL).retention(retention).create().expect("a topic");
    let queue = broker.queue("mailers").topic("orders").build().expect("the queue opens");
    for _ in 0..20 {
        unsynced_producer(&orders).produce(Record::new(&[0; 10_000])).expect("sent");
    }
    let mut others = broker.consumer("others", Start::Earliest).topics(["orders"]).build().expect("a consumer");
    while let Some(batch) = others.poll(Duration::ZERO).expect("a poll") {
        batch.commit().expect("committed");
    }
    assert_eq!(broker.housekeep().expect("a pass").segments_deleted, 0);
    assert_eq!(take_all(&queue).len(), 20);
}

#[test]
fn new_queue_protects_jobs_from_retention_after_a_power_cut() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let retention = Retention::forever().until_consumed();
    let orders = broker.topic("orders").segment_bytes(SMALL).retention(retention).create().expect("a topic");
    for _ in 0..20 {
        orders.producer().expect("a producer").produce(Record::new(&[0; 10_000])).expect("sent");
    }
    let _queue = broker.queue("mailers").topic("orders").build().expect("the queue opens");

    let broker = open_on(&fs.crash(0));
    let mut others = broker.consumer("others", Start::Earliest).topics(["orders"]).build().expect("a consumer");
    while let Some(batch) = others.poll(Duration::ZERO).expect("a poll") {
        batch.commit().expect("committed");
    }
    assert_eq!(broker.housekeep().expect("a pass").segments_deleted, 0);
    assert_eq!(take_all(&broker.queue("mailers").topic("orders").build().expect("the queue opens")).len(), 20);
}

#[test]
fn deleting_group_restarts_queue_but_does_not_repeat_redrive() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let queue = with_jobs(&broker, 4);
    let mut jobs = queue.take_batch(4, Duration::ZERO).expect("a take");
    jobs.remove(3).reject().expect("a dead letter");
    jobs.remove(1).ack().expect("an ack");
    drop(jobs);
    assert_eq!(queue.redrive(u64::MAX).expect("sent back"), 1);
    drop(queue);
    broker.group("mailers").delete().expect("deleted");
    let broker = open_on(&fs.crash(0));
    let queue = mailers(&broker).build().expect("the queue opens");
    assert_eq!(take_all(&queue), [(0, 1), (1, 1), (2, 1), (3, 1)]);
    assert_eq!(queue.redrive(u64::MAX).expect("none"), 0);
}

#[test]
fn repeated_deletion_of_a_queue_removes_the_state_that_a_crash_has_left() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let queue = with_jobs(&broker, 4);
    let mut jobs = queue.take_batch(4, Duration::ZERO).expect("a take");
    jobs.remove(3).reject().expect("a dead letter");
    jobs.remove(1).ack().expect("an ack");
    drop(jobs);
    assert_eq!(queue.redrive(u64::MAX).expect("sent back"), 1);
    drop(queue);
    let images = Arc::new(Mutex::new(Vec::new()));
    let taken = Arc::clone(&images);
    fs.on_operation(move |fs, _| taken.lock().expect("not poisoned").push(fs.crash_keeping(|_| false)));
    broker.group("mailers").delete().expect("deleted");
    let images = std::mem::take(&mut *images.lock().expect("not poisoned"));
    for (at, image) in images.into_iter().chain([fs.crash(0)]).enumerate() {
        let broker = open_on(&image);
        let deleted = broker.group("mailers").delete();
        assert!(matches!(deleted, Ok(()) | Err(Error::UnknownGroup { .. })), "crash {at}: {deleted:?}");
        let queue = mailers(&broker).build().expect("the queue opens");
        assert_eq!(take_all(&queue), [(0, 1), (1, 1), (2, 1), (3, 1)], "crash {at}");
        assert_eq!(queue.redrive(u64::MAX).expect("none"), 0, "crash {at}");
    }
}

#[test]
fn delivery_counts_survive_restart() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let mut fs = fs;
    send(&small_topic(&open(&fs, &clock), "orders"), &numbered(0..1));
    for deliveries in 1..=25 {
        let broker = open(&fs, &clock);
        let queue = mailers(&broker).build().expect("the queue opens");
        let job = take(&queue);
        assert_eq!(job.delivery_count(), deliveries);
        fs = fs.kill();
    }
    let broker = open(&fs, &clock);
    take_none(&mailers(&broker).build().expect("the queue opens"));
    assert_eq!(values(&broker.topic("dead").open().expect("opened")), ["v0"]);
}

#[test]
fn queue_changelog_is_rewritten_without_changing_state() {
    const JOBS: usize = 12_000;
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let orders = broker.topic("orders").create().expect("a topic");
    send(&orders, &numbered(0..JOBS));
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    let mut open = Vec::new();
    while let Some(job) = queue.take(Duration::ZERO).expect("a take") {
        if job.offset() % 1000 == 7 { open.push(job) } else { job.ack().expect("an ack") }
    }
    // Without truncation, two records per job would take more than 2 MB.
    let journal: u64 = fs
        .files()
        .iter()
        .filter(|path| is_internal_segment(path, &orders))
        .map(|path| fs.read_file(path).map_or(0, |bytes| bytes.iter().filter(|byte| **byte != 0).count() as u64))
        .sum();
    assert!(journal < 1_500_000, "{journal} bytes in the changelog and the offsets topic");
    drop((open, queue));
    close(broker);
    let broker = open_on(&fs.kill());
    let queue = mailers(&broker).build().expect("the queue opens");
    let back: Vec<u64> = take_all(&queue).iter().map(|(offset, _)| *offset).collect();
    assert_eq!(back, (0..JOBS as u64).filter(|offset| offset % 1000 == 7).collect::<Vec<_>>());
}

/// Returns whether `path` is a segment of a topic other than `orders`.
fn is_internal_segment(path: &std::path::Path, orders: &Topic) -> bool {
    let text = path.to_string_lossy();
    text.starts_with(DATA)
        && text.ends_with(".log")
        && !text.contains(&orders.id().to_string())
        && !text.contains("spare")
}

#[test]
fn randomly_failing_workers_ack_each_job_exactly_once() {
    const JOBS: usize = 2_000;
    let dir = directory();
    let broker = open_dir(dir.path());
    let orders = broker.topic("orders").partitions(3).create().expect("a topic");
    send(&orders, &numbered(0..JOBS));
    let queue = broker
        .queue("q")
        .topic("orders")
        .backoff(Backoff::fixed(Duration::from_millis(1)))
        .ack_durability(Acks::Appended);
    let queue = queue.build().expect("a queue");
    let (busy, done) = (Mutex::new(BTreeSet::new()), Mutex::new(BTreeMap::<(u32, u64), u32>::new()));
    thread::scope(|scope| {
        for seed in 0..4_u64 {
            let (queue, busy, done) = (queue.clone(), &busy, &done);
            scope.spawn(move || {
                let mut state = seed + 1;
                while done.lock().expect("no panic").len() < JOBS {
                    let Some(job) = queue.take(Duration::from_millis(5)).expect("a take") else { continue };
                    let place = (job.partition(), job.offset());
                    assert!(busy.lock().expect("no panic").insert(place), "{place:?} is held by two workers");
                    state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    busy.lock().expect("no panic").remove(&place);
                    match state >> 61 {
                        0 => drop(job),
                        1 => job.retry_after(Duration::ZERO).expect("retried"),
                        _ => {
                            job.ack().expect("an ack");
                            *done.lock().expect("no panic").entry(place).or_default() += 1;
                        }
                    }
                }
            });
        }
    });
    let done = done.into_inner().expect("no panic");
    assert!(done.values().all(|times| *times == 1) && done.len() == JOBS, "each is acked once");
    take_none(&queue);
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.ready, metrics.in_flight, metrics.delayed, metrics.acked), (0, 0, 0, JOBS as u64));
}

#[test]
fn delivery_can_be_acked_after_queue_handle_is_dropped() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    let job = take(&queue);
    drop(queue);
    let answered = thread::spawn(move || job.ack());
    join_thread("the worker", answered).expect("an ack");
    take_none(&mailers(&broker).build().expect("the queue opens"));
    wait_until("the name is free", || broker.consumer("mailers", Start::Earliest).topics(["orders"]).build().is_ok());
}

#[test]
fn metrics_report_job_states_and_oldest_age() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 5);
    clock.advance(7 * SECOND);
    assert_eq!(
        (queue.metrics().expect("known").ready, queue.metrics().expect("known").oldest_age),
        (5, Some(7 * SECOND))
    );
    let first = take(&queue);
    take(&queue).retry_after(SECOND).expect("retried");
    take(&queue).ack().expect("an ack");
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.ready, metrics.in_flight, metrics.delayed, metrics.done_beyond_prefix), (2, 1, 1, 1));
    assert_eq!((metrics.delivered, metrics.acked), (3, 1));
    clock.jump(Timestamp(0));
    assert_eq!(queue.metrics().expect("known").oldest_age, Some(Duration::ZERO), "an age is never negative");
    let shared: Arc<Queue> = Arc::new(queue);
    assert!(format!("{shared:?}").contains("mailers"));
    first.ack().expect("an ack");
}

#[test]
fn workers_that_race_for_a_full_window_skip_no_job() {
    const JOBS: usize = 3_000;
    let broker = Broker::in_memory().expect("a broker");
    send(&broker.topic("orders").create().expect("a topic"), &numbered(0..JOBS));
    let queue = broker.queue("mailers").topic("orders").max_in_flight(1).build().expect("a queue");
    let work = || {
        let mut done = 0;
        while Some(queue.metrics().expect("known")).is_some_and(|now| now.ready + now.in_flight > 0) {
            while let Some(job) = queue.take(Duration::ZERO).expect("a job or none") {
                job.ack().expect("acked");
                done += 1;
            }
        }
        done
    };
    let done: usize =
        thread::scope(|scope| [(); 4].map(|()| scope.spawn(work)).map(|it| it.join().expect("done"))).iter().sum();
    assert_eq!(done, JOBS);
}
