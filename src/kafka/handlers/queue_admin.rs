//! Handler for QueueAdmin, Headwater's own API for the `headwater queues` commands.

use crate::admin::queues::local::{AuthorizedCommand, Command};
use crate::admin::queues::messages::{QueueReply, QueueRequest};
use crate::common::error::Error;
use crate::common::types::TopicName;
use crate::kafka::context::RequestContext;
use crate::kafka::share::admin::Routing;
use crate::wire::native::{encode, previous};
use crate::wire::protocol::api_error::{ApiError, outcome};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::native::decode_payload;
use crate::wire::protocol::messages::queue_admin::{QueueAdminRequest, QueueAdminResponse};

/// Handles QueueAdmin on any node. [`QueueRequest::run`] authorizes the request.
pub(crate) async fn queue_admin(
    session: &RequestContext,
    request: QueueAdminRequest<'_>,
    version: i16,
) -> Option<QueueAdminResponse<'static>> {
    let reply = session.blocking(|| reply(session, &request.request, version)).await;
    let mut response = QueueAdminResponse::default();
    (response.error_code, response.error_message) = outcome(reply.map(|reply| response.reply = reply.into()));
    Some(response)
}

fn reply(session: &RequestContext, request: &[u8], version: i16) -> Result<Vec<u8>, ApiError> {
    let request: QueueRequest = decode_payload(request).map_err(|_| {
        ApiError::new(error_code::INVALID_REQUEST, "cannot decode the request; use the command of the broker's release")
    })?;
    Ok(run(session, &request, AuthorizedCommand::route, version)?)
}

/// Runs `request` with the permissions of the session's user, charges its quota, and returns the encoded reply. Blocks.
pub(super) fn run(
    session: &RequestContext,
    request: &QueueRequest,
    route: Routing,
    version: i16,
) -> Result<Vec<u8>, Error> {
    let reply = request.run_with(&session.broker().for_caller(session.caller().clone()), route)?;
    let bytes = if version == 0 { encode(&previous::encode_reply(reply.clone())) } else { encode(&reply) };
    let command = match request {
        QueueRequest::Queue(_, command) => Command::from(*command),
        QueueRequest::Steer(_, steering) => Command::Steer(steering.clone()),
        QueueRequest::List | QueueRequest::GroupLag(_) | QueueRequest::Owner(_) => return Ok(bytes),
    };
    if let (QueueReply::Jobs(..) | QueueReply::Job(_), Some(quota)) = (&reply, command.accesses()[0].quota()) {
        // A job's record also counts against the quota of its topic, as it does for a local handle.
        let mut rest = bytes.len();
        for job in reply.into_jobs() {
            let size = [job.key, job.value].iter().flatten().map(Vec::len).sum();
            session.charge(&mut session.meter(quota, TopicName::new(&job.topic).ok().as_ref()), size);
            rest = rest.saturating_sub(size);
        }
        session.charge(&mut session.meter(quota, None), rest);
    }
    Ok(bytes)
}
