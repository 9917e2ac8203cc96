//! The work queue tasks: every combination of ack durability, worker count and batch size.

use crate::cell::{self, RATE};
use crate::harness::Level;
use crate::plan::{Column, Scale, Task, Topic, Unit};
use crate::queue::Cell;

const BATCH: usize = 100;
/// Jobs queued per millisecond of run time. That exceeds every queue's rate for single jobs. A batch cell may run out
/// of jobs, and then ends early.
const PER_MS: u64 = 400;
/// Jobs queued per millisecond of run time when each single ack waits for an fsync.
const PER_MS_SYNCED: u64 = 40;

pub(crate) fn tasks(scale: &Scale) -> Vec<Task> {
    let mut tasks = Vec::new();
    for level in [Level::Appended, Level::Synced] {
        for batch in [1, BATCH] {
            tasks.extend([1, 4].map(|workers| task(scale, level, workers, batch)));
        }
    }
    tasks
}

fn task(scale: &Scale, level: Level, workers: usize, batch: usize) -> Task {
    let acks = match level {
        Level::Appended => "acks in the page cache",
        Level::Synced => "acks on the disk",
    };
    let threads = if workers == 1 { "1 worker".to_owned() } else { format!("{workers} workers") };
    let calls = if batch == 1 { "one by one".to_owned() } else { format!("batches of {batch}") };
    let per_ms = if level == Level::Synced && batch == 1 { PER_MS_SYNCED } else { PER_MS };
    let run_ms = scale.run_ms;
    Task {
        topic: Topic::Queue,
        title: format!("O · work queue, {acks}, {threads}, {calls}"),
        cells: vec![cell::Cell::Queue(Cell { level, workers, batch, run_ms, jobs: run_ms * per_ms })],
        columns: vec![Column { workload: 'O', title: "jobs/s", figure: RATE, unit: Unit::Rate }],
    }
}
