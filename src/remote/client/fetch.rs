//! Fetch requests to several leaders at once, and the decoding of the batches that they return.

use std::time::Duration;

use super::Client;
use super::connection::RawResponse;
use super::error::ClientError;
use super::fetch_message::{self, FetchPosition, Returned, Sizes, first_batch, lacks_checksum};
use super::isolation::AbortedBatches;
use crate::batch::{BatchError, BatchView, Compression, compression};
use crate::common::record::RecordView;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicId, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::FetchResponse;
use crate::wire::protocol::wire::Records;

const SIZES: Sizes = Sizes { partition: 1 << 20, total: 16 << 20 };

/// The batches that a broker has returned for one partition.
pub(crate) struct Fetched {
    place: TopicPartition,
    /// The number of the connection. Between two responses on one connection, the broker cannot have been replaced.
    pub(crate) link: u64,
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
        let mut by_leader: SortedMap<i32, (Vec<usize>, Vec<FetchPosition<'_>>)> = SortedMap::new();
        for (index, (name, topic_id, offset)) in from.iter().enumerate() {
            let (indexes, positions) = match self.leader(name) {
                Ok(leader) => by_leader.entry(leader).or_default(),
                Err(error) => return from.iter().map(|_| Err(error.duplicate())).collect(),
            };
            indexes.push(index);
            positions.push(FetchPosition { name, topic_id: *topic_id, offset: *offset, epoch: None });
        }
        let (mut tickets, mut results) = (Vec::new(), SortedMap::new());
        for (leader, (_, positions)) in &by_leader {
            let mut request = fetch_message::request(positions, SIZES, wait, self.isolation_level);
            request.max_wait_ms = request.max_wait_ms.min(self.broker_timeout_ms());
            let has_ids = positions.iter().all(|at| at.topic_id != TopicId(0));
            tickets.push(self.submit(*leader, &request, fetch_message::version(has_ids)));
        }
        for (ticket, (indexes, positions)) in tickets.into_iter().zip(by_leader.values()) {
            match ticket.and_then(|ticket| read_response(ticket.link, &self.collect(ticket)?, positions)) {
                Ok(fetched) => results.extend(indexes.iter().copied().zip(fetched)),
                Err(error) => results.extend(indexes.iter().map(|index| (*index, Err(error.duplicate())))),
            }
        }
        results.into_values().collect()
    }
}

/// Returns the result for each of `positions`.
fn read_response(
    link: u64,
    answer: &RawResponse,
    positions: &[FetchPosition<'_>],
) -> Result<Vec<Result<Fetched, ClientError>>, ClientError> {
    let response: FetchResponse<'_> = answer.read()?;
    let returned = Returned::new(answer, &response)?;
    let fetched = |at: &FetchPosition<'_>| {
        let (place, data) = (at.name.clone(), returned.get(at.name, at.topic_id).transpose()?);
        let high_watermark = data.and_then(|data| data.high_watermark.try_into().ok());
        let stable_end = data.and_then(|data| data.last_stable_offset.try_into().ok()).or(high_watermark);
        let (batches, aborted) = data.map(|data| (data.records.clone(), AbortedBatches::of(data))).unwrap_or_default();
        Ok(Fetched { place, link, stable_end, high_watermark, batches, aborted })
    };
    Ok(positions.iter().map(fetched).collect())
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
        let Some(batch) = first_batch(bytes).map_err(unsupported)? else { return Ok(false) };
        if !lacks_checksum(&batch) {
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
