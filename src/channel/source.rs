//! The queue from which the receivers of a durable channel take their values. In a cluster, they open it again when their node
//! has lost it, as a worker does.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::broker::Broker;
use crate::channel::error::RecvError;
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::delivery::WHILE_HELD;
use crate::queue::idle_taker::Wake;
use crate::queue::reopen::{PAUSE, Reopening, may_pass};
use crate::queue::{Delivery, Queue};

pub(super) struct Source {
    /// No other lock is taken while this one is held.
    queue: Mutex<Arc<Queue>>,
    /// Held while the queue is reopened.
    reopening: Mutex<Reopening>,
    stop: StopHandle,
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    broker: Broker,
}

impl Source {
    pub(super) fn new(queue: Queue, stop: StopHandle, broker: Broker) -> Self {
        Self { queue: Mutex::new(Arc::new(queue)), reopening: Mutex::default(), stop, broker }
    }

    fn last_queue(&self) -> Arc<Queue> {
        Arc::clone(&self.queue.lock())
    }

    /// Returns the queue. If it is lost, this blocks for one attempt to open it again.
    pub(super) fn queue(&self) -> Result<Arc<Queue>> {
        let queue = self.last_queue();
        if !queue.is_lost() {
            return Ok(queue);
        }
        // Without a quorum, each caller that queued for the lock would add a request timeout.
        let mut reopening = self.reopening.try_lock().ok_or(Error::Timeout {
            what: "opening the channel's queue again",
            after: Duration::ZERO,
            way_out: "another receiver is still trying; retry later",
        })?;
        let queue = self.last_queue();
        if let Some(reopened) = reopening.attempt(&queue)? {
            *self.queue.lock() = Arc::new(reopened);
        }
        Ok(self.last_queue())
    }

    /// Blocks for up to `timeout`. A queue that is still lost then is an error, because it may have values.
    pub(super) fn take(&self, timeout: Duration) -> Result<Option<Delivery>, RecvError> {
        let deadline = Deadline::after(timeout);
        let next_check = || deadline.earlier(Deadline::after(PAUSE));
        while !self.stop.is_stopped() {
            let queue = match self.queue() {
                Err(error) if may_pass(&error) && deadline.left().is_some() => {
                    self.stop.notifier().wait(next_check(), || self.stop.is_stopped().then_some(()));
                    continue;
                }
                queue => queue.map_err(take_failed)?,
            };
            let until = if queue.can_be_lost() { next_check() } else { deadline };
            let taken = queue.take_until(1, WHILE_HELD, until, &[&self.stop]);
            // The values of a lost queue may have been acked elsewhere.
            if queue.is_lost() {
                continue;
            }
            let delivery = taken.map_err(take_failed)?.pop();
            if delivery.is_some() || deadline.left().is_none() {
                return Ok(delivery);
            }
        }
        Err(RecvError::Closed)
    }

    pub(super) async fn take_async(self: Arc<Self>, wake: Wake) -> Result<Delivery, RecvError> {
        let stopped = pin!(self.stop.notifier().until(|| self.stop.is_stopped().then_some(())));
        match select(stopped, pin!(self.until_taken(wake))).await {
            Either::Left(_) => Err(RecvError::Closed),
            Either::Right((delivery, _)) => delivery.map_err(take_failed),
        }
    }

    async fn until_taken(self: &Arc<Self>, wake: Wake) -> Result<Delivery> {
        loop {
            let queue = self.last_queue();
            if queue.is_lost() {
                match self.broker.registry().context().fs.threads().unblock_with(self, |it| it.queue()).await {
                    Ok(_) => {}
                    Err(error) if may_pass(&error) => queue.pause_async().await,
                    Err(error) => return Err(error),
                }
                continue;
            }
            let taking = pin!(queue.take_locked_async(1, WHILE_HELD, wake));
            if let Either::Left((taken, _)) = select(taking, pin!(queue.until_lost())).await
                && !queue.is_lost()
            {
                return Ok(taken?.remove(0));
            }
        }
    }
}

fn take_failed(error: Error) -> RecvError {
    if error.is_closed() { RecvError::Closed } else { RecvError::Failed(Box::new(error)) }
}
