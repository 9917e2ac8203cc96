//! Finds the records that a queue will drop as duplicates when it reads them, so that they do not count as jobs.

use std::ops::{ControlFlow, Range};

use crate::admin::job_log::{JobLog, ScanBudget};
use crate::admin::queues::state::StateHandle;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicId};
use crate::log::isolation::index::LAG_SCAN_BYTES;
use crate::queue::job_options::JobHeaders;
use crate::queue::store::job_ids::{Claim, Claimant, JobIds};
use crate::queue::store::state_record::Key;

/// The number of IDs that are looked up under one hold of the lock of the state.
const IDS_AT_ONCE: usize = 4096;

/// The search for the unread duplicates of one queue. All its partitions share the budget, and those of a topic the IDs.
pub(super) struct Duplicates {
    budget: ScanBudget,
    /// The IDs of the unread jobs that are not duplicates.
    unread_ids: SortedMap<TopicId, JobIds>,
    /// The result for each partition. In a second search, every job would be a duplicate of itself.
    found: SortedMap<Key, Vec<Offset>>,
}

impl Duplicates {
    pub(super) fn new() -> Self {
        Self { budget: ScanBudget(LAG_SCAN_BYTES), unread_ids: SortedMap::new(), found: SortedMap::new() }
    }

    /// Returns the offsets of the duplicates among the `unread` records of a partition, in order. The search ends when the
    /// budget is spent, or at a read error, which workers receive.
    pub(super) fn find(
        &mut self,
        key: &Key,
        state: &StateHandle,
        log: &dyn JobLog,
        unread: &[Range<Offset>],
    ) -> &[Offset] {
        self.found.entry(key.clone()).or_insert_with(|| {
            let (mut jobs, mut found) = (Vec::new(), Vec::new());
            let _ = log.scan(if self.budget.0 > 0 { unread } else { &[] }, &mut |record| {
                self.budget.spend(record)?;
                match JobHeaders::parse(record) {
                    Ok(JobHeaders { queue: Some(queue), .. }) if queue != key.queue.as_bytes() => {
                        jobs.push((record.offset(), None))
                    }
                    Ok(options) if options.queue.is_none() => {
                        jobs.extend(options.claim(key.topic, record).map(|claim| (record.offset(), Some(claim))));
                    }
                    _ => {}
                }
                ControlFlow::Continue(())
            });
            let unread_ids = self.unread_ids.entry(key.topic).or_default();
            for jobs in jobs.chunks(IDS_AT_ONCE) {
                state.read(|state| {
                    let row = state.row(key);
                    for (offset, claim) in jobs {
                        let is_new = |claim: &Claim| {
                            !unread_ids.is_duplicate(claim, None, |_, _| Claimant::Live)
                                && !state.is_duplicate(key, claim)
                        };
                        if let Some(row) = row.filter(|row| *offset < row.scanned) {
                            // The queue has read the record meanwhile, and may have stored the ID for this very job.
                            let is_dropped = row.saved.is_done(*offset) && row.parked.get(*offset).is_none();
                            found.extend(is_dropped.then_some(*offset));
                        } else if let Some(claim) = claim.filter(is_new) {
                            unread_ids.insert(key.partition, claim);
                        } else {
                            found.push(*offset);
                        }
                    }
                });
            }
            found
        })
    }
}
