//! The messages of earlier releases. [`cluster::compat`](crate::cluster::compat) decides when they are needed.

use crate::cluster::protocol::node::{
    Applied, BootstrapConfig, Fault, PlainBootstrapConfig, Request, StorageReport, decode,
};
use crate::common::shard_layout::Layout;

/// The refusal of a request that a node does not know.
pub(crate) const UNKNOWN_REQUEST: &str = "cannot decode the request; the sender may run an incompatible release";
/// The refusal of a node of an earlier release that wants to join.
pub(crate) const JOIN_REFUSAL: &str = "the cluster uses features that this node's release lacks; upgrade this node";

pub(crate) fn is_unknown_request(fault: &Fault) -> bool {
    const OF_FIRST_RELEASE: &str = "the request is none of this release";
    matches!(fault, Fault::Refused(reason) if reason == UNKNOWN_REQUEST || reason == OF_FIRST_RELEASE)
}

/// Decodes the response to `Request::Applied` of any release, with its feature level.
pub(crate) fn decode_applied(bytes: &[u8]) -> Option<(Applied, u32, Option<StorageReport>)> {
    let full = decode(bytes).map(|(applied, level, report)| (applied, level, Some(report)));
    full.or_else(|| decode(bytes).map(|(applied, level)| (applied, level, None)))
        .or_else(|| Some((decode(bytes)?, 0, None)))
}

/// Returns the request that gives an initial member its identity, in the oldest form that can carry it.
pub(crate) fn bootstrap_request(config: BootstrapConfig, initial_members: Vec<(String, String)>) -> Request {
    match config.layout.is_plain() {
        true => Request::Bootstrap { charter: config.into(), initial_members },
        false => Request::BootstrapWithLayout { config, initial_members },
    }
}

impl From<PlainBootstrapConfig> for BootstrapConfig {
    fn from(PlainBootstrapConfig { cluster, shards, node }: PlainBootstrapConfig) -> Self {
        Self { cluster, layout: Layout::plain(shards), node }
    }
}

impl From<BootstrapConfig> for PlainBootstrapConfig {
    fn from(BootstrapConfig { cluster, layout, node }: BootstrapConfig) -> Self {
        Self { cluster, shards: layout.buckets, node }
    }
}
