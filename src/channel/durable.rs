//! The two halves of a durable channel: the codec, and the transport of the encoded values.

use std::sync::Arc;
use std::time::Duration;

use crate::channel::error::{RecvError, SendError};
use crate::channel::received::Received;
use crate::channel::transport::{ByteSender, Deliveries, DeliverySource, Sent, Taken, Waiter, rejected};
use crate::common::codec::{Codec, decode_failed, encode_checked, encode_failed};
use crate::common::error::Error;
use crate::platform::sync::plain::Mutex;

pub(super) struct DurableSender<T> {
    pub(super) bytes: Box<dyn ByteSender>,
    pub(super) codec: Arc<dyn Codec<T>>,
}

impl<T> DurableSender<T> {
    pub(super) fn encode(&self, value: &T) -> Sent<Vec<u8>> {
        self.bytes.check_open().map_err(rejected)?;
        let mut bytes = Vec::new();
        // Unlike the readers of a topic, the receivers have the same type and codec.
        let encoded = encode_checked(&*self.codec, value, &mut bytes, |bytes| self.codec.decode(bytes).map(drop));
        encoded.map_err(|error| rejected(encode_failed::<T>(self.bytes.topic(), &error)))?;
        Ok(bytes)
    }

    #[inline(never)]
    pub(super) fn send(&self, value: &T, timeout: Duration) -> Sent {
        self.send_encoded(&[self.encode(value)?], timeout).map(drop)
    }

    fn send_encoded(&self, values: &[Vec<u8>], timeout: Duration) -> Sent<usize> {
        let _room = self.bytes.admit(values, timeout)?;
        self.bytes.store(values)
    }

    pub(super) async fn send_encoded_async(&self, values: &[Vec<u8>]) -> Sent<usize> {
        let _room = self.bytes.admit_async(values).await?;
        self.bytes.store_async(values).await
    }

    pub(super) fn send_batch(&self, values: &mut Vec<T>) -> Sent {
        let mut batch = Batch::new(self, values);
        while let Some(part) = batch.next_part() {
            let sent = self.send_encoded(part, Duration::MAX);
            batch.note(sent)?;
        }
        batch.finish()
    }

    pub(super) async fn send_batch_async(&self, values: &mut Vec<T>) -> Sent {
        let mut batch = Batch::new(self, values);
        while let Some(part) = batch.next_part() {
            let sent = self.send_encoded_async(part).await;
            batch.note(sent)?;
        }
        batch.finish()
    }
}

/// The progress of a batch. It is sent whole, unless that is rejected. Then it is sent in halves, up to the value at fault.
struct Batch<'a, T> {
    /// The values that are not known to be stored.
    values: &'a mut Vec<T>,
    /// The bytes of those before the first that cannot be encoded.
    encoded: Vec<Vec<u8>>,
    encoding: Sent,
    part_len: usize,
}

impl<'a, T> Batch<'a, T> {
    fn new(sender: &DurableSender<T>, values: &'a mut Vec<T>) -> Self {
        let mut encoded = Vec::with_capacity(values.len());
        let encoding = values.iter().try_for_each(|value| sender.encode(value).map(|bytes| encoded.push(bytes)));
        Self { values, part_len: encoded.len(), encoded, encoding }
    }

    fn next_part(&mut self) -> Option<&[Vec<u8>]> {
        self.part_len = self.part_len.min(self.encoded.len());
        (self.part_len > 0).then(|| &self.encoded[..self.part_len])
    }

    fn note(&mut self, sent: Sent<usize>) -> Sent {
        match sent {
            Ok(stored) => {
                self.encoded.drain(..stored);
                self.values.drain(..stored);
            }
            Err(SendError::Rejected(..)) if self.part_len > 1 => self.part_len /= 2,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn finish(self) -> Sent {
        self.encoding
    }
}

impl<T> Clone for DurableSender<T> {
    fn clone(&self) -> Self {
        Self { bytes: self.bytes.duplicate(), codec: Arc::clone(&self.codec) }
    }
}

pub(super) struct DurableReceiver<T> {
    pub(super) source: Arc<dyn DeliverySource>,
    codec: Arc<dyn Codec<T>>,
    /// The error for a value that a batch has left out. The next receive returns it.
    left_out: Mutex<Option<Error>>,
}

impl<T> DurableReceiver<T> {
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(super) fn new(source: Arc<dyn DeliverySource>, codec: Arc<dyn Codec<T>>) -> Self {
        Self { source, codec, left_out: Mutex::new(None) }
    }

    #[inline(never)]
    pub(super) fn recv(&self, timeout: Duration) -> Result<Option<Received<T>>, RecvError> {
        self.report_left_out()?;
        self.source.take(1, timeout).map(|taken| self.decode_one(taken)).transpose()
    }

    pub(super) fn recv_batch(&self, max: usize, timeout: Duration) -> Result<Option<Received<Vec<T>>>, RecvError> {
        self.report_left_out()?;
        self.source.take(max, timeout).map(|taken| self.decode_batch(taken)).transpose()
    }

    pub(super) async fn recv_batch_async(&self, max: usize) -> Result<Received<Vec<T>>, RecvError> {
        self.report_left_out()?;
        self.decode_batch(Arc::clone(&self.source).take_async(max, Waiter::Call).await)
    }

    pub(super) fn report_left_out(&self) -> Result<(), RecvError> {
        self.left_out.lock().take().map_or(Ok(()), |error| Err(RecvError::Failed(Box::new(error))))
    }

    pub(super) fn decode_one(&self, taken: Taken) -> Result<Received<T>, RecvError> {
        let mut deliveries = taken?;
        let mut decoded = None;
        match self.decode(&mut *deliveries, |value| decoded = Some(value)) {
            Some(error) => Err(RecvError::Failed(Box::new(error))),
            None => Ok(Received::from_queue(decoded.expect("a take returns a delivery"), deliveries)),
        }
    }

    fn decode_batch(&self, taken: Taken) -> Result<Received<Vec<T>>, RecvError> {
        let mut deliveries = taken?;
        let mut values = Vec::with_capacity(deliveries.len());
        match self.decode(&mut *deliveries, |value| values.push(value)) {
            Some(error) if values.is_empty() => return Err(RecvError::Failed(Box::new(error))),
            Some(error) => _ = self.left_out.lock().get_or_insert(error),
            None => {}
        }
        Ok(Received::from_queue(values, deliveries))
    }

    /// Passes the values that can be decoded to `keep`, and returns the first error.
    fn decode(&self, deliveries: &mut dyn Deliveries, mut keep: impl FnMut(T)) -> Option<Error> {
        deliveries.decode(&mut |it| {
            let decoded = self.codec.decode(it.bytes);
            decoded.map(&mut keep).map_err(|cause| decode_failed::<T>(it.topic, it.partition, it.offset, &cause))
        })
    }
}
