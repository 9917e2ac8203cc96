//! Values on their way out, and records that are none.

use std::any::type_name;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use crate::clients::consumer::{Batch, Consumer, ConsumerRecord, Event, Records, Revoked};
use crate::clients::typed::Coder;
use crate::common::codec::Codec;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicName, TopicPartition};

/// Reads values, as a [`Consumer`] reads bytes: the same positions, groups and commits.
///
/// A record that does not decode stops nobody who does not want to be stopped: its place in the batch is an error that
/// holds the record. Pass over it, send its bytes elsewhere, or return the error: then nothing of the batch is
/// committed, and whoever comes next for the group meets it again.
///
/// ```
/// use headwater::{Broker, Record, Start, codec::Utf8};
/// # use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").open_or_create()?;
/// orders.producer()?.send_batch(&[Record::new(b"paid 19.90"), Record::new(b"\xff"), Record::new(b"paid 7.00")])?;
/// let mut strange = broker.topic("orders.strange").open_or_create()?.producer()?;
///
/// let consumer = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
/// let mut billing = consumer.typed::<String, _>(Utf8);
/// let mut paid = Vec::new();
/// while let Some(batch) = billing.poll(Duration::ZERO)? {
///     for record in &batch {
///         match record {
///             Ok(record) => paid.extend(record.into_value()),
///             Err(refused) => { strange.send(Record::new(refused.record.value()))?; }
///         }
///     }
///     batch.commit()?;
/// }
/// assert_eq!(paid, ["paid 19.90", "paid 7.00"]);
/// # Ok(())
/// # }
/// ```
pub struct TypedConsumer<T, C> {
    consumer: Consumer,
    coder: Coder<T, C>,
}

impl<T, C: Codec<T>> TypedConsumer<T, C> {
    pub(super) fn new(consumer: Consumer, coder: Coder<T, C>) -> Self {
        Self { consumer, coder }
    }

    /// Lends the next records, waiting for at most `timeout` if there are none; `None` when there still are none.
    /// None of them is decoded yet.
    ///
    /// # Errors
    /// As [`Consumer::poll`].
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<TypedBatch<'_, T, C>>> {
        let Self { consumer, coder } = self;
        Ok(consumer.poll(timeout)?.map(|batch| TypedBatch { batch, coder }))
    }

    /// As [`poll`](Self::poll) without an end to the waiting, for tasks of any runtime. Cancel-safe.
    ///
    /// # Errors
    /// As [`Consumer::poll`].
    pub async fn poll_async(&mut self) -> Result<TypedBatch<'_, T, C>> {
        let Self { consumer, coder } = self;
        Ok(TypedBatch { batch: consumer.poll_async().await?, coder })
    }

    /// As [`poll`](Self::poll), and says when partitions come and go, and which topics cannot be opened; see
    /// [`Consumer::poll_event`].
    ///
    /// ```
    /// use headwater::{Broker, Start, TypedEvent, codec::Utf8};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// broker.topic("orders").create()?.typed(Utf8).producer()?.send(&"paid 19.90".to_owned())?;
    /// let consumer = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// let mut billing = consumer.typed::<String, _>(Utf8);
    /// let Some(TypedEvent::Assigned(partitions)) = billing.poll_event(Duration::ZERO)? else { panic!("it is new") };
    /// assert_eq!((partitions[0].0.to_string(), partitions[0].1), ("orders-0".to_owned(), 0));
    /// let Some(TypedEvent::Records(batch)) = billing.poll_event(Duration::ZERO)? else { panic!("one is there") };
    /// assert_eq!(batch.iter().next().expect("a record")?.into_value().as_deref(), Some("paid 19.90"));
    /// batch.commit()?;
    /// assert!(billing.poll_event(Duration::ZERO)?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Consumer::poll`].
    pub fn poll_event(&mut self, timeout: Duration) -> Result<Option<TypedEvent<'_, T, C>>> {
        let Self { consumer, coder } = self;
        Ok(consumer.poll_event(timeout)?.map(|event| TypedEvent::new(event, coder)))
    }

    /// As [`poll_event`](Self::poll_event) without an end to the waiting, for tasks of any runtime. Cancel-safe.
    ///
    /// # Errors
    /// As [`Consumer::poll`].
    pub async fn poll_event_async(&mut self) -> Result<TypedEvent<'_, T, C>> {
        let Self { consumer, coder } = self;
        Ok(TypedEvent::new(consumer.poll_event_async().await?, coder))
    }

    /// The consumer without its type: positions, seeking, lag, and whatever else it can do.
    pub fn untyped(&mut self) -> &mut Consumer {
        &mut self.consumer
    }

    /// The consumer, which has no type any more.
    pub fn into_untyped(self) -> Consumer {
        self.consumer
    }
}

impl<T, C> fmt::Debug for TypedConsumer<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedConsumer").field("consumer", &self.consumer).field("type", &type_name::<T>()).finish()
    }
}

/// What [`TypedConsumer::poll_event`] tells: an [`Event`] whose records have a type.
#[non_exhaustive]
#[must_use = "what is not looked at was polled in vain"]
pub enum TypedEvent<'a, T, C> {
    /// As [`Event::Records`].
    Records(TypedBatch<'a, T, C>),
    /// As [`Event::Assigned`].
    Assigned(Vec<(TopicPartition, Offset)>),
    /// As [`Event::Revoked`].
    Revoked(Revoked),
    /// As [`Event::Lost`].
    Lost(Vec<TopicPartition>),
    /// As [`Event::Unopened`].
    Unopened {
        /// The topic.
        topic: TopicName,
        /// Why.
        error: Error,
    },
}

impl<'a, T, C> TypedEvent<'a, T, C> {
    fn new(event: Event<'a>, coder: &'a Coder<T, C>) -> Self {
        match event {
            Event::Records(batch) => Self::Records(TypedBatch { batch, coder }),
            Event::Assigned(partitions) => Self::Assigned(partitions),
            Event::Revoked(revoked) => Self::Revoked(revoked),
            Event::Lost(partitions) => Self::Lost(partitions),
            Event::Unopened { topic, error } => Self::Unopened { topic, error },
        }
    }
}

impl<T, C> fmt::Debug for TypedEvent<'_, T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Records(batch) => f.debug_tuple("Records").field(batch).finish(),
            Self::Assigned(partitions) => f.debug_tuple("Assigned").field(partitions).finish(),
            Self::Revoked(revoked) => f.debug_tuple("Revoked").field(revoked).finish(),
            Self::Lost(partitions) => f.debug_tuple("Lost").field(partitions).finish(),
            Self::Unopened { topic, error } => {
                f.debug_struct("Unopened").field("topic", topic).field("error", error).finish()
            }
        }
    }
}

/// Records on loan from the log, each decoded when it is looked at.
///
/// [`commit`](Self::commit) it when the work is done; dropping it commits nothing.
#[must_use = "what is not looked at was polled in vain"]
pub struct TypedBatch<'a, T, C> {
    batch: Batch<'a>,
    coder: &'a Coder<T, C>,
}

impl<'a, T, C: Codec<T>> TypedBatch<'a, T, C> {
    /// The records, partition by partition and in order within each. Each walk over them decodes anew.
    pub fn iter(&self) -> TypedRecords<'_, T, C> {
        TypedRecords { records: self.batch.iter(), coder: self.coder }
    }

    /// Tells the group that these records, and all before them in their partitions, are done with; see
    /// [`Batch::commit`]. That includes those that did not decode.
    ///
    /// # Errors
    /// As [`Batch::commit`].
    pub fn commit(self) -> Result<()> {
        self.batch.commit()
    }

    /// As [`commit`](Self::commit), for tasks. Cancelling it may leave the commit noted or not.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub async fn commit_async(self) -> Result<()> {
        self.batch.commit_async().await
    }

    /// The batch without its type.
    pub fn untyped(&self) -> &Batch<'a> {
        &self.batch
    }

    /// The same for good: to commit it with an atomic batch, say.
    pub fn into_untyped(self) -> Batch<'a> {
        self.batch
    }
}

impl<'b, T, C: Codec<T>> IntoIterator for &'b TypedBatch<'_, T, C> {
    type Item = Result<TypedConsumerRecord<'b, T>, DecodeError<'b>>;
    type IntoIter = TypedRecords<'b, T, C>;

    fn into_iter(self) -> TypedRecords<'b, T, C> {
        self.iter()
    }
}

impl<T, C> fmt::Debug for TypedBatch<'_, T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedBatch").field("batch", &self.batch).field("type", &type_name::<T>()).finish()
    }
}

/// The records of a [`TypedBatch`].
pub struct TypedRecords<'a, T, C> {
    records: Records<'a>,
    coder: &'a Coder<T, C>,
}

impl<'a, T, C: Codec<T>> Iterator for TypedRecords<'a, T, C> {
    type Item = Result<TypedConsumerRecord<'a, T>, DecodeError<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        let record = self.records.next()?;
        Some(decode(record, &*self.coder.codec))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.records.size_hint()
    }
}

impl<T, C: Codec<T>> ExactSizeIterator for TypedRecords<'_, T, C> {}

impl<T, C> fmt::Debug for TypedRecords<'_, T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedRecords").field("records", &self.records).field("type", &type_name::<T>()).finish()
    }
}

fn decode<'a, T>(
    record: ConsumerRecord<'a>,
    codec: &impl Codec<T>,
) -> Result<TypedConsumerRecord<'a, T>, DecodeError<'a>> {
    if record.is_tombstone() {
        return Ok(TypedConsumerRecord { record, value: None });
    }
    match codec.decode(record.value()) {
        Ok(value) => Ok(TypedConsumerRecord { record, value: Some(value) }),
        Err(error) => {
            let what = format!(
                "offset {} of {}-{} is no value of type {}",
                record.offset(),
                record.topic(),
                record.partition(),
                type_name::<T>()
            );
            Err(DecodeError { record, error: Error::Codec { what, reason: error.to_string() }.into() })
        }
    }
}

/// A record and its value. It leads to the [`ConsumerRecord`]: key, headers, timestamp, offset, topic, partition.
#[derive(Clone, Copy, Debug)]
pub struct TypedConsumerRecord<'a, T> {
    record: ConsumerRecord<'a>,
    value: Option<T>,
}

impl<'a, T> TypedConsumerRecord<'a, T> {
    /// The value; `None` for a tombstone.
    pub fn value(&self) -> Option<&T> {
        self.value.as_ref()
    }

    /// The value to be kept; `None` for a tombstone.
    pub fn into_value(self) -> Option<T> {
        self.value
    }

    /// The record without its type, its value as bytes.
    pub fn untyped(&self) -> ConsumerRecord<'a> {
        self.record
    }
}

impl<'a, T> Deref for TypedConsumerRecord<'a, T> {
    type Target = ConsumerRecord<'a>;

    fn deref(&self) -> &ConsumerRecord<'a> {
        &self.record
    }
}

/// A record whose bytes are no value of the type that was asked for, and what the codec said.
///
/// Converts into [`Error`] with `?` where the record is not wanted. It borrows from the batch, so in a function that
/// returns `Box<dyn std::error::Error>` write `.map_err(Error::from)?`.
#[derive(Clone, Debug)]
pub struct DecodeError<'a> {
    /// The record as it lies in the log.
    pub record: ConsumerRecord<'a>,
    /// An [`Error::Codec`] that names topic, partition and offset.
    pub error: Box<Error>,
}

impl fmt::Display for DecodeError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl std::error::Error for DecodeError<'_> {}

impl From<DecodeError<'_>> for Error {
    fn from(refused: DecodeError<'_>) -> Self {
        *refused.error
    }
}
