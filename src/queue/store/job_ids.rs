//! The job IDs that a queue has seen in one topic, for dropping duplicates.

use siphasher::sip128::SipHasher24;

use crate::common::types::{PartitionId, Timestamp, TopicId};
use crate::queue::store::paged_set::{Paged, PagedSet};

/// The number of IDs below which expired ones are not worth removing.
const SWEEP_MIN: usize = 1024;
/// The time after which IDs are swept although they have not grown, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 600_000;

/// A job's ID, and the time during which it drops duplicates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct JobId {
    /// 96 bits of a keyed hash of the ID. Among a billion IDs, two collide with a probability below 10^-11.
    pub(crate) hash: (u64, u32),
    /// The timestamp of the job's record.
    pub(crate) sent: Timestamp,
    pub(crate) until: Timestamp,
}

impl JobId {
    pub(crate) fn new(topic: TopicId, id: &[u8], sent: Timestamp, until: Timestamp) -> Self {
        let hash = SipHasher24::new_with_key(&topic.0.to_le_bytes()).hash(id); // F-51
        Self { hash: (hash.h1, hash.h2 as u32), sent, until }
    }

    /// Returns whether only one of two jobs may run. The rule is symmetric and uses only the records, so the result does
    /// not depend on when or in which order the queue reads its partitions.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.hash == other.hash && self.sent < other.until && other.sent < self.until
    }
}

/// A [`JobId`] and the partition of its job, in 32 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    high: u64,
    low: u32,
    partition: PartitionId,
    sent: Timestamp,
    until: Timestamp,
}

impl Entry {
    fn id(&self) -> JobId {
        JobId { hash: (self.high, self.low), sent: self.sent, until: self.until }
    }
}

impl Paged for Entry {
    type Key = ((u64, u32), Timestamp);

    fn key(&self) -> Self::Key {
        ((self.high, self.low), self.sent)
    }

    fn page(((high, _), _): Self::Key) -> u64 {
        high >> 51
    }
}

/// The IDs of the jobs that a queue has accepted from one topic.
#[derive(Debug, Default)]
pub(crate) struct JobIds {
    entries: PagedSet<Entry>,
    /// The number of entries that the last sweep kept, and its time.
    kept: usize,
    swept_at: i64,
    /// The newest timestamp of a record with an ID, and the time of the sweep that first saw it.
    newest: Option<(Timestamp, Timestamp)>,
}

impl JobIds {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_duplicate(&self, id: &JobId) -> bool {
        let same = self.iter_from(id.hash).take_while(|(_, other)| other.hash == id.hash);
        same.into_iter().any(|(_, other)| other.conflicts_with(id))
    }

    pub(crate) fn insert(&mut self, partition: PartitionId, JobId { hash: (high, low), sent, until }: JobId) {
        self.entries.insert(Entry { high, low, partition, sent, until });
    }

    pub(crate) fn remove(&mut self, id: &JobId) {
        self.entries.remove((id.hash, id.sent));
    }

    /// Returns the IDs whose hash is at least `hash`, in the order of their hashes, each with its partition.
    pub(crate) fn iter_from(&self, hash: (u64, u32)) -> impl Iterator<Item = (PartitionId, JobId)> {
        self.entries.iter_from((hash, Timestamp(i64::MIN))).map(|entry| (entry.partition, entry.id()))
    }

    /// Forgets the IDs of a partition that is read again. Its jobs would otherwise be duplicates of themselves.
    pub(crate) fn forget_partition(&mut self, partition: PartitionId) {
        self.entries.retain(|entry| entry.partition != partition);
    }

    /// Returns whether a [`sweep`](Self::sweep) is due. Calls `now` only if there are many IDs.
    pub(crate) fn needs_sweep(&self, now: impl FnOnce() -> Timestamp) -> bool {
        let has_grown = self.len() >= SWEEP_MIN + self.kept + self.kept / 4;
        has_grown || (self.len() >= SWEEP_MIN && now().0.abs_diff(self.swept_at) >= SWEEP_INTERVAL_MS)
    }

    /// Forgets the IDs that no later record can conflict with. The queue must have read all records that were sent before
    /// `read_to`. Time counts from the newest record with an ID, so producers whose timestamps lag behind the broker's
    /// clock keep their windows.
    pub(crate) fn sweep(&mut self, read_to: Timestamp, now: Timestamp) {
        let newest = self.entries.iter().map(|entry| entry.sent).max().unwrap_or(now);
        let (newest, seen_at) =
            *self.newest.insert(self.newest.filter(|(seen, _)| *seen >= newest).unwrap_or((newest, now)));
        let expired = read_to.min(Timestamp(newest.0.saturating_add(now.0.saturating_sub(seen_at.0))));
        self.entries.retain(|entry| entry.until > expired);
        (self.kept, self.swept_at) = (self.len(), now.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_of_ids_is_freed_after_its_window_even_if_its_timestamps_lag() {
        let (mut ids, now) = (JobIds::default(), Timestamp(1_000_000_000));
        let id = |number: usize| JobId::new(TopicId(1), &number.to_le_bytes(), Timestamp(0), Timestamp(3_600_000));
        (0..2000).for_each(|number| ids.insert(0, id(number)));
        for (minutes, left) in [(0, 2000), (50, 2000), (60, 0)] {
            let now = Timestamp(now.0 + minutes * 60_000);
            assert!(ids.needs_sweep(|| now), "after {minutes} minutes");
            ids.sweep(now, now);
            assert_eq!((ids.len(), ids.needs_sweep(|| now)), (left, false), "after {minutes} minutes");
        }
    }

    #[test]
    fn hash_is_siphash_2_4_keyed_with_the_topic_id() {
        // F-51. The first 128-bit test vector of the reference implementation: key 00 to 0f, and an empty message.
        let topic = TopicId(u128::from_le_bytes(std::array::from_fn(|at| at as u8)));
        let (high, low) = JobId::new(topic, b"", Timestamp(0), Timestamp(0)).hash;
        let expected = [0xa3, 0x81, 0x7f, 0x04, 0xba, 0x25, 0xa8, 0xe6, 0x6d, 0xf6, 0x72, 0x14];
        assert_eq!([&high.to_le_bytes()[..], &low.to_le_bytes()].concat(), expected);
    }
}
