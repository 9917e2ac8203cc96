//! The interface between the core and the cluster.

use std::sync::{OnceLock, Weak};

use crate::broker::group::remote::client::GroupTransport;
use crate::broker::partition::producer_state::ids::ProducerIdStore;
use crate::broker::partition::replication::Role;

/// Three places where a cluster node, or a remote broker, takes over work from a standalone broker.
///
/// Other parts of the core declare hooks of their own, such as `KnowledgeSource` for topics and `ClusterObserver` for
/// monitoring. Each of the three here is set once, while the broker opens and before the application gets its handle.
/// They become available in this order:
///
/// 1. The [`Role`], before any topic is opened. From then on, appends and topic changes are proposed to Raft instead
///    of being applied directly.
/// 2. [`ProducerIdStore`], before the node's tasks start. It keeps the producer ID table in a replicated topic, so it
///    needs replication. A remote broker has no table, and leaves it unset.
/// 3. [`GroupTransport`], once the tasks run, because it spawns tasks of its own. It forwards group operations to the
///    coordinator node. Simulated nodes have no consumers, and leave it unset.
///
/// The last two are weak references, because their owners hold the broker's topic registry.
pub(crate) struct ClusterHooks<'a> {
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(super) role: &'a OnceLock<Role>,
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(super) producer_ids: &'a OnceLock<Weak<dyn ProducerIdStore>>,
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(super) group_transport: &'a OnceLock<Weak<dyn GroupTransport>>,
}

impl ClusterHooks<'_> {
    #[cfg(feature = "client")]
    pub(crate) fn set_role(&self, role: Role) {
        assert!(self.role.set(role).is_ok(), "the role was set twice");
    }

    #[cfg(feature = "network")]
    pub(crate) fn set_producer_ids(&self, store: Weak<dyn ProducerIdStore>) {
        assert!(self.role.get().is_some(), "the producer ID hook was set before the role");
        assert!(self.producer_ids.set(store).is_ok(), "the producer ID hook was set twice");
    }

    #[cfg(feature = "client")]
    pub(crate) fn set_group_transport(&self, transport: Weak<dyn GroupTransport>) {
        assert!(self.role.get().is_some(), "the group hook was set before the role");
        assert!(self.group_transport.set(transport).is_ok(), "the group hook was set twice");
    }
}
