//! The messages of earlier releases. [`cluster::compat`](crate::cluster::compat) decides when they are needed.

use crate::cluster::protocol::node::{
    Applied, BootstrapConfig, Fault, NodeReport, PlainBootstrapConfig, Request, StorageReport, decode,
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

/// The response to `Request::Applied` of any release.
#[derive(Clone, Debug)]
pub(crate) struct CheckResponse {
    pub(crate) applied: Applied,
    pub(crate) level: u32,
    pub(crate) storage: Option<StorageReport>,
    pub(crate) report: Option<NodeReport>,
}

pub(crate) fn decode_applied(bytes: &[u8]) -> Option<CheckResponse> {
    let (applied, rest) = postcard::take_from_bytes(bytes).ok()?;
    let (level, rest) = postcard::take_from_bytes(rest).unwrap_or((0, &[]));
    let (storage, rest) = postcard::take_from_bytes(rest).map_or((None, &[][..]), |(it, rest)| (Some(it), rest));
    Some(CheckResponse { applied, level, storage, report: decode(rest) })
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
