//! Crash tests: the guarantees that must survive power loss, a killed process, a failing disk and corrupt files.
//!
//! The broker runs on a simulated file system (`headwater::fs::Simulated`). A simulated crash keeps everything that was
//! fsynced and loses any subset of the rest. The oracle is a plain list of records, kept outside the broker. Each test
//! is one numbered row of the fault table, and prints how many cases it checked.
//!
//! These environment variables change the size of a row, or replay one seed:
//!
//! - `HEADWATER_SIZE=full`: the sizes of a release check. `HEADWATER_CRASH_DIVISOR` divides them.
//! - `HEADWATER_CRASH_STATES`: number of crash states in row 1.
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
#[path = "crash/size.rs"]
mod size;
#[path = "crash/unsynced.rs"]
mod unsynced;

use report::Row;
use size::{setting, sized};

/// Returns the number by which the full sizes are divided.
fn divisor() -> u64 {
    setting("HEADWATER_CRASH_DIVISOR").unwrap_or(1)
}

/// Returns the size of a row.
fn scaled(quick: u64, full: u64) -> u64 {
    sized(quick, full.div_ceil(divisor()))
}

/// Starts a row of random cases. Each platform has its own seeds.
fn begin(number: u32, fault: &'static str, unit: &'static str) -> Row {
    Row::begin(number, fault, unit, platform::index() * 1_000_000)
}

#[test]
fn crash_at_any_operation_loses_no_acked_record() {
    let row = begin(1, "repeated power cut or kill at any operation", "states");
    let tally: Arc<power::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_CRASH_STATES").unwrap_or(scaled(1_500, 400_000));
    let name = |seed: u64| format!("HEADWATER_CRASH_SEED={seed}");
    match setting("HEADWATER_CRASH_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| power::run_seed(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| power::run_seed(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("after repeated crashes", tally.again.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn every_crash_of_short_script_keeps_acked_records() {
    let row = Row::begin(2, "every subset of the unsynced writes", "states", 0);
    let tally: Arc<exhaustive::Tally> = Arc::default();
    // Every 61st case still covers every initial state and kind of step, because 61 is prime.
    const STRIDE: u64 = 61;
    let cases = scaled(exhaustive::CASES.div_ceil(STRIDE), exhaustive::CASES);
    let script = |number: u64| (platform::index() * cases + number) * STRIDE % exhaustive::CASES;
    assert!(!exhaustive::CASES.is_multiple_of(STRIDE), "the full size must reach every script");
    let name = |number: u64| format!("script {number}");
    row.run(|number| number < cases, name, |number| exhaustive::case(script(number), &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("scripts", cases);
    row.detail("crash points with all subsets", tally.whole.load(Ordering::Relaxed));
    row.detail("with sampled subsets", tally.drawn.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn disk_failure_is_reported_and_acked_records_survive() {
    let row = begin(3, "the n-th operation fails, once or always", "cases");
    let tally = faults::Tally::default();
    let workloads = setting("HEADWATER_FAULTS").unwrap_or(scaled(1, 40));
    row.run(|seed| seed < workloads, |seed| format!("workload {seed}"), |seed| faults::workload(seed, &tally));
    let (sessions, recoveries) = (tally.sessions.load(Ordering::Relaxed), tally.recoveries.load(Ordering::Relaxed));
    row.count(sessions + recoveries);
    row.detail("workloads", workloads);
    row.detail("faults in recovery", recoveries);
    row.detail("errors returned", tally.refusals.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn sigkill_of_writer_loses_no_acked_record() {
    killed::write_if_child();
    let row = begin(4, "SIGKILL of a writing process, a real disk", "kills");
    let kills = setting("HEADWATER_KILLS").unwrap_or(scaled(3, 30));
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
    row.end();
}

#[test]
fn full_disk_is_reported_and_writes_resume_with_space() {
    let row = begin(5, "disk full, at every size in steps of 4 KiB", "cases");
    let workloads = scaled(1, 40);
    row.run(|seed| seed < workloads, |seed| format!("workload {seed}"), |seed| full::workload(seed, &row));
    row.end();
}

#[test]
fn corrupt_file_never_yields_wrong_records() {
    let row = begin(6, "corrupt, swapped, truncated or missing files", "cases");
    let tally = damage::Tally::default();
    let cases = setting("HEADWATER_DAMAGES").unwrap_or(scaled(100, 20_000));
    let bases: Result<Vec<_>, String> = (0..scaled(3, 24)).map(damage::base).collect();
    let bases = bases.expect("build the data directories to corrupt");
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| damage::case(&bases, seed, &tally));
    row.count(cases);
    row.detail("fully read", tally.whole.load(Ordering::Relaxed));
    row.detail("read except for the reported losses", tally.partly.load(Ordering::Relaxed));
    row.detail("failed to open", tally.refused.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn group_ownership_and_commits_survive_churn_and_crashes() {
    let row = begin(7, "group members, power cut at any operation", "runs");
    let tally = groups::Tally::default();
    let lives = setting("HEADWATER_GROUPS").unwrap_or(scaled(150, 20_000));
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| groups::run_seed(seed, &tally));
    row.count(lives);
    row.detail("commits accepted", tally.commits.load(Ordering::Relaxed));
    row.detail("rejected", tally.refused.load(Ordering::Relaxed));
    row.detail("partition assignments", tally.handovers.load(Ordering::Relaxed));
    row.detail("evictions", tally.evictions.load(Ordering::Relaxed));
    row.detail("power cuts", tally.cuts.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn crash_during_offset_log_rewrite_loses_no_commit() {
    let row = begin(8, "power cut during an offset log rewrite", "states");
    let tally: Arc<journal::Tally> = Arc::default();
    let lives = setting("HEADWATER_JOURNALS").unwrap_or(scaled(1, 60));
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| journal::run_seed(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("runs", lives);
    row.detail("rewrites that deleted a segment", tally.rewrites.load(Ordering::Relaxed));
    row.detail("commits during an fsync", tally.between.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn topic_changes_and_retention_are_atomic_across_crashes() {
    let row = begin(9, "power cut or kill during topic changes", "states");
    let tally: Arc<retention::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_RETENTION_STATES").unwrap_or(scaled(1_500, 100_000));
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
    row.end();
}

#[test]
fn pad_that_is_torn_between_two_sectors_raises_no_alert() {
    // In this run a segment's pad starts 8 bytes before the end of a sector.
    assert_eq!(retention::run_seed(24, &Arc::default()), Ok(()));
}

#[test]
fn idempotent_resend_after_crash_stores_each_record_once() {
    let row = begin(10, "power cut or kill, then idempotent resend", "states");
    let tally: Arc<producer_state::Tally> = Arc::default();
    let lives = scaled(3, 400);
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| producer_state::run_seed(seed, &tally));
    let (power, process) = (tally.power.load(Ordering::Relaxed), tally.process.load(Ordering::Relaxed));
    row.count(power + process);
    row.detail("after a power cut", power);
    row.detail("after a kill", process);
    row.detail("duplicates detected", tally.duplicates.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn queue_redelivers_only_unacked_jobs_after_crash() {
    let row = begin(11, "power cut or kill of a work queue", "states");
    let tally: Arc<queue::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_QUEUE_STATES").unwrap_or(scaled(450, 30_000));
    let name = |seed: u64| format!("HEADWATER_QUEUE_SEED={seed}");
    match setting("HEADWATER_QUEUE_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| queue::run_seed(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| queue::run_seed(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("after repeated crashes", tally.again.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn keyed_consumer_never_commits_unprocessed_records_across_crashes() {
    let row = begin(12, "power cut during for_each_key", "states");
    let tally: Arc<keyed::Tally> = Arc::default();
    // Thread scheduling is not seeded, so a seed may need several tries to reproduce a failure.
    let name = |seed: u64| format!("run {seed}");
    let wanted = scaled(250, 20_000);
    row.run(|_| tally.states.load(Ordering::Relaxed) < wanted, name, |seed| keyed::run_seed(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("records processed", tally.records.load(Ordering::Relaxed));
    row.detail("of them reprocessed", tally.again.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn crash_during_compaction_keeps_latest_values_and_deletions() {
    let row = begin(13, "power cut or kill at every operation of a compaction", "states");
    let tally: Arc<compaction::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_COMPACTION_STATES").unwrap_or(scaled(1_000, 40_000));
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
    row.end();
}

#[test]
fn acked_acl_and_quota_changes_survive_crashes() {
    let row = begin(14, "power cut or kill while ACLs and quotas change", "states");
    let tally: Arc<permissions::Tally> = Arc::default();
    let lives = scaled(2, 400);
    row.run(|seed| seed < lives, |seed| format!("run {seed}"), |seed| permissions::run_seed(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("changes", tally.changes.load(Ordering::Relaxed));
    row.end();
}

#[test]
fn recovery_saves_valid_batches_regardless_of_reboot_or_space() {
    let row = begin(15, "lost writes, same boot id, full disk", "cases");
    let cases = scaled(60, 20_000);
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| recovery::case(seed, &row));
    row.count(cases);
    row.end();
}

#[test]
fn torn_pad_over_a_lost_sector_raises_no_alert() {
    // In this case a pad seals a frozen segment, and only its second sector reaches the disk.
    let row = begin(15, "a torn pad over a lost sector", "cases");
    assert_eq!(recovery::case(1_001_915, &row), Ok(()));
}

#[test]
fn shared_log_keeps_acked_records_across_crashes() {
    let row = begin(16, "power cut or kill with many partitions", "states");
    mixed_row(&row, mixed::Disk::Healthy);
    row.end();
}

#[test]
fn shared_log_keeps_acked_records_on_failing_disk() {
    let row = begin(17, "the same with faults, full disk, few fds", "states");
    mixed_row(&row, mixed::Disk::Failing);
    row.end();
}

#[test]
fn shared_log_with_flipped_bit_yields_no_wrong_record() {
    let row = begin(18, "power cut and a flipped bit in the shared log", "cases");
    let cases = scaled(20, 5_000);
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| shared_log::case(seed, &row));
    row.count(cases);
    row.end();
}

fn mixed_row(row: &Row, disk: mixed::Disk) {
    let tally: Arc<mixed::Tally> = Arc::default();
    let wanted = setting("HEADWATER_MIXED_STATES").unwrap_or(scaled(20, 10_000));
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
