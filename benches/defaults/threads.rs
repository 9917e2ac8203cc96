//! Handing records from one thread to another.
//!
//! - `latency`: one thread sends 20,000 records per second with `Acks::Appended`, and spins in between. Another blocks
//!   in `poll`. A latency lasts from when the send was due until the reader has the value. The baseline sends 104 B
//!   through the fastest of the memory channel's four peers, and stores nothing. The first of two seconds is a warm-up. The
//!   figure is the median, because one stall of the machine decides a higher percentile. Less is better.
//! - `memory`: 100,000,000 `u64` values pass through a ring of 1,024 with `single_producer`. Headwater's calls block.
//!   rtrb's are retried with up to 127 spins in doubling steps, and then with `yield_now`.

use std::hint::spin_loop;
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, Start};

use crate::channel_peers::{Blocking, Crossbeam, Crossfire, Flume, Kanal, fastest};
use crate::log::{open, producer, scratch_dir};
use crate::rounds::{Options, per_second};
use crate::{Rounds, VALUE_BYTES, close, scaled};

const PERIOD: Duration = Duration::from_micros(50);
const CAPACITY: usize = 1024;

pub(crate) fn latency(options: &Options) -> Rounds {
    let records = scaled(options, 40e3);
    let ours = || {
        let dir = scratch_dir();
        let (broker, topic) = open(dir.path());
        let mut producer = producer(&topic, Acks::Appended);
        producer.produce(Record::new("creates the files")).expect("send failed");
        let mut consumer = topic.consumer(Start::Latest).build().expect("cannot create a consumer");
        let send = |due: u64| {
            let mut value = [1; VALUE_BYTES];
            value[..8].copy_from_slice(&due.to_le_bytes());
            producer.produce(Record::new(&value)).expect("send failed");
        };
        let latency = median(records, send, |see| {
            let batch = consumer.poll(Duration::from_secs(60)).expect("poll failed").expect("the producer has stalled");
            batch.iter().for_each(|record| see(u64::from_le_bytes(*record.value().first_chunk().expect("a time"))));
        });
        close(broker, dir);
        latency
    };
    options.interleave(ours, || 1.0 / fastest!(inverse_latency::<13>(records), Crossbeam, Flume, Kanal, Crossfire))
}

fn inverse_latency<C: Blocking<N>, const N: usize>(records: u64) -> f64 {
    let (sender, receiver) = C::create(CAPACITY);
    1.0 / median(records, |due| C::send(&sender, [due; N]), move |see| see(C::recv(&receiver)[0]))
}

/// Returns the median latency in microseconds. `receive` waits for the due times that `send` was given, and passes them on.
fn median(records: u64, mut send: impl FnMut(u64), mut receive: impl FnMut(&mut dyn FnMut(u64)) + Send) -> f64 {
    let (start, mut latencies) = (Instant::now(), Vec::with_capacity(records as usize));
    let now = || start.elapsed().as_nanos() as u64;
    thread::scope(|scope| {
        scope.spawn(|| {
            while latencies.len() < records as usize {
                receive(&mut |due| latencies.push(now() - due));
            }
        });
        for number in 0..records as u32 {
            let due = PERIOD * (number + 100);
            while start.elapsed() < due {
                spin_loop();
            }
            // Counting from the due time includes the wait behind a send that has stalled.
            send(due.as_nanos() as u64);
        }
    });
    latencies.drain(..latencies.len() / 2);
    latencies.sort_unstable();
    latencies[latencies.len() / 2] as f64 / 1e3
}

pub(crate) fn memory(options: &Options) -> Rounds {
    let count = scaled(options, 100e6);
    let ours = || {
        let broker = Broker::in_memory().expect("cannot create a broker");
        let topic = broker.memory_topic::<u64>("values").capacity(CAPACITY).single_producer().create();
        let topic = topic.expect("cannot create the topic");
        let (mut consumer, mut producer) = (topic.consumer(), topic.producer().expect("cannot create a producer"));
        pass(count, move |value| producer.send(value).expect("closed"), move || consumer.recv().expect("closed"))
    };
    let rtrb = || {
        let (mut producer, mut consumer) = rtrb::RingBuffer::new(CAPACITY);
        pass(count, move |value| retry(|| producer.push(value).ok()), move || retry(|| consumer.pop().ok()))
    };
    options.interleave(ours, rtrb)
}

fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let mut spins = 1;
    loop {
        match attempt() {
            Some(result) => return result,
            None if spins > 64 => thread::yield_now(),
            None => {
                (0..spins).for_each(|_| spin_loop());
                spins *= 2;
            }
        }
    }
}

/// Passes `count` numbers between two threads, and returns the millions per second.
fn pass(count: u64, send: impl FnMut(u64) + Send, mut receive: impl FnMut() -> u64) -> f64 {
    let start = Instant::now();
    thread::scope(|scope| {
        scope.spawn(move || (0..count).for_each(send));
        (0..count).for_each(|number| assert!(receive() == number, "a value was lost"));
    });
    per_second(count, start.elapsed()) / 1e6
}
