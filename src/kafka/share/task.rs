//! What an operation on a queue needs from the task that runs it.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::kafka::context::RequestContext;

/// The threads and timers of the task that runs an operation: a Kafka request, or an RPC from another node.
pub(crate) trait TaskContext: Sync {
    /// Returns the identity of the user behind the operation, whose name is `principal`. That is empty without a login.
    fn identity(&self, broker: &Broker, principal: &str) -> Caller {
        // Another node does not pass on the user's address.
        let guard = &broker.registry().context().guard;
        principal
            .parse()
            .map_or_else(|_| Caller::default(), |principal| Caller::from_anywhere(principal, Arc::clone(guard)))
    }

    /// Runs `work`, which may block, without delaying other tasks.
    fn block_on_work<R: Send>(&self, work: impl FnOnce() -> R + Send) -> impl Future<Output = R> + Send;

    /// Awaits `future` for at most `timeout`, and returns whether it has completed.
    fn completes(
        &self,
        timeout: Duration,
        future: impl Future<Output = ()> + Send,
    ) -> impl Future<Output = bool> + Send;
}

impl TaskContext for RequestContext {
    fn identity(&self, _: &Broker, _: &str) -> Caller {
        self.caller().clone()
    }

    async fn block_on_work<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.blocking(work).await
    }

    async fn completes(&self, timeout: Duration, future: impl Future<Output = ()> + Send) -> bool {
        self.timeout(timeout, future).await.is_some()
    }
}
