//! Topics come, go and grow.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// New topics.
    struct CreateTopicsRequest: 19, 2..=7, flexible 5 {
        topics: Vec<CreatableTopic<'a>>,
        timeout_ms: i32 = 60000,
        validate_only: bool,
    }

    /// One topic and how it shall be.
    struct CreatableTopic {
        name: Cow<'a, str>,
        /// -1 for the broker's default; so with the next.
        num_partitions: i32,
        replication_factor: i16,
        assignments: Vec<CreatableReplicaAssignment<'a>>,
        configs: Vec<CreatableTopicConfig<'a>>,
    }

    /// The brokers for one partition.
    struct CreatableReplicaAssignment {
        partition_index: i32,
        broker_ids: Vec<i32>,
    }

    /// A setting.
    struct CreatableTopicConfig {
        name: Cow<'a, str>,
        value: Option<Cow<'a, str>>,
    }

    /// What became of them.
    struct CreateTopicsResponse: 19, 2..=7, flexible 5 {
        throttle_time_ms: i32,
        topics: Vec<CreatableTopicResult<'a>>,
    }

    /// One topic as it was made, or why it was not.
    struct CreatableTopicResult {
        name: Cow<'a, str>,
        topic_id: [u8; 16] [7..],
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        num_partitions: i32 [5..] = -1,
        replication_factor: i16 [5..] = -1,
        /// Empty rather than null: Java's admin client fails on null.
        configs: Option<Vec<CreatableTopicConfigs<'a>>> [5..],
    } tagged {
        0 => topic_config_error_code: i16 [5..],
    }

    /// A setting and where it comes from.
    struct CreatableTopicConfigs {
        name: Cow<'a, str>,
        value: Option<Cow<'a, str>>,
        read_only: bool,
        config_source: i8 = -1,
        is_sensitive: bool,
    }

    /// Topics that shall go.
    struct DeleteTopicsRequest: 20, 1..=6, flexible 4 {
        topics: Vec<DeleteTopicState<'a>> [6..],
        topic_names: Vec<Cow<'a, str>> [0..=5],
        timeout_ms: i32,
    }

    /// A topic by its name or its id.
    struct DeleteTopicState {
        name: Option<Cow<'a, str>> = None,
        topic_id: [u8; 16],
    }

    /// What became of them.
    struct DeleteTopicsResponse: 20, 1..=6, flexible 4 {
        throttle_time_ms: i32,
        responses: Vec<DeletableTopicResult<'a>>,
    }

    /// One topic.
    struct DeletableTopicResult {
        name: Option<Cow<'a, str>> [0.., null 6..],
        topic_id: [u8; 16] [6..],
        error_code: i16,
        error_message: Option<Cow<'a, str>> [5..] = None,
    }

    /// More partitions for topics.
    struct CreatePartitionsRequest: 37, 0..=3, flexible 2 {
        topics: Vec<CreatePartitionsTopic<'a>>,
        timeout_ms: i32,
        validate_only: bool,
    }

    /// One topic.
    struct CreatePartitionsTopic {
        name: Cow<'a, str>,
        count: i32,
        assignments: Option<Vec<CreatePartitionsAssignment<'a>>>,
    }

    /// The brokers for one new partition.
    struct CreatePartitionsAssignment {
        broker_ids: Vec<i32>,
    }

    /// What became of it.
    struct CreatePartitionsResponse: 37, 0..=3, flexible 2 {
        throttle_time_ms: i32,
        results: Vec<CreatePartitionsTopicResult<'a>>,
    }

    /// One topic.
    struct CreatePartitionsTopicResult {
        name: Cow<'a, str>,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }
}
