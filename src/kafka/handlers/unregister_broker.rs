//! UnregisterBroker: a node leaves its cluster for good.

use crate::broker::auth::resource::{Operation, Resource};

use super::configs::{Refused, denied, outcome};
use crate::kafka::authorize::check;
use crate::kafka::context::Session;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::metadata::{UnregisterBrokerRequest, UnregisterBrokerResponse};

/// Has others take over what a node leads and has, and then counts it no more. It may be gone already.
pub(crate) async fn unregister_broker(
    session: &Session,
    request: UnregisterBrokerRequest<'_>,
    _version: i16,
) -> Option<UnregisterBrokerResponse<'static>> {
    // Most nodes decide on it, and that is waited for.
    let (error_code, error_message) = outcome(session.blocking(|| dismiss(session, request.broker_id)).await);
    Some(UnregisterBrokerResponse { error_code, error_message, ..Default::default() })
}

fn dismiss(session: &Session, node: i32) -> Result<(), Refused> {
    check(session, Operation::Alter, &Resource::CLUSTER).map_err(denied)?;
    let alone = || Refused::new(error_code::INVALID_REQUEST, "this broker is not part of a cluster");
    if session.cluster().ok_or_else(alone)?.dismiss(node)? {
        return Ok(());
    }
    Err(if session.nodes().iter().any(|known| known.id == node) {
        let message = "it is the last member that stays: to end the cluster, close it and remove its directory";
        Refused::new(error_code::INVALID_REQUEST, message)
    } else {
        Refused::new(error_code::BROKER_ID_NOT_REGISTERED, format!("node {node} is no member of the cluster"))
    })
}
