//! The queue on real threads. The sanitizers and Miri run these tests too, so the values own memory.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use crate::ring::mpmc::reader::Reader;
use crate::ring::mpmc::writer::Writer;
use crate::ring::mpmc::{bounded, unbounded};

const VALUES: u32 = if cfg!(miri) { 20 } else { 5_000 };

type Value = Box<(u32, u32)>;

fn queues<T>() -> impl Iterator<Item = (Writer<T>, Reader<T>)> {
    [1, 2, 3, 100].into_iter().filter_map(bounded).chain([unbounded()])
}

/// Polls a future once, and then cancels it.
fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Sends `VALUES` values, in a way that depends on `way`.
fn send_all(writer: &Writer<Value>, way: u32) {
    let mut values = VecDeque::from_iter((0..VALUES).map(|number| Box::new((way, number))));
    while !values.is_empty() {
        let mut next = || values.pop_front().expect("a value is left");
        match way {
            0 => writer.send(Duration::MAX, &mut next).expect("an open queue"),
            1 => {
                drop(writer.reserve());
                writer.reserve().expect("an open queue").put(next()).expect("an open queue");
            }
            2 => {
                let mut sending = writer.sending();
                if poll_once(poll_fn(|cx| sending.poll(cx, &mut next))).is_pending() {
                    thread::yield_now();
                }
            }
            _ => {
                writer.send(Duration::MAX, next).expect("an open queue");
                writer.send_more(&mut values);
            }
        }
    }
}

fn take_all(reader: &Reader<Value>, way: u32) -> Vec<(u32, u32)> {
    let mut values = Vec::new();
    loop {
        let taken = match way {
            0 => reader.take(Duration::from_micros(10)),
            1 => match poll_once(reader.taking()) {
                Poll::Ready(taken) => Some(taken),
                Poll::Pending => None,
            },
            _ => reader.take(Duration::MAX),
        };
        match taken {
            Some(Ok(first)) => values.extend(reader.take_more(first, 1 + way as usize).into_iter().map(|value| *value)),
            Some(Err(_)) => return values,
            None => thread::yield_now(),
        }
    }
}

#[test]
fn every_way_to_send_and_receive_passes_each_value_once_and_in_order() {
    for (writer, reader) in queues() {
        let taken = thread::scope(|scope| {
            for way in 0..4 {
                let writer = writer.clone();
                scope.spawn(move || send_all(&writer, way));
            }
            drop(writer);
            let reader = &reader;
            [0, 1, 2].map(|way| scope.spawn(move || take_all(reader, way))).map(|it| it.join().expect("no panic"))
        });
        for way in 0..4 {
            let of_sender =
                |values: &[(u32, u32)]| Vec::from_iter(values.iter().filter(|it| it.0 == way).map(|it| it.1));
            assert!(taken.iter().all(|values| of_sender(values).is_sorted()));
            let mut all = of_sender(&taken.concat());
            all.sort_unstable();
            assert_eq!(all, Vec::from_iter(0..VALUES));
        }
    }
}

#[test]
fn close_keeps_exactly_the_values_whose_sends_succeeded() {
    for (writer, reader) in queues() {
        thread::scope(|scope| {
            let send_until_closed =
                || (0..VALUES).take_while(|it| writer.send(Duration::MAX, || Box::new(*it)).is_ok()).count();
            let senders = [scope.spawn(send_until_closed), scope.spawn(send_until_closed)];
            let mut values = std::iter::from_fn(|| reader.take(Duration::MAX)?.ok());
            let before = values.by_ref().take(VALUES as usize / 2).count();
            reader.close();
            assert_eq!(before + values.count(), senders.into_iter().flat_map(|it| it.join()).sum::<usize>());
        });
    }
}

#[test]
fn last_reader_drops_each_value_although_all_of_them_panic() {
    struct Panicking(#[allow(dead_code, reason = "it counts the values")] Arc<()>);
    impl Drop for Panicking {
        fn drop(&mut self) {
            std::panic::resume_unwind(Box::new(()));
        }
    }
    for (writer, reader) in queues() {
        let alive = Arc::new(());
        for _ in 0..writer.capacity().unwrap_or(40) {
            assert!(writer.send(Duration::ZERO, || Panicking(Arc::clone(&alive))).is_ok());
        }
        assert!(catch_unwind(AssertUnwindSafe(|| drop(reader))).is_err());
        assert_eq!((Arc::strong_count(&alive), writer.is_closed()), (1, true));
    }
}

#[test]
fn forgotten_future_delays_one_value() {
    let (writer, reader) = bounded(2).expect("a small queue");
    let mut unpolled = reader.taking();
    assert!(poll_once(&mut unpolled).is_pending());
    thread::scope(|scope| {
        let other = scope.spawn(|| reader.take(Duration::MAX));
        [1, 2].into_iter().for_each(|value| writer.send(Duration::ZERO, || Box::new(value)).expect("room"));
        assert_eq!(other.join().ok(), Some(Some(Ok(Box::new(1)))));
    });
}

#[test]
fn zeroed_slots_are_free() {
    let (writer, reader) = bounded(20).expect("a small queue");
    for lap in 0..3 {
        assert_eq!((0..21).take_while(|_| writer.send(Duration::ZERO, || [lap; 4096]).is_ok()).count(), 20);
        assert!((0..20).all(|_| reader.take(Duration::ZERO) == Some(Ok([lap; 4096]))));
    }
}
