//! Memory queues. These tests guard against a value that is taken twice, is never taken, or is lost because the queue
//! had no consumer when it was sent.

use std::thread;
use std::time::Duration;

use headwater::memory::{Lagged, RecvError};
use headwater::{OnFull, SlotLayout};

use crate::memory_support::{DropTracker, SHORT_TIMEOUT, new_queue, poll_once, queue, take_all};
use crate::support::{FOREVER, join_thread};

#[test]
fn queue_without_consumers_keeps_values_and_fills_up() {
    let queue = queue::<u32>(4);
    let mut producer = queue.producer().expect("a producer");
    (0..4).for_each(|value| producer.try_send(value).expect("capacity"));
    assert!(producer.try_send(4).expect_err("full").is_full());
    let metrics = queue.metrics();
    assert_eq!((metrics.sent, metrics.depth, metrics.producers), (4, 4, 1));
    let [group] = &metrics.groups[..] else { panic!("{metrics:?}") };
    assert_eq!((&group.name, group.members, group.lag, group.dropped), (&None, 0, 4, 0));

    let mut taker = queue.consumer();
    assert_eq!((taker.lag(), taker.take()), (4, Ok(0)));
    drop(taker);
    // The queue keeps its position when it has no consumers.
    assert_eq!(take_all(&mut queue.consumer()), [1, 2, 3]);
    producer.try_send(4).expect("capacity");
    assert_eq!(queue.metrics().groups[0].lag, 1);
}

#[test]
fn queue_accepts_values_that_are_neither_clone_nor_sync() {
    struct OneOfItsKind(
        std::cell::Cell<u32>,
        #[expect(dead_code, reason = "only makes the value own an allocation")] Box<u32>,
    );
    let queue = queue::<OneOfItsKind>(4);
    let one = OneOfItsKind(std::cell::Cell::new(1), Box::new(1));
    queue.producer().expect("a producer").send(one).expect("capacity");
    let mut taker = queue.consumer();
    let taking = thread::spawn(move || taker.take().map(|value| value.0.get()));
    assert_eq!(join_thread("it is taken", taking), Ok(1));
}

#[test]
fn every_take_method_delivers_values_once_in_order() {
    let queue = queue::<u32>(64);
    let (mut one, mut two) = (queue.consumer(), queue.clone().consumer());
    let mut producer = queue.producer().expect("a producer");
    assert_eq!(
        (one.try_take(), one.take_timeout(Duration::ZERO), one.take_timeout(SHORT_TIMEOUT)),
        (Ok(None), Ok(None), Ok(None))
    );
    assert_eq!(one.take_batch(&mut Vec::new(), 9, SHORT_TIMEOUT), Ok(0));
    producer.send_batch(&mut Vec::from_iter(0..20)).expect("sent");
    let mut taken = vec![one.take().expect("a value")];
    taken.push(two.try_take().expect("a value").expect("a value"));
    taken.push(one.take_timeout(FOREVER).expect("a value").expect("a value"));
    assert_eq!(two.take_batch(&mut taken, 0, FOREVER), Ok(0));
    assert_eq!(two.take_batch(&mut taken, 3, FOREVER), Ok(3));
    taken.push(poll_once(one.take_async()).expect("a value").expect("a value"));
    taken.extend(two.iter().take(2));
    assert_eq!(taken, Vec::from_iter(0..9));
    // A batch is at most the consumer's fair share.
    let count = one.take_batch(&mut taken, usize::MAX, FOREVER).expect("a value");
    assert!((1..=11).contains(&count), "{count}");
    taken.extend(take_all(&mut two));
    assert_eq!(taken, Vec::from_iter(0..20));
}

#[test]
fn drop_oldest_queue_counts_drops_and_iterator_skips_gap() {
    let scales = DropTracker::default();
    let queue = new_queue().capacity(4).on_full(OnFull::DropOldest).create().expect("a queue");
    let mut producer = queue.producer().expect("a producer");
    for number in 0..7 {
        producer.send(scales.value(number)).expect("never rejected");
        assert_eq!(scales.alive(), (number as i64 + 1).min(4), "the oldest is dropped at once");
    }
    assert_eq!(queue.metrics().groups[0].dropped, 3);
    let mut taker = queue.consumer();
    let Err(lagged) = taker.take() else { panic!("three were dropped") };
    assert_eq!(lagged, RecvError::Lagged(Lagged { missed: 3 }));
    assert_eq!(taker.take().map(|load| load.number), Ok(3));
    (7..10).for_each(|number| producer.send(scales.value(number)).expect("never rejected"));
    queue.close();
    let left: Vec<_> = taker.iter().map(|load| load.number).collect();
    assert_eq!(left.last(), Some(&9));
    assert_eq!(left.len() as u64 + 1 + queue.metrics().groups[0].dropped, 10);
    assert_eq!(scales.alive(), 0);
}

#[test]
fn try_iter_ends_when_empty_and_resumes_later() {
    let queue = new_queue::<u32>().capacity(4).on_full(OnFull::DropOldest).create().expect("a queue");
    let mut producer = queue.producer().expect("a producer");
    let mut taker = queue.consumer();
    assert_eq!(taker.try_iter().next(), None);
    (0..6).for_each(|value| producer.send(value).expect("never rejected"));
    assert_eq!(taker.try_iter().collect::<Vec<_>>(), [2, 3, 4, 5], "the gap is skipped");
    producer.send(6).expect("capacity");
    queue.close();
    assert_eq!((taker.try_iter().collect::<Vec<_>>(), taker.try_iter().next()), (vec![6], None));
}

#[test]
fn queue_iterator_ends_permanently_when_closed_and_empty() {
    let queue = queue::<u32>(4);
    queue.producer().expect("a producer").send_slice(&[1, 2]).expect("capacity");
    queue.close();
    assert!(queue.is_closed());
    let mut taker = queue.consumer();
    let mut iter = taker.iter();
    assert_eq!((iter.next(), iter.next(), iter.next(), iter.next()), (Some(1), Some(2), None, None));
    assert_eq!((taker.take(), taker.try_take()), (Err(RecvError::Closed), Err(RecvError::Closed)));
    assert_eq!(taker.take_timeout(FOREVER), Err(RecvError::Closed));
    assert_eq!(taker.take_batch(&mut Vec::new(), 1, FOREVER), Err(RecvError::Closed));
}

#[test]
fn take_batch_respects_max_with_prefetched_values() {
    let queue = queue::<u32>(64);
    let (mut taker, mut other) = (queue.consumer_with_prefetch(8), queue.consumer());
    queue.producer().expect("a producer").send_batch(&mut Vec::from_iter(0..20)).expect("capacity");
    assert_eq!(taker.take(), Ok(0));
    let mut batch = Vec::new();
    for (max, count) in [(2, 2), (usize::MAX, 5), (3, 3), (usize::MAX, 4)] {
        assert_eq!(taker.take_batch(&mut batch, max, Duration::ZERO), Ok(count), "{max}");
    }
    assert_eq!(batch, Vec::from_iter(1..15));
    assert_eq!(take_all(&mut other), Vec::from_iter(15..20));
}

#[test]
fn only_consumer_prefetches_and_returns_values_when_another_joins() {
    for (layout, prefetch) in [(None, 1), (Some(SlotLayout::Dense), 1), (Some(SlotLayout::Stamped), 9)] {
        let builder = new_queue().capacity(64);
        let builder = match layout {
            Some(layout) => builder.layout(layout),
            None => builder.single_producer(),
        };
        let queue = builder.create().expect("a queue");
        let mut alone = queue.consumer_with_prefetch(prefetch);
        let mut producer = queue.producer().expect("a producer");
        producer.send_batch(&mut Vec::from_iter(0..40)).expect("capacity");
        assert_eq!((alone.take(), alone.try_take()), (Ok(0), Ok(Some(1))));
        // Prefetched values still count towards lag and depth.
        assert_eq!((alone.lag(), queue.metrics().groups[0].lag, queue.metrics().depth), (38, 38, 38));
        let mut other = queue.consumer();
        assert_eq!((other.take(), alone.take(), other.take()), (Ok(2), Ok(3), Ok(if prefetch == 1 { 4 } else { 12 })));
        drop(alone);
        let taken = take_all(&mut other);
        assert_eq!(taken.len(), 35, "{taken:?}");
        assert_eq!((other.lag(), queue.metrics().depth), (0, 0));
        // The remaining consumer prefetches in turn, and also returns its values.
        producer.send_batch(&mut Vec::from_iter(40..100)).expect("capacity");
        assert_eq!(other.take(), Ok(40));
        assert_eq!(queue.consumer().take(), Ok(41), "a new consumer gets the next value");
        assert_eq!(take_all(&mut other), Vec::from_iter(42..100));
    }
}
