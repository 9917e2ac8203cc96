//! The interface to a queue that is open in another process, or that can move to one.
//!
//! An upper layer installs a [`QueueConnector`] on a node of a cluster, and on a broker from `Broker::connect`.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::common::error::Result;
use crate::common::queue_metrics::QueueMetrics;
use crate::platform::time::Deadline;
use crate::queue::Queue;
use crate::queue::builder::QueueBuilder;
use crate::queue::control::Redrive;
use crate::queue::delivery::{BoxFuture, Delivery};
use crate::queue::idle_taker::Wake;
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::ownership::IfLeaderless;
use crate::queue::shared::{Settings, Shared, Want};
use crate::ring::stop::StopHandle;

/// Opens the queues of a broker. It must not hold a `Broker`, because the broker holds it.
pub(crate) trait QueueConnector: Send + Sync {
    /// Blocks until the queue's owner has accepted the settings. The broker of `builder` keeps no service running.
    ///
    /// # Errors
    /// As [`QueueBuilder::build`].
    fn open(self: Arc<Self>, builder: QueueBuilder, settings: Settings) -> Result<Arc<dyn QueueElsewhere>>;
}

/// The extension of a broker that has the connector of its node.
#[derive(Default)]
pub(crate) struct NodeConnector(pub(crate) OnceLock<Arc<dyn QueueConnector>>);

/// The state behind one handle and its clones, wherever the queue is open. Each method does what that of [`Queue`] with its name
/// does. `handle` has the caller's permissions and quotas.
pub(crate) trait AnyQueue: Send + Sync {
    fn name(&self) -> &str;

    fn local(&self) -> Option<Arc<Shared>>;

    fn add_worker(&self, worker: Weak<WorkerStatus>);

    fn pause_async(&self, time: Duration) -> BoxFuture<'_, ()>;

    fn bring_back(&self, handle: &Queue, max: u64, how: Redrive) -> Result<u64>;

    fn metrics(&self) -> Result<QueueMetrics>;
}

impl AnyQueue for Arc<Shared> {
    fn name(&self) -> &str {
        Shared::name(self)
    }

    fn local(&self) -> Option<Arc<Shared>> {
        Some(Arc::clone(self))
    }

    fn add_worker(&self, worker: Weak<WorkerStatus>) {
        self.queue.add_worker(worker);
    }

    fn pause_async(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.pause(time))
    }

    fn bring_back(&self, handle: &Queue, max: u64, how: Redrive) -> Result<u64> {
        self.redrive(max, how, handle.broker.caller())
    }

    fn metrics(&self) -> Result<QueueMetrics> {
        self.confirmed_metrics(IfLeaderless::Wait)
    }
}

/// The calls that a local queue serves without a trait object.
pub(crate) trait QueueElsewhere: AnyQueue {
    fn settings(&self) -> &Settings;

    fn take_until(
        &self,
        handle: &Queue,
        want: Want,
        deadline: Deadline,
        stops: &[&StopHandle],
    ) -> Result<Vec<Delivery>>;

    fn take_async<'a>(&'a self, handle: &'a Queue, want: Want, wake: Wake) -> BoxFuture<'a, Result<Vec<Delivery>>>;

    /// Does [`Queue::job`], [`Queue::peek`] or [`Queue::set_paused`].
    fn steer(&self, handle: &Queue, steering: Steering) -> Result<Vec<JobInfo>>;
}
