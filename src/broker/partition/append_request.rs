//! A request to append a batch to a partition, and the completion that delivers its result.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use crate::batch::compression::inflate;
use crate::batch::{BatchView, Compression};
use crate::broker::unseen_errors::{BatchErrors, ProducerErrors};
use crate::common::error::{Error, Result};
use crate::common::record::{DeliveryError, OwnedRecord};
use crate::common::types::{Offset, Timestamp};
use crate::platform::sync::plain::Mutex;
use crate::ring::Notify;

/// The maximum total capacity of the buffers in a [`BufferPool`], in bytes.
const POOL_BYTES_MAX: usize = 2 << 20;

/// A request to append an encoded and checksummed batch that has no base offset yet.
#[derive(Debug)]
pub(crate) struct AppendRequest {
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: u32,
    pub(crate) max_timestamp: Timestamp,
    pub(crate) completion: Arc<Completion>,
}

/// The eventual result of appending one batch to a partition, shared by the `SendFuture`s of the batch's records.
#[derive(Debug)]
pub(crate) struct Completion {
    outcome: OnceLock<Outcome>,
    done: Notify,
    /// The pool that gets the batch's buffer back after the append.
    pool: Weak<BufferPool>,
    /// Set if the batch comes from a producer's buffer.
    errors: Option<BatchErrors>,
    latch: Option<FailureLatch>,
    /// The result of each range of records, if a remote broker has made the sender split the batch.
    pieces: OnceLock<Box<[Piece]>>,
}

/// The indexes of consecutive records of a batch, with their base offset or their error.
type Piece = (Range<u32>, Result<Offset>);

/// The first failure among consecutive batches that an idempotent producer has in flight for one partition. The batches
/// that are still queued then fail with it and are not proposed, because they would leave a gap in the sequences.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailureLatch {
    failure: Arc<OnceLock<Error>>,
    /// The number of times that a gap in the sequences still counts as a retriable failure, and not as a verdict.
    gap_retries: u8,
}

impl FailureLatch {
    /// Creates a latch that records a gap in the sequences as a failure, for `gap_retries` attempts at the same batch.
    #[cfg(feature = "listener")]
    pub(crate) fn with_gap_retries(gap_retries: u8) -> Self {
        Self { failure: Arc::default(), gap_retries }
    }

    /// Returns the base sequence of the batch that came after a gap, if that is the failure.
    #[cfg(feature = "listener")]
    pub(crate) fn sequence_after_gap(&self) -> Option<u64> {
        match self.failure() {
            Some(Error::OutOfOrderSequence { found, .. }) => Some(*found),
            _ => None,
        }
    }

    /// Returns the latch for another attempt at the batch that came after a gap.
    #[cfg(feature = "listener")]
    pub(crate) fn for_gap_retry(&self) -> Self {
        Self::with_gap_retries(self.gap_retries.saturating_sub(1))
    }

    /// Returns the failure, if there has been one.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.get()
    }

    /// Returns whether no batch has failed, and none is left that could.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn is_spent(&mut self) -> bool {
        Arc::get_mut(&mut self.failure).is_some_and(|failure| failure.get().is_none())
    }

    /// Records `error`, unless it is the partition's verdict on the batch. The producer does not simply resend such a
    /// batch, so the next ones need verdicts of their own.
    pub(crate) fn record(&self, error: &Error) {
        let is_verdict = match error {
            Error::OutOfOrderSequence { expected, found, .. } => found < expected || self.gap_retries == 0,
            Error::ProducerFenced { .. } | Error::InvalidRecord { .. } => true,
            _ => false,
        };
        if !is_verdict {
            self.failure.get_or_init(|| error.clone());
        }
    }
}

/// The buffers of appended batches, which their producer fills again. All partitions of a producer share one pool, so an
/// idle partition keeps no buffer.
#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    /// The buffers and their total capacity. No other lock is taken while this one is held.
    buffers: Mutex<(Vec<Vec<u8>>, usize)>,
}

impl BufferPool {
    /// Takes the most recently used buffer, or returns an empty one.
    pub(crate) fn take(&self) -> Vec<u8> {
        let (buffers, bytes) = &mut *self.buffers.lock();
        buffers.pop().inspect(|buffer| *bytes -= buffer.capacity()).unwrap_or_default()
    }

    /// Adds a buffer to the pool, or frees it if the pool is full.
    fn put(&self, buffer: Vec<u8>) {
        let (buffers, bytes) = &mut *self.buffers.lock();
        if *bytes + buffer.capacity() <= POOL_BYTES_MAX {
            *bytes += buffer.capacity();
            buffers.push(buffer);
        }
    }
}

/// The result of an append: the batch's offsets, or the error together with the batch's bytes.
pub(crate) type Outcome = std::result::Result<Range<Offset>, (Error, Vec<u8>)>;

impl Completion {
    pub(crate) fn new() -> Self {
        Self {
            outcome: OnceLock::new(),
            done: Notify::new(),
            pool: Weak::new(),
            errors: None,
            latch: None,
            pieces: OnceLock::new(),
        }
    }

    /// Creates the completion of a batch that shares `latch` with the neighbouring batches of its producer.
    #[cfg(feature = "listener")]
    pub(crate) fn latched(latch: FailureLatch) -> Self {
        Self { latch: Some(latch), ..Self::new() }
    }

    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn latch(&self) -> Option<&FailureLatch> {
        self.latch.as_ref()
    }

    /// Returns whether the batch comes from a producer's buffer, so that its senders may never look at the outcome.
    #[cfg(feature = "client")]
    pub(crate) fn is_buffered(&self) -> bool {
        self.errors.is_some()
    }

    /// Creates the completion of a batch from a producer's buffer, which goes back to `pool` after the append.
    pub(crate) fn buffered(pool: &Arc<BufferPool>, errors: &Arc<ProducerErrors>) -> Self {
        Self { pool: Arc::downgrade(pool), errors: Some(BatchErrors::new(errors)), ..Self::new() }
    }

    /// Returns the buffer of the appended batch to its pool, or frees it if there is none.
    pub(crate) fn recycle(&self, buffer: Vec<u8>) {
        if let Some(pool) = self.pool.upgrade() {
            pool.put(buffer);
        }
    }

    /// Returns the [`Notify`] that fires when the batch's append has succeeded or failed.
    pub(crate) fn done(&self) -> &Notify {
        &self.done
    }

    /// Returns the offset of the batch's record at `index`, or the error together with that record. Returns `None`
    /// while the append is pending.
    pub(crate) fn outcome(&self, index: u32) -> Option<std::result::Result<Offset, DeliveryError>> {
        let outcome = self.outcome.get()?;
        let piece = self.pieces.get().and_then(|pieces| pieces.iter().find(|(records, _)| records.contains(&index)));
        Some(match (outcome, piece) {
            (_, Some((records, Ok(base)))) => Ok(base + u64::from(index - records.start)),
            (Ok(offsets), _) => Ok(offsets.start + u64::from(index)),
            (Err((_, batch)), Some((_, Err(error)))) | (Err((error, batch)), None) => {
                Err(DeliveryError { record: record_of(batch, index).map(Box::new), error: Box::new(error.clone()) })
            }
        })
    }

    /// Returns the [`outcome`](Self::outcome) for the application, which thereby sees the batch's error.
    pub(crate) fn report(&self, index: u32) -> Option<std::result::Result<Offset, DeliveryError>> {
        let outcome = self.outcome(index)?;
        if let (Err(_), Some(errors)) = (&outcome, &self.errors) {
            errors.mark_seen();
        }
        Some(outcome)
    }

    /// Returns whether the batch was sent in pieces, so that its offsets need not be consecutive.
    pub(crate) fn has_pieces(&self) -> bool {
        self.pieces.get().is_some()
    }

    /// Stores the results of the pieces of the batch `bytes`, like [`complete`](Self::complete). The batch as a whole has
    /// the error of the first piece that has failed.
    #[cfg(feature = "client")]
    pub(crate) fn complete_in_pieces(&self, bytes: Vec<u8>, mut pieces: Vec<Piece>) {
        pieces.sort_by_key(|(records, _)| records.start);
        let ends = pieces.iter().map(|(records, base)| Ok(base.clone()?.saturating_add(records.len() as u64)));
        let end = ends.collect::<Result<Vec<_>>>().map(|ends| ends.into_iter().max().unwrap_or(0));
        let start = pieces.first().and_then(|(_, base)| base.clone().ok()).unwrap_or(0);
        self.pieces.get_or_init(|| pieces.into());
        self.complete(end.map(|end| start..end).map_err(|error| (error, bytes)));
    }

    /// Returns whether the append has finished, with either outcome.
    pub(crate) fn is_known(&self) -> bool {
        self.outcome.get().is_some()
    }

    /// Returns the offset after the batch, or the error of the append. Returns `None` while the append is pending.
    pub(crate) fn end(&self) -> Option<Result<Offset>> {
        let outcome = self.outcome.get()?.as_ref();
        Some(outcome.map(|offsets| offsets.end).map_err(|(error, _)| error.clone()))
    }

    /// Stores the result of the batch's append without waking the tasks that wait for it. The caller must notify
    /// [`done`](Self::done) once it holds no lock.
    pub(crate) fn complete(&self, outcome: Outcome) {
        if let (Err((error, _)), Some(latch)) = (&outcome, &self.latch) {
            latch.record(error);
        }
        if let (Err((error, _)), Some(errors)) = (&outcome, &self.errors) {
            errors.fail(error);
        }
        let is_first = self.outcome.set(outcome).is_ok();
        debug_assert!(is_first, "a batch was completed twice");
    }
}

/// Decodes the record at `index` from a batch that was not appended.
fn record_of(batch: &[u8], index: u32) -> Option<OwnedRecord> {
    let batch = BatchView::parse(batch).ok()?;
    if batch.header().compression() != Compression::None {
        return record_of(&inflate(&batch).ok()?, index);
    }
    let record = batch.records().nth(index as usize)?.ok()?;
    Some(record.to_owned_record())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_keeps_a_bounded_number_of_bytes_and_no_completion_keeps_it_alive() {
        let pool = Arc::new(BufferPool::default());
        let completion = Completion::buffered(&pool, &ProducerErrors::new(&Arc::default()));
        for _ in 0..2 {
            (0..10).for_each(|_| completion.recycle(Vec::with_capacity(POOL_BYTES_MAX / 4)));
            assert_eq!(std::iter::repeat_with(|| pool.take()).take_while(|buffer| buffer.capacity() > 0).count(), 4);
        }
        assert!(Arc::into_inner(pool).is_some());
    }
}
