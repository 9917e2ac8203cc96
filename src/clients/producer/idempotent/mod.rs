//! The idempotent producer: stores each record exactly once across retries, restarts and crashes.
//!
//! The application names the producer and gives each record a sequence number, such as a line number.
//! For each name, a partition accepts only numbers above the last one stored and treats the rest as duplicates.
//! The number is stored as the record's last header, so the deduplication state always matches the log that survived a
//! crash.
//!
//! This builds on Kafka's idempotence protocol: each batch carries a producer ID, an epoch and a base sequence, and the
//! epoch fences older instances with the same name.

pub(super) mod conflict;
mod names;
mod send_async;

use std::fmt;
use std::sync::Arc;

use crate::batch::{BatchBuilder, HEADER_LEN, ProducerStamp, encoded_len};
use crate::broker::auth::caller::CachedAuthorization;
use crate::broker::auth::quota::{Meter, QuotaType};
use crate::broker::auth::resource::Operation;
use crate::broker::partition::Partition;
use crate::broker::partition::append::Append;
use crate::broker::partition::producer_state::ids::ProducerIdAndEpoch;
use crate::broker::partition::producer_state::state::{ProducerEntry, SEQUENCE_HEADER, number_of, sequence_after};
use crate::broker::topic::handle::Topic;
use crate::clients::producer::append::{batch_bytes_max, check_size, invalid, wait_for_all};
use crate::clients::producer::idempotent::conflict::{Compared, StoredRecords};
use crate::clients::producer::partitioner::{Partitioner, partition_for};
use crate::clients::producer::{ProducerBuilder, RecordMetadata};
use crate::common::config::{Acks, OnThrottle, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::{Header, Record};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, Timestamp, check_name};
use crate::log::Cursor;
use crate::platform::blocking::BlockingTask;

/// The result of an idempotent send: the record was either appended or recognized as a duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendOutcome {
    /// This call appended the record.
    #[doc(alias = "Appended")]
    Now(RecordMetadata),
    /// The record is a duplicate and was not appended again. The original's location is known only if it is in one of
    /// the producer's most recent batches.
    #[doc(alias = "Duplicate")]
    Before(Option<RecordMetadata>),
}

impl SendOutcome {
    /// Returns `true` if this send appended the record, and `false` for a duplicate.
    pub fn is_new(&self) -> bool {
        matches!(self, Self::Now(_))
    }

    /// Returns the record's partition and offset, or `None` for a duplicate whose location is unknown.
    pub fn metadata(&self) -> Option<RecordMetadata> {
        match self {
            Self::Now(at) => Some(*at),
            Self::Before(at) => *at,
        }
    }
}

/// A producer that stores each record exactly once, however often it is sent.
///
/// The producer has a name that must stay the same across restarts. The application gives each record a sequence
/// number, such as a line number in one file. Numbers must increase within each partition, and gaps are
/// allowed. A partition treats a record as a duplicate if its number is not above the last one stored under that name.
/// An application that has lost track of its progress can therefore resend from [`stored_up_to`](Self::stored_up_to),
/// or from the beginning, without creating duplicates.
///
/// - *One name serves one source.* The offsets of several upstream partitions, or the lines of several files, do not
///   increase when they are merged, so most of their records would count as duplicates. Use a name for each, as
///   in the [recipe](#copying-from-another-topic).
/// - *A duplicate is compared with the log.* The send fails with [`Error::InvalidRecord`] if no record was stored with its number,
///   or one with another key or value, unless you [trust the numbers](ProducerBuilder::trust_sequence_numbers). Headers and timestamps
///   are not compared. A record that retention has deleted, or that is missing from a compacted topic, passes. On a remote broker, the
///   comparison needs the permission to read the topic. Without it, the send of a duplicate fails with [`Error::Denied`].
/// - *After an error,* resend the same record with the same number. Until you do, higher numbers for that partition
///   fail with [`Error::OutOfOrderSequence`], because storing them would make the failed record look like a duplicate.
///   You may skip only a record that is itself invalid, for example too large.
/// - *After a restart,* even after a power failure, deduplication reflects exactly the records that the partitions
///   hold.
/// - *Only one instance per name can send.* Building a producer with a name that is in use fences the older instance,
///   which then gets [`Error::ProducerFenced`]. Names are scoped to a topic and never expire. A topic can have up to
///   10,000 names, so [delete](Topic::delete_producer_name) that of a source which will never be sent again.
/// - *A resent record must go to the same partition.* The record's explicit partition or its key decides; without
///   either, its number does. A custom partitioner must be deterministic. Add partitions only when everything sent so
///   far is known to be stored.
///
/// Each record is stored with one extra header, [`SEQUENCE_HEADER`], which takes 16 bytes.
///
/// ```
/// use headwater::{Broker, Error, Record};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").open_or_create()?;
///
/// let mut loader = orders.producer_builder().build_idempotent("loader-1")?;
/// let lines = ["paid 19.90", "paid 4.50", "refunded 4.50"];
/// for (number, line) in (0..).zip(lines) {
///     loader.produce(number, Record::new(line))?;
/// }
///
/// // After a restart, use the same name and resend every line.
/// let mut again = orders.producer_builder().build_idempotent("loader-1")?;
/// assert_eq!(again.last_sequence(0)?, Some(2));
/// for (number, line) in (0..).zip(lines) {
///     assert!(!again.produce(number, Record::new(line))?.is_new());
/// }
/// assert_eq!(orders.offsets(0)?, 0..3);
///
/// let refused = loader.produce(3, Record::new("late")).unwrap_err(); // fenced by the newer instance
/// assert!(matches!(refused, Error::ProducerFenced { epoch: 0, current: 1, .. }));
/// # Ok(())
/// # }
/// ```
///
/// # Copying from another topic
///
/// An upstream offset is a valid sequence number only under these conditions:
///
/// - Each upstream partition has its own producer name, because offsets increase only within one partition.
/// - The upstream offsets are never reused. Read with `Visibility::Durable` if the upstream topic is written with
///   `Acks::Appended`, and take new names if it is created again.
/// - Each input gives at most one record per output partition. For up to `n`, number them `offset * n + index`.
///
/// ```
/// use headwater::{Broker, Record, Start, Visibility};
/// use std::collections::btree_map::{BTreeMap, Entry};
/// use std::time::Duration;
///
/// # fn main() -> anyhow::Result<()> {
/// # let broker = Broker::in_memory()?;
/// # let mut orders = broker.topic("orders").partitions(4).create()?.producer()?;
/// # (0..100).try_for_each(|order| orders.produce(Record::new(&order.to_string())).map(drop))?;
/// let invoices = broker.topic("invoices").open_or_create()?;
/// let reader = broker.consumer("billing", Start::Earliest).topics(["orders"]);
/// let mut reader = reader.visibility(Visibility::Durable).build()?;
/// let mut copiers = BTreeMap::new();
/// while let Some(batch) = reader.poll(Duration::ZERO)? {
///     for order in &batch {
///         let copier = match copiers.entry(order.partition()) {
///             Entry::Occupied(known) => known.into_mut(),
///             Entry::Vacant(new) => {
///                 let name = format!("billing-{}", order.partition());
///                 new.insert(invoices.producer_builder().build_idempotent(&name)?)
///             }
///         };
///         copier.produce(order.offset(), Record::new(order.value()))?;
///     }
///     batch.commit()?;
/// }
/// # assert_eq!(invoices.offsets(0)?, 0..100);
/// # Ok(())
/// # }
/// ```
///
/// If the group has several members, drop a partition's producer when the partition is revoked, because its next owner
/// fences it.
#[doc(alias = "enable.idempotence")]
#[doc(alias = "transactional.id")]
pub struct IdempotentProducer {
    topic: Topic,
    /// Cached authorization to write to the topic.
    permit: CachedAuthorization,
    meter: Meter,
    on_throttle: OnThrottle,
    name: String,
    identity: ProducerIdAndEpoch,
    acks: Acks,
    partitioner: Option<Arc<dyn Partitioner>>,
    builder: BatchBuilder,
    /// The topic's partition count when this producer last checked that no newer producer with the same name had fenced
    /// it. The check is repeated before the producer uses a partition that was added since.
    partitions: PartitionId,
    /// For each partition, the lowest sequence number whose send failed and whose record has not been stored since.
    /// Higher numbers are rejected until that record is resent.
    must_resend: SortedMap<PartitionId, u64>,
    trusts_numbers: bool,
    /// The place in each partition at which the last comparison of duplicates has ended.
    compared: SortedMap<PartitionId, Option<Compared>>,
    /// The async send that is running on the blocking pool, on a copy of this producer. It outlives a cancelled future,
    /// and the next send takes over the copy's state.
    in_flight: Option<BlockingTask<PoolSend>>,
}

/// The outcome of a send on the blocking pool: the copy of the producer that made it, and its result.
type PoolSend = (Box<IdempotentProducer>, Result<Vec<SendOutcome>>);

/// The progress of a send in one partition.
struct Progress<'s, 'r, 'b> {
    partition: Arc<Partition>,
    /// The append whose result has not been collected, with the records of its batch.
    started: Option<(&'s [Numbered<'r, 'b>], Append)>,
    /// The offset after the last stored record that the send has to wait for.
    end: Offset,
}

/// A record to send, with its partition, its index in the caller's input and its sequence number.
struct Numbered<'r, 'b> {
    partition: PartitionId,
    at: usize,
    number: u64,
    record: &'r Record<'b>,
}

impl ProducerBuilder {
    /// Makes an [`IdempotentProducer`] discard duplicates by their sequence numbers alone, without
    /// comparing any with the log. Use it if a resent record can have other bytes than the original, such
    /// as the current time, or if the producer may not read the topic. If two sources then share a producer name, their records are discarded without an error.
    pub fn trust_sequence_numbers(mut self) -> Self {
        self.trusts_numbers = true;
        self
    }

    /// Creates an [`IdempotentProducer`], which stores each record exactly once. Fences any existing producer with this
    /// name on this topic.
    ///
    /// The linger and batch size settings are ignored: each call sends its records immediately. Creating the producer
    /// blocks for one fsync, because the new epoch must be durable before it is used.
    ///
    /// # Errors
    /// - [`Error::InvalidName`] if `name` breaks the rules for topic names.
    /// - [`Error::InvalidConfig`] if the topic already has 10,000 producer names.
    /// - [`Error::Denied`] if the caller may not write to the topic.
    /// - [`Error::Closed`] if the broker is closed.
    /// - [`Error::Io`] or [`Error::StorageFull`] if the epoch cannot be stored.
    /// - [`Error::NoCluster`] if [`Acks::Replicated`] is used on a standalone broker.
    pub fn build_idempotent(self, name: &str) -> Result<IdempotentProducer> {
        let Self { topic, acks, partitioner, on_throttle, trusts_numbers, .. } = self;
        let context = topic.context();
        context.admit_producer(topic.id(), acks)?;
        let permit = topic.caller().permit([(Operation::Write, topic.resource())])?;
        context.check_open()?;
        let identity = match context.role().remote() {
            Some(remote) => {
                check_name("producer name", name)?;
                remote.open_producer_name(topic.id(), name)?
            }
            None => context.producer_ids.open(topic.id(), name)?,
        };
        let partitions = topic.partition_count();
        for partition in 0..partitions {
            topic.partition(partition)?.raise_epoch(&identity)?;
        }
        let name = name.into();
        let builder = BatchBuilder::new();
        let owed = SortedMap::new();
        let meter = topic.meter(QuotaType::Produce);
        Ok(IdempotentProducer {
            topic,
            permit,
            meter,
            on_throttle,
            name,
            identity,
            acks,
            partitioner,
            builder,
            partitions,
            must_resend: owed,
            trusts_numbers,
            compared: SortedMap::new(),
            in_flight: None,
        })
    }
}

impl IdempotentProducer {
    /// Appends a record unless it is a duplicate. In both cases, blocks until the stored record is as durable as the
    /// producer's acks require.
    ///
    /// # Errors
    /// [`Error::ProducerFenced`], [`Error::OutOfOrderSequence`], and those of [`Producer::produce`](crate::Producer::produce).
    /// To retry, resend the record with the same sequence number.
    #[doc(alias = "send")]
    pub fn produce(&mut self, sequence: u64, record: Record<'_>) -> Result<SendOutcome> {
        self.join_cancelled_send();
        let partition = self.choose_partition(sequence, &record)?;
        let mut stored = [None];
        self.send_all(&[Numbered { partition, at: 0, number: sequence, record: &record }], &mut stored)?;
        let [stored] = stored;
        Ok(stored.expect("a successful send has an outcome"))
    }

    /// Appends the records that are not duplicates, and blocks until all of them are as durable as the producer's acks
    /// require. Returns the outcomes in input order.
    ///
    /// The sequence numbers must be strictly increasing. The records for each partition are written as one batch, or as
    /// few batches as `max_message_bytes` allows.
    ///
    /// # Errors
    /// Fails for the same reasons as [`produce`](Self::produce), or with [`Error::InvalidRecord`] if the numbers do not
    /// increase. Some records may have been stored; resending the whole batch is safe.
    ///
    /// ```
    /// # use headwater::{Broker, Record};
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").open_or_create()?;
    /// let mut loader = orders.producer_builder().build_idempotent("loader-1")?;
    /// loader.send_batch(&[(10, Record::new("a")), (20, Record::new("b"))])?;
    /// let stored = loader.send_batch(&[(20, Record::new("b")), (30, Record::new("c"))])?;
    /// assert_eq!(stored.iter().map(|one| one.is_new()).collect::<Vec<_>>(), [false, true]);
    ///
    /// let refusal = loader.send_batch(&[(50, Record::new("e")), (40, Record::new("d"))]).unwrap_err();
    /// assert_eq!(refusal.kind(), "invalid_record");
    /// # Ok::<(), headwater::Error>(())
    /// ```
    pub fn send_batch(&mut self, records: &[(u64, Record<'_>)]) -> Result<Vec<SendOutcome>> {
        self.join_cancelled_send();
        if let Some([(before, _), (after, _)]) =
            records.array_windows().find(|[(before, _), (after, _)]| before >= after)
        {
            let what =
                format!("sequence numbers in a batch must increase, but {after} follows {before}; nothing was sent");
            return Err(Error::InvalidRecord { what });
        }
        let mut all = Vec::with_capacity(records.len());
        for (at, (number, record)) in records.iter().enumerate() {
            let partition = self.choose_partition(*number, record)?;
            all.push(Numbered { partition, at, number: *number, record });
        }
        // The sort is stable, so each partition's records keep their order.
        all.sort_by_key(|one| one.partition);
        let mut stored = vec![None; records.len()];
        self.send_all(&all, &mut stored)?;
        Ok(stored
            .into_iter()
            .map(|stored| stored.expect("every record has an outcome after a successful send"))
            .collect())
    }

    /// Returns the highest sequence number that a partition has stored under this producer's name, or `None` if it has
    /// none. Blocks until that record is as durable as the producer's acks require.
    ///
    /// If you know the partition of each record, you can resume right after this number.
    ///
    /// # Errors
    /// - [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::ProducerFenced`] if a newer instance has taken over the name.
    /// - [`Error::Fenced`] if the partition has failed and cannot be fsynced.
    pub fn last_sequence(&self, partition: PartitionId) -> Result<Option<u64>> {
        self.lowest_last_sequence(partition..=partition)
    }

    /// Returns the sequence number up to which every record sent is stored, across all partitions. Records up to and
    /// including this number need not be resent.
    ///
    /// This is the minimum of [`last_sequence`](Self::last_sequence) over all partitions, or `None` if any partition
    /// has no record from this producer.
    ///
    /// # Errors
    /// Returns the same errors as [`last_sequence`](Self::last_sequence).
    pub fn stored_up_to(&self) -> Result<Option<u64>> {
        self.lowest_last_sequence(0..self.topic.partition_count())
    }

    fn lowest_last_sequence(&self, partitions: impl Iterator<Item = PartitionId>) -> Result<Option<u64>> {
        self.permit.check()?;
        self.topic.context().check_open()?;
        let mut ends = Vec::new();
        let mut lowest = Some(u64::MAX);
        for id in partitions {
            let partition = self.topic.partition(id)?;
            let standing = partition.producer_entry(&self.identity)?;
            ends.push((&**partition, standing.end));
            lowest = lowest.min(standing.last_number);
            if lowest.is_none() {
                break;
            }
        }
        wait_for_all(self.acks, ends).into_iter().collect::<Result<()>>().map(|()| lowest)
    }

    /// Appends batches that the caller has encoded, at most one per partition, without waiting for an fsync. Each comes
    /// with its partition and the number in its last record, and is skipped if the partition already has that number.
    ///
    /// # Errors
    /// The first append error. The batches of other partitions may have been appended.
    #[cfg(feature = "pipelines")]
    pub(crate) fn append_encoded<'b>(
        &mut self,
        batches: impl IntoIterator<Item = (PartitionId, u64, &'b mut BatchBuilder)>,
    ) -> Result<()> {
        self.topic.check_open()?;
        let mut started = Vec::new();
        let all_started = batches.into_iter().try_for_each(|(id, number, builder)| {
            self.meter.pass(|| builder.len(), self.on_throttle, || self.topic.check_open())?;
            if id >= self.partitions {
                self.check_epoch_for_new_partitions()?;
            }
            let partition = Arc::clone(self.topic.partition(id)?);
            let ProducerEntry { next: base_sequence, last_number, .. } = partition.producer_entry(&self.identity)?;
            if last_number.is_none_or(|last| last < number) {
                self.topic.check_budget(|| builder.len())?;
                partition.check_in_sync(self.acks)?;
                builder.stamp(ProducerStamp { id: self.identity.id(), epoch: self.identity.epoch, base_sequence });
                started.push((partition.start_append(builder, None, self.acks)?, partition));
            }
            Ok(())
        });
        let finished = started.into_iter().map(|(append, partition)| append.wait(&partition).map(drop));
        finished.fold(all_started, Result::and)
    }

    /// Returns the partition to which this producer would send `record` with this sequence number now, without sending it.
    ///
    /// # Errors
    /// The errors of [`Producer::partition_for`](crate::Producer::partition_for), and those with which a send rejects
    /// the record before it appends anything, such as [`Error::Denied`].
    pub fn partition_for(&self, sequence: u64, record: &Record<'_>) -> Result<PartitionId> {
        let id = self.choose_partition(sequence, record)?;
        self.topic.partition(id).map(|_| id)
    }

    /// Returns the producer's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the topic that this producer writes to.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    fn choose_partition(&self, number: u64, record: &Record<'_>) -> Result<PartitionId> {
        self.permit.check()?;
        self.topic.context().check_open()?;
        self.topic.check_record(record)?;
        let chosen = partition_for(self.partitioner.as_deref(), &self.topic, record)?;
        let id = chosen.unwrap_or_else(|| (number % u64::from(self.topic.partition_count())) as PartitionId);
        // An oversized record fails before any record is sent, and in the same way when it is resent.
        let partition = self.topic.partition(id)?;
        check_size(partition, batch_bytes_max(partition), encoded_len(&with_number(record, &[0; 8])))?;
        Ok(id)
    }

    /// Appends the records in `all`, which are grouped by partition, and then waits for the acks of all partitions.
    /// Writes each record's outcome (appended or duplicate) to `stored`, at the record's input index.
    fn send_all(&mut self, all: &[Numbered<'_, '_>], stored: &mut [Option<SendOutcome>]) -> Result<()> {
        let mut partitions = Vec::new();
        let mut sent = Ok(());
        for some in all.chunk_by(|one, next| one.partition == next.partition) {
            if sent.is_err() {
                // The records of the partitions that were not attempted must be resent too.
                self.require_resend(some[0].partition, some[0].number);
                continue;
            }
            sent = self.topic.partition(some[0].partition).cloned().and_then(|partition| {
                let mut progress = Progress { partition, started: None, end: 0 };
                let started = self.start(&mut progress, some, stored);
                partitions.push(progress);
                started
            });
        }
        for progress in &mut partitions {
            sent = sent.and(self.finish(progress, stored));
        }
        // Wait for the acks of the stored records even if other records were rejected.
        let synced = wait_for_all(self.acks, partitions.iter().map(|progress| (&*progress.partition, progress.end)));
        sent.and(synced.into_iter().collect())
    }

    /// Appends the records of one partition in order, skipping duplicates, in as few batches as possible. Does not wait
    /// for the last batch.
    fn start<'s, 'r, 'b>(
        &mut self,
        progress: &mut Progress<'s, 'r, 'b>,
        some: &'s [Numbered<'r, 'b>],
        stored: &mut [Option<SendOutcome>],
    ) -> Result<()> {
        let partition = some[0].partition;
        let opened = Arc::clone(&progress.partition);
        let size = || some.iter().map(|one| encoded_len(one.record)).sum();
        self.meter.pass(size, self.on_throttle, || self.topic.check_open())?;
        if partition >= self.partitions {
            self.check_epoch_for_new_partitions()?;
        }
        let standing = opened.producer_entry(&self.identity)?;
        let is_there = |one: &Numbered<'_, '_>| standing.last_number.is_some_and(|last| one.number <= last);
        let (before, new) = some.split_at(some.partition_point(is_there));
        self.check_no_skipped_resend(&opened, new, standing.last_number)?;
        self.check_duplicates(&opened, before, standing.end)?;
        if !before.is_empty() {
            let places = recent_offsets(&opened, &standing);
            let metadata = |offset: &Offset| RecordMetadata { partition, offset: *offset };
            for Numbered { at, number, .. } in before {
                stored[*at] = Some(SendOutcome::Before(places.get(number).map(metadata)));
            }
            // The originals of the duplicates must also satisfy this producer's acks.
            progress.end = standing.end;
        }
        let mut base_sequence = standing.next;
        let mut rest = new;
        while let Some(first) = rest.first() {
            // A batch must not follow one that was rejected.
            self.finish(progress, stored)?;
            self.builder.stamp(ProducerStamp { id: self.identity.id(), epoch: self.identity.epoch, base_sequence });
            let started = self
                .fill(&opened, rest)
                .and_then(|count| Ok((count, opened.start_append(&mut self.builder, None, self.acks)?)));
            let (count, append) = started.inspect_err(|error| self.record_failure(partition, first.number, error))?;
            progress.started = Some((&rest[..count], append));
            base_sequence = sequence_after(base_sequence, count as u32);
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Compares `duplicates` with the producer's records in the log, which end at `end`.
    fn check_duplicates(&mut self, opened: &Partition, duplicates: &[Numbered<'_, '_>], end: Offset) -> Result<()> {
        if duplicates.is_empty() || self.trusts_numbers {
            return Ok(());
        }
        let duplicates: Vec<_> = duplicates.iter().map(|one| (one.number, one.record)).collect();
        let compacts = self.topic.known_config().cleanup_policy.compacts();
        let compared = self.compared.entry(opened.name().partition).or_default();
        let found = StoredRecords::new(opened, &self.identity.ids, end, compacts, compared).first_conflict(&duplicates);
        let Some(sequence) = found? else { return Ok(()) };
        let (producer, partition) = (&self.name, opened.name());
        let what = format!(
            "producer {producer:?} sent sequence number {sequence} to {partition} after an equal or higher one, with a \
             record that was never stored; use one producer name per source and increasing numbers, or \
             `trust_sequence_numbers` if a resent record can differ"
        );
        Err(Error::InvalidRecord { what })
    }

    /// Waits for the append that was last started in a partition, if there is one, and records its outcome.
    fn finish(&mut self, progress: &mut Progress<'_, '_, '_>, stored: &mut [Option<SendOutcome>]) -> Result<()> {
        let Some((batch, append)) = progress.started.take() else { return Ok(()) };
        let Numbered { partition, number, .. } = batch[0];
        let base =
            append.wait(&progress.partition).inspect_err(|error| self.record_failure(partition, number, error))?;
        for (one, offset) in batch.iter().zip(base..) {
            stored[one.at] = Some(SendOutcome::Now(RecordMetadata { partition, offset }));
        }
        progress.end = base + batch.len() as u64;
        Ok(())
    }

    /// Checks that no newer producer with the same name has fenced this one. This is needed before using a newly added
    /// partition, which has no record of earlier epoch bumps.
    ///
    /// The partition count is read before the check. A producer that is created after the check therefore bumps the
    /// epoch in every partition counted here.
    fn check_epoch_for_new_partitions(&mut self) -> Result<()> {
        let partitions = self.topic.partition_count();
        let context = self.topic.context();
        let topic = self.topic.id();
        match context.role().remote() {
            Some(remote) => remote.check_producer_name(topic, &self.name, &self.identity)?,
            None => context.producer_ids.check(topic, &self.name, &self.identity)?,
        }
        self.partitions = partitions;
        Ok(())
    }

    /// Encodes records from the start of `some` into the producer's batch buffer until `max_message_bytes` is reached,
    /// and returns how many fit.
    fn fill(&mut self, opened: &Partition, some: &[Numbered<'_, '_>]) -> Result<usize> {
        let limit = batch_bytes_max(opened);
        let now = self.topic.context().clock.now();
        opened.check_in_sync(self.acks)?;
        self.builder.clear();
        for (count, Numbered { number, record, .. }) in some.iter().enumerate() {
            let number = number.to_be_bytes();
            let record = with_number(record, &number);
            let size = encoded_len(&record);
            check_size(opened, limit, size)?;
            if self.builder.len() + size - HEADER_LEN > limit {
                return Ok(count);
            }
            self.push(&record, now)?;
        }
        Ok(some.len())
    }

    fn push(&mut self, record: &Record<'_>, now: Timestamp) -> Result<()> {
        self.builder.push(record, now).map(drop).map_err(invalid)
    }

    /// Rejects a send that skips a sequence number that failed earlier. Otherwise, a later resend of that record would
    /// be mistaken for a duplicate.
    fn check_no_skipped_resend(
        &mut self,
        opened: &Partition,
        new: &[Numbered<'_, '_>],
        last_number: Option<u64>,
    ) -> Result<()> {
        let partition = opened.name();
        let Some(&expected) = self.must_resend.get(&partition.partition) else { return Ok(()) };
        if last_number.is_some_and(|last| last >= expected) {
            self.must_resend.remove(&partition.partition);
            return Ok(());
        }
        let at = new.partition_point(|one| one.number < expected);
        match new.get(at) {
            Some(above) if above.number > expected => {
                let partition = partition.clone();
                let producer_id = self.identity.id();
                Err(Error::OutOfOrderSequence { partition, producer_id, expected, found: above.number })
            }
            _ => Ok(()),
        }
    }

    /// Records that the send with sequence number `number` failed and must be repeated, unless `error` says that the
    /// record itself is invalid.
    fn record_failure(&mut self, partition: PartitionId, number: u64, error: &Error) {
        if !error.is_invalid_input() {
            self.require_resend(partition, number);
        } else if self.must_resend.get(&partition) == Some(&number) {
            // The record can never be stored, and the caller gets the error, so allow higher numbers.
            self.must_resend.remove(&partition);
        }
    }

    fn require_resend(&mut self, partition: PartitionId, number: u64) {
        self.must_resend.entry(partition).and_modify(|owed| *owed = number.min(*owed)).or_insert(number);
    }
}

/// Returns the record with its sequence number appended as a header.
fn with_number<'n>(record: &Record<'n>, number: &'n [u8; 8]) -> Record<'n> {
    let mut numbered = record.clone();
    numbered.headers.push(Header { name: SEQUENCE_HEADER, value: Some(number) });
    numbered
}

/// Returns the offsets of the producer's most recent records, by sequence number. Batches that cannot be read are
/// skipped. A resend of one of their records is still detected as a duplicate, but its original offset is unknown.
fn recent_offsets(opened: &Partition, standing: &ProducerEntry) -> SortedMap<u64, Offset> {
    let log = opened.log();
    let mut places = SortedMap::new();
    for base in &standing.recent {
        let Ok(Some(mut fetched)) = Cursor::new(Arc::clone(log), *base).next(log.visible_end(Visibility::APPENDED))
        else {
            continue;
        };
        let Ok(Ok(batch)) = fetched.inflate().map(|()| fetched.batch()) else { continue };
        let records = batch.records().filter_map(std::result::Result::ok);
        places.extend(records.filter_map(|record| Some((number_of(&record)?, record.offset()))));
    }
    places
}

impl fmt::Debug for IdempotentProducer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotentProducer")
            .field("topic", self.topic.name())
            .field("name", &self.name)
            .field("epoch", &self.identity.epoch)
            .finish_non_exhaustive()
    }
}
