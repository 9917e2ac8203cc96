//! Why the last delivery of a parked job has failed.

use std::collections::HashMap;
use std::sync::Arc;

use crate::common::types::Offset;
use crate::queue::store::dead_jobs::LetterPlace;
use crate::queue::store::paged_set::{Paged, PagedSet};

/// The most bytes of an error's text that are kept, in the queue's state and in a dead letter.
const ERROR_BYTES_MAX: usize = 1024;
/// The most memory that the distinct error texts of a queue take for one topic.
pub(in crate::queue) const ERRORS_BYTES_MAX: usize = 32 << 20;
/// The memory that a distinct failure takes besides its text.
const OVERHEAD_BYTES: usize = 168;
/// What stands for a text beyond that limit.
const NOT_KEPT: &str = "(not kept, because the errors of the queue's unfinished jobs exceed 32 MiB)";

/// Returns the part of an error's text that is kept.
pub(crate) fn shorten(error: &str) -> &str {
    &error[..error.floor_char_boundary(ERROR_BYTES_MAX)]
}

/// The stored failure of a parked job (F-74). The default means that there is none.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Failure {
    /// Set if the job has failed for good, and has no dead letter yet.
    pub(crate) verdict: Option<Reason>,
    /// The error's text. It is empty if there was no room for it.
    pub(in crate::queue) error: Option<Box<str>>,
    /// The place from which on the letter may have been written already (F-81).
    pub(in crate::queue) letter_from: Option<LetterPlace>,
}

impl Failure {
    /// Creates a failure that keeps its text only if that has at most `room` bytes.
    pub(in crate::queue) fn new(verdict: Option<Reason>, error: Option<&str>, room: usize) -> Self {
        let error = error.map(shorten).filter(|text| !text.is_empty());
        Self { verdict, letter_from: None, error: error.map(|text| if text.len() <= room { text } else { "" }.into()) }
    }

    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref().map(|text| if text.is_empty() { NOT_KEPT } else { text })
    }

    fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.error.as_deref().map_or(0, str::len)
    }
}

/// The failures of a partition's parked jobs. An outage fails many jobs alike, so equal failures are stored once.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    by_job: PagedSet<Entry>,
    /// The distinct failures, each with its index in `slots`.
    distinct: HashMap<Arc<Failure>, usize>,
    /// Each distinct failure with the number of its jobs, and the indexes of the slots that are empty.
    slots: Vec<Option<(Arc<Failure>, usize)>>,
    free: Vec<usize>,
    bytes: usize,
    verdicts: u64,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    offset: Offset,
    slot: usize,
}

impl Paged for Entry {
    type Key = Offset;
    type Fields = [u64; 2];

    fn key(&self) -> Offset {
        self.offset
    }

    fn to_fields(self) -> Self::Fields {
        [self.offset, self.slot as u64]
    }

    fn from_fields([offset, slot]: Self::Fields) -> Self {
        Self { offset, slot: slot as usize }
    }
}

impl Failures {
    pub(crate) fn get(&self, offset: Offset) -> Option<&Failure> {
        self.slots[self.by_job.get(offset)?.slot].as_ref().map(|(failure, _)| &**failure)
    }

    /// Returns the memory that the distinct failures take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of jobs that have failed for good.
    pub(crate) fn verdicts(&self) -> u64 {
        self.verdicts
    }

    /// Sets the failure of a job that has none.
    pub(super) fn insert(&mut self, offset: Offset, failure: &Failure) {
        let slot = self.distinct.get(failure).copied().or_else(|| self.free.pop()).unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let (_, jobs) = self.slots[slot].get_or_insert_with(|| {
            let new = Arc::new(failure.clone());
            self.bytes += failure.bytes();
            self.distinct.insert(Arc::clone(&new), slot);
            (new, 0)
        });
        *jobs += 1;
        self.verdicts += u64::from(failure.verdict.is_some());
        self.by_job.insert(Entry { offset, slot });
    }

    pub(super) fn remove(&mut self, offset: Offset) {
        let Some(Entry { slot, .. }) = self.by_job.remove(offset) else { return };
        let (failure, jobs) = self.slots[slot].as_mut().expect("a job's slot has its failure");
        *jobs -= 1;
        self.verdicts -= u64::from(failure.verdict.is_some());
        if *jobs == 0 {
            self.bytes -= failure.bytes();
            self.distinct.remove(&**failure);
            self.slots[slot] = None;
            self.free.push(slot);
        }
        if self.distinct.is_empty() {
            *self = Self::default();
        }
    }
}

/// The reason why a job was dead-lettered. The numbers are stored (F-74).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Reason {
    /// A worker rejected the job.
    Rejected = 1,
    /// A worker retried the job on its last allowed delivery.
    Retried,
    /// The last allowed delivery exceeded the visibility timeout.
    TimedOut,
    /// The worker dropped the last allowed delivery, or panicked.
    Dropped,
    /// The process crashed or exited while a worker held the job's last allowed delivery.
    Interrupted,
    /// The codec of a typed worker refused the record's value on its last allowed delivery.
    Undecodable,
    /// A header with a job option has an invalid value.
    InvalidHeader,
    /// The job would have exceeded the limit of the queue's state.
    StateLimit,
}

impl Reason {
    pub(in crate::queue) fn from_number(number: u8) -> Option<Self> {
        use Reason::{Dropped, Interrupted, InvalidHeader, Rejected, Retried, StateLimit, TimedOut, Undecodable};
        let all = [Rejected, Retried, TimedOut, Dropped, Interrupted, Undecodable, InvalidHeader, StateLimit];
        all.into_iter().find(|reason| *reason as u8 == number)
    }

    /// Returns the value for the dead letter's reason header. These strings are stable.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Retried => "retried",
            Self::TimedOut => "timed-out",
            Self::Dropped => "dropped",
            Self::Interrupted => "interrupted",
            Self::Undecodable => "undecodable",
            Self::InvalidHeader => "invalid-header",
            Self::StateLimit => "state-limit",
        }
    }
}
