//! Closing memory topics, and wake-ups under load. These tests guard against a sender or reader that sleeps forever, an
//! accepted value that is never read, and a rejected value that is read anyway.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use headwater::memory::{Builder, Consumer, Producer, RecvError, Topic};
use headwater::{MemoryRetention, OnFull, SlotLayout, WaitStrategy};

use crate::memory_support::{DropTracker, broker, drain, new_topic, read_to_end, topic};
use crate::support::{FOREVER, TEST_TIMEOUT, block_on, join_progressing, join_thread, wait_until};

// ── Closing ──

#[test]
fn every_group_drains_closed_topic_before_closed_error() {
    let topic = topic::<u32>(8);
    let (mut behind, mut ahead) = (topic.consumer(), topic.group("g").join());
    let mut producer = topic.producer().expect("a producer");
    producer.send_slice(&[0, 1, 2]).expect("capacity");
    assert_eq!(drain(&mut ahead), [0, 1, 2]);
    assert!(!topic.is_closed());
    topic.clone().close();
    topic.close();
    assert!(topic.is_closed());
    assert_eq!(producer.send(3).expect_err("closed").into_inner(), 3);
    assert_eq!(producer.try_send(3).expect_err("closed").into_inner(), 3);
    assert_eq!(ahead.recv(), Err(RecvError::Closed));
    assert_eq!(behind.iter().collect::<Vec<_>>(), [Ok(0), Ok(1), Ok(2)]);
    // Every receive method reports the close, on every call.
    for reader in [&mut behind, &mut ahead] {
        assert_eq!(reader.recv(), Err(RecvError::Closed));
        assert_eq!(reader.try_recv(), Err(RecvError::Closed));
        assert_eq!(reader.recv_timeout(FOREVER), Err(RecvError::Closed));
        assert_eq!(reader.recv_with(|value| *value), Err(RecvError::Closed));
        assert_eq!(reader.poll(FOREVER, |_| ()), Err(RecvError::Closed));
        assert_eq!(reader.recv_batch(&mut Vec::new(), 1, FOREVER), Err(RecvError::Closed));
        assert_eq!(block_on(reader.recv_async()), Err(RecvError::Closed));
        assert_eq!((reader.iter().next(), reader.try_iter().next(), reader.lag()), (None, None, 0));
    }
    // Further sends change nothing, even if the producer still has reserved slots.
    (0..100).for_each(|value| assert!(producer.send(value).is_err()));
    assert_eq!((topic.metrics().sent, behind.recv()), (3, Err(RecvError::Closed)));
}

#[test]
fn close_wakes_all_waiters_and_returns_unsent_values() {
    for strategy in [WaitStrategy::Park, WaitStrategy::Yield, WaitStrategy::BusySpin] {
        let topic = new_topic().capacity(2).wait_strategy(strategy).create().expect("a topic");
        let reader = topic.consumer();
        let mut first = topic.producer().expect("a producer");
        first.send_slice(&[1, 2]).expect("capacity");
        let started = Arc::new(AtomicUsize::new(0));
        let senders: Vec<_> = (0..4_u32)
            .map(|way| {
                let (mut producer, started) = (topic.producer().expect("a producer"), Arc::clone(&started));
                thread::spawn(move || {
                    started.fetch_add(1, Ordering::SeqCst);
                    match way {
                        0 => producer.send(10).expect_err("closed").into_inner(),
                        1 => producer.send_timeout(11, TEST_TIMEOUT).expect_err("closed").into_inner(),
                        2 => block_on(producer.send_async(12)).expect_err("closed").into_inner(),
                        _ => {
                            let mut batch = vec![13, 14];
                            assert!(producer.send_batch(&mut batch).expect_err("closed").is_closed());
                            batch[0]
                        }
                    }
                })
            })
            .collect();
        // This consumer is caught up, so it blocks until the close.
        let mut waiting = topic.consumer();
        let readers = [
            thread::spawn(move || waiting.recv()),
            thread::spawn({
                let mut waiting = topic.group("g").join();
                move || block_on(waiting.recv_async())
            }),
        ];
        wait_until("all senders have started", || started.load(Ordering::SeqCst) == 4);
        thread::sleep(Duration::from_millis(2));
        topic.close();
        let back: Vec<_> = senders.into_iter().map(|sender| join_thread("a sender sees the close", sender)).collect();
        assert_eq!(back, [10, 11, 12, 13]);
        for reader in readers {
            assert_eq!(join_thread("a reader sees the close", reader), Err(RecvError::Closed));
        }
        let mut reader = reader;
        assert_eq!(read_to_end(&mut reader), (vec![1, 2], 0), "{strategy:?}");
    }
}

#[test]
fn closing_the_broker_closes_its_memory_topics() {
    let broker = broker();
    let topic = broker.memory_topic::<u32>("t").create().expect("a topic");
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send(1).expect("capacity");
    let waiting = thread::spawn({
        let mut waiting = topic.consumer();
        move || waiting.recv()
    });
    let other = broker.clone();
    broker.close(TEST_TIMEOUT).expect("it closes");
    assert_eq!(join_thread("the waiter sees the close", waiting), Err(RecvError::Closed));
    assert!(topic.is_closed());
    assert!(producer.send(2).expect_err("closed").is_closed());
    assert_eq!((reader.recv(), reader.recv()), (Ok(1), Err(RecvError::Closed)));
    assert_eq!(other.memory_topics(), []);
    for refusal in [
        other.memory_topic::<u32>("t").open().expect_err("closed"),
        other.memory_topic::<u32>("t").create().expect_err("closed"),
        other.memory_topic::<u32>("new").open_or_create().expect_err("closed"),
    ] {
        assert!(refusal.is_closed(), "{refusal}");
    }
    assert!(topic.producer().expect_err("closed").is_closed());
    block_on(other.close_async()).expect("closed already");
}

#[test]
fn close_after_producers_closes_when_last_producer_drops() {
    let topic = new_topic().capacity(4).close_after_producers().create().expect("a topic");
    let mut reader = topic.consumer();
    assert_eq!(reader.try_recv(), Ok(None), "open for the first producer");
    let (mut one, two) = (topic.producer().expect("a producer"), topic.producer().expect("two"));
    one.send(1).expect("capacity");
    drop(one);
    assert!(!topic.is_closed());
    let reading = thread::spawn(move || read_to_end(&mut reader));
    drop(two);
    assert_eq!(join_thread("the reader ends", reading), (vec![1], 0));
    assert!(topic.is_closed() && topic.producer().expect_err("closed").is_closed());
}

#[test]
fn close_is_allowed_from_callback_and_value_drop() {
    struct Last(Topic<Last>, DropTracker);
    impl Drop for Last {
        fn drop(&mut self) {
            self.0.close();
            self.0.metrics();
            drop(self.1.value(0));
        }
    }
    let scales = DropTracker::default();
    let topic = new_topic().capacity(2).keep(MemoryRetention::UntilConsumed).create().expect("a topic");
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send(Last(topic.clone(), scales.clone())).expect("capacity");
    reader.recv_with(|_| assert!(!topic.is_closed())).expect("a value");
    assert!(topic.is_closed(), "closed by the drop of the consumed value");

    let topic = crate::memory_support::topic::<u32>(4);
    let mut reader = topic.consumer();
    topic.producer().expect("a producer").send_slice(&[1, 2, 3]).expect("capacity");
    let mut visited = 0;
    assert_eq!(
        reader.poll(Duration::ZERO, |value| {
            topic.close();
            visited += value
        }),
        Ok(3)
    );
    assert_eq!((visited, reader.recv()), (6, Err(RecvError::Closed)));
}

// ── Closing under load ──

/// Sends from one thread per producer until the topic is closed. Returns the accepted values and the rejected values.
fn send_until_closed(producers: Vec<Producer<u64>>) -> (BTreeSet<u64>, BTreeSet<u64>) {
    let send = |sender: u64, mut producer: Producer<u64>| {
        move || {
            let (mut accepted, mut refused) = (Vec::new(), Vec::new());
            for turn in 0.. {
                let value = sender << 32 | turn << 4;
                match turn % 5 {
                    0 => match producer.send(value) {
                        Ok(()) => accepted.push(value),
                        Err(error) => refused.push(error.into_inner()),
                    },
                    1 => match block_on(producer.send_async(value)) {
                        Ok(()) => accepted.push(value),
                        Err(error) => refused.push(error.into_inner()),
                    },
                    2 => match producer.send_with(|| value) {
                        Ok(()) => accepted.push(value),
                        Err(_) => refused.push(value),
                    },
                    3 => {
                        let all = [value, value + 1, value + 2];
                        let outcome = producer.send_slice(&all);
                        let sent = outcome.as_ref().map_or_else(|error| error.sent, |()| all.len());
                        accepted.extend(&all[..sent]);
                        refused.extend(&all[sent..]);
                    }
                    _ => {
                        let mut batch = Vec::from_iter(value..value + 10);
                        let all = batch.clone();
                        if producer.send_batch(&mut batch).is_ok() {
                            assert!(batch.is_empty(), "{batch:?}");
                        }
                        assert_eq!(batch, all[all.len() - batch.len()..], "the unsent values are a suffix");
                        accepted.extend(&all[..all.len() - batch.len()]);
                        refused.extend(batch);
                    }
                }
                if !refused.is_empty() {
                    return (accepted, refused);
                }
            }
            unreachable!("the close ends the loop")
        }
    };
    let senders: Vec<_> =
        (0..).zip(producers).map(|(sender, producer)| thread::spawn(send(sender, producer))).collect();
    let (mut accepted, mut refused) = (BTreeSet::new(), BTreeSet::new());
    for sender in senders {
        let (of_one, back) = join_thread("a sender ends", sender);
        assert!(of_one.is_sorted());
        accepted.extend(of_one);
        refused.extend(back);
    }
    (accepted, refused)
}

fn with_layout(builder: Builder<u64>, layout: Option<SlotLayout>) -> Builder<u64> {
    match layout {
        Some(layout) => builder.layout(layout),
        None => builder.single_producer(),
    }
}

#[test]
fn close_under_load_delivers_exactly_accepted_values_to_each_group() {
    for round in 0..24 {
        let layout = [Some(SlotLayout::Dense), Some(SlotLayout::Stamped), None][round % 3];
        let keep = if round % 4 < 2 { MemoryRetention::UntilOverwritten } else { MemoryRetention::UntilConsumed };
        let builder = new_topic().capacity([2, 8, 64, 1024][round % 4]).keep(keep);
        let topic = with_layout(builder, layout).create().expect("a topic");
        let mut alone = topic.consumer();
        let members = [topic.group("g").join(), topic.group("g").prefetch(4).join()];
        let reading_alone = thread::spawn({
            let topic = topic.clone();
            move || {
                let mut values = Vec::new();
                while let Ok(value) = alone.recv() {
                    values.push(value);
                    if values.len() == 40 + round * 20 {
                        topic.close();
                    }
                }
                values
            }
        });
        type Read = fn(&mut Consumer<u64>, &mut Vec<u64>) -> bool;
        let ways: [Read; 2] = [
            |reader, values| reader.poll(TEST_TIMEOUT, |value| values.push(*value)).is_ok(),
            |reader, values| block_on(reader.recv_async()).map(|value| values.push(value)).is_ok(),
        ];
        let reading_shared: Vec<JoinHandle<Vec<u64>>> = members
            .into_iter()
            .zip(ways)
            .map(|(mut member, read)| {
                thread::spawn(move || {
                    let mut values = Vec::new();
                    while read(&mut member, &mut values) {}
                    values
                })
            })
            .collect();
        let senders = if layout.is_some() { 4 } else { 1 };
        let (accepted, refused) =
            send_until_closed((0..senders).map(|_| topic.producer().expect("a producer")).collect());
        assert!(accepted.is_disjoint(&refused));

        let values = join_thread("the reader ends", reading_alone);
        for sender in 0..senders {
            let of_one = values.iter().filter(|value| **value >> 32 == sender);
            assert!(of_one.is_sorted(), "round {round}: out of order");
        }
        let shared: Vec<u64> =
            reading_shared.into_iter().flat_map(|reader| join_thread("a member ends", reader)).collect();
        for (who, values) in [("alone", values), ("shared", shared)] {
            let read: BTreeSet<_> = values.iter().copied().collect();
            assert_eq!(read.len(), values.len(), "round {round}, {who}: a value was read twice");
            let lost: Vec<_> = accepted.difference(&read).collect();
            assert!(lost.is_empty(), "round {round}, {who}: accepted, and never read: {lost:?}");
            let ghosts: Vec<_> = read.difference(&accepted).collect();
            assert!(ghosts.is_empty(), "round {round}, {who}: rejected, but read: {ghosts:?}");
        }
        assert_eq!(topic.metrics().sent, accepted.len() as u64, "round {round}");
    }
}

#[test]
fn group_closed_under_load_gets_exactly_accepted_values() {
    for round in 0..16 {
        let on_full = if round % 2 == 0 { OnFull::Block } else { OnFull::DropOldest };
        let topic = new_topic::<u64>().capacity([2, 8, 64, 256][round % 4]).on_full(on_full).create().expect("a topic");
        // The group outlasts its other members.
        let idle = topic.group("g").join();
        let takers: Vec<_> = (0..3)
            .map(|taker| {
                let mut consumer = topic.group("g").prefetch(1 + taker * 3).join();
                let topic = topic.clone();
                thread::spawn(move || {
                    let (mut values, mut missed) = (Vec::new(), 0);
                    loop {
                        let taken = match taker {
                            0 => consumer.recv().map(|value| values.push(value)),
                            1 => consumer.recv_batch(&mut values, 5, TEST_TIMEOUT).map(|_| ()),
                            _ => block_on(consumer.recv_async()).map(|value| values.push(value)),
                        };
                        match taken {
                            Ok(()) => {}
                            Err(RecvError::Lagged(lagged)) => missed += lagged.missed,
                            Err(RecvError::Closed) => return (values, missed),
                        }
                        if values.len() >= 30 + round * 10 {
                            topic.close();
                        }
                    }
                })
            })
            .collect();
        let (accepted, refused) = send_until_closed((0..4).map(|_| topic.producer().expect("a producer")).collect());
        let (mut taken, mut missed) = (Vec::new(), 0);
        for taker in takers {
            let (values, missed_by_one) = join_thread("a taker ends", taker);
            taken.extend(values);
            missed += missed_by_one;
        }
        let once: BTreeSet<_> = taken.iter().copied().collect();
        assert_eq!(once.len(), taken.len(), "round {round}: taken twice");
        assert!(once.is_subset(&accepted) && once.is_disjoint(&refused), "round {round}");
        assert_eq!(once.len() as u64 + missed, accepted.len() as u64, "round {round}: {on_full:?}");
        assert_eq!(missed, idle.missed());
        assert!(missed == 0 || on_full == OnFull::DropOldest);
    }
}

#[test]
fn under_load_every_value_is_dropped_once() {
    for keep in [MemoryRetention::UntilOverwritten, MemoryRetention::UntilConsumed] {
        let scales = DropTracker::default();
        let sender = |mut producer: Producer<crate::memory_support::TrackedValue>, scales: &DropTracker| {
            let scales = scales.clone();
            thread::spawn(move || (0..).take_while(|number| producer.send(scales.value(*number)).is_ok()).count())
        };
        let topic = new_topic().capacity(8).keep(keep).create().expect("a topic");
        let mut readers = [topic.consumer(), topic.group("g").prefetch(4).join(), topic.consumer()];
        let senders = [(); 3].map(|()| sender(topic.producer().expect("a producer"), &scales));
        for turn in 0..500 {
            readers.iter_mut().for_each(|reader| drop(reader.recv().expect("open")));
            assert!(keep == MemoryRetention::UntilOverwritten || turn % 50 > 0 || scales.alive() <= 8 + 4);
        }
        topic.close();
        let sent: usize = senders.into_iter().map(|sender| join_thread("a sender ends", sender)).sum();
        assert!(sent >= 500);
        drop((readers, topic));
        assert_eq!(scales.alive(), 0, "{keep:?}");
    }
}

// ── Wake-ups ──

#[test]
fn no_wake_up_is_lost_with_more_threads_than_cores() {
    const EACH: u64 = 700;
    for layout in [SlotLayout::Dense, SlotLayout::Stamped] {
        let topic = new_topic::<u64>().capacity(2).layout(layout).create().expect("a topic");
        let read = Arc::new(AtomicUsize::new(0));
        let readers: Vec<_> = (0..6)
            .map(|way| {
                let mut member = topic.group("g").join();
                let (topic, read) = (topic.clone(), Arc::clone(&read));
                thread::spawn(move || {
                    let mut sum = 0;
                    loop {
                        let value = match way % 3 {
                            0 => member.recv(),
                            1 => block_on(member.recv_async()),
                            _ => member.recv_timeout(TEST_TIMEOUT).map(|value| value.expect("a wake-up was lost")),
                        };
                        match value {
                            Ok(value) => sum += value,
                            Err(RecvError::Closed) => return sum,
                            Err(lagged) => panic!("{lagged}"),
                        }
                        if read.fetch_add(1, Ordering::SeqCst) + 1 == 6 * EACH as usize {
                            topic.close();
                        }
                    }
                })
            })
            .collect();
        let senders: Vec<_> = (0..6)
            .map(|way| {
                let mut producer = topic.producer().expect("a producer");
                thread::spawn(move || {
                    for value in 1..=EACH {
                        match way % 3 {
                            0 => producer.send(value).expect("open"),
                            1 => block_on(producer.send_async(value)).expect("open"),
                            _ => producer.send_timeout(value, TEST_TIMEOUT).expect("a wake-up was lost"),
                        }
                    }
                })
            })
            .collect();
        senders.into_iter().for_each(|sender| join_progressing("a sender ends", sender, || topic.metrics().sent));
        let sum: u64 = readers.into_iter().map(|reader| join_thread("a reader ends", reader)).sum();
        assert_eq!(sum, 6 * EACH * (EACH + 1) / 2, "{layout:?}");
    }
}

#[test]
fn ping_pong_loses_no_value_under_any_wait_strategy() {
    for (strategy, turns) in [(WaitStrategy::Park, 5_000), (WaitStrategy::Yield, 2_000), (WaitStrategy::BusySpin, 20)] {
        for single in [false, true] {
            let new = || {
                let builder = new_topic::<u64>().capacity(2).wait_strategy(strategy);
                if single { builder.single_producer() } else { builder }.create().expect("a topic")
            };
            let (there, back) = (new(), new());
            let (mut to, mut from) = (there.producer().expect("a producer"), back.consumer());
            let (mut their_from, mut their_to) = (there.consumer(), back.producer().expect("a producer"));
            let echo = thread::spawn(move || {
                while let Ok(value) = their_from.recv() {
                    their_to.send(value + 1).expect("open");
                }
            });
            let asking = thread::spawn(move || {
                for turn in 0..turns {
                    to.send(turn).expect("open");
                    assert_eq!(from.recv(), Ok(turn + 1));
                }
                there.close();
            });
            join_progressing(&format!("the next turn with {strategy:?}"), asking, || back.metrics().sent);
            join_thread("the echo ends", echo);
        }
    }
}

#[test]
fn send_needs_no_consumer() -> anyhow::Result<()> {
    let mut producer = headwater::Broker::in_memory()?.memory_topic("ticks").capacity(2).create()?.producer()?;
    Ok(producer.send_slice(&[1, 2, 3])?)
}

#[test]
fn option_closes_a_topic_after_its_last_consumer() -> anyhow::Result<()> {
    let broker = headwater::Broker::in_memory()?;
    let topic = broker.memory_topic("ticks").close_after_consumers().create()?;
    let mut producer = topic.producer()?;
    let consumer = topic.consumer();
    drop(topic.consumer());
    let value = Arc::new(());
    producer.send(value.clone())?;
    let closed = crate::waiting::Waiter::new(producer.closed());
    assert_eq!(consumer.into_iter().take(1).count(), 1);
    assert!(closed.is_woken() && topic.is_closed());
    drop(closed);
    drop((topic, producer));
    assert_eq!(Arc::strong_count(&value), 1, "the broker should have released the topic");
    Ok(())
}

#[test]
fn topic_that_closes_after_its_consumers_drops_the_unread_values() -> anyhow::Result<()> {
    let topic = new_topic().keep(MemoryRetention::UntilConsumed).close_after_consumers().create()?;
    let consumer = topic.consumer();
    let value = Arc::new(());
    topic.producer()?.send(value.clone())?;
    drop(consumer);
    assert_eq!(Arc::strong_count(&value), 1);
    Ok(())
}
