//! Handler for UnregisterBroker.

use crate::broker::auth::resource::{Operation, Resource};

use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::wire::protocol::api_error::{ApiError, denied, outcome};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::metadata::{UnregisterBrokerRequest, UnregisterBrokerResponse};

/// Handles UnregisterBroker: moves a node's leaderships and replicas to other nodes, and removes it from the cluster.
/// The node may already be down.
pub(crate) async fn unregister_broker(
    session: &RequestContext,
    request: UnregisterBrokerRequest<'_>,
    _version: i16,
) -> Option<UnregisterBrokerResponse<'static>> {
    // The removal blocks until a quorum has committed it.
    let (error_code, error_message) = outcome(session.blocking(|| dismiss(session, request.broker_id)).await);
    Some(UnregisterBrokerResponse { error_code, error_message, ..Default::default() })
}

fn dismiss(session: &RequestContext, node: i32) -> Result<(), ApiError> {
    check(session, Operation::Alter, &Resource::CLUSTER).map_err(denied)?;
    if let Some(cluster) = session.cluster()
        && cluster.dismiss(node)?
    {
        return Ok(());
    }
    Err(if session.nodes().iter().any(|known| known.id == node) {
        let message = "cannot remove the last node; to end the cluster, stop the node and delete its data directory";
        ApiError::new(error_code::INVALID_REQUEST, message)
    } else {
        ApiError::new(error_code::BROKER_ID_NOT_REGISTERED, format!("node {node} is not a member of the cluster"))
    })
}
