//! Finds the jobs that have no delivery left, but have not died yet.
//!
//! Such a job dies when a take reaches it. Its last delivery was interrupted, or the delivery limit has been lowered. It cannot
//! run again, so it must not drop a later job with its ID meanwhile. While its worker may yet come back after a takeover,
//! that later job waits.

use crate::common::types::Offset;
use crate::queue::store::state_record::{Attempts, StateUpdate};
use crate::queue::store::stored_state::Row;

impl Row {
    /// Returns the jobs with at least `limit` deliveries. Some may be running, finished or dead.
    pub(in crate::queue) fn delivered_at_least(&self, limit: u32) -> impl Iterator<Item = Offset> {
        let unparked = self.saved.to_updates().into_iter().filter_map(move |update| match update {
            StateUpdate::Tried(offset, Attempts { deliveries, .. }) if deliveries >= limit => Some(offset),
            _ => None,
        });
        let parked = self.parked.iter().filter(move |job| job.deliveries >= limit).map(|job| job.offset);
        unparked.filter(|offset| self.parked.get(*offset).is_none()).chain(parked)
    }
}
