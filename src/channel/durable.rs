//! The two halves of a durable channel: the codec, and the transport of the encoded values.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::channel::error::{RecvError, SendError};
use crate::channel::received::Received;
use crate::channel::transport::{
    BoxFuture, ByteSender, Claim, DecodeFailed, Decoder, ReceiverId, Request, Sent, SmallValue, Stored, ValueSource,
    Waiter, rejected,
};
use crate::common::codec::{Codec, CodecError, decode_failed, encode_checked, encode_failed};
use crate::platform::cooperative::within_budget;
use crate::platform::time::Deadline;

/// The room with which the encoding of a value starts, so that a small one needs one allocation.
const ENCODED_BYTES: usize = 256;

/// The pending wait of an async receive.
pub(super) type Fill = Option<BoxFuture<'static, Result<(), RecvError>>>;

pub(super) struct DurableSender<T> {
    pub(super) bytes: Box<dyn ByteSender>,
    pub(super) codec: Arc<dyn Codec<T>>,
}

impl<T> DurableSender<T> {
    #[inline]
    pub(super) fn encode<'v>(&self, value: &'v T) -> Sent<Cow<'v, [u8]>> {
        if let Some(bytes) = self.codec.borrow_encoded(value) {
            return Ok(Cow::Borrowed(bytes));
        }
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        self.encode_into(value, &mut bytes).map(|()| Cow::Owned(bytes))
    }

    fn encode_into(&self, value: &T, bytes: &mut Vec<u8>) -> Sent {
        // Unlike the readers of a topic, the receivers have the same type and codec.
        let encoded = encode_checked(&*self.codec, value, bytes, |bytes| self.codec.decode(bytes).map(drop));
        encoded.map_err(|error| rejected(encode_failed::<T>(self.bytes.topic(), &error)))
    }

    /// Appends the encoding of `value` to `bytes`, unless it is too large. After an error, `bytes` may have a part of it.
    fn append_encoded(&self, value: &T, bytes: &mut Vec<u8>) -> Sent {
        let start = bytes.len();
        match self.codec.borrow_encoded(value) {
            Some(encoded) => self.bytes.check_size(encoded).map(|()| bytes.extend_from_slice(encoded)),
            None => self.encode_into(value, bytes).and_then(|()| self.bytes.check_size(&bytes[start..])),
        }
    }

    #[inline(never)]
    pub(super) fn send(&self, value: &T, timeout: Duration) -> Sent {
        self.bytes.send(&self.encode(value)?, timeout)
    }

    /// Polls the send of `value`. All polls of one send pass the same value and the same `wait`, which starts as `None`.
    pub(super) fn poll_send<'a>(
        &'a self,
        value: &T,
        wait: &mut Option<BoxFuture<'a, Sent>>,
        cx: &mut Context<'_>,
    ) -> Poll<Sent> {
        let wait = match wait {
            Some(wait) => wait,
            None => {
                let encoded = self.encode(value)?;
                if let Some(sent) = within_budget(|| self.bytes.send_without_waiting(&encoded)) {
                    return Poll::Ready(sent);
                }
                let encoded = encoded.into_owned();
                wait.insert(Box::pin(async move { self.send_part_async(&[&encoded]).await.1 }))
            }
        };
        wait.as_mut().poll(cx)
    }

    fn send_part(&self, values: &[&[u8]]) -> Stored {
        match self.bytes.admit(values, Duration::MAX) {
            Ok(_room) => self.bytes.store(values),
            Err(error) => (0, Err(error)),
        }
    }

    async fn send_part_async(&self, values: &[&[u8]]) -> Stored {
        match self.bytes.admit_async(values).await {
            Ok(_room) => self.bytes.store_async(values).await,
            Err(error) => (0, Err(error)),
        }
    }

    pub(super) fn send_batch(&self, values: &mut Vec<T>) -> Sent {
        let mut batch = Batch::new(self, values);
        while let Some(part) = batch.encoded.next_part() {
            let stored = self.send_part(&part);
            batch.note(stored)?;
        }
        batch.encoding
    }

    pub(super) async fn send_batch_async(&self, values: &mut Vec<T>) -> Sent {
        let mut batch = Batch::new(self, values);
        while let Some(part) = batch.encoded.next_part() {
            let stored = self.send_part_async(&part).await;
            batch.note(stored)?;
        }
        batch.encoding
    }
}

/// The progress of a batch. It is sent whole, or in parts under a size limit. After a rejection, it is sent in halves, up to the value at fault.
struct Batch<'a, T> {
    /// The values that are not known to be stored.
    values: &'a mut Vec<T>,
    encoded: Encoded,
    /// The error of the first value that cannot be encoded or is too large.
    encoding: Sent,
}

/// The bytes of the values of a batch, up to the first that cannot be sent.
struct Encoded {
    bytes: Vec<u8>,
    /// The start of each value that is not known to be stored, and the end of the last.
    bounds: Vec<usize>,
    /// The most values and bytes in a part.
    part_len: usize,
    part_bytes: usize,
}

impl Encoded {
    fn next_part(&mut self) -> Option<Vec<&[u8]>> {
        self.part_len = self.part_len.min(self.bounds.len() - 1);
        let fitting = self.bounds[1..].partition_point(|end| end - self.bounds[0] <= self.part_bytes);
        let len = self.part_len.min(fitting.max(1));
        let values = self.bounds[..=len].array_windows().map(|[start, end]| &self.bytes[*start..*end]);
        (len > 0).then(|| values.collect())
    }
}

impl<'a, T> Batch<'a, T> {
    fn new(sender: &DurableSender<T>, values: &'a mut Vec<T>) -> Self {
        let mut bytes = Vec::new();
        let mut bounds = Vec::with_capacity(values.len() + 1);
        bounds.push(0);
        let append = |value| sender.append_encoded(value, &mut bytes).map(|()| bounds.push(bytes.len()));
        let encoding = values.iter().try_for_each(append);
        Self {
            encoded: Encoded { bytes, bounds, part_len: values.len(), part_bytes: sender.bytes.admitted_bytes_max() },
            values,
            encoding,
        }
    }

    fn note(&mut self, (stored, sent): Stored) -> Sent {
        self.encoded.bounds.drain(..stored);
        self.values.drain(..stored);
        match sent {
            // The next attempt starts with the part that was rejected.
            Err(SendError::Rejected(..)) if stored > 0 => {}
            Err(SendError::Rejected(..)) if self.encoded.part_len > 1 => self.encoded.part_len /= 2,
            sent => sent?,
        }
        Ok(())
    }
}

impl<T> Clone for DurableSender<T> {
    fn clone(&self) -> Self {
        Self { bytes: self.bytes.duplicate(), codec: Arc::clone(&self.codec) }
    }
}

/// One receiver. Its clones have their own, with the same source.
pub(super) struct DurableReceiver<T> {
    pub(super) source: Arc<dyn ValueSource>,
    codec: Arc<dyn Codec<T>>,
    id: ReceiverId,
}

/// The result of a receive: one value, or a batch.
pub(super) trait Output<T>: Default {
    type Value;

    fn one(value: T) -> Self::Value;
    fn reserve(&mut self, count: usize);
    fn push(&mut self, value: T);
    fn finish(self) -> Self::Value;
}

impl<T> Output<T> for Option<T> {
    type Value = T;

    fn one(value: T) -> T {
        value
    }

    fn reserve(&mut self, _: usize) {}

    fn push(&mut self, value: T) {
        *self = Some(value);
    }

    fn finish(self) -> T {
        self.expect("a claim has a value")
    }
}

impl<T> Output<T> for Vec<T> {
    type Value = Self;

    fn one(value: T) -> Self {
        vec![value]
    }

    fn reserve(&mut self, count: usize) {
        Self::reserve(self, count);
    }

    fn push(&mut self, value: T) {
        Self::push(self, value);
    }

    fn finish(self) -> Self {
        self
    }
}

struct Decoding<'a, T, O> {
    codec: &'a dyn Codec<T>,
    output: O,
}

impl<T, O: Output<T>> Decoder for Decoding<'_, T, O> {
    fn reserve(&mut self, count: usize) {
        self.output.reserve(count);
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<(), CodecError> {
        self.codec.decode(bytes).map(|value| self.output.push(value))
    }

    fn error(&self) -> DecodeFailed {
        decode_failed::<T>
    }
}

impl<T> DurableReceiver<T> {
    pub(super) fn new(source: Arc<dyn ValueSource>, codec: Arc<dyn Codec<T>>) -> Self {
        Self { id: source.join(), source, codec }
    }

    /// Returns another receiver of the same values.
    pub(super) fn duplicate(&self) -> Self {
        Self::new(Arc::clone(&self.source), Arc::clone(&self.codec))
    }

    /// Returns up to `max` values without waiting. See [`Request`] for `is_filled`.
    #[inline(always)]
    pub(super) fn take<O: Output<T>>(&self, max: usize, is_filled: bool) -> Option<Received<O::Value>> {
        let mut copy = SmallValue { bytes: [0; _], len: 0, index: 0 };
        let Some(held) = (max == 1).then(|| self.source.take_small(self.id, &mut copy)).flatten() else {
            return self.take_in_place::<O>(Request { receiver: self.id, max, is_filled });
        };
        // If the codec panics, the value counts as dropped.
        let claim = Claim { held, values: copy.index..copy.index + 1, receiver: self.id };
        match self.codec.decode(&copy.bytes[..copy.len]) {
            Ok(value) => Some(Received::from_queue(O::one(value), claim)),
            Err(cause) => {
                claim.note_undecodable(decode_failed::<T>, &cause);
                None
            }
        }
    }

    /// Decodes values from the records that hold them.
    #[inline(never)]
    fn take_in_place<O: Output<T>>(&self, request: Request) -> Option<Received<O::Value>> {
        let mut decoding = Decoding { codec: &*self.codec, output: O::default() };
        let claim = self.source.take(request, &mut decoding)?;
        Some(Received::from_queue(decoding.output.finish(), claim))
    }

    #[inline(never)]
    pub(super) fn recv<O: Output<T>>(
        &self,
        max: usize,
        timeout: Duration,
    ) -> Result<Option<Received<O::Value>>, RecvError> {
        match self.take::<O>(max, false) {
            Some(received) => Ok(Some(received)),
            None => self.fill_and_take::<O>(max, timeout),
        }
    }

    #[cold]
    fn fill_and_take<O: Output<T>>(
        &self,
        max: usize,
        timeout: Duration,
    ) -> Result<Option<Received<O::Value>>, RecvError> {
        let deadline = Deadline::after(timeout);
        while let Some(filled) = self.source.fill(self.request(max), deadline) {
            filled?;
            if let Some(received) = self.take::<O>(max, true) {
                return Ok(Some(received));
            }
        }
        Ok(None)
    }

    /// Polls for up to `max` values. `fill` keeps the wait between polls.
    pub(super) fn poll_recv<O: Output<T>>(
        &self,
        max: usize,
        waiter: Waiter,
        fill: &mut Fill,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Received<O::Value>, RecvError>> {
        if fill.is_none()
            && let Some(received) = within_budget(|| self.take::<O>(max, false))
        {
            return Poll::Ready(Ok(received));
        }
        loop {
            let start = || Arc::clone(&self.source).fill_async(self.request(max), waiter);
            let filled = ready!(fill.get_or_insert_with(start).as_mut().poll(cx));
            *fill = None;
            filled?;
            if let Some(received) = self.take::<O>(max, true) {
                return Poll::Ready(Ok(received));
            }
        }
    }

    fn request(&self, max: usize) -> Request {
        Request { receiver: self.id, max, is_filled: false }
    }
}

impl<T> Drop for DurableReceiver<T> {
    fn drop(&mut self) {
        self.source.leave(self.id);
    }
}
