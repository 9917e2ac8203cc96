//! Atomic batches: records for several partitions that are stored all or nothing. See
//! [`atomic_batch`](crate::broker::partition::atomic_batch) for the invariants.

use std::fmt;
use std::sync::Arc;

use crate::batch::{BatchBuilder, BatchView, HEADER_LEN, encoded_len};
use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::partition::append_request::Completion;
use crate::broker::partition::atomic_batch::{ATOMIC_BYTES_MAX, LOCAL_ATOMIC_BYTES_MAX, PartitionBatch};
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::clients::producer::Producer;
use crate::common::error::{Error, Result};
use crate::common::record::{OwnedRecord, Record};
use crate::common::sorted::SortedMap;
use crate::common::types::{PartitionId, TopicId, TopicIdPartition, TopicPartition};
use crate::platform::time::Deadline;

/// A set of records for several partitions and topics that is stored all or nothing, even after a crash or a power cut.
///
/// [Send](Self::send) it on its own, or together with [a consumer's commit](crate::Batch::commit_with) or
/// [a job's ack](crate::Delivery::ack_with). A batch holds up to 10 MiB on a standalone broker in this process, and 4 MiB
/// elsewhere. Dropping it sends nothing. Consumers never
/// see a record of a batch that does not take effect, but they may see its partitions a moment apart.
///
/// - In a [cluster](crate::docs::cluster#atomic-batches), its topics must have been created with
///   [`atomic_batches`](crate::TopicBuilder::atomic_batches).
/// - A standalone broker accepts any topic. It writes the records to a redo log first, so a batch takes two fsyncs, and
///   three with a commit or an ack. Concurrent batches share them. If a partition fails or fills up after the batch has
///   taken effect, the call still succeeds and raises [`Alert::AtomicBatchStalled`](crate::Alert::AtomicBatchStalled).
///
/// ```
/// use headwater::{AtomicBatch, Broker, Record};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let mut accounts = broker.topic("accounts").partitions(4).create()?.producer()?;
/// let mut audit = broker.topic("audit").create()?.producer()?;
///
/// let mut transfer = AtomicBatch::new();
/// transfer.produce(&mut accounts, Record::new("-50").key("ada"))?;
/// transfer.produce(&mut accounts, Record::new("+50").key("bob"))?;
/// transfer.produce(&mut audit, Record::new("ada pays bob"))?;
/// transfer.send()?;
/// # Ok(())
/// # }
/// ```
///
/// A standalone broker finishes an interrupted batch when it is opened. Until then, a [`Follower`](crate::Follower) may
/// see only a part of it.
#[derive(Default)]
#[doc(alias = "transaction")]
#[must_use = "an atomic batch does nothing until it is sent"]
pub struct AtomicBatch {
    /// The topics that the batch writes to. They all belong to one broker.
    topics: SortedMap<TopicId, Topic>,
    /// The completed record batches, each for one partition. Batches for the same partition are in send order.
    batches: Vec<PartitionBatch>,
    /// The record batch that is still being filled for each partition.
    open: SortedMap<TopicIdPartition, BatchBuilder>,
    /// The total encoded size of all batches.
    bytes: usize,
}

/// What is left to do for a batch that is being sent.
enum Submitted {
    Nothing,
    /// The batches have to go through the redo log of a standalone broker.
    Local(Arc<RedoLog>, Vec<PartitionBatch>),
    /// The cluster has to commit the proposal.
    Proposed(Arc<Completion>),
}

impl AtomicBatch {
    /// Creates an empty atomic batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Copies a record into the batch, addressed to `producer`'s topic. Returns the partition that it will be written
    /// to.
    ///
    /// The producer's partitioner, permissions and quota are applied during this call. Pushed records keep their order
    /// within each partition, but are not ordered relative to records in flight from
    /// [`produce_nowait`](Producer::produce_nowait).
    ///
    /// Nothing is stored until the batch is sent.
    ///
    /// # Errors
    /// After an error, the records that were added earlier stay in the batch.
    ///
    /// - [`Error::NotAtomic`] in a cluster, if the topic was not created with atomic batches enabled.
    /// - [`Error::InvalidRecord`] if the batch is full, or already has records for another broker.
    /// - The errors of [`Producer::produce_nowait`].
    #[doc(alias = "push")]
    pub fn produce(&mut self, producer: &mut Producer, record: Record<'_>) -> Result<PartitionId> {
        self.try_push(producer, &record)
    }

    fn try_push(&mut self, producer: &mut Producer, record: &Record<'_>) -> Result<PartitionId> {
        let id = producer.topic.id();
        if !self.topics.contains_key(&id) {
            // Records without a key share one partition within an atomic batch. The next batch uses the next partition.
            producer.advance_sticky_partition();
        }
        let topic = &producer.topic;
        self.check_same_broker(topic.context())?;
        let role = topic.context().role();
        let is_accepted_here = || Ok(role.is_standalone() || id.is_in_first_shard());
        if !role.remote().map_or_else(is_accepted_here, |remote| remote.accepts_atomic_batches(id))? {
            return Err(Error::NotAtomic { topic: topic.name().to_string() });
        }
        let partition = producer.choose_partition(record)?;
        let size = encoded_len(record);
        let limit = topic.partition(partition)?.log().settings().max_message_bytes();
        if size > limit {
            return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit });
        }
        let bytes_max = if topic.context().role().is_standalone() { LOCAL_ATOMIC_BYTES_MAX } else { ATOMIC_BYTES_MAX };
        if self.bytes + size > bytes_max {
            let what = format!(
                "adding {size} bytes would exceed the atomic batch limit of {bytes_max} bytes; use smaller batches"
            );
            return Err(Error::InvalidRecord { what });
        }
        topic.partition(partition)?.check_in_sync(producer.collecting.acks)?;
        producer.charge_quota(std::slice::from_ref(record))?;

        let open = self.open.entry((id, partition)).or_insert_with(BatchBuilder::new);
        if open.len() + size - HEADER_LEN > limit {
            self.batches.push(PartitionBatch::new((id, partition), open));
        }
        let before = if open.is_empty() { 0 } else { open.len() };
        let pushed = open.push(record, producer.collecting.clock.now());
        pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
        self.bytes += open.len() - before;
        self.topics.entry(id).or_insert_with(|| producer.topic.clone());
        Ok(partition)
    }

    /// Sends all records atomically and blocks until they are on disk, in a cluster on a quorum of nodes. Does nothing if
    /// the batch is empty.
    ///
    /// # Errors
    /// [`AtomicBatchError`] contains the records and the cause. After [`Error::TopicDeleted`], no record was stored.
    /// After [`Error::Timeout`], a failed write or fsync, or a broker shutdown, the outcome is unknown: either all records
    /// are stored or none. Check the log before you resend them.
    pub fn send(mut self) -> Result<(), AtomicBatchError> {
        let sent = self.submit().and_then(|submitted| match submitted {
            Submitted::Nothing => Ok(()),
            Submitted::Local(redo, batches) => redo.send(batches),
            Submitted::Proposed(sent) => {
                let end = sent.done().wait(Deadline::never(), || sent.end());
                end.expect("a wait without a deadline cannot time out").map(drop)
            }
        });
        sent.map_err(|error| self.fail_with(error))
    }

    /// Sends the batch asynchronously; see [`send`](Self::send). If the future is cancelled, either all records are
    /// stored or none.
    ///
    /// # Errors
    /// Returns the same errors as [`send`](Self::send).
    pub async fn send_async(mut self) -> Result<(), AtomicBatchError> {
        let sent = match self.submit() {
            Ok(Submitted::Nothing) => Ok(()),
            Ok(Submitted::Local(redo, batches)) => redo.threads().unblock(move || redo.send(batches)).await,
            Ok(Submitted::Proposed(sent)) => sent.done().until(|| sent.end()).await.map(drop),
            Err(error) => Err(error),
        };
        sent.map_err(|error| self.fail_with(error))
    }

    fn submit(&mut self) -> Result<Submitted> {
        let Some(context) = self.topics.values().next().map(|topic| Arc::clone(topic.context())) else {
            return Ok(Submitted::Nothing);
        };
        let batches = self.partition_batches(&context)?;
        let Some(cluster) = context.role().replication() else {
            let redo = RedoLog::of(&context).ok_or(Error::Closed { what: "the broker" })?;
            return Ok(Submitted::Local(redo, batches));
        };
        let completion = Arc::new(Completion::new());
        cluster.submit_atomic(None, batches, Arc::clone(&completion));
        Ok(Submitted::Proposed(completion))
    }

    /// Finishes encoding the record batch of each partition, and returns the batches for sending through the broker
    /// that `context` belongs to. The bytes are shared, not copied.
    ///
    /// # Errors
    /// Returns [`Error::InvalidRecord`] if this atomic batch belongs to another broker, [`Error::TopicDeleted`] or
    /// [`Error::Closed`].
    pub(crate) fn partition_batches(&mut self, context: &Arc<BrokerContext>) -> Result<Vec<PartitionBatch>> {
        self.check_same_broker(context)?;
        self.topics.values().try_for_each(Topic::check_open)?;
        self.seal();
        Ok(self.batches.clone())
    }

    /// Builds the error that returns this batch's records to the caller.
    pub(crate) fn fail_with(&mut self, error: Error) -> AtomicBatchError {
        self.seal();
        let mut records = Vec::new();
        for PartitionBatch { place: (topic, partition), batch, .. } in &self.batches {
            let name = TopicPartition { topic: self.topics[topic].name().clone(), partition: *partition };
            let batch = BatchView::parse(batch).expect("a batch encoded by this module is valid");
            records.extend(batch.records().flatten().map(|record| (name.clone(), record.to_owned_record())));
        }
        AtomicBatchError { records, error: Box::new(error) }
    }

    fn seal(&mut self) {
        let begun = self.open.iter_mut().filter(|(_, open)| !open.is_empty());
        self.batches.extend(begun.map(|(place, open)| PartitionBatch::new(*place, open)));
    }

    fn check_same_broker(&self, context: &Arc<BrokerContext>) -> Result<()> {
        if self.topics.values().next().is_none_or(|topic| Arc::ptr_eq(topic.context(), context)) {
            return Ok(());
        }
        let what =
            "this atomic batch belongs to another broker; create its producers and its consumer from the same `Broker`";
        Err(Error::InvalidRecord { what: what.into() })
    }
}

impl fmt::Debug for AtomicBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topics: Vec<_> = self.topics.values().map(Topic::name).collect();
        f.debug_struct("AtomicBatch").field("topics", &topics).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// The error for an [`AtomicBatch`] that was not acknowledged.
#[derive(Clone, Debug, thiserror::Error)]
#[error("an atomic batch of {} records was not acked: {error}", records.len())]
pub struct AtomicBatchError {
    /// All records of the batch with their target partitions, in order within each partition.
    pub records: Vec<(TopicPartition, OwnedRecord)>,
    /// The cause of the failure.
    #[source]
    pub error: Box<Error>,
}

impl From<AtomicBatchError> for Error {
    fn from(refused: AtomicBatchError) -> Self {
        *refused.error
    }
}
