//! What the client of a request may do, in Kafka's numbers.

use crate::broker::auth::resource::{Operation, Resource, ResourceKind};
use crate::kafka::context::Session;
use crate::kafka::protocol::error_code;

/// What Kafka tells of for each kind of resource.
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
const FOR_GROUP: &[Operation] = &[Operation::Read, Operation::Delete, Operation::Describe];
const FOR_CLUSTER: &[Operation] = &[
    Operation::Create,
    Operation::Alter,
    Operation::Describe,
    Operation::ClusterAction,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
    Operation::IdempotentWrite,
];
/// Nobody has asked.
const UNSAID: i32 = i32::MIN;

/// Refuses what the client may not do.
///
/// # Errors
/// Kafka's code for that kind of resource.
pub(crate) fn check(session: &Session, operation: Operation, resource: &Resource<'_>) -> Result<(), i16> {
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

/// What the client may do with something, a bit for each operation, if it has asked. Of a cluster that it may not
/// describe it hears nothing.
pub(crate) fn operations(session: &Session, is_asked: bool, resource: &Resource<'_>) -> i32 {
    let of_kind = match resource.kind() {
        _ if !is_asked => return UNSAID,
        ResourceKind::Cluster if !session.caller().may(Operation::Describe, resource) => return 0,
        ResourceKind::Cluster => FOR_CLUSTER,
        ResourceKind::Group => FOR_GROUP,
        _ => FOR_TOPIC,
    };
    let allowed = of_kind.iter().filter(|operation| session.caller().may(**operation, resource));
    allowed.fold(0, |bits, operation| bits | 1 << operation.code())
}
