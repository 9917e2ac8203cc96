//! The row `buffer`: four senders and four receivers use a durable channel with a size limit, and ack each value.

use std::thread;
use std::time::{Duration, Instant};

use headwater::codec::Bytes;
use headwater::{Broker, Record};

use crate::log::scratch_dir;
use crate::rounds::{Options, per_second};
use crate::{Rounds, VALUE_BYTES, close, scaled};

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
