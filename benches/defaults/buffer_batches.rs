//! The rows of a durable channel with one sender or one receiver, each beside the fastest way to do the same work.

use std::hint::black_box;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use headwater::channel::{Receiver, Sender};
use headwater::codec::Bytes;
use headwater::{Acks, Batch, Broker, Record, Start, Topic};

use crate::log::scratch_dir;
use crate::rounds::{Options, per_second, remove};
use crate::{Rounds, VALUE_BYTES, close, scaled};

/// The values in a batch that is sent.
const SENT: u64 = 100;
/// The most values in a batch that is received. A consumer's poll has up to 4 MiB, or about 28,000 of them.
const RECEIVED: usize = 10_000;

/// Runs `work` on a new broker, and returns its rate in thousands.
fn on_disk(work: impl FnOnce(&Broker) -> Result<f64>) -> f64 {
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let rate = work(&broker).expect("the benchmark has failed");
    close(broker, dir);
    rate / 1e3
}

fn timed(values: u64, work: impl FnOnce() -> Result<()>) -> Result<f64> {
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

fn receive_each(receiver: &Receiver<Vec<u8>>, values: u64) -> Result<()> {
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
fn fill(broker: &Broker, values: u64) -> Result<()> {
    let topic = broker.topic("values").create()?;
    produce_batches(&topic, Acks::Appended, values - SENT)?;
    produce_batches(&topic, Acks::Synced, SENT)
}

/// Neither side fsyncs a send or an ack. Headwater fsyncs a value before it delivers it, and yaque never does.
pub(crate) fn one_by_one(options: &Options) -> Rounds {
    let values = scaled(options, 1e6);
    let ours = |broker: &Broker| {
        let (sender, receiver) = broker.channel("values", Bytes).acks(Acks::Appended).open()?;
        let send = || (0..values).try_for_each(|_| Ok(sender.send(vec![1; VALUE_BYTES])?));
        side_by_side(values, send, || receive_each(&receiver, values))
    };
    let yaque = || {
        let dir = scratch_dir();
        let (mut sender, mut receiver) = yaque::channel(dir.path()).expect("cannot open yaque");
        let send = || {
            (0..values)
                .try_for_each(|_| sender.try_send([1; VALUE_BYTES]).map_err(|_| anyhow::anyhow!("yaque is full")))
        };
        let receive = async {
            for _ in 0..values {
                black_box(receiver.recv().await?.try_into_inner()?);
            }
            Ok(())
        };
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("cannot start a runtime");
        let rate = side_by_side(values, send, || runtime.block_on(receive)).expect("yaque has failed");
        drop((sender, receiver));
        remove(dir);
        rate / 1e3
    };
    options.interleave(|| on_disk(ours), yaque)
}

pub(crate) fn background(options: &Options) -> Rounds {
    let drain = |max_repeats, values| {
        on_disk(|broker| {
            fill(broker, values)?;
            let receiver = broker.channel("values", Bytes).background_acks(max_repeats).open_receiver()?;
            timed(values, || receive_each(&receiver, values))
        })
    };
    options.interleave(|| drain(1000, SENT * scaled(options, 5e3)), || drain(0, SENT * scaled(options, 1e2)))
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
