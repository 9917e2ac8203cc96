//! A memory queue: a topic with one group, whose members take the values out.

use std::fmt;

use crate::common::types::TopicName;
use crate::memory::channel::Channel;
use crate::memory::handle::sealed::Sealed;
use crate::memory::handle::{Handle, impl_handle};
use crate::memory::metrics::Metrics;

/// A memory queue: every value goes to one consumer, by value. Cheap to clone, usable from any thread.
///
/// It has one group, for as long as it lives: what is sent before the first consumer comes waits for it, and when it is
/// full, [`OnFull`](crate::OnFull) holds with or without consumers. Values need be neither `Clone` nor `Sync`.
///
/// ```
/// use headwater::Broker;
/// type Job = Box<dyn FnOnce() -> u32 + Send>;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let jobs = broker.memory_queue::<Job>("jobs").open_or_create()?;
/// jobs.producer()?.send(Box::new(|| 6 * 7))?;
///
/// let mut worker = jobs.consumer();
/// let job = worker.take()?;
/// assert_eq!(job(), 42);
/// assert!(worker.try_take()?.is_none());
/// jobs.close();
/// assert!(worker.take().is_err_and(|error| error.is_closed()));
/// # Ok(())
/// # }
/// ```
pub struct Queue<T>(pub(super) Channel<T>);

impl_handle!(Queue, "memory::Queue", values: [Send + 'static], takes: true);
