//! The fault table: what a power cut, a kill, a failing disk and a changed file may do, and what they may not.
//!
//! The store runs on a simulated machine (`headwater::fs::Simulated`) that keeps what was synced and takes back any
//! part of the rest; the oracle is a plain list outside of it. Each test is one row and prints how much it tried.
//!
//! - `HEADWATER_CRASH_STATES`: states of row 1 (400,000 in release, few in debug builds).
//! - `HEADWATER_CRASH_SEED`: run this one life of row 1 and nothing else of it.
//! - `HEADWATER_RETENTION_STATES`, `HEADWATER_RETENTION_SEED`: the same for topics' lives.
//! - `HEADWATER_FAULTS`, `HEADWATER_KILLS`, `HEADWATER_DAMAGES`: workloads of row 3, processes to be killed in row 4,
//!   changed files in row 6.
//! - `HEADWATER_QUEUE_STATES`, `HEADWATER_QUEUE_SEED`: as the first two, of row 9.
//! - `HEADWATER_COMPACTION_STATES`, `HEADWATER_COMPACTION_SEED`: the same, of row 12.

use std::sync::Arc;
use std::sync::atomic::Ordering;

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
#[path = "crash/model.rs"]
mod model;
#[path = "crash/permissions.rs"]
mod permissions;
#[path = "crash/power.rs"]
mod power;
#[path = "crash/producer_state.rs"]
mod producer_state;
#[path = "crash/queue.rs"]
mod queue;
#[path = "crash/random.rs"]
mod random;
#[path = "crash/recovery.rs"]
mod recovery;
#[path = "crash/report.rs"]
mod report;
#[path = "crash/retention.rs"]
mod retention;
#[path = "crash/session.rs"]
mod session;

use report::{Row, setting};

/// How many tests are in the table.
const ROWS: usize = 15;

/// Returns the size of a row, multiplied by `HEADWATER_CRASH_TIMES`. A debug build runs half of `debug`, to keep
/// `cargo test` quick; `.ci/run --full` doubles that again.
fn scaled(release: u64, debug: u64) -> u64 {
    let times = setting("HEADWATER_CRASH_TIMES").unwrap_or(1);
    times * if cfg!(debug_assertions) { debug.div_ceil(2) } else { release }
}

#[test]
fn a_power_cut_or_a_kill_at_any_operation_takes_back_nothing_that_was_acked() {
    let row = Row::begin(1, "power cut or kill at any operation, again", "states");
    let tally: Arc<power::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_CRASH_STATES").unwrap_or(scaled(400_000, 3_000));
    let name = |seed: u64| format!("HEADWATER_CRASH_SEED={seed}");
    match setting("HEADWATER_CRASH_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| power::life(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| power::life(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("after more than one", tally.again.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn every_crash_of_a_small_script_leaves_what_was_acked() {
    let row = Row::begin(2, "every subset of what is unsynced", "states");
    let tally: Arc<exhaustive::Tally> = Arc::default();
    // One in several, of all kinds.
    let stride = if cfg!(debug_assertions) { 61 } else { 1 };
    let cases = exhaustive::CASES.div_ceil(stride);
    let name = |number: u64| format!("script {number}");
    row.run(|number| number < cases, name, |number| exhaustive::case(number * stride, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("scripts", cases);
    row.detail("moments with all subsets", tally.whole.load(Ordering::Relaxed));
    row.detail("with some drawn", tally.drawn.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_failing_disk_is_said_and_nothing_is_acked_that_it_may_not_hold() {
    let row = Row::begin(3, "the n-th operation fails, once or for ever", "cases");
    let tally = faults::Tally::default();
    let workloads = setting("HEADWATER_FAULTS").unwrap_or(scaled(40, 2));
    row.run(|seed| seed < workloads, |seed| format!("workload {seed}"), |seed| faults::workload(seed, &tally));
    let (sessions, recoveries) = (tally.sessions.load(Ordering::Relaxed), tally.recoveries.load(Ordering::Relaxed));
    row.count(sessions + recoveries);
    row.detail("workloads", workloads);
    row.detail("faults in recovery", recoveries);
    row.detail("refusals", tally.refusals.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_killed_process_leaves_every_record_it_had_acked() {
    killed::write_if_child();
    let row = Row::begin(4, "SIGKILL of a writing process, a real disk", "kills");
    let kills = setting("HEADWATER_KILLS").unwrap_or(scaled(30, 5));
    let test = "a_killed_process_leaves_every_record_it_had_acked";
    row.run(
        |number| number == 0,
        |_| "the writers".into(),
        |_| {
            let acked = killed::kill_again_and_again(kills, test)?;
            row.detail("acked records, all there", acked);
            Ok(())
        },
    );
    row.count(kills);
    row.end(ROWS);
}

#[test]
fn a_full_disk_is_said_as_that_and_room_is_all_that_it_takes_to_go_on() {
    let row = Row::begin(5, "disk full, at every size in steps of 4 KiB", "cases");
    let workloads = scaled(40, 2);
    row.run(|seed| seed < workloads, |seed| format!("workload {seed}"), |seed| full::workload(seed, &row));
    row.end(ROWS);
}

#[test]
fn a_file_that_is_not_what_was_written_is_read_right_or_not_at_all() {
    let row = Row::begin(6, "changed, swapped, cut and missing files", "cases");
    let tally = damage::Tally::default();
    let cases = setting("HEADWATER_DAMAGES").unwrap_or(scaled(20_000, 200));
    let bases: Result<Vec<_>, String> = (0..scaled(24, 6)).map(damage::base).collect();
    let bases = bases.expect("directories to be damaged");
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| damage::case(&bases, seed, &tally));
    row.count(cases);
    row.detail("read whole", tally.whole.load(Ordering::Relaxed));
    row.detail("read but for what is said to be lost", tally.partly.load(Ordering::Relaxed));
    row.detail("refused", tally.refused.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn members_own_and_commit_what_is_theirs_whoever_comes_goes_stalls_or_loses_power() {
    let row = Row::begin(7, "members of a group, power cut at any operation", "lives");
    let tally = groups::Tally::default();
    let lives = setting("HEADWATER_GROUPS").unwrap_or(scaled(20_000, 300));
    row.run(|seed| seed < lives, |seed| format!("life {seed}"), |seed| groups::life(seed, &tally));
    row.count(lives);
    row.detail("commits taken", tally.commits.load(Ordering::Relaxed));
    row.detail("refused", tally.refused.load(Ordering::Relaxed));
    row.detail("partitions handed over", tally.handovers.load(Ordering::Relaxed));
    row.detail("evictions", tally.evictions.load(Ordering::Relaxed));
    row.detail("power cuts", tally.cuts.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_log_of_offsets_that_is_written_anew_loses_none_at_any_operation() {
    let row = Row::begin(8, "offsets written anew, power cut at any operation", "states");
    let tally: Arc<journal::Tally> = Arc::default();
    let lives = setting("HEADWATER_JOURNALS").unwrap_or(scaled(60, 2));
    row.run(|seed| seed < lives, |seed| format!("life {seed}"), |seed| journal::life(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("lives", lives);
    row.detail("rewrites that let go of a segment", tally.rewrites.load(Ordering::Relaxed));
    row.detail("commits while somebody synced", tally.between.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_topic_is_whole_or_gone_and_its_log_begins_where_it_was_told_to_whenever_the_power_is_cut() {
    let row = Row::begin(9, "power cut or kill in the life of a topic", "states");
    let tally: Arc<retention::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_RETENTION_STATES").unwrap_or(scaled(100_000, 3_000));
    let name = |seed: u64| format!("HEADWATER_RETENTION_SEED={seed}");
    match setting("HEADWATER_RETENTION_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| retention::life(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| retention::life(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("starts moved", tally.starts_moved.load(Ordering::Relaxed));
    row.detail("settings altered", tally.altered.load(Ordering::Relaxed));
    row.detail("topics deleted", tally.deleted.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_producer_that_sends_everything_again_after_a_crash_has_one_copy_of_each_record() {
    let row = Row::begin(10, "cut or kill under a producer that sends again", "states");
    let tally: Arc<producer_state::Tally> = Arc::default();
    let lives = scaled(400, 6);
    row.run(|seed| seed < lives, |seed| format!("life {seed}"), |seed| producer_state::life(seed, &tally));
    let (power, process) = (tally.power.load(Ordering::Relaxed), tally.process.load(Ordering::Relaxed));
    row.count(power + process);
    row.detail("after a power cut", power);
    row.detail("after a kill", process);
    row.detail("records sent again that were there", tally.duplicates.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_crash_of_a_work_queue_brings_back_what_was_not_acked_and_nothing_else() {
    let row = Row::begin(11, "power cut or kill of a work queue", "states");
    let tally: Arc<queue::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_QUEUE_STATES").unwrap_or(scaled(30_000, 900));
    let name = |seed: u64| format!("HEADWATER_QUEUE_SEED={seed}");
    match setting("HEADWATER_QUEUE_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| queue::life(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| queue::life(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("after more than one", tally.again.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_power_cut_in_parallel_work_has_committed_nothing_that_was_not_done() {
    let row = Row::begin(12, "power cut in parallel work over keys", "states");
    let tally: Arc<keyed::Tally> = Arc::default();
    // The threads make the rest: a seed may need several tries to show the same again.
    let name = |seed: u64| format!("life {seed}");
    let wanted = scaled(20_000, 500);
    row.run(|_| tally.states.load(Ordering::Relaxed) < wanted, name, |seed| keyed::life(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("records worked on", tally.records.load(Ordering::Relaxed));
    row.detail("of them again", tally.again.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn a_crash_of_a_compaction_loses_no_last_value_and_brings_back_no_deleted_key() {
    let row = Row::begin(13, "power cut or kill at every operation of a compaction", "states");
    let tally: Arc<compaction::Tally> = Arc::default();
    let states = || tally.power.load(Ordering::Relaxed) + tally.process.load(Ordering::Relaxed);
    let wanted = setting("HEADWATER_COMPACTION_STATES").unwrap_or(scaled(40_000, 2_000));
    let name = |seed: u64| format!("HEADWATER_COMPACTION_SEED={seed}");
    match setting("HEADWATER_COMPACTION_SEED") {
        Some(seed) => row.run(|number| number == 0, |_| name(seed), |_| compaction::life(seed, &tally)),
        None => row.run(|_| states() < wanted, name, |seed| compaction::life(seed, &tally)),
    }
    row.count(states());
    row.detail("after a power cut", tally.power.load(Ordering::Relaxed));
    row.detail("after a kill", tally.process.load(Ordering::Relaxed));
    row.detail("compacted and cut again", tally.again.load(Ordering::Relaxed));
    row.detail("segments compacted", tally.segments.load(Ordering::Relaxed));
    row.detail("records removed", tally.records.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn what_somebody_may_do_and_have_is_what_was_acked_whenever_the_power_is_cut() {
    let row = Row::begin(14, "power cut or kill while ACLs and quotas change", "states");
    let tally: Arc<permissions::Tally> = Arc::default();
    let lives = scaled(400, 4);
    row.run(|seed| seed < lives, |seed| format!("life {seed}"), |seed| permissions::life(seed, &tally));
    row.count(tally.states.load(Ordering::Relaxed));
    row.detail("changes", tally.changes.load(Ordering::Relaxed));
    row.end(ROWS);
}

#[test]
fn recovery_saves_valid_batches_whatever_the_boot_id_and_the_free_space() {
    let row = Row::begin(15, "lost writes, same boot id, full disk", "cases");
    let cases = scaled(20_000, 120);
    row.run(|seed| seed < cases, |seed| format!("case {seed}"), |seed| recovery::case(seed, &row));
    row.count(cases);
    row.end(ROWS);
}
