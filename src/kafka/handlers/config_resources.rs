//! Handlers for ListConfigResources.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::config_resources::{ListConfigResourcesRequest, ListConfigResourcesResponse};

pub(crate) async fn list_config_resources(
    _session: &RequestContext,
    _request: ListConfigResourcesRequest<'_>,
    _version: i16,
) -> Option<ListConfigResourcesResponse<'static>> {
    todo!()
}
