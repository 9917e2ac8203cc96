//! Handler for Produce. Each batch is validated once and stored as the client encoded it.
//!
//! A request has two steps. [`append`] stores all its batches, or proposes them to Raft in a cluster, and returns a
//! [`PendingProduce`]. That value then waits until they are durable. It does not borrow the request, so a connection can
//! append its next requests in the meantime. A batch that a quorum has committed is durable, whatever `acks` the client
//! requested.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::validate::ValidatedBatch;
use crate::batch::{BatchError, Compression, validate};
use crate::broker::auth::quota::QuotaType;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::topic::handle::Topic;
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::Offset;
use crate::kafka::context::RequestContext;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::produce::{
    BatchIndexAndErrorMessage, PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData, TopicProduceResponse,
};
use crate::kafka::resolve::{check_leader, open_for_appends};
use crate::kafka::txn::coordinator::{TransactionCoordinator, Transactions};
use crate::kafka::txn::metadata::ProducerIdAndEpoch;
use crate::log::config::Settings;
use crate::log::until_durable::until_durable;
use crate::log::writer::EncodedBatch;
use crate::log::{Log, sync_many};

/// A batch that has been appended to a partition's log and must be fsynced before the Produce response is sent.
struct Unsynced {
    log: Arc<Log>,
    end: Offset,
    place: PlaceInResponse,
}

/// The position of one partition's result in a Produce response: the index in the topic list, then the index in that
/// topic's partition list.
type PlaceInResponse = (usize, usize);

/// A produced batch that has been proposed to its partition's Raft group, but is not committed yet.
struct ProposedBatch {
    partition: Arc<Partition>,
    count: u32,
    completion: Arc<Completion>,
}

impl ProposedBatch {
    /// Waits asynchronously until a quorum has committed the batch, and returns its base offset.
    async fn committed(&self) -> Result<Offset> {
        let end = self.completion.done().until(|| self.completion.end()).await?;
        Ok(end - u64::from(self.count))
    }
}

/// The reason for rejecting a batch.
struct ProduceError {
    code: i16,
    message: String,
    /// Zero-based indexes of the invalid records, or empty if the error concerns the whole batch. Clients use them to
    /// resend the other records, or at least to report them separately.
    records: Vec<i32>,
}

impl ProduceError {
    /// Creates an error that rejects a produced batch as a whole, without naming individual records.
    fn of_all(code: i16, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), records: Vec::new() }
    }
}

/// Maximum number of invalid records that a Produce response lists for one rejected batch.
const RECORDS_NAMED_MAX: usize = 1000;

impl From<Error> for ProduceError {
    fn from(error: Error) -> Self {
        let code = match &error {
            // Kafka producers recover from this code with a new epoch, but treat PRODUCER_FENCED as fatal.
            Error::ProducerFenced { .. } => error_code::INVALID_PRODUCER_EPOCH,
            error => error_code::code(error),
        };
        Self::of_all(code, error.to_string())
    }
}

impl From<BatchError> for ProduceError {
    fn from(error: BatchError) -> Self {
        let code = match error {
            BatchError::CrcMismatch { .. } | BatchError::Truncated { .. } => error_code::CORRUPT_MESSAGE,
            BatchError::TooLarge { .. } | BatchError::Bomb { .. } => error_code::MESSAGE_TOO_LARGE,
            BatchError::UnknownMagic(_) => error_code::UNSUPPORTED_FOR_MESSAGE_FORMAT,
            BatchError::Malformed(_) | BatchError::Compressed(_) => error_code::INVALID_RECORD,
        };
        Self::of_all(code, error.to_string())
    }
}

/// Number of buffers for copying produced batches that are pooled between requests, and the maximum size of a pooled
/// buffer.
const BUFFERS_KEPT: usize = 8;
const BUFFER_KEPT_BYTES: usize = 4 << 20;
/// The value of `acks` with which a client asks for durability.
const ACKS_ALL: i16 = -1;
/// First Produce version that supports zstd.
const ZSTD_FROM: i16 = 7;
/// Decompressed batch size, in bytes, above which the handler yields so that other requests can run.
const UNPACKED_AT_ONCE: usize = 1 << 20;

/// A Produce request whose batches are appended or proposed, but may not be durable yet.
pub(crate) struct PendingProduce {
    /// The response as far as it is known. A proposed batch counts as timed out until its result arrives.
    response: ProduceResponse<'static>,
    wants_response: bool,
    unsynced: Vec<Unsynced>,
    undecided: Vec<(PlaceInResponse, ProposedBatch)>,
    timeout: Duration,
    batch_bytes: usize,
}

/// The way in which a client learns the result of a Produce request.
pub(crate) enum Outcome {
    Respond(ProduceResponse<'static>),
    /// A request with `acks=0` has succeeded.
    Silent,
    /// A request with `acks=0` has failed. There is no response, so closing the connection is the only way to report it.
    Disconnect,
}

impl PendingProduce {
    /// Returns the total size of the batches that were appended or proposed.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.batch_bytes
    }

    /// Estimates the memory that the request holds until it is answered: its response, and its proposed batches.
    pub(crate) fn memory(&self) -> usize {
        let of_partition = |answer: &PartitionProduceResponse<'_>| {
            size_of_val(answer)
                + size_of_val(&*answer.record_errors)
                + answer.error_message.as_deref().map_or(0, str::len)
        };
        let of_topic = |topic: &TopicProduceResponse<'_>| {
            size_of_val(topic) + topic.name.len() + topic.partition_responses.iter().map(of_partition).sum::<usize>()
        };
        let proposed = if self.undecided.is_empty() { 0 } else { self.batch_bytes };
        self.response.responses.iter().map(of_topic).sum::<usize>() + size_of_val(&*self.unsynced) + proposed
    }

    /// Returns whether the response has to wait for an fsync.
    pub(crate) fn needs_sync(&self) -> bool {
        !self.unsynced.is_empty()
    }

    /// Blocks until the appended batches of all `requests` are durable or have failed.
    pub(crate) fn sync_all(requests: &mut [Self]) {
        let mut ends = BTreeMap::new();
        for Unsynced { log, end, .. } in requests.iter().flat_map(|request| &request.unsynced) {
            let (_, highest) = ends.entry(log.partition_key()).or_insert((log, *end));
            *highest = (*end).max(*highest);
        }
        let (partitions, ends): (Vec<_>, Vec<_>) = ends.into_iter().unzip();
        let results = partitions.into_iter().zip(sync_many::sync_all(&ends));
        let failed: BTreeMap<_, _> =
            results.filter_map(|(partition, result)| Some((partition, result.err()?))).collect();
        for request in requests {
            for Unsynced { log, end, place } in std::mem::take(&mut request.unsynced) {
                // An earlier fsync may have covered this batch.
                if let Some(error) = failed.get(&log.partition_key()).filter(|_| log.durable_end() < end) {
                    reject(&mut request.response, place, error.clone());
                }
            }
        }
    }

    /// Starts to fsync the appended batches in the background, for a task that has no thread to block.
    pub(crate) fn request_sync(&self) {
        if self.needs_sync() {
            sync_many::request_sync(self.unsynced.iter().map(|batch| &batch.log));
        }
    }

    /// Waits asynchronously until the appended batches are durable or have failed. Call
    /// [`request_sync`](Self::request_sync) first, so that they share an fsync.
    pub(crate) async fn until_synced(&mut self) {
        for Unsynced { log, end, place } in std::mem::take(&mut self.unsynced) {
            if let Err(error) = until_durable(&log, end).await {
                reject(&mut self.response, place, error);
            }
        }
    }

    /// Returns how long the client waits for a quorum, or `None` if no batch was proposed.
    ///
    /// A batch that times out may still commit. The producer retries, and idempotence prevents a duplicate.
    pub(crate) fn commit_timeout(&self) -> Option<Duration> {
        (!self.undecided.is_empty()).then_some(self.timeout)
    }

    /// Waits until the proposed batches are committed or rejected. If this is cancelled, the response keeps the results
    /// that have been collected.
    pub(crate) async fn until_committed(&mut self) {
        for (place, batch) in &self.undecided {
            let answer = &mut self.response.responses[place.0].partition_responses[place.1];
            *answer = match batch.committed().await {
                Ok(base_offset) => accepted(answer.index, &batch.partition, base_offset),
                Err(error) => refused(answer.index, error.into()),
            };
        }
    }

    /// Returns the result for the client.
    ///
    /// # Panics
    /// If the caller has not waited for the fsync.
    pub(crate) fn finish(self) -> Outcome {
        assert!(!self.needs_sync(), "{} batches would be acknowledged before their fsync", self.unsynced.len());
        let mut answers = self.response.responses.iter().flat_map(|topic| &topic.partition_responses);
        match self.wants_response {
            true => Outcome::Respond(self.response),
            false if answers.any(|answer| answer.error_code != 0) => Outcome::Disconnect,
            false => Outcome::Silent,
        }
    }
}

/// Handles Produce from start to end, for a connection that does not overlap it with other requests.
pub(crate) async fn produce(
    session: &RequestContext,
    request: ProduceRequest<'_>,
    version: i16,
) -> Option<ProduceResponse<'static>> {
    let mut pending = append(session, request, version).await;
    if pending.needs_sync() && !session.is_busy() {
        session.blocking(|| PendingProduce::sync_all(std::slice::from_mut(&mut pending))).await;
    }
    pending.request_sync();
    pending.until_synced().await;
    if let Some(timeout) = pending.commit_timeout() {
        session.timeout(timeout, pending.until_committed()).await;
    }
    match pending.finish() {
        Outcome::Respond(response) => return Some(response),
        Outcome::Silent => {}
        Outcome::Disconnect => session.hang_up(),
    }
    None
}

/// Validates the batches of a Produce request, appends or proposes them in order, and charges them to the client's quota.
pub(crate) async fn append(session: &RequestContext, request: ProduceRequest<'_>, version: i16) -> PendingProduce {
    let acks = if (-1..=1).contains(&request.acks) { Ok(request.acks) } else { Err(request.acks) };
    let buffers = session.of_broker(Buffers::default);
    let mut storing = Storing {
        writer: Writer::of(session, request.transactional_id.as_deref()).await,
        buffer: buffers.0.pop().unwrap_or_default(),
        knows_zstd: version >= ZSTD_FROM,
        unpacked_left: session.limits().unpacked_bytes,
    };
    let (mut unsynced, mut undecided, mut batch_bytes) = (Vec::new(), Vec::new(), 0);
    let mut responses = Vec::with_capacity(request.topic_data.len());
    for data in request.topic_data {
        let batches: Vec<_> = data.partition_data.iter().map(|it| (it.index, it.records.unwrap_or_default())).collect();
        let topic = open_for_appends(session, &data.name, data.topic_id, batches).await;
        let mut meter = session.meter(QuotaType::Produce, topic.as_ref().ok().map(Topic::name));
        let mut answers = Vec::with_capacity(data.partition_data.len());
        for PartitionProduceData { index, records, .. } in data.partition_data {
            let unpacked_left = storing.unpacked_left;
            let stored = match (&topic, acks) {
                (_, Err(acks)) => {
                    let message = format!("invalid acks = {acks}; use 0, 1 or -1");
                    Err(ProduceError::of_all(error_code::INVALID_REQUIRED_ACKS, message))
                }
                (Err(code @ error_code::TOPIC_AUTHORIZATION_FAILED), _) => {
                    Err(ProduceError::of_all(*code, "the client may not write to this topic"))
                }
                (Err(code), _) => Err(ProduceError::of_all(*code, "the topic does not exist or cannot be opened")),
                (Ok(topic), Ok(_)) => check_leader(session, topic, index, -1)
                    .map_err(|code| {
                        ProduceError::of_all(code, "this node is not the partition's leader; refresh metadata")
                    })
                    // Only a zero quota rejects the batch. An exceeded quota throttles the client afterwards.
                    .and_then(|()| meter.throttle_time().map_err(ProduceError::from))
                    .and_then(|_| storing.store(topic, index, records.unwrap_or_default())),
            };
            if unpacked_left - storing.unpacked_left > UNPACKED_AT_ONCE {
                session.yield_now().await;
            }
            if stored.is_ok() {
                let bytes = records.map_or(0, <[u8]>::len);
                session.charge(&mut meter, bytes);
                batch_bytes += bytes;
            }
            let place = (responses.len(), answers.len());
            answers.push(match stored {
                Ok(Stored::Here { partition, base_offset, end }) => {
                    if request.acks == ACKS_ALL {
                        unsynced.push(Unsynced { log: Arc::clone(partition.log()), end, place });
                    }
                    accepted(index, &partition, base_offset)
                }
                Ok(Stored::Undecided(batch)) => {
                    undecided.push((place, batch));
                    // Placeholder, replaced if the result arrives in time.
                    refused(
                        index,
                        ProduceError::of_all(error_code::REQUEST_TIMED_OUT, "timed out waiting for a quorum"),
                    )
                }
                Err(rejection) => refused(index, rejection),
            });
        }
        let TopicProduceData { name, topic_id, .. } = data;
        let name = Cow::Owned(name.into_owned());
        responses.push(TopicProduceResponse { name, topic_id, partition_responses: answers, ..Default::default() });
    }
    if storing.buffer.capacity() <= BUFFER_KEPT_BYTES {
        // If the pool is full, the buffer is dropped.
        let _ = buffers.0.push(storing.buffer);
    }
    let response = ProduceResponse { responses, throttle_time_ms: session.throttle_time_ms(), ..Default::default() };
    let timeout = Duration::from_millis(request.timeout_ms.try_into().unwrap_or(0));
    PendingProduce { response, wants_response: request.acks != 0, unsynced, undecided, timeout, batch_bytes }
}

/// Replaces the result at `place` in `response` with `error`.
fn reject(response: &mut ProduceResponse<'static>, place: PlaceInResponse, error: Error) {
    let answer = &mut response.responses[place.0].partition_responses[place.1];
    *answer = refused(answer.index, error.into());
}

fn accepted(index: i32, partition: &Partition, base_offset: Offset) -> PartitionProduceResponse<'static> {
    let (base_offset, log_start_offset) = (base_offset.cast_signed(), partition.log().start().cast_signed());
    PartitionProduceResponse { index, base_offset, log_start_offset, ..Default::default() }
}

fn refused(index: i32, ProduceError { code, message, records }: ProduceError) -> PartitionProduceResponse<'static> {
    let named = |batch_index| BatchIndexAndErrorMessage { batch_index, ..Default::default() };
    PartitionProduceResponse {
        index,
        error_code: code,
        base_offset: -1,
        record_errors: records.into_iter().map(named).collect(),
        error_message: Some(Cow::Owned(message)),
        ..Default::default()
    }
}

/// The state of a produced batch that passed validation: appended to the local log, or proposed to its partition's Raft
/// group.
enum Stored {
    Here { partition: Arc<Partition>, base_offset: Offset, end: Offset },
    Undecided(ProposedBatch),
}

/// State shared by the batches of one Produce request.
struct Storing<'a> {
    writer: Writer<'a>,
    buffer: Vec<u8>,
    knows_zstd: bool,
    /// Number of bytes to which the remaining batches of this Produce request may decompress in total.
    unpacked_left: usize,
}

impl Storing<'_> {
    /// Validates `records`, the batch produced to partition `index` of `topic`. Then appends it to the local log or, in
    /// a cluster, proposes it to the partition's Raft group.
    fn store(&mut self, topic: &Topic, index: i32, records: &[u8]) -> Result<Stored, ProduceError> {
        let Self { writer, buffer, knows_zstd, unpacked_left } = self;
        topic.check_open()?;
        let partition = topic.partition(index.cast_unsigned())?;
        let settings = partition.log().settings();
        let (size, limit) = (records.len(), settings.max_message_bytes());
        if size > limit {
            return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit }.into());
        }
        topic.check_budget(|| size)?;
        // Copy the batch: the log writes the offset and epoch into it, and the frame belongs to the connection.
        buffer.clear();
        buffer.extend_from_slice(records);
        let checked = validate::check(buffer, unpacked_left)?;
        if checked.compression == Compression::Zstd && !*knows_zstd {
            let message = "zstd compression requires Produce version 7 or later";
            return Err(ProduceError::of_all(error_code::UNSUPPORTED_COMPRESSION_TYPE, message));
        }
        check_records(topic, settings, buffer, &checked, unpacked_left)?;
        let (count, max_timestamp) = (checked.count, checked.max_timestamp);
        if partition.is_replicated() {
            if let Some((id, _)) = checked.transaction {
                writer.check(id)?;
            }
            let completion = Arc::new(Completion::new());
            let (bytes, theirs) = (std::mem::take(buffer), Arc::clone(&completion));
            // The partition's replicas check that the transaction is open.
            partition.submit(AppendRequest { bytes, count, max_timestamp, completion: theirs });
            return Ok(Stored::Undecided(ProposedBatch { partition: Arc::clone(partition), count, completion }));
        }
        // The guard keeps the transaction from ending until the batch is appended.
        let open = match checked.transaction {
            Some((id, epoch)) => Some(writer.may_write(id, epoch, partition)?),
            None => None,
        };
        let appended = partition.append(EncodedBatch { bytes: buffer, count, max_timestamp });
        drop(open);
        partition.notify_waiters();
        let base_offset = appended?;
        Ok(Stored::Here { partition: Arc::clone(partition), base_offset, end: base_offset + u64::from(count) })
    }
}

/// Rejects a batch with a timestamp outside the topic's limits, or with a record without a key for a compacted topic. As
/// in Kafka's `LogValidator`, all offending records are named, and an invalid timestamp decides the error code.
fn check_records(
    topic: &Topic,
    settings: &Settings,
    batch: &[u8],
    checked: &ValidatedBatch,
    unpacked_left: &mut usize,
) -> Result<(), ProduceError> {
    let (window, needs_key) = (settings.timestamp_window(&topic.context().clock), settings.compacts());
    let check_timestamp = |timestamp| window.map_or(Ok(()), |window| window.check(timestamp, topic.name()));
    let error = match check_timestamp(checked.max_timestamp).and_then(|()| check_timestamp(checked.min_timestamp)) {
        Err(error) => error,
        Ok(()) if needs_key && checked.has_keyless => {
            let name = topic.name();
            let what = format!("a record without a key cannot be sent to the compacted topic {name}; set a key");
            Error::InvalidRecord { what }
        }
        Ok(()) => return Ok(()),
    };
    let is_invalid = |record: &RecordView<'_>| {
        needs_key && record.key.is_none() || window.is_some_and(|window| !window.allows(record.timestamp))
    };
    // List no records if finding them would exceed the request's decompression budget.
    let records = validate::find_records(batch, unpacked_left, RECORDS_NAMED_MAX, is_invalid).unwrap_or_default();
    Err(ProduceError { records, ..error.into() })
}

/// The transactional ID of a Produce request, if it has one, and the state needed to check it.
struct Writer<'a> {
    name: Option<&'a str>,
    book: Result<Option<Arc<TransactionCoordinator>>, Error>,
    /// Whether the client is authorized to use the transactional ID.
    is_allowed: bool,
}

impl<'a> Writer<'a> {
    async fn of(session: &RequestContext, name: Option<&'a str>) -> Self {
        let is_allowed =
            name.is_none_or(|name| session.caller().may(Operation::Write, &Resource::transactional_id(name)));
        let transactions = Transactions::of(session.broker());
        let known = || if transactions.needs_reload() { None } else { transactions.coordinator().ok().flatten() };
        let book = match name.map(|_| known()) {
            // The transaction state may have to be loaded first.
            Some(None) => session.blocking(|| Transactions::if_any(session.broker())).await,
            known => Ok(known.flatten()),
        };
        Self { name, book, is_allowed }
    }

    /// Returns the Produce request's transactional ID, after checking that the client may use it and that it matches
    /// the producer ID `id`.
    fn check(&self, id: i64) -> Result<&'a str, ProduceError> {
        if !self.is_allowed {
            let message = "the client is not authorized to use this transactional ID";
            return Err(ProduceError::of_all(error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, message));
        }
        let name = self.name.ok_or_else(|| no_transaction(error_code::INVALID_TXN_STATE))?;
        let checked = self.book.iter().flatten().next().map_or(Ok(()), |book| book.check_name(name, id));
        checked
            .map(|()| name)
            .map_err(|code| ProduceError::of_all(code, "the producer ID belongs to another transactional ID"))
    }

    fn may_write(&self, id: i64, epoch: i16, partition: &Partition) -> Result<impl Drop + '_, ProduceError> {
        let name = self.check(id)?;
        // If the transaction changelog cannot be read, the transaction may still be open, so the producer must retry.
        let book = self.book.as_ref().map_err(Error::clone)?;
        let book = book.as_ref().ok_or_else(|| no_transaction(error_code::INVALID_TXN_STATE))?;
        book.writing(ProducerIdAndEpoch { name, id, epoch }, partition.log().partition_key()).map_err(no_transaction)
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
