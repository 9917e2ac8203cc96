//! The memory channel, with values of 32 B and a capacity of 1,024 unless a row names others.
//!
//! The baseline is the fastest peer of each round. Threads use crossbeam-channel, flume, kanal and crossfire. Tasks use the
//! last three and tokio's mpsc, on two threads of tokio. `HEADWATER_BENCH_SAMPLES` prints the figure of each peer.

use std::hint::black_box;
use std::thread;
use std::time::Instant;

use crate::channel_peers::{Async, Blocking, Crossbeam, Crossfire, Flume, Headwater, Kanal, Tokio, Unbounded, fastest};
use crate::rounds::{Options, per_second};
use crate::waiting::{gather, gather_peers, idle_channel, idle_peers, runtime};
use crate::{Rounds, scaled};

pub(crate) const CAPACITY: usize = 1024;

/// The work of a row: the threads or tasks on each side, and values of `N` words.
#[derive(Clone, Copy)]
pub(crate) struct Load<const N: usize> {
    senders: u64,
    receivers: u64,
    capacity: usize,
    values: u64,
}

impl<const N: usize> Load<N> {
    fn new(options: &Options, senders: u64, receivers: u64, capacity: usize) -> Self {
        let values = if capacity < 16 { 2e5 } else { 3e6 };
        let each = scaled(options, values / (senders * receivers) as f64);
        Self { senders, receivers, capacity, values: each * senders * receivers }
    }

    fn rate(self, start: Instant) -> f64 {
        per_second(self.values, start.elapsed()) / 1e6
    }
}

fn pass<C: Blocking<N>, const N: usize>(load: Load<N>) -> f64 {
    let (sender, receiver) = C::create(load.capacity);
    let start = Instant::now();
    let sum: u64 = thread::scope(|scope| {
        for sender in (0..load.senders).map(|_| sender.clone()) {
            scope.spawn(move || (0..load.values / load.senders).for_each(|_| C::send(&sender, [1; N])));
        }
        let receivers = Vec::from_iter((0..load.receivers).map(|_| receiver.clone()).map(|receiver| {
            scope.spawn(move || (0..load.values / load.receivers).map(|_| C::recv(&receiver)[N - 1]).sum::<u64>())
        }));
        receivers.into_iter().flat_map(|thread| thread.join()).sum()
    });
    assert_eq!(sum, load.values, "a value was lost");
    load.rate(start)
}

pub(crate) fn threads<const N: usize>(options: &Options, senders: u64, receivers: u64, capacity: usize) -> Rounds {
    let load = Load::<N>::new(options, senders, receivers, capacity);
    options.interleave(
        || pass::<Headwater, N>(load),
        || match capacity {
            // With more threads than cores, crossfire can spin for minutes at this capacity.
            1 => fastest!(pass(load), Crossbeam, Flume, Kanal),
            _ => fastest!(pass(load), Crossbeam, Flume, Kanal, Crossfire),
        },
    )
}

/// Has std's channel as a fifth peer.
#[cfg(feature = "unbounded")]
pub(crate) fn unbounded(options: &Options, senders: u64) -> Rounds {
    let load = Load::<4>::new(options, senders, 1, usize::MAX);
    options.interleave(
        || pass::<Unbounded<Headwater>, 4>(load),
        || {
            let others =
                fastest!(pass(load), Unbounded<Crossbeam>, Unbounded<Flume>, Unbounded<Kanal>, Unbounded<Crossfire>);
            others.max(pass_through_std(load))
        },
    )
}

/// Does [`pass`] with a receiver that cannot be cloned.
#[cfg(feature = "unbounded")]
fn pass_through_std(load: Load<4>) -> f64 {
    let (sender, receiver) = std::sync::mpsc::channel();
    let start = Instant::now();
    let sum: u64 = thread::scope(|scope| {
        for sender in vec![sender; load.senders as usize] {
            scope.spawn(move || (0..load.values / load.senders).try_for_each(|_| sender.send([1_u64; 4])));
        }
        receiver.iter().map(|value| value[3]).sum()
    });
    assert_eq!(sum, load.values, "a value was lost");
    load.rate(start)
}

/// Defines a row that compares `$work` on the blocking channels.
macro_rules! blocking_row {
    ($row:ident, $work:ident, $values:expr) => {
        pub(crate) fn $row(options: &Options) -> Rounds {
            let load = Load::<4> { senders: 1, receivers: 1, capacity: CAPACITY, values: scaled(options, $values) };
            options.interleave(
                || $work::<Headwater, 4>(load),
                || fastest!($work(load), Crossbeam, Flume, Kanal, Crossfire),
            )
        }
    };
}

blocking_row!(replies, ask_and_answer, 1e5);
blocking_row!(alone, send_and_receive, 3e6);
blocking_row!(creation, use_once, 2e5);
blocking_row!(mailboxes, count_mailboxes, 1e4);

fn ask_and_answer<C: Blocking<N>, const N: usize>(load: Load<N>) -> f64 {
    let (ask, asked) = C::create(load.capacity);
    let (answer, answered) = C::create(load.capacity);
    let start = Instant::now();
    thread::scope(|scope| {
        scope.spawn(move || (0..load.values).for_each(|_| C::send(&answer, C::recv(&asked))));
        for _ in 0..load.values {
            C::send(&ask, [1; N]);
            black_box(C::recv(&answered));
        }
    });
    load.rate(start)
}

fn send_and_receive<C: Blocking<N>, const N: usize>(load: Load<N>) -> f64 {
    let (sender, receiver) = C::create(load.capacity);
    let start = Instant::now();
    for _ in 0..load.values {
        C::send(&sender, [1; N]);
        black_box(C::recv(&receiver));
    }
    load.rate(start)
}

fn use_once<C: Blocking<N>, const N: usize>(load: Load<N>) -> f64 {
    let start = Instant::now();
    for _ in 0..load.values {
        let (sender, receiver) = C::create(1);
        C::send(&sender, [1; N]);
        black_box(C::recv(&receiver));
    }
    load.rate(start)
}

/// Returns how many channels of 16 values fit into 1 MB of heap, once each has been full.
fn count_mailboxes<C: Blocking<N>, const N: usize>(load: Load<N>) -> f64 {
    #[allow(unsafe_code, reason = "a counting allocator would slow down the other rows")]
    // SAFETY: the function takes no arguments, and only reads the allocator's counters.
    let heap_bytes = || unsafe { libc::mallinfo2() }.uordblks;
    let mut mailboxes = Vec::with_capacity(load.values as usize);
    let before = heap_bytes();
    for _ in 0..load.values {
        let (sender, receiver) = C::create(16);
        (0..16).for_each(|_| C::send(&sender, [1; N]));
        (0..16).for_each(|_| _ = black_box(C::recv(&receiver)));
        mailboxes.push((sender, receiver));
    }
    1e6 * load.values as f64 / (heap_bytes() - before).max(1) as f64
}

pub(crate) fn tasks(options: &Options, senders: u64, capacity: usize) -> Rounds {
    let load = Load::<4>::new(options, senders, 1, capacity);
    let each = load.values / senders;
    options.interleave(|| gather::<Headwater>(senders, each, capacity), || gather_peers(senders, each, capacity))
}

pub(crate) fn actors(options: &Options) -> Rounds {
    let load = Load::<4> { senders: 1000, receivers: 1000, capacity: 128, values: 1000 * scaled(options, 1e3) };
    options.interleave(|| circle::<Headwater, 4>(load), || fastest!(circle(load), Tokio, Flume, Kanal, Crossfire))
}

/// Each actor passes what it receives to the next, and every tenth starts with a value.
fn circle<C: Async, const N: usize>(load: Load<N>) -> f64 {
    let runtime = runtime();
    let (mut senders, receivers): (Vec<_>, Vec<_>) = (0..load.senders).map(|_| C::create(load.capacity)).unzip();
    senders.rotate_left(1);
    let start = Instant::now();
    let actors = Vec::from_iter(receivers.into_iter().zip(senders).enumerate().map(|(at, (mut inbox, next))| {
        runtime.spawn(async move {
            if at % 10 == 0 {
                C::send(&next, [1; 4]).await;
            }
            for _ in 0..load.values / load.senders {
                let value = C::recv(&mut inbox).await;
                C::send(&next, value).await;
            }
            (inbox, next)
        })
    }));
    let ended = Vec::from_iter(actors.into_iter().map(|actor| runtime.block_on(actor).expect("an actor has panicked")));
    let rate = load.rate(start);
    drop(ended);
    rate
}

pub(crate) fn idle(options: &Options) -> Rounds {
    let count = scaled(options, 2e3);
    options.interleave(|| idle_channel::<Headwater, 1>(count), || idle_peers(count))
}
