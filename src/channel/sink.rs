//! The producers through which the senders of a durable channel store their values.

use std::time::Duration;

use crate::broker::Broker;
use crate::channel::error::SendError;
use crate::channel::size_limit::{SizeLimit, stored_size};
use crate::channel::transport::{BoxFuture, ByteSender, Room, Sent, Stored, rejected};
use crate::clients::producer::{Producer, RecordMetadata, SendBatchError};
use crate::common::config::Acks;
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
    /// The one producer of all single sends, if those wait for no fsync and no other host.
    appending: Option<Mutex<Producer>>,
}

impl Sink {
    pub(super) fn new(broker: Broker, limit: Option<SizeLimit>, template: Producer) -> Self {
        let only_appends = template.acks() == Acks::Appended && broker.role().is_standalone();
        let appending = only_appends.then(|| Mutex::new(template.clone()));
        Self { broker, limit, template, idle: Mutex::default(), appending }
    }

    fn lease(&self) -> Lease<'_> {
        Lease { sink: self, producer: self.idle.lock().pop() }
    }

    /// Rejects a send to a partition that has closed or failed. A failure during the send would leave its outcome open.
    #[inline]
    fn check_writable(&self) -> Sent {
        self.check_open().map_err(rejected)?;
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

    /// Converts the result of a batch of `count` values.
    fn stored(&self, count: usize, sent: Result<Vec<RecordMetadata>, SendBatchError>) -> Stored {
        let Err(SendBatchError { sent, error }) = sent else { return (count, Ok(())) };
        let appended = sent.iter().take_while(|place| place.is_some()).count();
        match self.failed(*error) {
            // A failed wait for the fsync would have taken the place of a refusal.
            SendError::Rejected(_, error) if sent[appended..].iter().any(Option::is_some) => {
                (appended, Err(SendError::Unconfirmed((), error)))
            }
            // Only a standalone broker has offsets for values that are not durable yet.
            error @ SendError::Unconfirmed(..) if self.broker.role().is_standalone() && self.appending.is_none() => {
                (0, Err(error))
            }
            error => (appended, Err(error)),
        }
    }

    #[inline]
    fn store_one(&self, value: &[u8]) -> Sent {
        let sent = match &self.appending {
            Some(producer) => producer.lock().produce(record(value)),
            None => self.lease().producer().produce(record(value)),
        };
        sent.map(drop).map_err(|error| self.failed(error))
    }
}

// The async methods are `inline`, so that only a program with a durable channel compiles their futures.
impl ByteSender for Sink {
    fn send(&self, value: &[u8], timeout: Duration) -> Sent {
        let Some(limit) = &self.limit else { return self.check_writable().and_then(|()| self.store_one(value)) };
        self.check_open().map_err(rejected)?;
        self.check_size(value)?;
        let _room = limit.admit(stored_size(&[value]), timeout)?;
        self.check_writable().and_then(|()| self.store_one(value))
    }

    fn send_without_waiting(&self, value: &[u8]) -> Option<Sent> {
        let producer = self.appending.as_ref()?;
        let _room =
            self.limit.as_ref().map(|limit| limit.admit(stored_size(&[value]), Duration::ZERO)).transpose().ok()?;
        self.check_writable().ok()?;
        let sent = producer.try_lock()?.produce_without_waiting(0, Record::new(value))?;
        Some(sent.map_err(|error| self.failed(error)))
    }

    fn check_size(&self, value: &[u8]) -> Sent {
        self.template.check_size(0, &record(value)).map_err(rejected)
    }

    fn admitted_bytes_max(&self) -> usize {
        self.limit.as_ref().map_or(usize::MAX, SizeLimit::admitted_bytes_max)
    }

    fn admit(&self, values: &[&[u8]], timeout: Duration) -> Sent<Room<'_>> {
        self.check_open().map_err(rejected)?;
        let Some(limit) = &self.limit else { return Ok(None) };
        Ok(Some(Box::new(limit.admit(stored_size(values), timeout)?)))
    }

    #[inline]
    fn admit_async<'a>(&'a self, values: &[&[u8]]) -> BoxFuture<'a, Sent<Room<'a>>> {
        let bytes = stored_size(values);
        let checked = self.check_open().map_err(rejected).and(values.first().map_or(Ok(()), |it| self.check_size(it)));
        Box::pin(async move {
            checked?;
            let Some(limit) = &self.limit else { return Ok(None) };
            Ok(Some(Box::new(limit.admit_async(bytes).await?) as _))
        })
    }

    fn store(&self, values: &[&[u8]]) -> Stored {
        match self.check_writable() {
            Ok(()) => self.stored(values.len(), self.lease().producer().send_batch(&records(values))),
            Err(error) => (0, Err(error)),
        }
    }

    #[inline]
    fn store_async<'a>(&'a self, values: &'a [&'a [u8]]) -> BoxFuture<'a, Stored> {
        Box::pin(async move {
            match self.check_writable() {
                Ok(()) => self.stored(values.len(), self.lease().producer().send_batch_async(&records(values)).await),
                Err(error) => (0, Err(error)),
            }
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

fn records<'v>(values: &[&'v [u8]]) -> Vec<Record<'v>> {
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
