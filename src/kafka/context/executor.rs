//! The threads and timers that request handlers need from the server.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

/// A task without an answer.
pub(crate) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What requests need of the machine: threads and time. The transport has it.
pub(crate) trait Host: Send + Sync {
    /// Calls `work` once, where it may wait without holding up others.
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;
    /// The same for what takes the processor and not the disk: one at a time, where there may be many.
    fn compute<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        self.block(work)
    }
    /// Whether [`block`](Self::block) would have to wait for its turn.
    fn is_busy(&self) -> bool;
    /// Is ready when the time has passed.
    fn sleep(&self, time: Duration) -> Task;
}
