//! The timer that sends a producer's pending batch when its linger time is over.

use std::sync::{Arc, Weak};

use crate::platform::worker::Worker;

/// A producer's unsent batch, which collects records until it is full or its linger time expires.
pub(crate) trait Holder: Send + Sync {
    /// Submits the pending records immediately.
    fn submit_held(&self);
    /// Submits the pending records if their linger time has expired, and otherwise schedules the timer again.
    fn submit_due(self: Arc<Self>);
}

/// The timer thread that submits pending batches when their linger time expires.
pub(crate) type Lingerer = Worker<Weak<dyn Holder>>;

/// Creates a linger timer. Its thread starts with the first job.
pub(crate) fn lingerer() -> Lingerer {
    Worker::new("headwater-linger", |holder: Weak<dyn Holder>| {
        holder.upgrade().into_iter().for_each(|holder| holder.submit_due())
    })
}
