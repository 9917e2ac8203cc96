//! The job IDs that a queue has seen in one topic, for dropping duplicates and finding jobs.

use siphasher::sip128::SipHasher24;

use crate::common::types::{Offset, PartitionId, Timestamp, TopicId};
use crate::queue::store::endings::{TRIM_FROM, oldest_kept};
use crate::queue::store::paged_set::{Paged, PagedSet, Unsorted};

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

    /// Returns whether the ID's window includes the time `now`.
    pub(crate) fn is_unique_at(&self, now: Timestamp) -> bool {
        (self.sent..self.until).contains(&now)
    }

    /// Returns whether only one of two jobs may run. The rule is symmetric and uses only the records, so the result does
    /// not depend on when or in which order the queue reads its partitions.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        self.hash == other.hash && self.sent < other.until && other.sent < self.until
    }
}

/// What has become of the job that has claimed an ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Claimant {
    /// The job can still run.
    Live,
    /// The job has finished, and keeps its ID until the end of its window.
    Finished,
    /// The job has failed for good, so its ID is free.
    Dead,
}

/// The ID of an accepted job, and the job's place in its partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Claim {
    pub(crate) id: JobId,
    /// The job's offset. After the [migration](crate::queue::migrate), only a finished job can lack it.
    pub(crate) offset: Option<Offset>,
    /// Whether the ID also drops duplicates until the job has finished.
    pub(crate) until_finished: bool,
}

impl Claim {
    /// Creates a claim without an offset.
    pub(crate) fn plain(id: JobId) -> Self {
        Self { id, offset: None, until_finished: false }
    }

    /// Returns whether this stored claim was made by the record of `other`, given that their IDs and partitions agree.
    pub(crate) fn is_of_same_record(&self, other: &Self) -> bool {
        (self.id.sent, self.offset.or(other.offset)) == (other.id.sent, other.offset)
    }

    /// Returns whether only one of two unfinished jobs may run.
    pub(crate) fn excludes(&self, other: &Self) -> bool {
        self.id.conflicts_with(&other.id)
            || (self.id.hash == other.id.hash && (self.until_finished || other.until_finished))
    }
}

impl Paged for (PartitionId, Claim) {
    type Key = ((u64, u32), Timestamp);
    type Fields = [u64; 6];

    fn key(&self) -> Self::Key {
        (self.1.id.hash, self.1.id.sent)
    }

    fn to_fields(self) -> Self::Fields {
        let (partition, Claim { id: JobId { hash: (high, low), sent, until }, offset, until_finished }) = self;
        let flags = u64::from(partition) << 2 | u64::from(offset.is_some()) << 1 | u64::from(until_finished);
        let window = until.0.wrapping_sub(sent.0).cast_unsigned();
        [high, low.into(), sent.0.cast_unsigned(), window, offset.unwrap_or(0), flags]
    }

    fn from_fields([high, low, sent, window, offset, flags]: Self::Fields) -> Self {
        let [sent, until] = [sent, sent.wrapping_add(window)].map(|time| Timestamp(time.cast_signed()));
        let id = JobId { hash: (high, low as u32), sent, until };
        let offset = (flags & 2 != 0).then_some(offset);
        ((flags >> 2) as PartitionId, Claim { id, offset, until_finished: flags & 1 != 0 })
    }
}

/// The newest job of each ID that has been freed, so that a look-up still finds its outcome.
#[derive(Debug, Default)]
pub(crate) struct FormerIds(PagedSet<(PartitionId, Claim)>);

impl FormerIds {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, hash: (u64, u32)) -> Option<(PartitionId, Claim)> {
        self.iter_from(hash).next().filter(|(_, claim)| claim.id.hash == hash)
    }

    pub(super) fn iter_from(&self, hash: (u64, u32)) -> impl Iterator<Item = (PartitionId, Claim)> {
        self.0.iter_from((hash, Timestamp(i64::MIN)))
    }

    pub(super) fn insert(&mut self, partition: PartitionId, claim: Claim) {
        let known = self.get(claim.id.hash);
        if claim.offset.is_none() || known.is_some_and(|(_, known)| known.id.sent > claim.id.sent) {
            return;
        }
        if let Some(older) = known {
            self.0.remove(older.key());
        }
        self.0.insert((partition, claim));
        if self.len() > TRIM_FROM {
            let age = |claim: &Claim| (claim.id.sent.0, claim.offset.unwrap_or(0));
            let oldest = oldest_kept(self.0.iter().map(|(_, claim)| age(&claim)).collect());
            self.retain(|_, claim| age(claim) >= oldest);
        }
    }

    pub(super) fn retain(&mut self, keep: impl Fn(PartitionId, &Claim) -> bool) {
        self.0.retain(|(partition, claim)| keep(*partition, claim));
    }
}

/// The IDs of the jobs that a queue has accepted from one topic.
#[derive(Debug, Default)]
pub(crate) struct JobIds {
    /// Each claim with the partition of its job.
    entries: PagedSet<(PartitionId, Claim)>,
    /// The claims of a replay that are not among the entries yet.
    replayed: Unsorted<(PartitionId, Claim)>,
    pub(crate) former: FormerIds,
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

    /// Returns whether the job of `claim` must not run. `claimant` describes the job at a place. `own` is the job's partition, if
    /// its own claim may be stored already.
    pub(crate) fn is_duplicate(
        &self,
        claim: &Claim,
        own: Option<PartitionId>,
        claimant: impl Fn(PartitionId, Offset) -> Claimant,
    ) -> bool {
        self.rivals(claim, own, claimant).any(|(other, claimant)| match claimant {
            Claimant::Live => other.excludes(claim),
            Claimant::Finished => other.id.conflicts_with(&claim.id),
            Claimant::Dead => false,
        })
    }

    /// Returns the other claims to the ID of `claim`. The arguments are those of [`is_duplicate`](Self::is_duplicate).
    pub(super) fn rivals(
        &self,
        claim: &Claim,
        own: Option<PartitionId>,
        claimant: impl Fn(PartitionId, Offset) -> Claimant,
    ) -> impl Iterator<Item = (Claim, Claimant)> {
        let is_own =
            move |(partition, other): &(PartitionId, Claim)| Some(*partition) == own && other.is_of_same_record(claim);
        self.with_hash(claim.id.hash).filter(move |other| !is_own(other)).map(move |(partition, other)| {
            (other, other.offset.map_or(Claimant::Finished, |offset| claimant(partition, offset)))
        })
    }

    /// Returns the claims of one ID, oldest first, each with its partition.
    pub(crate) fn with_hash(&self, hash: (u64, u32)) -> impl Iterator<Item = (PartitionId, Claim)> {
        self.iter_from(hash).take_while(move |(_, claim)| claim.id.hash == hash)
    }

    pub(crate) fn insert(&mut self, partition: PartitionId, claim: Claim) {
        self.entries.insert((partition, claim));
    }

    /// Adds a claim like [`insert`](Self::insert), but only [`merge_replayed`](Self::merge_replayed) makes sure that it is found.
    pub(super) fn insert_replayed(&mut self, partition: PartitionId, claim: Claim) {
        self.replayed.add(&mut self.entries, (partition, claim));
    }

    pub(super) fn merge_replayed(&mut self) {
        self.replayed.merge_into(&mut self.entries);
    }

    pub(crate) fn remove(&mut self, id: &JobId) {
        self.merge_replayed();
        if let Some((partition, claim)) = self.entries.remove((id.hash, id.sent)) {
            self.former.insert(partition, claim);
        }
    }

    /// Returns the IDs whose hash is at least `hash`, in the order of their hashes, each with its partition.
    pub(crate) fn iter_from(&self, hash: (u64, u32)) -> impl Iterator<Item = (PartitionId, Claim)> {
        self.entries.iter_from((hash, Timestamp(i64::MIN)))
    }

    /// Forgets the IDs of a partition that is read again. Its jobs would otherwise be duplicates of themselves. The
    /// jobs that are not read again, because they `stay` in the queue, keep theirs.
    pub(crate) fn forget_partition(&mut self, partition: PartitionId, stay: impl Fn(Offset) -> bool) {
        self.merge_replayed();
        self.entries.retain(|&(its_partition, claim)| its_partition != partition || claim.offset.is_some_and(&stay));
        self.former.retain(|its_partition, _| its_partition != partition);
    }

    /// Returns whether a [`sweep`](Self::sweep) is due. Calls `now` only if there are many IDs, or the state `is_large`.
    pub(crate) fn needs_sweep(&self, is_large: bool, now: impl FnOnce() -> Timestamp) -> bool {
        // Close to the state's limit, an expired ID must not keep out a job.
        let (least, growth, interval) = match (is_large, self.len()) {
            (true, ..SWEEP_MIN) => (1, 1, 1000),
            (true, len) => (1, self.kept / 4 + 1, 1000 + len as u64 / 1000),
            (false, _) => (SWEEP_MIN, SWEEP_MIN + self.kept / 4, SWEEP_INTERVAL_MS),
        };
        self.len() >= self.kept + growth || (self.len() >= least && now().0.abs_diff(self.swept_at) >= interval)
    }

    /// Forgets the IDs that no later record can conflict with. The queue must have read all records that were sent before
    /// `read_to`. Time counts from the newest record with an ID, so producers whose timestamps lag behind the broker's
    /// clock keep their windows. The IDs of unfinished jobs stay, so that those can be found.
    pub(crate) fn sweep(
        &mut self,
        read_to: Timestamp,
        now: Timestamp,
        is_unfinished: impl Fn(PartitionId, Offset) -> bool,
    ) {
        let newest = self.entries.iter().map(|(_, claim)| claim.id.sent).max().unwrap_or(now);
        let (newest, seen_at) =
            *self.newest.insert(self.newest.filter(|(seen, _)| *seen >= newest).unwrap_or((newest, now)));
        let expired = read_to.min(Timestamp(newest.0.saturating_add(now.0.saturating_sub(seen_at.0))));
        self.entries.retain(|&(partition, claim)| {
            let is_needed =
                claim.id.until > expired || claim.offset.is_some_and(|offset| is_unfinished(partition, offset));
            if !is_needed {
                self.former.insert(partition, claim);
            }
            is_needed
        });
        self.kept = self.len();
        self.swept_at = now.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_of_ids_is_freed_after_its_window_even_if_its_timestamps_lag() {
        let mut ids = JobIds::default();
        let now = Timestamp(1_000_000_000);
        let id = |number: usize| JobId::new(TopicId(1), &number.to_le_bytes(), Timestamp(0), Timestamp(3_600_000));
        (0..2000).for_each(|number| ids.insert(0, Claim::plain(id(number))));
        for (minutes, left) in [(0, 2000), (50, 2000), (60, 0)] {
            let now = Timestamp(now.0 + minutes * 60_000);
            assert!(ids.needs_sweep(false, || now), "after {minutes} minutes");
            ids.sweep(now, now, |_, _| true);
            assert_eq!((ids.len(), ids.needs_sweep(false, || now)), (left, false), "after {minutes} minutes");
        }
    }

    #[test]
    fn entry_keeps_its_claim() {
        let id = |sent, until| JobId { hash: (1, 2), sent: Timestamp(sent), until: Timestamp(until) };
        let claims = [
            Claim::plain(id(-5, -5)),
            Claim { id: id(i64::MAX - 9, i64::MAX), offset: Some(0), until_finished: true },
            Claim { id: id(7, 7 + (1 << 39)), offset: Some(1 << 55), until_finished: false },
            Claim::plain(id(7, i64::MAX)),
        ];
        for entry in claims.map(|claim| (99_999, claim)) {
            assert_eq!(<(PartitionId, Claim)>::from_fields(entry.to_fields()), entry);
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
