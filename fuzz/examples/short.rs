//! Deterministic smoke test of the fuzz targets. `short [SEED]` runs every target on a fixed number of seeded inputs,
//! and `short TARGET FILE` runs one target on one input.
//!
//! The inputs are random bytes. Many of the bytes have small values, because the targets interpret their input as
//! instructions. There is no coverage guidance, so rare paths are left to libFuzzer. Peak memory and run time are
//! checked after each input.

use std::panic::catch_unwind;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use cap::Cap;
use headwater::fuzzing::{TARGETS, Target};

#[global_allocator]
static MEMORY: Cap<std::alloc::System> = Cap::new(std::alloc::System, usize::MAX);

/// Limit on peak memory. A small input may expand to a 64 MiB batch, in a buffer that grows by doubling.
const MEMORY_MAX: usize = 400 << 20;
/// Time limit for one input. Far more than any input needs, even on a busy machine.
const TIME_MAX: Duration = Duration::from_secs(20);
const INPUT_MAX: u64 = 400;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [name, path] = &arguments[..] {
        let target = TARGETS.iter().find(|(known, _)| known == name).expect("unknown fuzz target");
        let input = std::fs::read(path).expect("cannot read the input file");
        return if holds(*target, &input) { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let seed = arguments.first().map_or(1, |seed| seed.parse().expect("the seed must be a number"));
    for (target, count) in TARGETS.into_iter().zip([100_000, 10_000, 20_000, 20_000]) {
        let since = Instant::now();
        for number in 0..count {
            let input = input(seed, number);
            if !holds(target, &input) {
                let path = std::env::temp_dir().join(format!("headwater-{}-{seed}-{number}", target.0));
                std::fs::write(&path, &input).expect("cannot save the failing input");
                println!("{}: input {number} of seed {seed} failed; saved to {}", target.0, path.display());
                return ExitCode::FAILURE;
            }
        }
        println!("{}: {count} inputs of seed {seed} in {:.1?}", target.0, since.elapsed());
    }
    println!("peak memory: {} MiB", MEMORY.max_allocated() >> 20);
    ExitCode::SUCCESS
}

/// Runs a target on one input, and returns whether it finished without a panic and within the memory and time limits.
/// Prints the reason for a failure.
fn holds((name, target): Target, input: &[u8]) -> bool {
    let since = Instant::now();
    let succeeded = catch_unwind(|| target(input)).is_ok();
    let (memory, time) = (MEMORY.max_allocated(), since.elapsed());
    if memory > MEMORY_MAX || time > TIME_MAX {
        println!("{name}: an input of {} bytes took {} MiB and {time:.1?}", input.len(), memory >> 20);
        return false;
    }
    succeeded
}

fn input(seed: u64, number: u64) -> Vec<u8> {
    let mut state = (seed << 32 | number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    // SplitMix64.
    let mut next = || {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    };
    let (len, zeros) = (next() % INPUT_MAX, next() % 4);
    let mut byte = || {
        let bits = next();
        let byte = (bits >> 32) as u8;
        match bits % 4 {
            kind if kind < zeros => byte % 4,
            _ => byte,
        }
    };
    (0..len).map(|_| byte()).collect()
}
