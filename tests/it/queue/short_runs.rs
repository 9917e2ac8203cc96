//! Housekeeping in programs that run for a moment. Each run goes on where the last has stopped, and loses nothing.

use std::path::Path;

use headwater::fs::Fs;
use headwater::fs::simulated::{OpKind, Operation};
use headwater::{CleanupPolicy, JobAction, JobKey};

use super::options::run_all;
use super::waiting::consumed_topic;
use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// Calls `run`, and returns the disk as it was before the operation at which `is_end` has held `passed` times before.
fn stop_at(
    fs: &Simulated,
    passed: u64,
    is_end: fn(&Operation<'_>) -> bool,
    run: impl FnOnce(&Simulated),
) -> Option<Simulated> {
    let state = Arc::new(Mutex::new((0, None)));
    let shared = Arc::clone(&state);
    fs.on_operation(move |fs, operation| {
        let (count, image) = &mut *shared.lock().expect("not poisoned");
        if is_end(&operation) && *count == passed {
            *image = Some(fs.kill());
        }
        *count += u64::from(is_end(&operation));
    });
    run(fs);
    fs.on_operation(|_, _| {});
    state.lock().expect("not poisoned").1.take()
}

fn writes(operation: &Operation<'_>, file: &str) -> bool {
    operation.kind == OpKind::WriteAt && operation.path.ends_with(file)
}

fn has_file(fs: &Simulated, name: &str) -> bool {
    fs.files().iter().any(|path| path.ends_with(name))
}

fn used_bytes(fs: &Simulated) -> u64 {
    fs.set_capacity(1 << 50);
    (1 << 50) - fs.free_space(Path::new(DATA)).expect("the power is on")
}

fn job_value(number: u64, len: usize) -> String {
    format!("<job {number:05}>{}", " ".repeat(len))
}

/// Returns whether a file of a topic has the job `number`.
fn has_job(fs: &Simulated, number: u64) -> bool {
    let has =
        |path| String::from_utf8_lossy(&fs.read_file(path).expect("the file exists")).contains(&job_value(number, 0));
    fs.files().iter().filter(|path| path.starts_with(format!("{DATA}/topics"))).any(has)
}

fn steer(queue: &Queue, offset: u64, action: JobAction) {
    let job = queue.job(JobKey::Position { topic: None, partition: 0, offset }, action).expect("steered");
    assert!(job.expect("a known job").was_changed);
}

/// Returns a disk with `count` jobs that wait for a year, of which the queue has the only copy. Each has its number as its ID.
fn backlog(clock: &Clock, count: u64, len: usize) -> Simulated {
    let fs = simulated_fs();
    let broker = open(&fs, clock);
    let mut producer = unsynced_producer(&consumed_topic(&broker));
    for number in 0..count {
        let options = JobOptions::new().id(number.to_string()).delay(YEAR);
        producer.produce(Record::new(&job_value(number, len)).job(&options)).expect("sent");
    }
    let queue = mailers(&broker).build().expect("the queue opens");
    while broker.group("mailers").offsets().expect("the offsets")[0].offset < count {
        clock.advance(SECOND);
        take_none(&queue);
    }
    broker.housekeep().expect("done");
    close(broker);
    fs.kill()
}

/// Opens the queue, calls `work`, does the housekeeping and closes the broker.
fn run(fs: &Simulated, clock: &Clock, work: impl FnOnce(&Queue)) {
    let broker = open(fs, clock);
    let queue = mailers(&broker).build().expect("the queue opens");
    work(&queue);
    broker.housekeep().expect("done");
    close(broker);
}

#[track_caller]
fn assert_jobs_left(fs: &Simulated, clock: &Clock, numbers: impl Iterator<Item = u64>, len: usize) {
    clock.advance(2 * YEAR);
    run(fs, clock, |queue| {
        let mut values = run_all(queue);
        values.sort_unstable();
        assert!(values == Vec::from_iter(numbers.map(|number| job_value(number, len))), "{} jobs", values.len());
    });
}

#[test]
fn large_store_is_swept_once_an_hour_however_many_runs_that_takes() {
    // F-85
    let clock = Clock::manual(NOW);
    let fs = backlog(&clock, 150, 40_000);
    run(&fs, &clock, |queue| steer(queue, 70, JobAction::Cancel));
    assert!(!has_job(&fs, 70));
    let size = used_bytes(&fs);
    for number in [80, 90] {
        clock.advance(HOUR / 3);
        run(&fs, &clock, |queue| steer(queue, number, JobAction::Cancel));
        assert!(has_job(&fs, number), "the store was rewritten twice within an hour");
    }
    clock.advance(HOUR / 3);
    run(&fs, &clock, |_| ());
    assert!(!has_job(&fs, 80) && !has_job(&fs, 90) && used_bytes(&fs) <= size);
    assert_jobs_left(&fs, &clock, (0..150).filter(|number| ![70, 80, 90].contains(number)), 40_000);
}

#[test]
fn runs_that_collect_a_little_never_grow_the_directory() {
    let clock = Clock::manual(NOW);
    let mut fs = backlog(&clock, 600, 40_000);
    let full = used_bytes(&fs);
    let broker = open(&fs, &clock);
    let queue = mailers(&broker).build().unwrap();
    (0..600).filter(|number| number % 4 != 0).for_each(|number| steer(&queue, number, JobAction::Cancel));
    fs = fs.kill();

    let is_fsync = |operation: &Operation<'_>| operation.kind == OpKind::SyncData;
    let step = |fs: &Simulated| {
        let broker = open(fs, &clock);
        let queue = mailers(&broker).build().unwrap();
        clock.advance(SECOND);
        take_none(&queue);
        close(broker);
    };
    for passed in (0..40).step_by(4) {
        let copy = fs.kill();
        if let Some(stopped) = stop_at(&copy, passed, is_fsync, step) {
            assert_jobs_left(&stopped, &Clock::manual(clock.now()), (0..600).step_by(4), 40_000);
        }
        fs = copy.kill();
        assert!(used_bytes(&fs) <= full, "{} bytes, from {full}", used_bytes(&fs));
    }
    assert!(used_bytes(&fs) < full * 2 / 3, "{} bytes, from {full}", used_bytes(&fs));
    assert_jobs_left(&fs, &clock, (0..600).step_by(4), 40_000);
}

#[test]
fn rewrite_of_a_large_state_goes_on_in_the_next_run() {
    // F-85
    const JOBS: u64 = 10_000;
    let clock = Clock::manual(NOW);
    let mut fs = backlog(&clock, JOBS, 0);
    let is_note = |operation: &Operation<'_>| writes(operation, "rewrite-progress");
    let churn = |queue: &Queue| {
        steer(queue, 0, JobAction::RunNow);
        (0..3 * JOBS).for_each(|_| take(queue).release(Duration::ZERO).unwrap());
    };
    fs = stop_at(&fs, 1, is_note, |fs| run(fs, &clock, churn)).expect("a rewrite has begun");

    // Each run cancels a job in the part that is copied and one in the rest, and stops at its second step.
    let mut runs = 0;
    while has_file(&fs, "rewrite-progress") {
        runs += 1;
        assert!(runs < 20, "the rewrite does not advance");
        let cancel = |queue: &Queue| [runs, JOBS - runs].into_iter().for_each(|at| steer(queue, at, JobAction::Cancel));
        let copy = fs.kill();
        fs = stop_at(&copy, 1, is_note, |fs| run(fs, &clock, cancel)).unwrap_or(copy);
    }
    assert!(runs > 1);
    run(&fs, &clock, |queue| {
        let known = (runs + 1..JOBS - runs).filter_map(|id| queue.job(id.to_string(), JobAction::LookUp).unwrap());
        assert!(known.map(|job| job.offset).eq(runs + 1..JOBS - runs), "an ID is lost");
    });
    assert_jobs_left(&fs, &clock, [0].into_iter().chain(runs + 1..JOBS - runs), 0);
}

#[test]
fn queue_that_is_deleted_before_an_interrupted_rewrite_and_created_after_it_keeps_its_redrives() {
    let clock = Clock::manual(NOW);
    let other = |broker: &Broker| broker.queue("a").topic("a").dead_letter("a.dead").build().unwrap();
    let is_note = |operation: &Operation<'_>| writes(operation, "rewrite-progress");
    let stopped = stop_at(&backlog(&clock, 10_000, 0), 1, is_note, |fs| {
        let broker = open(fs, &clock);
        small_topic(&broker, "a");
        drop(other(&broker));
        broker.group("a").delete().unwrap();
        broker.housekeep().unwrap();
        let queue = mailers(&broker).build().unwrap();
        steer(&queue, 0, JobAction::RunNow);
        (0..30_000).for_each(|_| take(&queue).release(Duration::ZERO).unwrap());
        broker.housekeep().unwrap();
    });
    let fs = stopped.expect("a rewrite has begun");
    let broker = open(&fs, &clock);
    let queue = other(&broker);
    broker.housekeep().unwrap();
    send(&small_topic(&broker, "a"), &numbered(0..1));
    take(&queue).reject().unwrap();
    assert_eq!((queue.redrive_as_new(9).unwrap(), run_all(&queue).len()), (1, 1));
    assert_eq!(other(&open(&fs.kill(), &clock)).redrive_as_new(9).unwrap(), 0);
}

#[test]
fn compaction_that_is_stopped_between_sends_keeps_exactly_the_last_value_of_each_key() {
    // F-85
    let mut fs = simulated_fs();
    let mut expected = BTreeMap::new();
    let mut update = |broker: &Broker, keys: &mut dyn Iterator<Item = u64>, version: u64| {
        let mut config = headwater::TopicConfig::default();
        (config.cleanup_policy, config.min_dirty_percent) = (CleanupPolicy::Compact, 0);
        (config.segment_bytes, config.max_message_bytes) = (1 << 20, 200_000);
        let mut producer = broker.topic("table").config(config).open_or_create().unwrap().producer().unwrap();
        for key in keys.map(|key| key.to_string()) {
            producer.produce(Record::new(&job_value(version, 100_000)).key(&key)).unwrap();
            expected.insert(key.into_bytes(), job_value(version, 0).into_bytes());
        }
    };
    let broker = open_on(&fs);
    update(&broker, &mut (0..120), 0);
    broker.housekeep().unwrap();
    let mut noted = 0;
    for version in 1..8 {
        fs = fs.kill();
        let broker = open_on(&fs);
        update(&broker, &mut (version..120).step_by(8), version);
        let is_note = |operation: &Operation<'_>| writes(operation, "compaction-progress");
        fs = stop_at(&fs, version % 5 + 1, is_note, |_| _ = broker.housekeep().unwrap()).unwrap_or(fs);
        noted += u64::from(has_file(&fs, "compaction-progress"));
    }
    let broker = open_on(&fs.kill());
    // These move the last updates out of the active segment.
    update(&broker, &mut (200..215), 9);
    (0..3).for_each(|_| _ = broker.housekeep().unwrap());
    let stored = records(&broker.topic("table").open().unwrap());
    let head = |record: OwnedRecord| (record.key.unwrap(), record.value.unwrap().trim_ascii_end().to_vec());
    assert_eq!((stored.len(), noted), (expected.len(), 7));
    assert_eq!(BTreeMap::from_iter(stored.into_iter().map(head)), expected);
}

#[test]
fn new_queue_inherits_nothing_from_the_rows_of_a_deleted_one() {
    let clock = Clock::manual(NOW);
    let fs = backlog(&clock, 3, 0);
    let broker = open(&fs, &clock);
    for round in 0..4 {
        let name = format!("tenant{round}");
        let topic = small_topic(&broker, &name);
        let queue = broker.queue(&name).topic(&name).dead_letter("dead").build().unwrap();
        for (value, delay) in [("dies", Duration::ZERO), ("waits", YEAR)] {
            super::options::enqueue(&topic, value, JobOptions::new().id(value).delay(delay));
        }
        take(&queue).reject().unwrap();
        assert_eq!((queue.metrics().expect("known").unfinished(), queue.metrics().expect("known").duplicates), (1, 0));
        assert_eq!(queue.peek(headwater::JobFilter::new(headwater::JobState::Dead)).unwrap().len(), 1);
        drop((queue, topic));
        broker.group(&name).delete().unwrap();
        broker.delete_topic(&name).unwrap();
        broker.housekeep().unwrap();
    }
    assert_jobs_left(&fs.kill(), &clock, 0..3, 0);
}
