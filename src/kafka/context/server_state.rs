//! The state that all listeners of a broker share.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, Weak};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::broker::Broker;
use crate::broker::extensions::Extensions;
use crate::kafka::cluster_view::{ClusterView, Membership};
use crate::kafka::context::executor::Executor;
use crate::kafka::leader_view::Leaders;
use crate::platform::time::ClockObserver;
use crate::queue::builder::QueueRegistry;
use crate::ring::Notify;

/// State shared by all listeners of a broker.
pub(crate) struct ServerState {
    pub(super) broker: Broker,
    /// Access to the cluster's nodes and partition leaders, or `None` on a standalone broker.
    pub(super) nodes: Option<Arc<dyn ClusterView>>,
    /// The cluster ID that a standalone broker reports.
    pub(super) cluster_id: String,
    pub(super) host: Box<dyn Executor>,
    extensions: Extensions,
    pub(super) moves: Arc<Moves>,
    pub(crate) leaders: Leaders,
}

/// Notification that wakes waiting requests whenever a test advances the broker's manual clock.
#[derive(Debug)]
pub(super) struct Moves(pub(super) Notify);

impl ClockObserver for Moves {
    fn on_advance(&self) {
        self.0.notify_all();
    }
}

impl ServerState {
    /// Creates the state that a broker's listeners share. It holds a [detached](Broker::detached) broker handle, so the
    /// listeners still stop when the application drops its last handle.
    pub(crate) fn new(broker: &Broker, host: Box<dyn Executor>) -> Self {
        let nodes = broker.service_if_started::<Membership>().map(|membership| Arc::clone(&membership.0));
        QueueRegistry::release_on_close(broker);
        let broker = broker.detached();
        let context = broker.registry().context();
        // If the data directory is not writable, use a random cluster ID for this run.
        let id = context.meta.cluster_id().unwrap_or_else(|_| context.fs.random().into());
        let cluster_id = cluster_id(id);
        let moves = Arc::new(Moves(Notify::new()));
        let watcher: Weak<Moves> = Arc::downgrade(&moves);
        context.clock.watch(watcher);
        let extensions = Extensions::default();
        let leaders = Leaders::new(nodes.clone(), context.meta.leader_epoch());
        Self { broker, nodes, cluster_id, host, extensions, moves, leaders }
    }

    /// Returns the broker that the listeners serve. Its methods do not check ACLs, so the caller must authorize a
    /// client's request first.
    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Returns access to the cluster's nodes and partition leaders, or `None` on a standalone broker.
    pub(crate) fn nodes(&self) -> Option<&Arc<dyn ClusterView>> {
        self.nodes.as_ref()
    }

    /// Returns the broker-wide instance of `T`, creating it on first use.
    /// See [`RequestContext::of_broker`](super::RequestContext::of_broker).
    pub(crate) fn of_broker<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.extensions.get_or_insert(make)
    }

    /// Runs blocking `work` without delaying other requests.
    /// See [`RequestContext::blocking`](super::RequestContext::blocking).
    pub(crate) async fn blocking<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        let (mut work, mut done) = (Some(work), None);
        self.host.block(&mut || done = work.take().map(|work| work())).await;
        done.expect("the executor runs the closure exactly once")
    }
}

impl fmt::Debug for ServerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerState").field("broker", &self.broker).finish_non_exhaustive()
    }
}

/// Formats a cluster ID as Kafka does: 22 characters of URL-safe base64.
pub(super) fn cluster_id(bits: u128) -> String {
    URL_SAFE_NO_PAD.encode(bits.to_be_bytes())
}
