//! The job IDs that a queue has seen in one topic, for dropping duplicates.

use siphasher::sip128::SipHasher24;

use crate::clients::queue::paged_set::{Paged, PagedSet};
use crate::common::types::{PartitionId, Timestamp, TopicId};

/// The number of IDs below which expired ones are not worth removing.
const SWEEP_MIN: usize = 1024;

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
    /// The number of entries that the last sweep kept.
    kept: usize,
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

    /// Returns the IDs whose hash is at least `hash`, in the order of their hashes, each with its partition.
    pub(crate) fn iter_from(&self, hash: (u64, u32)) -> impl Iterator<Item = (PartitionId, JobId)> {
        self.entries.iter_from((hash, Timestamp(i64::MIN))).map(|entry| (entry.partition, entry.id()))
    }

    /// Forgets the IDs of a partition that is read again. Its jobs would otherwise be duplicates of themselves.
    pub(crate) fn forget_partition(&mut self, partition: PartitionId) {
        self.entries.retain(|entry| entry.partition != partition);
    }

    /// Returns whether the set has grown enough for a [`sweep`](Self::sweep) to be cheap per ID.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.len() >= SWEEP_MIN + self.kept + self.kept / 4
    }

    /// Forgets the IDs that no later record can conflict with. The queue must have read all records that were sent before
    /// `read_to`. Time counts only up to the newest record with an ID, so producers whose timestamps lag behind the
    /// broker's clock keep their windows.
    pub(crate) fn sweep(&mut self, read_to: Timestamp) {
        let newest = self.entries.iter().map(|entry| entry.sent).max();
        let expired = newest.map_or(read_to, |newest| newest.min(read_to));
        self.entries.retain(|entry| entry.until > expired);
        self.kept = self.len();
    }
}
