//! The rows of a durable channel that passes single lines without an fsync, each beside disk-mpmc.
//!
//! The channel has `Acks::Appended`, checksums each line, and gets an ack for each. disk-mpmc has no checksums or acks.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Instant;

use disk_mpmc::GenReceiver;
use disk_mpmc::manager::DataPagesManager;
use headwater::channel::ChannelBuilder;
use headwater::codec::{Postcard, Utf8};
use headwater::{Acks, Broker};

use crate::buffer_batches::on_disk;
use crate::log::scratch_dir;
use crate::rounds::{Options, per_second, remove};
use crate::{Rounds, VALUE_BYTES, scaled};

/// The most lines that are under way in [`Shape::Paced`], and how often each side looks at that.
const PACED_MAX: u64 = 512;
const PACED_STEP: u64 = 128;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Shape {
    /// Both sides run at full speed.
    Live,
    /// The sender waits for the receiver.
    Paced,
    /// Everything is sent first, and both halves are timed.
    Backlog,
    /// The same, but only the second half is timed.
    Drain,
}

/// The shape, the numbers of threads on each side, and the number of lines.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    shape: Shape,
    senders: u64,
    receivers: u64,
    pub(crate) lines: u64,
}

pub(crate) fn line() -> String {
    "x".repeat(VALUE_BYTES)
}

impl Load {
    pub(crate) fn new(options: &Options, shape: Shape, senders: u64, receivers: u64) -> Self {
        Self {
            shape,
            senders,
            receivers,
            lines: senders * receivers * scaled(options, 2e6 / (senders * receivers) as f64),
        }
    }

    /// Gives each thread a function from `sender` or `receiver`, and returns the lines per second.
    pub(crate) fn run<S, R>(self, sender: impl Fn() -> S, receiver: impl Fn() -> R) -> f64
    where
        S: FnMut(String) + Send,
        R: FnMut() -> String + Send,
    {
        let (received, mut start) = (&AtomicU64::new(0), Instant::now());
        let send_all = move |mut send: S| {
            for sent in 0..self.lines / self.senders {
                while self.must_wait(sent, received) {
                    thread::yield_now();
                }
                send(line());
            }
        };
        let receive_all = move |mut receive: R| {
            for count in 1..=self.lines / self.receivers {
                assert_eq!(black_box(receive()).len(), VALUE_BYTES);
                if count % PACED_STEP == 0 {
                    received.store(count, Relaxed);
                }
            }
        };
        thread::scope(|scope| {
            let senders = (0..self.senders).map(|_| sender());
            let senders = Vec::from_iter(senders.map(|send| scope.spawn(move || send_all(send))));
            if matches!(self.shape, Shape::Backlog | Shape::Drain) {
                senders.into_iter().for_each(|sender| sender.join().expect("a sender has panicked"));
            }
            if self.shape == Shape::Drain {
                start = Instant::now();
            }
            for receive in (0..self.receivers).map(|_| receiver()) {
                scope.spawn(move || receive_all(receive));
            }
        });
        per_second(self.lines, start.elapsed())
    }

    pub(crate) fn on_channel(self, channel: ChannelBuilder<String>) -> anyhow::Result<f64> {
        let (sender, receiver) = channel.open()?;
        let sender = || {
            let sender = sender.clone();
            move |line| sender.send(line).expect("send failed")
        };
        Ok(self.run(sender, || receiving(receiver.clone())))
    }

    /// Does [`on_channel`](Self::on_channel) with one task on each side.
    pub(crate) fn on_tasks(self, channel: ChannelBuilder<String>) -> anyhow::Result<f64> {
        let (sender, receiver) = channel.open()?;
        let (runtime, received) = (tokio::runtime::Runtime::new()?, Arc::new(AtomicU64::new(0)));
        let (progress, start) = (Arc::clone(&received), Instant::now());
        let sending = runtime.spawn(async move {
            for sent in 0..self.lines {
                while self.must_wait(sent, &progress) {
                    tokio::task::yield_now().await;
                }
                sender.send_async(line()).await.expect("send failed");
            }
            sender
        });
        let _sender = (self.shape == Shape::Backlog).then(|| runtime.block_on(sending));
        runtime.block_on(runtime.spawn(async move {
            for count in 1..=self.lines {
                assert_eq!(black_box(receiver.recv_async().await?.ack_async().await?).len(), VALUE_BYTES);
                if count % PACED_STEP == 0 {
                    received.store(count, Relaxed);
                }
            }
            anyhow::Ok(())
        }))??;
        Ok(per_second(self.lines, start.elapsed()))
    }

    /// Returns whether the sender has to wait for the receiver before the line with the number `sent`.
    fn must_wait(self, sent: u64, received: &AtomicU64) -> bool {
        let looks = self.shape == Shape::Paced && sent.is_multiple_of(PACED_STEP);
        looks && sent + PACED_STEP > received.load(Relaxed) + PACED_MAX
    }

    /// Returns the rate of disk-mpmc in thousands. Its sides call `encode` and `decode`.
    fn on_peer(
        self,
        encode: impl Fn(String) -> Vec<u8> + Copy + Send,
        decode: impl Fn(&[u8]) -> String + Copy + Send,
    ) -> f64 {
        let dir = scratch_dir();
        let pages = DataPagesManager::new(dir.path()).expect("cannot open disk-mpmc");
        let sender = || {
            let mut sender = disk_mpmc::Sender::new(pages.clone()).expect("cannot open disk-mpmc");
            move |line| sender.push(encode(line)).expect("push failed")
        };
        let receiver = || {
            let mut receiver = disk_mpmc::Receiver::new(0, pages.clone()).expect("cannot open disk-mpmc");
            move || decode(receiver.pop().expect("pop failed"))
        };
        let rate = self.run(sender, receiver);
        drop(pages);
        remove(dir);
        rate / 1e3
    }

    fn on_plain_peer(self) -> f64 {
        self.on_peer(String::into_bytes, |bytes| String::from_utf8(bytes.to_vec()).expect("not UTF-8"))
    }
}

pub(crate) fn appended(broker: &Broker) -> ChannelBuilder<String> {
    broker.channel("lines", Utf8).acks(Acks::Appended)
}

fn receiving(receiver: headwater::channel::Receiver<String>) -> impl FnMut() -> String {
    move || receiver.recv().expect("closed").ack().expect("ack failed")
}

pub(crate) fn threads(options: &Options, shape: Shape, senders: u64, receivers: u64) -> Rounds {
    let load = Load::new(options, shape, senders, receivers);
    options.interleave(|| on_disk(|broker| load.on_channel(appended(broker))), || load.on_plain_peer())
}

/// The receiver has the default `acks`, so its acks are fsynced, but in the background.
pub(crate) fn background(options: &Options) -> Rounds {
    let load = Load::new(options, Shape::Drain, 1, 1);
    let ours = |broker: &Broker| {
        let sender = broker.channel("lines", Utf8).acks(Acks::Appended).open_sender()?;
        let receiver = broker.channel("lines", Utf8).background_acks(10_000).open_receiver()?;
        Ok(load.run(|| |line| sender.send(line).expect("send failed"), || receiving(receiver.clone())))
    };
    options.interleave(|| on_disk(ours), || load.on_plain_peer())
}

/// Each value is a number and a line, which both sides encode with postcard.
pub(crate) fn serde(options: &Options) -> Rounds {
    let load = Load::new(options, Shape::Live, 1, 1);
    let ours = |broker: &Broker| {
        let (sender, receiver) = broker.channel::<(u64, String)>("lines", Postcard).acks(Acks::Appended).open()?;
        let receive = || receiver.recv().expect("closed").ack().expect("ack failed").1;
        Ok(load.run(|| |line| sender.send((7, line)).expect("send failed"), || receive))
    };
    let encode = |line| postcard::to_extend(&(7_u64, line), Vec::with_capacity(256)).expect("cannot encode");
    let decode = |bytes: &[u8]| postcard::from_bytes::<(u64, String)>(bytes).expect("cannot decode").1;
    options.interleave(|| on_disk(ours), || load.on_peer(encode, decode))
}

/// Two tasks use the channel. disk-mpmc has no async calls, and gets two threads.
pub(crate) fn tasks(options: &Options) -> Rounds {
    let load = Load::new(options, Shape::Live, 1, 1);
    options.interleave(|| on_disk(|broker| load.on_tasks(appended(broker))), || load.on_plain_peer())
}
