//! Handlers for AlterReplicaLogDirs, DescribeLogDirs.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::log_dirs::{AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse};
use crate::kafka::protocol::messages::log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};

pub(crate) async fn alter_replica_log_dirs(
    _session: &RequestContext,
    _request: AlterReplicaLogDirsRequest<'_>,
    _version: i16,
) -> Option<AlterReplicaLogDirsResponse<'static>> {
    todo!()
}

pub(crate) async fn describe_log_dirs(
    _session: &RequestContext,
    _request: DescribeLogDirsRequest<'_>,
    _version: i16,
) -> Option<DescribeLogDirsResponse<'static>> {
    todo!()
}
