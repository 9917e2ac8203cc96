//! Loom models of the channel's queue. `ring::tests::loom` has their rules, and runs their mutants.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use loom::thread::{JoinHandle, spawn};

use crate::platform::cooperative::without_pauses;
use crate::ring::mpmc::reader::Reader;
use crate::ring::mpmc::writer::Writer;
use crate::ring::mpmc::{Closed, bounded, unbounded};
use crate::ring::multicast::tests::loom::Task;
use crate::ring::seeded_bugs::Bug;
use crate::ring::tests::loom::{Twin, assert_once_and_in_order, explore_within};

fn ring<T>(capacity: usize) -> (Writer<T>, Reader<T>) {
    bounded(capacity).expect("a small queue")
}

fn join<R>(thread: JoinHandle<R>) -> R {
    thread.join().expect("no thread panics")
}

fn send<T>(writer: &Writer<T>, value: T) -> bool {
    writer.send(Duration::MAX, || value).is_ok()
}

fn take(reader: &Reader<u32>) -> Option<u32> {
    reader.take(Duration::MAX)?.ok()
}

fn drain(reader: &Reader<u32>) -> Vec<u32> {
    std::iter::from_fn(|| reader.take(Duration::ZERO)?.ok()).collect()
}

fn taking(reader: &Reader<u32>) -> Task<Result<u32, Closed>> {
    let reader = reader.clone();
    Task::start(async move { reader.taking().await })
}

fn sending(writer: &Writer<u32>, value: u32) -> Task<Result<(), Closed>> {
    let writer = writer.clone();
    Task::start(async move {
        let mut sending = writer.sending();
        poll_fn(|cx| sending.poll(cx, || value)).await
    })
}

/// Explores a model whose executions do not depend on the budget that earlier ones have left.
fn explore(name: &str, floor: usize, model: fn()) {
    without_pauses(|| explore_within(2, name, floor, model));
}

/// The writers wait for each other's slot, and their end wakes the reader.
fn two_writers_and_a_reader(ends: (Writer<u32>, Reader<u32>)) {
    let (writer, reader) = ends;
    let writers = [(writer.clone(), 10), (writer, 20)].map(|(writer, value)| spawn(move || send(&writer, value)));
    let reading = spawn(move || Vec::from_iter(std::iter::from_fn(|| take(&reader))));
    assert_eq!(writers.map(join), [true; 2]);
    assert_once_and_in_order(&join(reading), &[10, 20]);
}

fn two_writers_and_a_reader_of_one_slot() {
    two_writers_and_a_reader(ring(1));
}

/// A woken thread keeps the second value from waking the task, and must then wake that itself.
fn writer_and_two_readers() {
    let (writer, reader) = ring(2);
    let other = reader.clone();
    let reading = spawn(move || take(&other));
    let writing = spawn(move || (taking(&reader), send(&writer, 1) && send(&writer, 2), writer));
    let (task, _, _writer) = join(writing);
    let mut taken = [join(reading), task.finish().ok()];
    taken.sort_unstable();
    assert_eq!(taken, [Some(1), Some(2)]);
}

/// A thread that is woken in vain can find a value just after it has gone back into line.
fn writer_that_takes_its_own_value_and_two_readers() {
    let (writer, reader) = ring(3);
    let other = reader.clone();
    let reading = spawn(move || take(&other));
    let writing = spawn(move || {
        let task = taking(&reader);
        assert!(send(&writer, 1));
        let _taken = reader.take(Duration::ZERO);
        assert!(send(&writer, 2) && send(&writer, 3));
        (task, writer)
    });
    let (task, _writer) = join(writing);
    assert!(join(reading).is_some() && task.finish().is_ok());
}

#[test]
fn thread_that_was_woken_in_vain_still_wakes_the_next_waiter() {
    without_pauses(|| explore_within(4, "channel: thief", 100, writer_that_takes_its_own_value_and_two_readers));
}

#[test]
fn each_value_arrives_once_and_no_waiter_is_forgotten() {
    explore("channel: two writers, reader", 100, two_writers_and_a_reader_of_one_slot);
    explore("channel: two writers, reader, unbounded", 100, || two_writers_and_a_reader(unbounded()));
    explore("channel: writer, two readers", 100, writer_and_two_readers);
}

/// A sender looks once for a value, while another may have claimed an earlier slot without filling it.
fn two_writers_and_one_poll() {
    let (writer, reader) = ring(2);
    let other = writer.clone();
    let other = spawn(move || (send(&other, 1), other));
    let polling = spawn(move || {
        assert!(send(&writer, 2));
        assert!(taking(&reader).is_done(), "the value is hidden");
        (writer, reader)
    });
    drop((join(other), join(polling)));
}

#[test]
fn value_whose_send_has_returned_is_never_hidden() {
    explore("channel: two writers, one poll", 5, two_writers_and_one_poll);
}

#[test]
fn send_that_races_with_a_close_fails_or_is_delivered() {
    fn model((writer, reader): (Writer<u32>, Reader<u32>)) {
        let writing = spawn(move || (Vec::from_iter((1..=2).filter(|value| send(&writer, *value))), writer));
        let reading = spawn(move || {
            reader.close();
            Vec::from_iter(std::iter::from_fn(|| take(&reader)))
        });
        assert_eq!(join(writing).0, join(reading));
    }
    explore("channel: writer, close", 5, || model(ring(1)));
    explore("channel: writer, close, unbounded", 3, || model(unbounded()));
}

fn writer_and_a_cancelled_reader() {
    let (writer, reader) = ring(1);
    let [first, second] = [taking(&reader), taking(&reader)];
    let writing = spawn(move || (send(&writer, 7), writer));
    let cancelling = spawn(move || drop(first));
    let _writer = join(writing);
    join(cancelling);
    assert_eq!(second.finish(), Ok(7));
}

fn reader_and_a_cancelled_writer() {
    let (writer, reader) = ring(1);
    assert!(send(&writer, 0));
    let [first, second] = [sending(&writer, 1), sending(&writer, 2)];
    let reading = spawn(move || (take(&reader), reader));
    let cancelling = spawn(move || drop(first));
    let (_, reader) = join(reading);
    join(cancelling);
    assert_eq!((second.finish(), drain(&reader)), (Ok(()), vec![2]));
}

#[test]
fn cancelled_call_has_no_effect_and_passes_its_turn_on() {
    explore("channel: writer, cancelled reader", 5, writer_and_a_cancelled_reader);
    explore("channel: reader, cancelled writer", 5, reader_and_a_cancelled_writer);
}

#[test]
fn woken_future_that_is_never_polled_delays_one_item() {
    explore("channel: unpolled reader", 10, || {
        let (writer, reader) = ring(2);
        let _unpolled = taking(&reader);
        let reading = spawn(move || take(&reader));
        let writing = spawn(move || (send(&writer, 1), send(&writer, 2), writer));
        let _writer = join(writing);
        assert_eq!(join(reading), Some(1));
    });
    explore("channel: unpolled writer", 10, || {
        let (writer, reader) = ring(2);
        assert!(send(&writer, 1) && send(&writer, 2));
        let _unpolled = sending(&writer, 3);
        let writing = spawn(move || send(&writer, 4));
        let reading = spawn(move || (take(&reader), take(&reader), reader));
        let (_, _, reader) = join(reading);
        assert_eq!((join(writing), drain(&reader)), (true, vec![4]));
    });
}

#[test]
fn newcomer_that_gives_way_is_woken_for_the_next_slot() {
    explore("channel: woken writer, newcomer, reader", 100, || {
        let (writer, reader) = ring(1);
        assert!(send(&writer, 0));
        let first = sending(&writer, 1);
        assert_eq!(take(&reader), Some(0));
        let newcomer = spawn(move || (send(&writer, 2), writer));
        let woken = spawn(move || first.finish());
        let reading = spawn(move || [take(&reader), take(&reader)]);
        assert_eq!((join(woken), join(reading)), (Ok(()), [Some(1), Some(2)]));
        drop(join(newcomer));
    });
}

#[test]
fn reader_that_gives_way_is_woken_for_the_next_value() {
    explore("channel: passed reader, newcomer, writer", 100, || {
        let (writer, reader) = ring(2);
        let (other, mut cx) = (reader.clone(), Context::from_waker(Waker::noop()));
        let mut passed = other.taking();
        assert!(Pin::new(&mut passed).poll(&mut cx).is_pending());
        assert!(send(&writer, 0) && reader.take(Duration::ZERO) == Some(Ok(0)));
        assert!(Pin::new(&mut passed).poll(&mut cx).is_pending());
        assert!(send(&writer, 1));
        let newcomer = spawn(move || take(&reader));
        let writing = spawn(move || (send(&writer, 2), writer));
        assert!(matches!(Pin::new(&mut passed).poll(&mut cx), Poll::Ready(Ok(1 | 2))));
        assert!(join(newcomer).is_some());
        drop(join(writing));
    });
}

#[test]
fn reservation_keeps_its_slot_and_frees_it_when_dropped() {
    fn model(is_used: bool) {
        let (writer, reader) = ring(1);
        let other = writer.clone();
        let reserving = spawn(move || {
            let reservation = other.reserve().expect("an open queue");
            assert!(!is_used || reservation.put(10).is_ok());
        });
        let writing = spawn(move || send(&writer, 20));
        let reading = spawn(move || Vec::from_iter(std::iter::from_fn(|| take(&reader))));
        join(reserving);
        assert!(join(writing));
        assert_once_and_in_order(&join(reading), &[10, 20][usize::from(!is_used)..]);
    }
    explore("channel: used reservation", 100, || model(true));
    explore("channel: dropped reservation", 100, || model(false));
}

#[test]
fn batches_pass_each_value_once() {
    fn model((writer, reader): (Writer<u32>, Reader<u32>)) {
        let writing = spawn(move || {
            let mut values = VecDeque::from([1, 2, 3, 4]);
            while let Some(value) = values.pop_front() {
                assert!(send(&writer, value));
                writer.send_more(&mut values);
            }
        });
        let batches = move || take(&reader).map(|first| reader.take_more(first, 3));
        let reading = spawn(move || Vec::from_iter(std::iter::from_fn(batches).flatten()));
        join(writing);
        assert_eq!(join(reading), [1, 2, 3, 4]);
    }
    explore("channel: batches", 10, || model(ring(2)));
    explore("channel: batches, unbounded", 10, || model(unbounded()));
}

/// One reader can take the writer's vector while the other reads, and while the writer is inside it.
fn writer_and_two_readers_of_a_list() {
    let (writer, reader) = unbounded();
    assert!(send(&writer, 1));
    let readers = [reader.clone(), reader].map(|reader| spawn(move || (take(&reader), reader)));
    let writing = spawn(move || send(&writer, 2));
    assert!(join(writing));
    let mut taken = readers.map(join).map(|(value, _)| value);
    taken.sort_unstable();
    assert_eq!(taken, [Some(1), Some(2)]);
}

#[test]
fn vectors_of_a_list_have_one_owner() {
    explore("channel: writer, two readers, unbounded", 100, writer_and_two_readers_of_a_list);
}

#[test]
fn last_reader_drops_each_value_although_one_panics() {
    struct Value(Arc<AtomicUsize>, bool);
    impl Drop for Value {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::Relaxed);
            if self.1 {
                resume_unwind(Box::new("a deliberate panic"));
            }
        }
    }
    explore("channel: panicking drop", 3, || {
        let (writer, reader) = ring(2);
        let drops = Arc::new(AtomicUsize::new(0));
        assert!(send(&writer, Value(Arc::clone(&drops), true)));
        let late = Value(Arc::clone(&drops), false);
        let writing = spawn(move || (send(&writer, late), writer));
        let leaving = spawn(move || catch_unwind(AssertUnwindSafe(|| drop(reader))).is_err());
        let _writer = join(writing);
        assert_eq!((join(leaving), drops.load(Ordering::Relaxed)), (true, 2));
    });
}

/// Returns the models that must fail when `bug` is enabled.
pub(in crate::ring) fn models_against(bug: Bug) -> Option<Twin> {
    Some(match bug {
        Bug::ChannelPublishesRelaxed => (two_writers_and_a_reader_of_one_slot, "Causality violation"),
        Bug::ChannelSleepsAfterAQuickLook => (|| without_pauses(two_writers_and_one_poll), "the value is hidden"),
        Bug::ChannelWaiterLeavesSilently => (|| without_pauses(writer_and_a_cancelled_reader), "never woken"),
        Bug::ChannelSwapsBesideAWriter => (writer_and_two_readers_of_a_list, "Causality violation"),
        Bug::ChannelClosesSilently => (two_writers_and_a_reader_of_one_slot, "deadlock"),
        _ => return None,
    })
}
