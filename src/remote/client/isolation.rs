//! The client side of `read_committed`: the broker also sends aborted batches, with a list that the client uses to skip
//! them.

use super::Client;
use super::error::ClientError;
use crate::batch::BatchView;
use crate::batch::txn_marker::{Outcome, outcome_of};
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::log::isolation::index::LAG_SCAN_BYTES;
use crate::wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};

impl Client {
    /// Sets the isolation level of later fetches and offset lookups.
    pub fn set_isolation_level(&mut self, level: IsolationLevel) {
        self.isolation_level = level;
    }

    /// Counts the transaction markers and aborted records in the first 16 MiB of a partition from `offset` on.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn count_unreadable(&mut self, place: &TopicPartition, offset: Offset) -> Result<u64, ClientError> {
        let leader = self.leader(place)?;
        let max_bytes = LAG_SCAN_BYTES as i32;
        let partitions = vec![FetchPartition {
            partition: place.partition.cast_signed(),
            fetch_offset: offset.cast_signed(),
            partition_max_bytes: max_bytes,
            ..Default::default()
        }];
        let topics = vec![FetchTopic { topic: place.topic.to_string().into(), partitions, ..Default::default() }];
        let isolation_level = wire_value(IsolationLevel::ReadCommitted);
        let request = FetchRequest { max_bytes, isolation_level, topics, ..Default::default() };
        let answer = self.request(Some(leader), &request, 12)?;
        let response: FetchResponse<'_> = answer.read()?;
        let mut count = 0;
        for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
            ClientError::check(data.error_code, None, || place.to_string())?;
            let (mut aborted, bytes) = (AbortedBatches::of(data), data.records.to_vec());
            let mut rest = &bytes[..];
            while let Ok(batch) = BatchView::parse(rest) {
                rest = &rest[batch.bytes().len()..];
                let header = batch.header();
                if aborted.contains(&batch) || header.is_control() {
                    count += header.end_offset().saturating_sub(header.base_offset.max(offset));
                }
            }
        }
        Ok(count)
    }
}

/// Returns the isolation level's code in Fetch and ListOffsets requests.
pub(super) fn wire_value(level: IsolationLevel) -> i8 {
    i8::from(level == IsolationLevel::ReadCommitted)
}

/// The aborted transactions in one partition of a Fetch response.
#[derive(Default)]
pub(super) struct AbortedBatches {
    /// The first offset and producer ID of each aborted transaction that starts after the fetched batches examined so
    /// far.
    ahead: SortedSet<(i64, i64)>,
    /// The producers whose aborted transaction has started and whose abort marker has not been seen yet.
    producers: SortedSet<i64>,
}

impl AbortedBatches {
    pub(super) fn of(data: &PartitionData<'_>) -> Self {
        let aborted = data.aborted_transactions.iter().flatten();
        Self { ahead: aborted.map(|it| (it.first_offset, it.producer_id)).collect(), producers: SortedSet::new() }
    }

    /// Returns whether `batch` belongs to an aborted transaction. Call it for every batch that the Fetch response has
    /// for this partition, in offset order.
    pub(super) fn contains(&mut self, batch: &BatchView<'_>) -> bool {
        let header = batch.header();
        while self.ahead.first().is_some_and(|(first, _)| *first <= header.last_offset().cast_signed()) {
            self.producers.extend(self.ahead.pop_first().map(|(_, id)| id));
        }
        if outcome_of(batch) == Some(Outcome::Aborted) {
            self.producers.remove(&header.producer_id);
        }
        header.is_transactional() && self.producers.contains(&header.producer_id)
    }
}
