//! The state that all listeners of a broker share.

use std::any::Any;
use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::broker::Broker;
use crate::broker::extensions::Extensions;
use crate::common::types::{TopicId, TopicName};
use crate::kafka::cluster_view::{Membership, Nodes};
use crate::kafka::context::executor::Host;
use crate::kafka::leader_view::Leaders;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Watcher;
use crate::ring::Notify;

/// What all ports of a broker share.
pub(crate) struct Served {
    pub(super) broker: Broker,
    /// Those with whom it is a cluster, if it is not alone.
    pub(super) nodes: Option<Arc<dyn Nodes>>,
    /// Its name as long as it is alone.
    pub(super) cluster_id: String,
    pub(super) host: Box<dyn Host>,
    pub(super) names: Mutex<Names>,
    extensions: Extensions,
    pub(super) moves: Arc<Moves>,
    pub(crate) leaders: Leaders,
}

/// News whenever the broker's clock was moved by hand.
#[derive(Debug)]
pub(super) struct Moves(pub(super) Notify);

impl Watcher for Moves {
    fn moved(&self) {
        self.0.notify_all();
    }
}

/// Names of topics by their ids, as they were at a version of the registry.
#[derive(Default)]
pub(super) struct Names {
    pub(super) version: Option<u64>,
    pub(super) by_id: HashMap<TopicId, TopicName>,
}

impl Served {
    /// Holds a [detached](Broker::detached) one of `broker`.
    pub(crate) fn new(broker: &Broker, host: Box<dyn Host>) -> Self {
        let nodes = broker.if_attached::<Membership>().map(|membership| Arc::clone(&membership.0));
        let broker = broker.detached();
        let home = broker.registry().home();
        // A directory that cannot be written is served as well, under a name for this time.
        let id = home.meta.cluster_id().unwrap_or_else(|_| home.fs.random().into());
        let cluster_id = cluster_id(id);
        let moves = Arc::new(Moves(Notify::new()));
        let watcher: Weak<Moves> = Arc::downgrade(&moves);
        home.clock.watch(watcher);
        let (names, extensions) = Default::default();
        let leaders = Leaders::new(nodes.clone());
        Self { broker, nodes, cluster_id, host, names, extensions, moves, leaders }
    }

    /// The broker, for calls as a program in this process would make them.
    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Those with whom it is a cluster, if it is not alone.
    pub(crate) fn nodes(&self) -> Option<&Arc<dyn Nodes>> {
        self.nodes.as_ref()
    }

    /// As [`Session::of_broker`].
    pub(crate) fn of_broker<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.extensions.get_or_insert(make)
    }

    /// As [`Session::blocking`].
    pub(crate) async fn blocking<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        let (mut work, mut done) = (Some(work), None);
        self.host.block(&mut || done = work.take().map(|work| work())).await;
        done.expect("the host calls it once")
    }
}

impl fmt::Debug for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Served").field("broker", &self.broker).finish_non_exhaustive()
    }
}

/// 128 bits as Kafka writes them: 22 letters of URL-safe base64.
pub(super) fn cluster_id(bits: u128) -> String {
    URL_SAFE_NO_PAD.encode(bits.to_be_bytes())
}
