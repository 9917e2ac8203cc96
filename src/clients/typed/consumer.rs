//! The typed consumer: decodes record values and reports the records that fail to decode.

use std::any::type_name;
use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use crate::clients::consumer::{Batch, Consumer, ConsumerRecord, Event, Records, Revoked};
use crate::clients::typed::Coder;
use crate::common::codec::{Codec, decode_failed};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicName, TopicPartition};

/// A [`Consumer`] that decodes record values as `T`. Positions, groups and commits work as for the untyped consumer.
///
/// A record that fails to decode does not fail the poll. The batch yields a [`DecodeError`] in its place, which
/// contains the raw record. You can skip it, forward its bytes to another topic, or return the error without
/// committing. No later commit covers a batch that was dropped in that way; see [`Batch`].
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
///             Err(refused) => { strange.produce(Record::new(refused.record.value()))?; }
///         }
///     }
///     batch.commit()?;
/// }
/// assert_eq!(paid, ["paid 19.90", "paid 7.00"]);
/// # Ok(())
/// # }
/// ```
pub struct TypedConsumer<T, C> {
    pub(super) consumer: Consumer,
    pub(super) coder: Coder<T, C>,
}

impl<T, C: Codec<T>> TypedConsumer<T, C> {
    pub(super) fn new(consumer: Consumer, coder: Coder<T, C>) -> Self {
        Self { consumer, coder }
    }

    /// Returns the next batch of records, blocking for up to `timeout` if none are available. Returns `None` on
    /// timeout. Records are decoded lazily, during iteration.
    ///
    /// # Errors
    /// Returns the same errors as [`Consumer::poll`].
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<TypedBatch<'_, T, C>>> {
        let Self { consumer, coder } = self;
        Ok(consumer.poll(timeout)?.map(|batch| TypedBatch { batch, coder }))
    }

    /// Waits asynchronously for the next batch of records. This is [`poll`](Self::poll) without a timeout. It is
    /// cancel-safe and works on any async runtime.
    ///
    /// # Errors
    /// Returns the same errors as [`Consumer::poll`].
    pub async fn poll_async(&mut self) -> Result<TypedBatch<'_, T, C>> {
        let Self { consumer, coder } = self;
        Ok(TypedBatch { batch: consumer.poll_async().await?, coder })
    }

    /// Returns the next event, blocking for up to `timeout` if there is none. Besides records, events report assignment
    /// changes and topics that cannot be opened; see [`Consumer::poll_event`].
    ///
    /// ```
    /// use headwater::{Broker, Start, TypedEvent, codec::Utf8};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// broker.topic("orders").create()?.typed(Utf8).producer()?.send(&"paid 19.90".to_owned())?;
    /// let consumer = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// let mut billing = consumer.typed::<String, _>(Utf8);
    /// let Some(TypedEvent::Assigned(partitions)) = billing.poll_event(Duration::ZERO)? else { panic!("no event") };
    /// assert_eq!((partitions[0].0.to_string(), partitions[0].1), ("orders-0".to_owned(), 0));
    /// let Some(TypedEvent::Records(batch)) = billing.poll_event(Duration::ZERO)? else { panic!("no records") };
    /// assert_eq!(batch.iter().next().expect("a record")?.into_value().as_deref(), Some("paid 19.90"));
    /// batch.commit()?;
    /// assert!(billing.poll_event(Duration::ZERO)?.is_none());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Consumer::poll`].
    pub fn poll_event(&mut self, timeout: Duration) -> Result<Option<TypedEvent<'_, T, C>>> {
        let Self { consumer, coder } = self;
        Ok(consumer.poll_event(timeout)?.map(|event| TypedEvent::new(event, coder)))
    }

    /// Waits asynchronously for the next event. This is [`poll_event`](Self::poll_event) without a timeout. It is
    /// cancel-safe and works on any async runtime.
    ///
    /// # Errors
    /// Returns the same errors as [`Consumer::poll`].
    pub async fn poll_event_async(&mut self) -> Result<TypedEvent<'_, T, C>> {
        let Self { consumer, coder } = self;
        Ok(TypedEvent::new(consumer.poll_event_async().await?, coder))
    }

    /// Returns the underlying untyped consumer, for example to seek or to read positions and lag.
    pub fn untyped(&mut self) -> &mut Consumer {
        &mut self.consumer
    }

    /// Converts this consumer back into an untyped one.
    pub fn into_untyped(self) -> Consumer {
        self.consumer
    }
}

impl<T, C> fmt::Debug for TypedConsumer<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedConsumer").field("consumer", &self.consumer).field("type", &type_name::<T>()).finish()
    }
}

/// An event returned by [`TypedConsumer::poll_event`]: an [`Event`] with typed records.
#[non_exhaustive]
#[must_use = "an event is returned only once and may contain records"]
pub enum TypedEvent<'a, T, C> {
    /// A batch of typed records; see [`Event::Records`].
    Records(TypedBatch<'a, T, C>),
    /// Newly assigned partitions with their start offsets; see [`Event::Assigned`].
    Assigned(Vec<(TopicPartition, Offset)>),
    /// Partitions that the group is reassigning to another member; see [`Event::Revoked`].
    Revoked(Revoked),
    /// Partitions that the consumer no longer owns; see [`Event::Lost`].
    Lost(Vec<TopicPartition>),
    /// A matching topic that cannot be opened; see [`Event::Unopened`].
    #[doc(alias = "TopicUnavailable")]
    Unopened {
        /// The name of the unavailable topic.
        topic: TopicName,
        /// The error from opening the topic.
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

/// The records returned by one typed poll. They borrow from the log and are decoded during iteration.
///
/// Call [`commit`](Self::commit) after processing them, [`mark_processed`](Self::mark_processed) to commit them later, or
/// [`rewind`](Self::rewind) to receive them again. As with a [`Batch`], no commit covers them if you drop the batch.
#[must_use = "the consumer has advanced past these records; call `commit`, `mark_processed` or `rewind`"]
pub struct TypedBatch<'a, T, C> {
    batch: Batch<'a>,
    coder: &'a Coder<T, C>,
}

impl<'a, T, C: Codec<T>> TypedBatch<'a, T, C> {
    /// Returns an iterator that decodes the records, grouped by partition and in offset order within each partition.
    /// Each iteration decodes them again.
    pub fn iter(&self) -> TypedRecords<'_, T, C> {
        TypedRecords { records: self.batch.iter(), coder: self.coder }
    }

    /// Decodes the records like [`iter`](Self::iter), but with errors that borrow nothing, so `?` works with `anyhow`.
    pub fn records(&self) -> impl ExactSizeIterator<Item = Result<TypedConsumerRecord<'_, T>>> {
        self.iter().map(|record| record.map_err(Error::from))
    }

    /// Marks the records as processed without committing them; see [`Batch::mark_processed`].
    pub fn mark_processed(self) {
        self.batch.mark_processed();
    }

    /// Commits the offsets after this batch. That also covers the records that failed to decode. See [`Batch::commit`].
    ///
    /// # Errors
    /// Returns the same errors as [`Batch::commit`].
    pub fn commit(self) -> Result<()> {
        self.batch.commit()
    }

    /// Commits the batch asynchronously; see [`commit`](Self::commit). If the future is cancelled, the commit may or
    /// may not take effect.
    ///
    /// # Errors
    /// Returns the same errors as [`commit`](Self::commit).
    pub async fn commit_async(self) -> Result<()> {
        self.batch.commit_async().await
    }

    /// Moves the consumer back to the start of this batch, so that the next polls return its records again; see
    /// [`Batch::rewind`].
    pub fn rewind(self) {
        self.batch.rewind();
    }

    /// Returns the underlying untyped batch.
    pub fn untyped(&self) -> &Batch<'a> {
        &self.batch
    }

    /// Converts this batch into an untyped one, for example to commit it together with an atomic batch.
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

/// An iterator that decodes the records of a [`TypedBatch`].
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
            let error = decode_failed::<T>(record.topic(), record.partition(), record.offset(), &error);
            Err(DecodeError { record, error: error.into() })
        }
    }
}

/// A consumed record with its decoded value. Dereferences to [`ConsumerRecord`] for the key, headers, timestamp,
/// offset, topic and partition.
#[derive(Clone, Copy, Debug)]
pub struct TypedConsumerRecord<'a, T> {
    record: ConsumerRecord<'a>,
    value: Option<T>,
}

impl<'a, T> TypedConsumerRecord<'a, T> {
    /// Returns the decoded value, or `None` for a tombstone.
    pub fn value(&self) -> Option<&T> {
        self.value.as_ref()
    }

    /// Consumes the record and returns the decoded value, or `None` for a tombstone.
    pub fn into_value(self) -> Option<T> {
        self.value
    }

    /// Returns the untyped record, whose value is the raw bytes.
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

/// A record that could not be decoded as the requested type, with the codec's error.
///
/// `?` converts it into [`Error`], dropping the record. It borrows from the batch, so use [`TypedBatch::records`] in
/// a function that returns `Box<dyn std::error::Error>`.
#[derive(Clone, Debug)]
pub struct DecodeError<'a> {
    /// The raw record.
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
