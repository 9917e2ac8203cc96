//! Fetch requests to several leaders at once, and the decoding of the batches that they return.

use std::time::Duration;

use super::Client;
use super::connection::RawResponse;
use super::error::ClientError;
use super::isolation::{AbortedBatches, wire_value};
use crate::batch::header::{MAGIC, MAGIC_AT};
use crate::batch::{BatchError, BatchView, Compression, compression};
use crate::common::record::RecordView;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicId, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use crate::wire::protocol::wire::Records;

/// Maximum size of a Fetch response in bytes. `PARTITION_BYTES` is the limit per partition. A broker exceeds both for a
/// first batch that is larger.
const FETCH_BYTES: i32 = 16 << 20;
const PARTITION_BYTES: i32 = 1 << 20;
/// The first version of Fetch that names topics by ID.
const TOPIC_IDS_FROM: i16 = 13;

/// The batches that a broker has returned for one partition.
pub(crate) struct Fetched {
    place: TopicPartition,
    /// The offset up to which a consumer of committed records could read when the broker responded, if it has told.
    pub(crate) stable_end: Option<Offset>,
    /// The end of the acknowledged records, if the broker has told. An open transaction keeps `stable_end` below it.
    pub(crate) high_watermark: Option<Offset>,
    /// The batches that have not been visited.
    batches: Records,
    aborted: AbortedBatches,
}

/// The reason why [`Fetched::visit_batch`] has not finished a batch.
pub(crate) enum VisitError<E> {
    /// The batch cannot be decoded. The code is `CORRUPT_MESSAGE` if its checksum is wrong, `INVALID_RECORD` if its
    /// records are at fault, and `UNSUPPORTED_FOR_MESSAGE_FORMAT` if not even its header can be read.
    Unreadable(ClientError),
    /// The error of the caller's function.
    Visitor(E),
}

/// A partition in a Fetch request.
struct Wanted<'a> {
    /// The position in the caller's list.
    index: usize,
    place: &'a TopicPartition,
    topic_id: [u8; 16],
    offset: Offset,
}

impl Client {
    /// Fetches the partitions `from` at their offsets, and returns a result for each, in the same order. Each leader waits
    /// up to `wait` if it has no records. It fills its response in the order of `from`.
    ///
    /// A broker that knows topic IDs refuses a partition whose topic does not have the given ID, unless that is zero.
    pub(crate) fn fetch_partitions(
        &mut self,
        from: &[(TopicPartition, TopicId, Offset)],
        wait: Duration,
    ) -> Vec<Result<Fetched, ClientError>> {
        let mut by_leader: SortedMap<i32, Vec<Wanted<'_>>> = SortedMap::new();
        let mut results = SortedMap::new();
        for (index, (place, topic_id, offset)) in from.iter().enumerate() {
            match self.leader(place) {
                Ok(leader) => {
                    let topic_id = topic_id.0.to_be_bytes();
                    by_leader.entry(leader).or_default().push(Wanted { index, place, topic_id, offset: *offset });
                }
                Err(error) => return from.iter().map(|_| Err(error.duplicate())).collect(),
            }
        }
        let mut tickets = Vec::new();
        for (leader, wanted) in &by_leader {
            let request = FetchRequest {
                max_wait_ms: i32::try_from(wait.as_millis()).unwrap_or(i32::MAX).min(self.broker_timeout_ms()),
                min_bytes: 1,
                max_bytes: FETCH_BYTES,
                isolation_level: wire_value(self.isolation_level),
                topics: wanted.chunk_by(|one, next| one.place.topic == next.place.topic).map(topic_of).collect(),
                ..Default::default()
            };
            let has_ids = wanted.iter().all(|wanted| wanted.topic_id != [0; 16]);
            tickets.push(self.submit(*leader, &request, if has_ids { TOPIC_IDS_FROM } else { TOPIC_IDS_FROM - 1 }));
        }
        for (ticket, wanted) in tickets.into_iter().zip(by_leader.values()) {
            let answer = ticket.and_then(|ticket| self.collect(ticket));
            if let Err(error) = answer.and_then(|answer| read_response(&answer, wanted, &mut results)) {
                results.extend(wanted.iter().map(|wanted| (wanted.index, Err(error.duplicate()))));
            }
        }
        results.into_values().collect()
    }
}

fn topic_of<'a>(wanted: &[Wanted<'a>]) -> FetchTopic<'a> {
    let partition = |wanted: &Wanted<'_>| FetchPartition {
        partition: wanted.place.partition.cast_signed(),
        fetch_offset: wanted.offset.cast_signed(),
        partition_max_bytes: PARTITION_BYTES,
        ..Default::default()
    };
    let (topic, topic_id) = (wanted[0].place.topic.as_str().into(), wanted[0].topic_id);
    FetchTopic { topic, topic_id, partitions: wanted.iter().map(partition).collect(), ..Default::default() }
}

/// Adds the result of each partition in `wanted` to `results`.
fn read_response(
    answer: &RawResponse,
    wanted: &[Wanted<'_>],
    results: &mut SortedMap<usize, Result<Fetched, ClientError>>,
) -> Result<(), ClientError> {
    let response: FetchResponse<'_> = answer.read()?;
    ClientError::check(response.error_code, None, || "reading".into())?;
    let mut returned = SortedMap::new();
    for topic in &response.responses {
        let key = if answer.version >= TOPIC_IDS_FROM { &topic.topic_id } else { topic.topic.as_bytes() };
        returned.extend(topic.partitions.iter().map(|data| ((key, data.partition_index.cast_unsigned()), data)));
    }
    for Wanted { index, place, topic_id, .. } in wanted {
        let key = if answer.version >= TOPIC_IDS_FROM { topic_id } else { place.topic.as_str().as_bytes() };
        let fetched = match returned.get(&(key, place.partition)) {
            Some(data) => ClientError::check(data.error_code, None, || place.to_string()).map(|()| {
                let end = if data.last_stable_offset >= 0 { data.last_stable_offset } else { data.high_watermark };
                let (stable_end, batches) = (end.try_into().ok(), data.records.clone());
                let (high_watermark, aborted) = (data.high_watermark.try_into().ok(), AbortedBatches::of(data));
                Fetched { place: (*place).clone(), stable_end, high_watermark, batches, aborted }
            }),
            // A broker that throttles a client responds without any partitions.
            None => {
                let (stable_end, high_watermark, batches, aborted) = Default::default();
                Ok(Fetched { place: (*place).clone(), stable_end, high_watermark, batches, aborted })
            }
        };
        results.insert(*index, fetched);
    }
    Ok(())
}

impl Fetched {
    /// Calls `see` for the records of the next batch from offset `position` on, unless their transaction was aborted, and
    /// advances `position` past them. The flag marks the batch's last record. Returns `false` if there was no further batch.
    ///
    /// # Errors
    /// [`VisitError`]. `position` is then just after the last record that `see` accepted.
    pub(crate) fn visit_batch<E>(
        &mut self,
        position: &mut Offset,
        see: &mut dyn FnMut(RecordView<'_>, bool) -> Result<(), E>,
    ) -> Result<bool, VisitError<E>> {
        let (place, from) = (&self.place, *position);
        let refuse = |code, error: BatchError| {
            let what = format!("cannot read {place} from offset {from}");
            VisitError::Unreadable(ClientError::refused(code, Some(&error.to_string()), what))
        };
        let unsupported = |error| refuse(error_code::UNSUPPORTED_FOR_MESSAGE_FORMAT, error);
        let unreadable = |error| refuse(error_code::INVALID_RECORD, error);
        // The decoder puts all batches of a partition into one piece.
        let bytes = self.batches.iter().next().unwrap_or_default();
        let batch = match (BatchView::parse(bytes), bytes.get(MAGIC_AT).map(|magic| magic.cast_signed())) {
            // A message in the format of Kafka 0.10 can be shorter than a batch header.
            (_, Some(magic)) if magic != MAGIC => return Err(unsupported(BatchError::UnknownMagic(magic))),
            // The last batch may be truncated. The next fetch returns it again.
            (Err(BatchError::Truncated { .. }), _) => return Ok(false),
            (batch, _) => batch.map_err(unsupported)?,
        };
        // librdkafka's mock cluster writes transaction markers without a checksum.
        if !(batch.header().is_control() && batch.header().crc == 0) {
            batch.verify().map_err(|error| refuse(error_code::CORRUPT_MESSAGE, error))?;
        }
        if !self.aborted.contains(&batch) {
            let inflated = match batch.header().compression() {
                Compression::None => None,
                _ => Some(compression::inflate(&batch).map_err(unreadable)?),
            };
            let plain = inflated.as_deref().map_or(Ok(batch), BatchView::parse).map_err(unreadable)?;
            let mut records = plain.records_from(*position);
            while let Some(record) = records.next() {
                let record = record.map_err(unreadable)?;
                see(record, records.rest().is_empty()).map_err(VisitError::Visitor)?;
                *position = record.offset() + 1;
            }
        }
        *position = batch.header().end_offset().max(*position);
        self.batches.advance(batch.bytes().len());
        Ok(true)
    }

    /// Removes the next batch without decoding its records, and returns its last offset and its bytes.
    pub(crate) fn skip_batch(&mut self) -> Option<(Offset, Vec<u8>)> {
        let batch = BatchView::parse(self.batches.iter().next()?).ok()?;
        let skipped = (batch.header().last_offset(), batch.bytes().to_vec());
        self.batches.advance(skipped.1.len());
        Some(skipped)
    }
}
