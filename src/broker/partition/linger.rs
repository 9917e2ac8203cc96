//! The timer that sends a producer's pending batch when its linger time is over.

use std::sync::{Arc, Weak};

use crate::platform::worker::Worker;

/// Somebody who holds records back for a while, to send them together.
pub(crate) trait Holder: Send + Sync {
    /// Submits what it holds.
    fn submit_held(&self);
    /// Submits what it has held for long enough, and has itself called again for the rest.
    fn submit_due(self: Arc<Self>);
}

/// The thread that calls those who hold something back when it is time.
pub(crate) type Lingerer = Worker<Weak<dyn Holder>>;

/// A linger thread to be.
pub(crate) fn lingerer() -> Lingerer {
    Worker::new("headwater-linger", |holder: Weak<dyn Holder>| {
        holder.upgrade().into_iter().for_each(|holder| holder.submit_due())
    })
}
