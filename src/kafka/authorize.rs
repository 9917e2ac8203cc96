//! Authorization checks for request handlers, reported as Kafka error codes and operation bit fields.

use crate::broker::auth::resource::{Operation, Resource, ResourceKind};
use crate::kafka::context::RequestContext;
use crate::wire::protocol::error_code;

/// Operations that Kafka reports in a topic's `authorized_operations` field.
const FOR_TOPIC: &[Operation] = &[
    Operation::Read,
    Operation::Write,
    Operation::Create,
    Operation::Delete,
    Operation::Alter,
    Operation::Describe,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
];
const FOR_GROUP: &[Operation] =
    &[Operation::Read, Operation::Delete, Operation::Describe, Operation::DescribeConfigs, Operation::AlterConfigs];
const FOR_CLUSTER: &[Operation] = &[
    Operation::Create,
    Operation::Alter,
    Operation::Describe,
    Operation::ClusterAction,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
    Operation::IdempotentWrite,
];
/// Kafka's value for `authorized_operations` when the client did not request it.
const NOT_REQUESTED: i32 = i32::MIN;

/// Checks that the client is authorized to perform `operation` on `resource`.
///
/// # Errors
/// Kafka's `*_AUTHORIZATION_FAILED` code for the resource type.
pub(crate) fn check(session: &RequestContext, operation: Operation, resource: &Resource<'_>) -> Result<(), i16> {
    if session.caller().may(operation, resource) {
        return Ok(());
    }
    Err(match resource.kind() {
        ResourceKind::Topic => error_code::TOPIC_AUTHORIZATION_FAILED,
        ResourceKind::Group => error_code::GROUP_AUTHORIZATION_FAILED,
        ResourceKind::Cluster => error_code::CLUSTER_AUTHORIZATION_FAILED,
        ResourceKind::TransactionalId => error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    })
}

/// Returns Kafka's `authorized_operations` bit field: the operations that the client may perform on `resource`. Returns
/// [`NOT_REQUESTED`] if the request did not ask for the field (`is_asked`). For the cluster resource, returns 0 unless
/// the client has the Describe permission.
pub(crate) fn operations(session: &RequestContext, is_asked: bool, resource: &Resource<'_>) -> i32 {
    let of_kind = match resource.kind() {
        _ if !is_asked => return NOT_REQUESTED,
        ResourceKind::Cluster if !session.caller().may(Operation::Describe, resource) => return 0,
        ResourceKind::Cluster => FOR_CLUSTER,
        ResourceKind::Group => FOR_GROUP,
        _ => FOR_TOPIC,
    };
    let allowed = of_kind.iter().filter(|operation| session.caller().may(**operation, resource));
    allowed.fold(0, |bits, operation| bits | 1 << operation.code())
}
