//! Rejects group and transaction requests on cluster nodes that are not the coordinator.
//!
//! Such a node's copy of the state may be stale, so it responds with `NOT_COORDINATOR`, and the client looks up the
//! coordinator again. If only some requests of an API need the coordinator, that API's handler does the check itself.

use std::time::Duration;

use super::error_response::{Refuse, TopicFilter};
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ClientKind;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::consumer_groups::ConsumerGroupDescribeRequest;
use crate::wire::protocol::messages::group_admin::{DeleteGroupsRequest, DescribeGroupsRequest};
use crate::wire::protocol::messages::group_offsets::{OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest};
use crate::wire::protocol::messages::groups::{
    ConsumerGroupHeartbeatRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest,
};
use crate::wire::protocol::messages::header::{RequestHeader, read_request, response_frame};
use crate::wire::protocol::messages::topics::CreateTopicsRequest;
use crate::wire::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, TxnOffsetCommitRequest,
};
use crate::wire::protocol::messages::{acls, configs, quotas, scram, topics};
use crate::wire::protocol::wire::{Message, Pieces, Reader, WireError};

/// The other APIs that need a quorum of the metadata shard. A node that is cut off closes the connection, so that the client
/// asks another node instead of waiting for a timeout.
const ADMIN_WRITES: [i16; 8] = [
    topics::DeleteTopicsRequest::KEY,
    topics::CreatePartitionsRequest::KEY,
    acls::CreateAclsRequest::KEY,
    acls::DeleteAclsRequest::KEY,
    configs::AlterConfigsRequest::KEY,
    configs::IncrementalAlterConfigsRequest::KEY,
    quotas::AlterClientQuotasRequest::KEY,
    scram::AlterUserScramCredentialsRequest::KEY,
];

/// Returns whether a Kafka client has reached a node that has yet to join its cluster. A client keeps returning to a node that
/// has answered its first request, so that is refused too.
fn is_too_early(session: &RequestContext) -> bool {
    session.client_kind() == ClientKind::Kafka && session.is_joining()
}

/// Holds a request that [is too early](is_too_early) for as long as the node may be about to join.
pub(crate) async fn until_joined(session: &RequestContext) {
    while is_too_early(session) && session.cluster().is_some_and(|cluster| cluster.is_starting()) {
        session.sleep(Duration::from_millis(20)).await;
    }
}

/// Generates [`refuse`] for the coordinator-only APIs. Each line is `key: Request;`.
macro_rules! for_the_coordinator {
    ($($key:literal: $request:ty;)*) => {
        /// Returns a `NOT_COORDINATOR` response if the request needs the coordinator and this node is not the
        /// coordinator.
        ///
        /// # Errors
        /// The request is malformed. The caller must close the connection.
        pub(crate) fn refuse(
            session: &RequestContext,
            header: &RequestHeader<'_>,
            body: &mut Reader<'_>,
        ) -> Result<Option<Pieces>, WireError> {
            let version = header.api_version;
            match header.api_key {
                $($key if <$request as Message<'_>>::VERSIONS.contains(&version) && !session.coordinates() => {
                    let mut request: $request = read_request(body, version)?;
                    let refused = request.refuse(&TopicFilter::All, error_code::NOT_COORDINATOR);
                    session.note_refusal(None);
                    Ok(Some(response_frame(header.correlation_id, &refused, version)))
                })*
                19 if CreateTopicsRequest::VERSIONS.contains(&version) && session.is_cut_off() => {
                    let mut request: CreateTopicsRequest<'_> = read_request(body, version)?;
                    let refused = request.refuse(&TopicFilter::All, error_code::NOT_CONTROLLER);
                    Ok(Some(response_frame(header.correlation_id, &refused, version)))
                }
                key if ADMIN_WRITES.contains(&key) && session.is_cut_off() || is_too_early(session) => {
                    session.hang_up();
                    Ok(Some(Pieces::default()))
                }
                _ => Ok(None),
            }
        }
    };
}

for_the_coordinator! {
    8: OffsetCommitRequest<'_>;
    9: OffsetFetchRequest<'_>;
    11: JoinGroupRequest<'_>;
    12: HeartbeatRequest<'_>;
    13: LeaveGroupRequest<'_>;
    14: SyncGroupRequest<'_>;
    15: DescribeGroupsRequest<'_>;
    24: AddPartitionsToTxnRequest<'_>;
    25: AddOffsetsToTxnRequest<'_>;
    26: EndTxnRequest<'_>;
    28: TxnOffsetCommitRequest<'_>;
    42: DeleteGroupsRequest<'_>;
    47: OffsetDeleteRequest<'_>;
    68: ConsumerGroupHeartbeatRequest<'_>;
    69: ConsumerGroupDescribeRequest<'_>;
}
