//! Life in a group, by the classic protocol and by that of KIP-848.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Which broker looks after groups or transactions.
    struct FindCoordinatorRequest: 10, 0..=6, flexible 3 {
        key: Cow<'a, str> [0..=3],
        /// 0 for groups, 1 for transactions.
        key_type: i8 [1..],
        coordinator_keys: Vec<Cow<'a, str>> [4..],
    }

    /// The brokers.
    struct FindCoordinatorResponse: 10, 0..=6, flexible 3 {
        throttle_time_ms: i32 [1..],
        error_code: i16 [0..=3],
        error_message: Option<Cow<'a, str>> [1..=3],
        node_id: i32 [0..=3],
        host: Cow<'a, str> [0..=3],
        port: i32 [0..=3],
        coordinators: Vec<Coordinator<'a>> [4..],
    }

    /// The broker for one key.
    struct Coordinator {
        key: Cow<'a, str>,
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
    }

    /// A member joins, or joins again for a new generation.
    struct JoinGroupRequest: 11, 0..=9, flexible 6 {
        group_id: Cow<'a, str>,
        session_timeout_ms: i32,
        rebalance_timeout_ms: i32 [1..] = -1,
        /// Empty at first.
        member_id: Cow<'a, str>,
        /// A name that outlives the process: the member is static.
        group_instance_id: Option<Cow<'a, str>> [5..] = None,
        protocol_type: Cow<'a, str>,
        protocols: Vec<JoinGroupRequestProtocol<'a>>,
        reason: Option<Cow<'a, str>> [8..] = None,
    }

    /// An assignor that the member knows, and what it wants under that.
    struct JoinGroupRequestProtocol {
        name: Cow<'a, str>,
        metadata: Cow<'a, [u8]>,
    }

    /// The generation. Only its leader sees the members.
    struct JoinGroupResponse: 11, 0..=9, flexible 6 {
        throttle_time_ms: i32 [2..],
        error_code: i16,
        generation_id: i32 = -1,
        protocol_type: Option<Cow<'a, str>> [7..] = None,
        protocol_name: Option<Cow<'a, str>> [0.., null 7..],
        leader: Cow<'a, str>,
        skip_assignment: bool [9..],
        member_id: Cow<'a, str>,
        members: Vec<JoinGroupResponseMember<'a>>,
    }

    /// A member and what it wants.
    struct JoinGroupResponseMember {
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>> [5..] = None,
        metadata: Cow<'a, [u8]>,
    }

    /// Asks for a share; from the leader it brings those of all.
    struct SyncGroupRequest: 14, 0..=5, flexible 4 {
        group_id: Cow<'a, str>,
        generation_id: i32,
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>> [3..] = None,
        protocol_type: Option<Cow<'a, str>> [5..] = None,
        protocol_name: Option<Cow<'a, str>> [5..] = None,
        assignments: Vec<SyncGroupRequestAssignment<'a>>,
    }

    /// One member's share.
    struct SyncGroupRequestAssignment {
        member_id: Cow<'a, str>,
        assignment: Cow<'a, [u8]>,
    }

    /// The member's own share.
    struct SyncGroupResponse: 14, 0..=5, flexible 4 {
        throttle_time_ms: i32 [1..],
        error_code: i16,
        protocol_type: Option<Cow<'a, str>> [5..] = None,
        protocol_name: Option<Cow<'a, str>> [5..] = None,
        assignment: Cow<'a, [u8]>,
    }

    /// A member lives.
    struct HeartbeatRequest: 12, 0..=4, flexible 4 {
        group_id: Cow<'a, str>,
        generation_id: i32,
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>> [3..] = None,
    }

    /// All is well, or it has to join again.
    struct HeartbeatResponse: 12, 0..=4, flexible 4 {
        throttle_time_ms: i32 [1..],
        error_code: i16,
    }

    /// Members leave: one, or since version 3 several.
    struct LeaveGroupRequest: 13, 0..=5, flexible 4 {
        group_id: Cow<'a, str>,
        member_id: Cow<'a, str> [0..=2],
        members: Vec<MemberIdentity<'a>> [3..],
    }

    /// One that leaves.
    struct MemberIdentity {
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>> = None,
        reason: Option<Cow<'a, str>> [5..] = None,
    }

    /// What became of it.
    struct LeaveGroupResponse: 13, 0..=5, flexible 4 {
        throttle_time_ms: i32 [1..],
        error_code: i16,
        members: Vec<MemberResponse<'a>> [3..],
    }

    /// One that left.
    struct MemberResponse {
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>>,
        error_code: i16,
    }

    /// A member of a KIP-848 group joins, lives or leaves. Null means "as before".
    struct ConsumerGroupHeartbeatRequest: 68, 0..=1, flexible 0 {
        group_id: Cow<'a, str>,
        member_id: Cow<'a, str>,
        /// 0 to join, -1 to leave, -2 to leave for a while as a static member.
        member_epoch: i32,
        instance_id: Option<Cow<'a, str>> = None,
        rack_id: Option<Cow<'a, str>> = None,
        rebalance_timeout_ms: i32 = -1,
        subscribed_topic_names: Option<Vec<Cow<'a, str>>> = None,
        subscribed_topic_regex: Option<Cow<'a, str>> [1..] = None,
        server_assignor: Option<Cow<'a, str>> = None,
        topic_partitions: Option<Vec<TopicPartitions<'a>>> = None,
    }

    /// Partitions of one topic.
    struct TopicPartitions {
        topic_id: [u8; 16],
        partitions: Vec<i32>,
    }

    /// What the member shall have now.
    struct ConsumerGroupHeartbeatResponse: 68, 0..=1, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        member_id: Option<Cow<'a, str>> = None,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<Assignment<'a>> = None,
    }

    /// A share.
    struct Assignment {
        topic_partitions: Vec<TopicPartitions<'a>>,
    }
}
