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

    /// Rejects a send to a partition that has failed. A failure during the send would leave its outcome open.
    fn check_writable(&self) -> Sent {
        let partition = self.template.topic().partition(0).map_err(rejected)?;
        match partition.log().failure().filter(|_| self.broker.role().is_standalone()) {
            Some(failure) => Err(rejected(failure.error(partition.name()))),
            None => Ok(()),
        }
    }

    /// Converts the error of a producer.
    fn failed(&self, error: Error) -> SendError<()> {
        let is_refused = match error {
            Error::Denied { .. } => true,
            // A remote client retries, so these can follow an attempt whose response was lost.
            Error::NoQuota { .. } | Error::OutOfTouch | Error::NotEnoughReplicas { .. } => {
                !self.broker.role().is_remote()
            }
            _ => error.is_invalid_input() || is_refused_for_space(&error),
        };
        if is_refused { rejected(error) } else { SendError::Unconfirmed((), Box::new(error)) }
    }

    /// Returns the number of leading values that are stored, if the others were refused for lack of space.
    fn batch_failed(&self, SendBatchError { sent, error }: SendBatchError) -> Sent<usize> {
        let stored = sent.iter().flatten().count();
        match stored {
            0 => Err(self.failed(*error)),
            // A failed wait for the fsync would have taken the place of this error.
            _ if is_refused_for_space(&error) && sent[..stored].iter().all(Option::is_some) => Ok(stored),
            _ => Err(SendError::Unconfirmed((), error)),
        }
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

    fn store(&self, values: &[Vec<u8>]) -> Sent<usize> {
        self.check_writable()?;
        let mut lease = self.lease();
        if let [value] = values {
            return lease.producer().produce(record(value)).map(|_| 1).map_err(|error| self.failed(error));
        }
        let sent = lease.producer().send_batch(&records(values));
        sent.map_or_else(|error| self.batch_failed(error), |sent| Ok(sent.len()))
    }

    #[inline]
    fn store_async<'a>(&'a self, values: &'a [Vec<u8>]) -> BoxFuture<'a, Sent<usize>> {
        Box::pin(async move {
            self.check_writable()?;
            let mut lease = self.lease();
            if let [value] = values {
                return lease.producer().send_async(record(value)).await.map(|_| 1).map_err(|error| self.failed(error));
            }
            let sent = lease.producer().send_batch_async(&records(values)).await;
            sent.map_or_else(|error| self.batch_failed(error), |sent| Ok(sent.len()))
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

/// Returns whether a check for space has refused a write, which therefore has stored nothing. The operating system's own error has
/// no sizes, and can also come from an fsync.
fn is_refused_for_space(error: &Error) -> bool {
    error.is_full() && !matches!(error, Error::StorageFull { free: 0, needed: 0, min_free: 0, budget: None, .. })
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
