//! A batch on its way to the broker, and the ways in which it is merged with others or split.
//!
//! A partition has only five batches in flight, so the single sends of many tasks have to share one. A batch that the broker
//! finds too large is split (KIP-126). Either way, each sender gets the offsets of its own records.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::send_queue::Sequenced;
use crate::batch::compression::{Levels, codecs, deflate_at};
use crate::batch::header::{BatchHeader, has_producer};
use crate::batch::{BatchBuilder, BatchView, Compression};
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// The most bytes that tagged records are batched up to, before compression. Kafka 2.1 accepts 1,000,012 by default.
pub(super) const BATCH_BYTES: usize = 1_000_000;
const OWN: &str = "a producer's own batch is valid";

/// The numbers by which the caller of a blocking producer recognises a record.
pub(crate) type Tag = (usize, Offset);

/// An encoded batch that has no result yet.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The records, uncompressed. It is empty until a merged batch is [encoded](Self::encode).
    plain: Vec<u8>,
    compressed: Option<Vec<u8>>,
    pub(crate) count: u32,
    /// The batch's share of the bytes that the producers have submitted.
    pub(crate) weight: usize,
    origin: Origin,
    /// The offset at which the batch must start.
    pub(crate) expected: Option<Offset>,
    /// Whether the batch came with the ID and sequence of a named producer.
    pub(crate) is_named: bool,
    pub(crate) may_merge: bool,
    pub(crate) deadline: Deadline,
}

/// Where the records of a batch come from.
#[derive(Debug)]
enum Origin {
    Producer(Arc<Completion>),
    Merged(Vec<Batch>),
    /// A part of a producer's batch, from the record with this index on.
    Piece(Arc<Whole>, u32),
    /// A blocking producer, which gets the batch back with its result.
    Tagged(Vec<Tag>),
}

/// A producer's batch that has been split.
#[derive(Debug)]
struct Whole {
    completion: Arc<Completion>,
    count: u32,
    /// The batch's bytes, and the results of the pieces that have ended. No other lock is taken while this one is held.
    state: Mutex<(Vec<u8>, PieceResults)>,
    /// The error after which no further piece may be stored.
    failure: OnceLock<Error>,
}

type PieceResults = Vec<(Range<u32>, Result<Offset>)>;

impl Batch {
    pub(crate) fn new(request: AppendRequest, expected: Option<Offset>, deadline: Deadline) -> Self {
        let AppendRequest { bytes, count, completion, .. } = request;
        let is_named = has_producer(&bytes);
        let batch = Self::of(bytes, count, Origin::Producer(completion), deadline);
        Self { expected, is_named, may_merge: !is_named && expected.is_none(), ..batch }
    }

    fn of(plain: Vec<u8>, count: u32, origin: Origin, deadline: Deadline) -> Self {
        let (compressed, expected, is_named, may_merge) = Default::default();
        let weight = plain.len();
        Self { plain, compressed, count, weight, origin, expected, is_named, may_merge, deadline }
    }

    /// Returns a batch that never times out, with a tag for each record.
    pub(super) fn tagged(plain: Vec<u8>, tags: Vec<Tag>) -> Self {
        Self::of(plain, tags.len() as u32, Origin::Tagged(tags), Deadline::never())
    }

    pub(super) fn tags(&self) -> &[Tag] {
        if let Origin::Tagged(tags) = &self.origin { tags } else { &[] }
    }

    /// Returns a batch with those tagged records whose index is wanted, if there are any.
    pub(super) fn select(&self, is_wanted: impl Fn(u32) -> bool) -> Option<Self> {
        let tags = Vec::from_iter((0..).zip(self.tags()).filter(|(index, _)| is_wanted(*index)).map(|(_, tag)| *tag));
        let mut builder = BatchBuilder::new();
        copy_records(&self.plain, is_wanted, &mut builder);
        (!tags.is_empty()).then(|| Self::tagged(builder.take(), tags))
    }

    pub(super) fn lacks_key(&self) -> bool {
        BatchView::parse(&self.plain).expect(OWN).records().any(|record| record.is_ok_and(|it| it.key.is_none()))
    }

    /// Returns whether the batch must be sent as it was submitted.
    fn is_verbatim(&self) -> bool {
        self.is_named || self.expected.is_some()
    }

    /// Returns one batch with the records of `batches`, of which there is at least one.
    pub(crate) fn merged(batches: Vec<Self>) -> Self {
        let (count, weight) = (batches.iter().map(|it| it.count).sum(), batches.iter().map(|it| it.weight).sum());
        let deadline = batches[0].deadline;
        Self { weight, ..Self::of(Vec::new(), count, Origin::Merged(batches), deadline) }
    }

    pub(crate) fn is_merged(&self) -> bool {
        matches!(self.origin, Origin::Merged(_))
    }

    pub(crate) fn can_divide(&self) -> bool {
        self.count > 1 && !self.is_verbatim()
    }

    /// Returns the batches that were merged into this one, or else its two halves.
    pub(crate) fn divide(self) -> Vec<Self> {
        let Self { plain, count, weight, origin, deadline, .. } = self;
        let halves = [0..count / 2, count / 2..count];
        let encode = |records: Range<u32>| {
            let mut builder = BatchBuilder::new();
            copy_records(&plain, |index| records.contains(&index), &mut builder);
            (builder.take(), records)
        };
        let (halves, whole, first) = match origin {
            Origin::Merged(batches) => return batches,
            Origin::Tagged(mut tags) => {
                let [(left, _), (right, records)] = halves.map(encode);
                let right = Self::tagged(right, tags.split_off(records.start as usize));
                return vec![Self::tagged(left, tags), right];
            }
            Origin::Piece(whole, first) => (halves.map(encode), whole, first),
            Origin::Producer(completion) => {
                let (halves, failure) = (halves.map(encode), OnceLock::new());
                (halves, Arc::new(Whole { completion, count, state: Mutex::new((plain, Vec::new())), failure }), 0)
            }
        };
        let [left, right] = halves.each_ref().map(|(bytes, _)| bytes.len() as u64);
        // The product needs 64 bits. The share is at most `weight`.
        let share = (weight as u64 * left / (left + right)) as usize;
        let piece = |((bytes, records), weight): ((Vec<u8>, Range<u32>), usize)| {
            let origin = Origin::Piece(Arc::clone(&whole), first + records.start);
            Self { weight, ..Self::of(bytes, records.end - records.start, origin, deadline) }
        };
        halves.into_iter().zip([share, weight - share]).map(piece).collect()
    }

    /// Notes that the broker has refused this batch. If it is a piece of a `send_batch`, the later pieces must fail too, or
    /// the caller's retry would reorder the records.
    pub(crate) fn abandon_rest(&self, error: &Error) {
        if let Origin::Piece(whole, _) = &self.origin
            && !whole.completion.is_buffered()
        {
            whole.failure.get_or_init(|| error.clone());
        }
    }

    /// Returns the error with which an earlier piece has [abandoned](Self::abandon_rest) this one.
    pub(crate) fn abandoned(&self) -> Option<Error> {
        if let Origin::Piece(whole, _) = &self.origin { whole.failure.get().cloned() } else { None }
    }

    /// Encodes and compresses the batch if that is still to do.
    pub(crate) fn encode(&mut self, codec: Compression) {
        if let Origin::Merged(batches) = &self.origin
            && self.plain.is_empty()
        {
            let mut builder = BatchBuilder::new();
            batches.iter().for_each(|batch| copy_records(&batch.plain, |_| true, &mut builder));
            self.plain = builder.take();
        }
        let is_plain = BatchHeader::parse(self.bytes()).is_ok_and(|header| header.compression() == Compression::None);
        if codec == Compression::None || !is_plain || self.is_verbatim() {
            return;
        }
        // The zstd encoder is young, so its output is verified. A huge batch must be within the decoder's limits.
        let compressed = if codec == Compression::Zstd || self.plain.len() > BATCH_BYTES {
            deflate_at(&self.plain, codec, Levels::DEFAULT).ok()
        } else {
            codecs::deflate_at(&self.plain, codec, Levels::DEFAULT).ok()
        };
        self.compressed = compressed.filter(|compressed| compressed.len() < self.plain.len());
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        self.compressed.as_mut().unwrap_or(&mut self.plain)
    }

    /// Returns the bytes to send, once the batch is [encoded](Self::encode).
    pub(crate) fn bytes(&self) -> &[u8] {
        self.compressed.as_ref().unwrap_or(&self.plain)
    }

    /// Tells the senders the batch's base offset, or why it failed. This wakes tasks, so no lock may be held.
    pub(crate) fn finish(self, result: Result<Offset>) {
        match self.origin {
            Origin::Tagged(_) => {}
            Origin::Producer(completion) => {
                match result {
                    Ok(base) => {
                        completion.recycle(self.plain);
                        completion.complete(Ok(base..base.saturating_add(self.count.into())));
                    }
                    Err(error) => completion.complete(Err((error, self.plain))),
                }
                completion.done().notify_all();
            }
            Origin::Merged(batches) => {
                let mut before = 0;
                for batch in batches {
                    let result = result.clone().map(|base| base.saturating_add(before));
                    before += u64::from(batch.count);
                    batch.finish(result);
                }
            }
            Origin::Piece(whole, first) => {
                let mut state = whole.state.lock();
                state.1.push((first..first + self.count, result));
                if state.1.iter().map(|(records, _)| records.len()).sum::<usize>() == whole.count as usize {
                    let (bytes, results) = std::mem::take(&mut *state);
                    drop(state);
                    whole.completion.complete_in_pieces(bytes, results);
                    whole.completion.done().notify_all();
                }
            }
        }
    }
}

impl Sequenced for Batch {
    fn count(&self) -> u32 {
        self.count
    }

    /// The size of a huge tagged record is checked when its turn has come.
    fn goes_alone(&self) -> bool {
        self.is_verbatim() || self.weight > BATCH_BYTES && !self.tags().is_empty()
    }

    fn has_producer(&self) -> bool {
        self.is_named
    }
}

/// Adds those records of the uncompressed `batch` to `builder` whose index is wanted.
fn copy_records(batch: &[u8], is_wanted: impl Fn(u32) -> bool, builder: &mut BatchBuilder) {
    let batch = BatchView::parse(batch).expect(OWN);
    for (_, view) in (0..).zip(batch.records()).filter(|(index, _)| is_wanted(*index)) {
        let view = view.expect(OWN);
        let (key, value, headers) = (view.key, view.value, view.headers().collect());
        builder.push(&Record { key, value, headers, timestamp: None, partition: None }, view.timestamp).expect(OWN);
    }
}
