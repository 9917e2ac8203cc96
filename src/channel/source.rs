//! Fills the [buffer](super::buffer) of a durable channel from its queue, and lets the receivers wait for that.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::channel::buffer::{Buffer, Step};
use crate::channel::error::RecvError;
use crate::channel::read_ahead::{LOCAL_MAX, REMOTE_MAX, ReadAhead, UNREAD_TIME_MAX};
use crate::channel::sink::backlog_of;
use crate::channel::tail::reader::TailReader;
use crate::channel::tail::store::Tail;
use crate::channel::transport::{
    BoxFuture, Claim, Decoder, HeldValues, ReceiverId, Request, SmallValue, ValueSource, Waiter,
};
use crate::common::backlog::Backlog;
use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;
use crate::platform::timer::Timed;
use crate::queue::builder::IN_FLIGHT_MAX;
use crate::queue::delivery::WHILE_HELD;
use crate::queue::idle_taker::Wake;
use crate::queue::partition::state::IN_FLIGHT_DEFAULT;
use crate::queue::shared::Want;
use crate::queue::{Delivery, Queue};
use crate::ring::stop::StopHandle;
use crate::ring::{Notify, wait_any};

pub(super) struct Source {
    buffer: Arc<Buffer>,
    /// Set if the channel keeps values in memory.
    memory: Option<TailReader>,
    expiry: Arc<Expiry>,
    alarm: Arc<Alarm>,
    topic: Topic,
    /// The user's handle, which can be shared with other channels.
    stop: StopHandle,
    closed: StopHandle,
    /// The user's own `max_in_flight`, at which receivers wait.
    max_in_flight: Option<usize>,
    /// Set once an alert has said that they do.
    has_reported_limit: OnceLock<()>,
    /// Keeps the broker's housekeeping running, which deletes the acked values.
    _broker: Broker,
}

/// The timer target that returns unread values. It holds its lock while it works, and loses the buffer when the last receiver is
/// dropped, so it cannot keep the broker's directory locked.
struct Expiry {
    buffer: Mutex<Option<Arc<Buffer>>>,
    /// Whether the timer is set. It keeps a busy channel away from the timer's lock.
    is_set: AtomicBool,
}

impl Timed for Expiry {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        // Relaxed: the buffer's lock, taken next, orders this before the check of a later lease.
        self.is_set.store(false, Ordering::Relaxed);
        self.buffer.lock().as_ref()?.return_stale()
    }
}

/// The timer target that wakes the receivers in their backoffs. It also fires when the broker closes.
struct Alarm(Notify);

impl Timed for Alarm {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.0.notify_all();
        None
    }
}

impl Source {
    pub(super) fn new(
        queue: Queue,
        topic: Topic,
        stop: StopHandle,
        max_in_flight: Option<usize>,
        tail: Option<Arc<Tail>>,
        broker: Broker,
    ) -> Self {
        let context = broker.registry().context();
        let most = match broker.role().is_standalone() {
            // Nothing would return the values that stay unread.
            _ if context.clock.is_manual() || !context.threads().are_allowed() => 0,
            true => LOCAL_MAX,
            false => REMOTE_MAX,
        };
        // Other processes need their share of the limit.
        let most = most.min(max_in_flight.map_or(usize::MAX, |max| max / 4));
        let read_ahead = ReadAhead::new(most, queue.settings().dead_letter.is_none());
        let buffer = Buffer::new(queue, read_ahead);
        Self {
            expiry: Arc::new(Expiry { buffer: Mutex::new(Some(Arc::clone(&buffer))), is_set: AtomicBool::new(false) }),
            alarm: Arc::new(Alarm(Notify::new())),
            memory: tail.map(|tail| TailReader::new(tail, &buffer, &stop)),
            buffer,
            topic,
            stop,
            closed: StopHandle::new(),
            max_in_flight,
            has_reported_limit: OnceLock::new(),
            _broker: broker,
        }
    }

    /// Returns what a receiver has to do for `request`, unless the channel has ended.
    fn next_step(&self, request: Request) -> Result<Step, RecvError> {
        if self.is_stopped() {
            self.end();
            return Err(RecvError::Closed);
        }
        let step = self.buffer.next_step(request);
        match step {
            Step::Lease { .. } => self.check_held()?,
            Step::BackOff { .. } => self.topic.check_open().map_err(take_failed)?,
            Step::Nothing | Step::Bury(_) => {}
        }
        Ok(step)
    }

    fn end(&self) {
        self.buffer.end();
        self.memory.iter().for_each(TailReader::leave);
    }

    /// Returns whether the receivers can go on with values in memory. Otherwise `refilled` is used once they may.
    fn has_values_in_memory(&self, refilled: &StopHandle) -> bool {
        self.memory.as_ref().is_some_and(|memory| memory.has_values_or_watch(refilled))
    }

    /// Makes sure that a channel whose receivers hold all the values that they may does not look empty.
    fn check_held(&self) -> Result<(), RecvError> {
        let held = self.buffer.held() + self.memory.as_ref().map_or(0, TailReader::held);
        match self.max_in_flight {
            None if held >= IN_FLIGHT_MAX => {
                let limit = format!("the receivers of {} hold that many values; ack or drop some", self.topic.name());
                let error = Error::InvalidConfig { setting: "max_in_flight", value: IN_FLIGHT_MAX.to_string(), limit };
                return Err(RecvError::Failed(Box::new(error)));
            }
            // The queue reports a high limit itself.
            Some(max) if held >= max && max >= IN_FLIGHT_DEFAULT && self.buffer.queue.local().is_some() => {}
            Some(max) if held >= max && self.has_reported_limit.set(()).is_ok() => {
                let problem =
                    format!("its receivers hold {max} values, which is its `max_in_flight`, and wait for an ack");
                let alert = Alert::QueueProblem { queue: self.buffer.queue.name().into(), problem };
                self.buffer.context().alerts.raise(alert);
            }
            _ => {}
        }
        Ok(())
    }

    #[inline]
    fn is_stopped(&self) -> bool {
        self.stop.is_stopped() || self.closed.is_stopped()
    }

    fn add(&self, deliveries: Vec<Delivery>, request: Request) {
        if self.buffer.add(deliveries, request) {
            self.watch_unread();
        }
    }

    /// Makes sure that the unread values return to the queue unless they are received soon.
    fn watch_unread(&self) {
        // Relaxed: see `Expiry::fire`.
        if !self.expiry.is_set.swap(true, Ordering::Relaxed) {
            self.buffer.context().wake_timer.after(UNREAD_TIME_MAX, &self.expiry);
        }
    }

    /// Returns a value once a backoff until the uptime `due` has to be checked again. Until then, it keeps the alarm set.
    fn poll_backoff(&self, due: Duration, signal: &StopHandle) -> Option<()> {
        let context = self.buffer.context();
        let has_ended = context.clock.uptime() >= due || signal.is_stopped() || self.is_closed();
        if !has_ended {
            context.wake_timer.at(due, &self.alarm);
        }
        has_ended.then_some(())
    }

    /// Waits until the channel is stopped or `signal` is used.
    async fn until_stopped_or(&self, signal: &StopHandle) {
        let is_used = || (self.is_stopped() || signal.is_stopped()).then_some(());
        let stopped = pin!(self.stop.notifier().until(is_used));
        let closed = pin!(self.closed.notifier().until(is_used));
        select(select(stopped, closed), pin!(signal.notifier().until(is_used))).await;
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.expiry.buffer.lock().take();
        self.buffer.clear();
    }
}

// The async methods are `inline`, so that only a program with a durable channel compiles their futures.
impl ValueSource for Source {
    fn join(&self) -> ReceiverId {
        self.buffer.join()
    }

    fn leave(&self, receiver: ReceiverId) {
        self.buffer.leave(receiver);
    }

    fn take_small(&self, receiver: ReceiverId, copy: &mut SmallValue) -> Option<Arc<dyn HeldValues>> {
        match &self.memory {
            _ if self.is_stopped() => None,
            Some(memory) if self.buffer.is_caught_up(receiver) => memory.take_small(copy),
            _ => self.buffer.take_small(receiver, copy),
        }
    }

    fn take(&self, request: Request, decoder: &mut dyn Decoder) -> Option<Claim> {
        if self.is_stopped() {
            return None;
        }
        let written = self.buffer.take(request, decoder, &|| self.watch_unread());
        written.or_else(|| self.memory.as_ref()?.take(request, decoder))
    }

    fn fill(&self, request: Request, deadline: Deadline) -> Option<Result<(), RecvError>> {
        loop {
            let memory = self.memory.as_ref().map(|memory| (memory, memory.writes()));
            match self.next_step(request) {
                Err(error) => return Some(Err(error)),
                Ok(Step::Nothing) => return Some(Ok(())),
                Ok(Step::Bury(undecodable)) => return Some(Err(bury(*undecodable))),
                Ok(Step::BackOff { due, signal }) => {
                    deadline.left()?;
                    // A thread does not rely on the timer, which a simulated disk can stop.
                    let left = Deadline::after(due.saturating_sub(self.buffer.context().clock.uptime()));
                    let notifiers = [self.stop.notifier(), self.closed.notifier(), signal.notifier(), &self.alarm.0];
                    wait_any(&notifiers, deadline.earlier(left), || self.poll_backoff(due, &signal));
                }
                Ok(Step::Lease { refilled, .. }) if self.has_values_in_memory(&refilled) => return Some(Ok(())),
                Ok(Step::Lease { ahead, refilled }) => {
                    match self.buffer.queue.take_until(
                        want(request, ahead),
                        deadline,
                        &[&self.stop, &self.closed, &refilled],
                    ) {
                        Err(error) => return Some(Err(take_failed(error))),
                        Ok(deliveries) if !deliveries.is_empty() => {
                            self.add(deliveries, request);
                            return Some(Ok(()));
                        }
                        Ok(_) if refilled.is_stopped() || self.is_stopped() => {}
                        Ok(_) if self.has_values_in_memory(&refilled) => return Some(Ok(())),
                        Ok(_) if memory.is_some_and(|(memory, writes)| memory.has_written_since(writes)) => {}
                        Ok(_) => return None,
                    }
                }
            }
        }
    }

    #[inline]
    fn fill_async(self: Arc<Self>, request: Request, waiter: Waiter) -> BoxFuture<'static, Result<(), RecvError>> {
        let wake = match waiter {
            Waiter::Call => Wake::InTurn,
            #[cfg(feature = "stream")]
            Waiter::Stream => Wake::Always,
        };
        Box::pin(async move {
            let threads = self.buffer.context().threads();
            threads.yield_to_receive().await;
            loop {
                if self.memory.is_some() && self.is_stopped() {
                    // That writes the values.
                    threads.if_task_has_waker().await.unblock_with(&self, |source| source.end()).await;
                }
                match self.next_step(request)? {
                    Step::Nothing => return Ok(()),
                    Step::Bury(undecodable) => {
                        return Err(threads.if_task_has_waker().await.unblock(move || bury(*undecodable)).await);
                    }
                    Step::BackOff { due, signal } => {
                        let ended = pin!(self.alarm.0.until(|| self.poll_backoff(due, &signal)));
                        select(pin!(self.until_stopped_or(&signal)), ended).await;
                    }
                    Step::Lease { refilled, .. } if self.has_values_in_memory(&refilled) => return Ok(()),
                    Step::Lease { ahead, refilled } => {
                        let take = pin!(self.buffer.queue.take_wanted_async(want(request, ahead), wake));
                        if let Either::Right((taken, _)) = select(pin!(self.until_stopped_or(&refilled)), take).await {
                            self.add(taken.map_err(take_failed)?, request);
                            return Ok(());
                        }
                    }
                }
            }
        })
    }

    fn lag(&self) -> Result<u64> {
        // In this order, a value that is written meanwhile counts twice instead of never.
        let in_memory = self.memory.as_ref().map_or(0, TailReader::len);
        Ok(in_memory + self.buffer.queue.metrics()?.unfinished())
    }

    fn backlog(&self) -> Result<Backlog> {
        backlog_of(&self.buffer.queue)
    }

    fn close(&self) {
        self.closed.stop();
        self.end();
    }

    fn is_closed(&self) -> bool {
        self.is_stopped() || self.topic.check_open().is_err()
    }
}

fn want(request: Request, ahead: usize) -> Want {
    Want { ahead: Some(ahead), ..Want::jobs(request.max, WHILE_HELD) }
}

/// Makes an undecodable value a dead one, and returns its error. Blocks.
fn bury((delivery, error): (Delivery, Error)) -> RecvError {
    delivery.bury_undecodable();
    RecvError::Failed(Box::new(error))
}

fn take_failed(error: Error) -> RecvError {
    if error.is_closed() { RecvError::Closed } else { RecvError::Failed(Box::new(error)) }
}
