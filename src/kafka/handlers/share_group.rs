//! Handlers for ShareGroupHeartbeat, ShareGroupDescribe.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::share_group_admin::{ShareGroupDescribeRequest, ShareGroupDescribeResponse};
use crate::kafka::protocol::messages::share_groups::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};

pub(crate) async fn share_group_heartbeat(
    _session: &RequestContext,
    _request: ShareGroupHeartbeatRequest<'_>,
    _version: i16,
) -> Option<ShareGroupHeartbeatResponse<'static>> {
    todo!()
}

pub(crate) async fn share_group_describe(
    _session: &RequestContext,
    _request: ShareGroupDescribeRequest<'_>,
    _version: i16,
) -> Option<ShareGroupDescribeResponse<'static>> {
    todo!()
}
