//! A parcel: a record batch with the partition that it is for. An atomic batch is several of them in one decision.
//!
//! - all parcels are for partitions of the first shard, so one entry of its log carries them.
//! - only a commit can be refused once it is decided, and it comes first. What could be wrong with another parcel is
//!   found out before.
//! - a parcel for a topic that is gone counts as appended, and deleted with it. To refuse the others for it would not
//!   come to the same on all nodes: one that does old entries again after a restart has the topics of a later time.
//! - a member whose atomic batch has failed at the coordinator commits nothing more before it has joined anew: a later
//!   commit would pass over records of which nothing has come.

use crate::batch::{BatchBuilder, has_producer, validate};
use crate::common::error::{Error, Result};
use crate::common::types::{PartitionId, TopicId};

/// What the records of an atomic batch may take together. With a commit that fits a frame between nodes.
pub(crate) const ATOMIC_BYTES_MAX: usize = 4 << 20;
/// What its commit may take. That is fewer records than a claim leaves out (J-4).
pub(crate) const ATOMIC_COMMIT_BYTES_MAX: usize = 2 << 20;
/// So many partitions fit into that, whatever the group is called.
pub(crate) const ATOMIC_COMMITS_MAX: usize = 4000;

#[cfg(feature = "network")]
type Bytes = bytes::Bytes;
#[cfg(not(feature = "network"))]
type Bytes = std::sync::Arc<[u8]>;

/// A batch, encoded and checksummed, and where it goes.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Parcel {
    pub(crate) place: (TopicId, PartitionId),
    pub(crate) count: u32,
    pub(crate) max_timestamp: i64,
    pub(crate) batch: Bytes,
}

impl Parcel {
    /// Takes what a builder holds: one record at least.
    pub(crate) fn new(place: (TopicId, PartitionId), builder: &mut BatchBuilder) -> Self {
        let (count, max_timestamp) = (builder.count(), builder.max_timestamp().0);
        Self { place, count, max_timestamp, batch: builder.take().into() }
    }

    /// Whether it can be read, is what it is said to be, and has no producer by whose state it could be refused.
    fn is_plain(&self) -> bool {
        let mut bytes = self.batch.to_vec();
        // Nothing is unpacked: this crate's producers do not compress.
        let Ok(its) = validate::check(&mut bytes, &mut 0) else { return false };
        (its.count, its.max_timestamp.0) == (self.count, self.max_timestamp)
            && bytes[..] == self.batch[..]
            && !has_producer(&bytes)
    }
}

/// Checks parcels that have come from another process. No topic of the cluster's own passes.
///
/// # Errors
/// [`Error::NotAtomic`], [`Error::InvalidRecord`].
pub(crate) fn check_parcels(parcels: &[Parcel]) -> Result<()> {
    if let Some(parcel) = parcels.iter().find(|parcel| !parcel.place.0.is_in_first_shard()) {
        return Err(Error::NotAtomic { topic: parcel.place.0.to_string() });
    }
    let bytes: usize = parcels.iter().map(|parcel| parcel.batch.len()).sum();
    if bytes <= ATOMIC_BYTES_MAX && parcels.iter().all(Parcel::is_plain) {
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
    fn what_a_partition_could_refuse_or_another_shard_has_does_not_pass() {
        let parcel = |topic, producer| {
            let mut builder = BatchBuilder::new();
            builder.stamp(producer);
            builder.push(&Record::new("v"), Timestamp(7)).expect("taken");
            Parcel::new((TopicId(topic), 0), &mut builder)
        };
        let good = parcel(1 << 32, ProducerStamp::NONE);
        check_parcels(std::slice::from_ref(&good)).expect("plain");
        for bad in [
            parcel(5, ProducerStamp::NONE),
            parcel(1 << 32, ProducerStamp { id: 1, epoch: 0, base_sequence: 9 }),
            Parcel { count: 2, ..good.clone() },
            Parcel { batch: good.batch[..20].to_vec().into(), ..good.clone() },
        ] {
            assert!(check_parcels(&[good.clone(), bad.clone()]).is_err(), "{bad:?}");
        }
    }
}
