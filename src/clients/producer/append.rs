//! The steps that all sends share: checking a record's size and waiting for the acks.
//!
//! A call that writes to several partitions starts all its appends before it waits for any, and then waits for all
//! fsyncs at once. It therefore takes about one fsync or one round trip to a quorum, not one per partition.

use crate::batch::BatchError;
use crate::broker::partition::Partition;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::sync_many::sync_all;

/// Blocks until each partition's records before its offset are as durable as `acks` requires. Returns one result per
/// partition, in order.
pub(super) fn wait_for_all<'p>(acks: Acks, ends: impl IntoIterator<Item = (&'p Partition, Offset)>) -> Vec<Result<()>> {
    let ends = ends.into_iter();
    match acks {
        Acks::Appended => ends.map(|_| Ok(())).collect(),
        Acks::Synced | Acks::Replicated => {
            sync_all(&ends.map(|(partition, end)| (partition.log(), end)).collect::<Vec<_>>())
        }
    }
}

/// Returns the current `max_message_bytes` of the partition's topic.
#[inline]
pub(super) fn batch_bytes_max(partition: &Partition) -> usize {
    partition.settings().max_message_bytes()
}

/// Rejects a batch of `size` bytes if it exceeds `limit`.
#[inline]
pub(super) fn check_size(partition: &Partition, limit: usize, size: usize) -> Result<()> {
    if size > limit { Err(too_large(partition, limit, size)) } else { Ok(()) }
}

/// Checks a record like [`check_size`], but leaves the verdict to a remote broker that will see it compressed.
#[inline]
pub(super) fn check_record_size(partition: &Partition, limit: usize, size: usize) -> Result<()> {
    /// Less than a consumer decompresses, and than a broker takes in one request.
    const COMPRESSIBLE_MAX: usize = 32 << 20;
    check_size(partition, limit, size).or_else(|error| {
        let may_fit = size <= COMPRESSIBLE_MAX && partition.replicated().is_some_and(|it| it.others.compresses());
        if may_fit { Ok(()) } else { Err(error) }
    })
}

#[cold]
fn too_large(partition: &Partition, limit: usize, size: usize) -> Error {
    Error::RecordTooLarge { topic: partition.name().topic.to_string(), size, limit }
}

#[cold]
pub(super) fn invalid(error: BatchError) -> Error {
    Error::InvalidRecord { what: error.to_string() }
}
