//! Handlers for ShareFetch, ShareAcknowledge.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::share_fetch::{ShareAcknowledgeRequest, ShareAcknowledgeResponse};
use crate::kafka::protocol::messages::share_fetch::{ShareFetchRequest, ShareFetchResponse};

pub(crate) async fn share_fetch(
    _session: &RequestContext,
    _request: ShareFetchRequest<'_>,
    _version: i16,
) -> Option<ShareFetchResponse<'static>> {
    todo!()
}

pub(crate) async fn share_acknowledge(
    _session: &RequestContext,
    _request: ShareAcknowledgeRequest<'_>,
    _version: i16,
) -> Option<ShareAcknowledgeResponse<'static>> {
    todo!()
}
