//! Atomic batches: record batches for several partitions that are committed in one Raft entry. A standalone broker
//! uses a [redo log](crate::broker::atomic) instead.
//!
//! - ATOMIC-1: all partition batches are for partitions of the metadata shard, so one entry of its Raft log carries
//!   them.
//! - ATOMIC-2: only the offset commit can be rejected when the entry is applied, and it comes first. All other
//!   partition batches are validated before they are proposed.
//! - ATOMIC-3: a partition batch for a deleted topic counts as appended and then deleted with the topic. Rejecting the
//!   whole entry would not be deterministic, because a node that replays old entries after a restart has a newer topic
//!   list.
//! - ATOMIC-4: a member whose atomic batch has failed at the coordinator commits no more offsets until it has rejoined
//!   its group. A later commit would skip records whose output was never written.

use crate::batch::{BatchBuilder, has_producer, validate};
use crate::common::error::{Error, Result};
use crate::common::types::{PartitionId, TopicId};

/// The maximum total size, in bytes, of the records in an atomic batch (a write to several partitions in one Raft
/// entry). Together with the consumer offsets that it commits, this fits into one RPC frame.
pub(crate) const ATOMIC_BYTES_MAX: usize = 4 << 20;
/// The same on a standalone broker in this process, where a default poll can be larger than that.
pub(crate) const LOCAL_ATOMIC_BYTES_MAX: usize = 10 << 20;
/// The maximum size, in bytes, of the consumer offset commit in an atomic batch (a write to several partitions in one
/// Raft entry).
///
/// A new writer of the offsets topic fences the previous one by skipping a range of offsets (invariant CHANGELOG-4 in
/// `state_store/writer_fence.rs`). This limit keeps a commit's record count below the size of that range.
pub(crate) const ATOMIC_COMMIT_BYTES_MAX: usize = 2 << 20;
/// The maximum number of partitions whose consumer offsets one atomic batch (a write to several partitions in one Raft
/// entry) can commit. A commit of this many partitions fits into `ATOMIC_COMMIT_BYTES_MAX`, even with the longest group
/// name.
pub(crate) const ATOMIC_COMMITS_MAX: usize = 4000;

#[cfg(feature = "client")]
type Bytes = bytes::Bytes;
#[cfg(not(feature = "client"))]
type Bytes = std::sync::Arc<[u8]>;

/// An encoded and checksummed record batch with its target partition. Several of them form an atomic batch, which is
/// committed in one Raft entry.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct PartitionBatch {
    pub(crate) place: (TopicId, PartitionId),
    pub(crate) count: u32,
    pub(crate) max_timestamp: i64,
    pub(crate) batch: Bytes,
}

impl PartitionBatch {
    /// Takes the record batch out of `builder`, which must hold at least one record, and addresses it to the partition
    /// `place`.
    pub(crate) fn new(place: (TopicId, PartitionId), builder: &mut BatchBuilder) -> Self {
        let (count, max_timestamp) = (builder.count(), builder.max_timestamp().0);
        Self { place, count, max_timestamp, batch: builder.take().into() }
    }

    /// Returns whether the batch is valid, matches `count` and `max_timestamp`, and has no producer ID. A batch with a
    /// producer ID could fail its sequence check after the atomic batch has been committed.
    pub(crate) fn is_plain(&self) -> bool {
        let mut bytes = self.batch.to_vec();
        // Allow no decompression, because this crate's producers do not compress.
        let Ok(its) = validate::check(&mut bytes, &mut 0) else { return false };
        (its.count, its.max_timestamp.0) == (self.count, self.max_timestamp)
            && bytes[..] == self.batch[..]
            && !has_producer(&bytes)
    }
}

/// Validates the parts of an atomic batch received from another process, so that no part can be rejected after the Raft
/// commit (ATOMIC-1 and ATOMIC-2 in the module documentation). Parts addressed to the cluster's internal topics are
/// rejected.
///
/// # Errors
/// [`Error::NotAtomic`], [`Error::InvalidRecord`].
pub(crate) fn check_partition_batches(batches: &[PartitionBatch]) -> Result<()> {
    if let Some(batch) = batches.iter().find(|batch| !batch.place.0.is_in_first_shard()) {
        return Err(Error::NotAtomic { topic: batch.place.0.to_string() });
    }
    let bytes: usize = batches.iter().map(|batch| batch.batch.len()).sum();
    if bytes <= ATOMIC_BYTES_MAX && batches.iter().all(PartitionBatch::is_plain) {
        return Ok(());
    }
    Err(Error::InvalidRecord { what: "an atomic batch that is too large, or not made of plain record batches".into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::ProducerStamp;
    use crate::common::record::Record;
    use crate::common::types::Timestamp;

    #[test]
    fn atomic_batch_rejects_other_shards_and_invalid_batches() {
        let parcel = |topic, producer| {
            let mut builder = BatchBuilder::new();
            builder.stamp(producer);
            builder.push(&Record::new("v"), Timestamp(7)).expect("taken");
            PartitionBatch::new((TopicId(topic), 0), &mut builder)
        };
        let good = parcel(1 << 32, ProducerStamp::NONE);
        check_partition_batches(std::slice::from_ref(&good)).expect("plain");
        for bad in [
            parcel(5, ProducerStamp::NONE),
            parcel(1 << 32, ProducerStamp { id: 1, epoch: 0, base_sequence: 9 }),
            PartitionBatch { count: 2, ..good.clone() },
            PartitionBatch { batch: good.batch[..20].to_vec().into(), ..good.clone() },
        ] {
            assert!(check_partition_batches(&[good.clone(), bad.clone()]).is_err(), "{bad:?}");
        }
    }
}
