//! Turns batches into a Produce request, and its response into a result for each batch.

use super::batch::Batch;
use super::partition_queue::{PartitionQueue, Verdict};
use super::send_queue::{Queued, Sequence};
use crate::batch::Compression;
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::Offset;
use crate::remote::client::connection::RawResponse;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::Place;
use crate::remote::client::{Client, Ticket};
use crate::wire::protocol::error_code::{
    CORRUPT_MESSAGE, DUPLICATE_SEQUENCE_NUMBER, INVALID_PRODUCER_EPOCH, INVALID_RECORD, INVALID_TIMESTAMP,
    MESSAGE_TOO_LARGE, NONE, OUT_OF_ORDER_SEQUENCE_NUMBER, RECORD_LIST_TOO_LARGE, UNKNOWN_PRODUCER_ID,
};
use crate::wire::protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
};

/// The first version of Produce that names topics by ID, so that no batch reaches a recreated topic. Kafka has it from 4.1.
const TOPIC_IDS_FROM: i16 = 13;
/// The version for other brokers. The later ones add nothing that this client uses.
const TOPIC_NAMES_VERSION: i16 = 9;
/// The first version of Produce that has the error `INVALID_RECORD`.
const INVALID_RECORD_FROM: i16 = 8;

/// The batches of one request, at most one per partition.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) batches: Vec<(Place, Queued<Batch>)>,
    /// Whether the broker responds only when the batches are durable.
    pub(crate) is_durable: bool,
    /// The number of bytes that further batches may have.
    room: usize,
    /// The size above which a batch is split.
    batch_max: usize,
}

/// A batch's base offset, or the reason why the broker has not acknowledged it.
pub(crate) type BatchResult = Result<Offset, Refusal>;

pub(crate) struct Refusal {
    pub(crate) error: ClientError,
    /// The indexes of the records that the broker names as the cause.
    blamed: SortedSet<u32>,
}

impl Outgoing {
    pub(super) fn new(room: usize, batch_max: usize) -> Self {
        Self { batches: Vec::new(), is_durable: false, room, batch_max }
    }

    /// Adds the ready batch of `queue`, if it has one. Returns `false` if there is no room for it. A batch with an expected
    /// offset gets a request of its own.
    pub(crate) fn take_from(&mut self, queue: &mut PartitionQueue) -> bool {
        let name_len = queue.place.name.topic.as_str().len();
        let share = |batch: &Batch| if batch.expected.is_some() { usize::MAX } else { name_len + batch.weight };
        if !self.batches.is_empty() && queue.batches.ready().is_some_and(|batch| share(batch) > self.room) {
            return false;
        }
        if let Some(batch) = queue.take(self.batch_max, self.room) {
            self.room = self.room.saturating_sub(share(&batch));
            self.batches.push((queue.place.clone(), batch));
        }
        true
    }

    /// Encodes and compresses the batches. No lock should be held.
    pub(crate) fn prepare(&mut self, codec: Compression, is_transactional: bool) {
        for (_, Queued { batch, sequence, .. }) in &mut self.batches {
            batch.encode(codec);
            if !batch.is_named {
                sequence.unwrap_or(Sequence::NONE).write_to(batch.bytes_mut(), is_transactional);
            }
        }
        self.batches.sort_by(|one, other| one.0.cmp(&other.0));
    }

    /// Returns the size of the batches before compression.
    pub(super) fn weight(&self) -> usize {
        self.batches.iter().map(|(_, batch)| batch.weight).sum()
    }

    /// Writes the request to `node`, or to the bootstrap node.
    pub(super) fn submit(
        &self,
        client: &mut Client,
        node: Option<i32>,
        transactional_id: Option<&str>,
    ) -> Result<Ticket, ClientError> {
        fn partition((place, batch): &(Place, Queued<Batch>)) -> PartitionProduceData<'_> {
            let (index, records) = (place.name.partition.cast_signed(), Some(batch.bytes()));
            PartitionProduceData { index, records, ..Default::default() }
        }
        let topics = self.batches.chunk_by(|one, next| one.0.has_topic_of(&next.0)).map(|batches| TopicProduceData {
            name: batches[0].0.name.topic.as_str().into(),
            topic_id: batches[0].0.topic_id.0.to_be_bytes(),
            partition_data: batches.iter().map(partition).collect(),
            ..Default::default()
        });
        let request = ProduceRequest {
            transactional_id: transactional_id.map(Into::into),
            acks: if self.is_durable { -1 } else { 1 },
            timeout_ms: client.broker_timeout_ms(),
            topic_data: topics.collect(),
            ..Default::default()
        };
        let has_ids = self.batches.iter().all(|(place, _)| place.has_id())
            && client.version_at::<ProduceRequest<'_>>(node, TOPIC_IDS_FROM)? == TOPIC_IDS_FROM;
        client.submit(node, &request, if has_ids { TOPIC_IDS_FROM } else { TOPIC_NAMES_VERSION })
    }

    /// Returns the result for each batch in `response`, which was decoded from `answer`.
    pub(super) fn results(
        &self,
        answer: &RawResponse,
        response: &ProduceResponse<'_>,
    ) -> Result<Vec<BatchResult>, ClientError> {
        let has_ids = answer.version >= TOPIC_IDS_FROM;
        let mut results = SortedMap::new();
        for topic in &response.responses {
            let key = if has_ids { &topic.topic_id } else { topic.name.as_bytes() };
            results.extend(topic.partition_responses.iter().map(|it| ((key, it.index.cast_unsigned()), it)));
        }
        let find = |(place, batch): &(Place, Queued<Batch>)| {
            let id = place.topic_id.0.to_be_bytes();
            let key = if has_ids { &id } else { place.name.topic.as_str().as_bytes() };
            let result = results.get(&(key, place.name.partition));
            let result = result.ok_or_else(|| answer.unexpected(format!("no result for {}", place.name)))?;
            Ok(result_of(place, batch, result, answer.version))
        };
        self.batches.iter().map(find).collect()
    }
}

fn result_of(place: &Place, batch: &Batch, result: &PartitionProduceResponse<'_>, version: i16) -> BatchResult {
    match result.error_code {
        NONE | DUPLICATE_SEQUENCE_NUMBER => Ok(result.base_offset.try_into().unwrap_or(0)),
        CORRUPT_MESSAGE if version < INVALID_RECORD_FROM && batch.lacks_key() => {
            let reason = "CORRUPT_MESSAGE, with which this broker refuses a record without a key for a compacted topic";
            Err(Refusal::new(place, INVALID_RECORD, Some(reason)))
        }
        MESSAGE_TOO_LARGE if batch.count == 1 && result.error_message.is_none() => {
            let size = batch.bytes().len();
            let reason = format!(
                "a record is larger than max.message.bytes of its topic (MESSAGE_TOO_LARGE); it has {size} bytes"
            );
            Err(Refusal::new(place, MESSAGE_TOO_LARGE, Some(&reason)))
        }
        code => {
            let indexes = result.record_errors.iter().map(|record| record.batch_index.cast_unsigned());
            let blamed = indexes.filter(|index| *index < batch.count).collect();
            Err(Refusal { blamed, ..Refusal::new(place, code, result.error_message.as_deref()) })
        }
    }
}

impl Refusal {
    pub(super) fn new(place: &Place, code: i16, reason: Option<&str>) -> Self {
        let error = ClientError::refused(code, reason, format!("records for {} were rejected", place.name));
        Self { error, blamed: SortedSet::new() }
    }

    /// Returns what the refusal means for any producer.
    pub(crate) fn into_verdict(self) -> Verdict {
        let invalid = || Error::InvalidRecord { what: self.error.to_string() };
        match self.error.code() {
            Some(OUT_OF_ORDER_SEQUENCE_NUMBER | UNKNOWN_PRODUCER_ID | INVALID_PRODUCER_EPOCH) => {
                Verdict::OutOfSequence(self.error)
            }
            Some(MESSAGE_TOO_LARGE | RECORD_LIST_TOO_LARGE) => Verdict::TooLarge(invalid()),
            Some(INVALID_RECORD | INVALID_TIMESTAMP) => Verdict::Invalid(invalid(), self.blamed),
            _ => Verdict::Failed(self.error),
        }
    }
}
