//! Who may do what.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Which rules match a filter.
    struct DescribeAclsRequest: 29, 1..=3, flexible 2 {
        resource_type_filter: i8,
        resource_name_filter: Option<Cow<'a, str>>,
        pattern_type_filter: i8 = 3,
        principal_filter: Option<Cow<'a, str>>,
        host_filter: Option<Cow<'a, str>>,
        operation: i8,
        permission_type: i8,
    }

    /// The rules.
    struct DescribeAclsResponse: 29, 1..=3, flexible 2 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        resources: Vec<DescribeAclsResource<'a>>,
    }

    /// What they are about.
    struct DescribeAclsResource {
        resource_type: i8,
        resource_name: Cow<'a, str>,
        pattern_type: i8 = 3,
        acls: Vec<AclDescription<'a>>,
    }

    /// One rule.
    struct AclDescription {
        principal: Cow<'a, str>,
        host: Cow<'a, str>,
        operation: i8,
        permission_type: i8,
    }

    /// New rules.
    struct CreateAclsRequest: 30, 1..=3, flexible 2 {
        creations: Vec<AclCreation<'a>>,
    }

    /// One rule.
    struct AclCreation {
        resource_type: i8,
        resource_name: Cow<'a, str>,
        resource_pattern_type: i8 = 3,
        principal: Cow<'a, str>,
        host: Cow<'a, str>,
        operation: i8,
        permission_type: i8,
    }

    /// What became of them, in their order.
    struct CreateAclsResponse: 30, 1..=3, flexible 2 {
        throttle_time_ms: i32,
        results: Vec<AclCreationResult<'a>>,
    }

    /// One rule.
    struct AclCreationResult {
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
    }

    /// Rules that shall go.
    struct DeleteAclsRequest: 31, 1..=3, flexible 2 {
        filters: Vec<DeleteAclsFilter<'a>>,
    }

    /// All that match this.
    struct DeleteAclsFilter {
        resource_type_filter: i8,
        resource_name_filter: Option<Cow<'a, str>>,
        pattern_type_filter: i8 = 3,
        principal_filter: Option<Cow<'a, str>>,
        host_filter: Option<Cow<'a, str>>,
        operation: i8,
        permission_type: i8,
    }

    /// What went.
    struct DeleteAclsResponse: 31, 1..=3, flexible 2 {
        throttle_time_ms: i32,
        filter_results: Vec<DeleteAclsFilterResult<'a>>,
    }

    /// One filter.
    struct DeleteAclsFilterResult {
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        matching_acls: Vec<DeleteAclsMatchingAcl<'a>>,
    }

    /// One rule.
    struct DeleteAclsMatchingAcl {
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        resource_type: i8,
        resource_name: Cow<'a, str>,
        pattern_type: i8 = 3,
        principal: Cow<'a, str>,
        host: Cow<'a, str>,
        operation: i8,
        permission_type: i8,
    }
}
