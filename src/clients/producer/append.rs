//! The steps that all sends share: checking a record's size, appending batches, and waiting for the acks.
//!
//! A call that writes to several partitions starts all its appends before it waits for any, and then waits for all
//! fsyncs at once. It therefore takes about one fsync or one round trip to a quorum, not one per partition.

use std::sync::Arc;

use crate::batch::{BatchBuilder, BatchError};
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::sync_many::sync_all;
use crate::log::writer::EncodedBatch;
use crate::platform::time::Deadline;

/// An append that has been started.
pub(super) enum Append {
    /// The batch is in the log at this base offset.
    Done(Offset),
    /// The batch has been proposed to the cluster.
    Proposed { completion: Arc<Completion>, count: u32 },
}

impl Append {
    /// Starts to append the batch in `builder`, which must not be empty. On a standalone broker this does the whole
    /// append. The caller must hold no lock, because readers are woken.
    ///
    /// # Errors
    /// The errors of [`Partition::append`].
    pub(super) fn start(partition: &Partition, builder: &mut BatchBuilder) -> Result<Self> {
        let started = if partition.is_replicated() {
            let (count, max_timestamp) = (builder.count(), builder.max_timestamp());
            let (bytes, completion) = (builder.seal().to_vec(), Arc::new(Completion::new()));
            partition.submit(AppendRequest { bytes, count, max_timestamp, completion: Arc::clone(&completion) });
            Ok(Self::Proposed { completion, count })
        } else {
            partition.append(seal(builder)).map(Self::Done)
        };
        partition.notify_waiters();
        started
    }

    /// Blocks until the batch can be read on this node, and returns its base offset.
    ///
    /// # Errors
    /// The errors of [`Partition::append`].
    pub(super) fn finish(self, partition: &Partition) -> Result<Offset> {
        match self {
            Self::Done(base) => Ok(base),
            Self::Proposed { completion, count } => {
                let end = completion.done().wait_without_spinning(Deadline::never(), || completion.end());
                let end = end.expect("a wait without a deadline cannot time out")?;
                partition.wait_until_applied(end - u64::from(count), count)
            }
        }
    }
}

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

/// Seals the batch in `builder`, which must not be empty.
#[inline]
pub(super) fn seal(builder: &mut BatchBuilder) -> EncodedBatch<'_> {
    let (count, max_timestamp) = (builder.count(), builder.max_timestamp());
    EncodedBatch { bytes: builder.seal(), count, max_timestamp }
}

/// Returns the current `max_message_bytes` of the partition's topic.
#[inline]
pub(super) fn batch_bytes_max(partition: &Partition) -> usize {
    partition.log().settings().max_message_bytes()
}

/// Rejects a batch of `size` bytes if it exceeds `limit`.
#[inline]
pub(super) fn check_size(partition: &Partition, limit: usize, size: usize) -> Result<()> {
    if size > limit { Err(too_large(partition, limit, size)) } else { Ok(()) }
}

#[cold]
fn too_large(partition: &Partition, limit: usize, size: usize) -> Error {
    Error::RecordTooLarge { topic: partition.name().topic.to_string(), size, limit }
}

#[cold]
pub(super) fn invalid(error: BatchError) -> Error {
    Error::InvalidRecord { what: error.to_string() }
}
