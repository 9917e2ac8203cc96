//! Handlers for ElectLeaders, AlterPartitionReassignments, ListPartitionReassignments.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::replicas::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
};
use crate::kafka::protocol::messages::replicas::{ElectLeadersRequest, ElectLeadersResponse};
use crate::kafka::protocol::messages::replicas::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};

pub(crate) async fn elect_leaders(
    _session: &RequestContext,
    _request: ElectLeadersRequest<'_>,
    _version: i16,
) -> Option<ElectLeadersResponse<'static>> {
    todo!()
}

pub(crate) async fn alter_partition_reassignments(
    _session: &RequestContext,
    _request: AlterPartitionReassignmentsRequest<'_>,
    _version: i16,
) -> Option<AlterPartitionReassignmentsResponse<'static>> {
    todo!()
}

pub(crate) async fn list_partition_reassignments(
    _session: &RequestContext,
    _request: ListPartitionReassignmentsRequest<'_>,
    _version: i16,
) -> Option<ListPartitionReassignmentsResponse<'static>> {
    todo!()
}
