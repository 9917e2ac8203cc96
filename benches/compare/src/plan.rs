//! The tasks of a run.

use std::collections::BTreeSet;

use crate::cell::Cell;
use crate::figures::{P50, P99, P999, RATE, READY};
use crate::harness::Level;
use crate::memory_plan;
use crate::task::{Column, SMALL, Scale, Task, Topic, Unit};

/// The letters of all workloads. A to E are defined in this module, and F to N in `memory_plan`.
pub(crate) const WORKLOADS: &str = "ABCDEFGHIJKLMN";

/// Send rate of workload E, in records per second. It is well below every peer's maximum.
const TAIL_PER_SECOND: u64 = 20_000;

const LARGE: usize = 1024;
const BATCH: usize = 100;
/// Records per append call while filling a log in batches. The batch is large enough for a peer that fsyncs every call,
/// and stays below commitlog's message limit of 1,000,000 B.
const FILL_BATCH: usize = 500;

/// Returns the tasks that have at least one column in the `wanted` workloads.
pub(crate) fn tasks(scale: &Scale, wanted: &BTreeSet<char>) -> Vec<Task> {
    let mut tasks = Vec::new();
    for record_bytes in [SMALL, LARGE] {
        for batch in [1, BATCH] {
            for producers in [1, 2, 4] {
                tasks.push(append(scale, Level::Appended, Shape { record_bytes, producers, batch }));
            }
        }
    }
    for (producers, batch) in [(1, 1), (4, 1), (16, 1), (1, BATCH)] {
        tasks.push(append(scale, Level::Synced, Shape { record_bytes: SMALL, producers, batch }));
    }
    for (record_bytes, batch) in [(LARGE, FILL_BATCH), (SMALL, FILL_BATCH), (SMALL, 1)] {
        let records = (scale.fill_bytes / record_bytes as u64).next_multiple_of(batch as u64);
        let size = format!("{} MiB in records of {}", scale.fill_bytes >> 20, bytes(record_bytes));
        let read = Column { workload: 'C', title: "C: read back, records/s", figure: RATE, unit: Unit::Rate };
        let ready = Column { workload: 'D', title: "D: ready after SIGKILL", figure: READY, unit: Unit::Time };
        let (title, columns) = match batch {
            1 => (format!("C · {size}, appended one by one"), vec![read]),
            _ => (format!("C, D · {size}"), vec![read, ready]),
        };
        let cells = vec![Cell::Fill { record_bytes, records, batch }, Cell::Reopen { record_bytes, records }];
        tasks.push(Task { topic: Topic::Log, title, cells, columns });
    }
    tasks.push(Task {
        topic: Topic::Log,
        title: format!("E · append to seen, {} at {TAIL_PER_SECOND} records/s", bytes(SMALL)),
        cells: vec![Cell::Tail { record_bytes: SMALL, per_second: TAIL_PER_SECOND, run_ms: scale.run_ms }],
        columns: vec![
            Column { workload: 'E', title: "p50", figure: P50, unit: Unit::Time },
            Column { workload: 'E', title: "p99", figure: P99, unit: Unit::Time },
            Column { workload: 'E', title: "p99.9", figure: P999, unit: Unit::Time },
        ],
    });
    tasks.extend(memory_plan::tasks(scale));
    for task in &mut tasks {
        task.columns.retain(|column| wanted.contains(&column.workload));
    }
    tasks.retain(|task| !task.columns.is_empty());
    tasks
}

struct Shape {
    record_bytes: usize,
    producers: usize,
    batch: usize,
}

fn append(scale: &Scale, level: Level, shape: Shape) -> Task {
    let Shape { record_bytes, producers, batch } = shape;
    let (workload, verb) = match level {
        Level::Appended => ('A', "appended"),
        Level::Synced => ('B', "synced"),
    };
    let threads = if producers == 1 { "1 producer".to_owned() } else { format!("{producers} producers") };
    let calls = if batch == 1 { "one by one".to_owned() } else { format!("batches of {batch}") };
    Task {
        topic: Topic::Log,
        title: format!("{workload} · {verb}, {}, {threads}, {calls}", bytes(record_bytes)),
        cells: vec![Cell::Append {
            level,
            record_bytes,
            producers,
            batch,
            run_ms: scale.run_ms,
            bytes_max: scale.append_bytes_max,
        }],
        columns: vec![Column { workload, title: "records/s", figure: RATE, unit: Unit::Rate }],
    }
}

fn bytes(record_bytes: usize) -> String {
    if record_bytes.is_multiple_of(1024) { format!("{} KiB", record_bytes / 1024) } else { format!("{record_bytes} B") }
}

#[cfg(test)]
mod tests {
    use super::{Scale, tasks};
    use std::collections::BTreeSet;

    #[test]
    fn only_the_wanted_columns_are_planned() {
        let planned = tasks(&Scale::QUICK, &BTreeSet::from(['D']));
        assert_eq!(planned.len(), 2, "expected one task per record size");
        assert!(planned.iter().all(|task| task.columns.len() == 1), "column C was planned but not requested");
    }
}
