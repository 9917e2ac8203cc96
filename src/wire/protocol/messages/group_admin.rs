//! Kafka messages for listing, describing and deleting groups.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A ListGroups request, which lists the groups.
    struct ListGroupsRequest: 16, 0..=5, flexible 3 {
        states_filter: Vec<Cow<'a, str>> [4..],
        types_filter: Vec<Cow<'a, str>> [5..],
    }

    /// The response to a [`ListGroupsRequest`].
    struct ListGroupsResponse: 16, 0..=5, flexible 3 {
        throttle_time_ms: i32 [1..],
        error_code: i16,
        groups: Vec<ListedGroup<'a>>,
    }

    /// The entry for one group in [`ListGroupsResponse`].
    struct ListedGroup {
        group_id: Cow<'a, str>,
        protocol_type: Cow<'a, str>,
        group_state: Cow<'a, str> [4..],
        group_type: Cow<'a, str> [5..],
    }

    /// A DescribeGroups request, which describes groups and their members.
    struct DescribeGroupsRequest: 15, 0..=6, flexible 5 {
        groups: Vec<Cow<'a, str>>,
        include_authorized_operations: bool [3..],
    }

    /// The response to a [`DescribeGroupsRequest`].
    struct DescribeGroupsResponse: 15, 0..=6, flexible 5 {
        throttle_time_ms: i32 [1..],
        groups: Vec<DescribedGroup<'a>>,
    }

    /// One group and its members in [`DescribeGroupsResponse`].
    struct DescribedGroup {
        error_code: i16,
        error_message: Option<Cow<'a, str>> [6..] = None,
        group_id: Cow<'a, str>,
        group_state: Cow<'a, str>,
        protocol_type: Cow<'a, str>,
        protocol_data: Cow<'a, str>,
        members: Vec<DescribedGroupMember<'a>>,
        authorized_operations: i32 [3..] = i32::MIN,
    }

    /// The entry for one member in [`DescribeGroupsResponse`].
    struct DescribedGroupMember {
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>> [4..] = None,
        client_id: Cow<'a, str>,
        client_host: Cow<'a, str>,
        member_metadata: Cow<'a, [u8]>,
        member_assignment: Cow<'a, [u8]>,
    }

    /// A DeleteGroups request, which deletes groups and their committed offsets.
    struct DeleteGroupsRequest: 42, 0..=2, flexible 2 {
        groups_names: Vec<Cow<'a, str>>,
    }

    /// The response to a [`DeleteGroupsRequest`].
    struct DeleteGroupsResponse: 42, 0..=2, flexible 2 {
        throttle_time_ms: i32,
        results: Vec<DeletableGroupResult<'a>>,
    }

    /// The entry for one group in [`DeleteGroupsResponse`].
    struct DeletableGroupResult {
        group_id: Cow<'a, str>,
        error_code: i16,
    }
}
