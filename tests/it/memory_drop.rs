//! Dropping the values of memory topics, and panics in user code. These tests guard against a value that is never
//! released, a value that is dropped twice, and a topic that stalls after a panic in `clone`.

use std::thread;
use std::time::Duration;

use headwater::memory::RecvError;
use headwater::{MemoryRetention, SlotLayout};

use crate::memory_support::{DropTracker, broker, drain, expect_panic, new_topic, poll_once, topic};
use crate::support::{FOREVER, join_thread};

#[test]
fn value_is_dropped_when_overwritten() {
    let scales = DropTracker::default();
    let topic = topic(4);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    for number in 0..10 {
        producer.send(scales.value(number)).expect("capacity");
        assert_eq!(reader.recv_with(|load| load.number), Ok(number));
        assert_eq!(scales.alive(), (number as i64 + 1).min(4), "after {number}");
    }
    drop((reader, producer));
    assert_eq!(scales.alive(), 4, "values are kept for late consumers");
    drop(topic);
    assert_eq!(scales.alive(), 0);
}

#[test]
fn until_consumed_drops_value_after_last_group_reads_it() {
    let scales = DropTracker::default();
    let topic = new_topic().capacity(4).keep(MemoryRetention::UntilConsumed).create().expect("a topic");
    let (mut one, mut two) = (topic.consumer(), topic.group("two").join());
    let mut producer = topic.producer().expect("a producer");
    for number in 0..3 {
        producer.send(scales.value(number)).expect("capacity");
    }
    one.recv_with(|_| ()).expect("a value");
    assert_eq!(scales.alive(), 3, "the other group has not read it");
    two.recv_with(|_| assert_eq!(scales.alive(), 3, "the value is borrowed")).expect("a value");
    assert_eq!(scales.alive(), 2);
    assert_eq!(two.poll(Duration::ZERO, |_| ()), Ok(2));
    assert_eq!(scales.alive(), 2, "the first group has not read them");
    // No group is left that has not read the values.
    drop(one);
    assert_eq!(scales.alive(), 0);

    // A new group that starts at the oldest value does not see values that were already consumed.
    producer.send(scales.value(3)).expect("capacity");
    two.recv_with(|_| ()).expect("a value");
    let mut late = topic.consumer_builder().from_oldest().join();
    assert!(late.try_recv().expect("open").is_none());
    assert_eq!(scales.alive(), 0);
}

#[test]
fn values_are_dropped_with_last_handle_in_any_order() {
    // All drop orders of broker, topic, producer, and a consumer that has read some values and prefetched more.
    let orders: Vec<[usize; 4]> = (0..256)
        .map(|code| [code / 64, code / 16 % 4, code / 4 % 4, code % 4])
        .filter(|order| (0..4).all(|part| order.contains(&part)))
        .collect();
    assert_eq!(orders.len(), 24);
    for (order, keep) in orders.iter().flat_map(|order| [(order, Some(MemoryRetention::UntilConsumed)), (order, None)])
    {
        let scales = DropTracker::default();
        let broker = broker();
        let builder = broker.memory_topic("t").capacity(8).keep(keep.unwrap_or_default());
        let topic = builder.create().expect("a topic");
        let mut reader = topic.group("g").prefetch(4).join();
        let mut producer = topic.producer().expect("a producer");
        for number in 0..14 {
            producer.send(scales.value(number)).expect("capacity");
            reader.recv_with(|load| assert_eq!(load.number, number)).expect("a value");
        }
        (14..20).for_each(|number| producer.send(scales.value(number)).expect("capacity"));
        reader.recv_with(|_| ()).expect("a value");
        let (mut broker, mut topic, mut producer, mut reader) =
            (Some(broker), Some(topic), Some(producer), Some(reader));
        for part in order {
            assert!(scales.alive() >= 5, "{order:?}: values dropped while a handle exists");
            match part {
                0 => drop(broker.take()),
                1 => drop(topic.take()),
                2 => drop(producer.take()),
                _ => drop(reader.take()),
            }
        }
        assert_eq!(scales.alive(), 0, "{order:?}, {keep:?}");
    }
}

#[test]
fn topic_stays_open_while_any_handle_can_send() {
    let broker = broker();
    let topic = broker.memory_topic::<u32>("t").create().expect("a topic");
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    assert_eq!(producer.topic().as_str(), "t");
    drop(broker);
    producer.send(1).expect("the topic is still open");
    drop(topic);
    producer.send(2).expect("the topic is still open");
    assert_eq!(reader.recv(), Ok(1));
    let reading = thread::spawn(move || (reader.recv(), reader.recv(), reader.recv()));
    drop(producer);
    let end = Err(RecvError::Closed);
    assert_eq!(join_thread("the reader sees the close", reading), (Ok(2), end, end));

    // Either the topic's handle or the broker is enough to keep the topic open.
    let broker = self::broker();
    let mut reader = broker.memory_topic::<u32>("t").create().expect("a topic").consumer();
    assert_eq!(reader.try_recv(), Ok(None));
    let topic = broker.memory_topic::<u32>("t").open().expect("it is open");
    drop(broker);
    topic.producer().expect("a producer").send(1).expect("open");
    drop(topic);
    assert_eq!((reader.recv(), reader.recv()), (Ok(1), end));
}

// ── Panics ──

#[test]
fn panic_in_send_with_leaves_topic_unchanged() {
    for (layout, single) in [(SlotLayout::Dense, false), (SlotLayout::Stamped, false), (SlotLayout::Dense, true)] {
        let builder = new_topic().capacity(4).layout(layout);
        let topic = if single { builder.single_producer() } else { builder }.create().expect("a topic");
        let mut reader = topic.consumer();
        let mut producer = topic.producer().expect("a producer");
        producer.send(0).expect("capacity");
        for _ in 0..10 {
            expect_panic("no value", || producer.send_with(|| panic!("no value")));
            expect_panic("no value", || producer.try_send_with(|| panic!("no value")));
        }
        assert_eq!((topic.metrics().sent, drain(&mut reader)), (1, vec![0]));
        // The producer can continue, with the full capacity.
        (1..5).for_each(|value| producer.try_send(value).expect("capacity"));
        assert!(producer.try_send(5).is_err());
        assert_eq!(drain(&mut reader), [1, 2, 3, 4]);
        // If the producer is dropped instead, other producers get its slots.
        expect_panic("no value", || producer.send_with(|| panic!("no value")));
        drop(producer);
        let mut producer = topic.producer().expect("a producer");
        (5..9).for_each(|value| producer.try_send(value).expect("capacity"));
        assert_eq!(drain(&mut reader), [5, 6, 7, 8]);
    }
}

#[test]
fn callback_panic_consumes_only_the_current_value() {
    let topic = topic::<u32>(16);
    let mut alone = topic.consumer();
    let mut members = [topic.group("g").prefetch(8).join(), topic.group("g").join()];
    let mut producer = topic.producer().expect("a producer");
    (0..16).for_each(|value| producer.send(value).expect("capacity"));
    expect_panic("at the first", || alone.recv_with(|_| panic!("at the first")));
    assert_eq!((alone.position(), alone.lag()), (1, 15));
    let mut visited = Vec::new();
    expect_panic("at the fifth", || {
        alone.poll(FOREVER, |value| {
            visited.push(*value);
            assert!(*value != 5, "at the fifth");
        })
    });
    assert_eq!(visited, [1, 2, 3, 4, 5]);
    assert_eq!(alone.poll(Duration::ZERO, |value| visited.push(*value)), Ok(10));
    assert_eq!(visited, Vec::from_iter(1..16));

    let [one, two] = &mut members;
    let mut visited = Vec::new();
    expect_panic("at the second", || {
        one.poll(FOREVER, |value| {
            visited.push(*value);
            assert!(*value != 1, "at the second");
        })
    });
    assert_eq!(visited, [0, 1]);
    // Each value that the first member had prefetched is still read, by one of the two members.
    visited.extend(drain(one));
    visited.extend(drain(two));
    visited.sort_unstable();
    assert_eq!(visited, Vec::from_iter(0..16));
    (16..32).for_each(|value| producer.try_send(value).expect("no value is still claimed"));
}

#[test]
fn value_whose_clone_panics_counts_as_read() {
    let scales = DropTracker::default();
    let topic = topic(8);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    (0..8).for_each(|number| producer.send(scales.value(number)).expect("capacity"));
    scales.panic_on_next_clone();
    expect_panic("a clone", || reader.recv());
    scales.panic_on_next_clone();
    expect_panic("a clone", || reader.try_recv());
    scales.panic_on_next_clone();
    expect_panic("a clone", || reader.recv_timeout(FOREVER));
    scales.panic_on_next_clone();
    expect_panic("a clone", || poll_once(reader.recv_async()));
    let mut values = Vec::new();
    scales.panic_on_next_clone();
    expect_panic("a clone", || reader.recv_batch(&mut values, 9, FOREVER));
    assert_eq!(values.len(), 0);
    assert_eq!(reader.recv_batch(&mut values, 9, FOREVER), Ok(3));
    assert_eq!(values.iter().map(|load| load.number).collect::<Vec<_>>(), [5, 6, 7]);
    assert_eq!(scales.alive(), 8 + 3);
    drop((values, reader, producer, topic));
    assert_eq!(scales.alive(), 0);
}

#[test]
fn drop_panic_of_overwritten_value_propagates_after_the_send() {
    let scales = DropTracker::default();
    let topic = topic(4);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    for number in 0..4 {
        producer.send(scales.panicking_value(number)).expect("capacity");
    }
    assert_eq!(reader.poll(Duration::ZERO, |_| ()), Ok(4));
    expect_panic("a drop", || producer.send(scales.value(4)));
    let mut batch = vec![scales.value(5), scales.value(6), scales.value(7)];
    while let left @ 1.. = batch.len() {
        expect_panic("a drop", || producer.send_batch(&mut batch));
        assert!(batch.len() < left, "some were sent");
    }
    let mut numbers = Vec::new();
    assert_eq!(reader.poll(Duration::ZERO, |load| numbers.push(load.number)), Ok(4));
    assert_eq!(numbers, [4, 5, 6, 7]);
    assert_eq!(scales.alive(), 4, "a value of the batch leaked");
    producer.send(scales.value(8)).expect("the producer still works");
    drop((reader, producer, topic));
    assert_eq!(scales.alive(), 0);
}

#[test]
fn drop_panic_of_consumed_value_does_not_stall_topic() {
    let scales = DropTracker::default();
    let topic = new_topic().capacity(4).keep(MemoryRetention::UntilConsumed).create().expect("a topic");
    let (mut one, mut two) = (topic.consumer(), topic.consumer());
    let mut producer = topic.producer().expect("a producer");
    (0..4).for_each(|number| producer.send(scales.panicking_value(number)).expect("capacity"));
    assert_eq!(one.poll(Duration::ZERO, |_| ()), Ok(4));
    expect_panic("a drop", || two.recv_with(|_| ()));
    assert_eq!((scales.alive(), two.lag()), (3, 3));
    // If the callback panics as well, its panic propagates and the process does not abort.
    expect_panic("the callback", || two.recv_with(|_| panic!("the callback")));
    assert_eq!((scales.alive(), two.lag()), (2, 2));
    // A value's drop can also panic while a consumer is being dropped.
    expect_panic("a drop", || drop(two));
    assert_eq!(scales.alive(), 0);
    (4..8).for_each(|number| producer.try_send(scales.value(number)).expect("all slots are free"));
    assert_eq!(one.poll(Duration::ZERO, |_| ()), Ok(4));
    assert_eq!(scales.alive(), 0);
}

#[test]
fn ring_drops_remaining_values_after_a_drop_panics() {
    let scales = DropTracker::default();
    let topic = topic(8);
    let mut producer = topic.producer().expect("a producer");
    for number in 0..5 {
        let value = if number % 2 == 0 { scales.value(number) } else { scales.panicking_value(number) };
        producer.send(value).expect("capacity");
    }
    drop(producer);
    assert_eq!(scales.alive(), 5);
    expect_panic("a drop", || drop(topic));
    assert_eq!(scales.alive(), 0);
}
