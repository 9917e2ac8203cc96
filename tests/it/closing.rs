//! Closing and dropping a broker. These tests guard against one session overlapping the next, which could lose acked
//! records or let two brokers write to one directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::{Acks, Broker, Record, ShutdownKind, Start, Visibility};

use crate::support::{
    FOREVER, Gate, SMALL, TEST_TIMEOUT, block_on, builder_on, close, directory, join_thread, lingering_producer,
    numbered, open_dir, open_on, reader, simulated_fs, small_topic, unsynced_producer, values,
};

/// Sends until the broker is closed or `is_over` is set. Returns the number of acked records.
fn send_until_closed(topic: &headwater::Topic, partition: u32, is_over: &AtomicBool) -> usize {
    let mut producer = lingering_producer(topic, Acks::Appended);
    for number in 0.. {
        if is_over.load(Ordering::SeqCst) {
            return number;
        }
        let value = format!("v{number}");
        let record = Record::new(&value).partition(partition);
        let sent = match number % 2 {
            0 => producer.produce(record).map(drop),
            _ => match producer.produce_nowait(record) {
                Ok(ticket) => ticket.wait().map(drop).map_err(|refused| *refused.error),
                Err(refused) => Err(refused),
            },
        };
        if let Err(error) = sent {
            assert!(error.is_closed(), "{error}");
            return number;
        }
    }
    unreachable!("the range is unbounded");
}

#[test]
fn reopen_after_close_with_sends_in_flight_keeps_acked_records() {
    let dir = directory();
    let mut acked = [0, 0];
    for _ in 0..200 {
        let broker = open_dir(dir.path());
        let topic = broker.topic("t").partitions(2).segment_bytes(SMALL).open_or_create().expect("a topic");
        for (partition, acked) in (0..).zip(acked) {
            let end = topic.offsets(partition).expect("a partition").end;
            assert!(end >= acked as u64, "{acked} were acked, {end} are there");
        }
        let before: Vec<u64> = (0..2).map(|partition| topic.offsets(partition).expect("a partition").end).collect();
        let threads = [0, 1].map(|partition| {
            let topic = topic.clone();
            thread::spawn(move || send_until_closed(&topic, partition, &AtomicBool::new(false)))
        });
        let log_end = || topic.metrics().iter().map(|partition| partition.records_appended).min();
        crate::support::wait_until("both send", || log_end() > Some(3));
        close(broker);
        // The producer threads may still be running, but the directory must already be unlocked.
        let next = Broker::open(dir.path()).expect("the directory is free at once");
        drop(next);
        for (slot, thread) in threads.into_iter().enumerate() {
            acked[slot] = before[slot] as usize + join_thread("a producer sees the close", thread);
        }
    }
}

#[test]
fn reopen_after_dropping_all_handles_keeps_acked_records() {
    let dir = directory();
    let mut acked = 0;
    for round in 0..200_u64 {
        let broker = Broker::open(dir.path()).expect("the directory is free at once");
        let topic = small_topic(&broker, "t");
        let end = topic.offsets(0).expect("a partition").end;
        assert!(end >= acked, "round {round}: {acked} were acked, {end} are there");
        let is_over = Arc::new(AtomicBool::new(false));
        let thread = {
            let (topic, is_over) = (topic.clone(), Arc::clone(&is_over));
            thread::spawn(move || send_until_closed(&topic, 0, &is_over))
        };
        crate::support::wait_until("it sends", || topic.metrics()[0].records_appended > 3);
        // The timer thread of a lingering producer must not keep the directory locked.
        let mut lingering = topic.producer_builder().linger(Duration::from_millis(1)).build().expect("a producer");
        drop(lingering.produce_nowait(Record::new("lingering")).expect("accepted"));
        is_over.store(true, Ordering::SeqCst);
        acked = end + join_thread("the producer ends", thread) as u64 + 1;
        drop((broker, topic));
        drop(lingering);
    }
}

#[test]
fn dropping_producer_and_broker_appends_buffered_records() {
    // The second session finds a cleanly closed log, which is not yet marked as open.
    for acks in [Acks::Appended, Acks::Synced] {
        let fs = Simulated::memory();
        let broker = open_on(&fs);
        unsynced_producer(&small_topic(&broker, "t")).produce(Record::new("v0")).expect("sent");
        close(broker);

        let broker = open_on(&fs);
        let mut producer = lingering_producer(&small_topic(&broker, "t"), acks);
        let ticket = producer.produce_nowait(Record::new("v1")).expect("accepted");
        drop(ticket);
        drop(broker);
        drop(producer);
        assert_eq!(values(&small_topic(&open_on(&fs), "t")), numbered(0..2), "{acks:?}");
    }
}

#[test]
fn send_future_of_dropped_broker_does_not_overwrite_newer_records() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let mut producer = lingering_producer(&small_topic(&broker, "t"), Acks::Appended);
    producer.produce(Record::new("v0")).expect("sent");
    let ticket = producer.produce_nowait(Record::new("v1")).expect("accepted");
    drop((broker, producer));
    let Ok(next) = builder_on(&fs).open() else { return };
    let topic = small_topic(&next, "t");
    let mut found = values(&topic);
    unsynced_producer(&topic).produce(Record::new("theirs")).expect("sent");
    found.push("theirs".into());
    match ticket.wait() {
        Ok(offset) => {
            assert_eq!(found.get(offset as usize).map(String::as_str), Some("v1"), "an acked record is missing")
        }
        Err(refused) => assert!(refused.error.is_closed() && refused.record.is_some(), "{refused}"),
    }
    assert_eq!(values(&topic), found);
    assert_eq!(values(&small_topic(&open_on(&fs.kill()), "t")), found, "in the files");
}

#[test]
fn close_flushes_buffered_records_and_completes_futures() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").partitions(2).segment_bytes(SMALL).create().expect("a topic");
    let mut producer = lingering_producer(&topic, Acks::Synced);
    let mut take =
        |value, partition| producer.produce_nowait(Record::new(value).partition(partition)).expect("accepted");
    let tickets = [take("v0", 0), take("v2", 1), take("v1", 0)];
    close(broker);
    assert_eq!(tickets.map(|ticket| ticket.wait().expect("on the disk")), [0, 0, 1]);
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").open().expect("a topic");
    assert_eq!(values(&topic), numbered(0..3));
    assert!(topic.recovery().all(|report| report.ended == ShutdownKind::Closed && report.torn.is_none()));
}

#[test]
fn recovery_reports_how_previous_session_ended() {
    let fs = simulated_fs();
    let ended = |fs: &Simulated| {
        let broker = open_on(fs);
        let topic = small_topic(&broker, "t");
        let ended = topic.recovery().next().expect("a partition").ended;
        topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
        (broker, ended)
    };
    let (broker, first) = ended(&fs);
    assert_eq!(first, ShutdownKind::New);
    close(broker);
    let (broker, second) = ended(&fs);
    assert_eq!(second, ShutdownKind::Closed);
    drop(broker);
    let (_broker, third) = ended(&fs);
    assert_eq!(third, ShutdownKind::ProcessDied, "dropping counts as a process exit");
    let (_broker, fourth) = ended(&fs.kill());
    assert_eq!(fourth, ShutdownKind::ProcessDied);
    let (_broker, fifth) = ended(&fs.crash(0));
    assert_eq!(fifth, ShutdownKind::MachineDied);
}

#[test]
fn closed_broker_rejects_calls() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    let mut unused = topic.producer().expect("a producer");
    let mut consumer = reader(&topic);
    producer.produce(Record::new("v0")).expect("sent");
    let again = broker.clone();
    close(broker);

    let refused = producer.produce(Record::new("v1")).expect_err("closed");
    assert!(refused.is_closed(), "{refused}");
    assert!(unused.produce(Record::new("v1")).expect_err("closed").is_closed());
    let refused = producer.produce_nowait(Record::new("v2")).expect_err("closed");
    assert!(refused.is_closed(), "{refused}");
    let refused = producer.send_batch(&[Record::new("v3")]).expect_err("closed");
    assert!(refused.error.is_closed() && refused.sent == [None], "{refused}");
    assert!(consumer.poll(FOREVER).expect_err("closed").is_closed());
    assert!(block_on(consumer.poll_async()).expect_err("closed").is_closed());
    assert!(topic.producer().expect_err("closed").is_closed());
    assert!(topic.consumer(Start::Earliest).build().expect_err("closed").is_closed());
    assert!(again.consumer("g", Start::Earliest).topics(["t"]).build().expect_err("closed").is_closed());
    assert!(again.topic("t").open().expect_err("closed").is_closed());
    assert!(again.topic("u").create().expect_err("closed").is_closed());
    assert_eq!(topic.metrics()[0].log_end, 1, "rejected records were not appended");
    again.close(TEST_TIMEOUT).expect("closing twice is fine");
}

#[test]
fn close_wakes_waiting_poll_with_closed_error() {
    for visibility in [Visibility::Committed, Visibility::Durable] {
        for is_async in [false, true] {
            let broker = Broker::in_memory().expect("a broker");
            let topic = broker.topic("t").create().expect("a topic");
            topic.producer().expect("a producer").produce(Record::new("v0")).expect("sent");
            let mut consumer = topic.consumer(Start::Latest).visibility(visibility).build().expect("a consumer");
            let (started, starts) = std::sync::mpsc::channel();
            let thread = thread::spawn(move || {
                started.send(()).expect("the test is receiving");
                let polled = match is_async {
                    false => consumer.poll(FOREVER).map(|_| ()),
                    true => block_on(consumer.poll_async()).map(|_| ()),
                };
                polled.expect_err("there were no records to fetch")
            });
            starts.recv().expect("the thread runs");
            // The thread is usually blocked by now. If it is not, the test covers less but still passes.
            (0..2000).for_each(|_| thread::yield_now());
            close(broker);
            let error = join_thread(&format!("a {visibility:?} poll sees the close"), thread);
            assert!(error.is_closed(), "{error}");
        }
    }
}

#[test]
fn close_times_out_and_continues_in_background() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
    let gate = Gate::hold(&fs, OpKind::SyncData, |_| true);
    let clone = broker.clone();
    let late = broker.close(Duration::ZERO).expect_err("the fsync is blocked");
    assert_eq!(late.kind(), "timeout", "{late}");
    gate.wait_until_blocked();
    let refused = builder_on(&fs).open().expect_err("the directory is still being written");
    assert_eq!(refused.kind(), "locked");
    // A second close waits for the first, and must not unlock the directory while the first is still running.
    let late = clone.close(Duration::from_millis(1)).expect_err("the first close is still running");
    assert_eq!(late.kind(), "timeout", "{late}");
    assert_eq!(builder_on(&fs).open().expect_err("still locked").kind(), "locked");
    gate.open();
    crate::support::wait_until("the background close ends", || builder_on(&fs).open().is_ok());
    let topic = small_topic(&open_on(&fs), "t");
    assert_eq!(values(&topic), numbered(0..1));
    assert_eq!(topic.recovery().next().expect("a partition").ended, ShutdownKind::Closed);
}

#[test]
fn cancelled_close_async_continues_in_background() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    unsynced_producer(&small_topic(&broker, "t")).produce(Record::new("v0")).expect("sent");
    block_on(broker.close_async()).expect("closed");

    let broker = open_on(&fs);
    unsynced_producer(&small_topic(&broker, "t")).produce(Record::new("v1")).expect("sent");
    let gate = Gate::hold(&fs, OpKind::SyncData, |_| true);
    let woken = Arc::new(crate::support::CountingWaker::default());
    {
        let waker = std::task::Waker::from(Arc::clone(&woken));
        let mut closing = std::pin::pin!(broker.close_async());
        let polled = closing.as_mut().poll(&mut std::task::Context::from_waker(&waker));
        assert!(polled.is_pending(), "the fsync is blocked");
    }
    gate.open();
    crate::support::wait_until("the background close ends", || builder_on(&fs).open().is_ok());
    assert_eq!(woken.times(), 0, "a task that was cancelled was woken");
    let topic = small_topic(&open_on(&fs), "t");
    assert_eq!(
        (values(&topic), topic.recovery().next().expect("a partition").ended),
        (numbered(0..2), ShutdownKind::Closed)
    );
}

/// Returns a broker without space, and a producer whose sends are accepted and then fail.
fn full_broker() -> (Broker, headwater::Producer) {
    let broker = builder_on(&simulated_fs()).disk_budget(1 << 20).open().expect("a broker");
    let mut producer = unsynced_producer(&small_topic(&broker, "t"));
    while producer.produce(Record::new(&[0; 10_000])).is_ok() {}
    (broker, producer)
}

fn accept(producer: &mut headwater::Producer) -> headwater::SendFuture {
    producer.produce_nowait(Record::new(&[0; 10_000])).expect("accepted")
}

#[test]
fn close_returns_the_error_of_an_accepted_send_that_nobody_has_seen() {
    let (broker, mut producer) = full_broker();
    let _never_awaited = accept(&mut producer);
    assert_eq!(broker.close(TEST_TIMEOUT).expect_err("a record is lost").kind(), "storage_full");

    let (broker, mut producer) = full_broker();
    drop(accept(&mut producer));
    drop(producer);
    assert_eq!(block_on(broker.close_async()).expect_err("its producer is gone").kind(), "storage_full");

    let (broker, producer) = full_broker();
    drop(accept(&mut lingering_producer(producer.topic(), Acks::Synced)));
    broker.close(TEST_TIMEOUT).expect_err("the drop has submitted the batch");

    let (broker, producer) = full_broker();
    let mut lingering = lingering_producer(producer.topic(), Acks::Synced);
    drop(accept(&mut lingering));
    broker.close(TEST_TIMEOUT).expect_err("the close has submitted the batch");

    let (broker, mut producer) = full_broker();
    drop(accept(&mut producer));
    accept(&mut producer).wait().expect_err("full");
    let mut other = producer.clone();
    drop(accept(&mut other));
    other.flush().expect_err("full");
    broker.close(TEST_TIMEOUT).expect_err("neither another future nor another producer reports the first batch");
}

#[test]
fn close_does_not_repeat_an_error_that_a_flush_or_a_future_has_returned() {
    let (broker, mut producer) = full_broker();
    let _never_awaited = accept(&mut producer);
    drop(accept(&mut producer));
    producer.flush().expect_err("full");
    accept(&mut producer).wait().expect_err("full");
    block_on(accept(&mut producer)).expect_err("full");
    let outlives_its_producer = accept(&mut producer);
    drop(producer);
    outlives_its_producer.wait().expect_err("full");
    close(broker);
}

#[test]
fn queries_return_no_stale_values_after_a_deletion_or_a_close() -> headwater::Result<()> {
    let broker = Broker::in_memory()?;
    for name in ["mails", "faxes"] {
        broker.topic(name).create()?.producer()?.produce(Record::new("job"))?;
    }
    let both = broker.queue("both").topic("mails").topic("faxes").build()?;
    let (only_faxes, mails) = (broker.queue("faxers").topic("faxes").build()?, broker.topic("mails").open()?);
    assert_eq!(both.metrics()?.unfinished(), 2);
    broker.delete_topic("faxes")?;
    assert_eq!(both.metrics()?.unfinished(), 1);
    assert_eq!(only_faxes.metrics().expect_err("deleted").kind(), "topic_deleted");

    close(broker.clone());
    let errors = [broker.topics().err(), mails.config().err(), both.metrics().err()];
    assert_eq!(errors.map(|error| error.map(|error| error.kind())), [Some("closed"); 3]);
    Ok(())
}
