//! Kafka messages for describing streams groups (KIP-1071). Only the client uses them: the broker has no such groups.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A StreamsGroupDescribe request, which describes streams groups.
    struct StreamsGroupDescribeRequest: 89, 0..=0, flexible 0 {
        group_ids: Vec<Cow<'a, str>>,
        include_authorized_operations: bool,
    }

    /// The response to a [`StreamsGroupDescribeRequest`].
    struct StreamsGroupDescribeResponse: 89, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        groups: Vec<DescribedGroup<'a>>,
    }

    /// One group and its members in [`StreamsGroupDescribeResponse`].
    struct DescribedGroup {
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        group_id: Cow<'a, str>,
        group_state: Cow<'a, str>,
        group_epoch: i32,
        assignment_epoch: i32,
        topology: Option<Topology<'a>> = None,
        members: Vec<Member<'a>>,
        authorized_operations: i32 = i32::MIN,
    }

    /// The processing graph of a streams application.
    struct Topology {
        epoch: i32,
        subtopologies: Option<Vec<Subtopology<'a>>> = None,
    }

    /// A part of a [`Topology`]. Each of its tasks reads one partition number of all its source topics.
    struct Subtopology {
        subtopology_id: Cow<'a, str>,
        source_topics: Vec<Cow<'a, str>>,
        repartition_sink_topics: Vec<Cow<'a, str>>,
        state_changelog_topics: Vec<TopicInfo<'a>>,
        repartition_source_topics: Vec<TopicInfo<'a>>,
    }

    /// A topic that a streams application creates for itself.
    struct TopicInfo {
        name: Cow<'a, str>,
        partitions: i32,
        replication_factor: i16,
        topic_configs: Vec<KeyValue<'a>>,
    }

    /// A topic setting or a client tag.
    struct KeyValue {
        key: Cow<'a, str>,
        value: Cow<'a, str>,
    }

    /// The entry for one member in [`DescribedGroup`].
    struct Member {
        member_id: Cow<'a, str>,
        member_epoch: i32,
        instance_id: Option<Cow<'a, str>> = None,
        rack_id: Option<Cow<'a, str>> = None,
        client_id: Cow<'a, str>,
        client_host: Cow<'a, str>,
        topology_epoch: i32,
        process_id: Cow<'a, str>,
        user_endpoint: Option<Endpoint<'a>> = None,
        client_tags: Vec<KeyValue<'a>>,
        task_offsets: Vec<TaskOffset<'a>>,
        task_end_offsets: Vec<TaskOffset<'a>>,
        assignment: Assignment<'a>,
        target_assignment: Assignment<'a>,
        is_classic: bool,
    }

    /// The address at which a member answers interactive queries.
    struct Endpoint {
        host: Cow<'a, str>,
        /// The bits of an unsigned port number.
        port: i16,
    }

    /// The changelog offset of one task.
    struct TaskOffset {
        subtopology_id: Cow<'a, str>,
        partition: i32,
        offset: i64,
    }

    /// The tasks of a [`Member`].
    struct Assignment {
        active_tasks: Vec<TaskIds<'a>>,
        standby_tasks: Vec<TaskIds<'a>>,
        warmup_tasks: Vec<TaskIds<'a>>,
    }

    /// Tasks of one [`Subtopology`].
    struct TaskIds {
        subtopology_id: Cow<'a, str>,
        partitions: Vec<i32>,
    }
}
