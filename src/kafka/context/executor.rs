//! The threads and timers that request handlers need from the server.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

/// A boxed future with no output.
pub(crate) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The blocking threads and timers that request handlers use. The transport layer implements this trait.
pub(crate) trait Executor: Send + Sync {
    /// Calls `work` once, on a thread where it can block without delaying other requests.
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;
    /// Runs the CPU-bound closure `work` once. Such closures run one at a time, and further calls wait their turn.
    fn compute<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        self.block(work)
    }
    /// Returns a future that completes after `time`.
    fn sleep(&self, time: Duration) -> Task;
}
