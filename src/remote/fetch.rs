//! Fetch and ListOffsets requests, and the checks of what they return.

use std::ops::Range;
use std::time::Duration;

use super::fetch_session::{Changes, FetchSession};
use super::leaders::Place;
use crate::batch::header::{MAGIC, MAGIC_AT, reseal};
use crate::batch::{BatchError, BatchView};
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::log::proxy::Received;
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, ForgottenTopic, PartitionData,
};
use crate::wire::protocol::messages::offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic,
};

/// The size limit of a response. A broker exceeds it for a first batch that is larger.
const RESPONSE_BYTES: i32 = 8 << 20;
/// The first version of Fetch that names topics by ID.
const TOPIC_IDS_FROM: i16 = 13;
/// The timestamps with which ListOffsets asks for the log start offset and the log end offset.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;

/// What a broker has returned for one partition.
#[derive(Clone)]
pub(super) struct Fetched {
    pub(super) log: Range<Offset>,
    /// The offset after the last batch, or the requested offset if there is none.
    pub(super) next: Offset,
    pub(super) batches: Vec<Received>,
}

/// The result for one partition. It is `None` if the broker has left the partition out, because it throttles the client.
pub(super) type Outcome = Option<Result<Fetched, ClientError>>;

/// Fetches up to `bytes` from each of `wanted`, which are different partitions of the leader `node`. The leader waits up
/// to `wait` if it has no records.
///
/// The records of open and aborted transactions are included, because the reader's own filter needs their markers.
pub(super) fn fetch(
    client: &mut Client,
    session: &mut FetchSession,
    node: Option<i32>,
    wanted: &[(&Place, Offset)],
    bytes: usize,
    wait: Duration,
) -> Result<Vec<Outcome>, ClientError> {
    use error_code::{FETCH_SESSION_ID_NOT_FOUND, FETCH_SESSION_TOPIC_ID_ERROR, INVALID_FETCH_SESSION_EPOCH};
    const SESSION_ERRORS: [i16; 3] =
        [FETCH_SESSION_ID_NOT_FOUND, INVALID_FETCH_SESSION_EPOCH, FETCH_SESSION_TOPIC_ID_ERROR];
    let mut attempt = || fetch_once(client, session, node, wanted, bytes, wait).inspect_err(|_| session.restart());
    match attempt() {
        Err(error) if error.code().is_some_and(|code| SESSION_ERRORS.contains(&code)) => attempt(),
        outcomes => outcomes,
    }
}

fn fetch_once(
    client: &mut Client,
    session: &mut FetchSession,
    node: Option<i32>,
    wanted: &[(&Place, Offset)],
    bytes: usize,
    wait: Duration,
) -> Result<Vec<Outcome>, ClientError> {
    let has_ids = wanted.iter().all(|(place, _)| place.has_id());
    let Changes { id, epoch, changed, forgotten } = session.change_to(wanted, has_ids);
    let partition = |(place, offset): &(&Place, Offset)| FetchPartition {
        partition: place.name.partition.cast_signed(),
        fetch_offset: offset.cast_signed(),
        partition_max_bytes: bytes.try_into().unwrap_or(i32::MAX),
        ..Default::default()
    };
    let topics = changed.chunk_by(|one, next| one.0.topic_id == next.0.topic_id).map(|wanted| {
        let (topic, topic_id) = (wanted[0].0.name.topic.as_str().into(), wanted[0].0.topic_id.0.to_be_bytes());
        FetchTopic { topic, topic_id, partitions: wanted.iter().map(partition).collect(), ..Default::default() }
    });
    let forgotten = forgotten.chunk_by(|one, next| one.topic_id == next.topic_id).map(|places| ForgottenTopic {
        topic: places[0].name.topic.as_str().into(),
        topic_id: places[0].topic_id.0.to_be_bytes(),
        partitions: places.iter().map(|place| place.name.partition.cast_signed()).collect(),
        ..Default::default()
    });
    let request = FetchRequest {
        session_id: id,
        session_epoch: epoch,
        forgotten_topics_data: forgotten.collect(),
        max_wait_ms: i32::try_from(wait.as_millis()).unwrap_or(i32::MAX).min(client.broker_timeout_ms() / 2),
        min_bytes: 1,
        max_bytes: RESPONSE_BYTES.max(bytes.try_into().unwrap_or(i32::MAX)),
        topics: topics.collect(),
        ..Default::default()
    };
    let answer = client.request(node, &request, if has_ids { TOPIC_IDS_FROM } else { TOPIC_IDS_FROM - 1 })?;
    let response: FetchResponse<'_> = answer.read()?;
    ClientError::check(response.error_code, None, || "reading".into())?;
    let (has_ids, mut returned) = (answer.version >= TOPIC_IDS_FROM, SortedMap::new());
    for topic in &response.responses {
        let key = if has_ids { &topic.topic_id } else { topic.topic.as_bytes() };
        returned.extend(topic.partitions.iter().map(|data| ((key, data.partition_index.cast_unsigned()), data)));
    }
    let is_throttled = response.throttle_time_ms > 0 && returned.is_empty();
    let outcome = |(place, offset): &(&Place, Offset)| {
        let id = place.topic_id.0.to_be_bytes();
        let key = if has_ids { &id } else { place.name.topic.as_str().as_bytes() };
        let Some(data) = returned.get(&(key, place.name.partition)) else {
            // A session leaves out the partitions in which nothing has changed.
            let log = session.log(place).filter(|_| !is_throttled)?;
            return Some(Ok(Fetched { log, next: *offset, batches: Vec::new() }));
        };
        let fetched = split(place, *offset, data);
        session.set_log(place, fetched.as_ref().ok().map(|fetched| fetched.log.clone()));
        Some(fetched)
    };
    let outcomes: Vec<_> = wanted.iter().map(outcome).collect();
    session.advance(response.session_id);
    if !is_throttled && outcomes.iter().any(Option::is_none) {
        // The broker has left out a partition of which it has never told this session.
        session.restart();
    }
    drop(response);
    client.recycle(node, answer);
    Ok(outcomes)
}

/// Splits the records of one partition into batches, and verifies their checksums. The batches before a corrupt one are
/// returned, so the error comes when the reader has reached it.
fn split(place: &Place, from: Offset, data: &PartitionData<'_>) -> Result<Fetched, ClientError> {
    ClientError::check(data.error_code, None, || place.name.to_string())?;
    let log = data.log_start_offset.try_into().unwrap_or(0)..data.high_watermark.try_into().unwrap_or(0);
    let mut fetched = Fetched { log, next: from, batches: Vec::new() };
    // The decoder puts all batches of a partition into one piece.
    let mut rest = data.records.iter().next().unwrap_or_default();
    while !rest.is_empty() {
        match first_batch(rest) {
            Ok(batch) => {
                rest = &rest[batch.bytes.len()..];
                if batch.offsets.end > fetched.next {
                    fetched.next = batch.offsets.end;
                    fetched.batches.push(batch);
                }
            }
            // The last batch may be truncated. The next fetch returns it again.
            Err(BatchError::Truncated { .. }) => break,
            Err(_) if !fetched.batches.is_empty() => break,
            Err(error) => {
                let what = format!("cannot read {} from offset {from}", place.name);
                return Err(ClientError::refused(error_code::CORRUPT_MESSAGE, Some(&error.to_string()), what));
            }
        }
    }
    fetched.log.end = fetched.log.end.max(fetched.batches.last().map_or(0, |last| last.offsets.end));
    Ok(fetched)
}

fn first_batch(bytes: &[u8]) -> Result<Received, BatchError> {
    // A message in the format of Kafka 0.10 can be shorter than a batch header.
    if let Some(magic) = bytes.get(MAGIC_AT).map(|magic| magic.cast_signed()).filter(|magic| *magic != MAGIC) {
        return Err(BatchError::UnknownMagic(magic));
    }
    let batch = BatchView::parse(bytes)?;
    let mut bytes = batch.bytes().to_vec();
    // librdkafka's mock cluster writes transaction markers without a checksum.
    if batch.header().is_control() && batch.header().crc == 0 {
        reseal(&mut bytes);
    }
    Received::check(bytes)
}

/// Returns the range from the log start offset to the log end offset of a partition of the leader `node`.
pub(super) fn log_range(client: &mut Client, node: Option<i32>, place: &Place) -> Result<Range<Offset>, ClientError> {
    let start = list_offset(client, node, place, EARLIEST)?.unwrap_or(0);
    Ok(start..list_offset(client, node, place, LATEST)?.unwrap_or(0).max(start))
}

/// Returns the offset of the first record whose timestamp is at least `timestamp`, if there is one.
pub(super) fn list_offset(
    client: &mut Client,
    node: Option<i32>,
    place: &Place,
    timestamp: i64,
) -> Result<Option<Offset>, ClientError> {
    let partition_index = place.name.partition.cast_signed();
    let partitions = vec![ListOffsetsPartition { partition_index, timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: place.name.topic.as_str().into(), partitions, ..Default::default() }];
    let answer = client.request(node, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 8)?;
    let response: ListOffsetsResponse<'_> = answer.read()?;
    let found = response.topics.iter().flat_map(|topic| &topic.partitions).next();
    let found = found.ok_or_else(|| answer.unexpected(format!("no offset for {}", place.name)))?;
    ClientError::check(found.error_code, None, || place.name.to_string())?;
    Ok(found.offset.try_into().ok())
}
