//! The part that a broker plays in a cluster, if any.

use crate::broker::topic::context::BrokerContext;

/// Whether a broker is on its own, a member of a cluster, or a client of one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// The broker owns its partitions, and writes to them directly.
    Standalone,
    /// The broker is a member of a cluster.
    Node,
    /// The broker uses a cluster without joining it, and stores no data.
    ClusterClient,
}

impl Role {
    /// Returns whether writes go through Raft.
    pub(crate) fn is_clustered(self) -> bool {
        self != Self::Standalone
    }

    pub(crate) fn is_standalone(self) -> bool {
        self == Self::Standalone
    }
}

impl BrokerContext {
    /// Returns the broker's role. It is `Standalone` until the cluster installs itself, before any topic is opened.
    pub(crate) fn role(&self) -> Role {
        match self.replication.get() {
            None => Role::Standalone,
            Some(cluster) if cluster.is_cluster_client() => Role::ClusterClient,
            Some(_) => Role::Node,
        }
    }
}
