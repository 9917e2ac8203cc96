//! What the results of Produce requests and conditional appends mean for a remote broker's producers.

use super::connector::Connector;
use crate::batch::header::BatchHeader;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::error::Error;
use crate::common::types::Offset;
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::Place;
use crate::remote::client::send::batch::Batch;
use crate::remote::client::send::partition_queue::Verdict;
use crate::remote::client::send::request::{BatchResult, Outgoing};
use crate::remote::client::send::send_queue::Queued;
use crate::remote::client::transaction::ProducerId;
use crate::wire::native::NativeRequest;
use crate::wire::native::producers::ProducerRequest;
use crate::wire::protocol::error_code;

/// The start of the message of [`Error::StorageFull`], which a Headwater broker puts into its response.
const STORAGE_FULL: &str = "no space left for ";
/// The words before the sizes in that message, if a check for space has refused the write.
const SIZES: &str = ": the write needs ";

/// Sends the only batch, which must start at `expected`, and waits for its verdict.
pub(super) fn append_at(client: &mut Client, outgoing: &Outgoing, expected: Offset) -> Result<Verdict, ClientError> {
    let (place, batch) = &outgoing.batches[0];
    let (count, max_timestamp) =
        (batch.count, BatchHeader::parse(batch.bytes()).map_or(0, |header| header.max_timestamp.0));
    let (place, bytes) = ((place.topic_id, place.name.partition), batch.bytes().to_vec().into());
    let batch = PartitionBatch { place, count, max_timestamp, batch: bytes };
    let request = ProducerRequest::AppendAt { batch, expected, is_durable: outgoing.is_durable };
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
/// for a full disk and a failed one, so this and the sizes come from the message.
pub(super) fn full_disk(place: &Place, refusal: &ClientError) -> Option<Error> {
    let ClientError::Refused { code, reason, .. } = refusal else { return None };
    if code.0 != error_code::KAFKA_STORAGE_ERROR || !reason.starts_with(STORAGE_FULL) {
        return None;
    }
    let path = std::path::PathBuf::from(format!("{} on the broker", place.name));
    let sizes = reason.rsplit_once(SIZES).map_or("", |(_, sizes)| sizes);
    Some(match Vec::from_iter(sizes.split(' ').filter_map(|word| word.parse().ok()))[..] {
        [needed, budget, free] if sizes.contains("disk budget") => {
            Error::StorageFull { path, free, needed, min_free: 0, budget: Some(budget) }
        }
        [needed, min_free, free] => Error::StorageFull { path, free, needed, min_free, budget: None },
        _ => Error::io("append", path, std::io::ErrorKind::StorageFull.into()),
    })
}

/// Returns the verdict on a batch, with the errors that a local broker would have.
pub(super) fn verdict(connector: &Connector, place: &Place, batch: &Queued<Batch>, result: BatchResult) -> Verdict {
    use error_code::{CORRUPT_MESSAGE, INVALID_PRODUCER_EPOCH, TOPIC_AUTHORIZATION_FAILED};
    let error = match result.map_or_else(|refusal| refusal.into_verdict(), Verdict::Stored) {
        Verdict::OutOfSequence(error) if batch.is_named => error,
        Verdict::Failed(error) => error,
        verdict => return verdict,
    };
    // A full cluster may still apply an earlier attempt, so that batch is retried, and can only time out.
    if let Some(full) = full_disk(place, &error).filter(|_| !batch.is_in_doubt) {
        return Verdict::Refused(full);
    }
    Verdict::Refused(match error.code() {
        Some(INVALID_PRODUCER_EPOCH) if let Ok(header) = BatchHeader::parse(batch.bytes()) => {
            // The response does not tell the current epoch. It is at least the next one.
            let (producer_id, epoch) = (header.producer_id, header.producer_epoch);
            Error::ProducerFenced { producer_id, epoch, current: epoch.saturating_add(1) }
        }
        Some(TOPIC_AUTHORIZATION_FAILED) => {
            connector.denied(Operation::Write, &Resource::topic(place.name.topic.as_str()))
        }
        Some(CORRUPT_MESSAGE) => {
            return Verdict::Invalid(Error::InvalidRecord { what: error.to_string() }, Default::default());
        }
        _ if error.is_retriable() => return Verdict::Failed(error),
        _ => connector.error(error),
    })
}
