//! Handlers for DescribeShareGroupOffsets, AlterShareGroupOffsets, DeleteShareGroupOffsets.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::share_groups::{AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse};
use crate::kafka::protocol::messages::share_groups::{DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse};
use crate::kafka::protocol::messages::share_groups::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
};

pub(crate) async fn describe_share_group_offsets(
    _session: &RequestContext,
    _request: DescribeShareGroupOffsetsRequest<'_>,
    _version: i16,
) -> Option<DescribeShareGroupOffsetsResponse<'static>> {
    todo!()
}

pub(crate) async fn alter_share_group_offsets(
    _session: &RequestContext,
    _request: AlterShareGroupOffsetsRequest<'_>,
    _version: i16,
) -> Option<AlterShareGroupOffsetsResponse<'static>> {
    todo!()
}

pub(crate) async fn delete_share_group_offsets(
    _session: &RequestContext,
    _request: DeleteShareGroupOffsetsRequest<'_>,
    _version: i16,
) -> Option<DeleteShareGroupOffsetsResponse<'static>> {
    todo!()
}
