//! The entry to a partition's append path. It chooses between the local log and Raft, and wakes the readers.

use std::sync::Arc;

use crate::batch::BatchBuilder;
use crate::batch::single::RecordBody;
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::appender::Appender;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::writer::{EncodedBatch, Framing};
use crate::platform::time::Deadline;

/// A batch that can be appended. It is dropped before readers are woken, so it may hold a lock for the append.
pub(crate) trait Appendable {
    /// Returns the encoded batch, for an append to the local log.
    fn encoded(&mut self) -> EncodedBatch<'_>;

    /// Returns the batch as a proposal to the cluster.
    fn proposal(&mut self) -> AppendRequest {
        let EncodedBatch { bytes, count, max_timestamp } = self.encoded();
        AppendRequest { bytes: bytes.to_vec(), count, max_timestamp, completion: Arc::new(Completion::new()) }
    }
}

impl Appendable for EncodedBatch<'_> {
    #[inline]
    fn encoded(&mut self) -> EncodedBatch<'_> {
        EncodedBatch { bytes: self.bytes, count: self.count, max_timestamp: self.max_timestamp }
    }
}

impl Appendable for &mut BatchBuilder {
    /// Seals the batch, which must not be empty.
    #[inline]
    fn encoded(&mut self) -> EncodedBatch<'_> {
        let (count, max_timestamp) = (self.count(), self.max_timestamp());
        EncodedBatch { bytes: self.seal(), count, max_timestamp }
    }
}

/// An append that has been started.
pub(crate) enum Append {
    /// The batch is in the log at this base offset.
    Done(Offset),
    /// The batch has been proposed to the cluster.
    Proposed { completion: Arc<Completion>, count: u32 },
}

impl Append {
    /// Returns the completion of a batch that has been proposed.
    pub(crate) fn completion(&self) -> Option<Arc<Completion>> {
        if let Self::Proposed { completion, .. } = self { Some(Arc::clone(completion)) } else { None }
    }

    /// Blocks until the batch can be read on this node, and returns its base offset.
    ///
    /// # Errors
    /// The errors of [`Partition::apply`], or a timeout if a quorum does not commit the batch.
    #[inline]
    pub(crate) fn wait(self, partition: &Partition) -> Result<Offset> {
        self.wait_or(partition, || false)
    }

    /// Blocks like [`wait`](Self::wait). If this node's disk is full, it returns as soon as the batch is committed: the
    /// node cannot apply it, and after a timeout the sender's retry would store it a second time.
    ///
    /// This is not for callers that go on to read the local log or its producer state. An idempotent producer would
    /// use its sequence number again, and its next batch would be dropped as a duplicate.
    #[inline(always)]
    pub(crate) fn wait_for_ack(self, partition: &Partition) -> Result<Offset> {
        self.wait_or(partition, || partition.replicated().is_some_and(|it| it.role.is_full_node()))
    }

    #[inline(always)]
    fn wait_or(self, partition: &Partition, gives_up: impl Fn() -> bool) -> Result<Offset> {
        match self {
            Self::Done(base) => Ok(base),
            Self::Proposed { completion, count } => {
                wait_for_commit(&completion, partition, &gives_up).map(|end| end.saturating_sub(count.into()))
            }
        }
    }

    /// Waits asynchronously until the batch is committed, and returns its base offset. After a leader change, this node
    /// may not have the batch yet.
    ///
    /// # Errors
    /// The errors of [`wait`](Self::wait).
    #[cfg(feature = "listener")]
    pub(crate) async fn until_committed(&self) -> Result<Offset> {
        match self {
            Self::Done(base) => Ok(*base),
            Self::Proposed { completion, count } => {
                Ok(completion.done().until(|| completion.end()).await? - u64::from(*count))
            }
        }
    }
}

/// Blocks until a proposed batch is committed, and then until it is applied or `gives_up` returns true. Returns its end offset.
#[inline(never)]
fn wait_for_commit(completion: &Completion, partition: &Partition, gives_up: &dyn Fn() -> bool) -> Result<Offset> {
    let end = completion.done().wait_without_spinning(Deadline::never(), || completion.end());
    let end = end.expect("a wait without a deadline cannot time out")?;
    partition.wait_until_applied_or(end, gives_up).map(|()| end)
}

impl Partition {
    /// Starts to append a batch after all previously submitted ones. With `expected`, the batch is appended only if the
    /// log ends at that offset. On a standalone broker this does the whole append. The caller must hold no lock, because
    /// readers are woken. They see the batch once it has met `acks`, so the caller must go on to [wait](Self::wait_for) for that.
    ///
    /// # Errors
    /// The errors of [`LogWriter::append`](crate::log::writer::LogWriter::append),
    /// [`Error::UnexpectedOffset`] or [`Error::Closed`].
    #[inline(always)]
    pub(crate) fn start_append(&self, batch: impl Appendable, expected: Option<Offset>, acks: Acks) -> Result<Append> {
        let started = self.start_silently(batch, expected, acks);
        self.notify_waiters();
        started
    }

    /// Starts an append like [`start_append`](Self::start_append), for a batch without a producer ID that was encoded at `now`.
    /// This is the fast path of a stream of small batches.
    ///
    /// # Errors
    /// The errors of `start_append`.
    #[inline(always)]
    pub(crate) fn start_plain_append(&self, batch: EncodedBatch<'_>, now: Timestamp, acks: Acks) -> Result<Append> {
        if self.is_replicated() || self.settings().has_codec() {
            return self.start_append_out_of_line(batch, acks);
        }
        let framing = if batch.count == 1 && !self.log.holds_for(acks) { Framing::Shared } else { Framing::Own };
        let appended = self.append_plain_locally(batch, now, acks, framing);
        self.notify_waiters_inline();
        appended.map(Append::Done).map_err(|error| *error)
    }

    /// Returns whether [`try_grow`](Self::try_grow) may be called for a record with these `acks`, and is likely to succeed.
    #[inline(always)]
    pub(crate) fn may_grow(&self, acks: Acks) -> bool {
        acks == Acks::Appended && self.log.is_growing()
    }

    /// Adds a record with the timestamp `now` to the open frame and wakes the readers, if that needs no decision. Returns its offset, or `None` if it has
    /// appended nothing. This is the fastest path of a stream of single sends.
    #[inline(always)]
    pub(crate) fn try_grow(&self, body: RecordBody<'_>, now: Timestamp) -> Option<Offset> {
        self.log.wake_followers_early();
        let offset = self.appender.with(
            #[inline(always)]
            |appender| appender.grow_in_window(body, now),
        );
        self.notify_waiters_inline();
        offset
    }

    #[inline(always)]
    fn append_plain_locally(
        &self,
        mut batch: EncodedBatch<'_>,
        now: Timestamp,
        acks: Acks,
        framing: Framing,
    ) -> Result<Offset, Box<Error>> {
        self.log.wake_followers_early();
        self.appender.with(
            #[inline(always)]
            |appender| match appender.append_in_window(&mut batch, now, acks, framing) {
                Some(base) => Ok(base),
                None => append_fully(appender, None, batch.encoded(), acks, framing),
            },
        )
    }

    /// Appends a batch like [`append`](Self::append), on the fast path of [`start_plain_append`](Self::start_plain_append).
    pub(crate) fn append_plain(&self, batch: EncodedBatch<'_>, now: Timestamp) -> Result<Offset> {
        if self.is_replicated() || self.settings().has_codec() {
            return self.append(batch);
        }
        self.append_plain_locally(batch, now, Acks::Appended, Framing::Own).map_err(|error| *error)
    }

    #[inline(never)]
    fn start_append_out_of_line(&self, batch: EncodedBatch<'_>, acks: Acks) -> Result<Append> {
        self.start_append(batch, None, acks)
    }

    /// Appends a batch like [`start_append`](Self::start_append) and waits for its base offset, but wakes nobody. This is
    /// for internal topics, whose writers hold locks and on which no consumer waits.
    pub(crate) fn append(&self, batch: EncodedBatch<'_>) -> Result<Offset> {
        self.start_silently(batch, None, Acks::Appended)?.wait(self)
    }

    /// Appends a batch like [`append`](Self::append), but only if the log end offset is `expected`.
    pub(crate) fn append_at(&self, expected: Offset, batch: EncodedBatch<'_>) -> Result<Offset> {
        self.start_silently(batch, Some(expected), Acks::Appended)?.wait(self)
    }

    /// Allocates the space for a batch of `len` bytes in the local log. Another batch may take it first.
    ///
    /// # Errors
    /// The errors of [`start_append`](Self::start_append).
    pub(crate) fn reserve(&self, len: usize) -> Result<()> {
        self.with_appender(|appender| match appender.is_closed {
            true => Err(Error::Closed { what: "the broker" }),
            false => appender.writer.reserve(len),
        })
    }

    /// Allocates space like [`reserve`](Self::reserve), but exceeds the disk budget if no space can be freed.
    pub(crate) fn reserve_committed(&self, len: usize) -> Result<()> {
        self.with_appender(|appender| reserve_committed(appender, len))
    }

    /// Appends an output of a committed atomic batch on a standalone broker, and wakes the readers. It exceeds the disk
    /// budget if no space can be freed, because other producers could otherwise take the freed space for ever.
    ///
    /// # Errors
    /// The errors of [`start_append`](Self::start_append).
    pub(crate) fn append_committed(&self, batch: EncodedBatch<'_>) -> Result<()> {
        let mut compressed = self.compress(batch.bytes);
        let batch = EncodedBatch { bytes: compressed.as_deref_mut().unwrap_or(batch.bytes), ..batch };
        self.log().wake_followers_early();
        self.with_appender(|appender| {
            reserve_committed(appender, batch.bytes.len())?;
            appender.append(batch, Acks::Synced).map(drop)
        })
    }

    #[inline(always)]
    fn start_silently(&self, mut batch: impl Appendable, expected: Option<Offset>, acks: Acks) -> Result<Append> {
        if self.is_replicated() {
            let proposal = batch.proposal();
            let append = Append::Proposed { completion: Arc::clone(&proposal.completion), count: proposal.count };
            match expected {
                Some(expected) => self.submit_at(expected, proposal),
                None => self.submit(proposal, acks),
            }
            return Ok(append);
        }
        self.append_locally(expected, batch.encoded(), acks).map(Append::Done)
    }

    #[inline]
    fn append_locally(&self, expected: Option<Offset>, batch: EncodedBatch<'_>, acks: Acks) -> Result<Offset> {
        let mut compressed = self.compress(batch.bytes);
        let batch = EncodedBatch { bytes: compressed.as_deref_mut().unwrap_or(batch.bytes), ..batch };
        self.log().wake_followers_early();
        self.appender
            .with(|appender| append_fully(appender, expected, batch, acks, Framing::Own))
            .map_err(|error| *error)
    }
}

/// Appends a batch with all checks. With a boxed error, the result fits into registers on its way out of the combiner.
#[inline(never)]
fn append_fully(
    appender: &mut Appender,
    expected: Option<Offset>,
    batch: EncodedBatch<'_>,
    acks: Acks,
    framing: Framing,
) -> Result<Offset, Box<Error>> {
    match expected {
        None => appender.append_as(batch, acks, framing),
        Some(_) => appender.append_at(expected, batch, acks),
    }
    .map_err(Box::new)
}

fn reserve_committed(appender: &mut Appender, len: usize) -> Result<()> {
    match appender.is_closed {
        true => Err(Error::Closed { what: "the broker" }),
        false => appender.writer.reserve_beyond_budget(len),
    }
}

/// The batches that a caller submits under a lock of its own, each with a `T` that knows its partition.
#[must_use = "readers and senders are woken only by `finish`"]
pub(crate) struct Submissions<T>(Vec<Arc<T>>);

impl<T: AsRef<Partition>> Submissions<T> {
    pub(crate) fn new() -> Self {
        Self(Vec::new())
    }

    /// Submits a batch without waiting for the result, which is delivered through `request.completion`.
    pub(crate) fn submit(&mut self, target: Arc<T>, request: AppendRequest, acks: Acks) {
        (*target).as_ref().submit(request, acks);
        self.0.push(target);
    }

    /// Releases the caller's lock, wakes the readers and senders of the partitions, and returns the targets.
    pub(crate) fn finish<Guard>(self, lock: Guard) -> Vec<Arc<T>> {
        drop(lock);
        self.0.iter().for_each(|target| (**target).as_ref().notify_waiters());
        self.0
    }
}
