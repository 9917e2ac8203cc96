//! The producers through which the senders of a durable channel store their values.

use std::time::Duration;

use crate::broker::Broker;
use crate::channel::error::SendError;
use crate::channel::size_limit::{SizeLimit, stored_size};
use crate::channel::transport::{BoxFuture, ByteSender, Room, Sent, rejected};
use crate::clients::producer::{Producer, SendBatchError};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;

pub(super) struct Sink {
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    broker: Broker,
    limit: Option<SizeLimit>,
    /// The producer that is cloned when `idle` is empty.
    template: Producer,
    /// The producers that no send is using. The last one is used next, because it keeps a later send from overtaking one that
    /// was cancelled.
    idle: Mutex<Vec<Producer>>,
}

impl Sink {
    pub(super) fn new(broker: Broker, limit: Option<SizeLimit>, template: Producer) -> Self {
        Self { broker, limit, template, idle: Mutex::default() }
    }

    fn lease(&self) -> Lease<'_> {
        Lease { sink: self, producer: self.idle.lock().pop() }
    }

    /// Converts the error of a producer.
    fn failed(&self, error: Error) -> SendError<()> {
        // A remote client retries, so a denial can follow an attempt whose response was lost.
        let is_denied =
            matches!(error, Error::Denied { .. } | Error::NoQuota { .. }) && !self.broker.role().is_remote();
        if is_denied || error.is_invalid_input() {
            rejected(error)
        } else {
            SendError::Unconfirmed((), Box::new(error))
        }
    }

    fn batch_failed(&self, SendBatchError { sent, error }: SendBatchError) -> SendError<()> {
        if sent.iter().any(Option::is_some) { SendError::Unconfirmed((), error) } else { self.failed(*error) }
    }
}

// The async methods are `inline`, so that only a program with a durable channel compiles their futures.
impl ByteSender for Sink {
    fn admit(&self, values: &[Vec<u8>], timeout: Duration) -> Sent<Room<'_>> {
        let Some(limit) = &self.limit else { return Ok(None) };
        Ok(Some(Box::new(limit.admit(stored_size(values), timeout)?)))
    }

    #[inline]
    fn admit_async<'a>(&'a self, values: &[Vec<u8>]) -> BoxFuture<'a, Sent<Room<'a>>> {
        let bytes = stored_size(values);
        Box::pin(async move {
            let Some(limit) = &self.limit else { return Ok(None) };
            Ok(Some(Box::new(limit.admit_async(bytes).await?) as _))
        })
    }

    fn store(&self, values: &[Vec<u8>]) -> Sent {
        let mut lease = self.lease();
        match values {
            [value] => lease.producer().produce(record(value)).map(drop).map_err(|error| self.failed(error)),
            _ => lease.producer().send_batch(&records(values)).map(drop).map_err(|error| self.batch_failed(error)),
        }
    }

    #[inline]
    fn store_async<'a>(&'a self, values: &'a [Vec<u8>]) -> BoxFuture<'a, Sent> {
        Box::pin(async move {
            let mut lease = self.lease();
            if let [value] = values {
                return lease.producer().send_async(record(value)).await.map(drop).map_err(|error| self.failed(error));
            }
            let sent = lease.producer().send_batch_async(&records(values)).await;
            sent.map(drop).map_err(|error| self.batch_failed(error))
        })
    }

    fn topic(&self) -> &TopicName {
        self.template.topic().name()
    }

    fn lag(&self) -> Result<u64> {
        let offsets = self.broker.group(self.topic().as_str()).offsets()?;
        let lags = offsets.iter().filter(|it| it.partition.topic == *self.topic()).map(|it| it.lag());
        let what =
            "the channel's lag is unknown: it needs a Headwater broker on which a receiver has opened the channel";
        lags.reduce(|sum, lag| sum + lag).ok_or_else(|| Error::Unsupported { what: what.into() })
    }

    fn check_open(&self) -> Result<()> {
        self.template.topic().check_open()
    }

    #[inline]
    fn until_closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Ok(partition) = self.template.topic().partition(0) else { return };
            partition.visibility_notify(Default::default()).until(|| self.check_open().err()).await;
        })
    }

    fn duplicate(&self) -> Box<dyn ByteSender> {
        Box::new(Self::new(self.broker.clone(), self.limit.clone(), self.template.clone()))
    }
}

/// Returns the record for an encoded value. It names a partition, so that the order holds if the topic has several.
fn record(bytes: &[u8]) -> Record<'_> {
    Record::new(bytes).partition(0)
}

fn records(values: &[Vec<u8>]) -> Vec<Record<'_>> {
    values.iter().map(|value| record(value)).collect()
}

/// The producer of one send. It goes back to its sink even if the send is cancelled.
struct Lease<'a> {
    sink: &'a Sink,
    producer: Option<Producer>,
}

impl Lease<'_> {
    fn producer(&mut self) -> &mut Producer {
        self.producer.get_or_insert_with(|| self.sink.template.clone())
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        self.sink.idle.lock().extend(self.producer.take());
    }
}
