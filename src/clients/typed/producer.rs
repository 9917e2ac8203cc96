//! The typed producer: encodes values and sends them.

use std::any::type_name;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use crate::clients::producer::atomic::AtomicBatch;
use crate::clients::producer::{Producer, RecordMetadata, SendBatchError, SendFuture};
use crate::clients::typed::Coder;
use crate::common::codec::{Codec, encode_checked, encode_failed};
use crate::common::config::Acks;
use crate::common::error::Result;
use crate::common::record::Record;
use crate::common::types::{PartitionId, Timestamp};

/// A record to send, made of a borrowed value of type `T` and the optional key, headers, timestamp and partition of a
/// [`Record`].
///
/// The send methods also accept a plain `&value`, which converts into a `TypedRecord`.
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
    /// The record's fields other than the value.
    rest: Record<'a>,
}

impl<'a, T> TypedRecord<'a, T> {
    /// Creates a record with this value and no key. Its timestamp defaults to the time of sending.
    pub fn new(value: &'a T) -> Self {
        Self { value: Some(value), rest: Record::new(&[]) }
    }

    /// Creates a tombstone: a record without a value, which marks `key` as deleted.
    pub fn tombstone<K: AsRef<[u8]> + ?Sized>(key: &'a K) -> Self {
        Self { value: None, rest: Record::tombstone(key) }
    }

    /// Sets the key; see [`Record::key`].
    pub fn key<K: AsRef<[u8]> + ?Sized>(mut self, key: &'a K) -> Self {
        self.rest = self.rest.key(key);
        self
    }

    /// Adds a header; see [`Record::header`].
    pub fn header<V: AsRef<[u8]> + ?Sized>(mut self, name: &'a str, value: &'a V) -> Self {
        self.rest = self.rest.header(name, value);
        self
    }

    /// Sets the timestamp; see [`Record::timestamp`].
    pub fn timestamp(mut self, timestamp: impl Into<Timestamp>) -> Self {
        self.rest = self.rest.timestamp(timestamp);
        self
    }

    /// Sets the partition explicitly; see [`Record::partition`].
    pub fn partition(mut self, partition: PartitionId) -> Self {
        self.rest = self.rest.partition(partition);
        self
    }

    /// Builds the untyped record with `bytes` as its encoded value.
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

/// A [`Producer`] that encodes and sends values of type `T`.
///
/// Values are only borrowed, so the caller still has the value after a failed send.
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
    /// The encoding buffer, reused between sends.
    bytes: Vec<u8>,
    /// The argument of `check_round_trip`, if that was called.
    checks_round_trip: Option<bool>,
    has_encoded: bool,
}

/// The maximum capacity, in bytes, that a typed producer's buffer for encoded values keeps between sends.
const BYTES_KEPT: usize = 256 << 10;

impl<T, C: Codec<T>> TypedProducer<T, C> {
    pub(super) fn new(producer: Producer, coder: Coder<T, C>) -> Self {
        Self { producer, coder, bytes: Vec::new(), checks_round_trip: None, has_encoded: false }
    }

    /// Sets whether the producer decodes every value before it sends it, or none. A value that cannot be read back fails with
    /// [`Error::Codec`](crate::Error::Codec).
    ///
    /// By default, the producer runs [`Codec::check`], which `Json` and `Postcard` implement. A release build checks
    /// the first value, and each that is sent alone and waits for an fsync. A debug build checks all of them.
    #[must_use]
    pub fn check_round_trip(mut self, checks: bool) -> Self {
        self.checks_round_trip = Some(checks);
        self
    }

    /// Encodes and sends one value, and blocks until it is as durable as the producer's acks require.
    ///
    /// # Errors
    /// Returns [`Error::Codec`](crate::Error::Codec) if the value cannot be encoded, and the errors of [`Producer::produce`].
    pub fn send<'a>(&mut self, record: impl Into<TypedRecord<'a, T>>) -> Result<RecordMetadata>
    where
        T: 'a,
    {
        let record = record.into();
        let bytes = self.encode(&record, SendKind::Single)?;
        self.producer.produce(record.with_bytes(bytes.map(|range| &self.bytes[range])))
    }

    /// Sends one value with a key. Shorthand for `send(TypedRecord::new(value).key(key))`.
    ///
    /// # Errors
    /// Returns the same errors as [`send`](Self::send).
    pub fn send_keyed<K: AsRef<[u8]> + ?Sized>(&mut self, key: &K, value: &T) -> Result<RecordMetadata> {
        self.send(TypedRecord::new(value).key(key))
    }

    /// Encodes a value, adds it to the current batch and returns a [`SendFuture`] without waiting for the
    /// acknowledgement; see [`Producer::produce_nowait`].
    ///
    /// # Errors
    /// Returns the errors of [`send`](Self::send) if the record is rejected immediately. The future reports later
    /// failures, with the record in encoded form.
    pub fn send_nowait<'a>(&mut self, record: impl Into<TypedRecord<'a, T>>) -> Result<SendFuture>
    where
        T: 'a,
    {
        let record = record.into();
        let bytes = self.encode(&record, SendKind::Batched)?;
        self.producer.produce_nowait(record.with_bytes(bytes.map(|range| &self.bytes[range])))
    }

    /// Sends one value with a key without waiting; see [`send_nowait`](Self::send_nowait).
    ///
    /// # Errors
    /// Returns the same errors as [`send_nowait`](Self::send_nowait).
    pub fn send_keyed_nowait<K: AsRef<[u8]> + ?Sized>(&mut self, key: &K, value: &T) -> Result<SendFuture> {
        self.send_nowait(TypedRecord::new(value).key(key))
    }

    /// Sends several values and blocks until they are as durable as the producer's acks require; see
    /// [`Producer::send_batch`]. All values are encoded before any is sent.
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
    /// [`SendBatchError`] lists the values that were appended and gives the error for the rest. After [`Error::Codec`](crate::Error::Codec),
    /// none was appended.
    pub fn send_batch<'a, R: Into<TypedRecord<'a, T>>>(
        &mut self,
        records: impl IntoIterator<Item = R>,
    ) -> Result<Vec<RecordMetadata>, SendBatchError>
    where
        T: 'a,
    {
        let (producer, records) = self.encode_all(records)?;
        producer.send_batch(&records)
    }

    /// Encodes and sends one value asynchronously; see [`Producer::send_async`], also for the effect of cancelling.
    ///
    /// # Errors
    /// Returns the same errors as [`send`](Self::send).
    pub async fn send_async<'a>(&mut self, record: impl Into<TypedRecord<'a, T>>) -> Result<RecordMetadata>
    where
        T: 'a,
    {
        let record = record.into();
        let bytes = self.encode(&record, SendKind::Single)?;
        self.producer.send_async(record.with_bytes(bytes.map(|range| &self.bytes[range]))).await
    }

    /// Sends one value with a key asynchronously. Shorthand for `send_async(TypedRecord::new(value).key(key))`.
    ///
    /// # Errors
    /// Returns the same errors as [`send`](Self::send).
    pub async fn send_keyed_async<K: AsRef<[u8]> + ?Sized>(&mut self, key: &K, value: &T) -> Result<RecordMetadata> {
        self.send_async(TypedRecord::new(value).key(key)).await
    }

    /// Encodes and sends several values asynchronously; see [`Producer::send_batch_async`], also for the effect of
    /// cancelling. The values are encoded by this call, and sent when the future is polled.
    ///
    /// # Errors
    /// Returns the same errors as [`send_batch`](Self::send_batch).
    pub fn send_batch_async<'s, 'a: 's, R: Into<TypedRecord<'a, T>>>(
        &'s mut self,
        records: impl IntoIterator<Item = R>,
    ) -> impl Future<Output = Result<Vec<RecordMetadata>, SendBatchError>>
    where
        T: 'a,
    {
        // The future does not hold the iterator, whose closures would keep the compiler from proving that it is `Send`.
        let encoded = self.encode_all(records);
        async move {
            let (producer, records) = encoded?;
            producer.send_batch_async(&records).await
        }
    }

    /// Flushes asynchronously; see [`Producer::flush_async`]. This method is cancel-safe.
    ///
    /// # Errors
    /// Returns the same errors as [`Producer::flush`].
    pub async fn flush_async(&mut self) -> Result<()> {
        self.producer.flush_async().await
    }

    /// Flushes asynchronously and closes the producer; see [`Producer::close_async`].
    ///
    /// # Errors
    /// Returns the same errors as [`Producer::flush`].
    pub async fn close_async(self) -> Result<()> {
        self.producer.close_async().await
    }

    /// Sends all buffered records and blocks until every record sent so far is as durable as the producer's acks
    /// require.
    ///
    /// # Errors
    /// Returns the same errors as [`Producer::flush`].
    pub fn flush(&mut self) -> Result<()> {
        self.producer.flush()
    }

    /// Flushes with a timeout and closes the producer. Dropping a producer also sends its buffered records, but does
    /// not wait for them.
    ///
    /// # Errors
    /// Returns the same errors as [`Producer::close`].
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.producer.close(timeout)
    }

    /// Returns the underlying untyped producer. Records sent through it bypass the codec.
    pub fn untyped(&mut self) -> &mut Producer {
        &mut self.producer
    }

    /// Encodes the record's value into the producer's reusable buffer, replacing its contents. Returns the value's byte
    /// range in that buffer, or `None` for a tombstone.
    fn encode(&mut self, record: &TypedRecord<'_, T>, send: SendKind) -> Result<Option<Range<usize>>> {
        self.clear();
        self.append(record, send)
    }

    /// Encodes the records' values into the producer's reusable buffer. Returns the untyped producer and records.
    fn encode_all<'s, 'a: 's, R: Into<TypedRecord<'a, T>>>(
        &'s mut self,
        records: impl IntoIterator<Item = R>,
    ) -> Result<(&'s mut Producer, Vec<Record<'s>>), SendBatchError>
    where
        T: 'a,
    {
        let records: Vec<TypedRecord<'a, T>> = records.into_iter().map(Into::into).collect();
        self.clear();
        let places: Result<Vec<_>> = records.iter().map(|record| self.append(record, SendKind::Batched)).collect();
        let places = places.map_err(|error| SendBatchError { sent: vec![None; records.len()], error: error.into() })?;
        let bytes = |place: Option<Range<usize>>| place.map(|place| &self.bytes[place]);
        let records = records.iter().zip(places).map(|(record, place)| record.with_bytes(bytes(place)));
        let records = records.collect();
        Ok((&mut self.producer, records))
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(BYTES_KEPT);
    }

    fn append(&mut self, record: &TypedRecord<'_, T>, send: SendKind) -> Result<Option<Range<usize>>> {
        let Some(value) = record.value else { return Ok(None) };
        let start = self.bytes.len();
        let codec = &*self.coder.codec;
        let is_cheap = send == SendKind::Single && self.producer.acks() != Acks::Appended;
        let is_due = is_cheap || !self.has_encoded || cfg!(debug_assertions);
        let encoded = encode_checked(codec, value, &mut self.bytes, |bytes| match self.checks_round_trip {
            Some(true) => codec.decode(bytes).map(drop),
            None if is_due => codec.check(bytes),
            Some(false) | None => Ok(()),
        });
        encoded.map_err(|error| encode_failed::<T>(self.producer.topic().name(), &error))?;
        self.has_encoded = true;
        Ok(Some(start..self.bytes.len()))
    }
}

/// Whether a value has an acknowledgement to itself, beside which decoding it costs little.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SendKind {
    Single,
    Batched,
}

impl AtomicBatch {
    /// Encodes a value and copies it into the batch, like [`produce`](Self::produce).
    ///
    /// ```
    /// use headwater::{AtomicBatch, Broker, TypedRecord, codec::Utf8};
    /// let broker = Broker::in_memory()?;
    /// let mut accounts = broker.topic("accounts").create()?.typed(Utf8).producer()?;
    /// let mut transfer = AtomicBatch::new();
    /// transfer.produce_typed(&mut accounts, TypedRecord::new(&"-50".to_owned()).key("ada"))?;
    /// transfer.produce_typed(&mut accounts, TypedRecord::new(&"+50".to_owned()).key("bob"))?;
    /// transfer.send()?;
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Codec`](crate::Error::Codec) if the value cannot be encoded, and the causes that [`produce`](Self::produce) lists.
    pub fn produce_typed<'a, T: 'a, C: Codec<T>>(
        &mut self,
        producer: &mut TypedProducer<T, C>,
        record: impl Into<TypedRecord<'a, T>>,
    ) -> Result<PartitionId> {
        let record = record.into();
        let bytes = producer.encode(&record, SendKind::Batched)?;
        self.produce(&mut producer.producer, record.with_bytes(bytes.map(|range| &producer.bytes[range])))
    }
}

impl<T, C> Clone for TypedProducer<T, C> {
    /// Creates a producer with the same settings and its own, empty batches.
    fn clone(&self) -> Self {
        Self { producer: self.producer.clone(), coder: self.coder.clone(), bytes: Vec::new(), ..*self }
    }
}

impl<T, C> fmt::Debug for TypedProducer<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedProducer").field("producer", &self.producer).field("type", &type_name::<T>()).finish()
    }
}
