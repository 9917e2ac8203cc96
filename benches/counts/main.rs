//! Runs one case for `benches/counts/run`, which counts its work under callgrind: `counts CASE DIRECTORY`.
//!
//! The cases use the public API with default settings, and values of 100 B or one `u64`. Each warms up first, so that it
//! counts the steady state and not the creation of files and threads.

use std::hint::black_box;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use headwater::{Acks, Broker, Consumer, Record, Start, Topic, channel};

use crate::meter::{measure, settle};

mod meter;
#[cfg(feature = "network")]
mod produce;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const TOPIC: &str = "log";
const VALUE: &[u8] = &[b'v'; 100];
const BATCH: usize = 100;
const CAPACITY: usize = 1024;

fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [case, directory] = &arguments[..] else { return Err("usage: counts CASE DIRECTORY".into()) };
    let broker = Broker::open(directory)?;
    let topic = broker.topic(TOPIC).create()?;
    match case.as_str() {
        "send" => send(&topic, Acks::Appended, 100, 1000),
        "send-synced" => send(&topic, Acks::Synced, 300, 1),
        "send-batch" => send_batch(&topic),
        "poll-batches" => poll(&topic, BATCH),
        "poll-singles" => poll(&topic, 1),
        "poll-commit" => poll_and_commit(&broker, &topic),
        "queue-ack" => take_and_ack(&broker, &topic),
        "queue-spread" => take_from_many_partitions(&broker),
        "buffer-backlog" => pass_unsynced(&broker, 1000),
        "buffer-live" => pass_unsynced(&broker, 1),
        "buffer-ack" => receive_and_ack(&broker, &topic, 1),
        "buffer-batch" => receive_and_ack(&broker, &topic, 1000),
        "memory-topic" => memory_topic(&broker),
        "memory-group" => memory_group(&broker),
        "memory-channel" => memory_channel(channel::bounded(CAPACITY)),
        "channel-async" => channel_async(),
        "channel-batch" => channel_batch(),
        "channel-unbounded" => memory_channel(channel::unbounded()),
        "channel-create" => channel_create(),
        #[cfg(feature = "network")]
        "produce" => produce::run(&broker, &topic),
        _ => Err(format!("this build has no case {case}").into()),
    }?;
    // Closing the broker would only take time, and the directory is thrown away.
    std::process::exit(0)
}

/// Runs `rounds` rounds of `size` operations to warm up, and then counts as many. Background work finishes after each round.
fn repeat(rounds: u64, size: u64, mut operation: impl FnMut()) {
    let mut run = || {
        for _ in 0..rounds {
            (0..size).for_each(|_| operation());
            settle();
        }
        rounds * size
    };
    run();
    measure(run);
}

fn send(topic: &Topic, acks: Acks, rounds: u64, size: u64) -> Result {
    let mut producer = topic.producer_builder().acks(acks).build()?;
    repeat(rounds, size, || _ = producer.produce(Record::new(black_box(VALUE))).expect("send failed"));
    Ok(())
}

fn send_batch(topic: &Topic) -> Result {
    let mut producer = topic.producer_builder().acks(Acks::Appended).build()?;
    let batch = vec![Record::new(VALUE); BATCH];
    repeat(200, 10, || _ = producer.send_batch(black_box(&batch)).expect("send failed"));
    Ok(())
}

/// Appends a backlog in batches of the given size, and fsyncs it.
fn fill(topic: &Topic, records: usize, batch: usize) -> Result {
    let mut producer = topic.producer_builder().acks(Acks::Appended).build()?;
    let batch = vec![Record::new(VALUE); batch];
    for _ in 1..records / batch.len() {
        producer.send_batch(&batch)?;
    }
    topic.producer_builder().acks(Acks::Synced).build()?.send_batch(&batch)?;
    Ok(())
}

/// Polls once, takes each record's value and returns the number of records.
fn read(consumer: &mut Consumer, commits: bool) -> usize {
    let batch = consumer.poll(Duration::ZERO).expect("poll failed").expect("the backlog has ended early");
    let mut records = 0;
    for record in batch.iter() {
        assert_eq!(black_box(record.value()).len(), VALUE.len());
        records += 1;
    }
    if commits {
        batch.commit().expect("commit failed");
    }
    records
}

/// Replays a whole backlog. An operation is 1,000 records, however many polls they take.
fn poll(topic: &Topic, batch: usize) -> Result {
    const RECORDS: usize = 300_000;
    fill(topic, RECORDS, batch)?;
    let mut consumer = topic.consumer(Start::Earliest).build()?;
    measure(|| {
        let mut records = 0;
        while records < RECORDS {
            records += read(&mut consumer, false);
            settle();
        }
        RECORDS as u64 / 1000
    });
    Ok(())
}

/// Polls and commits one batch at a time. Without a limit, polls grow until a backlog needs too few commits to count.
fn poll_and_commit(broker: &Broker, topic: &Topic) -> Result {
    const POLLS: usize = 200;
    fill(topic, 2 * POLLS * BATCH, BATCH)?;
    let mut consumer = broker.consumer("group", Start::Earliest).topics([TOPIC]).max_poll_records(BATCH).build()?;
    repeat(POLLS as u64, 1, || assert_eq!(read(&mut consumer, true), BATCH));
    Ok(())
}

fn take_and_ack(broker: &Broker, topic: &Topic) -> Result {
    const JOBS: usize = 300;
    let queue = broker.queue("workers").topic(TOPIC).build()?;
    fill(topic, 2 * JOBS, 1)?;
    repeat(JOBS as u64, 1, || {
        let job = queue.take(Duration::ZERO).expect("take failed").expect("the queue is empty");
        job.ack().expect("ack failed");
    });
    Ok(())
}

fn take_from_many_partitions(broker: &Broker) -> Result {
    const PARTITIONS: u32 = 64;
    let mut producer = broker.topic("spread").partitions(PARTITIONS).create()?.producer()?;
    producer
        .send_batch(&Vec::from_iter((0..40 * PARTITIONS).map(|at| Record::new(VALUE).partition(at % PARTITIONS))))?;
    let queue = broker.queue("workers").topic("spread").ack_durability(Acks::Appended).build()?;
    repeat(10, PARTITIONS.into(), || {
        queue.take(Duration::ZERO).expect("take failed").expect("the queue is empty").ack().expect("ack failed");
    });
    Ok(())
}

/// Sends `backlog` values through a channel without fsyncs, and then receives and acks each. An operation is one value.
fn pass_unsynced(broker: &Broker, backlog: u64) -> Result {
    const VALUES: u64 = 20_000;
    let (sender, receiver) = broker.channel(TOPIC, headwater::codec::Bytes).acks(Acks::Appended).open()?;
    let run = || {
        for _ in 0..VALUES / backlog {
            (0..backlog).for_each(|_| sender.send(VALUE.to_vec()).expect("send failed"));
            (0..backlog).for_each(|_| drop(receiver.recv().expect("receive failed").ack().expect("ack failed")));
        }
        settle();
        VALUES
    };
    run();
    measure(run);
    Ok(())
}

fn receive_and_ack(broker: &Broker, topic: &Topic, max: usize) -> Result {
    const ROUNDS: usize = 100;
    let receiver = broker.channel(TOPIC, headwater::codec::Bytes).open_receiver()?;
    fill(topic, 2 * ROUNDS * max, max.min(BATCH))?;
    repeat(ROUNDS as u64, 1, || drop(receiver.recv_batch(max).expect("receive failed").ack().expect("ack failed")));
    Ok(())
}

/// Fills half of a ring and drains it, again and again, so that no call waits. An operation is one value, sent and received.
/// The closures get the value, and handle it and the next one.
fn pass_pairs(mut send: impl FnMut(u64), mut receive: impl FnMut(u64)) {
    const ROUNDS: u64 = 200;
    const VALUES: u64 = CAPACITY as u64 / 2;
    let mut run = || {
        for _ in 0..ROUNDS {
            (0..VALUES / 2).for_each(|pair| send(2 * pair));
            (0..VALUES / 2).for_each(|pair| receive(2 * pair));
        }
        ROUNDS * VALUES
    };
    run();
    measure(run);
}

fn memory_topic(broker: &Broker) -> Result {
    let topic = broker.memory_topic::<u64>("values").capacity(CAPACITY).single_producer().create()?;
    let mut consumer = topic.consumer();
    let mut producer = topic.producer()?;
    pass_pairs(
        |value| (value..value + 2).for_each(|value| producer.send(value).expect("closed")),
        |value| (value..value + 2).for_each(|value| assert!(consumer.recv().expect("closed") == value)),
    );
    Ok(())
}

/// Two producers and two members of a group take turns.
fn memory_group(broker: &Broker) -> Result {
    let topic = broker.memory_topic::<u64>("values").capacity(CAPACITY).create()?;
    let mut members = [topic.group("group").join(), topic.group("group").join()];
    let mut producers = [topic.producer()?, topic.producer()?];
    pass_pairs(
        |value| producers.iter_mut().zip(value..).for_each(|(it, value)| it.send(value).expect("closed")),
        |value| members.iter_mut().zip(value..).for_each(|(it, value)| assert!(it.recv().expect("closed") == value)),
    );
    Ok(())
}

fn memory_channel((sender, receiver): (channel::Sender<u64>, channel::Receiver<u64>)) -> Result {
    pass_pairs(
        |value| (value..value + 2).for_each(|value| sender.send(value).expect("closed")),
        |value| (value..value + 2).for_each(|value| assert!(*receiver.recv().expect("closed") == value)),
    );
    Ok(())
}

fn channel_async() -> Result {
    /// A waker with data. A call with a no-op waker skips the budget of its thread.
    struct Task;
    impl Wake for Task {
        fn wake(self: Arc<Self>) {}
    }
    fn finish<F: Future>(future: F, waker: &Waker) -> F::Output {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(waker)) {
                return output;
            }
        }
    }
    let (sender, receiver) = channel::bounded(CAPACITY);
    let waker = Waker::from(Arc::new(Task));
    let send = |value| finish(sender.send_async(value), &waker).expect("closed");
    let receive = |value| assert!(*finish(receiver.recv_async(), &waker).expect("closed") == value);
    pass_pairs(|value| (value..value + 2).for_each(send), |value| (value..value + 2).for_each(receive));
    Ok(())
}

fn channel_batch() -> Result {
    let (sender, receiver) = channel::bounded(CAPACITY);
    let mut values = Vec::new();
    repeat(1, 1000, || {
        values.extend(0..BATCH as u64);
        sender.send_batch(&mut values).expect("closed");
        assert!(receiver.recv_batch(BATCH).expect("closed").len() == BATCH);
    });
    Ok(())
}

fn channel_create() -> Result {
    repeat(1, 10_000, || {
        let (sender, receiver) = channel::bounded(1);
        sender.send(1_u64).expect("closed");
        assert!(*receiver.recv().expect("closed") == 1);
    });
    Ok(())
}
