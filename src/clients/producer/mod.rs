//! The producer: blocking, non-blocking, batch, idempotent and conditional sends.

pub(crate) mod partitioner;
mod append;
pub(crate) mod accumulator;
pub(crate) mod send_future;
pub(crate) mod async_support;
pub(crate) mod idempotent;
mod send_async;
mod streak;
pub(crate) mod atomic;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use idempotent::{IdempotentProducer, SendOutcome};
pub use partitioner::{KeyPartitioner, Partitioner};
pub use send_future::SendFuture;

use crate::batch::single::ShortRecord;
use crate::batch::{BatchBuilder, HEADER_LEN, encoded_len};
use crate::broker::auth::caller::CachedAuthorization;
use crate::broker::auth::quota::{Meter, QuotaType};
use crate::broker::auth::resource::Operation;
use crate::broker::partition::Partition;
use crate::broker::partition::append::{Append, Appendable};
use crate::broker::topic::handle::Topic;
use crate::broker::topic::partitions::FirstAppend;
use crate::clients::producer::accumulator::{Accumulator, BatchingConfig, Collected};
use crate::clients::producer::append::{batch_bytes_max, check_record_size, check_size, invalid, wait_for_all};
use crate::clients::producer::partitioner::partition_for;
use crate::common::config::{Acks, OnThrottle};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::log::writer::EncodedBatch;
use crate::platform::blocking::BlockingTask;
use crate::platform::time::Deadline;

/// The partition and offset at which a record was appended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecordMetadata {
    /// The partition that holds the record.
    pub partition: PartitionId,
    /// The record's offset in the partition.
    pub offset: Offset,
}

/// Sends records to a topic.
///
/// Records that one producer sends to one partition keep their order, whichever send methods are used. To send from
/// several threads, give each thread a clone. Cloning is cheap, and each clone accumulates its own batches.
///
/// Dropping a producer never blocks. Records accepted by [`produce_nowait`](Self::produce_nowait) are still appended, but the
/// drop does not wait for an fsync.
///
/// ```
/// use headwater::{Broker, Record};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").max_message_bytes(2048).open_or_create()?;
/// let mut producer = orders.producer()?;
/// assert_eq!(producer.produce(Record::new(b"paid 19.90").key(b"customer-9"))?.offset, 0);
///
/// let too_large = vec![0; 4096];
/// let refused = producer.produce(Record::new(&too_large)).unwrap_err();
/// assert_eq!(refused.kind(), "record_too_large");
/// # Ok(())
/// # }
/// ```
pub struct Producer {
    topic: Topic,
    /// Cached authorization to write to the topic.
    permit: CachedAuthorization,
    meter: Meter,
    on_throttle: OnThrottle,
    partitioner: Option<Arc<dyn Partitioner>>,
    collecting: BatchingConfig,
    /// The batches of `produce_nowait`, created by its first call.
    accumulator: Option<Arc<Accumulator>>,
    /// The buffer in which the blocking sends encode their batches, whichever partition they are for.
    builder: BatchBuilder,
    /// The current partition for records without a key (sticky partitioning).
    sticky: PartitionId,
    /// Whether `produce_nowait` has opened a batch in the sticky partition.
    has_sticky_batch: bool,
    /// Whether the last record has joined an open frame, so that the next is likely to.
    has_streak: bool,
    /// Whether the topic is on a remote broker, where a partition may have no leader.
    is_remote: bool,
    /// The async send that is running on the blocking pool, with its records' locations. It outlives a cancelled future,
    /// and later calls wait for it so that they cannot overtake it.
    in_flight: Option<BlockingTask<PoolSend>>,
}

/// The outcome of a send on the blocking pool: the locations of the stored records, and the first error.
type PoolSend = (Vec<Option<RecordMetadata>>, Result<()>);

impl Topic {
    /// Creates a producer with the default settings: [`Acks::Synced`], a linger of 5 ms, 64 KiB batches and
    /// [`KeyPartitioner`].
    ///
    /// # Errors
    /// Returns [`Error::Denied`] if the caller may not write to the topic, and [`Error::Closed`] if the broker is
    /// closed.
    pub fn producer(&self) -> Result<Producer> {
        self.producer_builder().build()
    }

    /// Returns a builder for a producer with custom settings.
    pub fn producer_builder(&self) -> ProducerBuilder {
        ProducerBuilder {
            topic: self.clone(),
            acks: Acks::default(),
            linger: Duration::from_millis(5),
            batch_bytes: self.context().role().properties().batch_bytes.unwrap_or(64 << 10),
            partitioner: None,
            on_throttle: OnThrottle::default(),
            trusts_numbers: false,
        }
    }
}

/// A builder for a [`Producer`].
///
/// ```
/// use headwater::{Acks, Broker, Record};
/// # fn main() -> headwater::Result<()> {
/// let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?;
/// let mut producer = ticks.producer_builder().acks(Acks::Appended).batch_bytes(1 << 20).build()?;
/// producer.produce(Record::new(b"101.5"))?;
/// let refusal = ticks.producer_builder().batch_bytes(10).build().unwrap_err();
/// assert_eq!(refusal.kind(), "invalid_config");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build`"]
pub struct ProducerBuilder {
    topic: Topic,
    acks: Acks,
    linger: Duration,
    batch_bytes: u32,
    partitioner: Option<Arc<dyn Partitioner>>,
    on_throttle: OnThrottle,
    trusts_numbers: bool,
}

impl ProducerBuilder {
    /// Sets how durable a record must be before its send is acknowledged. Default: [`Acks::Synced`].
    pub fn acks(mut self, acks: Acks) -> Self {
        self.acks = acks;
        self
    }

    /// Sets how long [`produce_nowait`](Producer::produce_nowait) may delay a record to batch it with later ones. Default: 5
    /// ms. Zero sends each record immediately.
    ///
    /// The batch is sent earlier if you wait for one of its [`SendFuture`]s, flush, or use another send method on its
    /// partition. When one batch is due or waited for, the producer's batches for other partitions are sent with it.
    #[doc(alias = "linger.ms")]
    pub fn linger(mut self, linger: Duration) -> Self {
        self.linger = linger;
        self
    }

    /// Sets the size in bytes at which a batch is sent without waiting for the linger time. Must be at least 512, and
    /// is capped at the topic's `max_message_bytes`. Default: 64 KiB, or 512 KiB for a remote broker's listener.
    #[doc(alias = "batch.size")]
    pub fn batch_bytes(mut self, bytes: u32) -> Self {
        self.batch_bytes = bytes;
        self
    }

    /// Sets the partitioner for records that do not specify a partition. Default: [`KeyPartitioner`].
    #[doc(alias = "partitioner.class")]
    pub fn partitioner(mut self, partitioner: impl Partitioner) -> Self {
        self.partitioner = Some(Arc::new(partitioner));
        self
    }

    /// Sets whether a send blocks or fails when the producer or the topic exceeds its [quota](crate::Broker::quotas).
    /// Default: [`OnThrottle::Wait`].
    pub fn on_throttle(mut self, on_throttle: OnThrottle) -> Self {
        self.on_throttle = on_throttle;
        self
    }

    /// Creates the producer.
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] if the batch size is below 512 bytes.
    /// - [`Error::Denied`] if the caller may not write to the topic.
    /// - [`Error::NoCluster`] if [`Acks::Replicated`] is used on a standalone broker.
    /// - [`Error::Closed`] if the broker is closed.
    pub fn build(self) -> Result<Producer> {
        const BATCH_BYTES_MIN: u32 = 512;
        if self.batch_bytes < BATCH_BYTES_MIN {
            return Err(Error::InvalidConfig {
                setting: "batch.size",
                value: self.batch_bytes.to_string(),
                limit: format!("it must be at least {BATCH_BYTES_MIN}"),
            });
        }
        let context = self.topic.context();
        context.admit_producer(self.topic.id(), self.acks)?;
        let permit = self.topic.caller().permit([(Operation::Write, self.topic.resource())])?;
        self.topic.check_open()?;
        let collecting = BatchingConfig {
            acks: self.acks,
            linger: self.linger,
            batch_bytes: self.batch_bytes as usize,
            clock: context.clock.clone(),
            timer: Arc::clone(&context.linger_timer),
            threads: context.threads(),
        };
        let sticky = random_partition(&self.topic);
        let is_remote = context.role().is_remote();
        let accumulator = None;
        let builder = BatchBuilder::new();
        let meter = self.topic.meter(QuotaType::Produce);
        let Self { topic, partitioner, on_throttle, .. } = self;
        Ok(Producer {
            topic,
            permit,
            meter,
            on_throttle,
            partitioner,
            collecting,
            accumulator,
            builder,
            sticky,
            has_sticky_batch: false,
            has_streak: false,
            is_remote,
            in_flight: None,
        })
    }
}

impl Producer {
    /// Sends one record and blocks until it is as durable as the producer's [`acks`](ProducerBuilder::acks) require.
    /// Returns its partition and offset.
    ///
    /// In async code, call [`send_async`](Self::send_async).
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mut producer = Broker::in_memory()?.topic("orders").create()?.producer()?;
    /// let line = format!("paid {}", 19.90);
    /// assert_eq!(producer.produce(Record::new(&line))?.offset, 0);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The causes include:
    ///
    /// - [`Error::Denied`] if the producer has lost permission to write.
    /// - [`Error::Throttled`] if the quota is exceeded and the producer is configured not to
    ///   [wait](ProducerBuilder::on_throttle).
    /// - [`Error::NotEnoughReplicas`] if fewer replicas are in sync than the topic's `min.insync.replicas`, unless the
    ///   producer has [`Acks::Appended`].
    /// - [`Error::Fenced`] if the partition has failed. The record may be in the log anyway, if the append succeeded
    ///   and the fsync failed.
    /// - [`Error::StorageFull`] or [`Error::Io`]. The record may be in the log anyway, if it was the fsync that ran out
    ///   of space or file descriptors.
    #[doc(alias = "send")]
    #[inline]
    pub fn produce(&mut self, record: Record<'_>) -> Result<RecordMetadata> {
        self.try_grow(&record).map_or_else(|| self.try_send(&record), Ok)
    }

    fn try_send(&mut self, record: &Record<'_>) -> Result<RecordMetadata> {
        self.join_cancelled_send();
        let id = self.choose_partition(record)?;
        if record.key.is_none() && record.partition.is_none() {
            self.advance_sticky_partition();
        }
        self.charge_quota(std::slice::from_ref(record))?;
        self.send_to(id, record)
    }

    /// Sends a record that has passed the checks of [`try_send`](Self::try_send).
    #[inline(always)]
    fn send_to(&mut self, id: PartitionId, record: &Record<'_>) -> Result<RecordMetadata> {
        let partition = self.topic.partition(id)?;
        let limit = batch_bytes_max(partition);
        let short = ShortRecord::within(record, limit);
        if short.is_none() {
            check_record_size(partition, limit, encoded_len(record))?;
        }
        partition.check_in_sync(self.collecting.acks)?;
        self.submit_buffered(id);
        let now = self.collecting.clock.now();
        let max_timestamp = record.timestamp.unwrap_or(now);
        let bytes = match short {
            Some(short) => self.builder.encode_short(short, max_timestamp),
            None => encode_alone(&mut self.builder, record, now)?,
        };
        let append =
            partition.start_plain_append(EncodedBatch { bytes, count: 1, max_timestamp }, now, self.collecting.acks)?;
        let offset = append.wait_for_ack(partition)?;
        partition.wait_for(self.collecting.acks, offset + 1)?;
        self.has_streak = partition.may_grow(self.collecting.acks) && self.partitioner.is_none();
        Ok(RecordMetadata { partition: id, offset })
    }

    /// Adds a record to the current batch and returns a [`SendFuture`] without waiting for the acknowledgement.
    ///
    /// The batch is sent when it is full, when its linger time expires, when you wait for one of its futures, or before
    /// this producer sends to the same partition by another method. If the partition's queue is full, this call
    /// performs the append itself. That slows the caller to the partition's speed (backpressure), and no record is
    /// dropped.
    ///
    /// This call also blocks while the producer is [throttled](ProducerBuilder::on_throttle), and for one fsync before
    /// the first append to a partition. [`send_async`](Self::send_async) never blocks its thread.
    ///
    /// # Errors
    /// The cause, if the record is rejected immediately. The future reports later failures.
    #[doc(alias = "send_nowait")]
    #[inline]
    pub fn produce_nowait(&mut self, record: Record<'_>) -> Result<SendFuture> {
        self.try_send_nowait(&record)
    }

    fn try_send_nowait(&mut self, record: &Record<'_>) -> Result<SendFuture> {
        self.join_cancelled_send();
        let id = self.choose_partition(record)?;
        self.charge_quota(std::slice::from_ref(record))?;
        let partition = self.topic.partition(id)?;
        partition.check_in_sync(self.collecting.acks)?;
        if let Some(replicated) = partition.replicated() {
            replicated.others.wait_for_room()?;
        }
        let create = || Accumulator::new(self.collecting.clone(), &self.topic.context().unseen_errors);
        let accumulator = self.accumulator.get_or_insert_with(create);
        let Collected { receipt, index, has_sent } = accumulator.collect(&self.topic, id, partition, record)?;
        // The producer moves on when its batch has been sent, because it was full or its linger time was over (KIP-480).
        let opens_sticky_batch = index == 0 && record.key.is_none() && record.partition.is_none();
        if opens_sticky_batch && (has_sent || std::mem::replace(&mut self.has_sticky_batch, true)) {
            self.advance_sticky_partition();
        }
        Ok(SendFuture::new(receipt, index))
    }

    /// Sends several records and blocks until they are as durable as the producer's [`acks`](ProducerBuilder::acks)
    /// require. Returns their partitions and offsets in input order.
    ///
    /// The records for each partition are written as one batch, or as few batches as `max_message_bytes` allows. Each
    /// batch is appended atomically, even across a crash. The call appends to all partitions before it waits, so they
    /// share the wait for the disk or for the cluster.
    ///
    /// # Errors
    /// [`SendBatchError`] lists the records that were appended and gives the error for the rest.
    pub fn send_batch(&mut self, records: &[Record<'_>]) -> Result<Vec<RecordMetadata>, SendBatchError> {
        let mut sent = vec![None; records.len()];
        let result = self.try_send_batch(records, &mut sent);
        batch_result(sent, result)
    }

    fn try_send_batch(&mut self, records: &[Record<'_>], sent: &mut [Option<RecordMetadata>]) -> Result<()> {
        self.join_cancelled_send();
        let routes = self.route(records)?;
        self.check_partitions(&routes)?;
        self.charge_quota(records)?;
        self.advance_sticky_partition();
        if routes.first().map(|route| route.partition) != routes.last().map(|route| route.partition) {
            self.topic.prepare(&self.unprepared(&routes));
        }
        self.append_and_wait(records, &routes, sent)
    }

    /// Validates the records and chooses their partitions. Returns the routes sorted by partition.
    fn route(&self, records: &[Record<'_>]) -> Result<Vec<Route>> {
        let Some((first, others)) = records.split_first() else { return Ok(Vec::new()) };
        let mut routes = Vec::with_capacity(records.len());
        routes.push(Route { partition: self.choose_partition(first)?, at: 0 });
        for (record, at) in others.iter().zip(1..) {
            routes.push(Route { partition: self.place(record)?, at });
        }
        // The sort is stable, so each partition's records keep their order.
        routes.sort_by_key(|route| route.partition);
        Ok(routes)
    }

    /// Rejects an unknown partition, so that it fails the call before any record is sent.
    fn check_partitions(&self, routes: &[Route]) -> Result<()> {
        routes.last().map_or(Ok(()), |highest| self.topic.partition(highest.partition).map(drop))
    }

    /// Returns the partitions of `routes` whose first append would have to wait for an fsync.
    fn unprepared(&self, routes: &[Route]) -> Vec<(PartitionId, FirstAppend)> {
        let partitions = routes.chunk_by(|one, next| one.partition == next.partition);
        self.topic.unprepared(partitions.map(|routes| (routes[0].partition, FirstAppend::Plain)))
    }

    /// Appends the records, and blocks until the appended ones are acknowledged, even if others were rejected.
    fn append_and_wait(
        &mut self,
        records: &[Record<'_>],
        routes: &[Route],
        sent: &mut [Option<RecordMetadata>],
    ) -> Result<()> {
        let acks = self.collecting.acks;
        let (ends, appended) = self.append_routed(records, routes, sent);
        wait_for_all(acks, ends).into_iter().collect::<Result<()>>().and(appended)
    }

    /// Appends the records without waiting for an fsync, and writes their locations to `sent`. Returns the offset after
    /// the last appended record of each partition, and the first error.
    fn append_routed<'a>(
        &'a mut self,
        records: &'a [Record<'_>],
        routes: &'a [Route],
        sent: &'a mut [Option<RecordMetadata>],
    ) -> (Vec<(&'a Partition, Offset)>, Result<()>) {
        let (mut batches, started) = self.start_routed(records, routes, sent);
        let finished = batches.finish_from(0);
        (batches.ends, finished.and(started))
    }

    /// Starts the appends of [`append_routed`](Self::append_routed). It waits only between two batches of one partition.
    fn start_routed<'a, 'r>(
        &'a mut self,
        records: &'a [Record<'r>],
        routes: &'a [Route],
        sent: &'a mut [Option<RecordMetadata>],
    ) -> (Batches<'a, 'r>, Result<()>) {
        let Self { topic, accumulator, collecting, builder, .. } = self;
        let topic = &*topic;
        let now = collecting.clock.now();
        let mut batches = Batches { records, sent, now, acks: collecting.acks, started: Vec::new(), ends: Vec::new() };
        let started = routes.chunk_by(|one, next| one.partition == next.partition).try_for_each(|routes| {
            let id = routes[0].partition;
            accumulator.iter().for_each(|accumulator| accumulator.submit_partition(id));
            let partition = topic.partition(id)?;
            partition.check_in_sync(collecting.acks)?;
            batches.start(partition, routes, builder)
        });
        (batches, started)
    }

    /// Appends one record to `partition` only if the log end offset equals `expected`. Blocks until the record is as
    /// durable as the producer's [`acks`](ProducerBuilder::acks) require.
    ///
    /// Use this for optimistic concurrency control: read up to `expected`, make a decision, and append only if nothing
    /// was added in the meantime. If several producers expect the same offset, only one succeeds.
    ///
    /// Records that [`produce_nowait`](Self::produce_nowait) has buffered for the partition are sent first and advance the
    /// log end offset. The record's own partition and the partitioner are ignored.
    ///
    /// # Errors
    /// [`Error::UnexpectedOffset`] gives the actual log end offset, and means that the record was not appended. The other
    /// causes are those of [`produce`](Self::produce).
    ///
    /// ```
    /// # use headwater::{Broker, Error, Record};
    /// # fn main() -> headwater::Result<()> {
    /// # let accounts = Broker::in_memory()?.topic("accounts").open_or_create()?;
    /// let mut producer = accounts.producer()?;
    /// let read_up_to = accounts.offsets(0)?.end;
    /// producer.send_if_next_offset(0, read_up_to, Record::new("withdraw 50"))?;
    ///
    /// // A second write based on the same state is rejected; the writer must read the new record first.
    /// let refused = producer.send_if_next_offset(0, read_up_to, Record::new("withdraw 60")).unwrap_err();
    /// assert!(matches!(refused, Error::UnexpectedOffset { expected: 0, end: 1, .. }));
    /// # Ok(())
    /// # }
    /// ```
    pub fn send_if_next_offset(
        &mut self,
        partition: PartitionId,
        expected: Offset,
        record: Record<'_>,
    ) -> Result<RecordMetadata> {
        let offset = self.send_if(partition, expected, std::slice::from_ref(&record))?;
        Ok(RecordMetadata { partition, offset })
    }

    /// Appends `records` to `partition` as one batch, only if the log end offset equals `expected`. Returns their
    /// offsets, which start at `expected`.
    ///
    /// The batch is appended atomically, even across a crash. See [`send_if_next_offset`](Self::send_if_next_offset)
    /// for details.
    ///
    /// # Errors
    /// - [`Error::RecordTooLarge`] if the batch would exceed `max_message_bytes`.
    /// - [`Error::InvalidRecord`] if `records` is empty.
    /// - The errors of [`send_if_next_offset`](Self::send_if_next_offset).
    pub fn send_batch_if_next_offset(
        &mut self,
        partition: PartitionId,
        expected: Offset,
        records: &[Record<'_>],
    ) -> Result<std::ops::Range<Offset>> {
        let base = self.send_if(partition, expected, records)?;
        Ok(base..base + records.len() as u64)
    }

    fn send_if(&mut self, id: PartitionId, expected: Offset, records: &[Record<'_>]) -> Result<Offset> {
        self.join_cancelled_send();
        self.permit.check()?;
        self.topic.context().check_open()?;
        records.iter().try_for_each(|record| self.topic.check_record(record))?;
        self.charge_quota(records)?;
        let partition = self.topic.partition(id)?;
        let size = records.iter().map(|record| encoded_len(record) - HEADER_LEN).sum::<usize>() + HEADER_LEN;
        check_size(partition, batch_bytes_max(partition), size)?;
        partition.check_in_sync(self.collecting.acks)?;
        if records.is_empty() {
            return Err(Error::InvalidRecord { what: "cannot send a batch with no records".into() });
        }
        self.submit_buffered(id);
        self.builder.clear();
        let now = self.collecting.clock.now();
        records.iter().try_for_each(|record| self.builder.push(record, now).map(drop)).map_err(invalid)?;
        let base =
            partition.start_append(&mut self.builder, Some(expected), self.collecting.acks)?.wait_for_ack(partition)?;
        partition.wait_for(self.collecting.acks, base + records.len() as u64)?;
        Ok(base)
    }

    /// Sends all buffered records and blocks until every record sent so far is as durable as the producer's
    /// [`acks`](ProducerBuilder::acks) require.
    ///
    /// # Errors
    /// Returns the first error since the last flush that affected a record accepted by
    /// [`produce_nowait`](Self::produce_nowait).
    pub fn flush(&mut self) -> Result<()> {
        self.flush_until(Deadline::never(), Duration::MAX)
    }

    /// Flushes like [`flush`](Self::flush), but waits at most `timeout` for the records to be appended. The timeout
    /// does not apply to the fsync that follows.
    ///
    /// # Errors
    /// Returns [`Error::Timeout`] if the timeout expires, and the errors of [`flush`](Self::flush).
    pub fn flush_timeout(&mut self, timeout: Duration) -> Result<()> {
        self.flush_until(Deadline::after(timeout), timeout)
    }

    fn flush_until(&mut self, deadline: Deadline, timeout: Duration) -> Result<()> {
        self.join_cancelled_send();
        self.accumulator.as_ref().map_or(Ok(()), |accumulator| accumulator.flush(deadline, timeout))
    }

    /// Flushes with a timeout and closes the producer. Dropping a producer also sends its buffered records, but does
    /// not wait for them, and leaves their errors to [`Broker::close`](crate::Broker::close).
    ///
    /// # Errors
    /// Returns the same errors as [`flush_timeout`](Self::flush_timeout).
    pub fn close(mut self, timeout: Duration) -> Result<()> {
        self.flush_timeout(timeout)
    }

    pub(crate) fn acks(&self) -> Acks {
        self.collecting.acks
    }

    /// Fails if `record` is too large for the partition `id`.
    #[cfg(feature = "queues")]
    pub(crate) fn check_size(&self, id: PartitionId, record: &Record<'_>) -> Result<()> {
        let partition = self.topic.partition(id)?;
        check_record_size(partition, batch_bytes_max(partition), encoded_len(record))
    }

    /// Returns the topic that this producer writes to.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// Returns the partition to which this producer would send `record` now, without sending it. Returns `None` if the
    /// partitioner leaves the choice to the producer, as the default one does for a record without a key.
    ///
    /// Adding partitions changes the result for most keys. Without a producer, use [`Topic::partition_for_key`].
    ///
    /// # Errors
    /// [`Error::UnknownPartition`] if the record or the partitioner names a partition that does not exist, and
    /// [`Error::Panicked`] if the partitioner panics.
    pub fn partition_for(&self, record: &Record<'_>) -> Result<Option<PartitionId>> {
        partition_for(self.partitioner.as_deref(), &self.topic, record)?
            .map(|id| self.topic.partition(id).map(|_| id))
            .transpose()
    }

    /// Validates a record and chooses its partition: the record's explicit partition, else the partitioner's choice,
    /// else the sticky partition.
    #[inline(always)]
    fn choose_partition(&self, record: &Record<'_>) -> Result<PartitionId> {
        self.permit.check()?;
        self.topic.check_open()?;
        self.place(record)
    }

    /// Does what [`choose_partition`](Self::choose_partition) does for each record of a call.
    #[inline(always)]
    fn place(&self, record: &Record<'_>) -> Result<PartitionId> {
        self.topic.check_record(record)?;
        Ok(partition_for(self.partitioner.as_deref(), &self.topic, record)?.unwrap_or_else(|| self.sticky_partition()))
    }

    /// Returns the sticky partition or, if that has no leader, the next one that has.
    #[inline(always)]
    fn sticky_partition(&self) -> PartitionId {
        if self.is_remote { self.sticky_partition_with_leader() } else { self.sticky }
    }

    #[inline(never)]
    fn sticky_partition_with_leader(&self) -> PartitionId {
        let has_leader = |id: &PartitionId| {
            self.topic.partition(*id).is_ok_and(|it| it.replicated().is_some_and(|it| it.others.has_leader()))
        };
        (self.sticky..self.topic.partition_count()).chain(0..self.sticky).find(has_leader).unwrap_or(self.sticky)
    }

    /// Blocks until an async send whose future was dropped has ended. Nobody is left to receive its result.
    #[inline]
    fn join_cancelled_send(&mut self) {
        if self.in_flight.is_some() {
            std::hint::cold_path();
            drop(self.in_flight.take().map(BlockingTask::join));
        }
    }

    /// Charges the records to the produce quota. If throttled, blocks or fails according to `on_throttle`.
    #[inline]
    fn charge_quota(&mut self, records: &[Record<'_>]) -> Result<()> {
        let Self { topic, meter, on_throttle, .. } = self;
        meter.pass(|| records.iter().map(encoded_len).sum(), *on_throttle, || topic.check_open())
    }

    /// Switches to the next sticky partition for records without a key.
    #[inline]
    fn advance_sticky_partition(&mut self) {
        let next = self.sticky_partition() + 1;
        self.has_sticky_batch = false;
        self.sticky = if next < self.topic.partition_count() { next } else { 0 };
    }

    /// Submits the records that `produce_nowait` has buffered for a partition, so that the next append comes after them.
    #[inline]
    fn submit_buffered(&self, id: PartitionId) {
        if let Some(accumulator) = &self.accumulator {
            accumulator.submit_partition(id);
        }
    }
}

/// Returns a batch of `record` alone.
#[inline(never)]
fn encode_alone<'b>(builder: &'b mut BatchBuilder, record: &Record<'_>, now: Timestamp) -> Result<&'b mut [u8]> {
    builder.clear();
    builder.push(record, now).map_err(invalid)?;
    Ok(builder.seal())
}

/// Returns the first sticky partition of a producer or a clone. It is random, so that short-lived ones spread their records.
fn random_partition(topic: &Topic) -> PartitionId {
    (topic.context().fs.random() % u64::from(topic.partition_count())) as PartitionId
}

/// Builds the result of a batch send from the locations of its records and its first error.
fn batch_result(sent: Vec<Option<RecordMetadata>>, result: Result<()>) -> Result<Vec<RecordMetadata>, SendBatchError> {
    match result {
        Ok(()) => Ok(sent
            .into_iter()
            .map(|metadata| metadata.expect("every record has an offset after a successful send"))
            .collect()),
        Err(error) => Err(SendBatchError { sent, error: Box::new(error) }),
    }
}

/// The partition of the record at index `at` of a `send_batch` call.
struct Route {
    partition: PartitionId,
    at: usize,
}

/// The progress of a `send_batch` call.
struct Batches<'a, 'r> {
    records: &'a [Record<'r>],
    sent: &'a mut [Option<RecordMetadata>],
    now: Timestamp,
    acks: Acks,
    /// The appends whose results have not been collected, each with the records of its batch.
    started: Vec<(&'a Partition, &'a [Route], Append)>,
    /// The offset after the last appended record of each partition.
    ends: Vec<(&'a Partition, Offset)>,
}

impl<'a> Batches<'a, '_> {
    /// Appends the records of one partition in as few batches as possible, without waiting for the last batch.
    fn start(&mut self, partition: &'a Partition, mut routes: &'a [Route], builder: &mut BatchBuilder) -> Result<()> {
        let limit = batch_bytes_max(partition);
        let others = self.started.len();
        while !routes.is_empty() {
            builder.clear();
            for route in routes {
                let record = &self.records[route.at];
                if let Some(short) = ShortRecord::within(record, (limit + HEADER_LEN).saturating_sub(builder.len()))
                    && builder.push_short(short, record.timestamp.unwrap_or(self.now))
                {
                    continue;
                }
                let size = encoded_len(record);
                check_record_size(partition, limit, size)?;
                if builder.len() + size - HEADER_LEN > limit && !builder.is_empty() {
                    break;
                }
                builder.push(record, self.now).map_err(invalid)?;
            }
            // A batch must not follow one that was rejected, or a retry would reorder the records.
            self.finish_from(others)?;
            let (batch, rest) = routes.split_at(builder.count() as usize);
            let append = partition.start_plain_append((&mut *builder).encoded(), self.now, self.acks)?;
            self.started.push((partition, batch, append));
            routes = rest;
        }
        Ok(())
    }

    /// Waits for the started appends from index `first` on, and records their offsets. Returns the first error.
    fn finish_from(&mut self, first: usize) -> Result<()> {
        let mut finished = Ok(());
        for (partition, routes, append) in self.started.drain(first..) {
            let completion = append.completion();
            let appended = append.wait_for_ack(partition);
            if let Some(completion) = completion.filter(|completion| completion.has_pieces()) {
                for (route, index) in routes.iter().zip(0..) {
                    let offset = completion.outcome(index).and_then(Result::ok);
                    self.sent[route.at] = offset.map(|offset| RecordMetadata { partition: route.partition, offset });
                }
                finished = finished.and(appended.map(drop));
                continue;
            }
            finished = finished.and(appended.map(|base| {
                for (route, offset) in routes.iter().zip(base..) {
                    self.sent[route.at] = Some(RecordMetadata { partition: route.partition, offset });
                }
                self.ends.pop_if(|(last, _)| std::ptr::eq(*last, partition));
                self.ends.push((partition, base + routes.len() as u64));
            }));
        }
        finished
    }
}

/// The error from [`Producer::send_batch`]. Some of the records may have been appended.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{} of {} records were not sent: {error}", sent.iter().filter(|sent| sent.is_none()).count(), sent.len())]
pub struct SendBatchError {
    /// The partition and offset of each record, in input order, or `None` if the record was not appended. After
    /// [`Error::Fenced`], appended records may not be on disk.
    pub sent: Vec<Option<RecordMetadata>>,
    /// The error that stopped the send.
    #[source]
    pub error: Box<Error>,
}

impl From<SendBatchError> for Error {
    fn from(refused: SendBatchError) -> Self {
        *refused.error
    }
}

impl Drop for Producer {
    /// Submits the buffered records, even if their `SendFuture`s are still alive. Does not wait for an fsync.
    fn drop(&mut self) {
        self.accumulator.iter().for_each(|accumulator| accumulator.submit_now());
    }
}

impl Clone for Producer {
    /// Creates a producer with the same settings and its own, empty batches.
    fn clone(&self) -> Self {
        Self {
            topic: self.topic.clone(),
            permit: self.permit.clone(),
            meter: self.meter.clone(),
            on_throttle: self.on_throttle,
            partitioner: self.partitioner.clone(),
            collecting: self.collecting.clone(),
            accumulator: None,
            builder: BatchBuilder::new(),
            sticky: random_partition(&self.topic),
            has_sticky_batch: false,
            has_streak: false,
            is_remote: self.is_remote,
            in_flight: None,
        }
    }
}

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer")
            .field("topic", self.topic.name())
            .field("acks", &self.collecting.acks)
            .finish_non_exhaustive()
    }
}
