//! Deterministic simulation of whole clusters on one thread, with simulated disks, network links and clocks. A seed
//! determines the faults.
//!
//! Each run uses a new process. A second run of a seed in the same process would order a few events differently from
//! the first.
//!
//! - `HEADWATER_SEED`: run only this seed, and print its faults and counts.
//! - `HEADWATER_SEEDS`: the number of seeds to run in addition to the regression seeds (default: 300 at full size,
//!   0 at quick size).
//! - `HEADWATER_DEATH_SEEDS`: the number of seeds with nodes that stay down (default: 100 at full size, 2 at quick
//!   size).
//! - `HEADWATER_GROWTH_SEEDS`: the number of seeds with splits, zones and batches that are written once (default: 100 at
//!   full size, 2 at quick size).
//! - `HEADWATER_OPERATION_SEEDS`: the number of seeds with broken links, nearly full disks, swapped addresses and skewed
//!   clocks, which also check progress (default: 100 at full size, 2 at quick size).
//!
//! The producers and readers here run on the nodes. `remote` tests the clients of Kafka listeners, with groups and
//! queues. Its faults also come from a seed, but it is not deterministic.

pub(crate) mod history;
mod host;
mod life;
mod operation;
mod failover;
mod slow_link;
mod scale;
mod split_retry;
mod remote;
#[path = "../../../src/cluster/rpc/turmoil.rs"]
mod turmoil;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use headwater::simulation as transport;

use crate::report::Row;
use crate::size::{setting, sized};

/// Regression seeds, each of which once found a bug. They also run at the quick size.
const REGRESSION_SEEDS: [u64; 4] = [241, 538, 843, 2_000_035];
const TEST: &str = "simulation::simulated_faults_lose_and_duplicate_no_record";
/// Prefix of the lines in which a child process reports a count, followed by the number and its label.
const TALLY: &str = "tally ";
const SECONDS: &str = "simulated seconds";
const EVENTS: &str = "events, in their order";

#[test]
fn simulated_faults_lose_and_duplicate_no_record() {
    if let Some(seed) = setting("HEADWATER_SEED") {
        return run_and_report(seed);
    }
    let row = Row::begin(11, "hosts, disks, links and clocks of a cluster", "seeds", 0);
    let wanted = setting("HEADWATER_SEEDS").unwrap_or(sized(0, 300));
    let seed = |number: u64| {
        REGRESSION_SEEDS.get(number as usize).copied().unwrap_or_else(|| number - REGRESSION_SEEDS.len() as u64)
    };
    let name = |number| command_for(seed(number));
    let simulated = AtomicU64::new(0);
    row.run(
        |number| number < wanted + REGRESSION_SEEDS.len() as u64,
        name,
        |number| {
            let tallies = run_in_child_process(seed(number))?;
            row.count(1);
            for (count, what) in &tallies {
                match &**what {
                    EVENTS => {}
                    SECONDS => _ = simulated.fetch_add(*count, Ordering::Relaxed),
                    what => row.detail(what, *count),
                }
            }
            Ok(())
        },
    );
    match simulated.into_inner() {
        seconds @ ..3600 => row.detail(SECONDS, seconds),
        seconds => row.detail("simulated hours", seconds / 3600),
    }
    row.end();
}

#[test]
fn simulated_nodes_that_stay_down_lose_no_record() {
    run_seeds("nodes that stay down", host::FIRST_DEATH_SEED, "HEADWATER_DEATH_SEEDS");
}

#[test]
fn simulated_faults_in_a_growing_cluster_lose_and_duplicate_no_record() {
    run_seeds(
        "splits, moves, zones and batches that are written once",
        host::FIRST_GROWTH_SEED,
        "HEADWATER_GROWTH_SEEDS",
    );
}

#[test]
fn simulated_shards_with_a_quorum_make_progress() {
    run_seeds(
        "broken links, nearly full disks, swapped addresses and skewed clocks",
        host::FIRST_OPERATION_SEED,
        "HEADWATER_OPERATION_SEEDS",
    );
}

/// Runs as many seeds from `first` on as the environment variable `count` says.
fn run_seeds(what: &'static str, first: u64, count: &str) {
    let row = Row::begin(11, what, "seeds", first);
    let wanted = setting(count).unwrap_or(sized(2, 100));
    row.run(
        |number| number < wanted,
        command_for,
        |seed| {
            let tallies = run_in_child_process(seed)?;
            row.count(1);
            tallies.iter().filter(|(_, what)| what != EVENTS).for_each(|(count, what)| row.detail(what, *count));
            Ok(())
        },
    );
    row.end();
}

fn command_for(seed: u64) -> String {
    format!("HEADWATER_SEED={seed} cargo test --features network --test cluster simulated_faults_lose")
}

/// A failure can only be debugged if its seed reproduces it.
#[test]
fn same_seed_produces_the_same_run() {
    for seed in [1, host::FIRST_DEATH_SEED, host::FIRST_GROWTH_SEED] {
        let [one, other] = [seed; 2].map(|seed| run_in_child_process(seed).expect("the seed passes"));
        assert!(one.iter().any(|(_, what)| what == EVENTS), "{one:?}");
        assert_eq!(one, other);
    }
}

/// Runs one seed in a child process. Returns the counts that the child reported, or its output if it failed.
fn run_in_child_process(seed: u64) -> Result<Vec<(u64, String)>, String> {
    let mut command = Command::new(std::env::current_exe().expect("path of the test binary"));
    command.args(["--exact", TEST, "--nocapture"]).env("HEADWATER_SEED", seed.to_string());
    let output = command.output().expect("run the child process");
    let said = String::from_utf8_lossy(&output.stdout);
    let tally = |line: &str| {
        let (count, what) = line.strip_prefix(TALLY)?.split_once(' ')?;
        Some((count.parse().ok()?, what.to_string()))
    };
    match output.status.success() {
        true => Ok(said.lines().filter_map(tally).collect()),
        false => Err(format!("{said}\n{}", String::from_utf8_lossy(&output.stderr))),
    }
}

#[allow(clippy::print_stdout, reason = "the parent process reads this output")]
fn run_and_report(seed: u64) {
    let report = life::run_seed(seed);
    // Start a new line, because the test harness may have printed the test name without one.
    println!();
    for (at, fault) in &report.faults {
        println!("{at:?}: {fault:?}");
        println!("{TALLY}1 {}", fault.name());
    }
    let mut order = DefaultHasher::new();
    report.events.hash(&mut order);
    println!("{TALLY}{} {SECONDS}", report.lasted.as_secs());
    println!("{TALLY}{} faults injected", report.faults.len());
    println!("{TALLY}{} records sent", report.sent());
    if report.probes > 0 {
        println!("{TALLY}{} acks of new producers during faults", report.probes);
    }
    println!("{TALLY}{} shards at the end", report.shards);
    println!("{TALLY}{} {EVENTS}", order.finish());
    assert!(report.problems.is_empty(), "seed {seed}: {}", report.problems.join("\n"));
}
