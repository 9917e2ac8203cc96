//! The producers through which the senders of a durable channel store their values.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::broker::Broker;
use crate::channel::backlog::Backlog;
use crate::channel::error::SendError;
use crate::channel::size_limit::{SizeLimit, backlog_on_disk, stored_size};
use crate::channel::transport::{BoxFuture, ByteSender, Room, Sent, Stored, rejected};
use crate::clients::producer::{Producer, RecordMetadata, SendBatchError};
use crate::common::config::{Acks, OnFull};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;
use crate::queue::QueueBuilder;
use crate::queue::shared::Shared;

pub(super) struct Sink {
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    broker: Broker,
    limit: Option<SizeLimit>,
    on_full: OnFull,
    /// The builder of the channel's queue, and that queue once it is needed. Clones share it.
    queue: Arc<(QueueBuilder, OnceLock<Option<Arc<Shared>>>)>,
    /// The producer that is cloned when `idle` is empty.
    template: Producer,
    /// The producers that no send is using. The last one is used next, because it keeps a later send from overtaking one that
    /// was cancelled.
    idle: Mutex<Vec<Producer>>,
    /// The one producer of all single sends, if those wait for no fsync and no other host.
    appending: Option<Mutex<Producer>>,
}

impl Sink {
    pub(super) fn new(
        broker: Broker,
        limit: Option<SizeLimit>,
        on_full: OnFull,
        queue: QueueBuilder,
        template: Producer,
    ) -> Self {
        let only_appends = template.acks() == Acks::Appended && broker.role().is_standalone();
        let appending = only_appends.then(|| Mutex::new(template.clone()));
        let queue = Arc::new((queue, OnceLock::new()));
        Self { broker, limit, on_full, queue, template, idle: Mutex::default(), appending }
    }

    pub(super) fn with_own_order(&self) -> Self {
        Self {
            broker: self.broker.clone(),
            limit: self.limit.clone(),
            on_full: self.on_full,
            queue: Arc::clone(&self.queue),
            template: self.template.clone(),
            idle: Mutex::default(),
            appending: self.appending.as_ref().map(|_| Mutex::new(self.template.clone())),
        }
    }

    pub(super) fn on_full(&self) -> OnFull {
        self.on_full
    }

    /// Returns the channel's queue if the broker is a standalone one. Opens it at the first call.
    fn local_queue(&self) -> Result<Option<&Arc<Shared>>> {
        let (builder, queue) = &*self.queue;
        if queue.get().is_none() && self.broker.role().is_standalone() {
            let opened = builder.clone().build()?.local();
            queue.get_or_init(|| opened);
        }
        Ok(queue.get().and_then(Option::as_ref))
    }

    /// Returns the limit that may drop values, and the bytes that are missing, if `error` says that the disk is full.
    fn limit_to_drop(&self, error: &Error) -> Option<(&SizeLimit, u64)> {
        let limit =
            self.limit.as_ref().filter(|_| self.on_full == OnFull::DropOldest && is_refused_for_space(error))?;
        let Error::StorageFull { free, needed, min_free, budget, .. } = error else { return None };
        let reserve = if budget.is_some() { 0 } else { *min_free };
        Some((limit, needed.saturating_add(reserve).saturating_sub(*free)))
    }

    /// Drops the oldest values if the policy says so, and a write has failed with `error` because the disk is full. Returns whether to
    /// try again. Blocks.
    pub(super) fn drop_for_space(&self, error: &Error) -> bool {
        self.limit_to_drop(error).is_some_and(|(limit, missing)| limit.drop_segment(missing))
    }

    /// Counts values that were dropped before they were written.
    pub(super) fn count_dropped(&self, count: u64) {
        let partitions = self.local_queue().ok().flatten().map(|queue| queue.partitions());
        partitions.iter().filter_map(|partitions| partitions.first()).for_each(|first| first.count_skipped(count));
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
        loop {
            let sent = match &self.appending {
                Some(producer) => producer.lock().produce(record(value)),
                None => self.lease().producer().produce(record(value)),
            };
            match sent {
                Ok(_) => return Ok(()),
                Err(error) if self.drop_for_space(&error) => {}
                Err(error) => return Err(self.failed(error)),
            }
        }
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
        let _room = self
            .limit
            .as_ref()
            .map(|limit| limit.wait_for_room(stored_size(&[value]), Duration::ZERO))
            .transpose()
            .ok()?;
        self.check_writable().ok()?;
        let sent = producer.try_lock()?.produce_without_waiting(0, Record::new(value))?;
        match sent {
            Err(error) if self.limit_to_drop(&error).is_some() => None,
            sent => Some(sent.map_err(|error| self.failed(error))),
        }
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
        if let Err(error) = self.check_writable() {
            return (0, Err(error));
        }
        let mut count = 0;
        loop {
            let rest = &values[count..];
            let (stored, sent) = self.stored(rest.len(), self.lease().producer().send_batch(&records(rest)));
            count += stored;
            if !matches!(&sent, Err(SendError::Rejected(_, error)) if self.drop_for_space(error)) {
                return (count, sent);
            }
        }
    }

    #[inline]
    fn store_async<'a>(&'a self, values: &'a [&'a [u8]]) -> BoxFuture<'a, Stored> {
        Box::pin(async move {
            if let Err(error) = self.check_writable() {
                return (0, Err(error));
            }
            let mut count = 0;
            loop {
                let rest = &values[count..];
                let (stored, sent) =
                    self.stored(rest.len(), self.lease().producer().send_batch_async(&records(rest)).await);
                count += stored;
                let limit =
                    if let Err(SendError::Rejected(_, error)) = &sent { self.limit_to_drop(error) } else { None };
                let threads = self.broker.registry().context().threads();
                match limit {
                    Some((limit, missing)) if threads.unblock_with(limit, move |it| it.drop_segment(missing)).await => {
                    }
                    _ => return (count, sent),
                }
            }
        })
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    #[inline]
    fn flush_async(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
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

    fn backlog(&self) -> Result<Backlog> {
        backlog_on_disk(self.local_queue()?)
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
        Box::new(self.with_own_order())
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
