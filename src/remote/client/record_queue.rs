//! The records that the client's producer has for one partition: encodes them as batches, and finds those that a broker rejects.

use super::error::ClientError;
use super::send_queue::{Queued, SendQueue, Sequence, Sequenced};
use crate::batch::header::{ATTRIBUTES_AT, TRANSACTIONAL_BIT};
use crate::batch::{BatchBuilder, BatchError, BatchView, Compression, HEADER_LEN, compression, encoded_len};
use crate::common::record::{Record, RecordView};
use crate::common::types::{Timestamp, TopicPartition};
use crate::wire::protocol::error_code;

/// The most bytes that records are batched up to, before compression. Kafka 2.1 accepts 1,000,012 by default.
pub(super) const BATCH_BYTES: usize = 1_000_000;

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

impl<T> Sequenced for Batch<T> {
    fn count(&self) -> u32 {
        self.tags.len() as u32
    }

    /// A huge record goes alone, after its size has been checked.
    fn goes_alone(&self) -> bool {
        self.bytes.len() > BATCH_BYTES
    }

    fn has_producer(&self) -> bool {
        false
    }
}

/// The batch that takes new records.
#[derive(Debug)]
struct Encoder<T> {
    codec: Compression,
    /// The size up to which records are batched. It falls when the broker finds a batch too large.
    batch_bytes: usize,
    builder: BatchBuilder,
    tags: Vec<T>,
}

impl<T: Copy> Encoder<T> {
    fn new(codec: Compression, batch_bytes: usize) -> Self {
        Self { codec, batch_bytes, builder: BatchBuilder::new(), tags: Vec::new() }
    }

    /// Adds a record. If the batch has no room for it, first passes that to `full`.
    #[inline]
    fn push(
        &mut self,
        record: &Record<'_>,
        now: Timestamp,
        tag: T,
        full: impl FnMut(Batch<T>),
    ) -> Result<(), BatchError> {
        if self.builder.len().saturating_add(encoded_len(record) - HEADER_LEN) > self.batch_bytes {
            self.seal().into_iter().for_each(full);
        }
        self.builder.push(record, now)?;
        self.tags.push(tag);
        Ok(())
    }

    /// Completes the batch, and compresses it if that makes it smaller.
    fn seal(&mut self) -> Option<Batch<T>> {
        if self.builder.is_empty() {
            return None;
        }
        let (plain, tags) = (self.builder.take(), std::mem::take(&mut self.tags));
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
        Some(Batch { bytes, plain_len, tags })
    }

    /// Returns new batches with those records of `batch` whose index is wanted.
    fn rebuild(&self, batch: &Batch<T>, is_wanted: impl Fn(usize) -> bool) -> Vec<Batch<T>> {
        let (mut encoder, mut batches, mut index) = (Self::new(self.codec, self.batch_bytes), Vec::new(), 0);
        batch.visit(|view| {
            if is_wanted(index) {
                let (key, value, headers) = (view.key, view.value, view.headers().collect());
                let record = Record { key, value, headers, timestamp: None, partition: None };
                let pushed = encoder.push(&record, view.timestamp, batch.tags[index], |full| batches.push(full));
                pushed.expect("the record has been in a batch before");
            }
            index += 1;
        });
        batches.extend(encoder.seal());
        batches
    }
}

/// The records for one partition that the broker has not acknowledged.
#[derive(Debug)]
pub(super) struct RecordQueue<T> {
    pub(super) place: TopicPartition,
    open: Encoder<T>,
    pub(super) batches: SendQueue<Batch<T>>,
    /// Whether a batch has failed since the queue was last empty. More failures are likely, so nothing is pipelined.
    pub(super) is_recovering: bool,
    /// Whether the batches are kept back, so that the other partitions need not wait for them.
    pub(super) is_held: bool,
    /// Whether the broker has acknowledged a batch with the current producer ID.
    pub(super) has_progressed: bool,
}

impl<T: Copy> RecordQueue<T> {
    pub(super) fn new(place: TopicPartition, codec: Compression) -> Self {
        let (open, batches) = (Encoder::new(codec, BATCH_BYTES), SendQueue::new());
        Self { place, open, batches, is_recovering: false, is_held: false, has_progressed: false }
    }

    /// Adds a record.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if it does not fit into any batch.
    #[inline]
    pub(super) fn push(&mut self, record: &Record<'_>, now: Timestamp, tag: T) -> Result<(), BatchError> {
        self.open.push(record, now, tag, |full| self.batches.push(full))
    }

    /// Completes the open batch.
    pub(super) fn seal(&mut self) {
        self.open.seal().into_iter().for_each(|batch| self.batches.push(batch));
    }

    /// Returns whether a complete batch still has to be sent, or sent again.
    pub(super) fn has_unsent(&self) -> bool {
        !self.is_held && (self.batches.has_failed() || !self.batches.waiting().is_empty())
    }

    /// Returns the batch that may be sent now.
    pub(super) fn ready(&self) -> Option<&Queued<Batch<T>>> {
        self.batches.ready().filter(|_| !self.is_held)
    }

    /// Splits the [ready](Self::ready) batch if it exceeds `bytes`, or the broker has refused one of its size since it was encoded.
    pub(super) fn split_if_too_large(&mut self, bytes: usize) {
        let bytes = bytes.min(self.open.batch_bytes);
        if self.ready().is_some_and(|it| it.is_new() && it.plain_len > bytes && it.tags.len() > 1) {
            self.batches.regroup(1, |batches| Encoder::new(self.open.codec, bytes).rebuild(&batches[0], |_| true));
        }
    }

    /// Takes the [ready](Self::ready) batch, and completes its header.
    pub(super) fn take(&mut self, is_transactional: bool) -> Option<Queued<Batch<T>>> {
        let mut taken = self.batches.take()?;
        if is_transactional {
            taken.batch.bytes[ATTRIBUTES_AT + 1] |= TRANSACTIONAL_BIT as u8; // the low byte
        }
        taken.sequence.unwrap_or(Sequence::NONE).write_to(&mut taken.batch.bytes);
        Some(taken)
    }

    /// Notes that the broker has stored `batch`, and returns its tags.
    pub(super) fn acknowledge(&mut self, batch: Queued<Batch<T>>) -> Vec<T> {
        let tags = self.batches.acknowledge(batch).tags;
        self.has_progressed = true;
        self.is_recovering &= !self.batches.is_empty();
        if self.is_recovering {
            self.batches.stop_pipelining();
        }
        tags
    }

    /// Handles the rejection of `batch` because of its size or content. Returns the tags of the records that are
    /// known to be the cause: the only record, or those with the indexes `named`. If there are none, the batch is split.
    pub(super) fn reject(&mut self, batch: Queued<Batch<T>>, error: &ClientError, named: &[i32]) -> Vec<T> {
        let (count, open) = (batch.tags.len(), &mut self.open);
        let is_cause = |index: usize| count == 1 || named.contains(&(index as i32));
        let rejected = Vec::from_iter((0..count).filter(|index| is_cause(*index)).map(|index| batch.tags[index]));
        self.batches.replace(batch, |batch| match error.code() {
            _ if count == 1 => Vec::new(),
            _ if !rejected.is_empty() => open.rebuild(&batch, |index| !is_cause(index)),
            Some(error_code::MESSAGE_TOO_LARGE | error_code::RECORD_LIST_TOO_LARGE) => {
                open.batch_bytes = open.batch_bytes.min(batch.plain_len / 2);
                open.rebuild(&batch, |_| true)
            }
            _ => [0..count / 2, count / 2..count]
                .iter()
                .flat_map(|half| open.rebuild(&batch, |index| half.contains(&index)))
                .collect(),
        });
        rejected
    }

    /// Removes all records, and passes their tags to `see`. No request may be in flight.
    pub(super) fn discard(&mut self, see: &mut impl FnMut(T)) {
        self.open.builder.clear();
        let batches = self.batches.remove(self.batches.waiting().len());
        batches.flat_map(|batch| batch.tags).chain(self.open.tags.drain(..)).for_each(see);
    }
}
