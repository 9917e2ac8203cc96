//! The timer that sends a producer's pending batch when its linger time is over.

use std::sync::{Arc, Weak};

use crate::platform::worker::Worker;

/// A producer's unsent batch, which collects records until it is full or its linger time expires.
pub(crate) trait PendingBatch: Send + Sync {
    /// Submits the pending records immediately.
    fn submit_now(&self);
    /// Submits the pending records if their linger time has expired, and otherwise schedules the timer again.
    fn submit_due(self: Arc<Self>) {}
}

/// The timer thread that submits pending batches when their linger time expires.
pub(crate) type LingerTimer = Worker<Weak<dyn PendingBatch>>;

/// Creates the timer that sends producers' batches when their linger time expires. Its thread starts when the first
/// batch is scheduled.
pub(crate) fn linger_timer() -> LingerTimer {
    Worker::new("headwater-linger", |holder: Weak<dyn PendingBatch>| {
        holder.upgrade().into_iter().for_each(|holder| holder.submit_due())
    })
}
