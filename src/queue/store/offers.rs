//! The takes through which running jobs have gone to other processes (F-87).
//!
//! A delivery is counted before its worker has the job. If the answer to the take is lost with its broker, the worker names that
//! take to the next owner of the queue, which finds the jobs here and takes their deliveries back (RESUME-3).

use std::collections::BTreeMap;
use std::ops::Range;

use crate::common::types::Offset;

/// Identifies one request of a worker session. Both sides derive it from the session's random ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct TakeId(pub(crate) u64);

/// The latest delivery of a job: its number, and the take that has made it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Offer {
    pub(crate) take: TakeId,
    pub(crate) delivery: u32,
}

/// The offers of one partition's jobs, as far as their deliveries have no outcome.
#[derive(Debug, Default)]
pub(crate) struct Offers(BTreeMap<Offset, Offer>);

impl Offers {
    pub(super) fn insert(&mut self, jobs: impl Iterator<Item = Offset>, offer: Offer) {
        self.0.extend(jobs.map(|offset| (offset, offer)));
    }

    /// Notes a new entry of the job at `offset`. `running` is the number of its delivery, if that has no outcome.
    pub(super) fn note_delivery(&mut self, offset: Offset, running: Option<u32>) {
        if self.get(offset).is_some_and(|offer| Some(offer.delivery) != running) {
            self.0.remove(&offset);
        }
    }

    pub(super) fn remove_if(&mut self, jobs: Range<Offset>, is_finished: impl Fn(Offset) -> bool) {
        if !self.0.is_empty() {
            self.0.extract_if(jobs, |offset, _| is_finished(*offset)).for_each(drop);
        }
    }

    pub(crate) fn get(&self, offset: Offset) -> Option<Offer> {
        self.0.get(&offset).copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Offset, Offer)> {
        self.0.iter().map(|(offset, offer)| (*offset, *offer))
    }
}
