//! Closing a broker: flushes pending batches, stops the services, fsyncs every partition and releases the directory.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::handle::Broker;
use crate::broker::handle::Closing;
use crate::broker::loader::housekeep_if_overdue;
use crate::common::error::{Error, Result};
use crate::platform::blocking::Threads;
use crate::platform::sync::Ordering;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The longest time that a close gives pipelines to commit and stop.
const DRAIN_MAX: Duration = Duration::from_secs(10);

impl Broker {
    /// Closes the broker and every handle created from it, blocking for at most `timeout`. Producers' pending batches
    /// are appended and all partitions are fsynced, so the next open needs no recovery.
    ///
    /// [Pipelines](crate::connect) first get half of `timeout`, and at most 10 s, to commit and stop. Overdue
    /// [housekeeping](crate::BrokerBuilder::housekeeping_interval) gets the rest of that time. A cluster node uses up to 5 s of it to
    /// let other processes finish the jobs of its queues.
    ///
    /// The directory and the listeners' addresses are free when this returns `Ok`. The broker's threads end and its files
    /// are closed even if other handles still exist. Threads exit shortly after the call returns.
    ///
    /// As soon as closing starts, every send and poll fails with [`Error::Closed`]. A timeout or disk failure loses no
    /// acknowledged record: the effect is that of the process exiting at that point.
    ///
    /// # Memory maps that stay
    ///
    /// Some memory maps outlast a close or a deletion, and keep the disk space of a deleted segment:
    ///
    /// - A consumer keeps the segments of its last batch until it polls again or is dropped, because the application
    ///   may still be reading them. While it can read on, a consumer that has a backlog also keeps the segment at its
    ///   position. A [`Delivery`](crate::Delivery) and a detached record keep theirs too.
    /// - A queue keeps the jobs that it has read ahead when retention deletes their segment, and still delivers them.
    ///   Deleting the topic releases them.
    /// - The small file `activity` stays mapped until the last handle of a closed broker is dropped.
    ///
    /// # Errors
    /// - [`Error::Timeout`] if closing takes longer than `timeout`. It continues in the background.
    /// - [`Error::NotStored`] if a channel could not write the values that it had in memory.
    /// - [`Error::Fenced`] or [`Error::Io`] if a write failed.
    /// - The first error of a record that [`produce_nowait`](crate::Producer::produce_nowait) has accepted, unless a
    ///   [`SendFuture`](crate::SendFuture) of its batch or a [`flush`](crate::Producer::flush) of its producer has returned an
    ///   error for it. That includes producers that were dropped. The broker is closed all the same.
    /// - [`Error::Timeout`] if a remote broker has not acknowledged the pending sends within the request timeout.
    /// - [`Error::Denied`] if this handle's principal lacks `Alter` on the cluster. The broker then stays open.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        let (deadline, drained_by) = (Deadline::after(timeout), Deadline::after((timeout / 2).min(DRAIN_MAX)));
        self.save_within(timeout)?;
        self.services.services().iter().for_each(|service| service.drain(drained_by));
        housekeep_if_overdue(self.registry.context(), drained_by);
        let closing = self.begin_close();
        let closed = closing.done.wait(deadline, || closing.outcome.get().cloned());
        closed.unwrap_or_else(|| {
            let way_out = "acknowledged records are safe, and closing continues in the background";
            Err(Error::Timeout { what: "closing the broker", after: timeout, way_out })
        })
    }

    /// Lets the services write what they have only in memory. After `timeout`, leaves the rest of that and the close to other threads.
    fn save_within(&self, timeout: Duration) -> Result<()> {
        let services = self.services.begin_saving();
        if services.is_empty() {
            return Ok(());
        }
        let threads = self.closing_threads();
        let saving = threads.spawn(move || services.iter().for_each(|service| service.save()));
        if saving.finishes_within(timeout) {
            return Ok(());
        }
        let this = self.clone();
        threads.spawn(move || {
            saving.join();
            this.begin_close();
        });
        let way_out = "closing continues in the background, and those values are lost if the process exits before they are written";
        Err(Error::Timeout { what: "writing the values that channels have in memory", after: timeout, way_out })
    }

    /// Async variant of [`close`](Self::close). It has no timeout, so use your runtime's. If the future is dropped,
    /// closing continues in the background. It first sends the producers' pending batches. Pipelines then get 10 s to commit, and
    /// another 5 s to stop.
    ///
    /// # Errors
    /// Returns the errors of [`close`](Self::close), except for the timeout.
    pub async fn close_async(self) -> Result<()> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        let to_save = self.services.begin_saving();
        let mut to_drain = self.services.services();
        to_drain.retain(|service| service.always_drains());
        if !to_save.is_empty() || !to_drain.is_empty() || self.registry.context().maintenance.is_overdue() {
            let this = self.clone();
            let catch_up_and_close = move || {
                // The caller may give up during the drain, and exit.
                this.registry.submit_pending_batches();
                to_save.iter().for_each(|service| service.save());
                let drained_by = Deadline::after(DRAIN_MAX);
                to_drain.iter().for_each(|service| service.drain(drained_by));
                housekeep_if_overdue(this.registry.context(), Deadline::never());
                this.begin_close();
            };
            self.closing_threads().unblock(catch_up_and_close).await;
        }
        let closing = self.begin_close();
        let closed = closing.done.until(|| closing.outcome.get().cloned()).await;
        // Dropping the last handle joins the threads of the services.
        self.closing_threads().unblock(move || drop(self)).await;
        closed
    }

    /// Returns whether a close has begun to save what the services have only in memory.
    #[cfg(feature = "queues")]
    pub(crate) fn is_saving(&self) -> bool {
        self.services.is_saving()
    }

    /// Returns the threads for closing. Listeners and pipelines can take a while also in an in-memory broker.
    fn closing_threads(&self) -> Threads {
        let threads = self.registry.context().threads();
        if threads.are_allowed() && self.services.services().iter().any(|it| it.stops_slowly()) {
            Threads::ALLOWED
        } else {
            threads
        }
    }

    /// Starts the shutdown on a background thread, because disk I/O can block indefinitely. Calls on other clones share
    /// the shutdown that is already running.
    fn begin_close(&self) -> &Arc<Closing> {
        let closing = self.closing.get_or_init(|| {
            let closing = Arc::new(Closing { done: Notify::new(), outcome: OnceLock::new() });
            let (registry, theirs) = (Arc::clone(&self.registry), Arc::clone(&closing));
            // Release: pairs with the Acquire in `BrokerContext::check_open`.
            registry.context().is_closed.store(true, Ordering::Release);
            self.services.stop_services();
            registry.context().maintenance.end();
            registry.context().limiter.wakeup().notify_all();
            let services = Arc::clone(&self.services);
            let close = move || {
                if !registry.context().role().is_standalone() {
                    registry.submit_pending_batches();
                    services.services().iter().for_each(|service| service.settle());
                }
                let closed = registry.close();
                services.services().iter().for_each(|service| service.wait_ended());
                let unseen = &registry.context().unseen_errors;
                // A loss has the cause too, and no other call reports it.
                let closed = unseen.check_losses().and(closed).and_then(|()| unseen.check());
                registry.context().workers.wal.iter().for_each(|wal| wal.close());
                registry.context().workers.close_activity();
                registry.context().lock.lock().take();
                registry.context().end_threads();
                let is_first = theirs.outcome.set(closed).is_ok();
                debug_assert!(is_first, "a broker was closed twice");
                theirs.done.notify_all();
            };
            if self.closing_threads().uses_pool() {
                // If no thread can be started, close on this thread, even though that may exceed the timeout.
                let refused = self.registry.context().closer.submit(Box::new(close));
                refused.err().into_iter().for_each(|close| close());
            } else {
                close();
            }
            closing
        });
        // These run user code (destructors of values and task wakers), so they stay outside `get_or_init`, on which
        // other threads may be blocked.
        self.memory.close();
        self.registry.context().alerts.close();
        closing
    }
}
