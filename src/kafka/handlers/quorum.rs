//! Handlers for DescribeQuorum, UpdateFeatures.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::quorum::{DescribeQuorumRequest, DescribeQuorumResponse};
use crate::kafka::protocol::messages::quorum::{UpdateFeaturesRequest, UpdateFeaturesResponse};

pub(crate) async fn describe_quorum(
    _session: &RequestContext,
    _request: DescribeQuorumRequest<'_>,
    _version: i16,
) -> Option<DescribeQuorumResponse<'static>> {
    todo!()
}

pub(crate) async fn update_features(
    _session: &RequestContext,
    _request: UpdateFeaturesRequest<'_>,
    _version: i16,
) -> Option<UpdateFeaturesResponse<'static>> {
    todo!()
}
