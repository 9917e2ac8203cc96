//! A typed consumer as a `Stream` of owned, decoded records.

use std::any::type_name;
use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::stream::{FusedStream, Stream};

use crate::clients::consumer::owned_record::OwnedConsumerRecord;
use crate::clients::consumer::stream::{ConsumerStream, StreamCommitter};
use crate::clients::typed::Coder;
use crate::clients::typed::consumer::TypedConsumer;
use crate::common::codec::Codec;
use crate::common::codec::decode_failed;
use crate::common::error::{Error, Result};

/// A [`ConsumerStream`] that decodes record values as `T`, created by [`TypedConsumer::into_stream`]. Requires the
/// `stream` feature.
///
/// A record that fails to decode is returned inside a [`TypedStreamError`], and the stream continues after it. To skip
/// it, pass it to [`mark_processed`](Self::mark_processed), or commit it. Otherwise the next commit makes the stream return to it.
///
/// ```
/// use futures_util::StreamExt;
/// use headwater::{Broker, Start, codec::Utf8};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// let orders = Broker::in_memory()?.topic("orders").create_async().await?.typed::<String, _>(Utf8);
/// orders.producer()?.send_async(&"paid".to_owned()).await?;
/// let mut records = orders.consumer_async(Start::Earliest).await?.into_stream();
/// let record = records.next().await.expect("a record")?;
/// assert_eq!((record.offset(), record.into_value()), (0, Some("paid".to_owned())));
/// # Ok(())
/// # }
/// ```
#[must_use = "a stream does nothing unless it is polled"]
pub struct TypedStream<T, C> {
    stream: ConsumerStream,
    coder: Coder<T, C>,
}

impl<T, C: Codec<T>> TypedConsumer<T, C> {
    /// Converts this consumer into a stream of owned, decoded records; see [`TypedStream`]. Requires the `stream` feature.
    pub fn into_stream(self) -> TypedStream<T, C> {
        TypedStream { stream: self.consumer.into_stream(), coder: self.coder }
    }
}

impl<T, C: Codec<T>> TypedStream<T, C> {
    /// Commits a record; see [`ConsumerStream::commit_async`].
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn commit_async(&self, record: &OwnedConsumerRecord) -> Result<()> {
        self.stream.commit_async(record).await
    }

    /// Commits the records that are marked as processed; see [`ConsumerStream::commit_processed_async`].
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn commit_processed_async(&self) -> Result<()> {
        self.stream.commit_processed_async().await
    }

    /// Marks a record as processed without committing it; see [`ConsumerStream::mark_processed`].
    pub fn mark_processed(&self, record: &OwnedConsumerRecord) {
        self.stream.mark_processed(record);
    }

    /// Returns a handle that commits single records; see [`ConsumerStream::committer`].
    pub fn committer(&self) -> StreamCommitter {
        self.stream.committer()
    }

    fn decode(&self, record: OwnedConsumerRecord) -> Result<OwnedTypedRecord<T>, TypedStreamError> {
        match record.value.as_deref().map(|bytes| self.coder.codec.decode(bytes)).transpose() {
            Ok(value) => Ok(OwnedTypedRecord { record, value }),
            Err(cause) => {
                let error = decode_failed::<T>(record.topic(), record.partition(), record.offset(), &cause);
                Err(TypedStreamError { record: Some(Box::new(record)), error: Box::new(error) })
            }
        }
    }
}

impl<T, C: Codec<T>> Stream for TypedStream<T, C> {
    type Item = Result<OwnedTypedRecord<T>, TypedStreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.stream).poll_next(cx).map(|item| {
            Some(match item? {
                Ok(record) => self.decode(record),
                Err(error) => Err(TypedStreamError { record: None, error: Box::new(error) }),
            })
        })
    }
}

impl<T, C: Codec<T>> FusedStream for TypedStream<T, C> {
    fn is_terminated(&self) -> bool {
        self.stream.is_terminated()
    }
}

impl<T, C> fmt::Debug for TypedStream<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedStream").field("stream", &self.stream).field("type", &type_name::<T>()).finish()
    }
}

/// An item of a [`TypedStream`]: an owned record with its decoded value. Dereferences to [`OwnedConsumerRecord`] for the
/// key, headers, timestamp, offset, topic and partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnedTypedRecord<T> {
    record: OwnedConsumerRecord,
    value: Option<T>,
}

impl<T> OwnedTypedRecord<T> {
    /// Returns the decoded value, or `None` for a tombstone.
    pub fn value(&self) -> Option<&T> {
        self.value.as_ref()
    }

    /// Consumes the record and returns the decoded value, or `None` for a tombstone.
    pub fn into_value(self) -> Option<T> {
        self.value
    }

    /// Splits the record into the untyped record, which can still be committed, and the decoded value.
    pub fn into_parts(self) -> (OwnedConsumerRecord, Option<T>) {
        (self.record, self.value)
    }
}

impl<T> Deref for OwnedTypedRecord<T> {
    type Target = OwnedConsumerRecord;

    fn deref(&self) -> &OwnedConsumerRecord {
        &self.record
    }
}

/// An error of a [`TypedStream`]: a record that could not be decoded, or a failed poll.
#[derive(Clone, Debug)]
pub struct TypedStreamError {
    /// The raw record that could not be decoded, or `None` if the poll failed.
    pub record: Option<Box<OwnedConsumerRecord>>,
    /// An [`Error::Codec`] that names topic, partition and offset, or the error of the poll.
    pub error: Box<Error>,
}

impl fmt::Display for TypedStreamError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl std::error::Error for TypedStreamError {
    /// Returns the source of the inner error, because `Display` already prints the inner error itself.
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.error.source()
    }
}

impl From<TypedStreamError> for Error {
    fn from(failed: TypedStreamError) -> Self {
        *failed.error
    }
}
