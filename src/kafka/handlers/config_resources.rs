//! The handler for ListConfigResources.

use crate::broker::auth::resource::{Operation, Resource};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::handlers::configs::{BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, RESOURCE_TYPES, TOPIC};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::config_resources::{
    ListConfigResourcesRequest, ListConfigResourcesResponse, ListConfigResourcesResponseConfigResource,
};

/// Handles ListConfigResources. A request without types asks for all that its version knows. Version 0 knows only
/// telemetry subscriptions, of which there are none.
pub(crate) async fn list_config_resources(
    session: &RequestContext,
    request: ListConfigResourcesRequest<'_>,
    version: i16,
) -> Option<ListConfigResourcesResponse<'static>> {
    let refuse = |error_code| Some(ListConfigResourcesResponse { error_code, ..Default::default() });
    if let Err(code) = check(session, Operation::DescribeConfigs, &Resource::CLUSTER) {
        return refuse(code);
    }
    let known: &[i8] = if version == 0 { &[CLIENT_METRICS] } else { &RESOURCE_TYPES };
    let asked = request.resource_types;
    if !asked.iter().all(|asked| known.contains(asked)) {
        return refuse(error_code::UNSUPPORTED_VERSION);
    }
    let mut config_resources = Vec::new();
    for &resource_type in known.iter().filter(|known| asked.is_empty() || asked.contains(known)) {
        config_resources.extend(names(session, resource_type).into_iter().map(|name| {
            ListConfigResourcesResponseConfigResource {
                resource_name: name.into(),
                resource_type,
                ..Default::default()
            }
        }));
    }
    Some(ListConfigResourcesResponse { config_resources, ..Default::default() })
}

fn names(session: &RequestContext, resource_type: i8) -> Vec<String> {
    match resource_type {
        TOPIC => {
            session.registry().names().iter().filter(|name| !name.is_internal()).map(ToString::to_string).collect()
        }
        BROKER | BROKER_LOGGER => {
            session.nodes().iter().filter(|node| !node.is_fenced).map(|node| node.id.to_string()).collect()
        }
        GROUP => session.broker().group_configs().table().names(),
        _ => Vec::new(),
    }
}
