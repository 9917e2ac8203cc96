//! Memory topics: creating, opening, sending, and reading with one group. These tests guard against opening a topic
//! with the wrong value type, losing a rejected value, and reporting "full" one value too early or too late.

use std::thread;
use std::time::Duration;

use headwater::memory::{Lagged, RecvError, SendErrorKind, SendSliceError, Topic};
use headwater::{Broker, Error, OnFull, Record, SlotLayout, WaitStrategy};

use crate::memory_support::{DropTracker, SHORT_TIMEOUT, broker, drain, new_topic, poll_once, spawn_asleep, topic};
use crate::support::{FOREVER, join_thread, unsynced_producer, wait_until};

fn names(broker: &Broker) -> Vec<String> {
    broker.memory_topics().iter().map(ToString::to_string).collect()
}

// ── Names and settings ──

#[test]
fn create_open_and_open_or_create_respect_existing_topic() {
    let broker = broker();
    let refusal = broker.memory_topic::<u32>("t").open().expect_err("does not exist");
    assert!(matches!(&refusal, Error::UnknownTopic { topic } if topic == "t"), "{refusal}");
    assert_eq!(names(&broker), [""; 0], "open created the topic");
    let made = broker.memory_topic::<u32>("t").capacity(8).create().expect("created");
    let refusal = broker.memory_topic::<u32>("t").create().expect_err("already exists");
    assert!(matches!(&refusal, Error::TopicExists { topic } if topic == "t"), "{refusal}");
    let opened = broker.memory_topic::<u32>("t").open().expect("opened");
    // An existing topic keeps its settings, but invalid settings are still rejected.
    let either = broker
        .memory_topic::<u32>("t")
        .capacity(64)
        .on_full(OnFull::Reject)
        .open_or_create()
        .expect("opened or created");
    let refusal = broker.memory_topic::<u32>("t").capacity(0).open_or_create().expect_err("no capacity");
    assert!(matches!(refusal, Error::InvalidConfig { .. }), "{refusal}");
    assert_eq!((made.capacity(), opened.capacity(), either.capacity()), (8, 8, 8));
    assert_eq!((either.name().as_str(), made.clone().name().as_str()), ("t", "t"));

    // All handles refer to one topic.
    let mut reader = opened.consumer();
    either.producer().expect("a producer").send(7).expect("sent");
    assert_eq!((reader.recv(), reader.topic().as_str()), (Ok(7), "t"));
    assert_eq!(made.metrics().sent, 1);
    assert_eq!(names(&broker), ["t"]);
}

#[test]
fn memory_and_durable_topics_have_separate_namespaces() {
    let broker = broker();
    let durable = broker.topic("t").create().expect("created");
    let memory = broker.memory_topic::<u32>("t").create().expect("created");
    unsynced_producer(&durable).produce(Record::new("v0")).expect("sent");
    assert_eq!(memory.metrics().sent, 0);
    assert_eq!((names(&broker).len(), broker.topics().expect("known").len()), (1, 1));
}

#[test]
fn invalid_name_is_rejected_and_nothing_is_created() {
    let broker = broker();
    let long = "a".repeat(250);
    for name in ["", ".", "..", "a/b", "a b", "ü", "__acls", &long] {
        for refusal in [
            broker.memory_topic::<u32>(name).open_or_create().expect_err(name),
            broker.memory_topic::<u32>(name).create().expect_err(name),
            broker.memory_topic::<u32>(name).open().expect_err(name),
        ] {
            assert!(matches!(&refusal, Error::InvalidName(_)), "{name}: {refusal}");
        }
    }
    assert_eq!(names(&broker), [""; 0]);
    for name in ["a", "A-z_0.9", &long[1..]] {
        assert_eq!(broker.memory_topic::<u32>(name).create().expect(name).name().as_str(), name);
    }
}

#[test]
fn capacity_is_rounded_to_power_of_two_and_validated() {
    assert_eq!(new_topic::<u32>().create().expect("the default").capacity(), 1024);
    for (asked, given) in [(2, 2), (3, 4), (4, 4), (1000, 1024), (1025, 2048)] {
        assert_eq!(new_topic::<u32>().capacity(asked).create().expect("allowed").capacity(), given);
    }
    let broker = broker();
    for capacity in [0, 1, (1 << 30) + 1, usize::MAX] {
        let builder = broker.memory_topic::<u32>("t").capacity(capacity);
        let refusal = builder.open_or_create().expect_err("outside the limits");
        assert!(matches!(refusal, Error::InvalidConfig { setting: "capacity", .. }), "{refusal}");
        assert!(refusal.to_string().contains("2 to 1073741824 values"), "{refusal}");
    }
    // 2^30 values of 16 GiB each.
    let refusal = broker.memory_topic::<[u64; 1 << 31]>("q").capacity(1 << 30).create().expect_err("too large");
    assert!(matches!(refusal, Error::InvalidConfig { setting: "capacity", .. }), "{refusal}");
    assert!(refusal.to_string().contains("no memory"), "{refusal}");
    assert_eq!(names(&broker), [""; 0]);
}

#[test]
fn ring_holds_exactly_its_capacity_in_every_layout() {
    for (layout, single) in [(SlotLayout::Dense, false), (SlotLayout::Stamped, false), (SlotLayout::Dense, true)] {
        for capacity in [2, 8, 1000] {
            let mut builder = new_topic().capacity(capacity).layout(layout);
            builder = if single { builder.single_producer() } else { builder };
            let topic = builder.create().expect("a topic");
            let mut reader = topic.consumer();
            let mut producer = topic.producer().expect("a producer");
            let room = topic.capacity() as u64;
            for round in 0..3 {
                (0..room).for_each(|value| producer.try_send(round * room + value).expect("capacity"));
                let refused = producer.try_send(0).expect_err("full");
                assert!(refused.is_full() && !refused.is_closed() && refused.into_inner() == 0);
                assert_eq!(drain(&mut reader), Vec::from_iter(round * room..(round + 1) * room));
            }
        }
    }
}

#[test]
fn wrong_type_error_names_both_types() {
    let broker = broker();
    broker.memory_topic::<u32>("t").create().expect("created");
    let refusals = [
        (
            broker.memory_topic::<i32>("t").open().expect_err("another type"),
            ["memory topic of u32", "memory topic of i32"],
        ),
        (
            broker.memory_topic::<i32>("t").open_or_create().expect_err("another type"),
            ["memory topic of u32", "memory topic of i32"],
        ),
    ];
    for (refusal, [is, asked]) in refusals {
        assert!(matches!(&refusal, Error::WrongType { .. }) && refusal.is_invalid_input(), "{refusal}");
        let text = refusal.to_string();
        assert!(text.find(is).is_some_and(|at| text[at..].contains(asked)), "{text}");
    }
    // `create` reports that the name is taken before it checks the type.
    let refusal = broker.memory_topic::<i32>("t").create().expect_err("already exists");
    assert!(matches!(refusal, Error::TopicExists { .. }), "{refusal}");
    broker.memory_topic::<u32>("t").open().expect("the topic is unchanged");
}

#[test]
fn closed_topic_frees_its_name_and_keeps_its_handles() {
    let broker = broker();
    let old = broker.memory_topic::<u32>("t").create().expect("created");
    let mut old_reader = old.consumer();
    old.producer().expect("a producer").send(1).expect("sent");
    old.close();
    assert_eq!(names(&broker), [""; 0]);
    let refusal = broker.memory_topic::<u32>("t").open().expect_err("closed");
    assert!(matches!(refusal, Error::UnknownTopic { .. }), "{refusal}");

    // The new topic may have another value type.
    let new = broker.memory_topic::<String>("t").create().expect("created");
    assert!(old.is_closed() && !new.is_closed());
    let mut new_reader = new.consumer();
    new.producer().expect("a producer").send("a".into()).expect("sent");
    assert_eq!((old_reader.recv(), old_reader.recv()), (Ok(1), Err(RecvError::Closed)));
    assert_eq!((new_reader.recv(), new_reader.try_recv()), (Ok("a".into()), Ok(None)));
    old.close();
    assert_eq!(names(&broker), ["t"], "closing the old topic removed the new one");
}

#[test]
fn values_of_closed_topic_are_dropped_with_its_last_handle_outside_registry_lock() {
    struct ListsTopicsOnDrop(Broker, std::sync::mpsc::Sender<usize>);
    impl Drop for ListsTopicsOnDrop {
        fn drop(&mut self) {
            self.1.send(names(&self.0).len()).expect("the test is waiting");
        }
    }
    let (broker, (listed, counts)) = (broker(), std::sync::mpsc::channel());
    let old = broker.memory_topic::<ListsTopicsOnDrop>("t").create().expect("created");
    old.producer().expect("a producer").send(ListsTopicsOnDrop(broker.clone(), listed)).expect("sent");
    join_thread("the topic is dropped", thread::spawn(move || old.close()));
    assert_eq!(counts.try_recv(), Ok(0));
    broker.memory_topic::<u32>("t").create().expect("the name is reused");
}

// ── Sending ──

#[test]
fn send_error_returns_value_and_converts_to_error() {
    let topic = new_topic().capacity(2).on_full(OnFull::Reject).create().expect("a topic");
    let _reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    for value in ["a", "b"] {
        producer.send(value.to_owned()).expect("capacity");
    }
    let refused = producer.send("c".to_owned()).expect_err("full");
    assert!(refused.is_full() && refused.refused == SendErrorKind::Full(topic.name().clone()), "{refused}");
    assert!(refused.to_string().contains("the ring buffer of t is full"), "{refused}");
    assert_eq!(refused.value, "c");
    let error = Error::from(refused);
    assert!(matches!(&error, Error::TopicFull { topic } if topic == "t"), "{error}");
    assert!(error.is_full() && error.is_retriable());

    topic.close();
    let refused = producer.send("d".to_owned()).expect_err("closed");
    assert!(refused.is_closed() && !refused.is_full(), "{refused}");
    assert_eq!(refused.to_string(), "the ring buffer of t is closed and accepts no more values");
    assert_eq!(refused.clone().into_inner(), "d");
    let error = Error::from(refused);
    assert!(matches!(&error, Error::TopicClosed { topic } if topic == "t"), "{error}");
    assert!(error.is_closed() && !error.is_retriable() && error.kind() == "topic_closed", "{error}");
}

#[test]
fn sender_blocks_until_slowest_group_reads() {
    // On a busy machine, the sender may start only after the slow group has read.
    wait_until("a sender has blocked", || time_blocked_by_a_slow_group() > Duration::ZERO);
}

fn time_blocked_by_a_slow_group() -> Duration {
    let topic = topic::<u32>(2);
    let (mut slow, mut fast) = (topic.consumer(), topic.consumer());
    let mut producer = topic.producer().expect("a producer");
    producer.send(0).expect("capacity");
    producer.send(1).expect("capacity");
    assert_eq!(drain(&mut fast), [0, 1]);
    let sending = thread::spawn(move || (producer.send(2), producer));
    thread::sleep(SHORT_TIMEOUT);
    assert!(!sending.is_finished(), "the sender did not block");
    assert_eq!(slow.recv(), Ok(0));
    let (sent, _producer) = join_thread("the sender resumes", sending);
    sent.expect("sent");
    assert_eq!((drain(&mut slow), drain(&mut fast)), (vec![1, 2], vec![2]));
    topic.metrics().blocked
}

#[test]
fn send_timeout_waits_for_capacity_then_returns_value() {
    let topic = topic::<u32>(2);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send_timeout(0, Duration::ZERO).expect("free capacity needs no wait");
    producer.send_timeout(1, Duration::MAX).expect("capacity");
    for timeout in [Duration::ZERO, SHORT_TIMEOUT] {
        let refused = producer.send_timeout(2, timeout).expect_err("full");
        assert!(refused.is_full() && refused.into_inner() == 2);
    }
    let sending = spawn_asleep(move || (producer.send_timeout(2, Duration::MAX), producer));
    assert_eq!(reader.recv(), Ok(0));
    let (sent, mut producer) = join_thread("the sender resumes", sending);
    sent.expect("sent");
    assert_eq!(drain(&mut reader), [1, 2]);
    topic.close();
    assert!(producer.send_timeout(3, FOREVER).expect_err("closed").is_closed());
}

#[test]
fn send_with_calls_closure_only_if_there_is_capacity() {
    let topic = new_topic().capacity(2).on_full(OnFull::Reject).create().expect("a topic");
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send_with(|| 0).expect("capacity");
    producer.try_send_with(|| 1).expect("capacity");
    assert!(producer.send_with(|| unreachable!("the ring is full")).expect_err("full").is_full());
    assert!(producer.try_send_with(|| unreachable!("the ring is full")).expect_err("full").is_full());
    assert_eq!(drain(&mut reader), [0, 1]);
    // If the topic is closed while the closure runs, the value is dropped and no consumer sees it.
    let scales = DropTracker::default();
    let topic = crate::memory_support::topic(2);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let make = || {
        topic.close();
        scales.value(0)
    };
    assert!(producer.send_with(make).expect_err("closed").is_closed());
    assert_eq!(scales.alive(), 0);
    assert!(matches!(reader.try_recv(), Err(RecvError::Closed)));
    assert!(producer.try_send_with(|| scales.value(0)).expect_err("closed").is_closed());
    assert_eq!(scales.alive(), 0);
}

#[test]
fn send_batch_sends_prefix_that_fits_and_keeps_rest() {
    let topic = topic::<u32>(8);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let mut values = Vec::from_iter(0..11);
    assert_eq!(producer.try_send_batch(&mut values), Ok(8));
    assert_eq!(values, [8, 9, 10]);
    assert!(producer.try_send_batch(&mut values).expect_err("none was sent").is_full());
    assert_eq!(values, [8, 9, 10]);
    assert_eq!(producer.try_send_batch(&mut Vec::new()), Ok(0), "an empty batch");
    assert_eq!(reader.recv(), Ok(0));
    assert_eq!((producer.try_send_batch(&mut values), &values[..]), (Ok(1), &[9, 10][..]));
    assert_eq!(drain(&mut reader), Vec::from_iter(1..9));

    // A batch larger than the ring waits for capacity repeatedly.
    let mut values = Vec::from_iter(9..109);
    let sending = thread::spawn(move || (producer.send_batch(&mut values), values, producer));
    let read: Vec<_> = (9..109).map(|_| reader.recv().expect("sent")).collect();
    let (sent, left, mut producer) = join_thread("the batch is sent", sending);
    assert_eq!((sent, left, read), (Ok(()), vec![], Vec::from_iter(9..109)));

    topic.close();
    let mut values = vec![1, 2, 3];
    assert!(producer.send_batch(&mut values).expect_err("closed").is_closed());
    assert!(producer.try_send_batch(&mut values).expect_err("closed").is_closed());
    assert_eq!(values, [1, 2, 3]);
}

#[test]
fn batch_send_with_timeout_reports_unsent_values() {
    let topic = topic::<u32>(8);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let mut values = Vec::from_iter(0..6);
    assert_eq!(
        (producer.send_batch_timeout(&mut values, Duration::ZERO), &values[..]),
        (Ok(()), &[][..]),
        "zero timeout"
    );
    assert_eq!(producer.send_slice_timeout(&[6], Duration::MAX), Ok(()));
    values.extend(7..10);
    for timeout in [Duration::ZERO, SHORT_TIMEOUT] {
        assert!(producer.send_batch_timeout(&mut values, timeout).expect_err("full").is_full());
        assert_eq!(values, [8, 9], "one value fitted");
    }
    let refused = producer.send_slice_timeout(&[8, 9], SHORT_TIMEOUT).expect_err("full");
    assert!(refused.is_full() && !refused.is_closed() && refused.sent == 0, "{refused}");
    assert!(producer.try_send_slice(&[8, 9]).expect_err("none was sent").is_full());
    assert_eq!(reader.recv(), Ok(0));
    assert_eq!((producer.try_send_slice(&[8, 9]), producer.try_send_slice(&[])), (Ok(1), Ok(0)));

    // Sends more than the ring holds, with an unlimited timeout.
    let rest = Vec::from_iter(9..100);
    let sending = spawn_asleep(move || {
        let (first, second) = rest.split_at(40);
        let sent = producer.send_batch_timeout(&mut first.to_vec(), Duration::MAX);
        (sent, producer.send_slice_timeout(second, Duration::MAX), producer)
    });
    let read: Vec<_> = (1..100).map(|_| reader.recv().expect("sent")).collect();
    let (batch, slice, mut producer) = join_thread("all is sent", sending);
    assert_eq!((batch, slice, read), (Ok(()), Ok(()), Vec::from_iter(1..100)));

    topic.close();
    let refused = producer.send_slice_timeout(&[1, 2], Duration::MAX).expect_err("closed");
    assert!(refused.is_closed() && refused.sent == 0, "{refused}");
    let text = refused.to_string();
    assert_eq!(text, "sent only 0 values of the slice: the ring buffer of t is closed and accepts no more values");
    assert!(matches!(Error::from(refused), Error::TopicClosed { topic } if topic == "t"));
    assert!(producer.try_send_slice(&[1]).expect_err("closed").is_closed());
    assert!(producer.send_batch_timeout(&mut vec![1], FOREVER).expect_err("closed").is_closed());
}

#[test]
fn batch_send_under_reject_policy_sends_what_fits() {
    let topic = new_topic().capacity(4).on_full(OnFull::Reject).create().expect("a topic");
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let mut values = Vec::from_iter(0..6);
    assert!(producer.send_batch(&mut values).expect_err("two are left").is_full());
    assert_eq!((&values[..], drain(&mut reader)), (&[4, 5][..], vec![0, 1, 2, 3]));
    assert_eq!((producer.send_batch(&mut values), &values[..]), (Ok(()), &[][..]));
    assert_eq!(
        producer.send_slice(&[6, 7, 8]),
        Err(SendSliceError { sent: 2, refused: SendErrorKind::Full(topic.name().clone()) })
    );
    assert_eq!((producer.send_slice(&[]), drain(&mut reader)), (Ok(()), vec![4, 5, 6, 7]));
    // With `OnFull::Reject` a send never waits, whatever its timeout.
    let mut values = Vec::from_iter(8..13);
    assert!(producer.send_batch_timeout(&mut values, FOREVER).expect_err("one is left").is_full());
    assert_eq!(producer.send_slice_timeout(&values, FOREVER).map_err(|refused| refused.sent), Err(0));
    assert_eq!((values, drain(&mut reader)), (vec![12], vec![8, 9, 10, 11]));
}

#[test]
fn send_slice_keeps_order_and_reports_count_on_error() {
    for single in [true, false] {
        let builder = new_topic().capacity(8);
        let builder = if single { builder.single_producer() } else { builder };
        let topic = builder.create().expect("a topic");
        let mut reader = topic.consumer();
        let mut producer = topic.producer().expect("a producer");
        producer.send_slice(&[0, 1, 2]).expect("capacity");
        assert_eq!(drain(&mut reader), [0, 1, 2]);
        let values = Vec::from_iter(0..100_u32);
        let sending = thread::spawn(move || (producer.send_slice(&values), producer));
        let read: Vec<_> = (0..100).map(|_| reader.recv().expect("sent")).collect();
        let (sent, mut producer) = join_thread("the slice is sent", sending);
        assert_eq!((sent, read), (Ok(()), Vec::from_iter(0..100)));

        // The topic is closed while the sender waits. The values already sent can be read, and the error gives their
        // count.
        let values = Vec::from_iter(0..20_u32);
        let sending = thread::spawn(move || (producer.send_slice(&values), producer));
        wait_until("the ring is full", || topic.metrics().depth == 8);
        topic.close();
        let (sent, _) = join_thread("the sender sees the close", sending);
        assert_eq!(sent, Err(SendSliceError { sent: 8, refused: SendErrorKind::Closed(topic.name().clone()) }));
        assert_eq!(drain(&mut reader), Vec::from_iter(0..8));
    }
}

#[test]
fn idle_producer_reservation_is_bounded_and_released_on_drop() {
    let sent_until_full = |topic: &Topic<u32>| {
        let mut producer = topic.producer().expect("a producer");
        (0..).find(|value| producer.try_send(*value).is_err()).expect("it fills")
    };
    for (capacity, ahead) in [(1024, 64), (4096, 64), (256, 16), (8, 1)] {
        let topic = topic::<u32>(capacity);
        let _reader = topic.consumer();
        let mut idle = topic.producer().expect("a producer");
        idle.send(0).expect("capacity");
        let all = capacity as u32 - 1;
        let sent = sent_until_full(&topic);
        assert!((all - (ahead - 1)..=all).contains(&sent), "{sent} of {all} sent while another producer is idle");
        // The idle producer can still use the slots that it reserved.
        let own = (0..).find(|value| idle.try_send(*value).is_err()).expect("it fills");
        assert_eq!(sent + own, all);
        assert_eq!(topic.metrics().depth, capacity as u64);
    }
    let topic = topic::<u32>(1024);
    let _reader = topic.consumer();
    let mut idle = topic.producer().expect("a producer");
    idle.send(0).expect("capacity");
    let sent = sent_until_full(&topic);
    drop(idle);
    assert_eq!(sent + sent_until_full(&topic), 1023, "the reserved slots are released");
}

#[test]
fn reject_policy_reserves_no_slots_so_full_is_exact() {
    let topic = new_topic().capacity(1024).on_full(OnFull::Reject).create().expect("a topic");
    let _reader = topic.consumer();
    let mut producers = [(); 3].map(|()| topic.producer().expect("a producer"));
    for value in 0..1024 {
        producers[value % 3].send(value).expect("capacity");
    }
    for producer in &mut producers {
        assert!(producer.send(0).expect_err("full").is_full());
    }
}

#[test]
fn single_producer_topic_rejects_second_producer() {
    let topic = new_topic().capacity(8).single_producer().create().expect("a topic");
    let mut reader = topic.consumer();
    let mut first = topic.producer().expect("the first");
    let refusal = topic.producer().expect_err("the second");
    assert!(matches!(&refusal, Error::ProducerInUse { topic } if topic == "t"), "{refusal}");
    assert!(refusal.is_retriable());
    first.send(0).expect("capacity");
    drop(first);
    let mut second = topic.producer().expect("the first has left");
    (1..8).for_each(|value| second.try_send(value).expect("the first released its slots"));
    assert!(second.try_send(8).expect_err("full").is_full());
    topic.producer().expect_err("the second still exists");
    assert_eq!(drain(&mut reader), Vec::from_iter(0..8));
}

#[test]
fn closed_topic_rejects_new_producers() {
    let topic = topic::<u32>(2);
    let producer = topic.producer().expect("open");
    assert!(!producer.is_closed());
    topic.close();
    let refusal = topic.producer().expect_err("closed");
    assert!(matches!(&refusal, Error::TopicClosed { topic } if topic == "t"), "{refusal}");
    assert!(producer.is_closed() && producer.try_clone().expect_err("closed").is_closed());
}

#[test]
fn cloned_producer_is_counted_and_keeps_topic_open() {
    let topic = topic::<u32>(8);
    let mut reader = topic.consumer();
    let mut one = topic.producer().expect("a producer");
    let mut two = one.try_clone().expect("another");
    assert_eq!((topic.metrics().producers, two.topic()), (2, topic.name()));
    drop(topic);
    one.send(1).expect("capacity");
    drop(one);
    two.send(2).expect("it is open");
    assert_eq!(drain(&mut reader), [1, 2]);
    drop(two);
    assert_eq!(reader.recv(), Err(RecvError::Closed), "no producer is left");

    let topic = new_topic::<u32>().single_producer().create().expect("a topic");
    let only = topic.producer().expect("the one");
    assert!(matches!(only.try_clone(), Err(Error::ProducerInUse { topic }) if topic == "t"));
}

// ── Reading with one consumer ──

#[test]
fn every_receive_method_sees_values_sent_after_joining() {
    let topic = topic::<String>(64);
    let mut producer = topic.producer().expect("a producer");
    producer.send("before".into()).expect("sent");
    let mut reader = topic.consumer();
    assert_eq!((reader.position(), reader.lag(), reader.missed()), (1, 0, 0));
    assert_eq!((reader.try_recv(), reader.recv_timeout(Duration::ZERO)), (Ok(None), Ok(None)));
    assert_eq!(reader.recv_timeout(SHORT_TIMEOUT), Ok(None));
    assert_eq!(reader.poll(Duration::ZERO, |_| unreachable!("nothing is there")), Ok(0));
    assert_eq!(reader.poll(SHORT_TIMEOUT, |_| unreachable!("nothing is there")), Ok(0));
    assert_eq!(poll_once(reader.recv_async()), None);

    let sent: Vec<_> = (0..20).map(|number| format!("v{number}")).collect();
    producer.send_batch(&mut sent.clone()).expect("sent");
    assert_eq!(reader.lag(), 20);
    let mut read = vec![reader.recv().expect("a value")];
    read.push(reader.try_recv().expect("a value").expect("a value"));
    read.push(reader.recv_timeout(FOREVER).expect("a value").expect("a value"));
    assert_eq!(reader.recv_with(|value| read.push(value.clone())), Ok(()));
    read.push(poll_once(reader.recv_async()).expect("a value").expect("a value"));
    assert_eq!((reader.position(), reader.lag()), (6, 15));
    assert_eq!(reader.recv_batch(&mut read, 0, FOREVER), Ok(0), "none were asked for");
    assert_eq!(reader.recv_batch(&mut read, 3, FOREVER), Ok(3));
    read.extend(reader.iter().take(2).map(|value| value.expect("nothing was missed")));
    assert_eq!(reader.poll(FOREVER, |value| read.push(value.clone())), Ok(10));
    assert_eq!((read, reader.position(), reader.lag()), (sent, 21, 0));
    assert_eq!(reader.recv_batch(&mut Vec::new(), usize::MAX, Duration::ZERO), Ok(0));
}

#[test]
fn poll_visits_at_most_256_values_or_one_if_lossy() {
    let topic = topic::<u32>(1024);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send_batch(&mut Vec::from_iter(0..600)).expect("sent");
    let mut read = Vec::new();
    for run in [256, 256, 88, 0] {
        assert_eq!(reader.poll(Duration::ZERO, |value| read.push(*value)), Ok(run));
    }
    assert_eq!(read, Vec::from_iter(0..600));
    // A lossy group gets one value at a time, because a borrowed value cannot be overwritten.
    let mut lossy = topic.consumer_builder().lossy().join();
    producer.send_slice(&[600, 601]).expect("capacity");
    assert_eq!(lossy.poll(Duration::ZERO, |value| read.push(*value)), Ok(1));
    assert_eq!(lossy.recv_batch(&mut read, 9, Duration::ZERO), Ok(1));
    assert_eq!(read, Vec::from_iter(0..602));
}

#[test]
fn every_blocking_receive_method_gets_the_next_value() {
    type Wait = fn(&mut headwater::memory::Consumer<u32>) -> u32;
    let ways: [Wait; 6] = [
        |reader| reader.recv().expect("sent"),
        |reader| reader.recv_timeout(Duration::MAX).expect("sent").expect("in time"),
        |reader| reader.recv_with(|value| *value).expect("sent"),
        |reader| {
            let mut last = 0;
            assert_eq!(reader.poll(FOREVER, |value| last = *value), Ok(1));
            last
        },
        |reader| {
            let mut values = Vec::new();
            assert_eq!(reader.recv_batch(&mut values, 9, FOREVER), Ok(1));
            values[0]
        },
        |reader| reader.iter().next().expect("not closed").expect("nothing missed"),
    ];
    for strategy in [WaitStrategy::Park, WaitStrategy::Yield, WaitStrategy::BusySpin] {
        let topic = new_topic().capacity(2).wait_strategy(strategy).create().expect("a topic");
        let mut producer = topic.producer().expect("a producer");
        let mut reader = topic.consumer();
        let reading = thread::spawn(move || ways.map(|wait| wait(&mut reader)));
        // Sends one value at a time, so that each method has to wait.
        for value in 1..=6 {
            wait_until("the value before was read", || topic.metrics().depth == 0);
            producer.send(value).expect("sent");
        }
        assert_eq!(join_thread("all were read", reading), [1, 2, 3, 4, 5, 6], "{strategy:?}");
    }
}

#[test]
fn blocked_reader_and_sender_park_and_are_woken() {
    let topic = topic::<u32>(2);
    let (mut reader, mut producer) = (topic.consumer(), topic.producer().expect("a producer"));
    let reading = spawn_asleep(move || (reader.recv(), reader));
    producer.send(7).expect("capacity");
    let (value, mut reader) = join_thread("the reader is woken", reading);
    assert_eq!(value, Ok(7));
    let sending = spawn_asleep(move || (0..3).for_each(|value| producer.send(value).expect("sent")));
    assert_eq!((topic.metrics().depth, reader.recv()), (2, Ok(0)));
    join_thread("the sender is woken", sending);
    assert_eq!(drain(&mut reader), [1, 2]);
}

#[test]
fn borrowed_value_is_never_overwritten() {
    for on_full in [OnFull::Block, OnFull::DropOldest] {
        let topic = new_topic().capacity(4).on_full(on_full).create().expect("a topic");
        let mut lossy = topic.consumer_builder().lossy().join();
        let mut producer = topic.producer().expect("a producer");
        producer.send(0_u32).expect("capacity");
        let seen = lossy.recv_with(|lent| {
            (1..4).for_each(|value| producer.try_send(value).expect("capacity"));
            for _ in 0..3 {
                let refused = producer.try_send(4).expect_err("the oldest value is borrowed");
                assert!(refused.is_full(), "{refused}");
            }
            *lent
        });
        assert_eq!(seen, Ok(0), "{on_full:?}");
        producer.try_send(4).expect("the borrow has ended");
        let mut read = Vec::new();
        let mut missed = 0;
        for value in lossy.try_iter() {
            value.map_or_else(|lagged| missed += lagged.missed, |value| read.push(value));
        }
        assert_eq!(missed + read.len() as u64, 4, "{on_full:?}");
        assert_eq!(read.last(), Some(&4));
    }
}

// ── Policies ──

#[test]
fn topic_without_groups_overwrites_oldest_under_any_policy() {
    for on_full in [OnFull::Block, OnFull::Reject, OnFull::DropOldest] {
        let topic = new_topic().capacity(16).on_full(on_full).create().expect("a topic");
        let mut producer = topic.producer().expect("a producer");
        for value in 0..100_u32 {
            producer.send(value).expect("no group blocks the sender");
        }
        let metrics = topic.metrics();
        assert_eq!((metrics.sent, metrics.groups.len(), metrics.blocked), (100, 0, Duration::ZERO));
        assert!((1..=16).contains(&metrics.depth), "{metrics:?}");
        let mut late = topic.consumer_builder().from_oldest().join();
        let kept = drain(&mut late);
        assert_eq!(kept, Vec::from_iter(100 - kept.len() as u32..100));
        assert_eq!(kept.len() as u64, metrics.depth);
        assert_eq!(drain(&mut topic.consumer()), [0; 0]);
        // Once there is a group, the configured policy applies.
        (0..16).for_each(|value| producer.try_send(value).expect("capacity"));
        assert_eq!(producer.try_send(16).is_err(), on_full != OnFull::DropOldest, "{on_full:?}");
    }
}

#[test]
fn drop_oldest_never_rejects_and_counts_missed_values_per_group() {
    let topic = new_topic().capacity(4).on_full(OnFull::DropOldest).create().expect("a topic");
    let (mut slow, mut fast) = (topic.consumer(), topic.group("fast").join());
    let mut producer = topic.producer().expect("a producer");
    let mut seen = Vec::new();
    for value in 0..10_u32 {
        producer.send(value).expect("never rejected");
        seen.push(fast.recv().expect("nothing was missed"));
    }
    assert_eq!(seen, Vec::from_iter(0..10));
    assert_eq!((slow.missed(), fast.missed()), (6, 0));
    assert_eq!(slow.recv(), Err(RecvError::Lagged(Lagged { missed: 6 })));
    assert_eq!(drain(&mut slow), [6, 7, 8, 9]);
    let dropped: Vec<_> = topic.metrics().groups.iter().map(|group| (group.name.clone(), group.dropped)).collect();
    assert!(dropped.contains(&(None, 6)) && dropped.contains(&(Some("fast".into()), 0)), "{dropped:?}");

    let error = Error::from(RecvError::Lagged(Lagged { missed: 6 }));
    assert!(matches!(error, Error::Lagged { missed: 6 }) && !error.is_closed() && error.is_retriable(), "{error}");
    assert!(Error::from(RecvError::Closed).is_closed() && RecvError::Closed.is_closed());
    assert!(!RecvError::from(Lagged { missed: 6 }).is_closed());
}

#[test]
fn every_receive_method_reports_lag_before_next_value() {
    type Read = fn(&mut headwater::memory::Consumer<u32>) -> Result<u32, RecvError>;
    let ways: [Read; 6] = [
        |reader| reader.recv(),
        |reader| reader.try_recv().map(|value| value.expect("a value")),
        |reader| reader.recv_timeout(FOREVER).map(|value| value.expect("a value")),
        |reader| {
            let mut first = None;
            reader.poll(FOREVER, |value| first = first.or(Some(*value)))?;
            Ok(first.expect("a value"))
        },
        |reader| {
            let mut values = Vec::new();
            reader.recv_batch(&mut values, 9, FOREVER)?;
            Ok(values[0])
        },
        |reader| poll_once(reader.recv_async()).expect("a value"),
    ];
    for (index, read) in ways.into_iter().enumerate() {
        let topic = new_topic().capacity(4).on_full(OnFull::DropOldest).create().expect("a topic");
        let mut reader = topic.consumer();
        topic.producer().expect("a producer").send_batch(&mut Vec::from_iter(0..7)).expect("never rejected");
        assert_eq!(read(&mut reader), Err(RecvError::Lagged(Lagged { missed: 3 })), "way {index}");
        assert_eq!(read(&mut reader), Ok(3), "way {index}");
    }
}

#[test]
fn open_fails_if_the_existing_topic_drops_values_that_the_named_settings_keep() {
    let broker = broker();
    let ticks = || broker.memory_topic::<u32>("ticks");
    let _ticks = ticks().capacity(64).on_full(OnFull::DropOldest).create().expect("created");
    for builder in [ticks().on_full(OnFull::Block), ticks().on_full(OnFull::Reject), ticks().capacity(128)] {
        assert_eq!(builder.open_or_create().expect_err("it drops values").kind(), "invalid_config");
    }
    for builder in [ticks(), ticks().capacity(32).on_full(OnFull::DropOldest)] {
        builder.open_or_create().expect("it keeps as much");
    }
}
