//! The queue from which the receivers of a durable channel take their values.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::channel::error::RecvError;
use crate::channel::transport::{BoxFuture, Deliveries, DeliverySource, Encoded, Taken, Waiter};
use crate::common::error::{Error, Result};
use crate::platform::sync::{AtomicUsize, Ordering};
use crate::platform::time::Deadline;
use crate::queue::builder::IN_FLIGHT_MAX;
use crate::queue::delivery::WHILE_HELD;
use crate::queue::idle_taker::Wake;
use crate::queue::partition::state::IN_FLIGHT_DEFAULT;
use crate::queue::{Delivery, Queue};
use crate::ring::stop::StopHandle;

pub(super) struct Source {
    queue: Queue,
    topic: Topic,
    /// The user's handle, which can be shared with other channels.
    stop: StopHandle,
    closed: StopHandle,
    /// The number of values that the receivers have yet to ack or drop.
    held: Arc<AtomicUsize>,
    /// The user's own `max_in_flight`, at which receivers wait.
    max_in_flight: Option<usize>,
    /// Set once an alert has said that they do.
    has_reported_limit: OnceLock<()>,
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    broker: Broker,
}

impl Source {
    pub(super) fn new(
        queue: Queue,
        topic: Topic,
        stop: StopHandle,
        max_in_flight: Option<usize>,
        broker: Broker,
    ) -> Self {
        let (closed, held, has_reported_limit) = Default::default();
        Self { queue, topic, stop, closed, held, max_in_flight, has_reported_limit, broker }
    }

    /// Makes sure that a channel whose receivers hold all the values that they may does not look empty.
    fn check_held(&self) -> Result<(), RecvError> {
        let held = self.held.load(Ordering::Relaxed); // Relaxed: the count orders no other memory.
        match self.max_in_flight {
            _ if self.is_stopped() => {}
            None if held >= IN_FLIGHT_MAX => {
                let limit = format!("the receivers of {} hold that many values; ack or drop some", self.topic.name());
                let error = Error::InvalidConfig { setting: "max_in_flight", value: IN_FLIGHT_MAX.to_string(), limit };
                return Err(RecvError::Failed(Box::new(error)));
            }
            // The queue reports a high limit itself.
            Some(max) if held >= max && max >= IN_FLIGHT_DEFAULT && self.queue.local().is_some() => {}
            Some(max) if held >= max && self.has_reported_limit.set(()).is_ok() => {
                let problem =
                    format!("its receivers hold {max} values, which is its `max_in_flight`, and wait for an ack");
                let alert = Alert::QueueProblem { queue: self.queue.name().into(), problem };
                self.broker.registry().context().alerts.raise(alert);
            }
            _ => {}
        }
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.stop.is_stopped() || self.closed.is_stopped()
    }

    fn hand_out(&self, jobs: Vec<Delivery>) -> Box<dyn Deliveries> {
        let hold = Hold::new(&self.held, jobs.iter().map(Delivery::count).sum());
        Box::new(Jobs { queue: (hold.count > 1).then(|| self.queue.clone()), jobs, hold })
    }
}

// The async methods are `inline`, so that only a program with a durable channel compiles their futures.
impl DeliverySource for Source {
    fn take(&self, max: usize, timeout: Duration) -> Option<Taken> {
        if let Err(error) = self.check_held() {
            return Some(Err(error));
        }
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
            self.check_held()?;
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
        Ok(self.queue.metrics()?.unfinished())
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

/// Counts some values as held until it is dropped.
#[derive(Debug)]
struct Hold {
    held: Arc<AtomicUsize>,
    count: usize,
}

impl Hold {
    fn new(held: &Arc<AtomicUsize>, count: usize) -> Self {
        held.fetch_add(count, Ordering::Relaxed); // Relaxed: the count orders no other memory.
        Self { held: Arc::clone(held), count }
    }

    fn split_off(&mut self, at: usize) -> Self {
        let count = self.count.saturating_sub(at);
        self.count -= count;
        Self { held: Arc::clone(&self.held), count }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.held.fetch_sub(self.count, Ordering::Relaxed); // Relaxed: the count orders no other memory.
    }
}

#[derive(Debug)]
struct Jobs {
    /// Each is a run of values, or a single one.
    jobs: Vec<Delivery>,
    hold: Hold,
    /// The queue that acks several jobs at once. A single job does not need it.
    queue: Option<Queue>,
}

impl Jobs {
    /// Removes and returns the deliveries of the values from index `at` on.
    fn split_jobs(&mut self, at: usize) -> Vec<Delivery> {
        let mut later = Vec::new();
        let mut end = self.hold.count;
        while end > at
            && let Some(last) = self.jobs.last_mut()
        {
            let start = end - last.count();
            later.extend(if start >= at { self.jobs.pop() } else { Some(last.split_off(at - start)) });
            end = start;
        }
        later.reverse();
        later
    }

    /// Drops the values at the indexes of `failures`, which are sorted. The queue delivers them again after its backoff.
    fn drop_failed(&mut self, failures: &[(usize, Error)]) {
        let mut kept = Vec::new();
        let mut kept_holds = Vec::new();
        for (at, error) in failures.iter().rev() {
            kept.push(self.split_jobs(at + 1));
            kept_holds.push(self.hold.split_off(at + 1));
            self.split_jobs(*at).into_iter().for_each(|job| drop(job.with_error(error)));
            drop(self.hold.split_off(*at));
        }
        self.jobs.extend(kept.into_iter().rev().flatten());
        self.hold.count += kept_holds.iter_mut().map(|hold| std::mem::take(&mut hold.count)).sum::<usize>();
    }
}

impl Deliveries for Jobs {
    fn len(&self) -> usize {
        self.hold.count
    }

    fn decode(&mut self, decode: &mut dyn FnMut(Encoded<'_>) -> Result<()>) -> Option<Error> {
        let mut failures = Vec::new();
        let mut at = 0;
        for job in &mut self.jobs {
            job.report_if_at_risk();
            job.read_records(|place, record| {
                let (topic, partition) = (&place.topic, place.partition);
                if let Err(error) = decode(Encoded { bytes: record.value(), topic, partition, offset: record.offset() })
                {
                    failures.push((at, error));
                }
                at += 1;
            });
        }
        if !failures.is_empty() {
            self.drop_failed(&failures);
        }
        failures.into_iter().next().map(|(_, error)| error)
    }

    fn split_off(&mut self, at: usize) -> Box<dyn Deliveries> {
        Box::new(Self { jobs: self.split_jobs(at), hold: self.hold.split_off(at), queue: self.queue.clone() })
    }

    fn ack(mut self: Box<Self>) -> Result<()> {
        match self.queue {
            Some(queue) => queue.ack_all(self.jobs),
            None => self.jobs.pop().map_or(Ok(()), Delivery::ack),
        }
    }

    #[inline]
    fn ack_async(self: Box<Self>) -> BoxFuture<'static, Result<()>> {
        let Self { mut jobs, queue, .. } = *self;
        match (queue, jobs.len()) {
            (_, 0) => Box::pin(async { Ok(()) }),
            (Some(queue), _) => Box::pin(async move { queue.ack_all_async(jobs).await }),
            (None, _) => Box::pin(jobs.remove(0).ack_async()),
        }
    }
}
