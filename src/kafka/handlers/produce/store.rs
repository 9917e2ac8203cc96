//! Stores the batches of a Produce request: appends each to its log, or proposes it to Raft in a cluster.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::ProducerStamp;
use crate::batch::compression::SMALL_OUTPUT_MAX;
use crate::batch::header::{BatchHeader, TimestampType};
use crate::batch::rewrite::Compressor;
use crate::batch::validate::ValidatedBatch;
use crate::broker::partition::Partition;
use crate::broker::partition::append::{Append, Appendable};
use crate::broker::partition::append_request::{AppendRequest, Completion, FailureLatch};
use crate::broker::topic::handle::Topic;
use crate::common::config::{Acks, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ClientKind;
use crate::kafka::handlers::produce::error::ProduceError;
use crate::kafka::handlers::produce::validation::{RawBatch, check_content, check_stored_size};
use crate::kafka::txn::admission;
use crate::kafka::txn::coordinator::{TransactionCoordinator, Transactions};
use crate::kafka::txn::metadata::ProducerIdAndEpoch;
use crate::log::config::Settings;
use crate::log::writer::EncodedBatch;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::produce::{PartitionProduceResponse, ProduceRequest};

/// The value of `acks` with which a client asks for durability.
pub(super) const ACKS_ALL: i16 = -1;
/// Number of buffers for copying produced batches that are pooled between requests, and the maximum size of a pooled
/// buffer.
const BUFFERS_KEPT: usize = 8;
const BUFFER_KEPT_BYTES: usize = 4 << 20;
/// The number of times that a batch after a gap gets a retriable error. librdkafka's backoffs add up to about 0.7 s.
const GAP_RETRIES: u8 = 3;

/// The state of a produced batch that passed validation: appended to the local log, or proposed to its partition's Raft
/// group.
pub(super) enum Stored {
    Here { batch: SubmittedBatch, base_offset: Offset },
    Undecided(ProposedBatch),
}

/// What the response needs to know about a batch that was handed to its partition.
pub(super) struct SubmittedBatch {
    pub(super) partition: Arc<Partition>,
    pub(super) count: u32,
    /// The log end offset before the append. A batch that gets a lower offset is a duplicate.
    end_before: Offset,
}

impl SubmittedBatch {
    /// Returns the response for the batch, which is in the log at `base_offset`.
    ///
    /// The log append time is read from the log, so a duplicate gets that of its original. As in Kafka, a duplicate
    /// gets the original's max timestamp even if the topic has `CreateTime`.
    pub(super) fn accepted(&self, index: i32, base_offset: Offset) -> PartitionProduceResponse<'static> {
        let (log, is_duplicate) = (self.partition.log(), base_offset < self.end_before);
        let is_reported =
            |header: &BatchHeader| is_duplicate || header.timestamp_type() == TimestampType::LogAppendTime;
        let header = match is_duplicate || log.settings().stamps_append_time() {
            true => self.partition.header_at(base_offset).filter(is_reported),
            false => None,
        };
        PartitionProduceResponse {
            index,
            base_offset: base_offset.cast_signed(),
            log_append_time_ms: header.map_or(-1, |header| header.max_timestamp.0),
            log_start_offset: log.start().cast_signed(),
            ..Default::default()
        }
    }
}

/// A produced batch that has been proposed to its partition's Raft group, but is not committed yet.
pub(super) struct ProposedBatch {
    batch: SubmittedBatch,
    append: Append,
    latch: Option<FailureLatch>,
    version: i16,
}

impl ProposedBatch {
    /// Waits asynchronously until a quorum has committed or rejected the batch, and returns the response for it.
    pub(super) async fn response(&self, index: i32) -> PartitionProduceResponse<'static> {
        let partition = &self.batch.partition;
        let base_offset = match self.append.until_committed().await {
            Ok(base_offset) => base_offset,
            // The leader has checked the transaction before the proposal, and checks it again when the batch is retried.
            Err(Error::NoTransaction { .. }) => {
                let message = "the partition could not confirm that the transaction is open; send the batch again";
                return ProduceError::of_all(error_code::NOT_ENOUGH_REPLICAS, message)
                    .in_partition(partition)
                    .into_response(index);
            }
            Err(Error::OutOfOrderSequence { .. }) if self.may_retry_gap() => {
                let message = "an earlier batch of the producer has not arrived; send both again";
                return ProduceError::of_all(error_code::NOT_ENOUGH_REPLICAS, message)
                    .in_partition(partition)
                    .into_response(index);
            }
            Err(error) => {
                return ProduceError::from(error)
                    .in_partition(partition)
                    .for_version(self.version)
                    .into_response(index);
            }
        };
        if partition.log().settings().stamps_append_time() {
            // After a leader change, this node may learn of the commit before it has the batch and its timestamp.
            let end = base_offset + u64::from(self.batch.count);
            let has_batch = || (partition.log().end() >= end || partition.log().remote().is_some()).then_some(());
            partition.visibility_notify(Visibility::APPENDED).until(has_batch).await;
        }
        self.batch.accepted(index, base_offset)
    }

    /// Returns whether this batch, or one before it, came after a gap that the producer may still close.
    fn may_retry_gap(&self) -> bool {
        self.latch.as_ref().is_some_and(|latch| latch.sequence_after_gap().is_some())
    }

    /// Returns whether this node has lost the quorum that would have to commit the batch.
    ///
    /// The batch may still commit. A retry would then store it twice unless it is idempotent, so other batches wait longer.
    pub(super) fn is_stranded(&self, waited: Duration) -> bool {
        const PATIENCE_WITHOUT_IDEMPOTENCE: Duration = Duration::from_secs(10);
        let may_give_up = self.latch.is_some() || waited >= PATIENCE_WITHOUT_IDEMPOTENCE;
        let replicated = self.batch.partition.replicated().filter(|_| may_give_up);
        replicated.is_some_and(|it| it.lacks_quorum() && !it.role.is_full_node())
    }

    /// Returns the latch that fails the producer's later batches if this one fails.
    pub(super) fn latch(&self) -> Option<FailureLatch> {
        self.latch.clone()
    }
}

/// State shared by the batches of one Produce request.
pub(super) struct Storing<'a> {
    session: &'a RequestContext,
    writer: Writer<'a>,
    buffers: Arc<Buffers>,
    buffer: Vec<u8>,
    acks: Acks,
    version: i16,
    /// Number of bytes that this request may still decompress. The batch that uses them up may exceed them.
    pub(super) unpacked_left: usize,
}

impl<'a> Storing<'a> {
    pub(super) async fn new(session: &'a RequestContext, request: &'a ProduceRequest<'_>, version: i16) -> Self {
        let writer = Writer::of(session, request.transactional_id.as_deref()).await;
        let buffers = session.of_broker(Buffers::default);
        let (buffer, unpacked_left) = (buffers.0.pop().unwrap_or_default(), session.limits().unpacked_bytes);
        let acks = if request.acks == ACKS_ALL { Acks::Synced } else { Acks::Appended };
        Self { session, writer, buffers, buffer, acks, version, unpacked_left }
    }

    /// Validates `batch` and gives it the topic's codec. Then appends it to the log of `partition` or, in a cluster,
    /// proposes it to the partition's Raft group. `latch` is that of the producer's previous batch, if it is in flight.
    pub(super) async fn store(
        &mut self,
        topic: &Topic,
        partition: &Arc<Partition>,
        batch: RawBatch<'_>,
        mut latch: Option<FailureLatch>,
    ) -> Result<Stored, ProduceError> {
        partition.check_in_sync(self.acks)?;
        let settings = partition.log().settings();
        let checked = self.check(topic, settings, batch).await?;
        let producers = || BatchHeader::parse(batch.0).map(|header| Compressor::new(header.compression()));
        let compressor = settings.compressor().map_or_else(producers, Ok)?;
        if compressor.codec != checked.compression {
            let buffer = &self.buffer;
            self.buffer = self.session.blocking(|| compressor.recompress(buffer)).await?;
        }
        check_stored_size(topic, settings, self.buffer.len())?;
        topic.check_budget(|| self.buffer.len())?;
        let producer = batch.producer();
        if let Some(producer) = producer.filter(|_| checked.transaction.is_none()) {
            partition.check_outside_transaction(producer.id, producer.epoch).map_err(|error| match error {
                Error::NoTransaction { .. } => {
                    let message = "the producer has an open transaction, but the batch is not transactional";
                    ProduceError::of_all(error_code::INVALID_TXN_STATE, message)
                }
                error => error.into(),
            })?;
        }
        if let Some(producer) = checked.transaction.filter(|_| partition.is_replicated()) {
            let follows_another = latch.as_mut().is_some_and(|latch| !latch.is_spent());
            self.admit(partition, producer, follows_another).await.map_err(|error| error.for_version(self.version))?;
        }
        // A transaction is aborted after a gap, and Headwater's client takes a gap as a sign of lost records.
        let retries_gaps = checked.transaction.is_none() && matches!(self.session.client_kind(), ClientKind::Kafka);
        let new_latch = || FailureLatch::with_gap_retries(if retries_gaps { GAP_RETRIES } else { 0 });
        let mut latch = producer.filter(|_| partition.is_replicated()).map(|_| latch.unwrap_or_else(new_latch));
        if let (Some(producer), Some(latch), true) = (producer, &mut latch, retries_gaps) {
            check_first_sequence(partition, producer, latch);
        }
        self.submit(partition, &checked, latch).map_err(|error| error.for_version(self.version))
    }

    /// Makes the replicas of `partition` accept the next batch of a transactional producer, if its transaction is open.
    ///
    /// A batch that follows another one in flight shares that one's admission. With its own, it could be stored alone.
    async fn admit(
        &self,
        partition: &Partition,
        (id, epoch): (i64, i16),
        follows_another: bool,
    ) -> Result<(), ProduceError> {
        let claim = ProducerIdAndEpoch { name: self.writer.check(id)?, id, epoch };
        if !follows_another && !admission::is_admitted(partition, claim) {
            let since =
                self.session.blocking(|| admission::open_since(self.session.broker(), claim, partition)).await?;
            admission::admit(partition, claim, since.map_err(no_transaction)?);
        }
        Ok(())
    }

    /// Validates `batch`, and copies it into the buffer. A few kilobytes can take a core for a long time to decompress, so
    /// a batch that exceeds [`SMALL_OUTPUT_MAX`] starts again, after it has waited for its turn without occupying a thread.
    async fn check(
        &mut self,
        topic: &Topic,
        settings: &Settings,
        batch: RawBatch<'_>,
    ) -> Result<ValidatedBatch, ProduceError> {
        let Self { session, buffer, unpacked_left, .. } = self;
        if *unpacked_left == 0 && batch.is_compressed() {
            let max = session.limits().unpacked_bytes;
            let message =
                format!("the request's earlier batches decompress to {max} bytes or more; send this one again");
            return Err(ProduceError::of_all(error_code::NOT_ENOUGH_REPLICAS, message));
        }
        let mut check_within = |limit: usize| {
            let mut left = limit;
            let checked = check_content(topic, settings, batch, buffer, &mut left);
            (checked, limit - left)
        };
        let (checked, unpacked) = match check_within(SMALL_OUTPUT_MAX) {
            (Err(_), SMALL_OUTPUT_MAX) => session.compute(|| check_within(usize::MAX)).await,
            small => small,
        };
        *unpacked_left = unpacked_left.saturating_sub(unpacked);
        checked
    }

    /// Appends or proposes the batch in the buffer.
    fn submit(
        &mut self,
        partition: &Arc<Partition>,
        checked: &ValidatedBatch,
        latch: Option<FailureLatch>,
    ) -> Result<Stored, ProduceError> {
        let Self { writer, buffer, version, acks, .. } = self;
        let (count, end_before) = (checked.count, partition.log().end());
        let batch = SubmittedBatch { partition: Arc::clone(partition), count, end_before };
        let _transaction = match checked.transaction {
            Some((id, epoch)) if !partition.is_replicated() => Some(writer.may_write(id, epoch, partition)?),
            // The partition's replicas check that the transaction is open.
            _ => None,
        };
        Ok(
            match partition.start_append(ProducedBatch { buffer, checked, latch: &latch, _transaction }, None, *acks)? {
                Append::Done(base_offset) => Stored::Here { batch, base_offset },
                append => Stored::Undecided(ProposedBatch { batch, append, latch, version: *version }),
            },
        )
    }
}

/// Records a gap in `latch` if a producer that `partition` has not seen starts after sequence 0. The batch then fails
/// with a retriable error, and is not proposed.
///
/// The partition would accept the batch, and librdkafka would take that as an acknowledgement of the earlier batch that
/// it has overtaken. A producer that it has forgotten altogether gets through once the latch has no retries left.
fn check_first_sequence(partition: &Partition, producer: ProducerStamp, latch: &mut FailureLatch) {
    let follows_another = !latch.is_spent();
    if producer.base_sequence <= 0 || follows_another || partition.has_seen_producer(producer.id) {
        return;
    }
    let (partition, found) = (partition.name().clone(), u64::from(producer.base_sequence.unsigned_abs()));
    latch.record(&Error::OutOfOrderSequence { partition, producer_id: producer.id, expected: 0, found });
}

/// A validated batch on its way into a partition.
struct ProducedBatch<'a, Guard> {
    buffer: &'a mut Vec<u8>,
    checked: &'a ValidatedBatch,
    latch: &'a Option<FailureLatch>,
    /// Keeps the batch's transaction from ending until the batch is appended.
    _transaction: Option<Guard>,
}

impl<Guard> Appendable for ProducedBatch<'_, Guard> {
    fn encoded(&mut self) -> EncodedBatch<'_> {
        EncodedBatch { bytes: self.buffer, count: self.checked.count, max_timestamp: self.checked.max_timestamp }
    }

    fn proposal(&mut self) -> AppendRequest {
        let completion = Arc::new(self.latch.clone().map_or_else(Completion::new, Completion::latched));
        let (count, max_timestamp) = (self.checked.count, self.checked.max_timestamp);
        AppendRequest { bytes: std::mem::take(self.buffer), count, max_timestamp, completion }
    }
}

impl Drop for Storing<'_> {
    fn drop(&mut self) {
        if self.buffer.capacity() <= BUFFER_KEPT_BYTES {
            // If the pool is full, the buffer is dropped.
            let _ = self.buffers.0.push(std::mem::take(&mut self.buffer));
        }
    }
}

/// The transactional ID of a Produce request, if it has one, and the state needed to check it.
struct Writer<'a> {
    name: Option<&'a str>,
    coordinator: Result<Option<Arc<TransactionCoordinator>>, Error>,
}

impl<'a> Writer<'a> {
    async fn of(session: &RequestContext, name: Option<&'a str>) -> Self {
        let transactions = Transactions::of(session.broker());
        let known = || if transactions.needs_reload() { None } else { transactions.coordinator().ok().flatten() };
        let coordinator = match name.map(|_| known()) {
            // The transaction state may have to be loaded first.
            Some(None) => session.blocking(|| Transactions::if_any(session.broker())).await,
            known => Ok(known.flatten()),
        };
        Self { name, coordinator }
    }

    /// Returns the Produce request's transactional ID, after checking that it matches the producer ID `id`.
    fn check(&self, id: i64) -> Result<&'a str, ProduceError> {
        let name = self.name.ok_or_else(|| no_transaction(error_code::INVALID_TXN_STATE))?;
        let checked =
            self.coordinator.iter().flatten().next().map_or(Ok(()), |coordinator| coordinator.check_name(name, id));
        checked
            .map(|()| name)
            .map_err(|code| ProduceError::of_all(code, "the producer ID belongs to another transactional ID"))
    }

    fn may_write(&self, id: i64, epoch: i16, partition: &Partition) -> Result<impl Drop + '_, ProduceError> {
        let name = self.check(id)?;
        // If the transaction changelog cannot be read, the transaction may still be open, so the producer must retry.
        let coordinator = self.coordinator.as_ref().map_err(Error::clone)?;
        let coordinator = coordinator.as_ref().ok_or_else(|| no_transaction(error_code::INVALID_TXN_STATE))?;
        coordinator
            .writing(ProducerIdAndEpoch { name, id, epoch }, partition.log().partition_key())
            .map_err(no_transaction)
    }
}

fn no_transaction(code: i16) -> ProduceError {
    ProduceError::of_all(code, "the producer has no open transaction that includes this partition")
}

/// Pool of buffers for copying batches from a request frame to a log. Each request in progress uses one.
struct Buffers(crossbeam::queue::ArrayQueue<Vec<u8>>);

impl Default for Buffers {
    fn default() -> Self {
        Self(crossbeam::queue::ArrayQueue::new(BUFFERS_KEPT))
    }
}
