//! An atomic batch: records for several partitions, stored all or not at all. [`parcel`](crate::broker::partition::atomic_batch) has the rules.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::batch::{BatchBuilder, BatchView, HEADER_LEN, encoded_len};
use crate::broker::partition::append_request::Completion;
use crate::broker::partition::atomic_batch::{ATOMIC_BYTES_MAX, Parcel};
use crate::broker::partition::replication::Place;
use crate::broker::topic::context::Home;
use crate::broker::topic::handle::Topic;
use crate::clients::producer::Producer;
use crate::common::error::{Error, Result};
use crate::common::record::{OwnedRecord, Record, SendError};
use crate::common::types::{PartitionId, TopicId, TopicPartition};
use crate::platform::time::Deadline;

/// Records for several partitions and topics of a cluster that are stored all or not at all, whoever crashes.
///
/// It is [sent](Self::send) by itself, or [with a consumer's commit](crate::Batch::commit_with). Its topics are created with
/// [`atomic_batches`](crate::TopicBuilder::atomic_batches). It holds up to 4 MiB; dropping it sends nothing.
/// [What readers see](crate::docs::cluster#atomic-batches).
///
/// ```
/// use headwater::{AtomicBatch, Broker, Cluster, Error, Record};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::builder().in_memory().cluster(Cluster::new("a", "127.0.0.1:0").insecure()).open()?;
/// let mut accounts = broker.topic("accounts").partitions(4).atomic_batches().create()?.producer()?;
/// let mut clicks = broker.topic("clicks").create()?.producer()?;
///
/// let mut transfer = AtomicBatch::new();
/// transfer.push(&mut accounts, Record::new("-50").key("ada"))?;
/// transfer.push(&mut accounts, Record::new("+50").key("bob"))?;
/// let refused = transfer.push(&mut clicks, Record::new("pay")).unwrap_err();
/// assert!(matches!(*refused.error, Error::NotAtomic { .. }));
/// transfer.send()?;
/// # Ok(())
/// # }
/// ```
#[derive(Default)]
#[doc(alias = "transaction")]
#[must_use = "an atomic batch does nothing until it is sent"]
pub struct AtomicBatch {
    /// All of one broker.
    topics: BTreeMap<TopicId, Topic>,
    /// Those that take no more; each partition's in their order.
    parcels: Vec<Parcel>,
    /// Each partition's last batch.
    open: BTreeMap<Place, BatchBuilder>,
    /// What all take, as encoded.
    bytes: usize,
}

/// What a broker says that is alone.
pub(crate) const NO_CLUSTER: Error =
    Error::NoCluster { what: "an atomic batch", way_out: "a cluster of one node will do" };

impl AtomicBatch {
    /// One without records.
    pub fn new() -> Self {
        Self::default()
    }

    /// Copies a record in, for the producer's topic, and says to which partition it will go.
    ///
    /// The producer's partitioner, permission and quota count, now. Records keep their order within each partition; what
    /// the producer has under way by [`send_nowait`](Producer::send_nowait) may come before or behind them.
    ///
    /// # Errors
    /// [`SendError`] gives the record back, and those before it stay: [`Error::NoCluster`], [`Error::NotAtomic`];
    /// [`Error::InvalidRecord`] if the batch is full, or was begun with a producer of another broker; and as
    /// [`Producer::send_nowait`].
    pub fn push<'a>(&mut self, producer: &mut Producer, record: Record<'a>) -> Result<PartitionId, SendError<'a>> {
        self.try_push(producer, &record).map_err(|error| SendError::new(record, error))
    }

    fn try_push(&mut self, producer: &mut Producer, record: &Record<'_>) -> Result<PartitionId> {
        let id = producer.topic.id();
        if !self.topics.contains_key(&id) {
            // Records without a key stay together within a batch, and go elsewhere in the next.
            producer.unstick();
        }
        let topic = &producer.topic;
        topic.home().replication.get().ok_or(NO_CLUSTER)?;
        self.check_home(topic.home())?;
        if !id.is_in_first_shard() {
            return Err(Error::NotAtomic { topic: topic.name().to_string() });
        }
        let partition = producer.choose(record)?;
        let (size, limit) = (encoded_len(record), topic.partition(partition)?.log().settings().max_message_bytes());
        if size > limit {
            return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit });
        }
        if self.bytes + size > ATOMIC_BYTES_MAX {
            let what = format!(
                "an atomic batch takes {ATOMIC_BYTES_MAX} bytes, and has no room for {size} more; do less at a time"
            );
            return Err(Error::InvalidRecord { what });
        }
        producer.pass(std::slice::from_ref(record))?;

        let open = self.open.entry((id, partition)).or_insert_with(BatchBuilder::new);
        if open.len() + size - HEADER_LEN > limit {
            self.parcels.push(Parcel::new((id, partition), open));
        }
        let before = if open.is_empty() { 0 } else { open.len() };
        let pushed = open.push(record, producer.collecting.clock.now());
        pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
        self.bytes += open.len() - before;
        self.topics.entry(id).or_insert_with(|| producer.topic.clone());
        Ok(partition)
    }

    /// Sends all records, and waits until they are on the disks of most nodes. Without any it does nothing.
    ///
    /// # Errors
    /// [`AtomicBatchError`] gives the records back. With [`Error::TopicDeleted`] none is stored. With [`Error::Timeout`], or
    /// where the broker ends meanwhile, all may be stored yet, or none: look before you send them again.
    pub fn send(mut self) -> Result<(), AtomicBatchError> {
        let Some(sent) = self.submit().map_err(|error| self.refused(error))? else { return Ok(()) };
        let end = sent.done().wait(Deadline::never(), || sent.end()).expect("there is no deadline");
        end.map(drop).map_err(|error| self.refused(error))
    }

    /// As [`send`](Self::send), for tasks. Cancelling it leaves all records stored, or none.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub async fn send_async(mut self) -> Result<(), AtomicBatchError> {
        let Some(sent) = self.submit().map_err(|error| self.refused(error))? else { return Ok(()) };
        sent.done().until(|| sent.end()).await.map(drop).map_err(|error| self.refused(error))
    }

    fn submit(&mut self) -> Result<Option<Arc<Completion>>> {
        let Some(home) = self.topics.values().next().map(|topic| Arc::clone(topic.home())) else { return Ok(None) };
        let completion = Arc::new(Completion::new());
        home.replication.get().ok_or(NO_CLUSTER)?.submit_atomic(
            None,
            self.parcels_for(&home)?,
            Arc::clone(&completion),
        );
        Ok(Some(completion))
    }

    /// All that it holds, to be sent by a broker. The bytes are shared, not copied.
    ///
    /// # Errors
    /// [`Error::InvalidRecord`] if it is another broker's; [`Error::TopicDeleted`], [`Error::Closed`].
    pub(crate) fn parcels_for(&mut self, home: &Arc<Home>) -> Result<Vec<Parcel>> {
        self.check_home(home)?;
        self.topics.values().try_for_each(Topic::check_open)?;
        self.seal();
        Ok(self.parcels.clone())
    }

    /// Its records, on their way back.
    pub(crate) fn refused(&mut self, error: Error) -> AtomicBatchError {
        self.seal();
        let mut records = Vec::new();
        for Parcel { place: (topic, partition), batch, .. } in &self.parcels {
            let name = TopicPartition { topic: self.topics[topic].name().clone(), partition: *partition };
            let batch = BatchView::parse(batch).expect("it was encoded here");
            records.extend(batch.records().flatten().map(|record| (name.clone(), record.to_owned_record())));
        }
        AtomicBatchError { records, error: Box::new(error) }
    }

    fn seal(&mut self) {
        let begun = self.open.iter_mut().filter(|(_, open)| !open.is_empty());
        self.parcels.extend(begun.map(|(place, open)| Parcel::new(*place, open)));
    }

    fn check_home(&self, home: &Arc<Home>) -> Result<()> {
        if self.topics.values().next().is_none_or(|topic| Arc::ptr_eq(topic.home(), home)) {
            return Ok(());
        }
        let what = "this atomic batch is another broker's: take its producers and its consumer from one `Broker`";
        Err(Error::InvalidRecord { what: what.into() })
    }
}

impl fmt::Debug for AtomicBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topics: Vec<_> = self.topics.values().map(Topic::name).collect();
        f.debug_struct("AtomicBatch").field("topics", &topics).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// An [`AtomicBatch`] was not acked.
#[derive(Clone, Debug, thiserror::Error)]
#[error("an atomic batch of {} records was not acked: {error}", records.len())]
pub struct AtomicBatchError {
    /// All its records, and where each was to go; in their order within each partition.
    pub records: Vec<(TopicPartition, OwnedRecord)>,
    /// Why.
    #[source]
    pub error: Box<Error>,
}

impl From<AtomicBatchError> for Error {
    fn from(refused: AtomicBatchError) -> Self {
        *refused.error
    }
}
