//! Due times, priorities and IDs of jobs.

use headwater::fs::simulated::{Fault, FaultKind, OpKind};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

pub(super) fn enqueue(topic: &Topic, value: &str, options: JobOptions) {
    topic.producer().expect("a producer").produce(Record::new(value).job(&options)).expect("sent");
}

/// Takes and acks jobs one by one until none is ready, and returns their values.
pub(super) fn run_all(queue: &Queue) -> Vec<String> {
    let next = || queue.take(Duration::ZERO).expect("a take").map(|job| (value(&job), job.ack().expect("an ack")).0);
    std::iter::from_fn(next).collect()
}

#[test]
fn options_are_decimal_headers() {
    // F-53
    let options = JobOptions::new().at(Timestamp(12)).delay(MINUTE).priority(1).priority(-3).id("a").unique_for(SECOND);
    let record = Record::new("").job(&options);
    let headers = Vec::from_iter(record.headers().iter().map(|header| (header.name, header.value.expect("a value"))));
    let expected: [(&str, &[u8]); _] = [
        ("headwater.job.at", b"12"),
        ("headwater.job.delay", b"60000"),
        ("headwater.job.priority", b"-3"),
        ("headwater.job.id", b"a"),
        ("headwater.job.unique_for", b"1000"),
    ];
    assert_eq!(headers, expected);
}

#[test]
fn scheduled_job_runs_at_its_time_also_after_a_power_cut() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = small_topic(&broker, "orders");
    enqueue(&orders, "in an hour", JobOptions::new().delay(HOUR));
    enqueue(&orders, "in a minute", JobOptions::new().at(Timestamp(NOW.0 + 60_000)));
    enqueue(&orders, "overdue", JobOptions::new().at(Timestamp(5)));
    let queue = mailers(&broker).build().expect("the queue opens");
    assert_eq!((queue.metrics().expect("known").ready, queue.metrics().expect("known").delayed), (1, 2));
    assert_eq!(run_all(&queue), ["overdue"]);
    assert_eq!(queue.metrics().expect("known").oldest_age, Some(Duration::ZERO), "a job is not late before it is due");
    clock.advance(MINUTE - Duration::from_millis(1));
    take_none(&queue);
    clock.advance(Duration::from_millis(1));
    assert_eq!(run_all(&queue), ["in a minute"]);

    let broker = open(&fs.crash(1), &clock);
    let queue = mailers(&broker).build().expect("the queue opens");
    take_none(&queue);
    clock.jump(Timestamp(NOW.0 + 3_600_000));
    let job = take(&queue);
    assert_eq!((value(&job), job.offset(), job.delivery_count()), ("in an hour".into(), 0, 1));
}

#[test]
fn waiting_takes_wake_when_a_scheduled_job_is_due() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let (orders, soon) = (small_topic(&broker, "orders"), || JobOptions::new().delay(Duration::from_millis(50)));
    let queue = mailers(&broker).build().expect("the queue opens");
    enqueue(&orders, "blocking", soon());
    assert_eq!(queue.take(TEST_TIMEOUT).expect("a take").expect("it is due").offset(), 0);
    enqueue(&orders, "async", soon());
    assert_eq!(block_on(queue.take_async()).expect("a take").offset(), 1);
}

#[test]
fn priorities_overtake_a_backlog_in_every_partition() {
    let broker = open_on(&simulated_fs());
    let orders = broker.topic("orders").partitions(3).create().expect("a topic");
    let mut producer = orders.producer().expect("a producer");
    let mut send = |value: &str, partition, priority, count| {
        let options = JobOptions::new().priority(priority);
        producer.send_batch(&vec![Record::new(value).partition(partition).job(&options); count]).expect("sent");
    };
    send("lowest", 0, -128, 1);
    send("low", 1, -1, 1);
    (0..3).for_each(|partition| send("plain", partition, 0, 700));
    send("high", 0, 1, 2);
    send("highest", 2, 127, 1);
    send("higher", 0, 2, 1);
    let queue = mailers(&broker).max_in_flight(10).ack_durability(Acks::Appended).build().expect("the queue opens");
    let first = queue.take_batch(5, Duration::ZERO).expect("a take");
    assert_eq!(Vec::from_iter(first.iter().map(value)), ["highest", "higher", "high", "high", "plain"]);
    queue.ack_all(first).expect("acked");
    send("urgent", 1, 5, 1);
    let mut order = run_all(&queue);
    assert_eq!(order.len(), 2102);
    order.dedup();
    assert_eq!(order, ["urgent", "plain", "low", "lowest"]);
}

#[test]
fn many_partitions_with_a_backlog_take_turns_and_obey_priorities() {
    let broker = open_on(&simulated_fs());
    let mut producer = broker.topic("orders").partitions(40).create().expect("a topic").producer().expect("a producer");
    let mut send = |value: &str, partition, priority, count| {
        let options = JobOptions::new().priority(priority);
        producer.send_batch(&vec![Record::new(value).partition(partition).job(&options); count]).expect("sent");
    };
    send("low", 0, -1, 1);
    (1..40).for_each(|partition| send("plain", partition, 0, 5));
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    let mut served = [0; 40];
    for _ in 0..80 {
        let job = take(&queue);
        served[job.partition() as usize] += 1;
        job.ack().expect("an ack");
    }
    assert!(served[0] == 0 && served[1..].iter().all(|count| (1..=4).contains(count)), "{served:?}");
    send("urgent", 33, 5, 1);
    let batch = queue.take_batch(100, Duration::ZERO).expect("a take");
    assert_eq!((batch.len(), value(&batch[0])), (100, "urgent".into()));
    queue.ack_all(batch).expect("acked");
    assert_eq!(run_all(&queue), [vec!["plain"; 39 * 5 - 80 - 99], vec!["low"]].concat());
}

#[test]
fn retried_job_keeps_its_priority_across_a_restart() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 2);
    enqueue(&small_topic(&broker, "orders"), "urgent", JobOptions::new().priority(1));
    take(&queue).retry_after(Duration::ZERO).expect("retried");
    let broker = open(&fs.kill(), &clock);
    assert_eq!(take_all(&mailers(&broker).build().expect("the queue opens")), [(2, 2), (0, 1), (1, 1)]);
}

#[test]
fn id_drops_duplicates_in_any_partition_until_its_window_ends() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = broker.topic("orders").partitions(2).create().expect("a topic");
    let send = |orders: &Topic, value: &str, partition| {
        let options = JobOptions::new().id("invoice-7");
        orders
            .producer()
            .expect("a producer")
            .produce(Record::new(value).partition(partition).job(&options))
            .expect("sent");
    };
    send(&orders, "first", 0);
    send(&orders, "same partition", 0);
    let queue = mailers(&broker).build().expect("the queue opens");
    assert_eq!(run_all(&queue), ["first"]);

    let broker = open(&fs.crash(2), &clock);
    let orders = broker.topic("orders").open().expect("opened");
    clock.advance(HOUR - SECOND);
    send(&orders, "other partition", 1);
    clock.advance(SECOND);
    send(&orders, "after the window", 1);
    // The queue judges by the records' timestamps, not by when it reads them.
    clock.advance(24 * HOUR);
    send(&orders, "next day", 0);
    let queue = mailers(&broker).build().expect("the queue opens");
    assert_eq!(BTreeSet::from_iter(run_all(&queue)), ["after the window".into(), "next day".into()].into());
    assert_eq!(queue.metrics().expect("known").unfinished(), 0);
}

#[test]
fn job_is_no_duplicate_of_itself_after_a_restart_reset_or_redrive() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    enqueue(&small_topic(&broker, "orders"), "once", JobOptions::new().id("a").delay(SECOND));
    enqueue(&small_topic(&broker, "orders"), "plain", JobOptions::new().id("b"));
    clock.advance(SECOND);
    let queue = mailers(&broker).build().expect("the queue opens");
    assert_eq!(take_all(&queue).len(), 2);

    let broker = open(&fs.kill(), &clock);
    assert_eq!(run_all(&mailers(&broker).build().expect("the queue opens")), ["once", "plain"]);
    broker.group("mailers").reset(Start::Earliest, ["orders"]).expect("reset");
    let queue = mailers(&broker).build().expect("the queue opens");
    take(&queue).reject().expect("rejected");
    assert_eq!(queue.redrive(1).expect("redriven"), 1);
    assert_eq!(run_all(&queue), ["once", "plain"]);
}

#[test]
fn ids_within_their_window_survive_sweeps_and_rewrites() {
    let (fs, clock) = (Simulated::memory(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = broker.topic("orders").create().expect("a topic");
    enqueue(&orders, "kept", JobOptions::new().id("kept").unique_for(1000 * HOUR));
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    for number in 0..6000 {
        enqueue(&orders, "short", JobOptions::new().id(number.to_string()).unique_for(MINUTE));
        assert!(!run_all(&queue).is_empty(), "job {number} was dropped");
        clock.advance(SECOND);
    }
    let broker = open(&fs.kill(), &clock);
    for id in ["kept", "5999", "5000"] {
        enqueue(&broker.topic("orders").open().expect("opened"), id, JobOptions::new().id(id));
    }
    assert_eq!(run_all(&mailers(&broker).build().expect("the queue opens")), ["5000"]);
}

#[test]
fn invalid_option_makes_a_dead_job_with_or_without_a_letter() {
    let broker = open_on(&simulated_fs());
    let mut producer = small_topic(&broker, "orders").producer().expect("a producer");
    let invalid = [("at", "tomorrow"), ("delay", "1.5"), ("priority", "128"), ("unique_for", "1h")];
    for (name, text) in invalid {
        producer.produce(Record::new(name).header(&format!("headwater.job.{name}"), text)).expect("sent");
    }
    assert_eq!(run_all(&mailers(&broker).build().expect("the queue opens")), [""; 0]);
    let letters = records(&broker.topic("dead").open().expect("opened"));
    assert_eq!(letters.len(), invalid.len());
    for (letter, (name, text)) in letters.iter().zip(invalid) {
        assert_eq!(headers(letter)["reason"], "invalid-header");
        assert!(
            headers(letter)["error"].contains(&format!("headwater.job.{name} is \"{text}\"")),
            "{:?}",
            headers(letter)
        );
    }

    let queue = broker.queue("plain").topic("orders").build().expect("the queue opens");
    assert_eq!(run_all(&queue), [""; 0]);
    let dead = queue.peek(headwater::JobFilter::new(headwater::JobState::Dead)).expect("listed");
    assert_eq!((dead.len(), queue.metrics().expect("known").unfinished()), (invalid.len(), 0));
}

#[test]
fn empty_id_fails_try_id() {
    let error = JobOptions::new().try_id("").expect_err("the ID is empty");
    assert_eq!(error.kind(), "invalid_config");
    assert!(error.to_string().starts_with("job ID = \"\" is rejected: an ID must not be empty"), "{error}");
    assert_eq!(JobOptions::new().priority(1).try_id("a").expect("a valid ID"), JobOptions::new().priority(1).id("a"));
}

#[test]
fn shrinking_batch_is_not_filled_with_lower_priorities() {
    let broker = open_on(&simulated_fs());
    let orders = broker.topic("orders").partitions(2).create().expect("a topic");
    let (mut producer, urgent) = (orders.producer().expect("a producer"), JobOptions::new().priority(1));
    producer.send_batch(&vec![Record::new("urgent").partition(0).job(&urgent); 4]).expect("sent");
    let queue = mailers(&broker).max_deliveries(4).build().expect("the queue opens");
    for _ in 0..2 {
        let jobs = queue.take_batch(4, Duration::ZERO).expect("a take");
        jobs.into_iter().for_each(|job| job.retry_after(Duration::ZERO).expect("retried"));
    }
    producer.produce(Record::new("plain").partition(1)).expect("sent");
    let jobs = queue.take_batch(4, Duration::ZERO).expect("a take");
    assert_eq!(Vec::from_iter(jobs.iter().map(value)), ["urgent", "urgent"]);
}

#[test]
fn id_of_a_finished_job_survives_a_power_cut_that_keeps_only_the_commit() {
    let (fs, clock) = (simulated_fs().without_write_back(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let options = || JobOptions::new().id("order-7").unique_for(HOUR);
    enqueue(&small_topic(&broker, "orders"), "first", options());
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    assert_eq!(run_all(&queue), ["first"]);
    // The idle queue commits, and the commit and the queue's state are fsynced in the background, in any order.
    let (crash, crashes) = std::sync::mpsc::channel();
    fs.on_operation(move |fs, _| (0..4).for_each(|seed| _ = crash.send(fs.crash(seed))));
    for _ in 0..2 {
        clock.advance(MINUTE);
        take_none(&queue);
    }
    assert_eq!(broker.group("mailers").offsets().expect("the offsets")[0].offset, 1);

    for crashed in crashes.try_iter() {
        let broker = open(&crashed, &clock);
        enqueue(&broker.topic("orders").open().expect("the topic"), "again", options());
        let delivered = run_all(&mailers(&broker).build().expect("the queue opens"));
        assert!(delivered.iter().all(|job| job == "first"), "{delivered:?}");
    }
}

/// After the restart, the queue reads the duplicate first in one of the two cases. Only the stored ID tells it which job has run.
#[test]
fn id_of_a_running_job_survives_a_power_cut() {
    let options = JobOptions::new().id("order-7").unique_for(HOUR);
    let send_to = |broker: &Broker, partition, value| {
        let orders = broker.topic("orders").partitions(2).open_or_create().expect("the topic");
        let record = Record::new(value).partition(partition).job(&options);
        orders.producer().expect("a producer").produce(record).expect("sent");
    };
    for (first, second) in [(0, 1), (1, 0)] {
        let (fs, clock) = (simulated_fs().without_write_back(), Clock::manual(NOW));
        let broker = open(&fs, &clock);
        send_to(&broker, first, "first");
        let queue = mailers(&broker).build().expect("the queue opens");
        let running = take(&queue);
        assert_eq!(value(&running), "first");

        let broker = open(&fs.crash(0), &clock);
        send_to(&broker, second, "duplicate");
        let queue = mailers(&broker).build().expect("the queue opens");
        clock.advance(MINUTE);
        assert_eq!(run_all(&queue), ["first"], "the duplicate is in partition {second}");
    }
}

#[test]
fn idle_queue_commits_past_a_job_with_an_id() {
    let dir = crate::support::directory();
    let broker = crate::support::open_dir(dir.path());
    enqueue(&small_topic(&broker, "orders"), "first", JobOptions::new().id("order-7"));
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    assert_eq!(run_all(&queue), ["first"]);
    let committed = || broker.group("mailers").offsets().expect("the offsets")[0].offset;
    crate::support::wait_until("the queue commits without another take", || committed() == 1);
}

#[test]
fn failed_fsync_of_job_ids_holds_the_commit_and_raises_one_alert() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    enqueue(&small_topic(&broker, "orders"), "first", JobOptions::new().id("order-7"));
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    let mut alerts = broker.alerts().expect("the alerts");
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    for _ in 0..3 {
        clock.advance(SECOND);
        queue.take(Duration::ZERO).expect_err("the job must not run before its ID is durable");
    }
    let problems =
        Vec::from_iter(std::iter::from_fn(|| alerts.try_recv().expect("no lag")).filter_map(|alert| match alert {
            Alert::QueueProblem { problem, .. } => Some(problem),
            _ => None,
        }));
    assert!(matches!(&problems[..], [problem] if problem.contains("job IDs")), "{problems:?}");
    assert_eq!(broker.group("mailers").offsets().expect("the offsets")[0].offset, 0);
}
