//! Many threads or tasks that wait, on memory queues and topics of 1,024 `u64` values. Tasks run on two threads of tokio.
//!
//! - `idle32` and `idle1000`: a thread sends a value and sleeps for a millisecond. One of 32 threads takes it, or each of 1,000
//!   tasks receives it. The figure is the number of sends for each second of the process's CPU time.
//! - `tasks4` and `tasks2000`: that many tasks send to one, as fast as they can.

use std::thread;
use std::time::{Duration, Instant};

use headwater::Broker;
use headwater::memory::Queue;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{broadcast, mpsc};

use crate::rounds::{Options, per_second};
use crate::{Rounds, scaled};

const CAPACITY: usize = 1024;

fn queue() -> Queue<u64> {
    let broker = Broker::in_memory().expect("cannot create a broker");
    broker.memory_queue("values").capacity(CAPACITY).close_after_producers().create().expect("cannot create the queue")
}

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
pub(crate) fn idle_threads_with<I: IntoIterator + Send>(count: u64, receivers: [I; 32], send: impl FnMut(u64)) -> f64 {
    thread::scope(|scope| {
        let threads = receivers.map(|values| scope.spawn(|| values.into_iter().count() as u64));
        let rate = trickle(count, send);
        assert_eq!(threads.into_iter().flat_map(|thread| thread.join()).sum::<u64>(), count, "a value was lost");
        rate
    })
}

pub(crate) fn idle_crossbeam(count: u64) -> f64 {
    let (sender, receiver) = crossbeam_channel::bounded(CAPACITY);
    idle_threads_with(count, [(); 32].map(|()| receiver.clone()), move |value| sender.send(value).expect("closed"))
}

pub(crate) fn idle_threads(options: &Options) -> Rounds {
    let count = scaled(options, 2e3);
    let ours = || {
        let queue = queue();
        let mut producer = queue.producer().expect("closed");
        // Consumers are iterators only since 0.1.4, and this code is also built against earlier releases.
        let consumers = [(); 32].map(|()| queue.consumer()).map(|mut it| std::iter::from_fn(move || it.take().ok()));
        idle_threads_with(count, consumers, move |value| producer.send(value).expect("closed"))
    };
    options.interleave(ours, || idle_crossbeam(count))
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

pub(crate) fn busy_tasks(options: &Options, senders: u64) -> Rounds {
    let each = scaled(options, 4e6 / senders as f64);
    let ours = || {
        let queue = queue();
        let mut consumer = queue.consumer();
        let send = || {
            let mut producer = queue.producer().expect("closed");
            async move {
                for value in 0..each {
                    producer.send_async(value).await.expect("closed");
                }
            }
        };
        run_tasks(senders, each, send, async move {
            for _ in 0..senders * each {
                consumer.take_async().await.expect("a value was lost");
            }
        })
    };
    options.interleave(ours, || tokio_mpsc(senders, each))
}

/// Passes `each` values from each of `senders` tasks through tokio's channel, and returns the millions per second.
fn tokio_mpsc(senders: u64, each: u64) -> f64 {
    let (sender, mut receiver) = mpsc::channel(CAPACITY);
    let send = || {
        let sender = sender.clone();
        async move {
            for value in 0..each {
                sender.send(value).await.expect("closed");
            }
        }
    };
    run_tasks(senders, each, send, async move {
        for _ in 0..senders * each {
            receiver.recv().await.expect("a value was lost");
        }
    })
}

fn run_tasks<S: Future<Output = ()> + Send + 'static>(
    senders: u64,
    each: u64,
    send: impl Fn() -> S,
    receive: impl Future<Output = ()> + Send + 'static,
) -> f64 {
    let runtime = runtime();
    let tasks = Vec::from_iter((0..senders).map(|_| send()));
    let start = Instant::now();
    tasks.into_iter().for_each(|task| drop(runtime.spawn(task)));
    runtime.block_on(runtime.spawn(receive)).expect("the receiver has panicked");
    per_second(senders * each, start.elapsed()) / 1e6
}
