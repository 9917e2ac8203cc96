//! The record accumulator: encodes one producer's records for one partition as they arrive, and submits them in
//! batches.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::batch::{BatchBuilder, BatchError, HEADER_LEN, encoded_len};
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::linger::{LingerTimer, PendingBatch};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::Offset;
use crate::log::writer::EncodedBatch;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};

/// A producer's batching settings, and the clock and timer that batching needs.
#[derive(Clone, Debug)]
pub(crate) struct BatchingConfig {
    pub(crate) acks: Acks,
    pub(crate) linger: Duration,
    /// The size in bytes at which a batch is submitted without waiting for the linger time.
    pub(crate) batch_bytes: usize,
    pub(crate) clock: Clock,
    pub(crate) lingerer: Arc<LingerTimer>,
    pub(crate) allows_threads: bool,
}

/// The buffer in which one producer collects records into a batch for one partition.
pub(crate) struct Accumulator {
    partition: Arc<Partition>,
    collecting: BatchingConfig,
    /// The batch that is being filled. A thread keeps this lock while it submits the batch to the partition, so batches
    /// arrive in order. Lock order: take this lock before the partition's append lock, never after it.
    open: Mutex<Open>,
}

/// The result of adding a record to the batch that a producer is filling for a partition.
pub(crate) struct Collected {
    pub(crate) completion: Arc<Completion>,
    pub(crate) index: u32,
    /// Whether adding the record caused a full batch to be submitted to the partition, either before or after the
    /// record was added.
    pub(crate) has_sent: bool,
}

/// A handle for awaiting a record that the producer has accepted. It holds the shared result of the record's batch, and
/// the record's index in that batch.
#[derive(Clone)]
pub(crate) struct Receipt {
    pub(crate) accumulator: Arc<Accumulator>,
    pub(crate) completion: Arc<Completion>,
    pub(crate) index: u32,
    pub(crate) acks: Acks,
}

/// The batch that is being filled.
struct Open {
    builder: BatchBuilder,
    /// The shared cell that receives this batch's append result. The `SendFuture`s of its records wait on it. `None`
    /// while the batch is empty.
    completion: Option<Arc<Completion>>,
    /// The time at which the linger expires and the batch is submitted.
    due: Option<Deadline>,
    /// Whether the timer that submits batches after `linger.ms` is already set to call this accumulator.
    is_scheduled: bool,
    /// Whether records were submitted while this batch was locked. If so, the threads and tasks waiting on the
    /// partition must be woken after unlocking.
    needs_notify: bool,
    /// The pending append results of batches that were submitted to the partition and have not been checked yet. The
    /// capacity of the partition's append queue limits their number.
    in_flight: Vec<Arc<Completion>>,
    /// The highest end offset of the submitted batches that are known to be appended.
    end: Offset,
    /// The first error from appending a submitted batch that `flush` has not returned yet.
    first_error: Option<Error>,
}

impl Accumulator {
    pub(crate) fn new(partition: Arc<Partition>, collecting: BatchingConfig) -> Arc<Self> {
        let open = Open {
            builder: BatchBuilder::new(),
            completion: None,
            due: None,
            is_scheduled: false,
            needs_notify: false,
            in_flight: Vec::new(),
            end: 0,
            first_error: None,
        };
        let this = Arc::new(Self { partition, collecting, open: Mutex::new(open) });
        this.partition.register_pending_batch(this.as_holder());
        this
    }

    /// Locks the batch that is being filled and runs `work` on it. If `work` submitted records, wakes the threads and
    /// tasks waiting on the partition after releasing the lock.
    fn with_open<R>(&self, work: impl FnOnce(&mut Open) -> R) -> R {
        let (result, has_news) = {
            let mut open = self.open.lock();
            (work(&mut open), std::mem::take(&mut open.needs_notify))
        };
        if has_news {
            self.partition.notify_waiters();
        }
        result
    }

    fn as_holder(self: &Arc<Self>) -> Weak<dyn PendingBatch> {
        // The annotation is needed: `downgrade` must infer `Self` before the result is coerced to a trait object.
        let weak: Weak<Self> = Arc::downgrade(self);
        weak
    }

    pub(crate) fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Returns the topic's current `max_message_bytes`.
    fn batch_bytes_max(&self) -> usize {
        self.partition.log().settings().max_message_bytes()
    }

    /// Submits any buffered records to the partition, then appends `record` immediately and returns its offset.
    ///
    /// # Errors
    /// Returns a validation error or an error of [`Partition::append`]. In both cases the record is not in the log.
    pub(crate) fn send(&self, record: &Record<'_>) -> Result<Offset> {
        self.check_size(encoded_len(record))?;
        self.with_open(|open| {
            self.submit(open);
            open.needs_notify = true;
            let pushed = open.builder.push(record, self.collecting.clock.now());
            let appended = pushed.map_err(invalid).and_then(|_| self.append(&mut open.builder));
            open.builder.clear();
            appended
        })
    }

    /// Submits any buffered records to the partition, then appends `records` immediately in as few batches as possible.
    ///
    /// Calls `tell` with the input index and offset of each appended record. Returns the offset after the last appended
    /// record, and the error that stopped the send, if any.
    pub(crate) fn send_batches<'r, 'b: 'r>(
        &self,
        records: impl Iterator<Item = (usize, &'r Record<'b>)>,
        mut tell: impl FnMut(usize, Offset),
    ) -> (Option<Offset>, Result<()>) {
        self.with_open(|open| {
            self.submit(open);
            open.needs_notify = true;
            let builder = &mut open.builder;
            let now = self.collecting.clock.now();
            let (mut numbers, mut end) = (Vec::new(), None);
            let mut append = |builder: &mut BatchBuilder, numbers: &mut Vec<usize>| -> Result<()> {
                if builder.is_empty() {
                    return Ok(());
                }
                let base = self.append(builder);
                builder.clear();
                let base = base?;
                end = Some(base + numbers.len() as u64);
                numbers.drain(..).zip(base..).for_each(|(number, offset)| tell(number, offset));
                Ok(())
            };
            let fill = || {
                for (number, record) in records {
                    let size = encoded_len(record);
                    self.check_size(size)?;
                    if builder.len() + size - HEADER_LEN > self.batch_bytes_max() {
                        append(builder, &mut numbers)?;
                    }
                    builder.push(record, now).map_err(invalid)?;
                    numbers.push(number);
                }
                append(builder, &mut numbers)
            };
            let filled = fill();
            open.builder.clear();
            (end, filled)
        })
    }

    /// Submits any buffered records, then appends `records` as one batch if the log end offset equals `expected`.
    ///
    /// # Errors
    /// Returns a validation error or an error of [`Partition::append_at`].
    pub(crate) fn send_at(&self, expected: Offset, records: &[Record<'_>]) -> Result<Offset> {
        let size = records.iter().map(|record| encoded_len(record) - HEADER_LEN).sum::<usize>() + HEADER_LEN;
        self.check_size(size)?;
        if records.is_empty() {
            return Err(Error::InvalidRecord { what: "cannot send a batch with no records".into() });
        }
        self.with_open(|open| {
            self.submit(open);
            open.needs_notify = true;
            let now = self.collecting.clock.now();
            let mut pushed = records.iter().map(|record| open.builder.push(record, now).map(drop));
            let pushed = pushed.try_for_each(|pushed| pushed).map_err(invalid);
            let appended = pushed.and_then(|()| {
                let (count, max_timestamp) = (open.builder.count(), open.builder.max_timestamp());
                self.partition.append_at(expected, EncodedBatch { bytes: open.builder.seal(), count, max_timestamp })
            });
            open.builder.clear();
            appended
        })
    }

    fn append(&self, builder: &mut BatchBuilder) -> Result<Offset> {
        let (count, max_timestamp) = (builder.count(), builder.max_timestamp());
        self.partition.append(EncodedBatch { bytes: builder.seal(), count, max_timestamp })
    }

    /// Adds a record to the batch that is being filled, and submits that batch to the partition if it is full.
    ///
    /// # Errors
    /// Returns a validation error, in which case the record is not added.
    pub(crate) fn collect(self: &Arc<Self>, record: &Record<'_>) -> Result<Collected> {
        let size = encoded_len(record);
        self.check_size(size)?;
        let limit = self.collecting.batch_bytes.min(self.batch_bytes_max());
        self.with_open(|open| {
            let has_no_room = !open.builder.is_empty() && open.builder.len() + size - HEADER_LEN > limit;
            if has_no_room {
                self.submit(open);
            }
            let index = open.builder.push(record, self.collecting.clock.now()).map_err(invalid)?;
            let completion = Arc::clone(open.completion.get_or_insert_with(|| Arc::new(Completion::new())));
            let is_full = self.collecting.linger.is_zero() || open.builder.len() >= limit;
            if is_full || index == 0 && !self.linger(open) {
                self.submit(open);
            }
            Ok(Collected { completion, index, has_sent: has_no_room || is_full })
        })
    }

    fn check_size(&self, size: usize) -> Result<()> {
        if size > self.batch_bytes_max() {
            let topic = self.partition.name().topic.to_string();
            return Err(Error::RecordTooLarge { topic, size, limit: self.batch_bytes_max() });
        }
        Ok(())
    }

    /// Starts the timer that submits a new batch after `linger.ms`. Returns `false` if the timer could not be
    /// scheduled; the caller must then submit the batch immediately.
    fn linger(self: &Arc<Self>, open: &mut Open) -> bool {
        let due = Deadline::after(self.collecting.linger);
        open.due = Some(due);
        if !open.is_scheduled && self.collecting.allows_threads {
            open.is_scheduled = self.collecting.lingerer.submit_at(due, self.as_holder()).is_ok();
        }
        open.is_scheduled || !self.collecting.allows_threads
    }

    /// Submits the batch whose append result `completion` will receive, if that batch is still being filled. Does
    /// nothing if it was already submitted to the partition.
    pub(crate) fn submit_if_holding(&self, completion: &Arc<Completion>) {
        if completion.is_known() {
            return;
        }
        self.with_open(|open| {
            if open.completion.as_ref().is_some_and(|held| Arc::ptr_eq(held, completion)) {
                self.submit(open);
            }
        });
    }

    /// Submits the buffered records, if any, to the partition without waiting for `linger.ms`.
    pub(crate) fn submit_now(&self) {
        self.with_open(|open| self.submit(open));
    }

    fn submit(&self, open: &mut Open) {
        let Some(completion) = open.completion.take() else { return };
        open.due = None;
        let (count, max_timestamp) = (open.builder.count(), open.builder.max_timestamp());
        let bytes = open.builder.take();
        if let Some(buffer) = self.partition.buffer() {
            open.builder.reuse(buffer);
        }
        open.collect_completed();
        open.in_flight.push(Arc::clone(&completion));
        open.needs_notify = true;
        self.partition.submit(AppendRequest { bytes, count, max_timestamp, completion });
        if self.collecting.acks != Acks::Appended && self.collecting.allows_threads {
            self.partition.request_flush();
        }
    }

    /// Submits any buffered records, and blocks until all submitted records are as durable as the producer's acks
    /// require. The wait for the appends ends at `deadline`; `timeout` is used only in the error message.
    ///
    /// # Errors
    /// Returns the first batch error since the last flush, or [`Error::Timeout`].
    pub(crate) fn flush(&self, deadline: Deadline, timeout: Duration) -> Result<()> {
        let unsettled = self.with_open(|open| {
            self.submit(open);
            open.in_flight.clone()
        });
        let appended = unsettled.iter().all(|batch| batch.done().wait(deadline, || batch.end()).is_some());
        let (rejection, end) = {
            let mut open = self.open.lock();
            open.collect_completed();
            (open.first_error.take(), open.end)
        };
        // Wait for the acks of the appended batches even if other batches were rejected.
        self.partition.wait_for(self.collecting.acks, end)?;
        if let Some(rejection) = rejection {
            return Err(rejection);
        }
        if !appended {
            let way_out = "records in flight may still be appended; flush again";
            return Err(Error::Timeout { what: "the flush", after: timeout, way_out });
        }
        Ok(())
    }

    /// Submits the batch that is being filled, and returns a handle for awaiting each batch in flight.
    pub(crate) fn receipts(self: &Arc<Self>) -> Vec<Receipt> {
        let unsettled = self.with_open(|open| {
            self.submit(open);
            open.in_flight.clone()
        });
        let receipt =
            |completion| Receipt { accumulator: Arc::clone(self), completion, index: 0, acks: self.collecting.acks };
        unsettled.into_iter().map(receipt).collect()
    }
}

impl Open {
    /// Removes the completed batches from `in_flight`, recording their end offset or their error.
    fn collect_completed(&mut self) {
        let Self { in_flight: unsettled, end, first_error: rejection, .. } = self;
        unsettled.retain(|batch| match batch.end() {
            None => true,
            Some(Ok(batch_end)) => {
                *end = (*end).max(batch_end);
                false
            }
            Some(Err(error)) => {
                rejection.get_or_insert(error);
                false
            }
        });
    }
}

impl PendingBatch for Accumulator {
    fn submit_now(&self) {
        self.submit_now();
    }

    fn submit_due(self: Arc<Self>) {
        self.with_open(|open| {
            open.is_scheduled = match open.due {
                // The timer was set for a batch that has already been submitted. Reschedule it for the newer batch.
                Some(due) if due.left().is_some() => self.collecting.lingerer.submit_at(due, self.as_holder()).is_ok(),
                _ => false,
            };
            if !open.is_scheduled {
                self.submit(open);
            }
        });
    }
}

impl Drop for Accumulator {
    /// Submits any buffered records, so that they are appended even without a flush. Does not wait for an fsync.
    fn drop(&mut self) {
        self.submit_now();
    }
}

pub(crate) fn invalid(error: BatchError) -> Error {
    Error::InvalidRecord { what: error.to_string() }
}

impl fmt::Debug for Accumulator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Accumulator").field("partition", self.partition.name()).finish_non_exhaustive()
    }
}
