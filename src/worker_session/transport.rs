//! What a session needs from the connection to its broker.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;
use crate::wire::native::queue::{WorkerReply, WorkerRequest};
use crate::worker_session::call::QueueLink;

/// The pause before a failed request is sent again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest pause between two attempts to reach the broker.
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The longest time for which a closing link waits for the broker.
pub(crate) const CLOSE_WAIT: Duration = Duration::from_secs(5);
pub(crate) const CLOSED: Error = Error::Closed { what: "the broker" };
pub(crate) const THREAD: &str = "headwater-jobs";

/// The reason why a request has no reply.
pub(crate) enum Failure {
    /// A later attempt may succeed.
    Passing {
        cause: String,
        may_have_arrived: bool,
    },
    Final(Error),
}

/// One thread's connection. It sends a request once, and its reply is never `Unavailable` or `Failed`.
pub(crate) type Channel = Box<dyn FnMut(&WorkerRequest) -> Result<WorkerReply, Failure> + Send>;

/// The route of a session to its broker.
pub(crate) struct Transport {
    /// Creates a channel that waits for each reply for the given time.
    pub(crate) channel: Box<dyn Fn(Duration) -> Channel + Send + Sync>,
    /// A random number by which the broker knows the sessions that a crash would end together.
    pub(crate) client: u64,
    /// A random number that the sessions of one handle share.
    pub(crate) handle: u64,
    /// The time after which a call fails, and that after which its request is sent again.
    pub(crate) request_timeout: Duration,
    pub(crate) attempt_timeout: Duration,
}

/// The links that a broker has to close. No other lock is taken while this one is held.
#[derive(Default)]
pub(crate) struct Links(Mutex<Vec<Weak<dyn QueueLink>>>);

impl Links {
    pub(crate) fn add(&self, link: &Arc<dyn QueueLink>) {
        let mut links = self.0.lock();
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(link));
    }

    /// Closes all links. Blocks.
    pub(crate) fn close(&self) {
        let links = std::mem::take(&mut *self.0.lock());
        links.iter().filter_map(Weak::upgrade).for_each(|link| link.close());
    }
}

/// Starts a thread for which nothing waits, so it must end by itself once its connection is closed.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    let started = std::thread::Builder::new().name(name.into()).spawn(work);
    started.map(drop).map_err(|error| Error::io("start the thread", name, error))
}
