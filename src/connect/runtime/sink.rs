//! The [`Sink`] trait, and the records that a sink receives.

use std::time::Duration;

use crate::common::config::Start;
use crate::common::record::{Header, OwnedRecord, RecordView};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId, TopicName};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SinkOffset;

/// The age of its oldest uncommitted record at which a busy sink commits by default.
const COMMIT_INTERVAL: Duration = Duration::from_millis(500);

/// A connector that writes the records of topics to another system.
///
/// A sink receives only records that are fsynced and not part of an aborted or open Kafka transaction, in offset order
/// within each partition. After any error the runtime closes it, opens it again, and repeats what it had not committed.
/// All calls come from the pipeline's thread. They may block, but need timeouts, because a pipeline stops only between
/// calls.
///
/// ```
/// use headwater::connect::{ConnectorError, Context, Sink, SinkOffset, SinkRecord};
/// use headwater::{Broker, Record, Start};
/// use std::sync::mpsc::{Sender, channel};
///
/// /// Passes values to a channel, at least once.
/// struct Channel(Sender<Vec<u8>>);
///
/// impl Sink for Channel {
///     fn open(&mut self, _: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
///         Ok(None)
///     }
///
///     fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
///         let mut values = records.iter().filter_map(SinkRecord::value);
///         values.try_for_each(|value| self.0.send(value.into()).map_err(ConnectorError::fatal))
///     }
///
///     fn commit(&mut self, _: &[SinkOffset]) -> Result<(), ConnectorError> {
///         Ok(())
///     }
/// }
///
/// let broker = Broker::in_memory()?;
/// broker.topic("orders").create()?.producer()?.produce(Record::new("paid 19.90"))?;
/// let (sender, received) = channel();
/// broker.sink("copy", Start::Earliest, Channel(sender)).topics(["orders"]).start()?;
/// assert_eq!(received.recv()?, b"paid 19.90");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Sink: Send {
    /// Returns the connector's type, such as `sqlite`, for the pipeline's status.
    fn connector(&self) -> &'static str {
        "custom"
    }

    /// Connects. A sink that stores its offsets atomically with the data returns them, and delivers exactly once; a
    /// partition that is not in the list is read from the pipeline's start. Any other sink returns `None`, and delivers
    /// at least once from the offsets that the broker stores.
    ///
    /// # Errors
    /// The sink's own errors.
    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError>;

    /// Writes or buffers records. A record that can never be written goes to [`Context::reject`], here or in
    /// [`commit`](Self::commit). One call gets at most 16,384 records and about 4 MiB.
    ///
    /// # Errors
    /// The sink's own errors, and those of `reject`.
    fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError>;

    /// Makes everything written so far durable in the target. `next` has the next offset to read of each partition
    /// whose position has changed. That can happen without records, and after a reset an offset can be lower than before.
    ///
    /// # Errors
    /// The sink's own errors. If it is unknown whether the commit took effect, [`open`](Self::open) must find out.
    fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError>;

    /// Returns whether to commit now. It is asked after each write, and ten times a second while anything is
    /// uncommitted. A pipeline also commits when it stops. Default: when caught up, or else after 500 ms.
    fn wants_commit(&self, uncommitted: &Uncommitted) -> bool {
        uncommitted.is_due()
    }

    /// Returns whether the sink must commit only where a [source transaction](crate::connect::Emitter::begin_transaction)
    /// ends. A transaction can be larger than memory. Default: `false`.
    fn keeps_transactions(&self) -> bool {
        false
    }

    /// Returns whether the sink needs every header `hw-table`. If a transform drops one, a tombstone carries it instead.
    #[doc(hidden)]
    fn wants_table_notices(&self) -> bool {
        false
    }

    /// Does work that no record prompts, such as checking the target. It is called when the sink has caught up and
    /// committed, about every five seconds, and before [`wait_until_caught_up`](crate::connect::Pipeline::wait_until_caught_up)
    /// returns. `start` is the pipeline's start position.
    ///
    /// # Errors
    /// The sink's own errors.
    fn idle(&mut self, start: Start) -> Result<(), ConnectorError> {
        let _ = start;
        Ok(())
    }

    /// Returns the most records that the next write should get.
    #[doc(hidden)]
    fn write_records_max(&self) -> usize {
        usize::MAX
    }

    /// Returns the number of records in one partition that is worth a write, and how long fewer may wait.
    #[doc(hidden)]
    fn fill_wait(&self) -> Option<(u64, Duration)> {
        None
    }

    /// Returns the topic that has caused the last error, if the others could go on.
    #[doc(hidden)]
    fn take_failed_topic(&mut self) -> Option<TopicId> {
        None
    }

    /// Disconnects, and discards what is not committed. It is called after each [`open`](Self::open), also a failed one,
    /// when the pipeline stops or retries.
    fn close(&mut self) {}

    /// Checks the settings, the connection and the privileges, and changes nothing. The pipeline may be running
    /// elsewhere.
    ///
    /// # Errors
    /// The error that would keep the pipeline from running.
    fn check(&mut self, pipeline: &str) -> Result<(), ConnectorError> {
        let _ = pipeline;
        Ok(())
    }

    /// Returns what the owner of the target should know before the pipeline starts. `pipelines check` shows it after
    /// [`check`](Self::check).
    fn cautions(&self) -> Vec<String> {
        Vec::new()
    }

    /// Deletes the offsets that the sink has stored in the target for the topics `topics`, because the pipeline is
    /// dropped. The delivered data stays. Succeeds if there is nothing to delete.
    ///
    /// # Errors
    /// The sink's own errors. The pipeline's state is then kept.
    fn remove(&mut self, pipeline: &str, topics: &[TopicId]) -> Result<(), ConnectorError> {
        let _ = (pipeline, topics);
        Ok(())
    }
}

impl<S: Sink + ?Sized> Sink for Box<S> {
    fn connector(&self) -> &'static str {
        (**self).connector()
    }

    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        (**self).open(context)
    }

    fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        (**self).write(records)
    }

    fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        (**self).commit(next)
    }

    fn wants_commit(&self, uncommitted: &Uncommitted) -> bool {
        (**self).wants_commit(uncommitted)
    }

    fn keeps_transactions(&self) -> bool {
        (**self).keeps_transactions()
    }

    fn wants_table_notices(&self) -> bool {
        (**self).wants_table_notices()
    }

    fn idle(&mut self, start: Start) -> Result<(), ConnectorError> {
        (**self).idle(start)
    }

    fn write_records_max(&self) -> usize {
        (**self).write_records_max()
    }

    fn fill_wait(&self) -> Option<(u64, Duration)> {
        (**self).fill_wait()
    }

    fn take_failed_topic(&mut self) -> Option<TopicId> {
        (**self).take_failed_topic()
    }

    fn close(&mut self) {
        (**self).close();
    }

    fn check(&mut self, pipeline: &str) -> Result<(), ConnectorError> {
        (**self).check(pipeline)
    }

    fn cautions(&self) -> Vec<String> {
        (**self).cautions()
    }

    fn remove(&mut self, pipeline: &str, topics: &[TopicId]) -> Result<(), ConnectorError> {
        (**self).remove(pipeline, topics)
    }
}

/// What a sink has received since its last commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Uncommitted {
    /// The number of records.
    pub records: u64,
    /// The size of their keys and values, in bytes.
    pub bytes: u64,
    /// The time since the first of them was read.
    pub age: Duration,
    /// Whether the topics have no more records for the sink at present.
    pub is_caught_up: bool,
}

impl Uncommitted {
    /// Returns whether a sink commits by default.
    pub(in crate::connect) fn is_due(&self) -> bool {
        self.is_caught_up || self.age >= COMMIT_INTERVAL
    }
}

/// A record for a sink, after the pipeline's transforms, with its place in the log.
#[derive(Clone, Copy, Debug)]
pub struct SinkRecord<'a> {
    pub(in crate::connect) topic: &'a TopicName,
    pub(in crate::connect) topic_id: TopicId,
    pub(in crate::connect) partition: PartitionId,
    pub(in crate::connect) stored: RecordView<'a>,
    pub(in crate::connect) transformed: Option<&'a OwnedRecord>,
}

impl<'a> SinkRecord<'a> {
    /// Returns the name of the record's topic.
    #[inline]
    pub fn topic(&self) -> &'a TopicName {
        self.topic
    }

    /// Returns the ID of the record's topic.
    #[inline]
    pub fn topic_id(&self) -> TopicId {
        self.topic_id
    }

    /// Returns the record's partition.
    #[inline]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Returns the record's offset.
    #[inline]
    pub fn offset(&self) -> Offset {
        self.stored.offset()
    }

    /// Returns the record's topic, partition and offset, as [`Context::reject`] takes them.
    pub fn position(&self) -> SinkOffset {
        let (topic, topic_id, partition) = (self.topic.clone(), self.topic_id, self.partition);
        SinkOffset { topic, topic_id, partition, offset: self.offset() }
    }

    /// Returns the record's timestamp.
    #[inline]
    pub fn timestamp(&self) -> Timestamp {
        self.transformed.map_or(self.stored.timestamp(), |record| record.timestamp)
    }

    /// Returns the record's key, if it has one.
    #[inline]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.transformed.map_or(self.stored.key(), |record| record.key.as_deref())
    }

    /// Returns the record's value, or `None` for a tombstone.
    #[inline]
    pub fn value(&self) -> Option<&'a [u8]> {
        match self.transformed {
            Some(record) => record.value.as_deref(),
            None => (!self.stored.is_tombstone()).then(|| self.stored.value()),
        }
    }

    /// Returns the record's headers, in order.
    #[inline]
    pub fn headers(&self) -> impl Iterator<Item = Header<'a>> + use<'a> {
        let stored = self.transformed.is_none().then(|| self.stored.headers());
        let transformed = self.transformed.into_iter().flat_map(|record| &record.headers);
        stored.into_iter().flatten().chain(transformed.map(|(name, value)| Header { name, value: value.as_deref() }))
    }

    /// Returns the value of the last header called `name`, or `None` if there is none or it is null.
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers().filter(|header| header.name == name).last()?.value
    }
}
