//! Client calls that produce and fetch record batches.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::Client;
use super::connection::{ClientError, RawResponse};
use super::isolation::{AbortedBatches, wire_value};
use crate::batch::{BatchBuilder, BatchView, Compression, ProducerStamp, compression, encoded_len};
use crate::clients::producer::{KeyPartitioner, Partitioner, RecordMetadata};
use crate::common::config::Acks;
use crate::common::record::{Record, RecordView};
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};
use crate::kafka::protocol::messages::produce::{
    PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData,
};
use crate::kafka::protocol::messages::producers::{InitProducerIdRequest, InitProducerIdResponse};
use crate::platform::time::Clock;

/// Maximum size of a produced batch in bytes, even if the topic allows more.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The timeout of a Produce request, in milliseconds.
const PRODUCE_TIMEOUT_MS: i32 = 30_000;
/// Maximum size of a Fetch response in bytes. `PARTITION_BYTES` is the limit per partition.
const FETCH_BYTES: i32 = 16 << 20;
const PARTITION_BYTES: i32 = 1 << 20;

/// The next offset to fetch in each partition.
pub type Positions = BTreeMap<TopicPartition, Offset>;

/// An encoded record batch that is ready to produce, with the index of each of its records in the caller's record list.
#[derive(Debug)]
struct Packed {
    records: Vec<usize>,
    bytes: Vec<u8>,
}

/// The progress of one send of several records to a topic. If `Client::send` fails, pass it the same `Sending` again to
/// retry without storing duplicates.
#[derive(Debug)]
pub struct Sending<'a> {
    topic: &'a TopicName,
    acks: Acks,
    records: &'a [Record<'a>],
    /// The records that are not in a batch yet, by partition, as indexes into the caller's record list. `None` until
    /// the topic's partition count is known.
    waiting: Option<BTreeMap<PartitionId, VecDeque<usize>>>,
    /// Each partition's next batch. It is resent unchanged until it is acknowledged, so the broker can deduplicate it.
    packed: BTreeMap<PartitionId, Packed>,
    sent: Vec<RecordMetadata>,
}

impl<'a> Sending<'a> {
    /// Prepares `records` for [`Client::send`], with the given acks level.
    pub fn new(topic: &'a TopicName, acks: Acks, records: &'a [Record<'a>]) -> Self {
        let sent = vec![RecordMetadata { partition: 0, offset: 0 }; records.len()];
        Self { topic, acks, records, waiting: None, packed: BTreeMap::new(), sent }
    }

    /// Returns the partition and offset of each record, in input order. Valid only after a successful send.
    pub fn into_metadata(self) -> Vec<RecordMetadata> {
        self.sent
    }
}

/// The idempotent producer's state: its ID, its epoch and the next sequence number of each partition.
#[derive(Debug)]
pub(super) struct ProducerSequences {
    id: i64,
    epoch: i16,
    next: BTreeMap<(TopicId, PartitionId), i32>,
}

impl ProducerSequences {
    /// Returns the producer ID, epoch and base sequence number for a partition's next batch. Advances the sequence
    /// number by `records`.
    fn stamp(&mut self, place: (TopicId, PartitionId), records: usize) -> ProducerStamp {
        let next = self.next.entry(place).or_default();
        let base_sequence = *next;
        // Sequence numbers wrap from `i32::MAX` to 0.
        *next = next.wrapping_add(records as i32) & i32::MAX;
        ProducerStamp { id: self.id, epoch: self.epoch, base_sequence }
    }
}

impl Client {
    /// Sends records and blocks until the broker has acknowledged all of them.
    ///
    /// # Errors
    /// [`ClientError`]; some records may have been stored. If the error is [retriable](ClientError::may_pass), pass the
    /// same [`Sending`] again, and each record is stored exactly once.
    pub fn send(&mut self, sending: &mut Sending<'_>) -> Result<(), ClientError> {
        let sent = self.send_remaining(sending);
        if sent.as_ref().is_err_and(|error| !error.may_pass()) {
            // The rejected batch leaves a gap in the sequence numbers, so start again with a new producer ID.
            self.numbering = None;
        }
        sent
    }

    fn send_remaining(&mut self, sending: &mut Sending<'_>) -> Result<(), ClientError> {
        let Sending { topic, records, .. } = *sending;
        if sending.acks == Acks::Replicated {
            self.check_cluster()?;
        }
        let limit = self.batch_bytes(topic)?;
        if sending.waiting.is_none() {
            sending.waiting = Some(self.spread(topic, records)?);
        }
        loop {
            let id = self.topic_metadata(topic)?.id;
            let numbering = self.numbering()?;
            // A request may have one batch for each partition.
            for (partition, queue) in sending.waiting.iter_mut().flatten() {
                if !queue.is_empty() && !sending.packed.contains_key(partition) {
                    let (mut batch, packed) = pack(queue, records, limit)?;
                    batch.stamp(numbering.stamp((id, *partition), packed.len()));
                    sending.packed.insert(*partition, Packed { records: packed, bytes: batch.take() });
                }
            }
            if sending.packed.is_empty() {
                return Ok(());
            }
            self.produce(sending)?;
        }
    }

    /// Chooses a partition of `topic` for each record, and returns the indexes into `records`, grouped by partition.
    fn spread(
        &mut self,
        topic: &TopicName,
        records: &[Record<'_>],
    ) -> Result<BTreeMap<PartitionId, VecDeque<usize>>, ClientError> {
        let partitions = self.topic_metadata(topic)?.leaders.len().max(1) as PartitionId;
        let sticky = self.sent % partitions;
        self.sent = self.sent.wrapping_add(1);
        let mut spread: BTreeMap<PartitionId, VecDeque<usize>> = BTreeMap::new();
        for (at, record) in records.iter().enumerate() {
            let chosen = record.partition.or_else(|| KeyPartitioner.partition(topic, record, partitions));
            spread.entry(chosen.unwrap_or(sticky)).or_default().push_back(at);
        }
        Ok(spread)
    }

    /// Returns the idempotent producer's state, requesting a producer ID on first use.
    fn numbering(&mut self) -> Result<&mut ProducerSequences, ClientError> {
        if self.numbering.is_none() {
            let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
            let answer = self.request(None, &request, 4)?;
            let given: InitProducerIdResponse<'_> = answer.read()?;
            ClientError::check(given.error_code, None, || "requesting a producer ID".into())?;
            let numbering =
                ProducerSequences { id: given.producer_id, epoch: given.producer_epoch, next: BTreeMap::new() };
            self.numbering = Some(numbering);
        }
        Ok(self.numbering.as_mut().expect("it was just set"))
    }

    /// Sends each partition's next batch in `sending` to the partition's leader, and stores the offsets of the
    /// acknowledged records in `sending`.
    fn produce(&mut self, sending: &mut Sending<'_>) -> Result<(), ClientError> {
        let Sending { topic, acks, packed, sent, .. } = sending;
        let leaders = &self.topic_metadata(topic)?.leaders;
        let mut by_leader: BTreeMap<i32, Vec<PartitionId>> = BTreeMap::new();
        for partition in packed.keys() {
            let leader = leaders.get(*partition as usize).copied().unwrap_or(-1);
            by_leader.entry(leader).or_default().push(*partition);
        }
        for (leader, partitions) in by_leader {
            let data = partitions.iter().filter_map(|partition| packed.get_key_value(partition));
            let data = data.map(|(partition, batch)| PartitionProduceData {
                index: partition.cast_signed(),
                records: Some(&batch.bytes),
                ..Default::default()
            });
            let partition_data = data.collect();
            let request = ProduceRequest {
                acks: if *acks != Acks::Appended { -1 } else { 1 },
                timeout_ms: PRODUCE_TIMEOUT_MS,
                topic_data: vec![TopicProduceData {
                    name: topic.as_str().into(),
                    partition_data,
                    ..Default::default()
                }],
                ..Default::default()
            };
            let answer = self.request(Some(leader), &request, 9)?;
            let response: ProduceResponse<'_> = answer.read()?;
            let mut refused = Ok(());
            for stored in response.responses.iter().flat_map(|topic| &topic.partition_responses) {
                let partition = stored.index.cast_unsigned();
                let outcome = ClientError::check(stored.error_code, stored.error_message.as_deref(), || {
                    format!("records for {topic}-{partition} were rejected")
                });
                if outcome.is_err() {
                    refused = refused.and(outcome);
                    continue;
                }
                let batch = packed.remove(&partition);
                let batch =
                    batch.ok_or_else(|| answer.unexpected(format!("unrequested result for {topic}-{partition}")))?;
                for (offset, record) in (stored.base_offset.cast_unsigned()..).zip(batch.records) {
                    sent[record] = RecordMetadata { partition, offset };
                }
            }
            refused?;
        }
        Ok(())
    }

    /// Returns the maximum batch size for a topic, in bytes.
    fn batch_bytes(&mut self, topic: &TopicName) -> Result<usize, ClientError> {
        if let Some(bytes) = self.topic_metadata(topic)?.batch_bytes {
            return Ok(bytes);
        }
        let settings = self.settings(topic.as_str())?;
        let limit =
            settings.iter().find(|(name, _)| name == "max.message.bytes").and_then(|(_, bytes)| bytes.parse().ok());
        let bytes = BATCH_BYTES_MAX.min(limit.unwrap_or(BATCH_BYTES_MAX));
        self.topic_metadata(topic)?.batch_bytes = Some(bytes);
        Ok(bytes)
    }

    /// Fetches the records at `positions`, calls `see` for each one, and advances the positions. Waits up to `wait` if
    /// no records are available.
    ///
    /// # Errors
    /// [`ClientError`], or the error from `see`. The positions are then just after the last record that `see` accepted.
    pub fn fetch<E: From<ClientError>>(
        &mut self,
        positions: &mut Positions,
        wait: Duration,
        see: &mut dyn FnMut(&TopicPartition, RecordView<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut by_leader: BTreeMap<i32, Vec<(TopicPartition, Offset)>> = BTreeMap::new();
        for (place, offset) in &*positions {
            let leader =
                self.topic_metadata(&place.topic)?.leaders.get(place.partition as usize).copied().unwrap_or(-1);
            by_leader.entry(leader).or_default().push((place.clone(), *offset));
        }
        let wait = wait / u32::try_from(by_leader.len().max(1)).unwrap_or(u32::MAX);
        for (leader, wanted) in by_leader {
            // `wanted` is sorted, so the partitions of a topic are adjacent.
            let topics = wanted.chunk_by(|(one, _), (next, _)| one.topic == next.topic).map(topic_of).collect();
            let request = FetchRequest {
                max_wait_ms: i32::try_from(wait.as_millis()).unwrap_or(i32::MAX),
                min_bytes: 1,
                max_bytes: FETCH_BYTES,
                isolation_level: wire_value(self.isolation_level),
                topics,
                ..Default::default()
            };
            let answer = self.request(Some(leader), &request, 12)?;
            let response: FetchResponse<'_> = answer.read()?;
            ClientError::check(response.error_code, None, || "reading".into())?;
            for topic in response.responses {
                let name = TopicName::new(&topic.topic).map_err(|e| answer.unexpected(e.to_string()))?;
                for data in topic.partitions {
                    let place = TopicPartition { topic: name.clone(), partition: data.partition_index.cast_unsigned() };
                    let position = positions.get_mut(&place);
                    let position = position.ok_or_else(|| answer.unexpected(format!("unrequested {place}")))?;
                    visit_records(&answer, &place, &data, position, see)?;
                }
            }
        }
        Ok(())
    }
}

/// Builds a record batch of up to `limit` bytes, with at least one record. `queue` holds indexes into `records`, and is
/// consumed from the front. Returns the batch and the indexes of its records.
fn pack(
    queue: &mut VecDeque<usize>,
    records: &[Record<'_>],
    limit: usize,
) -> Result<(BatchBuilder, Vec<usize>), ClientError> {
    let (mut batch, mut packed, now) = (BatchBuilder::new(), Vec::new(), Clock::system().now());
    while let Some(at) = queue.front() {
        let record = &records[*at];
        if !batch.is_empty() && batch.len() + encoded_len(record) > limit {
            break;
        }
        if let Err(error) = batch.push(record, now) {
            let what = || "a record cannot be sent".into();
            ClientError::check(error_code::MESSAGE_TOO_LARGE, Some(&error.to_string()), what)?;
        }
        packed.extend(queue.pop_front());
    }
    Ok((batch, packed))
}

fn topic_of(places: &[(TopicPartition, Offset)]) -> FetchTopic<'static> {
    let partition = |(place, offset): &(TopicPartition, Offset)| FetchPartition {
        partition: place.partition.cast_signed(),
        fetch_offset: offset.cast_signed(),
        partition_max_bytes: PARTITION_BYTES,
        ..Default::default()
    };
    let name = places.first().map(|(place, _)| place.topic.to_string()).unwrap_or_default();
    FetchTopic { topic: name.into(), partitions: places.iter().map(partition).collect(), ..Default::default() }
}

/// Calls `see` for each record in `data`, one partition's part of a Fetch response, starting at offset `position`.
/// Advances `position` past the visited records.
fn visit_records<E: From<ClientError>>(
    answer: &RawResponse,
    place: &TopicPartition,
    data: &PartitionData<'_>,
    position: &mut Offset,
    see: &mut dyn FnMut(&TopicPartition, RecordView<'_>) -> Result<(), E>,
) -> Result<(), E> {
    ClientError::check(data.error_code, None, || place.to_string())?;
    let bytes = data.records.to_vec();
    let (mut rest, mut aborted) = (&bytes[..], AbortedBatches::of(data));
    // The last batch may be truncated. The next fetch returns it again.
    while let Ok(batch) = BatchView::parse(rest) {
        rest = &rest[batch.bytes().len()..];
        let strange = |error| answer.unexpected(format!("a batch of {place}: {error}"));
        batch.verify().map_err(strange)?;
        if aborted.contains(&batch) {
            *position = batch.header().end_offset().max(*position);
            continue;
        }
        let inflated = match batch.header().compression() {
            Compression::None => None,
            _ => Some(compression::inflate(&batch).map_err(strange)?),
        };
        let plain = inflated.as_deref().map_or(Ok(batch), BatchView::parse).map_err(strange)?;
        for record in plain.records_from(*position) {
            let record = record.map_err(strange)?;
            see(place, record)?;
            *position = record.offset() + 1;
        }
        *position = batch.header().end_offset().max(*position);
    }
    Ok(())
}
