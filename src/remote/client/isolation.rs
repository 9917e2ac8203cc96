//! The client side of `read_committed`: the broker also sends aborted batches, with a list that the client uses to skip
//! them.

use std::time::Duration;

use super::Client;
use super::error::ClientError;
use super::fetch_message::{self, FetchPosition, Returned, Sizes, first_batch};
use crate::batch::BatchView;
use crate::batch::txn_marker::{Outcome, outcome_of};
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, TopicId, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::log::isolation::index::LAG_SCAN_BYTES;
use crate::wire::protocol::messages::fetch::{FetchResponse, PartitionData};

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
        let (leader, topic_id) = (self.leader(place)?, TopicId(0));
        let bytes = Sizes { partition: LAG_SCAN_BYTES, total: LAG_SCAN_BYTES };
        let position = [FetchPosition { name: place, topic_id, offset, epoch: None }];
        let request = fetch_message::request(&position, bytes, Duration::ZERO, IsolationLevel::ReadCommitted);
        let answer = self.request(Some(leader), &request, fetch_message::version(false))?;
        let response: FetchResponse<'_> = answer.read()?;
        let Some(data) = Returned::new(&answer, &response)?.get(place, topic_id).transpose()? else { return Ok(0) };
        let (mut aborted, mut rest, mut count) =
            (AbortedBatches::of(data), data.records.iter().next().unwrap_or_default(), 0);
        while let Ok(Some(batch)) = first_batch(rest) {
            rest = &rest[batch.bytes().len()..];
            let header = batch.header();
            if aborted.contains(&batch) || header.is_control() {
                count += header.end_offset().saturating_sub(header.base_offset.max(offset));
            }
        }
        Ok(count)
    }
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
