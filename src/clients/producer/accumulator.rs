//! The record accumulator: encodes the records of one producer's `produce_nowait` calls as they arrive, and submits them in
//! batches.
//!
//! A full batch is submitted alone. When the linger time expires or a caller waits, the open batches of all partitions
//! are submitted together, so that they share one fsync. A partition holds a buffer only while it has an open batch,
//! and no call visits a partition that has had no record since the last flush.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::batch::{BatchBuilder, HEADER_LEN, encoded_len};
use crate::broker::partition::Partition;
use crate::broker::partition::append::Submissions;
use crate::broker::partition::append_request::{AppendRequest, BufferPool, Completion};
use crate::broker::partition::pending_batch::PendingBatch;
use crate::broker::topic::handle::Topic;
use crate::broker::unseen_errors::{ProducerErrors, UnseenErrors};
use crate::clients::producer::append::{batch_bytes_max, check_record_size, invalid, wait_for_all};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId};
use crate::log::sync_many::request_sync;
use crate::log::until_durable::until_all_durable;
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::{Timed, Timer};

/// A producer's batching settings, and the clock and timer that batching needs.
#[derive(Clone, Debug)]
pub(crate) struct BatchingConfig {
    pub(crate) acks: Acks,
    pub(crate) linger: Duration,
    /// The size in bytes at which a batch is submitted without waiting for the linger time.
    pub(crate) batch_bytes: usize,
    pub(crate) clock: Clock,
    pub(crate) timer: Arc<Timer>,
    pub(crate) threads: Threads,
}

/// The batches in which one producer collects records, and the results that its next flush has to report.
pub(crate) struct Accumulator {
    config: BatchingConfig,
    /// The partitions to which batches were submitted since the last flush. A thread holds this lock from before it
    /// takes a batch out of `filling` until it has submitted it, so batches arrive in order. Lock order: this lock, then
    /// `filling` or a partition's append lock.
    unflushed: Mutex<SortedMap<PartitionId, Unflushed>>,
    /// The open batches. This lock is never held during I/O, so the producer goes on while the timer submits batches.
    filling: Mutex<Filling>,
    buffers: Arc<BufferPool>,
    errors: Arc<ProducerErrors>,
}

/// The handle for awaiting one batch, shared by the `SendFuture`s of its records.
pub(crate) struct Receipt {
    pub(crate) partition: Arc<Partition>,
    pub(crate) completion: Arc<Completion>,
    pub(crate) acks: Acks,
    pub(crate) threads: Threads,
    accumulator: Weak<Accumulator>,
}

/// The result of adding a record to a batch.
pub(crate) struct Collected {
    pub(crate) receipt: Arc<Receipt>,
    /// The record's index in its batch.
    pub(crate) index: u32,
    /// Whether a full batch was submitted to the partition, either before or after the record was added.
    pub(crate) has_sent: bool,
}

#[derive(Default)]
struct Filling {
    open: PartitionMap<OpenBatch>,
    /// The hook that is registered with each partition that has ever had an open batch.
    hooks: PartitionMap<Arc<dyn PendingBatch>>,
    /// The time on the linger timer's clock at which the open batches are submitted.
    due: Option<Duration>,
    /// Whether the linger timer is set to call this accumulator. It spares most batches the timer's lock.
    is_scheduled: bool,
}

/// A batch that is being filled. It has at least one record.
struct OpenBatch {
    builder: BatchBuilder,
    receipt: Arc<Receipt>,
}

/// The batches that were submitted to one partition since the last flush.
struct Unflushed {
    partition: Arc<Partition>,
    /// The results that have not been checked yet. The capacity of the partition's append queue limits their number.
    in_flight: Vec<Arc<Completion>>,
    /// The highest end offset of the batches that are known to be appended.
    end: Offset,
    /// The first append error that `flush` has not returned yet.
    first_error: Option<Error>,
}

impl Accumulator {
    pub(crate) fn new(config: BatchingConfig, unseen_errors: &Arc<UnseenErrors>) -> Arc<Self> {
        let errors = ProducerErrors::new(unseen_errors);
        Arc::new(Self {
            config,
            unflushed: Mutex::default(),
            filling: Mutex::default(),
            buffers: Arc::default(),
            errors,
        })
    }

    /// Adds a record to the open batch of `partition`, whose number is `id`, and submits that batch if it is full.
    ///
    /// # Errors
    /// Returns a validation error, or fails if `topic` has just been closed or deleted. The record is then not added.
    #[inline]
    pub(crate) fn collect(
        self: &Arc<Self>,
        topic: &Topic,
        id: PartitionId,
        partition: &Arc<Partition>,
        record: &Record<'_>,
    ) -> Result<Collected> {
        let size = encoded_len(record);
        let size_max = batch_bytes_max(partition);
        check_record_size(partition, size_max, size)?;
        let limit = self.config.batch_bytes.min(size_max);
        let now = self.config.clock.now();
        let mut filling = self.filling.lock();
        let has_no_room = match filling.open.get_mut(&id) {
            // `size` is an overestimate, so a record that passes this check never makes the batch full.
            Some(batch) if batch.builder.len() + size - HEADER_LEN <= limit => {
                let index = batch.builder.push(record, now).map_err(invalid)?;
                return Ok(Collected { receipt: Arc::clone(&batch.receipt), index, has_sent: false });
            }
            batch => batch.is_some(),
        };
        drop(filling);
        if has_no_room {
            self.submit_partition(id);
        }
        let mut builder = BatchBuilder::with_buffer(self.buffers.take());
        builder.push(record, now).map_err(invalid)?;
        let is_full = self.config.linger.is_zero() || builder.len() >= limit;
        let receipt = self.open_batch(topic, id, partition, builder, is_full)?;
        Ok(Collected { receipt, index: 0, has_sent: has_no_room || is_full })
    }

    /// Makes `builder` the partition's open batch. Submits it at once if it `is_full`, or if the linger timer cannot be
    /// started.
    fn open_batch(
        self: &Arc<Self>,
        topic: &Topic,
        id: PartitionId,
        partition: &Arc<Partition>,
        builder: BatchBuilder,
        is_full: bool,
    ) -> Result<Arc<Receipt>> {
        let receipt = Arc::new(Receipt {
            partition: Arc::clone(partition),
            completion: Arc::new(Completion::buffered(&self.buffers, &self.errors)),
            acks: self.config.acks,
            threads: self.config.threads,
            accumulator: Arc::downgrade(self),
        });
        let mut filling = self.filling.lock();
        if !filling.hooks.contains_key(&id) {
            drop(filling);
            partition.expect_appends();
            let hook: Arc<dyn PendingBatch> = Arc::new(PartitionHook { accumulator: Arc::downgrade(self), id });
            partition.register_pending_batch(Arc::downgrade(&hook));
            filling = self.filling.lock();
            filling.hooks.insert(id, hook);
        }
        // A close sets its flag before it calls the hook, which takes this lock. So it submits every batch that passes here.
        topic.check_open()?;
        filling.open.insert(id, OpenBatch { builder, receipt: Arc::clone(&receipt) });
        let lingers = !is_full && self.linger(&mut filling);
        drop(filling);
        if !lingers {
            self.submit_partition(id);
        }
        Ok(receipt)
    }

    /// Makes sure that the timer submits the open batches within `linger.ms`. Returns `false` if the timer could not be
    /// started.
    fn linger(self: &Arc<Self>, filling: &mut Filling) -> bool {
        let due = *filling.due.get_or_insert_with(|| self.config.timer.due_in(self.config.linger));
        filling.is_scheduled = filling.is_scheduled || self.config.timer.at(due, self);
        filling.is_scheduled || !self.config.threads.are_allowed()
    }

    /// Submits the partition's open batch, if it has one, and starts its fsync in the background. A later append to the
    /// partition cannot overtake any record that was collected before this call.
    pub(crate) fn submit_partition(&self, id: PartitionId) {
        self.sync_ahead(&self.submit(&[id]));
    }

    /// Submits all open batches, and starts their fsync in the background.
    pub(crate) fn submit_now(&self) {
        self.sync_ahead(&self.submit_all());
    }

    /// Submits all open batches and returns their receipts. The caller arranges the fsync.
    fn submit_all(&self) -> Vec<Arc<Receipt>> {
        let mut ids: Vec<_> = {
            let mut filling = self.filling.lock();
            filling.due = None;
            // Iterating takes time in proportion to the capacity, which an earlier burst may have left large.
            let needed = filling.open.len();
            filling.open.shrink_to(4 * needed + 64);
            filling.open.keys().copied().collect()
        };
        ids.sort_unstable();
        self.submit(&ids)
    }

    /// Submits the open batches of the partitions `ids`, and returns their receipts.
    fn submit(&self, ids: &[PartitionId]) -> Vec<Arc<Receipt>> {
        let mut submissions = Submissions::new();
        let mut unflushed = self.unflushed.lock();
        for id in ids {
            let Some(OpenBatch { mut builder, receipt }) = self.filling.lock().take(*id) else { continue };
            let Receipt { partition, completion, .. } = &*receipt;
            let submitted = unflushed.entry(*id).or_insert_with(|| Unflushed::new(partition));
            submitted.in_flight.push(Arc::clone(completion));
            let count = builder.count();
            let max_timestamp = builder.max_timestamp();
            let completion = Arc::clone(completion);
            let request = AppendRequest { bytes: builder.take(), count, max_timestamp, completion };
            submissions.submit(receipt, request, self.config.acks);
            submitted.collect_completed();
        }
        submissions.finish(unflushed)
    }

    /// Starts the fsync of batches for which no caller is waiting yet, unless it would block this thread.
    fn sync_ahead(&self, receipts: &[Arc<Receipt>]) {
        if self.config.threads.are_allowed() {
            request_acks(self.config.acks, receipts);
        }
    }

    /// Submits all open batches, and blocks until all submitted records are as durable as the producer's acks require.
    /// The wait for the appends ends at `deadline`; `timeout` is used only in the error message. The producer must not
    /// collect records during this call.
    ///
    /// # Errors
    /// Returns the first batch error since the last flush, an fsync error, or [`Error::Timeout`].
    pub(crate) fn flush(&self, deadline: Deadline, timeout: Duration) -> Result<()> {
        self.submit_all();
        for batch in self.in_flight() {
            batch.done().wait(deadline, || batch.is_known().then_some(()));
        }
        let mut unflushed = std::mem::take(&mut *self.unflushed.lock());
        unflushed.values_mut().for_each(Unflushed::collect_completed);
        // Wait for the acks of the appended batches even if other batches were rejected.
        let synced = wait_for_all(self.config.acks, unflushed.values().map(|some| (&*some.partition, some.end)));
        let mut flushed = Ok(());
        for ((id, mut some), synced) in unflushed.into_iter().zip(synced) {
            let is_appended = some.in_flight.is_empty();
            let is_synced = synced.is_ok();
            let way_out = "records in flight may still be appended; flush again, or give a close more time";
            let late = || (!is_appended).then_some(Error::Timeout { what: "the flush", after: timeout, way_out });
            flushed = flushed.and(synced).and(some.first_error.take().or_else(late).map_or(Ok(()), Err));
            if !is_appended || !is_synced {
                self.unflushed.lock().insert(id, some);
            }
        }
        flushed.inspect_err(|_| self.errors.mark_seen())
    }

    /// Submits all open batches, and waits until [`flush`](Self::flush) has nothing left to wait for. Errors are left
    /// for that method to report.
    pub(crate) async fn until_flushed(&self) {
        self.config.threads.on_executor(|| self.submit_all());
        for batch in self.in_flight() {
            batch.done().until(|| batch.is_known().then_some(())).await;
        }
        if self.config.acks == Acks::Appended {
            return;
        }
        let end_of = |some: &mut Unflushed| {
            some.collect_completed();
            (Arc::clone(some.partition.log()), some.end)
        };
        let ends: Vec<_> = self.unflushed.lock().values_mut().map(end_of).collect();
        let _ = until_all_durable(&Vec::from_iter(ends.iter().map(|(log, end)| (log, *end)))).await;
    }

    fn in_flight(&self) -> Vec<Arc<Completion>> {
        self.unflushed.lock().values().flat_map(|some| &some.in_flight).cloned().collect()
    }
}

impl AsRef<Partition> for Receipt {
    fn as_ref(&self) -> &Partition {
        &self.partition
    }
}

impl Receipt {
    /// Submits all open batches of the producer if this batch is still one of them, and returns their receipts. The
    /// caller arranges the fsync.
    pub(crate) fn submit_if_open(self: &Arc<Self>) -> Vec<Arc<Receipt>> {
        self.open_in().map_or_else(Vec::new, |accumulator| accumulator.submit_all())
    }

    /// Submits batches like [`submit_if_open`](Self::submit_if_open), and starts their fsync in the background.
    pub(crate) fn submit_and_request_sync(self: &Arc<Self>) {
        request_acks(self.acks, &self.threads.on_executor(|| self.submit_if_open()));
    }

    /// Returns the accumulator if it is still filling this batch.
    fn open_in(self: &Arc<Self>) -> Option<Arc<Accumulator>> {
        if self.completion.is_known() {
            return None;
        }
        let id = self.partition.name().partition;
        let is_this = |batch: &OpenBatch| Arc::ptr_eq(&batch.receipt, self);
        self.accumulator.upgrade().filter(|accumulator| accumulator.filling.lock().open.get(&id).is_some_and(is_this))
    }
}

/// Starts the fsync of submitted batches in the background, if `acks` needs one.
fn request_acks(acks: Acks, receipts: &[Arc<Receipt>]) {
    if acks != Acks::Appended && !receipts.is_empty() {
        request_sync(receipts.iter().map(|receipt| receipt.partition.log()));
    }
}

impl Filling {
    fn take(&mut self, id: PartitionId) -> Option<OpenBatch> {
        let batch = self.open.remove(&id)?;
        if self.open.is_empty() {
            self.due = None;
        }
        Some(batch)
    }
}

impl Unflushed {
    fn new(partition: &Arc<Partition>) -> Self {
        Self { partition: Arc::clone(partition), in_flight: Vec::new(), end: 0, first_error: None }
    }

    /// Removes the completed batches from `in_flight`, recording their end offset or their error.
    fn collect_completed(&mut self) {
        let Self { in_flight, end, first_error, .. } = self;
        in_flight.retain(|batch| match batch.end() {
            None => true,
            Some(Ok(batch_end)) => {
                *end = (*end).max(batch_end);
                false
            }
            Some(Err(error)) => {
                first_error.get_or_insert(error);
                false
            }
        });
    }
}

impl Timed for Accumulator {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let mut filling = self.filling.lock();
        // If the timer was set for batches that have already been submitted, set it again for the newer ones.
        let later = filling.due.filter(|due| *due > self.config.timer.now());
        filling.is_scheduled = later.is_some();
        let is_due = filling.due.is_some() && later.is_none();
        drop(filling);
        if is_due {
            self.submit_now();
        }
        later
    }
}

/// The handle through which a partition that closes or is deleted submits its open batch, and no other.
struct PartitionHook {
    accumulator: Weak<Accumulator>,
    id: PartitionId,
}

impl PendingBatch for PartitionHook {
    fn submit_now(&self) {
        self.accumulator.upgrade().inspect(|accumulator| accumulator.submit_partition(self.id));
    }
}

type PartitionMap<V> = HashMap<PartitionId, V, BuildHasherDefault<PartitionHasher>>;

/// A multiplicative hash of a partition number. The default hash would take as long as encoding a small record.
#[derive(Default)]
struct PartitionHasher(u64);

impl Hasher for PartitionHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u32(u32::from(*byte)));
    }

    #[inline]
    fn write_u32(&mut self, number: u32) {
        self.0 = (self.0 ^ u64::from(number)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    #[inline]
    fn finish(&self) -> u64 {
        // The table indexes by the low bits, and the high bits of a product are the well-mixed ones.
        self.0.rotate_left(26)
    }
}
