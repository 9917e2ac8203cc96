//! The queue from which the receivers of a durable channel take their values.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::broker::Broker;
use crate::channel::error::RecvError;
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::platform::time::Deadline;
use crate::queue::delivery::WHILE_HELD;
use crate::queue::idle_taker::Wake;
use crate::queue::{Delivery, Queue};

pub(super) struct Source {
    pub(super) queue: Queue,
    stop: StopHandle,
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    _broker: Broker,
}

impl Source {
    pub(super) fn new(queue: Queue, stop: StopHandle, broker: Broker) -> Self {
        Self { queue, stop, _broker: broker }
    }

    pub(super) fn take(&self, timeout: Duration) -> Result<Option<Delivery>, RecvError> {
        match self.queue.take_until(1, WHILE_HELD, Deadline::after(timeout), &[&self.stop]).map_err(take_failed)?.pop()
        {
            None if self.stop.is_stopped() => Err(RecvError::Closed),
            delivery => Ok(delivery),
        }
    }

    pub(super) async fn take_async(self: Arc<Self>, wake: Wake) -> Result<Delivery, RecvError> {
        let stopped = pin!(self.stop.notifier().until(|| self.stop.is_stopped().then_some(())));
        match select(stopped, pin!(self.queue.take_locked_async(1, WHILE_HELD, wake))).await {
            Either::Left(_) => Err(RecvError::Closed),
            Either::Right((taken, _)) => Ok(taken.map_err(take_failed)?.remove(0)),
        }
    }
}

fn take_failed(error: Error) -> RecvError {
    if error.is_closed() { RecvError::Closed } else { RecvError::Failed(Box::new(error)) }
}
