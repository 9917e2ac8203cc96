//! Tracks how long the segments of the Raft log have held records, so that a quiet node does not keep them for ever.
//!
//! A segment is sealed once its first record is [`KEPT`] old, and its entries are purged once its last one is. A follower that
//! is down for less than that still finds its entries, and no record stays for more than twice as long. Only entries with
//! record batches count. The purge marks and votes that the cleanup itself writes do not, so an idle node stays idle.

use std::time::Duration;

use openraft::EntryPayload;

use crate::cluster::raft::Entry;
use crate::cluster::raft::command::Item;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::log::retention::is_older;

/// The time for which an entry is not purged because of its age.
const KEPT: Duration = Duration::from_secs(600);

/// The times of the first and the last records of each segment that has any, by its base offset.
#[derive(Debug, Default)]
pub(super) struct RecordAges(SortedMap<Offset, (Timestamp, Timestamp)>);

/// Returns the time at which `entry` was proposed, if it has record batches.
pub(super) fn time_of_records(entry: &Entry) -> Option<Timestamp> {
    let EntryPayload::Normal(command) = &entry.payload else { return None };
    let has_records = command.items.iter().any(|item| matches!(item, Item::Append { .. } | Item::Atomic { .. }));
    has_records.then_some(Timestamp(command.at))
}

impl RecordAges {
    /// Notes that the segment with the base offset `segment` has got records at `time`.
    pub(super) fn note(&mut self, segment: Offset, time: Timestamp) {
        let (first, last) = self.0.entry(segment).or_insert((time, time));
        (*first, *last) = (time.min(*first), time.max(*last));
    }

    /// Forgets the segments before `log_start`, and limits the times to `now`, in case a clock was ahead.
    pub(super) fn update(&mut self, log_start: Offset, now: Timestamp) {
        self.0.retain(|base, _| *base >= log_start);
        self.0.values_mut().for_each(|(first, last)| (*first, *last) = (now.min(*first), now.min(*last)));
    }

    /// Returns whether the active segment, which has the base offset `active`, is due to be sealed.
    pub(super) fn should_seal(&self, active: Offset, now: Timestamp) -> bool {
        self.0.get(&active).is_some_and(|(first, _)| is_older(*first, now, KEPT))
    }

    /// Returns the base offset of the last segment before `active` that is due to be deleted with all earlier ones.
    pub(super) fn last_expired(&self, active: Offset, now: Timestamp) -> Option<Offset> {
        self.0.range(..active).take_while(|(_, (_, last))| is_older(*last, now, KEPT)).last().map(|(base, _)| *base)
    }
}
