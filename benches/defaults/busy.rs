//! A request and its reply beside threads that only compute, one for each core.
//!
//! The figure is the number of round trips per second, so it includes every time slice that a wait loses. The baseline is std's
//! channel. The topics and the durable channels have `Acks::Appended`, and values of 100 B.

use std::hint::black_box;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use headwater::channel::{self, Receiver, Sender};
use headwater::codec::Bytes;
use headwater::{Acks, Broker, Record, Start};

use crate::buffer_batches::on_disk;
use crate::log::producer;
use crate::rounds::{Options, per_second};
use crate::{Rounds, VALUE_BYTES, scaled};

/// Takes `steps` multiplications, each of which depends on the last.
#[inline(always)]
pub(crate) fn compute(steps: usize) {
    (0..steps).fold(1_u64, |value, _| black_box(value.wrapping_mul(31) ^ 7));
}

/// Runs `measure` beside `count` threads that only compute.
pub(crate) fn beside_busy_threads<R>(count: usize, measure: impl FnOnce() -> R) -> R {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..count {
            scope.spawn(|| {
                while !is_over.load(Relaxed) {
                    compute(1000);
                }
            });
        }
        let result = catch_unwind(AssertUnwindSafe(measure));
        is_over.store(true, Relaxed);
        result.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Returns the round trips per second. `direction` opens one way, and returns its calls to send and to receive.
fn round_trips<S, R>(count: u64, direction: impl Fn(&str) -> Result<(S, R)>) -> Result<f64>
where
    S: FnMut() -> Result<()> + Send,
    R: FnMut() -> Result<()> + Send,
{
    let (mut ask, mut await_request) = direction("requests")?;
    let (mut answer, mut await_reply) = direction("replies")?;
    beside_busy_threads(thread::available_parallelism()?.get(), || {
        thread::scope(|scope| {
            scope.spawn(move || {
                (0..=count).try_for_each(|_| await_request().and_then(|()| answer())).expect("no answer")
            });
            let mut round_trip = || ask().and_then(|()| await_reply());
            // The first one creates the files.
            round_trip()?;
            let start = Instant::now();
            (0..count).try_for_each(|_| round_trip())?;
            Ok(per_second(count, start.elapsed()))
        })
    })
}

fn beside_std(options: &Options, ours: impl Fn(&Broker, u64) -> Result<f64>) -> Rounds {
    let count = scaled(options, 2e4);
    let std = |_: &str| {
        let (sender, receiver) = sync_channel(16);
        Ok((move || Ok(sender.send(vec![1_u8; VALUE_BYTES])?), move || Ok(receiver.recv().map(drop)?)))
    };
    options.interleave(|| on_disk(|broker| ours(broker, count)), || on_disk(|_| round_trips(count, std)))
}

fn calls(
    (sender, receiver): (Sender<Vec<u8>>, Receiver<Vec<u8>>),
) -> (impl FnMut() -> Result<()>, impl FnMut() -> Result<()>) {
    (move || Ok(sender.send(vec![1; VALUE_BYTES])?), move || Ok(receiver.recv()?.ack().map(drop)?))
}

pub(crate) fn memory_channel(options: &Options) -> Rounds {
    beside_std(options, |_, count| round_trips(count, |_| Ok(calls(channel::bounded(16)))))
}

pub(crate) fn durable_channel(options: &Options) -> Rounds {
    beside_std(options, |broker, count| {
        round_trips(count, |name| Ok(calls(broker.channel(name, Bytes).acks(Acks::Appended).open()?)))
    })
}

pub(crate) fn topic(options: &Options) -> Rounds {
    beside_std(options, |broker, count| {
        round_trips(count, |name| {
            let topic = broker.topic(name).create()?;
            let mut producer = producer(&topic, Acks::Appended);
            let mut consumer = topic.consumer(Start::Earliest).build()?;
            let send = move || Ok(producer.produce(Record::new(&[1; VALUE_BYTES])).map(drop)?);
            Ok((send, move || consumer.poll(Duration::from_secs(60))?.map(drop).context("no record")))
        })
    })
}
