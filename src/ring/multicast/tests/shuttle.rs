//! Shuttle models of the multicast ring. They run randomized schedules of more threads than loom can handle.
//!
//! Run them with `bash .ci/run "random orders"`. Shuttle treats every atomic access as sequentially consistent, so it
//! finds lost wake-ups and lost values, but not wrong memory orderings. Each test prints its seed and its number of
//! executions, and asserts a minimum. Set `HEADWATER_SHUTTLE_SEED=n` to replay a seed. The models must detect every
//! seeded bug that does not depend on weak memory ordering.

use std::future::Future;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use shuttle::Config;
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::thread::{JoinHandle, spawn};

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::time::Deadline;
use crate::ring::multicast::batch_input::VecInput;
use crate::ring::multicast::config::{DropPolicy, RingConfig};
use crate::ring::multicast::groups::{JoinOptions, Start};
use crate::ring::multicast::reader::{ReadError, Reader};
use crate::ring::multicast::ring::Ring;
use crate::ring::multicast::slots::Layout;
use crate::ring::multicast::writer::Writer;
use crate::ring::seeded_bugs::{Bug, plant};

/// Number of executions of a model under each of the two schedulers, random and PCT.
const EXECUTIONS: usize = 300;
/// The bug depth of the PCT scheduler, which bounds how often it changes thread priorities.
const DEPTH: usize = 3;
/// Step limit of one execution. It is far above what any model needs, so exceeding it means a livelock. Shuttle
/// wakes parked threads at random, so it needs many steps to see all threads of a deadlock parked at once.
const STEPS_MAX: usize = 5_000_000;

/// Returns the seed in `HEADWATER_SHUTTLE_SEED`, or a random one if that is not set.
fn seed() -> u64 {
    match std::env::var("HEADWATER_SHUTTLE_SEED") {
        Ok(seed) => seed.parse().expect("HEADWATER_SHUTTLE_SEED should be a number"),
        Err(_) => RandomState::new().build_hasher().finish(),
    }
}

fn run(scheduler: impl Scheduler + 'static, model: impl Fn() + Send + Sync + 'static) -> usize {
    let mut config = Config::new();
    config.silence_warnings = true;
    config.failure_persistence = shuttle::FailurePersistence::None;
    config.max_steps = shuttle::MaxSteps::FailAfter(STEPS_MAX);
    shuttle::Runner::new(scheduler, config).run(model)
}

/// Runs `model` under the random and PCT schedulers, and returns the total number of executions.
fn explore(seed: u64, executions: usize, model: impl Fn() + Clone + Send + Sync + 'static) -> usize {
    let at_random = run(RandomScheduler::new_from_seed(seed, executions), model.clone());
    at_random + run(PctScheduler::new_from_seed(seed, DEPTH, executions), model)
}

/// Runs `model` with each ring configuration, and asserts that the expected number of executions ran.
#[allow(clippy::print_stderr, reason = "the seed and the execution count belong in the test output")]
fn explore_each(name: &str, policies: impl IntoIterator<Item = RingConfig>, model: fn(RingConfig)) {
    let seed = seed();
    eprintln!("{name}: HEADWATER_SHUTTLE_SEED={seed}");
    let (mut executions, mut floor) = (0, 0);
    for policy in policies {
        executions += explore(seed, EXECUTIONS, move || model(policy));
        floor += 2 * EXECUTIONS;
    }
    eprintln!("{name}: {executions} executions");
    assert!(
        executions >= floor.max(1),
        "{name} ran {executions} executions, but needs at least {floor} to be meaningful"
    );
}

const LAYOUTS: [Layout; 3] = [Layout::Cursor, Layout::Flags, Layout::Stamped];
const KEEPINGS: [DropPolicy; 2] = [DropPolicy::UntilOverwritten, DropPolicy::UntilConsumed];

const BLOCKING: RingConfig = RingConfig {
    capacity: 2,
    layout: Layout::Flags,
    on_full: OnFull::Block,
    drop_policy: DropPolicy::UntilOverwritten,
    closes_after_writers: true,
    closes_after_readers: false,
};

/// Returns every combination of layout and drop policy, with two and with four slots.
fn each_policy(on_full: OnFull) -> impl Iterator<Item = RingConfig> {
    let small = |policy: RingConfig| [2, 4].map(|capacity| RingConfig { capacity, ..policy });
    LAYOUTS
        .into_iter()
        .flat_map(move |layout| {
            KEEPINGS.map(|keeping| RingConfig { layout, drop_policy: keeping, on_full, ..BLOCKING })
        })
        .flat_map(small)
}

fn new_ring(policy: RingConfig) -> Arc<Ring<u64>> {
    Arc::new(Ring::new(policy).expect("allocating a small ring should succeed"))
}

/// Adds two writers, or one if the ring allows only one.
fn writers(ring: &Arc<Ring<u64>>, policy: RingConfig) -> Vec<Writer<u64>> {
    let count = if policy.layout == Layout::Cursor { 1 } else { 2 };
    (0..count).map(|_| ring.writer(WaitStrategy::Park).expect("the ring should accept a writer")).collect()
}

fn member(ring: &Arc<Ring<u64>>, group: &str) -> Reader<u64> {
    let joining = JoinOptions { group: Some(group.into()), start: Start::Oldest, is_lossy: false };
    ring.reader(&joining, WaitStrategy::Park)
}

/// Returns the values that one writer sends. No two writers send the same value.
fn values(writer: usize) -> [u64; 4] {
    [0, 1, 2, 3].map(|number| writer as u64 * 10 + number)
}

fn spawn_writers(writers: Vec<Writer<u64>>) -> Vec<JoinHandle<()>> {
    let write = |(own, mut writer): (usize, Writer<u64>)| {
        spawn(move || {
            let [first, second, rest @ ..] = values(own);
            for value in [first, second] {
                writer.reserve(Deadline::never()).expect("the ring should be open");
                writer.put(value).expect("the ring should be open");
            }
            writer.put_all(&mut VecInput::new(&mut rest.to_vec()), Deadline::never()).expect("the ring should be open");
        })
    };
    writers.into_iter().enumerate().map(write).collect()
}

fn next(reader: &mut Reader<u64>) -> u64 {
    reader.read(|value| *value)
}

/// The values that one reader received, and the number of missed values that were reported to it.
#[derive(Default)]
struct Seen {
    values: Vec<u64>,
    missed: u64,
}

/// Reads until the ring is closed, claiming up to `max` values at a time.
fn read_to_the_end(reader: &mut Reader<u64>, max: u64) -> Seen {
    let mut seen = Seen::default();
    loop {
        match reader.wait(max, Duration::MAX).expect("there is no deadline") {
            Ok(()) => seen.values.push(next(reader)),
            Err(ReadError::Lagged(missed)) => seen.missed += missed,
            Err(ReadError::Closed) => return seen,
        }
    }
}

fn join<R>(thread: JoinHandle<R>) -> R {
    thread.join().expect("no thread of a model panics")
}

/// Asserts that each value of `writers` writers was either received by one of `members` or reported as missed.
fn assert_all(writers: usize, members: Vec<Seen>) {
    let missed: u64 = members.iter().map(|seen| seen.missed).sum();
    let mut seen: Vec<u64> = members.into_iter().flat_map(|seen| seen.values).collect();
    seen.sort_unstable();
    let sent: Vec<u64> = (0..writers).flat_map(values).collect();
    if missed == 0 {
        assert_eq!(seen, sent, "every value once");
    } else {
        assert!(seen.iter().all(|value| sent.contains(value)), "every value once: {seen:?} of {sent:?}");
        seen.dedup();
        assert_eq!(seen.len() as u64 + missed, sent.len() as u64, "every value once, or missed: {seen:?}");
    }
}

// ── Models ──

/// Two writers send to one group with two members and another group with one.
fn writers_and_two_groups(policy: RingConfig) {
    let ring = new_ring(policy);
    let readers = ["g", "g", "h"].map(|group| member(&ring, group));
    let reading = readers.map(|mut reader| spawn(move || read_to_the_end(&mut reader, 2)));
    let writers = writers(&ring, policy);
    let count = writers.len();
    spawn_writers(writers).into_iter().for_each(join);
    let [one, two, other] = reading.map(join);
    assert_all(count, vec![one, two]);
    assert_all(count, vec![other]);
}

/// A second member joins a group, reads one value, and leaves.
fn group_with_short_lived_member(policy: RingConfig) {
    let ring = new_ring(policy);
    let mut alone = member(&ring, "g");
    let writers = writers(&ring, policy);
    let count = writers.len();
    // The reader outlives its thread, or a late member would start a new group.
    let staying = spawn(move || (read_to_the_end(&mut alone, 1), alone));
    let short_lived = spawn(move || {
        let mut short_lived = member(&ring, "g");
        let mut seen = Seen::default();
        if short_lived.wait(2, Duration::MAX) == Some(Ok(())) {
            seen.values.push(next(&mut short_lived));
        }
        seen // Dropping the reader returns its unread values.
    });
    spawn_writers(writers).into_iter().for_each(join);
    let (seen, _alone) = join(staying);
    assert_all(count, vec![seen, join(short_lived)]);
}

/// One member reads once and stays paused with a prefetched value, while another reads until the ring is closed. The
/// ring is large enough for all values, because writers cannot overwrite the prefetched one.
fn members_in_turn_at_the_end(policy: RingConfig) {
    let ring = new_ring(RingConfig { capacity: 8, ..policy });
    let [mut idle, mut eager] = [(); 2].map(|()| member(&ring, "g"));
    let writers = writers(&ring, policy);
    let count = writers.len();
    let idling = spawn(move || {
        let mut seen = Seen::default();
        if idle.wait(2, Duration::MAX) == Some(Ok(())) {
            seen.values.push(next(&mut idle));
        }
        (seen, idle)
    });
    let reading = spawn(move || read_to_the_end(&mut eager, 2));
    let writing = spawn_writers(writers);
    let (first, idle) = join(idling);
    writing.into_iter().for_each(join);
    assert_all(count, vec![first, join(reading)]);
    drop(idle);
}

/// One member repeatedly polls and cancels a future, while another blocks.
fn cancelled_members_and_one_that_waits(policy: RingConfig) {
    let ring = new_ring(policy);
    let [mut fickle, mut waiting] = [(); 2].map(|()| member(&ring, "g"));
    let writers = writers(&ring, policy);
    let count = writers.len();
    let cancelling = spawn(move || {
        let mut seen = Seen::default();
        for _ in 0..3 {
            let polled = pin!(fickle.wait_async(1, Waker::clone)).poll(&mut Context::from_waker(Waker::noop()));
            if polled == std::task::Poll::Ready(Ok(())) {
                seen.values.push(next(&mut fickle));
            }
        }
        seen
    });
    let reading = spawn(move || read_to_the_end(&mut waiting, 1));
    spawn_writers(writers).into_iter().for_each(join);
    assert_all(count, vec![join(cancelling), join(reading)]);
}

#[test]
fn each_group_sees_every_value_once() {
    explore_each("writers, two groups", each_policy(OnFull::Block), writers_and_two_groups);
}

#[test]
fn drop_oldest_counts_every_missed_value() {
    explore_each("writers that drop, two groups", each_policy(OnFull::DropOldest), writers_and_two_groups);
}

#[test]
fn group_loses_no_value_when_member_joins_and_leaves() {
    explore_each("short-lived member", each_policy(OnFull::Block), group_with_short_lived_member);
}

#[test]
fn closed_ring_does_not_wait_for_paused_member() {
    explore_each("members in turn", each_policy(OnFull::Block), members_in_turn_at_the_end);
}

#[test]
fn cancelled_futures_lose_no_value_or_wakeup() {
    explore_each("cancelled members", each_policy(OnFull::Block), cancelled_members_and_one_that_waits);
}

// ── Mutants ──

/// A seeded bug, the model and ring configuration that must detect it, and the text that the failure must contain.
type Twin = (Bug, fn(RingConfig), RingConfig, &'static str);

const FOUR_SLOTS: RingConfig = RingConfig { capacity: 4, ..BLOCKING };

const TWINS: [Twin; 7] = [
    (Bug::RingGrantsWithoutRoom, writers_and_two_groups, BLOCKING, "deadlock"),
    (Bug::RingReadsSilently, writers_and_two_groups, BLOCKING, "deadlock"),
    (Bug::RingLosesClaimsSilently, writers_and_two_groups, FOUR_SLOTS, "deadlock"),
    (Bug::RingLeavesWithRun, group_with_short_lived_member, FOUR_SLOTS, "every value once"),
    (Bug::RingRestsUnasked, members_in_turn_at_the_end, BLOCKING, "deadlock"),
    (Bug::RingResumesUnasked, writers_and_two_groups, FOUR_SLOTS, "every value once"),
    (Bug::RingReadsMarksFirst, writers_and_two_groups, BLOCKING, "every value once"),
];

/// Number of executions per scheduler within which a seeded bug must be detected.
const EXECUTIONS_WITH_BUG: usize = 20_000;
/// Environment variable that passes the mutant's index in `TWINS` to the child process.
const TWIN: &str = "HEADWATER_SHUTTLE_TWIN";

#[test]
#[ignore = "fails by design; `every_seeded_bug_fails_its_model` runs it"]
fn run_mutant() {
    let twin: usize = std::env::var(TWIN)
        .expect("HEADWATER_SHUTTLE_TWIN should be set")
        .parse()
        .expect("the index should be a number");
    let (bug, model, policy, _) = TWINS[twin];
    plant(bug);
    explore(1, EXECUTIONS_WITH_BUG, move || model(policy));
}

/// Each mutant runs in its own process, because a deadlock can abort if a destructor takes a lock.
#[test]
fn every_seeded_bug_fails_its_model() {
    let (_crate, module) = module_path!().split_once("::").expect("the module path should start with a crate name");
    for (place, (bug, _, _, words)) in TWINS.into_iter().enumerate() {
        let twin = Command::new(std::env::current_exe().expect("the test binary should have a path"))
            .args(["--exact", &format!("{module}::run_mutant"), "--ignored", "--nocapture"])
            .env(TWIN, place.to_string())
            .env("RUST_BACKTRACE", "0")
            .output()
            .expect("the test binary should start");
        let said = String::from_utf8_lossy(&twin.stderr);
        assert!(!twin.status.success(), "the model passed with {bug:?} enabled, so it misses that bug");
        assert!(said.contains(words), "{bug:?} made its model fail, but not with {words:?}: {said}");
    }
}
