//! The single writer of a partition: checks producer sequences, assigns offsets and appends.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::batch::rewrite::stamp_append_time;
use crate::batch::single::RecordBody;
use crate::batch::{BatchError, BatchView, has_producer};
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::producer_state::snapshot::{Loaded, Snapshots};
use crate::broker::partition::producer_state::state::{BatchSequence, ProducerStates, SequenceCheck};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::failure::write_refusal;
use crate::log::isolation::index::TransactionIndex;
use crate::log::writer::{EncodedBatch, Framing, LogWriter};
use crate::log::{Cursor, Log};
use crate::platform::counter::Counter;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Clock;
use crate::ring::{self, Notify};

/// The most producers of a partition whose IDs are remembered after their state has expired.
const EXPIRED_KEPT: usize = 1024;

/// The counters and notifiers of a partition, which threads can use without holding the lock that
/// serializes appends.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) appended: Arc<Notify>,
    /// The log end offset when `appended` last looked for waiters.
    pub(crate) announced_end: AtomicU64,
    /// Results of finished appends whose waiting senders have not been woken yet. They are woken after the append lock
    /// is released.
    pub(crate) unnotified: crossbeam::queue::SegQueue<Arc<Completion>>,
    pub(crate) batches: Counter,
    pub(crate) records: Counter,
    pub(crate) bytes: Counter,
    pub(crate) refused: Counter,
    pub(crate) skipped: Counter,
    pub(crate) bytes_read: Counter,
    pub(crate) transactions: TransactionIndex,
    pub(crate) has_transactions: AtomicBool,
}

impl Shared {
    /// Returns whether the producer state may have a producer that has written a transaction.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn has_transactions(&self) -> bool {
        // Relaxed: a client that knows of a transactional batch has received its response, which orders the two.
        self.has_transactions.load(Ordering::Relaxed)
    }

    /// Records that the producer state has a producer that has written a transaction, if `has_one`.
    pub(crate) fn note_transactions(&self, has_one: bool) {
        if has_one {
            // Relaxed: see `has_transactions`.
            self.has_transactions.store(true, Ordering::Relaxed);
        }
    }
}

/// The single writer of a partition: its log and producer state, protected by the lock that serializes appends.
pub(crate) struct Appender {
    pub(crate) log: Arc<Log>,
    pub(crate) writer: LogWriter,
    pub(crate) shared: Arc<Shared>,
    pub(crate) producers: Producers,
    pub(crate) is_closed: bool,
    /// The offset of the next batch while a replica replays Raft entries whose batches are already in its log. Such
    /// batches are not written again. `None` once the replay reaches the log end.
    pub(crate) replay_offset: Option<Offset>,
    /// Whether the batch being applied has no records. Writing it then fails with [`NO_RECORDS`].
    pub(crate) lacks_records: bool,
}

/// The subject of the [`Error::Closed`] for a batch without records that the log does not have.
pub(crate) const NO_RECORDS: &str = "the copy of the batch";

/// The state that a partition's writer keeps to deduplicate the batches of idempotent producers.
pub(crate) struct Producers {
    /// The sequence state of each producer, as of the last append.
    pub(crate) states: ProducerStates,
    /// Whether any idempotent producer has written to the partition. If not, appends skip all producer bookkeeping.
    pub(crate) is_used: bool,
    /// Whether the partition's first producer state snapshot has been written. It must exist before the first
    /// idempotent batch is appended; see [`Snapshots::write_first`].
    has_first: bool,
    /// The base offset of the segment that received the last append.
    segment: Option<Offset>,
    /// The IDs of the producers whose state has been dropped last, oldest first. This is not stored.
    pub(crate) expired: VecDeque<i64>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) clock: Clock,
}

impl Appender {
    /// Returns the offset that the next batch will get.
    pub(crate) fn end(&self) -> Offset {
        self.replay_offset.unwrap_or_else(|| self.log.end())
    }

    /// Appends a batch. If `expected` is given, fails unless the batch would start at that offset.
    #[inline]
    pub(crate) fn append_at(
        &mut self,
        expected: Option<Offset>,
        appending: EncodedBatch<'_>,
        acks: Acks,
    ) -> Result<Offset> {
        match expected {
            Some(expected) if expected != self.end() => Err(self.unexpected(expected)),
            _ => self.append(appending, acks),
        }
    }

    /// Appends a batch that has no producer ID and was encoded at `now`, if the log needs no decision for it. Returns `None`,
    /// and has appended nothing, otherwise.
    #[inline(always)]
    pub(crate) fn append_in_window(
        &mut self,
        batch: &mut EncodedBatch<'_>,
        now: Timestamp,
        acks: Acks,
        framing: Framing,
    ) -> Option<Offset> {
        debug_assert!(!has_producer(batch.bytes), "a batch with a producer ID needs a sequence check");
        let base = self.writer.append_in_window(batch, now, acks, framing)?;
        self.count_batch(batch.count, batch.bytes.len());
        Some(base)
    }

    /// Adds a record to the open frame; see [`LogWriter::grow_in_window`]. It counts as a batch of its own.
    #[inline(always)]
    pub(crate) fn grow_in_window(&mut self, body: RecordBody<'_>, now: Timestamp) -> Option<Offset> {
        let len = body.batch_len();
        let offset = self.writer.grow_in_window(body, now)?;
        self.count_batch(1, len);
        Some(offset)
    }

    #[inline(always)]
    fn count_batch(&self, records: u32, len: usize) {
        // The append lock makes this the counters' only writer.
        self.shared.batches.add_exclusive(1);
        self.shared.records.add_exclusive(u64::from(records));
        self.shared.bytes.add_exclusive(len as u64);
    }

    #[cold]
    fn unexpected(&self, expected: Offset) -> Error {
        Error::UnexpectedOffset { partition: self.log.partition().clone(), expected, end: self.end() }
    }

    #[inline]
    pub(crate) fn append(&mut self, appending: EncodedBatch<'_>, acks: Acks) -> Result<Offset> {
        self.append_as(appending, acks, Framing::Own)
    }

    #[inline]
    pub(crate) fn append_as(&mut self, appending: EncodedBatch<'_>, acks: Acks, framing: Framing) -> Result<Offset> {
        let appended = match () {
            () if self.is_closed => Err(Error::Closed { what: "the broker" }),
            () if has_producer(appending.bytes) => self.append_idempotent(appending, acks),
            () => self.write(appending, acks, framing),
        };
        // Unlike `inspect_err`, this copies only the offset on success, and not the whole large `Result`.
        appended.map_err(|error| self.count_refusal(error))
    }

    #[cold]
    fn count_refusal(&self, error: Error) -> Error {
        // The append lock makes this the counter's only writer.
        self.shared.refused.add_exclusive(1);
        error
    }

    #[inline]
    fn write(&mut self, mut appending: EncodedBatch<'_>, acks: Acks, framing: Framing) -> Result<Offset> {
        let (count, len) = (appending.count, appending.bytes.len());
        // After a failed copy, the replay offset can equal the log end, and then the batch has to be written.
        if let Some(base) = self.replay_offset.take().filter(|base| *base != self.log.end()) {
            let end = base + u64::from(count);
            assert!(
                end <= self.log.end(),
                "replayed batch {base}..{end} of {} passes the log end {}",
                self.log.partition(),
                self.log.end()
            );
            self.replay_offset = Some(end).filter(|end| *end < self.log.end());
            return Ok(base);
        }
        if self.lacks_records {
            return Err(Error::Closed { what: NO_RECORDS });
        }
        if self.log.settings().stamps_append_time() {
            self.stamp(&mut appending);
        }
        let base = self.writer.append_with(appending, acks, framing)?;
        self.count_batch(count, len);
        if self.producers.is_used {
            self.producers.snapshot_on_roll(self.writer.segment());
        }
        Ok(base)
    }

    /// Gives a batch the broker's time. Under the append lock, the timestamps rise with the offsets. A replica stores the
    /// time that the proposing node has set.
    #[cold]
    fn stamp(&self, appending: &mut EncodedBatch<'_>) {
        let now = self.producers.clock.now();
        if !self.log.is_replica() && stamp_append_time(appending.bytes, now) {
            appending.max_timestamp = now;
        }
    }

    /// Appends an idempotent producer's batch. For a duplicate, returns the base offset of the original instead.
    #[cold]
    fn append_idempotent(&mut self, appending: EncodedBatch<'_>, acks: Acks) -> Result<Offset> {
        let invalid = |error: BatchError| Error::InvalidRecord { what: error.to_string() };
        let batch = BatchView::parse(appending.bytes).map_err(invalid)?;
        self.shared.transactions.note(&batch);
        if self.log.is_replica() {
            self.producers.states.transactions.check_batch(&batch, self.log.partition())?;
        }
        // A batch without a sequence is a transaction marker, which needs no sequence check.
        let Some(claim) = BatchSequence::of(&batch).map_err(invalid)? else {
            let (producer_id, epoch) = (batch.header().producer_id, batch.header().producer_epoch);
            let offset = self.write(appending, acks, Framing::Own)?;
            self.producers.states.end_transaction(producer_id, epoch);
            self.producers.states.transactions.record_marker(producer_id, offset);
            return Ok(offset);
        };
        self.shared.note_transactions(claim.is_transactional);
        let now = self.producers.clock.now();
        let checked = claim.check(&batch).and_then(|()| self.producers.states.check(&claim, now));
        match checked.map_err(|rejection| rejection.into_error(self.log.partition(), &claim))? {
            SequenceCheck::Duplicate { base_offset } => Ok(base_offset),
            SequenceCheck::Append => {
                self.producers.ensure_initial_snapshot(&self.log)?;
                let count = u64::from(appending.count);
                let base = self.write(appending, acks, Framing::Own)?;
                self.producers.states.apply(&claim, base..base + count, now);
                self.producers.is_used = true;
                Ok(base)
            }
        }
    }
}

impl Producers {
    /// Rebuilds the producer state from the loaded snapshot and the log records after it.
    pub(crate) fn open(log: &Arc<Log>, snapshots: Arc<Snapshots>, loaded: Loaded, clock: Clock) -> Result<Self> {
        let Loaded { from, mut states } = loaded;
        if let Some(from) = from.filter(|_| !seeded_bug!("idempotence_state_not_rebuilt")) {
            replay(log, from, &mut states, clock.now())?;
        }
        let (is_used, has_first) = (!states.is_empty(), from.is_some());
        Ok(Self { states, is_used, has_first, segment: None, expired: VecDeque::new(), snapshots, clock })
    }

    /// Writes the partition's first producer state snapshot, before the first idempotent batch is appended. Recovery
    /// scans the log for producer state only if a snapshot exists.
    fn ensure_initial_snapshot(&mut self, log: &Log) -> Result<()> {
        if !self.has_first && !seeded_bug!("idempotence_not_marked") {
            let written = self.snapshots.write_first(|| log.flush().durable());
            written.map_err(|error| write_refusal(log).unwrap_or(error))?;
            log.flush().note_producers();
            self.has_first = true;
        }
        Ok(())
    }

    /// Takes a snapshot of the producer state if the batch that was just appended started a new segment. `segment` is
    /// the base offset of the segment that received the batch. The batch is not in `states` yet, so the snapshot
    /// describes the start of that segment.
    fn snapshot_on_roll(&mut self, segment: Option<Offset>) {
        if self.segment != segment {
            let is_known = self.segment.is_some();
            self.segment = segment;
            if let Some(base) = segment.filter(|_| is_known) {
                self.expired.extend(self.states.expire(self.clock.now()));
                self.expired.drain(..self.expired.len().saturating_sub(EXPIRED_KEPT));
                self.snapshots.take(&self.states, base);
            }
        }
    }
}

/// Rebuilds the producer state by scanning the log from offset `from` on. Corrupt ranges are skipped, so a batch lost
/// to corruption can be sent again. Readers report the corruption.
fn replay(log: &Arc<Log>, from: Offset, states: &mut ProducerStates, now: Timestamp) -> Result<()> {
    let mut cursor = Cursor::new(Arc::clone(log), from);
    let end = log.end();
    loop {
        let fetched = match cursor.next(end) {
            Ok(Some(fetched)) => fetched,
            Ok(None) => return Ok(()),
            Err(Error::Damaged(damage)) if damage.to < end => {
                cursor.seek(damage.to.max(damage.from + 1));
                continue;
            }
            Err(Error::Damaged(_)) => return Ok(()),
            Err(error) => return Err(error),
        };
        if !has_producer(fetched.bytes()) {
            continue;
        }
        let batch = fetched.batch()?;
        match BatchSequence::of(&batch) {
            Ok(Some(claim)) => states.apply(&claim, fetched.base_offset()..fetched.end_offset(), now),
            Ok(None) => states.end_transaction(batch.header().producer_id, batch.header().producer_epoch),
            // Without its sequence numbers, a named producer would store the records again.
            Err(error @ BatchError::Compressed(_)) => {
                return Err(Error::Unsupported { what: format!("{}: {error}", fetched.path().display()) });
            }
            // A batch with unreadable records was not written by this crate, so it has no sequence numbers to track.
            Err(_) => {}
        }
    }
}

/// A guard that makes sure that the sender of a batch gets a result and is woken later, even if the append panics.
struct CompletionGuard<'a> {
    pub(crate) completion: &'a Arc<Completion>,
    pub(crate) shared: &'a Shared,
}

impl Drop for CompletionGuard<'_> {
    fn drop(&mut self) {
        if !self.completion.is_known() {
            self.completion.complete(Err((Error::Panicked { what: "the appender" }, Vec::new())));
        }
        self.shared.unnotified.push(Arc::clone(self.completion));
    }
}

impl ring::Writer for Appender {
    type Item = (AppendRequest, Acks);

    fn write(&mut self, (submission, acks): (AppendRequest, Acks)) {
        let AppendRequest { mut bytes, count, max_timestamp, completion } = submission;
        let shared = Arc::clone(&self.shared);
        let answered = CompletionGuard { completion: &completion, shared: &shared };
        match self.append(EncodedBatch { bytes: &mut bytes, count, max_timestamp }, acks) {
            Ok(base) => {
                completion.complete(Ok(base..base + u64::from(count)));
                completion.recycle(bytes);
            }
            Err(error) => completion.complete(Err((error, bytes))),
        }
        drop(answered);
    }

    /// Does nothing. Waiters are woken by `Partition::notify_waiters` after the append lock is released.
    fn end_run(&mut self) {}
}
