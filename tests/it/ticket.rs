//! Non-blocking sends and `SendFuture`. These tests guard against a task or thread that is never woken, a record that
//! lingers forever, an error that is never reported, and a rejected record that is not returned.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Acks, Broker, Record, Timestamp};

use crate::support::{
    CountingWaker, FOREVER, Gate, TEST_TIMEOUT, block_on, builder_on, join_thread, lingering_producer, numbered,
    open_on, simulated_fs, small_topic, unsynced_producer, values, wait_until,
};

fn poll_once<F: Future + Unpin>(future: &mut F, woken: &Arc<CountingWaker>) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(&Waker::from(Arc::clone(woken))))
}

#[test]
fn lingering_record_is_sent_when_linger_expires() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut held = lingering_producer(&topic, Acks::Appended);
    let ticket = held.produce_nowait(Record::new("held")).expect("accepted");
    let mut producer = topic.producer_builder().linger(Duration::from_millis(2)).build().expect("a producer");
    drop(producer.produce_nowait(Record::new("v0")).expect("accepted"));
    drop(producer.produce_nowait(Record::new("v1")).expect("accepted"));
    wait_until("the linger passes", || topic.metrics()[0].records_appended == 2);
    assert_eq!(values(&topic), numbered(0..2), "the other one is still held");
    // The producer's acks level requires an fsync, even though no caller waits for it.
    wait_until("it is synced", || topic.metrics()[0].durable_end == 2);
    assert_eq!(ticket.wait().expect("appended"), 2);
}

#[test]
fn lingering_records_form_one_batch_until_it_is_full() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let builder = topic.producer_builder().acks(Acks::Appended).linger(FOREVER).batch_bytes(1024);
    let mut producer = builder.build().expect("a producer");
    let tickets: Vec<_> =
        (0..20).map(|_| producer.produce_nowait(Record::new(&[b'x'; 100])).expect("accepted")).collect();
    let metrics = topic.metrics()[0];
    assert!((2..=3).contains(&metrics.batches_appended), "{metrics:?}");
    assert!(metrics.bytes_appended <= 1024 * metrics.batches_appended, "{metrics:?}");
    assert!(metrics.records_appended < 20, "the last ones are held back: {metrics:?}");
    let offsets: Vec<_> = tickets.into_iter().map(|ticket| ticket.wait().expect("appended")).collect();
    assert_eq!(offsets, (0..20).collect::<Vec<_>>());
    assert_eq!(topic.metrics()[0].batches_appended, metrics.batches_appended + 1);
}

#[test]
fn zero_linger_sends_each_record_immediately() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = unsynced_producer(&topic);
    for sent in 1..=3 {
        drop(producer.produce_nowait(Record::new("v")).expect("accepted"));
        assert_eq!(topic.metrics()[0].records_appended, sent);
    }
}

#[test]
fn waiting_or_flushing_sends_lingering_batch_immediately() {
    for way in ["wait", "wait_timeout", "await", "flush", "flush_async", "send", "send_batch", "close"] {
        let broker = Broker::in_memory().expect("a broker");
        let topic = small_topic(&broker, "t");
        let mut producer = lingering_producer(&topic, Acks::Synced);
        let ticket = producer.produce_nowait(Record::new("v0")).expect("accepted");
        assert_eq!(topic.metrics()[0].records_appended, 0, "{way}: it was not held back");
        let mut ticket = Some(ticket);
        let mut take = || ticket.take().expect("there is one");
        match way {
            "wait" => assert_eq!(take().wait().expect("synced"), 0),
            "wait_timeout" => assert_eq!(take().wait_timeout(TEST_TIMEOUT).expect("in time").expect("synced"), 0),
            "await" => assert_eq!(block_on(take()).expect("synced"), 0),
            "flush" => producer.flush().expect("flushed"),
            "flush_async" => block_on(producer.flush_async()).expect("flushed"),
            "send" => assert_eq!(producer.produce(Record::new("v1")).expect("sent").offset, 1),
            "send_batch" => assert_eq!(producer.send_batch(&[Record::new("v1")]).expect("sent")[0].offset, 1),
            _ => producer.close(TEST_TIMEOUT).expect("closed"),
        }
        let metrics = topic.metrics()[0];
        assert!(metrics.records_appended >= 1, "{way}: still held back");
        assert_eq!(metrics.durable_end, metrics.log_end, "{way}: the records were not fsynced");
        assert_eq!(values(&topic)[0], "v0", "{way}");
        if let Some(ticket) = ticket {
            assert_eq!((ticket.partition(), ticket.wait().expect("synced")), (0, 0), "{way}");
        }
    }
}

#[test]
fn waiting_sends_the_batches_of_all_partitions_and_a_blocking_send_only_its_own() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(3).create().expect("a topic");
    let ends = || topic.metrics().iter().map(|of| of.log_end).collect::<Vec<_>>();
    let mut producer = lingering_producer(&topic, Acks::Appended);
    let [first, second, _] =
        [0, 1, 2].map(|id| producer.produce_nowait(Record::new("v").partition(id)).expect("accepted"));
    producer.produce(Record::new("v").partition(0)).expect("sent");
    assert_eq!((first.wait().expect("appended"), ends()), (0, vec![2, 0, 0]));
    assert_eq!((second.wait().expect("appended"), ends()), (0, vec![2, 1, 1]));
}

#[test]
fn flush_after_a_failed_flush_still_waits_for_the_fsync() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = lingering_producer(&topic, Acks::Synced);
    producer.produce(Record::new("v0")).expect("sent");
    drop(producer.produce_nowait(Record::new("v1")).expect("accepted"));
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    for attempt in 0..2 {
        assert!(producer.flush().is_err(), "flush {attempt} acknowledged a record that is not durable");
    }
}

#[test]
fn dropping_send_future_does_not_cancel_the_send() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = lingering_producer(&topic, Acks::Appended);
    for value in numbered(0..3) {
        drop(producer.produce_nowait(Record::new(&value)).expect("accepted"));
    }
    drop(producer);
    assert_eq!(values(&topic), numbered(0..3), "dropping the producer sends what it holds");
}

#[test]
fn wait_timeout_returns_the_future_on_timeout() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let gate = Gate::hold(&fs, OpKind::Rename, |path| path.to_string_lossy().contains("spare"));
    let sender = {
        let mut producer = unsynced_producer(&topic);
        thread::spawn(move || producer.produce(Record::new("v0")).expect("sent").offset)
    };
    gate.wait_until_blocked(); // the sender now holds the append lock
    let mut producer = lingering_producer(&topic, Acks::Appended);
    let ticket = producer.produce_nowait(Record::new("v1")).expect("accepted");
    let ticket = ticket.wait_timeout(Duration::ZERO).expect_err("another thread holds the append lock");
    let ticket = ticket.wait_timeout(Duration::from_millis(1)).expect_err("still blocked");
    let late = producer.flush_timeout(Duration::from_millis(1)).expect_err("still blocked");
    assert!(late.kind() == "timeout" && late.is_retriable(), "{late}");
    gate.open();
    assert_eq!(join_thread("the send ends", sender), 0);
    assert_eq!(ticket.wait_timeout(TEST_TIMEOUT).expect("in time").expect("appended"), 1);
    producer.flush_timeout(TEST_TIMEOUT).expect("flushed");
}

#[test]
fn fsync_wakes_the_latest_waker_of_every_send_future() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
    let gate = Gate::hold(&fs, OpKind::SyncData, |path| path.to_string_lossy().ends_with(".log"));
    let mut producer = lingering_producer(&topic, Acks::Synced);
    let mut one = producer.produce_nowait(Record::new("v1")).expect("accepted");
    let mut two = producer.produce_nowait(Record::new("v2")).expect("accepted");
    let mut cancelled = producer.produce_nowait(Record::new("v3")).expect("accepted");
    let (first, second, moved, gone) = (Arc::default(), Arc::default(), Arc::default(), Arc::default());
    assert!(poll_once(&mut one, &first).is_pending());
    assert!(poll_once(&mut two, &second).is_pending());
    assert!(poll_once(&mut cancelled, &gone).is_pending());
    assert!(poll_once(&mut one, &moved).is_pending(), "the future moves to another task");
    drop(cancelled);
    gate.wait_until_blocked();
    let threads: Vec<_> = (4..7)
        .map(|number| {
            let mut producer = producer.clone();
            thread::spawn(move || {
                let ticket = producer.produce_nowait(Record::new(&format!("w{number}"))).expect("accepted");
                block_on(ticket).expect("synced")
            })
        })
        .collect();
    assert!(poll_once(&mut two, &second).is_pending(), "nothing is synced yet");
    gate.open();
    wait_until("the tasks are woken", || moved.times() > 0 && second.times() > 0);
    assert_eq!(poll_once(&mut one, &moved).map(|offset| offset.expect("synced")), Poll::Ready(1));
    assert_eq!(poll_once(&mut two, &second).map(|offset| offset.expect("synced")), Poll::Ready(2));
    for thread in threads {
        assert!(join_thread("it is woken", thread) > 3);
    }
    assert_eq!((first.times(), gone.times()), (0, 0), "a waker that was replaced or dropped was called");
    assert_eq!(values(&topic)[..4], numbered(0..4), "cancelling removed the record");
}

#[test]
fn cancelled_flush_does_not_cancel_the_send() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
    let gate = Gate::hold(&fs, OpKind::SyncData, |path| path.to_string_lossy().ends_with(".log"));
    let mut producer = lingering_producer(&topic, Acks::Synced);
    let ticket = producer.produce_nowait(Record::new("v1")).expect("accepted");
    let woken = Arc::default();
    {
        let mut flushing = Box::pin(producer.flush_async());
        assert!(poll_once(&mut flushing, &woken).is_pending(), "the fsync is blocked");
    }
    gate.open();
    assert_eq!(ticket.wait().expect("synced"), 1);
    block_on(producer.flush_async()).expect("flushed");
    assert_eq!(topic.metrics()[0].durable_end, 2);
}

#[test]
fn failed_batch_returns_each_record_through_its_future() {
    let fs = simulated_fs();
    let clock = headwater::time::Clock::manual(Timestamp(77));
    let broker = builder_on(&fs).clock(clock).open().expect("a broker");
    let topic = small_topic(&broker, "t");
    let mut producer = lingering_producer(&topic, Acks::Synced);
    let first = Record::new("v0").key("k0").header("h", "1").header("h", "");
    let tickets = [first.clone(), Record::tombstone("k1").timestamp(Timestamp(5)), Record::new("v2")]
        .map(|record| producer.produce_nowait(record).expect("accepted"));
    fs.fail(Fault::once(FaultKind::Enospc).only(OpKind::SetLen));
    let back = tickets.map(|ticket| {
        let refused = ticket.wait().expect_err("no space for a segment");
        assert!(refused.error.is_full(), "{refused}");
        *refused.record.expect("it was not appended")
    });
    assert_eq!(back[0].as_record(), first.timestamp(Timestamp(77)), "the record keeps its assigned timestamp");
    assert_eq!(back[0].headers, [("h".into(), Some(b"1".to_vec())), ("h".into(), Some(Vec::new()))]);
    assert_eq!(
        (back[1].key.as_deref(), back[1].value.as_deref(), back[1].timestamp),
        (Some(&b"k1"[..]), None, Timestamp(5))
    );
    assert_eq!(back[2].value.as_deref(), Some(&b"v2"[..]));
    let again: Vec<_> = back.iter().map(|record| record.as_record()).collect();
    // A flush also reports the first error since the previous flush, even if a future already did. It then clears the
    // error.
    assert!(producer.flush().expect_err("some records were rejected").is_full());
    producer.flush().expect("the error is reported once");
    assert_eq!(producer.send_batch(&again).expect("space is free again").len(), 3);
    assert_eq!(values(&topic), ["v0", "", "v2"]);
}

#[test]
fn unobserved_send_error_is_reported_by_flush_or_close() {
    for way in ["flush", "flush_async", "close"] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        let mut producer = unsynced_producer(&topic);
        fs.fail(Fault::once(FaultKind::Enospc).only(OpKind::SetLen));
        drop(producer.produce_nowait(Record::new("lost")).expect("accepted; only the future reports the error"));
        producer.produce_nowait(Record::new("v0")).expect("accepted").wait().expect("space is free again");
        let told = match way {
            "flush" => producer.flush(),
            "flush_async" => block_on(producer.flush_async()),
            _ => producer.close(TEST_TIMEOUT),
        };
        assert!(told.expect_err("one record was rejected").is_full(), "{way}");
        assert_eq!(values(&topic), ["v0"]);
    }
}

#[test]
fn send_errors_convert_to_crate_error() {
    fn send(topic: &headwater::Topic) -> headwater::Result<u64> {
        let mut producer = unsynced_producer(topic);
        producer.produce(Record::new("v0"))?;
        producer.send_batch(&[Record::new("v1")])?;
        Ok(producer.produce_nowait(Record::new("v2"))?.wait()?)
    }
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    assert_eq!(send(&topic).expect("sent"), 2);
    fs.cut_power();
    fs.fail(Fault::forever(FaultKind::Eio));
    let mut producer = topic.producer().expect("a producer");
    assert!(producer.produce(Record::new("v3")).expect_err("no power").is_partition_failed());
    assert!(send(&topic).expect_err("the partition failed").is_partition_failed());
}
