//! The Fetch request, and the way from its response to the batches of one partition.

use std::time::Duration;

use super::connection::RawResponse;
use super::error::ClientError;
use crate::batch::header::{MAGIC, MAGIC_AT};
use crate::batch::{BatchError, BatchView};
use crate::common::sorted::SortedMap;
use crate::common::types::{LeaderEpoch, Offset, PartitionId, TopicId, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};

/// The first version of Fetch that names topics by ID.
const TOPIC_IDS_FROM: i16 = 13;

/// A partition in a Fetch request.
pub(crate) struct FetchPosition<'a> {
    pub(crate) name: &'a TopicPartition,
    pub(crate) topic_id: TopicId,
    pub(crate) offset: Offset,
    /// The leader epoch of the record before `offset`, if it is known.
    pub(crate) epoch: Option<LeaderEpoch>,
}

/// The size limits of a response. A broker exceeds both for a first batch that is larger.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    pub(crate) partition: usize,
    pub(crate) total: usize,
}

/// Returns the highest version of Fetch to use. A broker that gets IDs refuses a topic that has been created again.
pub(crate) fn version(has_ids: bool) -> i16 {
    if has_ids { TOPIC_IDS_FROM } else { TOPIC_IDS_FROM - 1 }
}

/// Returns the isolation level's code in Fetch and ListOffsets requests.
pub(crate) fn wire_value(level: IsolationLevel) -> i8 {
    i8::from(level == IsolationLevel::ReadCommitted)
}

/// Returns a request without a session. The leader waits up to `wait` if it has no records.
pub(crate) fn request<'a>(
    positions: &[FetchPosition<'a>],
    bytes: Sizes,
    wait: Duration,
    level: IsolationLevel,
) -> FetchRequest<'a> {
    let partition = |at: &FetchPosition<'_>| FetchPartition {
        partition: at.name.partition.cast_signed(),
        fetch_offset: at.offset.cast_signed(),
        last_fetched_epoch: at.epoch.unwrap_or(-1),
        partition_max_bytes: bytes.partition.try_into().unwrap_or(i32::MAX),
        ..Default::default()
    };
    let is_same_topic = |one: &FetchPosition<'_>, next: &FetchPosition<'_>| {
        one.topic_id == next.topic_id && one.name.topic == next.name.topic
    };
    let topics = positions.chunk_by(is_same_topic).map(|positions| FetchTopic {
        topic: positions[0].name.topic.as_str().into(),
        topic_id: positions[0].topic_id.0.to_be_bytes(),
        partitions: positions.iter().map(partition).collect(),
        ..Default::default()
    });
    FetchRequest {
        max_wait_ms: wait.as_millis().try_into().unwrap_or(i32::MAX),
        min_bytes: 1,
        max_bytes: bytes.total.try_into().unwrap_or(i32::MAX),
        isolation_level: wire_value(level),
        topics: topics.collect(),
        ..Default::default()
    }
}

/// The partitions of a response.
pub(crate) struct Returned<'a> {
    has_ids: bool,
    partitions: SortedMap<(&'a [u8], PartitionId), &'a PartitionData<'a>>,
}

impl<'a> Returned<'a> {
    /// Indexes `response`, which was decoded from `answer`.
    ///
    /// # Errors
    /// The error of the whole request.
    pub(crate) fn new(answer: &RawResponse, response: &'a FetchResponse<'a>) -> Result<Self, ClientError> {
        ClientError::check(response.error_code, None, || "reading".into())?;
        let (has_ids, mut partitions) = (answer.version >= TOPIC_IDS_FROM, SortedMap::new());
        for topic in &response.responses {
            let key = if has_ids { &topic.topic_id } else { topic.topic.as_bytes() };
            partitions.extend(topic.partitions.iter().map(|data| ((key, data.partition_index.cast_unsigned()), data)));
        }
        Ok(Self { has_ids, partitions })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns the result for a partition. A broker leaves it out if it throttles the client, or a session has no news of it.
    pub(crate) fn get(
        &self,
        name: &TopicPartition,
        topic_id: TopicId,
    ) -> Option<Result<&'a PartitionData<'a>, ClientError>> {
        let id = topic_id.0.to_be_bytes();
        let key = if self.has_ids { &id } else { name.topic.as_str().as_bytes() };
        let data = *self.partitions.get(&(key, name.partition))?;
        Some(ClientError::check(data.error_code, None, || name.to_string()).map(|()| data))
    }
}

/// Returns the first batch in `bytes`, without verifying it, or `None` if it is truncated. The next fetch then returns it again.
pub(crate) fn first_batch(bytes: &[u8]) -> Result<Option<BatchView<'_>>, BatchError> {
    match (BatchView::parse(bytes), bytes.get(MAGIC_AT).map(|magic| magic.cast_signed())) {
        // A message in the format of Kafka 0.10 can be shorter than a batch header.
        (_, Some(magic)) if magic != MAGIC => Err(BatchError::UnknownMagic(magic)),
        (Err(BatchError::Truncated { .. }), _) => Ok(None),
        (batch, _) => batch.map(Some),
    }
}

/// Returns whether `batch` is a transaction marker without a checksum, as librdkafka's mock cluster writes them.
pub(crate) fn lacks_checksum(batch: &BatchView<'_>) -> bool {
    batch.header().is_control() && batch.header().crc == 0
}
