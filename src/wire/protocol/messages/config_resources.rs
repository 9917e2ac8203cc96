//! Kafka messages for listing the resources that have settings.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A ListConfigResources request, which lists the resources that have settings.
    struct ListConfigResourcesRequest: 74, 0..=1, flexible 0 {
        resource_types: Vec<i8> [1..],
    }

    /// The response to a [`ListConfigResourcesRequest`].
    struct ListConfigResourcesResponse: 74, 0..=1, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        config_resources: Vec<ListConfigResourcesResponseConfigResource<'a>>,
    }

    struct ListConfigResourcesResponseConfigResource {
        resource_name: Cow<'a, str>,
        resource_type: i8 [1..] = 16,
    }
}
