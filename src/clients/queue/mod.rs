//! A durable topic as a work queue: each record is taken, and then acked, retried or rejected, by itself.
//!
//! There is no second copy of the data: a job is a record of the log, and the queue keeps which ones are done, how often
//! the others were delivered, and until when they rest. That is noted in the journal `__queue_state` (F-21), from which
//! it is put together when the queue is opened. The group of the queue's name has the contiguous beginning of what is
//! done as its committed offset, for lag and for retention.
//!
//! - `saved`: what is kept of the jobs of one partition, and its bytes; `table`: that of all queues, and the journal.
//! - `state`: what becomes of each job, without clock or disk; `reader`: from the log to jobs; `line`: both together.
//! - `dead`: dead letters; `shared`: what the handles of a queue share; `delivery`, `builder`: what people hold.

pub(crate) mod state_record;
pub(crate) mod state_machine;
pub(crate) mod state_store;
pub(crate) mod reader;
pub(crate) mod partition;
pub(crate) mod backoff;
pub(crate) mod metrics;
pub(crate) mod dead_letter;
pub(crate) mod shared;
pub(crate) mod delivery;
pub(crate) mod builder;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

pub use backoff::Backoff;
pub use builder::QueueBuilder;
pub use delivery::Delivery;
pub use metrics::QueueMetrics;

use crate::broker::Broker;
use crate::broker::auth::caller::{Caller, Permit};
use crate::broker::auth::resource::{Operation, Resource};
use crate::clients::queue::partition::Answered;
use crate::clients::queue::shared::Shared;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::until_durable::until_durable;
use crate::platform::time::Deadline;
use crate::ring::{Waiting, wait_any};

/// A durable topic as a work queue.
///
/// Workers [`take`](Self::take) jobs, which are the topic's records, and answer each by itself: [`ack`](Delivery::ack),
/// [`retry`](Delivery::retry), [`reject`](Delivery::reject). A clone is another handle on the same queue; each worker
/// takes one, or they share one. Other groups and queues read the same records undisturbed.
///
/// What is acked never comes back, also after a crash; everything else does, until it is acked or, where there is a
/// [dead-letter topic](QueueBuilder::dead_letter), has used up its deliveries: at least once. A record is on the disk
/// before it is handed out. The oldest of a partition comes first, the partitions take turns, and a job that was
/// delayed comes when it is due, so there is no order between jobs that workers have at the same time.
///
/// No thread is behind it: what has to be done when a time is up is done by whoever takes next.
///
/// ```
/// use headwater::{Broker, Record};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").open_or_create()?;
/// orders.producer()?.send_batch(&[Record::new(b"good"), Record::new(b"bad")])?;
///
/// let mailers = broker.queue("mailers").topic("orders").dead_letter("orders.dead").build()?;
/// while let Some(job) = mailers.take(Duration::ZERO)? {
///     if job.record().value() == b"good" { job.ack()? } else { job.reject()? }
/// }
/// assert_eq!(broker.topic("orders.dead").open()?.offsets(0)?, 0..1);
/// assert_eq!(mailers.redrive(u64::MAX)?, 1); // back into `orders`, to be tried once more
/// assert_eq!(mailers.take(Duration::ZERO)?.expect("again").record().value(), b"bad");
///
/// let refusal = broker.consumer("mailers", headwater::Start::Earliest).topics(["orders"]).build();
/// assert_eq!(refusal.unwrap_err().kind(), "group_in_use"); // queues and groups share their names
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Queue {
    shared: Arc<Shared>,
    /// To take its jobs.
    permit: Permit,
    /// To send dead letters back.
    redriving: Caller,
}

impl Broker {
    /// A work queue to be opened: see [`Queue`].
    pub fn queue(&self, name: &str) -> QueueBuilder {
        QueueBuilder::new(self.clone(), name)
    }
}

impl QueueBuilder {
    /// Opens the queue, or gives another handle on it if it is open in this broker.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] and [`Error::InvalidName`] name the limit; [`Error::UnknownTopic`];
    /// [`Error::GroupInUse`] if a consumer reads for a group of that name; [`Error::InconsistentGroup`] if the queue is
    /// open with other settings; [`Error::Denied`]; [`Error::Closed`]; why a topic or the journal cannot be opened.
    pub fn build(self) -> Result<Queue> {
        let redriving = self.caller().clone();
        let permit = redriving.permit(self.wants())?;
        Ok(Queue { shared: self.find_or_open()?, permit, redriving })
    }
}

impl Queue {
    /// The queue's name.
    pub fn name(&self) -> &str {
        self.shared.name()
    }

    /// The next job, waiting for at most `timeout` if there is none; `None` when there still is none.
    ///
    /// It waits also where as many jobs are not done with as [`max_in_flight`](QueueBuilder::max_in_flight) allows.
    ///
    /// # Errors
    /// [`Error::Closed`] once the broker is closed, also while waiting. [`Error::Denied`] once the caller may not take
    /// any more; a job in hand can still be answered. [`Error::Damaged`] and others of a read;
    /// [`Error::StorageFull`] if a delivery cannot be noted or a dead letter not be written: told when there is nothing
    /// else to hand out, and nothing is lost. [`Error::Fenced`], [`Error::Io`].
    pub fn take(&self, timeout: Duration) -> Result<Option<Delivery>> {
        Ok(self.take_batch(1, timeout)?.pop())
    }

    /// As many jobs as are ready, up to `max`, waiting for at most `timeout` if there is none. Each is answered by
    /// itself; [`ack_all`](Self::ack_all) answers many with one wait for the disk. With a `max` of 0 there is none.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub fn take_batch(&self, max: usize, timeout: Duration) -> Result<Vec<Delivery>> {
        let deadline = Deadline::after(timeout);
        let shared = &self.shared;
        loop {
            self.permit.check()?;
            let jobs = shared.take_now(max)?;
            if !jobs.is_empty() || max == 0 || deadline.left().is_none() {
                return Ok(jobs.into_iter().map(|job| Delivery::new(shared, job)).collect());
            }
            let tick = shared.next_tick();
            let until_tick = shared.until_next_tick().map_or(Deadline::never(), Deadline::after);
            // Somebody may give a job back that is due before those that are known now.
            let is_earlier = || shared.next_tick().is_some_and(|next| tick.is_none_or(|tick| next < tick));
            let has_news = || (shared.has_work() || is_earlier()).then_some(());
            wait_any(&shared.news(), deadline.earlier(until_tick), has_news);
        }
    }

    /// As [`take`](Self::take) without an end to the waiting, for tasks of any runtime.
    ///
    /// Cancel-safe: a job is taken only when it is returned. A job that is due later wakes the task on time, by the
    /// thread `headwater-linger`. A dead letter is written in line.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub async fn take_async(&self) -> Result<Delivery> {
        let shared = &self.shared;
        let partitions = shared.partitions();
        loop {
            self.permit.check()?;
            self.until_durable().await?;
            if let Some(job) = shared.take_now(1)?.pop() {
                return Ok(Delivery::new(shared, job));
            }
            let mut appended: Vec<_> =
                partitions.iter().map(|partition| Waiting::new(partition.news(Default::default()))).collect();
            let mut changed = Waiting::new(shared.changed());
            let mut is_first = true;
            poll_fn(|cx| {
                if !std::mem::take(&mut is_first) {
                    // Whatever woke it: a look around is cheap.
                    return Poll::Ready(());
                }
                appended.iter_mut().for_each(|waiting| waiting.arm(cx.waker()));
                changed.arm(cx.waker());
                shared.wake_at_next_tick();
                if shared.has_work() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }

    /// Waits until what is to be read next is on the disk, so that taking it does not.
    async fn until_durable(&self) -> Result<()> {
        for line in self.shared.lines.iter() {
            if let Some((log, end)) = line.to_be_synced() {
                until_durable(log, end).await?;
            }
        }
        Ok(())
    }

    /// Acks many jobs, and waits once until all acks are as safe as the queue's
    /// [`ack_acks`](QueueBuilder::ack_acks) say.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`] for the first whose time was up, when the others are acked. Otherwise as
    /// [`Delivery::ack`]: those that could not be noted come back. [`Error::InvalidConfig`] for jobs of another queue,
    /// which come back, all of them.
    pub fn ack_all(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<()> {
        let (noted_to, problem) = self.note_acks(jobs)?;
        self.shared.wait_for(noted_to)?;
        problem.map_or(Ok(()), Err)
    }

    /// As [`ack_all`](Self::ack_all), for tasks. Cancelling it may leave the acks noted or not.
    ///
    /// # Errors
    /// As [`ack_all`](Self::ack_all).
    pub async fn ack_all_async(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<()> {
        let (noted_to, problem) = self.note_acks(jobs)?;
        self.shared.until_safe(noted_to).await?;
        problem.map_or(Ok(()), Err)
    }

    /// Notes acks in the page cache: up to where the journal says so, and what is wrong with some of them.
    fn note_acks(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<(Offset, Option<Error>)> {
        let mut jobs: Vec<Delivery> = jobs.into_iter().collect();
        if jobs.iter().any(|job| !job.is_of(&self.shared)) {
            let limit = format!("only jobs of this handle's queue, {:?}, are allowed", self.name());
            return Err(Error::InvalidConfig { setting: "jobs", value: "another queue's".into(), limit });
        }
        let mut by_line: BTreeMap<usize, Vec<Answered>> = BTreeMap::new();
        for place in jobs.iter().map(Delivery::place) {
            by_line.entry(place.line).or_default().push(place.answered);
        }
        let (mut noted_to, mut problem) = (0, None);
        for (line, answers) in by_line {
            match self.shared.ack_line(line, &answers) {
                Ok((end, expired)) => {
                    let late = expired.first().map(|late| self.shared.lines[line].expired(self.name(), late.offset));
                    problem = problem.or(late);
                    noted_to = end.max(noted_to);
                    jobs.iter_mut().filter(|job| job.place().line == line).for_each(Delivery::set_answered);
                }
                Err(error) => problem = problem.or(Some(error)),
            }
        }
        Ok((noted_to, problem))
    }

    /// Sends dead letters of this queue back to the topics they came from, oldest first, `max` at most; returns how
    /// many. There they are new records, with the time of now and without the headers of a dead letter: other groups
    /// see them too, and their deliveries count anew.
    ///
    /// Which letters were sent back is kept, and they stay in the dead-letter topic for as long as that keeps them. A
    /// crash in the middle sends some again: none is lost.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a queue without a dead-letter topic; as a read or a send.
    pub fn redrive(&self, max: u64) -> Result<u64> {
        self.permit.check()?;
        let topics = self.shared.settings.topics.iter();
        topics
            .map(|name| Resource::topic(name.as_str()))
            .try_for_each(|to| self.redriving.check(Operation::Write, &to))?;
        self.shared.redrive(max)
    }

    /// Where the queue stands. O(jobs that are not done with).
    pub fn metrics(&self) -> QueueMetrics {
        self.shared.gauge().read().expect("this handle has it open")
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("name", &self.name()).field("settings", &self.shared.settings).finish()
    }
}
