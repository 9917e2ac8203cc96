//! Stress tests of the multicast ring with more threads than cores. Every group must see each value once and in writer
//! order, missed values must be counted, and nothing may leak. `.ci/thread-sanitizer` also runs these tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::time::Deadline;
use crate::ring::capacity::PushError;
use crate::ring::multicast::batch_input::{BatchInput, VecInput};
use crate::ring::multicast::config::{DropPolicy, RingConfig};
use crate::ring::multicast::groups::{JoinOptions, Start};
use crate::ring::multicast::reader::{ReadError, Reader};
use crate::ring::multicast::ring::Ring;
use crate::ring::multicast::slots::Layout;

const WRITERS: u64 = 3;
const EACH: u64 = if cfg!(miri) { 50 } else { 4_000 };

/// A value that owns a heap allocation and is counted in `alive` until it is dropped.
struct Value {
    writer: u64,
    number: Box<u64>,
    alive: Arc<AtomicU64>,
}

impl Value {
    fn new(writer: u64, number: u64, alive: &Arc<AtomicU64>) -> Self {
        alive.fetch_add(1, Ordering::Relaxed);
        Self { writer, number: Box::new(number), alive: Arc::clone(alive) }
    }
}

impl Drop for Value {
    fn drop(&mut self) {
        self.alive.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Totals of the values that one reader received.
#[derive(Default)]
struct ReadTotals {
    values: u64,
    sum: u64,
    missed: u64,
    /// Whether the reader is its group's only member. Only then is each writer's order guaranteed, because values that
    /// another member returns arrive late.
    is_alone: bool,
    next: [u64; WRITERS as usize],
}

impl ReadTotals {
    fn record(&mut self, value: &Value) {
        let next = &mut self.next[value.writer as usize];
        assert!(!self.is_alone || *value.number >= *next, "writer {}: {} after {next}", value.writer, value.number);
        *next = *value.number + 1;
        self.values += 1;
        self.sum += *value.number;
    }
}

fn policy(layout: Layout, on_full: OnFull, keeping: DropPolicy) -> RingConfig {
    RingConfig {
        capacity: 16,
        layout,
        on_full,
        drop_policy: keeping,
        closes_after_writers: true,
        closes_after_readers: false,
    }
}

fn joining(group: Option<&str>, is_lossy: bool) -> JoinOptions {
    JoinOptions { group: group.map(Arc::from), start: Start::Latest, is_lossy }
}

/// Reads until the ring is closed, alternating between single values and runs.
fn read(mut reader: Reader<Value>, is_alone: bool) -> ReadTotals {
    let mut seen = ReadTotals { is_alone, ..ReadTotals::default() };
    loop {
        match reader.wait(1 + seen.values % 5, Duration::MAX).expect("no deadline") {
            Ok(()) if seen.values.is_multiple_of(3) => reader.read(|value| seen.record(value)),
            Ok(()) => drop(reader.visit(u64::MAX, |value| seen.record(value))),
            Err(ReadError::Lagged(missed)) => seen.missed += missed,
            Err(ReadError::Closed) => return seen,
        }
    }
}

/// Writes `EACH` values, alternating between single values and batches. The ring closes when its last writer is
/// dropped.
fn write(ring: &Arc<Ring<Value>>, writer: u64, alive: &Arc<AtomicU64>) {
    let mut values: Vec<Value> = Vec::new();
    let mut handle = ring.writer(WaitStrategy::Park).expect("the ring should accept a writer");
    let mut number = 0;
    while number < EACH {
        if number.is_multiple_of(2) {
            while handle.reserve(Deadline::never()) == Err(PushError::Full) {}
            assert!(handle.put(Value::new(writer, number, alive)).is_ok(), "the ring should be open");
            number += 1;
        } else {
            let end = (number + 7).min(EACH);
            values.extend((number..end).map(|number| Value::new(writer, number, alive)));
            while handle.put_all(&mut VecInput::new(&mut values), Deadline::never()) == Err(PushError::Full) {}
            number = end;
        }
    }
}

/// Runs the writers and readers, and checks what each group received. Each entry of `groups` says whether the group is
/// lossy and how many members it has.
fn run(policy: RingConfig, writers: u64, groups: &[(bool, usize)]) {
    let alive = Arc::new(AtomicU64::new(0));
    let ring = Arc::new(Ring::new(policy).expect("allocating 16 slots should succeed"));
    let names: Vec<String> = (0..groups.len()).map(|index| format!("g{index}")).collect();
    let mut readers: Vec<Vec<Reader<Value>>> = Vec::new();
    for (name, (is_lossy, members)) in names.iter().zip(groups) {
        let group = (*members > 1).then_some(name.as_str());
        let join = |_| ring.reader(&joining(group, *is_lossy), WaitStrategy::Park);
        readers.push((0..*members).map(join).collect());
    }
    let seen: Vec<ReadTotals> = thread::scope(|scope| {
        let reading: Vec<Vec<_>> = readers
            .into_iter()
            .map(|members| {
                let is_alone = members.len() == 1;
                members.into_iter().map(|it| scope.spawn(move || read(it, is_alone))).collect()
            })
            .collect();
        // Keep an extra writer until the others finish. Otherwise the ring could close before they have all started.
        let hold = (policy.layout != Layout::Cursor).then(|| ring.writer(WaitStrategy::Park).expect("an extra writer"));
        let writing: Vec<_> = (0..writers)
            .map(|writer| {
                let (ring, alive) = (&ring, &alive);
                scope.spawn(move || write(ring, writer, alive))
            })
            .collect();
        writing.into_iter().for_each(|it| it.join().expect("no writer panics"));
        drop(hold);
        let together = |members: Vec<thread::ScopedJoinHandle<'_, ReadTotals>>| {
            members.into_iter().map(|it| it.join().expect("no reader panics")).fold(
                ReadTotals::default(),
                |mut all, one| {
                    all.values += one.values;
                    all.sum += one.sum;
                    all.missed += one.missed;
                    all
                },
            )
        };
        reading.into_iter().map(together).collect()
    });
    let sent = writers * EACH;
    assert_eq!(ring.sent(), sent, "{policy:?}");
    for (seen, (is_lossy, _)) in seen.iter().zip(groups) {
        assert_eq!(seen.values + seen.missed, sent, "{policy:?}");
        if !is_lossy && policy.on_full != OnFull::DropOldest {
            assert_eq!((seen.missed, seen.sum), (0, writers * (EACH * (EACH - 1) / 2)), "{policy:?}");
        }
    }
    drop(ring);
    assert_eq!(alive.load(Ordering::Relaxed), 0, "every value should be dropped once: {policy:?}");
}

#[test]
fn each_group_reads_or_counts_every_value_once() {
    for layout in [Layout::Flags, Layout::Stamped, Layout::Cursor] {
        let writers = if layout == Layout::Cursor { 1 } else { WRITERS };
        for on_full in [OnFull::Block, OnFull::Reject, OnFull::DropOldest] {
            for keeping in [DropPolicy::UntilOverwritten, DropPolicy::UntilConsumed] {
                run(policy(layout, on_full, keeping), writers, &[(false, 1), (false, 2), (true, 1)]);
            }
        }
    }
}

#[test]
fn vec_input_keeps_unsent_and_put_back_values_in_order() {
    let mut values: Vec<String> = ["a", "b", "c", "d"].map(String::from).to_vec();
    let mut front = VecInput::new(&mut values);
    let taken = [front.take(), front.take(), front.take()];
    assert_eq!((taken.join(""), front.len()), ("abc".into(), 1));
    let [.., last] = taken;
    front.put_back(last);
    drop(front);
    assert_eq!(values, ["c", "d"]);
}
