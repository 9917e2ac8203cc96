//! Values on their way in.

use std::any::type_name;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use crate::clients::producer::{Producer, RecordMetadata, SendBatchError, Ticket};
use crate::clients::typed::Coder;
use crate::common::codec::Codec;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{PartitionId, Timestamp};

/// A value on its way in, borrowed, with what a [`Record`] has besides.
///
/// A plain `&value` becomes one by itself.
///
/// ```
/// use headwater::{Broker, TypedRecord, codec::Utf8};
/// # fn main() -> headwater::Result<()> {
/// let orders = Broker::in_memory()?.topic("orders").open_or_create()?.typed::<String, _>(Utf8);
/// let paid = "paid 19.90".to_owned();
/// let mut producer = orders.producer()?;
/// producer.send(&paid)?;
/// producer.send(TypedRecord::new(&paid).key("customer-9").header("trace", b"4bf9"))?;
/// let refusal = producer.send(TypedRecord::new(&paid).partition(7)).unwrap_err();
/// assert_eq!(refusal.kind(), "unknown_partition");
/// # Ok(())
/// # }
/// ```
#[must_use = "a record does nothing until it is sent"]
pub struct TypedRecord<'a, T> {
    value: Option<&'a T>,
    /// All but the value.
    rest: Record<'a>,
}

impl<'a, T> TypedRecord<'a, T> {
    /// A record with this value, without a key, stamped with the time of sending.
    pub fn new(value: &'a T) -> Self {
        Self { value: Some(value), rest: Record::new(&[]) }
    }

    /// A record that says that nothing holds for `key` any longer: it has no value.
    pub fn tombstone<K: AsRef<[u8]> + ?Sized>(key: &'a K) -> Self {
        Self { value: None, rest: Record::tombstone(key) }
    }

    /// As [`Record::key`].
    pub fn key<K: AsRef<[u8]> + ?Sized>(mut self, key: &'a K) -> Self {
        self.rest = self.rest.key(key);
        self
    }

    /// As [`Record::header`].
    pub fn header<V: AsRef<[u8]> + ?Sized>(mut self, name: &'a str, value: &'a V) -> Self {
        self.rest = self.rest.header(name, value);
        self
    }

    /// As [`Record::timestamp`].
    pub fn timestamp(mut self, timestamp: impl Into<Timestamp>) -> Self {
        self.rest = self.rest.timestamp(timestamp);
        self
    }

    /// As [`Record::partition`].
    pub fn partition(mut self, partition: PartitionId) -> Self {
        self.rest = self.rest.partition(partition);
        self
    }

    /// The record with its value as bytes.
    fn with_bytes<'b>(&self, bytes: Option<&'b [u8]>) -> Record<'b>
    where
        'a: 'b,
    {
        Record { value: bytes, ..self.rest.clone() }
    }
}

impl<'a, T> From<&'a T> for TypedRecord<'a, T> {
    fn from(value: &'a T) -> Self {
        Self::new(value)
    }
}

impl<T> Clone for TypedRecord<'_, T> {
    fn clone(&self) -> Self {
        Self { value: self.value, rest: self.rest.clone() }
    }
}

impl<T: fmt::Debug> fmt::Debug for TypedRecord<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedRecord")
            .field("key", &self.rest.key.map(<[u8]>::escape_ascii).map(|key| key.to_string()))
            .field("value", &self.value)
            .finish_non_exhaustive()
    }
}

/// Sends values to a topic, as a [`Producer`] sends bytes.
///
/// Values are only borrowed: a refused one is still the caller's.
///
/// ```
/// use headwater::{Broker, codec::Utf8};
/// # fn main() -> headwater::Result<()> {
/// let orders = Broker::in_memory()?.topic("orders").max_message_bytes(2048).open_or_create()?;
/// let mut producer = orders.typed::<String, _>(Utf8).producer()?;
/// assert_eq!(producer.send(&"paid 19.90".to_owned())?.offset, 0);
/// assert_eq!(producer.send_nowait(&"paid 7.00".to_owned())?.wait()?, 1);
/// assert_eq!(producer.send(&"x".repeat(4096)).unwrap_err().kind(), "record_too_large");
/// # Ok(())
/// # }
/// ```
pub struct TypedProducer<T, C> {
    producer: Producer,
    coder: Coder<T, C>,
    /// What values are encoded in, kept from one to the next.
    bytes: Vec<u8>,
}

/// A buffer that one large value has made larger than this is not kept.
const BYTES_KEPT: usize = 256 << 10;

impl<T, C: Codec<T>> TypedProducer<T, C> {
    pub(super) fn new(producer: Producer, coder: Coder<T, C>) -> Self {
        Self { producer, coder, bytes: Vec::new() }
    }

    /// Sends one value and waits until it is as safe as the acks say.
    ///
    /// # Errors
    /// [`Error::Codec`] if it cannot be encoded, and as [`Producer::send`].
    pub fn send<'a>(&mut self, record: impl Into<TypedRecord<'a, T>>) -> Result<RecordMetadata>
    where
        T: 'a,
    {
        let record = record.into();
        let bytes = self.encode(&record)?;
        self.producer.send(record.with_bytes(bytes.map(|range| &self.bytes[range]))).map_err(Error::from)
    }

    /// Sends one value with a key: `send(TypedRecord::new(value).key(key))`.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub fn send_keyed<K: AsRef<[u8]> + ?Sized>(&mut self, key: &K, value: &T) -> Result<RecordMetadata> {
        self.send(TypedRecord::new(value).key(key))
    }

    /// Takes one value to be sent with others, and returns at once with a ticket for it; see
    /// [`Producer::send_nowait`].
    ///
    /// # Errors
    /// As [`send`](Self::send) if it cannot be taken. What happens to it later the ticket tells, and gives back its
    /// bytes.
    pub fn send_nowait<'a>(&mut self, record: impl Into<TypedRecord<'a, T>>) -> Result<Ticket>
    where
        T: 'a,
    {
        let record = record.into();
        let bytes = self.encode(&record)?;
        self.producer.send_nowait(record.with_bytes(bytes.map(|range| &self.bytes[range]))).map_err(Error::from)
    }

    /// As [`send_nowait`](Self::send_nowait), with a key.
    ///
    /// # Errors
    /// As [`send_nowait`](Self::send_nowait).
    pub fn send_keyed_nowait<K: AsRef<[u8]> + ?Sized>(&mut self, key: &K, value: &T) -> Result<Ticket> {
        self.send_nowait(TypedRecord::new(value).key(key))
    }

    /// Sends many values at once and waits until they are as safe as the acks say; see [`Producer::send_batch`]. All
    /// are encoded before any is sent.
    ///
    /// ```
    /// use headwater::{Broker, TypedRecord, codec::Utf8};
    /// # fn main() -> headwater::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").open_or_create()?.typed::<String, _>(Utf8);
    /// let values = ["paid 19.90".to_owned(), "paid 7.00".to_owned()];
    /// let sent = orders.producer()?.send_batch(values.iter().map(|value| TypedRecord::new(value).key("customer-9")))?;
    /// assert_eq!(sent[1].offset, 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`SendBatchError`] says which values are in the log and why the others are not: with [`Error::Codec`] none is.
    pub fn send_batch<'a, R: Into<TypedRecord<'a, T>>>(
        &mut self,
        records: impl IntoIterator<Item = R>,
    ) -> Result<Vec<RecordMetadata>, SendBatchError>
    where
        T: 'a,
    {
        let records: Vec<TypedRecord<'a, T>> = records.into_iter().map(Into::into).collect();
        self.clear();
        let places: Result<Vec<_>> = records.iter().map(|record| self.append(record)).collect();
        let places = places.map_err(|error| SendBatchError { sent: vec![None; records.len()], error: error.into() })?;
        let bytes = |place: Option<Range<usize>>| place.map(|place| &self.bytes[place]);
        let records = records.iter().zip(places).map(|(record, place)| record.with_bytes(bytes(place)));
        self.producer.send_batch(&records.collect::<Vec<_>>())
    }

    /// Sends what is held back and waits until everything sent so far is as safe as the acks say.
    ///
    /// # Errors
    /// As [`Producer::flush`].
    pub fn flush(&mut self) -> Result<()> {
        self.producer.flush()
    }

    /// Flushes within `timeout` and ends the producer. Dropping it does the same without waiting.
    ///
    /// # Errors
    /// As [`Producer::close`].
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.producer.close(timeout)
    }

    /// The producer without its type, for whatever else it can do. What is sent through it is bytes.
    pub fn untyped(&mut self) -> &mut Producer {
        &mut self.producer
    }

    /// Where in `bytes` the value is, encoded alone; `None` for a tombstone.
    fn encode(&mut self, record: &TypedRecord<'_, T>) -> Result<Option<Range<usize>>> {
        self.clear();
        self.append(record)
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(BYTES_KEPT);
    }

    fn append(&mut self, record: &TypedRecord<'_, T>) -> Result<Option<Range<usize>>> {
        let Some(value) = record.value else { return Ok(None) };
        let start = self.bytes.len();
        match self.coder.codec.encode(value, &mut self.bytes) {
            Ok(()) => Ok(Some(start..self.bytes.len())),
            Err(error) => Err(Error::Codec {
                what: format!(
                    "a value of type {} cannot be encoded, so it was not sent to topic {}",
                    type_name::<T>(),
                    self.producer.topic().name()
                ),
                reason: error.to_string(),
            }),
        }
    }
}

impl<T, C> Clone for TypedProducer<T, C> {
    /// A producer with the same settings and batches of its own.
    fn clone(&self) -> Self {
        Self { producer: self.producer.clone(), coder: self.coder.clone(), bytes: Vec::new() }
    }
}

impl<T, C> fmt::Debug for TypedProducer<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedProducer").field("producer", &self.producer).field("type", &type_name::<T>()).finish()
    }
}
