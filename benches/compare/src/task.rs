//! A task: the cells to measure for one table, and the columns that they fill.

use crate::cell::Cell;
use crate::harness::Level;

/// The size of a small record.
pub(crate) const SMALL: usize = 100;

/// The definition of one table. Its cells run in sequence for each peer.
pub(crate) struct Task {
    pub(crate) topic: Topic,
    pub(crate) title: String,
    pub(crate) cells: Vec<Cell>,
    pub(crate) columns: Vec<Column>,
}

impl Task {
    /// Returns the name of the work and the peer to compare with, if this task yields a headline ratio.
    pub(crate) fn headline(&self) -> Option<(&'static str, &'static str)> {
        match self.cells.first()? {
            Cell::Append { level: Level::Appended, record_bytes: SMALL, producers: 1, batch: 1, .. } => {
                Some(("single appends", "khata-rs"))
            }
            Cell::Fill { record_bytes: SMALL, batch: 1, .. } => Some(("replay of single sends", "rewal")),
            Cell::Fill { record_bytes: SMALL, .. } => Some(("replay", "rewal")),
            _ => None,
        }
    }
}

/// The kind of contender that a task applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topic {
    /// Logs on a disk.
    Log,
    /// Channels and rings between the threads of one process.
    Memory,
}

impl Topic {
    /// Returns the headings of the descriptive columns.
    pub(crate) fn facts(self) -> &'static [&'static str] {
        match self {
            Topic::Log => &["integrity check", "on return"],
            Topic::Memory => &["waits"],
        }
    }
}

pub(crate) struct Column {
    pub(crate) workload: char,
    pub(crate) title: &'static str,
    /// The name of the measurement that this column shows.
    pub(crate) figure: &'static str,
    pub(crate) unit: Unit,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Records per second; higher is better.
    Rate,
    /// Seconds; lower is better.
    Time,
}

/// The duration and data volume of each cell.
pub(crate) struct Scale {
    pub(crate) run_ms: u64,
    /// Maximum number of record bytes that an append cell writes.
    pub(crate) append_bytes_max: u64,
    /// Bytes of records that are written for C and D.
    pub(crate) fill_bytes: u64,
    /// Duration of an in-memory cell.
    pub(crate) memory_ms: u64,
}

impl Scale {
    pub(crate) const FULL: Scale =
        Scale { run_ms: 2500, append_bytes_max: 4 << 30, fill_bytes: 1 << 30, memory_ms: 1000 };
    pub(crate) const QUICK: Scale =
        Scale { run_ms: 500, append_bytes_max: 1 << 30, fill_bytes: 128 << 20, memory_ms: 300 };
}
