//! Tells lag from real differences, by reading suspect rows again.

use std::collections::HashSet;
use std::hash::{BuildHasher, Hash, RandomState};
use std::time::Duration;

use crate::connect::runtime::error::ConnectorError;
use crate::connect::verify::database::Result;
use crate::connect::verify::delivery::{Barrier, Delivery};
use crate::connect::verify::report::{RowDifference, TableReport};
use crate::platform::time::{Deadline, Stopwatch};
use crate::ring::pause_between_polls;

/// The pause between two readings while rows change. The more versions of a row are seen in the source, the sooner the
/// target is found with one of them.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// The shortest pause after a reading in which nothing has changed.
const QUIET_PAUSE: Duration = Duration::from_millis(20);
/// The time in which most lag passes. Only after it does a barrier start, which costs a connection.
const BARRIER_DELAY: Duration = Duration::from_millis(100);
/// How long after its deadline a barrier may take to say why it has failed.
const BARRIER_GRACE: Duration = Duration::from_secs(2);
/// The fewest readings before a timeout. One reading of a large table without a key can take longer than the timeout.
const READINGS_MIN: u32 = 4;
/// The number of source versions in each of the two generations that are remembered.
const VERSIONS_MAX: usize = 400_000;

/// The checksum of a multiset of rows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Checksum {
    pub(super) rows: u64,
    sum: u64,
}

impl Checksum {
    pub(super) fn add(&mut self, row_hash: u64) {
        *self = Self { rows: self.rows + 1, sum: self.sum.wrapping_add(row_hash) };
    }
}

/// The versions that both sides have for one key or one group of rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Reading {
    pub(super) source: Checksum,
    pub(super) target: Checksum,
}

impl Reading {
    /// Returns how the two sides differ, and in at least how many rows.
    pub(super) fn difference(&self) -> (RowDifference, u64) {
        match (self.source.rows, self.target.rows) {
            (source, target) if source > target => (RowDifference::Missing, source - target),
            (source, target) if source < target => (RowDifference::Extra, target - source),
            _ => (RowDifference::Changed, 1),
        }
    }
}

/// The hashes of the latest versions that the source has had.
#[derive(Default)]
struct Versions {
    hasher: RandomState,
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl Versions {
    fn insert(&mut self, version: impl Hash) {
        if self.newer.len() >= VERSIONS_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(self.hasher.hash_one(version));
    }

    fn contains(&self, version: impl Hash) -> bool {
        let hash = self.hasher.hash_one(version);
        self.newer.contains(&hash) || self.older.contains(&hash)
    }
}

struct Suspect {
    id: usize,
    last: Option<Reading>,
    /// Whether all readings since before the current barrier are the same.
    is_steady: bool,
}

/// The rechecks of one table.
pub(super) struct Recheck<'a> {
    pub(super) delivery: &'a Delivery,
    pub(super) timeout: Duration,
}

impl Recheck<'_> {
    /// Calls `read` for the suspects `ids`, until each has agreed or is shown to differ, or the time is up. Returns those
    /// that have not agreed, each with its difference and number of rows, and counts none of them in `report`.
    pub(super) fn run(
        &self,
        ids: impl Iterator<Item = usize>,
        report: &mut TableReport,
        mut read: impl FnMut(&[usize]) -> Result<Vec<Reading>>,
    ) -> Result<Vec<(usize, RowDifference, u64)>> {
        let mut suspects: Vec<_> = ids.map(|id| Suspect { id, last: None, is_steady: false }).collect();
        let (mut found, mut versions, mut barrier) = (Vec::new(), Versions::default(), None::<Barrier>);
        let [barrier_at, deadline, end] =
            [BARRIER_DELAY, self.timeout, self.timeout.saturating_add(BARRIER_GRACE)].map(Deadline::after);
        let (mut readings, mut has_delivered) = (0, false);
        while !suspects.is_empty() {
            // Only a reading that starts after the barrier has passed shows its effect.
            let (outcome, stopwatch) = (barrier.as_ref().and_then(Barrier::outcome), Stopwatch::start());
            let has_passed = outcome == Some(Ok(()));
            let mut current = read(&Vec::from_iter(suspects.iter().map(|suspect| suspect.id)))?.into_iter();
            let mut is_busy = false;
            suspects.retain_mut(|suspect| {
                let now = current.next().unwrap_or_default();
                if suspect.last.replace(now) != Some(now) {
                    (suspect.is_steady, is_busy) = (false, true);
                    versions.insert((suspect.id, now.source));
                }
                if now.source == now.target || versions.contains((suspect.id, now.target)) {
                    return false;
                }
                let (is_certain, (difference, rows)) = (has_passed && suspect.is_steady, now.difference());
                found.extend(is_certain.then_some((suspect.id, difference, rows)));
                !is_certain
            });
            (readings, has_delivered) = (readings + 1, has_delivered || has_passed);

            let is_late = |deadline: Deadline| deadline.left().is_none() && readings >= READINGS_MIN;
            let reason = match outcome {
                _ if suspects.is_empty() => break,
                _ if has_delivered && is_late(deadline) => Some("the rows have changed all the time".to_owned()),
                Some(Err(error)) if is_late(deadline) || !matches!(error, ConnectorError::Retry { .. }) => {
                    Some(error.to_string())
                }
                None if is_late(end) => Some(format!("the pipelines have not caught up within {:?}", self.timeout)),
                Some(_) => {
                    barrier = None;
                    None
                }
                None => None,
            };
            if reason.is_some() {
                report.reason = reason;
                found.extend(suspects.iter().map(|suspect| (suspect.id, RowDifference::Undecided, 1)));
                break;
            }
            if barrier.is_none() && barrier_at.left().is_none() {
                suspects.iter_mut().for_each(|suspect| suspect.is_steady = true);
                let timeout = deadline.left().unwrap_or(self.timeout);
                barrier = Some(self.delivery.start_barrier(Deadline::after(timeout))?);
            }
            pause_between_polls(if is_busy {
                BUSY_PAUSE
            } else {
                QUIET_PAUSE.max(Duration::from_nanos(stopwatch.elapsed_ns()))
            });
        }
        Ok(found)
    }
}
