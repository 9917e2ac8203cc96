//! How the finished jobs of a partition have ended (F-81).
//!
//! An outcome is only ever recorded, never inferred. A job whose record was deleted unread therefore has none.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::common::types::{Offset, Timestamp};

/// How long an outcome is kept at least, in minutes.
pub(super) const KEPT_MINUTES: u32 = 24 * 60;
/// The number of runs, and of former job IDs, that a queue keeps for one topic when it has too many.
pub(super) const KEPT_MAX: usize = if cfg!(test) { 100 } else { 100_000 };
/// The number that is too many.
pub(super) const TRIM_FROM: usize = KEPT_MAX + KEPT_MAX / 4;

/// How a [finished](crate::JobState::Finished) job has ended.
///
/// A queue remembers that for at least 24 hours, within these limits for each topic: the newest 100,000 runs of consecutive jobs
/// with equal outcomes, and the newest 100,000 job IDs that are free again. Resetting the queue's group forgets all outcomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum JobOutcome {
    /// A worker has acked the job.
    Succeeded = 1,
    /// The job was cancelled, or purged before it had a dead letter.
    Cancelled,
    /// The job has never run, because another job had its ID, or it was redriven for another queue.
    Duplicate,
    /// The job has failed for good, and its dead letter was deleted, purged or sent as a new job.
    Failed,
}

impl JobOutcome {
    pub(crate) const ALL: [Self; 4] = [Self::Succeeded, Self::Cancelled, Self::Duplicate, Self::Failed];

    /// Returns the outcome's name in the output of commands.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Cancelled => "cancelled",
            Self::Duplicate => "duplicate",
            Self::Failed => "failed",
        }
    }
}

/// An outcome and its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ending {
    pub(crate) outcome: JobOutcome,
    /// Minutes since the Unix epoch.
    pub(super) minute: u32,
}

impl Ending {
    pub(crate) fn new(outcome: JobOutcome, time: Timestamp) -> Self {
        Self { outcome, minute: (time.0 / 60_000).clamp(0, u32::MAX.into()) as u32 }
    }
}

/// Runs of consecutive jobs with equal outcomes: the first offset, the end, and the latest ending of each.
#[derive(Debug, Default)]
pub(crate) struct Endings(BTreeMap<Offset, (Offset, Ending)>);

impl Endings {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn outcome(&self, offset: Offset) -> Option<JobOutcome> {
        let (_, (end, ending)) = self.0.range(..=offset).next_back()?;
        (offset < *end).then_some(ending.outcome)
    }

    /// Returns the runs that end after `offset`.
    pub(crate) fn iter_from(&self, offset: Offset) -> impl Iterator<Item = (Range<Offset>, Ending)> {
        let first = self.0.range(..=offset).next_back().filter(|(_, (end, _))| offset < *end);
        let runs = self.0.range(first.map_or(offset, |(start, _)| *start)..);
        runs.map(|(start, (end, ending))| (*start..*end, *ending))
    }

    pub(super) fn insert(&mut self, mut jobs: Range<Offset>, mut ending: Ending) {
        // Jobs that finish in order only extend the last run.
        if let Some(mut last) = self.0.last_entry()
            && let (end, previous) = last.get_mut()
            && *end == jobs.start
            && previous.outcome == ending.outcome
        {
            *end = jobs.end;
            previous.minute = previous.minute.max(ending.minute);
            return;
        }
        self.remove(jobs.clone());
        if let Some(&(end, next)) = self.0.get(&jobs.end).filter(|(_, next)| next.outcome == ending.outcome) {
            self.0.remove(&jobs.end);
            jobs.end = end;
            ending.minute = ending.minute.max(next.minute);
        }
        if let Some((&start, &(end, previous))) = self.0.range(..jobs.start).next_back()
            && end == jobs.start
            && previous.outcome == ending.outcome
        {
            jobs.start = start;
            ending.minute = ending.minute.max(previous.minute);
        }
        self.0.insert(jobs.start, (jobs.end, ending));
    }

    pub(super) fn remove(&mut self, jobs: Range<Offset>) {
        while let Some((&start, &(end, ending))) = self.0.range(..jobs.end).next_back()
            && end > jobs.start
        {
            self.0.remove(&start);
            for rest in [start..jobs.start, jobs.end..end].into_iter().filter(|rest| !rest.is_empty()) {
                self.0.insert(rest.start, (rest.end, ending));
            }
        }
    }

    /// Returns the minute and the first offset of each run, which order the runs by age.
    pub(super) fn ages(&self) -> impl Iterator<Item = (i64, Offset)> {
        self.iter_from(0).map(|(jobs, ending)| (ending.minute.into(), jobs.start))
    }

    pub(super) fn forget_before(&mut self, age: (i64, Offset)) {
        self.0.retain(|start, (_, ending)| (i64::from(ending.minute), *start) >= age);
    }
}

/// Returns the oldest of the newest [`KEPT_MAX`] `ages`, or the least possible age if there are fewer.
pub(super) fn oldest_kept(mut ages: Vec<(i64, Offset)>) -> (i64, Offset) {
    ages.len().checked_sub(KEPT_MAX).map_or((i64::MIN, 0), |excess| *ages.select_nth_unstable(excess).1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn runs_match_a_list_of_outcomes(steps in proptest::collection::vec((0..30_usize, 1..6_usize, 0..5_usize), 0..40)) {
            let mut endings = Endings::default();
            let mut list = [None; 40];
            for (start, len, kind) in steps {
                let jobs = start as u64..(start + len) as u64;
                list[start..start + len].fill(JobOutcome::ALL.get(kind).copied());
                match list[start] {
                    Some(outcome) => endings.insert(jobs, Ending { outcome, minute: 0 }),
                    None => endings.remove(jobs),
                }
                prop_assert_eq!(Vec::from_iter((0..40).map(|offset| endings.outcome(offset))), list);
                prop_assert_eq!(endings.len(), list.chunk_by(PartialEq::eq).filter(|run| run[0].is_some()).count());
            }
        }
    }
}
