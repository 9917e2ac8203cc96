//! Kafka messages for describing KIP-848 consumer groups.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A ConsumerGroupDescribe request, which describes KIP-848 groups.
    struct ConsumerGroupDescribeRequest: 69, 0..=1, flexible 0 {
        group_ids: Vec<Cow<'a, str>>,
        include_authorized_operations: bool,
    }

    /// The response to a [`ConsumerGroupDescribeRequest`].
    struct ConsumerGroupDescribeResponse: 69, 0..=1, flexible 0 {
        throttle_time_ms: i32,
        groups: Vec<DescribedGroup<'a>>,
    }

    /// One group and its members in [`ConsumerGroupDescribeResponse`].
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

    /// The entry for one member in [`ConsumerGroupDescribeResponse`].
    struct Member {
        member_id: Cow<'a, str>,
        instance_id: Option<Cow<'a, str>> = None,
        rack_id: Option<Cow<'a, str>> = None,
        member_epoch: i32,
        client_id: Cow<'a, str>,
        client_host: Cow<'a, str>,
        subscribed_topic_names: Vec<Cow<'a, str>>,
        subscribed_topic_regex: Option<Cow<'a, str>> = None,
        assignment: Assignment<'a>,
        target_assignment: Assignment<'a>,
        member_type: i8 [1..] = -1,
    }

    /// A member's partition assignment in [`ConsumerGroupDescribeResponse`].
    struct Assignment {
        topic_partitions: Vec<TopicPartitions<'a>>,
    }

    /// Partitions of one topic in [`ConsumerGroupDescribeResponse`].
    struct TopicPartitions {
        topic_id: [u8; 16],
        topic_name: Cow<'a, str>,
        partitions: Vec<i32>,
    }
}
