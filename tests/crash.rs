//! Crash tests: the guarantees that must survive power loss, a killed process, a failing disk and corrupt files.
//!
//! The broker runs on a simulated file system (`headwater::fs::Simulated`). A simulated crash keeps everything that was
//! fsynced and loses any subset of the rest. The oracle is a plain list of records, kept outside the broker. Each test
//! is one numbered row of the fault table, and prints how many cases it checked.
//!
//! These environment variables change the size of a row, or replay one seed:
//!
//! - `HEADWATER_CRASH_STATES`: number of crash states in row 1 (400,000 in release builds, far fewer in debug builds).
//! - `HEADWATER_CRASH_SEED`: the only seed that row 1 runs.
//! - `HEADWATER_CRASH_CASE`: the only run or case, by the number in a failure's message. Select its test by name.
//! - `HEADWATER_FAULTS`, `HEADWATER_KILLS`, `HEADWATER_DAMAGES`: number of workloads in row 3, of killed processes in
//!   row 4, and of corrupted files in row 6.
//! - `HEADWATER_RETENTION_STATES`, `HEADWATER_RETENTION_SEED`: number of states, and the only seed, of row 9.
//! - `HEADWATER_QUEUE_STATES`, `HEADWATER_QUEUE_SEED`: number of states, and the only seed, of row 11.
//! - `HEADWATER_COMPACTION_STATES`, `HEADWATER_COMPACTION_SEED`: number of states, and the only seed, of row 13.
//! - `HEADWATER_MIXED_STATES`, `HEADWATER_MIXED_SEED`: number of states, and the only seed, of rows 16 and 17.

use std::sync::Arc;
use std::sync::atomic::Ordering;

#[path = "crash/atomic.rs"]
mod atomic;
#[path = "crash/compaction.rs"]
mod compaction;
#[path = "crash/damage.rs"]
mod damage;
#[path = "crash/exhaustive.rs"]
mod exhaustive;
#[path = "crash/faults.rs"]
mod faults;
#[path = "crash/full.rs"]
mod full;
#[path = "crash/groups.rs"]
mod groups;
#[path = "crash/image.rs"]
mod image;
#[path = "crash/journal.rs"]
mod journal;
#[path = "crash/keyed.rs"]
mod keyed;
#[path = "crash/killed.rs"]
mod killed;
#[path = "crash/mixed/mod.rs"]
mod mixed;
#[path = "crash/model.rs"]
mod model;
#[path = "crash/permissions.rs"]
mod permissions;
#[path = "crash/platform.rs"]
mod platform;
#[path = "crash/power.rs"]
mod power;
#[path = "crash/producer_state.rs"]
mod producer_state;
#[path = "crash/queue.rs"]
mod queue;
#[path = "crash/random.rs"]
mod random;
#[path = "crash/recipes.rs"]
mod recipes;
#[path = "crash/recovery.rs"]
mod recovery;
#[path = "crash/report.rs"]
mod report;
#[path = "crash/retention.rs"]
mod retention;
#[path = "crash/session.rs"]
mod session;
#[path = "crash/shared_log.rs"]
mod shared_log;
#[path = "crash/unsynced.rs"]
mod unsynced;

use report::{Row, setting};

/// Number of rows in the fault table. The summary is printed when this many tests have passed.
const ROWS: usize = 18;

/// Returns the size of a row, multiplied by `HEADWATER_CRASH_TIMES`. A debug build runs half of `debug`, to keep
/// `cargo test` quick; `.ci/run --full` doubles that again.
fn scaled(release: u64, debug: u64) -> u64 {
    let times = setting("HEADWATER_CRASH_TIMES").unwrap_or(1);
    times * if cfg!(debug_assertions) { debug.div_ceil(2) } else { release }
}

#[test]
fn crash_at_any_operation_loses_no_acked_record() {
    let row = Row::begin(1, "repeated power cut or kill at any operation", "states");
    let tally: Arc<power::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_CRASH_STATES").unwrap_or(scaled(400_000, 3_000));
    let name = |seed: u64| format!("HEADWATER_CRASH_SEED={seed}");
    match setting("HEADWATER_CRASH_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| power::run_seed(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| power::run_seed(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("after repeated crashes", tally.again.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn every_crash_of_short_script_keeps_acked_records() {
    let row = Row::begin(2, "every subset of the unsynced writes", "states");
    let tally: Arc<exhaustive::Tally> = Arc::default();
    // Debug builds run every 61st case, which still covers every initial state and kind of step.
    let stride = if cfg!(debug_assertions) { 61 } else { 1 };
    let cases = exhaustive::CASES.div_ceil(stride);
    let name = |number: u64| format!("script {number}");
    row.run(|number| number < cases, name, |number| exhaustive::case(number * stride, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("scripts", cases);
    row.detail("crash points with all subsets", tally.whole.load(Ordering::Relaxed));
    row.detail("with sampled subsets", tally.drawn.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn disk_failure_is_reported_and_acked_records_survive() {
    let row = Row::begin(3, "the n-th operation fails, once or always", "cases");
    let tally = faults::Tally::default();
    let workloads = setting("HEADWATER_FAULTS").unwrap_or(scaled(40, 2));
    row.run(|seed| seed < workloads, |seed| format!("workload {seed}"), |seed| faults::workload(seed, &tally));
    let (sessions, recoveries) = (tally.sessions.load(Ordering::Relaxed), tally.recoveries.load(Ordering::Relaxed));
    row.count(sessions + recoveries);
    row.detail("workloads", workloads);
    row.detail("faults in recovery", recoveries);
    row.detail("errors returned", tally.refusals.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn sigkill_of_writer_loses_no_acked_record() {
    killed::write_if_child();
    let row = Row::begin(4, "SIGKILL of a writing process, a real disk", "kills");
    let kills = setting("HEADWATER_KILLS").unwrap_or(scaled(30, 5));
    let test = "sigkill_of_writer_loses_no_acked_record";
    row.run(
        |number| number == 0,
        |_| "the writers".into(),
        |_| {
            let acked = killed::kill_repeatedly(kills, test)?;
            row.detail("acked records verified", acked);
            Ok(())
        },
    );
    row.count(kills);
    row.end(ROWS);
}

#[test]
fn full_disk_is_reported_and_writes_resume_with_space() {
    let row = Row::begin(5, "disk full, at every size in steps of 4 KiB", "cases");
    let workloads = scaled(40, 2);
    row.run(|seed| seed < workloads, |seed| format!("workload {seed}"), |seed| full::workload(seed, &row));
    row.end(ROWS);
}

#[test]
fn corrupt_file_never_yields_wrong_records() {
    let row = Row::begin(6, "corrupt, swapped, truncated or missing files", "cases");
    let tally = damage::Tally::default();
    let cases = setting("HEADWATER_DAMAGES").unwrap_or(scaled(20_000, 200));
    let bases: Result<Vec<_>, String> = (0..scaled(24, 6)).map(damage::base).collect();
    let bases = bases.expect("build the data directories to corrupt");
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| damage::case(&bases, seed, &tally));
    row.count(cases);
    row.detail("fully read", tally.whole.load(Ordering::Relaxed));
    row.detail("read except for the reported losses", tally.partly.load(Ordering::Relaxed));
    row.detail("failed to open", tally.refused.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn group_ownership_and_commits_survive_churn_and_crashes() {
    let row = Row::begin(7, "group members, power cut at any operation", "runs");
    let tally = groups::Tally::default();
    let lives = setting("HEADWATER_GROUPS").unwrap_or(scaled(20_000, 300));
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| groups::run_seed(seed, &tally));
    row.count(lives);
    row.detail("commits accepted", tally.commits.load(Ordering::Relaxed));
    row.detail("rejected", tally.refused.load(Ordering::Relaxed));
    row.detail("partition assignments", tally.handovers.load(Ordering::Relaxed));
    row.detail("evictions", tally.evictions.load(Ordering::Relaxed));
    row.detail("power cuts", tally.cuts.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn crash_during_offset_log_rewrite_loses_no_commit() {
    let row = Row::begin(8, "power cut during an offset log rewrite", "states");
    let tally: Arc<journal::Tally> = Arc::default();
    let lives = setting("HEADWATER_JOURNALS").unwrap_or(scaled(60, 2));
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| journal::run_seed(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("runs", lives);
    row.detail("rewrites that deleted a segment", tally.rewrites.load(Ordering::Relaxed));
    row.detail("commits during an fsync", tally.between.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn topic_changes_and_retention_are_atomic_across_crashes() {
    let row = Row::begin(9, "power cut or kill during topic changes", "states");
    let tally: Arc<retention::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_RETENTION_STATES").unwrap_or(scaled(100_000, 3_000));
    let name = |seed: u64| format!("HEADWATER_RETENTION_SEED={seed}");
    match setting("HEADWATER_RETENTION_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| retention::run_seed(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| retention::run_seed(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("log start offsets advanced", tally.starts_moved.load(Ordering::Relaxed));
    row.detail("settings altered", tally.altered.load(Ordering::Relaxed));
    row.detail("topics deleted", tally.deleted.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn pad_that_is_torn_between_two_sectors_raises_no_alert() {
    // In this run a segment's pad starts 8 bytes before the end of a sector.
    assert_eq!(retention::run_seed(24, &Arc::default()), Ok(()));
}

#[test]
fn idempotent_resend_after_crash_stores_each_record_once() {
    let row = Row::begin(10, "power cut or kill, then idempotent resend", "states");
    let tally: Arc<producer_state::Tally> = Arc::default();
    let lives = scaled(400, 6);
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| producer_state::run_seed(seed, &tally));
    let (power, process) = (tally.power.load(Ordering::Relaxed), tally.process.load(Ordering::Relaxed));
    row.count(power + process);
    row.detail("after a power cut", power);
    row.detail("after a kill", process);
    row.detail("duplicates detected", tally.duplicates.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn queue_redelivers_only_unacked_jobs_after_crash() {
    let row = Row::begin(11, "power cut or kill of a work queue", "states");
    let tally: Arc<queue::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_QUEUE_STATES").unwrap_or(scaled(30_000, 900));
    let name = |seed: u64| format!("HEADWATER_QUEUE_SEED={seed}");
    match setting("HEADWATER_QUEUE_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| queue::run_seed(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| queue::run_seed(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("after repeated crashes", tally.again.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn keyed_consumer_never_commits_unprocessed_records_across_crashes() {
    let row = Row::begin(12, "power cut during for_each_key", "states");
    let tally: Arc<keyed::Tally> = Arc::default();
    // Thread scheduling is not seeded, so a seed may need several tries to reproduce a failure.
    let name = |seed: u64| format!("run {seed}");
    let wanted = scaled(20_000, 500);
    row.run(|_| tally.states.load(Ordering::Relaxed) < wanted, name, |seed| keyed::run_seed(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("records processed", tally.records.load(Ordering::Relaxed));
    row.detail("of them reprocessed", tally.again.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn crash_during_compaction_keeps_latest_values_and_deletions() {
    let row = Row::begin(13, "power cut or kill at every operation of a compaction", "states");
    let tally: Arc<compaction::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_COMPACTION_STATES").unwrap_or(scaled(40_000, 2_000));
    let name = |seed: u64| format!("HEADWATER_COMPACTION_SEED={seed}");
    match setting("HEADWATER_COMPACTION_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| compaction::run_seed(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| compaction::run_seed(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("compacted and crashed again", tally.again.load(Ordering::Relaxed));
    row.detail("segments compacted", tally.segments.load(Ordering::Relaxed));
    row.detail("records removed", tally.records.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn acked_acl_and_quota_changes_survive_crashes() {
    let row = Row::begin(14, "power cut or kill while ACLs and quotas change", "states");
    let tally: Arc<permissions::Tally> = Arc::default();
    let lives = scaled(400, 4);
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| permissions::run_seed(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("changes", tally.changes.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn recovery_saves_valid_batches_regardless_of_reboot_or_space() {
    let row = Row::begin(15, "lost writes, same boot id, full disk", "cases");
    let cases = scaled(20_000, 120);
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| recovery::case(seed, &row));
    row.count(cases);
    row.end(ROWS);
}

#[test]
fn shared_log_keeps_acked_records_across_crashes() {
    let row = Row::begin(16, "power cut or kill with many partitions", "states");
    mixed_row(&row, mixed::Disk::Healthy);
    row.end(ROWS);
}

#[test]
fn shared_log_keeps_acked_records_on_failing_disk() {
    let row = Row::begin(17, "the same with faults, full disk, few fds", "states");
    mixed_row(&row, mixed::Disk::Failing);
    row.end(ROWS);
}

#[test]
fn shared_log_with_flipped_bit_yields_no_wrong_record() {
    let row = Row::begin(18, "power cut and a flipped bit in the shared log", "cases");
    let cases = scaled(5_000, 40);
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| shared_log::case(seed, &row));
    row.count(cases);
    row.end(ROWS);
}

fn mixed_row(row: &Row, disk: mixed::Disk) {
    let tally: Arc<mixed::Tally> = Arc::default();
    let wanted = setting("HEADWATER_MIXED_STATES").unwrap_or(scaled(10_000, 40));
    let name = |seed: u64| format!("HEADWATER_MIXED_SEED={seed}");
    match setting("HEADWATER_MIXED_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| mixed::run_seed(seed, disk, &tally)),
        None => {
            row.run(|_| tally.states() < wanted, name, |seed| mixed::run_seed(seed, disk, &tally));
            row.run(|number| number == 0, |_| "all seeds".into(), |_| tally.check_coverage());
        }
    }
    tally.report(row);
}
