//! Random operations on a memory topic, checked against a simple model. The model tracks the values sent, the
//! position of each group, and the values that each member has claimed.
//!
//! These tests find features that work separately and fail in combination. They use one thread, so every result is
//! predictable: when the ring is full, which values are rejected, which reader gets which value, how many were missed,
//! and how many values are alive. A failure prints its seed and the shrunk sequence of steps. Set
//! `HEADWATER_MODEL_SEED=n` to run only that seed.

use std::ops::Range;
use std::time::Duration;

use headwater::{MemoryRetention, OnFull, SlotLayout};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

mod model;
mod session;

const CASES: u32 = 40;
const STEPS: usize = 120;

#[test]
fn blocking_topic_matches_model() {
    check(0..6, &[OnFull::Block]);
}

#[test]
fn rejecting_topic_matches_model() {
    check(100..106, &[OnFull::Reject]);
}

#[test]
fn drop_oldest_topic_matches_model() {
    check(200..206, &[OnFull::DropOldest]);
}

#[allow(clippy::print_stdout, reason = "prints the seed, so that a failure can be reproduced")]
fn check(usual: Range<u64>, policies: &'static [OnFull]) {
    let seeds = match std::env::var("HEADWATER_MODEL_SEED") {
        Ok(seed) => vec![seed.parse().expect("HEADWATER_MODEL_SEED is a number")],
        Err(_) => usual.collect(),
    };
    for seed in seeds {
        println!("seed {seed}");
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&u64::to_le_bytes(seed));
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        let config = Config { cases: CASES, failure_persistence: None, max_shrink_iters: 2_000, ..Config::default() };
        let cases = (setting(policies), vec(step(), 1..STEPS));
        let outcome = TestRunner::new_with_rng(config, rng).run(&cases, |(setting, steps)| {
            session::run(setting, &steps);
            Ok(())
        });
        outcome.unwrap_or_else(|failure| panic!("HEADWATER_MODEL_SEED={seed}: {failure}"));
    }
}

/// Configuration of the topic under test.
#[derive(Clone, Copy, Debug)]
struct Setting {
    capacity: u64,
    on_full: OnFull,
    keep: MemoryRetention,
    /// Slot layout, or `None` for a single-producer ring.
    layout: Option<SlotLayout>,
}

/// One operation of a run. Producer and reader indices are taken modulo the current count.
#[derive(Clone, Copy, Debug)]
enum Step {
    Send {
        producer: usize,
        way: SendMethod,
    },
    SendMany {
        producer: usize,
        count: usize,
        waits: bool,
    },
    /// Reserves a slot without sending: the closure that builds the value panics, or a permit is dropped unused.
    Withdraw {
        producer: usize,
        panics: bool,
    },
    NewProducer,
    DropProducer {
        producer: usize,
    },
    Join(Join),
    Leave {
        reader: usize,
    },
    Read {
        reader: usize,
        way: ReadMethod,
    },
    ReadMany {
        reader: usize,
        way: BatchReadMethod,
    },
    /// Sends from inside a `recv_with` callback, while a value is borrowed.
    SendFromCallback {
        reader: usize,
        producer: usize,
    },
    Close,
}

#[derive(Clone, Copy, Debug)]
struct Join {
    group: Option<&'static str>,
    from_oldest: bool,
    is_lossy: bool,
    prefetch: usize,
}

#[derive(Clone, Copy, Debug)]
enum SendMethod {
    Try,
    Wait,
    Timeout,
    With,
    TryWith,
    Task,
    Permit,
}

#[derive(Clone, Copy, Debug)]
enum ReadMethod {
    Try,
    Wait,
    Timeout,
    Lend,
    Task,
    Iter,
}

#[derive(Clone, Copy, Debug)]
enum BatchReadMethod {
    Poll,
    PollTask,
    Batch {
        max: usize,
    },
    /// Polls with a callback that panics on its `at`-th value.
    Fail {
        at: usize,
    },
}

fn setting(policies: &'static [OnFull]) -> impl Strategy<Value = Setting> {
    let layouts = vec![None, Some(SlotLayout::Dense), Some(SlotLayout::Stamped)];
    let keeps = vec![MemoryRetention::UntilOverwritten, MemoryRetention::UntilConsumed];
    (select(vec![2, 4, 8, 16]), select(policies), select(keeps), select(layouts))
        .prop_map(move |(capacity, on_full, keep, layout)| Setting { capacity, on_full, keep, layout })
}

fn step() -> impl Strategy<Value = Step> {
    use {BatchReadMethod as M, ReadMethod as R, SendMethod as S};
    let send_ways = vec![S::Try, S::Wait, S::Timeout, S::With, S::TryWith, S::Task, S::Permit];
    let read_ways = vec![R::Try, R::Wait, R::Timeout, R::Lend, R::Task, R::Iter];
    let many_way = prop_oneof![
        Just(M::Poll),
        Just(M::PollTask),
        (0..9_usize).prop_map(|max| M::Batch { max }),
        Just(M::Batch { max: usize::MAX }),
        (1..5_usize).prop_map(|at| M::Fail { at }),
    ];
    let join =
        (select(vec![None, Some("a"), Some("b")]), any::<bool>(), any::<bool>(), select(vec![0, 1, 1, 2, 5, 40]))
            .prop_map(|(group, from_oldest, is_lossy, prefetch)| Join { group, from_oldest, is_lossy, prefetch });
    let who = || 0..6_usize;
    prop_oneof![
        30 => (who(), select(send_ways)).prop_map(|(producer, way)| Step::Send { producer, way }),
        8 => (who(), 0..12_usize, any::<bool>())
            .prop_map(|(producer, count, waits)| Step::SendMany { producer, count, waits }),
        2 => (who(), any::<bool>()).prop_map(|(producer, panics)| Step::Withdraw { producer, panics }),
        2 => Just(Step::NewProducer),
        1 => who().prop_map(|producer| Step::DropProducer { producer }),
        5 => join.prop_map(Step::Join),
        3 => who().prop_map(|reader| Step::Leave { reader }),
        20 => (who(), select(read_ways)).prop_map(|(reader, way)| Step::Read { reader, way }),
        8 => (who(), many_way).prop_map(|(reader, way)| Step::ReadMany { reader, way }),
        3 => (who(), who()).prop_map(|(reader, producer)| Step::SendFromCallback { reader, producer }),
        1 => prop_oneof![9 => Just(Step::NewProducer), 1 => Just(Step::Close)],
    ]
}

/// Zero timeout, so that a call never blocks.
const AT_ONCE: Duration = Duration::ZERO;
