//! The jobs that an application holds, and the direct deliveries that stand behind them while their queue moves.

use std::ops::Range;
use std::sync::Arc;

use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::resume::{JobsRef, Resumption};
use crate::queue::store::ranges::Ranges;
use crate::ring::stop::StopHandle;
use crate::worker_session::direct::{Direct, DirectDelivery};

/// One job, or one lease, from its take until the application has settled or dropped all of it.
pub(super) struct HeldJobs {
    all: JobsRef,
    delivery: u32,
    /// Tells the application that the job is cancelled or lost.
    pub(super) signal: StopHandle,
    /// No delivery and no direct handle is dropped while this lock is held.
    state: Mutex<State>,
}

struct State {
    /// The jobs that the application still has, in order.
    parts: Vec<Part>,
    lock_ends: Deadline,
    has_moved: bool,
}

/// Consecutive jobs with one direct handle.
pub(super) struct Part {
    pub(super) offsets: Range<Offset>,
    pub(super) direct: Arc<Direct>,
    /// `None` while a call uses it, and if the owner has not returned the job.
    pub(super) delivery: Option<DirectDelivery>,
}

impl State {
    /// Splits the parts at both ends of `offsets`, and returns the indexes of those in between.
    fn isolate(&mut self, offsets: &Range<Offset>) -> Range<usize> {
        self.split_at(offsets.start)..self.split_at(offsets.end)
    }

    /// Returns the index of the first part from `offset` on, after splitting one that spans it.
    fn split_at(&mut self, offset: Offset) -> usize {
        let index = self.parts.partition_point(|part| part.offsets.end <= offset);
        let Some(part) = self.parts.get_mut(index).filter(|part| part.offsets.start < offset) else { return index };
        let delivery = DirectDelivery::split_off(&mut part.delivery, offset);
        let later = Part { offsets: offset..part.offsets.end, direct: Arc::clone(&part.direct), delivery };
        part.offsets.end = offset;
        self.parts.insert(index + 1, later);
        index + 1
    }
}

impl HeldJobs {
    pub(super) fn new(all: JobsRef, delivery: u32, signal: StopHandle, lock_ends: Deadline, part: Part) -> Self {
        Self { all, delivery, signal, state: Mutex::new(State { parts: vec![part], lock_ends, has_moved: false }) }
    }

    pub(super) fn jobs_at(&self, offsets: &Range<Offset>) -> JobsRef {
        self.all.at(offsets)
    }

    pub(super) fn set_lock_end(&self, lock_ends: Deadline) {
        self.state.lock().lock_ends = lock_ends;
    }

    /// Returns whether the direct handle of the take has been lost.
    pub(super) fn has_moved(&self) -> bool {
        let state = self.state.lock();
        state.has_moved || state.parts.iter().any(|part| part.direct.is_lost())
    }

    pub(super) fn has_delivery(&self) -> bool {
        self.state.lock().parts.iter().any(|part| part.delivery.is_some())
    }

    /// Takes out the direct deliveries of the jobs at `offsets`. The jobs still follow their queue.
    pub(super) fn borrow(&self, offsets: &Range<Offset>) -> Vec<Part> {
        self.parts_with(offsets, Option::take)
    }

    /// Returns [stand-ins](DirectDelivery::stand_in) for the direct deliveries of the jobs at `offsets`.
    pub(super) fn stand_ins(&self, offsets: &Range<Offset>) -> Vec<Part> {
        self.parts_with(offsets, |delivery| delivery.as_mut().map(DirectDelivery::stand_in))
    }

    fn parts_with(
        &self,
        offsets: &Range<Offset>,
        get: fn(&mut Option<DirectDelivery>) -> Option<DirectDelivery>,
    ) -> Vec<Part> {
        let mut state = self.state.lock();
        let indexes = state.isolate(offsets);
        let borrow = |part: &mut Part| Part {
            offsets: part.offsets.clone(),
            direct: Arc::clone(&part.direct),
            delivery: get(&mut part.delivery),
        };
        state.parts[indexes].iter_mut().map(borrow).collect()
    }

    /// Returns a [borrowed](Self::borrow) delivery of the job at `offset`. It is dropped if the job has moved on meanwhile.
    pub(super) fn put_back(&self, offset: Offset, direct: &Arc<Direct>, mut delivery: Option<DirectDelivery>) {
        let is_meant = |part: &&mut Part| part.offsets.start == offset && Arc::ptr_eq(&part.direct, direct);
        if let Some(part) = self.state.lock().parts.iter_mut().find(is_meant) {
            std::mem::swap(&mut part.delivery, &mut delivery);
        }
    }

    /// Removes the jobs at `offsets`, which the application no longer has.
    pub(super) fn remove(&self, offsets: &Range<Offset>) -> Vec<Part> {
        let mut state = self.state.lock();
        let indexes = state.isolate(offsets);
        state.parts.drain(indexes).collect()
    }

    /// Returns the requests that hold the jobs again.
    pub(super) fn resumptions(&self) -> Vec<Resumption> {
        let state = self.state.lock();
        let Some(lock) = state.lock_ends.left() else { return Vec::new() };
        let offsets = Ranges::from_iter(state.parts.iter().map(|part| part.offsets.clone()));
        offsets.iter().map(|offsets| self.jobs_at(&offsets).hold(self.delivery, lock)).collect()
    }

    /// Notes the answer of the new handle `direct` about the jobs at `offsets`. Returns how many of them the application still has.
    pub(super) fn move_to(
        &self,
        direct: &Arc<Direct>,
        offsets: Range<Offset>,
        mut delivery: Option<DirectDelivery>,
    ) -> usize {
        let mut state = self.state.lock();
        state.has_moved = true;
        let indexes = state.isolate(&offsets);
        let (mut replaced, mut unwanted) = (Vec::new(), Vec::new());
        for part in state.parts[indexes].iter_mut().rev() {
            unwanted.extend(DirectDelivery::split_off(&mut delivery, part.offsets.end));
            let delivery = DirectDelivery::split_off(&mut delivery, part.offsets.start);
            let moved = Part { offsets: part.offsets.clone(), direct: Arc::clone(direct), delivery };
            replaced.push(std::mem::replace(part, moved));
        }
        drop(state);
        let count = replaced.iter().map(|part| part.offsets.clone().count()).sum();
        let replaced = replaced.into_iter().filter_map(|part| part.delivery);
        replaced.chain(unwanted).chain(delivery).for_each(DirectDelivery::give_back);
        count
    }
}
