//! The async API of memory topics. These tests guard against losing a value with a cancelled future, losing a wake-up
//! to a cancelled task, and leaking wakers.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use headwater::OnFull;
use headwater::memory::{Lagged, RecvError};

use crate::memory_support::{DropTracker, drain, new_topic, poll_once, topic};
use crate::support::{CountingWaker, block_on, join_progressing, join_thread, wait_until};

#[test]
fn send_wakes_waiting_task() {
    let topic = topic::<u32>(4);
    let mut producer = topic.producer().expect("a producer");
    for name in [None, Some("g")] {
        let mut reader = name.map_or_else(|| topic.consumer(), |name| topic.group(name).join());
        let woken = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&woken));
        let mut cx = Context::from_waker(&waker);
        let mut receiving = pin!(reader.recv_async());
        assert_eq!(receiving.as_mut().poll(&mut cx), Poll::Pending);
        assert_eq!(woken.times(), 0);
        producer.send(7).expect("capacity");
        assert_eq!((woken.times(), receiving.as_mut().poll(&mut cx)), (1, Poll::Ready(Ok(7))));
    }
    let mut reader = topic.consumer();
    let mut sum = 0;
    {
        let mut visiting = pin!(reader.poll_async(|value| sum += value));
        let woken = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&woken));
        assert_eq!(visiting.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Pending);
        producer.send(8).expect("capacity");
        assert_eq!(woken.times(), 1);
        assert_eq!(visiting.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Ready(Ok(1)));
    }
    assert_eq!(sum, 8);
    topic.close();
    assert_eq!(block_on(reader.poll_async(|_| ())), Err(RecvError::Closed));
}

#[test]
fn poll_recv_wakes_only_the_latest_waker() {
    let topic = topic::<u32>(4);
    let mut reader = topic.consumer();
    let [old, new] = [(); 2].map(|()| Arc::new(CountingWaker::default()));
    let [old_waker, new_waker] = [&old, &new].map(|woken| Waker::from(Arc::clone(woken)));
    assert_eq!(reader.poll_recv(&mut Context::from_waker(&old_waker)), Poll::Pending);
    assert_eq!(reader.poll_recv(&mut Context::from_waker(&new_waker)), Poll::Pending);
    let mut producer = topic.producer().expect("a producer");
    producer.send_slice(&[1, 2]).expect("capacity");
    assert_eq!((old.times(), new.times()), (0, 1));
    for value in [1, 2] {
        assert_eq!(reader.poll_recv(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(value)));
    }
    assert_eq!(reader.poll_recv(&mut Context::from_waker(&new_waker)), Poll::Pending);
    topic.close();
    assert_eq!(new.times(), 2);
    assert_eq!(reader.poll_recv(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(RecvError::Closed)));
    // A reader that is dropped leaves no waker behind.
    let topic = crate::memory_support::topic::<u32>(4);
    let mut reader = topic.consumer();
    assert_eq!(reader.poll_recv(&mut Context::from_waker(&new_waker)), Poll::Pending);
    let held = Arc::strong_count(&new);
    drop(reader);
    assert_eq!(Arc::strong_count(&new), held - 1);
}

#[test]
fn blocked_async_send_is_woken_when_reader_reads_or_leaves() {
    let topic = topic::<u32>(2);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send_slice(&[0, 1]).expect("capacity");
    let woken = Arc::new(CountingWaker::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut cx = Context::from_waker(&waker);
    {
        let mut sending = pin!(producer.send_async(2));
        assert!(sending.as_mut().poll(&mut cx).is_pending());
        assert_eq!(reader.recv(), Ok(0));
        assert_eq!(woken.times(), 1);
        assert_eq!(sending.as_mut().poll(&mut cx), Poll::Ready(Ok(())));
    }
    {
        let mut sending = pin!(producer.send_async(3));
        assert!(sending.as_mut().poll(&mut cx).is_pending());
        drop(reader);
        assert_eq!(woken.times(), 2);
        assert_eq!(sending.as_mut().poll(&mut cx), Poll::Ready(Ok(())));
    }
    assert_eq!(topic.metrics().sent, 4);
}

#[test]
fn async_wait_for_capacity_counts_as_blocked_time() {
    let topic = topic::<u32>(2);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send_slice(&[0, 1]).expect("capacity");
    let before = topic.metrics().blocked;
    {
        let mut sending = pin!(producer.send_async(2));
        assert!(sending.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        thread::sleep(Duration::from_millis(2));
        assert_eq!(reader.recv(), Ok(0));
        assert_eq!(sending.as_mut().poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())));
    }
    assert!(topic.metrics().blocked > before);
}

#[test]
fn cancelled_send_sends_nothing_and_drops_its_value() {
    let scales = DropTracker::default();
    let topic = topic(2);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    for number in 0..2 {
        block_on(producer.send_async(scales.value(number))).expect("capacity");
    }
    assert!(poll_once(producer.send_async(scales.value(2))).is_none());
    // Cancelled before it was polled at all.
    drop(producer.send_async(scales.value(3)));
    assert!(poll_once(producer.reserve_async()).is_none());
    assert_eq!((scales.alive(), topic.metrics().sent), (2, 2));
    assert_eq!(drain(&mut reader).iter().map(|load| load.number).collect::<Vec<_>>(), [0, 1]);
    for number in 4..6 {
        producer.try_send(scales.value(number)).expect("all slots are free");
    }
    assert!(producer.try_send(scales.value(6)).is_err());
    assert_eq!(drain(&mut reader).iter().map(|load| load.number).collect::<Vec<_>>(), [4, 5]);
}

#[test]
fn permit_reserves_one_slot_and_releases_it_on_drop() {
    for on_full in [OnFull::Block, OnFull::Reject, OnFull::DropOldest] {
        let topic = new_topic().capacity(2).on_full(on_full).create().expect("a topic");
        let mut reader = topic.consumer();
        let (mut one, mut two) = (topic.producer().expect("a producer"), topic.producer().expect("two"));
        let permit = block_on(one.reserve_async()).expect("capacity");
        two.try_send(0).expect("the other slot");
        // Other producers cannot use a slot that a permit has reserved.
        if on_full != OnFull::DropOldest {
            assert!(two.try_send(9).expect_err("the last slot is reserved").is_full(), "{on_full:?}");
        }
        permit.send(1).expect("reserved");
        assert_eq!(drain(&mut reader), [0, 1]);
        drop(block_on(one.reserve_async()).expect("capacity"));
        two.try_send(2).expect("capacity");
        two.try_send(3).expect("the slot was released");
        assert_eq!(drain(&mut reader), [2, 3]);
        let permit = block_on(one.reserve_async()).expect("capacity");
        topic.close();
        let refused = permit.send(4).expect_err("closed meanwhile");
        assert!(refused.is_closed() && refused.into_inner() == 4);
        assert_eq!(reader.recv(), Err(RecvError::Closed));
    }
}

#[test]
fn async_send_follows_on_full_policy() {
    let topic = new_topic().capacity(2).on_full(OnFull::Reject).create().expect("a topic");
    let _reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    for value in 0..2 {
        assert_eq!(poll_once(producer.send_async(value)), Some(Ok(())));
    }
    let refused = poll_once(producer.send_async(2)).expect("at once").expect_err("full");
    assert!(refused.is_full() && refused.into_inner() == 2);
    assert!(poll_once(producer.reserve_async()).expect("at once").expect_err("full").is_full());
    topic.close();
    assert!(poll_once(producer.send_async(3)).expect("at once").expect_err("closed").is_closed());

    let topic = new_topic().capacity(2).on_full(OnFull::DropOldest).create().expect("a topic");
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    for value in 0..5 {
        assert_eq!(poll_once(producer.send_async(value)), Some(Ok(())), "never waits");
    }
    assert_eq!(block_on(reader.recv_async()), Err(RecvError::Lagged(Lagged { missed: 3 })));
    assert_eq!(block_on(reader.recv_async()), Ok(3));
}

#[test]
fn cancelled_receive_loses_no_value_or_wake_up() {
    let topic = topic::<u32>(8);
    let mut members: Vec<_> = (0..4).map(|_| topic.group("g").join()).collect();
    let mut producer = topic.producer().expect("a producer");
    for round in 0..20 {
        let wakers: Vec<_> = members.iter().map(|_| Arc::new(CountingWaker::default())).collect();
        {
            let mut waiting: Vec<_> = members.iter_mut().map(|member| Box::pin(member.recv_async())).collect();
            for (future, woken) in waiting.iter_mut().zip(&wakers) {
                let waker = Waker::from(Arc::clone(woken));
                assert!(future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            }
            producer.send(round).expect("capacity");
            assert_eq!(Vec::from_iter(wakers.iter().map(|woken| woken.times())), [1, 0, 0, 0]);
            // Each future is cancelled before it is polled again, and passes its wake-up on.
        }
        assert!(wakers.iter().all(|woken| woken.times() == 1), "all are woken");
        assert_eq!(members[round as usize % 4].try_recv(), Ok(Some(round)));
    }
    // A cancelled wait leaves no waker behind.
    let woken = Arc::new(CountingWaker::default());
    let waker = Waker::from(Arc::clone(&woken));
    assert!(pin!(members[0].recv_async()).poll(&mut Context::from_waker(&waker)).is_pending());
    drop(waker);
    assert_eq!(Arc::strong_count(&woken), 1);
    producer.send(20).expect("capacity");
    assert_eq!((woken.times(), members[0].try_recv()), (0, Ok(Some(20))));
}

#[test]
fn cancelled_batch_send_leaves_unsent_suffix() {
    let topic = topic::<u32>(4);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let mut batch = Vec::from_iter(0..6);
    drop(producer.send_batch_async(&mut batch));
    assert_eq!(batch.len(), 6, "it was not polled");
    assert_eq!(poll_once(producer.send_batch_async(&mut batch)), None);
    assert_eq!((&batch[..], topic.metrics().sent), (&[4, 5][..], 4));
    assert_eq!(drain(&mut reader), [0, 1, 2, 3]);
    assert_eq!(poll_once(producer.send_batch_async(&mut batch)), Some(Ok(())));
    let all = Vec::from_iter(6..10);
    let mut rest = &all[..];
    assert_eq!((poll_once(producer.send_slice_async(&mut rest)), rest), (None, &[8, 9][..]));
    {
        let mut sending = pin!(producer.send_slice_async(&mut rest));
        let woken = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&woken));
        assert!(sending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(drain(&mut reader), [4, 5, 6, 7]);
        assert!(woken.times() > 0);
        assert_eq!(sending.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Ready(Ok(())));
    }
    assert_eq!((rest.len(), drain(&mut reader)), (0, vec![8, 9]));

    topic.close();
    let mut rest = &all[..];
    assert!(block_on(producer.send_slice_async(&mut rest)).expect_err("closed").is_closed());
    let mut batch = vec![1];
    assert!(block_on(producer.send_batch_async(&mut batch)).expect_err("closed").is_closed());
    assert_eq!((rest, &batch[..]), (&all[..], &[1][..]));

    // With `OnFull::Reject`, an async send does not wait either.
    let topic = new_topic().capacity(2).on_full(OnFull::Reject).create().expect("a topic");
    let _reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let mut batch = Vec::from_iter(0..3);
    assert!(poll_once(producer.send_batch_async(&mut batch)).expect("at once").expect_err("full").is_full());
    assert_eq!(batch, [2]);
}

#[test]
fn cancelled_batch_receive_consumes_nothing() {
    let topic = topic::<u32>(64);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let mut values = Vec::new();
    assert_eq!(poll_once(reader.recv_batch_async(&mut values, 5)), None);
    assert_eq!(poll_once(reader.recv_batch_async(&mut values, 0)), Some(Ok(0)));
    producer.send_batch(&mut Vec::from_iter(0..8)).expect("capacity");
    drop(reader.recv_batch_async(&mut values, 5));
    assert_eq!(poll_once(reader.recv_batch_async(&mut values, 5)), Some(Ok(5)));
    assert_eq!(block_on(reader.recv_batch_async(&mut values, usize::MAX)), Ok(3));
    assert_eq!(values, Vec::from_iter(0..8));
    topic.close();
    assert_eq!(block_on(reader.recv_batch_async(&mut values, 1)), Err(RecvError::Closed));
}

#[test]
fn repeatedly_cancelled_futures_lose_no_value() {
    const ALL: u64 = 4_000;
    let topic = topic::<u64>(4);
    let takers: Vec<_> = (0..3)
        .map(|_| {
            let mut taker = topic.group("g").prefetch(2).join();
            thread::spawn(move || {
                let mut taken = Vec::new();
                loop {
                    // Polls the future once and drops it, as `select!` does when another branch wins.
                    match poll_once(taker.recv_async()).unwrap_or_else(|| taker.recv()) {
                        Ok(value) => taken.push(value),
                        Err(RecvError::Closed) => return taken,
                        Err(lagged) => panic!("{lagged}"),
                    }
                }
            })
        })
        .collect();
    let senders: Vec<_> = (0..2)
        .map(|sender| {
            let mut producer = topic.producer().expect("a producer");
            thread::spawn(move || {
                for value in (0..ALL).filter(|value| value % 2 == sender) {
                    while poll_once(producer.reserve_async()).is_none() {
                        thread::yield_now();
                    }
                    block_on(producer.send_async(value)).expect("open");
                }
            })
        })
        .collect();
    senders.into_iter().for_each(|sender| join_progressing("a sender ends", sender, || topic.metrics().sent));
    wait_until("all is taken", || topic.metrics().depth == 0);
    topic.close();
    let mut taken: Vec<_> = takers.into_iter().flat_map(|taker| join_thread("a taker ends", taker)).collect();
    taken.sort_unstable();
    assert_eq!(taken, Vec::from_iter(0..ALL));
}

#[test]
fn futures_can_be_sent_to_another_thread() {
    let topic = topic::<u32>(4);
    let (mut reader, mut producer) = (topic.consumer(), topic.producer().expect("a producer"));
    let reading = thread::spawn(move || {
        block_on(async move {
            let mut values = vec![reader.recv_async().await.expect("open"), reader.recv_async().await.expect("open")];
            while values.len() < 4 {
                reader.recv_batch_async(&mut values, 2).await.expect("open");
            }
            values
        })
    });
    let sending = thread::spawn(move || {
        block_on(async move {
            producer.send_async(1).await.expect("capacity");
            producer.reserve_async().await.expect("capacity").send(2).expect("open");
            producer.send_batch_async(&mut vec![3]).await.expect("capacity");
            producer.send_slice_async(&mut &[4][..]).await.expect("capacity");
        });
    });
    join_thread("it is sent", sending);
    assert_eq!(join_thread("it is read", reading), [1, 2, 3, 4]);
}

#[cfg(feature = "stream")]
#[test]
fn consumer_stream_ends_when_topic_is_closed() {
    use futures_core::Stream;
    use std::pin::Pin;

    let topic = new_topic().capacity(2).on_full(OnFull::DropOldest).create().expect("a topic");
    let mut reader = topic.consumer();
    let woken = Arc::new(CountingWaker::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut cx = Context::from_waker(&waker);
    // A poll with a no-op waker never yields, however long this thread is descheduled.
    let mut no_task = Context::from_waker(Waker::noop());
    assert_eq!(Pin::new(&mut reader).poll_next(&mut cx), Poll::Pending);
    let mut producer = topic.producer().expect("a producer");
    (0..5).for_each(|value| producer.send(value).expect("never rejected"));
    assert_eq!(woken.times(), 1);
    assert_eq!(Pin::new(&mut reader).poll_next(&mut no_task), Poll::Ready(Some(Err(Lagged { missed: 3 }))));
    assert_eq!(Pin::new(&mut reader).poll_next(&mut no_task), Poll::Ready(Some(Ok(3))));
    assert_eq!(Pin::new(&mut reader).poll_next(&mut no_task), Poll::Ready(Some(Ok(4))));
    assert_eq!(Pin::new(&mut reader).poll_next(&mut cx), Poll::Pending);
    topic.close();
    assert_eq!(woken.times(), 2);
    assert_eq!(Pin::new(&mut reader).poll_next(&mut no_task), Poll::Ready(None));
    assert_eq!(Pin::new(&mut reader).poll_next(&mut no_task), Poll::Ready(None));

    // Awaits the stream while another thread sends.
    let topic = new_topic::<u32>().capacity(2).create().expect("a topic");
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let sending = thread::spawn(move || (0..100).for_each(|value| producer.send(value).expect("open")));
    for value in 0..100 {
        let next = std::future::poll_fn(|cx| Pin::new(&mut reader).poll_next(cx));
        assert_eq!(block_on(next), Some(Ok(value)));
    }
    join_thread("all is sent", sending);
}
