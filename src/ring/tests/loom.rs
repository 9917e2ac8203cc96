//! Loom models that explore every interleaving of two or three threads, up to a bound on preemptions.
//!
//! Run them with `.ci/with-cfg loom cargo test --release --manifest-path tests/ring/Cargo.toml ring::`. By default a
//! model explores up to three preemptions per execution. `LOOM_MAX_PREEMPTIONS=n` sets another bound.
//!
//! Three rules keep the models meaningful:
//! - Each model asserts a minimum number of executions, because loom can silently explore just one.
//! - Each plausible bug is seeded in a mutant of a model, and the mutant must fail.
//! - The main thread only spawns threads, joins them, and then checks the result.

use std::process::Command;
use std::sync::Arc as StdArc;
use std::sync::Mutex as StdMutex;
use std::sync::atomic::AtomicUsize as StdAtomicUsize;
use std::task::Waker;

use loom::sync::Arc;
use loom::thread::spawn;

use crate::platform::sync::{AtomicUsize, Ordering};
use crate::platform::time::Deadline;
use crate::ring::combiner::{Combiner, Writer};
use crate::ring::mpsc::Queue;
use crate::ring::notify::{Notify, Waiting};
use crate::ring::seeded_bugs::{Bug, plant};
use crate::ring::{mpmc, multicast};

const PREEMPTIONS: usize = 3;

/// Explores `model` and asserts that loom ran at least `floor` executions.
pub(in crate::ring) fn explore(name: &str, floor: usize, model: fn()) {
    explore_within(PREEMPTIONS, name, floor, model);
}

/// Explores `model` like `explore`, but with the given bound on preemptions, for models that the default does not suit.
#[allow(clippy::print_stderr, reason = "the execution count belongs in the test output")]
pub(crate) fn explore_within(preemptions: usize, name: &str, floor: usize, model: fn()) {
    let executions = StdArc::new(StdAtomicUsize::new(0));
    let counter = StdArc::clone(&executions);
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = builder.preemption_bound.or(Some(preemptions));
    builder.check(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        model();
    });
    let executions = executions.load(Ordering::Relaxed);
    eprintln!("{name}: {executions} executions");
    assert!(
        executions >= floor,
        "{name} explored {executions} executions, but needs at least {floor} to be meaningful"
    );
}

/// Asserts that `seen` contains each expected item once, in the order of its thread. Items are `thread * 10 + n`.
pub(in crate::ring) fn assert_once_and_in_order(seen: &[u32], expected: &[u32]) {
    let mut sorted = seen.to_vec();
    sorted.sort_unstable();
    assert_eq!(sorted, expected, "every item once: {seen:?}");
    for thread in 0..3 {
        let own: Vec<u32> = seen.iter().copied().filter(|item| item / 10 == thread).collect();
        assert!(own.is_sorted(), "items of thread {thread} are out of order: {seen:?}");
    }
}

// ── Queue ──

fn two_producers_and_a_consumer() {
    let (queue, mut drain) = Queue::new(2);
    let producers = [1, 2].map(|thread: u32| {
        let queue = StdArc::clone(&queue);
        spawn(move || {
            (0..2).filter(|n| queue.push(thread * 10 + n).is_ok()).map(|n| thread * 10 + n).collect::<Vec<_>>()
        })
    });
    let consumer = spawn(move || {
        let popped: Vec<u32> = (0..2).filter_map(|_| drain.pop()).collect();
        (popped, drain)
    });
    let mut pushed: Vec<u32> = producers.into_iter().flat_map(|p| p.join().expect("no producer panics")).collect();
    let (mut popped, mut drain) = consumer.join().expect("the consumer does not panic");
    while let Some(value) = drain.pop() {
        popped.push(value);
    }
    assert!(queue.is_empty() && pushed.len() >= 2, "expected an empty queue and at least two pushes: {pushed:?}");
    pushed.sort_unstable();
    assert_once_and_in_order(&popped, &pushed);
}

#[test]
fn queue_delivers_each_value_once_in_producer_order() {
    explore("queue", 1_000, two_producers_and_a_consumer);
}

// ── Combiner ──

/// A writer whose log can be read without the combiner lock. It uses a std mutex, which loom does not model. That mutex
/// is never contended, because the combiner lock is held around it.
struct RecordingWriter(StdArc<StdMutex<Vec<u32>>>);

impl Writer for RecordingWriter {
    type Item = u32;

    fn write(&mut self, item: u32) {
        self.0.lock().expect("never poisoned").push(item);
    }

    fn end_run(&mut self) {}
}

fn recording_combiner() -> (Arc<Combiner<RecordingWriter>>, StdArc<StdMutex<Vec<u32>>>) {
    let log = StdArc::default();
    (Arc::new(Combiner::new(2, RecordingWriter(StdArc::clone(&log)))), log)
}

fn two_submitters() {
    let (combiner, log) = recording_combiner();
    let submitters = [1, 2].map(|thread: u32| {
        let combiner = Arc::clone(&combiner);
        spawn(move || (0..2).for_each(|n| combiner.submit(thread * 10 + n)))
    });
    submitters.into_iter().for_each(|submitter| submitter.join().expect("no submitter panics"));
    assert_once_and_in_order(&log.lock().expect("never poisoned"), &[10, 11, 20, 21]);
}

/// Two threads call `with` and one calls `submit`. This covers a holder that relies on another thread's announcement.
fn two_waiters_and_a_submitter() {
    let (combiner, log) = recording_combiner();
    let threads = [0, 1, 2].map(|thread: u32| {
        let combiner = Arc::clone(&combiner);
        spawn(move || match thread {
            0 => combiner.submit(0),
            _ => combiner.with(|writer| writer.write(thread * 10)),
        })
    });
    threads.into_iter().for_each(|thread| thread.join().expect("no thread panics"));
    assert_once_and_in_order(&log.lock().expect("never poisoned"), &[0, 10, 20]);
}

/// One thread calls `submit` and then `with`, while another may be preempted between claiming and publishing its item.
fn submit_then_with() {
    let (combiner, log) = recording_combiner();
    let other = Arc::clone(&combiner);
    let first = spawn(move || other.submit(10));
    let other = Arc::clone(&combiner);
    let second = spawn(move || {
        other.submit(20);
        other.with(|writer| writer.write(21));
    });
    first.join().expect("the first thread should not panic");
    second.join().expect("the second thread should not panic");
    assert_once_and_in_order(&log.lock().expect("never poisoned"), &[10, 20, 21]);
}

#[test]
fn combiner_writes_each_submitted_item_once() {
    explore("combiner: submit, submit", 1_000, two_submitters);
}

#[test]
fn handoff_to_announced_thread_strands_no_item() {
    explore("combiner: submit, with, with", 1_000, two_waiters_and_a_submitter);
}

#[test]
fn with_runs_after_own_submissions_are_written() {
    explore("combiner: submit then with", 1_000, submit_then_with);
}

// ── Notify ──

/// A `Notify` and its condition. The condition uses Relaxed accesses, so only the barriers in `Notify` provide
/// ordering.
struct Stage {
    notify: Notify,
    reached: AtomicUsize,
}

impl Stage {
    fn new() -> Arc<Self> {
        Arc::new(Self { notify: Notify::new(), reached: AtomicUsize::new(0) })
    }

    fn reach(&self, stage: usize) {
        self.reached.store(stage, Ordering::Relaxed);
        self.notify.notify_all();
    }

    /// Blocks until `stage` is reached. Loom reports a lost wake-up as a deadlock.
    fn wait_for(&self, stage: usize) {
        let reached = || (self.reached.load(Ordering::Relaxed) >= stage).then_some(());
        assert!(self.notify.wait(Deadline::never(), reached).is_some(), "a wait without a deadline cannot time out");
    }
}

fn notifier_and_waiters(waiters: usize) {
    let stage = Stage::new();
    let waiters: Vec<_> = (0..waiters)
        .map(|_| {
            let stage = Arc::clone(&stage);
            spawn(move || stage.wait_for(1))
        })
        .collect();
    let notifier = {
        let stage = Arc::clone(&stage);
        spawn(move || stage.reach(1))
    };
    waiters.into_iter().for_each(|waiter| waiter.join().expect("no waiter panics"));
    notifier.join().expect("the notifier does not panic");
}

fn notifier_and_two_waiters() {
    notifier_and_waiters(2);
}

/// A registration is dropped at an arbitrary time, while another waiter reuses its index in the next epoch.
fn notifier_waiter_and_a_dropped_future() {
    let stage = Stage::new();
    let future = {
        let stage = Arc::clone(&stage);
        spawn(move || {
            let mut waiting = Waiting::new(&stage.notify);
            waiting.arm(Waker::noop());
        })
    };
    let waiter = {
        let stage = Arc::clone(&stage);
        spawn(move || stage.wait_for(2))
    };
    let notifier = {
        let stage = Arc::clone(&stage);
        spawn(move || [1, 2].into_iter().for_each(|next| stage.reach(next)))
    };
    future.join().expect("the future does not panic");
    waiter.join().expect("the waiter does not panic");
    notifier.join().expect("the notifier does not panic");
}

#[test]
fn no_wakeup_is_lost_between_recheck_and_park() {
    explore("notify: notify, wait, wait", 1_000, notifier_and_two_waiters);
}

#[test]
fn dropped_registration_does_not_steal_another_wakeup() {
    explore("notify: notify, wait, drop", 1_000, notifier_waiter_and_a_dropped_future);
}

// ── Ready sets ──

/// A reader looks only at the marked ones of two sources, one of which changes twice.
fn reader_of_marked_sources() {
    let stages = [Stage::new(), Stage::new()];
    let writers = [(0, 2), (1, 1)].map(|(source, last): (usize, usize)| {
        let stage = Arc::clone(&stages[source]);
        spawn(move || (1..=last).for_each(|next| stage.reach(next)))
    });
    let reader = spawn(move || {
        let ready = crate::ring::ready::ReadySet::new();
        let mut waiting = stages.each_ref().map(|stage| Waiting::new(&stage.notify));
        let mut seen = [0, 0];
        let mut sources = vec![0, 1];
        loop {
            for source in sources.drain(..) {
                waiting[source].arm(&ready.marker(source));
                seen[source] = stages[source].reached.load(Ordering::Relaxed);
            }
            if seen == [2, 1] {
                return;
            }
            ready.changed().wait(Deadline::never(), || ready.has_marks().then_some(()));
            ready.take(&mut sources);
        }
    });
    writers.into_iter().chain([reader]).for_each(|thread| thread.join().expect("no thread panics"));
}

#[test]
fn no_mark_of_a_ready_set_is_lost() {
    explore("ready set: mark, mark, read", 1_000, reader_of_marked_sources);
}

// ── Mutants ──

/// A model, and the text that its failure message must contain.
pub(in crate::ring) type Twin = (fn(), &'static str);

/// Returns the models that must fail when `bug` is enabled.
fn models_against(bug: Bug) -> Vec<Twin> {
    let model: Twin = match bug {
        Bug::QueueClaimsWithoutRoom => (two_producers_and_a_consumer, "Causality violation"),
        Bug::QueuePublishesRelaxed => (two_producers_and_a_consumer, "Causality violation"),
        Bug::CombinerLeavesUnseen => (two_submitters, "every item once"),
        Bug::CombinerNeverOffers => (two_submitters, "every item once"),
        Bug::CombinerOffersUnfenced => (two_submitters, "every item once"),
        Bug::CombinerLooksUnfenced => (two_submitters, "every item once"),
        Bug::CombinerOvertakes => (submit_then_with, "are out of order"),
        Bug::CombinerStaysAnnounced => (two_waiters_and_a_submitter, "every item once"),
        Bug::NotifySleepsUnasked => (notifier_and_two_waiters, "deadlock"),
        Bug::NotifyWithoutFence => {
            return vec![(notifier_and_two_waiters, "deadlock"), (reader_of_marked_sources, "deadlock")];
        }
        Bug::NotifyForgetsEpoch => (notifier_waiter_and_a_dropped_future, "deadlock"),
        other => match mpmc::tests::loom::models_against(other) {
            Some(model) => model,
            None => return multicast::tests::loom::models_against(other),
        },
    };
    vec![model]
}

/// Environment variable that selects the mutant in the child process. Its value is `bug name/model index`.
const TWIN: &str = "HEADWATER_SEEDED_BUG";

#[test]
#[ignore = "fails by design; `every_seeded_bug_fails_its_models` runs it"]
fn run_mutant() {
    let twin = std::env::var(TWIN).expect("HEADWATER_SEEDED_BUG should be set");
    let (name, index) = twin.split_once('/').expect("the value should be NAME/INDEX");
    let bug = Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == name).expect("NAME should be a seeded bug");
    plant(bug);
    explore(&twin, 0, models_against(bug)[index.parse::<usize>().expect("INDEX should be a number")].0);
}

/// Each mutant runs in its own process, because a deadlock that loom detects aborts if a destructor takes a lock.
#[test]
fn every_seeded_bug_fails_its_models() {
    let (_crate, module) = module_path!().split_once("::").expect("the module path should start with a crate name");
    for bug in Bug::ALL {
        let models = models_against(bug);
        assert!(!models.is_empty(), "no model covers {bug:?}");
        for (index, (_, words)) in models.into_iter().enumerate() {
            let twin = Command::new(std::env::current_exe().expect("the test binary should have a path"))
                .args(["--exact", &format!("{module}::run_mutant"), "--ignored", "--nocapture"])
                .env(TWIN, format!("{bug:?}/{index}"))
                .env("RUST_BACKTRACE", "0")
                .output()
                .expect("the test binary should start");
            let said = String::from_utf8_lossy(&twin.stderr);
            assert!(!twin.status.success(), "model {index} passed with {bug:?} enabled, so it misses that bug");
            assert!(said.contains(words), "{bug:?} made model {index} fail, but not with {words:?}: {said}");
        }
    }
}
