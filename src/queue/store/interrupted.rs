//! Finds the jobs that would keep their IDs although they can never run again.
//!
//! A job whose last delivery was interrupted dies only at the next take, because its worker may be alive and still ack it. But
//! if its ID is unique until it has finished, it would meanwhile drop its successor. Such a job dies when its partition opens.

use std::time::Duration;

use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::queue::store::failure::{Failure, Reason};
use crate::queue::store::parked::{ParkedJob, RetryDelay};
use crate::queue::store::state_record::{Attempts, StateUpdate};
use crate::queue::store::stored_state::{RowId, StoredState};

impl StoredState {
    /// Returns the updates that make those jobs dead in a row that is being opened, and whose unparked jobs start at `from`.
    pub(crate) fn deaths_of_id_holders(&self, id: RowId, limit: u32, from: Offset, now: Timestamp) -> Vec<StateUpdate> {
        let row = self.at(id);
        if self.ids(id).len() == 0 {
            return Vec::new();
        }
        let unparked = row.saved.to_updates().into_iter().filter_map(|update| match update {
            StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: None }) if offset >= from => {
                Some(ParkedJob::new(offset, 0, RetryDelay::new(now, Duration::ZERO)).delivered(deliveries))
            }
            _ => None,
        });
        let jobs = unparked.filter(|job| row.parked.get(job.offset).is_none()).chain(row.parked.iter());
        let jobs = jobs.filter(|job| job.is_delivered && job.deliveries >= limit && row.is_live(job.offset));
        let mut jobs = SortedMap::from_iter(jobs.map(|job| (job.offset, job)));
        if jobs.is_empty() {
            return Vec::new();
        }
        let claims = self.ids(id).iter_from((0, 0));
        let held = claims.filter(|(partition, claim)| *partition == row.key.partition && claim.until_finished);
        let mut updates = Vec::new();
        for mut job in held.filter_map(|(_, claim)| jobs.remove(&claim.offset?)) {
            job.is_delivered = false;
            let error = row.failures.get(job.offset).and_then(Failure::error);
            updates.extend(row.parking(job, Some(Failure::new(Some(Reason::Interrupted), error, usize::MAX))));
        }
        updates
    }
}
