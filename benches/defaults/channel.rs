//! The channel between threads.
//!
//! - `channel11`, `channel41` and `channel44`: one or four senders pass `u64` values to one or four receivers, through a
//!   capacity of 1,024. The baseline is the fastest of crossbeam-channel, flume and, for one receiver, tokio's mpsc in tasks.
//! - `buffer`: four senders and four receivers use a durable channel with a size limit, and ack each value.

use std::thread;
use std::time::{Duration, Instant};

use headwater::codec::Bytes;
use headwater::{Broker, Record, channel};

use crate::log::scratch_dir;
use crate::rounds::{Options, per_second};
use crate::waiting::tokio_mpsc;
use crate::{Rounds, VALUE_BYTES, close, scaled};

const CAPACITY: usize = 1024;

/// The number of threads on each side, and of the values that pass between them.
#[derive(Clone, Copy)]
struct Load {
    senders: u64,
    receivers: u64,
    values: u64,
}

impl Load {
    /// Gives each thread a clone of `send` or `receive`, and returns the values per second.
    fn run(self, send: impl FnMut(u64) + Clone + Send, receive: impl FnMut(u64) + Clone + Send) -> f64 {
        let start = Instant::now();
        thread::scope(|scope| {
            for send in (0..self.senders).map(|_| send.clone()) {
                scope.spawn(move || (0..self.values / self.senders).for_each(send));
            }
            for receive in (0..self.receivers).map(|_| receive.clone()) {
                scope.spawn(move || (0..self.values / self.receivers).for_each(receive));
            }
        });
        per_second(self.values, start.elapsed())
    }
}

pub(crate) fn memory(options: &Options, senders: u64, receivers: u64) -> Rounds {
    let load = Load { senders, receivers, values: 4 * scaled(options, 1e6) };
    macro_rules! run {
        ($halves:expr) => {{
            let (sender, receiver) = $halves;
            load.run(move |value| sender.send(value).expect("closed"), move |_| _ = receiver.recv().expect("closed"))
                / 1e6
        }};
    }
    let best = || {
        let tokio = if receivers == 1 { tokio_mpsc(senders, load.values / senders) } else { 0.0 };
        run!(crossbeam_channel::bounded(CAPACITY)).max(run!(flume::bounded(CAPACITY))).max(tokio)
    };
    options.interleave(|| run!(channel::bounded(CAPACITY)), best)
}

pub(crate) fn durable(options: &Options) -> Rounds {
    let load = Load { senders: 4, receivers: 4, values: 4 * scaled(options, 4e3) };
    let on_disk = |run: &dyn Fn(&Broker) -> headwater::Result<f64>| {
        let dir = scratch_dir();
        let broker = Broker::open(dir.path()).expect("cannot open the broker");
        let rate = run(&broker).expect("cannot open the topic or the queue");
        close(broker, dir);
        rate / 1e3
    };
    let ours = |broker: &Broker| {
        let (sender, receiver) = broker.channel("values", Bytes).max_bytes(1 << 30).open()?;
        let send = move |_| sender.send(vec![1; VALUE_BYTES]).expect("send failed");
        Ok(load.run(send, move |_| drop(receiver.recv().expect("closed").ack().expect("ack failed"))))
    };
    let direct = |broker: &Broker| {
        let mut producer = broker.topic("values").create()?.producer()?;
        let queue = broker.queue("values").topic("values").build()?;
        let send = move |_| _ = producer.produce(Record::new(&[1; VALUE_BYTES])).expect("send failed");
        Ok(load
            .run(send, move |_| queue.take(Duration::MAX).expect("closed").expect("no job").ack().expect("ack failed")))
    };
    options.interleave(|| on_disk(&ours), || on_disk(&direct))
}
