//! The rows of a durable channel with one sender or one receiver, each beside the fastest way to do the same work.

use std::hint::black_box;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use headwater::channel::{Receiver, Sender};
use headwater::codec::Bytes;
use headwater::{Acks, Batch, Broker, Record, Start, Topic};

use crate::log::scratch_dir;
use crate::rounds::{Options, per_second};
use crate::{Rounds, VALUE_BYTES, close, scaled};

/// The values in a batch that is sent.
pub(crate) const SENT: u64 = 100;
/// The most values in a batch that is received. A consumer's poll has up to 4 MiB, or about 28,000 of them.
const RECEIVED: usize = 10_000;

/// Runs `work` on a new broker, and returns its rate in thousands.
pub(crate) fn on_disk(work: impl FnOnce(&Broker) -> Result<f64>) -> f64 {
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let rate = work(&broker).expect("the benchmark has failed");
    close(broker, dir);
    rate / 1e3
}

pub(crate) fn timed(values: u64, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work().map(|()| per_second(values, start.elapsed()))
}

/// Runs `send` on another thread beside `receive`, and returns the values per second.
fn side_by_side(
    values: u64,
    send: impl FnOnce() -> Result<()> + Send,
    receive: impl FnOnce() -> Result<()>,
) -> Result<f64> {
    timed(values, || {
        thread::scope(|scope| {
            scope.spawn(|| send().expect("a send has failed"));
            receive()
        })
    })
}

fn batch() -> Vec<Vec<u8>> {
    vec![vec![1; VALUE_BYTES]; SENT as usize]
}

fn send_batches(sender: &Sender<Vec<u8>>, values: u64) -> Result<()> {
    (0..values / SENT).try_for_each(|_| Ok(sender.send_batch(&mut batch())?))
}

fn produce_batches(topic: &Topic, acks: Acks, values: u64) -> Result<()> {
    let mut producer = topic.producer_builder().acks(acks).build()?;
    for _ in 0..values / SENT {
        producer.send_batch(&Vec::from_iter(batch().iter().map(Record::new)))?;
    }
    Ok(())
}

fn receive_batches(receiver: &Receiver<Vec<u8>>, values: u64) -> Result<()> {
    let mut left = values;
    while left > 0 {
        left -= black_box(receiver.recv_batch(RECEIVED)?.ack()?).len() as u64;
    }
    Ok(())
}

pub(crate) fn receive_each(receiver: &Receiver<Vec<u8>>, values: u64) -> Result<()> {
    for _ in 0..values {
        black_box(receiver.recv()?.ack()?);
    }
    Ok(())
}

/// What a consumer does with the records of a poll. It returns their number.
type Read = fn(&Batch<'_>) -> usize;

fn borrow(records: &Batch<'_>) -> usize {
    records.iter().inspect(|record| _ = black_box(record.value())).count()
}

/// Returns the work of a consumer that commits each poll.
fn consumer(broker: &Broker, values: u64, read: Read) -> Result<impl FnOnce() -> Result<()>> {
    let mut consumer = broker.consumer("readers", Start::Earliest).topics(["values"]).build()?;
    Ok(move || {
        let mut left = values;
        while left > 0 {
            let Some(records) = consumer.poll(Duration::from_secs(1))? else { continue };
            left -= read(&records) as u64;
            records.commit()?;
        }
        Ok(())
    })
}

/// Creates the channel's topic, with a backlog of `values` that is on disk.
pub(crate) fn fill(broker: &Broker, values: u64) -> Result<()> {
    let topic = broker.topic("values").create()?;
    produce_batches(&topic, Acks::Appended, values - SENT)?;
    produce_batches(&topic, Acks::Synced, SENT)
}

/// The consumer borrows each value, and reads none of its bytes.
pub(crate) fn drain(options: &Options) -> Rounds {
    drain_beside(options, borrow)
}

/// The consumer makes the vector of owned values that a receiver returns.
pub(crate) fn drain_owned(options: &Options) -> Rounds {
    drain_beside(options, |records| black_box(Vec::from_iter(records.iter().map(|it| it.value().to_vec()))).len())
}

fn drain_beside(options: &Options, read: Read) -> Rounds {
    let values = SENT * scaled(options, 5e4);
    let ours = |broker: &Broker| {
        fill(broker, values)?;
        let receiver = broker.channel("values", Bytes).open_receiver()?;
        timed(values, || receive_batches(&receiver, values))
    };
    let direct = |broker: &Broker| fill(broker, values).and_then(|()| timed(values, consumer(broker, values, read)?));
    options.interleave(|| on_disk(ours), || on_disk(direct))
}

pub(crate) fn send(options: &Options) -> Rounds {
    let values = SENT * scaled(options, 5e3);
    let ours = |broker: &Broker| {
        let sender = broker.channel("values", Bytes).open_sender()?;
        timed(values, || send_batches(&sender, values))
    };
    let direct = |broker: &Broker| {
        let topic = broker.topic("values").create()?;
        timed(values, || produce_batches(&topic, Acks::Synced, values))
    };
    options.interleave(|| on_disk(ours), || on_disk(direct))
}

pub(crate) fn remote(options: &Options) -> Rounds {
    let values = SENT * scaled(options, 3e3);
    let ours = |broker: &Broker| {
        let (_listener, remote) = crate::tasks::connect(broker);
        let (sender, receiver) = remote.channel("values", Bytes).open()?;
        side_by_side(values, || send_batches(&sender, values), || receive_batches(&receiver, values))
    };
    let direct = |broker: &Broker| {
        let (_listener, remote) = crate::tasks::connect(broker);
        let topic = remote.topic("values").create()?;
        side_by_side(values, || produce_batches(&topic, Acks::Synced, values), consumer(&remote, values, borrow)?)
    };
    options.interleave(|| on_disk(ours), || on_disk(direct))
}

/// The jobs have the default settings, and each batch is acked with one fsync.
pub(crate) fn jobs(options: &Options, is_remote: bool) -> Rounds {
    let values = SENT * scaled(options, 1e4);
    let beside = |work: &dyn Fn(&Broker) -> Result<f64>| {
        on_disk(|broker| {
            fill(broker, values)?;
            let remote = is_remote.then(|| crate::tasks::connect(broker));
            work(remote.as_ref().map_or(broker, |(_listener, remote)| remote))
        })
    };
    let ours = |broker: &Broker| {
        let (queue, mut left) = (broker.queue("workers").topic("values").build()?, values);
        timed(values, || {
            while left > 0 {
                let jobs = queue.take_batch(1000, Duration::from_secs(1))?;
                left -= jobs.len() as u64;
                queue.ack_all(jobs)?;
            }
            Ok(())
        })
    };
    options.interleave(|| beside(&ours), || beside(&|broker| timed(values, consumer(broker, values, borrow)?)))
}

/// Each job is taken and acked alone, without an fsync. The baseline has the same jobs in one partition.
pub(crate) fn partitions(options: &Options) -> Rounds {
    let values = 256 * scaled(options, 4e2);
    let drain = |partitions: u32| {
        on_disk(|broker| {
            let mut producer = broker.topic("values").partitions(partitions).create()?.producer()?;
            let records = (0..values).map(|at| Record::new(&[1; VALUE_BYTES]).partition(at as u32 % partitions));
            producer.send_batch(&Vec::from_iter(records))?;
            let queue = broker.queue("workers").topic("values").ack_durability(Acks::Appended).build()?;
            timed(values, || (0..values).try_for_each(|_| Ok(queue.take(Duration::MAX)?.context("no job")?.ack()?)))
        })
    };
    options.interleave(|| drain(256), || drain(1))
}
