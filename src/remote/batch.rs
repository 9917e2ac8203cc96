//! A batch on its way to the broker, and the ways in which it is merged with others or split.
//!
//! A partition has only five batches in flight, so the single sends of many tasks have to share one. A batch that the broker
//! finds too large is split (KIP-126). Either way, each sender gets the offsets of its own records.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::batch::header::has_producer;
use crate::batch::rewrite::Compressor;
use crate::batch::{BatchBuilder, BatchView};
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::remote::client::send_queue::{Sequence, Sequenced};

/// An encoded batch that has no result yet.
#[derive(Debug)]
pub(super) struct Batch {
    /// The records, uncompressed. It is empty until a merged batch is [prepared](Self::prepare).
    plain: Vec<u8>,
    compressed: Option<Vec<u8>>,
    pub(super) count: u32,
    /// The batch's share of the bytes that the producers have submitted.
    pub(super) weight: usize,
    origin: Origin,
    /// The offset at which the batch must start.
    pub(super) expected: Option<Offset>,
    /// Whether the batch came with the ID and sequence of a named producer.
    pub(super) is_named: bool,
    pub(super) may_merge: bool,
    pub(super) deadline: Deadline,
}

/// Where the records of a batch come from.
#[derive(Debug)]
enum Origin {
    Producer(Arc<Completion>),
    Merged(Vec<Batch>),
    /// A part of a producer's batch, from the record with this index on.
    Piece(Arc<Whole>, u32),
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
    pub(super) fn new(request: AppendRequest, expected: Option<Offset>, deadline: Deadline) -> Self {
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

    /// Returns one batch with the records of `batches`, of which there is at least one.
    pub(super) fn merged(batches: Vec<Self>) -> Self {
        let (count, weight) = (batches.iter().map(|it| it.count).sum(), batches.iter().map(|it| it.weight).sum());
        let deadline = batches[0].deadline;
        Self { weight, ..Self::of(Vec::new(), count, Origin::Merged(batches), deadline) }
    }

    pub(super) fn is_merged(&self) -> bool {
        matches!(self.origin, Origin::Merged(_))
    }

    pub(super) fn can_divide(&self) -> bool {
        self.count > 1 && !self.goes_alone()
    }

    /// Returns the batches that were merged into this one, or else its two halves.
    pub(super) fn divide(self) -> Vec<Self> {
        let Self { plain, count, weight, origin, deadline, .. } = self;
        let halves = [0..count / 2, count / 2..count];
        let encode = |records: Range<u32>| {
            let mut builder = BatchBuilder::new();
            copy_records(&plain, records.clone(), &mut builder);
            (builder.take(), records)
        };
        let (halves, whole, first) = match origin {
            Origin::Merged(batches) => return batches,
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
    pub(super) fn abandon_rest(&self, error: &Error) {
        if let Origin::Piece(whole, _) = &self.origin
            && !whole.completion.is_buffered()
        {
            whole.failure.get_or_init(|| error.clone());
        }
    }

    /// Returns the error with which an earlier piece has [abandoned](Self::abandon_rest) this one.
    pub(super) fn abandoned(&self) -> Option<Error> {
        if let Origin::Piece(whole, _) = &self.origin { whole.failure.get().cloned() } else { None }
    }

    /// Encodes and compresses the batch if that is still to do, and writes the producer and the sequence into its header.
    pub(super) fn prepare(&mut self, sequence: Option<Sequence>, compressor: Option<Compressor>) {
        if let Origin::Merged(batches) = &self.origin
            && self.plain.is_empty()
        {
            let mut builder = BatchBuilder::new();
            batches.iter().for_each(|batch| copy_records(&batch.plain, 0..batch.count, &mut builder));
            self.plain = builder.take();
        }
        if let Some(compressor) = compressor.filter(|_| self.compressed.is_none() && !self.goes_alone()) {
            self.compressed = compressor.compress_within(&self.plain, self.plain.len());
        }
        if let Some(sequence) = sequence {
            sequence.write_to(self.compressed.as_mut().unwrap_or(&mut self.plain));
        }
    }

    /// Returns the bytes to send, once the batch is [prepared](Self::prepare).
    pub(super) fn bytes(&self) -> &[u8] {
        self.compressed.as_ref().unwrap_or(&self.plain)
    }

    /// Tells the senders the batch's base offset, or why it failed. This wakes tasks, so no lock may be held.
    pub(super) fn finish(self, result: Result<Offset>) {
        match self.origin {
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

    /// Such a batch is sent as it was submitted.
    fn goes_alone(&self) -> bool {
        self.is_named || self.expected.is_some()
    }

    fn has_producer(&self) -> bool {
        self.is_named
    }
}

/// Adds the records with the indexes `wanted` of the uncompressed `batch` to `builder`.
fn copy_records(batch: &[u8], wanted: Range<u32>, builder: &mut BatchBuilder) {
    const OWN: &str = "a producer's own batch is valid";
    let batch = BatchView::parse(batch).expect(OWN);
    for view in batch.records().skip(wanted.start as usize).take(wanted.len()) {
        let view = view.expect(OWN);
        let (key, value, headers) = (view.key, view.value, view.headers().collect());
        builder.push(&Record { key, value, headers, timestamp: None, partition: None }, view.timestamp).expect(OWN);
    }
}
