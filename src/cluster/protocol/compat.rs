//! The codec for nodes of the previous release, and the response from which a node learns the release of any other.

use std::borrow::Cow;

use crate::broker::group::remote::member_messages::MemberOp;
use crate::broker::partition::replication::Releases;
use crate::cluster::compat::{FeatureLevels, PEER_LEVEL_MIN, outdated_node};
use crate::cluster::protocol::node::{
    Applied, BootstrapConfig, NodeReport, PlainBootstrapConfig, Request, StorageReport, decode,
};
use crate::common::shard_layout::Layout;
use crate::common::types::TopicId;
use crate::kafka::share::messages::{QueueOperation, QueueRequest};
use crate::wire::native::previous;

/// The form of [`MemberOp::StartAtLatest`] at feature level 6. No topic has this ID.
const START_AT_LATEST: MemberOp = MemberOp::Begin((TopicId(0), 0), 0);

/// Returns `request` in a form that every member reads.
pub(crate) fn encode_request<'r>(request: &'r Request, levels: &FeatureLevels) -> Cow<'r, Request> {
    // A queue's requests keep their form while a member is down, or its channels would lose their order during an outage.
    if levels.are_current() || matches!(request, Request::Queue(_)) && levels.releases() != Releases::Mixed {
        return Cow::Borrowed(request);
    }
    let mut request = request.clone();
    match &mut request {
        Request::Heartbeat { call, .. } => replace(&mut call.operations, &MemberOp::StartAtLatest, &START_AT_LATEST),
        Request::Queue(QueueRequest { operation: QueueOperation::Worker { request, .. }, .. }) => {
            previous::encode_request(request);
        }
        _ => {}
    }
    Cow::Owned(request)
}

/// Undoes [`encode_request`].
pub(crate) fn decode_request(request: &mut Request) {
    match request {
        Request::Heartbeat { call, .. } => replace(&mut call.operations, &START_AT_LATEST, &MemberOp::StartAtLatest),
        Request::Queue(QueueRequest { operation: QueueOperation::Worker { request, .. }, .. }) => {
            previous::decode_request(request);
        }
        _ => {}
    }
}

fn replace(operations: &mut [MemberOp], old: &MemberOp, new: &MemberOp) {
    operations.iter_mut().filter(|operation| *operation == old).for_each(|operation| operation.clone_from(new));
}

/// A response to `Request::Applied`.
#[derive(Clone, Debug)]
pub(crate) struct CheckResponse {
    pub(crate) applied: Applied,
    pub(crate) level: u32,
    pub(crate) storage: StorageReport,
    pub(crate) report: NodeReport,
}

/// Decodes the response of the node `name`. The error says what to do about a node that is too old to work with.
pub(crate) fn decode_applied(name: &str, bytes: &[u8]) -> Option<Result<CheckResponse, String>> {
    let (applied, rest) = postcard::take_from_bytes(bytes).ok()?;
    // The first release sends no level.
    let (level, rest) = postcard::take_from_bytes(rest).unwrap_or((0, &[]));
    if level < PEER_LEVEL_MIN {
        return Some(Err(outdated_node(name, level)));
    }
    let (storage, report) = decode(rest)?;
    Some(Ok(CheckResponse { applied, level, storage, report }))
}

impl From<PlainBootstrapConfig> for BootstrapConfig {
    fn from(PlainBootstrapConfig { cluster, shards, node }: PlainBootstrapConfig) -> Self {
        Self { cluster, layout: Layout::plain(shards), node }
    }
}
