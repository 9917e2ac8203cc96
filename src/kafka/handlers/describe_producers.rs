//! Handlers for DescribeProducers.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::producers::{DescribeProducersRequest, DescribeProducersResponse};

pub(crate) async fn describe_producers(
    _session: &RequestContext,
    _request: DescribeProducersRequest<'_>,
    _version: i16,
) -> Option<DescribeProducersResponse<'static>> {
    todo!()
}
