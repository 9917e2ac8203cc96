//! A stress test with real processes: one writer and five followers are killed and stopped at random, while retention,
//! compaction and deletions change the files. Every record that a follower sees must be right and in order, and every
//! gap must be reported by an error or be the work of compaction.
//!
//! The children are this test binary, run with a [`Task`] in the environment. A round lasts until everything in
//! [`REQUIRED`] has happened often enough, so a slow machine takes longer and tests no less.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `HEADWATER_FOLLOW_SECONDS` | Starts further rounds, each with the next seed, until this time has passed |
//! | `HEADWATER_FOLLOW_SEED` | The seed of the first round. It fixes the random choices, but not the scheduling |

mod child;
mod model;
mod slow_disk;
mod writer;
mod follower;
mod oracle;
mod round;

use std::time::{Duration, Instant};

use child::{Role, Task};
use round::Round;

/// The least time for which a round disturbs its processes.
const ROUND_MIN: Duration = Duration::from_secs(6);
/// The time after which a round gives up on the events that it still lacks.
const ROUND_MAX: Duration = Duration::from_secs(600);

/// The events that a round must contain, and how often.
const REQUIRED: [(&str, u64); 18] = [
    ("writer killed", 5),
    ("writer killed within a write", 2),
    ("writer stopped", 5),
    ("writer closed", 1),
    ("follower killed", 5),
    ("follower stopped", 5),
    ("follower reopened", 5),
    ("follower waited at the end", 5),
    ("followers caught up with a halted writer", 2),
    ("writer outran stopped followers", 1),
    ("segments deleted", 5),
    ("records deleted", 5),
    ("records compacted", 5),
    ("topic deleted", 3),
    ("gap reported", 5),
    ("compacted gap passed", 5),
    ("added partition read", 5),
    ("temporary topic read", 5),
];

fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

#[test]
fn followers_see_every_record_while_processes_are_killed_and_stopped() {
    if let Some(task) = Task::of_this_process() {
        let outcome = if task.role == Role::Writer { writer::run(&task) } else { follower::run(&task) };
        let error = outcome.expect_err("a child returns only on an error");
        return child::report(&format!("error {error} ({error:?})"));
    }
    let until = Instant::now() + Duration::from_secs(setting("HEADWATER_FOLLOW_SECONDS").unwrap_or(0));
    for seed in setting("HEADWATER_FOLLOW_SEED").unwrap_or(1).. {
        println!("HEADWATER_FOLLOW_SEED={seed}");
        let mut round = Round::start(seed).unwrap();
        let since = Instant::now();
        loop {
            let missing: Vec<_> = REQUIRED.iter().filter(|(event, times)| round.count(event) < *times).collect();
            if missing.is_empty() && since.elapsed() >= ROUND_MIN {
                break;
            }
            assert!(since.elapsed() < ROUND_MAX, "timed out waiting for {missing:?}");
            round.disturb();
        }
        println!("{:?}", round.finish().unwrap());
        if Instant::now() >= until {
            break;
        }
    }
}
