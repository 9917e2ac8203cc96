//! Async work that waits for the disk, on tokio's default runtime. It is timed as the rows in `synced` are.
//!
//! - `tasks`: 64 tasks each await `send_async` on one partition.
//! - `remote`: the same through `Broker::connect`, to a listener in this process.
//! - `worker`: a typed worker with 64 slots and a handler that does nothing works off a backlog.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use headwater::codec::Bytes;
use headwater::{Broker, Job, JobResult, Listener, Queue, Record, StopHandle, Topic};
use tokio::runtime::Runtime;

use crate::log::value;
use crate::rounds::{Options, per_second};
use crate::synced::{disk, with_topic};
use crate::{Rounds, VALUE_BYTES, scaled};

const TASKS: usize = 64;

pub(crate) fn sends(options: &Options) -> Rounds {
    options.interleave(|| with_topic(1, |_, topic| send(options, topic)), || disk(options))
}

pub(crate) fn remote(options: &Options) -> Rounds {
    let work = |broker: &Broker, _: &Topic| {
        let (_listener, remote) = connect(broker);
        send(options, &remote.topic("log").open().expect("cannot open the topic"))
    };
    options.interleave(|| with_topic(1, work), || disk(options))
}

pub(crate) fn worker(options: &Options) -> Rounds {
    let work = |broker: &Broker, topic: &Topic| {
        let backlog = scaled(options, 2.5e6).max(50_000);
        fill(topic, backlog);
        let queue = queue(broker);
        let rate = rate(
            options,
            |runtime, stop| {
                let worker = queue.worker(Bytes).concurrency(TASKS).until(stop);
                vec![runtime.spawn(worker.run_async(|_: Job<Vec<u8>>| async { JobResult::Ok(()) }))]
            },
            || queue.metrics().expect("no metrics").acked,
        );
        assert!(queue.metrics().expect("no metrics").acked < backlog, "the backlog ran out");
        rate
    };
    options.interleave(|| with_topic(1, work), || disk(options))
}

fn send(options: &Options, topic: &Topic) -> f64 {
    let sent = Arc::new(AtomicU64::new(0));
    let sender = |stop: &StopHandle| {
        let (mut producer, stop, sent) =
            (topic.producer().expect("cannot create a producer"), stop.clone(), Arc::clone(&sent));
        async move {
            let value = value(VALUE_BYTES);
            while !stop.is_stopped() {
                producer.send_async(Record::new(&value)).await?;
                sent.fetch_add(1, Relaxed);
            }
            Ok(())
        }
    };
    rate(options, |runtime, stop| (0..TASKS).map(|_| runtime.spawn(sender(stop))).collect(), || sent.load(Relaxed))
}

type Task = tokio::task::JoinHandle<headwater::Result<()>>;

/// Runs the tasks that `start` spawns, and returns the thousands per second by which `count` rises after the warm-up.
fn rate(options: &Options, start: impl FnOnce(&Runtime, &StopHandle) -> Vec<Task>, count: impl Fn() -> u64) -> f64 {
    let (runtime, stop) = (Runtime::new().expect("cannot start tokio"), StopHandle::new());
    let (tasks, time) = (start(&runtime, &stop), Duration::from_millis(scaled(options, 1e3)));
    thread::sleep(2 * time);
    let (begun, before) = (Instant::now(), count());
    thread::sleep(time);
    let rate = per_second(count() - before, begun.elapsed()) / 1e3;
    stop.stop();
    tasks.into_iter().for_each(|task| runtime.block_on(task).expect("a task panicked").expect("a task failed"));
    rate
}

/// Sends `records` records to `topic`, and waits until they are durable.
pub(crate) fn fill(topic: &Topic, records: u64) {
    let (mut producer, value) = (topic.producer().expect("cannot create a producer"), value(VALUE_BYTES));
    (0..records).for_each(|_| drop(producer.produce_nowait(Record::new(&value)).expect("send failed")));
    producer.flush().expect("flush failed");
}

/// Opens a queue on the topic `log`.
pub(crate) fn queue(broker: &Broker) -> Queue {
    broker.queue("workers").topic("log").dead_letter("log.dead").build().expect("cannot open the queue")
}

/// Starts a listener for `broker`, and connects to it.
pub(crate) fn connect(broker: &Broker) -> (Listener, Broker) {
    let listener = broker.listen("127.0.0.1:0").expect("cannot listen");
    let remote = Broker::connect([listener.addr().to_string()]).insecure().open().expect("cannot connect");
    (listener, remote)
}
