//! Explains the failures of TLS between nodes, which would otherwise look like those of the network.

use crate::cluster::node::Node;

impl Node {
    /// Describes each address that this node cannot call because of TLS.
    pub(crate) fn outgoing_tls_problems(&self) -> impl Iterator<Item = String> {
        self.peers().tls_failures().into_iter().map(|(address, cause)| {
            format!(
                "node {} cannot set up TLS with {address} ({cause}); the cluster's CA must have signed the certificates of both, \
                 and each must name the host of its node's address",
                self.config().name
            )
        })
    }

    /// Describes why callers cannot set up TLS with this node, if that has happened lately.
    pub(crate) fn incoming_tls_problem(&self) -> Option<String> {
        let (cause, config) = (self.peer_table.tls_failure()?, self.config());
        Some(format!(
            "other nodes cannot set up TLS with node {} ({cause}); the cluster's CA must have signed the certificates of all, and \
             that of this node must name the host of {}",
            config.name, config.address
        ))
    }

    /// Describes a failure of TLS in either direction.
    pub(crate) fn tls_problem(&self) -> Option<String> {
        self.outgoing_tls_problems().next().or_else(|| self.incoming_tls_problem())
    }
}
