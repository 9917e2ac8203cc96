//! Kafka messages for describing share groups.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A ShareGroupDescribe request, which describes share groups.
    struct ShareGroupDescribeRequest: 77, 1..=1, flexible 0 {
        group_ids: Vec<Cow<'a, str>>,
        include_authorized_operations: bool,
    }

    /// The response to a [`ShareGroupDescribeRequest`].
    struct ShareGroupDescribeResponse: 77, 1..=1, flexible 0 {
        throttle_time_ms: i32,
        groups: Vec<DescribedGroup<'a>>,
    }

    /// One group and its members in [`ShareGroupDescribeResponse`].
    struct DescribedGroup {
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        group_id: Cow<'a, str>,
        group_state: Cow<'a, str>,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: Cow<'a, str>,
        members: Vec<Member<'a>>,
        authorized_operations: i32 = i32::MIN,
    }

    /// The entry for one member in [`ShareGroupDescribeResponse`].
    struct Member {
        member_id: Cow<'a, str>,
        rack_id: Option<Cow<'a, str>> = None,
        member_epoch: i32,
        client_id: Cow<'a, str>,
        client_host: Cow<'a, str>,
        subscribed_topic_names: Vec<Cow<'a, str>>,
        assignment: Assignment<'a>,
    }

    /// A member's partition assignment in [`ShareGroupDescribeResponse`].
    struct Assignment {
        topic_partitions: Vec<TopicPartitions<'a>>,
    }

    /// Partitions of one topic in [`ShareGroupDescribeResponse`].
    struct TopicPartitions {
        topic_id: [u8; 16],
        topic_name: Cow<'a, str>,
        partitions: Vec<i32>,
    }
}
