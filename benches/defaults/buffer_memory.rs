//! The rows of a durable channel with `memory_first`. Lines have 100 B, each is acked, and the limit is 4 MiB.
//!
//! hopper has no acks and no async calls, and keeps nothing at an exit. It gets 1,024 slots and two threads. Its last spilled values
//! arrive only after a later send, so it runs only where the receiver keeps up.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use headwater::Broker;
use headwater::channel::ChannelBuilder;
use headwater::codec::Utf8;
use tokio::runtime::Runtime;

use crate::buffer_batches::on_disk;
use crate::buffer_lines::{Load, Shape, appended, line};
use crate::buffer_remote::heap_bytes;
use crate::log::scratch_dir;
use crate::rounds::{Options, remove};
use crate::{Rounds, VALUE_BYTES, scaled};

const LIMIT: usize = 4 << 20;

/// [`Load::on_channel`] or [`Load::on_tasks`].
pub(crate) type Sides = fn(Load, ChannelBuilder<String>) -> Result<f64>;

fn memory_first(broker: &Broker) -> ChannelBuilder<String> {
    broker.channel("lines", Utf8).memory_first(LIMIT, Duration::from_secs(10))
}

fn on_hopper(load: Load) -> f64 {
    let (dir, memory) = (scratch_dir(), 1024 * size_of::<String>());
    let halves = hopper::channel_with_explicit_capacity::<String>("lines", dir.path(), memory, 1 << 28, usize::MAX);
    let (sender, receiver) = halves.expect("cannot open hopper");
    let receiver = std::cell::Cell::new(Some(receiver));
    let sending = || {
        let mut sender = sender.clone();
        move |line| assert!(sender.send(line).is_ok(), "send failed")
    };
    let receiving = || {
        let mut receiver = receiver.take().expect("hopper has one receiver");
        move || receiver.iter().next().expect("closed")
    };
    let rate = load.run(sending, receiving);
    remove(dir);
    rate / 1e3
}

pub(crate) fn keeping_up(options: &Options, sides: Sides) -> Rounds {
    let load = Load::new(options, Shape::Paced, 1, 1);
    options.interleave(|| on_disk(|broker| sides(load, memory_first(broker))), || on_hopper(load))
}

pub(crate) fn backlog(options: &Options, sides: Sides) -> Rounds {
    let load = Load::new(options, Shape::Backlog, 1, 1);
    let on = |channel: fn(&Broker) -> ChannelBuilder<String>| on_disk(|broker| sides(load, channel(broker)));
    options.interleave(|| on(memory_first), || on(appended))
}

/// Returns the bytes of the page cache that this process has made dirty.
fn written_bytes() -> Result<f64> {
    let statistics = std::fs::read_to_string("/proc/self/io")?;
    Ok(statistics.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap_or_default().parse()?)
}

/// Passes lines through a new channel for 12 s, which is more than its limit of age. Returns the bytes that are written meanwhile.
fn bytes_while_keeping_up(broker: &Broker, pause: Duration, is_async: bool) -> Result<f64> {
    let (sender, receiver) = memory_first(broker).open()?;
    // The open ends in the background.
    thread::sleep(Duration::from_secs(6));
    let (before, start) = (written_bytes()?, Instant::now());
    Runtime::new()?.block_on(async {
        while start.elapsed() < Duration::from_secs(12) {
            if is_async {
                sender.send_async(line()).await?;
                receiver.recv_async().await?.ack_async().await?;
            } else {
                sender.send(line())?;
                receiver.recv()?.ack()?;
            }
            if !pause.is_zero() {
                thread::sleep(pause);
            }
        }
        Ok((written_bytes()? - before) * 1e3)
    })
}

/// Sends `lines` while the receiver holds its first batch, and then drains them. Returns the largest growth of the heap, in limits.
fn heap_during_outage(broker: &Broker, lines: u64, is_async: bool) -> Result<f64> {
    let (runtime, is_over) = (Runtime::new()?, AtomicBool::new(false));
    let (sender, receiver) = memory_first(broker).open()?;
    let before = heap_bytes();
    let outage = async {
        sender.send_batch(&mut vec![line(); 100])?;
        let held = receiver.recv_batch(100)?;
        for _ in 0..lines {
            if is_async { sender.send_async(line()).await } else { sender.send(line()) }?;
        }
        held.ack()?;
        for _ in 0..lines {
            if is_async { receiver.recv_async().await?.ack_async().await } else { receiver.recv()?.ack() }?;
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let sample = || {
            thread::sleep(Duration::from_millis(1));
            (!is_over.load(Relaxed)).then(heap_bytes)
        };
        let peak = scope.spawn(move || std::iter::from_fn(sample).fold(before, f64::max));
        let ended = runtime.block_on(outage);
        is_over.store(true, Relaxed);
        ended.map(|()| (peak.join().expect("the sampler has panicked") - before) / LIMIT as f64 * 1e3)
    })
}

/// Prints the bytes that are written while the receiver keeps up, and the heap during an outage of 10 GB.
pub(crate) fn print_costs(options: &Options) {
    println!("\n| With `memory_first` | Threads | Tasks |\n|---|--:|--:|");
    for (rate, pause) in [("100 a second", Duration::from_millis(10)), ("full speed", Duration::ZERO)] {
        let [threads, tasks] = [false, true].map(|is_async| on_disk(|it| bytes_while_keeping_up(it, pause, is_async)));
        println!("| Bytes written at {rate} | {threads:.0} | {tasks:.0} |");
    }
    let lines = scaled(options, 1e10 / VALUE_BYTES as f64);
    let [threads, tasks] = [false, true].map(|is_async| on_disk(|it| heap_during_outage(it, lines, is_async)));
    let gigabytes = (lines * VALUE_BYTES as u64) as f64 / 1e9;
    println!("| Heap during an outage of {gigabytes:.1} GB, in limits | {threads:.2} | {tasks:.2} |");
}
