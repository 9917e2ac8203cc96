//! Settings of topics and brokers.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// How things are set.
    struct DescribeConfigsRequest: 32, 1..=4, flexible 4 {
        resources: Vec<DescribeConfigsResource<'a>>,
        include_synonyms: bool,
        include_documentation: bool [3..],
    }

    /// One thing: a topic, a broker, a group.
    struct DescribeConfigsResource {
        /// 2 for topics, 4 for brokers, 32 for groups.
        resource_type: i8,
        resource_name: Cow<'a, str>,
        /// Null for all.
        configuration_keys: Option<Vec<Cow<'a, str>>>,
    }

    /// Their settings.
    struct DescribeConfigsResponse: 32, 1..=4, flexible 4 {
        throttle_time_ms: i32,
        results: Vec<DescribeConfigsResult<'a>>,
    }

    /// One thing.
    struct DescribeConfigsResult {
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        resource_type: i8,
        resource_name: Cow<'a, str>,
        configs: Vec<DescribeConfigsResourceResult<'a>>,
    }

    /// One setting.
    struct DescribeConfigsResourceResult {
        name: Cow<'a, str>,
        value: Option<Cow<'a, str>>,
        read_only: bool,
        config_source: i8 = -1,
        is_sensitive: bool,
        synonyms: Vec<DescribeConfigsSynonym<'a>>,
        config_type: i8 [3..],
        documentation: Option<Cow<'a, str>> [3..],
    }

    /// Where else the same setting is made, the strongest first.
    struct DescribeConfigsSynonym {
        name: Cow<'a, str>,
        value: Option<Cow<'a, str>>,
        source: i8,
    }

    /// Sets things anew: what is not named goes back to its default.
    struct AlterConfigsRequest: 33, 0..=2, flexible 2 {
        resources: Vec<AlterConfigsResource<'a>>,
        validate_only: bool,
    }

    /// One thing.
    struct AlterConfigsResource {
        resource_type: i8,
        resource_name: Cow<'a, str>,
        configs: Vec<AlterableConfig<'a>>,
    }

    /// One setting.
    struct AlterableConfig {
        name: Cow<'a, str>,
        value: Option<Cow<'a, str>>,
    }

    /// What became of it.
    struct AlterConfigsResponse: 33, 0..=2, flexible 2 {
        throttle_time_ms: i32,
        responses: Vec<AlterConfigsResourceResponse<'a>>,
    }

    /// One thing.
    struct AlterConfigsResourceResponse {
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        resource_type: i8,
        resource_name: Cow<'a, str>,
    }

    /// Changes single settings.
    struct IncrementalAlterConfigsRequest: 44, 0..=1, flexible 1 {
        resources: Vec<IncrementalAlterConfigsResource<'a>>,
        validate_only: bool,
    }

    /// One thing.
    struct IncrementalAlterConfigsResource {
        resource_type: i8,
        resource_name: Cow<'a, str>,
        configs: Vec<IncrementalAlterableConfig<'a>>,
    }

    /// One setting and what to do with it.
    struct IncrementalAlterableConfig {
        name: Cow<'a, str>,
        /// 0 sets, 1 resets, 2 appends to a list, 3 takes from it.
        config_operation: i8,
        value: Option<Cow<'a, str>>,
    }

    /// What became of it.
    struct IncrementalAlterConfigsResponse: 44, 0..=1, flexible 1 {
        throttle_time_ms: i32,
        responses: Vec<AlterConfigsResourceResponse<'a>>,
    }
}
