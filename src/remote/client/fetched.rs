//! The verified batches that a broker has returned for one partition, and the decoding of their committed records.

use std::ops::Range;

use super::error::ClientError;
use super::fetch_session::Bounds;
use crate::batch::header::{MAGIC, MAGIC_AT, reseal};
use crate::batch::txn_marker::{Outcome, outcome_of};
use crate::batch::{BatchError, BatchView, compression};
use crate::common::record::RecordView;
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, TopicPartition};
use crate::log::epoch_history::Divergence;
use crate::log::proxy::Received;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::PartitionData;

/// What a broker has returned for one partition.
pub(crate) struct Fetched {
    name: TopicPartition,
    /// The number of the connection. Between two responses on one connection, the broker cannot have been replaced.
    pub(crate) link: u64,
    pub(crate) log: Range<Offset>,
    /// The end of the committed records, if the broker has told any end. An open transaction keeps it below that of the log.
    pub(crate) stable_end: Option<Offset>,
    /// The offset after the last batch, or the requested offset if there is none.
    pub(crate) next: Offset,
    pub(crate) batches: Vec<Received>,
    /// The number of batches that have been visited.
    visited: usize,
    aborted: AbortedBatches,
    /// Set if the log lacks the requested position. Brokers tell that from Kafka 2.7 on.
    pub(crate) divergence: Option<Divergence>,
}

/// The reason why [`Fetched::visit_batch`] has not finished a batch.
pub(crate) enum VisitError<E> {
    /// The batch's records cannot be decoded, although its checksum is right.
    Unreadable(ClientError),
    /// The error of the caller's function.
    Visitor(E),
}

impl Fetched {
    pub(super) fn empty(name: &TopicPartition, link: u64, next: Offset, (log, stable_end): Bounds) -> Self {
        let aborted = AbortedBatches::default();
        Self {
            name: name.clone(),
            link,
            log,
            stable_end,
            next,
            batches: Vec::new(),
            visited: 0,
            aborted,
            divergence: None,
        }
    }

    /// Splits the response to a request for the offset `from` into batches, and verifies their checksums. The batches before a
    /// corrupt one are returned, so the error comes when the reader has reached it.
    pub(super) fn new(
        name: &TopicPartition,
        link: u64,
        from: Offset,
        data: &PartitionData<'_>,
    ) -> Result<Self, ClientError> {
        ClientError::check(data.error_code, None, || name.to_string())?;
        let known = |offset: i64| Offset::try_from(offset).ok();
        let log = known(data.log_start_offset).unwrap_or(0)..known(data.high_watermark).unwrap_or(0);
        let mut fetched =
            Self::empty(name, link, from, (log, known(data.last_stable_offset).or(known(data.high_watermark))));
        let epoch = data.diverging_epoch.epoch;
        fetched.divergence =
            known(data.diverging_epoch.end_offset).filter(|_| epoch >= 0).map(|end| Divergence { epoch, end });
        fetched.aborted.ahead =
            data.aborted_transactions.iter().flatten().map(|it| (it.first_offset, it.producer_id)).collect();
        // The decoder puts all batches of a partition into one piece.
        let mut rest = data.records.iter().next().unwrap_or_default();
        loop {
            match first_batch(rest) {
                Ok(Some(batch)) => {
                    rest = &rest[batch.bytes.len()..];
                    if batch.offsets.end > fetched.next {
                        fetched.next = batch.offsets.end;
                        fetched.log.end = fetched.log.end.max(fetched.next);
                        fetched.batches.push(batch);
                    } else if let (true, Ok(earlier)) = (fetched.batches.is_empty(), BatchView::parse(&batch.bytes)) {
                        // It may be the marker that ends an aborted transaction.
                        fetched.aborted.contains(&earlier);
                    }
                }
                Err(error) if fetched.batches.is_empty() => {
                    let code = match error {
                        BatchError::UnknownMagic(_) => error_code::UNSUPPORTED_FOR_MESSAGE_FORMAT,
                        _ => error_code::CORRUPT_MESSAGE,
                    };
                    return Err(unreadable(name, from, code, &error));
                }
                Ok(None) | Err(_) => return Ok(fetched),
            }
        }
    }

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
        let Some(received) = self.batches.get(self.visited) else { return Ok(false) };
        let from = *position;
        let invalid = |error| VisitError::Unreadable(unreadable(&self.name, from, error_code::INVALID_RECORD, &error));
        let batch = BatchView::parse(&received.bytes).map_err(invalid)?;
        if !self.aborted.contains(&batch) {
            let inflated = received.is_compressed.then(|| compression::inflate(&batch)).transpose().map_err(invalid)?;
            let plain = inflated.as_deref().map_or(Ok(batch), BatchView::parse).map_err(invalid)?;
            let mut records = plain.records_from(from);
            while let Some(record) = records.next() {
                let record = record.map_err(invalid)?;
                see(record, records.rest().is_empty()).map_err(VisitError::Visitor)?;
                *position = record.offset() + 1;
            }
        }
        *position = received.offsets.end.max(*position);
        self.visited += 1;
        Ok(true)
    }

    /// Passes over the batch that has just been found [unreadable](VisitError::Unreadable), and returns it.
    pub(crate) fn skip_batch(&mut self) -> &Received {
        self.visited += 1;
        &self.batches[self.visited - 1]
    }

    /// Counts the transaction markers and aborted records from `offset` on.
    pub(super) fn count_unreadable(mut self, offset: Offset) -> u64 {
        let batches = self.batches.iter().flat_map(|received| BatchView::parse(&received.bytes));
        let hidden = batches.filter(|batch| self.aborted.contains(batch) || batch.header().is_control());
        hidden.map(|batch| batch.header().end_offset().saturating_sub(batch.header().base_offset.max(offset))).sum()
    }
}

fn unreadable(name: &TopicPartition, from: Offset, code: i16, error: &BatchError) -> ClientError {
    ClientError::refused(code, Some(&error.to_string()), format!("cannot read {name} from offset {from}"))
}

/// Returns the first batch in `bytes`, or `None` if it is truncated. The next fetch then returns it again.
fn first_batch(bytes: &[u8]) -> Result<Option<Received>, BatchError> {
    let batch = match (BatchView::parse(bytes), bytes.get(MAGIC_AT).map(|magic| magic.cast_signed())) {
        // A message in the format of Kafka 0.10 can be shorter than a batch header.
        (_, Some(magic)) if magic != MAGIC => return Err(BatchError::UnknownMagic(magic)),
        (Err(BatchError::Truncated { .. }), _) => return Ok(None),
        (batch, _) => batch?,
    };
    let mut bytes = batch.bytes().to_vec();
    // librdkafka's mock cluster writes transaction markers without a checksum.
    if batch.header().is_control() && batch.header().crc == 0 {
        reseal(&mut bytes);
    }
    Received::check(bytes).map(Some)
}

/// The aborted transactions in a response for `read_committed`. The broker sends their batches too.
#[derive(Default)]
struct AbortedBatches {
    /// The first offset and producer ID of each aborted transaction that starts after the batches examined so far.
    ahead: SortedSet<(i64, i64)>,
    /// The producers whose aborted transaction has started and whose abort marker has not been seen yet.
    producers: SortedSet<i64>,
}

impl AbortedBatches {
    /// Returns whether `batch` belongs to an aborted transaction. Call it for every batch, in offset order.
    fn contains(&mut self, batch: &BatchView<'_>) -> bool {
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
