//! Handler for Native, Headwater's own API for `Broker::connect`. Each kind of request authorizes itself.

mod topics;
mod producers;
mod queue;
mod groups;

use crate::admin::queues::local::AuthorizedCommand;
use crate::admin::queues::messages::QueueRequest;
use crate::common::error::{Error, Result};
use crate::kafka::context::RequestContext;
use crate::wire::native::error::RemoteError;
use crate::wire::native::queue::NOT_STEERED;
use crate::wire::native::{NativeRequest, encode, previous};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::native::{NativeApiRequest, NativeApiResponse, decode_payload};

/// Handles Native on any node.
pub(crate) async fn native(
    session: &RequestContext,
    request: NativeApiRequest<'_>,
    version: i16,
) -> Option<NativeApiResponse<'static>> {
    let refusal = |error_code, message: String, reply: Vec<u8>| NativeApiResponse {
        error_code,
        error_message: Some(message.into()),
        reply: reply.into(),
        ..Default::default()
    };
    let Ok(request) = decode_payload(&request.request) else {
        let message =
            "the request is too large, or the broker does not know it; upgrade the broker to the client's release";
        return Some(refusal(error_code::UNSUPPORTED_VERSION, message.into(), Vec::new()));
    };
    Some(match dispatch(session, request, version).await {
        Ok(reply) => NativeApiResponse { reply: reply.into(), ..Default::default() },
        Err(error) => {
            let reply = RemoteError::of(&error).as_ref().map(encode).unwrap_or_default();
            refusal(error_code::code(&error), error.to_string(), reply)
        }
    })
}

/// Runs a request and returns its encoded reply.
async fn dispatch(session: &RequestContext, request: NativeRequest, version: i16) -> Result<Vec<u8>> {
    match request {
        NativeRequest::Topic(request) => topics::run(session, request).await,
        NativeRequest::Producer(request) => session.blocking(|| producers::run(session, request)).await,
        NativeRequest::Group(request) => session.blocking(|| groups::run(session, request)).await,
        NativeRequest::Steer(..) if session.broker().role().is_cut_off() => {
            Err(Error::NotCoordinator { what: NOT_STEERED.into() })
        }
        NativeRequest::Steer(queue, steering) => {
            session
                .blocking(|| {
                    super::queue_admin::run(
                        session,
                        &QueueRequest::Steer(queue, steering),
                        AuthorizedCommand::route_once,
                        version,
                    )
                })
                .await
        }
        NativeRequest::Queue(mut request) => {
            if version == 0 {
                previous::decode_request(&mut request);
            }
            Box::pin(queue::serve(session, request)).await.map(|reply| encode(&reply))
        }
    }
}
