//! The queue from which the receivers of a durable channel take their values.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::channel::error::RecvError;
use crate::channel::transport::{BoxFuture, Deliveries, DeliverySource, Encoded, Taken, Waiter};
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::platform::time::Deadline;
use crate::queue::delivery::WHILE_HELD;
use crate::queue::idle_taker::Wake;
use crate::queue::{Delivery, Queue};

pub(super) struct Source {
    queue: Queue,
    topic: Topic,
    /// The user's handle, which can be shared with other channels.
    stop: StopHandle,
    closed: StopHandle,
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    _broker: Broker,
}

impl Source {
    pub(super) fn new(queue: Queue, topic: Topic, stop: StopHandle, broker: Broker) -> Self {
        Self { queue, topic, stop, closed: StopHandle::new(), _broker: broker }
    }

    fn is_stopped(&self) -> bool {
        self.stop.is_stopped() || self.closed.is_stopped()
    }

    fn hand_out(&self, jobs: Vec<Delivery>) -> Box<dyn Deliveries> {
        Box::new(Jobs { queue: (jobs.len() > 1).then(|| self.queue.clone()), jobs })
    }
}

// The async methods are `inline`, so that only a program with a durable channel compiles their futures.
impl DeliverySource for Source {
    fn take(&self, max: usize, timeout: Duration) -> Option<Taken> {
        match self.queue.take_until(max, WHILE_HELD, Deadline::after(timeout), &[&self.stop, &self.closed]) {
            Ok(jobs) if jobs.is_empty() => self.is_stopped().then_some(Err(RecvError::Closed)),
            Ok(jobs) => Some(Ok(self.hand_out(jobs))),
            Err(error) => Some(Err(take_failed(error))),
        }
    }

    #[inline]
    fn take_async(self: Arc<Self>, max: usize, waiter: Waiter) -> BoxFuture<'static, Taken> {
        let wake = match waiter {
            Waiter::Call => Wake::InTurn,
            #[cfg(feature = "stream")]
            Waiter::Stream => Wake::Always,
        };
        Box::pin(async move {
            let is_stopped = || self.is_stopped().then_some(());
            let stopped = pin!(self.stop.notifier().until(is_stopped));
            let closed = pin!(self.closed.notifier().until(is_stopped));
            match select(select(stopped, closed), pin!(self.queue.take_locked_async(max, WHILE_HELD, wake))).await {
                Either::Left(_) => Err(RecvError::Closed),
                Either::Right((taken, _)) => Ok(self.hand_out(taken.map_err(take_failed)?)),
            }
        })
    }

    fn lag(&self) -> Result<u64> {
        Ok(self.queue.try_metrics()?.unfinished())
    }

    fn close(&self) {
        self.closed.stop();
    }

    fn is_closed(&self) -> bool {
        self.is_stopped() || self.topic.check_open().is_err()
    }
}

fn take_failed(error: Error) -> RecvError {
    if error.is_closed() { RecvError::Closed } else { RecvError::Failed(Box::new(error)) }
}

#[derive(Debug)]
struct Jobs {
    jobs: Vec<Delivery>,
    /// The queue that acks several jobs at once. A single job does not need it.
    queue: Option<Queue>,
}

impl Deliveries for Jobs {
    fn decode(&mut self, decode: &mut dyn FnMut(Encoded<'_>) -> Result<()>) -> Option<Error> {
        let mut first_error = None;
        let mut at = 0;
        while let Some(job) = self.jobs.get(at) {
            job.report_if_at_risk();
            let record = job.record();
            let (partition, offset) = (job.partition(), job.offset());
            match decode(Encoded { bytes: record.value(), topic: job.topic(), partition, offset }) {
                Ok(()) => at += 1,
                Err(error) => {
                    // The queue delivers it again after its backoff.
                    drop(self.jobs.remove(at).with_error(&error));
                    first_error.get_or_insert(error);
                }
            }
        }
        first_error
    }

    fn split_off(&mut self, at: usize) -> Box<dyn Deliveries> {
        Box::new(Self { jobs: self.jobs.split_off(at.min(self.jobs.len())), queue: self.queue.clone() })
    }

    fn ack(mut self: Box<Self>) -> Result<()> {
        match self.queue {
            Some(queue) => queue.ack_all(self.jobs),
            None => self.jobs.pop().map_or(Ok(()), Delivery::ack),
        }
    }

    #[inline]
    fn ack_async(self: Box<Self>) -> BoxFuture<'static, Result<()>> {
        let Self { mut jobs, queue } = *self;
        match (queue, jobs.len()) {
            (_, 0) => Box::pin(async { Ok(()) }),
            (Some(queue), _) => Box::pin(async move { queue.ack_all_async(jobs).await }),
            (None, _) => Box::pin(jobs.remove(0).ack_async()),
        }
    }
}
