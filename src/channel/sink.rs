//! The producers through which the senders of a durable channel store their values.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::select;

use crate::broker::Broker;
use crate::channel::disk_space::{DiskSpace, is_refused_for_space};
use crate::channel::error::SendError;
use crate::channel::signal::DelayedSignal;
use crate::channel::size_limit::{SizeLimit, stored_size};
use crate::channel::transport::{BoxFuture, ByteSender, Room, Sent, Stored, rejected};
use crate::clients::producer::{Producer, RecordMetadata, SendBatchError};
use crate::common::backlog::Backlog;
use crate::common::config::{Acks, OnFull};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::{Queue, QueueBuilder};
use crate::ring::stop::StopHandle;
use crate::ring::wait_any;

/// The time after which a write that has failed is tried again.
pub(super) const RETRY: Duration = Duration::from_millis(100);

/// What a sender and its clones have in common.
pub(super) struct SinkSettings {
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    pub(super) broker: Broker,
    pub(super) limit: Option<SizeLimit>,
    /// Set if the channel has a limit.
    pub(super) space: Option<DiskSpace>,
    /// What a send does if the disk is full. Without a policy, it fails with the disk's error.
    pub(super) on_full: Option<OnFull>,
    pub(super) stop: StopHandle,
    /// The channel's queue. A sender without a limit opens it only for its backlog.
    pub(super) queue: OnceLock<Queue>,
    pub(super) queue_builder: QueueBuilder,
    /// The producer that is cloned when `idle` is empty.
    pub(super) template: Producer,
}

pub(super) struct Sink {
    settings: Arc<SinkSettings>,
    /// The producers that no send is using. The last one is used next, because it keeps a later send from overtaking one that
    /// was cancelled.
    idle: Mutex<Vec<Producer>>,
    /// The one producer of all single sends, if those wait for no fsync and no other host.
    appending: Option<Mutex<Producer>>,
}

impl Sink {
    pub(super) fn new(settings: Arc<SinkSettings>) -> Self {
        let only_appends = settings.template.acks() == Acks::Appended && settings.broker.role().is_standalone();
        let appending = only_appends.then(|| Mutex::new(settings.template.clone()));
        Self { settings, idle: Mutex::default(), appending }
    }

    pub(super) fn with_own_order(&self) -> Self {
        Self::new(Arc::clone(&self.settings))
    }

    pub(super) fn on_full(&self) -> OnFull {
        self.settings.on_full.unwrap_or_default()
    }

    /// Returns the policy that applies if `error` says that the disk is full.
    fn policy_for(&self, error: &Error) -> Option<OnFull> {
        self.settings.on_full.filter(|_| is_refused_for_space(error))
    }

    /// Applies the policy after a send has failed with `error`, which `is_first` or not. Returns `Ok` if the send has to be tried again.
    /// Blocks until `deadline`.
    fn apply_policy(&self, error: SendError<()>, is_first: bool, deadline: Deadline) -> Sent {
        let SendError::Rejected((), cause) = &error else { return Err(error) };
        if self.settings.space.as_ref().is_some_and(|space| space.free(cause, is_first)) {
            return Ok(());
        }
        self.check_may_wait(error)?;
        self.wait_for_disk(deadline)
    }

    /// Async form of [`apply_policy`](Self::apply_policy).
    async fn apply_policy_async(&self, error: SendError<()>, is_first: bool) -> Sent {
        let SendError::Rejected((), cause) = &error else { return Err(error) };
        let (threads, cause) = (self.settings.broker.registry().context().threads(), cause.clone());
        if let Some(space) = &self.settings.space
            && threads.unblock_with(space, move |space| space.free(&cause, is_first)).await
        {
            return Ok(());
        }
        self.check_may_wait(error)?;
        self.wait_for_disk_async().await
    }

    /// Returns the outcome of a send that has failed with `error`, unless it has to wait for the disk.
    fn check_may_wait(&self, error: SendError<()>) -> Sent {
        match &error {
            SendError::Rejected((), cause) if self.policy_for(cause) == Some(OnFull::Block) => Ok(()),
            SendError::Rejected((), cause) if self.policy_for(cause) == Some(OnFull::Reject) => {
                Err(SendError::Full(()))
            }
            _ => Err(error),
        }
    }

    /// Fails if the channel has been closed or stopped, so that a send must not wait.
    fn check_running(&self) -> Sent {
        self.check_open().map_err(rejected)?;
        if self.settings.stop.is_stopped() { Err(SendError::Closed(())) } else { Ok(()) }
    }

    /// Blocks until a write that has failed is worth another attempt. Fails at `deadline` or at a stop.
    pub(super) fn wait_for_disk(&self, deadline: Deadline) -> Sent {
        self.check_running()?;
        deadline.left().ok_or(SendError::Full(()))?;
        let stop = &self.settings.stop;
        // A thread does not rely on the timer, which a manual clock or a simulated disk can stop.
        wait_any(&[stop.notifier()], deadline.earlier(Deadline::after(RETRY)), || stop.is_stopped().then_some(()));
        Ok(())
    }

    /// Async form of [`wait_for_disk`](Self::wait_for_disk).
    pub(super) async fn wait_for_disk_async(&self) -> Sent {
        self.check_running()?;
        let (alarm, elapsed) = (Arc::<DelayedSignal>::default(), StopHandle::new());
        alarm.set(&self.settings.broker.registry().context().wake_timer, RETRY, &elapsed);
        select(pin!(elapsed.stopped()), pin!(self.settings.stop.stopped())).await;
        Ok(())
    }

    /// Counts values that were dropped before they were written.
    pub(super) fn count_dropped(&self, count: u64) {
        let partitions = self.settings.space.as_ref().map(|space| space.queue.partitions());
        partitions.iter().filter_map(|partitions| partitions.first()).for_each(|first| first.count_skipped(count));
    }

    fn lease(&self) -> Lease<'_> {
        Lease { sink: self, producer: self.idle.lock().pop() }
    }

    /// Rejects a send to a partition that has closed or failed. A failure during the send would leave its outcome open.
    #[inline]
    fn check_writable(&self) -> Sent {
        self.check_open().map_err(rejected)?;
        let partition = self.settings.template.topic().partition(0).map_err(rejected)?;
        match partition.log().failure().filter(|_| self.settings.broker.role().is_standalone()) {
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
                !self.settings.broker.role().is_remote()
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
            error @ SendError::Unconfirmed(..)
                if self.settings.broker.role().is_standalone() && self.appending.is_none() =>
            {
                (0, Err(error))
            }
            error => (appended, Err(error)),
        }
    }

    #[inline]
    fn store_one(&self, value: &[u8], deadline: Deadline) -> Sent {
        let mut is_first = true;
        loop {
            self.check_writable()?;
            let sent = match &self.appending {
                Some(producer) => producer.lock().produce(record(value)),
                None => self.lease().producer().produce(record(value)),
            };
            match sent {
                Ok(_) => return Ok(()),
                Err(error) => self.apply_policy(self.failed(error), std::mem::take(&mut is_first), deadline)?,
            }
        }
    }

    /// Does [`store`](ByteSender::store), and waits for a full disk until `deadline`.
    pub(super) fn store_until(&self, values: &[&[u8]], deadline: Deadline) -> Stored {
        let (mut count, mut is_first) = (0, true);
        loop {
            if let Err(error) = self.check_writable() {
                return (count, Err(error));
            }
            let rest = &values[count..];
            let (stored, sent) = self.stored(rest.len(), self.lease().producer().send_batch(&records(rest)));
            count += stored;
            let Err(error) = sent else { return (count, Ok(())) };
            if let Err(error) = self.apply_policy(error, std::mem::take(&mut is_first), deadline) {
                return (count, Err(error));
            }
        }
    }
}

// The async methods are `inline`, so that only a program with a durable channel compiles their futures.
impl ByteSender for Sink {
    fn send(&self, value: &[u8], timeout: Duration) -> Sent {
        let deadline = if timeout == Duration::MAX { Deadline::never() } else { Deadline::after(timeout) };
        let Some(limit) = &self.settings.limit else { return self.store_one(value, deadline) };
        self.check_open().map_err(rejected)?;
        self.check_size(value)?;
        let _room = limit.admit(stored_size(&[value]), timeout)?;
        self.store_one(value, deadline)
    }

    fn send_without_waiting(&self, value: &[u8]) -> Option<Sent> {
        let producer = self.appending.as_ref()?;
        let _room = match &self.settings.limit {
            Some(limit) => Some(limit.wait_for_room(stored_size(&[value]), Duration::ZERO)?.ok()?),
            None => None,
        };
        self.check_writable().ok()?;
        let sent = producer.try_lock()?.produce_without_waiting(0, Record::new(value))?;
        match sent {
            Err(error) if self.policy_for(&error).is_some() => None,
            sent => Some(sent.map_err(|error| self.failed(error))),
        }
    }

    fn check_size(&self, value: &[u8]) -> Sent {
        self.settings.template.check_size(0, &record(value)).map_err(rejected)
    }

    fn admitted_bytes_max(&self) -> usize {
        self.settings.limit.as_ref().map_or(usize::MAX, SizeLimit::admitted_bytes_max)
    }

    fn admit(&self, values: &[&[u8]], timeout: Duration) -> Sent<Room<'_>> {
        self.check_open().map_err(rejected)?;
        let Some(limit) = &self.settings.limit else { return Ok(None) };
        Ok(Some(Box::new(limit.admit(stored_size(values), timeout)?)))
    }

    #[inline]
    fn admit_async<'a>(&'a self, values: &[&[u8]]) -> BoxFuture<'a, Sent<Room<'a>>> {
        let bytes = stored_size(values);
        let checked = self.check_open().map_err(rejected).and(values.first().map_or(Ok(()), |it| self.check_size(it)));
        Box::pin(async move {
            checked?;
            let Some(limit) = &self.settings.limit else { return Ok(None) };
            Ok(Some(Box::new(limit.admit_async(bytes).await?) as _))
        })
    }

    fn store(&self, values: &[&[u8]]) -> Stored {
        self.store_until(values, Deadline::never())
    }

    #[inline]
    fn store_async<'a>(&'a self, values: &'a [&'a [u8]]) -> BoxFuture<'a, Stored> {
        Box::pin(async move {
            let (mut count, mut is_first) = (0, true);
            loop {
                if let Err(error) = self.check_writable() {
                    return (count, Err(error));
                }
                let rest = &values[count..];
                let (stored, sent) =
                    self.stored(rest.len(), self.lease().producer().send_batch_async(&records(rest)).await);
                count += stored;
                let Err(error) = sent else { return (count, Ok(())) };
                if let Err(error) = self.apply_policy_async(error, std::mem::take(&mut is_first)).await {
                    return (count, Err(error));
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
        self.settings.template.topic().name()
    }

    fn lag(&self) -> Result<u64> {
        // Only the open queue knows the held values whose records a full channel has deleted.
        if let Some(queue) = self.settings.queue.get() {
            return Ok(queue.metrics()?.unfinished());
        }
        let offsets = self.settings.broker.group(self.topic().as_str()).offsets()?;
        let lags = offsets.iter().filter(|it| it.partition.topic == *self.topic()).map(|it| it.lag());
        let what =
            "the channel's lag is unknown: it needs a Headwater broker on which a receiver has opened the channel";
        lags.reduce(|sum, lag| sum + lag).ok_or_else(|| Error::Unsupported { what: what.into() })
    }

    fn backlog(&self) -> Result<Backlog> {
        if let Some(queue) = self.settings.queue.get() {
            return backlog_of(queue);
        }
        let queue = self.settings.queue_builder.clone().build()?;
        let backlog = backlog_of(&queue)?;
        self.settings.queue.get_or_init(|| queue);
        Ok(backlog)
    }

    fn check_open(&self) -> Result<()> {
        self.settings.template.topic().check_open()
    }

    #[inline]
    fn until_closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Ok(partition) = self.settings.template.topic().partition(0) else { return };
            partition.visibility_notify(Default::default()).until(|| self.check_open().err()).await;
        })
    }

    fn duplicate(&self) -> Box<dyn ByteSender> {
        Box::new(self.with_own_order())
    }
}

/// Returns the backlog of the channel with this `queue`.
pub(super) fn backlog_of(queue: &Queue) -> Result<Backlog> {
    let what = "the broker does not know the size of the channel's backlog; use `lag` instead";
    queue.metrics()?.backlog.ok_or_else(|| Error::Unsupported { what: what.into() })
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
        self.producer.get_or_insert_with(|| self.sink.settings.template.clone())
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        self.sink.idle.lock().extend(self.producer.take());
    }
}
