//! The single writer of a partition: checks producer sequences, assigns offsets and appends.

use std::sync::Arc;

use crate::batch::{BatchError, BatchView, has_producer};
use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::partition::producer_state::snapshot::{Loaded, Snapshots};
use crate::broker::partition::producer_state::state::{Claim, ProducerStates, Verdict};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::isolation::index::TransactionIndex;
use crate::log::writer::{Appending, LogWriter};
use crate::log::{Cursor, Log};
use crate::platform::counter::Counter;
use crate::platform::time::Clock;
use crate::ring::{self, Notify};

/// What the appender and everybody else share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) appended: Arc<Notify>,
    pub(crate) buffers: crossbeam::queue::ArrayQueue<Vec<u8>>,
    /// Batches whose outcome is known and whose tickets were not told yet.
    pub(crate) untold: crossbeam::queue::SegQueue<Arc<Completion>>,
    pub(crate) batches: Counter,
    pub(crate) records: Counter,
    pub(crate) bytes: Counter,
    pub(crate) refused: Counter,
    pub(crate) skipped: Counter,
    pub(crate) bytes_read: Counter,
    pub(crate) transactions: TransactionIndex,
}

/// The one who appends, behind the pen.
pub(crate) struct Appender {
    pub(crate) log: Arc<Log>,
    pub(crate) writer: LogWriter,
    pub(crate) shared: Arc<Shared>,
    pub(crate) producers: Producers,
    pub(crate) is_closed: bool,
    /// Of a replica, while it is told again what it did before a restart: where the next batch lies. Up to the log's end
    /// they are there.
    pub(crate) again: Option<Offset>,
}

/// The idempotent producers, as the one who appends knows them.
pub(crate) struct Producers {
    /// What the log holds of them.
    pub(crate) states: ProducerStates,
    /// Whether there are any, so that nothing else is looked at where there are none.
    pub(crate) is_used: bool,
    /// Whether a batch of theirs may be appended: see [`Snapshots::write_first`].
    has_first: bool,
    /// The segment of the last append.
    segment: Option<Offset>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) clock: Clock,
}

impl Appender {
    /// Where the next batch goes.
    pub(crate) fn end(&self) -> Offset {
        self.again.unwrap_or_else(|| self.log.end())
    }

    /// Appends a batch, at `expected` and nowhere else if that is given.
    pub(crate) fn append_at(&mut self, expected: Option<Offset>, appending: Appending<'_>) -> Result<Offset> {
        match expected {
            Some(expected) if expected != self.end() => {
                Err(Error::UnexpectedOffset { partition: self.log.partition().clone(), expected, end: self.end() })
            }
            _ => self.append(appending),
        }
    }

    pub(crate) fn append(&mut self, appending: Appending<'_>) -> Result<Offset> {
        let appended = match () {
            () if self.is_closed => Err(Error::Closed { what: "the broker" }),
            () if has_producer(appending.bytes) => self.append_once(appending),
            () => self.write(appending),
        };
        if appended.is_err() {
            // Alone: this is done under the pen.
            self.shared.refused.add_alone(1);
        }
        appended
    }

    fn write(&mut self, appending: Appending<'_>) -> Result<Offset> {
        let (count, len) = (appending.count, appending.bytes.len());
        // It stands at the end where a copy has failed.
        if let Some(base) = self.again.take().filter(|base| *base != self.log.end()) {
            let end = base + u64::from(count);
            assert!(end <= self.log.end(), "a batch up to {end} lies across the end {} of a replica", self.log.end());
            self.again = Some(end).filter(|end| *end < self.log.end());
            return Ok(base);
        }
        let base = self.writer.append(appending)?;
        // Alone: as above.
        self.shared.batches.add_alone(1);
        self.shared.records.add_alone(u64::from(count));
        self.shared.bytes.add_alone(len as u64);
        if self.producers.is_used {
            self.producers.note_segment(self.writer.segment());
        }
        Ok(base)
    }

    /// Appends what an idempotent producer sent, unless it is there.
    #[cold]
    fn append_once(&mut self, appending: Appending<'_>) -> Result<Offset> {
        let invalid = |error: BatchError| Error::InvalidRecord { what: error.to_string() };
        let batch = BatchView::parse(appending.bytes).map_err(invalid)?;
        self.shared.transactions.note(&batch);
        if self.log.is_replica() {
            self.producers.states.transactions.judge(&batch, self.log.partition())?;
        }
        // Without one it is the word on a transaction, which has no place in its producer's sequence.
        let Some(claim) = Claim::of(&batch).map_err(invalid)? else { return self.write(appending) };
        let now = self.producers.clock.now();
        let checked = claim.check(&batch).and_then(|()| self.producers.states.check(&claim, now));
        match checked.map_err(|refusal| refusal.into_error(self.log.partition(), &claim))? {
            Verdict::Duplicate { base_offset } => Ok(base_offset),
            Verdict::Append => {
                self.producers.make_first(&self.log)?;
                let count = u64::from(appending.count);
                let base = self.write(appending)?;
                self.producers.states.apply(&claim, base..base + count, now);
                self.producers.is_used = true;
                Ok(base)
            }
        }
    }
}

impl Producers {
    /// What the log holds of them, from the newest snapshot on.
    pub(crate) fn open(log: &Arc<Log>, snapshots: Arc<Snapshots>, loaded: Loaded, clock: Clock) -> Result<Self> {
        let Loaded { from, mut states } = loaded;
        if let Some(from) = from.filter(|_| !seeded_bug!("idempotence_state_not_rebuilt")) {
            replay(log, from, &mut states, clock.now())?;
        }
        let (is_used, has_first) = (!states.is_empty(), from.is_some());
        Ok(Self { states, is_used, has_first, segment: None, snapshots, clock })
    }

    /// Before the first batch of any producer: the next session must know that there may be some.
    fn make_first(&mut self, log: &Log) -> Result<()> {
        if !self.has_first && !seeded_bug!("idempotence_not_marked") {
            self.snapshots.write_first(log.flush().durable())?;
            log.flush().note_producers();
            self.has_first = true;
        }
        Ok(())
    }

    /// A batch was appended, and is not in the states yet. If it began a segment, they are those of its beginning.
    fn note_segment(&mut self, segment: Option<Offset>) {
        if self.segment != segment {
            let is_known = self.segment.is_some();
            self.segment = segment;
            if let Some(base) = segment.filter(|_| is_known) {
                self.states.expire(self.clock.now());
                self.snapshots.take(&self.states, base);
            }
        }
    }
}

/// Walks the log from `from` on. What cannot be read was nobody's last word: a batch that is lost to damage may be sent
/// again, and readers are told of the damage.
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
        // One whose records cannot be read was not written here: it has no numbers to be missed.
        if let Ok(Some(claim)) = Claim::of(&batch) {
            states.apply(&claim, fetched.base_offset()..fetched.end_offset(), now);
        }
    }
}

/// Sees to it that a batch has an outcome when it leaves the pen, also if appending it panicked.
struct Answered<'a> {
    pub(crate) completion: &'a Arc<Completion>,
    pub(crate) shared: &'a Shared,
}

impl Drop for Answered<'_> {
    fn drop(&mut self) {
        if !self.completion.is_known() {
            self.completion.complete(Err((Error::Panicked { what: "the appender" }, Vec::new())));
        }
        self.shared.untold.push(Arc::clone(self.completion));
    }
}

impl ring::Writer for Appender {
    type Item = Submission;

    fn write(&mut self, submission: Submission) {
        let Submission { mut bytes, count, max_timestamp, completion } = submission;
        let shared = Arc::clone(&self.shared);
        let answered = Answered { completion: &completion, shared: &shared };
        match self.append(Appending { bytes: &mut bytes, count, max_timestamp }) {
            Ok(base) => {
                completion.complete(Ok(base..base + u64::from(count)));
                // Full: there are enough, and this one is freed.
                let _ = self.shared.buffers.push(bytes);
            }
            Err(error) => completion.complete(Err((error, bytes))),
        }
        drop(answered);
    }

    /// Nothing: who waits is told by [`Partition::tell`], when no lock is held.
    fn end_run(&mut self) {}
}
