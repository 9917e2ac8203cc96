//! Sends values to a tail, and applies the channel's policy if that is full and cannot be written.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::channel::disk_space::DiskSpace;
use crate::channel::error::SendError;
use crate::channel::sink::Sink;
use crate::channel::tail::store::{Half, Place, Tail};
use crate::channel::tail::values::size_of;
use crate::channel::transport::{BoxFuture, ByteSender, Room, Sent, Stored, rejected};
use crate::common::backlog::Backlog;
use crate::common::config::OnFull;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::platform::time::Deadline;

pub(in crate::channel) struct TailSender {
    tail: Arc<Tail>,
    /// The size limit of the disk, and the way of the values that the tail does not take.
    sink: Arc<Sink>,
    /// Clones share it.
    membership: Arc<Membership>,
}

/// Counts a sender and its clones as one half of the tail.
struct Membership(Arc<Tail>);

impl Drop for Membership {
    fn drop(&mut self) {
        self.0.leave(Half::Sender);
    }
}

/// What a send has to do with a value for which the inbox had no room.
enum Step {
    Repeat,
    /// Store up to this many values on disk.
    StoreOnDisk(usize),
    /// Go on with the next value, because this one counts as dropped.
    Skip,
    /// Wait for the disk or for the receivers.
    Wait,
}

impl TailSender {
    pub(in crate::channel) fn new(tail: Arc<Tail>, sink: Sink, space: DiskSpace) -> Result<Self> {
        tail.add_sender(space)?;
        Ok(Self { membership: Arc::new(Membership(Arc::clone(&tail))), tail, sink: Arc::new(sink) })
    }

    /// Does [`store`](ByteSender::store), and waits for a failing disk until `deadline`.
    fn store_until(&self, values: &[&[u8]], deadline: Deadline) -> Stored {
        let mut count = 0;
        loop {
            let value = match self.push(values, &mut count) {
                ControlFlow::Continue(value) => value,
                ControlFlow::Break(sent) => return (count, sent),
            };
            match next_step(&self.tail, &self.sink, size_of(value)) {
                Ok(Step::Repeat) => {}
                Ok(Step::Skip) => count += 1,
                Ok(Step::StoreOnDisk(max)) => match self.sink.store_until(first(&values[count..], max), deadline) {
                    (stored, Ok(())) => count += stored,
                    (stored, failed) => return (count + stored, failed),
                },
                Ok(Step::Wait) => match self.sink.wait_for_disk(deadline) {
                    Ok(()) => {}
                    failed => return (count, failed),
                },
                Err(error) => return (count, Err(error)),
            }
        }
    }

    /// Adds the `values` from the index `count` on, and advances that. Continues with the first that has no room.
    fn push<'v>(&self, values: &[&'v [u8]], count: &mut usize) -> ControlFlow<Sent, &'v [u8]> {
        if *count < values.len()
            && let Err(error) = self.check_open()
        {
            return ControlFlow::Break(Err(rejected(error)));
        }
        *count += self.tail.try_push(&values[*count..]);
        values.get(*count).map_or(ControlFlow::Break(Ok(())), |value| ControlFlow::Continue(*value))
    }

    /// Runs `work` where it may block.
    async fn unblock<R: Send + 'static>(&self, work: impl FnOnce(&Tail, &Sink) -> R + Send + 'static) -> R {
        let (tail, sink) = (Arc::clone(&self.tail), Arc::clone(&self.sink));
        self.tail.context().threads().unblock(move || work(&tail, &sink)).await
    }

    #[inline]
    fn check(&self, value: &[u8]) -> Sent {
        self.check_open().map_err(rejected)?;
        self.check_size(value)
    }
}

/// Makes room for a value of `size`. Blocks.
fn next_step(tail: &Tail, sink: &Sink, size: usize) -> Sent<Step> {
    tail.check_not_writing_here()?;
    match tail.make_room(size, true) {
        Ok(Place::Memory) => return Ok(Step::Repeat),
        Ok(Place::DiskForOne) => return Ok(Step::StoreOnDisk(1)),
        Ok(Place::DiskForAll) => return Ok(Step::StoreOnDisk(usize::MAX)),
        // An alert has reported it.
        Err(_) => {}
    }
    tail.topic.check_open().map_err(rejected)?;
    match sink.on_full() {
        OnFull::Block => Ok(Step::Wait),
        OnFull::Reject => Err(SendError::Full(())),
        OnFull::DropOldest => {
            let (dropped, fits) = tail.drop_oldest(size);
            sink.count_dropped(dropped as u64 + u64::from(!fits));
            Ok(if fits { Step::Repeat } else { Step::Skip })
        }
    }
}

fn first<T>(values: &[T], max: usize) -> &[T] {
    &values[..max.min(values.len())]
}

fn total_size(values: &[&[u8]]) -> usize {
    values.iter().map(|value| size_of(value)).sum()
}

// The async methods are `inline`, so that only a program with a durable channel compiles their futures.
impl ByteSender for TailSender {
    fn send(&self, value: &[u8], timeout: Duration) -> Sent {
        self.check(value)?;
        if self.tail.try_push(&[value]) == 1 {
            return Ok(());
        }
        let deadline = Deadline::after(timeout);
        let _room = self.admit(&[value], timeout)?;
        self.store_until(&[value], deadline).1
    }

    fn send_without_waiting(&self, value: &[u8]) -> Option<Sent> {
        self.check(value).ok()?;
        (self.tail.try_push(&[value]) == 1).then_some(Ok(()))
    }

    fn check_size(&self, value: &[u8]) -> Sent {
        self.sink.check_size(value)
    }

    fn admitted_bytes_max(&self) -> usize {
        self.sink.admitted_bytes_max().min(self.tail.limits.bytes / 4)
    }

    fn admit(&self, values: &[&[u8]], timeout: Duration) -> Sent<Room<'_>> {
        self.check_open().map_err(rejected)?;
        self.tail.check_not_writing_here()?;
        // The size limit has to see what this writes. A failure is left to the store.
        let _ = self.tail.make_room(total_size(values), false);
        self.sink.admit(values, timeout)
    }

    #[inline]
    fn admit_async<'a>(&'a self, values: &[&[u8]]) -> BoxFuture<'a, Sent<Room<'a>>> {
        let (size, admitting) = (total_size(values), self.sink.admit_async(values));
        Box::pin(async move {
            // Nothing else may make this task yield.
            self.tail.context().threads().cooperate(std::future::ready(())).await;
            if !self.tail.sequence.has_room_for(size) {
                // As in `admit`.
                let _ = self.unblock(move |tail, _| tail.make_room(size, false).map(drop)).await;
            }
            admitting.await
        })
    }

    fn store(&self, values: &[&[u8]]) -> Stored {
        // Only the value of a permit is unchecked.
        match values.first().map_or(Ok(()), |value| self.check_size(value)) {
            Ok(()) => self.store_until(values, Deadline::never()),
            Err(error) => (0, Err(error)),
        }
    }

    #[inline]
    fn store_async<'a>(&'a self, values: &'a [&'a [u8]]) -> BoxFuture<'a, Stored> {
        Box::pin(async move {
            if let Some(Err(error)) = values.first().map(|value| self.check_size(value)) {
                return (0, Err(error));
            }
            let mut count = 0;
            loop {
                let size = match self.push(values, &mut count) {
                    ControlFlow::Continue(value) => size_of(value),
                    ControlFlow::Break(sent) => return (count, sent),
                };
                match self.unblock(move |tail, sink| next_step(tail, sink, size)).await {
                    Ok(Step::Repeat) => {}
                    Ok(Step::Skip) => count += 1,
                    Ok(Step::StoreOnDisk(max)) => match self.sink.store_async(first(&values[count..], max)).await {
                        (stored, Ok(())) => count += stored,
                        (stored, failed) => return (count + stored, failed),
                    },
                    Ok(Step::Wait) => match self.sink.wait_for_disk_async().await {
                        Ok(()) => {}
                        failed => return (count, failed),
                    },
                    Err(error) => return (count, Err(error)),
                }
            }
        })
    }

    fn flush(&self) -> Result<()> {
        self.tail.check_process()?;
        self.tail.flush()
    }

    #[inline]
    fn flush_async(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.unblock(|tail, _| tail.flush()))
    }

    fn topic(&self) -> &TopicName {
        self.sink.topic()
    }

    fn lag(&self) -> Result<u64> {
        // In this order, a value that is written meanwhile counts twice instead of never.
        Ok(self.tail.sequence.in_memory().amount.values + self.sink.lag()?)
    }

    fn backlog(&self) -> Result<Backlog> {
        self.sink.backlog()
    }

    fn check_open(&self) -> Result<()> {
        self.tail.check_process()?;
        self.sink.check_open()
    }

    #[inline]
    fn until_closed(&self) -> BoxFuture<'_, ()> {
        self.sink.until_closed()
    }

    fn duplicate(&self) -> Box<dyn ByteSender> {
        let sink = Arc::new(self.sink.with_own_order());
        Box::new(Self { tail: Arc::clone(&self.tail), sink, membership: Arc::clone(&self.membership) })
    }
}
