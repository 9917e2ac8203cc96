//! Turns batches into Produce requests, and the responses into a verdict for each batch.

use super::batch::Batch;
use super::connector::Connector;
use super::leaders::Place;
use super::partition_queue::Verdict;
use crate::batch::header::BatchHeader;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::error::Error;
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::remote::client::connection::RawResponse;
use crate::remote::client::error::ClientError;
use crate::remote::client::send_queue::Queued;
use crate::remote::client::transaction::ProducerId;
use crate::remote::client::{Client, Ticket};
use crate::wire::native::NativeRequest;
use crate::wire::native::producers::ProducerRequest;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
};

/// The first version of Produce that names topics by ID, so that no batch reaches a recreated topic. Kafka has it from 4.1.
const TOPIC_IDS_FROM: i16 = 13;
/// The version for other brokers. The later ones add nothing that this client uses.
const TOPIC_NAMES_VERSION: i16 = 9;
/// The start of the message of [`Error::StorageFull`], which a Headwater broker puts into its response.
const STORAGE_FULL: &str = "no space left for ";

/// The batches of one request, at most one per partition.
#[derive(Default)]
pub(super) struct Outgoing {
    pub(super) batches: Vec<(Place, Queued<Batch>)>,
    /// Whether the broker responds only when the batches are durable.
    pub(super) is_durable: bool,
}

impl Outgoing {
    /// Writes the request to the client's bootstrap node.
    pub(super) fn submit(&self, client: &mut Client) -> Result<Ticket, ClientError> {
        fn partition((place, batch): &(Place, Queued<Batch>)) -> PartitionProduceData<'_> {
            let (index, records) = (place.name.partition.cast_signed(), Some(batch.bytes()));
            PartitionProduceData { index, records, ..Default::default() }
        }
        let topics = self.batches.chunk_by(|one, next| one.0.topic_id == next.0.topic_id).map(|batches| {
            let (name, topic_id) = (batches[0].0.name.topic.as_str().into(), batches[0].0.topic_id.0.to_be_bytes());
            TopicProduceData {
                name,
                topic_id,
                partition_data: batches.iter().map(partition).collect(),
                ..Default::default()
            }
        });
        let request = ProduceRequest {
            acks: if self.is_durable { -1 } else { 1 },
            timeout_ms: client.broker_timeout_ms(),
            topic_data: topics.collect(),
            ..Default::default()
        };
        let has_ids = self.batches.iter().all(|(place, _)| place.has_id());
        let version = client.version_at::<ProduceRequest<'_>>(None, TOPIC_IDS_FROM)?;
        client.submit(-1, &request, if has_ids && version == TOPIC_IDS_FROM { version } else { TOPIC_NAMES_VERSION })
    }

    /// Returns the verdict of a Produce response for each batch.
    pub(super) fn verdicts(&self, connector: &Connector, answer: &RawResponse) -> Result<Vec<Verdict>, ClientError> {
        let response: ProduceResponse<'_> = answer.read()?;
        let has_ids = answer.version >= TOPIC_IDS_FROM;
        let mut results = SortedMap::new();
        for topic in &response.responses {
            let key = if has_ids { &topic.topic_id } else { topic.name.as_bytes() };
            results.extend(topic.partition_responses.iter().map(|it| ((key, it.index.cast_unsigned()), it)));
        }
        let verdict = |(place, batch): &(Place, Queued<Batch>)| {
            let id = place.topic_id.0.to_be_bytes();
            let key = if has_ids { &id } else { place.name.topic.as_str().as_bytes() };
            let result = results.get(&(key, place.name.partition));
            let result = result.ok_or_else(|| answer.unexpected(format!("no result for {}", place.name)))?;
            Ok(verdict(connector, place, batch, result))
        };
        self.batches.iter().map(verdict).collect()
    }

    /// Sends the only batch, which must start at `expected`, and waits for its verdict.
    pub(super) fn append_at(&self, client: &mut Client, expected: Offset) -> Result<Verdict, ClientError> {
        let (place, batch) = &self.batches[0];
        let (count, max_timestamp) =
            (batch.count, BatchHeader::parse(batch.bytes()).map_or(0, |header| header.max_timestamp.0));
        let (place, bytes) = ((place.topic_id, place.name.partition), batch.bytes().to_vec().into());
        let batch = PartitionBatch { place, count, max_timestamp, batch: bytes };
        let request = ProducerRequest::AppendAt { batch, expected, is_durable: self.is_durable };
        let passing = |code, error: Error| ClientError::refused(code, Some(&error.to_string()), "the append".into());
        Ok(match client.native(None, &NativeRequest::Producer(request))? {
            Ok(()) => Verdict::Stored(expected),
            Err(error @ Error::OutOfOrderSequence { .. }) => {
                Verdict::OutOfSequence(passing(error_code::OUT_OF_ORDER_SEQUENCE_NUMBER, error))
            }
            Err(error @ (Error::NotCoordinator { .. } | Error::UnknownTopic { .. } | Error::Timeout { .. })) => {
                Verdict::Failed(passing(error_code::code(&error), error))
            }
            Err(error) => Verdict::Refused(error),
        })
    }
}

/// Requests a producer ID.
///
/// A broker that cannot store its next block of IDs tells Kafka's clients to retry. In a cluster, another node may
/// succeed. A standalone Headwater broker is asked again through Native, which returns the reason.
pub(super) fn new_producer_id(client: &mut Client, is_standalone: bool) -> Result<ProducerId, ClientError> {
    let refusal = match client.new_producer_id() {
        Err(error) if is_standalone && error.code() == Some(error_code::COORDINATOR_LOAD_IN_PROGRESS) => error,
        outcome => return outcome,
    };
    match client.native(None, &NativeRequest::Producer(ProducerRequest::NewId))? {
        Ok(id) => Ok(ProducerId { id, epoch: 0 }),
        Err(error) if error.is_full() => {
            let (reason, what) = (error.to_string(), "requesting a producer ID".into());
            Err(ClientError::refused(error_code::KAFKA_STORAGE_ERROR, Some(&reason), what))
        }
        Err(_) => Err(refusal),
    }
}

/// Returns the error for a send to `place`, if `refusal` says that the broker's disk is full. The protocol has one code
/// for a full disk and a failed one, and no room for the sizes.
pub(super) fn full_disk(place: &Place, refusal: &ClientError) -> Option<Error> {
    let ClientError::Refused { code, reason, .. } = refusal else { return None };
    (code.0 == error_code::KAFKA_STORAGE_ERROR && reason.starts_with(STORAGE_FULL))
        .then(|| Error::io("append", format!("{} on the broker", place.name), std::io::ErrorKind::StorageFull.into()))
}

fn verdict(
    connector: &Connector,
    place: &Place,
    batch: &Queued<Batch>,
    result: &PartitionProduceResponse<'_>,
) -> Verdict {
    use error_code::{
        CORRUPT_MESSAGE, DUPLICATE_SEQUENCE_NUMBER, INVALID_PRODUCER_EPOCH, INVALID_RECORD, INVALID_TIMESTAMP,
        MESSAGE_TOO_LARGE, NONE, OUT_OF_ORDER_SEQUENCE_NUMBER, RECORD_LIST_TOO_LARGE, TOPIC_AUTHORIZATION_FAILED,
        UNKNOWN_PRODUCER_ID,
    };
    let (code, reason) = (result.error_code, result.error_message.as_deref());
    if matches!(code, NONE | DUPLICATE_SEQUENCE_NUMBER) {
        return Verdict::Stored(result.base_offset.try_into().unwrap_or(0));
    }
    let error = ClientError::refused(code, reason, format!("records for {} were rejected", place.name));
    // A full cluster may still apply an earlier attempt, so that batch is retried, and can only time out.
    if let Some(full) = full_disk(place, &error).filter(|_| !batch.is_in_doubt) {
        return Verdict::Refused(full);
    }
    Verdict::Refused(match code {
        INVALID_PRODUCER_EPOCH if let (true, Ok(header)) = (batch.is_named, BatchHeader::parse(batch.bytes())) => {
            // The response does not tell the current epoch. It is at least the next one.
            let (producer_id, epoch) = (header.producer_id, header.producer_epoch);
            Error::ProducerFenced { producer_id, epoch, current: epoch.saturating_add(1) }
        }
        OUT_OF_ORDER_SEQUENCE_NUMBER | UNKNOWN_PRODUCER_ID | INVALID_PRODUCER_EPOCH if !batch.is_named => {
            return Verdict::OutOfSequence(error);
        }
        TOPIC_AUTHORIZATION_FAILED => connector.denied(Operation::Write, &Resource::topic(place.name.topic.as_str())),
        MESSAGE_TOO_LARGE | RECORD_LIST_TOO_LARGE => {
            return Verdict::TooLarge(Error::InvalidRecord { what: error.to_string() });
        }
        CORRUPT_MESSAGE | INVALID_RECORD | INVALID_TIMESTAMP => Error::InvalidRecord { what: error.to_string() },
        _ if error.is_retriable() => return Verdict::Failed(error),
        _ => connector.error(error),
    })
}
