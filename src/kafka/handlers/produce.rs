//! Produce: a client's batches are checked once and stored as they came.
//!
//! All batches of a request are appended before any is waited for: so one that names many partitions waits for the
//! disk about as long as one that names two. The same holds for a cluster, where most nodes decide on a batch: what they
//! have decided is safe, whatever acks were asked for.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::validate::Checked;
use crate::batch::{BatchError, Compression, validate};
use crate::broker::auth::quota::Measure;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::topic::handle::Topic;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::Offset;
use crate::kafka::context::Session;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::produce::{
    BatchIndexAndErrorMessage, PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData, TopicProduceResponse,
};
use crate::kafka::resolve::{check_leader, topic_of};
use crate::kafka::txn::coordinator::{Book, Transactions};
use crate::kafka::txn::metadata::Claim;
use crate::log::config::Settings;
use crate::log::until_durable::until_durable;
use crate::log::writer::Appending;

/// A batch that is in a log, and whose producer waits for the disk.
struct Unsynced {
    partition: Arc<Partition>,
    end: Offset,
    place: PlaceInResponse,
}

/// The topic's and the partition's.
type PlaceInResponse = (usize, usize);

/// A batch that is on its way to the other nodes.
struct Undecided {
    partition: Arc<Partition>,
    count: u32,
    completion: Arc<Completion>,
}

impl Undecided {
    /// Waits as a task until most nodes have decided, and gives the first offset.
    async fn decided(&self) -> Result<Offset> {
        let end = self.completion.done().until(|| self.completion.end()).await?;
        Ok(end - u64::from(self.count))
    }
}

/// Why a batch was not stored.
struct Refusal {
    code: i16,
    message: String,
    /// The records that are to blame, counted from 0; none where it is the whole batch. Clients send the others again,
    /// or at least tell them apart.
    records: Vec<i32>,
}

impl Refusal {
    /// The whole batch is to blame, or none of it.
    fn of_all(code: i16, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), records: Vec::new() }
    }
}

/// Records that are named in one refusal: who sends more of the kind has lost count anyway.
const RECORDS_NAMED_MAX: usize = 1000;

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let code = match &error {
            // Kafka's producers begin a new epoch at this one, and give up at the other (PRODUCER_FENCED).
            Error::ProducerFenced { .. } => error_code::INVALID_PRODUCER_EPOCH,
            error => error_code::code(error),
        };
        Self::of_all(code, error.to_string())
    }
}

impl From<BatchError> for Refusal {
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

/// Buffers that are kept between requests, and the largest of them.
const BUFFERS_KEPT: usize = 8;
const BUFFER_KEPT_BYTES: usize = 4 << 20;
/// The first version whose clients know zstd.
const ZSTD_FROM: i16 = 7;
/// Who has unpacked so much lets others go first.
const UNPACKED_AT_ONCE: usize = 1 << 20;

/// Stores batches. Who asked for no acks gets no response, and is cut off if anything was not stored: there is no other
/// way to say so.
pub(crate) async fn produce(
    session: &Session,
    request: ProduceRequest<'_>,
    version: i16,
) -> Option<ProduceResponse<'static>> {
    let acks = match request.acks {
        0 | 1 => Ok(Acks::Appended),
        -1 => Ok(Acks::Synced),
        other => Err(other),
    };
    let buffers = session.of_broker(Buffers::default);
    let mut storing = Storing {
        writer: Writer::of(session, request.transactional_id.as_deref()).await,
        buffer: buffers.0.pop().unwrap_or_default(),
        knows_zstd: version >= ZSTD_FROM,
        unpacked_left: session.limits().unpacked_bytes,
    };
    let (mut unsynced, mut undecided) = (Vec::new(), Vec::new());
    let mut responses = Vec::with_capacity(request.topic_data.len());
    for data in request.topic_data {
        let topic = topic_of(session, Operation::Write, &data.name, data.topic_id);
        let mut meter = session.meter(Measure::Produce, topic.as_ref().ok().map(Topic::name));
        let mut answers = Vec::with_capacity(data.partition_data.len());
        for PartitionProduceData { index, records, .. } in data.partition_data {
            let unpacked_left = storing.unpacked_left;
            let stored = match (&topic, acks) {
                (_, Err(acks)) => {
                    let message = format!("acks = {acks} is refused: 0, 1 and -1 are allowed");
                    Err(Refusal::of_all(error_code::INVALID_REQUIRED_ACKS, message))
                }
                (Err(code @ error_code::TOPIC_AUTHORIZATION_FAILED), _) => {
                    Err(Refusal::of_all(*code, "the client may not write to this topic"))
                }
                (Err(code), _) => Err(Refusal::of_all(*code, "there is no such topic")),
                (Ok(topic), Ok(_)) => check_leader(session, topic, index, -1)
                    .map_err(|code| Refusal::of_all(code, "another node leads the partition"))
                    // What is only used up is taken all the same, and the client then has to be quiet.
                    .and_then(|()| meter.left().map_err(Refusal::from))
                    .and_then(|_| storing.store(topic, index, records.unwrap_or_default())),
            };
            if unpacked_left - storing.unpacked_left > UNPACKED_AT_ONCE {
                session.let_others().await;
            }
            if stored.is_ok() {
                session.charge(&mut meter, records.map_or(0, <[u8]>::len));
            }
            let place = (responses.len(), answers.len());
            answers.push(match stored {
                Ok(Stored::Here { partition, base_offset, end }) => {
                    let answer = accepted(index, &partition, base_offset);
                    unsynced.push(Unsynced { partition, end, place });
                    answer
                }
                Ok(Stored::Undecided(batch)) => {
                    undecided.push((place, batch));
                    // Until it is known better.
                    refused(index, Refusal::of_all(error_code::REQUEST_TIMED_OUT, "no majority has decided in time"))
                }
                Err(refusal) => refused(index, refusal),
            });
        }
        let TopicProduceData { name, topic_id, .. } = data;
        let name = Cow::Owned(name.into_owned());
        responses.push(TopicProduceResponse { name, topic_id, partition_responses: answers, ..Default::default() });
    }
    if storing.buffer.capacity() <= BUFFER_KEPT_BYTES {
        // Full: there are enough, and this one is freed.
        let _ = buffers.0.push(storing.buffer);
    }
    if acks == Ok(Acks::Synced) && !unsynced.is_empty() {
        let failed = match session.is_busy() {
            false => session.blocking(|| sync(&unsynced)).await,
            true => sync_as_task(&unsynced).await,
        };
        for (place, error) in failed {
            let answer = &mut responses[place.0].partition_responses[place.1];
            *answer = refused(answer.index, error.into());
        }
    }
    if !undecided.is_empty() {
        let patience = Duration::from_millis(request.timeout_ms.try_into().unwrap_or(0));
        let all_decided = async {
            for (place, batch) in &undecided {
                let answer = &mut responses[place.0].partition_responses[place.1];
                *answer = match batch.decided().await {
                    Ok(base_offset) => accepted(answer.index, &batch.partition, base_offset),
                    Err(error) => refused(answer.index, error.into()),
                };
            }
        };
        // Those that are not may be later: the producer asks again, and an idempotent one has them stored once.
        let _ = session.timeout(patience, all_decided).await;
    }
    if request.acks != 0 {
        return Some(ProduceResponse { responses, ..Default::default() });
    }
    if responses.iter().flat_map(|topic| &topic.partition_responses).any(|answer| answer.error_code != 0) {
        session.hang_up();
    }
    None
}

fn accepted(index: i32, partition: &Partition, base_offset: Offset) -> PartitionProduceResponse<'static> {
    let (base_offset, log_start_offset) = (base_offset.cast_signed(), partition.log().start().cast_signed());
    PartitionProduceResponse { index, base_offset, log_start_offset, ..Default::default() }
}

fn refused(index: i32, Refusal { code, message, records }: Refusal) -> PartitionProduceResponse<'static> {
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

/// Where a batch is.
enum Stored {
    Here { partition: Arc<Partition>, base_offset: Offset, end: Offset },
    Undecided(Undecided),
}

/// A request whose batches are being stored.
struct Storing<'a> {
    writer: Writer<'a>,
    buffer: Vec<u8>,
    knows_zstd: bool,
    /// What its batches may still come to when they are unpacked, in bytes.
    unpacked_left: usize,
}

impl Storing<'_> {
    /// Appends what the request has for one partition.
    fn store(&mut self, topic: &Topic, index: i32, records: &[u8]) -> Result<Stored, Refusal> {
        let Self { writer, buffer, knows_zstd, unpacked_left } = self;
        topic.check_open()?;
        let partition = topic.partition(index.cast_unsigned())?;
        let settings = partition.log().settings();
        let (size, limit) = (records.len(), settings.max_message_bytes());
        if size > limit {
            return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit }.into());
        }
        topic.check_budget(|| size)?;
        // The log patches offset and epoch into it, and the frame is the connection's.
        buffer.clear();
        buffer.extend_from_slice(records);
        let checked = validate::check(buffer, unpacked_left)?;
        if checked.compression == Compression::Zstd && !*knows_zstd {
            let message = "zstd is for clients that know Produce in version 7";
            return Err(Refusal::of_all(error_code::UNSUPPORTED_COMPRESSION_TYPE, message));
        }
        check_records(topic, settings, buffer, &checked, unpacked_left)?;
        let (count, max_timestamp) = (checked.count, checked.max_timestamp);
        if partition.is_replicated() {
            if let Some((id, _)) = checked.transaction {
                writer.check(id)?;
            }
            let completion = Arc::new(Completion::new());
            let (bytes, theirs) = (std::mem::take(buffer), Arc::clone(&completion));
            // Whether its transaction is open is decided there.
            partition.submit(Submission { bytes, count, max_timestamp, completion: theirs });
            return Ok(Stored::Undecided(Undecided { partition: Arc::clone(partition), count, completion }));
        }
        // Until it is appended the transaction does not end.
        let open = match checked.transaction {
            Some((id, epoch)) => Some(writer.may_write(id, epoch, partition)?),
            None => None,
        };
        let appended = partition.append(Appending { bytes: buffer, count, max_timestamp });
        drop(open);
        partition.tell();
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
    checked: &Checked,
    unpacked_left: &mut usize,
) -> Result<(), Refusal> {
    let (window, needs_key) = (settings.timestamp_window(&topic.home().clock), settings.compacts());
    let check_timestamp = |timestamp| window.map_or(Ok(()), |window| window.check(timestamp, topic.name()));
    let error = match check_timestamp(checked.max_timestamp).and_then(|()| check_timestamp(checked.min_timestamp)) {
        Err(error) => error,
        Ok(()) if needs_key && checked.has_keyless => {
            let name = topic.name();
            let what = format!("a record without a key, in {name}, of which only the last record of each key is kept");
            Error::InvalidRecord { what }
        }
        Ok(()) => return Ok(()),
    };
    let is_invalid = |record: &RecordView<'_>| {
        needs_key && record.key.is_none() || window.is_some_and(|window| !window.allows(record.timestamp))
    };
    // None are named where that would take more unpacking than a request may cause.
    let records = validate::find_records(batch, unpacked_left, RECORDS_NAMED_MAX, is_invalid).unwrap_or_default();
    Err(Refusal { records, ..error.into() })
}

/// The transactional producer that has sent a request, if one has.
struct Writer<'a> {
    name: Option<&'a str>,
    book: Result<Option<Arc<Book>>, Error>,
    /// Whether the client may have this name.
    is_allowed: bool,
}

impl<'a> Writer<'a> {
    async fn of(session: &Session, name: Option<&'a str>) -> Self {
        let is_allowed =
            name.is_none_or(|name| session.caller().may(Operation::Write, &Resource::transactional_id(name)));
        let transactions = Transactions::of(session.broker());
        let known = || if transactions.is_old() { None } else { transactions.book().ok().flatten() };
        let book = match name.map(|_| known()) {
            // They may have to be read yet.
            Some(None) => session.blocking(|| Transactions::if_any(session.broker())).await,
            known => Ok(known.flatten()),
        };
        Self { name, book, is_allowed }
    }

    /// Its name, if the producer of a batch may have that.
    fn check(&self, id: i64) -> Result<&'a str, Refusal> {
        if !self.is_allowed {
            let message = "the client may not have this transactional id";
            return Err(Refusal::of_all(error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, message));
        }
        let name = self.name.ok_or_else(|| no_transaction(error_code::INVALID_TXN_STATE))?;
        let checked = self.book.iter().flatten().next().map_or(Ok(()), |book| book.check_name(name, id));
        checked.map(|()| name).map_err(|code| Refusal::of_all(code, "the producer has another transactional id"))
    }

    fn may_write(&self, id: i64, epoch: i16, partition: &Partition) -> Result<impl Drop + '_, Refusal> {
        let name = self.check(id)?;
        // If the transaction log cannot be read, the transaction may well be open: the producer is to retry.
        let book = self.book.as_ref().map_err(Error::clone)?;
        let book = book.as_ref().ok_or_else(|| no_transaction(error_code::INVALID_TXN_STATE))?;
        book.writing(Claim { name, id, epoch }, partition.log().place()).map_err(no_transaction)
    }
}

fn no_transaction(code: i16) -> Refusal {
    Refusal::of_all(code, "the batch is part of no transaction that is open here")
}

/// Waits until all are on the disk; says which are not.
///
/// This thread begins with the first, the broker's flush thread with the last: they meet somewhere, and where they do,
/// one of them waits for the other's sync and makes none of its own.
fn sync(unsynced: &[Unsynced]) -> Vec<(PlaceInResponse, Error)> {
    for one in unsynced.iter().skip(1).rev() {
        one.partition.log().request_flush();
    }
    let synced = unsynced.iter().map(|one| (one.place, one.partition.wait_for(Acks::Synced, one.end)));
    synced.filter_map(|(place, synced)| synced.err().map(|error| (place, error))).collect()
}

/// The same where no thread is left to wait: the broker's flush thread does it all.
async fn sync_as_task(unsynced: &[Unsynced]) -> Vec<(PlaceInResponse, Error)> {
    let mut failed = Vec::new();
    for one in unsynced {
        if let Err(error) = until_durable(one.partition.log(), one.end).await {
            failed.push((one.place, error));
        }
    }
    failed
}

/// Buffers for batches on their way from a frame to a log, used again: one for each request that is at it.
struct Buffers(crossbeam::queue::ArrayQueue<Vec<u8>>);

impl Default for Buffers {
    fn default() -> Self {
        Self(crossbeam::queue::ArrayQueue::new(BUFFERS_KEPT))
    }
}
