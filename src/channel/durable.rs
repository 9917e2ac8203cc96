//! The two halves of a durable channel: a producer and a queue, each with the codec.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::channel::error::{RecvError, SendError};
use crate::channel::received::Received;
use crate::channel::size_limit::{SizeLimit, rejected};
use crate::channel::source::Source;
use crate::clients::producer::Producer;
use crate::clients::typed::consumer::decode_failed;
use crate::clients::typed::producer::encode_failed;
use crate::common::codec::{Codec, encode_checked};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::platform::sync::plain::Mutex;
use crate::queue::Delivery;

pub(super) struct DurableSender<T> {
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    broker: Broker,
    codec: Arc<dyn Codec<T>>,
    limit: Option<SizeLimit>,
    /// The producer that is cloned when `idle` is empty.
    template: Producer,
    /// The producers that no send is using. The last one is used next, because it keeps a later send from overtaking one that
    /// was cancelled.
    idle: Mutex<Vec<Producer>>,
}

impl<T> DurableSender<T> {
    pub(super) fn new(broker: Broker, codec: Arc<dyn Codec<T>>, limit: Option<SizeLimit>, template: Producer) -> Self {
        Self { broker, codec, limit, template, idle: Mutex::default() }
    }

    pub(super) fn check_open(&self) -> Result<()> {
        self.template.topic().check_open()
    }

    pub(super) fn lag(&self) -> Result<u64> {
        let topic = self.template.topic();
        let offsets = self.broker.group(topic.name().as_str()).offsets()?;
        let lags = offsets.iter().filter(|it| it.partition.topic == *topic.name()).map(|it| it.lag());
        let what =
            "the channel's lag is unknown: it needs a Headwater broker on which a receiver has opened the channel";
        lags.reduce(|sum, lag| sum + lag).ok_or_else(|| Error::Unsupported { what: what.into() })
    }

    pub(super) async fn until_closed(&self) {
        let Ok(partition) = self.template.topic().partition(0) else { return };
        partition.visibility_notify(Default::default()).until(|| self.check_open().err()).await;
    }

    pub(super) fn encode(&self, value: &T) -> Result<Vec<u8>, SendError<()>> {
        self.check_open().map_err(rejected)?;
        let mut bytes = Vec::new();
        // Unlike the readers of a topic, the receivers have the same type and codec.
        let encoded = encode_checked(&*self.codec, value, &mut bytes, |bytes| self.codec.decode(bytes).map(drop));
        encoded.map_err(|error| rejected(encode_failed::<T>(self.template.topic().name(), &error)))?;
        Ok(bytes)
    }

    #[inline(never)]
    pub(super) fn send(&self, value: &T, timeout: Duration) -> Result<(), SendError<()>> {
        let bytes = self.encode(value)?;
        let _admission = self.limit.as_ref().map(|limit| limit.admit(bytes.len(), timeout)).transpose()?;
        self.lease().producer().produce(record(&bytes)).map(drop).map_err(|error| self.failed(error))
    }

    pub(super) async fn send_async(&self, bytes: Vec<u8>) -> Result<(), SendError<()>> {
        let _admission = match &self.limit {
            Some(limit) => Some(limit.admit_async(bytes.len()).await?),
            None => None,
        };
        self.lease().producer().send_async(record(&bytes)).await.map(drop).map_err(|error| self.failed(error))
    }

    fn lease(&self) -> Lease<'_, T> {
        Lease { sender: self, producer: self.idle.lock().pop() }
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
}

/// Returns the record for an encoded value. It names a partition, so that the order holds if the topic has several.
fn record(bytes: &[u8]) -> Record<'_> {
    Record::new(bytes).partition(0)
}

impl<T> Clone for DurableSender<T> {
    fn clone(&self) -> Self {
        Self::new(self.broker.clone(), Arc::clone(&self.codec), self.limit.clone(), self.template.clone())
    }
}

/// The producer of one send. It goes back to its sender even if the send is cancelled.
struct Lease<'a, T> {
    sender: &'a DurableSender<T>,
    producer: Option<Producer>,
}

impl<T> Lease<'_, T> {
    fn producer(&mut self) -> &mut Producer {
        self.producer.get_or_insert_with(|| self.sender.template.clone())
    }
}

impl<T> Drop for Lease<'_, T> {
    fn drop(&mut self) {
        self.sender.idle.lock().extend(self.producer.take());
    }
}

pub(super) struct DurableReceiver<T> {
    pub(super) source: Arc<Source>,
    pub(super) codec: Arc<dyn Codec<T>>,
}

impl<T> DurableReceiver<T> {
    #[inline(never)]
    pub(super) fn recv(&self, timeout: Duration) -> Result<Option<Received<T>>, RecvError> {
        self.source.take(timeout)?.map(|delivery| self.decode(delivery)).transpose()
    }

    /// Decodes a value. If that fails, the queue delivers it again after its backoff.
    pub(super) fn decode(&self, delivery: Delivery) -> Result<Received<T>, RecvError> {
        delivery.report_if_at_risk();
        match self.codec.decode(delivery.record().value()) {
            Ok(value) => Ok(Received::from_queue(value, delivery)),
            Err(cause) => {
                let error = decode_failed::<T>(delivery.topic(), delivery.partition(), delivery.offset(), &cause);
                drop(delivery.with_error(&error));
                Err(RecvError::Failed(Box::new(error)))
            }
        }
    }
}
