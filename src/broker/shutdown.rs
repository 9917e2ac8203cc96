//! Closing a broker: flushes pending batches, stops the services, fsyncs every partition and releases the directory.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::handle::Broker;
use crate::broker::handle::Closing;
use crate::common::error::{Error, Result};
use crate::platform::sync::Ordering;
use crate::platform::time::Deadline;
use crate::ring::Notify;

impl Broker {
    /// Ends the broker and everything made from it: what producers hold back is sent, everything is synced, and the
    /// directory is left so that the next open has nothing to put right. Waits for that at most `timeout`.
    ///
    /// From the first moment on, every send and poll is refused with [`Error::Closed`]. When the time is up, or the
    /// disk fails, nothing that was acked is lost: it is as if the process had ended there.
    ///
    /// # Errors
    /// [`Error::Timeout`]; [`Error::Fenced`] or [`Error::Io`] if something could not be written; [`Error::Denied`] if
    /// this handle is in the hands of somebody who may not `Alter` the cluster: the broker is open then.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        let closing = self.begin_close();
        let closed = closing.done.wait(Deadline::after(timeout), || closing.outcome.get().cloned());
        closed.unwrap_or_else(|| {
            let way_out = "what was acked is safe; the rest of the closing goes on behind";
            Err(Error::Timeout { what: "closing the broker", after: timeout, way_out })
        })
    }

    /// As [`close`](Self::close), for tasks; give it a timeout of the runtime's. Cancelling it leaves the closing to
    /// go on behind.
    ///
    /// # Errors
    /// As [`close`](Self::close).
    pub async fn close_async(self) -> Result<()> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        let closing = self.begin_close();
        closing.done.until(|| closing.outcome.get().cloned()).await
    }

    /// Closes in a thread of its own, since the disk takes as long as it takes. Whoever closes another clone meanwhile
    /// waits for the same closing.
    fn begin_close(&self) -> &Arc<Closing> {
        let closing = self.closing.get_or_init(|| {
            let closing = Arc::new(Closing { done: Notify::new(), outcome: OnceLock::new() });
            let (registry, theirs) = (Arc::clone(&self.registry), Arc::clone(&closing));
            // Release: pairs with the Acquire in `Home::check_open`.
            registry.home().is_closed.store(true, Ordering::Release);
            self.services.stop_services();
            registry.home().housekeeper.end();
            registry.home().limiter.news().notify_all();
            let services = Arc::clone(&self.services);
            let close = move || {
                if registry.home().replication.get().is_some() {
                    registry.gather();
                    services.services().iter().for_each(|service| service.settle());
                }
                let closed = registry.close();
                services.services().iter().for_each(|service| service.wait_ended());
                registry.home().lock.lock().take();
                let is_first = theirs.outcome.set(closed).is_ok();
                debug_assert!(is_first, "a broker was closed twice");
                theirs.done.notify_all();
            };
            if self.registry.home().fs.allows_threads() {
                // Without a thread it is done here: late, but done.
                let refused = self.registry.home().closer.submit(Box::new(close));
                refused.err().into_iter().for_each(|close| close());
            } else {
                close();
            }
            closing
        });
        // Behind the closing that others may wait for: values' drops and tasks' wakers are strangers' code.
        self.memory.close();
        self.registry.home().alerts.close();
        closing
    }
}
