//! Whole clusters in one thread, on simulated disks, links and clocks: what happens to them follows from a seed. Each life
//! has a process of its own: a second one in the same is another than the first of the same seed, in the order of a few
//! events.
//!
//! - `HEADWATER_SEED`: run this one life and nothing else, and say what happened in it.
//! - `HEADWATER_SEEDS`: how many seeds run besides the kept ones (300 in release builds, none in debug builds).

pub(crate) mod history;
mod host;
mod life;
#[path = "../../../src/cluster/rpc/turmoil.rs"]
mod turmoil;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use headwater::simulation as transport;

use crate::report::{Row, setting};

/// Seeds beyond the first 300, which run anyway, that have found something once.
const KEPT: [u64; 2] = [538, 843];
const TEST: &str = "simulation::whatever_happens_to_the_hosts_each_record_is_there_once_and_in_the_same_place_for_all";
/// What a process says of its life: a number, and of what.
const TALLY: &str = "tally ";
const SECONDS: &str = "simulated seconds";
const EVENTS: &str = "events, in their order";

#[test]
fn whatever_happens_to_the_hosts_each_record_is_there_once_and_in_the_same_place_for_all() {
    if let Some(seed) = setting("HEADWATER_SEED") {
        return live(seed);
    }
    let row = Row::begin(11, "hosts, disks, links and clocks of a cluster", "seeds");
    let wanted = setting("HEADWATER_SEEDS").unwrap_or(if cfg!(debug_assertions) { 0 } else { 300 });
    let seed = |number: u64| KEPT.get(number as usize).copied().unwrap_or_else(|| number - KEPT.len() as u64);
    let name = |number| {
        let seed = seed(number);
        format!("HEADWATER_SEED={seed} cargo test --release --features network --test cluster whatever_happens")
    };
    let simulated = AtomicU64::new(0);
    row.run(
        |number| number < wanted + KEPT.len() as u64,
        name,
        |number| {
            let tallies = live_apart(seed(number))?;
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
    row.end(0);
}

/// What was found must be found again, or it cannot be mended.
#[test]
fn a_seed_is_a_run() {
    let [one, other] = [live_apart(1), live_apart(1)].map(|life| life.expect("it found nothing"));
    assert!(one.iter().any(|(_, what)| what == EVENTS), "{one:?}");
    assert_eq!(one, other);
}

/// Has a process live, and returns its tallies.
fn live_apart(seed: u64) -> Result<Vec<(u64, String)>, String> {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["--exact", TEST, "--nocapture"]).env("HEADWATER_SEED", seed.to_string());
    let output = command.output().expect("another process");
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

#[allow(clippy::print_stdout, reason = "the process that began this one reads it")]
fn live(seed: u64) {
    let report = life::live(seed);
    // The name of the test may stand at the beginning of the line.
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
    println!("{TALLY}{} {EVENTS}", order.finish());
    assert!(report.problems.is_empty(), "seed {seed}: {}", report.problems.join("\n"));
}
