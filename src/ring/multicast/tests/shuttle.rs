//! More threads than the models of `loom_tests` can have, in as many random orders as there is time for.
//!
//! `bash .ci/run "random orders"` runs them. Shuttle takes every
//! atomic access for sequentially consistent: what it looks for is lost wake-ups and values, not orderings. Each test
//! prints its seed and how many executions there were, and asserts a floor; `HEADWATER_SHUTTLE_SEED=n` runs that seed
//! again. Each seeded bug that needs no weak memory to do harm must be found.

use std::future::Future;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::task::{Context, Waker};

use shuttle::Config;
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::thread::{JoinHandle, spawn};

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::time::Deadline;
use crate::ring::multicast::batch_input::Front;
use crate::ring::multicast::config::{Keeping, Policy};
use crate::ring::multicast::groups::{Joining, Start};
use crate::ring::multicast::reader::{Reader, Stop};
use crate::ring::multicast::ring::Ring;
use crate::ring::multicast::slots::Layout;
use crate::ring::multicast::writer::Writer;
use crate::ring::seeded_bugs::{Bug, plant};

/// Executions of one model, by each of the two ways to choose the next thread.
const EXECUTIONS: usize = 300;
/// Points at which the second way changes its mind.
const DEPTH: usize = 3;
/// More than enough for any of them; who goes on longer goes round in a circle.
const STEPS_MAX: usize = 200_000;

/// The seed of a run: the one asked for, or a new one.
fn seed() -> u64 {
    match std::env::var("HEADWATER_SHUTTLE_SEED") {
        Ok(seed) => seed.parse().expect("HEADWATER_SHUTTLE_SEED is a number"),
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

/// Runs the model in random orders. How many there were.
fn explore(seed: u64, executions: usize, model: impl Fn() + Clone + Send + Sync + 'static) -> usize {
    let at_random = run(RandomScheduler::new_from_seed(seed, executions), model.clone());
    at_random + run(PctScheduler::new_from_seed(seed, DEPTH, executions), model)
}

/// Runs the model with each policy, and asserts that there was something to run.
#[allow(clippy::print_stderr, reason = "the figures are what a reader of the run wants to see")]
fn explore_each(name: &str, policies: impl IntoIterator<Item = Policy>, model: fn(Policy)) {
    let seed = seed();
    eprintln!("{name}: HEADWATER_SHUTTLE_SEED={seed}");
    let (mut executions, mut floor) = (0, 0);
    for policy in policies {
        executions += explore(seed, EXECUTIONS, move || model(policy));
        floor += 2 * EXECUTIONS;
    }
    eprintln!("{name}: {executions} executions");
    assert!(executions >= floor.max(1), "{name} ran {executions} executions, fewer than {floor}: the test is void");
}

const LAYOUTS: [Layout; 3] = [Layout::Cursor, Layout::Flags, Layout::Stamped];
const KEEPINGS: [Keeping; 3] = [Keeping::UntilOverwritten, Keeping::UntilConsumed, Keeping::UntilTaken];

const BLOCKING: Policy = Policy {
    capacity: 2,
    layout: Layout::Flags,
    on_full: OnFull::Block,
    keeping: Keeping::UntilOverwritten,
    closes_after_writers: true,
};

/// Every way of keeping values, in rings of two and four places.
fn each_policy(on_full: OnFull) -> impl Iterator<Item = Policy> {
    let small = |policy: Policy| [2, 4].map(|capacity| Policy { capacity, ..policy });
    LAYOUTS
        .into_iter()
        .flat_map(move |layout| KEEPINGS.map(|keeping| Policy { layout, keeping, on_full, ..BLOCKING }))
        .flat_map(small)
}

fn each_queue() -> impl Iterator<Item = Policy> {
    each_policy(OnFull::Block).filter(|policy| policy.keeping == Keeping::UntilTaken)
}

fn new_ring(policy: Policy) -> Arc<Ring<u64>> {
    Arc::new(Ring::new(policy).expect("there is memory for a few places"))
}

/// As many writers as the layout allows, up to two.
fn writers(ring: &Arc<Ring<u64>>, policy: Policy) -> Vec<Writer<u64>> {
    let count = if policy.layout == Layout::Cursor { 1 } else { 2 };
    (0..count).map(|_| ring.writer(WaitStrategy::Park).expect("the layout allows for it")).collect()
}

fn member(ring: &Arc<Ring<u64>>, group: &str) -> Reader<u64> {
    let joining = Joining { group: Some(group.into()), start: Start::Oldest, is_lossy: false };
    ring.reader(&joining, WaitStrategy::Park)
}

/// Values of one writer: some one by one, some together. No two writers send the same.
fn values(writer: usize) -> [u64; 4] {
    [0, 1, 2, 3].map(|number| writer as u64 * 10 + number)
}

fn spawn_writers(writers: Vec<Writer<u64>>) -> Vec<JoinHandle<()>> {
    let write = |(own, mut writer): (usize, Writer<u64>)| {
        spawn(move || {
            let [first, second, rest @ ..] = values(own);
            for value in [first, second] {
                writer.reserve(Deadline::never()).expect("it is open");
                writer.put(value).expect("it is open");
            }
            writer.put_all(&mut Front::new(&mut rest.to_vec()), Deadline::never()).expect("it is open");
        })
    };
    writers.into_iter().enumerate().map(write).collect()
}

fn next(reader: &mut Reader<u64>, keeping: Keeping) -> u64 {
    if keeping == Keeping::UntilTaken { reader.take() } else { reader.read(|value| *value) }
}

/// What one reader saw until the end, and how many values it was told that its group missed.
#[derive(Default)]
struct Seen {
    values: Vec<u64>,
    missed: u64,
}

/// Reads to the end, up to `max` values of a group at a time.
fn read_to_the_end(reader: &mut Reader<u64>, keeping: Keeping, max: u64) -> Seen {
    let mut seen = Seen::default();
    loop {
        match reader.wait(max, Deadline::never()).expect("there is no deadline") {
            Ok(()) => seen.values.push(next(reader, keeping)),
            Err(Stop::Lagged(missed)) => seen.missed += missed,
            Err(Stop::Closed) => return seen,
        }
    }
}

fn join<R>(thread: JoinHandle<R>) -> R {
    thread.join().expect("no thread of a model panics")
}

/// Asserts that the members of a group saw all values of so many writers together, or missed them.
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

/// Two writers, two members of a group, and one of another.
fn writers_and_two_groups(policy: Policy) {
    let ring = new_ring(policy);
    let readers = ["g", "g", "h"].map(|group| member(&ring, group));
    let reading = readers.map(|mut reader| spawn(move || read_to_the_end(&mut reader, policy.keeping, 2)));
    let writers = writers(&ring, policy);
    let count = writers.len();
    spawn_writers(writers).into_iter().for_each(join);
    let [one, two, other] = reading.map(join);
    if policy.keeping == Keeping::UntilTaken {
        assert_all(count, vec![one, two, other]);
    } else {
        assert_all(count, vec![one, two]);
        assert_all(count, vec![other]);
    }
}

/// A queue whose one member has company for a while.
fn queue_and_a_guest(policy: Policy) {
    let ring = new_ring(policy);
    let mut alone = member(&ring, "g");
    let writers = writers(&ring, policy);
    let count = writers.len();
    let staying = spawn(move || read_to_the_end(&mut alone, policy.keeping, 1));
    let guest = spawn(move || {
        let mut guest = member(&ring, "g");
        let mut seen = Seen::default();
        if guest.wait(2, Deadline::never()) == Some(Ok(())) {
            seen.values.push(next(&mut guest, policy.keeping));
        }
        seen // and what it has not read goes back
    });
    spawn_writers(writers).into_iter().for_each(join);
    assert_all(count, vec![join(staying), join(guest)]);
}

/// Two members, one of which reads once and stays away with a value in its hand, and the end. In a ring that has room
/// for all, since nobody may overwrite what it holds.
fn members_in_turn_at_the_end(policy: Policy) {
    let ring = new_ring(Policy { capacity: 8, ..policy });
    let [mut idle, mut eager] = [(); 2].map(|()| member(&ring, "g"));
    let writers = writers(&ring, policy);
    let count = writers.len();
    let idling = spawn(move || {
        let mut seen = Seen::default();
        if idle.wait(2, Deadline::never()) == Some(Ok(())) {
            seen.values.push(next(&mut idle, policy.keeping));
        }
        (seen, idle)
    });
    let reading = spawn(move || read_to_the_end(&mut eager, policy.keeping, 2));
    let writing = spawn_writers(writers);
    let (first, idle) = join(idling);
    writing.into_iter().for_each(join);
    assert_all(count, vec![first, join(reading)]);
    drop(idle);
}

/// Futures that are dropped again and again, beside a reader that sleeps.
fn cancelled_members_and_one_that_waits(policy: Policy) {
    let ring = new_ring(policy);
    let [mut fickle, mut waiting] = [(); 2].map(|()| member(&ring, "g"));
    let writers = writers(&ring, policy);
    let count = writers.len();
    let cancelling = spawn(move || {
        let mut seen = Seen::default();
        for _ in 0..3 {
            let polled = pin!(fickle.wait_async(1)).poll(&mut Context::from_waker(Waker::noop()));
            if polled == std::task::Poll::Ready(Ok(())) {
                seen.values.push(next(&mut fickle, policy.keeping));
            }
        }
        seen
    });
    let reading = spawn(move || read_to_the_end(&mut waiting, policy.keeping, 1));
    spawn_writers(writers).into_iter().for_each(join);
    assert_all(count, vec![join(cancelling), join(reading)]);
}

#[test]
fn every_group_sees_every_value_once_in_any_order_of_five_threads() {
    explore_each("writers, two groups", each_policy(OnFull::Block), writers_and_two_groups);
}

#[test]
fn what_is_missed_where_the_oldest_is_dropped_is_counted_in_any_order_of_five_threads() {
    explore_each("writers that drop, two groups", each_policy(OnFull::DropOldest), writers_and_two_groups);
}

#[test]
fn what_one_has_taken_that_is_alone_goes_to_a_guest_and_back() {
    explore_each("queue, guest", each_queue(), queue_and_a_guest);
}

#[test]
fn nobody_waits_at_the_end_for_a_member_that_stays_away() {
    explore_each("members in turn", each_policy(OnFull::Block), members_in_turn_at_the_end);
}

#[test]
fn futures_that_are_dropped_take_neither_a_value_nor_a_wake_up_along() {
    explore_each("cancelled members", each_policy(OnFull::Block), cancelled_members_and_one_that_waits);
}

// ── Twins ──

/// A model with the policy in which it must find the bug, and what it says then.
type Twin = (Bug, fn(Policy), Policy, &'static str);

const QUEUE: Policy = Policy { keeping: Keeping::UntilTaken, capacity: 4, ..BLOCKING };

const TWINS: [Twin; 7] = [
    (Bug::RingGrantsWithoutRoom, writers_and_two_groups, BLOCKING, "deadlock"),
    (Bug::RingReadsSilently, writers_and_two_groups, BLOCKING, "deadlock"),
    (Bug::RingLosesClaimsSilently, writers_and_two_groups, QUEUE, "deadlock"),
    (Bug::RingLeavesWithRun, queue_and_a_guest, QUEUE, "every value once"),
    (Bug::RingRestsUnasked, members_in_turn_at_the_end, BLOCKING, "deadlock"),
    (Bug::RingResumesUnasked, queue_and_a_guest, QUEUE, "every value once"),
    (Bug::RingReadsMarksFirst, writers_and_two_groups, BLOCKING, "every value once"),
];

/// Executions in which a bug must be found, by each of the two ways.
const EXECUTIONS_WITH_BUG: usize = 20_000;
/// Names the place of the twin in the list to the process that is to run it.
const TWIN: &str = "HEADWATER_SHUTTLE_TWIN";

#[test]
#[ignore = "fails by design; `every_seeded_bug_is_found` runs it"]
fn a_model_with_a_seeded_bug() {
    let twin: usize = std::env::var(TWIN).expect("the twin's place").parse().expect("a place");
    let (bug, model, policy, _) = TWINS[twin];
    plant(bug);
    explore(1, EXECUTIONS_WITH_BUG, move || model(policy));
}

/// In processes of their own, since a deadlock may abort where a destructor takes a lock.
#[test]
fn every_seeded_bug_is_found() {
    let (_crate, module) = module_path!().split_once("::").expect("this module lies in a crate");
    for (place, (bug, _, _, words)) in TWINS.into_iter().enumerate() {
        let twin = Command::new(std::env::current_exe().expect("this binary has a path"))
            .args(["--exact", &format!("{module}::a_model_with_a_seeded_bug"), "--ignored", "--nocapture"])
            .env(TWIN, place.to_string())
            .env("RUST_BACKTRACE", "0")
            .output()
            .expect("this binary runs");
        let said = String::from_utf8_lossy(&twin.stderr);
        assert!(!twin.status.success(), "the model holds with {bug:?} in the code, so it proves nothing of it");
        assert!(said.contains(words), "{bug:?} made its model fail, but not with {words:?}: {said}");
    }
}
