//! Tests that a yield to the executor changes neither the order of a biased `select!` nor an occasional call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt};
use headwater::StopHandle;
use headwater::channel::{self, Receiver};

use crate::fairness::{BACKLOG, work};

fn filled(count: u64) -> Receiver<u64> {
    let (sender, receiver) = channel::unbounded();
    sender.send_batch(&mut Vec::from_iter(0..count)).expect("an open channel");
    receiver
}

/// Starts a task whose calls are always ready, so that it starts pauses of its own.
fn start_busy_task() {
    tokio::spawn(async {
        let (sender, receiver) = channel::bounded(1);
        while sender.send_async(()).await.is_ok() && receiver.recv_async().await.is_ok() {
            work();
        }
    });
}

#[tokio::test]
async fn later_branch_never_overtakes_a_channel_that_has_values() {
    for _busy_tasks in 0..3 {
        let (high, low) = (filled(BACKLOG), filled(1));
        for _ in 0..BACKLOG {
            tokio::select! { biased; _ = high.recv_async() => work(), _ = low.recv_async() => panic!("overtaken") }
        }
        start_busy_task();
    }
}

#[cfg(feature = "stream")]
#[tokio::test]
async fn later_stream_never_overtakes_one_that_has_values() {
    for _busy_tasks in 0..3 {
        let (mut high, mut low) = (filled(BACKLOG), filled(1));
        for _ in 0..BACKLOG {
            tokio::select! { biased; _ = high.next() => work(), _ = low.next() => panic!("overtaken") }
        }
        start_busy_task();
    }
}

#[cfg(feature = "stream")]
#[tokio::test]
async fn busy_streams_in_separate_tasks_take_turns() {
    let receivers = [(); 3].map(|()| filled(BACKLOG));
    let tasks = receivers.clone().map(|receiver| tokio::spawn(receiver.for_each(|_| async { work() })));
    futures_util::future::select_all(tasks).await.0.expect("no panic");
    assert!(receivers.iter().all(|receiver| receiver.lag().is_ok_and(|lag| lag < BACKLOG / 2)));
}

#[tokio::test]
async fn stop_waits_for_merged_streams() {
    for members in [1, 2, 3, 10, 100, 1000] {
        let member = |_| stream::unfold(filled(BACKLOG / members), async |it| Some((it.recv_async().await.ok()?, it)));
        let (mut merged, stop) = (stream::select_all((0..members).map(member).map(Box::pin)), StopHandle::new());
        stop.stop();
        for _ in 0..BACKLOG / members * members {
            tokio::select! { biased; _ = merged.next() => work(), () = stop.stopped() => panic!("{members} members") }
        }
    }
}

#[tokio::test]
async fn sleep_between_sends_is_no_work() {
    let (sender, _receiver) = channel::bounded(100);
    for value in 0..50 {
        tokio::time::sleep(Duration::from_millis(1)).await;
        tokio::select! { biased; _ = sender.send_async(value) => {}, () = async {} => panic!("send {value} has yielded") }
    }
}

#[tokio::test]
async fn send_never_waits_for_the_budget_of_another_task() {
    for _busy_tasks in 1..3 {
        start_busy_task();
        let (sender, _receiver) = channel::bounded(100);
        let sending = tokio::spawn(async move {
            for value in 0..30 {
                tokio::time::sleep(Duration::from_millis(1)).await;
                tokio::select! { biased; _ = sender.send_async(value) => {}, () = async {} => panic!("send {value} has yielded") }
            }
        });
        sending.await.expect("no panic");
    }
}

/// Polls a call with the waker of a task of its own.
fn poll<F: Future>(call: &mut Pin<Box<F>>, task: &Waker) -> Poll<F::Output> {
    call.as_mut().poll(&mut Context::from_waker(task))
}

fn new_task() -> Waker {
    struct Task;
    impl Wake for Task {
        fn wake(self: Arc<Self>) {}
    }
    Waker::from(Arc::new(Task))
}

/// Repeats a call in `task` until it yields, and returns that call.
fn until_it_yields<F: Future>(task: &Waker, mut call: impl FnMut() -> F) -> Pin<Box<F>> {
    let mut calls = std::iter::repeat_with(|| Box::pin(call())).inspect(|_| work()).take(BACKLOG as usize);
    calls.find_map(|mut call| poll(&mut call, task).is_pending().then_some(call)).expect("a call yields")
}

/// A timeout polls its call once more before it fires.
#[test]
fn receive_that_has_sat_through_a_pause_is_ready_in_the_next() {
    let (backlog, values, [busy, other]) = (filled(2 * BACKLOG), filled(1), [new_task(), new_task()]);
    let mut leader = until_it_yields(&busy, || backlog.recv_async());
    let mut call = Box::pin(values.recv_async());
    assert!(poll(&mut call, &other).is_pending());
    while poll(&mut leader, &busy).is_pending() {}
    let _next_leader = until_it_yields(&busy, || backlog.recv_async());
    assert!(poll(&mut call, &other).is_ready());
}

#[test]
fn send_that_has_yielded_is_ready_after_a_millisecond() {
    let (backlog, (sender, _receiver), [busy, other]) =
        (filled(BACKLOG), channel::unbounded(), [new_task(), new_task()]);
    let _leader = until_it_yields(&busy, || backlog.recv_async());
    let mut send = until_it_yields(&other, || sender.send_async(()));
    std::thread::sleep(Duration::from_millis(1));
    assert!(poll(&mut send, &other).is_ready());
}

#[test]
fn slow_sender_does_not_prolong_a_pause_whose_leader_has_left() {
    let (backlog, (sender, _receiver), [sending, receiving]) =
        (filled(BACKLOG), channel::unbounded(), [new_task(), new_task()]);
    let _leader = until_it_yields(&new_task(), || backlog.recv_async());
    let mut sends = Box::pin(async { while sender.send_async(()).await.is_ok() {} });
    let mut receive = Box::pin(backlog.recv_async());
    let is_ready = |_| {
        assert!(poll(&mut sends, &sending).is_pending());
        std::thread::sleep(Duration::from_micros(600));
        poll(&mut receive, &receiving).is_ready()
    };
    assert!((0..200).any(is_ready));
}

#[test]
fn first_branch_wins_if_the_leader_of_a_pause_has_left_the_thread() {
    for members in [1, 5, 100] {
        let (backlog, stop, task) = (filled(BACKLOG), StopHandle::new(), new_task());
        stop.stop();
        let _leader = until_it_yields(&new_task(), || backlog.recv_async());
        let mut merged = FuturesUnordered::from_iter((0..members).map(|_| backlog.recv_async()));
        let mut select = Box::pin(async {
            tokio::select! { biased; _ = merged.next() => {}, () = stop.stopped() => panic!("the stop has won") }
        });
        while poll(&mut select, &task).is_pending() {}

        let _leader = until_it_yields(&new_task(), || backlog.recv_async());
        let mut merged = FuturesUnordered::from_iter((0..members).map(|_| backlog.recv_async()));
        let mut select = Box::pin(async {
            tokio::select! { biased; _ = merged.next() => {}, _ = backlog.recv_async() => panic!("{members} members") }
        });
        while poll(&mut select, &task).is_pending() {}

        let _leader = until_it_yields(&new_task(), || backlog.recv_async());
        let mut select = Box::pin(async {
            tokio::select! { biased; _ = backlog.recv_async() => {}, _ = backlog.recv_async() => panic!("overtaken") }
        });
        while poll(&mut select, &task).is_pending() {}
    }
}

#[tokio::test]
async fn wait_for_a_close_never_overtakes_a_channel_that_has_values() {
    let (values, (closed, _)) = (filled(BACKLOG), channel::unbounded::<()>());
    for _ in 0..BACKLOG {
        tokio::select! { biased; _ = values.recv_async() => work(), () = closed.closed() => panic!("overtaken") }
    }
}

#[tokio::test]
async fn later_send_never_overtakes_a_channel_that_has_values() {
    let (values, (sender, _receiver)) = (filled(BACKLOG), channel::unbounded());
    for _ in 0..BACKLOG {
        tokio::select! { biased; _ = values.recv_async() => work(), _ = sender.send_async(()) => panic!("overtaken") }
    }
}

#[tokio::test]
async fn calls_that_are_cancelled_after_one_poll_get_their_values() {
    let values = filled(BACKLOG);
    for _ in 0..2 * BACKLOG {
        tokio::select! { biased; _ = values.recv_async() => work(), () = async {} => {} }
    }
    assert_eq!(values.lag().ok(), Some(0));
}

#[tokio::test]
async fn call_that_has_yielded_and_is_never_polled_again_stops_no_other() {
    let values = filled(BACKLOG);
    let _abandoned = loop {
        let mut call = Box::pin(values.recv_async());
        tokio::select! { biased; _ = &mut call => work(), () = async {} => break call }
    };
    assert!(values.recv_async().await.is_ok());
}
