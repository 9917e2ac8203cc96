//! Many threads or tasks that wait, on channels and memory topics with a capacity of 1,024. Tasks run on two threads of tokio.
//! The peers are those of the memory channel.
//!
//! In `channel-idle` and `idle1000`, a thread sends a value and sleeps for a millisecond. One of 32 threads receives it, or each of
//! 1,000 tasks. The figure is the number of sends for each second of the process's CPU time.

use std::thread;
use std::time::{Duration, Instant};

use headwater::Broker;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::broadcast;

use crate::channel_peers::{Async, Blocking, Crossbeam, Crossfire, Flume, Kanal, Tokio, fastest, highest};
use crate::rounds::{Options, per_second};
use crate::{Rounds, scaled};

const CAPACITY: usize = 1024;

pub(crate) fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(2).build().expect("cannot start tokio")
}

/// Sends `count` values slowly, and returns the thousands for each second of CPU time.
fn trickle(count: u64, mut send: impl FnMut(u64)) -> f64 {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("a positive time");
    // The receivers start meanwhile.
    thread::sleep(Duration::from_millis(50));
    let start = cpu_time();
    for value in 0..count {
        send(value);
        thread::sleep(Duration::from_millis(1));
    }
    per_second(count, cpu_time() - start) / 1e3
}

/// Sends `count` values slowly to 32 threads, and returns the thousands for each second of CPU time.
fn idle_threads_with<I: IntoIterator + Send>(count: u64, receivers: [I; 32], send: impl FnMut(u64)) -> f64 {
    thread::scope(|scope| {
        let threads = receivers.map(|values| scope.spawn(|| values.into_iter().count() as u64));
        let rate = trickle(count, send);
        assert_eq!(threads.into_iter().flat_map(|thread| thread.join()).sum::<u64>(), count, "a value was lost");
        rate
    })
}

pub(crate) fn idle_channel<C: Blocking<N>, const N: usize>(count: u64) -> f64 {
    let (sender, receiver) = C::create(CAPACITY);
    let receivers = [(); 32].map(|()| receiver.clone()).map(|it| std::iter::from_fn(move || C::next(&it)));
    idle_threads_with(count, receivers, move |value| C::send(&sender, [value; N]))
}

pub(crate) fn idle_peers(count: u64) -> f64 {
    fastest!(idle_channel::<1>(count), Crossbeam, Flume, Kanal, Crossfire)
}

pub(crate) fn idle_tasks(options: &Options) -> Rounds {
    let count = scaled(options, 1e3);
    let ours = || {
        let runtime = runtime();
        let topic = Broker::in_memory().and_then(|broker| broker.memory_topic("values").create()).expect("no topic");
        for mut consumer in (0..1000).map(|_| topic.consumer()) {
            runtime.spawn(async move { while consumer.recv_async().await.is_ok() {} });
        }
        let mut producer = topic.producer().expect("closed");
        trickle(count, |value| producer.send(value).expect("closed"))
    };
    let tokio = || {
        let runtime = runtime();
        let sender = broadcast::Sender::new(CAPACITY);
        for mut receiver in (0..1000).map(|_| sender.subscribe()) {
            runtime.spawn(async move { while receiver.recv().await.is_ok() {} });
        }
        trickle(count, |value| assert_eq!(sender.send(value).ok(), Some(1000), "a receiver has lagged"))
    };
    options.interleave(ours, tokio)
}

pub(crate) fn gather_peers(senders: u64, each: u64, capacity: usize) -> f64 {
    highest(&[
        ("Tokio", gather::<Tokio>(senders, each, capacity)),
        ("Flume", gather::<Flume>(senders, each, capacity)),
        ("Kanal", gather::<Kanal>(senders, each, capacity)),
        ("Crossfire", gather::<Crossfire>(senders, each, capacity)),
    ])
}

/// Passes `each` values from each of `senders` tasks to one, and returns the millions per second.
pub(crate) fn gather<C: Async>(senders: u64, each: u64, capacity: usize) -> f64 {
    let (sender, mut receiver) = C::create(capacity);
    let send = || {
        let sender = sender.clone();
        async move {
            for _ in 0..each {
                C::send(&sender, [1; 4]).await;
            }
        }
    };
    run_tasks(senders, each, send, async move {
        let mut sum = 0;
        for _ in 0..senders * each {
            sum += C::recv(&mut receiver).await[3];
        }
        sum
    })
}

fn run_tasks<S: Future<Output = ()> + Send + 'static>(
    senders: u64,
    each: u64,
    send: impl Fn() -> S,
    count: impl Future<Output = u64> + Send + 'static,
) -> f64 {
    let runtime = runtime();
    let tasks = Vec::from_iter((0..senders).map(|_| send()));
    let start = Instant::now();
    tasks.into_iter().for_each(|task| drop(runtime.spawn(task)));
    assert_eq!(runtime.block_on(runtime.spawn(count)).ok(), Some(senders * each), "a value was lost");
    per_second(senders * each, start.elapsed()) / 1e6
}
