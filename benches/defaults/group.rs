//! A memory topic with two producers and a group of two members. This is workload I of `benches/compare`.
//!
//! The producers send single `u64` values through a capacity of 1,024 for one second, after a warm-up of 50 ms. All calls block.
//! The time ends when the members have received the last value, and the benchmark checks the count and the sum. With four cores
//! or more, each thread is pinned to its own. The baseline is the fastest of the memory channel's four peers.

use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use headwater::Broker;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::channel_peers::{Blocking, Crossbeam, Crossfire, Flume, Kanal, fastest};
use crate::rounds::{Options, per_second};
use crate::{Rounds, scaled};

const CAPACITY: usize = 1024;
const THREADS: usize = 4;
const WARM_UP: Duration = Duration::from_millis(50);
/// The number of sends between two reads of the clock.
const BURST: u64 = 1024;

pub(crate) fn compare(options: &Options) -> Rounds {
    let time = Duration::from_millis(scaled(options, 1e3));
    let ours = || {
        let broker = Broker::in_memory().expect("cannot create a broker");
        let topic = broker.memory_topic::<u64>("values").capacity(CAPACITY).close_after_producers().create();
        let topic = topic.expect("cannot create the topic");
        let members = [(); 2].map(|()| topic.group("group").join());
        let producers = [(); 2].map(|()| topic.producer().expect("cannot create a producer"));
        let sends = producers.map(|mut producer| move |value| producer.send(value).expect("closed"));
        pass(time, sends, members.map(|mut member| move || member.recv().ok()))
    };
    options.interleave(ours, || fastest!(peer::<1>(time), Crossbeam, Flume, Kanal, Crossfire))
}

fn peer<C: Blocking<N>, const N: usize>(time: Duration) -> f64 {
    let (sender, receiver) = C::create(CAPACITY);
    let sends = [sender.clone(), sender].map(|sender| move |value| C::send(&sender, [value; N]));
    let receives = [receiver.clone(), receiver].map(|receiver| move || C::next(&receiver).map(|value| value[0]));
    pass(time, sends, receives)
}

/// The result of one producer, which has sent the numbers `0..all`.
struct Sent {
    start: Instant,
    warm_up: u64,
    all: u64,
}

/// The result of one member.
struct Seen {
    end: Instant,
    values: u64,
    sum: u64,
}

/// Gives each closure a thread, and returns the millions of values per second. Dropping both `sends` must end the `receives`.
fn pass(time: Duration, sends: [impl FnMut(u64) + Send; 2], receives: [impl FnMut() -> Option<u64> + Send; 2]) -> f64 {
    let start_line = &Barrier::new(sends.len());
    let mut threads = 0;
    let mut next_thread = || {
        threads += 1;
        threads - 1
    };
    let (sent, seen) = thread::scope(|scope| {
        let producers = sends.map(|send| {
            let number = next_thread();
            scope.spawn(move || produce(send, number, start_line, time))
        });
        let members = receives.map(|receive| {
            let number = next_thread();
            scope.spawn(move || consume(receive, number))
        });
        let sent = producers.map(|thread| thread.join().expect("a producer panicked"));
        (sent, members.map(|thread| thread.join().expect("a member panicked")))
    });
    assert_eq!(seen[0].values + seen[1].values, sent[0].all + sent[1].all, "values were lost");
    let sum: u64 = sent.iter().map(|it| it.all * (it.all - 1) / 2).sum();
    assert_eq!(seen[0].sum + seen[1].sum, sum, "values have changed");
    let timed = sent.iter().map(|it| it.all - it.warm_up).sum();
    per_second(timed, seen[0].end.max(seen[1].end) - sent[0].start.min(sent[1].start)) / 1e6
}

fn produce(mut send: impl FnMut(u64), thread: usize, start_line: &Barrier, time: Duration) -> Sent {
    pin(thread);
    let mut next = 0;
    let mut send_for = |time| {
        let start = Instant::now();
        while start.elapsed() < time {
            (next..next + BURST).for_each(&mut send);
            next += BURST;
        }
        next
    };
    let warm_up = send_for(WARM_UP);
    start_line.wait();
    let start = Instant::now();
    Sent { start, warm_up, all: send_for(time) }
}

fn consume(mut receive: impl FnMut() -> Option<u64>, thread: usize) -> Seen {
    pin(thread);
    let (mut values, mut sum) = (0, 0);
    while let Some(value) = receive() {
        values += 1;
        sum += value;
    }
    Seen { end: Instant::now(), values, sum }
}

/// Pins the calling thread to the core with its number, if every thread can have one.
fn pin(thread: usize) {
    let allowed = sched_getaffinity(None).expect("cannot read the CPU affinity");
    let cores = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)));
    if cores.len() >= THREADS {
        let mut only = CpuSet::new();
        only.set(cores[thread]);
        sched_setaffinity(None, &only).expect("cannot set the CPU affinity");
    }
}
