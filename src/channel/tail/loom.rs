//! Loom models of the switch between memory and the log. The rules of `ring::tests::loom` apply.
//!
//! A model has the real [`Sequence`], and a list in place of the log and its queue. A seeded bug withholds something from the sequence.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use loom::thread::spawn;

use crate::channel::tail::outbox::Written;
use crate::channel::tail::run::{Run, State};
use crate::channel::tail::sequence::{Appended, LogView, Sequence, TakeLimits};
use crate::channel::tail::values::{Values, size_of};
use crate::platform::sync::Mutex;
use crate::platform::time::Deadline;
use crate::ring::stop::StopHandle;
use crate::ring::tests::loom::explore_within;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A receive does not ask whether the log has older values.
    IgnoresTheLog,
    /// A receive does not notice that the log has grown since it asked.
    IgnoresLateAppends,
    /// A held value is written like any other.
    LeasesNothing,
}

#[derive(Default)]
struct Log {
    end: u64,
    ready: VecDeque<u8>,
    /// The values that were held when they were written, and have not been acked.
    leased: usize,
    waiting: Option<StopHandle>,
}

struct Channel {
    sequence: Sequence<(), ()>,
    log: Mutex<Log>,
    writer: Mutex<()>,
    bug: Option<Bug>,
}

impl Log {
    fn append(&mut self, value: u8) {
        self.end += 1;
        self.ready.push_back(value);
        self.waiting.take().inspect(|signal| signal.stop());
    }
}

impl LogView for Channel {
    fn end(&self) -> u64 {
        if self.bug == Some(Bug::IgnoresLateAppends) { 0 } else { self.log.lock().end }
    }

    fn is_drained(&self) -> bool {
        self.bug == Some(Bug::IgnoresTheLog) || self.log.lock().ready.is_empty()
    }
}

impl Channel {
    /// Creates a channel whose memory has room for two values.
    fn new(bug: Option<Bug>) -> Arc<Self> {
        let sequence = Sequence::new(2 * size_of(&[0]));
        sequence.admit();
        Arc::new(Self { sequence, log: Mutex::default(), writer: Mutex::default(), bug })
    }

    fn append(&self, run: &Run) -> Appended<()> {
        let (mut log, mut held) = (self.log.lock(), Vec::new());
        for entry in run.entries() {
            if entry.state == State::Held {
                held.push(Written { number: entry.number, offsets: log.end..log.end + 1, lease: () });
                log.leased += 1;
            }
            match entry.state {
                State::Held if self.bug != Some(Bug::LeasesNothing) => log.end += 1,
                _ => log.append(entry.bytes[0]),
            }
        }
        Appended { count: run.entries().count(), held, result: Ok(()) }
    }

    fn flush(&self) {
        let _writer = self.writer.lock();
        self.sequence.write(true, |run| self.append(run)).expect("the log takes all values");
        self.sequence.admit();
    }

    fn send(&self, value: u8) {
        while self.sequence.push(&[&[value]], || Duration::ZERO, |_| true) == 0 {
            self.flush();
        }
    }

    /// Sends a value that is too large for the memory.
    fn send_large(&self, value: u8) {
        self.flush();
        self.log.lock().append(value);
    }

    /// Blocks for the next value, and acks it.
    fn recv(&self) -> u8 {
        loop {
            if let Some(value) = self.log.lock().ready.pop_front() {
                return value;
            }
            let (limits, mut copies) = (TakeLimits { len: 1, size: 100, held: 100 }, Values::default());
            let small = self.sequence.take_small(1, 100, |(), number, value| {
                copies.push(value, 1);
                number
            });
            if let Some(number) = small.or_else(|| self.sequence.take(self, limits, &mut copies, |(), number| number)) {
                self.ack(number);
                return copies.get(0).expect("a value was taken")[0];
            }
            let signal = StopHandle::new();
            // Loom does not see the lock under which another thread would create this.
            let notifier = signal.notifier();
            if !self.sequence.has_values_or_watch(0, &signal) && self.watch_log(&signal) {
                notifier.wait(Deadline::never(), || signal.is_stopped().then_some(()));
            }
        }
    }

    /// Makes the next append use `signal`. Returns whether the log has nothing to deliver.
    fn watch_log(&self, signal: &StopHandle) -> bool {
        let mut log = self.log.lock();
        log.waiting = Some(signal.clone());
        log.ready.is_empty()
    }

    fn ack(&self, number: u64) {
        let written = self.sequence.ack(number..number + 1).unwrap_or_else(|| {
            let _writer = self.writer.lock();
            self.sequence.ack(number..number + 1).expect("no write is running")
        });
        if !written.is_empty() {
            self.log.lock().leased -= written.len();
        }
    }
}

/// Runs each of `others` on a thread, while a receiver must get the values below `count` once and in order.
fn run(bug: Option<Bug>, count: u8, others: &[fn(&Channel)]) {
    let channel = Channel::new(bug);
    let start = |&work: &fn(&Channel)| {
        let channel = Arc::clone(&channel);
        spawn(move || work(&channel))
    };
    let others = Vec::from_iter(others.iter().map(start));
    let receiver = Arc::clone(&channel);
    let receiving = spawn(move || Vec::from_iter((0..count).map(|_| receiver.recv())));
    others.into_iter().for_each(|thread| thread.join().expect("no thread panics"));
    let received = receiving.join().expect("the receiver does not panic");
    let left = channel.sequence.in_memory().amount.values;
    let log = channel.log.lock();
    assert_eq!(
        (received, left, log.ready.len(), log.leased, channel.sequence.held()),
        (Vec::from_iter(0..count), 0, 0, 0, 0),
        "every value once and in order"
    );
}

fn sender_that_fills_the_memory(bug: Option<Bug>) {
    run(bug, 4, &[|channel| (0..4).for_each(|value| channel.send(value))]);
}

fn sender_and_timer(bug: Option<Bug>) {
    run(bug, 2, &[|channel| (0..2).for_each(|value| channel.send(value)), Channel::flush]);
}

fn sender_of_a_large_value(bug: Option<Bug>) {
    let send = |channel: &Channel| {
        channel.send_large(0);
        channel.send(1);
    };
    run(bug, 2, &[send]);
}

#[test]
fn switch_keeps_the_order_and_wakes_the_receiver() {
    explore_within(3, "tail: full memory", 1_000, || sender_that_fills_the_memory(None));
    explore_within(3, "tail: timer", 1_000, || sender_and_timer(None));
    explore_within(4, "tail: large value", 100, || sender_of_a_large_value(None));
}

#[test]
#[should_panic(expected = "every value once and in order")]
fn receive_that_ignores_the_log_is_found() {
    explore_within(3, "tail: ignores the log", 0, || sender_that_fills_the_memory(Some(Bug::IgnoresTheLog)));
}

#[test]
#[should_panic(expected = "every value once and in order")]
fn receive_that_ignores_late_appends_is_found() {
    explore_within(4, "tail: ignores late appends", 0, || sender_of_a_large_value(Some(Bug::IgnoresLateAppends)));
}

#[test]
#[should_panic(expected = "every value once and in order")]
fn write_that_leases_nothing_is_found() {
    explore_within(3, "tail: leases nothing", 0, || sender_and_timer(Some(Bug::LeasesNothing)));
}
