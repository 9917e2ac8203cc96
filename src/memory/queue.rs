//! Memory queues: topics with one group, whose members take ownership of the values.

use std::fmt;

use crate::common::types::TopicName;
use crate::memory::channel::Channel;
use crate::memory::handle::sealed::Sealed;
use crate::memory::handle::{Handle, impl_handle};
use crate::memory::metrics::Metrics;

/// A handle to a memory queue, which moves each value to one consumer. It is cheap to clone and usable from any thread.
///
/// A queue has one permanent group, so it keeps values that are sent before the first consumer joins. When it is full,
/// [`OnFull`](crate::OnFull) applies whether or not there are consumers. Values do not need to be `Clone` or `Sync`.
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
