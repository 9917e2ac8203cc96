//! Typed topics: a [`Codec`] converts between the application's values and record bytes.
//!
//! The log stores no type information, so the code that opens a topic chooses the type, and any record may fail to
//! decode. Such a record is returned as an error with its bytes and offset. It is never skipped silently.

pub(crate) mod producer;
pub(crate) mod consumer;
#[cfg(feature = "stream")]
pub(crate) mod stream;

use std::any::type_name;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

pub use consumer::{DecodeError, TypedBatch, TypedConsumer, TypedConsumerRecord, TypedEvent, TypedRecords};
pub use producer::{TypedProducer, TypedRecord};

use crate::broker::topic::handle::Topic;
use crate::clients::consumer::{Consumer, ConsumerBuilder};
use crate::clients::producer::{Producer, ProducerBuilder};
use crate::common::codec::Codec;
use crate::common::config::Start;
use crate::common::error::Result;

/// A view of a topic that encodes and decodes its values as `T`.
///
/// The handle is cheap to clone and can be used from any thread. The topic itself stores only bytes and does not check
/// the type, so typed and untyped clients can share it.
///
/// ```
/// use headwater::{Broker, Error, Record, Start, TypedRecord, codec::Utf8};
/// # use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let topic = broker.topic("orders").open_or_create()?;
/// let orders = topic.typed::<String, _>(Utf8);
/// let mut producer = orders.producer()?;
/// producer.send_keyed("customer-9", &"paid 19.90".to_owned())?;
/// producer.send(TypedRecord::tombstone("customer-9"))?;
/// topic.producer()?.produce(Record::new(b"\xff\xff"))?; // an untyped producer writes invalid UTF-8
///
/// let mut consumer = orders.consumer(Start::Earliest)?;
/// let batch = consumer.poll(Duration::ZERO)?.expect("three records");
/// let records: Vec<_> = batch.iter().collect();
/// let [Ok(paid), Ok(gone), Err(strange)] = &records[..] else { panic!("{records:?}") };
/// assert_eq!((paid.key(), paid.value().map(String::as_str)), (Some(&b"customer-9"[..]), Some("paid 19.90")));
/// assert_eq!(gone.value(), None); // a tombstone
/// assert_eq!((strange.record.offset(), strange.record.value()), (2, &b"\xff\xff"[..]));
/// assert!(matches!(&*strange.error, Error::Codec { .. }));
/// # Ok(())
/// # }
/// ```
pub struct TypedTopic<T, C> {
    topic: Topic,
    coder: Coder<T, C>,
}

impl Topic {
    /// Returns a view of this topic with values of type `T`. Existing records are not checked; decoding errors appear
    /// when they are read.
    pub fn typed<T, C: Codec<T>>(&self, codec: C) -> TypedTopic<T, C> {
        TypedTopic { topic: self.clone(), coder: Coder::new(codec) }
    }
}

impl Producer {
    /// Converts this producer into one that sends values of type `T`, keeping its settings.
    ///
    /// ```
    /// use headwater::{Acks, Broker, codec::Bytes};
    /// # fn main() -> headwater::Result<()> {
    /// let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?;
    /// let mut producer = ticks.producer_builder().acks(Acks::Appended).build()?.typed(Bytes);
    /// assert_eq!(producer.send(&vec![1, 2])?.offset, 0);
    /// # Ok(())
    /// # }
    /// ```
    pub fn typed<T, C: Codec<T>>(self, codec: C) -> TypedProducer<T, C> {
        TypedProducer::new(self, Coder::new(codec))
    }
}

impl Consumer {
    /// Converts this consumer into one that reads values of type `T`, keeping its group, positions and settings.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start, codec::Utf8};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// # broker.topic("orders").open_or_create()?.producer()?.produce(Record::new(b"paid 19.90"))?;
    /// let consumer = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// let mut billing = consumer.typed::<String, _>(Utf8);
    /// while let Some(batch) = billing.poll(Duration::ZERO)? {
    ///     for record in &batch {
    ///         assert_eq!(record?.value().map(String::as_str), Some("paid 19.90")); // `?` stops at a decoding error
    ///     }
    ///     batch.commit()?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn typed<T, C: Codec<T>>(self, codec: C) -> TypedConsumer<T, C> {
        TypedConsumer::new(self, Coder::new(codec))
    }
}

impl<T, C: Codec<T>> TypedTopic<T, C> {
    /// Creates a typed producer with the default settings; see [`Topic::producer`].
    ///
    /// # Errors
    /// Returns the same errors as [`ProducerBuilder::build`].
    pub fn producer(&self) -> Result<TypedProducer<T, C>> {
        self.producer_with(|builder| builder)
    }

    /// Creates a typed producer, calling `set` to configure the builder.
    ///
    /// ```
    /// use headwater::{Acks, Broker, codec::Utf8};
    /// # fn main() -> headwater::Result<()> {
    /// let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?.typed(Utf8);
    /// let mut producer = ticks.producer_with(|builder| builder.acks(Acks::Appended))?;
    /// producer.send(&"101.5".to_owned())?;
    /// let refusal = ticks.producer_with(|builder| builder.batch_bytes(10)).unwrap_err();
    /// assert_eq!(refusal.kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`ProducerBuilder::build`].
    pub fn producer_with(&self, set: impl FnOnce(ProducerBuilder) -> ProducerBuilder) -> Result<TypedProducer<T, C>> {
        let producer = set(self.topic.producer_builder()).build()?;
        Ok(TypedProducer::new(producer, self.coder.clone()))
    }

    /// Creates a typed consumer without a group; see [`Topic::consumer`]. For a consumer in a group, use
    /// [`Consumer::typed`].
    ///
    /// # Errors
    /// Returns the same errors as [`ConsumerBuilder::build`].
    pub fn consumer(&self, start: Start) -> Result<TypedConsumer<T, C>> {
        self.consumer_with(start, |builder| builder)
    }

    /// Creates a typed consumer without a group, calling `set` to configure the builder.
    ///
    /// # Errors
    /// Returns the same errors as [`ConsumerBuilder::build`].
    pub fn consumer_with(
        &self,
        start: Start,
        set: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    ) -> Result<TypedConsumer<T, C>> {
        let consumer = set(self.topic.consumer(start)).build()?;
        Ok(TypedConsumer::new(consumer, self.coder.clone()))
    }

    /// Creates a consumer asynchronously; see [`consumer`](Self::consumer). This method is cancel-safe. For other
    /// settings, use [`ConsumerBuilder::build_async`] and [`Consumer::typed`].
    ///
    /// # Errors
    /// Returns the same errors as [`ConsumerBuilder::build`].
    pub async fn consumer_async(&self, start: Start) -> Result<TypedConsumer<T, C>> {
        Ok(TypedConsumer::new(self.topic.consumer(start).build_async().await?, self.coder.clone()))
    }

    /// Returns the underlying untyped topic.
    pub fn untyped(&self) -> &Topic {
        &self.topic
    }
}

impl<T, C> Clone for TypedTopic<T, C> {
    fn clone(&self) -> Self {
        Self { topic: self.topic.clone(), coder: self.coder.clone() }
    }
}

impl<T, C> fmt::Debug for TypedTopic<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedTopic").field("topic", &self.topic).field("type", &type_name::<T>()).finish()
    }
}

/// A shared codec, tagged with its value type.
struct Coder<T, C> {
    codec: Arc<C>,
    /// Marker for the value type. It uses `fn(T) -> T` so that this struct is `Send` and `Sync` even if `T` is not; no
    /// `T` is stored.
    values: PhantomData<fn(T) -> T>,
}

impl<T, C> Coder<T, C> {
    fn new(codec: C) -> Self {
        Self { codec: Arc::new(codec), values: PhantomData }
    }
}

impl<T, C> Clone for Coder<T, C> {
    fn clone(&self) -> Self {
        Self { codec: Arc::clone(&self.codec), values: PhantomData }
    }
}
