//! The jobs of one delivery, for a holder that settles them in parts.
//!
//! Each job belongs to whoever the holder has given its offset, and that makes a [`Delivery`] only when it has to. A broker
//! without [leases](crate::queue::partition::lease) delivers single jobs, which work the same way, but cannot return to their places.

use std::ops::Range;

use crate::common::config::Acks;
use crate::common::types::{Offset, TopicPartition};
use crate::queue::delivery::{Delivery, Origin};
use crate::queue::partition::records::Records;
use crate::queue::partition::state::QueuePartition;
use crate::queue::shared::Shared;
use crate::queue::store::failure::Reason;
use crate::ring::stop::StopHandle;

#[derive(Debug)]
pub(crate) struct Lease {
    all: Delivery,
    /// The signal of `all`, or one that is never used.
    signal: StopHandle,
    acks_in_place: bool,
}

impl Delivery {
    /// Makes this a lease, and returns that with its records, unless it was resumed.
    pub(crate) fn into_lease(mut self) -> (Lease, Option<Records>) {
        self.is_settled = true;
        let records = match self.taken.is_lease {
            true => self.taken.run.take(),
            false => Some(Records::one(self.taken.record.clone())),
        };
        let acks_in_place = matches!(&self.origin, Origin::Local { shared, partition }
            if shared.acks_in_place() && partition.jobs.lock().holds_in_order(self.taken.id()));
        let signal = self.taken.cancellation.clone().unwrap_or_default();
        (Lease { all: self, signal, acks_in_place }, records)
    }

    /// Makes the single job of a channel a dead one, because its value cannot be decoded. Blocks. A broker without leases retries
    /// it like a dropped one, and so does any after an error.
    pub(crate) fn bury_undecodable(self) {
        if self.taken.is_lease {
            let _ = self.reject_with(Reason::Undecodable);
        }
    }

    /// Returns whether this is a lease, and not a single job.
    #[cfg(feature = "listener")]
    pub(crate) fn is_lease(&self) -> bool {
        self.taken.is_lease
    }
}

impl Drop for Lease {
    /// Leaves the jobs to their [parts](Self::part), which can outlive the lease.
    fn drop(&mut self) {
        self.all.taken.count = 0;
    }
}

impl Lease {
    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.all.offsets()
    }

    pub(crate) fn partition(&self) -> &TopicPartition {
        self.all.topic_partition()
    }

    pub(crate) fn delivery_count(&self) -> u32 {
        self.all.delivery_count()
    }

    /// Returns whether jobs that are given back or dropped keep their places in the queue.
    pub(crate) fn keeps_order(&self) -> bool {
        self.all.taken.is_lease
    }

    /// Returns the signal that is used when anyone else changes one of the jobs, or the broker closes.
    #[inline]
    pub(crate) fn signal(&self) -> &StopHandle {
        &self.signal
    }

    /// Returns the delivery of the jobs at `offsets`. Call this at most once for each job.
    pub(crate) fn part(&self, offsets: Range<Offset>) -> Delivery {
        self.all.part(offsets)
    }

    /// Acks the jobs at `offsets` if that takes no wait and cannot fail. Otherwise returns `false`.
    #[inline]
    pub(crate) fn try_ack(&self, offsets: Range<Offset>) -> bool {
        match &self.all.origin {
            Origin::Local { shared, partition } if self.acks_in_place && !self.signal.is_stopped() => {
                shared.ack_in_place(partition, offsets)
            }
            _ => false,
        }
    }
}

impl Shared {
    /// Returns whether the handles' leases can be acked [in place](Self::ack_in_place).
    fn acks_in_place(&self) -> bool {
        let needs_no_wait = self.settings.ack_acks == Acks::Appended || self.unsynced_acks.is_some();
        needs_no_wait && self.queue.context.role().is_standalone()
    }

    /// Makes the ack of leased jobs a [pending](crate::queue::partition::pending_acks) one. Returns `false` if they need an
    /// ordinary ack instead.
    #[inline]
    fn ack_in_place(&self, partition: &QueuePartition, offsets: Range<Offset>) -> bool {
        let count = offsets.end - offsets.start;
        let may_add = || self.unsynced_acks.as_ref().is_none_or(|acks| acks.allow_pending(count as usize));
        let Some(is_first) = partition.add_pending_ack(offsets, may_add) else { return false };
        if is_first {
            self.schedule_pending_acks(partition);
        }
        self.queue.backlog.note_acks(count);
        true
    }

    /// Sets the background timer that stores the pending acks of `partition`.
    #[inline(never)]
    pub(super) fn schedule_pending_acks(&self, partition: &QueuePartition) {
        partition.pending_acks_due().into_iter().for_each(|at| self.set_timer_at(at));
    }
}
