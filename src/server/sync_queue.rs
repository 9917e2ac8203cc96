//! Fsyncs the Produce requests of one connection on another thread, while the connection's task appends the next ones.
//!
//! The thread takes all queued requests and makes them durable with one call, which joins the group commit of the logs.
//! It is borrowed from tokio's blocking pool, and returns there as soon as the queue stays empty.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use crate::kafka::handlers::produce::PendingProduce;
use crate::platform::sync::plain::{Condvar, Mutex};

/// Maximum number of connections that have a thread for their fsyncs. The others share the broker's flush thread.
pub(super) const SYNC_THREADS_MAX: usize = 64;
/// Maximum time between two fsyncs that the thread spends waiting for more requests.
const GATHER_MAX: Duration = Duration::from_micros(500);

/// The Produce requests of one connection that wait for an fsync.
#[derive(Default)]
pub(super) struct SyncQueue {
    /// Leaf lock: no other lock is taken while it is held.
    state: Mutex<State>,
    /// Wakes the thread when the queue has reached the expected length.
    gathered: Condvar,
}

#[derive(Default)]
struct State {
    queued: Vec<(PendingProduce, oneshot::Sender<PendingProduce>)>,
    has_thread: bool,
    /// The number of requests that the thread is waiting for, or 0 if it is not waiting.
    expected: usize,
}

impl SyncQueue {
    /// Queues `request`, and returns a channel on which it comes back after its fsync. `threads` has a permit for each
    /// free thread. If the queue needs one and there is none, the request is returned in `Err`.
    #[expect(clippy::result_large_err, reason = "the error gives the request back")]
    pub(super) fn submit(
        self: &Arc<Self>,
        request: PendingProduce,
        threads: &Arc<Semaphore>,
    ) -> Result<oneshot::Receiver<PendingProduce>, PendingProduce> {
        let mut state = self.state.lock();
        let thread = match state.has_thread {
            true => None,
            false => match Arc::clone(threads).try_acquire_owned() {
                Ok(thread) => Some(thread),
                Err(_) => return Err(request),
            },
        };
        let (done, synced) = oneshot::channel();
        state.queued.push((request, done));
        state.has_thread = true;
        let is_gathered = state.queued.len() == state.expected;
        drop(state);
        if let Some(thread) = thread {
            let queue = Arc::clone(self);
            tokio::task::spawn_blocking(move || {
                queue.sync_until_empty();
                drop(thread);
            });
        } else if is_gathered {
            self.gathered.notify_one();
        }
        Ok(synced)
    }

    fn sync_until_empty(&self) {
        let (mut expected, mut timeout) = (0, Duration::ZERO);
        while let Some(group) = self.gather(expected, timeout) {
            let (mut requests, senders): (Vec<_>, Vec<_>) = group.into_iter().unzip();
            let begun = Instant::now();
            PendingProduce::sync_all(&mut requests);
            timeout = GATHER_MAX.min(begun.elapsed() / 2);
            expected = requests.len() + self.state.lock().queued.len();
            // The connection waits for the oldest request. Return that one last, so that one write answers them all.
            for (request, done) in requests.into_iter().zip(senders).rev() {
                // The connection may have closed.
                let _ = done.send(request);
            }
        }
    }

    /// Waits up to `timeout` until `expected` requests are queued, and takes all that are. If there are none, the
    /// queue gives up its thread.
    ///
    /// A client with a fixed number of requests in flight sends a new one for each response. Without this wait, its
    /// requests would split into two alternating groups, each waiting for the other's fsync.
    fn gather(
        &self,
        expected: usize,
        timeout: Duration,
    ) -> Option<Vec<(PendingProduce, oneshot::Sender<PendingProduce>)>> {
        let mut state = self.state.lock();
        if state.queued.len() < expected && !timeout.is_zero() {
            state.expected = expected;
            self.gathered.wait_for(&mut state, timeout);
            state.expected = 0;
        }
        state.has_thread = !state.queued.is_empty();
        state.has_thread.then(|| std::mem::take(&mut state.queued))
    }
}
