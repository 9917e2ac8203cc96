//! The unacknowledged batches of one partition, and the rules that keep them in order and free of duplicates.
//!
//! A batch keeps its sequence numbers until it is acknowledged, so the broker recognises it when it is sent again. After
//! a failure the results of the batches behind it are ignored, and all of them are sent again in order.
//!
//! A broker accepts any sequence number from a producer that it does not know. If it refused a producer's first batch, it
//! would thus store the second. Batches are therefore pipelined only after a recent acknowledgement.

use std::collections::VecDeque;
use std::time::Duration;

use super::IN_FLIGHT_MAX;
use super::error::ClientError;
use super::transaction::ProducerId;
use crate::batch::header::{
    ATTRIBUTES_AT, BASE_SEQUENCE_AT, PRODUCER_EPOCH_AT, PRODUCER_ID_AT, TRANSACTIONAL_BIT, put_field, reseal,
};
use crate::batch::{BatchBuilder, BatchError, BatchView, Compression, HEADER_LEN, compression, encoded_len};
use crate::common::record::{Record, RecordView};
use crate::common::types::{Timestamp, TopicPartition};
use crate::platform::time::Deadline;
use crate::wire::protocol::error_code;

/// The most bytes that records are batched up to, before compression. Kafka 2.1 accepts 1,000,012 by default.
pub(super) const BATCH_BYTES: usize = 1_000_000;
/// How long after an acknowledgement the broker is assumed to know the producer.
const KNOWN_FOR: Duration = Duration::from_secs(60);

/// An encoded batch, with the caller's tag for each record.
#[derive(Debug)]
pub(super) struct Batch<T> {
    pub(super) bytes: Vec<u8>,
    /// The length before compression.
    plain_len: usize,
    pub(super) tags: Vec<T>,
}

impl<T> Batch<T> {
    /// Calls `see` for each record.
    pub(super) fn visit(&self, mut see: impl FnMut(RecordView<'_>)) {
        let visited = BatchView::parse(&self.bytes).and_then(|batch| {
            let is_compressed = batch.header().compression() != Compression::None;
            let inflated = is_compressed.then(|| compression::inflate(&batch)).transpose()?;
            let plain = inflated.as_deref().map_or(Ok(batch), BatchView::parse)?;
            plain.records().try_for_each(|record| record.map(&mut see))
        });
        visited.expect("the producer can decode its own batches");
    }
}

/// The records for one partition that the broker has not acknowledged.
#[derive(Debug)]
pub(super) struct SendQueue<T> {
    pub(super) place: TopicPartition,
    codec: Compression,
    /// The size up to which records are batched. It falls when the broker finds a batch too large.
    batch_bytes: usize,
    /// The batch that takes new records, and their tags.
    open: (BatchBuilder, Vec<T>),
    /// The complete batches, oldest first.
    pub(super) batches: VecDeque<Batch<T>>,
    /// The number of batches at the front that have sequence numbers.
    numbered: usize,
    /// The number of unanswered requests for this partition. Unless `has_failed`, they carry the batches at the front.
    in_flight: usize,
    /// Whether a request has failed, so that the results of those still in flight are ignored.
    has_failed: bool,
    /// Whether the broker may have stored one of the numbered batches.
    pub(super) is_in_doubt: bool,
    /// Whether a batch has failed since the queue was last empty. More failures are likely, so nothing is pipelined.
    is_recovering: bool,
    /// Whether the batches are kept back, so that the other partitions need not wait for them.
    pub(super) is_held: bool,
    /// The producer ID of this partition's batches.
    pub(super) producer: Option<ProducerId>,
    /// The sequence number that follows the acknowledged batches.
    sequence: i32,
    /// The time until which batches may be pipelined.
    known_until: Option<Deadline>,
}

impl<T: Copy> SendQueue<T> {
    pub(super) fn new(place: TopicPartition, codec: Compression) -> Self {
        Self {
            place,
            codec,
            batch_bytes: BATCH_BYTES,
            open: (BatchBuilder::new(), Vec::new()),
            batches: VecDeque::new(),
            numbered: 0,
            in_flight: 0,
            has_failed: false,
            is_in_doubt: false,
            is_recovering: false,
            is_held: false,
            producer: None,
            sequence: 0,
            known_until: None,
        }
    }

    /// Adds a record.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if it does not fit into any batch.
    #[inline]
    pub(super) fn push(&mut self, record: &Record<'_>, now: Timestamp, tag: T) -> Result<(), BatchError> {
        if self.open.0.len().saturating_add(encoded_len(record) - HEADER_LEN) > self.batch_bytes {
            self.seal();
        }
        self.open.0.push(record, now)?;
        self.open.1.push(tag);
        Ok(())
    }

    /// Completes the open batch, and compresses it if that makes it smaller.
    pub(super) fn seal(&mut self) {
        if self.open.0.is_empty() {
            return;
        }
        let (plain, tags) = (self.open.0.take(), std::mem::take(&mut self.open.1));
        let compressed = match self.codec {
            Compression::None => None,
            // This encoder is young, so its output is verified. It must also be within the decoder's limits.
            codec if codec == Compression::Zstd || plain.len() > BATCH_BYTES => {
                compression::deflate_at(&plain, codec, compression::Levels::DEFAULT).ok()
            }
            codec => compression::codecs::deflate_at(&plain, codec, compression::Levels::DEFAULT).ok(),
        };
        let plain_len = plain.len();
        let bytes = compressed.filter(|compressed| compressed.len() < plain_len).unwrap_or(plain);
        self.batches.push_back(Batch { bytes, plain_len, tags });
    }

    /// Returns whether a complete batch still has to be sent, or sent again.
    pub(super) fn has_unsent(&self) -> bool {
        !self.is_held && (self.has_failed || self.batches.len() > self.in_flight)
    }

    /// Returns the batch that may be sent now.
    pub(super) fn ready(&self) -> Option<&Batch<T>> {
        let batch = self.batches.get(self.in_flight).filter(|_| !self.has_failed && !self.is_held)?;
        let is_known = || self.known_until.is_some_and(|until| until.left().is_some());
        // A huge record goes alone, after its size has been checked.
        let may_follow = || self.in_flight < IN_FLIGHT_MAX && batch.bytes.len() <= BATCH_BYTES && is_known();
        (self.in_flight == 0 || may_follow()).then_some(batch)
    }

    /// Counts the [ready](Self::ready) batch as sent, and gives it sequence numbers if it has none.
    pub(super) fn start_sending(&mut self, producer: ProducerId, is_transactional: bool) {
        if self.in_flight == self.numbered {
            let before = self.batches.iter().take(self.numbered).map(|batch| batch.tags.len()).sum();
            let bytes = &mut self.batches[self.numbered].bytes;
            put_field(bytes, PRODUCER_ID_AT, producer.id.to_be_bytes());
            put_field(bytes, PRODUCER_EPOCH_AT, producer.epoch.to_be_bytes());
            let sequence = if producer.is_none() { -1 } else { sequence_after(self.sequence, before) };
            put_field(bytes, BASE_SEQUENCE_AT, sequence.to_be_bytes());
            if is_transactional {
                bytes[ATTRIBUTES_AT + 1] |= TRANSACTIONAL_BIT as u8; // the low byte
            }
            reseal(bytes);
            self.numbered += 1;
        }
        self.in_flight += 1;
    }

    /// Returns the batch that was last counted as sent.
    pub(super) fn last_sent(&self) -> &[u8] {
        &self.batches[self.in_flight - 1].bytes
    }

    /// Counts the oldest request as answered. Returns `false` if its result is to be ignored.
    pub(super) fn answered(&mut self, may_be_stored: bool) -> bool {
        let counts = !self.has_failed;
        self.in_flight -= 1;
        self.is_in_doubt |= may_be_stored && !counts;
        self.has_failed &= self.in_flight > 0;
        counts
    }

    /// Removes and returns the first batch, which the broker has stored.
    pub(super) fn acknowledge(&mut self) -> Batch<T> {
        let batch = self.batches.pop_front().expect("an acknowledged batch is in the queue");
        self.sequence = sequence_after(self.sequence, batch.tags.len());
        self.numbered -= 1;
        self.is_in_doubt &= self.numbered > 0;
        self.is_recovering &= !self.batches.is_empty();
        // Without sequence numbers, the broker would store a batch that follows a failed one.
        let may_pipeline = !self.is_recovering && !self.producer.is_some_and(ProducerId::is_none);
        self.known_until = may_pipeline.then(|| Deadline::after(KNOWN_FOR));
        batch
    }

    /// Notes that the first batch has failed. It is sent again once no request is in flight.
    pub(super) fn fail(&mut self, may_be_stored: bool) {
        (self.has_failed, self.is_recovering, self.known_until) = (self.in_flight > 0, true, None);
        self.is_in_doubt |= may_be_stored;
    }

    /// Returns whether the broker has acknowledged a batch with the current producer ID.
    pub(super) fn has_progressed(&self) -> bool {
        self.sequence != 0
    }

    /// Returns whether batches have been rebuilt although the broker may have stored one. Their sequence numbers must not
    /// be used again, or the broker could drop other records as duplicates.
    pub(super) fn needs_new_producer(&self) -> bool {
        self.is_in_doubt && self.numbered == 0
    }

    /// Starts the sequence numbers again, for a producer ID that this partition has never used.
    pub(super) fn forget_producer(&mut self) {
        (self.producer, self.sequence, self.numbered, self.is_in_doubt, self.known_until) = (None, 0, 0, false, None);
    }

    /// Handles the rejection of the first batch because of its size or content. Returns the tags of the records that are
    /// known to be the cause: the only record, or those with the indexes `named`. If there are none, the batch is split.
    pub(super) fn reject(&mut self, error: &ClientError, named: &[i32]) -> Vec<T> {
        self.seal();
        let (first, mut rest) = (self.batches.pop_front(), std::mem::take(&mut self.batches));
        let first = first.expect("a rejected batch is in the queue");
        let (count, mut rejected) = (first.tags.len(), Vec::new());
        self.numbered = 0;
        let is_named = |index: usize| named.contains(&(index as i32));
        if count == 1 {
            rejected = first.tags;
        } else if (0..count).any(is_named) {
            rejected.extend((0..count).filter(|index| is_named(*index)).map(|index| first.tags[index]));
            self.rebuild(&first, |index| !is_named(index));
        } else if matches!(error.code(), Some(error_code::MESSAGE_TOO_LARGE | error_code::RECORD_LIST_TOO_LARGE)) {
            self.batch_bytes = self.batch_bytes.min(first.plain_len / 2);
            self.rebuild(&first, |_| true);
            while let Some(batch) = rest.pop_front() {
                if batch.plain_len > self.batch_bytes && batch.tags.len() > 1 {
                    self.rebuild(&batch, |_| true);
                } else {
                    self.batches.push_back(batch);
                }
            }
        } else {
            self.rebuild(&first, |index| index < count / 2);
            self.rebuild(&first, |index| index >= count / 2);
        }
        self.batches.append(&mut rest);
        rejected
    }

    /// Adds those records of `batch` whose index is wanted, as new batches.
    fn rebuild(&mut self, batch: &Batch<T>, is_wanted: impl Fn(usize) -> bool) {
        let mut index = 0;
        batch.visit(|view| {
            if is_wanted(index) {
                let record = Record {
                    key: view.key,
                    value: view.value,
                    headers: view.headers().collect(),
                    timestamp: None,
                    partition: None,
                };
                self.push(&record, view.timestamp, batch.tags[index]).expect("the record has been in a batch before");
            }
            index += 1;
        });
        self.seal();
    }

    /// Removes all records, and passes their tags to `see`. The caller must have forgotten the requests in flight.
    pub(super) fn discard(&mut self, see: &mut impl FnMut(T)) {
        self.open.0.clear();
        self.batches.drain(..).flat_map(|batch| batch.tags).chain(self.open.1.drain(..)).for_each(see);
        self.is_in_doubt |= self.numbered > 0;
        (self.numbered, self.in_flight, self.has_failed) = (0, 0, false);
    }
}

/// Returns the sequence number `records` after `sequence`. It wraps from `i32::MAX` to 0.
fn sequence_after(sequence: i32, records: usize) -> i32 {
    sequence.wrapping_add(records as i32) & i32::MAX
}
